//! Planted panics: one in a long-lived part stops the agent, and one over a request costs only that request.

use std::net::{TcpStream, UdpSocket};

use super::{answers_dns, assert_all_parts_work, configured, dns_flag};
use crate::support::port::Port;
use crate::support::{Agent, http, run_in_parallel, until};

fn start(dns: &Port) -> Agent {
    configured("exec env PLANTED_PANICS=panics")
        .args(["-encrypt-file=key", &dns_flag(dns)])
        .start()
}

fn plant(agent: &Agent, name: &str) {
    agent.write(&format!("panics/{name}"), "");
}

#[test]
fn a_panic_in_a_long_lived_part_is_logged_and_exits_without_a_leave() {
    let parts = [
        "the gossip loop",
        "the event loop",
        "the event handlers",
        "the health checks",
        "the snapshot writer",
        "the templates",
        "the reloader",
        "the RPC server",
        "the DNS server",
        "the keyring store",
    ];
    run_in_parallel(&parts, |part| {
        let dns = Port::reserve();
        let mut agent = start(&dns);
        plant(&agent, part);

        // Whichever part it is, one of these wakes it.
        agent.signal("HUP");
        agent.cli(&["event", "wake"]);
        agent.cli(&["keys", "rotate"]);
        answers_dns(&dns);

        assert_eq!(agent.wait_for_exit(), Some(1));
        agent.wait_for_log(&format!(
            "[ERR] agent: Internal error (panic) in {part}, so the agent stops"
        ));
        agent.wait_for_log("Shutdown without a Leave");
        agent.wait_for_log("shutdown complete");
    });
}

#[test]
fn a_panic_over_one_request_is_logged_and_costs_only_that_request() {
    let dns = Port::reserve();
    let mut agent = start(&dns);
    let provoke = |name: &str, request: &dyn Fn()| {
        plant(&agent, name);
        request();
        agent.wait_for_log(&format!("[ERR] agent: Internal error (panic) in {name}. "));
    };
    let fails = |args: &[&str]| assert_eq!(agent.cli(args).code, Some(1), "{args:?}");
    let join = ["join", &agent.address()];

    assert!(
        http::get(&agent, "/metrics")
            .body
            .contains("\nfyrd_panics_total 0\n")
    );
    provoke("an RPC connection", &|| fails(&["members"]));
    provoke("a command", &|| fails(&["event", "lost"]));
    provoke("an HTTP connection", &|| drop(http::connect(&agent)));
    provoke("a DNS query", &|| assert!(!answers_dns(&dns)));
    provoke("a DNS connection", &|| {
        drop(TcpStream::connect(("127.0.0.1", dns.number())))
    });
    for name in [
        "a name lookup",
        "a join",
        "an outbound stream",
        "an inbound stream",
        "a stream message",
    ] {
        provoke(name, &|| fails(&join));
    }
    provoke("a datagram", &|| {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket.send_to(b"hello", agent.address()).expect("a datagram");
    });
    provoke("a handler run", &|| drop(agent.cli(&["event", "failed"])));
    provoke("a template", &|| agent.signal("HUP"));

    agent.cli(&join).success();
    until("DNS answers", || answers_dns(&dns));
    let counted = format!(
        "\nfyrd_panics_total {}\n",
        agent.log_count("Internal error (panic)")
    );
    assert!(http::get(&agent, "/metrics").body.contains(&counted), "{counted}");
    assert_all_parts_work(&agent);
    agent.assert_running();
}
