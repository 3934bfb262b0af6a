//! The members and events that the agent's thread shares with the rest of the program.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use fyrd_core::serf::{Event, INTERNAL_PREFIX};
use tokio::sync::Notify;

use super::{Member, Members};
use fyrd_runtime::driver::{Handle, Node, Stopped};
use fyrd_runtime::members::list_trust::PeerSearch;
use fyrd_runtime::members::with_reachable_addresses;
use fyrd_runtime::queue::{self, Receiver, Sender};

/// The maximum size of the events that wait for a slow reader, for each [`Events`](super::Events).
const SUBSCRIBER_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// The estimated size of an event without its name and payload.
const EVENT_OVERHEAD_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct View {
    members: RwLock<Members>,
    /// The version of the list `members`, from [`Node::members_version`].
    version: AtomicU64,
    listeners: Mutex<Listeners>,
    search: Arc<PeerSearch>,
    /// Notified once another member has been seen.
    peer_reached: Notify,
    has_lost_name_conflict: AtomicBool,
}

#[derive(Debug)]
struct Listeners {
    open: Vec<Sender<Arc<Event>>>,
    /// The events since the start, until the first listener takes them.
    first: Option<Receiver<Arc<Event>>>,
    has_ended: bool,
}

impl View {
    /// Creates a view without members.
    pub fn new(search: Arc<PeerSearch>) -> View {
        let (sender, first) = queue::weighted(SUBSCRIBER_BUFFER_BYTES, estimated_size);
        View {
            members: RwLock::default(),
            version: AtomicU64::new(0),
            listeners: Mutex::new(Listeners {
                open: vec![sender],
                first: Some(first),
                has_ended: false,
            }),
            search,
            peer_reached: Notify::new(),
            has_lost_name_conflict: AtomicBool::new(false),
        }
    }

    pub fn members(&self) -> Members {
        self.members
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Waits until another member has been seen.
    pub async fn wait_for_peer(&self) {
        self.peer_reached.notified().await;
    }

    pub fn listen(&self) -> Receiver<Arc<Event>> {
        let mut listeners = self.listeners();
        if let Some(first) = listeners.first.take() {
            return first;
        }
        // Closed listeners are removed here, because otherwise only the next event would remove them, and
        // there may be no event.
        listeners.open.retain(|listener| !listener.is_closed());
        let (sender, receiver) = queue::weighted(SUBSCRIBER_BUFFER_BYTES, estimated_size);
        if !listeners.has_ended {
            listeners.open.push(sender);
        }
        receiver
    }

    /// Updates the member list. The driver's thread reads the members, so that a newer list is never replaced by an
    /// older one.
    pub async fn refresh(self: &Arc<View>, driver: &Handle) -> Result<(), Stopped> {
        let view = Arc::clone(self);
        driver.read(move |node| view.update_members(node)).await
    }

    /// Updates the member list if it has changed, because reading thousands of members takes milliseconds. Only the
    /// driver may call this function.
    pub fn update_members(&self, node: &Node) {
        let version = node.members_version();
        if self.version.swap(version, Relaxed) != version {
            let members = with_reachable_addresses(node.members(), &node.nearby(), node.local_name());
            let members = members.into_iter().map(Member::from).collect();
            *self.members.write().unwrap_or_else(PoisonError::into_inner) = members;
        }
        if self.search.has_reached_peer(node) {
            self.peer_reached.notify_one();
        }
    }

    /// Ends the events of all listeners. Call this when the agent has stopped.
    pub fn close(&self) {
        let mut listeners = self.listeners();
        listeners.has_ended = true;
        listeners.open = Vec::new();
    }

    /// Notes that the agent has stopped because another member has its name.
    pub fn record_name_conflict(&self) {
        self.has_lost_name_conflict.store(true, Relaxed);
    }

    pub fn has_lost_name_conflict(&self) -> bool {
        self.has_lost_name_conflict.load(Relaxed)
    }

    /// Passes an event to all listeners, unless it is an internal query.
    pub fn publish(&self, event: &Arc<Event>) {
        let is_internal = matches!(&**event, Event::Query { name, .. } if name.starts_with(INTERNAL_PREFIX));
        if !is_internal {
            queue::publish(&mut self.listeners().open, event);
        }
    }

    /// Tells all listeners the number of events that the agent has missed.
    pub fn add_lost(&self, count: u64) {
        for listener in &self.listeners().open {
            listener.add_lost(count);
        }
    }

    fn listeners(&self) -> MutexGuard<'_, Listeners> {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn estimated_size(event: &Arc<Event>) -> usize {
    EVENT_OVERHEAD_BYTES
        + match &**event {
            Event::User { name, payload, .. } | Event::Query { name, payload, .. } => {
                name.len() + payload.len()
            }
            Event::Member { members, .. } => members.len() * EVENT_OVERHEAD_BYTES,
            Event::Isolation { .. } => 0,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_subscribers_are_pruned_without_an_event() {
        let view = View::new(Arc::default());
        let _first = view.listen();
        for _ in 0..10 {
            drop(view.listen());
        }
        assert_eq!(
            view.listeners().open.len(),
            2,
            "the first reader, and the last one that has gone"
        );
    }
}
