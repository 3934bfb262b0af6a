//! Processes the node's events. Member events and some user events are coalesced. All events are logged, and
//! passed to the handlers and to the subscribers of streams.
//!
//! The runs for user events and departures are *reserved* before coalescing, so that they can survive a restart.
//!
//! See [`crate::events`] for the terms *run*, *job* and *departure*.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval};
use tracing::info;

use super::Agent;
use super::status::profile_check::ProfileCheck;
use super::status::service_log::OutOfServiceLog;
use crate::events::coalesce::MemberCoalescer;
use crate::events::filter;
use crate::events::handlers::{Readiness, ReservedDepartures, ReservedRuns, is_departure};
use crate::events::hub::Subscription;
use crate::events::user_coalesce::UserCoalescer;
use fyrd_core::bounds;
use fyrd_core::serf::{Event, INTERNAL_PREFIX, MemberEventKind};
use fyrd_core::swim::profile::SerfProfile;
use fyrd_core::time::Time;
use fyrd_core::wire::RING_EVENTS_MAX;
use fyrd_runtime::host_keys;
use fyrd_runtime::members::list_trust::User;
use fyrd_runtime::panics::isolate_task;
use fyrd_runtime::snapshot::{Run, RunId};

/// The capacity of the loop's event queue. The loop cannot run during a push/pull, so the queue holds all
/// events that one push/pull can cause: a join of every member, and a full buffer of user events.
pub const EVENT_QUEUE_CAPACITY: usize = bounds::MAX_MEMBERS + RING_EVENTS_MAX;

/// How often a starting agent checks whether it can resume the handler runs from before the restart.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often an agent with deferred runs of `once` handlers checks whether it can trust its member list
/// again.
const DEFERRED_JOB_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The time at which all coalesced events are due.
const END_OF_TIME: Time = Time::from_nanos(u64::MAX);

/// Receives the node's events, coalesces them, and dispatches them to handlers and subscribers.
pub struct EventLoop {
    start: Instant,
    member_coalescer: MemberCoalescer,
    reserved_departures: ReservedDepartures,
    user_coalescer: UserCoalescer<ReservedRuns>,
    /// The unfinished handler runs from before the restart, until they are queued again.
    stored_runs: Vec<(RunId, Arc<Run>)>,
    profile_check: ProfileCheck,
    out_of_service_log: OutOfServiceLog,
    agent: Agent,
}

impl EventLoop {
    /// Creates a loop that has no events yet. Call this before the driver runs.
    pub fn new(profile: &SerfProfile, agent: Agent) -> EventLoop {
        let snapshot = agent.0.snapshot.as_ref();
        EventLoop {
            stored_runs: snapshot.map_or_default(|watch| agent.0.handlers.attach_snapshot(watch)),
            start: Instant::now(),
            member_coalescer: MemberCoalescer::new(profile.coalesce_period, profile.quiescent_period),
            reserved_departures: ReservedDepartures::default(),
            user_coalescer: UserCoalescer::new(profile.user_coalesce_period, profile.user_quiescent_period),
            profile_check: ProfileCheck::default(),
            out_of_service_log: OutOfServiceLog::default(),
            agent,
        }
    }

    /// Runs until the node stops, or until `finish` is sent or dropped. Then delivers all events that are
    /// still held for coalescing.
    pub async fn run(mut self, mut events: Subscription, mut finish: oneshot::Receiver<()>) {
        let handlers = Rc::clone(&self.agent.0.handlers);
        let mut contact_poll = interval(DEFERRED_JOB_POLL_INTERVAL);
        contact_poll.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let deadline = [
                self.member_coalescer.next_deadline(),
                self.user_coalescer.next_deadline(),
            ]
            .into_iter()
            .flatten()
            .min()
            .map(|at| self.start + at.since(Time::ZERO));
            let timer = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                event = events.recv() => match event {
                    None => break,
                    Some(event) => self.process_event(event).await,
                },
                () = timer => {}
                _ = contact_poll.tick(), if handlers.has_deferred_jobs() => handlers.reassign_jobs().await,
                () = handlers.wait_for_flush_request() => {
                    self.process_queued_events(&mut events).await;
                    if handlers.has_deferred_jobs() {
                        handlers.reassign_jobs().await;
                    }
                    for (event, reserved) in self.user_coalescer.flush_up_to_ltime(u64::MAX) {
                        self.dispatch(&event, reserved).await;
                    }
                    handlers.confirm_coalescing_flushed();
                }
                _ = &mut finish => break,
            }
            // Each reservation rewrites all pending departures, so a burst gets only one.
            if events.is_empty() {
                self.reserve_departures();
            }
            self.dispatch_due_events(self.now()).await;
        }

        self.process_queued_events(&mut events).await;
        self.dispatch_due_events(END_OF_TIME).await;
        if self.agent.0.snapshot.is_some() {
            tokio::task::spawn_local(isolate_task(
                "the event loop",
                self.dispatch_late_departures(events),
            ));
        }
    }

    /// Dispatches the departures that arrive while the shutdown waits for scripts. The snapshot records them
    /// in its member list, so the next agent would not report them.
    async fn dispatch_late_departures(mut self, mut events: Subscription) {
        while let Some(event) = events.recv().await {
            let Event::Member { kind, members } = &*event else {
                continue;
            };
            self.member_coalescer.handle(self.now(), *kind, members);
            let due = self.member_coalescer.poll_events(END_OF_TIME);
            for event in due.into_iter().filter(is_departure) {
                self.dispatch(&Arc::new(event), ReservedRuns::default()).await;
            }
        }
    }

    async fn process_queued_events(&mut self, events: &mut Subscription) {
        while let Ok(event) = events.try_recv() {
            self.process_event(event).await;
        }
    }

    fn now(&self) -> Time {
        Time::ZERO + self.start.elapsed()
    }

    async fn process_event(&mut self, event: Arc<Event>) {
        match &*event {
            Event::Member { kind, members } => {
                self.agent.0.handlers.update_own_tags(*kind, members);
                // The first event is this node's own join, which brings the tags for the scripts.
                if !self.stored_runs.is_empty() {
                    self.agent
                        .0
                        .handlers
                        .resume(std::mem::take(&mut self.stored_runs));
                }

                if let Some(hosts) = &self.agent.0.host_keys {
                    hosts.handle_member_event(*kind, members);
                }
                if *kind == MemberEventKind::Join {
                    self.profile_check.on_members_joined(&self.agent, members);
                }
                self.out_of_service_log
                    .log_changes(&self.agent.0.name, *kind, members);

                self.member_coalescer.handle(self.now(), *kind, members);
                // Tell the handlers directly, because coalescing drops the failure of a member that returns
                // quickly.
                if matches!(kind, MemberEventKind::Failed | MemberEventKind::Leave) {
                    self.agent.0.handlers.take_over_jobs_of(members).await;
                }
            }
            &Event::User { ltime, coalesce, .. } => {
                let handlers = &self.agent.0.handlers;
                let reserved = handlers.reserve_runs(&event).await;
                if coalesce {
                    let superseded = self.user_coalescer.handle(self.now(), event, reserved);
                    for runs in superseded {
                        handlers.cancel_reserved_runs(runs);
                    }
                } else {
                    let older = self.user_coalescer.flush_up_to_ltime(ltime);
                    for (event, reserved) in older.into_iter().chain([(event, reserved)]) {
                        self.dispatch(&event, reserved).await;
                    }
                }
            }
            _ => {
                if let Some(answer) = self.respond_to_internal_query(&event) {
                    tokio::task::spawn_local(isolate_task("a status query", answer));
                } else if let Some(answer) = self.agent.reporter().answer(&event) {
                    tokio::task::spawn_local(isolate_task("a query for results", answer));
                } else {
                    self.dispatch(&event, ReservedRuns::default()).await;
                }
            }
        }
    }

    /// If the event is an internal query from another agent, returns a future that responds to it.
    fn respond_to_internal_query(&self, event: &Event) -> Option<impl Future<Output = ()> + use<>> {
        let agent = &self.agent.0;
        let config = agent.config_fingerprint.get();
        let uptime = agent.uptime();
        host_keys::answer_status_query(
            event,
            &agent.driver,
            agent.host_keys.as_ref(),
            Some(config),
            uptime,
        )
    }

    fn reserve_departures(&mut self) {
        if let Some(departures) = self.member_coalescer.take_changed_departures() {
            let handlers = &self.agent.0.handlers;
            handlers.reserve_departures(&mut self.reserved_departures, departures);
        }
    }

    async fn dispatch_due_events(&mut self, now: Time) {
        if self.member_coalescer.is_due(now) {
            self.reserve_departures();
        }
        for event in self.member_coalescer.poll_events(now) {
            let reserved = self.reserved_departures.take(&event);
            self.dispatch(&Arc::new(event), reserved).await;
        }
        for (event, reserved) in self.user_coalescer.poll_events(now) {
            self.dispatch(&event, reserved).await;
        }
    }

    async fn dispatch(&self, event: &Arc<Event>, reserved: ReservedRuns) {
        if let Some(title) = event_log_name(event) {
            info!(target: "agent", "Received event: {title}");
            let handlers = &self.agent.0.handlers;
            let hub = &self.agent.0.event_hub;
            match **event {
                Event::Query { .. } => handlers.handle_query(event, hub.has_subscribers()),
                _ => handlers.handle(event, reserved).await,
            }
            self.store_if_wanted(event);
            hub.publish(event);
        }
    }

    /// Stores a query as seen if a handler or subscriber may get it, so that a crash does not repeat it.
    fn store_if_wanted(&self, event: &Event) {
        let agent = &self.agent.0;
        let (Event::Query { .. }, Some(snapshot)) = (event, &agent.snapshot) else {
            return;
        };
        if agent.event_hub.has_subscribers() || agent.handlers.has_filter_for(event) {
            snapshot.require_write();
        }
    }
}

/// Reports the agent's readiness to the handlers until it is ready. Call this once startup has succeeded.
pub(super) async fn report_readiness(agent: Agent) {
    let shared = &agent.0;
    while let Ok((outlook, ())) = shared.driver.read_with_list_trust(|_| ()).await {
        let readiness = Readiness {
            is_booting: shared.checks.is_booting(),
            is_alone: !outlook.allows(User::Resumed),
            uptime: shared.uptime(),
        };
        if shared.handlers.update_readiness(readiness) {
            return;
        }
        tokio::time::sleep(READINESS_POLL_INTERVAL).await;
    }
}

/// The name of an event in the log; `None` for internal events.
fn event_log_name(event: &Event) -> Option<String> {
    match event {
        Event::Member { kind, .. } => Some(kind.as_str().to_string()),
        Event::User { name, .. } => Some(format!("user-event: {name}")),
        Event::Query { name, .. } if name.starts_with(INTERNAL_PREFIX) => None,
        Event::Query { name, .. } => Some(format!("query: {name}")),
        Event::Isolation { .. } => Some(filter::event_kind_name(event).to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_names_in_the_log_match_serf() {
        let query = |name: &str| Event::Query {
            ltime: 1,
            id: 1,
            name: name.to_string(),
            payload: Vec::new(),
            source: "n1".to_string(),
        };
        let user = Event::User {
            ltime: 1,
            name: "deploy".to_string(),
            payload: Vec::new(),
            coalesce: false,
            origin: Default::default(),
        };
        assert_eq!(event_log_name(&user).as_deref(), Some("user-event: deploy"));
        assert_eq!(event_log_name(&query("load")).as_deref(), Some("query: load"));
        assert_eq!(event_log_name(&query("_serf_ping")), None);
    }
}
