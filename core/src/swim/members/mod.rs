//! The member list: what each member has announced about itself (its facts), and its state. A member is live
//! if it is alive or suspect, and gone if it is dead or has left.

pub(crate) mod claim;
mod forgotten;
pub(super) mod near;
pub mod pool;
pub(crate) mod site_index;
pub(crate) mod sorted;
pub mod version;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;

use crate::addr::RawAddr;
use crate::bounds::{MAX_INCARNATION, MAX_INCARNATION_STEP, MAX_MEMBERS};
use crate::hash::stable_hash;
use crate::names::{Id, IdSet, NameTable, Named};
use crate::slots::reserve_an_eighth;
use crate::swim::members::forgotten::RemovedIncarnations;
use crate::swim::members::site_index::{HostsBySite, SiteIndex};
use crate::time::Time;
use crate::wire::message::{Alive, Dead, Ping, Suspect};

/// The oldest memberlist protocol that answers a ping over a stream.
const PMAX_STREAM_PING: u8 = 3;
/// The oldest memberlist protocol that understands a CRC.
const PMAX_CRC: u8 = 5;

/// The number of random draws for each member to pick, before the whole list is searched.
pub(super) const DRAWS_PER_PICK: usize = 4;

/// What a node announces about itself in its alive message. All layers share one copy through an `Arc`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Facts {
    /// The node's name.
    pub name: Arc<str>,
    /// The node's address, in the form that the node announces.
    pub addr: RawAddr,
    /// The node's gossip port.
    pub port: u16,
    /// The node's metadata. Only the delegate reads it: Serf's tags.
    pub meta: Box<[u8]>,
    /// The protocol versions: minimum, maximum and current version of memberlist, then of Serf.
    pub vsn: [u8; 6],
}

impl Facts {
    /// The highest memberlist protocol that the node understands.
    pub(crate) fn pmax(&self) -> u8 {
        self.vsn[1]
    }

    /// Returns true if the node answers a ping over a stream.
    pub(crate) fn takes_stream_pings(&self) -> bool {
        self.pmax() >= PMAX_STREAM_PING
    }

    /// Returns true if the node understands a checksum.
    pub(crate) fn takes_crc(&self) -> bool {
        self.pmax() >= PMAX_CRC
    }

    /// Builds a ping from this member to the member named `node`.
    pub fn ping<'a>(&'a self, node: &'a str, seq_no: u32) -> Ping<'a> {
        Ping {
            seq_no,
            node,
            source_addr: self.addr.as_bytes(),
            source_port: self.port,
            source_node: &self.name,
        }
    }

    /// The alive message of the node in this incarnation.
    pub fn alive(&self, incarnation: u32) -> Alive<'_> {
        Alive {
            incarnation,
            node: &self.name,
            addr: self.addr.as_bytes(),
            port: self.port,
            meta: &self.meta,
            vsn: &self.vsn,
            reached: false,
        }
    }

    /// The message by which this member accuses the member named `node`.
    pub(crate) fn suspect<'a>(&'a self, node: &'a str, incarnation: u32) -> Suspect<'a> {
        Suspect {
            from: &self.name,
            incarnation,
            node,
            refused: false,
        }
    }

    /// The message by which this member declares the member named `node` dead. With its own name, it is a leave.
    pub(crate) fn dead<'a>(&'a self, node: &'a str, incarnation: u32) -> Dead<'a> {
        Dead {
            incarnation,
            node,
            from: &self.name,
        }
    }

    /// The socket address for packets to the node.
    pub fn socket(&self) -> SocketAddr {
        self.addr.socket(self.port)
    }
}

/// The state of a member. SWIM has the first three; `Left` is a death that the member itself has announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// The member answers.
    Alive,
    /// The member did not answer a probe. It may still refute.
    Suspect,
    /// The member was declared failed.
    Dead,
    /// The member has left gracefully.
    Left,
}

impl State {
    /// The number for this state in a push/pull.
    pub fn code(self) -> u8 {
        match self {
            State::Alive => 0,
            State::Suspect => 1,
            State::Dead => 2,
            State::Left => 3,
        }
    }

    /// Returns true if the member is dead or has left.
    pub fn is_gone(self) -> bool {
        matches!(self, State::Dead | State::Left)
    }
}

/// The entry of one member in the list.
#[derive(Clone, Debug)]
pub struct Record {
    /// The facts that the member announces.
    pub facts: Arc<Facts>,
    /// The newest incarnation that was accepted. It never becomes lower.
    pub incarnation: u32,
    /// The member's state.
    pub state: State,
    /// The time of the last change of the state.
    pub changed: Time,
}

/// Returns true if an alive message may raise a node from the incarnation `current` to `claimed`. Near
/// `u32::MAX`, the node could not refute any more, so one forged message would block its name permanently.
pub(crate) fn may_claim(current: u32, claimed: u32) -> bool {
    claimed < u32::MAX && claimed <= current.max(MAX_INCARNATION).saturating_add(MAX_INCARNATION_STEP)
}

/// Returns true if a suspect or dead message may have this incarnation. The accused node must still be able
/// to refute it.
pub(crate) fn may_accuse(current: u32, claimed: u32) -> bool {
    claimed <= current.max(MAX_INCARNATION)
}

impl Named for Record {
    fn name(&self) -> &str {
        &self.facts.name
    }
}

/// Identifies a node in the list.
pub type NodeId = Id<Record>;

/// The list of members with their states, in two orders: the probe order and the ring.
///
/// The probe order is random and differs from node to node. This node probes in this order if the profile
/// turns `probe_turns` off.
///
/// The ring has all members that are alive or suspect, in the order of the hashes of their names. It is the
/// same at all nodes.
#[derive(Clone, Debug)]
pub struct Members {
    table: NameTable<Record>,
    /// The id of this node itself. It is the first id, except after [`Members::seen_by`].
    me: NodeId,
    /// The last incarnations of members that were removed from the list.
    forgotten: RemovedIncarnations,
    order: Arc<Vec<NodeId>>,
    /// The sum of the members' hashes, which gives the digest. It excludes the members in `changed`.
    sum: u64,
    /// The live members, sorted by their position on the ring. Members in `changed` may be missing here, or
    /// may be here although they are gone.
    ring: Arc<Vec<(Place, NodeId)>>,
    /// Members that may have changed since `sum` and `ring` were updated. While a cluster of a thousand forms,
    /// updating both after each change would take a fifth and an eighth of the CPU time.
    changed: IdSet<Record>,
    /// `None` until [`Members::update_sites`] is called.
    site_index: Option<SiteIndex>,
    /// True while no member reaches this node. It then neither probes, suspects nor refutes.
    pub(crate) is_withdrawn: bool,
    /// True once a peer has omitted its user events from a preview or a join, because they are large.
    pub(crate) has_peer_with_many_events: bool,
}

/// If more than 1/`RING_REBUILD_DIVISOR` of the members have changed, the whole ring is built again.
const RING_REBUILD_DIVISOR: usize = 16;

/// A position on the ring.
///
/// Two nodes with the same position are ordered by their ids, which differ from node to node. Then one of the
/// two may be probed twice in a probe interval, and the other not at all. One in ten clusters of 30,000 nodes
/// has such a pair.
type Place = u32;

/// A node's position on the ring, which is the same at all nodes. It is a hash of the name, so hosts of one
/// rack with similar names are not adjacent.
fn place(name: &str) -> Place {
    (stable_hash([name.as_bytes()]) >> 32) as Place
}

/// The facts of a member that is alive or suspect.
fn live_facts(table: &NameTable<Record>, id: NodeId) -> Option<&Arc<Facts>> {
    let record = table.get(id).filter(|record| !record.state.is_gone());
    record.map(|record| &record.facts)
}

impl Members {
    /// Makes an empty list. The caller must insert the record of this node first.
    pub fn new(seed: u64) -> Self {
        Members {
            table: NameTable::new(seed),
            me: NodeId::FIRST,
            forgotten: RemovedIncarnations::default(),
            order: Arc::default(),
            sum: 0,
            ring: Arc::default(),
            changed: IdSet::default(),
            site_index: None,
            is_withdrawn: false,
            has_peer_with_many_events: false,
        }
    }

    /// A copy of the list for another node: the node of this name becomes `me`. `None` if the node is not
    /// listed.
    pub fn seen_by(&self, name: &str) -> Option<Members> {
        let me = self.find(name)?;
        Some(Members { me, ..self.clone() })
    }

    /// The id of this node itself.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// The record of this node itself.
    pub fn own(&self) -> Option<&Record> {
        self.get(self.me)
    }

    /// The incarnation of this node itself.
    pub(crate) fn own_incarnation(&self) -> u32 {
        self.own().map_or(0, |me| me.incarnation)
    }

    /// Returns true if another member is alive or suspect.
    pub fn has_others(&self) -> bool {
        let mut others = self.order.iter().filter(|id| **id != self.me);
        others.any(|&id| self.is_live(id))
    }

    /// The first `count` members after this node on the ring for which `fits` returns true.
    pub fn neighbours(&mut self, count: usize, fits: impl Fn(NodeId) -> bool) -> Vec<Arc<Facts>> {
        let [behind, before] = self.ring_from(self.me);
        let all = behind.iter().chain(before).map(|&(_, id)| id);
        let ids: Vec<NodeId> = all.filter(|&id| fits(id)).take(count).collect();
        let records = ids.iter().filter_map(|&id| self.get(id));
        records.map(|record| Arc::clone(&record.facts)).collect()
    }

    /// Picks up to `count` different random members for which `fits` returns true. All sets of such members
    /// are equally likely.
    ///
    /// Most members usually fit. Then a few random draws are enough, and their cost does not depend on the
    /// size of the cluster. If they are not enough, the whole list is searched.
    pub fn pick(
        &self,
        rng: &mut Xoshiro256PlusPlus,
        count: usize,
        fits: impl Fn(NodeId, &Record) -> bool,
    ) -> Vec<Arc<Facts>> {
        let n = self.len();
        let mut picked = BTreeSet::new();
        let mut facts = Vec::with_capacity(count);

        for _ in 0..DRAWS_PER_PICK * count {
            if facts.len() == count || n == 0 {
                return facts;
            }
            let Some(id) = self.at(rng.random_range(0..n)) else {
                continue;
            };
            let Some(record) = self.get(id).filter(|record| fits(id, record)) else {
                continue;
            };
            if picked.insert(id) {
                facts.push(Arc::clone(&record.facts));
            }
        }

        let others = self.order.iter().filter(|id| !picked.contains(id));
        let rest: Vec<&Arc<Facts>> = others
            .filter_map(|&id| Some((id, self.get(id)?)))
            .filter(|(id, record)| fits(*id, record))
            .map(|(_, record)| &record.facts)
            .collect();
        let missing = count - facts.len();
        facts.extend(rest.sample(rng, missing).map(|facts| Arc::clone(facts)));
        facts
    }

    fn place(&self, id: NodeId) -> Place {
        self.get(id).map_or(0, |record| place(&record.facts.name))
    }

    /// All other members on the ring, in order, starting after `id`. The first slice goes up to the end of
    /// the ring, and the second continues from its start.
    pub(crate) fn ring_from(&mut self, id: NodeId) -> [&[(Place, NodeId)]; 2] {
        self.apply_changes();
        let here = (self.place(id), id);
        let (before, behind) = self
            .ring
            .split_at(self.ring.partition_point(|other| *other < here));
        let itself = usize::from(behind.first() == Some(&here));
        [&behind[itself..], before]
    }

    /// Marks a member as about to change, so that the digest, the ring and the site index are updated later.
    fn mark_changing(&mut self, id: NodeId) {
        if let Some(site_index) = &mut self.site_index {
            site_index.mark_changing(id, live_facts(&self.table, id));
        }
        if self.changed.insert(id) {
            self.sum = self.sum.wrapping_sub(self.member_hash(id));
        }
    }

    /// Brings [`Members::sites`] up to date. `tag` is the name of the site tag. Returns the ids of the
    /// members that have joined, gone or changed their facts since the last call, in ascending order.
    pub(crate) fn update_sites(&mut self, tag: &str) -> Vec<NodeId> {
        self.site_index.take_if(|site_index| *site_index.tag != *tag);
        let site_index = self.site_index.get_or_insert_with(|| {
            let mut site_index = SiteIndex::new(tag);
            for &id in self.order.iter() {
                site_index.mark_changing(id, None);
            }
            site_index
        });
        site_index.update(|id| live_facts(&self.table, id))
    }

    /// The live members of each site at the last call of [`Members::update_sites`].
    pub(crate) fn sites(&self) -> &HostsBySite {
        static NO_SITES: HostsBySite = HostsBySite::new();
        self.site_index
            .as_ref()
            .map_or(&NO_SITES, |site_index| &site_index.sites)
    }

    /// Updates the digest and the ring for the members in `changed`.
    fn apply_changes(&mut self) {
        let changed = std::mem::take(&mut self.changed);
        let rebuilds_ring = changed.len() * RING_REBUILD_DIVISOR > self.order.len();
        for id in changed.iter() {
            self.sum = self.sum.wrapping_add(self.member_hash(id));
            if !rebuilds_ring {
                self.update_ring(id, self.is_live(id));
            }
        }
        if rebuilds_ring {
            let mut ring = Arc::try_unwrap(std::mem::take(&mut self.ring)).unwrap_or_default();
            ring.clear();
            ring.reserve_exact(self.order.len());
            let live = self.order.iter().copied().filter(|&id| self.is_live(id));
            ring.extend(live.map(|id| (self.place(id), id)));
            ring.sort_unstable();
            self.ring = Arc::new(ring);
        }
    }

    /// Adds a member to the ring, or removes it.
    fn update_ring(&mut self, id: NodeId, is_live: bool) {
        let here = (self.place(id), id);
        match (self.ring.binary_search(&here), is_live) {
            (Err(index), true) => {
                let ring = Arc::make_mut(&mut self.ring);
                reserve_an_eighth(ring);
                ring.insert(index, here);
            }
            (Ok(index), false) => {
                Arc::make_mut(&mut self.ring).remove(index);
            }
            _ => {}
        }
    }

    /// A hash of the list for acks. Nodes have the same digest if they list the same members as alive or
    /// suspect, with the same addresses and incarnations. Different lists have the same digest by chance once
    /// in 2^32.
    pub fn digest(&mut self) -> u32 {
        self.apply_changes();
        self.sum as u32
    }

    /// The hash of one member, which is added to the digest. It is 0 for a member that is gone.
    fn member_hash(&self, id: NodeId) -> u64 {
        let live = self.table.get(id).filter(|record| !record.state.is_gone());
        let Some(Record {
            facts, incarnation, ..
        }) = live
        else {
            return 0;
        };

        // Both forms of an IPv4 address must have the same hash.
        let (v4, v6);
        let addr: &[u8] = match facts.socket().ip() {
            IpAddr::V4(ip) => {
                v4 = ip.octets();
                &v4
            }
            IpAddr::V6(ip) => {
                v6 = ip.octets();
                &v6
            }
        };

        let port = facts.port.to_be_bytes();
        let incarnation = incarnation.to_be_bytes();
        stable_hash([facts.name.as_bytes(), addr, &port, &incarnation])
    }

    /// The number of listed nodes, in any state.
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns true if the list is empty. A running node always lists itself.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// The id of the node with this name.
    pub fn find(&self, name: &str) -> Option<NodeId> {
        self.table.find(name)
    }

    /// The id and the record of the node with this name.
    pub(crate) fn entry(&self, name: &str) -> Option<(NodeId, &Record)> {
        let id = self.find(name)?;
        Some((id, self.get(id)?))
    }

    /// The record with this id, if it is still listed.
    pub fn get(&self, id: NodeId) -> Option<&Record> {
        self.table.get(id)
    }

    /// The record with this id, to be changed.
    pub fn get_mut(&mut self, id: NodeId) -> Option<&mut Record> {
        self.mark_changing(id);
        self.table.get_mut(id)
    }

    /// The record of the node with this name.
    pub fn by_name(&self, name: &str) -> Option<&Record> {
        self.table.by_name(name)
    }

    /// All records, in the probe order.
    pub fn iter(&self) -> impl Iterator<Item = &Record> + Clone {
        self.order.iter().filter_map(|&id| self.table.get(id))
    }

    /// Returns true if this member is alive or suspect.
    pub(crate) fn is_live(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|record| !record.state.is_gone())
    }

    /// The records of all live members, in the probe order. This node is among them.
    pub(crate) fn live(&self) -> impl Iterator<Item = &Record> {
        self.iter().filter(|record| !record.state.is_gone())
    }

    /// The facts of the live member with this name.
    pub(crate) fn live_named(&self, name: &str) -> Option<&Arc<Facts>> {
        live_facts(&self.table, self.find(name)?)
    }

    /// The facts of the live member at this address.
    pub(crate) fn live_at(&self, addr: SocketAddr) -> Option<&Arc<Facts>> {
        let mut facts = self.live().map(|record| &record.facts);
        facts.find(|facts| facts.socket() == addr)
    }

    /// The member at this index of the probe order.
    pub fn at(&self, place: usize) -> Option<NodeId> {
        self.order.get(place).copied()
    }

    /// Prepares the list for cloning: clones that are made after this call share their common records.
    pub fn share(&mut self) {
        self.apply_changes();
        self.table.share();
    }

    /// Adds a record at the index `place` of the probe order. Choose the index at random, so that a peer
    /// cannot predict which member probes a new node next.
    pub fn insert(&mut self, record: Record, place: usize) -> NodeId {
        let id = self.table.insert(record);
        self.changed.insert(id);
        if let Some(site_index) = &mut self.site_index {
            site_index.mark_changing(id, None);
        }
        let last = self.order.len();
        let order = Arc::make_mut(&mut self.order);
        reserve_an_eighth(order);
        order.push(id);
        order.swap(place.min(last), last);
        id
    }

    /// Restores, at the start, the members that were dead or had left when this node last stopped. For those
    /// that have been gone for longer than `keep`, only the incarnation is remembered, so that old messages
    /// cannot revive them.
    pub(crate) fn list_gone(&mut self, gone: Vec<Record>, keep: Duration, now: Time) {
        for record in gone {
            self.forgotten.note(&record.facts.name, record.incarnation);
            let is_recent = now.since(record.changed) <= keep;
            if is_recent && self.len() < MAX_MEMBERS && self.find(&record.facts.name).is_none() {
                let changed = record.changed.min(now);
                self.insert(Record { changed, ..record }, usize::MAX);
            }
        }
    }

    /// Removes the members that have been gone for longer than `keep`. Call this after each round of probes.
    pub(crate) fn drop_gone(&mut self, keep: Duration, now: Time) {
        let me = self.own().map(|own| Arc::clone(&own.facts.name));
        let mut forgotten = std::mem::take(&mut self.forgotten);
        self.retain(|record| {
            let name = &record.facts.name;
            let stays =
                !record.state.is_gone() || now.since(record.changed) <= keep || Some(name) == me.as_ref();
            if !stays {
                forgotten.note(name, record.incarnation);
            }
            stays
        });
        self.forgotten = forgotten;
    }

    /// Returns true if `incarnation` is higher than the last one of a member that was removed from the list,
    /// which shows that it has restarted. Returns false for an unknown name.
    pub(crate) fn is_restarted(&self, name: &str, incarnation: u32) -> bool {
        self.forgotten.is_restarted(name, incarnation)
    }

    /// Removes the records for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&Record) -> bool) {
        let mut order = Arc::unwrap_or_clone(std::mem::take(&mut self.order));
        order.retain(|&id| {
            let kept = self.table.get(id).is_some_and(&mut keep);
            if !kept {
                self.mark_changing(id);
                self.update_ring(id, false);
                self.table.remove(id);
            }
            kept
        });
        self.order = Arc::new(order);
    }

    /// The probe order, to be shuffled.
    pub(crate) fn order_mut(&mut self) -> &mut [NodeId] {
        Arc::make_mut(&mut self.order).as_mut_slice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::record;

    #[test]
    fn walking_the_member_ring_visits_every_member_once() {
        let mut members = Members::new(1);
        let ids: Vec<_> = (0..20)
            .map(|number| members.insert(record(number), number))
            .collect();
        let mut at = ids[0];
        let mut seen = vec![at];
        let next = |members: &mut Members, id| members.ring_from(id).concat()[0].1;
        for _ in 1..20 {
            at = next(&mut members, at);
            seen.push(at);
        }
        seen.sort();
        assert_eq!(seen, ids);
        assert_eq!(next(&mut members, at), ids[0]);
        assert_eq!(members.ring_from(at).concat().len(), 19);
    }

    /// The digest of a new list with the same records, computed from scratch.
    fn recomputed_digest(members: &Members) -> u32 {
        let mut anew = Members::new(2);
        for (place, record) in members.iter().enumerate() {
            anew.insert(record.clone(), place);
        }
        anew.digest()
    }

    fn successor_names(members: &mut Members, me: NodeId) -> Vec<Arc<str>> {
        let [behind, before] = members.ring_from(me);
        let ids: Vec<_> = behind.iter().chain(before).map(|&(_, id)| id).collect();
        let name = |id: NodeId| Arc::clone(&members.get(id).unwrap().facts.name);
        ids.into_iter().map(name).collect()
    }

    fn recomputed_successor_names(members: &Members, me: NodeId) -> Vec<Arc<str>> {
        let from = members.place(me);
        let live = members.iter().filter(|record| !record.state.is_gone());
        let mut names: Vec<_> = live.map(|record| Arc::clone(&record.facts.name)).collect();
        names.retain(|name| place(name) != from);
        names.sort_by_key(|name| place(name).wrapping_sub(from));
        names
    }

    #[test]
    fn the_incrementally_updated_ring_and_digest_match_a_rebuild() {
        let mut members = Members::new(1);
        let me = members.insert(record(0), 0);
        let mut changes = 0;

        for step in 1..400 {
            let before = members.ring_from(me).concat();
            match step % 4 {
                // Add a member, toggle one between alive and dead, or remove some.
                1 | 2 => {
                    members.insert(record(step), step / 3);
                }
                3 => {
                    let id = members.at(step * 7 % members.len()).unwrap();
                    let record = members.get_mut(id).unwrap();
                    record.state = if record.state.is_gone() {
                        State::Alive
                    } else {
                        State::Dead
                    };
                }
                _ if step % 8 == 0 => members.retain(|record| {
                    let number: usize = record.facts.name[1..].parse().unwrap();
                    number == 0 || number % 50 != step % 50 + 1
                }),
                _ => {}
            }

            if step % 3 > 0 {
                assert_eq!(members.digest(), recomputed_digest(&members), "step {step}");
            }
            let after = members.ring_from(me).concat();
            if step % 5 == 0 {
                assert_eq!(
                    successor_names(&mut members, me),
                    recomputed_successor_names(&members, me),
                    "step {step}"
                );
            }
            assert!(after.iter().all(|&(_, id)| id != me));
            changes += usize::from(before != after);
        }

        assert!(changes > 10, "{changes}");
    }
}
