//! Counts and logs network errors. The number of log lines is limited by the log itself.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use fyrd_keys::Keyring;

use crate::pace::Pace;
use fyrd_core::swim::measures::Tally;

/// The number of packets that all members together may seal with one key before the agent advises a new key. Nonces are
/// random. At 2^32 packets, the odds that two nonces are equal reach 2^-33, the most that NIST allows for AES-GCM.
pub const SEALED_BY_ONE_KEY: u64 = 1 << 31;

/// The advice about a key that has sealed too many packets.
pub const ROTATE: &str = "replace it with `fyrd keys rotate`";

/// The minimum time between two log lines about another cluster's label. A host with a wrong address or label goes on
/// sending until an operator notices.
const OTHER_CLUSTER_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of hosts whose rejected packets the agent remembers. Each host becomes a series of a metric, and
/// anybody can send packets from many addresses.
const REJECTED_MAX: usize = 8;

/// The time for which the agent remembers a host. A host with another key dials the members that it knows more often
/// than this.
const REJECTED_FOR: Duration = Duration::from_secs(600);

/// Declares the driver's counters twice: as atomics for the driver's tasks, and as plain numbers for readers.
macro_rules! counters {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// The driver's counters since its start.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct DriverCounters {
            $($(#[$doc])+ pub $name: u64,)+
        }

        /// The running counters.
        #[derive(Debug, Default)]
        pub(super) struct Counters {
            $(pub(super) $name: AtomicU64,)+
        }

        impl Counters {
            pub(super) fn read(&self) -> DriverCounters {
                DriverCounters { $($name: self.$name.load(Ordering::Relaxed),)+ }
            }
        }
    };
}

counters! {
    /// Datagrams received, good and bad.
    datagrams_received,
    /// Datagrams handed to the operating system.
    datagrams_sent,
    /// Bytes of datagrams that this gateway has passed on to its guests.
    guest_bytes,
    /// Datagrams that could not be decoded.
    datagrams_refused,
    /// Datagrams with the label of another cluster.
    datagrams_mislabelled,
    /// Datagrams that no key opened, including plaintext when encryption is on.
    datagrams_undecryptable,
    /// Datagrams outside of the replay window.
    datagrams_stale,
    /// Datagrams that could not be sent.
    datagrams_unsent,
    /// Errors of the UDP socket while receiving.
    receive_errors,
    /// Inbound streams that were admitted.
    streams_accepted,
    /// Inbound streams that were closed at once because of a limit.
    streams_over_cap,
    /// Inbound streams that had shown no key and were closed to make room for new streams.
    streams_yielded,
    /// Inbound streams that brought no readable message in time.
    streams_refused,
    /// Inbound streams with the label of another cluster.
    streams_mislabelled,
    /// Events that a slow subscriber lost.
    events_dropped,
}

/// The counters and estimates that the driver's tasks share.
#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) counters: Counters,
    /// Packets that the primary key has sealed since the start.
    pub(super) sealed_by_primary: AtomicU64,
    /// The estimated number of packets that all members together have sealed with that key since the start.
    pub(super) sealed_by_all: AtomicU64,
    /// Limits log lines about other clusters.
    other_clusters: Mutex<Pace>,
    traffic: Mutex<Traffic>,
    /// The hosts whose packets or streams were rejected, with the time of the last rejection.
    rejected: Mutex<BTreeMap<IpAddr, Instant>>,
}

/// The network traffic since the statistics were last taken.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Traffic {
    /// The sizes of sent datagrams.
    pub udp_sent: Tally,
    /// The sizes of received datagrams.
    pub udp_received: Tally,
    /// The sizes of messages sent over streams.
    pub tcp_sent: Tally,
    /// The number of streams that peers opened.
    pub tcp_accepted: u64,
    /// The number of streams that this agent opened.
    pub tcp_connected: u64,
}

impl Traffic {
    /// Adds later traffic.
    pub fn merge(&mut self, later: &Traffic) {
        self.udp_sent.merge(&later.udp_sent);
        self.udp_received.merge(&later.udp_received);
        self.tcp_sent.merge(&later.tcp_sent);
        self.tcp_accepted += later.tcp_accepted;
        self.tcp_connected += later.tcp_connected;
    }
}

impl Ledger {
    pub(super) fn new() -> Ledger {
        Ledger {
            counters: Counters::default(),
            sealed_by_primary: AtomicU64::new(0),
            sealed_by_all: AtomicU64::new(0),
            other_clusters: Mutex::new(Pace::new(OTHER_CLUSTER_LOG_INTERVAL)),
            traffic: Mutex::default(),
            rejected: Mutex::default(),
        }
    }

    /// Logs an error that a peer has caused.
    pub(super) fn peer_error(&self, text: std::fmt::Arguments<'_>) {
        tracing::error!(target: "memberlist", "{text}");
    }

    /// Logs a rejected packet or stream, and remembers its sender.
    pub(super) fn rejected(&self, reason: impl Display, from: SocketAddr) {
        self.peer_error(format_args!("{reason} from={from}"));
        let now = Instant::now();
        let mut rejected = self.rejected.lock().unwrap_or_else(PoisonError::into_inner);
        rejected.retain(|_, last| now.duration_since(*last) < REJECTED_FOR);
        let ip = from.ip().to_canonical();
        if rejected.len() < REJECTED_MAX || rejected.contains_key(&ip) {
            rejected.insert(ip, now);
        }
    }

    /// The hosts whose packets or streams were rejected within the last [`REJECTED_FOR`].
    pub(super) fn rejected_senders(&self) -> Vec<IpAddr> {
        let rejected = self.rejected.lock().unwrap_or_else(PoisonError::into_inner);
        let lately = rejected.iter().filter(|(_, last)| last.elapsed() < REJECTED_FOR);
        lately.map(|(ip, _)| *ip).collect()
    }

    /// Logs a packet with another cluster's label. Such packets arrive for as long as a member has the wrong address or
    /// label. So the number of these lines is limited, to leave room for other errors.
    pub(super) fn other_cluster(&self, error: impl Display, from: SocketAddr) {
        let pace = self.other_clusters.lock().unwrap_or_else(PoisonError::into_inner);
        if pace.allows(Instant::now()) {
            tracing::error!(target: "memberlist", "{error} from={from}");
        }
    }

    /// Logs a warning about trouble that is normal under load.
    pub(super) fn warning(&self, text: std::fmt::Arguments<'_>) {
        tracing::warn!(target: "memberlist", "{text}");
    }

    /// Updates the number of packets that the primary key has sealed, and warns if it is too high. `members` is the
    /// number of members.
    pub(super) fn note_keyring(&self, keyring: &Keyring, members: usize) {
        let members = u64::try_from(members).unwrap_or(u64::MAX);
        let (before, sealed) = self.note_sealed(keyring.sealed_by_primary(), members);
        let worn = |sealed| sealed / SEALED_BY_ONE_KEY;
        if worn(sealed) > worn(before) {
            let key = keyring.primary().fingerprint();
            tracing::warn!(
                target: "memberlist",
                "The cluster has encrypted about {sealed} packets with key {key}: {ROTATE}"
            );
        }
    }

    /// Updates the number of packets that the primary key has sealed since the start. Returns the estimates for the
    /// whole cluster before and after this update. The estimates assume that each of the `members` members sends as
    /// many packets as this one.
    fn note_sealed(&self, sealed: u64, members: u64) -> (u64, u64) {
        let before = self.sealed_by_primary.swap(sealed, Ordering::Relaxed);
        let all_before = self.sealed_by_all.load(Ordering::Relaxed);
        // A lower number than before means that the primary key has changed.
        let (known, new) = match sealed.checked_sub(before) {
            Some(new) => (all_before, new),
            None => (0, sealed),
        };
        let all = known.saturating_add(new.saturating_mul(members));
        self.sealed_by_all.store(all, Ordering::Relaxed);
        (known, all)
    }

    /// Counts a sent datagram.
    pub(super) fn sent(&self, len: usize) {
        count(&self.counters.datagrams_sent);
        self.traffic().udp_sent.add(len as f64);
    }

    /// The traffic counters. Hold the lock only for a moment.
    pub(super) fn traffic(&self) -> std::sync::MutexGuard<'_, Traffic> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds one to a counter.
pub(super) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_senders_of_rejected_packets_are_remembered() {
        let ledger = Ledger::new();
        for number in (0..20).chain(0..3) {
            ledger.rejected("no key", SocketAddr::from(([10, 0, 0, number], 7946)));
        }
        let first = (0..8).map(|number| IpAddr::from([10, 0, 0, number]));
        assert_eq!(ledger.rejected_senders(), first.collect::<Vec<_>>());
    }

    #[test]
    fn the_estimate_of_sealed_packets_follows_the_size_and_a_new_key_resets_it() {
        let ledger = Ledger::new();
        assert_eq!(ledger.note_sealed(10, 3), (0, 30));
        assert_eq!(ledger.note_sealed(20, 1000), (30, 10_030));
        assert_eq!(ledger.note_sealed(20, 1000), (10_030, 10_030));
        assert_eq!(ledger.note_sealed(2, 1000), (0, 2000), "another key");
    }
}
