//! The complete output and requests of `install`, `use` and `remove`.
//!
//! The mock lacks the statistics of Fyrd's agent unless it is a `checking_agent`, so the command checks the change itself.
//!
//! See [`crate::cli::keys`] for the terms *held-back key*, *host key*, *recovery token* and *grant*.

use super::*;
use crate::rpc::types::{OwnKeyReport, StepResponse};

/// A cluster in which all members confirm a change, "b" loses it at a restart, and "c" has left.
fn cluster_with_warnings() -> MockAgent {
    let mut agent = MockAgent::new();
    agent.members.push(member("c", "left"));
    agent.without_storage.push("b");
    agent.rotation_state.granted.insert("d".to_owned());
    agent.set_stat(stats::HOST_KEY, "key-of-a");
    agent
}

/// An agent whose primary key is `K1`, and that performs a step with this result.
fn checking_agent(step: StepResponse) -> MockAgent {
    let mut agent = MockAgent::new();
    agent.set_stat(stats::OFFLINE_KEY_HOLDERS, "0");
    agent.set_stat(stats::PRIMARY_KEY, &fingerprint(K1));
    agent.rotation_responses.push_back(RotateResponse {
        step,
        ..response_with_event(RotateEvent::Stepped)
    });
    agent
}

/// A cluster in which "b" is listed as alive but does not answer.
fn cluster_with_silent_member() -> MockAgent {
    let mut agent = MockAgent::new();
    agent.silent.push("b");
    agent.keys.num_resp = 1;
    agent
}

#[test]
fn key_install_reports_left_and_failed_members_that_miss_the_key() {
    let mut agent = cluster_with_warnings();
    agent.members.push(member("e", "failed"));
    agent.set_stat(stats::DOUBTS, "no seed has answered");
    agent.run(&format!("install -print {K2}")).transcript.assert_is(
        "stderr: Warning: -print has no effect on this command
         stderr: Warning: the member list may be incomplete: no seed has answered
         ==> Installing key on all members...
         request: install <K2>
         ==> Successfully installed key!
         stderr: c has left and will not receive the new key. e (failed) did not receive the new key. Before 'keys use', *
         not asked: e failed",
    );
}

/// These are the members that miss the change, and those that would lose it at a restart.
#[test]
fn key_change_warns_about_members_that_could_be_locked_out() {
    let mut agent = cluster_with_warnings();

    agent
        .run(&format!("use {}", fingerprint(K2)))
        .transcript
        .assert_is(
            "==> Changing primary key on all members...
         request: list
         request: use <K2>
         ==> Successfully changed primary key!
         stderr: New hosts, and containers without a volume, need this key. *
         stderr: These members did not answer: c (left). They are locked out * 'fyrd keys recover'. * 'fyrd keys token NAME', *
         stderr: Warning: b will lose this change at the next restart: *",
        );

    agent.run(&format!("remove {K3}")).transcript.assert_is(
        "==> Removing key on all members...
         request: list
         request: remove <K3>
         ==> Successfully removed key!
         stderr: Warning: no member had the key K3, *
         stderr: These members did not answer: c (left). *
         stderr: Warning: b will lose this change at the next restart: *",
    );
}

/// Only a new primary key cancels the grants with which offline hosts may fetch the current one.
#[test]
fn reselecting_the_current_primary_key_prints_no_warning_about_offline_hosts() {
    for (key, warns) in [(K1, false), (K2, true)] {
        let mut agent = checking_agent(StepResponse::default());
        agent.rotation_state.granted.insert("d".to_owned());
        agent.set_stat(stats::HOST_KEY, "key-of-a");
        let outcome = agent.run(&format!("use {key}"));
        assert_eq!((outcome.is_ok, outcome.stderr.contains("grants")), (true, warns));
    }
}

#[test]
fn members_are_asked_about_their_storage_only_if_one_has_not_stored_the_change() {
    for is_stored in [true, false] {
        let mut agent = checking_agent(StepResponse {
            is_stored,
            ..StepResponse::default()
        });
        agent.without_storage.push("b");
        let outcome = agent.run(&format!("use {K2}"));
        assert_eq!(outcome.stderr.contains("b will lose this change"), !is_stored);
    }
}

#[test]
fn an_agent_of_an_older_version_changes_keys_only_with_force() {
    let mut agent = MockAgent::new();
    agent.set_stat(stats::PRIMARY_KEY, &fingerprint(K1));
    assert!(agent.run(&format!("use {K2}")).stderr.contains("older version"));
    assert!(agent.changes.is_empty());
    assert!(agent.run(&format!("use -force {K2}")).is_ok);
    assert!(agent.run(&format!("install {K3}")).is_ok);
}

/// They print the same warnings, and accept fingerprints.
#[test]
fn serf_compatible_flags_behave_like_the_subcommands() {
    let mut agent = cluster_with_warnings();
    agent.keys.keys = None;

    agent.run(&format!("-install={K2}")).transcript.assert_is(
        "==> Installing key on all members...
         request: install <K2>
         ==> Successfully installed key!
         stderr: c has left and will not receive the new key. *",
    );

    agent.run(&format!("-remove={K3}")).transcript.assert_is(
        "==> Removing key on all members...
         request: list
         request: remove <K3>
         ==> Successfully removed key!
         stderr: Warning: no member had the key K3, *
         stderr: These members did not answer: c (left). *
         stderr: Warning: b will lose this change at the next restart: *",
    );

    let mut agent = MockAgent::new();
    agent
        .run(&format!("-use={}", fingerprint(K2)))
        .transcript
        .assert_is(
            "==> Changing primary key on all members...
         request: list
         request: use <K2>
         ==> Successfully changed primary key!",
        );
}

/// `keys use` still works in this state, because it is the remedy.
#[test]
fn key_cannot_be_removed_while_some_members_encrypt_with_it() {
    let mut agent = MockAgent::new();
    agent.keys.primary_keys = Some(vec![(K1.to_owned().into(), 1), (K2.to_owned().into(), 1)]);
    for form in ["remove ", "-remove="] {
        agent.run(&format!("{form}{K1}")).transcript.assert_is(
            "==> Removing key on all members...
             request: list
             error: Error removing key: K1 is still the primary key on 1 of 2 members*",
        );
    }
    assert!(agent.run(&format!("use {K1}")).is_ok);
}

#[test]
fn keys_use_is_refused_if_a_member_lacks_the_key() {
    let mut agent = MockAgent::new();
    agent.keys.keys.as_mut().unwrap()[1].1 = 1;
    agent.run(&format!("use {K2}")).transcript.assert_is(
        "==> Changing primary key on all members...
         request: list
         in doubt: 1 of 2 members lack key K2
         stderr: A host may have joined after the new key was installed: *
         error: Error changing primary key: cannot confirm that every member has K2; *",
    );
}

#[test]
fn use_flag_changes_nothing_if_a_member_lacks_the_key_unless_forced() {
    let mut agent = MockAgent::new();
    agent.keys.keys.as_mut().unwrap()[1].1 = 1;
    agent.run(&format!("-use={K2}")).transcript.assert_is(
        "==> Changing primary key on all members...
         request: list
         stderr: Nothing was changed: K2 is missing on 1 of 2 members, * Repeat 'keys -install', *
         error: Error changing primary key: 1/2 nodes reported failure",
    );
    assert!(!agent.run(&format!("-use={}", fingerprint(K2))).is_ok);
    assert!(agent.changes.is_empty());

    agent.run(&format!("-use={K2} -force"));
    assert_eq!(agent.changes, ["use-key"]);
}

#[test]
fn use_flag_is_refused_if_a_member_is_silent_or_its_complete_key_list_lacks_the_key() {
    for row @ (answers, truncated, holders, is_sent) in [
        (3, false, 3, true),
        (3, false, 2, false),
        (2, false, 2, false),
        (2, false, 1, false),
        (3, true, 3, true),
        (3, true, 2, true),
        (3, true, 1, false),
        // The member whose list is truncated or missing could switch alone.
        (3, true, 0, false),
        (2, false, 0, false),
        // All members reject the change themselves.
        (3, false, 0, true),
    ] {
        let mut agent = MockAgent::new();
        agent.members.extend([member("c", "alive"), member("d", "left")]);
        agent.keys.num_nodes = 3;
        agent.keys.num_resp = answers;
        agent.keys.keys.as_mut().unwrap()[1].1 = holders;
        if truncated {
            agent.keys.messages = [("b".to_owned(), "truncated key list response".to_owned())].into();
        }

        agent.run(&format!("-use={K2}"));
        assert_eq!(agent.changes == ["use-key"], is_sent, "{row:?}");
    }
}

#[test]
fn refused_key_removal_names_unresponsive_members_on_stderr_if_output_is_piped() {
    let mut agent = cluster_with_silent_member();
    agent.run(&format!("remove {K2}")).transcript.assert_is(
        "==> Removing key on all members...
         request: list
         request: ping
         stderr: These members did not answer: b.
         in doubt: b no answer
         stderr: * 'fyrd ping NAME' first*
         error: Error removing key: cannot confirm that every member has a key other than K2; *",
    );
    agent.is_screen = true;
    let shown = agent.run(&format!("remove {K2}")).stderr;
    assert!(
        !shown.contains("did not answer") && shown.contains("fyrd ping"),
        "{shown}"
    );

    let mut agent = MockAgent::new();
    agent.members.push(member("c", "failed"));
    agent.run(&format!("remove {K2}")).transcript.assert_is(
        "==> Removing key on all members...
         request: list
         in doubt: c failed
         error: Error removing key: cannot confirm *",
    );
}

#[test]
fn partial_key_change_explains_how_to_restore_the_unresponsive_member() {
    let mut agent = cluster_with_silent_member();
    agent.run(&format!("-use={K2} -force")).transcript.assert_is(
        "==> Changing primary key on all members...
         request: use <K2>
         request: ping
         stderr: These members did not answer: b. They are locked out * pipe that key to 'fyrd keys recover'. *
         stderr: * 'fyrd ping NAME' first*
         error: Error changing primary key: not all members have confirmed",
    );
}

#[test]
fn key_change_refused_by_a_member_shows_its_error_without_a_lockout_warning() {
    let mut agent = cluster_with_warnings();
    agent.keys.num_err = 1;
    agent.keys.messages = [
        ("a".to_owned(), format!("holds back {}", fingerprint(K3))),
        ("b".to_owned(), "disk full".to_owned()),
    ]
    .into();
    agent.run(&format!("-use={K2} -force")).transcript.assert_is(
        "==> Changing primary key on all members...
         request: use <K2>
         K3 is held back on a
         stderr: A rotation with -without or -here is unfinished *
         stderr: To finish -without, *
         stderr: To finish -here, * once all hosts use this key, run: fyrd keys remove -here
         stderr: Cancelling locks these hosts out, *
         stderr: To cancel -without, *: fyrd keys remove FINGERPRINT
         stderr: To cancel -here, *: fyrd keys remove -here FINGERPRINT
         failed: b disk full
         error: Error changing primary key: not all members have confirmed",
    );
}

#[test]
fn keys_use_has_the_agent_wait_for_a_restarting_member_unless_it_is_forced_or_in_serfs_form() {
    let mut agent = checking_agent(StepResponse::default());
    agent.rotation_responses.push_front(RotateResponse {
        doubts: [("c".to_owned(), "left".to_owned())].into(),
        ..response_with_event(RotateEvent::Waiting)
    });
    agent.run(&format!("use {K2}")).transcript.assert_is(
        "==> Changing primary key on all members...
         request: Use key=<K2>
         stderr: Waiting for members that may be restarting: c
         stderr: Each member that has left gets up to 120 s to return. *force-leave -prune NAME' ends the wait.
         ==> Successfully changed primary key!
         stderr: New hosts, and containers without a volume, need this key. *",
    );

    for (form, waits) in [("use ", true), ("use -force ", false), ("-use=", false)] {
        let mut agent = checking_agent(StepResponse::default());
        assert!(agent.run(&format!("{form}{K2}")).is_ok);
        assert_eq!(agent.start_request.timeout > 0, waits, "{form}");
    }
}

/// Other hosts that have missed it may refuse the key.
#[test]
fn a_host_that_has_missed_a_rotation_rejoins_after_its_switch_even_if_the_step_fails() {
    for error in ["", "1/2 nodes reported failure"] {
        let mut agent = checking_agent(StepResponse {
            rejoin: "address-of-b".to_owned(),
            error: error.to_owned(),
            ..StepResponse::default()
        });
        let outcome = agent.run(&format!("use {K2}"));
        assert_eq!(outcome.is_ok, error.is_empty());
        assert!(
            format!("{:?}", outcome.transcript).contains("join address-of-b"),
            "{outcome:?}"
        );
    }
}

#[test]
fn cancelling_an_unfinished_rotation_reports_whether_all_members_confirmed() {
    let mut agent = MockAgent::new();
    agent.set_stat(
        stats::HELD_BACK,
        &format!("{} (installed by hand)", fingerprint(K3)),
    );
    agent.rotation_responses = [
        response_with_event(RotateEvent::Done),
        stopped(StopCause::Timeout),
    ]
    .into();

    let command = format!("remove -force {}", fingerprint(K3).to_uppercase());
    agent.run(&command).transcript.assert_is(
        "==> Removing held-back key K3 from all members...
         request: Withdraw key=K3 force
         ==> Successfully removed key!",
    );

    agent
        .run(&format!("remove {}", fingerprint(K3)))
        .transcript
        .assert_is(
            "==> Removing held-back key K3 from all members...
         request: Withdraw key=K3
         in doubt: c failed
         error: Error removing key: not every member answered. *",
        );

    agent.changes.clear();
    assert!(!agent.run("remove hand").is_ok);
    assert!(agent.run(&format!("remove {}", fingerprint(K2))).is_ok);
    assert_eq!(agent.changes, ["remove-key"]);
}

/// The output also says if the step was already done, and includes the agent's warnings.
#[test]
fn key_change_with_the_here_flag_prints_the_local_keyring() {
    let own_key = |key, held_back| OwnKeyReport {
        cipher: "aes".to_owned(),
        fingerprint: fingerprint(key),
        held_back,
    };

    let mut agent = MockAgent::new();
    agent.set_stat(stats::DOUBTS, "no seed has answered");
    agent.own_keys = vec![own_key(K2, true), own_key(K1, false)];

    agent.run("use -here").transcript.assert_is(
        "request: use -here
         K2 aes encrypts held back
         K1 aes decrypts
         stderr: * Once all hosts use this key, finish with 'fyrd keys remove -here'.",
    );

    agent.own_keys = vec![own_key(K2, false)];
    agent.run("use -here").transcript.assert_is(
        "request: use -here
         K2 aes encrypts
         stderr: Nothing was changed: *",
    );

    agent.set_stat(stats::KEY_WARNING, "the keyring cannot be written");
    agent.hosts.revocations.push("c by b".to_owned());
    agent.run("remove -here").transcript.assert_is(
        "request: remove -here
         K2 aes encrypts
         stderr: Warning: the keyring cannot be written.
         stderr: Revoked host keys *
         stderr: c by b",
    );
}

#[test]
fn only_members_that_ack_no_ping_are_named_as_unresponsive() {
    let mut agent = MockAgent::new();
    agent.keys.num_resp = 1;
    // Both members ack the ping.
    let outcome = agent.run(&format!("use -force {K2}"));
    assert!(!outcome.stderr.contains("did not answer"), "{outcome:?}");

    agent.silent = vec!["a", "b"];
    assert!(
        agent
            .run("list")
            .stderr
            .starts_with("These members did not answer: a, b.")
    );
    agent.silent.clear();
    assert!(
        agent
            .run("list")
            .stderr
            .starts_with("Failed to gather member keys")
    );
}
