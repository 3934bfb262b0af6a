//! The actions that test `once` handlers.

use std::thread;
use std::time::Duration;

use super::actions::Signal;
use super::cluster::Cluster;
use super::findings::{Finding, Violation};
use super::host::{Host, JOB_HOST_TAG};
use super::model::jobs::{Guarantee, JOBS, Jobs};

impl Cluster {
    /// See [`Action::RestartTogether`](super::actions::Action::RestartTogether).
    pub fn restart_together(&mut self, hosts: &[usize], sender: usize) {
        // Each host remembers those that stop after it, and may dial them first.
        hosts.iter().for_each(|&host| self.stop(&[host], Signal::Int));
        // A busy machine may cut a leave short, and the host then counts as crashed.
        let have_left = hosts.iter().all(|&host| self.hosts[host].exit_code == Some(0));
        if have_left {
            self.run_jobs(sender);
        }

        let seeds: Vec<String> = hosts
            .iter()
            .map(|&host| self.hosts[host].agent.address())
            .collect();
        for &host in hosts {
            self.hosts[host].config.seeds = seeds.clone();
            self.hosts[host].config.has_changed_seeds = true;
        }
        self.start_together(hosts);

        let mut sure = self.members(0);
        sure.retain(|host| !hosts[1..].contains(host));
        if let Some(event) = self.send(hosts[0])
            && have_left
        {
            self.jobs.add_guarantee(event, Guarantee::RunsOn(sure));
        }
    }

    /// See [`Action::SendAndLeave`](super::actions::Action::SendAndLeave).
    pub fn send_and_leave(&mut self, hosts: &[usize], pause: Duration) {
        for &host in hosts {
            self.require(Cluster::check_owners);
            let event = self.events.send(host);
            self.cli(host, &["event", "deploy", &event.to_string()]).success();
            thread::sleep(pause);
            self.stop(&[host], Signal::Int);
            // A busy machine may cut a leave short, and the host then counts as crashed.
            if self.hosts[host].exit_code != Some(0) {
                return;
            }

            self.jobs.add_guarantee(event, Guarantee::Once);
            self.require(Cluster::check_jobs);
            // The next event must not supersede this one on a host that still holds it.
            let sender = self.members(0).into_iter().find(|&it| self.hosts[it].is_up);
            self.run_jobs(sender.expect("a host stays"));
        }
    }

    /// See [`Action::GoSilent`](super::actions::Action::GoSilent).
    pub fn go_silent(&mut self, host: usize, sender: usize) {
        self.journal.command(&self.hosts[host].label, "kill -STOP $agent");
        self.hosts[host].agent.signal("STOP");
        self.hosts[host].is_up = false;

        let event = self.send(sender).expect("the sender has joined");
        self.jobs.add_guarantee(event, Guarantee::Once);
        self.require(Cluster::check_owners);
        self.require(Cluster::check_jobs);

        // The host finds the event in its socket buffer, and may repeat the job.
        self.jobs = Jobs::default();
        self.journal.command(&self.hosts[host].label, "kill -CONT $agent");
        self.hosts[host].agent.signal("CONT");
        self.hosts[host].is_up = true;
    }

    /// Sends an event once the running hosts agree on the owners, and waits until each job has run.
    pub fn run_jobs(&mut self, sender: usize) {
        self.require(Cluster::check_owners);
        let event = self.send(sender).expect("the sender has joined");
        self.jobs.add_guarantee(event, Guarantee::Once);
        self.require(Cluster::check_jobs);
    }

    fn check_jobs(&mut self) -> Vec<Finding> {
        let records: Vec<String> = self.hosts.iter().map(|host| host.agent.read("jobs")).collect();
        self.jobs.check(&records)
    }

    /// Each running Fyrd host lists exactly the running hosts as alive, and trusts its list.
    fn check_owners(&mut self) -> Vec<Finding> {
        let running = self.running();
        let mut wanted: Vec<&str> = running
            .iter()
            .map(|&host| self.hosts[host].agent.name())
            .collect();
        wanted.sort_unstable();

        let agrees = |host: &Host| {
            let statuses = host.agent.statuses().expect("the agent answers");
            let alive = statuses.iter().filter(|(_, status)| *status == "alive");
            let owner = [
                "owner",
                &format!("-tag={JOB_HOST_TAG}"),
                &format!("./job {}", JOBS[0]),
            ];
            alive.map(|(name, _)| name).eq(&wanted) && host.agent.cli(&owner).code == Some(0)
        };
        let other = running
            .iter()
            .find(|&&host| self.hosts[host].is_fyrd() && !agrees(&self.hosts[host]));
        let detail = format!("it names no owner among exactly {wanted:?}");
        Vec::from_iter(other.map(|&host| Finding::pending(Violation::NoConvergence, host, detail)))
    }
}
