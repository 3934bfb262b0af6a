//! An operator turns encryption on in the world of a seed, one host at a time and under load
//! (docs/encryption.md#encrypt-an-existing-cluster).

use std::time::Duration;

use rand::seq::SliceRandom;

use super::plan::KEYS;
use super::{Outcome, Role, Run};
use crate::HostId;
use crate::check::Finding;
use fyrd_core::envelope::EncryptionStep;
use fyrd_core::serf::Command;

/// Takes the world of a seed from plaintext through these steps, and then rotates its key. The hosts run as the
/// package does: they have a snapshot, leave when they stop, and rejoin. Serf cannot take part, and there are no faults.
pub fn encrypt(seed: u64, steps: &[EncryptionStep]) -> Outcome {
    let mut run = Run::with_plan(seed, |plan| {
        plan.keys = None;
        plan.remembers = true;
        plan.has_host_keys = false;
        let serfs = plan.hosts.iter_mut().filter(|host| host.role == Role::Serf);
        for host in serfs {
            host.role = Role::Server;
        }
    });
    run.form_cluster();

    run.plan.keys = Some(seed as usize % KEYS.len());
    run.world.config.key = Run::keys(run.plan.keys).map(|[first, _]| first);
    let begun = run.world.now();
    for &step in steps {
        run.roll_out_step(step);
    }
    run.send_load();

    let mut failures = run.world.failures(&run.hosts, &run.hosts);
    failures.retain(|at| *at > begun);
    run.findings.extend(failures.iter().min().map(|&at| Finding {
        at,
        promise: "no member fails while encryption is turned on",
        what: format!("{} failures were reported", failures.len()),
    }));

    run.finish_rotation();
    run.outcome()
}

impl Run {
    fn roll_out_step(&mut self, step: EncryptionStep) {
        let mut hosts = self.hosts.clone();
        hosts.shuffle(&mut self.rng);
        for host in hosts {
            if self.world.host(host).keyring().is_none() {
                self.restart_with_key(host, step);
            } else {
                self.world.set_encryption_step(host, step);
            }
            self.send_from_random_host();
            self.run_random_time(100..4000);
        }

        // The operator waits until the member list shows the step on all hosts.
        self.run_until_stable(self.timeouts().recover);
        if step == EncryptionStep::Encrypts {
            self.require_encryption();
            // The exchange of host keys must start automatically at the last step.
            for host in self.hosts.clone() {
                self.world.install_host_key(host);
            }
        }
    }

    fn restart_with_key(&mut self, host: HostId, step: EncryptionStep) {
        let leave = self.world.command(host, Command::Leave);
        while !self.world.host(host).answers.contains_key(&leave) {
            self.watch.run_for(&mut self.world, Duration::from_millis(100));
        }
        self.world.crash(host);
        self.send_from_random_host();
        self.run_random_time(100..1000);
        self.world.set_key(host, self.world.config.key.clone());
        self.world.set_encryption_step(host, step);
        self.world.host_mut(host).config.rejoin_after_leave = true;
        self.start(host);
    }
}
