//! An event that waits for the join survives a restart and a long outage, and reaches only the sender's own cluster.

use std::assert_matches;

use fyrd_core::serf::{Answer, Command, RetryJoin, Seeds};
use fyrd_sim::check::{ExactlyOnce, InOrder, Watch};
use fyrd_sim::fault::Fault;
use fyrd_sim::link::Link;
use fyrd_sim::{Disk, HostId, World};

use crate::support::{delivered_names, key, lossy_world, millis, secs, user_event};

/// Adds a host with a snapshot. It is down.
fn add_host(world: &mut World) -> HostId {
    let host = world.add_with(&format!("n{}", world.hosts().count()), |config| {
        config.records = true;
        config.rejoin_after_leave = true;
    });
    world.crash(host);
    host
}

fn start_with_seed(world: &mut World, host: HostId, seed: HostId) {
    world.host_mut(host).has_seeds = true;
    world.host_mut(host).seeds_hash = seed.0 as u64;
    world.start(host);
    let retry = Some(RetryJoin {
        names: vec![world.host(seed).name().to_owned()],
        every: secs(5),
        max: None,
    });
    let joined = Vec::new();
    world.seeds(host, Seeds { joined, retry });
}

fn add_cluster(world: &mut World, count: usize) -> Vec<HostId> {
    let hosts: Vec<HostId> = (0..count).map(|_| add_host(world)).collect();
    for &host in &hosts {
        start_with_seed(world, host, hosts[0]);
    }
    world.run_for(secs(30));
    assert!(world.all_alive(&hosts));
    hosts
}

fn send(world: &mut World, host: HostId, name: &str) {
    assert_eq!(world.ask(host, user_event(name, "")), Answer::Done);
}

/// A cluster of three, whose last host has restarted behind a partition. It has missed the event `missed`, and its own
/// event `boot` waits.
fn cluster_with_waiting_event() -> (World, Vec<HostId>, HostId) {
    let mut world = lossy_world(1, "wan");
    let mut others = add_cluster(&mut world, 3);
    let sender = others.pop().unwrap();
    world.crash(sender);
    send(&mut world, others[0], "missed");
    world.net.links.partition(&[sender], &others);
    world.run_for(secs(60));
    world.start(sender);
    send(&mut world, sender, "boot");
    (world, others, sender)
}

fn handled_before_join(world: &World, host: HostId) -> Vec<&str> {
    let deliveries = world.host(host).unstamped_deliveries().iter();
    deliveries.map(|(_, name)| name.as_str()).collect()
}

fn checker() -> Watch {
    Watch::with(vec![Box::new(ExactlyOnce::default())])
}

#[test]
fn a_waiting_event_is_handled_once_everywhere_however_its_sender_exits() {
    let exits: [fn(&mut World, HostId); 3] = [World::crash, World::stop, |world, host| {
        world.ask(host, Command::Leave);
        world.stop(host);
    }];
    for (number, exit) in exits.into_iter().enumerate() {
        for wait in [0, 600] {
            let (mut world, others, sender) = cluster_with_waiting_event();
            for _ in 0..2 {
                world.run_for(secs(wait));
                exit(&mut world, sender);
                world.start(sender);
            }
            send(&mut world, sender, "next");
            world.net.links.heal();
            world.run_for(secs(50));
            world.crash(sender);
            world.start(sender);
            world.run_for(secs(120));

            let case = format!("exit {number} after {wait} s");
            for &host in others.iter().chain([&sender]) {
                assert_eq!(
                    delivered_names(&world, host),
                    ["missed", "boot", "next"],
                    "{case}"
                );
            }
            assert_eq!(
                handled_before_join(&world, sender),
                ["boot"][..usize::from(wait > 0)]
            );
        }
    }
}

/// A cluster whose hosts are all down. The last one has missed the event `missed`.
fn stopped_cluster(count: usize) -> (World, Vec<HostId>, HostId) {
    let mut world = lossy_world(1, "wan");
    let mut others = add_cluster(&mut world, count);
    let sender = others.pop().unwrap();
    world.stop(sender);
    send(&mut world, others[0], "missed");
    world.run_for(secs(10));
    others.iter().for_each(|&host| world.stop(host));
    (world, others, sender)
}

#[test]
fn a_waiting_event_follows_the_missed_ones_when_all_hosts_restart() {
    for count in [2, 5, 14] {
        for latency in [1, 60, 400] {
            for head_start in [0, 3] {
                let (mut world, others, sender) = stopped_cluster(count);
                world.net.links.set_usual(Link::steady(millis(latency)));
                world.start(sender);
                send(&mut world, sender, "boot");
                world.run_for(secs(head_start));
                others.iter().for_each(|&host| world.start(host));
                world.run_for(secs(15));

                for host in [sender, others[0]] {
                    assert_eq!(
                        delivered_names(&world, host),
                        ["missed", "boot"],
                        "{count} hosts, {latency} ms, {head_start} s ahead"
                    );
                }
            }
        }
    }
}

/// Returns a peer and a sender that have restarted with a new key. The peer withholds the event `missed`, which the sender
/// lacks. The sender's event `boot` waits for their contact.
fn pair_with_unsupplied_event() -> (World, HostId, HostId) {
    let (mut world, others, sender) = stopped_cluster(3);
    let peer = others[1];
    for host in [peer, sender] {
        world.set_key(host, Some(key(2)));
        world.start(host);
    }
    send(&mut world, sender, "boot");
    (world, peer, sender)
}

#[test]
fn a_missed_event_that_no_peer_supplies_delays_only_the_senders_own_handlers() {
    let (mut world, peer, sender) = pair_with_unsupplied_event();
    world.run_for(secs(5));
    assert_eq!(delivered_names(&world, peer), ["missed", "boot"]);
    for number in 0..300 {
        send(&mut world, sender, &number.to_string());
    }
    assert_eq!(delivered_names(&world, sender), [""; 0]);

    world.run_for(secs(90));
    assert_eq!(delivered_names(&world, peer).len(), 302);
    assert_eq!(
        delivered_names(&world, sender),
        delivered_names(&world, peer)[1..]
    );
}

#[test]
fn a_sender_that_crashes_while_its_event_waits_behind_a_gap_still_handles_it_once() {
    let (mut world, peer, sender) = pair_with_unsupplied_event();
    world.run_for(secs(5));
    for _ in 0..2 {
        world.crash(sender);
        world.start(sender);
        world.run_for(secs(60));
        assert_eq!(delivered_names(&world, sender), ["boot"]);
    }
    assert_eq!(delivered_names(&world, peer), ["missed", "boot"]);
}

#[test]
fn after_60_seconds_the_sender_handles_its_events_and_the_cluster_gets_them_at_the_join() {
    let (mut world, mut others, sender) = cluster_with_waiting_event();
    world.run_for(millis(59_999));
    assert!(handled_before_join(&world, sender).is_empty());
    world.run_for(millis(2));
    assert_eq!(handled_before_join(&world, sender), ["boot"]);
    send(&mut world, sender, "later");
    assert_eq!(handled_before_join(&world, sender), ["boot", "later"]);

    world.run_for(secs(5));
    let new = add_host(&mut world);
    world.net.links.partition(&[sender], &[new]);
    start_with_seed(&mut world, new, others[0]);
    world.run_for(secs(600));
    world.net.links.heal();
    world.run_for(secs(400));

    assert_eq!(delivered_names(&world, new), [""; 0]);
    others.push(sender);
    for host in others {
        assert_eq!(delivered_names(&world, host), ["missed", "boot", "later"]);
    }
}

#[test]
fn an_event_is_refused_while_256_wait_and_none_is_lost() {
    let (mut world, others, sender) = cluster_with_waiting_event();
    let mut names = vec!["missed".to_owned(), "boot".to_owned()];
    for number in 1..256 {
        names.push(number.to_string());
        send(&mut world, sender, &number.to_string());
    }
    for _ in 0..2 {
        assert_matches!(world.ask(sender, user_event("refused", "")), Answer::Failed(_));
        world.run_for(secs(70));
    }

    world.net.links.heal();
    world.run_for(secs(200));
    send(&mut world, sender, "accepted");
    names.push("accepted".to_owned());
    world.run_for(secs(30));
    assert_eq!(delivered_names(&world, others[0]), names);
}

#[test]
fn the_command_succeeds_only_when_the_disk_has_stored_the_event() {
    for (disk, wait) in [
        (Disk::Slow(millis(100)), Some(100)),
        (Disk::Slow(millis(400)), Some(400)),
        (Disk::Hangs, None),
        (Disk::Fails, None),
    ] {
        let (mut world, _, sender) = cluster_with_waiting_event();
        world.set_disk(sender, disk);
        let start = world.now();
        let command = world.command(sender, user_event("second", ""));
        world.run_for(secs(1));
        let expected = wait.map(|wait| (start + millis(wait), Answer::Done));
        assert_eq!(world.host(sender).answers.get(&command), expected.as_ref());
    }
}

#[test]
fn an_event_that_a_full_disk_has_refused_is_stored_when_there_is_room() {
    let (mut world, others, sender) = cluster_with_waiting_event();
    world.set_disk(sender, Disk::Fails);
    let answer = world.ask(sender, user_event("second", ""));
    assert_matches!(answer, Answer::Failed(_));
    world.set_disk(sender, Disk::Swift);
    world.crash(sender);
    world.net.links.heal();
    world.start(sender);
    world.run_for(secs(30));
    assert_eq!(delivered_names(&world, others[0]), ["missed", "boot", "second"]);
}

#[test]
fn a_host_that_stops_with_a_failed_disk_handles_its_waiting_events() {
    for is_restored in [false, true] {
        let (mut world, _, sender) = cluster_with_waiting_event();
        if is_restored {
            world.crash(sender);
            world.start(sender);
        }
        world.set_disk(sender, Disk::Fails);
        world.stop(sender);
        assert_eq!(delivered_names(&world, sender), ["boot"], "{is_restored}");
    }
}

/// The host is its own seed, or has only discovery.
#[test]
fn a_lone_first_host_refuses_no_event_and_keeps_none_for_a_newcomer() {
    for is_own_seed in [true, false] {
        let mut world = lossy_world(1, "wan");
        let [first, new] = [(); 2].map(|()| add_host(&mut world));
        if is_own_seed {
            start_with_seed(&mut world, first, first);
        } else {
            world.host_mut(first).has_seeds = true;
            world.start(first);
        }
        send(&mut world, first, "boot");
        world.run_for(secs(61));
        for number in 0..300 {
            send(&mut world, first, &number.to_string());
        }
        assert_eq!(delivered_names(&world, first).len(), 301);

        world.run_for(secs(600));
        start_with_seed(&mut world, new, first);
        world.run_for(secs(120));
        assert!(world.all_alive(&[first, new]));
        assert_eq!(delivered_names(&world, new), [""; 0]);
    }
}

fn restart_without_seeds(world: &mut World, host: HostId) {
    world.stop(host);
    world.host_mut(host).has_seeds = false;
    world.start(host);
}

#[test]
fn a_host_with_seeds_that_reaches_only_itself_keeps_waiting() {
    let (mut world, _, sender) = cluster_with_waiting_event();
    world.join_without_replay(sender, sender);
    world.run_for(secs(70));
    assert_eq!(world.node(sender).events_awaiting_join_count(), 1);
}

#[test]
fn the_last_host_of_a_cluster_stops_waiting_once_it_joins_its_own_address() {
    let (mut world, _, sender) = cluster_with_waiting_event();
    restart_without_seeds(&mut world, sender);
    world.run_for(secs(70));
    world.join_without_replay(sender, sender);
    world.run_for(secs(5));
    send(&mut world, sender, "next");
    assert_eq!(world.node(sender).events_awaiting_join_count(), 0);
    assert_eq!(delivered_names(&world, sender), ["boot", "next"]);
}

#[test]
fn a_restarted_survivor_that_joins_its_own_address_sends_its_events_at_once() {
    let (mut world, _, sender) = cluster_with_waiting_event();
    world.run_for(secs(70));
    restart_without_seeds(&mut world, sender);
    world.join_without_replay(sender, sender);
    world.run_for(secs(1));
    assert_eq!(world.node(sender).events_awaiting_join_count(), 0);
    send(&mut world, sender, "next");
    assert_eq!(delivered_names(&world, sender), ["boot", "next"]);
}

/// It has nobody to rejoin, so it stops waiting, but has met no other cluster either.
#[test]
fn a_host_whose_members_have_all_failed_keeps_its_waiting_event_without_seeds() {
    let mut world = lossy_world(1, "wan");
    let hosts = add_cluster(&mut world, 2);
    let [seed, sender] = [hosts[0], hosts[1]];
    world.crash(seed);
    world.run_for(secs(300));
    world.stop(sender);
    start_with_seed(&mut world, sender, seed);
    send(&mut world, sender, "boot");

    restart_without_seeds(&mut world, sender);
    world.run_for(secs(120));
    world.start(seed);
    world.run_for(secs(120));
    for host in hosts {
        assert_eq!(delivered_names(&world, host), ["boot"]);
    }
}

#[test]
fn a_new_first_peer_gets_the_events_that_a_new_sender_has_accepted_in_the_last_minute() {
    for (wait, expected) in [(30, &["boot", "next"][..]), (70, &["next"])] {
        for sender_dials in [false, true] {
            let mut world = lossy_world(1, "wan");
            let [sender, new] = [(); 2].map(|()| add_host(&mut world));
            world.replace_disk(new);
            start_with_seed(&mut world, sender, new);
            send(&mut world, sender, "boot");
            world.run_for(secs(wait));
            if sender_dials {
                world.start(new);
            } else {
                start_with_seed(&mut world, new, sender);
            }
            world.run_for(secs(20));
            assert_eq!(world.node(sender).marks().event, 2);

            send(&mut world, sender, "next");
            world.run_for(secs(if sender_dials { 60 } else { 3 }));
            assert_eq!(delivered_names(&world, new), expected, "{sender_dials}");
        }
    }
}

#[test]
fn a_seed_that_boots_late_from_its_snapshot_gets_a_handled_event() {
    let mut world = lossy_world(1, "wan");
    let hosts = add_cluster(&mut world, 2);
    let seed = hosts[0];
    hosts.iter().for_each(|&host| world.crash(host));
    let sender = add_host(&mut world);
    start_with_seed(&mut world, sender, seed);
    send(&mut world, sender, "boot");
    world.run_for(secs(70));
    start_with_seed(&mut world, seed, seed);
    world.run_for(secs(30));
    assert_eq!(delivered_names(&world, seed), ["boot"]);
}

/// A stopped host whose event `boot` waits, and another cluster with the same key that is older than that event.
fn host_to_move() -> (World, HostId, Vec<HostId>) {
    let mut world = lossy_world(1, "wan");
    let strangers = add_cluster(&mut world, 2);
    let [former, sender] = add_cluster(&mut world, 2)[..] else {
        unreachable!()
    };
    world.crash(former);
    world.crash(sender);
    world.start(sender);
    send(&mut world, sender, "boot");
    world.run_for(secs(1));
    world.crash(sender);
    (world, sender, strangers)
}

#[test]
fn a_moved_host_that_restarts_before_its_first_contact_keeps_the_events_since_its_move() {
    let (mut world, sender, strangers) = host_to_move();
    world.net.links.partition(&[sender], &strangers);
    start_with_seed(&mut world, sender, strangers[0]);
    send(&mut world, sender, "new");
    world.run_for(secs(10));
    world.crash(sender);

    world.net.links.heal();
    start_with_seed(&mut world, sender, strangers[0]);
    world.run_for(secs(60));
    assert_eq!(delivered_names(&world, strangers[1]), ["new"]);
}

#[test]
fn a_moved_host_that_crashes_before_it_drops_its_waiting_events_does_not_send_them() {
    let (mut world, sender, strangers) = host_to_move();
    // The former member does not answer, so the first run ends before its join does.
    world.net.links.partition(&[sender], &[HostId(2)]);
    for seconds in [2, 60] {
        start_with_seed(&mut world, sender, strangers[0]);
        world.run_for(secs(seconds));
        world.crash(sender);
    }
    assert_eq!(delivered_names(&world, strangers[1]), [""; 0]);
}

#[test]
fn a_moved_host_that_crashes_before_its_join_has_ended_gets_the_events_since_its_first_contact() {
    let (mut world, moved, strangers) = host_to_move();
    world.net.links.partition(&[moved], &[HostId(2)]);
    send(&mut world, strangers[0], "old");
    world.run_for(secs(5));
    start_with_seed(&mut world, moved, strangers[0]);
    world.run_for(secs(2));
    world.crash(moved);

    send(&mut world, strangers[0], "missed");
    world.run_for(secs(600));
    start_with_seed(&mut world, moved, strangers[0]);
    world.run_for(secs(120));
    assert_eq!(delivered_names(&world, moved), ["missed"]);
}

#[test]
fn a_host_that_is_moved_to_another_cluster_drops_its_waiting_events() {
    for change in ["seed", "key", "name"] {
        let (mut world, sender, strangers) = host_to_move();
        if change == "key" {
            for &host in strangers.iter().chain([&sender]) {
                world.set_key(host, Some(key(2)));
            }
        } else if change == "name" {
            world.rename(sender, "clone");
        }

        start_with_seed(&mut world, sender, strangers[0]);
        send(&mut world, sender, "new");
        world.run_for(secs(120));
        world.crash(sender);
        world.start(sender);
        world.run_for(secs(120));
        assert_eq!(delivered_names(&world, strangers[1]), ["new"], "{change}");
    }
}

#[test]
fn a_restored_event_reaches_the_old_members_through_new_ones() {
    let (mut world, others, sender) = cluster_with_waiting_event();
    world.crash(sender);
    world.run_for(secs(5));
    let new = [(); 3].map(|()| add_host(&mut world));
    for host in new {
        start_with_seed(&mut world, host, others[0]);
    }
    world.run_for(secs(30));
    world.net.links.heal();
    world.start(sender);
    world.run_for(secs(30));
    assert_eq!(delivered_names(&world, others[0]), ["missed", "boot"]);
    assert_eq!(delivered_names(&world, new[0]), [""; 0]);
}

#[test]
fn a_rebuilt_cluster_gets_no_waiting_event_of_an_earlier_run() {
    let (mut world, others, sender) = cluster_with_waiting_event();
    world.crash(sender);
    world.run_for(secs(5));
    for &host in &others {
        world.crash(host);
        world.replace_disk(host);
    }
    for &host in &others {
        start_with_seed(&mut world, host, others[0]);
    }
    world.run_for(secs(30));
    world.net.links.heal();
    world.start(sender);
    world.run_for(secs(120));
    assert!(world.all_alive(&[sender, others[0]]));
    assert!(!delivered_names(&world, others[0]).contains(&"boot".to_owned()));
}

#[test]
fn the_checker_detects_a_waiting_event_that_a_restart_loses_or_repeats() {
    let [seed, sender] = [0, 1].map(HostId);
    for (fault, finding) in [
        (None, "[]"),
        (
            Some(Fault::SkipEarlyEvents(sender)),
            "n1 has lost event 'boot' in a crash",
        ),
        (
            Some(Fault::KeepEarlyEvents(sender)),
            "n1 has restored event 'boot', which it had sent",
        ),
    ] {
        let mut world = lossy_world(1, "wan");
        assert_eq!([(); 2].map(|()| add_host(&mut world)), [seed, sender]);
        if let Some(fault) = fault {
            world.plant(fault);
        }
        let mut watch = checker();
        world.start(seed);
        watch.run_for(&mut world, secs(5));
        world.crash(seed);
        start_with_seed(&mut world, sender, seed);
        send(&mut world, sender, "boot");
        watch.run_for(&mut world, secs(70));
        world.start(seed);
        for _ in 0..2 {
            world.crash(sender);
            start_with_seed(&mut world, sender, seed);
            watch.run_for(&mut world, secs(70));
        }

        let found = format!("{:?}", watch.findings());
        assert!(found.contains(finding), "{found}");
        assert!(fault.is_some() || watch.exemptions().is_empty());
    }
}

#[test]
fn the_checker_detects_a_waiting_event_that_overtakes_a_missed_one() {
    for is_planted in [false, true] {
        let (mut world, others, sender) = stopped_cluster(2);
        if is_planted {
            world.plant(Fault::DelayEvent(sender));
        }
        let mut watch = Watch::with(vec![Box::new(InOrder::default())]);
        world.start(sender);
        send(&mut world, sender, "boot");
        watch.run_for(&mut world, secs(3));
        world.start(others[0]);
        watch.run_for(&mut world, secs(15));

        let found = format!("{:?}", watch.findings());
        let finding = "n1 got event 'missed' (1) after its own waiting event (2)";
        assert_eq!(found.contains(finding), is_planted, "{found}");
    }
}
