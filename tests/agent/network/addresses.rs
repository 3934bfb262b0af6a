//! Address forms: the 16-byte IPv4 address of the default bind, IPv6, and all forms of a join address.

use std::time::{Duration, Instant};

use crate::support::network::{Network, PRIVATE_ADDRESS};
use crate::support::tier::Tier;
use crate::support::{self, Agent, AgentBuilder, Kind, TIMEOUT, eventually, run_in_parallel, wait_all_alive};

const BOTH_KINDS: [Kind; 2] = [Kind::Fyrd, Kind::Serf];

/// Substrings of Fyrd's and Serf's log lines about an address conflict.
const CONFLICT_LOG_PATTERNS: [&str; 2] = ["onflict", "claiming"];

/// Serf's log line at the start of a state exchange.
const PUSH_PULL_LOG_LINE: &str = "Initiating push/pull sync with";

fn network() -> Network {
    Network::new().unwrap_or_else(|reason| {
        panic!(
            "this test needs network namespaces (unshare and ip, as root or with user namespaces): {reason}"
        )
    })
}

/// Agents with the default bind address announce a v4-mapped address of 16 bytes, those with a specific one
/// an address of 4 bytes. A member that passes one on in the other form causes a name conflict.
#[test]
#[ignore = "namespaces"]
fn both_lengths_of_an_ipv4_address_survive_gossip_and_push_pull() {
    let network = network();
    let builder = |kind, name: &str, host: &str| {
        let builder = AgentBuilder::new(kind, name)
            .host(host)
            .launcher(&network.launcher());
        builder.args([
            "-profile=local",
            "-log-level=DEBUG",
            "-encrypt=AAECAwQFBgcICQoLDA0ODw==",
        ])
    };

    let f_own = builder(Kind::Fyrd, "f-own", PRIVATE_ADDRESS).start();
    let s_any = builder(Kind::Serf, "s-any", "0.0.0.0").join(&f_own).start();
    let f_any = builder(Kind::Fyrd, "f-any", "0.0.0.0").join(&s_any).start();
    let s_own = builder(Kind::Serf, "s-own", PRIVATE_ADDRESS).join(&f_any).start();
    let all = [&f_own, &s_any, &f_any, &s_own];
    wait_all_alive(&all);

    for agent in all {
        for member in agent.members().expect("members") {
            assert!(
                member.addr.starts_with("10.77.0.1:"),
                "{}: {member:?}",
                agent.name()
            );
        }
    }
    assert_no_conflict_after_push_pull(&all);
}

/// Like the test above, but independent of the machine's own addresses.
#[test]
#[ignore = "tools"]
fn wildcard_and_specific_binds_cause_no_address_conflict() {
    let builder =
        |kind, name: &str| AgentBuilder::new(kind, name).args(["-profile=local", "-log-level=DEBUG"]);
    let any = |kind, name: &str| {
        builder(kind, name)
            .host("0.0.0.0")
            .arg("-advertise=127.0.0.1:{port}")
    };
    let f_any = any(Kind::Fyrd, "f-any").start();
    let s_any = any(Kind::Serf, "s-any").join(&f_any).start();
    let f_own = builder(Kind::Fyrd, "f-own").join(&s_any).start();
    let s_own = builder(Kind::Serf, "s-own").join(&f_any).start();
    let all = [&f_any, &s_any, &f_own, &s_own];
    wait_all_alive(&all);
    assert_no_conflict_after_push_pull(&all);
}

/// With the default bind, Fyrd advertises the same address as Serf or fails in the same way, and the address is
/// reachable.
#[test]
#[ignore = "namespaces"]
fn the_default_bind_finds_the_address_that_serf_finds() {
    let builder = |kind, name: &str| AgentBuilder::new(kind, name).host("0.0.0.0");
    let serf = match builder(Kind::Serf, "s").try_start() {
        Ok(serf) => serf,
        Err(by_serf) => {
            let by_fyrd = builder(Kind::Fyrd, "f")
                .try_start()
                .expect_err("Fyrd cannot know better than Serf");
            assert_eq!(by_fyrd, by_serf);
            return;
        }
    };

    let fyrd = builder(Kind::Fyrd, "f").start();
    assert_eq!(own_ip(&fyrd), own_ip(&serf));
    assert_eq!(fyrd.cli(&["join", &serf.address()]).code, Some(0));
    wait_all_alive(&[&fyrd, &serf]);

    // Probes must work in both directions, whichever address family was chosen.
    for (from, to) in [(&fyrd, "s"), (&serf, "f")] {
        eventually(&format!("{} has probed {to}", from.name()), TIMEOUT, || {
            let rtt = from.cli(&["rtt", to]);
            if rtt.code == Some(0) {
                Ok(())
            } else {
                Err(format!("{rtt:?}"))
            }
        });
    }
    wait_all_alive(&[&fyrd, &serf]);
}

#[test]
#[ignore = "namespaces"]
fn a_floating_address_that_is_listed_first_is_not_advertised() {
    let network = network();
    let layout = format!(
        "addr flush dev here
        addr add 10.77.0.100/32 dev here
        addr add {PRIVATE_ADDRESS}/24 dev here
        route replace default via 10.77.0.254\n"
    );
    network.ip(&layout).expect("the addresses");

    for kind in BOTH_KINDS {
        let agent = AgentBuilder::new(kind, "a")
            .host("0.0.0.0")
            .launcher(&network.launcher())
            .start();
        assert_eq!(own_ip(&agent), PRIVATE_ADDRESS, "{kind:?}");
    }
}

#[test]
#[ignore = "tools"]
fn a_mixed_cluster_works_over_ipv6() {
    let builder = |kind, name: &str| {
        AgentBuilder::new(kind, name)
            .host("[::1]")
            .key(Some(support::KEY_32))
    };
    let f1 = builder(Kind::Fyrd, "f1").start();
    let s1 = builder(Kind::Serf, "s1").join(&f1).start();
    let f2 = builder(Kind::Fyrd, "f2").join(&s1).start();
    let all = [&f1, &s1, &f2];
    wait_all_alive(&all);
    for agent in all {
        for asking in BOTH_KINDS {
            let members = agent.members_by(asking).expect("members");
            assert!(
                members.iter().all(|member| member.addr.starts_with("[::1]:")),
                "{members:?}"
            );
        }
    }
}

#[test]
#[ignore = "tools"]
fn every_form_of_a_join_address_works() {
    run_in_parallel(&BOTH_KINDS, |&joiner| {
        for target in BOTH_KINDS {
            let named = |name: &str, address: String| format!("{name}/{address}");
            assert_joins(joiner, target, "127.0.0.1", &|seed| seed.address());
            assert_joins(joiner, target, "127.0.0.1", &|seed| named("seed", seed.address()));
            assert_joins(joiner, target, "127.0.0.1", &|seed| {
                format!("localhost:{}", seed.gossip_port())
            });
            assert_joins(joiner, target, "[::1]", &|seed| seed.address());
            assert_joins(joiner, target, "[::1]", &|seed| named("seed", seed.address()));
        }
    });
}

/// The default is the joiner's gossip port, not 7946.
#[test]
#[ignore = "tools"]
fn a_join_address_defaults_to_the_joiners_port() {
    for (joiner, target) in [
        (Kind::Fyrd, Kind::Serf),
        (Kind::Serf, Kind::Fyrd),
        (Kind::Fyrd, Kind::Fyrd),
    ] {
        let seed = AgentBuilder::new(target, "seed").start();
        let joiner = AgentBuilder::new(joiner, "joiner")
            .host("127.0.0.2")
            .same_port_as(&seed)
            .start();
        assert_eq!(
            joiner.cli(&["join", "127.0.0.1"]).code,
            Some(0),
            "{:?}",
            joiner.kind()
        );
        wait_all_alive(&[&seed, &joiner]);
    }
}

fn assert_joins(joiner: Kind, target: Kind, host: &str, address: &dyn Fn(&Agent) -> String) {
    let seed = AgentBuilder::new(target, "seed").host(host).start();
    let joiner = AgentBuilder::new(joiner, "joiner").host(host).start();
    let joined = joiner.cli(&["join", &address(&seed)]);
    assert_eq!(
        joined.success(),
        "Successfully joined cluster by contacting 1 nodes.\n"
    );
    wait_all_alive(&[&seed, &joiner]);
}

fn own_ip(agent: &Agent) -> String {
    let members = agent.members().expect("members");
    let own = members
        .iter()
        .find(|member| member.name == agent.name())
        .expect("itself");
    own.addr.rsplit_once(':').expect("a port").0.to_owned()
}

/// Waits until each Serf agent has started another push/pull, then asserts that no agent has logged a conflict.
fn assert_no_conflict_after_push_pull(all: &[&Agent]) {
    let exchanges = |agent: &Agent| agent.log().matches(PUSH_PULL_LOG_LINE).count();
    for serf in all.iter().filter(|agent| agent.kind() == Kind::Serf) {
        let before = exchanges(serf);
        eventually(&format!("{} exchanges state again", serf.name()), TIMEOUT, || {
            if exchanges(serf) > before {
                Ok(())
            } else {
                Err(format!("still {before} exchanges"))
            }
        });
    }

    wait_all_alive(all);
    for agent in all {
        let log = agent.log();
        let complaint = log
            .lines()
            .find(|line| CONFLICT_LOG_PATTERNS.iter().any(|word| line.contains(word)));
        assert_eq!(complaint, None, "in the log of {}", agent.name());
    }
}

/// An unresponsive name server must not delay the exit.
#[test]
#[ignore = "namespaces"]
fn an_agent_exits_during_a_dns_lookup() {
    let network = network();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let servers = directory.path().join("resolv.conf");
    std::fs::write(&servers, "nameserver 10.77.0.99\noptions timeout:30 attempts:1\n").expect("resolv.conf");
    // A static neighbour entry keeps the kernel from reporting the server as unreachable.
    let script = "ip neigh replace 10.77.0.99 lladdr 02:00:00:00:00:01 dev here
mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"";
    let servers = servers.to_string_lossy().into_owned();
    Tier::Namespaces.require();
    let args = ["unshare", "-m", "sh", "-c", script, &servers].map(str::to_owned);
    let launcher = [network.launcher(), args.into()].concat();

    let mut agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .launcher(&launcher)
        .args(["-profile=local", "-retry-join=silent.example.org"])
        .start();
    eventually("the name is looked up", TIMEOUT, || {
        let looked_up = agent.log().contains("Joining cluster...");
        looked_up.then_some(()).ok_or_else(|| agent.log())
    });

    let start = Instant::now();
    agent.signal("TERM");
    assert_eq!(agent.wait_for_exit(), Some(1));
    assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
    assert!(!agent.log().contains("retrying in"), "{}", agent.log());
}

/// Fyrd and Serf both warn, even if the public address is only advertised.
#[test]
#[ignore = "tools"]
fn a_public_address_without_encryption_is_warned_about() {
    let warning = "[WARN] memberlist: Binding to public address without encryption!";
    for kind in [Kind::Serf, Kind::Fyrd] {
        for (address, key, warned) in [
            ("8.8.8.8:1", None, true),
            ("[2606:4700::1]:1", None, true),
            ("8.8.8.8:1", Some(support::KEY_32), false),
            ("10.1.2.3:1", None, false),
        ] {
            let agent = AgentBuilder::new(kind, "n1")
                .key(key)
                .arg(format!("-advertise={address}"))
                .start();
            agent.wait_for_log("EventMemberJoin: n1");
            assert_eq!(
                agent.log_count(warning),
                usize::from(warned),
                "{kind:?} at {address}: {}",
                agent.log()
            );
        }
    }
}
