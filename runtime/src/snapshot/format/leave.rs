//! Tells a stop from a retirement, and decides whether a node that has left rejoins its members
//! (docs/snapshot.md#stop-or-retire-a-host).
//!
//! Both announce a leave to the cluster. A *stop* is a leave that a signal has started, and the snapshot records it with
//! a hash of the agent's seeds. Any other leave is a *retirement*, as is one that Serf or an older release has recorded.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use crate::snapshot::files::short_hash;

/// A hash of the addresses through which an agent joins. Their order does not matter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeedsHash(pub(in crate::snapshot) NonZeroU64);

impl SeedsHash {
    /// The hash of an agent without seeds.
    pub const NONE: SeedsHash = SeedsHash(NonZeroU64::MIN);

    /// The hash as a number.
    pub fn get(self) -> u64 {
        self.0.get()
    }

    /// Hashes these seeds as they are written, without resolving them.
    pub fn of<'a>(seeds: impl IntoIterator<Item = &'a str>) -> SeedsHash {
        let seeds: BTreeSet<&str> = seeds.into_iter().collect();
        if seeds.is_empty() {
            return SeedsHash::NONE;
        }
        SeedsHash(NonZeroU64::MIN.saturating_add(short_hash(seeds).max(1)))
    }
}

/// Whether a node rejoins the members of a run that ended with a leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejoin {
    /// After any leave.
    Always,
    /// After no leave, as in Serf.
    Never,
    /// After a stop, if the node has no seeds, or the same ones as then. Other seeds may be those of another cluster,
    /// which the node would merge with its last one.
    AfterStop(SeedsHash),
}

impl Rejoin {
    /// True if the node rejoins. `stop` is what the snapshot has recorded with the leave.
    pub(in crate::snapshot) fn applies(self, stop: Option<SeedsHash>) -> bool {
        match self {
            Rejoin::Always => true,
            Rejoin::Never => false,
            Rejoin::AfterStop(seeds) => stop.is_some_and(|last| seeds == last || seeds == SeedsHash::NONE),
        }
    }
}

/// Why the node leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaveCause {
    /// A signal stops an agent with these seeds.
    Stop(SeedsHash),
    /// The operator takes the host out of the cluster. This overrides a stop.
    Retirement,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_default_only_a_stop_with_the_same_seeds_or_none_is_followed_by_a_rejoin() {
        let stop = Some(SeedsHash::of(["a", "b"]));
        for (seeds, recorded, rejoins) in [
            (&["a", "b"][..], stop, true),
            (&["b", "a", "b"], stop, true),
            (&[], stop, true),
            (&["a"], stop, false),
            (&["ab"], stop, false),
            (&["a"], Some(SeedsHash::NONE), false),
            (&["a", "b"], None, false),
            (&[], None, false),
        ] {
            let rule = Rejoin::AfterStop(SeedsHash::of(seeds.iter().copied()));
            assert_eq!(rule.applies(recorded), rejoins, "{seeds:?} after {recorded:?}");
            assert!(Rejoin::Always.applies(recorded) && !Rejoin::Never.applies(recorded));
        }
    }

    /// If the hash changed, no agent would rejoin after the stop for an upgrade.
    #[test]
    fn the_hash_of_seeds_matches_released_versions() {
        assert_eq!(SeedsHash::of(["10.0.0.1"]).0.get(), 0x3925_0c75_5f6c_ae7e);
    }
}
