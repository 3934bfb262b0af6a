//! The library's distributed cache example, in a cluster with Serf.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::port::Port;
use crate::support::process::KillOnDrop;
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, signal, until};

const KEYS: [&str; 12] = [
    "ash", "beech", "birch", "cedar", "elm", "fir", "hazel", "larch", "maple", "oak", "pine", "yew",
];

/// A running example.
struct Cache {
    child: KillOnDrop,
    _port: Port,
}

impl Cache {
    fn start(name: &str, seed: &str) -> Cache {
        Cache::start_with(name, seed, None)
    }

    fn start_with(name: &str, seed: &str, planted_panics: Option<&Path>) -> Cache {
        let port = Port::reserve();
        let program = Path::new(env!("CARGO_BIN_EXE_fyrd")).with_file_name("examples/cache");
        let child = Command::new(program)
            .args([name, &format!("127.0.0.1:{}", port.number()), seed])
            .envs(planted_panics.map(|directory| ("PLANTED_PANICS", directory)))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map(KillOnDrop)
            .expect("the example, which tests/run builds");
        Cache { child, _port: port }
    }

    /// Stops the example with SIGINT, and returns its stdout.
    fn stop(mut self) -> String {
        signal(self.child.id(), "INT");
        let status = self.child.wait().expect("its end");
        let printed = |pipe: &mut dyn std::io::Read| {
            let mut text = String::new();
            pipe.read_to_string(&mut text).expect("text");
            text
        };
        let errors = printed(self.child.stderr.as_mut().expect("a pipe"));
        assert!(status.success() && errors.is_empty(), "{status}: {errors}");
        printed(self.child.stdout.as_mut().expect("a pipe"))
    }
}

/// The answers to a query, without their senders.
fn answers(agent: &Agent, query: &[&str]) -> Vec<String> {
    let printed = agent.cli(&[&["query", "-no-ack"], query].concat()).success();
    let answers = printed
        .lines()
        .filter_map(|line| line.strip_prefix("Response from '"));
    let answers = answers.filter_map(|line| line.split_once("': "));
    answers.map(|(_, answer)| answer.to_owned()).collect()
}

fn total_entries(agent: &Agent) -> usize {
    let sizes = answers(agent, &["size"]);
    sizes
        .iter()
        .map(|size| size.parse::<usize>().expect("a number"))
        .sum()
}

#[test]
#[ignore = "tools"]
fn the_cache_example_shards_entries_and_answers_queries_in_a_serf_cluster() {
    let serf = AgentBuilder::new(Kind::Serf, "serf").start();
    let seed = serf.address();
    let caches = ["cache-1", "cache-2", "cache-3"].map(|name| Cache::start(name, &seed));
    until("all caches are members", || {
        let members = serf.members().unwrap_or_default();
        members
            .iter()
            .filter(|member| member.tags.contains_key("role"))
            .count()
            == 3
    });

    // Until a cache knows all others, it keeps more than its share.
    for key in KEYS {
        serf.cli(&["event", "-coalesce=false", "put", &format!("{key}={key} tree")])
            .success();
    }
    eventually("each entry is in one cache", TIMEOUT, || {
        match total_entries(&serf) {
            count if count == KEYS.len() => Ok(()),
            count => Err(format!("{count} entries")),
        }
    });
    assert_eq!(answers(&serf, &["get", "oak"]), ["oak tree"]);

    let [first, second, third] = caches;
    let before = total_entries(&serf);
    let printed = third.stop();
    assert!(
        printed.contains("cache-3: 3 caches share the entries\n"),
        "{printed}"
    );
    assert!(
        printed.lines().all(|line| line.starts_with("cache-3: ")),
        "the library prints nothing: {printed}"
    );
    until("the third cache has left", || {
        let statuses = serf.statuses().unwrap_or_default();
        statuses.get("cache-3").is_some_and(|status| status == "left")
    });
    let left = total_entries(&serf);
    assert!(
        0 < left && left < before,
        "only the entries of one cache are gone: {left} of {before}"
    );

    serf.cli(&["event", "flush"]).success();
    until("the caches are empty", || total_entries(&serf) == 0);
    drop((first, second));
}

#[cfg(debug_assertions)]
#[test]
fn a_panic_in_the_library_stops_its_node_and_returns_stopped_to_the_program() {
    crate::support::run_in_parallel(
        &["the event loop", "the gossip loop", "the gossip listener"],
        |part| {
            let peer = AgentBuilder::new(Kind::Fyrd, "peer").start();
            let mut cache = Cache::start_with("cache", &peer.address(), Some(&peer.file(".")));
            crate::support::until("the example answers", || answers(&peer, &["size"]).len() == 1);

            peer.write(part, "");
            peer.cli(&["event", "wake"]).success();
            peer.cli(&["ping", "cache"]);
            peer.wait_for_log("EventMemberFailed: cache");

            let errors = std::io::read_to_string(cache.child.stderr.take().expect("a pipe")).expect("text");
            assert!(errors.ends_with("Error: Stopped\n"), "{errors}");
        },
    );
}
