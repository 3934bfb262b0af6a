//! Gives the node's caller access to the host key exchange, by which members learn each other's public keys.

use super::Node;
use crate::serf::host_keys::{Exchange, Input};
use crate::time::Time;

impl Node {
    /// The state of the host key exchange; `None` until the caller has started it.
    pub fn host_keys(&self) -> Option<&Exchange> {
        self.serf.host_keys()
    }

    pub(crate) fn handle_host_keys(&mut self, now: Time, input: Input) {
        self.serf.handle_host_keys(now, input);
        self.finish_input(now);
    }
}
