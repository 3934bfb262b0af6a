//! Answers the probes of other nodes: with an ack to a ping, and with an ack or a nack to an indirect ping
//! (docs/internals/protocol.md#a15-probe-cycle).

use std::net::SocketAddr;

use tracing::{error, warn};

use crate::addr::RawAddr;
use crate::bounds::MAX_RELAYS;
use crate::swim::delegate::StreamId;
use crate::swim::gossip::repair;
use crate::swim::members::{Members, Record};
use crate::swim::pending::{Purpose, RelayedPing};
use crate::swim::probe::amplification::AmplificationLimiter;
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::swim::{Context, PeerError, encoded};
use crate::wire::message::{Ack, IndirectPing, Nack, Ping};
use crate::wire::ranges::ACCEPTS_RANGES;

/// The length of the longest answer to an indirect ping in bytes: an ack without payload.
const MAX_RELAYED_ACK_BYTES: usize = 22;

/// Answers the pings and the indirect pings of other nodes.
#[derive(Debug, Default)]
pub struct Responder {
    limits: AmplificationLimiter,
}

impl Responder {
    /// Records a received datagram of `len` bytes for the amplification limit. Call this before its messages
    /// are handled.
    pub fn note_arrival(&mut self, from: SocketAddr, len: usize) {
        self.limits.note_arrival(from, len);
    }

    /// Answers a ping.
    ///
    /// The sender's name and address may be forged. If a member with this name is known at the address, the
    /// ack has a payload, a digest and piggybacked gossip. Any other sender gets a bare ack, and no more
    /// bytes than it has sent.
    pub fn answer_ping(
        &mut self,
        cx: &mut Context<'_>,
        view: &mut View,
        turn: u32,
        from: SocketAddr,
        ping: &Ping<'_>,
    ) {
        let to = reply_address(ping.source_addr, ping.source_port, from);
        note_pinger(cx, to, ping);
        let seq_no = ping.seq_no;
        if is_member_at(&view.members, ping.source_node, to) {
            let ack = Ack {
                seq_no,
                payload: &cx.delegate.ack_payload(),
                cluster_time: cx.delegate.cluster_time(cx.now),
                digest: &repair::own_digest(cx, &mut view.members),
                turn,
            };
            view.send(cx, to, |out| ack.encode(out));
            return;
        }
        let plain = encoded(|out| bare_ack(seq_no).encode(out));
        if self.may_send(cx, to, plain.len()) {
            cx.delegate.send(to, plain, false);
        }
    }

    /// Returns true if a message of `len` bytes may be sent to an address at which no member is known. The
    /// bytes are then counted. Otherwise the refusal is counted and logged.
    fn may_send(&mut self, cx: &mut Context<'_>, to: SocketAddr, len: usize) -> bool {
        let is_allowed = self.limits.may_send(cx.now, to, len + cx.config.overhead);
        if !is_allowed {
            cx.refuse(format_args!(
                "to send {to} more bytes than it sent, because no member is known at that address"
            ));
        }
        is_allowed
    }

    /// Handles an indirect ping: pings a member for a peer. [`end_relay`] sends the answer.
    pub fn relay(
        &mut self,
        cx: &mut Context<'_>,
        view: &mut View,
        from: SocketAddr,
        ping: &IndirectPing<'_>,
    ) {
        if cx.pending_requests.relays() >= MAX_RELAYS {
            cx.refuse(format_args!(
                "an indirect ping from={from}: {MAX_RELAYS} are already in progress"
            ));
            return;
        }

        let reply_to = reply_address(ping.source_addr, ping.source_port, from);
        let is_member = is_member_at(&view.members, ping.source_node, reply_to);
        if !is_member && !self.may_send(cx, reply_to, MAX_RELAYED_ACK_BYTES) {
            return;
        }

        let seq_no = cx.pending_requests.open(Purpose::Relay(RelayedPing {
            is_member,
            reply_to,
            seq_no: ping.seq_no,
            nack: ping.nack,
        }));
        cx.timers
            .set(cx.now + cx.config.profile.probe_timeout, Timer::Relay(seq_no));

        // For a peer, this node pings only known members, and only at their known addresses. Otherwise any
        // host could make this node send packets to any address. For other targets, the peer gets only a
        // nack.
        let port = match ping.port {
            0 => cx.config.bind_port,
            port => port,
        };
        let is_wanted = |record: &&Record| {
            let wanted = RawAddr::from_bytes(ping.target).map(|addr| addr.ip());
            wanted == Some(record.facts.addr.ip()) && record.facts.port == port
        };
        let View { members, sender, .. } = view;
        if let Some(record) = members.by_name(ping.node).filter(is_wanted) {
            sender.ping(cx, members, &record.facts, seq_no);
        } else if cx.should_log(members, PeerError::Relay, ping.node) {
            error!(target: "memberlist", "Did not ping '{}' for {from}: no such member at that address", ping.node);
        }
    }
}

/// Sends the ack or nack for an indirect ping. Call this when the target has answered, or the ping has timed
/// out.
pub fn end_relay(cx: &mut Context<'_>, view: &mut View, seq_no: u32, is_ack: bool) {
    let Some(Purpose::Relay(relay)) = cx.pending_requests.close(seq_no) else {
        return;
    };
    let plain = if is_ack {
        encoded(|out| bare_ack(relay.seq_no).encode(out))
    } else if relay.nack {
        encoded(|out| Nack { seq_no: relay.seq_no }.encode(out))
    } else {
        return;
    };
    if relay.is_member {
        view.send(cx, relay.reply_to, |out| out.extend_from_slice(&plain));
    } else {
        cx.delegate.send(relay.reply_to, plain, false);
    }
}

/// Answers a ping over a stream. The ack tells whether this node accepts range digests.
pub fn answer_stream_ping(
    cx: &mut Context<'_>,
    from: SocketAddr,
    stream: StreamId,
    ping: &Ping<'_>,
    accepts_ranges: bool,
) {
    note_pinger(cx, reply_address(ping.source_addr, ping.source_port, from), ping);
    let ack = Ack {
        payload: if accepts_ranges { ACCEPTS_RANGES } else { &[] },
        ..bare_ack(ping.seq_no)
    };
    let plain = encoded(|out| ack.encode(out));
    cx.delegate.reply(stream, plain);
}

/// Returns true if a ping is for this node. If the ping has another name, its sender lists another member at
/// this node's address.
pub fn is_for_me(cx: &mut Context<'_>, members: &Members, from: SocketAddr, ping: &Ping<'_>) -> bool {
    let is_mine = ping.node.is_empty() || cx.is_me(ping.node);
    if !is_mine {
        cx.peer_errors.refused += 1;
        if cx.should_log(members, PeerError::Ping, ping.node) {
            warn!(target: "memberlist", "Got ping for unexpected node '{}' from={from}", ping.node);
        }
    }
    is_mine
}

/// Returns true if this node has sent this ping itself. When another address is claimed for its name, this
/// node pings that address, and the address may belong to this host.
pub fn is_from_itself(cx: &Context<'_>, ping: &Ping<'_>) -> bool {
    let own = &cx.config.facts;
    *ping == own.ping(&own.name, ping.seq_no)
}

/// Reports to the Serf layer that a node has pinged this node by its name. That node still lists this one, so
/// it can bring it back into the cluster.
fn note_pinger(cx: &mut Context<'_>, to: SocketAddr, ping: &Ping<'_>) {
    let pinger = ping.source_node;
    if cx.is_me(ping.node) && !pinger.is_empty() && !cx.is_me(pinger) {
        cx.delegate.pinged(cx.now, pinger, to);
    }
}

fn bare_ack(seq_no: u32) -> Ack<'static> {
    Ack {
        seq_no,
        ..Ack::default()
    }
}

/// Returns true if a member with this name is known at this address. If a peer of an old version gives no
/// name, any member at the address will do.
fn is_member_at(members: &Members, name: &str, addr: SocketAddr) -> bool {
    let is_there = |record: &Record| record.facts.addr.ip() == addr.ip();
    if name.is_empty() {
        return members.iter().any(is_there);
    }
    members.by_name(name).is_some_and(is_there)
}

/// The address for an answer. As in memberlist, the ping's own address counts only together with a port.
/// Otherwise the answer goes to the sender of the datagram.
fn reply_address(addr: &[u8], port: u16, from: SocketAddr) -> SocketAddr {
    match RawAddr::from_bytes(addr) {
        Some(addr) if port != 0 => addr.socket(port),
        _ => from,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::{alive, start};
    use crate::time::Time;

    fn addr(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7946).into()
    }

    fn ping_for_c(source_node: &str) -> IndirectPing<'_> {
        IndirectPing {
            node: "c",
            target: &[10, 0, 0, 3],
            port: 7946,
            source_node,
            ..IndirectPing::default()
        }
    }

    /// Returns true if a node that lists "b" and "c" relays this ping, which arrives in a datagram of `len` bytes.
    fn is_relayed(ping: IndirectPing<'_>, len: usize) -> bool {
        let (mut swim, mut env) = start(1);
        let liveness = &mut swim.detector.liveness;
        let cx = &mut env.at(Time::ZERO);
        liveness.handle_alive(cx, &alive("b", 2, 1));
        liveness.handle_alive(cx, &alive("c", 3, 1));
        let mut answers = Responder::default();
        answers.note_arrival(addr(2), len);
        answers.relay(cx, &mut liveness.view, addr(2), &ping);
        !env.sent.is_empty()
    }

    #[test]
    fn indirect_pings_from_non_members_are_subject_to_the_amplification_limit() {
        assert!(is_relayed(ping_for_c("b"), 0));
        assert!(is_relayed(ping_for_c("stranger"), MAX_RELAYED_ACK_BYTES));
        assert!(!is_relayed(ping_for_c("stranger"), MAX_RELAYED_ACK_BYTES - 1));
    }

    #[test]
    fn an_indirect_ping_is_relayed_only_to_the_targets_known_address_and_port() {
        for (host, port, expected) in [(3, 7946, true), (4, 7946, false), (3, 7947, false)] {
            let ping = IndirectPing {
                target: &[10, 0, 0, host],
                port,
                ..ping_for_c("b")
            };
            assert_eq!(is_relayed(ping, 100), expected, "{host} {port}");
        }
    }

    #[test]
    fn a_ping_is_for_this_node_unless_it_names_another() {
        let (swim, mut env) = start(1);
        for (node, expected) in [("me", true), ("", true), ("b", false)] {
            let ping = Ping {
                node,
                ..Ping::default()
            };
            let is_mine = is_for_me(&mut env.at(Time::ZERO), swim.members(), addr(2), &ping);
            assert_eq!(is_mine, expected, "{node:?}");
        }
    }

    #[test]
    fn only_named_pings_from_other_nodes_are_reported_to_the_delegate() {
        let (_, mut env) = start(1);
        for (node, source_node) in [("me", "b"), ("", "c"), ("me", ""), ("me", "me")] {
            let ping = Ping {
                node,
                source_node,
                ..Ping::default()
            };
            note_pinger(&mut env.at(Time::ZERO), addr(2), &ping);
        }
        assert_eq!(env.pingers, ["b"]);
    }
}
