//! Groups the members by site, for operators: which members are in which site, and which sites have gone silent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::serf::{Member, MemberStatus};
use crate::time::Time;

/// The least number of hosts that fail together when a whole site becomes silent. A single host has a name of
/// its own.
const TOGETHER: usize = 2;

/// The members with the same value of the tag that names sites.
#[derive(Clone, Debug, PartialEq)]
pub struct Site {
    /// The value of the tag. Empty for the members without the tag, which form no site.
    pub name: String,
    /// The members, without those that have left.
    pub members: Vec<Arc<Member>>,
    /// The usual round trip from this node to the live members. It is measured if the node has settings for this tag,
    /// and otherwise estimated from coordinates.
    pub round_trip: Option<Duration>,
    /// When the last member failed, if all have failed, and the last ones together.
    pub silent_since: Option<Time>,
}

impl Site {
    /// Groups members by the value of `tag`. Members fail together if this takes no longer than `slow_time`.
    /// `since` is the time of a member's failure, and `round_trip` the way to a living member.
    pub(super) fn group(
        members: Vec<Arc<Member>>,
        tag: &str,
        slow_time: Duration,
        since: impl Fn(&str) -> Option<Time>,
        round_trip: impl Fn(&str) -> Option<Duration>,
    ) -> Vec<Site> {
        let mut groups: BTreeMap<String, Vec<Arc<Member>>> = BTreeMap::new();
        for member in members {
            if member.status != MemberStatus::Left {
                let name = member.tags.get(tag).cloned().unwrap_or_default();
                groups.entry(name).or_default().push(member);
            }
        }
        let site = |(name, members): (String, Vec<Arc<Member>>)| {
            let (failed, living): (Vec<_>, Vec<_>) = members
                .iter()
                .partition(|member| member.status == MemberStatus::Failed);
            let mut trips: Vec<Duration> = living
                .iter()
                .filter_map(|member| round_trip(&member.name))
                .collect();
            trips.sort_unstable();
            let failures: Vec<Time> = failed.iter().filter_map(|member| since(&member.name)).collect();
            let last = failures.iter().max().copied().filter(|last| {
                let together = failures.iter().filter(|at| last.since(**at) <= slow_time);
                living.is_empty() && !name.is_empty() && together.count() >= TOGETHER
            });
            Site {
                round_trip: trips.get(trips.len() / 2).copied(),
                silent_since: last,
                name,
                members,
            }
        };
        groups.into_iter().map(site).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addr::RawAddr;
    use crate::serf::MemberStatus::{Alive, Failed, Left};

    /// A member by its name, site and status, and the second in which it failed or the way to it in milliseconds.
    type Known<'a> = (&'a str, &'a str, MemberStatus, u64);

    fn sites(known: &[Known<'_>]) -> Vec<Site> {
        let members = known.iter().map(|(name, site, status, _)| {
            let tags = (!site.is_empty()).then(|| ("dc".to_owned(), (*site).to_owned()));
            Arc::new(Member {
                name: (*name).into(),
                addr: RawAddr::V4([10, 0, 0, 1]),
                port: 7946,
                tags: tags.into_iter().collect(),
                status: *status,
                protocol: [1, 5, 2],
                delegate: [2, 5, 5],
            })
        });
        let figure = |name: &str| {
            known
                .iter()
                .find(|member| member.0 == name)
                .map(|member| member.3)
        };
        Site::group(
            members.collect(),
            "dc",
            Duration::from_secs(60),
            |name| figure(name).map(|seconds| Time::ZERO + Duration::from_secs(seconds)),
            |name| figure(name).map(Duration::from_millis),
        )
    }

    #[test]
    fn a_site_has_its_members_and_their_usual_distance() {
        let sites = sites(&[
            ("a", "east", Alive, 1),
            ("b", "west", Alive, 80),
            ("c", "west", Alive, 900),
            ("d", "west", Alive, 90),
            ("e", "west", Failed, 0),
            ("f", "west", Left, 0),
            ("g", "", Alive, 5),
        ]);
        let seen = sites.iter().map(|site| {
            let trip = site.round_trip.map(|trip| trip.as_millis());
            (site.name.as_str(), site.members.len(), trip)
        });
        let expected = [("", 1, Some(5)), ("east", 1, Some(1)), ("west", 4, Some(90))];
        assert_eq!(seen.collect::<Vec<_>>(), expected);
        assert!(sites.iter().all(|site| site.silent_since.is_none()));
    }

    #[test]
    fn a_site_is_silent_if_its_last_hosts_have_failed_together() {
        for (failed, silent_since) in [
            (&[("a", "x", Failed, 100), ("b", "x", Failed, 130)][..], Some(130)),
            (
                &[
                    ("a", "x", Failed, 5),
                    ("b", "x", Failed, 500),
                    ("c", "x", Failed, 510),
                ],
                Some(510),
            ),
            (&[("a", "x", Failed, 100), ("b", "x", Left, 0)], None),
            (&[("a", "x", Failed, 100), ("b", "x", Failed, 161)], None),
            (
                &[
                    ("a", "x", Failed, 100),
                    ("b", "x", Failed, 100),
                    ("c", "x", Alive, 1),
                ],
                None,
            ),
            (&[("a", "", Failed, 100), ("b", "", Failed, 100)], None),
        ] {
            let expected = silent_since.map(|seconds| Time::ZERO + Duration::from_secs(seconds));
            assert_eq!(sites(failed)[0].silent_since, expected, "{failed:?}");
        }
    }
}
