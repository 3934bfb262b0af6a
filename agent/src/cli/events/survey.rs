//! Collects the members' results of one event, and decides whether they prove a success (docs/events.md#results).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::cli::output::plural::counted;
use crate::cli::rpc::Wait;
use crate::go::printable::word;
use crate::rpc::types::{EventInfo, EventResultsResponse, MemberResult, Presence};
use fyrd_runtime::snapshot::Outcome;

/// A member that leaves before it has a result is awaited for this long, because it may only be restarting.
const RESTART_GRACE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Survey {
    required: Wait,
    pub event: Option<EventInfo>,
    pub members: BTreeMap<String, MemberResult>,
    /// The members within their [`RESTART_GRACE`], each with the time of its leave.
    restarting: BTreeMap<String, Instant>,
    pub doubts: Vec<String>,
}

/// The number of counted members in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub ok: usize,
    pub failed: usize,
    /// Those whose final result is neither a success nor a failure.
    pub unproven: usize,
    pub unsupported: usize,
    /// Those without a final result that are expected to get one.
    pub open: usize,
    /// Failed members without a final result.
    pub offline: usize,
}

/// Why the results prove no success.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Shortfall {
    #[error("the event has not been sent yet, because this agent has not joined its cluster")]
    NotSent,
    #[error("{failed} of {} failed", counted(.hosts, "host"))]
    Failed { failed: usize, hosts: usize },
    #[error("{missing} of {} did not report a success", counted(.hosts, "host"))]
    Unproven { missing: usize, hosts: usize },
    #[error("{} did not report results. To accept that, use -require={ok}", counted(.members, "member"))]
    Unsupported { members: usize, ok: usize },
    #[error("the event has succeeded on {}, but -require asks for {required}", counted(.ok, "host"))]
    TooFew { ok: usize, required: usize },
    #[error("this agent may not know all members")]
    IncompleteList,
    #[error("no host has run a handler for the event")]
    NothingRan,
    #[error("no host reports a success of the once job of handler '{}'. Its owner may have left, or lack the handler", word(.0))]
    JobNotRun(String),
}

impl Survey {
    pub fn new(required: Wait) -> Survey {
        Survey {
            required,
            event: None,
            members: BTreeMap::new(),
            restarting: BTreeMap::new(),
            doubts: Vec::new(),
        }
    }

    pub fn update(&mut self, response: EventResultsResponse, now: Instant) {
        self.restarting.retain(|_, left| now < *left + RESTART_GRACE);
        if response.event.is_none() {
            return;
        }
        self.event = response.event;
        self.doubts = response.doubts;

        for mut member in response.members {
            if let Some(known) = self.members.remove(&member.name) {
                if member.status != Presence::Left {
                    self.restarting.remove(&member.name);
                } else if known.status == Presence::Alive && known.result.open {
                    self.restarting.insert(member.name.clone(), now);
                }
                // An agent that has restarted asks everybody again.
                if member.result.outcome == Outcome::Pending {
                    member.result = known.result;
                }
            }
            self.members.insert(member.name.clone(), member);
        }
    }

    /// True unless the member has left, and is not known to have got the event.
    fn counts(&self, member: &MemberResult) -> bool {
        member.status != Presence::Left
            || !matches!(member.result.outcome, Outcome::Pending | Outcome::NotReceived)
            || self.restarting.contains_key(&member.name)
    }

    pub fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        for member in self.members.values().filter(|member| self.counts(member)) {
            let counter = match member.result.outcome {
                outcome if outcome.is_failure() => &mut tally.failed,
                _ if member.result.open && member.status == Presence::Failed => &mut tally.offline,
                _ if member.result.open && self.is_awaited(member) => &mut tally.open,
                outcome if outcome.is_idle() => continue,
                Outcome::Ok => &mut tally.ok,
                Outcome::Unsupported => &mut tally.unsupported,
                _ => &mut tally.unproven,
            };
            *counter += 1;
        }
        tally
    }

    pub fn verdict(&self) -> Result<(), Shortfall> {
        let tally = self.tally();
        let Tally { ok, failed, .. } = tally;
        let missing = tally.unproven + tally.open + tally.offline;
        let hosts = ok + failed + missing + tally.unsupported;
        Err(match self.required {
            _ if !self.is_sent() => Shortfall::NotSent,
            _ if failed > 0 => Shortfall::Failed { failed, hosts },
            Wait::Count(required) if ok < required => Shortfall::TooFew { ok, required },
            // The owner of a job may be among the members without a result.
            Wait::Count(_) if missing + tally.unsupported > 0 => return Ok(()),
            Wait::All if missing > 0 => Shortfall::Unproven { missing, hosts },
            Wait::All if !self.doubts.is_empty() => Shortfall::IncompleteList,
            _ if ok == 0 => Shortfall::NothingRan,
            _ if tally.unsupported > 0 => Shortfall::Unsupported {
                members: tally.unsupported,
                ok,
            },
            _ => match self.job_without_success() {
                Some(label) => Shortfall::JobNotRun(label.to_owned()),
                None => return Ok(()),
            },
        })
    }

    /// True while a live member has yet to finish, or a member that is out of reach can still turn the verdict.
    pub fn is_worth_waiting(&self) -> bool {
        let tally = self.tally();
        let still_runs = |member: &MemberResult| member.status == Presence::Alive && member.result.open;
        let has_doubts = !self.doubts.is_empty();
        let may_succeed = tally.failed == 0
            && match self.required {
                Wait::Count(required) => {
                    tally.ok < required && (has_doubts || tally.ok + tally.offline >= required)
                }
                _ => tally.unproven + tally.unsupported == 0 && (has_doubts || tally.offline > 0),
            };
        !self.is_sent() || tally.open > 0 || self.members.values().any(still_runs) || may_succeed
    }

    fn is_awaited(&self, member: &MemberResult) -> bool {
        member.status == Presence::Alive || self.restarting.contains_key(&member.name)
    }

    /// The label of a `once` handler whose job some host has left to an owner, although no host reports its success.
    fn job_without_success(&self) -> Option<&str> {
        let results = || self.members.values().map(|member| &member.result);
        if results().any(|result| result.omitted > 0) {
            return None;
        }
        let runs = |outcome| {
            results()
                .flat_map(|result| &result.runs)
                .filter(move |run| run.outcome == outcome)
        };
        let succeeded: BTreeSet<u32> = runs(Outcome::Ok).map(|run| run.job).collect();
        let left_over = runs(Outcome::OtherOwner).find(|run| !succeeded.contains(&run.job));
        left_over.map(|run| run.handler.as_str())
    }

    fn is_sent(&self) -> bool {
        self.event.as_ref().is_some_and(|event| event.ltime != 0)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use Outcome::*;
    use Presence::{Alive, Left};

    const OFF: Presence = Presence::Failed;

    pub fn response(members: &[(Presence, Outcome)]) -> EventResultsResponse {
        let member = |(number, &(status, outcome)): (usize, &(Presence, Outcome))| MemberResult {
            name: format!("h{number:02}"),
            result: outcome.into(),
            status,
        };
        EventResultsResponse {
            event: Some(EventInfo {
                ltime: 1,
                ..EventInfo::default()
            }),
            members: members.iter().enumerate().map(member).collect(),
            ..EventResultsResponse::default()
        }
    }

    fn judge(required: Wait, response: EventResultsResponse) -> (bool, bool) {
        let mut survey = Survey::new(required);
        survey.update(response, Instant::now());
        (survey.verdict().is_ok(), survey.is_worth_waiting())
    }

    #[test]
    fn beside_a_success_only_hosts_with_nothing_to_run_and_left_members_are_accepted() {
        // The other member, and then success and waiting: without a number, and with 1.
        for (other, all, one) in [
            ((Alive, Ok), (true, false), (true, false)),
            ((Alive, NoHandler), (true, false), (true, false)),
            ((Alive, Excluded), (true, false), (true, false)),
            ((Alive, OtherOwner), (true, false), (true, false)),
            ((Alive, BeforeJoin), (true, false), (true, false)),
            ((Left, Pending), (true, false), (true, false)),
            ((Alive, Running), (false, true), (true, true)),
            ((Alive, NotReceived), (false, true), (true, true)),
            ((Alive, Pending), (false, true), (true, true)),
            ((OFF, Pending), (false, true), (true, false)),
            ((Alive, Unknown), (false, false), (true, false)),
            ((Alive, Coalesced), (false, false), (true, false)),
            ((Alive, Unsupported), (false, false), (true, false)),
            ((Alive, Dropped), (false, false), (false, false)),
            ((Alive, Interrupted), (false, false), (false, false)),
            ((Alive, TimedOut), (false, false), (false, false)),
            ((Left, Failed), (false, false), (false, false)),
        ] {
            let members = [(Alive, Ok), other];
            assert_eq!(judge(Wait::All, response(&members)), all, "{other:?}");
            assert_eq!(judge(Wait::Count(1), response(&members)), one, "{other:?}");
        }
    }

    #[test]
    fn a_success_needs_a_sent_event_a_complete_list_and_a_handler_that_has_run() {
        assert_eq!(judge(Wait::All, response(&[(Alive, NoHandler)])), (false, false));
        assert_eq!(judge(Wait::Count(2), response(&[(Alive, Ok)])), (false, false));
        assert_eq!(
            judge(Wait::Count(2), response(&[(Alive, Ok), (OFF, Pending)])),
            (false, true)
        );
        assert_eq!(
            judge(Wait::All, response(&[(Alive, Failed), (OFF, Pending)])),
            (false, false)
        );

        let mut isolated = response(&[(Alive, Ok)]);
        isolated.doubts.push("isolated".to_owned());
        assert_eq!(judge(Wait::All, isolated), (false, true));
        let mut unsent = response(&[(Alive, Ok)]);
        unsent.event = Some(EventInfo::default());
        assert_eq!(judge(Wait::Count(1), unsent), (false, true));
    }

    #[test]
    fn a_member_that_leaves_is_awaited_for_a_minute_and_then_counts_if_it_had_the_event() {
        for (outcome, is_success) in [(NotReceived, true), (Queued, false), (Running, false)] {
            let start = Instant::now();
            let mut survey = Survey::new(Wait::All);
            survey.update(response(&[(Alive, Ok), (Alive, outcome)]), start);
            survey.update(response(&[(Alive, Pending), (Left, outcome)]), start);
            assert!(survey.verdict().is_err() && survey.is_worth_waiting());

            survey.update(response(&[]), start + RESTART_GRACE);
            assert_eq!(
                (survey.verdict().is_ok(), survey.is_worth_waiting()),
                (is_success, false)
            );
        }
    }

    #[test]
    fn another_handlers_success_does_not_hide_a_once_job_that_has_run_nowhere() {
        for (succeeded, is_success) in [(7, true), (0, false)] {
            let mut response = response(&[(Alive, Ok), (Alive, OtherOwner)]);
            for (member, job) in response.members.iter_mut().zip([succeeded, 7]) {
                member.result.runs.push(fyrd_runtime::snapshot::RunResult {
                    job,
                    outcome: member.result.outcome,
                    ..Default::default()
                });
            }
            assert_eq!(judge(Wait::Count(1), response.clone()), (is_success, false));
            assert_eq!(judge(Wait::All, response), (is_success, false));
        }
    }
}
