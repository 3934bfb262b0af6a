//! Runs whole `keys` command lines against a mock agent, and checks the requested key changes and the
//! warnings.
//!
//! See [`crate::cli::keys`] for the terms *held-back key*, *host key* and *recovery token*.

mod changes;
mod listings;
mod rotations;

use super::survey::tests::{K1, K2, K3};
use super::testing::{MockAgent, listing, member};
use crate::rpc::stats;
use crate::rpc::types::{HostReport, RotateEvent, RotateResponse, StopCause};

const LONG_AGO: &str = "2026-01-01";
const RECENTLY: &str = "2999-01-01";

fn fingerprint(key: &str) -> String {
    key.parse::<fyrd_keys::Key>().unwrap().fingerprint().to_string()
}

fn response_with_event(event: RotateEvent) -> RotateResponse {
    RotateResponse {
        event,
        ..RotateResponse::default()
    }
}

/// The response of a rotation that has stopped while the member "c" is failed.
fn stopped(cause: StopCause) -> RotateResponse {
    RotateResponse {
        cause,
        doubts: [("c".to_owned(), "failed".to_owned())].into(),
        ..response_with_event(RotateEvent::Stopped)
    }
}

fn host_report(name: &str, state: &str, day: &str) -> HostReport {
    HostReport {
        name: name.to_owned(),
        fingerprint: format!("key-of-{name}"),
        state: state.to_owned(),
        day: day.to_owned(),
        is_own: name == "a",
        ..HostReport::default()
    }
}

/// A mock agent that leads a rotation successfully, in a cluster whose members all have these keys.
fn rotation_leader(keys: &[&str]) -> MockAgent {
    let mut agent = MockAgent::new();
    agent.set_stat(stats::HELD_BACK, "");
    agent.rotation_responses = [RotateEvent::Surveyed, RotateEvent::Switched, RotateEvent::Done]
        .map(response_with_event)
        .into();
    agent.rotation_responses[0].survey = listing(keys);
    agent
}

#[test]
fn key_switch_or_removal_requires_force_while_a_member_is_failed() {
    for (form, change) in [
        ("-remove=", "remove-key"),
        ("remove ", "remove-key"),
        ("use ", "use-key"),
        ("-use=", "use-key"),
    ] {
        let mut agent = MockAgent::new();
        agent.members.push(member("c", "failed"));
        assert!(!agent.run(&format!("{form}{K2}")).is_ok, "{form}");
        assert!(agent.changes.is_empty(), "{form}");

        let forced = agent.run(&format!("-force {form}{K2}"));
        assert!(forced.is_ok && forced.stderr.contains("c (failed)"), "{forced:?}");
        assert_eq!(agent.changes, [change]);
    }
}

/// `keys use` with the same fingerprint fails, and changes nothing.
#[test]
fn removing_the_key_of_an_unfinished_rotation_cancels_that_rotation() {
    for (form, changes) in [
        ("remove ", &["Withdraw"][..]),
        ("-remove=", &["Withdraw"]),
        ("use ", &[]),
    ] {
        let mut agent = MockAgent::new();
        agent.set_stat(stats::HELD_BACK, &fingerprint(K3));
        agent
            .rotation_responses
            .push_back(response_with_event(RotateEvent::Done));
        let outcome = agent.run(&format!("{form}{}", fingerprint(K3)));
        assert_eq!(agent.changes, changes, "{form}");
        assert_eq!(outcome.is_ok, !changes.is_empty(), "{outcome:?}");
    }
}

#[test]
fn failed_command_warns_of_lockout_only_after_a_partial_primary_key_change() {
    for (flag, answers, refusals, warns) in [
        ("use", 1, 0, true),
        ("install", 1, 0, false),
        ("use", 1, 1, false),
    ] {
        let mut agent = MockAgent::new();
        agent.members[1] = member("b", "failed");
        agent.keys.num_resp = answers;
        agent.keys.num_err = refusals;
        let outcome = agent.run(&format!("-{flag}={K2} -force"));
        assert!(
            !outcome.is_ok && outcome.stderr.contains("b (failed)"),
            "{outcome:?}"
        );
        assert_eq!(outcome.stderr.contains("locked out"), warns, "{outcome:?}");
    }
}

#[test]
fn unfinished_rotation_resumes_only_when_the_new_key_is_named() {
    for (keys, newest, is_named) in [
        (&[K1, K2][..], &[K2][..], true),
        (&[K1, K2], &[K1, K2], false),
        (&[K1, K2, K3], &[K2], false),
    ] {
        let mut agent = rotation_leader(keys);
        agent.rotation_state.newest = newest.iter().copied().map(fingerprint).collect();
        let outcome = agent.run("rotate");
        assert_eq!(agent.changes, ["Start"]);
        assert_eq!(
            outcome
                .stderr
                .contains("was installed last. If it is the new key"),
            is_named,
            "{outcome:?}"
        );
    }
    let mut agent = rotation_leader(&[K1, K2]);
    agent.rotation_state.newest.insert(fingerprint(K2));
    assert!(agent.run(&format!("rotate {}", fingerprint(K2))).is_ok);
    assert_eq!(agent.changes, ["Start", "Switch", "Finish"]);
}

/// A host cannot fetch it if it has missed an earlier key change, or with `-offline=0s`.
#[test]
fn rotation_promises_automatic_rejoin_only_if_an_offline_host_can_fetch_the_key() {
    for (duration, is_behind, promises) in [("1h", false, true), ("1h", true, false), ("0s", false, false)] {
        let mut agent = rotation_leader(&[K1]);
        agent.set_stat(stats::HOST_KEY, "key-of-a");
        agent.members.push(member("c", "failed"));
        agent.hosts.hosts.push(host_report("c", "trusted", LONG_AGO));
        if is_behind {
            agent.rotation_state.behind.insert("c".to_owned());
        }
        let outcome = agent.run(&format!("rotate -offline={duration}"));
        assert!(outcome.is_ok, "{outcome:?}");
        assert_eq!(outcome.stdout.contains("automatically"), promises, "{outcome:?}");
    }
}

#[test]
fn keys_renew_prints_the_fingerprint_of_the_new_host_key() {
    let mut agent = MockAgent::new();
    agent.hosts.hosts = ["b", "a"]
        .map(|name| host_report(name, "trusted", LONG_AGO))
        .into();
    let outcome = agent.run("renew");
    assert!(
        outcome.is_ok && outcome.stdout.contains("The new host key is key-of-a"),
        "{outcome:?}"
    );
}

/// "Ready" refers to `keys rotate -without`, the rotation after a theft.
#[test]
fn host_listing_reports_ready_only_if_all_live_hosts_could_get_a_new_key() {
    for (other, is_disk_full, young, is_ready) in [
        (host_report("b", "trusted", LONG_AGO), false, &[][..], true),
        (host_report("offline", "changed", RECENTLY), false, &[], true),
        (host_report("b", "trusted", LONG_AGO), true, &[], false),
        (host_report("b", "trusted", RECENTLY), false, &["b"], false),
        (host_report("b", "no-key", ""), false, &[], false),
    ] {
        let mut agent = MockAgent::new();
        agent.set_stat(stats::HOST_KEY, "key-of-a");
        agent.hosts.hosts = vec![host_report("a", "trusted", ""), other];
        if is_disk_full {
            agent.rotation_state.cannot_save.insert("b".to_owned());
        }
        let json: serde_json::Value = serde_json::from_str(&agent.run("hosts -format=json").stdout).unwrap();
        assert_eq!(json["ready"], is_ready, "{json}");
        assert_eq!(json["young"], serde_json::json!(young), "{json}");

        agent.is_screen = true;
        let shown = agent.run("hosts").stdout;
        assert_eq!(shown.contains("would reach all live hosts"), is_ready, "{shown}");
    }
}

#[test]
fn truncated_key_list_prevents_the_rotation() {
    let mut agent = rotation_leader(&[K1]);
    let messages = &mut agent.rotation_responses[0].survey.messages;
    messages.insert("b".to_owned(), "truncated key list response".to_owned());
    assert!(!agent.run("rotate").is_ok);
    assert_eq!(agent.changes, ["Start"]);
}

/// It suggests `-offline` only if the agent has host keys, and `force-leave` only after a timeout.
#[test]
fn stopped_rotation_suggests_only_the_remedies_that_apply() {
    for (cause, has_host_keys) in [
        (StopCause::Timeout, true),
        (StopCause::Timeout, false),
        (StopCause::Refused, false),
    ] {
        let mut agent = rotation_leader(&[K1]);
        if has_host_keys {
            agent.set_stat(stats::HOST_KEY, "key-of-a");
        }
        agent.rotation_responses[1] = RotateResponse {
            cause,
            holders: 2,
            doubts: [("c".to_owned(), "failed".to_owned())].into(),
            ..response_with_event(RotateEvent::Stopped)
        };

        let advice = agent.run(&format!("rotate {K2}")).stderr;

        assert_eq!(agent.changes, ["Start", "Switch"]);
        assert!(
            advice.contains(&format!("keys rotate {}' to resume", fingerprint(K2))),
            "{advice}"
        );
        assert_eq!(advice.contains("-offline"), has_host_keys, "{advice}");
        assert_eq!(
            advice.contains("force-leave"),
            cause == StopCause::Timeout,
            "{advice}"
        );
    }
}
