//! How a guest handles each answer of one gateway: challenges, late answers, refusals and blocked ports.
//!
//! A port check is a packet or connection from the guest to its own port.
//!
//! See [`crate::swim::path`] for the terms.

use std::time::Duration;

use crate::swim::failure::Cause;
use crate::swim::path::allocation::{Allocation, GuestIdentity};
use crate::swim::test_node::*;
use crate::swim::timers::Timer;
use crate::wire::ext::{GuestMessage, Visit, Welcome};

/// An allocation at the gateway 10.0.0.2, and the last refresh that it has sent.
struct Guest {
    node: TestNode,
    allocation: Allocation,
    last: Visit<'static>,
}

const PORT: Welcome<'static> = Welcome {
    addr: &[10, 0, 0, 2],
    ends: false,
    number: 0,
    outer: &[192, 0, 2, 1],
    pass: 0,
    port: 100,
    refusal: "",
};
const NO_PORT_YET: Welcome<'static> = Welcome { port: 0, ..PORT };
const CHALLENGE: Welcome<'static> = Welcome {
    pass: 9,
    ..NO_PORT_YET
};

impl Guest {
    fn new() -> Guest {
        let mut node = TestNode::new(&[]);
        let allocation = node.with(|_, cx| Allocation::new(cx, addr(2)));
        Guest {
            node,
            allocation,
            last: Visit::default(),
        }
    }

    fn with_open_port() -> Guest {
        let mut guest = Guest::new();
        guest.refresh();
        guest.answer(PORT, 0);
        guest.refresh();
        guest.answer(PORT, 0);
        guest.return_port_check(0);
        assert!(guest.allocation.is_ready());
        guest
    }

    /// Sends a refresh, and returns what else was sent with it.
    fn refresh(&mut self) -> String {
        let identity = GuestIdentity {
            process_id: 1,
            port: None,
        };
        self.node.with(|_, cx| self.allocation.refresh(cx, identity));

        let mut extras = Vec::new();
        for (to, plain) in self.node.take_datagrams() {
            match guest_datagram(&plain) {
                Some(GuestMessage::Visit(refresh)) if to == addr(2) => {
                    self.last = Visit { node: "", ..refresh }
                }
                Some(_) => extras.push("UDP check"),
                None => extras.push("ping"),
            }
        }
        extras.extend(self.node.take_dials().iter().map(|_| "TCP check"));
        extras.extend(self.allocation.take_udp_refresh().map(|_| "UDP copy"));
        extras.join(", ")
    }

    /// Answers the refresh that is `age` refreshes old. Returns true if the guest wants to refresh at once.
    fn answer(&mut self, welcome: Welcome<'_>, age: u32) -> bool {
        let number = self.last.number.wrapping_sub(age);
        let welcome = Welcome { number, ..welcome };
        self.node
            .with(|_, cx| self.allocation.handle_refresh_reply(cx, &welcome))
    }

    fn return_port_check(&mut self, age: u32) {
        let number = self.last.number.wrapping_sub(age);
        let check = Visit { number, ..self.last };
        self.node
            .with(|_, cx| self.allocation.handle_returned_port_check(cx, &check));
    }

    /// The time until the next retry, as a multiple of the shortest interval.
    fn backoff(&self) -> u64 {
        let retry = self.allocation.next_retry(Duration::from_secs(1), Duration::MAX);
        retry.since(self.allocation.last_refresh_at()).as_secs()
    }
}

#[test]
fn a_guest_answers_only_two_consecutive_cookie_challenges_immediately() {
    let mut guest = Guest::new();
    struct Case {
        answer: Welcome<'static>,
        retries_at_once: bool,
        is_unanswered: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { answer: CHALLENGE, retries_at_once: true, is_unanswered: false },
        Case { answer: CHALLENGE, retries_at_once: true, is_unanswered: false },
        Case { answer: CHALLENGE, retries_at_once: false, is_unanswered: true },
        Case { answer: PORT, retries_at_once: true, is_unanswered: false },
        Case { answer: NO_PORT_YET, retries_at_once: false, is_unanswered: true },
        Case { answer: CHALLENGE, retries_at_once: true, is_unanswered: false },
    ];

    for case in cases {
        guest.refresh();
        assert_eq!(guest.answer(case.answer, 0), case.retries_at_once);
        assert_eq!(guest.allocation.has_unanswered_refresh(), case.is_unanswered);
    }

    guest.refresh();
    assert_eq!((guest.last.pass, guest.last.port), (9, 100));
}

/// A timely answer resets the interval once the port is open.
#[test]
fn late_gateway_answers_lengthen_the_retry_interval() {
    let mut guest = Guest::new();
    struct Case {
        age: u32,
        is_unanswered: bool,
        backoff: u64,
    }
    #[rustfmt::skip]
    let cases = [
        Case { age: 8, is_unanswered: true, backoff: 1 },
        Case { age: 7, is_unanswered: false, backoff: 2 },
        Case { age: 1, is_unanswered: false, backoff: 4 },
        Case { age: 1, is_unanswered: false, backoff: 8 },
        Case { age: 1, is_unanswered: false, backoff: 8 },
    ];

    for case in cases {
        guest.refresh();
        assert!(!guest.answer(PORT, case.age));
        assert_eq!(
            (guest.allocation.has_unanswered_refresh(), guest.backoff()),
            (case.is_unanswered, case.backoff)
        );
    }

    guest.answer(PORT, 0);
    guest.answer(PORT, 0);
    assert_eq!(guest.backoff(), 8);

    guest.return_port_check(0);
    guest.answer(PORT, 0);
    assert_eq!(guest.backoff(), 1);
}

#[test]
fn a_port_counts_as_open_only_after_it_relays_a_recent_check() {
    let mut guest = Guest::new();
    guest.refresh();
    guest.return_port_check(0);
    assert!(!guest.allocation.is_answering());

    guest.answer(PORT, 0);
    guest.return_port_check(8);
    assert_eq!(guest.allocation.verified_port(), None);
    assert!(!guest.allocation.is_ready() && !guest.allocation.is_answering());

    guest.return_port_check(7);
    assert_eq!(guest.allocation.verified_port().map(|(_, port)| port), Some(100));

    assert!(guest.answer(Welcome { port: 101, ..PORT }, 0));
    assert_eq!(guest.allocation.verified_port(), None);
    assert_eq!(guest.refresh(), "UDP check, TCP check");
}

#[test]
fn a_gateway_is_unusable_after_six_unanswered_refreshes() {
    let mut guest = Guest::with_open_port();
    for unanswered in 1..=6 {
        assert_eq!(guest.refresh(), if unanswered == 1 { "" } else { "ping" });
        assert!(!guest.allocation.is_ready());
        assert_eq!(guest.allocation.is_answering(), unanswered == 1);
        assert_eq!(guest.allocation.is_unusable(), unanswered == 6);
    }
}

#[test]
fn a_gateway_that_refuses_or_shuts_down_is_unusable() {
    let mut guest = Guest::with_open_port();
    guest.answer(Welcome { ends: true, ..PORT }, 0);
    assert!(guest.allocation.is_unusable() && !guest.allocation.is_ready());

    let mut guest = Guest::new();
    guest.refresh();
    let refusal = Welcome {
        refusal: "full",
        ..NO_PORT_YET
    };
    assert!(!guest.answer(refusal, 0));
    assert!(guest.allocation.is_unusable());
    assert_eq!(guest.backoff(), 2);
}

#[test]
fn the_backoff_after_refusals_ends_with_any_other_answer() {
    let refusal = Welcome {
        refusal: "full",
        ..NO_PORT_YET
    };
    let mut guest = Guest::new();
    let mut pause_ms_after = |answer| {
        guest.refresh();
        guest.answer(answer, 0);
        let retry = guest
            .allocation
            .next_retry(Duration::from_millis(250), Duration::MAX);
        retry.since(guest.allocation.last_refresh_at()).as_millis()
    };

    let pauses = [refusal; 9].map(&mut pause_ms_after);
    assert_eq!(pauses, [500, 500, 500, 500, 500, 500, 1000, 2000, 2000]);
    // A guest whose name is in use gets a challenge before each refusal, so only a port resets the count.
    let pauses = [CHALLENGE, refusal, PORT, refusal].map(&mut pause_ms_after);
    assert_eq!(pauses, [250, 2000, 250, 500]);
}

#[test]
fn a_port_whose_udp_checks_fail_six_times_is_reported_to_the_gateway() {
    let mut guest = Guest::new();
    guest.refresh();
    for check in 1..=7 {
        guest.answer(PORT, 0);
        assert_eq!(
            guest.refresh(),
            if check == 1 {
                "UDP check, TCP check"
            } else {
                "UDP check"
            }
        );
        guest
            .allocation
            .note_tcp_check_result(socket("10.0.0.2:100"), None);
        assert_eq!(guest.allocation.is_unusable(), check >= 6);
        assert_eq!(guest.last.closed_udp, check == 7);
    }
}

#[test]
fn a_guest_reports_a_blocked_tcp_port_until_a_recheck_succeeds() {
    let mut guest = Guest::with_open_port();
    struct Case<'a> {
        port_and_error: Option<(&'a str, Option<&'a str>)>,
        also_sends: &'a str,
        is_reported: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { port_and_error: Some(("10.0.0.2:101", Some("refused"))), also_sends: "", is_reported: false },
        Case { port_and_error: Some(("10.0.0.2:100", Some("refused"))), also_sends: "TCP check", is_reported: true },
        Case { port_and_error: None, also_sends: "", is_reported: true },
        Case { port_and_error: Some(("10.0.0.2:100", None)), also_sends: "", is_reported: false },
    ];

    for case in cases {
        if let Some((port, error)) = case.port_and_error {
            guest.allocation.note_tcp_check_result(socket(port), error);
        }
        assert_eq!(guest.refresh(), case.also_sends);
        assert_eq!(guest.last.closed_tcp, case.is_reported);
        guest.answer(PORT, 0);
    }
}

/// Also, a relayed port check of another guest does not make this guest's port count as open.
#[test]
fn a_guest_reports_a_failed_tcp_port_check_in_its_next_refresh() {
    let mut node = TestNode::new(&[]);
    node.with(|swim, cx| swim.address_mut().use_gateway(cx, Some(addr(2))));
    let last_refresh = |node: &mut TestNode| {
        let (_, plain) = node.take_datagrams().remove(0);
        match guest_datagram(&plain) {
            Some(GuestMessage::Visit(refresh)) => Visit {
                node: "me",
                ..refresh
            },
            other => panic!("{other:?}"),
        }
    };

    let number = last_refresh(&mut node).number;
    node.receive_guest_message(addr(2), &GuestMessage::Welcome(Welcome { number, ..PORT }));
    let refresh = last_refresh(&mut node);

    let foreign = Visit {
        id: refresh.id ^ 1,
        ..refresh
    };
    node.receive_guest_message(addr(2), &GuestMessage::Visit(foreign));
    assert_eq!(node.swim.address_mut().take_new_address(), None);

    let check = node.take_dial("port check");
    node.fail(&check, Cause::Refused);
    assert!(node.env.shared.timers.get(Timer::Refresh).is_some());
    node.wait_ms(250);
    assert!(last_refresh(&mut node).closed_tcp);
}

#[test]
fn a_tunnelled_guest_sends_udp_copies_only_of_periodic_refreshes() {
    let mut guest = Guest::with_open_port();
    guest.allocation.note_tunnel(true);
    assert_eq!(guest.refresh(), "ping");

    guest.answer(PORT, 0);
    assert_eq!(guest.refresh(), "UDP copy");

    guest.answer(CHALLENGE, 0);
    assert_eq!(guest.refresh(), "");

    guest.answer(Welcome { port: 101, ..PORT }, 0);
    assert_eq!(guest.refresh(), "UDP check, TCP check");
    guest.answer(Welcome { port: 101, ..PORT }, 0);
    guest.return_port_check(0);
    assert_eq!(guest.refresh(), "UDP copy");

    // The UDP copy has the highest bit of its number flipped. The gateway sees it from a new address, and so
    // answers with a challenge.
    assert!(guest.answer(
        Welcome {
            pass: 5,
            ..NO_PORT_YET
        },
        1 << 31
    ));
    assert_eq!(guest.refresh(), "");
    assert_eq!(guest.last.pass, 5);
    assert!(!guest.allocation.tunnel().is_open());
}

/// The pings may resume after a reply to a refresh, or when the tunnel fails.
#[test]
fn a_guest_stops_pinging_a_gateway_that_has_acked() {
    let mut guest = Guest::with_open_port();
    guest.refresh();
    guest.allocation.note_ack();
    assert_eq!([(); 8].map(|()| guest.refresh()), [""; 8]);
    assert_eq!(guest.allocation.tunnel().wanted_connection(), None);
    guest.answer(PORT, 0);
    assert_eq!([(); 2].map(|()| guest.refresh()), ["", "ping"]);

    guest.allocation.note_ack();
    guest.allocation.note_tunnel(false);
    assert_eq!(guest.refresh(), "ping");

    // A tunnel that stays silent after the ack may be half-open.
    guest.allocation.note_tunnel(true);
    guest.allocation.note_ack();
    assert_eq!([(); 4].map(|()| guest.refresh()), ["", "", "", "ping"]);
}
