//! Decides with which default snapshot an agent starts, and with which keys (docs/snapshot.md#the-default-snapshot).
//! Nothing here does I/O.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::scan::Candidate;
use super::start::{ConfiguredKeys, Setting, Start};

/// The result of [`choose`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// The agent's default snapshot. The setting decides whether that is used, moved, or only told of this run.
    pub own: Option<&'a Candidate>,
    /// A snapshot that has never had the agent's key, and becomes `own` if its members confirm that key.
    pub unconfirmed: Option<&'a Candidate>,
    /// The snapshot whose keyring replaces the configured key, if the agent does not get that from the one it uses.
    pub keys_from: Option<&'a Candidate>,
}

/// Why an agent must not start. Each names the directory that is in its way.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The agent would run without encryption.
    #[error(
        "this agent has no key, but it has run with one before, as its snapshot {} shows; configure the key, or start \
         with -snapshot= to run without encryption",
        .0.display()
    )]
    NoKey(PathBuf),
    /// The snapshot was moved to a path that has none now.
    #[error(
        "the snapshot was moved to {}, but is not there; mount its volume, or delete {} to start as a new member with \
         the configured key",
        path.display(),
        entry.display()
    )]
    Missing {
        /// The directory that leads to `path`.
        entry: PathBuf,
        /// Where the snapshot should be.
        path: PathBuf,
    },
    /// The agent's snapshot belongs to another user.
    #[error(
        "the snapshot {path} has this agent's name, port and key, but belongs to another user. If this is the same agent, \
         start it as that user, or with -snapshot={path}. For another agent, set -snapshot=NEW_DIR",
        path = .0.display()
    )]
    AnotherUsers(PathBuf),
    /// The agent's snapshot lies outside its state directory, where it cannot write.
    #[error(
        "the snapshot {} has this agent's name, port and key, but is read-only for it. Make it writable, as with \
         ReadWritePaths= in a unit, or set -snapshot=NEW_DIR, to which the agent copies it",
        .0.display()
    )]
    ReadOnly(PathBuf),
    /// Only the port or the label differs from the snapshot's.
    #[error(
        "the snapshot {path} has this agent's name and key, but {}. If this is the same agent, start it once with \
         -snapshot={path}. For another agent, choose another -node, or set -snapshot=NEW_DIR",
        .1,
        path = .0.display()
    )]
    OtherPortOrLabel(PathBuf, String),
    /// The snapshot shows that the key was replaced, and no snapshot can provide the current one.
    #[error(
        "the configured key has been replaced, as the snapshot {path} shows; configure the cluster's current key, which \
         'fyrd keys export' prints on a member. Only if the configured key is right, as after the revert of a wrong \
         one, start the agent of that snapshot once with -snapshot={path}, or delete the directory if it is abandoned",
        path = .0.display()
    )]
    ReplacedKey(PathBuf),
    /// The stored keyring of the agent's snapshot cannot be read, for this reason. It may have the only current key.
    #[error("{0}")]
    UnreadableKeyring(String),
}

/// Chooses among the results of a [`scan`](super::scan()).
///
/// # Errors
/// If the start could lose the agent's state or its encryption, or would use a key that has been replaced.
pub fn choose<'a>(start: &Start, found: &'a [Candidate]) -> Result<Choice<'a>, Refusal> {
    let agent = &start.agent;
    let is_target = |moved: &&Candidate| moved.is_missing && start.setting.is_path(&moved.path);
    if let Some(moved) = found.iter().find(is_target) {
        return Err(missing(moved));
    }

    if matches!(start.keys, ConfiguredKeys::None) {
        return match found.iter().find(|own| own.is_of(agent)) {
            Some(own) if start.setting == Setting::Default => Err(Refusal::NoKey(own.entry.clone())),
            _ => Ok(Choice::default()),
        };
    }

    let known: Vec<&Candidate> = found.iter().filter(|candidate| candidate.has_had_key).collect();
    let own = best(start, known.iter().copied().filter(|own| own.is_of(agent)));
    match start.setting {
        Setting::Default | Setting::Vacant(_) => continue_or_create(start, own, &known, found),
        Setting::Occupied(_) => Ok(Choice {
            own,
            ..Choice::default()
        }),
        Setting::Off => {
            let keys_from = match own {
                Some(own) if !own.is_missing => {
                    keys_for_own(start, own, &known)?.or(own.keyring.as_ref().map(|_| own))
                }
                _ => keys_for_new_member(start, &known)?,
            };
            Ok(Choice {
                own,
                keys_from,
                unconfirmed: None,
            })
        }
    }
}

fn continue_or_create<'a>(
    start: &Start,
    own: Option<&'a Candidate>,
    known: &[&'a Candidate],
    found: &'a [Candidate],
) -> Result<Choice<'a>, Refusal> {
    let agent = &start.agent;
    let mut with_own_name = found
        .iter()
        .filter(|own| own.is_of(agent) && !own.is_another_users);
    if let Some(error) = with_own_name.find_map(|own| own.keyring_error.clone()) {
        return Err(Refusal::UnreadableKeyring(error));
    }

    let elsewhere = best(start, known.iter().copied().filter(|other| other.has_name));
    if let (None, Some(other), Setting::Default) = (own, elsewhere, &start.setting) {
        let difference = if other.label == agent.label {
            format!("the port {}", other.address.port())
        } else {
            format!("the label {:?}", other.label)
        };
        return Err(Refusal::OtherPortOrLabel(other.path.clone(), difference));
    }

    let renamed = || {
        best(
            start,
            known.iter().copied().filter(|other| is_renamed(start, other)),
        )
    };
    if let Some(own) = own.or_else(renamed) {
        if own.is_missing {
            return Err(missing(own));
        }
        if own.is_another_users {
            return Err(Refusal::AnotherUsers(own.path.clone()));
        }
        if !own.is_writable && !own.is_in_own_directory && start.setting == Setting::Default {
            return Err(Refusal::ReadOnly(own.path.clone()));
        }
        return Ok(Choice {
            own: Some(own),
            keys_from: keys_for_own(start, own, known)?,
            unconfirmed: None,
        });
    }

    let with_other_key = found
        .iter()
        .filter(|own| own.is_of(agent) && !own.is_another_users && !own.is_locked);
    let with_other_key = best(start, with_other_key);
    // Only the missing snapshot could tell whether it has had this key.
    if let Some(own) = with_other_key.filter(|own| own.is_missing) {
        return Err(missing(own));
    }
    let keys_from = keys_for_new_member(start, known)?;
    Ok(Choice {
        own: None,
        unconfirmed: if keys_from.is_none() { with_other_key } else { None },
        keys_from,
    })
}

/// Of several snapshots that fit, the agent's user's, then the one at its address, then the one that was written last.
fn best<'a>(start: &Start, fitting: impl Iterator<Item = &'a Candidate>) -> Option<&'a Candidate> {
    let available = fitting.filter(|candidate| !belongs_to_twin(start, candidate));
    available.max_by_key(|candidate| {
        let has_address = candidate.address == start.agent.address;
        (!candidate.is_another_users, has_address, candidate.written)
    })
}

/// True if an agent with a snapshot setting must leave this snapshot to another with the same name.
fn belongs_to_twin(start: &Start, candidate: &Candidate) -> bool {
    let is_taken = candidate.is_locked || candidate.path != candidate.entry;
    let is_twins = candidate.is_another_users || is_taken && candidate.address != start.agent.address;
    is_twins && start.setting != Setting::Default
}

/// True if this machine has run the snapshot at the agent's address, under another name.
fn is_renamed(start: &Start, other: &Candidate) -> bool {
    let agent = &start.agent;
    let has_same_ip = other.address.ip() == agent.address.ip();
    let is_same_host = match &other.machine {
        // The address of any other host that shares the home directory is not local either.
        None => has_same_ip,
        machine => *machine == agent.machine && (has_same_ip || !other.has_local_address),
    };
    let is_available = !other.is_locked && other.is_writable && !other.is_another_users;
    !other.has_name && other.has_port_and_label_of(agent) && is_same_host && is_available
}

/// The snapshot with newer keys than the agent's own, if the agent was off during a rotation that another has seen.
fn keys_for_own<'a>(
    start: &Start,
    own: &Candidate,
    known: &[&'a Candidate],
) -> Result<Option<&'a Candidate>, Refusal> {
    let ConfiguredKeys::Key(key) = &start.keys else {
        return Ok(None);
    };
    let primary = own
        .keyring
        .as_ref()
        .map_or(key, |ring| ring.primary())
        .fingerprint()
        .to_string();
    let has = |fingerprint: &String| *fingerprint == primary || has_stored_key(own, fingerprint);

    if own.keys.contains(&primary) && !own.keys.last().is_some_and(has) {
        return Err(Refusal::ReplacedKey(own.path.clone()));
    }
    let Some(newest) = newest_key(known).filter(|newest| !has(newest)) else {
        return Ok(None);
    };
    let mut sources = known.iter().copied();
    Ok(sources.find(|source| source.lists_agent && is_source(source, newest)))
}

/// The snapshot with the current keys, if one shows that the configured key was replaced.
fn keys_for_new_member<'a>(start: &Start, known: &[&'a Candidate]) -> Result<Option<&'a Candidate>, Refusal> {
    let ConfiguredKeys::Key(key) = &start.keys else {
        return Ok(None);
    };
    let key = key.fingerprint().to_string();
    let is_rolled_back = |witness: &Candidate| {
        let mut later = known.iter().filter(|other| other.written > witness.written);
        later.any(|other| {
            other.keys.last() == Some(&key) && witness.keys.iter().all(|it| other.keys.contains(it))
        })
    };
    let mut witnesses = known
        .iter()
        .filter(|candidate| candidate.keys.last() != Some(&key));
    let Some(witness) = witnesses.find(|witness| !is_rolled_back(witness)) else {
        return Ok(None);
    };

    let source = newest_key(known).and_then(|newest| known.iter().find(|source| is_source(source, newest)));
    match source {
        Some(source) => Ok(Some(source)),
        None => Err(Refusal::ReplacedKey(witness.path.clone())),
    }
}

/// The last key that no snapshot has replaced. `None` if there are several, as in two clusters with one first key.
fn newest_key<'a>(known: &[&'a Candidate]) -> Option<&'a String> {
    let histories = known.iter().filter_map(|candidate| candidate.keys.split_last());
    let replaced: BTreeSet<&String> = histories.clone().flat_map(|(_, replaced)| replaced).collect();
    let mut newest = histories
        .map(|(last, _)| last)
        .filter(|last| !replaced.contains(last));
    let first = newest.next()?;
    newest.all(|other| other == first).then_some(first)
}

/// True if the agent may take this snapshot's keyring, for the sake of this key. A snapshot of its own name may be its
/// former self, and then has more than keys to lose. After a theft, the configured key must not lead to the new one.
fn is_source(source: &Candidate, key: &str) -> bool {
    let is_up_to_date = source.keys.last().is_some_and(|last| last == key) && has_stored_key(source, key);
    is_up_to_date && !source.has_name && !source.is_another_users && !source.is_exposed
}

fn has_stored_key(candidate: &Candidate, key: &str) -> bool {
    let mut keys = candidate.keyring.iter().flat_map(|ring| ring.keys());
    keys.any(|stored| stored.fingerprint().to_string() == key)
}

fn missing(moved: &Candidate) -> Refusal {
    Refusal::Missing {
        entry: moved.entry.clone(),
        path: moved.path.clone(),
    }
}

#[cfg(test)]
mod tests;
