//! Tests of when a node answers the command for a user event.

use super::*;
use crate::node::tests::{config, peer_address, with_peers};
use crate::node::{Effect, Input, Node, NodeConfig, StoreStatus};
use crate::serf::memory::Commit;
use crate::serf::{Command, Outgoing, Packet};
use crate::wire::message::Dead;

/// A node whose store reports only what a test tells it to.
struct Fixture {
    node: Node,
    now: Time,
    last_commit: Commit,
    /// True if the operating system refuses all datagrams.
    refuses_datagrams: bool,
    /// The Lamport times of the events in the datagrams so far.
    gossiped: Vec<u64>,
    answers: Vec<(u64, Answer)>,
}

impl Fixture {
    fn new(peers: u8) -> Fixture {
        Fixture::with_config(
            NodeConfig {
                records: true,
                ..config()
            },
            peers,
        )
    }

    fn with_config(config: NodeConfig, peers: u8) -> Fixture {
        Fixture {
            node: with_peers(config, peers),
            now: Time::ZERO,
            last_commit: Commit::default(),
            refuses_datagrams: false,
            gossiped: Vec::new(),
            answers: Vec::new(),
        }
    }

    fn before_join() -> Fixture {
        let mut fixture = Fixture::new(0);
        fixture.node.queue_events_until_joined(true);
        fixture
    }

    /// Submits an event. All of them have the same name and payload.
    fn submit(&mut self, id: u64) {
        let event = Command::UserEvent {
            name: "deploy".to_owned(),
            payload: b"v1".to_vec(),
            coalesce: false,
        };
        self.node.handle_command(self.now, CommandId(id), event);
        self.drain();
    }

    fn report(&mut self, status: StoreStatus) {
        self.node.handle(self.now, Input::Store(status));
        self.drain();
    }

    fn pass_time(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(due) = self.node.next_deadline().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.node.handle_timeout(self.now);
            self.drain();
        }
        self.now = end;
    }

    fn drain(&mut self) {
        let mut targets = Vec::new();
        while let Some(output) = self.node.poll_outgoing() {
            match output {
                Outgoing::Effect(Effect::Commit(commit)) => self.last_commit = commit,
                Outgoing::Effect(Effect::Answer { id, answer }) => self.answers.push((id.0, answer)),
                Outgoing::Packet(Packet::Send { to, plain, .. }) => {
                    targets.push(to);
                    self.gossiped.extend(event_ltimes(&plain));
                }
                _ => {}
            }
        }
        if self.refuses_datagrams {
            for to in targets {
                self.node
                    .handle_send_failed(self.now, to, "Network is unreachable");
            }
        }
    }

    /// The commands that have been answered. All must have succeeded.
    #[track_caller]
    fn succeeded(&self) -> Vec<u64> {
        assert!(
            self.answers.iter().all(|(_, answer)| *answer == Answer::Done),
            "{:?}",
            self.answers
        );
        self.answers.iter().map(|(id, _)| *id).collect()
    }

    /// Checks that the only command, which was submitted at the start, fails exactly at its timeout.
    #[track_caller]
    fn assert_times_out(&mut self) {
        self.pass_time(EVENT_STORE_TIMEOUT - MILLISECOND - self.now.since(Time::ZERO));
        assert_eq!(self.answers, []);
        self.pass_time(MILLISECOND);
        assert_eq!(
            self.answers,
            [(1, Answer::Failed(NEITHER_STORED_NOR_SENT.to_owned()))]
        );
    }
}

const MILLISECOND: Duration = Duration::from_millis(1);

fn event_ltimes(plain: &[u8]) -> Vec<u64> {
    let mut ltimes = Vec::new();
    for message in decode_datagram(plain, &mut Scratch::default()).unwrap().messages {
        if let Message::User(message) = message
            && let Ok(SerfMessage::UserEvent(event)) = SerfMessage::decode(message)
        {
            ltimes.push(event.ltime);
        }
    }
    ltimes
}

#[test]
fn a_node_without_a_store_answers_at_once_even_before_its_join() {
    for expects_join in [false, true] {
        let mut fixture = Fixture::with_config(config(), 0);
        fixture.node.queue_events_until_joined(expects_join);
        fixture.submit(1);
        assert_eq!(fixture.succeeded(), [1]);
    }
}

#[test]
fn an_event_succeeds_once_its_own_commit_is_stored() {
    for mut fixture in [Fixture::new(0), Fixture::new(3), Fixture::before_join()] {
        fixture.submit(1);
        let first = fixture.last_commit;
        assert!(first.hurry);
        fixture.submit(2);

        fixture.report(StoreStatus::Stored(first.number - 1));
        assert_eq!(fixture.answers, []);
        fixture.report(StoreStatus::Stored(first.number));
        assert_eq!(fixture.succeeded(), [1]);
    }
}

#[test]
fn one_flush_answers_a_whole_burst_in_order() {
    let mut fixture = Fixture::new(0);
    for id in 1..=3 {
        fixture.submit(id);
    }
    fixture.report(StoreStatus::Stored(fixture.last_commit.number));
    assert_eq!(fixture.succeeded(), [1, 2, 3]);
}

#[test]
fn with_a_slow_disk_an_event_succeeds_when_its_datagram_leaves() {
    let mut fixture = Fixture::new(3);
    for id in [1, 2] {
        fixture.gossiped.clear();
        fixture.answers.clear();
        let ltime = fixture.node.marks().event;
        fixture.submit(id);
        while !fixture.gossiped.contains(&ltime) {
            assert_eq!(fixture.answers, []);
            fixture.pass_time(MILLISECOND);
        }
        fixture.pass_time(Duration::ZERO);
        assert_eq!(fixture.succeeded(), [id]);
    }
}

#[test]
fn with_a_slow_disk_an_event_fails_if_it_has_no_peer_or_waits_for_the_join() {
    for mut fixture in [Fixture::new(0), Fixture::before_join()] {
        fixture.submit(1);
        fixture.assert_times_out();
    }
}

#[test]
fn a_datagram_that_the_system_refuses_does_not_count_as_sent() {
    let mut fixture = Fixture::new(3);
    fixture.refuses_datagrams = true;
    fixture.submit(1);
    fixture.assert_times_out();
    assert!(!fixture.gossiped.is_empty());
}

#[test]
fn a_datagram_to_a_failed_member_does_not_count_as_sent() {
    let mut fixture = Fixture::new(1);
    fixture.submit(1);
    // The datagram has been built, and still waits for the disk.
    fixture.pass_time(Duration::from_millis(240));
    assert!(fixture.gossiped.is_empty());
    let dead = Message::Dead(Dead {
        incarnation: 1,
        node: "p1",
        from: "other",
    });
    fixture
        .node
        .handle_datagram(fixture.now, peer_address(9), 100, &[dead]);
    fixture.assert_times_out();
    assert!(!fixture.gossiped.is_empty());
}

#[test]
fn with_a_failed_disk_an_event_with_a_lamport_time_succeeds_at_once() {
    let mut fixture = Fixture::new(0);
    fixture.submit(1);
    fixture.report(StoreStatus::Fails);
    fixture.submit(2);
    assert_eq!(fixture.succeeded(), [1, 2]);
}

#[test]
fn with_a_failed_disk_an_event_that_waits_for_the_join_fails() {
    let mut fixture = Fixture::before_join();
    fixture.report(StoreStatus::Fails);
    fixture.submit(1);
    fixture.assert_times_out();
}

#[test]
fn an_event_that_waits_for_the_join_succeeds_once_a_failed_store_is_rebuilt() {
    let mut fixture = Fixture::before_join();
    fixture.report(StoreStatus::Fails);
    fixture.submit(1);
    fixture.report(StoreStatus::WantsEverything);
    assert_eq!(fixture.answers, []);
    fixture.report(StoreStatus::Stored(fixture.last_commit.number));
    assert_eq!(fixture.succeeded(), [1]);
}

#[test]
fn with_a_slow_disk_events_that_have_waited_for_the_join_succeed_when_they_are_sent() {
    let mut fixture = Fixture::new(3);
    fixture.node.queue_events_until_joined(true);
    fixture.submit(1);
    fixture.submit(2);
    assert_eq!(fixture.node.events_awaiting_join_count(), 2);

    fixture.pass_time(EVENT_STORE_TIMEOUT - MILLISECOND);
    assert_eq!(fixture.succeeded(), [1, 2]);
}

#[test]
fn a_node_takes_no_more_events_while_too_many_wait_for_its_disk() {
    let mut fixture = Fixture::new(0);
    for id in 0..EVENT_WAITS_MAX as u64 {
        assert!(fixture.node.takes_events());
        fixture.submit(id);
    }
    assert!(!fixture.node.takes_events());
    fixture.report(StoreStatus::Stored(fixture.last_commit.number));
    assert!(fixture.node.takes_events());
}
