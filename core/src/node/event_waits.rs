//! Decides when a node with a store answers the command for a user event: once a crash of this host no longer loses the
//! event, because it is stored or has been sent (docs/internals/storage.md#accepted-events).
//!
//! See [`crate::node`] for the terms *store* and *commit*.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use super::CommandId;
use crate::serf::Answer;
use crate::time::Time;
use crate::wire::{Message, Scratch, SerfMessage, UserEvent, decode_datagram};

/// How long a command waits until its event is stored or sent.
const EVENT_STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of waiting commands at which the node takes no more events, so that a slow disk leaves the driver room for
/// other commands.
const EVENT_WAITS_MAX: usize = 2048;

const NEITHER_STORED_NOR_SENT: &str = "the event was neither stored nor sent within 5 s, because the snapshot's disk is \
    slow or has failed. The agent may still send it. Check the disk and 'fyrd info', and send the event again only if \
    its handlers may run twice";

/// The commands whose events are neither stored nor sent.
#[derive(Debug, Default)]
pub(super) struct EventWaits {
    /// Oldest first, which is also the order of their commits and deadlines. Those without a Lamport time are last.
    waits: VecDeque<EventWait>,
    /// The number of events that have been queued for the join with a waiting command.
    queued_count: u64,
    /// When an event was sent whose command has not been answered yet.
    sent_at: Option<Time>,
}

/// A user event that the node has accepted.
#[derive(Debug)]
pub(super) struct AcceptedEvent {
    pub command: CommandId,
    pub name: String,
    pub payload: Vec<u8>,
    /// The number of the commit that stores the event.
    pub commit: u64,
}

/// How far the node's own events have got with their Lamport times.
#[derive(Clone, Copy, Debug)]
pub(super) struct EventProgress {
    /// The event clock, which is one above the Lamport time that was assigned last.
    pub clock: u64,
    /// The number of events that wait for the join.
    pub awaiting_join: usize,
}

#[derive(Debug)]
struct EventWait {
    event: AcceptedEvent,
    stage: Stage,
    deadline: Time,
    /// The next hops of the datagrams that have carried the event to live peers.
    sent_to: Vec<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The event waits for the join. `number` is its place in [`EventWaits::queued_count`].
    Queued {
        number: u64,
    },
    Gossiped {
        ltime: u64,
    },
}

impl EventWaits {
    /// Adds the event that the node has just accepted. Call [`EventWaits::note_progress`] before the node accepts it.
    pub fn push(&mut self, now: Time, event: AcceptedEvent, progress: EventProgress) {
        // An event never overtakes those that wait for the join.
        let stage = if progress.awaiting_join > 0 {
            self.queued_count += 1;
            Stage::Queued {
                number: self.queued_count,
            }
        } else {
            Stage::Gossiped {
                ltime: progress.clock.saturating_sub(1),
            }
        };
        self.waits.push_back(EventWait {
            event,
            stage,
            deadline: now + EVENT_STORE_TIMEOUT,
            sent_to: Vec::new(),
        });
    }

    /// Notes the Lamport times of the events that have just stopped waiting for the join. They leave that queue in order,
    /// and get consecutive times.
    pub fn note_progress(&mut self, progress: EventProgress) {
        let last_released = self.queued_count.saturating_sub(progress.awaiting_join as u64);
        for wait in self.waits.iter_mut().rev() {
            let Stage::Queued { number } = wait.stage else {
                break;
            };
            if let Some(later_events) = last_released.checked_sub(number) {
                let ltime = progress.clock.saturating_sub(later_events + 1);
                wait.stage = Stage::Gossiped { ltime };
            }
        }
    }

    /// Notes the events in a datagram that the driver is about to send to `hop`. `is_for_live_peer` searches the member
    /// list, so it is called only if the datagram has an awaited event.
    pub fn note_datagram(
        &mut self,
        now: Time,
        hop: SocketAddr,
        plain: &[u8],
        is_for_live_peer: impl FnOnce() -> bool,
    ) {
        let mut scratch = Scratch::default();
        let Ok(datagram) = decode_datagram(plain, &mut scratch) else {
            return;
        };
        let is_for_live_peer = LazyCell::new(is_for_live_peer);
        for message in datagram.messages {
            if let Message::User(message) = message
                && let Ok(SerfMessage::UserEvent(event)) = SerfMessage::decode(message)
                && let Some(wait) = self.waits.iter_mut().find(|wait| wait.is_for(&event))
                && *is_for_live_peer
            {
                wait.sent_to.push(hop);
                self.sent_at = Some(now);
            }
        }
    }

    /// Notes that the operating system has refused a datagram to `hop`.
    pub fn note_send_failed(&mut self, hop: SocketAddr) {
        if self.sent_at.is_none() {
            return;
        }
        for wait in &mut self.waits {
            wait.sent_to.retain(|other| *other != hop);
        }
    }

    /// Removes the commands whose events have been sent. Call this only for a timeout: by then, the driver has reported
    /// the datagrams that it could not send.
    pub fn take_sent(&mut self) -> Vec<CommandId> {
        let mut sent = Vec::new();
        if self.sent_at.take().is_some() {
            self.waits.retain(|wait| {
                if !wait.sent_to.is_empty() {
                    sent.push(wait.event.command);
                }
                wait.sent_to.is_empty()
            });
        }
        sent
    }

    /// The next answer that follows from the state of the store, or from a deadline.
    pub fn poll_answer(
        &mut self,
        now: Time,
        stored_commit: u64,
        has_store_failed: bool,
    ) -> Option<(CommandId, Answer)> {
        let oldest = self.waits.front()?;
        let is_stored = oldest.event.commit <= stored_commit;
        // A full disk must not stop a cluster's events, so the node then answers like one without a store.
        let is_left_to_gossip = has_store_failed && matches!(oldest.stage, Stage::Gossiped { .. });
        let answer = if is_stored || is_left_to_gossip {
            Answer::Done
        } else if oldest.deadline <= now && oldest.sent_to.is_empty() {
            Answer::Failed(NEITHER_STORED_NOR_SENT.to_owned())
        } else {
            return None;
        };
        let oldest = self.waits.pop_front()?;
        Some((oldest.event.command, answer))
    }

    /// The time of the next timeout.
    pub fn deadline(&self) -> Option<Time> {
        let oldest = self.waits.front().map(|wait| wait.deadline);
        oldest.into_iter().chain(self.sent_at).min()
    }

    pub fn is_empty(&self) -> bool {
        self.waits.is_empty()
    }

    pub fn has_room(&self) -> bool {
        self.waits.len() < EVENT_WAITS_MAX
    }
}

impl EventWait {
    fn is_for(&self, event: &UserEvent<'_>) -> bool {
        self.stage == Stage::Gossiped { ltime: event.ltime }
            && self.event.name == event.name
            && self.event.payload == event.payload
    }
}

#[cfg(test)]
mod tests;
