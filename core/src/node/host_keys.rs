//! Connects the exchange of host keys with the node's caller.

use super::Node;
use crate::serf::host_keys::{Exchange, Input};
use crate::time::Time;

impl Node {
    /// The exchange of host keys; `None` until the caller has started it.
    pub fn host_keys(&self) -> Option<&Exchange> {
        self.serf.host_keys()
    }

    pub(crate) fn handle_host_keys(&mut self, now: Time, input: Input) {
        self.serf.handle_host_keys(now, input);
        self.collect(now);
    }
}
