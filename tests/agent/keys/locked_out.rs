//! The `-here` steps and the cluster-wide key commands on a host that has missed a rotation.

use crate::support::Agent;
use crate::support::lockout::{
    NEW, OLD, WRONG, assert_no_event_is_lost, cluster, give_key, key_count, miss_rotation,
    pair_with_missed_switch, run_step, wait_for_status,
};

#[test]
fn only_the_last_step_advises_a_restart_and_only_after_the_rejoin() {
    let [a] = cluster(["a"]);
    for key in [WRONG, NEW] {
        let [installed, used, removed] = give_key(&a, key);
        assert!(
            !installed.contains("Once all hosts") && !installed.contains("restart"),
            "{installed}"
        );
        assert!(
            used.contains("'fyrd keys remove -here'") && !used.contains("restart"),
            "{used}"
        );
        assert!(removed.contains("once this host has rejoined"), "{removed}");
    }
}

#[test]
fn a_host_that_gets_a_wrong_key_first_loses_no_event() {
    let [a, mut b] = cluster(["a", "b"]);
    miss_rotation(&mut b, &a);
    assert_no_event_is_lost(&[&a, &b], || {
        give_key(&b, WRONG);
        assert_eq!(b.cli(&["join", &a.address()]).code, Some(1));
        give_key(&b, NEW);
    });
}

#[test]
fn a_host_that_missed_only_the_switch_keeps_the_current_key_and_is_told_to_use_it() {
    let [a, b] = pair_with_missed_switch();
    let fingerprint = &a.info()["encryption"]["primary_key"];

    let outputs = ["install", "use", "remove"].map(|step| run_step(&b, step, NEW));
    assert_eq!(key_count(&b), 2);
    for output in outputs {
        assert_eq!(output.code, Some(1));
        assert!(
            output.stdout.contains(&format!("'fyrd keys use {fingerprint}'")),
            "{output:?}"
        );
    }

    assert_no_event_is_lost(&[&a, &b], || {
        b.cli(&["keys", "use", fingerprint]).success();
    });
}

/// After a theft, the member with the other key can be the attacker.
#[test]
fn a_missed_switch_does_not_block_the_replacement_of_all_keys() {
    let [a, b] = pair_with_missed_switch();
    for step in ["install", "use", "remove"] {
        assert_eq!(b.cli(&["join", &a.address()]).code, Some(1));
        assert!(b.info()["encryption"].contains_key("missed_key"));
        run_step(&b, step, WRONG).success();
    }
    assert_eq!(key_count(&b), 1);
}

#[test]
fn a_host_that_no_member_refuses_needs_a_fresh_key_and_can_remove_the_others() {
    let [a] = cluster(["a"]);
    a.cli(&["keys", "install", NEW]).success();
    for key in [OLD, NEW] {
        let refused = run_step(&a, "install", key);
        assert!(refused.stdout.contains("generate a new one"), "{refused:?}");
    }

    run_step(&a, "remove", "").success();
    assert_eq!(key_count(&a), 1);
}

#[test]
fn a_locked_out_host_that_is_given_a_key_that_it_has_is_not_told_to_generate_one() {
    let [a, mut b] = cluster(["a", "b"]);
    miss_rotation(&mut b, &a);
    b.wait_for_log("a uses a different key");
    b.cli(&["keys", "install", "-force", WRONG]).success();

    for (key, advice) in [(OLD, "a host that took part"), (WRONG, "run 'fyrd keys use ")] {
        let refused = run_step(&b, "install", key);
        assert!(
            refused.code == Some(1) && refused.stdout.contains(advice),
            "{refused:?}"
        );
    }
}

/// Requires that cluster-wide changes name `keys recover` if the host is locked out, and the usual advice if not.
fn assert_advice_of_refused_changes(host: &Agent, is_locked_out: bool) {
    let installed = host.cli(&["keys", "install", "-force", WRONG]);
    for step in ["use", "remove", "rotate"] {
        let refused = host.cli(&["keys", step, "-timeout=1s", WRONG]);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        if step == "rotate" {
            assert!(refused.stdout.contains("to resume"), "{refused:?}");
            assert_eq!(
                refused.stderr.contains("remove no member"),
                !is_locked_out,
                "{refused:?}"
            );
        }
        assert_eq!(
            refused.stdout.contains("'fyrd keys recover'"),
            is_locked_out,
            "{refused:?}"
        );
        assert_eq!(
            refused.stdout.contains("force-leave"),
            !is_locked_out,
            "{refused:?}"
        );
    }
    assert_eq!(
        installed.stderr.contains("repeat 'keys install'"),
        !is_locked_out,
        "{installed:?}"
    );
}

#[test]
fn a_refused_change_names_recover_on_a_locked_out_host_but_not_in_the_majority() {
    let [a, b, c] = cluster(["a", "b", "c"]);
    give_key(&c, NEW);
    for (observer, member) in [(&a, &c), (&c, &a), (&c, &b)] {
        wait_for_status(observer, member, "failed");
        observer.wait_for_log("uses a different key");
    }

    assert_advice_of_refused_changes(&c, true);
    assert_advice_of_refused_changes(&a, false);
}

#[test]
fn a_refused_change_does_not_name_recover_if_the_partner_has_no_key() {
    let [a, mut b] = cluster(["a", "b"]);
    b.kill();
    b.set_args(Vec::new());
    b.restart();
    a.wait_for_log("b does not use encryption");
    assert_advice_of_refused_changes(&a, false);
}
