use super::*;
use crate::node::{self, Effect, Node, NodeConfig, StoreNews};
use crate::rotation::testing::*;
use crate::rotation::{Cause, Command, Input, Plan, Progress};
use crate::serf::keyring::{KeyRestriction, MissedSwitch};
use crate::serf::{INTERNAL_PREFIX, Outgoing};
use crate::wire::rotation::RotationRequest;
use crate::wire::{Message, Query, SerfMessage};

/// Handles the key query of a peer, which is a step of the rotation with this number if it has a claim.
fn query(host: &mut Host, op: KeyOp, number: u8, claim: Option<(u64, Term)>) {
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
        id: host.shared.number() as u32,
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
            host.with(|manager, cx| manager.handle_effect(cx, effect));
        }
    }
}

/// Ends the save that is under way with this input. Returns false if there is none.
fn save(host: &mut Host, result: Input) -> bool {
    let is_saving = matches!(host.shared.outputs.pop_front(), Some(Output::Save { .. }));
    if is_saving {
        host.with(|manager, cx| manager.handle_input(cx, result));
    }
    is_saving
}

fn holder(host: &mut Host) -> Option<String> {
    host.with(|manager, cx| manager.follower.lease.holder(cx).map(str::to_owned))
}

#[test]
fn the_last_removal_of_a_rotation_ends_its_lease_only_if_it_succeeds() {
    for (saved, expected) in [(Ok(()), None), (Err("I/O error".to_owned()), Some("leader 1"))] {
        let mut host = Host::new("a", 0);
        host.set_ring(ring(&[NEW, OLD]));
        query(&mut host, KeyOp::Remove, OLD, Some((1, Term::Last)));
        assert!(save(&mut host, Input::Saved(saved)));
        assert_eq!(holder(&mut host).as_deref(), expected);
    }
}

#[test]
fn the_last_step_of_an_exclusive_rotation_ends_its_lease_only_if_it_succeeds() {
    let mut cluster = Cluster::new();
    cluster.start(exclusive(NEW), 10);
    assert_eq!(holder(&mut cluster.b).as_deref(), Some("a"));
    cluster.c.disk = Disk::Fails;
    cluster.command(Command::Finish, 100);
    assert_eq!(holder(&mut cluster.b), None);
    assert_eq!(holder(&mut cluster.c).as_deref(), Some("a"));
}

#[test]
fn a_survey_takes_the_lease_and_no_other_rotation_removes_a_key_meanwhile() {
    let mut host = Host::new("a", 0);
    host.set_ring(ring(&[NEW, OLD]));
    query(&mut host, KeyOp::List, OLD, Some((1, Term::Open)));
    query(&mut host, KeyOp::Remove, OLD, Some((2, Term::Last)));
    assert!(!save(&mut host, Input::Saved(Ok(()))));
    assert_eq!(holder(&mut host).as_deref(), Some("leader 1"));
}

#[test]
fn an_unchanged_keyring_is_saved_only_for_a_plain_query_or_to_retry_a_failed_installation() {
    let step = Some((1, Term::Open));
    for (is_unsaved, op, claim, saves) in [
        (false, KeyOp::Install, None, true),
        (false, KeyOp::Install, step, false),
        (true, KeyOp::Install, step, true),
        (true, KeyOp::Use, step, false),
    ] {
        let mut host = Host::new("a", 0);
        if is_unsaved {
            query(&mut host, KeyOp::Install, NEW, None);
            assert!(save(&mut host, Input::Unsaved));
        }
        query(&mut host, op, OLD, claim);
        assert_eq!(
            save(&mut host, Input::Unsaved),
            saves,
            "{is_unsaved} {op:?} {claim:?}"
        );
    }
}

#[test]
fn a_key_query_that_is_saved_late_stops_an_ordinary_rotation_but_no_exclusion() {
    for (plan, is_stopped) in [(ordinary(), true), (exclusive(NEW), false)] {
        let mut cluster = Cluster::new();
        cluster.a.disk = Disk::Hangs;
        query(&mut cluster.a, KeyOp::Install, OTHER, None);
        cluster.start(plan, 10);
        cluster.a.disk = Disk::Works;
        cluster.run(300);
        if is_stopped {
            assert_eq!(cluster.stop().cause, Cause::Superseded);
        } else {
            assert_eq!(*cluster.last(), Progress::Switched);
        }
    }
}

#[test]
fn a_change_by_the_operator_stops_an_exclusive_rotation() {
    let mut cluster = Cluster::new();
    cluster.start(exclusive(NEW), 10);
    let change = Change::Replace(key(OTHER));
    cluster.a.manager.push(Input::Change { id: 1, change });
    cluster.run(100);
    assert_eq!(cluster.stop().cause, Cause::Superseded);
}

fn start_exclusive_on_b(cluster: &mut Cluster) {
    let (id, plan, timeout) = (id(2), exclusive(OTHER), Duration::from_secs(30));
    cluster.b.manager.push(Input::Start { id, plan, timeout });
}

#[test]
fn a_leader_stops_when_it_loses_its_own_lease_before_any_keyring_is_saved() {
    let mut cluster = Cluster::new();
    cluster.start(ordinary(), 10);
    cluster.a.disk = Disk::Hangs;
    start_exclusive_on_b(&mut cluster);
    cluster.run(300);
    assert_eq!(cluster.stop().cause, Cause::Superseded);
}

#[test]
fn a_leader_that_never_had_its_own_lease_names_its_rival() {
    let mut cluster = Cluster::new();
    start_exclusive_on_b(&mut cluster);
    cluster.run(1000);
    cluster.start(exclusive(NEW), 10);
    cluster.run(5000);
    assert_eq!(cluster.stop().cause, Cause::Rival("b".to_owned()));
    assert_eq!(cluster.b.progress.last().unwrap().1, Progress::Switched);
}

/// Handles a request of an exclusive rotation. Returns the answer, if it comes at once.
fn request(host: &mut Host, request: ext::Request<'_>) -> Option<Vec<u8>> {
    host.shared.own_answers.clear();
    host.with(|manager, cx| {
        manager
            .follower
            .handle_request(cx, Source::Own(1), "a", &request.encode())
    });
    host.shared
        .own_answers
        .pop_front()
        .map(|(_, answer)| answer.to_vec())
}

#[test]
fn leaders_share_a_challenge_for_a_while_and_then_get_another() {
    let mut host = Host::new("a", 0);
    let first = request(&mut host, ext::Request::Challenge);
    assert_eq!(request(&mut host, ext::Request::Challenge), first);
    host.now += CHALLENGE_LIFETIME / 2;
    assert_ne!(request(&mut host, ext::Request::Challenge), first);
}

#[test]
fn a_sealed_key_is_refused_if_it_is_late_or_the_operator_replaces_the_key_meanwhile() {
    for (delay, is_replaced, keys) in [
        (Duration::ZERO, false, &[OLD, NEW][..]),
        (CHALLENGE_LIFETIME, false, &[OLD]),
        (Duration::ZERO, true, &[OTHER]),
    ] {
        let mut host = Host::new("a", 0);
        request(&mut host, ext::Request::Challenge);
        host.now += delay;
        request(&mut host, ext::Request::Key(b"sealed"));
        let job = host.shared.outputs.pop_front();
        if is_replaced {
            host.with(|manager, cx| {
                manager
                    .follower
                    .handle_operator(cx, 1, Change::Replace(key(OTHER)))
            });
            assert!(save(&mut host, Input::Saved(Ok(()))));
            assert!(matches!(
                host.shared.outputs.pop_front(),
                Some(Output::Changed { .. })
            ));
        }
        if let Some(Output::Job { id, .. }) = job {
            let result = Ok(KeyBytes(key(NEW).to_text().as_bytes().to_vec().into()));
            host.with(|manager, cx| manager.handle_input(cx, Input::JobDone { id, result }));
            save(&mut host, Input::Saved(Ok(())));
        }
        assert_eq!(host.keys(), keys, "{delay:?} {is_replaced}");
    }
}

#[test]
fn a_flood_of_sealed_keys_starts_a_limited_number_of_jobs() {
    let mut host = Host::new("a", 0);
    request(&mut host, ext::Request::Challenge);
    for _ in 0..2 * WAITING_STEPS_MAX {
        request(&mut host, ext::Request::Key(b"sealed"));
    }
    let jobs = std::iter::from_fn(|| host.shared.outputs.pop_front());
    assert_eq!(jobs.count(), WAITING_STEPS_MAX);
}

/// Sends an order under the key with this number. Returns the reply, if an authentic one comes at once.
fn order(host: &mut Host, number: u8, step: &str, text: &str) -> Option<Reply> {
    let challenge = Challenge::default();
    let binding = Binding::new(b"", step, ("a", "a"), &challenge);
    let sealed =
        host.with(|_, cx| messages::seal(cx, &key(number), &binding.context("order"), text).unwrap());
    let answer = request(host, ext::Request::Step(&[&challenge[..], &sealed].concat()))?;
    messages::open(&key(number), &binding.context("done"), &answer).map(|text| Reply::parse(&text))
}

/// A note revokes host keys, and a stolen host knows the cluster's key.
#[test]
fn a_note_is_stored_only_if_a_held_back_key_authenticates_it() {
    for (before, number, is_stored) in [
        (holding(NEW), NEW, true),
        (holding(NEW), OLD, false),
        (ring(&[OLD]), OLD, false),
    ] {
        let mut host = Host::new("a", 0);
        host.set_ring(before);
        order(&mut host, number, CONTROL, &Control::Note("revokes").to_string());
        assert_eq!(
            host.shared.outputs.pop_front().is_some(),
            is_stored,
            "{:?}",
            host.keys()
        );
    }
}

#[test]
fn a_host_that_has_finished_a_rotation_confirms_the_last_step_again_and_refuses_a_withdrawal() {
    let mut host = Host::new("a", 0);
    host.set_ring(ring(&[NEW]));
    assert_eq!(
        order(&mut host, NEW, Step::Remove.as_str(), ""),
        Some(Reply::Done(None))
    );
    let reply = order(&mut host, NEW, CONTROL, &Control::Withdraw(1).to_string());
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
        query(&mut cluster.a, KeyOp::Install, OTHER, None);
        if is_replaced {
            change_by_hand(&mut cluster.a, Change::Replace(key(NEW)));
        }
        cluster.run(1000);
        assert_eq!(cluster.b.keys().contains(&OTHER), !is_replaced);
    }
}

#[test]
fn key_queries_are_not_gossiped_from_a_manual_installation_until_its_withdrawal() {
    let mut cluster = Cluster::new();
    let withdrawal = Change::Withdraw(key(NEW).fingerprint().to_string());
    for (change, is_gossiped) in [(Change::Install(key(NEW)), false), (withdrawal, true)] {
        change_by_hand(&mut cluster.a, change);
        cluster.run(10);
        query(&mut cluster.a, KeyOp::Install, OTHER, None);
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
        .set_holding(cluster.a.now, KeyRestriction::AcceptsPlaintext);
    cluster.a.disk = Disk::Works;
    cluster.run(10);

    change_by_hand(&mut cluster.a, Change::Replace(key(OTHER)));
    cluster.start(ordinary(), 10);
    assert_eq!(cluster.a.keys(), [NEW]);
    assert_eq!(
        cluster.stop().cause,
        Cause::Invalid(keyring::NOT_FULLY_ENCRYPTED.to_owned())
    );
}

#[test]
fn only_a_saved_change_stops_a_rotation_and_clears_the_warning_about_a_missed_switch() {
    for (disk, is_saved) in [(Disk::Fails, false), (Disk::Works, true)] {
        let mut cluster = Cluster::new();
        cluster.start(ordinary(), 10);
        cluster.a.node.set_missed_switch(Some(MissedSwitch {
            member: ([10, 0, 0, 2], 7946).into(),
            key: key(NEW).fingerprint(),
            is_held: false,
        }));
        cluster.a.disk = disk;
        change_by_hand(&mut cluster.a, Change::Replace(key(NEW)));
        cluster.run(100);
        assert_eq!(matches!(cluster.last(), Progress::Stopped(_)), is_saved);
        assert_eq!(cluster.a.node.missed_switch().is_none(), is_saved);
    }
}

#[test]
fn a_rotation_without_a_lease_stops_when_another_leader_changes_the_keyring() {
    let mut cluster = Cluster::new();
    cluster.start(Plan::Stepwise { key: key(NEW) }, 10);
    start_exclusive_on_b(&mut cluster);
    cluster.run(300);
    assert_eq!(cluster.stop().cause, Cause::Superseded);
}

#[test]
fn a_withdrawal_stops_when_the_rotation_of_its_key_renews_its_lease() {
    let mut cluster = Cluster::new();
    start_exclusive_on_b(&mut cluster);
    cluster.run(300);
    // "b" seems to have restarted, which ends its lease on "a". The others do not hear of the withdrawal.
    cluster.a.hear_alive("b", 1, 2);
    cluster.b.is_silent = true;
    cluster.c.is_silent = true;
    let plan = Plan::Withdrawal {
        fingerprint: key(OTHER).fingerprint().to_string(),
        is_forced: false,
    };
    cluster.start(plan, 30);
    cluster.run(5500);
    assert_eq!(cluster.stop().cause, Cause::Superseded);
}

#[test]
fn a_cancelled_exclusive_rotation_releases_its_leases_at_once() {
    let mut cluster = Cluster::new();
    cluster.start(exclusive(NEW), 10);
    cluster.command(Command::Cancel, 100);
    assert_eq!(cluster.stop().cause, Cause::Cancelled);
    assert_eq!(cluster.hosts().map(holder), [None, None, None]);
}

#[test]
fn a_key_list_is_answered_during_a_rotation_and_names_no_primary_while_a_key_is_held_back() {
    let old = key(OLD).to_text();
    for (plan, primary) in [(ordinary(), old.as_str()), (exclusive(NEW), "")] {
        let mut cluster = Cluster::new();
        cluster.start(plan, 10);
        cluster.b.with(|manager, cx| {
            let no_key = KeyBytes::default();
            manager
                .follower
                .handle_query(cx, Source::Own(1), KeyOp::List, no_key, None);
        });
        let (_, answer) = cluster.b.shared.own_answers.pop_front().unwrap();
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
fn only_the_answer_to_a_plain_key_query_waits_until_the_snapshot_has_recorded_the_query() {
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

        query(&mut host, KeyOp::Install, NEW, claim);
        assert!(save(&mut host, Input::Saved(Ok(()))));
        assert_eq!(is_answered_after_commit(&mut host, 1), claim.is_some());
        assert_eq!(is_answered_after_commit(&mut host, 9), claim.is_none());
    }
}

#[test]
fn a_locked_keyring_refuses_even_the_first_request_of_an_exclusive_rotation() {
    let mut host = Host::new("a", 0);
    host.ring.as_mut().unwrap().hold_by_hand(key(OTHER)).unwrap();
    let refusal = [REFUSAL, LOCKED.as_bytes()].concat();
    assert_eq!(request(&mut host, ext::Request::Challenge), Some(refusal));
}

/// Offers a sealed key for the current challenge. Returns the job that opens it.
fn offer_sealed_key(host: &mut Host) -> JobId {
    request(host, ext::Request::Challenge);
    request(host, ext::Request::Key(b"sealed"));
    match host.shared.outputs.pop_front() {
        Some(Output::Job { id, .. }) => id,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_sealed_key_is_refused_after_a_new_challenge_but_not_after_a_plain_key_query() {
    for has_new_challenge in [true, false] {
        let mut host = Host::new("a", 0);
        let id = offer_sealed_key(&mut host);
        if has_new_challenge {
            host.now += CHALLENGE_LIFETIME / 2;
            request(&mut host, ext::Request::Challenge);
        } else {
            query(&mut host, KeyOp::Install, OTHER, None);
            assert!(save(&mut host, Input::Saved(Ok(()))));
        }
        let result = Ok(KeyBytes(key(NEW).to_text().as_bytes().to_vec().into()));
        host.with(|manager, cx| manager.handle_input(cx, Input::JobDone { id, result }));
        assert_eq!(save(&mut host, Input::Saved(Ok(()))), !has_new_challenge);
    }
}

#[test]
fn no_refusal_has_the_length_of_a_challenge() {
    let mut host = Host::new("a", 0);
    for len in 0..2 * size_of::<Challenge>() {
        let id = offer_sealed_key(&mut host);
        let result = Err("x".repeat(len));
        host.with(|manager, cx| manager.handle_input(cx, Input::JobDone { id, result }));
        let (_, answer) = host.shared.own_answers.pop_front().unwrap();
        assert!(
            answer.starts_with(REFUSAL) && answer.len() != size_of::<Challenge>(),
            "{len}"
        );
    }
}
