//! What users and tests read from a node: members, health, clocks and statistics.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::{DeadLink, Node, Site};
use crate::serf::coordinate::distance;
use crate::serf::measures::SerfMeasures;
use crate::serf::memory::Marks;
use crate::serf::{Member, MemberStatus, Refusal, Stats, Tags};
use crate::swim::Outage;
use crate::swim::measures::SwimMeasures;
use crate::swim::profile::Profile;
use crate::time::Time;
use crate::wire::WireCoordinate;

impl Node {
    /// Returns true if members would receive another user event of this node in time. While this is false,
    /// the driver lets the callers of [`Command::UserEvent`](crate::serf::Command::UserEvent) wait, because a node that gets the command sends
    /// the event at once.
    pub fn takes_events(&self) -> bool {
        self.serf.has_room_for_event() || !self.swim.has_peers()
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

    /// All members, sorted by name, with the status that listeners were told last. A failed member that is
    /// back but has not answered yet is listed as failed.
    pub fn members(&self) -> Vec<Arc<Member>> {
        self.serf.members()
    }

    /// The members that failed before this node met them, sorted by name, each with the time of its failure. Like
    /// Serf, [`Node::members`] does not list them, but a quorum must count them.
    pub fn inherited_failures(&self) -> Vec<(Arc<Member>, Time)> {
        self.serf.inherited_failures()
    }

    /// The members that quorums and key rotations must know although [`Node::members`] lacks them: the inherited
    /// failures, and the members of the last run that have not been met yet, as failed or left.
    #[doc(hidden)]
    pub fn unlisted_members(&self) -> Vec<Arc<Member>> {
        let inherited = self.inherited_failures().into_iter().map(|(member, _)| member);
        inherited.chain(self.serf.presumed_gone()).collect()
    }

    /// A counter that grows with each change of [`Node::members`], [`Node::inherited_failures`] and [`Node::nearby`],
    /// and sometimes without one.
    pub fn members_version(&self) -> u64 {
        self.serf.members_version() + self.swim.nearby().changes()
    }

    /// A counter that grows when a member changes without an event: it begins to leave, stays after all, or
    /// [`Node::nearby`] has another address for it.
    pub fn silent_changes(&self) -> u64 {
        self.serf.silent_changes() + self.swim.nearby().changes()
    }

    /// The current status of a member, even if listeners were not told yet; `None` if the member is not
    /// known.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.serf.status_of(name)
    }

    /// The time when a live member joined, to the second, or when a member that is gone failed or left. `None` if the
    /// member is not known.
    pub fn since(&self, name: &str) -> Option<Time> {
        self.serf.since(name)
    }

    /// The number of members that this node knows. It includes this node and members that are gone.
    pub fn known(&self) -> usize {
        self.serf.known()
    }

    /// The number of members that are alive, suspect, dead and left. The SWIM layer lists members that are
    /// gone only for a while.
    pub fn in_states(&self) -> [usize; 4] {
        self.swim.in_states()
    }

    /// Returns true if all other live members run Fyrd, as far as their acks show. After a start, this takes an ack of
    /// each member, or 64 acks in a larger cluster.
    pub fn is_among_fyrd(&self) -> bool {
        self.swim.is_among_fyrd()
    }

    /// Statistics for operators.
    pub fn stats(&self) -> Stats {
        let stats = self.serf.stats();
        Stats {
            health_score: self.shared.health_score(),
            isolated: self.swim.is_isolated(),
            accused: self.swim.accused(),
            refused_messages: stats.refused_messages + self.shared.refused(),
            ..stats
        }
    }

    /// Returns true if [`Stats::isolated`] holds, but this node is in contact with at least one other member.
    #[doc(hidden)]
    pub fn is_in_minority(&self, now: Time) -> bool {
        self.swim.is_in_minority(now, self.profile().probe_interval)
    }

    /// The names of the members that were declared failed while this node was isolated, and may be alive on the other
    /// side of a partition. After the isolation, only those that a peer reports as alive, until they answer or fail again.
    #[doc(hidden)]
    pub fn unconfirmed_failures(&self) -> BTreeSet<Arc<str>> {
        self.serf.unconfirmed_failures()
    }

    /// Returns true while this node is short of CPU time, and so gossips less and detects failures later.
    #[doc(hidden)]
    pub fn is_overloaded(&self, now: Time) -> bool {
        self.shared.is_overloaded(now, self.swim.members())
    }

    /// The node that refuses this node. There is a refusal only while this node is alone, and all nodes that
    /// it reaches refuse it.
    pub fn refusal(&self) -> Option<&Refusal> {
        self.serf.refusal()
    }

    /// The last node that could not be joined because its encryption differs, if this node is alone. Unlike
    /// [`Node::refusal`], this includes joins by a user.
    pub fn mismatch(&self) -> Option<Refusal> {
        let (addr, mismatch) = self.swim.mismatch()?;
        let name = addr.to_string().into();
        Some(Refusal { name, mismatch })
    }

    /// Returns true if another node with this node's name has answered, and `None` while this node waits for
    /// an answer.
    pub fn has_rival(&self) -> Option<bool> {
        self.swim.has_rival()
    }

    /// The Lamport time of this node's last return after peers had taken it for gone. User events with an
    /// earlier time that still arrive were sent during its absence.
    pub fn missed_before(&self) -> u64 {
        self.serf.missed_before()
    }

    /// Returns true if peers have handled this user event while they took this node for gone. Ask when it is delivered.
    #[doc(hidden)]
    pub fn was_reassigned(&self, ltime: u64, name: &str, payload: &[u8]) -> bool {
        self.serf.was_reassigned(ltime, name, payload)
    }

    /// The recent outages of other members after the one with this number, oldest first.
    #[doc(hidden)]
    pub fn outages_after(&self, number: u64) -> Vec<Outage> {
        self.swim.outages_after(number)
    }

    /// User events before this Lamport time were fetched after the restart, so the last run may have handled them
    /// without storing that.
    #[doc(hidden)]
    pub fn fetched_before(&self) -> u64 {
        self.serf.fetched_before()
    }

    /// The number of user events of other members that did not arrive, and that no member sends any more. The
    /// real number may be higher.
    pub fn missed_events(&self) -> u64 {
        self.serf.missed_events()
    }

    /// The number of user events that were delivered after one with a higher Lamport time.
    pub fn late_events(&self) -> u64 {
        self.serf.late_events()
    }

    /// Returns true if the last run had other members, and this run has met none of them.
    pub fn misses_all(&self) -> bool {
        self.serf.misses_all()
    }

    /// Returns true if this node is one of its own seeds, like the first node of a cluster.
    pub fn is_seed(&self) -> bool {
        self.serf.is_seed()
    }

    /// Counts and measurements since the last call, for telemetry.
    pub fn take_measures(&mut self) -> (SwimMeasures, SerfMeasures) {
        (self.shared.take_measures(), self.serf.take_measures())
    }

    /// The length of every table and queue by name. Tests use the lengths to prove that nothing grows without
    /// bound.
    pub fn lengths(&self) -> Vec<(&'static str, usize)> {
        let own = [
            ("effects held back", self.hold.waiting()),
            ("messages that wait for an address", self.unrouted.len()),
            ("waits for broadcasts", self.waits.len()),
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

    /// The members by site, which is the value of their tag `tag`. Call this when an operator asks: it looks at
    /// all members.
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
        let slow_time = profile.longest_suspicion(self.known());
        let mut list = Site::group(
            self.members(),
            tag,
            slow_time,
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
        self.swim.sites().links.dead().cloned().collect()
    }

    /// The members that programs on this host reach at another address than that of [`Node::members`], by name:
    /// members of the same site, and guests of a gateway in the same network. Each has answered there.
    /// This node is among them if it cannot reach its own announced address, for lack of hairpinning.
    pub fn nearby(&self) -> BTreeMap<Arc<str>, SocketAddr> {
        let nearby = self.swim.nearby();
        let is_own_silent = nearby.is_silent(self.serf.config().socket());
        let others = nearby
            .addresses()
            .filter(|(name, _)| is_own_silent || ***name != *self.local_name());
        others.map(|(name, at)| (Arc::clone(name), at)).collect()
    }

    /// The members whose site tag seems to be wrong: they claim this node's site, but their round-trip time is high. If
    /// that is true of all others, the result is this node itself. Empty without site timing.
    pub fn misplaced(&self) -> Vec<Arc<str>> {
        self.swim.misplaced()
    }

    /// Returns true while the store must go on naming the primary key of the last run, so that the next run starts
    /// [with another key](crate::endpoint::Config::with_other_key) as this one did.
    #[doc(hidden)]
    pub fn keeps_last_key(&self) -> bool {
        self.serf.keeps_last_key()
    }

    /// The current clocks.
    pub fn marks(&self) -> Marks {
        Marks {
            incarnation: self.swim.incarnation(),
            ..self.serf.marks()
        }
    }

    /// The lowest clocks with which this node may restart. With lower clocks, it would show a value twice.
    /// They are lower than [`Node::marks`] while only messages of other members have raised the clocks.
    pub fn announced(&self) -> Marks {
        Marks {
            incarnation: self.swim.incarnation(),
            ..self.serf.announced()
        }
    }

    /// This node's incarnation.
    pub fn incarnation(&self) -> u32 {
        self.swim.incarnation()
    }
}
