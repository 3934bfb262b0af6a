//! The default snapshot of an agent with a key and no snapshot setting (docs/snapshot.md#the-default-snapshot).

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};

use crate::support::agent::STATE_DIRECTORY;
use crate::support::keys::{OTHER_KEY, fingerprint};
use crate::support::restarts::{
    assert_handles, handled, plain, primary_key, rotate, send, snapshot_path, stop, wait_for_end_of_gossip,
};
use crate::support::{Agent, AgentBuilder, KEY_16, KEY_24, KEY_32, Kind, wait_all_alive, wait_for_statuses};

fn flags(key: &str, more: &[&str]) -> Vec<String> {
    let mut flags = vec!["-profile=wan".to_owned(), format!("-encrypt={key}")];
    flags.extend(more.iter().map(|flag| flag.to_string()));
    flags
}

fn restart_with(agent: &mut Agent, key: &str, more: &[&str]) {
    stop(agent, "TERM");
    agent.set_args(flags(key, more));
    agent.restart();
}

fn pair() -> (Agent, Agent) {
    let a = plain("a").start();
    let b = plain("b").start();
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);
    (a, b)
}

#[test]
fn the_banner_and_info_name_a_private_directory() {
    let agent = plain("a").start();
    let path = snapshot_path(&agent);

    assert_eq!(path.parent().unwrap(), agent.file(STATE_DIRECTORY).join("fyrd"));
    let name = path.file_name().unwrap().to_str().unwrap();
    assert!(
        name.starts_with("a-") && name.ends_with(&fingerprint(KEY_32)),
        "{name}"
    );
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    agent.wait_for_log(&format!("Snapshot path: '{}'", path.display()));
}

#[test]
fn without_systemd_the_snapshot_is_in_the_users_state_directory() {
    let home = tempfile::tempdir().unwrap();
    let variable = format!("HOME={}", home.path().display());
    let launcher = ["env", "-u", "STATE_DIRECTORY", "-u", "XDG_STATE_HOME", &variable];
    let agent = plain("a").launcher(&launcher.map(str::to_owned)).start();
    assert!(snapshot_path(&agent).starts_with(home.path().join(".local/state/fyrd")));
}

#[test]
fn nothing_is_stored_without_a_key_with_an_empty_setting_or_by_validate() {
    let empty_variable = ["env", "FYRD_SNAPSHOT="].map(str::to_owned);
    for builder in [
        AgentBuilder::new(Kind::Fyrd, "a"),
        plain("a").arg("-snapshot="),
        plain("a").launcher(&empty_variable),
        plain("a")
            .with_file("agent.json", r#"{"snapshot_path": ""}"#)
            .arg("-config-file=agent.json"),
    ] {
        let agent = builder.start();
        let state = agent.file(STATE_DIRECTORY);
        let variables = [("STATE_DIRECTORY", state.to_str().unwrap())];
        let validate = ["validate", "-bind=127.0.0.1:0", &format!("-encrypt={KEY_32}")];
        Kind::Fyrd.run_with(&validate, &[], &variables).success();
        assert!(
            !state.exists() && !agent.info().contains_key("snapshot"),
            "{}",
            agent.log()
        );
    }
}

#[test]
fn each_key_of_a_rotation_finds_the_snapshot_and_a_fresh_key_inherits_nothing() {
    let (a, mut b) = pair();
    let path = snapshot_path(&b);
    rotate(&a, KEY_32, KEY_24);
    rotate(&a, KEY_24, KEY_16);

    restart_with(&mut b, OTHER_KEY, &[]);
    assert_ne!(snapshot_path(&b), path);
    b.wait_for_log("This key does not open the snapshot");
    assert_eq!(primary_key(&b), fingerprint(OTHER_KEY));
    wait_for_statuses(&[&b], &[("b", "alive")]);

    for key in [KEY_32, KEY_24, KEY_16] {
        restart_with(&mut b, key, &[]);
        assert_eq!(
            (snapshot_path(&b), primary_key(&b)),
            (path.clone(), fingerprint(KEY_16))
        );
        wait_all_alive(&[&b, &a]);
    }
}

#[test]
fn an_agent_with_a_keyring_file_finds_its_snapshot_after_a_rotation() {
    let [a, mut b] = ["a", "b"].map(|name| {
        let builder = AgentBuilder::new(Kind::Fyrd, name).with_file("ring", KEY_32);
        builder.arg("-keyring-file=ring").start()
    });
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);
    rotate(&a, KEY_32, KEY_24);

    stop(&mut b, "KILL");
    send(&a, "missed");
    b.restart();
    assert_handles(&b, &["missed"]);
}

#[test]
fn a_configured_path_takes_over_the_default_snapshot_unless_it_has_one() {
    let (a, mut b) = pair();
    let default = snapshot_path(&b);
    rotate(&a, KEY_32, KEY_24);
    send(&a, "before");
    assert_handles(&b, &["before"]);
    stop(&mut b, "INT");
    send(&a, "missed");

    b.set_args(flags(KEY_32, &["-snapshot=moved"]));
    b.restart();
    assert_handles(&b, &["before", "missed"]);
    assert!(!b.log().contains("[WARN] serf: the"), "{}", b.log());

    // Without the link, the plain command has a new snapshot, which must not replace the moved one.
    stop(&mut b, "TERM");
    fs::remove_file(&default).unwrap();
    b.set_args(flags(KEY_32, &[]));
    b.restart();
    restart_with(&mut b, KEY_32, &["-snapshot=moved"]);
    assert!(default.exists());
    assert_eq!(primary_key(&b), fingerprint(KEY_24));
}

#[test]
fn the_plain_command_follows_a_moved_snapshot_and_is_refused_while_that_is_missing() {
    let mut agent = plain("a").start();
    rotate(&agent, KEY_32, KEY_24);
    restart_with(&mut agent, KEY_32, &["-snapshot=first"]);
    restart_with(&mut agent, KEY_32, &["-snapshot=moved"]);

    restart_with(&mut agent, KEY_32, &[]);
    assert_eq!(primary_key(&agent), fingerprint(KEY_24));
    assert_refused_while_moved_is_missing(&mut agent);
}

#[test]
fn a_new_name_together_with_a_configured_path_keeps_the_rotated_key() {
    let mut agent = plain("a").start();
    rotate(&agent, KEY_32, KEY_24);
    stop(&mut agent, "TERM");

    agent.rename("b");
    agent.set_args(flags(KEY_32, &["-snapshot=moved"]));
    agent.restart();
    assert_eq!(primary_key(&agent), fingerprint(KEY_24));

    assert_refused_while_moved_is_missing(&mut agent);
    restart_with(&mut agent, KEY_32, &[]);
    assert_eq!(primary_key(&agent), fingerprint(KEY_24));
}

/// Takes the directory `moved` away for some starts, and leaves the agent running from it again.
fn assert_refused_while_moved_is_missing(agent: &mut Agent) {
    stop(agent, "TERM");
    fs::rename(agent.file("moved"), agent.file("unmounted")).unwrap();
    for (args, reason) in [
        (flags(KEY_32, &[]), "mount its volume"),
        (flags(KEY_32, &["-snapshot=moved"]), "mount its volume"),
        (flags(KEY_32, &["-snapshot=other"]), "mount its volume"),
        (vec!["-snapshot=moved".to_owned()], "mount its volume"),
        (Vec::new(), "this agent has no key"),
    ] {
        agent.set_args(args);
        let exit = agent.try_restart().expect_err(reason);
        assert!(exit.output.contains(reason), "{exit:?}");
    }
    fs::rename(agent.file("unmounted"), agent.file("moved")).unwrap();
    agent.set_args(flags(KEY_32, &["-snapshot=moved"]));
    agent.restart();
}

#[test]
fn a_missing_snapshot_is_noticed_after_a_rename_that_follows_its_move() {
    let mut agent = plain("a").start();
    restart_with(&mut agent, KEY_32, &["-snapshot=moved"]);
    stop(&mut agent, "TERM");

    agent.rename("b");
    fs::rename(agent.file("moved"), agent.file("unmounted")).unwrap();
    let exit = agent.try_restart().unwrap_err();
    assert!(exit.output.contains("mount its volume"), "{exit:?}");
}

#[test]
fn another_agent_at_the_former_port_does_not_take_a_moved_snapshot() {
    let mut agent = plain("a").start();
    rotate(&agent, KEY_32, KEY_24);
    restart_with(&mut agent, KEY_32, &["-snapshot=moved"]);
    stop(&mut agent, "TERM");
    let former = agent.change_gossip_port();
    agent.restart();
    stop(&mut agent, "TERM");

    let current = agent.set_gossip_port(former);
    agent.rename("b");
    agent.set_args(flags(KEY_24, &["-snapshot=other"]));
    agent.restart();
    stop(&mut agent, "TERM");

    agent.set_gossip_port(current);
    agent.rename("a");
    agent.set_args(flags(KEY_32, &["-snapshot=moved"]));
    agent.restart();
    assert_eq!(primary_key(&agent), fingerprint(KEY_24));
}

#[test]
fn a_retired_key_that_no_longer_opens_the_snapshot_is_refused() {
    let mut agent = plain("a").start();
    rotate(&agent, KEY_32, KEY_24);
    restart_with(&mut agent, KEY_24, &[]);
    stop(&mut agent, "TERM");

    for more in [&[][..], &["-snapshot=moved"]] {
        agent.set_args(flags(KEY_32, more));
        let exit = agent.try_restart().unwrap_err();
        assert!(
            exit.output.contains("the configured key has been replaced"),
            "{exit:?}"
        );
    }
}

#[test]
fn a_return_after_the_whole_cluster_has_changed_its_port_repeats_no_event() {
    let (mut a, mut b) = pair();
    stop(&mut a, "TERM");
    stop(&mut b, "TERM");
    let _first_port_of_a = a.change_gossip_port();
    let first_port = b.change_gossip_port();
    a.restart();
    b.set_args(flags(KEY_32, &[&format!("-join={}", a.address())]));
    b.restart();
    wait_all_alive(&[&a, &b]);
    send(&a, "elsewhere");
    assert_handles(&b, &["elsewhere"]);
    stop(&mut b, "INT");

    b.set_gossip_port(first_port);
    b.set_args(flags(KEY_32, &[]));
    b.restart();
    b.cli(&["join", &a.address()]).success();
    send(&a, "back");
    assert_handles(&b, &["elsewhere", "back"]);
}

#[test]
fn an_agent_that_has_lost_its_key_starts_only_with_an_empty_snapshot_setting() {
    let mut agent = plain("a").start();
    stop(&mut agent, "INT");

    agent.set_args(Vec::new());
    let exit = agent.try_restart().unwrap_err();
    assert!(
        exit.output.contains("has no key, but it has run with one"),
        "{exit:?}"
    );

    agent.set_args(vec!["-snapshot=".to_owned()]);
    agent.restart();
    assert_eq!(agent.info()["serf"]["encrypted"], "false");
}

#[test]
fn a_return_from_a_run_without_the_snapshot_keeps_the_key_and_repeats_no_event() {
    let (a, mut b) = pair();
    rotate(&a, KEY_32, KEY_24);
    let join = format!("-join={}", a.address());

    restart_with(&mut b, KEY_24, &["-snapshot=", &join]);
    send(&a, "elsewhere");
    assert_handles(&b, &["elsewhere"]);
    wait_for_end_of_gossip(&a);

    restart_with(&mut b, KEY_32, &[&join]);
    send(&a, "back");
    assert_handles(&b, &["elsewhere", "back"]);

    stop(&mut b, "INT");
    send(&a, "missed");
    b.restart();
    assert_handles(&b, &["elsewhere", "back", "missed"]);
}

#[test]
fn a_drain_does_not_return_after_a_run_without_the_snapshot() {
    let mut a = plain("a").start();
    a.cli(&["drain", "-wait=0s"]).success();
    restart_with(&mut a, KEY_32, &[]);
    assert!(a.info()["tags"].contains_key("drain"));

    restart_with(&mut a, KEY_32, &["-snapshot="]);
    restart_with(&mut a, KEY_32, &[]);
    let info = a.info();
    assert!(
        !info.get("tags").is_some_and(|tags| tags.contains_key("drain")),
        "{info:?}"
    );
}

#[test]
fn a_return_to_an_earlier_port_repeats_no_event_and_fetches_the_missed_ones() {
    let (a, mut b) = pair();
    stop(&mut b, "INT");
    let first_port = b.change_gossip_port();
    b.set_args(flags(KEY_32, &[&format!("-join={}", a.address())]));
    b.restart();
    wait_all_alive(&[&a, &b]);
    send(&a, "elsewhere");
    assert_handles(&b, &["elsewhere"]);
    stop(&mut b, "INT");
    send(&a, "missed");

    b.set_gossip_port(first_port);
    b.set_args(flags(KEY_32, &[]));
    b.restart();
    assert_handles(&b, &["elsewhere", "missed"]);
}

#[test]
fn a_run_in_another_cluster_at_another_port_costs_no_event() {
    let (a, mut b) = pair();
    stop(&mut b, "INT");
    send(&a, "missed");

    let first_port = b.change_gossip_port();
    b.set_args(flags(OTHER_KEY, &[]));
    b.restart();
    let stranger = AgentBuilder::new(Kind::Fyrd, "a").args(flags(OTHER_KEY, &[]));
    let stranger = stranger.join(&b).start();
    for event in ["x", "y", "z"] {
        send(&stranger, event);
    }
    assert_handles(&b, &["x", "y", "z"]);
    stop(&mut b, "INT");

    b.set_gossip_port(first_port);
    b.set_args(flags(KEY_32, &[]));
    b.restart();
    assert_handles(&b, &["x", "y", "z", "missed"]);
    assert_eq!(handled(&a), ["missed"]);
}

fn assert_refuses_new_keys(agent: &Agent) {
    agent.wait_for_log("This agent has no snapshot (");
    let refused = agent.cli(&["keys", "install", OTHER_KEY]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("no snapshot in which to keep a new key"),
        "{refused:?}"
    );
    assert!(
        !agent
            .cli(&["keys", "list"])
            .success()
            .contains(&fingerprint(OTHER_KEY))
    );
}

#[test]
fn an_agent_that_cannot_create_its_snapshot_refuses_new_keys_unless_told_otherwise() {
    let blocked = |builder: AgentBuilder| builder.with_file(STATE_DIRECTORY, "a file").start();
    assert_refuses_new_keys(&blocked(plain("a")));

    let with_file = AgentBuilder::new(Kind::Fyrd, "a").with_file("ring", KEY_32);
    for builder in [plain("a").arg("-snapshot="), with_file.arg("-keyring-file=ring")] {
        blocked(builder).cli(&["keys", "install", OTHER_KEY]).success();
    }
}

#[test]
#[ignore = "root"]
fn root_stores_nothing_in_the_home_of_an_ordinary_user() {
    let home = tempfile::tempdir().unwrap();
    chown(home.path(), Some(1234), Some(1234)).unwrap();
    let variable = format!("HOME={}", home.path().display());
    let launcher = ["env", "-u", "STATE_DIRECTORY", "-u", "XDG_STATE_HOME", &variable];

    let agent = plain("a").launcher(&launcher.map(str::to_owned)).start();
    assert_refuses_new_keys(&agent);
    assert_eq!(fs::read_dir(&home).unwrap().count(), 0);
}
