//! The address to which this node returns: the one that first worked, or its successor. Any other is a fallback.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::local_address::LocalAddress;
use crate::addr::is_private;
use crate::time::Time;

/// A successor appears at most this long before its predecessor vanishes, and this long after.
const BEFORE: Duration = Duration::from_secs(5);
const AFTER: Duration = Duration::from_secs(60);

/// The first choice, and the history of the host's addresses that tells its successor from a bystander.
#[derive(Debug, Default)]
pub struct FirstChoice {
    /// The host's addresses, the preferred one first.
    list: Vec<LocalAddress>,
    /// When each address appeared. Those that the host had at the start are missing.
    appeared: BTreeMap<IpAddr, Time>,
    /// When each address vanished. One that is back soon is not new.
    gone: BTreeMap<IpAddr, Time>,
    is_begun: bool,
    first: Option<LocalAddress>,
    vanished: Option<Time>,
    /// False until an address has worked. So far, the first choice is the one with which the node would start now.
    is_settled: bool,
}

impl FirstChoice {
    /// Takes the current addresses. A node that started now would announce `best`.
    pub fn update(&mut self, now: Time, list: &[LocalAddress], best: Option<&LocalAddress>) {
        self.note_changes(now, list);
        if let Some(first) = &self.first {
            if has(list, first.ip) {
                self.vanished = None;
            } else {
                self.vanished.get_or_insert(now);
            }
        }
        let is_timely = |next: &&LocalAddress| {
            let appeared = self.appeared.get(&next.ip).zip(self.vanished);
            appeared.is_some_and(|(at, vanished)| *at <= vanished + AFTER)
        };
        if let Some(successor) = self.present().filter(is_timely).cloned() {
            // A lease that comes back is a successor in turn.
            let replaced = self.first.replace(successor);
            self.gone
                .retain(|ip, _| replaced.as_ref().is_none_or(|old| old.ip != *ip));
            self.vanished = None;
        }
        // The order of like addresses changes when one is added again, so it says nothing.
        let is_outranked = |first, best| self.vanished.is_none() && !is_like(first, best);
        let best = best.filter(|best| self.first.as_ref().is_none_or(|first| is_outranked(first, best)));
        if let Some(best) = best
            && !self.is_settled
        {
            self.first = Some(best.clone());
        }
    }

    fn note_changes(&mut self, now: Time, list: &[LocalAddress]) {
        self.gone.retain(|_, at| now.since(*at) < AFTER);
        for old in self.list.iter().filter(|old| !has(list, old.ip)) {
            self.gone.insert(old.ip, now);
        }
        self.appeared
            .retain(|ip, _| has(&self.list, *ip) || self.gone.contains_key(ip));
        for new in list.iter().filter(|new| !has(&self.list, new.ip)) {
            if self.gone.remove(&new.ip).is_none() && self.is_begun {
                self.appeared.insert(new.ip, now);
            }
        }
        self.list = list.to_vec();
        self.is_begun = true;
    }

    /// Notes that members have reached this address. Off the route to the seeds, it becomes the first choice only if the
    /// node prefers it to the source of that route.
    pub fn note_proof(&mut self, ip: IpAddr, has_seed: bool) {
        if self.is_settled {
            return;
        }
        let Some(own) = self.list.iter().find(|local| local.ip == ip) else {
            return;
        };
        let is_preferred = self.list.first() == Some(own);
        let first = match self.list.iter().find(|local| local.is_routed) {
            _ if own.is_routed || !has_seed => own,
            Some(routed) if is_preferred || !is_private(routed.ip) => own,
            Some(routed) => routed,
            None => return,
        };
        self.first = Some(first.clone());
        self.vanished = None;
        self.is_settled = true;
    }

    /// The first choice, once an address has worked.
    pub fn settled(&self) -> Option<IpAddr> {
        if !self.is_settled {
            return None;
        }
        Some(self.first.as_ref()?.ip)
    }

    /// Returns true if the host has this address, with or without sockets there.
    pub fn is_on_host(&self, ip: IpAddr) -> bool {
        has(&self.list, ip)
    }

    /// The time since which the host lacks the first choice.
    pub fn vanished(&self) -> Option<Time> {
        self.vanished
    }

    /// The first choice. While the host lacks it, an address that has come to its interface since is the best fallback.
    pub fn present(&self) -> Option<&LocalAddress> {
        let first = self.first.as_ref()?;
        let itself = self.list.iter().find(|local| local.ip == first.ip);
        itself.or_else(|| self.newcomer(first, self.vanished?))
    }

    /// An address that has taken the place of one that vanished at this time, as a new DHCP lease does.
    pub fn newcomer(&self, old: &LocalAddress, vanished: Time) -> Option<&LocalAddress> {
        self.list.iter().find(|new| {
            let is_new = self
                .appeared
                .get(&new.ip)
                .is_some_and(|at| *at + BEFORE >= vanished);
            is_new && is_like(old, new) && (is_private(new.ip) || !is_private(old.ip))
        })
    }
}

fn has(list: &[LocalAddress], ip: IpAddr) -> bool {
    list.iter().any(|local| local.ip == ip)
}

/// Returns true for addresses of one interface and family.
fn is_like(one: &LocalAddress, other: &LocalAddress) -> bool {
    one.interface == other.interface && one.ip.is_ipv4() == other.ip.is_ipv4()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays steps of the form `SECOND interface=IP...`, in which `*` marks the source of the route, and `!` an address
    /// that members reach. Returns the first choice, and the address to return to.
    fn play(steps: &str) -> String {
        let mut choice = FirstChoice::default();
        for step in steps.split(", ") {
            let mut words = step.split(' ');
            let now = Time::ZERO + Duration::from_secs(words.next().unwrap().parse().unwrap());
            let local = |word: &str| {
                let (interface, ip) = word.trim_end_matches(['*', '!']).split_once('=').unwrap();
                LocalAddress::new(ip.parse().unwrap(), interface).routed(word.contains('*'))
            };
            let list: Vec<_> = words.clone().map(local).collect();
            choice.update(now, &list, list.first());
            if let Some(word) = words.find(|word| word.ends_with('!')) {
                choice.note_proof(local(word).ip, true);
            }
        }
        let show = |ip: Option<IpAddr>| ip.map_or("-".to_owned(), |ip| ip.to_string());
        format!(
            "{} {}",
            show(choice.settled()),
            show(choice.present().map(|local| local.ip))
        )
    }

    #[test]
    fn only_a_successor_replaces_the_first_choice() {
        #[rustfmt::skip]
        let table = [
            ("100 e=10.0.0.2", "10.0.0.2 10.0.0.2"),
            ("97 e=10.0.0.1 e=10.0.0.2, 100 e=10.0.0.2", "10.0.0.2 10.0.0.2"),
            ("100, 130 e=10.0.0.2, 140 e=10.0.0.2 e=10.0.0.1", "10.0.0.2 10.0.0.2"),
            ("100 e=10.0.0.2, 110 e=10.0.0.1", "10.0.0.1 10.0.0.1"),
            ("100, 400 e=10.0.0.2", "10.0.0.1 10.0.0.2"),
            ("100, 400 e=10.0.0.2, 410 e=10.0.0.2 e=10.0.0.1", "10.0.0.1 10.0.0.1"),
            ("50 e=10.0.0.1 e=10.0.0.9, 100 e=10.0.0.9*!", "10.0.0.1 -"),
            ("50 e=10.0.0.1 e=10.0.0.9, 100, 101 e=10.0.0.9", "10.0.0.1 -"),
            ("100 e=fd00::1", "10.0.0.1 -"),
            ("100 w=10.0.0.2", "10.0.0.1 -"),
            ("100 e=8.8.8.8", "10.0.0.1 -"),
            ("100, 160 e=10.0.0.2", "10.0.0.2 10.0.0.2"),
            ("95 e=10.0.0.1 e=10.0.0.2, 100 e=10.0.0.2", "10.0.0.2 10.0.0.2"),
            ("100, 101 e=10.0.0.1, 400 e=10.0.0.2", "10.0.0.2 10.0.0.2"),
            ("100 e=10.0.0.2, 400 e=10.0.0.3", "10.0.0.3 10.0.0.3"),
            ("100, 400 e=10.0.0.2, 410, 420, 430 e=10.0.0.2", "10.0.0.1 10.0.0.2"),
            ("10 e=10.0.0.1 e=10.0.0.9, 40 e=10.0.0.1, 99 e=10.0.0.9", "10.0.0.1 -"),
            ("10 e=10.0.0.1 e=10.0.0.9, 40 e=10.0.0.1, 100 e=10.0.0.9", "10.0.0.9 10.0.0.9"),
        ];
        for (steps, expected) in table {
            assert_eq!(play(&format!("0 e=10.0.0.1*!, {steps}")), expected, "{steps}");
        }
    }

    #[test]
    fn at_boot_an_address_off_the_route_to_the_seeds_is_only_a_fallback() {
        #[rustfmt::skip]
        let table = [
            ("0 e=fd00::1!", "- fd00::1"),
            ("0 e=fd00::1!, 9 e=10.0.0.1* e=fd00::1", "- 10.0.0.1"),
            ("0 e=fd00::1*!, 9 e=10.0.0.1 e=fd00::1*", "fd00::1 fd00::1"),
            ("0 s=10.9.0.1!, 9 e=10.0.0.1* s=10.9.0.1!", "10.0.0.1 10.0.0.1"),
            ("0 e=10.0.0.1! w=10.8.0.1*", "10.0.0.1 10.0.0.1"),
            ("0 e=10.0.0.1 e=10.0.0.9, 9 e=10.0.0.9, 11 e=10.0.0.9 e=10.0.0.1", "- 10.0.0.1"),
            ("0 e=10.0.0.1 w=10.8.0.1, 9 w=10.8.0.1", "- -"),
            ("0 e=10.0.0.1*! e=10.0.0.9, 1 e=10.0.0.9", "10.0.0.1 -"),
            ("0 e=10.0.0.1 w=10.8.0.1! p=8.8.8.8*", "10.8.0.1 10.8.0.1"),
            ("0 e=10.0.0.1 w=10.8.0.1! p=10.9.0.1*", "10.9.0.1 10.9.0.1"),
            ("0 e=8.8.8.8*!, 9 e=8.8.4.4", "8.8.4.4 8.8.4.4"),
        ];
        for (steps, expected) in table {
            assert_eq!(play(steps), expected, "{steps}");
        }
    }
}
