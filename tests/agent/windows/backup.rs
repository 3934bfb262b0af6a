//! Another program, such as a backup, has the agent's files open exclusively.

use crate::support::backup::Backup;
use crate::support::wine::Wine;
use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, until, wait_all_alive};

const STORE: &str = "state/gen-000001/db";
const LOG: &str = "state/essence-1";

#[test]
#[ignore = "wine"]
fn files_that_another_program_holds_do_not_count_as_damaged() {
    let wine = Wine::boot();
    let peer = AgentBuilder::new(Kind::Fyrd, "peer").key(Some(KEY_32)).start();
    let builder = wine.agent("w1").key(Some(KEY_32));
    let mut agent = builder.args(["-snapshot=state", "-rejoin"]).start();
    agent.cli(&["join", &peer.address()]).success();
    wait_all_alive(&[&peer, &agent]);
    peer.cli(&["keys", "rotate", KEY_16]).success();
    agent.cli(&["drain"]).success();
    leave(&mut agent);

    let keyring = ["state/.keyring-1", "state/.keyring-2"];
    for files in [&[STORE, LOG][..], &keyring, &["state/drain"]] {
        let _backup = Backup::hold(&wine, &agent.file("."), files);
        assert!(agent.try_restart().is_err(), "{files:?}");
    }

    for file in [STORE, LOG] {
        let _backup = Backup::hold(&wine, &agent.file("."), &[file]);
        agent.restart();
        wait_all_alive(&[&peer, &agent]);
        leave(&mut agent);
    }
    assert_eq!(agent.log_count("damaged") + agent.log_count("unusable"), 0);

    // The log is now the only copy.
    std::fs::remove_dir_all(agent.file("state/gen-000001")).unwrap();
    let backup = Backup::hold(&wine, &agent.file("."), &[LOG]);
    assert!(agent.try_restart().is_err());
    drop(backup);
    agent.restart();
    wait_all_alive(&[&peer, &agent]);
}

#[test]
#[ignore = "wine"]
fn ending_a_drain_warns_while_its_file_is_held() {
    let wine = Wine::boot();
    let agent = wine.agent("w").arg("-snapshot=state").start();
    agent.cli(&["drain"]).success();

    let backup = Backup::hold(&wine, &agent.file("."), &["state/drain"]);
    let output = agent.cli(&["drain", "-off"]);
    assert!(output.stderr.contains("could not be saved"), "{output:?}");

    drop(backup);
    let output = agent.cli(&["drain", "-off"]);
    assert!(!output.stderr.contains("could not be saved"), "{output:?}");
    assert!(!agent.file("state/drain").exists());
}

#[test]
#[ignore = "wine"]
fn a_held_handler_keeps_its_queued_runs() {
    const HANDLER: &str = "handlers/user-deploy.cmd";
    let wine = Wine::boot();
    let block =
        "@echo off\r\necho.>blocked\r\n:wait\r\nping -n 2 127.0.0.1 >nul\r\nif exist blocked goto wait\r\n";
    let mut agent = wine
        .agent("w")
        .with_file("handlers/user-block.cmd", block)
        .with_file(HANDLER, "@echo run>>runs\r\n")
        .args(["-snapshot=state", "-handler-dir=handlers"])
        .start();
    for event in ["block", "deploy"] {
        agent.cli(&["event", "-coalesce=false", event]).success();
    }
    until("the queue is blocked", || agent.file("blocked").exists());

    let backup = Backup::hold(&wine, &agent.file("."), &[HANDLER]);
    agent.wait_for_log("user-deploy.cmd: ");
    agent.cli(&["event", "-coalesce=false", "deploy"]).success();
    leave(&mut agent);
    assert!(agent.try_restart().is_err());
    assert_eq!(agent.read("runs"), "");

    drop(backup);
    std::fs::remove_file(agent.file("blocked")).unwrap();
    agent.restart();
    until("both events are handled", || agent.lines("runs").len() == 2);
}

fn leave(agent: &mut Agent) {
    agent.cli(&["leave"]).success();
    agent.wait_for_exit();
}
