//! Tracks the first choice, the address to which this node returns after a failover. It is the address that
//! first worked, or its successor, such as a new DHCP lease. Any other address is a fallback.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::local_address::LocalAddress;
use crate::addr::is_private;
use crate::time::Time;

/// A new address is a successor only if it appears at most this long before the old one vanishes.
const SUCCESSOR_LEAD_MAX: Duration = Duration::from_secs(5);
/// A new address is a successor only if it appears at most this long after the old one has vanished.
const SUCCESSOR_DELAY_MAX: Duration = Duration::from_secs(60);

/// The first choice, and the history of the host's addresses that distinguishes a successor from an unrelated
/// address.
#[derive(Debug, Default)]
pub struct FirstChoice {
    /// The host's addresses, the preferred one first.
    host_addresses: Vec<LocalAddress>,
    /// When each address appeared. Those that the host had at the start are missing.
    appeared_at: BTreeMap<IpAddr, Time>,
    /// When each address vanished. One that returns soon does not count as new.
    removed_at: BTreeMap<IpAddr, Time>,
    has_initial_list: bool,
    address: Option<LocalAddress>,
    /// Since when the host has lacked the first choice.
    vanished_at: Option<Time>,
    /// False until an address has worked. Until then, the first choice is the address with which the node
    /// would start now.
    is_settled: bool,
}

impl FirstChoice {
    /// Applies the host's current addresses. `best` is the one that a node would announce if it started now.
    pub fn update(&mut self, now: Time, list: &[LocalAddress], best: Option<&LocalAddress>) {
        self.note_changes(now, list);
        if let Some(first) = &self.address {
            if contains_ip(list, first.ip) {
                self.vanished_at = None;
            } else {
                self.vanished_at.get_or_insert(now);
            }
        }

        let is_timely = |next: &&LocalAddress| {
            let appeared = self.appeared_at.get(&next.ip).zip(self.vanished_at);
            appeared.is_some_and(|(at, vanished)| *at <= vanished + SUCCESSOR_DELAY_MAX)
        };
        if let Some(successor) = self.best_available().filter(is_timely).cloned() {
            // Forget the old address, so that it counts as a new lease if it returns.
            let replaced = self.address.replace(successor);
            self.removed_at
                .retain(|ip, _| replaced.as_ref().is_none_or(|old| old.ip != *ip));
            self.vanished_at = None;
        }

        // Addresses of one interface and family change their order when one is added again, so ignore that
        // order.
        let is_outranked =
            |first, best| self.vanished_at.is_none() && !is_same_interface_and_family(first, best);
        let best = best.filter(|best| {
            self.address
                .as_ref()
                .is_none_or(|first| is_outranked(first, best))
        });
        if let Some(best) = best
            && !self.is_settled
        {
            self.address = Some(best.clone());
        }
    }

    fn note_changes(&mut self, now: Time, list: &[LocalAddress]) {
        self.removed_at
            .retain(|_, at| now.since(*at) < SUCCESSOR_DELAY_MAX);
        for old in self
            .host_addresses
            .iter()
            .filter(|old| !contains_ip(list, old.ip))
        {
            self.removed_at.insert(old.ip, now);
        }

        self.appeared_at
            .retain(|ip, _| contains_ip(&self.host_addresses, *ip) || self.removed_at.contains_key(ip));
        for new in list
            .iter()
            .filter(|new| !contains_ip(&self.host_addresses, new.ip))
        {
            if self.removed_at.remove(&new.ip).is_none() && self.has_initial_list {
                self.appeared_at.insert(new.ip, now);
            }
        }

        self.host_addresses = list.to_vec();
        self.has_initial_list = true;
    }

    /// Records that members have reached `ip`, which settles the first choice. If the route to the seeds has
    /// another private source address, that one wins unless `ip` is the host's preferred address. While there
    /// is no route to the seeds, nothing is settled.
    pub fn note_address_reached(&mut self, ip: IpAddr, has_seed: bool) {
        if self.is_settled {
            return;
        }
        let Some(own) = self.host_addresses.iter().find(|local| local.ip == ip) else {
            return;
        };

        let is_preferred = self.host_addresses.first() == Some(own);
        let first = match self.host_addresses.iter().find(|local| local.is_routed) {
            _ if own.is_routed || !has_seed => own,
            Some(routed) if is_preferred || !is_private(routed.ip) => own,
            Some(routed) => routed,
            None => return,
        };

        self.address = Some(first.clone());
        self.vanished_at = None;
        self.is_settled = true;
    }

    /// The first choice, once an address has worked.
    pub fn settled_ip(&self) -> Option<IpAddr> {
        if !self.is_settled {
            return None;
        }
        Some(self.address.as_ref()?.ip)
    }

    /// Returns true if the host has this address, with or without sockets there.
    pub fn is_on_host(&self, ip: IpAddr) -> bool {
        contains_ip(&self.host_addresses, ip)
    }

    /// The time since which the host lacks the first choice.
    pub fn vanished_at(&self) -> Option<Time> {
        self.vanished_at
    }

    /// The first choice if the host has it. Otherwise the address that has since appeared on its interface,
    /// which is the best fallback.
    pub fn best_available(&self) -> Option<&LocalAddress> {
        let first = self.address.as_ref()?;
        let itself = self.host_addresses.iter().find(|local| local.ip == first.ip);
        itself.or_else(|| self.replacement_for(first, self.vanished_at?))
    }

    /// The address that has replaced `old`, which vanished at the time `vanished`, as a new DHCP lease does.
    pub fn replacement_for(&self, old: &LocalAddress, vanished: Time) -> Option<&LocalAddress> {
        self.host_addresses.iter().find(|new| {
            let is_new = self
                .appeared_at
                .get(&new.ip)
                .is_some_and(|at| *at + SUCCESSOR_LEAD_MAX >= vanished);
            is_new && is_same_interface_and_family(old, new) && (is_private(new.ip) || !is_private(old.ip))
        })
    }
}

fn contains_ip(list: &[LocalAddress], ip: IpAddr) -> bool {
    list.iter().any(|local| local.ip == ip)
}

/// Returns true if both addresses have the same interface and IP version.
fn is_same_interface_and_family(one: &LocalAddress, other: &LocalAddress) -> bool {
    one.interface == other.interface && one.ip.is_ipv4() == other.ip.is_ipv4()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs steps of the form `SECOND interface=IP...`, in which `*` marks the source of the route, and `!`
    /// an address that members reach. Returns the settled first choice, and the best available address.
    fn run_steps(steps: &str) -> String {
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
                choice.note_address_reached(local(word).ip, true);
            }
        }

        let show = |ip: Option<IpAddr>| ip.map_or("-".to_owned(), |ip| ip.to_string());
        format!(
            "{} {}",
            show(choice.settled_ip()),
            show(choice.best_available().map(|local| local.ip))
        )
    }

    #[test]
    fn only_a_new_dhcp_lease_on_the_same_interface_replaces_the_preferred_address() {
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
            assert_eq!(
                run_steps(&format!("0 e=10.0.0.1*!, {steps}")),
                expected,
                "{steps}"
            );
        }
    }

    /// An address that works but is not the source address of that route may be only a fallback.
    #[test]
    fn at_boot_the_preferred_address_depends_on_the_route_to_the_seeds() {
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
            assert_eq!(run_steps(steps), expected, "{steps}");
        }
    }
}
