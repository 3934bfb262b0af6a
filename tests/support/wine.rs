//! A wine server for one test. It stands for a Windows host: it owns the sockets, file locks and services of its
//! programs, so tests that shared one would disturb each other.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::tier::{Tier, tool};
use super::{Agent, AgentBuilder, CommandOutput, Kind};

/// Debian's `wine` wrapper complains about missing 32-bit support at each start; this binary does not.
const WINE: &str = "/usr/lib/wine/wine64";
const SERVER: &str = "/usr/lib/wine/wineserver64";

/// The prefix that `tests/windows.sh` has created. All tests share its drives.
pub const TEMPLATE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/target/wine/prefix");

pub struct Wine {
    /// The command prefix that selects this host's network and wine prefix.
    environment: Vec<String>,
    /// An idle program that keeps the server running. Otherwise the next command would start a new server, which
    /// inherits its stdout, and the test would wait for EOF forever.
    keepalive: Option<Child>,
    prefix: tempfile::TempDir,
}

impl Wine {
    pub fn boot() -> Wine {
        Wine::boot_in(&[])
    }

    /// Starts the server through a launcher, such as that of a network namespace.
    pub fn boot_in(launcher: &[String]) -> Wine {
        Tier::Wine.require();
        let prefix = new_prefix();
        let variable = format!("WINEPREFIX={}", prefix.path().display());
        let env = [
            "env",
            "--unset=DISPLAY",
            &variable,
            "WINEDEBUG=-all",
            "WINEDLLOVERRIDES=mscoree,mshtml=",
        ];
        let mut wine = Wine {
            environment: [launcher, &env.map(str::to_owned)].concat(),
            keepalive: None,
            prefix,
        };
        wine.start();
        wine
    }

    /// The command that starts a Windows program.
    pub fn launcher(&self) -> Vec<String> {
        [&self.environment[..], &[WINE.to_owned()]].concat()
    }

    pub fn agent(&self, name: &str) -> AgentBuilder {
        AgentBuilder::new(Kind::Windows, name).launcher(&self.launcher())
    }

    /// Runs a command of the Windows binary to its end.
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        Kind::Windows.run_with(args, &self.launcher(), &[])
    }

    /// The command that runs the program NAME.c in tests/agent/windows. The first call compiles it.
    pub fn test_program(&self, name: &str) -> Command {
        let program = self.prefix.path().join(format!("{name}.exe"));
        if !program.exists() {
            let source = format!("{}/tests/agent/windows/{name}.c", env!("CARGO_MANIFEST_DIR"));
            let built = tool("x86_64-w64-mingw32-gcc")
                .args([source.as_str(), "-o"])
                .arg(&program)
                .status();
            assert!(built.unwrap().success());
        }
        let mut command = Command::new("env");
        command.args(self.launcher()).arg(program);
        command
    }

    /// Kills an agent, and restarts the server. If a program is killed in the middle of a send or a receive, the server
    /// of wine 8 keeps that socket open until it exits itself.
    pub fn crash(&mut self, agent: &mut Agent) {
        agent.signal("KILL");
        agent.wait_for_exit();
        self.stop();
        self.start();
    }

    fn start(&mut self) {
        self.keepalive = Some(self.spawn(&[WINE, "ping", "-n", "600", "127.0.0.1"]));
        // The server is up when a second program has run.
        self.spawn(&[WINE, "cmd", "/c", "exit"]).wait().unwrap();
    }

    /// Ends the server of this prefix and its programs, and waits until it has exited.
    fn stop(&mut self) {
        for flag in ["--kill", "--wait"] {
            let _ = self.spawn(&[SERVER, flag]).wait();
        }
        if let Some(mut keepalive) = self.keepalive.take() {
            let _ = keepalive.kill();
            let _ = keepalive.wait();
        }
    }

    fn spawn(&self, args: &[&str]) -> Child {
        Command::new("timeout")
            .args(["--foreground", "600"])
            .args(&self.environment)
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    }
}

impl Drop for Wine {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A prefix with the drives of the template, and a copy of its registry. Wine runs one server for each prefix.
fn new_prefix() -> tempfile::TempDir {
    let library = format!("{TEMPLATE}/drive_c/windows/system32/bcryptprimitives.dll");
    for needed in [WINE, &library, Kind::Windows.program()] {
        assert!(
            Path::new(needed).exists(),
            "{needed} is missing: run tests/run windows"
        );
    }

    let prefix = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(TEMPLATE).unwrap() {
        let from = entry.unwrap().path();
        let to = prefix.path().join(from.file_name().unwrap());
        // The server of the unit tests replaces its registry through temporary files.
        let is_temporary = from.extension().is_some_and(|it| it == "tmp");
        if from.is_dir() {
            std::os::unix::fs::symlink(from, to).unwrap();
        } else if !is_temporary {
            std::fs::copy(from, to).unwrap();
        }
    }
    prefix
}
