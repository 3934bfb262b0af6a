//! Tests of key rotations, with real messages between the hosts.

use std::assert_matches;

use super::super::lead::{ExclusiveOptions, Rotation};
use super::statements::theft_exclusion;
use super::*;
use fyrd_core::rotation::{self, Plan, Progress};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until the rotation pauses or ends, and returns that report.
async fn next_pause(rotation: &mut Rotation) -> Progress {
    loop {
        match rotation.progress(TIMEOUT).await.unwrap().expect("a report") {
            Progress::Began(_) | Progress::Waiting(_) => {}
            progress => return progress,
        }
    }
}

fn saved_keys(host: &Host) -> Vec<Key> {
    let ring = fyrd_keys::file::load(&host.keyring()).unwrap();
    ring.keys().cloned().collect()
}

#[tokio::test]
async fn a_rotation_after_a_theft_replaces_the_key_and_revokes_stolen_and_new_hosts() {
    let (a, b) = start_pair().await;
    let offline = Host::start("offline").await;
    offline.add("a", a.hosts.own(), BEFORE_THEFT).await;
    a.add("offline", offline.hosts.own(), BEFORE_THEFT).await;
    a.add("thief", key(1), BEFORE_THEFT).await;
    a.add("new", key(2), THEFT_DAY).await;
    for host in [&a, &b] {
        tokio::spawn(Arc::clone(&host.hosts).serve_rotations());
    }
    a.join(&b).await;

    let options = ExclusiveOptions {
        recipients: ["b".to_owned()].into(),
        exclusion: theft_exclusion("thief"),
        cipher: None,
    };
    let started = Rotation::start_exclusive(&a.hosts.driver, &a.hosts, options, TIMEOUT).await;
    let mut rotation = started.unwrap();

    assert_eq!(next_pause(&mut rotation).await, Progress::Switched);
    assert_eq!(a.revoked(), [key(1), key(2)]);
    assert_eq!(
        b.revoked(),
        [key(1)],
        "the revocations of new hosts follow in the background"
    );

    let new_key = rotation.new_key().unwrap();
    assert_eq!(new_key.key.cipher(), cluster_key(1).cipher());
    assert!(new_key.hosts.keys().eq(["b", "offline"]));
    let token_for =
        async |name: &str| recovery_token::seal(&a.hosts, new_key, "", vec![name.to_owned()]).await;
    token_for("thief").await.unwrap_err();
    offline
        .install(&token_for("offline").await.unwrap()["offline"])
        .await
        .unwrap();

    let expected = [new_key.key.clone()];
    rotation.command(rotation::Command::Finish).await.unwrap();
    let end = next_pause(&mut rotation).await;
    assert_matches!(end, Progress::Done { members: 2, .. });
    for host in [&a, &b, &offline] {
        assert_eq!(saved_keys(host), expected, "{}", host.hosts.name);
    }
}

#[tokio::test]
async fn a_host_that_cannot_save_its_keyring_refuses_to_lead_a_rotation_after_a_theft() {
    let a = Host::start("a").await;
    std::fs::remove_dir_all(a.keyring().parent().unwrap()).unwrap();

    // The check waits only briefly for a busy disk.
    wait_until("the rotation is refused", async || {
        let options = ExclusiveOptions::default();
        let started = Rotation::start_exclusive(&a.hosts.driver, &a.hosts, options, TIMEOUT).await;
        started.is_err_and(|problem| problem.to_string().contains("full or read-only"))
    })
    .await;
}

#[tokio::test]
async fn a_repeated_switch_command_does_not_change_the_key_for_recovery_tokens() {
    let a = Host::start("a").await;
    a.add("offline", key(1), BEFORE_THEFT).await;
    let mut rotation = Rotation::start(&a.hosts.driver, Some(&a.hosts), Plan::ordinary(), TIMEOUT)
        .await
        .unwrap();

    assert_matches!(next_pause(&mut rotation).await, Progress::Surveyed(_));
    rotation.new_key().unwrap_err();

    for new in [2, 3] {
        let switch = rotation::Command::Switch {
            new: cluster_key(new),
            old: vec![cluster_key(1)],
            fallback: None,
        };
        rotation.command(switch).await.unwrap();
    }

    assert_eq!(next_pause(&mut rotation).await, Progress::Switched);
    assert_eq!(saved_keys(&a), [cluster_key(2), cluster_key(1)]);
    let new_key = rotation.new_key().unwrap();
    assert_eq!(new_key.key, cluster_key(2));
    assert_eq!(new_key.replaced, cluster_key(1).fingerprint().to_string());
    assert_eq!(new_key.hosts, [("offline".to_owned(), key(1))].into());
}
