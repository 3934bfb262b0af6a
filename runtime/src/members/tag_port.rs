//! Ports in the tags of members.

/// Parses a port from 1 to 65535. Leading zeros and a plus sign are accepted, because users write them.
pub fn parse(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

/// True if every server accepts this text as a port: decimal digits without a sign, blank or leading zero. Templates
/// insert the text unchanged.
pub fn is_plain(text: &str) -> bool {
    text.parse::<u16>()
        .is_ok_and(|port| port > 0 && port.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_with_a_leading_zero_or_plus_sign_parses_but_is_not_canonical() {
        for (text, port, plain) in [
            ("1", Some(1), true),
            ("65535", Some(65535), true),
            ("080", Some(80), false),
            ("+80", Some(80), false),
        ] {
            assert_eq!((parse(text), is_plain(text)), (port, plain), "{text:?}");
        }
        for text in ["", "0", "00", " 80", "80 ", "-80", "80/tcp", "65536", "http"] {
            assert_eq!((parse(text), is_plain(text)), (None, false), "{text:?}");
        }
    }
}
