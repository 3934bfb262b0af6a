//! Checks that each host delivers the user events of one sender in order (docs/internals/user-events.md#the-order-of-events).

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Checker, Sight};
use crate::HostId;
use crate::host::sent::Key;
use fyrd_core::serf::Event;
use fyrd_core::time::Time;

/// Promises that a host delivers one sender's events in the order in which they were sent.
///
/// An event may be late only if the host counts it, and if the host either waited the whole timeout for it or saw no
/// gap: another sender used the same Lamport time, or the host had sent a later event before it restarted. Hosts that
/// behave as Serf promise nothing.
#[derive(Debug, Default)]
pub struct InOrder {
    /// The origins of each event. Equal events with the same Lamport time have several.
    origins: BTreeMap<Key, Vec<Origin>>,
    hosts: BTreeMap<HostId, Receiver>,
}

#[derive(Clone, Copy, Debug)]
struct Origin {
    sender: HostId,
    sent: Time,
}

#[derive(Debug, Default)]
struct Receiver {
    life: u32,
    /// The number of the host's events that have been read.
    read: usize,
    /// The same for the events that it has sent.
    read_sent: usize,
    /// The late events that the host had counted at the last look.
    counted: u64,
    /// The deliveries of this life, in order.
    deliveries: Vec<Delivery>,
}

#[derive(Clone, Copy, Debug)]
struct Delivery {
    ltime: u64,
    at: Time,
    origin: Origin,
}

impl InOrder {
    /// Reads the new user events of all hosts, oldest first.
    fn read(&mut self, sight: &Sight<'_>) -> Vec<(HostId, String, Delivery)> {
        let mut new = Vec::new();
        for id in sight.world.hosts() {
            let sent = &sight.world.host(id).sent.events;
            let read = std::mem::replace(&mut self.hosts.entry(id).or_default().read_sent, sent.len());
            for event in &sent[read..] {
                let (sender, sent) = (id, event.at);
                self.origins
                    .entry(event.key.clone())
                    .or_default()
                    .push(Origin { sender, sent });
            }
            let events = &sight.world.host(id).events;
            let read = std::mem::replace(&mut self.hosts.entry(id).or_default().read, events.len());
            let unread = events.iter().skip(read);
            new.extend(unread.map(|(at, event)| (*at, id, event)));
        }
        new.sort_by_key(|(at, ..)| *at);
        let delivery = |(at, id, event): (Time, HostId, &std::sync::Arc<Event>)| {
            let Event::User {
                ltime, name, payload, ..
            } = &**event
            else {
                return None;
            };
            let origins = self.origins.get(&(*ltime, name.clone(), payload.clone()))?;
            let origin = *origins.iter().min_by_key(|origin| origin.sender != id)?;
            let ltime = *ltime;
            Some((id, name.clone(), Delivery { ltime, at, origin }))
        };
        new.into_iter().filter_map(delivery).collect()
    }

    /// The reason why the host could not have delivered `late` in order.
    fn excuse(&self, (id, born): (HostId, Time), late: &Delivery, timeout: Duration) -> Option<&'static str> {
        let deliveries = &self.hosts[&id].deliveries;
        let is_later = |delivery: &&Delivery| delivery.ltime > late.ltime && delivery.origin.sender != id;
        let released = deliveries.iter().find(is_later)?;
        let later = self.origins.iter().filter(|((ltime, ..), _)| *ltime > late.ltime);
        let mut later = later.flat_map(|(_, origins)| origins);
        let first_sent = later.clone().map(|origin| origin.sent).min();
        let has_restarted_past = later.any(|origin| origin.sender == id && origin.sent < born);
        let same_time = self.origins.keys().filter(|(ltime, ..)| *ltime == late.ltime);
        if first_sent.is_some_and(|sent| released.at.since(sent) >= timeout) {
            Some("late: after the timeout")
        } else if has_restarted_past {
            Some("late: below an own event of an earlier run")
        } else {
            (same_time.count() > 1).then_some("late: another sender hid the gap")
        }
    }
}

impl Checker for InOrder {
    fn promise(&self) -> &'static str {
        "one sender's events are delivered in order"
    }

    fn look(&mut self, sight: &Sight<'_>, report: &mut Vec<String>) {
        for (id, name, delivery) in self.read(sight) {
            let host = sight.world.host(id);
            let profile = &host.config.profile;
            let receiver = &self.hosts[&id];
            let sender = delivery.origin.sender;
            let is_later =
                |earlier: &&Delivery| earlier.origin.sender == sender && earlier.ltime > delivery.ltime;
            let overtaker = receiver.deliveries.iter().find(is_later);
            // Deliveries since the last look may belong to either life.
            let node = host.node().filter(|_| receiver.life == sight.standing(id).life);
            let node = node.filter(|_| sender != id && !profile.behaves_as_serf());
            sight.count(usize::from(node.is_some()));
            if let (Some(overtaker), Some(node)) = (overtaker, node) {
                // A clock that jumps ahead ends the timeout early.
                let timeout = profile.gap_timeout(1).saturating_sub(host.clock_ahead);
                let excuse = self.excuse((id, sight.standing(id).born), &delivery, timeout);
                if let Some(reason) = excuse.filter(|_| node.late_events() > receiver.counted) {
                    sight.excuse(reason);
                } else {
                    report.push(format!(
                        "{} got event '{name}' ({}) of {} after ({})",
                        host.name(),
                        delivery.ltime,
                        sight.name(sender),
                        overtaker.ltime
                    ));
                }
            }
            self.hosts.entry(id).or_default().deliveries.push(delivery);
        }
        for (&id, receiver) in &mut self.hosts {
            let (host, life) = (sight.world.host(id), sight.standing(id).life);
            if std::mem::replace(&mut receiver.life, life) != life {
                // A node counts late events only against those of its own run.
                receiver.deliveries.clear();
            }
            receiver.counted = host.node().map_or(0, |node| node.late_events());
        }
    }
}
