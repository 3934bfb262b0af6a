//! [`Handle`], through which the rest of the agent uses the driver, from any task or thread.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use fyrd_keys::{HostId, Key, Keyring};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use super::callers::{self, PingResultSender, QueryReplies, QueryReplySender};
use super::counters::{DriverCounters, NetworkStats, Traffic};
use super::key_events::{KEY_UPDATE_QUEUE_LEN, KeyUpdate};
use super::keyring::{KeyRequest, LocalKeysResult};
use super::status::{KeySummary, NodeStatus};
use super::{Node, OwnAddress};
use crate::build::COMMIT;
use crate::keys::KeyStore;
use crate::members::list_trust::{ListTrust, PeerSearch};
use crate::members::probe_timing::ProbeTiming;
use crate::members::report::Report;
use crate::queue;
use fyrd_core::endpoint::{Endpoint, KeyProbeReport, PingError, PingReport, PingTarget};
use fyrd_core::envelope::EncryptionStep;
use fyrd_core::node::Input;
use fyrd_core::rotation::Change;
use fyrd_core::serf::measures::SerfMeasures;
use fyrd_core::serf::{Answer, Command, Event, NoAnswer, QueryKey, QueryParams, host_keys};
use fyrd_core::swim::measures::SwimMeasures;

/// The capacity of the request queue to the driver. When it is full, callers wait.
pub(super) const REQUEST_QUEUE_LEN: usize = 1024;

/// The error for a user event that had to wait too long.
const TOO_MANY_EVENTS: &str = "too many user events at once: this one was not sent, try again later";

/// The error for a request to a driver that has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the agent's network loop has stopped")]
pub struct Stopped;

/// The reason why a command was not executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The driver has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The node has refused the command for this reason.
    #[error("{0}")]
    Refused(String),
}

/// A user event that is queued until the node can send it. It is dropped if its caller stops waiting first.
pub(super) struct QueuedUserEvent {
    pub event: Command,
    pub caller: oneshot::Sender<Answer>,
    /// Tells the caller that the node takes the event. `None` if the caller never withdraws it.
    pub admission: Option<oneshot::Sender<()>>,
}

/// A message from a [`Handle`] to its driver.
pub(super) enum Request {
    Command(Command, oneshot::Sender<Answer>),
    Query(Command, oneshot::Sender<Answer>, QueryReplySender),
    JoinAfterLockout(SocketAddr, oneshot::Sender<Answer>),
    DeclineQuery(QueryKey, NoAnswer, bool),
    Read(Box<dyn FnOnce(&Endpoint) + Send>),
    Subscribe(queue::Sender<Arc<Event>>),
    SubscribeNameLookups(mpsc::Sender<Vec<Arc<str>>>),
    SubscribeKeyUpdates(mpsc::Sender<KeyUpdate>),
    HostKeyInput(host_keys::Input),
    NodeInput(Input),
    SetEncryptionStep(EncryptionStep),
    KeyManagement(KeyRequest),
    Ping(PingTarget, PingResultSender),
    TakeMeasures(oneshot::Sender<(SwimMeasures, SerfMeasures)>),
    Stop,
}

/// A handle to a running driver. Clones belong to the same driver.
#[derive(Clone)]
pub struct Handle {
    pub(super) requests: mpsc::Sender<Request>,
    events: mpsc::Sender<QueuedUserEvent>,
    pub(super) stats: Arc<NetworkStats>,
    key_store: KeyStore,
    address: watch::Receiver<OwnAddress>,
    peer_search: Arc<PeerSearch>,
}

impl Handle {
    pub(super) fn new(
        stats: Arc<NetworkStats>,
        key_store: KeyStore,
        address: watch::Receiver<OwnAddress>,
        search: Arc<PeerSearch>,
    ) -> (Handle, mpsc::Receiver<Request>, mpsc::Receiver<QueuedUserEvent>) {
        let (requests, receiver) = mpsc::channel(REQUEST_QUEUE_LEN);
        let (events, waiting) = mpsc::channel(REQUEST_QUEUE_LEN);
        let handle = Handle {
            requests,
            events,
            stats,
            key_store,
            address,
            peer_search: search,
        };
        (handle, receiver, waiting)
    }

    /// The node's current addresses.
    pub fn address(&self) -> OwnAddress {
        *self.address.borrow()
    }

    /// Returns a channel that reports each change of the node's addresses.
    pub fn watch_address(&self) -> watch::Receiver<OwnAddress> {
        self.address.clone()
    }

    /// Sends a command to the node, and waits for its result. During a burst, a user event waits until the
    /// node's backpressure admits it.
    pub async fn command(&self, command: Command) -> Result<Answer, Stopped> {
        if let Command::UserEvent { .. } = command {
            let answered = self.queue_user_event(command, None).await?;
            return self.wait_for_response(answered).await;
        }
        let (answer, answered) = oneshot::channel();
        self.send(Request::Command(command, answer)).await?;
        self.wait_for_response(answered).await
    }

    /// Passes a user event to the node. Returns a future for the answer, which comes once the event is stored or sent, so
    /// that the caller can submit further events meanwhile.
    ///
    /// # Errors
    /// If the node's backpressure does not admit the event within `limit`. The event is then never sent.
    pub async fn submit_user_event_within(
        &self,
        limit: Duration,
        event: Command,
    ) -> Result<impl Future<Output = Result<Answer, Stopped>> + use<>, CommandError> {
        let too_many = || CommandError::Refused(TOO_MANY_EVENTS.to_owned());
        let deadline = Instant::now() + limit;
        let (admission, mut admitted) = oneshot::channel();
        let queueing = self.queue_user_event(event, Some(admission));
        let answered = timeout_at(deadline, queueing).await.map_err(|_| too_many())??;

        if timeout_at(deadline, &mut admitted).await.is_err() {
            // Closing the channel withdraws the event, unless the driver has just taken it.
            admitted.close();
            admitted.try_recv().map_err(|_| too_many())?;
        }
        let handle = self.clone();
        Ok(async move { handle.wait_for_response(answered).await })
    }

    async fn queue_user_event(
        &self,
        event: Command,
        admission: Option<oneshot::Sender<()>>,
    ) -> Result<oneshot::Receiver<Answer>, Stopped> {
        let (caller, answered) = oneshot::channel();
        let queued = QueuedUserEvent {
            event,
            caller,
            admission,
        };
        self.events.send(queued).await.map_err(|_| Stopped)?;
        Ok(answered)
    }

    /// Starts a query. Returns when the node has sent it.
    pub async fn query(&self, params: QueryParams) -> Result<QueryReplies, CommandError> {
        self.start_query(Command::Query(params)).await
    }

    /// Sends a ping query with a payload directly to one member, without gossip, and returns its replies.
    pub async fn query_member(&self, member: &str, payload: Vec<u8>) -> Result<QueryReplies, CommandError> {
        let member = member.into();
        self.start_query(Command::Ask { member, payload }).await
    }

    /// Tells the sender of a query why this host has not responded. With `is_final`, the sender stops
    /// retrying.
    pub async fn decline_query(
        &self,
        query: QueryKey,
        reason: NoAnswer,
        is_final: bool,
    ) -> Result<(), Stopped> {
        self.send(Request::DeclineQuery(query, reason, is_final)).await
    }

    async fn start_query(&self, query: Command) -> Result<QueryReplies, CommandError> {
        let (answer, answered) = oneshot::channel();
        let (asker, answers) = callers::query_reply_queue();
        self.send(Request::Query(query, answer, asker)).await?;
        match self.wait_for_response(answered).await? {
            Answer::Failed(reason) => Err(CommandError::Refused(reason)),
            _ => Ok(answers),
        }
    }

    /// Calls `read` with the node, on the driver's task. `read` must be fast, because it blocks the driver.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.read_endpoint(|endpoint| read(endpoint.node())).await
    }

    async fn read_endpoint<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Endpoint) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let (found, seen) = oneshot::channel();
        let caller = thread::current().id();
        let read = Box::new(move |endpoint: &Endpoint| {
            // A panic belongs to the task that has asked, which may serve only one request. A caller on another
            // thread is the program that embeds the agent, and must never get one.
            let result = if thread::current().id() == caller {
                catch_unwind(AssertUnwindSafe(|| read(endpoint)))
            } else {
                Ok(read(endpoint))
            };
            // An error means that the caller has given up.
            let _ = found.send(result);
        });
        self.send(Request::Read(read)).await?;
        let result = self.wait_for_response(seen).await?;
        Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }

    /// Like [`Handle::read`], but also returns whether the member list can be trusted.
    pub async fn read_with_list_trust<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Result<(ListTrust, T), Stopped> {
        let search = Arc::clone(&self.peer_search);
        self.read(move |node| (search.list_trust(node), read(node))).await
    }

    /// The status of the node, its keys and its network traffic.
    pub async fn status(&self) -> Result<NodeStatus, Stopped> {
        let search = Arc::clone(&self.peer_search);
        let network = Arc::clone(&self.stats);
        self.read_endpoint(move |endpoint| NodeStatus::of(endpoint, &search, &network))
            .await
    }

    /// The state that tracks whether the node has reached another member since the start.
    pub fn peer_search(&self) -> &Arc<PeerSearch> {
        &self.peer_search
    }

    /// Responds to a member's query for this agent's status report. A failure is only logged.
    pub(crate) async fn respond_with_status_report(
        self,
        (ltime, id): QueryKey,
        config: Option<u32>,
        uptime: Duration,
        host: Option<HostId>,
    ) {
        let shortest_timeout = |node: &Node| {
            let profile = node.profile();
            profile
                .gossip_interval
                .saturating_mul(profile.serf.query_timeout_mult)
        };
        let Ok(query_timeout) = self.read(shortest_timeout).await else {
            return;
        };
        let keys = self.key_store.status_after_write(query_timeout).await;
        let installed = self.installed_keys().await.ok().flatten();
        let encryption = installed.map(|keys| (keys.step, keys.fingerprint));
        let is_enforced = matches!(encryption, Some((EncryptionStep::Done, _)));
        let host = if is_enforced { host } else { None };
        let cannot_save = host.is_some() && self.key_store.cannot_save_file().await;

        let read = move |node: &Node| {
            let report = Report {
                commit: COMMIT,
                config,
                health: node.stats().health_score,
                uptime,
                coordinate: node.coordinate(node.local_name()),
                keys: keys.at_restart,
                newest_key: keys.newest_key,
                cannot_save,
                encryption,
                host,
            };
            (report, ProbeTiming::of(node.profile()))
        };
        let Ok((report, timing)) = self.read(read).await else {
            return;
        };

        let payload = format!("{report} {timing}").into_bytes();
        if let Err(reason) = self.command(Command::Respond { ltime, id, payload }).await {
            debug!(target: "agent", "Failed to send this agent's report to another member: {reason}");
        }
    }

    /// Subscribes to future events. Up to `capacity` events wait for the subscriber; further ones are dropped and
    /// counted.
    pub async fn subscribe(&self, capacity: usize) -> Result<queue::Receiver<Arc<Event>>, Stopped> {
        let (events, receiver) = queue::bounded(capacity);
        self.send(Request::Subscribe(events)).await?;
        Ok(receiver)
    }

    /// Subscribes to the node's requests to resolve host names. The node sends another request only after it
    /// has received the result of the last one.
    pub(crate) async fn subscribe_name_lookups(&self) -> Result<mpsc::Receiver<Vec<Arc<str>>>, Stopped> {
        let (sender, receiver) = mpsc::channel(1);
        self.send(Request::SubscribeNameLookups(sender)).await?;
        Ok(receiver)
    }

    /// Pings another host to test the network path to it.
    pub async fn ping(&self, target: PingTarget) -> Result<Result<PingReport, PingError>, Stopped> {
        let (pinger, report) = oneshot::channel();
        self.send(Request::Ping(target, pinger)).await?;
        self.wait_for_response(report).await
    }

    /// Subscribes to the events of the host key exchange, and to changes of the primary key.
    pub(crate) async fn subscribe_key_updates(&self) -> Result<mpsc::Receiver<KeyUpdate>, Stopped> {
        let (sender, receiver) = mpsc::channel(KEY_UPDATE_QUEUE_LEN);
        self.send(Request::SubscribeKeyUpdates(sender)).await?;
        Ok(receiver)
    }

    /// Sends an input to the protocol by which members exchange their public keys.
    pub(crate) async fn send_host_key_input(&self, input: host_keys::Input) -> Result<(), Stopped> {
        self.send(Request::HostKeyInput(input)).await
    }

    /// Sends an input to the node.
    pub async fn send_input(&self, input: Input) -> Result<(), Stopped> {
        self.send(Request::NodeInput(input)).await
    }

    /// A summary of the keyring; `None` unless encryption is fully enabled.
    pub async fn keys(&self) -> Result<Option<KeySummary>, Stopped> {
        Ok(self
            .installed_keys()
            .await?
            .filter(|keys| keys.step == EncryptionStep::Done))
    }

    /// Moves to another step of enabling encryption on a running cluster. Has no effect without a keyring.
    pub async fn set_encryption_step(&self, step: EncryptionStep) -> Result<(), Stopped> {
        self.send(Request::SetEncryptionStep(step)).await
    }

    /// Like [`Handle::keys`], but also while encryption is being turned on.
    pub async fn installed_keys(&self) -> Result<Option<KeySummary>, Stopped> {
        self.read_endpoint(KeySummary::of).await
    }

    /// A copy of the keyring; `None` without encryption, and while a key replacement is holding a key back
    /// (hiding it from other members).
    pub(crate) async fn keyring_unless_replacing_key(&self) -> Result<Option<Keyring>, Stopped> {
        self.read_endpoint(|endpoint| endpoint.keyring().filter(|ring| !ring.holds_back()).cloned())
            .await
    }

    /// The store that saves this agent's keyring.
    pub fn key_store(&self) -> &KeyStore {
        &self.key_store
    }

    /// Keeps the stored keyring up to date until the driver stops.
    pub(crate) async fn maintain_keys(self) {
        let has_reached_peer =
            || async { (!self.requests.is_closed()).then(|| self.peer_search.reached_peer.load(Relaxed)) };
        self.key_store.maintain(has_reached_peer).await;
    }

    /// Applies `change`, if any, to this agent's keyring only, and returns the resulting keys.
    pub async fn change_or_list_local_keys(
        &self,
        change: Option<Change>,
    ) -> Result<LocalKeysResult, Stopped> {
        let (asker, answered) = oneshot::channel();
        self.send(Request::KeyManagement(KeyRequest::Change(change, asker)))
            .await?;
        self.wait_for_response(answered).await
    }

    /// Looks for a known host that encrypts with this key. Returns `None` if another key is being tried.
    pub async fn probe_key(&self, key: Key) -> Result<Option<KeyProbeReport>, Stopped> {
        let (reply, report) = oneshot::channel();
        self.send(Request::KeyManagement(KeyRequest::Probe(key, reply)))
            .await?;
        self.wait_for_response(report).await
    }

    /// Joins a host once this agent has the cluster's key again, without skipping or repeating events.
    pub async fn join_after_lockout(&self, host: SocketAddr) -> Result<Answer, Stopped> {
        let (answer, answered) = oneshot::channel();
        self.send(Request::JoinAfterLockout(host, answer)).await?;
        self.wait_for_response(answered).await
    }

    /// Stops the driver without leaving the cluster. Returns when the driver's sockets are closed.
    pub async fn stop(&self) {
        if self.send(Request::Stop).await.is_ok() {
            self.requests.closed().await;
        }
    }

    /// The driver's counters. They can also be read after the driver has ended.
    pub fn counters(&self) -> DriverCounters {
        self.stats.counters.read()
    }

    /// Returns and resets the statistics of the node and the network. Because of the reset, there must be
    /// only one caller.
    pub async fn take_measures(&self) -> Result<(SwimMeasures, SerfMeasures, Traffic), Stopped> {
        let (measures, taken) = oneshot::channel();
        self.send(Request::TakeMeasures(measures)).await?;
        let (swim, serf) = self.wait_for_response(taken).await?;
        Ok((swim, serf, std::mem::take(&mut *self.stats.traffic())))
    }

    pub(super) async fn send(&self, request: Request) -> Result<(), Stopped> {
        self.requests.send(request).await.map_err(|_| Stopped)
    }

    /// Waits for the response to a request, or for the driver to stop. A request that is sent just as the
    /// driver stops stays in the closed channel, so its response sender is never dropped and cannot signal
    /// the stop.
    async fn wait_for_response<T>(&self, mut answer: oneshot::Receiver<T>) -> Result<T, Stopped> {
        tokio::select! {
            biased;
            answer = &mut answer => answer.map_err(|_| Stopped),
            () = self.requests.closed() => answer.try_recv().map_err(|_| Stopped),
        }
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_request_that_races_with_driver_shutdown_fails_instead_of_hanging() {
        let local = ([127, 0, 0, 1], 7946).into();
        let (_, address) = watch::channel(OwnAddress {
            announced: local,
            local,
        });
        let (handle, requests, _events) = Handle::new(
            Arc::new(NetworkStats::new()),
            KeyStore::default(),
            address,
            Arc::default(),
        );
        let (answer, answered) = oneshot::channel();

        // The driver stops after the request has reserved its slot in the channel, but before it is sent.
        let permit = handle.requests.reserve().await.unwrap();
        drop(requests);
        permit.send(Request::TakeMeasures(answer));

        let answer = timeout(Duration::from_secs(20), handle.wait_for_response(answered)).await;
        assert_eq!(answer.expect("no endless wait").err(), Some(Stopped));
    }
}
