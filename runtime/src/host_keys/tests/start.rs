//! Tests of the time between a node's start and the first update of `known-hosts`.

use super::*;
use crate::instance::Instance;

/// Starts a whole node whose updates of the list never finish, as on a very slow disk. Returns true if it runs the
/// host key exchange nevertheless.
async fn exchanges_keys_at_start(keyring: &Path) -> bool {
    let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let mut config = driver_config("a", sockets.local_addr(), keyring);
    let instance = Instance::create(sockets, &mut config, 0, |_, _| unreachable!("no seeds")).unwrap();
    let hosts = instance.hosts.clone().unwrap();

    let _slow_disk = hosts.file.lock().await;
    instance.start().await;

    let has_exchange = hosts.driver.read(|node| node.host_keys().is_some());
    has_exchange.await.unwrap()
}

#[tokio::test]
async fn the_exchange_starts_without_waiting_for_the_disk() {
    let directory = tempfile::tempdir().unwrap();

    assert!(exchanges_keys_at_start(&directory.path().join("keyring")).await);
}

#[tokio::test]
async fn the_exchange_does_not_start_with_an_unreadable_list() {
    let directory = tempfile::tempdir().unwrap();
    let keyring = directory.path().join("keyring");
    std::fs::create_dir(HostKeyFiles::beside(&keyring).known_hosts).unwrap();

    assert!(!exchanges_keys_at_start(&keyring).await);
}
