//! Host keys of agents that have only the plain command, and so keep them in their default snapshots.

use std::fs;

use crate::support::keys::{fingerprint, host_entries, own_fingerprint};
use crate::support::restarts::{assert_handles, plain, primary_key, send, snapshot_path, stop};
use crate::support::theft::rotate;
use crate::support::{Agent, KEY_32, until, wait_all_alive, wait_for_statuses};

/// Starts plain hosts, and waits until all know each other's host keys.
fn cluster<const N: usize>(names: [&str; N]) -> [Agent; N] {
    let hosts = names.map(|name| plain(name).start());
    for host in &hosts[1..] {
        host.cli(&["join", &hosts[0].address()]).success();
    }
    wait_all_alive(&hosts.each_ref());

    let keys = hosts.each_ref().map(own_fingerprint);
    for host in &hosts {
        until("all host keys are known", || {
            let entries = host_entries(host);
            keys.iter()
                .all(|key| entries.values().any(|entry| entry.contains(key)))
        });
    }
    hosts
}

fn key_warning(agent: &Agent) -> Option<String> {
    agent.info()["encryption"].get("key_warning").cloned()
}

fn restart_with(agent: &mut Agent, flag: String) {
    stop(agent, "TERM");
    agent.set_args(vec!["-profile=wan".to_owned(), flag]);
    agent.restart();
}

#[test]
fn five_plain_hosts_exclude_a_stolen_one_and_warn_until_they_have_the_new_key() {
    let [a, mut b, c, d, stolen] = cluster(["a", "b", "c", "d", "stolen"]);
    let host_key = own_fingerprint(&b);
    let output = rotate(&a, &["-without=stolen", "-since=2999-01-01"]);
    assert!(
        output.code == Some(0) && output.stderr.contains("shows key_warning"),
        "{output:?}"
    );

    assert_eq!(primary_key(&stolen), fingerprint(KEY_32));
    assert_eq!(key_warning(&stolen), None);
    let key = a.cli(&["keys", "export"]).success();
    for host in [&a, &b, &c, &d] {
        assert_eq!(primary_key(host), fingerprint(key.trim()));
        assert!(key_warning(host).is_some(), "{}", host.name());
    }

    restart_with(&mut b, format!("-encrypt={KEY_32}"));
    assert!(key_warning(&b).is_some());
    restart_with(&mut b, format!("-encrypt={}", key.trim()));
    assert_eq!((key_warning(&b), own_fingerprint(&b)), (None, host_key));
    send(&a, "after");
    assert_handles(&b, &["after"]);
}

#[test]
fn the_warning_names_an_abandoned_snapshot_that_the_stolen_key_opens() {
    let [mut a, _stolen] = cluster(["a", "stolen"]);
    let abandoned = snapshot_path(&a).with_file_name(format!("old-00000000-{}", fingerprint(KEY_32)));
    fs::create_dir(&abandoned).unwrap();
    let card = format!(
        r#"{{"address":"10.0.0.1:1","label":"","node":"old","keys":["{}"]}}"#,
        fingerprint(KEY_32)
    );
    fs::write(abandoned.join(".binding"), card).unwrap();
    restart_with(&mut a, format!("-encrypt={KEY_32}"));
    wait_for_statuses(&[&a], &[("a", "alive"), ("stolen", "alive")]);

    rotate(&a, &["-without=stolen", "-since=2999-01-01"]).success();
    let warning = key_warning(&a).unwrap();
    assert!(
        warning.ends_with(&format!(": {}", abandoned.display())),
        "{warning}"
    );
}

#[test]
fn a_plain_host_that_was_off_during_a_rotation_returns_by_itself() {
    let [a, b, mut laptop] = cluster(["a", "b", "laptop"]);
    stop(&mut laptop, "KILL");
    wait_for_statuses(&[&a], &[("a", "alive"), ("b", "alive"), ("laptop", "failed")]);
    rotate(&a, &["-offline=1h"]).success();
    send(&a, "missed");

    laptop.restart();
    wait_all_alive(&[&a, &b, &laptop]);
    assert_handles(&laptop, &["missed"]);
    assert_eq!(key_warning(&a), None);

    restart_with(&mut laptop, format!("-encrypt={KEY_32}"));
    assert_eq!(primary_key(&laptop), primary_key(&a));
}

#[test]
fn a_switch_to_a_keyring_file_keeps_the_host_key_and_the_known_hosts() {
    let [a, mut b] = cluster(["a", "b"]);
    rotate(&a, &[]).success();
    let host_key = own_fingerprint(&b);
    let host_key_of_a = own_fingerprint(&a);
    b.write("ring", &a.cli(&["keys", "export"]).success());
    drop(a);

    restart_with(&mut b, "-keyring-file=ring".to_owned());
    assert_eq!(own_fingerprint(&b), host_key);
    assert!(host_entries(&b)["a"].contains(&host_key_of_a));
}
