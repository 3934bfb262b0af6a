//! The released names of renamed methods. They keep working, and are hidden from the documentation.

use fyrd_core::node::NodeConfig;

#[cfg(feature = "campaign")]
use crate::check::{HostState, WorldView};
use crate::{HostId, World};

#[doc(hidden)]
impl World {
    pub fn acquainted(&mut self, count: usize) -> Vec<HostId> {
        self.preformed(count)
    }

    pub fn acquainted_with(&mut self, count: usize, change: impl Fn(&mut NodeConfig)) -> Vec<HostId> {
        self.preformed_with(count, change)
    }
}

#[cfg(feature = "campaign")]
#[doc(hidden)]
impl WorldView<'_> {
    pub fn citizens(&self) -> impl Iterator<Item = HostId> {
        self.active_hosts()
    }

    pub fn standing(&self, id: HostId) -> HostState {
        self.host_state(id)
    }
}
