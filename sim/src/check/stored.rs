//! Checks the state that must survive a restart: the clock values that a node has sent, and the events that it has
//! handled.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::{Checker, WorldView};
use crate::Power;
use crate::disk::Disk;
use crate::host::sent::Key;
use crate::{HostId, Tapped};
use fyrd_core::node::memory::Marks;
use fyrd_core::serf::Event;
use fyrd_core::time::Time;
use fyrd_core::wire::guest::GuestMessage;
use fyrd_core::wire::{
    FLAG_NO_BROADCAST, Message, Scratch, SerfMessage, StreamDecoder, StreamMessage, decode_datagram,
};

/// Promises that after a crash, the clocks of a node are never lower than in any packet that it has sent.
///
/// The checker reads packets, so packet capture must be on. A node whose disk is too slow or fails goes on
/// without the disk. Such a node may break the promise until the disk has caught up.
#[derive(Debug, Default)]
pub struct DurableClocks {
    /// For each host: its start counter, and the lowest clock values with which it may restart.
    sent_clocks: BTreeMap<HostId, (u32, Marks)>,
    /// All events that were ever seen in a packet. The first node to send an event is the node that made it.
    events: BTreeSet<(u64, String, Vec<u8>)>,
    /// The replies of guests, which their gateway passes on. They show the guest's clocks, not the gateway's.
    relayed: BTreeSet<Vec<u8>>,
}

impl DurableClocks {
    /// After a restart, compares the host's initial clocks with the values that it sent before.
    fn check_restart(&mut self, view: &WorldView<'_>, id: HostId, life: u32, report: &mut Vec<String>) {
        let host = view.world.host(id);
        let (known, sent_clocks) = self.sent_clocks.entry(id).or_default();
        if *known == life {
            return;
        }
        *known = life;
        if !host.config.records || !host.stored_all_sent_state {
            *sent_clocks = Marks::default();
            return;
        }

        view.count(usize::from(*sent_clocks != Marks::default()));
        for (what, before, born) in [
            (
                "incarnation",
                u64::from(sent_clocks.incarnation) + 1,
                u64::from(host.initial_marks.incarnation),
            ),
            ("member time", sent_clocks.member, host.initial_marks.member),
            ("event time", sent_clocks.event, host.initial_marks.event),
            ("query time", sent_clocks.query, host.initial_marks.query),
        ] {
            if born < before {
                report.push(format!(
                    "{} begins anew at {what} {born}, and must be at {before} after what it has sent",
                    host.name()
                ));
            }
        }
    }

    fn read_packet(&mut self, name: &str, packet: &Tapped) {
        let mut marks = Marks::default();
        if packet.is_datagram {
            let mut scratch = Scratch::default();
            let Ok(datagram) = decode_datagram(&packet.plain, &mut scratch) else {
                return;
            };
            for message in &datagram.messages {
                match message {
                    Message::Alive(alive) if alive.node == name => marks.incarnation = alive.incarnation,
                    Message::User(message) => self.read_serf(name, message, &mut marks),
                    _ => {}
                }
            }
        } else if !self.relayed.contains(&packet.plain) {
            self.read_stream(name, &packet.plain, &mut marks);
        }

        let (_, sent_clocks) = self.sent_clocks.entry(packet.from).or_default();
        sent_clocks.incarnation = sent_clocks.incarnation.max(marks.incarnation);
        sent_clocks.member = sent_clocks.member.max(marks.member);
        sent_clocks.event = sent_clocks.event.max(marks.event);
        sent_clocks.query = sent_clocks.query.max(marks.query);
    }

    fn read_stream(&mut self, name: &str, plain: &[u8], marks: &mut Marks) {
        let mut decoder = StreamDecoder::default();
        decoder.push(plain);
        match decoder.message() {
            Ok(StreamMessage::PushPull(state)) => {
                let own = state.nodes.iter().find(|node| node.name == name);
                marks.incarnation = own.map_or(0, |node| node.incarnation);
                self.read_serf(name, state.user_state, marks);
            }
            Ok(StreamMessage::User(message)) => match GuestMessage::decode(message) {
                // A guest sends its reply to its gateway. Requests in the other direction name their sender.
                Some(Ok(GuestMessage::Parcel(reply)))
                    if reply.addr.is_empty() && !reply.message.is_empty() =>
                {
                    self.relayed.insert(reply.message.to_vec());
                    self.read_stream(name, reply.message, marks);
                }
                Some(_) => {}
                None => self.read_serf(name, message, marks),
            },
            _ => {}
        }
    }

    /// Raises `marks` to the clocks that a Serf message reveals. The sender's clock is one above a message's Lamport
    /// time; a push/pull contains the clocks themselves.
    fn read_serf(&mut self, name: &str, message: &[u8], marks: &mut Marks) {
        match SerfMessage::decode(message) {
            Ok(SerfMessage::Join(join)) if join.node == name => {
                marks.member = marks.member.max(join.ltime + 1);
            }
            // A query to one member reuses a time that its sender may only have witnessed.
            Ok(SerfMessage::Query(query))
                if query.source_node == name && query.flags & FLAG_NO_BROADCAST == 0 =>
            {
                marks.query = marks.query.max(query.ltime + 1);
            }
            Ok(SerfMessage::UserEvent(event)) => {
                let key = (event.ltime, event.name.to_owned(), event.payload.to_vec());
                if self.events.insert(key) {
                    marks.event = marks.event.max(event.ltime + 1);
                }
            }
            Ok(SerfMessage::PushPull(state)) => {
                marks.member = marks.member.max(state.ltime);
                marks.event = marks.event.max(state.event_ltime);
                marks.query = marks.query.max(state.query_ltime);
                for slot in state.events.iter().flatten() {
                    let keys = slot
                        .events
                        .iter()
                        .map(|event| (slot.ltime, event.name.to_owned(), event.payload.to_vec()));
                    self.events.extend(keys);
                }
            }
            _ => {}
        }
    }
}

impl Checker for DurableClocks {
    fn promise(&self) -> &'static str {
        "clocks never run back behind anything that was sent"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        for packet in view.packets {
            self.check_restart(view, packet.from, packet.life, report);
            self.read_packet(view.name(packet.from), packet);
        }
        for id in view.world.hosts() {
            self.check_restart(view, id, view.host_state(id).life, report);
        }
    }
}

/// Promises that an event or query is not handled again after its record was stored.
#[derive(Debug, Default)]
pub struct HandledOnce {
    /// For each host: the number of its events that have been read.
    events_read: BTreeMap<HostId, usize>,
    /// For each event or query of a host: its place in the host's list of events.
    handled: BTreeMap<(HostId, MessageId), usize>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MessageId {
    /// With the sender, because equal events of two hosts are two events.
    Event(Key, Option<Arc<str>>),
    Query(u64, u32),
}

impl Checker for HandledOnce {
    fn promise(&self) -> &'static str {
        "what was stored as handled is not handled again"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        for id in view.world.hosts() {
            let host = view.world.host(id);
            let events_read = self.events_read.insert(id, host.events.len()).unwrap_or(0);
            if !host.config.records {
                continue;
            }
            for (index, (_, event)) in host.events.iter().enumerate().skip(events_read) {
                let what = match &**event {
                    Event::User {
                        ltime,
                        name,
                        payload,
                        origin,
                        ..
                    } => MessageId::Event((*ltime, name.clone(), payload.clone()), origin.sender.clone()),
                    Event::Query { ltime, id, .. } => MessageId::Query(*ltime, *id),
                    Event::Member { .. } | Event::Isolation { .. } => continue,
                };
                view.count(1);
                let before = self.handled.insert((id, what.clone()), index);
                if before.is_some_and(|before| !host.has_forgotten(before)) {
                    let name = host.name();
                    report.push(match what {
                        MessageId::Event((ltime, event, _), _) => {
                            format!("{name} handled event '{event}' ({ltime}) again")
                        }
                        MessageId::Query(ltime, query) => {
                            format!("{name} handled query {query} ({ltime}) again")
                        }
                    });
                }
            }
        }
    }
}

/// Promises that a working disk gets the state of its node, even after the disk had failed.
#[derive(Debug, Default)]
pub struct Recorded {
    /// The clocks that must reach each host's disk. The flag in the key is true if they include the member clock.
    awaited: BTreeMap<(HostId, bool), PendingClocks>,
}

/// Clock values that a node had in memory at `seen_at`.
#[derive(Clone, Copy, Debug)]
struct PendingClocks {
    life: u32,
    seen_at: Time,
    marks: Marks,
}

/// The longest time until a change is stored. It is longer than two flushes of a slow disk and the pause
/// between them.
const STORE_DEADLINE: Duration = Duration::from_secs(3);

/// The longest time until a change to another member is stored. The node may defer it for 5 s.
const MEMBER_STORE_DEADLINE: Duration = Duration::from_secs(8);

impl Checker for Recorded {
    fn promise(&self) -> &'static str {
        "what a node knows reaches a disk that works"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        for id in view.world.hosts() {
            let host = view.world.host(id);
            let life = view.host_state(id).life;
            let works = matches!(view.world.disk(id), Disk::Swift | Disk::Slow(_));
            let is_storing = host.config.records && works && host.power() == Power::Up;
            let node = if is_storing { host.node() } else { None };
            let Some(node) = node else {
                self.awaited.retain(|(of, _), _| *of != id);
                continue;
            };
            view.count(1);
            for (with_members, limit) in [(false, STORE_DEADLINE), (true, MEMBER_STORE_DEADLINE)] {
                let mut marks = node.marks();
                if !with_members {
                    marks.member = 0;
                }
                let seen = PendingClocks {
                    life,
                    seen_at: view.now,
                    marks,
                };
                let awaited = self.awaited.entry((id, with_members)).or_insert(seen);
                awaited.marks.event_floor = awaited.marks.event_floor.min(marks.event_floor);
                if awaited.life != life || host.store.flushed().cover(&awaited.marks) {
                    *awaited = seen;
                } else if view.now.since(awaited.seen_at) > limit {
                    report.push(format!(
                        "{} has not stored {:?} after {limit:?}",
                        host.name(),
                        awaited.marks
                    ));
                    *awaited = seen;
                }
            }
        }
    }
}
