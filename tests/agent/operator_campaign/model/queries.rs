//! Which hosts may receive a query.
//!
//! Gossip can deliver a query shortly after its timeout. That ends when all gossip queues have drained, and at once if
//! the sender is alone. A host that starts or joins later must not receive the query.

use std::collections::BTreeSet;

use super::super::findings::{Finding, Violation};

#[derive(Default)]
pub struct Queries {
    /// For each query, the hosts that may receive it.
    receivers: Vec<BTreeSet<usize>>,
    /// The first query that may still be in a gossip queue.
    first_queued: usize,
}

impl Queries {
    /// Returns the name of the query.
    pub fn send(&mut self, running: &[usize]) -> String {
        self.receivers.push(running.iter().copied().collect());
        name(self.receivers.len() - 1)
    }

    pub fn start(&mut self, host: usize) {
        for receivers in &mut self.receivers[self.first_queued..] {
            receivers.insert(host);
        }
    }

    /// Records that no host may pass on any query so far.
    pub fn end_gossip(&mut self) {
        self.first_queued = self.receivers.len();
    }

    /// Checks the whole log of a host.
    pub fn check(&self, host: usize, log: &str) -> Option<Finding> {
        let ended: Vec<String> = (0..self.receivers.len())
            .filter(|&number| !self.receivers[number].contains(&host))
            .map(name)
            .filter(|name| log.contains(&log_line(name)))
            .collect();
        let detail = format!("it has received {ended:?}");
        (!ended.is_empty()).then(|| Finding::new(Violation::EndedQuery, host, detail))
    }
}

/// What Fyrd and Serf log when they receive this query.
pub fn log_line(name: &str) -> String {
    format!("Received event: query: {name}")
}

/// The padding keeps one name from being the prefix of another.
fn name(number: usize) -> String {
    format!("status-{number:03}")
}

#[test]
fn only_a_host_that_ran_before_the_gossip_ended_may_receive_a_query() {
    let mut model = Queries::default();
    let log = log_line(&model.send(&[0]));
    model.start(1);
    model.end_gossip();
    model.start(2);

    let violations = [0, 1, 2].map(|host| model.check(host, &log).map(|finding| finding.violation));
    assert_eq!(violations, [None, None, Some(Violation::EndedQuery)]);
    assert_eq!(model.check(2, ""), None);
}
