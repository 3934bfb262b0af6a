//! Which confirmations and revocations a host makes, and how they reach the others.

use super::*;
use fyrd_core::serf::host_keys::Input;

/// Delivers all statements. Returns the size of each message, or `None` if one gets no receipt.
async fn deliver(from: &Host, to: &Host) -> Option<Vec<usize>> {
    let (from, to) = (&from.hosts, &to.hosts);
    let mut sizes = Vec::new();
    let mut delivered = 0;
    while let Input::Send { body, .. } = from
        .deliver(to.name.as_str().into(), to.own(), delivered, true)
        .unwrap()
    {
        sizes.push(body.len());
        let Input::Send { body, .. } = to.receive(from.name.as_str().into(), &body).await? else {
            panic!("the reply is no receipt");
        };
        match from.receive(to.name.as_str().into(), &body).await {
            Some(Input::Delivered { serial, .. }) if serial > delivered => delivered = serial,
            other => panic!("no progress after statement {delivered}: {other:?}"),
        }
    }
    Some(sizes)
}

#[tokio::test]
async fn many_revocations_arrive_in_few_messages_that_fit_into_datagrams() {
    let (a, b) = pair().await;
    for number in 1..=15 {
        a.revoke("a", key(number)).await;
    }
    // A renewal numbers the statements again.
    a.hosts.renew().await.unwrap();
    let sizes = deliver(&a, &b).await.unwrap();
    assert!(
        sizes.len() <= 5 && sizes.iter().all(|size| *size < 800),
        "{sizes:?}"
    );
    assert_eq!(b.revoked().len(), 15);
    deliver(&a, &b).await.unwrap();
    assert_eq!(b.revoked().len(), 15, "a repetition adds nothing");
}

#[tokio::test]
async fn a_revocation_from_an_unknown_host_gets_no_receipt_until_it_is_stored() {
    let mut a = Host::start("a").await;
    let b = Host::start("b").await;
    a.add("b", b.hosts.own(), OLD).await;
    // The receiver never learns the old key, so the renewal must not block what follows it.
    a.hosts.renew().await.unwrap();
    a.revoke("a", key(1)).await;
    assert_eq!(deliver(&a, &b).await, None);
    assert_eq!(b.revoked(), []);

    a.reopen("a");
    b.add("a", a.hosts.own(), OLD).await;
    deliver(&a, &b).await.unwrap();
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn a_renewal_survives_a_restart_and_arrives_before_the_hosts_own_earlier_statements() {
    let (mut a, b) = pair().await;
    a.revoke("a", key(1)).await;
    a.revoke("b", key(2)).await;
    assert_eq!(a.revoked().len(), 2);
    a.hosts.renew().await.unwrap();
    a.reopen("a");
    assert_eq!(deliver(&a, &b).await.unwrap().len(), 2);
    assert_eq!(b.listed("a").await.key, Some(a.hosts.own()));
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn a_leader_sends_its_note_once_even_if_another_host_has_sent_the_same() {
    let (a, b) = pair().await;
    let note = Statement::new(Claim::Revoke(key(1))).unwrap().to_string();
    for leader in ["b", "a", "a"] {
        a.hosts.store_note(leader, &note).await.unwrap();
    }
    assert_eq!(a.stored().serial(), 1);
    deliver(&a, &b).await.unwrap();
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn a_confirmation_goes_only_to_other_hosts_that_may_know_the_old_key() {
    let a = Host::start("a").await;
    let table = [
        ("reinstalled", OLD, false),
        ("old", &*today().to_string(), true),
        ("later", FUTURE, false),
    ];
    for (name, day, _) in table {
        a.add(name, key(1), day).await;
    }
    a.present("reinstalled", key(2)).await;
    a.hosts.trust(&key(2).fingerprint()).await.unwrap();
    for (name, _, is_sent) in table {
        let next = a.hosts.deliver(name.into(), a.hosts.own(), 0, true);
        assert_eq!(matches!(next, Some(Input::Send { .. })), is_sent, "{name}");
    }
}

#[tokio::test]
async fn a_repeated_confirmation_outlasts_the_theft_of_the_host_that_made_the_first() {
    let (a, b) = pair().await;
    for host in [&a, &b] {
        host.add("c", key(1), OLD).await;
        host.present("c", key(2)).await;
    }
    b.hosts.trust(&key(2).fingerprint()).await.unwrap();
    deliver(&b, &a).await.unwrap();
    assert!(a.hosts.recipients(&theft("b")).await.unwrap().is_empty());

    a.hosts.trust(&key(2).fingerprint()).await.unwrap();
    let recipients = a.hosts.recipients(&theft("b")).await.unwrap();
    assert_eq!(recipients, [("c".to_owned(), key(2))].into());
}

#[tokio::test]
async fn a_revoked_host_gets_no_key_until_an_operator_trusts_it_on_any_host() {
    let (a, b) = pair().await;
    b.add("c", key(1), OLD).await;
    a.revoke("a", key(1)).await;
    deliver(&a, &b).await.unwrap();
    assert!(b.hosts.trusted().await.unwrap().keys().eq(["a"]));

    b.hosts.trust(&key(1).fingerprint()).await.unwrap();
    assert!(b.hosts.trusted().await.unwrap().keys().eq(["a", "c"]));
    deliver(&b, &a).await.unwrap();
    assert_eq!(a.revoked(), []);
}

#[tokio::test]
async fn new_hosts_are_revoked_once_and_never_with_a_key_that_they_have_copied() {
    let a = Host::start("a").await;
    for (name, key, day) in [
        ("thief", key(1), OLD),
        ("old", key(2), OLD),
        ("new", key(3), YOUNG),
        ("poses as old", key(2), YOUNG),
        ("poses as the leader", a.hosts.own(), YOUNG),
    ] {
        a.add(name, key, day).await;
    }
    // The notes of the rotation revoke the thief.
    for _ in 0..2 {
        a.hosts.revoke_new_hosts(&theft("thief")).await.unwrap();
        assert_eq!(a.revoked(), [key(3)]);
    }
}

#[tokio::test]
async fn a_clone_keeps_what_its_original_has_learned_but_announces_none_of_its_renewals() {
    let (mut a, b) = pair().await;
    b.hosts.renew().await.unwrap();
    deliver(&b, &a).await.unwrap();
    a.revoke("a", key(1)).await;
    a.hosts.renew().await.unwrap();
    let original = a.hosts.own();

    a.reopen("clone");
    assert_ne!(a.hosts.own(), original);
    assert_eq!(a.listed("b").await.key, Some(b.hosts.own()));
    a.present("b", b.hosts.own()).await;
    b.add("clone", a.hosts.own(), OLD).await;
    assert_eq!(deliver(&a, &b).await.unwrap().len(), 1);
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn trusting_a_fingerprint_accepts_no_other_changed_or_revoked_key() {
    let a = Host::start("a").await;
    a.add("changed", key(1), OLD).await;
    a.present("changed", key(2)).await;
    a.revoke("a", key(3)).await;
    a.hosts.trust(&key(4).fingerprint()).await.unwrap_err();
    assert_eq!(a.listed("changed").await.state, KeyState::Changed);
    assert_eq!(a.revoked(), [key(3)]);
}

#[tokio::test]
async fn a_rotation_gives_a_young_host_no_key_and_voids_its_confirmations() {
    let a = Host::start("a").await;
    a.add("old", key(1), OLD).await;
    a.add("young", key(2), YOUNG).await;
    let confirmation = Statement::parse(&format!("confirms 1 {} {} old", key(3), key(1))).unwrap();
    a.edit(|list| delivery::store(list, "young", key(2), &confirmation, YOUNG))
        .await;
    assert!(
        a.hosts
            .recipients(&theft("thief"))
            .await
            .unwrap()
            .keys()
            .eq(["old"])
    );
    for note in a.hosts.notes_for(&theft("thief")).await.unwrap() {
        a.hosts.store_note("a", &note).await.unwrap();
    }
    assert_eq!(a.listed("old").await.key, Some(key(1)));
}

#[tokio::test]
async fn a_note_of_a_rotation_confirms_no_key() {
    let (a, _b) = pair().await;
    a.add("c", key(1), OLD).await;
    a.hosts
        .store_note("b", &format!("confirms 1 {} {} c", key(2), key(1)))
        .await
        .unwrap();
    assert_eq!(a.listed("c").await.key, Some(key(1)));
}

/// Released versions seal in this form (docs/internals/protocol.md#statements-about-host-keys).
#[tokio::test]
async fn statements_are_bound_to_the_label_and_both_names() {
    let (a, b) = pair().await;
    let [empty, one] = [0, 1].map(u64::to_be_bytes);
    let context = [&b"fyrd statements\0"[..], &empty, &one, b"a", &one, b"b"].concat();
    let text = format!("revokes 1 {}", key(1));
    let sealed = a.hosts.key_pair().seal(&b.hosts.own(), &context, text.as_bytes());
    let body = [format!("{} ", a.hosts.own()).into_bytes(), sealed.unwrap()].concat();
    b.hosts.receive("a".into(), &body).await.unwrap();
    assert_eq!(b.revoked(), [key(1)]);
}

pub(super) fn theft(name: &str) -> Exclusion {
    Exclusion {
        without: [name.to_owned()].into(),
        since: YOUNG.to_owned(),
        ..Exclusion::default()
    }
}

/// The key that this host's last confirmation says it replaces.
fn last_replaced_key(host: &Host) -> HostId {
    match host.stored().entries.pop().unwrap().statement.claim {
        Claim::Confirm { replaces, .. } => replaces,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_confirmation_names_the_key_that_other_hosts_are_likely_to_have() {
    let a = Host::start("a").await;
    a.add("c", key(1), OLD).await;
    // The last row repeats a confirmation.
    for (presented, replaced) in [(2, 1), (3, 2), (3, 1)] {
        a.present("c", key(presented)).await;
        a.hosts.trust(&key(presented).fingerprint()).await.unwrap();
        assert_eq!(last_replaced_key(&a), key(replaced), "{presented}");
    }
}

#[tokio::test]
async fn a_host_confirms_the_new_key_of_its_clone_without_renewing_its_own() {
    let (a, b) = pair().await;
    for host in [&a, &b] {
        host.add("clone", a.hosts.own(), OLD).await;
        host.present("clone", key(1)).await;
    }
    a.hosts.trust(&key(1).fingerprint()).await.unwrap();
    assert!(!a.stored().entries[0].is_renewal());
    deliver(&a, &b).await.unwrap();
    let expected = [("a".to_owned(), a.hosts.own()), ("clone".to_owned(), key(1))];
    assert_eq!(b.hosts.trusted().await.unwrap(), expected.into());
}

/// A list that was copied from another host names this one.
#[tokio::test]
async fn a_host_confirms_no_key_for_its_own_name() {
    let a = Host::start("a").await;
    a.add("a", a.hosts.own(), OLD).await;
    a.present("a", key(1)).await;
    a.hosts.trust(&key(1).fingerprint()).await.unwrap_err();
}

#[tokio::test]
async fn a_clone_of_the_stolen_host_cannot_lead_the_rotation() {
    let a = Host::start("a").await;
    a.add("thief", a.hosts.own(), OLD).await;
    let problem = a.hosts.recipients(&theft("thief")).await.unwrap_err();
    assert!(
        problem.to_string().contains("has the host key of thief"),
        "{problem}"
    );
}

#[tokio::test]
async fn a_renewal_is_announced_even_if_the_list_was_deleted_just_before() {
    let a = Host::start("a").await;
    let old = a.hosts.own();
    std::fs::remove_file(a.path()).unwrap();
    a.hosts.renew().await.unwrap();
    assert_eq!(last_replaced_key(&a), old);
}

#[tokio::test]
async fn a_renewal_by_an_untrusted_key_gets_a_receipt_but_is_not_stored() {
    let a = Host::start("a").await;
    let b = Host::start("b").await;
    a.add("b", b.hosts.own(), OLD).await;
    a.hosts.renew().await.unwrap();
    b.add("a", key(1), OLD).await;
    b.present("a", a.hosts.own()).await;

    let Some(Input::Send { body, .. }) = a.hosts.deliver("b".into(), b.hosts.own(), 0, true) else {
        panic!("nothing is sent");
    };
    let Some(Input::Send { body, .. }) = b.hosts.receive("a".into(), &body).await else {
        panic!("there is no receipt");
    };
    let delivered = a.hosts.receive("b".into(), &body).await;
    assert!(matches!(delivered, Some(Input::Delivered { serial, .. }) if serial == a.stored().serial()));
    assert_eq!(b.stored().entries, []);
}

#[tokio::test]
async fn a_host_that_accepts_no_statements_gets_none_and_is_not_marked_as_up_to_date() {
    let (a, b) = pair().await;
    a.revoke("a", key(1)).await;
    assert!(a.hosts.deliver("b".into(), b.hosts.own(), 0, false).is_none());
}

/// Each note costs a message to every host.
#[tokio::test]
async fn a_rotation_voids_no_confirmation_that_is_void_already_or_falls_with_the_stolen_key() {
    let a = Host::start("a").await;
    a.add("old", key(1), OLD).await;
    a.add("thief", key(2), OLD).await;
    a.add("young", key(3), YOUNG).await;
    a.present("old", key(4)).await;
    a.edit(|list| {
        // The sender of the last confirmation is unknown.
        for by in [2, 3, 9] {
            let confirmation = format!("confirms {by} {} {} old", key(4), key(1));
            delivery::store(
                list,
                "",
                key(by),
                &Statement::parse(&confirmation).unwrap(),
                YOUNG,
            );
        }
    })
    .await;
    let notes = a.hosts.notes_for(&theft("thief")).await.unwrap();
    let claims: Vec<Claim> = notes
        .iter()
        .map(|note| Statement::parse(note).unwrap().claim)
        .collect();
    assert_eq!(claims, [Claim::Revoke(key(2)), Claim::Void(3)]);
}

#[test]
fn a_statement_with_a_missing_field_or_an_unlistable_name_is_invalid() {
    let confirmation = format!("confirms 1 {} {}", key(2), key(1));
    assert!(Statement::parse(&format!("{confirmation} web 1")).is_some());
    assert_eq!(Statement::parse(&format!("{confirmation} web\x1b1")), None);
    assert_eq!(Statement::parse(&confirmation), None);
    assert_eq!(statement::words::<2>("one"), None);
}
