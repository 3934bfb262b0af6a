//! The behaviour of a host that has not reached any member yet (docs/internals/membership.md#trust-in-the-member-list).

use std::net::UdpSocket;

use crate::support::http::{FLAG, get};
use crate::support::port::Port;
use crate::support::{
    Agent, AgentBuilder, KEY_16, KEY_32, Kind, TIMEOUT, run_in_parallel, until, wait_all_alive,
};

const DEAD_SEED: &str = "-retry-join=127.0.0.1:1";
const OWN_SEED: &str = "-join=127.0.0.1:{port}";

const FLAGS: [&str; 4] = [
    "-profile=local",
    "-snapshot=snapshot",
    "-config-file=agent.json",
    FLAG,
];

fn builder(name: &str) -> AgentBuilder {
    let settings = format!(
        r#"{{"encrypt_key": "{KEY_32}", "event_handlers": [
            {{"on": "user:job", "once": "majority", "command": "echo once >>runs"}}, "user:job=echo all >>runs"]}}"#
    );
    AgentBuilder::new(Kind::Fyrd, name)
        .args(FLAGS)
        .with_file("agent.json", &settings)
        .with_file("names.tmpl", "{% for m in alive %}{{ m.name }}{% endfor %}")
}

/// Starts a lone agent with these flags. With `signal`, it first runs in a cluster and is stopped by that signal, and
/// its peer is killed.
fn start_alone(signal: Option<&str>, flags: &[&str]) -> Agent {
    let Some(signal) = signal else {
        return builder("a").args(flags.iter().copied()).start();
    };
    let mut a = builder("a").start();
    let mut b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    a.signal(signal);
    a.wait_for_exit();
    b.kill();
    a.set_args(FLAGS.iter().chain(flags).map(|flag| (*flag).to_owned()).collect());
    a.restart();
    a
}

fn resolves_itself(dns: &Port) -> bool {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let question = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x01a\x04node\x04fyrd\0\0\x01\0\x01";
    socket.send_to(question, ("127.0.0.1", dns.number())).unwrap();
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).unwrap();
    answer[..length].ends_with(&[127, 0, 0, 1])
}

#[test]
fn a_lone_host_is_ready_unless_it_awaits_seeds_or_stopped_without_leaving() {
    let table = [
        (None, "-rejoin", true),
        (None, DEAD_SEED, false),
        (None, OWN_SEED, false),
        (Some("TERM"), "-rejoin", false),
        (Some("INT"), "-rejoin", true),
        (Some("INT"), "-rejoin=false", true),
    ];
    run_in_parallel(&table, |&(signal, flag, serves)| {
        let dns = Port::reserve();
        let dns_flag = format!("-dns-addr=127.0.0.1:{}", dns.number());
        let agent = start_alone(signal, &[flag, &dns_flag, "-template=names.tmpl:names"]);

        assert_eq!(get(&agent, "/readyz").status == 200, serves);
        assert_eq!(get(&agent, "/v1/self").json()["doubts"][0].is_null(), serves);
        assert_eq!(resolves_itself(&dns), serves);
        until("the template is written or held back", || {
            agent.file("names").exists() || agent.info()["templates"]["names"].contains("no seed")
        });
        assert_eq!(agent.file("names").exists(), serves);
    });
}

#[test]
fn a_host_that_cannot_reach_its_cluster_owns_no_job() {
    let table = [
        (None, "-rejoin", true, true),
        (None, DEAD_SEED, false, false),
        (None, OWN_SEED, false, true),
        (Some("TERM"), "-rejoin", false, false),
        (Some("INT"), "-rejoin", false, false),
    ];
    run_in_parallel(&table, |&(signal, flag, has_owner, runs_once)| {
        let agent = start_alone(signal, &[flag]);
        assert_eq!(agent.cli(&["owner", "job"]).code == Some(0), has_owner);
        assert_eq!(get(&agent, "/v1/owner?key=job").status == 200, has_owner);

        agent.cli(&["event", "-coalesce=false", "job"]).success();
        let is_idle = |state: &String| state.contains("queued=0") && state.contains("running=0");
        until("the event is handled", || {
            agent.read("runs").contains("all") && agent.info()["handlers"].values().all(is_idle)
        });
        assert_eq!(agent.read("runs").contains("once"), runs_once);
    });
}

#[test]
fn queued_handlers_wait_for_the_rejoin_after_a_leave() {
    let handlers = [
        "-event-handler=user:slow=touch busy; while [ -e busy ]; do sleep 0.05; done",
        "-event-handler=user:next=touch resumed",
    ];
    let mut a = builder("a").arg("-rejoin").args(handlers).start();
    let mut b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    for name in ["slow", "next"] {
        a.cli(&["event", "-coalesce=false", name]).success();
    }
    a.wait_for_log("user-event: next");
    until("the first handler runs", || a.file("busy").exists());

    a.signal("INT");
    a.wait_for_exit();
    b.kill();
    std::fs::remove_file(a.file("busy")).unwrap();

    let joins = a.log_count("Received event: member-join");
    a.restart();
    // The agent's own join is coalesced, which takes longer than the start of a handler.
    a.wait_for_log_count("Received event: member-join", joins + 1);
    assert!(!a.file("resumed").exists());

    b.restart();
    until("the queued handler runs", || a.file("resumed").exists());
}

#[test]
fn commands_warn_until_a_host_that_left_has_rejoined() {
    let agent = start_alone(Some("INT"), &["-rejoin=false"]);
    let assert_warnings = |warns| {
        for args in [
            &["members"][..],
            &["event", "x"],
            &["keys", "install", KEY_16],
            &["keys", "-list"],
        ] {
            let done = agent.cli(args);
            assert_eq!(
                (done.code, done.stderr.contains("-rejoin")),
                (Some(0), warns),
                "{done:?}"
            );
        }
    };

    assert_warnings(true);
    let other = builder("c").join(&agent).start();
    wait_all_alive(&[&agent, &other]);
    assert_warnings(false);
}

#[test]
fn a_restarted_agent_emits_member_leave_for_a_member_pruned_while_it_was_down() {
    run_in_parallel(&["INT", "KILL"], |signal| {
        let a = builder("a").start();
        let mut g = builder("g").join(&a).start();
        let handler = "-event-handler=member-leave,member-failed=echo $SERF_EVENT $(cut -f1) >>gone";
        let mut c = builder("c").args([handler, "-rejoin"]).join(&a).start();
        wait_all_alive(&[&a, &g, &c]);

        c.signal("TERM");
        c.wait_for_exit();
        g.signal(signal);
        g.wait_for_exit();
        until("g is gone", || {
            ["left", "failed"].contains(&&*a.statuses().unwrap()["g"])
        });
        a.cli(&["force-leave", "-prune", "g"]).success();
        // Another member uses up the broadcasts, so that only the tombstone is left.
        let b = builder("b").join(&a).start();
        until("the broadcasts are over", || {
            [&a, &b]
                .iter()
                .all(|agent| agent.info()["serf"]["intent_queue"] == "0")
        });

        c.restart();
        until("a handler runs", || !c.lines("gone").is_empty());
        assert_eq!(c.lines("gone"), ["member-leave g"]);
        c.cli(&["keys", "install", KEY_16]).success();
        c.cli(&["keys", "use", KEY_16]).success();
    });
}
