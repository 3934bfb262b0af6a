//! The reasons why this agent may not know all members. They are shown to health checks, HTTP clients and `info`, and
//! templates wait while there is one.

use std::time::Duration;

use fyrd_core::node::{Node, Reachability};
use fyrd_core::serf::MemberStatus;
use fyrd_core::serf::keyring::MissedSwitch;
use fyrd_core::serf::{Refusal, Stats};

use crate::agent::this_run::ThisRun;
use crate::events::source::Trust;
use fyrd_runtime::members::ready::Reason;

/// The time for which a new agent counts as unready if it finds no member to join. With a longer time, some clusters
/// could not start: if only ready hosts are announced to the other hosts, the first agent finds no member.
const PATIENCE: Duration = Duration::from_secs(60);

/// The reason after the first minute. It also tells the operator how to configure the first host of a cluster.
const MISSES_SEEDS: &str = "no seed has answered yet (on the first host of a cluster, list the host itself as a \
    seed, or configure no seeds)";

/// The node's state from which the reasons follow, read at one moment.
#[derive(Debug, Default)]
pub(super) struct Outlook {
    pub stats: Stats,
    /// The refusal, if all members refuse this node.
    pub refusal: Option<Refusal>,
    /// The sign that this node or another member has missed a key change.
    pub missed_switch: Option<MissedSwitch>,
    /// True if it is this node, as far as it can tell: it has lost its cluster.
    pub is_behind: bool,
    /// True if the last run had other members, and none of them has been seen since.
    pub misses_all: bool,
    /// True if this node is one of its own seeds.
    pub is_seed: bool,
    /// How members reach this node; `None` if the node has ended.
    pub reachability: Option<Reachability>,
}

impl Outlook {
    pub fn of(node: &Node) -> Outlook {
        Outlook {
            stats: node.stats(),
            refusal: node.refusal().cloned(),
            missed_switch: node.missed_switch(),
            is_behind: node.missed_switch().is_some() && node.has_lost_cluster(),
            misses_all: node.misses_all(),
            is_seed: node.is_seed(),
            reachability: Some(node.reachability()),
        }
    }

    /// The reasons why this agent may not know all members; empty if there are none.
    pub fn doubts(&self, run: &ThisRun) -> Vec<String> {
        let reasons = self.reasons(run, self.misses_all || self.misses_seeds(run));
        let missed = self
            .missed_switch
            .filter(|_| self.is_behind)
            .map(|missed| missed.to_string());
        reasons.iter().map(Reason::to_string).chain(missed).collect()
    }

    /// The reasons why this host should get no work; empty if there are none. If the agent has met no member, this is
    /// only a reason for a while. Otherwise, a restarting cluster in which only ready hosts are announced to each other
    /// would wait for ever.
    pub fn unready(&self, run: &ThisRun, status: Option<MemberStatus>) -> Vec<Reason> {
        let mut reasons = self.reasons(run, false);
        reasons.extend(absence(status));
        reasons
    }

    /// The reason why templates must not be written; `None` if they may. An agent that has seen no other
    /// member since its start never writes them, because the files of its last run are better than empty
    /// files.
    pub fn unwritable(&self, run: &ThisRun, status: Option<MemberStatus>) -> Option<String> {
        let mut reasons = self.reasons(run, true);
        reasons.extend(absence(status));
        let texts: Vec<String> = reasons.iter().map(Reason::to_string).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    /// Tells how far DNS can rely on the member list. Without an answer, DNS clients keep the addresses that they know.
    /// So DNS waits for a first member without a time limit.
    pub fn trust(&self, run: &ThisRun) -> Trust {
        if run.search.is_open(&self.stats) {
            Trust::Unmet
        } else if self.stats.isolated || self.refusal.is_some() {
            Trust::CutOff
        } else {
            Trust::Full
        }
    }

    fn reasons(&self, run: &ThisRun, waits: bool) -> Vec<Reason> {
        let mut reasons = Vec::new();
        if let Some(refusal) = &self.refusal {
            reasons.push(Reason::Refused(refusal.clone()));
        }
        if let Some(obstacle) = self.reachability.as_ref().and_then(Reachability::obstacle) {
            reasons.push(Reason::Unreachable(obstacle));
        } else if self.stats.isolated {
            reasons.push(Reason::Other(
                "no other member is in contact, this host may be isolated",
            ));
        }
        if run.search.is_open(&self.stats) && (waits || run.uptime() < PATIENCE) {
            let is_old = run.uptime() >= PATIENCE && self.misses_seeds(run);
            reasons.push(Reason::Other(match is_old {
                true => MISSES_SEEDS,
                false => "no seed has answered yet",
            }));
        }
        reasons
    }

    /// True if the configuration names members to join, but not this node. The first host of a cluster should
    /// name itself. Otherwise, its configuration looks like that of a host with a mistyped address.
    fn misses_seeds(&self, run: &ThisRun) -> bool {
        // If the configuration names another address of this node, the node has joined itself.
        let has_met_itself = self.stats.has_merged && self.stats.members == 1;
        run.has_seeds && !self.is_seed && !has_met_itself
    }
}

fn absence(status: Option<MemberStatus>) -> Option<Reason> {
    (status != Some(MemberStatus::Alive)).then_some(Reason::Other("this agent has left or is leaving"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_whose_seeds_never_answer_stays_in_doubt_unless_it_is_the_first() {
        for (has_seeds, is_seed, has_merged, members, in_doubt) in [
            (true, false, false, 1, true),
            (true, true, false, 1, false),
            (true, false, true, 1, false),
            (true, false, true, 2, false),
            (false, false, false, 1, false),
        ] {
            let outlook = Outlook {
                stats: Stats {
                    has_merged,
                    members,
                    ..Stats::default()
                },
                is_seed,
                ..Outlook::default()
            };
            let begun = |age: Duration| ThisRun::ago(age, has_seeds);
            let doubts = outlook.doubts(&begun(PATIENCE));
            assert_eq!(!doubts.is_empty(), in_doubt, "{outlook:?}: {doubts:?}");
            assert!(members > 1 || !outlook.doubts(&begun(Duration::ZERO)).is_empty());
        }
    }
}
