//! `keys rotate -offline`: a rotation that neither waits for offline hosts nor strands them.

use std::time::Duration;

use super::interrupted_rotations::{OTHER_KEY, fingerprint, here};
use super::recovery_tokens::install;
use crate::support::theft::{acquainted, keys, rotate};
use crate::support::{Agent, KEY_32, Plan, all_alive, all_see, eventually, until};

/// Three members, and a laptop with these flags that is switched off.
fn cluster(laptop: impl FnOnce(Plan, &Agent) -> Plan) -> [Agent; 4] {
    let [lead, n2, lost, plan] = acquainted(&["lead", "n2", "lost", "laptop"])
        .try_into()
        .expect("four plans");
    let lead = lead.start();
    let n2 = n2.join(&lead).start();
    let lost = lost.join(&lead).start();
    let mut laptop = laptop(plan, &n2).start();
    all_alive(&[&lead, &n2, &lost, &laptop]);
    laptop.kill();
    until("the laptop has failed", || {
        lead.statuses().is_ok_and(|seen| seen["laptop"] == "failed")
    });
    [lead, n2, lost, laptop]
}

/// The laptop dials a member that does not lead the rotation.
fn retry_join(plan: Plan, seed: &Agent) -> Plan {
    plan.args([
        format!("-retry-join={}", seed.address()),
        "-retry-interval=1s".to_owned(),
    ])
}

const GRANTED: &str = "allows offline hosts to fetch their recovery tokens";

/// Starts the laptop, and checks that it gets no key in several tries.
#[track_caller]
fn stays_out(laptop: &mut Agent) {
    laptop.restart();
    laptop.says_times("Join failed", laptop.times_said("Join failed") + 4);
    assert_eq!(keys(laptop), [KEY_32]);
}

/// Rotates twice, because the first rotation must not make the second one promise a return.
#[track_caller]
fn assert_needs_token(lead: &Agent) {
    for _ in 0..2 {
        let told = rotate(lead, &["-offline=1h"]).success();
        assert!(
            told.contains("laptop  needs its recovery token") && !told.contains("automatically"),
            "{told}"
        );
    }
}

/// Makes the agent look as if it had crashed after the step `install` of a rotation to this key.
fn add_key(agent: &Agent, key: &str) {
    agent.write("ring", &format!(r#"["{KEY_32}", "{key}"]"#));
}

#[test]
fn a_host_that_crashed_after_the_installation_returns() {
    let [lead, n2, lost, mut laptop] = cluster(retry_join);
    add_key(&laptop, OTHER_KEY);
    rotate(&lead, &[OTHER_KEY, "-offline=1h"]).success();
    laptop.restart();
    all_alive(&[&lead, &n2, &lost, &laptop]);
    assert_eq!(keys(&laptop), [OTHER_KEY]);
}

#[test]
fn a_later_rotation_extends_an_expired_grant() {
    let [lead, n2, lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=0s"]).success();
    let told = rotate(&lead, &["-offline=1h"]).success();
    assert!(told.contains("laptop  gets a recovery token"), "{told}");
    laptop.restart();
    all_alive(&[&lead, &n2, &lost, &laptop]);
}

#[test]
fn a_host_that_missed_a_manual_replacement_needs_a_token() {
    let [mut lead, n2, lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=1h"]).success();
    for round in ["install", "use", "remove"] {
        for agent in [&lead, &n2, &lost] {
            here(agent, &[round]).success();
        }
    }
    lead.kill();
    lead.restart();
    n2.cli(&["join", &lead.address()]).success();
    let seen = [
        ("laptop", "failed"),
        ("lead", "alive"),
        ("lost", "alive"),
        ("n2", "alive"),
    ];
    all_see(&[&n2, &lost], &seen);
    assert_needs_token(&lead);
    stays_out(&mut laptop);
}

#[test]
fn an_ordinary_rotation_says_which_grants_it_cancels() {
    let [lead, n2, _lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=1h"]).success();
    lead.cli(&["force-leave", "-prune", "laptop"]).success();
    let told = rotate(&lead, &[]);
    assert!(
        told.stderr.contains("cancels the pending grants of laptop"),
        "{told:?}"
    );
    let told = rotate(&lead, &["-offline=1h"]);
    assert!(told.stderr.contains("fyrd keys token laptop\n"), "{told:?}");
    assert_eq!(keys(&n2), keys(&lead));
    stays_out(&mut laptop);
}

#[test]
fn hosts_that_wake_up_together_return_although_they_are_the_majority() {
    let mut agents: Vec<Agent> = Vec::new();
    for plan in acquainted(&["lead", "n2", "a", "b", "c"]) {
        let plan = plan.args(["-snapshot=state", "-profile=local"]);
        agents.push(agents.iter().take(1).fold(plan, Plan::join).start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    agents[2..].iter().for_each(|agent| agent.signal("STOP"));
    until("three have failed", || {
        let seen = agents[0].statuses().unwrap_or_default();
        seen.values().filter(|status| *status == "failed").count() == 3
    });
    rotate(&agents[0], &["-offline=1h"]).success();
    agents[2..].iter().for_each(|agent| agent.signal("CONT"));
    eventually("all have the new key", Duration::from_secs(150), || {
        let stale = agents.iter().find(|agent| keys(agent) == [KEY_32]);
        stale.map_or(Ok(()), |agent| Err(agent.log()))
    });
}

#[test]
fn a_host_that_missed_the_end_of_a_rotation_is_told_the_cure() {
    let [lead, n2, lost, mut laptop] = cluster(retry_join);
    add_key(&laptop, OTHER_KEY);
    lead.cli(&["force-leave", "laptop"]).success();
    rotate(&lead, &[OTHER_KEY]).success();
    laptop.restart();
    let cure = format!("run 'fyrd keys use {}' on this host", fingerprint(OTHER_KEY));
    laptop.says(&cure);
    assert!(laptop.cli(&["members"]).stderr.contains(&cure));
    assert_eq!(keys(&laptop), [KEY_32, OTHER_KEY]);
    laptop.cli(&["keys", "use", &fingerprint(OTHER_KEY)]).success();
    all_alive(&[&lead, &n2, &lost, &laptop]);
    assert!(!laptop.cli(&["members"]).stderr.contains("keys use"));
}

#[test]
fn a_failed_member_returns_by_itself_after_two_rotations() {
    let [lead, n2, lost, mut laptop] = cluster(retry_join);
    let stopped = rotate(&lead, &["-timeout=1s"]);
    assert!(
        stopped.code == Some(1) && stopped.stdout.contains("-offline=DURATION"),
        "{stopped:?}"
    );
    let told = rotate(&lead, &["-offline=1h"]).success();
    assert!(
        told.contains("offline:  laptop  gets a recovery token") && told.contains("BEGIN FYRD KEY"),
        "{told}"
    );
    lost.says(GRANTED);
    until("the laptop has failed everywhere", || {
        lost.statuses().is_ok_and(|seen| seen["laptop"] == "failed")
    });
    rotate(&lost, &["-offline=1h"]).success();
    assert!(keys(&n2).len() == 1 && !n2.read("ring.known-hosts").contains(KEY_32));
    laptop.restart();
    all_alive(&[&lead, &n2, &lost, &laptop]);
    assert_eq!(keys(&laptop), keys(&lead));
}

#[test]
fn a_rotation_after_a_theft_cancels_the_grants() {
    let [lead, n2, _lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=1h"]).success();
    n2.says(GRANTED);
    assert_eq!(rotate(&lead, &["-without=lost", "-offline=1h"]).code, Some(1));
    let told = rotate(&lead, &["-without=lost"]);
    assert!(
        told.stderr.contains("cancels the pending grants of laptop"),
        "{told:?}"
    );
    let told = told.success();
    assert_needs_token(&lead);
    stays_out(&mut laptop);
    install(&laptop, &told).success();
}

#[test]
fn a_grant_is_only_for_its_hosts_and_its_time() {
    let [lead, n2, mut retired, mut laptop] = cluster(retry_join);
    retired.cli(&["leave"]).success();
    retired.ended();
    let told = rotate(&lead, &["-offline=1h", "-timeout=2s"]);
    assert!(told.stderr.contains("fyrd keys token lost\n"), "{told:?}");
    told.success();
    n2.says(GRANTED);
    let copy = |plan: Plan, file| plan.with_file(file, &retired.read(file));
    let files = ["ring.host-key", "ring.known-hosts"];
    let plan = files
        .into_iter()
        .fold(crate::support::theft::with_keyring("lost"), copy);
    let mut retired = retry_join(plan, &n2).start();
    retired.kill();
    stays_out(&mut retired);

    let expiry = regex::Regex::new(r"(grants \w+) \d+").expect("a pattern");
    until("the grant has expired", || {
        n2.write(
            "ring.known-hosts",
            &expiry.replace_all(&n2.read("ring.known-hosts"), "$1 1"),
        );
        n2.cli(&["keys", "hosts"]).success();
        let list = n2.read("ring.known-hosts");
        expiry.replace_all(&list, "$1 1") == list
    });
    stays_out(&mut laptop);
}

#[test]
fn a_guest_fetches_its_token_from_its_gateway() {
    let [gateway, laptop] = acquainted(&["gateway", "laptop"]).try_into().expect("two plans");
    let gateway = gateway.arg("-gateway").start();
    let mut laptop = retry_join(laptop, &gateway)
        .arg(format!("-via={}", gateway.address()))
        .start();
    all_alive(&[&gateway, &laptop]);
    laptop.kill();
    until("the laptop has failed", || {
        gateway.statuses().is_ok_and(|seen| seen["laptop"] == "failed")
    });
    rotate(&gateway, &["-offline=1h"]).success();
    laptop.restart();
    all_alive(&[&gateway, &laptop]);
    assert_eq!(keys(&laptop), keys(&gateway));
}
