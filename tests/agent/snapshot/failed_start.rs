//! A start that fails changes neither the snapshot nor the host key (docs/snapshot.md#a-failed-start).

use std::assert_matches;
use std::fs;
use std::net::TcpListener;

use fyrd::Error;

use crate::support::embedded::{block_on, builder_on};
use crate::support::network::RoutedNetwork;
use crate::support::port::Port;
use crate::support::tree::Tree;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, run_in_parallel, wait_all_alive};

const STATE_FLAGS: [&str; 3] = [
    "-snapshot=state/snapshot",
    "-keyring-file=state/keyring",
    "-rejoin",
];

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file("state/keyring", &format!("[\"{KEY_32}\"]"))
        .args(STATE_FLAGS)
}

/// Restarts the agent with one more flag, and returns the output of its failure.
#[track_caller]
fn fail_to_restart(agent: &mut Agent, flag: &str) -> String {
    let flags = STATE_FLAGS.map(str::to_owned).to_vec();
    agent.set_args([flags.clone(), vec![flag.to_owned()]].concat());
    let exit = agent.try_restart().expect_err("the start fails");
    agent.set_args(flags);
    exit.output
}

fn leave(agent: &mut Agent) {
    agent.cli(&["leave"]).success();
    agent.wait_for_exit();
}

fn busy_port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// The agent has left, so that even a start under its own name would change the snapshot.
#[test]
fn a_start_that_fails_at_any_port_changes_no_byte_of_the_snapshot_or_host_key() {
    let (_listener, busy) = busy_port();
    let cases = [
        (format!("-bind={busy}"), "Failed to create memberlist"),
        (format!("-rpc-addr={busy}"), "Error starting RPC listener"),
        (
            "-config-file=admin.json".to_owned(),
            "Error starting RPC listener",
        ),
        (format!("-http-addr={busy}"), "Error starting HTTP listener"),
        (format!("-dns-addr={busy}"), "Error starting DNS listener"),
        (format!("-tag=large={}", "x".repeat(600)), "Error creating Serf"),
    ];

    run_in_parallel(&cases, |(flag, error)| {
        let peer = builder("b").start();
        let mut agent = builder("a")
            .with_file("admin.json", r#"{"rpc_socket": "missing/rpc.sock"}"#)
            .join(&peer)
            .start();
        leave(&mut agent);
        assert!(agent.file("state/keyring.host-key").exists());
        let state = Tree::read(&agent.file("state"));

        for name in ["localhost", "a"] {
            agent.rename(name);
            let output = fail_to_restart(&mut agent, flag);
            assert!(output.contains(error), "{output}");
            state.assert_unchanged();
        }

        agent.restart();
        wait_all_alive(&[&agent, &peer]);
    });
}

#[test]
fn a_failed_start_leaves_serfs_snapshot_to_serf() {
    let (_listener, busy) = busy_port();
    let mut agent = builder("a").start();
    agent.kill();
    fs::remove_dir_all(agent.file("state/snapshot")).unwrap();
    agent.write("state/snapshot", "alive: a 127.0.0.1:1\nclock: 5\n");
    let state = Tree::read(&agent.file("state"));

    fail_to_restart(&mut agent, &format!("-rpc-addr={busy}"));
    state.assert_unchanged();

    agent.restart();
    agent.wait_for_log("Imported the Serf snapshot");
}

#[test]
fn a_failed_start_of_the_library_changes_no_byte_of_the_snapshot_or_host_key() {
    let (_listener, busy) = busy_port();
    let mut agent = builder("a").start();
    leave(&mut agent);
    let state = Tree::read(&agent.file("state"));

    let port = Port::reserve();
    let renamed = || {
        builder_on(&port, "localhost")
            .snapshot(agent.file("state/snapshot"))
            .keyring_file(agent.file("state/keyring"))
    };
    let failed = block_on(renamed().bind(busy).start());
    assert!(failed.is_err());
    state.assert_unchanged();

    let failed = block_on(renamed().tag("large", "x".repeat(600)).start());
    assert_matches!(failed, Err(Error::Refused(_)));
    state.assert_unchanged();
}

#[test]
fn the_early_check_of_the_settings_logs_no_join() {
    let agent = builder("a").start();
    agent.wait_for_log("Received event: member-join");
    assert_eq!(agent.log_count("EventMemberJoin: a"), 1);
}

#[test]
fn a_second_agent_names_the_first_even_if_it_has_the_same_port() {
    let first = builder("a").start();
    let second = AgentBuilder::new(Kind::Fyrd, "b")
        .key(Some(KEY_32))
        .same_port_as(&first)
        .arg(format!("-snapshot={}", first.file("state/snapshot").display()));

    let exit = second.try_start_once().expect_err("a refusal");
    let expected = format!("is in use by process {} (node 'a')", first.pid());
    assert!(exit.output.contains(&expected), "{exit:?}");
}

#[test]
fn a_socket_can_be_in_the_snapshots_directory_from_the_first_start() {
    let flags = [
        "-rpc-addr=unix:state/snapshot/socket",
        "-config-file=admin.json",
        "-http-addr=unix:state/snapshot/socket",
    ];
    run_in_parallel(&flags, |flag| {
        let mut agent = builder("a")
            .with_file("admin.json", r#"{"rpc_socket": "state/snapshot/socket"}"#)
            .arg(*flag)
            .start();
        agent.kill();
        agent.restart();
        assert!(agent.file("state/snapshot/socket").exists());
    });
}

/// Only the store shows that this host has members, and so may wait for an address.
#[test]
#[ignore = "namespaces"]
fn a_host_without_an_address_starts_with_a_complete_empty_or_cut_log() {
    type Damage = fn(&mut Vec<u8>, usize);
    let cases: [Damage; 5] = [
        |_, _| {},
        |log, _| log.clear(),
        |log, before_join| log.truncate(before_join),
        |log, before_join| log.truncate(before_join + 5),
        |log, before_join| {
            let name = log[before_join..].windows(4).position(|bytes| bytes == b"peer");
            log[before_join + name.unwrap()] ^= 1;
        },
    ];

    run_in_parallel(&cases, |damage| {
        let network = RoutedNetwork::new(2).unwrap();
        let on = |host, name| builder(name).host("0.0.0.0").launcher(&network.launcher(host));
        let peer = on(0, "peer").start();
        let mut agent = on(1, "a").start();
        let path = agent.file("state/snapshot/essence-1");
        let before_join = fs::read(&path).unwrap().len();
        let seed = format!("{}:{}", network.address(0), peer.gossip_port());
        agent.cli(&["join", &seed]).success();
        leave(&mut agent);

        let mut log = fs::read(&path).unwrap();
        damage(&mut log, before_join);
        fs::write(&path, log).unwrap();
        network.renumber(1, None);

        agent.restart();
        agent.wait_for_log("This host has no IP address yet");
    });
}

#[test]
#[ignore = "namespaces"]
fn a_start_that_fails_without_an_address_keeps_the_name_and_the_leave_in_the_snapshot() {
    run_in_parallel(&[("localhost", false), ("a", true)], |&(name, has_left)| {
        let network = RoutedNetwork::new(1).unwrap();
        let mut agent = builder("a")
            .host("0.0.0.0")
            .launcher(&network.launcher(0))
            .start();
        if has_left {
            leave(&mut agent);
        } else {
            agent.signal("TERM");
            agent.wait_for_exit();
        }
        let state = Tree::read(&agent.file("state"));
        network.renumber(0, None);

        agent.rename(name);
        let exit = agent.try_restart().expect_err("there is no address");
        assert!(exit.output.contains("No private IP address found"), "{exit:?}");
        state.assert_unchanged();
    });
}
