//! Anti-entropy by digests: each ack has a digest of its sender's state. Two nodes with different digests
//! start a push/pull at once, instead of waiting for the next regular one
//! (docs/internals/membership.md#repair-by-state-digests).

use std::time::Duration;

use crate::swim::Context;
use crate::swim::formulas::push_pull_interval;
use crate::swim::local_health::slowness::OVERLOAD_INTERVAL;
use crate::swim::members::Members;
use crate::time::Time;

/// The minimum pause between two push/pulls with members whose digest differs. Above 32 members it grows like the
/// interval of push/pulls. It doubles while these exchanges do not help.
pub const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// While all probed members have the same digest, only one in this many regular push/pulls takes place.
pub const IN_SYNC_PUSH_PULL_EVERY: usize = 4;

/// The minimum number of acks with a matching digest, and none without, for a regular push/pull to be
/// skipped.
const MIN_AGREEING_ACKS: u32 = 3;

/// While all digests match, only one in this many regular push/pulls may go to another site.
const REMOTE_PUSH_PULL_EVERY: u32 = 4;

/// The length of the member list's digest in bytes. Serf's digest of user events follows it.
const MEMBERS_DIGEST_BYTES: usize = 4;

/// Decides from the digests in acks whether this node should exchange states with a peer.
#[derive(Debug)]
pub struct Repair {
    /// When this node started.
    started: Time,
    /// When this node's list of members has last changed.
    changed: Time,
    /// This node's digest at the last ack, if the sender's digest differed.
    digest_at_mismatch: Option<Vec<u8>>,
    /// The earliest time for the next repair push/pull. `pause` is the backoff after that one.
    not_before: Time,
    pause: Duration,
    /// The number of acks with a matching digest since the last regular push/pull was due. `None` after a
    /// mismatch.
    matching_acks: Option<u32>,
    /// The number of push/pulls in a row that were skipped.
    skipped_push_pulls: usize,
    /// The number of consecutive regular push/pulls that took place although all digests had matched.
    in_sync_push_pulls: u32,
}

impl Repair {
    /// Starts without any digest. `now` is the time when this node starts.
    pub fn new(now: Time) -> Self {
        Repair {
            started: now,
            changed: now,
            digest_at_mismatch: None,
            not_before: now,
            pause: Duration::ZERO,
            matching_acks: Some(0),
            skipped_push_pulls: 0,
            in_sync_push_pulls: 0,
        }
    }

    /// Records the time at which the member list has changed.
    pub fn note_change(&mut self, now: Time) {
        self.changed = now;
    }

    /// Returns true if the regular push/pull that is due may be skipped, because all members probed since the
    /// last one had the same digest as this node.
    pub fn should_skip_push_pull(&mut self, cx: &Context<'_>) -> bool {
        let matching_acks = self
            .matching_acks
            .replace(0)
            .is_some_and(|acks| acks >= MIN_AGREEING_ACKS);
        let is_skipped = matching_acks && self.skipped_push_pulls + 1 < cx.config.profile.push_pull_thinning;
        self.skipped_push_pulls = if is_skipped {
            self.skipped_push_pulls + 1
        } else {
            0
        };
        self.in_sync_push_pulls = if matching_acks {
            self.in_sync_push_pulls.wrapping_add(u32::from(!is_skipped))
        } else {
            0
        };
        is_skipped
    }

    /// Returns true if the regular push/pull should stay within this node's site. While all digests match,
    /// only one in [`REMOTE_PUSH_PULL_EVERY`] may go to another site.
    pub fn should_sync_within_site(&self) -> bool {
        !self.in_sync_push_pulls.is_multiple_of(REMOTE_PUSH_PULL_EVERY)
    }

    /// Compares the digest of an ack with this node's own. Returns true if this node should start a push/pull
    /// with the sender.
    ///
    /// A single mismatch may only show an update that is still spreading. So the next digest has to differ as
    /// well, while this node's own stays the same. A node that has just started does not wait for this,
    /// because the peers that it knows may be just as new.
    pub fn compare(&mut self, cx: &Context<'_>, members: &mut Members, theirs: &[u8]) -> bool {
        let Some((digest, delegate_digest)) = theirs.split_first_chunk::<MEMBERS_DIGEST_BYTES>() else {
            // Serf sends no digest, so only regular push/pulls repair its state.
            self.matching_acks = None;
            return false;
        };
        let profile = &cx.config.profile;
        if profile.behaves_as_serf() {
            return false;
        }

        if u32::from_be_bytes(*digest) == members.digest() && cx.delegate.agrees(delegate_digest) {
            self.digest_at_mismatch = None;
            self.pause = Duration::ZERO;
            self.matching_acks = self.matching_acks.map(|acks| acks.saturating_add(1));
            return false;
        }

        self.matching_acks = None;
        let own = own_digest(cx, members);
        let differs_again = self.digest_at_mismatch.replace(own.clone()) == Some(own);
        let is_young = cx.now.since(self.started) < profile.push_pull_interval
            && cx.now.since(self.changed) >= profile.gossip_interval;
        // Among overloaded hosts, an update may still be spreading after two probes.
        let is_spreading =
            cx.slowness.is_overloaded(cx.now, members) && cx.now.since(self.changed) < 2 * OVERLOAD_INTERVAL;
        let wants_exchange = (differs_again || is_young) && !is_spreading && self.is_backoff_over(cx.now);

        if wants_exchange {
            self.start_backoff(cx, members.len());
        }
        wants_exchange
    }

    /// Returns true if the backoff after the last repair push/pull has expired.
    pub fn is_backoff_over(&self, now: Time) -> bool {
        now >= self.not_before
    }

    /// Starts the backoff after a repair push/pull. It doubles up to the regular push/pull interval, because
    /// repairs may not help: two nodes may never agree, or updates may arrive all the time.
    pub fn start_backoff(&mut self, cx: &Context<'_>, members: usize) {
        let profile = &cx.config.profile;
        let min_pause = push_pull_interval(profile.repair_interval, members);
        let max_pause = push_pull_interval(profile.push_pull_interval, members).max(min_pause);
        let pause = self.pause.clamp(min_pause, max_pause);
        self.not_before = cx.now + pause;
        self.pause = (pause * 2).min(max_pause);
        self.digest_at_mismatch = None;
    }
}

/// Returns true if the digest of an ack shows other user events than this node has.
pub fn events_differ(cx: &Context<'_>, theirs: &[u8]) -> bool {
    theirs
        .get(MEMBERS_DIGEST_BYTES..)
        .is_some_and(|events| !cx.delegate.agrees(events))
}

/// The digest of this node's members and user events, for an ack. It is empty if repair is off.
pub fn own_digest(cx: &Context<'_>, members: &mut Members) -> Vec<u8> {
    if cx.config.profile.behaves_as_serf() {
        return Vec::new();
    }
    let mut digest = members.digest().to_be_bytes().to_vec();
    cx.delegate.write_digest(&mut digest);
    digest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Swim;
    use crate::swim::testing::{after_late_timers, alive, start};

    fn have_same_digest(one: &mut Swim, two: &mut Swim) -> bool {
        one.detector.liveness.view.members.digest() == two.detector.liveness.view.members.digest()
    }

    #[test]
    fn the_member_digest_is_independent_of_the_order_of_updates() {
        let [(mut one, mut env), (mut two, mut other)] = [start(1), start(2)];
        let now = Time::ZERO;
        let empty = one.detector.liveness.view.members.digest();
        assert_eq!(empty, two.detector.liveness.view.members.digest());

        for (name, host) in [("a", 10), ("b", 11), ("c", 12)] {
            one.detector
                .liveness
                .handle_alive(&mut env.at(now), &alive(name, host, 1));
        }
        for (name, host) in [("c", 12), ("a", 10), ("b", 11)] {
            assert!(!have_same_digest(&mut one, &mut two));
            two.detector
                .liveness
                .handle_alive(&mut other.at(now), &alive(name, host, 1));
        }
        assert!(have_same_digest(&mut one, &mut two));

        // A suspicion does not change the digest. A new incarnation and a failure do.
        one.detector.liveness.suspect(&mut env.at(now), "a", 1, "b");
        assert!(have_same_digest(&mut one, &mut two));

        one.detector
            .liveness
            .handle_alive(&mut env.at(now), &alive("a", 10, 2));
        assert!(!have_same_digest(&mut one, &mut two));
        two.detector
            .liveness
            .handle_alive(&mut other.at(now), &alive("a", 10, 2));
        assert!(have_same_digest(&mut one, &mut two));

        one.detector.liveness.handle_dead(&mut env.at(now), "b", 1, "a");
        assert!(!have_same_digest(&mut one, &mut two));
        for name in ["a", "c"] {
            one.detector.liveness.handle_dead(&mut env.at(now), name, 2, name);
        }
        assert_eq!(one.detector.liveness.view.members.digest(), empty);
    }

    #[test]
    fn an_overloaded_node_delays_repair_until_its_member_list_is_stable() {
        for (late_timers, seconds, repairs) in [(0, 1, true), (2, 1, false), (2, 2, true)] {
            let (mut swim, mut env) = after_late_timers(99, late_timers);
            let cx = env.at(Time::ZERO + Duration::from_secs(seconds));
            let view = &mut swim.detector.liveness.view;
            assert_eq!(view.repair.compare(&cx, &mut view.members, &[0; 4]), repairs);
        }
    }
}
