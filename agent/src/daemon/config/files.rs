//! Reads the files of an agent's configuration: configuration files, directories, profiles, and the tags file.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use fyrd_core::serf::Tags;
use fyrd_core::swim::profile::Profile;
use fyrd_keys::Key;
use fyrd_keys::replace::{Access, replace_bytes};
use fyrd_keys::text::{self, Text};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::daemon::config::error::{JsonSource, describe_look_alike};
use crate::daemon::config::options::{ENCRYPTION_KEY_OPTIONS, Options, parse_key};
use crate::daemon::config::{decode, paths, seeds};
use crate::definition::quoted;
use crate::events::directory::is_hidden_or_backup;
use crate::go;
use crate::secret::Secret;
use crate::suggest::suggest;
use fyrd_runtime::problem::Problem;

/// The name of the configuration file that is generated for a new Windows service, with its RPC token.
pub const SERVICE_TOKEN_FILE: &str = "00-rpc.json";

/// Records which files and directories the options were read from, and what was noticed while reading them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sources {
    /// Notices and warnings about the files, such as a file that was skipped.
    pub notices: Vec<String>,
    /// The files that were read, in the order in which they were merged.
    pub files: Vec<String>,
    /// The last file that sets an encryption key, and the last one that sets `keyring_file`.
    key_setting_files: [Option<String>; 2],
    /// The configuration files that contain secrets.
    pub files_with_secrets: Vec<String>,
    /// The empty files that were skipped in configuration directories.
    empty_files: Vec<String>,
    /// A notice for each hidden file that was read. Errors include these notices, because the user may be
    /// unaware of the files.
    pub hidden_file_notices: Vec<String>,
    /// The configuration directories, each with whether it contains a configuration file that is not empty.
    directories: BTreeMap<String, bool>,
    /// True if an environment variable sets an option.
    has_env_options: bool,
    /// A message for each encryption key setting that is empty or misnamed. Empty if the agent has a key.
    pub ineffective_key_settings: Vec<String>,
    /// The tags files, which are not configuration even if they are in one of the directories.
    tags_files: Vec<PathBuf>,
}

impl Sources {
    /// Fails if no file or environment variable sets an option. A service cannot get a key from flags, so
    /// without any configuration it would gossip unencrypted on all interfaces.
    pub fn check_for_service(&self) -> Result<(), Problem> {
        let is_generated = |file: &String| Path::new(file).ends_with(SERVICE_TOKEN_FILE);
        if self.has_env_options || !self.files.iter().all(is_generated) {
            return Ok(());
        }
        Err(
            "Refusing to start the service without a configuration: no config file or FYRD_* variable sets \
             any option"
                .into(),
        )
    }

    /// Fails if a reload would lose options because a file or directory has become empty since `before`. That
    /// is usually an accident, caused by an editor, a full disk or an unfinished copy.
    pub fn check_not_emptied_since(&self, before: &Sources) -> Result<(), Problem> {
        if let Some(path) = self.empty_files.iter().find(|path| before.files.contains(*path)) {
            return Err(format!(
                "Error decoding '{path}': the file is now empty; delete it if you want to drop its settings"
            )
            .into());
        }
        let was_filled = |path: &str| before.directories.get(path) == Some(&true);
        match self
            .directories
            .iter()
            .find(|(path, filled)| !**filled && was_filled(path))
        {
            Some((path, _)) => Err(format!(
                "Error reading '{path}': the directory no longer contains any configuration; restart the \
                 agent if this is intended"
            )
            .into()),
            None => Ok(()),
        }
    }

    /// Reads a configuration file or a directory. On failure, the result has an error for each faulty file.
    fn read(&mut self, path: &str) -> Result<Options, Vec<Problem>> {
        let unread = |e: io::Error| vec![read_error(path, &e)];
        if fs::metadata(path).map_err(unread)?.is_dir() {
            self.read_directory(path)
        } else {
            read_config_file(path)
                .and_then(|content| self.decode(path, &content))
                .map_err(|mistake| vec![mistake])
        }
    }

    fn read_directory(&mut self, path: &str) -> Result<Options, Vec<Problem>> {
        let mut options = Options::default();
        let mut mistakes = Vec::new();
        let listed = files_in(path).map_err(|e| vec![read_error(path, &e)])?;
        if !listed.iter().any(|file| matches!(file, ConfigDirEntry::File(_))) {
            let line = format!("No .json files found in '{path}'");
            self.notices.push(line);
        }
        let mut filled = false;
        for file in listed {
            match file {
                ConfigDirEntry::Skipped(file, why) => self.notices.push(format!("Skipping '{file}': {why}")),
                ConfigDirEntry::File(file)
                    if fs::canonicalize(&file).is_ok_and(|file| self.tags_files.contains(&file)) => {}
                ConfigDirEntry::File(file) => {
                    let content = match read_config_file(&file) {
                        Ok(content) => content,
                        Err(mistake) => {
                            mistakes.push(mistake);
                            continue;
                        }
                    };
                    if content.as_str().trim().is_empty() {
                        self.notices.push(format!("Skipping '{file}': it is empty"));
                        self.empty_files.push(file);
                        continue;
                    }
                    filled = true;
                    match self.decode(&file, &content) {
                        Ok(said) => {
                            options.merge(said);
                            self.note_if_hidden(&file);
                        }
                        Err(mistake) => mistakes.push(mistake),
                    }
                }
            }
        }
        if !mistakes.is_empty() {
            return Err(mistakes);
        }
        self.directories.insert(path.to_owned(), filled);
        Ok(options)
    }

    fn note_if_hidden(&mut self, path: &str) {
        let name = Path::new(path).file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b".") {
            let line = format!("Reading hidden file '{path}'");
            self.notices.push(line.clone());
            self.hidden_file_notices.push(line);
        }
    }

    fn decode(&mut self, path: &str, content: &Text) -> Result<Options, Problem> {
        let source = JsonSource {
            path,
            text: content.as_str(),
        };
        let decoded = decode::decode_source(source);
        let options = decoded.map_err(|problem| problem.about(format!("Error decoding '{path}'")))?;
        if options.has_secrets() {
            warn_if_exposed(path);
            self.files_with_secrets.push(path.to_owned());
        }
        if !options.has_key()
            && let Ok(Value::Object(object)) = go::parse_first(source.text.as_bytes())
        {
            let empty = object
                .keys()
                .filter(|key| ENCRYPTION_KEY_OPTIONS.contains(&&*key.to_lowercase()));
            self.ineffective_key_settings
                .extend(empty.map(|key| format!("{key} in '{path}' is empty")));
        }
        let unread = source.trailing_text_warning();
        self.notices.extend(unread.map(|line| format!("Warning: {line}")));
        if let Some(damage) = content.damage() {
            self.notices.push(format!("Warning: '{path}': {damage}"));
        }
        for key in go::repeated_keys(source.text) {
            let line = format!("Warning: {key} appears more than once in '{path}'; the last value is used");
            self.notices.push(line);
        }
        for (file, is_set) in self.key_setting_files.iter_mut().zip(key_settings(&options)) {
            if is_set {
                *file = Some(path.to_owned());
            }
        }
        self.files.push(path.to_owned());
        Ok(options)
    }

    /// If both an encryption key and `keyring_file` are set, returns advice that names the source of each.
    fn key_conflict(&self, environment: &Options, flags: &Options) -> Option<String> {
        let [key, keyring] = [0, 1].map(|setting| {
            let sets = |options| key_settings(options)[setting];
            match &self.key_setting_files[setting] {
                _ if sets(flags) => Some("a flag".to_owned()),
                _ if sets(environment) => Some("an environment variable".to_owned()),
                file => file.as_ref().map(|path| format!("'{path}'")),
            }
        });
        Some(format!(
            "The key is set by {}, and keyring_file by {}. Remove one of them. To keep the keyring file, put the \
             cluster's current key into it, and remove encrypt_key or encrypt_key_file.",
            key?, keyring?
        ))
    }
}

/// Whether these options set an encryption key (directly or by file), and whether they set `keyring_file`.
fn key_settings(options: &Options) -> [bool; 2] {
    [
        !options.encrypt_key.is_empty() || !options.encrypt_key_file.is_empty(),
        !options.keyring_file.is_empty(),
    ]
}

/// Reads and merges the options of all sources, in this order: the defaults, the configuration files and
/// directories, the environment, and the flags. Later sources override earlier sources. If several files have
/// errors, the first file's error is returned, as in Serf.
pub fn read_options(paths: &[String], flags: &Options) -> Result<(Options, Sources), Problem> {
    let (options, sources, mistakes) = read_all(paths, env_var, flags);
    mistakes.into_iter().next().map_or(Ok((options, sources)), Err)
}

/// Like [`read_options`], but skips the sources that have errors, and returns all errors.
pub fn read_all(
    paths: &[String],
    variable: impl Fn(&str) -> Option<String>,
    flags: &Options,
) -> (Options, Sources, Vec<Problem>) {
    let mut options = Options::default();
    let mut sources = Sources::default();
    let mut mistakes = Vec::new();
    let environment = Options::from_environment(variable);
    let others = environment.iter().chain([flags]);
    let named = others.filter_map(|said| fs::canonicalize(&said.tags_file).ok());
    sources.tags_files = named
        .chain(paths.iter().flat_map(|path| tags_files_named_in(path)))
        .collect();
    let defaults = Options::defaults().map_err(|mistake| vec![mistake]);
    for read in std::iter::once(defaults).chain(paths.iter().map(|path| sources.read(path))) {
        match read {
            Ok(said) => options.merge(said),
            Err(more) => mistakes.extend(more),
        }
    }
    let environment = environment.map_err(|e| mistakes.push(e)).unwrap_or_default();
    sources
        .notices
        .extend(options.key_mismatch_warning(&environment, flags));
    sources.has_env_options = environment != Options::default();
    options.key_conflict = sources.key_conflict(&environment, flags);
    options.merge_env_and_flags(environment, flags);
    mistakes.extend(paths::clear_misplaced_keys(&mut options));
    sources.notices.extend(seeds::warnings(&options));
    sources.notices.extend(paths::warnings(&options));
    sources.ineffective_key_settings.extend(misnamed_key_variables());
    if options.has_key() {
        sources.ineffective_key_settings.clear();
    }
    (options, sources, mistakes)
}

/// The existing files that `tags_file` refers to in a configuration file or directory. A file that refers to
/// itself is left out, so that it is still read as configuration.
fn tags_files_named_in(path: &str) -> impl Iterator<Item = PathBuf> {
    let listed = files_in(path).unwrap_or_else(|_| vec![ConfigDirEntry::File(path.to_owned())]);
    listed.into_iter().filter_map(|listed| {
        let ConfigDirEntry::File(path) = listed else {
            return None;
        };
        // A pipe cannot be read twice.
        let file = fs::canonicalize(&path).ok().filter(|file| file.is_file())?;
        let said = decode::decode(read_config_file(&path).ok()?.as_str().as_bytes()).ok()?;
        fs::canonicalize(said.tags_file).ok().filter(|tags| *tags != file)
    })
}

/// A message for each environment variable that looks like an attempt to set an encryption key. The messages
/// apply only if the agent has no key, because then none of these variables has a valid name.
fn misnamed_key_variables() -> impl Iterator<Item = String> {
    let names = std::env::vars_os().map(|(name, _)| lossy_env_value(&name));
    let meant = names.filter(|name| name.starts_with("FYRD_ENCRYPT") || name.starts_with("FYRD_KEY"));
    meant.map(|name| {
        format!("{name} is ignored; use FYRD_ENCRYPT_KEY, FYRD_ENCRYPT_FILE or FYRD_KEYRING_FILE")
    })
}

/// The value of an environment variable, if it is set.
pub fn env_var(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| lossy_env_value(&value))
}

/// Converts the value of an environment variable, replacing invalid UTF-8. If such a variable were ignored
/// instead, an agent with a corrupt key would run without encryption.
pub fn lossy_env_value(value: &OsStr) -> String {
    value.to_string_lossy().into_owned()
}

/// An entry of a configuration directory.
enum ConfigDirEntry {
    File(String),
    /// An entry to skip, with the reason.
    Skipped(String, &'static str),
}

/// The configuration files in a directory, sorted by name.
fn files_in(path: &str) -> io::Result<Vec<ConfigDirEntry>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_read = name.ends_with(".json");
        // Notepad saves agent.json as agent.json.txt, which deserves a notice. Backups do not: up to version
        // 0.1.6, `fyrd from-serf` left them in this directory.
        let is_backup = is_hidden_or_backup(&name) || name.contains(".json.before-");
        let is_meant = name.to_lowercase().contains(".json") && !is_backup;
        if !is_read && !is_meant {
            continue;
        }
        // An error is ignored here, because reading the file reports it.
        let kind = fs::metadata(entry.path()).map(|metadata| metadata.file_type());
        let skipped = if kind.as_ref().is_ok_and(fs::FileType::is_dir) {
            continue;
        } else if !is_read {
            Some("its name does not end in .json")
        } else if name.starts_with(".#") || name.starts_with("._") {
            Some("it is an editor lock file or macOS metadata")
        } else if kind.is_ok_and(|kind| !kind.is_file()) {
            Some("it is not a regular file")
        } else {
            None
        };
        names.push((name, skipped));
    }
    names.sort();
    // Removes the `.` from the path of a directory such as `./`.
    let parts = |name: String| -> PathBuf {
        let path = Path::new(path).join(name);
        path.components()
            .filter(|part| *part != Component::CurDir)
            .collect()
    };
    let listed = names.into_iter().map(|(name, skipped)| {
        let path = parts(name).to_string_lossy().into_owned();
        match skipped {
            Some(why) => ConfigDirEntry::Skipped(path, why),
            None => ConfigDirEntry::File(path),
        }
    });
    Ok(listed.collect())
}

/// Reads a configuration file. The text is erased from memory on drop, because it may contain the encryption key.
fn read_config_file(path: &str) -> Result<Text, Problem> {
    let content = fs::read(path).map(Zeroizing::new);
    content
        .map(|content| Text::decode(&content))
        .map_err(|e| read_error(path, &e))
}

fn read_error(path: &str, error: &io::Error) -> Problem {
    format!("Error reading '{path}': {}", go::open_error(path, error)).into()
}

/// Reads a built-in timing profile, or a timing profile from a file.
pub fn read_profile(name: &str) -> Result<Profile, Problem> {
    if let Some(profile) = Profile::builtin(name) {
        return Ok(profile);
    }
    let is_path = name.ends_with(".toml") || name.contains(['/', std::path::MAIN_SEPARATOR]);
    if !is_path {
        return Err(
            format!("Unknown profile: {name} (use lan, wan, local, or the path of a .toml file)").into(),
        );
    }
    let text = text::read(Path::new(name))
        .map_err(|e| format!("profile '{name}' could not be read: {}", go::os_error(&e)))?;
    let (profile, missing) = Profile::parse_with_missing(name, &text).map_err(|error| {
        match (
            error.unknown_key().and_then(profile_key_hint),
            describe_look_alike(&text),
        ) {
            (Some(hint), _) => format!("{error}; {hint}"),
            (None, Some(cause)) => format!("{error} ({cause})"),
            (None, None) => error.to_string(),
        }
    })?;
    if !missing.is_empty() {
        tracing::info!(
            target: "agent",
            "Profile '{name}' does not set {}: using the values from lan (add base = \"lan\" to silence this \
             message)",
            missing.join(", ")
        );
    }
    Ok(profile)
}

/// A hint for an unknown key in a profile: it may be in the wrong table, or misspelt.
fn profile_key_hint(key: &str) -> Option<String> {
    let exists = |key: &str| Profile::keys().any(|known| known == key);
    if exists(&format!("serf.{key}")) {
        return Some("it belongs in the [serf] table: move it below a line that says [serf]".to_owned());
    }
    if key.strip_prefix("serf.").is_some_and(exists) {
        return Some("it is a top-level key: move it above the [serf] line".to_owned());
    }
    suggest(key, Profile::keys()).map(|meant| format!("did you mean {meant}?"))
}

/// Reads the encryption key from a file, which keeps it out of the process list and the configuration.
pub fn read_key_file(path: &str) -> Result<Secret, Problem> {
    const EXPECTED_CONTENT: &str = "one key from 'fyrd keygen'";
    let text = read_secret_file(path, "encryption key", EXPECTED_CONTENT)?;
    let entries = text.entries();
    let is_list = entries.first().is_some_and(|entry| entry.starts_with('['));
    let holds_several = entries.len() > 1 && entries.iter().all(|entry| Key::parse(entry).is_ok());
    if !is_list && !holds_several {
        // A key may be split over several lines.
        let key = Secret::new(entries.concat());
        if key.is_empty() {
            return Err(
                format!("Encryption key file '{path}' is empty; it must contain {EXPECTED_CONTENT}").into(),
            );
        }
        let invalid = |error| {
            let found = Key::describe_invalid(key.expose());
            Problem::from(error).about(format!("Invalid encryption key in '{path}' ({found})"))
        };
        return parse_key(&key).map_err(invalid).map(|_| key);
    }
    let ring = fyrd_keys::file::parse(text.as_str().as_bytes(), Path::new(path))
        .map_err(|error| Problem::from(error).with_causes(describe_invalid_key_in(path)))?;
    match ring.len() {
        1 => Ok(Secret::new(std::mem::take(&mut *ring.primary().to_text()))),
        several => Err(format!(
            "Encryption key file '{path}' contains {several} keys; it must contain one (use keyring_file for \
             several)"
        )
        .into()),
    }
}

/// Reads the file with the token for HTTP clients.
pub fn read_token(path: &str) -> Result<Zeroizing<String>, Problem> {
    const EXPECTED_CONTENT: &str = "one token of printable ASCII characters without spaces";
    let text = read_secret_file(path, "HTTP token", EXPECTED_CONTENT)?;
    match text.entries().as_slice() {
        [""] => Err(format!("HTTP token file '{path}' is empty; it must contain {EXPECTED_CONTENT}").into()),
        [token] if token.bytes().all(|byte| byte.is_ascii_graphic()) => {
            Ok(Zeroizing::new((*token).to_string()))
        }
        _ => Err(format!("HTTP token file '{path}' is invalid; it must contain {EXPECTED_CONTENT}").into()),
    }
}

/// Reads a file that contains only a secret. For errors, `what` names the secret and `expected` describes
/// valid content.
fn read_secret_file(path: &str, what: &str, expected: &str) -> Result<Text, Problem> {
    let content = fs::read(path)
        .map(Zeroizing::new)
        .map_err(|e| format!("Error reading {what} file '{path}': {}", go::open_error(path, &e)))?;
    let text = Text::decode(&content);
    let start = what[..1].to_uppercase() + &what[1..];
    if text.damage().is_some() {
        let size = content.len();
        return Err(format!(
            "{start} file '{path}' is not a text file ({size} bytes); it must contain {expected}"
        )
        .into());
    }
    if text.as_str().trim().is_empty() {
        return Err(format!("{start} file '{path}' is empty; it must contain {expected}").into());
    }
    warn_if_exposed(path);
    Ok(text)
}

/// Logs a warning if every user of this host can read a file with a key or a token.
pub fn warn_if_exposed(path: &str) {
    if let Some(warning) = exposed(path) {
        tracing::warn!(target: "agent", "{warning}");
    }
}

#[cfg(unix)]
pub use super::world_readable::exposed;

#[cfg(windows)]
pub use super::permissions::exposed;

/// Reads a tags file. `None` if the file does not exist.
pub fn read_tags(path: &str) -> Result<Option<Tags>, Problem> {
    let Some(content) = read_tags_text(path)? else {
        return Ok(None);
    };
    if let Some(warning) = tags_encoding_warning(path) {
        tracing::warn!(target: "agent", "{warning}");
    }
    decode_tags(&content).map(Some)
}

/// Explains how to fix an invalid tags file. Serf's error names neither the file nor the tag.
pub fn tags_file_advice(path: &str) -> Option<String> {
    let text = read_tags_text(path).ok()??;
    let source = JsonSource {
        path,
        text: text.as_str(),
    };
    if source.text.trim().is_empty() {
        return Some(format!(
            "'{path}' is empty; write {{}} to it for no tags, or delete it"
        ));
    }
    match serde_json::from_str(source.text) {
        Err(_) => source.explain_syntax_error(),
        Ok(Value::Null) => None,
        Ok(Value::Object(tags)) => {
            let (name, value) = tags
                .iter()
                .find(|(_, value)| !value.is_string() && !value.is_null())?;
            let about = format!("tag {} takes {}", go::quote(name), quoted(value));
            Some(source.message_at_key(&[name], &about))
        }
        Ok(_) => Some(format!(
            "'{path}' must contain a JSON object, such as {{\"role\": \"web\"}}"
        )),
    }
}

/// Advice about a keyring file that cannot be loaded, if there is any.
pub fn keyring_file_advice(path: &str) -> Option<String> {
    if path.is_empty() {
        return None;
    }
    if fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() == 0) {
        return Some(format!(
            "The keyring file {path} is empty. Copy it from a running member of the cluster."
        ));
    }
    let Err(error) = fs::File::open(path) else {
        return describe_invalid_key_in(path);
    };
    match error.kind() {
        io::ErrorKind::NotFound => Some(format!(
            "Create the keyring file {path} on the first host of the cluster, and copy it to the others. Its \
             content is [\"KEY\"], where KEY comes from 'fyrd keygen'."
        )),
        io::ErrorKind::PermissionDenied if cfg!(windows) => Some(format!(
            "Only the agent's account and administrators can read the keyring {path}. Use a console with \
             administrator rights."
        )),
        io::ErrorKind::PermissionDenied => Some(format!(
            "The keyring {path} must be owned by the user that runs the agent. For the packaged service, run \
             'chown fyrd:fyrd {path}'."
        )),
        _ => None,
    }
}

fn describe_invalid_key_in(path: &str) -> Option<String> {
    // A pipe cannot be read twice.
    let file = Some(Path::new(path)).filter(|file| file.is_file())?;
    fyrd_keys::file::describe_invalid(file).map(|found| format!("Invalid key in '{path}': {found}"))
}

/// A warning if a tags file has a legacy character encoding.
pub fn tags_encoding_warning(path: &str) -> Option<String> {
    let damage = read_tags_text(path).ok()??.damage()?;
    Some(format!(
        "Tags file {path}: {damage}; until then, the file is not updated"
    ))
}

fn read_tags_text(path: &str) -> Result<Option<Text>, Problem> {
    match fs::read(path) {
        Ok(content) => Ok(Some(Text::decode(&content))),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(format!("Failed to read tags file: {}", go::open_error(path, &e)).into()),
    }
}

fn decode_tags(text: &Text) -> Result<Tags, Problem> {
    let decoding = |problem: Problem| problem.about("Failed to decode tags file");
    let object = match go::parse_whole(text.as_str().as_bytes()).map_err(decoding)? {
        Value::Null => return Ok(Tags::new()),
        Value::Object(object) => object,
        other => return Err(decoding(unmarshal_error(&other, "map[string]string"))),
    };
    let mut tags = Tags::new();
    for (name, value) in object {
        match value {
            Value::String(text) => {
                tags.insert(name, text);
            }
            Value::Null => {
                tags.insert(name, String::new());
            }
            other => return Err(decoding(unmarshal_error(&other, "string"))),
        }
    }
    Ok(tags)
}

/// Replaces the tags file atomically. Fails if the new tags contain characters that could not be decoded
/// from the old file, because that file has the only intact copy.
pub fn write_tags(path: &str, tags: &Tags) -> Result<(), Problem> {
    let failed = |error: &io::Error| {
        let reason = go::open_error(path, error);
        Problem::from(format!(
            "Failed to write tags file: {reason}{}",
            crate::sandbox::hint(&reason)
        ))
    };
    let is_damaged = |text: &str| text.contains(char::REPLACEMENT_CHARACTER);
    if tags
        .iter()
        .any(|(name, value)| is_damaged(name) || is_damaged(value))
        && let Ok(Some(old)) = read_tags_text(path)
        && let Some(damage) = old.damage()
    {
        return Err(format!("Failed to write tags file: {path}: {damage}").into());
    }
    let text = go::json(tags).map_err(|error| failed(&error.into()))?;
    replace_bytes(Path::new(path), Access::Kept, text.as_bytes()).map_err(|error| failed(&error.source))
}

fn unmarshal_error(value: &Value, wanted: &str) -> Problem {
    let kind = go::json_kind(value);
    format!("json: cannot unmarshal {kind} into Go value of type {wanted}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path_of(directory: &tempfile::TempDir, name: &str) -> String {
        directory.path().join(name).to_string_lossy().into_owned()
    }

    #[test]
    fn a_key_file_must_contain_one_key() {
        const KEY: &str = "8PHy8/T19vf4+fr7/P3+/w==";
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let name = path.to_str().unwrap();
        assert!(
            read_key_file(name)
                .unwrap_err()
                .to_string()
                .ends_with("no such file or directory")
        );
        for (content, key) in [
            (format!("{KEY}\n").into_bytes(), Some(KEY)),
            (b" \n".to_vec(), None),
            (b"".to_vec(), None),
            (b"\xff".to_vec(), None),
            (b"\"\"".to_vec(), None),
            (b"AAAA".to_vec(), None),
            (format!("# of production\n\"{KEY}\"\n").into_bytes(), Some(KEY)),
            (format!("{}\n{}", &KEY[..2], &KEY[2..]).into_bytes(), Some(KEY)),
            (
                format!("\u{feff}{KEY}\r\n")
                    .encode_utf16()
                    .flat_map(u16::to_le_bytes)
                    .collect(),
                Some(KEY),
            ),
        ] {
            fs::write(&path, &content).unwrap();
            let read = read_key_file(name);
            assert_eq!(read.as_ref().ok().map(Secret::expose), key, "{content:?}");
            assert!(read.err().is_none_or(|error| error.to_string().contains(name)));
        }
    }

    #[test]
    fn a_key_file_may_be_a_keyring_of_one_key() {
        const KEYS: [&str; 2] = [
            "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=",
            "8PHy8/T19vf4+fr7/P3+/w==",
        ];
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "key");
        let read = |text: &str| {
            fs::write(&path, text).unwrap();
            read_key_file(&path).map(|key| key.expose().to_owned())
        };
        assert_eq!(read(&format!("[\"{}\"]", KEYS[0])).unwrap(), KEYS[0]);
        for several in [format!("[\"{}\",\n\"{}\"]", KEYS[0], KEYS[1]), KEYS.join("\n")] {
            let error = read(&several).unwrap_err().to_string();
            assert!(
                error.contains("contains 2 keys") && error.contains("keyring_file"),
                "{error}"
            );
        }
    }

    #[test]
    fn token_file_must_contain_exactly_one_printable_ascii_token() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "token");
        for (text, token) in [
            ("abc\n", Some("abc")),
            ("\"abc\"\r\n", Some("abc")),
            ("# for Prometheus\nabc", Some("abc")),
            ("#abc", Some("#abc")),
            ("a b", None),
            ("a\nb", None),
            ("\"\"", None),
            ("", None),
            ("ü", None),
        ] {
            fs::write(&path, text).unwrap();
            let read = read_token(&path);
            assert_eq!(read.as_ref().ok().map(|token| token.as_str()), token, "{text:?}");
        }
    }

    #[test]
    fn files_and_directories_are_merged_in_the_order_given() {
        let directory = tempfile::tempdir().unwrap();
        let sub = directory.path().join("conf");
        fs::create_dir_all(sub.join("not-read.json")).unwrap();
        fs::write(
            sub.join("20.json"),
            r#"{"node_name":"twenty","start_join":["b"]}"#,
        )
        .unwrap();
        fs::write(
            sub.join("10.json"),
            r#"{"node_name":"ten","bind":"ten","start_join":["a"]}"#,
        )
        .unwrap();
        fs::write(
            sub.join(".hidden.json"),
            r#"{"advertise":"hidden","node_name":"first"}"#,
        )
        .unwrap();
        fs::write(sub.join(".#20.json"), "an editor's lock").unwrap();
        fs::write(sub.join("._20.json"), "a Mac's attributes").unwrap();
        fs::write(sub.join("30.json"), " \n").unwrap();
        fs::write(sub.join("x.json.bak"), "not read").unwrap();
        let last = path_of(&directory, "last");
        fs::write(&last, r#"{"start_join":["c"],"node_name":"last"}"#).unwrap();
        let paths = [path_of(&directory, "conf"), last];
        let (options, sources) = read_options(&paths, &Options::default()).unwrap();
        assert_eq!(options.start_join, ["a", "b", "c"]);
        assert_eq!(
            (options.node_name.as_str(), options.bind.as_str()),
            ("last", "ten")
        );
        assert_eq!(options.advertise, "hidden");
        let remarks = sources
            .notices
            .iter()
            .map(|remark| remark.replace(&paths[0], "conf"));
        let expected = [
            "Skipping 'conf/.#20.json': it is an editor lock file or macOS metadata",
            "Skipping 'conf/._20.json': it is an editor lock file or macOS metadata",
            "Reading hidden file 'conf/.hidden.json'",
            "Skipping 'conf/30.json': it is empty",
        ];
        assert_eq!(
            remarks.collect::<Vec<_>>(),
            expected.map(|line| line.replace('/', std::path::MAIN_SEPARATOR_STR))
        );
    }

    #[test]
    fn directory_without_json_files_is_reported_with_its_skipped_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "");
        for name in ["agent.json.txt", "AGENT.JSON", "agent.json.bak", "ring"] {
            fs::write(directory.path().join(name), "{}").unwrap();
        }
        let read = || {
            read_options(std::slice::from_ref(&path), &Options::default())
                .unwrap()
                .1
        };
        let sources = read();
        let expected = [
            "No .json files found in",
            "AGENT.JSON': its name does not end in .json",
            "agent.json.txt': its name does not end in .json",
        ];
        assert_eq!(sources.notices.len(), expected.len(), "{:?}", sources.notices);
        for (remark, expected) in sources.notices.iter().zip(expected) {
            assert!(remark.contains(expected), "{remark}");
        }
        assert!(sources.check_for_service().is_err());
        let with_variables = Sources {
            has_env_options: true,
            ..sources
        };
        assert_eq!(with_variables.check_for_service(), Ok(()));
        fs::write(directory.path().join("a.json"), "{}").unwrap();
        assert_eq!(read().check_for_service(), Ok(()));
        assert_eq!(read().notices.len(), expected.len() - 1);
    }

    #[test]
    fn trailing_newline_in_an_environment_variable_is_ignored() {
        let read = |name: &str, text: &str| {
            let given = |asked: &str| (asked == name).then(|| lossy_env_value(text.as_ref()));
            Options::from_environment(given).unwrap()
        };
        assert_eq!(read("FYRD_NODE", "web-1\r\n").node_name, "web-1");
        assert_eq!(read("FYRD_TAG", "dcs=eu,us\n").tags["dcs"], "eu,us");
        assert_eq!(read("FYRD_TAG", "role=web,dc=eu").tags.len(), 2);
        assert_eq!(read("FYRD_TAG", "\n"), Options::default());
    }

    #[test]
    fn a_reload_refuses_files_that_have_become_empty() {
        let directory = tempfile::tempdir().unwrap();
        let (path, file) = (path_of(&directory, "conf"), path_of(&directory, "conf/a.json"));
        fs::create_dir(&path).unwrap();
        let read = || {
            read_options(std::slice::from_ref(&path), &Options::default())
                .unwrap()
                .1
        };
        let bare = read();
        fs::write(&file, "").unwrap();
        let empty = read();
        fs::write(&file, "{}").unwrap();
        let full = read();
        for (before, now) in [
            (&bare, &full),
            (&bare, &empty),
            (&empty, &bare),
            (&full, &full),
            (&bare, &bare),
        ] {
            assert_eq!(now.check_not_emptied_since(before), Ok(()));
        }
        let refused = |now: &Sources| now.check_not_emptied_since(&full).unwrap_err().to_string();
        assert!(refused(&empty).contains("a.json': the file is now empty"));
        assert!(refused(&bare).contains("conf': the directory no longer contains any configuration"));
    }

    #[test]
    fn errors_name_the_unreadable_or_malformed_file() {
        let directory = tempfile::tempdir().unwrap();
        let missing = path_of(&directory, "missing.json");
        assert_eq!(
            read_options(std::slice::from_ref(&missing), &Options::default())
                .unwrap_err()
                .to_string(),
            format!("Error reading '{missing}': open {missing}: no such file or directory")
        );
        let broken = path_of(&directory, "broken.json");
        fs::write(&broken, "{").unwrap();
        assert_eq!(
            read_options(&[path_of(&directory, "./")], &Options::default())
                .unwrap_err()
                .to_string(),
            format!(
                "Error decoding '{broken}': unexpected EOF: EOF while parsing an object at line 1 column 1"
            )
        );
    }

    #[test]
    fn profiles_are_found_by_name_or_path() {
        let directory = tempfile::tempdir().unwrap();
        let own = path_of(&directory, "own.toml");
        fs::write(&own, "base = 'local'\ngossip_nodes = 5").unwrap();
        assert_eq!(read_profile(&own).unwrap().gossip_nodes, 5);
        assert_eq!(read_profile("wan").unwrap().gossip_nodes, 4);
        for (text, expected) in [
            (
                "gosip_nodes = 5",
                "unknown key: gosip_nodes; did you mean gossip_nodes?",
            ),
            (
                "probe_interval = “1s”",
                "(line 1: “ is a curly quote; type \" instead)",
            ),
            (
                "reap_interval = \"1s\"",
                "reap_interval; it belongs in the [serf] table",
            ),
            (
                "[serf]\ngossip_nodes = 3",
                "serf.gossip_nodes; it is a top-level key",
            ),
            ("# nothing\n", "it has no settings; name a base profile"),
        ] {
            fs::write(&own, text).unwrap();
            let error = read_profile(&own).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(
            read_profile("LAN")
                .unwrap_err()
                .to_string()
                .starts_with("Unknown profile: LAN (use lan, wan, local")
        );
        let missing = path_of(&directory, "missing.toml");
        assert_eq!(
            read_profile(&missing).unwrap_err().to_string(),
            format!("profile '{missing}' could not be read: no such file or directory")
        );
    }

    #[test]
    fn tags_file_is_written_in_serf_format_and_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "tags.json");
        assert_eq!(read_tags(&path), Ok(None));
        let tags = Tags::from([
            ("role".to_string(), "a<b>&".to_string()),
            ("dc".to_string(), String::new()),
        ]);
        write_tags(&path, &tags).unwrap();
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "{\n  \"dc\": \"\",\n  \"role\": \"a\\u003cb\\u003e\\u0026\"\n}"
        );
        assert_eq!(read_tags(&path), Ok(Some(tags)));
        fs::write(&path, "\u{feff}{\"role\": \"web\"}\r\n").unwrap();
        let edited = Tags::from([("role".to_string(), "web".to_string())]);
        assert_eq!(read_tags(&path), Ok(Some(edited)));
        write_tags(&path, &Tags::new()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "{}");
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        // A failure leaves no file behind.
        let folder = path_of(&directory, "folder");
        fs::create_dir(&folder).unwrap();
        assert!(write_tags(&folder, &Tags::new()).is_err());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
        let nowhere = path_of(&directory, "none/tags.json");
        assert_eq!(
            write_tags(&nowhere, &Tags::new()).unwrap_err().to_string(),
            format!("Failed to write tags file: open {nowhere}: no such file or directory")
        );
    }

    #[test]
    fn an_invalid_tags_file_gets_a_hint_and_a_valid_one_does_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "tags.json");
        assert_eq!(tags_file_advice(&path), None);
        for (content, expected) in [
            ("\n", Some("' is empty; write {} to it")),
            (
                "{\"a\": \"b\",\n\"port\": 8080}",
                Some("', line 2: tag \"port\" takes a quoted string: \"8080\""),
            ),
            ("8080", Some("' must contain a JSON object")),
            ("null", None),
            ("{\"a\": \"b\", \"c\": null}", None),
        ] {
            fs::write(&path, content).unwrap();
            let cause = tags_file_advice(&path);
            assert_eq!(cause.is_some(), read_tags(&path).is_err(), "{content}");
            assert_eq!(cause.is_some(), expected.is_some(), "{content}");
            let cause = cause.unwrap_or_default();
            assert!(cause.contains(expected.unwrap_or_default()), "{cause}");
        }
    }

    #[test]
    fn invalid_tags_files_get_the_same_error_messages_as_in_serf() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "tags.json");
        #[rustfmt::skip]
        let table = [
            ("[]", "json: cannot unmarshal array into Go value of type map[string]string"),
            ("{\"a\":1}", "json: cannot unmarshal number into Go value of type string"),
            ("x", "invalid character 'x' looking for beginning of value: expected value at line 1 column 1"),
            ("", "unexpected end of JSON input"),
            ("{\"a\":\"b\"}x",
             "invalid character 'x' after top-level value: trailing characters at line 1 column 10"),
        ];
        for (content, expected) in table {
            fs::write(&path, content).unwrap();
            assert_eq!(
                read_tags(&path).unwrap_err().to_string(),
                format!("Failed to decode tags file: {expected}")
            );
        }
        let folder = directory.path().to_string_lossy().into_owned();
        assert_eq!(
            read_tags(&folder).unwrap_err().to_string(),
            format!("Failed to read tags file: read {folder}: is a directory")
        );
    }
}
