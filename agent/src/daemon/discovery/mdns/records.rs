//! Builds and parses the DNS packets of mDNS discovery, without I/O.
//!
//! Any host on the network can send packets. The header is checked before the library parses a packet, because the
//! library allocates memory for the announced records.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};

use simple_dns::rdata::{PTR, RData, SRV, TXT};
use simple_dns::{
    CLASS, Label, Name, OPCODE, Packet, PacketFlag, ParsingOptions, QCLASS, QTYPE, Question, ResourceRecord,
    TYPE, WritingOptions,
};

use fyrd_runtime::problem::Problem;

/// The maximum size of a packet in mDNS.
pub const MAX_PACKET_BYTES: usize = 9000;

/// The maximum number of records or questions of one kind in a packet.
const MAX_RECORDS_PER_SECTION: u16 = 128;

/// The maximum number of questions in a packet that are answered.
const QUESTIONS_MAX: usize = 8;

/// The maximum number of instances, SRV records or hosts that one discovery round keeps.
const MAX_ENTRIES_PER_ROUND: usize = 1024;

/// The time for which an answer may be cached, in seconds.
const TTL: u32 = 120;

/// The DNS-SD name that enumerates all service types.
const SERVICE_ENUMERATION_NAME: &str = "_services._dns-sd._udp.local";

/// The maximum length of a DNS label, in bytes.
const LABEL_MAX: usize = 63;
/// The length in bytes to which node names and host names are truncated.
const MAX_NODE_NAME_BYTES: usize = 128;

/// The DNS-SD service instance that this agent announces.
#[derive(Clone, Debug)]
pub struct Service {
    cluster: String,
    service: Name<'static>,
    instance: Name<'static>,
    host: Name<'static>,
    ip: IpAddr,
    port: u16,
}

impl Service {
    /// Creates the service of a node. Fails if the cluster's name is too long.
    pub fn new(cluster: &str, node: &str, host: &str, ip: IpAddr, port: u16) -> Result<Service, Problem> {
        let labels = format!("_serf_{cluster}");
        if labels.split('.').any(|label| label.len() > LABEL_MAX) || labels.len() > MAX_NODE_NAME_BYTES - 16 {
            let most = LABEL_MAX - "_serf_".len();
            return Err(
                format!("the cluster name '{cluster}' is too long, the limit is {most} bytes").into(),
            );
        }

        let service = format!("{labels}._tcp.local");
        // The name may be truncated, because here it only has to be valid and unique.
        let node = &node[..node.floor_char_boundary(MAX_NODE_NAME_BYTES.min(node.len()))];
        let host = &host[..host.floor_char_boundary(MAX_NODE_NAME_BYTES.min(host.len()))];
        Ok(Service {
            cluster: cluster.to_string(),
            instance: dns_name(&format!("{node}.{service}")),
            service: dns_name(&service),
            host: dns_name(host),
            ip,
            port,
        })
    }

    /// The packet that asks for members of the cluster.
    pub fn query(&self, id: u16) -> Option<Vec<u8>> {
        build_query(id, self.service.clone(), TYPE::PTR.into())
    }

    /// The answer to a packet. `None` if the packet does not ask for this service.
    pub fn answer(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let asked = parse(packet)?;
        let is_query = !asked.has_flags(PacketFlag::RESPONSE) && asked.opcode() == OPCODE::StandardQuery;
        if !is_query {
            return None;
        }

        let mut answers: Vec<ResourceRecord<'static>> = Vec::new();
        let mut unicast = false;
        for question in asked.questions.iter().take(QUESTIONS_MAX) {
            let class = question.qclass;
            if class != QCLASS::CLASS(CLASS::IN) && class != QCLASS::ANY {
                continue;
            }
            for record in self.matching_records(&question.qname, question.qtype) {
                unicast |= question.unicast_response;
                if !answers.contains(&record) {
                    answers.push(record);
                }
            }
        }
        if answers.is_empty() {
            return None;
        }

        let mut reply = Packet::new_reply(if unicast { asked.id() } else { 0 });
        reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
        reply.answers = answers;
        encode(&reply)
    }

    fn matching_records(&self, asked: &Name<'_>, kind: QTYPE) -> Vec<ResourceRecord<'static>> {
        let wants = |types: &[TYPE]| kind == QTYPE::ANY || types.iter().any(|one| kind == QTYPE::TYPE(*one));
        let asked = lowercase_name(asked);
        let mut records = Vec::new();

        if asked == SERVICE_ENUMERATION_NAME && wants(&[TYPE::PTR]) {
            records.push(record(
                &dns_name(SERVICE_ENUMERATION_NAME),
                RData::PTR(PTR(self.service.clone())),
            ));
        }
        let all = asked == lowercase_name(&self.service) && wants(&[TYPE::PTR]);
        if all {
            records.push(record(&self.service, RData::PTR(PTR(self.instance.clone()))));
        }

        let is_instance = asked == lowercase_name(&self.instance);
        let is_host = asked == lowercase_name(&self.host);
        if all || (is_instance && wants(&[TYPE::SRV])) {
            let srv = SRV {
                priority: 10,
                weight: 1,
                port: self.port,
                target: self.host.clone(),
            };
            records.push(record(&self.instance, RData::SRV(srv)));
        }

        let (address_type, address) = match self.ip {
            IpAddr::V4(ip) => (TYPE::A, RData::A(ip.into())),
            IpAddr::V6(ip) => (TYPE::AAAA, RData::AAAA(ip.into())),
        };
        if all || (is_instance && wants(&[TYPE::SRV, address_type])) || (is_host && wants(&[address_type])) {
            records.push(record(&self.host, address));
        }

        if all || (is_instance && wants(&[TYPE::TXT])) {
            let text = format!("Serf '{}' cluster", self.cluster);
            if let Ok(txt) = TXT::new().with_string(&text) {
                records.push(record(&self.instance, RData::TXT(txt.into_owned())));
            }
        }
        records
    }

    /// Parses an mDNS response into the records that locate nodes of this cluster.
    pub fn read_reply(&self, from: SocketAddr, packet: &[u8]) -> Option<Reply> {
        let packet = parse(packet)?;
        if !packet.has_flags(PacketFlag::RESPONSE) {
            return None;
        }

        let mut reply = Reply {
            from: from.ip(),
            instances: Vec::new(),
            services: Vec::new(),
            addresses: Vec::new(),
        };

        for record in packet.answers.iter().chain(&packet.additional_records) {
            let owner = lowercase_name(&record.name);
            match &record.rdata {
                RData::PTR(PTR(instance)) if owner == lowercase_name(&self.service) => {
                    reply.instances.push(instance.clone().into_owned());
                }
                RData::SRV(srv) => reply
                    .services
                    .push((owner, srv.port, lowercase_name(&srv.target))),
                RData::A(a) => reply
                    .addresses
                    .push((owner, SocketAddr::new(IpAddr::V4(a.clone().into()), 0))),
                RData::AAAA(a) => {
                    // A link-local address belongs to the link over which the answer came.
                    let ip: std::net::Ipv6Addr = a.clone().into();
                    let scope = match from {
                        SocketAddr::V6(from) if ip.is_unicast_link_local() => from.scope_id(),
                        _ => 0,
                    };
                    reply
                        .addresses
                        .push((owner, SocketAddrV6::new(ip, 0, 0, scope).into()));
                }
                _ => {}
            }
        }
        Some(reply)
    }
}

/// The content of one answer. Names are in lower case.
#[derive(Debug)]
pub struct Reply {
    from: IpAddr,
    instances: Vec<Name<'static>>,
    services: Vec<(String, u16, String)>,
    addresses: Vec<(String, SocketAddr)>,
}

/// Combines the replies of one discovery round, because a node may spread its records over several replies.
///
/// Several hosts may have the same host name, for example cloned images. So a host name is resolved from the
/// reply that uses it, or else from other replies of the same sender, but never from those of other senders.
#[derive(Debug, Default)]
pub struct DiscoveryRound {
    instances: BTreeMap<String, ResolutionState>,
    services: BTreeMap<String, SrvTarget>,
    addresses: BTreeMap<(IpAddr, String), Vec<SocketAddr>>,
}

/// The port and host of a service instance.
#[derive(Debug)]
struct SrvTarget {
    port: u16,
    host: String,
    sender: IpAddr,
    /// The address of the host, if the same answer contained it.
    addr_in_same_reply: Option<SocketAddr>,
}

/// How far a service instance has been resolved to an address.
#[derive(Debug, Default, PartialEq, Eq)]
enum ResolutionState {
    #[default]
    NameKnown,
    Queried,
    Resolved,
}

impl DiscoveryRound {
    /// Adds an answer. Returns the addresses of nodes whose records are now complete, and packets that ask for missing
    /// records.
    pub fn add_reply(&mut self, reply: Reply) -> (Vec<SocketAddr>, Vec<Vec<u8>>) {
        let mut named = BTreeMap::new();
        for instance in reply.instances {
            let key = lowercase_name(&instance);
            get_or_insert_bounded(&mut self.instances, key.clone(), ResolutionState::NameKnown);
            named.insert(key, instance);
        }

        let from = reply.from;
        for (instance, port, host) in reply.services {
            let its = reply.addresses.iter().filter(|(of, _)| *of == host);
            let own = preferred_address(its.map(|(_, addr)| *addr), from);
            let target = SrvTarget {
                port,
                host,
                sender: from,
                addr_in_same_reply: own,
            };
            get_or_insert_bounded(&mut self.services, instance, target);
        }

        for (host, addr) in reply.addresses {
            let addrs = get_or_insert_bounded(&mut self.addresses, (from, host), Vec::new());
            if let Some(addrs) = addrs.filter(|addrs| addrs.len() < 4 && !addrs.contains(&addr)) {
                addrs.push(addr);
            }
        }

        let mut found = Vec::new();
        let mut questions = Vec::new();
        for (instance, progress) in &mut self.instances {
            if *progress == ResolutionState::Resolved {
                continue;
            }

            let target = self.services.get(instance).filter(|target| target.port != 0);
            let addr = target.and_then(|target| {
                let others = || self.addresses.get(&(target.sender, target.host.clone()));
                let mut addr = target
                    .addr_in_same_reply
                    .or_else(|| preferred_address(others()?.iter().copied(), target.sender))?;
                addr.set_port(target.port);
                Some(addr)
            });

            if let Some(addr) = addr {
                found.push(addr);
                *progress = ResolutionState::Resolved;
            } else if *progress == ResolutionState::NameKnown
                && let Some(instance) = named.remove(instance)
            {
                questions.extend(build_query(0, instance, QTYPE::ANY));
                *progress = ResolutionState::Queried;
            }
        }
        (found, questions)
    }
}

/// Chooses one of a host's addresses: the one from which the answer came. If that is not among them, the first IPv4
/// address is chosen, as in Serf, or else the first IPv6 address.
fn preferred_address(addrs: impl Iterator<Item = SocketAddr>, from: IpAddr) -> Option<SocketAddr> {
    addrs.min_by_key(|addr| (addr.ip() != from, addr.is_ipv6()))
}

/// Returns the value for `key`, inserting `new` if there is none. `None` if the key is new and the map is
/// full.
fn get_or_insert_bounded<K: Ord, T>(all: &mut BTreeMap<K, T>, key: K, new: T) -> Option<&mut T> {
    if all.len() >= MAX_ENTRIES_PER_ROUND && !all.contains_key(&key) {
        return None;
    }
    Some(all.entry(key).or_insert(new))
}

fn parse(packet: &[u8]) -> Option<Packet<'_>> {
    let counts = packet.get(4..12)?.as_chunks::<2>().0;
    if counts
        .iter()
        .any(|count| u16::from_be_bytes(*count) > MAX_RECORDS_PER_SECTION)
    {
        return None;
    }
    let options = ParsingOptions::new().mdns(true).with_derived_budget(packet.len());
    Packet::parse_with(packet, options).ok()
}

fn encode(packet: &Packet<'_>) -> Option<Vec<u8>> {
    packet.build_bytes_vec_with(WritingOptions::new().mdns(true)).ok()
}

fn build_query(id: u16, name: Name<'_>, kind: QTYPE) -> Option<Vec<u8>> {
    let mut packet = Packet::new_query(id);
    let class = QCLASS::CLASS(CLASS::IN);
    packet.questions.push(Question::new(name, kind, class, false));
    encode(&packet)
}

fn record(owner: &Name<'static>, data: RData<'static>) -> ResourceRecord<'static> {
    ResourceRecord::new(owner.clone(), CLASS::IN, TTL, data)
}

/// Builds a name from labels between dots. Long labels are truncated.
fn dns_name(text: &str) -> Name<'static> {
    let labels: Vec<Label<'static>> = text
        .split('.')
        .filter(|label| !label.is_empty())
        .map(|label| {
            let end = label.floor_char_boundary(LABEL_MAX.min(label.len()));
            Label::new_unchecked(label.as_bytes()[..end].to_vec())
        })
        .collect();
    Name::new_with_labels(&labels)
}

/// The name in lower case, for comparisons, because DNS ignores case.
fn lowercase_name(name: &Name<'_>) -> String {
    name.to_string().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn service(node: &str, ip: &str) -> Service {
        Service::new("testc", node, "host1", ip.parse().unwrap(), 7946).unwrap()
    }

    fn query_packet(text: &str, kind: QTYPE, id: u16, unicast: bool) -> Vec<u8> {
        let mut packet = Packet::new_query(id);
        packet.questions.push(Question::new(
            dns_name(text),
            kind,
            QCLASS::CLASS(CLASS::IN),
            unicast,
        ));
        encode(&packet).unwrap()
    }

    fn sender_addr() -> SocketAddr {
        "10.0.0.9:5353".parse().unwrap()
    }

    #[test]
    fn the_mdns_query_has_the_same_bytes_as_serfs() {
        let expected = [
            &[0x12, 0x34, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0][..],
            b"\x0b_serf_testc\x04_tcp\x05local\x00",
            &[0, 12, 0, 1],
        ]
        .concat();
        assert_eq!(service("n1", "10.0.0.1").query(0x1234), Some(expected));
    }

    #[test]
    fn mdns_questions_get_the_same_records_as_from_serf() {
        let answered = |text: &str, kind: QTYPE| {
            let Some(bytes) = service("n1", "10.0.0.1").answer(&query_packet(text, kind, 7, false)) else {
                return String::new();
            };
            assert_eq!(bytes[..6], [0, 0, 0x84, 0, 0, 0]);
            let packet = parse(&bytes).unwrap();
            let types = packet.answers.iter().map(|record| {
                assert_eq!(
                    (record.ttl, record.class, record.cache_flush),
                    (120, CLASS::IN, false)
                );
                format!("{:?}", record.rdata.type_code())
            });
            types.collect::<Vec<_>>().join(" ")
        };

        let instance = "n1._serf_testc._tcp.local";
        let service = "_serf_testc._tcp.local";
        #[rustfmt::skip]
        let table = [
            (service, TYPE::PTR.into(), "PTR SRV A TXT"), (service, QTYPE::ANY, "PTR SRV A TXT"), (service, TYPE::A.into(), ""),
            ("_SERF_TestC._tcp.LOCAL", TYPE::PTR.into(), "PTR SRV A TXT"), ("_serf_other._tcp.local", TYPE::PTR.into(), ""),
            (SERVICE_ENUMERATION_NAME, TYPE::PTR.into(), "PTR"),
            (SERVICE_ENUMERATION_NAME, QTYPE::ANY, "PTR"),
            (instance, QTYPE::ANY, "SRV A TXT"), (instance, TYPE::SRV.into(), "SRV A"), (instance, TYPE::TXT.into(), "TXT"),
            (instance, TYPE::A.into(), "A"), (instance, TYPE::AAAA.into(), ""), ("n2._serf_testc._tcp.local", QTYPE::ANY, ""),
            ("host1", TYPE::A.into(), "A"), ("host2", TYPE::A.into(), ""),
        ];

        for (text, kind, expected) in table {
            assert_eq!(answered(text, kind), expected, "{text} {kind:?}");
        }
    }

    #[test]
    fn an_mdns_answer_keeps_the_id_only_if_it_is_unicast() {
        let id = |unicast| {
            let packet = query_packet("_serf_testc._tcp.local", TYPE::PTR.into(), 0x0102, unicast);
            service("n1", "10.0.0.1")
                .answer(&packet)
                .map(|bytes| [bytes[0], bytes[1]])
        };
        assert_eq!((id(false), id(true)), (Some([0, 0]), Some([1, 2])));
    }

    #[test]
    fn mdns_answer_resolves_to_the_announced_address() {
        let me = service("me", "10.0.0.1");
        for (ip, expected) in [("10.0.0.2", "10.0.0.2:7946"), ("fd00::2", "[fd00::2]:7946")] {
            let other = service("other.with dots\\and \u{fc}", ip);
            let answer = other.answer(&me.query(1).unwrap()).unwrap();
            let reply = me.read_reply(sender_addr(), &answer).unwrap();
            let (found, questions) = DiscoveryRound::default().add_reply(reply);
            assert_eq!(found, [expected.parse().unwrap()]);
            assert!(questions.is_empty());
            assert!(other.answer(&answer).is_none(), "an answer is no question");
        }
    }

    #[test]
    fn mdns_records_may_arrive_in_several_packets() {
        let me = service("me", "10.0.0.1");
        let other = service("other", "10.0.0.2");
        let mut pointer = Packet::new_reply(0);
        pointer.answers = vec![record(&other.service, RData::PTR(PTR(other.instance.clone())))];
        let pointer = pointer.build_bytes_vec().unwrap();

        let mut round = DiscoveryRound::default();
        let (found, questions) = round.add_reply(me.read_reply(sender_addr(), &pointer).unwrap());
        assert_eq!((found.len(), questions.len()), (0, 1));

        // A repeated answer causes no second question.
        assert!(
            round
                .add_reply(me.read_reply(sender_addr(), &pointer).unwrap())
                .1
                .is_empty()
        );

        let answer = other.answer(&questions[0]).unwrap();
        let (found, _) = round.add_reply(me.read_reply(sender_addr(), &answer).unwrap());
        assert_eq!(found, ["10.0.0.2:7946".parse().unwrap()]);
        assert!(
            round
                .add_reply(me.read_reply(sender_addr(), &answer).unwrap())
                .0
                .is_empty()
        );
    }

    #[test]
    fn nodes_with_the_same_hostname_resolve_to_their_own_addresses() {
        let me = service("me", "10.0.0.1");
        let answer = |of: &Service, from: &str, question: &[u8]| {
            let packet = of.answer(question).unwrap();
            me.read_reply(from.parse().unwrap(), &packet).unwrap()
        };
        let b = service("b", "10.0.0.2");
        let c = service("c", "10.0.0.3");

        let mut round = DiscoveryRound::default();
        let query = me.query(1).unwrap();
        let (found, _) = round.add_reply(answer(&b, "10.0.0.2:5353", &query));
        assert_eq!(found, ["10.0.0.2:7946".parse().unwrap()]);

        // The answers come through a proxy, or from another address of the host.
        for from in ["10.0.0.2:5353", "10.9.0.3:5353"] {
            let mut round = DiscoveryRound::default();
            round.add_reply(answer(&b, from, &query));
            let (found, _) = round.add_reply(answer(&c, from, &query));
            assert_eq!(found, ["10.0.0.3:7946".parse().unwrap()], "{from}");
        }

        // The address and the service come in different answers.
        let mut round = DiscoveryRound::default();
        let packet = |of: &Service, record: ResourceRecord<'static>, from: &str| {
            let mut packet = Packet::new_reply(0);
            let pointer = RData::PTR(PTR(of.instance.clone()));
            packet.answers = vec![self::record(&of.service, pointer), record];
            me.read_reply(from.parse().unwrap(), &packet.build_bytes_vec().unwrap())
                .unwrap()
        };
        let srv = |of: &Service| of.matching_records(&of.instance, TYPE::SRV.into()).remove(0);
        let a = |of: &Service| of.matching_records(&of.host, TYPE::A.into()).remove(0);

        assert!(round.add_reply(packet(&b, a(&b), "10.0.0.2:5353")).0.is_empty());
        assert!(round.add_reply(packet(&c, srv(&c), "10.0.0.3:5353")).0.is_empty());
        let (found, _) = round.add_reply(packet(&c, a(&c), "10.0.0.3:5353"));
        assert_eq!(found, ["10.0.0.3:7946".parse().unwrap()]);

        // Of several addresses, the source of the answer is chosen.
        let mut packet = Packet::new_reply(0);
        let pointer = record(&c.service, RData::PTR(PTR(c.instance.clone())));
        packet.answers = vec![pointer, srv(&c), a(&b), a(&c)];
        let packet = packet.build_bytes_vec().unwrap();
        let reply = me.read_reply("10.0.0.3:5353".parse().unwrap(), &packet).unwrap();
        assert_eq!(
            DiscoveryRound::default().add_reply(reply).0,
            ["10.0.0.3:7946".parse().unwrap()]
        );
    }

    #[test]
    fn link_local_addresses_get_the_scope_of_the_receiving_link() {
        let me = service("me", "10.0.0.1");
        let other = service("other", "fe80::2");
        let answer = other.answer(&me.query(1).unwrap()).unwrap();
        let reply = me
            .read_reply("[fe80::2%3]:5353".parse().unwrap(), &answer)
            .unwrap();
        assert_eq!(
            DiscoveryRound::default().add_reply(reply).0,
            ["[fe80::2%3]:7946".parse().unwrap()]
        );
    }

    #[test]
    fn packet_with_an_excessive_record_count_or_truncated_header_is_rejected() {
        let mut packet = query_packet("_serf_testc._tcp.local", TYPE::PTR.into(), 1, false);
        packet[6..8].copy_from_slice(&[0xff, 0xff]);
        assert!(parse(&packet).is_none());
        assert!(parse(&packet[..11]).is_none());
    }

    /// Long node names and host names are truncated instead, and still resolve.
    #[test]
    fn cluster_name_must_fit_into_a_dns_label() {
        let ip = "10.0.0.1".parse().unwrap();
        assert!(Service::new(&"c".repeat(57), "n", "h", ip, 1).is_ok());
        assert_eq!(
            Service::new(&"c".repeat(58), "n", "h", ip, 1)
                .unwrap_err()
                .to_string(),
            format!(
                "the cluster name '{}' is too long, the limit is 57 bytes",
                "c".repeat(58)
            )
        );

        let long = Service::new("c", &"\u{fc}".repeat(128), &"h".repeat(300), ip, 1).unwrap();
        let answer = long.answer(&long.query(1).unwrap()).unwrap();
        assert_eq!(
            DiscoveryRound::default()
                .add_reply(long.read_reply(sender_addr(), &answer).unwrap())
                .0
                .len(),
            1
        );
    }

    proptest! {
        #[test]
        fn corrupt_mdns_packets_cause_no_panic(
            flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..8),
            noise in prop::collection::vec(any::<u8>(), 0..200),
            cut in any::<prop::sample::Index>(),
        ) {
            let me = service("me", "10.0.0.1");
            let mut packet = service("other", "10.0.0.2").answer(&me.query(1).unwrap()).unwrap();
            for (at, value) in flips {
                let at = at.index(packet.len());
                packet[at] = value;
            }
            let cut = cut.index(packet.len() + 1);

            for packet in [&packet[..], &packet[..cut], &noise] {
                me.answer(packet);
                if let Some(reply) = me.read_reply(sender_addr(), packet) {
                    let mut round = DiscoveryRound::default();
                    round.add_reply(reply);
                }
            }
        }
    }
}
