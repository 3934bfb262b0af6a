//! Decides when a guest tunnels its datagrams to its gateway over TCP, because a network on the path blocks
//! UDP.
//!
//! The guest renews its port at the gateway with numbered requests, called refreshes. When these stay
//! unanswered, it asks the driver for a TCP connection, and for a new one as long as they do. While a
//! connection is open, each regular refresh is also sent by UDP. If the gateway answers that copy, UDP works
//! again, and the connection is closed.
//!
//! See [`crate::swim::path`] for the terms.

use tracing::info;

/// The number of unanswered refreshes after which the guest asks the driver for a new connection.
const UNANSWERED_MAX: u32 = 3;

/// The state of the TCP tunnel to one gateway.
#[derive(Debug, Default)]
pub struct Tunnel {
    /// The number of refreshes since the last answer, or since the connection was opened.
    unanswered_refreshes: u32,
    /// Identifies the requested connection. When it changes, the driver replaces the connection.
    connection_id: u32,
    /// True while the driver has to keep a connection to the gateway.
    is_wanted: bool,
    is_open: bool,
    /// True if the gateway has answered over the connection.
    is_confirmed: bool,
    /// The number of the last refresh that was sent by UDP. An answer to it shows that UDP works.
    udp_refresh_number: Option<u32>,
    /// The encoded UDP copy of a refresh, until the driver takes it.
    unsent_udp_refresh: Option<Vec<u8>>,
}

impl Tunnel {
    /// The id of the connection that the driver has to keep open; `None` while UDP works.
    pub fn wanted_connection(&self) -> Option<u32> {
        self.is_wanted.then_some(self.connection_id)
    }

    /// Returns true if datagrams go through the tunnel.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns true if the gateway has answered over the latest connection.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Counts a refresh that is about to be sent. Requests a new connection if too many were unanswered.
    pub fn note_refresh(&mut self) {
        if self.unanswered_refreshes >= UNANSWERED_MAX {
            self.connection_id += 1;
            self.is_wanted = true;
            self.is_open = false;
        }
        self.unanswered_refreshes += 1;
    }

    /// Queues a copy of a refresh, with its own `number`, that bypasses the tunnel to test UDP.
    pub fn queue_udp_refresh(&mut self, number: u32, refresh: Vec<u8>) {
        self.udp_refresh_number = Some(number);
        self.unsent_udp_refresh = Some(refresh);
    }

    /// Takes the refresh that the driver has to send by UDP.
    pub fn take_udp_refresh(&mut self) -> Option<Vec<u8>> {
        self.unsent_udp_refresh.take()
    }

    /// Records that the connection has opened or closed. `last` is the number of the last refresh.
    pub fn set_open(&mut self, is_open: bool, last: u32) {
        // The last refresh was sent by UDP before the connection opened, and its answer may still come.
        self.udp_refresh_number = is_open.then_some(last);
        self.is_open = is_open;
        self.is_confirmed = false;
        self.unanswered_refreshes = if is_open { 0 } else { UNANSWERED_MAX };
    }

    /// Handles the gateway's answer to the refresh `number`; `last` is the number of the latest one. Returns
    /// true if the answer closes an open tunnel, because UDP works again.
    pub fn note_answer(&mut self, number: u32, last: u32) -> bool {
        let is_by_udp = self.udp_refresh_number == Some(number) || !self.is_open && number == last;
        if !is_by_udp && number != last {
            return false;
        }

        self.unanswered_refreshes = 0;
        if std::mem::replace(&mut self.is_confirmed, !is_by_udp) == is_by_udp {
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
            self.udp_refresh_number = None;
        }
        is_by_udp && was_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tunnel that has just requested its first connection, after three unanswered refreshes.
    fn tunnel_with_udp_blocked() -> Tunnel {
        let mut tunnel = Tunnel::default();
        for _ in 0..UNANSWERED_MAX {
            tunnel.note_refresh();
            assert_eq!(tunnel.wanted_connection(), None);
        }
        tunnel.note_refresh();
        assert_eq!(tunnel.wanted_connection(), Some(1));
        tunnel
    }

    #[test]
    fn a_guest_requests_new_tunnel_connections_until_the_gateway_answers() {
        let mut tunnel = tunnel_with_udp_blocked();
        tunnel.note_refresh();
        assert_eq!(tunnel.wanted_connection(), Some(2), "the first one did not open");

        tunnel.set_open(true, 5);
        tunnel.note_refresh();
        assert!(!tunnel.note_answer(6, 6));
        assert_eq!((tunnel.wanted_connection(), tunnel.is_open()), (Some(2), true));

        tunnel.set_open(false, 6);
        tunnel.note_refresh();
        assert_eq!(tunnel.wanted_connection(), Some(3), "it has ended");
    }

    #[test]
    fn an_open_connection_is_replaced_after_three_unanswered_refreshes() {
        let mut tunnel = tunnel_with_udp_blocked();
        tunnel.set_open(true, 4);
        for _ in 0..UNANSWERED_MAX {
            tunnel.note_refresh();
            assert_eq!(tunnel.wanted_connection(), Some(1));
        }
        tunnel.note_refresh();
        assert_eq!((tunnel.wanted_connection(), tunnel.is_open()), (Some(2), false));
    }

    #[test]
    fn only_an_answer_to_the_latest_refresh_keeps_a_tunnel_connection_open() {
        for (age, connection) in [(0, 1), (1, 2)] {
            let mut tunnel = tunnel_with_udp_blocked();
            assert!(!tunnel.note_answer(3, 4));
            tunnel.set_open(true, 4);
            for last in 10..14 {
                tunnel.note_refresh();
                assert!(!tunnel.note_answer(last - age, last));
            }
            assert_eq!(tunnel.wanted_connection(), Some(connection));
        }
        let mut tunnel = tunnel_with_udp_blocked();
        tunnel.note_answer(3, 4);
        assert_eq!(tunnel.wanted_connection(), Some(1));
    }

    #[test]
    fn the_tunnel_closes_when_a_udp_refresh_is_answered() {
        // The gateway was only down, and answers before the connection is open.
        let mut tunnel = tunnel_with_udp_blocked();
        assert!(!tunnel.note_answer(4, 4));
        assert_eq!(tunnel.wanted_connection(), None);

        // The gateway's answer by UDP arrives just after the connection has opened.
        let mut tunnel = tunnel_with_udp_blocked();
        tunnel.set_open(true, 4);
        assert!(tunnel.note_answer(4, 5));
        assert_eq!(tunnel.wanted_connection(), None);

        // The network lets UDP through again.
        let mut tunnel = tunnel_with_udp_blocked();
        tunnel.set_open(true, 4);
        assert!(!tunnel.note_answer(5, 5));
        tunnel.queue_udp_refresh(6, vec![1]);
        assert_eq!(tunnel.take_udp_refresh(), Some(vec![1]));
        assert_eq!(tunnel.take_udp_refresh(), None);
        assert!(!tunnel.note_answer(7, 7), "that came over the connection");
        assert!(tunnel.note_answer(6, 7));
        assert_eq!((tunnel.wanted_connection(), tunnel.is_open()), (None, false));
    }
}
