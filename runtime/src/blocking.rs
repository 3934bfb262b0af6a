//! Runs file I/O and name lookups on other threads, so that gossip never waits for them.
//!
//! One thread is *kept* for as long as the agent runs, so jobs still run when the host cannot start another. While it
//! is busy, each job gets a thread that exits afterwards. tokio's pool cannot do both: it either retires all idle
//! threads, and then panics under a process limit, or keeps every thread that a burst has started.

use std::cell::RefCell;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, oneshot};

use crate::panics::{isolate_call, supervise_thread};

/// The maximum number of jobs at a time, and so of threads. Further jobs wait.
const JOBS_MAX: usize = 512;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Starts the kept thread, which exits with the calling one. Call this at startup.
pub fn keep_thread() -> io::Result<()> {
    kept_worker().map(drop)
}

/// Runs `work` on another thread. Once it has started, it runs to completion even if the caller stops waiting.
///
/// # Errors
/// If `work` panics, or if there is no kept thread and none can be started.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let permit = PERMITS.with(Arc::clone).acquire_owned().await;
    let kept = kept_worker()?;
    // `KEPT` and `kept` are two references, and each unfinished job has another.
    let is_busy = Arc::strong_count(&kept) > 2;
    let worker = if is_busy {
        start_worker().unwrap_or(kept)
    } else {
        kept
    };

    let (done, result) = oneshot::channel();
    let in_use = Arc::clone(&worker);
    // An error drops `done`, which fails the wait below.
    let _ = worker.send(Box::new(move || {
        let result = isolate_call("a background job", work);
        drop(in_use);
        // An error means that the caller has stopped waiting.
        let _ = done.send(result);
        drop(permit);
    }));
    drop(worker);

    result.await.map_err(io::Error::other)?.map_err(io::Error::other)
}

/// Resolves a host name with the system's resolver.
pub async fn lookup_host(host: impl ToSocketAddrs + Send + 'static) -> io::Result<Vec<SocketAddr>> {
    run(move || host.to_socket_addrs().map(Iterator::collect)).await?
}

/// Waits, at most for `timeout`, until the running jobs have finished. Call this after the runtime has shut down.
pub fn finish(timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while PERMITS.with(|permits| permits.available_permits()) < JOBS_MAX && Instant::now() < deadline {
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
}

type Job = Box<dyn FnOnce() + Send>;

/// The queue of a thread, which exits when the last reference is dropped.
type Worker = Arc<mpsc::Sender<Job>>;

fn kept_worker() -> io::Result<Worker> {
    KEPT.with_borrow_mut(|kept| match kept {
        Some(worker) => Ok(Arc::clone(worker)),
        None => Ok(Arc::clone(kept.insert(start_worker()?))),
    })
}

fn start_worker() -> io::Result<Worker> {
    let (sender, jobs) = mpsc::channel::<Job>();
    supervise_thread("blocking", "the thread for background jobs", || {
        for job in jobs {
            job();
        }
    })?;
    Ok(Arc::new(sender))
}

thread_local! {
    static KEPT: RefCell<Option<Worker>> = const { RefCell::new(None) };
    static PERMITS: Arc<Semaphore> = Arc::new(Semaphore::new(JOBS_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn consecutive_jobs_share_the_kept_thread_even_after_a_panic() {
        let thread = || std::thread::current().id();
        let first = run(thread).await.unwrap();
        assert!(run(|| panic!("planted")).await.is_err());
        assert_eq!(run(thread).await.unwrap(), first);
    }

    #[tokio::test]
    async fn a_job_that_hangs_does_not_delay_the_next() {
        let (release, released) = mpsc::channel();
        let hanging = run(move || released.recv_timeout(Duration::from_secs(60)));
        let (hanging, _) = tokio::join!(hanging, run(move || release.send(())));
        assert_eq!(hanging.unwrap(), Ok(()));
    }
}
