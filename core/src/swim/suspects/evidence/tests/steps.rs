//! The conditions for each step in gathering evidence.

use super::*;
use crate::wire::message::Alive;

const T: Time = Time::ZERO;
const PAUSE: Duration = Duration::from_secs(2);

/// A node that lists "b" to "f", suspects "b", and always decides to check a suspect itself.
struct Bench {
    liveness: Liveness,
    lab: Lab,
    suspect: NodeId,
}

type Change = fn(&mut Bench);

impl Bench {
    fn new() -> Bench {
        let (swim, mut lab) = start(1);
        lab.shared.config.profile.evidence_looks = 1000;
        lab.shared.config.profile.evidence_pause = PAUSE;
        let mut liveness = swim.detector.liveness;
        for (host, name) in (2..).zip(["b", "c", "d", "e", "f"]) {
            liveness.handle_alive(&mut lab.at(T), &alive(name, host, 1));
        }
        liveness.suspect(&mut lab.at(T), "b", 1, "me");
        let suspect = liveness.view.members.find("b").expect("a member");
        Bench {
            liveness,
            lab,
            suspect,
        }
    }

    /// The suspect has refused this node once, "c" is a witness, and all control pings were answered.
    fn after_one_refusal() -> Bench {
        let mut bench = Bench::new();
        let evidence = bench.evidence();
        evidence.note_refusal(T);
        evidence.add_witness("c");
        evidence.controls.outstanding = Some(0);
        bench
    }

    fn evidence(&mut self) -> &mut Evidence {
        self.liveness
            .suspects
            .evidence(self.suspect)
            .expect("a suspicion")
    }

    /// Handles a push/pull that lists this member as failed.
    fn hear_of_failure(&mut self, name: &str) {
        let cx = &mut self.lab.at(T);
        self.liveness.suspect(cx, name, 1, "me");
        self.liveness
            .suspects
            .check_death(cx, &mut self.liveness.view, name);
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
        let cx = &mut self.lab.at(T + PAUSE);
        self.liveness.handle_refusal(cx, self.suspect, at, asked, &nacks);
    }

    fn streams(&self) -> usize {
        self.lab.shared.questions.exchanges().len()
    }

    fn has_failed(&self) -> bool {
        self.lab.gone == ["b"]
    }
}

/// At most `MAX_WITNESSES` members do.
#[test]
fn each_member_that_reports_a_refused_connection_gets_one_direct_reply() {
    let mut bench = Bench::new();
    bench.evidence().note_refusal(T);
    for (from, answers) in [("c", 1), ("c", 1), ("d", 2), ("e", 3), ("f", MAX_WITNESSES)] {
        let refusal = Suspect {
            from,
            incarnation: 1,
            node: "b",
            refused: true,
        };
        let source = ([10, 0, 0, 9], 7946).into();
        bench
            .liveness
            .handle_suspect(&mut bench.lab.at(T), source, &refusal);
        assert_eq!(bench.lab.sent.len(), answers, "{from}");
    }
}

#[test]
fn failures_from_a_push_pull_are_checked_only_while_there_are_few_suspects() {
    let mut bench = Bench::new();
    for name in ["b", "c", "d", "e"] {
        bench.hear_of_failure(name);
    }
    assert_eq!(bench.streams(), MAX_SIMULTANEOUS_REFUSALS);
}

#[test]
fn a_suspect_gets_no_tcp_ping_if_disabled_or_unsupported() {
    let table: [Change; 3] = [
        |bench| bench.lab.shared.config.profile.evidence_pause = Duration::ZERO,
        |bench| bench.lab.shared.config.profile.disable_tcp_pings = true,
        |bench| {
            let old_protocol = Alive {
                vsn: &[1, 2, 2, 2, 5, 5],
                ..alive("b", 2, 2)
            };
            bench.liveness.handle_alive(&mut bench.lab.at(T), &old_protocol);
            bench.liveness.suspect(&mut bench.lab.at(T), "b", 2, "me");
        },
    ];
    for (row, change) in table.into_iter().enumerate() {
        let mut bench = Bench::new();
        change(&mut bench);
        bench.hear_of_failure("b");
        assert_eq!(bench.streams(), 0, "row {row}");
    }
}

#[test]
fn a_node_reconsiders_checking_a_suspect_only_while_confirmations_are_missing() {
    let table: [(_, Change, _); 6] = [
        ("needed", |_| {}, 1),
        ("not due", |bench| bench.evidence().due = Some(T + PAUSE), 0),
        (
            "no draw left",
            |bench| bench.evidence().draws = MAX_REDRAWS + 1,
            0,
        ),
        ("no refusal", |bench| bench.evidence().witnesses.clear(), 0),
        ("has checked", |bench| bench.evidence().checks = 1, 0),
        ("was refused", |bench| bench.evidence().note_refusal(T), 0),
    ];
    for (what, change, checks) in table {
        let mut bench = Bench::new();
        bench.evidence().draws = 1;
        bench.evidence().add_witness("c");
        change(&mut bench);
        let Liveness { suspects, view, .. } = &mut bench.liveness;
        suspects.check_at_random(&mut bench.lab.at(T), &mut view.members, bench.suspect);
        assert_eq!(bench.streams(), checks, "{what}");
    }
}

#[test]
fn a_refused_connection_schedules_the_next_check_unless_one_is_scheduled() {
    let planned = T + PAUSE * 3 / 2;
    let after_pause = T + PAUSE * 2;
    for (mut bench, before, after) in [
        (Bench::new(), Some(planned), after_pause),
        (Bench::after_one_refusal(), None, after_pause),
        (Bench::after_one_refusal(), Some(planned), planned),
    ] {
        bench.evidence().due = before;
        bench.end_refused_probe(T + PAUSE, false);
        assert_eq!(bench.evidence().due, Some(after));
    }
}

/// No check of the suspect may be pending, either.
#[test]
fn a_suspect_fails_only_if_two_refused_connections_are_far_enough_apart() {
    for (after, is_checking, fails) in [
        (PAUSE, false, true),
        (PAUSE * 3 / 4, false, false),
        (PAUSE, true, false),
    ] {
        let mut bench = Bench::after_one_refusal();
        bench.evidence().add_witness("d");
        if is_checking {
            let Liveness { suspects, view, .. } = &mut bench.liveness;
            suspects.start_check(&mut bench.lab.at(T), &view.members, bench.suspect);
        }
        bench.end_refused_probe(T + after, false);
        assert_eq!(bench.has_failed(), fails, "{after:?} {is_checking}");
    }
}

#[test]
fn a_nack_can_complete_the_evidence_against_a_suspect() {
    for has_nack in [false, true] {
        let mut bench = Bench::after_one_refusal();
        bench.evidence().note_refusal(T + PAUSE);
        bench.end_refused_probe(T + PAUSE * 3 / 4, has_nack);
        assert_eq!(bench.has_failed(), has_nack);
    }
}

#[test]
fn a_nack_from_a_member_that_was_not_asked_is_ignored() {
    let mut bench = Bench::after_one_refusal();
    bench.evidence().note_refusal(T + PAUSE);
    bench.evidence().add_witness("d");
    let stranger = ([10, 0, 0, 99], 7946).into();
    let cx = &mut bench.lab.at(T + PAUSE);
    bench.liveness.handle_nack(cx, bench.suspect, stranger, 99);
    assert!(!bench.has_failed());
}

/// The suspect is not one of them.
#[test]
fn pings_that_test_the_network_go_only_to_other_live_members() {
    let mut bench = Bench::new();
    let cx = &mut bench.lab.at(T);
    for name in ["d", "e", "f"] {
        bench.liveness.handle_dead(cx, name, 1, "me");
    }
    let Liveness { suspects, view, .. } = &mut bench.liveness;
    suspects.ping_controls(cx, &view.members, bench.suspect);
    assert_eq!(bench.streams(), 2, "c is both the nearest and the random member");
}
