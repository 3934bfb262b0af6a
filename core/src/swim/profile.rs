//! Timing profiles: how often to probe, gossip and exchange states, and how long to wait for answers.

mod text;

use std::time::Duration;

use text::FieldAccessor;

use crate::swim::formulas::suspicion_bounds;
use crate::swim::sites::ProbePace;

/// An error in a profile. The message is one line with the profile's name, the key, the value and the bound.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("profile '{label}': {text}")]
pub struct ProfileError {
    label: String,
    text: String,
    unknown: Option<String>,
}

impl ProfileError {
    fn new(label: &str, text: &str) -> ProfileError {
        ProfileError {
            label: label.to_string(),
            text: one_line(text),
            unknown: None,
        }
    }

    /// The unknown key, if the error is a key that no profile has.
    pub fn unknown_key(&self) -> Option<&str> {
        self.unknown.as_deref()
    }
}

/// Keeps an error message on one line. The keys and values of a file can contain line breaks and control characters.
fn one_line(text: &str) -> String {
    let mut line = String::new();
    for letter in text.chars() {
        if letter.is_control() {
            line.extend(letter.escape_debug());
        } else {
            line.push(letter);
        }
    }
    line
}

/// Generates the structs, the table of their keys, and a zeroed profile from a list of `KEY: KIND(BOUNDS)`.
macro_rules! profile {
    (swim { $($(#[$doc:meta])* $key:ident: $kind:ident($($bound:expr),*),)* }
     serf { $($(#[$serf_doc:meta])* $serf_key:ident: $serf_kind:ident($($serf_bound:expr),*),)* }) => {
        /// Every value that a profile sets; `profiles/lan.toml` explains each of them.
        #[derive(Clone, Debug, PartialEq)]
        pub struct Profile {
            /// The profile's name, as shown in the banner.
            pub name: String,
            $($(#[$doc])* pub $key: value!($kind),)*
            /// The enabled refinements of failure detection. A profile file cannot disable them.
            pub refinements: Refinements,
            /// The settings of the Serf layer.
            pub serf: SerfProfile,
        }

        /// The settings of the Serf layer in a profile.
        #[derive(Clone, Debug, PartialEq)]
        pub struct SerfProfile {
            $($(#[$serf_doc])* pub $serf_key: value!($serf_kind),)*
        }

        /// Every key of a profile.
        const FIELDS: &[(&str, FieldAccessor)] = &[
            $((stringify!($key), FieldAccessor::$kind(|p| &mut p.$key $(, $bound)*)),)*
            $((
                concat!("serf.", stringify!($serf_key)),
                FieldAccessor::$serf_kind(|p| &mut p.serf.$serf_key $(, $serf_bound)*),
            ),)*
        ];

        impl Profile {
            /// A zeroed profile, to be filled with the values of `lan`.
            fn blank() -> Profile {
                Profile {
                    name: String::new(),
                    $($key: Default::default(),)*
                    refinements: Refinements::default(),
                    serf: SerfProfile { $($serf_key: Default::default(),)* },
                }
            }
        }
    };
}

/// The Rust type of a value of this kind.
macro_rules! value {
    (Time) => {
        Duration
    };
    (Count) => {
        usize
    };
    (Factor) => {
        u32
    };
    (Switch) => {
        bool
    };
}

const ZERO: Duration = Duration::ZERO;
const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The minimum `udp_buffer_size`: it fits an alive message with the longest name and tags.
const SMALLEST_UDP_BUFFER: usize = 1024;

/// The largest payload of a UDP datagram over IPv4.
const LARGEST_UDP_BUFFER: usize = 65_507;

profile! {
    swim {
        /// The timeout for one exchange over TCP.
        tcp_timeout: Time(MILLISECOND),
        /// The number of members that are asked for an indirect ping.
        indirect_checks: Count(0, 1000),
        /// The multiplier for the number of retransmissions of a broadcast.
        retransmit_mult: Factor(),
        /// The multiplier for the minimum suspicion timeout.
        suspicion_mult: Factor(),
        /// The maximum suspicion timeout, as a multiple of the minimum.
        suspicion_max_timeout_mult: Factor(),
        /// The interval between push/pulls in a small cluster; zero turns them off.
        push_pull_interval: Time(ZERO),
        /// The minimum interval between push/pulls with members whose digest differs; zero turns them off.
        repair_interval: Time(ZERO),
        /// While the digests of all probed members agree, only one in this many periodic push/pulls takes place.
        push_pull_thinning: Count(1, 1000),
        /// The interval between probes; zero turns them off.
        probe_interval: Time(ZERO),
        /// True if all nodes follow a shared schedule of which member probes which.
        probe_turns: Switch(),
        /// The timeout for a direct ping.
        probe_timeout: Time(MILLISECOND),
        /// The local health score stays below this number (Lifeguard).
        awareness_max_multiplier: Factor(),
        /// The interval between gossip rounds.
        gossip_interval: Time(MILLISECOND),
        /// The number of nodes to which a gossip round is sent.
        gossip_nodes: Count(1, 1000),
        /// The number of this node's successors on the hash ring that take turns as one target of each gossip
        /// round; zero makes all targets random.
        gossip_ring: Count(0, 100),
        /// The minimum number of transmissions of a member update, even if other members have already forwarded it;
        /// zero means that their copies are not counted.
        gossip_least: Count(0, 1000),
        /// The time for which updates are batched before they are first sent.
        eager_delay: Time(ZERO),
        /// The minimum interval between two rounds of eager gossip.
        eager_pause: Time(MILLISECOND),
        /// The minimum interval between two eager rounds that send the same update.
        eager_repeat: Time(ZERO),
        /// The percentage of a message's transmissions that are eager; zero turns eager gossip off.
        eager_share: Count(0, 100),
        /// The sustained rate limit of eager gossip, in packets per second.
        eager_rate: Count(1, 1_000_000),
        /// The burst limit of eager gossip, in packets.
        eager_burst: Count(1, 1_000_000),
        /// The time for which a dead node still gets gossip. After that, the node is removed from the list.
        gossip_to_the_dead_time: Time(ZERO),
        /// The largest datagram that this node builds, in bytes.
        udp_buffer_size: Count(SMALLEST_UDP_BUFFER, LARGEST_UDP_BUFFER),
        /// The time for which a node must be dead before its name may appear at another address; zero means
        /// never.
        dead_node_reclaim_time: Time(ZERO),
        /// True if an unanswered direct ping is not retried over TCP.
        disable_tcp_pings: Switch(),
        /// An ack counts as late after this multiple of the member's usual round-trip time.
        late_ack_mult: Factor(),
        /// The lower bound of the time after which an ack counts as late.
        late_ack_min: Time(ZERO),
        /// The upper bound of that time; zero means that an ack is late only when the direct ping times out.
        late_ack_max: Time(ZERO),
        /// The minimum interval between two refused connections to a suspect for both to count as evidence of its
        /// failure; zero means that refusals do not count.
        evidence_pause: Time(ZERO),
        /// The average number of members that check a suspect themselves.
        evidence_looks: Count(0, 1000),
        /// The number of other members whose connections must have been refused as well.
        evidence_confirmations: Count(0, 3),
    }
    serf {
        /// The maximum time for which member events are coalesced.
        coalesce_period: Time(ZERO),
        /// The idle time after which coalesced member events are delivered early.
        quiescent_period: Time(ZERO),
        /// The maximum time for which user events are coalesced.
        user_coalesce_period: Time(ZERO),
        /// The idle time after which coalesced user events are delivered early.
        user_quiescent_period: Time(ZERO),
        /// The timeout for the broadcast of a leave or force-leave.
        broadcast_timeout: Time(SECOND),
        /// How long a leaving node stays up after its broadcast, so that the broadcast can propagate.
        leave_propagate_delay: Time(ZERO),
        /// The number of Lamport times whose events are remembered.
        event_buffer: Count(1, 65_536),
        /// The number of Lamport times whose queries are remembered.
        query_buffer: Count(1, 65_536),
        /// The multiplier for the default query timeout.
        query_timeout_mult: Factor(),
        /// The interval at which old members and intents are removed.
        reap_interval: Time(MILLISECOND),
        /// The interval at which failed members are dialled again.
        reconnect_interval: Time(MILLISECOND),
        /// The time for which a failed member is kept.
        reconnect_timeout: Time(ZERO),
        /// The time for which a left member is kept.
        tombstone_timeout: Time(ZERO),
        /// The time for which an intent about an unknown member is kept.
        recent_intent_timeout: Time(ZERO),
        /// The interval at which the lengths of the broadcast queues are checked.
        queue_check_interval: Time(MILLISECOND),
        /// The queue length that triggers a warning.
        queue_depth_warning: Count(0, usize::MAX),
        /// The maximum queue length. Above it, the messages that were sent most often are dropped.
        max_queue_depth: Count(1, 10_000_000),
        /// If this is not zero, the maximum queue length is the larger of this number and twice the number of members.
        min_queue_depth: Count(0, 10_000_000),
    }
}

/// The key that turns off the mechanisms that Serf does not have.
const AS_SERF: &str = "as_serf";

/// The keys of mechanisms that need no tuning. Files may set them, but the commented profiles and the manual omit them.
/// Each default is defined next to its mechanism.
const INTERNAL_KEYS: [&str; 14] = [
    "repair_interval",
    "push_pull_thinning",
    "probe_turns",
    "gossip_ring",
    "gossip_least",
    "eager_delay",
    "eager_pause",
    "eager_repeat",
    "eager_share",
    "eager_rate",
    "eager_burst",
    "late_ack_mult",
    "evidence_looks",
    "evidence_confirmations",
];

impl Profile {
    /// The timing of probes and suspicions.
    pub fn pace(&self) -> ProbePace {
        ProbePace {
            interval: self.probe_interval,
            timeout: self.probe_timeout,
            suspicion_mult: self.suspicion_mult,
        }
    }

    /// Returns true if the node sends only what Serf does: no digests, lists of failed members or retries.
    /// `as_serf` selects that.
    #[doc(hidden)]
    pub fn behaves_as_serf(&self) -> bool {
        self.repair_interval.is_zero()
    }

    /// The longest time for which a user event waits for missing earlier ones
    /// (docs/internals/user-events.md#the-order-of-events). It allows for three push/pulls at the repair
    /// interval, and the timeout of the last one.
    pub fn gap_timeout(&self, members: usize) -> Duration {
        let pause = super::formulas::push_pull_interval(self.repair_interval, members);
        pause.saturating_mul(3).saturating_add(self.tcp_timeout)
    }

    /// The maximum suspicion timeout in a cluster of this size.
    pub fn longest_suspicion(&self, members: usize) -> Duration {
        self.suspicion_bounds(members, self.probe_interval).1
    }

    /// The shortest and the longest suspicion timeout, if members are probed at this interval.
    pub(crate) fn suspicion_bounds(&self, members: usize, interval: Duration) -> (Duration, Duration) {
        let max_mult = self.suspicion_max_timeout_mult;
        suspicion_bounds(self.suspicion_mult, max_mult, members, interval)
    }

    /// The keys that operators tune. Keys of the table `serf` are written `serf.KEY`.
    pub fn keys() -> impl Iterator<Item = &'static str> {
        let keys = FIELDS.iter().map(|(key, _)| *key);
        keys.filter(|key| !INTERNAL_KEYS.contains(key)).chain([AS_SERF])
    }

    /// A built-in profile: `lan`, `wan` or `local`.
    pub fn builtin(name: &str) -> Option<Profile> {
        text::builtin(name)
    }

    /// Parses a profile. Errors and the banner show `label`, usually the file name. Missing keys are inherited from the
    /// profile named by `base`, or from `lan`.
    pub fn parse(label: &str, text: &str) -> Result<Profile, ProfileError> {
        text::parse(label, text).map(|(profile, _)| profile)
    }

    /// Like [`Profile::parse`], but also returns the keys that a file without `base` lacks. A complete profile for an
    /// older version lacks the keys that are newer.
    pub fn parse_with_missing(label: &str, text: &str) -> Result<(Profile, Vec<&'static str>), ProfileError> {
        text::parse(label, text)
    }

    /// Turns off the mechanisms of gossip and probing that Serf does not have.
    fn behave_as_serf(&mut self) {
        self.repair_interval = ZERO;
        self.push_pull_thinning = 1;
        self.probe_turns = false;
        self.gossip_ring = 0;
        self.gossip_least = 0;
        self.eager_share = 0;
        self.late_ack_max = ZERO;
        self.evidence_pause = ZERO;
    }

    /// Refuses values that contradict each other.
    fn check_combinations(&self) -> Result<(), String> {
        let serf = &self.serf;
        if !self.probe_interval.is_zero() && self.probe_timeout >= self.probe_interval {
            return Err(excess(
                "probe_timeout",
                self.probe_timeout,
                "less than probe_interval",
                self.probe_interval,
            ));
        }
        if self.late_ack_min > self.late_ack_max && !self.late_ack_max.is_zero() {
            return Err(excess(
                "late_ack_min",
                self.late_ack_min,
                "at most late_ack_max",
                self.late_ack_max,
            ));
        }

        for (key, quiet, period_key, period) in [
            (
                "serf.quiescent_period",
                serf.quiescent_period,
                "coalesce_period",
                serf.coalesce_period,
            ),
            (
                "serf.user_quiescent_period",
                serf.user_quiescent_period,
                "user_coalesce_period",
                serf.user_coalesce_period,
            ),
        ] {
            if !period.is_zero() && quiet > period {
                return Err(excess(key, quiet, &format!("at most {period_key}"), period));
            }
        }

        if serf.queue_depth_warning > serf.max_queue_depth {
            return Err(format!(
                "serf.queue_depth_warning = {} must be at most max_queue_depth ({})",
                serf.queue_depth_warning, serf.max_queue_depth
            ));
        }
        Ok(())
    }

    /// Refuses a label that leaves too little room in a datagram. `label_overhead` is the number of bytes
    /// that the label takes.
    pub fn check_label(&self, label_overhead: usize) -> Result<(), String> {
        let least = SMALLEST_UDP_BUFFER + label_overhead;
        if label_overhead > 0 && self.udp_buffer_size < least {
            return Err(format!(
                "udp_buffer_size = {} in profile '{}' leaves too little room after the label, must be at least \
                 {least}",
                self.udp_buffer_size, self.name
            ));
        }
        Ok(())
    }
}

fn excess(key: &str, value: Duration, bound: &str, limit: Duration) -> String {
    format!("{key} = \"{value:?}\" must be {bound} ({limit:?})")
}

/// Refinements of failure detection that experiments can turn off one by one, to measure the effect of each.
///
/// Two refinements of Lifeguard (arXiv 1707.00788) are values of a profile instead: with
/// `awareness_max_multiplier` at 1 there is no local health, and with `suspicion_max_timeout_mult` at 1 all
/// suspicions have the same length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refinements {
    /// True if indirect pings ask for a nack (Lifeguard, local health probe).
    pub nacks: bool,
    /// True if the ping of a suspect also carries the suspicion (Lifeguard, buddy system).
    pub buddy: bool,
    /// True if a stall of this process extends the current probe by the whole stall, and suspicions by a part of it.
    /// Neither Lifeguard nor Serf does this.
    pub notices_pauses: bool,
    /// True if a node that receives nothing waits before it declares members failed, because it may itself be isolated.
    /// Neither Lifeguard nor Serf does this.
    pub minds_silence: bool,
}

impl Default for Refinements {
    fn default() -> Self {
        Refinements {
            nacks: true,
            buddy: true,
            notices_pauses: true,
            minds_silence: true,
        }
    }
}
