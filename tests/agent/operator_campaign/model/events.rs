//! Which events each handler must run, may run, and must not run (docs/events.md#event-delivery,
//! docs/events.md#event-order, docs/handlers.md#handlers-and-restarts).
//!
//! A host handles each event that was sent after it first joined, once, and none from before. Only a cluster with a Serf
//! member is allowed more, because the events that Serf sends or passes on have no stamp.
//!
//! An event is open until the cluster settles. Then each count of its runs is final, and only a restored snapshot
//! allows another run.

use std::collections::BTreeMap;
use std::time::Instant;

use super::super::findings::{Finding, Violation};
use super::runs::{Handler, Run};
use crate::support::event_scope::JOIN_TOLERANCE;

/// The handler runs and the log of one host.
#[derive(Default)]
pub struct Observations {
    pub runs: Vec<Run>,
    pub log: String,
}

#[derive(Default)]
pub struct Events {
    events: Vec<Event>,
    hosts: Vec<Host>,
}

struct Event {
    cluster: usize,
    sender: usize,
    is_open: bool,
    /// A moment by which the event had its stamp. `None` for a boot event, whose stamp may move up to its sender's join.
    stamped_by: Option<Instant>,
    /// The event is in the sender's snapshot.
    is_flushed: bool,
    /// The sender may have lost it before any other host got it.
    may_be_lost: bool,
}

#[derive(Default)]
struct Host {
    cluster: usize,
    is_serf: bool,
    /// It has joined its cluster, and has kept its state since.
    has_joined: bool,
    /// By event number and handler. A handler must not run for an event without an entry.
    expectations: BTreeMap<(usize, Handler), Expectation>,
    /// The first event that was sent after the host last lost its snapshot.
    first_event: usize,
    /// The first event that its backup may lack.
    backup: usize,
}

/// Whether, and how often, one handler of one host must or may run for one event.
#[derive(Clone, Copy, Default)]
struct Expectation {
    is_required: bool,
    allowed_runs: usize,
    /// The snapshot has the start of the run.
    is_flushed: bool,
    /// The host has crashed or lost its snapshot, and may have forgotten the run.
    may_be_forgotten: bool,
    agent_was_stopped: bool,
}

const HANDLERS: [Handler; 2] = [Handler::Deploy, Handler::Audit];

/// Model updates for the operator's actions.
impl Events {
    pub fn add_host(&mut self, cluster: usize, is_serf: bool, now: Instant) {
        self.hosts.push(Host {
            cluster,
            is_serf,
            ..Host::default()
        });
        self.lose_snapshot(self.hosts.len() - 1, now);
    }

    /// Whether the others must handle what this host sends. Serf skips an event whose Lamport time is too old.
    pub fn may_send(&self, host: usize) -> bool {
        self.hosts[host].has_joined || !self.has_serf()
    }

    /// Records that the host has met a peer, so it must handle all later events.
    pub fn join(&mut self, host: usize) {
        if !self.has_serf() {
            self.hosts[host].has_joined = true;
        }
    }

    /// Returns the number of the event.
    pub fn send(&mut self, sender: usize) -> usize {
        let number = self.events.len();
        let cluster = self.hosts[sender].cluster;
        self.events.push(Event {
            cluster,
            sender,
            is_open: true,
            stamped_by: None,
            is_flushed: false,
            may_be_lost: false,
        });

        let hosts = self.hosts.iter_mut().enumerate();
        for (index, host) in hosts.filter(|(_, host)| host.cluster == cluster) {
            let expectation = Expectation {
                is_required: host.has_joined || index == sender,
                allowed_runs: 1,
                ..Expectation::default()
            };
            host.expectations
                .extend(HANDLERS.map(|handler| ((number, handler), expectation)));
        }
        number
    }

    /// Records that the command for this event has succeeded.
    pub fn accept(&mut self, number: usize, now: Instant) {
        let event = &mut self.events[number];
        if self.hosts[event.sender].has_joined {
            event.stamped_by = Some(now);
        }
    }

    /// Records that the host's snapshot has the events that it has sent, and these runs.
    pub fn flush(&mut self, host: usize, runs: &[Run]) {
        self.sent_by(host).for_each(|event| event.is_flushed = true);
        for run in runs {
            if let Some(expectation) = self.hosts[host].expectations.get_mut(&(run.event, run.handler)) {
                expectation.is_flushed = true;
            }
        }
    }

    pub fn stop(&mut self, host: usize, is_crash: bool) {
        if self.hosts[host].is_serf {
            self.forget(host);
            return;
        }

        self.sent_by(host)
            .for_each(|event| event.may_be_lost |= is_crash && !event.is_flushed);
        for (_, expectation) in self.open_expectations(host) {
            expectation.agent_was_stopped = true;
            if is_crash && !expectation.is_flushed {
                expectation.allowed_runs += 1;
                expectation.may_be_forgotten = true;
            }
        }
    }

    /// The queued runs of the old handler may be dropped, and the new one gets no old events.
    pub fn replace_audit(&mut self, host: usize) {
        for (handler, expectation) in self.open_expectations(host) {
            expectation.is_required &= handler != Handler::Audit;
        }
    }

    /// Makes the host a new install, which joins after `now`.
    pub fn lose_snapshot(&mut self, host: usize, now: Instant) {
        self.forget(host);
        self.hosts[host].first_event = self.events.len();
        let has_serf = self.has_serf();
        self.allow_again(host, |_, event, _| {
            let may_be_new = event.stamped_by.is_none_or(|time| now < time + JOIN_TOLERANCE);
            event.is_open && (may_be_new || has_serf)
        });
    }

    pub fn move_to(&mut self, host: usize, cluster: usize, now: Instant) {
        self.hosts[host].cluster = cluster;
        self.lose_snapshot(host, now);
    }

    pub fn copy_snapshot(&mut self, host: usize) {
        self.hosts[host].backup = self.settled_count();
    }

    /// The host may catch up from the time of its backup.
    pub fn restore_snapshot(&mut self, host: usize) {
        self.forget(host);
        self.allow_again(host, |number, event, host| event.is_open || number >= host.backup);
    }

    /// Records that all hosts list each other, so each must handle all later events.
    pub fn converge(&mut self) {
        self.hosts.iter_mut().for_each(|host| host.has_joined = true);
    }

    /// Makes the counts final. An event that may be lost stays open, because it may also still arrive.
    pub fn settle(&mut self, observations: &[Observations]) {
        for number in 0..self.events.len() {
            if self.events[number].is_open && !self.has_survived(number, observations) {
                continue;
            }
            self.events[number].is_open = false;
            for (host, observed) in self.hosts.iter_mut().zip(observations) {
                for handler in HANDLERS {
                    let allowed_runs = observed.runs_of(number, handler).count();
                    host.expectations.insert(
                        (number, handler),
                        Expectation {
                            allowed_runs,
                            ..Expectation::default()
                        },
                    );
                }
            }
        }
    }

    fn has_serf(&self) -> bool {
        self.hosts.iter().any(|host| host.is_serf)
    }

    /// The number after the last settled event.
    fn settled_count(&self) -> usize {
        self.events
            .iter()
            .rposition(|event| !event.is_open)
            .map_or(0, |last| last + 1)
    }

    /// Records that the host may have lost its events, and need not handle any until it has joined again.
    fn forget(&mut self, host: usize) {
        self.hosts[host].has_joined = false;
        self.sent_by(host).for_each(|event| event.may_be_lost = true);
        for (_, expectation) in self.open_expectations(host) {
            expectation.is_required = false;
            expectation.may_be_forgotten = true;
        }
    }

    fn allow_again(&mut self, host: usize, applies: impl Fn(usize, &Event, &Host) -> bool) {
        let host = &mut self.hosts[host];
        for (number, event) in self.events.iter().enumerate() {
            if event.cluster == host.cluster && applies(number, event, host) {
                for handler in HANDLERS {
                    host.expectations
                        .entry((number, handler))
                        .or_default()
                        .allowed_runs += 1;
                }
            }
        }
    }

    fn sent_by(&mut self, host: usize) -> impl Iterator<Item = &mut Event> {
        self.events
            .iter_mut()
            .filter(move |event| event.is_open && event.sender == host)
    }

    fn open_expectations(&mut self, host: usize) -> impl Iterator<Item = (Handler, &mut Expectation)> {
        let events = &self.events;
        let expectations = self.hosts[host].expectations.iter_mut();
        expectations.filter_map(|(&(number, handler), expectation)| {
            events[number].is_open.then_some((handler, expectation))
        })
    }
}

/// The invariants.
impl Events {
    /// Checks the observations of all hosts against the model.
    pub fn check(&self, observations: &[Observations]) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (host, state) in self.hosts.iter().enumerate() {
            findings.extend(self.find_missed_runs(host, observations));
            if !state.is_serf {
                findings.extend(self.find_extra_runs(host, &observations[host]));
                findings.extend(self.find_interrupted_runs(host, &observations[host]));
                findings.extend(self.find_order_violations(host, observations));
            }
        }
        findings
    }

    /// Whether some host is sure to have the event, and to pass it on.
    fn has_survived(&self, number: usize, observations: &[Observations]) -> bool {
        let event = &self.events[number];
        let is_witness = |(host, observed): (&Host, &Observations)| {
            let expectation = host.expectations.get(&(number, Handler::Deploy));
            expectation.is_some_and(|expectation| expectation.is_required && !expectation.may_be_forgotten)
                && observed.runs_of(number, Handler::Deploy).next().is_some()
        };
        !event.may_be_lost || self.hosts.iter().zip(observations).any(is_witness)
    }

    fn find_missed_runs(&self, host: usize, observations: &[Observations]) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (&(number, handler), expectation) in &self.hosts[host].expectations {
            let has_run = observations[host].runs_of(number, handler).next().is_some();
            if !expectation.is_required || has_run || !self.has_survived(number, observations) {
                continue;
            }

            // A crash between the record of a run and the start of its script.
            let is_reported = ltime(number, observations).is_some_and(|ltime| {
                observations[host]
                    .log
                    .contains(&format!("was running for event 'deploy' (Lamport time {ltime})"))
            });
            if is_reported && expectation.may_be_forgotten {
                continue;
            }

            findings.push(Finding::pending(
                Violation::MissedEvent,
                host,
                format!("{handler:?} has not run event {number}"),
            ));
        }
        findings
    }

    fn find_extra_runs(&self, host: usize, observed: &Observations) -> Vec<Finding> {
        let state = &self.hosts[host];
        let mut findings = Vec::new();
        for (number, event) in self.events.iter().enumerate() {
            for handler in HANDLERS {
                let runs = observed.runs_of(number, handler).count();
                let allowed = state
                    .expectations
                    .get(&(number, handler))
                    .map_or(0, |expectation| expectation.allowed_runs);
                let violation = if runs <= allowed {
                    continue;
                } else if event.cluster != state.cluster {
                    Violation::ForeignEvent
                } else if number < state.first_event {
                    Violation::OldEvent
                } else {
                    Violation::RepeatedEvent
                };
                let detail =
                    format!("{handler:?} ran event {number} {runs} times, at most {allowed} allowed");
                findings.push(Finding::new(violation, host, detail));
            }
        }
        findings
    }

    fn find_interrupted_runs(&self, host: usize, observed: &Observations) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (run, expectation) in self.open_runs(host, observed) {
            let name = format!("{:?} of event {}", run.handler, run.event);
            if run.is_in_failed_start && run.handler == Handler::Deploy {
                let detail = format!("{name} began in a start that failed");
                findings.push(Finding::new(Violation::RunInFailedStart, host, detail));
            } else if run.ended.is_none() {
                let violation = if expectation.agent_was_stopped {
                    Violation::KilledScript
                } else {
                    Violation::MissedEvent
                };
                findings.push(Finding::pending(
                    violation,
                    host,
                    format!("{name} has not finished"),
                ));
            }
        }
        findings
    }

    fn find_order_violations(&self, host: usize, observations: &[Observations]) -> Vec<Finding> {
        let runs = self.open_runs(host, &observations[host]);
        let has_given_up_on_gap = observations[host].log.contains("no member supplied it in time");
        let mut findings = Vec::new();
        for (index, (first, expectation)) in runs.iter().enumerate() {
            let same_queue = |run: &Run| (run.handler, run.version) == (first.handler, first.version);
            for (second, second_expectation) in runs[index + 1..].iter().filter(|(run, _)| same_queue(run)) {
                let is_repeat = observations[host]
                    .runs_of(second.event, second.handler)
                    .any(|run| run.began < second.began);
                let overlaps =
                    first.ended.is_some_and(|ended| ended > second.began) && !expectation.may_be_forgotten;
                let is_late = second_expectation.is_required
                    && !is_repeat
                    && !has_given_up_on_gap
                    && self.must_precede(second, first, observations);

                let (violation, how) = match (overlaps, is_late) {
                    (true, _) => (Violation::OverlappingRuns, "during"),
                    (_, true) => (Violation::WrongOrder, "after"),
                    _ => continue,
                };
                let detail = format!(
                    "{:?} ran event {} {how} event {}",
                    first.handler, second.event, first.event
                );
                findings.push(Finding::new(violation, host, detail));
            }
        }
        findings
    }

    /// One sender's events are ordered, unless another event has the Lamport time of the earlier one and hides its gap.
    fn must_precede(&self, earlier: &Run, later: &Run, observations: &[Observations]) -> bool {
        let event = &self.events[earlier.event];
        let hides_gap = |run: &Run| run.ltime == earlier.ltime && run.event != earlier.event;
        event.sender == self.events[later.event].sender
            && !event.may_be_lost
            && earlier.event < later.event
            && earlier.ltime < later.ltime
            && !observations
                .iter()
                .flat_map(|observed| &observed.runs)
                .any(hides_gap)
    }

    fn open_runs<'a>(&self, host: usize, observed: &'a Observations) -> Vec<(&'a Run, Expectation)> {
        let runs = observed.runs.iter().filter(|run| self.events[run.event].is_open);
        runs.filter_map(|run| {
            Some((
                run,
                *self.hosts[host].expectations.get(&(run.event, run.handler))?,
            ))
        })
        .collect()
    }
}

impl Observations {
    fn runs_of(&self, event: usize, handler: Handler) -> impl Iterator<Item = &Run> {
        self.runs
            .iter()
            .filter(move |run| (run.event, run.handler) == (event, handler))
    }
}

fn ltime(event: usize, observations: &[Observations]) -> Option<u64> {
    let mut runs = observations.iter().flat_map(|observed| &observed.runs);
    runs.find(|run| run.event == event).map(|run| run.ltime)
}

#[cfg(test)]
mod tests {
    use super::super::runs::parse;
    use super::*;

    /// Two hosts, the first of which has sent the events 0 and 1.
    fn two_events() -> Events {
        let mut model = Events::default();
        for _ in 0..2 {
            model.add_host(0, false, Instant::now());
        }
        model.converge();
        for _ in 0..2 {
            model.send(0);
        }
        model
    }

    /// Both handlers have run these events, one after the other.
    fn ran(events: &[usize]) -> Observations {
        let run = |event: &usize| {
            ["deploy", "audit"].map(|name| format!("begin 1 {name} 0 {event} {} normal\nend 1\n", event + 1))
        };
        Observations {
            runs: parse(&events.iter().flat_map(run).collect::<String>()),
            log: String::new(),
        }
    }

    /// The violations if the first host has run both events, and `second` was observed on the other.
    fn violations(model: &Events, second: Observations) -> Vec<Violation> {
        let findings = model.check(&[ran(&[0, 1]), second]);
        let mut violations: Vec<Violation> = findings.iter().map(|finding| finding.violation).collect();
        violations.dedup();
        violations
    }

    #[test]
    fn the_model_detects_a_missed_repeated_late_or_overlapping_handler_run() {
        let model = two_events();
        assert_eq!(violations(&model, ran(&[0, 1])), []);
        assert_eq!(violations(&model, ran(&[1])), [Violation::MissedEvent]);
        assert_eq!(violations(&model, ran(&[0, 1, 0])), [Violation::RepeatedEvent]);
        assert_eq!(violations(&model, ran(&[1, 0])), [Violation::WrongOrder]);
        let mut overlapping = ran(&[0, 1]);
        overlapping.runs[0].ended = Some(99);
        assert_eq!(violations(&model, overlapping), [Violation::OverlappingRuns]);
    }

    #[test]
    fn a_crash_allows_one_repeat_of_an_unflushed_run() {
        let mut model = two_events();
        model.flush(1, &ran(&[0]).runs);
        model.stop(1, true);
        assert_eq!(violations(&model, ran(&[0, 1, 1])), []);
        assert_eq!(violations(&model, ran(&[0, 1, 1, 1])), [Violation::RepeatedEvent]);
        assert_eq!(violations(&model, ran(&[0, 0, 1])), [Violation::RepeatedEvent]);
        assert_eq!(violations(&model, ran(&[0])), [Violation::MissedEvent]);
    }

    #[test]
    fn a_crashed_senders_event_is_required_only_if_a_host_kept_it() {
        let mut model = two_events();
        model.flush(0, &[]);
        model.send(0);
        model.stop(0, true);
        assert_eq!(violations(&model, ran(&[0, 1])), []);
        assert_eq!(violations(&model, ran(&[0, 1, 2])), [Violation::MissedEvent]);
    }

    #[test]
    fn a_new_host_may_run_only_the_events_of_its_last_second_and_must_run_later_ones() {
        let start = Instant::now();
        let mut model = Events::default();
        model.add_host(0, false, start);
        model.converge();
        model.send(0);
        model.accept(0, start);
        model.add_host(0, false, start + JOIN_TOLERANCE);
        model.join(1);
        model.send(0);

        assert_eq!(violations(&model, ran(&[1])), []);
        assert_eq!(violations(&model, ran(&[0, 1])), [Violation::OldEvent]);
        assert_eq!(violations(&model, ran(&[])), [Violation::MissedEvent]);
    }

    #[test]
    fn a_settled_event_runs_again_only_after_a_restore_from_before_it() {
        let after_settling = |then: fn(&mut Events)| {
            let mut model = two_events();
            model.settle(&[ran(&[0, 1]), ran(&[0, 1])]);
            then(&mut model);
            violations(&model, ran(&[0, 1, 1]))
        };

        assert_eq!(
            after_settling(|model| model.stop(1, true)),
            [Violation::RepeatedEvent]
        );
        assert_eq!(
            after_settling(|model| model.lose_snapshot(1, Instant::now())),
            [Violation::OldEvent]
        );
        assert_eq!(
            after_settling(|model| model.move_to(1, 1, Instant::now())),
            [Violation::ForeignEvent]
        );
        assert_eq!(after_settling(|model| model.restore_snapshot(1)), []);
        let from_later_backup = |model: &mut Events| {
            model.copy_snapshot(1);
            model.restore_snapshot(1);
        };
        assert_eq!(after_settling(from_later_backup), [Violation::RepeatedEvent]);
    }
}
