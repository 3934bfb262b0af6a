//! Detects whether this node is isolated, alone or with a few other members.
//!
//! A node that receives nothing cannot tell which members have failed, so it waits before it declares a suspect failed.
//! The operator learns of the partition sooner. The node reports it when several members have not answered a direct
//! ping, and fewer other members were heard in the meantime. After each ping without an answer, the node asks three
//! other members for an indirect ping. So a node that only loses packets, or whose cluster has lost a rack, still hears
//! enough members.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crate::swim::Context;
use crate::swim::members::{Members, NodeId, State};
use crate::time::Time;

/// The number of members that must have missed a direct ping before this node counts as cut off.
const MEMBERS: usize = 3;

/// The number of silent members, and of heard members, that are remembered and compared. The latest count.
const WEIGHED: usize = 8;

/// The number of probe intervals without a message after which an isolated node has lost its last contact.
const CONTACT: u32 = 3;

/// Detects whether this node is isolated.
#[derive(Debug)]
pub struct CutOff {
    /// When the last message was received.
    heard: Time,
    /// The sender of the last datagram.
    heard_from: Option<SocketAddr>,
    isolation: Isolation,
}

/// The signs for and against a cut.
#[derive(Debug, Default)]
struct Isolation {
    /// Members that have missed a direct ping, and were not heard since.
    silent: Latest,
    /// Members that were heard since the first silent member missed its ping.
    heard: Latest,
    /// The time when the present cut began. `None` if the operator was not told of a cut.
    told: Option<Time>,
}

/// The last addresses for which something happened, each with its time. The latest is last.
#[derive(Debug, Default)]
struct Latest(VecDeque<(SocketAddr, Time)>);

impl Latest {
    /// Notes an address. Returns true if the address is new.
    fn note(&mut self, addr: SocketAddr, now: Time) -> bool {
        let new = !self.forget(addr);
        if self.0.len() == WEIGHED {
            self.0.pop_front();
        }
        self.0.push_back((addr, now));
        new
    }

    /// Removes an address. Returns true if the address was there.
    fn forget(&mut self, addr: SocketAddr) -> bool {
        let before = self.0.len();
        self.0.retain(|(known, _)| *known != addr);
        self.0.len() < before
    }

    fn len(&self) -> usize {
        self.0.len()
    }

    /// The number of addresses that were noted after this time.
    fn since(&self, at: Time) -> usize {
        self.0.iter().filter(|(_, noted)| *noted > at).count()
    }
}

impl Isolation {
    /// Finds a time since which more members were silent than were heard. If no member was heard since then,
    /// `enough` silent members are sufficient.
    fn cut_off_since(&self, enough: usize) -> Option<Time> {
        let latest_first = self.silent.0.iter().rev();
        let weighed = |(silent, since)| {
            let heard = self.heard.since(since);
            let least = if heard == 0 { enough } else { MEMBERS };
            (silent >= least && silent > heard).then_some(since)
        };
        (1..).zip(latest_first.map(|(_, since)| *since)).find_map(weighed)
    }

    /// Notes that the cut began at `since`, and keeps only the signs that matter for its end.
    fn begin(&mut self, since: Time) {
        self.told = Some(since);
        let Isolation { silent, heard, .. } = self;
        silent.0.retain(|(_, at)| *at >= since);
        heard
            .0
            .retain(|(addr, at)| *at > since && !silent.0.iter().any(|(silent, _)| silent == addr));
    }
}

impl CutOff {
    pub fn new(now: Time) -> CutOff {
        CutOff {
            heard: now,
            heard_from: None,
            isolation: Isolation::default(),
        }
    }

    /// Returns true while this node seems to be isolated, and the operator was told so.
    pub fn is_told(&self) -> bool {
        self.isolation.told.is_some()
    }

    /// Notes that a message was received. Call this for each message. Returns the time since the last
    /// message.
    pub fn hear(&mut self, now: Time, from: Option<SocketAddr>) -> Duration {
        let silence = now.since(self.heard);
        self.heard = now;
        self.heard_from = from.or(self.heard_from);
        silence
    }

    /// When the last message was received.
    pub fn heard(&self) -> Time {
        self.heard
    }

    /// Subtracts a pause of this process from the silence, because the pause says nothing about the network.
    pub fn excuse(&mut self, now: Time, pause: Duration) {
        self.heard = (self.heard + pause).min(now);
    }

    /// Returns true if no message has arrived for more than two intervals. In each probe interval, a node
    /// usually gets one ack and one ping.
    pub fn is_silent(&self, cx: &Context<'_>, interval: Duration) -> bool {
        is_long(cx, interval, cx.now.since(self.heard))
    }

    /// Returns true if this node seems to be isolated, but still hears a member. The survivors of a mass failure do.
    pub fn is_in_minority(&self, now: Time, interval: Duration) -> bool {
        let is_in_contact = now.since(self.heard) <= CONTACT * interval;
        is_in_contact && self.isolation.told.is_some_and(|since| self.heard > since)
    }

    /// Returns true if no message arrives although another member is listed as alive.
    pub fn is_deaf(&self, cx: &Context<'_>, interval: Duration, members: &Members) -> bool {
        let is_other = |name: &str| !cx.is_me(name);
        let mut alive = members.iter().filter(|record| record.state == State::Alive);
        self.is_silent(cx, interval) && alive.any(|record| is_other(&record.facts.name))
    }

    /// The sender of the last datagram, if no message has arrived for half a probe interval.
    pub fn quiet_since(&self, cx: &Context<'_>, interval: Duration) -> Option<SocketAddr> {
        let is_quiet = cx.now.since(self.heard) > interval / 2;
        self.heard_from
            .filter(|_| is_quiet && cx.config.profile.refinements.minds_silence)
    }

    /// Notes that this member has not answered a direct ping in time. Returns true if this node now seems to be
    /// isolated. The caller must then tell the operator.
    pub fn note_silent(&mut self, now: Time, members: &Members, target: NodeId) -> bool {
        // A peer may have reported in the meantime that the member is gone.
        let target = members.get(target).filter(|record| !record.state.is_gone());
        let Some(addr) = target.map(|record| record.facts.socket()) else {
            return false;
        };
        self.isolation.silent.note(addr, now);
        if self.is_told() {
            return false;
        }
        let others = members.iter().filter(|member| !member.state.is_gone());
        // If only one other member is left, its silence says nothing about this node.
        let enough = others.skip(1).take(MEMBERS).count().max(2);
        let since = self.isolation.cut_off_since(enough);
        if let Some(since) = since {
            self.isolation.begin(since);
        }
        since.is_some()
    }

    /// Notes that this node or a peer has heard a member at this address. `is_judging` is true while any member is
    /// suspected. If the partition seems to be over, returns the time when it began.
    pub fn note_heard(&mut self, now: Time, from: SocketAddr, is_judging: bool) -> Option<Time> {
        let isolation = &mut self.isolation;
        if isolation.silent.len() == 0 && isolation.told.is_none() {
            return None;
        }
        let answers = isolation.silent.forget(from);
        let is_news = isolation.heard.note(from, now) || answers;
        let are_enough = isolation.heard.len() >= isolation.silent.len();
        let is_empty = isolation.silent.len() == 0;
        // A member that was heard during the cut does not show that the cut is over, unless no member is
        // silent or suspected any more.
        let is_over = (is_empty && !is_judging) || (is_news && are_enough);
        let told = isolation.told;
        if told.is_some() && is_over {
            *isolation = Isolation {
                told,
                ..Isolation::default()
            };
            return told;
        }
        if told.is_none() && is_empty {
            isolation.heard = Latest::default();
        }
        None
    }

    /// Notes that the member at this address is listed as gone, so the operator knows of its silence. This alone does
    /// not end a partition: if this node hears no other member, the member may be alive.
    pub fn note_gone(&mut self, addr: SocketAddr) {
        self.isolation.silent.forget(addr);
    }

    /// Ends the isolation. Returns true if this node was isolated.
    pub fn end(&mut self) -> bool {
        std::mem::take(&mut self.isolation).told.is_some()
    }
}

/// Returns true if a silence of this length is a reason to doubt this node's own connection. `interval` is
/// the time between two of its probes.
pub fn is_long(cx: &Context<'_>, interval: Duration, silence: Duration) -> bool {
    cx.config.profile.refinements.minds_silence && silence > 2 * interval
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::{alive, start};

    /// Says of hosts, by the last number of their address, in which second they are silent, heard or gone,
    /// and whether this node then takes itself for cut off.
    enum Say {
        Silent(u8, u64, bool),
        Heard(u8, u64, bool),
        Gone(u8, u64, bool),
    }

    /// A node with so many others, and after each step whether it is isolated.
    fn check(others: u8, steps: &[Say]) {
        let (mut swim, mut lab) = start(1);
        let names: Vec<String> = (2..2 + others).map(|host| format!("n{host}")).collect();
        for (host, name) in (2..).zip(&names) {
            swim.detector
                .liveness
                .handle_alive(&mut lab.at(Time::ZERO), &alive(name, host, 1));
        }
        let mut told = Vec::new();
        for (number, step) in steps.iter().enumerate() {
            let place = |host: u8, at: u64| {
                let addr = SocketAddr::from(([10, 0, 0, host], 7946));
                (addr, Time::ZERO + std::time::Duration::from_secs(at))
            };
            let isolated = match *step {
                Say::Silent(host, at, isolated) => {
                    let (_, now) = place(host, at);
                    let id = swim.members().find(&format!("n{host}")).expect("a member");
                    swim.detector.liveness.note_silence(&mut lab.at(now), id);
                    isolated
                }
                Say::Heard(host, at, isolated) => {
                    let (addr, now) = place(host, at);
                    swim.detector.liveness.note_heard(&mut lab.at(now), addr);
                    isolated
                }
                Say::Gone(host, at, isolated) => {
                    let (_, now) = place(host, at);
                    swim.detector
                        .liveness
                        .dead(&mut lab.at(now), &format!("n{host}"), 1, "x");
                    isolated
                }
            };
            assert_eq!(swim.is_isolated(), isolated, "{others} others, step {number}");
            if told.last().copied().unwrap_or(false) != isolated {
                told.push(isolated);
            }
            assert_eq!(lab.isolation, told, "{others} others, step {number}");
        }
    }

    use Say::{Gone, Heard, Silent};

    #[test]
    fn several_silent_members_are_told_once_while_no_other_is_heard() {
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
    fn a_node_that_hears_fewer_than_are_silent_is_cut_off_with_them() {
        let two_of_ten = [
            Silent(2, 1, false),
            Heard(9, 1, false),
            Silent(3, 2, false),
            Heard(9, 3, false),
            Silent(4, 4, true),
            // It is heard all the time.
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
            // What was heard before the last three does not count any more.
            Silent(5, 6, true),
        ];
        check(9, &with_help_of_others);
        // Both were silent, but not at the same time.
        check(2, &[Silent(2, 1, false), Heard(3, 2, false), Silent(3, 3, false)]);
        // Two silent members of five are not enough.
        check(4, &[Silent(2, 1, false), Heard(4, 2, false), Silent(3, 3, false)]);
    }

    #[test]
    fn while_a_suspicion_runs_a_member_heard_all_the_time_ends_nothing() {
        let (mut swim, mut lab) = start(1);
        for host in 2..11 {
            swim.detector
                .liveness
                .handle_alive(&mut lab.at(Time::ZERO), &alive(&format!("n{host}"), host, 1));
        }
        let at = |secs| Time::ZERO + std::time::Duration::from_secs(secs);
        let constant = SocketAddr::from(([10, 0, 0, 10], 7946));
        swim.detector.liveness.note_heard(&mut lab.at(at(1)), constant);
        for host in 2..5 {
            let id = swim.members().find(&format!("n{host}")).expect("a member");
            swim.detector.liveness.note_silence(&mut lab.at(at(host)), id);
            swim.detector.liveness.note_heard(&mut lab.at(at(host)), constant);
        }
        assert!(swim.is_isolated());
        swim.detector.liveness.suspect(&mut lab.at(at(5)), "n6", 1, "n10");
        for host in 2..5 {
            swim.detector
                .liveness
                .dead(&mut lab.at(at(6)), &format!("n{host}"), 1, "x");
        }
        swim.detector.liveness.note_heard(&mut lab.at(at(7)), constant);
        assert!(swim.is_isolated(), "a verdict is still to come");
        swim.detector.liveness.dead(&mut lab.at(at(8)), "n6", 1, "x");
        swim.detector.liveness.note_heard(&mut lab.at(at(9)), constant);
        assert!(!swim.is_isolated());
    }

    #[test]
    fn it_ends_once_as_many_are_heard_as_are_silent() {
        let alone = || vec![Silent(2, 1, false), Silent(3, 2, false), Silent(4, 3, true)];
        let heals = [Heard(9, 5, true), Heard(3, 5, false), Silent(2, 6, false)];
        check(9, &alone().into_iter().chain(heals).collect::<Vec<_>>());
        // While no member is heard, the verdicts may be wrong.
        let verdicts = [
            Gone(2, 4, true),
            Gone(3, 5, true),
            Gone(4, 6, true),
            Heard(9, 7, false),
        ];
        check(9, &alone().into_iter().chain(verdicts).collect::<Vec<_>>());
        // A probe that ends after the verdict says nothing.
        check(2, &[Gone(2, 1, false), Silent(3, 2, false), Silent(2, 3, false)]);
    }

    #[test]
    fn only_the_latest_are_weighed() {
        let (mut swim, mut lab) = start(1);
        for host in 2..200 {
            let name = format!("n{host}");
            swim.detector
                .liveness
                .handle_alive(&mut lab.at(Time::ZERO), &alive(&name, host, 1));
            let id = swim.members().find(&name).expect("a member");
            swim.detector.liveness.note_silence(&mut lab.at(Time::ZERO), id);
            let other = SocketAddr::from(([10, 0, 1, host], 7946));
            swim.detector.liveness.note_heard(&mut lab.at(Time::ZERO), other);
        }
        let isolation = &swim.detector.liveness.cut_off.isolation;
        assert!(isolation.silent.len() <= WEIGHED && isolation.heard.len() <= WEIGHED);
    }
}
