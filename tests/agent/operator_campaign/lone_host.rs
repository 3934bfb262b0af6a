//! The actions that test what a lone host passes on to those that join it later.

use super::actions::Signal;
use super::cluster::{Cluster, TIMEOUT};
use super::findings::{Finding, Violation};
use super::model::queries;

impl Cluster {
    /// See [`Action::Shrink`](super::actions::Action::Shrink).
    pub fn shrink(&mut self, signal: Signal) {
        let others = self.members(0).split_off(1);
        self.stop(&others, signal);
        self.require(|cluster| {
            let detail = "it lists a stopped host as alive or leaving".to_owned();
            Vec::from_iter(
                (!cluster.is_alone(0)).then(|| Finding::pending(Violation::NoConvergence, 0, detail)),
            )
        });
        for host in others {
            self.force_leave(0, host);
        }
    }

    /// See [`Action::AdoptKey`](super::actions::Action::AdoptKey).
    pub fn adopt_key(&mut self) {
        self.await_key_command(TIMEOUT);
        self.keys.advance();

        let ring = self.hosts[0].ring();
        if ring != [self.keys.current] {
            let detail = format!("it has the keys {ring:?}");
            self.report([Finding::new(Violation::StuckRotation, 0, detail)]);
        }
    }

    /// Sends a query, and waits until it has ended.
    pub fn query(&mut self, host: usize) {
        let name = self.queries.send(&self.running());
        self.cli(host, &["query", "-timeout=200ms", &name]).success();
        self.hosts[host].agent.wait_for_log(&queries::log_line(&name));
        if self.is_alone(host) {
            self.queries.end_gossip();
        }
    }

    /// Whether this is the only running host of the first cluster, and knows it.
    pub fn is_alone(&self, host: usize) -> bool {
        if self.running() != [host] {
            return false;
        }
        let agent = &self.hosts[host].agent;
        let statuses = agent.statuses().expect("the agent answers");
        statuses
            .iter()
            .all(|(name, status)| name == agent.name() || status == "left" || status == "failed")
    }

    /// Fails the run if a host has received a removed key or an ended query.
    pub fn check_expired_requests(&mut self) {
        for host in 0..self.hosts.len() {
            self.observe_keys(host);
            let finding = self.queries.check(host, &self.hosts[host].agent.log());
            self.report(finding);
        }
    }
}
