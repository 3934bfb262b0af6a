//! A client of the Serf RPC protocol, for agents of Fyrd and Serf.
//!
//! A call sends its request and reads until the answer has come. If records of subscriptions arrive in between, the
//! client keeps them for [`Client::next_record`].

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use zeroize::Zeroizing;

use super::codec::{CodecError, decode};
use super::dial::{DialError, Stream, dial};
use super::frame::{FrameReader, MAX_RESPONSE_BYTES};
use super::types::*;
use crate::go;
use crate::rpc::stats::Stats;
use fyrd_runtime::members::ready::DRAIN;
use fyrd_runtime::problem::{Advice, KEY};

/// The time limit for connecting, and for sending a request.
pub const DIAL_AND_WRITE_LIMIT: Duration = Duration::from_secs(10);

/// The maximum time that an agent waits for the reports of members.
pub const SURVEY_TIME_MAX: Duration = Duration::from_secs(15);

/// The maximum number of records that the client keeps while it waits for an answer. An agent buffers at most 512
/// records for a slow subscriber, so more than this means a misbehaving agent.
const MAX_KEPT_RECORDS: usize = 64 << 10;

/// The reason why a call failed. The texts are those of Serf's command line.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No connection could be opened.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The agent refused the request with this text.
    #[error("{0}")]
    Refused(String),
    /// The agent does not know the request.
    #[error("the agent does not support this request: it is Serf, or an older version of Fyrd")]
    Unsupported,
    /// The agent has accepted the request but does not answer.
    #[error("no response from the agent within {0:?}: it is suspended or overloaded (see -rpc-timeout)")]
    Silent(Duration),
    /// The connection ended before the answer or record.
    #[error("client closed")]
    Closed,
    /// The request could not be sent.
    #[error("write: {}", go::os_error(.0))]
    Write(io::Error),
    /// The agent sent bytes that are not the protocol.
    #[error("malformed response from the agent: {0}")]
    Malformed(#[from] CodecError),
    /// The agent answered a request that was not made.
    #[error("the agent responded to request {0}, which was never sent")]
    Unasked(u64),
    /// Too many records arrived before an answer.
    #[error("the agent sent more than {MAX_KEPT_RECORDS} records before its response")]
    Flooded,
}

impl ClientError {
    /// Turns a refusal into [`ClientError::Unsupported`] if the agent does not know the request.
    fn or_unsupported(self) -> ClientError {
        match self {
            ClientError::Refused(reason) if reason == UNSUPPORTED_COMMAND => ClientError::Unsupported,
            other => other,
        }
    }
}

impl Advice for ClientError {
    fn advice(&self) -> Option<&'static str> {
        match self {
            ClientError::Dial(error) => error.advice(),
            ClientError::Refused(text) => advice_on_refusal(text),
            _ => None,
        }
    }
}

/// Advice about a refusal. The agent may be Serf's and only sends a text, so this function has to search that text.
pub(crate) fn advice_on_refusal(text: &str) -> Option<&'static str> {
    const KNOWN: [(&str, &str); 5] = [
        (
            "Invalid authentication token",
            "The agent has a different token, or none. Pass the rpc_auth value from its configuration with -rpc-auth \
             or SERF_RPC_AUTH.",
        ),
        (
            "Authentication required",
            "This agent requires a token. Pass the rpc_auth value from its configuration with -rpc-auth=TOKEN or \
             SERF_RPC_AUTH.",
        ),
        ("illegal base64 data", KEY),
        ("key size must be", KEY),
        (
            "nknown log level",
            "Valid levels are trace, debug, info, warn and err.",
        ),
    ];
    let known = KNOWN.iter().find(|(part, _)| text.contains(part));
    known.map(|(_, advice)| *advice)
}

/// A record that a subscription has received.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    /// An event, for [`Client::stream`].
    Event(EventRecord),
    /// A log line, for [`Client::monitor`].
    Log(String),
    /// An answer, for [`Client::query`]. A record of the kind `Done` is the last record.
    Query(QueryRecord),
}

/// The type of a subscription's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subscription {
    Events,
    Logs,
    Answers,
    /// The subscription is over. Late records are dropped.
    Ended,
}

/// A connection to an agent, after the handshake.
pub struct Client {
    /// The time limit for requests that the agent can answer at once; `None` means no limit.
    max_wait: Option<Duration>,
    reader: FrameReader<ReadHalf<Box<dyn Stream>>>,
    writer: WriteHalf<Box<dyn Stream>>,
    last_seq: u64,
    subscriptions: BTreeMap<u64, Subscription>,
    kept: VecDeque<(u64, Record)>,
    /// The header of a record whose body has not arrived yet. Keeping it here makes calls cancel safe.
    header: Option<ResponseHeader>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("last_seq", &self.last_seq)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to `HOST:PORT` or `unix:PATH` and performs the handshake. `max_wait` is the time limit for requests
    /// that the agent can answer at once. Joins, leaves and changes of keys and tags have no limit.
    pub async fn connect(address: &str, max_wait: Option<Duration>) -> Result<Client, ClientError> {
        let stream = dial(address, DIAL_AND_WRITE_LIMIT).await?;
        Client::over(stream, max_wait).await
    }

    /// Performs the handshake over a connected stream.
    pub async fn over(stream: Box<dyn Stream>, max_wait: Option<Duration>) -> Result<Client, ClientError> {
        let (reader, writer) = tokio::io::split(stream);
        let mut client = Client {
            max_wait,
            reader: FrameReader::new(reader, MAX_RESPONSE_BYTES),
            writer,
            last_seq: 0,
            subscriptions: BTreeMap::new(),
            kept: VecDeque::new(),
            header: None,
        };
        client
            .order(&Request::Handshake(HandshakeRequest { version: IPC_VERSION }))
            .await?;
        Ok(client)
    }

    /// Sends the agent's token.
    pub async fn auth(&mut self, token: Zeroizing<String>) -> Result<(), ClientError> {
        self.order(&Request::Auth(AuthRequest { auth_key: token })).await
    }

    /// Lists all members.
    pub async fn members(&mut self) -> Result<Vec<Member>, ClientError> {
        self.ask::<MembersResponse>(&Request::Members)
            .await
            .map(|answer| answer.members)
    }

    /// Lists the members that match.
    pub async fn members_filtered(
        &mut self,
        filter: MembersFilteredRequest,
    ) -> Result<Vec<Member>, ClientError> {
        self.ask::<MembersResponse>(&Request::MembersFiltered(filter))
            .await
            .map(|answer| answer.members)
    }

    /// Lists the members that match, including those that failed before the agent met them.
    pub async fn counted_members(
        &mut self,
        filter: MembersFilteredRequest,
    ) -> Result<CountedMembers, ClientError> {
        let inherited = true;
        self.ask(&Request::MembersFiltered(MembersFilteredRequest {
            inherited,
            ..filter
        }))
        .await
    }

    /// Lists the members that match, with further facts about each, and the sites if all members match.
    pub async fn members_long(
        &mut self,
        filter: MembersFilteredRequest,
    ) -> Result<(Vec<(Member, MemberReport)>, Vec<SiteReport>), ClientError> {
        let request = Request::MembersLong(filter);
        let answer: MembersLongResponse = self.ask_extension(&request).await?;
        let missing = std::iter::repeat_with(MemberReport::default);
        let reports = answer.reports.into_iter().chain(missing);
        Ok((answer.members.into_iter().zip(reports).collect(), answer.sites))
    }

    /// Joins a cluster. Returns the number of addresses that answered, and the errors of the other addresses if the
    /// agent sends them.
    pub async fn join(&mut self, existing: Vec<String>, replay: bool) -> Result<JoinResponse, ClientError> {
        let request = Request::Join(JoinRequest {
            detail: true,
            existing,
            replay,
        });
        self.ask(&request).await
    }

    /// Makes the agent leave the cluster and exit. Returns when the agent has left.
    pub async fn leave(&mut self) -> Result<(), ClientError> {
        self.order(&Request::Leave).await
    }

    /// Marks a failed member as left, or removes it.
    pub async fn force_leave(&mut self, node: String, prune: bool) -> Result<(), ClientError> {
        self.order(&Request::ForceLeave(ForceLeaveRequest { node, prune }))
            .await
    }

    /// Marks all members as left that have been failed for at least this long. Returns their names.
    pub async fn force_leave_failed_members(
        &mut self,
        failed_for: Duration,
        prune: bool,
    ) -> Result<Vec<String>, ClientError> {
        let failed_for = u64::try_from(failed_for.as_nanos()).unwrap_or(u64::MAX);
        let request = Request::ForceLeaveFailed(ForceLeaveFailedRequest { failed_for, prune });
        let answer: ForceLeaveFailedResponse = self.ask_extension(&request).await?;
        Ok(answer.names)
    }

    /// Changes the agent's tags. The agent first deletes tags, then sets tags.
    pub async fn tags(
        &mut self,
        tags: BTreeMap<String, String>,
        delete_tags: Vec<String>,
    ) -> Result<(), ClientError> {
        let request = TagsRequest {
            delete_tags,
            tags,
            ..TagsRequest::default()
        };
        self.order(&Request::Tags(request)).await
    }

    /// Ends the drain of the agent's host once its checks pass, or after this time. A Serf agent or an older
    /// Fyrd agent ends the drain at once.
    pub async fn end_drain(&mut self, max_wait: Duration) -> Result<(), ClientError> {
        let request = TagsRequest {
            delete_tags: vec![DRAIN.to_owned()],
            end_drain: Some(u64::try_from(max_wait.as_nanos()).unwrap_or(u64::MAX)),
            ..TagsRequest::default()
        };
        self.order(&Request::Tags(request)).await
    }

    /// Reads the agent's statistics, in groups.
    pub async fn stats(&mut self) -> Result<Stats, ClientError> {
        Ok(self.ask::<StatsResponse>(&Request::Stats).await?.0)
    }

    /// Lists the agent's event handlers, and the files that cannot be handlers.
    pub async fn handlers(&mut self) -> Result<Vec<HandlerReport>, ClientError> {
        let answer: HandlersResponse = self.ask_extension(&Request::Handlers).await?;
        Ok(answer.handlers)
    }

    /// Lists the members whose last acknowledgement of a query was relayed, each with its relay.
    pub async fn relayed_acks(&mut self) -> Result<BTreeMap<String, String>, ClientError> {
        let answer: RelayedAcksResponse = self.ask_extension(&Request::RelayedAcks).await?;
        Ok(answer.relays)
    }

    /// Has the agent test its network path to other hosts.
    pub async fn ping(&mut self, request: PingRequest) -> Result<Vec<PingResult>, ClientError> {
        let answer: PingResponse = self.ask_extension(&Request::Ping(request)).await?;
        Ok(answer.results)
    }

    /// Reads a node's network coordinate, if the agent knows it.
    pub async fn get_coordinate(&mut self, node: String) -> Result<Option<Coordinate>, ClientError> {
        let request = Request::GetCoordinate(CoordinateRequest { node });
        let answer = self.ask::<CoordinateResponse>(&request).await?;
        Ok(answer.ok.then_some(answer.coord))
    }

    /// Sends a user event.
    pub async fn event(&mut self, event: EventRequest) -> Result<(), ClientError> {
        self.order(&Request::Event(event)).await
    }

    /// Installs, uses, removes or lists keys. The answer comes together with the agent's error text, which is empty for
    /// success. On an error, the answer tells which members failed.
    pub async fn keys(&mut self, request: KeyOperation) -> Result<(KeyResponse, String), ClientError> {
        let request = match request {
            KeyOperation::Install(key) => Request::InstallKey(KeyRequest { key }),
            KeyOperation::Use(key) => Request::UseKey(KeyRequest { key }),
            KeyOperation::Remove(key) => Request::RemoveKey(KeyRequest { key }),
            KeyOperation::List => Request::ListKeys,
        };
        let seq = self.send(&request).await?;
        let error = self.answer(seq).await?;
        match self.body::<KeyResponse>(&error).await? {
            Some(response) => Ok((response, error)),
            None => Err(ClientError::Refused(error)),
        }
    }

    /// Changes or lists the keys of this agent alone.
    pub async fn own_keys(&mut self, request: OwnKeysRequest) -> Result<Vec<OwnKeyReport>, ClientError> {
        let answer: OwnKeysResponse = self.ask_extension(&Request::OwnKeys(request)).await?;
        Ok(answer.keys)
    }

    /// Lists the host keys, after the changes that the request asks for.
    pub async fn hosts(&mut self, request: HostsRequest) -> Result<HostsResponse, ClientError> {
        self.ask_extension(&Request::Hosts(request)).await
    }

    /// Starts or continues a rotation that ends with this connection, and waits a moment for its progress.
    pub async fn rotate(&mut self, request: RotateRequest) -> Result<RotateResponse, ClientError> {
        self.ask_extension(&Request::Rotate(request)).await
    }

    /// Takes a step of a rotation that leaves a host out, on these members.
    pub async fn rotate_without(
        &mut self,
        step: &str,
        members: Vec<String>,
    ) -> Result<RotateWithoutResponse, ClientError> {
        let step = step.to_owned();
        let request = Request::RotateWithout(RotateWithoutRequest { members, step });
        self.ask_extension(&request).await
    }

    /// Starts a query. Returns the number that its records carry.
    pub async fn query(&mut self, query: QueryRequest) -> Result<u64, ClientError> {
        self.subscribe(&Request::Query(query), Subscription::Answers)
            .await
    }

    /// Subscribes to events. `filter` is a comma-separated list of event filters, or `*`.
    pub async fn stream(&mut self, filter: String) -> Result<u64, ClientError> {
        self.subscribe(
            &Request::Stream(StreamRequest { r#type: filter }),
            Subscription::Events,
        )
        .await
    }

    /// Subscribes to log lines that have at least the level `log_level`.
    pub async fn monitor(&mut self, log_level: String) -> Result<u64, ClientError> {
        self.subscribe(
            &Request::Monitor(MonitorRequest { log_level }),
            Subscription::Logs,
        )
        .await
    }

    /// Ends a stream or monitor, and drops its remaining records.
    pub async fn stop(&mut self, subscription: u64) -> Result<(), ClientError> {
        self.end(subscription);
        self.kept.retain(|(seq, _)| *seq != subscription);
        self.order(&Request::Stop(StopRequest { stop: subscription }))
            .await
    }

    /// Answers a query that came as an event.
    pub async fn respond(&mut self, id: u64, payload: Vec<u8>) -> Result<(), ClientError> {
        self.order(&Request::Respond(RespondRequest { id, payload }))
            .await
    }

    /// Waits for the next record of any subscription. Returns it with the subscription's number. Cancel safe.
    pub async fn next_record(&mut self) -> Result<(u64, Record), ClientError> {
        loop {
            if let Some(record) = self.kept.pop_front() {
                return Ok(record);
            }
            let header = self.receive_header().await?;
            self.receive_record(header.seq).await?;
        }
    }

    /// Sends a request whose answer has no body.
    async fn order(&mut self, request: &Request) -> Result<(), ClientError> {
        let max_wait = self.timeout_for(request);
        within(max_wait, self.order_patiently(request)).await
    }

    async fn order_patiently(&mut self, request: &Request) -> Result<(), ClientError> {
        let seq = self.send(request).await?;
        match self.answer(seq).await? {
            error if error.is_empty() => Ok(()),
            error => Err(ClientError::Refused(error)),
        }
    }

    /// Sends a request whose answer has a body. Most errors come with a body too.
    async fn ask<B: DeserializeOwned>(&mut self, request: &Request) -> Result<B, ClientError> {
        let max_wait = self.timeout_for(request);
        within(max_wait, self.ask_patiently(request)).await
    }

    /// Like `ask`, for a command that Serf and older releases may not know.
    async fn ask_extension<B: DeserializeOwned>(&mut self, request: &Request) -> Result<B, ClientError> {
        self.ask(request).await.map_err(ClientError::or_unsupported)
    }

    async fn ask_patiently<B: DeserializeOwned>(&mut self, request: &Request) -> Result<B, ClientError> {
        let seq = self.send(request).await?;
        let error = self.answer(seq).await?;
        match self.body(&error).await? {
            Some(body) if error.is_empty() => Ok(body),
            _ => Err(ClientError::Refused(error)),
        }
    }

    /// The time limit for the answer to this request.
    fn timeout_for(&self, request: &Request) -> Option<Duration> {
        match request {
            Request::Join(_)
            | Request::Leave
            | Request::ForceLeave(_)
            | Request::ForceLeaveFailed(_)
            | Request::Ping(_)
            | Request::Tags(_)
            | Request::RotateWithout(_) => None,
            // The agent first waits for the members.
            Request::MembersLong(_) => self.max_wait.map(|max_wait| max_wait + SURVEY_TIME_MAX),
            _ => self.max_wait,
        }
    }

    async fn subscribe(&mut self, request: &Request, kind: Subscription) -> Result<u64, ClientError> {
        self.order(request).await?;
        self.subscriptions.insert(self.last_seq, kind);
        Ok(self.last_seq)
    }

    async fn send(&mut self, request: &Request) -> Result<u64, ClientError> {
        self.last_seq += 1;
        let bytes = request.encode(self.last_seq)?;
        let write = async {
            self.writer.write_all(&bytes).await?;
            self.writer.flush().await
        };
        match tokio::time::timeout(DIAL_AND_WRITE_LIMIT, write).await {
            Ok(Ok(())) => Ok(self.last_seq),
            Ok(Err(error)) => Err(ClientError::Write(error)),
            Err(_) => Err(ClientError::Write(io::Error::other("i/o timeout"))),
        }
    }

    /// Reads until the answer to request `seq`, and returns its error text.
    async fn answer(&mut self, seq: u64) -> Result<String, ClientError> {
        loop {
            let header = self.receive_header().await?;
            if header.seq == seq {
                self.header = None;
                return Ok(header.error);
            }
            if header.seq == 0 && !header.error.is_empty() {
                // With this message, the agent gives the reason for closing the connection.
                return Err(ClientError::Refused(header.error));
            }
            self.receive_record(header.seq).await?;
            if self.kept.len() > MAX_KEPT_RECORDS {
                return Err(ClientError::Flooded);
            }
        }
    }

    /// Reads the body of an answer. `None` if there is no body, because the agent sent an error before it read the
    /// command.
    async fn body<B: DeserializeOwned>(&mut self, error: &str) -> Result<Option<B>, ClientError> {
        const BODILESS: [&str; 3] = [
            "Authentication required",
            "Handshake required",
            "Unsupported command",
        ];
        if BODILESS.contains(&error) {
            return Ok(None);
        }
        match self.receive().await {
            Ok(bytes) => Ok(Some(decode(bytes)?)),
            Err(ClientError::Closed) if !error.is_empty() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    async fn receive_header(&mut self) -> Result<ResponseHeader, ClientError> {
        if self.header.is_none() {
            self.header = Some(decode(self.receive().await?)?);
        }
        Ok(self.header.clone().unwrap_or_default())
    }

    /// Reads the record that follows a header of the subscription `seq`. The record is kept unless the subscription has
    /// ended.
    async fn receive_record(&mut self, seq: u64) -> Result<(), ClientError> {
        let kind = *self.subscriptions.get(&seq).ok_or(ClientError::Unasked(seq))?;
        let bytes = self.receive().await?;
        let record = match kind {
            Subscription::Ended => None,
            Subscription::Events => Some(Record::Event(EventRecord::decode(bytes)?)),
            Subscription::Logs => Some(Record::Log(decode::<LogRecord>(bytes)?.log)),
            Subscription::Answers => Some(Record::Query(decode(bytes)?)),
        };
        self.header = None;
        let Some(mut record) = record else { return Ok(()) };
        if let Record::Query(answer) = &mut record
            && answer.from.is_empty()
        {
            // Serf's agent may send empty answers just before the end of a query. Serf's own client also
            // stops at the first empty answer.
            answer.r#type = QueryRecordKind::Done;
            self.end(seq);
        }
        self.kept.push_back((seq, record));
        Ok(())
    }

    fn end(&mut self, subscription: u64) {
        self.subscriptions.insert(subscription, Subscription::Ended);
    }

    async fn receive(&mut self) -> Result<&[u8], ClientError> {
        match self.reader.next().await {
            Ok(Some(bytes)) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(ClientError::Malformed(CodecError::Malformed(error.to_string())))
            }
            Ok(None) | Err(_) => Err(ClientError::Closed),
        }
    }
}

/// Waits for an answer for at most `max_wait`.
async fn within<T>(
    max_wait: Option<Duration>,
    answer: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    match max_wait {
        None => answer.await,
        Some(max_wait) => {
            let answered = tokio::time::timeout(max_wait, answer).await;
            answered.unwrap_or(Err(ClientError::Silent(max_wait)))
        }
    }
}

/// An operation on the cluster's keys. The keys are written in base64.
#[derive(Clone)]
pub enum KeyOperation {
    /// Installs this key on all members.
    Install(Zeroizing<String>),
    /// Makes this key the primary key on all members.
    Use(Zeroizing<String>),
    /// Removes this key from all members.
    Remove(Zeroizing<String>),
    /// Lists the keys of all members.
    List,
}

impl KeyOperation {
    /// True if a member that misses this change may become unable to decrypt the messages of other members.
    pub(crate) fn cuts_off(&self) -> bool {
        matches!(self, KeyOperation::Use(_) | KeyOperation::Remove(_))
    }
}

impl fmt::Debug for KeyOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            KeyOperation::Install(_) => "Install([hidden])",
            KeyOperation::Use(_) => "Use([hidden])",
            KeyOperation::Remove(_) => "Remove([hidden])",
            KeyOperation::List => "List",
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, DuplexStream};

    use super::*;
    use crate::rpc::codec::encode_into;

    /// An agent that accepts a number of requests and then sends prepared bytes.
    struct Agent(DuplexStream);

    impl Agent {
        async fn shake_hands() -> (Client, Agent) {
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            let mut agent = Agent(theirs);
            agent.answer(1, "").await;
            (Client::over(Box::new(ours), None).await.unwrap(), agent)
        }

        async fn send(&mut self, body: &(impl serde::Serialize + Sync)) {
            let mut bytes = Vec::new();
            encode_into(body, &mut bytes).unwrap();
            self.0.write_all(&bytes).await.unwrap();
        }

        async fn answer(&mut self, seq: u64, error: &str) {
            self.send(&ResponseHeader {
                error: error.to_owned(),
                seq,
            })
            .await;
        }
    }

    fn log(text: &str) -> LogRecord {
        LogRecord { log: text.to_owned() }
    }

    #[tokio::test]
    async fn a_call_gets_its_answer() {
        let (mut client, mut agent) = Agent::shake_hands().await;
        agent.answer(2, "").await;
        let joined = JoinResponse {
            num: 3,
            failed: vec!["b".into()],
        };
        agent.send(&joined).await;
        assert_eq!(client.join(vec!["a".into()], false).await.unwrap(), joined);
        let mut sent = [0; 200];
        let length = agent.0.read(&mut sent).await.unwrap();
        let mut expected = Request::Handshake(HandshakeRequest { version: 1 })
            .encode(1)
            .unwrap()
            .to_vec();
        let join = JoinRequest {
            detail: true,
            existing: vec!["a".into()],
            replay: false,
        };
        expected.extend_from_slice(&Request::Join(join).encode(2).unwrap());
        assert_eq!(sent[..length], expected);
    }

    #[tokio::test]
    async fn records_between_answers_are_kept() {
        let (mut client, mut agent) = Agent::shake_hands().await;
        agent.answer(2, "").await;
        assert_eq!(client.monitor("INFO".into()).await.unwrap(), 2);
        agent.answer(2, "").await;
        agent.send(&log("one")).await;
        agent.answer(3, "").await;
        client.force_leave("x".into(), false).await.unwrap();
        agent.answer(2, "").await;
        agent.send(&log("two")).await;
        assert_eq!(
            client.next_record().await.unwrap(),
            (2, Record::Log("one".into()))
        );
        assert_eq!(
            client.next_record().await.unwrap(),
            (2, Record::Log("two".into()))
        );
    }

    #[tokio::test]
    async fn a_dropped_wait_loses_nothing() {
        let (mut client, mut agent) = Agent::shake_hands().await;
        agent.answer(2, "").await;
        client.monitor("INFO".into()).await.unwrap();
        agent.answer(2, "").await;
        tokio::select! {
            biased;
            record = client.next_record() => panic!("{record:?}"),
            () = tokio::task::yield_now() => {}
        }
        agent.send(&log("one")).await;
        assert_eq!(
            client.next_record().await.unwrap(),
            (2, Record::Log("one".into()))
        );
    }

    #[tokio::test]
    async fn records_of_a_stopped_stream_are_dropped() {
        let (mut client, mut agent) = Agent::shake_hands().await;
        agent.answer(2, "").await;
        client.monitor("INFO".into()).await.unwrap();
        agent.answer(2, "").await;
        agent.send(&log("late")).await;
        agent.answer(3, "").await;
        client.stop(2).await.unwrap();
        drop(agent);
        assert!(matches!(client.next_record().await, Err(ClientError::Closed)));
    }

    #[tokio::test]
    async fn an_empty_name_ends_a_query() {
        let (mut client, mut agent) = Agent::shake_hands().await;
        agent.answer(2, "").await;
        client.query(QueryRequest::default()).await.unwrap();
        let spurious = QueryRecord {
            r#type: QueryRecordKind::Ack,
            ..QueryRecord::default()
        };
        for _ in 0..2 {
            agent.answer(2, "").await;
            agent.send(&spurious).await;
        }
        assert_eq!(
            client.next_record().await.unwrap(),
            (2, Record::Query(QueryRecord::default()))
        );
        drop(agent);
        assert!(matches!(client.next_record().await, Err(ClientError::Closed)));
    }

    #[tokio::test]
    async fn errors_come_with_and_without_bodies() {
        let (mut client, mut agent) = Agent::shake_hands().await;
        agent.answer(2, "cannot join").await;
        agent.send(&JoinResponse::default()).await;
        assert_eq!(
            client.join(vec![], false).await.unwrap_err().to_string(),
            "cannot join"
        );
        agent.answer(3, "Authentication required").await;
        assert_eq!(
            client.members().await.unwrap_err().to_string(),
            "Authentication required"
        );
        agent.answer(4, "1/2 nodes reported failure").await;
        agent
            .send(&KeyResponse {
                num_err: 1,
                ..KeyResponse::default()
            })
            .await;
        let (response, error) = client.keys(KeyOperation::List).await.unwrap();
        assert_eq!(
            (response.num_err, error.as_str()),
            (1, "1/2 nodes reported failure")
        );
        let last_words = async {
            agent.answer(5, "last words").await;
            drop(agent);
        };
        let (result, ()) = tokio::join!(client.stats(), last_words);
        assert_eq!(result.unwrap_err().to_string(), "last words");
    }

    #[tokio::test]
    async fn a_closed_connection_and_malformed_bytes_are_different_errors() {
        let (mut client, mut agent) = Agent::shake_hands().await;
        agent.answer(9, "").await;
        assert!(matches!(client.leave().await, Err(ClientError::Unasked(9))));
        let (mut client, mut agent) = Agent::shake_hands().await;
        agent.0.write_all(&[0xc1]).await.unwrap();
        assert!(matches!(client.leave().await, Err(ClientError::Malformed(_))));
        let (mut client, agent) = Agent::shake_hands().await;
        let waiting = client.leave();
        let close = async { drop(agent) };
        let (result, ()) = tokio::join!(waiting, close);
        assert_eq!(result.unwrap_err().to_string(), "client closed");
    }
}
