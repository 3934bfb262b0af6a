//! Reads and writes Serf's text snapshot (docs/internals/protocol.md#b14-text-snapshot).
//!
//! The text is an append-only list of lines: members that joined (`alive: NAME ADDR`) or departed
//! (`not-alive: NAME`), the last values of the three clocks, and a `leave`. The reader accepts any file, and
//! skips with a warning the lines that Serf cannot read. From a text that this module writes, Serf can rejoin
//! its cluster without handling old events again.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::error::os_error_message;
use fyrd_core::addr::RawAddr;
use fyrd_core::bounds::MAX_MEMBERS;
use fyrd_core::escape::escaped;
use fyrd_core::node::memory::{Marks, MemberRecord, PersistedState};
use fyrd_core::serf::lamport::MAX_LTIME;
use fyrd_core::serf::{MemberStatus, Tags, tags};
use fyrd_core::swim::members::Facts;
use fyrd_core::time::Time;
use fyrd_core::wire::PEER_NAME_MAX;

/// The maximum length of a line. Longer lines are skipped with a warning. The longest name with an address is far
/// shorter.
const MAX_TEXT_LINE_BYTES: usize = 4 * 1024;

/// The maximum number of warnings about skipped lines. A file of another format would produce one for every
/// line.
pub const MAX_LINE_WARNINGS: usize = 20;

/// The number of bytes of a line that a warning shows. They suffice for the longest name that Serf accepts, with an
/// address.
pub const MAX_QUOTED_BYTES: usize = 256;

/// The Serf protocol version for the tags of imported members. It decides how tags are encoded.
const NEWEST_PROTOCOL: u8 = 5;

/// The options for reading a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOptions<'a> {
    /// The name of this node. Serf lists the node among the members, and the reader leaves it out.
    pub node: Option<&'a str>,
    /// True if members from before a graceful leave are kept.
    pub rejoin_after_leave: bool,
    /// The current time, from which the members' timestamps are derived, because the lines have none.
    pub now: Time,
}

/// The content of a text snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// The state with which the node starts. The newest member comes first. Only the name and address of each
    /// member are known; its `since` is `now`, minus one nanosecond for each member before it.
    pub memory: PersistedState,
    /// True if the node's last run ended with a graceful leave.
    pub left: bool,
    /// The number of recognised lines, without comments.
    pub known_lines: usize,
    /// Warnings about skipped lines, worded as in Serf.
    pub warnings: Warnings,
}

/// The first few warnings, and the number of further warnings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Warnings {
    /// The texts of the warnings, at most [`MAX_LINE_WARNINGS`].
    pub texts: Vec<String>,
    /// The number of further warnings, whose texts were dropped.
    pub more: usize,
}

impl Warnings {
    fn add(&mut self, what: &str, line: &[u8]) {
        if self.texts.len() >= MAX_LINE_WARNINGS {
            self.more += 1;
            return;
        }
        let shown = line.get(..MAX_QUOTED_BYTES).unwrap_or(line);
        let cut = if shown.len() < line.len() { "..." } else { "" };
        self.texts.push(format!(
            "{what}: {}{cut}",
            escaped(&String::from_utf8_lossy(shown))
        ));
    }
}

/// The reason why a file cannot be read as a text snapshot.
#[derive(Debug, thiserror::Error)]
pub enum Unreadable {
    /// A system call failed.
    #[error("{}", os_error_message(source))]
    Io {
        /// The name of the call: `open` or `read`.
        what: &'static str,
        /// The error that the call returned.
        source: io::Error,
    },
    /// The file is not empty, but has no line of a known kind.
    #[error("it is neither a Fyrd snapshot (a directory) nor a Serf snapshot (a text file)")]
    Foreign,
}

/// Reads a snapshot line by line, so the file may have any length. It may also be empty.
///
/// # Errors
/// If the file cannot be read, or is not a snapshot.
pub fn read(path: &Path, reading: ReadOptions<'_>) -> Result<Imported, Unreadable> {
    let failed = |what| move |source| Unreadable::Io { what, source };
    let file = File::open(path).map_err(failed("open"))?;
    let (imported, has_content) = read_lines(BufReader::new(file), reading).map_err(failed("read"))?;
    if imported.known_lines == 0 && has_content {
        return Err(Unreadable::Foreign);
    }
    Ok(imported)
}

/// Parses the text of a snapshot. Unknown lines are skipped with a warning. An incomplete last line is
/// skipped without a warning, because Serf was killed while it wrote the line.
pub fn parse(text: &[u8], reading: ReadOptions<'_>) -> Imported {
    // This cannot fail, because the text is in memory.
    read_lines(text, reading).map_or_else(|_| Imported::default(), |(imported, _)| imported)
}

/// Reads all lines. Also returns whether the text contains anything but zeros. After a crash of the host, a file can
/// have zeros where the file system had not written the data yet.
fn read_lines(mut text: impl BufRead, reading: ReadOptions<'_>) -> io::Result<(Imported, bool)> {
    let mut reader = Reader::default();
    let mut line = Vec::new();
    let mut has_content = false;
    // True if the line so far consists of zeros.
    let mut is_blank = false;

    loop {
        line.clear();
        let read = (&mut text)
            .take(MAX_TEXT_LINE_BYTES as u64)
            .read_until(b'\n', &mut line)?;
        let has_newline = line.pop_if(|last| *last == b'\n').is_some();

        let zeros = line.iter().take_while(|byte| **byte == 0).count();
        let rest = &line[zeros..];
        is_blank = rest.is_empty() && (is_blank || zeros > 0);
        has_content |= !rest.is_empty() || (has_newline && !is_blank);

        if has_newline {
            if !is_blank {
                reader.parse_line(rest, reading);
            }
            is_blank = false;
        } else if read < MAX_TEXT_LINE_BYTES {
            return Ok((reader.finish(reading), has_content));
        } else if !rest.is_empty() && skip_line(&mut text)? {
            reader.imported.warnings.add("Unrecognized snapshot line", rest);
        }
    }
}

/// Skips the rest of a line. Returns false if the text ends before the line does.
fn skip_line(text: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let buffered = text.fill_buf()?;
        if buffered.is_empty() {
            return Ok(false);
        }
        let end = buffered.iter().position(|byte| *byte == b'\n');
        let skipped = end.map_or(buffered.len(), |end| end + 1);
        text.consume(skipped);
        if end.is_some() {
            return Ok(true);
        }
    }
}

/// The state of the reader between two lines.
#[derive(Default)]
struct Reader {
    /// For each member, the number of the last line about it, and its address.
    alive: BTreeMap<Box<str>, (usize, SocketAddr)>,
    alive_lines: usize,
    clock: u64,
    event_clock: u64,
    query_clock: u64,
    imported: Imported,
}

impl Reader {
    fn parse_line(&mut self, line: &[u8], reading: ReadOptions<'_>) {
        let warnings = &mut self.imported.warnings;
        let mut time = |clock: &mut u64, digits: &[u8], what: &str| match parse_ltime(digits) {
            Some(seen) if seen <= MAX_LTIME => *clock = seen,
            Some(_) => warnings.add("Lamport time too far ahead", line),
            None => warnings.add(&format!("Failed to convert {what} time"), line),
        };

        if let Some(rest) = line.strip_prefix(b"alive: ") {
            self.parse_alive_line(line, rest);
        } else if let Some(name) = line.strip_prefix(b"not-alive: ") {
            // A name that is not UTF-8 cannot be in the list, because its `alive` line was skipped.
            if let Ok(name) = std::str::from_utf8(name) {
                self.alive.remove(name);
            }
        } else if let Some(digits) = line.strip_prefix(b"clock: ") {
            time(&mut self.clock, digits, "clock");
        } else if let Some(digits) = line.strip_prefix(b"event-clock: ") {
            time(&mut self.event_clock, digits, "event clock");
        } else if let Some(digits) = line.strip_prefix(b"query-clock: ") {
            time(&mut self.query_clock, digits, "query clock");
        } else if line == b"leave" {
            self.imported.left = true;
            if !reading.rejoin_after_leave {
                self.alive.clear();
                self.clock = 0;
                self.event_clock = 0;
                self.query_clock = 0;
            }
        } else if line.starts_with(b"#") {
            return;
        } else if !line.starts_with(b"coordinate: ") {
            warnings.add("Unrecognized snapshot line", line);
            return;
        }

        self.imported.known_lines += 1;
    }

    /// Reads the `NAME ADDR` of a member. Names can contain spaces, and addresses cannot.
    fn parse_alive_line(&mut self, line: &[u8], rest: &[u8]) {
        // Serf writes an `alive` line about itself at each start, so any earlier leave is over.
        self.imported.left = false;
        let pair = std::str::from_utf8(rest)
            .ok()
            .and_then(|rest| rest.rsplit_once(' '));
        let Some((name, Ok(addr))) = pair.map(|(name, addr)| (name, addr.parse::<SocketAddr>())) else {
            self.imported.warnings.add("Failed to parse address", line);
            return;
        };
        if name.is_empty() || name.len() > PEER_NAME_MAX || addr.port() == 0 {
            self.imported.warnings.add("Not a joinable member", line);
            return;
        }
        if self.alive.len() >= MAX_MEMBERS && !self.alive.contains_key(name) {
            self.imported.warnings.add("Too many members", line);
            return;
        }

        self.alive_lines += 1;
        self.alive.insert(name.into(), (self.alive_lines, addr));
    }

    fn finish(mut self, reading: ReadOptions<'_>) -> Imported {
        if let Some(me) = reading.node {
            self.alive.remove(me);
        }
        let mut alive: Vec<_> = self.alive.into_iter().collect();
        alive.sort_unstable_by_key(|(_, (index, _))| std::cmp::Reverse(*index));

        let no_tags = tags::write(&Tags::new(), NEWEST_PROTOCOL).unwrap_or_default();
        let no_tags: Box<[u8]> = no_tags.into();
        let members = alive.into_iter().enumerate();
        self.imported.memory.members = members
            .map(|(index, (name, (_, addr)))| MemberRecord {
                facts: Arc::new(Facts {
                    name: Arc::from(name),
                    addr: RawAddr::from(addr.ip()),
                    port: addr.port(),
                    meta: no_tags.clone(),
                    // memberlist uses zeros for unknown versions.
                    vsn: [0; 6],
                }),
                incarnation: 0,
                status: MemberStatus::Alive,
                status_ltime: 0,
                since: reading.now - Duration::from_nanos(index as u64),
                listed_since: None,
            })
            .collect();

        self.imported.memory.marks = Marks {
            incarnation: 0,
            member: self.clock + 1,
            event: self.event_clock + 1,
            query: self.query_clock + 1,
            event_floor: self.event_clock + 1,
            query_floor: self.query_clock + 1,
        };
        self.imported
    }
}

/// Parses a Lamport time. Serf writes only digits, without a sign.
fn parse_ltime(digits: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(digits).ok()?;
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// A node's state, exported as a text snapshot for Serf.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exported {
    /// The file's content.
    pub text: String,
    /// The members that were omitted, because their names cannot be represented in the text.
    pub left_out: Vec<Arc<str>>,
}

/// Writes the live members, oldest first, and the clocks. After a leave, the line `leave` comes before the
/// clocks, so that Serf forgets the members, as after any leave, but does not handle old events again.
pub fn write(persisted: &PersistedState, left: bool) -> Exported {
    let present =
        |member: &&MemberRecord| matches!(member.status, MemberStatus::Alive | MemberStatus::Leaving);
    let mut members: Vec<&MemberRecord> = persisted.members.iter().filter(present).collect();
    members.sort_by(|a, b| (a.since, &a.facts.name).cmp(&(b.since, &b.facts.name)));

    let mut text = String::new();
    let mut left_out = Vec::new();
    for member in members {
        let name = &member.facts.name;
        if name.is_empty() || name.contains('\n') {
            left_out.push(Arc::clone(name));
        } else {
            text.push_str(&format!("alive: {name} {}\n", member.facts.socket()));
        }
    }
    if left {
        text.push_str("leave\n");
    }

    let marks = &persisted.marks;
    let events = persisted.events.iter().map(|event| event.ltime).max();
    let queries = persisted.queries.iter().map(|(ltime, _)| *ltime).max();
    for (clock, seen) in [
        ("clock", marks.member.saturating_sub(1)),
        (
            "event-clock",
            last_seen(events, marks.event, persisted.event_floor()),
        ),
        ("query-clock", last_seen(queries, marks.query, marks.query_floor)),
    ] {
        text.push_str(&format!("{clock}: {seen}\n"));
    }
    Exported { text, left_out }
}

/// The Lamport time of the last handled event or query. Serf drops events up to this time. The clock can be ahead of it
/// if a push/pull has raised the clock and the events have not arrived yet.
fn last_seen(seen: Option<u64>, clock: u64, floor: u64) -> u64 {
    let below = |time: u64| time.saturating_sub(1);
    seen.unwrap_or(below(clock)).max(below(floor))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use fyrd_core::node::memory::SeenEvent;

    /// A snapshot written by a real Serf agent: two members, two events, a query, and a leave.
    const SERF_SNAPSHOT: &str = "alive: b 127.0.0.9:17913\nalive: a b 127.0.0.9:17911\nclock: 1\nevent-clock: 1\n\
                           event-clock: 2\nquery-clock: 1\nleave\nclock: 2\n";

    const NOW: Time = Time::from_nanos(1_000_000);

    fn parsed(text: &str, rejoin_after_leave: bool) -> Imported {
        let reading = ReadOptions {
            node: Some("me"),
            rejoin_after_leave,
            now: NOW,
        };
        parse(text.as_bytes(), reading)
    }

    fn members(imported: &Imported) -> Vec<String> {
        let members = imported.memory.members.iter();
        members
            .map(|member| format!("{}@{}", member.facts.name, member.facts.socket()))
            .collect()
    }

    fn clocks(imported: &Imported) -> [u64; 5] {
        let marks = imported.memory.marks;
        assert_eq!(marks.incarnation, 0);
        [
            marks.member,
            marks.event,
            marks.query,
            marks.event_floor,
            marks.query_floor,
        ]
    }

    #[test]
    fn a_nonempty_file_without_any_serf_snapshot_line_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("snapshot");
        let refusal = || match read(&path, ReadOptions::default()) {
            Err(Unreadable::Io { what, source }) => format!("{what}: {}", os_error_message(&source)),
            Err(error) => error.to_string(),
            Ok(imported) => panic!("{imported:?}"),
        };

        assert_eq!(refusal(), "open: no such file or directory");
        for text in ["", "# a comment\nalive: b 10.0.0.2:7946\n", SERF_SNAPSHOT] {
            std::fs::write(&path, text).unwrap();
            let imported = read(&path, ReadOptions::default()).unwrap();
            assert_eq!(
                imported,
                parse(text.as_bytes(), ReadOptions::default()),
                "{text:?}"
            );
        }

        for text in ["#!/bin/sh\n", "\n", "clock: 5"] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(
                refusal(),
                "it is neither a Fyrd snapshot (a directory) nor a Serf snapshot (a text file)",
                "{text:?}"
            );
        }
    }

    /// After a crash, a file can contain zeros in place of data that was not written yet.
    #[test]
    fn zeros_and_overlong_lines_are_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("snapshot");
        let long = "x".repeat(3 * MAX_TEXT_LINE_BYTES);
        let zeros = "\0".repeat(3 * MAX_TEXT_LINE_BYTES);

        for (text, known, warnings) in [
            (zeros.clone(), 0, 0),
            (format!("{zeros}\n"), 0, 0),
            (format!("\0\0{SERF_SNAPSHOT}"), 8, 0),
            (format!("{zeros}\n{SERF_SNAPSHOT}"), 8, 0),
            (format!("{SERF_SNAPSHOT}{zeros}"), 8, 0),
            (format!("{long}\n{SERF_SNAPSHOT}"), 8, 1),
            (format!("{SERF_SNAPSHOT}{long}"), 8, 0),
            (format!("{SERF_SNAPSHOT}{}\n", &long[..MAX_TEXT_LINE_BYTES]), 8, 1),
            (
                format!("{SERF_SNAPSHOT}{}\n", &long[..MAX_TEXT_LINE_BYTES - 1]),
                8,
                1,
            ),
        ] {
            std::fs::write(&path, &text).unwrap();
            let imported = read(&path, ReadOptions::default()).unwrap();
            let shown = (imported.known_lines, imported.warnings.texts.len());
            assert_eq!(shown, (known, warnings), "{} bytes", text.len());
        }
    }

    #[test]
    fn a_leave_discards_earlier_members_unless_rejoin_is_enabled() {
        let left = parsed(SERF_SNAPSHOT, false);
        assert!(left.left && left.memory.members.is_empty());
        assert_eq!(clocks(&left), [3, 1, 1, 1, 1]);

        let back = parsed(SERF_SNAPSHOT, true);
        assert!(back.left);
        assert_eq!(members(&back), ["a b@127.0.0.9:17911", "b@127.0.0.9:17913"]);
        assert_eq!(clocks(&back), [3, 3, 2, 3, 2]);
        for imported in [left, back] {
            assert_eq!((imported.known_lines, imported.warnings.texts.len()), (8, 0));
        }

        // Lines after the leave are applied, and an `alive` line clears the `left` flag.
        let again = format!("{SERF_SNAPSHOT}alive: me 10.0.0.9:1\nalive: c 10.0.0.1:1\nevent-clock: 9\n");
        let again = parsed(&again, false);
        assert!(!again.left);
        assert_eq!(members(&again), ["c@10.0.0.1:1"]);
        assert_eq!(clocks(&again), [3, 10, 1, 10, 1]);
    }

    #[test]
    fn members_are_ordered_by_their_latest_alive_line() {
        let text = "alive: a 10.0.0.1:1\nalive: b [fd00::1]:2\nalive: c 10.0.0.3:3\nalive: me 10.0.0.4:4\n\
                    not-alive: b\nalive: a 10.0.0.9:9\nnot-alive: nobody\nalive: d x 10.0.0.5:5\n\
                    alive: b [fd00::2]:2\n";

        let imported = parsed(text, false);
        let expected = ["b@[fd00::2]:2", "d x@10.0.0.5:5", "a@10.0.0.9:9", "c@10.0.0.3:3"];
        assert_eq!(members(&imported), expected);
        let since: Vec<Time> = imported
            .memory
            .members
            .iter()
            .map(|member| member.since)
            .collect();
        assert!(since.is_sorted_by(|a, b| a > b) && since[0] == NOW, "{since:?}");
        assert_eq!(clocks(&imported), [1; 5]);
    }

    #[test]
    fn a_last_line_without_a_newline_is_ignored() {
        for (text, clock) in [
            ("clock: 7\nclock: 12345", 8),
            ("clock: 7", 1),
            ("", 1),
            ("clock: 7\n", 8),
        ] {
            let imported = parsed(text, false);
            assert_eq!(clocks(&imported)[0], clock, "{text:?}");
            assert_eq!(imported.warnings, Warnings::default(), "{text:?}");
        }
    }

    #[test]
    fn unknown_lines_are_skipped_with_a_warning() {
        let long = "x".repeat(MAX_QUOTED_BYTES + 1);
        let name = "n".repeat(PEER_NAME_MAX + 1);
        let beyond = format!("event-clock: {}", MAX_LTIME + 1);
        #[rustfmt::skip]
        let table: [(&[u8], &str); 19] = [
            (b"", "Unrecognized snapshot line: "),
            (b"junk", "Unrecognized snapshot line: junk"),
            (b"leave ", "Unrecognized snapshot line: leave "),
            (b"alive:", "Unrecognized snapshot line: alive:"),
            (b"Clock: 5", "Unrecognized snapshot line: Clock: 5"),
            (b"\xff\x1b[2J", "Unrecognized snapshot line: \u{fffd}\\u{1b}[2J"),
            (long.as_bytes(), &format!("Unrecognized snapshot line: {}...", &long[1..])),
            (b"alive: x", "Failed to parse address: alive: x"),
            (b"alive: x y", "Failed to parse address: alive: x y"),
            (b"alive: x 1.2.3.4", "Failed to parse address: alive: x 1.2.3.4"),
            (b"alive: x 1.2.3.4:5\r", "Failed to parse address: alive: x 1.2.3.4:5\\r"),
            (b"alive: \xff 1.2.3.4:5", "Failed to parse address: alive: \u{fffd} 1.2.3.4:5"),
            (b"alive: x 1.2.3.4:0", "Not a joinable member: alive: x 1.2.3.4:0"),
            (b"alive:  1.2.3.4:5", "Not a joinable member: alive:  1.2.3.4:5"),
            (b"clock: x", "Failed to convert clock time: clock: x"),
            (b"clock: +5", "Failed to convert clock time: clock: +5"),
            (b"event-clock: -1", "Failed to convert event clock time: event-clock: -1"),
            (b"query-clock: 18446744073709551616", "Failed to convert query clock time: query-clock: 18446744073709551616"),
            (beyond.as_bytes(), &format!("Lamport time too far ahead: {beyond}")),
        ];

        for (line, warning) in table {
            let text = [b"alive: ok 1.2.3.4:5\nclock: 3\n", line, b"\n"].concat();
            let imported = parse(&text, ReadOptions::default());
            assert_eq!(imported.warnings.texts, [warning], "{line:?}");
            assert_eq!(members(&imported), ["ok@1.2.3.4:5"], "{line:?}");
            assert_eq!(clocks(&imported), [4, 1, 1, 1, 1], "{line:?}");
        }

        let imported = parsed(&format!("alive: {name} 1.2.3.4:5\n"), false);
        assert!(imported.memory.members.is_empty() && imported.warnings.texts.len() == 1);
        for quiet in ["# junk\n", "coordinate: junk\n", "not-alive: x\n"] {
            assert_eq!(parsed(quiet, false).warnings, Warnings::default(), "{quiet}");
        }
        assert_eq!(parsed("# junk\nx\n", false).known_lines, 0);

        // The highest Lamport time that is accepted.
        let highest = parsed(&format!("event-clock: {MAX_LTIME}\n"), false);
        assert_eq!(clocks(&highest)[1], MAX_LTIME + 1);
    }

    #[test]
    fn an_import_limits_the_number_of_members_and_warnings() {
        let mut text = String::new();
        for i in 0..MAX_MEMBERS + MAX_LINE_WARNINGS + 5 {
            text.push_str(&format!("alive: n{i} 1.2.3.4:5\n"));
        }
        // A known member can still change its address.
        text.push_str("alive: n0 9.9.9.9:9\n");

        let imported = parsed(&text, false);
        assert_eq!(imported.memory.members.len(), MAX_MEMBERS);
        assert_eq!(members(&imported)[0], "n0@9.9.9.9:9");
        assert_eq!(imported.warnings.texts.len(), MAX_LINE_WARNINGS);
        assert_eq!(imported.warnings.more, 5);
    }

    fn record(name: &str, status: MemberStatus, since: u64) -> MemberRecord {
        MemberRecord {
            facts: Arc::new(Facts {
                name: name.into(),
                addr: RawAddr::mapped("10.0.0.1".parse().unwrap()),
                port: 7946,
                meta: b"\xff\x80".to_vec().into(),
                vsn: [1, 5, 2, 2, 5, 5],
            }),
            incarnation: 7,
            status,
            status_ltime: 9,
            since: Time::from_nanos(since),
            listed_since: None,
        }
    }

    #[test]
    fn the_export_lists_live_members_and_clocks_in_serfs_format() {
        let persisted = PersistedState {
            marks: Marks {
                incarnation: 3,
                member: 12,
                event: 5,
                query: 0,
                event_floor: 8,
                query_floor: 0,
            },
            members: vec![
                record("new", MemberStatus::Alive, 30),
                record("two words", MemberStatus::Leaving, 20),
                record("gone", MemberStatus::Left, 5),
                record("lost", MemberStatus::Failed, 6),
                record("two\nlines", MemberStatus::Alive, 1),
                record("old", MemberStatus::Alive, 10),
            ],
            ..PersistedState::default()
        };
        let here = "alive: old 10.0.0.1:7946\nalive: two words 10.0.0.1:7946\nalive: new 10.0.0.1:7946\n";
        let clocks = "clock: 11\nevent-clock: 7\nquery-clock: 0\n";

        let exported = write(&persisted, false);
        assert_eq!(exported.text, format!("{here}{clocks}"));
        assert_eq!(exported.left_out, ["two\nlines".into()]);
        assert_eq!(write(&persisted, true).text, format!("{here}leave\n{clocks}"));

        let seen = |ltime| SeenEvent {
            ltime,
            place: 0,
            name: "e".into(),
            payload: Box::default(),
            ..SeenEvent::default()
        };
        let marks = Marks {
            event: 70,
            query: 70,
            ..Marks::default()
        };
        let reserved = PersistedState {
            marks,
            events: vec![seen(5), seen(6), seen(4)],
            queries: vec![(3, 9)],
            ..PersistedState::default()
        };
        assert_eq!(
            write(&reserved, false).text,
            "clock: 0\nevent-clock: 6\nquery-clock: 3\n"
        );

        let none = write(&PersistedState::default(), false);
        assert_eq!(none.text, "clock: 0\nevent-clock: 0\nquery-clock: 0\n");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_parse_without_a_panic(text: Vec<u8>, rejoin: bool) {
            let reading = ReadOptions { rejoin_after_leave: rejoin, ..ReadOptions::default() };
            let imported = parse(&text, reading);
            let lines = text.iter().filter(|byte| **byte == b'\n').count();
            prop_assert!(imported.known_lines + imported.warnings.texts.len() <= 2 * lines);
        }

        #[test]
        fn an_exported_snapshot_round_trips(
            names in proptest::collection::btree_set("[^\n]{1,30}", 0..20),
            times in proptest::array::uniform3(1..=MAX_LTIME),
            left: bool,
        ) {
            let names: Vec<String> = names.into_iter().collect();
            let members = names.iter().enumerate();
            let persisted = PersistedState {
                marks: Marks { incarnation: 0, member: times[0], event: times[1], query: times[2],
                    event_floor: times[1], query_floor: times[2] },
                members: members.map(|(i, name)| record(name, MemberStatus::Alive, i as u64)).collect(),
                ..PersistedState::default()
            };

            let exported = write(&persisted, left);
            let reading = ReadOptions { rejoin_after_leave: true, ..ReadOptions::default() };
            let imported = parse(exported.text.as_bytes(), reading);

            prop_assert_eq!(&imported.warnings, &Warnings::default());
            prop_assert_eq!(imported.memory.marks, persisted.marks);
            prop_assert_eq!(imported.left, left);
            let read: Vec<&str> = imported.memory.members.iter().rev().map(|m| &*m.facts.name).collect();
            prop_assert_eq!(read, names);
        }
    }

    #[test]
    fn the_tail_of_an_overlong_line_is_not_parsed_as_a_line() {
        let text = format!(
            "{}alive: b 10.0.0.2:1\nalive: c 10.0.0.3:1\n",
            "x".repeat(MAX_TEXT_LINE_BYTES)
        );
        assert_eq!(members(&parsed(&text, false)), ["c@10.0.0.3:1"]);
    }

    #[test]
    fn a_member_without_a_name_is_not_exported() {
        let persisted = PersistedState {
            members: vec![record("", MemberStatus::Alive, 1)],
            ..PersistedState::default()
        };
        assert_eq!(write(&persisted, false).left_out, ["".into()]);
    }
}
