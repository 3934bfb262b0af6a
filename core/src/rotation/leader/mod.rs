//! The leader: the state machine that drives all members through a key rotation of any kind.
//!
//! A rotation is a list of *tasks*, such as install, use and remove, and each member has its own position in
//! that list. The leader *opens* the next task when all members have confirmed the current one. In each
//! *pass* it goes over the members, and sends a request to those that have not confirmed all open tasks. A
//! member that restarts, fails or lets its lease expire starts again at the first task.
//!
//! A [`Doubt`] is the reason why a member has not confirmed a task.
//!
//! See [`crate::rotation`] for the terms *ordinary rotation*, *exclusive rotation*, *held-back key* and
//! *withdrawal*.

mod requests;
mod roster;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};

use super::follower::{Follower, Interference};
use super::holders::ReportedHolders;
use super::{
    Cause, Command, Context, Doubt, Doubts, JobId, NOTE_MAX, Plan, Primary, Progress, RotationId, Stage,
    Stop, report_progress,
};
use crate::serf::{KeyReport, QueryKey};
use crate::time::Time;
use requests::RequestKind;
use roster::{Peer, Scope};

/// The minimum and the maximum interval between two passes, in which the leader sends the requests that are
/// due.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(10);
const PASS_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// The limits on the requests sent in one pass, and on those in flight. The responses must fit into the
/// socket's receive buffer, with room left for other queries.
const REQUESTS_PER_PASS: usize = 64;
const REQUESTS_IN_FLIGHT_MAX: usize = 512;

/// How long a paused rotation waits for a command before it stops, so that a suspended client cannot block
/// other rotations.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a task may take before the leader reports which members it is waiting for.
const WAITING_REPORT_DELAY: Duration = Duration::from_millis(500);

/// The minimum delay between the last use of an old key and its removal, so that packets in flight still
/// decrypt.
const DRAIN_TIME: Duration = Duration::from_millis(500);

/// The kind of a rotation: a [`Plan`] without its parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Ordinary,
    Exclusive,
    Withdrawal,
}

impl Kind {
    /// Returns true if the new key is encrypted separately for each host, and authenticates all later
    /// requests.
    fn is_exclusive(self) -> bool {
        self == Kind::Exclusive
    }
}

/// A step that every member must execute and confirm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    /// List the installed keys.
    Survey,
    Install,
    Use,
    /// List the keys again, to prove that the member decrypts a request encrypted with the new key.
    Verify,
    /// Remove the key at this index of `Leader::old_keys`.
    Remove(usize),
    /// Store the text at this index of `Leader::notes`.
    StoreNote(usize),
    RemoveOthers,
    /// Stop encrypting with the key that is being withdrawn.
    StopUsing,
    /// Remove the key that is being withdrawn.
    Withdraw,
}

impl Task {
    /// Returns true if the leader runs this task on its own node before any other. A leader that cannot get
    /// its local lease thus sends no request at all.
    fn runs_on_leader_first(self) -> bool {
        matches!(self, Task::Survey | Task::Install)
    }

    /// Returns true if the leader runs this task on its own node last, so that it can still reach a member
    /// that has lost the new key.
    fn runs_on_leader_last(self) -> bool {
        matches!(
            self,
            Task::Use | Task::Remove(_) | Task::RemoveOthers | Task::Withdraw
        )
    }
}

/// The current purpose of the leader's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Members work through the open tasks.
    Forward,
    /// Members revert to the fallback key, because an unreachable member may have no other key.
    Rollback,
    /// The rotation has ended, and members are asked to release its lease.
    Release,
}

/// Identifies a request in flight, so that its result can be matched to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequestId {
    Query(QueryKey),
    Job(JobId),
    Local(u64),
}

#[derive(Debug)]
pub(super) struct Leader {
    id: RotationId,
    kind: Kind,
    local_name: Arc<str>,
    scope: Scope,
    /// The new key, or the key to withdraw. In an ordinary rotation it is `None` until [`Command::Switch`].
    key: Option<Key>,
    old_keys: Vec<Key>,
    /// A key that all members have, to which a rollback reverts.
    fallback: Option<Key>,
    /// The strings of [`Command::Store`], such as revocations of host keys.
    notes: Vec<String>,
    /// The keys that the members listed in [`Task::Survey`].
    surveyed_keys: KeyReport,
    /// The absent key holders that the members reported there.
    reported_holders: ReportedHolders,
    /// How often the rotation has begun to wait for a member that is not alive.
    absence_count: usize,
    tasks: Vec<Task>,
    /// The number of tasks, from the start of `tasks`, that members may execute. A rollback lowers it.
    open_task_count: usize,
    /// The highest value that `open_task_count` has reached.
    highest_open_task_count: usize,
    /// True once no command will append further tasks.
    has_all_tasks: bool,
    /// True while the rotation waits for the operator's next command.
    is_paused: bool,
    mode: Mode,
    /// Which keys the members may be encrypting with.
    primary_key_state: Primary,
    peers: BTreeMap<Arc<str>, Peer>,
    /// The member to which each request in flight was sent.
    in_flight: BTreeMap<RequestId, Arc<str>>,
    /// The members that have left, and that the rotation waits for in case they are restarting.
    restarting_members: BTreeSet<Arc<str>>,
    /// When the wait for each member that has left ends.
    rejoin_deadlines: BTreeMap<Arc<str>, Time>,
    /// How long such a wait lasts.
    rejoin_wait: Duration,
    /// True if members that stay off after that wait do not stop the rotation.
    skips_left: bool,
    /// The version of the member list from which `peers` was last updated.
    members_version: Option<u64>,
    timeout: Duration,
    started_at: Time,
    /// When the current task was opened.
    task_opened_at: Time,
    /// When the current task or pause times out.
    deadline: Time,
    last_pass: Time,
    next_pass: Time,
    /// The leader of a competing rotation that is known to be active; empty if its name is unknown.
    competing_leader: Option<String>,
    /// The members in the last [`Progress::Waiting`] for the current task, to avoid repeating that report.
    last_reported_blockers: Doubts,
    /// The final progress report. It is set when the rotation begins to end, and emitted after the releases.
    final_report: Option<Progress>,
}

impl Leader {
    pub fn new(cx: &mut Context<'_>, id: RotationId, plan: Plan, timeout: Duration) -> Result<Leader, Cause> {
        if cx.node.is_enabling_encryption() {
            return Err(Cause::Invalid(
                crate::serf::keyring::NOT_FULLY_ENCRYPTED.to_owned(),
            ));
        }

        let mut key = None;
        let mut rejoin_wait = Duration::ZERO;
        let mut skips_left = true;
        let (kind, scope, tasks) = match plan {
            Plan::Ordinary {
                skip,
                rejoin_wait: wait,
                skip_left,
            } => {
                skips_left = skip_left;
                rejoin_wait = wait;
                (Kind::Ordinary, Scope::AllBut(skip), vec![Task::Survey])
            }
            Plan::Exclusive { key: new, mut hosts } => {
                hosts.insert(cx.node.local_name().to_owned());
                key = Some(new);
                (
                    Kind::Exclusive,
                    Scope::Chosen(hosts),
                    vec![Task::Install, Task::Use],
                )
            }
            Plan::Single(_) => unreachable!("a single step has its own state machine"),
            Plan::Withdrawal {
                fingerprint,
                is_forced,
            } => {
                let mut held = cx.ring.iter().flat_map(Keyring::held);
                let held = held.find(|key| key.fingerprint().to_string() == fingerprint);
                let missing =
                    || Cause::Invalid(format!("this agent is not holding back the key {fingerprint}"));
                key = Some(held.ok_or_else(missing)?.clone());
                let scope = if is_forced {
                    Scope::Live
                } else {
                    Scope::AllBut(BTreeSet::new())
                };
                (
                    Kind::Withdrawal,
                    scope,
                    vec![Task::Survey, Task::StopUsing, Task::Withdraw],
                )
            }
        };

        // Exclusive rotations do not reach all members, so they must not advance the shared query clock.
        if !kind.is_exclusive() {
            cx.node.advance_query_clock();
        }
        Ok(Leader {
            id,
            kind,
            local_name: cx.node.local_name().into(),
            scope,
            key,
            old_keys: Vec::new(),
            fallback: None,
            notes: Vec::new(),
            surveyed_keys: KeyReport::default(),
            reported_holders: ReportedHolders::default(),
            absence_count: 0,
            tasks,
            open_task_count: 0,
            highest_open_task_count: 0,
            has_all_tasks: kind == Kind::Withdrawal,
            is_paused: false,
            mode: Mode::Forward,
            primary_key_state: Primary::Unchanged,
            peers: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            restarting_members: BTreeSet::new(),
            rejoin_deadlines: BTreeMap::new(),
            rejoin_wait,
            skips_left,
            members_version: None,
            timeout,
            started_at: cx.now,
            task_opened_at: cx.now,
            deadline: cx.now + timeout,
            last_pass: cx.now,
            next_pass: cx.now,
            competing_leader: None,
            last_reported_blockers: Doubts::new(),
            final_report: None,
        })
    }

    pub fn id(&self) -> RotationId {
        self.id
    }

    pub fn next_deadline(&self) -> Time {
        self.next_pass
    }

    /// Returns true once the outcome is decided, and only a rollback or the lease releases remain.
    pub fn is_ending(&self) -> bool {
        self.final_report.is_some()
    }

    pub fn is_in_flight(&self, request_id: RequestId) -> bool {
        self.in_flight.contains_key(&request_id)
    }

    /// Continues or cancels the rotation. A command that is not valid in the current state is ignored.
    pub fn handle_command(&mut self, cx: &mut Context<'_>, command: Command) {
        self.next_pass = cx.now;
        match (command, self.kind) {
            _ if self.is_ending() => return,
            (Command::Cancel, _) => {
                self.stop(cx, Cause::Cancelled);
                return;
            }
            _ if !self.is_paused => return,
            (Command::Switch { new, old, fallback }, Kind::Ordinary) if self.key.is_none() => {
                self.reported_holders = ReportedHolders::new(&self.surveyed_keys, &new, false);
                self.key = Some(new);
                self.old_keys = old;
                self.fallback = fallback;
                self.tasks.extend([Task::Install, Task::Use, Task::Verify]);
            }
            (Command::Finish, Kind::Ordinary) if self.key.is_some() => {
                self.tasks.extend((0..self.old_keys.len()).map(Task::Remove));
                self.has_all_tasks = true;
            }
            (Command::Store(notes), Kind::Exclusive) => {
                if notes.iter().any(|note| note.len() > NOTE_MAX) {
                    self.stop(
                        cx,
                        Cause::Invalid(format!("a note has more than {NOTE_MAX} bytes")),
                    );
                    return;
                }
                self.tasks
                    .extend((self.notes.len()..).take(notes.len()).map(Task::StoreNote));
                self.notes.extend(notes);
            }
            (Command::Finish, Kind::Exclusive) => {
                self.tasks.push(Task::RemoveOthers);
                self.has_all_tasks = true;
            }
            _ => return,
        }

        self.is_paused = false;
        self.deadline = cx.now + self.timeout;
    }

    /// Handles a keyring or lease change that this rotation did not request. Returns the final report if the
    /// rotation must end at once. The leader then sends nothing more, not even a release: a request would be
    /// encrypted with the newer key, and could reinstall a key that an excluded host knows.
    pub fn handle_interference(
        &mut self,
        cx: &mut Context<'_>,
        interference: Interference,
    ) -> Option<Progress> {
        // The query was accepted before the key was held back, and may come from the host to exclude.
        if interference == Interference::Query && self.kind.is_exclusive() {
            return None;
        }
        if !matches!(self.final_report, Some(Progress::Done { .. })) {
            self.stop(cx, Cause::Superseded);
        }
        self.abandon_requests(cx);
        self.final_report.take()
    }

    /// Advances the rotation and sends the requests that are due. Returns the final report once it has ended.
    pub fn run_pass(&mut self, cx: &mut Context<'_>, follower: &mut Follower) -> Option<Progress> {
        self.last_pass = cx.now;
        self.next_pass = cx.now + PASS_INTERVAL_MAX;
        if self.mode == Mode::Forward {
            self.sync_with_member_list(cx);
            self.advance(cx);
        }
        let is_idle = self.send_requests(cx, follower);
        match self.mode {
            Mode::Forward if is_idle && self.peers.values().any(Peer::has_reached_refusal_limit) => {
                self.stop(cx, Cause::Refused);
            }
            Mode::Rollback if is_idle => self.finish_rollback(cx),
            Mode::Release if is_idle => return self.final_report.take(),
            _ => {}
        }
        None
    }

    /// Makes the state transition that is due, if any: opens the next task, pauses, rolls back or ends.
    fn advance(&mut self, cx: &mut Context<'_>) {
        if let Some(rival) = self.competing_leader.take() {
            self.stop(cx, Cause::Rival(rival));
            return;
        }
        if !self.members_at_risk(cx).is_empty() {
            self.stop(cx, Cause::MembersLeft);
            return;
        }
        if self.all_have_confirmed() {
            self.reset_restarted_members(cx);
            self.retry_unsaved_installs(cx);
        }

        let is_late = cx.now >= self.deadline;
        let is_confirmed = self.all_have_confirmed();
        if self.is_paused && is_late {
            self.stop(cx, Cause::Cancelled);
        } else if is_confirmed {
            self.advance_after_confirmation(cx);
        } else if is_late {
            // The rollback must not wait once more for the members that have caused the timeout.
            for peer in self.peers.values_mut().filter(|peer| peer.last_failure.is_none()) {
                peer.last_failure = peer.overdue_reason(cx.now);
            }
            self.stop(cx, Cause::Timeout);
        } else if self.can_roll_back() && self.peers.values().any(Peer::is_unreachable) {
            self.set_mode(cx, Mode::Rollback);
        } else {
            self.report_waiting(cx);
        }
    }

    /// Opens the next task, or succeeds or pauses after the last one. The first removal waits for [`DRAIN_TIME`].
    fn advance_after_confirmation(&mut self, cx: &mut Context<'_>) {
        let is_first_removal = matches!(self.tasks.get(self.open_task_count), Some(Task::Remove(0)));
        if is_first_removal && cx.now < self.task_opened_at + DRAIN_TIME {
            return;
        }
        if self.open_task_count < self.tasks.len() {
            self.open_next_task(cx);
        } else if self.has_all_tasks {
            self.succeed(cx);
        } else if !self.is_paused {
            self.pause(cx);
        }
    }

    fn all_have_confirmed(&self) -> bool {
        self.peers
            .values()
            .all(|peer| peer.confirmed_task_count >= self.open_task_count)
    }

    fn open_next_task(&mut self, cx: &mut Context<'_>) {
        let before = self.stage();
        self.open_task_count += 1;
        self.task_opened_at = cx.now;
        self.last_reported_blockers.clear();
        // Reopening a task after a rollback does not extend the timeout.
        if self.open_task_count > self.highest_open_task_count {
            self.highest_open_task_count = self.open_task_count;
            self.deadline = cx.now + self.timeout;
        }
        if let Some(stage) = self.stage().filter(|stage| before != Some(*stage)) {
            report_progress(cx, self.id, Progress::Began(stage));
        }
    }

    fn pause(&mut self, cx: &mut Context<'_>) {
        self.is_paused = true;
        self.deadline = cx.now + PAUSE_TIMEOUT;
        let progress = if self.key.is_some() {
            Progress::Switched
        } else {
            self.surveyed_keys = self.key_report();
            Progress::Surveyed(self.surveyed_keys.clone())
        };
        report_progress(cx, self.id, progress);
    }

    fn succeed(&mut self, cx: &mut Context<'_>) {
        self.final_report = Some(Progress::Done {
            members: self.peers.len(),
        });
        self.set_mode(cx, Mode::Release);
    }

    fn stop(&mut self, cx: &mut Context<'_>, cause: Cause) {
        let goes_back =
            self.can_roll_back() && matches!(cause, Cause::Timeout | Cause::Refused | Cause::MembersLeft);
        let mut doubts = match cause {
            Cause::MembersLeft => self.members_at_risk(cx),
            _ => self.unconfirmed_members(),
        };
        if matches!(cause, Cause::Rival(_) | Cause::Cancelled | Cause::Superseded) {
            doubts.retain(|_, doubt| *doubt != Doubt::Silent);
        }
        let live = || self.peers.values().filter(|peer| peer.not_alive_reason.is_none());
        self.final_report = Some(Progress::Stopped(Stop {
            cause,
            stage: self.stage(),
            doubts,
            members: live().count(),
            holders: live().filter(|peer| peer.has_installed_key).count(),
            primary: self.primary_key_state,
        }));
        self.set_mode(cx, if goes_back { Mode::Rollback } else { Mode::Release });
    }

    fn can_roll_back(&self) -> bool {
        self.primary_key_state == Primary::Mixed
            && self.fallback.is_some()
            && self.open_task_count > self.index_of(Task::Use)
    }

    /// Finishes a rollback. A stopped rotation goes on to release its leases; a running one retries the
    /// switch.
    fn finish_rollback(&mut self, cx: &mut Context<'_>) {
        let is_back = |peer: &Peer| !peer.may_use_new_key || peer.is_unreachable();
        if self.peers.values().all(is_back) {
            self.primary_key_state = Primary::Restored;
        }
        if let Some(Progress::Stopped(stop)) = &mut self.final_report {
            stop.primary = self.primary_key_state;
            self.set_mode(cx, Mode::Release);
            return;
        }

        self.open_task_count = self.index_of(Task::Use);
        for peer in self.peers.values_mut() {
            peer.confirmed_task_count = if peer.is_unreachable() {
                0
            } else {
                peer.confirmed_task_count.min(self.open_task_count)
            };
        }
        self.set_mode(cx, Mode::Forward);
    }

    fn set_mode(&mut self, cx: &mut Context<'_>, mode: Mode) {
        self.abandon_requests(cx);
        for peer in self.peers.values_mut() {
            peer.was_sent_rollback_or_release = false;
        }
        self.mode = mode;
        self.schedule_next_pass();
    }

    /// Moves the next pass forward to the earliest time that the minimum interval allows.
    fn schedule_next_pass(&mut self) {
        self.next_pass = self.next_pass.min(self.last_pass + PASS_INTERVAL_MIN);
    }

    /// Sends the requests that are due. Returns true if none is left to send, and no response is worth
    /// waiting for.
    fn send_requests(&mut self, cx: &mut Context<'_>, follower: &mut Follower) -> bool {
        let room = REQUESTS_PER_PASS.min(REQUESTS_IN_FLIGHT_MAX.saturating_sub(self.in_flight.len()));
        let confirmed = self.confirmed_counts();
        let due = self.peers.iter().filter_map(|(name, peer)| {
            let kind = self.next_request(cx.now, peer, *name == self.local_name, confirmed)?;
            Some((Arc::clone(name), kind))
        });
        let mut due: Vec<(Arc<str>, RequestKind)> = due.collect();
        // Requests to unresponsive members stay in flight for seconds, so they are sent last.
        due.sort_by_key(|(name, _)| (*name != self.local_name, self.peers[name].is_unreachable()));

        let is_backlog = due.len() > room;
        for (name, kind) in due.into_iter().take(room) {
            self.send_request(cx, follower, &name, kind);
        }
        if is_backlog {
            self.schedule_next_pass();
        }

        let is_awaited = |peer: &Peer| {
            peer.has_pending_request() && (self.mode == Mode::Release || !peer.is_unreachable())
        };
        !is_backlog && !self.peers.values().any(is_awaited)
    }

    fn confirmed_counts(&self) -> ConfirmedCounts {
        let own = self
            .peers
            .get(&self.local_name)
            .map_or(usize::MAX, |own| own.confirmed_task_count);
        let others = self.peers.iter().filter(|(name, _)| **name != self.local_name);
        ConfirmedCounts {
            local: own,
            others_min: others
                .map(|(_, peer)| peer.confirmed_task_count)
                .min()
                .unwrap_or(usize::MAX),
        }
    }

    /// The request to send to `peer` now, if any.
    fn next_request(
        &self,
        now: Time,
        peer: &Peer,
        is_own: bool,
        confirmed: ConfirmedCounts,
    ) -> Option<RequestKind> {
        if peer.has_pending_request() || peer.not_alive_reason.is_some() {
            return None;
        }

        match self.mode {
            Mode::Rollback => {
                return (peer.may_use_new_key && !peer.was_sent_rollback_or_release)
                    .then_some(RequestKind::UseFallbackKey);
            }
            Mode::Release => {
                return (peer.may_have_lease && !peer.was_sent_rollback_or_release && !is_own)
                    .then_some(RequestKind::ReleaseLease);
            }
            Mode::Forward if now < peer.retry_at || peer.has_reached_refusal_limit() => return None,
            Mode::Forward => {}
        }

        let task = self.tasks[..self.open_task_count]
            .get(peer.confirmed_task_count)
            .filter(|task| match task {
                _ if task.runs_on_leader_first() && !is_own => confirmed.local > peer.confirmed_task_count,
                _ if task.runs_on_leader_last()
                    && is_own
                    && confirmed.others_min <= peer.confirmed_task_count =>
                {
                    false
                }
                // A member that was reset to the first task may still need the old key.
                Task::Remove(_) => confirmed.local.min(confirmed.others_min) > self.index_of(Task::Verify),
                Task::RemoveOthers => confirmed.local.min(confirmed.others_min) >= peer.confirmed_task_count,
                _ => true,
            });
        match task {
            Some(task) => Some(RequestKind::Task(*task)),
            None => (self.needs_renewals(peer, is_own) && peer.is_due_for_renewal(now))
                .then_some(RequestKind::RenewLease),
        }
    }

    fn report_waiting(&mut self, cx: &mut Context<'_>) {
        if cx.now.since(self.task_opened_at) < WAITING_REPORT_DELAY {
            return;
        }
        let troubled = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.confirmed_task_count < self.open_task_count);
        let troubled = troubled.filter_map(|(name, peer)| {
            let reason = peer.blocking_reason().or(peer.overdue_reason(cx.now))?;
            Some((name.to_string(), reason))
        });
        let doubts: Doubts = troubled.collect();
        if !doubts.is_empty() && doubts != self.last_reported_blockers {
            self.last_reported_blockers.clone_from(&doubts);
            report_progress(cx, self.id, Progress::Waiting(doubts));
        }
    }

    /// The members that block the current task, with the reasons. Omits those that have not been asked yet.
    fn unconfirmed_members(&self) -> Doubts {
        let behind = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.confirmed_task_count < self.open_task_count);
        let doubt = |peer: &Peer| {
            peer.blocking_reason()
                .or(peer.has_pending_request().then_some(Doubt::Silent))
        };
        behind
            .filter_map(|(name, peer)| Some((name.to_string(), doubt(peer)?)))
            .collect()
    }

    fn stage(&self) -> Option<Stage> {
        Some(match *self.tasks[..self.open_task_count].last()? {
            Task::Survey => Stage::Survey,
            Task::Install => Stage::Install,
            Task::Use | Task::Verify | Task::StoreNote(_) => Stage::Use,
            Task::Remove(place) => Stage::Remove(Some(self.old_keys[place].fingerprint())),
            Task::RemoveOthers => Stage::Remove(None),
            Task::StopUsing | Task::Withdraw => Stage::Withdraw,
        })
    }

    /// The index of a task in `tasks`, or `usize::MAX` if it is not there.
    fn index_of(&self, task: Task) -> usize {
        self.tasks
            .iter()
            .position(|other| *other == task)
            .unwrap_or(usize::MAX)
    }
}

/// The number of tasks that the leader's own node has confirmed, and the minimum among the other members.
#[derive(Clone, Copy)]
struct ConfirmedCounts {
    local: usize,
    others_min: usize,
}

#[cfg(test)]
mod tests;
