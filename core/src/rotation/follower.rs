//! The follower: validates, executes and answers the key requests that this node receives. These are Serf's
//! key queries, the steps of exclusive rotations, and changes by the local operator.
//!
//! A [`Job`] is an operation that the caller performs, such as decrypting with the host key.
//!
//! See [`crate::rotation`] for the terms *exclusive rotation*, *held-back key*, *order* and *lease*.

use std::collections::BTreeMap;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};
use tracing::{debug, info, warn};

use super::changes::{ChangeQueue, KEYRING_LOCKED, KeyEdit, Request};
use super::lease::{Lease, LeaseHolder};
use super::messages::{
    self, Binding, CONTROL_STEP, Challenge, Control, MISSING_KEY_REASONS, REFUSAL_PREFIX, Reply, Status, Step,
};
use super::{Change, Context, Job, JobId, Output};
use crate::node::KeyringId;
use crate::serf::QueryKey;
use crate::serf::keyring::{self, HELD_BACK, HOLDS_BACK, KeyBytes, KeyList, KeyOp, KeyringResult, Storage};
use crate::serf::memory::KeyMark;
use crate::time::Time;
use crate::wire::rotation::{Claim, Extras, Term};
use crate::wire::{KeyResponse, ext};

/// How long this node accepts a key that was encrypted for its current challenge. During the first half of
/// that time, every leader that asks gets the same challenge.
const CHALLENGE_LIFETIME: Duration = Duration::from_secs(10);

/// The maximum number of rotation steps that may wait for a save or a [`Job`]. Further ones are refused.
const WAITING_STEPS_MAX: usize = 64;

/// The maximum number of held-back keys whose fingerprints appear in the response to a key list query.
const LISTED_FINGERPRINTS_MAX: usize = 8;

/// The origin of a request, to which its response is sent.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source<Q> {
    /// A query from another node, identified by `Q`.
    Peer(Q),
    /// A request with this id from the leader on this node.
    Local(u64),
}

impl<Q> Source<Q> {
    fn is_local(&self) -> bool {
        matches!(self, Source::Local(_))
    }
}

/// Where to send the result of a keyring change.
#[derive(Debug)]
enum ReplyTarget {
    Operator(u64),
    /// A key query, and what to record once it has succeeded.
    Query(Source<KeyringId>, Extras, Option<KeyMark>),
    /// A removal that this node has missed. It needs no reply.
    MissedRemoval(KeyMark),
    Step(Confirmation),
}

/// What is needed to send the encrypted response to a step of an exclusive rotation.
#[derive(Debug)]
struct Confirmation {
    reply_to: Source<QueryKey>,
    key: Key,
    /// The associated data of the response.
    context: Vec<u8>,
    wants_status: bool,
    /// True if this is the rotation's last step, whose success releases the lease.
    is_last: bool,
}

/// A request that is suspended until the caller has finished a [`Job`].
#[derive(Debug)]
enum PendingJob {
    /// A new key is being decrypted with this host's key pair.
    Open {
        to: Source<QueryKey>,
        leader: String,
        challenge: Challenge,
    },
    /// A note, such as a revocation, is being stored.
    Store(Confirmation),
}

/// A change of this node's keyring or lease that the rotation led by this node did not request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interference {
    /// A key query, which any member can send, has changed the keyring.
    Query,
    /// The operator or another rotation has changed the keyring, or has taken over the lease.
    Takeover,
}

#[derive(Debug, Default)]
pub(super) struct Follower {
    changes: ChangeQueue<ReplyTarget>,
    lease: Lease,
    /// The challenge for which a leader must encrypt the next new key, and when it was generated. It is valid
    /// for one key, and is discarded when the operator or an exclusive rotation changes the keyring.
    challenge: Option<(Challenge, Time)>,
    jobs: BTreeMap<JobId, PendingJob>,
    /// A random number by which a leader detects that this node has restarted.
    run_id: Option<u64>,
    /// True if the last keyring change is in effect but has not reached the disk.
    is_unsaved: bool,
    /// What the caller has last reported about the stored keyring.
    storage: Storage,
    /// The listings that wait for the caller's next such report.
    waiting_for_storage: Vec<(Source<KeyringId>, Extras)>,
    /// Set if the last input changed the keyring or the lease on behalf of another node. The caller passes it
    /// to the rotation that this node leads.
    pub interference: Option<Interference>,
}

impl Follower {
    pub fn handle_operator_change(&mut self, cx: &mut Context<'_>, id: u64, change: Change) {
        self.queue_change(cx, Request::Operator(change), ReplyTarget::Operator(id));
    }

    pub fn handle_saved(&mut self, cx: &mut Context<'_>, result: Result<(), String>) {
        self.is_unsaved &= result.is_err();
        self.finish_change(cx, result);
    }

    /// Activates the pending keyring although it has not reached the disk.
    pub fn handle_unsaved(&mut self, cx: &mut Context<'_>) {
        self.is_unsaved = true;
        self.finish_change(cx, Ok(()));
    }

    /// Answers the listings that have asked about the storage. Their keys and the storage belong to the same run.
    pub fn handle_storage(&mut self, cx: &mut Context<'_>, storage: Storage) {
        self.storage = storage;
        self.is_unsaved &= storage == Storage::Failing;
        for (source, extras) in std::mem::take(&mut self.waiting_for_storage) {
            self.answer_listing(cx, source, extras);
        }
    }

    /// Removes the secondary keys that a peer has reported as removed. During another change, that is left to the next
    /// push/pull, because the change may install one of them again.
    pub fn apply_missed_removals(&mut self, cx: &mut Context<'_>) {
        let removals = cx.node.take_keys_removed_by_peer();
        if removals.is_empty() || !self.changes.is_idle() || self.lease.holder(cx).is_some() {
            return;
        }

        for removal in removals {
            let is_meant = |key: &&Key| key.fingerprint() == removal.key;
            let key = cx.ring.iter().flat_map(Keyring::keys).find(is_meant).cloned();
            if let Some(key) = key {
                info!(target: "agent", "Other members have removed the key {}; removing it here too", removal.key);
                let request = Request::Query {
                    op: KeyOp::Remove,
                    key: KeyBytes(key.to_wire()),
                    always_save: false,
                };
                self.queue_change(cx, request, ReplyTarget::MissedRemoval(removal));
            }
        }
    }

    fn finish_change(&mut self, cx: &mut Context<'_>, result: Result<(), String>) {
        if let Some(receipt) = self.changes.reply_target_of_pending_change(cx)
            && result.is_ok()
        {
            let query = match receipt {
                ReplyTarget::Query(Source::Peer(id), ..) => Some(*id),
                _ => None,
            };
            cx.node.stop_key_change_retries(query);
            cx.node.set_missed_primary_key_change(None);
            self.interference = match receipt {
                ReplyTarget::Query(Source::Local(_), ..) => None,
                ReplyTarget::Query(..) | ReplyTarget::MissedRemoval(_) => Some(Interference::Query),
                ReplyTarget::Step(step) if step.reply_to.is_local() => None,
                ReplyTarget::Step(_) | ReplyTarget::Operator(_) => Some(Interference::Takeover),
            };
        }

        if self.changes.finish_save(cx, result) {
            self.challenge = None;
        }
        if !self.is_unsaved {
            cx.node.note_stored_keyring(cx.now);
        }
        self.send_results(cx);
    }

    pub fn release_local_lease(&mut self) {
        self.lease.release_local();
    }

    /// Handles a key query. It is checked against the keyring on arrival, and again when it leaves the queue.
    pub fn handle_query(
        &mut self,
        cx: &mut Context<'_>,
        source: Source<KeyringId>,
        op: KeyOp,
        key: KeyBytes,
        extras: Extras,
    ) {
        let refusal = match (&extras.claim, self.lease.holder(cx)) {
            _ if op != KeyOp::List && has_held_back_key(cx) => Some(HELD_BACK.to_owned()),
            (Some(claim), _) if op == KeyOp::List && claim.term == Term::Last => None,
            (Some(claim), _) => {
                let claimed = self
                    .lease
                    .claim(cx, lease_owner(claim), &claim.leader, source.is_local());
                claimed.err().map(|busy| busy.to_string())
            }
            (None, Some(leader)) if op != KeyOp::List => Some(format!(
                "A key rotation led by {leader} is in progress: try again when it has finished"
            )),
            (None, _) => None,
        };
        if let Some(reason) = refusal {
            self.answer_query(cx, source, extras, Err(reason));
            return;
        }

        if op == KeyOp::List && extras.report.storage {
            if self.waiting_for_storage.is_empty() {
                cx.shared.outputs.push_back(Output::CheckStorage);
            }
            self.waiting_for_storage.push((source, extras));
            return;
        }
        if op == KeyOp::List {
            self.answer_listing(cx, source, extras);
            return;
        }

        // A leader repeats the installation to learn whether the disk has recovered.
        let always_save = extras.claim.is_none() || self.is_unsaved && op == KeyOp::Install;
        let mark = mark_of_query(cx, source, op, &key);
        self.queue_change(
            cx,
            Request::Query { op, key, always_save },
            ReplyTarget::Query(source, extras, mark),
        );
    }

    fn answer_listing(&mut self, cx: &mut Context<'_>, source: Source<KeyringId>, extras: Extras) {
        let list = keyring::apply(cx.ring.as_mut(), KeyOp::List, &KeyBytes::default());
        self.answer_query(cx, source, extras, list);
    }

    /// Handles a request of an exclusive rotation.
    pub fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        to: Source<QueryKey>,
        leader: &str,
        payload: &[u8],
    ) {
        let is_flooded = self.jobs.len() + self.changes.queued_step_count() >= WAITING_STEPS_MAX;
        let handled = match ext::Request::decode(payload) {
            _ if cx.ring.as_ref().is_some_and(Keyring::is_locked) => Err(KEYRING_LOCKED.to_owned()),
            _ if is_flooded => Err("too many key requests are queued on this agent".to_owned()),
            Some(ext::Request::Challenge) => self.issue_challenge(cx).map(|it| answer(cx, to, &it)),
            Some(ext::Request::Key(sealed)) => self.start_key_decryption(cx, to, leader, sealed),
            Some(ext::Request::Step(order)) => self.handle_authenticated_request(cx, to, leader, order),
            _ => Err("the request is not part of a rotation".to_owned()),
        };
        if let Err(reason) = handled {
            refuse(cx, to, &reason);
        }
    }

    pub fn handle_job(&mut self, cx: &mut Context<'_>, id: JobId, result: Result<KeyBytes, String>) {
        match self.jobs.remove(&id) {
            Some(PendingJob::Open {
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
                    used.ok_or(STALE_CHALLENGE)?;
                    Ok(key)
                });
                match key {
                    Ok(key) => self.install(cx, to, &leader, &challenge, key),
                    Err(reason) => refuse(cx, to, &reason),
                }
            }
            Some(PendingJob::Store(confirmation)) => {
                self.send_confirmation(cx, confirmation, result.map(drop))
            }
            None => {}
        }
    }

    /// Installs the key of an exclusive rotation as held back, and confirms it to the leader for `challenge`.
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
            reply_to: to,
            key: key.clone(),
            context: associated_data(cx, "done", Step::Install.as_str(), leader, challenge),
            wants_status: false,
            is_last: false,
        };
        if let Some(confirmation) =
            self.claim_lease(cx, LeaseHolder::Exclusive(key.clone()), leader, confirmation)
        {
            self.queue_change(
                cx,
                Request::Step(KeyEdit::InstallHeldBack, key),
                ReplyTarget::Step(confirmation),
            );
        }
    }

    /// Returns the current challenge, or a new one if half of its lifetime has passed.
    fn issue_challenge(&mut self, cx: &mut Context<'_>) -> Result<Challenge, String> {
        match self.challenge {
            Some((challenge, drawn)) if cx.now.since(drawn) < CHALLENGE_LIFETIME / 2 => Ok(challenge),
            _ => Ok(self
                .challenge
                .insert((messages::generate_challenge(cx)?, cx.now))
                .0),
        }
    }

    /// Starts the job that decrypts a new key with this host's key pair.
    fn start_key_decryption(
        &mut self,
        cx: &mut Context<'_>,
        to: Source<QueryKey>,
        leader: &str,
        sealed: &[u8],
    ) -> Result<(), String> {
        let fresh = self
            .challenge
            .filter(|(_, drawn)| cx.now.since(*drawn) < CHALLENGE_LIFETIME);
        let (challenge, _) = fresh.ok_or(STALE_CHALLENGE)?;

        let leader = leader.to_owned();
        let sealed = sealed.to_vec();
        let context = associated_data(cx, "key", Step::Install.as_str(), &leader, &challenge);
        let job = cx.shared.start_job(Job::Open {
            leader: leader.clone(),
            context,
            sealed,
        });

        self.jobs.insert(
            job,
            PendingJob::Open {
                to,
                leader,
                challenge,
            },
        );
        Ok(())
    }

    /// Authenticates and executes an order: a request that is encrypted with the rotation's key.
    fn handle_authenticated_request(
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
            reply_to: to,
            key: key.clone(),
            context: associated_data(cx, "done", step, leader, challenge),
            wants_status: true,
            is_last: false,
        };
        let exclusive = LeaseHolder::Exclusive(key.clone());
        let withdrawal = |rotation| LeaseHolder::Ordinary {
            rotation,
            is_non_preemptible: true,
        };
        let control = if step == CONTROL_STEP {
            Control::parse(&text)
        } else {
            None
        };

        // Without a held-back key, the order was encrypted with the node's only key, which every member
        // knows. Such an order must change nothing: its sender only learns that the rotation is complete
        // here.
        let (owner, edit) = match (Step::parse(step), control) {
            (Some(_), _) | (_, Some(Control::Renew | Control::Release)) if !has_held_back_key(cx) => {
                self.send_confirmation(cx, confirmation, Ok(()));
                return Ok(());
            }
            _ if !has_held_back_key(cx) => {
                let reason = "the rotation is complete on this agent, and this is its only key".to_owned();
                self.send_confirmation(cx, confirmation, Err(reason));
                return Ok(());
            }
            (Some(Step::Use), _) => (exclusive, Some(KeyEdit::Use)),
            (Some(_), _) => (exclusive, Some(KeyEdit::RemoveOthers)),
            (_, Some(Control::StopUsing(rotation))) => (withdrawal(rotation), Some(KeyEdit::StopUsing)),
            (_, Some(Control::Withdraw(rotation))) => (withdrawal(rotation), Some(KeyEdit::Withdraw)),
            (_, Some(Control::Renew | Control::Note(_))) => (exclusive, None),
            (_, Some(Control::Release)) => {
                self.lease.release(&exclusive);
                self.send_confirmation(cx, confirmation, Ok(()));
                return Ok(());
            }
            (None, None) => return Err("this version does not support the request".to_owned()),
        };

        let Some(mut confirmation) = self.claim_lease(cx, owner, leader, confirmation) else {
            return Ok(());
        };
        confirmation.is_last = edit == Some(KeyEdit::RemoveOthers);
        match (edit, control) {
            (Some(edit), _) => {
                self.queue_change(cx, Request::Step(edit, key), ReplyTarget::Step(confirmation))
            }
            (None, Some(Control::Note(note))) => {
                let leader = leader.to_owned();
                let note = note.to_owned();
                let job = cx.shared.start_job(Job::Store { leader, note });
                self.jobs.insert(job, PendingJob::Store(confirmation));
            }
            (None, _) => self.send_confirmation(cx, confirmation, Ok(())),
        }
        Ok(())
    }

    /// Claims the lease for a step. If another rotation holds it, replies "busy" and returns `None`.
    fn claim_lease(
        &mut self,
        cx: &mut Context<'_>,
        owner: LeaseHolder,
        leader: &str,
        step: Confirmation,
    ) -> Option<Confirmation> {
        let was_own = self.lease.is_held_locally();
        let claimed = self.lease.claim(cx, owner, leader, step.reply_to.is_local());
        if was_own && !self.lease.is_held_locally() {
            self.interference = Some(Interference::Takeover);
        }
        match claimed {
            Ok(()) => return Some(step),
            Err(busy) => self.send_confirmation(cx, step, Err(busy.to_string())),
        }
        None
    }

    fn queue_change(&mut self, cx: &mut Context<'_>, request: Request, receipt: ReplyTarget) {
        self.changes.add(request, receipt);
        self.send_results(cx);
    }

    /// Advances the queue of changes, and sends the result of each finished one.
    fn send_results(&mut self, cx: &mut Context<'_>) {
        while let Some((receipt, result)) = self.changes.poll(cx) {
            match receipt {
                ReplyTarget::Operator(id) => cx.shared.outputs.push_back(Output::Changed { id, result }),
                ReplyTarget::Query(source, extras, mark) => {
                    if let (Some(mark), Ok(())) = (mark, &result) {
                        self.record_mark(cx, mark);
                    }
                    // Only a gossiped query can arrive again after a crash. A rotation's are sent directly.
                    if extras.claim.is_none() {
                        cx.node.persist_handled_queries();
                    }
                    self.answer_query(cx, source, extras, result.map(|()| KeyList::default()));
                }
                ReplyTarget::MissedRemoval(mark) => match result {
                    Ok(()) => self.record_mark(cx, mark),
                    Err(reason) => warn!(target: "agent", "Failed to remove the key {}: {reason}", mark.key),
                },
                ReplyTarget::Step(confirmation) => self.send_confirmation(cx, confirmation, result),
            }
        }
    }

    /// A crash undoes an unsaved removal. With a record of it, the key would then look like one that an operator has put back.
    fn record_mark(&self, cx: &mut Context<'_>, mark: KeyMark) {
        if !(mark.is_removed && self.is_unsaved) {
            cx.node.add_key_mark(cx.now, mark);
        }
    }

    fn answer_query(
        &mut self,
        cx: &mut Context<'_>,
        source: Source<KeyringId>,
        Extras { claim, report }: Extras,
        result: KeyringResult,
    ) {
        let remark = match &claim {
            Some(_) => Reply::Done(self.status(cx)).to_string(),
            None => cx.ring.as_ref().map_or_default(describe_held_back_keys),
        };
        if let Some(claim) = claim.filter(|claim| claim.term == Term::Last && result.is_ok()) {
            self.lease.release(&lease_owner(&claim));
        }

        let number = match source {
            Source::Peer(id) => {
                let storage = if self.is_unsaved {
                    Storage::Failing
                } else {
                    self.storage
                };
                let storage = report.storage.then_some(storage);
                cx.node.answer_key_query(cx.now, id, &result, &remark, storage);
                return;
            }
            Source::Local(number) => number,
        };

        let keys: Vec<&str> = result
            .iter()
            .flat_map(|list| &list.0)
            .map(|key| key.as_str())
            .collect();
        let response = KeyResponse {
            result: result.is_ok(),
            message: result.as_ref().err().unwrap_or(&remark),
            primary_key: if has_held_back_key(cx) {
                ""
            } else {
                keys.first().copied().unwrap_or_default()
            },
            keys,
        };
        cx.shared
            .local_responses
            .push_back((number, keyring::encode_response(response)));
    }

    /// Sends the result of a step to the leader, encrypted with the rotation's key.
    fn send_confirmation(&mut self, cx: &mut Context<'_>, step: Confirmation, result: Result<(), String>) {
        if step.is_last && result.is_ok() {
            self.lease.release(&LeaseHolder::Exclusive(step.key.clone()));
        }
        let text = match result {
            Ok(()) => {
                let status = self.status(cx);
                Reply::Done(if step.wants_status { status } else { None }).to_string()
            }
            Err(reason) => reason,
        };
        match messages::encrypt(cx, &step.key, &step.context, &text) {
            Ok(sealed) => answer(cx, step.reply_to, &sealed),
            Err(reason) => refuse(cx, step.reply_to, &reason),
        }
    }

    fn status(&mut self, cx: &mut Context<'_>) -> Option<Status> {
        if self.run_id.is_none() {
            self.run_id = Some(u64::from(u32::from_be_bytes(*(cx.random)().ok()?.first_chunk()?)));
        }
        Some(Status {
            run_id: self.run_id?,
            has_held_back_key: has_held_back_key(cx),
            is_unsaved: self.is_unsaved,
        })
    }
}

const STALE_CHALLENGE: &str = "the challenge is used up or has expired";

/// Decrypts an order by trying each step name with each held-back key, or with the keyring's only key.
/// Returns the key, the step name and the plaintext.
fn authenticate(
    cx: &Context<'_>,
    leader: &str,
    challenge: &[u8],
    sealed: &[u8],
) -> Result<(Key, &'static str, String), String> {
    let steps = [Step::Use.as_str(), Step::Remove.as_str(), CONTROL_STEP];
    let contexts = steps.map(|step| (step, associated_data(cx, "order", step, leader, challenge)));
    let ring = cx.ring.as_ref();
    let only = ring.filter(|ring| ring.len() == 1).map(Keyring::primary);
    let mut keys = ring.into_iter().flat_map(Keyring::held).chain(only);
    let found = keys.find_map(|key| {
        let mut contexts = contexts.iter();
        contexts
            .find_map(|(step, context)| Some((key.clone(), *step, messages::decrypt(key, context, sealed)?)))
    });
    found.ok_or_else(|| MISSING_KEY_REASONS[usize::from(has_held_back_key(cx))].to_owned())
}

fn associated_data(cx: &Context<'_>, kind: &str, step: &str, leader: &str, challenge: &[u8]) -> Vec<u8> {
    Binding::new(&cx.shared.label, step, (leader, cx.node.local_name()), challenge).context(kind)
}

/// What to remember about a query that installs or removes a key.
fn mark_of_query(cx: &Context<'_>, source: Source<KeyringId>, op: KeyOp, key: &KeyBytes) -> Option<KeyMark> {
    if !matches!(op, KeyOp::Install | KeyOp::Remove) {
        return None;
    }
    Some(KeyMark {
        key: Key::from_wire(&key.0).ok()?.fingerprint(),
        ltime: match source {
            Source::Peer(id) => id.ltime(),
            // The time of the leader's requests to the other members.
            Source::Local(_) => cx.node.stats().query_time.saturating_sub(1),
        },
        is_removed: op == KeyOp::Remove,
    })
}

fn lease_owner(claim: &Claim) -> LeaseHolder {
    LeaseHolder::Ordinary {
        rotation: claim.rotation,
        is_non_preemptible: claim.term != Term::Open,
    }
}

fn has_held_back_key(cx: &Context<'_>) -> bool {
    cx.ring.as_ref().is_some_and(Keyring::holds_back)
}

/// The message of a key response that gives the fingerprints of the held-back keys; empty if there are none.
fn describe_held_back_keys(ring: &Keyring) -> String {
    let named = ring.held().take(LISTED_FINGERPRINTS_MAX);
    let named: String = named.map(|key| format!(" {}", key.fingerprint())).collect();
    match (named.is_empty(), ring.is_locked()) {
        (true, _) => String::new(),
        (false, false) => format!("{HOLDS_BACK}{named}"),
        (false, true) => format!("{HOLDS_BACK}{named} (installed by hand)"),
    }
}

fn answer(cx: &mut Context<'_>, to: Source<QueryKey>, payload: &[u8]) {
    match to {
        Source::Peer(query) => cx.node.respond_to_rotation_leader(cx.now, query, payload),
        Source::Local(number) => cx
            .shared
            .local_responses
            .push_back((number, payload.to_vec().into())),
    }
}

fn refuse(cx: &mut Context<'_>, to: Source<QueryKey>, reason: &str) {
    debug!(target: "agent", "Refused a step of a key rotation: {reason}");
    let mut payload = [REFUSAL_PREFIX, reason.as_bytes()].concat();
    // The leader would mistake a response of exactly this length for a challenge.
    if payload.len() == size_of::<Challenge>() {
        payload.push(b'.');
    }
    answer(cx, to, &payload);
}

#[cfg(test)]
mod tests;
