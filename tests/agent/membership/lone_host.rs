//! What a host does while it has met no member (docs/internals/membership.md#trust-in-the-member-list).

use std::net::UdpSocket;

use crate::support::http::{FLAG, get};
use crate::support::port::Port;
use crate::support::{Agent, KEY_16, KEY_32, Kind, Plan, TIMEOUT, all_alive, side_by_side, until};

const DEAD_SEED: &str = "-retry-join=127.0.0.1:1";
const OWN_SEED: &str = "-join=127.0.0.1:{port}";

const FLAGS: [&str; 4] = [
    "-profile=local",
    "-snapshot=snapshot",
    "-config-file=agent.json",
    FLAG,
];

fn plan(name: &str) -> Plan {
    let settings = format!(
        r#"{{"encrypt_key": "{KEY_32}", "event_handlers": [
            {{"on": "user:job", "once": "majority", "command": "echo once >>runs"}}, "user:job=echo all >>runs"]}}"#
    );
    Plan::new(Kind::Fyrd, name)
        .args(FLAGS)
        .with_file("agent.json", &settings)
        .with_file("names.tmpl", "{% for m in alive %}{{ m.name }}{% endfor %}")
}

/// Starts an agent with these flags. With a signal, that has ended an earlier run in a cluster that is now down.
fn alone(signal: Option<&str>, flags: &[&str]) -> Agent {
    let Some(signal) = signal else {
        return plan("a").args(flags.iter().copied()).start();
    };
    let mut a = plan("a").start();
    let mut b = plan("b").join(&a).start();
    all_alive(&[&a, &b]);
    a.signal(signal);
    a.ended();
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
fn readiness_dns_and_templates_wait_only_for_seeds_and_after_a_stop_without_a_leave() {
    let table = [
        (None, "-rejoin", true),
        (None, DEAD_SEED, false),
        (None, OWN_SEED, false),
        (Some("TERM"), "-rejoin", false),
        (Some("INT"), "-rejoin", true),
        (Some("INT"), "-rejoin=false", true),
    ];
    side_by_side(&table, |&(signal, flag, serves)| {
        let dns = Port::reserve();
        let dns_flag = format!("-dns-addr=127.0.0.1:{}", dns.number());
        let agent = alone(signal, &[flag, &dns_flag, "-template=names.tmpl:names"]);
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
fn a_host_that_misses_its_cluster_owns_nothing() {
    let table = [
        (None, "-rejoin", true, true),
        (None, DEAD_SEED, false, false),
        (None, OWN_SEED, false, true),
        (Some("TERM"), "-rejoin", false, false),
        (Some("INT"), "-rejoin", false, false),
    ];
    side_by_side(&table, |&(signal, flag, has_owner, runs_once)| {
        let agent = alone(signal, &[flag]);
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
    let mut a = plan("a").arg("-rejoin").args(handlers).start();
    let mut b = plan("b").join(&a).start();
    all_alive(&[&a, &b]);
    for name in ["slow", "next"] {
        a.cli(&["event", "-coalesce=false", name]).success();
    }
    a.says("user-event: next");
    until("the first handler runs", || a.file("busy").exists());
    a.signal("INT");
    a.ended();
    b.kill();
    std::fs::remove_file(a.file("busy")).unwrap();
    let joins = a.times_said("Received event: member-join");
    a.restart();
    // The agent's own join is coalesced, which takes longer than the start of a handler.
    a.says_times("Received event: member-join", joins + 1);
    assert!(!a.file("resumed").exists());
    b.restart();
    until("the queued handler runs", || a.file("resumed").exists());
}

#[test]
fn commands_warn_on_a_host_that_has_not_rejoined_until_it_joins() {
    let agent = alone(Some("INT"), &[]);
    let assert_warnings = |warns| {
        for words in [
            &["members"][..],
            &["event", "x"],
            &["keys", "install", KEY_16],
            &["keys", "-list"],
        ] {
            let done = agent.cli(words);
            assert_eq!(
                (done.code, done.stderr.contains("-rejoin")),
                (Some(0), warns),
                "{done:?}"
            );
        }
    };
    assert_warnings(true);
    let other = plan("c").join(&agent).start();
    all_alive(&[&agent, &other]);
    assert_warnings(false);
}

#[test]
fn a_member_that_was_pruned_while_this_host_was_down_has_left() {
    side_by_side(&["INT", "KILL"], |signal| {
        let a = plan("a").start();
        let mut g = plan("g").join(&a).start();
        let handler = "-event-handler=member-leave,member-failed=echo $SERF_EVENT $(cut -f1) >>gone";
        let mut c = plan("c").args([handler, "-rejoin"]).join(&a).start();
        all_alive(&[&a, &g, &c]);
        c.signal("TERM");
        c.ended();
        g.signal(signal);
        g.ended();
        until("g is gone", || {
            ["left", "failed"].contains(&&*a.statuses().unwrap()["g"])
        });
        a.cli(&["force-leave", "-prune", "g"]).success();
        // Another member uses up the broadcasts, so that only the tombstone is left.
        let b = plan("b").join(&a).start();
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
