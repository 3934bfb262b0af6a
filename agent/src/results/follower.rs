//! Asks all members what they did with one user event, on behalf of an RPC client
//! (docs/internals/event-results.md#asking-the-members).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Reporter;
use super::messages::{self, FoundEvent, Question, Search};
use super::types::{EventResultsResponse, HostResult, MemberResult, Presence};
use fyrd_core::node::Node;
use fyrd_core::result_poll::ResultPoll;
use fyrd_core::serf::MemberStatus;
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::ext::Request;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{Handle, QueryReply, Stopped};
use fyrd_runtime::members::list_trust::User;
use fyrd_runtime::snapshot::Outcome;
use fyrd_runtime::survey::SURVEY_TIME_MAX;

/// The longest time for which a client waits for news.
const CALL_TIME_MAX: Duration = Duration::from_millis(500);

/// How often the member list, and an event that waits for the join, are read again.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// The pause before a member is asked again that does not list this host yet.
const UNLISTED_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The state of one client's question.
#[derive(Debug)]
pub struct Follower {
    reporter: Reporter,
    own_name: Arc<str>,
    /// Set while the members are asked which event is meant.
    search: Option<Search>,
    /// The event, or the best match so far.
    event: Option<FoundEvent>,
    /// True if open results are asked for again.
    waits: bool,
    poll: ResultPoll,
    requests: JoinSet<(Arc<str>, Reply)>,
    members: BTreeMap<Arc<str>, MemberResult>,
    members_version: Option<u64>,
    /// The members that have answered a question, and so report results.
    answered: BTreeSet<Arc<str>>,
    /// The members whose state the client lacks.
    changed: BTreeSet<Arc<str>>,
    doubts: Vec<String>,
}

#[derive(Debug)]
enum Reply {
    Found(Option<Box<FoundEvent>>),
    Result(HostResult),
    AckOnly,
    Silent,
}

impl Follower {
    /// A follower for an event that [`Follower::select`] or [`Follower::select_own`] has yet to name.
    pub(crate) fn new(reporter: Reporter, own_name: &str, profile: &Profile, waits: bool) -> Follower {
        Follower {
            reporter,
            own_name: own_name.into(),
            search: None,
            event: None,
            waits,
            poll: ResultPoll::new(clock::now(), profile),
            requests: JoinSet::new(),
            members: BTreeMap::new(),
            members_version: None,
            answered: BTreeSet::new(),
            changed: BTreeSet::new(),
            doubts: Vec::new(),
        }
    }

    /// Follows the event with this ID, or else the cluster's newest with this name.
    pub(crate) async fn select(&mut self, id_or_name: &str) -> Result<(), Stopped> {
        let search = Search::new(id_or_name);
        self.event = self.reporter.find(search.clone()).await?;
        let is_certain = |event: &FoundEvent| search.has_id_of(&event.key) || event.key.ltime == 0;
        if !self.event.as_ref().is_some_and(is_certain) {
            self.search = Some(search);
        }
        Ok(())
    }

    /// Follows the last event with this name and payload that this host has accepted.
    pub(crate) async fn select_own(&mut self, name: String, payload: Vec<u8>) -> Result<(), Stopped> {
        self.event = self.reporter.find_own(name, payload).await?;
        Ok(())
    }

    /// Asks the members that are due, and returns when there is news for the client, or after [`CALL_TIME_MAX`].
    pub(crate) async fn next(&mut self) -> Result<EventResultsResponse, Stopped> {
        let deadline = clock::now() + CALL_TIME_MAX;
        loop {
            self.refresh_members().await?;
            self.refresh_waiting_event().await?;
            if self.search.is_some() && self.poll.is_idle() {
                self.search = None;
                self.ask_open_members();
            }
            self.send_requests();

            let now = clock::now();
            let has_news = self.waits && self.search.is_none() && !self.changed.is_empty();
            if has_news || self.is_done() || now >= deadline {
                return Ok(self.take_response());
            }

            let next_request = self.poll.deadline().map_or(Duration::MAX, |at| at.since(now));
            tokio::select! {
                Some(Ok((member, reply))) = self.requests.join_next() => self.handle_reply(member, reply),
                () = sleep(next_request.min(REFRESH_INTERVAL)) => {}
            }
            while let Some(Ok((member, reply))) = self.requests.try_join_next() {
                self.handle_reply(member, reply);
            }
        }
    }

    fn is_done(&self) -> bool {
        self.search.is_none() && (self.event.is_none() || (!self.waits && self.poll.is_idle()))
    }

    fn take_response(&mut self) -> EventResultsResponse {
        if self.search.is_some() {
            return EventResultsResponse::default();
        }
        let changed = std::mem::take(&mut self.changed).into_iter();
        EventResultsResponse {
            done: self.is_done(),
            doubts: self.doubts.clone(),
            event: self.event.as_ref().map(|event| event.info.clone()),
            members: changed
                .filter_map(|name| self.members.get(&name).cloned())
                .collect(),
        }
    }

    async fn refresh_members(&mut self) -> Result<(), Stopped> {
        let known = self.members_version;
        let read = move |node: &Node| {
            let version = node.members_version();
            let listed = (known != Some(version)).then(|| node.members());
            // No version counts the changes of these.
            (version, listed, node.unlisted_members())
        };
        let (trust, (version, listed, unlisted)) = self.reporter.driver.read_with_list_trust(read).await?;
        self.doubts = trust.warnings(User::Owner);
        self.members_version = Some(version);

        let mut presences: BTreeMap<Arc<str>, Presence> = BTreeMap::new();
        if listed.is_some() {
            presences.extend(self.members.keys().map(|name| (Arc::clone(name), Presence::Left)));
        }
        for member in unlisted.iter().chain(listed.iter().flatten()) {
            let presence = match member.status {
                MemberStatus::Alive => Presence::Alive,
                MemberStatus::Failed => Presence::Failed,
                MemberStatus::Leaving | MemberStatus::Left => Presence::Left,
            };
            presences.insert(Arc::clone(&member.name), presence);
        }
        for (name, presence) in presences {
            self.set_presence(name, presence);
        }
        Ok(())
    }

    fn set_presence(&mut self, name: Arc<str>, presence: Presence) {
        if self
            .members
            .get(&name)
            .is_some_and(|member| member.status == presence)
        {
            return;
        }
        let member = self
            .members
            .entry(Arc::clone(&name))
            .or_insert_with(|| MemberResult {
                name: name.to_string(),
                result: Outcome::Pending.into(),
                status: presence,
            });
        member.status = presence;
        self.changed.insert(Arc::clone(&name));
        if self.needs_request(&name) {
            self.poll.add(clock::now(), name);
        }
    }

    /// Reads the Lamport time and the final stamp of an event, once its wait for the join has ended.
    async fn refresh_waiting_event(&mut self) -> Result<(), Stopped> {
        let Some(waiting) = self.event.as_ref().filter(|event| event.key.ltime == 0) else {
            return Ok(());
        };
        self.event = self.reporter.find(Search::new(&waiting.info.id)).await?;
        if self.event.as_ref().is_some_and(|event| event.key.ltime != 0) {
            self.changed.insert(Arc::clone(&self.own_name));
            self.ask_open_members();
        }
        Ok(())
    }

    fn ask_open_members(&mut self) {
        let now = clock::now();
        // A member that has ignored the search would only delay a client that does not wait.
        let may_answer = |name: &Arc<str>| self.waits || self.answered.contains(name);
        let open = self
            .members
            .keys()
            .filter(|name| self.needs_request(name) && may_answer(name));
        for name in open.cloned().collect::<Vec<_>>() {
            self.poll.add(now, name);
        }
    }

    fn needs_request(&self, name: &Arc<str>) -> bool {
        let is_open = |member: &MemberResult| member.status == Presence::Alive && member.result.open;
        let is_known_there = |event: &FoundEvent| event.key.ltime != 0 || *name == self.own_name;
        self.members.get(name).is_some_and(is_open)
            && (self.search.is_some() || self.event.as_ref().is_some_and(is_known_there))
    }

    fn send_requests(&mut self) {
        let hold = if self.waits {
            self.poll.hold()
        } else {
            Duration::ZERO
        };
        while let Some(name) = self.poll.poll_request(clock::now()) {
            let question = match (&self.search, &self.event) {
                (Some(search), _) => Question::Find(search.clone()),
                (None, Some(event)) => Question::Result {
                    key: event.key,
                    hold_ms: u64::try_from(hold.as_millis()).unwrap_or(u64::MAX),
                },
                (None, None) => return,
            };
            let reporter = self.reporter.clone();
            let is_own = name == self.own_name;
            // Bare spawn: `next` joins the task, and a member whose task has panicked stays pending.
            self.requests.spawn_local(async move {
                let reply = match question {
                    // The search has begun with this host's events.
                    Question::Find(_) if is_own => Reply::Found(None),
                    Question::Result { key, .. } if is_own => reporter
                        .result(key, hold)
                        .await
                        .map_or(Reply::Silent, Reply::Result),
                    _ => timeout(SURVEY_TIME_MAX, ask(&reporter.driver, &name, &question))
                        .await
                        .unwrap_or(Reply::Silent),
                };
                (name, reply)
            });
        }
    }

    fn handle_reply(&mut self, name: Arc<str>, reply: Reply) {
        let result = match reply {
            Reply::Found(found) => {
                self.answered.insert(Arc::clone(&name));
                self.consider(found.map(|found| *found));
                None
            }
            Reply::Result(result) => {
                self.answered.insert(Arc::clone(&name));
                Some(result)
            }
            Reply::AckOnly if !self.answered.contains(&name) => Some(Outcome::Unsupported.into()),
            Reply::AckOnly | Reply::Silent => None,
        };
        if let (Some(result), Some(member)) = (result, self.members.get_mut(&name))
            && member.result != result
        {
            member.result = result;
            self.changed.insert(Arc::clone(&name));
        }

        let asks_again = self.waits && self.search.is_none() && self.needs_request(&name);
        self.poll.handle_reply(clock::now(), name, asks_again);
    }

    /// Takes a member's match for the search, if it is the best so far.
    fn consider(&mut self, found: Option<FoundEvent>) {
        if let (Some(search), Some(found)) = (&self.search, found)
            && found.key.ltime != 0
            && self
                .event
                .as_ref()
                .is_none_or(|best| search.prefers(&found.key, &best.key))
        {
            self.event = Some(found);
        }
    }
}

async fn ask(driver: &Handle, member: &str, question: &Question) -> Reply {
    let request = Request::Results(&messages::encode(question)).encode();
    let payload = loop {
        match request_answer(driver, member, request.clone()).await {
            Ok(payload) if payload.is_empty() => sleep(UNLISTED_RETRY_DELAY).await,
            Ok(payload) => break payload,
            Err(reply) => return reply,
        }
    };
    let answer = match question {
        Question::Find(_) => messages::decode(&payload).map(Reply::Found),
        Question::Result { .. } => messages::decode(&payload).map(Reply::Result),
    };
    answer.unwrap_or(Reply::AckOnly)
}

/// The payload of a member's answer, or what has come instead.
async fn request_answer(driver: &Handle, member: &str, request: Vec<u8>) -> Result<Vec<u8>, Reply> {
    let mut replies = driver
        .query_member(member, request)
        .await
        .map_err(|_| Reply::Silent)?;
    let mut so_far = Reply::Silent;
    while let Some(reply) = replies.recv().await {
        match reply {
            QueryReply::Response { payload, .. } => return Ok(payload),
            QueryReply::Ack { .. } => so_far = Reply::AckOnly,
            QueryReply::Status(_) => {}
        }
    }
    Err(so_far)
}
