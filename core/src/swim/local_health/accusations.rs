//! Warns the operator if other members repeatedly suspect this node or declare it dead (accusations), or if
//! the operating system refuses to send.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tracing::warn;

use crate::swim::Context;
use crate::swim::members::Facts;
use crate::time::Time;

/// The highest number of accusations against this node that are remembered. Three are enough for a warning.
const MAX_ACCUSATIONS: usize = 64;

/// The least time between two log lines about the same problem.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Decides whether a repeated problem is worth another log line.
#[derive(Debug, Default)]
struct LogThrottle {
    logged: Option<Time>,
    /// The number of times that the problem has occurred since the last log line.
    suppressed: u32,
}

impl LogThrottle {
    /// Counts the problem. If it is to be logged, returns how often it occurred since the last log line.
    fn admit(&mut self, now: Time) -> Option<u32> {
        if self.logged.is_some_and(|at| now.since(at) < WARNING_INTERVAL) {
            self.suppressed = self.suppressed.saturating_add(1);
            return None;
        }
        self.logged = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// The time after which an accusation expires.
const ACCUSATION_WINDOW: Duration = Duration::from_secs(180);

/// The number of accusations that suggests a fault of this host, if they come from several members.
const MIN_ACCUSATIONS: usize = 3;

/// Collects the accusations against this node. They can show a fault that this node does not notice itself:
/// other members get no answers from it.
#[derive(Debug, Default)]
pub struct Accusations {
    /// The time of each accusation, and the accuser. `None` stands for an accusation from a push/pull, which
    /// does not name the accuser.
    received: VecDeque<(Time, Option<Box<str>>)>,
    accusation_log: LogThrottle,
    send_error_log: LogThrottle,
}

impl Accusations {
    /// Records an accusation, and drops the expired ones.
    pub fn add(&mut self, now: Time, from: Option<&str>) {
        while self.received.len() >= MAX_ACCUSATIONS
            || self.received.front().is_some_and(|(at, _)| is_expired(*at, now))
        {
            self.received.pop_front();
        }
        self.received.push_back((now, from.map(Box::from)));
    }

    /// Records an accusation against this node, and logs a warning if there were several. This node has
    /// received it, so it is not isolated. But other members may be unable to reach its announced address, or
    /// this host may be overloaded.
    pub fn note(&mut self, cx: &Context<'_>, others: usize, from: &str) {
        self.add(cx.now, Some(from).filter(|from| !cx.is_me(from)));
        let count = self.count(cx.now, others);
        if count > 0 && !cx.is_confined_to_loopback && self.accusation_log.admit(cx.now).is_some() {
            let addr = cx.config.facts.socket();
            warn!(target: "memberlist", "Other members get no answers from this host at {addr} ({count} times in the \
                last 3 minutes), although it receives their packets. Check that the address is correct and \
                reachable over UDP and TCP (NAT, firewall), and that this host is not overloaded");
        }
    }

    /// Logs, at a limited rate, that the operating system has refused to send a ping.
    pub fn note_send_error(&mut self, cx: &Context<'_>, member: &Facts, reason: &str) {
        if !cx.is_confined_to_loopback
            && let Some(more) = self.send_error_log.admit(cx.now)
        {
            let name = &member.name;
            let to = member.socket();
            warn!(target: "memberlist", "This host cannot send to {name} at {to}: {reason}. This is a local error, \
                not a failure of {name}: check this host's routes and firewall (similar errors since the last \
                warning: {more})");
        }
    }

    /// The number of recent accusations, or 0 if they do not show a fault of this host. That is so if there
    /// are fewer than `MIN_ACCUSATIONS`, or if all come from one of several members: then that member may be at fault.
    pub fn count(&self, now: Time, others: usize) -> usize {
        let recent = self.received.iter().filter(|(at, _)| !is_expired(*at, now));
        let accusers: Vec<Option<&str>> = recent.map(|(_, from)| from.as_deref()).collect();
        let names: BTreeSet<&str> = accusers.iter().copied().flatten().collect();
        let anonymous = accusers.iter().filter(|from| from.is_none()).count();
        let several = names.len() > 1 || anonymous >= MIN_ACCUSATIONS || others == 1;
        match accusers.len() {
            count if count >= MIN_ACCUSATIONS && several => count,
            _ => 0,
        }
    }
}

fn is_expired(at: Time, now: Time) -> bool {
    now.since(at) >= ACCUSATION_WINDOW
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One accuser is enough if it is the only peer.
    #[test]
    fn three_suspicions_from_more_than_one_peer_indicate_a_local_fault() {
        // The number of other members, the time and sender of each accusation, and the expected count after
        // 100 s.
        type Received = &'static [(u64, &'static str)];
        let table: [(usize, Received, usize); 7] = [
            (5, &[(1, "a"), (2, "b")], 0),
            (5, &[(1, "a"), (2, "b"), (3, "a")], 3),
            (5, &[(1, "a"), (2, "a"), (3, "a"), (4, "a")], 0),
            (1, &[(1, "a"), (2, "a"), (3, "a")], 3),
            (5, &[(1, ""), (30, ""), (60, "")], 3),
            (5, &[(1, ""), (2, "a"), (3, "a")], 0),
            (5, &[(1, "a"), (2, "b"), (3, ""), (99, "c")], 4),
        ];

        let at = |secs| Time::ZERO + Duration::from_secs(secs);
        for (others, history, expected) in table {
            let mut accusations = Accusations::default();
            for (second, from) in history {
                accusations.add(at(*second), Some(*from).filter(|from| !from.is_empty()));
            }
            assert_eq!(accusations.count(at(100), others), expected, "{history:?}");
            assert_eq!(accusations.count(at(281), others), 0, "{history:?}");
        }

        let mut accusations = Accusations::default();
        for _ in 0..1000 {
            accusations.add(at(1), Some("a"));
        }
        assert_eq!(accusations.received.len(), MAX_ACCUSATIONS);
    }

    #[test]
    fn a_repeated_warning_is_logged_once_a_minute_with_the_number_suppressed() {
        let mut accusation_log = LogThrottle::default();
        let logged: Vec<(u64, u32)> = (0..130)
            .filter_map(|second| {
                let now = Time::ZERO + Duration::from_secs(second);
                accusation_log.admit(now).map(|suppressed| (second, suppressed))
            })
            .collect();
        assert_eq!(logged, [(0, 0), (60, 59), (120, 59)]);
    }
}
