mod steps;

use std::time::Duration;

use crate::swim::Swim;
use crate::swim::failure::Failure;
use crate::swim::liveness::Liveness;
use crate::swim::pending::Exchange;
use crate::swim::suspects::evidence::*;
use crate::swim::testing::{TestEnv, alive, start};
use crate::wire::message::{Ack, Message, Nack, Ping, StreamMessage};

/// A scenario for a node with five other members, "b" to "f", of which "b" is suspected.
#[derive(Clone, Copy, Debug)]
struct Case {
    /// The error with which this node's TCP pings fail.
    cause: Cause,
    /// The members that report that "b" has refused their connections too.
    witnesses: &'static [&'static str],
    /// True if the controls, which this node pings to test the network, answer.
    controls: bool,
    /// True if "b" pings this node after the first refusal.
    suspect_pings_us: bool,
    /// The other members whose hosts are reported to refuse connections.
    also_refusing: &'static [&'static str],
    /// Whether b is declared failed before any suspicion runs out.
    fails_early: bool,
}

const SUFFICIENT_EVIDENCE: Case = Case {
    cause: Cause::Refused,
    witnesses: &["c", "d"],
    controls: true,
    suspect_pings_us: false,
    also_refusing: &[],
    fails_early: true,
};

fn accuse(swim: &mut Swim, now: Time, node: &str, from: &str, refused: bool, env: &mut TestEnv) {
    let suspect = Suspect {
        from,
        incarnation: 1,
        node,
        refused,
    };
    let source = "10.0.0.9:7946".parse().expect("an address");
    swim.handle_message(&mut env.at(now), source, &Message::Suspect(suspect));
}

/// Completes the pending TCP pings of suspects and controls as `case` prescribes.
fn end_streams(swim: &mut Swim, now: Time, case: Case, env: &mut TestEnv) {
    let exchanges = env.shared.pending_requests.exchanges().iter();
    let pings = exchanges.filter_map(|(&id, exchange)| match exchange {
        Exchange::Ping(seq_no) => Some((id, *seq_no)),
        _ => None,
    });

    for (id, seq_no) in pings.collect::<Vec<_>>() {
        let (seq_no, answers) = match env.shared.pending_requests.get(seq_no) {
            Some(Purpose::Control(..)) => (0, case.controls),
            Some(Purpose::Suspect(_)) => (seq_no, false),
            _ => continue,
        };
        let ack = StreamMessage::Ack(Ack {
            seq_no,
            ..Ack::default()
        });
        let result = if answers {
            Ok(Some(&ack))
        } else {
            Err(Failure::new(case.cause, "refused, or not"))
        };
        swim.handle_exchange(&mut env.at(now), id, result);
    }
}

/// Runs the scenario. Returns when "b" is declared failed, in milliseconds after its first check.
fn time_of_failure(case: Case, pause: Duration) -> Option<u64> {
    let (mut swim, mut env) = start(1);
    for (host, name) in (2..).zip(["b", "c", "d", "e", "f"]) {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive(name, host, 1));
    }
    // Stop the regular timers, and make every member a checker.
    env.shared.timers = Default::default();
    env.shared.config.profile.evidence_looks = 1000;
    env.shared.config.profile.evidence_pause = pause;
    env.shared.config.profile.refinements.notices_pauses = false;

    accuse(&mut swim, Time::ZERO, "b", "e", false, &mut env);
    for tenth in 1..=35 {
        let now = Time::ZERO + Duration::from_millis(100) * tenth;
        swim.handle_tick(&mut env.at(now));
        end_streams(&mut swim, now, case, &mut env);

        if tenth == 5 {
            for other in case.also_refusing {
                accuse(&mut swim, now, other, "e", true, &mut env);
            }
            for witness in case.witnesses {
                accuse(&mut swim, now, "b", witness, true, &mut env);
            }
        }
        if case.suspect_pings_us && tenth >= 10 {
            let ping = Ping {
                node: "me",
                source_node: "b",
                ..Ping::default()
            };
            let source = "10.0.0.2:7946".parse().expect("an address");
            swim.handle_message(&mut env.at(now), source, &Message::Ping(ping));
        }
        if env.gone.iter().any(|name| name == "b") {
            return Some(100 * u64::from(tenth));
        }
    }
    None
}

/// That takes two refusals, two other members that confirm them, a working network, and no sign of life.
#[test]
fn a_suspect_fails_early_only_after_confirmed_connection_refusals() {
    let pause = Duration::from_secs(2);
    let cases = [
        SUFFICIENT_EVIDENCE,
        Case {
            witnesses: &["c", "c", "me"],
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            witnesses: &["c", "unknown"],
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            witnesses: &["c", "d", "e", "f"],
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            cause: Cause::Unanswered,
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            cause: Cause::Stalled,
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            cause: Cause::Reset,
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            cause: Cause::Unreachable,
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            controls: false,
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            suspect_pings_us: true,
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            also_refusing: &["f"],
            ..SUFFICIENT_EVIDENCE
        },
        Case {
            also_refusing: &["e", "f"],
            fails_early: false,
            ..SUFFICIENT_EVIDENCE
        },
    ];

    for case in cases {
        let at = time_of_failure(case, pause);
        assert_eq!(at.is_some(), case.fails_early, "{case:?}: {at:?}");
        // The failure follows the second refusal, one `pause` after the first.
        assert!(at.is_none_or(|at| (2000..3000).contains(&at)), "{case:?}: {at:?}");
    }
    assert_eq!(
        time_of_failure(SUFFICIENT_EVIDENCE, Duration::ZERO),
        None,
        "as with Serf"
    );
}

#[test]
fn a_refutation_is_resent_only_to_the_originator_of_a_suspect_message() {
    for (source, incarnation, told) in [("10.0.0.2", 1, 1), ("10.0.0.3", 1, 0), ("10.0.0.2", 2, 0)] {
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("b", 2, 1));
        swim.detector.liveness.view.refute(&mut env.at(Time::ZERO), 1);
        assert_eq!(swim.incarnation(), 2);
        let suspect = Suspect {
            from: "b",
            incarnation,
            node: "me",
            refused: false,
        };
        let source = format!("{source}:7946").parse().expect("an address");
        swim.handle_message(&mut env.at(Time::ZERO), source, &Message::Suspect(suspect));
        assert_eq!(env.sent.len(), told, "{source} {incarnation}");
    }
}

#[test]
fn about_five_members_check_a_suspect_in_a_cluster_of_any_size() {
    for members in [5_u8, 40, 200] {
        let mut checks = 0;
        for seed in 0..200 {
            let (mut swim, mut env) = start(seed);
            for host in 2..2 + members {
                swim.detector
                    .liveness
                    .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{host}"), host, 1));
            }
            accuse(&mut swim, Time::ZERO, "n2", "n3", false, &mut env);
            checks += env.shared.pending_requests.exchanges().len();
        }
        // Every member but one receives the suspect message.
        let checkers = checks as f64 / 200.0 * f64::from(members - 1);
        assert!((3.0..7.0).contains(&checkers), "{members}: {checkers}");
    }
}

#[test]
fn nacks_count_as_evidence_against_a_suspect_until_an_ack_arrives() {
    let (mut swim, mut env) = start(1);
    for (host, name) in (2..).zip(["b", "c", "d", "e", "f"]) {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive(name, host, 1));
    }
    let suspect = Suspect {
        from: "c",
        incarnation: 1,
        node: "b",
        refused: false,
    };
    swim.detector.liveness.accuse(&mut env.at(Time::ZERO), &suspect);
    let b = swim.members().find("b").unwrap();
    let now = Time::ZERO + Duration::from_millis(300);
    let Liveness { suspects, view, .. } = &mut swim.detector.liveness;
    assert!(!suspects.note_refusal(&mut env.at(now), view, b, now));

    let evidence = |swim: &Swim| {
        let evidence = &swim.detector.liveness.suspects.open[&b].evidence;
        (evidence.witnesses.len(), evidence.has_refused_this_node())
    };

    let asked = swim.detector.liveness.suspects.open[&b]
        .evidence
        .indirect
        .as_ref()
        .unwrap();
    let (seq_no, peers) = (asked.seq_no, asked.peers.clone());
    let stranger = "10.0.0.99:7946".parse().unwrap();
    for (from, seq_no, witnesses) in [
        (stranger, seq_no, 0),
        (peers[0].socket(), seq_no + 1, 0),
        (peers[0].socket(), seq_no, 1),
        (peers[0].socket(), seq_no, 1),
        (peers[1].socket(), seq_no, 2),
    ] {
        swim.handle_message(&mut env.at(now), from, &Message::Nack(Nack { seq_no }));
        assert_eq!(evidence(&swim), (witnesses, true), "{from} {seq_no}");
    }

    let ack = Ack {
        seq_no,
        ..Ack::default()
    };
    swim.handle_message(&mut env.at(now), peers[2].socket(), &Message::Ack(ack));
    assert_eq!(evidence(&swim), (0, false));
}
