//! Leads a single step: the `install`, `use` or `remove` of one key (docs/internals/keyring.md#lockout-checks).
//!
//! The step waits for members that may be rebooting, surveys the cluster, and sends the change unless the
//! [survey](Survey::objection) objects. Both requests are gossiped key queries without a lease, as in Serf.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};

use super::holders::{Handled, ReportedHolders};
use super::lockout::{KeyCount, Survey};
use super::messages::Reply;
use super::{
    Cause, Context, Doubt, Doubts, KeyChoice, Objection, Progress, RotationId, SingleStep, StepReport, Stop,
    Verb, report_progress,
};
use crate::serf::keyring::{KeyBytes, KeyOp, KeyText, Storage};
use crate::serf::{Answer, CommandId, KeyReport, MemberStatus};
use crate::time::Time;
use crate::wire::rotation::{Claim, Extras, ReportRequest, Term};

/// The interval at which a waiting step looks at the member list.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Serf 0.9.4 crashes if it has to list 20 to 32 keys (its bug 647). The margin is for members that have a few more keys
/// than this node.
const SAFELY_LISTED_KEYS_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct StepLeader {
    id: RotationId,
    step: SingleStep,
    phase: Phase,
    result: StepReport,
}

#[derive(Debug)]
enum Phase {
    Waiting {
        next_poll: Time,
        until: Time,
        /// The members in the last [`Progress::Waiting`].
        reported: Doubts,
    },
    Surveying,
    Changing,
}

impl StepLeader {
    pub fn new(now: Time, id: RotationId, step: SingleStep, max_wait: Duration) -> StepLeader {
        StepLeader {
            id,
            step,
            phase: Phase::Waiting {
                next_poll: now,
                until: now + max_wait,
                reported: Doubts::new(),
            },
            result: StepReport::default(),
        }
    }

    pub fn id(&self) -> RotationId {
        self.id
    }

    /// The id with which the node answers the step's queries.
    pub fn command_id(&self) -> CommandId {
        CommandId(self.id.0.get())
    }

    pub fn next_deadline(&self) -> Option<Time> {
        match self.phase {
            Phase::Waiting { next_poll, .. } => Some(next_poll),
            Phase::Surveying | Phase::Changing => None,
        }
    }

    /// Ends the wait if it is over. Returns the final report if the step has ended.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Option<Progress> {
        let restarting = self.restarting_members(cx);
        let Phase::Waiting {
            next_poll,
            until,
            reported,
        } = &mut self.phase
        else {
            return None;
        };
        if restarting.is_empty() || cx.now >= *until {
            return self.begin(cx);
        }

        *next_poll = (cx.now + POLL_INTERVAL).min(*until);
        if *reported != restarting {
            reported.clone_from(&restarting);
            report_progress(cx, self.id, Progress::Waiting(restarting));
        }
        None
    }

    /// Handles the result of the step's query. Returns the final report if the step has ended.
    pub fn handle_answer(&mut self, cx: &mut Context<'_>, answer: Answer) -> Option<Progress> {
        match (answer, &self.phase) {
            (Answer::Keys(listing), Phase::Surveying) => {
                let survey = survey_of(cx, &listing);
                self.decide(cx, survey, &listing)
            }
            (Answer::Keys(report), _) => {
                self.result.report = report;
                Some(Progress::Stepped(Ok(Box::new(std::mem::take(&mut self.result)))))
            }
            (Answer::Failed(reason), _) => Some(Progress::Stopped(Stop::at_start(Cause::Invalid(reason)))),
            _ => None,
        }
    }

    fn restarting_members(&self, cx: &Context<'_>) -> Doubts {
        let options = self.step.options;
        // On a host that has missed the switch, the other members seem to be gone.
        let missed = cx.node.missed_primary_key_change();
        if missed.is_some_and(|missed| missed.key == self.step.key.fingerprint()) {
            return Doubts::new();
        }

        cx.node
            .recently_left(cx.now)
            .filter(|name| cx.node.since(name).unwrap_or_default() >= options.waits_since)
            .map(|name| (name.to_string(), Doubt::Absent(Some(MemberStatus::Left))))
            .collect()
    }

    /// Starts the survey, or decides without one.
    fn begin(&mut self, cx: &mut Context<'_>) -> Option<Progress> {
        let SingleStep { verb, key, options } = self.step.clone();
        if let KeyChoice::Key(key) = key {
            // Without a keyring, the members' own errors say what is wrong.
            if cx.ring.is_none() || options.is_forced && options.is_serf_form {
                self.send_change(cx, &key);
                return None;
            }
            if verb == Verb::Install {
                let survey = local_survey(cx);
                return self.decide(cx, survey, &KeyReport::default());
            }

            let has_many_keys = cx
                .ring
                .as_ref()
                .is_some_and(|ring| ring.len() > SAFELY_LISTED_KEYS_MAX);
            if options.is_serf_form && has_many_keys && cx.node.may_have_serf_peer() {
                self.result.has_skipped_listing = true;
                let survey = presumed_survey(cx);
                return self.decide(cx, survey, &KeyReport::default());
            }
        }

        let extras = Extras {
            // This claim takes no lease. With it, Fyrd 0.2.0 says whether its keyring is unsaved.
            claim: Some(Claim {
                rotation: self.id.0.get(),
                leader: cx.node.local_name().to_owned(),
                term: Term::Last,
            }),
            report: ReportRequest {
                holders: verb == Verb::Use && !options.skip_left,
                ignores_serf: options.is_serf_form,
                storage: true,
            },
        };
        self.phase = Phase::Surveying;
        cx.node.send_step_query(
            cx.now,
            self.command_id(),
            KeyOp::List,
            &KeyBytes::default(),
            &extras,
        );
        None
    }

    /// Sends the change, or returns the refusal.
    fn decide(&mut self, cx: &mut Context<'_>, mut survey: Survey, listing: &KeyReport) -> Option<Progress> {
        let SingleStep { verb, key, options } = &self.step;
        let key = match key {
            KeyChoice::Key(key) => Some(key),
            KeyChoice::Fingerprint(fingerprint) => survey.resolve(*fingerprint),
        };
        let Some(key) = key.cloned() else {
            return Some(Progress::Stepped(Err(Objection::UnknownKey)));
        };

        let handled = Handled {
            includes: &|name| {
                survey.unconfirmed.contains_key(name) || cx.node.status_of(name) == Some(MemberStatus::Alive)
            },
            absent_count: 0,
        };
        survey.offline = ReportedHolders::new(listing, &key, options.is_serf_form).at_risk(cx.node, &handled);
        if let Some(objection) = survey.objection(*verb, &key, *options) {
            return Some(Progress::Stepped(Err(objection)));
        }

        self.result.has_removed_nothing =
            *verb == Verb::Remove && listing.responses > 0 && survey.is_missing_everywhere(&key);
        if survey.is_catching_up(*verb, &key) {
            self.result.rejoin = cx.node.missed_primary_key_change().map(|missed| missed.member);
            self.result.unconfirmed = survey.unconfirmed;
        }
        self.send_change(cx, &key);
        None
    }

    fn send_change(&mut self, cx: &mut Context<'_>, key: &Key) {
        let op = match self.step.verb {
            Verb::Install => KeyOp::Install,
            Verb::Use => KeyOp::Use,
            Verb::Remove => KeyOp::Remove,
        };
        let extras = Extras {
            claim: None,
            report: ReportRequest {
                storage: true,
                ..ReportRequest::default()
            },
        };
        self.phase = Phase::Changing;
        cx.node
            .send_step_query(cx.now, self.command_id(), op, &KeyBytes(key.to_wire()), &extras);
    }
}

/// What this node knows without asking: its own keys, and the members that are failed or leaving.
fn local_survey(cx: &Context<'_>) -> Survey {
    let mut statuses = member_statuses(cx);
    let members = statuses.len();
    statuses.retain(|_, status| *status != MemberStatus::Alive);
    let absent = statuses.into_iter();
    Survey {
        members,
        unconfirmed: absent
            .map(|(name, status)| (name.to_string(), Doubt::Absent(Some(status))))
            .collect(),
        missed_primary: cx.node.missed_primary_key_change().map(|missed| missed.key),
        is_locked_out: cx.node.key_refused_by().is_some(),
        ..Survey::default()
    }
}

/// A survey in which all live members are taken to have this node's keys.
fn presumed_survey(cx: &Context<'_>) -> Survey {
    let local = local_survey(cx);
    let live = local.members - local.unconfirmed.len();
    let own = cx.ring.iter().flat_map(Keyring::keys);
    let primary = cx.ring.as_ref().map(Keyring::primary);
    let count = |key: &Key| KeyCount {
        key: Some(key.clone()),
        holders: live,
        users: if Some(key) == primary { live } else { 0 },
    };
    Survey {
        asked: live,
        listed: live,
        keys: own.map(count).collect(),
        ..local
    }
}

fn survey_of(cx: &Context<'_>, listing: &KeyReport) -> Survey {
    let count = |(text, holders): (&KeyText, &usize)| KeyCount {
        key: Key::parse(&text.0).ok(),
        holders: *holders,
        users: listing.primary_keys.get(text).copied().unwrap_or_default(),
    };
    let mut survey = Survey {
        asked: listing.nodes,
        listed: listing.responses - listing.errors,
        refused: listing.errors,
        keys: listing.keys.iter().map(count).collect(),
        ..local_survey(cx)
    };

    for name in member_statuses(cx).into_keys() {
        if !listing.answers.contains_key(&*name) {
            survey
                .unconfirmed
                .entry(name.to_string())
                .or_insert(Doubt::Silent);
        }
    }
    for (name, answer) in &listing.answers {
        let message = listing.messages.get(name).map_or_default(String::as_str);
        let mut is_unsaved = answer.storage == Some(Storage::Failing);
        match Reply::parse(message) {
            _ if answer.is_refusal => {
                survey
                    .unconfirmed
                    .insert(name.clone(), Doubt::Refused(message.to_owned()));
            }
            Reply::Done(status) => is_unsaved |= status.is_some_and(|status| status.is_unsaved),
            // Any other message in a successful response says that the list is truncated.
            _ => survey.truncated += 1,
        }
        if is_unsaved {
            survey.unsaved.insert(name.clone(), Doubt::Unsaved);
        }
    }
    survey
}

/// The members that have not left, including those that this node only remembers.
fn member_statuses(cx: &Context<'_>) -> BTreeMap<Arc<str>, MemberStatus> {
    let members = cx.node.members().into_iter().chain(cx.node.unlisted_members());
    members
        .filter(|member| member.status != MemberStatus::Left)
        .map(|member| (Arc::clone(&member.name), member.status))
        .collect()
}

#[cfg(test)]
mod tests;
