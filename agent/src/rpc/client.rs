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
use fyrd_runtime::problem::{Advice, KEY_FORMAT_ADVICE};
use fyrd_runtime::survey::SURVEY_TIME_MAX;

/// The timeout for connecting, and for sending a request.
pub const DIAL_AND_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of records that the client keeps while it waits for an answer. An agent buffers at most 512
/// records for a slow subscriber, so more than this means a misbehaving agent.
const MAX_BUFFERED_RECORDS: usize = 64 << 10;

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
    #[error("the agent does not support this request: it runs Serf")]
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
    UnexpectedSeq(u64),
    /// Too many records arrived before an answer.
    #[error("the agent sent more than {MAX_BUFFERED_RECORDS} records before its response")]
    TooManyRecords,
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
    const ADVICE_BY_ERROR: [(&str, &str); 5] = [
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
        ("illegal base64 data", KEY_FORMAT_ADVICE),
        ("key size must be", KEY_FORMAT_ADVICE),
        (
            "nknown log level",
            "Valid levels are trace, debug, info, warn and err.",
        ),
    ];
    let known = ADVICE_BY_ERROR.iter().find(|(part, _)| text.contains(part));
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
    /// The timeout for requests that the agent can answer at once; `None` means no limit.
    max_wait: Option<Duration>,
    reader: FrameReader<ReadHalf<Box<dyn Stream>>>,
    writer: WriteHalf<Box<dyn Stream>>,
    last_seq: u64,
    subscriptions: BTreeMap<u64, Subscription>,
    buffered: VecDeque<(u64, Record)>,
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
    /// Connects to `HOST:PORT` or `unix:PATH` and performs the handshake. `max_wait` is the timeout for requests
    /// that the agent can answer at once. Joins, leaves and changes of keys and tags have no limit.
    pub async fn connect(address: &str, max_wait: Option<Duration>) -> Result<Client, ClientError> {
        let stream = dial(address, DIAL_AND_WRITE_TIMEOUT).await?;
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
            buffered: VecDeque::new(),
            header: None,
        };

        client
            .call(&Request::Handshake(HandshakeRequest { version: IPC_VERSION }))
            .await?;
        Ok(client)
    }

    /// Sends the agent's token.
    pub async fn auth(&mut self, token: Zeroizing<String>) -> Result<(), ClientError> {
        self.call(&Request::Auth(AuthRequest { auth_key: token })).await
    }

    /// Lists all members.
    pub async fn members(&mut self) -> Result<Vec<Member>, ClientError> {
        self.fetch::<MembersResponse>(&Request::Members)
            .await
            .map(|answer| answer.members)
    }

    /// Lists the members that match.
    pub async fn members_filtered(
        &mut self,
        filter: MembersFilteredRequest,
    ) -> Result<Vec<Member>, ClientError> {
        self.fetch::<MembersResponse>(&Request::MembersFiltered(filter))
            .await
            .map(|answer| answer.members)
    }

    /// Lists the members that match, including those that had already failed when the agent first learned of them.
    pub async fn counted_members(
        &mut self,
        filter: MembersFilteredRequest,
    ) -> Result<CountedMembers, ClientError> {
        let inherited = true;
        self.fetch(&Request::MembersFiltered(MembersFilteredRequest {
            inherited,
            ..filter
        }))
        .await
    }

    /// Lists the members that match, with more details about each, and the sites if all members match.
    pub async fn members_long(
        &mut self,
        filter: MembersFilteredRequest,
    ) -> Result<(Vec<(Member, MemberReport)>, Vec<SiteReport>), ClientError> {
        let request = Request::MembersLong(filter);
        let answer: MembersLongResponse = self.fetch_extension(&request).await?;
        let missing = std::iter::repeat_with(MemberReport::default);
        let reports = answer.reports.into_iter().chain(missing);
        Ok((answer.members.into_iter().zip(reports).collect(), answer.sites))
    }

    /// Joins a cluster. Returns the number of addresses that answered, and the errors of the other addresses if the
    /// agent sends them.
    pub async fn join(&mut self, existing: Vec<String>, replay: bool) -> Result<JoinResponse, ClientError> {
        match self.try_join(existing, replay).await? {
            (response, error) if error.is_empty() => Ok(response),
            (_, error) => Err(ClientError::Refused(error)),
        }
    }

    /// Like [`Client::join`], but a failed join returns its response too, beside the agent's error.
    pub async fn try_join(
        &mut self,
        existing: Vec<String>,
        replay: bool,
    ) -> Result<(JoinResponse, String), ClientError> {
        let request = Request::Join(JoinRequest {
            detail: true,
            existing,
            replay,
        });
        self.fetch_with_error(&request).await
    }

    /// Makes the agent leave the cluster and exit. Returns when the agent has left.
    pub async fn leave(&mut self) -> Result<(), ClientError> {
        self.call(&Request::Leave).await
    }

    /// Marks a failed member as left, or removes it.
    pub async fn force_leave(&mut self, node: String, prune: bool) -> Result<(), ClientError> {
        self.call(&Request::ForceLeave(ForceLeaveRequest { node, prune }))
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
        let answer: ForceLeaveFailedResponse = self.fetch_extension(&request).await?;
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
        self.call(&Request::Tags(request)).await
    }

    /// Ends the drain of the agent's host once its checks pass, or after this time. A Serf agent ends it at once.
    pub async fn end_drain(&mut self, max_wait: Duration) -> Result<(), ClientError> {
        let request = TagsRequest {
            delete_tags: vec![DRAIN.to_owned()],
            end_drain: Some(u64::try_from(max_wait.as_nanos()).unwrap_or(u64::MAX)),
            ..TagsRequest::default()
        };
        self.call(&Request::Tags(request)).await
    }

    /// Reads the agent's statistics, in groups.
    pub async fn stats(&mut self) -> Result<Stats, ClientError> {
        Ok(self.fetch::<StatsResponse>(&Request::Stats).await?.0)
    }

    /// Lists the agent's event handlers, and the files that cannot be handlers.
    pub async fn handlers(&mut self) -> Result<Vec<HandlerReport>, ClientError> {
        let answer: HandlersResponse = self.fetch_extension(&Request::Handlers).await?;
        Ok(answer.handlers)
    }

    /// Lists the members whose last acknowledgement of a query was relayed, each with its relay.
    pub async fn relayed_acks(&mut self) -> Result<BTreeMap<String, String>, ClientError> {
        let answer: RelayedAcksResponse = self.fetch_extension(&Request::RelayedAcks).await?;
        Ok(answer.relays)
    }

    /// Has the agent test its network path to other hosts.
    pub async fn ping(&mut self, request: PingRequest) -> Result<Vec<PingResult>, ClientError> {
        let answer: PingResponse = self.fetch_extension(&Request::Ping(request)).await?;
        Ok(answer.results)
    }

    /// Reads a node's network coordinate, if the agent knows it.
    pub async fn get_coordinate(&mut self, node: String) -> Result<Option<Coordinate>, ClientError> {
        let request = Request::GetCoordinate(CoordinateRequest { node });
        let answer = self.fetch::<CoordinateResponse>(&request).await?;
        Ok(answer.ok.then_some(answer.coord))
    }

    /// Sends a user event.
    pub async fn event(&mut self, event: EventRequest) -> Result<(), ClientError> {
        self.call(&Request::Event(event)).await
    }

    /// Lists the agent's recent user events, newest first.
    pub async fn list_events(&mut self) -> Result<Vec<ListedEvent>, ClientError> {
        let answer: ListEventsResponse = self.fetch_extension(&Request::ListEvents).await?;
        Ok(answer.events)
    }

    /// Begins or continues to ask the members about a user event, and waits a moment for their results.
    pub async fn event_results(
        &mut self,
        request: EventResultsRequest,
    ) -> Result<EventResultsResponse, ClientError> {
        self.fetch_extension(&Request::EventResults(request)).await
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
        self.fetch_with_error(&request).await
    }

    /// Changes or lists the keys of this agent alone.
    pub async fn own_keys(&mut self, request: OwnKeysRequest) -> Result<Vec<OwnKeyReport>, ClientError> {
        let answer: OwnKeysResponse = self.fetch_extension(&Request::OwnKeys(request)).await?;
        Ok(answer.keys)
    }

    /// Gives a locked-out agent the cluster's key, and waits until it has rejoined.
    pub async fn recover_key(
        &mut self,
        request: RecoverKeyRequest,
    ) -> Result<RecoverKeyResponse, ClientError> {
        self.fetch_extension(&Request::RecoverKey(request)).await
    }

    /// Lists the host keys, after the changes that the request asks for.
    pub async fn hosts(&mut self, request: HostsRequest) -> Result<HostsResponse, ClientError> {
        self.fetch_extension(&Request::Hosts(request)).await
    }

    /// Starts or continues a rotation that ends with this connection, and waits a moment for its progress.
    pub async fn rotate(&mut self, request: RotateRequest) -> Result<RotateResponse, ClientError> {
        self.fetch_extension(&Request::Rotate(request)).await
    }

    /// Creates a recovery token for each of these hosts, with the new key of this connection's rotation.
    pub async fn recovery_tokens(
        &mut self,
        members: Vec<String>,
    ) -> Result<BTreeMap<String, String>, ClientError> {
        let step = "seal".to_owned();
        let request = Request::RotateWithout(RotateWithoutRequest { members, step });
        let answer: RotateWithoutResponse = self.fetch_extension(&request).await?;
        Ok(answer.texts)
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
        self.mark_ended(subscription);
        self.buffered.retain(|(seq, _)| *seq != subscription);
        self.call(&Request::Stop(StopRequest { stop: subscription }))
            .await
    }

    /// Answers a query that came as an event.
    pub async fn respond(&mut self, id: u64, payload: Vec<u8>) -> Result<(), ClientError> {
        self.call(&Request::Respond(RespondRequest { id, payload })).await
    }

    /// Waits for the next record of any subscription. Returns it with the subscription's number. Cancel safe.
    pub async fn next_record(&mut self) -> Result<(u64, Record), ClientError> {
        loop {
            if let Some(record) = self.buffered.pop_front() {
                return Ok(record);
            }
            let header = self.receive_header().await?;
            self.receive_record(header.seq).await?;
        }
    }

    /// Sends a request whose answer has no body.
    async fn call(&mut self, request: &Request) -> Result<(), ClientError> {
        let max_wait = self.timeout_for(request);
        with_timeout(max_wait, self.call_without_timeout(request)).await
    }

    async fn call_without_timeout(&mut self, request: &Request) -> Result<(), ClientError> {
        let seq = self.send(request).await?;
        match self.read_response(seq).await? {
            error if error.is_empty() => Ok(()),
            error => Err(ClientError::Refused(error)),
        }
    }

    /// Sends a request whose answer has a body. Most errors come with a body too.
    async fn fetch<B: DeserializeOwned>(&mut self, request: &Request) -> Result<B, ClientError> {
        let max_wait = self.timeout_for(request);
        with_timeout(max_wait, self.fetch_without_timeout(request)).await
    }

    /// Like `fetch`, for a command that Serf does not know.
    async fn fetch_extension<B: DeserializeOwned>(&mut self, request: &Request) -> Result<B, ClientError> {
        self.fetch(request).await.map_err(ClientError::or_unsupported)
    }

    async fn fetch_without_timeout<B: DeserializeOwned>(
        &mut self,
        request: &Request,
    ) -> Result<B, ClientError> {
        match self.fetch_with_error(request).await? {
            (body, error) if error.is_empty() => Ok(body),
            (_, error) => Err(ClientError::Refused(error)),
        }
    }

    /// Returns the body of the response, and the agent's error, which is empty on success. There is no timeout.
    async fn fetch_with_error<B: DeserializeOwned>(
        &mut self,
        request: &Request,
    ) -> Result<(B, String), ClientError> {
        let seq = self.send(request).await?;
        let error = self.read_response(seq).await?;
        match self.body(&error).await? {
            Some(body) => Ok((body, error)),
            None => Err(ClientError::Refused(error)),
        }
    }

    /// The timeout for the answer to this request.
    fn timeout_for(&self, request: &Request) -> Option<Duration> {
        match request {
            Request::Join(_)
            | Request::Leave
            | Request::ForceLeave(_)
            | Request::ForceLeaveFailed(_)
            | Request::Ping(_)
            | Request::RecoverKey(_)
            | Request::Tags(_)
            | Request::RotateWithout(_) => None,
            // The agent first waits for the members.
            Request::MembersLong(_) => self.max_wait.map(|max_wait| max_wait + SURVEY_TIME_MAX),
            _ => self.max_wait,
        }
    }

    async fn subscribe(&mut self, request: &Request, kind: Subscription) -> Result<u64, ClientError> {
        self.call(request).await?;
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
        match tokio::time::timeout(DIAL_AND_WRITE_TIMEOUT, write).await {
            Ok(Ok(())) => Ok(self.last_seq),
            Ok(Err(error)) => Err(ClientError::Write(error)),
            Err(_) => Err(ClientError::Write(io::Error::other("i/o timeout"))),
        }
    }

    /// Reads until the answer to request `seq`, and returns its error text.
    async fn read_response(&mut self, seq: u64) -> Result<String, ClientError> {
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
            if self.buffered.len() > MAX_BUFFERED_RECORDS {
                return Err(ClientError::TooManyRecords);
            }
        }
    }

    /// Reads the body of an answer. `None` if there is no body, because the agent sent an error before it read the
    /// command.
    async fn body<B: DeserializeOwned>(&mut self, error: &str) -> Result<Option<B>, ClientError> {
        const ERRORS_WITHOUT_BODY: [&str; 3] = [
            "Authentication required",
            "Handshake required",
            "Unsupported command",
        ];
        if ERRORS_WITHOUT_BODY.contains(&error) {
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
        let kind = *self
            .subscriptions
            .get(&seq)
            .ok_or(ClientError::UnexpectedSeq(seq))?;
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
            self.mark_ended(seq);
        }

        self.buffered.push_back((seq, record));
        Ok(())
    }

    fn mark_ended(&mut self, subscription: u64) {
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
async fn with_timeout<T>(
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
mod tests;
