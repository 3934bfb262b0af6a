//! Checks that each host delivers the user events of one sender in order (docs/internals/user-events.md#the-order-of-events).

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::events::RETAINED_LTIMES;
use super::{CHECK_INTERVAL, Checker, Sight};
use crate::HostId;
use crate::host::sent::{Key, Start};
use fyrd_core::node::Node;
use fyrd_core::node::memory::SeenEvent;
use fyrd_core::serf::Event;
use fyrd_core::time::Time;
use fyrd_core::wire::previous::Previous;

/// An upper bound for the bytes of a gossip packet beside an event's name and payload.
const PACKET_OVERHEAD: usize = 100;

/// Promises that a host delivers one sender's events in the order in which they were sent.
///
/// An event may be late only if the host counts it, and only for the reasons in docs/events.md#event-order. Hosts that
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
    events_read: usize,
    /// The number of the host's sent events that have been read.
    read_sent: usize,
    /// The late events that the host had counted at the last check.
    late_count: u64,
    /// Since when the host has been holding events back at every check.
    holds_since: Option<Time>,
    /// All deliveries in order, across restarts.
    deliveries: Vec<Delivery>,
    /// The number of deliveries before the last restart. A node counts an event as late only relative to those since
    /// its start.
    delivered_before: usize,
}

#[derive(Clone, Copy, Debug)]
struct Delivery {
    ltime: u64,
    at: Time,
    origin: Origin,
    /// An upper bound on how long the host had been holding events back before this delivery.
    held_for: Duration,
}

impl InOrder {
    /// Reads the new user events of all hosts, oldest first.
    fn read_deliveries(&mut self, sight: &Sight<'_>) -> Vec<(HostId, String, Delivery)> {
        let mut new = Vec::new();
        for id in sight.world.hosts() {
            let sent = &sight.world.host(id).sent.events;
            let events_read = std::mem::replace(&mut self.hosts.entry(id).or_default().read_sent, sent.len());
            for event in &sent[events_read..] {
                let sender = id;
                let sent = event.at;
                self.origins
                    .entry(event.key.clone())
                    .or_default()
                    .push(Origin { sender, sent });
            }
            let events = &sight.world.host(id).events;
            let events_read =
                std::mem::replace(&mut self.hosts.entry(id).or_default().events_read, events.len());
            let unread = events.iter().skip(events_read);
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
            let holds_since = self.hosts[&id].holds_since.unwrap_or(at);
            let delivery = Delivery {
                ltime: *ltime,
                at,
                origin,
                held_for: at.since(holds_since) + CHECK_INTERVAL,
            };
            Some((id, name.clone(), delivery))
        };
        new.into_iter().filter_map(delivery).collect()
    }

    /// The documented reason why the host could not have delivered `late` before `overtaker`.
    fn exemption(
        &self,
        sight: &Sight<'_>,
        id: HostId,
        late: &Delivery,
        overtaker: &Delivery,
    ) -> Option<&'static str> {
        let host = sight.world.host(id);
        // A clock that jumps ahead ends the timeout early.
        let timeout = host
            .config
            .profile
            .gap_timeout(1)
            .saturating_sub(host.clock_ahead);
        let is_gap_hidden = self.is_gap_hidden(id, sight.standing(id).born, late.ltime);
        let has_waited = self.hosts[&id].deliveries.iter().any(|delivery| {
            let shows_gap = !is_gap_hidden || delivery.origin.sender == late.origin.sender;
            delivery.ltime > late.ltime && shows_gap && delivery.held_for >= timeout
        });

        if has_waited {
            Some("late: after the timeout")
        } else if self
            .origins_from(late.ltime + RETAINED_LTIMES)
            .any(|origin| origin.sent <= overtaker.at)
        {
            Some("late: no longer among the last 512")
        } else if is_gap_hidden {
            self.reason_for_broken_chain(sight, id, late, overtaker)
        } else {
            None
        }
    }

    /// Returns true if Lamport times cannot show the host that it lacks an event at `ltime`: another event has the same
    /// time, or the host had sent a later one before it was `born` again.
    fn is_gap_hidden(&self, id: HostId, born: Time, ltime: u64) -> bool {
        let is_shared = self.origins.keys().filter(|key| key.0 == ltime).count() > 1;
        let mut later = self.origins_from(ltime + 1);
        is_shared || later.any(|origin| origin.sender == id && origin.sent < born)
    }

    /// Returns the documented reason, if any, why the predecessor references from `overtaker` may not lead back to
    /// `late`.
    fn reason_for_broken_chain(
        &self,
        sight: &Sight<'_>,
        receiver: HostId,
        late: &Delivery,
        overtaker: &Delivery,
    ) -> Option<&'static str> {
        let world = sight.world;
        let sender = world.host(late.origin.sender);
        let chain = || {
            let keys = sender.sent.events.iter().map(|event| &event.key);
            keys.filter(|key| late.ltime < key.0 && key.0 <= overtaker.ltime)
        };
        let keys = sender.sent.events.iter().map(|event| &event.key);
        let mut predecessors = keys.filter(|key| (late.ltime..overtaker.ltime).contains(&key.0));
        let has_restored_alone = |relay| {
            let mut starts = world.host(relay).sent.starts.iter();
            starts.any(|start| self.offers_only_successor((relay, start), receiver, late, overtaker))
        };
        let has_replaced_predecessor = |host| {
            let mut starts = world.host(host).sent.starts.iter();
            starts.any(|start| self.replaces_predecessor((host, start), receiver, late, overtaker))
        };
        let room = sender.config.profile.udp_buffer_size - PACKET_OVERHEAD;

        if let Some(reason) = self.reason_from_sender_restart(sight, late, overtaker) {
            Some(reason)
        } else if chain().any(|(_, name, payload)| name.len() + payload.len() > room) {
            Some("late: too large to name its predecessor")
        } else if chain().any(|key| self.origins[key].len() > 1) {
            Some("late: merged with another sender's event")
        } else if predecessors.any(|key| self.has_hash_collision(key)) {
            Some("late: another event has the predecessor's hash")
        } else if self.may_have_lost_predecessor(sight, late, overtaker)
            || world.hosts().any(has_restored_alone)
        {
            Some("late: through a snapshot and a member that skipped it")
        } else if world
            .hosts()
            .any(|id| world.host(id).config.profile.behaves_as_serf())
        {
            Some("late: through a Serf member")
        } else if world.hosts().any(has_replaced_predecessor) {
            Some("late: gossiped with another host's event as its predecessor")
        } else {
            None
        }
    }

    /// The reason why a restart of the sender has broken the chain from `overtaker` back to `late`.
    fn reason_from_sender_restart(
        &self,
        sight: &Sight<'_>,
        late: &Delivery,
        overtaker: &Delivery,
    ) -> Option<&'static str> {
        let sender = late.origin.sender;
        let log = &sight.world.host(sender).sent;
        let between = late.origin.sent..=overtaker.origin.sent;
        if between.is_empty() {
            return Some("late: the sender lost its clock and reused Lamport times");
        }

        let mut restarts = log.starts.iter().filter(|start| between.contains(&start.at));
        restarts.find_map(|start| {
            let next = log.events.iter().find(|event| event.at >= start.at)?;
            let mut restored = start.restored.iter();
            if !restored.any(|event| event.ltime == late.ltime && self.is_from(sender, event)) {
                Some("late: the sender restarted without the event")
            } else if !start.expects_to_rejoin || late.ltime < next.sender_floor {
                Some("late: the restarted sender had not recognised its cluster")
            } else if !self.is_chained(start, sender, late.ltime..=overtaker.ltime) {
                Some("late: the sender restored another host's later event")
            } else {
                None
            }
        })
    }

    /// Returns true if the chain of restored events has exactly the sender's events at these Lamport times. A
    /// receiver that already has another host's event does not follow the chain beyond it.
    fn is_chained(&self, start: &Start, sender: HostId, ltimes: RangeInclusive<u64>) -> bool {
        let mut restored = start
            .restored
            .iter()
            .filter(|event| ltimes.contains(&event.ltime));
        restored.all(|event| (event.place == 0) == self.is_from(sender, event))
    }

    /// Returns true if a reference to this event also fits a different one.
    fn has_hash_collision(&self, key: &Key) -> bool {
        let reference = |(ltime, name, payload): &Key| Previous::naming(*ltime, name, payload);
        let mut others = self.origins.keys().filter(|other| *other != key);
        others.any(|other| reference(other) == reference(key))
    }

    fn is_from(&self, sender: HostId, event: &SeenEvent) -> bool {
        let key = (event.ltime, event.name.to_string(), event.payload.to_vec());
        let mut origins = self.origins.get(&key).into_iter().flatten();
        origins.any(|origin| origin.sender == sender)
    }

    /// Returns true if a host has restored a successor of `late` from its snapshot without a chain back to `late`,
    /// and a host has had one without `late`.
    fn may_have_lost_predecessor(&self, sight: &Sight<'_>, late: &Delivery, overtaker: &Delivery) -> bool {
        let had = |id: HostId, ltimes: RangeInclusive<u64>, before: Time| {
            self.hosts[&id].deliveries.iter().any(|delivery| {
                delivery.origin.sender == late.origin.sender
                    && ltimes.contains(&delivery.ltime)
                    && delivery.at < before
            })
        };

        let successors = || late.ltime + 1..=overtaker.ltime;
        let has_restored = |id| {
            let mut starts = sight.world.host(id).sent.starts.iter();
            starts.any(|start| {
                let leads_back = start.restored.iter().any(|event| event.ltime == late.ltime)
                    && self.is_chained(start, late.origin.sender, late.ltime..=overtaker.ltime);
                start.at <= overtaker.at && had(id, successors(), start.at) && !leads_back
            })
        };
        let has_skipped =
            |id| had(id, successors(), overtaker.at) && !had(id, late.ltime..=late.ltime, overtaker.at);

        let hosts = || sight.world.hosts();
        hosts().any(has_restored) && hosts().any(has_skipped)
    }

    /// Returns true if, from this start on, the relay can pass a restored successor of `late` to the receiver
    /// without `late`. Even a host that has handled `late` does not offer it below its event floor.
    fn offers_only_successor(
        &self,
        (relay, start): (HostId, &Start),
        receiver: HostId,
        late: &Delivery,
        overtaker: &Delivery,
    ) -> bool {
        let is_offered_successor = |event: &SeenEvent| {
            (start.event_floor..=overtaker.ltime).contains(&event.ltime)
                && self.is_from(late.origin.sender, event)
        };
        relay != receiver
            && start.at <= overtaker.at
            && late.ltime < start.event_floor
            && start.restored.iter().any(is_offered_successor)
    }

    /// Returns true if this start has chained a successor of `late` to another sender's event, and a third host has
    /// received that successor since. A push/pull would include `late`, but the gossip of that host need not.
    fn replaces_predecessor(
        &self,
        (restarted, start): (HostId, &Start),
        receiver: HostId,
        late: &Delivery,
        overtaker: &Delivery,
    ) -> bool {
        if restarted == receiver {
            return false;
        }

        let sender = late.origin.sender;
        let is_relayed = |successor: &SeenEvent| {
            let relays = self
                .hosts
                .iter()
                .filter(|(id, _)| ![restarted, receiver].contains(id));
            relays.flat_map(|(_, relay)| &relay.deliveries).any(|delivery| {
                delivery.origin.sender == sender
                    && delivery.ltime == successor.ltime
                    && (start.at..=overtaker.at).contains(&delivery.at)
            })
        };

        let is_link =
            |event: &&SeenEvent| event.place == 0 && (late.ltime..=overtaker.ltime).contains(&event.ltime);
        let mut chain: Vec<&SeenEvent> = start.restored.iter().filter(is_link).collect();
        chain.sort_by_key(|event| event.ltime);
        let mut links = chain.iter().zip(chain.iter().skip(1));
        links.any(|(predecessor, successor)| {
            !self.is_from(sender, predecessor) && self.is_from(sender, successor) && is_relayed(successor)
        })
    }

    fn origins_from(&self, ltime: u64) -> impl Iterator<Item = &Origin> {
        let events = self.origins.range((ltime, String::new(), Vec::new())..);
        events.flat_map(|(_, origins)| origins)
    }
}

impl Checker for InOrder {
    fn promise(&self) -> &'static str {
        "one sender's events are delivered in order"
    }

    fn look(&mut self, sight: &Sight<'_>, report: &mut Vec<String>) {
        for (id, name, delivery) in self.read_deliveries(sight) {
            let host = sight.world.host(id);
            let profile = &host.config.profile;
            let receiver = &self.hosts[&id];
            let sender = delivery.origin.sender;
            let is_later =
                |earlier: &&Delivery| earlier.origin.sender == sender && earlier.ltime > delivery.ltime;
            let overtaker = receiver.deliveries[receiver.delivered_before..]
                .iter()
                .find(is_later);

            // Deliveries since the last check may belong to either life.
            let is_same_life = receiver.life == sight.standing(id).life;
            let is_checked = is_same_life && sender != id && !profile.behaves_as_serf();
            let node = if is_checked { host.node() } else { None };
            sight.count(usize::from(node.is_some()));
            if let (Some(overtaker), Some(node)) = (overtaker, node) {
                if node.late_events() > receiver.late_count
                    && let Some(reason) = self.exemption(sight, id, &delivery, overtaker)
                {
                    sight.count_exemption(reason);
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
            let host = sight.world.host(id);
            let life = sight.standing(id).life;
            if std::mem::replace(&mut receiver.life, life) != life {
                receiver.delivered_before = receiver.deliveries.len();
                receiver.holds_since = None;
            }
            if host.node().is_some_and(holds_events) {
                receiver.holds_since.get_or_insert(sight.now);
            } else {
                receiver.holds_since = None;
            }
            receiver.late_count = host.node().map_or(0, |node| node.late_events());
        }
    }
}

fn holds_events(node: &Node) -> bool {
    let mut lengths = node.lengths().into_iter();
    lengths.any(|(name, length)| name == "bytes of held events" && length > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENDER: HostId = HostId(0);
    const RELAY: HostId = HostId(1);
    const RECEIVER: HostId = HostId(2);

    fn time(secs: u64) -> Time {
        Time::ZERO + Duration::from_secs(secs)
    }

    fn origin(sender: HostId) -> Origin {
        Origin {
            sender,
            sent: Time::ZERO,
        }
    }

    fn delivery(ltime: u64, secs: u64) -> Delivery {
        Delivery {
            ltime,
            at: time(secs),
            origin: origin(SENDER),
            held_for: Duration::ZERO,
        }
    }

    fn add_event(checker: &mut InOrder, sender: HostId, ltime: u64, place: u32) -> SeenEvent {
        let key = (ltime, "deploy".to_owned(), Vec::new());
        checker.origins.insert(key, vec![origin(sender)]);
        SeenEvent {
            ltime,
            place,
            name: "deploy".into(),
            payload: Vec::new().into(),
        }
    }

    /// A host that has restarted with one event. The sender's event 7 overtakes its event 5 after 10 s.
    struct Restart {
        host: HostId,
        at_secs: u64,
        event_floor: u64,
        restored_ltime: u64,
        restored_from: HostId,
    }

    fn is_excused(change: fn(&mut Restart)) -> bool {
        let mut restart = Restart {
            host: RELAY,
            at_secs: 10,
            event_floor: 6,
            restored_ltime: 6,
            restored_from: SENDER,
        };
        change(&mut restart);

        let mut checker = InOrder::default();
        let event = add_event(&mut checker, restart.restored_from, restart.restored_ltime, 0);
        let start = Start {
            at: time(restart.at_secs),
            local_time: Time::ZERO,
            restored: vec![event],
            event_floor: restart.event_floor,
            expects_to_rejoin: true,
        };
        checker.offers_only_successor(
            (restart.host, &start),
            RECEIVER,
            &delivery(5, 20),
            &delivery(7, 10),
        )
    }

    #[test]
    fn a_relay_that_restores_a_successor_above_its_floor_excuses_a_late_event() {
        assert!(is_excused(|_| {}));
        assert!(is_excused(|restart| restart.restored_ltime = 7));
    }

    #[test]
    fn a_restart_of_the_receiver_or_after_the_overtaking_is_no_excuse() {
        assert!(!is_excused(|restart| restart.host = RECEIVER));
        assert!(!is_excused(|restart| restart.at_secs = 11));
    }

    #[test]
    fn a_floor_that_admits_both_events_or_neither_is_no_excuse() {
        assert!(!is_excused(|restart| restart.event_floor = 5));
        assert!(!is_excused(|restart| restart.event_floor = 7));
    }

    #[test]
    fn a_restored_event_outside_the_chain_is_no_excuse() {
        assert!(!is_excused(|restart| restart.restored_ltime = 5));
        assert!(!is_excused(|restart| restart.restored_ltime = 8));
        assert!(!is_excused(|restart| restart.restored_from = RELAY));
    }

    /// A host restarts after 5 s with events 6 and 7. The sender's event 7 overtakes an earlier one after 10 s.
    struct Chain {
        restarted: HostId,
        predecessor_from: HostId,
        predecessor_place: u32,
        successor_from: HostId,
        relay: HostId,
        relayed: Delivery,
        late: Delivery,
        overtaker: Delivery,
    }

    fn is_chain_excused(change: fn(&mut Chain)) -> bool {
        let mut chain = Chain {
            restarted: SENDER,
            predecessor_from: RELAY,
            predecessor_place: 0,
            successor_from: SENDER,
            relay: RELAY,
            relayed: delivery(7, 8),
            late: delivery(5, 20),
            overtaker: delivery(7, 10),
        };
        change(&mut chain);

        let mut checker = InOrder::default();
        let relay = checker.hosts.entry(chain.relay).or_default();
        relay.deliveries.push(chain.relayed);
        let restored = vec![
            add_event(&mut checker, chain.successor_from, 7, 0),
            add_event(&mut checker, chain.predecessor_from, 6, chain.predecessor_place),
        ];
        let start = Start {
            at: time(5),
            local_time: Time::ZERO,
            restored,
            event_floor: 0,
            expects_to_rejoin: true,
        };
        checker.replaces_predecessor((chain.restarted, &start), RECEIVER, &chain.late, &chain.overtaker)
    }

    #[test]
    fn a_relayed_successor_that_is_chained_to_another_senders_event_excuses_a_late_event() {
        assert!(is_chain_excused(|_| {}));
        assert!(is_chain_excused(|chain| chain.restarted = HostId(3)));
        assert!(is_chain_excused(|chain| chain.late.ltime = 6));
        assert!(is_chain_excused(|chain| chain.overtaker.ltime = 8));
    }

    #[test]
    fn only_a_link_from_the_senders_event_to_another_senders_is_an_excuse() {
        assert!(!is_chain_excused(|chain| chain.predecessor_from = SENDER));
        assert!(!is_chain_excused(|chain| chain.successor_from = RELAY));
        assert!(!is_chain_excused(|chain| chain.predecessor_place = 1));
    }

    #[test]
    fn a_link_before_the_late_event_or_after_the_overtaker_is_no_excuse() {
        assert!(!is_chain_excused(|chain| chain.overtaker.ltime = 6));
        assert!(!is_chain_excused(|chain| {
            chain.late.ltime = 7;
            chain.overtaker.ltime = 8;
        }));
    }

    #[test]
    fn a_replaced_predecessor_is_no_excuse_without_a_third_host() {
        assert!(!is_chain_excused(|chain| chain.restarted = RECEIVER));
        assert!(!is_chain_excused(|chain| chain.relay = RECEIVER));
        assert!(!is_chain_excused(|chain| chain.relay = SENDER));
    }

    #[test]
    fn the_third_host_must_get_the_successor_between_the_restart_and_the_overtaking() {
        assert!(!is_chain_excused(|chain| chain.relayed.at = time(4)));
        assert!(!is_chain_excused(|chain| chain.relayed.at = time(11)));
        assert!(!is_chain_excused(|chain| chain.relayed.ltime = 5));
        assert!(!is_chain_excused(|chain| chain.relayed.origin.sender = RELAY));
    }
}
