//! What `known-hosts` keeps when members come and go, and when an operator edits it.

use super::*;
use crate::logged::Lines;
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

    /// What the exchange of host keys knows about a member. It asks those that it does not know.
    async fn peer(&self, name: &str) -> Option<Peer> {
        let name = name.to_owned();
        self.hosts
            .driver
            .read(move |node| node.host_keys()?.peer(&name))
            .await
            .unwrap()
    }

    /// Joins a host, and waits until it has answered with its key.
    async fn meet(&self, other: &Host) {
        self.join(other).await;
        other.hosts.read().await.unwrap();
        self.hosts.read().await.unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while self.peer(&other.hosts.name).await.and_then(|peer| peer.key) != Some(other.hosts.own()) {
            assert!(Instant::now() < deadline, "no answer");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.hosts.read().await.unwrap();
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
    let provisioned = HostKey::replace(&a.hosts.keyring).unwrap().id();
    a.reopen("renamed");
    assert_eq!(a.hosts.own(), provisioned);
}

#[tokio::test]
async fn an_invalid_line_does_not_hide_that_a_host_answers_with_another_key() {
    let line = format!("{OLD} {} b", key(1));
    let check = async |edited: String, state: KeyState| {
        let a = Host::start("a").await;
        a.add("b", key(1), OLD).await;
        a.replace_text(&line, &edited);
        a.meet(&Host::start("b").await).await;
        assert_eq!(a.listed("b").await.state, state, "{edited}");
        assert!(a.hosts.trusted().await.unwrap().is_empty(), "{edited}");
    };
    tokio::join!(
        check(format!("x{line}"), KeyState::Unknown),
        check(format!("{line}\nx{line}"), KeyState::Changed),
    );
}

#[tokio::test]
async fn a_name_that_differs_only_by_a_space_does_not_change_the_record_of_another_host() {
    let mut a = Host::start("a").await;
    a.add("b", key(1), OLD).await;
    a.meet(&Host::start("b ").await).await;
    a.reopen("a");
    assert_eq!(a.listed("b").await.state, KeyState::Trusted);
}

#[tokio::test]
async fn the_later_keys_of_a_host_are_forgotten_if_its_line_is_removed_but_not_if_it_is_mistyped() {
    let line = format!("{OLD} {} b\n", key(1));
    for (edited, expected) in [(String::new(), key(1)), (format!("x{line}"), key(3))] {
        let a = Host::start("a").await;
        a.add("b", key(1), OLD).await;
        let renewal = Statement::parse(&format!("confirms 1 {} {} b", key(2), key(1))).unwrap();
        a.edit(|list| delivery::store(list, "b", key(1), &renewal, OLD))
            .await;
        a.present("b", key(3)).await;
        a.hosts.trust(&key(3).fingerprint()).await.unwrap();

        a.replace_text(&line, &edited);
        a.add("b", key(1), OLD).await;
        assert_eq!(a.listed("b").await.key, Some(expected), "{edited}");
    }
}

#[tokio::test]
async fn a_member_without_a_key_is_forgotten_a_day_after_it_has_gone_and_one_with_a_key_is_not() {
    let a = Host::start("a").await;
    a.join(&Host::start("live").await).await;
    let long_ago = "2020-01-01".parse().unwrap();
    a.edit(|list| {
        for name in ["live", "gone", "downgraded"] {
            list.seen_mut(name, long_ago).answer = Answer::NoKey;
        }
        add(list, "offline", key(1), OLD);
        add(list, "downgraded", key(2), OLD);
        list.seen_mut("offline", long_ago).delivered = 7;
    })
    .await;
    assert_eq!(a.peer("live").await, Some(Peer::new(None, 0)));
    assert_eq!(a.peer("gone").await, None);
    assert_eq!(a.peer("downgraded").await, Some(Peer::new(None, 0)));
    assert_eq!(a.peer("offline").await, Some(Peer::new(Some(key(1)), 7)));
    assert_eq!(a.listed("offline").await.last_seen, "2020-01-01");
}

#[tokio::test]
async fn a_new_member_raises_an_alert_if_its_key_is_revoked_but_not_before_it_has_answered() {
    let a = Host::start("a").await;
    let b = Host::start("b").await;
    a.join(&b).await;
    a.hosts.read().await.unwrap();
    assert_eq!(a.hosts.problems(), 0);

    a.meet(&b).await;
    a.add("b before a rename", b.hosts.own(), OLD).await;
    assert!(a.hosts.list(None).await.unwrap().problems.is_empty());
    a.revoke("a", b.hosts.own()).await;
    assert_eq!(a.hosts.problems(), 1);
}

#[tokio::test]
async fn a_list_that_was_copied_from_another_host_does_not_say_that_this_one_has_no_key() {
    let a = Host::start("a").await;
    a.edit(|list| list.seen_mut("a", today()).answer = Answer::NoKey)
        .await;
    assert_eq!(a.listed("a").await.state, KeyState::Trusted);
}

/// A host that has left gets no recovery token unless the operator asks for one.
#[tokio::test]
async fn a_leave_is_recorded_even_if_the_member_is_no_longer_listed() {
    let (a, b) = pair().await;
    let members = b.hosts.driver.read(|node| node.members()).await.unwrap();
    a.hosts.note_members(MemberEventKind::Leave, &members);
    assert!(a.listed("b").await.has_left);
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

/// Other hosts get only the statements above the last number that they have stored.
#[tokio::test]
async fn statement_numbers_go_on_if_the_record_of_this_host_is_removed() {
    let a = Host::start("a").await;
    a.revoke("a", key(1)).await;
    a.replace_text("\nself ", "\n# self ");
    a.revoke("a", key(2)).await;
    assert_eq!(a.stored().serial(), 2);
}

#[tokio::test]
async fn a_leave_is_recorded_once_the_disk_works_again_and_a_failure_is_no_leave() {
    let (a, b) = pair().await;
    let members = b.hosts.driver.read(|node| node.members()).await.unwrap();
    a.hosts.note_members(MemberEventKind::Failed, &members);
    assert!(!a.listed("b").await.has_left);
    let wakeup = tokio::time::timeout(Duration::ZERO, a.hosts.changed.notified());
    wakeup.await.expect("the background task is woken");

    let directory = a.hosts.keyring.parent().unwrap();
    let text = std::fs::read(a.path()).unwrap();
    std::fs::remove_dir_all(directory).unwrap();
    a.hosts.note_members(MemberEventKind::Leave, &members);
    assert_eq!(a.hosts.list(None).await.unwrap().problems.len(), 1);
    std::fs::create_dir(directory).unwrap();
    std::fs::write(a.path(), text).unwrap();
    assert!(a.listed("b").await.has_left);
    assert_eq!(a.hosts.problems(), 0);

    a.replace_text("\nleft ", "\nseen ");
    assert!(!a.listed("b").await.has_left, "the leave is not recorded again");
}

#[tokio::test]
async fn a_revocation_that_the_operator_removes_from_the_file_stays_removed() {
    let (a, _b) = pair().await;
    a.revoke("b", key(1)).await;
    a.edit(|list| list.entries.clear()).await;
    assert_eq!(a.revoked(), []);
}

#[tokio::test]
async fn an_invalid_line_is_logged_once_and_reported_until_it_is_corrected() {
    let a = Host::start("a").await;
    let lines = Lines::with("needs attention");
    a.hosts.read().await.unwrap();
    a.replace_text("\nself ", "\njunk\nself ");
    for _ in 0..2 {
        let problems = a.hosts.list(None).await.unwrap().problems;
        assert!(
            matches!(&problems[..], [text] if text.contains("invalid line 2 ")),
            "{problems:?}"
        );
    }
    assert_eq!((lines.count(), a.hosts.problems()), (1, 1));
    a.replace_text("\njunk", "");
    assert!(a.hosts.list(None).await.unwrap().problems.is_empty());
    assert_eq!(a.hosts.problems(), 0);
}

#[tokio::test]
async fn only_a_changed_host_key_causes_a_warning_and_only_one() {
    let lines = Lines::with("has changed");
    let b = Host::start("b").await;
    let a = Host::start("a").await;
    a.meet(&b).await;
    assert_eq!(a.stored().seen["b"].answer, Answer::First);
    assert_eq!(lines.count(), 0);

    let b = Host::start("b").await;
    let a = Host::start("a").await;
    a.add("b", key(1), OLD).await;
    a.meet(&b).await;
    a.hosts.read().await.unwrap();
    assert_eq!(a.stored().seen["b"].answer, Answer::Other(b.hosts.own()));
    assert_eq!(lines.count(), 1);
}

#[tokio::test]
async fn the_background_tasks_learn_keys_deliver_a_revocation_and_record_its_receipt() {
    let (a, b) = pair().await;
    a.revoke("a", key(1)).await;
    for host in [&a, &b] {
        tokio::spawn(Arc::clone(&host.hosts).learn());
    }
    a.join(&b).await;
    let has_receipt = async || a.stored().seen.get("b").is_some_and(|seen| seen.delivered == 1);
    until("the receipt is stored", has_receipt).await;
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn each_primary_key_is_recorded_with_the_hosts_that_were_offline_even_if_the_disk_is_slow() {
    let (a, b) = pair().await;
    a.add("offline", key(1), OLD).await;
    a.join(&b).await;
    let fingerprints = [1, 2, 3].map(|number| cluster_key(number).fingerprint().to_string());
    // The task restores this record in its first pass, after it has subscribed to key changes.
    a.replace_text("\nprimary ", "\n# ");
    tokio::spawn(Arc::clone(&a.hosts).learn());
    until("the task runs", async || {
        a.stored().primaries == fingerprints[..1]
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
    until("all keys are recorded", async || {
        a.stored().primaries == fingerprints
    })
    .await;

    let add_later = |list: &mut List, _: &str| {
        add(list, "later", key(2), OLD);
        Ok(())
    };
    a.hosts.change(add_later).await.unwrap();
    let (list, _) = a.hosts.read().await.unwrap();
    let absent: Vec<(&str, &str)> = list.absent.iter().map(|(name, key)| (&**name, &**key)).collect();
    assert_eq!(absent, [("offline", &*fingerprints[0])]);
}

#[tokio::test]
async fn the_contact_record_of_a_live_host_expires_while_its_line_is_invalid() {
    let (a, b) = pair().await;
    a.join(&b).await;
    a.hosts.read().await.unwrap();
    a.replace_text(&format!("\n{OLD} "), "\nmistyped ");
    a.edit(|list| list.seen_mut("b", today()).day = "2020-01-01".parse().unwrap())
        .await;
    assert!(!a.stored().seen.contains_key("b"));
}
