//! Persists the [runs](crate::snapshot) of event handlers until they have finished, and then their results.
//!
//! The driver stores each user event in the same batch that marks it as seen, so a crash cannot lose an event
//! that counts as delivered. The handler task then replaces that entry with one run per matching handler,
//! again within one batch.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::oneshot;
use tracing::warn;

use crate::snapshot::format::batch::Batch;
use crate::snapshot::format::results::EventResult;
use crate::snapshot::format::runs::{Payload, Run, RunId, Stage, StoredOrigin};
use fyrd_core::serf::Event;

/// The maximum total size of the stored runs. Further runs are queued in memory only.
const STORED_RUNS_BYTES: usize = 32 << 20;

/// An in-memory copy of all stored runs, from which the store can be rebuilt.
#[derive(Debug, Default)]
pub(in crate::snapshot) struct Runs {
    all: BTreeMap<RunId, Arc<Run>>,
    bytes: usize,
    next_id: u64,
    /// Runs with this id or a higher one have not been passed to the writer thread yet.
    first_unwritten_id: u64,
    /// The stored events that have not been matched against the handlers yet, oldest first. `None` until
    /// [`Edit::open`] is called, which a program without handlers never does.
    unmatched_events: Option<VecDeque<(Arc<Event>, RunId)>>,
    /// True if the size limit has been hit since the backlog was last empty. It prevents repeated warnings.
    is_full: bool,
    results: BTreeMap<u64, Arc<EventResult>>,
    /// Results with this number or a higher one have not been passed to the writer thread yet.
    first_unwritten_result: u64,
}

/// A set of changes to the stored runs that is written atomically.
#[derive(Debug)]
pub struct Edit<'a> {
    pub(in crate::snapshot) runs: &'a mut Runs,
    pub(in crate::snapshot) batch: &'a mut Batch,
    pub(in crate::snapshot) flush_now: &'a mut bool,
    pub(in crate::snapshot) waiters: &'a mut Vec<oneshot::Sender<()>>,
}

impl Edit<'_> {
    /// Enables storing user events, and returns the unfinished runs from before the restart, in order. Call
    /// this before the driver runs.
    pub fn open(&mut self) -> Vec<(RunId, Arc<Run>)> {
        self.runs.unmatched_events.get_or_insert_default();
        self.runs.all.clone().into_iter().collect()
    }

    /// Appends a run to the backlog. Returns `None` if the backlog is full.
    pub fn add(&mut self, run: Run) -> Option<RunId> {
        if self.runs.bytes + run.size() > STORED_RUNS_BYTES {
            if !self.runs.is_full {
                self.runs.is_full = true;
                warn!(
                    target: "agent",
                    "{} MiB of events are queued for handlers; further events will not survive a restart",
                    STORED_RUNS_BYTES >> 20
                );
            }
            return None;
        }

        let id = RunId(self.runs.next_id);
        self.runs.next_id += 1;
        self.replace(id, run);
        Some(id)
    }

    /// Replaces a run, keeping its position in the queue.
    pub fn replace(&mut self, id: RunId, run: Run) {
        // Flush a start at once, or a crash would run the script again. Queries are never resumed.
        *self.flush_now |= matches!(run.stage, Stage::Started(_)) && !run.is_query();
        let run = Arc::new(run);
        self.runs.bytes += run.size();
        let old = self.runs.all.insert(id, Arc::clone(&run));
        self.runs.bytes -= old.map_or(0, |old| old.size());
        self.batch.runs.insert(id, Some(run));
    }

    /// Completes when these changes are on the disk, or their write has failed.
    pub fn flushed(&mut self) -> oneshot::Receiver<()> {
        let (waiter, flushed) = oneshot::channel();
        self.waiters.push(waiter);
        flushed
    }

    /// Removes a run.
    pub fn remove(&mut self, id: RunId) {
        let Some(old) = self.runs.all.remove(&id) else {
            return;
        };
        self.runs.bytes -= old.size();
        if self.runs.all.is_empty() {
            self.runs.is_full = false;
        }
        if id.0 < self.runs.first_unwritten_id {
            self.batch.runs.insert(id, None);
        } else {
            self.batch.runs.remove(&id);
        }
    }

    /// The stored results of user events, by number.
    pub fn results(&self) -> BTreeMap<u64, Arc<EventResult>> {
        self.runs.results.clone()
    }

    /// Adds or replaces a result. It is written with the next change of a run, so call this before that change.
    pub fn put_result(&mut self, number: u64, result: Arc<EventResult>) {
        self.runs.results.insert(number, Arc::clone(&result));
        self.batch.results.insert(number, Some(result));
    }

    /// Removes a result.
    pub fn remove_result(&mut self, number: u64) {
        self.runs.results.remove(&number);
        if number < self.runs.first_unwritten_result {
            self.batch.results.insert(number, None);
        } else {
            self.batch.results.remove(&number);
        }
    }

    /// Removes the entry that `add_unmatched_event` stored for this event. Also removes all older entries,
    /// whose events a full queue has dropped.
    pub fn remove_unmatched_event(&mut self, event: &Arc<Event>) {
        let mut unmatched_events = self.runs.unmatched_events.iter().flatten();
        let Some(index) = unmatched_events.position(|(arrived, _)| Arc::ptr_eq(arrived, event)) else {
            return;
        };
        for _ in 0..=index {
            if let Some((_, id)) = self.runs.unmatched_events.as_mut().and_then(VecDeque::pop_front) {
                self.remove(id);
            }
        }
    }

    /// Stores a user event that the handlers have not seen yet.
    pub(in crate::snapshot) fn add_unmatched_event(&mut self, event: &Arc<Event>) {
        if self.runs.unmatched_events.is_some()
            && let Some(id) = Run::waiting(event).and_then(|run| self.add(run))
            && let Some(unmatched_events) = &mut self.runs.unmatched_events
        {
            unmatched_events.push_back((Arc::clone(event), id));
        }
    }
}

impl Run {
    /// A run of this event that has no handler yet. `None` unless it is a user event.
    pub fn waiting(event: &Arc<Event>) -> Option<Run> {
        let Event::User { ltime, name, .. } = &**event else {
            return None;
        };
        Some(Run {
            handler: None,
            stage: Stage::Waiting,
            ltime: *ltime,
            name: name.clone(),
            payload: Payload::Shared(Arc::clone(event)),
            origin: StoredOrigin::of(event),
        })
    }

    /// The run's event.
    pub fn event(&self) -> Event {
        Event::User {
            ltime: self.ltime,
            name: self.name.clone(),
            payload: self.payload.to_vec(),
            coalesce: false,
            origin: self
                .origin
                .as_ref()
                .map(StoredOrigin::restore)
                .unwrap_or_default(),
        }
    }
}

impl Runs {
    /// Creates the backlog from the runs that were stored before the restart.
    pub fn new(all: BTreeMap<RunId, Arc<Run>>) -> Runs {
        let next_id = all.keys().next_back().map_or(0, |last| last.0 + 1);
        Runs {
            bytes: all.values().map(|run| run.size()).sum(),
            all,
            next_id,
            first_unwritten_id: next_id,
            ..Runs::default()
        }
    }

    /// True if the program says which queries it acts on. The library does not.
    pub fn has_handlers(&self) -> bool {
        self.unmatched_events.is_some()
    }

    /// Adds the results that were stored before the restart.
    pub fn restore_results(&mut self, results: BTreeMap<u64, Arc<EventResult>>) {
        self.results = results;
        self.mark_all_written();
    }

    /// Adds all runs and results to a batch that replaces the store.
    pub fn record_all(&self, batch: &mut Batch) {
        let all = self.all.iter();
        batch.runs = all.map(|(id, run)| (*id, Some(Arc::clone(run)))).collect();
        let results = self.results.iter();
        batch.results = results
            .map(|(number, result)| (*number, Some(Arc::clone(result))))
            .collect();
    }

    /// Marks all current runs as written. Call this when the writer thread takes a batch.
    pub fn mark_all_written(&mut self) {
        self.first_unwritten_id = self.next_id;
        self.first_unwritten_result = self.results.last_key_value().map_or(0, |(last, _)| last + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(stage: Stage, bytes: usize) -> Run {
        Run {
            handler: None,
            stage,
            ltime: 1,
            name: "deploy".to_owned(),
            payload: Payload::Owned(vec![0; bytes]),
            origin: None,
        }
    }

    fn with_edit(test: impl FnOnce(Edit<'_>)) {
        test(Edit {
            runs: &mut Runs::default(),
            batch: &mut Batch::default(),
            flush_now: &mut false,
            waiters: &mut Vec::new(),
        });
    }

    #[test]
    fn a_full_backlog_regains_space_when_a_handler_run_starts_or_is_removed() {
        with_edit(|mut edit| {
            let large = || run(Stage::Waiting, STORED_RUNS_BYTES / 3);
            let [first, second] = [(); 2].map(|()| edit.add(large()).unwrap());
            assert_eq!(edit.add(large()), None);

            edit.replace(first, run(Stage::Started(None), 0));
            assert!(edit.add(large()).is_some());
            assert_eq!(edit.add(large()), None);

            edit.remove(second);
            assert!(edit.add(large()).is_some());
        });
    }

    /// The test also checks that the start of a run forces a flush.
    #[test]
    fn removing_a_handler_run_writes_a_tombstone_only_if_it_was_persisted() {
        with_edit(|mut edit| {
            let written = edit.add(run(Stage::Waiting, 0)).unwrap();
            assert!(!*edit.flush_now);
            edit.replace(written, run(Stage::Started(None), 0));
            assert!(*edit.flush_now);

            edit.runs.mark_all_written();
            let unwritten = edit.add(run(Stage::Waiting, 0)).unwrap();
            edit.remove(written);
            edit.remove(unwritten);
            assert_eq!(edit.batch.runs, [(written, None)].into());
        });
    }

    #[test]
    fn starting_a_handler_run_forces_a_flush_unless_it_handles_a_query() {
        for (ltime, name, is_urgent) in [(0, "query", false), (1, "query", true), (0, "member-join", true)] {
            with_edit(|mut edit| {
                let started = Run {
                    ltime,
                    name: name.to_owned(),
                    ..run(Stage::Started(None), 0)
                };
                edit.add(started).unwrap();
                assert_eq!(*edit.flush_now, is_urgent, "{ltime} {name}");
            });
        }
    }

    /// In a program without handlers, nothing would ever remove the stored events.
    #[test]
    fn events_are_stored_only_once_the_handlers_have_opened_the_backlog() {
        with_edit(|mut edit| {
            let event = Arc::new(run(Stage::Waiting, 0).event());
            edit.add_unmatched_event(&event);
            assert!(edit.open().is_empty());
            edit.add_unmatched_event(&event);
            assert_eq!(edit.batch.runs.len(), 1);
        });
    }
}
