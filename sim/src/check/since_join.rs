//! Checks that a host handles each user event that was sent after it first joined, once, and none from before.
//!
//! The checker reads only the world's [history](crate::history), and knows none of the core's stamps, floors or IDs.
//!
//! - An *install* is one disk under one name in one cluster. A start without a snapshot is an install of its own.
//! - A *contact* is a push/pull with another host of the cluster. An install *joins* at its first contact.
//! - A *holder* of an event is an install that has sent or delivered it, and so can pass it on.

mod exemptions;
mod ledger;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::ledger::{Delivery, Install, Ledger, SentEvent};
use super::lasting::ConditionTimer;
use super::{Checker, WorldView};
use fyrd_core::serf::{Answer, MemberStatus};
use fyrd_core::time::Time;

/// An event this close to a first contact may go either way.
const TOLERANCE: Duration = Duration::from_secs(3);

/// The number of push/pull intervals after which a missing event is lost. Newer hosts need not carry it, so a host may
/// have to wait until it happens to meet the only holder.
const PUSH_PULLS_UNTIL_LOST: u32 = 40;

/// Further findings of a kind are left out, so that they do not crowd out those of other kinds.
const FINDINGS_PER_KIND: usize = 2;

/// Promises that a host handles each event that was sent after it first joined, once, and none from before.
///
/// It needs [`World::keep_history`](crate::World::keep_history), and a unique name for each event. Each finding begins
/// with its kind: `lost`, `repeated` or `old`. The deliveries of a member that stands for Serf are not judged.
#[derive(Debug, Default)]
pub struct SinceJoin {
    ledger: Ledger,
    /// The number of history entries that have been read.
    read: usize,
    /// The missing events, without and with an exemption.
    missing: ConditionTimer<Case>,
    excusable: ConditionTimer<(Case, &'static str)>,
    /// The missing events that have been reported or excused.
    closed: BTreeSet<Case>,
    finding_counts: BTreeMap<&'static str, usize>,
}

/// One event at one install, by their numbers in the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    install: usize,
    event: usize,
}

impl Checker for SinceJoin {
    fn promise(&self) -> &'static str {
        "a host handles each event since its first join, once, and no other"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        let history = view.world.history();
        for entry in &history[self.read..] {
            if let Some(delivery) = self.ledger.read(view.world, entry) {
                self.judge_delivery(view, delivery, report);
            }
        }
        self.read = history.len();

        if view.calm_since.is_some() {
            self.note_missing_events(view);
        }
        self.close_overdue_cases(view, report);
    }

    fn is_waiting(&self) -> bool {
        self.missing.is_waiting() || self.excusable.is_waiting()
    }
}

impl SinceJoin {
    fn judge_delivery(&mut self, view: &WorldView<'_>, delivery: Delivery, report: &mut Vec<String>) {
        let Delivery { case, at, earlier } = delivery;
        let install = &self.ledger.installs[case.install];
        let event = &self.ledger.events[case.event];
        if install.settings.is_serf {
            return;
        }

        let is_own = self.ledger.installs[event.sender].disk == install.disk;
        if let Some(earlier) = earlier {
            let detail = format!("handled it at {} and at {}", seconds(earlier), seconds(at));
            self.report(view, "repeated", case, &detail, report);
        } else if is_own || !self.is_old(case) {
            view.count(1);
        } else if let Some(reason) = exemptions::for_old_event(&self.ledger, case) {
            view.count_exemption(reason);
        } else {
            let detail = format!("handled it at {}", seconds(at));
            self.report(view, "old", case, &detail, report);
        }
    }

    fn is_old(&self, case: Case) -> bool {
        let install = &self.ledger.installs[case.install];
        let event = &self.ledger.events[case.event];
        let join = install.join.as_ref();
        event.cluster != install.cluster || join.is_none_or(|join| event.latest + TOLERANCE < join.earliest)
    }

    fn is_owed(&self, case: Case) -> bool {
        let install = &self.ledger.installs[case.install];
        let event = &self.ledger.events[case.event];
        let join = install.join.as_ref();
        let is_after_join = join.is_some_and(|join| event.accepted > join.at + TOLERANCE);
        event.cluster == install.cluster && (is_after_join || event.sender == case.install)
    }

    fn note_missing_events(&mut self, view: &WorldView<'_>) {
        for host in view.active_hosts() {
            let install = self.ledger.current[&host];
            if self.ledger.installs[install].settings.is_serf {
                continue;
            }

            for event in 0..self.ledger.events.len() {
                let case = Case { install, event };
                let is_open = !self.ledger.has_delivered(case) && !self.closed.contains(&case);
                if !is_open || !self.is_owed(case) || !self.has_succeeded(view, &self.ledger.events[event]) {
                    continue;
                }

                if let Some(reason) = exemptions::for_missed_event(&self.ledger, case) {
                    self.excusable.note((case, reason));
                } else if self.reaches_holder(view, case) {
                    self.missing.note(case);
                }
            }
        }
    }

    fn has_succeeded(&self, view: &WorldView<'_>, event: &SentEvent) -> bool {
        let sender = view.world.host(self.ledger.installs[event.sender].host);
        let answer = sender.answers.get(&event.command);
        answer.is_some_and(|(_, answer)| !matches!(answer, Answer::Failed(_)))
    }

    /// Returns true if the host lists a running holder of the event as alive.
    fn reaches_holder(&self, view: &WorldView<'_>, case: Case) -> bool {
        let host = view.world.host(self.ledger.installs[case.install].host);
        let is_reached = |holder: &Install| {
            holder.is_running && host.status_of(view.name(holder.host)) == Some(MemberStatus::Alive)
        };
        self.ledger.holders(case.event).any(is_reached)
    }

    fn close_overdue_cases(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        for (case, reason) in self.excusable.take_overdue(view.now, view.timeouts.spread) {
            self.closed.insert(case);
            view.count_exemption(reason);
        }

        let bound = view.world.config.profile.push_pull_interval * PUSH_PULLS_UNTIL_LOST;
        for case in self.missing.take_overdue(view.now, bound) {
            self.closed.insert(case);
            let holders = self.ledger.holders(case.event);
            let names: Vec<&str> = holders.map(|holder| view.name(holder.host)).collect();
            let detail = format!("has not got it from {}", names.join(" or "));
            self.report(view, "lost", case, &detail, report);
        }
    }

    fn report(
        &mut self,
        view: &WorldView<'_>,
        kind: &'static str,
        case: Case,
        detail: &str,
        report: &mut Vec<String>,
    ) {
        let count = self.finding_counts.entry(kind).or_default();
        *count += 1;
        if *count > FINDINGS_PER_KIND {
            return;
        }

        let install = &self.ledger.installs[case.install];
        let event = &self.ledger.events[case.event];
        let joined = match &install.join {
            Some(join) => format!("first joined cluster {} at {}", install.cluster, seconds(join.at)),
            None => "has not joined".to_owned(),
        };
        report.push(format!(
            "{kind}: {} sent '{}' in cluster {} at {}; {} {joined}, and {detail}",
            view.name(self.ledger.installs[event.sender].host),
            event.name,
            event.cluster,
            seconds(event.accepted),
            view.name(install.host),
        ));
    }
}

fn seconds(time: Time) -> String {
    format!("{:.3} s", time.since(Time::ZERO).as_secs_f64())
}
