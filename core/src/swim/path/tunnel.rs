//! Decides when a TCP connection carries the datagrams between this guest and a gateway, because a network on the path
//! blocks UDP.
//!
//! The node asks the driver for a connection when refreshes stay unanswered, and for another one as long as they do. While
//! a connection is open, each regular refresh goes by UDP as well. If the gateway answers that one, UDP works again, and
//! the connection ends.

use tracing::info;

/// Refreshes without an answer after which the node asks for another connection.
const UNANSWERED_MAX: u32 = 3;

/// The connection to one gateway.
#[derive(Debug, Default)]
pub struct Tunnel {
    /// Refreshes since the last answer, or since the connection was opened.
    unanswered: u32,
    /// Grows with each connection that the node asks for.
    number: u32,
    is_wanted: bool,
    is_open: bool,
    /// True if the gateway has answered over the connection.
    is_proven: bool,
    /// The number of the last refresh that went by UDP although a connection is open.
    udp_refresh: Option<u32>,
    /// That refresh, until the driver takes it.
    unsent: Option<Vec<u8>>,
}

impl Tunnel {
    /// The number of the connection that the driver has to keep; `None` while UDP works.
    pub fn number(&self) -> Option<u32> {
        self.is_wanted.then_some(self.number)
    }

    /// Returns true if datagrams go over a connection.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Call this before each refresh.
    pub fn note_refresh(&mut self) {
        if self.unanswered >= UNANSWERED_MAX {
            self.number += 1;
            self.is_wanted = true;
            self.is_open = false;
        }
        self.unanswered += 1;
    }

    /// Sends a refresh of this number by UDP.
    pub fn try_udp(&mut self, number: u32, refresh: Vec<u8>) {
        self.udp_refresh = Some(number);
        self.unsent = Some(refresh);
    }

    /// Takes the refresh that the driver has to send by UDP.
    pub fn take_udp_refresh(&mut self) -> Option<Vec<u8>> {
        self.unsent.take()
    }

    /// The connection is open, or has ended. `last` is the number of the last refresh.
    pub fn note(&mut self, is_open: bool, last: u32) {
        // The last refresh went by UDP, and its answer may still come.
        self.udp_refresh = is_open.then_some(last);
        self.is_open = is_open;
        self.is_proven = false;
        self.unanswered = if is_open { 0 } else { UNANSWERED_MAX };
    }

    /// The gateway has answered the refresh of this number. `last` is the number of the last refresh. Returns whether UDP
    /// works again.
    pub fn note_answer(&mut self, number: u32, last: u32) -> bool {
        let is_by_udp = self.udp_refresh == Some(number) || !self.is_open && number == last;
        if !is_by_udp && number != last {
            return false;
        }
        self.unanswered = 0;
        if std::mem::replace(&mut self.is_proven, !is_by_udp) == is_by_udp {
            let what = if is_by_udp {
                "UDP to the gateway works again"
            } else {
                "UDP to the gateway is blocked: tunnelling packets over TCP"
            };
            info!(target: "memberlist", "{what}");
        }
        let was_open = self.is_open;
        if is_by_udp {
            self.is_wanted = false;
            self.is_open = false;
            self.udp_refresh = None;
        }
        is_by_udp && was_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tunnel whose first three refreshes were not answered, so that the fourth asks for a connection.
    fn blocked() -> Tunnel {
        let mut tunnel = Tunnel::default();
        for _ in 0..UNANSWERED_MAX {
            tunnel.note_refresh();
            assert_eq!(tunnel.number(), None);
        }
        tunnel.note_refresh();
        assert_eq!(tunnel.number(), Some(1));
        tunnel
    }

    #[test]
    fn the_node_asks_for_connections_until_a_refresh_is_answered() {
        let mut tunnel = blocked();
        tunnel.note_refresh();
        assert_eq!(tunnel.number(), Some(2), "the first one did not open");
        tunnel.note(true, 5);
        tunnel.note_refresh();
        assert!(!tunnel.note_answer(6, 6));
        assert_eq!((tunnel.number(), tunnel.is_open()), (Some(2), true));
        tunnel.note(false, 6);
        tunnel.note_refresh();
        assert_eq!(tunnel.number(), Some(3), "it has ended");
    }

    #[test]
    fn a_connection_that_brings_no_answers_is_replaced() {
        let mut tunnel = blocked();
        tunnel.note(true, 4);
        for _ in 0..UNANSWERED_MAX {
            tunnel.note_refresh();
            assert_eq!(tunnel.number(), Some(1));
        }
        tunnel.note_refresh();
        assert_eq!((tunnel.number(), tunnel.is_open()), (Some(2), false));
    }

    #[test]
    fn only_an_answer_to_the_latest_refresh_keeps_a_connection() {
        for (age, connection) in [(0, 1), (1, 2)] {
            let mut tunnel = blocked();
            assert!(!tunnel.note_answer(3, 4));
            tunnel.note(true, 4);
            for last in 10..14 {
                tunnel.note_refresh();
                assert!(!tunnel.note_answer(last - age, last));
            }
            assert_eq!(tunnel.number(), Some(connection));
        }
        let mut tunnel = blocked();
        tunnel.note_answer(3, 4);
        assert_eq!(tunnel.number(), Some(1));
    }

    #[test]
    fn the_connection_ends_when_udp_brings_an_answer() {
        // The gateway was only away, and answers before the connection is open.
        let mut tunnel = blocked();
        assert!(!tunnel.note_answer(4, 4));
        assert_eq!(tunnel.number(), None);
        // Its answer comes just after that.
        let mut tunnel = blocked();
        tunnel.note(true, 4);
        assert!(tunnel.note_answer(4, 5));
        assert_eq!(tunnel.number(), None);
        // The network lets UDP through again.
        let mut tunnel = blocked();
        tunnel.note(true, 4);
        assert!(!tunnel.note_answer(5, 5));
        tunnel.try_udp(6, vec![1]);
        assert_eq!(tunnel.take_udp_refresh(), Some(vec![1]));
        assert_eq!(tunnel.take_udp_refresh(), None);
        assert!(!tunnel.note_answer(7, 7), "that came over the connection");
        assert!(tunnel.note_answer(6, 7));
        assert_eq!((tunnel.number(), tunnel.is_open()), (None, false));
    }
}
