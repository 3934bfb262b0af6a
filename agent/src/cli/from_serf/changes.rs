//! Lists what changes for the agent and its handlers under `fyrd.service`. No line has a value that may be secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use fyrd_keys::Keyring;
use nix::unistd::User;
use regex::Regex;
use serde_json::Value;

use super::config_files::{ConfigFiles, HOST_FILE};
use super::source::Source;
use super::unit::Unit;
use crate::daemon::config::encode::encode;
use crate::daemon::config::options::{ENCRYPTION_KEY_OPTIONS, Options};
use crate::events::spec::HandlerSpec;
use crate::go::printable::word;
use crate::rpc::dial::UNIX_PREFIX;
use crate::scripts::{program, shell::Shell};
use fyrd_runtime::problem::Problem;

/// A staged migration.
pub struct Migration<'a> {
    pub source: &'a Source,
    pub service: &'a Unit,
    pub user: &'a User,
    pub files: &'a ConfigFiles,
    /// The operator's files that stay in `/etc/fyrd`.
    pub kept: &'a [String],
    /// The files that leave `/etc/fyrd`.
    pub displaced: &'a [&'a str],
    pub keys: Option<&'a Keyring>,
    /// The options under `fyrd.service`.
    pub after: &'a Options,
}

/// The list of changes. Fails if a handler would run more often than before.
pub fn report(migration: &Migration<'_>) -> Result<String, Problem> {
    let Migration { source, after, .. } = migration;
    let count = |options: &Options, handler| {
        options
            .event_handlers
            .iter()
            .filter(|own| *own == handler)
            .count()
    };
    let old = &source.options;
    if old
        .event_handlers
        .iter()
        .any(|handler| count(after, handler) > count(old, handler))
    {
        let kept = migration.kept.join(", ");
        return Err(format!("an event handler would run twice; remove it from /etc/fyrd ({kept})").into());
    }

    let lost_directives = source
        .unit
        .iter()
        .flat_map(|unit| directives(unit, migration.service));
    let lines = source
        .unit
        .iter()
        .filter_map(dependents)
        .chain(source.unread.iter().cloned())
        .chain(lost_directives)
        .chain(changed_settings(migration))
        .chain(rpc_access(migration))
        .chain(files(migration))
        .chain(program_warnings(migration));
    let lines: Vec<String> = lines.map(|line| format!("* {line}")).collect();
    let list = Some(lines.join("\n")).filter(|list| !list.is_empty());
    Ok(format!(
        "What changes under fyrd.service:\n{}",
        list.as_deref().unwrap_or("Nothing.")
    ))
}

/// The options as JSON, without their secrets.
pub fn redacted_json(options: &Options) -> String {
    Value::from(encode(&options.clone().without_secrets())).to_string()
}

/// The warning about units that would bring Serf back, which then takes Fyrd's ports.
fn dependents(unit: &Unit) -> Option<String> {
    let names = Vec::from_iter(unit.dependents()).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "units that start or require {}, even when it is disabled: {names}. Change them to \
             fyrd.service, or Serf can take Fyrd's ports at the next boot: see \
             moving-from-serf.md#dependent-units",
            unit.name
        )
    })
}

/// The notice that other users lose control of an agent that has a key and no token.
fn rpc_access(migration: &Migration<'_>) -> Option<String> {
    let after = migration.after;
    let depends_on_user =
        migration.keys.is_some() && after.rpc_auth.is_empty() && after.rpc_socket.is_empty();
    (depends_on_user && !after.rpc_addr.starts_with(UNIX_PREFIX)).then(|| {
        "RPC is read-only, except for root and the user fyrd on this host. To admit other users, set rpc_socket and \
         add them to the group fyrd; Serf's clients and remote clients also need rpc_auth: see security.md#rpc-access"
            .to_owned()
    })
}

/// The directives of the old unit that `fyrd.service` does not have.
fn directives(unit: &Unit, service: &Unit) -> Vec<String> {
    let present = service.directives();
    let harmless = pattern(HARMLESS_DIRECTIVES);
    let mut lost = BTreeMap::<&str, BTreeSet<String>>::new();
    for (file, name, value) in unit.directives() {
        let is_present = present
            .iter()
            .any(|(_, own_name, own_value)| *own_name == name && *own_value == value);
        if !is_present && !harmless.is_match(&[&name, "=", &value].concat()) {
            lost.entry(file).or_default().insert(name + "=");
        }
    }

    let line = |(file, names): (&str, BTreeSet<String>)| {
        let names = Vec::from_iter(names).join(" ");
        format!("{file} has {names}, which fyrd.service lacks: copy what you need with 'systemctl edit fyrd'")
    };
    let mut lines: Vec<String> = lost.into_iter().map(line).collect();

    if !["", "root", "0", "fyrd"].contains(&unit.text("User")) || !unit.text("Group").is_empty() {
        lines.push("User= and Group= no longer apply: the agent and its handlers run as fyrd".to_owned());
    }
    if unit.property("KillSignal") != service.property("KillSignal") {
        lines.push(
            "KillSignal= differs: 'systemctl stop fyrd' sends SIGINT, which is a graceful leave".to_owned(),
        );
    }
    lines
}

/// The options that differ, apart from the paths that have moved.
fn changed_settings(migration: &Migration<'_>) -> Vec<String> {
    let old = &migration.source.options;
    let after = migration.after;
    let mut lines = Vec::new();
    if let Some(keys) = migration.keys
        && old.keyring_file.is_empty()
    {
        lines.push(format!(
            "the key ({}) moves to /var/lib/fyrd/keyring, and the host gets a host key. Configuration \
             management must not write encrypt_key or encrypt_key_file into /etc/fyrd: the agent would not \
             start",
            keys.primary().fingerprint()
        ));
    }

    for key in old.differing_keys(after, |entry| !ENCRYPTION_KEY_OPTIONS.contains(&entry.key)) {
        lines.push(match key {
            "snapshot_path" if old.snapshot_path.is_empty() => {
                "snapshot_path is set: the agent remembers members and events across restarts".to_owned()
            }
            "snapshot_path" if after.snapshot_path == "/var/lib/fyrd/snapshot" => continue,
            "tags_file" if !old.tags_file.is_empty() && after.tags_file == "/var/lib/fyrd/tags.json" => {
                continue;
            }
            "rejoin_after_leave" if after.rejoin_after_leave => {
                "rejoin_after_leave is on: the agent rejoins when it starts, even after a graceful leave"
                    .to_owned()
            }
            _ => format!("{key} differs, because fyrd.service or a file that stays in /etc/fyrd sets it"),
        });
    }

    let outputs = [
        ("log_file", &old.log_file),
        ("rpc_addr", &old.rpc_addr),
        ("rpc_socket", &old.rpc_socket),
        ("http_addr", &old.http_addr),
    ];
    for (key, path) in outputs {
        if path.trim_start_matches("unix:").starts_with('/') && !pattern(WRITABLE_PATHS).is_match(path) {
            lines.push(format!(
                "{key} is {path}: the agent can write only to /var/lib/fyrd and /run/fyrd"
            ));
        }
    }
    lines
}

/// What happens to the files in `/etc/fyrd`.
fn files(migration: &Migration<'_>) -> Vec<String> {
    let ConfigFiles {
        renamed, host_keys, ..
    } = migration.files;
    let renamed = renamed
        .iter()
        .map(|(path, name)| format!("{path} becomes /etc/fyrd/{name}"));
    let old = &migration.source.options;
    let role = (!old.role.is_empty()).then_some("role");
    let tags = old.tags.keys().map(String::as_str).chain(role);
    let tags: BTreeSet<String> = tags.map(|name| word(name).to_string()).collect();

    let lists = [
        (
            format!("settings that move to /etc/fyrd/{HOST_FILE}, which other hosts must not copy"),
            host_keys.join(", "),
        ),
        (
            format!("tags that a new host gets only if you repeat them in its own {HOST_FILE}"),
            Vec::from_iter(tags).join(", "),
        ),
        (
            "files in /etc/fyrd that stay, and still apply".to_owned(),
            migration.kept.join(", "),
        ),
        (
            "files in /etc/fyrd that are set aside".to_owned(),
            migration.displaced.join(", "),
        ),
    ];
    let lists = lists.into_iter().filter(|(_, list)| !list.is_empty());
    renamed
        .chain(lists.map(|(about, list)| format!("{about}: {list}")))
        .collect()
}

/// What may keep handlers and other programs from working. This recognises only common commands and paths.
fn program_warnings(migration: &Migration<'_>) -> Vec<String> {
    let source = migration.source;
    let mut lines = Vec::new();
    let has_handlers = !source.options.event_handlers.is_empty() || !source.options.handler_dir.is_empty();
    if has_handlers {
        lines.push(
            "event handlers run as the fyrd user: they can write only to /var/lib/fyrd and /run/fyrd, and \
             cannot use sudo"
                .to_owned(),
        );
    }

    let paths = paths_in(migration.after);
    let executables = || paths.iter().filter(|path| is_executable(path));
    let scripts = executables().filter(|path| read_head(path).starts_with("#!"));
    for file in source
        .files
        .iter()
        .map(Path::new)
        .chain(scripts.map(PathBuf::as_path))
    {
        let numbers = privileged_lines(&read_head(file));
        lines.extend(
            numbers.map(|numbers| format!("{}: may need more permissions (line {numbers})", file.display())),
        );
    }
    if privileged_lines(&source.flags.event_handlers.join("\n")).is_some() {
        lines.push("an -event-handler flag may need more permissions".to_owned());
    }

    for path in &paths {
        let real = path.canonicalize().unwrap_or_else(|_| path.clone());
        let mut test = Command::new("test");
        test.arg("-x")
            .arg(path)
            .uid(migration.user.uid.as_raw())
            .gid(migration.user.gid.as_raw());
        if let Some((_, directive)) = HIDDEN_DIRECTORIES
            .iter()
            .find(|(top, _)| path.starts_with(top) || real.starts_with(top))
        {
            lines.push(format!(
                "{}: hidden from the agent and its handlers by {directive}=",
                path.display()
            ));
        } else if is_executable(path) && test.status().is_ok_and(|status| !status.success()) {
            lines.push(format!("{}: not executable by the fyrd user", path.display()));
        }
    }

    if !lines.is_empty() {
        lines.push(
            "to keep the handlers' permissions, replace only the binary: see moving-from-serf.md".to_owned(),
        );
    }

    if has_handlers {
        lines.push(
            "after downtime, handlers catch up on missed user events, even an old 'shutdown': see \
             moving-from-serf.md#check-your-handlers"
                .to_owned(),
        );
        if ignores_address_changes(source, executables()) {
            lines.push(
                "handlers take member-join but not member-update, so they keep the old address of a host \
                 that moves"
                    .to_owned(),
            );
        }
    }
    lines
}

/// The absolute paths in the options, the programs of handlers, and the interpreters of both.
fn paths_in(options: &Options) -> BTreeSet<PathBuf> {
    let path = pattern(r"(?:^|[^\w./~}])(/[\w./+@-]+)");
    let find = |text: &str| Vec::from_iter(path.captures_iter(text).map(|found| PathBuf::from(&found[1])));
    let shell = Shell::parse(&options.handler_shell).unwrap_or(Shell::System);
    let handlers = options
        .event_handlers
        .iter()
        .filter_map(|text| HandlerSpec::parse(text, shell).ok());
    let programs = handlers.filter_map(|spec| program::program_path(&spec.script, shell));

    let without_tags = Options {
        tags: Default::default(),
        ..options.clone()
    };
    let mut paths: BTreeSet<PathBuf> = programs.chain(find(&redacted_json(&without_tags))).collect();
    paths.extend(files_below(Path::new(&options.handler_dir)));

    let first_lines = paths
        .iter()
        .filter_map(|path| Some(read_head(path).strip_prefix("#!")?.lines().next()?.to_owned()));
    let interpreters: Vec<PathBuf> = first_lines.flat_map(|line| find(&line)).collect();
    paths.extend(interpreters);
    paths
}

/// The numbers of the first lines with commands or paths for which the fyrd user has no permission.
fn privileged_lines(text: &str) -> Option<String> {
    let privileged = pattern(PRIVILEGED_COMMANDS);
    let writable = pattern(WRITABLE_PATHS);
    let needs_privileges =
        |line: &str| privileged.is_match(line) && !writable.is_match(line) && !is_comment(line);
    let numbers = (1..)
        .zip(text.lines())
        .filter(|(_, line)| needs_privileges(line))
        .take(3);
    let numbers: Vec<String> = numbers.map(|(number, _)| format!("{number}")).collect();
    (!numbers.is_empty()).then(|| numbers.join(" "))
}

/// True if the handlers, or their scripts, name `member-join` but not `member-update`. A dispatcher often runs a file
/// beside the configuration that is named after the event.
fn ignores_address_changes<'a>(source: &Source, programs: impl Iterator<Item = &'a PathBuf>) -> bool {
    let misses = |text: &str| {
        let lines = text
            .lines()
            .filter(|line| !is_comment(line) || line.contains("fyrd-on"));
        let code = lines.collect::<String>().to_lowercase().replace('_', "-");
        code.contains("member-join") && !code.contains("member-update")
    };

    let handlers = source.options.event_handlers.join("\n");
    let beside = source
        .paths
        .iter()
        .flat_map(|directory| files_below(Path::new(directory)));
    let is_source_code = |path: &Path| {
        ["sh", "py", "rb", "pl", "js"]
            .iter()
            .any(|ending| path.extension() == Some(ending.as_ref()))
    };
    let scripts = programs
        .cloned()
        .chain(beside.filter(|path| is_executable(path) || is_source_code(path)));
    let scripts: String = scripts
        .map(|path| format!("{}\n{}\n", path.display(), read_head(&path)))
        .collect();

    misses(&handlers)
        || misses(&scripts) && !pattern(r#"(?m)^member-update=|\["member-update"\]"#).is_match(&handlers)
}

/// The files in a directory and its subdirectories. Links to directories are not followed.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => files_below(&entry.path()),
        _ => vec![entry.path()],
    });
    files.collect()
}

/// The start of a text file. It is empty for anything else.
fn read_head(path: &Path) -> String {
    let mut content = Vec::new();
    if path.is_file() {
        let _ = fs::File::open(path).and_then(|file| file.take(1 << 20).read_to_end(&mut content));
    }
    if content.contains(&0) {
        String::new()
    } else {
        String::from_utf8_lossy(&content).into_owned()
    }
}

fn is_executable(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a constant pattern")
}

/// Directives that `fyrd.service` replaces, that are reported separately, or that concern only systemd. The last one is
/// in Debian's unit.
const HARMLESS_DIRECTIVES: &str = r"(?x)
    ^(Description|Documentation|Type|ExecStart|ExecReload|Restart\w*|StartLimit\w+|PIDFile|SyslogIdentifier|WantedBy|Alias)=
    | ^(User|Group|KillSignal)=
    | ^(After|Wants|Requires)=(\s*(network|network-online|syslog|basic)\.target)+$
    | ^ExecStartPre=/usr/bin/install\ -d\ -g\ root\ -o\ root\ /etc/serf/$";

const PRIVILEGED_COMMANDS: &str = r#"(?x)
    (^|[^\#\w-])(sudo|systemctl|service|iptables|nft|ip|docker|mount|useradd|apt-get|kill|pkill)\x20
    | (>\x20*"?|(mv|cp|install|ln|rm|tee)\x20.*)/(etc|var|usr|root|srv|opt|home)/"#;

const WRITABLE_PATHS: &str = "/(var/lib|run)/fyrd/";

/// The directories that the service's sandbox hides, with the directive that does it.
const HIDDEN_DIRECTORIES: [(&str, &str); 5] = [
    ("/home", "ProtectHome"),
    ("/root", "ProtectHome"),
    ("/run/user", "ProtectHome"),
    ("/tmp", "PrivateTmp"),
    ("/var/tmp", "PrivateTmp"),
];
