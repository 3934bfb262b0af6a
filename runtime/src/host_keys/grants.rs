//! Lets hosts that were offline during `keys rotate -offline` fetch their recovery tokens from any member
//! (docs/internals/protocol.md#fetching-a-recovery-token).
//!
//! A [grant](super) is valid only while the key of its rotation is the primary key, and proves that its author knew
//! that key. So a rotation after a theft implicitly cancels all grants, and the attacker cannot create any for the
//! new key. An expired grant authorises nothing, but still records which cluster key its hosts have.
//!
//! `force-leave` cancels the grants of a host. A cancellation names the host and its ticket, so it also covers a grant
//! that arrives later, or that a rotation has carried over.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Key, Keyring};
use tracing::{info, warn};

use super::list::HostList;
use super::statement::{Claim, Grant, Statement, StoredStatement};
use super::trust::{Trust, TrustPolicy};
use super::{HostKeys, recovery_token, unix_seconds};
use crate::problem::Problem;
use fyrd_core::serf::host_keys::ticket;

/// The maximum number of hosts in one grant, which has to fit into a datagram.
const HOSTS_PER_GRANT: usize = 20;

impl HostKeys {
    /// Authorises these hosts to fetch a recovery token for `duration`. Call this while the old key is still second
    /// in the keyring. The grants for the old key are carried over, and are extended for these hosts.
    pub async fn grant(&self, names: &[String], duration: Duration) -> Result<(), Problem> {
        let ring = self.shareable_keyring().await?;
        let old = ring
            .keys()
            .nth(1)
            .ok_or("no rotation is in progress: this agent has only one key")?;

        self.change(|list, today| {
            let proof = derive_proof(ring.primary());
            let until = unix_seconds().saturating_add(duration.as_secs());
            let trust = Trust::of(list, TrustPolicy::All);
            let id = |name: &String| trust.token_key(name).map(Grant::abbreviate);
            let listed: BTreeSet<u64> = names.iter().filter_map(id).collect();

            let mut grants = Vec::new();
            for grant in grants_for_key(list, old) {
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

            let with_old_key = names
                .iter()
                .filter(|name| !has_missed_rotation(list, &ring, name));
            let hosts: Vec<u64> = with_old_key.filter_map(id).collect();
            grants.extend(hosts.chunks(HOSTS_PER_GRANT).map(|hosts| Grant {
                until,
                proof: proof.clone(),
                ticket: ticket(old),
                hosts: hosts.to_vec(),
            }));

            for grant in grants {
                list.add_own_statement(Statement::new(Claim::Grant(grant))?, self.own(), today);
            }
            Ok(())
        })
        .await
    }

    /// Returns two sets of offline hosts: those that may fetch a recovery token, and those that missed a key change
    /// without a grant, which no later grant can help. Both are empty while a key is held back.
    pub async fn absent_hosts(&self) -> Result<(BTreeSet<String>, BTreeSet<String>), Problem> {
        let (list, _) = self.refresh().await?;
        let Ok(ring) = self.shareable_keyring().await else {
            return Ok(Default::default());
        };

        let trust = Trust::of(&list, TrustPolicy::All);
        let hosts = |grant: Grant| grant.hosts;
        let granted: BTreeSet<u64> = valid_grants(&list, ring.primary()).flat_map(hosts).collect();
        let recorded: BTreeSet<u64> = ring
            .keys()
            .flat_map(|key| grants_for_key(&list, key))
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
                .filter(|name| has_missed_rotation(&list, &ring, name) && !is_in(&recorded, name))
                .collect(),
        ))
    }

    /// Cancels the grants of a host that an operator has removed. `is_local` is true if this agent got the command.
    pub(super) async fn cancel_grants(&self, name: &str, is_local: bool) {
        for (cancellation, must_deliver) in missing_cancellations(&self.cached_list(), name, is_local) {
            if let Err(problem) = self.store_cancellation(cancellation, must_deliver).await {
                warn!(target: "agent", "Failed to cancel the grant of {name}: {problem}. Repeat 'fyrd force-leave'");
            }
        }
    }

    async fn store_cancellation(&self, cancellation: Grant, must_deliver: bool) -> Result<(), Problem> {
        let statement = Statement::new(Claim::Grant(cancellation))?;
        self.keep_statement(&self.name, self.own(), statement.clone())
            .await?;
        if !must_deliver {
            return Ok(());
        }

        self.change(|list, today| {
            list.add_own_statement(statement, self.own(), today);
            Ok(())
        })
        .await
    }

    /// Creates the recovery token for a host that has presented this ticket, if a valid grant covers it.
    pub(super) async fn granted_token(&self, name: &str, ticket: &Key) -> Option<String> {
        let list = self.cached_list();
        let ring = self.shareable_keyring().await.ok()?;
        let key = Trust::of(&list, TrustPolicy::All).token_key(name)?;
        let is_for_host =
            |grant: Grant| grant.ticket == *ticket && grant.hosts.contains(&Grant::abbreviate(key));
        if !valid_grants(&list, ring.primary()).any(is_for_host) {
            return None;
        }

        let address = self.driver.read(own_address).await.ok()??;
        info!(target: "agent", "Sending a recovery token for {name}, which has missed a key rotation");
        recovery_token::current_token(self, &list, ring.primary(), &address, (name, &key)).ok()
    }

    /// Installs a token that was fetched while this host encrypted with the key `replaces`, and joins its sender.
    pub(super) async fn install_fetched_token(&self, token: &str, replaces: Fingerprint) {
        let address = match recovery_token::open_fetched(self, token, replaces).await {
            Ok(address) => address,
            Err(problem) => {
                warn!(target: "agent", "Failed to install a fetched recovery token: {problem}");
                return;
            }
        };

        recovery_token::join_issuer(&self.driver, &address);
    }
}

/// The tickets of all valid grants, the latest first.
pub(super) fn tickets(list: &HostList, primary: &Key) -> Vec<Key> {
    let mut tickets: Vec<Key> = valid_grants(list, primary).map(|grant| grant.ticket).collect();
    tickets.reverse();
    tickets.dedup();
    tickets.truncate(fyrd_keys::MAX_KEYS);
    tickets
}

/// Removes the expired grants that no rotation can carry over, and the cancellations of such grants.
pub(super) fn prune_expired(list: &mut HostList, ring: &Keyring) {
    let proofs: Vec<Key> = ring.keys().map(derive_proof).collect();
    let now = unix_seconds();
    let grants = list.entries.iter().filter_map(as_grant);
    let unexpired: Vec<Grant> = grants.filter(|grant| now < grant.until).cloned().collect();

    let is_needed = |grant: &Grant| {
        let cancels = |other: &Grant| other.hosts.iter().any(|host| grant.cancels(other, *host));
        now < grant.until || proofs.contains(&grant.proof) || unexpired.iter().any(cancels)
    };
    list.entries.retain(|entry| as_grant(entry).is_none_or(is_needed));
}

/// The cancellations that the removal of this host still needs, each with true if this agent has to deliver it.
///
/// Gossip tells the live members of a removal. Those that are down learn of it from the agent that got the command, or
/// from the grant's author. If all members delivered it, the number of messages would be quadratic.
fn missing_cancellations(list: &HostList, name: &str, is_local: bool) -> Vec<(Grant, bool)> {
    let now = unix_seconds();
    let grants = || {
        list.entries
            .iter()
            .filter_map(|entry| Some((as_grant(entry)?, entry.is_own())))
    };
    if grants().all(|(grant, _)| grant.until <= now) {
        return Vec::new();
    }
    let Some(host) = Trust::of(list, TrustPolicy::All).key(name).map(Grant::abbreviate) else {
        return Vec::new();
    };

    let mut missing = Vec::new();
    for (grant, is_author) in grants().filter(|(grant, _)| now < grant.until && grant.hosts.contains(&host)) {
        let must_deliver = is_local || is_author;
        if !grants().any(|(other, is_own)| other.cancels(grant, host) && (is_own || !must_deliver)) {
            missing.push((grant.cancellation(host), must_deliver));
        }
    }
    missing
}

/// True if the host was last seen with a cluster key that has since been removed.
fn has_missed_rotation(list: &HostList, ring: &Keyring, name: &str) -> bool {
    let is_removed = |last: &str| ring.keys().all(|key| key.fingerprint().to_string() != last);
    list.absent.get(name).is_some_and(|last| is_removed(last))
}

/// The grants that have not expired, and were made for this primary key.
fn valid_grants<'l>(list: &'l HostList, primary: &Key) -> impl Iterator<Item = Grant> + use<'l> {
    let now = unix_seconds();
    grants_for_key(list, primary).filter(move |grant| now < grant.until)
}

/// The grants that were made for this primary key, without the hosts that have been removed since.
fn grants_for_key<'l>(list: &'l HostList, primary: &Key) -> impl Iterator<Item = Grant> + use<'l> {
    let proof = derive_proof(primary);
    let grants = list.entries.iter().filter_map(as_grant);
    let (cancellations, grants): (Vec<&Grant>, Vec<&Grant>) =
        grants.partition(|grant| grant.is_cancellation());

    let for_key = grants.into_iter().filter(move |grant| grant.proof == proof);
    for_key.filter_map(move |grant| {
        let mut rest = grant.clone();
        rest.hosts
            .retain(|host| !cancellations.iter().any(|other| other.cancels(grant, *host)));
        (!rest.hosts.is_empty()).then_some(rest)
    })
}

fn as_grant(entry: &StoredStatement) -> Option<&Grant> {
    match &entry.statement.claim {
        Claim::Grant(grant) => Some(grant),
        _ => None,
    }
}

fn derive_proof(primary: &Key) -> Key {
    primary.derive(b"fyrd recovery grant")
}

fn own_address(node: &crate::driver::Node) -> Option<String> {
    let members = node.members();
    let own: &Arc<_> = members.iter().find(|member| *member.name == *node.local_name())?;
    Some(own.addr.socket(own.port).to_string())
}
