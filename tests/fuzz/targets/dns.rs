//! What anybody may send to the DNS port.

use std::sync::Arc;
use std::time::Duration;

use fyrd_agent::dns::{Transport, Zone, answer};
use fyrd_core::serf::{Member, MemberStatus, RawAddr};

/// A packet: an answer to it is one, names the question, and is no longer than its carrier allows.
pub fn dns(input: &[u8]) {
    let zone = Zone::new("fyrd", Duration::from_secs(1)).expect("a zone");
    let living: Vec<Arc<Member>> = (0..40).map(member).collect();
    for (transport, most) in [(Transport::Udp, 8192), (Transport::Tcp, 65_535)] {
        for living in [Some(&living[..]), Some(&living[..1]), None] {
            let Some(bytes) = answer(input, &zone, living, 1, transport) else {
                assert!(
                    input.len() < 12 || input[2] & 0x80 != 0,
                    "a question without an answer"
                );
                continue;
            };
            assert!((12..=most).contains(&bytes.len()), "{} bytes", bytes.len());
            assert_eq!(bytes[..2], input[..2], "the number of the question");
            assert_eq!(bytes[2] & 0x80, 0x80, "an answer is no question");
            assert_eq!(
                answer(&bytes, &zone, living, 1, transport),
                None,
                "and is not answered"
            );
        }
    }
}

fn member(number: u8) -> Arc<Member> {
    let tags = [("role", "web"), ("http", "80"), ("weight", "7")];
    Arc::new(Member {
        name: format!("web-{number}.a").into(),
        addr: match number % 2 {
            0 => RawAddr::V4([10, 0, 0, number]),
            _ => RawAddr::V16([number; 16]),
        },
        port: 7946,
        tags: tags.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        status: MemberStatus::Alive,
        protocol: [1, 5, 2],
        delegate: [2, 5, 4],
    })
}
