//! Gives one rotation at a time permission to change this node's keyring.
//!
//! A rotation removes keys only after every member has granted it a lease, so of two concurrent rotations at
//! most one removes a key. A leader's lease on its own node never expires. Two leaders that are members of
//! each other's rotation therefore exclude each other regardless of clocks; the timeout only releases the
//! leases of a leader that has died.
//!
//! See [`crate::rotation`] for the terms *exclusive rotation* and *ordinary rotation*.

use std::time::Duration;

use fyrd_keys::Key;

use super::Context;
use super::messages::Reply;
use crate::serf::MemberStatus;
use crate::time::Time;

/// How long a lease lasts after the rotation's last request. The member then accepts another rotation.
pub const LEASE: Duration = Duration::from_secs(15);

/// The rotation that holds or requests a lease.
#[derive(Clone, Debug)]
pub(super) enum LeaseHolder {
    Ordinary {
        rotation: u64,
        /// True if it is about to remove keys. Another leader's exclusive rotation cannot preempt it then.
        is_non_preemptible: bool,
    },
    /// An exclusive rotation is identified by its key, so a member without that key cannot impersonate it.
    Exclusive(Key),
}

impl LeaseHolder {
    fn is_same_rotation(&self, other: &LeaseHolder) -> bool {
        match (self, other) {
            (LeaseHolder::Ordinary { rotation, .. }, LeaseHolder::Ordinary { rotation: other, .. }) => {
                rotation == other
            }
            (LeaseHolder::Exclusive(key), LeaseHolder::Exclusive(other)) => key == other,
            _ => false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Lease(Option<Grant>);

/// A lease that this node has granted.
#[derive(Debug)]
struct Grant {
    owner: LeaseHolder,
    leader: String,
    is_local_leader: bool,
    /// The leader's status and incarnation at the last renewal. The lease ends early if either changes.
    leader_state: LeaderState,
    renewed_at: Time,
}

type LeaderState = (Option<MemberStatus>, Option<u32>);

impl Lease {
    /// Grants or renews the lease, or fails with [`Reply::Busy`]. `is_own` is true if this node is the
    /// leader.
    pub fn claim(
        &mut self,
        cx: &Context<'_>,
        owner: LeaseHolder,
        leader: &str,
        is_own: bool,
    ) -> Result<(), Reply> {
        let mut is_own = is_own;
        if let Some(grant) = self.valid_grant(cx) {
            // An agent leads one rotation at a time, so a new claim means that its previous one has ended.
            let is_successor = grant.leader == leader && !grant.is_local_leader;
            let takes_over = match (&grant.owner, &owner) {
                (granted, _) if granted.is_same_rotation(&owner) => {
                    is_own |= grant.is_local_leader;
                    true
                }
                // An exclusive rotation has priority, because even the stolen host can start an ordinary
                // rotation.
                (
                    LeaseHolder::Ordinary {
                        is_non_preemptible: is_firm,
                        ..
                    },
                    LeaseHolder::Exclusive(_),
                ) => !is_firm || is_successor,
                (LeaseHolder::Exclusive(_), LeaseHolder::Ordinary { .. }) => false,
                _ => is_successor,
            };
            if !takes_over {
                let since = if grant.is_local_leader {
                    cx.now
                } else {
                    grant.renewed_at
                };
                return Err(Reply::Busy {
                    leader: grant.leader.clone(),
                    idle: cx.now.since(since),
                });
            }
        }

        self.0 = Some(Grant {
            owner,
            leader: leader.to_owned(),
            is_local_leader: is_own,
            leader_state: leader_state(cx, leader),
            renewed_at: cx.now,
        });
        Ok(())
    }

    /// The name of the leader whose rotation holds the lease, if any.
    pub fn holder(&self, cx: &Context<'_>) -> Option<&str> {
        self.valid_grant(cx).map(|grant| grant.leader.as_str())
    }

    /// Returns true if this node's own rotation has the lease.
    pub fn is_held_locally(&self) -> bool {
        self.0.as_ref().is_some_and(|grant| grant.is_local_leader)
    }

    /// Ends the lease if `owner` holds it, unless this node is its leader.
    pub fn release(&mut self, owner: &LeaseHolder) {
        self.0
            .take_if(|grant| grant.owner.is_same_rotation(owner) && !grant.is_local_leader);
    }

    pub fn release_local(&mut self) {
        self.0.take_if(|grant| grant.is_local_leader);
    }

    fn valid_grant(&self, cx: &Context<'_>) -> Option<&Grant> {
        self.0.as_ref().filter(|grant| {
            grant.is_local_leader
                || cx.now < grant.renewed_at + LEASE && grant.leader_state == leader_state(cx, &grant.leader)
        })
    }
}

fn leader_state(cx: &Context<'_>, leader: &str) -> LeaderState {
    (cx.node.status_of(leader), cx.node.incarnation_of(leader))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation::testing::{Cluster, NEW, key};

    fn ordinary(rotation: u64, is_firm: bool) -> LeaseHolder {
        LeaseHolder::Ordinary {
            rotation,
            is_non_preemptible: is_firm,
        }
    }

    /// That is, with an exclusive rotation, and only before key removal. A remote leader can always replace
    /// its own lease.
    #[test]
    fn another_leader_can_preempt_a_lease_only_to_lock_out_a_host() {
        let exclusive = || LeaseHolder::Exclusive(key(NEW));
        // The local node is "a", so a second claim that arrives from a peer under that name is forged.
        for (first, is_firm, second, owner, is_granted) in [
            ("b", false, "b", ordinary(2, false), true),
            ("b", false, "c", ordinary(2, false), false),
            ("a", false, "a", ordinary(2, false), false),
            ("b", false, "c", exclusive(), true),
            ("b", true, "c", exclusive(), false),
            ("b", true, "b", exclusive(), true),
        ] {
            let (mut lease, case) = (Lease::default(), format!("{first} {is_firm} {second} {owner:?}"));
            Cluster::new().a.with_manager(|_, cx| {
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
    fn a_peer_can_release_only_the_lease_of_its_own_rotation() {
        for (leader, released, holder) in [("b", 1, None), ("b", 2, Some("b")), ("a", 1, Some("a"))] {
            let mut lease = Lease::default();
            Cluster::new().a.with_manager(|_, cx| {
                lease
                    .claim(cx, ordinary(1, false), leader, leader == "a")
                    .unwrap();
                lease.release(&ordinary(released, false));
                assert_eq!(lease.holder(cx), holder, "{leader} {released}");
            });
        }
    }

    #[test]
    fn a_remote_leaders_lease_ends_on_expiry_or_leader_restart() {
        for (leader, later, incarnation, is_held) in [
            ("b", LEASE / 2, 1, true),
            ("b", LEASE, 1, false),
            ("b", LEASE / 2, 2, false),
            ("a", LEASE * 2, 1, true),
        ] {
            let (mut lease, mut host) = (Lease::default(), Cluster::new().a);
            host.with_manager(|_, cx| lease.claim(cx, ordinary(1, false), leader, leader == "a"))
                .unwrap();
            host.now += later;
            host.receive_alive("b", 1, incarnation);
            let holder = host.with_manager(|_, cx| lease.holder(cx));
            assert_eq!(holder.is_some(), is_held, "{leader} {later:?} {incarnation}");
        }
    }

    #[test]
    fn a_replayed_claim_does_not_make_the_leaders_local_lease_expire() {
        let mut lease = Lease::default();
        let mut host = Cluster::new().a;
        for is_own in [true, false] {
            host.with_manager(|_, cx| lease.claim(cx, ordinary(1, false), "a", is_own))
                .unwrap();
        }
        host.now += LEASE * 2;
        // An idle time of zero tells the rival that this leader is alive.
        let busy = Reply::Busy {
            leader: "a".to_owned(),
            idle: Duration::ZERO,
        };
        assert_eq!(
            host.with_manager(|_, cx| lease.claim(cx, ordinary(2, false), "b", false)),
            Err(busy)
        );
    }

    #[test]
    fn ending_a_local_rotation_keeps_another_leaders_lease() {
        for (leader, holder) in [("a", None), ("b", Some("b"))] {
            let mut lease = Lease::default();
            Cluster::new().a.with_manager(|_, cx| {
                lease
                    .claim(cx, ordinary(1, false), leader, leader == "a")
                    .unwrap();
                lease.release_local();
                assert_eq!(lease.holder(cx), holder);
            });
        }
    }
}
