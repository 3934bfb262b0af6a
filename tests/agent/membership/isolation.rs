//! An isolated agent reports it at once, and stays in service while it hears other members.

use crate::support::{
    Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, http, wait_all_alive, wait_for_statuses,
};

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .args(["-profile=wan", "-snapshot=snapshot"])
}

#[test]
fn the_survivors_of_half_a_cluster_stay_ready() {
    let first = builder("n0").arg(http::FLAG).start();
    let others = Vec::from_iter((1..6).map(|number| {
        builder(&format!("n{number}"))
            .arg(http::FLAG)
            .join(&first)
            .start()
    }));
    let all = Vec::from_iter([&first].into_iter().chain(&others));
    wait_all_alive(&all);

    let (survivors, lost) = all.split_at(3);
    lost.iter().for_each(|agent| agent.signal("STOP"));
    eventually("the survivors agree on the failures", 3 * TIMEOUT, || {
        let mut failed = 0;
        for agent in survivors {
            let answer = http::get(agent, "/readyz");
            assert_eq!(answer.status, 200, "{}: {}", agent.name(), answer.body);
            failed += agent
                .statuses()?
                .values()
                .filter(|status| *status == "failed")
                .count();
        }
        std::thread::sleep(std::time::Duration::from_millis(500));
        (failed == 9).then_some(()).ok_or(format!("{failed} of 9"))
    });
}

#[test]
fn a_renamed_seed_is_joined_again() {
    let mut seed = builder("seed").start();
    let member = builder("member")
        .arg(format!("-retry-join={}", seed.address()))
        .start();
    wait_all_alive(&[&seed, &member]);
    // The member ties the address to the name when it looks up its seeds again, after at most 15 s.
    let joined = std::time::Instant::now();
    crate::support::until("the member has looked again", || joined.elapsed().as_secs() > 16);

    seed.signal("INT");
    seed.wait_for_exit();
    seed.rename("Seed");
    seed.restart();
    wait_for_statuses(
        &[&member],
        &[("Seed", "alive"), ("member", "alive"), ("seed", "left")],
    );
    assert_eq!(seed.statuses().unwrap()["member"], "alive");
}

#[test]
fn isolation_and_its_end_are_reported_by_event_info_and_log() {
    let handler = "-event-handler=isolated,isolation-over=echo $SERF_EVENT >>events";
    let lonely = AgentBuilder::new(Kind::Fyrd, "lonely")
        .arg(handler)
        .arg("-event-handler=echo $SERF_EVENT >>all")
        .start();
    let peers: Vec<Agent> = (0..4)
        .map(|i| {
            AgentBuilder::new(Kind::Fyrd, &format!("p{i}"))
                .join(&lonely)
                .start()
        })
        .collect();
    let all: Vec<&Agent> = peers.iter().chain([&lonely]).collect();
    wait_all_alive(&all);
    assert!(!lonely.info().contains_key("isolation"));

    for peer in &peers {
        peer.signal("STOP");
    }
    let wait_for = |lines: &[&str]| {
        eventually("the handler runs", TIMEOUT, || {
            let found = lonely.lines("events");
            if found == lines {
                Ok(())
            } else {
                Err(format!("{found:?}"))
            }
        });
    };
    wait_for(&["isolated"]);
    assert!(lonely.info().contains_key("isolation"), "{:?}", lonely.info());
    lonely.wait_for_log("this host may be isolated");

    for peer in &peers {
        peer.signal("CONT");
    }
    wait_for(&["isolated", "isolation-over"]);
    assert!(!lonely.info().contains_key("isolation"));
    wait_all_alive(&all);
    let unknown_to_serf = |line: &String| line.starts_with("isolat");
    assert!(!lonely.lines("all").iter().any(unknown_to_serf));
}
