//! Detects whether this process is slow: how late its timers are, how long it pauses, and how long round
//! trips take.
//!
//! This extends Lifeguard's local health awareness. Hosts are often alike. So if this host is slow, its node gives the
//! other members more time to answer (docs/internals/membership.md#cpu-starvation).

use std::time::Duration;

use tracing::warn;

use super::round_trips::RoundTrips;
use crate::swim::members::{Facts, Members};
use crate::swim::{Context, SwimConfig};
use crate::time::Time;

/// The ack of a direct ping is late after this multiple of the member's usual round trip. A busy host may
/// double the round trip. If the packet was lost, a longer wait does not help.
pub const LATE_ACK_RTT_MULT: u32 = 4;

/// The least time between two log lines about pauses of this process.
const PAUSE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The newest timer has a weight of 1/`LAG_SMOOTHING_DIVISOR` in the average delay.
const LAG_SMOOTHING_DIVISOR: u32 = 8;

/// If timers are late here, other members get this multiple of the delay as extra time, because their hosts
/// may be as slow.
const LAG_MULT: u32 = 2;

/// A longer pause raises the expected longest pause by 1/`PEAK_RISE_DIVISOR` of the difference. Each timer that is
/// less late lowers it by 1/`PEAK_DECAY_DIVISOR` of the difference. Without pauses, it returns to nearly zero within
/// a minute or two.
const PEAK_RISE_DIVISOR: u32 = 2;
const PEAK_DECAY_DIVISOR: u32 = 128;

/// A host is overloaded while its timers are later than this, and for `OVERLOAD_HOLD` after that. The 16 ms
/// ticks of Windows stay below it. Without the hold time, full traffic would resume as soon as the load dips.
const OVERLOAD_LAG: Duration = Duration::from_millis(25);
const OVERLOAD_HOLD: Duration = Duration::from_secs(10);

/// The minimum cluster size for overload handling. In a smaller cluster, gossip is too cheap to keep hosts
/// overloaded.
const OVERLOAD_MEMBERS: usize = 100;

/// The time between the gossip rounds of an overloaded node, and between the pings of one of its probes.
pub const OVERLOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A restart is expected to take this multiple of the peak timer delay, because a starting agent waits for
/// the CPU about this many times.
const RESTART_LAG_MULT: u32 = 100;
/// The upper bound of the expected restart time, which bounds the time to detect a failure.
const MAX_RESTART_TIME: Duration = Duration::from_secs(30);

/// Measures how slow this host is, and so how much extra time the other members get for an answer.
#[derive(Debug, Default)]
pub struct HostLag {
    /// The average delay of the last timers.
    lag: Duration,
    /// The peak delay of recent timers, which decays slowly.
    peak_lag: Duration,
    overloaded_until: Time,
    pub round_trips: RoundTrips,
    /// The local health score (Lifeguard). 0 means healthy; a higher score makes probes longer.
    health: u32,
    /// When a pause was last logged.
    logged: Option<Time>,
    /// The number of pauses since the last log line, and their sum.
    unlogged_pauses: u32,
    unlogged_time: Duration,
}

impl HostLag {
    /// Notes the delay of a timer. Each time that timers fire, call this for the first of them.
    pub fn note_timer(&mut self, config: &SwimConfig, now: Time, late: Duration) {
        let profile = &config.profile;
        if !profile.refinements.notices_pauses {
            return;
        }
        // A single long pause says nothing about the future, but many in a row do.
        if self.lag.min(late) > OVERLOAD_LAG {
            self.overloaded_until = now + OVERLOAD_HOLD;
        }
        let capped = |known: Duration| late.min(known.saturating_add(profile.probe_interval));
        self.lag = (self.lag * (LAG_SMOOTHING_DIVISOR - 1) + capped(self.lag)) / LAG_SMOOTHING_DIVISOR;
        self.peak_lag = match capped(self.peak_lag).checked_sub(self.peak_lag) {
            Some(more) => self.peak_lag + more / PEAK_RISE_DIVISOR,
            None => self.peak_lag - (self.peak_lag - late) / PEAK_DECAY_DIVISOR,
        };
    }

    /// Returns true if this node must send less, because its traffic may be what keeps the hosts short of CPU.
    pub fn is_overloaded(&self, now: Time, members: &Members) -> bool {
        now < self.overloaded_until(members)
    }

    /// When the overload ends, unless more timers are late.
    pub fn overloaded_until(&self, members: &Members) -> Time {
        match members.len() {
            OVERLOAD_MEMBERS.. => self.overloaded_until,
            _ => Time::ZERO,
        }
    }

    /// The local health score. 0 means healthy.
    pub fn health_score(&self) -> u32 {
        self.health
    }

    /// Changes the local health score. Call this when a probe has ended, or when this node refutes an
    /// accusation.
    pub fn change_health(&mut self, config: &SwimConfig, change: i32) {
        let max_score = config.profile.awareness_max_multiplier.saturating_sub(1);
        self.health = self.health.saturating_add_signed(change).min(max_score);
    }

    /// Logs a pause of this process, unless another pause was logged within the last minute. An overloaded
    /// host pauses every few seconds.
    pub fn log_pause(&mut self, now: Time, pause: Duration) {
        if self.logged.is_some_and(|at| now.since(at) < PAUSE_LOG_INTERVAL) {
            self.unlogged_pauses += 1;
            self.unlogged_time += pause;
            return;
        }
        self.logged = Some(now);
        let count = std::mem::take(&mut self.unlogged_pauses);
        let sum = std::mem::take(&mut self.unlogged_time);
        if count == 0 {
            warn!(target: "memberlist", "The process stalled for {pause:?}; is this host overloaded, or was it \
                suspended?");
        } else {
            warn!(target: "memberlist", "The process stalled for {pause:?}; is this host overloaded, or was it \
                suspended? (other stalls since the last warning: {count}, {sum:?} in total)");
        }
    }

    /// The average extra time for an answer, if the other hosts are as slow as this one.
    pub fn average_extra_time(&self) -> Duration {
        self.lag * LAG_MULT
    }

    /// The longest extra time for an answer, if the other hosts are as slow as this one. Probes wait this
    /// long, because each suspicion and its refutation are gossiped to all members. If one ping in a thousand
    /// caused a suspicion, thousands of nodes on a few CPUs would be busy with suspicions alone.
    pub fn extra_timeout(&self) -> Duration {
        self.peak_lag * LAG_MULT
    }

    /// The time that an agent needs to restart, if its host is as slow as this one.
    pub fn restart_time(&self) -> Duration {
        self.peak_lag
            .saturating_mul(RESTART_LAG_MULT)
            .min(MAX_RESTART_TIME)
    }

    /// The time after which an ack of this member is late. `None` if the profile has no such time. Then an
    /// ack is late only after the probe timeout.
    pub fn late_ack_timeout(&self, cx: &Context<'_>, facts: &Facts) -> Option<Duration> {
        let profile = &cx.config.profile;
        if profile.late_ack_max.is_zero() {
            return None;
        }
        let usual = cx.delegate.round_trip(&facts.name);
        let usual = usual.or_else(|| self.round_trips.longest());
        let late = usual.map_or(profile.late_ack_max, |rtt| {
            rtt.saturating_mul(profile.late_ack_mult)
        });
        Some(late.max(profile.late_ack_min).min(profile.late_ack_max))
    }

    /// The time after which a probe also pings this member over TCP. That is when its ack is late, but never before a slow
    /// link can have delivered the ack, or each probe would open a connection.
    pub fn stream_ping_delay(&self, cx: &Context<'_>, facts: &Facts) -> Option<Duration> {
        let late = self.late_ack_timeout(cx, facts)?;
        if late < cx.config.profile.late_ack_max {
            return Some(late);
        }
        // The estimate from coordinates can be too short for minutes.
        let round_trip = cx
            .delegate
            .round_trip(&facts.name)
            .max(self.round_trips.longest());
        Some(late.max(round_trip.unwrap_or_default().saturating_mul(5) / 4))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Swim;
    use crate::swim::testing::TestEnv;
    use crate::swim::testing::{after_late_timers, alive, start};
    use crate::swim::timers::Timer;

    #[test]
    fn repeatedly_late_timers_extend_timeouts_but_a_single_stall_barely_does() {
        let ms = Duration::from_millis;
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("n1", 1, 1));
        let tick_late = |swim: &mut Swim, env: &mut TestEnv| {
            env.shared.timers = Default::default();
            env.shared.timers.set(Time::ZERO, Timer::ProbeTimeout(0));
            swim.handle_tick(&mut env.at(Time::ZERO + ms(80)));
            env.shared.slowness.average_extra_time()
        };

        for _ in 0..40 {
            tick_late(&mut swim, &mut env);
        }
        assert!(
            (ms(150)..=ms(160)).contains(&env.shared.slowness.average_extra_time()),
            "{:?}",
            env.shared.slowness.average_extra_time()
        );

        // A stall of two hours, as when a laptop is suspended.
        swim.detector
            .note_late_timer(&mut env.at(Time::ZERO), Duration::from_secs(7200));
        assert!(
            env.shared.slowness.average_extra_time() < ms(410),
            "{:?}",
            env.shared.slowness.average_extra_time()
        );
        assert!(
            env.shared.slowness.extra_timeout() < ms(1200),
            "{:?}",
            env.shared.slowness.extra_timeout()
        );

        let suspicion_ends = |swim: &mut Swim, env: &mut TestEnv| {
            env.shared.timers = Default::default();
            swim.detector.liveness.suspects = Default::default();
            let incarnation = swim.members().by_name("n1").expect("a member").incarnation;
            swim.detector
                .liveness
                .suspect(&mut env.at(Time::ZERO), "n1", incarnation, "me");
            let ends = swim.detector.liveness.suspects.deadlines();
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive("n1", 1, incarnation + 1));
            ends[0].since(Time::ZERO)
        };
        // If every timer is seconds late, refutations take that much longer too.
        for _ in 0..80 {
            swim.detector.note_late_timer(&mut env.at(Time::ZERO), ms(3000));
        }
        assert!(
            (ms(5900)..=ms(6000)).contains(&env.shared.slowness.average_extra_time()),
            "{:?}",
            env.shared.slowness.average_extra_time()
        );
        // Without late timers, this suspicion would take 4 s.
        assert!((ms(27_600)..=ms(28_000)).contains(&suspicion_ends(&mut swim, &mut env)));

        let interval = std::mem::take(&mut env.shared.config.profile.probe_interval);
        assert_eq!(
            suspicion_ends(&mut swim, &mut env),
            Duration::ZERO,
            "probes are turned off"
        );

        env.shared.config.profile.probe_interval = interval;
        env.shared.config.profile.refinements.notices_pauses = false;
        env.shared.slowness = HostLag::default();
        assert_eq!(tick_late(&mut swim, &mut env), Duration::ZERO, "as with Serf");
    }

    #[test]
    fn the_extra_probe_timeout_follows_the_peak_timer_delay_not_the_average() {
        let ms = Duration::from_millis;
        let (mut swim, mut env) = start(1);
        for number in 0..160 {
            let late = if number % 16 == 0 { ms(2000) } else { ms(50) };
            swim.detector.note_late_timer(&mut env.at(Time::ZERO), late);
        }

        assert!(
            env.shared.slowness.average_extra_time() < ms(500),
            "{:?}",
            env.shared.slowness.average_extra_time()
        );
        assert!(
            (ms(3000)..=ms(4000)).contains(&env.shared.slowness.extra_timeout()),
            "{:?}",
            env.shared.slowness.extra_timeout()
        );

        // The load ends, and timers are punctual again.
        for _ in 0..1000 {
            swim.detector
                .note_late_timer(&mut env.at(Time::ZERO), Duration::ZERO);
        }
        assert!(
            env.shared.slowness.extra_timeout() < ms(3),
            "{:?}",
            env.shared.slowness.extra_timeout()
        );
    }

    #[test]
    fn the_late_ack_timeout_is_a_bounded_multiple_of_the_round_trip_time() {
        let (_, mut env) = start(1);
        let facts = env.shared.config.facts.clone();
        let ms = Duration::from_millis;
        let late_ack_timeout = |env: &mut TestEnv| {
            let cx = env.at(Time::ZERO);
            cx.slowness.late_ack_timeout(&cx, &facts)
        };

        for (round_trip, late) in [
            (None, 250),
            (Some(ms(1)), 100),
            (Some(ms(40)), 160),
            (Some(ms(500)), 250),
        ] {
            env.round_trip = round_trip;
            assert_eq!(late_ack_timeout(&mut env), Some(ms(late)), "{round_trip:?}");
        }

        // For a member without an estimate, the peak round trip of all members is used.
        env.round_trip = None;
        for (measured, late) in [(ms(1), 100), (ms(40), 160), (ms(1), 155), (ms(500), 250)] {
            env.shared.slowness.round_trips.note(measured);
            assert_eq!(late_ack_timeout(&mut env), Some(ms(late)), "{measured:?}");
        }

        env.shared.config.profile.late_ack_max = Duration::ZERO;
        assert_eq!(late_ack_timeout(&mut env), None, "as with Serf");
    }

    #[test]
    fn a_stream_ping_waits_for_the_round_trip_of_a_slow_link_only() {
        let ms = Duration::from_millis;
        for row @ (estimate, longest, delay) in
            [(40, 400, 160), (100, 100, 250), (320, 100, 400), (100, 320, 400)]
        {
            let (_, mut env) = start(1);
            let facts = env.shared.config.facts.clone();
            env.round_trip = Some(ms(estimate));
            env.shared.slowness.round_trips.note(ms(longest));

            let cx = env.at(Time::ZERO);
            assert_eq!(
                cx.slowness.stream_ping_delay(&cx, &facts),
                Some(ms(delay)),
                "{row:?}"
            );
        }
    }

    #[test]
    fn overload_requires_repeatedly_late_timers_and_a_large_cluster() {
        for (others, timers, seconds, expected) in [
            (99, 2, 9, true),
            (99, 2, 10, false),
            (99, 1, 0, false),
            (98, 2, 0, false),
        ] {
            let (swim, env) = after_late_timers(others, timers);
            let now = Time::ZERO + Duration::from_secs(seconds);
            assert_eq!(
                env.shared.slowness.is_overloaded(now, swim.members()),
                expected,
                "{others} others, {timers} timers, {seconds} s"
            );
        }
    }
}
