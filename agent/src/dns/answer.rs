//! Turns a DNS query into its response (RFC 1035; SRV records: RFC 2782), without I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use simple_dns::rdata::{NS, OPT, PTR, RData, SOA, SRV};
use simple_dns::{CLASS, Label, Name, Packet, PacketFlag, QCLASS, QTYPE, RCODE, ResourceRecord, TYPE};

use super::names::{self, Resolution, Service, find};
use super::reverse;
use super::zone::Zone;
use fyrd_core::serf::Member;

/// The maximum size of a UDP response, even if the client accepts more. 8 KiB needs few IP fragments, and holds the
/// addresses of 120 web servers.
const DNS_DATAGRAM_MAX: u16 = 8192;

/// The maximum number of records after a question. Clients send a record with their EDNS options, and perhaps
/// a signature.
const DNS_RECORDS_MAX: u8 = 4;

/// The maximum size of an answer to a client that does not state a size (RFC 1035, 4.2.1).
const NON_EDNS_DATAGRAM_MAX: u16 = 512;

/// The extended RCODE BADVERS (RFC 6891, 9), as it appears in the TTL field of the OPT record.
const BAD_VERSION: u32 = 1 << 24;

/// Bytes of the header.
const HEADER_LEN: usize = 12;

/// Bytes of the shortest record, an IPv4 address.
const RECORD_LEN_MIN: usize = 16;

/// The transport of a packet, which limits its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A datagram. The client states the maximum size of its answer.
    Udp,
    /// A TCP stream.
    Tcp,
}

/// Answers a packet from the live members, which must be sorted by name. Pass `None` as `live` while the members are
/// unknown. Responses and packets without a header get no answer.
pub fn answer(
    packet: &[u8],
    zone: &Zone,
    live: Option<&[Arc<Member>]>,
    ttl: u32,
    transport: Transport,
) -> Option<Vec<u8>> {
    let (header, _) = packet.split_first_chunk::<HEADER_LEN>()?;
    if header[2] & 0x80 != 0 {
        return None;
    }

    let mut parsable = packet.to_vec();
    let Some(query) = parse_query(&mut parsable) else {
        let is_question = opcode(header[2]) == 0;
        let code = if is_question {
            RCODE::FormatError
        } else {
            RCODE::NotImplemented
        };
        return header_only_error(u16::from_be_bytes([header[0], header[1]]), header[2], code);
    };

    let question = query.questions.first()?;
    let mut reply = Reply {
        packet: Packet::new_reply(query.id()),
        limit: usize::from(u16::MAX),
        options: query.opt().map(|_| options(0)),
    };
    reply.packet.questions.push(question.clone());
    if query.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.packet.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    if transport == Transport::Udp {
        let accepted = query
            .opt()
            .map_or(NON_EDNS_DATAGRAM_MAX, |opt| opt.udp_packet_size);
        reply.limit = usize::from(accepted.clamp(NON_EDNS_DATAGRAM_MAX, DNS_DATAGRAM_MAX));
    }

    if query.opt().is_some_and(|opt| opt.version > 0) {
        reply.options = Some(options(BAD_VERSION));
        return reply.bytes();
    }
    let kind = question.qtype;
    let is_transfer = matches!(kind, QTYPE::AXFR | QTYPE::IXFR);
    let (QCLASS::CLASS(CLASS::IN) | QCLASS::ANY, false) = (question.qclass, is_transfer) else {
        return reply.fail(RCODE::Refused);
    };

    let labels = zone.relative(&question.qname);
    let resolution = match (&labels, live) {
        (Some(labels), Some(live)) => find(labels, live, zone.ready_threshold()),
        (Some(_), None) => return reply.fail(RCODE::ServerFailure),
        (None, _) => match reverse::find(&question.qname, live.unwrap_or_default()) {
            Resolution::NxDomain => return reply.fail(RCODE::Refused),
            resolution => resolution,
        },
    };
    reply.packet.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    if resolution == Resolution::NxDomain {
        *reply.packet.rcode_mut() = RCODE::NameError;
    }

    let records = RecordBuilder {
        owner: &question.qname,
        zone,
        ttl,
        max_records: reply.limit / RECORD_LEN_MIN + 1,
        rotation: usize::from(query.id()),
        near: zone.near(live.unwrap_or_default()),
    };
    let found = match resolution {
        Resolution::Hosts(ips) => records.hosts(&ips, kind),
        Resolution::Services(services) => records.services(&services, kind),
        Resolution::Members(names) => records.members(&names, kind),
        Resolution::NoData if labels.as_ref().is_some_and(Vec::is_empty) => records.apex(kind),
        Resolution::NoData | Resolution::NxDomain => RecordSet::default(),
    };
    if found.answers.is_empty() && labels.is_some() {
        reply.packet.name_servers.push(records.authority());
    }
    reply.fill(&found)
}

/// Parses a standard query with one question. Record counts that no query has are rejected before the library allocates
/// memory for those records.
fn parse_query(packet: &mut [u8]) -> Option<Packet<'_>> {
    let [_, _, high, low, 0, 1, 0, 0, 0, 0, 0, additional] = packet.first_chunk_mut::<HEADER_LEN>()? else {
        return None;
    };
    if opcode(*high) != 0 || *additional > DNS_RECORDS_MAX {
        return None;
    }
    // The library rejects the reserved bit.
    *low &= !0x40;
    Packet::parse(packet).ok()
}

/// The OPT record of a response. `ttl` holds the upper bits of the RCODE, and the EDNS version 0.
fn options(ttl: u32) -> ResourceRecord<'static> {
    let options = OPT {
        opt_codes: Vec::new(),
        udp_packet_size: DNS_DATAGRAM_MAX,
        version: 0,
        flags: 0,
    };
    ResourceRecord::new(Name::new_with_labels(&[]), CLASS::IN, ttl, RData::OPT(options))
}

/// The opcode, from the third byte of the header; 0 is a standard query.
fn opcode(flags: u8) -> u8 {
    flags >> 3 & 0xf
}

fn asks_for(kind: QTYPE, own: TYPE) -> bool {
    kind == QTYPE::ANY || kind == QTYPE::TYPE(own)
}

/// The answer to an unreadable question: a bare header.
fn header_only_error(id: u16, flags: u8, code: RCODE) -> Option<Vec<u8>> {
    let mut packet = Packet::new_reply(id);
    *packet.rcode_mut() = code;
    let mut bytes = packet.build_bytes_vec().ok()?;
    // The opcode is echoed, even if it is unknown.
    bytes[2] |= flags & 0x79;
    Some(bytes)
}

/// The records that answer a question.
#[derive(Debug, Default)]
struct RecordSet<'a> {
    answers: Vec<ResourceRecord<'a>>,
    /// The number of answers about hosts of the same site, which come first.
    near: usize,
    /// The addresses of the hosts that the answers name. They save the client another question.
    additional: Vec<ResourceRecord<'a>>,
}

/// Makes the records that answer a question for the name `owner`.
struct RecordBuilder<'a> {
    owner: &'a Name<'a>,
    zone: &'a Zone,
    ttl: u32,
    /// The number of records that is certain to fill the answer. No further records are made.
    max_records: usize,
    /// A random number, which selects the first host if the zone limits the hosts of an answer.
    rotation: usize,
    /// The addresses of the hosts at the same site.
    near: BTreeSet<IpAddr>,
}

/// Rotates a list by `rotation`, for round-robin answers. The first `near` entries rotate separately, and stay in
/// front.
fn rotate<T>(list: &mut [T], near: usize, rotation: usize) {
    let (near, far) = list.split_at_mut(near.min(list.len()));
    for part in [near, far] {
        part.rotate_left(rotation.checked_rem(part.len()).unwrap_or_default());
    }
}

impl<'a> RecordBuilder<'a> {
    fn record(&self, name: Name<'a>, data: RData<'a>) -> ResourceRecord<'a> {
        ResourceRecord::new(name, CLASS::IN, self.ttl, data)
    }

    /// The A and AAAA records of hosts. If the zone limits their number, consecutive ones are taken from a random
    /// offset.
    fn hosts(&self, ips: &[IpAddr], kind: QTYPE) -> RecordSet<'a> {
        let asked = ips.iter().filter(|ip| match ip {
            IpAddr::V4(_) => asks_for(kind, TYPE::A),
            IpAddr::V6(_) => asks_for(kind, TYPE::AAAA),
        });
        let (mut asked, far): (Vec<&IpAddr>, Vec<&IpAddr>) = asked.partition(|ip| self.near.contains(ip));
        let near = asked.len();
        asked.extend(far);

        if let Some(limit) = self.zone.addresses().filter(|limit| *limit < asked.len()) {
            rotate(&mut asked, near, self.rotation);
            asked.truncate(limit);
        }

        let record = |ip: &IpAddr| self.record(self.owner.clone(), address_rdata(*ip));
        RecordSet {
            answers: asked.into_iter().take(self.max_records).map(record).collect(),
            near,
            additional: Vec::new(),
        }
    }

    fn services(&self, services: &[Service], kind: QTYPE) -> RecordSet<'a> {
        let mut found = RecordSet::default();
        if !asks_for(kind, TYPE::SRV) {
            return found;
        }

        let mut listed_ips = BTreeSet::new();
        let (near, far): (Vec<&Service>, Vec<&Service>) = services
            .iter()
            .partition(|service| self.near.contains(&service.ip));
        found.near = near.len();
        for service in near.into_iter().chain(far).take(self.max_records) {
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
            if listed_ips.insert(service.ip) {
                found
                    .additional
                    .push(self.record(target, address_rdata(service.ip)));
            }
        }
        found
    }

    /// The PTR records of members. Names that are not valid in DNS are omitted.
    fn members(&self, names: &[&str], kind: QTYPE) -> RecordSet<'a> {
        let names = if asks_for(kind, TYPE::PTR) { names } else { &[] };
        let names = names.iter().filter_map(|name| self.zone.member(name));
        RecordSet {
            answers: names
                .map(|name| self.record(self.owner.clone(), RData::PTR(PTR(name))))
                .collect(),
            ..RecordSet::default()
        }
    }

    /// The records of the zone itself.
    fn apex(&self, kind: QTYPE) -> RecordSet<'a> {
        let mut found = RecordSet::default();
        if asks_for(kind, TYPE::SOA) {
            found.answers.push(self.authority());
        }
        if asks_for(kind, TYPE::NS) {
            let server = self.name_of(self.zone.server());
            let own = self.zone.name().clone();
            found
                .answers
                .push(self.record(own, RData::NS(NS(server.clone()))));
            found
                .additional
                .push(self.record(server, address_rdata(self.zone.server())));
        }
        found
    }

    /// The name in this zone that stands for an address.
    fn name_of(&self, ip: IpAddr) -> Name<'a> {
        self.zone.subdomain(&[
            Label::new_unchecked(names::ip_label(ip).into_bytes()),
            Label::new_unchecked(names::addr_suffix_label()),
        ])
    }

    /// The SOA record. Its field `minimum` tells clients how long they may remember that a record does not exist.
    fn authority(&self) -> ResourceRecord<'a> {
        let soa = SOA {
            mname: self.name_of(self.zone.server()),
            rname: self.zone.subdomain(&[Label::new_unchecked(&b"hostmaster"[..])]),
            serial: 1,
            refresh: 60,
            retry: 60,
            expire: 60,
            minimum: self.ttl,
        };
        self.record(self.zone.name().clone(), RData::SOA(soa))
    }
}

fn address_rdata(ip: IpAddr) -> RData<'static> {
    match ip {
        IpAddr::V4(ip) => RData::A(ip.into()),
        IpAddr::V6(ip) => RData::AAAA(ip.into()),
    }
}

/// A response under construction.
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
    fn fill(mut self, found: &RecordSet<'a>) -> Option<Vec<u8>> {
        let all = found.answers.len() + found.additional.len();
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
    fn build(&mut self, found: &RecordSet<'a>, count: usize) -> Option<Vec<u8>> {
        let answers = count.min(found.answers.len());
        let packet = &mut self.packet;
        packet.answers = found.answers[..answers].to_vec();
        packet.additional_records = found.additional[..count - answers].to_vec();
        if answers < found.answers.len() {
            packet.set_flags(PacketFlag::TRUNCATION);
        } else {
            packet.remove_flags(PacketFlag::TRUNCATION);
        }

        // Many clients take the first address, so each answer begins with a different one. The ID of a question is
        // random.
        let rotation = usize::from(packet.id());
        rotate(&mut packet.answers, found.near, rotation);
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
mod tests;
