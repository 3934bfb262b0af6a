//! Passes host key updates to the task that stores them.

use fyrd_keys::{Fingerprint, Keyring};
use tokio::sync::mpsc;

use fyrd_core::serf::host_keys::Event;

/// The most items that wait for that task. The exchange repeats what is dropped.
pub(super) const KEY_NEWS_WAITING: usize = 1024;

/// An item for the task that stores host keys.
#[derive(Debug)]
pub enum KeyNews {
    /// Work from the exchange of host keys.
    Exchange(Event),
    /// The agent encrypts with this key from now on.
    Primary(Fingerprint),
}

#[derive(Debug, Default)]
pub(super) struct KeySubscriber {
    sender: Option<mpsc::Sender<KeyNews>>,
    primary: Option<Fingerprint>,
}

impl KeySubscriber {
    pub fn new(sender: mpsc::Sender<KeyNews>) -> KeySubscriber {
        KeySubscriber {
            sender: Some(sender),
            primary: None,
        }
    }

    pub fn tell(&self, news: KeyNews) {
        if let Some(sender) = &self.sender {
            let _ = sender.try_send(news);
        }
    }

    pub fn note_keyring(&mut self, keyring: &Keyring) {
        let primary = keyring.primary().fingerprint();
        if self.primary.replace(primary) != Some(primary) {
            self.tell(KeyNews::Primary(primary));
        }
    }
}
