//! Assembles a node for the daemon and the library: its driver, its host keys, and their tasks.

mod former_names;

use std::sync::Arc;

use tokio::task::JoinHandle;

use crate::driver::{Driver, DriverConfig, Handle, Sockets, StopReason};
use crate::host_keys::{HostKeys, Identity};
use crate::panics::supervise;
use crate::problem::Problem;
use crate::seeds::{Resolve, SeedJoiner};
use former_names::FormerNames;

/// A node that does not run yet. Subscribe before [`Instance::start`], because the first event is the node's own join.
pub struct Instance {
    /// The node's I/O loop.
    pub driver: Driver,
    /// Sends requests to the driver.
    pub handle: Handle,
    /// The host keys; `None` without a place for them, or without a key pair.
    pub hosts: Option<Arc<HostKeys>>,
    /// Resolves seeds, and joins the cluster through them.
    pub seed_joiner: SeedJoiner,
    former_names: Option<FormerNames>,
}

impl Instance {
    /// Creates the node from the snapshot and the keys in `config`. `seed_port` is for seeds that name no port.
    pub fn create(
        sockets: Sockets,
        config: &mut DriverConfig,
        seed_port: u16,
        resolve_seed: Resolve,
    ) -> Result<Instance, Problem> {
        let (driver, handle) = Driver::new(sockets, config)?;
        let host_key_files = handle.key_store().host_key_files();

        let identity = Identity {
            name: &config.endpoint.node.name,
            label: &config.label(),
            has_foreign_snapshot: config.restored.is_foreign,
            former_names: &config.restored.former_names,
        };
        let former_names = match &config.restored.watch {
            Some(watch) if !identity.former_names.is_empty() => Some(FormerNames {
                names: identity.former_names.to_vec(),
                snapshot: watch.status().path,
                host_key: host_key_files.map(|files| files.own.clone()),
            }),
            _ => None,
        };
        Ok(Instance {
            hosts: host_key_files.and_then(|files| HostKeys::open(files, identity, &handle)),
            seed_joiner: SeedJoiner {
                driver: handle.clone(),
                port: seed_port,
                link_scope: config.link_scope,
                resolve_seed,
            },
            former_names,
            driver,
            handle,
        })
    }

    /// Spawns the driver and the tasks that serve it. Returns the driver's task.
    pub async fn start(self) -> JoinHandle<StopReason> {
        if let Ok(names) = self.handle.subscribe_name_lookups().await {
            tokio::spawn(supervise(
                "the seed resolver",
                self.seed_joiner.serve_name_lookups(names),
            ));
        }
        if let Some(former) = self.former_names
            && let Ok(events) = self.handle.subscribe(former_names::EVENT_QUEUE_LEN).await
        {
            tokio::spawn(supervise(
                "the former names",
                former.expire(self.handle.clone(), events),
            ));
        }
        tokio::spawn(supervise("the keyring store", self.handle.maintain_keys()));
        if let Some(hosts) = self.hosts {
            hosts.start_key_exchange().await;
            tokio::spawn(supervise(
                "the host key exchange",
                Arc::clone(&hosts).run_key_exchange(),
            ));
            tokio::spawn(supervise("the key rotation service", hosts.serve_rotations()));
        }
        tokio::spawn(supervise("the gossip loop", self.driver.run()))
    }
}
