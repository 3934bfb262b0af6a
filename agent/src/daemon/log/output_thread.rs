//! Threads for outputs that may block, such as a pipe whose reader sleeps, a stopped terminal, or a log
//! daemon that hangs. The agent's own thread, which handles gossip, never waits for an output.

use std::io;
use std::sync::mpsc;
use std::time::Duration;

use fyrd_runtime::panics::{isolate_call, supervise_thread};
use fyrd_runtime::queue;

/// Passes items to a thread, in order. If too many items are waiting, further items are dropped. A notice
/// with their number follows once there is room again.
#[derive(Debug)]
pub struct OutputThread<T> {
    /// The queue to the thread; `None` after [`OutputThread::finish`].
    items: Option<queue::Sender<T>>,
    /// Closed once the thread has processed all items.
    thread_exited: mpsc::Receiver<()>,
}

impl<T: Send + 'static> OutputThread<T> {
    /// Starts a thread that calls `write` for each item. The queue holds items up to a total size of
    /// `capacity`, as measured by `weigh`. Fails if the system cannot start a thread.
    pub fn start(
        name: &str,
        capacity: usize,
        weigh: fn(&T) -> usize,
        mut write: impl FnMut(T) + Send + 'static,
    ) -> io::Result<OutputThread<T>> {
        let (items, mut waiting) = queue::weighted(capacity, weigh);
        let (ended, done) = mpsc::channel();

        supervise_thread(name, "a log output", move || {
            while let Some(item) = waiting.blocking_recv() {
                let _ = isolate_call("a log line", || write(item));
            }
            drop::<mpsc::Sender<()>>(ended);
        })?;

        let items = Some(items);
        Ok(OutputThread {
            items,
            thread_exited: done,
        })
    }

    /// Queues an item. If items were dropped before, `notice` creates an item with their number, which is queued first.
    pub fn enqueue(&self, item: T, notice: impl FnOnce(u64) -> T) {
        let Some(items) = &self.items else { return };
        let lost = items.take_lost();
        if lost > 0 && items.offer(notice(lost)) == queue::Offered::Lost {
            // The notice was dropped too, and must not be counted as a lost item.
            items.take_lost();
            items.add_lost(lost);
        }
        items.offer(item);
    }

    /// Stops accepting items. Waits until all are processed, but not longer than `timeout`.
    pub fn finish(&mut self, timeout: Duration) {
        self.items = None;
        let _ = self.thread_exited.recv_timeout(timeout);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};
    use std::time::Instant;

    use super::*;

    const CAPACITY: usize = 64 * 1024;

    #[test]
    fn stalled_output_drops_lines_instead_of_blocking_the_caller() {
        let (go, wait) = mpsc::channel::<()>();
        let written = Arc::new(Mutex::new(Vec::new()));
        let output = Arc::clone(&written);
        let write = move |line| {
            let _ = wait.recv();
            output.lock().unwrap().push(line);
        };
        let mut thread = OutputThread::start("test", CAPACITY, String::len, write).unwrap();
        let notice = |lost| format!("{lost} were lost");
        let line = "x".repeat(1024);

        // The capacity, the lines that the thread may have taken meanwhile, and a hundred more.
        let given = 2 * CAPACITY / line.len() + 100;
        for _ in 0..given {
            thread.enqueue(line.clone(), notice);
        }
        assert!(written.lock().unwrap().is_empty());

        drop(go);
        let deadline = Instant::now() + Duration::from_secs(60);
        while thread.items.as_ref().unwrap().waiting() > 0 {
            assert!(Instant::now() < deadline);
            std::thread::yield_now();
        }
        thread.enqueue("the end".to_owned(), notice);
        thread.finish(Duration::from_secs(60));

        let written = written.lock().unwrap();
        assert_eq!(written.last().unwrap(), "the end");
        let (shown, others): (Vec<_>, Vec<_>) = written.iter().partition(|it| **it == line);

        // The last notice comes before the end. Earlier ones follow if the thread has made room in between.
        let notices = &others[..others.len() - 1];
        assert!(!notices.is_empty());
        let number = |notice: &&String| notice.split(' ').next().unwrap().parse::<usize>().unwrap();
        let lost: usize = notices.iter().map(number).sum();
        assert_eq!(shown.len() + lost, given);
        assert!(lost >= 100, "{lost}");
    }

    #[test]
    fn finish_times_out_if_the_output_is_stalled() {
        let (go, wait) = mpsc::channel::<()>();
        let write = move |_| {
            let _ = wait.recv();
        };
        let mut thread = OutputThread::start("test", CAPACITY, String::len, write).unwrap();
        thread.enqueue("a line".to_owned(), |_| String::new());
        let before = Instant::now();
        thread.finish(Duration::from_millis(20));
        assert!(before.elapsed() < Duration::from_secs(10));
        drop(go);
    }
}
