//! Single steps in a cluster of three hosts, led by "a". The hosts "x" and "n0" to "n11" exist only in member lists.

use std::assert_matches;

use super::*;
use crate::rotation::testing::{Cluster, Disk, Host, NEW, OLD, key, ring, rotation_id, switch_command};
use crate::rotation::{Input, Plan, StepOptions};
use crate::serf::Command;

fn plan(verb: Verb, number: u8, options: StepOptions) -> Plan {
    Plan::Single(SingleStep {
        verb,
        key: KeyChoice::Key(key(number)),
        options,
    })
}

/// A cluster in which all hosts have these keys.
fn cluster_with(keys: &[u8]) -> Cluster {
    let mut cluster = Cluster::new();
    for host in cluster.hosts() {
        host.set_ring(ring(keys));
        host.node.assume_joined();
    }
    cluster
}

/// Runs a step that waits for no member.
fn run(cluster: &mut Cluster, plan: Plan) -> Result<Box<StepReport>, Objection> {
    cluster.start(plan, 0);
    cluster.run(5000);
    match cluster.last_progress() {
        Progress::Stepped(result) => result.clone(),
        other => panic!("{other:?}"),
    }
}

fn use_new(cluster: &mut Cluster) -> Result<Box<StepReport>, Objection> {
    run(cluster, plan(Verb::Use, NEW, StepOptions::default()))
}

fn sees_leave(host: &mut Host, name: &str) {
    host.receive_alive(name, 9, 1);
    host.receive_dead(name, name);
}

fn force_leave(host: &mut Host, name: &str) {
    let command = Command::ForceLeave {
        name: name.to_owned(),
        prune: false,
    };
    host.node.handle_command(host.now, CommandId(7), command);
}

fn offline(name: &str, doubt: Doubt) -> Result<Box<StepReport>, Objection> {
    Err(Objection::Offline([(name.to_owned(), doubt)].into()))
}

#[test]
fn a_key_is_replaced_with_five_requests_that_say_whether_it_was_stored() {
    let mut cluster = cluster_with(&[OLD]);
    for (verb, number) in [(Verb::Install, NEW), (Verb::Use, NEW), (Verb::Remove, OLD)] {
        let result = run(&mut cluster, plan(verb, number, StepOptions::default())).unwrap();
        assert_eq!((result.report.responses, result.report.errors), (3, 0));
        assert!(result.is_stored_by_all() && !result.has_removed_nothing);
    }

    assert_eq!(
        cluster.b.requests,
        ["install", "last list", "use", "last list", "remove"]
    );
    assert_eq!(cluster.hosts().map(|host| host.keys()), [[NEW]; 3]);
}

#[test]
fn a_member_that_lacks_the_key_stops_the_switch() {
    let mut cluster = cluster_with(&[OLD, NEW]);
    cluster.c.set_ring(ring(&[OLD]));
    assert_matches!(
        use_new(&mut cluster),
        Err(Objection::Lacking {
            lacking: 1,
            asked: 3,
            ..
        })
    );
    assert_eq!(cluster.b.keys(), [OLD, NEW]);
}

#[test]
fn a_silent_member_is_named() {
    let mut cluster = cluster_with(&[OLD, NEW]);
    cluster.c.is_unreachable = true;
    let doubts = [("c".to_owned(), Doubt::Silent)].into();
    assert_eq!(use_new(&mut cluster), Err(Objection::Unconfirmed(doubts)));
}

#[test]
fn the_old_key_stays_while_a_member_has_not_stored_the_switch() {
    let mut cluster = cluster_with(&[OLD, NEW]);
    cluster.c.disk = Disk::IsFull;
    let forced = StepOptions {
        is_forced: true,
        ..StepOptions::default()
    };
    assert!(
        !run(&mut cluster, plan(Verb::Use, NEW, forced))
            .unwrap()
            .is_stored_by_all()
    );

    let remove = || plan(Verb::Remove, OLD, StepOptions::default());
    assert_matches!(run(&mut cluster, remove()), Err(Objection::Unsaved(_)));
    cluster.c.disk = Disk::Works;
    assert_matches!(run(&mut cluster, remove()), Ok(_));
}

#[test]
fn a_host_that_only_another_member_has_seen_stops_a_switch_until_it_is_removed_or_skipped() {
    let mut cluster = cluster_with(&[OLD, NEW]);
    sees_leave(&mut cluster.c, "x");
    assert_eq!(use_new(&mut cluster), offline("x", Doubt::Offline));

    // The member "c" misses the removal.
    cluster.c.is_unreachable = true;
    force_leave(&mut cluster.a, "x");
    cluster.run(20_000);
    cluster.c.is_unreachable = false;
    assert_eq!(cluster.c.node.absent_key_holders().len(), 1);
    assert_matches!(use_new(&mut cluster), Ok(_));

    for (skip_left, is_serf_form) in [(true, false), (false, true)] {
        let mut cluster = cluster_with(&[OLD, NEW]);
        sees_leave(&mut cluster.a, "x");
        sees_leave(&mut cluster.c, "x");
        let options = StepOptions {
            skip_left,
            is_serf_form,
            ..StepOptions::default()
        };
        assert_matches!(run(&mut cluster, plan(Verb::Use, NEW, options)), Ok(_));
    }
}

#[test]
fn such_a_host_stops_a_rotation_too() {
    let mut cluster = cluster_with(&[OLD]);
    sees_leave(&mut cluster.c, "x");
    cluster.start(Plan::ordinary(), 30);
    cluster.command(switch_command(&[OLD]), 1000);

    let stop = cluster.expect_stopped();
    assert_eq!(
        (&stop.cause, stop.doubts.get("x")),
        (&Cause::MembersLeft, Some(&Doubt::Offline))
    );
    assert_eq!(cluster.b.keys(), [OLD]);
}

#[test]
fn a_leader_that_has_switched_alone_still_stops_for_a_host_that_has_left() {
    for is_rotation in [false, true] {
        let mut cluster = cluster_with(&[OLD, NEW]);
        for host in cluster.hosts() {
            sees_leave(host, "x");
        }
        cluster.a.set_ring(ring(&[NEW, OLD]));
        cluster.run(121_000);

        if is_rotation {
            cluster.start(Plan::ordinary(), 30);
            cluster.command(switch_command(&[OLD]), 1000);
            assert_eq!(cluster.expect_stopped().cause, Cause::MembersLeft);
        } else {
            assert_matches!(use_new(&mut cluster), Err(Objection::Offline(_)));
        }
        assert_eq!(cluster.b.keys(), [OLD, NEW]);
    }
}

#[test]
fn a_removal_is_recorded_only_if_it_is_stored() {
    let mut cluster = cluster_with(&[NEW, OLD]);
    cluster.c.disk = Disk::IsFull;
    let forced = StepOptions {
        is_forced: true,
        ..StepOptions::default()
    };
    run(&mut cluster, plan(Verb::Remove, OLD, forced)).unwrap();

    let is_removed = |host: &Host| {
        let marks = &host.node.key_history().unwrap().marks;
        let mark = marks.iter().find(|mark| mark.key == key(OLD).fingerprint());
        mark.map(|mark| mark.is_removed)
    };
    assert_eq!(
        [&cluster.b, &cluster.c].map(is_removed),
        [Some(true), Some(false)]
    );
}

#[test]
fn holders_beyond_the_ten_names_of_a_report_stop_a_switch() {
    for (count, expected) in [(10, None), (11, offline("c", Doubt::KnowsMoreOffline).err())] {
        let mut cluster = cluster_with(&[OLD, NEW]);
        cluster.c.is_unreachable = true;
        for number in 0..count {
            let name = format!("n{number}");
            sees_leave(&mut cluster.c, &name);
            force_leave(&mut cluster.a, &name);
        }
        cluster.run(20_000);
        cluster.c.is_unreachable = false;
        assert_eq!(use_new(&mut cluster).err(), expected, "{count}");
    }
}

#[test]
fn a_step_waits_for_a_member_that_has_just_left() {
    let mut cluster = cluster_with(&[OLD, NEW]);
    sees_leave(&mut cluster.a, "x");
    cluster.start(plan(Verb::Use, NEW, StepOptions::default()), 10);
    cluster.run(9000);
    let left = Doubt::Absent(Some(MemberStatus::Left));
    assert_eq!(
        cluster.last_progress(),
        &Progress::Waiting([("x".to_owned(), left.clone())].into())
    );
    assert!(cluster.b.requests.is_empty());

    cluster.run(2000);
    assert_eq!(cluster.last_progress(), &Progress::Stepped(offline("x", left)));
}

#[test]
fn steps_that_overlap_do_not_block_each_other() {
    let mut cluster = cluster_with(&[OLD, NEW]);
    for (number, host) in cluster.hosts().into_iter().enumerate() {
        for second in 0..2 {
            host.manager.push(Input::Start {
                id: rotation_id(10 + 2 * number as u64 + second),
                plan: plan(Verb::Use, NEW, StepOptions::default()),
                timeout: Duration::ZERO,
            });
        }
    }
    cluster.run(3000);

    for host in cluster.hosts() {
        assert_eq!(host.progress.len(), 2);
        for (_, progress) in &host.progress {
            assert_matches!(progress, Progress::Stepped(Ok(result)) if result.report.errors == 0);
        }
    }
}

#[test]
fn serfs_form_lists_no_keys_if_that_could_crash_serf() {
    for (count, is_listed) in [(16, true), (17, false)] {
        let mut cluster = cluster_with(&Vec::from_iter(1..=count));
        let options = StepOptions {
            is_serf_form: true,
            ..StepOptions::default()
        };
        let result = run(&mut cluster, plan(Verb::Remove, NEW, options)).unwrap();
        assert_eq!(
            (result.has_skipped_listing, cluster.b.requests.len() == 2),
            (!is_listed, is_listed)
        );
    }
}
