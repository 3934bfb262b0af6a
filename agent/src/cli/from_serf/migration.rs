//! The steps of a migration: stage the copies, compare the configuration before and after, validate, and commit.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use fyrd_keys::stored::StoredKeyring;
use fyrd_keys::{Keyring, file::to_json};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Uid, User};

use super::changes::{self, Migration};
use super::config_files::{self, ConfigFiles, PATHS_FILE};
use super::source::{CommandLine, Source};
use super::staging::{self, Staging, error_at};
use super::unit::{SEARCH_PATH, Unit};
use crate::cli::Terminal;
use crate::daemon::config::options::Options;
use crate::daemon::keyring_at_next_start;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot;

const ETC: &str = "/etc/fyrd";
const STATE: &str = "/var/lib/fyrd";

/// The file in [`ETC`] with shell variables: Serf's paths for a rollback, and the files that the next run replaces.
const MIGRATION_RECORD: &str = "from-serf.env";

pub fn migrate(
    terminal: &mut Terminal<'_>,
    unit: Option<&str>,
    directory: Option<&OsString>,
    is_check: bool,
) -> Result<(), Problem> {
    if !Uid::effective().is_root() {
        return Err("run it as root".into());
    }
    let source = Source::read(unit, directory)?;
    check_embedded_settings(terminal, &source.options)?;
    let service = Unit::load("fyrd")?.ok_or("there is no fyrd.service; install the package first")?;
    let user = User::from_name("fyrd")
        .ok()
        .flatten()
        .ok_or("there is no user fyrd; install the package first")?;
    refuse_default_snapshot(&source)?;
    check_state(&source, &service, is_check)?;

    let signals = defer_signals().map_err(|error| format!("cannot block signals: {error}"))?;
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let mut state = Staging::new(STATE)?;
    let mut etc = Staging::new(ETC)?;
    let (keys, copied) = stage_state(&source.options, &mut state)?;
    let files = config_files::convert(&source, &state_paths(&source.options, &format!("{STATE}/")))?;
    let kept = stage_config(&source, &files, &mut etc)?;
    state.finish("fyrd:fyrd", "u+rwX,go=")?;
    etc.finish("root:fyrd", "g+rX")?;

    let staged = state_paths(&source.options, &state.path(""));
    let after = resolve_after(&service, &etc, &staged, keys.as_ref())?;
    let migration = Migration {
        source: &source,
        service: &service,
        user: &user,
        files: &files,
        kept: &kept,
        displaced: &etc.displaced(),
        keys: keys.as_ref(),
        after: &after,
    };
    terminal.line(changes::report(&migration)?);

    let (is_valid, findings) = validate(&service, &user, &etc, &staged, &after)?;
    let findings = findings.replace(&etc.path(""), &format!("{ETC}/"));
    let findings = findings.replace(&state.path(""), &format!("{STATE}/"));
    if !is_valid {
        terminal.line(findings);
        return Err("nothing was changed; fix these errors, and run this again".into());
    }

    if terminal.is_broken() || signals.read_signal().is_ok_and(|signal| signal.is_some()) {
        return Err("interrupted; nothing was changed".into());
    }
    if !is_check {
        let moved = staging::commit(&[state, etc])?;
        let ready = "Ready: systemctl enable --now fyrd".to_owned();
        terminal.line([copied, moved, vec![findings, ready]].concat().join("\n"));
    }
    Ok(())
}

/// Reports key settings inside other values. The service could not, because flags become a config file.
fn check_embedded_settings(terminal: &mut Terminal<'_>, options: &Options) -> Result<(), Problem> {
    for setting in &options.embedded_settings {
        let warning = if options.has_key() {
            setting.warning_with_key()
        } else if let Some(reason) = setting.error_without_key() {
            return Err(reason.into());
        } else {
            setting.warning_without_key()
        };
        if let Some(warning) = warning {
            terminal.help(&format!("{warning}\n"));
        }
    }
    Ok(())
}

/// Fails if the unit already runs Fyrd, and keeps its state in the default snapshot. Only that agent knows where it is.
fn refuse_default_snapshot(source: &Source) -> Result<(), Problem> {
    let options = &source.options;
    let Some(Unit { name, .. }) = source.unit.as_ref().filter(|unit| unit.runs_fyrd()) else {
        return Ok(());
    };

    // A configured path stays vacant until the agent restarts.
    let has_configured_snapshot =
        !options.snapshot_path.is_empty() && !snapshot::is_vacant(Path::new(&options.snapshot_path));
    if options.has_key() && options.wants_snapshot() && !has_configured_snapshot {
        return Err(format!(
            "{name} runs Fyrd, and may keep its state in the default snapshot, which this command cannot copy. Fix any \
             restart_warning in 'fyrd info', set snapshot_path to a new name in an existing directory that the unit can \
             write, restart the unit to move the state there, and run this again"
        )
        .into());
    }
    Ok(())
}

/// Fails if an agent is using the files, or if the migration would overwrite newer state.
fn check_state(source: &Source, service: &Unit, is_check: bool) -> Result<(), Problem> {
    if let Some(Unit { name, .. }) = source.unit.as_ref().filter(|unit| !is_check && unit.is_running()) {
        let advice = "stop it first, so that its snapshot is complete: systemctl disable --now";
        return Err(format!("{name} runs; {advice} {name}").into());
    }
    if service.is_running() {
        return Err("fyrd.service already runs".into());
    }
    // Serf's keys may have been retired since an earlier migration.
    let serf_state = [&source.options.snapshot_path, &source.options.keyring_file];
    let serf_state = serf_state
        .into_iter()
        .filter_map(|path| modified(Path::new(path)))
        .max();
    if Path::new(ETC).join(PATHS_FILE).exists() && modified(&Path::new(STATE).join("snapshot")) > serf_state {
        return Err(format!(
            "this host is already migrated, and {STATE} is newer than Serf's files; to replace it and its \
             keys anyway, delete {ETC}/{PATHS_FILE}"
        )
        .into());
    }
    Ok(())
}

/// The time at which a file, or the newest file below a directory, was modified.
fn modified(path: &Path) -> Option<SystemTime> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .filter_map(|entry| modified(&entry.path()))
            .max(),
        Err(_) => path.metadata().ok()?.modified().ok(),
    }
}

/// Blocks the signals that would leave staged keys behind, or stop a commit halfway. The result tells if one has
/// arrived.
fn defer_signals() -> nix::Result<SignalFd> {
    let signals = SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block()?;
    SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

/// The options for the state of an agent with the options `old`, in a directory whose path ends with a slash.
fn state_paths(old: &Options, directory: &str) -> Options {
    let path = |is_used: bool, name: &str| {
        if is_used {
            format!("{directory}{name}")
        } else {
            String::new()
        }
    };
    Options {
        keyring_file: path(old.has_key(), "keyring"),
        tags_file: path(!old.tags_file.is_empty(), "tags.json"),
        snapshot_path: path(true, "snapshot"),
        ..Options::default()
    }
}

/// Stages the keyring, the host key, the tags and the snapshot. Returns the keys, and a line for each copy.
fn stage_state(old: &Options, state: &mut Staging) -> Result<(Option<Keyring>, Vec<String>), Problem> {
    let mut copied = Vec::new();
    for (path, name, suffix) in [
        (&old.keyring_file, "keyring", ""),
        (&old.keyring_file, "keyring", ".host-key"),
        (&old.keyring_file, "keyring", ".known-hosts"),
        (&old.tags_file, "tags.json", ""),
        (&old.snapshot_path, "snapshot", ""),
    ] {
        let original = format!("{path}{suffix}");
        let name = format!("{name}{suffix}");
        if !path.is_empty() && Path::new(&original).exists() {
            state.copy(&original, &name)?;
            copied.push(format!("Copied {original} to {STATE}/{name}"));
        }
    }

    state.obsolete = vec!["tags.json".to_owned(), "snapshot".to_owned()];

    // Reading the keys cleans up the snapshot, which the old agent may still be using.
    let snapshot_path = state.path("snapshot");
    let stored = StoredKeyring::in_directory(Path::new(&snapshot_path));
    let keys = keyring_at_next_start(&Options {
        snapshot_path,
        ..old.clone()
    })?;
    if let Some(keys) = &keys
        && old.keyring_file.is_empty()
    {
        state.write("keyring", to_json(keys).as_bytes())?;
        stored.delete().map_err(error_at(STATE))?;
    }
    Ok((keys, copied))
}

/// Stages the configuration, with links to the operator's own files in [`ETC`]. Returns the names of those.
fn stage_config(source: &Source, files: &ConfigFiles, etc: &mut Staging) -> Result<Vec<String>, Problem> {
    let old = &source.options;
    let mut record =
        String::from("# Written by 'fyrd from-serf': Serf's paths, and the files that it created here.\n");
    let paths = [
        ("keyring_file", &old.keyring_file),
        ("tags_file", &old.tags_file),
        ("snapshot_path", &old.snapshot_path),
    ];
    for (key, path) in paths {
        let path = std::path::absolute(path).unwrap_or_default();
        record += &format!("{key}={}\n", shell_words::quote(&path.to_string_lossy()));
    }

    record.extend(
        files
            .contents
            .keys()
            .map(|name| format!("file={}\n", shell_words::quote(name))),
    );
    etc.write(MIGRATION_RECORD, record.as_bytes())?;
    for (name, content) in &files.contents {
        etc.write(name, content)?;
    }

    let earlier = earlier_files();
    let mut kept = Vec::new();
    for entry in fs::read_dir(ETC).map_err(error_at(ETC))?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // With `rpc_socket`, Serf's clients could not control the agent even as root, and scripts may rely on that.
        if name == "00-rpc.json" || earlier.contains(&name) {
            etc.obsolete.push(name);
        } else if name.ends_with(".json") && !files.contents.contains_key(&name) {
            std::os::unix::fs::symlink(entry.path(), etc.path(&name)).map_err(error_at(ETC))?;
            kept.push(name);
        }
    }

    kept.sort();
    Ok(kept)
}

/// The files in [`ETC`] that an earlier migration has written.
fn earlier_files() -> Vec<String> {
    let record = fs::read_to_string(Path::new(ETC).join(MIGRATION_RECORD)).unwrap_or_default();
    let words = shell_words::split(&record).unwrap_or_default();
    words
        .iter()
        .filter_map(|word| Some(word.strip_prefix("file=")?.to_owned()))
        .collect()
}

/// The options that `fyrd.service` would have with the staged files. Fails unless it would have the same keys.
fn resolve_after(
    service: &Unit,
    etc: &Staging,
    staged: &Options,
    keys: Option<&Keyring>,
) -> Result<Options, Problem> {
    let mut line = CommandLine::of(service)?;
    let path = line
        .paths
        .iter_mut()
        .find(|path| Path::new(path) == Path::new(ETC));
    *path.ok_or(format!(
        "fyrd.service does not have -config-dir={ETC}; see 'systemctl cat fyrd'"
    ))? = etc.path("");
    let (after, _) = line.resolve(&service.variables())?;

    let mut probe = Options {
        snapshot_path: String::new(),
        ..after.clone()
    };
    if probe.keyring_file == format!("{STATE}/keyring") && keys.is_some() {
        probe.keyring_file.clone_from(&staged.keyring_file);
    }

    let problem = format!(
        "fyrd.service would not use Serf's keys; remove the key settings from it and from your files in {ETC}"
    );
    match keyring_at_next_start(&probe) {
        Ok(found) if found.as_ref().map(to_json) == keys.map(to_json) => Ok(after),
        _ => Err(problem.into()),
    }
}

/// Runs `fyrd validate` on the staged files, with the binary, user and variables of the service. Returns whether they
/// are valid, and the output.
fn validate(
    service: &Unit,
    user: &User,
    etc: &Staging,
    staged: &Options,
    after: &Options,
) -> Result<(bool, String), Problem> {
    // systemd creates this directory only when the service starts.
    if changes::redacted_json(after).contains("/run/fyrd/") && !Path::new("/run/fyrd").exists() {
        staging::run("install", &["-d", "-o", "fyrd", "-g", "fyrd", "/run/fyrd"])?;
    }

    let paths = [
        ("config-dir", &etc.path("")),
        ("keyring-file", &staged.keyring_file),
        ("tags-file", &staged.tags_file),
        ("snapshot", &staged.snapshot_path),
    ];
    let paths = paths.into_iter().filter(|(_, path)| !path.is_empty());
    let output = Command::new(service.program())
        .arg("validate")
        .args(paths.map(|(flag, path)| format!("-{flag}={path}")))
        .env_clear()
        .env("PATH", SEARCH_PATH)
        .envs(service.variables())
        .current_dir(service.working_directory())
        .uid(user.uid.as_raw())
        .gid(user.gid.as_raw())
        .output()
        .map_err(error_at(service.program()))?;

    let text = [output.stdout, output.stderr].concat();
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&text).trim_end().to_owned(),
    ))
}
