//! Hosts with real files and drivers. No task runs in the background, so each test decides when a list is updated and
//! which messages arrive.

mod file;
mod recovery;
mod rotations;
mod statements;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use fyrd_keys::{Key, Keyring};
use tempfile::TempDir;

use super::list::Answer;
use super::list::tests::{add, key};
use super::*;
use crate::driver::{Driver, DriverConfig, Sockets};
use fyrd_core::node::NodeConfig;
use fyrd_core::serf::{Command, Event, PING_QUERY};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::ext::Request;

/// A day before the theft, the day of the theft, and a day that no clock has reached.
const OLD: &str = "2026-01-02";
const YOUNG: &str = "2026-01-09";
const FUTURE: &str = "2999-01-01";

struct Host {
    hosts: Arc<Hosts>,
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
        let node = NodeConfig::new(name, addr, Profile::builtin("lan").unwrap(), 1);
        let mut config = DriverConfig {
            keyring: Some(Keyring::new(cluster_key(1))),
            keyring_file: Some(keyring.clone()),
            ..DriverConfig::new(node)
        };
        let (driver, handle) = Driver::new(sockets, &mut config).unwrap();
        tokio::spawn(driver.run());
        Host {
            hosts: open(&keyring, name, &handle),
            addr,
            _directory: directory,
        }
    }

    /// Opens the files again, as a start under this name does.
    fn reopen(&mut self, name: &str) {
        self.hosts = open(&self.hosts.keyring, name, &self.hosts.driver);
    }

    fn path(&self) -> PathBuf {
        KnownHosts::path(&self.hosts.keyring)
    }

    fn stored(&self) -> List {
        List::load(&self.path()).unwrap()
    }

    /// Changes the file, and lets the host read it.
    async fn edit(&self, edit: impl FnOnce(&mut List)) {
        let mut list = self.stored();
        edit(&mut list);
        list.save(&self.path()).unwrap();
        self.hosts.read().await.unwrap();
    }

    async fn add(&self, name: &str, key: HostId, day: &str) {
        self.edit(|list| add(list, name, key, day)).await;
    }

    /// Records that a known host has answered with another key.
    async fn present(&self, name: &str, key: HostId) {
        self.edit(|list| list.seen_mut(name, today()).answer = Answer::Other(key))
            .await;
    }

    /// Stores a revocation from a rotation that this leader leads.
    async fn revoke(&self, leader: &str, key: HostId) {
        let note = Statement::new(Claim::Revoke(key)).unwrap().to_string();
        self.hosts.store_note(leader, &note).await.unwrap();
    }

    /// The keys that the file revokes, once for each revocation.
    fn revoked(&self) -> Vec<HostId> {
        let list = self.stored();
        let revoked = Trust::of(&list, Basis::All).revoked.into_iter();
        revoked
            .flat_map(|(key, entries)| vec![key; entries.len()])
            .collect()
    }

    async fn listed(&self, name: &str) -> ListedHost {
        let hosts = self.hosts.list(None).await.unwrap().hosts;
        hosts.into_iter().find(|host| host.name == name).expect(name)
    }
}

/// The hosts "a" and "b", which know each other's keys but have not joined.
async fn pair() -> (Host, Host) {
    let a = Host::start("a").await;
    let b = Host::start("b").await;
    a.add("b", b.hosts.own(), OLD).await;
    b.add("a", a.hosts.own(), OLD).await;
    (a, b)
}

fn open(keyring: &Path, name: &str, driver: &Handle) -> Arc<Hosts> {
    let identity = Identity {
        name,
        label: "",
        has_foreign_snapshot: false,
    };
    Hosts::open(keyring, identity, driver).unwrap()
}

fn cluster_key(number: u8) -> Key {
    Key::from_wire(&[number; 16]).unwrap()
}

/// Polls until a condition holds.
async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn only_a_request_for_the_report_is_hidden_from_handlers() {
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
        let answer = answer(&query, &a.hosts.driver, None, None, Duration::ZERO);
        assert_eq!(answer.is_some(), is_answered, "{query:?}");
    }
}
