//! The runtime's `Driver` with a real node, in a cluster with a Serf agent.

use std::net::SocketAddr;

use fyrd_core::endpoint::Config;
use fyrd_core::node::NodeConfig;
use fyrd_core::serf::{Answer, Command, Event, JoinTarget, MemberStatus, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_keys::Keyring;
use fyrd_runtime::driver::{Driver, DriverConfig, Handle, Sockets, StopReason};

use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until};

fn start_serf(name: &str, key: Option<&str>) -> Agent {
    AgentBuilder::new(Kind::Serf, name)
        .arg("-profile=local")
        .key(key)
        .start()
}

fn profile() -> Profile {
    Profile::builtin("local").expect("a profile that is compiled in")
}

async fn driver(name: &str, key: Option<&str>) -> (Driver, Handle) {
    let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let node = NodeConfig {
        tags: Tags::from([("role".to_owned(), "test".to_owned())]),
        ..NodeConfig::new(name, sockets.local_addr(), profile(), 7)
    };
    let keyring = key.map(|key| Keyring::new(key.parse().unwrap()));
    let mut config = DriverConfig::new(Config::new(node).with_keyring(keyring));
    Driver::new(sockets, &mut config).unwrap()
}

/// Runs a driver on its own thread, because the test thread blocks on child processes.
fn run_in_thread(key: Option<&'static str>) -> (Handle, std::thread::JoinHandle<StopReason>) {
    let (sender, receiver) = std::sync::mpsc::channel();
    let thread = std::thread::spawn(move || {
        runtime().block_on(async {
            let (driver, handle) = driver("fyrd", key).await;
            sender.send(handle).unwrap();
            driver.run().await
        })
    });
    (receiver.recv().unwrap(), thread)
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

fn join(to: SocketAddr) -> Command {
    let targets = vec![JoinTarget { name: None, addr: to }];
    Command::Join {
        targets,
        ignore_old: false,
    }
}

#[test]
#[ignore = "tools"]
fn a_driver_interoperates_with_serf() {
    for key in [None, Some(KEY_32)] {
        let serf = start_serf("serf", key);
        let (handle, thread) = run_in_thread(key);
        let executor = runtime();
        let mut events = executor.block_on(handle.subscribe(1000)).unwrap();

        let gossip = serf.address().parse().unwrap();
        let joined = executor.block_on(handle.command(join(gossip))).unwrap();
        assert_eq!(
            joined,
            Answer::Joined {
                contacted: 1,
                errors: Vec::new()
            }
        );
        until("Serf sees us", || {
            let members = serf.cli(&["members", "-status=alive"]).stdout;
            members
                .lines()
                .any(|line| line.starts_with("fyrd ") && line.ends_with("role=test"))
        });
        let members = executor.block_on(handle.read(|node| node.members())).unwrap();
        let alive = members
            .iter()
            .filter(|member| member.status == MemberStatus::Alive)
            .count();
        assert_eq!(alive, 2, "{members:?}");

        serf.cli(&["event", "-coalesce=false", "deploy", "v1"]).success();
        until("the event comes", || {
            loop {
                match events.try_recv() {
                    Ok(event) => {
                        if let Event::User { name, payload, .. } = &*event
                            && name == "deploy"
                        {
                            return payload == b"v1";
                        }
                    }
                    Err(_) => return false,
                }
            }
        });

        // Wait for a few probes each way, then leave gracefully.
        let before = handle.counters().datagrams_received;
        until("probes go on", || {
            handle.counters().datagrams_received >= before + 6
        });
        // A late ack can raise the health score, but it returns to 0 only if probes succeed.
        until("probes are answered", || {
            let stats = executor.block_on(handle.read(|node| node.stats())).unwrap();
            assert_eq!(stats.failed, 0, "probes go unanswered");
            stats.health_score == 0
        });

        assert_eq!(
            executor.block_on(handle.command(Command::Leave)),
            Ok(Answer::Done)
        );
        until("Serf sees us leave", || {
            serf.cli(&["members", "-status=left"]).stdout.starts_with("fyrd ")
        });
        executor.block_on(handle.stop());
        assert_eq!(thread.join().unwrap(), StopReason::Stopped);

        let counters = handle.counters();
        assert_eq!(
            counters.datagrams_refused + counters.datagrams_undecryptable,
            0,
            "{counters:?}"
        );
        assert_eq!(
            counters.streams_refused + counters.datagrams_unsent,
            0,
            "{counters:?}"
        );
    }
}

#[test]
#[ignore = "tools"]
fn a_missing_or_wrong_key_is_reported_when_joining_real_serf() {
    let keyed = start_serf("keyed", Some(KEY_32));
    let plain = start_serf("plain", None);
    let cases = [
        (
            None,
            &keyed,
            "Remote state is encrypted and encryption is not configured",
        ),
        (
            Some(KEY_32),
            &plain,
            "Encryption is configured but remote state is not encrypted",
        ),
        (
            Some("EBESExQVFhcYGRobHB0eHw=="),
            &keyed,
            "No installed keys could decrypt the message",
        ),
    ];

    for (key, serf, reason) in cases {
        let (handle, thread) = run_in_thread(key);
        let executor = runtime();
        let gossip = serf.address().parse().unwrap();
        let answer = executor.block_on(handle.command(join(gossip))).unwrap();
        let errors = vec![(gossip, reason.to_owned())];
        assert_eq!(answer, Answer::Joined { contacted: 0, errors });

        // In the other direction, Serf reports an encryption error too.
        let sockets = executor.block_on(handle.read(|node| node.members())).unwrap();
        let output = serf
            .cli(&["join", &format!("127.0.0.1:{}", sockets[0].port)])
            .stdout;
        assert!(
            output.contains("encrypt") || output.contains("decrypt"),
            "{output}"
        );
        executor.block_on(handle.stop());
        thread.join().unwrap();
    }
}
