//! Decides whether the member list can be trusted (docs/internals/membership.md#trust-in-the-member-list).
//!
//! An [`ListTrust`] has the states that the node is in. `State::stops` is the table of who does without the list in each.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use super::ready::Reason;
use crate::clock;
use fyrd_core::node::Node;
use fyrd_core::serf::{MemberStatus, Stats};
use fyrd_core::time::Time;

/// A user of the member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    /// `/readyz`.
    Ready,
    /// DNS. Without an answer, its clients keep the addresses that they know.
    Dns,
    /// Templates. The files of the last run are better than empty ones.
    Templates,
    /// Member lists and Prometheus targets over HTTP.
    Http,
    /// `fyrd owner`, `/v1/owner`, and the warnings of commands and of the service status.
    Owner,
    /// The library's `owner`.
    Library,
    /// Handlers with `once`.
    Once,
    /// The handler runs that the last agent has left.
    Resumed,
}

/// A state in which the member list may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The node is isolated and hears no member, or all members refuse it.
    CutOff,
    /// The node is isolated, but in contact with some members. DNS and templates go on, and ignore the
    /// [failures](Node::unconfirmed_failures) that it declares meanwhile.
    Minority,
    /// No member can reach the node's address.
    Unreachable,
    /// The node has missed a key change, and lost its cluster.
    Behind,
    /// The node has left or is leaving.
    Left,
    /// No seed and no member of the last run has answered.
    Seeking,
    /// The node has met nobody, and there may be nobody: it uses mDNS, or has reached only itself after a restart.
    Discovering,
    /// The node is one of its own seeds, and has met nobody.
    First,
    /// The node rejoins without seeds after a graceful leave, and no member has answered.
    Rejoining,
    /// The node stays alone, because it has left gracefully and was started without `-rejoin`.
    NotRejoined,
}

impl State {
    /// The users that do without the list in this state: always, and in the [`FIRST_MINUTE`].
    #[rustfmt::skip]
    fn stops(self) -> (&'static [User], &'static [User]) {
        use User::{Dns, Http, Library, Once, Owner, Ready, Resumed, Templates};
        match self {
            State::CutOff      => (&[Ready, Dns, Templates, Http, Owner, Library, Once         ], &[]),
            State::Minority    => (&[                       Http, Owner, Library, Once         ], &[]),
            State::Unreachable => (&[Ready,      Templates, Http, Owner, Library, Once         ], &[]),
            State::Behind      => (&[                       Http, Owner, Library, Once         ], &[]),
            State::Left        => (&[Ready,      Templates                                     ], &[]),
            State::Seeking     => (&[       Dns, Templates, Http, Owner, Library, Once, Resumed], &[Ready]),
            State::Discovering => (&[       Dns, Templates,              Library,       Resumed], &[Ready, Http, Owner]),
            State::First       => (&[       Dns, Templates,              Library               ], &[Ready, Http, Owner]),
            State::Rejoining   => (&[                             Owner, Library, Once, Resumed], &[]),
            State::NotRejoined => (&[], &[]),
        }
    }

    /// True if the state ends when the node meets its first member.
    pub fn is_unmet(self) -> bool {
        !matches!(
            self,
            State::CutOff | State::Minority | State::Unreachable | State::Behind | State::Left
        )
    }
}

/// The states of a node at one moment, each with its explanation.
#[derive(Debug, Default)]
pub struct ListTrust {
    states: Vec<(State, Reason)>,
    is_first_minute: bool,
}

impl ListTrust {
    /// The states in which this user does without the list.
    pub fn objections(&self, user: User) -> impl Iterator<Item = &(State, Reason)> {
        self.states.iter().filter(move |(state, _)| {
            let (always, at_first) = state.stops();
            always.contains(&user) || self.is_first_minute && at_first.contains(&user)
        })
    }

    /// True if this user can rely on the list.
    pub fn allows(&self, user: User) -> bool {
        self.objections(user).next().is_none()
    }

    /// The reasons why this user cannot rely on the list.
    pub fn reasons(&self, user: User) -> Vec<Reason> {
        self.objections(user).map(|(_, reason)| reason.clone()).collect()
    }

    /// The same as strings.
    pub fn doubts(&self, user: User) -> Vec<String> {
        self.reasons(user).iter().map(Reason::to_string).collect()
    }

    /// The explanation of this state, if the node is in it.
    pub fn explain(&self, wanted: State) -> Option<String> {
        let found = self.states.iter().find(|(state, _)| *state == wanted);
        found.map(|(_, reason)| reason.to_string())
    }
}

/// The search for a first member.
#[derive(Debug, Default)]
pub struct Search {
    pub(crate) started: Time,
    pub(crate) has_seeds: AtomicBool,
    pub(crate) discovers: bool,
    /// True if there are members of the last run to rejoin.
    pub(crate) remembers: bool,
    /// True if the last run ended with a leave.
    pub(crate) has_left: bool,
    /// True if the node does not rejoin the members that it has left.
    pub(crate) skips_rejoin_after_leave: bool,
    pub(crate) met: AtomicBool,
}

impl Search {
    /// Call this when a reload has removed all seeds.
    pub fn forget_seeds(&self) {
        self.has_seeds.store(false, Relaxed);
    }

    /// True once another member has answered. The driver calls this after each input, so that a member counts even if
    /// it is gone when a user asks.
    pub fn has_met(&self, node: &Node) -> bool {
        let has_met = self.met.load(Relaxed) || is_in_company(&node.stats());
        self.met.store(has_met, Relaxed);
        has_met
    }

    /// The states that the node is in now.
    pub fn list_trust(&self, node: &Node) -> ListTrust {
        let stats = node.stats();
        let is_first_minute = self.is_first_minute();
        let refusal = node.refusal().cloned().map(Reason::Refused);
        let mut states = Vec::from_iter(refusal.map(|reason| (State::CutOff, reason)));
        let obstacle = node.reachability().obstacle().map(Reason::Unreachable);
        let is_in_minority = node.is_in_minority(clock::now());
        states.extend(is_in_minority.then_some((State::Minority, Reason::Other(MINORITY))));
        states.extend(if stats.isolated && !is_in_minority {
            Some((State::CutOff, obstacle.unwrap_or(Reason::Other(ISOLATED))))
        } else {
            obstacle.map(|reason| (State::Unreachable, reason))
        });
        if !self.has_met(node) {
            let unmet = self.unmet(&stats, node.is_seed(), node.misses_all());
            states.extend(unmet.map(|(state, text)| (state, Reason::Other(text))));
            if self.skips_rejoin_after_leave {
                states.push((State::NotRejoined, Reason::Other(NOT_REJOINED)));
            }
        }
        if node.has_lost_cluster()
            && let Some(missed) = node.missed_primary_key_change()
        {
            states.push((State::Behind, Reason::Behind(missed)));
        }
        if node.status_of(node.local_name()) != Some(MemberStatus::Alive) {
            states.push((State::Left, Reason::Other("this agent has left or is leaving")));
        }
        ListTrust {
            states,
            is_first_minute,
        }
    }

    /// The state of a node that has met nobody; `None` if it expects nobody.
    fn unmet(&self, stats: &Stats, is_seed: bool, misses_all: bool) -> Option<(State, &'static str)> {
        let has_seeds = self.has_seeds.load(Relaxed);
        if !(has_seeds || self.discovers || self.remembers && !self.has_left) {
            return (self.remembers && misses_all).then_some((State::Rejoining, NO_MEMBER));
        }
        // If a seed is another address of this node, the node has joined itself.
        let is_first = is_seed || stats.has_merged && stats.members == 1;
        let misses_seeds = has_seeds && !is_first;
        let state = if misses_seeds || misses_all {
            State::Seeking
        } else if is_first && !self.remembers {
            State::First
        } else {
            State::Discovering
        };
        let is_overdue = misses_seeds && !self.is_first_minute();
        Some((state, if is_overdue { STILL_NO_SEED } else { NO_SEED }))
    }

    fn is_first_minute(&self) -> bool {
        clock::now().since(self.started) < FIRST_MINUTE
    }
}

/// Gossip can name some members before a member has sent its whole list. Members that had failed or left in the last
/// run are listed from the start, and do not count.
fn is_in_company(stats: &Stats) -> bool {
    stats.has_merged && stats.members.saturating_sub(stats.failed + stats.left) > 1
}

/// The time for which a new agent counts as unready if it finds no member to join. With a longer time, some clusters
/// could not start: if only ready hosts are announced to the other hosts, the first agent finds no member.
const FIRST_MINUTE: Duration = Duration::from_secs(60);

const ISOLATED: &str = "no other member is in contact, this host may be isolated";
const MINORITY: &str = "most other members are not in contact, this host may be isolated with a minority";
const NO_MEMBER: &str = "no member of the last run has answered yet";
const NO_SEED: &str = "no seed has answered yet";
const STILL_NO_SEED: &str = "no seed has answered yet (on the first host of a cluster, list the host itself as a \
    seed, or configure no seeds)";
const NOT_REJOINED: &str = "this agent left its cluster and has not rejoined, so commands reach only this host; \
    run 'fyrd join ADDRESS', or restart the agent with -rejoin";

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(has_merged: bool, members: usize, failed: usize) -> Stats {
        Stats {
            has_merged,
            members,
            failed,
            ..Stats::default()
        }
    }

    #[test]
    fn a_search_ends_when_a_living_member_has_answered() {
        assert!(is_in_company(&stats(true, 3, 1)));
        for stats in [stats(false, 1, 0), stats(false, 3, 0), stats(true, 3, 2)] {
            assert!(!is_in_company(&stats), "{stats:?}");
        }
    }

    #[test]
    fn a_minority_serves_traffic_but_owns_no_jobs() {
        use User::{Dns, Http, Library, Once, Owner, Ready, Resumed, Templates};
        for (states, expected) in [
            (&[State::Minority][..], &[Ready, Dns, Templates, Resumed][..]),
            (&[State::CutOff], &[Resumed]),
            (&[State::Minority, State::Unreachable], &[Dns, Resumed]),
        ] {
            for is_first_minute in [false, true] {
                let outlook = ListTrust {
                    states: states.iter().map(|&state| (state, Reason::Other(""))).collect(),
                    is_first_minute,
                };
                let mut users = vec![Ready, Dns, Templates, Http, Owner, Library, Once, Resumed];
                users.retain(|&user| outlook.allows(user));
                assert_eq!(users, expected, "{states:?}");
            }
            assert!(!states.iter().any(|state| state.is_unmet()), "{states:?}");
        }
    }

    #[test]
    fn after_a_minute_a_lone_host_is_ready_and_has_an_owner_only_if_it_misses_nobody() {
        for row @ (has_seeds, is_seed, has_merged, remembers, has_left, has_owner, has_dns) in [
            (true, false, false, false, false, false, false),
            (true, true, false, false, false, true, false),
            (true, false, true, false, false, true, false),
            (true, true, false, true, true, false, false),
            (false, false, false, false, false, true, true),
            (false, false, false, true, false, false, false),
            (false, false, false, true, true, false, true),
            (false, false, false, false, true, true, true),
        ] {
            let search = Search {
                has_seeds: has_seeds.into(),
                remembers,
                has_left,
                ..Search::default()
            };
            let unmet = search.unmet(&stats(has_merged, 1, 0), is_seed, remembers);
            let outlook = ListTrust {
                states: Vec::from_iter(unmet.map(|(state, text)| (state, Reason::Other(text)))),
                is_first_minute: false,
            };
            let users = [User::Ready, User::Owner, User::Once, User::Dns, User::Templates];
            let expected = [true, has_owner, has_owner, has_dns, has_dns];
            assert_eq!(users.map(|user| outlook.allows(user)), expected, "{row:?}");
        }
    }
}
