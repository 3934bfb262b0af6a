//! Opens the RPC, HTTP and DNS listeners, and says who can reach them.

use tracing::{info, warn};

use crate::daemon::Agent;
use crate::daemon::log::console::Console;
use crate::daemon::servers::admin_socket;
use crate::daemon::servers::dns::DnsListener;
use crate::daemon::servers::http::HttpListener;
use crate::daemon::setup::Setup;
use crate::listen::Listener;
use crate::rpc::dial::UNIX_PREFIX;
use fyrd_runtime::address;
use fyrd_runtime::problem::Problem;

pub(super) async fn listen_for_rpc(setup: &Setup) -> Result<Listener, Problem> {
    let options = &setup.options;
    let mut listener = match options.rpc_addr.strip_prefix(UNIX_PREFIX) {
        Some(path) => Listener::unix(path)?,
        None => listen_for_rpc_on_tcp(&options.rpc_addr).await?,
    };

    let is_encrypted = setup.driver.endpoint.keyring.is_some();
    if admin_socket::depends_on_user(options, is_encrypted)
        && let Err(error) = listener.check_users()
    {
        warn!(target: "agent.ipc", "{}", admin_socket::failed_lookup_warning(&error));
    }

    if let Some(path) = admin_socket::socket_path(options) {
        return listener.with_admin_socket(&path);
    }
    #[cfg(unix)]
    if is_encrypted && let Err(error) = listener.open_private_socket() {
        warn!(target: "agent.ipc", "Serving RPC only over TCP, without the private socket: {error}");
    }
    Ok(listener)
}

async fn listen_for_rpc_on_tcp(text: &str) -> Result<Listener, Problem> {
    let addr = address::parse(text, None).map_err(|problem| problem.about("listen tcp"))?;
    Listener::tcp(addr).await.map_err(|error| {
        error.explain(
            "This port is in use, perhaps by another agent. Choose a different one with -rpc-addr=IP:PORT.",
        )
    })
}

pub(super) async fn listen_for_http(
    setup: &mut Setup,
    console: &Console,
) -> Result<Option<HttpListener>, Problem> {
    let Some(http) = setup.http.take() else {
        return Ok(None);
    };
    if let Some(warning) = http.exposure_warning() {
        console.warning(&warning);
    }
    let failed = |problem: Problem| problem.about("Error starting HTTP listener");
    http.listen().await.map(Some).map_err(failed)
}

pub(super) async fn listen_for_dns(
    setup: &mut Setup,
    console: &Console,
) -> Result<Option<DnsListener>, Problem> {
    let Some(dns) = setup.dns.take() else {
        return Ok(None);
    };
    if let Some(warning) = dns.exposure_warning() {
        console.warning(&warning);
    }
    let failed = |problem: Problem| problem.about("Error starting DNS listener");
    dns.listen().await.map(Some).map_err(failed)
}

/// Logs who else can send commands to the agent's RPC address. Access from other hosts is a warning. Access
/// for all users of this host is Serf's default, and is logged at info level.
pub(super) fn log_rpc_exposure(agent: &Agent, rpc_addr: &str) {
    let Some(warning) = &agent.0.rpc_warning else {
        return;
    };
    if address::parse(rpc_addr, None).is_ok_and(|addr| addr.ip().is_loopback()) {
        info!(target: "agent.ipc", "{warning}");
    } else {
        warn!(target: "agent.ipc", "{warning}");
    }
}
