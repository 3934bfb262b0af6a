//! Tests of `known-hosts` under membership changes and manual edits.

use std::assert_matches;

use super::*;
use crate::logged::LogCounter;
use fyrd_core::serf::host_keys::Peer;
use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
use fyrd_core::serf::{JoinTarget, MemberEventKind};

impl Host {
    pub(super) async fn join(&self, other: &Host) {
        let targets = vec![JoinTarget {
            name: None,
            addr: other.addr,
        }];
        let join = Command::Join {
            targets,
            ignore_old: true,
        };
        self.hosts.driver.command(join).await.unwrap();
    }

    /// The host key exchange's record of a member. `None` means that the member will be asked for its key.
    async fn peer(&self, name: &str) -> Option<Peer> {
        let name = name.to_owned();
        self.hosts
            .driver
            .read(move |node| node.host_keys()?.peer(&name))
            .await
            .unwrap()
    }

    /// Joins a host, and waits until it has answered with its key.
    async fn join_and_learn_key(&self, other: &Host) {
        self.join(other).await;
        other.hosts.refresh().await.unwrap();
        self.hosts.refresh().await.unwrap();

        let deadline = Instant::now() + Duration::from_secs(60);
        while self.peer(&other.hosts.name).await.and_then(|peer| peer.key) != Some(other.hosts.own()) {
            assert!(Instant::now() < deadline, "no answer");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.hosts.refresh().await.unwrap();
    }

    fn replace_text(&self, old: &str, new: &str) {
        let text = std::fs::read_to_string(self.path()).unwrap();
        assert!(text.contains(old), "{text}");
        std::fs::write(self.path(), text.replace(old, new)).unwrap();
    }
}

#[tokio::test]
async fn a_renamed_host_keeps_a_key_that_was_never_used_under_its_old_name() {
    let mut a = Host::start("a").await;
    let provisioned = HostKey::replace(&a.hosts.files.own).unwrap().id();
    a.reopen("renamed");
    assert_eq!(a.hosts.own(), provisioned);
}

#[tokio::test]
async fn an_invalid_line_does_not_hide_a_changed_host_key() {
    let line = format!("{BEFORE_THEFT} {} b", key(1));
    let check = async |edited: String, state: KeyState| {
        let a = Host::start("a").await;
        a.add("b", key(1), BEFORE_THEFT).await;
        a.replace_text(&line, &edited);

        a.join_and_learn_key(&Host::start("b").await).await;
        assert_eq!(a.listing_of("b").await.state, state, "{edited}");
        assert!(a.hosts.trusted().await.unwrap().is_empty(), "{edited}");
    };

    tokio::join!(
        check(format!("x{line}"), KeyState::Unknown),
        check(format!("{line}\nx{line}"), KeyState::Changed),
    );
}

#[tokio::test]
async fn a_name_with_a_trailing_space_cannot_overwrite_another_hosts_record() {
    let mut a = Host::start("a").await;
    a.add("b", key(1), BEFORE_THEFT).await;

    a.join_and_learn_key(&Host::start("b ").await).await;
    a.reopen("a");
    assert_eq!(a.listing_of("b").await.state, KeyState::Trusted);
}

#[tokio::test]
async fn confirmed_keys_survive_a_mistyped_host_line_but_not_a_deleted_one() {
    let line = format!("{BEFORE_THEFT} {} b\n", key(1));
    for (edited, expected) in [(String::new(), key(1)), (format!("x{line}"), key(3))] {
        let a = Host::start("a").await;
        a.add("b", key(1), BEFORE_THEFT).await;
        let renewal = Statement::parse(&format!("confirms 1 {} {} b", key(2), key(1))).unwrap();
        a.edit(|list| delivery::store(list, "b", key(1), &renewal, BEFORE_THEFT))
            .await;
        a.present_key("b", key(3)).await;
        a.hosts.trust(&key(3).fingerprint()).await.unwrap();

        a.replace_text(&line, &edited);
        a.add("b", key(1), BEFORE_THEFT).await;
        assert_eq!(a.listing_of("b").await.key, Some(expected), "{edited}");
    }
}

#[tokio::test]
async fn only_offline_members_without_a_host_key_expire_after_a_day() {
    let a = Host::start("a").await;
    a.join(&Host::start("live").await).await;
    let long_ago = "2020-01-01".parse().unwrap();

    a.edit(|list| {
        for name in ["live", "gone", "downgraded"] {
            list.seen_mut(name, long_ago).presented = PresentedKey::NoKey;
        }
        add(list, "offline", key(1), BEFORE_THEFT);
        add(list, "downgraded", key(2), BEFORE_THEFT);
        list.seen_mut("offline", long_ago).delivered = 7;
    })
    .await;

    assert_eq!(a.peer("live").await, Some(Peer::new(None, 0)));
    assert_eq!(a.peer("gone").await, None);
    assert_eq!(a.peer("downgraded").await, Some(Peer::new(None, 0)));
    assert_eq!(a.peer("offline").await, Some(Peer::new(Some(key(1)), 7)));
    assert_eq!(a.listing_of("offline").await.last_seen, "2020-01-01");
}

#[tokio::test]
async fn a_new_member_raises_an_alert_for_a_revoked_key_but_not_a_pending_one() {
    let a = Host::start("a").await;
    let b = Host::start("b").await;
    a.join(&b).await;
    a.hosts.refresh().await.unwrap();
    assert_eq!(a.hosts.problems(), 0);

    a.join_and_learn_key(&b).await;
    a.add("b before a rename", b.hosts.own(), BEFORE_THEFT).await;
    assert!(a.hosts.list(None).await.unwrap().problems.is_empty());
    a.revoke("a", b.hosts.own()).await;
    assert_eq!(a.hosts.problems(), 1);
}

#[tokio::test]
async fn a_copied_list_cannot_mark_the_local_host_as_keyless() {
    let a = Host::start("a").await;
    a.edit(|list| list.seen_mut("a", today()).presented = PresentedKey::NoKey)
        .await;
    assert_eq!(a.listing_of("a").await.state, KeyState::Trusted);
}

/// A host that has left gets no recovery token unless the operator asks for one.
#[tokio::test]
async fn a_leave_is_recorded_even_if_the_member_is_no_longer_listed() {
    let (a, b) = start_pair().await;
    let members = b.hosts.driver.read(|node| node.members()).await.unwrap();

    a.hosts.handle_member_event(MemberEventKind::Leave, &members);
    assert!(a.listing_of("b").await.has_left);
}

#[tokio::test]
async fn a_list_that_cannot_be_read_raises_an_alert_and_is_not_overwritten() {
    let a = Host::start("a").await;
    let latin_1 = b"# Z\xfcrich\n";
    std::fs::write(a.path(), latin_1).unwrap();

    a.hosts.list(None).await.unwrap_err();
    assert_eq!(a.hosts.problems(), 1);
    assert_eq!(std::fs::read(a.path()).unwrap(), latin_1);
}

#[tokio::test]
async fn an_update_keeps_the_operators_comments() {
    let a = Host::start("a").await;
    a.replace_text("\nself ", "\n# rack 7\nself ");
    a.revoke("a", key(1)).await;
    assert!(std::fs::read_to_string(a.path()).unwrap().contains("# rack 7"));
}

/// Other hosts are sent only the statements above the last serial number that they have acknowledged.
#[tokio::test]
async fn serial_numbers_continue_after_the_owner_record_is_deleted() {
    let a = Host::start("a").await;
    a.revoke("a", key(1)).await;
    a.replace_text("\nself ", "\n# self ");
    a.revoke("a", key(2)).await;
    assert_eq!(a.stored_list().serial(), 2);
}

#[tokio::test]
async fn only_a_leave_marks_a_host_as_left_and_is_saved_once_the_disk_recovers() {
    let (a, b) = start_pair().await;
    let members = b.hosts.driver.read(|node| node.members()).await.unwrap();
    a.hosts.handle_member_event(MemberEventKind::Failed, &members);
    assert!(!a.listing_of("b").await.has_left);
    let wakeup = tokio::time::timeout(Duration::ZERO, a.hosts.changed.notified());
    wakeup.await.expect("the background task is woken");

    let directory = a.hosts.files.known_hosts.parent().unwrap();
    let text = std::fs::read(a.path()).unwrap();
    std::fs::remove_dir_all(directory).unwrap();
    a.hosts.handle_member_event(MemberEventKind::Leave, &members);
    assert_eq!(a.hosts.list(None).await.unwrap().problems.len(), 1);

    std::fs::create_dir(directory).unwrap();
    std::fs::write(a.path(), text).unwrap();
    assert!(a.listing_of("b").await.has_left);
    assert_eq!(a.hosts.problems(), 0);

    a.replace_text("\nleft ", "\nseen ");
    assert!(
        !a.listing_of("b").await.has_left,
        "the leave is not recorded again"
    );
}

#[tokio::test]
async fn a_revocation_that_the_operator_removes_from_the_file_stays_removed() {
    let (a, _b) = start_pair().await;
    a.revoke("b", key(1)).await;
    a.edit(|list| list.entries.clear()).await;
    assert_eq!(a.revoked(), []);
}

#[tokio::test]
async fn an_invalid_line_is_logged_once_and_reported_until_it_is_corrected() {
    let a = Host::start("a").await;
    let lines = LogCounter::with("needs attention");
    a.hosts.refresh().await.unwrap();
    a.replace_text("\nself ", "\njunk\nself ");

    for _ in 0..2 {
        let problems = a.hosts.list(None).await.unwrap().problems;
        assert_matches!(&problems[..], [text] if text.contains("invalid line 2 "),
            "{problems:?}"
        );
    }
    assert_eq!((lines.count(), a.hosts.problems()), (1, 1));

    a.replace_text("\njunk", "");
    assert!(a.hosts.list(None).await.unwrap().problems.is_empty());
    assert_eq!(a.hosts.problems(), 0);
}

#[tokio::test]
async fn a_changed_host_key_is_logged_once_and_a_first_key_is_not() {
    let lines = LogCounter::with("has changed");
    let b = Host::start("b").await;
    let a = Host::start("a").await;
    a.join_and_learn_key(&b).await;
    assert_eq!(a.stored_list().seen["b"].presented, PresentedKey::First);
    assert_eq!(lines.count(), 0);

    let b = Host::start("b").await;
    let a = Host::start("a").await;
    a.add("b", key(1), BEFORE_THEFT).await;
    a.join_and_learn_key(&b).await;
    a.hosts.refresh().await.unwrap();
    assert_eq!(
        a.stored_list().seen["b"].presented,
        PresentedKey::Other(b.hosts.own())
    );
    assert_eq!(lines.count(), 1);
}

#[tokio::test]
async fn the_background_tasks_learn_keys_deliver_a_revocation_and_record_its_receipt() {
    let (a, b) = start_pair().await;
    a.revoke("a", key(1)).await;
    for host in [&a, &b] {
        tokio::spawn(Arc::clone(&host.hosts).run_key_exchange());
    }

    a.join(&b).await;

    let has_receipt = async || {
        a.stored_list()
            .seen
            .get("b")
            .is_some_and(|seen| seen.delivered == 1)
    };
    wait_until("the receipt is stored", has_receipt).await;
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn a_slow_disk_loses_no_primary_key_change_or_offline_host() {
    let (a, b) = start_pair().await;
    a.add("offline", key(1), BEFORE_THEFT).await;
    a.join(&b).await;
    let fingerprints = [1, 2, 3].map(|number| cluster_key(number).fingerprint().to_string());

    // The task restores this record in its first pass, after it has subscribed to key changes.
    a.replace_text("\nprimary ", "\n# ");
    tokio::spawn(Arc::clone(&a.hosts).run_key_exchange());
    wait_until("the task runs", async || {
        a.stored_list().primaries == fingerprints[..1]
    })
    .await;

    let slow_disk = a.hosts.file.lock().await;
    for number in [2, 3] {
        for op in [KeyOp::Install, KeyOp::Use] {
            let key = KeyBytes(cluster_key(number).to_wire());
            a.hosts.driver.command(Command::Keys { op, key }).await.unwrap();
        }
    }
    drop(slow_disk);
    wait_until("all keys are recorded", async || {
        a.stored_list().primaries == fingerprints
    })
    .await;

    let add_later = |list: &mut HostList, _: &str| {
        add(list, "later", key(2), BEFORE_THEFT);
        Ok(())
    };
    a.hosts.change(add_later).await.unwrap();
    let (list, _) = a.hosts.refresh().await.unwrap();
    let absent: Vec<(&str, &str)> = list.absent.iter().map(|(name, key)| (&**name, &**key)).collect();
    assert_eq!(absent, [("offline", &*fingerprints[0])]);
}

#[tokio::test]
async fn the_contact_record_of_a_live_host_expires_while_its_line_is_invalid() {
    let (a, b) = start_pair().await;
    a.join(&b).await;
    a.hosts.refresh().await.unwrap();

    a.replace_text(&format!("\n{BEFORE_THEFT} "), "\nmistyped ");
    a.edit(|list| list.seen_mut("b", today()).day = "2020-01-01".parse().unwrap())
        .await;

    assert!(!a.stored_list().seen.contains_key("b"));
}
