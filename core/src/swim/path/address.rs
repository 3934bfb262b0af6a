//! The state machine of this node's own address (docs/internals/networking.md#the-path-layer).
//!
//! ```text
//! Waiting ---> Checking ---> Allocating
//!                 |           |      |
//!                 v           |      v
//!               Direct <------+   Relayed
//!                 ^  ^             ^   ^
//!                 |  +-------------+   |
//!                 +--> Unreachable <---+
//! ```
//!
//! The address that first worked is the first choice. While it fails, the nearest one that works is a fallback.
//!
//! | file | job |
//! | --- | --- |
//! | `candidates` | which local addresses may be announced |
//! | `first_choice` | to which of them this node returns |
//! | `watch`, `survey` | whether members reach the announced address |
//! | `check`, `holds` | whether they would reach another one |
//! | `retest` | whether this node can leave its fallback, or a guest its gateway |
//! | `signs` | the inputs |
//! | `choice`, `transition` | when the state changes, and how |

mod candidates;
pub(in crate::swim) mod check;
mod choice;
mod first_choice;
mod holds;
mod local_address;
mod retest;
mod signs;
mod status;
pub(in crate::swim) mod survey;
mod transition;
mod watch;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::client::{Home, Via};
use crate::swim::Context;
use crate::swim::exchange::joins::JoinMode;
use crate::swim::members::Members;
use crate::time::Time;
use candidates::Candidates;
use check::Check;
use holds::Holds;
use retest::Retest;
use survey::Survey;
use transition::Reason;
use watch::{Watch, Witnesses};

pub use local_address::LocalAddress;
pub use status::{Obstacle, Reach, Reachability, Relay};

/// How other members reach this node.
#[derive(Debug, Default)]
pub struct Address {
    /// Only [`Address::enter`] changes it.
    state: State,
    role: Role,
    is_gateway: bool,
    /// The gateways, while this node has a port or asks for one.
    via: Option<Via>,
    candidates: Candidates,
    watch: Watch,
    holds: Holds,
    /// The test that is under way, and one that begins once the caller has reported the route to its peer.
    check: Option<(Goal, Check)>,
    planned: Option<(Goal, Survey)>,
    /// False until this run has met another member. A node that has left its cluster must not dial it again.
    has_met: bool,
    /// False until the announced address has been tested or reached.
    is_tested: bool,
    /// The last time at which a local address appeared or vanished.
    changed: Option<Time>,
    retest: Retest,
    /// The local address that the node has yet to announce.
    next: Option<Home>,
    /// When to fetch the updates that members have sent to the address that this node has left.
    catch_up: Option<Time>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// The host has no address that may be announced.
    Waiting,
    /// The next join first reads a member list and tests the address. With `is_silent`, nothing is announced before.
    Checking { is_silent: bool },
    /// This node waits for its first port. At `until`, it joins without one.
    Allocating { until: Option<Time> },
    /// Members reach this node at an address of its host.
    #[default]
    Direct,
    /// Members reach this node at a port of a gateway.
    Relayed,
    /// No member reaches this node. It refutes nothing, and accuses nobody. The log tells why at `tell_at`.
    Unreachable {
        obstacle: Obstacle,
        tell_at: Option<Time>,
    },
}

/// The addresses among which this node chooses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Role {
    /// The configured one, which is not watched.
    #[default]
    Static,
    /// Those of its host.
    Local,
    /// Those of its host, then ports of gateways.
    Any,
    /// Ports of gateways.
    Guest,
}

/// The question that a test answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    /// Does an untested address work? A refusal before this time is checked again.
    First { doubt_until: Time },
    /// What replaces an address that has failed?
    Repair,
    /// Does the first choice work again, or can a guest do without its gateway?
    Return,
}

impl Address {
    /// Lets the next join begin with a connectivity check. With `is_silent`, nothing is announced until then.
    pub fn begin_check(&mut self, is_silent: bool) {
        if self.via.is_none() {
            self.role = Role::Any;
            if self.state != State::Waiting {
                self.enter(State::Checking { is_silent }, Reason::Start);
            }
        }
    }

    /// Makes this node a guest for good. `gateway` is `None` while the gateway's address is not known.
    pub fn use_gateway(&mut self, cx: &mut Context<'_>, gateway: Option<SocketAddr>) {
        self.candidates.begin(cx);
        self.role = Role::Guest;
        self.cancel_check(cx);
        let via = self.via.get_or_insert_with(|| Via::new(cx));
        let is_waiting = via.is_waiting();
        if let Some(gateway) = gateway {
            via.find(cx, gateway);
        }
        if is_waiting {
            self.enter(State::Allocating { until: None }, Reason::Start);
        }
    }

    /// Returns true if the node has no address to announce. It then answers no peer and sends no broadcast.
    pub fn is_missing(&self) -> bool {
        matches!(self.state, State::Waiting | State::Allocating { .. })
    }

    /// Returns true if joins wait for a port for as long as it takes.
    pub fn needs_port(&self) -> bool {
        self.state == State::Allocating { until: None }
    }

    /// Returns true if the node may gossip. Serf's members keep the first address that they hear.
    pub fn may_announce(&self, members: &Members) -> bool {
        match self.state {
            State::Direct | State::Relayed | State::Unreachable { .. } => true,
            State::Checking { is_silent } => !is_silent && !self.is_testing() || members.has_others(),
            State::Waiting | State::Allocating { .. } => false,
        }
    }

    /// Returns true if this node is alone, and tests its addresses. It must learn of no member yet, or it would announce an
    /// address that may fail the test.
    pub fn is_checking_alone(&self, members: &Members) -> bool {
        self.is_testing() && !self.may_announce(members)
    }

    pub fn join_mode(&self) -> JoinMode {
        match self.state {
            _ if self.next.is_some() => JoinMode::Closed,
            State::Direct | State::Relayed | State::Unreachable { .. } => JoinMode::Open,
            State::Waiting | State::Checking { .. } if !self.is_testing() => JoinMode::ReadOnly,
            State::Waiting | State::Checking { .. } | State::Allocating { .. } => JoinMode::Closed,
        }
    }

    fn is_testing(&self) -> bool {
        self.check.is_some() || self.planned.is_some()
    }

    pub fn via(&self) -> Option<&Via> {
        self.via.as_ref()
    }

    pub fn via_mut(&mut self) -> Option<&mut Via> {
        self.via.as_mut()
    }

    /// The gateways, if the announced address is a port.
    fn relay(&self) -> Option<&Via> {
        self.via().filter(|via| !via.is_waiting())
    }

    fn witnesses(&self, cx: &Context<'_>) -> Witnesses {
        match self.relay() {
            Some(_) => Witnesses::Beyond(cx.config.facts.addr.ip()),
            None if self.doubts_guests() => Witnesses::Beyond(cx.config.facts.addr.ip()),
            None if self.watch.is_flapping(cx) => Witnesses::NoGateways,
            None => Witnesses::All,
        }
    }

    /// Returns true for a gateway with several addresses. The packets of its tunnelled guests leave from its own host, so
    /// they reach any of these, even a container bridge.
    fn doubts_guests(&self) -> bool {
        self.is_gateway && self.candidates.has_choice()
    }

    /// Takes the address that this node has to announce from now on.
    pub fn take_home(&mut self) -> Option<Home> {
        self.next.take().or_else(|| self.via_mut()?.take_home())
    }

    /// The content of a guest's tag: its address in its own network, and the number of that network.
    pub fn guest_tag(&self) -> Option<(SocketAddr, u32)> {
        let via = self.relay()?;
        let (addr, port) = self.candidates.own()?;
        Some((addr.socket(port), via.network().unwrap_or_default()))
    }

    /// Returns true if the caller reports the host's addresses.
    pub fn follows_host(&self) -> bool {
        self.candidates.is_listed()
    }

    /// The peer for whose route the caller must report the source address.
    pub fn route_target(&self) -> Option<SocketAddr> {
        self.candidates.target()
    }

    /// See [`Candidates::choose_socket`].
    pub fn choose_socket(&mut self, now: Time, list: &[LocalAddress], bound: IpAddr) -> Option<IpAddr> {
        self.candidates.choose_socket(now, list, bound)
    }

    /// Returns true if this node acts when its address fails.
    pub fn is_watched(&self) -> bool {
        self.role != Role::Static
    }

    /// Returns true if this node's own sockets are at this address.
    pub fn is_local(&self, addr: SocketAddr) -> bool {
        self.candidates.is_own(addr)
    }

    /// Returns true if this node knows that no member reaches it.
    pub fn is_unreachable(&self) -> bool {
        matches!(self.state, State::Waiting | State::Unreachable { .. })
    }

    /// Describes the state. `address` is the announced one.
    pub fn status(&self, address: SocketAddr, members: &Members) -> Reachability {
        let relay = |(address, is_tunnelled)| {
            let member = members.iter().find(|record| record.facts.socket() == address);
            Relay {
                address,
                name: member.map(|record| Arc::clone(&record.facts.name)),
                is_tunnelled,
            }
        };
        let reach = match (self.state, self.relay().and_then(Via::in_use)) {
            (State::Waiting, _) => Reach::Unreachable(self.or_public(Obstacle::NoAddress)),
            (State::Allocating { .. }, _) => Reach::Unreachable(Obstacle::NoPort),
            (State::Unreachable { obstacle, .. }, _) => Reach::Unreachable(self.or_public(obstacle)),
            (_, Some(gateway)) => Reach::Relayed {
                gateway: relay(gateway),
                spare: self.via().and_then(Via::ready_spare).map(relay),
            },
            (_, None) => Reach::Direct {
                interface: self.candidates.interface().map(str::to_owned),
            },
        };
        Reachability {
            address,
            reach,
            confirmed: self.watch.confirmed(),
            fallback_from: if self.state == State::Direct {
                self.candidates.fallback_from()
            } else {
                None
            },
        }
    }

    /// Names the public address that `-advertise` could announce, if that is the cure.
    fn or_public(&self, obstacle: Obstacle) -> Obstacle {
        match self.candidates.forbidden() {
            Some(public) if self.via.is_none() => Obstacle::OnlyPublic(public),
            _ => obstacle,
        }
    }

    fn cancel_check(&mut self, cx: &mut Context<'_>) {
        self.planned = None;
        if let Some((_, check)) = self.check.take() {
            check.close(cx);
        }
    }
}

#[cfg(test)]
mod tests;
