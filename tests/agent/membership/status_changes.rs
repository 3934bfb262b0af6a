//! Members of a mixed, encrypted cluster fail, return, leave, change tags and freeze. Fyrd and Serf report the same
//! statuses.

use std::time::{Duration, Instant};

use crate::support::{
    self, Agent, AgentBuilder, Kind, TIMEOUT, eventually, run_in_parallel, wait_all_alive, wait_for_statuses,
};

const BOTH_KINDS: [Kind; 2] = [Kind::Fyrd, Kind::Serf];

#[test]
#[ignore = "tools"]
fn killed_members_are_failed_for_all_and_alive_again_after_a_restart() {
    let mut victims = [
        start_member(Kind::Fyrd, "f-victim", None),
        start_member(Kind::Serf, "s-victim", None),
    ];
    let fyrd = start_member(Kind::Fyrd, "f", Some(&victims[0]));
    let serf = start_member(Kind::Serf, "s", Some(&fyrd));
    assert_eq!(victims[1].cli(&["join", &serf.address()]).code, Some(0));
    wait_all_alive(&[&fyrd, &serf, &victims[0], &victims[1]]);

    victims.iter_mut().for_each(Agent::kill);
    let failed = [
        ("f", "alive"),
        ("s", "alive"),
        ("f-victim", "failed"),
        ("s-victim", "failed"),
    ];
    wait_for_statuses(&[&fyrd, &serf], &failed);

    // Each must refute its old record, which has a higher incarnation.
    for victim in &mut victims {
        victim.restart();
        assert_eq!(
            victim.cli(&["join", &serf.address()]).code,
            Some(0),
            "{} joins again",
            victim.name()
        );
    }
    wait_all_alive(&[&fyrd, &serf, &victims[0], &victims[1]]);
}

#[test]
#[ignore = "tools"]
fn fyrd_and_serf_can_each_force_leave_and_prune_fyrd_and_serf_members() {
    run_in_parallel(&BOTH_KINDS, |&remover| {
        let other = if remover == Kind::Serf {
            Kind::Fyrd
        } else {
            Kind::Serf
        };
        let remover = start_member(remover, "remover", None);
        let witness = start_member(other, "witness", Some(&remover));
        let mut victims =
            BOTH_KINDS.map(|kind| start_member(kind, &format!("{kind:?}-victim"), Some(&witness)));
        wait_all_alive(&[&remover, &witness, &victims[0], &victims[1]]);

        victims.iter_mut().for_each(Agent::kill);
        let (first, second) = (victims[0].name(), victims[1].name());
        let alive = [("remover", "alive"), ("witness", "alive")];
        let alive_and = |more: &[(&'static str, &'static str)]| [&alive[..], more].concat();
        assert_eq!([first, second], ["Fyrd-victim", "Serf-victim"]);
        wait_for_statuses(
            &[&remover, &witness],
            &alive_and(&[("Fyrd-victim", "failed"), ("Serf-victim", "failed")]),
        );

        for name in [first, second] {
            let done = remover.cli(&["force-leave", name]);
            assert_eq!((done.code, done.stdout.as_str()), (Some(0), ""), "{done:?}");
        }
        wait_for_statuses(
            &[&remover, &witness],
            &alive_and(&[("Fyrd-victim", "left"), ("Serf-victim", "left")]),
        );

        let prune = || {
            for name in [first, second] {
                assert_eq!(remover.cli(&["force-leave", "-prune", name]).code, Some(0));
            }
        };
        prune();
        // Only gossip carries a prune, and Serf's random choice may send all four copies to the two dead members. So
        // repeat the command on Serf until the witness has seen it. Fyrd needs it only once.
        if remover.kind() == Kind::Serf {
            eventually("the witness hears of the prune", TIMEOUT, || {
                let seen = witness.statuses()?;
                if seen.len() == alive.len() {
                    return Ok(());
                }
                prune();
                Err(format!("{seen:?}"))
            });
        }
        wait_for_statuses(&[&remover, &witness], &alive);
    });
}

#[test]
#[ignore = "tools"]
fn all_members_see_a_graceful_leave_as_left() {
    let fyrd = start_member(Kind::Fyrd, "f", None);
    let serf = start_member(Kind::Serf, "s", Some(&fyrd));
    let mut by_command = BOTH_KINDS.map(|kind| start_member(kind, &format!("{kind:?}-command"), Some(&serf)));
    let mut by_signal = BOTH_KINDS.map(|kind| start_member(kind, &format!("{kind:?}-signal"), Some(&fyrd)));
    wait_all_alive(&[
        &fyrd,
        &serf,
        &by_command[0],
        &by_command[1],
        &by_signal[0],
        &by_signal[1],
    ]);

    for agent in &mut by_command {
        assert_eq!(agent.cli(&["leave"]).success(), "Graceful leave complete\n");
        assert_eq!(agent.wait_for_exit(), Some(0), "{} after its leave", agent.name());
    }
    for agent in &mut by_signal {
        agent.signal("INT");
        assert_eq!(agent.wait_for_exit(), Some(0), "{} after SIGINT", agent.name());
        assert!(
            agent.log().contains("Gracefully shutting down agent"),
            "{}",
            agent.log()
        );
    }

    let left = [
        ("f", "alive"),
        ("s", "alive"),
        ("Fyrd-command", "left"),
        ("Serf-command", "left"),
        ("Fyrd-signal", "left"),
        ("Serf-signal", "left"),
    ];
    wait_for_statuses(&[&fyrd, &serf], &left);
}

#[test]
#[ignore = "tools"]
fn a_left_member_may_come_back() {
    let fyrd = start_member(Kind::Fyrd, "f", None);
    let serf = start_member(Kind::Serf, "s", Some(&fyrd));
    let mut returning = BOTH_KINDS.map(|kind| start_member(kind, &format!("{kind:?}-back"), Some(&serf)));
    wait_all_alive(&[&fyrd, &serf, &returning[0], &returning[1]]);

    for agent in &mut returning {
        agent.cli(&["leave"]).success();
        agent.wait_for_exit();
    }
    wait_for_statuses(
        &[&fyrd, &serf],
        &[
            ("f", "alive"),
            ("s", "alive"),
            ("Fyrd-back", "left"),
            ("Serf-back", "left"),
        ],
    );

    for agent in &mut returning {
        agent.restart();
        assert_eq!(agent.cli(&["join", &fyrd.address()]).code, Some(0));
    }
    wait_all_alive(&[&fyrd, &serf, &returning[0], &returning[1]]);
}

#[test]
#[ignore = "tools"]
fn a_change_of_tags_reaches_all() {
    let fyrd = start_member(Kind::Fyrd, "f", None);
    let serf = start_member(Kind::Serf, "s", Some(&fyrd));
    let witnesses = BOTH_KINDS.map(|kind| start_member(kind, &format!("{kind:?}-witness"), Some(&serf)));
    let all = [&fyrd, &serf, &witnesses[0], &witnesses[1]];
    wait_all_alive(&all);

    for (changed, value) in [(&fyrd, "new=value é <&>"), (&serf, "")] {
        let set = format!("fresh={value}");
        let done = changed.cli(&["tags", "-set", &set, "-set", "role=changed", "-delete", "gone"]);
        assert_eq!(done.success(), "Successfully updated agent tags\n");
        for witness in all {
            let what = format!("{} sees the new tags of {}", witness.name(), changed.name());
            eventually(&what, TIMEOUT, || {
                let members = witness.members()?;
                let tags = members
                    .iter()
                    .find(|member| member.name == changed.name())
                    .map(|member| &member.tags);
                let expected =
                    [("fresh", value), ("role", "changed")].map(|(k, v)| (k.to_owned(), v.to_owned()));
                if tags == Some(&expected.into()) {
                    Ok(())
                } else {
                    Err(format!("{tags:?}"))
                }
            });
        }
    }
}

/// A briefly frozen member is suspected, but refutes the suspicion.
#[test]
#[ignore = "tools"]
fn a_frozen_member_refutes_the_suspicion() {
    run_in_parallel(&BOTH_KINDS, |&kind| {
        let (fyrd, serf, sleeper) = start_three_members(kind);
        let all = [&fyrd, &serf, &sleeper];

        sleeper.signal("STOP");
        eventually("the frozen member is suspected", TIMEOUT, || {
            let suspected = [&fyrd, &serf]
                .iter()
                .any(|agent| agent.log().contains("Suspect sleeper"));
            if suspected {
                Ok(())
            } else {
                Err("nobody suspects it".to_owned())
            }
        });

        sleeper.signal("CONT");
        // Longer than the maximum suspicion timeout at this cluster size, so that an unrefuted suspicion would expire.
        assert_no_lasting_failure(&all, Duration::from_secs(26));
        wait_all_alive(&all);
    });
}

/// The member stays frozen until it is declared failed.
#[test]
#[ignore = "tools"]
fn a_member_frozen_for_long_returns_when_it_wakes() {
    run_in_parallel(&BOTH_KINDS, |&kind| {
        let (fyrd, serf, sleeper) = start_three_members(kind);
        sleeper.signal("STOP");
        wait_for_statuses(
            &[&fyrd, &serf],
            &[("f", "alive"), ("s", "alive"), ("sleeper", "failed")],
        );
        sleeper.signal("CONT");
        wait_all_alive(&[&fyrd, &serf, &sleeper]);
    });
}

fn start_member(kind: Kind, name: &str, seed: Option<&Agent>) -> Agent {
    let builder = AgentBuilder::new(kind, name)
        .key(Some(support::KEY_32))
        .arg("-tag=role=before")
        .arg("-tag=gone=soon");
    match seed {
        Some(seed) => builder.join(seed).start(),
        None => builder.start(),
    }
}

fn start_three_members(kind: Kind) -> (Agent, Agent, Agent) {
    let fyrd = start_member(Kind::Fyrd, "f", None);
    let serf = start_member(Kind::Serf, "s", Some(&fyrd));
    let sleeper = start_member(kind, "sleeper", Some(&serf));
    wait_all_alive(&[&fyrd, &serf, &sleeper]);
    (fyrd, serf, sleeper)
}

/// Watches for `span`, and panics if an agent lists a member as not alive for 15 s in a row.
fn assert_no_lasting_failure(agents: &[&Agent], span: Duration) {
    const MAX_DOWNTIME: Duration = Duration::from_secs(15);
    let start = Instant::now();
    let mut last_good = vec![start; agents.len()];
    while start.elapsed() < span {
        for (agent, last_good) in agents.iter().zip(&mut last_good) {
            let statuses = agent.statuses();
            let good = statuses
                .as_ref()
                .is_ok_and(|seen| seen.values().all(|status| status == "alive"));
            if good {
                *last_good = Instant::now();
            }
            assert!(
                last_good.elapsed() < MAX_DOWNTIME,
                "{} sees for too long: {statuses:?}",
                agent.name()
            );
        }
        std::thread::sleep(Duration::from_millis(300));
    }
}
