//! Tests of holding outgoing messages until their clocks are on disk.

use std::assert_matches;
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
    fn step(&mut self, effects: Vec<Outgoing>) -> Vec<String> {
        let event = |event| Marks {
            event,
            ..Marks::default()
        };
        let marks = Marks {
            member: self.member_clock,
            ..event(self.clock)
        };
        self.hold
            .update_after_input(self.now, marks, event(self.announced), self.live);

        let mut out = Vec::new();
        for effect in effects {
            out.extend(self.hold.filter(effect));
        }
        out.splice(0..0, std::iter::from_fn(|| self.hold.poll_released()));
        out.extend(std::iter::from_fn(|| self.hold.poll_commit()).map(Outgoing::Effect));

        let mut shown = Vec::new();
        for effect in out {
            match effect {
                Outgoing::Effect(Effect::Commit(commit)) => self.commit = commit,
                Outgoing::Packet(Packet::Send { plain, .. }) => shown.push(String::from_utf8(plain).unwrap()),
                Outgoing::Packet(Packet::Reply { id, .. }) => shown.push(format!("reply {}", id.0)),
                Outgoing::Packet(Packet::Exchange { id, .. }) => shown.push(format!("dial {}", id.0)),
                Outgoing::Effect(Effect::Answer { id, .. }) => shown.push(format!("done {}", id.0)),
                Outgoing::Effect(Effect::Record(_)) => shown.push("record".to_owned()),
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

    fn handle_store(&mut self, status: StoreStatus) -> Vec<String> {
        self.hold.handle_store(status);
        self.step(Vec::new())
    }

    /// Requests a sync, as `Command::Settle` does: the command completes once the current state is
    /// stored.
    fn settle(&mut self, id: u64) -> Vec<String> {
        self.hold.complete_when_stored(CommandId(id));
        self.step(Vec::new())
    }

    fn pass_time(&mut self, ms: u64) -> Vec<String> {
        self.now += Duration::from_millis(ms);
        self.step(Vec::new())
    }
}

fn send(text: &str) -> Outgoing {
    Packet::Send {
        to: ([127, 0, 0, 1], 1).into(),
        plain: text.into(),
        crc: false,
    }
    .into()
}

fn reply(id: u64) -> Outgoing {
    Packet::Reply {
        id: StreamId(id),
        plain: Vec::new(),
    }
    .into()
}

fn dial(id: u64) -> Outgoing {
    Packet::Exchange {
        id: ExchangeId(id),
        to: ([127, 0, 0, 1], 1).into(),
        plain: Vec::new(),
        expect_reply: true,
        timeout: Duration::ZERO,
    }
    .into()
}

fn forget_member(name: &str) -> Outgoing {
    Effect::Record(Record::ForgetMember(name.into())).into()
}

const NOTHING: [&str; 0] = [];

/// A node that has just stored the members of a large cluster, so that it defers further member changes.
fn in_large_cluster() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.live = 400;
    assert_eq!(fixture.step(vec![forget_member("first")]), ["record"]);
    fixture.handle_store(StoreStatus::Stored(1));
    fixture
}

#[test]
fn changes_to_other_members_share_one_commit_within_five_seconds() {
    let mut fixture = in_large_cluster();
    for name in ["a", "b", "c", "d", "e"] {
        fixture.member_clock += 1;
        assert_eq!(fixture.step(vec![forget_member(name)]), NOTHING);
        assert_eq!(fixture.pass_time(999), NOTHING);
    }
    assert_eq!(fixture.hold.deadline(), Some(Time::ZERO + Duration::from_secs(5)));
    assert_eq!(fixture.pass_time(5), ["record"; 5]);
    assert_eq!((fixture.commit.number, fixture.commit.marks.member), (2, 5));
    assert_eq!(fixture.hold.deadline(), None);
}

#[test]
fn deferred_member_records_are_included_in_any_urgent_commit() {
    let causes: [fn(&mut Fixture) -> Vec<String>; 6] = [
        |fixture| fixture.broadcast("own"),
        Fixture::receive_and_forward,
        |fixture| fixture.settle(1),
        |fixture| fixture.step(vec![reply(1)]),
        |fixture| fixture.step(vec![Effect::Record(Record::Query((1, 1))).into()]),
        |fixture| {
            fixture.hold.begin_leave();
            fixture.step(Vec::new())
        },
    ];
    for cause in causes {
        let mut fixture = in_large_cluster();
        fixture.member_clock += 1;
        assert_eq!(fixture.step(vec![forget_member("a")]), NOTHING);
        assert_eq!(cause(&mut fixture).last().unwrap(), "record");
        assert_eq!((fixture.commit.number, fixture.commit.marks.member), (2, 1));
    }
}

#[test]
fn a_member_clock_sent_while_the_disk_is_slow_is_committed_at_once() {
    let mut fixture = in_large_cluster();
    fixture.broadcast("own");
    assert_eq!(fixture.pass_time(250), ["own"]);
    fixture.member_clock += 1;
    assert_eq!(fixture.step(vec![reply(1)]), ["reply 1"]);
    assert_eq!((fixture.commit.number, fixture.commit.marks.member), (3, 1));
    fixture.handle_store(StoreStatus::Stored(2));
    assert!(!fixture.hold.are_sent_clocks_stored());
    fixture.handle_store(StoreStatus::Stored(3));
    assert!(fixture.hold.are_sent_clocks_stored());
}

#[test]
fn a_node_with_few_stored_peers_commits_new_members_at_once() {
    let mut fixture = in_large_cluster();
    fixture.live = MIN_STORED_PEERS;
    assert_eq!(fixture.step(vec![forget_member("most")]), NOTHING);
    assert_eq!(fixture.pass_time(5000), ["record"]);
    fixture.live = 400;
    assert_eq!(fixture.step(vec![forget_member("new")]), ["record"]);
}

#[test]
fn deferred_records_are_bounded() {
    let mut fixture = in_large_cluster();
    let records = (1..DEFERRED_RECORDS_MAX).map(|_| forget_member("a"));
    assert_eq!(fixture.step(records.collect()), NOTHING);
    assert_eq!(fixture.step(vec![forget_member("b")]).len(), DEFERRED_RECORDS_MAX);
}

#[test]
fn a_rebuilt_store_gets_no_deferred_records_from_before_the_failure() {
    let mut fixture = in_large_cluster();
    fixture.step(vec![forget_member("outdated")]);
    fixture.handle_store(StoreStatus::Fails);
    assert_eq!(fixture.hold.deadline(), None);
    fixture.hold.handle_store(StoreStatus::WantsEverything);
    assert_eq!(fixture.step(vec![forget_member("current")]), ["record"]);
    assert_eq!(fixture.commit.number, 2);
}

/// They are released in their original order.
#[test]
fn datagrams_wait_only_until_locally_broadcast_lamport_times_are_persisted() {
    let mut fixture = Fixture::new();
    for (text, number) in [("one", 1), ("two", 2), ("three", 3)] {
        assert_eq!(fixture.broadcast(text), NOTHING);
        assert!(fixture.commit.hurry, "somebody waits, and the store is told");
        assert_eq!(
            (fixture.commit.number, fixture.commit.marks.event),
            (number, number)
        );
    }
    assert_eq!(fixture.handle_store(StoreStatus::Stored(1)), ["one"]);
    assert_eq!(fixture.handle_store(StoreStatus::Stored(3)), ["two", "three"]);
    assert_eq!(fixture.receive_and_forward(), ["heard"], "others have said it");
    assert!(!fixture.commit.hurry, "nobody waits");
    assert!(fixture.hold.are_sent_clocks_stored());
}

#[test]
fn stream_messages_wait_until_received_lamport_times_are_persisted_too() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.receive_and_forward(), ["heard"]);
    let told = fixture.commit;
    assert_eq!((told.number, told.hurry), (1, false));
    assert_eq!(fixture.step(vec![reply(7), dial(8), send("more")]), ["more"]);
    assert!(fixture.hold.holds_reply(StreamId(7)) && !fixture.hold.holds_reply(StreamId(8)));
    let hurry = true;
    assert_eq!(
        fixture.commit,
        Commit { hurry, ..told },
        "it was not urgent before"
    );
    assert_eq!(
        fixture.handle_store(StoreStatus::Stored(1)),
        ["reply 7", "dial 8"]
    );
    assert!(!fixture.hold.holds_reply(StreamId(7)));
    assert_eq!(fixture.step(vec![reply(9)]), ["reply 9"]);
}

/// Otherwise `fyrd info` could report a failed member before that failure is on the disk.
#[test]
fn a_sync_request_waits_for_records_even_if_no_clock_changed() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.step(vec![forget_member("somebody")]), ["record"]);
    assert_eq!(fixture.settle(1), NOTHING);
    assert!(fixture.commit.hurry);
    assert_eq!(fixture.handle_store(StoreStatus::Stored(1)), ["done 1"]);
    assert_eq!(fixture.settle(2), ["done 2"], "nothing is new");
}

/// A hanging disk reports nothing, so only a timer can end the wait.
#[test]
fn a_sync_request_times_out_without_further_input() {
    let mut fixture = Fixture::new();
    fixture.step(vec![forget_member("somebody")]);
    assert_eq!(fixture.settle(1), NOTHING);
    assert_eq!(fixture.hold.deadline(), Some(Time::ZERO + DISK_WAIT_TIMEOUT));
    assert_eq!(fixture.pass_time(249), NOTHING);
    assert_eq!(fixture.pass_time(1), ["done 1"]);
    assert_eq!(fixture.settle(2), ["done 2"], "and once only");
}

#[test]
fn after_a_disk_timeout_output_is_not_delayed_again_until_the_disk_catches_up() {
    let mut fixture = Fixture::new();
    fixture.broadcast("one");
    assert_eq!(fixture.pass_time(250), ["one"]);
    assert!(!fixture.hold.are_sent_clocks_stored());

    // The disk is still behind, so output that would normally be held goes out at once.
    assert_eq!(fixture.broadcast("two"), ["two"]);
    assert_eq!(fixture.step(vec![reply(1)]), ["reply 1"]);
    assert_eq!(fixture.settle(1), ["done 1"]);

    fixture.handle_store(StoreStatus::Stored(1));
    assert_eq!(
        fixture.step(vec![reply(2)]),
        NOTHING,
        "it has caught up, and counts again"
    );
    assert_eq!(fixture.handle_store(StoreStatus::Stored(2)), ["reply 2"]);
    assert_eq!(fixture.broadcast("three"), NOTHING);

    let told = fixture.hold.last_warning;
    assert_eq!(fixture.pass_time(250), ["three"]);
    assert_eq!(fixture.hold.last_warning, told, "users are told once in a while");
}

#[test]
fn output_is_not_delayed_while_the_store_is_failing() {
    let mut fixture = Fixture::new();
    fixture.broadcast("one");
    assert_eq!(fixture.step(vec![reply(1)]), NOTHING);
    assert_eq!(fixture.handle_store(StoreStatus::Fails), ["one", "reply 1"]);

    let last = fixture.commit;
    assert_eq!(fixture.broadcast("two"), ["two"]);
    assert_eq!(
        fixture.step(vec![forget_member("somebody")]),
        NOTHING,
        "nobody would keep it"
    );
    assert_eq!(fixture.settle(1), ["done 1"]);
    assert_eq!(fixture.commit, last);

    // The store works again, but has not stored the clocks that were sent meanwhile.
    fixture.handle_store(StoreStatus::WantsEverything);
    assert_eq!(fixture.commit.number, 2);
    assert_eq!(fixture.broadcast("three"), ["three"]);
    assert!(!fixture.hold.are_sent_clocks_stored());
    assert_eq!(fixture.handle_store(StoreStatus::Stored(2)), NOTHING);
    assert!(
        !fixture.hold.are_sent_clocks_stored(),
        "the clock of the third is not stored yet"
    );

    assert_eq!(fixture.broadcast("four"), NOTHING);
    assert_eq!(fixture.handle_store(StoreStatus::Stored(4)), ["four"]);
    assert!(fixture.hold.are_sent_clocks_stored());
}

#[test]
fn a_rebuilt_store_gets_the_full_state_in_one_commit() {
    let mut fixture = Fixture::new();
    fixture.broadcast("one");
    fixture.handle_store(StoreStatus::Stored(1));
    fixture.hold.handle_store(StoreStatus::WantsEverything);
    assert_eq!(fixture.step(vec![forget_member("everybody")]), ["record"]);
    assert_eq!((fixture.commit.number, fixture.commit.marks.event), (2, 1));
    assert_eq!(fixture.step(Vec::new()), NOTHING);
    assert_eq!(fixture.commit.number, 2);
}

#[test]
fn member_changes_are_not_recorded_after_a_leave() {
    let mut fixture = Fixture::new();
    fixture.hold.begin_leave();
    assert_eq!(fixture.step(vec![forget_member("b")]), NOTHING);
    let left = fixture.commit;
    assert!(
        (left.number, left.left, left.hurry) == (1, true, true),
        "{left:?}"
    );
    let query = Effect::Record(Record::Query((1, 1)));
    assert_eq!(fixture.step(vec![query.into(), forget_member("c")]), ["record"]);
    assert!(fixture.commit.number == 2 && fixture.commit.left);
    // A rebuilt store still gets the members, because the node may rejoin them after a restart.
    fixture.hold.handle_store(StoreStatus::WantsEverything);
    assert_eq!(fixture.step(vec![forget_member("c")]), ["record"]);
    assert!(fixture.commit.left);
}

/// Under steady load some output is always held. That must not be mistaken for a slow disk.
#[test]
fn the_timeout_for_waiting_on_the_disk_runs_separately_for_each_output() {
    let mut fixture = Fixture::new();
    fixture.broadcast("one");
    fixture.pass_time(200);
    fixture.broadcast("two");
    fixture.handle_store(StoreStatus::Stored(1));
    assert_eq!(fixture.pass_time(100), NOTHING);
    assert_eq!(
        fixture.hold.deadline(),
        Some(Time::ZERO + Duration::from_millis(450))
    );
    assert_eq!(fixture.pass_time(150), ["two"]);
    assert_eq!(fixture.hold.deadline(), None);
}

#[test]
fn all_output_waiting_for_the_disk_is_sent_when_the_queue_limit_is_exceeded() {
    let mut fixture = Fixture::new();
    fixture.broadcast("first");
    for _ in 1..HELD_OUTPUT {
        assert_eq!(fixture.step(vec![send("more")]), NOTHING);
    }
    assert_eq!(fixture.hold.held_count(), HELD_OUTPUT);
    let all = fixture.step(vec![send("last")]);
    assert_eq!(
        (all.len(), &*all[0], &*all[HELD_OUTPUT]),
        (HELD_OUTPUT + 1, "first", "last")
    );
    assert_eq!(fixture.broadcast("next"), ["next"]);
}

/// No commit is emitted either.
#[test]
fn without_a_store_output_is_not_delayed() {
    let mut fixture = Fixture::new();
    fixture.hold = OutputHold::new(false, Marks::default(), Time::ZERO);
    assert_eq!(fixture.broadcast("one"), ["one"]);
    assert_eq!(fixture.settle(1), ["done 1"]);
    assert_eq!(fixture.commit, Commit::default());
}

#[test]
fn a_member_clock_that_this_node_has_broadcast_is_committed_at_once() {
    let mut fixture = in_large_cluster();
    let marks = Marks {
        member: 1,
        ..Marks::default()
    };
    fixture
        .hold
        .update_after_input(fixture.now, marks, marks, fixture.live);
    assert_matches!(fixture.hold.poll_commit(), Some(Effect::Commit(commit)) if commit.marks == marks);
}

#[test]
fn a_slow_disk_is_bypassed_until_all_commits_before_the_timeout_are_stored() {
    let mut fixture = in_large_cluster();
    fixture.broadcast("one");
    fixture.step(vec![forget_member("deferred")]);
    assert_eq!(fixture.pass_time(250), ["one", "record"]);
    fixture.handle_store(StoreStatus::Stored(2));
    assert_eq!(fixture.broadcast("two"), ["two"]);
    fixture.step(vec![forget_member("deferred")]);
    assert_eq!(fixture.settle(1), ["done 1", "record"]);
}

/// The store then gets a commit, even if there are no records.
#[test]
fn a_request_for_the_full_state_releases_all_delayed_output() {
    let mut fixture = in_large_cluster();
    fixture.broadcast("one");
    assert_eq!(fixture.handle_store(StoreStatus::WantsEverything), ["one"]);
    assert_eq!(fixture.commit.number, 3);
}

#[test]
fn sent_clocks_do_not_count_as_persisted_with_a_failed_or_missing_store() {
    let mut fixture = in_large_cluster();
    fixture.handle_store(StoreStatus::Fails);
    assert_eq!(
        fixture.step(vec![Effect::Record(Record::Query((1, 1))).into()]),
        NOTHING
    );
    assert!(!fixture.hold.are_sent_clocks_stored());
    assert!(!OutputHold::new(false, Marks::default(), Time::ZERO).are_sent_clocks_stored());
}

#[test]
fn a_slow_disk_is_not_left_to_catch_up_with_an_optional_commit() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.broadcast("own"), NOTHING);
    let announced = fixture.hold.broadcast_clocks;
    let mut commit_at = |now: Time, query: u64| {
        let hold = &mut fixture.hold;
        hold.update_after_input(now, Marks { query, ..announced }, announced, 1);
        hold.poll_commit_with(InstallRecord::default, || u64::MAX);
        std::iter::from_fn(|| hold.poll_released()).find_map(|output| match output {
            Outgoing::Effect(Effect::Commit(commit)) => Some(commit),
            _ => None,
        })
    };

    commit_at(Time::ZERO, 2);
    assert!(commit_at(Time::ZERO, 3).unwrap().is_optional);
    let last = commit_at(Time::ZERO + DISK_WAIT_TIMEOUT, 3).unwrap();
    assert!(!last.is_optional);

    fixture.hold.handle_store(StoreStatus::Stored(last.number));
    assert!(fixture.hold.are_sent_clocks_stored());
}
