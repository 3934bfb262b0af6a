//! Tests of recovery tokens, and of the grants that let offline hosts fetch them.

use super::*;
use fyrd_core::serf::host_keys::ticket;
use fyrd_core::serf::keyring::{KeyBytes, KeyOp};

const HOUR: Duration = Duration::from_secs(3600);

impl Host {
    async fn change_key(&self, op: KeyOp, number: u8) {
        let key = KeyBytes(cluster_key(number).to_wire());
        self.hosts
            .driver
            .command(Command::Keys { op, key })
            .await
            .unwrap();
        self.hosts.refresh().await.unwrap();
    }

    /// Rotates from key `new - 1` to key `new`, and authorises the `offline` hosts to fetch recovery tokens.
    async fn rotate(&self, new: u8, offline: &[&str], duration: Duration) {
        self.change_key(KeyOp::Install, new).await;
        self.change_key(KeyOp::Use, new).await;
        let offline: Vec<String> = offline.iter().map(ToString::to_string).collect();
        self.hosts.grant(&offline, duration).await.unwrap();
        self.change_key(KeyOp::Remove, new - 1).await;
    }

    /// The token that a host with this cluster key can fetch.
    async fn fetch_token(&self, name: &str, number: u8) -> Option<String> {
        self.hosts
            .granted_token(name, &ticket(&cluster_key(number)))
            .await
    }

    async fn token(&self, name: &str) -> Result<String, Problem> {
        let tokens = recovery_token::tokens(&self.hosts, "", vec![name.to_owned()]).await?;
        Ok(tokens[name].clone())
    }

    pub(super) async fn install(&self, token: &str) -> Result<String, Problem> {
        recovery_token::open(&self.hosts, &self.hosts.driver, token).await
    }

    fn has_only_key(&self, number: u8) -> bool {
        let ring = fyrd_keys::file::load(&self.keyring()).unwrap();
        ring.keys().eq([&cluster_key(number)])
    }
}

#[tokio::test]
async fn a_token_can_be_installed_twice_but_never_brings_back_a_retired_key() {
    let (a, b) = start_pair().await;
    a.rotate(2, &[], HOUR).await;
    let outdated = a.token("b").await.unwrap();
    a.rotate(3, &[], HOUR).await;
    a.revoke("a", key(1)).await;
    let current = a.token("b").await.unwrap();

    for _ in 0..2 {
        b.install(&current).await.unwrap();
    }
    b.install(&outdated).await.unwrap_err();

    assert!(b.has_only_key(3));
    assert_eq!(b.revoked(), [key(1)]);
}

#[tokio::test]
async fn fetching_a_token_needs_a_grant_the_old_key_and_an_unrevoked_host() {
    let (a, b) = start_pair().await;
    a.add("c", key(1), BEFORE_THEFT).await;
    a.rotate(2, &["b"], HOUR).await;

    assert_eq!(a.fetch_token("c", 1).await, None);
    assert_eq!(a.fetch_token("b", 9).await, None);
    b.install(&a.fetch_token("b", 1).await.unwrap()).await.unwrap();
    assert!(b.has_only_key(2));

    a.revoke("a", b.hosts.own()).await;
    assert_eq!(a.fetch_token("b", 1).await, None);
    a.token("b").await.unwrap_err();
}

#[tokio::test]
async fn a_token_grant_survives_a_rotation_if_unexpired_or_renewed() {
    for (first, named, can_recover) in [
        (HOUR, &[][..], true),
        (Duration::ZERO, &["b"], true),
        (Duration::ZERO, &[], false),
    ] {
        let a = Host::start("a").await;
        a.add("b", key(1), BEFORE_THEFT).await;
        a.rotate(2, &["b"], first).await;
        assert_eq!(a.fetch_token("b", 1).await.is_some(), first == HOUR);

        a.rotate(3, named, HOUR).await;
        assert_eq!(
            a.fetch_token("b", 1).await.is_some(),
            can_recover,
            "{first:?} {named:?}"
        );
        let (granted, locked_out) = a.hosts.absent_hosts().await.unwrap();
        assert_eq!(
            (granted.contains("b"), locked_out.contains("b")),
            (can_recover, !can_recover)
        );
    }
}

#[tokio::test]
async fn a_cancelled_grant_is_not_carried_over_and_spares_the_other_hosts() {
    let a = Host::start("a").await;
    a.add("b", key(1), BEFORE_THEFT).await;
    a.add("c", key(2), BEFORE_THEFT).await;
    a.rotate(2, &["b", "c"], HOUR).await;

    a.hosts.cancel_grants("b", false).await;
    let stored = a.stored_list();
    a.hosts.cancel_grants("b", true).await;
    assert_eq!(a.stored_list(), stored, "the author has queued the cancellation");

    for next in [3, 4] {
        assert_eq!(a.fetch_token("b", 1).await, None);
        assert!(a.fetch_token("c", 1).await.is_some());
        a.rotate(next, &["b", "c"], HOUR).await;
    }
    a.token("b").await.unwrap();
}

#[tokio::test]
async fn a_member_that_only_hears_of_a_removal_cancels_the_grant_without_delivering_that() {
    let (a, b) = start_pair().await;
    for host in [&a, &b] {
        host.add("c", key(1), BEFORE_THEFT).await;
    }
    a.rotate(2, &["c"], HOUR).await;
    b.rotate(2, &[], HOUR).await;
    let grant = &a.stored_list().entries[0];
    b.edit(|list| delivery::store(list, "a", grant.by, &grant.statement, BEFORE_THEFT))
        .await;
    let serial = b.stored_list().serial();

    b.hosts.cancel_grants("c", false).await;
    assert_eq!(b.fetch_token("c", 1).await, None);
    assert_eq!(b.stored_list().serial(), serial);

    // "a" has missed the removal, and carries the grant over to the next key.
    a.rotate(3, &[], HOUR).await;
    b.rotate(3, &[], HOUR).await;
    let carried = a.stored_list().entries.pop().unwrap();
    b.edit(|list| delivery::store(list, "a", carried.by, &carried.statement, BEFORE_THEFT))
        .await;
    assert_eq!(b.fetch_token("c", 1).await, None);
}

#[tokio::test]
async fn a_token_grant_that_arrives_before_its_cluster_key_is_kept() {
    let (a, b) = start_pair().await;
    for host in [&a, &b] {
        host.add("c", key(1), BEFORE_THEFT).await;
    }
    a.rotate(2, &["c"], HOUR).await;

    let grant = &a.stored_list().entries[0];
    b.edit(|list| delivery::store(list, "a", grant.by, &grant.statement, BEFORE_THEFT))
        .await;
    assert_eq!(b.fetch_token("c", 1).await, None);

    b.install(&a.token("b").await.unwrap()).await.unwrap();
    assert!(b.fetch_token("c", 1).await.is_some());
}

#[tokio::test]
async fn an_offline_host_is_locked_out_only_once_its_key_is_removed() {
    let a = Host::start("a").await;
    a.add("b", key(1), BEFORE_THEFT).await;

    for (op, number) in [(KeyOp::Install, 2), (KeyOp::Use, 2), (KeyOp::Remove, 1)] {
        a.change_key(op, number).await;
        let (_, locked_out) = a.hosts.absent_hosts().await.unwrap();
        assert_eq!(locked_out.contains("b"), op == KeyOp::Remove, "{op:?}");
    }
}

#[tokio::test]
async fn an_expired_grant_is_kept_only_while_rotations_list_its_host() {
    let a = Host::start("a").await;
    a.add("b", key(1), BEFORE_THEFT).await;
    for (new, named) in [(2, &["b"][..]), (3, &["b"]), (4, &[])] {
        a.rotate(new, named, Duration::ZERO).await;
        assert_eq!(a.stored_list().entries.len(), named.len(), "key {new}");
    }
}

#[tokio::test]
async fn a_token_whose_key_cannot_be_saved_is_an_error() {
    let (a, b) = start_pair().await;
    a.rotate(2, &[], HOUR).await;
    std::fs::create_dir(b.keyring()).unwrap();
    b.install(&a.token("b").await.unwrap()).await.unwrap_err();
}

fn fingerprint(number: u8) -> String {
    cluster_key(number).fingerprint().to_string()
}

#[tokio::test]
async fn an_unusable_token_gives_a_specific_error() {
    let (a, b) = start_pair().await;
    let token = a.token("b").await.unwrap();
    let problem = async |host: &Host, token: &str| host.install(token).await.unwrap_err().to_string();

    assert_eq!(
        problem(&a, &token).await,
        "the token is for b, and this host is a"
    );
    assert!(
        problem(&b, &token[..80])
            .await
            .starts_with("the token is damaged")
    );

    b.revoke("b", a.hosts.own()).await;
    assert!(
        problem(&b, &token)
            .await
            .starts_with("the host key of a is revoked")
    );
}

/// The list can contain the local host if it was copied from another one.
#[tokio::test]
async fn a_host_makes_no_token_for_itself() {
    let a = Host::start("a").await;
    a.add("a", a.hosts.own(), BEFORE_THEFT).await;
    a.token("a").await.unwrap_err();
}

#[tokio::test]
async fn a_token_imports_retired_keys_and_revocations_but_no_confirmations() {
    let (a, b) = start_pair().await;
    a.rotate(2, &[], HOUR).await;
    a.rotate(3, &[], HOUR).await;
    b.add("c", key(1), BEFORE_THEFT).await;

    // The address is the first field that a sender can fill freely, so the other fields are forged after it.
    let sender = a.hosts.own();
    let forged = format!(
        "10.0.0.1:7946 {} junk {}\n{sender} confirms 1 {} {} c\n{sender} revokes 2 {}\n",
        fingerprint(1),
        fingerprint(2),
        key(2),
        key(1),
        key(3)
    );
    let tokens = recovery_token::tokens(&a.hosts, &forged, vec!["b".to_owned()])
        .await
        .unwrap();

    assert_eq!(b.install(&tokens["b"]).await.unwrap(), "10.0.0.1:7946");

    assert_eq!(b.listing_of("c").await.key, Some(key(1)));
    assert_eq!(b.revoked(), [key(3)]);
    let list = b.stored_list();
    assert_eq!(list.primaries, [1, 2, 3].map(fingerprint));
    assert_eq!(list.invalid, []);
}

#[tokio::test]
async fn a_fetched_token_triggers_a_join_unless_a_key_is_held_back() {
    use fyrd_core::rotation::Change;

    let (a, b) = start_pair().await;
    a.revoke("a", key(1)).await;
    a.rotate(2, &["b"], HOUR).await;
    let token = a.fetch_token("b", 1).await.unwrap();
    let change_manually = async |change| {
        b.hosts
            .driver
            .change_or_list_local_keys(Some(change))
            .await
            .unwrap()
            .unwrap()
    };

    change_manually(Change::Install(cluster_key(9))).await;
    b.hosts
        .install_fetched_token(&token, cluster_key(1).fingerprint())
        .await;
    assert_eq!(b.revoked(), []);

    change_manually(Change::Withdraw(fingerprint(9))).await;
    b.hosts
        .install_fetched_token(&token, cluster_key(1).fingerprint())
        .await;
    assert!(b.has_only_key(2));
    assert_eq!(b.revoked(), [key(1)]);
    let has_joined = async || b.hosts.driver.read(|node| node.members().len()).await.unwrap() == 2;
    wait_until("b joins a", has_joined).await;
}

#[tokio::test]
async fn recovery_tickets_are_deduplicated_and_limited_to_the_newest() {
    let a = Host::start("a").await;
    a.add("b", key(1), BEFORE_THEFT).await;
    a.rotate(2, &["b"], HOUR).await;
    let mut list = a.stored_list();
    let entry = list.entries[0].clone();

    // There are two grants for each of these tickets, and one more ticket than a keyring has room for.
    let newer: Vec<Key> = (0..=u8::MAX).map(cluster_key).collect();
    for ticket in &newer {
        let mut entry = entry.clone();
        if let Claim::Grant(grant) = &mut entry.statement.claim {
            grant.ticket = ticket.clone();
        }
        list.entries.extend([entry.clone(), entry]);
    }

    assert!(
        grants::tickets(&list, &cluster_key(2))
            .iter()
            .eq(newer.iter().rev())
    );
}
