//! Changes of a host's installation: a new disk, a new name, another cluster, or the snapshot of an old version.

use rand::RngExt;

use super::Host;
use crate::event::Power;
#[cfg(feature = "campaign")]
use crate::history::Step;
use crate::{HostId, OldSnapshot, World};
use fyrd_core::wire::InstallId;

impl World {
    /// Gives a host that is down an empty disk. It keeps its name, its address and its configured keys.
    pub fn replace_disk(&mut self, id: HostId) {
        self.hosts[id.0].erase_disk();
        self.hosts[id.0].last_primary = None;
        #[cfg(feature = "campaign")]
        self.net.note_step(id, Step::NewDisk);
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
        self.net.rename(id, name);
        #[cfg(feature = "campaign")]
        self.net.note_step(id, Step::Renamed);
        self.renew_install_id(id);
    }

    /// Gives a host that is down the key of the cluster with this number. It keeps its disk. Hosts begin in cluster 0.
    #[cfg(feature = "campaign")]
    pub fn move_to_cluster(&mut self, id: HostId, cluster: usize, key: fyrd_keys::Key) {
        assert_eq!(
            self.hosts[id.0].power,
            Power::Down,
            "only a host that is down can move"
        );
        self.set_key(id, Some(key));
        self.net.note_step(id, Step::Moved(cluster));
    }

    /// Reduces the snapshot of a host that is down to what an old version would have stored.
    pub fn convert_snapshot(&mut self, id: HostId, kind: OldSnapshot) {
        let host = &mut self.hosts[id.0];
        assert_eq!(host.power, Power::Down, "a running host writes its snapshot");
        match kind {
            OldSnapshot::Serf => {
                host.store.convert_to_serf();
                #[cfg(feature = "campaign")]
                host.sent.note_lost_snapshot();
            }
            OldSnapshot::Fyrd020 => host.store.convert_to_fyrd_020(),
        }
        #[cfg(feature = "campaign")]
        {
            // Without members, nothing in the snapshot of an old version shows that the host has joined.
            if host.store.persisted_state().members.is_empty() {
                let step = match kind {
                    OldSnapshot::Serf => Step::NewDisk,
                    OldSnapshot::Fyrd020 => Step::JoinForgotten,
                };
                self.net.note_step(id, step);
            }
            self.net.note_step(id, Step::SnapshotConverted(kind));
        }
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
