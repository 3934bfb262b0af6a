//! The settings of an agent before its start.

use std::path::PathBuf;

use fyrd_keys::Key;

use super::settings::Settings;
use super::{Agent, Error, thread};

/// The settings of an agent, from [`Agent::builder`].
#[derive(Clone, Debug)]
#[must_use = "the agent does not run until `start` is called"]
pub struct Builder(Settings);

impl Builder {
    pub(super) fn new(name: String) -> Builder {
        Builder(Settings {
            name,
            bind: "0.0.0.0".to_owned(),
            profile: "lan".to_owned(),
            ..Settings::default()
        })
    }

    /// Listens on this address: `IP`, `IP:PORT` or `[IPv6]:PORT`. The default is port 7946 on all interfaces. Port 0
    /// chooses a free port.
    pub fn bind(mut self, address: impl ToString) -> Builder {
        self.0.bind = address.to_string();
        self
    }

    /// Advertises this address to other members. The default is the bind address or, if that is a wildcard, a private
    /// address of this host. If the address has no port, the bound port is advertised.
    pub fn advertise(mut self, address: impl ToString) -> Builder {
        self.0.advertise = Some(address.to_string());
        self
    }

    /// Keeps a working address when the host's network changes, as `fyrd agent` does. The agent then moves to another
    /// address of the host, or uses a gateway as a relay while it is behind NAT, and [`Agent::address`] follows. If the
    /// host has no address yet, the agent waits for one, provided that it has members to join. While no member reaches
    /// it, it counts as isolated and owns no job.
    ///
    /// An address from [`bind`](Builder::bind) or [`advertise`](Builder::advertise) is never replaced by another one
    /// of the host.
    pub fn follow_network(mut self) -> Builder {
        self.0.follow_network = true;
        self
    }

    /// Encrypts all messages with this key. All members need the same key. If the keys change while the agent
    /// runs, the [`snapshot`](Builder::snapshot) stores them, and they apply at each later start with this same key.
    /// Without a snapshot or a [`keyring_file`](Builder::keyring_file), the agent refuses new keys, which a restart would
    /// lose, unless the program [stores them itself](Builder::stores_keys_itself).
    pub fn key(mut self, key: Key) -> Builder {
        self.0.key = Some(key);
        self
    }

    /// Encrypts all messages with the keys in this file, and saves changes of the keys there. The file has one key
    /// per line, or a JSON list, as for `fyrd agent -keyring-file`. The agent encrypts with the first key.
    pub fn keyring_file(mut self, path: impl Into<PathBuf>) -> Builder {
        self.0.keyring_file = Some(path.into());
        self
    }

    /// Accepts new keys without a snapshot or a keyring file. The program must then pass the cluster's current
    /// [`key`](Builder::key) at each start, for example from a secret store, or the agent is locked out.
    pub fn stores_keys_itself(mut self) -> Builder {
        self.0.stores_keys_itself = true;
        self
    }

    /// Sets the cluster's label, a string that keeps the cluster apart from other clusters. All members need the same
    /// label.
    pub fn label(mut self, label: impl Into<String>) -> Builder {
        self.0.label = label.into();
        self
    }

    /// Uses this timing profile: `lan` (the default), `wan` for members that are far apart, `local` for members on one
    /// host, or the path of your own file, which must end in `.toml`.
    pub fn profile(mut self, profile: impl Into<String>) -> Builder {
        self.0.profile = profile.into();
        self
    }

    /// Adds a tag that all members can see, such as the member's role or the port of its service.
    pub fn tag(mut self, key: impl Into<String>, value: impl ToString) -> Builder {
        self.0.tags.insert(key.into(), value.to_string());
        self
    }

    /// Joins the cluster through these members: `HOST` or `HOST:PORT`. The default port is that of
    /// [`bind`](Builder::bind). One member is enough. The list may contain this host, so all hosts can have the same
    /// list.
    pub fn join<S: ToString>(mut self, members: impl IntoIterator<Item = S>) -> Builder {
        let members = members.into_iter().map(|member| member.to_string());
        self.0.join.extend(members);
        self
    }

    /// Stores the agent's state in this directory: the members, and the events that the agent has received. After a
    /// restart, even one with [`Agent::leave`], the agent then rejoins the cluster by itself, and gets the events that it
    /// has missed. To leave for good, delete the directory afterwards.
    ///
    /// An event is recorded when it is queued for [`Agent::events`], so a crash loses the events that the program has not
    /// read yet.
    pub fn snapshot(mut self, path: impl Into<PathBuf>) -> Builder {
        self.0.snapshot = Some(path.into());
        self
    }

    /// Starts the agent.
    ///
    /// If there are members to join, this method waits until one of them has answered or all have failed, but at most
    /// 10 s. After the first answer, the remaining members get one more second. If none answers, the agent starts
    /// anyway and retries every 5 s, so the members of a cluster can start in any order. If the future is dropped, the
    /// agent stops.
    ///
    /// # Errors
    /// If a setting is invalid, a file cannot be read, or the port is in use, or if every member that answers
    /// rejects the agent, because its name is taken ([`Error::NameTaken`]) or its keys differ
    /// ([`Error::Encryption`]).
    pub async fn start(self) -> Result<Agent, Error> {
        thread::start(self.0.with_absolute_paths()?).await
    }
}
