//! Decides which key requests this node accepts: key queries, the steps of exclusive rotations, and the changes of its
//! own operator.

use std::collections::BTreeMap;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};
use tracing::{debug, info};

use super::changes::{Changes, Edit, LOCKED, Request};
use super::lease::{Lease, Owner};
use super::messages::{self, Binding, CONTROL, Challenge, Control, LACKS_KEY, REFUSAL, Reply, Status, Step};
use super::{Change, Context, Job, JobId, Output};
use crate::node::KeyringId;
use crate::serf::QueryKey;
use crate::serf::keyring::{self, HELD_BACK, HOLDS_BACK, KeyBytes, KeyList, KeyOp, KeyringResult};
use crate::time::Time;
use crate::wire::rotation::{Claim, Term};
use crate::wire::{KeyResponse, ext};

/// The time for which a challenge opens a sealed key. For the first half, all leaders get the same one.
const CHALLENGE_LIFETIME: Duration = Duration::from_secs(10);

/// The number of steps that may wait for the disk or for a job.
const WAITING_STEPS_MAX: usize = 64;

/// The number of held-back keys that a key list names.
const NAMED_KEYS_MAX: usize = 8;

/// Where a request comes from: a query, or the leader on this node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source<Q> {
    Peer(Q),
    Own(u64),
}

impl<Q> Source<Q> {
    fn is_own(&self) -> bool {
        matches!(self, Source::Own(_))
    }
}

/// Where the result of a change goes.
#[derive(Debug)]
enum Receipt {
    Operator(u64),
    Query(Source<KeyringId>, Option<Claim>),
    Step(Confirmation),
}

/// How to confirm a step of an exclusive rotation.
#[derive(Debug)]
struct Confirmation {
    to: Source<QueryKey>,
    key: Key,
    context: Vec<u8>,
    wants_status: bool,
    /// True if a success ends the lease.
    is_last: bool,
}

/// A request that waits for a [`Job`].
#[derive(Debug)]
enum Waiting {
    Open {
        to: Source<QueryKey>,
        leader: String,
        challenge: Challenge,
    },
    Store(Confirmation),
}

/// What has happened to this node's keyring or lease without its own rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interference {
    /// A key query, which any member can send, has changed the keyring.
    Query,
    /// The operator or another rotation has changed the keyring, or has taken over the lease.
    Takeover,
}

#[derive(Debug, Default)]
pub(super) struct Follower {
    changes: Changes<Receipt>,
    lease: Lease,
    /// The challenge for the next sealed key, and when it was drawn. It opens one key, and no key after the ring has
    /// changed around a held-back one.
    challenge: Option<(Challenge, Time)>,
    jobs: BTreeMap<JobId, Waiting>,
    run: Option<u64>,
    /// True if the last change of the keyring applies without having reached the disk.
    is_unsaved: bool,
    /// Set by the last input, for the leader on this node.
    pub interference: Option<Interference>,
}

impl Follower {
    pub fn handle_operator(&mut self, cx: &mut Context<'_>, id: u64, change: Change) {
        self.change(cx, Request::Operator(change), Receipt::Operator(id));
    }

    pub fn handle_saved(&mut self, cx: &mut Context<'_>, result: Result<(), String>) {
        self.is_unsaved &= result.is_err();
        self.finish_change(cx, result);
    }

    pub fn handle_unsaved(&mut self, cx: &mut Context<'_>) {
        self.is_unsaved = true;
        self.finish_change(cx, Ok(()));
    }

    fn finish_change(&mut self, cx: &mut Context<'_>, result: Result<(), String>) {
        if let Some(receipt) = self.changes.changing(cx)
            && result.is_ok()
        {
            let query = match receipt {
                Receipt::Query(Source::Peer(id), _) => Some(*id),
                _ => None,
            };
            cx.node.stop_repeating_key_changes(query);
            cx.node.set_missed_switch(None);
            self.interference = match receipt {
                Receipt::Query(Source::Own(_), _) => None,
                Receipt::Query(..) => Some(Interference::Query),
                Receipt::Step(step) if step.to.is_own() => None,
                Receipt::Step(_) | Receipt::Operator(_) => Some(Interference::Takeover),
            };
        }
        if self.changes.finish(cx, result) {
            self.challenge = None;
        }
        self.answer_ended(cx);
    }

    pub fn release_own(&mut self) {
        self.lease.release_own();
    }

    /// Handles a key query. Whether it is obeyed depends on the ring at its arrival, and again when its turn comes.
    pub fn handle_query(
        &mut self,
        cx: &mut Context<'_>,
        source: Source<KeyringId>,
        op: KeyOp,
        key: KeyBytes,
        claim: Option<Claim>,
    ) {
        let refusal = match (&claim, self.lease.holder(cx)) {
            _ if op != KeyOp::List && holds_back(cx) => Some(HELD_BACK.to_owned()),
            (Some(claim), _) if op == KeyOp::List && claim.term == Term::Last => None,
            (Some(claim), _) => {
                let claimed = self.lease.claim(cx, owner(claim), &claim.leader, source.is_own());
                claimed.err().map(|busy| busy.to_string())
            }
            (None, Some(leader)) if op != KeyOp::List => Some(format!(
                "A key rotation led by {leader} is in progress: try again when it has finished"
            )),
            (None, _) => None,
        };
        if let Some(reason) = refusal {
            self.answer_query(cx, source, claim, Err(reason));
            return;
        }
        if op == KeyOp::List {
            let list = keyring::apply(cx.ring.as_mut(), op, &key);
            self.answer_query(cx, source, claim, list);
            return;
        }
        // A leader repeats the installation to learn whether the disk has recovered.
        let rewrites = claim.is_none() || self.is_unsaved && op == KeyOp::Install;
        self.change(
            cx,
            Request::Query { op, key, rewrites },
            Receipt::Query(source, claim),
        );
    }

    /// Handles a request of an exclusive rotation.
    pub fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        to: Source<QueryKey>,
        leader: &str,
        payload: &[u8],
    ) {
        let is_flooded = self.jobs.len() + self.changes.waiting_steps() >= WAITING_STEPS_MAX;
        let handled = match ext::Request::decode(payload) {
            _ if cx.ring.as_ref().is_some_and(Keyring::is_locked) => Err(LOCKED.to_owned()),
            _ if is_flooded => Err("too many key requests are queued on this agent".to_owned()),
            Some(ext::Request::Challenge) => self.offer_challenge(cx).map(|it| answer(cx, to, &it)),
            Some(ext::Request::Key(sealed)) => self.open_key(cx, to, leader, sealed),
            Some(ext::Request::Step(order)) => self.handle_order(cx, to, leader, order),
            _ => Err("the request is not part of a rotation".to_owned()),
        };
        if let Err(reason) = handled {
            refuse(cx, to, &reason);
        }
    }

    pub fn handle_job(&mut self, cx: &mut Context<'_>, id: JobId, result: Result<KeyBytes, String>) {
        match self.jobs.remove(&id) {
            Some(Waiting::Open {
                to,
                leader,
                challenge,
            }) => {
                let key = result.and_then(|text| {
                    let key = std::str::from_utf8(&text.0)
                        .ok()
                        .and_then(|text| Key::parse(text).ok());
                    let key = key.ok_or("the message has no key")?;
                    let used = self.challenge.take_if(|(current, _)| *current == challenge);
                    used.ok_or(USED_UP)?;
                    Ok(key)
                });
                match key {
                    Ok(key) => self.install(cx, to, &leader, &challenge, key),
                    Err(reason) => refuse(cx, to, &reason),
                }
            }
            Some(Waiting::Store(confirmation)) => self.confirm(cx, confirmation, result.map(drop)),
            None => {}
        }
    }

    /// Installs the key of an exclusive rotation, which its leader has sealed for this challenge.
    pub fn install(
        &mut self,
        cx: &mut Context<'_>,
        to: Source<QueryKey>,
        leader: &str,
        challenge: &[u8],
        key: Key,
    ) {
        info!(target: "agent", "{leader} is sending the new key {} to selected hosts", key.fingerprint());
        let confirmation = Confirmation {
            to,
            key: key.clone(),
            context: context(cx, "done", Step::Install.as_str(), leader, challenge),
            wants_status: false,
            is_last: false,
        };
        if let Some(confirmation) = self.claim(cx, Owner::Exclusive(key.clone()), leader, confirmation) {
            self.change(cx, Request::Step(Edit::Hold, key), Receipt::Step(confirmation));
        }
    }

    fn offer_challenge(&mut self, cx: &mut Context<'_>) -> Result<Challenge, String> {
        match self.challenge {
            Some((challenge, drawn)) if cx.now.since(drawn) < CHALLENGE_LIFETIME / 2 => Ok(challenge),
            _ => Ok(self.challenge.insert((messages::draw_challenge(cx)?, cx.now)).0),
        }
    }

    fn open_key(
        &mut self,
        cx: &mut Context<'_>,
        to: Source<QueryKey>,
        leader: &str,
        sealed: &[u8],
    ) -> Result<(), String> {
        let fresh = self
            .challenge
            .filter(|(_, drawn)| cx.now.since(*drawn) < CHALLENGE_LIFETIME);
        let (challenge, _) = fresh.ok_or(USED_UP)?;
        let leader = leader.to_owned();
        let sealed = sealed.to_vec();
        let context = context(cx, "key", Step::Install.as_str(), &leader, &challenge);
        let job = cx.shared.start_job(Job::Open {
            leader: leader.clone(),
            context,
            sealed,
        });
        self.jobs.insert(
            job,
            Waiting::Open {
                to,
                leader,
                challenge,
            },
        );
        Ok(())
    }

    fn handle_order(
        &mut self,
        cx: &mut Context<'_>,
        to: Source<QueryKey>,
        leader: &str,
        order: &[u8],
    ) -> Result<(), String> {
        let (challenge, sealed) = order
            .split_at_checked(size_of::<Challenge>())
            .ok_or("the request is truncated")?;
        let (key, step, text) = authenticate(cx, leader, challenge, sealed)?;
        let confirmation = Confirmation {
            to,
            key: key.clone(),
            context: context(cx, "done", step, leader, challenge),
            wants_status: !text.is_empty(),
            is_last: false,
        };
        let exclusive = Owner::Exclusive(key.clone());
        let withdrawal = |rotation| Owner::Ordinary {
            rotation,
            is_firm: true,
        };
        let control = if step == CONTROL {
            Control::parse(&text)
        } else {
            None
        };
        // Every member knows the cluster's only key. It confirms that the rotation is complete here, and nothing else.
        let (owner, edit) = match (Step::parse(step), control) {
            (Some(_), _) | (_, Some(Control::Renew | Control::Release)) if !holds_back(cx) => {
                self.confirm(cx, confirmation, Ok(()));
                return Ok(());
            }
            _ if !holds_back(cx) => {
                let reason = "the rotation is complete on this agent, and this is its only key".to_owned();
                self.confirm(cx, confirmation, Err(reason));
                return Ok(());
            }
            (Some(Step::Use), _) => (exclusive, Some(Edit::Use)),
            (Some(_), _) => (exclusive, Some(Edit::KeepOnly)),
            (_, Some(Control::StopUsing(rotation))) => (withdrawal(rotation), Some(Edit::StopUsing)),
            (_, Some(Control::Withdraw(rotation))) => (withdrawal(rotation), Some(Edit::Withdraw)),
            (_, Some(Control::Renew | Control::Note(_))) => (exclusive, None),
            (_, Some(Control::Release)) => {
                self.lease.release(&exclusive);
                self.confirm(cx, confirmation, Ok(()));
                return Ok(());
            }
            (None, None) => return Err("this version does not support the request".to_owned()),
        };
        let Some(mut confirmation) = self.claim(cx, owner, leader, confirmation) else {
            return Ok(());
        };
        confirmation.is_last = edit == Some(Edit::KeepOnly);
        match (edit, control) {
            (Some(edit), _) => self.change(cx, Request::Step(edit, key), Receipt::Step(confirmation)),
            (None, Some(Control::Note(note))) => {
                let leader = leader.to_owned();
                let note = note.to_owned();
                let job = cx.shared.start_job(Job::Store { leader, note });
                self.jobs.insert(job, Waiting::Store(confirmation));
            }
            (None, _) => self.confirm(cx, confirmation, Ok(())),
        }
        Ok(())
    }

    /// Claims the lease for a step. If another rotation has it, the leader is told so, and the result is `None`.
    fn claim(
        &mut self,
        cx: &mut Context<'_>,
        owner: Owner,
        leader: &str,
        step: Confirmation,
    ) -> Option<Confirmation> {
        let was_own = self.lease.is_own();
        let claimed = self.lease.claim(cx, owner, leader, step.to.is_own());
        if was_own && !self.lease.is_own() {
            self.interference = Some(Interference::Takeover);
        }
        match claimed {
            Ok(()) => return Some(step),
            Err(busy) => self.confirm(cx, step, Err(busy.to_string())),
        }
        None
    }

    fn change(&mut self, cx: &mut Context<'_>, request: Request, receipt: Receipt) {
        self.changes.add(request, receipt);
        self.answer_ended(cx);
    }

    fn answer_ended(&mut self, cx: &mut Context<'_>) {
        while let Some((receipt, result)) = self.changes.poll(cx) {
            match receipt {
                Receipt::Operator(id) => cx.shared.outputs.push_back(Output::Changed { id, result }),
                Receipt::Query(source, claim) => {
                    // The requests of a rotation are not gossiped.
                    if claim.is_none() {
                        cx.node.remember_handled_queries();
                    }
                    self.answer_query(cx, source, claim, result.map(|()| KeyList::default()));
                }
                Receipt::Step(confirmation) => self.confirm(cx, confirmation, result),
            }
        }
    }

    fn answer_query(
        &mut self,
        cx: &mut Context<'_>,
        source: Source<KeyringId>,
        claim: Option<Claim>,
        result: KeyringResult,
    ) {
        let remark = match &claim {
            Some(_) => Reply::Done(self.status(cx)).to_string(),
            None => cx.ring.as_ref().map(held_keys).unwrap_or_default(),
        };
        if let Some(claim) = claim.filter(|claim| claim.term == Term::Last && result.is_ok()) {
            self.lease.release(&owner(&claim));
        }
        let number = match source {
            Source::Peer(id) => {
                cx.node.answer_key_query(cx.now, id, &result, &remark);
                return;
            }
            Source::Own(number) => number,
        };
        let keys: Vec<&str> = result
            .iter()
            .flat_map(|list| &list.0)
            .map(|key| key.as_str())
            .collect();
        let response = KeyResponse {
            result: result.is_ok(),
            message: result.as_ref().err().unwrap_or(&remark),
            primary_key: if holds_back(cx) {
                ""
            } else {
                keys.first().copied().unwrap_or_default()
            },
            keys,
        };
        cx.shared
            .own_answers
            .push_back((number, keyring::encode_response(response)));
    }

    fn confirm(&mut self, cx: &mut Context<'_>, step: Confirmation, result: Result<(), String>) {
        if step.is_last && result.is_ok() {
            self.lease.release(&Owner::Exclusive(step.key.clone()));
        }
        let text = match result {
            Ok(()) => {
                let status = self.status(cx);
                Reply::Done(if step.wants_status { status } else { None }).to_string()
            }
            Err(reason) => reason,
        };
        match messages::seal(cx, &step.key, &step.context, &text) {
            Ok(sealed) => answer(cx, step.to, &sealed),
            Err(reason) => refuse(cx, step.to, &reason),
        }
    }

    fn status(&mut self, cx: &mut Context<'_>) -> Option<Status> {
        if self.run.is_none() {
            self.run = Some(u64::from(u32::from_be_bytes(*(cx.random)().ok()?.first_chunk()?)));
        }
        Some(Status {
            run: self.run?,
            holds_back: holds_back(cx),
            is_unsaved: self.is_unsaved,
        })
    }
}

const USED_UP: &str = "the challenge is used up or has expired";

/// Finds the key and the step that an order was sealed with. Returns them with its text. Only a key that is held back
/// counts, or the only key of the ring.
fn authenticate(
    cx: &Context<'_>,
    leader: &str,
    challenge: &[u8],
    sealed: &[u8],
) -> Result<(Key, &'static str, String), String> {
    let steps = [Step::Use.as_str(), Step::Remove.as_str(), CONTROL];
    let contexts = steps.map(|step| (step, context(cx, "order", step, leader, challenge)));
    let ring = cx.ring.as_ref();
    let only = ring.filter(|ring| ring.len() == 1).map(Keyring::primary);
    let mut keys = ring.into_iter().flat_map(Keyring::held).chain(only);
    let found = keys.find_map(|key| {
        let mut contexts = contexts.iter();
        contexts.find_map(|(step, context)| Some((key.clone(), *step, messages::open(key, context, sealed)?)))
    });
    found.ok_or_else(|| LACKS_KEY[usize::from(holds_back(cx))].to_owned())
}

fn context(cx: &Context<'_>, kind: &str, step: &str, leader: &str, challenge: &[u8]) -> Vec<u8> {
    Binding::new(&cx.shared.label, step, (leader, cx.node.local_name()), challenge).context(kind)
}

fn owner(claim: &Claim) -> Owner {
    Owner::Ordinary {
        rotation: claim.rotation,
        is_firm: claim.term != Term::Open,
    }
}

fn holds_back(cx: &Context<'_>) -> bool {
    cx.ring.as_ref().is_some_and(Keyring::holds_back)
}

/// The remark of a key list that omits held-back keys.
fn held_keys(ring: &Keyring) -> String {
    let named = ring.held().take(NAMED_KEYS_MAX);
    let named: String = named.map(|key| format!(" {}", key.fingerprint())).collect();
    match (named.is_empty(), ring.is_locked()) {
        (true, _) => String::new(),
        (false, false) => format!("{HOLDS_BACK}{named}"),
        (false, true) => format!("{HOLDS_BACK}{named} (installed by hand)"),
    }
}

fn answer(cx: &mut Context<'_>, to: Source<QueryKey>, payload: &[u8]) {
    match to {
        Source::Peer(query) => cx.node.answer_leader(cx.now, query, payload),
        Source::Own(number) => cx.shared.own_answers.push_back((number, payload.to_vec().into())),
    }
}

fn refuse(cx: &mut Context<'_>, to: Source<QueryKey>, reason: &str) {
    debug!(target: "agent", "Refused a step of a key rotation: {reason}");
    let mut payload = [REFUSAL, reason.as_bytes()].concat();
    // An answer of this length would be taken for a challenge.
    if payload.len() == size_of::<Challenge>() {
        payload.push(b'.');
    }
    answer(cx, to, &payload);
}

#[cfg(test)]
mod tests;
