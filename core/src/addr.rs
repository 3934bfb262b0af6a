//! The address of a member, in the same bytes that the member announces.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Returns true if a string is a Windows path, with or without quotes: it begins with `C:\`, `C:/` or `\\`. No address,
/// URL or event filter begins like that.
pub fn is_windows_path(text: &str) -> bool {
    match text.trim_prefix('"').as_bytes() {
        [drive, b':', b'\\' | b'/', ..] => drive.is_ascii_alphabetic(),
        [b'\\', b'\\', ..] => true,
        _ => false,
    }
}

/// Returns true for the addresses that Serf advertises by default: those of RFC 1918, carrier-grade NAT, benchmarks,
/// and IPv6 unique local addresses.
pub fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..] | [198, 18..20, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

/// An IP address as 4 or 16 raw bytes. The bytes are never converted, because peers compare them
/// (docs/internals/protocol.md#a23-addresses).
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RawAddr {
    /// Four bytes.
    V4([u8; 4]),
    /// Sixteen bytes: an IPv6 address, or an IPv4 address in its v4-mapped form.
    V16([u8; 16]),
}

impl RawAddr {
    /// Reads the bytes of a message. The result is `None` unless there are 4 or 16 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        match bytes.len() {
            4 => Some(RawAddr::V4(bytes.try_into().ok()?)),
            16 => Some(RawAddr::V16(bytes.try_into().ok()?)),
            _ => None,
        }
    }

    /// The 16-byte form of an address. A node that binds to the default address announces its IPv4 address in
    /// this form.
    pub fn mapped(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) => RawAddr::V16(ip.to_ipv6_mapped().octets()),
            IpAddr::V6(ip) => RawAddr::V16(ip.octets()),
        }
    }

    /// The address as it is encoded in messages.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            RawAddr::V4(bytes) => bytes,
            RawAddr::V16(bytes) => bytes,
        }
    }

    /// The IP address. Both forms of an IPv4 address give the same result.
    pub fn ip(&self) -> IpAddr {
        match self {
            RawAddr::V4(bytes) => IpAddr::V4(Ipv4Addr::from(*bytes)),
            RawAddr::V16(bytes) => {
                let ip = Ipv6Addr::from(*bytes);
                ip.to_ipv4_mapped().map_or(IpAddr::V6(ip), IpAddr::V4)
            }
        }
    }

    /// The socket address with this port. Both forms of an IPv4 address give the same result.
    pub fn socket(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip(), port)
    }
}

impl From<IpAddr> for RawAddr {
    /// Uses the short form: 4 bytes for IPv4.
    fn from(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) => RawAddr::V4(ip.octets()),
            IpAddr::V6(ip) => RawAddr::V16(ip.octets()),
        }
    }
}

impl std::fmt::Debug for RawAddr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.ip(), self.as_bytes().len())
    }
}

impl std::fmt::Display for RawAddr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.ip().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_and_plain_ipv4_differ_but_give_the_same_socket_address() {
        let ip: IpAddr = "10.1.2.3".parse().expect("address");
        let short = RawAddr::from(ip);
        let long = RawAddr::mapped(ip);
        assert_eq!(short.as_bytes().len(), 4);
        assert_eq!(long.as_bytes().len(), 16);
        assert_ne!(short, long);
        assert_eq!(short.ip(), long.ip());
        assert_eq!(RawAddr::from_bytes(long.as_bytes()), Some(long));
        assert_eq!(RawAddr::from_bytes(&[1, 2, 3]), None);
    }
}
