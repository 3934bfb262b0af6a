//! Checks that a member gossips its broadcasts. Push/pulls and query retries would deliver them anyway and mask a
//! failure, so this checker inspects datagrams. Packet capture must be on.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Checker, WorldView};
use crate::{HostId, Tapped};
use fyrd_core::node::Reach;
use fyrd_core::serf::{Answer, Event, MemberStatus};
use fyrd_core::time::Time;
use fyrd_core::wire::{FLAG_NO_BROADCAST, Message, Scratch, SerfMessage, decode_datagram};

/// The number of gossip intervals within which a sender must gossip its query.
const MAX_GOSSIP_ROUNDS: u32 = 10;

/// Promises that a member with an address and a live peer gossips each of its queries within ten gossip intervals. It
/// assumes that queries have no filter.
#[derive(Debug, Default)]
pub struct Gossips {
    /// For each host: the number of its events that have been read.
    events_read: BTreeMap<HostId, usize>,
    /// The queries that no datagram has carried as gossip, by sender, Lamport time and ID.
    unsent: BTreeMap<(HostId, u64, u32), Time>,
}

/// Returns true if a host has been running since `at`, and is able to gossip.
fn can_gossip(view: &WorldView<'_>, id: HostId, at: Time) -> bool {
    let host = view.world.host(id);
    let host_state = view.host_state(id);
    if host_state.since >= at {
        return false;
    }
    let Some(node) = host.node() else {
        return false;
    };

    let mut peers = node
        .members()
        .into_iter()
        .filter(|member| *member.name != *host.name());
    peers.any(|peer| peer.status == MemberStatus::Alive)
        && matches!(
            node.reachability().reach,
            Reach::Direct { .. } | Reach::Relayed { .. }
        )
        && (!view.world.net.links.blocks_udp(id) || host.tunnels() > 0)
        && view.active_hosts().any(|host| host == id)
}

/// Returns true if a host has started this query since its last restart. Gossip can also bring it a query of an earlier
/// run, which has ended, and which it must discard while it has no peer.
fn is_from_current_run(view: &WorldView<'_>, sender: HostId, ltime: u64, id: u32) -> bool {
    let born = view.host_state(sender).born;
    let mut answers = view.world.host(sender).answers.values();
    answers.any(|(at, answer)| *at >= born && *answer == Answer::QueryStarted { ltime, id })
}

/// The queries that a packet gossips, without those that it repeats for one member.
fn gossiped_queries(packet: &Tapped) -> Vec<(u64, u32)> {
    let mut scratch = Scratch::default();
    let Ok(datagram) = decode_datagram(&packet.plain, &mut scratch) else {
        return Vec::new();
    };
    let query = |message: &Message<'_>| match message {
        Message::User(bytes) => match SerfMessage::decode(bytes) {
            Ok(SerfMessage::Query(query)) if query.flags & FLAG_NO_BROADCAST == 0 => {
                Some((query.ltime, query.id))
            }
            _ => None,
        },
        _ => None,
    };
    datagram.messages.iter().filter_map(query).collect()
}

impl Checker for Gossips {
    fn promise(&self) -> &'static str {
        "a member's broadcasts leave it by gossip"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        for sender in view.world.hosts() {
            let host = view.world.host(sender);
            let events_read = self.events_read.insert(sender, host.events.len()).unwrap_or(0);
            for (at, event) in host.events.iter().skip(events_read) {
                if let Event::Query {
                    ltime, id, source, ..
                } = &**event
                    && source == host.name()
                    && is_from_current_run(view, sender, *ltime, *id)
                {
                    self.unsent.insert((sender, *ltime, *id), *at);
                }
            }
        }

        self.unsent
            .retain(|&(sender, ..), at| can_gossip(view, sender, *at));
        if self.unsent.is_empty() {
            return;
        }

        for packet in view.packets.iter().filter(|packet| packet.is_datagram) {
            for (ltime, id) in gossiped_queries(packet) {
                view.count(self.unsent.remove(&(packet.from, ltime, id)).iter().count());
            }
        }

        let bound: Duration = view.world.config.profile.gossip_interval * MAX_GOSSIP_ROUNDS;
        for ((sender, ltime, id), _) in self.unsent.extract_if(.., |_, at| view.now.since(*at) > bound) {
            let name = view.name(sender);
            report.push(format!(
                "{name} has not gossiped its query {id} ({ltime}) in {bound:?}"
            ));
        }
    }

    fn is_waiting(&self) -> bool {
        !self.unsent.is_empty()
    }
}
