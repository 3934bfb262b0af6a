//! Gives one rotation at a time permission to change this node's keyring.
//!
//! A rotation removes keys only after every member has granted it a lease, so of two that overlap at most one gets that
//! far. A leader's lease on its own node never expires. So two leaders that include each other exclude each other
//! whatever the clocks do; the timeout only frees the members of a leader that has died.

use std::time::Duration;

use fyrd_keys::Key;

use super::Context;
use super::messages::Reply;
use crate::serf::MemberStatus;
use crate::time::Time;

/// The time after the last request of a rotation at which a member accepts another one.
pub const LEASE: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub(super) enum Owner {
    Ordinary {
        rotation: u64,
        is_firm: bool,
    },
    /// An exclusive rotation is identified by its key, so no other member can speak for it.
    Exclusive(Key),
}

impl Owner {
    fn is(&self, other: &Owner) -> bool {
        match (self, other) {
            (Owner::Ordinary { rotation, .. }, Owner::Ordinary { rotation: other, .. }) => rotation == other,
            (Owner::Exclusive(key), Owner::Exclusive(other)) => key == other,
            _ => false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Lease(Option<Grant>);

#[derive(Debug)]
struct Grant {
    owner: Owner,
    leader: String,
    is_own: bool,
    /// The lease ends early if the leader fails or restarts.
    leader_state: LeaderState,
    renewed: Time,
}

type LeaderState = (Option<MemberStatus>, Option<u32>);

impl Lease {
    /// Grants or renews the lease. `is_own` is true if this node is the leader. The error is a [`Reply::Busy`].
    pub fn claim(&mut self, cx: &Context<'_>, owner: Owner, leader: &str, is_own: bool) -> Result<(), Reply> {
        let mut is_own = is_own;
        if let Some(grant) = self.live(cx) {
            // An agent leads one rotation at a time, so its last one is over.
            let is_successor = grant.leader == leader && !grant.is_own;
            let takes_over = match (&grant.owner, &owner) {
                (granted, _) if granted.is(&owner) => {
                    is_own |= grant.is_own;
                    true
                }
                // Any member can claim an ordinary rotation, including the one that is to be excluded.
                (Owner::Ordinary { is_firm, .. }, Owner::Exclusive(_)) => !is_firm || is_successor,
                (Owner::Exclusive(_), Owner::Ordinary { .. }) => false,
                _ => is_successor,
            };
            if !takes_over {
                let since = if grant.is_own { cx.now } else { grant.renewed };
                return Err(Reply::Busy {
                    leader: grant.leader.clone(),
                    idle: cx.now.since(since),
                });
            }
        }
        self.0 = Some(Grant {
            owner,
            leader: leader.to_owned(),
            is_own,
            leader_state: state_of(cx, leader),
            renewed: cx.now,
        });
        Ok(())
    }

    /// The leader that has the lease.
    pub fn holder(&self, cx: &Context<'_>) -> Option<&str> {
        self.live(cx).map(|grant| grant.leader.as_str())
    }

    /// Returns true if this node's own rotation has the lease.
    pub fn is_own(&self) -> bool {
        self.0.as_ref().is_some_and(|grant| grant.is_own)
    }

    /// Ends the lease of a leader on another node.
    pub fn release(&mut self, owner: &Owner) {
        self.0.take_if(|grant| grant.owner.is(owner) && !grant.is_own);
    }

    pub fn release_own(&mut self) {
        self.0.take_if(|grant| grant.is_own);
    }

    fn live(&self, cx: &Context<'_>) -> Option<&Grant> {
        self.0.as_ref().filter(|grant| {
            grant.is_own
                || cx.now < grant.renewed + LEASE && grant.leader_state == state_of(cx, &grant.leader)
        })
    }
}

fn state_of(cx: &Context<'_>, leader: &str) -> LeaderState {
    (cx.node.status_of(leader), cx.node.incarnation_of(leader))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation::testing::{Cluster, NEW, key};

    fn ordinary(rotation: u64, is_firm: bool) -> Owner {
        Owner::Ordinary { rotation, is_firm }
    }

    #[test]
    fn a_lease_passes_only_to_the_next_rotation_of_its_leader_or_to_an_exclusion_in_time() {
        let exclusive = || Owner::Exclusive(key(NEW));
        // The node itself is "a", so the second claim in its name is forged.
        for (first, is_firm, second, owner, is_granted) in [
            ("b", false, "b", ordinary(2, false), true),
            ("b", false, "c", ordinary(2, false), false),
            ("a", false, "a", ordinary(2, false), false),
            ("b", false, "c", exclusive(), true),
            ("b", true, "c", exclusive(), false),
            ("b", true, "b", exclusive(), true),
        ] {
            let (mut lease, case) = (Lease::default(), format!("{first} {is_firm} {second} {owner:?}"));
            Cluster::new().a.with(|_, cx| {
                lease
                    .claim(cx, ordinary(1, is_firm), first, first == "a")
                    .unwrap();
                assert_eq!(
                    lease.claim(cx, owner, second, false).is_ok(),
                    is_granted,
                    "{case}"
                );
            });
        }
    }

    #[test]
    fn a_peer_releases_only_the_lease_of_its_own_rotation() {
        for (leader, released, holder) in [("b", 1, None), ("b", 2, Some("b")), ("a", 1, Some("a"))] {
            let mut lease = Lease::default();
            Cluster::new().a.with(|_, cx| {
                lease
                    .claim(cx, ordinary(1, false), leader, leader == "a")
                    .unwrap();
                lease.release(&ordinary(released, false));
                assert_eq!(lease.holder(cx), holder, "{leader} {released}");
            });
        }
    }

    #[test]
    fn the_lease_of_another_node_ends_when_it_expires_or_its_leader_restarts() {
        for (leader, later, incarnation, is_held) in [
            ("b", LEASE / 2, 1, true),
            ("b", LEASE, 1, false),
            ("b", LEASE / 2, 2, false),
            ("a", LEASE * 2, 1, true),
        ] {
            let (mut lease, mut host) = (Lease::default(), Cluster::new().a);
            host.with(|_, cx| lease.claim(cx, ordinary(1, false), leader, leader == "a"))
                .unwrap();
            host.now += later;
            host.hear_alive("b", 1, incarnation);
            let holder = host.with(|_, cx| lease.holder(cx));
            assert_eq!(holder.is_some(), is_held, "{leader} {later:?} {incarnation}");
        }
    }

    #[test]
    fn a_peer_cannot_make_the_leaders_own_lease_expire_by_repeating_its_claim() {
        let mut lease = Lease::default();
        let mut host = Cluster::new().a;
        for is_own in [true, false] {
            host.with(|_, cx| lease.claim(cx, ordinary(1, false), "a", is_own))
                .unwrap();
        }
        host.now += LEASE * 2;
        // An idle time of zero tells the rival that this leader is alive.
        let busy = Reply::Busy {
            leader: "a".to_owned(),
            idle: Duration::ZERO,
        };
        assert_eq!(
            host.with(|_, cx| lease.claim(cx, ordinary(2, false), "b", false)),
            Err(busy)
        );
    }

    #[test]
    fn the_end_of_a_local_rotation_releases_no_lease_of_another_leader() {
        for (leader, holder) in [("a", None), ("b", Some("b"))] {
            let mut lease = Lease::default();
            Cluster::new().a.with(|_, cx| {
                lease
                    .claim(cx, ordinary(1, false), leader, leader == "a")
                    .unwrap();
                lease.release_own();
                assert_eq!(lease.holder(cx), holder);
            });
        }
    }
}
