//! Checks the user events of a cluster in which hosts get new disks or names
//! (docs/internals/user-events.md#reinstalled-hosts).
//!
//! An *installation* is a host with one install ID. A cluster is *rebuilt* when hosts are reinstalled while none is
//! running. That begins a new *generation*, to which all later installations and events belong.

use std::collections::{BTreeMap, BTreeSet};

use super::lasting::ConditionTimer;
use super::{Checker, WorldView};
use crate::host::sent::Key;
use crate::{HostId, Power};
use fyrd_core::serf::Event;
use fyrd_core::wire::InstallId;

/// Promises that the hosts of a rebuilt cluster run no event from before it was rebuilt.
#[derive(Debug, Default)]
pub struct NoOldEvents {
    history: History,
    /// The events of the present generation.
    recent: BTreeSet<Key>,
    generation: u32,
}

impl Checker for NoOldEvents {
    fn promise(&self) -> &'static str {
        "a rebuilt cluster runs no old event"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let changes = self.history.read(view);
        let generation = self.history.generation;
        if std::mem::replace(&mut self.generation, generation) != generation {
            self.recent.clear();
        }
        self.recent.extend(changes.sent);

        for (id, key) in changes.delivered {
            if generation > 0 && self.history.installations[&id].generation == generation {
                view.count(1);
                if !self.recent.contains(&key) {
                    let (ltime, name, _) = key;
                    report.push(format!(
                        "{} has run the old event '{name}' ({ltime})",
                        view.name(id)
                    ));
                }
            }
        }
    }
}

/// Promises that each installation gets all events that are sent during its life, even while it is down or has left.
/// The exception is a host that was down while its cluster was rebuilt: it is owed the events after its return.
///
/// A new installation is owed events at once, so send none until it has joined.
#[derive(Debug, Default)]
pub struct CatchesUp {
    history: History,
    owed: BTreeSet<(HostId, Key)>,
    missing: ConditionTimer<(HostId, Key)>,
}

impl Checker for CatchesUp {
    fn promise(&self) -> &'static str {
        "a returning host and its peers get the events that they have missed"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let changes = self.history.read(view);
        let active: BTreeSet<HostId> = view.active_hosts().collect();

        self.owed.retain(|(id, _)| !changes.reinstalled.contains(id));
        for (&id, installation) in &self.history.installations {
            if active.contains(&id) || installation.generation == self.history.generation {
                self.owed.extend(changes.sent.iter().map(|key| (id, key.clone())));
            }
        }
        for delivery in changes.delivered {
            view.count(self.owed.remove(&delivery).into());
        }

        if view.calm_since.is_none() {
            self.missing.clear();
            return;
        }
        // An event may be only in the snapshot of a host that has yet to return.
        let is_running = |id: &HostId| active.contains(id);
        for (id, key) in self.owed.iter().filter(|(id, _)| is_running(id)) {
            if self.history.senders.get(key).is_some_and(is_running) {
                self.missing.note((*id, key.clone()));
            }
        }

        let bound = view.timeouts.recover + view.timeouts.spread;
        for (id, (ltime, name, _)) in self.missing.take_overdue(view.now, bound) {
            report.push(format!("{} lacks the event '{name}' ({ltime})", view.name(id)));
        }
    }

    fn is_waiting(&self) -> bool {
        self.missing.is_waiting()
    }
}

/// Follows the installations of all hosts, and their events, from the first check on.
#[derive(Debug, Default)]
struct History {
    installations: BTreeMap<HostId, Installation>,
    senders: BTreeMap<Key, HostId>,
    generation: u32,
}

#[derive(Debug)]
struct Installation {
    id: Option<InstallId>,
    generation: u32,
    /// How many of the host's sent events, and of its reported events, have been read.
    read_sent: usize,
    read_events: usize,
}

/// What has happened since the last check.
#[derive(Debug, Default)]
struct Changes {
    reinstalled: Vec<HostId>,
    sent: Vec<Key>,
    delivered: Vec<(HostId, Key)>,
}

impl History {
    fn read(&mut self, view: &WorldView<'_>) -> Changes {
        let mut changes = Changes::default();
        for id in view.world.hosts() {
            self.read_host(view, id, &mut changes);
        }

        let are_all_down = view.standings.iter().all(|state| state.power == Power::Down);
        if are_all_down && !changes.reinstalled.is_empty() {
            self.generation += 1;
        }
        for (id, installation) in &mut self.installations {
            if changes.reinstalled.contains(id) {
                installation.generation = self.generation;
            }
        }
        changes
    }

    fn read_host(&mut self, view: &WorldView<'_>, id: HostId, changes: &mut Changes) {
        let host = view.world.host(id);
        let known = self.installations.entry(id).or_insert(Installation {
            id: host.config.install_id,
            generation: self.generation,
            read_sent: host.sent.events.len(),
            read_events: host.events.len(),
        });
        if std::mem::replace(&mut known.id, host.config.install_id) != host.config.install_id {
            changes.reinstalled.push(id);
        }

        for sent in &host.sent.events[known.read_sent..] {
            self.senders.insert(sent.key.clone(), id);
            changes.sent.push(sent.key.clone());
        }
        known.read_sent = host.sent.events.len();

        for (_, event) in &host.events[known.read_events..] {
            if let Event::User {
                ltime, name, payload, ..
            } = &**event
            {
                changes
                    .delivered
                    .push((id, (*ltime, name.clone(), payload.clone())));
            }
        }
        known.read_events = host.events.len();
    }
}
