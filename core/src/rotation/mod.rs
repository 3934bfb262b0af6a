//! Keyring changes and cluster-wide key rotations (docs/internals/keyring.md#key-rotation).
//!
//! An endpoint [with key management](crate::endpoint::Config::with_key_management) decides every change of
//! its keyring. Its caller does the I/O: it saves keyrings, performs the operations that need the host's key
//! pair ([`Job`]), and forwards the operator's commands.
//!
//! | term | meaning |
//! | --- | --- |
//! | leader | the node on which the operator has started a rotation |
//! | follower | the part of each node, including the leader, that executes key requests |
//! | ordinary rotation | replaces the key on all members, using Serf's key queries |
//! | exclusive rotation | sends the new key only to selected hosts, to lock out a stolen one |
//! | held-back key | an installed key that the node omits from key lists; meanwhile it refuses key queries |
//! | withdrawal | removes the held-back key of an unfinished exclusive rotation from all members |
//! | lease | a member's permission for one rotation at a time to change its keyring |
//! | rejoin wait | the time for which a key change waits for a left member, which may be rebooting |
//! | order | a request that is encrypted with the held-back key, which authenticates it |
//!
//! | file | subject |
//! | --- | --- |
//! | `changes` | the queue of keyring changes, each of which takes effect once it is saved |
//! | `follower`, `lease` | which key requests are accepted, and which rotation may change the keyring |
//! | `leader` | drives all members through the steps of a rotation |
//! | `single` | leads one step by itself, such as `keys use` |
//! | `lockout`, `holders` | whether a step would lock out a member, or a host that is offline |
//! | `messages` | the messages between a leader and its followers |

mod changes;
mod follower;
mod holders;
mod leader;
mod lease;
mod lockout;
mod messages;
mod single;
#[cfg(test)]
pub(crate) mod testing;
mod types;

pub use lease::LEASE;
pub use lockout::{KeyCount, Survey};
pub use messages::{Binding, NOTE_MAX, Step};
pub use types::*;

use std::collections::VecDeque;
use std::time::Duration;

use fyrd_keys::Keyring;

use crate::envelope::NonceResult;
use crate::node::{Effect, Node};
use crate::outbox::Outbox;
use crate::serf::Event;
use crate::time::Time;
use follower::{Follower, Source};
use leader::{Leader, RequestId};
use single::StepLeader;

/// The default rejoin wait of the key commands, and the longest one of `use` and `remove`.
#[doc(hidden)]
pub const REJOIN_WAIT: Duration = crate::serf::REJOIN_WAIT;

/// The rejoin wait of the library's key changes.
#[doc(hidden)]
pub const LIBRARY_REJOIN_WAIT: Duration = Duration::from_secs(30);

/// The time after the start of a key change from which a member that leaves is no longer given `rejoin_wait` to
/// return. Otherwise the change would never finish in a cluster that keeps shrinking.
#[doc(hidden)]
pub fn rejoin_wait_cutoff(rejoin_wait: Duration) -> Duration {
    REJOIN_WAIT_CUTOFF_MIN.max(rejoin_wait.saturating_mul(2))
}

const REJOIN_WAIT_CUTOFF_MIN: Duration = Duration::from_secs(60);

/// The parts of the endpoint that the leader and the follower borrow while they handle an input.
pub(crate) struct Context<'a> {
    pub now: Time,
    pub node: &'a mut Node,
    pub ring: &'a mut Option<Keyring>,
    /// Returns cryptographically secure random bytes.
    pub random: &'a mut dyn FnMut() -> NonceResult,
    pub shared: &'a mut Shared,
}

/// The state that leader and follower share.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The cluster's label, which is authenticated with every encrypted rotation message.
    label: Vec<u8>,
    pub outputs: Outbox<Output>,
    /// The local follower's responses to the local leader, each with the id of its request.
    local_responses: VecDeque<(u64, zeroize::Zeroizing<Vec<u8>>)>,
    last_id: u64,
}

impl Shared {
    pub fn new(label: Vec<u8>) -> Shared {
        Shared {
            label,
            ..Shared::default()
        }
    }

    /// Returns a new id for a job or a local request.
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn start_job(&mut self, job: Job) -> JobId {
        let id = JobId(self.next_id());
        self.outputs.push_back(Output::Job { id, job });
        id
    }
}

/// The key management of one endpoint: routes inputs to the follower, and to the leader if there is one.
#[derive(Debug, Default)]
pub(crate) struct Manager {
    /// Inputs are queued until the next poll, because only a poll supplies random numbers.
    inputs: VecDeque<Input>,
    follower: Follower,
    leader: Option<Leader>,
    queued_rotation: Option<QueuedRotation>,
    single_steps: Vec<StepLeader>,
}

/// A rotation that was requested while this node was leading another one. It may start when that one ends.
#[derive(Debug)]
struct QueuedRotation {
    id: RotationId,
    plan: Plan,
    timeout: Duration,
    /// When this rotation is refused, unless the running one has been cancelled by then. `None` if the
    /// running one is already ending.
    refuse_at: Option<Time>,
}

/// How long a second rotation waits for the running one to be cancelled. The caller needs this long to notice
/// that a rotation's client has disconnected, and an operator may start the next rotation sooner.
const QUEUED_ROTATION_TIMEOUT: Duration = Duration::from_millis(500);

impl Manager {
    pub fn push(&mut self, input: Input) {
        self.inputs.push_back(input);
    }

    pub fn next_deadline(&self) -> Option<Time> {
        let steps = self.single_steps.iter().filter_map(StepLeader::next_deadline);
        steps.chain(self.leader.as_ref().map(Leader::next_deadline)).min()
    }

    pub fn has_work(&self, now: Time) -> bool {
        !self.inputs.is_empty() || self.next_deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Handles the queued inputs, and runs the leader if its deadline has passed.
    pub fn run_pending(&mut self, cx: &mut Context<'_>) {
        while let Some(input) = self.inputs.pop_front() {
            self.handle_input(cx, input);
            self.check_interference(cx);
        }
        self.follower.apply_missed_removals(cx);
        self.advance_single_steps(cx, |step, cx| {
            let is_due = step.next_deadline().is_some_and(|due| due <= cx.now);
            if is_due { step.poll(cx) } else { None }
        });
        if let Some(leader) = &mut self.leader
            && leader.next_deadline() <= cx.now
            && let Some(result) = leader.run_pass(cx, &mut self.follower)
        {
            self.end_rotation(cx, result);
        }
        if let Some(next) = self
            .queued_rotation
            .take_if(|next| next.refuse_at.is_some_and(|until| until <= cx.now))
        {
            refuse_concurrent_rotation(cx, next.id);
        }
        self.deliver_local_responses(cx);
    }

    /// Handles a key query, a rotation request or a query response that the node has received.
    pub fn handle_effect(&mut self, cx: &mut Context<'_>, effect: Effect) {
        match effect {
            Effect::Keyring { id, op, key } => {
                let extras = cx.node.key_query_extras(id);
                self.follower.handle_query(cx, Source::Peer(id), op, key, extras);
            }
            Effect::Answer { id, answer } => {
                let mut answer = Some(answer);
                self.advance_single_steps(cx, |step, cx| {
                    let answer = answer.take_if(|_| step.command_id() == id)?;
                    step.handle_answer(cx, answer)
                });
            }
            Effect::QueryUpdate(update) => {
                if let Some(leader) = &mut self.leader {
                    leader.handle_query_update(cx, (update.ltime, update.id), update.kind);
                }
            }
            Effect::Event(event) => {
                if let Event::Query {
                    ltime,
                    id,
                    payload,
                    source,
                    ..
                } = &*event
                {
                    let query = Source::Peer((*ltime, *id));
                    self.follower.handle_request(cx, query, source, payload);
                }
            }
            _ => {}
        }

        self.check_interference(cx);
        self.deliver_local_responses(cx);
    }

    /// Calls `advance` for each single step, and ends those for which it returns a final report.
    fn advance_single_steps(
        &mut self,
        cx: &mut Context<'_>,
        mut advance: impl FnMut(&mut StepLeader, &mut Context<'_>) -> Option<Progress>,
    ) {
        self.single_steps.retain_mut(|step| {
            let Some(result) = advance(step, cx) else {
                return true;
            };
            report_progress(cx, step.id(), result);
            false
        });
    }

    /// Ends the local leader's rotation if something else has changed the keyring or taken the lease.
    fn check_interference(&mut self, cx: &mut Context<'_>) {
        if let Some(interference) = self.follower.interference.take()
            && let Some(leader) = &mut self.leader
            && let Some(result) = leader.handle_interference(cx, interference)
        {
            self.end_rotation(cx, result);
        }
    }

    fn end_rotation(&mut self, cx: &mut Context<'_>, result: Progress) {
        if let Some(leader) = self.leader.take() {
            report_progress(cx, leader.id(), result);
        }
        self.follower.release_local_lease();
        match self.queued_rotation.take() {
            Some(next) if next.refuse_at.is_none() => self.start(cx, next.id, next.plan, next.timeout),
            Some(next) => refuse_concurrent_rotation(cx, next.id),
            None => {}
        }
    }

    fn handle_input(&mut self, cx: &mut Context<'_>, input: Input) {
        match input {
            Input::Change { id, change } => self.follower.handle_operator_change(cx, id, change),
            Input::Saved(result) => self.follower.handle_saved(cx, result),
            Input::Unsaved => self.follower.handle_unsaved(cx),
            Input::Storage(storage) => self.follower.handle_storage(cx, storage),
            Input::JobDone { id, result } => match &mut self.leader {
                Some(leader) if leader.is_in_flight(RequestId::Job(id)) => {
                    leader.handle_encrypted_key(cx, id, result)
                }
                _ => self.follower.handle_job(cx, id, result),
            },
            Input::Start {
                id,
                plan: Plan::Single(step),
                timeout,
            } => self.single_steps.push(StepLeader::new(cx.now, id, step, timeout)),
            Input::Start { id, plan, timeout } => self.start(cx, id, plan, timeout),
            Input::Command { id, command } => {
                let is_cancel = matches!(command, Command::Cancel);
                self.advance_single_steps(cx, |step, _| {
                    (is_cancel && step.id() == id)
                        .then(|| Progress::Stopped(Stop::at_start(Cause::Cancelled)))
                });
                if let Some(leader) = self.leader.as_mut().filter(|leader| leader.id() == id) {
                    if is_cancel
                        && !leader.is_ending()
                        && let Some(next) = &mut self.queued_rotation
                    {
                        next.refuse_at = None;
                    }
                    leader.handle_command(cx, command);
                } else if self
                    .queued_rotation
                    .take_if(|next| is_cancel && next.id == id)
                    .is_some()
                {
                    report_progress(cx, id, Progress::Stopped(Stop::at_start(Cause::Cancelled)));
                }
            }
        }
    }

    fn start(&mut self, cx: &mut Context<'_>, id: RotationId, plan: Plan, timeout: Duration) {
        match &self.leader {
            Some(_) if self.queued_rotation.is_some() => refuse_concurrent_rotation(cx, id),
            Some(leader) => {
                let until = (!leader.is_ending()).then(|| cx.now + QUEUED_ROTATION_TIMEOUT);
                self.queued_rotation = Some(QueuedRotation {
                    id,
                    plan,
                    timeout,
                    refuse_at: until,
                });
            }
            None => match Leader::new(cx, id, plan, timeout) {
                Ok(leader) => self.leader = Some(leader),
                Err(cause) => report_progress(cx, id, Progress::Stopped(Stop::at_start(cause))),
            },
        }
    }

    fn deliver_local_responses(&mut self, cx: &mut Context<'_>) {
        while let Some((number, answer)) = cx.shared.local_responses.pop_front() {
            if let Some(leader) = &mut self.leader {
                leader.handle_answer(cx, RequestId::Local(number), &answer);
            }
        }
    }
}

fn refuse_concurrent_rotation(cx: &mut Context<'_>, id: RotationId) {
    let cause = Cause::Rival(cx.node.local_name().to_owned());
    report_progress(cx, id, Progress::Stopped(Stop::at_start(cause)));
}

fn report_progress(cx: &mut Context<'_>, id: RotationId, progress: Progress) {
    cx.shared.outputs.push_back(Output::Progress { id, progress });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Jobs can finish in any order, so only its id matches a result to its job.
    #[test]
    fn generated_ids_are_unique() {
        let mut shared = Shared::default();
        let numbers: std::collections::BTreeSet<_> = (0..3).map(|_| shared.next_id()).collect();
        assert_eq!(numbers.len(), 3);
    }
}
