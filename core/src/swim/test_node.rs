//! One node of the SWIM layer for unit tests. The test plays the clock and the network.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::delegate::{Contact, ExchangeId, JoinId, StreamId};
use super::exchange::full_list::wire_node;
use super::failure::{Cause, Failure};
use super::members::{Facts, Record, State};
use super::path::address::LocalAddress;
use super::pending::Exchange;
use super::testing::{TestEnv, start};
use super::{Context, Swim, encoded};
use crate::time::Time;
use crate::wire::ext::GuestMessage;
use crate::wire::message::{Ack, Dead, Message, PushPull, StreamMessage};
use crate::wire::{GATEWAY, GUEST, STREAM_MESSAGE_MAX, decode_stream, encode_tags};

/// A node whose periodic probes, gossip and push/pulls are stopped, so that it only reacts to the test.
pub(super) struct TestNode {
    pub swim: Swim,
    pub env: TestEnv,
    pub now: Time,
}

/// An exchange over TCP that the node has started.
#[derive(Debug)]
pub(super) struct Dial {
    pub id: ExchangeId,
    /// The purpose, such as "join" or "ping".
    pub kind: &'static str,
    pub to: SocketAddr,
    pub plain: Vec<u8>,
    pub timeout: Duration,
}

impl TestNode {
    /// Starts the node "me" at 10.0.0.1, with these members.
    pub fn new(members: &[Record]) -> TestNode {
        TestNode::start_as(&me(), members)
    }

    pub fn start_as(own: &Record, members: &[Record]) -> TestNode {
        let (_, mut env) = start(1);
        env.shared.config.facts = Facts::clone(&own.facts);
        env.shared.config.incarnation = own.incarnation;
        let swim = Swim::new(&mut env.at(Time::ZERO), Vec::new());
        env.shared.timers = Default::default();
        let mut node = TestNode {
            swim,
            env,
            now: Time::ZERO,
        };
        for member in members {
            node.add_member(member);
        }
        node
    }

    /// Calls the SWIM layer at the current time.
    pub fn with<T>(&mut self, call: impl FnOnce(&mut Swim, &mut Context<'_>) -> T) -> T {
        call(&mut self.swim, &mut self.env.at(self.now))
    }

    /// Adds or updates a member through an alive message, and then gives it the record's state.
    pub fn add_member(&mut self, member: &Record) {
        let alive = member.facts.alive(member.incarnation);
        self.with(|swim, cx| {
            swim.detector.liveness.handle_alive(cx, &alive);
            swim.path.apply_member_changes(cx, &mut swim.detector);
        });
        self.set_state(&member.facts.name, member.state);
    }

    pub fn set_state(&mut self, name: &str, state: State) {
        let members = &mut self.swim.detector.liveness.view.members;
        let id = members.find(name).unwrap();
        members.get_mut(id).unwrap().state = state;
    }

    /// Makes the delegate look for this member, as it does after the member's failure.
    pub fn seek(&mut self, member: &Record) {
        self.env.failed.push((Time::ZERO, Arc::clone(&member.facts)));
    }

    /// Lets time pass, and fires each timer at its deadline.
    pub fn wait_ms(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        for _ in 0..10_000 {
            let Some(due) = self.env.shared.next_deadline().filter(|due| *due <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(due);
            self.with(|swim, cx| swim.handle_tick(cx));
        }
        panic!("the timers never stop");
    }

    /// Starts a join with targets of any name.
    pub fn join(&mut self, id: u64, targets: &[SocketAddr]) {
        let targets = targets.iter().map(|&addr| Contact { addr, name: None }).collect();
        self.with(|swim, cx| swim.join(cx, JoinId(id), targets));
    }

    pub fn receive(&mut self, from: SocketAddr, message: &Message<'_>) {
        self.with(|swim, cx| swim.handle_message(cx, from, message));
    }

    pub fn receive_ack(&mut self, from: SocketAddr, seq_no: u32) {
        let ack = Ack {
            seq_no,
            ..Ack::default()
        };
        self.receive(from, &Message::Ack(ack));
    }

    /// Delivers a dead message about `node`. It is a leave if `from` is the same name.
    pub fn receive_dead(&mut self, node: &str, from: &str) {
        let dead = Dead {
            incarnation: self.swim.members().by_name(node).unwrap().incarnation,
            node,
            from,
        };
        self.receive(addr(99), &Message::Dead(dead));
    }

    pub fn receive_guest_message(&mut self, from: SocketAddr, message: &GuestMessage<'_>) {
        self.receive(from, &Message::User(&encoded(|out| message.encode(out))));
    }

    /// Delivers the encoded message of an incoming stream with the id 1. Returns the immediate reply.
    pub fn receive_stream(&mut self, from: SocketAddr, plain: &[u8]) -> Option<Vec<u8>> {
        with_stream_message(plain, |message| {
            self.with(|swim, cx| swim.handle_stream(cx, from, StreamId(1), message));
        });
        let reply = self.env.replies.pop_if(|(stream, _)| *stream == StreamId(1));
        reply.map(|(_, plain)| plain)
    }

    pub fn take_datagrams(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let delegate = &mut self.env.delegate;
        delegate.sent.drain(..).zip(delegate.packets.drain(..)).collect()
    }

    pub fn take_dials(&mut self) -> Vec<Dial> {
        let started = std::mem::take(&mut self.env.exchanges);
        let open = self.env.shared.pending_requests.exchanges();
        let dial = |(id, to, plain, timeout)| Dial {
            id,
            kind: kind_of(&open[&id]),
            to,
            plain,
            timeout,
        };
        started.into_iter().map(dial).collect()
    }

    /// Takes the only exchange that the node has started, which must be of this kind.
    #[track_caller]
    pub fn take_dial(&mut self, kind: &str) -> Dial {
        let mut dials = self.take_dials();
        assert_eq!(Vec::from_iter(dials.iter().map(|dial| dial.kind)), [kind]);
        dials.remove(0)
    }

    /// Ends an exchange with an encoded reply, or without one.
    pub fn answer(&mut self, dial: &Dial, reply: Option<&[u8]>) {
        let Some(reply) = reply else {
            self.with(|swim, cx| swim.handle_exchange(cx, dial.id, Ok(None)));
            return;
        };
        with_stream_message(reply, |message| {
            self.with(|swim, cx| swim.handle_exchange(cx, dial.id, Ok(Some(message))));
        });
    }

    /// Fails an exchange. The error's text is the name of the cause.
    pub fn fail(&mut self, dial: &Dial, cause: Cause) {
        let failure = Failure::new(cause, format!("{cause:?}"));
        self.with(|swim, cx| swim.handle_exchange(cx, dial.id, Err(failure)));
    }
}

fn kind_of(exchange: &Exchange) -> &'static str {
    match exchange {
        Exchange::Ping(_) => "ping",
        Exchange::PushPull(_) => "push/pull",
        Exchange::DigestPing(_) => "digest ping",
        Exchange::Ranges(_) => "ranges",
        Exchange::FollowUp => "follow-up",
        Exchange::UserMessage(_) => "user message",
        Exchange::Join(..) => "join",
        Exchange::Preview(..) | Exchange::PreviewOrJoin(_) => "preview",
        Exchange::Identify(..) => "identify",
        Exchange::Survey(_) => "read list",
        Exchange::ConnectivityCheck(..) => "connectivity check",
        Exchange::DialBack(_) => "dial-back",
        Exchange::PortCheck(_) => "port check",
        Exchange::Fetch(_) => "fetch",
        Exchange::MoveNotice(_) => "move notice",
    }
}

/// The gossip address of the host 10.0.0.`host`.
pub(super) fn addr(host: u8) -> SocketAddr {
    ([10, 0, 0, host], 7946).into()
}

pub(super) fn socket(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

pub(super) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Parses words of the form `interface=IP`. A final `*` marks the source address of the route.
pub(super) fn local_addresses(text: &str) -> Vec<LocalAddress> {
    let parse = |word: &str| {
        let (interface, address) = word.trim_end_matches('*').split_once('=').unwrap();
        LocalAddress::new(ip(address), interface).routed(word.ends_with('*'))
    };
    text.split_whitespace().map(parse).collect()
}

/// The record of a live member.
pub(super) fn member_at(name: &str, addr: SocketAddr, tags: &[(&str, &str)]) -> Record {
    let facts = Facts {
        name: name.into(),
        addr: addr.ip().into(),
        port: addr.port(),
        meta: encoded(|out| encode_tags(tags.iter().copied(), out)).into(),
        vsn: [1, 5, 2, 2, 5, 5],
    };
    Record {
        facts: Arc::new(facts),
        incarnation: 1,
        state: State::Alive,
        changed: Time::ZERO,
    }
}

/// The record of the node under test.
pub(super) fn me() -> Record {
    member_at("me", addr(1), &[])
}

/// The member "n`host`" at 10.0.0.`host`.
pub(super) fn member(host: u8) -> Record {
    member_at(&format!("n{host}"), addr(host), &[])
}

/// The gateway "g`host`" at 10.0.0.`host`.
pub(super) fn gateway(host: u8) -> Record {
    member_at(&format!("g{host}"), addr(host), &[(GATEWAY, "1")])
}

/// A guest that announces a port of the gateway at 10.0.0.`host`.
pub(super) fn guest(name: &str, host: u8, port: u16) -> Record {
    let announced = SocketAddr::new(addr(host).ip(), port);
    member_at(name, announced, &[(GUEST, "192.168.0.9:7946/0000abcd")])
}

pub(super) fn in_state(state: State, record: Record) -> Record {
    Record { state, ..record }
}

/// Encodes a push/pull with these entries and no user state.
pub(super) fn member_list(records: &[Record]) -> Vec<u8> {
    member_list_with_state(records, &[])
}

pub(super) fn member_list_with_state(records: &[Record], user_state: &[u8]) -> Vec<u8> {
    let list = PushPull {
        nodes: records.iter().map(wire_node).collect(),
        user_state,
        ..PushPull::default()
    };
    encoded(|out| list.encode(out))
}

pub(super) fn with_stream_message<T>(plain: &[u8], read: impl FnOnce(&StreamMessage<'_>) -> T) -> T {
    let mut scratch = Vec::new();
    read(&decode_stream(plain, &mut scratch, STREAM_MESSAGE_MAX).unwrap())
}

pub(super) fn with_push_pull<T>(plain: &[u8], read: impl FnOnce(&PushPull<'_>) -> T) -> T {
    with_stream_message(plain, |message| match message {
        StreamMessage::PushPull(list) => read(list),
        other => panic!("not a push/pull: {other:?}"),
    })
}

/// The sorted names in an encoded push/pull.
pub(super) fn names_in(plain: &[u8]) -> Vec<String> {
    let mut names: Vec<String> = with_push_pull(plain, |list| {
        list.nodes.iter().map(|node| node.name.to_owned()).collect()
    });
    names.sort();
    names
}

/// Encodes a message between a guest and a gateway for a stream.
pub(super) fn guest_stream(message: &GuestMessage<'_>) -> Vec<u8> {
    let inner = encoded(|out| message.encode(out));
    encoded(|out| StreamMessage::User(&inner).encode(out))
}

pub(super) fn with_guest_stream<T>(plain: &[u8], read: impl FnOnce(GuestMessage<'_>) -> T) -> T {
    with_stream_message(plain, |message| match message {
        StreamMessage::User(bytes) => read(GuestMessage::decode(bytes).unwrap().unwrap()),
        other => panic!("not a user message: {other:?}"),
    })
}

/// Decodes a datagram between a guest and a gateway; `None` for any other.
pub(super) fn guest_datagram(plain: &[u8]) -> Option<GuestMessage<'_>> {
    match Message::decode(plain) {
        Ok(Message::User(bytes)) => GuestMessage::decode(bytes)?.ok(),
        _ => None,
    }
}
