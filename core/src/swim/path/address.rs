//! Chooses the address that this node announces, monitors it, and replaces it when it fails. This is one
//! state machine (docs/internals/networking.md#the-path-layer).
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
//! Its files share the terms of the [path layer](super), and these:
//!
//! | term | meaning |
//! | --- | --- |
//! | candidate | an address of this host that the node may announce |
//! | first choice, preferred address | the address that first worked; the node returns to it when it can |
//! | fallback | the address that the node announces while the first choice fails |
//! | routed address | the source address of the host's route to the cluster |
//! | witness | a member whose packets prove that the announced address works |
//! | miss | a peer's member list that suggests that the announced address does not work |
//! | survey | the summary of a peer's member list: how it lists this node, and which gateways are alive |
//! | check, test | a connectivity check of candidates, by dial-backs from gateways or echoes from members |
//! | echo | the ack of a ping that names the tested address as its source |
//! | hold-down | a time in which an address that was tried is not taken again on the same evidence |
//!
//! | file | what it decides |
//! | --- | --- |
//! | `candidates.rs` | which local addresses may be announced |
//! | `first_choice.rs` | which of them this node returns to |
//! | `watch.rs`, `survey.rs` | whether members reach the announced address |
//! | `check.rs`, `hold_down.rs` | whether they would reach another one |
//! | `retest.rs` | whether this node can leave its fallback, or a guest its gateway |
//! | `inputs.rs` | the inputs: packets, member lists and changes of the host's addresses |
//! | `choice.rs`, `transition.rs` | when the state changes, and how |

mod candidates;
pub(in crate::swim) mod check;
mod choice;
mod first_choice;
mod hold_down;
mod inputs;
mod local_address;
mod retest;
mod status;
pub(in crate::swim) mod survey;
mod transition;
mod watch;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::guest::{AnnouncedAddr, GuestAllocations};
use crate::swim::Context;
use crate::swim::exchange::joins::JoinMode;
use crate::swim::members::Members;
use crate::time::Time;
use candidates::Candidates;
use check::ConnectivityCheck;
use hold_down::HoldDowns;
use retest::RetestSchedule;
use survey::MemberListSummary;
use transition::TransitionReason;
use watch::{ReachabilityMonitor, Witnesses};

pub use local_address::LocalAddress;
pub use status::{Obstacle, Reach, Reachability, Relay};

/// The state machine that chooses this node's own address.
#[derive(Debug, Default)]
pub struct AddressSelector {
    /// Only [`AddressSelector::enter_state`] changes it.
    state: State,
    /// The kinds of address that this node may choose from.
    policy: AddressPolicy,
    is_gateway: bool,
    /// The allocations at gateways, while this node has a port there or requests one.
    gateway_client: Option<GuestAllocations>,
    candidates: Candidates,
    /// Monitors whether members reach the announced address.
    monitor: ReachabilityMonitor,
    hold_downs: HoldDowns,
    /// The connectivity check that is in progress, and its purpose.
    check: Option<(CheckGoal, ConnectivityCheck)>,
    /// A check that starts at the next timer, so that the caller can first report the route to its peer.
    planned_check: Option<(CheckGoal, MemberListSummary)>,
    /// False until this process has been in contact with another member. A node that has left its cluster
    /// must not dial it again.
    has_contacted_member: bool,
    /// False until a member's ping or ack has reached this process.
    has_received_packet: bool,
    /// False until the announced address has been tested, or a member has reached it.
    is_tested: bool,
    /// The last time at which a local address appeared or vanished.
    addresses_changed_at: Option<Time>,
    retest_schedule: RetestSchedule,
    /// A local address that was chosen, but that the caller has not taken and announced yet.
    pending_address: Option<AnnouncedAddr>,
    /// When to start the push/pull that fetches the updates which members have sent to the previous address.
    catch_up_at: Option<Time>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// The host has no address that may be announced.
    Waiting,
    /// The next join first reads a member list and tests the address. With `is_silent`, the node sends no
    /// gossip until then.
    Checking { is_silent: bool },
    /// This node waits for its first port at a gateway. At `until`, it joins without one.
    Allocating { until: Option<Time> },
    /// Members reach this node at an address of its host.
    #[default]
    Direct,
    /// Members reach this node at a port of a gateway.
    Relayed,
    /// No member reaches this node, so it neither refutes nor suspects. The obstacle is logged at `tell_at`,
    /// which is `None` afterwards.
    Unreachable {
        obstacle: Obstacle,
        tell_at: Option<Time>,
    },
}

/// The kinds of address that this node may announce.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum AddressPolicy {
    /// Only the configured address, which is not monitored.
    #[default]
    Static,
    /// Only addresses of its own host.
    Local,
    /// Addresses of its own host, or a port of a gateway if none of them works.
    Any,
    /// Only ports of gateways.
    Guest,
}

/// The purpose of a connectivity check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckGoal {
    /// Find out whether an untested address works. A check that fails before `retry_until` is repeated.
    InitialCheck { retry_until: Time },
    /// Find a replacement for an address that has failed.
    ReplaceFailedAddress,
    /// Find out whether the first choice works again, or whether a guest can do without its gateway.
    RetestBetterAddress,
}

impl AddressSelector {
    /// Makes the next join begin with a connectivity check. With `is_silent`, the node sends no gossip until
    /// then.
    pub fn require_check_before_join(&mut self, is_silent: bool) {
        if self.gateway_client.is_none() {
            self.policy = AddressPolicy::Any;
            if self.state != State::Waiting {
                self.enter_state(State::Checking { is_silent }, TransitionReason::Start);
            }
        }
    }

    /// Makes this node a guest permanently. `gateway` is `None` while the gateway's name is not resolved.
    pub fn use_gateway(&mut self, cx: &mut Context<'_>, gateway: Option<SocketAddr>) {
        self.candidates.init_from_config(cx);
        self.policy = AddressPolicy::Guest;
        self.cancel_check(cx);
        let via = self
            .gateway_client
            .get_or_insert_with(|| GuestAllocations::new(cx));
        let is_waiting = via.is_waiting();
        if let Some(gateway) = gateway {
            via.find(cx, gateway);
        }
        if is_waiting {
            self.enter_state(State::Allocating { until: None }, TransitionReason::Start);
        }
    }

    /// Returns true if the node has no address to announce. It then answers no peer and sends no broadcast.
    pub fn lacks_address(&self) -> bool {
        matches!(self.state, State::Waiting | State::Allocating { .. })
    }

    /// Returns true if this node is configured as a guest and has no port yet. It never joins without one.
    pub fn awaits_required_gateway_port(&self) -> bool {
        self.state == State::Allocating { until: None }
    }

    /// Returns true if the node may gossip. It must not announce an address that it may have to change,
    /// because Serf's members keep the first address that they learn.
    pub fn may_gossip(&self, members: &Members) -> bool {
        match self.state {
            State::Direct | State::Relayed | State::Unreachable { .. } => true,
            State::Checking { is_silent } => !is_silent && !self.is_testing() || members.has_others(),
            State::Waiting | State::Allocating { .. } => false,
        }
    }

    /// Returns true if this node knows no other member and is testing its addresses. It must not learn of a
    /// member yet, or it would announce an address that may fail the test.
    pub fn is_testing_addresses_without_peers(&self, members: &Members) -> bool {
        self.is_testing() && !self.may_gossip(members)
    }

    /// Returns whether joins may exchange states, only read member lists, or must wait for an address.
    pub fn join_mode(&self) -> JoinMode {
        match self.state {
            _ if self.pending_address.is_some() => JoinMode::Closed,
            State::Direct | State::Relayed | State::Unreachable { .. } => JoinMode::Open,
            State::Waiting | State::Checking { .. } if !self.is_testing() => JoinMode::ReadOnly,
            State::Waiting | State::Checking { .. } | State::Allocating { .. } => JoinMode::Closed,
        }
    }

    fn is_testing(&self) -> bool {
        self.check.is_some() || self.planned_check.is_some()
    }

    pub fn gateway_client(&self) -> Option<&GuestAllocations> {
        self.gateway_client.as_ref()
    }

    pub fn gateway_client_mut(&mut self) -> Option<&mut GuestAllocations> {
        self.gateway_client.as_mut()
    }

    /// The allocations at gateways, if the announced address is a gateway's port.
    fn active_gateway_allocations(&self) -> Option<&GuestAllocations> {
        self.gateway_client().filter(|via| !via.is_waiting())
    }

    /// Which members can currently prove that the announced address works.
    fn witnesses(&self, cx: &Context<'_>) -> Witnesses {
        match self.active_gateway_allocations() {
            Some(_) => Witnesses::BeyondGateway(cx.config.facts.addr.ip()),
            None if self.ignores_guest_packets() => Witnesses::BeyondGateway(cx.config.facts.addr.ip()),
            None if self.monitor.is_flapping(cx) => Witnesses::NoGateways,
            None => Witnesses::All,
        }
    }

    /// Returns true if packets from guests prove nothing, because this node is a gateway with several
    /// addresses. The packets of its tunnelled guests leave from its own host, so they reach any of these,
    /// even a container bridge.
    fn ignores_guest_packets(&self) -> bool {
        self.is_gateway && self.candidates.has_several_addresses()
    }

    /// Takes the address that this node has to announce from now on.
    pub fn take_new_address(&mut self) -> Option<AnnouncedAddr> {
        self.pending_address
            .take()
            .or_else(|| self.gateway_client_mut()?.take_home())
    }

    /// The value of a guest's tag: its address in its own network, and the hash that identifies that network.
    pub fn guest_tag(&self) -> Option<(SocketAddr, u32)> {
        let via = self.active_gateway_allocations()?;
        let (addr, port) = self.candidates.chosen()?;
        Some((addr.socket(port), via.network().unwrap_or_default()))
    }

    /// Returns true if the caller reports the host's addresses, so that this node can switch between them.
    pub fn tracks_host_addresses(&self) -> bool {
        self.candidates.has_address_list()
    }

    /// The peer to which the caller must look up the route, and report the route's source address.
    pub fn route_target(&self) -> Option<SocketAddr> {
        self.candidates.route_target()
    }

    /// Returns the address to bind to if the sockets are confined to one interface; see
    /// [`Candidates::choose_socket`].
    pub fn choose_socket(&mut self, now: Time, list: &[LocalAddress], bound: IpAddr) -> Option<IpAddr> {
        self.candidates.choose_socket(now, list, bound)
    }

    /// Returns true if this node monitors its address, and reacts when it fails.
    pub fn is_monitored(&self) -> bool {
        self.policy != AddressPolicy::Static
    }

    pub(crate) fn set_bind_address(&mut self, bound: SocketAddr) {
        self.candidates.set_bind_address(bound);
    }

    /// Returns true if this node's own sockets are at this address.
    pub fn is_own_socket(&self, addr: SocketAddr) -> bool {
        self.candidates.is_own_socket(addr)
    }

    /// Returns true if this node knows that no member reaches it.
    pub fn is_unreachable(&self) -> bool {
        matches!(self.state, State::Waiting | State::Unreachable { .. })
    }

    /// Describes for operators how members reach this node. `address` is the announced address.
    pub fn status(&self, address: SocketAddr, members: &Members) -> Reachability {
        let relay = |(address, is_tunnelled)| {
            let member = members.iter().find(|record| record.facts.socket() == address);
            Relay {
                address,
                name: member.map(|record| Arc::clone(&record.facts.name)),
                is_tunnelled,
            }
        };

        let reach = match (
            self.state,
            self.active_gateway_allocations()
                .and_then(GuestAllocations::active_gateway),
        ) {
            (State::Waiting, _) => Reach::Unreachable(self.refine_obstacle(Obstacle::NoAddress)),
            (State::Allocating { .. }, _) => Reach::Unreachable(Obstacle::NoPort),
            (State::Unreachable { obstacle, .. }, _) => Reach::Unreachable(self.refine_obstacle(obstacle)),
            (_, Some(gateway)) => Reach::Relayed {
                gateway: relay(gateway),
                spare: self
                    .gateway_client()
                    .and_then(GuestAllocations::ready_spare)
                    .map(relay),
            },
            (_, None) => Reach::Direct {
                interface: self.candidates.interface().map(str::to_owned),
            },
        };

        Reachability {
            address,
            reach,
            confirmed: self.monitor.confirmed_at(),
            fallback_from: if self.state == State::Direct {
                self.candidates.fallback_from()
            } else {
                None
            },
        }
    }

    /// Replaces `obstacle` by [`Obstacle::OnlyPublic`] if the route uses a public address that `-advertise`
    /// could announce.
    fn refine_obstacle(&self, obstacle: Obstacle) -> Obstacle {
        match self.candidates.forbidden_public_ip() {
            Some(public) if self.gateway_client.is_none() => Obstacle::OnlyPublic(public),
            _ => obstacle,
        }
    }

    fn cancel_check(&mut self, cx: &mut Context<'_>) {
        self.planned_check = None;
        if let Some((_, check)) = self.check.take() {
            check.cancel_echo_requests(cx);
        }
    }
}

#[cfg(test)]
mod tests;
