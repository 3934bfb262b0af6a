//! Converts Serf's configuration files and flags to the files of `/etc/fyrd`.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use fyrd_keys::text::Text;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::source::Source;
use crate::daemon::config::encode::encode;
use crate::daemon::config::json;
use crate::daemon::config::options::{ENCRYPTION_KEY_OPTIONS, Options};
use crate::go;
use fyrd_runtime::problem::Problem;

/// The package's file, which sets only `keyring_file`.
const PACKAGE_FILE: &str = "agent.json";
/// The file that a new host does not copy (docs/production.md#add-a-host).
pub const HOST_FILE: &str = "host.json";
const FLAGS_FILE: &str = "zz-flags.json";
/// The file with the paths of the state. It also marks a host as migrated.
pub const PATHS_FILE: &str = "zz-fyrd.json";

/// The new files.
pub struct ConfigFiles {
    /// The content for each name.
    pub contents: BTreeMap<String, Zeroizing<Vec<u8>>>,
    /// The path of each original that gets another name, and that name.
    pub renamed: Vec<(String, String)>,
    /// The keys in [`HOST_FILE`].
    pub host_keys: Vec<String>,
}

/// Converts the configuration. `moved` has the new paths of the state. Each setting that moves to a file of its own is
/// removed from the copies, so that the order of those files does not matter.
pub fn convert(source: &Source, moved: &Options) -> Result<ConfigFiles, Problem> {
    let mut host_settings = encode(&source.options);
    let defaults = encode(&Options::defaults()?);
    host_settings.retain(|key, value| is_host_specific(key, value) && defaults.get(key) != Some(value));
    let host_keys: Vec<String> = host_settings.keys().cloned().collect();

    let is_kept = |key: &String, _: &mut Value| {
        let key = key.to_lowercase();
        let is_state =
            ENCRYPTION_KEY_OPTIONS.contains(&&*key) || ["tags_file", "snapshot_path"].contains(&&*key);
        !is_state && !host_keys.contains(&key)
    };

    let names = names(&source.files, moved.has_key());
    let mut contents = BTreeMap::new();
    let mut renamed = Vec::new();
    for (path, name) in source.files.iter().zip(names) {
        let content = Zeroizing::new(fs::read(path).map_err(|error| go::open_error(path, &error))?);
        let text = Text::decode(&content).map_err(|error| format!("{path}: {error}"))?;
        let mut errors = json::Errors::default();
        let original = json::into_map(json::parse_object(text.as_str(), &mut errors));
        errors.into_result().map_err(|problem| problem.about(path))?;
        let mut copy = original.clone();
        copy.retain(is_kept);
        if name == HOST_FILE {
            copy.append(&mut host_settings);
        }
        if name != default_copy_name(path) {
            renamed.push((path.clone(), name.clone()));
        }
        contents.insert(
            name,
            if copy == original {
                content
            } else {
                format_json(copy)
            },
        );
    }

    let mut flags = encode(&source.flags);
    flags.retain(is_kept);
    let mut paths = encode(moved);
    let keyring = paths.remove_entry("keyring_file");
    for (name, object) in [
        (FLAGS_FILE, flags),
        (HOST_FILE, host_settings),
        (PATHS_FILE, paths),
    ] {
        if !object.is_empty() {
            contents.insert(name.to_owned(), format_json(object));
        }
    }

    // An unencrypted host needs the file too: otherwise a restore or an upgrade of the rpm brings back the package's.
    let package_file = contents.entry(PACKAGE_FILE.to_owned());
    package_file.or_insert_with(|| format_json(Map::from_iter(keyring)));
    Ok(ConfigFiles {
        contents,
        renamed,
        host_keys,
    })
}

/// The name of a file's copy, unless it has to be renamed.
fn default_copy_name(path: &str) -> String {
    let name = Path::new(path).file_name().unwrap_or_default().to_string_lossy();
    format!("{}.json", name.trim_suffix(".json"))
}

/// Names for the copies that sort in the order of `files`, and before the flags.
fn names(files: &[String], is_encrypted: bool) -> Vec<String> {
    let free_name = |path: &String| match default_copy_name(path) {
        name if is_encrypted && name == PACKAGE_FILE => "agent.serf.json".to_owned(),
        name => name,
    };
    let names: Vec<String> = files.iter().map(free_name).collect();
    let all = names.iter().map(String::as_str).chain([FLAGS_FILE]);
    if all.is_sorted_by(|a, b| a < b) {
        return names;
    }
    let numbered =
        |(index, path): (usize, &String)| format!("serf-{:03}-{}", index + 1, default_copy_name(path));
    files.iter().enumerate().map(numbered).collect()
}

/// True if this setting may be wrong on another host.
fn is_host_specific(key: &str, value: &Value) -> bool {
    let address = value.as_str().and_then(|text| text.parse::<SocketAddr>().ok());
    match key {
        "node_name" | "bind" | "advertise" | "advertise_site" | "tags" | "role" => true,
        "rpc_addr" | "http_addr" | "dns_addr" => {
            address.is_some_and(|address| !address.ip().is_loopback() && !address.ip().is_unspecified())
        }
        _ => false,
    }
}

/// JSON in the layout of the package's files.
fn format_json(object: Map<String, Value>) -> Zeroizing<Vec<u8>> {
    let text = Zeroizing::new(format!("{:#}", json!(object)));
    let indent = |line: &str| line.len() - line.trim_start().len();
    let lines = text.lines().flat_map(|line| [&line[..indent(line)], line, "\n"]);
    Zeroizing::new(lines.flat_map(str::bytes).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_keep_their_names_unless_the_merge_order_would_change() {
        for (files, is_encrypted, expected) in [
            (
                "d/a.json d/agent.json d/b.json",
                false,
                "a.json agent.json b.json",
            ),
            (
                "d/a.json d/agent.json d/b.json",
                true,
                "a.json agent.serf.json b.json",
            ),
            ("serf.conf", true, "serf.conf.json"),
            (
                "agent.json agent.local.json",
                true,
                "serf-001-agent.json serf-002-agent.local.json",
            ),
            ("d/a.json e/a.json", false, "serf-001-a.json serf-002-a.json"),
            ("b.json a.json", false, "serf-001-b.json serf-002-a.json"),
            ("zzz.json", false, "serf-001-zzz.json"),
        ] {
            let files: Vec<String> = files.split(' ').map(str::to_owned).collect();
            assert_eq!(names(&files, is_encrypted).join(" "), expected);
        }
    }

    #[test]
    fn the_config_generated_for_an_encrypted_host_equals_the_packaged_agent_json() {
        let keyring = Map::from_iter([("keyring_file".to_owned(), json!("/var/lib/fyrd/keyring"))]);
        let packaged = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/agent.json")).unwrap();
        assert_eq!(*format_json(keyring), packaged);
    }
}
