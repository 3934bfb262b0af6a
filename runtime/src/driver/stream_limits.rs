//! Admission control for inbound TCP streams: limits their total number, their number per source address, and
//! the memory for their messages.
//!
//! A stream holds a [`StreamPermit`] from accept to close, and reserves bytes from a shared budget as they
//! arrive. Dropping the permit releases its slot and its bytes. A length that a peer only announces reserves
//! nothing.
//!
//! A stream may be evicted to make room for a new one until it is authenticated, that is, until it has
//! delivered a message that the cluster's keys decrypt. The addresses of members have a separate pool of
//! slots, which other peers cannot exhaust.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use super::counters::{NetworkStats, increment};
use fyrd_core::node::Node;
use fyrd_core::serf::Event;

/// The maximum number of inbound streams in each of two pools: from members, and from other addresses.
/// memberlist serves at most 127 push/pulls. Twice that number stays far below the usual limit of 1,024
/// descriptors.
pub const STREAMS_MAX: usize = 256;

/// The maximum number of inbound streams from one address (IPv6: one /64). It is half of a pool, so that one
/// host cannot lock out the others, while a test cluster on a single host works as it does with memberlist.
const STREAMS_PER_SOURCE_MAX: usize = 128;

/// The maximum size of all unfinished stream messages together. It has room for three messages of the largest size, or
/// for some hundred in a cluster of thousands.
const STREAM_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The limits that a [`StreamLimiter`] enforces.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The maximum number of streams from members, and separately from other addresses.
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

/// Admits inbound streams within the limits. Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct StreamLimiter {
    limits: Limits,
    state: Arc<Mutex<LimiterState>>,
}

#[derive(Debug, Default)]
struct LimiterState {
    /// The admitted streams by id. A lower id means an older stream.
    streams: BTreeMap<u64, StreamEntry>,
    last_id: u64,
    bytes: usize,
    /// The source addresses of members, normalised by [`source_of`].
    members: HashSet<IpAddr>,
}

/// An admitted stream.
#[derive(Debug)]
struct StreamEntry {
    source: IpAddr,
    is_member: bool,
    /// Tells the stream's task to close it. `None` once the stream is authenticated, and cannot be evicted.
    evict: Option<oneshot::Sender<()>>,
}

/// A stream's slot, and its share of the byte budget. Both are released when the permit is dropped.
#[derive(Debug)]
pub(super) struct StreamPermit {
    limiter: StreamLimiter,
    /// The stream's id; `None` for an outbound stream, which needs no slot.
    id: Option<u64>,
    bytes: usize,
}

/// Completes when the stream is evicted to make room for another one.
pub(super) type Eviction = oneshot::Receiver<()>;

/// Counts and logs a stream that was closed to make room.
pub(super) fn record_eviction(stats: &NetworkStats, from: SocketAddr) {
    increment(&stats.counters.streams_yielded);
    stats.log_warning(format_args!(
        "too many concurrent streams, closed an unauthenticated one from={from}"
    ));
}

impl StreamLimiter {
    pub(super) fn new(limits: Limits) -> StreamLimiter {
        StreamLimiter {
            limits,
            state: Arc::default(),
        }
    }

    /// Adds the addresses in a member event to the members' addresses. Obsolete addresses are pruned only
    /// when there are too many: reading all members after each event would stall the driver for seconds when
    /// a large cluster reaps a thousand members at once.
    pub(super) fn handle_event(&self, event: &Event, node: &Node) {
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

    /// Admits a stream, and evicts an unauthenticated one if a limit is reached. Returns `None` if there is
    /// none.
    pub(super) fn admit(&self, from: SocketAddr) -> Option<(StreamPermit, Eviction)> {
        let source = source_of(from.ip());
        let mut admitted = self.lock();
        let is_member = admitted.members.contains(&source);
        if admitted.count(|stream| stream.source == source) >= self.limits.streams_per_source {
            admitted.evict_one(|stream| stream.source == source)?;
        }
        if admitted.count(|stream| stream.is_member == is_member) >= self.limits.streams {
            admitted.evict_one(|stream| stream.is_member == is_member)?;
        }

        admitted.last_id += 1;
        let number = admitted.last_id;
        let (evict, eviction) = oneshot::channel();
        let stream = StreamEntry {
            source,
            is_member,
            evict: Some(evict),
        };
        admitted.streams.insert(number, stream);

        let permit = StreamPermit {
            limiter: self.clone(),
            id: Some(number),
            bytes: 0,
        };
        Some((permit, eviction))
    }

    /// Creates the permit for an outbound stream. Only its bytes are limited.
    pub(super) fn outbound_permit(&self) -> StreamPermit {
        StreamPermit {
            limiter: self.clone(),
            id: None,
            bytes: 0,
        }
    }

    fn lock(&self) -> MutexGuard<'_, LimiterState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LimiterState {
    fn count(&self, of: impl Fn(&StreamEntry) -> bool) -> usize {
        self.streams.values().filter(|stream| of(stream)).count()
    }

    /// Evicts one unauthenticated stream among those that `of` selects: the oldest one of the source that has
    /// the most. Returns `None` if there is no such stream.
    fn evict_one(&mut self, of: impl Fn(&StreamEntry) -> bool) -> Option<()> {
        let evictable = || {
            let streams = self.streams.iter();
            streams.filter(|(_, stream)| stream.evict.is_some() && of(stream))
        };
        let mut sources: HashMap<IpAddr, usize> = HashMap::new();
        for (_, stream) in evictable() {
            *sources.entry(stream.source).or_default() += 1;
        }
        let most = sources.values().copied().max()?;
        let is_from_busiest_source = |stream: &StreamEntry| sources.get(&stream.source) == Some(&most);
        let number = evictable()
            .find(|(_, stream)| is_from_busiest_source(stream))
            .map(|(number, _)| *number)?;

        // Sending fails if the stream's task has just ended, which makes room as well.
        let evict = self.streams.remove(&number)?.evict?;
        let _ = evict.send(());
        Some(())
    }
}

impl StreamPermit {
    /// Reserves received bytes from the shared budget. Returns false if they would exceed it.
    pub(super) fn reserve_bytes(&mut self, bytes: usize) -> bool {
        let mut admitted = self.limiter.lock();
        let total = admitted.bytes.saturating_add(bytes);
        if total > self.limiter.limits.bytes {
            return false;
        }
        admitted.bytes = total;
        self.bytes += bytes;
        true
    }

    /// Returns a handle with which the driver can mark this stream as authenticated.
    pub(super) fn auth_handle(&self) -> StreamAuthHandle {
        StreamAuthHandle {
            limiter: self.limiter.clone(),
            id: self.id,
        }
    }
}

/// Lets the driver mark a stream as authenticated, while the stream's task keeps the permit.
#[derive(Debug)]
pub(super) struct StreamAuthHandle {
    limiter: StreamLimiter,
    id: Option<u64>,
}

impl StreamAuthHandle {
    /// Protects the stream from eviction. Call this once it has delivered a message that only a member can
    /// send.
    pub(super) fn mark_authenticated(self) {
        let mut admitted = self.limiter.lock();
        if let Some(stream) = self.id.and_then(|number| admitted.streams.get_mut(&number)) {
            stream.evict = None;
        }
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut admitted = self.limiter.lock();
        admitted.bytes -= self.bytes;
        if let Some(number) = self.id {
            admitted.streams.remove(&number);
        }
    }
}

/// The address by which the per-source limit groups streams: an IPv4 address, or an IPv6 /64 prefix, because
/// one host can use all addresses of a /64.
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

    fn small_limiter() -> StreamLimiter {
        StreamLimiter::new(Limits {
            streams: 3,
            streams_per_source: 2,
            bytes: 100,
        })
    }

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    /// Admits a stream, and marks it as authenticated.
    fn admit_authenticated(limiter: &StreamLimiter, from: &str) -> Option<StreamPermit> {
        let (permit, _) = limiter.admit(addr(from))?;
        permit.auth_handle().mark_authenticated();
        Some(permit)
    }

    #[test]
    fn streams_are_limited_per_source_and_in_total() {
        let limiter = small_limiter();
        let first = admit_authenticated(&limiter, "10.0.0.1:1").unwrap();
        let _second = admit_authenticated(&limiter, "[::ffff:10.0.0.1]:2").unwrap();
        assert!(limiter.admit(addr("10.0.0.1:3")).is_none());
        let _third = admit_authenticated(&limiter, "10.0.0.2:1").unwrap();
        assert!(limiter.admit(addr("10.0.0.3:1")).is_none());
        drop(first);
        assert!(limiter.admit(addr("10.0.0.1:4")).is_some());
    }

    #[test]
    fn an_ipv6_64_prefix_counts_as_one_source() {
        let limiter = small_limiter();
        let _first = admit_authenticated(&limiter, "[2001:db8::1]:1").unwrap();
        let _second = admit_authenticated(&limiter, "[2001:db8::2]:1").unwrap();
        assert!(limiter.admit(addr("[2001:db8::3]:1")).is_none());
        assert!(limiter.admit(addr("[2001:db8:0:1::3]:1")).is_some());
    }

    #[test]
    fn the_oldest_unauthenticated_stream_of_the_busiest_source_is_evicted_first() {
        let limiter = small_limiter();
        let is_evicted = |eviction: &mut Eviction| eviction.try_recv().is_ok();
        let (_a, mut lone) = limiter.admit(addr("10.0.0.1:1")).unwrap();
        let (_b, mut first) = limiter.admit(addr("10.0.0.2:1")).unwrap();
        let (_c, mut second) = limiter.admit(addr("10.0.0.2:2")).unwrap();

        let (_d, mut third) = limiter.admit(addr("10.0.0.3:1")).unwrap();
        assert_eq!(
            [&mut lone, &mut first, &mut second, &mut third].map(is_evicted),
            [false, true, false, false]
        );

        // Dropping the permit of an evicted stream does not free the slot of a newer stream.
        drop(_b);
        let (_e, _) = limiter.admit(addr("10.0.0.4:1")).unwrap();
        assert_eq!(
            [&mut lone, &mut second, &mut third].map(is_evicted),
            [true, false, false]
        );
        assert_eq!(limiter.lock().streams.len(), 3);
    }

    #[test]
    fn non_members_cannot_exhaust_the_stream_slots_of_members() {
        let limiter = small_limiter();
        limiter.set_members([addr("10.0.0.9:1").ip()].into_iter());
        let held: Vec<StreamPermit> = (1..4)
            .filter_map(|n| admit_authenticated(&limiter, &format!("10.0.0.{n}:1")))
            .collect();
        assert!(held.len() == 3 && limiter.admit(addr("10.0.0.5:1")).is_none());

        let (_permit, mut eviction) = limiter.admit(addr("10.0.0.9:1")).unwrap();
        drop(held);
        let strangers = (1..9).filter_map(|n| limiter.admit(addr(&format!("10.0.0.{n}:1"))));
        assert_eq!(strangers.collect::<Vec<_>>().len(), 8);
        assert!(eviction.try_recv().is_err(), "strangers do not move it");
    }

    #[test]
    fn member_events_rarely_trigger_a_full_scan_of_the_member_list() {
        let profile = Profile::builtin("lan").unwrap();
        let node = Node::new(NodeConfig::new("n", addr("10.1.0.1:1"), profile, 1), Time::ZERO).unwrap();
        let limiter = small_limiter();
        let mut scans = 0;
        let mut before = 0;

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
            let kind = MemberEventKind::Reap;
            let members = vec![Arc::new(member)];
            limiter.handle_event(&Event::Member { kind, members }, &node);

            // Each event adds an address, so the count fails to grow only when a full scan has pruned it.
            let count = limiter.lock().members.len();
            scans += usize::from(count <= before);
            before = count;
        }

        assert_eq!(scans, 1000 / (STREAMS_MAX + 2));
    }

    #[test]
    fn dropping_a_permit_returns_its_bytes_to_the_shared_budget() {
        let limiter = small_limiter();
        let (mut first, _) = limiter.admit(addr("10.0.0.1:1")).unwrap();
        let (mut second, _) = limiter.admit(addr("10.0.0.2:1")).unwrap();

        assert!(first.reserve_bytes(60));
        assert!(!second.reserve_bytes(41));
        assert!(second.reserve_bytes(40));

        drop(first);
        assert!(second.reserve_bytes(60));
        drop(second);
        let admitted = limiter.lock();
        assert_eq!((admitted.streams.len(), admitted.bytes), (0, 0));
    }
}
