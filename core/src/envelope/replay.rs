//! The replay window (docs/internals/protocol.md#a8-encryption). Nonces carry the time, so a packet that an attacker
//! recorded and sends again is recognised by its age.
//!
//! The first four of the twelve bytes count 64ths of a second since 1970, big-endian. The count wraps around every two
//! years. The other eight bytes are random. Encryption authenticates the nonce, so an attacker cannot change the
//! timestamp.

use std::time::Duration;

use super::Nonce;
use crate::time::Time;

/// The replay window. Its width is the largest allowed difference between the time in a packet and the time
/// of this host. It has to cover the difference between the clocks of two hosts, and the time that a packet
/// travels.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayWindow {
    width: Duration,
    /// The time of day that the caller set last.
    now: Time,
}

/// The error for a packet whose time lies outside of the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stale {
    width: Duration,
    skew: Duration,
    ahead: bool,
}

const UNITS_PER_SECOND: u64 = 64;

impl ReplayWindow {
    pub(super) fn new(width: Duration) -> ReplayWindow {
        ReplayWindow {
            width,
            now: Time::ZERO,
        }
    }

    pub(super) fn set_time(&mut self, now: Time) {
        self.now = now;
    }

    /// Writes the time into a nonce.
    pub(super) fn stamp(&self, nonce: Nonce) -> Nonce {
        let [a, b, c, d] = self.timestamp().to_be_bytes();
        let [_, _, _, _, rest @ ..] = nonce;
        let [e, f, g, h, i, j, k, l] = rest;
        [a, b, c, d, e, f, g, h, i, j, k, l]
    }

    /// Checks the timestamp in a packet's encrypted `block`. Call this after the packet was decrypted.
    pub(super) fn check(&self, block: &[u8]) -> Result<(), Stale> {
        let [a, b, c, d] = match block {
            [_, a, b, c, d, ..] => [*a, *b, *c, *d],
            // A block this short never decrypts, so the value does not matter.
            _ => [0; 4],
        };
        let skew = u32::from_be_bytes([a, b, c, d]).wrapping_sub(self.timestamp()) as i32;
        let stale = Stale {
            width: self.width,
            skew: Duration::from_nanos(u64::from(skew.unsigned_abs()) * (1_000_000_000 / UNITS_PER_SECOND)),
            ahead: skew > 0,
        };
        if stale.skew > self.width {
            Err(stale)
        } else {
            Ok(())
        }
    }

    fn timestamp(&self) -> u32 {
        // The truncation is intended: the timestamp wraps around.
        (u128::from(self.now.as_nanos()) * u128::from(UNITS_PER_SECOND) / 1_000_000_000) as u32
    }
}

impl std::fmt::Display for Stale {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const DAY: Duration = Duration::from_secs(86_400);
        let Stale { width, skew, ahead } = self;
        let seconds = skew.as_secs();

        write!(f, "Refused by replay_window={}s: ", width.as_secs())?;
        if *skew > DAY {
            return f.write_str(
                "the packet has no timestamp, or a very old one; set replay_window on every member (Serf \
                 does not support it)",
            );
        }

        let what = if *ahead {
            "ahead of this host's clock"
        } else {
            "old"
        };
        write!(
            f,
            "the packet is {seconds}s {what}; either it is being replayed, or the two hosts' clocks differ"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> ReplayWindow {
        let mut window = ReplayWindow::new(Duration::from_secs(60));
        window.set_time(Time::ZERO + Duration::from_secs(seconds));
        window
    }

    #[test]
    fn packets_outside_the_window_are_refused_even_at_wraparound() {
        let wrap = (1 << 32) / UNITS_PER_SECOND;
        for base in [1_800_000_000, wrap, 7 * wrap] {
            let nonce = at(base).stamp([9; 12]);
            assert_eq!(nonce[4..], [9; 8]);
            let block = [&[1], &nonce[..]].concat();
            for (seconds, fits) in [(0, true), (60, true), (61, false), (86_400, false)] {
                assert_eq!(at(base + seconds).check(&block).is_ok(), fits, "{seconds}s later");
                assert_eq!(
                    at(base - seconds).check(&block).is_ok(),
                    fits,
                    "{seconds}s before"
                );
            }
        }
    }

    #[test]
    fn the_error_of_a_stale_packet_explains_the_cause() {
        let block = [&[1], &at(1000).stamp([9; 12])[..]].concat();
        let error_text = |seconds| at(seconds).check(&block).expect_err("it is stale").to_string();
        assert!(error_text(1075).starts_with("Refused by replay_window=60s: the packet is 75s old; either"));
        assert!(error_text(900).contains("the packet is 100s ahead of this host's clock"));
        assert!(error_text(200_000).contains("set replay_window on every member (Serf does not support it)"));
    }

    /// This allows enabling the replay window in a running cluster.
    #[test]
    fn a_window_of_half_the_timestamp_range_accepts_every_packet() {
        let mut window = ReplayWindow::new(Duration::from_secs((1 << 31) / UNITS_PER_SECOND));
        window.set_time(Time::ZERO + Duration::from_secs(1_800_000_000));
        for byte in 0..=255 {
            assert_eq!(window.check(&[byte; 13]), Ok(()));
        }
    }
}
