//! One host: its configuration, its agent, and its observable state.

use fyrd::{Cipher, Key};
use serde_json::json;

use super::actions::Setup;
use super::model::events::Observations;
use super::model::jobs::{self, JOBS};
use super::model::keys::Ring;
use super::model::runs::{self, Run};
use crate::support::agent::STATE_DIRECTORY;
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually};

/// The key of the second cluster, which no rotation of the first one reaches.
pub const SECOND_KEY: usize = 99;

/// The tag of the hosts that may own jobs: all except the Serf host.
pub const JOB_HOST_TAG: &str = "jobs=yes";

pub fn key(number: usize) -> Key {
    let byte = u8::try_from(number + 1).expect("a small number");
    Key::from_bytes(Cipher::Aes256Gcm, &[byte; 32]).expect("a key")
}

/// The configuration for an agent's next start.
pub struct Config {
    pub kind: Kind,
    pub setup: Setup,
    /// The key for `-encrypt`, or the first content of the keyring file.
    pub key: usize,
    /// The addresses for `-retry-join`.
    pub seeds: Vec<String>,
    /// It keeps its snapshot, but gets other seeds, so it needs `-rejoin` after a leave.
    pub has_changed_seeds: bool,
    pub deploy_minutes: u32,
    pub audit_version: u32,
}

pub struct Host {
    pub agent: Agent,
    pub config: Config,
    pub cluster: usize,
    /// Its name in the journal, which differs between the clusters.
    pub label: String,
    pub is_up: bool,
    /// The exit code of its last agent.
    pub exit_code: Option<i32>,
    /// It has neither seeds nor a snapshot with members.
    pub needs_dial: bool,
    /// The length of the log before its latest start.
    log_start: usize,
}

impl Config {
    pub fn new(kind: Kind, setup: Setup, key: usize, seeds: Vec<String>) -> Config {
        Config {
            kind,
            setup,
            key,
            seeds,
            has_changed_seeds: false,
            deploy_minutes: 10,
            audit_version: 0,
        }
    }

    /// Serf keeps a rotated key only in a keyring file.
    pub fn has_keyring_file(&self) -> bool {
        self.setup.has_keyring_files || self.kind == Kind::Serf
    }

    pub fn has_default_snapshot(&self) -> bool {
        !self.setup.has_snapshot_flags && self.kind == Kind::Fyrd
    }

    /// The directory that is, or holds, the snapshot.
    pub fn state_directory(&self) -> &'static str {
        if self.has_default_snapshot() {
            STATE_DIRECTORY
        } else {
            "state"
        }
    }

    pub fn flags(&self) -> Vec<String> {
        let profile = if self.setup.has_keyring_files {
            "lan"
        } else {
            "wan"
        };
        let mut flags = vec![format!("-profile={profile}")];
        flags.push(if self.has_keyring_file() {
            "-keyring-file=ring".to_owned()
        } else {
            format!("-encrypt={}", *key(self.key).to_text())
        });

        flags.push("-config-file=handlers.json".to_owned());
        if !self.has_default_snapshot() {
            flags.push("-snapshot=state".to_owned());
        }
        if !self.has_default_snapshot() || self.has_changed_seeds {
            flags.push("-rejoin".to_owned());
        }
        if self.setup.has_independent_handlers && self.kind == Kind::Fyrd {
            flags.push("-handler-order=independent".to_owned());
        }
        flags.extend((self.kind == Kind::Fyrd).then(|| format!("-tag={JOB_HOST_TAG}")));
        flags.extend(self.seeds.iter().map(|seed| format!("-retry-join={seed}")));
        flags.extend(self.seeds.first().map(|_| "-retry-interval=1s".to_owned()));
        flags
    }

    /// The content of `handlers.json`.
    pub fn handlers(&self) -> String {
        let deploy = match self.kind {
            Kind::Serf => json!("user:deploy=./handler deploy 0"),
            _ => {
                json!({"command": "./handler deploy 0", "on": "user:deploy", "timeout": format!("{}m", self.deploy_minutes)})
            }
        };
        let audit = format!("user:deploy=./handler audit {}", self.audit_version);
        let job = |job| json!({"command": format!("./job {job}"), "on": "user:deploy", "at": JOB_HOST_TAG, "once": "yes"});
        let mut handlers = vec![deploy, json!(audit)];
        if self.kind == Kind::Fyrd {
            handlers.extend(JOBS.map(job));
        }
        json!({"event_handlers": handlers}).to_string()
    }

    /// The content of a keyring file with only the configured key.
    pub fn keyring(&self) -> String {
        json!([*key(self.key).to_text()]).to_string()
    }
}

impl Host {
    /// Starts a new host.
    pub fn new(name: &str, label: String, cluster: usize, config: Config) -> Host {
        let agent = AgentBuilder::new(config.kind, name)
            .with_file("handler", runs::SCRIPT)
            .with_file("job", jobs::SCRIPT)
            .with_file("handlers.json", &config.handlers())
            .with_file("ring", &config.keyring())
            .args(config.flags())
            .start();
        Host {
            agent,
            cluster,
            label,
            is_up: true,
            exit_code: None,
            needs_dial: false,
            log_start: 0,
            config,
        }
    }

    pub fn is_fyrd(&self) -> bool {
        self.config.kind == Kind::Fyrd
    }

    /// Returns the agent, which the caller has to start.
    pub fn prepare_start(&mut self) -> &mut Agent {
        // Serf does not replace the file atomically, so a kill can leave it empty.
        if !self.is_fyrd() && self.agent.read("ring").is_empty() {
            self.agent.write("ring", &self.config.keyring());
        }
        self.log_start = self.agent.log().len();
        self.agent.set_args(self.config.flags());
        self.is_up = true;
        &mut self.agent
    }

    /// Waits until the snapshot is up to date.
    pub fn flush(&self) {
        crate::support::restarts::flush(&self.agent);
    }

    pub fn log_since_start(&self) -> String {
        self.agent.log().split_off(self.log_start)
    }

    /// Whether the running agent has reached a seed other than itself.
    pub fn has_joined_a_seed(&self) -> bool {
        let is_own_seed = self.config.seeds.contains(&self.agent.address());
        self.is_up && !is_own_seed && self.log_since_start().contains("Join completed")
    }

    pub fn runs(&self) -> Vec<Run> {
        runs::parse(&self.agent.read("runs"))
    }

    pub fn observations(&self) -> Observations {
        Observations {
            runs: self.runs(),
            log: self.agent.log(),
        }
    }

    /// The keys of the running agent.
    pub fn ring(&self) -> Ring {
        let fingerprints: Vec<String> = match self.config.kind {
            Kind::Serf => eventually("Serf has written its keyring", TIMEOUT, || {
                let keys: Vec<String> =
                    serde_json::from_str(&self.agent.read("ring")).map_err(|error| error.to_string())?;
                let fingerprint = |text: &String| Key::parse(text).expect("a key").fingerprint().to_string();
                Ok(keys.iter().map(fingerprint).collect())
            }),
            _ => {
                let table = self.agent.cli(&["keys", "list", "-here"]).success();
                table
                    .lines()
                    .filter_map(|row| row.split(' ').next())
                    .map(str::to_owned)
                    .collect()
            }
        };

        let number = |fingerprint: &String| {
            let found =
                (0..=SECOND_KEY).find(|&number| key(number).fingerprint().to_string() == *fingerprint);
            found.unwrap_or_else(|| panic!("{} has the unknown key {fingerprint}", self.label))
        };
        fingerprints.iter().map(number).collect()
    }
}
