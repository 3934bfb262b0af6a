//! An agent whose host is short of processes or disk speed, or in which a part panics, recovers or exits.

mod disks;
#[cfg(debug_assertions)]
mod panics;
mod processes;

use std::net::UdpSocket;
use std::time::Duration;

use crate::support::port::Port;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, http, until};

/// The check fails while the file `sick` exists, and the template is rejected while `reject` does.
const CONFIG: &str = r#"{
    "checks": [{"name": "web", "command": "test ! -e sick", "interval": "1s", "fall": 1, "rise": 1}],
    "event_handlers": ["user=echo $SERF_USER_EVENT >>events"],
    "templates": [{"src": "tags.j2", "dst": "rendered", "min": 0, "wait": "100ms", "check": "test ! -e reject -a -e {}"}]
}"#;

/// An agent with a check, a handler, a template, a snapshot and an HTTP server. `wrapper` is a shell command that
/// ends with a program such as `env`, which runs the agent but not the CLI.
fn configured(wrapper: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, "a")
        .launcher(&launcher(wrapper))
        .with_file("config.json", CONFIG)
        .with_file("tags.j2", "first")
        .with_file("key", KEY_32)
        .with_file("ring", &format!("[\"{KEY_32}\"]"))
        .args(["-config-file=config.json", "-snapshot=snapshot", http::FLAG])
}

fn launcher(wrapper: &str) -> [String; 3] {
    let script = format!("[ \"$1\" = agent ] || exec \"$0\" \"$@\"\n{wrapper} \"$0\" \"$@\"");
    ["sh".to_owned(), "-c".to_owned(), script]
}

fn has_tag(agent: &Agent, name: &str) -> bool {
    agent.info()["tags"].contains_key(name)
}

/// Asserts that handlers, checks, reloads, templates and key rotations work.
fn assert_all_parts_work(agent: &Agent) {
    agent.cli(&["event", "-coalesce=false", "works"]).success();
    until("the handler runs", || agent.read("events").contains("works"));

    until("the check passes", || !has_tag(agent, "unready"));
    agent.write("sick", "");
    until("the check fails", || has_tag(agent, "unready"));

    agent.write("tags.j2", "second");
    agent.signal("HUP");
    until("the template is rendered", || agent.read("rendered") == "second");

    agent.cli(&["keys", "rotate"]).success();
}

fn dns_flag(port: &Port) -> String {
    format!("-dns-addr=127.0.0.1:{}", port.number())
}

fn answers_dns(port: &Port) -> bool {
    const QUERY: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x01a\x04node\x04fyrd\0\0\x01\0\x01";
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket
        .set_read_timeout(Some(Duration::from_millis(300)))
        .expect("a timeout");
    socket
        .send_to(QUERY, ("127.0.0.1", port.number()))
        .expect("a query");
    socket.recv(&mut [0; 512]).is_ok()
}
