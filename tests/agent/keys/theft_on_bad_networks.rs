//! A rotation that leaves a stolen host out, on networks that lose packets or do not connect all hosts.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::support::network::{Network, Routed};
use crate::support::theft::{acquainted, assert_is_out, keys, rotate, with_keyring};
use crate::support::{self, Agent, KEY_32, TIMEOUT, all_alive, eventually};

/// The environment variable with the number of members. benches/README.md has the times for 100.
const MEMBERS: &str = "FYRD_THEFT_MEMBERS";

#[test]
#[ignore = "root"]
fn a_stolen_host_is_out_within_ten_seconds_though_packets_are_lost() {
    let count = std::env::var(MEMBERS).map_or(25, |text| text.parse().expect("a number"));
    let network =
        Network::new().unwrap_or_else(|reason| panic!("this test needs a network of its own: {reason}"));
    let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
    let mut agents: Vec<Agent> = Vec::new();
    for (number, plan) in (1..).zip(acquainted(&names.iter().map(String::as_str).collect::<Vec<_>>())) {
        let plan = agents.iter().take(1).fold(plan, |plan, seed| plan.join(seed));
        let plan = plan
            .host(&format!("127.0.1.{number}"))
            .launcher(&network.launcher());
        agents.push(plan.start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    network.lose(5);
    let lost = agents.pop().expect("the lost host");
    let is_over = AtomicBool::new(false);
    let (took, events) = std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let mut sent = 0;
            while !is_over.load(Relaxed) {
                agents[sent % agents.len()]
                    .cli(&["event", &format!("job-{sent}")])
                    .success();
                sent += 1;
            }
            sent
        });
        let begun = Instant::now();
        let told = rotate(&agents[0], &[&format!("-without={}", lost.name())]);
        let took = begun.elapsed();
        is_over.store(true, Relaxed);
        told.success();
        (took, worker.join().expect("the worker"))
    });
    println!("{count} members: {took:?}, {events} events meanwhile");
    for agent in &agents {
        eventually(
            &format!("{} has heard all events once", agent.name()),
            TIMEOUT,
            || {
                let heard = support::heard(&agent.log(), "job-");
                if heard.len() == events && heard.values().all(|&times| times == 1) {
                    Ok(())
                } else {
                    Err(format!("{heard:?}"))
                }
            },
        );
    }
    assert_is_out(&lost, KEY_32, &agents.iter().collect::<Vec<_>>());
    assert!(took < Duration::from_secs(10), "{took:?}");
}

#[test]
#[ignore = "root"]
fn a_host_gets_the_key_though_the_leader_reaches_it_only_through_another_one() {
    let mut network =
        Routed::new(4).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for (host, plan) in acquainted(&["lead", "between", "far", "lost"])
        .into_iter()
        .enumerate()
    {
        let plan = agents.iter().take(1).fold(plan, |plan, seed| plan.join(seed));
        agents.push(
            plan.host(&network.address(host))
                .launcher(&network.launcher(host))
                .start(),
        );
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    network.cut(&[0], &[2]);
    network.cut(&[2], &[0]);
    rotate(&agents[0], &["-without=lost"]).success();
    assert_is_out(&agents[3], KEY_32, &agents[..3].iter().collect::<Vec<_>>());
}

#[test]
#[ignore = "root"]
fn eighteen_members_rotate_ten_times_though_a_tenth_of_the_packets_is_lost() {
    let network =
        Network::new().unwrap_or_else(|reason| panic!("this test needs a network of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for number in 1..=18 {
        let plan = with_keyring(&format!("n{number}")).host(&format!("127.0.1.{number}"));
        let plan = agents.iter().take(1).fold(plan, |plan, seed| plan.join(seed));
        agents.push(plan.launcher(&network.launcher()).start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    network.lose(10);
    for leader in &agents[..10] {
        let (old, begun) = (keys(leader), Instant::now());
        leader.cli(&["keys", "rotate"]).success();
        println!("{:?}", begun.elapsed());
        let new = keys(leader);
        assert!(new.len() == 1 && new != old && agents.iter().all(|agent| keys(agent) == new));
    }
}
