//! The event streams, the log monitor and the queries of one client. Each subscription has a task, which ends with the
//! client.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::outbox::Reply;
use super::pending::PendingQueries;
use super::{Backend, RPC_QUEUED_RECORDS_MAX, RespondError, monitor, query, stream};
use crate::events::filter::EventFilter;
use crate::listen::LossCounter;
use crate::rpc::types::{QueryRequest, RespondRequest};
use fyrd_runtime::panics::isolate_task;
use fyrd_runtime::problem::Problem;

const NOT_PENDING: &str = "No pending queries matching ID";

/// The subscriptions of a client.
pub(super) struct Subscriptions {
    tasks: JoinSet<()>,
    /// The event streams, by the number of the request that opened them. Dropping the sender stops a stream.
    streams: BTreeMap<u64, oneshot::Sender<()>>,
    /// The log monitor: the number of the request that opened it, and the sender that stops it when dropped.
    monitor: Option<(u64, oneshot::Sender<()>)>,
    /// The queries that the client has received and may answer.
    pending: Rc<PendingQueries>,
    lost_events: Rc<LossCounter>,
    lost_lines: Rc<LossCounter>,
    lost_answers: Rc<LossCounter>,
}

impl Subscriptions {
    /// Creates an empty set. `peer` is the client's name in the log.
    pub fn new(peer: &str) -> Subscriptions {
        let loss = |what| Rc::new(LossCounter::new(format!("Dropping {what} to ipc.client: {peer}")));
        Subscriptions {
            tasks: JoinSet::new(),
            streams: BTreeMap::new(),
            monitor: None,
            pending: Rc::default(),
            lost_events: loss("event"),
            lost_lines: loss("logs"),
            lost_answers: loss("query response"),
        }
    }

    /// Opens an event stream. Each stream has its own queue and gets its own copy of each event.
    pub async fn open_stream(
        &mut self,
        backend: &impl Backend,
        reply: &Reply,
        filters: &str,
    ) -> Result<(), Problem> {
        if self.streams.contains_key(&reply.seq) {
            return reply.refuse("Stream with given sequence exists").await;
        }
        // Without repetitions, the filters of a read-only client take next to no memory and time.
        let filters = Vec::from_iter(BTreeSet::from_iter(EventFilter::parse_list(filters)));
        if !filters.iter().all(EventFilter::is_valid) {
            return reply.refuse("Invalid event filter").await;
        }
        if let Err(reason) = self.check_limit(backend) {
            return reply.refuse(reason).await;
        }

        let events = backend.events(RPC_QUEUED_RECORDS_MAX);
        reply.acknowledge(Ok(())).await?;

        let (stop, stopped) = oneshot::channel();
        let pending = self.pending.clone();
        let loss = self.lost_events.clone();
        let relay = stream::relay(events, filters, stopped, reply.clone(), pending, loss);
        self.tasks.spawn_local(isolate_task("an RPC subscription", relay));
        self.streams.insert(reply.seq, stop);
        Ok(())
    }

    /// Opens the log monitor. A connection can have only one. The monitor's level does not depend on the level of the
    /// agent's log.
    pub async fn open_monitor(
        &mut self,
        backend: &impl Backend,
        reply: &Reply,
        level: &str,
    ) -> Result<(), Problem> {
        if self.monitor.is_some() {
            return reply.refuse("Monitor already exists").await;
        }
        let tap = match backend.log(level, RPC_QUEUED_RECORDS_MAX) {
            Ok(tap) => tap,
            Err(reason) => return reply.refuse(reason).await,
        };

        reply.acknowledge(Ok(())).await?;
        let (stop, stopped) = oneshot::channel();
        let relay = monitor::relay(tap, stopped, reply.clone(), self.lost_lines.clone());
        self.tasks.spawn_local(isolate_task("an RPC subscription", relay));
        self.monitor = Some((reply.seq, stop));
        Ok(())
    }

    /// Starts a query. The client gets the answer to its request first, then the records.
    pub async fn start_query(
        &mut self,
        backend: &impl Backend,
        reply: &Reply,
        request: QueryRequest,
    ) -> Result<(), Problem> {
        let wants_reasons = request.reasons;
        let params = match query::params(request) {
            Ok(params) => params,
            Err(reason) => return reply.refuse(reason).await,
        };
        if let Err(reason) = self.check_limit(backend) {
            return reply.refuse(reason).await;
        }

        let answers = match backend.query(params).await {
            Ok(answers) => answers,
            Err(reason) => return reply.refuse(reason).await,
        };
        reply.acknowledge(Ok(())).await?;
        let relay = query::relay(answers, wants_reasons, reply.clone(), self.lost_answers.clone());
        self.tasks.spawn_local(isolate_task("an RPC subscription", relay));
        Ok(())
    }

    /// Answers a query that came as an event. The node sends one answer to each query, from a client or from a handler.
    pub async fn respond(
        &mut self,
        backend: &impl Backend,
        reply: &Reply,
        request: RespondRequest,
    ) -> Result<(), Problem> {
        let Some(query) = self.pending.query(request.id) else {
            return reply.refuse(NOT_PENDING).await;
        };
        match backend.respond(query, request.payload).await {
            Ok(()) => reply.acknowledge(Ok(())).await,
            Err(RespondError::Refused(reason)) => reply.refuse(reason).await,
            Err(RespondError::Over) => {
                self.pending.forget(request.id);
                reply.refuse(NOT_PENDING).await
            }
        }
    }

    /// Ends a stream or monitor. An unknown number is ignored.
    pub fn stop(&mut self, seq: u64) {
        self.streams.remove(&seq);
        self.monitor.take_if(|(monitor, _)| *monitor == seq);
    }

    /// Fails if this client has reached its limit of streams and queries.
    fn check_limit(&self, backend: &impl Backend) -> Result<(), Problem> {
        let max = backend.limits().subscriptions;
        // The log monitor does not count.
        if self.tasks.len() < max.saturating_add(usize::from(self.monitor.is_some())) {
            return Ok(());
        }
        Err(format!(
            "Too many streams and queries: one connection may have {max} at a time (rpc_max_subscriptions)"
        )
        .into())
    }

    /// Removes the subscriptions that have ended. Returns true if none is left.
    pub fn reap_finished(&mut self) -> bool {
        while self.tasks.try_join_next().is_some() {}
        self.tasks.is_empty()
    }

    /// Waits until a subscription ends. Never completes if there is none.
    pub async fn wait_for_any_end(&mut self) {
        if self.tasks.join_next().await.is_none() {
            std::future::pending::<()>().await;
        }
    }

    /// Ends all subscriptions.
    pub async fn close(&mut self) {
        self.tasks.shutdown().await;
    }
}
