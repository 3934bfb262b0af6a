//! The default snapshot of an agent with a key and no snapshot setting (docs/snapshot.md#the-default-snapshot).

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::support::agent::STATE_DIRECTORY;
use crate::support::keys::{OTHER_KEY, fingerprint};
use crate::support::restarts::{
    assert_handles, handled, plain, primary_key, rotate, send, snapshot_path, stop, wait_for_end_of_gossip,
};
use crate::support::tier::Tier;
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
    let agent = plain("a").launcher(&at_home(home.path(), &[])).start();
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
    b.wait_for_log("has never had this key");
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

    // Without the card, the plain command has a new snapshot, which must not replace the moved one.
    stop(&mut b, "TERM");
    fs::remove_dir_all(&default).unwrap();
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
fn another_port_or_label_is_refused_until_one_start_has_named_the_snapshot() {
    let (a, mut b) = pair();
    let path = snapshot_path(&b);
    let named = format!("-snapshot={}", path.display());
    rotate(&a, KEY_32, KEY_24);
    stop(&mut b, "INT");
    send(&a, "missed");

    b.set_args(flags(KEY_32, &["-label=new"]));
    assert_refused(&mut b, &named);
    let first_port = b.change_gossip_port();
    b.set_args(flags(KEY_32, &[]));
    assert_refused(&mut b, &named);

    b.set_args(flags(KEY_32, &[&named]));
    b.restart();
    assert_handles(&b, &["missed"]);
    restart_with(&mut b, KEY_32, &[]);
    assert_eq!((snapshot_path(&b), primary_key(&b)), (path, fingerprint(KEY_24)));

    stop(&mut b, "INT");
    let _second_port = b.set_gossip_port(first_port);
    assert_refused(&mut b, &named);
}

#[track_caller]
fn assert_refused(agent: &mut Agent, reason: &str) {
    let exit = agent.try_restart().expect_err(reason);
    assert!(exit.output.contains(reason), "{exit:?}");
}

/// A launcher that gives the agent this home, and these other variables, in place of the usual ones.
fn at_home(home: &Path, variables: &[String]) -> Vec<String> {
    let launcher = [
        "env",
        "-u",
        "STATE_DIRECTORY",
        "-u",
        "XDG_STATE_HOME",
        "-u",
        "SUDO_USER",
    ];
    let mut launcher = launcher.map(str::to_owned).to_vec();
    launcher.push(format!("HOME={}", home.display()));
    launcher.extend_from_slice(variables);
    launcher
}

#[test]
fn a_unit_continues_the_snapshot_of_a_shell_and_a_shell_that_of_a_users_unit() {
    for is_unit_first in [false, true] {
        let home = tempfile::tempdir().unwrap();
        let unit = format!("STATE_DIRECTORY={}/.local/state/unit", home.path().display());
        let mut launchers = [at_home(home.path(), &[]), at_home(home.path(), &[unit])];
        if is_unit_first {
            launchers.reverse();
        }

        let mut agent = plain("a").launcher(&launchers[0]).start();
        let path = snapshot_path(&agent);
        rotate(&agent, KEY_32, KEY_24);
        agent.set_launcher(&launchers[1]);
        restart_with(&mut agent, KEY_32, &[]);
        assert_eq!(
            (snapshot_path(&agent), primary_key(&agent)),
            (path, fingerprint(KEY_24))
        );
    }
}

#[test]
fn a_third_agent_joins_with_the_first_key_until_the_others_have_been_configured_with_the_new_one() {
    let home = tempfile::tempdir().unwrap();
    let host = |name| plain(name).launcher(&at_home(home.path(), &[]));
    let mut a = host("a").start();
    rotate(&a, KEY_32, KEY_24);

    let mut c = host("c").join(&a).start();
    c.wait_for_log("The configured key has been replaced. Using the keyring of the snapshot");
    restart_with(&mut a, KEY_24, &[]);
    restart_with(&mut c, KEY_32, &[]);
    wait_all_alive(&[&a, &c]);

    restart_with(&mut c, KEY_24, &[]);
    let exit = host("d").try_start().unwrap_err();
    assert!(
        exit.output.contains("the configured key has been replaced"),
        "{exit:?}"
    );
}

#[test]
fn a_run_without_a_snapshot_has_the_rotated_key() {
    let mut agent = plain("a").start();
    rotate(&agent, KEY_32, KEY_24);
    restart_with(&mut agent, KEY_32, &["-snapshot="]);
    assert_eq!(primary_key(&agent), fingerprint(KEY_24));
}

#[test]
fn the_plain_command_follows_a_run_with_another_snapshot() {
    let mut agent = plain("a").start();
    let default = snapshot_path(&agent);
    stop(&mut agent, "TERM");
    let copied = Command::new("cp")
        .arg("-a")
        .arg(&default)
        .arg(agent.file("copy"))
        .status();
    assert!(copied.unwrap().success());

    agent.set_args(flags(KEY_32, &["-snapshot=copy"]));
    agent.restart();
    rotate(&agent, KEY_32, KEY_24);
    restart_with(&mut agent, KEY_32, &[]);
    assert_eq!(primary_key(&agent), fingerprint(KEY_24));
}

#[test]
fn a_locked_out_host_that_restarts_with_the_current_key_catches_up_and_then_refuses_the_old_one() {
    for is_forgotten in [false, true] {
        let (a, mut b) = pair();
        let path = snapshot_path(&b);
        stop(&mut b, "INT");
        send(&a, "missed");
        // The member then confirms by its install ID.
        if is_forgotten {
            a.cli(&["force-leave", "-prune", "b"]).success();
            wait_for_statuses(&[&a], &[("a", "alive")]);
        }
        a.cli(&["keys", "rotate", "-skip-left", "-timeout=3s", KEY_24])
            .success();

        b.set_args(flags(KEY_24, &[]));
        b.restart();
        assert_eq!(snapshot_path(&b), path);
        assert_handles(&b, &["missed"]);

        stop(&mut b, "INT");
        b.set_args(flags(KEY_32, &[]));
        assert_refused(&mut b, "the configured key has been replaced");
    }
}

#[test]
fn a_second_cluster_with_a_fresh_key_at_the_same_addresses_inherits_nothing() {
    let (mut a, mut b) = pair();
    let path = snapshot_path(&b);
    stop(&mut b, "TERM");
    restart_with(&mut a, OTHER_KEY, &[]);

    b.set_args(flags(OTHER_KEY, &[]));
    b.restart();
    assert_ne!(snapshot_path(&b), path);
    wait_for_statuses(&[&a], &[("a", "alive")]);
}

#[test]
#[ignore = "tools"]
fn a_start_beside_ten_thousand_directories_reads_no_other_log() {
    Tier::Tools.require();
    let mut agent = plain("a").start();
    let own = snapshot_path(&agent);
    stop(&mut agent, "TERM");

    let name = own.file_name().unwrap().to_str().unwrap();
    let prefix = name.trim_end_matches(&fingerprint(KEY_32));
    for number in 0..10_000 {
        let other = own.with_file_name(format!("{prefix}{number:08x}"));
        fs::create_dir(&other).unwrap();
        // Half of the cards are those of Fyrd 0.2.0.
        let mut card = serde_json::json!({"address": agent.address(), "label": ""});
        if number % 2 == 0 {
            card["node"] = "a".into();
            card["keys"] = vec![format!("{number:08x}")].into();
        }
        fs::write(other.join(".binding"), card.to_string()).unwrap();
        fs::hard_link(own.join("essence-1"), other.join("essence-1")).unwrap();
    }

    let strace = "strace -D -f --seccomp-bpf -o trace -e trace=openat";
    agent.set_launcher(&strace.split(' ').map(str::to_owned).collect::<Vec<_>>());
    agent.restart();
    let trace = agent.read("trace");
    let logs: Vec<&str> = trace.lines().filter(|line| line.contains("/essence-1")).collect();
    assert!(
        !logs.is_empty() && logs.iter().all(|line| line.contains(name)),
        "{logs:#?}"
    );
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

/// Runs in a mount namespace, in which root has an empty home.
#[test]
#[ignore = "root"]
fn root_neither_writes_into_an_inherited_home_nor_takes_its_owners_snapshot() {
    let [home, root_home] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let account = nix::unistd::User::from_uid(0.into()).unwrap().unwrap();
    // The binary may lie below root's home.
    fs::create_dir_all(account.dir.join(".local/state")).unwrap();
    let mount = format!(
        "mount --bind {} {}/.local/state && exec \"$@\"",
        root_home.path().display(),
        account.dir.display()
    );
    let mut launcher = ["unshare", "--mount", "sh", "-c", &mount, "sh"]
        .map(str::to_owned)
        .to_vec();
    launcher.extend(at_home(home.path(), &[]));

    let mut agent = plain("a").launcher(&launcher).start();
    let path = snapshot_path(&agent);
    stop(&mut agent, "TERM");
    let given = Command::new("chown")
        .args(["-R", "1234"])
        .arg(home.path())
        .status();
    assert!(given.unwrap().success());
    assert_refused(&mut agent, "belongs to another user");

    fs::remove_dir_all(&path).unwrap();
    agent.restart();
    assert!(snapshot_path(&agent).starts_with(&account.dir));
    assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 0);

    // `XDG_STATE_HOME` below that home counts only if it is root's own.
    fs::create_dir(home.path().join("roots")).unwrap();
    for (name, is_used) in [("users", false), ("roots", true)] {
        let state = home.path().join(name);
        let variable = format!("XDG_STATE_HOME={}", state.display());
        let agent = plain(name)
            .launcher(&[&launcher[..], &[variable]].concat())
            .start();
        assert_eq!(snapshot_path(&agent).starts_with(&state), is_used, "{name}");
    }
}
