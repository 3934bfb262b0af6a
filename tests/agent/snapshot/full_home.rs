//! The plain command on a full disk (docs/snapshot.md#disk-problems).

use crate::support::disk::Disk;
use crate::support::restarts::{assert_handles, plain, rotate, send, stop, wait_for_end_of_gossip};
use crate::support::{Agent, KEY_24, KEY_32, until, wait_all_alive};

const FILL: &str = "cat /dev/zero >>filler; true";

fn start_on(disk: &Disk) -> Agent {
    let mut launcher = disk.launcher();
    // The agent's working directory is lost in the namespace, and the tests need no other file.
    launcher.extend([
        "env".to_owned(),
        format!("STATE_DIRECTORY={}/state", disk.path().display()),
    ]);
    plain("full").launcher(&launcher).start()
}

fn pair_on(disk: &Disk) -> (Agent, Agent) {
    let peer = plain("peer").start();
    let agent = start_on(disk);
    agent.cli(&["join", &peer.address()]).success();
    wait_all_alive(&[&peer, &agent]);
    until("the reserve exists", || {
        disk.shell("test -s state/fyrd/*/.reserve").code == Some(0)
    });
    (peer, agent)
}

#[test]
#[ignore = "namespaces"]
fn a_crash_on_a_full_disk_repeats_no_event_and_loses_none() {
    let disk = Disk::new(12 << 20).unwrap();
    let (peer, mut agent) = pair_on(&disk);
    disk.shell(FILL);

    let mut events = Vec::new();
    for round in 0..3 {
        for number in 0..10 {
            events.push(format!("e{round}{number}"));
            // The payload fills the pages that the files have already.
            let payload = "x".repeat(400);
            peer.cli(&["event", "-coalesce=false", &events[events.len() - 1], &payload])
                .success();
            assert_handles(&agent, &events);
        }
        stop(&mut agent, "KILL");
        disk.shell(if round == 0 {
            "true"
        } else {
            "test ! -e state/fyrd/*/.reserve"
        })
        .success();

        events.push(format!("missed{round}"));
        send(&peer, &events[events.len() - 1]);
        agent.restart();
        assert_handles(&agent, &events);
    }
}

#[test]
#[ignore = "namespaces"]
fn a_start_that_can_write_nothing_skips_the_missed_events() {
    let disk = Disk::new(12 << 20).unwrap();
    let (peer, mut agent) = pair_on(&disk);
    stop(&mut agent, "TERM");
    disk.shell("rm -r state/fyrd/*/.reserve state/fyrd/*/gen-*")
        .success();

    let mut events = Vec::new();
    for round in 0..2 {
        disk.shell(FILL);
        send(&peer, &format!("missed{round}"));
        wait_for_end_of_gossip(&peer);
        agent.restart();
        agent.wait_for_log_count("skipping the missed events", round + 1);
        wait_all_alive(&[&agent, &peer]);

        events.push(format!("reboot{round}"));
        send(&peer, &events[round]);
        assert_handles(&agent, &events);
        agent.kill();
    }
}

#[test]
#[ignore = "namespaces"]
fn a_first_start_on_a_full_disk_gets_its_snapshot_once_there_is_room() {
    let disk = Disk::new(12 << 20).unwrap();
    disk.shell("mount -o remount,nr_inodes=2 $PWD && touch filler && ! mkdir probe")
        .success();
    let mut agent = start_on(&disk);
    assert_eq!(
        agent.info()["snapshot"]["state"].split([' ', ':']).next(),
        Some("degraded")
    );

    disk.shell("mount -o remount,nr_inodes=1000 $PWD").success();
    until("the snapshot is recording", || {
        agent.info()["snapshot"]["state"] == "recording"
    });
    rotate(&agent, KEY_32, KEY_24);
    stop(&mut agent, "TERM");
    agent.restart();
    agent.wait_for_log("Using the stored keyring");
}
