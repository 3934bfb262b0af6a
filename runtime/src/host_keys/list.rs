//! The file `known-hosts`: the first key seen for each host, and this agent's records about hosts
//! (docs/internals/protocol.md#the-known-hosts-file).
//!
//! Each record begins with a keyword instead of a date, so versions that do not know records preserve them like
//! comments.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use fyrd_keys::{HostFileError, HostId, KnownHosts, MAX_HOSTS};
use jiff::civil::Date;

use super::lines::{self, Digest};
use super::statement::{Claim, Statement, StoredStatement, split_fields};

/// The number of former primary keys that a recovery token can replace.
pub const MAX_RETIRED_KEYS: usize = 64;

/// The prefix of the record for an offline host. In the file, that record has the form of a comment.
const ABSENT_PREFIX: &str = "# absent since key";

/// The parsed file. It lists every host that has ever been a member, so the tables and the names in them are
/// reference-counted to keep cloning cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HostList {
    /// The first key of each host, and the day on which it was learned.
    pub first_keys: Arc<KnownHosts>,
    pub owner: Option<LocalHost>,
    pub seen: Arc<BTreeMap<Arc<str>, LastContact>>,
    /// The statements, in the order of receipt.
    pub entries: Vec<StoredStatement>,
    /// The fingerprints of the cluster keys that this host has encrypted with, the latest last.
    pub primaries: Vec<String>,
    /// The hosts that were offline when the primary key changed, each with the fingerprint of the previous key. A
    /// host is listed until it is alive again.
    pub absent: Arc<BTreeMap<Arc<str>, Arc<str>>>,
    /// The lines that cannot be parsed, with their line numbers.
    pub invalid: Vec<(usize, String)>,
    /// The digest of the file at the last load or save. It differs from `list_digest` after an edit by hand.
    file_digest: Option<Digest>,
    /// The digest of this list at the last load or save.
    list_digest: Digest,
}

/// The host that the file belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LocalHost {
    pub name: String,
    pub key: HostId,
    /// The serial number of its last statement. A change of its host key also increments it.
    pub serial: u64,
}

/// The last contact with a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LastContact {
    /// The last day on which it was alive.
    pub day: Date,
    pub has_left: bool,
    /// The serial number of the last statement from this host that it has acknowledged.
    pub delivered: u64,
    pub presented: PresentedKey,
}

/// The host key that a host presented when it was last asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PresentedKey {
    #[default]
    First,
    Other(HostId),
    NoKey,
}

impl HostList {
    pub fn load(path: &Path) -> Result<HostList, HostFileError> {
        // Hash the file first, so that an edit during the load triggers a reload.
        let file = Digest::of_file(path);
        let mut first = KnownHosts::load(path)?;
        let mut list = HostList::default();

        let mut seen = Vec::new();
        for (number, line) in first.records() {
            match parse_last_contact(line) {
                Some((name, last)) => seen.push((first.share_name(name), last)),
                None if list.parse_record(line).is_none() => list.invalid.push((number, line.to_owned())),
                None => {}
            }
        }
        list.seen = Arc::new(seen.into_iter().collect());
        first.set_records([]);

        let mut absent = Vec::new();
        let mut keys = BTreeSet::<Arc<str>>::new();
        for line in std::mem::take(first.comments_mut()) {
            let Some(([key], name)) = line.strip_prefix(ABSENT_PREFIX).and_then(split_fields) else {
                first.comments_mut().push(line);
                continue;
            };
            keys.insert(key.into());
            absent.extend(keys.get(key).map(|key| (first.share_name(name), Arc::clone(key))));
        }

        list.first_keys = Arc::new(first);
        list.absent = Arc::new(absent.into_iter().collect());
        list.drop_orphans();
        list.file_digest = file;
        list.list_digest = Digest::of(list.lines());
        Ok(list)
    }

    /// True if neither the file nor this list has changed since the last load or save.
    pub fn is_current(&self, path: &Path) -> bool {
        self.file_digest.is_some()
            && self.file_digest == Digest::of_file(path)
            && self.list_digest == Digest::of(self.lines())
    }

    /// Writes the list if it has changed.
    pub fn save(&mut self, path: &Path) -> Result<(), HostFileError> {
        let digest = Digest::of(self.lines());
        if digest == self.list_digest {
            return Ok(());
        }

        lines::write(path, || self.lines())?;
        self.file_digest = Some(digest);
        self.list_digest = digest;
        if !self.invalid.is_empty() {
            let numbers = self.host_lines().count() + 1..;
            for ((old_number, _), number) in self.invalid.iter_mut().zip(numbers) {
                *old_number = number;
            }
        }
        Ok(())
    }

    /// The record of the last contact with a host. A missing one is created with today's date.
    pub fn seen_mut(&mut self, name: &str, today: Date) -> &mut LastContact {
        let seen = Arc::make_mut(&mut self.seen).entry(self.first_keys.share_name(name));
        seen.or_insert_with(|| LastContact {
            day: today,
            ..LastContact::default()
        })
    }

    /// The key that a host last presented; `None` if it has none, or is unknown.
    pub fn presented_key(&self, name: &str) -> Option<HostId> {
        match self.seen.get(name).map_or_default(|seen| seen.presented) {
            PresentedKey::First => self.first_keys.get(name).map(|host| host.id),
            PresentedKey::Other(key) => Some(key),
            PresentedKey::NoKey => None,
        }
    }

    /// True if the named host appears only in an invalid line. Its next key must then not be trusted on first use.
    pub fn has_invalid_line(&self, name: &str) -> bool {
        let ends_with_name = |line: &str| {
            line.trim_end()
                .strip_suffix(name)
                .is_some_and(|rest| rest.ends_with(char::is_whitespace))
        };
        self.first_keys.get(name).is_none() && self.invalid.iter().any(|(_, line)| ends_with_name(line))
    }

    pub fn serial(&self) -> u64 {
        self.owner.as_ref().map_or(0, |owner| owner.serial)
    }

    /// Adds a statement by this host, and queues it for delivery to all other hosts.
    pub fn add_own_statement(&mut self, statement: Statement, by: HostId, today: &str) {
        if let Some(owner) = &mut self.owner {
            owner.serial = owner.serial.saturating_add(1);
            self.entries.push(StoredStatement {
                day: today.to_owned(),
                by,
                serial: owner.serial,
                statement,
            });
        }
    }

    /// Appends fingerprints to the history of primary keys, without duplicates, and drops the oldest beyond the
    /// limit.
    pub fn record_primary_keys<'f>(&mut self, fingerprints: impl IntoIterator<Item = &'f str>) {
        for fingerprint in fingerprints {
            self.primaries.retain(|old| old != fingerprint);
            self.primaries.push(fingerprint.to_owned());
        }
        let surplus = self.primaries.len().saturating_sub(MAX_RETIRED_KEYS + 1);
        self.primaries.drain(..surplus);
    }

    fn parse_record(&mut self, line: &str) -> Option<()> {
        let day = |text: &str| parse_day(text).map(|day| day.to_string());
        match split_fields(line)? {
            (["self"], rest) => {
                let ([key, serial], name) = split_fields(rest)?;
                self.owner = Some(LocalHost {
                    name: name.to_owned(),
                    key: key.parse().ok()?,
                    serial: serial.parse().ok()?,
                });
            }
            (["primary"], fingerprint) if is_fingerprint(fingerprint) => {
                self.record_primary_keys([fingerprint])
            }
            (["statement"], rest) => {
                let ([received, by, serial], statement) = split_fields(rest)?;
                self.entries.push(StoredStatement {
                    day: day(received)?,
                    by: by.parse().ok()?,
                    serial: serial.parse().ok()?,
                    statement: Statement::parse(statement)?,
                });
            }
            _ => return None,
        }
        Some(())
    }

    /// The first part of the file: the header, the comments, and the first key of each host.
    fn host_lines(&self) -> impl Iterator<Item = String> {
        let absent = self.absent.iter();
        self.first_keys
            .lines(absent.map(|(name, key)| format!("{ABSENT_PREFIX} {key} {name}")))
    }

    fn lines(&self) -> impl Iterator<Item = String> {
        let invalid = self.invalid.iter().map(|(_, line)| line.clone());
        let owner = self.owner.iter();
        let owner = owner.map(|LocalHost { name, key, serial }| format!("self {key} {serial} {name}"));
        let primaries = self.primaries.iter().map(|key| format!("primary {key}"));

        let entries = self.entries.iter().map(|entry| {
            let StoredStatement {
                day,
                by,
                serial,
                statement,
            } = entry;
            format!("statement {day} {by} {serial} {statement}")
        });

        let seen = self.seen.iter().map(|(name, seen)| {
            let status = if seen.has_left { "left" } else { "seen" };
            let answer = match seen.presented {
                PresentedKey::First => "first".to_owned(),
                PresentedKey::Other(key) => key.to_string(),
                PresentedKey::NoKey => "none".to_owned(),
            };
            format!("{status} {} {} {answer} {name}", seen.day, seen.delivered)
        });

        let records = invalid.chain(owner).chain(primaries).chain(entries);
        self.host_lines().chain(records).chain(seen)
    }

    /// Evicts hosts beyond [`MAX_HOSTS`]: first those that have left, then those that were members for the shortest
    /// time.
    pub fn evict_excess_hosts(&mut self) {
        if self.first_keys.iter().count() <= MAX_HOSTS {
            return;
        }
        let seen = &self.seen;
        Arc::make_mut(&mut self.first_keys).make_room_by(|name, host| {
            let seen = seen.get(name)?;
            let span = seen.day.duration_since(parse_day(&host.day)?);
            Some((!seen.has_left, span))
        });
        self.drop_orphans();
    }

    /// Removes the records about hosts whose lines were deleted. Revocations stay, because they refer to keys.
    fn drop_orphans(&mut self) {
        let mut seen = std::mem::take(&mut self.seen);
        let mut entries = std::mem::take(&mut self.entries);
        let is_listed = |name: &str| self.first_keys.get(name).is_some() || self.has_invalid_line(name);
        Arc::make_mut(&mut seen)
            .retain(|name, seen| is_listed(name) || seen.presented == PresentedKey::NoKey);
        entries.retain(|entry| match &entry.statement.claim {
            Claim::Confirm { name, .. } => is_listed(name) || (entry.is_own() && entry.is_renewal()),
            _ => true,
        });
        self.seen = seen;
        self.entries = entries;
        Arc::make_mut(&mut self.absent).retain(|name, _| self.first_keys.get(name).is_some());
    }
}

/// Reads the record of the last contact with a host.
fn parse_last_contact(line: &str) -> Option<(&str, LastContact)> {
    let ([status @ ("seen" | "left"), day, delivered, answer], name) = split_fields(line)? else {
        return None;
    };
    let seen = LastContact {
        day: day.parse().ok()?,
        has_left: status == "left",
        delivered: delivered.parse().ok()?,
        presented: match answer {
            "first" => PresentedKey::First,
            "none" => PresentedKey::NoKey,
            key => PresentedKey::Other(key.parse().ok()?),
        },
    };
    Some((name, seen))
}

/// True for the fingerprint of a cluster key: eight hexadecimal digits. No key has this form.
pub fn is_fingerprint(word: &str) -> bool {
    word.len() == 8 && word.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn key(number: u32) -> HostId {
        format!("x25519:{number:042}A=").parse().unwrap()
    }

    /// Adds a host with its first key.
    pub fn add(list: &mut HostList, name: &str, key: HostId, day: &str) {
        Arc::make_mut(&mut list.first_keys).insert(name, key, day);
    }

    #[test]
    fn records_round_trip_and_a_mistyped_line_is_kept_and_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("list");
        let a = key(1);
        let b = key(2);
        let text = format!(
            "# absent since key 0123abcd web 1\n2026-03-01 {a} web 1\n2026-3-01 {b} db\n# mine\nself {b} 7 this host\nprimary 0123abcd\n\
             statement 2026-04-01 {b} 7 confirms 1f {b} {a} web 1\nstatement 2026-04-02 {a} 0 revokes 20 {b}\n\
             statement 2026-04-03 {a} 0 restores 21 20\nstatement 2026-04-03 {a} 0 voids 22 1f\n\
             left 2026-05-01 7 {b} web 1\nseen 2026-05-01 0 none serf\nseen 2026-05-01 0 first removed\n"
        );
        std::fs::write(&path, text).unwrap();

        let mut list = HostList::load(&path).unwrap();

        assert_eq!(list.invalid, [(3, format!("2026-3-01 {b} db"))]);
        assert_eq!((list.entries.len(), list.seen.len(), list.serial()), (4, 2, 7));
        assert_eq!(
            (list.presented_key("web 1"), list.presented_key("serf")),
            (Some(b), None)
        );
        assert_eq!(&*list.absent["web 1"], "0123abcd");

        list.record_primary_keys(["4567cdef"]);
        list.save(&path).unwrap();
        assert_eq!(HostList::load(&path).unwrap(), list);
    }

    #[test]
    fn a_cached_list_is_stale_once_it_or_its_file_changes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("list");
        let mut list = HostList::load(&path).unwrap();
        add(&mut list, "web-1", key(1), "2026-03-01");
        list.save(&path).unwrap();
        assert!(list.is_current(&path));

        let mut unsaved = list.clone();
        unsaved.record_primary_keys(["0123abcd"]);
        assert!(!unsaved.is_current(&path));

        // This edit keeps the file's length, inode and time.
        let time = path.metadata().unwrap().modified().unwrap();
        let edited = std::fs::read_to_string(&path).unwrap().replace("web-1", "web-2");
        std::fs::write(&path, &edited).unwrap();
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        file.set_modified(time).unwrap();
        assert!(!list.is_current(&path));
        list.save(&path).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), edited, "nothing to save");
    }

    #[test]
    fn eviction_spares_an_offline_long_term_member() {
        let mut list = HostList::default();
        for (name, first, last) in [
            ("laptop", "2026-01-01", ("2026-06-01", false)),
            ("left", "2026-01-01", ("2026-07-01", true)),
        ] {
            add(&mut list, name, key(1), first);
            list.seen_mut(name, last.0.parse().unwrap()).has_left = last.1;
        }
        for name in (0..MAX_HOSTS).map(|number| format!("job-{number}")) {
            add(&mut list, &name, key(2), "2026-08-01");
            list.seen_mut(&name, "2026-08-01".parse().unwrap());
        }

        list.evict_excess_hosts();

        assert_eq!(
            (list.first_keys.iter().count(), list.seen.len()),
            (MAX_HOSTS, MAX_HOSTS)
        );
        assert!(list.first_keys.get("laptop").is_some() && list.first_keys.get("left").is_none());
    }

    #[test]
    fn a_mistyped_fingerprint_is_reported_and_a_blank_line_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("list");
        std::fs::write(&path, " \nprimary O123abcd\n").unwrap();
        assert_eq!(
            HostList::load(&path).unwrap().invalid,
            [(2, "primary O123abcd".to_owned())]
        );
    }
}

/// A file that cannot be opened may exist, and must not be overwritten.
#[test]
fn a_cached_list_is_stale_if_its_file_cannot_be_opened() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("list");
    assert!(!HostList::load(&path).unwrap().is_current(&path));
}

#[test]
fn the_primary_key_history_is_bounded_and_deduplicated() {
    let fingerprints: Vec<String> = (0..=MAX_RETIRED_KEYS + 1)
        .map(|number| format!("{number:08x}"))
        .collect();
    let mut list = HostList::default();
    list.record_primary_keys([&*fingerprints[1], &*fingerprints[0], &*fingerprints[1]]);
    assert_eq!(list.primaries, fingerprints[..2]);

    list.record_primary_keys(fingerprints.iter().map(String::as_str));
    assert_eq!(list.primaries, fingerprints[1..]);
}

#[test]
fn an_absence_record_without_a_matching_host_line_is_dropped_on_load() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("list");
    std::fs::write(&path, "# absent since key 0123abcd removed\n").unwrap();
    assert!(HostList::load(&path).unwrap().absent.is_empty());
}

/// Parses a day such as 2026-03-01, also without the leading zeros.
pub fn parse_day(text: &str) -> Option<Date> {
    Date::strptime("%Y-%m-%d", text).ok()
}
