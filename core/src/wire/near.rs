//! Reads the second address that a member announces for hosts in its own site or network
//! (docs/internals/protocol.md#a26-addresses-for-near-hosts).

use std::borrow::Cow;
use std::net::SocketAddr;

use super::tags::{GUEST, INSIDE, decode_tags};

/// The prefix of the two tags with such an address. Most members have neither, and their tags need not be decoded.
const TAG_PREFIX: &[u8] = b"fyrd-";

/// Returns true if this metadata may have a tag with a second address.
pub fn may_have_near_address(meta: &[u8]) -> bool {
    meta.windows(TAG_PREFIX.len()).any(|part| part == TAG_PREFIX)
}

/// The second address in a member's metadata, if the host with the tags `own` is in the same site or network.
pub fn address_near(own: &[(Cow<'_, str>, Cow<'_, str>)], meta: &[u8]) -> Option<SocketAddr> {
    fn value<'a>(tags: &'a [(Cow<'_, str>, Cow<'_, str>)], key: &str) -> Option<&'a str> {
        let mut tags = tags.iter();
        tags.find(|(own, _)| own == key).map(|(_, value)| &**value)
    }

    let tags = decode_tags(meta);
    let (address, is_near) = if let Some(guest) = value(&tags, GUEST) {
        let (address, network) = guest.split_once('/')?;
        let (_, own_network) = value(own, GUEST)?.split_once('/')?;
        (address, network == own_network)
    } else {
        let (address, tag) = value(&tags, INSIDE)?.split_once('/')?;
        let site = value(&tags, tag).filter(|site| !site.is_empty());
        (address, site.is_some() && site == value(own, tag))
    };
    if !is_near {
        return None;
    }

    let address: SocketAddr = address.parse().ok()?;
    let is_one_host = !address.ip().is_unspecified() && !address.ip().is_multicast() && address.port() != 0;
    is_one_host.then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::tags::encode_tags;

    fn meta(tags: &[(&str, &str)]) -> Vec<u8> {
        let mut meta = Vec::new();
        encode_tags(tags.iter().copied(), &mut meta);
        meta
    }

    #[test]
    fn a_second_address_applies_only_in_the_same_site_or_network() {
        let inside = |site| meta(&[("dc", site), (INSIDE, "10.1.0.5:7946/dc")]);
        let guest = |network| meta(&[(GUEST, network), ("dc", "east")]);

        for (own, other, is_near) in [
            (meta(&[("dc", "east")]), inside("east"), true),
            (meta(&[("dc", "west")]), inside("east"), false),
            (meta(&[("dc", "")]), inside(""), false),
            (meta(&[]), inside("east"), false),
            (meta(&[("dc", "east")]), meta(&[("dc", "east")]), false),
            (guest("10.0.0.1:1/ab"), guest("10.1.0.5:7946/ab"), true),
            (guest("10.0.0.1:1/ac"), guest("10.1.0.5:7946/ab"), false),
            (meta(&[("dc", "east")]), guest("10.1.0.5:7946/ab"), false),
            (guest("10.0.0.1:1/ab"), guest("224.0.0.1:7946/ab"), false),
            (guest("10.0.0.1:1/ab"), guest("x/ab"), false),
        ] {
            let found = address_near(&decode_tags(&own), &other);
            let expected = is_near.then(|| "10.1.0.5:7946".parse().expect("an address"));
            assert_eq!(found, expected, "{own:?} {other:?}");
        }
    }
}
