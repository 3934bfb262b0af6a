//! The CPU time of the calling thread. Unlike a clock, it stands still while the host is busy with other work.

use std::time::Duration;

/// The CPU time that this thread has used. Zero if the system does not tell.
#[cfg(unix)]
pub fn of_thread() -> Duration {
    let clock = nix::time::ClockId::from_raw(nix::libc::CLOCK_THREAD_CPUTIME_ID);
    clock.now().map_or(Duration::ZERO, Duration::from)
}

/// The CPU time that this thread has used. Zero if the system does not tell.
#[cfg(windows)]
pub fn of_thread() -> Duration {
    const NANOS_PER_TICK: u64 = 100;
    let Ok((_, _, kernel, user)) = winsafe::HTHREAD::GetCurrentThread().GetThreadTimes() else {
        return Duration::ZERO;
    };
    Duration::from_nanos((u64::from(kernel) + u64::from(user)) * NANOS_PER_TICK)
}
