//! Reads configuration files and directories, and merges their options with the environment and the flags.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use fyrd_keys::text::Text;
use fyrd_runtime::problem::Problem;

use crate::daemon::config::decode::{Decoded, decode_text};
use crate::daemon::config::options::{EmbeddedSetting, Options};
use crate::daemon::config::secret_files::warn_if_exposed;
use crate::daemon::config::variables::{IgnoredKeyVariable, env_var};
use crate::daemon::config::{paths, seeds};
use crate::events::directory::is_hidden_or_backup;
use crate::go;
use crate::unreadable;

/// The name of the configuration file that is generated for a new Windows service, with its RPC token.
pub(crate) const SERVICE_TOKEN_FILE: &str = "00-rpc.json";

/// Records which files and directories the options were read from, and what was noticed while reading them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConfigSources {
    /// Notices and warnings about the files, such as a file that was skipped.
    pub notices: Vec<String>,
    /// The files that were read, in the order in which they were merged.
    pub files: Vec<String>,
    /// The last file that sets an encryption key, and the last one that sets `keyring_file`.
    key_setting_files: [Option<String>; 2],
    /// The configuration files that contain secrets.
    pub files_with_secrets: Vec<String>,
    /// A notice for each hidden file that was read. Errors include these notices, because the user may be
    /// unaware of the files.
    pub hidden_file_notices: Vec<String>,
    /// The configuration directories, each with whether it contains a configuration file.
    directories: BTreeMap<String, bool>,
    /// True if an environment variable sets an option.
    has_env_options: bool,
    /// A message for each encryption key setting that is empty or misnamed. Empty if the agent has a key.
    pub ineffective_key_settings: Vec<String>,
}

impl ConfigSources {
    /// Fails if no file or environment variable sets an option. A service cannot get a key from flags, so
    /// without any configuration it would gossip unencrypted on all interfaces.
    pub(crate) fn require_service_config(&self) -> Result<(), Problem> {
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

    /// Fails if a reload would lose options because a directory has become empty since `before`. That is usually an
    /// accident, caused by an unfinished copy.
    pub(crate) fn check_not_emptied_since(&self, before: &ConfigSources) -> Result<(), Problem> {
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

    /// Reads a configuration file, or the files of a directory.
    fn read<'a>(&mut self, path: &'a str) -> Vec<ConfigFile<'a>> {
        if !Path::new(path).is_dir() {
            return vec![ConfigFile::read(path.to_owned(), None)];
        }
        let listed = match list_config_dir(path) {
            Ok(listed) => listed,
            Err(error) => {
                return vec![ConfigFile {
                    path: path.to_owned(),
                    directory: None,
                    content: Err(read_error(path, &error)),
                }];
            }
        };
        if !listed.iter().any(|file| matches!(file, ConfigDirEntry::File(_))) {
            let line = format!("No .json files found in '{path}'");
            self.notices.push(line);
        }

        self.directories.insert(path.to_owned(), false);
        let mut files = Vec::new();
        for entry in listed {
            match entry {
                ConfigDirEntry::Skipped(file, why) => self.notices.push(format!("Skipping '{file}': {why}")),
                ConfigDirEntry::File(file) => files.push(ConfigFile::read(file, Some(path))),
            }
        }
        files
    }

    fn note_if_hidden(&mut self, path: &str) {
        let name = Path::new(path).file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b".") {
            let line = format!("Reading hidden file '{path}'");
            self.notices.push(line.clone());
            self.hidden_file_notices.push(line);
        }
    }

    /// Records what a file contributes, and returns its options.
    fn accept(&mut self, file: ConfigFile<'_>) -> Result<Options, Problem> {
        let path = file.path.as_str();
        let Decoded {
            mut options,
            key_options,
        } = file.content?;
        if let Some(directory) = file.directory {
            self.directories.insert(directory.to_owned(), true);
            self.note_if_hidden(path);
        }

        // A misplaced brace turns options into tags. Like all keys of a file, they may have capitals.
        let file = format!("'{path}'");
        let as_setting =
            |(name, value): (&String, &String)| EmbeddedSetting::in_tag(&file, &name.to_lowercase(), value);
        options.embedded_settings = options.tags.iter().filter_map(as_setting).collect();

        if options.has_secrets() {
            warn_if_exposed(path);
            self.files_with_secrets.push(path.to_owned());
        }
        if !options.has_key() {
            let empty = key_options
                .iter()
                .map(|key| format!("{key} in '{path}' is empty"));
            self.ineffective_key_settings.extend(empty);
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
    fn key_conflict_advice(&self, environment: &Options, flags: &Options) -> Option<String> {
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
pub(crate) fn read_options(paths: &[String], flags: &Options) -> Result<(Options, ConfigSources), Problem> {
    let (options, sources, errors) = read_collecting_errors(paths, env_var, flags);
    errors.into_iter().next().map_or(Ok((options, sources)), Err)
}

/// Like [`read_options`], but skips the sources that have errors, and returns all errors.
pub(crate) fn read_collecting_errors(
    paths: &[String],
    variable: impl Fn(&str) -> Option<String>,
    flags: &Options,
) -> (Options, ConfigSources, Vec<Problem>) {
    let mut options = Options::default();
    let mut sources = ConfigSources::default();
    let mut errors = Vec::new();

    let environment = Options::from_environment(variable);
    let mut files: Vec<ConfigFile<'_>> = paths.iter().flat_map(|path| sources.read(path)).collect();
    remove_tags_files(&mut files, environment.iter().chain([flags]));

    let of_files = files.into_iter().map(|file| sources.accept(file));
    for read in std::iter::once(Options::defaults()).chain(of_files) {
        match read {
            Ok(source_options) => options.merge(source_options),
            Err(error) => errors.push(error),
        }
    }

    let environment = environment.map_err(|e| errors.push(e)).unwrap_or_default();
    sources
        .notices
        .extend(options.key_mismatch_warning(&environment, flags));
    sources.has_env_options = environment != Options::default();
    options.key_conflict = sources.key_conflict_advice(&environment, flags);
    options.merge_env_and_flags(environment, flags);

    // A key flag inside a config path explains why that path cannot be read, so its error comes first.
    if !errors.is_empty() && !options.has_key() {
        let mut in_paths = options
            .embedded_settings
            .iter()
            .filter(|setting| setting.is_in_config_path());
        if let Some(reason) = in_paths.find_map(EmbeddedSetting::error_without_key) {
            errors.insert(0, reason.into());
        }
    }

    errors.extend(paths::clear_misplaced_keys(&mut options));
    sources.notices.extend(seeds::warnings(&options));
    sources
        .notices
        .extend(paths::control_character_warnings(&options));
    for variable in IgnoredKeyVariable::find_all() {
        sources.ineffective_key_settings.push(variable.describe());
        if variable.is_meant_as_key {
            let refusal = format!("The agent would run without encryption: {}", variable.describe());
            options.ignored_key_variable.get_or_insert(refusal);
        }
    }
    if options.has_key() {
        sources.ineffective_key_settings.clear();
    }
    (options, sources, errors)
}

/// A configuration file that has been read.
struct ConfigFile<'a> {
    path: String,
    /// The configuration directory in which it was found.
    directory: Option<&'a str>,
    content: Result<Decoded, Problem>,
}

impl ConfigFile<'_> {
    fn read(path: String, directory: Option<&str>) -> ConfigFile<'_> {
        let text = Text::read(&path).map_err(|error| read_error(&path, &error));
        let about = |problem: Problem| problem.about(format!("Error decoding '{path}'"));
        let content = text.and_then(|text| decode_text(text.as_str()).map_err(about));
        ConfigFile {
            path,
            directory,
            content,
        }
    }
}

/// Removes the files of configuration directories that one of them, or one of the `others`, names as `tags_file`. A
/// file that names itself stays.
fn remove_tags_files<'a>(files: &mut Vec<ConfigFile<'_>>, others: impl Iterator<Item = &'a Options>) {
    let real = |path: &str| fs::canonicalize(path).ok();
    let in_files = files.iter().filter_map(|file| {
        let tags_file = real(&file.content.as_ref().ok()?.options.tags_file)?;
        (Some(&tags_file) != real(&file.path).as_ref()).then_some(tags_file)
    });
    let in_others = others.filter_map(|options| real(&options.tags_file));
    let tags_files: Vec<PathBuf> = in_files.chain(in_others).collect();
    files.retain(|file| {
        file.directory.is_none() || real(&file.path).is_none_or(|path| !tags_files.contains(&path))
    });
}

/// An entry of a configuration directory.
enum ConfigDirEntry {
    File(String),
    /// An entry to skip, with the reason.
    Skipped(String, &'static str),
}

/// The configuration files in a directory, sorted by name.
fn list_config_dir(path: &str) -> io::Result<Vec<ConfigDirEntry>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_read = name.ends_with(".json");
        // Notepad saves agent.json as agent.json.txt, which deserves a notice. Backups do not.
        let is_meant = name.to_lowercase().contains(".json") && !is_hidden_or_backup(&name);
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

fn read_error(path: &str, error: &io::Error) -> Problem {
    let message = format!("Error reading '{path}': {}", go::open_error(path, error));
    Problem::from(message).with_causes(unreadable::advice(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::config::testing::path_of;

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

        assert!(sources.require_service_config().is_err());
        let with_variables = ConfigSources {
            has_env_options: true,
            ..sources
        };
        assert_eq!(with_variables.require_service_config(), Ok(()));

        fs::write(directory.path().join("a.json"), "{}").unwrap();
        assert_eq!(read().require_service_config(), Ok(()));
        assert_eq!(read().notices.len(), expected.len() - 1);
    }

    #[test]
    fn a_reload_refuses_a_directory_that_has_become_empty() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(&directory, "conf");
        let file = path_of(&directory, "conf/a.json");
        fs::create_dir(&path).unwrap();
        let read = || {
            read_options(std::slice::from_ref(&path), &Options::default())
                .unwrap()
                .1
        };

        let bare = read();
        fs::write(&file, "{}").unwrap();
        let full = read();

        for (before, now) in [(&bare, &full), (&full, &full), (&bare, &bare)] {
            assert_eq!(now.check_not_emptied_since(before), Ok(()));
        }

        let refused = |now: &ConfigSources| now.check_not_emptied_since(&full).unwrap_err().to_string();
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
            format!("Error decoding '{broken}': line 1: invalid JSON: EOF while parsing an object")
        );
    }
}
