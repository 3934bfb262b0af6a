//! The file `known-hosts`: the first key of each host, and this agent's records (docs/internals/protocol.md#the-known-hosts-file).
//!
//! Each record begins with a keyword instead of a date, so versions that do not know records preserve them like
//! comments.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use chrono::NaiveDate;
use fyrd_keys::{HostFileError, HostId, KnownHosts, MAX_HOSTS};

use super::lines::{self, Digest};
use super::statement::{Claim, Entry, Statement, words};

/// The number of former primary keys that a recovery token can replace.
pub const MAX_RETIRED_KEYS: usize = 64;

/// Begins the record of an absent host. It is a comment, because released versions report unknown records as errors.
const ABSENT: &str = "# absent since key";

/// The content of the file. It names every host that has ever been a member, so clones share the tables of hosts, and
/// these share the names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct List {
    /// The first key of each host, and the day on which it was learned.
    pub first: Arc<KnownHosts>,
    pub owner: Option<Owner>,
    pub seen: Arc<BTreeMap<Arc<str>, Seen>>,
    /// The statements, in the order of receipt.
    pub entries: Vec<Entry>,
    /// The fingerprints of the cluster keys that this host has encrypted with, the latest last.
    pub primaries: Vec<String>,
    /// The hosts that were absent when the primary key changed, each with the fingerprint of the key before. A host is
    /// listed until it is alive again.
    pub absent: Arc<BTreeMap<Arc<str>, Arc<str>>>,
    /// The lines that cannot be read, with their numbers.
    pub invalid: Vec<(usize, String)>,
    /// The digest of the file at the last load or save. It differs from `list_digest` after an edit by hand.
    file_digest: Option<Digest>,
    /// The digest of this list at the last load or save.
    list_digest: Digest,
}

/// The host that the file belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    pub name: String,
    pub key: HostId,
    /// The number of its last statement. A change of its key counts as one.
    pub serial: u64,
}

/// The last contact with a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    /// The last day on which it was alive.
    pub day: NaiveDate,
    pub has_left: bool,
    /// The number of the owner's last statement that it has stored.
    pub delivered: u64,
    pub answer: Answer,
}

/// The key in a host's last answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Answer {
    #[default]
    First,
    Other(HostId),
    NoKey,
}

impl List {
    pub fn load(path: &Path) -> Result<List, HostFileError> {
        // The digest comes first, so that an edit during the load causes another one.
        let file = Digest::of_file(path);
        let mut first = KnownHosts::load(path)?;
        let mut list = List::default();
        let mut seen = Vec::new();
        for (number, line) in first.records() {
            match read_seen(line) {
                Some((name, last)) => seen.push((first.share_name(name), last)),
                None if list.read(line).is_none() => list.invalid.push((number, line.to_owned())),
                None => {}
            }
        }
        list.seen = Arc::new(seen.into_iter().collect());
        first.set_records([]);
        let mut absent = Vec::new();
        let mut keys = BTreeSet::<Arc<str>>::new();
        for line in std::mem::take(first.comments_mut()) {
            let Some(([key], name)) = line.strip_prefix(ABSENT).and_then(words) else {
                first.comments_mut().push(line);
                continue;
            };
            keys.insert(key.into());
            absent.extend(keys.get(key).map(|key| (first.share_name(name), Arc::clone(key))));
        }
        list.first = Arc::new(first);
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

    /// The last contact with a host. If there was none, it is today.
    pub fn seen_mut(&mut self, name: &str, today: NaiveDate) -> &mut Seen {
        let seen = Arc::make_mut(&mut self.seen).entry(self.first.share_name(name));
        seen.or_insert_with(|| Seen {
            day: today,
            ..Seen::default()
        })
    }

    /// The key in the last answer of a host; `None` if it has none, or is unknown.
    pub fn presented(&self, name: &str) -> Option<HostId> {
        match self.seen.get(name).map(|seen| seen.answer).unwrap_or_default() {
            Answer::First => self.first.get(name).map(|host| host.id),
            Answer::Other(key) => Some(key),
            Answer::NoKey => None,
        }
    }

    /// True if the line of this host seems to be among the invalid ones. Its next key must not count as the first one.
    pub fn is_mistyped(&self, name: &str) -> bool {
        let ends_with_name = |line: &str| {
            line.trim_end()
                .strip_suffix(name)
                .is_some_and(|rest| rest.ends_with(char::is_whitespace))
        };
        self.first.get(name).is_none() && self.invalid.iter().any(|(_, line)| ends_with_name(line))
    }

    pub fn serial(&self) -> u64 {
        self.owner.as_ref().map_or(0, |owner| owner.serial)
    }

    /// Adds a statement of this host, which all other hosts will get.
    pub fn add_own(&mut self, statement: Statement, by: HostId, today: &str) {
        if let Some(owner) = &mut self.owner {
            owner.serial = owner.serial.saturating_add(1);
            self.entries.push(Entry {
                day: today.to_owned(),
                by,
                serial: owner.serial,
                statement,
            });
        }
    }

    /// Notes the key that this host encrypts with, and earlier ones that a recovery token has named.
    pub fn note_primaries<'f>(&mut self, fingerprints: impl IntoIterator<Item = &'f str>) {
        for fingerprint in fingerprints {
            self.primaries.retain(|old| old != fingerprint);
            self.primaries.push(fingerprint.to_owned());
        }
        let surplus = self.primaries.len().saturating_sub(MAX_RETIRED_KEYS + 1);
        self.primaries.drain(..surplus);
    }

    fn read(&mut self, line: &str) -> Option<()> {
        let day = |text: &str| text.parse::<NaiveDate>().ok().map(|day| day.to_string());
        match words(line)? {
            (["self"], rest) => {
                let ([key, serial], name) = words(rest)?;
                self.owner = Some(Owner {
                    name: name.to_owned(),
                    key: key.parse().ok()?,
                    serial: serial.parse().ok()?,
                });
            }
            (["primary"], fingerprint) if is_fingerprint(fingerprint) => self.note_primaries([fingerprint]),
            (["statement"], rest) => {
                let ([received, by, serial], statement) = words(rest)?;
                self.entries.push(Entry {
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

    /// The lines before the records.
    fn host_lines(&self) -> impl Iterator<Item = String> {
        let absent = self.absent.iter();
        self.first
            .lines(absent.map(|(name, key)| format!("{ABSENT} {key} {name}")))
    }

    fn lines(&self) -> impl Iterator<Item = String> {
        let invalid = self.invalid.iter().map(|(_, line)| line.clone());
        let owner = self.owner.iter();
        let owner = owner.map(|Owner { name, key, serial }| format!("self {key} {serial} {name}"));
        let primaries = self.primaries.iter().map(|key| format!("primary {key}"));
        let entries = self.entries.iter().map(|entry| {
            let Entry {
                day,
                by,
                serial,
                statement,
            } = entry;
            format!("statement {day} {by} {serial} {statement}")
        });
        let seen = self.seen.iter().map(|(name, seen)| {
            let status = if seen.has_left { "left" } else { "seen" };
            let answer = match seen.answer {
                Answer::First => "first".to_owned(),
                Answer::Other(key) => key.to_string(),
                Answer::NoKey => "none".to_owned(),
            };
            format!("{status} {} {} {answer} {name}", seen.day, seen.delivered)
        });
        let records = invalid.chain(owner).chain(primaries).chain(entries);
        self.host_lines().chain(records).chain(seen)
    }

    /// A full list drops hosts that have left, then those that were members for the shortest time.
    pub fn make_room(&mut self) {
        if self.first.iter().count() <= MAX_HOSTS {
            return;
        }
        let seen = &self.seen;
        Arc::make_mut(&mut self.first).make_room_by(|name, host| {
            let seen = seen.get(name)?;
            let span = seen.day - host.day.parse::<NaiveDate>().ok()?;
            Some((!seen.has_left, span))
        });
        self.drop_orphans();
    }

    /// Forgets the records about hosts whose lines were removed. Revocations stay, because they name keys.
    fn drop_orphans(&mut self) {
        let mut seen = std::mem::take(&mut self.seen);
        let mut entries = std::mem::take(&mut self.entries);
        let is_listed = |name: &str| self.first.get(name).is_some() || self.is_mistyped(name);
        Arc::make_mut(&mut seen).retain(|name, seen| is_listed(name) || seen.answer == Answer::NoKey);
        entries.retain(|entry| match &entry.statement.claim {
            Claim::Confirm { name, .. } => is_listed(name) || (entry.is_own() && entry.is_renewal()),
            _ => true,
        });
        self.seen = seen;
        self.entries = entries;
        Arc::make_mut(&mut self.absent).retain(|name, _| self.first.get(name).is_some());
    }
}

/// Reads the record of the last contact with a host.
fn read_seen(line: &str) -> Option<(&str, Seen)> {
    let ([status @ ("seen" | "left"), day, delivered, answer], name) = words(line)? else {
        return None;
    };
    let seen = Seen {
        day: day.parse().ok()?,
        has_left: status == "left",
        delivered: delivered.parse().ok()?,
        answer: match answer {
            "first" => Answer::First,
            "none" => Answer::NoKey,
            key => Answer::Other(key.parse().ok()?),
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
    pub fn add(list: &mut List, name: &str, key: HostId, day: &str) {
        Arc::make_mut(&mut list.first).insert(name, key, day);
    }

    #[test]
    fn records_round_trip_and_a_mistyped_line_is_kept_and_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("list");
        let (a, b) = (key(1), key(2));
        let text = format!(
            "# absent since key 0123abcd web 1\n2026-03-01 {a} web 1\n2026-3-01 {b} db\n# mine\nself {b} 7 this host\nprimary 0123abcd\n\
             statement 2026-04-01 {b} 7 confirms 1f {b} {a} web 1\nstatement 2026-04-02 {a} 0 revokes 20 {b}\n\
             statement 2026-04-03 {a} 0 restores 21 20\nstatement 2026-04-03 {a} 0 voids 22 1f\n\
             left 2026-05-01 7 {b} web 1\nseen 2026-05-01 0 none serf\nseen 2026-05-01 0 first removed\n"
        );
        std::fs::write(&path, text).unwrap();
        let mut list = List::load(&path).unwrap();
        assert_eq!(list.invalid, [(3, format!("2026-3-01 {b} db"))]);
        assert_eq!((list.entries.len(), list.seen.len(), list.serial()), (4, 2, 7));
        assert_eq!((list.presented("web 1"), list.presented("serf")), (Some(b), None));
        assert_eq!(&*list.absent["web 1"], "0123abcd");
        list.note_primaries(["4567cdef"]);
        list.save(&path).unwrap();
        assert_eq!(List::load(&path).unwrap(), list);
    }

    #[test]
    fn a_list_is_current_until_it_or_its_file_changes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("list");
        let mut list = List::load(&path).unwrap();
        add(&mut list, "web-1", key(1), "2026-03-01");
        list.save(&path).unwrap();
        assert!(list.is_current(&path));
        let mut unsaved = list.clone();
        unsaved.note_primaries(["0123abcd"]);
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
    fn a_full_list_keeps_an_offline_host_that_was_a_member_for_long() {
        let mut list = List::default();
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
        list.make_room();
        assert_eq!(
            (list.first.iter().count(), list.seen.len()),
            (MAX_HOSTS, MAX_HOSTS)
        );
        assert!(list.first.get("laptop").is_some() && list.first.get("left").is_none());
    }

    #[test]
    fn a_mistyped_fingerprint_is_reported_and_a_blank_line_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("list");
        std::fs::write(&path, " \nprimary O123abcd\n").unwrap();
        assert_eq!(
            List::load(&path).unwrap().invalid,
            [(2, "primary O123abcd".to_owned())]
        );
    }
}

/// A file that cannot be opened may exist, and must not be overwritten.
#[test]
fn a_list_whose_file_cannot_be_opened_is_never_current() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("list");
    assert!(!List::load(&path).unwrap().is_current(&path));
}

#[test]
fn only_the_latest_primary_keys_are_kept_and_each_of_them_once() {
    let fingerprints: Vec<String> = (0..=MAX_RETIRED_KEYS + 1)
        .map(|number| format!("{number:08x}"))
        .collect();
    let mut list = List::default();
    list.note_primaries([&*fingerprints[1], &*fingerprints[0], &*fingerprints[1]]);
    assert_eq!(list.primaries, fingerprints[..2]);
    list.note_primaries(fingerprints.iter().map(String::as_str));
    assert_eq!(list.primaries, fingerprints[1..]);
}

#[test]
fn a_host_whose_line_was_removed_no_longer_counts_as_absent() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("list");
    std::fs::write(&path, "# absent since key 0123abcd removed\n").unwrap();
    assert!(List::load(&path).unwrap().absent.is_empty());
}
