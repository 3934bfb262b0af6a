//! A host that was off catches up, whatever has happened to its seeds, and passes no old event to newer members.

use crate::support::event_client::EventClient;
use crate::support::event_scope::{let_events_age, reinstall, sync_and_send_end};
use crate::support::restarts::{
    assert_handles, handled, plain, send, stop, wait_for_end_of_gossip, with_plain_flags,
};
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive};

/// Returns a seed, and a member that has handled the event `v1` and is off.
fn seed_and_stopped_host() -> (Agent, Agent) {
    let seed = plain("seed").start();
    let mut host = plain("host").join(&seed).start();
    send(&seed, "v1");
    assert_handles(&host, &["v1"]);
    stop(&mut host, "INT");
    wait_for_end_of_gossip(&seed);
    (seed, host)
}

/// Gives a stopped agent another seed.
fn set_seed(agent: &mut Agent, seed: &Agent) {
    agent.set_args(vec![
        "-profile=wan".to_owned(),
        format!("-encrypt={KEY_32}"),
        format!("-retry-join={}", seed.address()),
    ]);
}

fn retire(agent: &mut Agent) {
    agent.cli(&["leave"]).success();
    assert_eq!(agent.wait_for_exit(), Some(0));
}

#[test]
fn a_worker_whose_seed_is_behind_runs_no_event_from_before_its_join() {
    let mut seed = plain("seed").start();
    let mut sender = plain("sender").join(&seed).start();
    send(&sender, "v1");
    assert_handles(&seed, &["v1"]);
    stop(&mut seed, "TERM");
    send(&sender, "reboot");
    stop(&mut sender, "TERM");

    let_events_age();
    seed.restart();
    let worker = plain("worker").join(&seed).start();
    sender.restart();
    wait_all_alive(&[&seed, &sender, &worker]);

    sync_and_send_end(&[&sender, &seed, &worker]);
    assert_handles(&seed, &["v1", "reboot", "end"]);
    assert_handles(&worker, &["end"]);
}

/// Members gossip to it before it has had a push/pull, because it has no seed to dial. The sender does not probe: a ping
/// would start the seed's join, and an event that overtakes that request is from before the join.
#[test]
fn a_reinstalled_seed_that_is_still_listed_handles_the_events_since_its_start() {
    let mut seed = plain("seed").start();
    let sender = plain("sender")
        .with_file("quiet.toml", "base = \"wan\"\nprobe_interval = \"0s\"\n")
        .arg("-profile=quiet.toml");
    let sender = sender.join(&seed).start();
    wait_all_alive(&[&seed, &sender]);
    stop(&mut seed, "KILL");

    reinstall(&mut seed);
    send(&sender, "v1");
    send(&sender, "v2");
    wait_for_end_of_gossip(&sender);
    seed.cli(&["join", &sender.address()]).success();
    assert_handles(&seed, &["v1", "v2"]);
}

#[test]
fn a_host_that_was_off_catches_up_although_all_servers_were_replaced() {
    let (mut seed, mut host) = seed_and_stopped_host();
    let mut second = plain("second").join(&seed).start();
    retire(&mut seed);
    let third = plain("third").join(&second).start();
    send(&second, "missed");
    assert_handles(&third, &["missed"]);
    retire(&mut second);
    wait_for_end_of_gossip(&third);

    set_seed(&mut host, &third);
    host.restart();
    until("the host has joined", || {
        third
            .statuses()
            .unwrap()
            .get("host")
            .is_some_and(|status| status == "alive")
    });

    sync_and_send_end(&[&third, &host]);
    assert_handles(&host, &["v1", "missed", "end"]);
    assert_handles(&third, &["missed", "end"]);
}

#[test]
fn a_host_that_was_off_catches_up_although_its_new_seed_has_restarted() {
    let (mut seed, mut host) = seed_and_stopped_host();
    let mut successor = plain("successor").start();
    successor.cli(&["join", &seed.address()]).success();
    send(&seed, "missed");
    assert_handles(&successor, &["missed"]);
    retire(&mut seed);
    stop(&mut successor, "TERM");
    successor.restart();

    set_seed(&mut host, &successor);
    host.restart();
    successor.wait_for_log("EventMemberJoin: host");

    sync_and_send_end(&[&successor, &host]);
    assert_handles(&host, &["v1", "missed", "end"]);
    assert_handles(&successor, &["missed", "end"]);
}

#[test]
#[ignore = "tools"]
fn a_host_that_has_left_catches_up_when_it_is_joined_again_through_serf() {
    let serf = with_plain_flags(AgentBuilder::new(Kind::Serf, "serf")).start();
    let mut retired = plain("retired").arg("-snapshot=snapshot").join(&serf).start();
    wait_all_alive(&[&serf, &retired]);
    retire(&mut retired);
    send(&serf, "missed");
    assert_handles(&serf, &["missed"]);

    retired.restart();
    wait_all_alive(&[&serf, &retired]);
    send(&retired, "new");
    assert_handles(&retired, &["missed", "new"]);
}

/// The burst is larger than the queue of events that wait for a join.
#[test]
fn a_host_sends_its_events_at_once_although_no_member_has_an_event_that_it_missed() {
    const BURST: usize = 300;
    const GAP_WARNING: &str = "no member supplied it in time";
    let mut seed = plain("seed").start();
    let mut peer = plain("peer").join(&seed).start();
    let mut host = plain("host").join(&peer).start();
    wait_all_alive(&[&seed, &peer, &host]);
    stop(&mut host, "TERM");
    stop(&mut peer, "TERM");
    send(&seed, "lost");
    wait_for_end_of_gossip(&seed);
    // With a new disk, the peer gets the event clock but not the event.
    reinstall(&mut peer);
    stop(&mut seed, "KILL");
    host.restart();

    let mut client = EventClient::connect(&host);
    for number in 0..BURST {
        client.send_event(&number.to_string());
    }
    for _ in 0..BURST {
        client.expect_success();
    }

    until("the peer has all events", || handled(&peer).len() == BURST);
    assert_eq!(
        host.log_count(GAP_WARNING),
        0,
        "the events have waited for the gap"
    );
    until("the sender has handled them", || handled(&host).len() == BURST);
}
