//! Finds a socket's process in the system's table of TCP sockets, and the account in that process's access token.

use std::io;
use std::net::SocketAddr;

use netstat2::{AddressFamilyFlags, ProtocolFlags, ProtocolSocketInfo, TcpState};
use winsafe::{HPROCESS, SysResult, TokenInfo, co};

use super::{Socket, User, canonical};

/// The socket with these addresses. A listener has the remote port 0.
pub(super) fn find_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Socket>> {
    // The table has no scope IDs.
    let is_same = |listed: SocketAddr, wanted: SocketAddr| {
        canonical(listed).ip() == wanted.ip() && listed.port() == wanted.port()
    };
    let family = match local {
        SocketAddr::V4(_) => AddressFamilyFlags::IPV4,
        SocketAddr::V6(_) => AddressFamilyFlags::IPV6,
    };

    for socket in
        with_retries(|| netstat2::get_sockets_info(family, ProtocolFlags::TCP)).map_err(io::Error::other)?
    {
        let ProtocolSocketInfo::Tcp(tcp) = socket.protocol_socket_info else {
            continue;
        };
        // The remote address of a listener is undefined.
        let has_remote = if tcp.state == TcpState::Listen {
            remote.port() == 0
        } else {
            is_same((tcp.remote_addr, tcp.remote_port).into(), remote)
        };
        if !has_remote || !is_same((tcp.local_addr, tcp.local_port).into(), local) {
            continue;
        }

        let owner = match socket.associated_pids[..] {
            // A closed socket has the process ID 0.
            [process] if process != 0 => owner(process).map_err(io::Error::other)?,
            _ => User::Unknown,
        };
        let is_connected = matches!(
            tcp.state,
            TcpState::Established | TcpState::FinWait1 | TcpState::FinWait2
        );
        return Ok(Some(Socket { owner, is_connected }));
    }
    Ok(None)
}

/// Reading the table fails if it grows between the request for its size and that for its content.
fn with_retries<T, E>(mut read_table: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    for _ in 1..TABLE_ATTEMPTS {
        if let Ok(table) = read_table() {
            return Ok(table);
        }
    }
    read_table()
}

fn owner(process_id: u32) -> SysResult<User> {
    let process = HPROCESS::OpenProcess(co::PROCESS::QUERY_LIMITED_INFORMATION, false, process_id)?;
    let client = account(&process)?;
    if client == account(&HPROCESS::GetCurrentProcess())? || is_elevated_administrator(&process)? {
        Ok(User::Trusted)
    } else {
        Ok(User::Other(client))
    }
}

/// The SID of the account under which a process runs.
fn account(process: &HPROCESS) -> SysResult<String> {
    let token = process.OpenProcessToken(co::TOKEN::QUERY)?;
    let TokenInfo::User(user) = token.GetTokenInformation(co::TOKEN_INFORMATION_CLASS::User)? else {
        return Err(co::ERROR::INVALID_DATA);
    };
    winsafe::ConvertSidToStringSid(user.User.Sid().ok_or(co::ERROR::INVALID_SID)?)
}

/// Windows also calls the processes of some service accounts elevated, so the group decides.
fn is_elevated_administrator(process: &HPROCESS) -> SysResult<bool> {
    let token = process.OpenProcessToken(co::TOKEN::QUERY)?;
    let TokenInfo::Groups(groups) = token.GetTokenInformation(co::TOKEN_INFORMATION_CLASS::Groups)? else {
        return Err(co::ERROR::INVALID_DATA);
    };
    for group in groups.Groups() {
        let sid = winsafe::ConvertSidToStringSid(group.Sid().ok_or(co::ERROR::INVALID_SID)?)?;
        if sid == ADMINISTRATORS_SID {
            return Ok(group.Attributes & SE_GROUP_ENABLED != 0);
        }
    }
    Ok(false)
}

const TABLE_ATTEMPTS: usize = 5;

const ADMINISTRATORS_SID: &str = "S-1-5-32-544";

/// An administrator's process that is not elevated has the group without this attribute.
const SE_GROUP_ENABLED: u32 = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_read_again_after_a_transient_error_but_not_forever() {
        let mut results = [Err(()), Err(()), Ok("table")].into_iter();
        assert_eq!(with_retries(|| results.next().unwrap()), Ok("table"));
        assert_eq!(with_retries(|| Err::<(), _>("broken")), Err("broken"));
    }

    /// Wine runs every program as an administrator.
    #[test]
    #[ignore = "wine"]
    fn an_administrators_process_is_recognised_by_its_group() {
        assert!(is_elevated_administrator(&HPROCESS::GetCurrentProcess()).unwrap());
    }
}
