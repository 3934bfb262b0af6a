//! Validates alive messages. A valid one is called a claim.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::addr::RawAddr;
use crate::swim::Context;
use crate::swim::members::Facts;
use crate::swim::members::version;
use crate::wire::message::Alive;

/// The content of a validated alive message. It borrows from the message, because most messages repeat known
/// facts and need no copy.
pub struct Claim<'a> {
    pub incarnation: u32,
    pub name: &'a str,
    pub addr: RawAddr,
    pub port: u16,
    pub meta: &'a [u8],
    vsn: [u8; 6],
}

impl<'a> Claim<'a> {
    /// Checks an alive message. An incomplete message is refused: a single listed member whose versions do
    /// not fit would make every later push/pull of this node fail.
    pub fn read(cx: &mut Context<'_>, alive: &Alive<'a>) -> Option<Claim<'a>> {
        let addr = RawAddr::from_bytes(alive.addr);
        let vsn: Option<[u8; 6]> = alive.vsn.try_into().ok();
        let ours = cx.config.facts.vsn;
        let (Some(addr), Some(vsn)) = (addr, vsn.filter(|vsn| version::understand(&ours, vsn))) else {
            cx.refuse(format_args!(
                "an alive message for {} with no address or no compatible protocol version",
                alive.node
            ));
            return None;
        };

        let port = match alive.port {
            0 => cx.config.bind_port,
            port => port,
        };
        Some(Claim {
            incarnation: alive.incarnation,
            name: alive.node,
            addr,
            port,
            meta: alive.meta,
            vsn,
        })
    }

    /// Copies the claim into facts for the list. Call this when the claim has new information.
    pub fn to_facts(&self) -> Facts {
        Facts {
            name: Arc::from(self.name),
            addr: self.addr,
            port: self.port,
            meta: self.meta.into(),
            vsn: self.vsn,
        }
    }

    /// The socket address that is claimed. Both forms of an IPv4 address give the same result.
    pub fn socket(&self) -> SocketAddr {
        self.addr.socket(self.port)
    }

    /// Returns true if the claimed address is the known address, in the same form.
    pub fn has_address_of(&self, known: &Facts) -> bool {
        known.addr == self.addr && known.port == self.port
    }

    /// Returns true if the claim only repeats the known facts.
    pub fn matches(&self, known: &Facts) -> bool {
        self.has_address_of(known) && *known.meta == *self.meta && known.vsn == self.vsn
    }
}
