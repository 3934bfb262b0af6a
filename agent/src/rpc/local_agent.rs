//! Connects a command to the agent at a TCP address, through the agent's private socket if the command's user may use it,
//! and tells which user the agent runs as.

use std::net::SocketAddr;
use std::time::Duration;

use nix::unistd::geteuid;

use super::client::{Client, ClientError, DIAL_AND_WRITE_TIMEOUT};
use super::dial::TcpTarget;
use super::stats::{self, Stat};
use crate::accounts::{self, ROOT_ID};
use crate::listen::{private_socket, server_owner};

/// The account of the packaged service.
const SERVICE_ACCOUNT: &str = "fyrd";

/// A connection after the handshake, over which nothing secret has been sent.
#[derive(Debug)]
pub(crate) struct Connected {
    pub client: Client,
    /// The agent's user ID, if the kernel names it. This is meaningful only for a local address.
    pub owner: Option<u32>,
}

/// Connects to the agent at `HOST:PORT`. See [`Client::connect`] for `max_wait`.
pub(crate) async fn connect(address: &str, max_wait: Option<Duration>) -> Result<Connected, ClientError> {
    let target = TcpTarget::resolve(address, DIAL_AND_WRITE_TIMEOUT).await?;
    if let Some(server) = target.first() {
        for socket in private_socket::connect(server).await {
            if !may_use_socket(socket.owner, server, max_wait).await {
                continue;
            }
            let mut client = Client::over(Box::new(socket.stream), max_wait).await?;
            if !socket.is_wildcard || has_port(&mut client, server, max_wait).await {
                let owner = Some(socket.owner);
                return Ok(Connected { client, owner });
            }
        }
    }

    let stream = target.dial().await?;
    let ends = stream.peer_addr().ok().zip(stream.local_addr().ok());
    let client = Client::over(Box::new(stream), max_wait).await?;
    // The server's end has a user only once it is accepted, which the handshake proves.
    let owner = ends.and_then(|(server, own)| server_owner(server, Some(own)).ok()?);
    Ok(Connected { client, owner })
}

/// True if a command may exchange keys with this user's agent without being told its address.
pub(crate) fn is_trusted_owner(uid: u32) -> bool {
    let own = geteuid().as_raw();
    let is_named = |name: &str| accounts::user_id(name) == Some(uid);
    uid == own
        || uid == ROOT_ID
        || is_named(SERVICE_ACCOUNT)
        || own == ROOT_ID && std::env::var("SUDO_USER").is_ok_and(|name| is_named(&name))
}

/// True if a private socket of `owner` leads to the agent at `server`, and gives this user more than TCP does. Root uses
/// another user's socket only if that user also has the port. Otherwise any user could collect root's keys and tokens by
/// taking the name.
async fn may_use_socket(owner: u32, server: SocketAddr, max_wait: Option<Duration>) -> bool {
    let own = geteuid().as_raw();
    if owner == own {
        return true;
    }
    if own != ROOT_ID {
        return false;
    }
    match server_owner(server, None) {
        Ok(Some(port_owner)) => port_owner == owner,
        Ok(None) | Err(_) => {
            // The agent at the port can lie, but then only sends its own clients to another socket.
            is_trusted_owner(owner) || stat_at(server, stats::UID, max_wait).await == Some(owner.to_string())
        }
    }
}

/// True if this agent is the one that answers at `server`. One with `rpc_auth` does not say, but its token gives the same
/// access over TCP.
async fn has_port(client: &mut Client, server: SocketAddr, max_wait: Option<Duration>) -> bool {
    let instance = read_stat(client, stats::INSTANCE).await;
    instance.is_some() && stat_at(server, stats::INSTANCE, max_wait).await == instance
}

async fn stat_at(server: SocketAddr, stat: Stat, max_wait: Option<Duration>) -> Option<String> {
    let mut client = Client::connect(&server.to_string(), max_wait).await.ok()?;
    read_stat(&mut client, stat).await
}

async fn read_stat(client: &mut Client, stat: Stat) -> Option<String> {
    stat.get(&client.stats().await.ok()?).map(str::to_owned)
}
