//! Forged and malicious messages from a peer that has the cluster's key.

use std::net::SocketAddr;
use std::time::Duration;

use fyrd_core::bounds::{MAX_INCARNATION, MAX_MEMBERS, MAX_RELAYS};
use fyrd_core::node::{Effect, Node, StreamId};
use fyrd_core::serf::Outgoing;
use fyrd_core::serf::{
    Answer, Command, EVENT_RING_BYTES_MAX, MAX_OPEN_QUERIES, MemberEventKind, MemberStatus,
};
use fyrd_core::wire::{
    Alive, Dead, IndirectPing, JoinIntent, LeaveIntent, Message, Ping, PushNodeState, PushPull,
    PushPullState, Query, Relay, Scratch, SerfMessage, StreamMessage, Suspect, UserEvent, decode_datagram,
};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

const SEEDS: [u64; 3] = [31, 32, 33];
const VSN: [u8; 6] = [1, 5, 2, 2, 5, 5];
const META: &[u8] = &[0xff, 0x80];

fn attacker_addr() -> SocketAddr {
    "10.66.6.6:666".parse().expect("address")
}

fn cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig::new(seed));
    let hosts = world.cluster(count);
    (world, hosts)
}

fn encode(message: &Message<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

fn encode_serf(message: &SerfMessage<'_>) -> Vec<u8> {
    let mut out = vec![8];
    message.encode(&mut out);
    out
}

fn assert_healthy(world: &World, hosts: &[HostId], what: &str) {
    assert!(world.all_alive(hosts), "{what}: somebody is not alive");
    for &host in hosts {
        for &other in hosts {
            let name = world.host(other).name();
            let failed = world.host(host).member_events(MemberEventKind::Failed, name);
            assert!(failed.is_empty(), "{what}: {name} failed");
        }
    }
}

/// Asserts that tag changes still spread from every node to all others. A node whose incarnation is rejected looks
/// alive, but its updates are ignored.
fn assert_updates_spread(world: &mut World, hosts: &[HostId], what: &str) {
    for &host in hosts {
        let name = world.host(host).name().to_owned();
        let tags = [("heard".to_owned(), format!("{what}-{name}"))].into();
        assert_eq!(world.ask(host, Command::SetTags(tags)), Answer::Done);
    }

    let spread = |world: &World| {
        hosts.iter().all(|&host| {
            let members = world.node(host).members();
            let heard = members.iter().filter(|member| {
                let value = format!("{what}-{}", member.name);
                member.tags.get("heard") == Some(&value)
            });
            heard.count() == hosts.len()
        })
    };
    assert!(world.run_until(secs(60), spread), "{what}: somebody is not heard");
}

#[test]
#[ignore = "slow"]
fn no_forged_incarnation_evicts_or_silences_a_node() {
    let limits = [
        2,
        1000,
        (1 << 24) + 1,
        MAX_INCARNATION - 1,
        MAX_INCARNATION,
        MAX_INCARNATION + 1,
        u32::MAX - 1,
        u32::MAX,
    ];
    for seed in SEEDS {
        for incarnation in limits {
            let (mut world, hosts) = cluster(seed, 5);
            let octets = [10, 0, 0, 3];
            let alive = Message::Alive(Alive {
                incarnation,
                node: "n2",
                addr: &octets,
                port: 7946,
                meta: b"forged",
                vsn: &VSN,
                reached: false,
            });
            let suspect = Message::Suspect(Suspect {
                refused: false,
                incarnation,
                node: "n2",
                from: "n4",
            });
            let dead = |from| {
                Message::Dead(Dead {
                    incarnation,
                    node: "n2",
                    from,
                })
            };

            for (message, what) in [(suspect, "suspect"), (alive, "alive"), (suspect, "suspect again")] {
                // To a bystander, and to the victim.
                for target in [hosts[0], hosts[2]] {
                    world.forge(attacker_addr(), target, encode(&message));
                    world.run_for(secs(40));
                    assert_healthy(&world, &hosts, &format!("seed {seed}: {what} {incarnation}"));
                }
            }

            for message in [dead("n4"), dead("n2")] {
                for target in [hosts[0], hosts[2]] {
                    world.forge(attacker_addr(), target, encode(&message));
                    world.run_for(secs(10));
                    let back = world.run_until(secs(60), |world| world.all_alive(&hosts));
                    assert!(back, "seed {seed}: {message:?} took n2 away");
                }
            }
            assert_updates_spread(&mut world, &hosts, &format!("{incarnation}"));
        }
    }
}

#[test]
fn repeated_forged_deaths_do_not_exhaust_a_nodes_incarnations() {
    let (mut world, hosts) = cluster(34, 4);
    for _ in 0..140 {
        let current = world.node(hosts[1]).incarnation();
        for incarnation in [current + (1 << 24), current.max(MAX_INCARNATION)] {
            let dead = Message::Dead(Dead {
                incarnation,
                node: "n1",
                from: "n3",
            });
            world.forge(attacker_addr(), hosts[0], encode(&dead));
        }
        world.run_for(secs(3));
    }

    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    assert_updates_spread(&mut world, &hosts, "worn");
}

/// A push/pull says that a member has left, but not when, so the receiver assumes its last join time plus one. A
/// subsequent prune may have exactly that Lamport time.
#[test]
fn a_prune_with_the_inferred_lamport_time_of_a_leave_is_applied() {
    let (mut world, hosts) = cluster(36, 5);
    assert_eq!(world.ask(hosts[4], Command::Leave), Answer::Done);
    world.crash(hosts[4]);
    let left = |world: &World| world.all_see(&hosts[..4], hosts[4], MemberStatus::Left);
    assert!(world.run_until(secs(30), left));

    let mut user_state = Vec::new();
    let state = PushPullState {
        ltime: 50,
        status_ltimes: vec![("n4", 40)],
        left_members: vec!["n4"],
        event_ltime: 1,
        events: vec![],
        query_ltime: 1,
    };
    SerfMessage::PushPull(state).encode(&mut user_state);

    let mut request = Vec::new();
    let push_pull = PushPull {
        user_state: &user_state,
        ..PushPull::default()
    };
    StreamMessage::PushPull(push_pull).encode(&mut request);
    world.forge_stream(hosts[1], hosts[0], request);
    world.run_for(secs(1));

    let prune = LeaveIntent {
        ltime: 41,
        node: "n4",
        prune: true,
        forced: false,
    };
    world.forge(attacker_addr(), hosts[1], encode_serf(&SerfMessage::Leave(prune)));

    let forgotten = |world: &World| {
        let mut rest = hosts[..4].iter();
        rest.all(|&host| world.host(host).status_of("n4").is_none())
    };
    assert!(world.run_until(secs(10), forgotten));
}

#[test]
fn a_huge_forged_lamport_time_does_not_block_later_messages() {
    for ltime in [
        1 << 40,
        (1 << 40) + 3,
        1 << 62,
        (1 << 62) + 1,
        u64::MAX - 1,
        u64::MAX,
    ] {
        let (mut world, hosts) = cluster(35, 5);
        let addr = [10, 0, 0, 2];
        let query = Query {
            ltime,
            id: 1,
            addr: &addr,
            port: 7946,
            source_node: "n1",
            filters: vec![],
            flags: 0,
            relay_factor: 0,
            timeout_ns: i64::MAX,
            name: "q",
            payload: b"",
        };
        let state = PushPullState {
            ltime,
            status_ltimes: vec![("n2", ltime)],
            left_members: vec!["n2"],
            event_ltime: ltime,
            events: vec![],
            query_ltime: ltime,
        };
        let mut user_state = Vec::new();
        SerfMessage::PushPull(state).encode(&mut user_state);
        let push_pull = StreamMessage::PushPull(PushPull {
            join: true,
            nodes: vec![],
            user_state: &user_state,
            ..PushPull::default()
        });
        let event = UserEvent {
            ltime,
            name: "e",
            payload: b"",
            coalesce: false,
            ..UserEvent::default()
        };
        let leave = LeaveIntent {
            ltime,
            node: "n2",
            prune: true,
            forced: false,
        };
        let join = JoinIntent { ltime, node: "n2" };

        for message in [
            SerfMessage::UserEvent(event),
            SerfMessage::Query(query),
            SerfMessage::Leave(leave),
            SerfMessage::Join(join),
            SerfMessage::Leave(leave),
        ] {
            // Some nodes may miss the forged message, and must still accept the others' later messages.
            world.net.links.cut(hosts[0], hosts[4]);
            world.forge(attacker_addr(), hosts[0], encode_serf(&message));
            world.run_for(secs(2));
            world.net.links.heal();
        }

        let mut request = Vec::new();
        push_pull.encode(&mut request);
        world.forge_stream(hosts[1], hosts[0], request);
        world.run_for(secs(60));
        assert_healthy(&world, &hosts, &format!("LTime {ltime}"));

        for (i, &host) in hosts.iter().enumerate() {
            let event = user_event("after", vec![i as u8]);
            assert_eq!(world.ask(host, event), Answer::Done);
            let query = Command::Query(fyrd_core::serf::QueryParams {
                name: "after".to_owned(),
                ..Default::default()
            });
            world.ask(host, query);
            world.run_for(secs(10));
        }

        for &host in &hosts {
            let after = |name: &String| name == "after";
            let events = world.host(host).user_events();
            assert_eq!(
                events.iter().filter(|(name, _)| after(name)).count(),
                5,
                "LTime {ltime}"
            );
            assert_eq!(
                world
                    .host(host)
                    .queries()
                    .iter()
                    .filter(|name| after(name))
                    .count(),
                5
            );
        }

        // A leave still differs from a failure.
        assert_eq!(world.ask(hosts[3], Command::Leave), Answer::Done);
        world.crash(hosts[3]);
        let rest: Vec<_> = hosts.iter().copied().filter(|&host| host != hosts[3]).collect();
        let left = |world: &World| world.all_see(&rest, hosts[3], MemberStatus::Left);
        assert!(world.run_until(secs(30), left), "LTime {ltime}");
    }
}

#[test]
fn an_announced_death_in_a_push_pull_is_a_suspicion_at_most() {
    for seed in SEEDS {
        for state in [1, 2] {
            let (mut world, hosts) = cluster(seed, 5);
            let addr = [10, 0, 0, 3];
            let node = PushNodeState {
                name: "n2",
                addr: &addr,
                port: 7946,
                meta: META,
                incarnation: 1,
                state,
                vsn: &VSN,
            };

            let mut request = Vec::new();
            StreamMessage::PushPull(PushPull {
                join: false,
                nodes: vec![node],
                user_state: &[],
                ..PushPull::default()
            })
            .encode(&mut request);
            world.forge_stream(hosts[1], hosts[0], request);
            world.run_for(secs(40));
            assert_healthy(&world, &hosts, &format!("seed {seed}: state {state}"));
            assert_eq!(world.node(hosts[2]).incarnation(), 2, "it was not even suspected");
        }
    }
}

#[test]
fn members_with_incompatible_protocol_versions_are_rejected() {
    for vsn in [
        &[1, 5, 9, 2, 5, 5][..],
        &[1, 5, 2, 2, 4, 4],
        &[3, 5, 3, 2, 5, 5],
        &[],
        &[1, 5, 2],
    ] {
        let (mut world, hosts) = cluster(36, 3);
        let addr = [10, 0, 0, 77];
        let node = |name, vsn| PushNodeState {
            name,
            addr: &addr,
            port: 7946,
            meta: META,
            incarnation: 1,
            state: 0,
            vsn,
        };

        let mut request = Vec::new();
        StreamMessage::PushPull(PushPull {
            join: true,
            nodes: vec![node("fits", &VSN[..]), node("fits-not", vsn)],
            user_state: &[],
            ..PushPull::default()
        })
        .encode(&mut request);
        world.forge_stream(hosts[1], hosts[0], request);

        // Gossip must be rejected too: a node that stored the entry would break every push/pull.
        let alive = Message::Alive(Alive {
            incarnation: 1,
            node: "fits-not",
            addr: &addr,
            port: 7946,
            meta: META,
            vsn,
            reached: false,
        });
        world.forge(attacker_addr(), hosts[0], encode(&alive));
        world.run_for(secs(2));

        for &host in &hosts {
            assert_eq!(world.host(host).status_of("fits"), None, "{vsn:?}");
            assert_eq!(world.host(host).status_of("fits-not"), None, "{vsn:?}");
        }

        let late = world.add("late");
        world.join_without_replay(late, hosts[0]);
        assert!(world.run_until(secs(20), |world| world.all_see(&hosts, late, MemberStatus::Alive)));
    }
}

#[test]
fn pings_and_responses_are_relayed_to_members_alone_and_within_a_rate() {
    let (mut world, hosts) = cluster(37, 3);
    let victim = "10.250.0.9:53".parse::<SocketAddr>().expect("address");
    world.tap();
    let ping = |node, target, seq_no| {
        encode(&Message::IndirectPing(IndirectPing {
            seq_no,
            target,
            port: 53,
            node,
            nack: true,
            ..IndirectPing::default()
        }))
    };

    for node in ["n1", "unknown", ""] {
        world.forge(attacker_addr(), hosts[0], ping(node, &[10, 250, 0, 9], 1));
    }
    let relay = Relay {
        dest_addr: &[10, 250, 0, 9],
        dest_port: 53,
        dest_name: "n1",
        inner: &[5, 0x80],
    };
    world.forge(attacker_addr(), hosts[0], encode_serf(&SerfMessage::Relay(relay)));
    world.run_for(secs(5));

    let packets = world.tapped();
    assert!(packets.iter().all(|packet| packet.to != victim));
    // The asker got its nacks.
    assert!(packets.iter().any(|packet| packet.to == attacker_addr()));

    for seq_no in 0..2 * MAX_RELAYS as u32 {
        let target = [10, 0, 0, 2];
        let ping = encode(&Message::IndirectPing(IndirectPing {
            seq_no,
            target: &target,
            port: 7946,
            node: "n1",
            nack: true,
            ..IndirectPing::default()
        }));
        world.forge(attacker_addr(), hosts[0], ping);
    }

    // Count the relayed pings before any can have been answered.
    world.run_for(Duration::from_micros(100));
    let relayed = world
        .tapped()
        .iter()
        .filter(|packet| packet.to == world.host(hosts[1]).addr())
        .count();
    assert!((MAX_RELAYS - 8..=MAX_RELAYS + 8).contains(&relayed), "{relayed}");
    world.run_for(secs(10));
    assert_healthy(&world, &hosts, "indirect pings");
}

/// A single node to which the test passes inputs directly.
fn lone_node() -> (World, Node) {
    let mut world = World::new(WorldConfig::new(38));
    let host = world.add("n0");
    let node = Node::new(world.host(host).config.clone(), world.now()).expect("the configuration is right");
    (world, node)
}

#[test]
#[ignore = "slow"]
fn forged_members_cannot_exceed_the_member_limit() {
    let (world, mut node) = lone_node();
    let mut now = world.now();
    let mut invented = 0;
    for _ in 0..3 {
        for _ in 0..MAX_MEMBERS / 2 + 1000 {
            invented += 1;
            let name = format!("invented-{invented}");
            let alive = Message::Alive(Alive {
                incarnation: 1,
                node: &name,
                addr: &[10, 1, 1, 1],
                port: 1,
                meta: META,
                vsn: &VSN,
                reached: false,
            });
            let dead = Message::Dead(Dead {
                incarnation: 1,
                node: &name,
                from: "n9",
            });
            let messages = [alive, dead];
            node.handle_datagram(now, attacker_addr(), 1400, &messages);
            while node.poll_outgoing().is_some() {}
        }
        // Long enough for the node list to purge its dead, so that it takes new ones.
        for _ in 0..50 {
            now += secs(1);
            node.handle_timeout(now);
            while node.poll_outgoing().is_some() {}
        }
    }

    let known = node.stats().members;
    assert!(
        known > MAX_MEMBERS / 2 && known <= MAX_MEMBERS,
        "{known} members of {invented} invented"
    );
}

#[test]
fn new_events_and_queries_are_still_delivered_when_a_flood_fills_their_buffers() {
    let (world, mut node) = lone_node();
    let now = world.now();

    // A node takes gossiped events only after its first push/pull.
    let mut user_state = Vec::new();
    let state = PushPullState {
        status_ltimes: vec![("peer", 1)],
        ..PushPullState::default()
    };
    state.encode(&mut user_state);
    let push_pull = StreamMessage::PushPull(PushPull {
        user_state: &user_state,
        ..PushPull::default()
    });
    node.handle_stream(now, attacker_addr(), StreamId(1), &push_pull);
    while node.poll_outgoing().is_some() {}

    let mut deliver = |message: &SerfMessage<'_>| {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let messages = [Message::User(&bytes)];
        node.handle_datagram(now, attacker_addr(), 1400, &messages);
        let mut events = 0;
        while let Some(effect) = node.poll_outgoing() {
            events += usize::from(matches!(effect, Outgoing::Effect(Effect::Event(_))));
        }
        events
    };

    let payload = vec![7; 8000];
    let flood = EVENT_RING_BYTES_MAX / 8000 + 100;
    for i in 0..flood {
        let name = format!("e{i}");
        let event = UserEvent {
            ltime: 1 + (i / 200) as u64,
            name: &name,
            payload: &payload,
            coalesce: false,
            ..UserEvent::default()
        };
        assert_eq!(deliver(&SerfMessage::UserEvent(event)), 1, "event {i} of {flood}");
    }

    // An event that had to be forgotten is not handled again.
    let first = UserEvent {
        ltime: 1,
        name: "e0",
        payload: &payload,
        coalesce: false,
        ..UserEvent::default()
    };
    assert_eq!(deliver(&SerfMessage::UserEvent(first)), 0);

    for i in 0..2 * MAX_OPEN_QUERIES as u64 {
        let query = Query {
            ltime: i / 8,
            id: i as u32,
            addr: &[10, 0, 0, 2],
            port: 7946,
            source_node: "n1",
            filters: vec![],
            flags: 0,
            relay_factor: 0,
            timeout_ns: i64::MAX,
            name: "q",
            payload: b"",
        };
        assert_eq!(deliver(&SerfMessage::Query(query)), 1, "query {i}");
    }
}

#[test]
fn corrupted_packets_leave_a_cluster_healthy() {
    let (mut world, hosts) = cluster(39, 3);
    world.tap();
    world.run_for(secs(40));
    let packets = world.tapped();

    // Real packets, cut short and with single bytes changed.
    for (i, packet) in packets
        .iter()
        .filter(|packet| packet.is_datagram)
        .enumerate()
        .take(400)
    {
        let mut bytes = packet.plain.clone();
        let at = (i * 7919) % bytes.len();
        if i % 3 == 0 {
            bytes.truncate(at);
        } else {
            bytes[at] ^= 1 << (i % 8);
        }
        let mut scratch = Scratch::default();
        let _ = decode_datagram(&bytes, &mut scratch);
        world.forge(attacker_addr(), hosts[i % 3], bytes);
        world.run_for(Duration::from_millis(10));
    }

    world.run_for(secs(60));
    assert_healthy(&world, &hosts, "noise");
}

/// A packet can name any reply address. To prevent amplification, that address gets no more bytes than were sent in its
/// name, although every node answers a query.
#[test]
fn a_spoofed_address_gets_no_amplified_traffic() {
    let (mut world, hosts) = cluster(61, 5);

    for &host in &hosts {
        world.host_mut(host).responder = Some(vec![7; 5_000]);
    }
    world.tap();

    let name = "x".repeat(40);
    let query = Query {
        ltime: 9,
        id: 1,
        addr: &[10, 66, 6, 6],
        port: 666,
        source_node: "ghost",
        filters: vec![],
        // An acknowledgement, and large answers by stream.
        flags: 1 | 1 << 16,
        relay_factor: 0,
        timeout_ns: 10_000_000_000,
        name: &name,
        payload: b"",
    };
    let asked = encode_serf(&SerfMessage::Query(query));
    world.forge(attacker_addr(), hosts[0], asked.clone());

    for seq_no in 0..50 {
        let ping = Ping {
            seq_no,
            node: "n0",
            source_node: "ghost",
            ..Ping::default()
        };
        world.forge(attacker_addr(), hosts[0], encode(&Message::Ping(ping)));
    }
    world.run_for(secs(20));

    let packets = world.tapped();
    let to_stranger: Vec<_> = packets
        .iter()
        .filter(|packet| packet.to == attacker_addr())
        .collect();
    assert!(
        to_stranger
            .iter()
            .all(|packet| packet.is_datagram && packet.plain.len() <= asked.len())
    );
    let pings = to_stranger
        .iter()
        .filter(|packet| packet.plain.first() == Some(&2));
    assert_eq!(pings.clone().count(), 50);
    assert!(
        pings.clone().all(|packet| packet.plain.len() <= 24),
        "neither gossip nor a coordinate"
    );
    // The acknowledgement of each node, and no answer.
    assert_eq!(to_stranger.len(), 50 + hosts.len());
    assert_healthy(&world, &hosts, "answers");
}
