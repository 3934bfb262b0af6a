//! Reminders through a relay. The suspect is "n2", its accuser "n3", and the relay "n4".

use std::time::Duration;

use crate::swim::encoded;
use crate::swim::members::State;
use crate::swim::test_node::*;
use crate::swim::timers::Timer;
use crate::wire::message::Suspect;

const SUSPECT: u8 = 2;
const ACCUSER: u8 = 3;
const RELAY: u8 = 4;

const ACCUSATION: Suspect<'static> = Suspect {
    from: "n3",
    incarnation: 1,
    node: "n2",
    refused: false,
};

/// A node on `lan`: `probe_timeout` is 500 ms, and the shortest suspicion 4 s.
fn new_node(has_relay: bool) -> TestNode {
    let mut node = TestNode::new(&[SUSPECT, ACCUSER, RELAY].map(member));
    if has_relay {
        let view = &mut node.swim.detector.liveness.view;
        let [suspect, relay] = ["n2", "n4"].map(|name| view.members.find(name).unwrap());
        view.relays.note_dead_link([suspect].into_iter(), relay);
    }
    node
}

fn accuse(node: &mut TestNode, source: u8) {
    node.with(|swim, cx| {
        swim.detector
            .liveness
            .handle_suspect(cx, addr(source), &ACCUSATION)
    });
}

fn hear_of_suspicion(node: &mut TestNode) {
    node.with(|swim, cx| swim.detector.liveness.accuse(cx, &ACCUSATION));
}

/// Asserts which hosts have been sent a datagram since the last call.
#[track_caller]
fn assert_sent(node: &mut TestNode, hosts: &[u8]) {
    let sent: Vec<_> = node.take_datagrams().into_iter().map(|(to, _)| to).collect();
    assert_eq!(sent, Vec::from_iter(hosts.iter().copied().map(addr)));
}

/// Lets time pass, and fires only the timers of reminders.
fn run_reminders(node: &mut TestNode, millis: u64) {
    let end = node.now + Duration::from_millis(millis);
    let timer = Timer::PingSuspect(node.swim.members().find("n2").unwrap());
    while let Some(due) = node.env.shared.timers.get(timer).filter(|due| *due <= end) {
        node.now = due;
        node.env.shared.timers.stop(timer);
        node.with(|swim, cx| swim.detector.handle_timer(cx, timer));
    }
    node.now = end;
}

fn fail_own_probe(node: &mut TestNode) {
    let id = node.swim.members().find("n2").unwrap();
    let own = Suspect {
        from: "me",
        ..ACCUSATION
    };
    node.with(|swim, cx| swim.detector.liveness.accuse_after_probe(cx, id, &own, 7));
}

#[test]
fn a_prober_reminds_the_suspect_and_any_relay() {
    for (has_relay, hosts) in [(true, &[RELAY, SUSPECT][..]), (false, &[SUSPECT])] {
        let mut node = new_node(has_relay);
        fail_own_probe(&mut node);
        run_reminders(&mut node, 500);
        assert_sent(&mut node, hosts);
    }
}

#[test]
fn other_members_remind_only_a_relay_from_half_the_minimum_timeout_on() {
    for (has_relay, hosts) in [(true, &[RELAY, RELAY][..]), (false, &[])] {
        let mut node = new_node(has_relay);
        hear_of_suspicion(&mut node);
        run_reminders(&mut node, 1999);
        assert_sent(&mut node, &[]);
        run_reminders(&mut node, 501);
        assert_sent(&mut node, hosts);
    }
}

#[test]
fn a_node_that_behaves_as_serf_sends_no_reminder() {
    let mut node = new_node(true);
    node.env.shared.config.profile.repair_interval = Duration::ZERO;
    hear_of_suspicion(&mut node);
    run_reminders(&mut node, 3000);
    assert_sent(&mut node, &[]);
}

#[test]
fn with_over_eight_suspects_only_a_prober_repeats_its_reminders() {
    for (suspects, has_probed, datagrams) in [(8, false, 3), (9, false, 1), (9, true, 12)] {
        let mut node = new_node(true);
        hear_of_suspicion(&mut node);
        if has_probed {
            fail_own_probe(&mut node);
        }
        for host in 11..10 + suspects {
            node.add_member(&member(host));
            node.with(|swim, cx| swim.detector.liveness.suspect(cx, &format!("n{host}"), 1, "n3"));
        }

        run_reminders(&mut node, 3000);
        assert_eq!(node.take_datagrams().len(), datagrams, "{suspects} {has_probed}");
    }
}

#[test]
fn only_the_accuser_gets_a_refutation_and_only_for_a_live_member() {
    for (state, source, is_answered) in [
        (State::Alive, ACCUSER, true),
        (State::Alive, RELAY, false),
        (State::Suspect, ACCUSER, false),
        (State::Dead, ACCUSER, false),
        (State::Left, ACCUSER, false),
    ] {
        let mut node = new_node(false);
        let mut refuted = in_state(state, member(SUSPECT));
        refuted.incarnation = 2;
        node.add_member(&refuted);
        accuse(&mut node, source);

        let alive = encoded(|out| refuted.facts.alive(2).encode(out));
        let expected = is_answered.then_some((addr(ACCUSER), alive));
        assert_eq!(node.take_datagrams().pop(), expected, "{state:?} {source}");
    }
}

#[test]
fn only_an_accusers_own_repeat_is_forwarded_and_once_per_probe_timeout() {
    let mut node = new_node(false);
    for (pause, source, hosts) in [
        // This ping is the check for refused connections.
        (0, ACCUSER, &[SUSPECT][..]),
        (0, RELAY, &[]),
        (0, ACCUSER, &[SUSPECT]),
        (499, ACCUSER, &[]),
        (1, ACCUSER, &[SUSPECT]),
    ] {
        run_reminders(&mut node, pause);
        accuse(&mut node, source);
        assert_sent(&mut node, hosts);
    }
}
