//! The operator of a cluster without seeds, who runs `fyrd join` only where no snapshot can find the cluster.

use rand::seq::IndexedRandom;

use super::Run;
use crate::HostId;
use fyrd_core::serf::{Command, JoinTarget, MemberStatus};

impl Run {
    /// Joins the hosts that have no peer to dial: new ones, those that had left, and those whose snapshot has no
    /// member.
    pub(super) fn join_new_hosts(&mut self) {
        let is_new = |run: &Run, host| !run.hosts.iter().any(|&other| run.knows_or_dials(host, other));
        let active = self.hosts_where(Run::is_active_member);
        let (new, mut members): (Vec<HostId>, Vec<HostId>) =
            active.iter().partition(|&&host| is_new(self, host));
        if members.is_empty() {
            members.extend(new.first());
        }
        for host in new {
            if let Some(&member) = members.choose(&mut self.rng).filter(|&&member| member != host) {
                self.join_manually(host, member);
            }
        }
    }

    /// Joins groups of running hosts that know nothing of each other, because the hosts between them are gone.
    pub(super) fn join_disconnected_groups(&mut self) {
        let mut rest = self.hosts_where(Run::is_active_member);
        let mut linked: Vec<HostId> = rest.pop().into_iter().collect();
        while !rest.is_empty() {
            let is_linked = |&host: &HostId| {
                let mut linked = linked.iter();
                linked.any(|&other| self.knows_or_dials(host, other) || self.knows_or_dials(other, host))
            };
            let index = rest.iter().position(is_linked).unwrap_or(0);
            if !is_linked(&rest[index]) {
                self.join_manually(rest[index], linked[0]);
            }
            linked.push(rest.swap_remove(index));
        }
    }

    /// Returns true if `host` lists `other` as alive, or dials it because it has failed or is in the snapshot.
    fn knows_or_dials(&self, host: HostId, other: HostId) -> bool {
        let own = self.world.host(host);
        let name = self.world.host(other).name();
        match own.status_of(name) {
            Some(MemberStatus::Alive | MemberStatus::Failed) => host != other,
            Some(MemberStatus::Leaving | MemberStatus::Left) => false,
            None => own
                .snapshot_peers
                .iter()
                .any(|snapshot_peers| **snapshot_peers == *name),
        }
    }

    pub(super) fn join_manually(&mut self, host: HostId, to: HostId) {
        self.log(format!("{} joins {}", host.0, to.0));
        let name = None;
        let addr = self.world.host(to).addr();
        let targets = vec![JoinTarget { name, addr }];
        let ignore_old = true;
        self.world.command(host, Command::Join { targets, ignore_old });
    }
}
