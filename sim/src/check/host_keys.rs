//! Checks that the members with a host key learn those of all others.

use std::time::Duration;

use super::lasting::ConditionTimer;
use super::{Checker, Sight};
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

    fn look(&mut self, sight: &Sight<'_>, report: &mut Vec<String>) {
        if sight.calm_since.is_none() {
            self.missing_keys.clear();
            return;
        }
        if sight.views.is_none() {
            return;
        }

        let world = sight.world;
        let hosts = || sight.citizens().filter(|&id| world.host(id).has_host_key());
        let sees = |host, other| world.all_see(&[host], other, MemberStatus::Alive);
        for host in hosts() {
            for other in hosts().filter(|&other| other != host && sees(host, other) && sees(other, host)) {
                sight.count(1);
                if !world.knows_host_key(host, other) {
                    self.missing_keys.note((host, other));
                }
            }
        }

        for (host, other) in self.missing_keys.take_overdue(sight.now, TIMEOUT) {
            let host = sight.name(host);
            let other = sight.name(other);
            report.push(format!("{host} lacks the host key of {other}"));
        }
    }

    fn is_waiting(&self) -> bool {
        self.missing_keys.is_waiting()
    }
}
