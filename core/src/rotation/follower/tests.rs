use super::*;
use crate::node::{self, Effect, Node, NodeConfig, StoreNews};
use crate::rotation::testing::*;
use crate::rotation::{Cause, Command, Input, Plan, Progress};
use crate::serf::keyring::{KeyRestriction, MissedPrimaryKeyChange};
use crate::serf::{INTERNAL_PREFIX, Outgoing};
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
fn the_last_key_removal_releases_the_lease_only_on_success() {
    for (saved, expected) in [(Ok(()), None), (Err("I/O error".to_owned()), Some("leader 1"))] {
        let mut host = Host::new("a", 0);
        host.set_ring(ring(&[NEW, OLD]));
        receive_key_query(&mut host, KeyOp::Remove, OLD, Some((1, Term::Last)));
        assert!(finish_save(&mut host, Input::Saved(saved)));
        assert_eq!(lease_holder(&mut host).as_deref(), expected);
    }
}

#[test]
fn the_last_exclusive_step_releases_the_lease_only_on_success() {
    let mut cluster = Cluster::new();
    cluster.start(exclusive_plan(NEW), 10);
    assert_eq!(lease_holder(&mut cluster.b).as_deref(), Some("a"));
    cluster.c.disk = Disk::Fails;
    cluster.command(Command::Finish, 100);
    assert_eq!(lease_holder(&mut cluster.b), None);
    assert_eq!(lease_holder(&mut cluster.c).as_deref(), Some("a"));
}

#[test]
fn the_key_list_query_of_a_rotation_takes_the_lease_and_blocks_other_rotations() {
    let mut host = Host::new("a", 0);
    host.set_ring(ring(&[NEW, OLD]));
    receive_key_query(&mut host, KeyOp::List, OLD, Some((1, Term::Open)));
    receive_key_query(&mut host, KeyOp::Remove, OLD, Some((2, Term::Last)));
    assert!(!finish_save(&mut host, Input::Saved(Ok(()))));
    assert_eq!(lease_holder(&mut host).as_deref(), Some("leader 1"));
}

#[test]
fn an_unchanged_keyring_is_saved_only_for_serf_key_queries_and_retries_of_an_unsaved_install() {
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

#[test]
fn a_concurrent_key_query_stops_an_ordinary_but_not_an_exclusive_rotation() {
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
fn a_change_by_the_operator_stops_an_exclusive_rotation() {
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

#[test]
fn a_new_key_is_refused_after_challenge_expiry_or_an_operator_change() {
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
            assert!(matches!(
                host.shared.outputs.pop_front(),
                Some(Output::Changed { .. })
            ));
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
fn a_flood_of_encrypted_keys_starts_a_bounded_number_of_jobs() {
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
fn a_rotation_note_is_stored_only_if_the_unlisted_key_of_that_rotation_authenticates_it() {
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

#[test]
fn a_follower_that_finished_a_rotation_acks_the_last_step_again_and_refuses_to_cancel_it() {
    let mut host = Host::new("a", 0);
    host.set_ring(ring(&[NEW]));
    assert_eq!(
        send_order(&mut host, NEW, Step::Remove.as_str(), ""),
        Some(Reply::Done(None))
    );
    let reply = send_order(&mut host, NEW, CONTROL_STEP, &Control::Withdraw(1).to_string());
    assert!(matches!(reply, Some(Reply::Failed(_))), "{reply:?}");
}

fn change_by_hand(host: &mut Host, change: Change) {
    host.manager.push(Input::Change { id: 1, change });
}

/// The query may come from a thief, and gossip would encrypt it with the new key.
#[test]
fn a_queued_key_query_is_no_longer_gossiped_once_the_operator_has_replaced_the_key() {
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
fn key_queries_are_not_gossiped_until_a_manually_installed_key_is_withdrawn() {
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
fn no_key_changes_and_no_rotation_starts_while_the_node_accepts_plaintext() {
    let mut cluster = Cluster::new();
    // This change has begun before, and must not end the state.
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

#[test]
fn only_a_persisted_key_change_stops_a_rotation_and_clears_the_missed_rotation_warning() {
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
fn a_rotation_without_a_lease_stops_when_another_leader_changes_the_keyring() {
    let mut cluster = Cluster::new();
    cluster.start(Plan::Stepwise { key: key(NEW) }, 10);
    start_exclusive_on_b(&mut cluster);
    cluster.run(300);
    assert_eq!(cluster.expect_stopped().cause, Cause::Superseded);
}

#[test]
fn withdrawing_a_key_stops_when_the_rotation_to_that_key_renews_its_lease() {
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
fn a_cancelled_exclusive_rotation_releases_its_leases_at_once() {
    let mut cluster = Cluster::new();
    cluster.start(exclusive_plan(NEW), 10);
    cluster.command(Command::Cancel, 100);
    assert_eq!(cluster.expect_stopped().cause, Cause::Cancelled);
    assert_eq!(cluster.hosts().map(lease_holder), [None, None, None]);
}

#[test]
fn a_key_list_query_is_answered_during_a_rotation_but_omits_the_primary_in_an_exclusive_one() {
    let old = key(OLD).to_text();
    for (plan, primary) in [(ordinary_plan(), old.as_str()), (exclusive_plan(NEW), "")] {
        let mut cluster = Cluster::new();
        cluster.start(plan, 10);
        cluster.b.with_manager(|manager, cx| {
            let no_key = KeyBytes::default();
            manager
                .follower
                .handle_query(cx, Source::Local(1), KeyOp::List, no_key, None);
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
fn only_a_key_query_outside_a_rotation_is_answered_after_the_snapshot_has_recorded_it() {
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
                .handle(host.now, node::Input::Store(StoreNews::Stored(number)));
            let effects = std::iter::from_fn(|| host.node.poll_effect());
            effects
                .filter(|effect| matches!(effect, Effect::Send { .. }))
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
fn a_locked_keyring_refuses_even_the_first_request_of_an_exclusive_rotation() {
    let mut host = Host::new("a", 0);
    host.ring.as_mut().unwrap().hold_by_hand(key(OTHER)).unwrap();
    let refusal = [REFUSAL_PREFIX, KEYRING_LOCKED.as_bytes()].concat();
    assert_eq!(send_request(&mut host, ext::Request::Challenge), Some(refusal));
}

/// Offers a sealed key for the current challenge. Returns the job that opens it.
fn offer_sealed_key(host: &mut Host) -> JobId {
    send_request(host, ext::Request::Challenge);
    send_request(host, ext::Request::Key(b"sealed"));
    match host.shared.outputs.pop_front() {
        Some(Output::Job { id, .. }) => id,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_encrypted_key_is_refused_after_a_new_challenge_but_not_after_a_serf_key_query() {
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

#[test]
fn a_refusal_never_has_the_length_of_a_challenge_so_it_cannot_be_mistaken_for_one() {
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
