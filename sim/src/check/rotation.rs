//! Checks that a key rotation locks no member out, causes no suspicion and loses no packet.

use std::collections::{BTreeMap, BTreeSet};

use fyrd_keys::{Fingerprint, Keyring};

use super::{Checker, WorldView};
use crate::{HostId, Power};
use fyrd_core::rotation::REJOIN_WAIT;
use fyrd_core::time::Time;

/// Promises that without a thief, the remaining members can always decrypt each other's messages: each has the primary
/// key of all others.
#[derive(Debug, Default)]
pub struct Readable {
    /// The hosts to check. `None` means all that run and have not left.
    remaining: Option<Vec<HostId>>,
}

impl Readable {
    /// Watches only these hosts, because operators exclude the others.
    pub fn among(remaining: Vec<HostId>) -> Readable {
        Readable {
            remaining: Some(remaining),
        }
    }
}

impl Checker for Readable {
    fn promise(&self) -> &'static str {
        "the remaining members can always read each other"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let remains = |id: &HostId| match &self.remaining {
            Some(remaining) => remaining.contains(id),
            None => view.host_state(*id).power != Power::Down && !view.host_state(*id).departed,
        };
        // Key commands warn about a host that cannot store its keyring.
        let hosts = view.world.hosts().filter(remains);
        let hosts = hosts.filter(|&id| !view.world.host(id).keys.is_outdated);
        let rings: Vec<(HostId, &Keyring)> = hosts
            .filter_map(|id| Some((id, view.world.host(id).keyring()?)))
            .collect();

        view.count(rings.iter().filter(|(_, ring)| ring.len() > 1).count());
        for (writer, ring) in &rings {
            if let Some((reader, _)) = rings.iter().find(|(_, other)| !other.contains(ring.primary())) {
                report.push(format!(
                    "{} cannot read {}",
                    view.name(*reader),
                    view.name(*writer)
                ));
            }
        }
    }
}

/// Promises that a host that leaves, and starts again within the default rejoin wait, has the primary key of all members.
/// The world must stay within the limits in docs/internals/keyring.md#members-that-have-just-left.
#[derive(Debug, Default)]
pub struct SurvivesReboot {
    left_at: BTreeMap<HostId, Time>,
    /// The hosts that have returned in time from their last leave.
    rebooted: BTreeSet<HostId>,
}

impl Checker for SurvivesReboot {
    fn promise(&self) -> &'static str {
        "a short reboot locks no host out"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        for id in view.world.hosts() {
            if view.host_state(id).departed {
                self.left_at.entry(id).or_insert(view.now);
                self.rebooted.remove(&id);
            } else if let Some(left_at) = self.left_at.remove(&id)
                && view.now.since(left_at) < REJOIN_WAIT
            {
                self.rebooted.insert(id);
                view.count(1);
            }
        }

        let keyring = |id| view.world.host(id).keyring();
        for &id in &self.rebooted {
            let Some(own) = keyring(id) else {
                continue;
            };
            let is_unreadable =
                |other: &HostId| keyring(*other).is_some_and(|ring| !own.contains(ring.primary()));
            if let Some(other) = view.active_hosts().find(is_unreadable) {
                report.push(format!("{} lacks the key of {}", view.name(id), view.name(other)));
            }
        }
    }
}

/// Promises that in a clean network every packet can be read while keys change, and no suspicion begins.
#[derive(Debug, Default)]
pub struct QuietRotation {
    rings: Vec<Vec<Fingerprint>>,
    unreadable: Vec<u64>,
    /// The time at which the keyring of any host last changed.
    changed: Option<Time>,
    /// The time since which the network has lost nothing. `None` if it loses packets.
    clean_since: Option<Time>,
}

impl Checker for QuietRotation {
    fn promise(&self) -> &'static str {
        "nobody is suspected because of a key rotation"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let hosts = || view.world.hosts().map(|id| view.world.host(id));
        let fingerprints = |ring: &Keyring| ring.keys().map(|key| key.fingerprint()).collect();
        let rings: Vec<Vec<Fingerprint>> = hosts()
            .map(|host| host.keyring().map_or_default(fingerprints))
            .collect();
        let unreadable: Vec<u64> = hosts().map(|host| host.counters().unreadable).collect();

        let was_known = self.rings.len() == rings.len();
        if was_known && self.rings != rings {
            self.changed = Some(view.now);
        }
        let is_clean = view.world.net.links.is_clean() && view.calm_since.is_some();
        self.clean_since = is_clean.then(|| {
            self.clean_since
                .unwrap_or(view.now)
                .max(view.calm_since.unwrap_or_default())
        });

        let long_ago = |since: Time| view.now.since(since) > view.timeouts.detect;
        let settled = self.clean_since.is_some_and(long_ago)
            && view.standings.iter().all(|state| long_ago(state.since));
        let rotating = self
            .changed
            .is_some_and(|at| view.now.since(at) <= view.timeouts.detect);
        if settled && rotating {
            view.count(self.unreadable.len());
            for (index, before) in self.unreadable.iter().enumerate() {
                let id = HostId(index);
                let lost = unreadable[index] - before;
                if lost > 0 {
                    report.push(format!(
                        "{} could not read {lost} packets during a rotation",
                        view.name(id)
                    ));
                }
                let suspicions = view.suspicions.get(index).copied().unwrap_or(0);
                if suspicions > 0 {
                    report.push(format!("{} suspected somebody during a rotation", view.name(id)));
                }
            }
        }

        self.rings = rings;
        self.unreadable = unreadable;
    }
}
