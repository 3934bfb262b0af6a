//! Starts a key rotation that this agent leads, and seals the new key for the selected hosts (HPKE, RFC 9180). The
//! endpoint runs the rotation's state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::{Cipher, HostId, Key};
use rand::TryRng;
use rand::rngs::SysRng;

use super::{Exclusion, HostKeys};
use crate::driver::{Handle, RotationHandle, RotationUpdate, Stopped};
use crate::problem::Problem;
use fyrd_core::rotation::{Command, Job, Plan, Progress, RotationId, SingleStep};
use fyrd_core::serf::keyring::KeyBytes;

/// A rotation that this agent leads for one client. Dropping it cancels the rotation.
#[derive(Debug)]
pub struct Rotation {
    handle: RotationHandle,
    driver: Handle,
    hosts: Option<Arc<HostKeys>>,
    /// The new key, once it is chosen.
    new_key: Option<NewKey>,
    /// The excluded hosts, until the others have been told to revoke their keys.
    exclusion: Option<Exclusion>,
    single_step: Option<SingleStep>,
}

/// The new key of a rotation.
#[derive(Debug)]
pub struct NewKey {
    /// The new key.
    pub key: Key,
    /// The fingerprints of the keys that it replaces, separated by spaces.
    pub replaced: String,
    /// The public keys of the hosts that may receive it, by host name.
    pub hosts: BTreeMap<String, HostId>,
}

/// The options of a rotation that excludes hosts.
#[derive(Debug, Default)]
pub struct ExclusiveOptions {
    /// The hosts that get the key.
    pub recipients: BTreeSet<String>,
    /// The rule by which they were chosen.
    pub exclusion: Exclusion,
    /// The cipher of the new key; `None` keeps the present one.
    pub cipher: Option<Cipher>,
}

impl Rotation {
    /// Starts a rotation with this plan. For one that seals its key for each host, use [`Rotation::start_exclusive`].
    pub async fn start(
        driver: &Handle,
        hosts: Option<&Arc<HostKeys>>,
        plan: Plan,
        timeout: Duration,
    ) -> Result<Rotation, Problem> {
        let id = SysRng.try_next_u64().map_err(|error| error.to_string())?;
        let id = RotationId(NonZeroU64::new(id).unwrap_or(NonZeroU64::MIN));
        let single_step = match &plan {
            Plan::Single(step) => Some(step.clone()),
            _ => None,
        };
        let handle = driver.start_rotation(id, plan, timeout).await;
        Ok(Rotation {
            handle: handle.map_err(|stopped| stopped.to_string())?,
            driver: driver.clone(),
            hosts: hosts.cloned(),
            new_key: None,
            exclusion: None,
            single_step,
        })
    }

    /// Performs a single step, and returns its final report. It waits up to `max_wait` for members that have just left.
    pub async fn run_single(
        driver: &Handle,
        step: SingleStep,
        max_wait: Duration,
    ) -> Result<Progress, Problem> {
        let mut rotation = Rotation::start(driver, None, Plan::Single(step), max_wait).await?;
        loop {
            match rotation.handle.next().await {
                Some(RotationUpdate::Progress(progress)) if progress.is_final() => return Ok(progress),
                Some(_) => {}
                None => return Err(Stopped.to_string().into()),
            }
        }
    }

    /// Generates a new key, and starts a rotation that distributes it only to the chosen hosts.
    pub async fn start_exclusive(
        driver: &Handle,
        hosts: &Arc<HostKeys>,
        options: ExclusiveOptions,
        timeout: Duration,
    ) -> Result<Rotation, Problem> {
        // The leader must persist its revocations, because it keeps sending them to hosts that are offline.
        if driver.key_store().cannot_save_file().await {
            return Err(
                "this agent's disk is full or read-only. Nothing was changed; run the command on another \
                 host"
                    .into(),
            );
        }

        let keys = driver.keys().await.map_err(|stopped| stopped.to_string())?;
        let cipher = options.cipher.or(keys.map(|keys| keys.cipher));
        let fill = |bytes: &mut [u8]| SysRng.try_fill_bytes(bytes);
        let key =
            Key::generate(cipher.unwrap_or(Cipher::Aes256Gcm), fill).map_err(|error| error.to_string())?;

        let plan = Plan::Exclusive {
            key: key.clone(),
            hosts: options.recipients,
        };
        let recipients = hosts.recipients(&options.exclusion).await?;
        let new_key = NewKey::new(driver, key, recipients).await?;
        let mut rotation = Rotation::start(driver, Some(hosts), plan, timeout).await?;
        rotation.new_key = Some(new_key);
        rotation.exclusion = Some(options.exclusion);
        Ok(rotation)
    }

    /// The step, if the rotation is only that.
    pub fn single_step(&self) -> Option<&SingleStep> {
        self.single_step.as_ref()
    }

    /// The new key.
    pub fn new_key(&self) -> Result<&NewKey, Problem> {
        self.new_key
            .as_ref()
            .ok_or_else(|| "the rotation has no key yet".into())
    }

    /// Passes a client's command to the rotation.
    pub async fn command(&mut self, command: Command) -> Result<(), Problem> {
        if let Command::Switch { new, .. } = &command
            && self.new_key.is_none()
        {
            // An ordinary rotation needs the keys of hosts only for recovery tokens.
            let recipients = match &self.hosts {
                Some(hosts) => hosts.trusted().await.unwrap_or_default(),
                None => BTreeMap::new(),
            };
            self.new_key = Some(NewKey::new(&self.driver, new.clone(), recipients).await?);
        }
        self.handle.command(command).await;
        Ok(())
    }

    /// Waits up to `max_wait` for the next progress report, and meanwhile seals the key for the hosts that need it.
    pub async fn progress(&mut self, max_wait: Duration) -> Result<Option<Progress>, Problem> {
        let deadline = tokio::time::Instant::now() + max_wait;
        while let Ok(update) = tokio::time::timeout_at(deadline, self.handle.next()).await {
            match (update.ok_or("the rotation has ended")?, &self.hosts) {
                (RotationUpdate::Job(id, job), _) => {
                    self.driver.finish_key_job(id, self.seal(job)).await;
                    // Sealing for thousands of hosts must not delay probes.
                    tokio::task::yield_now().await;
                }
                (RotationUpdate::Progress(Progress::Switched), Some(hosts)) if self.exclusion.is_some() => {
                    let exclusion = self.exclusion.take().unwrap_or_default();
                    let statements = hosts.rotation_statements(&exclusion).await?;
                    hosts.revoke_new_hosts(&exclusion).await?;
                    self.handle.command(Command::Store(statements)).await;
                }
                (RotationUpdate::Progress(progress), _) => return Ok(Some(progress)),
            }
        }
        Ok(None)
    }

    fn seal(&self, job: Job) -> Result<KeyBytes, Problem> {
        let (
            Job::Seal {
                member, context, key, ..
            },
            Some(hosts),
        ) = (job, &self.hosts)
        else {
            return Err("this agent has no host key".into());
        };

        let to = self.new_key()?.hosts.get(&member);
        let to = to.ok_or("its host key is unknown to this agent, or has changed")?;
        let sealed = hosts.key_pair().seal(to, &context, key.to_text().as_bytes());
        Ok(KeyBytes(sealed.map_err(|error| error.to_string())?.into()))
    }
}

impl NewKey {
    async fn new(driver: &Handle, key: Key, hosts: BTreeMap<String, HostId>) -> Result<NewKey, Problem> {
        let keys = driver.change_or_list_local_keys(None).await;
        let keys = keys.map_err(|stopped| stopped.to_string())??;
        let replaced: Vec<String> = keys.iter().map(|key| key.fingerprint.to_string()).collect();
        Ok(NewKey {
            key,
            replaced: replaced.join(" "),
            hosts,
        })
    }
}
