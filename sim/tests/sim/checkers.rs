//! Tests the checkers: each must detect a planted bug, and report nothing in the same world without the bug.

use std::time::Duration;

use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
use fyrd_core::serf::{Answer, Command, MemberStatus, Tags};
use fyrd_core::wire::Suspect;
use fyrd_keys::{Key, Keyring};
use fyrd_sim::check::{
    Checker, DurableClocks, EventualAccuracy, ExactlyOnce, FailuresDetected, Gossips, HandledOnce, InOrder,
    KnowHostKeys, MonotonicClocks, NoFalseFailure, QueriesComplete, QuietRotation, Recorded, Sealed,
    ViewsAgree, Watch, WithinBounds,
};
use fyrd_sim::fault::Fault;
use fyrd_sim::{Disk, HostId, World, WorldConfig};

use crate::support::{secs, user_event};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const NEW_KEY: &str = "ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";

/// A cluster of six hosts, encrypted if there is a key.
fn cluster(key: Option<&str>) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(4);
    config.key = key.map(|text| text.parse().expect("a key"));
    config.compress = false;
    // Skip no periodic push/pull, so that bugs in them show up sooner.
    config.profile.push_pull_thinning = 1;
    let mut world = World::new(config);
    world.tap();
    let hosts = world.cluster(6);
    (world, hosts)
}

/// Runs `scenario` under one checker, with and without a bug. Asserts that there is no finding without it, and returns
/// the first finding with it.
fn finding_for_bug(
    key: Option<&str>,
    checker: impl Fn() -> Box<dyn Checker>,
    fault: impl Fn(&[HostId]) -> Fault,
    scenario: impl Fn(&mut World, &[HostId], &mut Watch),
) -> String {
    let run = |with_fault: bool| {
        let (mut world, hosts) = cluster(key);
        let mut watch = Watch::with(vec![checker()]);
        watch.run_for(&mut world, secs(3));
        if with_fault {
            world.plant(fault(&hosts));
        }
        scenario(&mut world, &hosts, &mut watch);
        watch
            .findings()
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };

    assert_eq!(
        run(false),
        Vec::<String>::new(),
        "nothing is wrong without the bug"
    );
    let found = run(true);
    found.first().expect("the planted bug is found").clone()
}

fn send_event(world: &mut World, host: HostId) {
    let event = user_event("deploy", b"hidden");
    assert_eq!(world.ask(host, event), Answer::Done);
}

#[test]
fn the_checker_detects_one_senders_events_delivered_out_of_order() {
    let found = finding_for_bug(
        None,
        || Box::new(InOrder::default()),
        |hosts| Fault::DelayEvent(hosts[2]),
        |world, hosts, watch| {
            for _ in 0..2 {
                send_event(world, hosts[0]);
                watch.run_for(world, secs(1));
            }
        },
    );

    assert!(
        found.contains("n2 got event 'deploy' (1) of n0 after (2)"),
        "{found}"
    );
}

/// Tells all hosts of a suspicion of the third one, which a healthy node refutes.
fn suspect_falsely(world: &mut World, hosts: &[HostId]) {
    let suspect = Suspect {
        refused: false,
        incarnation: 1,
        node: "n2",
        from: "n4",
    };
    let mut plain = Vec::new();
    suspect.encode(&mut plain);
    for &host in hosts {
        let from = world.host(hosts[4]).addr();
        world.forge(from, host, plain.clone());
    }
}

#[test]
fn the_checker_detects_a_live_node_that_stays_listed_as_failed() {
    let found = finding_for_bug(
        None,
        || Box::new(EventualAccuracy::default()),
        |hosts| Fault::DropRefutations(hosts[2]),
        |world, hosts, watch| {
            suspect_falsely(world, hosts);
            watch.run_for(world, secs(900));
        },
    );

    assert!(found.contains("sees n2 as Some(Failed)"), "{found}");
}

#[test]
fn the_checker_detects_a_healthy_node_being_declared_failed() {
    let found = finding_for_bug(
        None,
        || Box::new(NoFalseFailure::default()),
        |hosts| Fault::DropRefutations(hosts[2]),
        |world, hosts, watch| {
            watch.run_for(world, secs(10));
            suspect_falsely(world, hosts);
            watch.run_for(world, secs(30));
        },
    );

    assert!(found.contains("has declared n2 failed"), "{found}");
}

/// While a host's I/O is blocked, the others are right to list it as failed.
#[test]
fn a_host_with_blocked_io_may_be_declared_failed() {
    let (mut world, hosts) = cluster(None);
    let mut watch = Watch::with(vec![Box::new(EventualAccuracy::default())]);
    world.block_io(hosts[2]);
    watch.run_for(&mut world, secs(900));
    assert_eq!(world.host(hosts[0]).status_of("n2"), Some(MemberStatus::Failed));

    world.unblock_io(hosts[2]);
    watch.run_for(&mut world, secs(900));
    assert!(watch.findings().is_empty(), "{:?}", watch.findings());
}

#[test]
fn the_checker_detects_a_dead_node_that_stays_listed_as_alive() {
    let found = finding_for_bug(
        None,
        || Box::new(FailuresDetected::default()),
        |hosts| Fault::AnswerWhenDead(hosts[2]),
        |world, hosts, watch| {
            world.crash(hosts[2]);
            watch.run_for(world, secs(300));
        },
    );

    assert!(
        found.contains("sees n2 as Some(Alive), which has been down"),
        "{found}"
    );
}

#[test]
fn the_checker_detects_a_stale_member_list() {
    let found = finding_for_bug(
        None,
        || Box::new(ViewsAgree::default()),
        |hosts| Fault::MissUpdates(hosts[2]),
        |world, hosts, watch| {
            let tags = Tags::from([("role".to_owned(), "web".to_owned())]);
            world.command(hosts[1], Command::SetTags(tags));
            watch.run_for(world, secs(300));
        },
    );

    assert!(found.contains("n2 still believes"), "{found}");
}

#[test]
fn the_checker_detects_a_lost_or_duplicated_event() {
    let scenario = |world: &mut World, hosts: &[HostId], watch: &mut Watch| {
        send_event(world, hosts[0]);
        watch.run_for(world, secs(600));
    };
    let checker = || Box::new(ExactlyOnce::default()) as Box<dyn Checker>;

    let found = finding_for_bug(None, checker, |hosts| Fault::SwallowEvent(hosts[2]), scenario);
    assert!(found.contains("n2 has not heard of event 'deploy'"), "{found}");
    let found = finding_for_bug(None, checker, |hosts| Fault::RepeatEvent(hosts[2]), scenario);
    assert!(found.contains("n2 heard of event 'deploy' (1) twice"), "{found}");
}

#[test]
fn the_checker_detects_a_member_that_has_stopped_gossiping() {
    let found = finding_for_bug(
        None,
        || Box::new(Gossips::default()),
        |hosts| Fault::StopGossip(hosts[2]),
        |world, hosts, watch| {
            world.command(hosts[2], Command::Query(Default::default()));
            watch.run_for(world, secs(5));
        },
    );
    assert!(found.contains("n2 has not gossiped its query"), "{found}");
}

#[test]
fn the_checker_expects_no_gossip_of_a_query_that_returns_to_its_restarted_sender() {
    let mut world = World::new(WorldConfig::new(1));
    world.tap();
    let hosts = world.cluster(2);
    let mut watch = Watch::with(vec![Box::new(Gossips::default())]);
    watch.run_for(&mut world, secs(3));
    world.freeze(hosts[1]);
    world.command(hosts[0], Command::Query(Default::default()));
    watch.run_for(&mut world, secs(1));
    world.crash(hosts[0]);
    world.start(hosts[0]);
    watch.run_for(&mut world, secs(1));

    // The query returns while its sender is alone, and the sender has a peer by the next check.
    world.thaw(hosts[1]);
    assert!(world.run_until(secs(1), |world| world.host(hosts[0]).queries().len() == 2));
    world.join_without_replay(hosts[0], hosts[1]);
    watch.run_for(&mut world, secs(5));
    assert_eq!(watch.findings(), []);
}

#[test]
fn the_checker_detects_a_lost_query_response_and_a_query_handled_twice() {
    let scenario = |world: &mut World, hosts: &[HostId], watch: &mut Watch| {
        world.host_mut(hosts[4]).responder = Some(b"answer".to_vec());
        world.net.links.cut(hosts[2], hosts[4]);
        world.command(hosts[2], Command::Query(Default::default()));
        watch.run_for(world, secs(5));
    };
    let checker = || Box::new(QueriesComplete::default()) as Box<dyn Checker>;

    let found = finding_for_bug(None, checker, |hosts| Fault::SkipRetries(hosts[2]), scenario);
    assert!(found.contains("n4 has no answer in query"), "{found}");
    let found = finding_for_bug(None, checker, |hosts| Fault::RepeatQuery(hosts[3]), scenario);
    assert!(found.contains("n3 ran query"), "{found}");
}

#[test]
fn the_checker_detects_a_decreasing_incarnation_or_lamport_clock() {
    // All cases plant the same bug. They differ in what the node sends before it loses its state.
    let forget_after = |action: fn(&mut World, HostId)| {
        let run = |with_fault: bool| {
            let (mut world, hosts) = cluster(None);
            let mut watch = Watch::with(vec![Box::new(MonotonicClocks::default())]);
            action(&mut world, hosts[2]);
            watch.run_for(&mut world, secs(20));
            if with_fault {
                world.plant(Fault::Forget(hosts[2]));
            }
            watch.look(&mut world);
            watch
                .findings()
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(run(false), Vec::<String>::new());
        run(true).join("\n")
    };

    let incarnation = forget_after(|world, host| {
        world.command(
            host,
            Command::SetTags(Tags::from([("a".to_owned(), "b".to_owned())])),
        );
    });
    assert!(
        incarnation.contains("the incarnation of n2 went from 2 to 1"),
        "{incarnation}"
    );

    let event = forget_after(send_event);
    assert!(event.contains("the event time of n2 went from 2 to 1"), "{event}");
    assert!(event.contains("the member time of n2 went from"), "{event}");

    let query = forget_after(|world, host| {
        world.command(host, Command::Query(Default::default()));
    });
    assert!(query.contains("the query time of n2 went from 2 to 1"), "{query}");
}

#[test]
fn the_checkers_detect_a_snapshot_lost_in_a_restart() {
    let found = |fault: Option<fn(HostId) -> Fault>| {
        let mut world = World::new(WorldConfig::new(4));
        let hosts: Vec<_> = (0..4)
            .map(|number| world.add_with(&format!("n{number}"), |config| config.records = true))
            .collect();
        for &host in &hosts[1..] {
            world.join_without_replay(host, hosts[0]);
        }
        let mut watch = Watch::with(vec![
            Box::new(MonotonicClocks::default()),
            Box::new(ExactlyOnce::default()),
        ]);
        watch.run_for(&mut world, secs(10));
        send_event(&mut world, hosts[1]);
        watch.run_for(&mut world, secs(10));
        world.crash(hosts[2]);
        if let Some(fault) = fault {
            world.plant(fault(hosts[2]));
        }
        world.start(hosts[2]);
        watch.look(&mut world);
        // Without its snapshot the host is new, so only a replay repeats the event.
        world.join(hosts[2], hosts[0]);
        watch.run_for(&mut world, secs(30));
        watch
            .findings()
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n")
    };

    assert_eq!(found(None), "");
    let found = found(Some(Fault::LoseMemory));
    assert!(found.contains("the event time of n2 went from 2 to 1"), "{found}");
    assert!(found.contains("n2 heard of event 'deploy' (1) twice"), "{found}");
}

/// Runs `scenario` on four hosts with snapshots, with and without a bug in the third. Asserts that there is no finding
/// without it, and returns the findings with it.
fn findings_with_snapshots(
    checker: impl Fn() -> Box<dyn Checker>,
    fault: fn(HostId) -> Fault,
    scenario: impl Fn(&mut World, &[HostId], &mut Watch),
) -> String {
    let run = |with_fault: bool| {
        let mut world = World::new(WorldConfig::new(4));
        world.tap();
        let hosts: Vec<_> = (0..4)
            .map(|number| world.add_with(&format!("n{number}"), |config| config.records = true))
            .collect();
        for &host in &hosts[1..] {
            world.join_without_replay(host, hosts[0]);
        }
        let mut watch = Watch::with(vec![checker()]);
        watch.run_for(&mut world, secs(10));
        if with_fault {
            world.plant(fault(hosts[2]));
        }
        scenario(&mut world, &hosts, &mut watch);
        let found = watch.findings().iter().map(ToString::to_string);
        found.collect::<Vec<_>>().join("\n")
    };

    assert_eq!(run(false), "", "nothing is wrong without the bug");
    run(true)
}

fn restart(world: &mut World, hosts: &[HostId], watch: &mut Watch) {
    watch.look(world);
    world.crash(hosts[2]);
    world.set_disk(hosts[2], Disk::Swift);
    world.start(hosts[2]);
    watch.look(world);
    world.join_without_replay(hosts[2], hosts[0]);
    watch.run_for(world, secs(30));
}

#[test]
fn the_checker_detects_an_event_that_a_restarted_host_skips() {
    let checker = || Box::new(ExactlyOnce::default()) as Box<dyn Checker>;
    let found = findings_with_snapshots(checker, Fault::SwallowEvent, |world, hosts, watch| {
        world.crash(hosts[2]);
        send_event(world, hosts[0]);
        watch.run_for(world, secs(30));
        world.start(hosts[2]);
        watch.run_for(world, secs(600));
    });
    assert!(found.contains("n2 has not heard of event 'deploy'"), "{found}");
}

#[test]
fn the_checker_detects_a_member_that_lacks_a_peers_host_key() {
    let found = finding_for_bug(
        Some(KEY),
        || Box::new(KnowHostKeys::default()),
        |hosts| Fault::StopGossip(hosts[2]),
        |world, hosts, watch| {
            for &host in hosts {
                world.install_host_key(host);
            }
            watch.run_for(world, secs(700));
        },
    );
    assert!(found.contains("lacks the host key of n2"), "{found}");
}

#[test]
fn the_checker_detects_clock_values_sent_before_they_are_stored() {
    // Peers receive the messages, and the node crashes before its disk has stored the clocks. A hung disk delays output
    // for 250 ms, and a failed disk exempts the node.
    let checker = || Box::new(DurableClocks::default()) as Box<dyn Checker>;
    for disk in [Disk::Slow(Duration::from_millis(450)), Disk::Hangs] {
        let found = findings_with_snapshots(checker, Fault::SayStored, |world, hosts, watch| {
            world.set_disk(hosts[2], disk);
            send_event(world, hosts[2]);
            world.command(hosts[2], Command::Query(Default::default()));
            let tags = Tags::from([("role".to_owned(), "web".to_owned())]);
            world.command(hosts[2], Command::SetTags(tags));
            watch.run_for(world, Duration::from_millis(400));
            restart(world, hosts, watch);
        });
        for what in [
            "incarnation 2, and must be at 3",
            "event time 1, and must be at 2",
            "query time 1, and must be at 2",
        ] {
            assert!(found.contains(&format!("n2 begins anew at {what}")), "{found}");
        }
    }
}

#[test]
fn the_checker_detects_an_event_or_query_handled_again_after_a_restart() {
    let checker = || Box::new(HandledOnce::default()) as Box<dyn Checker>;
    let found = findings_with_snapshots(checker, Fault::SkipRecords, |world, hosts, watch| {
        send_event(world, hosts[0]);
        let names = |world: &World| world.host(hosts[2]).user_events().len();
        assert!(world.run_until(secs(10), |world| names(world) == 1));
        world.command(hosts[0], Command::Query(Default::default()));
        assert!(world.run_until(secs(10), |world| !world.host(hosts[2]).queries().is_empty()));
        restart(world, hosts, watch);
    });

    assert!(found.contains("n2 handled event 'deploy' (1) again"), "{found}");
    assert!(found.contains("n2 handled query "), "{found}");
}

#[test]
fn the_checker_detects_records_that_are_never_written_to_disk() {
    let checker = || Box::new(Recorded::default()) as Box<dyn Checker>;
    let found = findings_with_snapshots(checker, Fault::SkipCommits, |world, hosts, watch| {
        world.set_disk(hosts[2], Disk::Fails);
        watch.run_for(world, secs(10));
        world.set_disk(hosts[2], Disk::Slow(Duration::from_millis(300)));
        send_event(world, hosts[0]);
        watch.run_for(world, secs(10));
    });
    assert!(found.contains("n2 has not stored Marks"), "{found}");
}

#[test]
#[ignore = "slow"]
fn the_checker_detects_a_table_that_grows_without_bound() {
    let found = finding_for_bug(
        None,
        || Box::new(WithinBounds::default()),
        |hosts| Fault::SwallowResults(hosts[2]),
        |world, _, watch| watch.run_for(world, secs(600)),
    );
    assert!(found.contains("n2: exchanges were never empty"), "{found}");

    // Eventually the table also exceeds its size limit.
    let (mut world, hosts) = cluster(None);
    let mut watch = Watch::with(vec![Box::new(WithinBounds::default())]);
    world.plant(Fault::SwallowResults(hosts[2]));
    watch.run_for(&mut world, secs(3600));
    let found: Vec<_> = watch.findings().iter().map(ToString::to_string).collect();
    assert!(
        found
            .iter()
            .any(|found| found.contains("n2 holds 93 exchanges, at most 92 may be")),
        "{found:?}"
    );
}

#[test]
fn the_checker_detects_an_unencrypted_datagram_or_stream_message() {
    let checker = || {
        let ring = Keyring::new(KEY.parse::<Key>().expect("a key"));
        Box::new(Sealed::new(ring, Vec::new(), vec![b"hidden".to_vec()])) as Box<dyn Checker>
    };
    let scenario = |world: &mut World, hosts: &[HostId], watch: &mut Watch| {
        send_event(world, hosts[2]);
        watch.run_for(world, secs(90));
    };

    let found = finding_for_bug(Some(KEY), checker, |hosts| Fault::SendPlain(hosts[2]), scenario);
    assert!(found.contains("n2 sent a datagram that no key opens"), "{found}");
    let found = finding_for_bug(Some(KEY), checker, |hosts| Fault::DialPlain(hosts[2]), scenario);
    assert!(
        found.contains("n2 sent a stream message that no key opens"),
        "{found}"
    );
}

#[test]
fn the_checker_detects_the_plaintext_traffic_of_an_unencrypted_cluster() {
    // Ineffective encryption cannot be planted, so the checker is run on an unencrypted world instead.
    let (mut world, hosts) = cluster(None);
    let ring = Keyring::new(KEY.parse::<Key>().expect("a key"));
    let mut watch = Watch::with(vec![Box::new(Sealed::new(
        ring,
        Vec::new(),
        vec![b"hidden".to_vec()],
    ))]);

    send_event(&mut world, hosts[2]);
    world.run_for(secs(2));
    // Confirm that the marker is visible on the wire.
    let packets = world.tapped();
    assert!(
        packets
            .iter()
            .any(|packet| packet.bytes.windows(6).any(|window| window == b"hidden"))
    );

    world.tap();
    send_event(&mut world, hosts[3]);
    watch.run_for(&mut world, secs(2));
    let found: Vec<_> = watch.findings().iter().map(ToString::to_string).collect();
    for expected in ["no key opens", "shows 'hidden'"] {
        assert!(found.iter().any(|found| found.contains(expected)), "{found:?}");
    }
}

#[test]
fn the_checker_detects_a_key_rotation_that_locks_a_member_out() {
    let found = finding_for_bug(
        Some(KEY),
        || Box::new(QuietRotation::default()),
        |hosts| Fault::SkipInstall(hosts[2]),
        |world, hosts, watch| {
            watch.run_for(world, secs(200));
            let [old, new] =
                [KEY, NEW_KEY].map(|text| KeyBytes(text.parse::<Key>().expect("a key").to_wire()));
            for (op, key) in [(KeyOp::Install, &new), (KeyOp::Use, &new), (KeyOp::Remove, &old)] {
                let key = key.clone();
                world.command(hosts[0], Command::Keys { op, key });
                watch.run_for(world, secs(10));
            }
            watch.run_for(world, secs(20));
        },
    );

    assert!(found.contains("n2 could not read"), "{found}");
}
