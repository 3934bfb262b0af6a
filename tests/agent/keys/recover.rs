//! `keys recover` brings back a running host that has missed a key change, and changes nothing with a wrong key.

use crate::support::keys::{fingerprint, keys_with_input, recover};
use crate::support::lockout::{
    NEW, OLD, WRONG, assert_no_event_is_lost, builder, change_key, cluster, give_key, key_count,
    miss_rotation, pair_with_missed_switch, run_step, start, stop, wait_for_status,
};
use crate::support::theft::{keys, rotate, with_keyring, with_known_hosts};
use crate::support::{Agent, AgentBuilder, Kind, until, wait_all_alive};

const RETIRED: &str = "If 'fyrd keys list' on the other members shows this key, add -force.";

/// Requires that the command fails for this reason and keeps the keys. Returns its output.
#[track_caller]
fn assert_refused(host: &Agent, key: &str, reason: &str) -> String {
    let list = || host.cli(&["keys", "list", "-here"]).success();
    let before = list();
    let refused = recover(host, key);
    assert!(
        refused.code == Some(1) && refused.stdout.contains(reason),
        "{refused:?}"
    );
    assert_eq!(list(), before);
    refused.stdout
}

/// Lets a host without a snapshot handle an event, and restart with the old key. It must not run that event again
/// after `cure`.
fn assert_no_event_is_repeated(a: &Agent, b: &mut Agent, cure: impl FnOnce(&Agent)) {
    wait_all_alive(&[a, b]);
    a.cli(&["event", "-coalesce=false", "old"]).success();
    b.wait_for_log("user-event: old");
    miss_rotation(b, a);
    b.wait_for_log("uses a different key");
    let runs = b.log_count("user-event: old");

    cure(b);
    wait_all_alive(&[a, b]);
    a.cli(&["event", "-coalesce=false", "new"]).success();
    b.wait_for_log("user-event: new");
    assert_eq!(b.log_count("user-event: old"), runs);
}

fn retry_join(seed: &Agent) -> [String; 2] {
    [
        format!("-retry-join={}", seed.address()),
        "-retry-interval=1h".to_owned(),
    ]
}

/// In a pair, each host is alone and sees a different key, so `export` must work on such a host.
#[test]
fn the_advice_brings_a_host_back_and_its_old_command_line_still_works() {
    let [a, mut b] = cluster(["a", "b"]);
    miss_rotation(&mut b, &a);
    b.wait_for_log("a uses a different key");
    for text in [
        b.log(),
        b.cli(&["members"]).stderr,
        b.cli(&["join", &a.address()]).stderr,
        a.cli(&["keys", "token", "b"]).stdout,
        a.cli(&["keys", "use", "-force", NEW]).stderr,
    ] {
        assert!(
            text.contains("'fyrd keys recover'") && !text.contains("-here") && !text.contains("-replay"),
            "{text}"
        );
    }

    assert_no_event_is_lost(&[&a, &b], || {
        recover(&b, &a.cli(&["keys", "export"]).success()).success();
    });

    stop(&mut b, &a);
    b.restart();
    wait_all_alive(&[&a, &b]);
}

#[test]
fn a_host_that_gets_the_key_just_after_its_start_loses_no_event() {
    let [a, mut b] = cluster(["a", "b"]);
    miss_rotation(&mut b, &a);
    assert_no_event_is_lost(&[&a, &b], || {
        recover(&b, NEW).success();
    });
}

#[test]
fn a_host_that_was_suspended_loses_no_event() {
    let [a, b, c] = cluster(["a", "b", "c"]);
    c.signal("STOP");
    wait_for_status(&a, &c, "failed");
    // Gossip to a failed member would wait in its socket, and `-here` sends none.
    for step in ["install", "use", "remove"] {
        run_step(&a, step, NEW).success();
        run_step(&b, step, NEW).success();
    }
    c.signal("CONT");

    assert_no_event_is_lost(&[&a, &b, &c], || {
        recover(&c, NEW).success();
    });
}

#[test]
fn a_host_that_was_forgotten_loses_no_event() {
    let [a, b, mut c] = cluster(["a", "b", "c"]);
    stop(&mut c, &a);
    a.cli(&["force-leave", "-prune", "c"]).success();
    wait_all_alive(&[&a, &b]);
    change_key(&a);
    c.restart();

    assert_no_event_is_lost(&[&a, &b, &c], || {
        recover(&c, NEW).success();
    });
}

#[test]
#[ignore = "tools"]
fn a_host_that_returns_to_serf_members_loses_no_event() {
    let serf = AgentBuilder::new(Kind::Serf, "serf").key(Some(OLD));
    let [a, serf, mut c] = start([builder("a"), serf, builder("c")]);
    miss_rotation(&mut c, &a);
    assert_no_event_is_lost(&[&a, &serf, &c], || {
        recover(&c, NEW).success();
    });
}

#[test]
fn two_hosts_that_are_locked_out_together_return_one_by_one() {
    let [a, mut b, mut c, d] = cluster(["a", "b", "c", "d"]);
    stop(&mut b, &a);
    miss_rotation(&mut c, &a);
    b.restart();
    wait_for_status(&b, &c, "alive");
    until("b knows that it is locked out", || {
        b.info()["encryption"].contains_key("key_refused_by")
    });

    assert_no_event_is_lost(&[&a, &b, &c, &d], || {
        recover(&b, NEW).success();
        wait_for_status(&a, &b, "alive");
        recover(&c, NEW).success();
    });
}

#[test]
fn a_failed_member_does_not_block_the_return() {
    let [a, mut b, mut c] = cluster(["a", "b", "c"]);
    c.kill();
    wait_for_status(&a, &c, "failed");
    miss_rotation(&mut b, &a);
    assert_no_event_is_lost(&[&a, &b], || {
        recover(&b, NEW).success();
    });
}

#[test]
fn a_running_excluded_host_does_not_get_the_key_from_a_returning_one() {
    let mut builders = with_known_hosts(&["a", "b", "lost"]);
    let [a, mut b, lost] = start(std::array::from_fn(|_| builders.remove(0)));
    stop(&mut b, &a);
    rotate(&a, &["-without=lost"]).success();
    b.restart();
    wait_for_status(&lost, &b, "alive");

    assert_no_event_is_lost(&[&a, &b], || {
        recover(&b, &keys(&a)[0]).success();
    });
    assert_eq!(keys(&b), keys(&a));
    assert_eq!(keys(&lost), [OLD]);
}

#[test]
fn a_host_that_missed_only_the_switch_has_joined_when_the_command_succeeds() {
    let [a, b] = pair_with_missed_switch();
    assert_no_event_is_lost(&[&a, &b], || {
        let output = recover(&b, NEW).success();
        assert!(output.contains("Joined a."), "{output}");
        assert_eq!(b.statuses().expect("members")["a"], "alive");
    });

    assert_eq!(key_count(&b), 1);
    for warning in ["key_refused_by", "missed_key", "key_warning", "restart_warning"] {
        assert_eq!(b.info()["encryption"].get(warning), None);
    }
    assert!(!b.log().contains(NEW));
}

#[test]
fn the_pipe_completes_half_finished_steps() {
    for steps in [&["install"][..], &["install", "use"]] {
        let [a, mut b] = cluster(["a", "b"]);
        miss_rotation(&mut b, &a);
        for step in steps {
            run_step(&b, step, NEW).success();
        }
        if steps.contains(&"use") {
            wait_all_alive(&[&a, &b]);
        }

        recover(&b, &a.cli(&["keys", "export"]).success()).success();
        wait_all_alive(&[&a, &b]);
        a.cli(&["keys", "rotate"]).success();
    }
}

#[test]
fn an_agent_without_storage_takes_the_key_with_a_warning_and_repeats_no_event() {
    let a = builder("a").start();
    let mut b = builder("b").arg("-snapshot=").args(retry_join(&a)).start();
    assert_no_event_is_repeated(&a, &mut b, |b| {
        let doubts = b.cli(&["members"]).stderr;
        assert!(
            doubts.contains("different key") && !doubts.contains("no seed"),
            "{doubts}"
        );

        let output = recover(b, NEW);
        assert!(output.stderr.contains("The next restart will use"), "{output:?}");
        output.success();
    });
}

#[test]
fn a_token_repeats_no_event_on_a_host_without_a_snapshot() {
    let mut builders = with_known_hosts(&["a", "b"]);
    let a = builders.remove(0).start();
    let mut b = builders.remove(0).arg("-snapshot=").args(retry_join(&a)).start();
    assert_no_event_is_repeated(&a, &mut b, |b| {
        recover(b, &a.cli(&["keys", "token", "b"]).success()).success();
    });
}

#[test]
fn a_token_brings_the_missed_events_to_a_host_with_a_snapshot_even_without_rejoin() {
    let mut builders = with_known_hosts(&["a", "b"]);
    let a = builders.remove(0).start();
    let mut b = builders
        .remove(0)
        .arg("-snapshot=snapshot")
        .args(retry_join(&a))
        .start();
    wait_all_alive(&[&a, &b]);
    miss_rotation(&mut b, &a);
    a.cli(&["event", "-coalesce=false", "missed"]).success();

    recover(&b, &a.cli(&["keys", "token", "b"]).success()).success();
    b.wait_for_log("user-event: missed");
}

#[test]
fn a_fetched_token_brings_the_missed_events_to_a_forgotten_host() {
    let mut builders = with_known_hosts(&["a", "b", "laptop"]);
    let [a, b, laptop] = start(std::array::from_fn(|_| {
        builders
            .remove(0)
            .with_file("forget.json", r#"{"reconnect_timeout":"20s"}"#)
            .arg("-config-file=forget.json")
    }));
    laptop.signal("STOP");
    wait_for_status(&a, &laptop, "failed");
    rotate(&a, &["-offline=1h"]).success();
    wait_all_alive(&[&a, &b]);
    a.cli(&["event", "-coalesce=false", "missed"]).success();
    b.wait_for_log("user-event: missed");

    laptop.signal("CONT");
    laptop.wait_for_log("user-event: missed");
}

#[test]
fn an_agent_that_knows_no_host_tries_the_target_of_the_advised_join() {
    let a = AgentBuilder::new(Kind::Fyrd, "a").key(Some(NEW)).start();
    let b = builder("b").start();
    assert_restart_is_advised_before_the_join(&assert_refused(&b, NEW, "knows no member or seed"));
    assert_eq!(b.cli(&["join", &a.address()]).code, Some(1));
    recover(&b, NEW).success();
    wait_all_alive(&[&a, &b]);
}

/// A healthy host, and two that have missed its rotation and know only each other: the seed, and a host that has joined it.
fn locked_out_with_the_seed() -> [Agent; 3] {
    let healthy = AgentBuilder::new(Kind::Fyrd, "healthy").key(Some(NEW)).start();
    let seed = builder("seed").start();
    let host = builder("host").args(retry_join(&seed)).start();
    wait_all_alive(&[&seed, &host]);
    [healthy, seed, host]
}

#[test]
fn the_advised_join_brings_back_a_host_whose_seed_is_locked_out_too() {
    let [healthy, seed, host] = locked_out_with_the_seed();
    let advice = assert_refused(&host, NEW, "hosts with another key: 1, not answering: 0");

    assert_eq!(host.cli(&["join", &healthy.address()]).code, Some(1));
    assert!(recover(&host, NEW).success().contains("Joined healthy."));
    recover(&seed, NEW).success();

    wait_all_alive(&[&healthy, &seed, &host]);
    assert_restart_is_advised_before_the_join(&advice);
}

/// The join lets a stolen host's events into the cluster.
#[track_caller]
fn assert_restart_is_advised_before_the_join(advice: &str) {
    let (before, _) = advice.split_once("'fyrd join ADDRESS'").expect(advice);
    for part in ["stolen host", "-retry-join=ADDRESS"] {
        assert!(before.contains(part), "{advice}");
    }
}

#[test]
fn a_wrong_key_changes_nothing_and_the_error_counts_the_hosts() {
    let [a, mut b, mut c] = cluster(["a", "b", "c"]);
    miss_rotation(&mut b, &a);
    c.kill();
    assert_refused(&b, WRONG, "(hosts with another key: 1, not answering: 1)");
    assert_refused(&b, OLD, "no host answered with the key");
    assert_refused(&b, "", "pipe in the key that 'fyrd keys export' prints");
}

#[test]
fn a_pipe_in_the_wrong_direction_is_refused_with_each_kind_of_storage() {
    let with_unusable_host_key = with_keyring("a").with_file("ring.host-key", "damaged");
    for (a, restarts) in [
        (builder("a"), false),
        (with_unusable_host_key, false),
        (builder("a").arg("-snapshot=snapshot"), true),
        (with_keyring("a"), true),
    ] {
        let mut a = a.arg("-profile=local").start();
        let mut b = builder("b").arg("-profile=local").args(retry_join(&a)).start();
        wait_all_alive(&[&a, &b]);
        miss_rotation(&mut b, &a);
        if restarts {
            a.signal("INT");
            a.wait_for_exit();
            a.restart();
        }

        let refusal = assert_refused(&a, &b.cli(&["keys", "export"]).success(), RETIRED);
        assert!(!refusal.contains("export"), "{refusal}");
    }
}

#[test]
fn a_host_that_rotated_alone_returns_with_force() {
    let [a, b, c] = cluster(["a", "b", "c"]);
    a.cli(&["keys", "rotate", NEW]).success();
    give_key(&c, WRONG);

    assert_no_event_is_lost(&[&a, &b, &c], || {
        assert_refused(&c, NEW, RETIRED);
        let output = keys_with_input(&c, &["recover", "-force"], NEW).success();
        assert!(!output.contains("Joined"), "{output}");
    });
}

#[test]
fn a_forced_recovery_advises_a_repeat_that_joins() {
    let [a, mut b] = cluster(["a", "b"]);
    miss_rotation(&mut b, &a);

    let forced = keys_with_input(&b, &["recover", "-force"], NEW);
    assert!(
        forced.stderr.ends_with("repeat the command without -force.\n"),
        "{forced:?}"
    );
    let repeated = recover(&b, NEW);
    assert!(
        repeated.stdout.contains("Joined a") && !repeated.stderr.contains("-force"),
        "{repeated:?}"
    );
    wait_all_alive(&[&a, &b]);
}

#[test]
fn a_healthy_host_keeps_both_keys_during_a_rotation() {
    let [a, b] = cluster(["a", "b"]);
    a.cli(&["keys", "install", NEW]).success();
    recover(&b, OLD).success();
    assert_refused(&b, NEW, "hosts with another key: 1");

    a.cli(&["keys", "use", NEW]).success();
    recover(&b, NEW).success();
    keys_with_input(&b, &["recover", "-force"], NEW).success();
    assert_eq!(key_count(&b), 2);
    assert_eq!(b.info()["encryption"]["primary_key"], fingerprint(NEW));
}

#[test]
fn a_key_that_cannot_be_saved_is_not_used() {
    let [a, mut b] = cluster(["a", "b"]);
    miss_rotation(&mut b, &a);
    std::fs::create_dir(b.file("snapshot/.keyring-1")).expect("a directory in place of the file");
    assert_refused(&b, NEW, "could not be saved");
}

#[test]
#[ignore = "tools"]
fn serf_confirms_a_key_but_cannot_take_one() {
    let serf = AgentBuilder::new(Kind::Serf, "serf").key(Some(OLD));
    let [serf, mut b] = start([serf, builder("b")]);
    stop(&mut b, &serf);
    for flag in [
        format!("-install={NEW}"),
        format!("-use={NEW}"),
        format!("-remove={OLD}"),
    ] {
        serf.cli(&["keys", &flag]).success();
    }
    b.restart();

    assert_refused(&b, WRONG, "no host answered with the key");
    assert!(recover(&b, NEW).success().contains("Joined serf."));

    let refused = recover(&serf, NEW);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("needs a restart with the key"),
        "{refused:?}"
    );
}
