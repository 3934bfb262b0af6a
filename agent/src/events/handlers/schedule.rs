//! Decides when the script for a member or user event may start. It does no I/O, and no other code takes this decision.
//!
//! * A handler runs one script at a time, in the order of the events. With [`Order::Sequential`], all handlers together
//!   do. A script that has outlived the last agent counts as running.
//! * A run of the last agent waits until this agent is ready, and newer runs wait behind it.
//! * A run whose quorum is still being confirmed delays only its own handler.
//! * During the shutdown, stored runs are left to the next agent if it can take them over. In a leave, the jobs
//!   still start: the stored runs of handlers with `once`. With [`Order::Sequential`], so do the runs ahead of them.
//! * No stored run overtakes one that is left to the next agent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::Order;

/// The longest time that runs of the last agent wait for another member.
pub(super) const REJOIN_WAIT: Duration = Duration::from_secs(60);

/// The runs that wait, by handler, and the scripts that run. `L` identifies a handler across reloads, and `J` is a run.
#[derive(Debug)]
pub(super) struct Schedule<L, J> {
    pub order: Order,
    /// No queue is empty.
    waiting: BTreeMap<L, VecDeque<Place<J>>>,
    running: Vec<L>,
    tickets: u64,
    is_ready: bool,
    has_resumed: bool,
    leaves_stored: bool,
    /// The handlers whose stored runs start even during the shutdown.
    finishing: BTreeSet<L>,
    /// The newest job that this host is sure to own in a leave.
    last_job: Option<Ticket>,
    /// Stored runs that start in this leave only if a job arrives behind them. Member events pass them meanwhile.
    parked: BTreeMap<Ticket, (L, J, Origin)>,
    /// For each handler, its first run that is left to the next agent.
    halted: BTreeMap<L, Ticket>,
    is_closed: bool,
}

/// A place in a handler's queue. It has no run while its quorum is being confirmed.
type Place<J> = (Ticket, Option<(J, Origin)>);

/// A run's rank in the order of all runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

/// What the snapshot knows of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// Nothing.
    Unstored,
    /// This agent has stored it.
    Stored,
    /// The last agent has stored it.
    Resumed,
}

/// The next thing to do with a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<J> {
    /// Start its script, and call [`Schedule::release`] when that is over.
    Start(J),
    /// This agent does not run it. If it is stored, it stays so.
    Leave(J),
}

/// What becomes of the first run of a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Start,
    Park,
    Leave,
}

/// The state of an agent whose start has succeeded.
#[derive(Clone, Copy, Debug)]
pub struct Readiness {
    /// True while the host waits for its web servers.
    pub is_booting: bool,
    /// True if there are members to join, and none has answered.
    pub is_alone: bool,
    /// The time since the start.
    pub uptime: Duration,
}

impl<L, J> Default for Schedule<L, J> {
    fn default() -> Self {
        Schedule {
            order: Order::default(),
            waiting: BTreeMap::new(),
            running: Vec::new(),
            tickets: 0,
            is_ready: false,
            has_resumed: false,
            leaves_stored: false,
            finishing: BTreeSet::new(),
            last_job: None,
            parked: BTreeMap::new(),
            halted: BTreeMap::new(),
            is_closed: false,
        }
    }
}

impl<L: Clone + Ord, J> Schedule<L, J> {
    /// Takes a place behind all other runs. Call [`Schedule::fill`] once it is clear whether this host runs it.
    pub fn reserve(&mut self, lane: &L) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.waiting
            .entry(lane.clone())
            .or_default()
            .push_back((ticket, None));
        ticket
    }

    /// Puts a run into its place, or gives the place up.
    pub fn fill(&mut self, lane: &L, ticket: Ticket, run: Option<(J, Origin)>) {
        self.take(lane, ticket);
        let Some((job, origin)) = run else {
            return;
        };
        self.has_resumed |= origin == Origin::Resumed;
        self.insert(lane.clone(), ticket, job, origin);
        if origin != Origin::Unstored && self.finishing.contains(lane) {
            self.last_job = self.last_job.max(Some(ticket));
            self.unpark();
        }
    }

    /// Counts a script of the last agent as running, until [`Schedule::release`] is called.
    pub fn occupy(&mut self, lane: L) {
        self.running.push(lane);
    }

    /// Call this when a script of this handler is over.
    pub fn release(&mut self, lane: &L) {
        if let Some(place) = self.running.iter().position(|running| running == lane) {
            self.running.swap_remove(place);
        }
    }

    /// Returns true once the agent is ready for the runs of the last agent. It then stays ready.
    pub fn observe(&mut self, agent: Readiness) -> bool {
        self.is_ready |= !agent.is_booting && (!agent.is_alone || agent.uptime >= REJOIN_WAIT);
        self.is_ready
    }

    /// Begins the shutdown. A script that starts now may be interrupted with its host, and would not be repeated. So
    /// stored runs start only if the snapshot does not work, and even then not ahead of those of the last agent.
    pub fn suspend(&mut self, snapshot_works: bool) {
        self.leaves_stored |= snapshot_works || (self.has_resumed && !self.is_ready);
    }

    /// True if stored runs are left to the next agent.
    pub fn leaves_stored(&self) -> bool {
        self.leaves_stored
    }

    /// Exempts these handlers from [`Schedule::suspend`].
    pub fn finish_in_shutdown(&mut self, lanes: BTreeSet<L>) {
        let places = lanes.iter().filter_map(|lane| self.waiting.get(lane)).flatten();
        let jobs = places.filter(|(_, run)| matches!(run, Some((_, Origin::Stored | Origin::Resumed))));
        self.last_job = jobs.map(|(ticket, _)| *ticket).max();
        self.finishing = lanes;
    }

    /// Call this when the run whose script has just exited is left to the next agent.
    pub fn halt(&mut self, lane: &L) {
        self.halt_behind(lane, Ticket(0));
    }

    /// Call this when the run with this ticket is left to the next agent.
    pub fn halt_behind(&mut self, lane: &L, ticket: Ticket) {
        let first = self.halted.entry(lane.clone()).or_insert(ticket);
        *first = ticket.min(*first);
    }

    /// The number of runs that are left to the next agent unless a job needs them.
    pub fn parked(&self) -> usize {
        self.parked.len()
    }

    /// True if all stored runs of this handler are left to the next agent.
    pub fn leaves_stored_of(&self, lane: &L) -> bool {
        self.leaves_stored && !self.finishing.contains(lane)
    }

    /// True if a script runs.
    pub fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    /// Ends the shutdown. No script starts any more.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.unpark();
    }

    /// The next step. Call this after each change, until it returns `None`.
    pub fn poll(&mut self) -> Option<Step<J>> {
        while let Some((ticket, lane, origin, fate)) = self.first_that_cannot_start() {
            let job = self.take(&lane, ticket)?;
            if fate == Fate::Leave {
                self.halt_behind(&lane, ticket);
                return Some(Step::Leave(job));
            }
            self.parked.insert(ticket, (lane, job, origin));
        }
        let first_of_each = self.first_of_each();
        let is_due = |(.., origin): &(Ticket, &L, Origin)| self.is_due(*origin);
        let (ticket, lane, _) = match self.order {
            Order::Sequential => first_of_each
                .min_by_key(|(ticket, ..)| *ticket)
                .filter(|first| self.running.is_empty() && is_due(first)),
            Order::Independent => first_of_each
                .filter(|first @ (_, lane, _)| !self.running.contains(*lane) && is_due(first))
                .min_by_key(|(ticket, ..)| *ticket),
        }?;
        let lane = lane.clone();
        self.occupy(lane.clone());
        self.take(&lane, ticket).map(Step::Start)
    }

    fn first_of_each(&self) -> impl Iterator<Item = (Ticket, &L, Origin)> {
        self.waiting.iter().filter_map(|(lane, queue)| {
            let (ticket, run) = queue.front()?;
            Some((*ticket, lane, run.as_ref()?.1))
        })
    }

    fn first_that_cannot_start(&self) -> Option<(Ticket, L, Origin, Fate)> {
        self.first_of_each().find_map(|(ticket, lane, origin)| {
            let fate = self.fate(ticket, lane, origin);
            (fate != Fate::Start).then(|| (ticket, lane.clone(), origin, fate))
        })
    }

    fn fate(&self, ticket: Ticket, lane: &L, origin: Origin) -> Fate {
        let is_sequential = self.order == Order::Sequential;
        let is_ahead = |(other, first): (&L, &Ticket)| *first < ticket && (is_sequential || other == lane);
        let is_stored = origin != Origin::Unstored;
        if self.is_closed || (is_stored && self.halted.iter().any(is_ahead)) {
            Fate::Leave
        } else if !is_stored || !self.leaves_stored {
            Fate::Start
        } else if !self.is_due(origin) {
            Fate::Leave
        } else if self.finishing.contains(lane) || (is_sequential && Some(ticket) < self.last_job) {
            Fate::Start
        } else if is_sequential && !self.finishing.is_empty() {
            Fate::Park
        } else {
            Fate::Leave
        }
    }

    fn is_due(&self, origin: Origin) -> bool {
        self.is_ready || origin != Origin::Resumed
    }

    fn unpark(&mut self) {
        for (ticket, (lane, job, origin)) in std::mem::take(&mut self.parked) {
            self.insert(lane, ticket, job, origin);
        }
    }

    fn insert(&mut self, lane: L, ticket: Ticket, job: J, origin: Origin) {
        let queue = self.waiting.entry(lane).or_default();
        let place = queue.partition_point(|(other, _)| *other < ticket);
        queue.insert(place, (ticket, Some((job, origin))));
    }

    fn take(&mut self, lane: &L, ticket: Ticket) -> Option<J> {
        let queue = self.waiting.get_mut(lane)?;
        let (_, run) = queue.remove(queue.binary_search_by_key(&ticket, |(ticket, _)| *ticket).ok()?)?;
        if queue.is_empty() {
            self.waiting.remove(lane);
        }
        run.map(|(job, _)| job)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const READY: Readiness = Readiness {
        is_booting: false,
        is_alone: false,
        uptime: Duration::ZERO,
    };

    #[derive(Clone, Debug)]
    enum Action {
        /// An event for this handler. With `true`, its owner has to be determined first.
        Arrive(u8, Origin, bool),
        /// The search for an owner ends. With `true`, this host is the owner.
        Decide(Index, bool),
        Exit(Index),
        Reload(Order),
        Observe(Readiness),
        Suspend(bool),
        /// A leave begins, and this handler has `once`.
        Finish(u8),
        Close,
    }

    fn action() -> impl Strategy<Value = Action> {
        let origin = prop_oneof![Just(Origin::Unstored), Just(Origin::Stored)];
        let order = prop_oneof![Just(Order::Sequential), Just(Order::Independent)];
        let observe = |(is_booting, is_alone, secs)| {
            Action::Observe(Readiness {
                is_booting,
                is_alone,
                uptime: Duration::from_secs(secs),
            })
        };
        prop_oneof![
            20 => (0..3_u8, origin, prop::bool::weighted(0.2)).prop_map(|(a, b, c)| Action::Arrive(a, b, c)),
            8 => any::<(Index, bool)>().prop_map(|(a, b)| Action::Decide(a, b)),
            20 => any::<Index>().prop_map(Action::Exit),
            4 => order.prop_map(Action::Reload),
            4 => (any::<bool>(), any::<bool>(), 58..62_u64).prop_map(observe),
            2 => any::<bool>().prop_map(Action::Suspend),
            3 => (0..3_u8).prop_map(Action::Finish),
            1 => Just(Action::Close),
        ]
    }

    #[derive(Clone, Copy, Debug, PartialEq)]
    struct Run {
        ticket: Ticket,
        lane: u8,
        origin: Origin,
        is_decided: bool,
    }

    /// The schedule beside a plain list of what it was told.
    #[derive(Default)]
    struct Model {
        schedule: Schedule<u8, Ticket>,
        waiting: Vec<Run>,
        running: Vec<u8>,
        is_ready: bool,
        must_leave: bool,
        finishing: Option<u8>,
        last_job: Option<Ticket>,
        left: Vec<Run>,
        is_closed: bool,
    }

    impl Model {
        fn act(&mut self, action: Action) {
            match action {
                Action::Arrive(lane, origin, is_undecided) => {
                    let ticket = self.schedule.reserve(&lane);
                    if !is_undecided {
                        self.schedule.fill(&lane, ticket, Some((ticket, origin)));
                    }
                    self.waiting.push(Run {
                        ticket,
                        lane,
                        origin,
                        is_decided: !is_undecided,
                    });
                }
                Action::Decide(which, is_ours) => {
                    let mut open: Vec<_> = self.waiting.iter_mut().filter(|run| !run.is_decided).collect();
                    if !open.is_empty() {
                        let run = which.get_mut(&mut open);
                        run.is_decided = true;
                        let (ticket, job) = (run.ticket, is_ours.then_some((run.ticket, run.origin)));
                        self.schedule.fill(&run.lane, ticket, job);
                        self.waiting.retain(|run| is_ours || run.ticket != ticket);
                    }
                }
                Action::Exit(which) if !self.running.is_empty() => {
                    let lane = self.running.remove(which.index(self.running.len()));
                    self.schedule.release(&lane);
                }
                Action::Exit(_) => {}
                // No reload follows a leave, and there is only one.
                Action::Reload(_) | Action::Finish(_) if self.finishing.is_some() => {}
                Action::Reload(order) => self.schedule.order = order,
                Action::Observe(agent) => {
                    self.is_ready |= !(agent.is_booting || agent.is_alone && agent.uptime.as_secs() < 60);
                    assert_eq!(self.schedule.observe(agent), self.is_ready);
                }
                Action::Suspend(snapshot_works) => {
                    let is_held = |run: &Run| run.origin == Origin::Resumed && !self.is_ready;
                    self.must_leave |= snapshot_works || self.waiting.iter().any(is_held);
                    self.schedule.suspend(snapshot_works);
                }
                Action::Finish(lane) => {
                    self.finishing = Some(lane);
                    self.schedule.finish_in_shutdown([lane].into());
                }
                Action::Close => {
                    self.is_closed = true;
                    self.schedule.close();
                }
            }
        }

        fn is_kept(&self, run: &Run) -> bool {
            let is_held = run.origin == Origin::Resumed && !self.is_ready;
            let is_sequential = self.schedule.order == Order::Sequential;
            let is_needed =
                self.finishing == Some(run.lane) || is_sequential && Some(run.ticket) < self.last_job;
            let is_ahead = |left: &Run| left.ticket < run.ticket && (is_sequential || left.lane == run.lane);
            let would_overtake = self.left.iter().any(is_ahead);
            self.must_leave && run.origin != Origin::Unstored && (is_held || !is_needed || would_overtake)
        }

        /// The rules, for one run.
        fn may_start(&self, run: &Run) -> bool {
            let is_sequential = self.schedule.order == Order::Sequential;
            let earlier = |than: Ticket| self.waiting.iter().filter(move |other| other.ticket < than);
            let is_stuck = |other: &Run| {
                !other.is_decided || earlier(other.ticket).any(|it| it.lane == other.lane && !it.is_decided)
            };
            let is_ahead = |other: &Run| other.lane == run.lane || is_sequential && !is_stuck(other);
            let obstacles = [
                !run.is_decided,
                self.is_closed,
                self.is_kept(run),
                !self.is_ready && run.origin == Origin::Resumed,
                self.running.iter().any(|lane| is_sequential || *lane == run.lane),
                earlier(run.ticket).any(|other| is_ahead(other) && (is_stuck(other) || !self.is_kept(other))),
            ];
            !obstacles.contains(&true)
        }

        fn settle(&mut self) {
            for run in &self.waiting {
                if self.finishing == Some(run.lane) && run.is_decided && run.origin != Origin::Unstored {
                    self.last_job = self.last_job.max(Some(run.ticket));
                }
            }
            while let Some(step) = self.schedule.poll() {
                let (Step::Start(ticket) | Step::Leave(ticket)) = step;
                let place = self.waiting.iter().position(|run| run.ticket == ticket);
                let place = place.expect("a run is handed out once");
                let run = self.waiting[place];
                if step == Step::Start(ticket) {
                    assert!(self.may_start(&run), "{run:?} starts too early");
                    self.running.push(run.lane);
                } else {
                    assert!(self.is_closed || self.is_kept(&run), "{run:?} is lost");
                    self.left.push(run);
                }
                self.waiting.remove(place);
            }
            assert_eq!(self.waiting.iter().find(|run| self.may_start(run)), None);
        }
    }

    proptest! {
        #[test]
        fn each_run_starts_once_and_exactly_when_the_rules_allow(
            survivors in prop::collection::vec(0..4_u8, 0..3),
            resumed in prop::collection::vec(0..3_u8, 0..4),
            actions in prop::collection::vec(action(), 0..80),
            first in any::<Index>(),
        ) {
            let mut model = Model::default();
            for lane in survivors {
                model.schedule.occupy(lane);
                model.running.push(lane);
            }
            let resumed = resumed.into_iter().map(|lane| Action::Arrive(lane, Origin::Resumed, false));
            for action in resumed.chain(actions).chain([Action::Observe(READY)]) {
                model.act(action);
                model.settle();
            }
            for _ in 0..100 {
                for action in [Action::Decide(first, true), Action::Exit(first)] {
                    model.act(action);
                    model.settle();
                }
            }
            prop_assert!(model.waiting.iter().all(|run| model.is_kept(run)));
            model.act(Action::Close);
            model.settle();
            prop_assert_eq!(model.waiting, []);
            prop_assert!(model.schedule.waiting.is_empty() && model.schedule.running.is_empty());
        }
    }

    fn queue(
        schedule: &mut Schedule<u8, &'static str>,
        lane: u8,
        run: &'static str,
        origin: Origin,
    ) -> Ticket {
        let ticket = schedule.reserve(&lane);
        schedule.fill(&lane, ticket, Some((run, origin)));
        ticket
    }

    fn steps(schedule: &mut Schedule<u8, &'static str>) -> Vec<Step<&'static str>> {
        std::iter::from_fn(|| schedule.poll()).collect()
    }

    #[test]
    fn without_a_working_snapshot_the_shutdown_postpones_runs_only_behind_blocked_resumed_ones() {
        for (origin, is_ready, expected) in [
            (Origin::Stored, false, Step::Start("run")),
            (Origin::Resumed, true, Step::Start("run")),
            (Origin::Resumed, false, Step::Leave("run")),
        ] {
            let mut schedule = Schedule::default();
            queue(&mut schedule, 0, "run", origin);
            if is_ready {
                schedule.observe(READY);
            }
            schedule.suspend(false);
            assert_eq!(steps(&mut schedule), [expected], "{origin:?}, {is_ready}");
        }
    }

    #[test]
    fn failed_job_postpones_runs_that_are_queued_ahead_of_an_already_postponed_one() {
        let mut schedule = Schedule::default();
        queue(&mut schedule, 0, "next", Origin::Stored);
        let without_quorum = schedule.reserve(&0);
        schedule.halt_behind(&0, without_quorum);
        schedule.fill(&0, without_quorum, None);
        schedule.halt(&0);
        assert_eq!(steps(&mut schedule), [Step::Leave("next")]);
    }

    #[test]
    fn leave_starts_a_stored_plain_run_only_if_a_stored_job_is_queued_behind_it() {
        const JOBS: u8 = 1;
        let mut schedule = Schedule::default();
        schedule.finish_in_shutdown([JOBS].into());
        schedule.suspend(true);
        queue(&mut schedule, 0, "first", Origin::Stored);
        queue(&mut schedule, 0, "second", Origin::Stored);
        queue(&mut schedule, JOBS, "member event", Origin::Unstored);
        assert_eq!(steps(&mut schedule), [Step::Start("member event")]);
        schedule.release(&JOBS);
        assert_eq!((steps(&mut schedule), schedule.parked()), (vec![], 2));

        queue(&mut schedule, JOBS, "job", Origin::Stored);
        queue(&mut schedule, 0, "last", Origin::Stored);
        for (lane, run) in [(0, "first"), (0, "second"), (JOBS, "job")] {
            assert_eq!(steps(&mut schedule), [Step::Start(run)]);
            schedule.release(&lane);
        }
        assert_eq!(steps(&mut schedule), []);
        schedule.close();
        assert_eq!(steps(&mut schedule), [Step::Leave("last")]);
    }

    #[test]
    fn runs_ahead_of_a_job_that_was_queued_before_the_leave_start_only_in_sequential_order() {
        const JOBS: u8 = 1;
        for (order, job, expected) in [
            (Order::Sequential, Origin::Stored, vec![Step::Start("plain")]),
            (Order::Sequential, Origin::Unstored, vec![Step::Start("job")]),
            (
                Order::Independent,
                Origin::Stored,
                vec![Step::Leave("plain"), Step::Start("job")],
            ),
        ] {
            let mut schedule = Schedule {
                order,
                ..Schedule::default()
            };
            queue(&mut schedule, 0, "plain", Origin::Stored);
            queue(&mut schedule, JOBS, "job", job);
            schedule.finish_in_shutdown([JOBS].into());
            schedule.suspend(true);
            assert_eq!(steps(&mut schedule), expected, "{order:?}, {job:?}");
        }
    }

    #[test]
    fn postponed_run_does_not_hold_up_the_runs_ahead_of_it() {
        let mut schedule = Schedule::default();
        queue(&mut schedule, 0, "earlier", Origin::Stored);
        let postponed = schedule.reserve(&0);
        schedule.halt_behind(&0, postponed);
        schedule.fill(&0, postponed, None);
        assert_eq!(steps(&mut schedule), [Step::Start("earlier")]);
    }
}
