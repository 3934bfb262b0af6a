//! Warns if this agent has joined a cluster that runs another timing profile.
//!
//! Mixed profiles work together, but a `lan` member of a `wan` cluster suspects distant members that are
//! healthy. The agent requests a status report from the first few members that it sees join, directly and
//! once, so the cost does not depend on the size of the cluster. Serf does not report its timing, and causes no
//! warning.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;
use tracing::warn;

use crate::daemon::Agent;
use fyrd_core::serf::Member;
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::ext::Request;
use fyrd_runtime::driver::QueryReply;
use fyrd_runtime::members::probe_timing::ProbeTiming;
use fyrd_runtime::panics::isolate_task;

/// The number of members that are asked for their profile after a start. More than one, because some may run Serf.
const MEMBERS_TO_QUERY: usize = 3;

/// The delay before a member is queried. It only responds once it has learned of this agent through gossip.
const QUERY_DELAY: Duration = Duration::from_secs(3);

/// Compares this agent's timing profile with those of a few members, once after startup.
#[derive(Debug, Default)]
pub(crate) struct ProfileCheck {
    queried_count: usize,
    has_warned: Rc<Cell<bool>>,
}

impl ProfileCheck {
    /// Schedules the comparison for members that have joined. Call this within a `LocalRuntime`.
    pub(crate) fn on_members_joined(&mut self, agent: &Agent, members: &[Arc<Member>]) {
        let others = members.iter().filter(|member| *member.name != agent.0.name);
        for member in others.take(MEMBERS_TO_QUERY - self.queried_count) {
            self.queried_count += 1;
            let agent = agent.clone();
            let name = Arc::clone(&member.name);
            let has_warned = Rc::clone(&self.has_warned);
            spawn_local(isolate_task("a profile comparison", async move {
                sleep(QUERY_DELAY).await;
                if let Some(warning) = compare_with_member(&agent, &name).await
                    && !has_warned.replace(true)
                {
                    warn!(target: "agent", "{warning}");
                }
            }));
        }
    }
}

/// Queries a member, and returns a warning if its probe timing differs from this agent's.
async fn compare_with_member(agent: &Agent, name: &str) -> Option<String> {
    let driver = &agent.0.driver;
    let own = driver.read(|node| ProbeTiming::of(node.profile())).await.ok()?;
    let mut answers = driver.query_member(name, Request::Report.encode()).await.ok()?;
    loop {
        if let QueryReply::Response { payload, .. } = answers.recv().await? {
            return mismatch_warning(name, ProbeTiming::in_report(&payload)?, own);
        }
    }
}

fn mismatch_warning(name: &str, theirs: ProbeTiming, own: ProbeTiming) -> Option<String> {
    (theirs != own).then(|| {
        format!(
            "{name} uses {}, but this agent uses {}. The faster profile may mark healthy members as \
             failed: set the same -profile on all members",
            describe_profile(theirs),
            describe_profile(own)
        )
    })
}

fn describe_profile(timing: ProbeTiming) -> String {
    let has_timing = |name: &&str| Profile::builtin(name).is_some_and(|it| ProbeTiming::of(&it) == timing);
    match ["lan", "wan", "local"].into_iter().find(has_timing) {
        Some(name) => format!("the {name} profile"),
        None => format!(
            "a custom profile (probe_interval {}ms, probe_timeout {}ms)",
            timing.interval_ms, timing.timeout_ms
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_reporting_different_probe_timing_causes_a_warning() {
        let lan = ProbeTiming::of(&Profile::builtin("lan").unwrap());
        let said = |report: &str| mismatch_warning("n2", ProbeTiming::in_report(report.as_bytes())?, lan);
        for report in [
            "version=0.1.0",
            "probe=1000,500",
            "probe=",
            "probe=1,x",
            "probe=1,2,3",
        ] {
            assert_eq!(said(report), None, "{report}");
        }
        let wan = said("version=0.1.0 probe=5000,3000 host=x").unwrap();
        assert!(wan.starts_with("n2 uses the wan profile, but this agent uses the lan profile."));
        let custom = said("probe=2000,700").unwrap();
        assert!(custom.contains("a custom profile (probe_interval 2000ms, probe_timeout 700ms)"));
    }
}
