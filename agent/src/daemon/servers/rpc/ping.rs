//! Runs the diagnostic pings of `fyrd ping`.

mod verdict;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::daemon::SHUTDOWN_ERROR;
use crate::rpc::client::Client;
use crate::rpc::types::{PingRequest, PingResult};
use fyrd_core::endpoint::{PingError, PingReport, PingTarget, Route, TcpResult};
use fyrd_core::node::{Cause, Node};
use fyrd_core::serf::MemberStatus;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::problem::Problem;
use verdict::OwnAddress;

/// The number of members that `-all` pings at the same time. Each takes a TCP connection.
const MAX_CONCURRENT_PINGS: usize = 64;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn ping(driver: &Handle, request: PingRequest) -> Result<Vec<PingResult>, Problem> {
    let targets = if request.all {
        driver.read(live_peers).await.map_err(|_| SHUTDOWN_ERROR)?
    } else if request.address.is_empty() {
        vec![PingTarget::Member(request.node)]
    } else {
        let address: Result<SocketAddr, _> = request.address.parse();
        vec![PingTarget::Address(
            address.map_err(|_| "Address must be an IP address with a port")?,
        )]
    };
    let advertised = driver.read(Node::address).await.map_err(|_| SHUTDOWN_ERROR)?;

    let mut targets = targets.into_iter();
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    loop {
        for target in targets.by_ref().take(MAX_CONCURRENT_PINGS - running.len()) {
            let driver = driver.clone();
            // Bare spawn: the task only waits for the driver, and its failure fails the request.
            running.spawn_local(async move { driver.ping(target).await });
        }
        match running.join_next().await {
            Some(Ok(Ok(Ok(report)))) => {
                // This is read after the ping, whose own datagrams may have revealed it.
                let is_confined = matches!(driver.read(Node::is_confined_to_loopback).await, Ok(true));
                let own = OwnAddress {
                    advertised,
                    is_loopback: is_confined || advertised.ip().to_canonical().is_loopback(),
                };
                results.push(to_ping_result(&report, own, is_rpc_port(&report).await));
            }
            // The member was reaped meanwhile.
            Some(Ok(Ok(Err(PingError::UnknownMember(_))))) if request.all => {}
            Some(Ok(Ok(Err(error)))) => return Err(error.to_string().into()),
            Some(_) => return Err(SHUTDOWN_ERROR.into()),
            None => break,
        }
    }

    results.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(results)
}

fn live_peers(node: &Node) -> Vec<PingTarget> {
    let members = node.members().into_iter();
    let peers =
        members.filter(|member| member.status == MemberStatus::Alive && *member.name != *node.local_name());
    peers
        .map(|member| PingTarget::Member(member.name.to_string()))
        .collect()
}

/// True if the target is an RPC port. An RPC server closes the connection on a ping, but so does an agent
/// with another cluster label, so this tries an RPC handshake.
async fn is_rpc_port(report: &PingReport) -> bool {
    let has_hung_up = matches!(report.tcp, TcpResult::Failed(Cause::Closed | Cause::Reset));
    if !has_hung_up || report.udp.is_some() || report.name.is_some() {
        return false;
    }
    let address = report.to.to_string();
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, Client::connect(&address, None));
    matches!(handshake.await, Ok(Ok(_)))
}

fn to_ping_result(report: &PingReport, own: OwnAddress, is_rpc_port: bool) -> PingResult {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let (path, gateway) = match &report.route {
        Route::Inside => ("inside", None),
        Route::Gateway(name) => ("gateway", name.as_deref()),
        _ => ("direct", None),
    };
    let tcp = match report.tcp {
        TcpResult::Answered(time) => Some(micros(time)),
        _ => None,
    };

    let seen = verdict::PingObservations {
        udp_answered: report.udp.is_some(),
        full_size_udp_answered: report.full_udp.is_some(),
        tcp: report.tcp,
        is_reached_indirectly: report.through.is_some(),
        is_advertised_addr_unreachable: report.unreached.is_some(),
        is_rpc_port,
        has_packet_loss: report.has_packet_loss(),
        has_padded_tcp_stalled: report.has_padded_tcp_stalled,
    };
    let faults = verdict::diagnose(&seen);

    PingResult {
        address: report.to.to_string(),
        answered: report.answered,
        encrypted: report.is_encrypted,
        full_size: report.full_size as u64,
        full_udp: report.full_udp.map(micros),
        gateway: gateway.unwrap_or_default().to_owned(),
        labelled: report.has_label,
        name: report.name.as_deref().unwrap_or_default().to_owned(),
        path: path.to_owned(),
        problems: faults
            .into_iter()
            .map(|fault| fault.explain(report, own))
            .collect(),
        sent: report.sent,
        tcp,
        through: report.through.as_deref().unwrap_or_default().to_owned(),
        tunnelled: report.is_tunnelled,
        udp: report.udp.map(micros),
    }
}
