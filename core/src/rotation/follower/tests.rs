//! Tests of how a node handles key requests.
//!
//! See [`crate::rotation`] for the terms *exclusive rotation*, *held-back key*, *order* and *withdrawal*.

use std::assert_matches;

use super::*;
use crate::node::{self, Node, NodeConfig, StoreStatus};
use crate::rotation::testing::*;
use crate::rotation::{Cause, Command, Input, Plan, Progress};
use crate::serf::keyring::{KeyRestriction, MissedPrimaryKeyChange};
use crate::serf::{INTERNAL_PREFIX, Outgoing, Packet};
use crate::wire::rotation::RotationRequest;
use crate::wire::{Message, Query, SerfMessage};

/// Delivers a peer's key query for the test key `number`. `claim` holds its rotation id and lease term, if
/// any.
fn receive_key_query(host: &mut Host, op: KeyOp, number: u8, claim: Option<(u64, Term)>) {
    let (rotation, term) = claim.unwrap_or((0, Term::Open));
    let (mut payload, mut message) = (Vec::new(), Vec::new());
    let request = RotationRequest {
        key: &key(number).to_wire(),
        leader: &format!("leader {rotation}"),
        rotation,
        term: term as u8,
        report: 0,
    };
    request.encode(&mut payload);

    let query = Query {
        ltime: 1,
        id: host.shared.next_id() as u32,
        addr: &[10, 0, 0, 2],
        port: 7946,
        source_node: "b",
        filters: Vec::new(),
        flags: 0,
        relay_factor: 0,
        timeout_ns: 1_000_000_000,
        name: &format!("{INTERNAL_PREFIX}{}", op.query_name()),
        payload: &payload,
    };
    SerfMessage::Query(query).encode(&mut message);

    host.node.assume_joined();
    host.receive(&[Message::User(&message)]);
    while let Some(outgoing) = host.node.poll_outgoing() {
        if let Outgoing::Keys(effect) = outgoing {
            host.with_manager(|manager, cx| manager.handle_effect(cx, effect));
        }
    }
}

/// Completes the pending save with `result`. Returns false if no save is pending.
fn finish_save(host: &mut Host, result: Input) -> bool {
    let is_saving = matches!(host.shared.outputs.pop_front(), Some(Output::Save { .. }));
    if is_saving {
        host.with_manager(|manager, cx| manager.handle_input(cx, result));
    }
    is_saving
}

fn lease_holder(host: &mut Host) -> Option<String> {
    host.with_manager(|manager, cx| manager.follower.lease.holder(cx).map(str::to_owned))
}

#[test]
fn the_final_step_of_a_rotation_releases_the_lease_only_if_the_keyring_is_saved() {
    for (saved, expected) in [(Ok(()), None), (Err("I/O error".to_owned()), Some("leader 1"))] {
        let mut host = Host::new("a", 0);
        host.set_ring(ring(&[NEW, OLD]));
        receive_key_query(&mut host, KeyOp::Remove, OLD, Some((1, Term::Last)));
        assert!(finish_save(&mut host, Input::Saved(saved)));
        assert_eq!(lease_holder(&mut host).as_deref(), expected);
    }
}

#[test]
fn a_host_that_fails_the_last_rotation_step_keeps_the_lease() {
    let mut cluster = Cluster::new();
    cluster.start(exclusive_plan(NEW), 10);
    assert_eq!(lease_holder(&mut cluster.b).as_deref(), Some("a"));
    cluster.c.disk = Disk::Fails;
    cluster.command(Command::Finish, 100);
    assert_eq!(lease_holder(&mut cluster.b), None);
    assert_eq!(lease_holder(&mut cluster.c).as_deref(), Some("a"));
}

#[test]
fn the_first_query_of_a_rotation_locks_out_other_rotations() {
    let mut host = Host::new("a", 0);
    host.set_ring(ring(&[NEW, OLD]));
    receive_key_query(&mut host, KeyOp::List, OLD, Some((1, Term::Open)));
    receive_key_query(&mut host, KeyOp::Remove, OLD, Some((2, Term::Last)));
    assert!(!finish_save(&mut host, Input::Saved(Ok(()))));
    assert_eq!(lease_holder(&mut host).as_deref(), Some("leader 1"));
}

/// A key query outside a rotation always rewrites the keyring.
#[test]
fn a_rotation_rewrites_an_unchanged_keyring_only_to_retry_a_failed_save() {
    let step = Some((1, Term::Open));
    for (is_unsaved, op, claim, saves) in [
        (false, KeyOp::Install, None, true),
        (false, KeyOp::Install, step, false),
        (true, KeyOp::Install, step, true),
        (true, KeyOp::Use, step, false),
    ] {
        let mut host = Host::new("a", 0);
        if is_unsaved {
            receive_key_query(&mut host, KeyOp::Install, NEW, None);
            assert!(finish_save(&mut host, Input::Unsaved));
        }

        receive_key_query(&mut host, op, OLD, claim);
        assert_eq!(
            finish_save(&mut host, Input::Unsaved),
            saves,
            "{is_unsaved} {op:?} {claim:?}"
        );
    }
}

/// An exclusive rotation continues, because the query may come from the host that it locks out.
#[test]
fn a_concurrent_key_install_stops_only_a_cluster_wide_rotation() {
    for (plan, is_stopped) in [(ordinary_plan(), true), (exclusive_plan(NEW), false)] {
        let mut cluster = Cluster::new();
        cluster.a.disk = Disk::Hangs;
        receive_key_query(&mut cluster.a, KeyOp::Install, OTHER, None);
        cluster.start(plan, 10);
        cluster.a.disk = Disk::Works;
        cluster.run(300);
        if is_stopped {
            assert_eq!(cluster.expect_stopped().cause, Cause::Superseded);
        } else {
            assert_eq!(*cluster.last_progress(), Progress::Switched);
        }
    }
}

#[test]
fn a_manual_key_change_on_the_leader_stops_its_rotation() {
    let mut cluster = Cluster::new();
    cluster.start(exclusive_plan(NEW), 10);
    let change = Change::Replace(key(OTHER));
    cluster.a.manager.push(Input::Change { id: 1, change });
    cluster.run(100);
    assert_eq!(cluster.expect_stopped().cause, Cause::Superseded);
}

fn start_exclusive_on_b(cluster: &mut Cluster) {
    let (id, plan, timeout) = (rotation_id(2), exclusive_plan(OTHER), Duration::from_secs(30));
    cluster.b.manager.push(Input::Start { id, plan, timeout });
}

#[test]
fn a_leader_stops_as_soon_as_its_local_lease_is_preempted() {
    let mut cluster = Cluster::new();
    cluster.start(ordinary_plan(), 10);
    cluster.a.disk = Disk::Hangs;
    start_exclusive_on_b(&mut cluster);
    cluster.run(300);
    assert_eq!(cluster.expect_stopped().cause, Cause::Superseded);
}

#[test]
fn a_leader_that_cannot_get_the_lease_reports_the_competing_leader() {
    let mut cluster = Cluster::new();
    start_exclusive_on_b(&mut cluster);
    cluster.run(1000);
    cluster.start(exclusive_plan(NEW), 10);
    cluster.run(5000);
    assert_eq!(cluster.expect_stopped().cause, Cause::Rival("b".to_owned()));
    assert_eq!(cluster.b.progress.last().unwrap().1, Progress::Switched);
}

/// Delivers a request of an exclusive rotation. Returns the response, unless it waits for a job or a save.
fn send_request(host: &mut Host, request: ext::Request<'_>) -> Option<Vec<u8>> {
    host.shared.local_responses.clear();
    host.with_manager(|manager, cx| {
        manager
            .follower
            .handle_request(cx, Source::Local(1), "a", &request.encode())
    });
    host.shared
        .local_responses
        .pop_front()
        .map(|(_, answer)| answer.to_vec())
}

#[test]
fn a_challenge_is_reused_for_half_of_its_lifetime() {
    let mut host = Host::new("a", 0);
    let first = send_request(&mut host, ext::Request::Challenge);
    assert_eq!(send_request(&mut host, ext::Request::Challenge), first);
    host.now += CHALLENGE_LIFETIME / 2;
    assert_ne!(send_request(&mut host, ext::Request::Challenge), first);
}

/// A challenge becomes stale when it expires, or when the operator changes the keyring.
#[test]
fn a_new_key_encrypted_for_a_stale_challenge_is_refused() {
    for (delay, is_replaced, keys) in [
        (Duration::ZERO, false, &[OLD, NEW][..]),
        (CHALLENGE_LIFETIME, false, &[OLD]),
        (Duration::ZERO, true, &[OTHER]),
    ] {
        let mut host = Host::new("a", 0);

        send_request(&mut host, ext::Request::Challenge);
        host.now += delay;
        send_request(&mut host, ext::Request::Key(b"sealed"));
        let job = host.shared.outputs.pop_front();

        if is_replaced {
            host.with_manager(|manager, cx| {
                manager
                    .follower
                    .handle_operator_change(cx, 1, Change::Replace(key(OTHER)))
            });
            assert!(finish_save(&mut host, Input::Saved(Ok(()))));
            assert_matches!(host.shared.outputs.pop_front(), Some(Output::Changed { .. }));
        }
        if let Some(Output::Job { id, .. }) = job {
            let result = Ok(KeyBytes(key(NEW).to_text().as_bytes().to_vec().into()));
            host.with_manager(|manager, cx| manager.handle_input(cx, Input::JobDone { id, result }));
            finish_save(&mut host, Input::Saved(Ok(())));
        }

        assert_eq!(host.keys(), keys, "{delay:?} {is_replaced}");
    }
}

#[test]
fn a_flood_of_encrypted_keys_starts_a_bounded_number_of_decryptions() {
    let mut host = Host::new("a", 0);
    send_request(&mut host, ext::Request::Challenge);
    for _ in 0..2 * WAITING_STEPS_MAX {
        send_request(&mut host, ext::Request::Key(b"sealed"));
    }
    let jobs = std::iter::from_fn(|| host.shared.outputs.pop_front());
    assert_eq!(jobs.count(), WAITING_STEPS_MAX);
}

/// Sends an order encrypted with the test key `number`. Returns the reply, if it is immediate and authentic.
fn send_order(host: &mut Host, number: u8, step: &str, text: &str) -> Option<Reply> {
    let challenge = Challenge::default();
    let binding = Binding::new(b"", step, ("a", "a"), &challenge);
    let sealed = host
        .with_manager(|_, cx| messages::encrypt(cx, &key(number), &binding.context("order"), text).unwrap());
    let answer = send_request(host, ext::Request::Step(&[&challenge[..], &sealed].concat()))?;
    messages::decrypt(&key(number), &binding.context("done"), &answer).map(|text| Reply::parse(&text))
}

/// A note can revoke host keys, so the cluster key, which a stolen host knows, must not authenticate it.
#[test]
fn a_revocation_is_stored_only_if_authenticated_with_the_new_key() {
    for (before, number, is_stored) in [
        (ring_with_held_back(NEW), NEW, true),
        (ring_with_held_back(NEW), OLD, false),
        (ring(&[OLD]), OLD, false),
    ] {
        let mut host = Host::new("a", 0);
        host.set_ring(before);

        send_order(
            &mut host,
            number,
            CONTROL_STEP,
            &Control::Note("revokes").to_string(),
        );

        assert_eq!(
            host.shared.outputs.pop_front().is_some(),
            is_stored,
            "{:?}",
            host.keys()
        );
    }
}

/// It still confirms a repeat of the last step.
#[test]
fn a_follower_refuses_to_undo_a_completed_rotation() {
    let mut host = Host::new("a", 0);
    host.set_ring(ring(&[NEW]));
    let reply = send_order(&mut host, NEW, Step::Remove.as_str(), "status");
    assert_matches!(reply, Some(Reply::Done(_)));
    let reply = send_order(&mut host, NEW, CONTROL_STEP, &Control::Withdraw(1).to_string());
    assert_matches!(reply, Some(Reply::Failed(_)));
}

fn change_by_hand(host: &mut Host, change: Change) {
    host.manager.push(Input::Change { id: 1, change });
}

/// The query may come from a stolen host, and gossip would encrypt it with the new key.
#[test]
fn replacing_the_key_manually_drops_key_queries_from_the_gossip_queue() {
    for is_replaced in [false, true] {
        let mut cluster = Cluster::new();
        receive_key_query(&mut cluster.a, KeyOp::Install, OTHER, None);
        if is_replaced {
            change_by_hand(&mut cluster.a, Change::Replace(key(NEW)));
        }
        cluster.run(1000);
        assert_eq!(cluster.b.keys().contains(&OTHER), !is_replaced);
    }
}

#[test]
fn key_queries_are_not_gossiped_during_a_manual_key_rotation() {
    let mut cluster = Cluster::new();
    let withdrawal = Change::Withdraw(key(NEW).fingerprint().to_string());
    for (change, is_gossiped) in [(Change::Install(key(NEW)), false), (withdrawal, true)] {
        change_by_hand(&mut cluster.a, change);
        cluster.run(10);
        receive_key_query(&mut cluster.a, KeyOp::Install, OTHER, None);
        cluster.run(1000);
        assert_eq!(cluster.b.keys().contains(&OTHER), is_gossiped);
    }
}

#[test]
fn a_node_that_accepts_plaintext_refuses_key_changes_and_rotations() {
    let mut cluster = Cluster::new();
    // This change begins before the node accepts plaintext. Its completion must not lift that restriction.
    cluster.a.disk = Disk::Hangs;
    change_by_hand(&mut cluster.a, Change::Replace(key(NEW)));
    cluster.run(10);
    cluster
        .a
        .node
        .set_key_restriction(cluster.a.now, KeyRestriction::AcceptsPlaintext);
    cluster.a.disk = Disk::Works;
    cluster.run(10);

    change_by_hand(&mut cluster.a, Change::Replace(key(OTHER)));
    cluster.start(ordinary_plan(), 10);
    assert_eq!(cluster.a.keys(), [NEW]);
    assert_eq!(
        cluster.expect_stopped().cause,
        Cause::Invalid(keyring::NOT_FULLY_ENCRYPTED.to_owned())
    );
}

/// The same holds for clearing the warning about a missed change of the primary key.
#[test]
fn a_manual_key_change_stops_a_rotation_only_if_it_is_saved() {
    for (disk, is_saved) in [(Disk::Fails, false), (Disk::Works, true)] {
        let mut cluster = Cluster::new();
        cluster.start(ordinary_plan(), 10);
        cluster
            .a
            .node
            .set_missed_primary_key_change(Some(MissedPrimaryKeyChange {
                member: ([10, 0, 0, 2], 7946).into(),
                key: key(NEW).fingerprint(),
                is_held: false,
            }));
        cluster.a.disk = disk;
        change_by_hand(&mut cluster.a, Change::Replace(key(NEW)));
        cluster.run(100);
        assert_eq!(matches!(cluster.last_progress(), Progress::Stopped(_)), is_saved);
        assert_eq!(cluster.a.node.missed_primary_key_change().is_none(), is_saved);
    }
}

#[test]
fn undoing_a_rotation_stops_if_that_rotation_is_still_running() {
    let mut cluster = Cluster::new();
    start_exclusive_on_b(&mut cluster);
    cluster.run(300);
    // "b" seems to have restarted, which ends its lease on "a". The others do not hear of the withdrawal.
    cluster.a.receive_alive("b", 1, 2);
    cluster.b.is_unreachable = true;
    cluster.c.is_unreachable = true;
    let plan = Plan::Withdrawal {
        fingerprint: key(OTHER).fingerprint().to_string(),
        is_forced: false,
    };
    cluster.start(plan, 30);
    cluster.run(5500);
    assert_eq!(cluster.expect_stopped().cause, Cause::Superseded);
}

#[test]
fn cancelling_a_rotation_for_selected_hosts_releases_all_leases() {
    let mut cluster = Cluster::new();
    cluster.start(exclusive_plan(NEW), 10);
    cluster.command(Command::Cancel, 100);
    assert_eq!(cluster.expect_stopped().cause, Cause::Cancelled);
    assert_eq!(cluster.hosts().map(lease_holder), [None, None, None]);
}

/// During an exclusive rotation, the response omits the new key and names no primary key.
#[test]
fn a_key_list_query_is_answered_during_a_rotation() {
    let old = key(OLD).to_text();
    for (plan, primary) in [(ordinary_plan(), old.as_str()), (exclusive_plan(NEW), "")] {
        let mut cluster = Cluster::new();
        cluster.start(plan, 10);

        cluster.b.with_manager(|manager, cx| {
            let no_key = KeyBytes::default();
            manager
                .follower
                .handle_query(cx, Source::Local(1), KeyOp::List, no_key, Extras::default());
        });

        let (_, answer) = cluster.b.shared.local_responses.pop_front().unwrap();
        let Ok(SerfMessage::KeyResponse(response)) = SerfMessage::decode(&answer) else {
            panic!("no key response");
        };
        assert!(response.result, "{}", response.message);
        assert_eq!(
            (response.keys, response.primary_key),
            (vec![old.as_str()], primary)
        );
    }
}

/// Gossip repeats a plain query, so after a crash it could undo a later change. Rotations use no gossip.
#[test]
fn the_response_to_a_gossiped_key_query_waits_for_the_snapshot_commit() {
    for claim in [None, Some((1, Term::Open))] {
        let mut host = Host::new("a", 0);
        let config = NodeConfig {
            records: true,
            ..NodeConfig::new("a", host.node.address(), host.node.profile().clone(), 1)
        };
        host.node = Node::new(config, host.now).unwrap();
        host.node.set_encrypted(true);
        let is_answered_after_commit = |host: &mut Host, number| {
            host.node
                .handle(host.now, node::Input::Store(StoreStatus::Stored(number)));
            let effects = std::iter::from_fn(|| host.node.poll_outgoing());
            effects
                .filter(|effect| matches!(effect, Outgoing::Packet(Packet::Send { .. })))
                .count()
                > 0
        };
        assert!(!is_answered_after_commit(&mut host, 0));
        assert!(!is_answered_after_commit(&mut host, 1));

        receive_key_query(&mut host, KeyOp::Install, NEW, claim);
        assert!(finish_save(&mut host, Input::Saved(Ok(()))));
        assert_eq!(is_answered_after_commit(&mut host, 1), claim.is_some());
        assert_eq!(is_answered_after_commit(&mut host, 9), claim.is_none());
    }
}

#[test]
fn a_host_with_a_locked_keyring_refuses_to_issue_a_challenge() {
    let mut host = Host::new("a", 0);
    host.ring.as_mut().unwrap().hold_by_hand(key(OTHER)).unwrap();
    let refusal = [REFUSAL_PREFIX, KEYRING_LOCKED.as_bytes()].concat();
    assert_eq!(send_request(&mut host, ext::Request::Challenge), Some(refusal));
}

/// Sends an encrypted key for the current challenge. Returns the job that decrypts it.
fn offer_sealed_key(host: &mut Host) -> JobId {
    send_request(host, ext::Request::Challenge);
    send_request(host, ext::Request::Key(b"sealed"));
    match host.shared.outputs.pop_front() {
        Some(Output::Job { id, .. }) => id,
        other => panic!("{other:?}"),
    }
}

/// A key query in the meantime does not invalidate the challenge.
#[test]
fn a_key_is_refused_if_the_challenge_changes_during_decryption() {
    for has_new_challenge in [true, false] {
        let mut host = Host::new("a", 0);
        let id = offer_sealed_key(&mut host);
        if has_new_challenge {
            host.now += CHALLENGE_LIFETIME / 2;
            send_request(&mut host, ext::Request::Challenge);
        } else {
            receive_key_query(&mut host, KeyOp::Install, OTHER, None);
            assert!(finish_save(&mut host, Input::Saved(Ok(()))));
        }
        let result = Ok(KeyBytes(key(NEW).to_text().as_bytes().to_vec().into()));
        host.with_manager(|manager, cx| manager.handle_input(cx, Input::JobDone { id, result }));
        assert_eq!(finish_save(&mut host, Input::Saved(Ok(()))), !has_new_challenge);
    }
}

/// The leader tells the two apart by their length.
#[test]
fn a_refusal_never_has_the_length_of_a_challenge() {
    let mut host = Host::new("a", 0);
    for len in 0..2 * size_of::<Challenge>() {
        let id = offer_sealed_key(&mut host);
        let result = Err("x".repeat(len));
        host.with_manager(|manager, cx| manager.handle_input(cx, Input::JobDone { id, result }));
        let (_, answer) = host.shared.local_responses.pop_front().unwrap();
        assert!(
            answer.starts_with(REFUSAL_PREFIX) && answer.len() != size_of::<Challenge>(),
            "{len}"
        );
    }
}
