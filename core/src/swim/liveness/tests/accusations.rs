//! The effects of suspect and dead messages, called accusations. A withdrawn node has paused its failure
//! detection, because no member reaches it.

use super::*;
use crate::swim::sites::SiteSettings;

fn accusation<'a>(node: &'a str, from: &'a str) -> Suspect<'a> {
    Suspect {
        from,
        incarnation: 1,
        node,
        refused: false,
    }
}

#[test]
fn a_member_is_suspected_even_if_this_node_has_a_higher_incarnation() {
    let (mut swim, mut env) = node_with_members(&["b", "c"]);
    let liveness = &mut swim.detector.liveness;
    let cx = &mut env.at(T0);
    liveness.view.refute(cx, 7);
    liveness.handle_suspect(cx, addr(3), &accusation("b", "c"));
    assert_eq!(state(&swim, "b"), Some((State::Suspect, 1)));
}

/// It does not after a leave, while it is withdrawn, or with `evidence_pause` at zero.
#[test]
fn an_outdated_suspect_message_makes_a_node_resend_its_refutation() {
    type Change = fn(&mut Swim, &mut TestEnv);
    let table: [(Change, _); 4] = [
        (|_, _| {}, 1),
        (
            |swim, env| {
                swim.detector
                    .liveness
                    .view
                    .announce_leave(&mut env.at(T0), Token(1))
            },
            0,
        ),
        (|swim, env| swim.detector.liveness.withdraw(&mut env.at(T0)), 0),
        (
            |_, env| env.shared.config.profile.evidence_pause = Duration::ZERO,
            0,
        ),
    ];

    for (row, (change, sent)) in table.into_iter().enumerate() {
        let (mut swim, mut env) = node_with_members(&["b"]);
        swim.detector.liveness.view.refute(&mut env.at(T0), 1);
        change(&mut swim, &mut env);
        swim.detector
            .liveness
            .handle_suspect(&mut env.at(T0), addr(2), &accusation("me", "b"));
        assert_eq!(env.sent.len(), sent, "row {row}");
    }
}

/// The peer reports a refused connection. With `evidence_pause` at zero, it gets no answer.
#[test]
fn a_peer_that_suspects_a_dead_member_is_sent_the_dead_message() {
    for (pause, told) in [(2, &[addr(3)][..]), (0, &[])] {
        let (mut swim, mut env) = node_with_members(&["b", "c"]);
        env.shared.config.profile.evidence_pause = Duration::from_secs(pause);
        let liveness = &mut swim.detector.liveness;
        let cx = &mut env.at(T0);
        liveness.handle_dead(cx, "b", 1, "me");
        liveness.handle_suspect(
            cx,
            addr(3),
            &Suspect {
                refused: true,
                ..accusation("b", "c")
            },
        );
        assert_eq!(env.sent, told);
    }
}

/// A node in one site with "b" and "c". It suspects "b", and has all confirmations already, from other sites.
fn with_suspected_neighbour() -> (Swim, TestEnv) {
    let far = ["x", "y", "z"];
    let (mut swim, mut env) = node_with_members(&far);
    let (cx, meta) = (&mut env.at(T0), &tags(&[("dc", "east")]));
    let mut pace = cx.config.profile.pace();
    pace.interval /= 10;
    swim.enable_sites(cx, SiteSettings::new("dc", pace));
    swim.set_meta(cx, meta.clone(), Token(1));

    let liveness = &mut swim.detector.liveness;
    for (host, name) in [(8, "b"), (9, "c")] {
        liveness.handle_alive(
            cx,
            &Alive {
                meta,
                ..alive(name, host, 1)
            },
        );
    }
    let view = &mut liveness.view;
    view.sites.update(&mut view.members, &mut view.sender.crossing);

    for from in far.iter() {
        liveness.suspect(cx, "b", 1, from);
    }
    (swim, env)
}

/// This holds even if other sites have already supplied all expected confirmations.
#[test]
fn a_new_confirmation_from_the_same_site_is_gossiped_once() {
    let (mut swim, mut env) = with_suspected_neighbour();
    let liveness = &mut swim.detector.liveness;
    let cx = &mut env.at(T0);
    let id = liveness.view.members.find("b").expect("a member");

    // This node counts as an accuser within the site only after its own probe, not after a push/pull.
    for (from, has_probed, is_gossiped) in [
        ("me", false, false),
        ("c", false, true),
        ("c", false, false),
        ("me", true, true),
        ("me", true, false),
    ] {
        finish_gossip(liveness);
        if has_probed {
            liveness.accuse_after_probe(cx, id, &accusation("b", from), 1);
        } else {
            liveness.suspect(cx, "b", 1, from);
        }
        assert_eq!(
            !liveness.view.sender.queue.is_empty(),
            is_gossiped,
            "{from} {has_probed}"
        );
    }
}

/// The lack of inbound traffic then does not delay the failure of a suspect that is one of the two.
#[test]
fn connections_refused_by_two_hosts_show_that_this_node_is_not_isolated() {
    for (refusing, verdict) in [
        (&["b", "c"][..], State::Dead),
        (&["b"], State::Suspect),
        (&["c", "d"], State::Suspect),
    ] {
        let (mut swim, mut env) = node_with_members(&["b", "c", "d", "e"]);
        let liveness = &mut swim.detector.liveness;
        let cx = &mut env.at(T0);
        liveness.suspect(cx, "b", 1, "me");
        for name in refusing {
            liveness.suspect(cx, name, 1, "me");
            let id = liveness.view.members.find(name).expect("a member");
            let asked = IndirectProbe {
                seq_no: 1,
                peers: Vec::new(),
            };
            liveness.handle_refusal(cx, id, T0, asked, &[]);
        }

        let id = liveness.view.members.find("b").expect("a member");
        let deadline = liveness.suspects.get(id).expect("a suspicion").deadline();

        liveness.handle_suspicion_timeout(&mut env.at(deadline), id);
        assert_eq!(state(&swim, "b"), Some((verdict, 1)), "{refusing:?}");
    }
}

#[test]
fn a_nack_counts_as_evidence_against_a_suspect_that_refuses_connections() {
    let (mut swim, mut env) = node_with_members(&["b", "c"]);
    let liveness = &mut swim.detector.liveness;
    let cx = &mut env.at(T0);
    liveness.suspect(cx, "b", 1, "me");
    let members = &liveness.view.members;
    let id = members.find("b").expect("a member");
    let peers = vec![Arc::clone(&members.by_name("c").expect("a member").facts)];
    liveness.handle_refusal(cx, id, T0, IndirectProbe { seq_no: 1, peers }, &[addr(3)]);
    let evidence = &liveness.suspects.get(id).expect("a suspicion").evidence;
    assert_eq!(evidence.witnesses, ["c".into()]);
}

#[test]
fn a_node_that_has_withdrawn_its_address_does_not_count_dead_messages_about_itself() {
    for (is_withdrawn, counted) in [(false, 3), (true, 0)] {
        let (mut swim, mut env) = node_with_members(&["b"]);
        let liveness = &mut swim.detector.liveness;
        if is_withdrawn {
            liveness.withdraw(&mut env.at(T0));
        }
        for incarnation in 1..=3 {
            liveness.handle_dead(&mut env.at(T0), "me", incarnation, "b");
        }
        assert_eq!(swim.recent_accusations(), counted);
    }
}

#[test]
fn a_leave_after_a_failure_changes_the_state_to_left() {
    let (mut swim, mut env) = node_with_members(&["b"]);
    for from in ["c", "b"] {
        swim.detector.liveness.handle_dead(&mut env.at(T0), "b", 1, from);
    }
    assert_eq!(state(&swim, "b"), Some((State::Left, 1)));
}

#[test]
fn a_late_ack_from_the_same_site_restores_the_full_suspicion_timeout() {
    for (seq_no, is_restored) in [(7, true), (8, false)] {
        let (mut swim, mut env) = with_suspected_neighbour();
        let liveness = &mut swim.detector.liveness;
        let id = liveness.view.members.find("b").expect("a member");
        let full = liveness.suspects.deadlines();
        liveness.suspect(&mut env.at(T0), "b", 1, "c");
        liveness.accuse_after_probe(&mut env.at(T0), id, &accusation("b", "me"), 7);
        liveness.suspects.handle_ack(id, seq_no);
        assert_eq!(liveness.suspects.deadlines() == full, is_restored);
    }
}

#[test]
fn a_dead_message_is_not_resent_for_a_leave_or_an_older_incarnation() {
    for (declared_by, incarnation, told) in [("me", 1, 1), ("me", 2, 0), ("b", 1, 0)] {
        let (mut swim, mut env) = node_with_members(&["b", "c"]);
        let liveness = &mut swim.detector.liveness;
        liveness.handle_dead(&mut env.at(T0), "b", 1, declared_by);
        let refusal = Suspect {
            incarnation,
            refused: true,
            ..accusation("b", "c")
        };
        liveness.handle_suspect(&mut env.at(T0), addr(3), &refusal);
        assert_eq!(env.sent.len(), told, "{declared_by} {incarnation}");
    }
}

#[test]
fn repeated_pings_to_a_suspect_stop_once_it_refutes() {
    for (has_refuted, is_accused_again, pings) in [(false, false, 1), (true, false, 0), (true, true, 0)] {
        let (mut swim, mut env) = node_with_members(&["b", "c"]);
        let liveness = &mut swim.detector.liveness;
        let id = liveness.view.members.find("b").expect("a member");
        liveness.accuse_after_probe(&mut env.at(T0), id, &accusation("b", "me"), 7);
        if has_refuted {
            liveness.handle_alive(&mut env.at(T0), &alive("b", 2, 2));
        }
        if is_accused_again {
            liveness.suspect(&mut env.at(T0), "b", 2, "c");
        }
        swim.detector
            .handle_timer(&mut env.at(T0), Timer::PingSuspect(id));
        assert_eq!(env.sent.len(), pings, "{has_refuted} {is_accused_again}");
    }
}
