//! Debian hosts with systemd and the Fyrd package, managed by `tests/hosts.sh`.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use tempfile::TempDir;

use super::tier::{Tier, is_root};
use super::{KEY_32, run_in_parallel, until};

/// The file where the agents of [`Hosts::cluster`] write events.
pub const EVENTS: &str = "/var/lib/fyrd/events";

/// Hosts on the network 10.0.0.0/24. They are indexed from 0, and the first has the address 10.0.0.1.
///
/// They shut down on drop, or when the test is killed.
#[derive(Debug)]
pub struct Hosts {
    /// The parent of the hosts' directory, which `tests/hosts.sh` creates itself.
    directory: TempDir,
}

impl Hosts {
    /// Starts a host for each name, and installs the package on it.
    pub fn start(names: &[&str]) -> Hosts {
        Tier::Root.require();
        assert!(is_root(), "hosts need root");
        let hosts = Hosts {
            directory: tempfile::tempdir().expect("a temporary directory"),
        };
        let count = names.len().to_string();
        let owner = std::process::id().to_string();
        let package = package().to_str().expect("a path");

        let mut up = hosts.script("up");
        up.args([count.as_str(), "--names", &names.join(","), "--network", "10.0.0"]);
        succeed(up.args(["--while", &owner, "--package", package]));
        hosts
    }

    /// Starts hosts whose agents have formed a cluster. Each agent appends the payloads of user events to [`EVENTS`].
    pub fn cluster(names: &[&str]) -> Hosts {
        let hosts = Hosts::start(names);
        let all: Vec<usize> = (0..names.len()).collect();
        let join: Vec<String> = all.iter().map(|&host| hosts.address(host)).collect();
        let settings = serde_json::json!({
            "retry_join": join,
            "event_handlers": [format!("user=cat >>{EVENTS}")],
        });
        let script = format!(
            "install -o fyrd -g fyrd -m 600 /dev/null /var/lib/fyrd/keyring
            echo '[\"{KEY_32}\"]' >/var/lib/fyrd/keyring
            echo '{settings}' >/etc/fyrd/test.json
            systemctl enable --now fyrd"
        );

        run_in_parallel(&all, |&host| {
            hosts.succeed(host, &script);
        });
        let alive = format!("test \"$(fyrd members -status=alive | wc -l)\" = {}", names.len());
        for host in all {
            until("all are members", || hosts.run(host, &alive).status.success());
        }
        hosts
    }

    /// The address of a host.
    pub fn address(&self, host: usize) -> String {
        format!("10.0.0.{}", host + 1)
    }

    /// A command on a host, as root.
    pub fn command(&self, host: usize, program: &str) -> Command {
        let mut command = self.host_script("on", host);
        command.arg(program).stdin(Stdio::null());
        command
    }

    /// Runs a bash script on a host, stopping at the first failed command.
    pub fn run(&self, host: usize, script: &str) -> Output {
        let mut bash = self.command(host, "bash");
        bash.args(["-euo", "pipefail", "-c", script])
            .output()
            .expect("bash")
    }

    /// Like [`Hosts::run`], but asserts success and returns stdout.
    #[track_caller]
    pub fn succeed(&self, host: usize, script: &str) -> String {
        let output = self.run(host, script);
        assert!(output.status.success(), "on host {host}: {script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// The root directory of a running host.
    pub fn root(&self, host: usize) -> PathBuf {
        PathBuf::from(succeed(&mut self.host_script("root", host)).trim_end())
    }

    /// Plugs the network cable of a host in, or pulls it out.
    pub fn set_link(&self, host: usize, plugged: bool) {
        let state = if plugged { "in" } else { "out" };
        succeed(self.host_script("cable", host).arg(state));
    }

    /// Cuts the power of a host, or boots it again with the files that it had.
    pub fn set_power(&self, host: usize, on: bool) {
        let state = if on { "on" } else { "off" };
        succeed(self.host_script("power", host).arg(state));
    }

    /// Shuts a host down cleanly, and boots it again.
    pub fn reboot(&self, host: usize) {
        succeed(&mut self.host_script("reboot", host));
    }

    fn host_script(&self, verb: &str, host: usize) -> Command {
        let mut command = self.script(verb);
        command.arg((host + 1).to_string());
        command
    }

    fn script(&self, verb: &str) -> Command {
        let mut command = Command::new(repo_path("tests/hosts.sh"));
        command.arg(verb).arg(self.directory.path().join("hosts"));
        command
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if self.directory.path().join("hosts").exists() {
            let _ = self.script("down").status();
        }
    }
}

/// The Debian package, which is built once per process. Under `tests/run`, all processes share one build.
pub fn package() -> &'static Path {
    static PACKAGE: OnceLock<PathBuf> = OnceLock::new();
    PACKAGE.get_or_init(|| {
        let printed = succeed(&mut Command::new(repo_path("tests/deb")));
        repo_path(printed.trim_end())
    })
}

fn repo_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

#[track_caller]
fn succeed(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().expect("a script");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
