//! After a network partition, this node pings the members that failed while it was isolated.
//!
//! A node that is isolated declares all other members failed. The first packet after the partition brings back one
//! member. Without pings, the others would return one by one, over many seconds. In that time the list would show only
//! a part of the cluster, and the configuration of a load balancer that is made from the list would lose healthy hosts.
//! So the node pings all failed members at once. It counts as isolated until each of them has returned, or has had
//! enough time to answer.

use std::sync::Arc;
use std::time::Duration;

use crate::swim::Context;
use crate::swim::members::{Facts, Members, State};
use crate::swim::pending::Purpose;
use crate::swim::reach::after_failure::ReturnChecks;
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::time::Time;

/// A member stays failed after this many unanswered pings, but not before [`MIN_TIMEOUT`].
const TIMEOUT_PINGS: u32 = 3;

/// The minimum time for a member to answer. The first packets after a partition may be lost: the operating
/// system first resolves the next hop's MAC address, with one request a second, and drops the waiting packets
/// after three failures.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

/// If a member answers but is still listed as failed, its timeout is multiplied by this number.
const ACKED_TIMEOUT_MULT: u32 = 4;

/// The maximum number of members that are pinged in one [`BATCH_INTERVAL`].
const PINGS_PER_BATCH: usize = 50;

/// The pause between two batches of pings, so that the acks do not overflow the socket's buffer. Acks are
/// evaluated at the same interval.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// The maximum number of push/pulls after a partition. One is not enough, because its peer may have been
/// isolated as well.
const MAX_PUSH_PULLS: usize = 3;

/// The maximum number of ping rounds. Members that are declared failed during one round are pinged in the
/// next. If members still fail in the last round, the partition is not the reason.
const MAX_ROUNDS: u32 = 3;

/// Finds out which of the failed members are alive after a partition.
#[derive(Debug, Default)]
pub struct AfterPartition {
    targets: Vec<Target>,
    round: u32,
    /// When the present round began.
    round_started: Time,
    /// The number of members that have got a push/pull.
    push_pulls: usize,
}

/// A member that is pinged after the partition.
#[derive(Debug)]
struct Target {
    facts: Arc<Facts>,
    seq_no: u32,
    /// When the next ping is due.
    due: Time,
    acked: bool,
}

impl AfterPartition {
    /// The number of members whose state is not clear yet.
    pub fn len(&self) -> usize {
        self.targets.len()
    }

    /// Begins a round: pings the members that have failed at `since` or later, and `others`. Call this when a partition
    /// heals. Returns true if no member is left to ping.
    ///
    /// Some of these members may be listed as alive already, because a push/pull said so. They are pinged
    /// too, because users still see them as failed.
    pub fn begin(
        &mut self,
        cx: &mut Context<'_>,
        view: &mut View,
        returns: &mut ReturnChecks,
        since: Time,
        others: Vec<Arc<Facts>>,
    ) -> bool {
        let mut members = cx.delegate.failed_since(since);
        members.extend(others);
        if members.is_empty() || self.round == MAX_ROUNDS {
            *self = AfterPartition::default();
            return true;
        }
        self.round += 1;
        self.round_started = cx.now;
        let new_target = |facts| Target {
            facts,
            seq_no: cx.pending_requests.open(Purpose::AfterPartition),
            due: cx.now,
            acked: false,
        };
        self.targets = members.into_iter().map(new_target).collect();
        self.tick(cx, view, returns)
    }

    /// Pings the members that are due. Called when the timer fires. Returns true if no member is left to
    /// ping.
    pub fn tick(&mut self, cx: &mut Context<'_>, view: &mut View, returns: &mut ReturnChecks) -> bool {
        if self.targets.is_empty() {
            return false;
        }

        let mut sent = 0;
        let mut next: Option<Time> = None;
        for mut target in std::mem::take(&mut self.targets) {
            if target.acked
                && let Some(id) = view.members.find(&target.facts.name)
                && view.members.is_live(id)
            {
                returns.note_reached(cx, view, id);
            }
            if !self.is_awaited(cx, &view.members, returns, &target) {
                cx.pending_requests.close(target.seq_no);
                continue;
            }
            if target.due <= cx.now && sent < PINGS_PER_BATCH {
                sent += 1;
                target.due = cx.now + ping_interval(cx);
                ping_failed(cx, &view.members, &target);
            }

            let due = target.due.max(cx.now + BATCH_INTERVAL);
            next = Some(next.map_or(due, |next| next.min(due)));
            self.targets.push(target);
        }

        let Some(next) = next else {
            // Members that were declared failed during this round are pinged in the next round.
            return self.begin(cx, view, returns, self.round_started, Vec::new());
        };
        cx.timers.set(next, Timer::AfterPartition);
        false
    }

    /// Records a member's ack. Returns the member if this node should start a push/pull with it.
    pub fn handle_ack(&mut self, cx: &mut Context<'_>, members: &Members, seq_no: u32) -> Option<Arc<Facts>> {
        let mut targets = self.targets.iter_mut();
        let target = targets.find(|target| target.seq_no == seq_no && !target.acked)?;
        target.acked = true;
        let facts = Arc::clone(&target.facts);
        // The same packet may bring a refutation, so the member's state is checked a moment later.
        cx.timers
            .set_earliest(cx.now + BATCH_INTERVAL, Timer::AfterPartition);
        let needs_push_pull = members.live_named(&facts.name).is_none() && self.push_pulls < MAX_PUSH_PULLS;
        self.push_pulls += usize::from(needs_push_pull);
        needs_push_pull.then_some(facts)
    }

    /// Returns true while it is not clear whether this member is alive.
    fn is_awaited(
        &self,
        cx: &Context<'_>,
        members: &Members,
        returns: &ReturnChecks,
        target: &Target,
    ) -> bool {
        if let Some((id, record)) = members.entry(&target.facts.name)
            && (record.state == State::Left || record.state == State::Alive && !returns.awaits(id))
        {
            return false;
        }
        let timeout = (ping_interval(cx) * TIMEOUT_PINGS).max(MIN_TIMEOUT);
        let mult = if target.acked { ACKED_TIMEOUT_MULT } else { 1 };
        cx.now.since(self.round_started) < timeout * mult
    }
}

/// The time between two pings of a member.
fn ping_interval(cx: &Context<'_>) -> Duration {
    cx.config.profile.probe_timeout.max(BATCH_INTERVAL)
}

/// Pings a member. Unless it is listed as alive, the packet also has a suspect message, so that the member
/// can refute.
fn ping_failed(cx: &mut Context<'_>, members: &Members, target: &Target) {
    match members.by_name(&target.facts.name) {
        Some(record) if record.state != State::Alive => {
            cx.ping_suspect(&target.facts, record.incarnation, target.seq_no);
        }
        _ => cx.ping(&target.facts, target.seq_no),
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::swim::Swim;
    use crate::swim::testing::{TestEnv, alive, start};
    use crate::wire::message::Ack;

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    fn addr(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7946))
    }

    /// A node that has declared this many members failed during its isolation, and receives the first packet
    /// at 60 s.
    fn after_isolation(others: u8) -> (Swim, TestEnv) {
        let (mut swim, mut env) = start(1);
        let names: Vec<String> = (2..2 + others).map(|host| format!("n{host}")).collect();
        for (host, name) in (2..).zip(&names) {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(name, host, 1));
        }

        for name in &names {
            let id = swim.members().find(name).expect("a member");
            let record = swim.members().get(id).expect("a member");
            env.failed.push((at(9000), Arc::clone(&record.facts)));
            swim.detector.liveness.note_silence(&mut env.at(at(1000)), id);
        }
        for name in &names {
            swim.detector
                .liveness
                .handle_dead(&mut env.at(at(9000)), name, 1, "me");
        }
        assert!(swim.is_isolated());

        env.requires_ack = true;
        env.sent.clear();
        env.shared.timers = Default::default();

        swim.detector
            .liveness
            .note_packet_from(&mut env.at(at(60_000)), addr(2));
        (swim, env)
    }

    /// Fires all timers up to `until`.
    fn run(swim: &mut Swim, env: &mut TestEnv, until: Time) {
        while let Some(due) = env.shared.timers.next().filter(|due| *due <= until) {
            swim.handle_tick(&mut env.at(due));
        }
    }

    #[test]
    fn isolation_lasts_until_each_failed_member_has_returned_or_timed_out() {
        let (mut swim, mut env) = after_isolation(4);
        assert_eq!(
            env.sent,
            (2..6).map(addr).collect::<Vec<_>>(),
            "all are asked at once"
        );

        let requests = &env.shared.pending_requests;
        let is_asked = |seq_no: &u32| matches!(requests.get(*seq_no), Some(Purpose::AfterPartition));
        let pings: Vec<u32> = (0..100).filter(is_asked).collect();
        for (host, seq_no) in (2..5).zip(pings) {
            let name = format!("n{host}");
            let ack = Ack {
                seq_no,
                ..Ack::default()
            };
            swim.detector
                .handle_ack(&mut env.at(at(60_200)), addr(host), &ack);
            swim.detector
                .liveness
                .handle_alive(&mut env.at(at(60_200)), &alive(&name, host, 2));
        }

        run(&mut swim, &mut env, at(60_300));
        assert_eq!(env.answered, ["n2", "n3", "n4"], "listeners see them at once");
        assert!(swim.is_isolated(), "n5 may answer yet");

        run(&mut swim, &mut env, at(65_100));
        assert!(!swim.is_isolated());
        assert_eq!(env.isolation, [true, false]);
    }

    /// A push/pull has listed the members as alive before the first packet arrives.
    #[test]
    fn members_whose_recovery_is_unconfirmed_are_pinged_after_a_partition() {
        let (mut swim, mut env) = start(1);
        env.requires_ack = true;
        for (host, name) in [(2, "n2"), (3, "n3")] {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(name, host, 1));
            let id = swim.members().find(name).expect("a member");
            swim.detector.liveness.note_silence(&mut env.at(at(1000)), id);
        }
        for (host, name) in [(2, "n2"), (3, "n3")] {
            swim.detector
                .liveness
                .handle_dead(&mut env.at(at(9000)), name, 1, "me");
            swim.detector
                .liveness
                .handle_alive(&mut env.at(at(60_000)), &alive(name, host, 2));
        }

        env.sent.clear();
        swim.detector
            .liveness
            .note_packet_from(&mut env.at(at(60_001)), addr(2));

        assert_eq!(env.sent, [addr(2), addr(3)]);
        assert!(swim.is_isolated());
    }

    #[test]
    fn failed_members_of_a_large_cluster_are_pinged_in_batches() {
        let (mut swim, mut env) = after_isolation(120);
        assert_eq!(env.sent.len(), PINGS_PER_BATCH);
        run(&mut swim, &mut env, at(60_100));
        assert_eq!(env.sent.len(), 120);
        run(&mut swim, &mut env, at(65_100));
        assert_eq!(env.sent.len(), 1200, "ten pings each");
        assert!(!swim.is_isolated());
    }
}
