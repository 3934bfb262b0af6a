//! Checks that each user event reaches every connected node exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::lasting::ConditionTimer;
use super::{Checker, WorldView};
use crate::HostId;
use crate::host::sent::{Anomaly, JOIN_WAIT, Key, Sent};
use fyrd_core::serf::Event;
use fyrd_core::time::Time;

/// The number of recent Lamport times whose events members offer in a push/pull.
pub(super) const RETAINED_LTIMES: u64 = 512;

/// For this long after its first join, a host takes a jump of the cluster time for a correction of its first peer's.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(300);

/// This exemption applies only once an event is overdue, because its condition holds for many that do arrive.
const MISDATED: &str = "missed: a wrong clock moved the cluster time just after the host's join";

/// Promises that every event reaches every connected node exactly once.
///
/// An event exists once its command is accepted. A node may get an event again after a restart if it has no store, or if
/// it had not stored the event.
///
/// A host is owed the events that were accepted after it joined. That includes those sent while it was down, if its snapshot
/// led it back to the cluster. A host that has the event only in its snapshot has to pass it on, unless a host may
/// have started with a key that its snapshot never had.
#[derive(Debug, Default)]
pub struct ExactlyOnce {
    /// All events in the order in which they were sent.
    events: Vec<Sent>,
    /// The places in `events` of the equal events with each key.
    numbers: BTreeMap<Key, Vec<usize>>,
    /// When each new highest Lamport time was first used, by that Lamport time.
    newest: BTreeMap<u64, Time>,
    hosts: BTreeMap<HostId, Receiver>,
    /// The last time at which a host had outdated keys.
    keys_outdated_at: Time,
    missing: ConditionTimer<(usize, HostId)>,
    excused: BTreeSet<(usize, HostId, &'static str)>,
    /// The hosts that must soon handle or send an accepted event, each with its progress.
    unsent: ConditionTimer<(HostId, usize)>,
}

#[derive(Debug, Default)]
struct Receiver {
    life: u32,
    /// How many of the host's reported events the checker has read: so far, and at the host's last start.
    events_read: usize,
    read_before: usize,
    /// How many of the host's sent events, and of their anomalies, the checker has read.
    read_sent: usize,
    read_anomalies: usize,
    /// The delivered events, each with its index in the host's event list. Those from before a restart count only if
    /// stored.
    delivered: BTreeMap<usize, usize>,
    /// The beginning of the host's membership.
    joined: Option<Time>,
}

/// Returns the time from which a host must receive all events, or `None` if it has not joined yet.
fn joined(view: &WorldView<'_>, id: HostId) -> Option<Time> {
    let host = view.world.host(id);
    let stats = host.node()?.stats();
    if host.config.replay {
        return Some(view.host_state(id).born);
    }
    // Gossip may bring members before the first push/pull. One with the host itself does not move the member clock.
    let has_merged = stats.has_merged && stats.member_time > host.initial_marks.member;
    (stats.members > 1 && has_merged).then_some(view.now)
}

impl ExactlyOnce {
    /// Reads the events that hosts have sent since the last check.
    fn read_commands(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let mut new = Vec::new();
        for id in view.world.hosts() {
            let log = &view.world.host(id).sent;
            let receiver = self.hosts.entry(id).or_default();
            new.extend(&log.events[std::mem::replace(&mut receiver.read_sent, log.events.len())..]);
            let read = std::mem::replace(&mut receiver.read_anomalies, log.anomalies.len());
            for anomaly in &log.anomalies[read..] {
                match anomaly {
                    Anomaly::Excused(reason) => view.count_exemption(reason),
                    Anomaly::Bug(bug) => report.push(format!("{} {bug}", view.name(id))),
                }
            }

            // A host that has left keeps its waiting events for the next run.
            if log.has_unsent()
                && view.calm_since.is_some()
                && !view.host_state(id).departed
                && let Some(node) = view.world.host(id).node()
            {
                let stats = node.stats();
                let has_peer = stats.has_merged && stats.members - stats.failed - stats.left > 1;
                if has_peer || log.has_unhandled() {
                    self.unsent.note((id, log.progress()));
                }
            }
        }

        for (id, _) in self.unsent.take_overdue(view.now, JOIN_WAIT) {
            report.push(format!(
                "{} has accepted an event, and not sent it",
                view.name(id)
            ));
        }

        new.sort_by_key(|event| event.at);
        for event in new {
            let ltime = event.key.0;
            if self.newest.range(ltime..).next().is_none() {
                self.newest.insert(ltime, event.at);
            }
            self.numbers
                .entry(event.key.clone())
                .or_default()
                .push(self.events.len());
            self.events.push(event.clone());
        }
    }

    fn read_host(&mut self, view: &WorldView<'_>, id: HostId, report: &mut Vec<String>) {
        let host = view.world.host(id);
        let host_state = view.host_state(id);
        let receiver = self.hosts.entry(id).or_default();
        if std::mem::replace(&mut receiver.life, host_state.life) != host_state.life {
            let is_stored = |index| host.config.records && !host.has_forgotten(index);
            receiver.delivered.retain(|_, index| is_stored(*index));
            receiver.read_before = receiver.events_read;
            receiver.joined.take_if(|_| host.snapshot_peers.is_empty());
        }

        for (index, (_, event)) in host.events.iter().enumerate().skip(receiver.events_read) {
            let Event::User {
                ltime,
                name,
                payload,
                origin,
                ..
            } = &**event
            else {
                continue;
            };
            let equal = self.numbers.get(&(*ltime, name.clone(), payload.clone()));
            let is_from_sender = |number: &&usize| {
                let sender = view.name(self.events[**number].sender);
                origin.sender.as_deref().is_none_or(|name| name == sender)
            };
            // A delivery without a sender stands for any of the equal events. A sender that has lost its disk's last writes
            // can send an event again, and is owed only that copy.
            let candidates = equal.into_iter().flatten().rev().filter(is_from_sender);
            let Some(&number) = candidates.min_by_key(|number| receiver.delivered.contains_key(number))
            else {
                report.push(format!(
                    "{} heard of event '{name}' ({ltime}), which nobody sent",
                    host.name()
                ));
                continue;
            };
            if host.has_forgotten(index) {
                continue;
            }
            let Some(earlier) = receiver.delivered.insert(number, index) else {
                continue;
            };
            let had_sender =
                matches!(&*host.events[earlier].1, Event::User { origin, .. } if origin.sender.is_some());
            let mut equal = equal.into_iter().flatten();
            match equal.find(|other| !receiver.delivered.contains_key(other)) {
                Some(&other) if !had_sender => {
                    receiver.delivered.insert(other, earlier);
                }
                _ => report.push(format!("{} heard of event '{name}' ({ltime}) twice", host.name())),
            }
        }
        receiver.events_read = host.events.len();

        if host.keys.is_outdated {
            self.keys_outdated_at = view.now;
        }

        receiver.joined = receiver.joined.or_else(|| joined(view, id));
    }

    /// Returns true if a jump of the cluster time may have dated the host's join after the event.
    fn may_be_misdated(&self, view: &WorldView<'_>, number: usize, id: HostId) -> bool {
        let world = view.world;
        let has_jump = world.hosts().any(|id| !world.host(id).clock_ahead.is_zero());
        let event = &self.events[number];
        let joined = self.hosts[&id].joined;
        has_jump && event.sender != id && joined.is_some_and(|at| event.commanded_at < at + SETTLING_TIME)
    }

    /// The documented reason why a host may miss an event.
    fn exemption(&self, view: &WorldView<'_>, number: usize, id: HostId) -> Option<&'static str> {
        let event = &self.events[number];
        let world = view.world;
        let ltime = event.key.0;
        let offers = |host: &Receiver| {
            let index = host.delivered.get(&number);
            index.is_some_and(|index| *index >= host.read_before || self.keys_outdated_at < event.at)
        };
        let has_serf = world
            .hosts()
            .any(|id| world.host(id).config.profile.behaves_as_serf());
        let is_delivered = |number: &usize| self.hosts[&id].delivered.contains_key(number);

        let is_own = event.sender == id && event.at >= view.host_state(id).born;
        // A sender that has lost its disk's last writes sends a waiting event again, perhaps with the same Lamport time.
        let is_delivered_copy = |other: &usize| {
            let copy = &self.events[*other];
            copy.sender == event.sender && copy.commanded_at == event.commanded_at && is_delivered(other)
        };

        if self.numbers[&event.key].iter().any(is_delivered_copy) {
            Some("merged: the host has another sending of the same command")
        } else if !is_own && !view.active_hosts().any(|id| offers(&self.hosts[&id])) {
            Some("missed: no running host offers it")
        } else if has_serf && self.numbers[&event.key].iter().any(is_delivered) {
            Some("merged: Serf cannot tell equal events apart")
        } else if self.newest.range(ltime + RETAINED_LTIMES..).next().is_some() {
            Some("missed: no longer among the last 512")
        } else {
            None
        }
    }
}

impl Checker for ExactlyOnce {
    fn promise(&self) -> &'static str {
        "every event reaches every connected node exactly once"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        self.read_commands(view, report);
        for id in view.world.hosts() {
            self.read_host(view, id, report);
        }
        if view.calm_since.is_none() {
            self.missing.clear();
            return;
        }

        for id in view.active_hosts() {
            let host = &self.hosts[&id];
            let Some(joined) = host.joined else { continue };
            let mut delivered = host.delivered.keys().peekable();
            for (number, event) in self.events.iter().enumerate() {
                let is_delivered = delivered.next_if_eq(&&number).is_some();
                let is_own = event.sender == id && event.at >= view.host_state(id).born;
                if (joined >= event.commanded_at && !is_own) || self.excused.contains(&(number, id, MISDATED))
                {
                    continue;
                }
                if !is_delivered {
                    if let Some(reason) = self.exemption(view, number, id) {
                        if self.excused.insert((number, id, reason)) {
                            view.count_exemption(reason);
                        }
                        continue;
                    }
                    self.missing.note((number, id));
                }
                view.count(1);
            }
        }

        // After a partition the lists of members heal first. Only then can the other side send its events.
        let bound = view.timeouts.recover + view.timeouts.spread;
        for (number, host) in self.missing.take_overdue(view.now, bound) {
            if self.may_be_misdated(view, number, host) {
                self.excused.insert((number, host, MISDATED));
                view.count_exemption(MISDATED);
                continue;
            }
            let Sent {
                key: (ltime, name, _),
                at,
                sender,
                ..
            } = &self.events[number];
            report.push(format!(
                "{} has not heard of event '{name}' ({ltime}), {:?} after {} sent it",
                view.name(host),
                view.now.since(*at),
                view.name(*sender)
            ));
        }
    }

    fn is_waiting(&self) -> bool {
        self.missing.is_waiting() || self.unsent.is_waiting()
    }
}
