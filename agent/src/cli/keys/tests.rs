//! Whole command lines against a scripted agent: which changes they request, and what they warn of.

mod changes;
mod listings;
mod rotations;

use super::survey::tests::{K1, K2, K3};
use super::testing::{Agent, listing, member};
use crate::rpc::stats;
use crate::rpc::types::{HostReport, RotateEvent, RotateResponse, StopCause};

const OLD: &str = "2026-01-01";
const YOUNG: &str = "2999-01-01";

fn fingerprint(key: &str) -> String {
    key.parse::<fyrd_keys::Key>().unwrap().fingerprint().to_string()
}

fn event(event: RotateEvent) -> RotateResponse {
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
        ..event(RotateEvent::Stopped)
    }
}

fn host(name: &str, state: &str, day: &str) -> HostReport {
    HostReport {
        name: name.to_owned(),
        fingerprint: format!("key-of-{name}"),
        state: state.to_owned(),
        day: day.to_owned(),
        is_own: name == "a",
        ..HostReport::default()
    }
}

/// An agent that leads a rotation to its end, in a cluster with these keys.
fn leader(keys: &[&str]) -> Agent {
    let mut agent = Agent::new();
    agent.set(stats::HELD_BACK, "");
    agent.progress = [RotateEvent::Surveyed, RotateEvent::Switched, RotateEvent::Done]
        .map(event)
        .into();
    agent.progress[0].survey = listing(keys);
    agent
}

#[test]
fn while_a_member_has_failed_a_key_is_used_or_removed_only_with_force() {
    for (form, change) in [
        ("-remove=", "remove-key"),
        ("remove ", "remove-key"),
        ("use ", "use-key"),
    ] {
        let mut agent = Agent::new();
        agent.members.push(member("c", "failed"));
        assert!(!agent.run(&format!("{form}{K2}")).is_ok, "{form}");
        assert!(agent.changes.is_empty(), "{form}");

        let forced = agent.run(&format!("-force {form}{K2}"));
        assert!(forced.is_ok && forced.stderr.contains("c (failed)"), "{forced:?}");
        assert_eq!(agent.changes, [change]);
    }
}

#[test]
fn only_remove_cancels_the_rotation_of_a_held_back_key() {
    for (form, changes) in [
        ("remove ", &["Withdraw"][..]),
        ("-remove=", &["Withdraw"]),
        ("use ", &[]),
    ] {
        let mut agent = Agent::new();
        agent.set(stats::HELD_BACK, &fingerprint(K3));
        agent.progress.push_back(event(RotateEvent::Done));
        let outcome = agent.run(&format!("{form}{}", fingerprint(K3)));
        assert_eq!(agent.changes, changes, "{form}");
        assert_eq!(outcome.is_ok, !changes.is_empty(), "{outcome:?}");
    }
}

#[test]
fn an_isolated_host_does_not_switch_to_a_key_that_it_is_told_to_remove() {
    let mut agent = Agent::new();
    agent.set(stats::MISSED_KEY, &fingerprint(K2));
    agent.keys.num_resp = 1;
    assert!(!agent.run(&format!("remove {K2}")).is_ok);
    assert!(agent.changes.is_empty());
}

#[test]
fn the_wait_for_a_member_that_may_be_restarting_ends_at_the_timeout() {
    let mut agent = Agent::new();
    agent.set(stats::RESTARTING, "c");
    assert!(agent.run(&format!("use -timeout=1ms {K2}")).is_ok);
    assert_eq!(agent.changes, ["use-key"]);
}

#[test]
fn a_failed_change_warns_of_a_lockout_only_if_some_members_have_switched_without_the_others() {
    for (flag, answers, refusals, warns) in [
        ("use", 1, 0, true),
        ("install", 1, 0, false),
        ("use", 1, 1, false),
    ] {
        let mut agent = Agent::new();
        agent.members[1] = member("b", "failed");
        agent.keys.num_resp = answers;
        agent.keys.num_err = refusals;
        let outcome = agent.run(&format!("-{flag}={K2}"));
        assert!(
            !outcome.is_ok && outcome.stderr.contains("b (failed)"),
            "{outcome:?}"
        );
        assert_eq!(outcome.stderr.contains("locked out"), warns, "{outcome:?}");
    }
}

#[test]
fn an_unfinished_rotation_is_resumed_by_name_and_advice_names_a_key_only_if_it_is_certain() {
    for (keys, newest, is_named) in [
        (&[K1, K2][..], &[K2][..], true),
        (&[K1, K2], &[K1, K2], false),
        (&[K1, K2, K3], &[K2], false),
    ] {
        let mut agent = leader(keys);
        agent.report.newest = newest.iter().copied().map(fingerprint).collect();
        let outcome = agent.run("rotate");
        assert_eq!(agent.changes, ["Start"]);
        assert_eq!(outcome.stderr.contains("is the new one"), is_named, "{outcome:?}");
    }
    let mut agent = leader(&[K1, K2]);
    agent.report.newest.insert(fingerprint(K2));
    assert!(agent.run(&format!("rotate {}", fingerprint(K2))).is_ok);
    assert_eq!(agent.changes, ["Start", "Switch", "Finish"]);
}

#[test]
fn an_offline_rotation_promises_a_return_only_if_a_host_can_fetch_its_token() {
    for (duration, is_behind, promises) in [("1h", false, true), ("1h", true, false), ("0s", false, false)] {
        let mut agent = leader(&[K1]);
        agent.set(stats::HOST_KEY, "key-of-a");
        agent.members.push(member("c", "failed"));
        agent.hosts.hosts.push(host("c", "trusted", OLD));
        if is_behind {
            agent.report.behind.insert("c".to_owned());
        }
        let outcome = agent.run(&format!("rotate -offline={duration}"));
        assert!(outcome.is_ok, "{outcome:?}");
        assert_eq!(outcome.stdout.contains("automatically"), promises, "{outcome:?}");
    }
}

#[test]
fn a_renewal_prints_the_key_of_this_host_and_fails_if_the_agent_has_ignored_it() {
    for (state, is_renewed) in [("trusted", true), ("", false)] {
        let mut agent = Agent::new();
        agent.hosts.hosts = vec![host("b", state, OLD), host("a", state, OLD)];
        let outcome = agent.run("renew");
        assert_eq!(outcome.is_ok, is_renewed, "{outcome:?}");
        assert_eq!(
            outcome.stdout.contains("The new host key is key-of-a"),
            is_renewed
        );
    }
}

#[test]
fn a_cluster_is_ready_for_a_theft_only_if_all_live_hosts_would_get_the_key() {
    for (other, is_disk_full, young, is_ready) in [
        (host("b", "trusted", OLD), false, &[][..], true),
        (host("offline", "changed", YOUNG), false, &[], true),
        (host("b", "trusted", OLD), true, &[], false),
        (host("b", "trusted", YOUNG), false, &["b"], false),
        (host("b", "no-key", ""), false, &[], false),
    ] {
        let mut agent = Agent::new();
        agent.set(stats::HOST_KEY, "key-of-a");
        agent.hosts.hosts = vec![host("a", "trusted", ""), other];
        if is_disk_full {
            agent.report.cannot_save.insert("b".to_owned());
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
fn a_rotation_changes_no_key_if_the_agent_cannot_skip_offline_hosts_or_list_all_keys() {
    let mut older = Agent::new();
    assert!(!older.run(&format!("rotate -offline=1h {K2}")).is_ok);
    assert!(older.changes.is_empty());

    let mut agent = leader(&[K1]);
    let messages = &mut agent.progress[0].survey.messages;
    messages.insert("b".to_owned(), "truncated key list response".to_owned());
    assert!(!agent.run("rotate").is_ok);
    assert_eq!(agent.changes, ["Start"]);
}

#[test]
fn a_stopped_rotation_advises_only_what_can_help() {
    for (cause, has_host_keys) in [
        (StopCause::Timeout, true),
        (StopCause::Timeout, false),
        (StopCause::Refused, false),
    ] {
        let mut agent = leader(&[K1]);
        if has_host_keys {
            agent.set(stats::HOST_KEY, "key-of-a");
        }
        agent.progress[1] = RotateResponse {
            cause,
            doubts: [("c".to_owned(), "failed".to_owned())].into(),
            ..event(RotateEvent::Stopped)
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
