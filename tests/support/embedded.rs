//! Runs the library's agent in the test process, without an async runtime.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake};
use std::thread::{self, Thread};
use std::time::Instant;

use fyrd::{Agent, Builder};

use super::TIMEOUT;
use super::port::Port;

/// Wakes a thread that waits for a future.
pub struct Unpark(pub Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks on a future without a runtime. The `Send` bound checks that the library's futures suit multi-threaded
/// runtimes.
pub fn block_on<F: Future + Send>(future: F) -> F::Output {
    let mut future = pin!(future);
    let waker = Arc::new(Unpark(thread::current())).into();
    let started_at = Instant::now();
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => thread::park_timeout(TIMEOUT),
        }
        assert!(
            started_at.elapsed() < TIMEOUT,
            "the future is not ready within {TIMEOUT:?}"
        );
    }
}

pub fn builder_on(port: &Port, name: &str) -> Builder {
    Agent::builder(name).bind(format!("127.0.0.1:{}", port.number()))
}
