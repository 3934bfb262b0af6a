//! Deletes the state and the host keys of this host's former names, once those names cannot use them any more
//! (docs/internals/storage.md#former-names).

use std::path::PathBuf;
use std::sync::Arc;

use fyrd_core::endpoint::PingTarget;
use fyrd_core::serf::{Event, MemberEventKind};
use fyrd_keys::{HostKey, HostKeyFile};
use tracing::info;

use crate::driver::Handle;
use crate::queue::Receiver;
use crate::{blocking, snapshot};

/// The capacity of the event queue. It holds the joins of a large cluster while a ping is waiting.
pub(super) const EVENT_QUEUE_LEN: usize = 1 << 18;

/// The names whose state is set aside, and where it is.
pub(super) struct FormerNames {
    pub names: Vec<String>,
    pub snapshot: PathBuf,
    pub host_key: Option<HostKeyFile>,
}

impl FormerNames {
    /// Deletes the state at the first user event, or if a former name answers a ping. This host is then a clone, and must
    /// not keep the private key of the original.
    pub async fn expire(self, driver: Handle, mut events: Receiver<Arc<Event>>) {
        loop {
            let Some(event) = events.recv().await else {
                return;
            };
            match &*event {
                Event::User { .. } => break,
                Event::Member {
                    kind: MemberEventKind::Join,
                    members,
                } => {
                    let former = |name: &&String| members.iter().any(|member| *member.name == ***name);
                    // After a quick restart, the cluster lists the old name as alive although it is gone.
                    if let Some(name) = self.names.iter().find(former)
                        && answers_ping(&driver, name).await
                    {
                        info!(target: "agent", "This host is a clone of {name}; deleting what it has kept of that node");
                        break;
                    }
                }
                _ => {}
            }
        }
        drop(events);

        // After an error, the next start deletes what has expired.
        let _ = blocking::run(move || {
            snapshot::forget_former_names(&self.snapshot);
            if let Some(file) = &self.host_key {
                HostKey::discard_set_aside(file, []);
            }
        })
        .await;
    }
}

async fn answers_ping(driver: &Handle, name: &str) -> bool {
    let report = driver.ping(PingTarget::Member(name.into())).await;
    matches!(report, Ok(Ok(report)) if report.udp.is_some() || report.through.is_some())
}
