//! Removes runs from the snapshot. Each removal states its reason, so that no run is lost without a log line
//! (docs/handlers.md#dropped-runs).
//!
//! See [`crate::events`] for the terms *run*, *stored run* and *once job*.

use std::rc::Rc;

use super::results::UNSTARTED;
use super::skipped::SkipReason;
use super::{Handler, Shared, increment};
use fyrd_core::serf::Event;
use fyrd_runtime::snapshot::{HandlerId, Outcome, RunId};

/// The reason why a run is removed.
#[derive(Clone, Copy)]
pub(super) enum Removal<'a> {
    /// Its script has run, with whatever result.
    Finished,
    /// It is a once job that this host is not expected to run.
    NotOwned,
    /// Another run takes its place: one for a newer event, or one of the reloaded handler.
    Superseded,
    /// It is an event from before the restart that matches no handler.
    Unmatched,
    /// It is lost, because this handler's queue is full.
    QueueFull(&'a Rc<Handler>),
    /// It is lost, because the agent has restarted without this handler.
    Unconfigured(&'a HandlerId),
    /// It is lost for another reason.
    Lost(&'a Handler, &'a Event, SkipReason),
}

impl Shared {
    /// Removes a run from the snapshot. A loss is counted and logged even if the run was not stored.
    pub(super) fn remove_stored_run(&self, id: Option<RunId>, reason: Removal<'_>) {
        match reason {
            Removal::Finished | Removal::NotOwned | Removal::Superseded | Removal::Unmatched => {}
            Removal::QueueFull(handler) => handler.record_full_queue(),
            Removal::Unconfigured(handler) => self.skipped_jobs.record_unconfigured(&handler.label),
            Removal::Lost(handler, event, reason) => {
                increment(&handler.dropped);
                self.skipped_jobs.record(reason, handler, event);
                handler.record_outcome(self, event, UNSTARTED, Outcome::Dropped, reason.as_str());
            }
        }

        if let Some(id) = id {
            self.edit_stored_runs(|edit| edit.remove(id));
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::time::{Duration, Instant};

    use serde_json::json;

    use super::*;
    use crate::events::handlers::queue::Job;
    use crate::events::handlers::test_host::{
        ClusterState, TestHost, handler_spec, member_event, query, user_event,
    };
    use crate::events::handlers::{Handlers, Order};
    use crate::events::spec::HandlerSpec;
    use crate::logged::LogCounter;

    #[tokio::test(flavor = "local")]
    async fn runs_of_a_missing_file_are_counted_and_share_one_log_line() {
        let missing = HandlerSpec {
            file: Some("/no/such/file".into()),
            ..handler_spec(json!({"command": "true"}))
        };
        let host = TestHost::start("a", ClusterState::Single, &[&missing]).await;
        let lines = LogCounter::with("whose handler file is missing or cannot run: 3 (");

        let grace_start = Instant::now().checked_sub(Duration::from_secs(10));
        host.handlers.active.borrow()[0]
            .file_missing_since
            .set(grace_start);
        for event in [user_event(1), member_event(), query()] {
            host.deliver(&event).await;
        }
        assert_eq!((host.settle().await, host.stored_stages()), (0, vec![]));
        host.handlers.close().await;

        assert_eq!(host.handlers.statistics()[&missing.text].dropped, 3);
        assert_eq!(lines.count(), 1);
        host.stop().await;
    }

    /// This holds without a snapshot too.
    #[tokio::test(flavor = "local")]
    async fn coalesced_run_is_lost_if_its_handler_is_removed_but_not_if_it_is_changed() {
        let host = TestHost::start("a", ClusterState::Single, &[]).await;
        for (new, warnings) in [
            (json!({"command": "true", "timeout": "1m"}), 0),
            (json!({"command": "true other"}), 1),
        ] {
            let lines = LogCounter::with("was removed or no longer matches: 1 (");
            let handlers = Handlers::new(host.node.handle.clone(), "a".into(), Default::default());
            let reload =
                |spec| handlers.replace_configured(vec![handler_spec(spec)], Order::Sequential, None);
            let event = user_event(1);

            reload(json!({"command": "true"}));
            let reserved = handlers.reserve_runs(&event).await;
            reload(new);
            handlers.handle(&event, reserved).await;
            handlers.close().await;

            assert_eq!(lines.count(), warnings);
        }
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn shutdown_logs_the_unstored_runs_even_of_a_removed_handler() {
        let host = TestHost::start("a", ClusterState::Single, &[]).await;
        host.reload(&[&handler_spec(json!({"command": host.slow_command()}))]);
        let lines = LogCounter::with("runs that could not start before the shutdown: 1 (");
        for event in [user_event(1), user_event(2), member_event()] {
            host.deliver(&event).await;
        }
        host.wait_for_slow_command().await;

        host.reload(&[]);
        host.handlers.close().await;

        assert_eq!(lines.count(), 1);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn finished_and_superseded_runs_and_those_of_other_hosts_are_not_dropped() {
        let job = handler_spec(json!({"command": "true", "once": "yes"}));
        let a = TestHost::start("a", ClusterState::Single, &[&job]).await;
        let b = TestHost::start("b", ClusterState::Single, &[&job]).await;
        a.node.join(&b.node).await;

        for host in [&a, &b] {
            let handlers = &host.handlers;
            handlers.cancel_reserved_runs(handlers.reserve_runs(&user_event(1)).await);
            for event in [user_event(2), member_event(), query()] {
                host.deliver(&event).await;
            }
            let missed = Job::new(Rc::clone(&handlers.active.borrow()[0]), user_event(3), None);
            missed.skip(&handlers.shared, SkipReason::SentWhileAbsent);

            host.settle().await;
            assert_eq!(handlers.statistics()[&job.text].dropped, 0);
            missed.skip(&handlers.shared, SkipReason::NoQuorum);
        }
        let dropped = |host: &TestHost| host.handlers.statistics()[&job.text].dropped;
        assert_eq!(dropped(&a) + dropped(&b), 1, "only the owner loses a job");
        tokio::join!(a.stop(), b.stop());
    }
}
