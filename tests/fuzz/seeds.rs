//! Well-formed inputs for the targets of the messages and files that only Fyrd has.

use fyrd_core::wire::guest::{DialBack, GuestMessage, Parcel, Visit, Welcome, put_source};
use fyrd_core::wire::{Message, Ping};
use fyrd_keys::{HostKey, Key};

use crate::targets::{encoded, member_list};

const NEW_KEY: &str = "EBESExQVFhcYGRobHB0eHw==";

/// One step of a target whose input is a list of steps.
pub fn step(opcode: u8, content: &[u8]) -> Vec<u8> {
    [&[opcode][..], &(content.len() as u16).to_be_bytes(), content].concat()
}

fn ping() -> Vec<u8> {
    encoded(|out| {
        Ping {
            node: "guest",
            ..Ping::default()
        }
        .encode(out)
    })
}

fn messages() -> [Vec<u8>; 6] {
    let addr = &[10, 0, 0, 3];
    [
        GuestMessage::Visit(Visit {
            node: "guest",
            id: 1,
            port: 17_946,
            ..Visit::default()
        }),
        GuestMessage::Visit(Visit {
            node: "other",
            closed_udp: true,
            ..Visit::default()
        }),
        GuestMessage::Welcome(Welcome {
            addr,
            outer: addr,
            port: 1,
            ends: true,
            ..Welcome::default()
        }),
        GuestMessage::Parcel(Parcel::default()),
        GuestMessage::Parcel(Parcel {
            id: 1,
            addr,
            port: 7946,
            message: &ping(),
        }),
        GuestMessage::DialBack(DialBack {
            id: 1,
            addr,
            port: 7946,
            reached: false,
        }),
    ]
    .map(|message| encoded(|out| message.encode(out)))
}

/// Each message by datagram and by stream, to each end, and a ping to the guest's port.
pub fn gateway() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for message in messages() {
        seeds.extend([0, 2, 8, 10, 16].map(|opcode| [step(opcode, &message), step(6, &[1])].concat()));
    }
    seeds.extend([3, 11].map(|opcode| step(opcode, &ping())));
    seeds.push([step(7, b""), step(6, b"").repeat(40)].concat());
    seeds
}

/// Frames with and without an address, in the guest's tunnel and in a stranger's.
pub fn tunnel() -> Vec<Vec<u8>> {
    let user = |message: Vec<u8>| encoded(|out| Message::User(&message).encode(out));
    let addressed = |host, port| {
        [
            encoded(|out| put_source(([10, 0, 0, host], port).into(), out)),
            ping(),
        ]
        .concat()
    };
    let others = [ping(), addressed(1, 7946), addressed(3, 53), Vec::new()];
    let mut seeds = vec![
        step(21, b"\xff\xff"),
        [step(7, b""), step(6, &[60]).repeat(4)].concat(),
    ];
    for packet in messages().map(user).into_iter().chain(others) {
        let frame = [&(packet.len() as u16).to_be_bytes()[..], &packet].concat();
        seeds.extend([4, 12, 21].map(|opcode| step(opcode, &frame.repeat(2))));
    }
    seeds
}

fn host_id() -> String {
    let directory = tempfile::tempdir().expect("a directory");
    let key = HostKey::open(&directory.path().join("keyring"));
    key.expect("a host key").id().to_string()
}

fn bytes<const N: usize>(texts: [&str; N]) -> Vec<Vec<u8>> {
    texts.map(|text| text.as_bytes().to_vec()).into()
}

pub fn report() -> Vec<Vec<u8>> {
    bytes([
        &format!(
            "version=0.1.0 health=0 uptime=5 config=0badf00d keys=kept host={}",
            host_id()
        ),
        "version=0.1.0 coordinate=10,-3,1,2,3,4,5,6,7,8",
        "health=-1 uptime=18446744073709551616 coordinate=,, later=word",
        "host=x25519: host= = ==",
        "",
    ])
}

pub fn rotation() -> Vec<Vec<u8>> {
    let install = step(1, NEW_KEY.as_bytes());
    vec![
        [install.clone(), step(2, b""), step(3, b"")].concat(),
        [install.clone(), step(3, b"")].concat(),
        [
            install.clone(),
            step(0, b"rotate!0123456789abcdef and no valid order"),
        ]
        .concat(),
        [install, step(0, b"rotate!short")].concat(),
        [
            step(0, b"rotate?"),
            step(0, &[&b"rotate="[..], &[7; 80]].concat()),
        ]
        .concat(),
        step(1, b"no key"),
    ]
}

pub fn token() -> Vec<Vec<u8>> {
    let replaced = Key::parse("AAECAwQFBgcICQoLDA0ODw==")
        .expect("a key")
        .fingerprint();
    bytes([
        &format!("\x02{NEW_KEY} 10.0.0.2:7946 {replaced}"),
        &format!("\x02{NEW_KEY} 10.0.0.2:7946 another"),
        "\x01leader\0self\0a message that is long enough for the head of a sealed one, but is none",
        "\x01stranger\0self\0",
        "\x01leader\0other\0",
        "\0> -----BEGIN FYRD\n> KEY-----\n> AAAAAA\n> -----END FYRD KEY-----",
    ])
}

pub fn known_hosts() -> Vec<Vec<u8>> {
    let id = host_id();
    bytes([
        &format!("# a comment\n2026-03-01 {id} web-1\n2026-03-02 {id} a name with spaces\n"),
        &format!("2026-03-01 {id} twice\r\n2026-03-02\t{id}\ttwice\r\n"),
        &format!("\u{feff}2026-03-01 {id} after a byte order mark"),
        &format!("yesterday {id} web-1\n2026-03-01 x25519:short web-2\n"),
        "\0\0\0\0",
    ])
}

/// Requests, replies with each verdict, a follow-up, and a full list. The target's node has 17 ranges.
pub fn ranges() -> Vec<Vec<u8>> {
    let request = |more: &[u8]| [b"\x83\xa7Digests\xac", &[7; 12][..], b"\xa6Events\x01", more].concat();
    let reply = |verdict| [&b"\x82\xa5Floor\x01\xa8Verdicts\xb1"[..], &[verdict; 17]].concat();
    let fields = [
        request(b"\xa3Own\x02"),
        request(b"\xa8ReadOnly\xc3"),
        reply(0),
        reply(1),
        reply(2),
        b"\x81\xa4Last\xc3".to_vec(),
        Vec::new(),
    ];
    fields.iter().map(|field| member_list(15..17, field)).collect()
}

/// Equal events with each kind of origin, which the target `node` gets before and after its first peer.
pub fn stamped_events() -> Vec<Vec<u8>> {
    let join = step(2, &member_list(0..2, &[]));
    let event = |ltime, (sender, stamp)| step(0x81, &[ltime, sender, stamp]);
    let origins = [(0, 0), (0, 200), (1, 0), (1, 128), (2, 255), (3, 1)];
    let events = |ltime| origins.map(|origin| event(ltime, origin)).concat();
    vec![
        [events(1), join.clone(), events(2)].concat(),
        [
            join,
            events(3),
            step(7, b"\x03own"),
            step(4, &[255, 255]),
            events(2),
        ]
        .concat(),
    ]
}
