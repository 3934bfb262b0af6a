//! Returns the cluster to a steady state by the manual's procedures, and checks the invariants along the way.

use std::collections::BTreeSet;
use std::thread;
use std::time::Instant;

use super::actions::SERF_HOST;
use super::cluster::{Cluster, KEY_TIMEOUT, POLL_INTERVAL, TIMEOUT};
use super::findings::{Finding, Violation};
use super::host::{Host, key};
use super::model::events::Observations;
use super::model::jobs::Jobs;
use super::model::keys::Ring;

impl Cluster {
    pub fn settle(&mut self) {
        self.journal.note("settling");
        for host in 0..self.hosts.len() {
            self.start(host);
            if self.hosts[host].agent.file("hold").exists() {
                self.shell(host, "rm hold");
            }
        }
        self.await_key_command(TIMEOUT);

        self.readmit();
        self.require(Cluster::check_members);
        self.finish_rotation();
        // No host that is added in a later round may receive this query.
        self.query(0);
        self.settle_events();
        self.require(Cluster::check_gossip_has_ended);
        self.queries.end_gossip();
        self.check_expired_requests();
        if self.setup.has_keyring_files {
            self.require(Cluster::check_host_keys);
        }

        for host in 0..self.hosts.len() {
            self.flush(host);
            // From now on only its snapshot finds the cluster. Serf forgets its members when it leaves.
            let host = &mut self.hosts[host];
            host.needs_dial = false;
            if host.is_fyrd() {
                host.config.seeds.clear();
                host.config.has_changed_seeds = false;
            }
        }
        self.journal.note("settled");
    }

    /// Checks until no finding is pending or the timeout has run out, and reports the last findings.
    pub fn require(&mut self, mut check: impl FnMut(&mut Cluster) -> Vec<Finding>) {
        let began = Instant::now();
        loop {
            let findings = check(self);
            if began.elapsed() > TIMEOUT || !findings.iter().any(|finding| finding.is_pending) {
                self.report(findings);
                return;
            }
            thread::sleep(POLL_INTERVAL.max(began.elapsed() / 10));
        }
    }

    /// Checks the keys first, because a cure or a rotation would hide a removed key that has come back.
    pub fn rings(&mut self) -> Vec<(usize, Ring)> {
        self.check_expired_requests();
        self.members(0)
            .into_iter()
            .map(|host| (host, self.hosts[host].ring()))
            .collect()
    }

    /// Each host lists exactly the hosts of its cluster as alive. Hosts that cannot find it are joined by a peer.
    fn check_members(&mut self) -> Vec<Finding> {
        for number in 0..self.hosts.len() {
            if self.hosts[number].needs_dial {
                let address = self.hosts[number].agent.address();
                self.hosts[number].needs_dial = self.cli(0, &["join", &address]).code != Some(0);
            }
        }

        let check = |(number, host): (usize, &Host)| {
            let peers = self.hosts.iter().filter(|peer| peer.cluster == host.cluster);
            let wanted: BTreeSet<String> = peers.map(|peer| peer.agent.address()).collect();
            let members = host.agent.members().expect("the agent answers");
            let alive = members.iter().filter(|member| member.status == "alive");
            let is_right = alive.map(|member| member.addr.clone()).collect::<BTreeSet<_>>() == wanted;
            let listed: Vec<_> = members
                .iter()
                .map(|member| (&member.name, &member.status))
                .collect();
            (!is_right)
                .then(|| Finding::pending(Violation::NoConvergence, number, format!("it lists {listed:?}")))
        };
        Vec::from_iter(self.hosts.iter().enumerate().find_map(check))
    }

    /// `-offline` needs the host keys of all Fyrd hosts.
    fn check_host_keys(&mut self) -> Vec<Finding> {
        let mut hosts = self.members(0);
        hosts.retain(|&host| self.hosts[host].is_fyrd());

        let check = |&host: &usize| {
            let known = self.hosts[host].agent.read("ring.known-hosts");
            let mut names = hosts
                .iter()
                .filter(|&&peer| peer != host)
                .map(|&peer| self.hosts[peer].agent.name());
            let unknown = names.find(|name| !known.split_whitespace().any(|word| word == *name))?;
            Some(Finding::pending(
                Violation::NoConvergence,
                host,
                format!("it lacks the host key of {unknown}"),
            ))
        };
        hosts.iter().filter_map(check).collect()
    }

    /// Repeats an unfinished rotation until all hosts have only the new key.
    fn finish_rotation(&mut self) {
        let new = self.keys.current + usize::from(self.keys.is_rotating());
        self.require(|cluster| {
            let Some((host, ring)) = cluster.rings().into_iter().find(|(_, ring)| *ring != [new]) else {
                return Vec::new();
            };
            cluster.cli(0, &["keys", "rotate", KEY_TIMEOUT, &key(new).to_text()]);
            vec![Finding::pending(
                Violation::StuckRotation,
                host,
                format!("it has the keys {ring:?}"),
            )]
        });
        self.keys.settle(new, self.setup.has_serf.then_some(SERF_HOST));
    }

    /// Waits for all events so far, and then for one more, which newly joined hosts must handle too.
    fn settle_events(&mut self) {
        self.events.converge();
        self.require(|cluster| cluster.events.check(&cluster.observations()));
        if let Some(&first) = self.members(1).first() {
            self.send(first);
        }
        // An owner runs its job for this event after any repeat of an earlier one.
        self.run_jobs(0);
        self.jobs = Jobs::default();
        let mut observations = Vec::new();
        self.require(|cluster| {
            observations = cluster.observations();
            cluster.events.check(&observations)
        });
        self.events.settle(&observations);
    }

    /// A query that is still gossiped would be new to the next host that joins, and so would an event of Serf. A lone host
    /// gets no time to drain its queues, because it must not pass on either.
    fn check_gossip_has_ended(&mut self) -> Vec<Finding> {
        if self.is_alone(0) {
            return Vec::new();
        }

        let mut queues = vec!["query_queue"];
        if self.setup.has_serf {
            queues.push("event_queue");
        }
        let check = |(number, host): (usize, &Host)| {
            let info = host.agent.info();
            let queue = queues.iter().find(|&&queue| info["serf"][queue] != "0")?;
            Some(Finding::pending(
                Violation::NoConvergence,
                number,
                format!("its {queue} is not empty"),
            ))
        };
        Vec::from_iter(self.hosts.iter().enumerate().find_map(check))
    }

    fn observations(&self) -> Vec<Observations> {
        self.hosts.iter().map(Host::observations).collect()
    }
}
