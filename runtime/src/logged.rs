//! Counts log lines in tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Counts the lines that this thread logs until the value is dropped.
pub(crate) struct LogCounter {
    count: Arc<AtomicUsize>,
    _guard: DefaultGuard,
    _second_subscriber: Dispatch,
}

impl LogCounter {
    /// Creates a counter for lines that contain `text`.
    pub fn with(text: &'static str) -> LogCounter {
        // A second subscriber makes tracing ask each thread whether a log line is enabled. With only one, the first
        // thread that reaches the line would decide for all.
        let other = Dispatch::new(tracing_subscriber::registry());
        let count = Arc::new(AtomicUsize::new(0));
        let counter = CountingLayer {
            text,
            count: Arc::clone(&count),
        };
        LogCounter {
            count,
            _guard: tracing::subscriber::set_default(tracing_subscriber::registry().with(counter)),
            _second_subscriber: other,
        }
    }

    /// The number of lines that were counted so far.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }
}

struct CountingLayer {
    text: &'static str,
    count: Arc<AtomicUsize>,
}

impl<S: Subscriber> Layer<S> for CountingLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |_: &Field, value: &dyn std::fmt::Debug| {
            let is_match = format!("{value:?}").contains(self.text);
            self.count.fetch_add(usize::from(is_match), Ordering::Relaxed);
        });
    }
}
