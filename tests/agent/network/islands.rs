//! Hosts that join through one DNS name but form separate clusters, because it resolved differently for them.
//! `sim/tests/sim/rejoin/cluster_merging.rs` checks the timing.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::network::RoutedNetwork;
use crate::support::tier::Tier;
use crate::support::{Agent, AgentBuilder, Kind, eventually, wait_all_alive};

/// The DNS name through which the hosts join.
const SEED_NAME: &str = "cluster.test";

/// The time allowed for the clusters to merge: twice the documented time, for busy machines.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A replacement for `/etc/hosts` on some of the hosts.
struct HostsFile(PathBuf);

impl HostsFile {
    fn new(directory: &Path, name: &str) -> HostsFile {
        HostsFile(directory.join(name))
    }

    /// Sets the addresses of the name. Writes in place, because the file is bind-mounted.
    fn set(&self, addresses: &[String]) {
        let lines = addresses.iter().map(|address| format!("{address} {SEED_NAME}\n"));
        std::fs::write(&self.0, lines.collect::<String>()).expect("a hosts file");
    }

    /// Extends the launcher `outer` to mount this file over `/etc/hosts`.
    fn launcher(&self, outer: Vec<String>) -> Vec<String> {
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        let file = self.0.to_string_lossy().into_owned();
        Tier::Namespaces.require();
        let args = ["unshare", "-m", "sh", "-c", script, &file].map(str::to_owned);
        [outer, args.into()].concat()
    }
}

/// Waits until all of them list all of them as alive.
fn wait_for_merge(agents: &[Agent]) {
    for agent in agents {
        eventually(&format!("{} sees all", agent.name()), CONVERGENCE_TIMEOUT, || {
            let statuses = agent.statuses()?;
            let alive = statuses.values().filter(|status| *status == "alive").count();
            if alive == agents.len() && statuses.len() == alive {
                Ok(())
            } else {
                Err(format!("{statuses:?}"))
            }
        });
    }
}

/// Starts four hosts that join through one name, which resolves to `addresses[0]` for the first two and to
/// `addresses[1]` for the others. All use the same port, because `-join` names none.
fn start(
    network: &RoutedNetwork,
    directory: &Path,
    addresses: [&[usize]; 2],
) -> (Vec<Agent>, Vec<HostsFile>) {
    let files: Vec<HostsFile> = ["one", "other"]
        .map(|name| HostsFile::new(directory, name))
        .into();
    for (file, hosts) in files.iter().zip(addresses) {
        file.set(
            &hosts
                .iter()
                .map(|&host| network.address(host))
                .collect::<Vec<_>>(),
        );
    }

    let mut agents: Vec<Agent> = Vec::new();
    for host in 0..4 {
        let mut builder = AgentBuilder::new(Kind::Fyrd, &format!("n{host}"))
            .host(&network.address(host))
            .launcher(&files[host / 2].launcher(network.launcher(host)))
            .arg(format!("-join={SEED_NAME}"));
        if let Some(first) = agents.first() {
            builder = builder.same_port_as(first);
        }
        agents.push(builder.start());
    }
    (agents, files)
}

#[test]
#[ignore = "namespaces"]
fn clusters_merge_when_the_seed_name_resolves_to_new_hosts() {
    let directory = tempfile::tempdir().expect("a directory");
    let network = RoutedNetwork::new(4)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let (agents, files) = start(&network, directory.path(), [&[0, 1], &[2, 3]]);
    for side in agents.chunks(2) {
        wait_all_alive(&side.iter().collect::<Vec<_>>());
    }

    // It is enough if one side learns of one host of the other.
    files[0].set(&[network.address(3)]);
    wait_for_merge(&agents);
}
