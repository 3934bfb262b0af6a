//! Holds back output until the clocks in it are on disk, so that after a crash no clock is lower than the value that
//! peers have seen.
//!
//! After a restart, a node must continue above all clocks that it has shown to other members. The node could
//! store higher clocks in advance, but then a crash would leave a gap. Members that join through the
//! restarted node ignore events older than its clock, so they would lose every event within the gap. Gaps
//! would also use up the window in which repeated events are recognised. So the node stores its exact clocks,
//! and messages that show them wait for the disk. Such waits are rare and short: datagrams wait only for
//! clocks that this node itself has broadcast, and streams (push/pulls) also for clocks that this node has
//! received.
//!
//! The node gives its store numbered commits, from 1. A commit closes the records since the last commit, and
//! carries the clocks of that moment. Each output that waits has the number of the commit that it needs. A
//! disk that is slow or fails delays the output only once, for [`HOLD_MAX`].

use std::collections::VecDeque;
use std::time::Duration;

use tracing::warn;

use super::deferred::Deferred;
use super::{CommandId, Effect, StoreNews, StreamId};
use crate::outbox::Outbox;
use crate::serf::Answer;
use crate::serf::memory::{Commit, Marks, Record};
use crate::time::Time;

/// The longest time for which output waits for the disk. This is well below a probe's timeout, so that a slow
/// disk does not make this node look failed.
const HOLD_MAX: Duration = Duration::from_millis(250);

/// The number of datagrams and stream messages that may wait for the disk. If there are more, all are sent at
/// once.
pub const HELD_OUTPUT: usize = 4096;

/// The shortest time between two warnings about a slow disk.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Decides which output waits for the store, and when the store gets a commit.
#[derive(Debug)]
pub(super) struct Hold {
    /// True if the node has a store. Without a store no output waits, and there are no commits.
    has_store: bool,
    now: Time,
    /// The number of the last commit.
    commit: u64,
    /// The current clocks, and the number of the commit that stores them: the last commit or the next.
    marks: Marks,
    marks_in: u64,
    /// The highest clocks that this node has broadcast, and the number of the commit that stores them.
    announced: Marks,
    announced_in: u64,
    /// True if anything was recorded since the last commit.
    recorded: bool,
    deferred: Deferred,
    /// The number of live members.
    live: usize,
    /// True if the node is recording its whole state again, and not only changes.
    everything: bool,
    /// True if this node is leaving.
    leaves: bool,
    /// True if a commit has told the store that this node is leaving.
    leave_told: bool,
    /// The store was asked to hurry with all commits up to this number.
    hurried: u64,
    /// All commits up to this number are on the disk.
    stored: u64,
    /// The last commit with clocks that output has shown without waiting, because the disk was slow.
    shown_in: u64,
    disk: Disk,
    datagrams: VecDeque<Held<Effect>>,
    streams: VecDeque<Held<Effect>>,
    /// The commands that are answered once the store has everything.
    commands: VecDeque<Held<CommandId>>,
    /// Output that no longer waits, for the driver to carry out.
    free: Outbox<Effect>,
    last_warning: Option<Time>,
}

/// The state of the disk. Output waits only for a disk that keeps up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disk {
    KeepsUp,
    /// The disk was too slow. Output does not wait until the disk has stored this commit.
    Behind(u64),
    /// The store records nothing. Once it works again, it asks for everything.
    Fails,
}

/// Something that waits for a commit: the commit's number, and the time when the wait began.
#[derive(Debug)]
struct Held<T> {
    needs: u64,
    since: Time,
    what: T,
}

impl Hold {
    /// Starts with the clocks `stored`, which the store has.
    pub fn new(has_store: bool, stored: Marks, now: Time) -> Self {
        Hold {
            has_store,
            now,
            commit: 0,
            marks: stored,
            marks_in: 0,
            announced: Marks::default(),
            announced_in: 0,
            recorded: false,
            deferred: Deferred::default(),
            live: 0,
            everything: false,
            leaves: false,
            leave_told: false,
            hurried: 0,
            stored: 0,
            shown_in: 0,
            disk: Disk::KeepsUp,
            datagrams: VecDeque::new(),
            streams: VecDeque::new(),
            commands: VecDeque::new(),
            free: Outbox::default(),
            last_warning: None,
        }
    }

    /// Notes the time, the clocks and the number of live members after an input. Call this before the effects of the
    /// input go through [`Hold::pass`].
    pub fn observe(&mut self, now: Time, marks: Marks, announced: Marks, live: usize) {
        self.now = now;
        self.live = live;
        if marks != self.marks {
            self.deferred.note_marks(now, self.marks, marks);
            self.marks = marks;
            self.marks_in = self.commit + 1;
        }
        if announced != self.announced {
            self.announced = announced;
            self.announced_in = self.marks_in;
            self.deferred.note_urgent(now);
        }
        if self.hold_deadline().is_some_and(|deadline| deadline <= now) {
            self.end_hold();
        }
    }

    /// Decides about one effect. An effect that need not wait is returned, to be carried out at once. A
    /// record that the store does not need is dropped, and one about another member comes with its commit.
    pub fn pass(&mut self, effect: Effect) -> Option<Effect> {
        let (queue, needs) = match effect {
            Effect::Record(record) => return self.pass_record(record).map(Effect::Record),
            Effect::Send { .. } => (&mut self.datagrams, self.announced_in),
            Effect::Exchange { .. } | Effect::Reply { .. } => (&mut self.streams, self.marks_in),
            _ => return Some(effect),
        };
        if !self.has_store || needs <= self.stored {
            return Some(effect);
        }
        if self.disk != Disk::KeepsUp {
            // A clock that peers have seen must not wait with the changes to other members.
            self.deferred.note_urgent(self.now);
            self.shown_in = self.shown_in.max(needs);
            return Some(effect);
        }
        queue.push_back(Held {
            needs,
            since: self.now,
            what: effect,
        });
        if self.waiting() > HELD_OUTPUT {
            self.end_hold();
        }
        None
    }

    /// Takes back messages that have passed before, and have waited for something else since.
    pub fn resume(&mut self, messages: Vec<Effect>) {
        self.free.extend(messages);
    }

    /// The next output that no longer waits.
    pub fn poll_free(&mut self) -> Option<Effect> {
        self.free.pop_front()
    }

    /// The next commit for the store, preceded by its deferred records. Call this after all effects have gone through
    /// [`Hold::pass`].
    ///
    /// A commit closes the records since the last commit. Without new records, a commit only asks the store
    /// to hurry, because output has begun to wait for an earlier commit.
    pub fn poll_commit(&mut self) -> Option<Effect> {
        if !self.has_store || self.disk == Disk::Fails {
            return None;
        }
        let hurry = self.awaited() > self.hurried || self.leaves != self.leave_told;
        if !hurry && self.deferred.due().is_none_or(|due| due > self.now) {
            return None;
        }
        if let Some(record) = self.deferred.pop() {
            return Some(Effect::Record(record));
        }
        self.deferred.note_commit(self.live);
        if !hurry && self.next_commit() == self.commit {
            return None;
        }
        self.commit = self.next_commit();
        if hurry {
            self.hurried = self.commit;
        }
        self.recorded = false;
        self.everything = false;
        self.leave_told = self.leaves;
        Some(Effect::Commit(Commit {
            number: self.commit,
            marks: self.marks,
            left: self.leaves,
            hurry,
        }))
    }

    /// Handles an update from the store. On [`StoreNews::WantsEverything`], the caller must record the node's whole
    /// state.
    pub fn handle_store(&mut self, news: StoreNews) {
        match news {
            StoreNews::Stored(commit) => {
                self.stored = self.stored.max(commit);
                if matches!(self.disk, Disk::Behind(until) if until <= self.stored) {
                    self.disk = Disk::KeepsUp;
                }
                let stored = self.stored;
                for queue in [&mut self.datagrams, &mut self.streams] {
                    while let Some(held) = queue.pop_front_if(|held| held.needs <= stored) {
                        self.free.push_back(held.what);
                    }
                }
                while let Some(held) = self.commands.pop_front_if(|held| held.needs <= stored) {
                    self.free.push_back(done(held.what));
                }
            }
            StoreNews::Fails => {
                self.disk = Disk::Fails;
                self.release_all();
            }
            StoreNews::WantsEverything => {
                self.everything = true;
                self.deferred = Deferred::default();
                self.deferred.note_urgent(self.now);
                self.disk = Disk::Behind(self.next_commit());
                self.release_all();
            }
        }
    }

    /// Answers this command once the store has everything that the node knows at this time. If output does
    /// not have to wait, the command is answered at once.
    pub fn settle(&mut self, command: CommandId) {
        let needs = self.next_commit();
        self.deferred.note_urgent(self.now);
        if !self.has_store || self.disk != Disk::KeepsUp || needs <= self.stored {
            self.free.push_back(done(command));
            return;
        }
        self.commands.push_back(Held {
            needs,
            since: self.now,
            what: command,
        });
    }

    /// Makes the next datagrams wait until the store has everything that the node knows at this time.
    pub fn await_store(&mut self) {
        self.announced_in = self.next_commit();
    }

    /// Notes that the node leaves for good. From then on, changes of other members are not recorded. If the
    /// node rejoins after a restart, it needs the members that it had before the leave.
    pub fn leave(&mut self) {
        self.leaves = true;
    }

    /// Drops the waiting messages for which `stays` returns false.
    pub fn retain(&mut self, stays: impl Fn(&Effect) -> bool) {
        for queue in [&mut self.datagrams, &mut self.streams] {
            queue.retain(|held| stays(&held.what));
        }
    }

    /// Returns true if a reply on this stream is waiting.
    pub fn holds_reply(&self, stream: StreamId) -> bool {
        let is_it = |held: &Held<Effect>| matches!(held.what, Effect::Reply { id, .. } if id == stream);
        self.streams.iter().any(is_it)
    }

    /// Returns true if output waits for the store. Then everything that was sent is in the store, and so
    /// holds after a restart.
    pub fn vouches(&self) -> bool {
        self.has_store && self.disk == Disk::KeepsUp && self.shown_in <= self.stored
    }

    /// The time when [`Hold::observe`] must be called again.
    pub fn deadline(&self) -> Option<Time> {
        let can_commit = self.has_store && self.disk != Disk::Fails;
        let commit = if can_commit { self.deferred.due() } else { None };
        commit.into_iter().chain(self.hold_deadline()).min()
    }

    /// The time when the oldest waiting entry has waited for [`HOLD_MAX`].
    fn hold_deadline(&self) -> Option<Time> {
        let firsts = [
            self.datagrams.front().map(|held| held.since),
            self.streams.front().map(|held| held.since),
            self.commands.front().map(|held| held.since),
        ];
        firsts.into_iter().flatten().min().map(|since| since + HOLD_MAX)
    }

    /// The number of entries that wait.
    pub fn waiting(&self) -> usize {
        self.datagrams.len() + self.streams.len() + self.commands.len()
    }

    /// The number of the commit that will store everything that the node knows at this time.
    fn next_commit(&self) -> u64 {
        let is_open = self.recorded || self.everything || self.leaves != self.leave_told;
        self.marks_in.max(self.commit + u64::from(is_open))
    }

    /// The last commit that any entry waits for.
    fn awaited(&self) -> u64 {
        let lasts = [
            self.datagrams.back().map(|held| held.needs),
            self.streams.back().map(|held| held.needs),
            self.commands.back().map(|held| held.needs),
        ];
        lasts.into_iter().flatten().max().unwrap_or(0)
    }

    /// Adds a record to the next commit if the store needs it. Returns the record unless it is dropped or deferred.
    fn pass_record(&mut self, record: Record) -> Option<Record> {
        let of_member = matches!(record, Record::Member(_) | Record::ForgetMember(_));
        let is_deferred = of_member && !self.everything;
        if self.disk == Disk::Fails || (is_deferred && self.leaves) {
            return None;
        }
        self.recorded = true;
        if is_deferred {
            self.deferred.push(self.now, record);
            return None;
        }
        self.deferred.note_urgent(self.now);
        Some(record)
    }

    fn end_hold(&mut self) {
        self.disk = Disk::Behind(self.next_commit());
        self.deferred.note_urgent(self.now);
        self.release_all();
        let is_due = |last: Time| self.now.since(last) >= WARNING_INTERVAL;
        if self.last_warning.is_none_or(is_due) {
            self.last_warning = Some(self.now);
            warn!(target: "memberlist", "the snapshot's disk is slow: sending messages before their clocks are stored");
        }
    }

    fn release_all(&mut self) {
        let effects = self.datagrams.drain(..).chain(self.streams.drain(..));
        self.free.extend(effects.map(|held| held.what));
        self.free
            .extend(self.commands.drain(..).map(|held| done(held.what)));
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
    use crate::node::deferred::{DEFERRED_RECORDS, FIRST_PEERS};

    /// A node with an event clock and nothing else, and the hold behind it.
    struct Scene {
        hold: Hold,
        now: Time,
        clock: u64,
        announced: u64,
        member_clock: u64,
        live: usize,
        /// The last commit.
        commit: Commit,
    }

    impl Scene {
        fn new() -> Self {
            Scene {
                hold: Hold::new(true, Marks::default(), Time::ZERO),
                now: Time::ZERO,
                clock: 0,
                announced: 0,
                member_clock: 0,
                live: 1,
                commit: Commit::default(),
            }
        }

        /// What comes out after an input that has brought these effects about, in short.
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
                out.extend(self.hold.pass(effect));
            }
            out.splice(0..0, std::iter::from_fn(|| self.hold.poll_free()));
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

        fn say(&mut self, text: &str) -> Vec<String> {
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
            self.hold.settle(CommandId(id));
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

    fn forget(name: &str) -> Effect {
        Effect::Record(Record::ForgetMember(name.into()))
    }

    const NOTHING: [&str; 0] = [];

    /// A node that has just stored the members of a large cluster.
    fn joined() -> Scene {
        let mut scene = Scene::new();
        scene.live = 400;
        assert_eq!(scene.step(vec![forget("first")]), ["record"]);
        scene.handle_store(StoreNews::Stored(1));
        scene
    }

    #[test]
    fn changes_to_other_members_share_one_commit_within_five_seconds() {
        let mut scene = joined();
        for name in ["a", "b", "c", "d", "e"] {
            scene.member_clock += 1;
            assert_eq!(scene.step(vec![forget(name)]), NOTHING);
            assert_eq!(scene.pass_time(999), NOTHING);
        }
        assert_eq!(scene.hold.deadline(), Some(Time::ZERO + Duration::from_secs(5)));
        assert_eq!(scene.pass_time(5), ["record"; 5]);
        assert_eq!((scene.commit.number, scene.commit.marks.member), (2, 5));
        assert_eq!(scene.hold.deadline(), None);
    }

    #[test]
    fn deferred_members_go_with_any_commit_that_cannot_wait() {
        let causes: [fn(&mut Scene) -> Vec<String>; 6] = [
            |scene| scene.say("own"),
            Scene::receive_and_forward,
            |scene| scene.settle(1),
            |scene| scene.step(vec![reply(1)]),
            |scene| scene.step(vec![Effect::Record(Record::Query((1, 1)))]),
            |scene| {
                scene.hold.leave();
                scene.step(Vec::new())
            },
        ];
        for cause in causes {
            let mut scene = joined();
            scene.member_clock += 1;
            assert_eq!(scene.step(vec![forget("a")]), NOTHING);
            assert_eq!(cause(&mut scene).last().unwrap(), "record");
            assert_eq!((scene.commit.number, scene.commit.marks.member), (2, 1));
        }
    }

    #[test]
    fn a_member_clock_that_was_shown_past_a_slow_disk_is_committed_at_once() {
        let mut scene = joined();
        scene.say("own");
        assert_eq!(scene.pass_time(250), ["own"]);
        scene.member_clock += 1;
        assert_eq!(scene.step(vec![reply(1)]), ["reply 1"]);
        assert_eq!((scene.commit.number, scene.commit.marks.member), (3, 1));
        scene.handle_store(StoreNews::Stored(2));
        assert!(!scene.hold.vouches());
        scene.handle_store(StoreNews::Stored(3));
        assert!(scene.hold.vouches());
    }

    #[test]
    fn a_node_that_has_lost_its_peers_stores_new_ones_at_once() {
        let mut scene = joined();
        scene.live = FIRST_PEERS;
        assert_eq!(scene.step(vec![forget("most")]), NOTHING);
        assert_eq!(scene.pass_time(5000), ["record"]);
        scene.live = 400;
        assert_eq!(scene.step(vec![forget("new")]), ["record"]);
    }

    #[test]
    fn deferred_records_are_bounded() {
        let mut scene = joined();
        let records = (1..DEFERRED_RECORDS).map(|_| forget("a"));
        assert_eq!(scene.step(records.collect()), NOTHING);
        assert_eq!(scene.step(vec![forget("b")]).len(), DEFERRED_RECORDS);
    }

    #[test]
    fn a_new_store_gets_no_record_from_before_the_failure() {
        let mut scene = joined();
        scene.step(vec![forget("outdated")]);
        scene.handle_store(StoreNews::Fails);
        assert_eq!(scene.hold.deadline(), None);
        scene.hold.handle_store(StoreNews::WantsEverything);
        assert_eq!(scene.step(vec![forget("current")]), ["record"]);
        assert_eq!(scene.commit.number, 2);
    }

    #[test]
    fn datagrams_wait_for_what_this_node_has_said_and_go_in_order() {
        let mut scene = Scene::new();
        for (text, number) in [("one", 1), ("two", 2), ("three", 3)] {
            assert_eq!(scene.say(text), NOTHING);
            assert!(scene.commit.hurry, "somebody waits, and the store is told");
            assert_eq!((scene.commit.number, scene.commit.marks.event), (number, number));
        }
        assert_eq!(scene.handle_store(StoreNews::Stored(1)), ["one"]);
        assert_eq!(scene.handle_store(StoreNews::Stored(3)), ["two", "three"]);
        assert_eq!(scene.receive_and_forward(), ["heard"], "others have said it");
        assert!(!scene.commit.hurry, "nobody waits");
        assert!(scene.hold.vouches());
    }

    #[test]
    fn replies_and_dialled_streams_wait_for_what_was_heard_as_well() {
        let mut scene = Scene::new();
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

    /// A member that failed was on the disk only after the next flush, though `info` had been answered.
    #[test]
    fn settling_waits_for_records_that_move_no_clock() {
        let mut scene = Scene::new();
        assert_eq!(scene.step(vec![forget("somebody")]), ["record"]);
        assert_eq!(scene.settle(1), NOTHING);
        assert!(scene.commit.hurry);
        assert_eq!(scene.handle_store(StoreNews::Stored(1)), ["done 1"]);
        assert_eq!(scene.settle(2), ["done 2"], "nothing is new");
    }

    /// A disk that hangs says nothing, so there is nothing but the time to tell.
    #[test]
    fn settling_times_out_even_if_nothing_else_happens() {
        let mut scene = Scene::new();
        scene.step(vec![forget("somebody")]);
        assert_eq!(scene.settle(1), NOTHING);
        assert_eq!(scene.hold.deadline(), Some(Time::ZERO + HOLD_MAX));
        assert_eq!(scene.pass_time(249), NOTHING);
        assert_eq!(scene.pass_time(1), ["done 1"]);
        assert_eq!(scene.settle(2), ["done 2"], "and once only");
    }

    #[test]
    fn a_slow_disk_is_waited_for_once() {
        let mut scene = Scene::new();
        scene.say("one");
        assert_eq!(scene.pass_time(250), ["one"]);
        assert!(!scene.hold.vouches());
        // It is still behind; even these would otherwise wait.
        assert_eq!(scene.say("two"), ["two"]);
        assert_eq!(scene.step(vec![reply(1)]), ["reply 1"]);
        assert_eq!(scene.settle(1), ["done 1"]);
        scene.handle_store(StoreNews::Stored(1));
        assert_eq!(
            scene.step(vec![reply(2)]),
            NOTHING,
            "it has caught up, and counts again"
        );
        assert_eq!(scene.handle_store(StoreNews::Stored(2)), ["reply 2"]);
        assert_eq!(scene.say("three"), NOTHING);
        let told = scene.hold.last_warning;
        assert_eq!(scene.pass_time(250), ["three"]);
        assert_eq!(scene.hold.last_warning, told, "users are told once in a while");
    }

    #[test]
    fn nothing_waits_for_a_disk_in_trouble() {
        let mut scene = Scene::new();
        scene.say("one");
        assert_eq!(scene.step(vec![reply(1)]), NOTHING);
        assert_eq!(scene.handle_store(StoreNews::Fails), ["one", "reply 1"]);
        let last = scene.commit;
        assert_eq!(scene.say("two"), ["two"]);
        assert_eq!(
            scene.step(vec![forget("somebody")]),
            NOTHING,
            "nobody would keep it"
        );
        assert_eq!(scene.settle(1), ["done 1"]);
        assert_eq!(scene.commit, last);
        // It works again, but what was sent meanwhile is not stored yet.
        scene.handle_store(StoreNews::WantsEverything);
        assert_eq!(scene.commit.number, 2);
        assert_eq!(scene.say("three"), ["three"]);
        assert!(!scene.hold.vouches());
        assert_eq!(scene.handle_store(StoreNews::Stored(2)), NOTHING);
        assert!(!scene.hold.vouches(), "the clock of the third is not stored yet");
        assert_eq!(scene.say("four"), NOTHING);
        assert_eq!(scene.handle_store(StoreNews::Stored(4)), ["four"]);
        assert!(scene.hold.vouches());
    }

    #[test]
    fn a_store_that_starts_again_is_told_everything_with_one_commit() {
        let mut scene = Scene::new();
        scene.say("one");
        scene.handle_store(StoreNews::Stored(1));
        scene.hold.handle_store(StoreNews::WantsEverything);
        assert_eq!(scene.step(vec![forget("everybody")]), ["record"]);
        assert_eq!((scene.commit.number, scene.commit.marks.event), (2, 1));
        assert_eq!(scene.step(Vec::new()), NOTHING);
        assert_eq!(scene.commit.number, 2);
    }

    #[test]
    fn after_a_leave_what_happens_to_members_is_not_recorded() {
        let mut scene = Scene::new();
        scene.hold.leave();
        assert_eq!(scene.step(vec![forget("b")]), NOTHING);
        let left = scene.commit;
        assert!(
            (left.number, left.left, left.hurry) == (1, true, true),
            "{left:?}"
        );
        let query = Effect::Record(Record::Query((1, 1)));
        assert_eq!(scene.step(vec![query, forget("c")]), ["record"]);
        assert!(scene.commit.number == 2 && scene.commit.left);
        // A store that starts again must hold the members, for the node may want to rejoin after a restart.
        scene.hold.handle_store(StoreNews::WantsEverything);
        assert_eq!(scene.step(vec![forget("c")]), ["record"]);
        assert!(scene.commit.left);
    }

    /// When something always waits, because more is broadcast before the last is stored, the timeout must
    /// not end.
    #[test]
    fn the_timeout_counts_for_each_output_by_itself() {
        let mut scene = Scene::new();
        scene.say("one");
        scene.pass_time(200);
        scene.say("two");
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
    fn too_much_output_does_not_wait() {
        let mut scene = Scene::new();
        scene.say("first");
        for _ in 1..HELD_OUTPUT {
            assert_eq!(scene.step(vec![send("more")]), NOTHING);
        }
        assert_eq!(scene.hold.waiting(), HELD_OUTPUT);
        let all = scene.step(vec![send("last")]);
        assert_eq!(
            (all.len(), &*all[0], &*all[HELD_OUTPUT]),
            (HELD_OUTPUT + 1, "first", "last")
        );
        assert_eq!(scene.say("next"), ["next"]);
    }

    #[test]
    fn without_a_store_nothing_waits_and_nothing_is_told() {
        let mut scene = Scene::new();
        scene.hold = Hold::new(false, Marks::default(), Time::ZERO);
        assert_eq!(scene.say("one"), ["one"]);
        assert_eq!(scene.settle(1), ["done 1"]);
        assert_eq!(scene.commit, Commit::default());
    }

    #[test]
    fn a_member_clock_that_this_node_has_broadcast_is_committed_at_once() {
        let mut scene = joined();
        let marks = Marks {
            member: 1,
            ..Marks::default()
        };
        scene.hold.observe(scene.now, marks, marks, scene.live);
        assert!(matches!(scene.hold.poll_commit(), Some(Effect::Commit(commit)) if commit.marks == marks));
    }

    #[test]
    fn output_bypasses_a_slow_disk_until_it_has_stored_everything_from_before_the_timeout() {
        let mut scene = joined();
        scene.say("one");
        scene.step(vec![forget("deferred")]);
        assert_eq!(scene.pass_time(250), ["one", "record"]);
        scene.handle_store(StoreNews::Stored(2));
        assert_eq!(scene.say("two"), ["two"]);
        scene.step(vec![forget("deferred")]);
        assert_eq!(scene.settle(1), ["done 1", "record"]);
    }

    #[test]
    fn a_store_that_starts_again_releases_all_output_and_gets_a_commit_even_without_records() {
        let mut scene = joined();
        scene.say("one");
        assert_eq!(scene.handle_store(StoreNews::WantsEverything), ["one"]);
        assert_eq!(scene.commit.number, 3);
    }

    #[test]
    fn neither_a_failed_store_nor_a_missing_one_counts_as_durable() {
        let mut scene = joined();
        scene.handle_store(StoreNews::Fails);
        assert_eq!(scene.step(vec![Effect::Record(Record::Query((1, 1)))]), NOTHING);
        assert!(!scene.hold.vouches());
        assert!(!Hold::new(false, Marks::default(), Time::ZERO).vouches());
    }
}
