//! A host that returns with its snapshot catches up, and passes no old events to hosts that were reinstalled meanwhile.

use std::fs;

use crate::support::{Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, until, wait_all_alive};

fn builder(kind: Kind, name: &str) -> AgentBuilder {
    AgentBuilder::new(kind, name).key(Some(KEY_32)).args([
        "-snapshot=snapshot",
        "-tag=role=web",
        "-event-handler=user=echo $SERF_USER_EVENT >>events",
    ])
}

fn send(agent: &Agent, name: &str) {
    agent.cli(&["event", "-coalesce=false", name]).success();
}

/// Waits until each agent has handled the last of these events, and asserts that it has handled exactly these.
#[track_caller]
fn assert_handled(agents: &[&Agent], expected: &[&str]) {
    for agent in agents {
        until("the last event is handled", || {
            agent.lines("events").last().map(String::as_str) == expected.last().copied()
        });
        assert_eq!(agent.lines("events"), expected, "{}", agent.name());
    }
}

/// Kills an agent once its snapshot has all its events.
fn kill_when_stored(agent: &mut Agent) {
    eventually("the events are stored", TIMEOUT, || {
        let info = agent.info();
        let is_stored = info["serf"]["event_time"] == info["snapshot"]["event_time"];
        is_stored.then_some(()).ok_or_else(|| format!("{info:?}"))
    });
    agent.kill();
}

/// Starts a stopped agent with an empty disk.
fn reinstall(agent: &mut Agent) {
    fs::remove_dir_all(agent.file("snapshot")).unwrap();
    fs::remove_file(agent.file("events")).unwrap();
    agent.restart();
}

#[test]
#[ignore = "tools"]
fn reinstalled_hosts_and_a_new_serf_member_run_no_old_events_of_a_host_that_was_off() {
    let mut a = builder(Kind::Fyrd, "a").start();
    let mut b = builder(Kind::Fyrd, "b").join(&a).start();
    let mut old = builder(Kind::Fyrd, "old").join(&a).start();
    wait_all_alive(&[&a, &b, &old]);
    send(&a, "reboot");
    assert_handled(&[&a, &b, &old], &["reboot"]);
    for agent in [&mut old, &mut a, &mut b] {
        kill_when_stored(agent);
    }

    reinstall(&mut a);
    reinstall(&mut b);
    let serf = builder(Kind::Serf, "serf").join(&a).start();
    wait_all_alive(&[&a, &b, &serf]);
    send(&a, "provision");
    assert_handled(&[&a, &b, &serf], &["provision"]);

    old.restart();
    wait_all_alive(&[&a, &b, &serf, &old]);
    for peer in [&a, &b, &serf] {
        old.cli(&["join", &peer.address()]).success();
    }
    send(&old, "new");
    assert_handled(&[&a, &b, &serf], &["provision", "new"]);
    assert_eq!(
        old.log_count("Not passing on the user events in the snapshot (1)"),
        1
    );

    // Serf shows the install ID neither as a tag, nor as a part of one.
    for member in serf.members().unwrap() {
        assert_eq!(member.tags, [("role".to_owned(), "web".to_owned())].into());
    }
}

#[test]
#[ignore = "tools"]
fn a_host_that_has_left_catches_up_when_it_is_joined_again_through_serf() {
    let serf = builder(Kind::Serf, "serf").start();
    let mut retired = builder(Kind::Fyrd, "retired").join(&serf).start();
    wait_all_alive(&[&serf, &retired]);
    retired.cli(&["leave"]).success();
    assert_eq!(retired.wait_for_exit(), Some(0));
    send(&serf, "missed");
    assert_handled(&[&serf], &["missed"]);

    retired.restart();
    wait_all_alive(&[&serf, &retired]);
    send(&retired, "new");
    assert_handled(&[&retired], &["missed", "new"]);
}

#[test]
fn stored_events_reach_a_restarted_peer_although_the_seed_has_a_new_disk() {
    let mut seed = builder(Kind::Fyrd, "seed").start();
    let mut a = builder(Kind::Fyrd, "a").join(&seed).start();
    let mut b = builder(Kind::Fyrd, "b").join(&seed).start();
    wait_all_alive(&[&seed, &a, &b]);
    send(&a, "v1");
    assert_handled(&[&seed, &a, &b], &["v1"]);
    kill_when_stored(&mut b);
    send(&a, "missed");
    assert_handled(&[&seed, &a], &["v1", "missed"]);
    kill_when_stored(&mut a);
    seed.kill();

    reinstall(&mut seed);
    a.restart();
    a.wait_for_log("Not passing on the user events in the snapshot");
    b.restart();
    until("b catches up", || {
        b.lines("events").contains(&"missed".to_owned())
    });
}
