//! The messages that lead from the bare command line to a host that rejoins, and out of a lockout.

use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, until, wait_all_alive};

const REJOIN_FLAGS: &str = "-snapshot=PATH -rejoin";
const EXPORT_ADVICE: &str = "get the current key with 'fyrd keys export' on a member";

fn agent(name: &str, key: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).key(Some(key))
}

fn rejoin_hints(agent: &Agent) -> usize {
    agent.wait_for_log("EventMemberJoin");
    agent.log_count(REJOIN_FLAGS)
}

#[test]
fn only_an_agent_that_cannot_rejoin_says_so_at_its_start() {
    let bare = agent("bare", KEY_32).start();
    assert_eq!(rejoin_hints(&bare), 1);
    for (name, flag) in [
        ("a", "-snapshot=snapshot".to_owned()),
        ("b", format!("-join={}", bare.address())),
        ("c", format!("-retry-join={}", bare.address())),
    ] {
        assert_eq!(rejoin_hints(&agent(name, KEY_32).arg(&flag).start()), 0, "{flag}");
    }
}

#[test]
fn every_way_to_join_with_an_old_key_gives_the_advice_once() {
    let [a, b] = ["a", "b"].map(|name| agent(name, KEY_32).start());
    let serfs_line = "No installed keys could decrypt the message";

    let exit = agent("new", KEY_16)
        .join(&a)
        .join(&b)
        .try_start()
        .expect_err("a failed start");
    assert_eq!(exit.output.matches(serfs_line).count(), 2, "{exit:?}");
    assert_eq!(exit.output.matches(EXPORT_ADVICE).count(), 1, "{exit:?}");

    let output = agent("new", KEY_16)
        .start()
        .cli(&["join", &a.address(), &b.address()]);
    assert_eq!(output.code, Some(1));
    assert!(output.stdout.contains(serfs_line) && !output.stdout.contains(EXPORT_ADVICE));
    assert_eq!(output.stderr.matches(EXPORT_ADVICE).count(), 1, "{output:?}");

    let seeds = [&a, &b].map(|seed| format!("-retry-join={}", seed.address()));
    let retrying = agent("new", KEY_16).args(seeds).arg("-retry-interval=1s").start();
    until("the join has failed repeatedly", || {
        retrying.log_count("Join failed") > 1
    });
    assert_eq!(retrying.log_count(EXPORT_ADVICE), 1, "{}", retrying.log());
}

#[test]
fn other_join_errors_give_no_advice_about_a_rotation() {
    let other_key = agent("a", KEY_32).start();
    let plain = AgentBuilder::new(Kind::Fyrd, "plain").start();
    let mut stopped = agent("stopped", KEY_16).start();
    stopped.kill();

    let new = agent("new", KEY_16).start();
    for (seed, has_advice) in [(&other_key, true), (&stopped, false), (&plain, false)] {
        let output = new.cli(&["join", &seed.address()]);
        assert_eq!(output.code, Some(1));
        assert_eq!(output.stderr.contains(EXPORT_ADVICE), has_advice, "{output:?}");
    }
}

/// In a pair, each host is alone and sees a different key, so `export` must work on such a host.
#[test]
fn the_advice_brings_back_a_host_that_missed_a_rotation() {
    let [a, mut b] = ["a", "b"].map(|name| {
        let builder = AgentBuilder::new(Kind::Fyrd, name).with_file("key", KEY_32);
        builder
            .args(["-encrypt-file=key", "-snapshot=snapshot", "-rejoin"])
            .start()
    });
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);
    b.signal("INT");
    b.wait_for_exit();
    a.cli(&["force-leave", "b"]).success();
    a.cli(&["keys", "rotate"]).success();

    b.restart();
    b.wait_for_log(EXPORT_ADVICE);
    assert!(b.cli(&["members"]).stderr.contains(EXPORT_ADVICE));

    b.write("key", &a.cli(&["keys", "export"]).success());
    b.signal("INT");
    b.wait_for_exit();
    b.restart();
    wait_all_alive(&[&a, &b]);
}

#[test]
fn an_agent_without_host_keys_gives_advice_that_fits_the_command() {
    let a = agent("a", KEY_32).start();
    for (command, advice) in [
        (["keys", "token", "b"].as_slice(), "'fyrd keys export'"),
        (&["keys", "rotate", "-without=b"], "To lock out a stolen host"),
        (&["keys", "hosts"], "#switch-to-a-keyring-file"),
    ] {
        let output = a.cli(command);
        assert_eq!(output.code, Some(1));
        assert!(output.stdout.contains(advice), "{output:?}");
    }
}
