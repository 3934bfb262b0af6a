//! A host's keyring on disk, its host key, and the operator who rotates keys from it.
//!
//! A key that is sealed for a host is modelled by a symmetric key that only the two hosts use, because HPKE draws its
//! own random numbers. All hosts trust each other, including a stolen one.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::time::Duration;

use fyrd_keys::{Cipher, Key, Keyring};
use rand::RngExt;

use super::Host;
use crate::event::{Power, QueuedEvent};
use crate::net::Net;
use crate::{Disk, HostId, World};
use fyrd_core::rotation::{Cause, Change, Command, Input, Job, Output, Plan, Progress, RotationId};
use fyrd_core::serf::KeyReport;
use fyrd_core::serf::keyring::{KeyBytes, Storage};
use fyrd_core::time::Time;

/// How long each stage of a rotation waits for missing members, as with `fyrd keys rotate`.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How long a change of a stored keyring waits for a disk that hangs, as in the agent.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// A host's settings for storing keys, and its history of key changes.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Keys {
    /// True if the host only answers key queries, as Serf does. Takes effect at the next start.
    pub is_as_serf: bool,
    /// True if the host has a configured key and stores its keyring in the snapshot. It makes a change even if it cannot
    /// save it, whereas a host with a keyring file refuses the change.
    pub is_stored: bool,
    /// True if a crash has lost a change of the stored keyring, until the operator configures the current keys.
    pub is_outdated: bool,
    /// The time that the host needs to save its keyring on a fast disk.
    pub save_time: Duration,
    /// The rotations that the host has led.
    pub led: Vec<RotationRun>,
    /// The manual key changes (`fyrd keys -here`), each with its result once it has completed.
    pub by_hand: Vec<(Change, Option<Result<(), String>>)>,
    /// The notes that rotation leaders have asked this host to store.
    pub notes: BTreeSet<String>,
    /// The keyring that is being saved, and when that ends.
    saving: Option<(Keyring, Time)>,
    /// The outdated keyring on disk, while a change is unsaved.
    on_disk: Option<Keyring>,
}

/// A rotation that a host leads or has led. Its operator continues it at each pause.
#[derive(Debug)]
#[non_exhaustive]
pub struct RotationRun {
    /// The kind of the rotation.
    pub plan: Plan,
    /// The new key, or the one to withdraw.
    pub key: Key,
    /// What the rotation has reported, with the times.
    pub progress: Vec<(Time, Progress)>,
    /// The operator cancels an ordinary rotation whose survey has fewer members.
    pub least_members: usize,
    /// The notes that are still to be stored.
    pub notes: Vec<String>,
    /// How long each stage waits for missing members.
    pub timeout: Duration,
    id: RotationId,
    has_ended: bool,
}

impl RotationRun {
    /// True until the rotation has ended, or its leader has crashed.
    pub fn is_running(&self) -> bool {
        !self.has_ended
    }

    /// True if the rotation has reported its success.
    pub fn is_done(&self) -> bool {
        matches!(self.progress.last(), Some((_, Progress::Done { .. })))
    }

    /// Why the rotation has stopped, if it has.
    pub fn cause(&self) -> Option<&Cause> {
        match self.progress.last() {
            Some((_, Progress::Stopped(stop))) => Some(&stop.cause),
            _ => None,
        }
    }

    /// Returns the operator's decision after the survey: cancel, or replace all other keys. The old key is the fallback
    /// if it is the only one and all members have it.
    fn decide_after_survey(&self, survey: &KeyReport) -> Command {
        if survey.nodes < self.least_members {
            return Command::Cancel;
        }
        let listed = survey
            .keys
            .iter()
            .filter_map(|(text, count)| Some((Key::parse(&text.0).ok()?, *count)));
        let old: Vec<(Key, usize)> = listed.filter(|(key, _)| *key != self.key).collect();
        Command::Switch {
            new: self.key.clone(),
            fallback: match old.as_slice() {
                [(only, holders)] if *holders == survey.nodes => Some(only.clone()),
                _ => None,
            },
            old: old.into_iter().map(|(key, _)| key).collect(),
        }
    }
}

impl World {
    /// Makes a host lead a rotation. `change` adjusts the operator's options.
    pub fn rotate(&mut self, id: HostId, plan: Plan, key: Key, change: impl FnOnce(&mut RotationRun)) {
        let rotation = RotationId(NonZeroU64::MIN.saturating_add(self.net.rng.random()));
        let host = &mut self.hosts[id.0];
        host.keys.led.push(RotationRun {
            plan: plan.clone(),
            key,
            progress: Vec::new(),
            least_members: 0,
            notes: Vec::new(),
            timeout: TIMEOUT,
            id: rotation,
            has_ended: false,
        });
        let run = host.keys.led.last_mut().expect("it was just added");
        change(run);
        let timeout = run.timeout;

        #[cfg(feature = "campaign")]
        let plan = super::fault::apply_to_plan(host, plan);
        let start = Input::Start {
            id: rotation,
            plan,
            timeout,
        };
        host.handle_key_input(&self.net, start);
        host.drain_outputs(&mut self.net);
    }

    /// Cancels the rotations that a host leads, as Ctrl-C does.
    pub fn cancel_rotations(&mut self, id: HostId) {
        let host = &mut self.hosts[id.0];
        let running = host.keys.led.iter().filter(|run| run.is_running());
        for id in running.map(|run| run.id).collect::<Vec<_>>() {
            let command = Command::Cancel;
            host.handle_key_input(&self.net, Input::Command { id, command });
        }
        host.drain_outputs(&mut self.net);
    }

    /// Changes the keys of one host, as `fyrd keys -here` does.
    pub fn change_by_hand(&mut self, id: HostId, change: Change) {
        let host = &mut self.hosts[id.0];
        let id = host.keys.by_hand.len() as u64;
        host.keys.by_hand.push((change.clone(), None));
        host.handle_key_input(&self.net, Input::Change { id, change });
        host.drain_outputs(&mut self.net);
    }
}

impl Host {
    pub(super) fn apply_key_output(&mut self, net: &mut Net, output: Output) {
        match output {
            Output::Save { ring, .. } => {
                let delay = match self.store.disk() {
                    Disk::Slow(takes) => takes,
                    Disk::Hangs if self.keys.is_stored => STORE_TIMEOUT,
                    _ => Duration::ZERO,
                };
                let end = net.now + self.keys.save_time + delay;
                self.keys.saving = Some((*ring, end));
                net.event_queue.set(end, QueuedEvent::KeyringSaved(self.id));
            }
            Output::CheckStorage => self.report_storage(net),
            Output::Changed { id, result } => self.keys.by_hand[id as usize].1 = Some(result),
            Output::Job { id, job } => {
                let result = self.do_job(net, job).map(|bytes| KeyBytes(bytes.into()));
                self.handle_key_input(net, Input::JobDone { id, result });
            }
            Output::Progress { id, progress } => {
                let run = self
                    .keys
                    .led
                    .iter_mut()
                    .find(|run| run.id == id)
                    .expect("a rotation of this host");
                let command = match &progress {
                    Progress::Surveyed(survey) => Some(run.decide_after_survey(survey)),
                    Progress::Switched if run.notes.is_empty() => Some(Command::Finish),
                    Progress::Switched => Some(Command::Store(std::mem::take(&mut run.notes))),
                    _ => None,
                };
                run.has_ended = progress.is_final();
                run.progress.push((net.now, progress));
                if let Some(command) = command {
                    self.handle_key_input(net, Input::Command { id, command });
                }
            }
            other => panic!("the simulator cannot carry out {other:?}"),
        }
    }

    /// Ends the saving of the keyring if it is due. A frozen host learns of it when it continues.
    pub(crate) fn finish_saving(&mut self, net: &mut Net) {
        let is_waiting = self.power != Power::Up || self.store.disk() == Disk::Hangs && !self.keys.is_stored;
        if is_waiting || self.keys.saving.take_if(|(_, end)| *end <= net.now).is_none() {
            return;
        }

        let before = self.keyring().cloned();
        let result = if self.can_save() {
            self.keys.on_disk = None;
            Input::Saved(Ok(()))
        } else if self.keys.is_stored {
            self.keys.on_disk = self.keys.on_disk.take().or(before.clone());
            Input::Unsaved
        } else {
            Input::Saved(Err("no space left on device".to_owned()))
        };

        self.report_storage(net);
        self.handle_key_input(net, result);
        self.drain_outputs(net);
        #[cfg(feature = "campaign")]
        super::fault::apply_to_keyring(self, before);
    }

    /// Retries a pending save of the keyring after the disk's behaviour has changed.
    pub(super) fn retry_saving(&mut self, net: &mut Net) {
        if self.can_save() {
            self.keys.on_disk = None;
        }
        if self.keys.saving.is_some() {
            net.event_queue.set(net.now, QueuedEvent::KeyringSaved(self.id));
        }
    }

    fn report_storage(&mut self, net: &Net) {
        let storage = if self.can_save() {
            Storage::Durable
        } else {
            Storage::Failing
        };
        self.handle_key_input(net, Input::Storage(storage));
    }

    fn can_save(&self) -> bool {
        matches!(self.store.disk(), Disk::Swift | Disk::Slow(_))
    }

    /// Drops unsaved key state at a crash. The disk keeps either the last saved keyring or the one that was being
    /// saved.
    pub(super) fn lose_key_state(&mut self, net: &mut Net) {
        if let Some(ring) = self.keys.on_disk.take() {
            self.keyring_file = Some(ring);
            self.keys.is_outdated = true;
        }
        if let Some((ring, _)) = self.keys.saving.take()
            && self.can_save()
            && net.rng.random()
        {
            self.keyring_file = Some(ring);
        }
        for run in &mut self.keys.led {
            run.has_ended = true;
        }
    }

    fn handle_key_input(&mut self, net: &Net, input: Input) {
        self.call(net, |endpoint, now| endpoint.handle_keys(now, input));
    }

    fn do_job(&mut self, net: &mut Net, job: Job) -> Result<Vec<u8>, String> {
        match job {
            Job::Seal {
                member, context, key, ..
            } => {
                let mut sealed = key.to_text().as_bytes().to_vec();
                pair_key(net, self.name(), &member)?.seal_datagram(&net.rng.random(), &context, &mut sealed);
                Ok(sealed)
            }
            Job::Open {
                leader,
                context,
                mut sealed,
            } => {
                let opened = pair_key(net, &leader, self.name())?.open_datagram(&context, &mut sealed, None);
                Ok(opened.map_err(|error| error.to_string())?.0.to_vec())
            }
            Job::Store { note, .. } => {
                self.keys.notes.insert(note);
                Ok(Vec::new())
            }
            other => panic!("the simulator cannot do {other:?}"),
        }
    }
}

fn pair_key(net: &Net, from: &str, to: &str) -> Result<Keyring, String> {
    let number = |name| Some((net.host_named(name)?.0 as u64).to_be_bytes());
    let (from, to) = number(from).zip(number(to)).ok_or("the host is not known")?;
    let key = Key::from_bytes(Cipher::Aes128Gcm, &[from, to].concat());
    Ok(Keyring::new(key.expect("16 bytes are a key")))
}
