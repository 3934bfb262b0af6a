//! Runs a command that several templates share once for all files of a change.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use fyrd_runtime::problem::Problem;

/// The time that a command waits for the files of other templates. Rendering takes milliseconds, but a check can take
/// long.
const RENDER_TIMEOUT: Duration = Duration::from_secs(2);

/// A command that several templates may share.
#[derive(Debug, Default)]
pub(super) struct SharedCommand {
    /// The number of templates that are about to write their file.
    pending_writes: watch::Sender<usize>,
    /// The last run. The lock is held during a run.
    last: Mutex<Run>,
}

/// A run of the command.
#[derive(Debug)]
struct Run {
    /// The number of this run, counted from 1.
    number: u64,
    /// The number of files that were written before the run.
    writes_covered: u64,
    result: Result<(), Problem>,
}

impl Default for Run {
    fn default() -> Run {
        Run {
            number: 0,
            writes_covered: 0,
            result: Ok(()),
        }
    }
}

/// Marks a template as about to write its file, until it is dropped.
#[derive(Debug)]
pub(super) struct PendingWrite(Rc<SharedCommand>);

impl PendingWrite {
    pub(super) fn new(shared_command: &Rc<SharedCommand>) -> PendingWrite {
        shared_command.pending_writes.send_modify(|count| *count += 1);
        PendingWrite(Rc::clone(shared_command))
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.0.pending_writes.send_modify(|count| *count -= 1);
    }
}

impl SharedCommand {
    /// Runs the command for a template, or takes the result of a run that another template started. Such a run must be
    /// newer than `last_seen_run`, the last run that this template knows, and must have begun after `required_writes`
    /// files were written. `written` counts the written files of all templates.
    pub(super) async fn run(
        &self,
        written: &watch::Sender<u64>,
        required_writes: u64,
        last_seen_run: &Cell<u64>,
        time_limit: Duration,
        execute: impl AsyncFnOnce() -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        let mut pending_writes = self.pending_writes.subscribe();
        // Cannot fail, because `self` holds the sender.
        let _ = timeout(RENDER_TIMEOUT, pending_writes.wait_for(|count| *count == 0)).await;
        let Ok(mut last) = timeout(2 * time_limit, self.last.lock()).await else {
            return Err("another template started it, and it is still running".into());
        };

        if last.number <= last_seen_run.get() || last.writes_covered < required_writes {
            let writes_covered = *written.borrow();
            let result = execute().await;
            *last = Run {
                number: last.number + 1,
                writes_covered,
                result,
            };
        }
        last_seen_run.set(last.number);
        last.result.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_shared_command_runs_once_for_all_files_written_before_it_starts() {
        let shared_command = SharedCommand::default();
        let written = watch::Sender::new(2);
        let runs = Cell::new(0);
        let a = Cell::new(0);
        let b = Cell::new(0);
        let run = async |required_writes, last_seen_run: &Cell<u64>, succeeds: bool| {
            let execute = async || {
                runs.set(runs.get() + 1);
                if succeeds { Ok(()) } else { Err("no".into()) }
            };
            let result = shared_command.run(
                &written,
                required_writes,
                last_seen_run,
                Duration::from_secs(9),
                execute,
            );
            (result.await.is_ok(), runs.get())
        };

        assert_eq!(run(1, &a, true).await, (true, 1));

        // A template with another command writes its file meanwhile.
        written.send_modify(|count| *count += 1);
        assert_eq!(run(2, &b, true).await, (true, 1));

        // One template's file changes. Both templates see the failure, and one retries for both.
        written.send_modify(|count| *count += 1);
        assert_eq!(run(4, &a, false).await, (false, 2));
        assert_eq!(run(4, &b, true).await, (false, 2));
        assert_eq!(run(4, &b, true).await, (true, 3));
        assert_eq!(run(4, &a, false).await, (true, 3));
    }
}
