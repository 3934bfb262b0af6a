//! Workarounds for sled's threading: a watchdog for stuck flushes, and a thread pool that sleeps while idle.

use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The time after which a flush may be stuck, and is repeated.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// A flush that is under way.
#[derive(Debug)]
struct Flush {
    db: sled::Db,
    started: Instant,
}

/// Unblocks sled flushes that are stuck.
///
/// If one of sled's threads fails to write a buffer, sled 0.34 does not wake the callers that wait for that
/// buffer, and `flush` never returns. A second flush sees the error and wakes the first flush, which then
/// returns the error.
#[derive(Debug)]
pub(in crate::snapshot) struct Watchdog {
    flushing: Arc<Mutex<Option<Flush>>>,
    wake: SyncSender<()>,
}

impl Watchdog {
    pub fn start() -> Watchdog {
        let flushing = Arc::default();
        let (wake, wakeups) = mpsc::sync_channel(1);
        let watched = Arc::clone(&flushing);
        // If the system cannot start a thread, flushes work without this protection.
        let builder = thread::Builder::new().name("snapshot-watch".to_owned());
        // Bare spawn: only sled can panic here, which must not stop the agent.
        let _ = builder.spawn(move || watch(&watched, &wakeups));
        Watchdog { flushing, wake }
    }

    /// Makes sled write its buffers to the file.
    pub fn flush(&self, db: &sled::Db) -> Result<(), sled::Error> {
        *lock(&self.flushing) = Some(Flush {
            db: db.clone(),
            started: Instant::now(),
        });
        let _ = self.wake.try_send(());
        let result = db.flush();
        *lock(&self.flushing) = None;
        result.map(drop)
    }
}

impl Drop for Watchdog {
    /// After a panic in a flush, the thread would otherwise keep the store open and locked.
    fn drop(&mut self) {
        *lock(&self.flushing) = None;
    }
}

/// The watchdog thread. It checks periodically while flushes are running, and otherwise sleeps until the next
/// one.
fn watch(flushing: &Mutex<Option<Flush>>, wakeups: &Receiver<()>) {
    while wakeups.recv().is_ok() {
        loop {
            thread::sleep(FLUSH_TIMEOUT);
            match &*lock(flushing) {
                // Wait longer. If the second flush began before the write failed, it would get stuck as well.
                Some(flush) if flush.started.elapsed() < FLUSH_TIMEOUT / 2 => {}
                Some(flush) => {
                    // The first flush returns the error.
                    let _ = flush.db.flush();
                }
                None => break,
            }
        }
    }
}

fn lock(flushing: &Mutex<Option<Flush>>) -> MutexGuard<'_, Option<Flush>> {
    flushing.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts sled's pool so that it sleeps while there is no work. Call this before a store is opened.
///
/// Each of the pool's seven threads wakes once a second, and sled has no setting for that. A large timer
/// slack suppresses the wakeups, and the threads inherit it from the thread that first gives the pool work.
/// That is a throwaway thread, because the slack would delay its own timeouts too.
#[cfg(target_os = "linux")]
pub(in crate::snapshot) fn start_pool() {
    /// About an hour in nanoseconds, or as much as a 32-bit system can express.
    const TIMER_SLACK_NS: std::ffi::c_ulong = (u64::MAX >> 22) as _;
    const POOL_START_TIMEOUT: Duration = Duration::from_secs(5);
    static STARTED: std::sync::Once = std::sync::Once::new();

    let flush_throwaway = || {
        nix::sys::prctl::set_timerslack(TIMER_SLACK_NS).ok()?;
        let dir = crate::snapshot::files::scratch_directory().ok()?;
        let config = sled::Config::new().path(dir.path()).flush_every_ms(None);
        // sled does not sync a temporary database.
        let db = config.temporary(true).segment_size(4096).open().ok()?;
        db.insert("key", "value").and_then(|_| db.flush()).ok()
    };

    STARTED.call_once(|| {
        let (sender, receiver) = mpsc::channel();
        // Bare spawn: the wait below ends after a panic too.
        let _ = thread::Builder::new().spawn(move || sender.send(flush_throwaway()));
        // After a failure or a timeout, the store starts the pool without the slack.
        let _ = receiver.recv_timeout(POOL_START_TIMEOUT);
    });
}

/// Does nothing: only Linux has timer slack.
#[cfg(not(target_os = "linux"))]
pub(in crate::snapshot) fn start_pool() {}

// On Windows, sled's lock keeps the test from reading the file.
#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_repeats_a_stuck_flush() {
        const VALUE: &[u8] = b"only in a buffer";
        let directory = tempfile::tempdir().unwrap();
        let config = sled::Config::new().path(directory.path()).flush_every_ms(None);
        let db = config.open().unwrap();
        let is_written = || {
            let file = std::fs::read(directory.path().join("db")).unwrap();
            file.windows(VALUE.len()).any(|bytes| bytes == VALUE)
        };
        db.insert("key", VALUE).unwrap();
        assert!(!is_written());

        let watchdog = Watchdog::start();
        let started = Instant::now();
        *lock(&watchdog.flushing) = Some(Flush {
            db: db.clone(),
            started,
        });
        watchdog.wake.send(()).unwrap();

        while !is_written() {
            assert!(started.elapsed() < Duration::from_secs(60), "no second flush");
            thread::sleep(Duration::from_millis(100));
        }
    }
}
