//! Moves bytes between a host's endpoint and the network, as the driver of a real agent does.

use std::net::SocketAddr;

use rand::RngExt;

use super::Host;
use crate::event::{Arrival, Connection, Power, Segment};
#[cfg(feature = "campaign")]
use crate::history::Request;
use crate::net::{Net, ReplyPath, closed};
use crate::transport::{Plaintext, assemble};
use fyrd_core::endpoint::{Endpoint, Link, LinkEvent, Output, Rejection};
use fyrd_core::node::{Cause, ExchangeId, Failure};
use fyrd_core::time::Time;

impl Host {
    /// Calls a method of the endpoint with the host's time, if the host runs. The caller must carry out the
    /// outputs afterwards.
    pub(crate) fn call<T>(&mut self, net: &Net, method: impl FnOnce(&mut Endpoint, Time) -> T) -> Option<T> {
        let now = self.clock(net);
        let endpoint = self.endpoint.as_mut()?;
        endpoint.set_time_of_day(now);
        let before = endpoint.counters().datagrams_handled;
        let result = method(endpoint, now);
        self.transport.counters.datagrams_received += endpoint.counters().datagrams_handled - before;
        Some(result)
    }

    /// Notes that the request of an exchange has reached the peer's operating system. Returns true if the exchange ends
    /// with that.
    pub(crate) fn note_connected(&mut self, net: &Net, life: u32, id: ExchangeId) -> bool {
        let Some(exchange) = self.transport.note_connected(life, id) else {
            return false;
        };
        // The handshake has taken two of the three one-way trips.
        let one_way = net.now.since(exchange.dialled_at) / 3;
        self.call(net, |endpoint, now| {
            endpoint.handle_link(
                now,
                LinkEvent::Connected {
                    id,
                    at: now - one_way,
                },
            );
        });
        !exchange.expects_reply
    }

    /// Tells the node of the host's addresses, if it follows them.
    pub(crate) fn report_addresses(&mut self, net: &mut Net) {
        if self.follows_addresses && self.power == Power::Up {
            self.pass_addresses(net);
            self.drain_outputs(net);
        }
    }

    fn pass_addresses(&mut self, net: &mut Net) {
        if let Some(bound) = net.bound(self.id) {
            let all = net.interface_addresses(self.id);
            let chosen = self.call(net, |endpoint, now| {
                endpoint.choose_bind_address(now, &all, bound)
            });
            net.interfaces_mut(self.id).bound = chosen.flatten().or(Some(bound));
        }
        let addresses = net.local_addresses(self.id);
        #[cfg(feature = "campaign")]
        let Some(addresses) = super::fault::apply_to_addresses(self, addresses) else {
            return;
        };
        self.call(net, |endpoint, now| endpoint.handle_addresses(now, addresses));
    }

    pub(super) fn apply_all_outputs(&mut self, net: &mut Net) {
        // The driver polls while its sockets are bound to an address that is gone.
        if net.bound(self.id).is_some() && net.local_addresses(self.id).is_empty() {
            self.pass_addresses(net);
        }
        while let Some((output, plain)) = self.poll(net) {
            #[cfg(feature = "campaign")]
            let Some(output) = super::fault::apply_to_output(self, net, output, plain.as_ref()) else {
                continue;
            };
            self.apply_output(net, output, plain);
        }
    }

    /// The next output, with its plaintext if it is a message of this node.
    fn poll(&mut self, net: &mut Net) -> Option<(Output, Option<Plaintext>)> {
        let now = self.clock(net);
        let endpoint = self.endpoint.as_mut()?;
        endpoint.set_time_of_day(now);
        let mut plain = None;
        let output = endpoint.poll_filtered(
            || Ok(net.rng.random()),
            |packet| {
                #[cfg(feature = "campaign")]
                let packet =
                    super::fault::apply_to_message(&self.faults, self.id, &self.config.name, packet)?;
                plain = Some(Plaintext::of(&packet));
                Some(packet)
            },
        )?;
        Some((output, plain))
    }

    fn apply_output(&mut self, net: &mut Net, output: Output, plain: Option<Plaintext>) {
        #[cfg(feature = "campaign")]
        if let Output::Dial { id, .. } = &output {
            net.note_dial(self.request(*id), plain.as_ref());
        }

        let transport = &mut self.transport;
        match output {
            Output::Transmit { link, to, bytes } => transport.send(net, link, to, bytes, plain),
            Output::Dial {
                id,
                to,
                bytes,
                expect_reply,
                timeout,
            } => {
                transport.capture_packet(net, to, plain, &bytes, false);
                transport.dial(net, id, to, bytes, expect_reply, timeout);
            }
            Output::Reply { id, bytes } => transport.reply(net, id, bytes, plain),
            Output::Close(id) => {
                if let Some(path) = net.take_reply(id) {
                    net.send_reply(path, Err(closed()));
                }
            }
            Output::Listen(port) => {
                net.listen(self.id, port);
                let event = LinkEvent::Listening { port, result: Ok(()) };
                self.call(net, |endpoint, now| endpoint.handle_link(now, event));
            }
            Output::Unlisten(port) => net.unlisten(self.id, |open| open == port),
            Output::OpenTunnel { id, to } => transport.open_tunnel(net, id, to),
            Output::WriteTunnel { id, bytes } => transport.write_tunnel(net, id, bytes, plain),
            Output::CloseTunnel(id) => transport.close_tunnel(net, id),
            Output::FindRoute(_) => self.pass_addresses(net),
            // A former gateway keeps relaying until the members have learned the host's new address.
            Output::Rejected {
                reason: Rejection::PartlyMalformed(_) | Rejection::NotFromGateway,
                ..
            } => {}
            Output::Rejected { .. } => transport.counters.unreadable += 1,
            Output::QueryStatus(status) => self.statuses.push(status),
            Output::HostKeys(event) => self.handle_host_keys(net, event),
            Output::Keys(output) => self.apply_key_output(net, output),
            Output::Node(effect) => self.apply_effect(net, effect),
            other => panic!("the simulator cannot carry out {other:?}"),
        }
    }

    /// Gives the endpoint an arrival at this link.
    pub(super) fn receive(&mut self, net: &mut Net, link: Link, arrival: Arrival) {
        match arrival {
            Arrival::Datagram { from, mut bytes } => {
                if link == Link::Gossip {
                    net.trace.note(net.now, "datagram", self.id.0, &bytes);
                    self.transport.counters.bytes_received += bytes.len() as u64;
                }
                self.call(net, |endpoint, now| {
                    endpoint.handle_datagram(now, link, from, &mut bytes)
                });
                self.drain_outputs(net);
            }
            Arrival::Dial {
                from,
                life,
                exchange,
                bytes,
            } => {
                let path = ReplyPath {
                    host: self.id,
                    dialler: from,
                    life,
                    exchange,
                };
                #[cfg(feature = "campaign")]
                net.note_request(
                    Request {
                        dialler: from,
                        life,
                        exchange,
                    },
                    self.id,
                );
                self.receive_request(net, link, path, bytes);
            }
            Arrival::AtGuestPort(port, arrival) => self.receive(net, Link::GuestPort(port), *arrival),
            Arrival::Replied {
                life,
                exchange,
                result,
            } => self.receive_reply(net, life, exchange, result),
            Arrival::TimedOut { life, exchange, to } => {
                let exchanged = self.transport.exchanges.get(&exchange);
                let (cause, what) = if exchanged.is_some_and(|exchange| exchange.is_connected) {
                    (Cause::Stalled, "read")
                } else {
                    (Cause::Unanswered, "dial")
                };
                let failure = Failure::new(cause, format!("{what} tcp {to}: i/o timeout"));
                self.receive_reply(net, life, exchange, Err(failure));
            }
            Arrival::Tunnel(connection, segment) => self.receive_segment(net, connection, segment),
        }
    }

    fn receive_request(&mut self, net: &mut Net, link: Link, path: ReplyPath, bytes: Vec<u8>) {
        net.trace.note(net.now, "dial", self.id.0, &bytes);
        let id = net.next_stream();
        let from = net.source(path.dialler);
        self.call(net, |endpoint, now| {
            let request = assemble(endpoint.framing().request(), bytes);
            endpoint.handle_stream(now, link, from, id, request)
        });
        net.hold_reply(id, path);
        self.drain_outputs(net);
    }

    fn receive_reply(&mut self, net: &mut Net, life: u32, id: ExchangeId, result: Result<Vec<u8>, Failure>) {
        // The reply may be for a process that has since restarted, or arrive after the exchange has timed out.
        if self.transport.life != life {
            return;
        }
        let Some(exchange) = self.transport.exchanges.remove(&id) else {
            return;
        };

        #[cfg(feature = "campaign")]
        {
            let responder = if result.is_ok() {
                net.host_at(exchange.to)
            } else {
                None
            };
            net.note_reply(self.request(id), responder);
        }

        let noted: &[u8] = result
            .as_ref()
            .map_or_else(|failure| failure.text.as_bytes(), Vec::as_slice);
        net.trace.note(net.now, "reply", self.id.0, noted);
        self.call(net, |endpoint, now| {
            let reply = result.and_then(|bytes| {
                if bytes.is_empty() {
                    Ok(None)
                } else {
                    Ok(Some(assemble(endpoint.framing().reply(), bytes)?))
                }
            });
            endpoint.handle_dialled(now, id, exchange.to, reply);
        });
        self.drain_outputs(net);
    }

    fn receive_segment(&mut self, net: &mut Net, connection: Connection, segment: Segment) {
        match (segment, self.transport.tunnels.get(&connection).copied()) {
            (Segment::Connect(from), _) => self.accept_tunnel(net, connection, from),
            (Segment::Accept, Some(id)) => {
                self.call(net, |endpoint, now| {
                    endpoint.handle_link(now, LinkEvent::TunnelOpened(id))
                });
            }
            (Segment::Data(bytes), Some(id)) => {
                net.trace.note(net.now, "tunnel", self.id.0, &bytes);
                self.transport.counters.bytes_received += bytes.len() as u64;
                self.call(net, |endpoint, now| endpoint.handle_tunnel(now, id, &bytes));
            }
            (Segment::Close, Some(id)) => {
                self.transport.tunnels.remove(&connection);
                self.call(net, |endpoint, now| {
                    endpoint.handle_link(now, LinkEvent::TunnelClosed(id))
                });
            }
            // The connection predates a restart, so the operating system resets it.
            (_, None) => net.send_segment(self.id, connection, Segment::Close),
        }
        self.drain_outputs(net);
    }

    fn accept_tunnel(&mut self, net: &mut Net, connection: Connection, from: SocketAddr) {
        if let Some(id) = self.call(net, |endpoint, now| endpoint.accept_tunnel(now, from)) {
            self.transport.tunnels.insert(connection, id);
            net.send_segment(self.id, connection, Segment::Accept);
        }
    }
}
