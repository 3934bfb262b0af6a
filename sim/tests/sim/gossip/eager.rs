//! Compares eager gossip with gossip in fixed rounds: latency, traffic, and the load on a Serf peer.

use std::collections::BTreeMap;
use std::time::Duration;

use fyrd_core::serf::{Command, Event, MemberStatus, QueryParams, QueryUpdateKind, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_core::wire::{Scratch, Suspect, decode_datagram};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

fn eager() -> Profile {
    Profile::builtin("lan").expect("a profile that is compiled in")
}

/// A profile that gossips only in fixed rounds, as Serf does.
fn round_based() -> Profile {
    Profile {
        eager_share: 0,
        ..eager()
    }
}

/// An idle cluster with no pending broadcasts.
fn idle_cluster(profile: Profile, link: Link, nodes: usize, seed: u64) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.profile = profile;
    config.link = link;
    config.compress = false;
    let mut world = World::new(config);
    let hosts = world.preformed(nodes);
    world.run_for(secs(5));
    (world, hosts)
}

fn send_event(world: &mut World, host: HostId, number: u32) {
    let command = user_event("deploy", number.to_be_bytes());
    world.command(host, command);
}

/// The delivery times of each host's user events.
fn delivery_times(world: &World, hosts: &[HostId]) -> Vec<Vec<Time>> {
    let of = |&host: &HostId| {
        let events = &world.host(host).events;
        let users = events
            .iter()
            .filter(|(_, event)| matches!(**event, Event::User { .. }));
        users.map(|(at, _)| *at).collect()
    };
    hosts.iter().map(of).collect()
}

/// The total datagrams and bytes that these hosts have sent.
fn traffic(world: &World, hosts: &[HostId]) -> (u64, u64) {
    let counters = hosts.iter().map(|&host| world.host(host).counters());
    counters.fold((0, 0), |(datagrams, bytes), counters| {
        (datagrams + counters.datagrams_sent, bytes + counters.bytes_sent)
    })
}

/// Delivery statistics for a series of events.
#[derive(Debug)]
struct SpreadStats {
    /// Each event's delay to its last receiver, in ascending order.
    delays: Vec<Duration>,
    /// The number of times that a node did not get an event.
    missed: usize,
    /// The datagrams that all nodes sent until the cluster was idle again.
    datagrams: u64,
    bytes: u64,
}

impl SpreadStats {
    fn measure(profile: Profile, link: Link, nodes: usize, events: usize) -> SpreadStats {
        // Disable push/pulls, which would mask what gossip misses.
        let profile = Profile {
            push_pull_interval: Duration::ZERO,
            repair_interval: Duration::ZERO,
            ..profile
        };
        let (mut world, hosts) = idle_cluster(profile, link, nodes, 7);
        let before = traffic(&world, &hosts);
        let mut sent = Vec::new();
        for number in 0..events {
            sent.push(world.now());
            send_event(&mut world, hosts[number * 13 % nodes], number as u32);
            world.run_for(secs(4));
        }

        let after = traffic(&world, &hosts);
        let delivery_times = delivery_times(&world, &hosts);
        // Each event has finished spreading before the next is sent.
        let of = |from: Time| {
            let window = delivery_times
                .iter()
                .flatten()
                .filter(move |at| (from..from + secs(4)).contains(*at));
            let last = window.clone().max().map_or(Duration::ZERO, |at| at.since(from));
            (last, nodes - window.count())
        };
        let (mut delays, missed): (Vec<_>, Vec<_>) = sent.iter().map(|&from| of(from)).unzip();
        delays.sort();
        SpreadStats {
            delays,
            missed: missed.iter().sum(),
            datagrams: after.0 - before.0,
            bytes: after.1 - before.1,
        }
    }

    fn median(&self) -> Duration {
        self.delays[self.delays.len() / 2]
    }
}

#[test]
#[ignore = "slow"]
fn eager_gossip_is_faster_than_rounds_at_similar_cost() {
    let mut all = [(0, 0); 2];
    for (nodes, loss, events, faster) in [
        (60, 0.0, 12, 30),
        (60, 0.05, 12, 20),
        (60, 0.25, 12, 5),
        (300, 0.05, 4, 20),
    ] {
        let link = Link::lan().losing(loss);
        let [now, as_serf] =
            [eager(), round_based()].map(|profile| SpreadStats::measure(profile, link, nodes, events));
        let shown = format!("{nodes} nodes, {loss} lost: {now:?}, as Serf {as_serf:?}");
        println!("{shown}");
        assert!(now.median() * faster < as_serf.median(), "{shown}");
        assert!(now.missed <= as_serf.missed + 1, "{shown}");
        for (all, one) in all.iter_mut().zip([now, as_serf]) {
            *all = (all.0 + one.datagrams, all.1 + one.bytes);
        }
    }

    // Both profiles send the same probes and retransmit equally often. But eager gossip finishes sooner, so fewer
    // messages are piggybacked on probes. The difference varies under heavy loss.
    let [now, as_serf] = all;
    assert!(now.0 * 100 <= as_serf.0 * 108, "datagrams: {all:?}");
    assert!(now.1 * 100 <= as_serf.1 * 102, "bytes: {all:?}");
}

/// The number of missed deliveries with gossip alone, for 300 events to 60 nodes in each of three worlds.
fn missed_by_gossip(profile: Profile, loss: f64) -> usize {
    let profile = Profile {
        push_pull_interval: Duration::ZERO,
        repair_interval: Duration::ZERO,
        ..profile
    };
    let of_world = |seed| -> usize {
        let (mut world, hosts) = idle_cluster(profile.clone(), Link::lan().losing(loss), 60, seed);
        for number in 0..300 {
            send_event(&mut world, hosts[number as usize % 60], number);
            world.run_for(Duration::from_millis(100));
        }
        world.run_for(secs(5));
        let delivery_times = delivery_times(&world, &hosts);
        delivery_times.iter().map(|times| 300 - times.len()).sum()
    };
    (11..=13).map(of_world).sum()
}

#[test]
#[ignore = "slow"]
fn neighbours_on_the_gossip_ring_reduce_missed_deliveries() {
    let random = |profile| Profile {
        gossip_ring: 0,
        ..profile
    };
    for loss in [0.0, 0.05, 0.25] {
        let [with, without] = [eager(), random(eager())].map(|profile| missed_by_gossip(profile, loss));
        println!("{loss} lost: {with} missed, without the ring {without}");
        // Random gossip misses one delivery in e^8, so about 18 of 3 × 18,000.
        assert!(without >= 9, "{loss} lost: {without} missed without the ring");
        let most = if loss < 0.1 { 2 } else { without / 3 };
        assert!(
            with <= most,
            "{loss} lost: {with} missed, without the ring {without}"
        );
    }
}

/// The longest queue of a Serf peer that takes this many microseconds for each message.
fn longest_queue(world: &mut World, micros: u64) -> usize {
    let mut queues: BTreeMap<_, (Time, usize)> = BTreeMap::new();
    let mut longest = 0;
    for packet in world.tapped().iter().filter(|packet| packet.is_datagram) {
        let mut scratch = Scratch::default();
        let messages = decode_datagram(&packet.plain, &mut scratch)
            .expect("readable")
            .messages
            .len();
        let (last, waiting) = queues.entry(packet.to).or_default();
        let done = packet.at.since(*last).as_micros() as u64 / micros;
        *waiting = waiting.saturating_sub(done as usize) + messages;
        *last = packet.at;
        longest = longest.max(*waiting);
    }
    longest
}

#[test]
#[ignore = "slow"]
fn an_event_flood_is_rate_limited_to_what_serf_peers_can_process() {
    let (mut world, hosts) = idle_cluster(eager(), Link::lan(), 30, 3);
    world.tap();
    let before = traffic(&world, &hosts).0;

    let seconds = 4;
    let per_second = 2000;
    for number in 0..seconds * per_second {
        send_event(&mut world, hosts[0], number);
        world.run_for(Duration::from_secs(1) / per_second);
    }
    let sent = traffic(&world, &hosts).0 - before;

    // memberlist drops messages when 1,024 wait; it takes about 10 us for one.
    let longest = longest_queue(&mut world, 20);
    assert!(longest < 1024, "{longest} messages would wait at once");

    let profile = eager();
    let rounds = 4.0 * 3.0 / profile.gossip_interval.as_secs_f64();
    let probes = 4.0;
    let steady = profile.eager_rate as f64 + rounds + probes;
    let most = 30.0 * (f64::from(seconds) * steady + profile.eager_burst as f64);
    assert!((sent as f64) < most, "{sent} datagrams, {most} allowed");
}

#[test]
#[ignore = "slow"]
fn a_burst_of_300_events_usually_reaches_every_member_within_half_a_second() {
    let mut late = 0;
    // Under loss, gossip may miss one of the 300 × 60 deliveries. The digests in acks then trigger a repair.
    for (loss, seed) in [(0.0, 1), (0.0, 2), (0.0, 3), (0.0, 4), (0.0, 5), (0.05, 5)] {
        let (mut world, hosts) = idle_cluster(eager(), Link::lan().losing(loss), 60, seed);
        world.tap();
        for number in 0..300 {
            let command = user_event(&format!("event{number}"), vec![0; 100]);
            world.command(hosts[7], command);
        }

        let all = |world: &World| {
            delivery_times(world, &hosts)
                .iter()
                .all(|times| times.len() == 300)
        };
        let shown = format!("seed {seed}, {loss} lost");
        if !world.run_until(Duration::from_millis(500), all) {
            // As in Serf, a node does not forward an event that it got by push/pull. If that applies to both of a
            // member's predecessors on the gossip ring, the member depends on random gossip or a repair.
            late += 1;
            let from = world.now();
            assert!(world.run_until(secs(5), all), "{shown}");
            println!("{shown}: late by {:?}", world.now().since(from));
        }
        let longest = longest_queue(&mut world, 20);
        assert!(longest < 1024, "{shown}: {longest} messages would wait at once");
        // No duplicate arrives later.
        world.run_for(secs(5));
        assert!(all(&world), "{shown}");
    }

    assert!(late <= 2, "{late} of 6");
}

#[test]
fn eager_nodes_speed_up_a_mixed_cluster_and_lose_no_event() {
    let mut last = BTreeMap::new();
    for share_of_serf in [1, 2] {
        let mut config = WorldConfig::new(9);
        config.link = Link::lan();
        config.compress = false;
        let mut world = World::new(config);
        let hosts: Vec<_> = (0..40)
            .map(|i| {
                let profile = if i % share_of_serf == 0 {
                    round_based()
                } else {
                    eager()
                };
                world.add_with(&format!("n{i}"), |config| config.profile = profile)
            })
            .collect();
        for &host in &hosts[1..] {
            world.join_without_replay(host, hosts[0]);
        }
        assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
        world.run_for(secs(5));

        let mut sum = Duration::ZERO;
        for number in 0..20 {
            let sent = world.now();
            send_event(&mut world, hosts[number as usize], number);
            world.run_for(secs(3));
            let delivery_times = delivery_times(&world, &hosts);
            assert!(
                delivery_times
                    .iter()
                    .all(|times| times.len() == number as usize + 1),
                "event {number}"
            );
            sum += delivery_times
                .iter()
                .flatten()
                .max()
                .map_or(Duration::ZERO, |at| at.since(sent));
        }
        last.insert(share_of_serf, sum / 20);
    }

    assert!(last[&2] * 2 < last[&1], "{last:?}");
}

#[test]
fn queries_tags_suspicions_and_leaves_are_gossiped_eagerly() {
    let (mut world, hosts) = idle_cluster(eager(), Link::lan(), 40, 2);
    let soon = Duration::from_millis(100);

    // A query: all acknowledge it.
    let params = QueryParams {
        name: "uptime".to_owned(),
        request_ack: true,
        ..QueryParams::default()
    };
    world.command(hosts[3], Command::Query(params));
    let acks = |world: &World| {
        let updates = world.host(hosts[3]).updates.iter();
        updates
            .filter(|(_, update)| matches!(update.kind, QueryUpdateKind::Ack { .. }))
            .count()
    };
    assert!(
        world.run_until(soon, |world| acks(world) == 40),
        "{} acks",
        acks(&world)
    );

    // New tags travel in an alive message.
    let tags = Tags::from([("role".to_owned(), "web".to_owned())]);
    world.command(hosts[4], Command::SetTags(tags.clone()));
    let name = world.host(hosts[4]).name().to_owned();
    let knows = |world: &World, host: HostId| {
        let members = world.node(host).members();
        members
            .iter()
            .any(|member| *member.name == *name && member.tags == tags)
    };
    assert!(world.run_until(soon, |world| hosts.iter().all(|&host| knows(world, host))));

    // A suspicion reaches the suspect, who refutes it.
    let suspect = Suspect {
        refused: false,
        incarnation: 1,
        node: "n6",
        from: "n7",
    };
    let mut plain = Vec::new();
    suspect.encode(&mut plain);
    world.forge(world.host(hosts[7]).addr(), hosts[8], plain);
    assert!(world.run_until(soon, |world| world.node(hosts[6]).incarnation() == 2));

    // A leave is an intent followed by a dead message.
    world.command(hosts[5], Command::Leave);
    let left = |world: &World, status| {
        let others: Vec<_> = hosts.iter().copied().filter(|&host| host != hosts[5]).collect();
        world.all_see(&others, hosts[5], status)
    };
    assert!(world.run_until(soon, |world| left(world, MemberStatus::Leaving)));
    assert!(world.run_until(secs(2), |world| left(world, MemberStatus::Left)));
}
