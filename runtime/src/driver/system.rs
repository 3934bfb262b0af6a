//! The clock and the random numbers of the operating system.

use std::time::SystemTime;

use rand::TryRng;
use rand::rngs::SysRng;

use fyrd_core::envelope::{Nonce, NonceResult};
use fyrd_core::time::Time;

/// The time since the Unix epoch. If the clock is set before 1970, the result is zero.
pub fn unix_time() -> Time {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    Time::ZERO + since.unwrap_or_default()
}

/// Generates a nonce of twelve random bytes from the operating system. A generator inside this process would
/// be duplicated when a virtual machine is cloned or a process image is restored twice, and both copies would
/// then encrypt with the same nonces. The kernel's generator is no part of a process image. In a virtual
/// machine that is cloned or reverted with its memory, it repeats too, unless a generation ID device makes
/// the kernel reseed it (docs/limitations.md#a-vm-is-reverted-with-its-memory).
pub(super) fn system_nonce() -> NonceResult {
    let mut nonce = Nonce::default();
    SysRng
        .try_fill_bytes(&mut nonce)
        .map_err(|error| format!("failed to get random numbers from the operating system: {error}"))?;
    Ok(nonce)
}
