//! Leads a rotation of any kind.
//!
//! A rotation is a list of tasks, and each member has its own position in that list. The leader opens the next task
//! when all members have confirmed the current one. Confirmations accumulate, and only the members that are behind are
//! asked. A member that restarts, fails or lets its lease expire starts again at the first task.

mod requests;
mod roster;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};

use super::follower::{Follower, Interference};
use super::{
    Cause, Command, Context, Doubt, Doubts, JobId, NOTE_MAX, Plan, Primary, Progress, RotationId, Stage,
    Step, Stop, report,
};
use crate::serf::{KeyReport, QueryKey};
use crate::time::Time;
use requests::Ask;
use roster::{Peer, Scope};

/// The shortest time between two passes over the members, and the longest.
const PASS_INTERVAL: Duration = Duration::from_millis(10);
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

/// The requests that one pass sends, and those that may be unanswered. The answers must fit the socket's receive buffer,
/// and other queries need room as well.
const REQUESTS_PER_PASS: usize = 64;
const OPEN_REQUESTS_MAX: usize = 512;

/// The time after which a paused rotation stops, so that a suspended client blocks no other rotation.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The time after which a [`Command::Step`] reports the hosts that have not confirmed it.
const STEP_TIME: Duration = Duration::from_secs(3);

/// The time for which a task may take before the operator is told who is missing.
const QUIET_TIME: Duration = Duration::from_millis(500);

/// The least time between the last packet under an old key and the removal of that key, for packets in flight.
const DRAIN_TIME: Duration = Duration::from_millis(500);

/// The kinds of rotations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Ordinary,
    Exclusive,
    Stepwise,
    Withdrawal,
}

impl Kind {
    /// Returns true if the key is sealed for each host, and authenticates all later requests.
    fn is_sealed(self) -> bool {
        matches!(self, Kind::Exclusive | Kind::Stepwise)
    }
}

/// What each member has to confirm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Survey,
    Install,
    Use,
    /// List the keys again, in answer to a request under the new key.
    Verify,
    /// Remove the old key at this place.
    Remove(usize),
    /// Store the note at this place.
    Note(usize),
    KeepOnly,
    StopUsing,
    Withdraw,
}

impl Task {
    /// Returns true if the leader takes this task before all others. So it disturbs no member while it does not have
    /// its own lease.
    fn is_leader_first(self) -> bool {
        matches!(self, Task::Survey | Task::Install)
    }

    /// Returns true if the leader takes this task last. So it can still talk to a member that has lost the new key.
    fn is_leader_last(self) -> bool {
        matches!(
            self,
            Task::Use | Task::Remove(_) | Task::KeepOnly | Task::Withdraw
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Forward,
    /// Members return to the fallback, because one of them may have no other key.
    Back,
    /// Members are told that the rotation has ended.
    Release,
}

/// Matches a result with the request that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ticket {
    Query(QueryKey),
    Job(JobId),
    Own(u64),
}

#[derive(Debug)]
pub(super) struct Leader {
    id: RotationId,
    kind: Kind,
    own: Arc<str>,
    scope: Scope,
    /// The new key, or the one to withdraw. An ordinary rotation gets it after its survey.
    key: Option<Key>,
    old: Vec<Key>,
    fallback: Option<Key>,
    notes: Vec<String>,
    /// The keys that members had at the survey.
    surveyed: KeyReport,
    tasks: Vec<Task>,
    /// The number of tasks that are open to members, and the highest number so far.
    open: usize,
    furthest: usize,
    /// True once `tasks` is complete.
    is_final: bool,
    /// True while the next tasks wait for a command.
    is_paused: bool,
    mode: Mode,
    primary: Primary,
    peers: BTreeMap<Arc<str>, Peer>,
    tickets: BTreeMap<Ticket, Arc<str>>,
    /// The members that have left and are still waited for, and the end of each member's one wait.
    restarting: BTreeSet<Arc<str>>,
    return_by: BTreeMap<Arc<str>, Time>,
    /// The version of the member list that `peers` follows.
    version: Option<u64>,
    timeout: Duration,
    started: Time,
    /// When the current task was opened, and when the rotation gives up.
    opened: Time,
    deadline: Time,
    last_pass: Time,
    next_pass: Time,
    /// The leader of another rotation that has turned out to be alive.
    rival: Option<String>,
    told: Doubts,
    /// The last report, once the rotation is ending.
    result: Option<Progress>,
}

impl Leader {
    pub fn new(cx: &mut Context<'_>, id: RotationId, plan: Plan, timeout: Duration) -> Result<Leader, Cause> {
        if cx.node.is_unencrypted() {
            return Err(Cause::Invalid(
                crate::serf::keyring::NOT_FULLY_ENCRYPTED.to_owned(),
            ));
        }
        let mut key = None;
        let (kind, scope, tasks) = match plan {
            Plan::Ordinary { skip } => (Kind::Ordinary, Scope::AllBut(skip), vec![Task::Survey]),
            Plan::Exclusive { key: new, mut hosts } => {
                hosts.insert(cx.node.local_name().to_owned());
                key = Some(new);
                (
                    Kind::Exclusive,
                    Scope::Chosen(hosts),
                    vec![Task::Install, Task::Use],
                )
            }
            Plan::Stepwise { key: new } => {
                key = Some(new);
                (Kind::Stepwise, Scope::Chosen(BTreeSet::new()), Vec::new())
            }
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
        // The other kinds do not reach all members, so they must not move the clock that all share.
        if !kind.is_sealed() {
            cx.node.advance_query_clock();
        }
        let is_paused = kind == Kind::Stepwise;
        Ok(Leader {
            id,
            kind,
            own: cx.node.local_name().into(),
            scope,
            key,
            old: Vec::new(),
            fallback: None,
            notes: Vec::new(),
            surveyed: KeyReport::default(),
            tasks,
            open: 0,
            furthest: 0,
            is_final: kind == Kind::Withdrawal,
            is_paused,
            mode: Mode::Forward,
            primary: Primary::Unchanged,
            peers: BTreeMap::new(),
            tickets: BTreeMap::new(),
            restarting: BTreeSet::new(),
            return_by: BTreeMap::new(),
            version: None,
            timeout,
            started: cx.now,
            opened: cx.now,
            deadline: cx.now + if is_paused { PAUSE_MAX } else { timeout },
            last_pass: cx.now,
            next_pass: cx.now,
            rival: None,
            told: Doubts::new(),
            result: None,
        })
    }

    pub fn id(&self) -> RotationId {
        self.id
    }

    pub fn next_deadline(&self) -> Time {
        self.next_pass
    }

    pub fn is_ending(&self) -> bool {
        self.result.is_some()
    }

    pub fn awaits(&self, ticket: Ticket) -> bool {
        self.tickets.contains_key(&ticket)
    }

    /// A command that does not fit the state of the rotation is ignored.
    pub fn handle_command(&mut self, cx: &mut Context<'_>, command: Command) {
        self.next_pass = cx.now;
        let mut time = self.timeout;
        match (command, self.kind) {
            _ if self.is_ending() => return,
            (Command::Cancel, _) => {
                self.stop(cx, Cause::Cancelled);
                return;
            }
            _ if !self.is_paused => return,
            (Command::Switch { new, old, fallback }, Kind::Ordinary) if self.key.is_none() => {
                self.key = Some(new);
                self.old = old;
                self.fallback = fallback;
                self.tasks.extend([Task::Install, Task::Use, Task::Verify]);
            }
            (Command::Finish, Kind::Ordinary) if self.key.is_some() => {
                self.tasks.extend((0..self.old.len()).map(Task::Remove));
                self.is_final = true;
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
                    .extend((self.notes.len()..).take(notes.len()).map(Task::Note));
                self.notes.extend(notes);
            }
            (Command::Finish, Kind::Exclusive) => {
                self.tasks.push(Task::KeepOnly);
                self.is_final = true;
            }
            (Command::Step { step, members }, Kind::Stepwise) => {
                self.tasks = vec![match step {
                    Step::Install => Task::Install,
                    Step::Use => Task::Use,
                    Step::Remove => Task::KeepOnly,
                }];
                self.choose(cx, members);
                self.open = 1;
                time = STEP_TIME;
            }
            _ => return,
        }
        self.is_paused = false;
        self.deadline = cx.now + time;
    }

    /// Returns the last report if the rotation must end at once. It sends nothing more, not even a release: a request
    /// would leave under the newer key, and could bring back a key that an excluded host knows.
    pub fn handle_interference(&mut self, cx: &mut Context<'_>, what: Interference) -> Option<Progress> {
        // Such a query was accepted before the key was held back, and may come from the host that is to be excluded.
        if what == Interference::Query && self.kind.is_sealed() {
            return None;
        }
        if !matches!(self.result, Some(Progress::Done { .. })) {
            self.stop(cx, Cause::Superseded);
        }
        self.abandon_requests(cx);
        self.result.take()
    }

    /// Makes one pass over the members. Returns the last report when the rotation has ended.
    pub fn work(&mut self, cx: &mut Context<'_>, follower: &mut Follower) -> Option<Progress> {
        self.last_pass = cx.now;
        self.next_pass = cx.now + IDLE_INTERVAL;
        if self.mode == Mode::Forward {
            self.follow_members(cx);
            self.advance(cx);
        }
        let is_idle = self.send_requests(cx, follower);
        match self.mode {
            Mode::Forward if is_idle && self.peers.values().any(Peer::has_refused) => {
                self.stop(cx, Cause::Refused);
            }
            Mode::Back if is_idle => self.end_going_back(cx),
            Mode::Release if is_idle => return self.result.take(),
            _ => {}
        }
        None
    }

    /// Opens the next task, pauses, or ends the rotation, if the time has come.
    fn advance(&mut self, cx: &mut Context<'_>) {
        if let Some(rival) = self.rival.take() {
            self.stop(cx, Cause::Rival(rival));
            return;
        }
        if self.is_confirmed() {
            self.check_restarts(cx);
            self.repeat_unsaved(cx);
        }
        let is_late = cx.now >= self.deadline;
        let is_confirmed = self.is_confirmed();
        if self.is_paused && is_late {
            self.stop(cx, Cause::Cancelled);
        } else if self.kind == Kind::Stepwise {
            if !self.is_paused && (is_confirmed || is_late) {
                self.end_step(cx);
            }
        } else if is_confirmed {
            self.go_on_after_confirmation(cx);
        } else if is_late {
            self.stop(cx, Cause::Timeout);
        } else if self.may_go_back() && self.peers.values().any(Peer::is_missing) {
            self.set_mode(cx, Mode::Back);
        } else {
            self.tell_who_is_missing(cx);
        }
    }

    /// Opens the next task, or succeeds or pauses after the last one. The first removal waits for [`DRAIN_TIME`].
    fn go_on_after_confirmation(&mut self, cx: &mut Context<'_>) {
        let is_first_removal = matches!(self.tasks.get(self.open), Some(Task::Remove(0)));
        if is_first_removal && cx.now < self.opened + DRAIN_TIME {
            return;
        }
        if self.open < self.tasks.len() {
            self.open_next_task(cx);
        } else if self.is_final {
            self.succeed(cx);
        } else if !self.is_paused {
            self.pause(cx);
        }
    }

    fn is_confirmed(&self) -> bool {
        self.peers.values().all(|peer| peer.done >= self.open)
    }

    fn open_next_task(&mut self, cx: &mut Context<'_>) {
        let before = self.stage();
        self.open += 1;
        self.opened = cx.now;
        self.told.clear();
        // Going back and forth does not extend the timeout.
        if self.open > self.furthest {
            self.furthest = self.open;
            self.deadline = cx.now + self.timeout;
        }
        if let Some(stage) = self.stage().filter(|stage| before != Some(*stage)) {
            report(cx, self.id, Progress::Began(stage));
        }
    }

    fn pause(&mut self, cx: &mut Context<'_>) {
        self.is_paused = true;
        self.deadline = cx.now + PAUSE_MAX;
        let progress = if self.key.is_some() {
            Progress::Switched
        } else {
            self.surveyed = self.key_report();
            Progress::Surveyed(self.surveyed.clone())
        };
        report(cx, self.id, progress);
    }

    fn end_step(&mut self, cx: &mut Context<'_>) {
        let doubts = self.doubts();
        let has_own_turn = matches!(&self.scope, Scope::Chosen(hosts) if hosts.contains(&*self.own));
        let is_complete = self.tasks == [Task::KeepOnly] && has_own_turn && doubts.is_empty();
        report(cx, self.id, Progress::Stepped(doubts));
        if is_complete {
            self.succeed(cx);
            return;
        }
        self.abandon_requests(cx);
        self.open = 0;
        self.is_paused = true;
        self.deadline = cx.now + PAUSE_MAX;
    }

    fn succeed(&mut self, cx: &mut Context<'_>) {
        let older = self.peers.iter().filter(|(_, peer)| !peer.is_current);
        self.result = Some(Progress::Done {
            members: self.peers.len(),
            older: older.map(|(name, _)| name.to_string()).collect(),
        });
        self.set_mode(cx, Mode::Release);
    }

    fn stop(&mut self, cx: &mut Context<'_>, cause: Cause) {
        let goes_back = self.may_go_back() && matches!(cause, Cause::Timeout | Cause::Refused);
        let mut doubts = self.doubts();
        if matches!(cause, Cause::Rival(_) | Cause::Cancelled | Cause::Superseded) {
            doubts.retain(|_, doubt| *doubt != Doubt::Silent);
        }
        let live = || self.peers.values().filter(|peer| peer.absence.is_none());
        self.result = Some(Progress::Stopped(Stop {
            cause,
            stage: self.stage(),
            doubts,
            members: live().count(),
            holders: live().filter(|peer| peer.has_key).count(),
            primary: self.primary,
        }));
        self.set_mode(cx, if goes_back { Mode::Back } else { Mode::Release });
    }

    fn may_go_back(&self) -> bool {
        self.primary == Primary::Mixed && self.fallback.is_some() && self.open > self.place_of(Task::Use)
    }

    fn end_going_back(&mut self, cx: &mut Context<'_>) {
        let is_back = |peer: &Peer| !peer.may_use_new || peer.is_missing();
        if self.peers.values().all(is_back) {
            self.primary = Primary::Restored;
        }
        if let Some(Progress::Stopped(stop)) = &mut self.result {
            stop.primary = self.primary;
            self.set_mode(cx, Mode::Release);
            return;
        }
        self.open = self.place_of(Task::Use);
        for peer in self.peers.values_mut() {
            peer.done = if peer.is_missing() {
                0
            } else {
                peer.done.min(self.open)
            };
        }
        self.set_mode(cx, Mode::Forward);
    }

    fn set_mode(&mut self, cx: &mut Context<'_>, mode: Mode) {
        self.abandon_requests(cx);
        for peer in self.peers.values_mut() {
            peer.was_told = false;
        }
        self.mode = mode;
        self.hurry();
    }

    /// Schedules the next pass as soon as it may run.
    fn hurry(&mut self) {
        self.next_pass = self.next_pass.min(self.last_pass + PASS_INTERVAL);
    }

    /// Sends the requests that are due. Returns true if the leader waits for no member that is likely to answer.
    fn send_requests(&mut self, cx: &mut Context<'_>, follower: &mut Follower) -> bool {
        let room = REQUESTS_PER_PASS.min(OPEN_REQUESTS_MAX.saturating_sub(self.tickets.len()));
        let gate = self.gate();
        let due = self.peers.iter().filter_map(|(name, peer)| {
            let ask = self.next_request(cx.now, peer, *name == self.own, gate)?;
            Some((Arc::clone(name), ask))
        });
        let mut due: Vec<(Arc<str>, Ask)> = due.collect();
        // Silent members fill the window for seconds, so they come last.
        due.sort_by_key(|(name, _)| (*name != self.own, self.peers[name].is_missing()));
        let is_backlog = due.len() > room;
        for (name, ask) in due.into_iter().take(room) {
            self.send(cx, follower, &name, ask);
        }
        if is_backlog {
            self.hurry();
        }
        let is_awaited = |peer: &Peer| peer.is_asked() && (self.mode == Mode::Release || !peer.is_missing());
        !is_backlog && !self.peers.values().any(is_awaited)
    }

    fn gate(&self) -> Gate {
        let own = self.peers.get(&self.own).map_or(usize::MAX, |own| own.done);
        let others = self.peers.iter().filter(|(name, _)| **name != self.own);
        Gate {
            own,
            others: others.map(|(_, peer)| peer.done).min().unwrap_or(usize::MAX),
        }
    }

    fn next_request(&self, now: Time, peer: &Peer, is_own: bool, gate: Gate) -> Option<Ask> {
        if peer.is_asked() || peer.absence.is_some() {
            return None;
        }
        match self.mode {
            Mode::Back => return (peer.may_use_new && !peer.was_told).then_some(Ask::GoBack),
            Mode::Release => {
                return (peer.may_have_lease && !peer.was_told && !is_own).then_some(Ask::Release);
            }
            Mode::Forward if now < peer.not_before || peer.has_refused() => return None,
            Mode::Forward => {}
        }
        let task = self.tasks[..self.open].get(peer.done).filter(|task| match task {
            _ if task.is_leader_first() && !is_own => gate.own > peer.done,
            _ if task.is_leader_last() && is_own && gate.others <= peer.done => false,
            // A member that has had to start again may still need the old key.
            Task::Remove(_) => gate.own.min(gate.others) > self.place_of(Task::Verify),
            Task::KeepOnly => gate.own.min(gate.others) >= peer.done,
            _ => true,
        });
        match task {
            Some(task) => Some(Ask::Task(*task)),
            None => (self.needs_renewals(peer, is_own) && peer.is_due_for_renewal(now)).then_some(Ask::Renew),
        }
    }

    fn tell_who_is_missing(&mut self, cx: &mut Context<'_>) {
        if cx.now.since(self.opened) < QUIET_TIME {
            return;
        }
        let troubled = self.peers.iter().filter(|(_, peer)| peer.done < self.open);
        let troubled = troubled.filter_map(|(name, peer)| Some((name.to_string(), peer.trouble()?)));
        let doubts: Doubts = troubled.collect();
        if !doubts.is_empty() && doubts != self.told {
            self.told.clone_from(&doubts);
            report(cx, self.id, Progress::Waiting(doubts));
        }
    }

    /// The members that keep the current task from being completed. Those that only wait for their turn are omitted.
    fn doubts(&self) -> Doubts {
        let behind = self.peers.iter().filter(|(_, peer)| peer.done < self.open);
        let doubt = |peer: &Peer| {
            let is_unconfirmed = peer.is_asked() || self.kind == Kind::Stepwise;
            peer.trouble().or(is_unconfirmed.then_some(Doubt::Silent))
        };
        behind
            .filter_map(|(name, peer)| Some((name.to_string(), doubt(peer)?)))
            .collect()
    }

    fn stage(&self) -> Option<Stage> {
        Some(match *self.tasks[..self.open].last()? {
            Task::Survey => Stage::Survey,
            Task::Install => Stage::Install,
            Task::Use | Task::Verify | Task::Note(_) => Stage::Use,
            Task::Remove(place) => Stage::Remove(Some(self.old[place].fingerprint())),
            Task::KeepOnly => Stage::Remove(None),
            Task::StopUsing | Task::Withdraw => Stage::Withdraw,
        })
    }

    /// The place of a task in the list; beyond all others if the list does not have it.
    fn place_of(&self, task: Task) -> usize {
        self.tasks
            .iter()
            .position(|other| *other == task)
            .unwrap_or(usize::MAX)
    }
}

/// The number of tasks that the leader has confirmed, and the least number among the other members.
#[derive(Clone, Copy)]
struct Gate {
    own: usize,
    others: usize,
}

#[cfg(test)]
mod tests;
