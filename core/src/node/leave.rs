//! The steps of a graceful leave: broadcast the leave intent, declare this node gone, and wait for the broadcast to
//! propagate (docs/internals/protocol.md#b6-intents).
//!
//! A leave always completes. If no member takes up a broadcast, the leave only waits for the broadcast's
//! deadline.

use tracing::warn;

use super::CommandId;
use crate::swim::queue::Token;
use crate::time::Time;

/// A leave that has begun.
#[derive(Debug)]
pub(super) struct Leave {
    commands: Vec<CommandId>,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The leave intent is being broadcast.
    Intent(Broadcast),
    /// This node's own death is being broadcast.
    Death(Broadcast),
    /// Both broadcasts have been sent. The leave waits until members have passed them on.
    Spreading { until: Time },
    /// The leave is over; the process is about to end.
    Over,
}

/// A broadcast that the leave waits for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Broadcast {
    /// The token that is reported when the broadcast has been sent; `None` if there is no other member.
    pub token: Option<Token>,
    /// The leave continues at this time even if the broadcast has not been sent.
    pub deadline: Time,
}

/// The next step of a leave, which the node has to carry out.
#[derive(Debug)]
pub(super) enum Step {
    /// Broadcast this node's death, then call [`Leave::die`].
    DeclareDeath,
    /// Let the dead message propagate: call [`Leave::spread`].
    Spread,
    /// End the leave, and answer these commands.
    End(Vec<CommandId>),
}

impl Leave {
    /// Begins a leave, whose intent is being broadcast.
    pub fn new(command: CommandId, intent: Broadcast) -> Leave {
        Leave {
            commands: vec![command],
            stage: Stage::Intent(intent),
        }
    }

    /// Makes another command wait for the end of the leave. Returns false if the leave is already over.
    pub fn add(&mut self, command: CommandId) -> bool {
        let is_over = matches!(self.stage, Stage::Over);
        if !is_over {
            self.commands.push(command);
        }
        !is_over
    }

    /// Notes that this node's death is being broadcast.
    pub fn die(&mut self, death: Broadcast) {
        self.stage = Stage::Death(death);
    }

    /// Notes that the broadcast propagates until this time.
    pub fn spread(&mut self, until: Time) {
        self.stage = Stage::Spreading { until };
    }

    /// The next step, if it is due. `has_ended` must return true for a broadcast that has been sent, and for
    /// every broadcast if no other member is left.
    pub fn step(&mut self, now: Time, has_ended: impl Fn(Token) -> bool) -> Option<Step> {
        let is_sent = |broadcast: &Broadcast| broadcast.token.is_none_or(&has_ended);
        match &self.stage {
            Stage::Intent(intent) if is_sent(intent) || intent.deadline <= now => {
                if !is_sent(intent) {
                    warn!(target: "serf", "timeout while waiting for graceful leave");
                }
                Some(Step::DeclareDeath)
            }
            Stage::Death(death) if is_sent(death) || death.deadline <= now => {
                if !is_sent(death) {
                    warn!(target: "serf", "timeout waiting for leave broadcast");
                }
                Some(Step::Spread)
            }
            Stage::Spreading { until } if *until <= now => {
                self.stage = Stage::Over;
                Some(Step::End(std::mem::take(&mut self.commands)))
            }
            _ => None,
        }
    }

    /// The latest time for the next step.
    pub fn deadline(&self) -> Option<Time> {
        match self.stage {
            Stage::Intent(Broadcast { deadline, .. }) | Stage::Death(Broadcast { deadline, .. }) => {
                Some(deadline)
            }
            Stage::Spreading { until } => Some(until),
            Stage::Over => None,
        }
    }
}
