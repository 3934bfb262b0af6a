//! The agent's clock. It cannot be set, and it also runs while the host sleeps.
//!
//! The agent measures ages and start times with this clock. It computes the time of day only when a client asks,
//! because many hosts set their system clock after the agent has started.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use fyrd_core::time::Time;

/// The value of the clock at the start of the host. It leaves room for all times since 1970 below, and for centuries
/// above.
const BOOT: Time = Time::from_nanos(100 * 365 * 24 * 3600 * 1_000_000_000);

/// If the system clock moves by more than this against the agent's clock, it was set. Smaller differences are ignored:
/// the two clocks are never read at the same moment, and a time of day must not change between two questions.
const LEAST_STEP: Duration = Duration::from_secs(1);

/// The present time of the agent's clock.
pub fn now() -> Time {
    BOOT + since_boot()
}

/// The time of day that belongs to a time of the agent's clock. It depends on the current setting of the system clock.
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
    static KNOWN: AtomicI64 = AtomicI64::new(i64::MAX);
    let known = KNOWN.load(Ordering::Relaxed);
    let offset = follow(known, measure());
    if offset != known {
        KNOWN.store(offset, Ordering::Relaxed);
    }
    offset
}

fn follow(known: i64, measured: i64) -> i64 {
    let is_set = u128::from(measured.abs_diff(known)) >= LEAST_STEP.as_nanos();
    if is_set { measured } else { known }
}

fn measure() -> i64 {
    loop {
        let before = now();
        let unix = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        // If the process was stopped between the two readings, they do not belong together.
        if now().since(before) < LEAST_STEP / 4 {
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
    #[cfg(target_vendor = "apple")]
    const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;
    #[cfg(not(target_vendor = "apple"))]
    const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
    clock_gettime(CLOCK).map_or_else(|_| since_start(), Duration::from)
}

#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
use since_start as since_boot;

/// The replacement for systems without a clock that counts since boot. On Windows, this clock also runs during sleep.
fn since_start() -> Duration {
    static START: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    START.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_of_day_follow_a_clock_that_is_set_and_are_steady_otherwise() {
        const SECOND: i64 = 1_000_000_000;
        let first = follow(i64::MAX, 7 * SECOND);
        assert_eq!(first, 7 * SECOND);
        assert_eq!(follow(first, first + SECOND - 1), first);
        assert_eq!(follow(first, first - SECOND + 1), first);
        assert_eq!(follow(first, first - 90 * SECOND), first - 90 * SECOND);
        assert_eq!(follow(first, first + 90 * SECOND), first + 90 * SECOND);
    }

    #[test]
    fn the_present_is_the_time_of_day_and_back() {
        let (at, day) = (now(), SystemTime::now());
        let difference = time_of_day(at).duration_since(day);
        let difference = difference.unwrap_or_else(|error| error.duration());
        assert!(difference < 2 * LEAST_STEP, "{difference:?}");
        assert_eq!(from_unix(to_unix(at)), at);
        assert_eq!(to_unix(at), to_unix(at));
    }

    /// The kernel's own figure counts the sleep.
    #[cfg(target_os = "linux")]
    #[test]
    fn the_clock_counts_from_the_start_of_the_host() {
        let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
        let uptime: f64 = uptime.split(' ').next().unwrap().parse().unwrap();
        let difference = now().since(BOOT).as_secs_f64() - uptime;
        assert!((-0.1..30.0).contains(&difference), "{difference}");
    }
}
