//! The log, the metrics and the commands say what happened, and what to do about it.

use crate::support::disk::Disk;
use crate::support::tier::Tier;
use crate::support::{AgentBuilder, KEY_32, Kind, http, until, wait_all_alive};

const MANUAL_LINK: &str = "docs/operations.md#handler-permissions";

#[test]
#[ignore = "namespaces"]
fn a_write_to_a_read_only_directory_points_to_the_manual() {
    let disk = Disk::new(1 << 20).expect("a small disk");
    disk.shell("mount -o remount,ro $PWD").success();
    let builder = || AgentBuilder::new(Kind::Fyrd, "a").launcher(&disk.launcher());
    let path = disk.path().join("log");
    let exit = builder()
        .arg(format!("-log-file={}", path.display()))
        .try_start()
        .unwrap_err();
    assert!(exit.output.contains(MANUAL_LINK), "{exit:?}");

    let handler = format!(
        "-event-handler=user=[ $SERF_USER_EVENT = ok ] || echo >{}",
        path.display()
    );
    let agent = builder().arg(handler).start();
    let list = |format: &str| agent.cli(&["handlers", "list", format]).success();
    assert!(!list("-format=text").contains("last failure"));
    for name in ["write", "ok"] {
        agent.cli(&["event", "-coalesce=false", name]).success();
    }
    agent.wait_for_log(MANUAL_LINK);
    until("both runs have ended", || {
        agent.info()["handlers"]
            .values()
            .all(|runs| runs.contains("done=1"))
    });
    for (format, label) in [
        ("-format=text", "\nlast failure: "),
        ("-format=json", "\"last_failure\": \"2"),
    ] {
        let shown = list(format);
        assert!(
            shown.contains(label) && shown.contains("Read-only file system"),
            "{shown}"
        );
    }
}

#[test]
#[ignore = "namespaces"]
fn handlers_run_warns_if_the_agent_runs_as_another_user() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .arg("-event-handler=user=true")
        .start();
    let address = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let run =
        |launcher: &[String]| Kind::Fyrd.run_with(&["handlers", "run", &address, "true"], launcher, &[]);
    assert_eq!(run(&[]).stderr, "");
    Tier::Namespaces.require();
    let other = run(&["unshare", "--map-user=54321"].map(str::to_owned));
    assert_eq!(other.code, Some(0), "{other:?}");
    assert!(
        other.stderr.contains("runs as user 54321, but the agent") && other.stderr.contains(MANUAL_LINK),
        "{other:?}"
    );
}

#[test]
#[ignore = "namespaces"]
fn the_log_advises_mounting_a_directory_if_the_snapshot_is_a_mounted_file() {
    for options in ["rw", "ro"] {
        let disk = Disk::new(4 << 20).expect("a small disk");
        let mounts = "mkdir root && mount -t tmpfs none root && touch file root/snapshot && \
            mount --bind file root/snapshot";
        disk.shell(&format!("{mounts} && mount -o remount,{options} $PWD/root"))
            .success();
        let agent = AgentBuilder::new(Kind::Fyrd, "a")
            .launcher(&disk.launcher())
            .arg(format!("-snapshot={}/root/snapshot", disk.path().display()))
            .start();
        agent.wait_for_log("mount a directory instead");
    }
}

#[test]
fn the_log_says_why_a_member_is_out_of_service() {
    let check = r#"{"checks": [{"name": "web", "command": "test ! -e down", "interval": "1s", "fall": 1}]}"#;
    let a = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("c.json", check)
        .arg("-config-file=c.json")
        .start();
    let b = AgentBuilder::new(Kind::Fyrd, "b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    let both_say = |state: &str| {
        a.wait_for_log(&format!("[INFO] agent: This host is {state}\n"));
        b.wait_for_log(&format!("[INFO] agent: Member a is {state}\n"));
    };

    a.cli(&["drain", "-wait=0s", "-reason=new disk"]).success();
    both_say("out of service: drained with reason \"new disk\"");
    a.cli(&["tags", "-set=version=2"]).success();
    a.cli(&["drain", "-off"]).success();
    both_say("back in service");
    assert_eq!(a.log_count("out of service"), 1);

    a.write("down", "");
    both_say("out of service: failing checks: web");
    b.wait_for_log("[INFO] serf: EventMemberUpdate: a");
}

#[test]
fn the_metrics_name_a_failed_member() {
    let builder = |name| AgentBuilder::new(Kind::Fyrd, name).arg("-profile=local");
    let a = builder("a").arg("-http-addr=unix:http.sock").start();
    let mut b = builder("b\"1").join(&a).start();
    wait_all_alive(&[&a, &b]);
    b.kill();
    until("b is named", || {
        http::get(&a, "/metrics")
            .body
            .contains(r#"fyrd_member_failed{member="b\"1"} 1"#)
    });
}

#[test]
fn commands_of_consul_suggest_their_equivalents() {
    for (command, meant) in [
        ("maint", "\"drain\""),
        ("keyring", "\"keys\""),
        ("reload", "\"systemctl reload fyrd\""),
    ] {
        let output = Kind::Fyrd.run(&[command]);
        assert_eq!(output.code, Some(127));
        assert!(
            output.stderr.contains(&format!("did you mean {meant}")),
            "{output:?}"
        );
    }
}

#[test]
fn errors_about_key_files_name_the_file_and_the_cause_but_not_the_key() {
    let hex = "0a1b".repeat(16);
    for flag in ["-encrypt-file=secret", "-keyring-file=secret"] {
        for (content, cause) in [
            (format!("{KEY_32} # production\n"), "a comment follows the key"),
            (
                format!("[\n\"{KEY_32}\" # production\n]"),
                "a comment follows the key",
            ),
            (format!("{hex}\n"), "found 64 hex digits"),
            (format!("[\"{}\"]", &KEY_32[..28]), "found 21 bytes"),
        ] {
            let builder = AgentBuilder::new(Kind::Fyrd, "a")
                .with_file("secret", &content)
                .arg(flag);
            let output = builder.try_start().unwrap_err().output;
            assert!(
                output.contains("'secret'") && output.contains(cause),
                "{flag}, {content}: {output}"
            );
            assert!(
                !output.contains(&KEY_32[..8]) && !output.contains(&hex[..8]),
                "{output}"
            );
        }
    }
}
