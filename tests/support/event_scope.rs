//! Steps and checks for tests of which events a host handles (docs/events.md#event-delivery).

use std::thread;
use std::time::Duration;

use super::agent::STATE_DIRECTORY;
use super::restarts::{handled, send};
use super::{Agent, TIMEOUT, eventually};

/// A new host takes an event for new if its first peer has not seen it, and it is at most a second old.
pub const JOIN_TOLERANCE: Duration = Duration::from_millis(1100);

/// Lets the events so far become so old that no host that joins from now on may handle them.
pub fn let_events_age() {
    thread::sleep(JOIN_TOLERANCE);
}

/// Starts a stopped agent without its default snapshot. Its log continues.
#[track_caller]
pub fn reinstall(agent: &mut Agent) {
    std::fs::remove_dir_all(agent.file(STATE_DIRECTORY)).expect("the state directory");
    agent.restart();
}

/// Waits for these events, and asserts that the agent has handled exactly these in all its runs, in any order.
#[track_caller]
pub fn assert_handles_in_any_order(agent: &Agent, events: &[&str]) {
    let mut expected = events.to_vec();
    expected.sort_unstable();
    let what = format!("{} handles {events:?}", agent.name());
    let mut found = eventually(&what, TIMEOUT, || {
        let found = handled(agent);
        let has_all = events.iter().all(|event| found.iter().any(|name| name == event));
        if has_all && found.len() >= events.len() {
            Ok(found)
        } else {
            Err(format!("{found:?}"))
        }
    });
    found.sort_unstable();
    assert_eq!(found, expected, "on {}", agent.name());
}

/// Causes a push/pull between each pair of agents, and then sends the event `end` from the first. An agent that has
/// handled `end` has been offered every event that any of them passes on.
#[track_caller]
pub fn sync_and_send_end(agents: &[&Agent]) {
    for from in agents {
        for to in agents.iter().filter(|to| to.name() != from.name()) {
            from.cli(&["join", &to.address()]).success();
        }
    }
    send(agents[0], "end");
}
