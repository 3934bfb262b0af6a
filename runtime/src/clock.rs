//! The agent's monotonic clock, which keeps running while the host is suspended.
//!
//! The agent measures ages and start times with this clock. It computes the time of day only when a client asks,
//! because many hosts set their system clock after the agent has started.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use fyrd_core::time::Time;

/// The clock's value at boot. It is high enough to represent all times since 1970, and leaves room for centuries.
const TIME_AT_BOOT: Time = Time::from_nanos(100 * 365 * 24 * 3600 * 1_000_000_000);

/// The smallest change of the offset that counts as a step of the system clock. Smaller ones are ignored: the two
/// clocks are never read at the same moment, and converting a time twice must give the same result.
const MIN_CLOCK_STEP: Duration = Duration::from_secs(1);

/// The current time on the agent's clock.
pub fn now() -> Time {
    TIME_AT_BOOT + since_boot()
}

/// Converts a time on the agent's clock to wall-clock time, using the current setting of the system clock.
pub fn time_of_day(at: Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + to_unix(at).since(Time::ZERO)
}

/// Like [`time_of_day`], but as the time since the Unix epoch.
pub fn to_unix(at: Time) -> Time {
    shift(at, offset())
}

/// Converts a time since the Unix epoch into one of the agent's clock.
pub fn from_unix(at: Time) -> Time {
    shift(at, -offset())
}

/// The difference between the system clock and the agent's clock, in nanoseconds. It changes only when the system clock
/// is set.
pub fn offset() -> i64 {
    static LAST_OFFSET: AtomicI64 = AtomicI64::new(i64::MAX);
    let known = LAST_OFFSET.load(Ordering::Relaxed);
    let offset = updated_offset(known, measure_offset());
    if offset != known {
        LAST_OFFSET.store(offset, Ordering::Relaxed);
    }
    offset
}

fn updated_offset(known: i64, measured: i64) -> i64 {
    let was_stepped = u128::from(measured.abs_diff(known)) >= MIN_CLOCK_STEP.as_nanos();
    if was_stepped { measured } else { known }
}

fn measure_offset() -> i64 {
    loop {
        let before = now();
        let unix = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        // Retry if the process was paused between the two readings.
        if now().since(before) < MIN_CLOCK_STEP / 4 {
            let unix = i64::try_from(unix.as_nanos()).unwrap_or(i64::MAX);
            return unix.saturating_sub_unsigned(before.as_nanos());
        }
    }
}

fn shift(at: Time, nanos: i64) -> Time {
    Time::from_nanos(at.as_nanos().saturating_add_signed(nanos))
}

#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
fn since_boot() -> Duration {
    use nix::time::{ClockId, clock_gettime};
    const CLOCK: ClockId = cfg_select! {
        target_vendor = "apple" => ClockId::CLOCK_MONOTONIC,
        _ => ClockId::CLOCK_BOOTTIME,
    };
    clock_gettime(CLOCK).map_or_else(|_| since_start(), Duration::from)
}

#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
use since_start as since_boot;

/// The fallback for systems without a clock that counts since boot. On Windows, it also runs during suspend.
fn since_start() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wall_clock_offset_follows_clock_steps_and_ignores_jitter() {
        const SECOND: i64 = 1_000_000_000;
        let first = updated_offset(i64::MAX, 7 * SECOND);
        assert_eq!(first, 7 * SECOND);
        assert_eq!(updated_offset(first, first + SECOND - 1), first);
        assert_eq!(updated_offset(first, first - SECOND + 1), first);
        assert_eq!(updated_offset(first, first - 90 * SECOND), first - 90 * SECOND);
        assert_eq!(updated_offset(first, first + 90 * SECOND), first + 90 * SECOND);
    }

    #[test]
    fn the_current_time_round_trips_through_wall_clock_time() {
        let at = now();
        let wall_clock = SystemTime::now();
        let difference = time_of_day(at).duration_since(wall_clock);
        let difference = difference.unwrap_or_else(|error| error.duration());
        assert!(difference < 2 * MIN_CLOCK_STEP, "{difference:?}");
        assert_eq!(from_unix(to_unix(at)), at);
        assert_eq!(to_unix(at), to_unix(at));
    }

    /// `/proc/uptime` includes the time in suspend.
    #[cfg(target_os = "linux")]
    #[test]
    fn the_clock_counts_from_boot() {
        let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
        let uptime: f64 = uptime.split(' ').next().unwrap().parse().unwrap();
        let difference = now().since(TIME_AT_BOOT).as_secs_f64() - uptime;
        assert!((-0.1..30.0).contains(&difference), "{difference}");
    }
}
