//! What a node restores from its snapshot after a restart (docs/internals/storage.md#the-snapshot).

use std::sync::Arc;
use std::time::Duration;

use fyrd_core::addr::RawAddr;
use fyrd_core::serf::memory::MemberRecord;
use fyrd_core::serf::{Answer, Command, MemberEventKind, MemberStatus, QueryParams, RetryJoin, Seeds};
use fyrd_core::swim::members::Facts;
use fyrd_core::time::Time;
use fyrd_core::wire::{Alive, Message};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{delivered_names, secs, user_event};

const SEEDS: [u64; 4] = [31, 32, 33, 34];

fn named_event(name: &str) -> Command {
    user_event(name, name)
}

/// The seconds after which failed and left members are reaped. The default of a day would make the tests slow.
const REAP_TIMEOUT_SECS: u64 = 3600;

/// A cluster whose members all have snapshots.
fn cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    cluster_of(WorldConfig::new(seed), count)
}

fn cluster_of(mut config: WorldConfig, count: usize) -> (World, Vec<HostId>) {
    config.profile.serf.reconnect_timeout = secs(REAP_TIMEOUT_SECS);
    config.profile.serf.tombstone_timeout = secs(REAP_TIMEOUT_SECS);
    let mut world = World::new(config);
    let hosts: Vec<HostId> = (0..count)
        .map(|i| world.add_with(&format!("n{i}"), |config| config.records = true))
        .collect();
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    (world, hosts)
}

/// Starts a host from its snapshot, without rejoining the stored members.
fn start_without_rejoin(world: &mut World, host: HostId) {
    world.start_with(host, |config| config.left = true);
}

#[test]
fn only_events_missed_while_down_are_replayed_once_and_in_order() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 4);
        let restarted = hosts[3];
        let sender = hosts[0];
        for i in 0..20 {
            world.ask(hosts[i % 4], named_event(&format!("before{i}")));
        }
        // The host must have sent its own event.
        let all = |world: &World| hosts.iter().all(|host| delivered_names(world, *host).len() == 20);
        assert!(world.run_until(secs(60), all));
        world.crash(restarted);
        // Send enough events to wrap the 512-slot event buffer.
        for i in 0..508 {
            world.ask(sender, named_event(&format!("missed{i:03}")));
        }
        // The first node that is asked must know all of them.
        let heard = |world: &World| {
            hosts[..3]
                .iter()
                .all(|host| delivered_names(world, *host).len() == 528)
        };
        assert!(world.run_until(secs(600), heard), "seed {seed}");
        world.start(restarted);
        world.run_for(secs(120));
        let heard = delivered_names(&world, restarted).split_off(20);

        let missed: Vec<String> = (0..508).map(|i| format!("missed{i:03}")).collect();
        assert_eq!(heard, missed, "seed {seed}");
    }
}

/// Keeps this host from joining others, and others from joining it.
fn block_all_streams(world: &mut World, host: HostId, hosts: &[HostId]) {
    for &other in hosts.iter().filter(|other| **other != host) {
        world.net.links.block_streams(host, other);
    }
}

/// Peers that have not noticed the restart gossip to the host before it has rejoined.
#[test]
fn gossiped_events_wait_for_older_ones_that_were_missed() {
    for seed in SEEDS {
        // Disable repair, as in Serf. Otherwise probes would reveal the missing events before the join.
        let mut config = WorldConfig::new(seed);
        config.profile.repair_interval = Duration::ZERO;
        let (mut world, hosts) = cluster_of(config, 4);
        let restarted = hosts[3];
        let sender = hosts[0];
        world.ask(sender, named_event("before"));
        assert!(world.run_until(secs(60), |world| delivered_names(world, restarted).len() == 1));
        world.crash(restarted);
        for i in 0..30 {
            world.ask(sender, named_event(&format!("missed{i:02}")));
            world.run_for(Duration::from_millis(100));
        }

        start_without_rejoin(&mut world, restarted);
        block_all_streams(&mut world, restarted, &hosts);
        world.run_for(secs(1));
        assert_eq!(
            delivered_names(&world, restarted).len(),
            1,
            "seed {seed}: it waits"
        );

        world.net.links.heal();
        // The host has left for good, so it catches up only by a replay.
        world.join(restarted, sender);
        world.run_for(secs(30));

        let missed: Vec<String> = (0..30).map(|i| format!("missed{i:02}")).collect();
        assert_eq!(
            delivered_names(&world, restarted).split_off(1),
            missed,
            "seed {seed}"
        );
        assert!(world.all_alive(&hosts));
    }
}

/// Held events are delivered eventually, even if the host never rejoins.
#[test]
fn events_do_not_wait_for_ever_for_a_join() {
    let (mut world, hosts) = cluster(43, 4);
    let restarted = hosts[3];
    let sender = hosts[0];
    world.ask(sender, named_event("before"));
    assert!(world.run_until(secs(60), |world| delivered_names(world, restarted).len() == 1));

    world.crash(restarted);

    block_all_streams(&mut world, restarted, &hosts);
    world.start(restarted);
    for i in 0..5 {
        world.ask(sender, named_event(&format!("after{i}")));
    }

    assert!(world.run_until(secs(14), |world| delivered_names(world, restarted).len() > 1));
    let expected = ["before", "after0", "after1", "after2", "after3", "after4"];
    assert_eq!(delivered_names(&world, restarted), expected);
}

#[test]
fn clocks_do_not_run_back_over_a_restart() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 4);
        for round in 0..5 {
            let node = hosts[round % 4];
            world.ask(node, named_event(&format!("round{round}")));
            world.ask(
                node,
                Command::Query(QueryParams {
                    name: "q".into(),
                    ..QueryParams::default()
                }),
            );
            world.ask(
                node,
                Command::SetTags([("round".to_owned(), round.to_string())].into()),
            );

            // Crash immediately, and read the restored clocks before any peer can raise them.
            let marks = world.node(node).marks();
            let announced = world.node(node).announced();
            assert!(marks.cover(&announced), "{marks:?} {announced:?}");
            world.crash(node);
            world.start(node);
            let after = world.node(node).marks();
            assert!(
                after.cover(&marks),
                "seed {seed}: {marks:?}, after the restart {after:?}"
            );
            assert!(
                after.incarnation > marks.incarnation,
                "peers believe nothing of the same incarnation"
            );
            assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
        }
    }
}

#[test]
fn a_query_is_not_delivered_again_after_a_restart() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 3);
        let asked = Command::Query(QueryParams {
            name: "once".into(),
            ..QueryParams::default()
        });
        world.ask(hosts[0], asked);
        // Crash as soon as it has arrived, while it is still being gossiped.
        assert!(world.run_until(secs(5), |world| !world.host(hosts[2]).queries().is_empty()));
        world.crash(hosts[2]);
        world.start(hosts[2]);
        world.run_for(secs(30));
        assert_eq!(world.host(hosts[2]).queries(), ["once"], "seed {seed}");
    }
}

#[test]
fn left_and_failed_members_stay_listed_across_a_restart_until_reaped() {
    for seed in [31, 32] {
        let (mut world, hosts) = cluster(seed, 5);
        let witness = hosts[0];
        assert_eq!(world.ask(hosts[3], Command::Leave), Answer::Done);
        world.crash(hosts[3]);
        world.crash(hosts[4]);
        assert!(world.run_until(secs(120), |world| {
            let host = world.host(witness);
            host.status_of("n3") == Some(MemberStatus::Left)
                && host.status_of("n4") == Some(MemberStatus::Failed)
        }));
        let gone = world.now();
        world.run_for(secs(REAP_TIMEOUT_SECS / 2));

        world.crash(witness);
        world.start(witness);
        assert_eq!(
            world.host(witness).status_of("n3"),
            Some(MemberStatus::Left),
            "seed {seed}"
        );
        assert_eq!(
            world.host(witness).status_of("n4"),
            Some(MemberStatus::Failed),
            "seed {seed}"
        );
        assert_eq!(
            world.host(witness).status_of("n1"),
            None,
            "who was there has to be met again"
        );

        let again = |kind, name: &str| {
            let events = world.host(witness).member_events(kind, name);
            events.into_iter().filter(|at| *at > gone).count()
        };
        assert_eq!(
            again(MemberEventKind::Leave, "n3") + again(MemberEventKind::Failed, "n4"),
            0
        );

        // The reap timeout counts from the leave or failure, not from the restart.
        let reaped = |world: &World| {
            ["n3", "n4"].iter().all(|name| {
                let events = world.host(witness).member_events(MemberEventKind::Reap, name);
                events.len() == 1
            })
        };
        assert!(world.run_until(secs(REAP_TIMEOUT_SECS), reaped), "seed {seed}");
        assert!(world.now().since(gone) < secs(REAP_TIMEOUT_SECS + 120));
    }
}

#[test]
fn a_restarted_node_ignores_a_stale_leave_intent() {
    let (mut world, hosts) = cluster(41, 3);
    // n2 leaves and comes back, so its leave is old.
    assert_eq!(world.ask(hosts[2], Command::Leave), Answer::Done);
    world.crash(hosts[2]);
    assert!(
        world.run_until(secs(60), |world| world.host(hosts[0]).status_of("n2")
            == Some(MemberStatus::Left))
    );
    world.start(hosts[2]);
    world.join_without_replay(hosts[2], hosts[1]);
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    world.run_for(secs(60));

    world.crash(hosts[0]);
    world.start(hosts[0]);
    // The first thing that it hears is the old leave, at the Lamport time that it had.
    let plain = {
        let mut plain = vec![8];
        let intent = fyrd_core::wire::LeaveIntent {
            ltime: 4,
            node: "n2",
            prune: false,
            forced: false,
        };
        fyrd_core::wire::SerfMessage::Leave(intent).encode(&mut plain);
        plain
    };
    world.forge(world.host(hosts[1]).addr(), hosts[0], plain);
    world.run_for(secs(1));

    assert!(world.run_until(secs(10), |world| world.all_alive(&hosts)));
    world.run_for(secs(60));
    assert!(world.all_alive(&hosts));
}

#[test]
fn a_member_that_failed_long_ago_can_rejoin() {
    let (mut world, hosts) = cluster(42, 4);
    world.crash(hosts[3]);
    let failed = |world: &World| world.all_see(&hosts[..3], hosts[3], MemberStatus::Failed);
    assert!(world.run_until(secs(120), failed));

    for &host in &hosts[..3] {
        world.crash(host);
    }
    world.run_for(secs(600));
    for &host in &hosts {
        world.start(host);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    assert!(world.now() > Time::ZERO + secs(600));
}

#[test]
#[ignore = "slow"]
fn a_restarted_node_learns_which_members_left_or_failed_meanwhile() {
    // It must not matter which side initiates the join.
    for (seed, initiates) in SEEDS.into_iter().flat_map(|seed| [(seed, true), (seed, false)]) {
        let (mut world, hosts) = cluster(seed, 5);
        let restarted = hosts[0];
        world.run_for(secs(60));
        world.crash(restarted);
        assert_eq!(world.ask(hosts[3], Command::Leave), Answer::Done);
        world.crash(hosts[3]);
        world.crash(hosts[4]);
        // After this time no member lists the dead.
        world.run_for(secs(600));

        let back = world.now();
        if initiates {
            world.start(restarted);
        } else {
            start_without_rejoin(&mut world, restarted);
            world.join_without_replay(hosts[1], restarted);
        }

        let known = |world: &World| {
            let host = world.host(restarted);
            host.status_of("n3") == Some(MemberStatus::Left)
                && host.status_of("n4") == Some(MemberStatus::Failed)
        };
        assert!(world.run_until(secs(60), known), "seed {seed}, goes: {initiates}");
        let event_count = |kind, name: &str| {
            let events = world.host(restarted).member_events(kind, name);
            events.into_iter().filter(|at| *at > back).count()
        };
        assert_eq!(event_count(MemberEventKind::Leave, "n3"), 1, "seed {seed}");
        assert_eq!(event_count(MemberEventKind::Failed, "n4"), 1, "seed {seed}");
        assert_eq!(
            event_count(MemberEventKind::Failed, "n1") + event_count(MemberEventKind::Failed, "n2"),
            0
        );

        // The one that failed is tried again, and found when it is back.
        world.start(hosts[4]);
        let found = |world: &World| world.host(restarted).status_of("n4") == Some(MemberStatus::Alive);
        assert!(world.run_until(secs(300), found), "seed {seed}");

        // Another restart finds the new state, not the old one.
        world.run_for(secs(REAP_TIMEOUT_SECS / 2));
        world.crash(restarted);
        world.start(restarted);
        assert_eq!(
            world.host(restarted).status_of("n3"),
            Some(MemberStatus::Left),
            "seed {seed}"
        );
        let forgotten = |world: &World| world.host(restarted).status_of("n3").is_none();
        assert!(
            world.run_until(secs(REAP_TIMEOUT_SECS / 2 + 120), forgotten),
            "seed {seed}"
        );
    }
}

/// Sends `host` a forged alive message for each of `others`.
fn forge_alive(world: &mut World, host: HostId, others: &[HostId]) {
    for &other in others {
        let RawAddr::V4(addr) = world.host(other).config.addr else {
            panic!("simulated hosts have IPv4 addresses")
        };
        let mut plain = Vec::new();
        let name = world.host(other).name().to_owned();
        let alive = Alive {
            incarnation: 9,
            node: &name,
            addr: &addr,
            port: world.host(other).config.port,
            meta: b"\xff\x80",
            vsn: &[1, 5, 2, 2, 5, 5],
            reached: false,
        };
        Message::Alive(alive).encode(&mut plain);
        world.forge(world.host(other).addr(), host, plain);
    }
}

/// A node keeps dialling its stored peers until a push/pull succeeds, even if gossip has announced all of them.
#[test]
fn a_member_known_only_by_gossip_is_still_asked_for_missed_events() {
    let (mut world, hosts) = cluster(51, 3);
    let restarted = hosts[2];
    world.crash(restarted);
    world.ask(hosts[0], named_event("missed"));
    world.run_for(secs(2));

    // Its first dials fail.
    world.net.links.partition(&hosts[..2], &hosts[2..]);
    world.start(restarted);
    let first_dials = world.host(restarted).counters().streams_dialled;
    world.run_for(secs(12));
    assert!(world.host(restarted).counters().streams_dialled > first_dials);

    forge_alive(&mut world, restarted, &hosts[..2]);
    let heard = |world: &World| {
        let host = world.host(restarted);
        host.status_of("n0").is_some() && host.status_of("n1").is_some()
    };
    assert!(world.run_until(secs(1), heard));
    assert_eq!(delivered_names(&world, restarted), [""; 0]);

    world.net.links.heal();
    // The next regular push/pull would come later.
    world.run_for(secs(13));
    assert_eq!(delivered_names(&world, restarted), ["missed"]);
}

/// Adds a host whose snapshot lists `peers` as alive, the first as the most recent.
fn add_with_stored_peers(world: &mut World, name: &str, peers: &[HostId]) -> HostId {
    let members: Vec<MemberRecord> = peers
        .iter()
        .rev()
        .zip(1..)
        .map(|(&peer, since)| {
            let config = &world.host(peer).config;
            MemberRecord {
                facts: Arc::new(Facts {
                    name: config.name.as_str().into(),
                    addr: config.addr,
                    port: config.port,
                    meta: Box::default(),
                    vsn: [1, 5, 2, 2, 5, 5],
                }),
                incarnation: 1,
                status: MemberStatus::Alive,
                status_ltime: 1,
                since: Time::from_nanos(since),
                listed_since: None,
            }
        })
        .collect();

    let host = world.add_with(name, |config| config.records = true);
    world.crash(host);
    world.start_with(host, |config| config.memory.members = members);
    host
}

/// The snapshot lists two hosts that do not know each other, as its newest and oldest entries, and three dead ones.
#[test]
fn a_restarted_node_dials_all_stored_peers_until_it_leaves() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let islands = world.add_many(2);
        let gone: Vec<HostId> = (0..3).map(|i| world.add(&format!("gone{i}"))).collect();
        for &host in &gone {
            world.crash(host);
        }

        let peers = [&islands[..1], &gone, &islands[1..]].concat();
        let back = add_with_stored_peers(&mut world, "back", &peers);
        let all = [islands[0], islands[1], back];
        assert!(
            world.run_until(secs(20), |world| world.all_alive(&all)),
            "seed {seed}"
        );

        // The host keeps dialling the dead members.
        let dials = |world: &World| world.host(back).counters().streams_dialled;
        let before = dials(&world);
        world.run_for(secs(20));
        assert!(dials(&world) > before, "seed {seed}");
        assert_eq!(world.ask(back, Command::Leave), Answer::Done);
        world.run_for(secs(20));
        let after = dials(&world);
        world.run_for(secs(600));
        // The regular push/pull goes on until the process ends; each failed member would be tried as often.
        let push_pulls = 600 / 30;
        assert!(dials(&world) <= after + push_pulls + 2, "seed {seed}");
    }
}

/// The first peer to answer lists all others, but may have missed the same events.
#[test]
fn a_restarted_node_syncs_with_several_peers() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let peers = world.cluster(5);
        let back = add_with_stored_peers(&mut world, "back", &peers);
        world.run_for(secs(4));
        assert_eq!(world.node(back).known(), 6, "seed {seed}");
        // Each stored peer's identity is checked first, so it takes two streams.
        let asked = world.host(back).counters().streams_dialled / 2;
        assert!((3..=5).contains(&asked), "{asked} of 5, seed {seed}");
    }
}

#[test]
fn a_node_restarted_after_a_leave_rejoins_only_with_rejoin_after_leave() {
    for rejoin_after_leave in [false, true] {
        let (mut world, hosts) = cluster(52, 2);
        let restarted = hosts[1];
        world.host_mut(restarted).config.rejoin_after_leave = rejoin_after_leave;
        assert_eq!(world.ask(restarted, Command::Leave), Answer::Done);
        world.crash(restarted);
        world.start(restarted);
        world.run_for(secs(600));
        let back = world.host(restarted).status_of("n0") == Some(MemberStatus::Alive);
        assert_eq!(back, rejoin_after_leave);

        // After a later crash, the earlier leave no longer prevents a rejoin.
        if !rejoin_after_leave {
            world.join_without_replay(restarted, hosts[0]);
            world.run_for(secs(60));
        }
        world.crash(restarted);
        world.start(restarted);
        assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    }
}

#[test]
fn a_node_that_has_left_lists_no_former_member_when_a_stranger_joins_it() {
    let (mut world, hosts) = cluster(52, 3);
    let restarted = hosts[2];
    assert_eq!(world.ask(restarted, Command::Leave), Answer::Done);
    // The leave outlasts a run in which the node meets nobody.
    for _ in 0..2 {
        world.crash(restarted);
        world.start(restarted);
        world.run_for(secs(60));
    }

    let stranger = world.add("stranger");
    world.join_without_replay(stranger, restarted);
    world.run_for(secs(120));
    assert_eq!(world.node(restarted).known(), 2);

    world.crash(restarted);
    world.start(restarted);
    world.run_for(secs(120));
    assert_eq!(world.node(restarted).known(), 2);
    assert!(world.all_alive(&[restarted, stranger]));
}

/// Failed members are eventually reaped, so each side of a long partition is left with only its seeds.
#[test]
fn two_sides_that_forgot_each_other_meet_again_through_their_seeds() {
    for seed in SEEDS {
        let mut config = WorldConfig::new(seed);
        config.profile.serf.reconnect_timeout = secs(60);
        let mut world = World::new(config);
        let hosts = world.cluster(4);
        for &host in &hosts[1..] {
            let joined = vec!["n0".to_owned()];
            world.seeds(host, Seeds { joined, retry: None });
        }
        world.run_for(secs(60));
        world.net.links.partition(&hosts[..2], &hosts[2..]);
        world.run_for(secs(900));
        assert_eq!(world.node(hosts[0]).known(), 2, "seed {seed}");
        super::rejoin_without_seeds::forget_each_other(&mut world, &hosts[..2], &hosts[2..]);

        world.net.links.heal();
        // At most 16 reconnect intervals, and a quarter, lie between two dials.
        let met = world.run_until(secs(16 * 30 * 5 / 4 + 60), |world| world.all_alive(&hosts));
        assert!(met, "seed {seed}");
    }
}

#[test]
fn a_join_is_retried_until_a_node_answers() {
    let mut world = World::new(WorldConfig::new(53));
    let hosts = world.add_many(2);
    world.crash(hosts[1]);
    let retry = |max| Seeds {
        joined: Vec::new(),
        retry: Some(RetryJoin {
            names: vec!["n1".to_owned(), "nobody".to_owned()],
            every: secs(7),
            max,
        }),
    };

    world.seeds(hosts[0], retry(None));
    world.run_for(secs(60));
    let failures = world.host(hosts[0]).failed_joins.len();
    assert!((8..=9).contains(&failures), "{failures}");

    world.start(hosts[1]);
    assert!(world.run_until(secs(8), |world| world.all_alive(&hosts)));
    let failed = world.host(hosts[0]).failed_joins.clone();
    assert!(failed.iter().all(|(_, again)| *again == Some(secs(7))));
    world.run_for(secs(60));
    assert_eq!(world.host(hosts[0]).failed_joins, failed);

    // With a maximum, the node says when it is reached, and tries no more.
    let alone = world.add("alone");
    world.crash(hosts[1]);
    world.seeds(alone, retry(Some(2)));
    world.run_for(secs(120));
    let again: Vec<_> = world
        .host(alone)
        .failed_joins
        .iter()
        .map(|(_, again)| *again)
        .collect();
    assert_eq!(again, [Some(secs(7)), Some(secs(7)), None]);
}

#[test]
fn discovered_nodes_are_joined_and_announced() {
    let mut world = World::new(WorldConfig::new(54));
    let hosts = world.add_many(4);
    for round in 0..3 {
        world.discover(hosts[0], &hosts);
        assert!(
            world.run_until(secs(2), |world| world.all_alive(&hosts)),
            "round {round}"
        );
        world.run_for(secs(60));
    }

    // One join for each other host, plus the periodic push/pulls.
    let dials = world.host(hosts[0]).counters().streams_dialled;
    assert!((3..=12).contains(&dials), "{dials}");
    assert!(
        world.node(hosts[1]).marks().member > 1,
        "an intent tells of the join"
    );
}
