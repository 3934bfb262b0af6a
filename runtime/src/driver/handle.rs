//! The interface of the driver for the rest of the agent. It works from any task or thread.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use fyrd_keys::{Cipher, Fingerprint, HostId, Keyring};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tracing::debug;

use super::callers::{self, Asker, Pinger, QueryAnswers};
use super::key_news::{KEY_NEWS_WAITING, KeyNews};
use super::keyring::{KeyRequest, KeyStore, OwnKeys};
use super::ledger::{DriverCounters, Ledger, Traffic};
use super::{Node, OwnAddress};
use crate::members::outlook::{Outlook, Search};
use crate::members::probe_timing::ProbeTiming;
use crate::members::report::Report;
use crate::queue;
use fyrd_core::endpoint::{PingError, PingReport, PingTarget};
use fyrd_core::envelope::EncryptionStep;
use fyrd_core::node::Input;
use fyrd_core::rotation::Change;
use fyrd_core::serf::measures::SerfMeasures;
use fyrd_core::serf::{Answer, Command, Event, NoAnswer, QueryKey, QueryParams, host_keys};
use fyrd_core::swim::measures::SwimMeasures;

/// The maximum number of requests that wait for the driver. If the queue is full, callers wait.
pub(super) const DRIVER_REQUESTS: usize = 1024;

/// The error for a user event that had to wait too long.
const TOO_MANY_EVENTS: &str = "too many user events at once: this one was not sent, try again later";

/// The driver has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the agent's network loop has stopped")]
pub struct Stopped;

/// The reason why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The driver has ended.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The node has refused the command for this reason.
    #[error("{0}")]
    Refused(String),
}

/// A user event that waits until the node can send it. After the time `until`, it is dropped.
pub(super) struct WaitingEvent {
    pub event: Command,
    pub caller: oneshot::Sender<Answer>,
    pub until: Option<Instant>,
}

/// A message from a [`Handle`] to its driver.
pub(super) enum Request {
    Command(Command, oneshot::Sender<Answer>),
    Query(Command, oneshot::Sender<Answer>, Asker),
    DeclineQuery(QueryKey, NoAnswer, bool),
    Read(Box<dyn FnOnce(&Node) + Send>),
    Subscribe(queue::Sender<Arc<Event>>),
    SubscribeLookUps(mpsc::Sender<Vec<Arc<str>>>),
    SubscribeKeyNews(mpsc::Sender<KeyNews>),
    TellHostKeys(host_keys::Input),
    Tell(Input<'static>),
    Keys(oneshot::Sender<Option<KeySummary>>),
    EncryptionStep(EncryptionStep),
    SettledRing(oneshot::Sender<Option<Keyring>>),
    KeyManagement(KeyRequest),
    Ping(PingTarget, Pinger),
    TakeMeasures(oneshot::Sender<(SwimMeasures, SerfMeasures)>),
    Stop,
}

/// Facts about the keyring, without secrets.
#[derive(Clone, Copy, Debug)]
pub struct KeySummary {
    /// The number of keys.
    pub count: usize,
    /// The primary key's fingerprint.
    pub fingerprint: Fingerprint,
    /// The primary key's cipher.
    pub cipher: Cipher,
    /// How far the keys are in use.
    pub step: EncryptionStep,
}

impl KeySummary {
    pub(super) fn of(keyring: &Keyring, step: EncryptionStep) -> KeySummary {
        KeySummary {
            step,
            count: keyring.len(),
            fingerprint: keyring.primary().fingerprint(),
            cipher: keyring.primary().cipher(),
        }
    }
}

/// A handle to a running driver. Clones belong to the same driver.
#[derive(Clone)]
pub struct Handle {
    pub(super) requests: mpsc::Sender<Request>,
    events: mpsc::Sender<WaitingEvent>,
    ledger: Arc<Ledger>,
    key_store: KeyStore,
    address: watch::Receiver<OwnAddress>,
    search: Arc<Search>,
}

impl Handle {
    pub(super) fn new(
        ledger: Arc<Ledger>,
        key_store: KeyStore,
        address: watch::Receiver<OwnAddress>,
        search: Arc<Search>,
    ) -> (Handle, mpsc::Receiver<Request>, mpsc::Receiver<WaitingEvent>) {
        let (requests, receiver) = mpsc::channel(DRIVER_REQUESTS);
        let (events, waiting) = mpsc::channel(DRIVER_REQUESTS);
        let handle = Handle {
            requests,
            events,
            ledger,
            key_store,
            address,
            search,
        };
        (handle, receiver, waiting)
    }

    /// The node's current addresses.
    pub fn address(&self) -> OwnAddress {
        *self.address.borrow()
    }

    /// The same, for a caller that waits for changes.
    pub fn watch_address(&self) -> watch::Receiver<OwnAddress> {
        self.address.clone()
    }

    /// Sends a command to the node and waits for the answer. In a burst, user events wait until the members can take
    /// them.
    pub async fn command(&self, command: Command) -> Result<Answer, Stopped> {
        if let Command::UserEvent { .. } = command {
            return self.event(command, None).await;
        }
        let (answer, answered) = oneshot::channel();
        self.send(Request::Command(command, answer)).await?;
        self.answer(answered).await
    }

    /// Sends a user event like [`Handle::command`]. If the event would have to wait for longer than `limit`, it is
    /// dropped, and the answer is an error.
    pub async fn event_within(&self, limit: Duration, event: Command) -> Result<Answer, Stopped> {
        let until = Instant::now() + limit;
        let sent = timeout(limit, self.event(event, Some(until))).await;
        sent.unwrap_or_else(|_| Ok(Answer::Failed(TOO_MANY_EVENTS.to_owned())))
    }

    async fn event(&self, event: Command, until: Option<Instant>) -> Result<Answer, Stopped> {
        let (caller, answered) = oneshot::channel();
        let waiting = WaitingEvent { event, caller, until };
        self.events.send(waiting).await.map_err(|_| Stopped)?;
        self.answer(answered).await
    }

    /// Starts a query. Returns when the node has sent it.
    pub async fn query(&self, params: QueryParams) -> Result<QueryAnswers, CommandError> {
        self.start_query(Command::Query(params)).await
    }

    /// Sends a ping with a payload directly to one member, without gossip.
    pub async fn ask(&self, member: &str, payload: Vec<u8>) -> Result<QueryAnswers, CommandError> {
        let member = member.into();
        self.start_query(Command::Ask { member, payload }).await
    }

    /// Tells the asker of a query why this host has not answered. If the reason `is_final`, it stops repeating the query.
    pub async fn decline_query(
        &self,
        query: QueryKey,
        reason: NoAnswer,
        is_final: bool,
    ) -> Result<(), Stopped> {
        self.send(Request::DeclineQuery(query, reason, is_final)).await
    }

    async fn start_query(&self, query: Command) -> Result<QueryAnswers, CommandError> {
        let (answer, answered) = oneshot::channel();
        let (asker, answers) = callers::answers();
        self.send(Request::Query(query, answer, asker)).await?;
        match self.answer(answered).await? {
            Answer::Failed(reason) => Err(CommandError::Refused(reason)),
            _ => Ok(answers),
        }
    }

    /// Runs `look` on the node between two steps of the node. `look` must be fast, because the driver waits for it.
    pub async fn read<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let (found, seen) = oneshot::channel();
        let look = Box::new(move |node: &Node| {
            // An error means that the caller has given up.
            let _ = found.send(look(node));
        });
        self.send(Request::Read(look)).await?;
        self.answer(seen).await
    }

    /// Like [`Handle::read`], for callers that must know whether the member list can be trusted.
    pub async fn read_outlook<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Result<(Outlook, T), Stopped> {
        let search = Arc::clone(&self.search);
        self.read(move |node| (search.outlook(node), look(node))).await
    }

    /// The search for a first member.
    pub fn search(&self) -> &Arc<Search> {
        &self.search
    }

    /// True if the directory of the keyring file is read-only, or its disk is full.
    pub async fn cannot_save_keyring(&self) -> bool {
        self.key_store.cannot_save_file().await
    }

    /// Answers a member that asks for this node's report. If this fails, the member does without the report.
    pub async fn report(
        self,
        (ltime, id): QueryKey,
        config: Option<u32>,
        uptime: Duration,
        host: Option<HostId>,
    ) {
        let keys = self.key_store.status().await;
        let installed = self.installed_keys().await.ok().flatten();
        let encryption = installed.map(|keys| (keys.step, keys.fingerprint));
        let is_enforced = matches!(encryption, Some((EncryptionStep::Done, _)));
        let host = if is_enforced { host } else { None };
        let cannot_save = host.is_some() && self.cannot_save_keyring().await;
        let look = move |node: &Node| {
            let report = Report {
                newest_key: keys.newest,
                cannot_save,
                encryption,
                ..Report::of(node, config, uptime, keys.at_restart, host)
            };
            (report, ProbeTiming::of(node.profile()))
        };
        let Ok((report, timing)) = self.read(look).await else {
            return;
        };
        let payload = format!("{report} {timing}").into_bytes();
        if let Err(reason) = self.command(Command::Respond { ltime, id, payload }).await {
            debug!(target: "agent", "Failed to send this agent's report to another member: {reason}");
        }
    }

    /// Waits until the snapshot has stored the current clocks or has failed. Returns at once if there is no snapshot.
    pub async fn settled(&self) -> Result<(), Stopped> {
        self.command(Command::Settle).await.map(drop)
    }

    /// Subscribes to future events. Up to `capacity` events wait for the subscriber; further ones are dropped and
    /// counted.
    pub async fn subscribe(&self, capacity: usize) -> Result<queue::Receiver<Arc<Event>>, Stopped> {
        let (events, receiver) = queue::bounded(capacity);
        self.send(Request::Subscribe(events)).await?;
        Ok(receiver)
    }

    /// Subscribes to the names that the node wants to have looked up. The node sends the next names only after it has
    /// an answer.
    pub async fn subscribe_look_ups(&self) -> Result<mpsc::Receiver<Vec<Arc<str>>>, Stopped> {
        let (look_ups, receiver) = mpsc::channel(1);
        self.send(Request::SubscribeLookUps(look_ups)).await?;
        Ok(receiver)
    }

    /// Tests the path to another host.
    pub async fn ping(&self, target: PingTarget) -> Result<Result<PingReport, PingError>, Stopped> {
        let (pinger, report) = oneshot::channel();
        self.send(Request::Ping(target, pinger)).await?;
        self.answer(report).await
    }

    /// Subscribes to the exchange of host keys, and to changes of the primary key.
    pub async fn subscribe_key_news(&self) -> Result<mpsc::Receiver<KeyNews>, Stopped> {
        let (news, receiver) = mpsc::channel(KEY_NEWS_WAITING);
        self.send(Request::SubscribeKeyNews(news)).await?;
        Ok(receiver)
    }

    /// Sends an input to the exchange of host keys.
    pub async fn tell_host_keys(&self, input: host_keys::Input) -> Result<(), Stopped> {
        self.send(Request::TellHostKeys(input)).await
    }

    /// Sends an input to the node.
    pub async fn tell(&self, input: Input<'static>) -> Result<(), Stopped> {
        self.send(Request::Tell(input)).await
    }

    /// Facts about the keyring; `None` without encryption.
    pub async fn keys(&self) -> Result<Option<KeySummary>, Stopped> {
        Ok(self
            .installed_keys()
            .await?
            .filter(|keys| keys.step == EncryptionStep::Done))
    }

    /// Goes to another step of turning encryption on. Without a keyring, this has no effect.
    pub async fn set_encryption_step(&self, step: EncryptionStep) -> Result<(), Stopped> {
        self.send(Request::EncryptionStep(step)).await
    }

    /// Like [`Handle::keys`], but also while encryption is being turned on.
    pub async fn installed_keys(&self) -> Result<Option<KeySummary>, Stopped> {
        let (summary, told) = oneshot::channel();
        self.send(Request::Keys(summary)).await?;
        self.answer(told).await
    }

    /// The keyring; `None` without encryption, and while a key is held back.
    pub async fn settled_ring(&self) -> Result<Option<Keyring>, Stopped> {
        let (asker, told) = oneshot::channel();
        self.send(Request::SettledRing(asker)).await?;
        self.answer(told).await
    }

    /// Where this agent keeps its keys.
    pub fn key_store(&self) -> &KeyStore {
        &self.key_store
    }

    /// Keeps the stored keyring up to date until the driver stops.
    pub async fn maintain_keys(self) {
        let has_met = || async { (!self.requests.is_closed()).then(|| self.search.met.load(Relaxed)) };
        self.key_store.maintain(has_met).await;
    }

    /// The keys of this agent alone, after the change if there is one.
    pub async fn own_keys(&self, change: Option<Change>) -> Result<OwnKeys, Stopped> {
        let (asker, answered) = oneshot::channel();
        self.send(Request::KeyManagement(KeyRequest::Change(change, asker)))
            .await?;
        self.answer(answered).await
    }

    /// Stops the driver without leaving the cluster. Returns when the driver's sockets are closed.
    pub async fn stop(&self) {
        if self.send(Request::Stop).await.is_ok() {
            self.requests.closed().await;
        }
    }

    /// The driver's counters. They can also be read after the driver has ended.
    pub fn counters(&self) -> DriverCounters {
        self.ledger.counters.read()
    }

    /// The hosts from which this agent has rejected packets or streams in the last ten minutes, at most eight of them.
    pub fn rejected_senders(&self) -> Vec<IpAddr> {
        self.ledger.rejected_senders()
    }

    /// The number of packets that the primary key has sealed since the start; 0 without encryption.
    pub fn sealed_by_primary(&self) -> u64 {
        self.ledger.sealed_by_primary.load(Relaxed)
    }

    /// The estimated number of packets that all members together have sealed with the primary key since this agent
    /// started.
    pub fn sealed_by_all(&self) -> u64 {
        self.ledger.sealed_by_all.load(Relaxed)
    }

    /// Takes the statistics of node and network since the last call. Only one caller may use this function, because it
    /// resets them.
    pub async fn take_measures(&self) -> Result<(SwimMeasures, SerfMeasures, Traffic), Stopped> {
        let (measures, taken) = oneshot::channel();
        self.send(Request::TakeMeasures(measures)).await?;
        let (swim, serf) = self.answer(taken).await?;
        Ok((swim, serf, std::mem::take(&mut *self.ledger.traffic())))
    }

    pub(super) async fn send(&self, request: Request) -> Result<(), Stopped> {
        self.requests.send(request).await.map_err(|_| Stopped)
    }

    /// Waits for the answer to a request. Another thread may send a request at the moment at which the driver ends.
    /// Such a request stays in the closed channel, together with the sender of its answer, so this function also
    /// watches the channel.
    async fn answer<T>(&self, mut answer: oneshot::Receiver<T>) -> Result<T, Stopped> {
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
    async fn a_request_that_meets_the_end_of_the_driver_is_answered() {
        let local = ([127, 0, 0, 1], 7946).into();
        let (_, address) = watch::channel(OwnAddress {
            announced: local,
            local,
        });
        let (handle, requests, _events) = Handle::new(
            Arc::new(Ledger::new()),
            KeyStore::default(),
            address,
            Arc::default(),
        );
        let (answer, answered) = oneshot::channel();
        // The driver ends between the two steps in which a request is sent.
        let room = handle.requests.reserve().await.unwrap();
        drop(requests);
        room.send(Request::Keys(answer));
        let answer = timeout(Duration::from_secs(20), handle.answer(answered)).await;
        assert_eq!(answer.expect("no endless wait").err(), Some(Stopped));
    }
}
