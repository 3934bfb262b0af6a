//! Excluding a stolen host on networks with packet loss or partial connectivity.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::support::network::{Network, RoutedNetwork};
use crate::support::theft::{assert_excluded, keys, rotate, with_keyring, with_known_hosts};
use crate::support::{self, Agent, KEY_32, TIMEOUT, eventually, wait_all_alive};

/// The environment variable with the number of members.
const MEMBER_COUNT_VARIABLE: &str = "FYRD_THEFT_MEMBERS";

#[test]
#[ignore = "root"]
fn a_stolen_host_is_excluded_within_ten_seconds_despite_packet_loss() {
    let count = std::env::var(MEMBER_COUNT_VARIABLE).map_or(25, |text| text.parse().expect("a number"));
    let network =
        Network::new().unwrap_or_else(|reason| panic!("this test needs a network of its own: {reason}"));
    let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
    let mut agents: Vec<Agent> = Vec::new();
    for (number, builder) in (1..).zip(with_known_hosts(
        &names.iter().map(String::as_str).collect::<Vec<_>>(),
    )) {
        let builder = agents
            .iter()
            .take(1)
            .fold(builder, |builder, seed| builder.join(seed));
        let builder = builder
            .host(&format!("127.0.1.{number}"))
            .launcher(&network.launcher());
        agents.push(builder.start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    network.lose(5);
    let lost = agents.pop().expect("the lost host");
    let is_done = AtomicBool::new(false);
    let (took, events) = std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let mut sent = 0;
            while !is_done.load(Relaxed) {
                agents[sent % agents.len()]
                    .cli(&["event", &format!("job-{sent}")])
                    .success();
                sent += 1;
            }
            sent
        });
        let started_at = Instant::now();
        let output = rotate(&agents[0], &[&format!("-without={}", lost.name())]);
        let took = started_at.elapsed();
        is_done.store(true, Relaxed);
        output.success();
        (took, worker.join().expect("the worker"))
    });
    println!("{count} members: {took:?}, {events} events meanwhile");

    for agent in &agents {
        eventually(
            &format!("{} has heard all events once", agent.name()),
            TIMEOUT,
            || {
                let heard = support::count_logged_events(&agent.log(), "job-");
                if heard.len() == events && heard.values().all(|&times| times == 1) {
                    Ok(())
                } else {
                    Err(format!("{heard:?}"))
                }
            },
        );
    }
    assert_excluded(&lost, KEY_32, &agents.iter().collect::<Vec<_>>());
    assert!(took < Duration::from_secs(10), "{took:?}");
}

#[test]
#[ignore = "root"]
fn a_host_gets_the_new_key_without_a_direct_path_to_the_leader() {
    let mut network = RoutedNetwork::new(4)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for (host, builder) in with_known_hosts(&["lead", "between", "far", "lost"])
        .into_iter()
        .enumerate()
    {
        let builder = agents
            .iter()
            .take(1)
            .fold(builder, |builder, seed| builder.join(seed));
        agents.push(
            builder
                .host(&network.address(host))
                .launcher(&network.launcher(host))
                .start(),
        );
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    network.cut(&[0], &[2]);
    network.cut(&[2], &[0]);
    rotate(&agents[0], &["-without=lost"]).success();
    assert_excluded(&agents[3], KEY_32, &agents[..3].iter().collect::<Vec<_>>());
}

#[test]
#[ignore = "root"]
fn eighteen_members_rotate_ten_times_at_ten_percent_loss() {
    let network =
        Network::new().unwrap_or_else(|reason| panic!("this test needs a network of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for number in 1..=18 {
        let builder = with_keyring(&format!("n{number}")).host(&format!("127.0.1.{number}"));
        let builder = agents
            .iter()
            .take(1)
            .fold(builder, |builder, seed| builder.join(seed));
        agents.push(builder.launcher(&network.launcher()).start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    network.lose(10);
    for leader in &agents[..10] {
        let old = keys(leader);
        let started_at = Instant::now();
        leader.cli(&["keys", "rotate"]).success();
        println!("{:?}", started_at.elapsed());
        let new = keys(leader);
        assert!(new.len() == 1 && new != old && agents.iter().all(|agent| keys(agent) == new));
    }
}
