//! Checks that each user event reaches every connected node exactly once.

use std::collections::{BTreeMap, BTreeSet};

use super::lasting::Lasting;
use super::{Checker, Sight};
use crate::HostId;
use fyrd_core::serf::{Answer, Event};
use fyrd_core::time::Time;

/// Identifies an event: Lamport time, name and payload.
type Key = (u64, String, Vec<u8>);

/// Promises that every event reaches every connected node exactly once.
///
/// An event exists once any node has announced it to its listeners. This is usually the sender. A node may
/// get an event again after a restart if it has no store, or if it had not stored the event.
///
/// A host is owed the events that were sent after it joined. That includes those sent while it was down, if its snapshot
/// led it back to the cluster. A host that has the event only in its snapshot has to pass it on if hosts have done nothing
/// but restart since. After other changes, it may not recognise its cluster (docs/events.md#old-events).
#[derive(Debug, Default)]
pub struct ExactlyOnce {
    /// All events. Each has the time when a node first announced it.
    events: Vec<(Key, Time)>,
    numbers: BTreeMap<Key, usize>,
    hosts: BTreeMap<HostId, Receiver>,
    /// The events that were sent with a Lamport time below a host's stored floor, by a sender that had missed events.
    outdated: BTreeSet<(usize, HostId)>,
    /// The last time at which a host was leaving, joining, or left with outdated keys.
    changed: Time,
    missing: Lasting<(usize, HostId)>,
}

#[derive(Debug, Default)]
struct Receiver {
    life: u32,
    /// The number of the host's events that have been read, now and at the beginning of this life.
    read: usize,
    read_before: usize,
    /// The events that it has announced, each with its place in the host's list. Those of earlier lives count if the host
    /// has stored them.
    heard: BTreeMap<usize, usize>,
    joined: Option<Joined>,
    /// The number of the operator's joins that have ended.
    joins: usize,
}

/// The beginning of a host's membership.
#[derive(Clone, Copy, Debug)]
struct Joined {
    at: Time,
    /// The host's event clock. Without `-replay` it skips lower Lamport times, which a sender may still use if it has
    /// missed events itself.
    ltime: u64,
}

impl Joined {
    fn of(sight: &Sight<'_>, id: HostId) -> Option<Joined> {
        let host = sight.world.host(id);
        let stats = host.node()?.stats();
        if host.config.replay {
            let at = sight.standing(id).born;
            // A host that had left may skip the Lamport times of its stored events.
            let ltime = if host.born.event > 1 { host.born.event } else { 0 };
            return Some(Joined { at, ltime });
        }
        // Gossip may bring members before the first push/pull. One with the host itself does not move the member clock.
        let has_merged = stats.has_merged && stats.member_time > host.born.member;
        (stats.members > 1 && has_merged).then_some(Joined {
            at: sight.now,
            ltime: stats.event_time,
        })
    }
}

impl ExactlyOnce {
    fn read_host(&mut self, sight: &Sight<'_>, id: HostId, report: &mut Vec<String>) {
        let (host, standing) = (sight.world.host(id), sight.standing(id));
        let receiver = self.hosts.entry(id).or_default();
        if std::mem::replace(&mut receiver.life, standing.life) != standing.life {
            let is_stored = |place| host.config.records && !host.has_forgotten(place);
            receiver.heard.retain(|_, place| is_stored(*place));
            receiver.read_before = receiver.read;
            receiver.joined.take_if(|_| host.remembered.is_empty());
        }
        for (place, (at, event)) in host.events.iter().enumerate().skip(receiver.read) {
            let Event::User {
                ltime, name, payload, ..
            } = &**event
            else {
                continue;
            };
            let key = (*ltime, name.clone(), payload.clone());
            let number = *self.numbers.entry(key.clone()).or_insert_with(|| {
                let number = self.events.len();
                let skips = |id: &HostId| sight.world.host(*id).store.flushed().event_floor > *ltime;
                self.outdated
                    .extend(sight.world.hosts().filter(skips).map(|id| (number, id)));
                self.events.push((key, *at));
                number
            });
            if !host.has_forgotten(place) && receiver.heard.insert(number, place).is_some() {
                report.push(format!("{} heard of event '{name}' ({ltime}) twice", host.name()));
            }
        }
        receiver.read = host.events.len();
        // `fyrd join` skips older events, even on a host that all its members have left.
        let is_join = |(_, answer): &&(Time, Answer)| matches!(answer, Answer::Joined { .. });
        let joins = host.answers.values().filter(is_join).count();
        if std::mem::replace(&mut receiver.joins, joins) != joins && !host.config.replay {
            receiver.joined = None;
        }
        let is_changing = receiver.joined.is_none() || standing.departed || host.keys.is_outdated;
        if is_changing && host.node().is_some() {
            self.changed = sight.now;
        }
        receiver.joined = receiver.joined.or_else(|| Joined::of(sight, id));
    }
}

impl Checker for ExactlyOnce {
    fn promise(&self) -> &'static str {
        "every event reaches every connected node exactly once"
    }

    fn look(&mut self, sight: &Sight<'_>, report: &mut Vec<String>) {
        for id in sight.world.hosts() {
            self.read_host(sight, id, report);
        }
        if sight.calm_since.is_none() {
            return self.missing.clear();
        }
        let citizens: Vec<(HostId, &Receiver)> = sight.citizens().map(|id| (id, &self.hosts[&id])).collect();
        // A founder knows the cluster's first events from older ones by their age, which a jump of a peer's clock falsifies.
        let has_jumped = sight
            .world
            .hosts()
            .any(|id| !sight.world.host(id).clock_ahead.is_zero());
        let is_misled = |host: &Receiver| {
            has_jumped && host.joined.is_some_and(|it| it.ltime == 1) && !host.heard.contains_key(&0)
        };
        for (number, ((ltime, ..), told)) in self.events.iter().enumerate() {
            let offers = |(_, host): &(HostId, &Receiver)| {
                let place = host.heard.get(&number);
                place.is_some_and(|place| *place >= host.read_before || self.changed < *told)
            };
            if !citizens.iter().any(offers) {
                continue;
            }
            let is_owed = |joined: Joined| joined.at < *told && joined.ltime <= *ltime;
            for (id, host) in citizens
                .iter()
                .filter(|(_, host)| host.joined.is_some_and(is_owed) && !is_misled(host))
            {
                sight.count(1);
                let is_skipped =
                    sight.world.host(*id).born.event_floor > *ltime && self.outdated.contains(&(number, *id));
                if !host.heard.contains_key(&number) && !is_skipped {
                    self.missing.note((number, *id));
                }
            }
        }
        // After a partition the lists of members heal first. Only then can the other side send its events.
        let bound = sight.patience.recover + sight.patience.spread;
        for (number, host) in self.missing.end_glance(sight.now, bound) {
            let ((ltime, name, _), told) = &self.events[number];
            report.push(format!(
                "{} has not heard of event '{name}' ({ltime}), {:?} after others had",
                sight.name(host),
                sight.now.since(*told)
            ));
        }
    }

    fn is_waiting(&self) -> bool {
        self.missing.is_waiting()
    }
}
