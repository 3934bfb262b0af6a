//! Groups the members by site for operators, and detects sites whose members have all failed.
//!
//! A site is *silent* if all its members have failed.
//!
//! See [`crate::node`] for the term *site*.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::serf::{Member, MemberStatus};
use crate::time::Time;

/// The minimum number of hosts that must fail together for their site to be reported as silent. A single
/// failure is reported under the host's own name.
const MIN_FAILURES_FOR_OUTAGE: usize = 2;

/// A site: the members that have the same value of the tag that names sites.
#[derive(Clone, Debug, PartialEq)]
pub struct Site {
    /// The value of the tag. Empty for the members without the tag, which form no site.
    pub name: String,
    /// The members, without those that have left.
    pub members: Vec<Arc<Member>>,
    /// The median round-trip time from this node to the live members. It is measured if the node has site
    /// settings for this tag, and otherwise estimated from network coordinates.
    pub round_trip: Option<Duration>,
    /// When the site's last member failed, if all have failed and at least two did so at about that time.
    pub silent_since: Option<Time>,
}

impl Site {
    /// Groups members by the value of `tag`. Failures within `failure_window` count as simultaneous. `since`
    /// returns when a member failed, and `round_trip` the round-trip time to a live member.
    pub(super) fn group(
        members: Vec<Arc<Member>>,
        tag: &str,
        failure_window: Duration,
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
            let (failed, live): (Vec<_>, Vec<_>) = members
                .iter()
                .partition(|member| member.status == MemberStatus::Failed);
            let mut trips: Vec<Duration> = live
                .iter()
                .filter_map(|member| round_trip(&member.name))
                .collect();
            trips.sort_unstable();
            let failures: Vec<Time> = failed.iter().filter_map(|member| since(&member.name)).collect();
            let last = failures.iter().max().copied().filter(|last| {
                let together = failures.iter().filter(|at| last.since(**at) <= failure_window);
                live.is_empty() && !name.is_empty() && together.count() >= MIN_FAILURES_FOR_OUTAGE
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

    /// A test member: name, site, status, and either the second at which it failed or its round-trip time in
    /// ms.
    type TestMember<'a> = (&'a str, &'a str, MemberStatus, u64);

    fn sites(known: &[TestMember<'_>]) -> Vec<Site> {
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
        let value_of = |name: &str| {
            known
                .iter()
                .find(|member| member.0 == name)
                .map(|member| member.3)
        };

        Site::group(
            members.collect(),
            "dc",
            Duration::from_secs(60),
            |name| value_of(name).map(|seconds| Time::ZERO + Duration::from_secs(seconds)),
            |name| value_of(name).map(Duration::from_millis),
        )
    }

    #[test]
    fn a_site_lists_its_members_and_their_median_round_trip_time() {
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
    fn a_site_counts_as_down_if_its_last_members_fail_together() {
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
