//! Decides what a panic costs (docs/internals/design.md#panics).
//!
//! A *supervised* part is one without which the agent would only look healthy, so its panic stops the agent.
//! *Isolated* work serves one request or message, and its panic costs only that. Each spawn chooses one of the two,
//! which `tests/tidy/spawns.rs` checks.
//!
//! The log gets only the name, because a panic's message may quote a secret.

use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::thread::{self, JoinHandle};

use tokio::sync::watch;
use tracing::error;

use crate::problem::Advice;

/// The part or the work that has panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("internal error (panic) in {0}")]
pub struct Panicked(&'static str);

impl Advice for Panicked {}

/// Runs a long-lived task. Its panic completes [`failure`], and then ends the task as usual.
pub fn supervise<F: Future>(part: &'static str, task: F) -> impl Future<Output = F::Output> {
    let mut task = Box::pin(task);
    poll_fn(move |cx| supervise_call(part, || task.as_mut().poll(cx)))
}

/// Starts a thread with this name, and supervises it like a task of the calling thread.
pub fn supervise_thread<T: Send + 'static>(
    name: &str,
    part: &'static str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let failure = FAILURE.with_borrow(Clone::clone);
    // Bare spawn: the closure adds the supervision.
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        FAILURE.set(failure);
        supervise_call(part, run)
    })
}

/// Waits until a supervised part of this thread's agent has panicked. The caller must then stop the agent.
pub async fn failure() -> Panicked {
    let mut failure = FAILURE.with_borrow(watch::Sender::subscribe);
    loop {
        if let Some(panicked) = *failure.borrow_and_update() {
            return panicked;
        }
        // This cannot fail, because the sender lives as long as the thread.
        let _ = failure.changed().await;
    }
}

/// Runs work whose panic must cost nothing else. The panic is logged.
pub fn isolate<F: Future>(what: &'static str, work: F) -> impl Future<Output = Result<F::Output, Panicked>> {
    let mut work = Box::pin(work);
    poll_fn(move |cx| match isolate_call(what, || work.as_mut().poll(cx)) {
        Ok(polled) => polled.map(Ok),
        Err(panicked) => Poll::Ready(Err(panicked)),
    })
}

/// Like [`isolate`], for a task whose result nobody reads.
pub fn isolate_task(what: &'static str, task: impl Future) -> impl Future<Output = ()> {
    let task = isolate(what, task);
    async {
        let _ = task.await;
    }
}

/// Like [`isolate`], for a function.
pub fn isolate_call<T>(what: &'static str, work: impl FnOnce() -> T) -> Result<T, Panicked> {
    catch(what, work).map_err(|_| {
        ISOLATED_COUNT.fetch_add(1, Ordering::Relaxed);
        error!(target: "agent", "Internal error (panic) in {what}. {REPORT_ADVICE}");
        Panicked(what)
    })
}

/// The number of panics that this process has survived in isolated work, on any thread.
pub fn isolated_count() -> u64 {
    ISOLATED_COUNT.load(Ordering::Relaxed)
}

fn supervise_call<T>(part: &'static str, run: impl FnOnce() -> T) -> T {
    catch(part, run).unwrap_or_else(|panic| {
        error!(target: "agent", "Internal error (panic) in {part}, so the agent stops. {REPORT_ADVICE}");
        FAILURE.with_borrow(|failure| failure.send_replace(Some(Panicked(part))));
        resume_unwind(panic)
    })
}

fn catch<T>(name: &str, run: impl FnOnce() -> T) -> thread::Result<T> {
    catch_unwind(AssertUnwindSafe(|| {
        panic_if_planted(name);
        run()
    }))
}

/// Panics once if a test has created a file with this name in the directory that `PLANTED_PANICS` names.
#[cfg(debug_assertions)]
pub(crate) fn panic_if_planted(name: &str) {
    use std::path::PathBuf;
    use std::sync::LazyLock;

    static DIRECTORY: LazyLock<Option<PathBuf>> =
        LazyLock::new(|| std::env::var_os("PLANTED_PANICS").map(PathBuf::from));
    if let Some(directory) = &*DIRECTORY {
        assert!(
            std::fs::remove_file(directory.join(name)).is_err(),
            "a planted panic"
        );
    }
}

#[cfg(not(debug_assertions))]
pub(crate) fn panic_if_planted(_: &str) {}

const REPORT_ADVICE: &str = "Please report this bug, with the details from standard error";

static ISOLATED_COUNT: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Each agent runs its tasks on one thread, so a panic does not stop other agents in the same program.
    static FAILURE: std::cell::RefCell<watch::Sender<Option<Panicked>>> = Default::default();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_failed() -> bool {
        FAILURE.with_borrow(|failure| failure.borrow().is_some())
    }

    #[tokio::test]
    async fn only_the_panic_of_a_supervised_part_stops_the_agent() {
        assert_eq!(supervise("a part", async { 1 }).await, 1);
        let request = isolate("a request", async { panic!("planted") });
        assert!(supervise("a server", request).await.is_err());
        assert!(!has_failed());

        tokio::spawn(supervise("a part", async { panic!("planted") }));
        assert_eq!(failure().await, Panicked("a part"));
    }

    #[test]
    fn a_panic_on_a_thread_stops_only_the_agent_that_started_it() {
        let other_agent = thread::spawn(|| {
            let inner = || {
                supervise_thread("inner", "a part", || panic!("planted"))
                    .unwrap()
                    .join()
                    .is_err()
            };
            assert!(
                supervise_thread("outer", "its parent", inner)
                    .unwrap()
                    .join()
                    .unwrap()
            );
            has_failed()
        });
        assert!(other_agent.join().unwrap());
        assert!(!has_failed());
    }
}
