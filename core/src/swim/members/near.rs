//! The second address of a member, which only hosts near it can use (docs/internals/protocol.md#a26-addresses-for-near-hosts).

use std::net::SocketAddr;

use super::Facts;
use crate::wire::near::{address_near, may_have_near_address};
use crate::wire::{GUEST, decode_tags, has_tag};

/// The second address of `member` if the node `own` is in the same site or network, and whether gossip may
/// use it.
pub fn near_address(own: &Facts, member: &Facts) -> Option<(SocketAddr, bool)> {
    if !may_have_near_address(&member.meta) {
        return None;
    }
    let at = address_near(&decode_tags(&own.meta), &member.meta)?;
    // A guest (a host behind NAT) never switches addresses, because its gateway knows it by its source
    // address.
    let has_guest = has_tag(&own.meta, GUEST) || has_tag(&member.meta, GUEST);
    let takes_gossip = !has_guest && at != member.socket();
    let is_usable = at.ip().is_loopback() == own.addr.ip().is_loopback();
    (is_usable && (takes_gossip || member.name != own.name)).then_some((at, takes_gossip))
}

/// Returns true if the member `listed` and an alive message with the metadata `meta` have the same address
/// inside the site of `own`. Then they are one host, and a ping there cannot show which announced address is
/// right.
pub fn is_same_host(own: &Facts, listed: &Facts, meta: &[u8]) -> bool {
    let inside = near_address(own, listed).filter(|(_, takes_gossip)| *takes_gossip);
    inside.is_some_and(|(at, _)| address_near(&decode_tags(&own.meta), meta) == Some(at))
}
