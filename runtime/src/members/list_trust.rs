//! Decides whether the member list can be trusted (docs/internals/membership.md#trust-in-the-member-list).
//!
//! A [`ListTrust`] holds the states that the node is in. `State::blocked_users` is the table of the features that
//! must not use the list in each state.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use super::ready::Reason;
use crate::clock;
use fyrd_core::node::Node;
use fyrd_core::serf::{MemberStatus, Stats};
use fyrd_core::time::Time;

/// A feature that depends on the member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    /// `/readyz`.
    Ready,
    /// DNS. Without an answer, its clients keep the addresses that they know.
    Dns,
    /// Templates. While they are blocked, the files of the last run stay, which is better than empty ones.
    Templates,
    /// Member lists and Prometheus targets over HTTP.
    Http,
    /// `fyrd owner`, `/v1/owner`, and the warnings of commands and of the service status.
    Owner,
    /// The library's `owner`.
    Library,
    /// Handlers with `once`.
    Once,
    /// The handler runs that were still queued before the restart.
    Resumed,
}

/// A state in which the member list may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The node is isolated from all members, or all members reject it.
    Isolated,
    /// The node is isolated, but in contact with some members. DNS and templates keep working, and ignore the
    /// [failures](Node::unconfirmed_failures) that it declares meanwhile.
    Minority,
    /// No member can reach the node's address.
    Unreachable,
    /// The node has missed a key change, and lost its cluster.
    MissedKeyChange,
    /// The node has left or is leaving.
    Left,
    /// No seed and no member of the last run has answered.
    Joining,
    /// The node has reached no peer, and there may be none: it uses mDNS, or has reached only itself after a restart.
    Discovering,
    /// The node is one of its own seeds, and has reached no peer.
    Bootstrapping,
    /// The node rejoins without seeds after a graceful leave, and no member has answered.
    Rejoining,
    /// The node stays alone, because it has left gracefully and was started without `-rejoin`.
    NotRejoined,
}

impl State {
    /// The features that must not use the list in this state: those that are always blocked, and those that are
    /// blocked only during the [`STARTUP_PERIOD`].
    #[rustfmt::skip]
    fn blocked_users(self) -> (&'static [User], &'static [User]) {
        use User::{Dns, Http, Library, Once, Owner, Ready, Resumed, Templates};
        match self {
            State::Isolated        => (&[Ready, Dns, Templates, Http, Owner, Library, Once         ], &[]),
            State::Minority        => (&[                       Http, Owner, Library, Once         ], &[]),
            State::Unreachable     => (&[Ready,      Templates, Http, Owner, Library, Once         ], &[]),
            State::MissedKeyChange => (&[                       Http, Owner, Library, Once         ], &[]),
            State::Left            => (&[Ready,      Templates                                     ], &[]),
            State::Joining         => (&[       Dns, Templates, Http, Owner, Library, Once, Resumed], &[Ready]),
            State::Discovering     => (&[       Dns, Templates,              Library,       Resumed], &[Ready, Http, Owner]),
            State::Bootstrapping   => (&[       Dns, Templates,              Library               ], &[Ready, Http, Owner]),
            State::Rejoining       => (&[                             Owner, Library, Once, Resumed], &[]),
            State::NotRejoined     => (&[], &[]),
        }
    }

    /// True if the state ends when the node reaches its first peer.
    pub fn awaits_first_peer(self) -> bool {
        !matches!(
            self,
            State::Isolated | State::Minority | State::Unreachable | State::MissedKeyChange | State::Left
        )
    }
}

/// The states of a node at one moment, each with its explanation.
#[derive(Debug, Default)]
pub struct ListTrust {
    states: Vec<(State, Reason)>,
    is_starting_up: bool,
}

impl ListTrust {
    /// The current states that keep this feature from using the list.
    pub fn blocking_states(&self, user: User) -> impl Iterator<Item = &(State, Reason)> {
        self.states.iter().filter(move |(state, _)| {
            let (always, during_startup) = state.blocked_users();
            always.contains(&user) || self.is_starting_up && during_startup.contains(&user)
        })
    }

    /// True if this feature can rely on the list.
    pub fn allows(&self, user: User) -> bool {
        self.blocking_states(user).next().is_none()
    }

    /// The reasons why this feature cannot rely on the list.
    pub fn reasons(&self, user: User) -> Vec<Reason> {
        // A seed that refuses the key has answered, so the refusal alone explains why the node has no peer.
        let is_refused = self
            .blocking_states(user)
            .any(|(_, reason)| matches!(reason, Reason::Refused(_) | Reason::MissedKeyChange(_)));
        self.blocking_states(user)
            .filter(|(state, _)| !(is_refused && state.awaits_first_peer()))
            .map(|(_, reason)| reason.clone())
            .collect()
    }

    /// Like [`ListTrust::reasons`], but as strings.
    pub fn warnings(&self, user: User) -> Vec<String> {
        self.reasons(user).iter().map(Reason::to_string).collect()
    }

    /// The explanation of this state, if the node is in it.
    pub fn explain(&self, wanted: State) -> Option<String> {
        let found = self.states.iter().find(|(state, _)| *state == wanted);
        found.map(|(_, reason)| reason.to_string())
    }
}

/// Tracks whether the node has reached a peer since its start, and whether it expects any.
#[derive(Debug, Default)]
pub struct PeerSearch {
    pub(crate) started: Time,
    pub(crate) has_seeds: AtomicBool,
    pub(crate) uses_mdns: bool,
    /// True if there are members of the last run to rejoin.
    pub(crate) has_stored_peers: bool,
    /// True if the last run ended with a leave.
    pub(crate) has_left: bool,
    /// True if the node does not rejoin the members that it has left.
    pub(crate) skips_rejoin_after_leave: bool,
    pub(crate) reached_peer: AtomicBool,
}

impl PeerSearch {
    /// Records that a reload has removed all seeds.
    pub fn forget_seeds(&self) {
        self.has_seeds.store(false, Relaxed);
    }

    /// True once another member has answered. The result is latched, and the driver calls this after each input, so a
    /// peer counts even if it has gone since.
    pub fn has_reached_peer(&self, node: &Node) -> bool {
        let has_reached_peer = self.reached_peer.load(Relaxed) || has_synced_with_live_peer(&node.stats());
        self.reached_peer.store(has_reached_peer, Relaxed);
        has_reached_peer
    }

    /// The states that the node is in now.
    pub fn list_trust(&self, node: &Node) -> ListTrust {
        let stats = node.stats();
        let is_starting_up = self.is_starting_up();
        let key_state = key_state(node);
        let mut states = Vec::new();

        let obstacle = node.reachability().obstacle().map(Reason::Unreachable);
        let is_in_minority = node.is_in_minority(clock::now());
        states.extend(is_in_minority.then_some((State::Minority, Reason::Other(MINORITY))));
        states.extend(if stats.isolated && !is_in_minority {
            Some((State::Isolated, obstacle.unwrap_or(Reason::Other(ISOLATED))))
        } else {
            obstacle.map(|reason| (State::Unreachable, reason))
        });

        if !self.has_reached_peer(node) {
            let waiting = self.state_without_peers(&stats, node.is_seed(), node.misses_all());
            if let Some((state, text)) = waiting {
                // The hint for a cluster's first host is wrong if a peer has rejected this one.
                let is_explained = state == State::Joining && key_state.is_some();
                let text = if is_explained { NO_SEED_ANSWERED } else { text };
                states.push((state, Reason::Other(text)));
            }
            if self.skips_rejoin_after_leave {
                states.push((State::NotRejoined, Reason::Other(NOT_REJOINED)));
            }
        }

        if node.status_of(node.local_name()) != Some(MemberStatus::Alive) {
            states.push((State::Left, Reason::Other("this agent has left or is leaving")));
        }
        // Its text ends with the cure, which belongs after the list.
        states.extend(key_state);

        ListTrust {
            states,
            is_starting_up,
        }
    }

    /// The state of a node that has reached no peer yet; `None` if it expects none.
    fn state_without_peers(
        &self,
        stats: &Stats,
        is_seed: bool,
        misses_all: bool,
    ) -> Option<(State, &'static str)> {
        let has_seeds = self.has_seeds.load(Relaxed);
        if !(has_seeds || self.uses_mdns || self.has_stored_peers && !self.has_left) {
            return (self.has_stored_peers && misses_all).then_some((State::Rejoining, NO_MEMBER_ANSWERED));
        }

        // If a seed is another address of this node, the node has joined itself.
        let is_first = is_seed || stats.has_merged && stats.members == 1;
        let misses_seeds = has_seeds && !is_first;
        let state = if misses_seeds || misses_all {
            State::Joining
        } else if is_first && !self.has_stored_peers {
            State::Bootstrapping
        } else {
            State::Discovering
        };
        let is_overdue = misses_seeds && !self.is_starting_up();
        Some((
            state,
            if is_overdue {
                NO_SEED_ANSWERED_WITH_HINT
            } else {
                NO_SEED_ANSWERED
            },
        ))
    }

    fn is_starting_up(&self) -> bool {
        clock::now().since(self.started) < STARTUP_PERIOD
    }
}

/// The state of a node whose encryption differs from its cluster's. If the node has the cluster's key, that is the
/// only reason given, because `keys use` cures it without a restart.
fn key_state(node: &Node) -> Option<(State, Reason)> {
    let missed = node.missed_primary_key_change().map(Reason::MissedKeyChange);
    match node.refusal() {
        Some(refusal) => {
            let reason = missed.unwrap_or_else(|| Reason::Refused(refusal.clone()));
            Some((State::Isolated, reason))
        }
        None if node.has_lost_cluster() => missed.map(|reason| (State::MissedKeyChange, reason)),
        None => None,
    }
}

/// True if a push/pull has completed, and another member is live. Gossip alone may have delivered only part of the
/// list. Members that had failed or left in the last run are listed from the start, and do not count.
pub(crate) fn has_synced_with_live_peer(stats: &Stats) -> bool {
    stats.has_merged && stats.members.saturating_sub(stats.failed + stats.left) > 1
}

/// The time for which a new agent counts as unready if it finds no member to join. With a longer time, some clusters
/// could not start: if only ready hosts are announced to the other hosts, the first agent finds no member.
const STARTUP_PERIOD: Duration = Duration::from_secs(60);

const ISOLATED: &str = "no other member is in contact, this host may be isolated";
const MINORITY: &str = "most other members are not in contact, this host may be isolated with a minority";
const NO_MEMBER_ANSWERED: &str = "no member of the last run has answered yet";
const NO_SEED_ANSWERED: &str = "no seed has answered yet";
const NO_SEED_ANSWERED_WITH_HINT: &str = "no seed has answered yet (on the first host of a cluster, list the host itself as a \
    seed, or configure no seeds)";
const NOT_REJOINED: &str = "this agent left its cluster and has not rejoined, so commands reach only this host; \
    to return to the same cluster, run 'fyrd join ADDRESS', or restart the agent with -rejoin";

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
    fn a_peer_counts_as_reached_only_if_live_and_after_a_push_pull() {
        assert!(has_synced_with_live_peer(&stats(true, 3, 1)));
        for stats in [stats(false, 1, 0), stats(false, 3, 0), stats(true, 3, 2)] {
            assert!(!has_synced_with_live_peer(&stats), "{stats:?}");
        }
    }

    #[test]
    fn a_refusal_hides_the_text_about_seeds_but_their_state_still_blocks() {
        let refusal = Reason::Refused(fyrd_core::serf::Refusal {
            name: "a".into(),
            mismatch: fyrd_core::envelope::Mismatch::OtherKey,
        });
        let trust = ListTrust {
            states: vec![
                (State::Joining, Reason::Other(NO_SEED_ANSWERED)),
                (State::Isolated, refusal.clone()),
            ],
            is_starting_up: false,
        };

        assert_eq!(trust.warnings(User::Templates), [refusal.to_string()]);
        assert!(!trust.allows(User::Resumed));
        assert!(
            trust
                .blocking_states(User::Dns)
                .any(|(state, _)| state.awaits_first_peer())
        );
    }

    #[test]
    fn a_minority_serves_traffic_but_owns_no_jobs() {
        use User::{Dns, Http, Library, Once, Owner, Ready, Resumed, Templates};
        for (states, expected) in [
            (&[State::Minority][..], &[Ready, Dns, Templates, Resumed][..]),
            (&[State::Isolated], &[Resumed]),
            (&[State::Minority, State::Unreachable], &[Dns, Resumed]),
        ] {
            for is_starting_up in [false, true] {
                let trust = ListTrust {
                    states: states.iter().map(|&state| (state, Reason::Other(""))).collect(),
                    is_starting_up,
                };

                let mut users = vec![Ready, Dns, Templates, Http, Owner, Library, Once, Resumed];
                users.retain(|&user| trust.allows(user));
                assert_eq!(users, expected, "{states:?}");
            }
            assert!(
                !states.iter().any(|state| state.awaits_first_peer()),
                "{states:?}"
            );
        }
    }

    #[test]
    fn after_startup_a_lone_host_is_ready_but_owns_jobs_only_if_it_expects_no_peers() {
        for row @ (has_seeds, is_seed, has_merged, has_stored_peers, has_left, has_owner, has_dns) in [
            (true, false, false, false, false, false, false),
            (true, true, false, false, false, true, false),
            (true, false, true, false, false, true, false),
            (true, true, false, true, true, false, false),
            (false, false, false, false, false, true, true),
            (false, false, false, true, false, false, false),
            (false, false, false, true, true, false, true),
            (false, false, false, false, true, true, true),
        ] {
            let search = PeerSearch {
                has_seeds: has_seeds.into(),
                has_stored_peers,
                has_left,
                ..PeerSearch::default()
            };

            let waiting = search.state_without_peers(&stats(has_merged, 1, 0), is_seed, has_stored_peers);
            let trust = ListTrust {
                states: Vec::from_iter(waiting.map(|(state, text)| (state, Reason::Other(text)))),
                is_starting_up: false,
            };

            let users = [User::Ready, User::Owner, User::Once, User::Dns, User::Templates];
            let expected = [true, has_owner, has_owner, has_dns, has_dns];
            assert_eq!(users.map(|user| trust.allows(user)), expected, "{row:?}");
        }
    }
}
