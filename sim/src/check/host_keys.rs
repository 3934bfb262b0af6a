//! Checks that the members with a host key learn those of all others.

use std::time::Duration;

use super::lasting::ConditionTimer;
use super::{Checker, WorldView};
use crate::HostId;
use fyrd_core::serf::MemberStatus;

/// The time allowed for the key exchange after the last fault. It is long because retries back off during the faults.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Promises that two members with host keys, which list each other as alive, get each other's key.
#[derive(Debug, Default)]
pub struct KnowHostKeys {
    missing_keys: ConditionTimer<(HostId, HostId)>,
}

impl Checker for KnowHostKeys {
    fn promise(&self) -> &'static str {
        "members learn each other's host keys"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        if view.calm_since.is_none() {
            self.missing_keys.clear();
            return;
        }
        if view.views.is_none() {
            return;
        }

        let world = view.world;
        let hosts = || view.active_hosts().filter(|&id| world.host(id).has_host_key());
        let sees = |host, other| world.all_see(&[host], other, MemberStatus::Alive);
        for host in hosts() {
            for other in hosts().filter(|&other| other != host && sees(host, other) && sees(other, host)) {
                view.count(1);
                if !world.knows_host_key(host, other) {
                    self.missing_keys.note((host, other));
                }
            }
        }

        for (host, other) in self.missing_keys.take_overdue(view.now, TIMEOUT) {
            let host = view.name(host);
            let other = view.name(other);
            report.push(format!("{host} lacks the host key of {other}"));
        }
    }

    fn is_waiting(&self) -> bool {
        self.missing_keys.is_waiting()
    }
}
