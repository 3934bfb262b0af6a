//! Joins with a wrong key, a wrong cipher or no key, including ChaCha20-Poly1305 clusters. They fail with an error, and
//! leave the cluster unaffected.

use crate::support::{self, Agent, AgentBuilder, Kind, run_in_parallel, wait_all_alive};

const CHACHA_KEY: &str = "chacha20poly1305:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const OTHER_CHACHA_KEY: &str = "chacha20poly1305:YGFiY2RlZmdoaWprbG1ub3BxcnN0dXZ3eHl6e3x9fn8=";

/// A joiner that must be refused.
#[derive(Clone, Copy, Debug)]
struct MismatchedJoiner {
    cluster: Option<&'static str>,
    kind: Kind,
    key: Option<&'static str>,
}

#[test]
#[ignore = "tools"]
fn joins_with_a_mismatched_key_are_refused_and_do_no_harm() {
    let joiners = [
        (Some(CHACHA_KEY), Kind::Fyrd, Some(OTHER_CHACHA_KEY)),
        // The same 32 bytes, but for the other cipher.
        (Some(CHACHA_KEY), Kind::Fyrd, Some(support::KEY_32)),
        (Some(CHACHA_KEY), Kind::Fyrd, None),
        (Some(CHACHA_KEY), Kind::Serf, Some(support::KEY_32)),
        (Some(CHACHA_KEY), Kind::Serf, None),
        (None, Kind::Fyrd, Some(CHACHA_KEY)),
        (None, Kind::Fyrd, Some(support::KEY_24)),
        (None, Kind::Serf, Some(support::KEY_32)),
        (Some(support::KEY_16), Kind::Serf, Some(support::KEY_24)),
        (Some(support::KEY_16), Kind::Serf, None),
        (Some(support::KEY_16), Kind::Fyrd, Some(support::KEY_24)),
        (Some(support::KEY_16), Kind::Fyrd, Some(CHACHA_KEY)),
        (Some(support::KEY_16), Kind::Fyrd, None),
    ]
    .map(|(cluster, kind, key)| MismatchedJoiner { cluster, kind, key });
    // One cluster per key. Its joiners take turns, so that they cannot affect each other.
    run_in_parallel(&[Some(CHACHA_KEY), Some(support::KEY_16), None], |&key| {
        let mut cluster = start(Kind::Fyrd, key);
        for joiner in joiners.iter().filter(|joiner| joiner.cluster == key) {
            assert_refused(joiner, &mut cluster);
        }
    });
}

/// The other way round: what Fyrd sends with a wrong key must not disturb a Serf cluster either.
#[test]
#[ignore = "tools"]
fn a_serf_cluster_refuses_fyrd_agents_with_a_mismatched_key() {
    let mut cluster = start(Kind::Serf, Some(support::KEY_32));
    for key in [None, Some(support::KEY_16), Some(CHACHA_KEY)] {
        assert_refused(
            &MismatchedJoiner {
                cluster: Some(support::KEY_32),
                kind: Kind::Fyrd,
                key,
            },
            &mut cluster,
        );
    }
}

fn start(kind: Kind, key: Option<&str>) -> Vec<Agent> {
    let builder = |name: &str| AgentBuilder::new(kind, name).key(key);
    let first = builder("first").start();
    let second = builder("second").join(&first).start();
    let third = builder("third").join(&second).start();
    let cluster = vec![first, second, third];
    wait_all_alive(&cluster.iter().collect::<Vec<_>>());
    cluster
}

fn assert_refused(joiner: &MismatchedJoiner, cluster: &mut [Agent]) {
    let port = cluster[0].gossip_port();
    let started = AgentBuilder::new(joiner.kind, "stranger")
        .key(joiner.key)
        .join(&cluster[0])
        .try_start();
    let Err(exit) = started else {
        panic!("{joiner:?} got in")
    };
    assert_eq!(exit.code, Some(1), "{joiner:?}: {exit:?}");

    // The address that it tried, and the error there.
    let reason = exit
        .output
        .lines()
        .find(|line| line.contains("Failed to join 127.0.0.1"));
    let reason = reason.unwrap_or_else(|| panic!("{joiner:?} is not told why: {exit:?}"));
    assert!(reason.len() > "	* Failed to join 127.0.0.1: ".len(), "{reason}");
    for key in joiner.key.iter().chain(&joiner.cluster) {
        let text = key.rsplit(':').next().unwrap_or(key);
        assert!(!exit.output.contains(text), "{joiner:?}: the output shows a key");
    }

    for agent in cluster.iter_mut() {
        agent.assert_running();
    }
    let all: Vec<&Agent> = cluster.iter().collect();
    wait_all_alive(&all);
    // The cluster still accepts joins with the right key.
    let again = cluster[1].cli(&["join", &format!("127.0.0.1:{port}")]);
    assert_eq!(
        again.success(),
        "Successfully joined cluster by contacting 1 nodes.\n"
    );
}
