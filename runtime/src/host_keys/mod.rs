//! The key pair of this host and the public keys of the others, with which a rotation can exclude a stolen host
//! (docs/key-recovery.md#host-keys).
//!
//! The core [exchanges](fyrd_core::serf::host_keys) the keys. This module stores them in the file `known-hosts`, and
//! decides which of them are trusted. The file is checked for changes before each use, so operators can edit it.
//!
//! | term | meaning |
//! | --- | --- |
//! | first key | the first key that a host has presented; it is trusted on first use, as in SSH |
//! | statement | an authenticated message about host keys that one host sends to all others |
//! | confirmation, renewal | a statement that a host has a new key; in a renewal, its old key vouches for it |
//! | revocation | a statement that a host key is stolen |
//! | recovery token | the cluster key, sealed for one host that was offline during a rotation |
//! | grant | a statement that authorises offline hosts to fetch their recovery tokens |
//! | ticket | a key derived from an old cluster key, with which a host requests its token |
//!
//! | file | part |
//! | --- | --- |
//! | `identity` | this host's key pair |
//! | `list`, `lines`, `sync` | the file `known-hosts`, and the task that keeps it up to date |
//! | `statement`, `delivery` | statements, and their delivery to other hosts |
//! | `trust`, `listing` | which keys are trusted, and what operators see |
//! | `recovery_token`, `grants` | recovery tokens, and who may fetch one |

mod delivery;
mod grants;
mod identity;
pub mod lead;
mod lines;
mod list;
mod listing;
pub mod recovery_token;
mod requests;
mod rotation;
mod statement;
mod sync;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fyrd_keys::{HostId, HostKey};
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;
use tokio::sync::Notify;
use tracing::info;
use zeroize::Zeroizing;

use crate::clock;
use crate::driver::Handle;
use crate::keys::HostKeyFiles;
use crate::problem::Problem;
use fyrd_core::serf::MemberStatus;
pub use identity::Identity;
use list::HostList;
pub use list::is_fingerprint;
pub use list::parse_day;
use listing::ListingBuilder;
pub use listing::{KeyState, ListedHost, Listing};
pub use requests::answer_status_query;
use statement::{Claim, Statement};
pub use trust::Exclusion;
use trust::{Trust, TrustPolicy};

/// This host's key pair and the known public keys of other hosts. All tasks of an agent share it.
#[derive(Debug)]
pub struct HostKeys {
    name: String,
    /// The cluster's label.
    label: String,
    files: HostKeyFiles,
    driver: Handle,
    own: Mutex<Arc<HostKey>>,
    /// Held while the file is read and written.
    file: tokio::sync::Mutex<()>,
    state: Mutex<sync::State>,
    /// Wakes the task that saves the file.
    changed: Notify,
}

/// The status of each member.
type Members = BTreeMap<Arc<str>, MemberStatus>;

impl HostKeys {
    /// Loads this host's key pair from its file, or generates it. On failure, logs the reason and
    /// returns `None`; the agent then runs without a host key.
    pub fn open(files: &HostKeyFiles, node: Identity<'_>, driver: &Handle) -> Option<Arc<HostKeys>> {
        let mut list = HostList::load(&files.known_hosts).ok();
        let own = identity::open(&files.own, node, list.as_ref());
        let own = own
            .inspect_err(|error| info!(target: "agent", "{NO_HOST_KEY_MESSAGE}: {error}"))
            .ok()?;

        // Persist the key's owner before the key is used. If that fails, the first update retries and logs the error.
        if let Some(list) = &mut list
            && identity::record_owner(list, node.name, &own, &today().to_string()).is_ok()
        {
            let _ = list.save(&files.known_hosts);
        }

        Some(Arc::new(HostKeys {
            name: node.name.to_owned(),
            label: node.label.to_owned(),
            files: files.clone(),
            driver: driver.clone(),
            own: Mutex::new(Arc::new(own)),
            file: Default::default(),
            state: Mutex::new(sync::State::new(list.unwrap_or_default())),
            changed: Notify::new(),
        }))
    }

    /// The public key of this host.
    pub fn own(&self) -> HostId {
        self.key_pair().id()
    }

    /// The key pair of this host.
    fn key_pair(&self) -> Arc<HostKey> {
        Arc::clone(&lock(&self.own))
    }

    /// The cluster's label; empty if it has none.
    fn label(&self) -> &str {
        &self.label
    }

    /// A copy of the keyring. Fails while a key is held back, because no recovery token may contain such a key.
    async fn shareable_keyring(&self) -> Result<fyrd_keys::Keyring, Problem> {
        let ring = self
            .driver
            .keyring_unless_replacing_key()
            .await
            .map_err(|stopped| stopped.to_string())?;
        ring.ok_or_else(|| "this agent is holding back a key: finish that rotation first".into())
    }

    /// The hosts for which a key may be sealed without knowing which host is stolen. Their keys are not shared, and
    /// do not depend on another host's confirmation.
    pub async fn trusted(&self) -> Result<BTreeMap<String, HostId>, Problem> {
        let (list, members) = self.refresh().await?;
        let view = ListingBuilder::new(&list, &members, (&self.name, self.own()), TrustPolicy::FirstHand);
        let names = list.first_keys.iter().map(|(name, _)| name);
        Ok(names
            .filter_map(|name| Some((name.to_owned(), view.unshared_key(name)?)))
            .collect())
    }

    /// The hosts that may get the key of a rotation with this exclusion.
    pub async fn recipients(&self, exclusion: &Exclusion) -> Result<BTreeMap<String, HostId>, Problem> {
        let (list, _) = self.refresh().await?;
        let trust = Trust::of(&list, TrustPolicy::Excluding(exclusion));
        if let Some(name) = trust.stolen.get(&self.own()) {
            return Err(
                format!("this host has the host key of {name}: run the rotation on another host").into(),
            );
        }

        let admitted = list
            .first_keys
            .iter()
            .filter(|(name, host)| exclusion.admits(name, &host.day));
        let keys = admitted.filter_map(|(name, _)| Some((name.to_owned(), trust.recipient_key(name)?)));
        Ok(keys.collect())
    }

    /// Opens a message that the host `from` has sealed for this one.
    ///
    /// # Errors
    /// If the key of that host is unknown or revoked. `Ok(None)` if the message is not from that host, or not for
    /// this one.
    pub(crate) async fn open_from(
        &self,
        from: &str,
        context: &[u8],
        sealed: &[u8],
    ) -> Result<Option<Zeroizing<Vec<u8>>>, Problem> {
        let (list, _) = self.refresh().await?;
        let keys = Trust::of(&list, TrustPolicy::All).sender_keys(from);
        let own = self.key_pair();
        match list.first_keys.get(from) {
            None => Err(format!("the host key of {from} is unknown to this agent").into()),
            Some(_) if keys.is_empty() => {
                Err(format!("the host key of {from} is revoked on this agent").into())
            }
            Some(_) => Ok(keys.iter().find_map(|key| own.open_sealed(key, context, sealed))),
        }
    }

    /// All hosts that are alive or whose keys are known, as a rotation with this exclusion would see them.
    pub async fn list(&self, exclusion: Option<&Exclusion>) -> Result<Listing, Problem> {
        let (list, members) = self.refresh().await?;
        Ok(self.listing(
            &list,
            &members,
            exclusion.map_or(TrustPolicy::All, TrustPolicy::Excluding),
        ))
    }

    /// Trusts the key with this fingerprint, here and on all other hosts: confirms it if it is a host's new key, and
    /// undoes its revocation.
    pub async fn trust(&self, fingerprint: &str) -> Result<(), Problem> {
        let wanted = fingerprint.to_ascii_lowercase();
        let own = self.own();
        self.change(|list, today| {
            let trust = Trust::of(list, TrustPolicy::All);
            let revoked = trust
                .revoked
                .iter()
                .filter(|(key, _)| key.fingerprint() == wanted);
            let revocations = revoked.flat_map(|(_, entries)| entries);
            let mut claims: Vec<Claim> = revocations
                .map(|entry| Claim::Restore(entry.statement.id))
                .collect();

            for (name, first) in list.first_keys.iter().filter(|(name, _)| *name != self.name) {
                let key = list.presented_key(name).filter(|key| key.fingerprint() == wanted);
                let Some((key, current)) = key.zip(trust.key(name)) else {
                    continue;
                };
                // Repeat another host's confirmation, because the theft of that host would void it.
                if key != current || trust.confirmation(name).is_some() {
                    let replaces = if key == current { first.id } else { current };
                    // If the confirmed host is a clone of this one, do not make this look like a renewal of the local
                    // key.
                    let replaces = if replaces == own { key } else { replaces };
                    let name = name.to_owned();
                    claims.push(Claim::Confirm { name, key, replaces });
                }
            }

            if claims.is_empty() {
                return Err(format!(
                    "no changed or revoked host key has the fingerprint '{fingerprint}'. If the host has \
                     just started, try again in a minute. If 'fyrd keys hosts' lists the key, it needs no \
                     confirmation"
                )
                .into());
            }

            for claim in claims {
                list.add_own_statement(Statement::new(claim)?, own, today);
            }
            Ok(())
        })
        .await
    }

    /// Replaces this host's key pair. The old key confirms the new one to all other hosts.
    pub async fn renew(&self) -> Result<(), Problem> {
        // Save the list first: the renewal is detected by comparing with the old key in it.
        self.change(|_, _| Ok(())).await?;
        {
            let _file = self.file.lock().await;
            let old = self.key_pair();
            let file = self.files.own.clone();
            let new = sync::run_blocking(move || old.renew(file)).await?;
            info!(target: "agent", "Renewed the host key: the new one is {}", new.id().fingerprint());
            *lock(&self.own) = Arc::new(new);
        }
        self.change(|_, _| Ok(())).await
    }

    /// Revokes the keys of the hosts that a rotation leaves out as too new, because the thief may have started them.
    /// There may be many, so they are delivered in the background and do not delay the rotation.
    pub(crate) async fn revoke_new_hosts(&self, exclusion: &Exclusion) -> Result<(), Problem> {
        self.change(|list, today| {
            let trust = Trust::of(list, TrustPolicy::Excluding(exclusion));
            let keys = |is_admitted: bool| -> BTreeSet<HostId> {
                let hosts = list
                    .first_keys
                    .iter()
                    .filter(|(name, host)| exclusion.admits(name, &host.day) == is_admitted);
                hosts.filter_map(|(name, _)| trust.key(name)).collect()
            };

            // A new host can present the public key of any other.
            let mut new = &keys(false) - &keys(true);
            new.retain(|key| {
                *key != self.own() && !trust.revoked.contains_key(key) && !trust.stolen.contains_key(key)
            });

            for key in new.into_iter().take(MAX_REVOKED_NEW_HOSTS) {
                list.add_own_statement(Statement::new(Claim::Revoke(key))?, self.own(), today);
            }
            Ok(())
        })
        .await
    }

    /// The statements that a rotation sends to all its recipients. They revoke the keys of the stolen hosts, and void
    /// the confirmations made by all excluded hosts.
    pub(crate) async fn rotation_statements(&self, exclusion: &Exclusion) -> Result<Vec<String>, Problem> {
        let (list, _) = self.refresh().await?;
        let trust = Trust::of(&list, TrustPolicy::Excluding(exclusion));
        let without_exclusion = Trust::of(&list, TrustPolicy::All);

        // An attacker can confirm any number of keys, so revoke only those in use. Most others become untrusted with
        // the key that confirmed them.
        let is_in_use = |(key, name): &(&HostId, &&str)| {
            [
                trust.key(name),
                without_exclusion.key(name),
                list.presented_key(name),
            ]
            .contains(&Some(**key))
        };
        let revocations = trust
            .stolen
            .iter()
            .filter(is_in_use)
            .map(|(key, _)| Claim::Revoke(*key));

        let already_void: BTreeSet<u64> = without_exclusion
            .rejected
            .iter()
            .map(|entry| entry.statement.id)
            .collect();
        let rejected = trust
            .rejected
            .iter()
            .filter(|entry| !trust.stolen.contains_key(&entry.by));
        let rejected = rejected
            .map(|entry| entry.statement.id)
            .filter(|id| !already_void.contains(id));

        let claims = revocations.chain(rejected.take(MAX_VOIDED_CONFIRMATIONS).map(Claim::Void));
        claims
            .map(|claim| Ok(Statement::new(claim)?.to_string()))
            .collect()
    }

    /// Stores a statement from a rotation's leader. On the leader itself, also queues it for hosts that are offline.
    pub(crate) async fn store_rotation_statement(&self, leader: &str, note: &str) -> Result<(), Problem> {
        let statement = Statement::parse(note);
        let Some(statement) =
            statement.filter(|note| matches!(note.claim, Claim::Revoke(_) | Claim::Void(_)))
        else {
            return Ok(());
        };
        if leader != self.name {
            return self.store_from_leader(leader, statement).await;
        }

        self.change(|list, today| {
            if !list
                .entries
                .iter()
                .any(|entry| entry.is_own() && entry.statement == statement)
            {
                list.add_own_statement(statement, self.own(), today);
            }
            Ok(())
        })
        .await
    }
}

/// The maximum number of confirmations that one rotation voids. Each costs a message to every host.
const MAX_VOIDED_CONFIRMATIONS: usize = 64;

/// The maximum number of new hosts that one rotation revokes. Other hosts limit the statements per sender, and need
/// room for later revocations.
const MAX_REVOKED_NEW_HOSTS: usize = trust::MAX_STATEMENTS_PER_HOST / 4;

/// The start of the log line of a host that has no host key.
const NO_HOST_KEY_MESSAGE: &str =
    "This host has no host key, so a rotation that excludes a stolen host cannot reach it";

/// The current day in UTC.
fn today() -> Date {
    let now = Timestamp::UNIX_EPOCH + Duration::from_nanos(clock::to_unix(clock::now()).as_nanos());
    Offset::UTC.to_datetime(now).date()
}

fn unix_seconds() -> u64 {
    clock::to_unix(clock::now()).as_nanos() / 1_000_000_000
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
