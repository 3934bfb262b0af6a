//! Performs the I/O for the endpoint's [key management](fyrd_core::rotation): saves keyrings, returns results
//! to operators, and forwards jobs to the task that owns the host's key pair.
//!
//! A *manual* key change (`-here`) applies to this agent only. An *exclusive* rotation locks a host out, by
//! encrypting the new key for each of the other hosts. See the [driver](super) for job and held-back key.

mod locked_out;

use std::collections::HashMap;
use std::time::Duration;

use fyrd_keys::{Cipher, Fingerprint, Key, Keyring};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tracing::info;

use super::{Driver, DriverConfig};
use crate::clock;
use crate::keys::KeyStore;
use crate::panics::supervise;
use crate::problem::Problem;
use fyrd_core::endpoint::KeyProbeReport;
use fyrd_core::envelope::EncryptionStep;
use fyrd_core::rotation::{Change, Input, Job, JobId, Output, Plan, Progress, RotationId};

/// This agent's keys after a change, with the primary key first; or the reason why the change failed.
pub type LocalKeysResult = Result<Vec<LocalKey>, String>;

/// A key of this agent, without its secret bytes.
#[derive(Clone, Copy, Debug)]
pub struct LocalKey {
    /// The fingerprint that identifies the key in logs and tables.
    pub fingerprint: Fingerprint,
    /// The cipher that the key is for.
    pub cipher: Cipher,
    /// True if the key is held back: installed, but omitted from the key lists that other members get.
    pub is_held_back: bool,
    /// True if the key is held back and was installed manually, which blocks key changes by other members.
    pub locks_keyring: bool,
}

/// An update about a key rotation that this agent leads.
#[derive(Debug)]
pub enum RotationUpdate {
    /// The rotation has made progress, paused or ended.
    Progress(Progress),
    /// A [`Job::Seal`], which encrypts the new key for one host. Pass its result to
    /// `Handle::finish_key_job`.
    Job(JobId, Job),
}

/// A key management request from a [`Handle`](super::Handle).
pub(super) enum KeyRequest {
    Change(Option<Change>, oneshot::Sender<LocalKeysResult>),
    Probe(Key, oneshot::Sender<Option<KeyProbeReport>>),
    Start(RotationId, Plan, Duration, mpsc::UnboundedSender<RotationUpdate>),
    SubscribeJobs(mpsc::Sender<(JobId, Job)>),
    Input(Input),
}

/// The driver's key management state: the key store, the save in progress, and the channels to waiting tasks.
pub(super) struct KeyManagement {
    store: KeyStore,
    saving: Option<PendingSave>,
    /// The check of the key store that a survey waits for.
    checking: Option<JoinHandle<()>>,
    /// The reply channel of each operator change in progress, by its id.
    pending_replies: HashMap<u64, oneshot::Sender<LocalKeysResult>>,
    last_change_id: u64,
    /// The reply channel of the key probe in progress.
    probe_reply: Option<oneshot::Sender<Option<KeyProbeReport>>>,
    /// The update channel of each rotation that was started on this agent.
    rotations: HashMap<RotationId, mpsc::UnboundedSender<RotationUpdate>>,
    /// The channel to the task that owns the host's key pair, if it has subscribed.
    jobs: Option<mpsc::Sender<(JobId, Job)>>,
}

/// A keyring that is being saved.
struct PendingSave {
    task: JoinHandle<Result<(), Problem>>,
    /// A description of the change, for the log.
    description: String,
}

impl KeyManagement {
    /// Opens the key store. If it has a stored keyring, that replaces the configured key in `config`.
    pub(super) fn open(config: &mut DriverConfig) -> Result<KeyManagement, Problem> {
        let snapshot = config.restored.watch.as_ref().map(|watch| watch.status().path);
        Ok(KeyManagement {
            store: KeyStore::open(
                &mut config.endpoint.keyring,
                config.keyring_file.take(),
                snapshot.as_deref(),
                std::mem::take(&mut config.key_history),
            )?,
            saving: None,
            checking: None,
            pending_replies: HashMap::new(),
            last_change_id: 0,
            probe_reply: None,
            rotations: HashMap::new(),
            jobs: None,
        })
    }

    pub(super) fn store(&self) -> KeyStore {
        self.store.clone()
    }

    /// Waits until a save or a check of the store has ended. Returns the result of a save as an input for the endpoint.
    pub(super) async fn wait_for_store(&mut self) -> Option<Input> {
        let KeyManagement {
            store,
            saving,
            checking,
            ..
        } = self;
        let checked = async {
            // The store has the result.
            let _ = checking.as_mut()?.await;
            checking.take()
        };
        tokio::select! {
            saved = KeyManagement::wait_for_save(saving, store) => Some(saved),
            Some(_) = checked => None,
        }
    }

    /// Never completes if no save is in progress.
    async fn wait_for_save(saving: &mut Option<PendingSave>, store: &KeyStore) -> Input {
        let Some(PendingSave { task, description }) = saving else {
            return std::future::pending().await;
        };

        let result = task
            .await
            .unwrap_or_else(|error| Err(format!("saving the keyring: {error}").into()));
        if result.is_ok() {
            info!(target: "serf", "{description}, {}", store.describe_location());
        }
        *saving = None;
        match result {
            Ok(()) if store.is_unsaved() => Input::Unsaved,
            result => Input::Saved(result.map_err(|problem| problem.to_string())),
        }
    }
}

impl Driver {
    pub(super) fn handle_key_request(&mut self, request: KeyRequest) {
        let input = match request {
            KeyRequest::Change(change, reply) => {
                self.change_local_keys(change, reply);
                return;
            }
            KeyRequest::Probe(key, reply) => {
                self.start_key_probe(key, reply);
                return;
            }
            KeyRequest::SubscribeJobs(jobs) => {
                self.keys.jobs = Some(jobs);
                return;
            }
            KeyRequest::Start(id, plan, timeout, updates) => {
                self.keys.rotations.insert(id, updates);
                Input::Start { id, plan, timeout }
            }
            KeyRequest::Input(input) => input,
        };
        self.handle_key_input(input);
    }

    pub(super) fn set_encryption_step(&mut self, step: EncryptionStep) {
        self.endpoint.set_encryption_step(clock::now(), step);
        self.streams.set_framing(self.endpoint.framing());
        self.report_addresses_again();
        self.execute_pending_outputs();
    }

    /// Handles the result of [`KeyManagement::wait_for_store`].
    pub(super) fn handle_key_store_result(&mut self, saved: Option<Input>) {
        self.handle_key_input(Input::Storage(self.keys.store.storage()));
        if let Some(saved) = saved {
            self.handle_key_input(saved);
        }
    }

    pub(super) fn handle_key_input(&mut self, input: Input) {
        self.endpoint.handle_keys(clock::now(), input);
        self.execute_pending_outputs();
    }

    pub(super) fn execute_key_output(&mut self, output: Output) {
        match output {
            Output::Save { ring, what } => {
                let old = self.endpoint.installed_keyring().unwrap_or(&ring).clone();
                let keys = ring.len();
                let primary = ring.primary().fingerprint();
                let description = format!("{what} (keys in the keyring: {keys}, primary: {primary})");
                // The endpoint serves operator changes first, so while one is pending, this save belongs to
                // it.
                let is_manual = !self.keys.pending_replies.is_empty();
                let save = self.keys.store().save(old, *ring, is_manual);
                self.keys.saving = Some(PendingSave {
                    task: tokio::spawn(supervise("the keyring store", save)),
                    description,
                });
            }
            Output::CheckStorage => {
                let profile = self.endpoint.node().profile();
                let query_timeout = profile
                    .gossip_interval
                    .saturating_mul(profile.serf.query_timeout_mult);
                let check = self.keys.store().check(query_timeout);
                self.keys.checking = Some(tokio::spawn(supervise("the keyring store", check)));
            }
            Output::Changed { id, result } => {
                if let Some(reply) = self.keys.pending_replies.remove(&id) {
                    // An error means that the operator's client is gone.
                    let _ = reply.send(result.and_then(|()| describe_keys(self.endpoint.keyring())));
                }
            }
            Output::Job { id, job } => {
                let is_delivered = match &job {
                    Job::Seal { rotation, .. } => {
                        let lead = self.keys.rotations.get(rotation);
                        lead.is_some_and(|lead| lead.send(RotationUpdate::Job(id, job)).is_ok())
                    }
                    _ => self
                        .keys
                        .jobs
                        .as_ref()
                        .is_some_and(|jobs| jobs.try_send((id, job)).is_ok()),
                };
                if !is_delivered {
                    let result = Err("cannot take part".to_owned());
                    self.endpoint
                        .handle_keys(clock::now(), Input::JobDone { id, result });
                }
            }
            Output::Progress { id, progress } => {
                let is_last = progress.is_final();
                if let Some(lead) = self.keys.rotations.get(&id) {
                    // An error means that the rotation is being cancelled.
                    let _ = lead.send(RotationUpdate::Progress(progress));
                }
                if is_last {
                    self.keys.rotations.remove(&id);
                }
            }
            other => unreachable!("the driver cannot carry out {other:?}"),
        }
    }

    fn start_key_probe(&mut self, key: Key, reply: oneshot::Sender<Option<KeyProbeReport>>) {
        if self.keys.probe_reply.is_some() {
            let _ = reply.send(None);
            return;
        }
        self.keys.probe_reply = Some(reply);
        self.endpoint.probe_key(clock::now(), key);
        self.execute_pending_outputs();
    }

    pub(super) fn finish_key_probe(&mut self, report: KeyProbeReport) {
        if let Some(reply) = self.keys.probe_reply.take() {
            // An error means that the operator's client is gone.
            let _ = reply.send(Some(report));
        }
    }

    /// Applies an operator's change to this agent's keyring, or only lists the keys if `change` is `None`.
    fn change_local_keys(&mut self, change: Option<Change>, reply: oneshot::Sender<LocalKeysResult>) {
        let keys = describe_keys(self.endpoint.keyring());
        let Some(change) = change else {
            let _ = reply.send(keys);
            return;
        };
        // Any member without storage has a rotated key in memory only, so a returning host may too.
        if !self.keys.store.can_save() && !matches!(change, Change::Replace(_)) {
            let _ = reply.send(keys.and(Err(NO_STORAGE_ERROR.to_owned())));
            return;
        }
        if let Some(ring) = self.endpoint.keyring()
            && let Err(error) = locked_out::check_change(self.endpoint.node(), ring, &change)
        {
            let _ = reply.send(Err(error.to_string()));
            return;
        }

        self.keys.last_change_id += 1;
        let id = self.keys.last_change_id;
        self.keys.pending_replies.insert(id, reply);
        self.handle_key_input(Input::Change { id, change });
    }
}

/// The error for a local key change on an agent that cannot save it, so that a restart would undo it.
const NO_STORAGE_ERROR: &str = "-here requires a snapshot or a keyring file, and this agent has neither. If it \
    has missed a rotation, pipe the key to 'fyrd keys recover'. To replace a stolen key, configure the new key and \
    restart the agent";

pub(super) fn describe_keys(ring: Option<&Keyring>) -> LocalKeysResult {
    let ring =
        ring.ok_or("Encryption is not enabled on this agent: start it with a key or a keyring file")?;
    let own = |key: &Key| LocalKey {
        fingerprint: key.fingerprint(),
        cipher: key.cipher(),
        is_held_back: ring.is_held(key),
        locks_keyring: ring.held_by_hand().any(|held| held == key),
    };
    Ok(ring.keys().map(own).collect())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::path::PathBuf;
    use std::time::Duration;

    use fyrd_keys::file;

    use super::super::{Driver, Handle, RotationHandle, Sockets};
    use super::*;
    use fyrd_core::endpoint::Config;
    use fyrd_core::node::NodeConfig;
    use fyrd_core::rotation::{self, Doubt};
    use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
    use fyrd_core::serf::{Answer, Command, KeyReport};
    use fyrd_core::swim::profile::Profile;

    const K1: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    const K2: &str = "EBESExQVFhcYGRobHB0eHw==";
    const CHACHA: &str = "chacha20poly1305:ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";

    fn key(text: &str) -> Key {
        text.parse().unwrap()
    }

    fn key_bytes(text: &str) -> KeyBytes {
        KeyBytes(key(text).to_wire())
    }

    fn ring(keys: &[&str]) -> Keyring {
        Keyring::from_keys(keys.iter().map(|text| key(text)).collect()).unwrap()
    }

    async fn start_agent(keyring: Option<Keyring>, file: Option<PathBuf>) -> Handle {
        let (driver, handle) = idle_driver(keyring, file).await;
        tokio::spawn(driver.run());
        handle
    }

    async fn idle_driver(keyring: Option<Keyring>, file: Option<PathBuf>) -> (Driver, Handle) {
        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let profile = Profile::builtin("local").unwrap();
        let node = NodeConfig::new("n1", sockets.local_addr(), profile, 1);
        let mut config = DriverConfig {
            keyring_file: file,
            ..DriverConfig::new(Config::new(node).with_keyring(keyring))
        };
        Driver::new(sockets, &mut config).unwrap()
    }

    async fn key_query(agent: &Handle, op: KeyOp, key: KeyBytes) -> KeyReport {
        let asking = agent.command(Command::Keys { op, key });
        match tokio::time::timeout(Duration::from_secs(20), asking).await {
            Ok(Ok(Answer::Keys(report))) => report,
            other => panic!("unexpected {other:?}"),
        }
    }

    /// Lists the keys. Returns their number, and the primary keys.
    async fn list_keys(agent: &Handle) -> (usize, Vec<String>) {
        let report = key_query(agent, KeyOp::List, KeyBytes::default()).await;
        let primaries = report.primary_keys.into_keys();
        (
            report.keys.len(),
            primaries.map(|key| key.0.to_string()).collect(),
        )
    }

    #[tokio::test]
    async fn a_key_change_is_in_the_keyring_file_before_it_is_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring.json");
        let agent = start_agent(Some(ring(&[K1])), Some(path.clone())).await;
        let steps = [
            (KeyOp::Install, K2, &[K1, K2][..]),
            (KeyOp::Install, CHACHA, &[K1, K2, CHACHA]),
            (KeyOp::Use, CHACHA, &[CHACHA, K1, K2]),
            (KeyOp::Remove, K1, &[CHACHA, K2]),
        ];

        for (op, key, keys) in steps {
            let report = key_query(&agent, op, key_bytes(key)).await;
            assert_eq!((report.responses, report.errors), (1, 0), "{report:?}");
            assert!(file::load(&path).unwrap().keys().eq(ring(keys).keys()), "{op:?}");
        }
        assert_eq!(list_keys(&agent).await, (2, vec![CHACHA.to_owned()]));
    }

    #[tokio::test]
    async fn concurrent_key_changes_are_all_saved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring.json");
        let agent = start_agent(Some(ring(&[K1])), Some(path.clone())).await;

        let reports = tokio::join!(
            key_query(&agent, KeyOp::Install, key_bytes(K2)),
            key_query(&agent, KeyOp::Install, key_bytes(CHACHA)),
            key_query(&agent, KeyOp::Remove, key_bytes(K1)),
        );

        assert_eq!((reports.0.errors, reports.1.errors, reports.2.errors), (0, 0, 1));
        assert_eq!(file::load(&path).unwrap().len(), 3);
        assert_eq!(list_keys(&agent).await.0, 3);
    }

    #[tokio::test]
    async fn a_key_change_that_cannot_be_saved_is_not_applied() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("none/keyring.json");
        let agent = start_agent(Some(ring(&[K1])), Some(path.clone())).await;

        let report = key_query(&agent, KeyOp::Install, key_bytes(K2)).await;
        let message = report.messages.get("n1").unwrap();
        assert!(
            message.starts_with("The keyring could not be saved, so it is unchanged: "),
            "{message}"
        );
        assert_eq!((report.errors, list_keys(&agent).await.0), (1, 1));

        // The change succeeds once the directory exists.
        std::fs::create_dir(dir.path().join("none")).unwrap();
        assert_eq!(key_query(&agent, KeyOp::Install, key_bytes(K2)).await.errors, 0);
        assert_eq!(
            (file::load(&path).unwrap().len(), list_keys(&agent).await.0),
            (2, 2)
        );
    }

    #[tokio::test]
    async fn an_agent_without_encryption_refuses_key_queries() {
        let agent = start_agent(None, None).await;
        for (op, text) in [
            (KeyOp::Install, "No keyring to modify (encryption not enabled)"),
            (KeyOp::Use, "No keyring to modify (encryption not enabled)"),
            (KeyOp::Remove, "No keyring to modify (encryption not enabled)"),
            (KeyOp::List, "Keyring is empty (encryption not enabled)"),
        ] {
            let report = key_query(&agent, op, key_bytes(K1)).await;
            assert_eq!(report.messages.get("n1").map(String::as_str), Some(text));
        }
    }

    #[tokio::test]
    async fn simultaneous_manual_key_changes_each_get_their_own_result() {
        let dir = tempfile::tempdir().unwrap();
        let agent = start_agent(Some(ring(&[K1])), Some(dir.path().join("keyring.json"))).await;

        let (installed, removed) = tokio::join!(
            agent.change_or_list_local_keys(Some(Change::Install(key(K2)))),
            agent.change_or_list_local_keys(Some(Change::RemoveOthers)),
        );

        let installed = installed.unwrap().unwrap();
        let flags = installed
            .iter()
            .map(|own| (own.fingerprint, own.is_held_back, own.locks_keyring));
        assert!(flags.eq([
            (key(K1).fingerprint(), false, false),
            (key(K2).fingerprint(), true, true)
        ]));
        assert!(
            removed
                .unwrap()
                .unwrap_err()
                .contains("still encrypts with the old key")
        );
    }

    #[tokio::test]
    async fn an_agent_without_storage_refuses_a_manual_key_change() {
        let agent = start_agent(Some(ring(&[K1])), None).await;
        let changed = agent
            .change_or_list_local_keys(Some(Change::Install(key(K2))))
            .await;
        assert_eq!(changed.unwrap().unwrap_err(), NO_STORAGE_ERROR);
        assert_eq!(list_keys(&agent).await, (1, vec![K1.to_owned()]));
    }

    async fn start_rotation(agent: &Handle, plan: Plan) -> RotationHandle {
        let id = RotationId(std::num::NonZeroU64::MIN);
        agent
            .start_rotation(id, plan, Duration::from_secs(30))
            .await
            .unwrap()
    }

    /// The next report of a rotation, other than the start of a stage.
    async fn next_report(lead: &mut RotationHandle) -> Progress {
        loop {
            match tokio::time::timeout(Duration::from_secs(20), lead.next()).await {
                Ok(Some(RotationUpdate::Progress(Progress::Began(_)))) => {}
                Ok(Some(RotationUpdate::Progress(progress))) => return progress,
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    /// Starts an ordinary rotation from `K1` to `K2`, and lets it install the new key.
    async fn start_switch(agent: &Handle) -> RotationHandle {
        let mut lead = start_rotation(agent, Plan::ordinary()).await;
        assert_matches!(next_report(&mut lead).await, Progress::Surveyed(_));
        let switch = rotation::Command::Switch {
            new: key(K2),
            old: vec![key(K1)],
            fallback: None,
        };
        lead.command(switch).await;
        lead
    }

    #[tokio::test]
    async fn the_progress_stream_of_a_key_rotation_closes_after_the_final_report() {
        let dir = tempfile::tempdir().unwrap();
        let agent = start_agent(Some(ring(&[K1])), Some(dir.path().join("keyring.json"))).await;
        let mut lead = start_switch(&agent).await;
        assert_eq!(next_report(&mut lead).await, Progress::Switched);

        lead.command(rotation::Command::Cancel).await;
        assert_matches!(next_report(&mut lead).await, Progress::Stopped(_));
        let end = tokio::time::timeout(Duration::from_secs(20), lead.next()).await;
        assert!(end.unwrap().is_none());
    }

    #[tokio::test]
    async fn a_rotation_waits_for_an_agent_that_cannot_persist_the_new_key() {
        let dir = tempfile::tempdir().unwrap();
        let (mut driver, agent) = idle_driver(Some(ring(&[K1])), None).await;
        let snapshot = dir.path().join("missing");
        driver.keys.store =
            KeyStore::open(&mut Some(ring(&[K1])), None, Some(&snapshot), Default::default()).unwrap();
        tokio::spawn(driver.run());

        let mut lead = start_switch(&agent).await;
        let doubts = [("n1".to_owned(), Doubt::Unsaved)].into();
        assert_eq!(next_report(&mut lead).await, Progress::Waiting(doubts));
        assert_eq!(list_keys(&agent).await, (2, vec![K1.to_owned()]));
    }

    #[tokio::test]
    async fn an_agent_without_host_keys_refuses_its_part_in_a_rotation_that_excludes_a_host() {
        let dir = tempfile::tempdir().unwrap();
        let agent = start_agent(Some(ring(&[K1])), Some(dir.path().join("keyring.json"))).await;
        let plan = Plan::Exclusive {
            key: key(K2),
            hosts: Default::default(),
        };

        let mut lead = start_rotation(&agent, plan).await;
        assert_eq!(next_report(&mut lead).await, Progress::Switched);
        lead.command(rotation::Command::Store(vec!["note".to_owned()]))
            .await;
        let doubts = [("n1".to_owned(), Doubt::Refused("cannot take part".to_owned()))].into();
        assert_eq!(next_report(&mut lead).await, Progress::Waiting(doubts));
    }
}
