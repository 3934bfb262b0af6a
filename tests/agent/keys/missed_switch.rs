//! `keys use` on a host that has seen a member with only the new key. The lockout check is skipped only if the host is
//! in a minority.

use crate::support::keys::fingerprint;
use crate::support::{
    Agent, AgentBuilder, KEY_16 as NEW, KEY_32 as OLD, Kind, http, run_in_parallel, until, wait_all_alive,
};

const TOKEN: &str = "a-token-for-the-http-server";

/// Agents with the names `n0`, `n1` and so on, which have only the old key.
fn cluster(size: usize) -> Vec<Agent> {
    let builder = |number| {
        AgentBuilder::new(Kind::Fyrd, &format!("n{number}"))
            .with_file("ring", OLD)
            .with_file("token", TOKEN)
            .with_file("agent.json", r#"{"reconnect_interval":"1s"}"#)
            .args([
                "-keyring-file=ring",
                "-config-file=agent.json",
                "-snapshot=snapshot",
                "-profile=local",
                http::FLAG,
                "-http-token-file=token",
            ])
    };
    let agents: Vec<Agent> = (0..size).map(|number| builder(number).start()).collect();
    for agent in &agents[1..] {
        agent.cli(&["join", &agents[0].address()]).success();
    }
    wait_all_alive(&Vec::from_iter(&agents));
    agents
}

/// Kills all agents but the first `live` ones.
fn kill_the_rest(agents: &mut [Agent], live: usize) {
    agents[live..].iter_mut().for_each(Agent::kill);
    until("only the killed agents have failed", || {
        let statuses = agents[0].statuses().expect("members").into_values();
        statuses
            .enumerate()
            .all(|(number, status)| (status == "failed") == (number >= live))
    });
}

/// `live` hosts with both keys, then `down` hosts that have missed the installation, and one with only the new key.
fn with_one_host_ahead(live: usize, down: usize) -> Vec<Agent> {
    let mut agents = cluster(live + down + 1);
    kill_the_rest(&mut agents, live);
    agents[0].cli(&["keys", "install", NEW]).success();
    agents[live + down].write("ring", NEW);
    agents[live + down].restart();
    agents[0].wait_for_log(&advice());
    agents
}

fn advice() -> String {
    format!("run 'fyrd keys use {}'", fingerprint(NEW))
}

fn uses(agent: &Agent, key: &str) -> bool {
    agent.info()["encryption"]["primary_key"] == fingerprint(key)
}

#[test]
fn keys_use_refuses_to_lock_out_a_failed_member_if_at_least_half_are_live() {
    run_in_parallel(&[3, 2], |&live| {
        let agents = with_one_host_ahead(live, 1);
        let refused = agents[0].cli(&["keys", "use", NEW]);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        assert!(
            refused.stdout.contains(&format!("n{live}  failed")),
            "{refused:?}"
        );
        assert!(agents[..live].iter().all(|agent| uses(agent, OLD)));

        agents[0].cli(&["keys", "use", "-force", NEW]).success();
        until("the host with only the new key is back", || {
            agents[0].statuses().expect("members")[agents[live + 1].name()] == "alive"
        });
    });
}

/// A minority cannot distinguish this from having missed a rotation.
#[test]
fn keys_use_in_a_minority_succeeds_and_warns_about_the_failed_members() {
    let agents = with_one_host_ahead(2, 2);
    let used = agents[0].cli(&["keys", "use", NEW]);
    assert!(
        used.stderr.contains("n2 (failed), n3 (failed)") && used.stderr.contains("locked out"),
        "{used:?}"
    );
    used.success();
    assert!(uses(&agents[0], NEW) && uses(&agents[1], NEW));
}

#[test]
fn two_hosts_that_missed_a_rotation_rejoin_after_keys_use_on_one_of_them() {
    let mut agents = cluster(5);
    agents[0].cli(&["keys", "install", NEW]).success();
    kill_the_rest(&mut agents, 3);

    agents[0].cli(&["keys", "use", "-force", NEW]).success();
    agents[0].cli(&["keys", "remove", "-force", OLD]).success();
    until("the changes are no longer gossiped", || {
        agents[..3]
            .iter()
            .all(|agent| agent.info()["serf"]["query_queue"] == "0")
    });

    agents[3..].iter_mut().for_each(Agent::restart);
    agents[3].cli(&["join", &agents[4].address()]).success();
    agents[3].wait_for_log(&advice());
    agents[3].cli(&["keys", "use", &fingerprint(NEW)]).success();
    wait_all_alive(&Vec::from_iter(&agents));
    assert!(agents.iter().all(|agent| uses(agent, NEW)));
}

#[test]
fn a_host_that_has_the_new_key_is_told_only_to_use_it_after_all_other_reasons() {
    let mut agents = cluster(2);
    agents[0].cli(&["keys", "install", NEW]).success();
    agents[1].cli(&["drain", "-wait=0s"]).success();
    for agent in &mut agents {
        agent.signal("TERM");
        agent.wait_for_exit();
    }
    agents[0].write("ring", NEW);
    agents.iter_mut().for_each(Agent::restart);

    let host = &agents[1];
    host.wait_for_log("uses a different key: cannot join");
    let authorization = format!("Authorization: Bearer {TOKEN}");
    let readiness = http::request(host, "GET", "/readyz", &[&authorization]).body;
    assert!(readiness.contains("drained"), "{readiness}");
    for text in [host.cli(&["members"]).stderr, readiness] {
        assert!(!text.contains("keys export"), "{text}");
        assert!(
            text.trim_end().ends_with(&format!("{} on this host", advice())),
            "{text}"
        );
    }
    assert_eq!(host.log_count("keys export"), 0);

    let anonymous = http::get(host, "/readyz").body;
    assert!(
        anonymous.contains("another member refuses this agent"),
        "{anonymous}"
    );

    host.cli(&["keys", "use", &fingerprint(NEW)]).success();
    wait_all_alive(&Vec::from_iter(&agents));
}

#[test]
fn a_failed_join_advises_keys_use_only_if_this_host_has_the_targets_key() {
    let unknown_key = Kind::Fyrd.run(&["keygen"]).success();
    let [ahead, stranger, host] = [("ahead", NEW), ("stranger", unknown_key.trim()), ("host", OLD)]
        .map(|(name, key)| AgentBuilder::new(Kind::Fyrd, name).key(Some(key)).start());
    host.cli(&["keys", "install", NEW]).success();

    for (target, has_key) in [(&ahead, true), (&stranger, false)] {
        let output = host.cli(&["join", &target.address()]);
        assert_eq!(output.code, Some(1));
        assert_eq!(output.stderr.contains(&advice()), has_key, "{output:?}");
        assert_eq!(output.stderr.contains("keys export"), !has_key, "{output:?}");
    }

    host.cli(&["keys", "use", &fingerprint(NEW)]).success();
    host.cli(&["join", &ahead.address()]).success();
}

#[test]
fn a_failed_start_does_not_advise_keys_use_which_needs_a_running_agent() {
    let ahead = AgentBuilder::new(Kind::Fyrd, "ahead").key(Some(NEW)).start();
    let exit = AgentBuilder::new(Kind::Fyrd, "host")
        .with_file("ring", &format!(r#"["{OLD}", "{NEW}"]"#))
        .arg("-keyring-file=ring")
        .join(&ahead)
        .try_start()
        .expect_err("a failed start");
    assert!(exit.output.contains("keys export"), "{exit:?}");
    assert!(!exit.output.contains("keys use"), "{exit:?}");
}

#[test]
fn the_advice_to_use_a_key_ends_only_when_the_same_member_has_another_key() {
    let unknown_key = Kind::Fyrd.run(&["keygen"]).success();
    let [ahead, stranger, host] = [("ahead", NEW), ("stranger", unknown_key.trim()), ("host", OLD)]
        .map(|(name, key)| AgentBuilder::new(Kind::Fyrd, name).key(Some(key)).start());
    host.cli(&["keys", "install", NEW]).success();

    for target in [&ahead, &stranger] {
        assert_eq!(host.cli(&["join", &target.address()]).code, Some(1));
    }
    let warning = host.cli(&["members"]).stderr;
    assert!(warning.contains(&advice()), "{warning}");

    ahead.cli(&["keys", "install", unknown_key.trim()]).success();
    ahead.cli(&["keys", "use", unknown_key.trim()]).success();
    let error = host.cli(&["join", &ahead.address()]).stderr;
    assert!(error.contains("keys export"), "{error}");
    assert!(!host.cli(&["members"]).stderr.contains(&advice()));
}

#[test]
fn keys_use_fetches_earlier_events_for_a_host_that_has_left_but_not_for_a_new_one() {
    let mut agents = cluster(2);
    agents[0].cli(&["keys", "install", NEW]).success();
    agents[1].signal("INT");
    agents[1].wait_for_exit();
    agents[0].cli(&["keys", "use", "-force", NEW]).success();
    agents[0].cli(&["keys", "remove", "-force", OLD]).success();
    agents[0].cli(&["event", "-coalesce=false", "earlier"]).success();
    until("the event is no longer gossiped", || {
        agents[0].info()["serf"]["event_queue"] == "0"
    });

    agents[1].restart();
    let new = AgentBuilder::new(Kind::Fyrd, "new")
        .with_file("ring", &format!(r#"["{OLD}", "{NEW}"]"#))
        .arg("-keyring-file=ring")
        .start();
    for (host, expected) in [(&new, 0), (&agents[1], 1)] {
        assert_eq!(host.cli(&["join", &agents[0].address()]).code, Some(1));
        host.cli(&["keys", "use", NEW]).success();

        agents[0]
            .cli(&["event", "-coalesce=false", host.name()])
            .success();
        host.wait_for_log(&format!("user-event: {}", host.name()));
        assert_eq!(host.log_count("user-event: earlier"), expected);
    }
}
