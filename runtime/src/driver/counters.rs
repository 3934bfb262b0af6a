//! The driver's counters and traffic statistics, and the logging of network errors. The logger rate-limits
//! the lines.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use fyrd_keys::Keyring;

use crate::log_throttle::LogThrottle;
use fyrd_core::swim::measures::Tally;

/// The number of packets that the whole cluster may encrypt with one key before the agent recommends a
/// rotation. Nonces are random: at 2^32 packets the probability of a collision reaches 2^-33, NIST's limit
/// for AES-GCM.
pub const KEY_USAGE_LIMIT: u64 = 1 << 31;

/// The advice for a key that has encrypted too many packets.
pub const ROTATE_KEY_ADVICE: &str = "replace it with `fyrd keys rotate`";

/// The minimum time between two log lines about another cluster's label. A host with a wrong address or label goes on
/// sending until an operator notices.
const OTHER_CLUSTER_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of senders of rejected packets that are remembered. Each becomes a metric series, and
/// anyone can send packets from many addresses.
const REJECTED_SENDERS_MAX: usize = 8;

/// How long the sender of a rejected packet is remembered. A host with the wrong key reconnects to its known
/// members more often than this.
const REJECTED_SENDER_TTL: Duration = Duration::from_secs(600);

/// Declares the driver's counters twice: as atomics for the driver's tasks, and as plain numbers for readers.
macro_rules! counters {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// The driver's counters since its start.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct DriverCounters {
            $($(#[$doc])+ pub $name: u64,)+
        }

        /// The atomic counters that the driver's tasks update.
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
    /// Datagrams received, whether valid or not.
    datagrams_received,
    /// Datagrams handed to the operating system.
    datagrams_sent,
    /// Bytes of datagrams that this gateway has relayed to hosts behind NAT.
    guest_bytes,
    /// Datagrams that could not be decoded.
    datagrams_refused,
    /// Datagrams with the label of another cluster.
    datagrams_mislabelled,
    /// Datagrams that no key could decrypt, including plaintext when encryption is on.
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
    /// Unauthenticated inbound streams that were closed to make room for new streams.
    streams_yielded,
    /// Inbound streams that did not deliver a readable message in time.
    streams_refused,
    /// Inbound streams with the label of another cluster.
    streams_mislabelled,
    /// Events that were dropped because a subscriber's queue was full.
    events_dropped,
}

/// The counters and estimates that the driver's tasks share.
#[derive(Debug)]
pub(super) struct NetworkStats {
    pub(super) counters: Counters,
    /// The number of packets that this agent has encrypted with the primary key since the start.
    pub(super) local_key_usage: AtomicU64,
    /// The estimated number of packets that the whole cluster has encrypted with that key since the start.
    pub(super) cluster_key_usage: AtomicU64,
    /// Rate-limits the log lines about packets with another cluster's label.
    other_cluster_log_limit: Mutex<LogThrottle>,
    traffic: Mutex<Traffic>,
    /// The hosts whose packets or streams were rejected, with the time of the last rejection.
    last_rejections: Mutex<BTreeMap<IpAddr, Instant>>,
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
    /// Adds the traffic of a later period to this one.
    pub fn merge(&mut self, later: &Traffic) {
        self.udp_sent.merge(&later.udp_sent);
        self.udp_received.merge(&later.udp_received);
        self.tcp_sent.merge(&later.tcp_sent);
        self.tcp_accepted += later.tcp_accepted;
        self.tcp_connected += later.tcp_connected;
    }
}

impl NetworkStats {
    pub(super) fn new() -> NetworkStats {
        NetworkStats {
            counters: Counters::default(),
            local_key_usage: AtomicU64::new(0),
            cluster_key_usage: AtomicU64::new(0),
            other_cluster_log_limit: Mutex::new(LogThrottle::new(OTHER_CLUSTER_LOG_INTERVAL)),
            traffic: Mutex::default(),
            last_rejections: Mutex::default(),
        }
    }

    /// Logs an error that a peer has caused.
    pub(super) fn log_peer_error(&self, text: std::fmt::Arguments<'_>) {
        tracing::error!(target: "memberlist", "{text}");
    }

    /// Logs a rejected packet or stream, and remembers its sender.
    pub(super) fn record_rejection(&self, reason: impl Display, from: SocketAddr) {
        self.log_peer_error(format_args!("{reason} from={from}"));
        let now = Instant::now();
        let mut rejected = self
            .last_rejections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        rejected.retain(|_, last| now.duration_since(*last) < REJECTED_SENDER_TTL);
        let ip = from.ip().to_canonical();
        if rejected.len() < REJECTED_SENDERS_MAX || rejected.contains_key(&ip) {
            rejected.insert(ip, now);
        }
    }

    /// The hosts whose packets or streams were rejected within the last [`REJECTED_SENDER_TTL`].
    pub(super) fn rejected_senders(&self) -> Vec<IpAddr> {
        let rejected = self
            .last_rejections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let recent = rejected
            .iter()
            .filter(|(_, last)| last.elapsed() < REJECTED_SENDER_TTL);
        recent.map(|(ip, _)| *ip).collect()
    }

    /// Logs a packet with another cluster's label. Such packets arrive for as long as a member has the wrong address or
    /// label. So the number of these lines is limited, to leave room for other errors.
    pub(super) fn log_other_cluster(&self, error: impl Display, from: SocketAddr) {
        let throttle = self
            .other_cluster_log_limit
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if throttle.allows(Instant::now()) {
            tracing::error!(target: "memberlist", "{error} from={from}");
        }
    }

    /// Logs a warning about a condition that is expected under load.
    pub(super) fn log_warning(&self, text: std::fmt::Arguments<'_>) {
        tracing::warn!(target: "memberlist", "{text}");
    }

    /// Updates the number of packets that were encrypted with the primary key, and warns each time the
    /// estimate for a cluster of `members` passes a multiple of [`KEY_USAGE_LIMIT`].
    pub(super) fn check_key_usage(&self, keyring: &Keyring, members: usize) {
        let members = u64::try_from(members).unwrap_or(u64::MAX);
        let (before, sealed) = self.update_key_usage(keyring.sealed_by_primary(), members);
        let limits_passed = |sealed| sealed / KEY_USAGE_LIMIT;
        if limits_passed(sealed) > limits_passed(before) {
            let key = keyring.primary().fingerprint();
            tracing::warn!(
                target: "memberlist",
                "The cluster has encrypted about {sealed} packets with key {key}: {ROTATE_KEY_ADVICE}"
            );
        }
    }

    /// Records that this agent has encrypted `sealed` packets with the primary key. Returns the cluster-wide
    /// estimate before and after the update, assuming that each of the `members` sends as many packets as
    /// this agent.
    fn update_key_usage(&self, sealed: u64, members: u64) -> (u64, u64) {
        let before = self.local_key_usage.swap(sealed, Ordering::Relaxed);
        let all_before = self.cluster_key_usage.load(Ordering::Relaxed);
        // A lower number than before means that the primary key has changed.
        let (known, new) = match sealed.checked_sub(before) {
            Some(new) => (all_before, new),
            None => (0, sealed),
        };
        let all = known.saturating_add(new.saturating_mul(members));
        self.cluster_key_usage.store(all, Ordering::Relaxed);
        (known, all)
    }

    /// Counts a sent datagram.
    pub(super) fn count_sent_datagram(&self, len: usize) {
        increment(&self.counters.datagrams_sent);
        self.traffic().udp_sent.add(len as f64);
    }

    /// Locks the traffic statistics. Release the guard promptly.
    pub(super) fn traffic(&self) -> std::sync::MutexGuard<'_, Traffic> {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds one to a counter.
pub(super) fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_eight_rejected_senders_are_remembered() {
        let stats = NetworkStats::new();
        for number in (0..20).chain(0..3) {
            stats.record_rejection("no key", SocketAddr::from(([10, 0, 0, number], 7946)));
        }
        let first = (0..8).map(|number| IpAddr::from([10, 0, 0, number]));
        assert_eq!(stats.rejected_senders(), first.collect::<Vec<_>>());
    }

    /// The estimate starts again when the primary key changes.
    #[test]
    fn key_usage_is_estimated_from_local_packets_times_cluster_size() {
        let stats = NetworkStats::new();
        assert_eq!(stats.update_key_usage(10, 3), (0, 30));
        assert_eq!(stats.update_key_usage(20, 1000), (30, 10_030));
        assert_eq!(stats.update_key_usage(20, 1000), (10_030, 10_030));
        assert_eq!(stats.update_key_usage(2, 1000), (0, 2000), "another key");
    }
}
