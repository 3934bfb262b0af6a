//! Hints for common errors when joining: the RPC port instead of the gossip port, another profile, and a seed that is
//! down.

use std::net::TcpListener;
use std::thread;

use crate::support::{AgentBuilder, KEY_32, Kind, wait_all_alive};

#[test]
fn a_join_to_the_default_rpc_port_names_the_gossip_port() {
    // Like an RPC server, this closes a connection that sends gossip.
    let address = "127.60.73.73:7373";
    let listener = TcpListener::bind(address).expect("a loopback address of this test");
    let server = thread::spawn(move || drop(listener.accept()));
    let agent = AgentBuilder::new(Kind::Fyrd, "one").start();
    let hint = "(7373 is the default RPC port; join the gossip port, 7946 by default)";

    let closed = agent.cli(&["join", address]);
    assert!(closed.stdout.contains(hint), "{closed:?}");
    server.join().expect("the server");

    let refused = agent.cli(&["join", address]);
    assert!(refused.stdout.contains(&format!("refused {hint}")), "{refused:?}");
    let other = agent.cli(&["join", "127.60.73.73:7374"]);
    assert!(
        other.code == Some(1) && !other.stdout.contains("RPC port"),
        "{other:?}"
    );
}

#[test]
fn an_agent_logs_a_join_to_its_rpc_port() {
    let seed = AgentBuilder::new(Kind::Fyrd, "seed").start();
    let plain = || AgentBuilder::new(Kind::Fyrd, "joiner");
    let joiners = [plain(), plain().key(Some(KEY_32)), plain().arg("-label=blue")];
    for (before, joiner) in joiners.into_iter().enumerate() {
        let joined = joiner
            .start()
            .cli(&["join", &format!("127.0.0.1:{}", seed.rpc_port())]);
        assert_eq!(joined.code, Some(1), "{joined:?}");
        seed.wait_for_log_count("an agent seems to be joining this RPC port", before + 1);
    }
}

#[test]
fn joining_a_cluster_with_another_profile_is_logged() {
    let seed = AgentBuilder::new(Kind::Fyrd, "seed").arg("-profile=wan").start();
    let joiner = AgentBuilder::new(Kind::Fyrd, "joiner")
        .arg("-profile=lan")
        .join(&seed)
        .start();
    joiner.wait_for_log("seed uses the wan profile, but this agent uses the lan profile");
    seed.wait_for_log("joiner uses the lan profile, but this agent uses the wan profile");
}

#[test]
fn a_failed_join_recommends_retry_join_if_the_snapshot_has_members() {
    let advice = "With -retry-join instead of -join";
    let mut seed = AgentBuilder::new(Kind::Fyrd, "seed").start();
    let other = AgentBuilder::new(Kind::Fyrd, "other").join(&seed).start();
    let builder = AgentBuilder::new(Kind::Fyrd, "host")
        .arg("-snapshot=state")
        .join(&seed);
    let mut host = builder.clone().start();
    wait_all_alive(&[&seed, &other, &host]);
    host.signal("TERM");
    host.wait_for_exit();
    seed.kill();

    let exit = host.try_restart().unwrap_err();
    assert!(exit.code == Some(1) && exit.output.contains(advice), "{exit:?}");
    let new_host = builder.try_start().unwrap_err();
    assert!(!new_host.output.contains(advice), "{new_host:?}");

    host.set_args(vec![
        "-snapshot=state".to_owned(),
        format!("-retry-join={}", seed.address()),
    ]);
    host.restart();
    host.wait_for_log("Re-joined to previously known node");
}
