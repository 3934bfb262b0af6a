//! Lets hosts that were offline during `keys rotate -offline` fetch their recovery tokens from any member
//! (docs/protocol.md#fetching-a-recovery-token).
//!
//! A grant is valid only while the key of its rotation is the primary key, and proves that its author knew that key. So
//! a rotation after a theft cancels all grants without a message, and the attacker cannot create any for the new key.

use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Key};
use tracing::{info, warn};

use super::list::List;
use super::statement::{Claim, Grant, Statement};
use super::trust::{Basis, Trust};
use super::{Hosts, away, unix_seconds};
use crate::problem::Problem;
use fyrd_core::serf::host_keys::ticket;
use fyrd_core::serf::{Command, JoinTarget};

/// The number of hosts in one statement, which has to fit into a datagram.
const HOSTS_PER_GRANT: usize = 20;

impl Hosts {
    /// Lets these hosts fetch a token for this long. Call this while the old key is still in the ring, behind the new
    /// one. Grants that were valid under the old key are carried over.
    pub async fn grant(&self, names: &[String], duration: Duration) -> Result<(), Problem> {
        let ring = self.settled_ring().await?;
        let old = ring
            .keys()
            .nth(1)
            .ok_or("no rotation is in progress: this agent has only one key")?;
        self.change(|list, today| {
            let proof = proof(ring.primary());
            let carried = valid(list, old).map(|grant| Grant {
                proof: proof.clone(),
                ..grant.clone()
            });
            let mut grants: Vec<Grant> = carried.collect();
            let trust = Trust::of(list, Basis::All);
            let keys = names.iter().filter_map(|name| trust.token_key(name));
            let hosts: Vec<u64> = keys.map(Grant::abbreviate).collect();
            grants.extend(hosts.chunks(HOSTS_PER_GRANT).map(|hosts| Grant {
                until: unix_seconds().saturating_add(duration.as_secs()),
                proof: proof.clone(),
                ticket: ticket(old),
                hosts: hosts.to_vec(),
            }));
            for grant in grants {
                list.add_own(Statement::new(Claim::Grant(grant))?, self.own(), today);
            }
            Ok(())
        })
        .await
    }

    /// The token for a host that has shown this ticket, if it has a grant.
    pub(super) async fn granted_token(&self, name: &str, ticket: &Key) -> Option<String> {
        let (list, ring) = (self.cached(), self.settled_ring().await.ok()?);
        let key = Trust::of(&list, Basis::All).token_key(name)?;
        let is_for_host =
            |grant: &Grant| grant.ticket == *ticket && grant.hosts.contains(&Grant::abbreviate(key));
        if !valid(&list, ring.primary()).any(is_for_host) {
            return None;
        }
        let address = self.driver.read(own_address).await.ok()??;
        info!(target: "agent", "Sending a recovery token for {name}, which has missed a key rotation");
        away::current_token(self, &list, ring.primary(), &address, (name, &key)).ok()
    }

    /// Installs a token that was fetched while this host encrypted with the key `replaces`, and joins its sender.
    pub(super) async fn use_fetched(&self, token: &str, replaces: Fingerprint) {
        let address = match away::open_fetched(self, token, replaces).await {
            Ok(address) => address,
            Err(problem) => {
                return warn!(target: "agent", "Failed to install a fetched recovery token: {problem}");
            }
        };
        let targets = address.parse().ok().map(|addr| JoinTarget { name: None, addr });
        let join = Command::Join {
            targets: targets.into_iter().collect(),
            ignore_old: true,
        };
        // The dialer finds the members as well, but later. The log has the result.
        let driver = self.driver.clone();
        tokio::spawn(async move { driver.command(join).await });
    }
}

/// The tickets of all valid grants, the latest first.
pub(super) fn tickets(list: &List, primary: &Key) -> Vec<Key> {
    let mut tickets: Vec<Key> = valid(list, primary).map(|grant| grant.ticket.clone()).collect();
    tickets.reverse();
    tickets.dedup();
    tickets.truncate(fyrd_keys::MAX_KEYS);
    tickets
}

/// The grants that have not expired, and were made for this primary key.
fn valid<'l>(list: &'l List, primary: &Key) -> impl Iterator<Item = &'l Grant> + use<'l> {
    let (proof, now) = (proof(primary), unix_seconds());
    list.entries
        .iter()
        .filter_map(move |entry| match &entry.statement.claim {
            Claim::Grant(grant) if grant.proof == proof && now < grant.until => Some(grant),
            _ => None,
        })
}

fn proof(primary: &Key) -> Key {
    primary.derive(b"fyrd recovery grant")
}

fn own_address(node: &crate::driver::Node) -> Option<String> {
    let members = node.members();
    let own: &Arc<_> = members.iter().find(|member| *member.name == *node.local_name())?;
    Some(own.addr.socket(own.port).to_string())
}
