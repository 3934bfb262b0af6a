//! The permissions of an RPC client. They depend on the socket that the client connected to, and on its token.

use crate::events::filter::EventFilter;
use crate::listen::Origin;
use crate::rpc::types::Request;

/// The requests that a client may make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permissions<'a> {
    /// The client may only send the handshake and a token.
    None,
    /// The client may also read what every user of the host may know. The string is the path of the admin socket.
    Read(&'a str),
    All,
}

impl<'a> Permissions<'a> {
    /// The permissions of a client that has sent no token. `has_token` is true if the agent has a token.
    pub fn of(origin: &'a Origin, has_token: bool) -> Permissions<'a> {
        match origin {
            Origin::AdminSocket => Permissions::All,
            Origin::SoleSocket if !has_token => Permissions::All,
            // The token keeps other hosts out. Users of this host may read with and without a token.
            Origin::Local(socket) => Permissions::Read(socket),
            Origin::Remote(socket) if !has_token => Permissions::Read(socket),
            Origin::SoleSocket | Origin::Remote(_) => Permissions::None,
        }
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

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::rpc::types::{PingRequest, StreamRequest};

    #[test]
    fn permissions_without_a_token_depend_on_the_clients_origin() {
        let socket: Rc<str> = "/a".into();
        for (origin, without, with) in [
            (Origin::SoleSocket, Permissions::All, Permissions::None),
            (Origin::AdminSocket, Permissions::All, Permissions::All),
            (
                Origin::Local(socket.clone()),
                Permissions::Read("/a"),
                Permissions::Read("/a"),
            ),
            (Origin::Remote(socket), Permissions::Read("/a"), Permissions::None),
        ] {
            assert_eq!(
                (Permissions::of(&origin, false), Permissions::of(&origin, true)),
                (without, with),
                "{origin:?}"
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
