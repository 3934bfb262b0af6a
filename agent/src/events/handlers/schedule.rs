//! Decides when the script for a member or user event may start. It does no I/O, and no other code takes this
//! decision.
//!
//! * A handler runs one script at a time, in the order of the events. With [`Order::Sequential`], all
//!   handlers together do. A script that has outlived the previous agent process counts as running.
//! * A run that is resumed from the snapshot waits until this agent is ready, and newer runs wait behind it.
//!   A departure does not wait for the node to reach another member.
//! * After a restart with resumed departures, the runs for member events start one at a time and in order, until
//!   none is left. This holds with [`Order::Independent`] too, so that no old leave undoes a newer join.
//! * A run whose quorum is still being confirmed delays only its own handler.
//! * During the shutdown, runs that are stored in the snapshot are *postponed* until the restart, if the
//!   snapshot works. During a leave, the *once jobs* still start: the stored runs of handlers with `once`.
//!   With [`Order::Sequential`], so do the runs ahead of them. A host that retires postpones no departure.
//! * No stored run overtakes a postponed one.
//!
//! See [`crate::events`] for the terms *run*, *stored run* and *departure*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::Order;

/// The longest time that runs resumed from the snapshot wait for the node to reach another member.
pub(crate) const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The queued runs of each handler, and the handlers whose scripts are running. `L` (a lane) identifies a
/// handler's queue across reloads, and `J` is a run.
#[derive(Debug)]
pub(super) struct Schedule<L, J> {
    pub order: Order,
    /// The queue of each handler that has waiting runs. Empty queues are removed.
    queues: BTreeMap<L, VecDeque<QueueSlot<J>>>,
    running: Vec<L>,
    last_ticket: u64,
    /// The runs for member events, from their reservation until their scripts exit. Those that are stored are
    /// departures.
    member_runs: BTreeSet<Ticket>,
    running_member_runs: BTreeMap<L, Ticket>,
    /// True from the first resumed departure until `member_runs` is empty.
    orders_member_runs: bool,
    /// True once the agent has started and its host has booted.
    has_booted: bool,
    is_ready: bool,
    has_resumed_user_events: bool,
    is_retiring: bool,
    is_shutting_down: bool,
    postpones_stored_runs: bool,
    /// The `once` handlers during a leave. Their stored runs still start during the shutdown.
    exempt_lanes: BTreeSet<L>,
    /// During a leave, the newest queued once job. With sequential order, all runs ahead of it must start
    /// too.
    last_once_job: Option<Ticket>,
    /// Stored runs that are set aside during a leave, and start only if a once job is queued behind them.
    /// Runs that are not stored overtake them meanwhile.
    parked: BTreeMap<Ticket, (L, J, Persistence)>,
    /// For each handler, its first run that is postponed until the restart. Later stored runs must not
    /// overtake it.
    first_postponed: BTreeMap<L, Ticket>,
    is_closed: bool,
}

/// A position in a handler's queue. It holds no run while the run's quorum is being confirmed.
type QueueSlot<J> = (Ticket, Option<(J, Persistence)>);

/// The sequence number of a run among the runs of all handlers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

/// Whether a run is stored in the snapshot, and since when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Persistence {
    /// The run exists only in memory, and is lost at a restart.
    Unstored,
    /// This agent process has stored the run.
    Stored,
    /// The run was stored before the restart, by the previous agent process.
    Resumed,
}

/// An action that the caller of [`Schedule::poll`] must take for a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<J> {
    /// Start the run's script, and call [`Schedule::mark_exited`] when it has exited.
    Start(J),
    /// Do not start the run. If it is stored, it stays in the snapshot for the restart.
    Skip(J),
}

/// What to do with the run at the front of a handler's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disposition {
    Start,
    /// Set it aside; it starts during this leave only if a once job is queued behind it.
    Park,
    Skip,
}

/// The agent's state after its start, which decides when the runs resumed from the snapshot may begin.
#[derive(Clone, Copy, Debug)]
pub struct Readiness {
    /// True while the host is booting, and the agent waits for the host's web servers to start.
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
            queues: BTreeMap::new(),
            running: Vec::new(),
            last_ticket: 0,
            member_runs: BTreeSet::new(),
            running_member_runs: BTreeMap::new(),
            orders_member_runs: false,
            has_booted: false,
            is_ready: false,
            has_resumed_user_events: false,
            is_retiring: false,
            is_shutting_down: false,
            postpones_stored_runs: false,
            exempt_lanes: BTreeSet::new(),
            last_once_job: None,
            parked: BTreeMap::new(),
            first_postponed: BTreeMap::new(),
            is_closed: false,
        }
    }
}

impl<L: Clone + Ord, J> Schedule<L, J> {
    /// Reserves a slot at the end of a handler's queue. Call [`Schedule::fill`] once it is clear whether this
    /// host executes the run.
    pub fn reserve(&mut self, lane: &L) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.queues
            .entry(lane.clone())
            .or_default()
            .push_back((ticket, None));
        ticket
    }

    /// Like [`Schedule::reserve`], for a run for a member event.
    pub fn reserve_member_run(&mut self, lane: &L) -> Ticket {
        let ticket = self.reserve(lane);
        self.member_runs.insert(ticket);
        ticket
    }

    /// Puts a run into its reserved slot, or frees the slot if `run` is `None`.
    pub fn fill(&mut self, lane: &L, ticket: Ticket, run: Option<(J, Persistence)>) {
        self.remove_slot(lane, ticket);
        let Some((job, persistence)) = run else {
            self.forget_member_run(ticket);
            return;
        };
        if persistence == Persistence::Resumed {
            let is_departure = self.member_runs.contains(&ticket);
            self.orders_member_runs |= is_departure;
            self.has_resumed_user_events |= !is_departure;
        }
        self.insert(lane.clone(), ticket, job, persistence);
        if persistence != Persistence::Unstored && self.exempt_lanes.contains(lane) {
            self.last_once_job = self.last_once_job.max(Some(ticket));
            self.unpark();
        }
    }

    /// Removes and returns the queued runs that `is_unwanted` selects. They hold up no other run.
    pub fn remove_runs(&mut self, is_unwanted: impl Fn(&J) -> bool) -> Vec<J> {
        let mut slots = Vec::new();
        for (lane, queue) in &self.queues {
            for (ticket, run) in queue {
                if run.as_ref().is_some_and(|(job, _)| is_unwanted(job)) {
                    slots.push((lane.clone(), *ticket));
                }
            }
        }
        let removed = slots.iter().map(|(lane, ticket)| {
            self.forget_member_run(*ticket);
            self.remove_slot(lane, *ticket)
        });
        removed.flatten().collect()
    }

    /// Counts a script of this handler as running, until [`Schedule::mark_exited`] is called.
    pub fn mark_running(&mut self, lane: L) {
        self.running.push(lane);
    }

    /// Records that a script of this handler has exited, so that the next run may start.
    pub fn mark_exited(&mut self, lane: &L) {
        if let Some(index) = self.running.iter().position(|running| running == lane) {
            self.running.swap_remove(index);
        }
        if let Some(ticket) = self.running_member_runs.remove(lane) {
            self.forget_member_run(ticket);
        }
    }

    /// Updates the agent's readiness. Returns true once all runs resumed from the snapshot may start; it then
    /// stays true.
    pub fn update_readiness(&mut self, agent: Readiness) -> bool {
        self.has_booted |= !agent.is_booting;
        self.is_ready |= !agent.is_booting && (!agent.is_alone || agent.uptime >= REJOIN_TIMEOUT);
        self.is_ready
    }

    /// The last result of [`Schedule::update_readiness`].
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Begins the shutdown, which postpones stored runs until the restart: a script that starts now may be
    /// interrupted with its host, and would not be repeated. If the snapshot does not work, they still start,
    /// unless they would overtake resumed runs that are waiting for the agent to be ready.
    pub fn begin_shutdown(&mut self, snapshot_works: bool) {
        let holds_resumed_runs =
            (self.has_resumed_user_events && !self.is_ready) || (self.orders_member_runs && !self.has_booted);
        self.is_shutting_down = true;
        self.postpones_stored_runs |= snapshot_works || holds_resumed_runs;
    }

    /// True after [`Schedule::begin_shutdown`].
    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down
    }

    /// Records that the host is not expected back. Its departures then start like runs that are not stored.
    pub fn retire(&mut self) {
        self.is_retiring = true;
    }

    /// True if the shutdown has begun, and postpones stored runs until the restart.
    pub fn postpones_stored_runs(&self) -> bool {
        self.postpones_stored_runs
    }

    /// Lets the stored runs of these handlers start even after [`Schedule::begin_shutdown`].
    pub fn exempt_from_shutdown(&mut self, lanes: BTreeSet<L>) {
        let slots = lanes.iter().filter_map(|lane| self.queues.get(lane)).flatten();
        let jobs =
            slots.filter(|(_, run)| matches!(run, Some((_, Persistence::Stored | Persistence::Resumed))));
        self.last_once_job = jobs.map(|(ticket, _)| *ticket).max();
        self.exempt_lanes = lanes;
    }

    /// Postpones all stored runs of this handler until the restart, and with sequential order those of all
    /// handlers. Call this when a run that has just exited will be repeated after the restart.
    pub fn postpone_all(&mut self, lane: &L) {
        self.postpone_after(lane, Ticket(0));
    }

    /// Records that the run with this ticket is postponed until the restart, so that no stored run overtakes
    /// it.
    pub fn postpone_after(&mut self, lane: &L, ticket: Ticket) {
        let first = self.first_postponed.entry(lane.clone()).or_insert(ticket);
        *first = ticket.min(*first);
    }

    /// The number of runs that are set aside during a leave. They are postponed unless a once job is queued
    /// behind them.
    pub fn parked_count(&self) -> usize {
        self.parked.len()
    }

    /// True if all stored runs of this handler are postponed until the restart.
    pub fn postpones_stored_runs_of(&self, lane: &L) -> bool {
        self.postpones_stored_runs && !self.exempt_lanes.contains(lane)
    }

    /// True if a script runs.
    pub fn has_running_script(&self) -> bool {
        !self.running.is_empty()
    }

    /// True if a run for a member event is queued or running.
    pub fn has_member_runs(&self) -> bool {
        !self.member_runs.is_empty()
    }

    /// Ends the shutdown. No further script starts, and [`Schedule::poll`] skips all remaining runs.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.unpark();
    }

    /// Returns the next run to start or to skip. Call this after each change, until it returns `None`.
    pub fn poll(&mut self) -> Option<Step<J>> {
        while let Some((ticket, lane, persistence, disposition)) = self.first_head_to_park_or_skip() {
            let job = self.remove_slot(&lane, ticket)?;
            if disposition == Disposition::Skip {
                self.postpone_after(&lane, ticket);
                self.forget_member_run(ticket);
                return Some(Step::Skip(job));
            }
            self.parked.insert(ticket, (lane, job, persistence));
        }

        let first_of_each = self.queue_heads();
        let is_due =
            |(ticket, _, persistence): &(Ticket, &L, Persistence)| self.is_ready_for(*ticket, *persistence);
        let (ticket, lane, _) = match self.order {
            Order::Sequential => first_of_each
                .min_by_key(|(ticket, ..)| *ticket)
                .filter(|first| self.running.is_empty() && is_due(first)),
            Order::Independent => first_of_each
                .filter(|first @ (_, lane, _)| !self.running.contains(*lane) && is_due(first))
                .filter(|(ticket, ..)| !self.waits_for_member_run(*ticket))
                .min_by_key(|(ticket, ..)| *ticket),
        }?;

        let lane = lane.clone();
        self.mark_running(lane.clone());
        if self.member_runs.contains(&ticket) {
            self.running_member_runs.insert(lane.clone(), ticket);
        }
        self.remove_slot(&lane, ticket).map(Step::Start)
    }

    fn queue_heads(&self) -> impl Iterator<Item = (Ticket, &L, Persistence)> {
        self.queues.iter().filter_map(|(lane, queue)| {
            let (ticket, run) = queue.front()?;
            Some((*ticket, lane, run.as_ref()?.1))
        })
    }

    fn first_head_to_park_or_skip(&self) -> Option<(Ticket, L, Persistence, Disposition)> {
        self.queue_heads().find_map(|(ticket, lane, persistence)| {
            let disposition = self.disposition(ticket, lane, persistence);
            (disposition != Disposition::Start).then(|| (ticket, lane.clone(), persistence, disposition))
        })
    }

    fn disposition(&self, ticket: Ticket, lane: &L, persistence: Persistence) -> Disposition {
        let is_sequential = self.order == Order::Sequential;
        let is_ahead = |(other, first): (&L, &Ticket)| *first < ticket && (is_sequential || other == lane);
        let is_stored = persistence != Persistence::Unstored && !self.is_due_before_retirement(ticket);
        if self.is_closed || (is_stored && self.first_postponed.iter().any(is_ahead)) {
            Disposition::Skip
        } else if !is_stored || !self.postpones_stored_runs {
            Disposition::Start
        } else if !self.is_ready_for(ticket, persistence) {
            Disposition::Skip
        } else if self.exempt_lanes.contains(lane) || (is_sequential && Some(ticket) < self.last_once_job) {
            Disposition::Start
        } else if is_sequential && !self.exempt_lanes.is_empty() {
            Disposition::Park
        } else {
            Disposition::Skip
        }
    }

    fn is_ready_for(&self, ticket: Ticket, persistence: Persistence) -> bool {
        match persistence {
            Persistence::Resumed if self.member_runs.contains(&ticket) => self.has_booted || self.is_retiring,
            Persistence::Resumed => self.is_ready,
            Persistence::Stored | Persistence::Unstored => true,
        }
    }

    fn is_due_before_retirement(&self, ticket: Ticket) -> bool {
        self.is_retiring && self.member_runs.contains(&ticket)
    }

    /// The order ends with the shutdown, or a slow departure would use up the time for the host's own leave.
    fn waits_for_member_run(&self, ticket: Ticket) -> bool {
        self.orders_member_runs
            && !self.is_shutting_down
            && self.member_runs.contains(&ticket)
            && self.member_runs.first() != Some(&ticket)
    }

    fn forget_member_run(&mut self, ticket: Ticket) {
        self.member_runs.remove(&ticket);
        self.orders_member_runs &= self.has_member_runs();
    }

    fn unpark(&mut self) {
        for (ticket, (lane, job, persistence)) in std::mem::take(&mut self.parked) {
            self.insert(lane, ticket, job, persistence);
        }
    }

    fn insert(&mut self, lane: L, ticket: Ticket, job: J, persistence: Persistence) {
        let queue = self.queues.entry(lane).or_default();
        let index = queue.partition_point(|(other, _)| *other < ticket);
        queue.insert(index, (ticket, Some((job, persistence))));
    }

    fn remove_slot(&mut self, lane: &L, ticket: Ticket) -> Option<J> {
        let queue = self.queues.get_mut(lane)?;
        let (_, run) = queue.remove(queue.binary_search_by_key(&ticket, |(ticket, _)| *ticket).ok()?)?;
        if queue.is_empty() {
            self.queues.remove(lane);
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
        /// An event arrives for this handler. With `true`, the run's quorum must be confirmed first.
        Arrive(u8, Persistence, bool),
        /// The confirmation of a waiting run ends. With `true`, this host executes the run.
        Decide(Index, bool),
        Exit(Index),
        Reload(Order),
        UpdateReadiness(Readiness),
        BeginShutdown(bool),
        /// A leave begins, and this handler has `once`.
        BeginLeave(u8),
        Close,
    }

    fn action() -> impl Strategy<Value = Action> {
        let persistence = prop_oneof![Just(Persistence::Unstored), Just(Persistence::Stored)];
        let order = prop_oneof![Just(Order::Sequential), Just(Order::Independent)];
        let observe = |(is_booting, is_alone, secs)| {
            Action::UpdateReadiness(Readiness {
                is_booting,
                is_alone,
                uptime: Duration::from_secs(secs),
            })
        };

        prop_oneof![
            20 => (0..3_u8, persistence, prop::bool::weighted(0.2))
                .prop_map(|(a, b, c)| Action::Arrive(a, b, c)),
            8 => any::<(Index, bool)>().prop_map(|(a, b)| Action::Decide(a, b)),
            20 => any::<Index>().prop_map(Action::Exit),
            4 => order.prop_map(Action::Reload),
            4 => (any::<bool>(), any::<bool>(), 58..62_u64).prop_map(observe),
            2 => any::<bool>().prop_map(Action::BeginShutdown),
            3 => (0..3_u8).prop_map(Action::BeginLeave),
            1 => Just(Action::Close),
        ]
    }

    #[derive(Clone, Copy, Debug, PartialEq)]
    struct Run {
        ticket: Ticket,
        lane: u8,
        persistence: Persistence,
        is_decided: bool,
    }

    /// The schedule under test, with a simple reference model of its expected state.
    #[derive(Default)]
    struct Model {
        schedule: Schedule<u8, Ticket>,
        waiting: Vec<Run>,
        running: Vec<u8>,
        is_ready: bool,
        postpones_stored_runs: bool,
        once_lane_in_leave: Option<u8>,
        last_once_job: Option<Ticket>,
        skipped: Vec<Run>,
        is_closed: bool,
    }

    impl Model {
        fn apply(&mut self, action: Action) {
            match action {
                Action::Arrive(lane, persistence, is_undecided) => {
                    let ticket = self.schedule.reserve(&lane);
                    if !is_undecided {
                        self.schedule.fill(&lane, ticket, Some((ticket, persistence)));
                    }
                    self.waiting.push(Run {
                        ticket,
                        lane,
                        persistence,
                        is_decided: !is_undecided,
                    });
                }
                Action::Decide(which, is_ours) => {
                    let mut open: Vec<_> = self.waiting.iter_mut().filter(|run| !run.is_decided).collect();
                    if !open.is_empty() {
                        let run = which.get_mut(&mut open);
                        run.is_decided = true;
                        let ticket = run.ticket;
                        let job = is_ours.then_some((run.ticket, run.persistence));
                        self.schedule.fill(&run.lane, ticket, job);
                        self.waiting.retain(|run| is_ours || run.ticket != ticket);
                    }
                }
                Action::Exit(which) if !self.running.is_empty() => {
                    let lane = self.running.remove(which.index(self.running.len()));
                    self.schedule.mark_exited(&lane);
                }
                Action::Exit(_) => {}
                // No reload follows a leave, and there is only one.
                Action::Reload(_) | Action::BeginLeave(_) if self.once_lane_in_leave.is_some() => {}
                Action::Reload(order) => self.schedule.order = order,
                Action::UpdateReadiness(agent) => {
                    self.is_ready |= !(agent.is_booting || agent.is_alone && agent.uptime.as_secs() < 60);
                    assert_eq!(self.schedule.update_readiness(agent), self.is_ready);
                }
                Action::BeginShutdown(snapshot_works) => {
                    let is_held = |run: &Run| run.persistence == Persistence::Resumed && !self.is_ready;
                    self.postpones_stored_runs |= snapshot_works || self.waiting.iter().any(is_held);
                    self.schedule.begin_shutdown(snapshot_works);
                }
                Action::BeginLeave(lane) => {
                    self.once_lane_in_leave = Some(lane);
                    self.schedule.exempt_from_shutdown([lane].into());
                }
                Action::Close => {
                    self.is_closed = true;
                    self.schedule.close();
                }
            }
        }

        fn is_postponed(&self, run: &Run) -> bool {
            let is_held = run.persistence == Persistence::Resumed && !self.is_ready;
            let is_sequential = self.schedule.order == Order::Sequential;
            let is_needed = self.once_lane_in_leave == Some(run.lane)
                || is_sequential && Some(run.ticket) < self.last_once_job;
            let is_ahead = |left: &Run| left.ticket < run.ticket && (is_sequential || left.lane == run.lane);
            let would_overtake = self.skipped.iter().any(is_ahead);
            self.postpones_stored_runs
                && run.persistence != Persistence::Unstored
                && (is_held || !is_needed || would_overtake)
        }

        /// True if the rules in this file's opening comment allow the run to start now.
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
                self.is_postponed(run),
                !self.is_ready && run.persistence == Persistence::Resumed,
                self.running.iter().any(|lane| is_sequential || *lane == run.lane),
                earlier(run.ticket)
                    .any(|other| is_ahead(other) && (is_stuck(other) || !self.is_postponed(other))),
            ];
            !obstacles.contains(&true)
        }

        fn poll_and_check(&mut self) {
            for run in &self.waiting {
                if self.once_lane_in_leave == Some(run.lane)
                    && run.is_decided
                    && run.persistence != Persistence::Unstored
                {
                    self.last_once_job = self.last_once_job.max(Some(run.ticket));
                }
            }

            while let Some(step) = self.schedule.poll() {
                let (Step::Start(ticket) | Step::Skip(ticket)) = step;
                let index = self.waiting.iter().position(|run| run.ticket == ticket);
                let index = index.expect("a run is handed out once");
                let run = self.waiting[index];
                if step == Step::Start(ticket) {
                    assert!(self.may_start(&run), "{run:?} starts too early");
                    self.running.push(run.lane);
                } else {
                    assert!(self.is_closed || self.is_postponed(&run), "{run:?} is lost");
                    self.skipped.push(run);
                }
                self.waiting.remove(index);
            }

            assert_eq!(self.waiting.iter().find(|run| self.may_start(run)), None);
        }
    }

    proptest! {
        #[test]
        fn schedule_agrees_with_the_reference_model(
            survivors in prop::collection::vec(0..4_u8, 0..3),
            resumed in prop::collection::vec(0..3_u8, 0..4),
            actions in prop::collection::vec(action(), 0..80),
            first in any::<Index>(),
        ) {
            let mut model = Model::default();
            for lane in survivors {
                model.schedule.mark_running(lane);
                model.running.push(lane);
            }

            let resumed = resumed.into_iter().map(|lane| Action::Arrive(lane, Persistence::Resumed, false));
            for action in resumed.chain(actions).chain([Action::UpdateReadiness(READY)]) {
                model.apply(action);
                model.poll_and_check();
            }

            for _ in 0..100 {
                for action in [Action::Decide(first, true), Action::Exit(first)] {
                    model.apply(action);
                    model.poll_and_check();
                }
            }
            prop_assert!(model.waiting.iter().all(|run| model.is_postponed(run)));

            model.apply(Action::Close);
            model.poll_and_check();
            prop_assert_eq!(model.waiting, []);
            prop_assert!(model.schedule.queues.is_empty() && model.schedule.running.is_empty());
        }
    }

    fn queue(
        schedule: &mut Schedule<u8, &'static str>,
        lane: u8,
        run: &'static str,
        persistence: Persistence,
    ) -> Ticket {
        let ticket = schedule.reserve(&lane);
        schedule.fill(&lane, ticket, Some((run, persistence)));
        ticket
    }

    fn steps(schedule: &mut Schedule<u8, &'static str>) -> Vec<Step<&'static str>> {
        std::iter::from_fn(|| schedule.poll()).collect()
    }

    /// The exception is a run from before the restart, while the agent is not ready.
    #[test]
    fn shutdown_without_a_snapshot_still_starts_queued_runs() {
        for (persistence, is_ready, expected) in [
            (Persistence::Stored, false, Step::Start("run")),
            (Persistence::Resumed, true, Step::Start("run")),
            (Persistence::Resumed, false, Step::Skip("run")),
        ] {
            let mut schedule = Schedule::default();
            queue(&mut schedule, 0, "run", persistence);
            if is_ready {
                schedule.update_readiness(READY);
            }
            schedule.begin_shutdown(false);
            assert_eq!(steps(&mut schedule), [expected], "{persistence:?}, {is_ready}");
        }
    }

    #[test]
    fn member_runs_keep_their_order_behind_a_resumed_departure_until_none_is_left() {
        let mut schedule = Schedule {
            order: Order::Independent,
            ..Schedule::default()
        };
        let queue_member_run = |schedule: &mut Schedule<u8, _>, lane, run, persistence| {
            let ticket = schedule.reserve_member_run(&lane);
            schedule.fill(&lane, ticket, Some((run, persistence)));
        };
        queue_member_run(&mut schedule, 0, "old leave", Persistence::Resumed);
        queue_member_run(&mut schedule, 1, "join", Persistence::Unstored);
        queue_member_run(&mut schedule, 0, "new leave", Persistence::Stored);
        queue(&mut schedule, 2, "user event", Persistence::Stored);
        assert_eq!(steps(&mut schedule), [Step::Start("user event")]);

        schedule.update_readiness(Readiness {
            is_alone: true,
            ..READY
        });
        for (lane, run) in [(0, "old leave"), (1, "join"), (0, "new leave")] {
            assert_eq!(steps(&mut schedule), [Step::Start(run)]);
            schedule.mark_exited(&lane);
        }

        queue_member_run(&mut schedule, 0, "leave", Persistence::Stored);
        queue_member_run(&mut schedule, 1, "join", Persistence::Unstored);
        assert_eq!(steps(&mut schedule), [Step::Start("leave"), Step::Start("join")]);
    }

    #[test]
    fn postpone_all_includes_runs_ahead_of_an_already_postponed_run() {
        let mut schedule = Schedule::default();
        queue(&mut schedule, 0, "next", Persistence::Stored);
        let without_quorum = schedule.reserve(&0);
        schedule.postpone_after(&0, without_quorum);
        schedule.fill(&0, without_quorum, None);
        schedule.postpone_all(&0);
        assert_eq!(steps(&mut schedule), [Step::Skip("next")]);
    }

    /// The `once` run must be stored too. One for a member event overtakes the others instead.
    #[test]
    fn leave_starts_a_persisted_run_only_if_a_once_run_follows_it() {
        const JOBS: u8 = 1;
        let mut schedule = Schedule::default();
        schedule.exempt_from_shutdown([JOBS].into());
        schedule.begin_shutdown(true);
        queue(&mut schedule, 0, "first", Persistence::Stored);
        queue(&mut schedule, 0, "second", Persistence::Stored);
        queue(&mut schedule, JOBS, "member event", Persistence::Unstored);
        assert_eq!(steps(&mut schedule), [Step::Start("member event")]);
        schedule.mark_exited(&JOBS);
        assert_eq!((steps(&mut schedule), schedule.parked_count()), (vec![], 2));

        queue(&mut schedule, JOBS, "job", Persistence::Stored);
        queue(&mut schedule, 0, "last", Persistence::Stored);
        for (lane, run) in [(0, "first"), (0, "second"), (JOBS, "job")] {
            assert_eq!(steps(&mut schedule), [Step::Start(run)]);
            schedule.mark_exited(&lane);
        }
        assert_eq!(steps(&mut schedule), []);
        schedule.close();
        assert_eq!(steps(&mut schedule), [Step::Skip("last")]);
    }

    #[test]
    fn leave_starts_runs_ahead_of_a_once_run_only_with_sequential_order() {
        const JOBS: u8 = 1;
        for (order, job, expected) in [
            (Order::Sequential, Persistence::Stored, vec![Step::Start("plain")]),
            (Order::Sequential, Persistence::Unstored, vec![Step::Start("job")]),
            (
                Order::Independent,
                Persistence::Stored,
                vec![Step::Skip("plain"), Step::Start("job")],
            ),
        ] {
            let mut schedule = Schedule {
                order,
                ..Schedule::default()
            };
            queue(&mut schedule, 0, "plain", Persistence::Stored);
            queue(&mut schedule, JOBS, "job", job);

            schedule.exempt_from_shutdown([JOBS].into());
            schedule.begin_shutdown(true);
            assert_eq!(steps(&mut schedule), expected, "{order:?}, {job:?}");
        }
    }

    #[test]
    fn postponed_run_does_not_hold_up_the_runs_ahead_of_it() {
        let mut schedule = Schedule::default();
        queue(&mut schedule, 0, "earlier", Persistence::Stored);
        let postponed = schedule.reserve(&0);
        schedule.postpone_after(&0, postponed);
        schedule.fill(&0, postponed, None);
        assert_eq!(steps(&mut schedule), [Step::Start("earlier")]);
    }
}
