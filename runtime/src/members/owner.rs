//! Chooses the owner of a job. Of many hosts, only the owner does the job.
//!
//! This is rendezvous hashing (Thaler and Ravishankar, 1998): every agent computes a score from each member's name and
//! the job's key, and the highest score wins. So hosts that know the same members name the same owner without asking
//! each other, and jobs spread over the hosts. When a host goes, only its own jobs move. While a failure is being
//! detected, or during a network partition, hosts can know different members and so name different owners.

use fyrd_core::escape::escaped;
use fyrd_core::serf::tags::GUEST;
use fyrd_core::serf::{Member, Tags};
use sha2::{Digest, Sha256};

use crate::members::ready::has_ready_tags;

/// A member that can own the job.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// The member's name.
    pub name: &'a str,
    /// The member's status: `alive`, `leaving`, `left` or `failed`.
    pub status: &'a str,
    /// The member's tags.
    pub tags: &'a Tags,
}

impl<'a> From<&'a Member> for Candidate<'a> {
    fn from(member: &'a Member) -> Candidate<'a> {
        Candidate {
            name: &member.name,
            status: member.status.as_str(),
            tags: &member.tags,
        }
    }
}

/// The fraction of the candidates that must be alive. Candidates that have left do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Quorum {
    /// One candidate must be alive.
    #[default]
    None,
    /// At least half must be alive. If a network partition splits them evenly, both sides have an owner.
    Half,
    /// More than half must be alive. At most one side of a network partition has an owner.
    Majority,
}

impl Quorum {
    /// Parses `half` or `majority`. An empty string means [`Quorum::None`].
    #[doc(hidden)]
    pub fn parse(text: &str) -> Option<Quorum> {
        match text {
            "" => Some(Quorum::None),
            "half" => Some(Quorum::Half),
            "majority" => Some(Quorum::Majority),
            _ => None,
        }
    }

    /// True if `alive` of `total` candidates are enough.
    pub fn is_met(self, alive: usize, total: usize) -> bool {
        match self {
            Quorum::None => true,
            Quorum::Half => alive * 2 >= total,
            Quorum::Majority => alive * 2 > total,
        }
    }
}

/// The reason why a job has no owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoOwner {
    /// No candidate is alive.
    #[error("no candidate is alive")]
    NoneAlive,
    /// Too few of the candidates are alive.
    #[error("only {alive} of {total} candidates are alive")]
    NoQuorum {
        /// The number of candidates that are alive.
        alive: usize,
        /// The number of candidates that are alive or failed.
        total: usize,
    },
}

impl NoOwner {
    /// The error message, with advice. `inherited` are the failed candidates that the member list does not show.
    #[doc(hidden)]
    pub fn explain<'a>(self, inherited: impl IntoIterator<Item = &'a str>) -> String {
        const MAX_NAMES_SHOWN: usize = 5;
        if self == NoOwner::NoneAlive {
            return self.to_string();
        }

        let names: Vec<_> = inherited.into_iter().map(escaped).collect();
        let shown: Vec<String> = names
            .iter()
            .take(MAX_NAMES_SHOWN)
            .map(ToString::to_string)
            .collect();
        let unlisted = match (shown.join(", "), names.len().saturating_sub(MAX_NAMES_SHOWN)) {
            _ if names.is_empty() => String::new(),
            (shown, 0) => format!(" (failed before this host joined: {shown})"),
            (shown, more) => format!(" (failed before this host joined: {shown} and {more} more)"),
        };
        format!(
            "{self}{unlisted}. If the failed members are gone for good, run 'fyrd force-leave -failed-for=DURATION'"
        )
    }
}

/// The name of the member that owns the job with this key. It is one of the candidates that are ready for
/// work. If no candidate is ready, it is one of the live candidates.
///
/// Guests (hosts behind NAT) own no job. Templates and the library do not list them, and would otherwise choose a
/// different owner.
pub fn owner<'a>(key: &str, candidates: &[Candidate<'a>], quorum: Quorum) -> Result<&'a str, NoOwner> {
    check_quorum(candidates, quorum)?;

    let alive: Vec<_> = with_status(candidates, "alive").collect();
    let any_ready = alive.iter().any(|candidate| has_ready_tags(candidate.tags));
    alive
        .into_iter()
        .filter(|candidate| !any_ready || has_ready_tags(candidate.tags))
        .map(|candidate| candidate.name)
        .max_by_key(|name| (score(name, key), *name))
        .ok_or(NoOwner::NoneAlive)
}

/// Checks that enough of the candidates are alive.
pub fn check_quorum(candidates: &[Candidate<'_>], quorum: Quorum) -> Result<(), NoOwner> {
    let alive = with_status(candidates, "alive").count();
    let total = alive + with_status(candidates, "failed").count();
    if quorum.is_met(alive, total) {
        Ok(())
    } else {
        Err(NoOwner::NoQuorum { alive, total })
    }
}

/// The candidates with this status, except for guests.
fn with_status<'a, 'b>(
    candidates: &'b [Candidate<'a>],
    status: &str,
) -> impl Iterator<Item = &'b Candidate<'a>> {
    candidates
        .iter()
        .filter(move |candidate| candidate.status == status && !candidate.tags.contains_key(GUEST))
}

/// The score of a member for a job: the first 8 bytes of the SHA-256 sum of the name, a zero byte and the key.
fn score(name: &str, key: &str) -> u64 {
    let mut hash = Sha256::new();
    hash.update(name);
    hash.update([0]);
    hash.update(key);
    let sum = hash.finalize();
    sum[..8]
        .iter()
        .fold(0, |score, byte| score << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::members::ready::{DRAIN, UNREADY};

    fn tags(key: &str) -> Tags {
        Tags::from([(key.to_owned(), "x".to_owned())])
    }

    fn all_alive<'a>(names: &'a [String], tags: &'a Tags) -> Vec<Candidate<'a>> {
        let candidate = |name: &'a String| Candidate {
            name,
            status: "alive",
            tags,
        };
        names.iter().map(candidate).collect()
    }

    #[test]
    fn the_ownership_score_is_the_sha256_prefix_of_the_member_and_job_names() {
        // printf 'web1\0backup' | sha256sum
        assert_eq!(score("web1", "backup"), 0xc835_763b_0150_7383);
    }

    #[test]
    fn hosts_behind_nat_do_not_affect_the_choice_of_owner() {
        let names: Vec<String> = (1..=10).map(|number| format!("web{number}")).collect();
        let none = Tags::new();
        let guest = tags(GUEST);
        let mut all = all_alive(&names, &none);
        all[0].tags = &guest;

        for key in (0..100).map(|key| key.to_string()) {
            let without = owner(&key, &all[1..], Quorum::Majority);
            assert_eq!(owner(&key, &all, Quorum::Majority), without, "{key}");
        }
        assert_eq!(owner("backup", &all[..1], Quorum::None), Err(NoOwner::NoneAlive));
    }

    #[test]
    fn jobs_are_spread_over_hosts_and_only_those_of_a_lost_host_are_reassigned() {
        let names: Vec<String> = (1..=10).map(|number| format!("web{number}")).collect();
        let none = Tags::new();
        let keys = 0..1000;
        let all = all_alive(&names, &none);

        let mut jobs = BTreeMap::<&str, usize>::new();
        for key in keys {
            let key = key.to_string();
            let before = owner(&key, &all, Quorum::None).unwrap();
            *jobs.entry(before).or_default() += 1;
            let after = owner(&key, &all[1..], Quorum::None).unwrap();
            assert!(before == after || before == "web1", "{key}: {before} {after}");
        }

        assert!(
            jobs.len() == 10 && jobs.values().all(|count| (60..140).contains(count)),
            "{jobs:?}"
        );
    }

    #[test]
    fn unready_or_drained_hosts_own_jobs_only_as_a_last_resort() {
        let fit = Tags::new();
        let unready = tags(UNREADY);
        let drained = tags(DRAIN);
        let candidate = |name, status, tags| Candidate { name, status, tags };
        let candidates = [
            candidate("a", "alive", &unready),
            candidate("b", "alive", &drained),
            candidate("c", "leaving", &fit),
            candidate("d", "left", &fit),
            candidate("e", "alive", &fit),
        ];

        for (count, owners) in [(5, vec!["e"]), (4, vec!["a", "b"])] {
            let of = |key: i32| owner(&key.to_string(), &candidates[..count], Quorum::None).unwrap();
            assert_eq!(
                (0..100).map(of).collect::<BTreeSet<_>>(),
                BTreeSet::from_iter(owners)
            );
        }
    }

    #[test]
    fn a_quorum_counts_live_and_failed_members_but_not_left_ones() {
        let none = Tags::new();
        let cluster = |alive: usize, failed: usize, left: usize| -> Vec<Candidate<'_>> {
            let statuses = [("alive", alive), ("failed", failed), ("left", left)];
            let each = statuses
                .into_iter()
                .flat_map(|(status, count)| std::iter::repeat_n(status, count));
            each.map(|status| Candidate {
                name: "a",
                status,
                tags: &none,
            })
            .collect()
        };

        for (members, half, majority) in [
            ((1, 0, 9), true, true),
            ((2, 1, 0), true, true),
            ((2, 2, 0), true, false),
            ((5, 15, 0), false, false),
        ] {
            let (alive, failed, left) = members;
            let cluster = cluster(alive, failed, left);
            assert_eq!(owner("k", &cluster, Quorum::Half).is_ok(), half, "{members:?}");
            assert_eq!(
                owner("k", &cluster, Quorum::Majority).is_ok(),
                majority,
                "{members:?}"
            );
            assert!(owner("k", &cluster, Quorum::None).is_ok());
        }

        assert_eq!(
            owner("k", &cluster(0, 3, 0), Quorum::None),
            Err(NoOwner::NoneAlive)
        );
    }
}
