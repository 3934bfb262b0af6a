//! Admits inbound streams. There are limits for all streams, for those of each source, and for their bytes.
//!
//! A stream holds a [`Pass`] from accept to close, and takes bytes from the common budget as they arrive. Dropping the
//! pass returns everything. A length that a peer only announces costs nothing.
//!
//! A stream does not keep its slot by staying open. Until it has brought a message that the cluster's keys can decrypt,
//! it may be closed to make room for a new stream. Addresses of members have reserved slots, which unknown peers cannot
//! take.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::ledger::{Ledger, count};
use fyrd_core::node::Node;
use fyrd_core::serf::Event;

/// The maximum number of inbound streams from strangers, and also of those from members. memberlist serves at most 127
/// push/pulls. Twice that number stays far below the usual limit of 1,024 descriptors.
pub const STREAMS_MAX: usize = 256;

/// The maximum number of inbound streams from one address (IPv6: one /64). It is half of all places, so that one host
/// cannot lock out the other hosts, and a test cluster on one host works as with memberlist.
const STREAMS_PER_SOURCE_MAX: usize = 128;

/// The maximum size of all unfinished stream messages together. It has room for three messages of the largest size, or
/// for some hundred in a cluster of thousands.
const STREAM_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The limits of a [`Gate`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The maximum number of streams from strangers, and also of those from members.
    pub streams: usize,
    pub streams_per_source: usize,
    pub bytes: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            streams: STREAMS_MAX,
            streams_per_source: STREAMS_PER_SOURCE_MAX,
            bytes: STREAM_BYTES_MAX,
        }
    }
}

/// Admits streams and counts them. Clones share the counts.
#[derive(Clone, Debug)]
pub(super) struct Gate {
    limits: Limits,
    admitted: Arc<Mutex<Admitted>>,
}

#[derive(Debug, Default)]
struct Admitted {
    /// The streams by number. A lower number means an older stream.
    streams: BTreeMap<u64, StreamEntry>,
    last: u64,
    bytes: usize,
    /// The sources of members, as [`source_of`] returns them.
    members: HashSet<IpAddr>,
}

/// An admitted stream.
#[derive(Debug)]
struct StreamEntry {
    source: IpAddr,
    is_member: bool,
    /// Tells the stream's task to close it; `None` if the stream may stay.
    yields: Option<oneshot::Sender<()>>,
}

/// The permission for one stream. The stream's task holds it until it ends.
#[derive(Debug)]
pub(super) struct Pass {
    gate: Gate,
    /// The stream's number; `None` for an outbound stream.
    number: Option<u64>,
    bytes: usize,
}

/// Completes when the stream must close to make room.
pub(super) type Dismissal = oneshot::Receiver<()>;

/// Counts and logs a stream that was closed to make room.
pub(super) fn note_dismissed(ledger: &Ledger, from: SocketAddr) {
    count(&ledger.counters.streams_yielded);
    ledger.warning(format_args!(
        "too many concurrent streams, closed an unauthenticated one from={from}"
    ));
}

impl Gate {
    pub(super) fn new(limits: Limits) -> Gate {
        Gate {
            limits,
            admitted: Arc::default(),
        }
    }

    /// Updates the addresses of members after an event. Addresses that members have left are removed only when there
    /// are too many. If all members were read after each event, the driver would stop for seconds when a large cluster
    /// forgets a thousand members at once.
    pub(super) fn follow(&self, event: &Event, node: &Node) {
        let Event::Member { members, .. } = event else {
            return;
        };
        let addresses = members.iter().map(|member| source_of(member.addr.ip()));
        let count = {
            let mut admitted = self.lock();
            admitted.members.extend(addresses);
            admitted.members.len()
        };
        if count > 2 * node.known() + STREAMS_MAX {
            self.set_members(node.members().iter().map(|member| member.addr.ip()));
        }
    }

    /// Replaces the addresses of members.
    pub(super) fn set_members(&self, members: impl Iterator<Item = IpAddr>) {
        self.lock().members = members.map(source_of).collect();
    }

    /// Admits a stream. If there is no room, another stream is closed. Returns `None` if none can be closed.
    pub(super) fn admit(&self, from: SocketAddr) -> Option<(Pass, Dismissal)> {
        let source = source_of(from.ip());
        let mut admitted = self.lock();
        let is_member = admitted.members.contains(&source);
        if admitted.count(|stream| stream.source == source) >= self.limits.streams_per_source {
            admitted.make_room(|stream| stream.source == source)?;
        }
        if admitted.count(|stream| stream.is_member == is_member) >= self.limits.streams {
            admitted.make_room(|stream| stream.is_member == is_member)?;
        }
        admitted.last += 1;
        let number = admitted.last;
        let (yields, dismissal) = oneshot::channel();
        let stream = StreamEntry {
            source,
            is_member,
            yields: Some(yields),
        };
        admitted.streams.insert(number, stream);
        let pass = Pass {
            gate: self.clone(),
            number: Some(number),
            bytes: 0,
        };
        Some((pass, dismissal))
    }

    /// Creates the pass for an outbound stream. Only its bytes are limited.
    pub(super) fn dialled(&self) -> Pass {
        Pass {
            gate: self.clone(),
            number: None,
            bytes: 0,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Admitted> {
        self.admitted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Admitted {
    fn count(&self, of: impl Fn(&StreamEntry) -> bool) -> usize {
        self.streams.values().filter(|stream| of(stream)).count()
    }

    /// Closes one of the streams that `of` selects and that may be closed: the oldest stream of the source that has
    /// most of them. Returns `None` if there is no such stream.
    fn make_room(&mut self, of: impl Fn(&StreamEntry) -> bool) -> Option<()> {
        let yielding = || {
            let streams = self.streams.iter();
            streams.filter(|(_, stream)| stream.yields.is_some() && of(stream))
        };
        let mut sources: HashMap<IpAddr, usize> = HashMap::new();
        for (_, stream) in yielding() {
            *sources.entry(stream.source).or_default() += 1;
        }
        let most = sources.values().copied().max()?;
        let greedy = |stream: &StreamEntry| sources.get(&stream.source) == Some(&most);
        let number = yielding()
            .find(|(_, stream)| greedy(stream))
            .map(|(number, _)| *number)?;
        // Sending fails if the stream's task has just ended, which makes room as well.
        let yields = self.streams.remove(&number)?.yields?;
        let _ = yields.send(());
        Some(())
    }
}

impl Pass {
    /// Takes room for received bytes from the common budget. Returns false if the budget is used up.
    pub(super) fn take(&mut self, bytes: usize) -> bool {
        let mut admitted = self.gate.lock();
        let total = admitted.bytes.saturating_add(bytes);
        if total > self.gate.limits.bytes {
            return false;
        }
        admitted.bytes = total;
        self.bytes += bytes;
        true
    }

    /// Returns the claim by which this stream can keep its place.
    pub(super) fn claim(&self) -> Claim {
        Claim {
            gate: self.gate.clone(),
            number: self.number,
        }
    }
}

/// The claim by which a stream can keep its place.
#[derive(Debug)]
pub(super) struct Claim {
    gate: Gate,
    number: Option<u64>,
}

impl Claim {
    /// Lets the stream keep its place. Call this once the stream has brought a message that only a member can send.
    pub(super) fn grant(self) {
        let mut admitted = self.gate.lock();
        if let Some(stream) = self.number.and_then(|number| admitted.streams.get_mut(&number)) {
            stream.yields = None;
        }
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        let mut admitted = self.gate.lock();
        admitted.bytes -= self.bytes;
        if let Some(number) = self.number {
            admitted.streams.remove(&number);
        }
    }
}

/// The source that counts for the limits: an IPv4 address, or an IPv6 /64, because one host can use all addresses of a
/// /64.
fn source_of(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6((u128::from(v6) & !u128::from(u64::MAX)).into()),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use fyrd_core::node::NodeConfig;
    use fyrd_core::serf::{Member, MemberEventKind, MemberStatus, Tags};
    use fyrd_core::swim::profile::Profile;
    use fyrd_core::time::Time;

    use super::*;

    fn gate() -> Gate {
        Gate::new(Limits {
            streams: 3,
            streams_per_source: 2,
            bytes: 100,
        })
    }

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    /// A stream that has shown a key.
    fn trusted(gate: &Gate, from: &str) -> Option<Pass> {
        let (pass, _) = gate.admit(addr(from))?;
        pass.claim().grant();
        Some(pass)
    }

    #[test]
    fn streams_are_limited_per_source_and_in_total() {
        let gate = gate();
        let first = trusted(&gate, "10.0.0.1:1").unwrap();
        let _second = trusted(&gate, "[::ffff:10.0.0.1]:2").unwrap();
        assert!(gate.admit(addr("10.0.0.1:3")).is_none());
        let _third = trusted(&gate, "10.0.0.2:1").unwrap();
        assert!(gate.admit(addr("10.0.0.3:1")).is_none());
        drop(first);
        assert!(gate.admit(addr("10.0.0.1:4")).is_some());
    }

    #[test]
    fn an_ipv6_network_is_one_source() {
        let gate = gate();
        let _first = trusted(&gate, "[2001:db8::1]:1").unwrap();
        let _second = trusted(&gate, "[2001:db8::2]:1").unwrap();
        assert!(gate.admit(addr("[2001:db8::3]:1")).is_none());
        assert!(gate.admit(addr("[2001:db8:0:1::3]:1")).is_some());
    }

    #[test]
    fn the_oldest_unproven_stream_of_the_greediest_source_is_closed_first() {
        let gate = gate();
        let gone = |dismissal: &mut Dismissal| dismissal.try_recv().is_ok();
        let (_a, mut lone) = gate.admit(addr("10.0.0.1:1")).unwrap();
        let (_b, mut first) = gate.admit(addr("10.0.0.2:1")).unwrap();
        let (_c, mut second) = gate.admit(addr("10.0.0.2:2")).unwrap();
        let (_d, mut third) = gate.admit(addr("10.0.0.3:1")).unwrap();
        assert_eq!(
            [&mut lone, &mut first, &mut second, &mut third].map(gone),
            [false, true, false, false]
        );
        // Dropping an old pass late does not free the place of a newer stream.
        drop(_b);
        let (_e, _) = gate.admit(addr("10.0.0.4:1")).unwrap();
        assert_eq!(
            [&mut lone, &mut second, &mut third].map(gone),
            [true, false, false]
        );
        assert_eq!(gate.lock().streams.len(), 3);
    }

    #[test]
    fn members_have_places_of_their_own() {
        let gate = gate();
        gate.set_members([addr("10.0.0.9:1").ip()].into_iter());
        let held: Vec<Pass> = (1..4)
            .filter_map(|n| trusted(&gate, &format!("10.0.0.{n}:1")))
            .collect();
        assert!(held.len() == 3 && gate.admit(addr("10.0.0.5:1")).is_none());
        let (_pass, mut dismissal) = gate.admit(addr("10.0.0.9:1")).unwrap();
        drop(held);
        let strangers = (1..9).filter_map(|n| gate.admit(addr(&format!("10.0.0.{n}:1"))));
        assert_eq!(strangers.collect::<Vec<_>>().len(), 8);
        assert!(dismissal.try_recv().is_err(), "strangers do not move it");
    }

    #[test]
    fn many_events_cost_few_looks_at_all_members() {
        let profile = Profile::builtin("lan").unwrap();
        let node = Node::new(NodeConfig::new("n", addr("10.1.0.1:1"), profile, 1), Time::ZERO).unwrap();
        let gate = gate();
        let (mut looks, mut before) = (0, 0);
        for host in 0..1000_u16 {
            let [high, low] = host.to_be_bytes();
            let member = Member {
                name: "gone".into(),
                addr: IpAddr::from([10, 0, high, low]).into(),
                port: 1,
                tags: Tags::new(),
                status: MemberStatus::Left,
                protocol: [1, 5, 2],
                delegate: [2, 5, 5],
            };
            let (kind, members) = (MemberEventKind::Reap, vec![Arc::new(member)]);
            gate.follow(&Event::Member { kind, members }, &node);
            // Each event adds an address, unless the old ones are dropped.
            let count = gate.lock().members.len();
            looks += usize::from(count <= before);
            before = count;
        }
        assert_eq!(looks, 1000 / (STREAMS_MAX + 2));
    }

    #[test]
    fn the_common_budget_is_returned_with_the_pass() {
        let gate = gate();
        let (mut first, _) = gate.admit(addr("10.0.0.1:1")).unwrap();
        let (mut second, _) = gate.admit(addr("10.0.0.2:1")).unwrap();
        assert!(first.take(60));
        assert!(!second.take(41));
        assert!(second.take(40));
        drop(first);
        assert!(second.take(60));
        drop(second);
        let admitted = gate.lock();
        assert_eq!((admitted.streams.len(), admitted.bytes), (0, 0));
    }
}
