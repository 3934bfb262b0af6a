//! A kill before each file operation of a move, a key change or a re-encryption leaves the key and the members.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::support::agent::STATE_DIRECTORY;
use crate::support::keys::{fingerprint, own_fingerprint};
use crate::support::process::KillOnDrop;
use crate::support::restarts::{
    assert_handles, plain, primary_key, rotate, send, stop, wait_for_end_of_gossip,
};
use crate::support::tier::{Tier, tool};
use crate::support::{Agent, KEY_24, KEY_32, run_in_parallel, until, wait_all_alive};

/// The calls that make a change visible. A write to a temporary file before one of them changes nothing.
const CHANGES: [&str; 3] = ["/^rename", "/^(unlink|rmdir)", "/^mkdir"];

/// More calls than any of these operations makes.
const STEPS_MAX: usize = 100;

/// A host that remembers a member, and can be reset to its present files.
struct Host {
    agent: Agent,
    host_key: String,
    backup: PathBuf,
}

impl Host {
    /// `prepare` runs while the member is up.
    fn new(prepare: impl Fn(&Agent)) -> Host {
        Tier::Tools.require();
        let peer = plain("peer").start();
        let mut agent = plain("a").start();
        agent.cli(&["join", &peer.address()]).success();
        wait_all_alive(&[&peer, &agent]);
        prepare(&agent);

        let host_key = own_fingerprint(&agent);
        stop(&mut agent, "TERM");
        let backup = agent.file("backup");
        copy(&agent.file(STATE_DIRECTORY), &backup);
        Host {
            agent,
            host_key,
            backup,
        }
    }

    fn reset(&self) {
        fs::remove_dir_all(self.agent.file(STATE_DIRECTORY)).unwrap();
        let _ = fs::remove_dir_all(self.agent.file("moved"));
        copy(&self.backup, &self.agent.file(STATE_DIRECTORY));
    }

    fn start(&mut self, flags: &[&str], launcher: &[String]) -> bool {
        let flags = ["-profile=wan"].iter().chain(flags);
        self.agent.set_args(flags.map(|flag| flag.to_string()).collect());
        self.agent.set_launcher(launcher);
        self.agent.try_restart().is_ok()
    }

    /// Starts with the last flags, and checks that nothing is lost. Returns the primary key's fingerprint.
    #[track_caller]
    fn assert_intact(&mut self, flags: &[&str], step: &str) -> String {
        let rejoins = self.agent.log_count(REJOIN_LINE);
        assert!(self.start(flags, &[]), "{step}: {}", self.agent.log());
        self.agent.wait_for_log_count(REJOIN_LINE, rejoins + 1);
        assert_eq!(own_fingerprint(&self.agent), self.host_key, "{step}");
        let primary = primary_key(&self.agent);
        self.agent.kill();
        primary
    }

    /// Kills a start with `interrupted` before each of these calls in turn. `next` must then have the rotated key.
    fn kill_each_step_of_start(&mut self, calls: &str, interrupted: &[&str], next: &[&str]) -> usize {
        for step in 1..STEPS_MAX {
            self.reset();
            let has_started = self.start(interrupted, &killing_launcher(calls, step));
            self.agent.kill();
            let step_name = format!("{calls} {step}");
            assert_eq!(
                self.assert_intact(next, &step_name),
                fingerprint(KEY_24),
                "{step_name}"
            );
            if has_started {
                return step - 1;
            }
        }
        panic!("no start has survived {calls}")
    }
}

const REJOIN_LINE: &str = "re-join to previously known node: peer";

fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

/// strace counts the calls of each thread separately.
fn killing_launcher(calls: &str, step: usize) -> Vec<String> {
    let line =
        format!("strace -D -f -o /dev/null -e trace={calls} -e inject={calls}:signal=KILL:when={step}");
    line.split(' ').map(str::to_owned).collect()
}

fn key_flag(key: &str) -> String {
    format!("-encrypt={key}")
}

#[test]
#[ignore = "tools"]
fn a_kill_during_a_move_leaves_the_key_and_the_members() {
    let first_key = key_flag(KEY_32);
    let moving = [first_key.as_str(), "-snapshot=moved"];
    run_in_parallel(&CHANGES, |calls| {
        let mut host = Host::new(|agent| rotate(agent, KEY_32, KEY_24));
        for next in [&moving[..1], &moving] {
            assert!(host.kill_each_step_of_start(calls, &moving, next) > 0);
        }
    });
}

#[test]
#[ignore = "tools"]
fn a_kill_during_the_first_start_with_the_new_key_leaves_the_host_key() {
    let new_key = key_flag(KEY_24);
    run_in_parallel(&CHANGES[..2], |calls| {
        let mut host = Host::new(|agent| rotate(agent, KEY_32, KEY_24));
        assert!(host.kill_each_step_of_start(calls, &[&new_key], &[&new_key]) > 0);
    });
}

#[test]
#[ignore = "tools"]
fn a_kill_during_a_key_change_leaves_both_keys_and_the_members() {
    kill_each_step_of_use(KEY_32);
}

#[test]
#[ignore = "tools"]
fn a_start_with_the_new_key_after_a_kill_during_its_use_keeps_the_host_key_and_the_members() {
    kill_each_step_of_use(KEY_24);
}

/// Kills `use` before each rename in turn, and then starts with the key `configured`.
fn kill_each_step_of_use(configured: &str) {
    let first_key = key_flag(KEY_32);
    let mut host = Host::new(|agent| {
        agent.cli(&["keys", "install", KEY_24]).success();
    });

    for step in 1..STEPS_MAX {
        host.reset();
        assert!(host.start(&[&first_key], &[]));
        let mut tracer = tool("strace");
        tracer.args(&killing_launcher(CHANGES[0], step)[2..]);
        tracer
            .args(["-p", &host.agent.pid().to_string()])
            .stderr(Stdio::null());
        let _tracer = KillOnDrop(tracer.spawn().unwrap());
        let status = format!("/proc/{}/status", host.agent.pid());
        until("strace is attached", || {
            !fs::read_to_string(&status).is_ok_and(|status| status.contains("TracerPid:\t0"))
        });

        let is_changed = host.agent.cli(&["keys", "-use", KEY_24, "-force"]).code == Some(0);
        host.agent.kill();
        let primary = host.assert_intact(&[&key_flag(configured)], &format!("step {step}"));
        if is_changed {
            assert!(step > 2 && primary == fingerprint(KEY_24), "step {step}");
            return;
        }
        assert!([fingerprint(configured), fingerprint(KEY_24)].contains(&primary));
    }
    panic!("no key change has succeeded");
}

/// The member cannot ask its peer about the key, because that is down when it starts.
#[test]
fn a_member_that_has_missed_the_use_of_a_key_starts_with_it_and_runs_its_missed_events() {
    run_in_parallel(&[&[][..], &["-snapshot=state"]], |flags| {
        let mut peer = plain("peer").start();
        let mut agent = plain("a").args(flags.iter().copied()).start();
        agent.cli(&["join", &peer.address()]).success();
        wait_all_alive(&[&peer, &agent]);
        peer.cli(&["keys", "install", KEY_24]).success();
        let host_key = own_fingerprint(&agent);

        stop(&mut agent, "KILL");
        // Both steps report that the member has not answered.
        peer.cli(&["keys", "use", "-force", KEY_24]);
        peer.cli(&["keys", "remove", "-force", KEY_32]);
        send(&peer, "missed");
        wait_for_end_of_gossip(&peer);
        stop(&mut peer, "KILL");

        let new_key = key_flag(KEY_24);
        let flags = ["-profile=wan", new_key.as_str()]
            .into_iter()
            .chain(flags.iter().copied());
        agent.set_args(flags.map(str::to_owned).collect());
        agent.restart();
        assert_eq!(own_fingerprint(&agent), host_key);
        assert_eq!(primary_key(&agent), fingerprint(KEY_24));
        peer.restart();
        assert_handles(&agent, &["missed"]);
    });
}
