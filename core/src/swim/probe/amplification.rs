//! Limits the answers to addresses at which no member is known: they get no more bytes than they have sent.
//!
//! A ping or a datagram can name an invented address. If responses were longer than requests, an attacker could use
//! this node to flood that address (an amplification attack).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::time::Time;

/// The maximum number of non-member addresses whose bytes are counted.
const MAX_ADDRESSES: usize = 4096;

/// The time after which the byte credit of an address expires.
const CREDIT_WINDOW: Duration = Duration::from_secs(1);

/// Decides whether a message may be sent to an address at which no member is known.
#[derive(Debug, Default)]
pub struct AmplificationLimiter {
    /// The source and length of the current datagram. It is credited only if a response is attempted.
    arrived: Option<(IpAddr, usize)>,
    accounts: BTreeMap<IpAddr, Account>,
}

/// The number of bytes that an address has sent since `since`, minus the bytes that were sent to it.
#[derive(Clone, Copy, Debug)]
struct Account {
    since: Time,
    credit_bytes: usize,
}

impl AmplificationLimiter {
    /// Records a received datagram of `len` bytes. Call this for each datagram, before its messages are
    /// handled.
    pub fn note_arrival(&mut self, from: SocketAddr, len: usize) {
        self.arrived = Some((from.ip(), len));
    }

    /// Returns true if a message of `len` bytes may be sent to this address. The bytes are then counted.
    pub fn may_send(&mut self, now: Time, to: SocketAddr, len: usize) -> bool {
        if let Some((from, len)) = self.arrived.take() {
            self.credit(now, from, len);
        }
        let Some(account) = self.accounts.get_mut(&to.ip()) else {
            return false;
        };
        if now.since(account.since) >= CREDIT_WINDOW || account.credit_bytes < len {
            return false;
        }
        account.credit_bytes -= len;
        true
    }

    /// Adds `len` bytes to what this node may send to an address.
    fn credit(&mut self, now: Time, from: IpAddr, len: usize) {
        if self.accounts.len() >= MAX_ADDRESSES && !self.accounts.contains_key(&from) {
            self.accounts
                .retain(|_, account| now.since(account.since) < CREDIT_WINDOW);
            if self.accounts.len() >= MAX_ADDRESSES {
                // If the table is full, all counts are forgotten. This only costs some answers.
                self.accounts.clear();
            }
        }

        let account = self.accounts.entry(from).or_insert(Account {
            since: now,
            credit_bytes: 0,
        });
        if now.since(account.since) >= CREDIT_WINDOW {
            *account = Account {
                since: now,
                credit_bytes: 0,
            };
        }

        account.credit_bytes = account.credit_bytes.saturating_add(len);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn an_address_is_sent_at_most_the_bytes_it_sent_within_a_second() {
        let mut limits = AmplificationLimiter::default();
        let (a, b) = (addr("10.0.0.1:1"), addr("10.0.0.2:1"));
        let second = Time::ZERO + CREDIT_WINDOW;
        limits.note_arrival(a, 100);
        assert!(!limits.may_send(Time::ZERO, b, 1), "another named it");
        assert!(limits.may_send(Time::ZERO, addr("10.0.0.1:9"), 60));
        assert!(!limits.may_send(Time::ZERO, a, 41));
        assert!(limits.may_send(Time::ZERO, a, 40));
        limits.note_arrival(a, 50);
        limits.note_arrival(a, 50);
        assert!(limits.may_send(Time::ZERO, a, 50), "only what is answered counts");
        assert!(!limits.may_send(Time::ZERO, a, 1));
        limits.note_arrival(a, 10);
        assert!(!limits.may_send(Time::ZERO, a, 11));
        assert!(!limits.may_send(second, a, 10), "that was long ago");
    }

    #[test]
    fn spoofed_source_addresses_do_not_grow_the_table_beyond_its_limit() {
        let mut limits = AmplificationLimiter::default();
        for n in 0..3 * MAX_ADDRESSES as u32 {
            let from = SocketAddr::from((n.to_be_bytes(), 1));
            limits.note_arrival(from, 9);
            assert!(limits.may_send(Time::ZERO, from, 9));
        }
        assert!(limits.accounts.len() <= MAX_ADDRESSES);
    }

    #[test]
    fn a_full_table_evicts_expired_entries_first() {
        let mut limits = AmplificationLimiter::default();
        let recent = addr("192.0.2.1:1");
        let at = |from: SocketAddr, now, limits: &mut AmplificationLimiter| {
            limits.note_arrival(from, 9);
            limits.may_send(now, from, 1)
        };
        for n in 1..MAX_ADDRESSES as u32 {
            assert!(at(
                SocketAddr::from((n.to_be_bytes(), 1)),
                Time::ZERO,
                &mut limits
            ));
        }
        let later = Time::ZERO + CREDIT_WINDOW;
        assert!(at(recent, later, &mut limits));
        assert!(at(addr("192.0.2.2:1"), later, &mut limits));
        assert!(limits.may_send(later, recent, 8));
    }

    #[test]
    fn a_packet_from_a_tracked_address_evicts_nothing_from_a_full_table() {
        let mut limits = AmplificationLimiter::default();
        let host = |number: u32| SocketAddr::from((number.to_be_bytes(), 1));
        for number in 0..MAX_ADDRESSES as u32 {
            limits.credit(Time::ZERO, host(number).ip(), 9);
        }
        limits.note_arrival(host(0), 9);
        assert!(limits.may_send(Time::ZERO, host(1), 9));
    }
}
