//! The steps of a graceful leave: broadcast Serf's leave intent, broadcast SWIM's dead message about this
//! node, and wait for both to propagate (docs/internals/protocol.md#b6-intents).
//!
//! A leave always completes. If a broadcast cannot be sent, the leave continues at that broadcast's deadline.

use tracing::warn;

use super::CommandId;
use crate::swim::queue::Token;
use crate::time::Time;

/// A graceful leave in progress, and the commands that wait for it.
#[derive(Debug)]
pub(super) struct Leave {
    commands: Vec<CommandId>,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The leave intent is being broadcast.
    BroadcastingIntent(Broadcast),
    /// The dead message about this node is being broadcast.
    BroadcastingDead(Broadcast),
    /// Both broadcasts have been sent, and the leave waits while members gossip them on.
    Propagating { until: Time },
    /// The leave is complete, and the process is about to exit.
    Finished,
}

/// A broadcast that the leave waits for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Broadcast {
    /// The token that is reported when the broadcast has been sent; `None` if there is no other member.
    pub token: Option<Token>,
    /// The leave continues at this time even if the broadcast has not been sent.
    pub deadline: Time,
}

/// The next step of a leave, which the node has to execute.
#[derive(Debug)]
pub(super) enum Step {
    /// Broadcast the dead message about this node, then call [`Leave::await_dead_message`].
    BroadcastDead,
    /// Let the dead message propagate: call [`Leave::await_propagation`].
    Propagate,
    /// End the leave, and answer these commands.
    End(Vec<CommandId>),
}

impl Leave {
    /// Begins a leave, whose intent is being broadcast.
    pub fn new(command: CommandId, intent: Broadcast) -> Leave {
        Leave {
            commands: vec![command],
            stage: Stage::BroadcastingIntent(intent),
        }
    }

    /// A leave that has nothing to broadcast.
    pub fn finished() -> Leave {
        Leave {
            commands: Vec::new(),
            stage: Stage::Finished,
        }
    }

    /// Makes another command wait for the end of the leave. Returns false if the leave is already over.
    pub fn add_command(&mut self, command: CommandId) -> bool {
        let is_over = matches!(self.stage, Stage::Finished);
        if !is_over {
            self.commands.push(command);
        }
        !is_over
    }

    /// Enters the stage in which the dead message about this node is being broadcast.
    pub fn await_dead_message(&mut self, death: Broadcast) {
        self.stage = Stage::BroadcastingDead(death);
    }

    /// Enters the last stage, which waits until `until` for the broadcasts to propagate.
    pub fn await_propagation(&mut self, until: Time) {
        self.stage = Stage::Propagating { until };
    }

    /// The next step, if it is due. `has_ended` must return true for a broadcast that has been sent, and for
    /// every broadcast if no other member is left.
    pub fn next_step(&mut self, now: Time, has_ended: impl Fn(Token) -> bool) -> Option<Step> {
        let is_sent = |broadcast: &Broadcast| broadcast.token.is_none_or(&has_ended);
        match &self.stage {
            Stage::BroadcastingIntent(intent) if is_sent(intent) || intent.deadline <= now => {
                if !is_sent(intent) {
                    warn!(target: "serf", "timeout while waiting for graceful leave");
                }
                Some(Step::BroadcastDead)
            }
            Stage::BroadcastingDead(death) if is_sent(death) || death.deadline <= now => {
                if !is_sent(death) {
                    warn!(target: "serf", "timeout waiting for leave broadcast");
                }
                Some(Step::Propagate)
            }
            Stage::Propagating { until } if *until <= now => {
                self.stage = Stage::Finished;
                Some(Step::End(std::mem::take(&mut self.commands)))
            }
            _ => None,
        }
    }

    /// The latest time for the next step.
    pub fn deadline(&self) -> Option<Time> {
        match self.stage {
            Stage::BroadcastingIntent(Broadcast { deadline, .. })
            | Stage::BroadcastingDead(Broadcast { deadline, .. }) => Some(deadline),
            Stage::Propagating { until } => Some(until),
            Stage::Finished => None,
        }
    }
}
