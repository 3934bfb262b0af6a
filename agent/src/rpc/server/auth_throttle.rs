//! Slows down clients that guess tokens. The answer to a right token is delayed as well. Otherwise a client could give
//! up early on each wrong token.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The number of wrong tokens of an address after which every answer to that address is delayed, whether the token is
/// right or wrong.
const RPC_WRONG_TOKENS: u32 = 5;

/// The delay. It limits an address to one guess a second.
pub const RPC_TOKEN_PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of addresses whose wrong tokens are counted.
const RPC_GUESSERS_MAX: usize = 512;

/// An address without a wrong token for this time is forgotten.
const RPC_TOKEN_MEMORY: Duration = Duration::from_secs(60);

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
    pub(super) fn pause(&self, source: &str) -> Duration {
        self.pause_at(Instant::now(), source)
    }

    fn pause_at(&self, now: Instant, source: &str) -> Duration {
        let guesses = |wrong: &FailedAttempts| wrong.count >= RPC_WRONG_TOKENS && !wrong.is_old(now);
        match self.0.borrow().get(source) {
            Some(wrong) if guesses(wrong) => RPC_TOKEN_PAUSE,
            _ => Duration::ZERO,
        }
    }

    /// Counts a wrong token. Returns the number of recent wrong tokens from this source.
    pub(super) fn note_wrong(&self, source: &str) -> u32 {
        self.note_wrong_at(Instant::now(), source)
    }

    fn note_wrong_at(&self, now: Instant, source: &str) -> u32 {
        let mut wrong = self.0.borrow_mut();
        wrong.retain(|_, wrong| !wrong.is_old(now));
        if wrong.len() >= RPC_GUESSERS_MAX && !wrong.contains_key(source) {
            // With so many sources at once, losing their counts does no harm.
            wrong.clear();
        }
        let of_source = wrong
            .entry(source.to_owned())
            .or_insert(FailedAttempts { count: 0, last: now });
        of_source.count = of_source.count.saturating_add(1);
        of_source.last = now;
        of_source.count
    }

    /// Forgets the wrong tokens of a source. Call this after a right token.
    pub(super) fn forgive(&self, source: &str) {
        self.0.borrow_mut().remove(source);
    }
}

impl FailedAttempts {
    fn is_old(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last) >= RPC_TOKEN_MEMORY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clients_that_guess_tokens_are_delayed() {
        let guesses = AuthThrottle::default();
        let now = Instant::now();
        for count in 1..=RPC_WRONG_TOKENS {
            assert_eq!(guesses.pause_at(now, "1"), Duration::ZERO);
            assert_eq!(guesses.note_wrong_at(now, "1"), count);
        }
        assert_eq!(guesses.pause_at(now, "1"), RPC_TOKEN_PAUSE);
        assert_eq!(guesses.pause_at(now, "2"), Duration::ZERO);
        let later = now + RPC_TOKEN_MEMORY;
        assert_eq!(guesses.pause_at(later, "1"), Duration::ZERO);
        assert_eq!(guesses.note_wrong_at(later, "1"), 1);
        for n in 0..2 * RPC_GUESSERS_MAX {
            guesses.note_wrong_at(later, &n.to_string());
        }
        assert!(guesses.0.borrow().len() <= RPC_GUESSERS_MAX);
    }
}
