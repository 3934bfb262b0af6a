//! Logs the `once` jobs that this host does not run although peers may rely on it. A catch-up can bring hundreds of them,
//! so each reason gets one line.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;
use tracing::warn;

use super::Handler;
use crate::events::once::Skip;
use fyrd_core::serf::Event;

/// The time for which jobs are collected. It covers the default period of coalescing.
const COLLECTING: Duration = Duration::from_secs(4);

/// The number of jobs that a line names.
const NAMED_MAX: usize = 20;

/// The jobs that have not been logged yet.
#[derive(Debug, Default)]
pub(super) struct SkippedJobs(RefCell<BTreeMap<Skip, Jobs>>);

#[derive(Debug, Default)]
struct Jobs {
    count: usize,
    names: Vec<String>,
}

impl SkippedJobs {
    /// Notes a run that does not start, if it is a job: a run of a handler with `once` for a user event.
    pub fn note(self: &Rc<Self>, reason: Skip, handler: &Handler, event: &Event) {
        let (Some(_), Event::User { name, ltime, .. }) = (handler.spec.rule.once, event) else {
            return;
        };
        let mut skipped = self.0.borrow_mut();
        if skipped.is_empty() {
            let this = Rc::clone(self);
            spawn_local(async move {
                sleep(COLLECTING).await;
                this.log();
            });
        }
        let jobs = skipped.entry(reason).or_default();
        jobs.count += 1;
        if jobs.names.len() < NAMED_MAX {
            let label = &handler.id.label;
            let name = name.escape_debug();
            jobs.names
                .push(format!("'{label}' for event '{name}' (Lamport time {ltime})"));
        }
    }

    pub fn log(&self) {
        for (reason, Jobs { count, names }) in self.0.take() {
            let more = if count > names.len() { ", ..." } else { "" };
            let (what, advice) = explain(reason);
            warn!(target: "agent", "{what}: {count} ({}{more}). {advice}", names.join(", "));
        }
    }
}

/// What has happened, and what the operator can do.
fn explain(reason: Skip) -> (&'static str, &'static str) {
    const CHECK: &str = "If no other host has run them, send the events again";
    match reason {
        Skip::Missed => (
            "Skipping once jobs that were sent while this host was out of the cluster",
            "Another host has run them, unless the members still listed this host as alive",
        ),
        Skip::Isolated => (
            "Skipping once jobs that cannot wait until this host is in contact with its cluster",
            CHECK,
        ),
        Skip::NoQuorum => ("Skipping once jobs that have no quorum", CHECK),
        Skip::Postponed => (
            "Keeping once jobs that could not start before the shutdown",
            "They run when this agent starts again. If it will not, send the events again",
        ),
        Skip::Dropped => (
            "Dropping once jobs that could not start before the shutdown",
            CHECK,
        ),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{Cluster, TestHost, member_event, spec, user_event};
    use crate::events::standby::STANDBY_JOBS_MAX;

    /// Each reason with the number of its jobs, and of those that are named.
    fn skipped(host: &TestHost) -> Vec<(Skip, usize, usize)> {
        let skipped = host.handlers.shared.skipped.0.take().into_iter();
        skipped
            .map(|(reason, jobs)| (reason, jobs.count, jobs.names.len()))
            .collect()
    }

    #[tokio::test(flavor = "local")]
    async fn a_job_without_an_owner_is_counted_by_the_host_that_would_own_it() {
        let job = spec(json!({"command": "true", "once": "majority"}));
        let host = TestHost::start("a", Cluster::MostlyFailed, &[&job]).await;
        host.deliver(&member_event()).await;
        host.deliver(&user_event(1)).await;
        assert_eq!(
            (host.settle().await, skipped(&host)),
            (0, vec![(Skip::NoQuorum, 1, 1)])
        );
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn all_jobs_that_an_isolated_host_drops_are_counted_but_only_some_are_named() {
        let job = spec(json!({"command": "true", "once": "yes"}));
        let host = TestHost::start("a", Cluster::Unreachable, &[&job]).await;
        for ltime in 1..=STANDBY_JOBS_MAX + 30 {
            host.deliver(&user_event(ltime as u64)).await;
        }
        assert_eq!(skipped(&host), [(Skip::Isolated, 30, NAMED_MAX)]);
        assert_eq!(host.stored().len(), STANDBY_JOBS_MAX);
        host.reload(&[]);
        assert_eq!(skipped(&host), [(Skip::Isolated, STANDBY_JOBS_MAX, NAMED_MAX)]);
        assert_eq!(host.stored(), []);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn the_shutdown_names_kept_jobs_but_no_plain_run() {
        let plain = spec(json!({"command": "true"}));
        let job = spec(json!({"command": "true job", "once": "yes"}));
        let host = TestHost::start("a", Cluster::Unreachable, &[&plain, &job]).await;
        assert!(host.handlers.suspend());
        host.deliver(&user_event(1)).await;
        host.handlers.note_kept_jobs();
        assert_eq!(skipped(&host), [(Skip::Postponed, 1, 1)]);
        host.stop().await;
    }
}
