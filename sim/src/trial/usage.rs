//! The CPU time and memory that the simulation uses. Only Linux reports them; elsewhere all values are `None`.

use std::fs::read_to_string;
use std::time::Duration;

/// The CPU time that this thread has used.
pub(super) fn cpu_time() -> Option<Duration> {
    let text = read_to_string("/proc/thread-self/schedstat").ok()?;
    let nanos = text.split_whitespace().next()?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}

/// The highest resident memory of this process so far, in bytes.
pub(super) fn peak_memory() -> Option<u64> {
    bytes("/proc/self/status", "VmHWM:")
}

/// The memory of this machine in bytes.
pub fn machine_memory() -> Option<u64> {
    bytes("/proc/meminfo", "MemTotal:")
}

fn bytes(path: &str, key: &str) -> Option<u64> {
    let text = read_to_string(path).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.trim()
        .strip_suffix(" kB")?
        .parse::<u64>()
        .ok()?
        .checked_mul(1024)
}
