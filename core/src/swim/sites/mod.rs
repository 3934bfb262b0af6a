//! Decides which members are in the same site as this node, and which timing their failure detection uses
//! (docs/internals/networking.md#one-cluster-over-many-sites).
//!
//! A tag names the site of a host. The other members of this node's site are its neighbours. A cluster over many sites
//! needs long timeouts, because its links fail for a while. But the links inside a site work, so neighbours notice soon
//! that a host is silent. All other members accept their result.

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
use round::Round;

/// The least number of neighbours that judge each other at the site's pace. With a single neighbour, no
/// second accuser could confirm a failure.
const NEIGHBOURS: usize = 2;

/// The average number of neighbours that probe an accused neighbour next, in each interval.
const CHECKS: f64 = 3.0;

/// A round trip inside a site takes less than this time. Hosts whose round trips take longer have a wrong
/// tag, unless all hosts are that far from each other.
const FAR: Duration = Duration::from_millis(25);

/// A round trip is also short if it takes no longer than this multiple of the usual one.
const SPREAD: u32 = 4;

/// The number of round trips after which a path counts as measured.
const MEASURED: u32 = 3;

/// The shortest round trip grows by one part in this number with each probe, because paths change.
const FORGET: u32 = 16;

/// How fast members are probed and judged.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pace {
    /// The time between two probes.
    pub interval: Duration,
    /// The time for a direct ping.
    pub timeout: Duration,
    /// The factor in the shortest time that a suspect has to refute.
    pub suspicion_mult: u32,
}

/// A node's site settings: the tag that names its site, and the timing within the site.
#[derive(Clone, Debug, PartialEq)]
pub struct SiteSettings {
    tag: String,
    pace: Pace,
}

impl SiteSettings {
    /// Members with the same value of `tag` form a site. Failure detection among them uses this timing.
    pub fn new(tag: &str, pace: Pace) -> SiteSettings {
        SiteSettings {
            tag: tag.to_owned(),
            pace,
        }
    }

    /// The name of the tag.
    pub fn tag(&self) -> &str {
        &self.tag
    }
}

/// The measured path to a member with the tag of this node's site.
#[derive(Clone, Copy, Debug, Default)]
struct Latency {
    shortest: Duration,
    measured: u32,
}

/// Answers the questions which members are neighbours, and how much time they have.
#[derive(Debug, Default)]
pub struct Sites {
    settings: Option<SiteSettings>,
    /// True if the pace of the site is faster than that of the cluster.
    is_faster: bool,
    /// This node's id and the name of its site at the last update.
    own: Option<(NodeId, Arc<str>)>,
    /// The live members with the tag of this node's site, including this node.
    home: Arc<Hosts>,
    /// The paths to those of them that have answered a probe.
    paths: BTreeMap<NodeId, Latency>,
    /// The shortest round trip of each path that counts as measured.
    round_trips: SortedSet<(Duration, NodeId)>,
    /// The members that are much further away than the others. The rest of `home` are the neighbours.
    odd: BTreeSet<NodeId>,
    round: Round,
    /// Whether this node is far from all its neighbours. Then its own tag seems to be wrong.
    is_astray: bool,
    pub(crate) links: Links,
}

impl Sites {
    /// Starts probing neighbours with the site's timing, if that is faster than the cluster's.
    pub fn begin(&mut self, cx: &mut Context<'_>, settings: SiteSettings) {
        let interval = settings.pace.interval;
        if interval.is_zero() {
            return;
        }
        self.is_faster = interval < cx.config.profile.probe_interval;
        if !self.is_faster {
            info!(target: "memberlist", "Failure detection within the site uses the profile {}, because the site \
                profile is no faster", cx.config.profile.name);
        }
        let stagger = cx.rng.random_range(Duration::ZERO..interval);
        cx.timers.set(cx.now + stagger, Timer::Neighbour);
        self.settings = Some(settings);
    }

    /// The time between two probes of neighbours, if there is site timing.
    pub fn interval(&self) -> Option<Duration> {
        self.settings.as_ref().map(|settings| settings.pace.interval)
    }

    /// The fastest timing with which this node probes members.
    pub fn pace(&self, config: &SwimConfig) -> Pace {
        match &self.settings {
            Some(settings) if self.is_judging() => settings.pace,
            _ => config.profile.pace(),
        }
    }

    /// Whether this node has enough neighbours to use the site's timing.
    pub fn is_judging(&self) -> bool {
        self.is_faster && self.neighbours() >= NEIGHBOURS && !self.is_astray
    }

    /// Whether this member is probed with the site's timing.
    pub fn is_near(&self, id: NodeId) -> bool {
        self.is_judging() && self.is_at_home(id) && !self.odd.contains(&id)
    }

    /// Returns true for the other live members with the tag of this node's site.
    fn is_at_home(&self, id: NodeId) -> bool {
        self.own.as_ref().is_some_and(|(me, _)| *me != id) && self.home.ids.contains(&id)
    }

    fn neighbours(&self) -> usize {
        self.home.ids.len().saturating_sub(1 + self.odd.len())
    }

    /// Applies the changes of the member list to the neighbours, and to the links to other sites.
    pub fn update(&mut self, members: &mut Members, crossing: &mut Crossing) {
        let Some(SiteSettings { tag, .. }) = &self.settings else {
            return;
        };
        let mut changed = members.update_sites(tag);
        if changed.is_empty() && self.own.is_some() {
            return;
        }
        let site = members.own().map(|own| site_of(tag, &own.facts));
        let me = members.me();
        let site = site.unwrap_or_default();
        let own = Some((me, Arc::clone(&site)));
        if std::mem::replace(&mut self.own, own) != self.own {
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
        self.home = home.cloned().unwrap_or_default();
        for id in changed.into_iter().filter(|id| !self.home.ids.contains(id)) {
            if let Some(path) = self.paths.remove(&id) {
                self.round_trips.remove(&(path.shortest, id));
            }
        }
        self.compare(members);
    }

    /// Notes the path on which a member has answered a probe.
    pub(crate) fn note_answer(
        &mut self,
        cx: &Context<'_>,
        members: &Members,
        relays: &mut Relays,
        answer: (NodeId, relays::AckPath),
    ) {
        if let Some(settings) = &self.settings {
            self.links.note_answer(cx, members, relays, &settings.tag, answer);
        }
    }

    /// The name of the tag for sites.
    pub(crate) fn tag(&self) -> Option<&str> {
        self.settings.as_ref().map(SiteSettings::tag)
    }

    /// Notes how long the round trip of a direct ping took.
    pub fn note_round_trip(&mut self, members: &Members, id: NodeId, measured: Duration) {
        self.links.note_round_trip(id, measured);
        if !self.is_at_home(id) {
            return;
        }
        let path = self.paths.entry(id).or_default();
        self.round_trips.remove(&(path.shortest, id));
        path.shortest = match path.measured {
            0 => measured,
            _ => measured.min(path.shortest + path.shortest / FORGET),
        };
        path.measured = path.measured.saturating_add(1);
        if path.measured >= MEASURED {
            self.round_trips.insert((path.shortest, id));
        }
        self.compare(members);
    }

    /// Finds the hosts whose tag seems to be wrong, and with that the neighbours.
    fn compare(&mut self, members: &Members) {
        let median = self.round_trips.get(self.round_trips.len().saturating_sub(1) / 2);
        let usual = median.map_or(Duration::ZERO, |(shortest, _)| shortest);
        let tag = self.settings.as_ref().map_or("", |settings| &settings.tag);
        if std::mem::replace(&mut self.is_astray, usual > FAR) != self.is_astray && self.is_astray {
            warn!(target: "memberlist", "The round-trip time to the other hosts with the same {tag} tag is \
                {usual:?}; check this host's tag");
        }
        let was_odd = std::mem::take(&mut self.odd);
        let slowest = self.round_trips.iter().rev();
        for (shortest, id) in slowest.take_while(|(shortest, _)| *shortest > usual * SPREAD + FAR) {
            self.odd.insert(id);
            if !was_odd.contains(&id)
                && !self.is_astray
                && let Some(record) = members.get(id)
            {
                warn!(target: "memberlist", "{} has this site's {tag} tag, but its round-trip time is {shortest:?}, \
                    compared with {usual:?} for the others; check its tag", record.facts.name);
            }
        }
    }

    /// The names of the hosts whose tag seems to be wrong.
    pub fn misplaced(&self, members: &Members) -> Vec<Arc<str>> {
        let ids = if self.is_astray {
            vec![members.me()]
        } else {
            self.odd.iter().copied().collect()
        };
        ids.into_iter()
            .filter_map(|id| members.get(id))
            .map(|record| Arc::clone(&record.facts.name))
            .collect()
    }

    /// The neighbour to probe next. In each round, each neighbour is probed once, in a random order. `accused`
    /// is a neighbour that another one has accused. It may come first.
    pub fn next(&mut self, cx: &mut Context<'_>, accused: Option<NodeId>) -> Option<NodeId> {
        if !self.is_judging() {
            return None;
        }
        if let Some(id) = accused
            && cx.rng.random::<f64>() * (self.neighbours() as f64) < CHECKS
        {
            return Some(id);
        }
        // There are neighbours, so each round has one.
        loop {
            let id = self.home.ids.get(self.round.next(cx.rng, self.home.ids.len()))?;
            if self.is_near(id) {
                return Some(id);
            }
        }
    }

    /// The time that a neighbour gets after an accusation by `accuser`. `None` if the accuser cannot tell,
    /// because one of the two is no neighbour.
    pub fn fast_time(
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
        let interval = pace.interval.saturating_add(cx.slowness.slack());
        let (length, _) = suspicion_bounds(pace.suspicion_mult, 1, self.neighbours() + 1, interval);
        Some(FastTime::new(cx.now, length))
    }

    /// Puts a member of another site among those that are asked to ping a neighbour. If the network of the
    /// site is broken, only a member from outside reaches the neighbour.
    pub fn ask_outside(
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
    fn neighbours_have_the_same_site_and_are_no_guests_of_a_gateway() {
        let (mut swim, mut lab) = start(1);
        let meta = |tags: &[(&str, &str)]| {
            let mut meta = Vec::new();
            encode_tags(tags.iter().copied(), &mut meta);
            meta
        };
        let cx = &mut lab.at(Time::ZERO);
        let pace = Pace {
            interval: Duration::from_millis(100),
            ..cx.config.profile.pace()
        };
        swim.settle(cx, SiteSettings::new("dc", pace));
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
