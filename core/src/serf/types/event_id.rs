//! The ID by which operators refer to a user event (docs/internals/event-results.md#ids).

use std::fmt;

use crate::hash::stable_hash;

/// The number of hexadecimal digits in the text of an ID.
const DIGITS: usize = 8;

/// Identifies a user event on all hosts, from the moment at which its sender accepts it. 0 stands for no ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EventId(pub u32);

impl EventId {
    /// Parses the output of `Display`.
    pub fn parse(text: &str) -> Option<EventId> {
        let is_id = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u32::from_str_radix(text, 16).ok()?;
        is_id.then_some(EventId(number))
    }

    /// The ID of an event that a sender has accepted at this stamp. `content_hash` covers its name and payload.
    pub(crate) fn of(sender: &str, stamp: u64, content_hash: u32) -> EventId {
        let parts = [
            &content_hash.to_be_bytes()[..],
            &stamp.to_be_bytes(),
            sender.as_bytes(),
        ];
        EventId((stable_hash(parts) as u32).max(1))
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_eight_hexadecimal_digits_are_an_id() {
        assert_eq!(
            EventId::parse(&EventId(0xbeef).to_string()),
            Some(EventId(0xbeef))
        );
        for text in ["beef", "+000beef", "0000beef0", "deployed", ""] {
            assert_eq!(EventId::parse(text), None, "{text}");
        }
    }
}
