//! Connects the [key management](crate::rotation) with the node and the keyring.

use super::{Endpoint, Output, Queued};
use crate::envelope::NonceResult;
use crate::rotation::{Context, Input, Manager, Shared};
use crate::time::Time;

#[derive(Debug)]
pub(super) struct KeyManagement {
    manager: Manager,
    shared: Shared,
}

impl KeyManagement {
    pub fn new(label: &[u8]) -> Box<KeyManagement> {
        Box::new(KeyManagement {
            manager: Manager::default(),
            shared: Shared::new(label.to_vec()),
        })
    }

    pub fn next_deadline(&self) -> Option<Time> {
        self.manager.next_deadline()
    }
}

impl Endpoint {
    /// Queues an input for the key management. It is handled in the next [`Endpoint::poll`].
    ///
    /// # Panics
    /// Without [key management](super::Config::with_key_management).
    pub fn handle_keys(&mut self, now: Time, input: Input) {
        self.now = now;
        let keys = self.keys.as_mut().expect("the endpoint has key management");
        keys.manager.push(input);
    }

    pub(super) fn run_key_management(&mut self, random: &mut dyn FnMut() -> NonceResult) {
        if self
            .keys
            .as_ref()
            .is_some_and(|keys| keys.manager.has_work(self.now) || self.node.has_keys_removed_by_peer())
        {
            self.with_key_manager(random, Manager::run_pending);
        }
    }

    /// Calls `work` with the key manager, if there is one, and queues the outputs that it produces.
    pub(super) fn with_key_manager(
        &mut self,
        random: &mut dyn FnMut() -> NonceResult,
        work: impl FnOnce(&mut Manager, &mut Context<'_>),
    ) {
        if let Some(KeyManagement { manager, shared }) = self.keys.as_deref_mut() {
            let mut cx = Context {
                now: self.now,
                node: &mut self.node,
                ring: self.envelope.keyring_mut(),
                random,
                shared,
            };
            work(manager, &mut cx);
            while let Some(output) = shared.outputs.pop_front() {
                self.queue.push_back(Queued::Ready(Output::Keys(output)));
            }
        }
    }
}
