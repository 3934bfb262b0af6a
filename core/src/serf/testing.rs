//! Drives one [`Serf`] in simulated time, in place of the SWIM layer and the driver, and describes each
//! of its outputs in one line of text.
//!
//! The node under test is "me". Its peers are named by single letters, and each name has a fixed address.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::broadcasts::USER_MESSAGE_TYPE;
use super::host_keys;
use super::memory::{InMemoryStore, MemberRecord, PersistedState, Record};
use super::{
    Answer, Effect, Event, NodeConfig, Outgoing, Packet, QueryUpdateKind, Serf, Startup, SwimRequest, Tags,
    tags,
};
use crate::addr::RawAddr;
use crate::swim::delegate::{Contact, Delegate, JoinId, JoinRequests};
use crate::swim::members::{Facts, State};
use crate::swim::profile::Profile;
use crate::time::Time;
use crate::wire::retry::{FLAG_FINISHED, FLAG_RUNNING, Retry};
use crate::wire::{
    FLAG_ACK, JoinIntent, LeaveIntent, PushPullState, Query, QueryResponse, SerfMessage, WireFailure,
    add_failures,
};

/// The time at which each node starts. It is late enough for failures that are days old.
pub(super) const START: Time = Time::from_nanos(1_000_000 * 1_000_000_000);

pub(super) const PORT: u16 = 7946;

pub(super) fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub(super) fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// The IP address of "me", of a letter, or of a numbered name such as "n7".
pub(super) fn ip_of(name: &str) -> [u8; 4] {
    match name.as_bytes() {
        b"me" => [10, 0, 0, 1],
        [letter] => [10, 0, 0, *letter],
        _ => {
            let [_, _, high, low] = name[1..].parse::<u32>().unwrap().to_be_bytes();
            [10, 1, high, low]
        }
    }
}

pub(super) fn addr_of(name: &str) -> SocketAddr {
    (ip_of(name), PORT).into()
}

/// The inverse of [`addr_of`]. Other addresses are shown as they are.
fn name_of(addr: SocketAddr) -> String {
    match (RawAddr::from(addr.ip()).as_bytes(), addr.port()) {
        ([10, 0, 0, 1], PORT) => "me".to_owned(),
        (&[10, 0, 0, letter], PORT) => char::from(letter).to_string(),
        (&[10, 1, high, low], PORT) => format!("n{}", u16::from_be_bytes([high, low])),
        _ => addr.to_string(),
    }
}

pub(super) fn facts_of(name: &str) -> Arc<Facts> {
    Arc::new(Facts {
        name: name.into(),
        addr: RawAddr::V4(ip_of(name)),
        port: PORT,
        meta: Box::default(),
        vsn: [1, 5, 2, 2, 5, 5],
    })
}

/// The facts of a member that has the usual address of `owner`.
pub(super) fn facts_at(name: &str, owner: &str) -> Arc<Facts> {
    Arc::new(Facts {
        name: name.into(),
        ..(*facts_of(owner)).clone()
    })
}

pub(super) fn facts_with_tags(name: &str, pairs: &[(&str, &str)]) -> Arc<Facts> {
    let pairs = pairs
        .iter()
        .map(|&(key, value)| (key.to_owned(), value.to_owned()));
    Arc::new(Facts {
        meta: tags::write(&pairs.collect::<Tags>(), 5).unwrap().into(),
        ..(*facts_of(name)).clone()
    })
}

pub(super) fn encode(message: &SerfMessage<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}

/// A gossiped query of member "a" with the ID 7 and a timeout of 10 s.
pub(super) fn query_from_a(ltime: u64, name: &str) -> Query<'_> {
    Query {
        ltime,
        id: 7,
        addr: &[10, 0, 0, b'a'],
        port: PORT,
        source_node: "a",
        timeout_ns: 10_000_000_000,
        name,
        ..Query::default()
    }
}

/// The node under test, with an in-memory snapshot.
pub(super) struct TestNode {
    pub serf: Serf,
    pub now: Time,
    /// The joins that the node has started, and that the test has not ended.
    pub joins: VecDeque<(JoinId, Vec<Contact>)>,
    /// Each Serf message that the node has sent or gossiped.
    pub sent: Vec<Vec<u8>>,
    snapshot: InMemoryStore,
    lines: Vec<String>,
    ignored: Vec<&'static str>,
}

impl TestNode {
    /// A new node that is alone.
    pub fn new() -> TestNode {
        TestNode::start(&PersistedState::default(), |_| {})
    }

    /// Starts a node with the `lan` profile. Its outputs include those of the start.
    pub fn start(persisted: &PersistedState, configure: impl FnOnce(&mut NodeConfig)) -> TestNode {
        TestNode::start_with(persisted, &Startup::default(), configure)
    }

    /// Like [`TestNode::start`], with what the driver knows about the start.
    pub fn start_with(
        persisted: &PersistedState,
        startup: &Startup,
        configure: impl FnOnce(&mut NodeConfig),
    ) -> TestNode {
        let mut config = NodeConfig::new("me", addr_of("me"), Profile::builtin("lan").unwrap(), 1);
        config.records = true;
        configure(&mut config);
        TestNode::start_at(START, persisted, startup, config)
    }

    fn start_at(now: Time, persisted: &PersistedState, startup: &Startup, config: NodeConfig) -> TestNode {
        let mut snapshot = InMemoryStore::default();
        let members = persisted.members.iter().cloned().map(Record::Member);
        let events = persisted.events.iter().cloned().map(Record::Event);
        let queries = persisted.queries.iter().copied().map(Record::Query);
        let early = persisted.early_events.iter().cloned().map(Record::EarlyEvent);
        let install = persisted.install.map(Record::Install);
        let holders = persisted.key_holders.iter().cloned().map(Record::KeyHolder);
        let keys = holders.chain(persisted.key_history.clone().map(Record::KeyHistory));
        for record in members
            .chain(events)
            .chain(queries)
            .chain(early)
            .chain(install)
            .chain(keys)
        {
            snapshot.apply(record);
        }

        let mut node = TestNode {
            serf: Serf::new(config, 0, (*facts_of("me")).clone(), persisted, startup, now),
            now,
            joins: VecDeque::new(),
            sent: Vec::new(),
            snapshot,
            lines: Vec::new(),
            ignored: vec!["store: install"],
        };

        node.alive("me");
        node.collect();
        node.lines.retain(|line| line != "member-join me");
        node
    }

    /// A new node that has joined these members.
    pub fn in_cluster(names: &[&str]) -> TestNode {
        TestNode::new().joined(names)
    }

    /// Lists these members after a push/pull, and discards the outputs so far.
    pub fn joined(mut self, names: &[&str]) -> TestNode {
        for name in names {
            self.alive(name);
        }
        self.push_pull(PushPullState {
            status_ltimes: names.iter().map(|name| (*name, 0)).collect(),
            ..PushPullState::default()
        });
        self.take();
        self
    }

    /// Leaves the lines with these prefixes out of all further descriptions.
    pub fn ignoring(mut self, prefixes: &[&'static str]) -> TestNode {
        self.ignored.extend(prefixes);
        self
    }

    /// Turns off the repair of lost gossip, as a profile with `as_serf` does.
    pub fn behaving_as_serf(mut self) -> TestNode {
        self.serf.cx.config.profile.repair_interval = Duration::ZERO;
        self
    }

    /// The state that the snapshot has now.
    pub fn stored(&mut self) -> PersistedState {
        self.collect();
        self.snapshot.mark(self.serf.snapshot_clocks());
        self.snapshot.persisted_state()
    }

    /// The next run, which starts now from the snapshot.
    pub fn restart(&mut self) -> TestNode {
        let persisted = self.stored();
        let config = self.serf.config().clone();
        TestNode::start_at(self.now, &persisted, &Startup::default(), config).ignoring(&self.ignored)
    }

    /// The SWIM layer reports a member as alive. Returns true if the member has to answer a ping first.
    pub fn alive(&mut self, name: &str) -> bool {
        self.serf.member_joined(self.now, &facts_of(name), false)
    }

    pub fn dead(&mut self, name: &str) {
        self.serf.member_gone(self.now, &facts_of(name), State::Dead);
    }

    /// The SWIM layer reports that a member has declared itself dead.
    pub fn left(&mut self, name: &str) {
        self.serf.member_gone(self.now, &facts_of(name), State::Left);
    }

    pub fn receive(&mut self, message: SerfMessage<'_>) {
        self.serf.user_message(self.now, &encode(&message));
    }

    pub fn join_intent(&mut self, node: &str, ltime: u64) {
        self.receive(SerfMessage::Join(JoinIntent { ltime, node }));
    }

    pub fn leave_intent(&mut self, node: &str, ltime: u64) {
        let prune = false;
        self.receive(SerfMessage::Leave(LeaveIntent {
            ltime,
            node,
            prune,
            forced: false,
        }));
    }

    pub fn prune_intent(&mut self, node: &str, ltime: u64) {
        let prune = true;
        self.receive(SerfMessage::Leave(LeaveIntent {
            ltime,
            node,
            prune,
            forced: false,
        }));
    }

    pub fn response(&mut self, (ltime, id): (u64, u32), from: &str, flags: u32, payload: &[u8]) {
        self.receive(SerfMessage::QueryResponse(QueryResponse {
            ltime,
            id,
            from,
            flags,
            payload,
        }));
    }

    /// Merges the state of a peer that reports no failures, as Serf does.
    pub fn push_pull(&mut self, state: PushPullState<'_>) {
        let state = encode(&SerfMessage::PushPull(state));
        self.serf.merge_state(self.now, &state, JoinRequests::default());
    }

    pub fn push_pull_with_failures(&mut self, failures: &[WireFailure<'_>]) {
        let mut state = encode(&SerfMessage::PushPull(PushPullState::default()));
        add_failures(failures.to_vec(), &mut state);
        self.serf.merge_state(self.now, &state, JoinRequests::default());
    }

    /// The last query or retry that the node has sent.
    pub fn last_query(&self) -> Query<'_> {
        let mut messages = self.sent.iter().rev();
        let query = messages.find_map(|bytes| match SerfMessage::decode(bytes) {
            Ok(SerfMessage::Query(query)) => Some(query),
            _ => None,
        });
        query.expect("the node has sent a query")
    }

    /// The member list that users see, as in "a alive, b failed".
    pub fn members(&self) -> String {
        let members = self.serf.members();
        let others = members.iter().filter(|member| &*member.name != "me");
        let others = others.map(|member| format!("{} {}", member.name, member.status.as_str()));
        others.collect::<Vec<_>>().join(", ")
    }

    /// One of the table sizes of [`Serf::lengths`].
    pub fn length(&self, table: &str) -> usize {
        let mut lengths = self.serf.lengths();
        lengths.find(|(name, _)| *name == table).unwrap().1
    }

    /// Lets time pass, and fires each timer at its deadline.
    pub fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.fire_next_timer(end) {}
        self.now = end;
    }

    /// Like [`TestNode::wait`], but returns each output with its time in milliseconds from now.
    pub fn timeline(&mut self, duration: Duration) -> Vec<(u128, String)> {
        let start = self.now;
        let mut timeline = Vec::new();
        loop {
            let elapsed = self.now.since(start).as_millis();
            timeline.extend(self.take().into_iter().map(|line| (elapsed, line)));
            if !self.fire_next_timer(start + duration) {
                self.now = start + duration;
                return timeline;
            }
        }
    }

    /// Waits for the next output, at most for `limit`. Returns how long that took.
    pub fn wait_for_output(&mut self, limit: Duration) -> Duration {
        let start = self.now;
        self.collect();
        while self.lines.is_empty() {
            if !self.fire_next_timer(start + limit) {
                self.now = start + limit;
                break;
            }
        }
        self.now.since(start)
    }

    /// Returns false if no timer is due by `end`.
    fn fire_next_timer(&mut self, end: Time) -> bool {
        self.collect();
        let Some(deadline) = self.serf.next_deadline().filter(|deadline| *deadline <= end) else {
            return false;
        };
        self.now = self.now.max(deadline);
        self.serf.handle_tick(self.now);
        assert!(self.serf.next_deadline() > Some(self.now), "a timer stays due");
        self.collect();
        true
    }

    /// Asserts all outputs since the last call. Effects come first, then requests to SWIM, then gossip.
    #[track_caller]
    pub fn expect(&mut self, lines: &[&str]) {
        assert_eq!(self.take(), lines);
    }

    /// Returns all outputs since the last call, and empties the gossip queues.
    pub fn take(&mut self) -> Vec<String> {
        self.collect();
        std::mem::take(&mut self.lines)
    }

    fn collect(&mut self) {
        let requests: Vec<SwimRequest> = std::iter::from_fn(|| self.serf.poll_swim_request()).collect();
        while let Some(output) = self.serf.poll_outgoing() {
            // This only repeats the input, for each copy of a `force-leave`.
            if matches!(output, Outgoing::HostKeys(host_keys::Event::Removed { .. })) {
                continue;
            }
            let line = self.describe_output(&output);
            self.lines.push(line);
        }
        for request in requests {
            let line = self.describe_request(request);
            self.lines.extend(line);
        }

        let gossip = RefCell::new(Vec::new());
        let queues = &mut self.serf.cx.broadcasts;
        for queue in [&mut queues.intents, &mut queues.queries, &mut queues.events] {
            queue.retain(|message| {
                gossip.borrow_mut().push(message.to_vec());
                false
            });
        }
        for message in gossip.into_inner() {
            let line = self.describe_sent("gossip", &message[1..]);
            self.lines.push(line);
        }

        let ignored = &self.ignored;
        self.lines
            .retain(|line| !ignored.iter().any(|prefix| line.starts_with(prefix)));
    }

    fn describe_output(&mut self, output: &Outgoing) -> String {
        match output {
            Outgoing::Packet(Packet::Send { to, plain, .. }) if plain[0] != USER_MESSAGE_TYPE => {
                format!("udp {}: SWIM packet of type {}", name_of(*to), plain[0])
            }
            Outgoing::Packet(Packet::Send { to, plain, .. }) => {
                self.describe_sent(&format!("udp {}", name_of(*to)), &plain[1..])
            }
            Outgoing::Packet(packet) => format!("{packet:?}"),
            Outgoing::Effect(effect) => self.describe_effect(effect),
            Outgoing::Keys(effect) => format!("keys: {}", self.describe_effect(effect)),
            Outgoing::QueryStatus(status) => {
                let suffix = if status.is_final { ", final" } else { "" };
                format!("status of {}: {}{suffix}", status.from, status.reason)
            }
            Outgoing::HostKeys(host_keys::Event::Due {
                name,
                delivered,
                takes_statements,
                ..
            }) => {
                let suffix = if *takes_statements { "" } else { ", too old" };
                format!("statements due: {name} has {delivered}{suffix}")
            }
            Outgoing::HostKeys(host_keys::Event::Message { from, body }) => {
                format!("statement of {from}: {}", body.escape_ascii())
            }
            Outgoing::HostKeys(event) => format!("{event:?}"),
            Outgoing::PathTest(test) => format!("{test:?}"),
        }
    }

    fn describe_effect(&mut self, effect: &Effect) -> String {
        match effect {
            Effect::Event(event) => describe_event(event),
            Effect::Record(record) => self.store(record.clone()),
            Effect::QueryUpdate(update) => match &update.kind {
                QueryUpdateKind::Ack { from } => format!("ack of {from}"),
                QueryUpdateKind::Response { from, payload } => {
                    format!("answer of {from}: {}", payload.escape_ascii())
                }
                QueryUpdateKind::Done => "query done".to_owned(),
            },
            Effect::Answer { answer, .. } => match answer {
                Answer::Keys(report) => format!(
                    "{} of {} answered, {} failed",
                    report.responses, report.nodes, report.errors
                ),
                Answer::Joined { contacted, errors } => {
                    format!("joined {contacted}, {} failed", errors.len())
                }
                Answer::Failed(reason) => format!("error: {reason}"),
                other => format!("{other:?}"),
            },
            Effect::Keyring { op, key, .. } => {
                let line = format!("{op:?} {}", key.0.escape_ascii());
                line.trim_end().to_owned()
            }
            Effect::LookUp(names) => format!("look up {}", names.join(" ")),
            Effect::JoinFailed { again, .. } => format!("join failed, again: {again:?}"),
            other => format!("{other:?}"),
        }
    }

    fn describe_request(&mut self, request: SwimRequest) -> Option<String> {
        Some(match request {
            SwimRequest::Record(name) => {
                self.store(Record::Member(self.serf.member_record(self.now, &name)?))
            }
            SwimRequest::Stream { to, message } => {
                self.describe_sent(&format!("tcp {}", name_of(to)), &message)
            }
            SwimRequest::Help { to, relay: None } => format!("fallback for {to}: none"),
            SwimRequest::Help {
                to,
                relay: Some(relay),
            } => format!("fallback for {to}: {}", describe_message(&relay[1..])),
            SwimRequest::Join { id, targets } => {
                let contacts = targets.iter().map(|contact| match &contact.name {
                    Some(name) => format!("{name}@{}", name_of(contact.addr)),
                    None => name_of(contact.addr),
                });
                let contacts = contacts.collect::<Vec<_>>().join(" ");
                self.joins.push_back((id, targets));
                format!("dial {contacts}")
            }
        })
    }

    fn describe_sent(&mut self, route: &str, message: &[u8]) -> String {
        self.sent.push(message.to_vec());
        format!("{route}: {}", describe_message(message))
    }

    /// Applies a record to the snapshot, and describes it.
    fn store(&mut self, record: Record) -> String {
        let line = match &record {
            Record::Member(member) => describe_member_record(member),
            Record::ForgetMember(name) => format!("store: forget {name}"),
            Record::Event(event) => format!("store: event {}", event.ltime),
            Record::ForgetEvents(ltime) => format!("store: forget events {ltime}"),
            Record::Query((ltime, _)) => format!("store: query {ltime}"),
            Record::ForgetQueries(ltime) => format!("store: forget queries {ltime}"),
            Record::EarlyEvent(event) => format!("store: early event {}", event.number),
            Record::ForgetEarlyEvent(number) => format!("store: forget early event {number}"),
            Record::Install(_) => "store: install".to_owned(),
            Record::KeyHolder(holder) => format!("store: key holder {}", holder.name),
            Record::ForgetKeyHolder(name) => format!("store: forget key holder {name}"),
            Record::KeyHistory(_) => "store: key history".to_owned(),
        };
        self.snapshot.apply(record);
        // The node ends each batch of records with that of its install.
        self.snapshot
            .apply(Record::Install(self.serf.install_record(self.now)));
        line
    }
}

/// The name, the status, the Lamport time of the last intent, and the tags.
fn describe_member_record(member: &MemberRecord) -> String {
    let status = member.status.as_str();
    let mut line = format!("store: {} {status} {}", member.facts.name, member.status_ltime);
    for (key, value) in tags::read(&member.facts.meta) {
        if key != "role" || !value.is_empty() {
            line += &format!(" {key}={value}");
        }
    }
    line
}

fn describe_event(event: &Event) -> String {
    match event {
        Event::Member { kind, members } => format!("{} {}", kind.as_str(), members[0].name),
        Event::User { ltime, name, .. } => format!("event {ltime} {name}"),
        Event::Query { ltime, name, .. } => format!("query {ltime} {name}"),
        Event::Isolation { isolated } => format!("isolated: {isolated}"),
    }
}

fn describe_message(bytes: &[u8]) -> String {
    match SerfMessage::decode(bytes) {
        Ok(SerfMessage::Join(JoinIntent { ltime, node })) => format!("join {node} {ltime}"),
        Ok(SerfMessage::Leave(LeaveIntent {
            ltime, node, prune, ..
        })) => {
            format!("{} {node} {ltime}", if prune { "prune" } else { "leave" })
        }
        Ok(SerfMessage::UserEvent(event)) => format!("event {} {}", event.ltime, event.name),
        Ok(SerfMessage::Query(query)) => {
            let kind = if Retry::of(bytes).is_some() {
                "retry"
            } else {
                "query"
            };
            format!("{kind} {} {}", query.ltime, query.name)
        }
        Ok(SerfMessage::QueryResponse(response)) => describe_response(&response),
        Ok(SerfMessage::Relay(relay)) => {
            format!("relay to {}: {}", relay.dest_name, describe_message(relay.inner))
        }
        _ => "other".to_owned(),
    }
}

/// The flags, or "answer" if there are none, and then the payload.
fn describe_response(response: &QueryResponse<'_>) -> String {
    let flags = [
        (FLAG_ACK, "ack"),
        (FLAG_RUNNING, "running"),
        (FLAG_FINISHED, "finished"),
    ];
    let set = flags.iter().filter(|(flag, _)| response.flags & flag != 0);
    let mut line = set.map(|(_, name)| *name).collect::<Vec<_>>().join("+");
    if line.is_empty() {
        line += "answer";
    }

    match (SerfMessage::decode(response.payload), response.payload.len()) {
        (_, 0) => line,
        (Ok(SerfMessage::KeyResponse(keys)), _) => format!(
            "{line} ok={} keys={} primary={} '{}'",
            keys.result,
            keys.keys.len(),
            keys.primary_key,
            keys.message
        ),
        (Ok(SerfMessage::ConflictResponse(member)), _) => {
            format!("{line} {}", member.map_or("unknown", |member| member.name))
        }
        (_, 1..=20) => format!("{line} '{}'", response.payload.escape_ascii()),
        (_, len) => format!("{line} of {len} bytes"),
    }
}
