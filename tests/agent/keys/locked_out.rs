//! A running host that has missed a rotation gets the key with `install`, `use` and `remove -here`, and loses no event.

use crate::support::theft::{keys, rotate, with_known_hosts};
use crate::support::{
    Agent, AgentBuilder, CommandOutput, KEY_16 as NEW, KEY_24 as WRONG, KEY_32 as OLD, Kind,
    count_logged_events, until, wait_all_alive,
};

const LOCAL_STEPS: &str =
    "'fyrd keys install -here', then run 'fyrd keys use -here' and 'fyrd keys remove -here'";

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).key(Some(OLD))
}

/// Starts a cluster of agents that rejoin from their snapshots, and dial failed members every second.
fn start<const N: usize>(builders: [AgentBuilder; N]) -> [Agent; N] {
    let agents = builders.map(|builder| {
        builder
            .with_file("agent.json", r#"{"reconnect_interval":"1s"}"#)
            .args([
                "-config-file=agent.json",
                "-profile=local",
                "-snapshot=snapshot",
                "-rejoin",
            ])
            .start()
    });
    for agent in &agents[1..] {
        agent.cli(&["join", &agents[0].address()]).success();
    }
    wait_all_alive(&agents.each_ref());
    agents
}

fn cluster<const N: usize>(names: [&str; N]) -> [Agent; N] {
    start(names.map(builder))
}

fn wait_for_status(observer: &Agent, member: &Agent, status: &str) {
    until(&format!("{} is {status}", member.name()), || {
        let statuses = observer.statuses().expect("members");
        statuses.get(member.name()).is_some_and(|seen| seen == status)
    });
}

fn stop(host: &mut Agent, observer: &Agent) {
    host.signal("INT");
    host.wait_for_exit();
    wait_for_status(observer, host, "left");
}

/// Replaces the old key on all live members.
fn change_key(leader: &Agent) {
    leader.cli(&["keys", "install", NEW]).success();
    leader.cli(&["keys", "use", "-force", NEW]).success();
    leader.cli(&["keys", "remove", "-force", OLD]).success();
}

fn miss_rotation(host: &mut Agent, leader: &Agent) {
    stop(host, leader);
    change_key(leader);
    host.restart();
}

fn run_step(host: &Agent, step: &str, key: &str) -> CommandOutput {
    let address = format!("-rpc-addr=127.0.0.1:{}", host.rpc_port());
    let shell = ["sh", "-c", "echo \"$0\" | \"$@\"", key].map(str::to_owned);
    Kind::Fyrd.run_with(&["keys", step, "-here", &address], &shell, &[])
}

/// Runs the three steps, and returns what each has printed on stderr.
fn give_key(host: &Agent, key: &str) -> [String; 3] {
    ["install", "use", "remove"].map(|step| {
        let output = run_step(host, step, key);
        assert_eq!(output.code, Some(0), "{output:?}");
        output.stderr
    })
}

fn key_count(host: &Agent) -> usize {
    host.cli(&["keys", "list", "-here"]).success().lines().count()
}

/// Sends an event from each agent, runs `reunite`, and requires that each agent receives each event once.
fn assert_no_event_is_lost(agents: &[&Agent], reunite: impl FnOnce()) {
    for agent in agents {
        let name = format!("from-{}", agent.name());
        agent.cli(&["event", "-coalesce=false", &name]).success();
    }
    reunite();

    for agent in agents {
        for sender in agents {
            agent.wait_for_log(&format!("user-event: from-{}", sender.name()));
        }
        let counts = count_logged_events(&agent.log(), "from-");
        assert!(counts.values().all(|&count| count == 1), "{counts:?}");
    }
}

/// In a pair, each host is alone and sees a different key, so `export` must work on such a host.
#[test]
fn the_advice_brings_a_host_back_and_its_old_command_line_still_works() {
    let [a, mut b] = cluster(["a", "b"]);
    miss_rotation(&mut b, &a);
    b.wait_for_log("a uses a different key");
    for text in [
        b.log(),
        b.cli(&["members"]).stderr,
        b.cli(&["join", &a.address()]).stderr,
        a.cli(&["keys", "token", "b"]).stdout,
        a.cli(&["keys", "use", "-force", NEW]).stderr,
    ] {
        assert!(
            text.contains(LOCAL_STEPS) && !text.contains("restart that"),
            "{text}"
        );
    }

    assert_no_event_is_lost(&[&a, &b], || {
        give_key(&b, &a.cli(&["keys", "export"]).success());
    });

    stop(&mut b, &a);
    b.restart();
    wait_all_alive(&[&a, &b]);
}

#[test]
fn only_the_last_step_advises_a_restart_and_only_after_the_rejoin() {
    let [a] = cluster(["a"]);
    for key in [WRONG, NEW] {
        let [installed, used, removed] = give_key(&a, key);
        assert!(
            !installed.contains("Once all hosts") && !installed.contains("restart"),
            "{installed}"
        );
        assert_eq!(used, "");
        assert!(removed.contains("once this host has rejoined"), "{removed}");
    }
}

#[test]
fn a_host_that_gets_the_key_just_after_its_start_loses_no_event() {
    let [a, mut b] = cluster(["a", "b"]);
    miss_rotation(&mut b, &a);
    assert_no_event_is_lost(&[&a, &b], || {
        give_key(&b, NEW);
    });
}

#[test]
fn a_host_that_was_suspended_loses_no_event() {
    let [a, b, c] = cluster(["a", "b", "c"]);
    c.signal("STOP");
    wait_for_status(&a, &c, "failed");
    // Gossip to a failed member would wait in its socket, and `-here` sends none.
    for step in ["install", "use", "remove"] {
        run_step(&a, step, NEW).success();
        run_step(&b, step, NEW).success();
    }
    c.signal("CONT");

    assert_no_event_is_lost(&[&a, &b, &c], || {
        give_key(&c, NEW);
    });
}

#[test]
fn a_host_that_was_forgotten_loses_no_event() {
    let [a, b, mut c] = cluster(["a", "b", "c"]);
    stop(&mut c, &a);
    a.cli(&["force-leave", "-prune", "c"]).success();
    wait_all_alive(&[&a, &b]);
    change_key(&a);
    c.restart();

    assert_no_event_is_lost(&[&a, &b, &c], || {
        give_key(&c, NEW);
    });
}

#[test]
#[ignore = "tools"]
fn a_host_that_returns_to_serf_members_loses_no_event() {
    let serf = AgentBuilder::new(Kind::Serf, "serf").key(Some(OLD));
    let [a, serf, mut c] = start([builder("a"), serf, builder("c")]);
    miss_rotation(&mut c, &a);
    assert_no_event_is_lost(&[&a, &serf, &c], || {
        give_key(&c, NEW);
    });
}

#[test]
fn two_hosts_that_are_locked_out_together_return_one_by_one() {
    let [a, mut b, mut c, d] = cluster(["a", "b", "c", "d"]);
    stop(&mut b, &a);
    miss_rotation(&mut c, &a);
    b.restart();
    wait_for_status(&b, &c, "alive");
    until("b knows that it is locked out", || {
        b.info()["encryption"].contains_key("key_refused_by")
    });

    assert_no_event_is_lost(&[&a, &b, &c, &d], || {
        give_key(&b, NEW);
        wait_for_status(&a, &b, "alive");
        give_key(&c, NEW);
    });
}

#[test]
fn a_failed_member_does_not_block_the_return() {
    let [a, mut b, mut c] = cluster(["a", "b", "c"]);
    c.kill();
    wait_for_status(&a, &c, "failed");
    miss_rotation(&mut b, &a);
    assert_no_event_is_lost(&[&a, &b], || {
        give_key(&b, NEW);
    });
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
fn a_running_excluded_host_does_not_get_the_key_from_a_returning_one() {
    let mut builders = with_known_hosts(&["a", "b", "lost"]);
    let [a, mut b, lost] = start(std::array::from_fn(|_| builders.remove(0)));
    stop(&mut b, &a);
    rotate(&a, &["-without=lost"]).success();
    b.restart();
    wait_for_status(&lost, &b, "alive");

    assert_no_event_is_lost(&[&a, &b], || {
        give_key(&b, &keys(&a)[0]);
    });
    assert_eq!(keys(&b), keys(&a));
    assert_eq!(keys(&lost), [OLD]);
}

/// A pair whose second host has installed the new key, and knows that it has missed the switch to it.
fn pair_with_missed_switch() -> [Agent; 2] {
    let [a, mut b] = cluster(["a", "b"]);
    a.cli(&["keys", "install", NEW]).success();
    miss_rotation(&mut b, &a);
    b.wait_for_log("is installed here but is not the primary key");
    [a, b]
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
    b.cli(&["keys", "install", WRONG]).success();

    for (key, advice) in [(OLD, "a host that took part"), (WRONG, "run 'fyrd keys use ")] {
        let refused = run_step(&b, "install", key);
        assert!(
            refused.code == Some(1) && refused.stdout.contains(advice),
            "{refused:?}"
        );
    }
}

/// Requires that cluster-wide changes name the local steps if the host is locked out, and the usual advice if not.
fn assert_advice_of_refused_changes(host: &Agent, is_locked_out: bool) {
    let installed = host.cli(&["keys", "install", WRONG]);
    for step in ["use", "remove"] {
        let refused = host.cli(&["keys", step, "-timeout=1s", WRONG]);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        assert_eq!(refused.stdout.contains(LOCAL_STEPS), is_locked_out, "{refused:?}");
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
fn a_refused_change_names_the_local_steps_on_a_locked_out_host_but_not_in_the_majority() {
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
fn a_refused_change_does_not_name_the_local_steps_if_the_partner_has_no_key() {
    let [a, mut b] = cluster(["a", "b"]);
    b.kill();
    b.set_args(Vec::new());
    b.restart();
    a.wait_for_log("b does not use encryption");
    assert_advice_of_refused_changes(&a, false);
}
