//! Push/pulls by range digests, and the traffic of clusters that form and restart (docs/internals/membership.md#range-digests).

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use fyrd_core::node::{CommandId, NodeConfig};
use fyrd_core::serf::{Answer, Command, MemberStatus, RetryJoin, Seeds, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::{
    Message, PushNodeState, PushPull, PushPullState, STREAM_MESSAGE_MAX, Scratch, SerfMessage, StreamDecoder,
    StreamMessage, decode_datagram,
};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, Tapped, World, WorldConfig};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::support::{delivered_names, secs, user_event};

fn world(seed: u64) -> World {
    let mut config = WorldConfig::new(seed);
    config.link = Link::lan();
    config.key = Some("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=".parse().unwrap());
    World::new(config)
}

/// Starts an agent as the package does, with `-retry-join` to one of the first ten hosts.
fn start(world: &mut World, host: HostId) {
    world.start(host);
    if host.0 > 0 {
        let seed = HostId(host.0 % host.0.min(10));
        let retry = Some(RetryJoin {
            names: vec![world.host(seed).name().to_owned()],
            every: secs(2),
            max: None,
        });
        let joined = Vec::new();
        world.seeds(host, Seeds { joined, retry });
    }
}

/// Starts `count` agents with snapshots, one after each `pause`, and waits until all see each other.
fn form_cluster(world: &mut World, count: usize, pause: Duration) -> Vec<HostId> {
    let mut hosts = Vec::new();
    for number in 0..count {
        let host = world.add_with(&format!("host-{number:05}"), |config| {
            let tags = [("role", "web"), ("dc", "east")];
            config.tags = Tags::from(tags.map(|(key, value)| (key.to_owned(), value.to_owned())));
            config.records = true;
        });
        world.crash(host);
        world.host_mut(host).may_need_gateway = true;
        start(world, host);
        world.run_for(pause);
        hosts.push(host);
    }

    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    hosts
}

/// Kills and restarts these agents, one after each `pause`, and waits until all see each other.
fn restart(world: &mut World, hosts: &[HostId], restarted: &[HostId], pause: Duration) {
    for &host in restarted {
        world.crash(host);
        start(world, host);
        world.run_for(pause);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(hosts)));
}

/// The number and the bytes of the packets of each kind.
#[derive(Debug, Default)]
struct Traffic {
    by_kind: BTreeMap<&'static str, (usize, usize)>,
}

impl Traffic {
    fn take(world: &mut World) -> Traffic {
        let mut traffic = Traffic::default();
        for packet in world.tapped() {
            let (count, bytes) = traffic.by_kind.entry(kind(&packet)).or_default();
            *count += 1;
            *bytes += packet.bytes.len();
        }
        traffic
    }

    /// The bytes of the kinds that begin with `prefix`.
    fn bytes(&self, prefix: &str) -> usize {
        let kinds = self.by_kind.iter().filter(|(kind, _)| kind.starts_with(prefix));
        kinds.map(|(_, (_, bytes))| bytes).sum()
    }

    fn print(&self, title: &str, agents: usize) {
        println!("{title}: {} bytes per agent", self.bytes("") / agents);
        for (kind, (count, bytes)) in &self.by_kind {
            let count = *count as f64 / agents as f64;
            println!("  {kind:24} {count:8.1} packets {:8} bytes", bytes / agents);
        }
    }
}

fn kind(packet: &Tapped) -> &'static str {
    if packet.is_datagram {
        let mut scratch = Scratch::default();
        let datagram = decode_datagram(&packet.plain, &mut scratch).unwrap();
        let has = |fits: fn(&Message<'_>) -> bool| datagram.messages.iter().any(fits);
        return if has(|message| matches!(message, Message::Alive(_))) {
            "udp with alive"
        } else if has(|message| matches!(message, Message::User(_))) {
            "udp with intents"
        } else {
            "udp probe"
        };
    }

    let mut decoder = StreamDecoder::default();
    decoder.push(&packet.plain);
    let Ok(StreamMessage::PushPull(list)) = decoder.message() else {
        return "tcp ping";
    };
    let has = |field: &[u8]| list.user_state.windows(field.len()).any(|bytes| bytes == field);
    if has(b"\xa7Digests") {
        "tcp digests"
    } else if has(b"\xa8Verdicts") {
        "tcp ranges"
    } else if has(b"\xa6Ranges") {
        "tcp follow-up"
    } else if list.nodes.len() < 12 {
        "tcp short list"
    } else {
        "tcp full list"
    }
}

fn as_serf(config: &mut NodeConfig) {
    config.profile = Profile::parse("serf", "base = 'lan'\nas_serf = true").unwrap();
}

fn send_event(world: &mut World, host: HostId, name: &str) {
    let event = user_event(name, "");
    world.command(host, event);
}

/// Joins `to`, and waits for the last stream. Gossip and repair have no time to help.
fn join(world: &mut World, host: HostId, to: HostId) {
    let id = world.join_without_replay(host, to);
    await_join(world, host, id);
}

fn await_join(world: &mut World, host: HostId, id: CommandId) {
    assert!(world.run_until(secs(5), |world| world.host(host).answers.contains_key(&id)));
    let (_, answer) = &world.host(host).answers[&id];
    assert_matches!(answer, Answer::Joined { contacted: 1, .. });
    world.run_for(Duration::from_millis(20));
}

/// Tells `host` of members whose entries are too large for gossip. Returns the length of the message.
fn forge_members(world: &mut World, host: HostId, numbers: Range<usize>) -> usize {
    let names: Vec<String> = numbers.map(|number| format!("{number:01400}")).collect();
    let node = |name| PushNodeState {
        name,
        addr: &[10, 9, 0, 1],
        port: 7946,
        meta: &[b'x'; 500],
        incarnation: 1,
        state: 0,
        vsn: &[1, 5, 2, 2, 5, 5],
    };

    let mut state = Vec::new();
    let mut plain = Vec::new();
    let serf = PushPullState {
        status_ltimes: names.iter().map(|name| (name.as_str(), 0)).collect(),
        ..PushPullState::default()
    };
    SerfMessage::PushPull(serf).encode(&mut state);
    let list = PushPull {
        nodes: names.iter().map(String::as_str).map(node).collect(),
        user_state: &state,
        ..PushPull::default()
    };

    StreamMessage::PushPull(list).encode(&mut plain);
    let len = plain.len();
    world.forge_stream(host, host, plain);
    world.run_for(Duration::from_millis(1));
    len
}

#[test]
#[ignore = "slow"]
fn a_restart_fetches_what_has_changed_and_no_full_list() {
    let mut world = world(1);
    let hosts = form_cluster(&mut world, 100, Duration::ZERO);
    world.run_for(secs(15));

    let restarted = hosts[99];
    let tagged = hosts[50];
    let left = hosts[51];
    world.crash(restarted);
    let tags = Tags::from([("role".to_owned(), "db".to_owned())]);
    world.command(tagged, Command::SetTags(tags.clone()));
    world.command(left, Command::Leave);
    send_event(&mut world, hosts[3], "missed");
    world.run_for(secs(10));

    world.tap();
    start(&mut world, restarted);
    world.run_for(secs(5));

    let members = world.node(restarted).members();
    let alive = members
        .iter()
        .filter(|member| member.status == MemberStatus::Alive);
    assert_eq!(alive.count(), 99);
    assert_eq!(members[tagged.0].tags, tags);
    assert_eq!(delivered_names(&world, restarted), ["missed"]);
    let traffic = Traffic::take(&mut world);
    assert_eq!(traffic.bytes("tcp full list"), 0, "{traffic:?}");
    // This includes the regular push/pulls of all hosts.
    assert!(traffic.bytes("tcp") < 16_000, "{traffic:?}");
    assert!(traffic.bytes("udp with alive") < 250_000, "{traffic:?}");
}

#[test]
#[ignore = "slow"]
fn new_members_do_not_gossip_the_list_that_they_have_fetched() {
    let mut world = world(2);
    world.tap();
    form_cluster(&mut world, 100, Duration::from_millis(25));
    world.run_for(secs(10));
    let traffic = Traffic::take(&mut world);
    assert!(traffic.bytes("udp with alive") / 100 < 38_000, "{traffic:?}");
}

#[test]
fn a_new_member_soon_fetches_what_gossip_has_not_brought_it() {
    let mut world = world(7);
    let hosts = world.cluster(20);
    world.run_for(secs(5));
    let new = world.add("new");
    world.net.links.block_udp(new, true);
    join(&mut world, new, hosts[0]);

    send_event(&mut world, hosts[3], "missed");
    world.run_for(Duration::from_millis(400));
    assert!(delivered_names(&world, new).is_empty());
    world.run_for(Duration::from_millis(300));
    assert_eq!(delivered_names(&world, new), ["missed"]);
}

#[test]
fn a_series_of_quick_restarts_takes_few_packets_and_delays_no_visible_change() {
    let mut world = world(8);
    let pause = Duration::from_millis(40);
    let hosts = form_cluster(&mut world, 60, Duration::ZERO);
    world.run_for(secs(15));
    let sent = |world: &World| -> u64 {
        let counters = hosts.iter().map(|&host| world.host(host).counters());
        counters.map(|of| of.datagrams_sent).sum()
    };

    let before = sent(&world);
    restart(&mut world, &hosts, &hosts[20..], pause);
    let packets = (sent(&world) - before) / 60;
    assert!(packets < 90, "{packets} packets per agent");

    world.command(hosts[3], Command::SetTags(Tags::new()));
    let knows = |world: &World, host| world.node(host).members()[3].tags.is_empty();
    let all_know = |world: &World| hosts[..50].iter().all(|&host| knows(world, host));
    assert!(world.run_until(Duration::from_millis(150), all_know));
}

#[test]
fn two_clusters_merge_through_a_new_member_that_joins_both() {
    let mut world = world(3);
    let mut all = world.add_many(30);
    let one = all[0];
    let two = all[1];
    for &host in &all[2..] {
        world.join_without_replay(host, all[host.0 % 2]);
    }
    let link = world.add("link");
    world.run_for(secs(40));

    world.join_without_replay(link, one);
    world.join_without_replay(link, two);
    all.push(link);
    assert!(world.run_until(secs(1), |world| world.all_alive(&all)));
}

#[test]
#[ignore = "slow"]
fn lists_above_the_size_limit_of_a_stream_are_repaired_in_both_directions() {
    let mut config = WorldConfig::new(4);
    config.link = Link::lan();
    config.compress = false;
    let mut world = World::new(config);
    let hosts = world.cluster(2);
    for &host in &hosts {
        let halves = [0..3200, 3200..6400].map(|half| forge_members(&mut world, host, half));
        assert!(halves.iter().sum::<usize>() > STREAM_MESSAGE_MAX);
    }
    // The digest ranges that contain these members do not fit into one reply.
    forge_members(&mut world, hosts[0], 6400..6800);
    forge_members(&mut world, hosts[1], 6800..6850);

    join(&mut world, hosts[1], hosts[0]);
    let knows_all = |world: &World| hosts.iter().all(|&host| world.node(host).known() == 6852);
    assert!(world.run_until(secs(1), knows_all));
}

#[test]
fn serf_members_exchange_only_full_lists() {
    let mut world = world(5);
    let mut hosts = world.add_many(10);
    let serfs = ["serf-1", "serf-2", "serf-3", "serf-4"].map(|name| world.add_with(name, as_serf));
    hosts.extend(serfs);
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }

    world.tap();
    world.run_for(secs(200));
    assert!(world.all_alive(&hosts));

    let tapped = world.tapped();
    let kinds_to = |hosts: &[HostId]| -> BTreeSet<&str> {
        let is_meant = |packet: &&Tapped| hosts.iter().any(|&host| world.host(host).addr() == packet.to);
        tapped.iter().filter(is_meant).map(kind).collect()
    };
    let to_fyrd = kinds_to(&hosts[..10]);
    let to_serf = kinds_to(&serfs);
    for partial in ["tcp digests", "tcp ranges"] {
        assert!(
            to_fyrd.contains(partial) && !to_serf.contains(partial),
            "{to_serf:?}"
        );
    }
    assert!(to_serf.contains("tcp full list") && !to_serf.contains("tcp follow-up"));
}

#[test]
fn a_peer_that_restarts_during_a_digest_exchange_gets_the_full_member_list() {
    let replacements: [fn(&mut NodeConfig); 2] = [as_serf, |_| {}];
    for replace in replacements {
        let mut world = world(6);
        let hosts = world.cluster(14);
        world.run_for(secs(10));
        let host = hosts[1];
        let peer = hosts[2];
        world
            .net
            .links
            .partition(&[peer], &[&hosts[..1], &hosts[3..]].concat());
        world.net.links.block_udp(peer, true);
        world
            .net
            .links
            .set(host, peer, Link::steady(Duration::from_millis(2)));
        world.tap();

        let id = world.join_without_replay(host, peer);
        let is_request_under_way = |_| {
            world.run_for(Duration::from_micros(500));
            world.tapped().iter().any(|packet| kind(packet) == "tcp digests")
        };
        assert!((0..100).any(is_request_under_way));

        world.crash(peer);
        world.start_with(peer, replace);
        await_join(&mut world, host, id);
        assert_eq!(world.node(peer).known(), 14);
    }
}

/// A tool: prints the traffic of 400 agents by kind. Headers of IP, UDP and TCP are not counted.
#[test]
#[ignore = "manual"]
fn traffic_of_400_agents() {
    for pause in [0, 5, 40].map(Duration::from_millis) {
        let mut world = world(1);
        world.tap();
        let began = world.now();
        let hosts = form_cluster(&mut world, 400, pause);
        let took = world.now().since(began);
        world.run_for(secs(10));
        Traffic::take(&mut world).print(&format!("one start in {pause:?}, formed in {took:?}"), 400);
        world.run_for(secs(30));
        Traffic::take(&mut world).print("30 s at rest", 400);
        let began = world.now();
        restart(&mut world, &hosts, &hosts[360..], pause);
        let took = world.now().since(began);
        world.run_for(secs(5));
        Traffic::take(&mut world).print(&format!("40 restarts in {took:?}"), 400);
    }
}

/// Sends events of 300 bytes that do not compress.
fn send_large_events(world: &mut World, from: HostId, count: usize) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(count as u64);
    for _ in 0..count {
        let event = user_event("report", (0..300).map(|_| rng.random()).collect::<Vec<u8>>());
        world.command(from, event);
        world.run_for(Duration::from_millis(20));
    }
    world.run_for(secs(3));
}

#[test]
fn a_restart_in_a_small_cluster_transfers_less_than_one_event_ring() {
    for count in [3, 5] {
        let mut world = world(1);
        let hosts = form_cluster(&mut world, count, secs(1));
        let restarted = hosts[count - 1];
        send_large_events(&mut world, hosts[0], 512);
        world.crash(restarted);
        send_large_events(&mut world, hosts[0], 3);
        let stream_bytes = |world: &World| -> u64 {
            let counters = world.hosts().map(|host| world.host(host).counters());
            counters.map(|counters| counters.stream_bytes_sent).sum()
        };

        let before = stream_bytes(&world);
        start(&mut world, restarted);
        world.run_for(secs(10));
        assert_eq!(world.host(restarted).user_events().len(), 515);
        let transferred = stream_bytes(&world) - before;
        assert!(transferred < 512 * 300 / 2, "{count} hosts: {transferred} bytes");
    }
}

#[test]
fn a_host_that_has_missed_all_events_does_not_download_them_in_its_previews() {
    let mut world = world(1);
    let hosts = form_cluster(&mut world, 3, secs(1));
    send_large_events(&mut world, hosts[0], 128);
    world.crash(hosts[2]);
    send_large_events(&mut world, hosts[0], 129);

    world.tap();
    start(&mut world, hosts[2]);
    assert!(world.run_until(secs(10), |world| world.host(hosts[2]).user_events().len() == 257));

    let replies = world.tapped();
    let is_list =
        |packet: &&Tapped| !packet.is_datagram && packet.from != hosts[2] && packet.plain.len() > 100;
    let preview = replies.iter().find(is_list).unwrap();
    assert!(preview.bytes.len() < 2000, "{} bytes", preview.bytes.len());
}

#[test]
fn a_new_host_does_not_download_the_events_in_its_preview() {
    let mut world = world(1);
    let mut hosts = form_cluster(&mut world, 3, secs(1));
    send_large_events(&mut world, hosts[0], 128);
    let new = world.add("new");
    hosts.push(new);
    world.crash(new);
    world.host_mut(new).may_need_gateway = true;

    world.tap();
    start(&mut world, new);
    assert!(world.run_until(secs(10), |world| world.all_alive(&hosts)));

    let replies = world.tapped();
    let is_list = |packet: &&Tapped| !packet.is_datagram && packet.from != new && packet.plain.len() > 100;
    let preview = replies.iter().find(is_list).unwrap();
    assert!(preview.bytes.len() < 2000, "{} bytes", preview.bytes.len());
}
