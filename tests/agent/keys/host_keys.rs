//! Host keys through the life of a fleet: reinstalls, renames, clones, renewals and upgrades.

use serde_json::Value;

use crate::support::keys::{host_entries, install_token, own_fingerprint, wait_for_host_entry};
use crate::support::theft::{assert_excluded, cluster, keys, rotate, with_keyring, with_known_hosts};
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, http, until, wait_all_alive};

fn hosts_json(agent: &Agent) -> Value {
    serde_json::from_str(&agent.cli(&["keys", "hosts", "-format=json"]).success()).expect("JSON")
}

fn wait_until_ready(agent: &Agent) {
    until(&format!("{} is ready for a theft", agent.name()), || {
        hosts_json(agent)["ready"] == true
    });
}

/// Restarts an agent without its host key and known hosts, before any member detects the outage.
fn reinstall(agent: &mut Agent) {
    agent.kill();
    for file in ["ring.host-key", "ring.known-hosts"] {
        std::fs::remove_file(agent.file(file)).expect("a file");
    }
    agent.restart();
}

#[test]
fn agents_learn_host_keys_and_report_a_changed_one() {
    let n1 = with_keyring("n1").arg("-http-addr=unix:http.sock").start();
    let mut n2 = with_keyring("n2").join(&n1).start();
    let n3 = AgentBuilder::new(Kind::Fyrd, "n3")
        .key(Some(KEY_32))
        .arg("-snapshot=")
        .join(&n1)
        .start();
    wait_all_alive(&[&n1, &n2, &n3]);

    let old = own_fingerprint(&n2);
    wait_for_host_entry(&n1, "n2", &old);
    wait_for_host_entry(&n2, "n1", &own_fingerprint(&n1));
    wait_for_host_entry(&n1, "n3", "cannot take part");
    assert_eq!(n3.log_count("no host key"), 0);
    let asked = n3.cli(&["keys", "hosts"]);
    assert!(
        asked
            .stdout
            .contains("it has neither a snapshot nor a keyring_file"),
        "{asked:?}"
    );

    let has_problems = |count| {
        http::get(&n1, "/metrics")
            .body
            .contains(&format!("\nfyrd_host_key_problems {count}"))
    };
    let state = hosts_json(&n1);
    assert!(
        state["ready"] == false && state["young"][0] == "n2" && state["without_key"][0] == "n3",
        "{state}"
    );
    assert!(has_problems(0));

    reinstall(&mut n2);
    let new = own_fingerprint(&n2);
    wait_for_host_entry(
        &n1,
        "n2",
        &format!("has another key now, {new}, which is not trusted"),
    );
    assert!(host_entries(&n1)["n2"].contains(&old) && has_problems(1));
    assert_eq!(n1.log_count("The host key of n2 has changed"), 1);

    let refused = n1.cli(&["keys", "trust", &old]);
    assert_eq!(refused.code, Some(1));
    let output = refused.stdout + &refused.stderr;
    assert!(
        output.contains("Error trusting the host key: no changed"),
        "{output}"
    );
    n1.cli(&["keys", "trust", &new]).success();
    assert!(host_entries(&n1)["n2"].contains(&new) && has_problems(0));

    let secret = n1.read("ring.host-key");
    let secret = secret.lines().last().expect("a secret").to_owned();
    assert!([&n1, &n2].iter().all(|agent| !agent.log().contains(&secret)));
}

#[test]
fn a_host_key_trusted_only_by_the_stolen_host_gets_no_new_key() {
    let [lead, n2, mut impostor, lost] = cluster();
    reinstall(&mut impostor);
    let forged = own_fingerprint(&impostor);
    wait_for_host_entry(&lost, "n3", &forged);
    lost.cli(&["keys", "trust", &forged]).success();
    for agent in [&lead, &n2] {
        wait_for_host_entry(agent, "n3", "by lost");
    }
    wait_until_ready(&lead);

    let output = rotate(&lead, &["-without=lost", "-trust=n3"]).success();
    assert!(
        output.contains(&format!("has another key now, {forged}")),
        "{output}"
    );
    assert!(keys(&impostor) == [KEY_32] && keys(&lead) != [KEY_32] && keys(&n2) == keys(&lead));
    assert!(host_entries(&n2)["n3"].contains("not trusted"));
}

#[test]
fn a_renamed_host_and_a_clone_get_keys_of_their_own() {
    let [lead, n2, mut n3, lost] = cluster();
    let old = own_fingerprint(&n3);
    n3.cli(&["leave"]).success();
    n3.wait_for_exit();
    n3.rename("renamed");
    n3.restart();

    let copy = |builder: AgentBuilder, file| builder.with_file(file, &n2.read(file));
    let clone = ["ring.host-key", "ring.known-hosts"]
        .into_iter()
        .fold(with_keyring("clone"), copy);
    let clone = clone.join(&lead).start();
    clone.wait_for_log("this host was renamed or cloned");

    assert!(own_fingerprint(&n3) != old && own_fingerprint(&clone) != own_fingerprint(&n2));
    let secret = n2.read("ring.host-key");
    let secret = secret.rsplit(':').next().expect("a secret").trim();
    assert!(!clone.read("ring.host-key").contains(secret));
    for agent in [&n3, &clone] {
        wait_for_host_entry(&lead, agent.name(), &own_fingerprint(agent));
    }
    assert_eq!(hosts_json(&lead)["problems"], Value::Array(Vec::new()));

    lead.cli(&["force-leave", "-prune", "n3"]).success();
    rotate(&lead, &["-without=lost", "-without=clone", "-trust=renamed"]).success();
    assert_excluded(&lost, KEY_32, &[&lead, &n2, &n3]);
}

#[test]
fn hosts_that_share_a_host_key_are_excluded_together() {
    let mut builders = with_known_hosts(&["lead", "n2", "original", "lost"]).into_iter();
    let lead = builders.next().expect("a plan").start();
    let others: Vec<Agent> = builders.map(|builder| builder.join(&lead).start()).collect();
    let clone = with_keyring("clone").with_file("ring.host-key", &others[1].read("ring.host-key"));
    let _clone = clone.join(&lead).start();
    wait_for_host_entry(&lead, "original", "has the key of clone");

    let listing = |without| lead.cli(&["keys", "rotate", without]).stdout;
    let row = |output: &str| {
        output
            .lines()
            .find(|line| line.contains(" original  "))
            .map(str::to_owned)
    };
    assert!(row(&listing("-without=lost")).is_some_and(|row| row.starts_with("gets the key")));
    assert!(row(&listing("-without=clone")).is_some_and(|row| row.starts_with("shut out")));
}

#[test]
fn a_renewed_key_replaces_the_old_one_on_all_hosts() {
    let [lead, mut n2, mut n3, lost] = cluster();
    let backup = n2.read("ring.host-key");

    n3.kill();
    for _ in 0..2 {
        n2.cli(&["keys", "renew"]).success();
    }
    n2.kill();
    n2.restart();
    n3.restart();

    for agent in [&lead, &n3] {
        wait_for_host_entry(agent, "n2", &format!("{}  renewed on", own_fingerprint(&n2)));
        wait_until_ready(agent);
    }

    wait_all_alive(&[&lead, &n2, &n3, &lost]);
    rotate(&n2, &["-without=lost"]).success();
    assert_excluded(&lost, KEY_32, &[&lead, &n2, &n3]);

    n2.kill();
    n2.write("ring.host-key", &backup);
    n2.restart();
    wait_for_host_entry(&lead, "n2", "not trusted");
}

#[test]
fn keys_trust_on_one_member_makes_the_cluster_trust_a_reinstalled_host() {
    let [lead, n2, mut n3, mut lost] = cluster();
    lost.kill();
    reinstall(&mut n3);
    let new = own_fingerprint(&n3);
    wait_for_host_entry(&n2, "n3", &new);

    n2.cli(&["keys", "trust", &new]).success();
    wait_for_host_entry(&lead, "n3", "by n2");
    // A host that was down gets the confirmation later.
    lost.restart();
    wait_for_host_entry(&lost, "n3", "by n2");
    wait_until_ready(&lead);
    wait_for_host_entry(&n3, "lead", &own_fingerprint(&lead));

    rotate(&lead, &["-without=lost"]).success();
    assert_excluded(&lost, KEY_32, &[&lead, &n2, &n3]);
}

#[test]
fn any_member_can_issue_a_token_for_a_forgotten_host() {
    let [lead, n2, mut laptop, lost] = cluster();
    laptop.kill();
    lead.cli(&["force-leave", "-prune", "n3"]).success();
    until("all have forgotten the laptop", || {
        [&lead, &n2, &lost]
            .iter()
            .all(|agent| agent.statuses().is_ok_and(|seen| !seen.contains_key("n3")))
    });

    lead.cli(&["keys", "rotate"]).success();
    let middle = keys(&lost).remove(0);
    let outdated = n2.cli(&["keys", "token", "n3"]).success();

    let output = rotate(&lead, &["-without=lost"]).success();
    assert!(
        output
            .lines()
            .any(|line| line.starts_with("no token:") && line.contains(" n3 ")),
        "{output}"
    );
    let refused = n2.cli(&["keys", "token", "lost"]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("revoked on"),
        "{refused:?}"
    );
    let token = n2.cli(&["keys", "token", "n3"]).success();

    // The laptop cannot join, so it starts alone.
    let copy = |builder: AgentBuilder, file| builder.with_file(file, &laptop.read(file));
    let laptop = ["ring.host-key", "ring.known-hosts"]
        .into_iter()
        .fold(with_keyring("n3"), copy)
        .start();

    let installed = install_token(&laptop, &token);
    assert!(
        installed.code == Some(0) && installed.stderr.contains("of lost, revoked on"),
        "{installed:?}"
    );
    assert!(keys(&lost) == [middle] && keys(&lost) != keys(&laptop));
    until("the laptop is back", || {
        lead.statuses()
            .is_ok_and(|seen| seen.get("n3").is_some_and(|status| status == "alive"))
    });

    assert_eq!(install_token(&laptop, &outdated).code, Some(1));
    assert_eq!(keys(&laptop), keys(&lead));
}

#[test]
fn a_revoked_host_can_neither_get_nor_distribute_keys_until_trusted() {
    let [lead, n2, n3, mut lost] = cluster();
    let token = lost.cli(&["keys", "token", "n2"]).success();
    rotate(&lead, &["-without=lost"]).success();
    assert!(
        install_token(&n2, &token)
            .stdout
            .contains("the host key of lost is revoked")
    );

    lost.kill();
    lost.write("ring", &lead.read("ring"));
    lost.restart();
    wait_all_alive(&[&lead, &n2, &n3, &lost]);

    let current = keys(&lead);
    assert_eq!(rotate(&lost, &["-without=lead", "-timeout=1s"]).code, Some(1));
    assert_eq!((keys(&n2), keys(&n3)), (current.clone(), current));
    let output = n3.cli(&["keys", "rotate", "-without=n2"]).stdout;
    assert!(
        output
            .lines()
            .any(|line| line.starts_with("shut out") && line.contains("revoked on")),
        "{output}"
    );
    assert!(
        n3.cli(&["keys", "list", "-here"])
            .stderr
            .contains(&own_fingerprint(&lost))
    );

    n2.cli(&["keys", "trust", &own_fingerprint(&lost)]).success();
    for agent in [&lead, &n2, &n3] {
        wait_until_ready(agent);
    }
}

#[test]
fn an_invalid_known_hosts_line_is_reported_and_takes_effect_once_corrected() {
    let [lead, ..] = &cluster();
    wait_until_ready(lead);
    let edit = |from: &str, to: &str| {
        let known = lead.read("ring.known-hosts");
        let lines = known.lines().map(|line| {
            if line.ends_with("= n2") {
                line.replace(from, to) + "\n"
            } else {
                format!("{line}\n")
            }
        });
        lead.write("ring.known-hosts", &lines.collect::<String>());
    };

    until("the typo is reported", || {
        edit("x25519:", "x2519:");
        hosts_json(lead)["problems"]
            .to_string()
            .contains("known-hosts: correct or remove it")
    });
    lead.wait_for_log("The list of host keys needs attention: ignoring invalid line");

    until("the corrected line counts", || {
        edit("x2519:", "x25519:");
        hosts_json(lead)["ready"] == true
    });
}

/// These files were written by commit `cddc54e`.
#[test]
fn an_upgrade_keeps_the_host_key_and_all_known_keys() {
    let key = include_str!("host_keys_v1/n1.host-key");
    let known = include_str!("host_keys_v1/n1.known-hosts");
    let n1 = with_keyring("n1")
        .with_file("ring.host-key", key)
        .with_file("ring.known-hosts", known)
        .start();
    let n2 = with_keyring("n2")
        .with_file("ring.host-key", include_str!("host_keys_v1/n2.host-key"))
        .with_file("ring.known-hosts", include_str!("host_keys_v1/n2.known-hosts"))
        .join(&n1)
        .start();
    wait_all_alive(&[&n1, &n2]);

    assert_eq!(own_fingerprint(&n1), "69ec5516b57faf34063ddd9a43f44f30");
    assert_eq!(
        host_entries(&n1)["n2"].trim(),
        "2026-12-26  3bf8e958680b7a5b77820efd199c4565"
    );
    assert_eq!(n1.read("ring.host-key"), key);
    assert!(n1.read("ring.known-hosts").starts_with(known));
}

#[test]
#[ignore = "tools"]
fn host_key_queries_do_not_make_a_restarted_serf_drop_queries() {
    // Push/pulls would hide a difference between the clocks.
    let fyrd = |name| with_keyring(name).arg("-profile=wan");
    let mut serf = AgentBuilder::new(Kind::Serf, "serf")
        .key(Some(KEY_32))
        .args(["-profile=wan", "-snapshot=snapshot"])
        .start();
    let n1 = fyrd("n1").join(&serf).start();
    let clock = |agent: &Agent| agent.info()["serf"]["query_time"].clone();
    // With a snapshot, Serf refuses the time before the cluster's first query.
    wait_for_host_entry(&n1, "serf", "cannot take part");
    assert_eq!(clock(&n1), clock(&serf));

    let used = clock(&n1);
    let n2 = fyrd("n2").join(&n1).start();
    wait_for_host_entry(&n2, "serf", "cannot take part");
    assert_eq!(clock(&serf), used);

    serf.signal("TERM");
    serf.wait_for_exit();
    serf.restart();
    wait_all_alive(&[&n1, &n2, &serf]);
    let acks = n2.cli(&["query", "-node=serf", "-timeout=5s", "load"]).success();
    assert!(acks.contains("Ack from 'serf'"), "{acks}");
}
