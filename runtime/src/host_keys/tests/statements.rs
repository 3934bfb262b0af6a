//! Tests of how hosts create and deliver confirmations and revocations of host keys.

use std::assert_matches;

use super::*;
use fyrd_core::serf::host_keys::Input;

/// Delivers all statements. Returns the size of each message, or `None` if one gets no receipt.
async fn deliver(from: &Host, to: &Host) -> Option<Vec<usize>> {
    let from = &from.hosts;
    let to = &to.hosts;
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
async fn revocations_are_batched_into_datagram_sized_messages() {
    let (a, b) = start_pair().await;
    for number in 1..=15 {
        a.revoke("a", key(number)).await;
    }

    // A key renewal renumbers the statements.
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
async fn a_revocation_is_acknowledged_only_once_its_sender_is_known() {
    let mut a = Host::start("a").await;
    let b = Host::start("b").await;
    a.add("b", b.hosts.own(), BEFORE_THEFT).await;
    // The receiver never learns the old key, so the renewal must not block what follows it.
    a.hosts.renew().await.unwrap();
    a.revoke("a", key(1)).await;
    assert_eq!(deliver(&a, &b).await, None);
    assert_eq!(b.revoked(), []);

    a.reopen("a");
    b.add("a", a.hosts.own(), BEFORE_THEFT).await;
    deliver(&a, &b).await.unwrap();
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn a_key_renewal_survives_a_restart_and_is_delivered_first() {
    let (mut a, b) = start_pair().await;
    a.revoke("a", key(1)).await;
    a.revoke("b", key(2)).await;
    assert_eq!(a.revoked().len(), 2);

    a.hosts.renew().await.unwrap();
    a.reopen("a");

    assert_eq!(deliver(&a, &b).await.unwrap().len(), 2);
    assert_eq!(b.listing_of("a").await.key, Some(a.hosts.own()));
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn a_rotation_leader_queues_a_repeated_revocation_only_once() {
    let (a, b) = start_pair().await;
    let note = Statement::new(Claim::Revoke(key(1))).unwrap().to_string();

    for leader in ["b", "a", "a"] {
        a.hosts.store_rotation_statement(leader, &note).await.unwrap();
    }

    assert_eq!(a.stored_list().serial(), 1);
    deliver(&a, &b).await.unwrap();
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn a_confirmation_goes_only_to_other_hosts_that_may_know_the_old_key() {
    let a = Host::start("a").await;
    let table = [
        ("reinstalled", BEFORE_THEFT, false),
        ("old", &*today().to_string(), true),
        ("later", FUTURE, false),
    ];
    for (name, day, _) in table {
        a.add(name, key(1), day).await;
    }

    a.present_key("reinstalled", key(2)).await;
    a.hosts.trust(&key(2).fingerprint()).await.unwrap();

    for (name, _, is_sent) in table {
        let next = a.hosts.deliver(name.into(), a.hosts.own(), 0, true);
        assert_eq!(matches!(next, Some(Input::Send { .. })), is_sent, "{name}");
    }
}

#[tokio::test]
async fn a_reconfirmed_key_stays_trusted_if_the_first_confirmer_is_stolen() {
    let (a, b) = start_pair().await;
    for host in [&a, &b] {
        host.add("c", key(1), BEFORE_THEFT).await;
        host.present_key("c", key(2)).await;
    }

    b.hosts.trust(&key(2).fingerprint()).await.unwrap();
    deliver(&b, &a).await.unwrap();
    assert!(
        a.hosts
            .recipients(&theft_exclusion("b"))
            .await
            .unwrap()
            .is_empty()
    );

    a.hosts.trust(&key(2).fingerprint()).await.unwrap();
    let recipients = a.hosts.recipients(&theft_exclusion("b")).await.unwrap();
    assert_eq!(recipients, [("c".to_owned(), key(2))].into());
}

#[tokio::test]
async fn a_revoked_host_gets_no_key_until_an_operator_trusts_it_on_any_host() {
    let (a, b) = start_pair().await;
    b.add("c", key(1), BEFORE_THEFT).await;
    a.revoke("a", key(1)).await;
    deliver(&a, &b).await.unwrap();
    assert!(b.hosts.trusted().await.unwrap().keys().eq(["a"]));

    b.hosts.trust(&key(1).fingerprint()).await.unwrap();
    assert!(b.hosts.trusted().await.unwrap().keys().eq(["a", "c"]));
    deliver(&b, &a).await.unwrap();
    assert_eq!(a.revoked(), []);
}

#[tokio::test]
async fn revoking_new_hosts_is_idempotent_and_spares_keys_that_they_copied() {
    let a = Host::start("a").await;
    for (name, key, day) in [
        ("thief", key(1), BEFORE_THEFT),
        ("old", key(2), BEFORE_THEFT),
        ("new", key(3), THEFT_DAY),
        ("poses as old", key(2), THEFT_DAY),
        ("poses as the leader", a.hosts.own(), THEFT_DAY),
    ] {
        a.add(name, key, day).await;
    }

    // The stolen host is not revoked here, but by the rotation's own statements.
    for _ in 0..2 {
        a.hosts.revoke_new_hosts(&theft_exclusion("thief")).await.unwrap();
        assert_eq!(a.revoked(), [key(3)]);
    }
}

#[tokio::test]
async fn a_cloned_host_keeps_known_keys_but_drops_the_originals_renewals() {
    let (mut a, b) = start_pair().await;
    b.hosts.renew().await.unwrap();
    deliver(&b, &a).await.unwrap();
    a.revoke("a", key(1)).await;
    a.hosts.renew().await.unwrap();
    let original = a.hosts.own();

    a.reopen("clone");
    assert_ne!(a.hosts.own(), original);
    assert_eq!(a.listing_of("b").await.key, Some(b.hosts.own()));
    a.present_key("b", b.hosts.own()).await;
    b.add("clone", a.hosts.own(), BEFORE_THEFT).await;
    assert_eq!(deliver(&a, &b).await.unwrap().len(), 1);
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn trusting_a_fingerprint_accepts_no_other_changed_or_revoked_key() {
    let a = Host::start("a").await;
    a.add("changed", key(1), BEFORE_THEFT).await;
    a.present_key("changed", key(2)).await;
    a.revoke("a", key(3)).await;

    a.hosts.trust(&key(4).fingerprint()).await.unwrap_err();
    assert_eq!(a.listing_of("changed").await.state, KeyState::Changed);
    assert_eq!(a.revoked(), [key(3)]);
}

#[tokio::test]
async fn a_host_added_since_the_theft_gets_no_key_and_its_confirmations_are_voided() {
    let a = Host::start("a").await;
    a.add("old", key(1), BEFORE_THEFT).await;
    a.add("young", key(2), THEFT_DAY).await;
    let confirmation = Statement::parse(&format!("confirms 1 {} {} old", key(3), key(1))).unwrap();
    a.edit(|list| delivery::store(list, "young", key(2), &confirmation, THEFT_DAY))
        .await;

    assert!(
        a.hosts
            .recipients(&theft_exclusion("thief"))
            .await
            .unwrap()
            .keys()
            .eq(["old"])
    );

    for note in a
        .hosts
        .rotation_statements(&theft_exclusion("thief"))
        .await
        .unwrap()
    {
        a.hosts.store_rotation_statement("a", &note).await.unwrap();
    }
    assert_eq!(a.listing_of("old").await.key, Some(key(1)));
}

#[tokio::test]
async fn a_rotation_leader_cannot_inject_a_key_confirmation() {
    let (a, _b) = start_pair().await;
    a.add("c", key(1), BEFORE_THEFT).await;

    a.hosts
        .store_rotation_statement("b", &format!("confirms 1 {} {} c", key(2), key(1)))
        .await
        .unwrap();
    assert_eq!(a.listing_of("c").await.key, Some(key(1)));
}

/// Members of all versions seal in this form (docs/internals/protocol.md#statements-about-host-keys).
#[tokio::test]
async fn the_hpke_context_contains_the_label_and_both_host_names() {
    let (a, b) = start_pair().await;
    let [empty, one] = [0, 1].map(u64::to_be_bytes);
    let context = [&b"fyrd statements\0"[..], &empty, &one, b"a", &one, b"b"].concat();
    let text = format!("revokes 1 {}", key(1));
    let sealed = a.hosts.key_pair().seal(&b.hosts.own(), &context, text.as_bytes());
    let body = [format!("{} ", a.hosts.own()).into_bytes(), sealed.unwrap()].concat();

    b.hosts.receive("a".into(), &body).await.unwrap();
    assert_eq!(b.revoked(), [key(1)]);
}

pub(super) fn theft_exclusion(name: &str) -> Exclusion {
    Exclusion {
        without: [name.to_owned()].into(),
        since: THEFT_DAY.to_owned(),
        ..Exclusion::default()
    }
}

/// The `replaces` field of the host's last confirmation.
fn last_replaced_key(host: &Host) -> HostId {
    match host.stored_list().entries.pop().unwrap().statement.claim {
        Claim::Confirm { replaces, .. } => replaces,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_confirmation_names_the_key_that_other_hosts_are_likely_to_have() {
    let a = Host::start("a").await;
    a.add("c", key(1), BEFORE_THEFT).await;
    // The last row repeats a confirmation.
    for (presented, replaced) in [(2, 1), (3, 2), (3, 1)] {
        a.present_key("c", key(presented)).await;
        a.hosts.trust(&key(presented).fingerprint()).await.unwrap();
        assert_eq!(last_replaced_key(&a), key(replaced), "{presented}");
    }
}

#[tokio::test]
async fn a_host_confirms_the_new_key_of_its_clone_without_renewing_its_own() {
    let (a, b) = start_pair().await;
    for host in [&a, &b] {
        host.add("clone", a.hosts.own(), BEFORE_THEFT).await;
        host.present_key("clone", key(1)).await;
    }

    a.hosts.trust(&key(1).fingerprint()).await.unwrap();
    assert!(!a.stored_list().entries[0].is_renewal());

    deliver(&a, &b).await.unwrap();
    let expected = [("a".to_owned(), a.hosts.own()), ("clone".to_owned(), key(1))];
    assert_eq!(b.hosts.trusted().await.unwrap(), expected.into());
}

/// The list can contain the local host if it was copied from another one.
#[tokio::test]
async fn a_host_confirms_no_key_for_its_own_name() {
    let a = Host::start("a").await;
    a.add("a", a.hosts.own(), BEFORE_THEFT).await;
    a.present_key("a", key(1)).await;
    a.hosts.trust(&key(1).fingerprint()).await.unwrap_err();
}

#[tokio::test]
async fn a_clone_of_the_stolen_host_cannot_lead_the_rotation() {
    let a = Host::start("a").await;
    a.add("thief", a.hosts.own(), BEFORE_THEFT).await;
    let problem = a.hosts.recipients(&theft_exclusion("thief")).await.unwrap_err();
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
    a.add("b", b.hosts.own(), BEFORE_THEFT).await;
    a.hosts.renew().await.unwrap();
    b.add("a", key(1), BEFORE_THEFT).await;
    b.present_key("a", a.hosts.own()).await;

    let Some(Input::Send { body, .. }) = a.hosts.deliver("b".into(), b.hosts.own(), 0, true) else {
        panic!("nothing is sent");
    };
    let Some(Input::Send { body, .. }) = b.hosts.receive("a".into(), &body).await else {
        panic!("there is no receipt");
    };
    let delivered = a.hosts.receive("b".into(), &body).await;
    assert_matches!(delivered, Some(Input::Delivered { serial, .. }) if serial == a.stored_list().serial());
    assert_eq!(b.stored_list().entries, []);
}

#[tokio::test]
async fn a_host_that_accepts_no_statements_gets_none_and_is_not_marked_as_up_to_date() {
    let (a, b) = start_pair().await;
    a.revoke("a", key(1)).await;
    assert!(a.hosts.deliver("b".into(), b.hosts.own(), 0, false).is_none());
}

/// Each statement of a rotation costs a message to every host.
#[tokio::test]
async fn a_rotation_does_not_void_confirmations_that_are_invalid_anyway() {
    let a = Host::start("a").await;
    a.add("old", key(1), BEFORE_THEFT).await;
    a.add("thief", key(2), BEFORE_THEFT).await;
    a.add("young", key(3), THEFT_DAY).await;
    a.present_key("old", key(4)).await;
    a.edit(|list| {
        // The sender of the last confirmation is unknown.
        for by in [2, 3, 9] {
            let confirmation = format!("confirms {by} {} {} old", key(4), key(1));
            delivery::store(
                list,
                "",
                key(by),
                &Statement::parse(&confirmation).unwrap(),
                THEFT_DAY,
            );
        }
    })
    .await;

    let notes = a
        .hosts
        .rotation_statements(&theft_exclusion("thief"))
        .await
        .unwrap();

    let claims: Vec<Claim> = notes
        .iter()
        .map(|note| Statement::parse(note).unwrap().claim)
        .collect();
    assert_eq!(claims, [Claim::Revoke(key(2)), Claim::Void(3)]);
}

#[test]
fn a_statement_with_a_missing_field_or_a_control_character_is_invalid() {
    let confirmation = format!("confirms 1 {} {}", key(2), key(1));
    assert!(Statement::parse(&format!("{confirmation} web 1")).is_some());
    assert_eq!(Statement::parse(&format!("{confirmation} web\x1b1")), None);
    assert_eq!(Statement::parse(&confirmation), None);
    assert_eq!(statement::split_fields::<2>("one"), None);
}
