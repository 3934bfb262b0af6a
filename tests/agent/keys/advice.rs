//! The messages that lead from the bare command line to a host that rejoins, and out of a lockout.

use std::net::TcpListener;
use std::thread;

use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, until, wait_all_alive};

const REJOIN_FLAGS: &str = "start it with -snapshot=PATH";
const EXPORT_ADVICE: &str = "'fyrd keys export' on a host that took part in the rotation";

fn agent(name: &str, key: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).key(Some(key))
}

fn rejoin_hints(agent: &Agent) -> usize {
    agent.wait_for_log("EventMemberJoin");
    agent.log_count(REJOIN_FLAGS)
}

#[test]
fn only_an_agent_that_cannot_rejoin_says_so_at_its_start() {
    let bare = agent("bare", KEY_32).arg("-snapshot=").start();
    assert_eq!(rejoin_hints(&bare), 1);
    for (name, flag) in [
        ("a", "-snapshot=snapshot".to_owned()),
        ("b", format!("-join={}", bare.address())),
        ("c", format!("-retry-join={}", bare.address())),
    ] {
        let agent = agent(name, KEY_32).args(["-snapshot=", &flag]).start();
        assert_eq!(rejoin_hints(&agent), 0, "{flag}");
    }
    assert_eq!(rejoin_hints(&agent("plain", KEY_32).start()), 0);
}

#[test]
fn a_host_without_storage_returns_with_the_flags_that_a_rotation_advises() {
    let a = agent("a", KEY_32).start();
    let mut b = agent("b", KEY_32).arg("-snapshot=").start();
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);

    let warning = a.cli(&["keys", "rotate"]).stderr;
    let key = a.cli(&["keys", "export"]).success();
    let mut args = vec![format!("-encrypt={}", key.trim())];
    for flag in warning.split([' ', ',']).filter(|word| word.starts_with('-')) {
        args.push(flag.replace("PATH", "snapshot").replace("MEMBER", &a.address()));
    }

    // No member reconnects to a host that has left.
    b.signal("INT");
    b.wait_for_exit();
    b.set_args(args);
    b.restart();
    wait_all_alive(&[&a, &b]);
    assert!(!a.cli(&["keys", "rotate"]).stderr.contains("b will lose"));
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

#[test]
fn a_failed_start_after_a_rotation_mentions_keys_only_if_they_can_be_the_cause() {
    let mut peer = agent("peer", KEY_32).start();
    let mut host = agent("host", KEY_32).arg("-snapshot=state").join(&peer).start();
    wait_all_alive(&[&peer, &host]);
    host.cli(&["keys", "rotate"]).success();
    host.signal("TERM");
    host.wait_for_exit();
    peer.kill();

    let plain = AgentBuilder::new(Kind::Fyrd, "plain").start();
    let other_key = agent("other", KEY_16).start();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let closing = listener.local_addr().expect("its address").to_string();
    thread::spawn(move || listener.incoming().for_each(drop));

    for (seeds, is_about_keys) in [
        (vec![peer.address()], false),
        (vec![plain.address()], false),
        (vec![other_key.address()], true),
        (vec![closing, peer.address()], true),
    ] {
        let mut args = vec![format!("-encrypt={KEY_32}"), "-snapshot=state".to_owned()];
        args.extend(seeds.iter().map(|seed| format!("-join={seed}")));
        host.set_args(args);

        let output = host.try_restart().expect_err("a failed start").output;
        assert_eq!(output.contains("stored keyring"), is_about_keys, "{output}");
        assert_eq!(output.contains(EXPORT_ADVICE), is_about_keys, "{output}");
        assert_eq!(output.contains("-retry-join"), !is_about_keys, "{output}");
    }
}

#[test]
fn recover_is_advised_only_for_a_host_with_the_default_snapshot() {
    let a = agent("a", KEY_32).arg("-snapshot=").start();
    for (flag, is_advised) in [(Some("-snapshot=snapshot"), false), (None, true)] {
        let builder = agent("b", KEY_16).args(flag).join(&a);
        let output = builder.try_start().expect_err("a failed start").output;
        assert!(!output.contains("-replay"), "{output}");
        assert_eq!(output.contains("'fyrd keys recover'"), is_advised, "{output}");
    }

    let refusal = a.cli(&["keys", "use", "-here"]).stdout;
    assert!(
        refusal.contains("'fyrd keys recover'") && !refusal.contains("-replay"),
        "{refusal}"
    );
}

#[test]
fn the_advised_join_after_a_leave_delivers_only_the_missed_events() {
    let a = agent("a", KEY_32).start();
    let mut b = agent("b", KEY_32).arg("-snapshot=snapshot").start();
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);
    a.cli(&["event", "-coalesce=false", "handled"]).success();
    b.wait_for_log("user-event: handled");
    b.cli(&["leave"]).success();
    b.wait_for_exit();
    a.cli(&["event", "-coalesce=false", "missed"]).success();

    b.restart();
    let warning = b.cli(&["members"]).stderr;
    assert!(warning.contains("'fyrd join ADDRESS'"), "{warning}");
    b.cli(&["join", &a.address()]).success();
    b.wait_for_log("user-event: missed");
    assert_eq!(b.log_count("user-event: handled"), 1);
}

#[test]
fn only_a_removal_that_members_have_missed_says_to_repeat_it() {
    let a = agent("a", KEY_32).start();
    let mut b = agent("b", KEY_32).join(&a).start();
    wait_all_alive(&[&a, &b]);
    let says_to_repeat = |args: &[&str]| {
        let output = a.cli(&[&["keys", "-force"], args].concat());
        output.stderr.contains("repeat this command then")
    };
    assert!(!says_to_repeat(&["remove", KEY_16]));

    b.signal("INT");
    b.wait_for_exit();
    assert!(says_to_repeat(&["remove", KEY_16]));
    assert!(says_to_repeat(&["-remove", KEY_16]));
    assert!(!says_to_repeat(&["use", KEY_32]));
    assert!(!says_to_repeat(&["-use", KEY_32]));
}

#[test]
fn an_unused_stored_keyring_is_blamed_on_its_key_only_without_a_keyring_file() {
    for (flag, reason) in [
        ("-keyring-file=key", "the keyring file takes precedence"),
        ("-encrypt-file=key", "it was stored under the key"),
    ] {
        let mut a = agent("a", KEY_32).arg("-snapshot=snapshot").start();
        a.cli(&["keys", "rotate"]).success();
        a.kill();

        a.write("key", KEY_16);
        a.set_args(vec![flag.to_owned(), "-snapshot=snapshot".to_owned()]);
        a.restart();
        a.wait_for_log("is not used, because");
        assert_eq!(a.log_count(reason), 1, "{}", a.log());
    }
}

#[test]
fn an_agent_without_host_keys_gives_advice_that_fits_the_command() {
    let a = agent("a", KEY_32).arg("-snapshot=").start();
    for (command, advice) in [
        (["keys", "token", "b"].as_slice(), EXPORT_ADVICE),
        (&["keys", "rotate", "-without=b"], "To lock out a stolen host"),
        (&["keys", "hosts"], "#host-keys"),
    ] {
        let output = a.cli(command);
        assert_eq!(output.code, Some(1));
        assert!(output.stdout.contains(advice), "{output:?}");
    }
}

#[test]
fn only_the_help_of_serfs_use_and_remove_flags_says_that_they_never_wait() {
    let help = Kind::Fyrd.run(&["keys", "-help"]);
    let help = help.stdout + &help.stderr;
    let help = Vec::from_iter(help.split_whitespace()).join(" ");
    for (name, expected) in [("use", true), ("remove", true), ("install", false)] {
        let text = format!("Like '{name}', with Serf's output, but never waits for rebooting members");
        assert_eq!(help.contains(&text), expected, "{help}");
    }
}
