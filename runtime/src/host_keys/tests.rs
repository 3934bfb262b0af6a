//! Tests of host keys, with real files and drivers. No sync task runs by default, so each test decides when a list is
//! updated and which messages arrive.

mod file;
mod recovery;
mod rotations;
mod start;
mod statements;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fyrd_keys::{Key, Keyring};
use tempfile::TempDir;

use super::list::PresentedKey;
use super::list::tests::{add, key};
use super::*;
use crate::driver::{Driver, DriverConfig, Sockets};
use fyrd_core::endpoint::Config;
use fyrd_core::node::NodeConfig;
use fyrd_core::serf::{Command, Event, PING_QUERY};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::ext::Request;

/// A day before the theft, the day of the theft, and a day far in the future.
const BEFORE_THEFT: &str = "2026-01-02";
const THEFT_DAY: &str = "2026-01-09";
const FUTURE: &str = "2999-01-01";

struct Host {
    hosts: Arc<HostKeys>,
    addr: SocketAddr,
    _directory: TempDir,
}

impl Host {
    /// Starts a host with cluster key 1.
    async fn start(name: &str) -> Host {
        let directory = tempfile::tempdir().unwrap();
        let keyring = directory.path().join("keyring");
        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let addr = sockets.local_addr();
        let mut config = driver_config(name, addr, &keyring);

        let (driver, handle) = Driver::new(sockets, &mut config).unwrap();
        tokio::spawn(driver.run());
        Host {
            hosts: open(&keyring, name, &handle),
            addr,
            _directory: directory,
        }
    }

    /// Reopens the files, as a restart under this name would.
    fn reopen(&mut self, name: &str) {
        self.hosts = open_files(&self.hosts.files, name, &self.hosts.driver);
    }

    fn keyring(&self) -> PathBuf {
        self.path().with_extension("")
    }

    fn path(&self) -> PathBuf {
        self.hosts.files.known_hosts.clone()
    }

    fn stored_list(&self) -> HostList {
        HostList::load(&self.path()).unwrap()
    }

    /// Changes the file, and lets the host read it.
    async fn edit(&self, edit: impl FnOnce(&mut HostList)) {
        let mut list = self.stored_list();
        edit(&mut list);
        list.save(&self.path()).unwrap();
        self.hosts.refresh().await.unwrap();
    }

    async fn add(&self, name: &str, key: HostId, day: &str) {
        self.edit(|list| add(list, name, key, day)).await;
    }

    /// Records that a known host has presented a different key.
    async fn present_key(&self, name: &str, key: HostId) {
        self.edit(|list| list.seen_mut(name, today()).presented = PresentedKey::Other(key))
            .await;
    }

    /// Stores a revocation as if it came from a rotation led by `leader`.
    async fn revoke(&self, leader: &str, key: HostId) {
        let note = Statement::new(Claim::Revoke(key)).unwrap().to_string();
        self.hosts.store_rotation_statement(leader, &note).await.unwrap();
    }

    /// The keys that the file revokes, once for each revocation.
    fn revoked(&self) -> Vec<HostId> {
        let list = self.stored_list();
        let revoked = Trust::of(&list, TrustPolicy::All).revoked.into_iter();
        revoked
            .flat_map(|(key, entries)| vec![key; entries.len()])
            .collect()
    }

    async fn listing_of(&self, name: &str) -> ListedHost {
        let hosts = self.hosts.list(None).await.unwrap().hosts;
        hosts.into_iter().find(|host| host.name == name).expect(name)
    }
}

/// The hosts "a" and "b", which know each other's keys but have not joined.
async fn start_pair() -> (Host, Host) {
    let a = Host::start("a").await;
    let b = Host::start("b").await;
    a.add("b", b.hosts.own(), BEFORE_THEFT).await;
    b.add("a", a.hosts.own(), BEFORE_THEFT).await;
    (a, b)
}

fn driver_config(name: &str, addr: SocketAddr, keyring: &Path) -> DriverConfig {
    let node = NodeConfig::new(name, addr, Profile::builtin("lan").unwrap(), 1);
    DriverConfig {
        keyring_file: Some(keyring.to_owned()),
        ..DriverConfig::new(Config::new(node).with_keyring(Keyring::new(cluster_key(1))))
    }
}

fn open(keyring: &Path, name: &str, driver: &Handle) -> Arc<HostKeys> {
    open_files(&HostKeyFiles::beside(keyring), name, driver)
}

fn open_files(files: &HostKeyFiles, name: &str, driver: &Handle) -> Arc<HostKeys> {
    let identity = Identity {
        name,
        label: "",
        has_foreign_snapshot: false,
        former_names: &[],
    };
    HostKeys::open(files, identity, driver).unwrap()
}

fn cluster_key(number: u8) -> Key {
    Key::from_wire(&[number; 16]).unwrap()
}

/// Polls until a condition holds.
async fn wait_until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn only_status_report_queries_are_hidden_from_handlers() {
    let a = Host::start("a").await;
    for (name, request, is_answered) in [
        (PING_QUERY, Request::Report, true),
        (PING_QUERY, Request::Challenge, false),
        ("deploy", Request::Report, false),
    ] {
        let query = Event::Query {
            ltime: 1,
            id: 1,
            name: name.to_owned(),
            payload: request.encode(),
            source: "b".to_owned(),
        };

        let answer = answer_status_query(&query, &a.hosts.driver, None, None, Duration::ZERO);
        assert_eq!(answer.is_some(), is_answered, "{query:?}");
    }
}
