//! Slows down clients that guess tokens. The answer to a right token is delayed as well. Otherwise a client could give
//! up early on each wrong token.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The number of wrong tokens of an address after which every answer to that address is delayed, whether the token is
/// right or wrong.
const RPC_AUTH_FAILURES_MAX: u32 = 5;

/// The delay. It limits an address to one guess a second.
pub const RPC_AUTH_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of addresses whose wrong tokens are counted.
const RPC_THROTTLED_SOURCES_MAX: usize = 512;

/// An address without a wrong token for this time is forgotten.
const RPC_AUTH_FAILURE_TTL: Duration = Duration::from_secs(60);

/// The recent wrong tokens, by source address. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub(super) struct AuthThrottle(Rc<RefCell<HashMap<String, FailedAttempts>>>);

/// The recent wrong tokens of one source address.
#[derive(Clone, Copy, Debug)]
struct FailedAttempts {
    count: u32,
    last: Instant,
}

impl AuthThrottle {
    /// The delay before the next answer about a token to this source.
    pub(super) fn delay(&self, source: &str) -> Duration {
        self.delay_at(Instant::now(), source)
    }

    fn delay_at(&self, now: Instant, source: &str) -> Duration {
        let is_throttled =
            |failures: &FailedAttempts| failures.count >= RPC_AUTH_FAILURES_MAX && !failures.is_expired(now);
        match self.0.borrow().get(source) {
            Some(failures) if is_throttled(failures) => RPC_AUTH_DELAY,
            _ => Duration::ZERO,
        }
    }

    /// Counts a wrong token. Returns the number of recent wrong tokens from this source.
    pub(super) fn record_failure(&self, source: &str) -> u32 {
        self.record_failure_at(Instant::now(), source)
    }

    fn record_failure_at(&self, now: Instant, source: &str) -> u32 {
        let mut failures = self.0.borrow_mut();
        failures.retain(|_, failures| !failures.is_expired(now));
        if failures.len() >= RPC_THROTTLED_SOURCES_MAX && !failures.contains_key(source) {
            // With so many sources at once, losing their counts does no harm.
            failures.clear();
        }

        let attempts = failures
            .entry(source.to_owned())
            .or_insert(FailedAttempts { count: 0, last: now });
        attempts.count = attempts.count.saturating_add(1);
        attempts.last = now;
        attempts.count
    }

    /// Forgets the wrong tokens of a source. Call this after a right token.
    pub(super) fn reset(&self, source: &str) {
        self.0.borrow_mut().remove(source);
    }
}

impl FailedAttempts {
    fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last) >= RPC_AUTH_FAILURE_TTL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clients_that_guess_tokens_are_delayed() {
        let throttle = AuthThrottle::default();
        let now = Instant::now();

        for count in 1..=RPC_AUTH_FAILURES_MAX {
            assert_eq!(throttle.delay_at(now, "1"), Duration::ZERO);
            assert_eq!(throttle.record_failure_at(now, "1"), count);
        }
        assert_eq!(throttle.delay_at(now, "1"), RPC_AUTH_DELAY);
        assert_eq!(throttle.delay_at(now, "2"), Duration::ZERO);

        let later = now + RPC_AUTH_FAILURE_TTL;
        assert_eq!(throttle.delay_at(later, "1"), Duration::ZERO);
        assert_eq!(throttle.record_failure_at(later, "1"), 1);

        for n in 0..2 * RPC_THROTTLED_SOURCES_MAX {
            throttle.record_failure_at(later, &n.to_string());
        }
        assert!(throttle.0.borrow().len() <= RPC_THROTTLED_SOURCES_MAX);
    }
}
