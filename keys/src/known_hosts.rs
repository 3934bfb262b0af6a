//! The hosts whose public keys this host knows, in a text file beside the keyring.
//!
//! Each line has the day on which the key was learned, the key, and the name of the host:
//!
//! ```text
//! 2026-03-01 x25519:hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo= web-1
//! ```
//!
//! Operators may edit the file. Lines of another form stay in it: comments, and the [records](KnownHosts::records) of
//! the program that uses the list.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::host::HostId;
use crate::host_error::HostFileError;
use crate::replace::with_suffix;
use crate::replace::{Access, replace_bytes, retry_while_held};
use crate::text::Text;

/// The maximum number of hosts in a list.
pub const MAX_HOSTS: usize = 1 << 14;

/// The longest name of a host that can be in a list, in bytes. No host name in DNS is longer.
const MAX_NAME_LEN: usize = 255;

/// The maximum file size. It has room for a full list, and for records.
const MAX_FILE_LEN: u64 = 32 << 20;

const HEADER: &str =
    "# Hosts of the cluster, with their public keys. Remove the line of a host to trust its next key.";

/// The hosts whose public keys this host knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownHosts {
    hosts: BTreeMap<Arc<str>, KnownHost>,
    comments: Vec<String>,
    /// The lines of another form, each with its number.
    records: Vec<(usize, String)>,
}

/// A host whose public key is known.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KnownHost {
    /// The host's public key.
    pub id: HostId,
    /// The date on which the key was first seen, such as `2026-03-01`.
    pub day: String,
}

impl KnownHosts {
    /// The path of the known-hosts file that belongs to a keyring file.
    pub fn path(keyring: &Path) -> PathBuf {
        with_suffix(keyring, ".known-hosts")
    }

    /// Loads the list. A missing file yields an empty list.
    pub fn load(path: &Path) -> Result<KnownHosts, HostFileError> {
        match fs::metadata(path) {
            Ok(file) if file.len() > MAX_FILE_LEN => {
                return Err(HostFileError::NoList {
                    path: path.into(),
                    reason: format!("it is longer than {MAX_FILE_LEN} bytes"),
                });
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(KnownHosts::default()),
            Ok(_) | Err(_) => {}
        }

        let content = retry_while_held(|| fs::read(path)).map_err(HostFileError::io("read", path))?;
        let text = Text::decode(&content).map_err(|error| HostFileError::NoList {
            path: path.into(),
            reason: error.to_string(),
        })?;
        Ok(KnownHosts::parse(text.as_str()))
    }

    fn parse(text: &str) -> KnownHosts {
        let mut known = KnownHosts::default();
        let mut hosts = Vec::new();
        let lines = (1..).zip(text.lines());
        for (number, line) in lines.filter(|(_, line)| !line.trim().is_empty() && *line != HEADER) {
            match parse_host_line(line) {
                Some((name, host)) => hosts.push((Arc::<str>::from(name), host)),
                None if line.trim_start().starts_with('#') => known.comments.push(line.to_owned()),
                None => known.records.push((number, line.to_owned())),
            }
        }

        // Of two lines about a host, the first one counts. Insertions one by one would leave the map's nodes half empty.
        hosts.sort_by(|(a, _), (b, _)| a.cmp(b));
        hosts.dedup_by(|(a, _), (b, _)| a == b);
        known.hosts = hosts.into_iter().collect();
        known
    }

    /// Saves the list. After a crash at any time, the file holds either the old list or the new one.
    pub fn save(&self, path: &Path) -> Result<(), HostFileError> {
        let text: String = self.lines([]).map(|line| line + "\n").collect();
        Ok(replace_bytes(path, Access::Kept, text.as_bytes())?)
    }

    /// The lines of the file, with these additional comments.
    #[doc(hidden)]
    pub fn lines(&self, comments: impl IntoIterator<Item = String>) -> impl Iterator<Item = String> {
        let comments = self.comments.iter().cloned().chain(comments);
        let records = self.records.iter().map(|(_, line)| line.clone());
        let hosts = self.hosts.iter();
        let hosts = hosts.map(|(name, host)| format!("{} {} {name}", host.day, host.id));
        std::iter::once(HEADER.to_owned())
            .chain(comments)
            .chain(hosts)
            .chain(records)
    }

    /// Returns the name as an `Arc`, without allocating if the host is listed.
    #[doc(hidden)]
    pub fn share_name(&self, name: &str) -> Arc<str> {
        let listed = self.hosts.get_key_value(name);
        listed.map_or_else(|| name.into(), |(name, _)| Arc::clone(name))
    }

    /// Returns true if the file format can represent this host name.
    pub fn can_list(name: &str) -> bool {
        can_be_listed(name)
    }

    /// The host with this name.
    pub fn get(&self, name: &str) -> Option<&KnownHost> {
        self.hosts.get(name)
    }

    /// All hosts, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &KnownHost)> {
        self.hosts.iter().map(|(name, host)| (&**name, host))
    }

    /// Adds a host that was first seen on `day`, or replaces its key. Returns false if the file format cannot represent
    /// the name.
    pub fn insert(&mut self, name: &str, id: HostId, day: &str) -> bool {
        let fits = can_be_listed(name);
        if fits {
            let day = day.to_owned();
            self.hosts.insert(name.into(), KnownHost { id, day });
        }
        fits
    }

    /// The lines that are neither hosts nor comments, each with its line number.
    pub fn records(&self) -> impl Iterator<Item = (usize, &str)> {
        self.records.iter().map(|(number, line)| (*number, line.as_str()))
    }

    /// The comments. Some records have this form in version 1 of the file.
    #[doc(hidden)]
    pub fn comments_mut(&mut self) -> &mut Vec<String> {
        &mut self.comments
    }

    /// Replaces the records. They are numbered as in the file that [`KnownHosts::save`] writes now.
    pub fn set_records(&mut self, lines: impl IntoIterator<Item = String>) {
        self.records = (2 + self.comments.len() + self.hosts.len()..)
            .zip(lines)
            .collect();
    }

    /// Evicts hosts until at most [`MAX_HOSTS`] remain. Hosts for which `is_here` returns false go first, starting with
    /// the newest, so a flood of new names cannot displace long-known hosts.
    pub fn make_room(&mut self, is_here: impl Fn(&str) -> bool) {
        self.make_room_by(|name, _| is_here(name));
    }

    /// Evicts hosts until at most [`MAX_HOSTS`] remain: the lowest rank first, and the newest first within a rank.
    pub fn make_room_by<R: Ord>(&mut self, rank: impl Fn(&str, &KnownHost) -> R) {
        let surplus = self.hosts.len().saturating_sub(MAX_HOSTS);
        if surplus == 0 {
            return;
        }

        let hosts = self.hosts.iter();
        let ranked = hosts.map(|(name, host)| (rank(name, host), Reverse(&host.day), name));
        let mut order: Vec<_> = ranked.collect();
        order.sort_unstable();
        let names = order
            .into_iter()
            .take(surplus)
            .map(|(_, _, name)| Arc::clone(name));
        for name in names.collect::<Vec<_>>() {
            self.hosts.remove(&name);
        }
    }
}

/// Returns true if a line can hold the name of a host.
fn can_be_listed(name: &str) -> bool {
    name == name.trim() && !name.is_empty() && name.len() <= MAX_NAME_LEN && !name.contains(char::is_control)
}

/// Reads the line of a host.
fn parse_host_line(line: &str) -> Option<(&str, KnownHost)> {
    let (day, rest) = line.trim().split_once(char::is_whitespace)?;
    let (id, name) = rest.trim_start().split_once(char::is_whitespace)?;
    let id = id.parse().ok()?;
    let name = name.trim_start();
    let is_day = day.len() == 10 && day.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    let day = day.to_owned();
    (is_day && can_be_listed(name)).then_some((name, KnownHost { id, day }))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn id(byte: u8) -> HostId {
        let bytes = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, [byte; 32]);
        format!("x25519:{bytes}").parse().unwrap()
    }

    #[test]
    fn a_list_survives_manual_edits() {
        let dir = tempfile::tempdir().unwrap();
        let path = KnownHosts::path(&dir.path().join("keyring"));
        assert_eq!(KnownHosts::load(&path).unwrap(), KnownHosts::default());

        let mut known = KnownHosts::default();
        for (name, byte) in [("web-1", 1), ("Zürich 2", 2), ("#3", 3), ("\"4\"", 4)] {
            assert!(KnownHosts::can_list(name) && known.insert(name, id(byte), "2026-03-01"));
        }
        for name in ["", " a", "a\nb", "a\u{0}", &"a".repeat(256)] {
            assert!(!known.insert(name, id(1), "2026-03-01"), "{name:?}");
            assert!(!KnownHosts::can_list(name), "{name:?}");
        }

        known.comments_mut().push("# a comment".to_owned());
        // A record differs from the line of a host only in its first word.
        let records = ["revocation", "2026"].map(|word| format!("{word} {} stolen", id(5)));
        known.set_records(records.clone());
        assert!(known.records().eq([(7, &*records[0]), (8, &*records[1])]));

        known.save(&path).unwrap();
        assert_eq!(KnownHosts::load(&path).unwrap(), known);

        let text = fs::read_to_string(&path).unwrap();
        let edited = format!(
            "\u{feff}# mine\r\n\r\n{}junk\r\n",
            text.replace('\n', "\r\n").replace(' ', "  ")
        );
        fs::write(&path, edited).unwrap();
        let read = KnownHosts::load(&path).unwrap();
        assert_eq!(read.get("web-1"), known.get("web-1"));

        read.save(&path).unwrap();
        let saved = fs::read_to_string(&path).unwrap();
        assert!(
            saved.contains("\n# mine\n") && saved.contains("\njunk\n"),
            "{saved}"
        );
    }

    #[test]
    fn the_first_of_two_lines_for_a_host_wins() {
        let lines =
            [(1, "b"), (2, "a"), (3, "b")].map(|(key, name)| format!("2026-03-01 {} {name}\n", id(key)));
        let known = KnownHosts::parse(&lines.concat());
        assert!(known.iter().map(|(_, host)| host.id).eq([id(2), id(1)]));
    }

    #[test]
    fn a_damaged_list_fails_to_load() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        fs::write(&path, b"# Z\xfcrich\n").unwrap();
        let error = KnownHosts::load(&path).unwrap_err().to_string();
        assert!(
            error.contains("line 1 is not UTF-8; save the file as UTF-8"),
            "{error}"
        );

        #[cfg(unix)]
        assert!(KnownHosts::load(&path.join("below a file")).is_err());
        fs::File::create(&path)
            .unwrap()
            .set_len(MAX_FILE_LEN + 1)
            .unwrap();
        assert_matches!(KnownHosts::load(&path), Err(HostFileError::NoList { .. }));
    }

    #[test]
    fn a_full_list_drops_the_newest_host_that_is_offline() {
        let mut known = KnownHosts::default();
        for number in 0..=MAX_HOSTS {
            let day = if number < 2 { "2026-01-01" } else { "2026-02-01" };
            known.insert(&format!("h{number:05}"), id(1), day);
        }

        known.make_room(|name| name == "h00002");

        assert_eq!(known.iter().count(), MAX_HOSTS);
        assert!(
            known.get("h00000").is_some() && known.get("h00002").is_some() && known.get("h00003").is_none()
        );
    }

    #[test]
    fn a_host_name_with_a_control_character_is_rejected() {
        let known = KnownHosts::parse(&format!("2026-03-01 {} a\x1b[0m", id(1)));
        assert_eq!((known.iter().count(), known.records().count()), (0, 1));
    }

    #[test]
    fn a_host_with_the_longest_name_is_saved_and_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        let name = "a".repeat(MAX_NAME_LEN);
        let mut known = KnownHosts::default();
        assert!(known.insert(&name, id(1), "2026-03-01"));
        known.save(&path).unwrap();
        assert_eq!(KnownHosts::load(&path).unwrap(), known);
    }
}
