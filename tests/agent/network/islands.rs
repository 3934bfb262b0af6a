//! Hosts behind one name that form separate clusters, because the name's addresses kept them apart.
//! `sim/tests/sim/cluster_merging.rs` checks the times.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::network::Routed;
use crate::support::tier::Tier;
use crate::support::{Agent, Kind, Plan, all_alive, eventually};

/// The common name of the hosts.
const NAME: &str = "cluster.test";

/// Within this time of the heal there is one cluster; twice of what is promised, for the machine may be busy.
const HEALING: Duration = Duration::from_secs(60);

/// A file that stands for `/etc/hosts` on some of the hosts.
struct HostsFile(PathBuf);

impl HostsFile {
    fn new(folder: &Path, name: &str) -> HostsFile {
        HostsFile(folder.join(name))
    }

    /// From now on the name has these addresses. The file stays the same one, for it is mounted.
    fn set(&self, addresses: &[String]) {
        let lines = addresses.iter().map(|address| format!("{address} {NAME}\n"));
        std::fs::write(&self.0, lines.collect::<String>()).expect("a hosts file");
    }

    /// Has a program see it, after what else launches it.
    fn launcher(&self, outer: Vec<String>) -> Vec<String> {
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        let file = self.0.to_string_lossy().into_owned();
        Tier::Namespaces.require();
        let words = ["unshare", "-m", "sh", "-c", script, &file].map(str::to_owned);
        [outer, words.into()].concat()
    }
}

/// Waits until all of them list all of them as alive.
fn one_cluster(agents: &[Agent]) {
    for agent in agents {
        eventually(&format!("{} sees all", agent.name()), HEALING, || {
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

/// Four hosts that join through one name. For the first two it has one list of addresses, for the others
/// another one. All of them gossip at one port, which a name in `-join` implies.
fn start(network: &Routed, folder: &Path, addresses: [&[usize]; 2]) -> (Vec<Agent>, Vec<HostsFile>) {
    let files: Vec<HostsFile> = ["one", "other"].map(|name| HostsFile::new(folder, name)).into();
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
        let mut plan = Plan::new(Kind::Fyrd, &format!("n{host}"))
            .host(&network.address(host))
            .launcher(&files[host / 2].launcher(network.launcher(host)))
            .arg(format!("-join={NAME}"));
        if let Some(first) = agents.first() {
            plan = plan.port_of(first);
        }
        agents.push(plan.start());
    }
    (agents, files)
}

#[test]
#[ignore = "namespaces"]
fn a_name_that_stands_for_other_hosts_by_now_is_resolved_again() {
    let folder = tempfile::tempdir().expect("a folder");
    let network =
        Routed::new(4).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let (agents, files) = start(&network, folder.path(), [&[0, 1], &[2, 3]]);
    for side in agents.chunks(2) {
        all_alive(&side.iter().collect::<Vec<_>>());
    }
    // It is enough if one side learns of one host of the other.
    files[0].set(&[network.address(3)]);
    one_cluster(&agents);
}
