//! Checks the hosts that have missed a key change, and brings them back (docs/key-recovery.md#a-host-is-locked-out).

use super::actions::Signal;
use super::cluster::{Cluster, KEY_TIMEOUT};
use super::findings::{Finding, Violation};
use super::host::key;
use super::model::keys::Ring;
use crate::support::CommandOutput;
use crate::support::keys::recover;

impl Cluster {
    /// Checks that each lockout is permitted, and then gives the hosts the newest key.
    pub fn readmit(&mut self) {
        let rings = self.rings();
        let newest = self.keys.newest(&rings);
        let mut locked_out = rings.clone();
        locked_out.retain(|(_, ring)| self.keys.is_locked_out(ring, &rings));
        if locked_out.is_empty() {
            return;
        }

        self.journal.note(format_args!(
            "hosts with their keys: {rings:?}; locked out: {locked_out:?}"
        ));
        let cause = missed_switch(newest);
        self.require(|cluster| {
            let judge = |(host, ring): &(usize, Ring)| {
                let model = &cluster.keys;
                let seen = &cluster.hosts[*host];
                if model.must_recover(*host) {
                    let detail = format!("it has not fetched key {newest}");
                    return vec![
                        (seen.ring()[0] != newest)
                            .then(|| Finding::pending(Violation::NoReturn, *host, detail)),
                    ];
                }
                let cause = ring.contains(&newest).then_some(cause.as_str());
                vec![
                    model.check_lockout(*host),
                    model.check_lockout_log(*host, &seen.log_since_start(), cause),
                ]
            };
            locked_out.iter().flat_map(judge).flatten().collect()
        });

        // Both sides send events during the lockout, and each is owed those of the other.
        let up_to_date = rings.iter().find(|(_, ring)| ring[0] == newest);
        for (host, _) in locked_out.iter().chain(up_to_date) {
            self.send(*host);
        }

        // Not only those that are locked out: a host with just the new key cannot read one that still uses the old key.
        for (host, _) in rings.iter().filter(|(_, ring)| ring[0] != newest) {
            if self.hosts[*host].ring()[0] != newest {
                self.give_key(*host, newest, &rings);
                self.observe_keys(*host);
            }
        }
    }

    fn give_key(&mut self, host: usize, number: usize, rings: &[(usize, Ring)]) {
        if !self.hosts[host].is_fyrd() {
            self.stop(&[host], Signal::Term);
            self.configure_key(host, number);
            self.start(host);
        } else if self.hosts[host].ring().contains(&number) {
            self.use_installed_key(host, number, rings);
        } else if let Some(issuer) = self.token_issuer(host, number, rings) {
            let name = self.hosts[host].agent.name().to_owned();
            let token = self.cli(issuer, &["keys", "token", &name]).success();
            self.recover(host, "token", &token).success();
        } else {
            self.recover_with_key(host, number, rings);
        }

        self.require(|cluster| {
            let ring = cluster.hosts[host].ring();
            let detail = format!("it has the keys {ring:?}");
            Vec::from_iter((ring[0] != number).then(|| Finding::pending(Violation::CureFails, host, detail)))
        });
    }

    /// `keys use` must work without `-force` if the host knows that it has missed the change, and most hosts have not.
    fn use_installed_key(&mut self, host: usize, number: usize, rings: &[(usize, Ring)]) {
        let fingerprint = key(number).fingerprint().to_string();
        let knows_cause = self.hosts[host]
            .log_since_start()
            .contains(&missed_switch(number));
        let behind = rings.iter().filter(|(_, ring)| ring[0] != number).count();
        let may_refuse = !knows_cause || 2 * behind >= rings.len();

        let is_refused = self.cli(host, &["keys", "use", KEY_TIMEOUT, &fingerprint]).code != Some(0);
        if is_refused && may_refuse {
            self.cli(host, &["keys", "use", "-force", &fingerprint]);
        }
    }

    /// Only every other host gets a recovery token, so that the rest test a plain key with a keyring file.
    fn token_issuer(&self, host: usize, number: usize, rings: &[(usize, Ring)]) -> Option<usize> {
        let knows_host_keys = |host| self.setup.has_keyring_files && !self.keys.is_exempt(host);
        if host % 2 == 1 || !knows_host_keys(host) {
            return None;
        }
        rings
            .iter()
            .find(|(issuer, ring)| *ring == [number] && knows_host_keys(*issuer))
            .map(|&(issuer, _)| issuer)
    }

    /// A host that has no seeds and has lost its snapshot knows no member, and advises a join first.
    fn recover_with_key(&mut self, host: usize, number: usize, rings: &[(usize, Ring)]) {
        let text = key(number).to_text();
        let mut output = self.recover(host, "current.key", &text);
        if output.stdout.contains("this agent knows no member or seed") {
            let (member, _) = rings
                .iter()
                .find(|(_, ring)| ring[0] == number)
                .expect("a host that uses the key");
            let address = self.hosts[*member].agent.address();
            self.cli(host, &["join", &address]);
            output = self.recover(host, "current.key", &text);
        }
        output.success();
    }

    /// Runs `keys recover` with a key or a recovery token, which the journal shows as `file`.
    fn recover(&mut self, host: usize, file: &str, input: &str) -> CommandOutput {
        let host = &self.hosts[host];
        self.journal
            .command(&host.label, format_args!("fyrd keys recover <{file}"));
        recover(&host.agent, input)
    }
}

/// The cause that a locked-out host logs if it has this key, but does not use it.
fn missed_switch(number: usize) -> String {
    format!("different key, {}", key(number).fingerprint())
}
