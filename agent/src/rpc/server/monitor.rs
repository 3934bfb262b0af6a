//! Log monitors, which send a client the recent lines of the log and then all new lines.

use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::outbox::{RecordBatch, Reply};
use crate::listen::LossCounter;
use crate::rpc::types::LogRecord;
use fyrd_runtime::queue;

/// Lines of the agent's log.
#[derive(Debug)]
pub struct LogTap {
    /// The recent lines, oldest first.
    pub backlog: Vec<Arc<str>>,
    /// The lines that follow `backlog`.
    pub live: queue::Receiver<Arc<str>>,
}

/// Sends the lines to the client until it stops the monitor.
pub(super) async fn relay(tap: LogTap, stopped: oneshot::Receiver<()>, reply: Reply, loss: Rc<LossCounter>) {
    let mut lines = Lines { tap, stopped };
    lines.tap.backlog.reverse();
    while let Some(line) = lines.next().await {
        let record = |line: Arc<str>| LogRecord {
            log: line.to_string(),
        };
        let Ok(records) = RecordBatch::gather(reply.seq, line, || lines.tap.try_next(), record) else {
            return;
        };
        let lost = || lines.tap.live.take_lost();
        if reply.outbox.send(records, lost, &loss).await.is_err() {
            return;
        }
    }
}

impl LogTap {
    /// Takes the next line if it is available already. `backlog` must be in reverse order.
    fn try_next(&mut self) -> Option<Arc<str>> {
        self.backlog.pop().or_else(|| self.live.try_recv().ok())
    }
}

struct Lines {
    /// The lines. The backlog is in reverse order here, with the oldest line last.
    tap: LogTap,
    stopped: oneshot::Receiver<()>,
}

impl Lines {
    /// Waits for the next line. `None` once the client stops the monitor.
    async fn next(&mut self) -> Option<Arc<str>> {
        let tap = &mut self.tap;
        tokio::select! {
            biased;
            _ = &mut self.stopped => None,
            line = async {
                match tap.try_next() {
                    Some(line) => Some(line),
                    None => tap.live.recv().await,
                }
            } => line,
        }
    }
}
