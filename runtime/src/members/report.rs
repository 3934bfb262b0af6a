//! A member's report about itself, for `fyrd members -long`.
//!
//! An agent asks for the report by a ping with a payload. Serf's agents treat the message as a plain ping.
//! They acknowledge it without running handlers or logging it.

use std::fmt;
use std::time::Duration;

use fyrd_core::envelope::EncryptionStep;
use fyrd_core::wire::WireCoordinate;
use fyrd_keys::{Fingerprint, HostId};

/// A member's status report. It is sent as space-separated `KEY=VALUE` fields. Later versions may add fields.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The commit from which the member's binary was built, if that is known.
    pub commit: Option<&'static str>,
    /// The fingerprint of the member's configuration, if there is one.
    pub config: Option<u32>,
    /// The local health score; 0 is healthy.
    pub health: u32,
    /// The time since the member's start.
    pub uptime: Duration,
    /// The member's network coordinate; `None` if there is none. Some members need it, because they cannot
    /// measure the round trip to this member.
    pub coordinate: Option<WireCoordinate>,
    /// Whether the member keeps its keys over a restart.
    pub keys: KeysAtRestart,
    /// The most recently installed key, unless it is the member's only key.
    pub newest_key: Option<Fingerprint>,
    /// True if the member has a host key, and cannot save its keyring file.
    pub cannot_save: bool,
    /// The member's step of turning encryption on, and its primary key; `None` without a keyring.
    pub encryption: Option<(EncryptionStep, Fingerprint)>,
    /// The public key of the member's host, if it has one.
    pub host: Option<HostId>,
}

/// Whether a member's next start has the keys that it uses now, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeysAtRestart {
    /// The keys survive a restart.
    Kept,
    /// The member has neither a snapshot nor a keyring file.
    NoStorage,
    /// The member has not been able to store its keyring yet.
    Unsaved,
    /// The configured key has changed since the member started.
    Reconfigured,
    /// Its keyring file was changed or removed.
    FileChanged,
}

impl KeysAtRestart {
    /// The value in reports and in RPC.
    pub fn as_str(self) -> &'static str {
        match self {
            KeysAtRestart::Kept => "kept",
            KeysAtRestart::NoStorage => "no-storage",
            KeysAtRestart::Unsaved => "unsaved",
            KeysAtRestart::Reconfigured => "reconfigured",
            KeysAtRestart::FileChanged => "file-changed",
        }
    }

    /// Parses a value of [`KeysAtRestart::as_str`].
    pub fn parse(text: &str) -> Option<KeysAtRestart> {
        use KeysAtRestart::*;
        let all = [Kept, NoStorage, Unsaved, Reconfigured, FileChanged];
        all.into_iter().find(|value| value.as_str() == text)
    }
}

/// The value of a field in a report.
pub fn field_of<'r>(report: &'r [u8], key: &str) -> Option<&'r str> {
    let mut fields = report.split(|byte| *byte == b' ');
    let value = fields.find_map(|field| field.strip_prefix(key.as_bytes())?.strip_prefix(b"="))?;
    std::str::from_utf8(value).ok()
}

/// Formats a coordinate in microseconds: height, adjustment, and the Euclidean part.
fn format_coordinate(coordinate: &WireCoordinate) -> String {
    let parts = [coordinate.height, coordinate.adjustment]
        .into_iter()
        .chain(coordinate.vec);
    let parts: Vec<String> = parts.map(|seconds| format!("{:.0}", seconds * 1e6)).collect();
    parts.join(",")
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = env!("CARGO_PKG_VERSION");
        let health = self.health;
        let uptime = self.uptime.as_secs();
        let millis = self.uptime.subsec_millis();
        write!(f, "version={version} health={health} uptime={uptime} ms={millis}")?;
        if let Some(config) = self.config {
            write!(f, " config={config:08x}")?;
        }
        write!(f, " keys={}", self.keys.as_str())?;
        if let Some(key) = self.newest_key {
            write!(f, " newest={key}")?;
        }
        if self.cannot_save {
            write!(f, " saves=no")?;
        }

        if let Some(coordinate) = &self.coordinate {
            write!(f, " coordinate={}", format_coordinate(coordinate))?;
        }
        if let Some(commit) = self.commit {
            write!(f, " commit={commit:.12}")?;
        }
        match self.encryption {
            Some((step @ EncryptionStep::Done, _)) => write!(f, " step={}", step as u8)?,
            // A wrong key does no harm in the first step, and must be found before the second.
            Some((step, key)) => write!(f, " step={} key={key}", step as u8)?,
            None => {}
        }

        // This field comes last, because a member reads only the first 256 bytes of a report.
        match &self.host {
            Some(host) => write!(f, " host={host}"),
            None => Ok(()),
        }
    }
}
