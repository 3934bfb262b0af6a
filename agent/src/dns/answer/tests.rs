//! Tests of DNS responses: records, their order, truncation, EDNS and invalid queries.

use std::time::Duration;

use simple_dns::Question;

use super::*;
use crate::dns::names::tests::member;

const CLUSTER: [&str; 4] = [
    "Big.Web,10.0.0.1,role=web,http=80",
    "b,2001:db8::2,role=web,http=8080,weight=3",
    "c,10.0.0.3,role=db",
    "d,10.0.0.1,role=web,http=81",
];

fn cluster(members: &[&str]) -> Vec<Arc<Member>> {
    members.iter().map(|text| member(text)).collect()
}

fn zone() -> Zone {
    Zone::new("fyrd", Duration::from_secs(7)).unwrap()
}

/// A query for a dotted name. `size` is the UDP payload size that the client advertises with EDNS.
fn question(name: &str, kind: QTYPE, size: Option<u16>) -> Vec<u8> {
    let mut packet = Packet::new_query(0);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let class = QCLASS::CLASS(CLASS::IN);
    packet
        .questions
        .push(Question::new(Name::new(name).unwrap(), kind, class, false));
    *packet.opt_mut() = size.map(|udp_packet_size| OPT {
        opt_codes: Vec::new(),
        udp_packet_size,
        version: 0,
        flags: 0,
    });
    packet.build_bytes_vec().unwrap()
}

fn ask(packet: &[u8], members: &[Arc<Member>], transport: Transport) -> Vec<u8> {
    answer(packet, &zone(), Some(members), 7, transport).unwrap()
}

/// Records as `OWNER DATA`, with semicolons between them.
fn format_records(records: &[ResourceRecord<'_>]) -> String {
    let show = |record: &ResourceRecord<'_>| {
        let data = match &record.rdata {
            RData::A(a) => std::net::Ipv4Addr::from(a.address).to_string(),
            RData::AAAA(a) => std::net::Ipv6Addr::from(a.address).to_string(),
            RData::SRV(srv) => format!("{} {} {} {}", srv.priority, srv.weight, srv.port, srv.target),
            RData::SOA(soa) => format!("SOA {}", soa.minimum),
            RData::NS(NS(name)) | RData::PTR(PTR(name)) => name.to_string(),
            other => format!("{other:?}"),
        };
        assert_eq!(record.ttl, 7);
        format!("{} {data}", record.name)
    };
    records.iter().map(show).collect::<Vec<_>>().join("; ")
}

#[test]
fn each_query_name_and_type_gets_the_expected_records_and_rcode() {
    let members = cluster(&CLUSTER);
    let web = "_http._tcp.web.role.fyrd";
    for (name, kind, code, answers) in [
        (
            "big.web.node.fyrd",
            TYPE::A,
            RCODE::NoError,
            "big.web.node.fyrd 10.0.0.1",
        ),
        (
            "BIG.web.Node.FYRD",
            TYPE::A,
            RCODE::NoError,
            "BIG.web.Node.FYRD 10.0.0.1",
        ),
        (
            "b.node.fyrd",
            TYPE::AAAA,
            RCODE::NoError,
            "b.node.fyrd 2001:db8::2",
        ),
        ("web.role.fyrd", TYPE::A, RCODE::NoError, "web.role.fyrd 10.0.0.1"),
        (
            "web.role.fyrd",
            TYPE::AAAA,
            RCODE::NoError,
            "web.role.fyrd 2001:db8::2",
        ),
        (
            "0a000005.addr.fyrd",
            TYPE::A,
            RCODE::NoError,
            "0a000005.addr.fyrd 10.0.0.5",
        ),
        ("fyrd", TYPE::SOA, RCODE::NoError, "fyrd SOA 7"),
        ("fyrd", TYPE::NS, RCODE::NoError, "fyrd 7f000001.addr.fyrd"),
        (
            "3.0.0.10.in-addr.arpa",
            TYPE::PTR,
            RCODE::NoError,
            "3.0.0.10.in-addr.arpa c.node.fyrd",
        ),
        ("4.0.0.10.in-addr.arpa", TYPE::PTR, RCODE::Refused, ""),
        ("b.node.fyrd", TYPE::A, RCODE::NoError, ""),
        ("b.node.fyrd", TYPE::MX, RCODE::NoError, ""),
        ("b.node.fyrd", TYPE::Unknown(65_534), RCODE::NoError, ""),
        ("web.node.fyrd", TYPE::A, RCODE::NoError, ""),
        (web, TYPE::A, RCODE::NoError, ""),
        ("x.node.fyrd", TYPE::A, RCODE::NameError, ""),
        ("fyrd.example.com", TYPE::A, RCODE::Refused, ""),
        ("com", TYPE::SOA, RCODE::Refused, ""),
    ] {
        let bytes = ask(&question(name, QTYPE::TYPE(kind), None), &members, Transport::Udp);
        let mut parsable = bytes.clone();
        // The library cannot parse a response whose question has an unknown type.
        let at = 12 + name.len() + 2;
        assert_eq!(parsable[at..at + 2], u16::from(kind).to_be_bytes(), "{name}");
        parsable[at..at + 2].copy_from_slice(&[0, 1]);
        let reply = Packet::parse(&parsable).unwrap();

        assert_eq!(
            (reply.rcode(), format_records(&reply.answers)),
            (code, answers.to_owned()),
            "{name} {kind:?}"
        );
        assert_eq!(reply.questions[0].qname.to_string(), name, "as it was asked");
        assert!(reply.has_flags(PacketFlag::RESPONSE | PacketFlag::RECURSION_DESIRED));
        let is_ours = code != RCODE::Refused;
        assert_eq!(
            reply.has_flags(PacketFlag::AUTHORITATIVE_ANSWER),
            is_ours,
            "{name}"
        );
        let authority = if is_ours && answers.is_empty() {
            "fyrd SOA 7"
        } else {
            ""
        };
        assert_eq!(format_records(&reply.name_servers), authority, "{name}");
    }
}

#[test]
fn same_site_hosts_come_first_in_round_robin_order() {
    let members = cluster(&[
        "a,10.0.0.1,role=web,http=80,dc=west",
        "b,10.0.0.2,role=web,http=80,dc=east",
        "c,10.0.0.3,role=web,http=80,dc=east",
        "d,10.0.0.4,role=web,http=80",
        "me,10.0.0.5,dc=east",
    ]);
    let asked = |zone: Zone, name: &str, kind| {
        let question = question(name, QTYPE::TYPE(kind), Some(1000));
        let mut seen = BTreeSet::new();
        for id in 0..6_u16 {
            let packet = [&id.to_be_bytes()[..], &question[2..]].concat();
            let bytes = answer(&packet, &zone, Some(&members), 7, Transport::Udp).unwrap();
            let reply = Packet::parse(&bytes).unwrap();
            let last = |record: &ResourceRecord<'_>| match &record.rdata {
                RData::A(a) => (a.address & 0xff).to_string(),
                RData::SRV(srv) => srv.priority.to_string(),
                other => panic!("{other:?}"),
            };
            seen.insert(reply.answers.iter().map(last).collect::<String>());
        }
        seen.into_iter().collect::<Vec<_>>().join(" ")
    };
    let near = || zone().at_site_of("me", "dc");

    assert_eq!(asked(near(), "web.role.fyrd", TYPE::A), "2314 3241");
    assert_eq!(asked(near().with_addresses(1), "web.role.fyrd", TYPE::A), "2 3");
    assert_eq!(asked(near(), "_http._tcp.web.role.fyrd", TYPE::SRV), "0011");
    assert_eq!(
        asked(
            zone().at_site_of("d", "dc"),
            "_http._tcp.web.role.fyrd",
            TYPE::SRV
        ),
        "0000"
    );
}

#[test]
fn srv_answers_include_addresses_as_additional_records() {
    let members = cluster(&CLUSTER);
    for kind in [QTYPE::TYPE(TYPE::SRV), QTYPE::ANY] {
        let packet = question("_HTTP._tcp.web.role.fyrd", kind, Some(4096));
        let bytes = ask(&packet, &members, Transport::Udp);
        let reply = Packet::parse(&bytes).unwrap();
        let ipv6 = "20010db8000000000000000000000002.addr.fyrd";
        assert_eq!(
            format_records(&reply.answers),
            format!(
                "_HTTP._tcp.web.role.fyrd 0 1 80 0a000001.addr.fyrd; _HTTP._tcp.web.role.fyrd 0 3 8080 {ipv6}; \
                 _HTTP._tcp.web.role.fyrd 0 1 81 0a000001.addr.fyrd"
            )
        );
        assert_eq!(
            format_records(&reply.additional_records),
            format!("0a000001.addr.fyrd 10.0.0.1; {ipv6} 2001:db8::2"),
            "each address once"
        );
    }
}

/// Members `m0000` and so on, which are web servers.
fn web_servers(count: u16) -> Vec<Arc<Member>> {
    let text = |number: u16| {
        let [high, low] = number.to_be_bytes();
        format!("m{number:04},10.0.{high}.{low},role=web,http=80")
    };
    (0..count).map(|number| member(&text(number))).collect()
}

#[test]
fn udp_and_tcp_responses_hold_the_documented_number_of_srv_records() {
    let cluster = web_servers(3000);
    for (size, transport, with_addresses, alone) in [
        (Some(8192), Transport::Udp, 120, 210),
        (None, Transport::Tcp, 950, 1700),
    ] {
        let packet = question("_http._tcp.web.role.fyrd", QTYPE::TYPE(TYPE::SRV), size);
        let count = |members: usize| {
            let bytes = ask(&packet, &cluster[..members], transport);
            let reply = Packet::parse(&bytes).unwrap();
            (reply.answers.len(), reply.additional_records.len())
        };
        assert_eq!(count(with_addresses), (with_addresses, with_addresses));
        assert_eq!(count(alone).0, alone);
    }
}

#[test]
fn truncation_drops_additional_records_before_answers() {
    let web = ("_http._tcp.web.role.fyrd", TYPE::SRV);
    for ((name, kind), members, size, transport, limit) in [
        (web, 20, Some(1232), Transport::Udp, 1232),
        (web, 200, Some(u16::MAX), Transport::Udp, 8192),
        (web, 1200, None, Transport::Tcp, 65_535),
        (web, 200, None, Transport::Udp, 512),
        (web, 200, Some(100), Transport::Udp, 512),
        (web, 2000, None, Transport::Tcp, 65_535),
        (("web.role.fyrd", TYPE::A), 200, Some(1232), Transport::Udp, 1232),
    ] {
        let cluster = web_servers(members);
        let packet = question(name, QTYPE::TYPE(kind), size);
        let mut kept = None;
        for id in [0_u16, 1, 77] {
            let packet = [&id.to_be_bytes()[..], &packet[2..]].concat();
            let bytes = ask(&packet, &cluster, transport);
            let reply = Packet::parse(&bytes).unwrap();

            let count = reply.answers.len();
            let additional = reply.additional_records.len();
            let is_whole = count == usize::from(members);
            assert!(
                (limit - 40..=limit).contains(&bytes.len()),
                "one more would fit: {}",
                bytes.len()
            );
            assert_eq!(reply.has_flags(PacketFlag::TRUNCATION), !is_whole);
            assert_eq!(reply.opt().is_some(), size.is_some());
            assert!(
                additional < count && (additional > 0) == is_whole,
                "{count} and {additional}"
            );
            let mut texts: Vec<String> = format_records(&reply.answers)
                .split("; ")
                .map(str::to_owned)
                .collect();
            texts.sort();
            let same = kept.get_or_insert_with(|| texts.clone());
            assert_eq!(*same, texts, "{name} {size:?}");
        }
    }
}

/// The OPT record of a response whose RCODE has these upper bits.
fn opt_record_bytes(status: u8) -> [u8; 11] {
    [0, 0, 41, 0x20, 0, status, 0, 0, 0, 0, 0]
}

#[test]
fn the_opt_record_comes_last() {
    let members = cluster(&CLUSTER);
    for name in ["_http._tcp.web.role.fyrd", "b.node.fyrd", "x.node.fyrd", "com"] {
        let packet = question(name, QTYPE::TYPE(TYPE::SRV), Some(4096));
        let bytes = ask(&packet, &members, Transport::Udp);
        assert!(bytes.ends_with(&opt_record_bytes(0)), "{name}: {bytes:?}");
    }
}

#[test]
fn an_unknown_edns_version_gets_badvers() {
    let members = cluster(&CLUSTER);
    let mut packet = question("b.node.fyrd", QTYPE::TYPE(TYPE::AAAA), Some(4096));
    let version = packet.len() - 5;
    packet[version] = 1;

    let bytes = ask(&packet, &members, Transport::Udp);
    assert!(bytes.ends_with(&opt_record_bytes(1)), "BADVERS: {bytes:?}");
    assert_eq!(bytes[3] & 0xf, 0);
    assert_eq!(bytes[6..12], [0, 0, 0, 0, 0, 1], "no other record");

    // The options may stand after another record, here an address.
    packet[version] = 0;
    packet[11] = 2;
    let other = [1, b'x', 0, 0, 1, 0, 1, 0, 9, 0, 0, 0, 4, 10, 0, 0, 1];
    let at = packet.len() - 11;
    packet.splice(at..at, other);
    assert!(ask(&packet, &members, Transport::Udp).ends_with(&opt_record_bytes(0)));
    packet[version + other.len()] = 1;
    assert!(ask(&packet, &members, Transport::Udp).ends_with(&opt_record_bytes(1)));
}

#[test]
fn answers_respect_the_zones_address_limit() {
    let members = web_servers(5);
    let addresses = |max_records: usize, id: u8| {
        let packet = question("web.role.fyrd", QTYPE::TYPE(TYPE::A), None);
        let packet = [&[0, id][..], &packet[2..]].concat();
        let zone = zone().with_addresses(max_records);
        let bytes = answer(&packet, &zone, Some(&members), 7, Transport::Udp).unwrap();
        let reply = Packet::parse(&bytes).unwrap();
        assert!(!reply.has_flags(PacketFlag::TRUNCATION));
        reply
            .answers
            .iter()
            .map(|record| format_records(std::slice::from_ref(record)))
            .collect::<BTreeSet<_>>()
    };

    for (max_records, count) in [(0, 5), (1, 1), (2, 2), (9, 5)] {
        assert_eq!(addresses(max_records, 3).len(), count);
        let all: BTreeSet<String> = (0..5).flat_map(|id| addresses(max_records, id)).collect();
        assert_eq!(all.len(), 5, "every host has its turn");
    }
}

#[test]
fn the_first_address_rotates_with_the_query_id() {
    let members = web_servers(3);
    let packet = question("web.role.fyrd", QTYPE::TYPE(TYPE::A), None);
    let first = |id: u8| {
        let packet = [&[0, id][..], &packet[2..]].concat();
        let bytes = ask(&packet, &members, Transport::Udp);
        format_records(&Packet::parse(&bytes).unwrap().answers[..1])
    };

    let firsts: BTreeSet<String> = (0..3).map(first).collect();
    assert_eq!(firsts.len(), 3);
}

#[test]
fn invalid_queries_get_an_error_or_no_response() {
    let members = cluster(&CLUSTER);
    let good = question("b.node.fyrd", QTYPE::TYPE(TYPE::A), Some(4096));
    let code = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut packet = good.clone();
        change(&mut packet);
        let bytes = answer(&packet, &zone(), Some(&members), 7, Transport::Udp)?;
        assert_eq!(bytes[..2], packet[..2], "the number is that of the question");
        assert_eq!(
            bytes[2] & 0xf8,
            0x80 | packet[2] & 0x78,
            "the kind of request is copied"
        );
        Some(bytes[3] & 0xf)
    };
    let ok = Some(0);
    let malformed = Some(1);
    let unknown_kind = Some(4);
    let refused = Some(5);

    assert_eq!(code(&|_| {}), ok);
    assert_eq!(code(&|packet| packet[2] |= 0x80), None, "no answer is answered");
    assert_eq!(code(&|packet| packet.truncate(11)), None);
    assert_eq!(code(&|packet| packet.truncate(12)), malformed);
    assert_eq!(code(&|packet| packet.truncate(20)), malformed);
    assert_eq!(code(&|packet| packet[5] = 0), malformed, "no question");
    assert_eq!(code(&|packet| packet[5] = 2), malformed, "two questions");
    assert_eq!(code(&|packet| packet[7] = 1), malformed, "an answer");
    assert_eq!(code(&|packet| packet[10] = 255), malformed, "65,281 records");
    assert_eq!(code(&|packet| packet[12] = 0xc0), malformed, "a pointer");
    assert_eq!(
        code(&|packet| packet[2] |= 4 << 3),
        unknown_kind,
        "a notification"
    );
    assert_eq!(code(&|packet| packet[2] |= 6 << 3), unknown_kind);
    assert_eq!(code(&|packet| packet[3] |= 0x40), ok, "a bit without a meaning");
    assert_eq!(code(&|packet| packet[28] = 3), refused, "another class");
    assert_eq!(code(&|packet| packet[26] = 252), refused, "a transfer");
    let wants_signatures = good.len() - 4;
    assert_eq!(code(&|packet| packet[wants_signatures] = 0x80), ok);
}

#[test]
fn queries_in_the_zone_get_servfail_while_the_member_list_is_unknown() {
    for (name, code) in [
        ("b.node.fyrd", RCODE::ServerFailure),
        ("example.com", RCODE::Refused),
    ] {
        let packet = question(name, QTYPE::TYPE(TYPE::A), None);
        let bytes = answer(&packet, &zone(), None, 7, Transport::Udp).unwrap();
        assert_eq!(Packet::parse(&bytes).unwrap().rcode(), code, "{name}");
    }
}
