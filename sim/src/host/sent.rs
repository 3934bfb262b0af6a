//! Logs the user events that a host was asked to send, so that checkers notice even an event that no host delivers.

use std::collections::VecDeque;
use std::time::Duration;

use super::Host;
use crate::HostId;
use crate::net::Net;
use fyrd_core::node::CommandId;
use fyrd_core::node::memory::{PersistedState, SeenEvent};
use fyrd_core::serf::{Answer, Command, Event, MemberStatus};
use fyrd_core::time::Time;

/// The time after a start in which events wait for the join, and the longest wait (docs/events.md#events-at-boot).
pub(crate) const JOIN_WAIT: Duration = Duration::from_secs(60);

/// What a listener sees of an event: Lamport time, name and payload.
pub(crate) type Key = (u64, String, Vec<u8>);

/// An accepted command whose event has got its Lamport time.
#[derive(Clone, Debug)]
pub(crate) struct Sent {
    pub key: Key,
    pub coalesce: bool,
    pub sender: HostId,
    pub at: Time,
    /// True if the sender's listeners got the event at that time.
    pub is_handled: bool,
    /// True if the sender should have waited for its join.
    pub is_sent_before_join: bool,
    /// The event floor that the sender stores. Earlier events predate its join, or may be another cluster's.
    pub sender_floor: u64,
}

/// One start of a host's node.
#[derive(Debug)]
pub(crate) struct Start {
    pub at: Time,
    /// The same time on the host's own clock.
    pub local_time: Time,
    /// The events in the host's snapshot.
    pub restored: Vec<SeenEvent>,
    /// The snapshot's event floor. The host offers no earlier event, even if it has handled it.
    pub event_floor: u64,
    /// True if the host looks for the members in its snapshot.
    pub expects_to_rejoin: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Log {
    pub events: Vec<Sent>,
    /// The number of events that were still waiting when the host crashed.
    pub lost: usize,
    pub starts: Vec<Start>,
    /// The commands whose events have no Lamport time yet, each with the time on the host's clock.
    unsent: VecDeque<(CommandId, Time, Command)>,
}

impl Log {
    pub(crate) fn note_command(&mut self, now: Time, id: CommandId, command: &Command) {
        if matches!(command, Command::UserEvent { .. }) {
            self.unsent.push_back((id, now, command.clone()));
        }
    }

    pub(crate) fn note_crash(&mut self) {
        self.lost += self.unsent.drain(..).len();
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }
}

impl Host {
    /// Logs a start from this snapshot.
    pub(super) fn note_start(&mut self, net: &Net, persisted: &PersistedState) {
        let mut members = persisted.members.iter();
        let start = Start {
            at: net.now,
            local_time: self.clock(net),
            restored: persisted.events.clone(),
            event_floor: persisted.marks.event_floor,
            expects_to_rejoin: members.any(|member| *member.facts.name != *self.name()),
        };
        self.sent.starts.push(start);
    }

    /// Logs the events that the last input has sent. They have the last Lamport times that the node has used.
    pub(super) fn note_sent(&mut self, net: &Net) {
        let is_refused = |id: &CommandId| matches!(self.answers.get(id), Some((_, Answer::Failed(_))));
        self.sent.unsent.retain(|(id, ..)| !is_refused(id));
        if !self.sent.has_unsent() {
            return;
        }
        let Some(node) = self.node() else {
            return;
        };

        let stats = node.stats();
        let sender_floor = node.marks().event_floor;
        let now = self.clock(net);
        let count = (self.sent.unsent.len() - node.events_awaiting_join_count()) as u64;
        let expects_peers = (self.has_seeds && !node.is_seed()) || !self.snapshot_peers.is_empty();
        let should_wait = expects_peers
            && !stats.has_merged
            && !self.config.profile.behaves_as_serf()
            && self.status_of(self.name()) == Some(MemberStatus::Alive)
            && self
                .sent
                .starts
                .last()
                .is_some_and(|start| now.since(start.local_time) < JOIN_WAIT);

        for ltime in stats.event_time.saturating_sub(count)..stats.event_time {
            let Some((
                _,
                accepted,
                Command::UserEvent {
                    name,
                    payload,
                    coalesce,
                },
            )) = self.sent.unsent.pop_front()
            else {
                unreachable!("only user events are logged")
            };
            let key = (ltime, name, payload);
            // An event that has waited for the join may have lost its coalescing flag.
            let is_this = |event: &Event| matches!(event, Event::User { ltime, name, payload, .. } if (ltime, name, payload) == (&key.0, &key.1, &key.2));
            let mut delivered = self.events.iter().rev().take_while(|(at, _)| *at == net.now);
            let is_handled = delivered.any(|(_, event)| is_this(event));
            self.sent.events.push(Sent {
                key,
                coalesce,
                sender: self.id,
                at: net.now,
                is_handled,
                is_sent_before_join: should_wait && now.since(accepted) < JOIN_WAIT,
                sender_floor,
            });
        }
    }
}
