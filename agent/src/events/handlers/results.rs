//! Records the result of each run for a user event in the [`Ledger`], and finds the `required` handlers that keep the host
//! out of service (docs/handlers.md#required-handlers).
//!
//! A result must be recorded before its run is changed in the snapshot, so that one commit stores both.
//!
//! See [`crate::events`] for the terms *run* and *once job*.

use std::rc::Rc;
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::{Handler, Handlers, Shared};
use crate::events::spec::HandlerSpec;
use crate::results::Ledger;
use crate::scripts::script::{self, Failure};
use fyrd_core::node::Node;
use fyrd_core::serf::Event;
use fyrd_runtime::snapshot::{Outcome, RunResult};

/// The number of bytes that are kept of a failed script's last line.
const OUTPUT_BYTES_MAX: usize = 200;

/// The outcomes of a run that has not started. A once job can still become this host's.
pub(super) const UNSTARTED: &[Outcome] = &[Outcome::Queued, Outcome::OtherOwner];

/// The outcomes that a restart gives to unfinished runs.
const LOST_IN_RESTART: &[Outcome] = &[Outcome::Dropped, Outcome::Interrupted];

impl Handlers {
    /// The results of the recent user events.
    pub(crate) fn ledger(&self) -> &Rc<Ledger> {
        &self.shared.ledger
    }

    /// The entries of the tag `unready` for the required handlers that have not yet succeeded for a missed event.
    pub(crate) fn unready_entries(&self) -> Vec<String> {
        let tags = self.shared.tags.borrow();
        let active = self.active.borrow();
        let holding = active.iter().filter(|handler| {
            let is_selected = |name: &str| {
                let mut filters = handler.spec.filters.iter();
                filters.any(|filter| filter.matches_user_event(name))
            };
            handler.spec.is_required_at(&tags) && self.shared.ledger.is_held_by(&handler.id, is_selected)
        });
        holding.map(|handler| handler.spec.unready_entry()).collect()
    }

    /// Records the handlers whose filters match an event. `is_own` is false for a once job of another host.
    pub(super) fn record_matches(&self, event: &Event, is_own: impl Fn(&Rc<Handler>) -> bool) {
        if !matches!(event, Event::User { .. }) {
            return;
        }
        let tags = self.shared.tags.borrow();
        let mut runs = Vec::new();
        for handler in &*self.active.borrow() {
            let HandlerSpec {
                filters, conditions, ..
            } = &handler.spec;
            let outcome = if !conditions.applies_at(&tags) {
                Outcome::Excluded
            } else if is_own(handler) {
                Outcome::Queued
            } else {
                Outcome::OtherOwner
            };
            let matching = filters.iter().filter(|filter| filter.matches(event));
            runs.extend(matching.map(|_| handler.result(outcome, "")));
        }
        self.shared.ledger.begin(event, runs);
    }

    /// True if a required handler matches the event, and the host was away when that was sent.
    pub(super) async fn is_missed_and_required(&self, event: &Event) -> bool {
        let &Event::User { ltime, .. } = event else {
            return false;
        };
        let is_required = |handler: &Rc<Handler>| {
            handler.spec.conditions.is_required
                && handler.spec.filters.iter().any(|filter| filter.matches(event))
        };
        if !self.active.borrow().iter().any(is_required) {
            return false;
        }
        let is_missed = move |node: &Node| ltime < node.missed_before().max(node.fetched_before());
        self.shared.node.read(is_missed).await.unwrap_or(false)
    }
}

impl Handler {
    /// Changes the outcome of a run that has one of the outcomes in `from`.
    pub(super) fn record_outcome(
        &self,
        shared: &Shared,
        event: &Event,
        from: &[Outcome],
        outcome: Outcome,
        reason: &str,
    ) {
        self.record_result(shared, event, from, self.result(outcome, reason));
    }

    /// Records the result of a script that has exited.
    pub(super) fn record_exit(
        &self,
        shared: &Shared,
        event: &Event,
        exit: &script::Outcome,
        duration: Duration,
    ) {
        let mut result = match &exit.result {
            Ok(()) => self.result(Outcome::Ok, ""),
            Err(failure) => RunResult {
                output: last_line(&exit.output),
                ..self.result(outcome_of(failure), &failure.to_string())
            },
        };
        result.millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        self.record_result(shared, event, &[Outcome::Running], result);
    }

    /// Records that a run from before the restart goes on. `stored_label` is the handler's label at that time.
    pub(super) fn record_resumed(
        &self,
        shared: &Shared,
        event: &Event,
        stored_label: &str,
        outcome: Outcome,
    ) {
        shared
            .ledger
            .update(event, stored_label, LOST_IN_RESTART, self.result(outcome, ""));
    }

    /// Keeps the host out of service until this run has succeeded, if the handler is required.
    pub(super) fn hold_if_required(&self, shared: &Shared, event: &Event) {
        if self.spec.conditions.is_required {
            shared.ledger.hold(event, &self.id);
        }
    }

    fn record_result(&self, shared: &Shared, event: &Event, from: &[Outcome], result: RunResult) {
        if matches!(result.outcome, Outcome::Ok | Outcome::OtherOwner) {
            shared.ledger.release(event, &self.id);
        }
        shared.ledger.update(event, &self.id.label, from, result);
    }

    fn job_key(&self) -> u32 {
        if self.spec.conditions.once.is_none() {
            return 0;
        }
        let digest = Sha256::digest(self.spec.name.as_bytes());
        digest.first_chunk().copied().map_or(0, u32::from_be_bytes)
    }

    fn result(&self, outcome: Outcome, reason: &str) -> RunResult {
        RunResult {
            handler: self.id.label.clone(),
            job: self.job_key(),
            outcome,
            reason: reason.to_owned(),
            ..RunResult::default()
        }
    }
}

fn outcome_of(failure: &Failure) -> Outcome {
    match failure {
        Failure::TimedOut(_) | Failure::Unkillable(_) => Outcome::TimedOut,
        _ => Outcome::Failed,
    }
}

/// The start of the last line that is not blank. A progress bar ends its lines with a carriage return alone.
fn last_line(output: &[u8]) -> String {
    let text = script::decode_output(output);
    let line = text
        .trim_end()
        .rsplit(['\n', '\r'])
        .next()
        .unwrap_or_default()
        .trim_start();
    line[..line.floor_char_boundary(OUTPUT_BYTES_MAX)].to_owned()
}

#[cfg(all(test, unix))]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{ClusterState, TestHost, handler_spec, user_event};
    use fyrd_core::serf::EventId;

    fn event(number: u32) -> Arc<Event> {
        let mut event = Event::clone(&user_event(number.into()));
        if let Event::User { origin, .. } = &mut event {
            origin.id = EventId(number);
        }
        Arc::new(event)
    }

    fn outcomes(host: &TestHost, number: u32) -> Vec<Outcome> {
        let result = host.handlers.ledger().get(EventId(number)).unwrap();
        result.runs.iter().map(|run| run.outcome).collect()
    }

    #[tokio::test(flavor = "local")]
    async fn each_handler_has_its_own_outcome() {
        let specs = [
            json!({"command": "true"}),
            json!({"command": "echo first; printf '%300s\\n\\n' x | tr ' ' y; exit 3"}),
            json!({"command": "sleep 30", "timeout": "10ms"}),
            json!({"command": "false", "at": "role=web"}),
            json!({"command": "false", "on": "user:other"}),
        ];
        let specs = specs.map(handler_spec);
        let host = TestHost::start("a", ClusterState::Single, &specs.each_ref()).await;

        host.deliver(&event(1)).await;
        let superseded = host.handlers.reserve_runs(&event(2)).await;
        host.handlers.cancel_reserved_runs(superseded);
        host.settle().await;

        use Outcome::*;
        assert_eq!(outcomes(&host, 1), [Ok, Failed, TimedOut, Excluded]);
        assert_eq!(outcomes(&host, 2), [Coalesced, Coalesced, Coalesced, Excluded]);
        let failed = &host.handlers.ledger().get(EventId(1)).unwrap().runs[1];
        assert_eq!(
            (&*failed.reason, &failed.output),
            ("exit status 3", &"y".repeat(200))
        );
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn a_once_job_is_ok_on_its_owner_and_dropped_there_without_a_quorum() {
        let job = handler_spec(json!({"command": "true", "once": "majority"}));
        let a = TestHost::start("a", ClusterState::Single, &[&job]).await;
        let b = TestHost::start("b", ClusterState::Single, &[&job]).await;
        let alone = TestHost::start("c", ClusterState::MostlyFailed, &[&job]).await;
        a.node.join(&b.node).await;
        for host in [&a, &b, &alone] {
            host.deliver(&event(1)).await;
            host.settle().await;
        }

        let mut both = [outcomes(&a, 1), outcomes(&b, 1)].concat();
        both.sort();
        assert_eq!(both, [Outcome::OtherOwner, Outcome::Ok]);
        assert_eq!(outcomes(&alone, 1), [Outcome::Dropped]);
        tokio::join!(a.stop(), b.stop(), alone.stop());
    }
}
