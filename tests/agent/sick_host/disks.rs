//! Frozen, slow and failing disks.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use regex::Regex;

use super::{answers_dns, assert_all_parts_work, configured, dns_flag, has_tag, launcher};
use crate::support::device::Device;
use crate::support::port::Port;
use crate::support::tier::Tier;
use crate::support::{AgentBuilder, KEY_16, KEY_32, Kind, http, until};

/// A file system on which all writes hang until this value is dropped.
struct Frozen(PathBuf);

impl Frozen {
    fn new(device: &Device) -> Frozen {
        let frozen = Command::new("fsfreeze")
            .arg("--freeze")
            .arg(device.path())
            .status();
        assert!(frozen.expect("fsfreeze").success());
        Frozen(device.path())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).status();
    }
}

#[test]
#[ignore = "tools"]
fn the_gossip_thread_makes_no_file_call_between_start_and_stop() {
    Tier::Tools.require();
    for keys in ["-encrypt-file=key", "-keyring-file=ring"] {
        // Without -f, strace follows only the main thread.
        let wrapper = "mkdir -p run/booting; exec env -u TMPDIR CACHE_DIRECTORY=$PWD/fyrd-tmp \
            RUNTIME_DIRECTORY=$PWD/run STATE_DIRECTORY=$PWD NOTIFY_SOCKET=$PWD/notify strace -D -y -s0 -o trace \
            -e trace=%file,%desc";
        let dns = Port::reserve();
        let agent = configured(wrapper)
            .with_file(
                "socket.json",
                r#"{"rpc_socket": "rpc.sock", "rpc_auth": "token"}"#,
            )
            .token("token")
            .with_file("handlers/user", "#!/bin/sh\nsleep 1 &\n")
            .args([
                keys,
                &dns_flag(&dns),
                "-handler-dir=handlers",
                "-tags-file=tags",
                "-log-file=copy.log",
            ])
            .args(["-event-handler=query=./missing", "-site-tag=dc", "-tag=dc=east"])
            .args([
                "-config-file=socket.json",
                "-retry-join=exec=echo localhost:{port}",
            ])
            .start();
        let start = agent.lines("trace").len();

        let peer = AgentBuilder::new(Kind::Fyrd, "b").with_file("ring", &agent.read("ring"));
        let _peer = peer.arg("-keyring-file=ring").join(&agent).start();
        fs::remove_dir(agent.file("run/booting")).expect("the boot marker");
        for command in [
            "tags -set a=b",
            "drain -wait=0s",
            "drain -off",
            "query -timeout=1s q",
            "members -long",
            "ping b",
        ] {
            agent.cli(&command.split(' ').collect::<Vec<_>>()).success();
        }
        for command in [
            &["handlers"][..],
            &["keys", "hosts"],
            &["keys", "token", "b"],
            &["keys", "renew"],
        ] {
            agent.cli(command);
        }
        for path in ["/", "/metrics", "/v1/members"] {
            assert_eq!(http::get(&agent, path).status, 200);
        }
        until("DNS answers", || answers_dns(&dns));
        assert_all_parts_work(&agent);
        agent.write("reject", "");
        agent.write("tags.j2", "third");
        agent.signal("HUP");
        agent.wait_for_log("Template rendered: check");

        let trace = agent.lines("trace");
        assert!(trace[..start].iter().any(|call| uses_disk(call)));
        let calls: Vec<_> = trace[start..].iter().filter(|call| uses_disk(call)).collect();
        assert!(calls.is_empty(), "{calls:#?}");
    }
}

/// True if a line of strace has a path, or a descriptor of a file, that may be on a disk.
fn uses_disk(call: &str) -> bool {
    thread_local! {
        static PATH: Regex = Regex::new(r#"[( ]"([^"]+)"|\d<(/[^>]*)>"#).expect("a pattern");
    }
    let exempt = ["/proc", "/sys", "/dev", "/etc/localtime", "/usr/share/zoneinfo"];
    PATH.with(|pattern| {
        let mut paths = pattern.captures_iter(call).map(|found| found.extract::<1>().1[0]);
        paths.any(|path| !exempt.iter().any(|prefix| Path::new(path).starts_with(prefix)))
    })
}

#[test]
#[ignore = "root"]
fn a_frozen_disk_delays_no_drain_or_check_and_then_stores_the_last_drain() {
    for (flag, stored) in [("-tags-file", "state"), ("-snapshot", "state/drain")] {
        let device = Device::format();
        let agent = configured("exec")
            .arg(format!("{flag}={}/state", device.path().display()))
            .start();
        let stored = || fs::read_to_string(device.path().join(stored)).unwrap_or_default();

        std::thread::scope(|scope| {
            let frozen = Frozen::new(&device);
            let other_change = scope.spawn(|| agent.cli(&["tags", "-set", "role=web"]));
            for reason in ["drain=first", "drain=second", "drain=last"] {
                let drained = agent.cli(&["tags", "-set", reason]);
                assert!(
                    drained.stderr.contains("the disk is not responding"),
                    "{drained:?}"
                );
            }
            agent.write("sick", "");
            until("the check fails", || has_tag(&agent, "unready"));

            drop(frozen);
            other_change.join().expect("its result").success();
        });

        until("the drain is saved", || {
            !agent.info()["fyrd"].contains_key("drain_unsaved")
        });
        assert!(stored().contains("last"), "{}", stored());
        let tags = &agent.info()["tags"];
        assert_eq!(
            [&tags["drain"], &tags["role"], &tags["unready"]],
            ["last", "web", "web"]
        );
    }
}

#[test]
#[ignore = "root"]
fn an_event_before_the_join_fails_if_the_disk_has_just_frozen() {
    let device = Device::format();
    let absent_seed = Port::reserve();
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .arg(format!("-snapshot={}/state", device.path().display()))
        .arg(format!("-retry-join=127.0.0.1:{}", absent_seed.number()))
        .start();

    let _frozen = Frozen::new(&device);
    let sent = agent.cli(&["event", "deploy"]);
    assert_eq!(sent.code, Some(1), "{sent:?}");
    assert!(
        format!("{sent:?}").contains("neither stored nor sent"),
        "{sent:?}"
    );
}

#[test]
#[ignore = "root"]
fn handlers_run_on_a_frozen_disk_and_their_tmpdir_comes_back() {
    let device = Device::format();
    let cache = device.path().join("fyrd-tmp");
    let agent = recording_tmpdir(&format!("CACHE_DIRECTORY={}", cache.display())).start();
    let tmpdir_of_next_run = || {
        let before = agent.lines("runs").len();
        agent.cli(&["event", "-coalesce=false", "run"]).success();
        until("the handler runs", || agent.lines("runs").len() > before);
        agent.lines("runs").remove(before)
    };
    let tmpdir = tmpdir_of_next_run();
    let ctime = || {
        fs::metadata(&tmpdir)
            .map(|found| (found.ctime(), found.ctime_nsec()))
            .expect("the directory")
    };
    let created = ctime();

    let frozen = Frozen::new(&device);
    assert_eq!(tmpdir_of_next_run(), tmpdir);
    drop(frozen);
    tmpdir_of_next_run();
    assert_eq!(ctime(), created);

    fs::remove_dir(&tmpdir).expect("the directory");
    let frozen = Frozen::new(&device);
    assert_eq!(tmpdir_of_next_run(), "/tmp");
    drop(frozen);
    assert_eq!(tmpdir_of_next_run(), tmpdir);
    assert!(Path::new(&tmpdir).is_dir());
}

#[test]
fn an_unreadable_drain_is_reported_and_does_not_fail_the_start() {
    let builder = AgentBuilder::new(Kind::Fyrd, "a")
        .arg("-snapshot=state")
        .with_file("state/essence-1", "");
    // Not even root can read a directory as a file.
    let agent = builder.with_file("state/drain/file", "").start();
    let output = agent.cli(&["drain", "-off"]);
    assert!(output.stderr.contains("could not be saved"), "{output:?}");
    agent.wait_for_log("Failed to read the drain state");
}

#[test]
fn a_start_without_a_handler_run_creates_no_tmpdir() {
    let mut agent = recording_tmpdir("CACHE_DIRECTORY=$PWD/fyrd-tmp").start();
    agent.cli(&["leave"]).success();
    agent.wait_for_exit();
    assert!(!agent.file("fyrd-tmp").exists());
}

#[test]
fn only_the_packaged_tmpdir_falls_back_to_tmp() {
    for (variables, expected) in [
        ("CACHE_DIRECTORY=$PWD/file/fyrd-tmp", "/tmp"),
        ("CACHE_DIRECTORY=$PWD/file/fyrd-tmp TMPDIR=own", "own"),
        ("CACHE_DIRECTORY=$PWD/file/other", "none"),
    ] {
        let agent = recording_tmpdir(variables).with_file("file", "").start();
        agent.cli(&["event", "-coalesce=false", "run"]).success();
        until("the handler runs", || !agent.lines("runs").is_empty());
        assert_eq!(agent.lines("runs"), [expected], "{variables}");
    }
}

/// An agent with these environment variables, whose handler appends its `TMPDIR` to the file `runs`.
fn recording_tmpdir(variables: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, "a")
        .launcher(&launcher(&format!("exec env -u TMPDIR {variables}")))
        .arg("-event-handler=user=echo ${TMPDIR:-none} >>runs")
}

/// An agent with a stored keyring, whose syncs strace changes as `options` say.
fn with_injected_syncs(options: &str) -> AgentBuilder {
    Tier::Tools.require();
    AgentBuilder::new(Kind::Fyrd, "a")
        .launcher(&launcher(&format!(
            "mkdir -p snapshot; exec strace -D -f -o trace -e trace=fsync {options}"
        )))
        .key(Some(KEY_32))
        .arg("-snapshot=snapshot")
}

#[test]
#[ignore = "tools"]
fn slow_syncs_only_delay_a_rotation() {
    let agent = with_injected_syncs("-e inject=fsync:delay_exit=600ms").start();
    agent.cli(&["keys", "rotate", KEY_16]).success();
}

#[test]
#[ignore = "tools"]
fn slow_syncs_only_delay_the_steps_of_a_key_change() {
    let agent = with_injected_syncs("-e inject=fsync:delay_exit=600ms")
        .arg("-profile=wan")
        .start();
    for (step, key) in [("install", KEY_16), ("use", KEY_16), ("remove", KEY_32)] {
        let done = agent.cli(&["keys", step, key]);
        assert!(
            done.code == Some(0) && !done.stderr.contains("will lose"),
            "{step}: {done:?}"
        );
    }
}

#[test]
#[ignore = "tools"]
fn a_failing_sync_stops_a_rotation_although_the_files_have_the_new_key() {
    let agent = with_injected_syncs("-P $(pwd -P)/snapshot -e inject=fsync:error=EIO").start();
    let stopped = agent.cli(&["keys", "rotate", "-timeout=6s", KEY_16]);
    assert!(
        stopped.stdout.contains("not every member has stored the new key"),
        "{stopped:?}"
    );
    assert!(agent.file("snapshot/.keyring-1").exists());
}
