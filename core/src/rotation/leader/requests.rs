//! Sends the leader's requests, and evaluates the responses.
//!
//! Each request is a query to one member, which the Serf layer retries over other paths until it times out.
//! Requests to the leader's own node go directly to the local follower, with the same content.
//!
//! The *survey* is the first task of other rotations, in which members list their keys.
//!
//! See [`crate::rotation`] for the terms *exclusive rotation*, *held-back key*, *order* and *withdrawal*.

use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::Key;

use super::{Kind, Leader, Mode, RequestId, Task};
use crate::rotation::follower::{Follower, Source};
use crate::rotation::messages::{
    self, Binding, CONTROL_STEP, Challenge, Control, REFUSAL_PREFIX, Reply, Step,
};
use crate::rotation::{Context, Doubt, Job, JobId, Primary};
use crate::serf::keyring::{KeyBytes, KeyOp, KeyText};
use crate::serf::{INTERNAL_PREFIX, KeyReport, PING_QUERY, QueryKey, QueryParams, QueryUpdateKind};
use crate::time::Time;
use crate::wire::rotation::{Claim, Extras, ReportRequest, RotationRequest, Term};
use crate::wire::{KeyResponse, SerfMessage, ext};

/// How long a member waits for a hanging disk before it responds.
const MEMBER_DISK_WAIT: Duration = Duration::from_secs(2);

/// The time after which a member that has not responded is named to the operator. No request times out sooner.
const RESPONSE_OVERDUE: Duration = Duration::from_secs(3);

/// The timeout of a lease release. It can be short, because a lease that is not released expires anyway.
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// What a request asks a member to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    Task(Task),
    RenewLease,
    UseFallbackKey,
    ReleaseLease,
}

/// A request that awaits its response.
#[derive(Debug)]
pub(super) struct PendingRequest {
    kind: RequestKind,
    id: RequestId,
    sent_at: Time,
    expects: ExpectedResponse,
    is_acknowledged: bool,
}

impl PendingRequest {
    /// The reason to report if the response of another member is overdue.
    pub fn overdue_reason(&self, now: Time) -> Option<Doubt> {
        let is_overdue =
            matches!(self.id, RequestId::Query(_)) && now.since(self.sent_at) >= RESPONSE_OVERDUE;
        is_overdue.then(|| self.timeout_reason())
    }

    fn timeout_reason(&self) -> Doubt {
        if self.is_acknowledged && matches!(self.expects, ExpectedResponse::Challenge) {
            Doubt::Unable
        } else {
            Doubt::Silent
        }
    }
}

/// The kind of response that a pending request waits for.
#[derive(Debug)]
enum ExpectedResponse {
    KeyResponse,
    Challenge,
    /// The result of [`Job::Seal`] for this challenge.
    SealedKey(Challenge),
    /// The member's confirmation that it has installed the key that was encrypted for this challenge.
    KeyConfirmation(Challenge),
    /// The member's confirmation of an order, authenticated with this associated data.
    Confirmation(Vec<u8>),
}

impl Leader {
    /// Sends a request to the member `name`, or skips a task that does not apply to that member.
    pub(super) fn send_request(
        &mut self,
        cx: &mut Context<'_>,
        follower: &mut Follower,
        name: &Arc<str>,
        kind: RequestKind,
    ) {
        let is_last = matches!(kind, RequestKind::Task(task) if self.tasks.last() == Some(&task));
        let Some(peer) = self.peers.get_mut(name) else {
            return;
        };
        peer.was_sent_rollback_or_release =
            matches!(kind, RequestKind::UseFallbackKey | RequestKind::ReleaseLease);
        peer.may_have_lease |= !self.kind.is_exclusive();

        if matches!(kind, RequestKind::Task(Task::StopUsing | Task::Withdraw)) && !peer.has_held_back_key {
            peer.confirmed_task_count += 1;
            self.schedule_next_pass();
            return;
        }

        match kind {
            RequestKind::Task(Task::Use) => {
                peer.may_use_new_key = true;
                if self.primary_key_state != Primary::New {
                    self.primary_key_state = Primary::Mixed;
                }
            }
            RequestKind::Task(Task::Remove(_) | Task::RemoveOthers) => self.primary_key_state = Primary::New,
            _ => {}
        }

        // A host that was reset, for example after a refutation, proves by a lease renewal that it still has
        // the key. Resending the key could fail: members that already encrypt with it would not relay it.
        let needs_key = kind == RequestKind::Task(Task::Install) && !peer.has_installed_key
            || peer.needs_key_resent && kind != RequestKind::ReleaseLease;
        let rotation = self.id.0.get();
        let (step, text) = match kind {
            _ if self.kind.is_exclusive() && needs_key => {
                self.start_key_transfer(cx, follower, name, kind);
                return;
            }
            RequestKind::Task(Task::StopUsing) => (CONTROL_STEP, Control::StopUsing(rotation).to_string()),
            RequestKind::Task(Task::Withdraw) => (CONTROL_STEP, Control::Withdraw(rotation).to_string()),
            _ if !self.kind.is_exclusive() => {
                self.send_key_query(cx, follower, name, kind, is_last);
                return;
            }
            RequestKind::Task(Task::Use) => (Step::Use.as_str(), String::new()),
            RequestKind::Task(Task::RemoveOthers) => (Step::Remove.as_str(), String::new()),
            RequestKind::Task(Task::StoreNote(place)) => {
                (CONTROL_STEP, Control::Note(&self.notes[place]).to_string())
            }
            RequestKind::ReleaseLease => (CONTROL_STEP, Control::Release.to_string()),
            _ => (CONTROL_STEP, Control::Renew.to_string()),
        };

        match self.build_authenticated_request(cx, name, step, &text) {
            Ok((payload, expects)) if *name == self.local_name => {
                let number = self.register_local_request(cx, kind, expects);
                follower.handle_request(cx, Source::Local(number), name, &payload);
            }
            Ok((payload, expects)) => {
                self.send_query(cx, name, kind, expects, PING_QUERY.to_owned(), payload)
            }
            Err(reason) => self.record_failure(cx, name, Doubt::Refused(reason)),
        }
    }

    pub fn handle_query_update(&mut self, cx: &mut Context<'_>, query: QueryKey, update: QueryUpdateKind) {
        let request_id = RequestId::Query(query);
        match update {
            QueryUpdateKind::Response { from, payload } => {
                if self
                    .in_flight
                    .get(&request_id)
                    .is_some_and(|name| **name == *from)
                {
                    self.handle_answer(cx, request_id, &KeyBytes(payload.into()).0);
                }
            }
            QueryUpdateKind::Ack { .. } => {
                let peer = self
                    .in_flight
                    .get(&request_id)
                    .and_then(|name| self.peers.get_mut(name));
                if let Some(request) = peer.and_then(|peer| peer.pending_request.as_mut()) {
                    request.is_acknowledged = true;
                }
            }
            QueryUpdateKind::Done => {
                if let Some((name, request)) = self.take_pending_request(request_id) {
                    self.record_failure(cx, &name, request.timeout_reason());
                }
            }
        }
    }

    /// Handles the result of a [`Job::Seal`]: sends the encrypted key to its member.
    pub fn handle_encrypted_key(
        &mut self,
        cx: &mut Context<'_>,
        job: JobId,
        result: Result<KeyBytes, String>,
    ) {
        let Some((
            name,
            PendingRequest {
                kind,
                expects: ExpectedResponse::SealedKey(challenge),
                ..
            },
        )) = self.take_pending_request(RequestId::Job(job))
        else {
            return;
        };
        match result {
            Ok(sealed) => {
                let expects = ExpectedResponse::KeyConfirmation(challenge);
                let payload = ext::Request::Key(&sealed.0).encode();
                self.send_query(cx, &name, kind, expects, PING_QUERY.to_owned(), payload);
            }
            Err(reason) => self.record_failure(cx, &name, Doubt::Refused(reason)),
        }
    }

    pub fn handle_answer(&mut self, cx: &mut Context<'_>, request_id: RequestId, answer: &[u8]) {
        let Some((name, request)) = self.take_pending_request(request_id) else {
            return;
        };
        let reply = match &request.expects {
            ExpectedResponse::KeyResponse => self.evaluate_key_response(&name, request.kind, answer),
            ExpectedResponse::Challenge => match Challenge::try_from(answer) {
                Ok(challenge) => {
                    self.start_key_encryption(cx, &name, request.kind, challenge);
                    return;
                }
                Err(_) => parse_refusal(answer),
            },
            ExpectedResponse::KeyConfirmation(challenge) => {
                let context = self
                    .binding(cx, Step::Install.as_str(), &name, challenge)
                    .context("done");
                let reply = self
                    .decrypt_reply(&context, answer)
                    .unwrap_or_else(|| parse_refusal(answer));
                if let (Reply::Done(_), Some(peer)) = (&reply, self.peers.get_mut(&name)) {
                    peer.has_installed_key = true;
                    peer.needs_key_resent = false;
                    peer.may_have_lease = true;
                    // The key was resent for a later task, which the member has yet to confirm.
                    if request.kind != RequestKind::Task(Task::Install) {
                        return;
                    }
                }
                reply
            }
            ExpectedResponse::Confirmation(context) => {
                match (self.decrypt_reply(context, answer), self.peers.get_mut(&name)) {
                    (Some(reply), _) => reply,
                    (None, Some(peer)) if self.kind.is_exclusive() => {
                        peer.needs_key_resent = true;
                        parse_refusal(answer)
                    }
                    (None, _) => match parse_refusal(answer) {
                        Reply::Failed(reason)
                            if !messages::MISSING_KEY_REASONS.contains(&reason.as_str()) =>
                        {
                            Reply::Failed(reason)
                        }
                        _ => Reply::Done(None),
                    },
                }
            }
            ExpectedResponse::SealedKey(_) => return,
        };

        self.handle_reply(cx, &name, &request, reply);
    }

    /// Aggregates the key lists that the members returned in the survey.
    pub(super) fn key_report(&self) -> KeyReport {
        let mut report = KeyReport {
            nodes: self.peers.len(),
            ..KeyReport::default()
        };
        for (name, peer) in &self.peers {
            report.add_response(name, &peer.survey_response.0);
        }
        report
            .messages
            .retain(|_, text| matches!(Reply::parse(text), Reply::Failed(_)));
        report
    }

    /// Cancels all requests in flight, so that the Serf layer does not retry one that is obsolete.
    pub(super) fn abandon_requests(&mut self, cx: &mut Context<'_>) {
        let members: Vec<Arc<str>> = self.in_flight.values().cloned().collect();
        for name in &members {
            self.abandon_request(cx, name);
        }
    }

    pub(super) fn abandon_request(&mut self, cx: &mut Context<'_>, name: &str) {
        if let Some(request) = self
            .peers
            .get_mut(name)
            .and_then(|peer| peer.pending_request.take())
        {
            self.in_flight.remove(&request.id);
            if let RequestId::Query(query) = request.id {
                cx.node.end_query(query);
            }
        }
    }

    fn send_key_query(
        &mut self,
        cx: &mut Context<'_>,
        follower: &mut Follower,
        name: &Arc<str>,
        kind: RequestKind,
        is_last: bool,
    ) {
        let (op, key) = match kind {
            RequestKind::Task(Task::Install) => (KeyOp::Install, self.key.as_ref()),
            RequestKind::Task(Task::Use) => (KeyOp::Use, self.key.as_ref()),
            RequestKind::Task(Task::Remove(place)) => (KeyOp::Remove, self.old_keys.get(place)),
            RequestKind::UseFallbackKey => (KeyOp::Use, self.fallback.as_ref()),
            _ => (KeyOp::List, None),
        };
        let key = KeyBytes(key.map_or_default(Key::to_wire));

        let is_firm = self.open_task_count > self.index_of(Task::Verify).min(self.index_of(Task::StopUsing));
        let claim = Claim {
            rotation: self.id.0.get(),
            leader: self.local_name.to_string(),
            term: match kind {
                RequestKind::ReleaseLease => Term::Last,
                _ if is_last && op == KeyOp::Remove => Term::Last,
                _ if is_firm => Term::Firm,
                _ => Term::Open,
            },
        };

        let extras = Extras {
            claim: Some(claim),
            report: ReportRequest {
                holders: self.kind == Kind::Ordinary && kind == RequestKind::Task(Task::Survey),
                ..ReportRequest::default()
            },
        };

        if *name == self.local_name {
            let number = self.register_local_request(cx, kind, ExpectedResponse::KeyResponse);
            follower.handle_query(cx, Source::Local(number), op, key, extras);
            return;
        }

        let mut payload = Vec::with_capacity(512);
        RotationRequest::new(&key.0, &extras).encode(&mut payload);
        let query = format!("{INTERNAL_PREFIX}{}", op.query_name());
        self.send_query(cx, name, kind, ExpectedResponse::KeyResponse, query, payload);
    }

    /// Starts sending the new key to a host by requesting its challenge. The local node gets the key
    /// directly.
    fn start_key_transfer(
        &mut self,
        cx: &mut Context<'_>,
        follower: &mut Follower,
        name: &Arc<str>,
        kind: RequestKind,
    ) {
        if *name != self.local_name {
            let payload = ext::Request::Challenge.encode();
            self.send_query(
                cx,
                name,
                kind,
                ExpectedResponse::Challenge,
                PING_QUERY.to_owned(),
                payload,
            );
            return;
        }
        match (messages::generate_challenge(cx), self.key.clone()) {
            (Ok(challenge), Some(key)) => {
                let number =
                    self.register_local_request(cx, kind, ExpectedResponse::KeyConfirmation(challenge));
                follower.install(cx, Source::Local(number), name, &challenge, key);
            }
            (drawn, _) => self.record_failure(cx, name, Doubt::Refused(drawn.err().unwrap_or_default())),
        }
    }

    fn start_key_encryption(
        &mut self,
        cx: &mut Context<'_>,
        name: &Arc<str>,
        kind: RequestKind,
        challenge: Challenge,
    ) {
        let Some(key) = self.key.clone() else {
            return;
        };

        let context = self
            .binding(cx, Step::Install.as_str(), name, &challenge)
            .context("key");
        let member = name.to_string();
        let job = cx.shared.start_job(Job::Seal {
            rotation: self.id,
            member,
            context,
            key,
        });

        self.register_request(
            cx,
            name,
            kind,
            RequestId::Job(job),
            ExpectedResponse::SealedKey(challenge),
        );
    }

    /// Builds an order: a request that is encrypted with the rotation's key. Also returns the response to
    /// expect.
    fn build_authenticated_request(
        &self,
        cx: &mut Context<'_>,
        name: &str,
        step: &str,
        text: &str,
    ) -> Result<(Vec<u8>, ExpectedResponse), String> {
        let challenge = messages::generate_challenge(cx)?;
        let binding = self.binding(cx, step, name, &challenge);
        let order = binding.context("order");
        let done = binding.context("done");
        let sealed = messages::encrypt(cx, self.key.as_ref().ok_or("there is no key")?, &order, text)?;
        let payload = ext::Request::Step(&[&challenge[..], &sealed].concat()).encode();
        Ok((payload, ExpectedResponse::Confirmation(done)))
    }

    fn binding<'b>(
        &'b self,
        cx: &'b Context<'_>,
        step: &'b str,
        name: &'b str,
        challenge: &'b [u8],
    ) -> Binding<'b> {
        Binding::new(&cx.shared.label, step, (&self.local_name, name), challenge)
    }

    fn decrypt_reply(&self, context: &[u8], answer: &[u8]) -> Option<Reply> {
        messages::decrypt(self.key.as_ref()?, context, answer).map(|text| Reply::parse(&text))
    }

    fn send_query(
        &mut self,
        cx: &mut Context<'_>,
        member: &Arc<str>,
        kind: RequestKind,
        expects: ExpectedResponse,
        name: String,
        payload: Vec<u8>,
    ) {
        let params = QueryParams {
            name,
            payload,
            request_ack: matches!(expects, ExpectedResponse::Challenge),
            timeout: Some(if kind == RequestKind::ReleaseLease {
                LEASE_RELEASE_TIMEOUT
            } else {
                self.request_timeout(cx)
            }),
            ..QueryParams::default()
        };
        match cx.node.send_rotation_query(cx.now, member, params) {
            Ok(query) => self.register_request(cx, member, kind, RequestId::Query(query), expects),
            Err(reason) => self.record_failure(cx, member, Doubt::Refused(reason)),
        }
    }

    /// Allows for the member's disk and for a retry on a slow link, unless the operator's timeout is shorter.
    fn request_timeout(&self, cx: &Context<'_>) -> Duration {
        let needed = MEMBER_DISK_WAIT + 2 * cx.node.profile().probe_timeout;
        needed.min(self.timeout).max(RESPONSE_OVERDUE)
    }

    fn register_local_request(
        &mut self,
        cx: &mut Context<'_>,
        kind: RequestKind,
        expects: ExpectedResponse,
    ) -> u64 {
        let number = cx.shared.next_id();
        let own = Arc::clone(&self.local_name);
        self.register_request(cx, &own, kind, RequestId::Local(number), expects);
        number
    }

    fn register_request(
        &mut self,
        cx: &Context<'_>,
        name: &Arc<str>,
        kind: RequestKind,
        request_id: RequestId,
        expects: ExpectedResponse,
    ) {
        if let Some(peer) = self.peers.get_mut(name) {
            self.in_flight.insert(request_id, Arc::clone(name));
            if peer.confirmed_task_count == 0 {
                peer.incarnation = cx.node.incarnation_of(name);
            }
            peer.pending_request = Some(PendingRequest {
                kind,
                id: request_id,
                sent_at: cx.now,
                expects,
                is_acknowledged: false,
            });
        }
    }

    fn take_pending_request(&mut self, request_id: RequestId) -> Option<(Arc<str>, PendingRequest)> {
        let name = self.in_flight.remove(&request_id)?;
        let request = self.peers.get_mut(&name)?.pending_request.take()?;
        self.schedule_next_pass();
        Some((name, request))
    }

    /// Converts the response to a key query into a [`Reply`]. A key list that contradicts the member's
    /// earlier confirmations is a failure.
    fn evaluate_key_response(&mut self, name: &str, kind: RequestKind, answer: &[u8]) -> Reply {
        let Ok(SerfMessage::KeyResponse(response)) = SerfMessage::decode(answer) else {
            return Reply::Failed("Invalid key query response type".to_owned());
        };
        let status = match Reply::parse(response.message) {
            Reply::Done(_) if !response.result => return Reply::Failed("refused".to_owned()),
            refused if !response.result => return refused,
            Reply::Done(status) => status,
            // Any other message in a successful response says that the key list is truncated.
            _ => None,
        };

        if !matches!(
            kind,
            RequestKind::Task(Task::Survey | Task::Verify) | RequestKind::RenewLease
        ) {
            return Reply::Done(status);
        }

        let holds_back = status.is_some_and(|status| status.has_held_back_key);
        let objection = match self.kind {
            Kind::Withdrawal => self.find_withdrawal_conflict(&response),
            _ if holds_back => Some(HELD_BACK_KEY_ERROR),
            _ => self.find_list_conflict(name, kind, &response),
        };

        if kind == RequestKind::Task(Task::Survey)
            && let Some(peer) = self.peers.get_mut(name)
        {
            peer.survey_response = KeyBytes(answer.to_vec().into());
            peer.has_held_back_key = holds_back;
        }
        objection.map_or(Reply::Done(status), |reason| Reply::Failed(reason.to_owned()))
    }

    /// Checks a member's key list against its confirmations, and returns the contradiction, if any.
    fn find_list_conflict(
        &mut self,
        name: &str,
        kind: RequestKind,
        list: &KeyResponse<'_>,
    ) -> Option<&'static str> {
        let new = self.key.as_ref()?.to_text();
        let peer = self.peers.get(name)?;
        if self.has_confirmed(peer, Task::Install) && !list.keys.contains(&new.as_str()) {
            return Some("has lost the new key");
        }
        if self.has_confirmed(peer, Task::Use) && ![new.as_str(), ""].contains(&list.primary_key) {
            return Some("does not encrypt with the new key");
        }
        // Serf grants no leases, so only an unknown key reveals a competing rotation.
        let is_foreign =
            |key: &&str| *key != new.as_str() && !self.surveyed_keys.keys.contains_key(&KeyText::new(key));
        if kind == RequestKind::Task(Task::Verify) && list.keys.iter().any(is_foreign) {
            self.competing_leader = Some(String::new());
        }
        None
    }

    /// Returns the reason why a member with this key list prevents a withdrawal, if any.
    fn find_withdrawal_conflict(&self, list: &KeyResponse<'_>) -> Option<&'static str> {
        let is_listed = list.keys.contains(&self.key.as_ref()?.to_text().as_str());
        is_listed.then_some("has completed that rotation, so the key cannot be withdrawn")
    }

    fn handle_reply(
        &mut self,
        cx: &mut Context<'_>,
        name: &Arc<str>,
        request: &PendingRequest,
        reply: Reply,
    ) {
        let status = match reply {
            Reply::Done(status) => status,
            Reply::Failed(reason) => {
                self.record_failure(cx, name, Doubt::Refused(reason));
                return;
            }
            Reply::Busy { leader, idle } => {
                // The competing leader is alive if it has renewed its lease since this rotation started.
                // Otherwise it may have died, and its lease will expire.
                if request.sent_at.since(self.started_at) >= idle {
                    self.competing_leader = Some(leader.clone());
                }
                self.record_failure(cx, name, Doubt::Busy(leader));
                return;
            }
        };

        let is_unsaved = status.is_some_and(|status| status.is_unsaved) && self.must_wait_for_saved_key();
        let Some(peer) = self.peers.get_mut(name) else {
            return;
        };
        peer.last_failure = is_unsaved.then_some(Doubt::Unsaved);

        let run = status.map(|status| status.run_id);
        let has_restarted = peer.run_id.zip(run).is_some_and(|(before, now)| before != now);
        peer.run_id = run.or(peer.run_id);
        peer.lease_renewed_at = request.sent_at;

        match request.kind {
            RequestKind::Task(task) => {
                peer.confirmed_task_count += 1;
                peer.has_installed_key |= task == Task::Install;
                let is_removal = matches!(task, Task::Remove(_) | Task::RemoveOthers);
                peer.may_have_lease &= !(is_removal && self.tasks.last() == Some(&task));
            }
            RequestKind::UseFallbackKey => peer.may_use_new_key = false,
            RequestKind::RenewLease | RequestKind::ReleaseLease => {}
        }
        if has_restarted {
            self.reset_member(cx, name);
        }
    }

    /// Returns true if members must have saved their keyring before the rotation continues, because the switch or the
    /// removal would lock out one that restarts without the last change. A switch that has begun is completed. An
    /// exclusive rotation accepts the risk, so that a full disk cannot protect a stolen host.
    fn must_wait_for_saved_key(&self) -> bool {
        let is_used = |key: &Key| {
            self.surveyed_keys
                .primary_keys
                .contains_key(&KeyText(key.to_text()))
        };
        match self.tasks[..self.open_task_count].last() {
            _ if self.kind != Kind::Ordinary => false,
            Some(Task::Install) => !self.key.as_ref().is_some_and(is_used),
            Some(Task::Verify) => !self.old_keys.is_empty(),
            _ => false,
        }
    }

    /// Records why a member's request has failed, and decides whether to retry it or to reset the member.
    fn record_failure(&mut self, cx: &mut Context<'_>, name: &str, doubt: Doubt) {
        let Some(peer) = self.peers.get_mut(name) else {
            return;
        };
        let is_refusal = matches!(doubt, Doubt::Refused(_));
        let is_silence = doubt == Doubt::Silent;
        peer.last_failure = Some(doubt);

        if self.mode != Mode::Forward {
            return;
        }
        // In an exclusive rotation a refusal may be forged, so the request is retried until the timeout.
        if is_refusal && !self.kind.is_exclusive() {
            peer.refusals += 1;
        } else {
            peer.retry_at = cx.now + RETRY_DELAY;
        }
        if !is_silence && (!self.kind.is_exclusive() || !is_refusal) {
            self.reset_member(cx, name);
        }
    }
}

const HELD_BACK_KEY_ERROR: &str =
    "holds a key back: finish that rotation, or withdraw the key (see 'fyrd keys list')";

fn parse_refusal(answer: &[u8]) -> Reply {
    let reason = answer
        .strip_prefix(REFUSAL_PREFIX)
        .unwrap_or(b"its answer is not authentic");
    Reply::Failed(String::from_utf8_lossy(reason).into_owned())
}
