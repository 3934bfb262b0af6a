//! Scripted members and gateways around one node. They answer without delay, and a timeline records what the
//! node sends and reports.
//!
//! See [`crate::swim::path`] for the terms.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::timeline::Timeline;
use crate::addr::RawAddr;
use crate::swim::failure::Cause;
use crate::swim::members::{Record, State};
use crate::swim::path::address::{LocalAddress, Reach};
use crate::swim::pending::Purpose;
use crate::swim::test_node::*;
use crate::swim::{Egress, PathTest, SyncReason};
use crate::time::Time;
use crate::wire::ext::{DialBack, GuestMessage, Visit, Welcome};
use crate::wire::message::Message;

/// A list without user state would make the node ask for range digests, which these peers do not answer.
pub const USER_STATE: &[u8] = b"state";

/// The port that each gateway allocates to the node.
pub const GUEST_PORT: u16 = 17_000;

/// Another member, and how it behaves.
pub struct Peer {
    pub record: Record,
    pub is_up: bool,
    /// The IP addresses at which no packet of this peer arrives.
    pub blocked: Vec<IpAddr>,
    /// The IP addresses at which only its acks arrive, as behind a stateful firewall.
    pub firewalled: Vec<IpAddr>,
    /// True if it pings the node once a second.
    pub sends_pings: bool,
    /// The list that it sends instead of the cluster's.
    pub own_list: Option<Vec<Record>>,
    /// How it answers refreshes, if it is a gateway.
    pub service: Service,
    /// The IP address of the ports that it allocates.
    pub relay_ip: IpAddr,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Service {
    Allocates,
    /// It allocates a port that a firewall blocks.
    PortBlocked,
    Refuses,
    ShutsDown,
    /// It acks pings, but ignores refreshes.
    Off,
}

pub struct Network {
    pub node: TestNode,
    peers: Vec<Peer>,
    /// The node's state in the members' lists, and its address there if that is not the announced one.
    pub listed_as: Option<State>,
    pub listed_at: Option<SocketAddr>,
    /// True if the node's network blocks UDP to gateways.
    pub blocks_udp: bool,
    /// True to record the traffic to gateways, and to leave the monitoring of the address out.
    pub traces_gateways: bool,
    /// The peer of the node's last push/pull.
    pub last_push_pull: Option<SocketAddr>,
    /// The number of member lists that the node has requested to check its address.
    pub lists_requested: usize,
    host_addresses: Option<Vec<LocalAddress>>,
    /// The id of the last tunnel that the node has requested to each gateway.
    tunnels: BTreeMap<SocketAddr, u32>,
    /// The exchanges that end later, with their replies. One without a reply times out.
    delayed: Vec<(Time, Dial, Option<Vec<u8>>)>,
    next_tick: Time,
    status: String,
    events: Vec<(Time, String)>,
}

impl Network {
    /// A node at 10.0.0.1 that knows none of these peers yet.
    pub fn new(peers: &[Record]) -> Network {
        Network::around(&me(), peers)
    }

    pub fn around(own: &Record, peers: &[Record]) -> Network {
        let peer = |record: &Record| Peer {
            record: record.clone(),
            is_up: true,
            blocked: Vec::new(),
            firewalled: Vec::new(),
            sends_pings: true,
            own_list: None,
            service: Service::Allocates,
            relay_ip: record.facts.addr.ip(),
        };
        Network {
            node: TestNode::start_as(own, &[]),
            peers: peers.iter().map(peer).collect(),
            listed_as: None,
            listed_at: None,
            blocks_udp: false,
            traces_gateways: false,
            last_push_pull: None,
            lists_requested: 0,
            host_addresses: None,
            tunnels: BTreeMap::new(),
            delayed: Vec::new(),
            next_tick: Time::ZERO + Duration::from_secs(1),
            status: String::new(),
            events: Vec::new(),
        }
    }

    pub fn peer(&mut self, name: &str) -> &mut Peer {
        let mut peers = self.peers.iter_mut();
        peers.find(|peer| &*peer.record.facts.name == name).unwrap()
    }

    pub fn for_all_peers(&mut self, change: impl Fn(&mut Peer)) {
        self.peers.iter_mut().for_each(change);
    }

    /// Drops all packets to this IP address, so that the members suspect the node.
    pub fn block(&mut self, address: &str) {
        self.for_all_peers(|peer| peer.blocked.push(ip(address)));
        self.listed_as = self.listed_as.and(Some(State::Suspect));
    }

    /// Lets only acks through to this IP address, so that the members suspect the node.
    pub fn firewall(&mut self, address: &str) {
        self.for_all_peers(|peer| peer.firewalled.push(ip(address)));
        self.listed_as = self.listed_as.and(Some(State::Suspect));
    }

    pub fn unblock(&mut self) {
        self.for_all_peers(|peer| {
            peer.blocked.clear();
            peer.firewalled.clear();
        });
    }

    /// Lets the node use a gateway if it needs one, as without `-via`.
    pub fn allow_gateways(&mut self) {
        self.node.swim.address_mut().require_check_before_join(false);
    }

    /// Configures the node as the guest of the gateway at 10.0.0.`host`.
    pub fn use_gateway(&mut self, host: u8) {
        self.node
            .with(|swim, cx| swim.address_mut().use_gateway(cx, Some(addr(host))));
    }

    /// Reports the host's addresses, in the notation of [`local_addresses`].
    pub fn set_addresses(&mut self, text: &str) {
        let list = local_addresses(text);
        self.host_addresses = Some(list.clone());
        if self.node.with(|swim, cx| swim.handle_addresses(cx, list, false)) {
            self.record("network changed");
        }
    }

    /// Joins the first peer.
    pub fn join(&mut self) {
        self.node.join(1, &[self.peers[0].record.facts.socket()]);
    }

    /// Lets the node list all peers without a join.
    pub fn add_peers_as_members(&mut self) {
        for peer in &self.peers {
            self.node.add_member(&peer.record);
        }
    }

    /// Lets a peer start a push/pull with the node.
    pub fn receive_push_pull(&mut self, from: u8) {
        self.receive_list(from, &self.cluster_list());
    }

    /// Like [`Network::receive_push_pull`], but with this encoded list instead of the cluster's.
    pub fn receive_list(&mut self, from: u8, list: &[u8]) {
        with_stream_message(list, |message| {
            self.node
                .with(|swim, cx| swim.choose_address_for_reply(cx, message));
        });
        self.announce_new_address();

        match self.node.receive_stream(addr(from), list) {
            Some(_) => self.record("answers push/pull"),
            None => self.record("ignores push/pull"),
        }
    }

    /// Stops the node's process and the network for some time.
    pub fn suspend(&mut self, pause: Duration) {
        self.node.now += pause;
        self.next_tick += pause;
        self.node.with(|swim, cx| {
            swim.path
                .address_selector
                .note_process_stall(cx, &swim.detector, pause)
        });
    }

    /// Runs for some seconds, and discards the timeline.
    pub fn skip(&mut self, seconds: u64) {
        self.run(seconds);
    }

    /// Runs for some seconds, and compares the whole timeline, in the format of [`Timeline::lines`]. Only one
    /// test of each schedule does so, so that a change of timing does not break the tests of other rules.
    #[track_caller]
    pub fn expect_timeline(&mut self, seconds: u64, expected: &[&str]) {
        assert_eq!(self.run(seconds).lines(), expected);
    }

    /// Runs for some seconds, and asserts that there is no event at all.
    #[track_caller]
    pub fn expect_quiet(&mut self, seconds: u64) {
        self.expect_timeline(seconds, &[]);
    }

    /// Runs for some seconds, and asserts that no event contains this text.
    #[track_caller]
    pub fn expect_no(&mut self, seconds: u64, event: &str) -> Timeline {
        self.run(seconds).and_no(event)
    }

    /// Runs for some seconds, and asserts that an event contains this text.
    #[track_caller]
    pub fn expect_within(&mut self, seconds: u64, event: &str) -> Timeline {
        self.run(seconds).and(event)
    }

    /// Runs for some seconds, and asserts that exactly `count` events contain this text.
    #[track_caller]
    pub fn expect_count(&mut self, seconds: u64, event: &str, count: usize) -> Timeline {
        let timeline = self.run(seconds);
        assert_eq!(
            timeline.count(event),
            count,
            "{event:?} in {:#?}",
            timeline.lines()
        );
        timeline
    }

    /// Runs for some seconds, and asserts that events with these texts occur in this order, among any others.
    #[track_caller]
    pub fn expect_in_order(&mut self, seconds: u64, events: &[&str]) -> Timeline {
        let timeline = self.run(seconds);
        assert!(
            timeline.has_in_order(events),
            "expected {events:?} in {:#?}",
            timeline.lines()
        );
        timeline
    }

    /// Delivers one ping of the member at 10.0.0.`from`, whatever is blocked.
    pub fn receive_ping(&mut self, from: u8) {
        self.node
            .receive(addr(from), &Message::Ping(member(from).facts.ping("me", 1)));
    }

    fn run(&mut self, seconds: u64) -> Timeline {
        let start = self.node.now;
        let end = start + Duration::from_secs(seconds);
        for _ in 0..10_000 {
            self.answer_all();
            let replies = self.delayed.iter().map(|(at, ..)| *at);
            let timers = self.node.env.shared.next_deadline();
            let next = replies.chain(timers).fold(self.next_tick, Time::min);
            if next > end {
                self.node.now = end;
                return Timeline::new(start, std::mem::take(&mut self.events));
            }

            self.node.now = self.node.now.max(next);
            self.node.with(|swim, cx| swim.handle_tick(cx));
            for (_, dial, reply) in Vec::from_iter(self.delayed.extract_if(.., |(at, ..)| *at <= next)) {
                match reply {
                    Some(reply) => self.node.answer(&dial, Some(&reply)),
                    None => self.node.fail(&dial, Cause::Unanswered),
                }
            }

            if self.next_tick <= next {
                self.answer_all();
                self.next_tick += Duration::from_secs(1);
                self.tick();
            }
        }
        panic!("the node never rests");
    }

    /// One probe interval: the members ping the node, and the node checks its address.
    fn tick(&mut self) {
        if self.traces_gateways {
            let gateway = self
                .node
                .swim
                .address()
                .gateway_client()
                .and_then(|via| via.gateway());
            let is_relaying = |gateway: &SocketAddr| {
                let peer = self.live_peer(*gateway);
                peer.is_some_and(|peer| peer.sends_pings && peer.service == Service::Allocates)
            };
            if let Some(gateway) = gateway.filter(is_relaying) {
                let via = self.node.swim.address_mut().gateway_client_mut().unwrap();
                assert!(via.note_passed(self.node.now, gateway, addr(99)));
            }
            return;
        }

        let to = self.listed_at.unwrap_or(self.announced());
        let is_pinging =
            |peer: &&Peer| self.listed_as.is_some() && peer.sends_pings && self.arrives(peer, to, false);
        let senders = self.peers.iter().filter(is_pinging);
        for sender in Vec::from_iter(senders.map(|peer| Arc::clone(&peer.record.facts))) {
            if let Some(via) = self.node.swim.address_mut().gateway_client_mut() {
                via.note_passed(self.node.now, SocketAddr::new(to.ip(), 7946), sender.socket());
            }
            self.node
                .receive(sender.socket(), &Message::Ping(sender.ping("me", 1)));
        }

        self.node
            .with(|swim, cx| swim.path.address_selector.step(cx, &mut swim.detector));
    }

    pub fn announced(&self) -> SocketAddr {
        self.node.env.shared.config.facts.socket()
    }

    fn live_peer(&self, at: SocketAddr) -> Option<&Peer> {
        self.peers
            .iter()
            .find(|peer| peer.is_up && peer.record.facts.socket() == at)
    }

    /// The gateway that relays what arrives at this port, if the port is open.
    fn relay_at(&self, port: SocketAddr) -> Option<SocketAddr> {
        let gateway = SocketAddr::new(port.ip(), 7946);
        let is_open = matches!(
            self.live_peer(gateway)?.service,
            Service::Allocates | Service::ShutsDown
        );
        is_open.then_some(gateway)
    }

    fn arrives(&self, from: &Peer, to: SocketAddr, is_ack: bool) -> bool {
        let exists = match &self.host_addresses {
            _ if to.port() == GUEST_PORT => self.relay_at(to).is_some(),
            Some(list) => list.iter().any(|local| local.ip == to.ip()),
            None => true,
        };
        let is_dropped = from.blocked.contains(&to.ip()) || !is_ack && from.firewalled.contains(&to.ip());
        from.is_up && exists && !is_dropped
    }

    fn cluster_list(&self) -> Vec<u8> {
        let mut list = Vec::from_iter(self.peers.iter().map(|peer| peer.record.clone()));
        if let Some(state) = self.listed_as {
            let mut own = self.node.swim.own_record().unwrap().clone();
            if let Some(at) = self.listed_at {
                own.facts = member_at("me", at, &[]).facts;
            }
            list.push(in_state(state, own));
        }
        member_list_with_state(&list, USER_STATE)
    }

    /// Answers everything that the node has sent, until it is quiet.
    fn answer_all(&mut self) {
        for _ in 0..100 {
            self.announce_new_address();
            self.record_status();
            let dials = self.node.take_dials();
            let datagrams = self.node.take_datagrams();
            let path_tests =
                Vec::from_iter(std::iter::from_fn(|| self.node.env.shared.path_tests.pop_front()));
            let udp_refresh = self
                .node
                .swim
                .address_mut()
                .gateway_client_mut()
                .and_then(|via| via.take_udp_visit());
            if dials.is_empty()
                && datagrams.is_empty()
                && path_tests.is_empty()
                && udp_refresh.is_none()
                && !self.open_tunnel()
            {
                return;
            }

            for dial in dials {
                self.answer_dial(dial);
            }
            for (to, plain) in datagrams {
                self.answer_datagram(Egress::Any, to, &plain);
            }
            for PathTest { by, to, plain } in path_tests {
                self.answer_datagram(by, to, &plain);
            }
            if let Some((to, plain)) = udp_refresh {
                self.answer_datagram(Egress::Udp, to, &plain);
            }
        }
        panic!("the node never stops sending");
    }

    fn announce_new_address(&mut self) {
        let Some(home) = self.node.swim.address_mut().take_new_address() else {
            return;
        };
        self.node.env.shared.move_to(home);
        self.node.with(|swim, cx| swim.announce_address(cx, None));
        self.record(&format!("announces {}", self.name_of(self.announced())));
        self.listed_as = self.listed_as.and(Some(State::Alive));
        self.listed_at = None;
    }

    fn record_status(&mut self) {
        let swim = &self.node.swim;
        let reachability = swim.address().status(self.announced(), swim.members());
        let mut status = match reachability.reach {
            Reach::Direct { .. } => "direct".to_owned(),
            Reach::Relayed {
                spare: Some(spare), ..
            } => format!("relayed with spare {}", self.name_of(spare.address)),
            Reach::Relayed { .. } => "relayed".to_owned(),
            Reach::Unreachable(obstacle) => format!("{obstacle:?}"),
        };
        for (applies, word) in [
            (reachability.fallback_from.is_some(), " fallback"),
            (swim.address().needs_full_list(), " untested"),
            (!swim.path.may_gossip(&swim.detector), " silent"),
        ] {
            if applies {
                status.push_str(word);
            }
        }

        if status != self.status {
            self.record(&format!("[{status}]"));
            self.status = status;
        }

        for result in std::mem::take(&mut self.node.env.join_results) {
            self.record(if result.contacted > 0 {
                "joined"
            } else {
                "join failed"
            });
        }
    }

    /// Opens a tunnel that the node has requested. Returns false if there is none to open.
    fn open_tunnel(&mut self) -> bool {
        let wanted = Vec::from_iter(
            self.node
                .swim
                .address()
                .gateway_client()
                .into_iter()
                .flat_map(|via| via.carriers()),
        );
        self.tunnels
            .retain(|gateway, _| wanted.iter().any(|(to, id)| to == gateway && id.is_some()));
        for (gateway, id) in wanted {
            if let Some(id) = id
                && self.tunnels.insert(gateway, id) != Some(id)
                && self.live_peer(gateway).is_some()
            {
                self.trace("tunnel", gateway);
                self.node.with(|swim, cx| swim.set_tunnel_open(cx, gateway, true));
                return true;
            }
        }
        false
    }

    fn answer_dial(&mut self, dial: Dial) {
        let list = self.live_peer(dial.to).map(|peer| match &peer.own_list {
            Some(list) => member_list_with_state(list, USER_STATE),
            None => self.cluster_list(),
        });

        match dial.kind {
            "connectivity check" => {
                self.dial_back(dial);
                return;
            }
            "port check" => {
                if self.relay_at(dial.to).is_some() {
                    self.node.answer(&dial, None);
                } else {
                    self.node.fail(&dial, Cause::Refused);
                }
                return;
            }
            "push/pull" => {
                self.last_push_pull = Some(dial.to);
                let reasons = std::mem::take(&mut self.node.env.shared.syncs);
                // The search for another gateway belongs to the traffic of the allocations.
                let traces_gateways = self.traces_gateways;
                for reason in reasons
                    .keys()
                    .filter(|&&reason| traces_gateways || reason != SyncReason::NoGateway)
                {
                    self.record(&format!("push/pull {reason:?}"));
                }
            }
            "preview" => self.record(dial.kind),
            "read list" => {
                self.lists_requested += 1;
                self.record(dial.kind);
            }
            "join" => self.listed_as = self.listed_as.or(Some(State::Alive)),
            _ => {
                self.node.fail(&dial, Cause::Refused);
                return;
            }
        }

        match list {
            Some(list) => self.node.answer(&dial, Some(&list)),
            None => self.delayed.push((self.node.now + dial.timeout, dial, None)),
        }
    }

    fn dial_back(&mut self, dial: Dial) {
        let (id, to) = with_guest_stream(&dial.plain, |request| match request {
            GuestMessage::DialBack(request) => (
                request.id,
                RawAddr::from_bytes(request.addr).unwrap().socket(request.port),
            ),
            other => panic!("{other:?}"),
        });
        self.record(&format!("dial-back {}", to.ip()));
        let Some(gateway) = self.live_peer(dial.to) else {
            self.delayed.push((self.node.now + dial.timeout, dial, None));
            return;
        };

        let message = |reached| {
            guest_stream(&GuestMessage::DialBack(DialBack {
                id,
                reached,
                ..DialBack::default()
            }))
        };
        if self.arrives(gateway, to, false) && self.node.receive_stream(dial.to, &message(false)).is_some() {
            self.node.answer(&dial, Some(&message(true)));
        } else {
            let timeout = self.node.now + Duration::from_millis(2500);
            self.delayed.push((timeout, dial, Some(message(false))));
        }
    }

    fn answer_datagram(&mut self, by: Egress, to: SocketAddr, plain: &[u8]) {
        if let Some(GuestMessage::Visit(refresh)) = guest_datagram(plain) {
            self.answer_refresh(by, to, refresh);
            return;
        }
        let Ok(Message::Ping(ping)) = Message::decode(plain) else {
            return;
        };

        let source = RawAddr::from_bytes(ping.source_addr).map(|addr| addr.socket(ping.source_port));
        match self.node.env.shared.pending_requests.get(ping.seq_no) {
            Some(Purpose::Echo) => self.record(&format!("echo {}", source.unwrap().ip())),
            Some(Purpose::Gateway) => self.trace("ping", to),
            Some(Purpose::Watch) => {}
            _ => return,
        }

        let is_acked = self.live_peer(to).is_some_and(|peer| match source {
            Some(source) => self.arrives(peer, source, true),
            None => !self.blocks_udp,
        });
        if is_acked {
            self.node.receive_ack(to, ping.seq_no);
        }
    }

    fn answer_refresh(&mut self, by: Egress, to: SocketAddr, refresh: Visit<'_>) {
        let gateway = SocketAddr::new(to.ip(), 7946);
        let is_port_check = to.port() == GUEST_PORT;
        let kind = match by {
            Egress::Udp => "UDP refresh",
            _ if is_port_check => "port check",
            _ => "refresh",
        };
        self.trace(kind, gateway);

        let is_tunnelled = by != Egress::Udp && self.tunnels.contains_key(&gateway);
        if self.blocks_udp && !is_tunnelled {
            return;
        }
        if is_port_check {
            if self.relay_at(to).is_some() {
                self.node
                    .receive_guest_message(gateway, &GuestMessage::Visit(refresh));
            }
            return;
        }

        let service = self.live_peer(to).map_or(Service::Off, |peer| peer.service);
        if service == Service::Off {
            return;
        }

        let gateway_ip = RawAddr::from(self.live_peer(to).unwrap().relay_ip);
        let welcome = Welcome {
            addr: gateway_ip.as_bytes(),
            ends: service == Service::ShutsDown,
            number: refresh.number,
            outer: &[192, 0, 2, 1],
            pass: 0,
            port: if service == Service::Refuses {
                0
            } else {
                GUEST_PORT
            },
            refusal: if service == Service::Refuses { "full" } else { "" },
        };
        self.node
            .receive_guest_message(to, &GuestMessage::Welcome(welcome));
    }

    /// The name of the peer with this IP address, or else the address.
    fn name_of(&self, at: SocketAddr) -> String {
        let peer = self
            .peers
            .iter()
            .find(|peer| peer.record.facts.addr.ip() == at.ip());
        peer.map_or(at.ip().to_string(), |peer| peer.record.facts.name.to_string())
    }

    fn trace(&mut self, kind: &str, gateway: SocketAddr) {
        if self.traces_gateways {
            self.record(&format!("{kind} {}", self.name_of(gateway)));
        }
    }

    /// Adds an event to the timeline, unless the same one has happened at this time already.
    fn record(&mut self, event: &str) {
        let entry = (self.node.now, event.to_owned());
        if event.starts_with('[') || !self.events.contains(&entry) {
            self.events.push(entry);
        }
    }
}
