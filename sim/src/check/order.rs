//! Checks that each host delivers the user events of one sender in order (docs/internals/user-events.md#the-order-of-events).

use std::collections::BTreeMap;
use std::time::Duration;

use super::events::RETAINED_LTIMES;
use super::{CHECK_INTERVAL, Checker, WorldView};
use crate::HostId;
use crate::host::sent::{Key, Start};
use fyrd_core::node::Node;
use fyrd_core::node::memory::SeenEvent;
use fyrd_core::serf::Event;
use fyrd_core::time::Time;

/// An upper bound for the bytes of a gossip packet beside an event's name and payload.
const PACKET_OVERHEAD: usize = 100;

/// Promises that a host delivers one sender's events in the order in which they were sent, and its own events that have
/// waited for the join after those that it has missed.
///
/// An event may be late only if the host counts it, and only for the reasons in docs/internals/user-events.md. Hosts that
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
    must_follow_missed_events: bool,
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
    /// Since when the host has been holding events back at every check, on its own clock.
    holds_since: Option<Time>,
    /// How far the host's clock had jumped ahead at the last check.
    clock_ahead: Duration,
    /// All deliveries in order, across restarts.
    deliveries: Vec<Delivery>,
    /// The number of deliveries before the last restart. A node counts an event as late only relative to those since
    /// its start.
    delivered_before: usize,
}

impl Receiver {
    /// Computes [`Delivery::held_for`] for a delivery since the last check.
    fn held_for(&self, at: Time, clock_ahead: Duration) -> Duration {
        let since = self.holds_since.unwrap_or(at + self.clock_ahead);
        (at + clock_ahead).since(since) + CHECK_INTERVAL
    }
}

#[derive(Clone, Copy, Debug)]
struct Delivery {
    ltime: u64,
    at: Time,
    origin: Origin,
    /// An upper bound on how long the host had been holding events back before this delivery, on its own clock.
    held_for: Duration,
}

impl InOrder {
    /// Reads the new user events of all hosts, oldest first.
    fn read_deliveries(&mut self, view: &WorldView<'_>) -> Vec<(HostId, String, Delivery)> {
        let mut new = Vec::new();
        for id in view.world.hosts() {
            let sent = &view.world.host(id).sent.events;
            let events_read = std::mem::replace(&mut self.hosts.entry(id).or_default().read_sent, sent.len());
            for event in &sent[events_read..] {
                self.origins.entry(event.key.clone()).or_default().push(Origin {
                    sender: id,
                    sent: event.at,
                    must_follow_missed_events: event.must_follow_missed_events,
                });
            }
            let events = &view.world.host(id).events;
            let events_read =
                std::mem::replace(&mut self.hosts.entry(id).or_default().events_read, events.len());
            let unread = events.iter().skip(events_read);
            new.extend(unread.map(|(at, event)| (*at, id, event)));
        }

        new.sort_by_key(|(at, ..)| *at);
        let delivery = |(at, id, event): (Time, HostId, &std::sync::Arc<Event>)| {
            let Event::User {
                ltime,
                name,
                payload,
                origin,
                ..
            } = &**event
            else {
                return None;
            };
            let origins = self.origins.get(&(*ltime, name.clone(), payload.clone()))?;
            let is_sender = |known: &Origin| origin.sender.as_deref() == Some(view.name(known.sender));
            let origin = *origins
                .iter()
                .max_by_key(|known| (is_sender(known), known.sender == id))?;
            let delivery = Delivery {
                ltime: *ltime,
                at,
                origin,
                held_for: self.hosts[&id].held_for(at, view.world.host(id).clock_ahead),
            };
            Some((id, name.clone(), delivery))
        };
        new.into_iter().filter_map(delivery).collect()
    }

    /// The documented reason why the host could not have delivered `late` before `overtaker`.
    fn exemption(
        &self,
        view: &WorldView<'_>,
        id: HostId,
        late: &Delivery,
        overtaker: &Delivery,
    ) -> Option<&'static str> {
        let is_gap_hidden = self.is_gap_hidden(id, view.host_state(id).born, late.ltime);
        let timeout = view.world.host(id).config.profile.gap_timeout(1);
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
        } else if first_join(view, id).is_some_and(|joined| late.origin.sent < joined) {
            Some("late: sent during the host's first join")
        } else if is_gap_hidden {
            self.reason_for_broken_chain(view, late, overtaker)
        } else {
            None
        }
    }

    /// The host's own event that has waited for the join and overtaken `missed`, although Lamport times showed the gap.
    fn own_overtaker(&self, view: &WorldView<'_>, id: HostId, missed: &Delivery) -> Option<&Delivery> {
        let receiver = &self.hosts[&id];
        let own = receiver.deliveries[receiver.delivered_before..]
            .iter()
            .find(|own| {
                own.origin.sender == id && own.origin.must_follow_missed_events && own.ltime > missed.ltime
            })?;

        let start = view.world.host(id).sent.starts.last()?;
        let is_gap_hidden = self.is_gap_hidden(id, start.at, missed.ltime)
            || start.restored.iter().any(|event| event.ltime >= missed.ltime);
        (!is_gap_hidden).then_some(own)
    }

    /// Returns true if Lamport times cannot show the host that it lacks an event at `ltime`: another event has the same
    /// time, or the host had sent a later one before it was `born` again.
    fn is_gap_hidden(&self, id: HostId, born: Time, ltime: u64) -> bool {
        let is_shared = self.origins_from(ltime).count() - self.origins_from(ltime + 1).count() > 1;
        let mut later = self.origins_from(ltime + 1);
        is_shared || later.any(|origin| origin.sender == id && origin.sent < born)
    }

    /// Returns the documented reason, if any, why the predecessor references from `overtaker` may not lead back to
    /// `late`.
    fn reason_for_broken_chain(
        &self,
        view: &WorldView<'_>,
        late: &Delivery,
        overtaker: &Delivery,
    ) -> Option<&'static str> {
        let world = view.world;
        let sender = world.host(late.origin.sender);
        let chain = || {
            let keys = sender.sent.events.iter().map(|event| &event.key);
            keys.filter(|key| late.ltime < key.0 && key.0 <= overtaker.ltime)
        };
        let mut starts = world.hosts().flat_map(|id| &world.host(id).sent.starts);
        let room = sender.config.profile.udp_buffer_size - PACKET_OVERHEAD;

        if let Some(reason) = self.reason_from_sender_restart(view, late, overtaker) {
            Some(reason)
        } else if chain().any(|(_, name, payload)| name.len() + payload.len() > room) {
            Some("late: too large to name its predecessor")
        } else if starts.any(|start| self.restores_unlinked_successor(start, late, overtaker)) {
            Some("late: a successor was restored without its predecessor")
        } else if world
            .hosts()
            .any(|id| world.host(id).config.profile.behaves_as_serf())
        {
            Some("late: through a Serf member")
        } else {
            None
        }
    }

    /// The reason why a restart of the sender has broken the chain from `overtaker` back to `late`.
    fn reason_from_sender_restart(
        &self,
        view: &WorldView<'_>,
        late: &Delivery,
        overtaker: &Delivery,
    ) -> Option<&'static str> {
        let sender = late.origin.sender;
        let log = &view.world.host(sender).sent;
        let between = late.origin.sent..=overtaker.origin.sent;
        if between.is_empty() {
            return Some("late: the sender lost its clock and reused Lamport times");
        }

        let mut restarts = log.starts.iter().filter(|start| between.contains(&start.at));
        restarts.find_map(|start| {
            if log.events.iter().all(|event| event.at < start.at) {
                return None;
            }
            let mut restored = start.restored.iter();
            let is_restored = restored.any(|event| event.ltime == late.ltime && self.is_from(sender, event));
            (!is_restored).then_some("late: the sender restarted without the event")
        })
    }

    fn is_from(&self, sender: HostId, event: &SeenEvent) -> bool {
        let key = (event.ltime, event.name.to_string(), event.payload.to_vec());
        let mut origins = self.origins.get(&key).into_iter().flatten();
        origins.any(|origin| origin.sender == sender)
    }

    /// Returns true if this start has restored a later event of the sender, but not `late`.
    /// Even a host that has stored `late` does not restore it below its event floor.
    fn restores_unlinked_successor(&self, start: &Start, late: &Delivery, overtaker: &Delivery) -> bool {
        if start.at > overtaker.at {
            return false;
        }

        let sender = late.origin.sender;
        let ltimes = start
            .restored
            .iter()
            .filter(|event| event.ltime >= start.event_floor && self.is_from(sender, event))
            .map(|event| event.ltime);
        let has_late = ltimes.clone().any(|ltime| ltime == late.ltime);

        let mut successors = ltimes.filter(|&ltime| late.ltime < ltime && ltime <= overtaker.ltime);
        !has_late && successors.next().is_some()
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

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        for (id, name, delivery) in self.read_deliveries(view) {
            let host = view.world.host(id);
            let profile = &host.config.profile;
            let receiver = &self.hosts[&id];
            let sender = delivery.origin.sender;
            let is_later =
                |earlier: &&Delivery| earlier.origin.sender == sender && earlier.ltime > delivery.ltime;
            let overtaker = receiver.deliveries[receiver.delivered_before..]
                .iter()
                .find(is_later);

            // Deliveries since the last check may belong to either life.
            let is_same_life = receiver.life == view.host_state(id).life;
            let is_checked = is_same_life && sender != id && !profile.behaves_as_serf();
            let node = if is_checked { host.node() } else { None };
            view.count(usize::from(node.is_some()));
            if let (Some(overtaker), Some(node)) = (overtaker, node) {
                if node.late_events() > receiver.late_count
                    && let Some(reason) = self.exemption(view, id, &delivery, overtaker)
                {
                    view.count_exemption(reason);
                } else {
                    report.push(format!(
                        "{} got event '{name}' ({}) of {} after ({})",
                        host.name(),
                        delivery.ltime,
                        view.name(sender),
                        overtaker.ltime
                    ));
                }
            }
            if is_checked && let Some(own) = self.own_overtaker(view, id, &delivery) {
                if let Some(reason) = self.exemption(view, id, &delivery, own) {
                    view.count_exemption(reason);
                } else {
                    report.push(format!(
                        "{} got event '{name}' ({}) after its own waiting event ({})",
                        host.name(),
                        delivery.ltime,
                        own.ltime
                    ));
                }
            }
            self.hosts.entry(id).or_default().deliveries.push(delivery);
        }

        for (&id, receiver) in &mut self.hosts {
            let host = view.world.host(id);
            let life = view.host_state(id).life;
            if std::mem::replace(&mut receiver.life, life) != life {
                receiver.delivered_before = receiver.deliveries.len();
                receiver.holds_since = None;
            }
            if host.node().is_some_and(holds_events) {
                receiver
                    .holds_since
                    .get_or_insert(view.now + receiver.clock_ahead);
            } else {
                receiver.holds_since = None;
            }
            receiver.clock_ahead = host.clock_ahead;
            receiver.late_count = host.node().map_or(0, |node| node.late_events());
        }
    }
}

/// When the host first listed another member. It waits for no event below the clock of that peer.
fn first_join(view: &WorldView<'_>, id: HostId) -> Option<Time> {
    let host = view.world.host(id);
    let names_peer = |event: &Event| match event {
        Event::Member { members, .. } => members.iter().any(|member| *member.name != *host.name()),
        _ => false,
    };
    host.events
        .iter()
        .find(|(_, event)| names_peer(event))
        .map(|(at, _)| *at)
}

fn holds_events(node: &Node) -> bool {
    let mut lengths = node.lengths().into_iter();
    lengths.any(|(name, length)| name == "bytes of held events" && length > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENDER: HostId = HostId(0);
    const OTHER: HostId = HostId(1);

    fn time(secs: u64) -> Time {
        Time::ZERO + Duration::from_secs(secs)
    }

    fn origin(sender: HostId) -> Origin {
        Origin {
            sender,
            sent: Time::ZERO,
            must_follow_missed_events: false,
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

    /// The sender's event 7 overtakes its event 5 after 10 s. A host starts with these events, by sender and Lamport time.
    fn is_excused(events: &[(HostId, u64)], change: fn(&mut Start)) -> bool {
        let mut checker = InOrder::default();
        let mut restored: Vec<SeenEvent> = Vec::new();
        for &(sender, ltime) in events {
            let name = format!("from {}", sender.0);
            restored.push(SeenEvent {
                ltime,
                place: restored.iter().filter(|event| event.ltime == ltime).count() as u32,
                name: name.as_str().into(),
                ..SeenEvent::default()
            });
            checker
                .origins
                .insert((ltime, name, Vec::new()), vec![origin(sender)]);
        }

        let mut start = Start {
            at: time(10),
            restored,
            event_floor: 5,
        };
        change(&mut start);
        checker.restores_unlinked_successor(&start, &delivery(5, 20), &delivery(7, 10))
    }

    #[test]
    fn only_a_clock_jump_during_the_wait_counts_towards_the_timeout() {
        let mut receiver = Receiver {
            clock_ahead: Duration::from_secs(60),
            ..Receiver::default()
        };
        let held_for = |receiver: &Receiver, ahead| {
            receiver.held_for(time(10), Duration::from_secs(ahead)) - CHECK_INTERVAL
        };
        assert_eq!(held_for(&receiver, 60).as_secs(), 0);
        assert_eq!(held_for(&receiver, 100).as_secs(), 40);

        receiver.holds_since = Some(time(65));
        assert_eq!(held_for(&receiver, 60).as_secs(), 5);
    }

    #[test]
    fn a_successor_that_is_restored_without_the_late_event_is_an_excuse() {
        assert!(is_excused(&[(SENDER, 6)], |_| {}));
        assert!(is_excused(&[(SENDER, 7)], |_| {}));
        assert!(is_excused(&[(SENDER, 5), (SENDER, 7)], |start| start
            .event_floor =
            6));
    }

    #[test]
    fn an_intact_chain_is_no_excuse() {
        assert!(!is_excused(&[(SENDER, 5), (OTHER, 5), (SENDER, 7)], |_| {}));
        assert!(!is_excused(&[(SENDER, 5), (SENDER, 6), (OTHER, 7)], |_| {}));
        assert!(!is_excused(&[(SENDER, 5), (OTHER, 6), (SENDER, 7)], |_| {}));
    }

    #[test]
    fn a_restart_without_a_successor_is_no_excuse() {
        assert!(!is_excused(&[(OTHER, 5), (SENDER, 5)], |_| {}));
        assert!(!is_excused(&[(SENDER, 8)], |_| {}));
        assert!(!is_excused(&[(OTHER, 6)], |_| {}));
        assert!(!is_excused(&[(SENDER, 6)], |start| start.event_floor = 7));
    }

    #[test]
    fn a_restart_after_the_overtaking_is_no_excuse() {
        assert!(!is_excused(&[(SENDER, 7)], |start| start.at = time(11)));
    }
}
