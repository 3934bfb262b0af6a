//! Rotations that a stolen host or a second operator interferes with, and rotations that stop halfway.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use fyrd_agent::rpc::client::Client;
use fyrd_agent::rpc::types::{RotateAction, RotateEvent, RotateRequest};

use crate::support::disk::Disk;
use crate::support::keys::{OTHER_KEY, fingerprint, keys_here};
use crate::support::theft::{cluster, exclusion_request, keys, rotate, rotate_until, with_keyring};
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive};

fn with_clients<const N: usize>(agent: &Agent, test: impl AsyncFnOnce([Client; N])) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let mut clients = Vec::new();
        for _ in 0..N {
            let address = format!("127.0.0.1:{}", agent.rpc_port());
            clients.push(Client::connect(&address, None).await.expect("the agent"));
        }
        test(clients.try_into().expect("all clients")).await;
    });
}

#[test]
fn a_stolen_host_that_keeps_installing_its_key_is_still_excluded() {
    let [lead, n2, n3, lost] = cluster();
    let is_done = AtomicBool::new(false);
    let output = std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    lost.cli(&["keys", "install", OTHER_KEY]);
                }
            });
        }
        until("the thief's key is installed", || keys(&n3).len() == 2);
        let output = rotate(&lead, &["-without=lost", "-cipher=chacha20poly1305", "-print"]);
        is_done.store(true, Relaxed);
        output
    });

    let output = output.success();
    let new = keys(&lead);
    assert!(
        new.len() == 1 && new[0].starts_with("chacha20poly1305:") && output.contains(&new[0]),
        "{output}"
    );
    assert_eq!([keys(&n2), keys(&n3)], [new.clone(), new]);
    assert_eq!(keys(&lost), [KEY_32, OTHER_KEY]);
}

#[test]
fn a_manually_installed_key_locks_the_keyring_and_steps_are_idempotent() {
    let [mut lead, n2, n3, lost] = cluster();
    for agent in [&lead, &n2, &n3] {
        keys_here(agent, &["install"]).success();
    }
    lead.kill();
    lead.restart();
    wait_all_alive(&[&lead, &n2, &n3, &lost]);

    let held = format!("{} (installed by hand)", fingerprint(OTHER_KEY));
    assert_eq!(lead.info()["encryption"]["held_back"], held);
    let refused = rotate(&lost, &["-without=n3", "-timeout=1s"]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("installed manually on this host"),
        "{refused:?}"
    );
    assert_eq!(keys(&lead), [KEY_32, OTHER_KEY]);

    for round in ["install", "use", "use", "remove", "install", "use", "remove"] {
        for agent in [&lead, &n2, &n3] {
            keys_here(agent, &[round]).success();
        }
    }
    for agent in [&lead, &n2, &n3] {
        assert_eq!(keys(agent), [OTHER_KEY]);
    }
}

#[test]
fn the_key_of_an_interrupted_rotation_is_listed_and_can_be_removed() {
    let [lead, n2, n3, lost] = cluster();
    with_clients(&lead, async |[mut client]| {
        rotate_until(&mut client, exclusion_request(), |event| {
            event == RotateEvent::Switched
        })
        .await;
    });

    let held = fingerprint(&keys(&n2)[0]);
    assert_eq!(n2.info()["encryption"]["held_back"], held);
    let list = n3.cli(&["keys", "list"]);
    assert!(
        list.stdout.contains(&format!("{held} is held back on lead")),
        "{list:?}"
    );
    let refused = lead.cli(&["keys", "rotate"]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("holds a key back"),
        "{refused:?}"
    );

    // The excluded host cannot decrypt n2's messages, so it is failed or unresponsive.
    lost.cli(&["leave"]);
    lead.cli(&["force-leave", "lost"]).success();
    lead.cli(&["keys", "remove", &held]).success();
    for agent in [&lead, &n2, &n3] {
        assert_eq!(keys(agent), [KEY_32]);
    }

    keys_here(&n2, &["install"]).success();
    for _ in 0..2 {
        keys_here(&n2, &["remove", &fingerprint(OTHER_KEY)]).success();
    }
    for wrong in [&fingerprint(KEY_32), KEY_32, "junk"] {
        assert_eq!(keys_here(&n2, &["remove", wrong]).code, Some(1), "{wrong}");
    }
    keys_here(&n2, &["install"]).success();
    keys_here(&n2, &["remove", OTHER_KEY]).success();
    assert_eq!(keys(&n2), [KEY_32]);
    // The force-leave above has ended the rejoin wait only on the host that ran it.
    n2.cli(&["force-leave", "lost"]).success();
    n2.cli(&["keys", "rotate"]).success();
}

#[test]
fn a_rotation_blocks_other_rotations_until_its_rpc_connection_closes() {
    let [lead, n2, n3, lost] = cluster();
    with_clients(&lead, async |[mut first, mut second]| {
        let mut request = exclusion_request();
        request.members.push("lost".to_owned());
        rotate_until(&mut first, request, |event| event == RotateEvent::Switched).await;

        let refused = second.recovery_tokens(vec!["n2".to_owned()]).await;
        assert!(refused.is_err_and(|error| error.to_string().contains("on this connection")));
        let refused = rotate(&n2, &["-without=lost"]);
        assert!(
            refused.stdout.contains("another rotation, led by lead")
                && refused.stdout.contains("both may have stopped"),
            "{refused:?}"
        );
    });

    assert_eq!(keys(&n2).len(), 2, "no key was removed");
    rotate(&lead, &["-without=lost"]).success();
    let new = keys(&lead);
    assert!(new.len() == 1 && !keys(&lost).contains(&new[0]));
    assert_eq!([keys(&n2), keys(&n3)], [new.clone(), new]);
}

#[test]
fn a_waiting_rotation_is_abandoned_when_another_one_excludes_a_host() {
    let [lead, n2, mut n3, lost] = cluster();
    let stopped = std::thread::scope(|scope| {
        n3.kill();
        let waiting = scope.spawn(|| rotate(&lead, &["-timeout=60s"]));
        lead.wait_for_log("Initiating key rotation");
        until("n3 has failed", || {
            n2.statuses().is_ok_and(|seen| seen["n3"] == "failed")
        });
        rotate(&n2, &["-without=lost"]).success();
        waiting.join().expect("the command")
    });

    assert!(
        stopped.code == Some(1) && stopped.stdout.contains("do not use its key again"),
        "{stopped:?}"
    );
    assert!(!stopped.stdout.contains("resume"), "{stopped:?}");
    assert!(keys(&lead).len() == 1 && keys(&lead) == keys(&n2) && keys(&lost) == [KEY_32]);
}

#[test]
fn a_rotation_whose_leader_dies_can_be_resumed_as_advised() {
    let [mut lead, n2, n3, _lost] = cluster();
    lead.cli(&["keys", "install", OTHER_KEY]).success();
    let resume = format!("keys rotate {}'", fingerprint(OTHER_KEY));

    n3.signal("STOP");
    let stopped = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| rotate(&lead, &[OTHER_KEY]));
        lead.wait_for_log("Initiating key rotation");
        lead.signal("KILL");
        waiting.join().expect("the command")
    });
    n3.signal("CONT");
    assert!(
        stopped.stdout.contains("the agent has stopped") && stopped.stdout.contains("to resume"),
        "{stopped:?}"
    );

    lead.wait_for_exit();
    lead.restart();
    n2.cli(&["join", &lead.address()]).success();
    let refused = rotate(&lead, &[]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains(&resume),
        "{refused:?}"
    );
    rotate(&lead, &[&fingerprint(OTHER_KEY)]).success();
}

#[test]
fn a_new_host_excluded_from_a_rotation_gets_no_recovery_token_until_trusted() {
    let [lead, n2, _n3, _lost] = cluster();
    let young = with_keyring("young").join(&lead).start();
    let key = young.info()["encryption"]["host_key"].clone();
    for agent in [&lead, &n2] {
        until("its key is known", || {
            agent.cli(&["keys", "hosts"]).stdout.contains(&key)
        });
    }

    let output = rotate(&lead, &["-without=lost"]).success();
    assert!(output.contains("-trust=young"), "{output}");
    for agent in [&lead, &n2] {
        until("it gets no token", || {
            agent.cli(&["keys", "token", "young"]).stdout.contains("revoked")
        });
    }

    n2.cli(&["keys", "trust", &key]).success();
    n2.cli(&["keys", "token", "young"]).success();
}

#[test]
#[ignore = "namespaces"]
fn a_rotation_excludes_a_stolen_host_despite_a_full_disk() {
    check_exclusion_with_broken_disk("cat /dev/zero >full", "rm full");
}

#[test]
#[ignore = "namespaces"]
fn a_rotation_excludes_a_stolen_host_despite_a_read_only_disk() {
    check_exclusion_with_broken_disk("mount -o remount,bind,ro $PWD", "mount -o remount,bind,rw $PWD");
}

fn check_exclusion_with_broken_disk(damage: &str, repair: &str) {
    const WITHOUT: [&str; 2] = ["-without=lost", "-since=2999-01-01"];
    let disk = Disk::new(1 << 20).expect("a small disk");
    disk.shell(&format!("echo {KEY_32} >ring"));
    let lead = with_keyring("lead").start();
    let lost = with_keyring("lost").join(&lead).start();
    let full = AgentBuilder::new(Kind::Fyrd, "full")
        .launcher(&disk.launcher())
        .join(&lead);
    let mut full = full
        .arg(format!("-keyring-file={}/ring", disk.path().display()))
        .start();
    wait_all_alive(&[&lead, &lost, &full]);

    let readiness = |agent: &Agent| agent.cli(&["keys", "hosts", "-format=json"]).success();
    for agent in [&lead, &full] {
        until("there is no problem", || {
            readiness(agent).contains(r#""problems": []"#)
        });
    }

    let old = keys(&lead);
    disk.shell(damage);
    until("the member is a problem", || {
        readiness(&lead).contains("full: cannot save its keyring")
    });
    let refused = rotate(&full, &WITHOUT);
    assert!(
        refused.stdout.contains("run the command on another host"),
        "{refused:?}"
    );
    assert_eq!(keys(&lead), old);

    let warned = rotate(&lead, &WITHOUT);
    assert_eq!(warned.code, Some(0), "{warned:?}");
    assert!(
        warned.stderr.contains("Warning: full will lose this change"),
        "{warned:?}"
    );
    assert!(!warned.stderr.contains("cannot tell"), "{warned:?}");
    let new = keys(&lead);
    assert!(new.len() == 1 && new != old && keys(&lost) == old);
    assert!(full.cli(&["keys", "token", "lost"]).stdout.contains("revoked"));

    disk.shell(repair).success();
    full.wait_for_log("The keyring is now stored");
    assert!(full.cli(&["keys", "hosts"]).success().contains("revoked"));
    full.kill();
    full.restart();
    until("it is back with the new key", || {
        full.statuses()
            .is_ok_and(|seen| seen.get("lead").is_some_and(|status| status == "alive"))
    });
    assert!(full.cli(&["keys", "token", "lost"]).stdout.contains("revoked"));
}

#[test]
fn the_agent_confirms_its_rejoin_wait_even_if_that_is_over_two_minutes() {
    const MINUTE: u64 = 60_000_000_000;
    for (rejoin_wait, confirmed) in [(0, 4 * MINUTE), (MINUTE, MINUTE)] {
        let lead = AgentBuilder::new(Kind::Fyrd, "lead").key(Some(KEY_32)).start();
        with_clients(&lead, async |[mut client]| {
            let start = RotateRequest {
                action: RotateAction::Start,
                timeout: 4 * MINUTE,
                rejoin_wait,
                ..RotateRequest::default()
            };
            let response = client.rotate(start).await.expect("an answer");
            assert_eq!(response.rejoin_wait, confirmed);
        });
    }
}
