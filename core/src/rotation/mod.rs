//! Changes of the keyring, and key rotations (docs/internals/keyring.md#key-rotation).
//!
//! An endpoint [with key management](crate::endpoint::Config::with_key_management) decides every change of its keyring.
//! The caller saves keyrings, uses the host's key pair, and passes on the operator's commands.
//!
//! | file | part |
//! | --- | --- |
//! | `changes` | the queue of changes: each takes effect once it is saved |
//! | `follower`, `lease` | which requests of other members are obeyed, and which rotation may change the ring |
//! | `leader` | drives all members through the steps of a rotation |
//! | `messages` | the messages between a leader and its followers |

mod changes;
mod follower;
mod leader;
mod lease;
mod messages;
#[cfg(test)]
mod testing;
mod types;

pub use lease::LEASE;
pub use messages::{Binding, NOTE_MAX, Step};
pub use types::*;

use std::collections::VecDeque;
use std::time::Duration;

use fyrd_keys::Keyring;

use crate::envelope::Drawn;
use crate::node::{Effect, Node};
use crate::outbox::Outbox;
use crate::serf::Event;
use crate::time::Time;
use follower::{Follower, Source};
use leader::{Leader, Ticket};

/// The longest time for which a key change waits for a member that has just left, and may be restarting.
#[doc(hidden)]
pub const RETURN_WAIT: Duration = Duration::from_secs(30);

/// What the parts of this module work on.
pub(crate) struct Context<'a> {
    pub now: Time,
    pub node: &'a mut Node,
    pub ring: &'a mut Option<Keyring>,
    /// Draws bytes that no peer can predict.
    pub random: &'a mut dyn FnMut() -> Drawn,
    pub shared: &'a mut Shared,
}

/// The state that leader and follower share.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    label: Vec<u8>,
    pub outputs: Outbox<Output>,
    /// The follower's answers to the leader on the same node.
    own_answers: VecDeque<(u64, zeroize::Zeroizing<Vec<u8>>)>,
    last_number: u64,
}

impl Shared {
    pub fn new(label: Vec<u8>) -> Shared {
        Shared {
            label,
            ..Shared::default()
        }
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn start_job(&mut self, job: Job) -> JobId {
        let id = JobId(self.number());
        self.outputs.push_back(Output::Job { id, job });
        id
    }
}

/// The key management of one endpoint.
#[derive(Debug, Default)]
pub(crate) struct Manager {
    /// Inputs wait for the next poll, which has random numbers.
    inputs: VecDeque<Input>,
    follower: Follower,
    leader: Option<Leader>,
    next: Option<Next>,
}

/// A rotation that was started while this node led another one.
#[derive(Debug)]
struct Next {
    id: RotationId,
    plan: Plan,
    timeout: Duration,
    /// It is refused unless the other one is cancelled by then. `None` if the other one was ending already.
    until: Option<Time>,
}

/// The time within which the caller notices that the client of a rotation is gone. An operator may start the next one
/// sooner.
const CANCEL_TIME: Duration = Duration::from_millis(500);

impl Manager {
    pub fn push(&mut self, input: Input) {
        self.inputs.push_back(input);
    }

    pub fn next_deadline(&self) -> Option<Time> {
        self.leader.as_ref().map(Leader::next_deadline)
    }

    pub fn has_work(&self, now: Time) -> bool {
        !self.inputs.is_empty() || self.next_deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Handles the waiting inputs, and the leader's timer.
    pub fn work(&mut self, cx: &mut Context<'_>) {
        while let Some(input) = self.inputs.pop_front() {
            self.handle_input(cx, input);
            self.check_interference(cx);
        }
        if let Some(leader) = &mut self.leader
            && leader.next_deadline() <= cx.now
            && let Some(result) = leader.work(cx, &mut self.follower)
        {
            self.end_rotation(cx, result);
        }
        if let Some(next) = self
            .next
            .take_if(|next| next.until.is_some_and(|until| until <= cx.now))
        {
            refuse_second(cx, next.id);
        }
        self.pass_own_answers(cx);
    }

    /// Handles an effect that the node has addressed to the key management.
    pub fn handle_effect(&mut self, cx: &mut Context<'_>, effect: Effect) {
        match effect {
            Effect::Keyring { id, op, key } => {
                let claim = cx.node.key_claim(id);
                self.follower.handle_query(cx, Source::Peer(id), op, key, claim);
            }
            Effect::QueryUpdate(update) => {
                if let Some(leader) = &mut self.leader {
                    leader.handle_update(cx, (update.ltime, update.id), update.kind);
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
        self.pass_own_answers(cx);
    }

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
            report(cx, leader.id(), result);
        }
        self.follower.release_own();
        match self.next.take() {
            Some(next) if next.until.is_none() => self.start(cx, next.id, next.plan, next.timeout),
            Some(next) => refuse_second(cx, next.id),
            None => {}
        }
    }

    fn handle_input(&mut self, cx: &mut Context<'_>, input: Input) {
        match input {
            Input::Change { id, change } => self.follower.handle_operator(cx, id, change),
            Input::Saved(result) => self.follower.handle_saved(cx, result),
            Input::Unsaved => self.follower.handle_unsaved(cx),
            Input::JobDone { id, result } => match &mut self.leader {
                Some(leader) if leader.awaits(Ticket::Job(id)) => leader.handle_sealed(cx, id, result),
                _ => self.follower.handle_job(cx, id, result),
            },
            Input::Start { id, plan, timeout } => self.start(cx, id, plan, timeout),
            Input::Command { id, command } => {
                let is_cancel = matches!(command, Command::Cancel);
                if let Some(leader) = self.leader.as_mut().filter(|leader| leader.id() == id) {
                    if is_cancel
                        && !leader.is_ending()
                        && let Some(next) = &mut self.next
                    {
                        next.until = None;
                    }
                    leader.handle_command(cx, command);
                } else if self.next.take_if(|next| is_cancel && next.id == id).is_some() {
                    report(cx, id, Progress::Stopped(Stop::at_start(Cause::Cancelled)));
                }
            }
        }
    }

    fn start(&mut self, cx: &mut Context<'_>, id: RotationId, plan: Plan, timeout: Duration) {
        match &self.leader {
            Some(_) if self.next.is_some() => refuse_second(cx, id),
            Some(leader) => {
                let until = (!leader.is_ending()).then(|| cx.now + CANCEL_TIME);
                self.next = Some(Next {
                    id,
                    plan,
                    timeout,
                    until,
                });
            }
            None => match Leader::new(cx, id, plan, timeout) {
                Ok(leader) => self.leader = Some(leader),
                Err(cause) => report(cx, id, Progress::Stopped(Stop::at_start(cause))),
            },
        }
    }

    fn pass_own_answers(&mut self, cx: &mut Context<'_>) {
        while let Some((number, answer)) = cx.shared.own_answers.pop_front() {
            if let Some(leader) = &mut self.leader {
                leader.handle_answer(cx, Ticket::Own(number), &answer);
            }
        }
    }
}

fn refuse_second(cx: &mut Context<'_>, id: RotationId) {
    let cause = Cause::Rival(cx.node.local_name().to_owned());
    report(cx, id, Progress::Stopped(Stop::at_start(cause)));
}

fn report(cx: &mut Context<'_>, id: RotationId, progress: Progress) {
    cx.shared.outputs.push_back(Output::Progress { id, progress });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Jobs can end in any order, and a result must not be taken for that of another job.
    #[test]
    fn no_job_number_is_used_twice() {
        let mut shared = Shared::default();
        let numbers: std::collections::BTreeSet<_> = (0..3).map(|_| shared.number()).collect();
        assert_eq!(numbers.len(), 3);
    }
}
