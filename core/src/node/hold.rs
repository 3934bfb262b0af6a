//! Delays outgoing messages until the clocks in them are on disk, so that after a crash no clock is lower
//! than a value that peers have seen. The clocks (`Marks`) are the incarnation and the Lamport clocks.
//!
//! After a restart, a node must continue above all clock values that it has sent. It could store higher
//! values in advance, but then a crash would leave a gap. Members that join through the restarted node ignore
//! events older than its clock, so they would lose every event within the gap. Gaps would also use up the
//! window in which duplicate events are recognised. So the node stores its exact clocks, and messages that
//! contain them wait for the disk. Such waits are rare and short: datagrams wait only for clock values that
//! this node has broadcast itself, and streams (push/pulls) also for values that it has received.
//!
//! The node sends its store (the snapshot) commits, numbered from 1. A commit covers the records since the
//! last commit, and carries the current clocks. Each held output has the number of the commit that it waits
//! for. A disk that is slow or fails delays the output only once, for [`HOLD_MAX`].

use std::collections::VecDeque;
use std::time::Duration;

use tracing::warn;

use super::deferred::DeferredCommit;
use super::{CommandId, Effect, StoreNews, StreamId};
use crate::outbox::Outbox;
use crate::serf::Answer;
use crate::serf::memory::{Commit, Marks, Record};
use crate::time::Time;

/// The longest time for which output waits for the disk. This is well below a probe's timeout, so that a slow
/// disk does not make this node look failed.
const HOLD_MAX: Duration = Duration::from_millis(250);

/// The maximum number of datagrams and stream messages that may wait for the disk. If it is exceeded, all are
/// sent at once.
pub const HELD_OUTPUT: usize = 4096;

/// The shortest time between two warnings about a slow disk.
const SLOW_DISK_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Holds back output until its clocks are stored, and decides when to send the store a commit.
#[derive(Debug)]
pub(super) struct OutputHold {
    /// True if the node has a store. Without a store no output waits, and there are no commits.
    has_store: bool,
    now: Time,
    /// The number of the last commit.
    last_commit: u64,
    /// The current clocks.
    marks: Marks,
    /// The number of the commit that stores `marks`: the last commit or the next.
    marks_commit: u64,
    /// The highest clock values that this node has broadcast.
    announced: Marks,
    /// The number of the commit that stores `announced`. Datagrams wait for it.
    announced_commit: u64,
    /// True if anything was recorded since the last commit.
    has_uncommitted_records: bool,
    deferred: DeferredCommit,
    /// The number of live members.
    live_members: usize,
    /// True if the node is recording its full state for a rebuilt store, and not only changes.
    is_recording_full_state: bool,
    /// True if this node is leaving.
    is_leaving: bool,
    /// True if a commit has told the store that this node is leaving.
    is_leave_committed: bool,
    /// The store has been asked to flush all commits up to this number without delay.
    last_urgent_commit: u64,
    /// All commits up to this number are on the disk.
    last_stored_commit: u64,
    /// The highest commit whose clocks were sent before they were stored, because the disk was slow.
    last_exposed_commit: u64,
    disk: DiskState,
    datagrams: VecDeque<Held<Effect>>,
    streams: VecDeque<Held<Effect>>,
    /// The commands that complete once the node's state has been stored.
    commands: VecDeque<Held<CommandId>>,
    /// Output that has been released, and is ready for the driver.
    released: Outbox<Effect>,
    last_warning: Option<Time>,
}

/// The health of the store's disk. Output is held only while the disk keeps up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskState {
    KeepsUp,
    /// The disk was too slow. Output is not held until the disk has stored this commit.
    Behind(u64),
    /// The store accepts no records. Once it works again, it requests the node's full state.
    Fails,
}

/// An output or command that waits for a commit to be stored.
#[derive(Debug)]
struct Held<T> {
    commit: u64,
    since: Time,
    item: T,
}

impl OutputHold {
    /// Creates a hold for a node whose store already has the clocks `stored`.
    pub fn new(has_store: bool, stored: Marks, now: Time) -> Self {
        OutputHold {
            has_store,
            now,
            last_commit: 0,
            marks: stored,
            marks_commit: 0,
            announced: Marks::default(),
            announced_commit: 0,
            has_uncommitted_records: false,
            deferred: DeferredCommit::default(),
            live_members: 0,
            is_recording_full_state: false,
            is_leaving: false,
            is_leave_committed: false,
            last_urgent_commit: 0,
            last_stored_commit: 0,
            last_exposed_commit: 0,
            disk: DiskState::KeepsUp,
            datagrams: VecDeque::new(),
            streams: VecDeque::new(),
            commands: VecDeque::new(),
            released: Outbox::default(),
            last_warning: None,
        }
    }

    /// Records the time, the clocks and the number of live members after an input. Call this before passing
    /// the input's effects to [`OutputHold::filter_effect`].
    pub fn observe(&mut self, now: Time, marks: Marks, announced: Marks, live: usize) {
        self.now = now;
        self.live_members = live;
        if marks != self.marks {
            self.deferred.schedule_for_clocks(now, self.marks, marks);
            self.marks = marks;
            self.marks_commit = self.last_commit + 1;
        }
        if announced != self.announced {
            self.announced = announced;
            self.announced_commit = self.marks_commit;
            self.deferred.commit_now(now);
        }
        if self.hold_deadline().is_some_and(|deadline| deadline <= now) {
            self.give_up_on_slow_disk();
        }
    }

    /// Returns `effect` if it can be executed at once, and otherwise holds it. A record that the store does
    /// not need is dropped, and one about another member is deferred until its commit.
    pub fn filter_effect(&mut self, effect: Effect) -> Option<Effect> {
        let (queue, needs) = match effect {
            Effect::Record(record) => return self.filter_record(record).map(Effect::Record),
            Effect::Send { .. } => (&mut self.datagrams, self.announced_commit),
            Effect::Exchange { .. } | Effect::Reply { .. } => (&mut self.streams, self.marks_commit),
            _ => return Some(effect),
        };
        if !self.has_store || needs <= self.last_stored_commit {
            return Some(effect);
        }
        if self.disk != DiskState::KeepsUp {
            // Peers are about to see this clock, so do not defer its commit like changes to other members.
            self.deferred.commit_now(self.now);
            self.last_exposed_commit = self.last_exposed_commit.max(needs);
            return Some(effect);
        }
        queue.push_back(Held {
            commit: needs,
            since: self.now,
            item: effect,
        });
        if self.held_count() > HELD_OUTPUT {
            self.give_up_on_slow_disk();
        }
        None
    }

    /// Requeues messages that were already released once, and have since waited for a route.
    pub fn requeue_released(&mut self, messages: Vec<Effect>) {
        self.released.extend(messages);
    }

    /// The next output that has been released.
    pub fn poll_released(&mut self) -> Option<Effect> {
        self.released.pop_front()
    }

    /// The next commit for the store, preceded by its deferred records. Call this after all effects have gone
    /// through [`OutputHold::filter_effect`].
    ///
    /// A commit covers the records since the last commit. Without new records, it repeats the last number and
    /// only requests an immediate flush, because output has begun to wait for that commit.
    pub fn poll_commit(&mut self) -> Option<Effect> {
        if !self.has_store || self.disk == DiskState::Fails {
            return None;
        }
        let hurry = self.last_awaited_commit() > self.last_urgent_commit
            || self.is_leaving != self.is_leave_committed;
        if !hurry && self.deferred.due().is_none_or(|due| due > self.now) {
            return None;
        }
        if let Some(record) = self.deferred.pop() {
            return Some(Effect::Record(record));
        }
        self.deferred.mark_committed(self.live_members);
        if !hurry && self.next_commit() == self.last_commit {
            return None;
        }
        self.last_commit = self.next_commit();
        if hurry {
            self.last_urgent_commit = self.last_commit;
        }
        self.has_uncommitted_records = false;
        self.is_recording_full_state = false;
        self.is_leave_committed = self.is_leaving;
        Some(Effect::Commit(Commit {
            number: self.last_commit,
            marks: self.marks,
            left: self.is_leaving,
            hurry,
        }))
    }

    /// Handles a status report from the store. On [`StoreNews::WantsEverything`], the caller must record the
    /// node's full state.
    pub fn handle_store(&mut self, news: StoreNews) {
        match news {
            StoreNews::Stored(commit) => {
                self.last_stored_commit = self.last_stored_commit.max(commit);
                if matches!(self.disk, DiskState::Behind(until) if until <= self.last_stored_commit) {
                    self.disk = DiskState::KeepsUp;
                }
                let stored = self.last_stored_commit;
                for queue in [&mut self.datagrams, &mut self.streams] {
                    while let Some(held) = queue.pop_front_if(|held| held.commit <= stored) {
                        self.released.push_back(held.item);
                    }
                }
                while let Some(held) = self.commands.pop_front_if(|held| held.commit <= stored) {
                    self.released.push_back(done(held.item));
                }
            }
            StoreNews::Fails => {
                self.disk = DiskState::Fails;
                self.release_all();
            }
            StoreNews::WantsEverything => {
                self.is_recording_full_state = true;
                self.deferred = DeferredCommit::default();
                self.deferred.commit_now(self.now);
                self.disk = DiskState::Behind(self.next_commit());
                self.release_all();
            }
        }
    }

    /// Completes `command` once the node's current state has been stored. If it already is, or the store is
    /// missing, slow or failing, the command completes at once.
    pub fn complete_when_stored(&mut self, command: CommandId) {
        let needs = self.next_commit();
        self.deferred.commit_now(self.now);
        if !self.has_store || self.disk != DiskState::KeepsUp || needs <= self.last_stored_commit {
            self.released.push_back(done(command));
            return;
        }
        self.commands.push_back(Held {
            commit: needs,
            since: self.now,
            item: command,
        });
    }

    /// Holds the next datagrams until the node's current state has been stored.
    pub fn hold_datagrams_until_stored(&mut self) {
        self.announced_commit = self.next_commit();
    }

    /// Records that the node is leaving gracefully. From then on, changes to other members are not stored,
    /// because a rejoin after a restart needs the members from before the leave.
    pub fn begin_leave(&mut self) {
        self.is_leaving = true;
    }

    /// Drops the held messages for which `stays` returns false.
    pub fn retain(&mut self, stays: impl Fn(&Effect) -> bool) {
        for queue in [&mut self.datagrams, &mut self.streams] {
            queue.retain(|held| stays(&held.item));
        }
    }

    /// Returns true if a reply on this stream is being held.
    pub fn holds_reply(&self, stream: StreamId) -> bool {
        let is_it = |held: &Held<Effect>| matches!(held.item, Effect::Reply { id, .. } if id == stream);
        self.streams.iter().any(is_it)
    }

    /// Returns true if the disk keeps up and every clock value that was sent is stored, so a restart cannot
    /// lose one.
    pub fn are_sent_clocks_stored(&self) -> bool {
        self.has_store
            && self.disk == DiskState::KeepsUp
            && self.last_exposed_commit <= self.last_stored_commit
    }

    /// The time when [`OutputHold::observe`] must be called again.
    pub fn deadline(&self) -> Option<Time> {
        let can_commit = self.has_store && self.disk != DiskState::Fails;
        let commit = if can_commit { self.deferred.due() } else { None };
        commit.into_iter().chain(self.hold_deadline()).min()
    }

    /// The time when the oldest held entry will have waited for [`HOLD_MAX`].
    fn hold_deadline(&self) -> Option<Time> {
        let firsts = [
            self.datagrams.front().map(|held| held.since),
            self.streams.front().map(|held| held.since),
            self.commands.front().map(|held| held.since),
        ];
        firsts.into_iter().flatten().min().map(|since| since + HOLD_MAX)
    }

    /// The number of held datagrams, stream messages and commands.
    pub fn held_count(&self) -> usize {
        self.datagrams.len() + self.streams.len() + self.commands.len()
    }

    /// The number of the commit that covers the node's current state: the last one if nothing has changed
    /// since.
    fn next_commit(&self) -> u64 {
        let is_open = self.has_uncommitted_records
            || self.is_recording_full_state
            || self.is_leaving != self.is_leave_committed;
        self.marks_commit.max(self.last_commit + u64::from(is_open))
    }

    /// The highest commit that any held entry waits for.
    fn last_awaited_commit(&self) -> u64 {
        let lasts = [
            self.datagrams.back().map(|held| held.commit),
            self.streams.back().map(|held| held.commit),
            self.commands.back().map(|held| held.commit),
        ];
        lasts.into_iter().flatten().max().unwrap_or(0)
    }

    /// Adds a record to the next commit if the store needs it. Returns the record unless it is dropped or deferred.
    fn filter_record(&mut self, record: Record) -> Option<Record> {
        let of_member = matches!(record, Record::Member(_) | Record::ForgetMember(_));
        let is_deferred = of_member && !self.is_recording_full_state;
        if self.disk == DiskState::Fails || (is_deferred && self.is_leaving) {
            return None;
        }
        self.has_uncommitted_records = true;
        if is_deferred {
            self.deferred.push(self.now, record);
            return None;
        }
        self.deferred.commit_now(self.now);
        Some(record)
    }

    /// Gives up waiting for a slow disk: releases all held output, and holds none until the disk has caught
    /// up.
    fn give_up_on_slow_disk(&mut self) {
        self.disk = DiskState::Behind(self.next_commit());
        self.deferred.commit_now(self.now);
        self.release_all();
        let is_due = |last: Time| self.now.since(last) >= SLOW_DISK_WARNING_INTERVAL;
        if self.last_warning.is_none_or(is_due) {
            self.last_warning = Some(self.now);
            warn!(target: "memberlist", "the snapshot's disk is slow: sending messages before their clocks are stored");
        }
    }

    fn release_all(&mut self) {
        let effects = self.datagrams.drain(..).chain(self.streams.drain(..));
        self.released.extend(effects.map(|held| held.item));
        self.released
            .extend(self.commands.drain(..).map(|held| done(held.item)));
    }
}

fn done(id: CommandId) -> Effect {
    Effect::Answer {
        id,
        answer: Answer::Done,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::node::ExchangeId;
    use crate::node::deferred::{DEFERRED_RECORDS_MAX, MIN_STORED_PEERS};

    /// An output hold, and the clocks of a minimal node that feeds it.
    struct Fixture {
        hold: OutputHold,
        now: Time,
        clock: u64,
        announced: u64,
        member_clock: u64,
        live: usize,
        /// The last commit.
        commit: Commit,
    }

    impl Fixture {
        fn new() -> Self {
            Fixture {
                hold: OutputHold::new(true, Marks::default(), Time::ZERO),
                now: Time::ZERO,
                clock: 0,
                announced: 0,
                member_clock: 0,
                live: 1,
                commit: Commit::default(),
            }
        }

        /// Passes the effects of one input through the hold. Returns a short description of each one that
        /// comes out.
        fn step(&mut self, effects: Vec<Effect>) -> Vec<String> {
            let event = |event| Marks {
                event,
                ..Marks::default()
            };
            let marks = Marks {
                member: self.member_clock,
                ..event(self.clock)
            };
            self.hold
                .observe(self.now, marks, event(self.announced), self.live);
            let mut out = Vec::new();
            for effect in effects {
                out.extend(self.hold.filter_effect(effect));
            }
            out.splice(0..0, std::iter::from_fn(|| self.hold.poll_released()));
            out.extend(std::iter::from_fn(|| self.hold.poll_commit()));
            let mut shown = Vec::new();
            for effect in out {
                match effect {
                    Effect::Commit(commit) => self.commit = commit,
                    Effect::Send { plain, .. } => shown.push(String::from_utf8(plain).unwrap()),
                    Effect::Reply { id, .. } => shown.push(format!("reply {}", id.0)),
                    Effect::Exchange { id, .. } => shown.push(format!("dial {}", id.0)),
                    Effect::Answer { id, .. } => shown.push(format!("done {}", id.0)),
                    Effect::Record(_) => shown.push("record".to_owned()),
                    other => panic!("{other:?}"),
                }
            }
            shown
        }

        /// Sends a datagram with a new clock value of this node.
        fn broadcast(&mut self, text: &str) -> Vec<String> {
            self.clock += 1;
            self.announced = self.clock;
            self.step(vec![send(text)])
        }

        fn receive_and_forward(&mut self) -> Vec<String> {
            self.clock += 1;
            self.step(vec![send("heard")])
        }

        fn handle_store(&mut self, news: StoreNews) -> Vec<String> {
            self.hold.handle_store(news);
            self.step(Vec::new())
        }

        fn settle(&mut self, id: u64) -> Vec<String> {
            self.hold.complete_when_stored(CommandId(id));
            self.step(Vec::new())
        }

        fn pass_time(&mut self, ms: u64) -> Vec<String> {
            self.now += Duration::from_millis(ms);
            self.step(Vec::new())
        }
    }

    fn send(text: &str) -> Effect {
        Effect::Send {
            to: ([127, 0, 0, 1], 1).into(),
            plain: text.into(),
            crc: false,
        }
    }

    fn reply(id: u64) -> Effect {
        Effect::Reply {
            id: StreamId(id),
            plain: Vec::new(),
        }
    }

    fn dial(id: u64) -> Effect {
        Effect::Exchange {
            id: ExchangeId(id),
            to: ([127, 0, 0, 1], 1).into(),
            plain: Vec::new(),
            expect_reply: true,
            timeout: Duration::ZERO,
        }
    }

    fn forget_member(name: &str) -> Effect {
        Effect::Record(Record::ForgetMember(name.into()))
    }

    const NOTHING: [&str; 0] = [];

    /// A node that has just stored the members of a large cluster, so that it defers further member changes.
    fn in_large_cluster() -> Fixture {
        let mut scene = Fixture::new();
        scene.live = 400;
        assert_eq!(scene.step(vec![forget_member("first")]), ["record"]);
        scene.handle_store(StoreNews::Stored(1));
        scene
    }

    #[test]
    fn changes_to_other_members_share_one_commit_within_five_seconds() {
        let mut scene = in_large_cluster();
        for name in ["a", "b", "c", "d", "e"] {
            scene.member_clock += 1;
            assert_eq!(scene.step(vec![forget_member(name)]), NOTHING);
            assert_eq!(scene.pass_time(999), NOTHING);
        }
        assert_eq!(scene.hold.deadline(), Some(Time::ZERO + Duration::from_secs(5)));
        assert_eq!(scene.pass_time(5), ["record"; 5]);
        assert_eq!((scene.commit.number, scene.commit.marks.member), (2, 5));
        assert_eq!(scene.hold.deadline(), None);
    }

    #[test]
    fn deferred_member_records_are_included_in_any_urgent_commit() {
        let causes: [fn(&mut Fixture) -> Vec<String>; 6] = [
            |scene| scene.broadcast("own"),
            Fixture::receive_and_forward,
            |scene| scene.settle(1),
            |scene| scene.step(vec![reply(1)]),
            |scene| scene.step(vec![Effect::Record(Record::Query((1, 1)))]),
            |scene| {
                scene.hold.begin_leave();
                scene.step(Vec::new())
            },
        ];
        for cause in causes {
            let mut scene = in_large_cluster();
            scene.member_clock += 1;
            assert_eq!(scene.step(vec![forget_member("a")]), NOTHING);
            assert_eq!(cause(&mut scene).last().unwrap(), "record");
            assert_eq!((scene.commit.number, scene.commit.marks.member), (2, 1));
        }
    }

    #[test]
    fn a_member_lamport_time_sent_before_a_slow_disk_has_stored_it_is_committed_immediately() {
        let mut scene = in_large_cluster();
        scene.broadcast("own");
        assert_eq!(scene.pass_time(250), ["own"]);
        scene.member_clock += 1;
        assert_eq!(scene.step(vec![reply(1)]), ["reply 1"]);
        assert_eq!((scene.commit.number, scene.commit.marks.member), (3, 1));
        scene.handle_store(StoreNews::Stored(2));
        assert!(!scene.hold.are_sent_clocks_stored());
        scene.handle_store(StoreNews::Stored(3));
        assert!(scene.hold.are_sent_clocks_stored());
    }

    #[test]
    fn a_node_with_few_stored_peers_commits_new_members_at_once() {
        let mut scene = in_large_cluster();
        scene.live = MIN_STORED_PEERS;
        assert_eq!(scene.step(vec![forget_member("most")]), NOTHING);
        assert_eq!(scene.pass_time(5000), ["record"]);
        scene.live = 400;
        assert_eq!(scene.step(vec![forget_member("new")]), ["record"]);
    }

    #[test]
    fn deferred_records_are_bounded() {
        let mut scene = in_large_cluster();
        let records = (1..DEFERRED_RECORDS_MAX).map(|_| forget_member("a"));
        assert_eq!(scene.step(records.collect()), NOTHING);
        assert_eq!(scene.step(vec![forget_member("b")]).len(), DEFERRED_RECORDS_MAX);
    }

    #[test]
    fn a_rebuilt_store_gets_no_deferred_records_from_before_the_failure() {
        let mut scene = in_large_cluster();
        scene.step(vec![forget_member("outdated")]);
        scene.handle_store(StoreNews::Fails);
        assert_eq!(scene.hold.deadline(), None);
        scene.hold.handle_store(StoreNews::WantsEverything);
        assert_eq!(scene.step(vec![forget_member("current")]), ["record"]);
        assert_eq!(scene.commit.number, 2);
    }

    #[test]
    fn datagrams_wait_in_order_only_for_locally_broadcast_lamport_times_to_be_persisted() {
        let mut scene = Fixture::new();
        for (text, number) in [("one", 1), ("two", 2), ("three", 3)] {
            assert_eq!(scene.broadcast(text), NOTHING);
            assert!(scene.commit.hurry, "somebody waits, and the store is told");
            assert_eq!((scene.commit.number, scene.commit.marks.event), (number, number));
        }
        assert_eq!(scene.handle_store(StoreNews::Stored(1)), ["one"]);
        assert_eq!(scene.handle_store(StoreNews::Stored(3)), ["two", "three"]);
        assert_eq!(scene.receive_and_forward(), ["heard"], "others have said it");
        assert!(!scene.commit.hurry, "nobody waits");
        assert!(scene.hold.are_sent_clocks_stored());
    }

    #[test]
    fn stream_messages_wait_until_received_lamport_times_are_persisted_too() {
        let mut scene = Fixture::new();
        assert_eq!(scene.receive_and_forward(), ["heard"]);
        let told = scene.commit;
        assert_eq!((told.number, told.hurry), (1, false));
        assert_eq!(scene.step(vec![reply(7), dial(8), send("more")]), ["more"]);
        assert!(scene.hold.holds_reply(StreamId(7)) && !scene.hold.holds_reply(StreamId(8)));
        let hurry = true;
        assert_eq!(scene.commit, Commit { hurry, ..told }, "it was not urgent before");
        assert_eq!(scene.handle_store(StoreNews::Stored(1)), ["reply 7", "dial 8"]);
        assert!(!scene.hold.holds_reply(StreamId(7)));
        assert_eq!(scene.step(vec![reply(9)]), ["reply 9"]);
    }

    /// Otherwise `fyrd info` could report a failed member before that failure is on the disk.
    #[test]
    fn the_settle_command_waits_until_records_are_persisted_even_if_no_lamport_clock_changed() {
        let mut scene = Fixture::new();
        assert_eq!(scene.step(vec![forget_member("somebody")]), ["record"]);
        assert_eq!(scene.settle(1), NOTHING);
        assert!(scene.commit.hurry);
        assert_eq!(scene.handle_store(StoreNews::Stored(1)), ["done 1"]);
        assert_eq!(scene.settle(2), ["done 2"], "nothing is new");
    }

    /// A hanging disk reports nothing, so only a timer can end the wait.
    #[test]
    fn the_settle_command_times_out_without_further_input() {
        let mut scene = Fixture::new();
        scene.step(vec![forget_member("somebody")]);
        assert_eq!(scene.settle(1), NOTHING);
        assert_eq!(scene.hold.deadline(), Some(Time::ZERO + HOLD_MAX));
        assert_eq!(scene.pass_time(249), NOTHING);
        assert_eq!(scene.pass_time(1), ["done 1"]);
        assert_eq!(scene.settle(2), ["done 2"], "and once only");
    }

    #[test]
    fn after_a_disk_timeout_output_is_not_delayed_again_until_the_disk_catches_up() {
        let mut scene = Fixture::new();
        scene.broadcast("one");
        assert_eq!(scene.pass_time(250), ["one"]);
        assert!(!scene.hold.are_sent_clocks_stored());
        // The disk is still behind, so output that would normally be held goes out at once.
        assert_eq!(scene.broadcast("two"), ["two"]);
        assert_eq!(scene.step(vec![reply(1)]), ["reply 1"]);
        assert_eq!(scene.settle(1), ["done 1"]);
        scene.handle_store(StoreNews::Stored(1));
        assert_eq!(
            scene.step(vec![reply(2)]),
            NOTHING,
            "it has caught up, and counts again"
        );
        assert_eq!(scene.handle_store(StoreNews::Stored(2)), ["reply 2"]);
        assert_eq!(scene.broadcast("three"), NOTHING);
        let told = scene.hold.last_warning;
        assert_eq!(scene.pass_time(250), ["three"]);
        assert_eq!(scene.hold.last_warning, told, "users are told once in a while");
    }

    #[test]
    fn output_is_not_delayed_while_the_store_is_failing() {
        let mut scene = Fixture::new();
        scene.broadcast("one");
        assert_eq!(scene.step(vec![reply(1)]), NOTHING);
        assert_eq!(scene.handle_store(StoreNews::Fails), ["one", "reply 1"]);
        let last = scene.commit;
        assert_eq!(scene.broadcast("two"), ["two"]);
        assert_eq!(
            scene.step(vec![forget_member("somebody")]),
            NOTHING,
            "nobody would keep it"
        );
        assert_eq!(scene.settle(1), ["done 1"]);
        assert_eq!(scene.commit, last);
        // The store works again, but has not stored the clocks that were sent meanwhile.
        scene.handle_store(StoreNews::WantsEverything);
        assert_eq!(scene.commit.number, 2);
        assert_eq!(scene.broadcast("three"), ["three"]);
        assert!(!scene.hold.are_sent_clocks_stored());
        assert_eq!(scene.handle_store(StoreNews::Stored(2)), NOTHING);
        assert!(
            !scene.hold.are_sent_clocks_stored(),
            "the clock of the third is not stored yet"
        );
        assert_eq!(scene.broadcast("four"), NOTHING);
        assert_eq!(scene.handle_store(StoreNews::Stored(4)), ["four"]);
        assert!(scene.hold.are_sent_clocks_stored());
    }

    #[test]
    fn a_rebuilt_store_gets_the_full_state_in_one_commit() {
        let mut scene = Fixture::new();
        scene.broadcast("one");
        scene.handle_store(StoreNews::Stored(1));
        scene.hold.handle_store(StoreNews::WantsEverything);
        assert_eq!(scene.step(vec![forget_member("everybody")]), ["record"]);
        assert_eq!((scene.commit.number, scene.commit.marks.event), (2, 1));
        assert_eq!(scene.step(Vec::new()), NOTHING);
        assert_eq!(scene.commit.number, 2);
    }

    #[test]
    fn member_changes_are_not_recorded_after_a_leave() {
        let mut scene = Fixture::new();
        scene.hold.begin_leave();
        assert_eq!(scene.step(vec![forget_member("b")]), NOTHING);
        let left = scene.commit;
        assert!(
            (left.number, left.left, left.hurry) == (1, true, true),
            "{left:?}"
        );
        let query = Effect::Record(Record::Query((1, 1)));
        assert_eq!(scene.step(vec![query, forget_member("c")]), ["record"]);
        assert!(scene.commit.number == 2 && scene.commit.left);
        // A rebuilt store still gets the members, because the node may rejoin them after a restart.
        scene.hold.handle_store(StoreNews::WantsEverything);
        assert_eq!(scene.step(vec![forget_member("c")]), ["record"]);
        assert!(scene.commit.left);
    }

    /// Under steady load some output is always held. That must not be mistaken for a slow disk.
    #[test]
    fn the_timeout_for_waiting_on_the_disk_runs_separately_for_each_output() {
        let mut scene = Fixture::new();
        scene.broadcast("one");
        scene.pass_time(200);
        scene.broadcast("two");
        scene.handle_store(StoreNews::Stored(1));
        assert_eq!(scene.pass_time(100), NOTHING);
        assert_eq!(
            scene.hold.deadline(),
            Some(Time::ZERO + Duration::from_millis(450))
        );
        assert_eq!(scene.pass_time(150), ["two"]);
        assert_eq!(scene.hold.deadline(), None);
    }

    #[test]
    fn all_output_waiting_for_the_disk_is_sent_when_the_queue_limit_is_exceeded() {
        let mut scene = Fixture::new();
        scene.broadcast("first");
        for _ in 1..HELD_OUTPUT {
            assert_eq!(scene.step(vec![send("more")]), NOTHING);
        }
        assert_eq!(scene.hold.held_count(), HELD_OUTPUT);
        let all = scene.step(vec![send("last")]);
        assert_eq!(
            (all.len(), &*all[0], &*all[HELD_OUTPUT]),
            (HELD_OUTPUT + 1, "first", "last")
        );
        assert_eq!(scene.broadcast("next"), ["next"]);
    }

    #[test]
    fn without_a_store_output_is_not_delayed_and_no_commit_is_emitted() {
        let mut scene = Fixture::new();
        scene.hold = OutputHold::new(false, Marks::default(), Time::ZERO);
        assert_eq!(scene.broadcast("one"), ["one"]);
        assert_eq!(scene.settle(1), ["done 1"]);
        assert_eq!(scene.commit, Commit::default());
    }

    #[test]
    fn a_member_clock_that_this_node_has_broadcast_is_committed_at_once() {
        let mut scene = in_large_cluster();
        let marks = Marks {
            member: 1,
            ..Marks::default()
        };
        scene.hold.observe(scene.now, marks, marks, scene.live);
        assert!(matches!(scene.hold.poll_commit(), Some(Effect::Commit(commit)) if commit.marks == marks));
    }

    #[test]
    fn output_bypasses_a_slow_disk_until_it_has_stored_everything_from_before_the_timeout() {
        let mut scene = in_large_cluster();
        scene.broadcast("one");
        scene.step(vec![forget_member("deferred")]);
        assert_eq!(scene.pass_time(250), ["one", "record"]);
        scene.handle_store(StoreNews::Stored(2));
        assert_eq!(scene.broadcast("two"), ["two"]);
        scene.step(vec![forget_member("deferred")]);
        assert_eq!(scene.settle(1), ["done 1", "record"]);
    }

    #[test]
    fn a_restarted_store_releases_all_delayed_output_and_gets_a_commit_even_without_records() {
        let mut scene = in_large_cluster();
        scene.broadcast("one");
        assert_eq!(scene.handle_store(StoreNews::WantsEverything), ["one"]);
        assert_eq!(scene.commit.number, 3);
    }

    #[test]
    fn neither_a_failed_store_nor_a_missing_one_counts_as_durable() {
        let mut scene = in_large_cluster();
        scene.handle_store(StoreNews::Fails);
        assert_eq!(scene.step(vec![Effect::Record(Record::Query((1, 1)))]), NOTHING);
        assert!(!scene.hold.are_sent_clocks_stored());
        assert!(!OutputHold::new(false, Marks::default(), Time::ZERO).are_sent_clocks_stored());
    }
}
