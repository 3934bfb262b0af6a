//! The accessors of a node, for users and tests: members, health, clocks and statistics.
//!
//! The *last run* is this node's process before the restart. A node is *isolated* while it reaches too few members to
//! trust its member list.
//!
//! See [`crate::node`] for the term *site*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::{DeadLink, Node, Site};
use crate::serf::coordinate::distance;
use crate::serf::measures::SerfMeasures;
use crate::serf::memory::Marks;
use crate::serf::{EventKey, EventStage, KeptEvent, Member, MemberStatus, Refusal, Stats, Tags};
use crate::swim::Outage;
use crate::swim::measures::SwimMeasures;
use crate::swim::profile::Profile;
use crate::time::Time;
use crate::wire::WireCoordinate;

impl Node {
    /// Returns true if the broadcast queue has room for another user event, and not too many events wait for the disk.
    /// Otherwise the driver delays [`Command::UserEvent`](crate::serf::Command::UserEvent), because the node itself
    /// applies no backpressure.
    pub fn takes_events(&self) -> bool {
        self.event_waits.has_room() && (self.serf.has_room_for_event() || !self.swim.has_peers())
    }

    /// This node's name.
    pub fn local_name(&self) -> &str {
        &self.serf.config().name
    }

    /// The timing profile of this node.
    pub fn profile(&self) -> &Profile {
        &self.serf.config().profile
    }

    /// This node's tags.
    pub fn tags(&self) -> &Tags {
        &self.tags
    }

    /// All members, sorted by name, with the status from their last member event. A failed member that has
    /// announced its return but has not answered yet is still listed as failed.
    pub fn members(&self) -> Vec<Arc<Member>> {
        self.serf.members()
    }

    /// The members that had already failed when this node learned of them, sorted by name, each with the time
    /// of its failure. As in Serf, [`Node::members`] does not list them, but a quorum must count them.
    pub fn inherited_failures(&self) -> Vec<(Arc<Member>, Time)> {
        self.serf.inherited_failures()
    }

    /// The members that [`Node::members`] lacks, but that quorums and key rotations must count: the inherited
    /// failures, and the members of the last run that have not been contacted yet, as failed or left.
    #[doc(hidden)]
    pub fn unlisted_members(&self) -> Vec<Arc<Member>> {
        let inherited = self.inherited_failures().into_iter().map(|(member, _)| member);
        inherited.chain(self.serf.presumed_gone()).collect()
    }

    /// A counter that grows with each change of [`Node::members`], [`Node::inherited_failures`] and
    /// [`Node::nearby`]. It may also grow without a change.
    pub fn members_version(&self) -> u64 {
        self.serf.members_version() + self.swim.near_addresses().changes()
    }

    /// A counter that grows when a member changes without an event: it begins or cancels a leave, or its
    /// address in [`Node::nearby`] changes.
    pub fn silent_changes(&self) -> u64 {
        self.serf.changes_without_event() + self.swim.near_addresses().changes()
    }

    /// The current status of a member, even if no event has reported it yet; `None` if the member is unknown.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.serf.status_of(name)
    }

    /// When a member joined, if it is live; otherwise when it failed or left. `None` if it is unknown.
    pub fn since(&self, name: &str) -> Option<Time> {
        self.serf.status_since(name)
    }

    /// Since when this node has listed a member's present install. `None` if it has done so since its first contact with
    /// its cluster, or does not list the member.
    #[doc(hidden)]
    pub fn listed_since(&self, name: &str) -> Option<Time> {
        self.serf.listed_since(name)
    }

    /// The number of known members, including this node and those that have failed or left.
    pub fn known(&self) -> usize {
        self.serf.member_count()
    }

    /// The numbers of alive, suspect, dead and left members in the SWIM layer, which keeps the last two kinds
    /// only for a while.
    pub fn in_states(&self) -> [usize; 4] {
        self.swim.member_counts_by_state()
    }

    /// Returns true if all other live members run Fyrd rather than Serf, judging by their acks. After a
    /// start, this needs an ack from each member, or 64 acks in a larger cluster.
    pub fn is_among_fyrd(&self) -> bool {
        self.swim.all_peers_run_fyrd()
    }

    /// Statistics for operators.
    pub fn stats(&self) -> Stats {
        let stats = self.serf.stats();
        Stats {
            health_score: self.shared.health_score(),
            isolated: self.swim.is_isolated(),
            accused: self.swim.recent_accusations(),
            refused_messages: stats.refused_messages + self.shared.refused(),
            ..stats
        }
    }

    /// Returns true if this node is [isolated](Stats::isolated) from most members, but still reaches at least
    /// one.
    #[doc(hidden)]
    pub fn is_in_minority(&self, now: Time) -> bool {
        self.swim.is_in_minority(now, self.profile().probe_interval)
    }

    /// The members that were declared failed while this node was isolated, and may be alive beyond the
    /// partition. After the isolation, only those that a peer reports as alive remain, until they answer or
    /// fail again.
    #[doc(hidden)]
    pub fn unconfirmed_failures(&self) -> BTreeSet<Arc<str>> {
        self.serf.unconfirmed_failures()
    }

    /// Returns true while this node is short of CPU time, and so gossips less and detects failures later.
    #[doc(hidden)]
    pub fn is_overloaded(&self, now: Time) -> bool {
        self.shared.is_overloaded(now, self.swim.members())
    }

    /// A peer that rejects this node's joins, and why. There is one only while this node is alone, and every
    /// node that it reaches rejects it.
    pub fn refusal(&self) -> Option<&Refusal> {
        self.serf.encryption_mismatch()
    }

    /// The last node that could not be joined because its encryption differs, if this node is alone. Unlike
    /// [`Node::refusal`], this includes joins by a user.
    pub fn mismatch(&self) -> Option<Refusal> {
        if self.swim.has_peers() {
            return None;
        }
        let (addr, mismatch) = self.swim.encryption_mismatch()?;
        let name = addr.to_string().into();
        Some(Refusal { name, mismatch })
    }

    /// True once a user's join has failed at some address in a way that a wrong key can cause. Unlike
    /// [`Node::mismatch`], this includes peers that close the connection without an answer.
    #[doc(hidden)]
    pub fn key_may_explain_failed_join(&self) -> bool {
        self.serf.key_may_explain_failed_join()
    }

    /// True once a send to another host has failed because the socket is bound to a loopback address.
    #[doc(hidden)]
    pub fn is_confined_to_loopback(&self) -> bool {
        self.shared.is_confined_to_loopback
    }

    pub(crate) fn note_confined_to_loopback(&mut self) {
        self.shared.is_confined_to_loopback = true;
    }

    /// Whether another node with this node's name has answered a ping; `None` while that check is pending.
    pub fn has_rival(&self) -> Option<bool> {
        self.swim.has_name_conflict()
    }

    /// The Lamport time at which this node last rejoined after peers had listed it as failed or left. A user
    /// event with an earlier time that arrives now was sent during its absence.
    pub fn missed_before(&self) -> u64 {
        self.serf.missed_before()
    }

    /// Returns true if peers have handled this user event while they listed this node as failed or left. Call
    /// this when the event is delivered.
    #[doc(hidden)]
    pub fn was_handled_during_absence(&self, ltime: u64, name: &str, payload: &[u8]) -> bool {
        self.serf.was_handled_during_absence(ltime, name, payload)
    }

    /// The recent outages of other members whose sequence number is above `number`, oldest first.
    #[doc(hidden)]
    pub fn outages_after(&self, number: u64) -> Vec<Outage> {
        self.swim.outages_after(number)
    }

    /// User events before this Lamport time were fetched from peers after the restart. The last run may have
    /// handled them without recording that.
    #[doc(hidden)]
    pub fn fetched_before(&self) -> u64 {
        self.serf.fetched_before()
    }

    /// The user events that wait for the join, and then the others that this node keeps, from the highest Lamport time down.
    #[doc(hidden)]
    pub fn kept_events(&self) -> impl Iterator<Item = KeptEvent<'_>> {
        self.serf.kept_events()
    }

    /// The stage of a peer's event that is not among [`Node::kept_events`].
    #[doc(hidden)]
    pub fn stage_of_unkept_event(&self, key: &EventKey) -> EventStage {
        self.serf.stage_of_unkept_event(key)
    }

    /// Returns true while this node knows of user events that it has yet to fetch or deliver.
    #[doc(hidden)]
    pub fn is_behind_with_events(&self) -> bool {
        self.serf.is_behind_with_events()
    }

    /// A lower bound on the number of other members' user events that were lost, and can no longer be
    /// fetched.
    pub fn missed_events(&self) -> u64 {
        self.serf.missed_events()
    }

    /// The number of user events that were delivered after one with a higher Lamport time.
    pub fn late_events(&self) -> u64 {
        self.serf.late_events()
    }

    /// Returns true if the last run had other members, and this run has not reached any of them yet.
    pub fn misses_all(&self) -> bool {
        self.serf.awaits_rejoin()
    }

    /// Returns true if this node is one of its own seeds, like the first node of a cluster.
    pub fn is_seed(&self) -> bool {
        self.serf.is_seed()
    }

    /// Returns and resets the statistics for telemetry.
    pub fn take_measures(&mut self) -> (SwimMeasures, SerfMeasures) {
        (self.shared.take_measures(), self.serf.take_measures())
    }

    /// The length of every table and queue by name. Tests use the lengths to prove that nothing grows without
    /// bound.
    pub fn lengths(&self) -> Vec<(&'static str, usize)> {
        let own = [
            ("effects held back", self.output_hold.held_count()),
            ("messages that wait for an address", self.unrouted.len()),
            ("waits for broadcasts", self.broadcast_waits.len()),
        ];
        own.into_iter()
            .chain(self.shared.lengths())
            .chain(self.swim.lengths())
            .chain(self.serf.lengths())
            .collect()
    }

    /// The last known network coordinate of a member.
    pub fn coordinate(&self, name: &str) -> Option<WireCoordinate> {
        self.serf.coordinate(name)
    }

    /// Groups the members into sites by the value of the tag `tag`. It scans all members, so call it only on
    /// an operator's request.
    pub fn sites(&self, tag: &str) -> Vec<Site> {
        let profile = &self.serf.config().profile;
        let own = self.coordinate(self.local_name());
        let round_trip = |name: &str| {
            if name == self.local_name() {
                return None;
            }
            let other = self.coordinate(name);
            Duration::try_from_secs_f64(distance(&own?, &other?)).ok()
        };

        let failure_window = profile.longest_suspicion(self.known());
        let mut list = Site::group(
            self.members(),
            tag,
            failure_window,
            |name| self.since(name),
            round_trip,
        );

        // Coordinates take long to converge if most probes stay inside the site, so measurements replace them.
        let sites = self.swim.sites();
        if sites.tag() == Some(tag) {
            for site in &mut list {
                let is_heard = site.silent_since.is_none();
                site.round_trip = if is_heard {
                    sites.links.round_trip(&site.name)
                } else {
                    None
                };
            }
        }
        list
    }

    /// The sites that this node reaches only through other members.
    pub fn dead_links(&self) -> Vec<DeadLink> {
        self.swim.sites().links.dead_links().cloned().collect()
    }

    /// The members that this host should reach at an address other than their announced one, by name: members
    /// of the same site, and hosts behind the same NAT. Each has answered a ping at that address. This node
    /// is included if it cannot reach its own announced address because the NAT does no hairpinning.
    pub fn nearby(&self) -> BTreeMap<Arc<str>, SocketAddr> {
        let nearby = self.swim.near_addresses();
        let is_own_silent = nearby.is_silent(self.serf.config().socket());
        let others = nearby
            .addresses()
            .filter(|(name, _)| is_own_silent || ***name != *self.local_name());
        others.map(|(name, at)| (Arc::clone(name), at)).collect()
    }

    /// The members whose site tag seems to be wrong: they claim this node's site, but their round-trip time is high. If
    /// that is true of all others, the result is this node itself. Empty without site timing.
    pub fn misplaced(&self) -> Vec<Arc<str>> {
        self.swim.members_with_wrong_site()
    }

    /// Returns true while the snapshot must keep naming the last run's primary key, so that the next run also
    /// detects a [change of key](crate::serf::Startup::has_other_key).
    #[doc(hidden)]
    pub fn snapshot_keeps_old_key(&self) -> bool {
        self.serf.snapshot_keeps_old_key()
    }

    /// The current incarnation and Lamport clocks.
    pub fn marks(&self) -> Marks {
        Marks {
            incarnation: self.swim.incarnation(),
            ..self.serf.snapshot_clocks()
        }
    }

    /// The lowest clocks with which this node may restart without reusing a value that it has sent. They lag
    /// behind [`Node::marks`] if only received messages have advanced the clocks.
    pub fn announced(&self) -> Marks {
        Marks {
            incarnation: self.swim.incarnation(),
            ..self.serf.sent_clocks()
        }
    }

    /// This node's incarnation.
    pub fn incarnation(&self) -> u32 {
        self.swim.incarnation()
    }
}
