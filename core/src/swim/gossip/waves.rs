//! Waves: most transmissions of an update go out immediately, without waiting for the next gossip round
//! (docs/internals/membership.md#eager-gossip).
//!
//! Compared with memberlist, only the timing differs. A message is sent no more often, a wave goes to as many
//! members as a round, and some transmissions are left to the rounds. Token buckets limit the number of
//! packets. Messages above the limit wait for the next wave or round.
//!
//! | class of update | token buckets besides the overall one |
//! | --- | --- |
//! | routine: joins, restarts, the end of a leave | a small one, which is enough for a single change |
//! | priority: all other membership updates | none |
//! | urgent: user events and queries | their own, so that membership updates do not delay them |
//!
//! Each wave carries all due messages, whichever class has triggered it.

use std::time::Duration;

use super::queue::{Part, Share};
use crate::swim::Context;
use crate::swim::members::Members;
use crate::swim::timers::Timer;
use crate::time::Time;

/// The percentage of a message's transmissions that go out in waves. The gossip rounds send the rest, for
/// members that were briefly unreachable.
pub const EAGER_PERCENT: usize = 75;

/// The time for which updates are batched before their first wave. Later updates share packets because of
/// [`MIN_WAVE_PAUSE`].
pub const BATCH_DELAY: Duration = Duration::ZERO;

/// The minimum pause between two waves.
pub const MIN_WAVE_PAUSE: Duration = Duration::from_millis(5);

/// The minimum pause between two waves with the same update. In this time, the members that have received the update
/// pass it on.
pub const MIN_REPEAT_PAUSE: Duration = Duration::from_millis(20);

/// The sustained rate limit for waves. In a flood of updates each member receives about as many packets, and
/// a Serf agent drops messages when 1,024 are queued.
pub const PACKETS_PER_SECOND: usize = 60;

/// The burst size of the rate limit for waves. That many packets hold a few hundred events.
pub const BURST_PACKETS: usize = 200;

/// The rate limit for waves of routine updates, in packets. It covers the waves of one join, which is an
/// alive message and an intent, in a cluster of up to 10,000 members.
const ROUTINE_LIMIT: RateLimit = RateLimit { rate: 2, burst: 24 };

/// A cluster is forming if more than 1/`FORMING_DIVISOR` of its members are new.
const FORMING_DIVISOR: usize = 10;

/// After this many gossip intervals without a new member, earlier members no longer count as new.
const GROWTH_GAP_INTERVALS: u32 = 5;

/// The pause between waves can grow to this multiple of its minimum. It grows while updates keep arriving but
/// do not fill packets.
const MAX_PAUSE_MULT: u32 = 8;

/// Decides when the next wave is sent.
#[derive(Debug, Default)]
pub(super) struct Waves {
    /// True if waves can be sent as soon as there is an update. False if the bucket is empty, or if the cluster is
    /// forming.
    is_unthrottled: bool,
    /// The rate limit for all waves.
    all: Throttle,
    /// The rate limit for the waves that carry a user event or a query.
    urgent: Throttle,
    /// The rate limit for the waves that carry only routine updates.
    routine: TokenBucket,
    growth: GrowthDetector,
}

/// For each class of message: `None` if none is due for a wave, `Some(false)` if one has had no wave yet, and
/// `Some(true)` if only repeats are due.
#[derive(Clone, Copy, Debug)]
pub(super) struct DueClasses {
    pub any: Option<bool>,
    pub priority: Option<bool>,
    pub urgent: Option<bool>,
}

/// Spaces waves out, and limits their packets.
#[derive(Debug, Default)]
struct Throttle {
    /// The earliest time for the next wave.
    next: Time,
    /// The current pause between two waves.
    pause: Duration,
    /// The earliest time for a wave with an update that was sent in a wave before.
    next_repeat: Time,
    bucket: TokenBucket,
}

/// Detects whether the cluster is still forming. A wave in that time would use up an update's transmissions
/// on the few members that are known, and leave none for the others.
#[derive(Debug, Default)]
struct GrowthDetector {
    /// When a member was last added to the list.
    last: Time,
    /// The number of members before this growth began.
    from: usize,
}

impl GrowthDetector {
    /// When the growth counts as over: one gossip interval after the last new member. `None` if there is no
    /// growth to wait for.
    fn ends(&self, cx: &Context<'_>, members: usize) -> Option<Time> {
        let grown = members.saturating_sub(self.from);
        (grown * FORMING_DIVISOR > members).then(|| self.last + cx.config.profile.gossip_interval)
    }
}

/// A token bucket of packets, represented by the time at which it is full again.
#[derive(Debug, Default)]
struct TokenBucket {
    /// When the bucket is full again.
    full_at: Time,
}

impl TokenBucket {
    /// The time at which the bucket has enough packets for a wave.
    fn ready_at(&self, cx: &Context<'_>, limit: RateLimit) -> Time {
        self.full_at - limit.refill_time(limit.burst.saturating_sub(cx.config.profile.gossip_nodes))
    }

    /// Takes packets out of the bucket. Called after each wave.
    fn take(&mut self, cx: &Context<'_>, limit: RateLimit, packets: usize) {
        self.full_at = self.full_at.max(cx.now) + limit.refill_time(packets);
    }
}

/// A rate limit: the packets that a token bucket gains per second, and its capacity.
#[derive(Clone, Copy, Debug)]
struct RateLimit {
    rate: usize,
    burst: usize,
}

impl RateLimit {
    fn of(cx: &Context<'_>) -> RateLimit {
        let rate = cx.config.profile.eager_rate;
        let burst = cx.config.profile.eager_burst;
        RateLimit { rate, burst }
    }

    fn refill_time(self, packets: usize) -> Duration {
        Duration::from_nanos(packets as u64 * 1_000_000_000 / self.rate.max(1) as u64)
    }
}

/// The number of a message's transmissions that may go out in waves, which never exceeds the number of other
/// members. Unless `is_repeated`, only those of the message's first wave count.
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
    /// Records that a member was added to the list. `members` is the number of members before.
    pub fn note_growth(&mut self, cx: &Context<'_>, members: usize) {
        if cx.now.since(self.growth.last) >= cx.config.profile.gossip_interval * GROWTH_GAP_INTERVALS {
            self.growth.from = members;
        }
        self.growth.last = cx.now;
    }

    /// Sets the timer of the next wave. Call this after each input.
    pub fn schedule(&mut self, cx: &mut Context<'_>, members: &Members, waiting: DueClasses) {
        let not_before = self.not_before(cx, members);
        let allowed = self.earliest_routine(cx, members).max(not_before);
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

    /// The transmissions that a gossip round or a piggyback may make. Unless waves are throttled, that
    /// excludes those which a wave is about to make.
    pub fn sends_outside_waves(&self, cx: &Context<'_>, members: &Members) -> Part {
        if self.is_unthrottled {
            Part::Rest(share(cx, members, true))
        } else {
            Part::All
        }
    }

    /// The earliest time for a wave of membership updates: the bucket has enough packets, and the cluster is
    /// not forming.
    fn not_before(&self, cx: &Context<'_>, members: &Members) -> Time {
        let refilled = self.all.bucket.ready_at(cx, RateLimit::of(cx));
        let grown = self.growth.ends(cx, members.len());
        grown.map_or(refilled, |grown| grown.max(refilled))
    }

    /// The earliest time for a wave of routine updates. An overloaded node leaves them to its gossip rounds.
    fn earliest_routine(&self, cx: &Context<'_>, members: &Members) -> Time {
        self.routine
            .ready_at(cx, ROUTINE_LIMIT)
            .max(cx.slowness.overloaded_until(members))
    }

    /// The earliest time for a wave with events or queries.
    ///
    /// In a small cluster they wait until it has formed. Otherwise an event from the time when this node was alone would
    /// overtake the answer that tells a joining member to skip it. In a larger one they do not: during a rolling
    /// restart, a restarted node keeps finding new members for seconds.
    fn earliest_urgent(&self, cx: &Context<'_>, members: &Members, waiting: DueClasses) -> Option<Time> {
        let at = self.urgent.earliest(cx, waiting.urgent)?;
        match self.growth.ends(cx, members.len()) {
            Some(formed) if members.len() <= FORMING_DIVISOR => Some(at.max(formed)),
            _ => Some(at),
        }
    }

    /// Decides whether to send a wave when its timer fires. Returns `None` if not, and otherwise whether the
    /// wave may repeat messages of an earlier wave.
    pub fn begin(&mut self, cx: &Context<'_>, members: &Members, waiting: DueClasses) -> Option<bool> {
        let urgent = self.earliest_urgent(cx, members, waiting);
        if urgent.is_some_and(|at| at <= cx.now) {
            return Some(cx.now >= self.urgent.next_repeat);
        }
        let is_held = self.earliest_routine(cx, members) > cx.now;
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

    /// Charges a finished wave to the rate limits of its `waiting` classes. [`Throttle::end`] explains the
    /// other parameters.
    pub fn charge_finished_wave(
        &mut self,
        cx: &Context<'_>,
        waiting: DueClasses,
        packets: usize,
        has_backlog: bool,
    ) {
        self.all.end(cx, packets, has_backlog);
        if waiting.urgent.is_some() {
            self.urgent.end(cx, packets, has_backlog);
        } else if waiting.priority.is_none() {
            self.routine.take(cx, ROUTINE_LIMIT, packets);
        }
    }
}

impl Throttle {
    /// The earliest time for a wave of one class of message. `waiting` is that class's field of [`DueClasses`].
    fn earliest(&self, cx: &Context<'_>, waiting: Option<bool>) -> Option<Time> {
        let at = self.next.max(self.bucket.ready_at(cx, RateLimit::of(cx)));
        waiting.map(|is_repeated| if is_repeated { at.max(self.next_repeat) } else { at })
    }

    /// Charges a wave of this many packets, and sets the pauses before the next one. `has_backlog` is true if
    /// the packets could not hold all due messages.
    ///
    /// The pause between two waves is at least that of the profile. If this process's timers are late, it
    /// grows with their delay, because fuller packets need less CPU time. It also grows while consecutive
    /// waves are not full, so that a trickle of updates shares packets.
    ///
    /// The pause before an update is repeated is longer. It is one round trip, so that brief congestion does
    /// not hit both waves, but at most a gossip interval, when a round is due anyway. With a backlog it is
    /// not needed, because sending all updates once takes long enough.
    fn end(&mut self, cx: &Context<'_>, packets: usize, has_backlog: bool) {
        let now = cx.now;
        let profile = &cx.config.profile;
        self.bucket.take(cx, RateLimit::of(cx), packets);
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
        self.next = now + self.pause.max(cx.slowness.average_extra_time());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Swim;
    use crate::swim::gossip::compressor::Compressor;
    use crate::swim::testing::{TestEnv, alive, start};
    use crate::wire::message::Alive;

    /// A time at which the cluster no longer counts as forming.
    const T0: Time = Time::from_nanos(1_000_000_000);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// A node that lists this many other members, and has an empty gossip queue.
    fn idle_node(others: u8) -> (Swim, TestEnv) {
        let (mut swim, mut env) = start(1);
        for i in 1..=others {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{i}"), i, 1));
        }
        while !swim.detector.liveness.view.sender.queue.is_empty() {
            swim.detector.tick_gossip(&mut env.at(T0));
        }
        env.shared.timers = Default::default();
        env.sent.clear();
        (swim, env)
    }

    /// Fires all timers up to `until`. Returns the time of each, and the number of packets that it has sent.
    fn waves(swim: &mut Swim, env: &mut TestEnv, until: Time) -> Vec<(Duration, usize)> {
        let mut waves = Vec::new();
        swim.schedule_gossip(&mut env.at(T0));
        while let Some(at) = env.shared.timers.next().filter(|at| *at <= until) {
            let before = env.sent.len();
            swim.handle_tick(&mut env.at(at));
            swim.schedule_gossip(&mut env.at(at));
            waves.push((at.since(T0), env.sent.len() - before));
        }
        waves
    }

    #[test]
    fn most_transmissions_of_an_update_precede_the_next_gossip_round() {
        let (mut swim, mut env) = idle_node(20);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n7", 7, 2));
        let early = waves(&mut swim, &mut env, T0 + ms(100));
        assert_eq!(early, [(ms(0), 3), (ms(20), 3)]);
        assert_eq!(swim.detector.liveness.view.sender.queue.len(), 1);
        // The retransmit limit is 8.
        swim.detector.tick_gossip(&mut env.at(T0 + ms(150)));
        assert_eq!(
            (env.sent.len(), swim.detector.liveness.view.sender.queue.len()),
            (8, 0)
        );
    }

    #[test]
    fn rounds_and_piggybacking_send_new_updates_only_while_eager_gossip_is_throttled() {
        let (mut swim, mut env) = idle_node(20);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n7", 7, 2));

        for is_held_back in [false, true] {
            if is_held_back {
                let burst = env.shared.config.profile.eager_burst;
                let cx = env.at(T0);
                swim.detector
                    .liveness
                    .view
                    .sender
                    .waves
                    .all
                    .bucket
                    .take(&cx, RateLimit::of(&cx), burst);
            }

            swim.schedule_gossip(&mut env.at(T0));
            env.sent.clear();
            env.packets.clear();
            let to = ([10, 0, 0, 1], 7946).into();
            swim.detector
                .liveness
                .view
                .send(&mut env.at(Time::ZERO), to, |out| out.push(0));
            let is_piggybacked = env.packets[0].windows(2).any(|part| part == b"n7");
            assert_eq!(is_piggybacked, is_held_back);

            swim.detector.tick_gossip(&mut env.at(T0));
            assert_eq!(env.sent.len() > 1, is_held_back);
        }
    }

    #[test]
    fn the_rate_limit_counts_a_compressed_packet_by_its_uncompressed_size() {
        let taken_and_sent = |compress| {
            let (mut swim, mut env) = idle_node(200);
            swim.detector.liveness.view.sender.compressor = Compressor::new(compress);
            for i in 1..=200 {
                swim.detector
                    .liveness
                    .handle_alive(&mut env.at(T0), &alive(&format!("n{i}"), i, 2));
            }
            waves(&mut swim, &mut env, T0 + ms(30));
            let taken = swim
                .detector
                .liveness
                .view
                .sender
                .waves
                .all
                .bucket
                .full_at
                .since(T0)
                .as_secs_f64()
                * env.shared.config.profile.eager_rate as f64;
            (taken.round() as usize, env.sent.len())
        };

        let (taken, sent) = taken_and_sent(false);
        assert_eq!(taken, sent);

        let (taken, sent) = taken_and_sent(true);
        assert!(2 * taken > 3 * sent, "{taken} {sent}");
    }

    #[test]
    fn eager_gossip_repeats_an_update_after_one_round_trip() {
        let (mut swim, mut env) = idle_node(20);
        env.shared.slowness.round_trips.note(ms(80));
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n7", 7, 2));
        let early = waves(&mut swim, &mut env, T0 + ms(150));
        assert_eq!(early, [(ms(0), 3), (ms(80), 3)]);
    }

    #[test]
    fn a_new_update_does_not_wait_for_the_repeat_interval_of_an_earlier_one() {
        let (mut swim, mut env) = idle_node(20);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n7", 7, 2));
        assert_eq!(waves(&mut swim, &mut env, T0 + ms(2)), [(ms(0), 3)]);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n9", 9, 2));
        env.packets.clear();
        assert_eq!(waves(&mut swim, &mut env, T0 + ms(19)), [(ms(5), 3)]);
        let mentions = |name: &[u8]| {
            let holds = |packet: &&Vec<u8>| packet.windows(name.len()).any(|part| part == name);
            env.packets.iter().filter(holds).count()
        };
        assert_eq!((mentions(b"n9"), mentions(b"n7")), (3, 0));
        // The next wave carries both updates.
        assert_eq!(waves(&mut swim, &mut env, T0 + ms(24)), [(ms(20), 3)]);
    }

    #[test]
    fn late_timers_slow_down_both_eager_and_periodic_gossip() {
        let (mut swim, mut env) = idle_node(20);
        for _ in 0..50 {
            swim.detector.note_late_timer(&mut env.at(T0), ms(150));
        }
        let average_extra_time = env.shared.slowness.average_extra_time();
        assert!(
            (ms(290)..=ms(300)).contains(&average_extra_time),
            "{average_extra_time:?}"
        );

        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n7", 7, 2));
        let early = waves(&mut swim, &mut env, T0);
        assert_eq!(early, [(ms(0), 3)]);

        // The next update waits for the lengthened pause.
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n9", 9, 2));
        let early = waves(&mut swim, &mut env, T0 + ms(300));
        // The timers are on time again, so the pause shrinks.
        let pause = env.shared.slowness.average_extra_time();
        assert!(pause < average_extra_time && pause > average_extra_time / 2);
        let times: Vec<_> = early.iter().map(|(at, _)| *at).collect();
        assert_eq!(times, [average_extra_time * 7 / 8]);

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
        env.shared.timers = Default::default();
        swim.detector.tick_gossip(&mut env.at(T0 + ms(400)));
        assert_eq!(env.shared.timers.next(), Some(T0 + ms(400) + pause));
    }

    #[test]
    fn eager_gossip_waits_while_the_cluster_is_forming() {
        let (mut swim, mut env) = idle_node(20);
        for i in 30..33 {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive(&format!("n{i}"), i, 1));
        }
        let early = waves(&mut swim, &mut env, T0 + ms(220));
        assert_eq!(early[..2], [(ms(200), 3), (ms(220), 3)]);
        // A single new member among many does not count as forming.
        let (mut swim, mut env) = idle_node(20);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n30", 30, 1));
        let early = waves(&mut swim, &mut env, T0 + ms(100));
        assert_eq!(early, [(ms(0), 3), (ms(20), 3)]);
    }

    /// With `eager_share` at zero there are none.
    #[test]
    fn eager_transmissions_of_an_update_never_outnumber_the_peers() {
        let (mut swim, mut env) = idle_node(2);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n1", 1, 2));
        assert_eq!(waves(&mut swim, &mut env, T0 + ms(100)), [(ms(0), 2)]);
        let (mut swim, mut env) = idle_node(20);
        env.shared.config.profile.eager_share = 0;
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("n7", 7, 2));
        assert_eq!(waves(&mut swim, &mut env, T0 + ms(100)), []);
    }

    #[test]
    fn without_live_peers_eager_gossip_is_postponed_by_a_gossip_interval() {
        let (mut swim, mut env) = idle_node(3);
        for name in ["n1", "n2", "n3"] {
            swim.detector.liveness.handle_dead(&mut env.at(T0), name, 1, "me");
        }
        assert_eq!(
            waves(&mut swim, &mut env, T0 + ms(300)),
            [(ms(0), 0), (ms(200), 0)]
        );
    }

    #[test]
    fn routine_updates_exhaust_their_rate_limit_without_blocking_priority_updates() {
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
            let (mut swim, mut env) = idle_node(20);
            let mut send = |at: Time, update: &dyn Fn(&mut Swim, &mut Context<'_>)| {
                let before = env.sent.len();
                update(&mut swim, &mut env.at(at));
                swim.schedule_gossip(&mut env.at(at));
                swim.handle_tick(&mut env.at(at));
                env.sent.len() - before
            };

            let restarts = (0..20).map(|i| {
                let restart = alive("n1", 1, 2 + i);
                send(T0 + ms(50) * i, &|swim, cx| {
                    swim.detector.liveness.handle_alive(cx, &restart)
                })
            });
            assert_eq!(restarts.sum::<usize>(), ROUTINE_LIMIT.burst);
            assert_eq!(send(T0 + ms(1000), &update) > 0, has_wave, "update {number}");
        }
    }

    /// At first the pauses between waves double, so that updates share packets.
    #[test]
    fn eager_gossip_of_continuous_updates_stays_within_the_rate_limit() {
        let (mut swim, mut env) = idle_node(20);

        let mut early = Vec::new();
        for at in (0..20_000).map(|i| T0 + ms(i)) {
            let number = at.since(T0).as_millis() as u32;
            let name = format!("n{}", number % 20 + 1);
            let host = (number % 20 + 1) as u8;
            swim.detector
                .liveness
                .handle_alive(&mut env.at(at), &alive(&name, host, 2 + number));
            let view = &mut swim.detector.liveness.view;
            view.mark_priority(view.members.find(&name).unwrap());
            swim.schedule_gossip(&mut env.at(at));
            let before = env.sent.len();
            swim.handle_tick(&mut env.at(at));
            early.extend((env.sent.len() > before).then_some(at));
        }

        assert_eq!(early[..4], [0, 5, 15, 35].map(|at| T0 + ms(at)));
        let profile = &env.shared.config.profile;
        let allowed = profile.eager_burst + 20 * profile.eager_rate;
        assert!(
            (allowed - 10..=allowed).contains(&env.sent.len()),
            "{}",
            env.sent.len()
        );
    }

    #[test]
    fn an_overloaded_node_delays_routine_updates_but_not_refutations() {
        for is_refutation in [false, true] {
            let (mut swim, mut env) = idle_node(99);
            for _ in 0..20 {
                swim.detector.note_late_timer(&mut env.at(T0), ms(50));
            }
            let liveness = &mut swim.detector.liveness;
            if is_refutation {
                liveness.suspect(&mut env.at(T0), "n7", 1, "n8");
            }
            liveness.handle_alive(&mut env.at(T0), &alive("n7", 7, 2));
            assert_eq!(waves(&mut swim, &mut env, T0).len(), usize::from(is_refutation));
            env.shared.timers = Default::default();
            swim.detector.tick_gossip(&mut env.at(T0));
            let pause = if is_refutation { ms(200) } else { ms(1000) };
            assert_eq!(env.shared.timers.next(), Some(T0 + pause));
        }
    }
}
