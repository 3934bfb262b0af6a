//! Logs the user events that a host was asked to send, so that checkers notice even an event that no host delivers.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::Host;
use crate::net::Net;
use crate::{Disk, HostId};
use fyrd_core::node::memory::{EarlyEvent, SeenEvent};
use fyrd_core::node::{CommandId, Node};
use fyrd_core::serf::{Answer, Command, Event, NodeConfig, Origin};
use fyrd_core::time::Time;

/// The longest time for which an event waits for the join before its sender handles it (docs/events.md#events-at-boot).
pub(crate) const JOIN_WAIT: Duration = Duration::from_secs(60);

/// What a listener sees of an event: Lamport time, name and payload.
pub(crate) type Key = (u64, String, Vec<u8>);

/// An accepted command whose event has got its Lamport time.
#[derive(Clone, Debug)]
pub(crate) struct Sent {
    pub key: Key,
    pub sender: HostId,
    /// When the event got its Lamport time.
    pub at: Time,
    /// When the command was given, which may have been in an earlier run.
    pub commanded_at: Time,
    /// True if the event has waited for the join, and nothing has forced its sender to handle it before those it missed.
    pub must_follow_missed_events: bool,
}

/// One start of a host's node.
#[derive(Debug)]
pub(crate) struct Start {
    pub at: Time,
    /// The events in the host's snapshot.
    pub restored: Vec<SeenEvent>,
    /// The snapshot's event floor. The host offers no earlier event, even if it has handled it.
    pub event_floor: u64,
}

/// An event that has no Lamport time yet.
#[derive(Debug)]
struct Unsent {
    /// The command, until it is answered.
    command: Option<CommandId>,
    /// The time of the command on the host's clock, or of the start that has restored the event.
    accepted: Time,
    /// The time of the command on the world's clock.
    commanded_at: Time,
    name: String,
    payload: Vec<u8>,
    /// True if the sender's listeners have had the event.
    is_handled: bool,
    /// True if the sender's snapshot must have the event.
    is_stored: bool,
}

impl Unsent {
    fn is(&self, name: &str, payload: &[u8]) -> bool {
        self.name == name && self.payload == payload
    }
}

/// An event that did not get from its command to a Lamport time exactly once.
#[derive(Debug)]
pub(crate) enum Anomaly {
    /// The manual has this exception.
    Excused(&'static str),
    /// What the host has done wrong.
    Bug(String),
}

#[derive(Debug, Default)]
pub(crate) struct Log {
    pub events: Vec<Sent>,
    pub anomalies: Vec<Anomaly>,
    pub starts: Vec<Start>,
    unsent: VecDeque<Unsent>,
    /// The times and names of the events that the host has handled before they had a Lamport time.
    unstamped_deliveries: Vec<(Time, String)>,
    /// True if the disk may have lagged behind the node at the last crash.
    was_disk_behind: bool,
    /// True from a leave or a clean stop until the next start.
    is_stopping: bool,
    /// The last time, on the host's clock, at which an event waited before the first push/pull.
    last_alone_at: Option<Time>,
}

impl Log {
    pub(crate) fn note_command(&mut self, net: &Net, now: Time, id: CommandId, command: &Command) {
        self.is_stopping |= matches!(command, Command::Leave);
        if let Command::UserEvent { name, payload, .. } = command {
            self.unsent.push_back(Unsent {
                command: Some(id),
                commanded_at: net.now,
                accepted: now,
                name: name.clone(),
                payload: payload.clone(),
                is_handled: false,
                is_stored: false,
            });
        }
    }

    pub(crate) fn note_stop(&mut self) {
        self.is_stopping = true;
    }

    pub(crate) fn note_lost_snapshot(&mut self) {
        for event in &mut self.unsent {
            event.is_stored = false;
        }
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Returns true if the host's listeners have not had all of its events.
    pub(crate) fn has_unhandled(&self) -> bool {
        self.unsent.iter().any(|event| !event.is_handled)
    }

    /// A number that grows whenever the oldest waiting event changes, or its wait begins again.
    pub(crate) fn progress(&self) -> usize {
        self.events.len() + self.anomalies.len() + self.starts.len() + self.unstamped_deliveries.len()
    }

    /// The time of the command for a restored event. If it did not wait at the crash, it is sent for the second time.
    fn commanded_at(&self, waited: Option<&Unsent>, event: &EarlyEvent) -> Time {
        let is_equal = |sent: &&Sent| sent.key.1 == event.name && sent.key.2 == event.payload;
        let sent_before = || self.events.iter().find(is_equal).map(|sent| sent.commanded_at);
        let commanded_at = waited.map(|waited| waited.commanded_at).or_else(sent_before);
        commanded_at.unwrap_or(Time::ZERO)
    }

    /// Compares the events that waited at the last crash with those in the snapshot, and continues with the latter.
    fn restore(&mut self, now: Time, restored: &[EarlyEvent]) {
        let mut waited = std::mem::take(&mut self.unsent);
        for event in restored {
            // Equal events cannot be told apart, so this counts as one that the snapshot must have, if there is one.
            let is_equal = |known: &Unsent| known.is(&event.name, &event.payload);
            let place = waited
                .iter()
                .position(|known| is_equal(known) && known.is_stored)
                .or_else(|| waited.iter().position(is_equal));
            let known = place.and_then(|place| waited.remove(place));
            if known.is_none() {
                self.anomalies.push(if self.was_disk_behind {
                    Anomaly::Excused("sent again: the sender crashed before its disk had caught up")
                } else {
                    Anomaly::Bug(format!("has restored event '{}', which it had sent", event.name))
                });
            }
            self.unsent.push_back(Unsent {
                command: None,
                commanded_at: self.commanded_at(known.as_ref(), event),
                accepted: now,
                name: event.name.clone(),
                payload: event.payload.clone(),
                is_handled: event.is_handled,
                is_stored: true,
            });
        }

        for lost in waited.iter().filter(|event| event.command.is_none()) {
            self.anomalies.push(if lost.is_stored {
                Anomaly::Bug(format!("has lost event '{}' in a crash", lost.name))
            } else {
                Anomaly::Excused("lost: the sender crashed before its join, without a working snapshot")
            });
        }
        self.is_stopping = false;
        self.last_alone_at = Some(now);
    }
}

impl Host {
    /// The times and names of the events that the host has handled while they still waited for its join.
    pub fn unstamped_deliveries(&self) -> &[(Time, String)] {
        &self.sent.unstamped_deliveries
    }

    pub(super) fn note_crash(&mut self) {
        if let Some(node) = self.node() {
            self.sent.was_disk_behind = !node.vouches() || self.store.disk() != Disk::Swift;
        }
    }

    /// Logs that a command for an event has succeeded or failed.
    pub(super) fn note_answer(&mut self, now: Time, id: CommandId, answer: &Answer) {
        let Some(place) = self
            .sent
            .unsent
            .iter()
            .position(|event| event.command == Some(id))
        else {
            return;
        };
        let has_failed = matches!(answer, Answer::Failed(_));
        // The node keeps an event whose command has timed out.
        if has_failed && self.sent.unsent[place].accepted == now {
            self.sent.unsent.remove(place);
            return;
        }
        let is_stored = !has_failed && self.node().is_some_and(Node::vouches);
        let event = &mut self.sent.unsent[place];
        event.command = None;
        event.is_stored = is_stored;
    }

    /// Logs the delivery if the event still waits for the join, and returns true then. Such an event is ahead of the clock.
    pub(super) fn note_unstamped_delivery(&mut self, net: &Net, event: &Event) -> bool {
        let Event::User {
            ltime, name, payload, ..
        } = event
        else {
            return false;
        };
        if !self.sent.has_unsent() || self.node().is_none_or(|node| *ltime < node.marks().event) {
            return false;
        }

        let mut unhandled = self.sent.unsent.iter_mut().filter(|event| !event.is_handled);
        match unhandled.find(|event| event.is(name, payload)) {
            Some(event) => event.is_handled = true,
            None => {
                let bug = format!("has handled its waiting event '{name}' twice");
                self.sent.anomalies.push(Anomaly::Bug(bug));
            }
        }
        self.sent.unstamped_deliveries.push((net.now, name.clone()));
        true
    }

    /// Logs a start from this snapshot.
    pub(super) fn note_start(&mut self, net: &Net, config: &NodeConfig) {
        let persisted = &config.memory;
        self.sent.restore(self.clock(net), &persisted.early_events);
        let start = Start {
            at: net.now,
            restored: persisted.events.clone(),
            event_floor: persisted.marks.event_floor,
        };
        self.sent.starts.push(start);
    }

    /// Logs the events that the last input has sent. They have the last Lamport times that the node has used.
    pub(super) fn note_sent(&mut self, net: &Net) {
        if !self.sent.has_unsent() {
            return;
        }
        let Some(node) = self.node() else {
            return;
        };

        let stats = node.stats();
        let now = self.clock(net);
        let waiting = node.events_awaiting_join_count();
        let expects_peers = (self.has_seeds && !node.is_seed()) || !self.snapshot_peers.is_empty();
        let has_peer = stats.has_merged && stats.members - stats.failed - stats.left > 1;
        if !stats.has_merged {
            self.sent.last_alone_at = Some(now);
        }
        let gap_timeout = self.config.profile.gap_timeout(1);
        let has_new_peer = has_peer
            && self
                .sent
                .last_alone_at
                .is_some_and(|at| now.since(at) < gap_timeout);
        let waits_for_gaps = expects_peers && has_new_peer && !self.sent.is_stopping;

        let count = self.sent.unsent.len() - waiting;
        let first_ltime = stats.event_time.saturating_sub(count as u64);
        for (ltime, event) in (first_ltime..).zip(self.sent.unsent.drain(..count)) {
            if event.is_handled {
                // Checkers know an event by its Lamport time, so the earlier delivery counts from now on.
                let delivery = Event::User {
                    ltime,
                    name: event.name.clone(),
                    payload: event.payload.clone(),
                    coalesce: false,
                    origin: Origin {
                        sender: Some(self.config.name.as_str().into()),
                        ..Origin::default()
                    },
                };
                let is_later = |other: &Event| matches!(other, Event::User { ltime: at, .. } if *at > ltime);
                let current = self.events.iter().rev().take_while(|(at, _)| *at == net.now);
                let first = self.events.len() - current.count();
                let place = (first..self.events.len()).find(|place| is_later(&self.events[*place].1));
                self.events
                    .insert(place.unwrap_or(self.events.len()), (net.now, Arc::new(delivery)));
            }
            self.sent.events.push(Sent {
                key: (ltime, event.name, event.payload),
                sender: self.id,
                at: net.now,
                commanded_at: event.commanded_at,
                must_follow_missed_events: waits_for_gaps && event.accepted < now && !event.is_handled,
            });
        }
    }
}
