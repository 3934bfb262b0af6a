//! The conditions for each step in gathering evidence.

use super::*;
use crate::wire::message::Alive;

const T0: Time = Time::ZERO;
const PAUSE: Duration = Duration::from_secs(2);

/// A node that lists "b" to "f", suspects "b", and always decides to check a suspect itself.
struct Fixture {
    liveness: Liveness,
    env: TestEnv,
    suspect: NodeId,
}

type Change = fn(&mut Fixture);

impl Fixture {
    fn new() -> Fixture {
        let (swim, mut env) = start(1);
        env.shared.config.profile.evidence_looks = 1000;
        env.shared.config.profile.evidence_pause = PAUSE;
        let mut liveness = swim.detector.liveness;
        for (host, name) in (2..).zip(["b", "c", "d", "e", "f"]) {
            liveness.handle_alive(&mut env.at(T0), &alive(name, host, 1));
        }
        liveness.suspect(&mut env.at(T0), "b", 1, "me");
        let suspect = liveness.view.members.find("b").expect("a member");
        Fixture {
            liveness,
            env,
            suspect,
        }
    }

    /// The suspect has refused this node once, "c" is a witness, and all control pings were answered.
    fn after_one_refusal() -> Fixture {
        let mut fixture = Fixture::new();
        let evidence = fixture.evidence();
        evidence.note_refusal(T0);
        evidence.add_witness("c");
        evidence.controls.outstanding = Some(0);
        fixture
    }

    fn evidence(&mut self) -> &mut Evidence {
        self.liveness
            .suspects
            .evidence(self.suspect)
            .expect("a suspicion")
    }

    /// Handles a push/pull that lists this member as failed.
    fn merge_reported_failure(&mut self, name: &str) {
        let cx = &mut self.env.at(T0);
        self.liveness.suspect(cx, name, 1, "me");
        self.liveness
            .suspects
            .verify_reported_death(cx, &mut self.liveness.view, name);
    }

    /// Ends a probe whose TCP connection was refused at `at`, and in which "d" was asked for an indirect
    /// ping.
    fn end_refused_probe(&mut self, at: Time, has_nack: bool) {
        let relay = &self.liveness.view.members.by_name("d").expect("a member").facts;
        let nacks = if has_nack {
            vec![relay.socket()]
        } else {
            Vec::new()
        };
        let asked = IndirectProbe {
            seq_no: 99,
            peers: vec![Arc::clone(relay)],
        };
        let cx = &mut self.env.at(T0 + PAUSE);
        self.liveness.handle_refusal(cx, self.suspect, at, asked, &nacks);
    }

    fn streams(&self) -> usize {
        self.env.shared.pending_requests.exchanges().len()
    }

    fn has_failed(&self) -> bool {
        self.env.gone == ["b"]
    }
}

/// At most `MAX_WITNESSES` members do.
#[test]
fn each_member_that_reports_a_refused_connection_gets_one_direct_reply() {
    let mut fixture = Fixture::new();
    fixture.evidence().note_refusal(T0);
    for (from, answers) in [("c", 1), ("c", 1), ("d", 2), ("e", 3), ("f", MAX_WITNESSES)] {
        let refusal = Suspect {
            from,
            incarnation: 1,
            node: "b",
            refused: true,
        };
        let source = ([10, 0, 0, 9], 7946).into();
        fixture
            .liveness
            .handle_suspect(&mut fixture.env.at(T0), source, &refusal);
        assert_eq!(fixture.env.sent.len(), answers, "{from}");
    }
}

#[test]
fn tcp_pings_to_members_that_a_push_pull_lists_as_failed_are_limited_in_number() {
    let mut fixture = Fixture::new();
    for name in ["b", "c", "d", "e"] {
        fixture.merge_reported_failure(name);
    }
    assert_eq!(fixture.streams(), MAX_SIMULTANEOUS_REFUSALS);
}

#[test]
fn a_suspect_gets_no_tcp_ping_if_disabled_or_unsupported() {
    let table: [Change; 3] = [
        |fixture| fixture.env.shared.config.profile.evidence_pause = Duration::ZERO,
        |fixture| fixture.env.shared.config.profile.disable_tcp_pings = true,
        |fixture| {
            let old_protocol = Alive {
                vsn: &[1, 2, 2, 2, 5, 5],
                ..alive("b", 2, 2)
            };
            fixture
                .liveness
                .handle_alive(&mut fixture.env.at(T0), &old_protocol);
            fixture.liveness.suspect(&mut fixture.env.at(T0), "b", 2, "me");
        },
    ];
    for (row, change) in table.into_iter().enumerate() {
        let mut fixture = Fixture::new();
        change(&mut fixture);
        fixture.merge_reported_failure("b");
        assert_eq!(fixture.streams(), 0, "row {row}");
    }
}

#[test]
fn a_node_reconsiders_checking_a_suspect_only_while_confirmations_are_missing() {
    let table: [(_, Change, _); 6] = [
        ("needed", |_| {}, 1),
        ("not due", |fixture| fixture.evidence().due = Some(T0 + PAUSE), 0),
        (
            "no draw left",
            |fixture| fixture.evidence().draws = MAX_REDRAWS + 1,
            0,
        ),
        ("no refusal", |fixture| fixture.evidence().witnesses.clear(), 0),
        ("has checked", |fixture| fixture.evidence().checks = 1, 0),
        ("was refused", |fixture| fixture.evidence().note_refusal(T0), 0),
    ];
    for (what, change, checks) in table {
        let mut fixture = Fixture::new();
        fixture.evidence().draws = 1;
        fixture.evidence().add_witness("c");
        change(&mut fixture);
        let Liveness { suspects, view, .. } = &mut fixture.liveness;
        suspects.check_at_random(&mut fixture.env.at(T0), &mut view.members, fixture.suspect);
        assert_eq!(fixture.streams(), checks, "{what}");
    }
}

#[test]
fn a_refused_connection_schedules_the_next_check_unless_one_is_scheduled() {
    let planned = T0 + PAUSE * 3 / 2;
    let after_pause = T0 + PAUSE * 2;
    for (mut fixture, before, after) in [
        (Fixture::new(), Some(planned), after_pause),
        (Fixture::after_one_refusal(), None, after_pause),
        (Fixture::after_one_refusal(), Some(planned), planned),
    ] {
        fixture.evidence().due = before;
        fixture.end_refused_probe(T0 + PAUSE, false);
        assert_eq!(fixture.evidence().due, Some(after));
    }
}

/// No check of the suspect may be pending, either.
#[test]
fn a_suspect_fails_only_if_two_refused_connections_are_far_enough_apart() {
    for (after, is_checking, fails_early) in [
        (PAUSE, false, true),
        (PAUSE * 3 / 4, false, false),
        (PAUSE, true, false),
    ] {
        let mut fixture = Fixture::after_one_refusal();
        fixture.evidence().add_witness("d");
        if is_checking {
            let Liveness { suspects, view, .. } = &mut fixture.liveness;
            suspects.start_check(&mut fixture.env.at(T0), &view.members, fixture.suspect);
        }
        fixture.end_refused_probe(T0 + after, false);
        assert_eq!(fixture.has_failed(), fails_early, "{after:?} {is_checking}");
    }
}

#[test]
fn a_refused_connection_counts_until_one_pause_after_the_wait_for_the_ack() {
    let ack_timeout = Duration::from_secs(3);
    let limit = ack_timeout + PAUSE;
    for (age, fails_early) in [(limit - Duration::from_millis(1), true), (limit, false)] {
        let mut fixture = Fixture::after_one_refusal();
        fixture.env.shared.config.profile.late_ack_max = ack_timeout;
        fixture.env.shared.config.profile.late_ack_min = ack_timeout;
        fixture.evidence().add_witness("d");
        fixture.evidence().note_refusal(T0 + PAUSE);

        let Liveness { suspects, view, .. } = &mut fixture.liveness;
        let cx = &mut fixture.env.at(T0 + PAUSE + age);
        let is_enough = suspects.evaluate(cx, &view.members, fixture.suspect);

        assert_eq!(is_enough, fails_early, "{age:?}");
        assert_eq!(fixture.evidence().check.is_some(), !fails_early, "{age:?}");
    }
}

#[test]
fn a_nack_can_complete_the_evidence_against_a_suspect() {
    for has_nack in [false, true] {
        let mut fixture = Fixture::after_one_refusal();
        fixture.evidence().note_refusal(T0 + PAUSE);
        fixture.end_refused_probe(T0 + PAUSE * 3 / 4, has_nack);
        assert_eq!(fixture.has_failed(), has_nack);
    }
}

#[test]
fn a_nack_from_a_member_that_was_not_asked_is_ignored() {
    let mut fixture = Fixture::after_one_refusal();
    fixture.evidence().note_refusal(T0 + PAUSE);
    fixture.evidence().add_witness("d");
    let stranger = ([10, 0, 0, 99], 7946).into();
    let cx = &mut fixture.env.at(T0 + PAUSE);
    fixture.liveness.handle_nack(cx, fixture.suspect, stranger, 99);
    assert!(!fixture.has_failed());
}

/// The suspect is not one of them.
#[test]
fn pings_that_test_this_nodes_connectivity_go_only_to_other_live_members() {
    let mut fixture = Fixture::new();
    let cx = &mut fixture.env.at(T0);
    for name in ["d", "e", "f"] {
        fixture.liveness.handle_dead(cx, name, 1, "me");
    }
    let Liveness { suspects, view, .. } = &mut fixture.liveness;
    suspects.ping_controls(cx, &view.members, fixture.suspect);
    assert_eq!(
        fixture.streams(),
        2,
        "c is both the nearest and the random member"
    );
}
