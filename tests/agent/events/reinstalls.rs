//! Hosts with a new disk run no old events, and neither they nor their peers lose a new one.

use crate::support::event_scope::{
    assert_handles_in_any_order, let_events_age, reinstall, sync_and_send_end,
};
use crate::support::restarts::{assert_handles, plain, send, stop, wait_for_end_of_gossip};
use crate::support::{Agent, wait_all_alive};

#[test]
fn rebuilt_servers_run_no_old_event_of_two_hosts_that_were_off() {
    let mut s1 = plain("s1").start();
    let [mut s2, mut a, mut b] = ["s2", "a", "b"].map(|name| plain(name).join(&s1).start());
    wait_all_alive(&[&s1, &s2, &a, &b]);
    send(&s1, "reboot");
    for agent in [&s1, &s2, &a, &b] {
        assert_handles(agent, &["reboot"]);
    }
    for agent in [&mut a, &mut b, &mut s2, &mut s1] {
        stop(agent, "KILL");
    }

    let_events_age();
    reinstall(&mut s1);
    reinstall(&mut s2);
    Agent::restart_together(vec![&mut a, &mut b]);
    wait_all_alive(&[&s1, &s2, &a, &b]);

    sync_and_send_end(&[&a, &b, &s1, &s2]);
    for agent in [&s1, &s2, &a, &b] {
        assert_handles(agent, &["reboot", "end"]);
    }
}

#[test]
fn a_host_that_was_off_runs_the_events_of_its_rebuilt_cluster() {
    let mut seed = plain("seed").start();
    let [mut a, mut off] = ["a", "off"].map(|name| plain(name).join(&seed).start());
    wait_all_alive(&[&seed, &a, &off]);
    send(&seed, "reboot");
    for agent in [&mut off, &mut a, &mut seed] {
        assert_handles(agent, &["reboot"]);
    }
    for agent in [&mut off, &mut a, &mut seed] {
        stop(agent, "KILL");
    }

    let_events_age();
    reinstall(&mut seed);
    reinstall(&mut a);
    // It gets the Lamport time that `reboot` had.
    send(&seed, "provision");
    off.restart();
    wait_all_alive(&[&seed, &a, &off]);

    sync_and_send_end(&[&off, &seed, &a]);
    for agent in [&seed, &a, &off] {
        assert_handles(agent, &["reboot", "provision", "end"]);
    }
}

/// The boot event has the first Lamport time, which was history when the worker joined.
#[test]
fn a_later_member_runs_the_boot_event_of_the_only_seed_with_a_new_disk() {
    let mut seed = plain("seed").arg("-retry-join=127.0.0.1:{port}").start();
    let founder = plain("founder").join(&seed).start();
    send(&founder, "v1");
    send(&founder, "v2");
    for agent in [&seed, &founder] {
        assert_handles(agent, &["v1", "v2"]);
        wait_for_end_of_gossip(agent);
    }
    let worker = plain("worker").join(&seed).start();
    wait_all_alive(&[&seed, &founder, &worker]);

    // No member may bring the cluster's event clock before the event is sent.
    founder.signal("STOP");
    worker.signal("STOP");
    stop(&mut seed, "KILL");
    reinstall(&mut seed);
    send(&seed, "boot");
    assert_handles(&seed, &["v1", "v2", "boot"]);
    founder.signal("CONT");
    worker.signal("CONT");
    wait_all_alive(&[&seed, &founder, &worker]);

    sync_and_send_end(&[&founder, &seed, &worker]);
    assert_handles_in_any_order(&worker, &["boot", "end"]);
    for agent in [&seed, &founder] {
        assert_handles_in_any_order(agent, &["v1", "v2", "boot", "end"]);
    }
}

#[test]
fn stored_events_reach_a_restarted_peer_although_the_seed_has_a_new_disk() {
    let mut seed = plain("seed").start();
    let [mut a, mut b] = ["a", "b"].map(|name| plain(name).join(&seed).start());
    wait_all_alive(&[&seed, &a, &b]);
    send(&a, "v1");
    assert_handles(&b, &["v1"]);
    stop(&mut b, "KILL");
    send(&a, "missed");
    assert_handles(&seed, &["v1", "missed"]);
    stop(&mut a, "KILL");
    stop(&mut seed, "KILL");

    let_events_age();
    reinstall(&mut seed);
    a.restart();
    b.restart();
    assert_handles(&b, &["v1", "missed"]);

    sync_and_send_end(&[&a, &b, &seed]);
    for agent in [&seed, &a, &b] {
        assert_handles(agent, &["v1", "missed", "end"]);
    }
}
