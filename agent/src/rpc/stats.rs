//! The keys of `stats` that clients in this crate depend on. The agent writes them through the same constants. The
//! strings are part of the protocol, because a client may talk to Serf or to another release.

use std::collections::BTreeMap;

/// An agent's statistics, by group and key.
pub type Stats = BTreeMap<String, BTreeMap<String, String>>;

/// The location of a value in [`Stats`].
#[derive(Clone, Copy, Debug)]
pub struct Stat {
    pub group: &'static str,
    pub key: &'static str,
}

impl Stat {
    /// The value, if the agent reports it.
    pub fn get(self, stats: &Stats) -> Option<&str> {
        stats.get(self.group)?.get(self.key).map(String::as_str)
    }
}

const fn stat(group: &'static str, key: &'static str) -> Stat {
    Stat { group, key }
}

pub const NAME: Stat = stat("agent", "name");
pub const ENCRYPTED: Stat = stat("serf", "encrypted");
pub const WAITING_FOR_JOIN: Stat = stat("events", "waiting_for_join");
pub const DOUBTS: Stat = stat("doubts", "warning");
pub const NOT_REJOINED: Stat = stat("not_rejoined", "warning");

pub const SNAPSHOT_STATE: Stat = stat("snapshot", "state");
/// The value of [`SNAPSHOT_STATE`] while the snapshot is being written.
pub const RECORDING: &str = "recording";

/// The group with the agent's tags.
pub const TAGS: &str = "tags";

/// The group that every Fyrd agent has, and Serf lacks.
pub const FYRD: &str = "fyrd";
pub const INTERFACE: Stat = stat(FYRD, "interface");
pub const TAGS_FILE: Stat = stat(FYRD, "tags_file");
pub const DRAIN_UNSAVED: Stat = stat(FYRD, "drain_unsaved");
pub const CONFIGURED_TAGS: Stat = stat(FYRD, "configured_tags");
pub const STARTS_DRAINED: Stat = stat(FYRD, "starts_drained");
#[cfg(unix)]
pub const UID: Stat = stat(FYRD, "uid");
/// A random number that tells whether two connections lead to the same process.
#[cfg(unix)]
pub const INSTANCE: Stat = stat(FYRD, "instance");

/// The group about keys.
pub const ENCRYPTION: &str = "encryption";
pub const PRIMARY_KEY: Stat = stat(ENCRYPTION, "primary_key");
pub const HELD_BACK: Stat = stat(ENCRYPTION, "held_back");
pub const HOST_KEY: Stat = stat(ENCRYPTION, "host_key");
pub const KEY_WARNING: Stat = stat(ENCRYPTION, "key_warning");
pub const RESTART_WARNING: Stat = stat(ENCRYPTION, "restart_warning");
/// Each agent that checks key changes itself has this statistic.
pub const OFFLINE_KEY_HOLDERS: Stat = stat(ENCRYPTION, "offline_key_holders");
pub const KEY_REFUSED_BY: Stat = stat(ENCRYPTION, "key_refused_by");
pub const MISSED_KEY: Stat = stat(ENCRYPTION, "missed_key");
pub const MISSED_KEY_AT: Stat = stat(ENCRYPTION, "missed_key_at");
