//! An agent reports when it is short of CPU time.

use std::net::UdpSocket;
use std::time::Duration;

use crate::support::{Agent, AgentBuilder, Kind, http, until};

/// An alive message about a member at this port of 127.0.0.1.
fn alive_message(number: u8, port: u16) -> Vec<u8> {
    let start: &[u8] =
        b"\x04\x85\xabIncarnation\x01\xa4Addr\xa4\x7f\0\0\x01\xa3Vsn\xa6\x01\x05\x02\x02\x05\x05\xa4Port\xcd";
    let name = format!("m{number:03}");
    [start, &port.to_be_bytes()[..], b"\xa4Node\xa4", name.as_bytes()].concat()
}

/// Whether `info` and the gauge show an overload.
fn overload_indicators(agent: &Agent) -> (bool, bool) {
    let metrics = http::get(agent, "/metrics").body;
    let gauge = metrics
        .lines()
        .find_map(|line| line.strip_prefix("fyrd_overloaded "));
    (
        agent.info().contains_key("overload"),
        gauge.expect("the gauge") == "1.0",
    )
}

#[test]
fn info_and_a_gauge_show_an_overload() {
    let agent = AgentBuilder::new(Kind::Fyrd, "slow").arg(http::FLAG).start();
    assert_eq!(overload_indicators(&agent), (false, false));

    let members = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let port = members.local_addr().expect("its address").port();
    until("it has 100 members", || {
        for number in 0..100 {
            members
                .send_to(&alive_message(number, port), agent.address())
                .expect("a datagram");
        }
        agent.members().is_ok_and(|members| members.len() > 100)
    });

    until("the overload is shown", || {
        agent.signal("STOP");
        // The pause is the fault under test.
        std::thread::sleep(Duration::from_millis(400));
        agent.signal("CONT");
        overload_indicators(&agent) == (true, true)
    });
}
