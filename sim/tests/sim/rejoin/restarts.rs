//! Restarts by `systemctl restart`: a graceful leave, and a return a moment later
//! (docs/internals/storage.md#the-snapshot).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use fyrd_core::serf::memory::PersistedState;
use fyrd_core::serf::{Answer, Command, Event, MemberEventKind, MemberStatus, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_core::wire::{Alive, Message};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{delivered_names, secs, user_event};

/// Does the same as the agent with `-retry-join=n0`.
fn retry_join(world: &mut World, host: HostId) {
    let retry = RetryJoin {
        names: vec!["n0".to_owned()],
        every: secs(30),
        max: None,
    };
    let joined = Vec::new();
    world.seeds(
        host,
        Seeds {
            joined,
            retry: Some(retry),
        },
    );
}

/// A cluster as the package sets it up: `-snapshot`, `-rejoin` and `-retry-join`.
fn cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig::new(seed));
    let hosts: Vec<HostId> = (0..count)
        .map(|i| {
            world.add_with(&format!("n{i}"), |config| {
                config.records = true;
                config.rejoin_after_leave = true;
            })
        })
        .collect();
    for &host in &hosts {
        retry_join(&mut world, host);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    (world, hosts)
}

fn stop(world: &mut World, host: HostId) {
    assert_eq!(world.ask(host, Command::Leave), Answer::Done);
    world.crash(host);
}

fn start(world: &mut World, host: HostId) {
    world.start(host);
    retry_join(world, host);
}

#[test]
fn a_restart_loses_no_event_and_handles_none_twice() {
    for (seed, count) in [(1, 2), (2, 2), (3, 3), (4, 3), (5, 6)] {
        let (mut world, hosts) = cluster(seed, count);
        let here = hosts[0];
        let away = hosts[count - 1];
        let mut sent = Vec::new();
        let mut send_events = |world: &mut World, times: usize| {
            for _ in 0..times {
                let name = format!("event{:03}", sent.len());
                world.command(here, user_event(&name, ""));
                sent.push(name);
                world.run_for(Duration::from_millis(100));
            }
        };

        for _ in 0..5 {
            send_events(&mut world, 10);
            let leave = world.command(away, Command::Leave);
            while !world.host(away).answers.contains_key(&leave) {
                send_events(&mut world, 1);
            }
            // After the leave, the node keeps running while its handlers finish.
            let reported = delivered_names(&world, away).len();
            send_events(&mut world, 20);
            assert_eq!(
                delivered_names(&world, away).len(),
                reported,
                "seed {seed}: nobody would handle it"
            );
            world.crash(away);
            send_events(&mut world, 5);
            start(&mut world, away);
            send_events(&mut world, 30);
        }
        world.run_for(secs(30));

        let mut heard = delivered_names(&world, away);
        heard.sort();
        assert_eq!(heard, sent, "seed {seed}");
    }
}

/// The join events for `subject` that these hosts reported after `since`, each with its delay.
fn joins_since(world: &World, hosts: &[HostId], subject: HostId, since: Time) -> Vec<(HostId, Duration)> {
    let name = world.host(subject).name();
    let joins = |host: HostId| {
        let joins = world.host(host).member_events(MemberEventKind::Join, name);
        joins
            .into_iter()
            .filter(move |at| *at > since)
            .map(move |at| (host, at.since(since)))
    };
    hosts.iter().flat_map(|&host| joins(host)).collect()
}

#[test]
fn a_healed_partition_does_not_revive_a_member_that_left() {
    let mut wrong = Vec::new();
    for seed in 0..24 {
        let count = 3 + seed as usize % 4;
        let (mut world, hosts) = cluster(seed, count);
        let cut = hosts[1];
        let gone = hosts[2];
        let others: Vec<HostId> = hosts
            .iter()
            .copied()
            .filter(|host| ![cut, gone].contains(host))
            .collect();
        world.run_for(secs(30));
        world
            .net
            .links
            .partition(&[cut], &[&others[..], &[gone]].concat());
        stop(&mut world, gone);
        start(&mut world, gone);
        world.run_for(secs(2));
        stop(&mut world, gone);
        world.run_for(secs(20 + seed));

        let healed = world.now();
        let held = world.host(cut).status_of("n2");
        world.net.links.heal();
        world.run_for(secs(60));
        let joins = joins_since(&world, &others, gone, healed);
        if !joins.is_empty() || !world.all_see(&others, gone, MemberStatus::Left) {
            wrong.push((seed, held, joins));
        }
    }

    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Forges the stale alive message that a host could send after a partition.
#[test]
fn a_stale_alive_does_not_revive_a_member_that_left() {
    for seed in 0..4 {
        let (mut world, hosts) = cluster(seed, 4);
        let away = hosts[1];
        let gone = hosts[3];
        let incarnation = world.node(gone).incarnation();
        stop(&mut world, gone);
        start(&mut world, gone);
        world.run_for(secs(2));
        stop(&mut world, gone);
        // Wait until SWIM has purged the member.
        world.run_for(secs(100));

        let forged_at = world.now();
        let addr = world.host(gone).addr();
        let IpAddr::V4(ip) = addr.ip() else {
            panic!("simulated hosts have IPv4 addresses")
        };
        let mut alive = Vec::new();
        Message::Alive(Alive {
            incarnation,
            node: "n3",
            addr: &ip.octets(),
            port: addr.port(),
            meta: &[],
            vsn: &[1, 5, 2, 2, 5, 5],
            reached: false,
        })
        .encode(&mut alive);
        world.forge(world.host(away).addr(), hosts[0], alive);

        for _ in 0..600 {
            world.run_for(Duration::from_millis(100));
            for &host in &hosts[..3] {
                let members = world.node(host).members();
                let seen = members.iter().find(|member| *member.name == *"n3");
                assert_eq!(
                    seen.map(|member| member.status),
                    Some(MemberStatus::Left),
                    "seed {seed}"
                );
            }
        }
        let joins = joins_since(&world, &hosts[..3], gone, forged_at);
        assert!(joins.is_empty(), "seed {seed}: {joins:?}");
    }
}

#[test]
fn a_member_that_returns_after_a_long_time_is_announced() {
    for seed in 0..4 {
        let (mut world, hosts) = cluster(seed, 4);
        let gone = hosts[3];
        stop(&mut world, gone);
        world.run_for(secs(600));
        let back = world.now();
        // The member returns first with its snapshot, and then without any state.
        start(&mut world, gone);
        world.run_for(secs(1));
        let reported = joins_since(&world, &hosts[..3], gone, back);
        assert_eq!(reported.len(), 3, "seed {seed}: {reported:?}");
        stop(&mut world, gone);
        world.run_for(secs(600));
        let back = world.now();
        world.start_with(gone, |config| config.memory = PersistedState::default());
        retry_join(&mut world, gone);
        world.run_for(secs(10));
        let reported = joins_since(&world, &hosts[..3], gone, back);
        assert_eq!(reported.len(), 3, "seed {seed}: {reported:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_leave_completes_within_2500_ms_with_every_profile_even_if_all_members_leave() {
    let mut late = Vec::new();
    for name in ["lan", "wan", "local"] {
        for (count, leaving) in [(1, 1), (2, 1), (2, 2), (3, 1), (3, 3), (5, 5), (12, 1), (40, 40)] {
            let mut config = WorldConfig::new(7);
            config.profile = Profile::builtin(name).unwrap();
            let mut world = World::new(config);
            let hosts = world.cluster(count);
            world.run_for(secs(20));

            let begun = world.now();
            let leave = |&host: &HostId| (host, world.command(host, Command::Leave));
            let leaves: Vec<_> = hosts[..leaving].iter().map(leave).collect();
            world.run_for(secs(20));

            let took = leaves
                .iter()
                .map(|(host, leave)| world.host(*host).answers[leave].0.since(begun));
            let longest = took.max().unwrap_or_default();
            // The agent gives up after three seconds.
            if longest > Duration::from_millis(2500) {
                late.push((name, count, leaving, longest));
            }
            let stay = &hosts[leaving..];
            let seen = |&host: &HostId| world.all_see(stay, host, MemberStatus::Left);
            assert!(hosts[..leaving].iter().all(seen), "{name}: {leaving} of {count}");
        }
    }

    assert!(late.is_empty(), "{late:#?}");
}

#[test]
fn no_member_is_listed_as_leaving_after_a_full_cluster_restart() {
    let mut wrong = Vec::new();
    for seed in 0..20 {
        let (mut world, hosts) = cluster(seed, 4);
        world.run_for(secs(4));
        for &host in &hosts {
            stop(&mut world, host);
        }

        let mut seen = BTreeMap::new();
        for (host, pause) in [(0, 1), (1, 5), (3, 20)] {
            start(&mut world, hosts[host]);
            for _ in 0..pause * 10 {
                world.run_for(Duration::from_millis(100));
                for (observer, subject) in [(0, 1), (0, 3), (1, 0), (1, 3), (3, 0), (3, 1)] {
                    let status = world.host(hosts[observer]).status_of(&format!("n{subject}"));
                    *seen.entry((observer, subject)).or_insert(0) +=
                        u32::from(status == Some(MemberStatus::Leaving));
                }
            }
        }
        seen.retain(|_, times| *times > 0);
        if !seen.is_empty() {
            wrong.push((seed, seen));
        }
    }

    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn every_status_change_emits_a_member_event_or_increments_silent_changes() {
    let (mut world, hosts) = cluster(9, 4);
    let [here, subject] = [hosts[0], hosts[2]];
    let mut known = BTreeMap::new();
    let mut reported = 0;
    let mut silent = 0;
    let mut follow = |world: &World| {
        let events = &world.host(here).events;
        let members = world.node(here).members();
        let now: BTreeMap<_, _> = members
            .iter()
            .map(|member| (member.name.clone(), member.status))
            .collect();
        let is_member = |event: &Event| matches!(event, Event::Member { .. });
        let has_event = events[reported..].iter().any(|(_, event)| is_member(event));
        let changes = world.node(here).silent_changes();
        let is_known = has_event || changes > silent || known == now;
        assert!(is_known, "without an event: {known:?} became {now:?}");
        known = now;
        reported = events.len();
        silent = changes;
    };
    follow(&world);

    // A live member refutes the forced leave.
    let name = "n2".to_owned();
    world.command(hosts[1], Command::ForceLeave { name, prune: false });
    for _ in 0..3000 {
        world.run_for(Duration::from_millis(10));
        follow(&world);
    }
    assert_eq!(world.host(here).status_of("n2"), Some(MemberStatus::Alive));

    world.command(subject, Command::Leave);
    for _ in 0..500 {
        world.run_for(Duration::from_millis(10));
        follow(&world);
    }
    assert_eq!(world.host(here).status_of("n2"), Some(MemberStatus::Left));

    assert_eq!(
        world.node(here).silent_changes(),
        3,
        "two leaves, one of them refuted"
    );
}

#[test]
fn a_failed_host_that_restarts_on_wan_is_listed_within_a_second_and_a_half() {
    for count in [3, 30] {
        let mut world = World::new(WorldConfig {
            profile: Profile::builtin("wan").unwrap(),
            ..WorldConfig::new(1)
        });
        let hosts = world.cluster(count);
        let failed = hosts[0];
        let peers = &hosts[1..];
        world.crash(failed);
        assert!(world.run_until(secs(120), |world| world.all_see(
            peers,
            failed,
            MemberStatus::Failed
        )));
        world.run_for(secs(10));

        world.start(failed);
        world.join_without_replay(failed, peers[0]);
        world.run_for(Duration::from_millis(1500));

        for &peer in peers {
            let members = world.node(peer).members();
            assert!(
                members.iter().all(|member| member.status == MemberStatus::Alive),
                "{count} hosts"
            );
        }
    }
}
