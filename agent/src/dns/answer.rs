//! Turns a DNS query into its response (RFC 1035; SRV records: RFC 2782), without I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use simple_dns::rdata::{NS, OPT, PTR, RData, SOA, SRV};
use simple_dns::{
    CLASS, Label, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, ResourceRecord, TYPE,
};

use super::names::{self, Meaning, Service, find};
use super::reverse;
use super::zone::Zone;
use fyrd_core::serf::Member;

/// The maximum size of an answer in a datagram, even if the client accepts more. A datagram of 8 KiB passes networks in
/// few pieces, and holds the addresses of 120 web servers.
const DNS_DATAGRAM_MAX: u16 = 8192;

/// The maximum number of records after a question. Clients send a record with their EDNS options, and perhaps
/// a signature.
const DNS_RECORDS_MAX: u8 = 4;

/// The maximum size of an answer to a client that does not state a size (RFC 1035, 4.2.1).
const PLAIN_DATAGRAM: u16 = 512;

/// The status BADVERS (RFC 6891, 9) in the record with the options.
const BAD_VERSION: u32 = 1 << 24;

/// Bytes of the header.
const HEADER: usize = 12;

/// Bytes of the shortest record, an IPv4 address.
const RECORD: usize = 16;

/// The transport of a packet, which limits its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carrier {
    /// A datagram. The client states the maximum size of its answer.
    Udp,
    /// A TCP stream.
    Tcp,
}

/// Answers a packet from the live members, which must be sorted by name. Pass `None` as `living` while the members are
/// unknown. Responses and packets without a header get no answer.
pub fn answer(
    packet: &[u8],
    zone: &Zone,
    living: Option<&[Arc<Member>]>,
    ttl: u32,
    carrier: Carrier,
) -> Option<Vec<u8>> {
    let (header, _) = packet.split_first_chunk::<HEADER>()?;
    if header[2] & 0x80 != 0 {
        return None;
    }
    let mut readable = packet.to_vec();
    let asked = asked_type(&mut readable);
    let read = asked.and_then(|(kind, end)| Some((kind, end, Packet::parse(&readable).ok()?)));
    let Some((kind, end, asked)) = read else {
        let is_question = opcode(header[2]) == 0;
        let code = if is_question {
            RCODE::FormatError
        } else {
            RCODE::NotImplemented
        };
        return refusal(u16::from_be_bytes([header[0], header[1]]), header[2], code);
    };
    let question = asked.questions.first()?;
    let mut reply = Reply {
        packet: Packet::new_reply(asked.id()),
        limit: usize::from(u16::MAX),
        options: asked.opt().map(|_| options(0)),
    };
    let name = question.qname.clone();
    reply.packet.questions.push(Question::new(
        name,
        kind,
        question.qclass,
        question.unicast_response,
    ));
    if asked.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.packet.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    if carrier == Carrier::Udp {
        let accepted = asked.opt().map_or(PLAIN_DATAGRAM, |opt| opt.udp_packet_size);
        reply.limit = usize::from(accepted.clamp(PLAIN_DATAGRAM, DNS_DATAGRAM_MAX));
    }
    if edns_version(packet, end).is_some_and(|version| version > 0) {
        reply.options = Some(options(BAD_VERSION));
        return reply.bytes();
    }
    let is_transfer = matches!(kind, QTYPE::AXFR | QTYPE::IXFR);
    let (QCLASS::CLASS(CLASS::IN) | QCLASS::ANY, false) = (question.qclass, is_transfer) else {
        return reply.fail(RCODE::Refused);
    };
    let labels = zone.relative(&question.qname);
    let meaning = match (&labels, living) {
        (Some(labels), Some(living)) => find(labels, living, zone.share()),
        (Some(_), None) => return reply.fail(RCODE::ServerFailure),
        (None, _) => match reverse::find(&question.qname, living.unwrap_or_default()) {
            Meaning::Nothing => return reply.fail(RCODE::Refused),
            meaning => meaning,
        },
    };
    reply.packet.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    if meaning == Meaning::Nothing {
        *reply.packet.rcode_mut() = RCODE::NameError;
    }
    let records = Records {
        owner: &question.qname,
        zone,
        ttl,
        most: reply.limit / RECORD + 1,
        draw: usize::from(asked.id()),
        near: zone.near(living.unwrap_or_default()),
    };
    let found = match meaning {
        Meaning::Hosts(ips) => records.hosts(&ips, kind),
        Meaning::Services(services) => records.services(&services, kind),
        Meaning::Members(names) => records.members(&names, kind),
        Meaning::Empty if labels.as_ref().is_some_and(Vec::is_empty) => records.top(kind),
        Meaning::Empty | Meaning::Nothing => Found::default(),
    };
    if found.answers.is_empty() && labels.is_some() {
        reply.packet.name_servers.push(records.authority());
    }
    reply.with(&found)
}

/// Returns the record type that a question asks for, and the offset at which the question ends.
///
/// In the packet, this function replaces the type by a common type, because the library refuses packets with
/// a type that it does not know. For the same reason, it clears the header bits without a meaning.
///
/// Packets with records that a question does not have are refused before the library allocates memory for the
/// announced records.
fn asked_type(packet: &mut [u8]) -> Option<(QTYPE, usize)> {
    let (header, rest) = packet.split_first_chunk_mut::<HEADER>()?;
    let [_, _, high, low, 0, 1, 0, 0, 0, 0, 0, additional] = header else {
        return None;
    };
    if opcode(*high) != 0 || *additional > DNS_RECORDS_MAX {
        return None;
    }
    *low &= !0x40;
    let mut at = 0;
    while let length @ 1.. = *rest.get(at)? {
        // A pointer in the first name could only lead into the header.
        if length & 0xc0 != 0 {
            return None;
        }
        at += 1 + usize::from(length);
    }
    let place: &mut [u8; 2] = rest.get_mut(at + 1..at + 3)?.try_into().ok()?;
    let number = u16::from_be_bytes(std::mem::replace(place, u16::from(TYPE::A).to_be_bytes()));
    let kind = QTYPE::try_from(number).unwrap_or(QTYPE::TYPE(TYPE::Unknown(number)));
    Some((kind, HEADER + at + 5))
}

/// The EDNS version in the records after a question, which begin at `at`. The library reads the version from
/// the wrong byte, which holds the DNSSEC bit.
fn edns_version(packet: &[u8], mut at: usize) -> Option<u8> {
    loop {
        while let length @ 1..0xc0 = *packet.get(at)? {
            at += 1 + usize::from(length);
        }
        // A name ends with a zero, or with a pointer of two bytes.
        at += if packet[at] == 0 { 1 } else { 2 };
        let record = packet.get(at..)?.first_chunk::<10>()?;
        if u16::from_be_bytes([record[0], record[1]]) == u16::from(TYPE::OPT) {
            return Some(record[5]);
        }
        at += record.len() + usize::from(u16::from_be_bytes([record[8], record[9]]));
    }
}

/// The record with the EDNS options of an answer. `ttl` holds the upper bits of the answer's status, and the version 0.
fn options(ttl: u32) -> ResourceRecord<'static> {
    let options = OPT {
        opt_codes: Vec::new(),
        udp_packet_size: DNS_DATAGRAM_MAX,
        version: 0,
    };
    ResourceRecord::new(Name::new_with_labels(&[]), CLASS::IN, ttl, RData::OPT(options))
}

/// The kind of a request, from the third byte of the header; 0 is a question.
fn opcode(flags: u8) -> u8 {
    flags >> 3 & 0xf
}

fn asks_for(kind: QTYPE, own: TYPE) -> bool {
    kind == QTYPE::ANY || kind == QTYPE::TYPE(own)
}

/// The answer to an unreadable question: a bare header.
fn refusal(id: u16, flags: u8, code: RCODE) -> Option<Vec<u8>> {
    let mut packet = Packet::new_reply(id);
    *packet.rcode_mut() = code;
    let mut bytes = packet.build_bytes_vec().ok()?;
    // The kind of request is copied, even if it is unknown.
    bytes[2] |= flags & 0x79;
    Some(bytes)
}

/// The records that answer a question.
#[derive(Debug, Default)]
struct Found<'a> {
    answers: Vec<ResourceRecord<'a>>,
    /// The number of answers about hosts of the same site, which come first.
    near: usize,
    /// The addresses of the hosts that the answers name. They save the client another question.
    beside: Vec<ResourceRecord<'a>>,
}

/// Makes the records that answer a question for the name `owner`.
struct Records<'a> {
    owner: &'a Name<'a>,
    zone: &'a Zone,
    ttl: u32,
    /// The number of records that is certain to fill the answer. No further records are made.
    most: usize,
    /// A random number, which selects the first host if the zone limits the hosts of an answer.
    draw: usize,
    /// The addresses of the hosts at the same site.
    near: BTreeSet<IpAddr>,
}

/// Brings another entry to the front of a list for each random number `draw`. The first `near` entries stay before the
/// others.
fn rotate<T>(list: &mut [T], near: usize, draw: usize) {
    let (near, far) = list.split_at_mut(near.min(list.len()));
    for part in [near, far] {
        part.rotate_left(draw.checked_rem(part.len()).unwrap_or_default());
    }
}

impl<'a> Records<'a> {
    fn record(&self, name: Name<'a>, data: RData<'a>) -> ResourceRecord<'a> {
        ResourceRecord::new(name, CLASS::IN, self.ttl, data)
    }

    /// The addresses of hosts. If the zone limits their number, a random run of neighbours in the list is taken.
    fn hosts(&self, ips: &[IpAddr], kind: QTYPE) -> Found<'a> {
        let asked = ips.iter().filter(|ip| match ip {
            IpAddr::V4(_) => asks_for(kind, TYPE::A),
            IpAddr::V6(_) => asks_for(kind, TYPE::AAAA),
        });
        let (mut asked, far): (Vec<&IpAddr>, Vec<&IpAddr>) = asked.partition(|ip| self.near.contains(ip));
        let near = asked.len();
        asked.extend(far);
        if let Some(few) = self.zone.addresses().filter(|few| *few < asked.len()) {
            rotate(&mut asked, near, self.draw);
            asked.truncate(few);
        }
        let record = |ip: &IpAddr| self.record(self.owner.clone(), data(*ip));
        Found {
            answers: asked.into_iter().take(self.most).map(record).collect(),
            near,
            beside: Vec::new(),
        }
    }

    fn services(&self, services: &[Service], kind: QTYPE) -> Found<'a> {
        let mut found = Found::default();
        if !asks_for(kind, TYPE::SRV) {
            return found;
        }
        let mut told = BTreeSet::new();
        let (near, far): (Vec<&Service>, Vec<&Service>) = services
            .iter()
            .partition(|service| self.near.contains(&service.ip));
        found.near = near.len();
        for service in near.into_iter().chain(far).take(self.most) {
            let target = self.name_of(service.ip);
            let srv = SRV {
                // Clients use the others only if none of their own site is left.
                priority: u16::from(!self.near.is_empty() && !self.near.contains(&service.ip)),
                weight: service.weight,
                port: service.port,
                target: target.clone(),
            };
            found
                .answers
                .push(self.record(self.owner.clone(), RData::SRV(srv)));
            if told.insert(service.ip) {
                found.beside.push(self.record(target, data(service.ip)));
            }
        }
        found
    }

    /// The names of members, without the names that have no form in DNS.
    fn members(&self, names: &[&str], kind: QTYPE) -> Found<'a> {
        let names = if asks_for(kind, TYPE::PTR) { names } else { &[] };
        let names = names.iter().filter_map(|name| self.zone.member(name));
        Found {
            answers: names
                .map(|name| self.record(self.owner.clone(), RData::PTR(PTR(name))))
                .collect(),
            ..Found::default()
        }
    }

    /// The records of the zone itself.
    fn top(&self, kind: QTYPE) -> Found<'a> {
        let mut found = Found::default();
        if asks_for(kind, TYPE::SOA) {
            found.answers.push(self.authority());
        }
        if asks_for(kind, TYPE::NS) {
            let server = self.name_of(self.zone.server());
            let own = self.zone.name().clone();
            found
                .answers
                .push(self.record(own, RData::NS(NS(server.clone()))));
            found.beside.push(self.record(server, data(self.zone.server())));
        }
        found
    }

    /// The name in this zone that stands for an address.
    fn name_of(&self, ip: IpAddr) -> Name<'a> {
        self.zone.below(&[
            Label::new_unchecked(names::label_of(ip).into_bytes()),
            Label::new_unchecked(names::label_of_addresses()),
        ])
    }

    /// The SOA record. Its field `minimum` tells clients how long they may remember that a record does not exist.
    fn authority(&self) -> ResourceRecord<'a> {
        let soa = SOA {
            mname: self.name_of(self.zone.server()),
            rname: self.zone.below(&[Label::new_unchecked(&b"hostmaster"[..])]),
            serial: 1,
            refresh: 60,
            retry: 60,
            expire: 60,
            minimum: self.ttl,
        };
        self.record(self.zone.name().clone(), RData::SOA(soa))
    }
}

fn data(ip: IpAddr) -> RData<'static> {
    match ip {
        IpAddr::V4(ip) => RData::A(ip.into()),
        IpAddr::V6(ip) => RData::AAAA(ip.into()),
    }
}

/// An answer in the making.
struct Reply<'a> {
    packet: Packet<'a>,
    /// The maximum length in bytes.
    limit: usize,
    /// The record with the EDNS options, if the question has one.
    options: Option<ResourceRecord<'a>>,
}

impl<'a> Reply<'a> {
    fn fail(mut self, code: RCODE) -> Option<Vec<u8>> {
        *self.packet.rcode_mut() = code;
        self.bytes()
    }

    /// The answer with as many of these records as fit. Clients such as HAProxy take a server out of service if an
    /// answer lacks it, so the additional records are omitted first, and always from the end.
    fn with(mut self, found: &Found<'a>) -> Option<Vec<u8>> {
        let all = found.answers.len() + found.beside.len();
        let whole = self.build(found, all)?;
        if whole.len() <= self.limit {
            return Some(whole);
        }
        let mut fits = self.build(found, 0)?;
        let mut count = 0;
        let mut too_many = all;
        while count + 1 < too_many {
            let middle = count.midpoint(too_many);
            let built = self.build(found, middle)?;
            if built.len() <= self.limit {
                fits = built;
                count = middle;
            } else {
                too_many = middle;
            }
        }
        Some(fits)
    }

    /// The answer with the first `count` records.
    fn build(&mut self, found: &Found<'a>, count: usize) -> Option<Vec<u8>> {
        let answers = count.min(found.answers.len());
        let packet = &mut self.packet;
        packet.answers = found.answers[..answers].to_vec();
        packet.additional_records = found.beside[..count - answers].to_vec();
        if answers < found.answers.len() {
            packet.set_flags(PacketFlag::TRUNCATION);
        } else {
            packet.remove_flags(PacketFlag::TRUNCATION);
        }
        // Many clients take the first address, so each answer begins with a different one. The ID of a question is
        // random.
        let draw = usize::from(packet.id());
        rotate(&mut packet.answers, found.near, draw);
        self.bytes()
    }

    /// Encodes the answer. The options come last. The library would put them before the addresses, and
    /// HAProxy reads no record after the options.
    fn bytes(&mut self) -> Option<Vec<u8>> {
        self.packet.additional_records.extend(self.options.clone());
        self.packet.build_bytes_vec_compressed().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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

    /// A question for a name with dots between its labels. `size` is what the client says that it takes.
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
        });
        packet.build_bytes_vec().unwrap()
    }

    fn ask(packet: &[u8], members: &[Arc<Member>], carrier: Carrier) -> Vec<u8> {
        answer(packet, &zone(), Some(members), 7, carrier).unwrap()
    }

    /// Records as `OWNER DATA`, with semicolons between them.
    fn shown(records: &[ResourceRecord<'_>]) -> String {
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
    fn each_name_has_its_records() {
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
            let bytes = ask(&question(name, QTYPE::TYPE(kind), None), &members, Carrier::Udp);
            let mut readable = bytes.clone();
            // The library reads no answer with a type in its question that it does not know.
            let at = 12 + name.len() + 2;
            assert_eq!(readable[at..at + 2], u16::from(kind).to_be_bytes(), "{name}");
            readable[at..at + 2].copy_from_slice(&[0, 1]);
            let reply = Packet::parse(&readable).unwrap();
            assert_eq!(
                (reply.rcode(), shown(&reply.answers)),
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
            assert_eq!(shown(&reply.name_servers), authority, "{name}");
        }
    }

    #[test]
    fn hosts_of_the_same_site_come_first_and_take_turns() {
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
                let bytes = answer(&packet, &zone, Some(&members), 7, Carrier::Udp).unwrap();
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
    fn services_have_their_addresses_beside_them() {
        let members = cluster(&CLUSTER);
        for kind in [QTYPE::TYPE(TYPE::SRV), QTYPE::ANY] {
            let packet = question("_HTTP._tcp.web.role.fyrd", kind, Some(4096));
            let bytes = ask(&packet, &members, Carrier::Udp);
            let reply = Packet::parse(&bytes).unwrap();
            let ipv6 = "20010db8000000000000000000000002.addr.fyrd";
            assert_eq!(
                shown(&reply.answers),
                format!(
                    "_HTTP._tcp.web.role.fyrd 0 1 80 0a000001.addr.fyrd; _HTTP._tcp.web.role.fyrd 0 3 8080 {ipv6}; \
                     _HTTP._tcp.web.role.fyrd 0 1 81 0a000001.addr.fyrd"
                )
            );
            assert_eq!(
                shown(&reply.additional_records),
                format!("0a000001.addr.fyrd 10.0.0.1; {ipv6} 2001:db8::2"),
                "each address once"
            );
        }
    }

    /// Members `m0000` and so on, which are web servers.
    fn many(count: u16) -> Vec<Arc<Member>> {
        let text = |number: u16| {
            let [high, low] = number.to_be_bytes();
            format!("m{number:04},10.0.{high}.{low},role=web,http=80")
        };
        (0..count).map(|number| member(&text(number))).collect()
    }

    #[test]
    fn as_many_services_fit_as_the_manual_says() {
        let cluster = many(3000);
        for (size, carrier, with_addresses, alone) in [
            (Some(8192), Carrier::Udp, 120, 210),
            (None, Carrier::Tcp, 950, 1700),
        ] {
            let packet = question("_http._tcp.web.role.fyrd", QTYPE::TYPE(TYPE::SRV), size);
            let count = |members: usize| {
                let bytes = ask(&packet, &cluster[..members], carrier);
                let reply = Packet::parse(&bytes).unwrap();
                (reply.answers.len(), reply.additional_records.len())
            };
            assert_eq!(count(with_addresses), (with_addresses, with_addresses));
            assert_eq!(count(alone).0, alone);
        }
    }

    #[test]
    fn addresses_beside_services_are_left_out_first_and_the_last_services_next() {
        let web = ("_http._tcp.web.role.fyrd", TYPE::SRV);
        for ((name, kind), members, size, carrier, limit) in [
            (web, 20, Some(1232), Carrier::Udp, 1232),
            (web, 200, Some(u16::MAX), Carrier::Udp, 8192),
            (web, 1200, None, Carrier::Tcp, 65_535),
            (web, 200, None, Carrier::Udp, 512),
            (web, 200, Some(100), Carrier::Udp, 512),
            (web, 2000, None, Carrier::Tcp, 65_535),
            (("web.role.fyrd", TYPE::A), 200, Some(1232), Carrier::Udp, 1232),
        ] {
            let cluster = many(members);
            let packet = question(name, QTYPE::TYPE(kind), size);
            let mut kept = None;
            for id in [0_u16, 1, 77] {
                let packet = [&id.to_be_bytes()[..], &packet[2..]].concat();
                let bytes = ask(&packet, &cluster, carrier);
                let reply = Packet::parse(&bytes).unwrap();
                let (count, beside) = (reply.answers.len(), reply.additional_records.len());
                let is_whole = count == usize::from(members);
                assert!(
                    (limit - 40..=limit).contains(&bytes.len()),
                    "one more would fit: {}",
                    bytes.len()
                );
                assert_eq!(reply.has_flags(PacketFlag::TRUNCATION), !is_whole);
                assert_eq!(reply.opt().is_some(), size.is_some());
                assert!(beside < count && (beside > 0) == is_whole, "{count} and {beside}");
                let mut texts: Vec<String> = shown(&reply.answers).split("; ").map(str::to_owned).collect();
                texts.sort();
                let same = kept.get_or_insert_with(|| texts.clone());
                assert_eq!(*same, texts, "{name} {size:?}");
            }
        }
    }

    /// The record with the options of an answer whose status has these upper bits.
    fn last_record(status: u8) -> [u8; 11] {
        [0, 0, 41, 0x20, 0, status, 0, 0, 0, 0, 0]
    }

    #[test]
    fn options_are_the_last_record() {
        let members = cluster(&CLUSTER);
        for name in ["_http._tcp.web.role.fyrd", "b.node.fyrd", "x.node.fyrd", "com"] {
            let packet = question(name, QTYPE::TYPE(TYPE::SRV), Some(4096));
            let bytes = ask(&packet, &members, Carrier::Udp);
            assert!(bytes.ends_with(&last_record(0)), "{name}: {bytes:?}");
        }
    }

    #[test]
    fn versions_of_options_other_than_0_are_refused() {
        let members = cluster(&CLUSTER);
        let mut packet = question("b.node.fyrd", QTYPE::TYPE(TYPE::AAAA), Some(4096));
        let version = packet.len() - 5;
        packet[version] = 1;
        let bytes = ask(&packet, &members, Carrier::Udp);
        assert!(bytes.ends_with(&last_record(1)), "BADVERS: {bytes:?}");
        assert_eq!(bytes[3] & 0xf, 0);
        assert_eq!(bytes[6..12], [0, 0, 0, 0, 0, 1], "no other record");
        // The options may stand after another record, here an address.
        packet[version] = 0;
        packet[11] = 2;
        let other = [1, b'x', 0, 0, 1, 0, 1, 0, 9, 0, 0, 0, 4, 10, 0, 0, 1];
        let at = packet.len() - 11;
        packet.splice(at..at, other);
        assert!(ask(&packet, &members, Carrier::Udp).ends_with(&last_record(0)));
        packet[version + other.len()] = 1;
        assert!(ask(&packet, &members, Carrier::Udp).ends_with(&last_record(1)));
    }

    #[test]
    fn an_answer_has_no_more_addresses_than_the_zone_gives() {
        let members = many(5);
        let addresses = |most: usize, id: u8| {
            let packet = question("web.role.fyrd", QTYPE::TYPE(TYPE::A), None);
            let packet = [&[0, id][..], &packet[2..]].concat();
            let zone = zone().with_addresses(most);
            let bytes = answer(&packet, &zone, Some(&members), 7, Carrier::Udp).unwrap();
            let reply = Packet::parse(&bytes).unwrap();
            assert!(!reply.has_flags(PacketFlag::TRUNCATION));
            reply
                .answers
                .iter()
                .map(|record| shown(std::slice::from_ref(record)))
                .collect::<BTreeSet<_>>()
        };
        for (most, count) in [(0, 5), (1, 1), (2, 2), (9, 5)] {
            assert_eq!(addresses(most, 3).len(), count);
            let all: BTreeSet<String> = (0..5).flat_map(|id| addresses(most, id)).collect();
            assert_eq!(all.len(), 5, "every host has its turn");
        }
    }

    #[test]
    fn each_question_gets_another_address_first() {
        let members = many(3);
        let packet = question("web.role.fyrd", QTYPE::TYPE(TYPE::A), None);
        let first = |id: u8| {
            let packet = [&[0, id][..], &packet[2..]].concat();
            let bytes = ask(&packet, &members, Carrier::Udp);
            shown(&Packet::parse(&bytes).unwrap().answers[..1])
        };
        let firsts: BTreeSet<String> = (0..3).map(first).collect();
        assert_eq!(firsts.len(), 3);
    }

    #[test]
    fn what_is_no_question_gets_an_error_or_nothing() {
        let members = cluster(&CLUSTER);
        let good = question("b.node.fyrd", QTYPE::TYPE(TYPE::A), Some(4096));
        let code = |change: &dyn Fn(&mut Vec<u8>)| {
            let mut packet = good.clone();
            change(&mut packet);
            let bytes = answer(&packet, &zone(), Some(&members), 7, Carrier::Udp)?;
            assert_eq!(bytes[..2], packet[..2], "the number is that of the question");
            assert_eq!(
                bytes[2] & 0xf8,
                0x80 | packet[2] & 0x78,
                "the kind of request is copied"
            );
            Some(bytes[3] & 0xf)
        };
        let (ok, malformed, unknown_kind, refused) = (Some(0), Some(1), Some(4), Some(5));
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
    fn while_the_members_are_unknown_every_name_of_the_zone_fails() {
        for (name, code) in [
            ("b.node.fyrd", RCODE::ServerFailure),
            ("example.com", RCODE::Refused),
        ] {
            let packet = question(name, QTYPE::TYPE(TYPE::A), None);
            let bytes = answer(&packet, &zone(), None, 7, Carrier::Udp).unwrap();
            assert_eq!(Packet::parse(&bytes).unwrap().rcode(), code, "{name}");
        }
    }
}
