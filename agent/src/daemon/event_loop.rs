//! Processes the node's events. Member events and some user events are coalesced. All events are logged, and passed to
//! the handlers and to the subscribers of streams.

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
use crate::events::handlers::{Readiness, Reserved};
use crate::events::hub::Subscription;
use crate::events::user_coalesce::UserCoalescer;
use fyrd_core::bounds;
use fyrd_core::serf::{Event, INTERNAL_PREFIX, MemberEventKind};
use fyrd_core::swim::profile::SerfProfile;
use fyrd_core::time::Time;
use fyrd_core::wire::RING_EVENTS_MAX;
use fyrd_runtime::hosts;
use fyrd_runtime::members::outlook::User;
use fyrd_runtime::snapshot::{Run, RunId};

/// The maximum number of events that wait for this loop. The loop only runs after an exchange of states, so the queue
/// has room for everything that one exchange can cause: a join of every member, and a full buffer of user events.
pub const EVENT_QUEUE: usize = bounds::MAX_MEMBERS + RING_EVENTS_MAX;

/// The interval at which a starting agent checks whether it is ready for the handler runs of the last agent.
const READY_POLL: Duration = Duration::from_millis(100);

/// The interval at which an agent that keeps `once` jobs checks whether it can trust its member list again.
const CONTACT_POLL: Duration = Duration::from_millis(250);

/// The loop between the node and the subscribers.
pub struct EventLoop {
    start: Instant,
    members: MemberCoalescer,
    users: UserCoalescer<Reserved>,
    /// The handler runs that the last agent has left, until they are queued.
    stored_runs: Vec<(RunId, Arc<Run>)>,
    profile_check: ProfileCheck,
    service_log: OutOfServiceLog,
    agent: Agent,
}

impl EventLoop {
    /// Creates a loop that has no events yet. Call this before the driver runs.
    pub fn new(profile: &SerfProfile, agent: Agent) -> EventLoop {
        let snapshot = agent.0.snapshot.as_ref();
        EventLoop {
            stored_runs: snapshot
                .map(|watch| agent.0.handlers.store_in(watch))
                .unwrap_or_default(),
            start: Instant::now(),
            members: MemberCoalescer::new(profile.coalesce_period, profile.quiescent_period),
            users: UserCoalescer::new(profile.user_coalesce_period, profile.user_quiescent_period),
            profile_check: ProfileCheck::default(),
            service_log: OutOfServiceLog::default(),
            agent,
        }
    }

    /// Runs until the node has ended, or until `finish` is sent or dropped. Then all events that were held back are
    /// delivered.
    pub async fn run(mut self, mut events: Subscription, mut finish: oneshot::Receiver<()>) {
        let handlers = Rc::clone(&self.agent.0.handlers);
        let mut contact_poll = interval(CONTACT_POLL);
        contact_poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let deadline = [self.members.next_deadline(), self.users.next_deadline()]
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
                    Some(event) => self.take(event).await,
                },
                () = timer => {}
                _ = contact_poll.tick(), if handlers.keeps_jobs() => handlers.review_jobs().await,
                () = handlers.coalescing_must_end() => {
                    self.take_queued(&mut events).await;
                    if handlers.keeps_jobs() {
                        handlers.review_jobs().await;
                    }
                    for (event, reserved) in self.users.release_until(u64::MAX) {
                        self.announce(&event, reserved).await;
                    }
                    handlers.note_coalescing_ended();
                }
                _ = &mut finish => break,
            }
            self.deliver(self.now()).await;
        }
        self.take_queued(&mut events).await;
        self.deliver(Time::from_nanos(u64::MAX)).await;
    }

    async fn take_queued(&mut self, events: &mut Subscription) {
        while let Ok(event) = events.try_recv() {
            self.take(event).await;
        }
    }

    fn now(&self) -> Time {
        Time::ZERO + self.start.elapsed()
    }

    async fn take(&mut self, event: Arc<Event>) {
        match &*event {
            Event::Member { kind, members } => {
                self.agent.0.handlers.learn_tags(*kind, members);
                // The first event is this node's own join, which brings the tags for the scripts.
                if !self.stored_runs.is_empty() {
                    self.agent
                        .0
                        .handlers
                        .resume(std::mem::take(&mut self.stored_runs));
                }
                if let Some(hosts) = &self.agent.0.hosts {
                    hosts.note_members(*kind, members);
                }
                if *kind == MemberEventKind::Join {
                    self.profile_check.on_members_joined(&self.agent, members);
                }
                self.service_log.log_changes(&self.agent.0.name, *kind, members);
                self.members.handle(self.now(), *kind, members);
                // Coalescing drops the failure of a member that returns quickly.
                if matches!(kind, MemberEventKind::Failed | MemberEventKind::Leave) {
                    self.agent.0.handlers.note_gone(members).await;
                }
            }
            &Event::User { ltime, coalesce, .. } => {
                let handlers = &self.agent.0.handlers;
                let reserved = handlers.reserve(&event).await;
                if coalesce {
                    let superseded = self.users.handle(self.now(), event, reserved);
                    for runs in superseded {
                        handlers.cancel(runs);
                    }
                } else {
                    let older = self.users.release_until(ltime);
                    for (event, reserved) in older.into_iter().chain([(event, reserved)]) {
                        self.announce(&event, reserved).await;
                    }
                }
            }
            _ => match self.answer(&event) {
                Some(answer) => {
                    tokio::task::spawn_local(answer);
                }
                None => self.announce(&event, Reserved::default()).await,
            },
        }
    }

    /// The answer to a question of another agent, if the event is such a question.
    fn answer(&self, event: &Event) -> Option<impl Future<Output = ()> + use<>> {
        let agent = &self.agent.0;
        let config = agent.configuration.get();
        let uptime = agent.uptime();
        hosts::answer(event, &agent.driver, agent.hosts.as_ref(), Some(config), uptime)
    }

    async fn deliver(&mut self, now: Time) {
        for event in self.members.poll_events(now) {
            self.announce(&Arc::new(event), Reserved::default()).await;
        }
        for (event, reserved) in self.users.poll_events(now) {
            self.announce(&event, reserved).await;
        }
    }

    async fn announce(&self, event: &Arc<Event>, reserved: Reserved) {
        if let Some(title) = title(event) {
            info!(target: "agent", "Received event: {title}");
            let handlers = &self.agent.0.handlers;
            let hub = &self.agent.0.hub;
            match **event {
                Event::Query { .. } => handlers.handle_query(event, hub.has_subscribers()),
                _ => handlers.handle(event, reserved).await,
            }
            hub.publish(event);
        }
    }
}

/// Reports the agent's state to the handlers until it is ready. Call this once the start has succeeded.
pub(super) async fn report_readiness(agent: Agent) {
    let shared = &agent.0;
    while let Ok((outlook, ())) = shared.driver.read_outlook(|_| ()).await {
        let readiness = Readiness {
            is_booting: shared.checks.is_booting(),
            is_alone: !outlook.allows(User::Resumed),
            uptime: shared.uptime(),
        };
        if shared.handlers.observe(readiness) {
            return;
        }
        tokio::time::sleep(READY_POLL).await;
    }
}

/// The name of an event in the log; `None` for internal events.
fn title(event: &Event) -> Option<String> {
    match event {
        Event::Member { kind, .. } => Some(kind.as_str().to_string()),
        Event::User { name, .. } => Some(format!("user-event: {name}")),
        Event::Query { name, .. } if name.starts_with(INTERNAL_PREFIX) => None,
        Event::Query { name, .. } => Some(format!("query: {name}")),
        Event::Isolation { .. } => Some(filter::kind(event).to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_titles_are_those_of_serf() {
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
        };
        assert_eq!(title(&user).as_deref(), Some("user-event: deploy"));
        assert_eq!(title(&query("load")).as_deref(), Some("query: load"));
        assert_eq!(title(&query("_serf_ping")), None);
    }
}
