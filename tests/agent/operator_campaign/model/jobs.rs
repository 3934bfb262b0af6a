//! How often the handlers with `once` must run an event (docs/handlers.md#handlers-with-once).
//!
//! That depends on the member lists of all hosts at one moment. So the model judges only the events for which it knows
//! enough about those lists, and only until the cluster has settled.

use std::collections::BTreeMap;

use super::super::findings::{Fault, Finding};

/// The script of the jobs, which keeps their record.
pub const SCRIPT: &str = "#!/bin/sh\nread -r event\necho \"$1 $event\" >>jobs\n";

/// The argument of each job. They are chosen so that each of the first five hosts owns one.
pub const JOBS: [usize; 5] = [7, 2, 6, 0, 10];

#[derive(Default)]
pub struct Jobs {
    events: BTreeMap<usize, Promise>,
}

/// What is known of the moment at which an event was sent.
pub enum Promise {
    /// All running hosts agreed on the owners, and all others had left or stay silent. Each job runs exactly once.
    Once,
    /// Hosts were starting. Each of these hosts runs the jobs that it owns in the whole cluster. Others may, too.
    RunsOn(Vec<usize>),
}

impl Jobs {
    pub fn promise(&mut self, event: usize, promise: Promise) {
        self.events.insert(event, promise);
    }

    /// Takes the record of each host. The last event with [`Promise::Once`] shows who owns which job.
    pub fn check(&self, records: &[String]) -> Vec<Finding> {
        let runners = |job: usize, event: usize| -> Vec<usize> {
            let line = format!("{job} {event}");
            let runs = |(host, record): (usize, &String)| {
                vec![host; record.lines().filter(|it| *it == line).count()]
            };
            records.iter().enumerate().flat_map(runs).collect()
        };
        let last = self
            .events
            .iter()
            .rfind(|(_, promise)| matches!(promise, Promise::Once));
        let mut findings = Vec::new();
        for (job, (&event, promise)) in JOBS
            .iter()
            .flat_map(|&job| self.events.iter().map(move |it| (job, it)))
        {
            let hosts = runners(job, event);
            let detail = format!("job {job} has run event {event} on the hosts {hosts:?}");
            let owner = last.and_then(|(&last, _)| runners(job, last).pop());
            findings.extend(match (promise, &hosts[..], owner) {
                (Promise::Once, [], _) => Some(Finding::pending(Fault::MissedJob, 0, detail)),
                (Promise::Once, &[_, again, ..], _) => Some(Finding::new(Fault::RepeatedJob, again, detail)),
                (Promise::RunsOn(sure), _, Some(owner))
                    if sure.contains(&owner) && !hosts.contains(&owner) =>
                {
                    Some(Finding::pending(Fault::MissedJob, owner, detail))
                }
                _ => None,
            });
        }
        findings
    }
}

#[test]
fn a_job_that_runs_twice_or_nowhere_is_found() {
    let mut model = Jobs::default();
    model.promise(0, Promise::RunsOn(vec![0]));
    model.promise(1, Promise::Once);
    // Each of two hosts has run all jobs for these events.
    let faults = |events: [&[usize]; 2]| {
        let runs = |event: &usize| JOBS.map(|job| format!("{job} {event}\n"));
        let records = events.map(|events| events.iter().flat_map(runs).collect());
        model.check(&records).pop().map(|finding| finding.fault)
    };
    assert_eq!(faults([&[0, 1], &[0]]), None);
    assert_eq!(
        faults([&[], &[1]]),
        None,
        "a host that was starting owns the jobs"
    );
    assert_eq!(faults([&[1], &[0]]), Some(Fault::MissedJob));
    assert_eq!(faults([&[0], &[]]), Some(Fault::MissedJob));
    assert_eq!(faults([&[0, 1], &[1]]), Some(Fault::RepeatedJob));
}
