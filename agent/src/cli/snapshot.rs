//! `snapshot`: shows the state that an agent would restore, and writes it for Serf's own agent.

use std::ffi::OsString;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Command;
use jiff::Timestamp;
use serde::Serialize;

use super::flags::{self, Flags};
use super::output::format::Format;
use super::output::plural::{counted, counted_as};
use super::output::table;
use super::{BadSubcommand, Failure, Terminal, tilde};
use crate::go;
use crate::go::printable::word;
use fyrd_core::node::memory::{MemberRecord, PersistedState};
use fyrd_core::serf::{Tags, tags};
use fyrd_core::time::Time;
use fyrd_keys::replace::{Access, is_device, replace};
use fyrd_keys::stored::StoredKeyring;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::serf_text::{self, ReadOptions, Warnings};

pub(super) fn define() -> Command {
    Command::new("snapshot")
        .about("Inspect a snapshot, or export it for Serf")
        .long_about(
            "Read the snapshot of a stopped agent. While the agent runs, 'fyrd info' shows its path.\n\n\
             inspect\tShow the state that the agent would restore: clocks, members, and the events and \
             queries it has already handled. Also reads Serf's text snapshots.\n\
             export\tConvert the snapshot to Serf's text format, so that a Serf agent can rejoin the \
             cluster without replaying old events. That format omits tags, queued handler runs, and \
             members that have failed or left.\n\n\
             To switch a host back to Serf, export over the snapshot itself with -force. Fyrd's snapshot is \
             then kept next to it under another name.",
        )
        .after_help(
            "fyrd snapshot inspect /var/lib/fyrd/snapshot\n\
             fyrd snapshot export -output=serf.snapshot /var/lib/fyrd/snapshot",
        )
        .override_usage("snapshot inspect [options] path\nsnapshot export [options] path")
        .args([
            flags::boolean("force", "With 'export': overwrite the output file if it exists."),
            flags::string(
                "format",
                "text",
                "Output format. With 'inspect': text or json. With 'export': serf, the only choice.",
            ),
            flags::string(
                "output",
                "<file>",
                "With 'export': write to this file instead of standard output.",
            ),
        ])
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let (flags, words) = flags::parse_interspersed(define, words)?;
    tilde::check_flags(terminal, &flags, &["output"]);
    let mut words = words.iter();
    let subcommand = words.next();
    let run = match subcommand.and_then(|word| word.to_str()) {
        Some("inspect") => inspect,
        Some("export") => export,
        _ => return Err(BadSubcommand::of(subcommand, &["inspect", "export"])),
    };

    let path = words.next().filter(|path| !path.is_empty()).map(Path::new);
    let path = path.ok_or(Failure::Usage(Some("The path of a snapshot must be specified.")))?;
    if words.next().is_some() {
        return Err(Failure::Usage(Some("Too many command line arguments.")));
    }
    run(terminal, &flags, path)
}

fn inspect(terminal: &mut Terminal<'_>, flags: &Flags, path: &Path) -> Result<(), Failure> {
    if flags.string("output").is_some() || flags.is_set("force") {
        return Err(Failure::Usage(Some(
            "-output and -force can only be used with 'export'.",
        )));
    }
    let format = Format::of(flags)?;
    let snapshot = Snapshot::read(path)?;
    format.print(terminal, &json(&snapshot), || text(&snapshot))?;
    for warning in &snapshot.warnings {
        terminal.help(&format!("Warning: {}\n", word(warning)));
    }
    Ok(())
}

fn export(terminal: &mut Terminal<'_>, flags: &Flags, path: &Path) -> Result<(), Failure> {
    match flags.string("format") {
        None | Some("serf") => {}
        Some(other) => {
            return Err(Failure::error(format!(
                "Error: Unknown export format {}; the only format is 'serf'",
                go::quote(other)
            )));
        }
    }
    let output = flags.string("output").map(PathBuf::from);
    if output
        .as_ref()
        .is_some_and(|output| output.as_os_str().is_empty())
    {
        return Err(Failure::Usage(Some("-output requires a file name.")));
    }
    if output.is_none() && flags.is_set("force") {
        return Err(Failure::Usage(Some("-force requires -output.")));
    }

    let snapshot = Snapshot::read(path)?;
    if snapshot.kind == Kind::Serf {
        return Err(read_error(path, "it is already in Serf's format"));
    }

    let exported = serf_text::write(&snapshot.persisted, snapshot.left);
    for name in &exported.left_out {
        let name = go::quote(name);
        terminal.help(&format!(
            "Warning: skipping member {name}, which Serf's format cannot represent\n"
        ));
    }
    if snapshot.queued_runs > 0 {
        terminal.help(&format!(
            "Warning: skipping {}, which Serf's format cannot represent. Serf will not handle those events; \
             send them again if this host needs them\n",
            counted(snapshot.queued_runs, "queued handler run")
        ));
    }
    if !snapshot.persisted.early_events.is_empty() {
        terminal.help(&format!(
            "Warning: skipping {} that this agent has not sent yet, because it had not joined its cluster; send them \
             again\n",
            counted(snapshot.persisted.early_events.len(), "user event")
        ));
    }
    if StoredKeyring::in_directory(path).exists() {
        terminal.help(
            "Warning: the cluster's keys have changed since this agent was configured, and Serf cannot read \
             the stored keyring. Configure Serf with the current key; 'fyrd keys export' on a host that \
             took part in the rotation shows it\n",
        );
    }

    match output {
        None => terminal.payload("", exported.text.trim_end().as_bytes()),
        Some(output) => {
            let kept = write(&output, &exported.text, flags.is_set("force")).map_err(Failure::Error)?;
            terminal.line(format!("Snapshot written to {}", output.display()));
            if let Some(kept) = kept {
                terminal.line(format!("Fyrd's snapshot was moved to {}", kept.display()));
            }
        }
    }
    Ok(())
}

/// The members in a snapshot, and the name of the snapshot's node if it is known.
pub(super) fn members(path: &Path) -> Result<(Option<String>, Vec<MemberRecord>), Failure> {
    let snapshot = Snapshot::read(path)?;
    Ok((snapshot.node, snapshot.persisted.members))
}

/// Writes a file completely or not at all. If the file replaces a snapshot of Fyrd, the result is the path to which
/// that snapshot was moved.
fn write(path: &Path, text: &str, force: bool) -> Result<Option<PathBuf>, Problem> {
    let shown = path.display();
    if !force && path.symlink_metadata().is_ok() {
        return Err(format!("Error: '{shown}' exists; use -force to replace it").into());
    }
    if path.is_dir() {
        // Shell completion adds a slash, which the name of the new file cannot have.
        let kept = fyrd_runtime::snapshot::replace_with_text(path.components().as_path(), text);
        return kept.map(Some).map_err(|error| {
            format!(
                "Error writing '{shown}': it is a directory, and cannot be moved aside as a snapshot: {error}"
            )
            .into()
        });
    }
    if path.exists() && !path.is_file() && !is_device(path) {
        return Err(format!(
            "Error writing '{shown}': it is a pipe or socket; omit -output, and redirect the output instead"
        )
        .into());
    }
    replace(path, Access::Usual, |file| file.write_all(text.as_bytes()))
        .map(|()| None)
        .map_err(|error| format!("Error writing '{shown}': {}", go::os_error(&error.source)).into())
}

/// The program that wrote a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Fyrd,
    Serf,
}

/// A snapshot of Fyrd or Serf.
#[derive(Debug)]
struct Snapshot {
    kind: Kind,
    /// The name of the snapshot's node; `None` in a text snapshot.
    node: Option<String>,
    /// True if the node left gracefully.
    left: bool,
    persisted: PersistedState,
    queued_runs: usize,
    warnings: Vec<String>,
    store: Option<StoreInfo>,
}

/// Metadata of a Fyrd snapshot.
#[derive(Debug, Serialize)]
struct StoreInfo {
    /// A random number from the node's first start.
    identity: String,
    schema: u32,
    /// The size on the disk.
    bytes: u64,
    /// The time of the last write, in UTC.
    written: Option<String>,
}

impl Snapshot {
    /// Reads a snapshot. A snapshot of Fyrd is a directory, and one of Serf a file.
    fn read(path: &Path) -> Result<Snapshot, Failure> {
        let found = fs::metadata(path).map_err(|error| read_error(path, &go::os_error(&error)))?;
        if found.is_dir() {
            Snapshot::read_store(path)
        } else {
            Snapshot::read_text(path)
        }
    }

    fn read_store(path: &Path) -> Result<Snapshot, Failure> {
        let (contents, queued_runs) = fyrd_runtime::snapshot::read_with_queued_runs(path)
            .map_err(|error| read_error(path, &error.to_string()))?;
        Ok(Snapshot {
            kind: Kind::Fyrd,
            node: Some(contents.node),
            left: contents.left,
            persisted: contents.memory,
            queued_runs,
            warnings: match contents.unreadable {
                0 => Vec::new(),
                count => vec![format!(
                    "{} could not be read",
                    counted_as(count, "entry", "entries")
                )],
            },
            store: Some(StoreInfo {
                identity: format!("{:032x}", contents.identity),
                schema: contents.schema,
                bytes: contents.bytes,
                written: contents.written.and_then(|at| at.try_into().ok()).map(format_utc),
            }),
        })
    }

    fn read_text(path: &Path) -> Result<Snapshot, Failure> {
        // These options keep everything that the file contains. An agent may use less of it.
        let reading = ReadOptions {
            rejoin_after_leave: true,
            ..ReadOptions::default()
        };
        let imported =
            serf_text::read(path, reading).map_err(|error| read_error(path, &error.to_string()))?;
        Ok(Snapshot {
            kind: Kind::Serf,
            node: None,
            left: imported.left,
            persisted: imported.memory,
            queued_runs: 0,
            warnings: warning_lines(imported.warnings),
            store: None,
        })
    }
}

fn warning_lines(warnings: Warnings) -> Vec<String> {
    let more = (warnings.more > 0).then(|| format!("skipped {}", counted(warnings.more, "more line")));
    warnings.texts.into_iter().chain(more).collect()
}

fn read_error(path: &Path, problem: &str) -> Failure {
    Failure::error(format!("Error reading snapshot '{}': {problem}", path.display()))
}

fn text(snapshot: &Snapshot) -> String {
    let PersistedState {
        marks,
        members,
        events,
        queries,
        ..
    } = &snapshot.persisted;
    let kind = match snapshot.kind {
        Kind::Fyrd => "fyrd",
        Kind::Serf => "serf",
    };

    let mut text = format!("snapshot:\n\tkind = {kind}\n\tleft = {}\n", snapshot.left);
    if let Some(node) = &snapshot.node {
        text.push_str(&format!("\tnode = {}\n", word(node)));
    }
    if let Some(store) = &snapshot.store {
        text.push_str(&format!(
            "\tbytes = {}\n\tidentity = {}\n\tschema = {}\n",
            store.bytes, store.identity, store.schema
        ));
        let written = store.written.as_ref().map(|at| format!("\twritten = {at}\n"));
        text.push_str(&written.unwrap_or_default());
    }

    text.push_str(&format!(
        "clocks:\n\tevent_floor = {}\n\tevent_time = {}\n\tincarnation = {}\n\tmember_time = {}\n\t\
         query_floor = {}\n\tquery_time = {}\n",
        snapshot.persisted.event_floor(),
        marks.event,
        marks.incarnation,
        marks.member,
        marks.query_floor,
        marks.query
    ));
    text.push_str(&ltime_summary("events", events.iter().map(|event| event.ltime)));
    text.push_str(&ltime_summary("queries", queries.iter().map(|(ltime, _)| *ltime)));

    text.push_str(&format!("members:\n\tcount = {}", members.len()));
    let mut rows: Vec<Vec<String>> = members.iter().map(row).collect();
    rows.sort();
    for line in table::cells(&rows).lines() {
        text.push_str(&format!("\n\t{line}"));
    }
    text
}

fn ltime_summary(what: &str, ltimes: impl Iterator<Item = u64> + Clone) -> String {
    let mut text = format!("{what}:\n\tcount = {}\n", ltimes.clone().count());
    if let (Some(first), Some(last)) = (ltimes.clone().min(), ltimes.max()) {
        text.push_str(&format!("\tfirst_time = {first}\n\tlast_time = {last}\n"));
    }
    text
}

fn row(member: &MemberRecord) -> Vec<String> {
    let facts = &member.facts;
    let tags: Vec<String> = tags::read(&facts.meta)
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let since = format_wall_time(member.since).map(|since| format!("since {since}"));
    vec![
        facts.name.to_string(),
        facts.socket().to_string(),
        member.status.as_str().to_owned(),
        since.unwrap_or_default(),
        tags.join(","),
    ]
}

/// Formats a wall-clock time. `None` if the node did not know the wall-clock time.
fn format_wall_time(time: Time) -> Option<String> {
    if time.since(Time::ZERO) <= WALL_TIME_MIN {
        return None;
    }
    let nanos = i64::try_from(time.as_nanos()).ok()?;
    Timestamp::from_nanosecond(nanos.into()).ok().map(format_utc)
}

fn format_utc(time: Timestamp) -> String {
    format!("{time:.0}")
}

/// The earliest time that counts as wall-clock time. Earlier times come from a node without a clock, and are relative
/// to the node's start.
const WALL_TIME_MIN: Duration = Duration::from_secs(24 * 3600);

#[derive(Serialize)]
struct Json<'a> {
    kind: Kind,
    /// The name of the node; null for a text snapshot.
    node: Option<&'a str>,
    left: bool,
    /// Metadata of the store; null for a text snapshot.
    store: Option<&'a StoreInfo>,
    clocks: JsonClocks,
    members: Vec<JsonMember<'a>>,
    events: Vec<JsonEvent<'a>>,
    queries: Vec<JsonQuery>,
}

#[derive(Serialize)]
struct JsonClocks {
    incarnation: u32,
    member_time: u64,
    event_time: u64,
    query_time: u64,
    event_floor: u64,
    query_floor: u64,
}

#[derive(Serialize)]
struct JsonMember<'a> {
    name: &'a str,
    addr: String,
    status: &'static str,
    status_time: u64,
    incarnation: u32,
    since: Option<String>,
    tags: Tags,
}

#[derive(Serialize)]
struct JsonEvent<'a> {
    ltime: u64,
    name: &'a str,
    payload_bytes: usize,
}

#[derive(Serialize)]
struct JsonQuery {
    ltime: u64,
    id: u32,
}

fn json(snapshot: &Snapshot) -> Json<'_> {
    let persisted = &snapshot.persisted;
    let marks = &persisted.marks;
    let mut members: Vec<&MemberRecord> = persisted.members.iter().collect();
    members.sort_by(|a, b| a.facts.name.cmp(&b.facts.name));
    let mut events: Vec<_> = persisted.events.iter().collect();
    events.sort_by_key(|event| (event.ltime, event.place));
    let mut queries = persisted.queries.clone();
    queries.sort();

    Json {
        kind: snapshot.kind,
        node: snapshot.node.as_deref(),
        left: snapshot.left,
        store: snapshot.store.as_ref(),
        clocks: JsonClocks {
            incarnation: marks.incarnation,
            member_time: marks.member,
            event_time: marks.event,
            query_time: marks.query,
            event_floor: persisted.event_floor(),
            query_floor: marks.query_floor,
        },
        members: members.into_iter().map(member_json).collect(),
        events: events
            .into_iter()
            .map(|event| JsonEvent {
                ltime: event.ltime,
                name: &event.name,
                payload_bytes: event.payload.len(),
            })
            .collect(),
        queries: queries
            .into_iter()
            .map(|(ltime, id)| JsonQuery { ltime, id })
            .collect(),
    }
}

fn member_json(member: &MemberRecord) -> JsonMember<'_> {
    let facts = &member.facts;
    JsonMember {
        name: &facts.name,
        addr: facts.socket().to_string(),
        status: member.status.as_str(),
        status_time: member.status_ltime,
        incarnation: member.incarnation,
        since: format_wall_time(member.since),
        tags: tags::read(&facts.meta),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn snapshot(words: &[&str]) -> (Result<(), Failure>, String, String) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        let result = run(&mut Terminal::new("fyrd".into(), &mut out, &mut err), &words);
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (result, text(out), text(err))
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        let usage = |problem| Err(Failure::Usage(problem));
        #[rustfmt::skip]
        let table: [(&[&str], _); 9] = [
            (&[], usage(None)),
            (&["show", "x"], Err(BadSubcommand::of(Some(&"show".into()), &["inspect", "export"]))),
            (&["inspect"], usage(Some("The path of a snapshot must be specified."))),
            (&["export", ""], usage(Some("The path of a snapshot must be specified."))),
            (&["inspect", "x", "y"], usage(Some("Too many command line arguments."))),
            (&["inspect", "-output=y", "x"], usage(Some("-output and -force can only be used with 'export'."))),
            (&["inspect", "x", "-force"], usage(Some("-output and -force can only be used with 'export'."))),
            (&["export", "-force", "x"], usage(Some("-force requires -output."))),
            (&["export", "-output=", "x"], usage(Some("-output requires a file name."))),
        ];
        for (words, expected) in table {
            assert_eq!(
                snapshot(words),
                (expected, String::new(), String::new()),
                "{words:?}"
            );
        }

        let format = "Encoding error: Invalid output format \"xml\"".to_owned();
        assert_eq!(
            snapshot(&["inspect", "x", "-format=xml"]).0,
            Err(Format::unknown(format))
        );
        let format = "Error: Unknown export format \"json\"; the only format is 'serf'";
        assert_eq!(
            snapshot(&["export", "-format=json", "x"]).0,
            Err(Failure::error(format))
        );
        assert_matches!(snapshot(&["inspect", "-nosuch", "x"]).0, Err(Failure::Flags(_)));
    }

    #[test]
    fn inspect_prints_a_serf_snapshot_as_text_and_json() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("with blank");
        let name = path.to_str().unwrap();
        fs::write(
            &path,
            "alive: b 10.0.0.2:7946\nalive: a\x1bx [::1]:1\nclock: 4\nevent-clock: 2\nleave\njunk\n",
        )
        .unwrap();
        let expected = "snapshot:\n\tkind = serf\n\tleft = true\nclocks:\n\tevent_floor = 3\n\tevent_time = \
                        3\n\t\
                        incarnation = 0\n\tmember_time = 5\n\tquery_floor = 1\n\tquery_time = \
                        1\nevents:\n\tcount = 0\n\
                        queries:\n\tcount = 0\nmembers:\n\tcount = 2\n\t\
                        a\\x1bx  [::1]:1        alive    \n\tb       10.0.0.2:7946  alive\n";
        let warning = "Warning: Unrecognized snapshot line: junk\n";

        let (result, out, err) = snapshot(&["inspect", name]);
        assert_eq!((result, err.as_str()), (Ok(()), warning));
        assert_eq!(out, expected);

        let (result, out, _) = snapshot(&["inspect", name, "-format=json"]);
        assert_eq!(result, Ok(()));
        let json: serde_json::Value = serde_json::from_str(&out).unwrap();
        assert_eq!(json["kind"], "serf");
        assert_eq!(json["clocks"]["member_time"], 5);
        assert_eq!(json["members"][1]["addr"], "10.0.0.2:7946");
        assert_eq!(json["store"], serde_json::Value::Null);

        let (result, ..) = snapshot(&["export", name]);
        let problem = format!("Error reading snapshot '{name}': it is already in Serf's format");
        assert_eq!(result, Err(Failure::error(problem)));
    }

    #[test]
    fn inspect_and_export_fail_for_a_missing_or_non_snapshot_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let name = path.to_str().unwrap();
        let check = |problem: &str| {
            for subcommand in ["inspect", "export"] {
                let expected = format!("Error reading snapshot '{name}': {problem}");
                assert_eq!(snapshot(&[subcommand, name]).0, Err(Failure::error(expected)));
            }
        };

        check("no such file or directory");
        fs::write(&path, "#!/bin/sh\necho alive: a 10.0.0.1:1\n").unwrap();
        check("it is neither a Fyrd snapshot (a directory) nor a Serf snapshot (a text file)");
    }

    #[test]
    fn overwriting_an_output_file_requires_force_and_a_failed_write_creates_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        write(&path, "one\n", false).unwrap();

        let refused = write(&path, "two\n", false).unwrap_err();
        assert_eq!(
            refused,
            format!("Error: '{}' exists; use -force to replace it", path.display()).into()
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), "one\n");

        write(&path, "two\n", true).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "two\n");

        // A failure leaves no file behind.
        let directory = dir.path().join("directory");
        fs::create_dir(&directory).unwrap();
        assert!(
            write(&directory, "three\n", true)
                .unwrap_err()
                .to_string()
                .starts_with("Error writing '")
        );
        let nowhere = dir.path().join("none/out");
        let expected = format!("Error writing '{}': no such file or directory", nowhere.display());
        assert_eq!(write(&nowhere, "x", false), Err(expected.into()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn only_wall_clock_times_are_formatted() {
        assert_eq!(format_wall_time(Time::from_nanos(5)), None);
        let time = Time::ZERO + Duration::from_secs(1_700_000_000);
        assert_eq!(format_wall_time(time).as_deref(), Some("2023-11-14T22:13:20Z"));
        assert_eq!(format_wall_time(Time::from_nanos(u64::MAX)), None);
    }
}
