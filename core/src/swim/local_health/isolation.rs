//! Detects whether this node is isolated, alone or with a few other members.
//!
//! A node that receives nothing cannot tell which members have failed, so it waits before it declares a
//! suspect failed. The operator learns of the partition sooner. A member is "silent" if it has missed a
//! direct ping, and "heard" if a packet from it has arrived. The node reports isolation when several members
//! are silent, and fewer were heard in the meantime.
//!
//! After each unanswered ping, the node asks three other members for an indirect ping. So a node that only
//! loses packets, or whose cluster has lost a rack, still hears enough members.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crate::swim::Context;
use crate::swim::members::{Members, NodeId};
use crate::time::Time;

/// The number of members that must have missed a direct ping before this node counts as isolated.
const MIN_SILENT_MEMBERS: usize = 3;

/// How many of the latest silent members, and of the latest heard members, are remembered and compared.
const MAX_RECENT_ADDRS: usize = 8;

/// The number of probe intervals without a message after which an isolated node has lost its last contact.
const CONTACT_TIMEOUT_INTERVALS: u32 = 3;

/// A silence of more than this number of probe intervals suggests a fault of this node's own connection.
const LONG_SILENCE_INTERVALS: u32 = 2;

/// Detects whether this node is isolated.
#[derive(Debug)]
pub struct Isolation {
    /// When the last message was received.
    last_heard: Time,
    /// The sender of the last datagram.
    last_sender: Option<SocketAddr>,
    evidence: PartitionEvidence,
}

/// The evidence for and against a partition.
#[derive(Debug, Default)]
struct PartitionEvidence {
    /// Members that have missed a direct ping, and were not heard since.
    silent: RecentAddrs,
    /// Members that were heard since the first silent member missed its ping.
    heard: RecentAddrs,
    /// The time when the current partition began. `None` unless this node has reported that it is isolated.
    isolated_since: Option<Time>,
}

/// A bounded list of distinct addresses, each with the time at which it was last added. The latest is last.
#[derive(Debug, Default)]
struct RecentAddrs {
    entries: VecDeque<(SocketAddr, Time)>,
}

impl RecentAddrs {
    /// Notes an address. Returns true if the address is new.
    fn note(&mut self, addr: SocketAddr, now: Time) -> bool {
        let new = !self.forget(addr);
        if self.entries.len() == MAX_RECENT_ADDRS {
            self.entries.pop_front();
        }
        self.entries.push_back((addr, now));
        new
    }

    /// Removes an address. Returns true if the address was there.
    fn forget(&mut self, addr: SocketAddr) -> bool {
        let before = self.entries.len();
        self.entries.retain(|(known, _)| *known != addr);
        self.entries.len() < before
    }

    fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number of addresses that were noted after this time.
    fn since(&self, at: Time) -> usize {
        self.entries.iter().filter(|(_, noted)| *noted > at).count()
    }
}

impl PartitionEvidence {
    /// Finds a time since which more members were silent than were heard. If no member was heard since then,
    /// `min_silent` silent members are sufficient.
    fn find_isolation(&self, min_silent: usize) -> Option<Time> {
        let latest_first = self.silent.entries.iter().rev();
        let if_outnumbered = |(silent, since)| {
            let heard = self.heard.since(since);
            let threshold = if heard == 0 {
                min_silent
            } else {
                MIN_SILENT_MEMBERS
            };
            (silent >= threshold && silent > heard).then_some(since)
        };
        (1..)
            .zip(latest_first.map(|(_, since)| *since))
            .find_map(if_outnumbered)
    }

    /// Records that the partition began at `since`, and drops the evidence from before that time.
    fn begin(&mut self, since: Time) {
        self.isolated_since = Some(since);
        let PartitionEvidence { silent, heard, .. } = self;
        silent.entries.retain(|(_, at)| *at >= since);
        heard
            .entries
            .retain(|(addr, at)| *at > since && !silent.entries.iter().any(|(silent, _)| silent == addr));
    }
}

impl Isolation {
    pub fn new(now: Time) -> Isolation {
        Isolation {
            last_heard: now,
            last_sender: None,
            evidence: PartitionEvidence::default(),
        }
    }

    /// Returns true while this node seems to be isolated, and has reported that.
    pub fn is_isolated(&self) -> bool {
        self.evidence.isolated_since.is_some()
    }

    /// Notes that a message was received. Call this for each message. Returns the time since the last
    /// message.
    pub fn note_message(&mut self, now: Time, from: Option<SocketAddr>) -> Duration {
        let silence = now.since(self.last_heard);
        self.last_heard = now;
        self.last_sender = from.or(self.last_sender);
        silence
    }

    /// When the last message was received.
    pub fn last_heard(&self) -> Time {
        self.last_heard
    }

    /// Subtracts a pause of this process from the silence, because the pause says nothing about the network.
    pub fn discount_pause(&mut self, now: Time, pause: Duration) {
        self.last_heard = (self.last_heard + pause).min(now);
    }

    /// Returns true if no message has arrived for more than two intervals. In each probe interval, a node
    /// usually gets one ack and one ping.
    pub fn is_silent(&self, cx: &Context<'_>, interval: Duration) -> bool {
        is_long_silence(cx, interval, cx.now.since(self.last_heard))
    }

    /// Returns true if this node seems to be isolated, but still receives messages, as the survivors of a
    /// mass failure do.
    pub fn is_in_minority(&self, now: Time, interval: Duration) -> bool {
        let is_in_contact = now.since(self.last_heard) <= CONTACT_TIMEOUT_INTERVALS * interval;
        is_in_contact
            && self
                .evidence
                .isolated_since
                .is_some_and(|since| self.last_heard > since)
    }

    /// The sender of the last datagram, if no message has arrived for half a probe interval.
    pub fn last_sender_if_quiet(&self, cx: &Context<'_>, interval: Duration) -> Option<SocketAddr> {
        let is_quiet = cx.now.since(self.last_heard) > interval / 2;
        if is_quiet && cx.config.profile.refinements.minds_silence {
            self.last_sender
        } else {
            None
        }
    }

    /// Notes that this member has not answered a direct ping in time. Returns true if this node now seems to be
    /// isolated. The caller must then tell the operator.
    pub fn note_silent(&mut self, now: Time, members: &Members, target: NodeId) -> bool {
        // A peer may have reported in the meantime that the member is gone.
        let target = members.get(target).filter(|record| !record.state.is_gone());
        let Some(addr) = target.map(|record| record.facts.socket()) else {
            return false;
        };
        self.evidence.silent.note(addr, now);
        if self.is_isolated() {
            return false;
        }
        // If only one other member is left, its silence says nothing about this node.
        let min_silent = members.live().skip(1).take(MIN_SILENT_MEMBERS).count().max(2);
        let since = self.evidence.find_isolation(min_silent);
        if let Some(since) = since {
            self.evidence.begin(since);
        }
        since.is_some()
    }

    /// Notes that this node or a peer has heard a member at this address. `has_suspects` is true while any member is
    /// suspected. If the partition seems to be over, returns the time when it began.
    pub fn note_packet_from(&mut self, now: Time, from: SocketAddr, has_suspects: bool) -> Option<Time> {
        let evidence = &mut self.evidence;
        if evidence.silent.len() == 0 && evidence.isolated_since.is_none() {
            return None;
        }

        let was_silent = evidence.silent.forget(from);
        let is_new_contact = evidence.heard.note(from, now) || was_silent;
        let are_enough = evidence.heard.len() >= evidence.silent.len();
        let is_empty = evidence.silent.len() == 0;
        // A member that was heard during the partition does not show that the partition is over, unless no member is
        // silent or suspected any more.
        let is_over = (is_empty && !has_suspects) || (is_new_contact && are_enough);
        let isolated_since = evidence.isolated_since;

        if isolated_since.is_some() && is_over {
            *evidence = PartitionEvidence {
                isolated_since,
                ..PartitionEvidence::default()
            };
            return isolated_since;
        }
        if isolated_since.is_none() && is_empty {
            evidence.heard = RecentAddrs::default();
        }
        None
    }

    /// Stops counting the member at this address as silent, because it is now reported as dead or left. This
    /// alone does not end a partition: if this node hears no other member, the member may be alive.
    pub fn note_gone(&mut self, addr: SocketAddr) {
        self.evidence.silent.forget(addr);
    }

    /// Ends the isolation. Returns true if this node was isolated.
    pub fn end(&mut self) -> bool {
        std::mem::take(&mut self.evidence).isolated_since.is_some()
    }
}

/// Returns true if a silence of this length is a reason to doubt this node's own connection. `interval` is
/// the time between two of its probes.
pub fn is_long_silence(cx: &Context<'_>, interval: Duration, silence: Duration) -> bool {
    cx.config.profile.refinements.minds_silence && silence > LONG_SILENCE_INTERVALS * interval
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::{alive, start};

    /// An event in a test: the last byte of the host's address, the time in seconds, and whether the node
    /// must consider itself isolated afterwards.
    enum Step {
        Silent(u8, u64, bool),
        Heard(u8, u64, bool),
        Gone(u8, u64, bool),
    }

    /// Runs the steps on a node with `others` further members, and asserts after each whether it is isolated.
    fn check(others: u8, steps: &[Step]) {
        let (mut swim, mut env) = start(1);
        let names: Vec<String> = (2..2 + others).map(|host| format!("n{host}")).collect();
        for (host, name) in (2..).zip(&names) {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(name, host, 1));
        }

        let mut reports = Vec::new();
        for (number, step) in steps.iter().enumerate() {
            let place = |host: u8, at: u64| {
                let addr = SocketAddr::from(([10, 0, 0, host], 7946));
                (addr, Time::ZERO + std::time::Duration::from_secs(at))
            };
            let isolated = match *step {
                Step::Silent(host, at, isolated) => {
                    let (_, now) = place(host, at);
                    let id = swim.members().find(&format!("n{host}")).expect("a member");
                    swim.detector.liveness.note_silence(&mut env.at(now), id);
                    isolated
                }
                Step::Heard(host, at, isolated) => {
                    let (addr, now) = place(host, at);
                    swim.detector.liveness.note_packet_from(&mut env.at(now), addr);
                    isolated
                }
                Step::Gone(host, at, isolated) => {
                    let (_, now) = place(host, at);
                    swim.detector
                        .liveness
                        .handle_dead(&mut env.at(now), &format!("n{host}"), 1, "x");
                    isolated
                }
            };

            assert_eq!(swim.is_isolated(), isolated, "{others} others, step {number}");
            if reports.last().copied().unwrap_or(false) != isolated {
                reports.push(isolated);
            }
            assert_eq!(env.isolation, reports, "{others} others, step {number}");
        }
    }

    use Step::{Gone, Heard, Silent};

    #[test]
    fn isolation_is_reported_once_when_several_members_stop_answering() {
        check(
            1,
            &[Silent(2, 1, false), Silent(2, 2, false), Silent(2, 3, false)],
        );
        check(2, &[Silent(2, 1, false), Silent(3, 2, true), Silent(2, 3, true)]);
        let long = [
            Silent(2, 1, false),
            Silent(3, 2, false),
            Silent(2, 3, false),
            Silent(4, 4, true),
            Silent(5, 5, true),
        ];
        check(5, &long);
    }

    #[test]
    fn a_node_is_isolated_if_unresponsive_members_outnumber_responsive_ones() {
        let two_of_ten = [
            Silent(2, 1, false),
            Heard(9, 1, false),
            Silent(3, 2, false),
            Heard(9, 3, false),
            Silent(4, 4, true),
            // Host 9 stays reachable throughout.
            Heard(9, 5, true),
            Gone(2, 6, true),
            Gone(3, 7, true),
            Gone(4, 8, true),
            Heard(9, 9, false),
        ];
        check(9, &two_of_ten);

        let with_help_of_others = [
            Silent(2, 1, false),
            Heard(7, 2, false),
            Heard(8, 2, false),
            Heard(9, 2, false),
            Silent(3, 3, false),
            Heard(6, 4, false),
            Silent(4, 5, false),
            // Members heard before the last three missed pings no longer count.
            Silent(5, 6, true),
        ];
        check(9, &with_help_of_others);

        // Both were silent, but not at the same time.
        check(2, &[Silent(2, 1, false), Heard(3, 2, false), Silent(3, 3, false)]);
        // Two silent members of five are not enough.
        check(4, &[Silent(2, 1, false), Heard(4, 2, false), Silent(3, 3, false)]);
    }

    #[test]
    fn a_member_that_stayed_reachable_does_not_end_the_isolation_while_suspicions_remain() {
        let (mut swim, mut env) = start(1);
        for host in 2..11 {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{host}"), host, 1));
        }
        let at = |secs| Time::ZERO + std::time::Duration::from_secs(secs);
        let constant = SocketAddr::from(([10, 0, 0, 10], 7946));
        swim.detector
            .liveness
            .note_packet_from(&mut env.at(at(1)), constant);

        for host in 2..5 {
            let id = swim.members().find(&format!("n{host}")).expect("a member");
            swim.detector.liveness.note_silence(&mut env.at(at(host)), id);
            swim.detector
                .liveness
                .note_packet_from(&mut env.at(at(host)), constant);
        }
        assert!(swim.is_isolated());

        swim.detector.liveness.suspect(&mut env.at(at(5)), "n6", 1, "n10");
        for host in 2..5 {
            swim.detector
                .liveness
                .handle_dead(&mut env.at(at(6)), &format!("n{host}"), 1, "x");
        }
        swim.detector
            .liveness
            .note_packet_from(&mut env.at(at(7)), constant);
        assert!(swim.is_isolated(), "a verdict is still to come");

        swim.detector
            .liveness
            .handle_dead(&mut env.at(at(8)), "n6", 1, "x");
        swim.detector
            .liveness
            .note_packet_from(&mut env.at(at(9)), constant);
        assert!(!swim.is_isolated());
    }

    #[test]
    fn isolation_ends_once_unresponsive_members_no_longer_outnumber_responsive_ones() {
        let alone = || vec![Silent(2, 1, false), Silent(3, 2, false), Silent(4, 3, true)];
        let heals = [Heard(9, 5, true), Heard(3, 5, false), Silent(2, 6, false)];
        check(9, &alone().into_iter().chain(heals).collect::<Vec<_>>());
        // While no member is heard, the dead members may be alive, so the isolation lasts.
        let verdicts = [
            Gone(2, 4, true),
            Gone(3, 5, true),
            Gone(4, 6, true),
            Heard(9, 7, false),
        ];
        check(9, &alone().into_iter().chain(verdicts).collect::<Vec<_>>());
        // A probe that times out after its target was declared dead is ignored.
        check(2, &[Gone(2, 1, false), Silent(3, 2, false), Silent(2, 3, false)]);
    }

    #[test]
    fn isolation_detection_remembers_a_bounded_number_of_members() {
        let (mut swim, mut env) = start(1);
        for host in 2..200 {
            let name = format!("n{host}");
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(&name, host, 1));
            let id = swim.members().find(&name).expect("a member");
            swim.detector.liveness.note_silence(&mut env.at(Time::ZERO), id);
            let other = SocketAddr::from(([10, 0, 1, host], 7946));
            swim.detector
                .liveness
                .note_packet_from(&mut env.at(Time::ZERO), other);
        }
        let evidence = &swim.detector.liveness.isolation.evidence;
        assert!(evidence.silent.len() <= MAX_RECENT_ADDRS && evidence.heard.len() <= MAX_RECENT_ADDRS);
    }
}
