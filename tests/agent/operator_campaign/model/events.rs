//! Which events each handler must run, may run, and must not run (docs/events.md#event-delivery,
//! docs/events.md#event-order, docs/handlers.md#handlers-and-restarts).
//!
//! An event is open until the cluster settles. Then each count of its runs is final, and only a restored snapshot
//! allows another run.

use std::collections::BTreeMap;

use super::super::findings::{Fault, Finding};
use super::runs::{Handler, Run};

/// What a host shows.
#[derive(Default)]
pub struct Evidence {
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
    /// The sender's snapshot has it.
    is_flushed: bool,
    /// The sender may have lost it before any other host got it.
    is_in_doubt: bool,
}

#[derive(Default)]
struct Host {
    cluster: usize,
    is_serf: bool,
    /// It has joined its cluster, and has kept its state since.
    has_joined: bool,
    /// A handler without a duty for an event must not run it.
    duties: BTreeMap<(usize, Handler), Duty>,
    /// The first event that was not settled when it last came to a cluster without a past there.
    first_event: usize,
    /// The first event that its backup may lack.
    backup: usize,
}

/// What one handler of one host has to do with one event.
#[derive(Clone, Copy, Default)]
struct Duty {
    is_owed: bool,
    allowed_runs: usize,
    /// The snapshot has the start of the run.
    is_flushed: bool,
    /// The host has crashed or lost its snapshot, and may have forgotten the run.
    may_be_forgotten: bool,
    /// The host does not pass the event on, because it has got a key that it never had.
    is_withheld: bool,
    has_met_stop: bool,
}

const HANDLERS: [Handler; 2] = [Handler::Deploy, Handler::Audit];

/// What the operator does.
impl Events {
    pub fn add_host(&mut self, cluster: usize, is_serf: bool) {
        self.hosts.push(Host {
            cluster,
            is_serf,
            ..Host::default()
        });
        self.lose_snapshot(self.hosts.len() - 1);
    }

    /// Whether this host's clock is sure to be ahead of all settled events. If not, others may skip what it sends.
    pub fn may_send(&self, host: usize) -> bool {
        self.hosts[host].has_joined
    }

    /// Returns the number of the event.
    pub fn send(&mut self, sender: usize) -> usize {
        let (number, cluster) = (self.events.len(), self.hosts[sender].cluster);
        self.events.push(Event {
            cluster,
            sender,
            is_open: true,
            is_flushed: false,
            is_in_doubt: false,
        });
        for host in self.hosts.iter_mut().filter(|host| host.cluster == cluster) {
            let duty = Duty {
                is_owed: host.has_joined,
                allowed_runs: 1,
                ..Duty::default()
            };
            host.duties
                .extend(HANDLERS.map(|handler| ((number, handler), duty)));
        }
        number
    }

    /// The host's snapshot has the events that it has sent, and these runs.
    pub fn flush(&mut self, host: usize, runs: &[Run]) {
        self.sent_by(host).for_each(|event| event.is_flushed = true);
        for run in runs {
            if let Some(duty) = self.hosts[host].duties.get_mut(&(run.event, run.handler)) {
                duty.is_flushed = true;
            }
        }
    }

    pub fn stop(&mut self, host: usize, is_crash: bool) {
        if self.hosts[host].is_serf {
            return self.forget(host);
        }
        self.sent_by(host)
            .for_each(|event| event.is_in_doubt |= is_crash && !event.is_flushed);
        for (_, duty) in self.open_duties(host) {
            duty.has_met_stop = true;
            if is_crash && !duty.is_flushed {
                duty.allowed_runs += 1;
                duty.may_be_forgotten = true;
            }
        }
    }

    /// The queued runs of the old handler may be dropped, and the new one gets no old events.
    pub fn replace_audit(&mut self, host: usize) {
        for (handler, duty) in self.open_duties(host) {
            duty.is_owed &= handler != Handler::Audit;
        }
    }

    /// The host gets a key by hand. It still catches up, but need not pass on what only it has.
    pub fn replace_key(&mut self, host: usize) {
        self.sent_by(host).for_each(|event| event.is_in_doubt = true);
        self.open_duties(host)
            .for_each(|(_, duty)| duty.is_withheld = true);
    }

    pub fn lose_snapshot(&mut self, host: usize) {
        self.forget(host);
        self.hosts[host].first_event = self.settled();
        self.allow_again(host, |_, event, _| event.is_open);
    }

    pub fn move_to(&mut self, host: usize, cluster: usize) {
        self.hosts[host].cluster = cluster;
        self.lose_snapshot(host);
    }

    pub fn copy_snapshot(&mut self, host: usize) {
        self.hosts[host].backup = self.settled();
    }

    /// The host may catch up from the time of its backup.
    pub fn restore_snapshot(&mut self, host: usize) {
        self.forget(host);
        self.allow_again(host, |number, event, host| event.is_open || number >= host.backup);
    }

    /// All hosts list each other, so each is owed the events from now on.
    pub fn converge(&mut self) {
        self.hosts.iter_mut().for_each(|host| host.has_joined = true);
    }

    /// Makes the counts final. An event that may be lost stays open, because it may also still arrive.
    pub fn settle(&mut self, evidence: &[Evidence]) {
        for number in 0..self.events.len() {
            if self.events[number].is_open && !self.has_survived(number, evidence) {
                continue;
            }
            self.events[number].is_open = false;
            for (host, shown) in self.hosts.iter_mut().zip(evidence) {
                for handler in HANDLERS {
                    let allowed_runs = shown.runs_of(number, handler).count();
                    host.duties.insert(
                        (number, handler),
                        Duty {
                            allowed_runs,
                            ..Duty::default()
                        },
                    );
                }
            }
        }
    }

    /// The number after the last settled event.
    fn settled(&self) -> usize {
        self.events
            .iter()
            .rposition(|event| !event.is_open)
            .map_or(0, |last| last + 1)
    }

    /// The host is owed nothing until it has joined again, and may have lost what it had.
    fn forget(&mut self, host: usize) {
        self.hosts[host].has_joined = false;
        self.sent_by(host).for_each(|event| event.is_in_doubt = true);
        for (_, duty) in self.open_duties(host) {
            (duty.is_owed, duty.may_be_forgotten) = (false, true);
        }
    }

    fn allow_again(&mut self, host: usize, applies: impl Fn(usize, &Event, &Host) -> bool) {
        let host = &mut self.hosts[host];
        for (number, event) in self.events.iter().enumerate() {
            if event.cluster == host.cluster && applies(number, event, host) {
                for handler in HANDLERS {
                    host.duties.entry((number, handler)).or_default().allowed_runs += 1;
                }
            }
        }
    }

    fn sent_by(&mut self, host: usize) -> impl Iterator<Item = &mut Event> {
        self.events
            .iter_mut()
            .filter(move |event| event.is_open && event.sender == host)
    }

    fn open_duties(&mut self, host: usize) -> impl Iterator<Item = (Handler, &mut Duty)> {
        let events = &self.events;
        let duties = self.hosts[host].duties.iter_mut();
        duties.filter_map(|(&(number, handler), duty)| events[number].is_open.then_some((handler, duty)))
    }
}

/// The invariants.
impl Events {
    /// Takes the evidence of each host.
    pub fn check(&self, evidence: &[Evidence]) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (host, state) in self.hosts.iter().enumerate() {
            findings.extend(self.missed(host, evidence));
            if !state.is_serf {
                findings.extend(self.unwanted(host, &evidence[host]));
                findings.extend(self.interrupted(host, &evidence[host]));
                findings.extend(self.disordered(host, evidence));
            }
        }
        findings
    }

    /// Whether some host is sure to have the event, and to pass it on.
    fn has_survived(&self, number: usize, evidence: &[Evidence]) -> bool {
        let event = &self.events[number];
        let is_witness = |(host, shown): (&Host, &Evidence)| {
            let duty = host.duties.get(&(number, Handler::Deploy));
            duty.is_some_and(|duty| duty.is_owed && !duty.may_be_forgotten && !duty.is_withheld)
                && shown.runs_of(number, Handler::Deploy).next().is_some()
        };
        !event.is_in_doubt || self.hosts.iter().zip(evidence).any(is_witness)
    }

    fn missed(&self, host: usize, evidence: &[Evidence]) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (&(number, handler), duty) in &self.hosts[host].duties {
            let has_run = evidence[host].runs_of(number, handler).next().is_some();
            if !duty.is_owed || has_run || !self.has_survived(number, evidence) {
                continue;
            }
            // A crash between the record of a run and the start of its script.
            let is_reported = ltime(number, evidence).is_some_and(|ltime| {
                evidence[host]
                    .log
                    .contains(&format!("was running for event 'deploy' (Lamport time {ltime})"))
            });
            if is_reported && duty.may_be_forgotten {
                continue;
            }
            findings.push(Finding::pending(
                Fault::MissedEvent,
                host,
                format!("{handler:?} has not run event {number}"),
            ));
        }
        findings
    }

    fn unwanted(&self, host: usize, shown: &Evidence) -> Vec<Finding> {
        let state = &self.hosts[host];
        let mut findings = Vec::new();
        for (number, event) in self.events.iter().enumerate() {
            for handler in HANDLERS {
                let runs = shown.runs_of(number, handler).count();
                let allowed = state
                    .duties
                    .get(&(number, handler))
                    .map_or(0, |duty| duty.allowed_runs);
                let fault = if runs <= allowed {
                    continue;
                } else if event.cluster != state.cluster {
                    Fault::ForeignEvent
                } else if number < state.first_event {
                    Fault::OldEvent
                } else {
                    Fault::RepeatedEvent
                };
                let detail =
                    format!("{handler:?} ran event {number} {runs} times, at most {allowed} allowed");
                findings.push(Finding::new(fault, host, detail));
            }
        }
        findings
    }

    fn interrupted(&self, host: usize, shown: &Evidence) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (run, duty) in self.open_runs(host, shown) {
            let name = format!("{:?} of event {}", run.handler, run.event);
            if run.is_in_failed_start && run.handler == Handler::Deploy {
                let detail = format!("{name} began in a start that failed");
                findings.push(Finding::new(Fault::RunInFailedStart, host, detail));
            } else if run.ended.is_none() {
                let fault = if duty.has_met_stop {
                    Fault::KilledScript
                } else {
                    Fault::MissedEvent
                };
                findings.push(Finding::pending(fault, host, format!("{name} has not finished")));
            }
        }
        findings
    }

    fn disordered(&self, host: usize, evidence: &[Evidence]) -> Vec<Finding> {
        let runs = self.open_runs(host, &evidence[host]);
        let has_given_up_on_gap = evidence[host].log.contains("no member supplied it in time");
        let mut findings = Vec::new();
        for (index, (first, duty)) in runs.iter().enumerate() {
            let same_queue = |run: &Run| (run.handler, run.version) == (first.handler, first.version);
            for (second, second_duty) in runs[index + 1..].iter().filter(|(run, _)| same_queue(run)) {
                let is_repeat = evidence[host]
                    .runs_of(second.event, second.handler)
                    .any(|run| run.began < second.began);
                let overlaps =
                    first.ended.is_some_and(|ended| ended > second.began) && !duty.may_be_forgotten;
                let is_late = second_duty.is_owed
                    && !is_repeat
                    && !has_given_up_on_gap
                    && self.must_precede(second, first, evidence);
                let (fault, how) = match (overlaps, is_late) {
                    (true, _) => (Fault::OverlappingRuns, "during"),
                    (_, true) => (Fault::WrongOrder, "after"),
                    _ => continue,
                };
                let detail = format!(
                    "{:?} ran event {} {how} event {}",
                    first.handler, second.event, first.event
                );
                findings.push(Finding::new(fault, host, detail));
            }
        }
        findings
    }

    /// One sender's events are ordered, unless another event has the Lamport time of the earlier one and hides its gap.
    fn must_precede(&self, earlier: &Run, later: &Run, evidence: &[Evidence]) -> bool {
        let event = &self.events[earlier.event];
        let hides_gap = |run: &Run| run.ltime == earlier.ltime && run.event != earlier.event;
        event.sender == self.events[later.event].sender
            && !event.is_in_doubt
            && earlier.ltime < later.ltime
            && !evidence.iter().flat_map(|shown| &shown.runs).any(hides_gap)
    }

    fn open_runs<'a>(&self, host: usize, shown: &'a Evidence) -> Vec<(&'a Run, Duty)> {
        let runs = shown.runs.iter().filter(|run| self.events[run.event].is_open);
        runs.filter_map(|run| Some((run, *self.hosts[host].duties.get(&(run.event, run.handler))?)))
            .collect()
    }
}

impl Evidence {
    fn runs_of(&self, event: usize, handler: Handler) -> impl Iterator<Item = &Run> {
        self.runs
            .iter()
            .filter(move |run| (run.event, run.handler) == (event, handler))
    }
}

fn ltime(event: usize, evidence: &[Evidence]) -> Option<u64> {
    let mut runs = evidence.iter().flat_map(|shown| &shown.runs);
    runs.find(|run| run.event == event).map(|run| run.ltime)
}

#[cfg(test)]
mod tests {
    use super::super::runs::parse;
    use super::*;

    /// Two hosts, the first of which has sent the events 0 and 1.
    fn two_events() -> Events {
        let mut model = Events::default();
        (0..2).for_each(|_| model.add_host(0, false));
        model.converge();
        (0..2).for_each(|_| _ = model.send(0));
        model
    }

    /// Both handlers have run these events, one after the other.
    fn ran(events: &[usize]) -> Evidence {
        let run = |event: &usize| {
            ["deploy", "audit"].map(|name| format!("begin 1 {name} 0 {event} {} normal\nend 1\n", event + 1))
        };
        Evidence {
            runs: parse(&events.iter().flat_map(run).collect::<String>()),
            log: String::new(),
        }
    }

    /// The faults if the first host has run both events, and the second shows this.
    fn faults(model: &Events, second: Evidence) -> Vec<Fault> {
        let findings = model.check(&[ran(&[0, 1]), second]);
        let mut faults: Vec<Fault> = findings.iter().map(|finding| finding.fault).collect();
        faults.dedup();
        faults
    }

    #[test]
    fn a_missed_repeated_late_or_overlapping_run_is_found() {
        let model = two_events();
        assert_eq!(faults(&model, ran(&[0, 1])), []);
        assert_eq!(faults(&model, ran(&[1])), [Fault::MissedEvent]);
        assert_eq!(faults(&model, ran(&[0, 1, 0])), [Fault::RepeatedEvent]);
        assert_eq!(faults(&model, ran(&[1, 0])), [Fault::WrongOrder]);
        let mut overlapping = ran(&[0, 1]);
        overlapping.runs[0].ended = Some(99);
        assert_eq!(faults(&model, overlapping), [Fault::OverlappingRuns]);
    }

    #[test]
    fn a_crash_excuses_one_repeat_of_a_run_that_was_not_flushed() {
        let mut model = two_events();
        model.flush(1, &ran(&[0]).runs);
        model.stop(1, true);
        assert_eq!(faults(&model, ran(&[0, 1, 1])), []);
        assert_eq!(faults(&model, ran(&[0, 1, 1, 1])), [Fault::RepeatedEvent]);
        assert_eq!(faults(&model, ran(&[0, 0, 1])), [Fault::RepeatedEvent]);
        assert_eq!(faults(&model, ran(&[0])), [Fault::MissedEvent]);
    }

    #[test]
    fn an_event_of_a_crashed_sender_is_owed_only_if_a_host_has_kept_it() {
        let mut model = two_events();
        model.flush(0, &[]);
        model.send(0);
        model.stop(0, true);
        assert_eq!(faults(&model, ran(&[0, 1])), []);
        assert_eq!(faults(&model, ran(&[0, 1, 2])), [Fault::MissedEvent]);
    }

    #[test]
    fn a_settled_event_runs_again_only_after_a_restore_from_before_it() {
        let settled = |then: fn(&mut Events)| {
            let mut model = two_events();
            model.settle(&[ran(&[0, 1]), ran(&[0, 1])]);
            then(&mut model);
            faults(&model, ran(&[0, 1, 1]))
        };
        assert_eq!(settled(|model| model.stop(1, true)), [Fault::RepeatedEvent]);
        assert_eq!(settled(|model| model.lose_snapshot(1)), [Fault::OldEvent]);
        assert_eq!(settled(|model| model.move_to(1, 1)), [Fault::ForeignEvent]);
        assert_eq!(settled(|model| model.restore_snapshot(1)), []);
        let from_later_backup = |model: &mut Events| {
            model.copy_snapshot(1);
            model.restore_snapshot(1);
        };
        assert_eq!(settled(from_later_backup), [Fault::RepeatedEvent]);
    }
}
