//! The permissions of an RPC client. They depend on the socket that the client connected to, on its user, and on its
//! token. An agent that has left the cluster accepts fewer requests.

use crate::events::filter::EventFilter;
use crate::listen::{Origin, User};
use crate::rpc::dial::SYSTEM_ADMIN_SOCKET;
use crate::rpc::types::{HostsRequest, Request};

/// The error for a request that [`is_allowed_after_leave`] refuses.
pub(super) const LEFT_ERROR: &str =
    "The agent has left the cluster and is about to exit. Run the command again when a new agent has started";

/// The requests that a client may make. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Permissions {
    /// The client may only send the handshake and a token.
    None,
    /// The client may also read what every user of the host may know.
    Read,
    All,
}

impl Permissions {
    /// The permissions of a client that has sent no token. `has_token` is true if the agent has a token.
    pub fn of(origin: &Origin, user: &User, has_token: bool) -> Permissions {
        match origin {
            Origin::AdminSocket => Permissions::All,
            Origin::Main if !has_token => match user {
                User::Unchecked | User::Trusted => Permissions::All,
                User::Unverified | User::Other(_) | User::Unknown => Permissions::Read,
            },
            // The token keeps other hosts out. Users of this host may read with and without a token. Root gets no more,
            // because containers on the host's network share its user ID.
            Origin::Local(_) => Permissions::Read,
            Origin::Remote(_) if !has_token => Permissions::Read,
            Origin::Main | Origin::Remote(_) => Permissions::None,
        }
    }

    /// The permissions that the token of the event handlers grants. Every program that they start inherits it, so it does
    /// not count where a lookup has found another user, or none.
    pub fn of_handlers_token(user: &User) -> Permissions {
        match user {
            User::Unchecked | User::Trusted | User::Unverified => Permissions::All,
            User::Other(_) | User::Unknown => Permissions::Read,
        }
    }
}

/// The error for a request that a read-only client may not make. It says how to get full access.
pub(super) fn denial(origin: &Origin, user: &User) -> String {
    match origin {
        Origin::Local(socket) | Origin::Remote(socket) => {
            // Commands find only the socket at the usual path by themselves.
            let flag = if **socket == *SYSTEM_ADMIN_SOCKET {
                String::new()
            } else {
                let path = std::path::absolute(&**socket).unwrap_or_else(|_| (&**socket).into());
                format!(", with -rpc-addr=unix:{}", path.display())
            };
            format!(
                "Permission denied: run fyrd as root or as a member of the group that owns {socket}{flag}, or pass \
                 the agent's token (rpc_auth)"
            )
        }
        _ if cfg!(windows) => "Permission denied: run fyrd on the agent's host, as an administrator or under the \
            agent's account. To admit other clients, set rpc_auth, and give the token to all clients and handlers"
            .to_owned(),
        _ if *user == User::Unverified => "Permission denied: this agent cannot verify the users of TCP clients. Run fyrd \
            as root or as the agent's user, on the agent's host or in its container; its log says if that needs \
            rpc_socket. Serf's clients and remote clients need rpc_auth, and then all clients and handlers need its token"
            .to_owned(),
        // A token alone would lock out handlers and readers.
        _ => "Permission denied: run fyrd as root or as the agent's user, on the agent's host. To admit other users, \
            set rpc_socket and add them to the agent's group; Serf's clients and remote clients also need rpc_auth"
            .to_owned(),
    }
}

/// True if a request only reads what every user of the host may know: members, their events and coordinates, and
/// the agent's statistics.
pub(super) fn is_read_only(request: &Request) -> bool {
    match request {
        Request::Handshake(_)
        | Request::Auth(_)
        | Request::Members
        | Request::MembersFiltered(_)
        | Request::MembersLong(_)
        | Request::Stats
        | Request::RelayedAcks
        | Request::GetCoordinate(_)
        | Request::Stop(_) => true,
        // Anything else would let local users make the agent scan the network.
        Request::Ping(body) => !body.all && body.address.is_empty(),
        Request::Stream(body) => EventFilter::parse_list(&body.r#type)
            .iter()
            .all(|filter| filter.is_member_filter() || !filter.is_valid()),
        Request::Event(_)
        | Request::EventResults(_)
        | Request::ListEvents
        | Request::ForceLeave(_)
        | Request::ForceLeaveFailed(_)
        | Request::Join(_)
        | Request::Tags(_)
        | Request::Monitor(_)
        | Request::Query(_)
        | Request::Respond(_)
        | Request::InstallKey(_)
        | Request::OwnKeys(_)
        | Request::RecoverKey(_)
        | Request::Hosts(_)
        | Request::Rotate(_)
        | Request::RotateWithout(_)
        | Request::UseKey(_)
        | Request::RemoveKey(_)
        | Request::Leave
        | Request::ListKeys
        | Request::Handlers => false,
    }
}

/// True if an agent that has left still performs the request. It changes nothing then, and sends no query.
pub(super) fn is_allowed_after_leave(request: &Request) -> bool {
    match request {
        Request::Stream(_)
        | Request::Monitor(_)
        | Request::Respond(_)
        | Request::Ping(_)
        | Request::Handlers
        | Request::ListEvents
        | Request::Leave => true,
        Request::OwnKeys(body) => body.change == "list",
        Request::Hosts(body) => *body == HostsRequest::default(),
        _ => is_read_only(request),
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::rpc::types::{PingRequest, StreamRequest};

    #[test]
    fn permissions_without_a_token_depend_on_the_clients_origin_and_user() {
        use Permissions::{All, None, Read};
        let socket: Rc<str> = "/a".into();
        for (origin, user, without, with) in [
            (Origin::Main, User::Unchecked, All, None),
            (Origin::Main, User::Trusted, All, None),
            (Origin::Main, User::Other("1".to_owned()), Read, None),
            (Origin::Main, User::Unverified, Read, None),
            (Origin::Main, User::Unknown, Read, None),
            (Origin::AdminSocket, User::Unchecked, All, All),
            (Origin::Local(socket.clone()), User::Trusted, Read, Read),
            (Origin::Remote(socket), User::Trusted, Read, None),
        ] {
            let permissions = |has_token| Permissions::of(&origin, &user, has_token);
            assert_eq!(
                (permissions(false), permissions(true)),
                (without, with),
                "{origin:?} {user:?}"
            );
        }
    }

    #[test]
    fn read_only_clients_may_ping_only_a_single_member() {
        for (all, address, is_allowed) in [
            (false, "", true),
            (true, "", false),
            (false, "127.0.0.1:22", false),
        ] {
            let address = address.to_owned();
            let node = "web1".to_owned();
            let request = Request::Ping(PingRequest { all, address, node });
            assert_eq!(is_read_only(&request), is_allowed, "{request:?}");
        }
    }

    #[test]
    fn read_only_clients_may_stream_only_member_events() {
        for (filters, is_allowed) in [
            ("member-join,member-failed", true),
            ("member-join,user", false),
            ("query:load", false),
            ("*", false),
            ("", false),
        ] {
            let request = Request::Stream(StreamRequest {
                r#type: filters.to_owned(),
            });
            assert_eq!(is_read_only(&request), is_allowed, "{filters}");
        }
    }
}
