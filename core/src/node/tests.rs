//! Tests of a single node, driven through its inputs and effects. A *key message* is a query or response that may
//! contain an encryption key.
//!
//! See [`crate::node`] for the terms *gateway* and *guest*.

use std::assert_matches;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::addr::RawAddr;
use crate::serf::keyring::KeyRestriction;
use crate::serf::{Answer, Command, MemberStatus, Outgoing, QueryParams, tags};
use crate::swim::members::Facts;
use crate::swim::profile::Profile;
use crate::wire::guest::{GuestMessage, Visit, Welcome};
use crate::wire::message::{Dead, Message};
use crate::wire::{FLAG_ACK, QueryResponse, SerfMessage};

pub(super) fn config() -> NodeConfig {
    let bound = ([10, 0, 0, 1], 7946).into();
    NodeConfig::new("n", bound, Profile::builtin("lan").unwrap(), 1)
}

#[test]
fn an_invalid_configuration_is_rejected_at_start() {
    type Change = fn(&mut NodeConfig);
    let table: [(Change, &str); 7] = [
        (|c| c.name.clear(), "node name is empty"),
        (
            |c| c.protocol = 1,
            "Protocol version '1' too low. Must be in range: [2, 5]",
        ),
        (
            |c| c.protocol = 6,
            "Protocol version '6' too high. Must be in range: [2, 5]",
        ),
        (
            |c| c.user_event_size_limit = 9217,
            "user event size limit exceeds limit of 9216 bytes",
        ),
        (
            |c| drop(c.tags.insert("k".to_owned(), "v".repeat(512))),
            "Encoded length of tags exceeds limit of 512 bytes",
        ),
        (
            |c| c.profile.serf.reap_interval = Duration::ZERO,
            "reap_interval must be greater than 0",
        ),
        (
            |c| c.profile.serf.reconnect_interval = Duration::ZERO,
            "reconnect_interval must be greater than 0",
        ),
    ];

    assert!(Node::new(config(), Time::ZERO).is_ok());
    for (change, text) in table {
        let mut config = config();
        change(&mut config);
        let refused = Node::new(config, Time::ZERO).err();
        assert_eq!(refused, Some(ConfigError::Node(text.to_owned())));
    }
}

/// A store that is rebuilt after a failure gets the node's full state. If that lacked the members of the last
/// run that have not been contacted yet, the node would not rejoin them after the next restart.
#[test]
fn a_rebuilt_snapshot_includes_restored_members_not_yet_contacted() {
    let member = |name: &str, status| MemberRecord {
        facts: Arc::new(Facts {
            name: name.into(),
            addr: RawAddr::V4([10, 0, 0, 2]),
            port: 7946,
            meta: Default::default(),
            vsn: [1, 5, 2, 2, 5, 5],
        }),
        incarnation: 7,
        status,
        status_ltime: 3,
        since: Time::from_nanos(5),
        listed_since: None,
    };
    let members = vec![
        member("alive", MemberStatus::Alive),
        member("failed", MemberStatus::Failed),
        member("leaving", MemberStatus::Leaving),
        member("left", MemberStatus::Left),
    ];

    let mut config = config();
    config.records = true;
    config.memory.members = members.clone();
    let now = Time::from_nanos(9);
    let mut node = Node::new(config, now).expect("the configuration is right");
    while node.poll_outgoing().is_some() {}

    node.handle(now, Input::Store(StoreStatus::WantsEverything));

    let mut store = memory::InMemoryStore::default();
    while let Some(effect) = node.poll_outgoing() {
        if let Outgoing::Effect(Effect::Record(record)) = effect {
            store.apply(record);
        }
    }
    assert_eq!(store.persisted_state().members, members);
}

/// Runs a node from deadline to deadline until it answers `command`. Returns the time and the answer.
fn run_until_answered(node: &mut Node, mut now: Time, command: CommandId) -> (Time, Answer) {
    for _ in 0..100_000 {
        while let Some(effect) = node.poll_outgoing() {
            match effect {
                Outgoing::Effect(Effect::Answer { id, answer }) if id == command => return (now, answer),
                _ => {}
            }
        }
        now = node
            .next_deadline()
            .expect("a node always waits for something")
            .max(now);
        node.handle_timeout(now);
    }
    panic!("no answer");
}

#[test]
fn broadcasts_caused_by_a_tick_are_sent_in_the_same_tick() {
    let node = |name: String| {
        let config = NodeConfig { name, ..config() };
        Node::new(config, Time::ZERO).expect("the configuration is right")
    };
    let others: Vec<Node> = (1..9).map(|number| node(format!("n{number}"))).collect();
    let mut node = node("n".to_owned());
    node.preform(Time::ZERO, &PreformedCluster::of(others.iter().chain([&node])));

    let mut sent = 0;
    while let Some(now) = node
        .next_deadline()
        .filter(|due| due.since(Time::ZERO).as_secs() < 20)
    {
        node.handle_timeout(now);
        assert!(
            node.next_deadline().is_none_or(|next| next > now),
            "due again at once"
        );
        while let Some(effect) = node.poll_outgoing() {
            // Count all datagrams except pings, whose type byte is 0.
            sent +=
                usize::from(matches!(effect, Outgoing::Packet(Packet::Send { plain, .. }) if plain[0] != 0));
        }
    }

    assert!(sent > 0, "nobody was suspected");
}

/// The exception is the first leave, which waits for the propagation delay.
#[test]
fn a_node_without_peers_completes_commands_at_once() {
    let mut node = Node::new(config(), Time::ZERO).expect("the configuration is right");
    let start = Time::ZERO + Duration::from_secs(7);
    let done = Answer::Done;
    let nobody = Answer::Joined {
        contacted: 0,
        errors: Vec::new(),
    };
    let gone = Answer::Failed("Serf can't Join after Leave or Shutdown".to_owned());
    let join = || Command::Join {
        targets: Vec::new(),
        ignore_old: false,
    };
    let force = Command::ForceLeave {
        name: "nobody".to_owned(),
        prune: true,
    };

    for (i, (command, expected, seconds)) in [
        (join(), nobody, 0),
        (Command::SetTags(Tags::new()), done.clone(), 0),
        (force, done.clone(), 0),
        (Command::Leave, done.clone(), 1),
        (Command::Leave, done, 0),
        (join(), gone, 0),
    ]
    .into_iter()
    .enumerate()
    {
        let id = CommandId(i as u64);
        node.handle_command(start, id, command);
        let (at, answer) = run_until_answered(&mut node, start, id);
        assert_eq!(
            (answer, at.since(start)),
            (expected, Duration::from_secs(seconds)),
            "{id:?}"
        );
    }
}

#[test]
fn a_query_larger_than_a_packet_is_refused_despite_a_higher_limit() {
    let config = NodeConfig {
        query_size_limit: 4096,
        ..config()
    };
    let key = "AAAAAAAAAAAAAAAAAAAAAA==".parse().unwrap();
    let config = Config::new(config).with_keyring(fyrd_keys::Keyring::new(key));
    let mut node = Node::new(config, Time::ZERO).expect("the configuration is right");
    let mut ask = |payload: usize| {
        let params = QueryParams {
            name: "q".to_owned(),
            payload: vec![0; payload],
            ..QueryParams::default()
        };
        let (id, command) = (CommandId(1), Command::Query(params));
        node.handle_command(Time::ZERO, id, command);
        run_until_answered(&mut node, Time::ZERO, id).1
    };

    assert_matches!(ask(1100), Answer::QueryStarted { .. });
    let refused = "query exceeds limit of 1361 bytes".to_owned();
    assert_eq!(ask(1361), Answer::Failed(refused));
}

/// While its tunnel to the gateway is down, a host without UDP loses messages in both directions.
#[test]
fn a_host_behind_nat_starts_a_push_pull_when_its_tunnel_reopens() {
    let now = Time::ZERO;
    let node = |name: &str| {
        let name = name.to_owned();
        Node::new(NodeConfig { name, ..config() }, now).expect("the configuration is right")
    };
    let (other, mut node) = (node("other"), node("n"));
    node.preform(now, &PreformedCluster::of([&other, &node]));
    let gateway: SocketAddr = ([10, 0, 0, 2], 7946).into();
    let exchanges = |node: &mut Node| {
        let effects = std::iter::from_fn(|| node.poll_outgoing());
        let is_exchange = |effect: &Outgoing| {
            matches!(
                effect,
                Outgoing::Packet(Packet::Exchange {
                    expect_reply: true,
                    ..
                })
            )
        };
        effects.filter(is_exchange).count()
    };
    let receive = |node: &mut Node, message: &[u8]| {
        node.handle_datagram(now, gateway, message.len(), &[Message::User(message)]);
    };

    node.handle(now, Input::Via(Some(gateway)));
    node.handle_tunnel_state(now, gateway, true);
    assert_eq!(exchanges(&mut node), 0, "it has no address yet");

    node.handle_tunnel_state(now, gateway, true);
    let request = next_user_message(&mut node);
    receive(&mut node, &grant_port(&request));
    let port_check = next_user_message(&mut node);
    receive(&mut node, &port_check);
    assert_eq!(exchanges(&mut node), 0);

    node.handle_tunnel_state(now, gateway, false);
    assert_eq!(exchanges(&mut node), 0);

    node.handle_tunnel_state(now, gateway, true);
    let request = next_user_message(&mut node);
    assert_eq!(exchanges(&mut node), 0, "the gateway has not answered yet");
    receive(&mut node, &grant_port(&request));
    assert_eq!(exchanges(&mut node), 1);
}

fn next_user_message(node: &mut Node) -> Vec<u8> {
    let message = std::iter::from_fn(|| node.poll_outgoing()).find_map(|effect| match effect {
        Outgoing::Packet(Packet::Send { plain, .. }) => plain.strip_prefix(&[8]).map(<[u8]>::to_vec),
        _ => None,
    });
    message.expect("a message to the gateway")
}

/// The gateway's answer to an allocation request.
fn grant_port(request: &[u8]) -> Vec<u8> {
    let Some(Ok(GuestMessage::Visit(Visit { number, .. }))) = GuestMessage::decode(request) else {
        panic!("unexpected {request:?}");
    };
    let addr = &[10, 0, 0, 2];
    let welcome = Welcome {
        addr,
        number,
        outer: addr,
        port: 17_946,
        ..Welcome::default()
    };

    let mut answer = Vec::new();
    GuestMessage::Welcome(welcome).encode(&mut answer);
    answer
}

pub(super) fn peer_address(number: u8) -> SocketAddr {
    ([10, 0, 1, number], 7946).into()
}

/// A node that knows the members "p1", "p2" and so on. They never answer.
pub(super) fn with_peers(config: impl Into<Config>, count: u8) -> Node {
    let config = config.into();
    let peer = |number| {
        let config = NodeConfig::new(
            &format!("p{number}"),
            peer_address(number),
            config.node.profile.clone(),
            1,
        );
        Node::new(config, Time::ZERO).unwrap()
    };
    let peers: Vec<Node> = (1..=count).map(peer).collect();
    let mut node = Node::new(config, Time::ZERO).unwrap();
    node.preform(Time::ZERO, &PreformedCluster::of(peers.iter().chain([&node])));
    while node.poll_outgoing().is_some() {}
    node
}

fn submit(node: &mut Node, now: Time, id: u64, command: Command) {
    let id = CommandId(id);
    node.handle_command(now, id, command);
}

/// Submits a command at the start. Returns how long its answer has taken, and the answer.
fn run_command(node: &mut Node, command: Command) -> (Duration, Answer) {
    submit(node, Time::ZERO, 1, command);
    let (at, answer) = run_until_answered(node, Time::ZERO, CommandId(1));
    (at.since(Time::ZERO), answer)
}

fn receive(node: &mut Node, from: SocketAddr, message: Message<'_>) {
    let messages = &[message];
    node.handle_datagram(Time::ZERO, from, 100, messages);
}

fn declare_failed(node: &mut Node, name: &str) {
    let dead = Dead {
        incarnation: 1,
        node: name,
        from: "other",
    };
    receive(node, peer_address(9), Message::Dead(dead));
}

fn set_role() -> Command {
    Command::SetTags(Tags::from([("role".to_owned(), "db".to_owned())]))
}

fn user_event() -> Command {
    Command::UserEvent {
        name: "deploy".to_owned(),
        payload: vec![0; 400],
        coalesce: false,
    }
}

fn install_key() -> Command {
    Command::Keys {
        op: crate::serf::keyring::KeyOp::Install,
        key: crate::serf::keyring::KeyBytes(vec![7; 16].into()),
    }
}

#[test]
fn a_label_that_leaves_no_room_in_a_datagram_is_refused() {
    let mut config = Config::new(config()).with_label("x".repeat(75));
    config.node.profile.udp_buffer_size = 1100;
    let refusal = Node::new(config, Time::ZERO).unwrap_err().to_string();
    assert!(refusal.contains("too little room after the label"), "{refusal}");
}

#[test]
fn queries_need_protocol_version_4() {
    for (protocol, is_supported) in [(3, false), (4, true)] {
        let mut node = with_peers(NodeConfig { protocol, ..config() }, 0);
        let params = QueryParams {
            name: "q".to_owned(),
            ..QueryParams::default()
        };
        let (_, answer) = run_command(&mut node, Command::Query(params));
        assert_eq!(
            answer != Answer::Failed("Feature not supported".to_owned()),
            is_supported
        );
    }
}

#[test]
fn a_tag_update_completes_at_once_without_a_change_or_without_peers() {
    for (peers, command, waits) in [
        (8, set_role(), true),
        (8, Command::SetTags(Tags::new()), false),
        (0, set_role(), false),
    ] {
        let (time, answer) = run_command(&mut with_peers(config(), peers), command);
        assert_eq!((answer, !time.is_zero()), (Answer::Done, waits), "{peers}");
    }
}

#[test]
fn a_second_tag_update_does_not_complete_when_the_first_broadcast_ends() {
    let (first_takes, _) = run_command(&mut with_peers(config(), 8), set_role());
    let mut node = with_peers(config(), 8);
    submit(&mut node, Time::ZERO, 1, set_role());
    let mut now = Time::ZERO;
    while let Some(due) = node.next_deadline().filter(|due| *due < Time::ZERO + first_takes) {
        now = due;
        node.handle_timeout(now);
    }
    // This update replaces the first in the queue, which ends the first broadcast.
    submit(&mut node, now, 2, Command::SetTags(Tags::new()));
    assert!(run_until_answered(&mut node, now, CommandId(2)).0 > now);
}

#[test]
fn a_broadcast_timeout_fails_a_tag_update_but_only_delays_a_leave() {
    let timeout = Duration::from_millis(1);
    let mut config = config();
    config.profile.serf.broadcast_timeout = timeout;
    let spreading = config.profile.serf.leave_propagate_delay;
    let failure = Answer::Failed("timeout waiting for update broadcast".to_owned());
    assert_eq!(
        run_command(&mut with_peers(config.clone(), 8), set_role()),
        (timeout, failure)
    );
    assert_eq!(
        run_command(&mut with_peers(config, 8), Command::Leave),
        (2 * timeout + spreading, Answer::Done)
    );
}

/// User events are refused after the leave.
#[test]
fn a_second_leave_completes_together_with_the_first() {
    let mut node = with_peers(config(), 8);
    let (first_takes, _) = run_command(&mut with_peers(config(), 8), Command::Leave);
    submit(&mut node, Time::ZERO, 2, Command::Leave);
    assert_eq!(
        run_command(&mut node, Command::Leave),
        (first_takes, Answer::Done)
    );
    let end = Time::ZERO + first_takes;
    submit(&mut node, end, 3, user_event());
    assert_matches!(
        run_until_answered(&mut node, end, CommandId(3)).1,
        Answer::Failed(_)
    );
}

#[test]
fn a_leave_stops_waiting_for_its_broadcasts_when_the_last_peer_fails() {
    let mut node = with_peers(config(), 1);
    submit(&mut node, Time::ZERO, 1, Command::Leave);
    declare_failed(&mut node, "p1");
    let (at, _) = run_until_answered(&mut node, Time::ZERO, CommandId(1));
    assert_eq!(at.since(Time::ZERO), node.profile().serf.leave_propagate_delay);
}

#[test]
fn a_flood_of_user_events_is_throttled_only_while_there_is_a_peer() {
    // Without repair, the queue keeps its events when the last peer fails.
    for repair_interval in [config().profile.repair_interval, Duration::ZERO] {
        let mut config = config();
        config.profile.repair_interval = repair_interval;
        let mut node = with_peers(config, 1);
        for id in 0..10_000 {
            if node.takes_events() {
                submit(&mut node, Time::ZERO, id, user_event());
            }
        }
        assert!(!node.takes_events());
        declare_failed(&mut node, "p1");
        assert!(node.takes_events());
    }
}

#[test]
fn a_node_has_lost_its_cluster_if_isolated_or_half_the_members_failed() {
    assert!(with_peers(config(), 0).has_lost_cluster());
    let mut node = with_peers(config(), 3);
    for (name, is_lost) in [("p1", false), ("p2", true)] {
        declare_failed(&mut node, name);
        assert_eq!(node.has_lost_cluster(), is_lost, "{name}");
    }

    let mut node = with_peers(config(), 30);
    while !node.stats().isolated {
        assert!(!node.has_lost_cluster());
        node.handle_timeout(node.next_deadline().unwrap());
    }
    assert!(node.has_lost_cluster());
}

#[test]
fn a_query_ack_from_another_members_address_counts_as_relayed() {
    let mut node = with_peers(config(), 2);
    for (flags, from, is_relayed) in [
        (0, 2, false),
        (FLAG_ACK, 2, true),
        (0, 1, true),
        (FLAG_ACK, 1, false),
        (FLAG_ACK, 9, false),
    ] {
        let response = QueryResponse {
            flags,
            from: "p1",
            id: 1,
            ltime: 1,
            payload: &[],
        };
        let mut bytes = Vec::new();
        SerfMessage::QueryResponse(response).encode(&mut bytes);

        receive(&mut node, peer_address(from), Message::User(&bytes));

        let relay = node.relayed_acks().get("p1").map(|relay| &**relay);
        assert_eq!(relay, is_relayed.then_some("p2"), "{flags} {from}");
    }
}

/// The datagrams that a node sends in its first second. Its store is always up to date.
fn first_datagrams(node: &mut Node) -> Vec<Vec<u8>> {
    let mut datagrams = Vec::new();
    node.handle(Time::ZERO, Input::Store(StoreStatus::Stored(u64::MAX)));
    while let Some(due) = node
        .next_deadline()
        .filter(|due| due.since(Time::ZERO).as_secs() < 1)
    {
        node.handle_timeout(due);
        while let Some(effect) = node.poll_outgoing() {
            if let Outgoing::Packet(Packet::Send { plain, .. }) = effect {
                datagrams.push(plain);
            }
        }
    }
    datagrams
}

/// During such a replacement, the node holds the new key back: other members must not learn it.
#[test]
fn a_node_sends_no_key_change_while_it_replaces_a_stolen_key() {
    for is_held in [false, true] {
        let mut node = with_peers(
            NodeConfig {
                compress: false,
                ..config()
            },
            2,
        );
        if is_held {
            node.set_key_restriction(Time::ZERO, KeyRestriction::PrimaryHeldBack);
        }
        submit(&mut node, Time::ZERO, 1, install_key());
        let has_key = |datagram: &Vec<u8>| datagram.windows(16).any(|bytes| bytes == [7; 16]);
        assert_eq!(first_datagrams(&mut node).iter().any(has_key), !is_held);
    }
}

/// User events that wait for the disk stay.
#[test]
fn dropping_key_messages_removes_those_that_wait_for_the_disk() {
    for (command, stays) in [(install_key(), false), (user_event(), true)] {
        let mut node = with_peers(
            NodeConfig {
                records: true,
                ..config()
            },
            2,
        );
        submit(&mut node, Time::ZERO, 1, command);
        while node.output_hold.held_count() == 0 {
            node.handle_timeout(node.next_deadline().unwrap());
            while node.poll_outgoing().is_some() {}
        }
        let before = node.output_hold.held_count();
        node.drop_key_messages();
        assert_eq!(node.output_hold.held_count() == before, stays);
    }
}

/// The configuration of a node at the site "east" that does not compress.
fn config_at_site() -> NodeConfig {
    NodeConfig {
        compress: false,
        tags: Tags::from([("dc".to_owned(), "east".to_owned())]),
        ..config()
    }
}

/// Submits a key change and a user event, runs the node until `is_queued`, and drops its key messages as a keyring
/// change does. Only the event may be sent after that.
fn assert_only_key_change_is_dropped(mut node: Node, start: Time, is_queued: fn(&Node, &[u8]) -> bool) {
    let mut now = start;
    let mut tick = |node: &mut Node| {
        now = node.next_deadline().unwrap().max(now);
        node.handle_timeout(now);
        let sent = std::iter::from_fn(|| node.poll_outgoing()).flat_map(|effect| match effect {
            Outgoing::Packet(Packet::Send { plain, .. }) => plain,
            _ => Vec::new(),
        });
        (now.since(start), sent.collect::<Vec<u8>>())
    };

    submit(&mut node, start, 1, install_key());
    submit(&mut node, start, 2, user_event());
    loop {
        let (elapsed, sent) = tick(&mut node);
        assert!(elapsed.as_secs() < 1, "the key change was not queued");
        if is_queued(&node, &sent) {
            break;
        }
    }

    node.stop_key_change_retries(None);
    node.drop_key_messages();
    let mut sent = Vec::new();
    while let (elapsed, bytes) = tick(&mut node)
        && elapsed.as_secs() < 3
    {
        sent.extend(bytes);
    }

    assert!(contains(&sent, b"deploy"));
    assert!(!contains(&sent, &[7; 16]));
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn dropping_key_messages_stops_their_retransmission_to_another_site() {
    let site = SiteSettings::new("dc", config().profile.pace());
    let mut node = with_peers(Config::new(config_at_site()).with_site(site), 1);
    // The links to other sites are chosen within one probe interval.
    first_datagrams(&mut node);
    let start = Time::ZERO + Duration::from_secs(1);
    assert_only_key_change_is_dropped(node, start, |_, sent| contains(sent, &[7; 16]));
}

#[test]
fn dropping_key_messages_removes_those_that_wait_for_a_route() {
    let mut node = with_peers(config_at_site(), 0);
    let mut peer_tags = config_at_site().tags;
    peer_tags.insert(tags::INSIDE.to_owned(), "192.168.0.2:7946/dc".to_owned());
    let alive = crate::wire::message::Alive {
        addr: &[10, 0, 1, 1],
        incarnation: 1,
        meta: &tags::write(&peer_tags, 5).unwrap(),
        node: "p1",
        port: 7946,
        reached: false,
        vsn: &[1, 5, 2, 2, 5, 5],
    };
    receive(&mut node, peer_address(1), Message::Alive(alive));

    assert_only_key_change_is_dropped(node, Time::ZERO, |node, _| {
        let has_key =
            |packet: &Packet| matches!(packet, Packet::Send { plain, .. } if contains(plain, &[7; 16]));
        node.unrouted.iter().any(has_key)
    });
}
