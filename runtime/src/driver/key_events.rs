//! Forwards host key events and changes of the primary key to the task that stores the hosts' public keys.

use fyrd_keys::{Fingerprint, Keyring};
use tokio::sync::mpsc;

use fyrd_core::serf::host_keys::Event;

/// The capacity of the queue to the host key task. The host key exchange retries what is dropped.
pub(super) const KEY_UPDATE_QUEUE_LEN: usize = 1024;

/// An update for the task that stores host keys.
#[derive(Debug)]
pub enum KeyUpdate {
    /// An event from the protocol by which members exchange their public keys.
    Exchange(Event),
    /// The agent's primary key has changed to this one.
    Primary(Fingerprint),
}

#[derive(Debug, Default)]
pub(super) struct KeySubscriber {
    sender: Option<mpsc::Sender<KeyUpdate>>,
    primary: Option<Fingerprint>,
}

impl KeySubscriber {
    pub fn new(sender: mpsc::Sender<KeyUpdate>) -> KeySubscriber {
        KeySubscriber {
            sender: Some(sender),
            primary: None,
        }
    }

    pub fn send(&self, update: KeyUpdate) {
        if let Some(sender) = &self.sender {
            let _ = sender.try_send(update);
        }
    }

    /// Notifies the subscriber if the primary key has changed.
    pub fn notify_if_primary_changed(&mut self, keyring: &Keyring) {
        let primary = keyring.primary().fingerprint();
        if self.primary.replace(primary) != Some(primary) {
            self.send(KeyUpdate::Primary(primary));
        }
    }
}
