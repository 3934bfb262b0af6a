//! The complete output and requests of `rotate`, with an agent that runs the rotation.
//!
//! See [`crate::cli::keys`] for the terms *host key*, *recovery token* and *grant*.

use super::*;
use crate::rpc::types::{RotationPrimary, RotationStage};

fn began(stage: RotationStage, removes: &str) -> RotateResponse {
    RotateResponse {
        stage,
        removes: removes.to_owned(),
        ..response_with_event(RotateEvent::Began)
    }
}

#[test]
fn rotation_prints_each_stage_and_each_warning_once() {
    let waiting = RotateResponse {
        event: RotateEvent::Waiting,
        ..stopped(StopCause::Timeout)
    };
    let mut agent = rotation_leader(&[K1]);
    agent.set_stat(stats::HOST_KEY, "key-of-a");
    agent.members.push(member("d", "left"));
    agent.late_members.push(member("f", "left"));
    agent.without_storage.push("b");
    agent.rotation_state.granted.insert("e".to_owned());
    agent.rotation_responses.truncate(1);
    agent.rotation_responses.extend([
        began(RotationStage::Install, ""),
        waiting.clone(),
        waiting,
        began(RotationStage::Use, ""),
        response_with_event(RotateEvent::Switched),
        began(RotationStage::Remove, &fingerprint(K1)),
        RotateResponse {
            members: 2,
            ..response_with_event(RotateEvent::Done)
        },
    ]);

    agent.run(&format!("rotate {K2}")).transcript.assert_is(
        "request: Start
         ==> Rotating from K1 (AES-256-GCM) to K2 (AES-128-GCM)...
         stderr: Warning: the new key cancels the pending grants of e. *
         request: Switch key=<K2> old=<K1> fallback=<K1>
         ==> Installing key K2 * on all members...
         waiting for c (failed)
         ==> Changing primary key on all members...
         request: Finish
         ==> Removing key K1 * from all members...
         stderr: d and f have left and will not receive the new key. *
         ==> Successfully rotated! All 2 members encrypt with K2 *
         New members need this key.
         'fyrd keys export' shows it.
         stderr: Warning: b will lose this change at the next restart: *",
    );
}

/// With `-print`, the output ends with that key.
#[test]
fn rotation_to_the_only_installed_key_removes_no_key() {
    let mut agent = rotation_leader(&[K2]);
    agent.rotation_responses[2].members = 1;
    agent.run(&format!("rotate -print {K2}")).transcript.assert_is(
        "request: Start
         ==> Rotating from no other key to K2 *
         request: Switch key=<K2>
         request: Finish
         ==> Successfully rotated! The only member encrypts with K2 *
         New members need this key.
         <K2>",
    );
}

#[test]
fn offline_flag_prints_recovery_tokens_before_the_old_key_is_removed() {
    let mut agent = rotation_leader(&[K1]);
    agent.set_stat(stats::HOST_KEY, "key-of-a");
    agent
        .members
        .extend(["c", "d", "e", "f"].map(|name| member(name, "failed")));
    agent.members.push(member("left", "left"));
    let trusted = ["a", "c", "d", "left", "granted"].map(|name| host_report(name, "trusted", LONG_AGO));
    agent.hosts.hosts = trusted.into();
    agent.hosts.hosts.extend([
        HostReport {
            remark: "has a new host key".to_owned(),
            ..host_report("e", "changed", LONG_AGO)
        },
        HostReport {
            last_seen: LONG_AGO.to_owned(),
            ..host_report("reaped", "trusted", LONG_AGO)
        },
        host_report("stolen", "revoked", LONG_AGO),
    ]);
    agent
        .hosts
        .tokens
        .insert("c".to_owned(), "token-for-c".to_owned());
    agent.rotation_state.behind.insert("d".to_owned());
    agent.rotation_state.granted.insert("granted".to_owned());

    agent
        .run(&format!("rotate -offline=1h {K2}"))
        .transcript
        .assert_is(
            r#"offline: c gets a recovery token
         offline: d needs its recovery token: *
         offline: e needs the new key by hand: has a new host key
         offline: f needs the new key by hand: its host key is not known here
         stderr: Hosts that have left or are no longer members do not return by themselves. *
         stderr: fyrd keys token reaped left
         request: Start members=c,d,e,f
         ==> Rotating from K1 *
         request: Switch key=<K2> old=<K1> fallback=<K1>
         request: hosts tokens=["c", "d"] grant=Some(3600)
         ==> Offline hosts that return in time fetch the new key automatically. *
         ==> On each host, pass its recovery token *
         c:
         token-for-c
         request: Finish
         stderr: left has left and will not receive the new key. *
         ==> Successfully rotated! *
         New members need this key.
         'fyrd keys export' shows it."#,
        );
}

#[test]
fn rotate_with_the_offline_flag_lists_at_most_fifty_former_members() {
    for (count, rest) in [
        (0, None),
        (50, None),
        (52, Some("'fyrd keys hosts' lists 2 more.")),
    ] {
        let mut agent = rotation_leader(&[K1]);
        agent.set_stat(stats::HOST_KEY, "key-of-a");
        let former = (0..count).map(|number| host_report(&format!("gone-{number}"), "trusted", LONG_AGO));
        agent.hosts.hosts = former.collect();
        let outcome = agent.run("rotate -offline=1h");
        assert!(outcome.stdout.starts_with("==> Rotating"), "{outcome:?}");
        assert!(!outcome.stdout.contains("token"), "{outcome:?}");
        assert_eq!(outcome.stderr.is_empty(), count == 0, "{outcome:?}");
        assert_eq!(outcome.stderr.matches("gone-").count(), count.min(50));
        assert_eq!(outcome.stderr.lines().nth(2), rest);
    }
}

#[test]
fn rotation_does_not_start_if_encryption_or_required_host_keys_are_missing() {
    let mut agent = rotation_leader(&[K1]);
    agent
        .run("rotate -offline=1h")
        .transcript
        .assert_is("error: Error rotating keys: -offline needs host keys, *");
    agent.set_stat(stats::ENCRYPTED, "false");
    for command in ["rotate", "rotate -without=b"] {
        let transcript = agent.run(command).transcript;
        transcript.assert_is("error: Error rotating key: encryption is not enabled *");
    }
}

#[test]
fn rotation_that_stops_while_listing_keys_reports_that_nothing_was_changed() {
    for (cause, problem, remedy) in [
        (
            StopCause::Timeout,
            "not every member answered (waited for 30 s)",
            "Bring these members back",
        ),
        (
            StopCause::Refused,
            "some members rejected the request",
            "Fix the errors above",
        ),
    ] {
        let mut agent = rotation_leader(&[K1]);
        agent.rotation_responses[0] = stopped(cause);

        agent.run("rotate").transcript.assert_is(&format!(
            "request: Start
             in doubt: c failed
             error: Error rotating keys: {problem}
             error: Nothing was changed.
             error: {remedy}*, then run the same command again to resume."
        ));
    }
}

#[test]
fn a_refused_key_changes_only_the_advice_about_missing_members() {
    for (cause, advice) in [
        (StopCause::Timeout, "'fyrd keys recover'"),
        (StopCause::Refused, "Fix the errors above"),
    ] {
        let mut agent = rotation_leader(&[K1]);
        agent.set_stat(stats::KEY_REFUSED_BY, "d");
        agent.rotation_responses[0] = stopped(cause);

        let error = agent.run("rotate").stderr;
        assert!(
            error.contains(advice) && !error.contains("force-leave"),
            "{error}"
        );
    }
}

#[test]
fn stopped_rotation_reports_which_keys_the_members_have_and_use() {
    use RotationPrimary::{Mixed, New, Restored, Unchanged};
    use RotationStage::{Install, Remove, Use};

    for (stage, primary, problem, state) in [
        (
            Install,
            Unchanged,
            "has the new key",
            "K2 * is installed on 2 of 3 members but is not in use*",
        ),
        (
            Install,
            Restored,
            "uses the new key",
            "Rolled back: K1 * is the primary key again*",
        ),
        (
            Use,
            Mixed,
            "uses the new key",
            "Some members encrypt with K2 and some with the old key*",
        ),
        (
            Remove,
            New,
            "has removed the old key",
            "The others encrypt with K2 *",
        ),
    ] {
        let mut agent = rotation_leader(&[K1]);
        agent.rotation_responses[1] = RotateResponse {
            stage,
            primary,
            holders: 2,
            members: 3,
            ..stopped(StopCause::Timeout)
        };

        agent.run(&format!("rotate {K2}")).transcript.assert_is(&format!(
            "request: Start
             ==> Rotating from K1 *
             request: Switch *
             in doubt: c failed
             error: Error rotating keys: not every member {problem} (waited for 30 s)
             error: {state}
             error: Bring these members back, *, then run 'fyrd keys rotate K2' to resume."
        ));
    }
}

/// The causes are a key that a member cannot save, another key change or rotation, and a stopped agent.
#[test]
fn stopped_rotation_gives_advice_specific_to_the_cause() {
    let unsaved = RotateResponse {
        cannot_save: ["c".to_owned()].into(),
        stage: RotationStage::Install,
        ..stopped(StopCause::Timeout)
    };
    let superseded = RotateResponse {
        reason: "the keyring has changed".to_owned(),
        ..stopped(StopCause::Superseded)
    };

    for (response, ending) in [
        (
            Some(unsaved),
            "in doubt: c failed
             error: Error rotating keys: not every member has stored the new key *
             error: K2 * is installed but is not in use, * run 'keys use -force K2' and 'keys remove -force K1'.
             error: Fix the errors above, *",
        ),
        (
            Some(superseded),
            "error: Error rotating keys: the keyring has changed.
             error: This rotation is abandoned: *",
        ),
        (
            Some(stopped(StopCause::Rival)),
            "error: Error rotating keys: another rotation is in progress, *
             error: K2 * is installed on *
             error: If the two started at the same time, *",
        ),
        (
            None,
            "error: Error rotating keys: the agent has stopped *
             error: Start the agent, then run 'fyrd keys rotate K2' on any member to resume.",
        ),
    ] {
        let mut agent = rotation_leader(&[K1]);
        agent.stops_during_rotation = true;
        agent.rotation_responses.truncate(1);
        agent.rotation_responses.extend(response);

        agent.run(&format!("rotate {K2}")).transcript.assert_is(&format!(
            "request: Start
             ==> Rotating from K1 *
             request: Switch *
             {ending}"
        ));
    }
}

const NANOS_PER_SECOND: u64 = 1_000_000_000;

#[test]
fn rotation_requests_the_long_rejoin_wait_only_without_timeout_and_offline() {
    for (flags, seconds) in [("", 120), ("-timeout=30s", 0), ("-offline=1h", 0)] {
        let mut agent = rotation_leader(&[K1]);
        agent.set_stat(stats::HOST_KEY, "key-of-a");
        assert!(agent.run(&format!("rotate {flags}")).is_ok);
        assert_eq!(
            agent.start_request.rejoin_wait,
            seconds * NANOS_PER_SECOND,
            "{flags}"
        );
        assert_eq!(agent.start_request.timeout, 30 * NANOS_PER_SECOND, "{flags}");
    }
}

#[test]
fn rotation_states_once_how_long_the_agent_waits_for_members_that_have_left() {
    let waiting_for = |name: &str| RotateResponse {
        doubts: [(name.to_owned(), "left".to_owned())].into(),
        ..response_with_event(RotateEvent::Waiting)
    };
    for (flags, stated) in [("", 120), ("-timeout=5s", 5), ("-timeout=1h", 3600)] {
        let mut agent = rotation_leader(&[K1]);
        agent.rotation_responses[0].rejoin_wait = stated * NANOS_PER_SECOND;
        agent.rotation_responses.insert(1, waiting_for("c"));
        agent.rotation_responses.insert(3, waiting_for("d"));

        let stderr = agent.run(&format!("rotate {flags}")).stderr;
        assert!(stderr.contains(&format!("up to {stated} s")), "{stderr}");
        assert_eq!(
            stderr.matches("'fyrd force-leave -prune NAME'").count(),
            1,
            "{stderr}"
        );
    }
}

/// `-timeout=30s` differs from the default, because it shortens the wait for members that have left.
#[test]
fn suggested_resume_command_has_a_timeout_exactly_if_one_was_given() {
    for flags in ["", " -timeout=30s"] {
        let mut agent = rotation_leader(&[K1]);
        agent.rotation_responses[2] = stopped(StopCause::Timeout);
        let stderr = agent.run(&format!("rotate{flags} {K2}")).stderr;
        assert!(
            stderr.ends_with(&format!("{}{flags}' to resume.", fingerprint(K2))),
            "{stderr}"
        );
    }
}

/// It repeats `-offline`, `-timeout`, `-skip-left` and `-print`, and has `-old` only for the keys that are still installed.
#[test]
fn suggested_resume_command_has_the_flags_for_the_remaining_work() {
    let mut agent = rotation_leader(&[K1, K2, K3]);
    agent.set_stat(stats::HOST_KEY, "key-of-a");
    agent.rotation_responses[2] = RotateResponse {
        stage: RotationStage::Remove,
        removes: fingerprint(K3),
        ..stopped(StopCause::Timeout)
    };
    let outcome = agent.run(&format!(
        "rotate -offline=1m -timeout=2m -skip-left -print -old={K1} -old={K3} {K2}"
    ));
    let ending = format!(
        "run 'fyrd keys rotate {} -old={} -offline=60s -timeout=120s -skip-left -print' to resume.",
        fingerprint(K2),
        fingerprint(K3)
    );
    assert!(!outcome.is_ok && outcome.stderr.ends_with(&ending), "{outcome:?}");
}

#[test]
fn offline_flag_is_not_suggested_unless_a_member_has_failed() {
    let mut agent = rotation_leader(&[K1]);
    agent.set_stat(stats::HOST_KEY, "key-of-a");
    agent.rotation_responses[0] = RotateResponse {
        doubts: [("b".to_owned(), "no answer".to_owned())].into(),
        ..response_with_event(RotateEvent::Stopped)
    };
    let outcome = agent.run("rotate");
    assert!(outcome.stderr.ends_with("to resume."), "{outcome:?}");
}

/// A member that is removed gets no token, so it would be locked out.
#[test]
fn stopped_offline_rotation_advises_waiting_for_the_failure_instead_of_a_removal() {
    let mut agent = rotation_leader(&[K1]);
    agent.set_stat(stats::HOST_KEY, "key-of-a");
    agent.rotation_responses[0] = RotateResponse {
        doubts: [("b".to_owned(), "no answer".to_owned())].into(),
        silent: ["b".to_owned()].into(),
        ..stopped(StopCause::Timeout)
    };

    let advice = agent.run("rotate -offline=1h").stderr;

    for part in [
        "'fyrd ping NAME'",
        "listed as failed",
        "run the same command again",
    ] {
        assert!(advice.contains(part), "{advice}");
    }
    assert!(!advice.contains("force-leave"), "{advice}");
}

#[test]
fn stopped_rotation_or_rollback_advises_a_ping_first_only_for_a_silent_member() {
    for command in ["rotate".to_owned(), format!("remove {}", fingerprint(K3))] {
        for (doubt, silent) in [("no answer", Some("b")), ("failed", None)] {
            let mut agent = rotation_leader(&[K1]);
            agent.set_stat(stats::HELD_BACK, &fingerprint(K3));
            agent.rotation_responses[0] = RotateResponse {
                doubts: [("b".to_owned(), doubt.to_owned())].into(),
                silent: silent.into_iter().map(str::to_owned).collect(),
                ..stopped(StopCause::Timeout)
            };

            let advice = agent.run(&command).stderr;
            let (first, _) = advice.split_once("force-leave").unwrap();
            assert_eq!(first.contains("'fyrd ping NAME'"), silent.is_some(), "{advice}");
        }
    }
}

#[test]
fn rotation_on_a_serf_agent_is_refused_with_the_manual_steps() {
    MockAgent::new()
        .run(&format!("rotate {K2}"))
        .transcript
        .assert_is(
            "error: Error rotating keys: the agent runs Serf, * 'fyrd keys install', 'use' and 'remove'",
        );
}

/// It prints its plan first. It also refuses to run on a host that would not get the key.
#[test]
fn rotation_with_excluded_hosts_refuses_to_lock_out_most_live_members() {
    let mut agent = rotation_leader(&[K1]);
    agent.set_stat(stats::HOST_KEY, "key-of-a");
    agent.rotation_state.granted.insert("away".to_owned());
    agent
        .members
        .extend([member("away", "failed"), member("absent", "failed")]);
    agent.hosts.hosts = ["a", "away", "former", "thief"]
        .map(|name| host_report(name, "trusted", LONG_AGO))
        .into();
    agent
        .hosts
        .hosts
        .push(host_report("revoked", "revoked", LONG_AGO));

    agent.run("rotate -without=thief").transcript.assert_is(
        "stderr: Warning: the new key cancels the pending grants of away. *
         request: hosts *
         gets the key: a this host
         away: away gets a recovery token; known since 2026-01-01
         shut out: thief named by -without
         shut out: b its host key is not known
         shut out: absent its host key is not known
         no token: former no longer a member; *
         error: Error rotating keys: only 0 other hosts would get the new key, and 1 live member not named *",
    );

    for (command, error) in [
        ("rotate -without=a", "This host will not: named by -without"),
        ("rotate -without=b -cipher=rot13", "Unknown cipher 'rot13'"),
    ] {
        let outcome = agent.run(command);
        assert!(outcome.stderr.contains(error), "{outcome:?}");
    }

    agent.hosts.hosts.remove(0);
    let outcome = agent.run("rotate -without=thief");
    assert!(
        outcome
            .stderr
            .ends_with("run this command on a host that will get the new key"),
        "{outcome:?}"
    );
    assert!(agent.changes.is_empty());
}

#[test]
fn rotation_that_stops_before_any_member_has_the_given_key_advises_the_same_command() {
    for step in [0, 1] {
        let mut agent = rotation_leader(&[K1]);
        agent.rotation_responses[step] = stopped(StopCause::Refused);
        let outcome = agent.run(&format!("rotate {K2}"));
        assert!(
            outcome.stderr.contains("run the same command again"),
            "{outcome:?}"
        );
        assert!(!outcome.stderr.contains(K2), "{outcome:?}");
    }
}
