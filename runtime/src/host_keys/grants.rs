//! Lets hosts that were offline during `keys rotate -offline` fetch their recovery tokens from any member
//! (docs/internals/protocol.md#fetching-a-recovery-token).
//!
//! A grant is valid only while the key of its rotation is the primary key, and proves that its author knew that key. So
//! a rotation after a theft cancels all grants without a message, and the attacker cannot create any for the new key.
//! A grant that has expired admits nobody, but still records which key its hosts have.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Key, Keyring};
use tracing::{info, warn};

use super::list::List;
use super::statement::{Claim, Entry, Grant, Statement};
use super::trust::{Basis, Trust};
use super::{Hosts, recovery_token, unix_seconds};
use crate::problem::Problem;
use fyrd_core::serf::host_keys::ticket;
use fyrd_core::serf::{Command, JoinTarget};

/// The number of hosts in one statement, which has to fit into a datagram.
const HOSTS_PER_GRANT: usize = 20;

impl Hosts {
    /// Lets these hosts fetch a token for this long. Call this while the old key is still in the ring, behind the new
    /// one. The grants for the old key are carried over, and are extended for these hosts.
    pub async fn grant(&self, names: &[String], duration: Duration) -> Result<(), Problem> {
        let ring = self.settled_ring().await?;
        let old = ring
            .keys()
            .nth(1)
            .ok_or("no rotation is in progress: this agent has only one key")?;
        self.change(|list, today| {
            let proof = proof(ring.primary());
            let until = unix_seconds().saturating_add(duration.as_secs());
            let trust = Trust::of(list, Basis::All);
            let id = |name: &String| trust.token_key(name).map(Grant::abbreviate);
            let listed: BTreeSet<u64> = names.iter().filter_map(id).collect();
            let mut grants = Vec::new();
            for grant in made_for(list, old) {
                let (extended, others) = grant.hosts.iter().partition(|host| listed.contains(host));
                for (hosts, until) in [(extended, until.max(grant.until)), (others, grant.until)] {
                    let proof = proof.clone();
                    let ticket = grant.ticket.clone();
                    grants.push(Grant {
                        until,
                        proof,
                        ticket,
                        hosts,
                    });
                }
            }
            // An expired grant is carried over only for hosts that still need it.
            let is_needed = |grant: &Grant| unix_seconds() < grant.until || listed.contains(&grant.hosts[0]);
            grants.retain(|grant| !grant.hosts.is_empty() && is_needed(grant));
            let has_old = names.iter().filter(|name| !has_missed(list, &ring, name));
            let hosts: Vec<u64> = has_old.filter_map(id).collect();
            grants.extend(hosts.chunks(HOSTS_PER_GRANT).map(|hosts| Grant {
                until,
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

    /// The absent hosts that have a grant, and those that have missed a key change without one. No later grant can bring
    /// the latter back. Both are empty while a key is held back.
    pub async fn absent_hosts(&self) -> Result<(BTreeSet<String>, BTreeSet<String>), Problem> {
        let (list, _) = self.read().await?;
        let Ok(ring) = self.settled_ring().await else {
            return Ok(Default::default());
        };
        let trust = Trust::of(&list, Basis::All);
        let hosts = |grant: &Grant| grant.hosts.clone();
        let granted: BTreeSet<u64> = valid(&list, ring.primary()).flat_map(hosts).collect();
        let recorded: BTreeSet<u64> = ring
            .keys()
            .flat_map(|key| made_for(&list, key))
            .flat_map(hosts)
            .collect();
        let is_in = |hosts: &BTreeSet<u64>, name: &str| {
            trust
                .token_key(name)
                .is_some_and(|key| hosts.contains(&Grant::abbreviate(key)))
        };
        let absent = || list.absent.keys().map(ToString::to_string);
        Ok((
            absent().filter(|name| is_in(&granted, name)).collect(),
            absent()
                .filter(|name| has_missed(&list, &ring, name) && !is_in(&recorded, name))
                .collect(),
        ))
    }

    /// The token for a host that has shown this ticket, if it has a grant.
    pub(super) async fn granted_token(&self, name: &str, ticket: &Key) -> Option<String> {
        let list = self.cached();
        let ring = self.settled_ring().await.ok()?;
        let key = Trust::of(&list, Basis::All).token_key(name)?;
        let is_for_host =
            |grant: &Grant| grant.ticket == *ticket && grant.hosts.contains(&Grant::abbreviate(key));
        if !valid(&list, ring.primary()).any(is_for_host) {
            return None;
        }
        let address = self.driver.read(own_address).await.ok()??;
        info!(target: "agent", "Sending a recovery token for {name}, which has missed a key rotation");
        recovery_token::current_token(self, &list, ring.primary(), &address, (name, &key)).ok()
    }

    /// Installs a token that was fetched while this host encrypted with the key `replaces`, and joins its sender.
    pub(super) async fn use_fetched(&self, token: &str, replaces: Fingerprint) {
        let address = match recovery_token::open_fetched(self, token, replaces).await {
            Ok(address) => address,
            Err(problem) => {
                warn!(target: "agent", "Failed to install a fetched recovery token: {problem}");
                return;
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

/// Removes the expired grants that no rotation can carry over.
pub(super) fn drop_useless(list: &mut List, ring: &Keyring) {
    let (proofs, now): (Vec<Key>, u64) = (ring.keys().map(proof).collect(), unix_seconds());
    list.entries.retain(|entry| {
        grant_in(entry).is_none_or(|grant| now < grant.until || proofs.contains(&grant.proof))
    });
}

/// True if the host was last seen with a key that has been removed since.
fn has_missed(list: &List, ring: &Keyring, name: &str) -> bool {
    let is_removed = |last: &str| ring.keys().all(|key| key.fingerprint().to_string() != last);
    list.absent.get(name).is_some_and(|last| is_removed(last))
}

/// The grants that have not expired, and were made for this primary key.
fn valid<'l>(list: &'l List, primary: &Key) -> impl Iterator<Item = &'l Grant> + use<'l> {
    let now = unix_seconds();
    made_for(list, primary).filter(move |grant| now < grant.until)
}

fn made_for<'l>(list: &'l List, primary: &Key) -> impl Iterator<Item = &'l Grant> + use<'l> {
    let proof = proof(primary);
    list.entries
        .iter()
        .filter_map(grant_in)
        .filter(move |grant| grant.proof == proof)
}

fn grant_in(entry: &Entry) -> Option<&Grant> {
    match &entry.statement.claim {
        Claim::Grant(grant) => Some(grant),
        _ => None,
    }
}

fn proof(primary: &Key) -> Key {
    primary.derive(b"fyrd recovery grant")
}

fn own_address(node: &crate::driver::Node) -> Option<String> {
    let members = node.members();
    let own: &Arc<_> = members.iter().find(|member| *member.name == *node.local_name())?;
    Some(own.addr.socket(own.port).to_string())
}
