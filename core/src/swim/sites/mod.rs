//! Decides which members are in the same site as this node, and which timing their failure detection uses
//! (docs/internals/networking.md#one-cluster-over-many-sites).
//!
//! A tag names the site of a host, such as its data centre. The other members of this node's site are its
//! neighbours. A cluster over many sites needs long timeouts, because the links between sites have outages.
//! The links inside a site are reliable, so neighbours probe each other with faster timing (a [`ProbePace`]). All
//! other members accept their result.
//!
//! To accuse a member is to send a suspect message about it. A host is misplaced if its round-trip times show
//! that its site tag is probably wrong; it gets the cluster's timing.

pub mod fast_time;
pub(crate) mod links;
mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tracing::{info, warn};

use super::formulas::suspicion_bounds;
use super::members::site_index::{Hosts, site_of};
use super::members::sorted::SortedSet;
use super::members::{Facts, Members, NodeId, State};
use super::timers::Timer;
use super::{Context, SwimConfig};
use crate::swim::gossip::crossing::Crossing;
use crate::swim::gossip::relays::{self, Relays};
use crate::swim::sites::fast_time::FastTime;
use crate::swim::sites::links::Links;
use round::RandomOrder;

/// The minimum number of neighbours for the site's timing. With a single neighbour, no second member could
/// confirm a suspicion.
const MIN_NEIGHBOURS: usize = 2;

/// The average number of neighbours that probe a suspected neighbour out of turn, in each probe interval.
const SUSPECT_PROBES_PER_INTERVAL: f64 = 3.0;

/// While there is no suspect, this node makes only one in this many of its scheduled probes of other sites.
const TURNS_PER_REMOTE_PROBE: u32 = 4;

/// The longest plausible round trip inside a site. If this node's median is longer, its own tag is probably
/// wrong.
const SITE_ROUND_TRIP_MAX: Duration = Duration::from_millis(25);

/// A host is misplaced if its round trip exceeds this multiple of the site's median, plus
/// [`SITE_ROUND_TRIP_MAX`].
const OUTLIER_FACTOR: u32 = 4;

/// The number of round trips to a member that are needed before its latency is used.
const MIN_ROUND_TRIP_SAMPLES: u32 = 3;

/// With each probe, the recorded minimum round trip may grow by itself divided by this, because routes
/// change.
const MIN_ROUND_TRIP_DRIFT_DIVISOR: u32 = 16;

/// The timing of failure detection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ProbePace {
    /// The time between two probes.
    pub interval: Duration,
    /// The timeout of a direct ping.
    pub timeout: Duration,
    /// The multiplier for the minimum suspicion timeout, as memberlist's `SuspicionMult`.
    pub suspicion_mult: u32,
}

/// A node's site settings: the tag that names its site, and the timing within the site.
#[derive(Clone, Debug, PartialEq)]
pub struct SiteSettings {
    tag: String,
    pace: ProbePace,
}

impl SiteSettings {
    /// Members with the same value of `tag` form a site. Failure detection among them uses this timing.
    pub fn new(tag: &str, pace: ProbePace) -> SiteSettings {
        SiteSettings {
            tag: tag.to_owned(),
            pace,
        }
    }

    /// The name of the tag.
    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// The timing of failure detection within a site.
    #[doc(hidden)]
    pub fn pace(&self) -> ProbePace {
        self.pace
    }
}

/// The measured latency to a member with the same site tag as this node.
#[derive(Clone, Copy, Debug, Default)]
struct Latency {
    /// The minimum round-trip time, which slowly drifts upwards.
    min_round_trip: Duration,
    samples: u32,
}

/// Tracks which members are this node's neighbours, and the timing of their failure detection.
#[derive(Debug, Default)]
pub struct Sites {
    settings: Option<SiteSettings>,
    /// True if the site's probe interval is shorter than the cluster's.
    is_site_timing_faster: bool,
    /// This node's id and the name of its site at the last update.
    own_id_and_site: Option<(NodeId, Arc<str>)>,
    /// The live members with the tag of this node's site, including this node.
    site_hosts: Arc<Hosts>,
    /// The latency of each host of this site that has answered a probe.
    latencies: BTreeMap<NodeId, Latency>,
    /// The minimum round trip of each host with enough samples, sorted to give the median.
    round_trips: SortedSet<(Duration, NodeId)>,
    /// The hosts whose round trips are far longer than the median. The rest of `site_hosts` are the
    /// neighbours.
    outliers: BTreeSet<NodeId>,
    probe_order: RandomOrder,
    /// True if this node is far from most hosts of its site, so that its own tag is probably wrong.
    is_self_misplaced: bool,
    pub(crate) links: Links,
}

impl Sites {
    /// Starts probing neighbours with the site's timing, if that is faster than the cluster's.
    pub fn begin(&mut self, cx: &mut Context<'_>, settings: SiteSettings) {
        let interval = settings.pace.interval;
        if interval.is_zero() {
            return;
        }
        self.is_site_timing_faster = interval < cx.config.profile.probe_interval;
        if !self.is_site_timing_faster {
            info!(target: "memberlist", "Failure detection within the site uses the profile {}, because the site \
                profile is no faster", cx.config.profile.name);
        }
        let stagger = cx.rng.random_range(Duration::ZERO..interval);
        cx.timers.set(cx.now + stagger, Timer::SiteProbe);
        self.settings = Some(settings);
    }

    /// The time between two probes of neighbours, if there is site timing.
    pub fn interval(&self) -> Option<Duration> {
        self.settings.as_ref().map(|settings| settings.pace.interval)
    }

    /// The fastest timing with which this node probes members.
    pub fn pace(&self, config: &SwimConfig) -> ProbePace {
        match &self.settings {
            Some(settings) if self.is_judging() => settings.pace,
            _ => config.profile.pace(),
        }
    }

    /// Returns true if the site's timing applies: it is faster, this node has enough neighbours, and its own
    /// tag looks right.
    pub(crate) fn is_judging(&self) -> bool {
        self.is_site_timing_faster && self.neighbour_count() >= MIN_NEIGHBOURS && !self.is_self_misplaced
    }

    /// Returns true if this member is a neighbour that is probed with the site's timing.
    pub(crate) fn is_near(&self, id: NodeId) -> bool {
        self.is_judging() && self.is_in_own_site(id) && !self.outliers.contains(&id)
    }

    /// Returns true for the other live members with the tag of this node's site.
    fn is_in_own_site(&self, id: NodeId) -> bool {
        self.own_id_and_site.as_ref().is_some_and(|(me, _)| *me != id) && self.site_hosts.ids.contains(&id)
    }

    fn neighbour_count(&self) -> usize {
        self.site_hosts.ids.len().saturating_sub(1 + self.outliers.len())
    }

    /// Applies the changes of the member list to the neighbours, and to the links to other sites.
    pub fn update(&mut self, members: &mut Members, crossing: &mut Crossing) {
        let Some(SiteSettings { tag, .. }) = &self.settings else {
            return;
        };
        let mut changed = members.update_sites(tag);
        if changed.is_empty() && self.own_id_and_site.is_some() {
            return;
        }

        let site = members.own().map(|own| site_of(tag, &own.facts));
        let me = members.me();
        let site = site.unwrap_or_default();
        let own = Some((me, Arc::clone(&site)));
        if std::mem::replace(&mut self.own_id_and_site, own) != self.own_id_and_site {
            changed.extend(members.sites().values().flat_map(|hosts| hosts.ids.iter()));
            changed.sort_unstable();
            changed.dedup();
        }

        crossing.update(members, &site, &changed);
        self.links.update(me, &site, members.sites());
        let home = if site.is_empty() {
            None
        } else {
            members.sites().get(&site)
        };
        self.site_hosts = home.cloned().unwrap_or_default();

        for id in changed.into_iter().filter(|id| !self.site_hosts.ids.contains(id)) {
            if let Some(latency) = self.latencies.remove(&id) {
                self.round_trips.remove(&(latency.min_round_trip, id));
            }
        }
        self.find_misplaced_hosts(members);
    }

    /// Records whether a member's ack came directly or through a relay, which shows the state of its site's
    /// link.
    pub(crate) fn note_ack_path(
        &mut self,
        cx: &Context<'_>,
        members: &Members,
        relays: &mut Relays,
        answer: (NodeId, relays::AckPath),
    ) {
        if let Some(settings) = &self.settings {
            self.links
                .note_ack_path(cx, members, relays, &settings.tag, answer);
        }
    }

    /// The name of the tag whose value is a member's site.
    pub(crate) fn tag(&self) -> Option<&str> {
        self.settings.as_ref().map(SiteSettings::tag)
    }

    /// Records the round-trip time of a direct ping to the member `id`.
    pub(crate) fn note_round_trip(&mut self, members: &Members, id: NodeId, measured: Duration) {
        self.links.note_round_trip(id, measured);
        if !self.is_in_own_site(id) {
            return;
        }
        let latency = self.latencies.entry(id).or_default();
        self.round_trips.remove(&(latency.min_round_trip, id));
        latency.min_round_trip = match latency.samples {
            0 => measured,
            _ => measured.min(latency.min_round_trip + latency.min_round_trip / MIN_ROUND_TRIP_DRIFT_DIVISOR),
        };
        latency.samples = latency.samples.saturating_add(1);
        if latency.samples >= MIN_ROUND_TRIP_SAMPLES {
            self.round_trips.insert((latency.min_round_trip, id));
        }
        self.find_misplaced_hosts(members);
    }

    /// Recomputes which hosts are misplaced, from their round-trip times, and logs each new one.
    fn find_misplaced_hosts(&mut self, members: &Members) {
        let median = self.round_trips.get(self.round_trips.len().saturating_sub(1) / 2);
        let usual = median.map_or(Duration::ZERO, |(shortest, _)| shortest);
        let tag = self.settings.as_ref().map_or("", |settings| &settings.tag);
        if std::mem::replace(&mut self.is_self_misplaced, usual > SITE_ROUND_TRIP_MAX)
            != self.is_self_misplaced
            && self.is_self_misplaced
        {
            warn!(target: "memberlist", "The round-trip time to the other hosts with the same {tag} tag is \
                {usual:?}; check this host's tag");
        }

        let previous_outliers = std::mem::take(&mut self.outliers);
        let slowest = self.round_trips.iter().rev();
        for (shortest, id) in
            slowest.take_while(|(shortest, _)| *shortest > usual * OUTLIER_FACTOR + SITE_ROUND_TRIP_MAX)
        {
            self.outliers.insert(id);
            if !previous_outliers.contains(&id)
                && !self.is_self_misplaced
                && let Some(record) = members.get(id)
            {
                warn!(target: "memberlist", "{} has this site's {tag} tag, but its round-trip time is {shortest:?}, \
                    compared with {usual:?} for the others; check its tag", record.facts.name);
            }
        }
    }

    /// The names of the hosts whose tag seems to be wrong.
    pub fn misplaced(&self, members: &Members) -> Vec<Arc<str>> {
        let ids = if self.is_self_misplaced {
            vec![members.me()]
        } else {
            self.outliers.iter().copied().collect()
        };
        ids.into_iter()
            .filter_map(|id| members.get(id))
            .map(|record| Arc::clone(&record.facts.name))
            .collect()
    }

    /// The neighbour to probe next. Each round probes each neighbour once, in a random order. `accused` is a
    /// neighbour that another one suspects; it is sometimes probed out of turn.
    pub fn next(&mut self, cx: &mut Context<'_>, accused: Option<NodeId>) -> Option<NodeId> {
        if !self.is_judging() {
            return None;
        }

        if let Some(id) = accused
            && cx.rng.random::<f64>() * (self.neighbour_count() as f64) < SUSPECT_PROBES_PER_INTERVAL
        {
            return Some(id);
        }

        // The loop ends, because there are neighbours and each round visits all hosts.
        loop {
            let id = self
                .site_hosts
                .ids
                .get(self.probe_order.next(cx.rng, self.site_hosts.ids.len()))?;
            if self.is_near(id) {
                return Some(id);
            }
        }
    }

    /// The member to probe in the turn of `target`. The members of a remote site probe each other often, so most of
    /// their turns are used to check a link between sites instead, or are skipped.
    pub(crate) fn thin_out_probes(
        &mut self,
        cx: &mut Context<'_>,
        crossing: &Crossing,
        turn: u32,
        target: NodeId,
    ) -> Option<NodeId> {
        // The seed staggers the nodes, so that a different quarter of them probes remote sites in each turn.
        let turn = turn.wrapping_add(cx.config.seed as u32);
        if !self.is_judging()
            || !crossing.is_at_remote_site(target)
            || turn.is_multiple_of(TURNS_PER_REMOTE_PROBE)
        {
            return Some(target);
        }
        match self.links.next_host_to_probe(cx) {
            None if !crossing.is_active() => Some(target),
            host => host,
        }
    }

    /// Creates the short suspicion timeout for a neighbour that `accuser` suspects. `None` unless the suspect
    /// is a neighbour, and the accuser is a neighbour or this node.
    pub(crate) fn fast_time(
        &self,
        cx: &Context<'_>,
        members: &Members,
        suspect: NodeId,
        accuser: &str,
    ) -> Option<FastTime> {
        let accuser = members.find(accuser)?;
        if !self.is_near(suspect) || !(accuser == members.me() || self.is_near(accuser)) {
            return None;
        }
        let pace = self.settings.as_ref()?.pace;
        let interval = pace.interval.saturating_add(cx.slowness.average_extra_time());
        let (length, _) = suspicion_bounds(pace.suspicion_mult, 1, self.neighbour_count() + 1, interval);
        Some(FastTime::new(cx.now, length))
    }

    /// Makes sure that the `peers` for an indirect ping of a neighbour include a member of another site. If
    /// the site's network is broken, only a member from outside reaches the neighbour.
    pub(crate) fn ask_outside(
        &self,
        cx: &mut Context<'_>,
        members: &Members,
        target: NodeId,
        peers: &mut [Arc<Facts>],
    ) {
        let is_near = |peer: &Arc<Facts>| members.find(&peer.name).is_some_and(|id| self.is_near(id));
        if !self.is_near(target) || !peers.iter().all(is_near) {
            return;
        }
        let me = members.me();
        let outside = members.pick(cx.rng, 1, |id, record| {
            record.state == State::Alive && id != me && !self.is_near(id)
        });
        if let (Some(last), Some(outside)) = (peers.last_mut(), outside.into_iter().next()) {
            *last = outside;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::gossip::queue::Token;
    use crate::swim::testing::{alive, start};
    use crate::time::Time;
    use crate::wire::{GUEST, encode_tags};

    #[test]
    fn neighbours_are_the_members_with_the_same_site_tag_except_guests() {
        let (mut swim, mut env) = start(1);
        let meta = |tags: &[(&str, &str)]| {
            let mut meta = Vec::new();
            encode_tags(tags.iter().copied(), &mut meta);
            meta
        };
        let cx = &mut env.at(Time::ZERO);
        let pace = ProbePace {
            interval: Duration::from_millis(100),
            ..cx.config.profile.pace()
        };
        swim.enable_sites(cx, SiteSettings::new("dc", pace));
        swim.set_meta(cx, meta(&[("dc", "east")]), Token(1));

        for (number, name, tags) in [
            (2, "b", &[("dc", "east")][..]),
            (3, "c", &[("dc", "east")]),
            (4, "guest", &[("dc", "east"), (GUEST, "10.1.0.5:7946/5c20b7de")]),
            (5, "far", &[("dc", "west")]),
            (6, "without", &[]),
        ] {
            let mut member = alive(name, number, 5);
            let meta = meta(tags);
            member.meta = &meta;
            swim.detector.liveness.handle_alive(cx, &member);
        }

        let view = &mut swim.detector.liveness.view;
        view.sites.update(&mut view.members, &mut view.sender.crossing);
        let is_near = |name: &&str| view.members.find(name).is_some_and(|id| view.sites.is_near(id));
        let near: Vec<&str> = ["b", "c", "guest", "far", "without"]
            .into_iter()
            .filter(is_near)
            .collect();
        assert_eq!(near, ["b", "c"]);
    }
}
