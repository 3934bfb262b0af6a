//! Finds out which members this node cannot reach itself, and through which other members it reaches them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::names::IdSet;
use crate::swim::Context;
use crate::swim::members::{Facts, Members, NodeId, Record, State};

/// The members that this node reaches only through other members, as its probes have shown.
#[derive(Debug, Default)]
pub struct Relays {
    /// For each member that did not answer this node itself: the member that reached it last.
    reached_by: BTreeMap<NodeId, NodeId>,
    /// The members that this node reaches itself. If the network is split, only answers since the split
    /// count, and two missed probes in a row remove a member.
    near: IdSet<Record>,
    /// The members that did not answer the last direct ping of a probe.
    silent: IdSet<Record>,
    /// The last member that has reached another member for this node.
    last: Option<NodeId>,
    /// The last eight probes, the newest in the lowest bit. A set bit means that the answer came through
    /// another member.
    helped: u8,
    /// True if the network seems to separate this node from some of the members.
    is_split: bool,
}

/// The path on which a member has answered a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckPath {
    Direct,
    /// Only through this member.
    Relayed(NodeId),
}

/// If this number of the last eight probes was answered through other members, the network is split. A single
/// such answer may only mean that a packet was lost.
const SPLIT: u32 = 2;

impl Relays {
    /// Selects the members to ask for an indirect ping of `target`.
    ///
    /// The first of them is the member that last reached the target. If there is none, it is the member that
    /// last reached any other member for this node: if a single host connects two networks, only that host
    /// can help. The others are random, but members that were silent themselves come last.
    pub fn pick(&self, cx: &mut Context<'_>, members: &Members, target: NodeId) -> Vec<Arc<Facts>> {
        let (count, me) = (cx.config.profile.indirect_checks, members.me());
        let fits = |id: NodeId, record: &Record| id != target && id != me && record.state == State::Alive;
        let known = self.reached_by.get(&target).copied().or(self.last);
        let first = known.and_then(|id| Some((id, members.get(id).filter(|record| fits(id, record))?)));
        let mut relays = Vec::with_capacity(count);
        relays.extend(
            first
                .filter(|_| count > 0)
                .map(|(_, record)| Arc::clone(&record.facts)),
        );
        for is_silent in [false, true] {
            let is_first = |id| first.is_some_and(|(first, _)| first == id);
            let fits = |id, record: &Record| {
                self.silent.contains(id) == is_silent && !is_first(id) && fits(id, record)
            };
            relays.extend(members.pick(cx.rng, count - relays.len(), fits));
        }
        relays
    }

    /// Call this when the target of a probe has not answered the direct ping in time.
    pub fn note_silence(&mut self, target: NodeId) {
        self.silent.insert(target);
    }

    /// Call this when the target of a probe has answered. `from` is the address of the answer: the target's
    /// own, or that of one of the `asked` members. `is_near` tells whether the target has also answered over
    /// a stream. Then packets were lost, and the network is not split. Returns the path, if it is known.
    pub fn note_answer(
        &mut self,
        members: &Members,
        target: (NodeId, &Facts),
        asked: &[Arc<Facts>],
        from: SocketAddr,
        is_near: bool,
    ) -> Option<AckPath> {
        let relay = asked.iter().find(|peer| peer.socket() == from);
        if let Some(relay) = relay.and_then(|peer| members.find(&peer.name)) {
            let missed_before = self.reached_by.insert(target.0, relay).is_some();
            self.last = Some(relay);
            if is_near {
                self.near.insert(target.0);
                self.helped <<= 1;
                return Some(AckPath::Direct);
            }
            if missed_before {
                self.near.remove(target.0);
            }
            self.helped = self.helped << 1 | 1;
            if !self.is_split && self.helped.count_ones() >= SPLIT {
                self.is_split = true;
                // Members in `near` must answer again to show that this node still reaches them.
                self.near = IdSet::default();
            }
            Some(AckPath::Relayed(relay))
        } else if from == target.1.socket() {
            self.reached_by.remove(&target.0);
            self.near.insert(target.0);
            self.silent.remove(target.0);
            self.helped <<= 1;
            self.is_split &= !self.reached_by.is_empty();
            Some(AckPath::Direct)
        } else {
            None
        }
    }

    /// Call this when all of these hosts are behind a link that is down. `relay` has reached one of them.
    pub fn note_dead_link(&mut self, hosts: impl Iterator<Item = NodeId>, relay: NodeId) {
        for host in hosts.filter(|&host| host != relay) {
            self.reached_by.insert(host, relay);
            self.near.remove(host);
        }
    }

    /// Call this when the link to these hosts works again.
    pub fn note_restored_link(&mut self, hosts: impl Iterator<Item = NodeId>) {
        for host in hosts {
            self.reached_by.remove(&host);
            self.silent.remove(host);
        }
        self.is_split &= !self.reached_by.is_empty();
    }

    /// Returns true if this node reaches a member only through other members. A single lost packet does not
    /// count, unless the network is split.
    pub fn is_far(&self, id: NodeId) -> bool {
        self.reached_by.contains_key(&id) && !self.near.contains(id)
    }

    /// The member through which this node reaches the other part of a split network.
    pub fn bridge(&self, members: &Members) -> Option<Arc<Facts>> {
        living(members, self.last.filter(|_| self.is_split)?)
    }

    /// The member that can pass on messages for `id`, if this node may not reach `id` itself. Before the
    /// first probe of a member, this is the bridge.
    pub fn helper_of(&self, members: &Members, id: NodeId) -> Option<Arc<Facts>> {
        match self.reached_by.get(&id) {
            Some(&relay) => living(members, relay),
            None if self.near.contains(id) || id == members.me() => None,
            None => self
                .bridge(members)
                .filter(|bridge| members.find(&bridge.name) != Some(id)),
        }
    }

    /// Forgets members that are not listed any more, because new members get their ids.
    pub fn forget_unlisted(&mut self, members: &Members) {
        let is_listed = |id: &NodeId| members.get(*id).is_some();
        self.reached_by.retain(|target, _| is_listed(target));
        for ids in [&mut self.near, &mut self.silent] {
            let unlisted: Vec<NodeId> = ids.iter().filter(|id| !is_listed(id)).collect();
            unlisted.into_iter().for_each(|id| ids.remove(id));
        }
        self.last = self.last.filter(is_listed);
    }
}

/// The facts of this member, if it is alive.
fn living(members: &Members, id: NodeId) -> Option<Arc<Facts>> {
    let record = members.get(id).filter(|record| record.state == State::Alive);
    record.map(|record| Arc::clone(&record.facts))
}

#[cfg(test)]
mod tests {
    use crate::swim::testing::{alive, start};
    use crate::time::Time;

    #[test]
    fn a_new_member_inherits_nothing_from_a_forgotten_one() {
        let (mut swim, mut lab) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(Time::ZERO), &alive("b", 2, 1));
        let old = swim.members().find("b").expect("a member");
        let view = &mut swim.detector.liveness.view;
        view.relays.note_silence(old);
        view.relays.near.insert(old);
        view.relays.last = Some(old);
        view.members.retain(|record| *record.facts.name != *"b");
        view.relays.forget_unlisted(&view.members);
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(Time::ZERO), &alive("c", 3, 1));
        let new = swim.members().find("c").expect("a member");
        assert_eq!(new, old, "the id is used again");
        let relays = &swim.detector.liveness.view.relays;
        let inherited = (
            relays.silent.contains(new),
            relays.near.contains(new),
            relays.last,
        );
        assert_eq!(inherited, (false, false, None));
    }
}
