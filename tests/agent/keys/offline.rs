//! `keys rotate -offline`: a rotation that neither waits for offline hosts nor locks them out.

use std::time::Duration;

use crate::support::keys::{OTHER_KEY, fingerprint, install_token, keys_here};
use crate::support::theft::{keys, rotate, with_known_hosts};
use crate::support::{Agent, AgentBuilder, KEY_32, eventually, until, wait_all_alive, wait_for_statuses};

/// Three live members and a failed laptop. The closure adds the laptop's flags.
fn cluster(laptop: impl FnOnce(AgentBuilder, &Agent) -> AgentBuilder) -> [Agent; 4] {
    let [lead, n2, lost, builder] = with_known_hosts(&["lead", "n2", "lost", "laptop"])
        .try_into()
        .expect("four plans");
    let lead = lead.start();
    let n2 = n2.join(&lead).start();
    let lost = lost.join(&lead).start();
    let mut laptop = laptop(builder, &n2).start();
    wait_all_alive(&[&lead, &n2, &lost, &laptop]);
    laptop.kill();
    until("the laptop has failed", || {
        lead.statuses().is_ok_and(|seen| seen["laptop"] == "failed")
    });
    [lead, n2, lost, laptop]
}

/// The laptop dials a member that does not lead the rotation. With a snapshot, it would also find the lost host.
fn retry_join(builder: AgentBuilder, seed: &Agent) -> AgentBuilder {
    builder.args([
        "-snapshot=".to_owned(),
        format!("-retry-join={}", seed.address()),
        "-retry-interval=1s".to_owned(),
    ])
}

const GRANT_LOG_LINE: &str = "allows offline hosts to fetch their recovery tokens";

/// Starts the laptop, and checks that it gets no key in several tries.
#[track_caller]
fn assert_locked_out(laptop: &mut Agent) {
    laptop.restart();
    laptop.wait_for_log_count("Join failed", laptop.log_count("Join failed") + 4);
    assert_eq!(keys(laptop), [KEY_32]);
}

/// Asserts that the laptop is reported as needing its token. Rotates twice, because the first rotation must not make
/// the second promise an automatic return.
#[track_caller]
fn assert_needs_token(lead: &Agent) {
    for _ in 0..2 {
        let output = rotate(lead, &["-offline=1h"]).success();
        assert!(
            output.contains("laptop  needs its recovery token") && !output.contains("automatically"),
            "{output}"
        );
    }
}

/// Makes the agent look as if it had crashed after the step `install` of a rotation to this key.
fn add_key(agent: &Agent, key: &str) {
    agent.write("ring", &format!(r#"["{KEY_32}", "{key}"]"#));
}

#[test]
fn an_offline_host_that_already_has_the_new_key_rejoins_after_the_rotation() {
    let [lead, n2, lost, mut laptop] = cluster(retry_join);
    add_key(&laptop, OTHER_KEY);
    rotate(&lead, &[OTHER_KEY, "-offline=1h"]).success();
    laptop.restart();
    wait_all_alive(&[&lead, &n2, &lost, &laptop]);
    assert_eq!(keys(&laptop), [OTHER_KEY]);
}

#[test]
fn a_later_rotation_extends_an_expired_grant() {
    let [lead, n2, lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=0s"]).success();
    let output = rotate(&lead, &["-offline=1h"]).success();
    assert!(output.contains("laptop  gets a recovery token"), "{output}");
    laptop.restart();
    wait_all_alive(&[&lead, &n2, &lost, &laptop]);
}

#[test]
fn a_host_that_missed_a_manual_key_replacement_needs_a_recovery_token() {
    let [mut lead, n2, lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=1h"]).success();
    for round in ["install", "use", "remove"] {
        for agent in [&lead, &n2, &lost] {
            keys_here(agent, &[round]).success();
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
    wait_for_statuses(&[&n2, &lost], &seen);

    assert_needs_token(&lead);
    assert_locked_out(&mut laptop);
}

#[test]
fn force_leave_cancels_the_grant_on_a_member_that_only_hears_of_it() {
    let [mut lead, n2, lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=1h"]).success();
    n2.wait_for_log(GRANT_LOG_LINE);
    lead.kill();

    lost.cli(&["force-leave", "laptop"]).success();
    until("the laptop has left", || {
        n2.statuses().is_ok_and(|seen| seen["laptop"] == "left")
    });
    assert_locked_out(&mut laptop);
    n2.wait_for_log("n2 has cancelled the grant of a removed host");
}

#[test]
fn force_leave_cancels_the_grant_on_a_member_that_was_down() {
    let [lead, mut n2, lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=1h"]).success();
    n2.wait_for_log(GRANT_LOG_LINE);
    n2.kill();
    lost.cli(&["force-leave", "-prune", "laptop"]).success();
    until("the gossip has ended", || {
        [&lead, &lost]
            .iter()
            .all(|agent| agent.info()["serf"]["intent_queue"] == "0")
    });

    n2.restart();
    n2.wait_for_log("has cancelled the grant of a removed host");
    assert_locked_out(&mut laptop);
}

/// A leader and a laptop that it has reaped since a rotation with `-offline`.
fn reaped_laptop() -> [Agent; 2] {
    let [lead, laptop] = with_known_hosts(&["lead", "laptop"])
        .try_into()
        .expect("two plans");
    let lead = lead.with_file("reap.json", r#"{"reconnect_timeout":"10s"}"#);
    let lead = lead.arg("-config-file=reap.json").start();
    let mut laptop = retry_join(laptop, &lead).start();
    wait_all_alive(&[&lead, &laptop]);
    laptop.kill();
    until("the laptop has failed", || {
        lead.statuses().is_ok_and(|seen| seen["laptop"] == "failed")
    });

    rotate(&lead, &["-offline=1h"]).success();
    eventually("the laptop is reaped", Duration::from_secs(90), || {
        match lead.statuses() {
            Ok(seen) if !seen.contains_key("laptop") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    [lead, laptop]
}

#[test]
fn a_reaped_host_keeps_its_grant() {
    let [lead, mut laptop] = reaped_laptop();
    laptop.restart();
    wait_all_alive(&[&lead, &laptop]);
}

#[test]
fn force_leave_cancels_the_grant_of_a_reaped_host() {
    let [lead, mut laptop] = reaped_laptop();
    lead.cli(&["force-leave", "laptop"]).success();
    assert_locked_out(&mut laptop);
}

#[test]
fn an_ordinary_rotation_says_which_grants_it_cancels() {
    let [lead, mut laptop] = reaped_laptop();
    let output = rotate(&lead, &[]);
    assert!(
        output.stderr.contains("cancels the pending grants of laptop"),
        "{output:?}"
    );
    let output = rotate(&lead, &["-offline=1h"]);
    assert!(output.stderr.contains("fyrd keys token laptop\n"), "{output:?}");
    assert_locked_out(&mut laptop);
}

#[test]
fn a_majority_suspended_during_an_offline_rotation_gets_the_new_key_on_resume() {
    let mut agents: Vec<Agent> = Vec::new();
    for builder in with_known_hosts(&["lead", "n2", "a", "b", "c"]) {
        let builder = builder.args(["-snapshot=state", "-profile=local"]);
        agents.push(agents.iter().take(1).fold(builder, AgentBuilder::join).start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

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
fn a_host_that_missed_the_end_of_a_rotation_logs_the_fix() {
    let [lead, n2, lost, mut laptop] = cluster(retry_join);
    add_key(&laptop, OTHER_KEY);
    lead.cli(&["force-leave", "laptop"]).success();
    rotate(&lead, &[OTHER_KEY]).success();

    laptop.restart();
    let advice = format!("run 'fyrd keys use {}' on this host", fingerprint(OTHER_KEY));
    laptop.wait_for_log(&advice);
    assert!(laptop.cli(&["members"]).stderr.contains(&advice));
    assert_eq!(keys(&laptop), [KEY_32, OTHER_KEY]);

    laptop.cli(&["keys", "use", &fingerprint(OTHER_KEY)]).success();
    wait_all_alive(&[&lead, &n2, &lost, &laptop]);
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

    let output = rotate(&lead, &["-offline=1h"]).success();
    assert!(
        output.contains("offline:  laptop  gets a recovery token") && output.contains("BEGIN FYRD KEY"),
        "{output}"
    );
    lost.wait_for_log(GRANT_LOG_LINE);
    until("the laptop has failed everywhere", || {
        lost.statuses().is_ok_and(|seen| seen["laptop"] == "failed")
    });
    rotate(&lost, &["-offline=1h"]).success();
    assert!(keys(&n2).len() == 1 && !n2.read("ring.known-hosts").contains(KEY_32));

    laptop.restart();
    wait_all_alive(&[&lead, &n2, &lost, &laptop]);
    assert_eq!(keys(&laptop), keys(&lead));
}

#[test]
fn a_rotation_after_a_theft_cancels_the_grants() {
    let [lead, n2, _lost, mut laptop] = cluster(retry_join);
    rotate(&lead, &["-offline=1h"]).success();
    n2.wait_for_log(GRANT_LOG_LINE);
    assert_eq!(rotate(&lead, &["-without=lost", "-offline=1h"]).code, Some(1));

    let output = rotate(&lead, &["-without=lost"]);
    assert!(
        output.stderr.contains("cancels the pending grants of laptop"),
        "{output:?}"
    );
    let output = output.success();
    assert_needs_token(&lead);
    assert_locked_out(&mut laptop);
    install_token(&laptop, &output).success();
}

#[test]
fn a_grant_covers_only_its_hosts_and_expires() {
    let [lead, n2, mut retired, mut laptop] = cluster(retry_join);
    retired.cli(&["leave"]).success();
    retired.wait_for_exit();
    let output = rotate(&lead, &["-offline=1h", "-timeout=2s", "-skip-left"]);
    assert!(output.stderr.contains("fyrd keys token lost\n"), "{output:?}");
    output.success();
    n2.wait_for_log(GRANT_LOG_LINE);

    let copy = |builder: AgentBuilder, file| builder.with_file(file, &retired.read(file));
    let files = ["ring.host-key", "ring.known-hosts"];
    let builder = files
        .into_iter()
        .fold(crate::support::theft::with_keyring("lost"), copy);
    let mut retired = retry_join(builder, &n2).start();
    retired.kill();
    assert_locked_out(&mut retired);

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
    assert_locked_out(&mut laptop);
}

#[test]
fn a_guest_fetches_its_token_from_its_gateway() {
    let [gateway, laptop] = with_known_hosts(&["gateway", "laptop"])
        .try_into()
        .expect("two plans");
    let gateway = gateway.arg("-gateway").start();
    let mut laptop = retry_join(laptop, &gateway)
        .arg(format!("-via={}", gateway.address()))
        .start();
    wait_all_alive(&[&gateway, &laptop]);
    laptop.kill();
    until("the laptop has failed", || {
        gateway.statuses().is_ok_and(|seen| seen["laptop"] == "failed")
    });

    rotate(&gateway, &["-offline=1h"]).success();
    laptop.restart();
    wait_all_alive(&[&gateway, &laptop]);
    assert_eq!(keys(&laptop), keys(&gateway));
}
