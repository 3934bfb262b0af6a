//! Changes of a host's installation: a new disk, or a new name. Both give its snapshot another install ID.

use rand::RngExt;

use super::Host;
use crate::event::Power;
use crate::{HostId, World};
use fyrd_core::wire::InstallId;

impl World {
    /// Gives a host that is down an empty disk. It keeps its name, its address and its configured keys.
    pub fn replace_disk(&mut self, id: HostId) {
        self.hosts[id.0].erase_disk();
        self.hosts[id.0].last_primary = None;
        self.renew_install_id(id);
    }

    /// Gives a host that is down another name. As in an agent, its snapshot keeps the clocks and the events, but not
    /// the members.
    pub fn rename(&mut self, id: HostId, name: &str) {
        let host = &mut self.hosts[id.0];
        assert_eq!(host.power, Power::Down, "only a host that is down can be renamed");
        name.clone_into(&mut host.config.name);
        host.store.disown();
        #[cfg(feature = "campaign")]
        host.sent.note_lost_snapshot();
        host.is_renamed = true;
        self.net.rename(id, name);
        self.renew_install_id(id);
    }

    fn renew_install_id(&mut self, id: HostId) {
        if let Some(install_id) = &mut self.hosts[id.0].config.install_id {
            *install_id = InstallId(self.net.rng.random());
        }
    }
}

impl Host {
    /// The install ID that the host's node announces. It has none without a snapshot, or if it stands for Serf.
    pub(super) fn announced_install_id(&self) -> Option<InstallId> {
        #[cfg(feature = "campaign")]
        if self.faults.has(super::fault::Fault::HideInstallId(self.id)) {
            return None;
        }
        if !self.config.records || self.config.profile.behaves_as_serf() {
            return None;
        }
        self.config.install_id
    }
}

/// The install ID of a host's first disk. It compresses as badly as a random one, but takes none of the world's random
/// numbers.
pub(crate) fn first_install_id(id: HostId) -> InstallId {
    InstallId((id.0 as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}
