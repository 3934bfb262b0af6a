//! Checkers for the promises that must hold in every world.
//!
//! A [`Watch`] lets time pass and shows each [`Checker`] the world at short intervals. Checkers know the
//! protocol's promises, but not the planned faults. They look at the world to find out which hosts are up,
//! and since when the network is calm. `sim/tests/sim/checkers.rs` proves that each of them finds a planted
//! bug ([`super::fault`]).
//!
//! Terms that the checkers share:
//!
//! - A *promise* is an invariant from docs/internals/guarantees.md, and a [`Finding`] is a violation of one.
//! - A *check* is one call of [`Checker::look`].
//! - A host's *life* is its start counter, which identifies one run of its process.
//! - The network is *calm* while no fault keeps the cluster from converging ([`WorldView::calm_since`]).

mod address;
mod bounds;
mod clocks;
mod events;
mod gossip;
mod host_keys;
mod lasting;
mod members;
mod order;
mod queries;
mod rotation;
mod secrecy;
mod since_join;
mod stored;
mod theft;

pub use address::{AdmitsFailure, KeepsAddress, Returns, StaysPut};
pub use bounds::WithinBounds;
pub use clocks::MonotonicClocks;
pub use events::ExactlyOnce;
pub use gossip::Gossips;
pub use host_keys::KnowHostKeys;
pub use members::{EventualAccuracy, FailuresDetected, NoFalseFailure, ViewsAgree};
pub use order::InOrder;
pub use queries::QueriesComplete;
pub use rotation::{QuietRotation, Readable, SurvivesReboot};
pub use secrecy::Sealed;
pub use since_join::SinceJoin;
pub use stored::{DurableClocks, HandledOnce, Recorded};
pub use theft::{ManualRekeySucceeds, TrueSuccess};

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Power;
use super::host::Host;
pub use super::timeouts::Timeouts;
use super::{HostId, Tapped, World};
use fyrd_core::serf::{Member, MemberStatus};
use fyrd_core::time::Time;

/// The interval between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The member lists are compared only once in this many checks, because that is expensive.
const CHECKS_PER_LIST_COMPARISON: u32 = 6;

/// The maximum number of findings to collect. The first ones are the most useful.
const FINDINGS_MAX: usize = 8;

/// The state of a host that can be seen from outside.
#[derive(Clone, Copy, Debug)]
pub struct HostState {
    /// The number of the host's starts.
    pub life: u32,
    /// The state of the host's process.
    pub power: Power,
    /// When the checkers first saw the host after its latest start.
    pub born: Time,
    /// When the host last started or changed its power state.
    pub since: Time,
    /// True if the host has been asked to leave since its latest start, even if it is down now.
    pub departed: bool,
}

/// The world at one moment, as checkers see it.
#[derive(Debug)]
pub struct WorldView<'a> {
    /// The world.
    pub world: &'a World,
    /// The current simulated time.
    pub now: Time,
    /// The deadlines for this world's profile and size.
    pub timeouts: Timeouts,
    /// The state of each host, by its number.
    pub standings: &'a [HostState],
    /// The time since which the network has been calm, with no host frozen or left with outdated keys, and a gateway
    /// for each host behind NAT. `None` if it is not calm.
    pub calm_since: Option<Time>,
    /// The member list of each running host, indexed by host. `None` at most checks, because collecting the lists is
    /// expensive.
    pub views: Option<&'a [Option<Vec<Arc<Member>>>]>,
    /// The packets sent since the last check. Empty unless [`World::tap`] has enabled packet capture.
    pub packets: &'a [Tapped],
    /// The number of suspicions that have begun at each host since the last check.
    pub suspicions: &'a [u64],
    obligations: Cell<u64>,
    exemptions: RefCell<Vec<&'static str>>,
}

impl WorldView<'_> {
    /// Counts cases that the checker has verified, excluding exemptions. The campaign asserts a minimum for each total.
    pub fn count(&self, obligations: usize) {
        self.obligations.update(|sum| sum + obligations as u64);
    }

    /// Counts a case that breaks the promise for a documented reason. The campaign asserts a ceiling for each reason.
    fn count_exemption(&self, reason: &'static str) {
        self.exemptions.borrow_mut().push(reason);
    }

    /// The time for which the network has been calm.
    pub fn calm_for(&self) -> Duration {
        self.calm_since
            .map_or(Duration::ZERO, |since| self.now.since(since))
    }

    /// The hosts that are up and have not left.
    pub fn active_hosts(&self) -> impl Iterator<Item = HostId> {
        let is_active = |(_, state): &(usize, &HostState)| state.power == Power::Up && !state.departed;
        let states = self.standings.iter().enumerate();
        states.filter(is_active).map(|(index, _)| HostId(index))
    }

    /// The state of a host.
    pub fn host_state(&self, id: HostId) -> HostState {
        self.standings[id.0]
    }

    /// A host's name.
    pub fn name(&self, id: HostId) -> &str {
        self.world.host(id).name()
    }
}

/// Checks one promise.
pub trait Checker: std::fmt::Debug {
    /// The promise, in a few words.
    fn promise(&self) -> &'static str;

    /// Looks at the world, and reports each broken promise.
    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>);

    /// Returns true while the checker waits for a temporary violation to end. A run may end only when no checker waits.
    fn is_waiting(&self) -> bool {
        false
    }
}

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The time at which the broken promise was noticed.
    pub at: Time,
    /// The promise, in a few words.
    pub promise: &'static str,
    /// The state that breaks the promise.
    pub what: String,
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seconds = Duration::from_nanos(self.at.as_nanos()).as_secs_f64();
        write!(
            f,
            "at {seconds:.3} s, against \"{}\": {}",
            self.promise, self.what
        )
    }
}

/// Runs a world, and lets checkers look at it at short intervals.
#[derive(Debug)]
pub struct Watch {
    checkers: Vec<Box<dyn Checker>>,
    host_states: Vec<HostState>,
    calm_since: Option<Time>,
    /// The source address of each host, and whether it is behind NAT.
    networks: Vec<(Option<IpAddr>, bool)>,
    check_count: u32,
    findings: Vec<Finding>,
    obligations: BTreeMap<&'static str, u64>,
    pub(crate) exemptions: BTreeMap<&'static str, u64>,
}

impl Watch {
    /// Checks all promises that any world must keep.
    pub fn all() -> Self {
        Watch::with(vec![
            Box::new(EventualAccuracy::default()),
            Box::new(NoFalseFailure::default()),
            Box::new(FailuresDetected::default()),
            Box::new(ViewsAgree::default()),
            Box::new(KeepsAddress::default()),
            Box::new(AdmitsFailure::default()),
            Box::new(StaysPut::default()),
            Box::new(Returns::default()),
            Box::new(ExactlyOnce::default()),
            Box::new(Gossips::default()),
            Box::new(QueriesComplete::default()),
            Box::new(InOrder::default()),
            Box::new(MonotonicClocks::default()),
            Box::new(WithinBounds::default()),
            Box::new(QuietRotation::default()),
            Box::new(DurableClocks::default()),
            Box::new(HandledOnce::default()),
            Box::new(Recorded::default()),
            Box::new(KnowHostKeys::default()),
        ])
    }

    /// Checks only these promises.
    pub fn with(checkers: Vec<Box<dyn Checker>>) -> Self {
        Watch {
            checkers,
            host_states: Vec::new(),
            calm_since: None,
            networks: Vec::new(),
            check_count: 0,
            findings: Vec::new(),
            obligations: BTreeMap::new(),
            exemptions: BTreeMap::new(),
        }
    }

    /// Checks only these promises from now on. Findings and counts stay.
    pub fn replace(&mut self, checkers: Vec<Box<dyn Checker>>) {
        self.checkers = checkers;
    }

    /// The number of cases that were judged, by promise.
    pub fn obligations(&self) -> &BTreeMap<&'static str, u64> {
        &self.obligations
    }

    /// The number of cases that were excused, by reason.
    pub fn exemptions(&self) -> &BTreeMap<&'static str, u64> {
        &self.exemptions
    }

    /// Adds a checker.
    pub fn add(&mut self, checker: impl Checker + 'static) {
        self.checkers.push(Box::new(checker));
    }

    /// The findings so far.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// Returns true if any checker waits for a temporary violation to end.
    pub fn is_waiting(&self) -> bool {
        self.checkers.iter().any(|checker| checker.is_waiting())
    }

    /// Runs the world for this time.
    pub fn run_for(&mut self, world: &mut World, duration: Duration) {
        let end = world.now() + duration;
        while world.now() < end {
            world.run_for(CHECK_INTERVAL.min(end.since(world.now())));
            self.look(world);
        }
    }

    /// Lets the checkers look at the world. Call this before a test changes a host between two runs.
    pub fn look(&mut self, world: &mut World) {
        let packets = world.tapped();
        let suspicions: Vec<u64> = world.hosts.iter_mut().map(Host::take_suspicions).collect();
        self.update(world);
        self.check_count += 1;

        let views: Option<Vec<_>> = self
            .check_count
            .is_multiple_of(CHECKS_PER_LIST_COMPARISON)
            .then(|| {
                let list = |id: HostId| match world.host(id).power() {
                    Power::Up => world.host(id).node().map(|node| node.members()),
                    _ => None,
                };
                world.hosts().map(list).collect()
            });
        let view = WorldView {
            world,
            now: world.now(),
            timeouts: Timeouts::of(&world.config.profile, self.host_states.len()),
            standings: &self.host_states,
            calm_since: self.calm_since,
            views: views.as_deref(),
            packets: &packets,
            suspicions: &suspicions,
            obligations: Cell::new(0),
            exemptions: RefCell::default(),
        };

        for checker in &mut self.checkers {
            let mut report = Vec::new();
            checker.look(&view, &mut report);
            let promise = checker.promise();
            *self.obligations.entry(promise).or_default() += view.obligations.take();
            for reason in view.exemptions.take() {
                *self.exemptions.entry(reason).or_default() += 1;
            }
            let findings = report.into_iter().map(|what| Finding {
                at: view.now,
                promise,
                what,
            });
            let room = FINDINGS_MAX.saturating_sub(self.findings.len());
            self.findings.extend(findings.take(room));
        }
    }

    fn update(&mut self, world: &World) {
        let now = world.now();
        for id in world.hosts() {
            let host = world.host(id);
            let own = host.status_of(host.name());
            let is_leaving = matches!(own, Some(MemberStatus::Leaving | MemberStatus::Left));
            let fresh = HostState {
                life: host.transport.life,
                power: host.power(),
                born: now,
                since: now,
                departed: is_leaving,
            };
            match self.host_states.get_mut(id.0) {
                None => self.host_states.push(fresh),
                Some(known) => {
                    let stays_departed =
                        known.departed && (fresh.power == Power::Down || known.life == fresh.life);
                    if known.life != fresh.life {
                        *known = fresh;
                    } else if known.power != fresh.power {
                        known.power = fresh.power;
                        known.since = now;
                    }
                    known.departed = fresh.departed || stays_departed;
                }
            }
        }

        let network = |id| (world.net.routed(id), world.net.links.is_behind_nat(id));
        let before = std::mem::replace(&mut self.networks, world.hosts().map(network).collect());
        if !self.networks.starts_with(&before) {
            self.calm_since = None;
        }

        let is_frozen = |state: &HostState| state.power == Power::Frozen;
        let is_blocked = |id| world.host(id).is_blocked();
        let is_stalled = self.host_states.iter().any(is_frozen) || world.hosts().any(is_blocked);
        let is_outdated = |id| world.host(id).keys.is_outdated;
        let may_be_locked_out = world.hosts().any(is_outdated);
        if !world.net.links.is_calm() || is_stalled || may_be_locked_out || lacks_gateway(world) {
            self.calm_since = None;
        } else {
            self.calm_since.get_or_insert(now);
        }
    }
}

/// Returns true if a running host behind NAT has no gateway to turn to, so that no member can reach it. Until
/// a host with `via` has its first port, it knows only the gateway that `via` names.
pub(crate) fn lacks_gateway(world: &World) -> bool {
    let is_serving =
        |host: &&Host| host.gateway.is_some() && host.status_of(host.name()) == Some(MemberStatus::Alive);
    let gateways = || world.hosts().map(|id| world.host(id)).filter(is_serving);
    let hidden = world.hosts().filter(|&id| world.net.links.is_behind_nat(id));
    hidden.map(|id| world.host(id)).any(|host| {
        let Some(node) = host.node() else { return false };
        let is_waiting = node.via().is_some_and(|(_, is_waiting)| is_waiting);
        let named = if is_waiting { host.via } else { None };
        !gateways().any(|gateway| named.is_none_or(|named| named == gateway.addr()))
    })
}
