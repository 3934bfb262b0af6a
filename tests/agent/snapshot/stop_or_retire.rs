//! A signal stops a host, and `fyrd leave` retires it (docs/snapshot.md#stop-or-retire-a-host).

use crate::support::restarts::{
    assert_handles, assert_plain_hosts_survive_every_stop, plain, send, stop, stop_together,
};
use crate::support::{Agent, KEY_32, wait_all_alive, wait_for_statuses};

const NOT_REJOINING: &str = "Not rejoining the cluster from the snapshot";

fn restart_with(agent: &mut Agent, more: &[&str]) {
    let mut flags = vec!["-profile=wan".to_owned(), format!("-encrypt={KEY_32}")];
    flags.extend(more.iter().map(|flag| flag.to_string()));
    agent.set_args(flags);
    agent.restart();
}

/// Restarts a stopped agent, and asserts that it does not dial its members.
#[track_caller]
fn assert_stays_out(agent: &mut Agent, more: &[&str]) {
    let before = agent.log_count(NOT_REJOINING);
    restart_with(agent, more);
    agent.wait_for_log_count(NOT_REJOINING, before + 1);
}

#[test]
fn five_plain_hosts_return_from_every_stop_with_the_current_key_and_the_missed_events() {
    let mut hosts = ["a", "b", "c", "d", "e"].map(|name| plain(name).start());
    assert_plain_hosts_survive_every_stop(&mut hosts, stop_together);
}

#[test]
fn hosts_that_were_stopped_in_turn_rejoin_in_the_opposite_order() {
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(|name| plain(name).start());
    a.cli(&["join", &b.address(), &c.address()]).success();
    wait_all_alive(&[&a, &b, &c]);
    stop(&mut a, "INT");
    send(&b, "first");
    assert_handles(&c, &["first"]);
    stop(&mut b, "INT");
    send(&c, "second");
    stop(&mut c, "INT");

    for host in [&mut c, &mut b, &mut a] {
        host.restart();
    }
    for host in [&a, &b, &c] {
        assert_handles(host, &["first", "second"]);
    }
}

#[test]
fn a_stopped_host_catches_up_with_the_same_seeds_or_none() {
    let a = plain("a").start();
    let mut b = plain("b").join(&a).start();
    stop(&mut b, "INT");
    wait_for_statuses(&[&a], &[("a", "alive"), ("b", "left")]);
    send(&a, "first");

    restart_with(&mut b, &[&format!("-retry-join={}", a.address())]);
    assert_handles(&b, &["first"]);
    stop(&mut b, "INT");
    send(&a, "second");

    restart_with(&mut b, &[]);
    assert_handles(&b, &["first", "second"]);
}

#[test]
fn a_stopped_host_with_other_seeds_does_not_merge_two_clusters() {
    let (a, other) = (plain("a").start(), plain("other").start());
    let mut b = plain("b").join(&a).start();
    stop(&mut b, "INT");

    // A stop before the new seed has answered must not make it the seed of the old members.
    let seed = format!("-retry-join={}", other.address());
    other.signal("STOP");
    assert_stays_out(&mut b, &[&seed]);
    stop(&mut b, "INT");
    other.signal("CONT");
    assert_stays_out(&mut b, &[&seed]);

    wait_for_statuses(&[&b, &other], &[("b", "alive"), ("other", "alive")]);
    wait_for_statuses(&[&a], &[("a", "alive"), ("b", "left")]);
}

#[test]
fn a_retired_host_stays_out_through_later_stops_until_a_start_with_rejoin() {
    let a = plain("a").start();
    let mut b = plain("b").join(&a).start();
    b.cli(&["leave"]).success();
    b.wait_for_exit();
    send(&a, "missed");

    for signal in ["INT", "KILL", "INT"] {
        assert_stays_out(&mut b, &[]);
        stop(&mut b, signal);
    }
    restart_with(&mut b, &["-rejoin"]);
    assert_handles(&b, &["missed"]);
}

#[test]
fn an_explicit_false_keeps_a_stopped_host_out_as_in_serf() {
    let a = plain("a").start();
    let mut b = plain("b").join(&a).start();
    b.write("agent.json", r#"{"rejoin_after_leave": false}"#);
    for setting in ["-config-file=agent.json", "-rejoin=false"] {
        stop(&mut b, "INT");
        assert_stays_out(&mut b, &[setting]);
    }

    // `fyrd leave` turns the stop that the snapshot still holds into a retirement.
    b.cli(&["leave"]).success();
    b.wait_for_exit();
    assert_stays_out(&mut b, &[]);
}
