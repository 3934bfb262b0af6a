//! The scripts in `examples/`, run as a user would, with real load balancers and web servers.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::tier::Tier;
use crate::support::{CommandOutput, Kind, TIMEOUT, eventually, run_in_parallel, until};
use tempfile::TempDir;

/// The timeout for an example's commands. It exceeds the sum of a demo's own deadlines, which say what has failed.
const COMMAND_TIMEOUT_SECONDS: &str = "600";

/// Enough requests for round robin to reach every server.
const REQUESTS: usize = 20;

/// A running example with its own directory. Dropping it stops all its processes.
struct Example {
    script: PathBuf,
    parent: TempDir,
}

impl Example {
    fn new(name: &str) -> Example {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("examples/{name}/run"));
        let parent = tempfile::tempdir().expect("a temporary directory");
        Example { script, parent }
    }

    fn directory(&self) -> PathBuf {
        self.parent.path().join("example")
    }

    /// The `PATH` for the example. A test can override a program by putting one into the parent directory.
    fn path(&self) -> String {
        let rest = std::env::var("PATH").expect("a path");
        format!("{}:{rest}", self.parent.path().display())
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        Tier::Tools.require();
        let output = Command::new("timeout")
            .args(["--kill-after=20", COMMAND_TIMEOUT_SECONDS])
            .arg(&self.script)
            .args(args)
            .env("PATH", self.path())
            .env("FYRD", Kind::Fyrd.program())
            .env("FYRD_EXAMPLE_DIR", self.directory())
            // Even if this test is killed, nothing stays behind.
            .env("FYRD_EXAMPLE_OWNER", std::process::id().to_string())
            .stdin(Stdio::null())
            .output()
            .expect("coreutils' `timeout` starts");
        CommandOutput {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Runs a command that must succeed; a missing nginx or haproxy is a failure like any other.
    #[track_caller]
    fn run_ok(&self, args: &[&str]) -> String {
        let finished = self.run(args);
        assert_eq!(
            finished.code,
            Some(0),
            "{args:?}\n{}\n{}",
            finished.stdout,
            finished.stderr
        );
        finished.stdout
    }

    /// The names of the servers that respond through the load balancer.
    fn responding_servers(&self) -> Result<BTreeSet<String>, String> {
        (0..REQUESTS).map(|_| self.request()).collect()
    }

    /// Sends a request to the load balancer. Returns the name of the host, or the load balancer's error.
    fn request(&self) -> Result<String, String> {
        let url = fs::read_to_string(self.directory().join("url")).map_err(|error| error.to_string())?;
        let address = url.trim().trim_start_matches("http://").trim_end_matches('/');
        get(address).map_err(|error| format!("{address}: {error}"))?
    }

    #[track_caller]
    fn wait_for_servers(&self, want: &[&str]) {
        let want: BTreeSet<String> = want.iter().map(|name| (*name).to_owned()).collect();
        eventually(
            &format!("answers come from exactly {want:?}"),
            TIMEOUT,
            || match self.responding_servers()? {
                seen if seen == want => Ok(()),
                seen => Err(format!("answers came from {seen:?}")),
            },
        );
    }

    /// The hosts the load balancer is configured with.
    fn servers(&self) -> BTreeSet<String> {
        self.run_ok(&["servers"]).lines().map(str::to_owned).collect()
    }

    /// The processes whose working directory is inside the example's, which includes all that it starts.
    fn processes(&self) -> Vec<PathBuf> {
        let all = fs::read_dir("/proc").expect("/proc").filter_map(Result::ok);
        let inside = |path: &PathBuf| {
            fs::read_link(path.join("cwd")).is_ok_and(|cwd| cwd.starts_with(self.parent.path()))
        };
        all.map(|entry| entry.path()).filter(inside).collect()
    }

    #[track_caller]
    fn assert_cleaned_up(&self) {
        assert!(!self.directory().exists(), "the directory is left");
        assert_eq!(self.processes(), Vec::<PathBuf>::new());
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        if !self.directory().exists() {
            return;
        }
        if std::thread::panicking() {
            print_logs(&self.directory());
        }
        self.run(&["stop"]);
    }
}

/// HAProxy's main process leaves such children behind if it is stopped during a reload.
#[test]
#[ignore = "tools"]
fn stopping_a_process_also_stops_children_that_outlive_it() {
    let script = r#"
        set -euo pipefail
        DIR=$PWD/here
        . "$1"
        make_dir
        launch parent bash -c '(trap "sleep 1; exit" TERM; touch ready; while :; do sleep 0.05; done) & sleep 100'
        eventually 60 "the child" test -e "$DIR/ready"
        end parent
        for process in /proc/[0-9]*; do
            if [ "$process/cwd" -ef "$DIR" ]; then echo "left: $process"; fi
        done"#;

    let directory = tempfile::tempdir().expect("a directory");
    let mut bash = Command::new("bash");
    bash.args(["-c", script, "bash"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/processes.sh"))
        .current_dir(directory.path());
    let output = bash.output().expect("bash runs");
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.is_empty(), "{printed}");
}

fn print_logs(directory: &Path) {
    let tail = "tail -n 30 log/*.log balancer/*.log balancer/servers* 2>/dev/null";
    let logs = Command::new("sh")
        .args(["-c", tail])
        .current_dir(directory)
        .output();
    if let Ok(logs) = logs {
        eprintln!("{}", String::from_utf8_lossy(&logs.stdout));
    }
}

/// GET /; the inner error is an answer other than 200.
fn get(address: &str) -> std::io::Result<Result<String, String>> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: example\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let status = head.lines().next().unwrap_or_default();
    Ok(match status.split(' ').nth(1) {
        Some("200") => Ok(body.trim().to_owned()),
        _ => Err(format!("status line {status:?}")),
    })
}

#[test]
#[ignore = "tools"]
fn the_load_balancer_tracks_membership_changes() {
    run_in_parallel(&["nginx", "haproxy"], check_balancer_tracks_members);
}

fn check_balancer_tracks_members(balancer: &&str) {
    let example = Example::new("load-balancer");
    example.run_ok(&["start", balancer]);
    example.wait_for_servers(&["web1", "web2", "web3"]);

    // A member that leaves gracefully finishes its work first, so no request may be lost.
    under_load(&example, || {
        example.run_ok(&["add", "web4"]);
        example.wait_for_servers(&["web1", "web2", "web3", "web4"]);
        example.run_ok(&["leave", "web2"]);
        example.wait_for_servers(&["web1", "web3", "web4"]);
        example.run_ok(&["add", "web6"]);
        example.run_ok(&["leave", "web6"]);
    });
    example.wait_for_servers(&["web1", "web3", "web4"]);

    example.run_ok(&["kill", "web3"]);
    eventually("the balancer forgets the dead host", TIMEOUT, || {
        match example.servers() {
            servers if servers.contains("web3") => Err(format!("{servers:?}")),
            servers => Ok(servers),
        }
    });
    example.wait_for_servers(&["web1", "web4"]);
    let status = example.run_ok(&["status"]);
    let row = |name: &str| {
        status
            .lines()
            .find(|line| line.starts_with(name))
            .unwrap_or_default()
    };
    // The `local` profile sends a leave only twice, so the load balancer's agent may see a failure instead. The effect
    // is the same.
    assert!(!row("web2").contains(" alive "), "{status}");
    assert!(row("web3").contains(" failed "), "{status}");

    // Without any server, the load balancer returns an error, and recovers later.
    example.run_ok(&["leave", "web1"]);
    example.run_ok(&["leave", "web4"]);
    let error = eventually("the balancer has nobody to ask", TIMEOUT, || {
        example.request().err().ok_or_else(|| "an answer".to_owned())
    });
    assert!(error.contains(" 50"), "{error}");
    example.run_ok(&["add", "web5"]);
    example.wait_for_servers(&["web5"]);

    example.run_ok(&["stop"]);
    example.assert_cleaned_up();
}

#[test]
#[ignore = "tools"]
fn a_leave_waits_for_a_server_list_that_is_still_being_checked() {
    let example = Example::new("load-balancer");
    let slow = example.parent.path().join("haproxy");
    let script = "#!/bin/sh\ncase \"$*\" in *' -c '*) ! grep -qs web6 .servers-* || { touch ../checking; sleep 4; } ;; esac\n\
                  exec /usr/sbin/haproxy \"$@\"\n";
    fs::write(&slow, script).expect("a script");
    fs::set_permissions(&slow, fs::Permissions::from_mode(0o755)).expect("a script");
    example.run_ok(&["start", "haproxy"]);

    example.run_ok(&["add", "web6"]);
    until("a list with web6 is checked", || {
        example.directory().join("checking").exists()
    });
    example.run_ok(&["leave", "web6"]);

    for list in fs::read_dir(example.directory().join("balancer")).expect("a directory") {
        let text = fs::read_to_string(list.expect("a file").path()).unwrap_or_default();
        assert!(!text.contains("web6"), "{text}");
    }
}

/// Sends requests continuously while `action` runs, and asserts that none fails.
fn under_load(example: &Example, action: impl FnOnce()) {
    let over = AtomicBool::new(false);
    let (count, failed) = std::thread::scope(|scope| {
        let requests = scope.spawn(|| {
            let mut count = 0;
            let mut failed = Vec::new();
            while !over.load(Ordering::Relaxed) {
                count += 1;
                failed.extend(example.request().err());
            }
            (count, failed)
        });
        action();
        over.store(true, Ordering::Relaxed);
        requests.join().expect("the requests")
    });

    assert!(failed.is_empty(), "of {count} requests failed: {failed:?}");
    assert!(count > REQUESTS, "only {count} requests");
}

#[test]
#[ignore = "tools"]
fn the_load_balancer_demo_works_and_cleans_up() {
    run_in_parallel(&["nginx", "haproxy"], |balancer| {
        let example = Example::new("load-balancer");
        let output = example.run_ok(&["demo", balancer]);
        assert!(output.ends_with("== It works\n"), "{output}");
        example.assert_cleaned_up();

        example.run_ok(&["start", balancer]);
        example.wait_for_servers(&["web1", "web2", "web3"]);
        example.run_ok(&["stop"]);
        example.assert_cleaned_up();
    });
}

#[test]
#[ignore = "tools"]
fn the_autoscaler_demo_works_with_both_balancers() {
    run_in_parallel(&["nginx", "haproxy"], |balancer| {
        let example = Example::new("autoscaler");
        let output = example.run_ok(&["demo", balancer]);
        assert!(output.ends_with("== It works\n"), "{output}");
        // A peak in the sampled load may start a further host, which is stopped as well.
        assert!(output.matches("\nstop web-").count() >= 2, "{output}");

        // Only a host that dies may lose requests. The last count is that of the time when hosts were stopped.
        let counts: Vec<Vec<&str>> = output
            .lines()
            .filter(|line| line.ends_with(" failed"))
            .map(|line| line.split(' ').collect())
            .collect();
        let [added, _, stopped] = &counts[..] else {
            panic!("{output}");
        };
        for count in [added, stopped] {
            assert!(
                count[0] != "0" && count[1..] == ["requests,", "0", "failed"],
                "{output}"
            );
        }
        example.assert_cleaned_up();
    });
}

#[test]
#[ignore = "tools"]
fn starting_the_demo_twice_fails_without_disturbing_the_running_instance() {
    let example = Example::new("load-balancer");
    example.run_ok(&["start", "haproxy"]);
    for command in ["start", "demo"] {
        let second = example.run(&[command]);
        assert_eq!(second.code, Some(1), "{second:?}");
        assert!(second.stderr.contains("seems to run already"), "{second:?}");
    }
    example.wait_for_servers(&["web1", "web2", "web3"]);

    example.run_ok(&["stop"]);
    example.assert_cleaned_up();
    let stop = example.run(&["stop"]);
    assert_eq!(stop.code, Some(1), "{stop:?}");
    assert!(stop.stderr.contains("nothing runs"), "{stop:?}");
}
