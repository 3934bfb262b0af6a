//! Passes records from the driver to the thread that writes them. Neither side waits while the other side
//! works. The lock is held only while the driver adds a record, or the thread takes all records.

use std::mem;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tokio::sync::oneshot;

use super::backlog::{Edit, Runs};
use super::batch::Batch;

#[derive(Debug, Default)]
pub(super) struct Mailbox {
    parcel: Mutex<Parcel>,
    /// Locked only while `parcel` is.
    runs: Mutex<Runs>,
    changed: Condvar,
}

/// The handlers' end of the snapshot. No method waits for the disk.
#[derive(Clone, Debug)]
pub struct Backlog(pub(super) Arc<Mailbox>);

impl Backlog {
    /// Changes runs. The snapshot's thread waits meanwhile, so `change` must not block.
    pub fn edit<T>(&self, change: impl FnOnce(&mut Edit<'_>) -> T) -> T {
        self.0.change_with_runs(|parcel, runs| {
            change(&mut Edit {
                runs,
                batch: &mut parcel.batch,
                hurry: &mut parcel.hurry,
                waiters: &mut parcel.waiters,
            })
        })
    }
}

/// The records of all waiting commits, combined into one.
#[derive(Debug, Default)]
pub(super) struct Parcel {
    pub batch: Batch,
    /// The number of the last commit in the parcel.
    pub number: u64,
    /// True if the parcel has records that came after the last commit.
    pub is_open: bool,
    /// See [`Progress::beginning`](super::worker::Progress::beginning).
    pub beginning: u64,
    /// True if the parcel holds all records of the node and replaces the whole store.
    pub is_whole: bool,
    /// True if messages of the node wait until these records are on the disk.
    pub hurry: bool,
    /// Dropped with the parcel, after its write.
    pub waiters: Vec<oneshot::Sender<()>>,
    /// True if too many records waited and were dropped.
    pub overflowed: bool,
    /// The number of the last commit that the thread has taken.
    pub taken: u64,
    pub ends: bool,
}

/// The next task of the thread.
pub(super) enum Next {
    Write(Box<Parcel>),
    /// Ask the node for all its records.
    Ask,
    /// Nothing is due until the given time.
    Rest,
    End,
}

impl Parcel {
    fn is_ready(&self) -> bool {
        (self.number > self.taken || !self.batch.runs.is_empty()) && !self.is_open && !self.overflowed
    }

    fn is_urgent(&self) -> bool {
        self.ends || self.overflowed || (self.hurry && self.is_ready())
    }
}

impl Mailbox {
    pub fn new(runs: Runs) -> Mailbox {
        Mailbox {
            runs: Mutex::new(runs),
            ..Mailbox::default()
        }
    }

    fn runs(&self) -> MutexGuard<'_, Runs> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, Parcel> {
        // The lock stays usable after a panic, because no panic can leave a half-changed parcel.
        self.parcel.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the parcel. Wakes the thread if the change gives it something to do.
    pub fn change<T>(&self, change: impl FnOnce(&mut Parcel) -> T) -> T {
        let mut parcel = self.lock();
        let before = (parcel.is_ready(), parcel.is_urgent());
        let result = change(&mut parcel);
        if (parcel.is_ready(), parcel.is_urgent()) > before {
            self.changed.notify_one();
        }
        result
    }

    /// Like [`Mailbox::change`], with the runs of event handlers.
    pub fn change_with_runs<T>(&self, change: impl FnOnce(&mut Parcel, &mut Runs) -> T) -> T {
        self.change(|parcel| change(parcel, &mut self.runs()))
    }

    /// Tells the thread to end. The thread first writes the commits that wait.
    pub fn end(&self) {
        self.change(|parcel| parcel.ends = true);
    }

    /// Waits for the next task, but not beyond `until`. Parcels without hurry are written from `due` on.
    pub fn next(&self, due: Instant, until: Instant) -> Next {
        let mut parcel = self.lock();
        loop {
            let now = Instant::now();
            let (is_ready, is_urgent) = (parcel.is_ready(), parcel.is_urgent());
            if mem::take(&mut parcel.overflowed) {
                return Next::Ask;
            }
            if is_ready && (is_urgent || now >= due) {
                let rest = Parcel {
                    number: parcel.number,
                    taken: parcel.number,
                    beginning: parcel.beginning,
                    ends: parcel.ends,
                    ..Parcel::default()
                };
                let taken = mem::replace(&mut *parcel, rest);
                (parcel.batch.marks, parcel.batch.left) = (taken.batch.marks, taken.batch.left);
                self.runs().note_taken();
                return Next::Write(Box::new(taken));
            }
            if parcel.ends {
                return Next::End;
            }
            let until = if is_ready { due.min(until) } else { until };
            if now >= until {
                return Next::Rest;
            }
            let waited = self.changed.wait_timeout(parcel, until - now);
            parcel = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::RunId;

    #[test]
    fn a_change_of_the_runs_is_written_without_a_commit() {
        let mailbox = Mailbox::default();
        mailbox.change(|parcel| parcel.batch.runs.insert(RunId(0), None));
        let now = Instant::now();
        assert!(matches!(mailbox.next(now, now), Next::Write(_)));
    }

    /// [`Mailbox::change`] wakes the thread when the parcel becomes urgent.
    #[test]
    fn an_open_parcel_becomes_urgent_only_when_it_overflows() {
        let mut parcel = Parcel {
            is_open: true,
            hurry: true,
            ..Parcel::default()
        };
        assert!(!parcel.is_urgent());
        parcel.overflowed = true;
        assert!(parcel.is_urgent());
    }
}
