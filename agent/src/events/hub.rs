//! Passes each event to all subscribers: RPC streams and HTTP clients.
//!
//! A slow subscriber loses events, which are counted, but delays neither the node nor other subscribers.

use std::cell::RefCell;
use std::sync::Arc;

use fyrd_core::serf::Event;
use fyrd_runtime::queue;

/// The receiving end of a subscription. Dropping it ends the subscription.
pub type Subscription = queue::Receiver<Arc<Event>>;

/// Publishes events to subscribers.
#[derive(Debug, Default)]
pub struct Hub(RefCell<Vec<queue::Sender<Arc<Event>>>>);

impl Hub {
    /// Subscribes to future events. Up to `capacity` events wait for the subscriber. Further events are lost.
    pub fn subscribe(&self, capacity: usize) -> Subscription {
        let (listener, events) = queue::bounded(capacity);
        self.0.borrow_mut().push(listener);
        events
    }

    /// Returns true if any subscription is still open.
    pub(crate) fn has_subscribers(&self) -> bool {
        self.0.borrow().iter().any(|subscriber| !subscriber.is_closed())
    }

    /// Sends an event to all subscribers.
    pub fn publish(&self, event: &Arc<Event>) {
        queue::publish(&mut self.0.borrow_mut(), event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(ltime: u64) -> Arc<Event> {
        Arc::new(Event::User {
            ltime,
            name: "e".to_owned(),
            payload: Vec::new(),
            coalesce: false,
            origin: Default::default(),
        })
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_slow_subscriber_loses_events_and_others_do_not() {
        let hub = Hub::default();
        let mut slow = hub.subscribe(1);
        let mut quick = hub.subscribe(3);
        for ltime in 1..=3 {
            hub.publish(&event(ltime));
        }
        assert_eq!((slow.take_lost(), slow.take_lost(), quick.take_lost()), (2, 0, 0));
        assert_eq!(slow.recv().await, Some(event(1)));
        for ltime in 1..=3 {
            assert_eq!(quick.recv().await, Some(event(ltime)));
        }
        drop(slow);
        hub.publish(&event(4));
        assert_eq!(hub.0.borrow().len(), 1);
        drop(hub);
        assert_eq!(quick.recv().await, Some(event(4)));
        assert_eq!(quick.recv().await, None);
    }
}
