//! Tracks which members this node cannot reach directly, and through which other members it reaches them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::names::IdSet;
use crate::swim::Context;
use crate::swim::members::{Facts, Members, NodeId, Record, State};

/// The members that this node reaches only through other members, as its probes have shown.
#[derive(Debug, Default)]
pub struct Relays {
    /// For each member that has answered only an indirect ping: the member that relayed that ping.
    reached_by: BTreeMap<NodeId, NodeId>,
    /// The members that this node reaches directly. During a partition, only answers since its start count,
    /// and two missed direct pings in a row remove a member.
    direct: IdSet<Record>,
    /// The members that did not answer the last direct ping of a probe.
    silent: IdSet<Record>,
    /// The member that last relayed an indirect ping successfully.
    last_relay: Option<NodeId>,
    /// The last eight probes, the newest in the lowest bit. A set bit means that the answer came through
    /// another member.
    relayed_history: u8,
    /// True if the network seems to separate this node from some of the members.
    is_partitioned: bool,
}

/// The path on which a member has answered a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckPath {
    Direct,
    /// Only through this member.
    Relayed(NodeId),
}

/// If this many of the last eight probes were answered only indirectly, the network is partitioned. A single
/// one may only mean packet loss.
const PARTITION_RELAYED_ACKS: u32 = 2;

impl Relays {
    /// Selects the members to ask for an indirect ping of `target`.
    ///
    /// The first of them is the member that last reached the target. If there is none, it is the member that
    /// last reached any other member for this node: if a single host connects two networks, only that host
    /// can help. The others are random, but members that were silent themselves come last.
    pub fn pick(&self, cx: &mut Context<'_>, members: &Members, target: NodeId) -> Vec<Arc<Facts>> {
        let count = cx.config.profile.indirect_checks;
        let me = members.me();
        let fits = |id: NodeId, record: &Record| id != target && id != me && record.state == State::Alive;
        let known = self.reached_by.get(&target).copied().or(self.last_relay);
        let first = known.and_then(|id| Some((id, members.get(id).filter(|record| fits(id, record))?)));

        let mut relays = Vec::with_capacity(count);
        if count > 0
            && let Some((_, record)) = first
        {
            relays.push(Arc::clone(&record.facts));
        }

        for is_silent in [false, true] {
            let is_first = |id| first.is_some_and(|(first, _)| first == id);
            let fits = |id, record: &Record| {
                self.silent.contains(id) == is_silent && !is_first(id) && fits(id, record)
            };
            relays.extend(members.pick(cx.rng, count - relays.len(), fits));
        }
        relays
    }

    /// Records that the target of a probe has not answered the direct ping in time.
    pub(crate) fn note_silence(&mut self, target: NodeId) {
        self.silent.insert(target);
    }

    /// Records the answer to a probe, and returns its path if that is known. `from` is the source of the ack:
    /// the target, or one of the `asked` members. If the target has also answered over TCP
    /// (`has_stream_ack`), packets were merely lost, and the network is not partitioned.
    pub(crate) fn note_answer(
        &mut self,
        members: &Members,
        (target, facts): (NodeId, &Facts),
        asked: &[Arc<Facts>],
        from: SocketAddr,
        has_stream_ack: bool,
    ) -> Option<AckPath> {
        let relay = asked.iter().find(|peer| peer.socket() == from);
        if let Some(relay) = relay.and_then(|peer| members.find(&peer.name)) {
            let missed_before = self.reached_by.insert(target, relay).is_some();
            self.last_relay = Some(relay);
            if has_stream_ack {
                self.direct.insert(target);
                self.relayed_history <<= 1;
                return Some(AckPath::Direct);
            }
            if missed_before {
                self.direct.remove(target);
            }
            self.relayed_history = self.relayed_history << 1 | 1;
            if !self.is_partitioned && self.relayed_history.count_ones() >= PARTITION_RELAYED_ACKS {
                self.is_partitioned = true;
                // Members in `direct` must answer again to show that this node still reaches them.
                self.direct = IdSet::default();
            }
            Some(AckPath::Relayed(relay))
        } else if from == facts.socket() {
            self.reached_by.remove(&target);
            self.direct.insert(target);
            self.silent.remove(target);
            self.relayed_history <<= 1;
            self.is_partitioned &= !self.reached_by.is_empty();
            Some(AckPath::Direct)
        } else {
            None
        }
    }

    /// Routes these hosts through `relay`, which has reached one of them, because the direct link to them is
    /// down.
    pub(crate) fn note_dead_link(&mut self, hosts: impl Iterator<Item = NodeId>, relay: NodeId) {
        for host in hosts.filter(|&host| host != relay) {
            self.reached_by.insert(host, relay);
            self.direct.remove(host);
        }
    }

    /// Stops routing these hosts through a relay, because the direct link to them works again.
    pub(crate) fn note_restored_link(&mut self, hosts: impl Iterator<Item = NodeId>) {
        for host in hosts {
            self.reached_by.remove(&host);
            self.silent.remove(host);
        }
        self.is_partitioned &= !self.reached_by.is_empty();
    }

    /// Returns true if this node reaches a member only through other members. A single lost packet does not count,
    /// unless the network is partitioned.
    pub(crate) fn needs_relay(&self, id: NodeId) -> bool {
        self.reached_by.contains_key(&id) && !self.direct.contains(id)
    }

    /// The member through which this node reaches the other part of a partitioned network.
    pub(crate) fn partition_relay(&self, members: &Members) -> Option<Arc<Facts>> {
        if !self.is_partitioned {
            return None;
        }
        facts_if_alive(members, self.last_relay?)
    }

    /// The member that can relay messages to `id`, if this node may not reach `id` directly. For a member
    /// that was not probed yet, this is [`Relays::partition_relay`].
    pub(crate) fn relay_for(&self, members: &Members, id: NodeId) -> Option<Arc<Facts>> {
        match self.reached_by.get(&id) {
            Some(&relay) => facts_if_alive(members, relay),
            None if self.direct.contains(id) || id == members.me() => None,
            None => self
                .partition_relay(members)
                .filter(|partition_relay| members.find(&partition_relay.name) != Some(id)),
        }
    }

    /// Removes the members that are no longer listed, because their ids are reused.
    pub(crate) fn forget_unlisted(&mut self, members: &Members) {
        let is_listed = |id: &NodeId| members.get(*id).is_some();
        self.reached_by.retain(|target, _| is_listed(target));
        for ids in [&mut self.direct, &mut self.silent] {
            let unlisted: Vec<NodeId> = ids.iter().filter(|id| !is_listed(id)).collect();
            for id in unlisted {
                ids.remove(id);
            }
        }
        self.last_relay = self.last_relay.filter(is_listed);
    }
}

/// The facts of this member, if it is alive.
fn facts_if_alive(members: &Members, id: NodeId) -> Option<Arc<Facts>> {
    let record = members.get(id).filter(|record| record.state == State::Alive);
    record.map(|record| Arc::clone(&record.facts))
}

#[cfg(test)]
mod tests {
    use crate::swim::testing::{alive, start};
    use crate::time::Time;

    #[test]
    fn a_reused_member_id_inherits_no_relay_state() {
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("b", 2, 1));
        let old = swim.members().find("b").expect("a member");
        let view = &mut swim.detector.liveness.view;
        view.relays.note_silence(old);
        view.relays.direct.insert(old);
        view.relays.last_relay = Some(old);

        view.members.retain(|record| *record.facts.name != *"b");
        view.relays.forget_unlisted(&view.members);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("c", 3, 1));

        let new = swim.members().find("c").expect("a member");
        assert_eq!(new, old, "the id is used again");
        let relays = &swim.detector.liveness.view.relays;
        let inherited = (
            relays.silent.contains(new),
            relays.direct.contains(new),
            relays.last_relay,
        );
        assert_eq!(inherited, (false, false, None));
    }
}
