//! How often the handlers with `once` must run an event (docs/handlers.md#handlers-with-once).
//!
//! That depends on the member lists of all hosts at one moment. So the model judges only the events for which it knows
//! enough about those lists, and only until the cluster has settled.

use std::collections::BTreeMap;

use super::super::findings::{Finding, Violation};

/// The script of the jobs, which logs each run to the file `jobs`.
pub const SCRIPT: &str = "#!/bin/sh\nread -r event\necho \"$1 $event\" >>jobs\n";

/// The argument of each job. They are chosen so that each of the first five hosts owns one.
pub const JOBS: [usize; 5] = [7, 2, 6, 0, 10];

#[derive(Default)]
pub struct Jobs {
    events: BTreeMap<usize, Guarantee>,
}

/// What is guaranteed for an event's jobs, given the state of the cluster when it was sent.
pub enum Guarantee {
    /// All running hosts agreed on the owners, and all others had left or stay silent. Each job runs exactly once.
    Once,
    /// Hosts were starting. Each of these hosts runs the jobs that it owns in the whole cluster. Others may, too.
    RunsOn(Vec<usize>),
}

impl Jobs {
    pub fn add_guarantee(&mut self, event: usize, guarantee: Guarantee) {
        self.events.insert(event, guarantee);
    }

    /// Checks the job logs of all hosts. The last event with [`Guarantee::Once`] shows who owns which job.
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
            .rfind(|(_, guarantee)| matches!(guarantee, Guarantee::Once));

        let mut findings = Vec::new();
        for (job, (&event, guarantee)) in JOBS
            .iter()
            .flat_map(|&job| self.events.iter().map(move |it| (job, it)))
        {
            let hosts = runners(job, event);
            let detail = format!("job {job} has run event {event} on the hosts {hosts:?}");
            let owner = last.and_then(|(&last, _)| runners(job, last).pop());
            findings.extend(match (guarantee, &hosts[..], owner) {
                (Guarantee::Once, [], _) => Some(Finding::pending(Violation::MissedJob, 0, detail)),
                (Guarantee::Once, &[_, again, ..], _) => {
                    Some(Finding::new(Violation::RepeatedJob, again, detail))
                }
                (Guarantee::RunsOn(sure), _, Some(owner))
                    if sure.contains(&owner) && !hosts.contains(&owner) =>
                {
                    Some(Finding::pending(Violation::MissedJob, owner, detail))
                }
                _ => None,
            });
        }
        findings
    }
}

#[test]
fn the_model_detects_a_repeated_or_missed_job() {
    let mut model = Jobs::default();
    model.add_guarantee(0, Guarantee::RunsOn(vec![0]));
    model.add_guarantee(1, Guarantee::Once);
    // Each of two hosts has run all jobs for these events.
    let faults = |events: [&[usize]; 2]| {
        let runs = |event: &usize| JOBS.map(|job| format!("{job} {event}\n"));
        let records = events.map(|events| events.iter().flat_map(runs).collect());
        model.check(&records).pop().map(|finding| finding.violation)
    };

    assert_eq!(faults([&[0, 1], &[0]]), None);
    assert_eq!(
        faults([&[], &[1]]),
        None,
        "a host that was starting owns the jobs"
    );
    assert_eq!(faults([&[1], &[0]]), Some(Violation::MissedJob));
    assert_eq!(faults([&[0], &[]]), Some(Violation::MissedJob));
    assert_eq!(faults([&[0, 1], &[1]]), Some(Violation::RepeatedJob));
}
