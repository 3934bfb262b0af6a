//! Names the likely cause and the fix for each failed part of a diagnostic ping.
//!
//! See [`crate::daemon`] for the terms *gateway* and *guest*.

use std::net::SocketAddr;

use crate::rpc::types::PingProblem;
use fyrd_core::addr::is_private;
use fyrd_core::endpoint::{PingReport, Route, TcpResult};
use fyrd_core::envelope::Mismatch;
use fyrd_core::node::{Cause, Obstacle};
use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_runtime::address::DEFAULT_PORT;

/// The smallest MTU to advise. Below it, Linux turns IPv6 off on the interface.
const MTU_MIN: usize = 1280;

/// The parts of a ping that were answered.
pub(super) struct PingObservations {
    pub udp_answered: bool,
    pub full_size_udp_answered: bool,
    pub tcp: TcpResult,
    /// True if another member has reached the target with an indirect ping.
    pub is_reached_indirectly: bool,
    /// True if the target's replies reach the source address of a ping, but not this host's advertised
    /// address.
    pub is_advertised_addr_unreachable: bool,
    /// The target has answered an RPC handshake.
    pub is_rpc_port: bool,
    pub has_packet_loss: bool,
    pub has_padded_tcp_stalled: bool,
}

/// The address of the host that has sent a ping.
#[derive(Clone, Copy)]
pub(super) struct OwnAddress {
    pub advertised: SocketAddr,
    /// True if the agent is bound to a loopback address, or advertises one.
    pub is_loopback: bool,
}

/// The likely cause of a failed or partly failed ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    UdpBlocked,
    AdvertisedAddrUnreachable,
    PacketLoss,
    TargetIsRpcPort,
    MtuTooSmall,
    MtuTooSmallForTcp,
    TcpBlocked,
    TcpDropped,
    LinkBlocked,
    HostDown,
    NoRoute,
    NotListening,
    NotAnAgent,
    OtherAgent,
    LocalConnectFailure,
    LabelMismatch,
    Rejected,
    Encryption(Mismatch),
}

pub(super) fn diagnose(seen: &PingObservations) -> Vec<Fault> {
    let cause = match seen.tcp {
        TcpResult::Answered(_) => None,
        TcpResult::Failed(cause) => Some(cause),
        _ => return vec![Fault::Rejected],
    };
    // An agent ignores pings for another name, over UDP and TCP, but answers the anonymous one that tests for
    // NAT. Behind NAT, TCP works.
    if seen.is_advertised_addr_unreachable && cause == Some(Cause::Closed) {
        return vec![Fault::OtherAgent];
    }

    let mut faults =
        Vec::from_iter((seen.udp_answered && !seen.full_size_udp_answered).then_some(Fault::MtuTooSmall));
    faults.extend(seen.has_padded_tcp_stalled.then_some(Fault::MtuTooSmallForTcp));
    faults.extend((seen.udp_answered && seen.has_packet_loss).then_some(Fault::PacketLoss));
    faults.extend(
        seen.is_advertised_addr_unreachable
            .then_some(Fault::AdvertisedAddrUnreachable),
    );

    let passes_udp = seen.udp_answered || seen.is_advertised_addr_unreachable;
    faults.extend(cause.map_or((!passes_udp).then_some(Fault::UdpBlocked), |cause| {
        Some(match cause {
            _ if seen.is_rpc_port => Fault::TargetIsRpcPort,
            Cause::Encryption(mismatch) => Fault::Encryption(mismatch),
            Cause::Local => Fault::LocalConnectFailure,
            Cause::Refused | Cause::Unanswered | Cause::Unreachable if passes_udp => Fault::TcpBlocked,
            _ if passes_udp => Fault::TcpDropped,
            _ if seen.is_reached_indirectly => Fault::LinkBlocked,
            Cause::Refused => Fault::NotListening,
            Cause::Unanswered => Fault::HostDown,
            Cause::Unreachable => Fault::NoRoute,
            Cause::Closed | Cause::Reset => Fault::LabelMismatch,
            Cause::Stalled | Cause::Protocol => Fault::NotAnAgent,
        })
    }));
    faults
}

impl Fault {
    /// The machine-readable name of the fault.
    fn kind(self) -> &'static str {
        match self {
            Fault::UdpBlocked => "udp-blocked",
            Fault::AdvertisedAddrUnreachable => "advertise",
            Fault::PacketLoss => "loss",
            Fault::MtuTooSmall | Fault::MtuTooSmallForTcp => "mtu",
            Fault::TcpBlocked | Fault::TcpDropped => "tcp-blocked",
            Fault::LinkBlocked => "link-blocked",
            Fault::HostDown => "no-answer",
            Fault::NoRoute => "no-route",
            Fault::NotListening | Fault::NotAnAgent | Fault::OtherAgent | Fault::TargetIsRpcPort => {
                "no-agent"
            }
            Fault::LocalConnectFailure => "local",
            Fault::LabelMismatch => "label",
            Fault::Rejected | Fault::Encryption(_) => "key",
        }
    }

    /// Describes the fault and its fix.
    pub(super) fn explain(self, report: &PingReport, own: OwnAddress) -> PingProblem {
        let kind = self.kind().to_owned();
        let is_target_remote = !report.to.ip().to_canonical().is_loopback();
        let lacks_only_udp = matches!(self, Fault::UdpBlocked | Fault::AdvertisedAddrUnreachable);
        if own.is_loopback && is_target_remote && lacks_only_udp {
            let advice = format!(
                "This agent gets no UDP from other hosts, because {}.",
                Obstacle::Loopback
            );
            return PingProblem { advice, kind };
        }

        let advertised = own.advertised;
        let mut advice = match (self, family_advice(report, advertised)) {
            (Fault::AdvertisedAddrUnreachable, Some(families)) => format!(
                "The target receives this host's pings, but its answers to the advertise address {advertised} do not \
                 arrive. {families} Otherwise, check the routes and firewalls for that address."
            ),
            (
                Fault::UdpBlocked | Fault::LinkBlocked | Fault::NoRoute | Fault::LocalConnectFailure,
                Some(families),
            ) => {
                format!("{} {families}", self.advice(report))
            }
            _ => self.advice(report),
        };

        let is_advertised_by_target = report.name.is_some() && report.route == Route::Direct;
        if is_advertised_by_target {
            advice += self.nat_advice(report.to);
        }
        if report.has_label && self == Fault::Encryption(Mismatch::OtherKey) {
            advice += " If it runs Serf, the label is the cause: Serf does not support labels.";
        }
        if matches!(report.route, Route::Gateway(_))
            && self.kind() != "key"
            && self != Fault::AdvertisedAddrUnreachable
        {
            advice += " The target is a guest, so this address and port belong to its gateway.";
        }
        PingProblem { advice, kind }
    }

    /// Further advice if a member cannot be reached at the private address that it advertises.
    fn nat_advice(self, target: SocketAddr) -> &'static str {
        if is_private(target.ip()) && matches!(self, Fault::HostDown | Fault::NoRoute | Fault::LinkBlocked) {
            " The target advertises a private address. If it is in another network, such as a cloud VM's, start it \
             with its public address as -advertise=IP:PORT."
        } else {
            ""
        }
    }

    fn advice(self, report: &PingReport) -> String {
        let port = report.to.port();
        let size = report.full_size;
        match self {
            Fault::UdpBlocked => format!(
                "TCP works, but UDP gets no answer, so events are slow and queries get lost. Allow UDP to port \
                 {port} on the target, and to the gossip port on this host, in all firewalls and security groups."
            ),
            Fault::AdvertisedAddrUnreachable => format!(
                "The target receives this host's pings, but its answers to the advertise address {} do not arrive. \
                 This host is behind NAT, or advertises the wrong address. On a cloud VM, or with port forwarding, pass \
                 the public address as -advertise=IP:PORT, and forward UDP as well as TCP. Otherwise run a gateway \
                 (-gateway) on another member, and set -via=GATEWAY on this host.",
                report.unreached.map_or_default(|addr| addr.to_string())
            ),
            Fault::PacketLoss => format!(
                "Only {} of {} pings were answered. Packet loss slows gossip and causes false suspicions. Check the \
                 links between these two hosts, and the load on both.",
                report.answered, report.sent
            ),
            Fault::TargetIsRpcPort => format!(
                "Port {port} is an agent's RPC port. Use its gossip port (-bind, {DEFAULT_PORT} by default)."
            ),
            Fault::MtuTooSmall => format!(
                "Datagrams of {size} bytes are dropped in transit, so some gossip is lost. The path MTU is probably \
                 too small, as in a VPN or tunnel. Lower the interface MTU on both hosts to that of the path, for \
                 example 1280, or clamp the TCP MSS; otherwise joins can hang too. If datagrams are still dropped, \
                 set udp_buffer_size in the profile of all members to the MTU minus 48, for example 1232."
            ),
            Fault::MtuTooSmallForTcp => format!(
                "Gossip and small TCP messages arrive, but a large TCP message times out, so joins and state \
                 exchanges can hang. The path MTU is probably below that of the interfaces, as in a container on an \
                 overlay network. Lower the interface MTU on both hosts to that of the path, for example {}, or \
                 clamp the TCP MSS.",
                mtu_for_datagrams(size, report.to)
            ),
            Fault::TcpBlocked => format!(
                "UDP works, but TCP does not, so joins and state exchanges with this host fail. Allow TCP to port \
                 {port} in all firewalls and security groups."
            ),
            Fault::TcpDropped => format!(
                "UDP works, but the TCP connection ends without a valid answer. Check for a proxy or port forwarding \
                 at TCP port {port}, and the target's log for connection limits."
            ),
            Fault::LinkBlocked => format!(
                "Other members can reach the target, but this host cannot. Check the routes and firewalls between \
                 these two hosts, for UDP and TCP port {port}."
            ),
            Fault::HostDown => {
                format!("No answer at all. The host is down, or a firewall drops UDP and TCP to port {port}.")
            }
            Fault::NoRoute => format!(
                "The network reports that the host is unreachable. It is down, a firewall such as firewalld rejects \
                 port {port}, or a route or VPN is missing on this host."
            ),
            Fault::NotListening => format!(
                "The connection was refused. No agent listens on port {port}, or a firewall rejects it. Check that \
                 the agent is running, and its -bind and -advertise. An -advertise without a port means port \
                 {DEFAULT_PORT}, not the bound one."
            ),
            Fault::NotAnAgent => format!(
                "TCP port {port} is open, but does not answer like a gossip port. Check that it is not the RPC port \
                 or another program's port, that no proxy intercepts it, and that the agent is not frozen."
            ),
            Fault::OtherAgent => {
                "An agent answers at this address, but not to this member's name. Another agent has \
                 probably taken over the address; 'fyrd info' on that host shows its name."
                    .to_owned()
            }
            Fault::LocalConnectFailure => {
                "This host could not open a connection. Check its outbound firewall rules and the \
                 agent's limit on open files. With IPv6, a firewall that rejects the port has the same \
                 effect."
                    .to_owned()
            }
            Fault::LabelMismatch => {
                "The target closes the connection without an answer. It probably has a different -label, \
                 or is not the agent that you expect. Use the same label on all members."
                    .to_owned()
            }
            Fault::Rejected => {
                "The target rejects this host's messages. It probably lacks this host's primary key: \
                 compare 'fyrd keys list -here' on both hosts. With replay_window, compare their clocks \
                 too."
                    .to_owned()
            }
            Fault::Encryption(Mismatch::OtherKey) => format!(
                "The target uses a key that this host does not have. Compare 'fyrd keys list -here' on both hosts. \
                 {OTHER_KEY_ADVICE}."
            ),
            Fault::Encryption(Mismatch::PeerIsPlain) => {
                "This host encrypts gossip, and the target does not. Give it the cluster's key (-encrypt \
                 or keyring_file)."
                    .to_owned()
            }
            Fault::Encryption(Mismatch::PeerIsSealed) => {
                "The target encrypts gossip, and this host does not. Give this host the cluster's key \
                 (-encrypt or keyring_file)."
                    .to_owned()
            }
        }
    }
}

/// The MTU that carries a datagram of `size` bytes to `to` without fragments.
fn mtu_for_datagrams(size: usize, to: SocketAddr) -> usize {
    let ip_and_udp_headers = if to.ip().to_canonical().is_ipv4() { 28 } else { 48 };
    MTU_MIN.max(size + ip_and_udp_headers)
}

/// The advice for a member that advertises another address family than this host. That alone is no fault, because
/// dual-stack hosts reach both families.
fn family_advice(report: &PingReport, advertised: SocketAddr) -> Option<String> {
    let family = |addr: SocketAddr| {
        if addr.ip().to_canonical().is_ipv4() {
            "IPv4"
        } else {
            "IPv6"
        }
    };
    let own = family(advertised);
    let target = family(report.to);
    let is_advertised_by_target = report.name.is_some() && report.route != Route::Inside;
    (is_advertised_by_target && own != target).then(|| {
        format!(
            "The address families differ: this host advertises {own}, and the target {target}. If either \
             agent has only one family, select that one on all members with -advertise."
        )
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ping_results_are_diagnosed_with_their_likely_cause() {
        use Fault::*;
        let ok = TcpResult::Answered(Duration::ZERO);
        let failed = TcpResult::Failed;

        for (udp, full_udp, tcp, is_relayed, expected) in [
            (true, true, ok, false, &[][..]),
            (true, false, ok, false, &[MtuTooSmall]),
            (false, false, ok, true, &[UdpBlocked]),
            (
                true,
                false,
                failed(Cause::Unanswered),
                false,
                &[MtuTooSmall, TcpBlocked],
            ),
            (true, true, failed(Cause::Closed), false, &[TcpDropped]),
            (false, false, failed(Cause::Unanswered), true, &[LinkBlocked]),
            (false, false, failed(Cause::Unanswered), false, &[HostDown]),
            (false, false, failed(Cause::Refused), false, &[NotListening]),
            (false, false, failed(Cause::Closed), false, &[LabelMismatch]),
            (false, false, TcpResult::Rejected, false, &[Rejected]),
        ] {
            let seen = PingObservations {
                udp_answered: udp,
                full_size_udp_answered: full_udp,
                tcp,
                is_reached_indirectly: is_relayed,
                is_advertised_addr_unreachable: false,
                is_rpc_port: false,
                has_packet_loss: false,
                has_padded_tcp_stalled: false,
            };
            assert_eq!(diagnose(&seen), expected, "{udp} {full_udp} {tcp:?} {is_relayed}");
        }
    }

    #[test]
    fn the_advised_mtu_fits_gossip_and_keeps_ipv6_on() {
        for (size, to, expected) in [
            (1400, "10.0.0.5:7946", 1428),
            (1400, "[fd00::5]:7946", 1448),
            (1232, "10.0.0.5:7946", 1280),
        ] {
            assert_eq!(
                mtu_for_datagrams(size, to.parse().unwrap()),
                expected,
                "{size} {to}"
            );
        }
    }

    #[test]
    fn advertise_is_suggested_only_for_a_private_address_that_is_not_reached() {
        for (fault, target, expected) in [
            (Fault::HostDown, "172.31.0.5:7946", true),
            (Fault::NoRoute, "10.0.0.5:7946", true),
            (Fault::LinkBlocked, "10.0.0.5:7946", true),
            (Fault::HostDown, "203.0.113.5:7946", false),
            (Fault::UdpBlocked, "10.0.0.5:7946", false),
        ] {
            let advice = fault.nat_advice(target.parse().unwrap());
            assert_eq!(
                advice.contains("-advertise=IP:PORT"),
                expected,
                "{fault:?} {target}"
            );
        }
    }
}
