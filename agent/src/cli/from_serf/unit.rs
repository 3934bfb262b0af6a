//! Reads systemd units. D-Bus keeps the boundaries of their arguments, which `systemctl show` loses.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::unistd::User;
use regex::Regex;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::cli::systemd::UNIT_DIRECTORIES;
use crate::go;
use fyrd_runtime::problem::Problem;

/// The advice for a host on which no systemd unit runs Serf directly.
pub const OTHER_SUPERVISORS: &str =
    "If Serf runs under SysV init, supervisord or in a container, see moving-from-serf.md#without-systemd";

/// The `PATH` of a service that sets none.
pub const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A service, as systemd has loaded it.
pub struct Unit {
    pub name: String,
    properties: Value,
}

impl Unit {
    /// `None` if there is no such unit, or if it is masked.
    pub fn load(name: &str) -> Result<Option<Unit>, Problem> {
        let name = format!("{}.service", name.trim_end_matches(".service"));
        if is_template(&name) {
            let instance = name.replace('@', "@INSTANCE");
            return Err(
                format!("{name} is a template; name the instance to migrate with -unit={instance}").into(),
            );
        }
        let manager = "org.freedesktop.systemd1.Manager";
        let path = call("/org/freedesktop/systemd1", manager, "LoadUnit", &name)?;
        let path = path.as_str().unwrap_or_default();
        let properties = call(path, "org.freedesktop.DBus.Properties", "GetAll", "")?;
        let unit = Unit { name, properties };
        Ok((unit.text("LoadState") == "loaded").then_some(unit))
    }

    pub fn property(&self, name: &str) -> &Value {
        &self.properties[name]["data"]
    }

    pub fn text(&self, name: &str) -> &str {
        self.property(name).as_str().unwrap_or_default()
    }

    pub fn is_running(&self) -> bool {
        !["inactive", "failed"].contains(&self.text("ActiveState"))
    }

    pub fn program(&self) -> &str {
        self.property("ExecStart")[0][0].as_str().unwrap_or_default()
    }

    /// Opens the program. systemd looks for one without a directory in [`SEARCH_PATH`].
    fn open_program(&self) -> Option<fs::File> {
        let candidates = SEARCH_PATH
            .split(':')
            .map(|directory| Path::new(directory).join(self.program()));
        candidates.flat_map(fs::File::open).next()
    }

    /// True if the program is Fyrd, under whatever name. It is read, not run, because it may belong to another user than root.
    pub fn runs_fyrd(&self) -> bool {
        let own_variable = regex::bytes::Regex::new("FYRD_RPC_ADDR").expect("a constant pattern");
        let mut binary = Vec::new();
        let is_read = self
            .open_program()
            .is_some_and(|mut file| file.read_to_end(&mut binary).is_ok());
        is_read && own_variable.is_match(&binary)
    }

    /// True if the unit starts a script or a supervisor, which hides the agent's flags.
    pub fn has_wrapper(&self) -> bool {
        let mut start = [0; 2];
        let is_read = self
            .open_program()
            .is_some_and(|mut file| file.read_exact(&mut start).is_ok());
        self.property("ExecStart")[0][1][1] != "agent" || is_read && start == *b"#!"
    }

    /// The loaded units that start or require this one, even after `systemctl disable` has removed its links.
    pub fn dependents(&self) -> BTreeSet<&str> {
        let is_linked = |other: &str| {
            let link = |kind| format!("/etc/systemd/system/{other}.{kind}/{}", self.text("Id"));
            ["wants", "requires"]
                .map(link)
                .iter()
                .any(|link| Path::new(link).is_symlink())
        };
        let all = REVERSE_DEPENDENCIES
            .iter()
            .flat_map(|name| strings(self.property(name)));
        all.filter(|other| !is_linked(other)).collect()
    }

    /// The arguments after `agent`. Any of them may be a key, so errors quote none.
    pub fn agent_arguments(&self) -> Result<Vec<OsString>, Problem> {
        let name = &self.name;
        let words: Vec<&str> = strings(&self.property("ExecStart")[0][1]).collect();
        if self.has_wrapper() {
            return Err(format!(
                "cannot convert the wrapper command of {name}: move its settings to a config file, make \
                 ExecStart= run 'serf agent' directly, and run this again. {OTHER_SUPERVISORS}"
            )
            .into());
        }

        let is_literal = strings(&self.property("ExecStartEx")[0][2]).any(|flag| flag == "no-env-expand");
        let expand = |word: &&str| {
            if is_literal {
                Some(word.into())
            } else {
                without_variables(word).map(OsString::from)
            }
        };
        let words: Option<Vec<OsString>> = words[2..].iter().map(expand).collect();
        let advice = "move the setting to a file in its -config-dir, and run this again";
        words.ok_or_else(|| format!("cannot convert a variable in the command of {name}: {advice}").into())
    }

    /// The variables that affect how the agent reads and checks its configuration: `FYRD_...` and `PATH`.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let files = self.property("EnvironmentFiles").as_array().into_iter().flatten();
        let files: Vec<_> = files.filter_map(|file| read_text(file[0].as_str()?)).collect();
        let lines = strings(self.property("Environment")).chain(files.iter().flat_map(|text| text.lines()));
        let variables = lines.filter_map(|line| line.split_once('='));
        variables
            .map(|(name, value)| (name.trim(), value.trim().trim_matches(['"', '\''])))
            .filter(|(name, _)| name.starts_with("FYRD_") || *name == "PATH")
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    /// The directory to which the unit's relative paths refer.
    pub fn working_directory(&self) -> PathBuf {
        let user = Some(self.text("User")).filter(|user| !user.is_empty());
        let home = || Some(User::from_name(user.unwrap_or("root")).ok()??.dir);
        let directory = match self.text("WorkingDirectory").trim_start_matches('!') {
            "~" => home(),
            path => Some(path.into()),
        };
        directory.filter(|path| path.is_dir()).unwrap_or("/".into())
    }

    /// The directives of the unit file and its drop-ins: the file, the name and the value.
    pub fn directives(&self) -> Vec<(&str, String, Zeroizing<String>)> {
        let files = std::iter::once(self.text("FragmentPath")).chain(strings(self.property("DropInPaths")));
        let of_file = |file| {
            let found = directives(&read_text(file).unwrap_or_default());
            found.into_iter().map(move |(name, value)| (file, name, value))
        };
        files.flat_map(of_file).collect()
    }
}

/// The services that run `serf agent`, or would if they were started.
pub fn running_serf() -> BTreeSet<String> {
    // A line of a unit file, or the command line of a process.
    let command =
        r"(?m:^\s*ExecStart\s*=.*)\bserf[^/\s]*[\s\\]+agent\b|^[^\x00]*\bserf[^/\x00]*\x00agent\x00";
    let command = Regex::new(command).expect("a constant pattern");
    let runs_serf = |path: &PathBuf| read_text(path).is_some_and(|text| command.is_match(&text));

    let entries = |directory| Some(fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path()));
    let files = UNIT_DIRECTORIES.into_iter().filter_map(entries).flatten();
    // An alias is a link to the unit's file.
    let files = files.filter_map(|file| file.canonicalize().ok().filter(|file| file.is_file()));

    // A wrapper script shows only in the process list.
    let processes = entries("/proc").into_iter().flatten();
    let groups = processes
        .filter(|process| runs_serf(&process.join("cmdline")))
        .filter_map(|process| {
            let groups = read_text(process.join("cgroup"))?;
            Some(groups.split_once(":/system.slice/")?.1.lines().next()?.into())
        });

    let names = files.filter(runs_serf).chain(groups);
    names
        .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
        .filter(|name| name.ends_with(".service"))
        .collect()
}

pub fn is_template(name: &str) -> bool {
    name.ends_with("@.service")
}

/// Calls a method of systemd that takes a string and returns one value.
fn call(path: &str, interface: &str, method: &str, argument: &str) -> Result<Value, Problem> {
    let failed = |reason: &str| {
        format!("cannot query systemd over D-Bus, which this command requires: {reason}. {OTHER_SUPERVISORS}")
    };
    let output = Command::new("busctl")
        .args(["--json=short", "--", "call", "org.freedesktop.systemd1"])
        .args([path, interface, method, "s", argument])
        .output()
        .map_err(|error| failed(&format!("busctl: {}", go::os_error(&error))))?;
    let reply = serde_json::from_slice::<Value>(&Zeroizing::new(output.stdout));
    let mut reply = reply.map_err(|_| failed(String::from_utf8_lossy(&output.stderr).trim()))?;
    Ok(reply.pointer_mut("/data/0").map_or_default(Value::take))
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn read_text(path: impl AsRef<Path>) -> Option<Zeroizing<String>> {
    let content = Zeroizing::new(fs::read(path).ok()?);
    Some(Zeroizing::new(String::from_utf8_lossy(&content).into_owned()))
}

/// An argument as systemd passes it, unless it has a variable: `$NAME` as the whole word, or `${NAME}` anywhere.
fn without_variables(word: &str) -> Option<String> {
    let parts: Vec<&str> = word.split("$$").collect();
    let has_variable = parts[0].starts_with('$') || parts.iter().any(|part| part.contains("${"));
    (!has_variable).then(|| parts.join("$"))
}

/// The names and values in a unit file. An empty value only resets a list, and is left out.
fn directives(text: &str) -> Vec<(String, Zeroizing<String>)> {
    let mut found = Vec::new();
    let mut whole = Zeroizing::new(String::new());
    let lines = text.lines().map(str::trim).chain([""]);
    for line in lines.filter(|line| !line.starts_with(['#', ';'])) {
        whole.extend([line.trim_end_matches('\\'), " "]);
        if !line.ends_with('\\') {
            let directive = whole
                .split_once('=')
                .map(|(name, value)| (name.trim(), value.trim()));
            let directive = directive.filter(|(_, value)| !value.is_empty());
            found.extend(directive.map(|(name, value)| (name.to_owned(), Zeroizing::new(value.to_owned()))));
            whole.clear();
        }
    }
    found
}

const REVERSE_DEPENDENCIES: [&str; 6] = [
    "RequiredBy",
    "RequisiteOf",
    "WantedBy",
    "BoundBy",
    "UpheldBy",
    "TriggeredBy",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_systemd_expands_counts_as_a_variable() {
        for (word, expected) in [
            ("$OPTIONS", None),
            ("-encrypt=${KEY}", None),
            ("$$${KEY}", None),
            ("echo $SERF_EVENT", Some("echo $SERF_EVENT")),
            ("$$HOME $${A}", Some("$HOME ${A}")),
            ("", Some("")),
        ] {
            assert_eq!(without_variables(word).as_deref(), expected, "{word}");
        }
    }

    #[test]
    fn a_continued_line_is_not_taken_for_a_directive() {
        let text = "[Service]\n#User=a\nExecStart=\nExecStart=serf agent -encrypt \\\n; x\n  SECRET== \\\n -x=y\n Nice = 1\\";
        let names: Vec<String> = directives(text).into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["ExecStart", "Nice"]);
    }
}
