//! The queues in which member and user events wait for their handlers.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::warn;

use super::{Handler, Handlers, Surroundings};
use crate::scripts::survivor;
use fyrd_core::serf::Event;
use fyrd_runtime::snapshot::{Process, RunId, Stage};

/// A queue of events whose scripts run one after the other. The channel has no limit, because the counters of
/// each handler limit the queue. The queue's task lives as long as a sender, so sending cannot fail.
#[derive(Clone, Debug)]
pub(super) struct Line(mpsc::UnboundedSender<Turn>);

#[derive(Debug)]
enum Turn {
    Run(Job),
    Wait(Survivor),
}

/// One run of a handler.
#[derive(Debug)]
pub(super) struct Job {
    pub handler: Rc<Handler>,
    pub event: Arc<Event>,
    /// The run's entry in the snapshot.
    pub stored: Option<RunId>,
    /// The stage in which the last agent has left the run. That agent has decided that this host owns the event.
    pub decided: Option<Stage>,
}

/// A script that has outlived the last agent.
#[derive(Debug)]
pub(super) struct Survivor {
    pub id: RunId,
    pub process: Process,
    pub limit: Duration,
}

impl Survivor {
    /// Waits until the script has exited or the time is up. At a shutdown, the next agent takes over the wait.
    async fn wait(self, surroundings: &Surroundings) {
        let mut stop = surroundings.stop.subscribe();
        let exited = tokio::select! {
            exited = timeout(self.limit, survivor::exited(&self.process)) => exited,
            _ = stop.wait_for(|stop| *stop) => return,
        };
        if exited.is_err() {
            let (id, limit) = (self.process.id, self.limit);
            warn!(target: "agent", "Process {id} is still running after {limit:?}; handlers no longer wait for it");
        }
        surroundings.forget(Some(self.id));
    }
}

impl Line {
    /// Holds up the queue until this script has exited.
    pub fn wait_for(&self, survivor: Survivor) {
        let _ = self.0.send(Turn::Wait(survivor));
    }
}

impl Job {
    pub fn new(handler: Rc<Handler>, event: Arc<Event>, stored: Option<RunId>) -> Job {
        Job {
            handler,
            event,
            stored,
            decided: None,
        }
    }

    /// Queues the run, unless too many wait for its handler.
    pub fn enqueue(mut self, surroundings: &Surroundings, line: &Line) {
        if !self.handler.has_room_for(&self.handler.events_waiting) {
            return surroundings.forget(self.stored);
        }
        if self.stored.is_none() && self.handler.spec.rule.once.is_none() {
            self.store(surroundings, Stage::Waiting);
        }
        let _ = line.0.send(Turn::Run(self));
    }

    /// True if this host runs the handler, which has `once`.
    async fn is_ours(&self, surroundings: &Surroundings) -> bool {
        match self.decided {
            None => self.handler.is_turn_of(surroundings, &self.event).await,
            Some(Stage::NeedsQuorum) => {
                let mut stop = surroundings.stop.subscribe();
                let has_rejoined = tokio::select! {
                    has_rejoined = surroundings.has_rejoined() => has_rejoined,
                    _ = stop.wait_for(|stop| *stop) => return false,
                };
                if !has_rejoined {
                    let name = &self.handler.spec.name;
                    warn!(target: "agent", "Skipping handler {name}: it needs a quorum, and no member answers");
                }
                has_rejoined && self.handler.finds_quorum(surroundings).await
            }
            Some(_) => true,
        }
    }
}

impl Handlers {
    /// Opens a queue and starts its task, which ends when all senders are dropped.
    pub(super) fn open_line(&self) -> Line {
        let (line, mut waiting) = mpsc::unbounded_channel();
        let surroundings = Rc::clone(&self.surroundings);
        self.spawn(async move {
            while let Some(turn) = waiting.recv().await {
                match turn {
                    Turn::Run(job) => {
                        let handler = Rc::clone(&job.handler);
                        handler.run(&surroundings, job, &handler.events_waiting).await;
                    }
                    Turn::Wait(survivor) => survivor.wait(&surroundings).await,
                }
            }
        });
        Line(line)
    }

    /// Opens a queue for handlers that run only on their owner. Its task finds the owner as soon as an event
    /// comes, like the other hosts. If the event first waited behind a slow script, the owner could have
    /// changed. It can take seconds to find a quorum. So events move on to the queue `next` only afterwards,
    /// and do not delay other handlers.
    pub(super) fn open_owner_line(&self, next: Line) -> Line {
        let (line, mut waiting) = mpsc::unbounded_channel();
        let surroundings = Rc::clone(&self.surroundings);
        self.spawn(async move {
            while let Some(mut turn) = waiting.recv().await {
                if let Turn::Run(job) = &mut turn {
                    // During the shutdown, the members may no longer count this host. Its earlier decision stands.
                    if job.is_postponed(&surroundings) || !job.is_ours(&surroundings).await {
                        job.handler.events_waiting.update(|waiting| waiting - 1);
                        if !job.is_postponed(&surroundings) {
                            surroundings.forget(job.stored);
                        }
                        continue;
                    }
                    job.store(&surroundings, Stage::Waiting);
                }
                let _ = next.0.send(turn);
            }
        });
        Line(line)
    }
}
