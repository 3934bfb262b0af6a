//! Queries that reach an agent while its start is held up.

use std::fs::File;
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive};

/// Longer than the gossip of a query, and shorter than the agent's wait for the lock of its store.
const DELAY: Duration = Duration::from_secs(6);

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).key(Some(KEY_32)).args([
        "-profile=wan",
        "-snapshot=snapshot",
        "-event-handler=query=echo $SERF_QUERY_NAME >>queries; echo ok",
    ])
}

fn query(agent: &Agent, name: &str, timeout: &str) {
    agent.cli(&["query", "-wait=1", "-timeout", timeout, name]);
}

#[test]
fn a_slow_start_runs_only_the_queries_that_have_not_expired() {
    let a = builder("a").start();
    let mut b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    let address = b.address();
    b.kill();

    // The agent opens its sockets first, and then waits for this lock.
    let store = File::open(b.file("snapshot/gen-000001/db")).expect("the store");
    store.lock().expect("its lock");
    thread::scope(|scope| {
        scope.spawn(|| {
            until("the sockets are open", || TcpStream::connect(&address).is_ok());
            query(&a, "expired", "1s");
            query(&a, "running", "5m");
            thread::sleep(DELAY);
            store.unlock().expect("its lock");
        });
        b.restart();
    });

    until("b runs the query", || b.read("queries").contains("running"));
    wait_all_alive(&[&a, &b]);
    query(&a, "later", "1s");
    until("b runs a new query", || b.read("queries").contains("later"));
    assert_eq!(b.lines("queries"), ["running", "later"]);
}
