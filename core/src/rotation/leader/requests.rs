//! Sends the leader's requests, and evaluates the responses.
//!
//! Each request is a query to one member, which the Serf layer repeats on other paths until its timeout. The leader's
//! own node gets the same bytes without the network.

use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::Key;

use super::{Kind, Leader, Mode, Task, Ticket};
use crate::rotation::follower::{Follower, Source};
use crate::rotation::messages::{
    self, Binding, CHALLENGE_MARK, CONTROL, Challenge, Control, REFUSAL, Reply, Step, WANTS_STATUS,
};
use crate::rotation::{Context, Doubt, Job, JobId, Primary};
use crate::serf::keyring::{KeyBytes, KeyOp, KeyText};
use crate::serf::{INTERNAL_PREFIX, KeyReport, PING_QUERY, QueryKey, QueryParams, QueryUpdateKind};
use crate::time::Time;
use crate::wire::rotation::{Claim, RotationRequest, Term};
use crate::wire::{KeyResponse, SerfMessage, ext};

/// The timeout of a request. It has room for a disk that hangs, which a member waits for 2 s.
const ANSWER_TIME: Duration = Duration::from_secs(3);

/// The timeout of a release. A lease that is not released expires.
const RELEASE_TIME: Duration = Duration::from_secs(1);

/// The pause before a member that has not confirmed is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What the leader wants from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ask {
    Task(Task),
    Renew,
    GoBack,
    Release,
}

/// A request that is not answered yet.
#[derive(Debug)]
pub(super) struct Asked {
    ask: Ask,
    ticket: Ticket,
    sent: Time,
    expects: Expects,
    is_acknowledged: bool,
}

#[derive(Debug)]
enum Expects {
    KeyResponse,
    Challenge,
    /// The result of [`Job::Seal`] for this challenge.
    SealedKey(Challenge),
    /// The confirmation of the key, which was sealed for this challenge.
    KeyConfirmation(Challenge),
    /// The confirmation of an order, with this context.
    Confirmation(Vec<u8>),
}

impl Leader {
    pub(super) fn send(&mut self, cx: &mut Context<'_>, follower: &mut Follower, name: &Arc<str>, ask: Ask) {
        let is_last = matches!(ask, Ask::Task(task) if self.tasks.last() == Some(&task));
        let Some(peer) = self.peers.get_mut(name) else {
            return;
        };
        peer.was_told = matches!(ask, Ask::GoBack | Ask::Release);
        peer.may_have_lease |= !self.kind.is_sealed();
        let is_needless = match ask {
            Ask::Task(Task::Note(_)) => !peer.is_current,
            Ask::Task(Task::StopUsing | Task::Withdraw) => !peer.holds_back,
            _ => false,
        };
        if is_needless {
            peer.done += 1;
            self.hurry();
            return;
        }
        match ask {
            Ask::Task(Task::Use) => {
                peer.may_use_new = true;
                if self.primary != Primary::New {
                    self.primary = Primary::Mixed;
                }
            }
            Ask::Task(Task::Remove(_) | Task::KeepOnly) => self.primary = Primary::New,
            _ => {}
        }
        // A host that starts again, for example after a refutation, proves by a renewal that it still has the key.
        // Members that already encrypt with the new key would not relay the key to it.
        let can_prove_key = self.kind == Kind::Exclusive && peer.has_key && peer.is_current;
        let needs_key =
            ask == Ask::Task(Task::Install) && !can_prove_key || peer.lacks_key && ask != Ask::Release;
        let rotation = self.id.0.get();
        let (step, text) = match ask {
            _ if self.kind.is_sealed() && needs_key => {
                self.offer_key(cx, follower, name, ask);
                return;
            }
            Ask::Task(Task::StopUsing) => (CONTROL, Control::StopUsing(rotation).to_string()),
            Ask::Task(Task::Withdraw) => (CONTROL, Control::Withdraw(rotation).to_string()),
            _ if !self.kind.is_sealed() => {
                self.send_key_query(cx, follower, name, ask, is_last);
                return;
            }
            Ask::Task(Task::Use) => (Step::Use.as_str(), WANTS_STATUS.to_owned()),
            Ask::Task(Task::KeepOnly) => (Step::Remove.as_str(), WANTS_STATUS.to_owned()),
            Ask::Task(Task::Note(place)) => (CONTROL, Control::Note(&self.notes[place]).to_string()),
            Ask::Release => (CONTROL, Control::Release.to_string()),
            _ => (CONTROL, Control::Renew.to_string()),
        };
        match self.order(cx, name, step, &text) {
            Ok((payload, expects)) if *name == self.own => {
                let number = self.ask_own(cx, ask, expects);
                follower.handle_request(cx, Source::Own(number), name, &payload);
            }
            Ok((payload, expects)) => self.query(cx, name, ask, expects, PING_QUERY.to_owned(), payload),
            Err(reason) => self.note_doubt(cx, name, Doubt::Refused(reason)),
        }
    }

    pub fn handle_update(&mut self, cx: &mut Context<'_>, query: QueryKey, update: QueryUpdateKind) {
        let ticket = Ticket::Query(query);
        match update {
            QueryUpdateKind::Response { from, payload } => {
                if self.tickets.get(&ticket).is_some_and(|name| **name == *from) {
                    self.handle_answer(cx, ticket, &KeyBytes(payload.into()).0);
                }
            }
            QueryUpdateKind::Ack { .. } => {
                let peer = self
                    .tickets
                    .get(&ticket)
                    .and_then(|name| self.peers.get_mut(name));
                if let Some(asked) = peer.and_then(|peer| peer.asked.as_mut()) {
                    asked.is_acknowledged = true;
                }
            }
            QueryUpdateKind::Done => {
                if let Some((name, asked)) = self.take_asked(ticket) {
                    let is_unable = asked.is_acknowledged && matches!(asked.expects, Expects::Challenge);
                    self.note_doubt(cx, &name, if is_unable { Doubt::Unable } else { Doubt::Silent });
                }
            }
        }
    }

    pub fn handle_sealed(&mut self, cx: &mut Context<'_>, job: JobId, result: Result<KeyBytes, String>) {
        let Some((
            name,
            Asked {
                ask,
                expects: Expects::SealedKey(challenge),
                ..
            },
        )) = self.take_asked(Ticket::Job(job))
        else {
            return;
        };
        match result {
            Ok(sealed) => {
                let expects = Expects::KeyConfirmation(challenge);
                let payload = ext::Request::Key(&sealed.0).encode();
                self.query(cx, &name, ask, expects, PING_QUERY.to_owned(), payload);
            }
            Err(reason) => self.note_doubt(cx, &name, Doubt::Refused(reason)),
        }
    }

    pub fn handle_answer(&mut self, cx: &mut Context<'_>, ticket: Ticket, answer: &[u8]) {
        let Some((name, asked)) = self.take_asked(ticket) else {
            return;
        };
        let reply = match &asked.expects {
            Expects::KeyResponse => self.judge_response(&name, asked.ask, answer),
            Expects::Challenge => match Challenge::try_from(answer) {
                Ok(challenge) => {
                    self.seal_key(cx, &name, asked.ask, challenge);
                    return;
                }
                Err(_) => refusal(answer),
            },
            Expects::KeyConfirmation(challenge) => {
                let context = self
                    .binding(cx, Step::Install.as_str(), &name, challenge)
                    .context("done");
                let reply = self.open(&context, answer).unwrap_or_else(|| refusal(answer));
                if let (Reply::Done(_), Some(peer)) = (&reply, self.peers.get_mut(&name)) {
                    peer.is_current = challenge.starts_with(CHALLENGE_MARK);
                    peer.has_key = true;
                    peer.lacks_key = false;
                    peer.may_have_lease = peer.is_current;
                    // The key was sent again for a later task, which is still to do.
                    if asked.ask != Ask::Task(Task::Install) {
                        return;
                    }
                }
                reply
            }
            Expects::Confirmation(context) => match (self.open(context, answer), self.peers.get_mut(&name)) {
                (Some(reply), _) => reply,
                (None, Some(peer)) if self.kind.is_sealed() => {
                    peer.lacks_key = true;
                    refusal(answer)
                }
                (None, _) => match refusal(answer) {
                    Reply::Failed(reason) if !messages::LACKS_KEY.contains(&reason.as_str()) => {
                        Reply::Failed(reason)
                    }
                    _ => Reply::Done(None),
                },
            },
            Expects::SealedKey(_) => return,
        };
        self.handle_reply(cx, &name, &asked, reply);
    }

    /// The key lists of the survey, added up.
    pub(super) fn key_report(&self) -> KeyReport {
        let mut report = KeyReport {
            nodes: self.peers.len(),
            ..KeyReport::default()
        };
        for (name, peer) in &self.peers {
            report.add_response(name, &peer.listing.0);
        }
        report
            .messages
            .retain(|_, text| matches!(Reply::parse(text), Reply::Failed(_)));
        report
    }

    /// Ends all queries, so that no request is repeated after the leader has changed its mind.
    pub(super) fn abandon_requests(&mut self, cx: &mut Context<'_>) {
        let asked: Vec<Arc<str>> = self.tickets.values().cloned().collect();
        for name in &asked {
            self.abandon_request(cx, name);
        }
    }

    pub(super) fn abandon_request(&mut self, cx: &mut Context<'_>, name: &str) {
        if let Some(asked) = self.peers.get_mut(name).and_then(|peer| peer.asked.take()) {
            self.tickets.remove(&asked.ticket);
            if let Ticket::Query(query) = asked.ticket {
                cx.node.end_query(query);
            }
        }
    }

    fn send_key_query(
        &mut self,
        cx: &mut Context<'_>,
        follower: &mut Follower,
        name: &Arc<str>,
        ask: Ask,
        is_last: bool,
    ) {
        let (op, key) = match ask {
            Ask::Task(Task::Install) => (KeyOp::Install, self.key.as_ref()),
            Ask::Task(Task::Use) => (KeyOp::Use, self.key.as_ref()),
            Ask::Task(Task::Remove(place)) => (KeyOp::Remove, self.old.get(place)),
            Ask::GoBack => (KeyOp::Use, self.fallback.as_ref()),
            _ => (KeyOp::List, None),
        };
        let key = KeyBytes(key.map(Key::to_wire).unwrap_or_default());
        let is_firm = self.open > self.place_of(Task::Verify).min(self.place_of(Task::StopUsing));
        let claim = Claim {
            rotation: self.id.0.get(),
            leader: self.own.to_string(),
            term: match ask {
                Ask::Release => Term::Last,
                _ if is_last && op == KeyOp::Remove => Term::Last,
                _ if is_firm => Term::Firm,
                _ => Term::Open,
            },
        };
        if *name == self.own {
            let number = self.ask_own(cx, ask, Expects::KeyResponse);
            follower.handle_query(cx, Source::Own(number), op, key, Some(claim));
            return;
        }
        let mut payload = Vec::with_capacity(512);
        RotationRequest::new(&key.0, &claim).encode(&mut payload);
        let query = format!("{INTERNAL_PREFIX}{}", op.query_name());
        self.query(cx, name, ask, Expects::KeyResponse, query, payload);
    }

    fn offer_key(&mut self, cx: &mut Context<'_>, follower: &mut Follower, name: &Arc<str>, ask: Ask) {
        if *name != self.own {
            let payload = ext::Request::Challenge.encode();
            self.query(cx, name, ask, Expects::Challenge, PING_QUERY.to_owned(), payload);
            return;
        }
        match (messages::draw_challenge(cx), self.key.clone()) {
            (Ok(challenge), Some(key)) => {
                let number = self.ask_own(cx, ask, Expects::KeyConfirmation(challenge));
                follower.install(cx, Source::Own(number), name, &challenge, key);
            }
            (drawn, _) => self.note_doubt(cx, name, Doubt::Refused(drawn.err().unwrap_or_default())),
        }
    }

    fn seal_key(&mut self, cx: &mut Context<'_>, name: &Arc<str>, ask: Ask, challenge: Challenge) {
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
        self.note_asked(cx, name, ask, Ticket::Job(job), Expects::SealedKey(challenge));
    }

    /// An order that is sealed with the key of the rotation.
    fn order(
        &self,
        cx: &mut Context<'_>,
        name: &str,
        step: &str,
        text: &str,
    ) -> Result<(Vec<u8>, Expects), String> {
        let challenge = messages::draw_challenge(cx)?;
        let binding = self.binding(cx, step, name, &challenge);
        let order = binding.context("order");
        let done = binding.context("done");
        let sealed = messages::seal(cx, self.key.as_ref().ok_or("there is no key")?, &order, text)?;
        let payload = ext::Request::Step(&[&challenge[..], &sealed].concat()).encode();
        Ok((payload, Expects::Confirmation(done)))
    }

    fn binding<'b>(
        &'b self,
        cx: &'b Context<'_>,
        step: &'b str,
        name: &'b str,
        challenge: &'b [u8],
    ) -> Binding<'b> {
        Binding::new(&cx.shared.label, step, (&self.own, name), challenge)
    }

    fn open(&self, context: &[u8], answer: &[u8]) -> Option<Reply> {
        messages::open(self.key.as_ref()?, context, answer).map(|text| Reply::parse(&text))
    }

    fn query(
        &mut self,
        cx: &mut Context<'_>,
        member: &Arc<str>,
        ask: Ask,
        expects: Expects,
        name: String,
        payload: Vec<u8>,
    ) {
        let params = QueryParams {
            name,
            payload,
            request_ack: matches!(expects, Expects::Challenge),
            timeout: Some(if ask == Ask::Release {
                RELEASE_TIME
            } else {
                ANSWER_TIME
            }),
            ..QueryParams::default()
        };
        match cx.node.ask_for_rotation(cx.now, member, params) {
            Ok(query) => self.note_asked(cx, member, ask, Ticket::Query(query), expects),
            Err(reason) => self.note_doubt(cx, member, Doubt::Refused(reason)),
        }
    }

    fn ask_own(&mut self, cx: &mut Context<'_>, ask: Ask, expects: Expects) -> u64 {
        let number = cx.shared.number();
        let own = Arc::clone(&self.own);
        self.note_asked(cx, &own, ask, Ticket::Own(number), expects);
        number
    }

    fn note_asked(&mut self, cx: &Context<'_>, name: &Arc<str>, ask: Ask, ticket: Ticket, expects: Expects) {
        if let Some(peer) = self.peers.get_mut(name) {
            self.tickets.insert(ticket, Arc::clone(name));
            if peer.done == 0 {
                peer.incarnation = cx.node.incarnation_of(name);
            }
            peer.asked = Some(Asked {
                ask,
                ticket,
                sent: cx.now,
                expects,
                is_acknowledged: false,
            });
        }
    }

    fn take_asked(&mut self, ticket: Ticket) -> Option<(Arc<str>, Asked)> {
        let name = self.tickets.remove(&ticket)?;
        let asked = self.peers.get_mut(&name)?.asked.take()?;
        self.hurry();
        Some((name, asked))
    }

    /// Turns the answer to a key query into a reply. A list fails if it contradicts what the member has confirmed.
    fn judge_response(&mut self, name: &str, ask: Ask, answer: &[u8]) -> Reply {
        let Ok(SerfMessage::KeyResponse(response)) = SerfMessage::decode(answer) else {
            return Reply::Failed("Invalid key query response type".to_owned());
        };
        let status = match Reply::parse(response.message) {
            Reply::Done(_) if !response.result => return Reply::Failed("refused".to_owned()),
            refused if !response.result => return refused,
            Reply::Done(status) => status,
            // The remark says that the list is truncated.
            _ => None,
        };
        if !matches!(ask, Ask::Task(Task::Survey | Task::Verify) | Ask::Renew) {
            return Reply::Done(status);
        }
        // An older Fyrd omits its primary key while it holds one back. Serf has reported it since 0.9.4.
        let holds_back = status.map_or(response.primary_key.is_empty(), |status| status.holds_back);
        let objection = match self.kind {
            Kind::Withdrawal => self.objection_to_withdrawal(&response, holds_back && status.is_none()),
            _ if holds_back && status.is_some() => Some(HOLDS_A_KEY_BACK),
            _ => self.objection_to_list(name, ask, &response),
        };
        if ask == Ask::Task(Task::Survey)
            && let Some(peer) = self.peers.get_mut(name)
        {
            peer.listing = KeyBytes(answer.to_vec().into());
            peer.holds_back = holds_back;
        }
        objection.map_or(Reply::Done(status), |reason| Reply::Failed(reason.to_owned()))
    }

    fn objection_to_list(&mut self, name: &str, ask: Ask, list: &KeyResponse<'_>) -> Option<&'static str> {
        let new = self.key.as_ref()?.to_text();
        let peer = self.peers.get(name)?;
        if self.has_confirmed(peer, Task::Install) && !list.keys.contains(&new.as_str()) {
            return Some("has lost the new key");
        }
        if self.has_confirmed(peer, Task::Use) && ![new.as_str(), ""].contains(&list.primary_key) {
            return Some("does not encrypt with the new key");
        }
        // Serf and older releases grant no leases, so another rotation shows only in its key.
        let is_foreign =
            |key: &&str| *key != new.as_str() && !self.surveyed.keys.contains_key(&KeyText::new(key));
        if ask == Ask::Task(Task::Verify) && list.keys.iter().any(is_foreign) {
            self.rival = Some(String::new());
        }
        None
    }

    fn objection_to_withdrawal(&self, list: &KeyResponse<'_>, is_older_holder: bool) -> Option<&'static str> {
        if list.keys.contains(&self.key.as_ref()?.to_text().as_str()) {
            return Some("has completed that rotation, so the key cannot be withdrawn");
        }
        is_older_holder.then_some("holds a key back, and runs an older version that cannot withdraw it")
    }

    fn handle_reply(&mut self, cx: &mut Context<'_>, name: &Arc<str>, asked: &Asked, reply: Reply) {
        let status = match reply {
            Reply::Done(status) => status,
            Reply::Failed(reason) => {
                self.note_doubt(cx, name, Doubt::Refused(reason));
                return;
            }
            Reply::Busy { leader, idle } => {
                // A leader that has died leaves a lease that expires. One that is alive renews it.
                if asked.sent.since(self.started) >= idle {
                    self.rival = Some(leader.clone());
                }
                self.note_doubt(cx, name, Doubt::Busy(leader));
                return;
            }
        };
        let is_unsaved = status.is_some_and(|status| status.is_unsaved) && self.needs_stored_key();
        let Some(peer) = self.peers.get_mut(name) else {
            return;
        };
        peer.doubt = is_unsaved.then_some(Doubt::Unsaved);
        if matches!(asked.expects, Expects::KeyResponse) {
            peer.is_current = status.is_some();
        }
        let run = status.map(|status| status.run);
        let has_restarted = peer.run.zip(run).is_some_and(|(before, now)| before != now);
        peer.run = run.or(peer.run);
        peer.confirmed = asked.sent;
        match asked.ask {
            Ask::Task(task) => {
                peer.done += 1;
                peer.has_key |= task == Task::Install;
                let is_removal = matches!(task, Task::Remove(_) | Task::KeepOnly);
                peer.may_have_lease &= !(is_removal && self.tasks.last() == Some(&task));
            }
            Ask::GoBack => peer.may_use_new = false,
            Ask::Renew | Ask::Release => {}
        }
        if has_restarted {
            self.void(cx, name);
        }
    }

    /// Returns true if the next task would lock out a member that restarts without the new key. That is too late to prevent
    /// once members use the key, and an exclusive rotation accepts it, so that a full disk does not protect a stolen host.
    fn needs_stored_key(&self) -> bool {
        let is_used = |key: &Key| self.surveyed.primary_keys.contains_key(&KeyText(key.to_text()));
        self.kind == Kind::Ordinary
            && self.open == self.place_of(Task::Use)
            && !self.key.as_ref().is_some_and(is_used)
    }

    fn note_doubt(&mut self, cx: &mut Context<'_>, name: &str, doubt: Doubt) {
        let Some(peer) = self.peers.get_mut(name) else {
            return;
        };
        let is_refusal = matches!(doubt, Doubt::Refused(_));
        let is_silence = doubt == Doubt::Silent;
        peer.doubt = Some(doubt);
        if self.mode != Mode::Forward {
            return;
        }
        // Refusals of an exclusive rotation may be forged, so they end it only by the timeout.
        if is_refusal && !self.kind.is_sealed() {
            peer.refusals += 1;
        } else {
            peer.not_before = cx.now + RETRY_PAUSE;
        }
        if !is_silence && (!self.kind.is_sealed() || !is_refusal) {
            self.void(cx, name);
        }
    }
}

const HOLDS_A_KEY_BACK: &str =
    "holds a key back: finish that rotation, or withdraw the key (see 'fyrd keys list')";

fn refusal(answer: &[u8]) -> Reply {
    let reason = answer
        .strip_prefix(REFUSAL)
        .unwrap_or(b"its answer is not authentic");
    Reply::Failed(String::from_utf8_lossy(reason).into_owned())
}
