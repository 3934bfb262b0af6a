//! Waves: most transmissions of an update go out immediately, without waiting for the gossip round
//! (docs/internals/membership.md#eager-gossip).
//!
//! Compared with memberlist, only the time of sending differs. A message is sent no more often, a wave goes
//! to as many members as a round, and a part of the sends is left to the rounds. A token bucket limits the
//! number of packets. Messages above this limit wait for the next wave or round.
//!
//! | updates | their waves count against |
//! | --- | --- |
//! | routine: joins, restarts, the end of a leave | a small allowance, which is enough for a single change, and the limit |
//! | priority: all others about members | the limit |
//! | urgent: user events and queries | a limit of their own, so that members' updates do not delay them, and the limit |
//!
//! Each wave carries whatever waits.

use std::time::Duration;

use super::queue::{Part, Share};
use crate::swim::Context;
use crate::swim::members::Members;
use crate::swim::timers::Timer;
use crate::time::Time;

/// The fraction of a message's sends that go out in waves, in percent. The rounds send the rest, for members that were
/// out of reach for a moment.
pub const EAGER_PERCENT: usize = 75;

/// The time for which updates are batched before their first wave. Later updates share packets because of
/// [`MIN_WAVE_PAUSE`].
pub const BATCH_DELAY: Duration = Duration::ZERO;

/// The minimum pause between two waves.
pub const MIN_WAVE_PAUSE: Duration = Duration::from_millis(5);

/// The minimum pause between two waves with the same update. In this time, the members that have received the update
/// pass it on.
pub const MIN_REPEAT_PAUSE: Duration = Duration::from_millis(20);

/// The number of packets a second that go out in waves in the long run. In a flood of updates each member receives
/// about as many, and a Serf agent drops messages when 1,024 of them wait.
pub const PACKETS_PER_SECOND: usize = 60;

/// The number of packets that may go out in waves at once after a quiet time. They hold some hundred events.
pub const BURST_PACKETS: usize = 200;

/// The allowance for routine updates: packets a second in the long run, and at once. It covers the waves of one join,
/// which is an alive message and an intent, in a cluster of up to 10,000 members.
const ROUTINE_LIMIT: Limit = Limit { rate: 2, burst: 24 };

/// A cluster is forming if more than 1/`FORMING_DIVISOR` of its members are new.
const FORMING_DIVISOR: usize = 10;

/// Growth counts from the start again after this number of gossip intervals without a new member.
const GROWTH_GAP_INTERVALS: u32 = 5;

/// The pause between waves can grow to this multiple of its least value. It grows while updates keep arriving but do
/// not fill packets.
const MAX_PAUSE_MULT: u32 = 8;

/// Decides when the next wave is sent.
#[derive(Debug, Default)]
pub(super) struct Waves {
    /// True if waves can be sent as soon as there is an update. False if the bucket is empty, or if the cluster is
    /// forming.
    is_unthrottled: bool,
    /// Counts all waves.
    all: Throttle,
    /// Counts the waves that leave while an event or a query waits.
    urgent: Throttle,
    /// Counts the waves that leave while only routine updates wait.
    routine: TokenBucket,
    growth: Growth,
}

/// The messages that wait for a wave. Each value is true if all such messages were sent in a wave before, and `None`
/// if there are none.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting {
    pub any: Option<bool>,
    pub priority: Option<bool>,
    pub urgent: Option<bool>,
}

/// Spaces waves out, and limits their packets.
#[derive(Debug, Default)]
struct Throttle {
    /// The earliest time for the next wave.
    next: Time,
    /// The pause before `next`.
    pause: Duration,
    /// The earliest time for a wave with an update that was sent in a wave before.
    next_repeat: Time,
    bucket: TokenBucket,
}

/// Detects whether the cluster is forming. An update that is sent in that time reaches few members, because the
/// others are not known yet, and no sends would be left for them.
#[derive(Debug, Default)]
struct Growth {
    /// When a member was last added to the list.
    last: Time,
    /// The number of members before this growth began.
    from: usize,
}

impl Growth {
    /// When the growth counts as over: one gossip interval after the last new member. `None` if there is no
    /// growth to wait for.
    fn ends(&self, cx: &Context<'_>, members: usize) -> Option<Time> {
        let grown = members.saturating_sub(self.from);
        (grown * FORMING_DIVISOR > members).then(|| self.last + cx.config.profile.gossip_interval)
    }
}

/// A token bucket: the packets that may be sent at once. It is refilled at a steady rate.
#[derive(Debug, Default)]
struct TokenBucket {
    /// When the bucket is full again.
    full_at: Time,
}

impl TokenBucket {
    /// The time from which on the bucket has the packets for a wave.
    fn ready_at(&self, cx: &Context<'_>, limit: Limit) -> Time {
        self.full_at - limit.refill_time(limit.burst.saturating_sub(cx.config.profile.gossip_nodes))
    }

    /// Takes packets out of the bucket. Called after each wave.
    fn take(&mut self, cx: &Context<'_>, limit: Limit, packets: usize) {
        self.full_at = self.full_at.max(cx.now) + limit.refill_time(packets);
    }
}

/// The packets that a bucket gains in a second, and those that it holds.
#[derive(Clone, Copy, Debug)]
struct Limit {
    rate: usize,
    burst: usize,
}

impl Limit {
    fn of(cx: &Context<'_>) -> Limit {
        let rate = cx.config.profile.eager_rate;
        let burst = cx.config.profile.eager_burst;
        Limit { rate, burst }
    }

    fn refill_time(self, packets: usize) -> Duration {
        Duration::from_nanos(packets as u64 * 1_000_000_000 / self.rate.max(1) as u64)
    }
}

/// The number of a message's sends that may go out in waves. It is never higher than the number of other
/// members. Unless `is_repeated`, only the sends of the message's first wave count.
pub fn share(cx: &Context<'_>, members: &Members, is_repeated: bool) -> Share {
    let number = |count| u32::try_from(count).unwrap_or(u32::MAX);
    let others = number(members.len() - 1);
    let targets = number(cx.config.profile.gossip_nodes);
    Share {
        percent: cx.config.profile.eager_share as u32,
        most: if is_repeated { others } else { others.min(targets) },
    }
}

impl Waves {
    /// Call this when a member was added to the list. `members` is the number of members before.
    pub fn note_growth(&mut self, cx: &Context<'_>, members: usize) {
        if cx.now.since(self.growth.last) >= cx.config.profile.gossip_interval * GROWTH_GAP_INTERVALS {
            self.growth.from = members;
        }
        self.growth.last = cx.now;
    }

    /// Sets the timer of the next wave. Call this after each input.
    pub fn schedule(&mut self, cx: &mut Context<'_>, members: &Members, waiting: Waiting) {
        let not_before = self.not_before(cx, members);
        let allowed = self.routine_from(cx, members).max(not_before);
        self.is_unthrottled = allowed <= cx.now;
        let any = self.all.earliest(cx, waiting.any).map(|at| at.max(allowed));
        let priority = self
            .all
            .earliest(cx, waiting.priority)
            .map(|at| at.max(not_before));
        let urgent = self.earliest_urgent(cx, members, waiting);
        let Some(at) = [any, priority, urgent].into_iter().flatten().min() else {
            return;
        };
        let at = at.max(cx.now + cx.config.profile.eager_delay);
        cx.timers.set_earliest(at, Timer::Eager);
    }

    /// The part of a message's sends that belongs to a round, or to a packet that is sent anyway. If waves
    /// can be sent, they make their own sends soon, so the round leaves these out.
    pub fn part_outside_waves(&self, cx: &Context<'_>, members: &Members) -> Part {
        if self.is_unthrottled {
            Part::Rest(share(cx, members, true))
        } else {
            Part::All
        }
    }

    /// The time from which updates about members may have waves: the bucket has enough packets, and the cluster is not
    /// forming.
    fn not_before(&self, cx: &Context<'_>, members: &Members) -> Time {
        let refilled = self.all.bucket.ready_at(cx, Limit::of(cx));
        let grown = self.growth.ends(cx, members.len());
        grown.map_or(refilled, |grown| grown.max(refilled))
    }

    /// The time from which routine updates may have waves. An overloaded node leaves them to its rounds.
    fn routine_from(&self, cx: &Context<'_>, members: &Members) -> Time {
        self.routine
            .ready_at(cx, ROUTINE_LIMIT)
            .max(cx.slowness.overloaded_until(members))
    }

    /// The earliest time for a wave with events or queries.
    ///
    /// In a small cluster they wait until it has formed. Otherwise an event from the time when this node was alone would
    /// overtake the answer that tells a joining member to skip it. In a larger one they do not: during a rolling
    /// restart, a restarted node keeps finding new members for seconds.
    fn earliest_urgent(&self, cx: &Context<'_>, members: &Members, waiting: Waiting) -> Option<Time> {
        let at = self.urgent.earliest(cx, waiting.urgent)?;
        match self.growth.ends(cx, members.len()) {
            Some(formed) if members.len() <= FORMING_DIVISOR => Some(at.max(formed)),
            _ => Some(at),
        }
    }

    /// Called when the timer of a wave fires. Returns `None` if no wave may leave, and otherwise whether it may have
    /// messages that were sent in a wave before.
    pub fn begin(&mut self, cx: &Context<'_>, members: &Members, waiting: Waiting) -> Option<bool> {
        let urgent = self.earliest_urgent(cx, members, waiting);
        if urgent.is_some_and(|at| at <= cx.now) {
            return Some(cx.now >= self.urgent.next_repeat);
        }
        let is_held = self.routine_from(cx, members) > cx.now;
        let due = if is_held { waiting.priority } else { waiting.any };
        let may_repeat = cx.now >= self.all.next_repeat;
        let is_repeated = due?;
        if is_repeated && !may_repeat {
            return None;
        }
        let not_before = self.not_before(cx, members);
        if not_before > cx.now {
            self.all.next = not_before;
            return None;
        }
        Some(may_repeat)
    }

    /// Delays the next wave until this time.
    pub fn postpone(&mut self, until: Time) {
        self.all.next = until;
        self.urgent.next = until;
    }

    /// Ends the wave that began while these messages waited. [`Throttle::end`] explains the other parameters.
    pub fn end(&mut self, cx: &Context<'_>, waiting: Waiting, packets: usize, has_backlog: bool) {
        self.all.end(cx, packets, has_backlog);
        if waiting.urgent.is_some() {
            self.urgent.end(cx, packets, has_backlog);
        } else if waiting.priority.is_none() {
            self.routine.take(cx, ROUTINE_LIMIT, packets);
        }
    }
}

impl Throttle {
    /// The earliest time for a wave with these messages of [`Waiting`].
    fn earliest(&self, cx: &Context<'_>, waiting: Option<bool>) -> Option<Time> {
        let at = self.next.max(self.bucket.ready_at(cx, Limit::of(cx)));
        waiting.map(|is_repeated| if is_repeated { at.max(self.next_repeat) } else { at })
    }

    /// Ends a wave of this number of packets. `has_backlog` is true if the packets could not hold all due
    /// messages.
    ///
    /// The pause between two waves is at least that of the profile. If this process runs late, it is also at least the
    /// process's slack, because fuller packets make less work. While waves follow each other and their packets are not
    /// full, the pause grows, so that a trickle of updates shares packets.
    ///
    /// The pause between two waves with the same update is longer. It is a round trip, so that a short jam of the
    /// network does not hit both waves, but at most a gossip interval, because a round is due then anyway. If packets
    /// are full, this pause is not needed: sending all updates once takes long enough.
    fn end(&mut self, cx: &Context<'_>, packets: usize, has_backlog: bool) {
        let now = cx.now;
        let profile = &cx.config.profile;
        self.bucket.take(cx, Limit::of(cx), packets);
        if now >= self.next_repeat && !has_backlog {
            let round_trip = cx.slowness.round_trips.smoothed();
            self.next_repeat = now + round_trip.min(profile.gossip_interval).max(profile.eager_repeat);
        }
        let is_consecutive = now < self.next + self.pause;
        self.pause = if is_consecutive && !has_backlog {
            (self.pause * 2).min(profile.eager_pause * MAX_PAUSE_MULT)
        } else {
            profile.eager_pause
        };
        self.next = now + self.pause.max(cx.slowness.slack());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Swim;
    use crate::swim::gossip::compressor::Compressor;
    use crate::swim::testing::{Lab, alive, start};
    use crate::wire::message::Alive;

    /// Long after all are known.
    const T: Time = Time::from_nanos(1_000_000_000);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// A node that knows so many others, and has nothing to say.
    fn at_rest(others: u8) -> (Swim, Lab) {
        let (mut swim, mut lab) = start(1);
        for i in 1..=others {
            swim.detector
                .liveness
                .handle_alive(&mut lab.at(Time::ZERO), &alive(&format!("n{i}"), i, 1));
        }
        while !swim.detector.liveness.view.sender.queue.is_empty() {
            swim.detector.tick_gossip(&mut lab.at(T));
        }
        lab.shared.timers = Default::default();
        lab.sent.clear();
        (swim, lab)
    }

    /// Lets all waves leave; says when, and how many packets.
    fn waves(swim: &mut Swim, lab: &mut Lab, until: Time) -> Vec<(Duration, usize)> {
        let mut waves = Vec::new();
        swim.spread(&mut lab.at(T));
        while let Some(at) = lab.shared.timers.next().filter(|at| *at <= until) {
            let before = lab.sent.len();
            swim.handle_tick(&mut lab.at(at));
            swim.spread(&mut lab.at(at));
            waves.push((at.since(T), lab.sent.len() - before));
        }
        waves
    }

    #[test]
    fn most_sends_leave_in_waves_and_the_rest_with_the_rounds() {
        let (mut swim, mut lab) = at_rest(20);
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n7", 7, 2));
        let early = waves(&mut swim, &mut lab, T + ms(100));
        assert_eq!(early, [(ms(0), 3), (ms(20), 3)]);
        assert_eq!(swim.detector.liveness.view.sender.queue.len(), 1);
        // The limit is 8.
        swim.detector.tick_gossip(&mut lab.at(T + ms(150)));
        assert_eq!(
            (lab.sent.len(), swim.detector.liveness.view.sender.queue.len()),
            (8, 0)
        );
    }

    #[test]
    fn rounds_and_packets_that_leave_anyway_leave_waves_their_sends_unless_those_are_held_back() {
        let (mut swim, mut lab) = at_rest(20);
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n7", 7, 2));
        for is_held_back in [false, true] {
            if is_held_back {
                let burst = lab.shared.config.profile.eager_burst;
                let cx = lab.at(T);
                swim.detector
                    .liveness
                    .view
                    .sender
                    .waves
                    .all
                    .bucket
                    .take(&cx, Limit::of(&cx), burst);
            }
            swim.spread(&mut lab.at(T));
            lab.sent.clear();
            lab.packets.clear();
            let to = ([10, 0, 0, 1], 7946).into();
            swim.detector
                .liveness
                .view
                .send(&mut lab.at(Time::ZERO), to, |out| out.push(0));
            let rides_along = lab.packets[0].windows(2).any(|part| part == b"n7");
            assert_eq!(rides_along, is_held_back);
            swim.detector.tick_gossip(&mut lab.at(T));
            assert_eq!(lab.sent.len() > 1, is_held_back);
        }
    }

    #[test]
    fn a_packet_that_holds_several_takes_as_many_from_the_bucket() {
        let taken_and_sent = |compress| {
            let (mut swim, mut lab) = at_rest(200);
            swim.detector.liveness.view.sender.compressor = Compressor::new(compress);
            for i in 1..=200 {
                swim.detector
                    .liveness
                    .handle_alive(&mut lab.at(T), &alive(&format!("n{i}"), i, 2));
            }
            waves(&mut swim, &mut lab, T + ms(30));
            let taken = swim
                .detector
                .liveness
                .view
                .sender
                .waves
                .all
                .bucket
                .full_at
                .since(T)
                .as_secs_f64()
                * lab.shared.config.profile.eager_rate as f64;
            (taken.round() as usize, lab.sent.len())
        };
        let (taken, sent) = taken_and_sent(false);
        assert_eq!(taken, sent);
        let (taken, sent) = taken_and_sent(true);
        assert!(2 * taken > 3 * sent, "{taken} {sent}");
    }

    #[test]
    fn waves_are_a_round_trip_apart() {
        let (mut swim, mut lab) = at_rest(20);
        lab.shared.slowness.round_trips.note(ms(80));
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n7", 7, 2));
        let early = waves(&mut swim, &mut lab, T + ms(150));
        assert_eq!(early, [(ms(0), 3), (ms(80), 3)]);
    }

    #[test]
    fn another_update_waits_for_the_pause_and_not_for_repetitions() {
        let (mut swim, mut lab) = at_rest(20);
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n7", 7, 2));
        assert_eq!(waves(&mut swim, &mut lab, T + ms(2)), [(ms(0), 3)]);
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n9", 9, 2));
        lab.packets.clear();
        assert_eq!(waves(&mut swim, &mut lab, T + ms(19)), [(ms(5), 3)]);
        let mentions = |name: &[u8]| {
            let holds = |packet: &&Vec<u8>| packet.windows(name.len()).any(|part| part == name);
            lab.packets.iter().filter(holds).count()
        };
        assert_eq!((mentions(b"n9"), mentions(b"n7")), (3, 0));
        // No other timer is left, and the next wave has both.
        assert_eq!(waves(&mut swim, &mut lab, T + ms(24)), [(ms(20), 3)]);
    }

    #[test]
    fn on_a_host_with_too_much_to_do_waves_and_rounds_are_rarer() {
        let (mut swim, mut lab) = at_rest(20);
        for _ in 0..50 {
            swim.detector.note_late_timer(&mut lab.at(T), ms(150));
        }
        let slack = lab.shared.slowness.slack();
        assert!((ms(290)..=ms(300)).contains(&slack), "{slack:?}");
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n7", 7, 2));
        let early = waves(&mut swim, &mut lab, T);
        assert_eq!(early, [(ms(0), 3)]);
        // Another update waits as long here.
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n9", 9, 2));
        let early = waves(&mut swim, &mut lab, T + ms(300));
        // Its own timers are in time again, so it is as quick as ever after a few more.
        let pause = lab.shared.slowness.slack();
        assert!(pause < slack && pause > slack / 2);
        let times: Vec<_> = early.iter().map(|(at, _)| *at).collect();
        assert_eq!(times, [slack * 7 / 8]);
        swim.detector
            .liveness
            .view
            .sender
            .queue
            .push(None, vec![8; 1000], None);
        swim.detector
            .liveness
            .view
            .sender
            .queue
            .push(None, vec![8; 1000], None);
        lab.shared.timers = Default::default();
        swim.detector.tick_gossip(&mut lab.at(T + ms(400)));
        assert_eq!(lab.shared.timers.next(), Some(T + ms(400) + pause));
    }

    #[test]
    fn what_is_said_while_the_cluster_forms_keeps_its_sends_for_those_to_come() {
        let (mut swim, mut lab) = at_rest(20);
        for i in 30..33 {
            swim.detector
                .liveness
                .handle_alive(&mut lab.at(T), &alive(&format!("n{i}"), i, 1));
        }
        let early = waves(&mut swim, &mut lab, T + ms(220));
        assert_eq!(early[..2], [(ms(200), 3), (ms(220), 3)]);
        // One member more among many is nothing special.
        let (mut swim, mut lab) = at_rest(20);
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n30", 30, 1));
        let early = waves(&mut swim, &mut lab, T + ms(100));
        assert_eq!(early, [(ms(0), 3), (ms(20), 3)]);
    }

    #[test]
    fn few_members_are_told_once_each_and_nothing_leaves_early_when_that_is_off() {
        let (mut swim, mut lab) = at_rest(2);
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n1", 1, 2));
        assert_eq!(waves(&mut swim, &mut lab, T + ms(100)), [(ms(0), 2)]);
        let (mut swim, mut lab) = at_rest(20);
        lab.shared.config.profile.eager_share = 0;
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("n7", 7, 2));
        assert_eq!(waves(&mut swim, &mut lab, T + ms(100)), []);
    }

    #[test]
    fn where_all_are_gone_nothing_is_tried_before_the_next_round() {
        let (mut swim, mut lab) = at_rest(3);
        for name in ["n1", "n2", "n3"] {
            swim.detector.liveness.handle_dead(&mut lab.at(T), name, 1, "me");
        }
        assert_eq!(
            waves(&mut swim, &mut lab, T + ms(300)),
            [(ms(0), 0), (ms(200), 0)]
        );
    }

    #[test]
    fn a_series_of_restarts_uses_up_its_allowance_and_other_updates_keep_their_waves() {
        type Update = fn(&mut Swim, &mut Context<'_>);
        let updates: [(Update, bool); 5] = [
            (
                |swim, cx| swim.detector.liveness.handle_alive(cx, &alive("n20", 20, 2)),
                false,
            ),
            (
                |swim, cx| swim.detector.liveness.handle_dead(cx, "n20", 1, "n20"),
                false,
            ),
            (
                |swim, cx| swim.detector.liveness.handle_dead(cx, "n20", 1, "n1"),
                true,
            ),
            (
                |swim, cx| swim.detector.liveness.suspect(cx, "n20", 1, "n1"),
                true,
            ),
            (
                |swim, cx| {
                    let retagged = Alive {
                        meta: b"web",
                        ..alive("n20", 20, 2)
                    };
                    swim.detector.liveness.handle_alive(cx, &retagged);
                },
                true,
            ),
        ];
        for (number, (update, has_wave)) in updates.into_iter().enumerate() {
            let (mut swim, mut lab) = at_rest(20);
            let mut send = |at: Time, update: &dyn Fn(&mut Swim, &mut Context<'_>)| {
                let before = lab.sent.len();
                update(&mut swim, &mut lab.at(at));
                swim.spread(&mut lab.at(at));
                swim.handle_tick(&mut lab.at(at));
                lab.sent.len() - before
            };
            let restarts = (0..20).map(|i| {
                let restart = alive("n1", 1, 2 + i);
                send(T + ms(50) * i, &|swim, cx| {
                    swim.detector.liveness.handle_alive(cx, &restart)
                })
            });
            assert_eq!(restarts.sum::<usize>(), ROUTINE_LIMIT.burst);
            assert_eq!(send(T + ms(1000), &update) > 0, has_wave, "update {number}");
        }
    }

    #[test]
    fn a_trickle_of_updates_shares_packets_and_a_flood_is_rate_limited() {
        let (mut swim, mut lab) = at_rest(20);
        let mut early = Vec::new();
        for at in (0..20_000).map(|i| T + ms(i)) {
            let number = at.since(T).as_millis() as u32;
            let name = format!("n{}", number % 20 + 1);
            let host = (number % 20 + 1) as u8;
            swim.detector
                .liveness
                .handle_alive(&mut lab.at(at), &alive(&name, host, 2 + number));
            let view = &mut swim.detector.liveness.view;
            view.mark_priority(view.members.find(&name).unwrap());
            swim.spread(&mut lab.at(at));
            let before = lab.sent.len();
            swim.handle_tick(&mut lab.at(at));
            early.extend((lab.sent.len() > before).then_some(at));
        }
        assert_eq!(early[..4], [0, 5, 15, 35].map(|at| T + ms(at)));
        let profile = &lab.shared.config.profile;
        let allowed = profile.eager_burst + 20 * profile.eager_rate;
        assert!(
            (allowed - 10..=allowed).contains(&lab.sent.len()),
            "{}",
            lab.sent.len()
        );
    }

    #[test]
    fn an_overloaded_node_delays_routine_updates_but_no_refutation() {
        for is_refutation in [false, true] {
            let (mut swim, mut lab) = at_rest(99);
            for _ in 0..20 {
                swim.detector.note_late_timer(&mut lab.at(T), ms(50));
            }
            let liveness = &mut swim.detector.liveness;
            if is_refutation {
                liveness.suspect(&mut lab.at(T), "n7", 1, "n8");
            }
            liveness.handle_alive(&mut lab.at(T), &alive("n7", 7, 2));
            assert_eq!(waves(&mut swim, &mut lab, T).len(), usize::from(is_refutation));
            lab.shared.timers = Default::default();
            swim.detector.tick_gossip(&mut lab.at(T));
            let pause = if is_refutation { ms(200) } else { ms(1000) };
            assert_eq!(lab.shared.timers.next(), Some(T + pause));
        }
    }
}
