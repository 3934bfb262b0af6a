//! A bounded queue whose sender never waits. If there is no room, the item is dropped and counted.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use tokio::sync::mpsc::{self, error::TryRecvError};

/// Creates a queue for up to `capacity` items.
pub fn bounded<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    weighted(capacity, |_| 1)
}

/// Creates a queue for items with a total weight of up to `capacity`.
pub fn weighted<T>(capacity: usize, weigh: fn(&T) -> usize) -> (Sender<T>, Receiver<T>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let shared = Arc::new(Shared {
        capacity,
        weigh,
        waiting: AtomicUsize::new(0),
        lost: AtomicU64::new(0),
        is_woken: AtomicBool::new(false),
        waker: Mutex::default(),
    });
    let sender = Sender {
        items: sender,
        shared: Arc::clone(&shared),
    };
    let items = receiver;
    (sender, Receiver { items, shared })
}

/// Sends an item to all queues and removes closed queues. Returns the number of queues that dropped the item.
pub fn publish<T: Clone>(queues: &mut Vec<Sender<T>>, item: &T) -> usize {
    let mut lost = 0;
    queues.retain(|queue| {
        let offered = queue.offer(item.clone());
        lost += usize::from(offered == Offered::Lost);
        offered != Offered::Closed
    });
    lost
}

/// The result of [`Sender::offer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offered {
    /// The item is in the queue.
    Queued,
    /// The queue was full, and the item was dropped.
    Lost,
    /// The receiver is gone, and the item was dropped.
    Closed,
}

/// The result of [`Receiver::next`].
#[derive(Debug, PartialEq, Eq)]
pub enum Next<T> {
    /// The next item.
    Item(T),
    /// The sender has woken the receiver by [`Sender::wake`], or because items were lost. [`Receiver::take_lost`]
    /// returns their number.
    Woken,
    /// All senders are gone, and the queue is empty.
    End,
}

/// The sending end.
#[derive(Debug)]
pub struct Sender<T> {
    items: mpsc::UnboundedSender<T>,
    shared: Arc<Shared<T>>,
}

/// The receiving end.
#[derive(Debug)]
pub struct Receiver<T> {
    items: mpsc::UnboundedReceiver<T>,
    shared: Arc<Shared<T>>,
}

#[derive(Debug)]
struct Shared<T> {
    capacity: usize,
    weigh: fn(&T) -> usize,
    waiting: AtomicUsize,
    lost: AtomicU64,
    /// True if the receiver must still return [`Next::Woken`].
    is_woken: AtomicBool,
    /// The waker of a receiver that waits in [`Receiver::next`].
    waker: Mutex<Option<Waker>>,
}

impl<T> Shared<T> {
    fn waker(&self) -> MutexGuard<'_, Option<Waker>> {
        self.waker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Sender<T> {
    /// Adds an item if there is room.
    pub fn offer(&self, item: T) -> Offered {
        if self.items.is_closed() {
            return Offered::Closed;
        }

        let shared = &*self.shared;
        let weight = (shared.weigh)(&item);
        let fits = |waiting: usize| waiting.checked_add(weight).filter(|sum| *sum <= shared.capacity);
        if shared.waiting.try_update(Relaxed, Relaxed, fits).is_err() {
            shared.lost.fetch_add(1, Relaxed);
            return Offered::Lost;
        }

        match self.items.send(item) {
            Ok(()) => Offered::Queued,
            Err(_) => Offered::Closed,
        }
    }

    /// The total weight of the waiting items.
    pub fn waiting(&self) -> usize {
        self.shared.waiting.load(Relaxed)
    }

    /// The number of dropped items since the last [`Sender::take_lost`].
    pub fn lost(&self) -> u64 {
        self.shared.lost.load(Relaxed)
    }

    /// Returns the number of dropped items and resets it.
    pub fn take_lost(&self) -> u64 {
        self.shared.lost.swap(0, Relaxed)
    }

    /// Adds items that were dropped before they reached this queue.
    pub fn add_lost(&self, count: u64) {
        if count > 0 {
            self.shared.lost.fetch_add(count, Relaxed);
            self.wake();
        }
    }

    /// Wakes the receiver without sending an item. Only [`Receiver::next`] reports this.
    pub fn wake(&self) {
        self.shared.is_woken.store(true, SeqCst);
        if let Some(waker) = self.shared.waker().take() {
            waker.wake();
        }
    }

    /// True if the receiver is gone.
    pub fn is_closed(&self) -> bool {
        self.items.is_closed()
    }

    /// Waits until the receiver is gone.
    pub async fn closed(&self) {
        self.items.closed().await;
    }
}

impl<T> Receiver<T> {
    /// Waits for the next item. `None` once all senders are gone.
    pub async fn recv(&mut self) -> Option<T> {
        let item = self.items.recv().await;
        self.release_capacity(item)
    }

    /// Like [`recv`](Receiver::recv), for callers that implement their own future.
    pub fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.items.poll_recv(cx).map(|item| self.release_capacity(item))
    }

    /// Like [`recv`](Receiver::recv), but blocks the thread.
    pub fn blocking_recv(&mut self) -> Option<T> {
        let item = self.items.blocking_recv();
        self.release_capacity(item)
    }

    /// Returns true if no item is waiting.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns an item if one is waiting.
    pub fn try_recv(&mut self) -> Result<T, TryRecvError> {
        let item = self.items.try_recv()?;
        self.release_capacity(Some(item)).ok_or(TryRecvError::Empty)
    }

    /// Closes the queue for new items. The receiver still gets those already queued.
    pub fn close(&mut self) {
        self.items.close();
    }

    /// Like [`recv`](Receiver::recv), but also returns at once if the sender wakes the receiver, or if items were lost
    /// before they reached the queue. Otherwise, the caller would only hear of this with the next item, which may take
    /// long.
    pub async fn next(&mut self) -> Next<T> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Like [`next`](Receiver::next), for callers that implement their own future.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Next<T>> {
        // Register the waker before the check, so that a concurrent `wake` is not missed.
        *self.shared.waker() = Some(cx.waker().clone());
        if self.shared.is_woken.swap(false, SeqCst) {
            return Poll::Ready(Next::Woken);
        }
        let item = ready!(self.items.poll_recv(cx));
        Poll::Ready(self.release_capacity(item).map_or(Next::End, Next::Item))
    }

    /// Returns the number of lost items and resets it.
    pub fn take_lost(&self) -> u64 {
        self.shared.lost.swap(0, Relaxed)
    }

    fn release_capacity(&self, item: Option<T>) -> Option<T> {
        let weight = item.as_ref().map_or(0, self.shared.weigh);
        self.shared.waiting.fetch_sub(weight, Relaxed);
        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_and_counts_items() {
        let (sender, mut receiver) = bounded(2);
        let offered = [1, 2, 3, 4].map(|item| sender.offer(item));
        use Offered::*;
        assert_eq!(offered, [Queued, Queued, Lost, Lost]);
        assert_eq!((sender.waiting(), sender.lost()), (2, 2));
        assert_eq!((receiver.take_lost(), sender.take_lost()), (2, 0));

        assert_eq!(receiver.try_recv(), Ok(1));
        assert_eq!(sender.offer(5), Queued);

        receiver.close();
        assert_eq!(sender.offer(6), Closed);
        assert_eq!([receiver.try_recv(), receiver.try_recv()], [Ok(2), Ok(5)]);
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Disconnected));
        assert_eq!(sender.lost(), 0, "what nobody waits for is not lost");
    }

    #[tokio::test]
    async fn reporting_lost_items_wakes_a_waiting_receiver() {
        let (sender, mut receiver) = bounded(2);
        sender.offer('a');
        assert_eq!(receiver.next().await, Next::Item('a'));

        let (next, ()) = tokio::join!(receiver.next(), async { sender.add_lost(3) });
        assert_eq!((next, receiver.take_lost()), (Next::Woken, 3));

        drop(sender);
        assert_eq!(receiver.next().await, Next::End);
    }

    #[test]
    fn capacity_is_measured_by_item_weight() {
        let (sender, mut receiver) = weighted(10, String::len);
        let item = |len: usize| "x".repeat(len);

        assert_eq!(sender.offer(item(6)), Offered::Queued);
        assert_eq!(sender.offer(item(5)), Offered::Lost);
        assert_eq!(sender.offer(item(4)), Offered::Queued);

        assert_eq!(receiver.blocking_recv(), Some(item(6)));
        assert_eq!(sender.offer(item(6)), Offered::Queued);
        assert_eq!(sender.waiting(), 10);

        drop(sender);
        assert_eq!(receiver.blocking_recv(), Some(item(4)));
        assert_eq!(receiver.blocking_recv(), Some(item(6)));
        assert_eq!(receiver.blocking_recv(), None);
    }

    #[test]
    fn a_slow_queue_does_not_affect_others_and_a_closed_one_is_removed() {
        let (slow, slow_end) = bounded(1);
        let (quick, mut quick_end) = bounded(3);
        let mut queues = vec![slow, quick];

        assert_eq!([1, 2, 3].map(|item| publish(&mut queues, &item)), [0, 1, 1]);
        assert_eq!((slow_end.take_lost(), quick_end.take_lost()), (2, 0));

        drop(slow_end);
        assert_eq!((publish(&mut queues, &4), queues.len()), (1, 1));
        for item in 1..=3 {
            assert_eq!(quick_end.try_recv(), Ok(item));
        }
    }
}
