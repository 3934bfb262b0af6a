//! Derives installs, their joins and their events from a world's history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Case;
use crate::history::{Entry, Settings, Step};
use crate::{HostId, OldSnapshot, World};
use fyrd_core::node::CommandId;
use fyrd_core::time::Time;

/// A new install's event that waits for the join may count as sent up to this much later.
const BOOT_ALLOWANCE: Duration = Duration::from_secs(60);

/// A host has sent its waiting events this long after its first contact.
const SENDING_DELAY_MAX: Duration = Duration::from_secs(2);

/// A join has ended this long after its first answer. If a remembered member stalls, the ping and the request for its
/// member list each take the `tcp_timeout` of `wan`.
const JOIN_DURATION_MAX: Duration = Duration::from_secs(65);

/// The greatest error of a wall clock that counts as right.
const CLOCK_SKEW_MAX_MS: i64 = 1000;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub installs: Vec<Install>,
    pub events: Vec<SentEvent>,
    /// The present install of each host.
    pub current: BTreeMap<HostId, usize>,
    /// True once a host has started with a wrong wall clock.
    pub has_had_wrong_clock: bool,
    /// True once a host has run Serf, or has got the snapshot of an old version.
    pub has_had_old_version: bool,
    /// True once a host that has moved has met another, before either had concluded its move.
    pub have_moved_together: bool,
    /// True once a host in doubt has met one with another origin. What it keeps then depends on when its join ends, so
    /// any later doubt may end as a move.
    has_had_stranger: bool,
    /// The last delivery of each event from each disk, by their numbers.
    deliveries: BTreeMap<(usize, usize), Handled>,
}

#[derive(Debug)]
pub(super) struct Install {
    pub host: HostId,
    /// The number of the first install on the same disk.
    pub disk: usize,
    pub cluster: usize,
    /// Those of the last start.
    pub settings: Settings,
    pub is_running: bool,
    pub join: Option<Join>,
    /// True if the install's disk has been a member of another cluster.
    pub has_moved: bool,
    /// True if its move came so soon after another that the host had not yet concluded that one.
    pub has_undone_move: bool,
    /// True if the install has run Serf, has first joined through it, or has got the snapshot of an old version.
    pub has_run_old_version: bool,
    /// What it knew at its join, or at the end of its last run as Serf. Serf's Lamport clock is past these events.
    pub known_at_floor: BTreeSet<Fact>,
    /// The last time at which it was in doubt, and met a part of its cluster with a separate origin.
    pub estranged_at: Option<Time>,
    /// What it has delivered, or may have learned of through a chain of push/pulls.
    known: BTreeSet<Fact>,
    /// What it knew when it answered each new install. It may learn more while its reply is under way.
    known_at_reply: BTreeMap<usize, BTreeSet<Fact>>,
    /// The events that it can pass on.
    held: BTreeSet<usize>,
    /// Its own events that wait for a contact.
    waiting: Vec<usize>,
    /// The times at which the groups of hosts that it has met came into being.
    origins: BTreeSet<Time>,
    /// The earliest origin that it has ever had. A later peer of the same join may have saved one that seems lost.
    first_origin: Option<Time>,
    /// The seeds that it had at its last contact.
    seeds_hash: u64,
    /// True from a leave, a change of seeds or a manual join, until the next contact.
    is_in_doubt: bool,
    first_contact_in_run: Option<Time>,
    /// Since when members may have gossiped to it in this run.
    listed_at: Option<Time>,
    /// When it last stopped after a run with a contact.
    last_contact: Time,
}

/// The first contact of an install.
#[derive(Debug)]
pub(super) struct Join {
    pub at: Time,
    /// The earliest time that the host may take for its join. It cannot tell when a request has reached its target,
    /// and gossip may reach it earlier.
    pub earliest: Time,
    pub known_to_peer: BTreeSet<Fact>,
    pub peer_joined_at: Time,
}

#[derive(Debug)]
pub(super) struct SentEvent {
    pub name: String,
    pub command: CommandId,
    pub sender: usize,
    pub cluster: usize,
    pub accepted: Time,
    /// The latest time at which it may count as sent.
    pub latest: Time,
    /// True if the sender had had no contact since its start.
    pub is_before_contact: bool,
    pub known_to_sender: BTreeSet<Fact>,
}

/// Something that hosts learn from each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fact {
    Event(usize),
    /// The join of the install with this number.
    Join(usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Delivery {
    pub case: Case,
    pub at: Time,
    /// The time of an earlier delivery that the host's disk has stored.
    pub earlier: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Handled {
    at: Time,
    /// The place in the host's list of events.
    index: usize,
}

impl Ledger {
    /// Takes the next entry of the history. Returns the delivery if it is one.
    pub fn read(&mut self, world: &World, entry: &Entry) -> Option<Delivery> {
        let Entry { at, host, step } = entry;
        if !self.current.contains_key(host) {
            self.add_install(*host, None, 0);
        }
        let number = self.current[host];
        let install = &mut self.installs[number];
        let disk = install.disk;
        let cluster = install.cluster;

        match step {
            Step::Started(settings) => self.start(number, *at, *settings),
            Step::Stopped => self.stop(number, *at),
            Step::NewDisk => self.add_install(*host, None, cluster),
            Step::Renamed => self.add_install(*host, Some(disk), cluster),
            Step::JoinForgotten => {
                let waiting = std::mem::take(&mut install.waiting);
                self.add_install(*host, Some(disk), cluster);
                self.installs.last_mut().expect("the new install").waiting = waiting;
            }
            Step::Moved(cluster) => self.move_install(number, *cluster),
            Step::SnapshotConverted(kind) => self.convert_snapshot(number, *kind),
            Step::JoinCommand => install.is_in_doubt |= install.first_contact_in_run.is_none(),
            Step::EventCommand { name, id } => self.accept(number, *at, name, *id),
            Step::PushPull { peer, dialled_at } => self.meet(number, self.current[peer], *at, *dialled_at),
            Step::Delivered { name, index } => {
                let event = self.events.iter().position(|event| event.name == *name);
                let case = Case {
                    install: number,
                    event: event.expect("a host has sent the event"),
                };
                return Some(self.deliver(world, case, *at, *index));
            }
        }
        None
    }

    pub fn has_delivered(&self, case: Case) -> bool {
        let disk = self.installs[case.install].disk;
        self.deliveries.contains_key(&(disk, case.event))
    }

    /// The present installs that can pass on this event, including those that are down.
    pub fn holders(&self, event: usize) -> impl Iterator<Item = &Install> {
        let installs = self.current.values().map(|number| &self.installs[*number]);
        installs.filter(move |install| install.held.contains(&event))
    }

    fn add_install(&mut self, host: HostId, disk: Option<usize>, cluster: usize) {
        let number = self.installs.len();
        self.current.insert(host, number);
        self.installs.push(Install {
            host,
            disk: disk.unwrap_or(number),
            cluster,
            settings: Settings::default(),
            is_running: false,
            join: None,
            has_moved: false,
            has_undone_move: false,
            has_run_old_version: false,
            known_at_floor: BTreeSet::new(),
            estranged_at: None,
            known: BTreeSet::new(),
            known_at_reply: BTreeMap::new(),
            held: BTreeSet::new(),
            waiting: Vec::new(),
            origins: BTreeSet::new(),
            first_origin: None,
            seeds_hash: 0,
            is_in_doubt: false,
            first_contact_in_run: None,
            listed_at: None,
            last_contact: Time::ZERO,
        });
    }

    fn move_install(&mut self, number: usize, cluster: usize) {
        let old = &self.installs[number];
        let has_moved = old.has_moved || old.join.is_some();
        let is_brief = |join: &Join| old.last_contact < join.at + JOIN_DURATION_MAX;
        let has_undone_move = old.has_moved && old.join.as_ref().is_some_and(is_brief);

        self.add_install(old.host, Some(old.disk), cluster);
        let new = self.installs.last_mut().expect("the new install");
        new.has_moved = has_moved;
        new.has_undone_move = has_undone_move;
    }

    fn start(&mut self, number: usize, at: Time, settings: Settings) {
        let host = self.installs[number].host;
        let was_member = |install: &Install| install.host == host && install.listed_at.is_some();
        let is_listed = self.installs.iter().any(was_member);

        let install = &mut self.installs[number];
        install.listed_at = is_listed.then_some(at);
        install.settings = settings;
        install.is_running = true;
        // A founder may have stored the seeds of any run in which it has sent an event.
        let was_in_doubt = install.is_in_doubt && install.join.is_none();
        install.is_in_doubt = was_in_doubt || settings.has_left || settings.seeds_hash != install.seeds_hash;
        install.has_run_old_version |= settings.is_serf;
        self.has_had_old_version |= settings.is_serf;
        self.has_had_wrong_clock |= settings.wall_clock_error_ms.abs() > CLOCK_SKEW_MAX_MS;
    }

    fn stop(&mut self, number: usize, at: Time) {
        self.extend_boot_events(number);

        let install = &mut self.installs[number];
        install.is_running = false;
        if install.first_contact_in_run.take().is_some() {
            install.last_contact = at;
        }
        if !install.settings.has_snapshot {
            let host = install.host;
            let cluster = install.cluster;
            self.add_install(host, None, cluster);
        }
    }

    /// A host that is stopped during its first join keeps its waiting events, and their allowance, for the next run.
    fn extend_boot_events(&mut self, number: usize) {
        let install = &self.installs[number];
        let Some(join) = &install.join else {
            return;
        };
        for (event_number, event) in self.events.iter_mut().enumerate() {
            let is_unsent = !self.deliveries.contains_key(&(install.disk, event_number));
            if event.sender == number && event.accepted <= join.at && is_unsent {
                event.latest = event.accepted + BOOT_ALLOWANCE;
            }
        }
    }

    fn convert_snapshot(&mut self, number: usize, kind: OldSnapshot) {
        let install = &mut self.installs[number];
        install.has_run_old_version = true;
        self.has_had_old_version = true;
        if kind == OldSnapshot::Serf {
            install.held.clear();
            install.known_at_floor = install.known_with_waiting();
        }
    }

    fn accept(&mut self, sender: usize, at: Time, name: &str, command: CommandId) {
        let number = self.events.len();
        let install = &mut self.installs[sender];
        let is_estranged = install
            .estranged_at
            .is_some_and(|since| at < since + JOIN_DURATION_MAX);
        self.events.push(SentEvent {
            name: name.to_owned(),
            command,
            sender,
            cluster: install.cluster,
            accepted: at,
            latest: if install.is_moving(at) || is_estranged {
                at + BOOT_ALLOWANCE
            } else {
                at
            },
            is_before_contact: install.first_contact_in_run.is_none(),
            known_to_sender: install.known.clone(),
        });

        install.held.insert(number);
        if install.first_contact_in_run.is_some() {
            install.known.insert(Fact::Event(number));
        } else {
            install.waiting.push(number);
        }

        // A founder's first event counts as a contact.
        if install.origins.is_empty() {
            install.origins.insert(at);
            install.last_contact = at;
            install.seeds_hash = install.settings.seeds_hash;
            install.is_in_doubt = false;
        }
    }

    fn deliver(&mut self, world: &World, case: Case, at: Time, index: usize) -> Delivery {
        let install = &mut self.installs[case.install];
        if self.events[case.event].sender != case.install {
            install.known.insert(Fact::Event(case.event));
        }
        if self.events[case.event].cluster == install.cluster {
            install.held.insert(case.event);
        }

        let host = world.host(install.host);
        let key = (install.disk, case.event);
        let earlier = self.deliveries.insert(key, Handled { at, index });
        let stored = earlier.filter(|earlier| !host.has_forgotten(earlier.index));
        Delivery {
            case,
            at,
            earlier: stored.map(|earlier| earlier.at),
        }
    }

    /// Takes one half of a push/pull: the install `number` gets the state of `peer`.
    fn meet(&mut self, number: usize, peer_number: usize, at: Time, dialled_at: Time) {
        // A seed dials its own address too.
        let Ok([install, peer]) = self.installs.get_disjoint_mut([number, peer_number]) else {
            return;
        };
        if install.cluster != peer.cluster {
            return;
        }

        self.have_moved_together |= install.is_moving(at) && peer.is_moving(at);
        let is_new = install.join.is_none();
        peer.listed_at.get_or_insert(at);
        if peer.join.is_none() {
            install.known_at_reply.insert(peer_number, install.known.clone());
        }
        let is_in_doubt = install.is_in_doubt && !install.origins.is_empty();
        if is_in_doubt {
            if self.has_had_stranger {
                install.estranged_at = Some(at);
            }
            self.has_had_stranger |= install.origins.is_disjoint(&peer.origins);
        }
        install.merge_origins(peer, at);
        install.known.extend(&peer.known);
        if is_new {
            install.known.insert(Fact::Join(number));
            install.known_at_floor = &install.known_with_waiting() | &peer.known_with_waiting();
            install.has_run_old_version |= peer.settings.is_serf;
            let known_to_peer = peer.known_at_reply.remove(&number);
            install.join = Some(Join {
                at,
                earliest: install
                    .listed_at
                    .map_or(dialled_at, |listed| listed.min(dialled_at)),
                peer_joined_at: peer.join.as_ref().map_or(at, |join| join.at),
                known_to_peer: known_to_peer.unwrap_or_else(|| peer.known.clone()),
            });
        }

        let first_contact = *install.first_contact_in_run.get_or_insert(at);
        if at >= first_contact + SENDING_DELAY_MAX {
            install.known.extend(install.waiting.drain(..).map(Fact::Event));
        }
        if at == first_contact && (is_new || install.estranged_at == Some(at)) {
            // A host in doubt becomes a new install only when its join has ended.
            let may_be_in_doubt = install.has_moved || is_in_doubt;
            for &event in &install.waiting {
                let event = &mut self.events[event];
                event.latest = event.accepted + BOOT_ALLOWANCE;
                if !may_be_in_doubt {
                    event.latest = event.latest.min(at);
                }
            }
        }
    }
}

impl Install {
    /// What it knows, and its own events that no peer may have yet. Its Lamport clock can be past all of them.
    fn known_with_waiting(&self) -> BTreeSet<Fact> {
        let waiting = self.waiting.iter().copied().map(Fact::Event);
        self.known.iter().copied().chain(waiting).collect()
    }

    /// Returns true until the first join of a moved host may have ended. A stop during that join prolongs it.
    fn is_moving(&self, at: Time) -> bool {
        let is_joining = |join: &Join| {
            let is_first_run = self.last_contact < join.at;
            let end = if is_first_run { at } else { self.last_contact };
            end < join.at + JOIN_DURATION_MAX
        };
        self.has_moved && self.join.as_ref().is_none_or(is_joining)
    }

    /// Follows which hosts can know that they are in one cluster, and ends a doubt.
    fn merge_origins(&mut self, peer: &Install, at: Time) {
        let is_in_doubt = std::mem::take(&mut self.is_in_doubt) && !self.origins.is_empty();
        self.seeds_hash = self.settings.seeds_hash;

        if is_in_doubt && self.origins.is_disjoint(&peer.origins) {
            let mut peer_origins = peer.origins.iter().chain(&peer.first_origin);
            if peer_origins.any(|origin| *origin <= self.last_contact) {
                self.estranged_at = Some(at);
            }
            // A peer that is in doubt too has no origin to offer.
            if !peer.is_in_doubt {
                self.origins.clear();
            }
        }

        // The origin of a host without a join may stand for an event that still waits.
        if !peer.is_in_doubt && peer.join.is_some() {
            self.origins.extend(&peer.origins);
        }
        if self.origins.is_empty() {
            self.origins.insert(at);
        }
        self.first_origin = self.origins.iter().chain(&self.first_origin).min().copied();
    }
}
