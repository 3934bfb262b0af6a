//! Finds the default snapshots that may concern an agent. This writes nothing, so other agents may be using them.
//!
//! It reads cards and stored keyrings. Only a card of Fyrd 0.2.0 can make it read a log.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use fyrd_keys::Keyring;
use fyrd_keys::stored::StoredKeyring;

use super::card::{AgentIdentity, Card, Note, known_keys, push_key};
use super::paths::{self, ROOT, is_vacant};
use super::start::{ConfiguredKeys, Start};
use crate::snapshot::files::{self, file_names};
use crate::snapshot::format::{codec, log};
use crate::snapshot::names::LOCK_FILE;
use crate::snapshot::{directory, members};

/// The number of notes that are followed from one directory. A longer chain is a loop.
const NOTES_MAX: usize = 8;

/// The number of logs of Fyrd 0.2.0 that one scan reads at most, for each of its two reasons.
const LOGS_MAX: usize = 8;

/// A default snapshot, from the view of one agent.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// Its directory among the default snapshots.
    pub entry: PathBuf,
    /// Where its state is. That differs from `entry` after a move.
    pub path: PathBuf,
    /// The source and the target of a move that was interrupted.
    pub unfinished_move: Option<(PathBuf, PathBuf)>,
    /// The stored keyring, if the configured key opens it.
    pub keyring: Option<Keyring>,
    /// True if it has had one of the agent's keys. The fields from `is_locked` on need this or `has_name`.
    pub(super) has_had_key: bool,
    pub(super) has_name: bool,
    pub(super) address: SocketAddr,
    pub(super) label: String,
    pub(super) machine: Option<String>,
    /// The fingerprints of its primary keys, in the order of their last use.
    pub(super) keys: Vec<String>,
    /// True if it was moved, and its state is not at `path`.
    pub(super) is_missing: bool,
    /// Why its stored keyring cannot be read, although that may be intact.
    pub(super) keyring_error: Option<String>,
    /// True if it has no card of this version.
    is_old: bool,
    /// True if it lies where the agent creates its snapshots.
    pub(super) is_in_own_directory: bool,
    pub(super) is_locked: bool,
    pub(super) written: Option<SystemTime>,
    pub(super) is_another_users: bool,
    pub(super) is_writable: bool,
    pub(super) has_local_address: bool,
    /// True if a key that was replaced after a theft opens `keyring`, or such a replacement is under way.
    pub(super) is_exposed: bool,
    /// True if it lists the agent as a member. This is read only if its keys are newer than those of the agent's snapshot.
    pub(super) lists_agent: bool,
}

impl Candidate {
    /// A snapshot that has this card, and nothing else to say about itself.
    pub(super) fn new(entry: &Path, card: Card, agent: &AgentIdentity) -> Candidate {
        let is_named_after_agent = paths::split_name(entry).is_some_and(|(prefix, _)| {
            prefix == paths::prefix(&agent.node, card.address.port(), &card.label)
        });
        Candidate {
            entry: entry.to_owned(),
            path: entry.to_owned(),
            unfinished_move: None,
            keyring: None,
            has_had_key: false,
            has_name: card
                .node
                .as_ref()
                .map_or(is_named_after_agent, |node| *node == agent.node),
            address: card.address,
            label: card.label,
            machine: card.machine,
            keys: card.keys,
            is_missing: false,
            keyring_error: None,
            is_old: card.node.is_none(),
            is_in_own_directory: true,
            is_locked: false,
            written: None,
            is_another_users: false,
            is_writable: true,
            has_local_address: true,
            is_exposed: false,
            lists_agent: false,
        }
    }

    /// True if the configured key decrypts its stored keyring or its host key.
    pub fn is_opened_by_configured_key(&self) -> bool {
        let was_never_rotated = self.has_had_key && self.keys.len() == 1;
        !self.is_missing && (self.keyring.is_some() || was_never_rotated)
    }

    pub(super) fn has_port_and_label_of(&self, agent: &AgentIdentity) -> bool {
        self.address.port() == agent.address.port() && self.label == agent.label
    }

    /// True if it has the agent's name, port and label.
    pub(super) fn is_of(&self, agent: &AgentIdentity) -> bool {
        self.has_name && self.has_port_and_label_of(agent)
    }
}

/// Returns the default snapshots below these state directories that have had the agent's key, or have its port and label,
/// or were moved to its configured path. `own` is the state directory in which the agent would create one.
pub fn scan(start: &Start, own: Option<&Path>, others: &[PathBuf]) -> Vec<Candidate> {
    let keys = start.keys.fingerprints();
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for state in own.into_iter().chain(others.iter().map(PathBuf::as_path)) {
        let root = state.join(ROOT);
        if !root.canonicalize().is_ok_and(|real| seen.insert(real)) {
            continue;
        }

        for name in file_names(&root) {
            let Some(mut candidate) = read_candidate(&root.join(name), &start.agent) else {
                continue;
            };
            candidate.is_in_own_directory = Some(state) == own;
            candidate.has_had_key = keys.iter().any(|key| candidate.keys.contains(key));
            if candidate.has_had_key
                || candidate.has_port_and_label_of(&start.agent)
                || start.setting.is_path(&candidate.path)
            {
                let log = fs::metadata(candidate.path.join(log::FILE_NAME));
                candidate.written = log.and_then(|log| log.modified()).ok();
                found.push(candidate);
            }
        }
    }

    found.sort_by_key(|candidate| Reverse((candidate.has_name, candidate.written)));
    complete_old_cards(&mut found, start, &keys);
    for candidate in &mut found {
        if candidate.has_had_key || candidate.has_name {
            inspect(candidate, start);
        }
    }
    find_clusters_of_agent(&mut found, &start.agent);
    found
}

/// Reads the card of a directory, and those to which its note leads. Returns `None` for anything but a default snapshot.
/// That includes the plain file of an export: Serf runs without it, so it lacks the events that Serf has handled.
fn read_candidate(entry: &Path, agent: &AgentIdentity) -> Option<Candidate> {
    let (prefix, first_key) = paths::split_name(entry)?;
    let mut card = Card::read(entry);
    // A date after a backup's name has the form of a fingerprint. So may the end of a node name.
    let has_suffix = paths::split_name(Path::new(prefix.trim_end_matches('-'))).is_some();
    let is_on_card = card
        .as_ref()
        .is_some_and(|card| card.keys.iter().any(|key| key == first_key));
    if has_suffix && !is_on_card && prefix != paths::prefix(&agent.node, agent.address.port(), &agent.label) {
        return None;
    }

    let (mut keys, mut keyring_error) = known_keys(entry, card.as_ref());
    // A move by Fyrd 0.2.0 leaves a link.
    let mut path = entry.read_link().unwrap_or_else(|_| entry.to_owned());
    if path.is_relative() {
        path = entry.to_owned();
    }

    let mut unfinished_move = None;
    for _ in 0..NOTES_MAX {
        let Some(next) = follow_note(&path, card.as_ref(), &mut unfinished_move) else {
            break;
        };
        if let Some(next_card) = Card::read(&next) {
            let (later_keys, error) = known_keys(&next, Some(&next_card));
            for key in later_keys {
                push_key(&mut keys, key);
            }
            keyring_error = error;
            card = Some(next_card);
        } else if let Some(card) = &mut card {
            card.note = None;
            card.moving_to = None;
        }
        path = next;
    }
    if path.is_file() {
        return None;
    }

    let card = card.unwrap_or_else(|| card_from_name(prefix, agent));
    Some(Candidate {
        is_missing: path != entry && is_vacant(&path),
        path,
        unfinished_move,
        keys,
        keyring_error,
        ..Candidate::new(entry, card, agent)
    })
}

/// The path at which the agent of this snapshot has run since, if its state is to be found there.
fn follow_note(
    path: &Path,
    card: Option<&Card>,
    unfinished_move: &mut Option<(PathBuf, PathBuf)>,
) -> Option<PathBuf> {
    let card = card?;
    if let Some(target) = &card.moving_to {
        unfinished_move.get_or_insert_with(|| (path.to_owned(), target.clone()));
        return is_vacant(path).then(|| target.clone());
    }

    let Some(Note::Path(next)) = &card.note else {
        return None;
    };
    // A snapshot that was only bypassed is out of date, but better than a missing one or another node's.
    let is_same_node = |other: Card| card.node.is_none() || other.node == card.node;
    let is_usable = Card::read(next).is_some_and(is_same_node) && !is_vacant(next);
    (is_vacant(path) || is_usable).then(|| next.clone())
}

/// What a directory's name shows if its card is lost.
fn card_from_name(prefix: &str, agent: &AgentIdentity) -> Card {
    let mut card = Card {
        node: None,
        machine: None,
        ..Card::new(agent)
    };
    if prefix != paths::prefix(&agent.node, agent.address.port(), &agent.label) {
        card.address = SocketAddr::new(Ipv4Addr::BROADCAST.into(), u16::MAX);
    }
    card
}

/// Adds what only the log tells about a directory of Fyrd 0.2.0: whether a node has run from it, its name, and its last key.
/// With a keyring file, that key is recorded nowhere else.
fn complete_old_cards(found: &mut Vec<Candidate>, start: &Start, keys: &[String]) {
    let agent = &start.agent;
    let mut with_key = LOGS_MAX;
    let mut without_key = match start.keys {
        _ if found
            .iter()
            .any(|own| own.has_had_key && own.is_of(agent) && !own.is_old) =>
        {
            0
        }
        // The members of this one are asked about the key anyway.
        ConfiguredKeys::Key(_) => 1,
        ConfiguredKeys::None | ConfiguredKeys::File(_) => LOGS_MAX,
    };

    found.retain_mut(|candidate| {
        let is_near = candidate.has_name || candidate.has_port_and_label_of(agent);
        let budget = if candidate.has_had_key {
            &mut with_key
        } else {
            &mut without_key
        };
        if !candidate.is_old || candidate.is_missing || !is_near || *budget == 0 {
            return true;
        }
        *budget -= 1;

        let Ok(log) = log::read(&candidate.path) else {
            return true;
        };
        if let Some(image) = &log.image {
            candidate.has_name = image.owner.node == agent.node;
            if let Some(last) = image.checkpoint.key.and_then(codec::fingerprint_of_tag) {
                candidate.has_had_key |= keys.contains(&last);
                // The log learns of a key change only with the next commit, so a stored keyring knows better.
                if !candidate.keys.contains(&last) {
                    candidate.keys.push(last);
                }
            }
        }
        paths::has_been_used(&candidate.path, &log)
    });
}

/// Adds the facts that cost more than a card.
fn inspect(candidate: &mut Candidate, start: &Start) {
    let path = &candidate.path;
    let is_denied = path
        .read_dir()
        .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    // The agent's own directory may be a volume of another user, to whom root gives the snapshot.
    candidate.is_another_users =
        is_denied || !candidate.is_in_own_directory && files::has_other_owner(&candidate.entry);
    candidate.is_locked = !start.ignores_locks && directory::is_locked(path);
    // A key that is only installed counts for the agent's own snapshot. It says nothing about which keys are newer.
    if !candidate.has_had_key && !candidate.is_of(&start.agent) {
        return;
    }

    if candidate.has_port_and_label_of(&start.agent) {
        let lock = fs::File::options().write(true).open(path.join(LOCK_FILE));
        candidate.is_writable = !lock.is_err_and(|error| error.kind() != ErrorKind::NotFound);
        candidate.has_local_address = candidate.has_name || is_local(candidate.address.ip());
    }
    if let ConfiguredKeys::Key(key) = &start.keys
        && let Ok(Some((storage_key, ring))) = StoredKeyring::in_directory(path).read(key)
    {
        // The card learns of a switch after the keyring.
        let primary = ring.primary().fingerprint().to_string();
        if !candidate.keys.contains(&primary) {
            candidate.keys.push(primary);
        }
        candidate.has_had_key = true;
        candidate.is_exposed = storage_key.is_exposed || ring.holds_back();
        candidate.keyring = Some(ring);
    }
}

fn is_local(address: IpAddr) -> bool {
    !UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Finds the snapshots of other names that have replaced the last key of the agent's own, and are in its cluster.
fn find_clusters_of_agent(found: &mut [Candidate], agent: &AgentIdentity) {
    let own = found.iter().filter(|own| own.has_had_key && own.is_of(agent));
    let own_keys: Vec<String> = own.filter_map(|own| own.keys.last().cloned()).collect();

    let is_newer = |other: &&mut Candidate| {
        let replaced = other.keys.split_last().map_or_default(|(_, replaced)| replaced);
        !other.has_name && other.keyring.is_some() && own_keys.iter().any(|key| replaced.contains(key))
    };
    for other in found.iter_mut().filter(is_newer).take(LOGS_MAX) {
        other.lists_agent = members(&other.path)
            .iter()
            .any(|member| *member.facts.name == agent.node);
    }
}
