//! The DNS interface, queried with `dig`.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use crate::support::port::Port;
use crate::support::tier::tool;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, signal, until, wait_all_alive};

/// The SRV name of the web servers. Its targets have the form `ADDRESS.addr.ZONE`.
const WEB_SRV_NAME: &str = "_http._tcp.web.role.fyrd";

/// An agent that serves DNS, and its DNS port.
struct DnsServer {
    agent: Agent,
    port: Port,
}

impl DnsServer {
    fn start(name: &str, args: &[&str]) -> DnsServer {
        let port = Port::reserve();
        let builder =
            AgentBuilder::new(Kind::Fyrd, name).arg(format!("-dns-addr=127.0.0.1:{}", port.number()));
        DnsServer {
            agent: builder.args(args.iter().copied()).start(),
            port,
        }
    }

    /// What dig prints.
    fn dig(&self, args: &[&str]) -> String {
        let output = tool("dig")
            .args(["@127.0.0.1", "-p", &self.port.number().to_string()])
            .args(["+tries=1", "+time=5"])
            .args(args)
            .output()
            .expect("dig");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// The lines of a short answer, sorted.
    fn dig_short(&self, args: &[&str]) -> Vec<String> {
        let text = self.dig(&[args, &["+short"]].concat());
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// The status of an answer.
    fn status(&self, name: &str) -> String {
        let text = self.dig(&[name]);
        let status = text
            .split_once("status: ")
            .and_then(|(_, rest)| rest.split_once(','));
        status.map_or(text.clone(), |(status, _)| status.to_owned())
    }
}

/// A web server on an address of its own, 127.0.1.NUMBER.
fn builder(number: usize, seed: &Agent) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, &format!("web-{number:03}"))
        .host(&format!("127.0.1.{number}"))
        .args(["-tag=role=web", "-tag=http=8080"])
        .join(seed)
}

fn start_web_server(number: usize, seed: &Agent) -> Agent {
    builder(number, seed).start()
}

#[test]
#[ignore = "tools"]
fn dns_resolves_node_tag_and_srv_names_with_1_30_and_200_members() {
    let server = DnsServer::start("Name.Server", &["-tag=role=db", "-tag=dc=eu west"]);
    assert_eq!(server.dig_short(&["name.server.node.fyrd"]), ["127.0.0.1"]);
    assert_eq!(server.dig_short(&["db.role.fyrd"]), ["127.0.0.1"]);
    assert_eq!(
        server.dig_short(&["+tcp", r"EU\032West.dc.db.role.fyrd"]),
        ["127.0.0.1"]
    );
    assert_eq!(server.status("server.node.fyrd"), "NOERROR");
    assert_eq!(server.status("web.role.fyrd"), "NXDOMAIN");
    assert_eq!(server.status("example.com"), "REFUSED");
    assert!(
        server
            .dig(&["web.role.fyrd"])
            .contains("\nfyrd.\t\t\t1\tIN\tSOA\t")
    );

    let mut others = Vec::new();
    for count in [30, 200] {
        others.extend((others.len() + 1..count).map(|number| start_web_server(number, &server.agent)));
        // So many agents need a while on a busy machine.
        eventually("all are members", 4 * TIMEOUT, || {
            let found = server.dig_short(&["+tcp", "web.role.fyrd"]).len();
            if found == count - 1 {
                Ok(())
            } else {
                Err(found.to_string())
            }
        });

        let services = server.dig_short(&["+tcp", WEB_SRV_NAME, "SRV"]);
        assert_eq!(services.len(), count - 1);
        assert_eq!(services[0], "0 1 8080 7f000101.addr.fyrd.");
        assert_eq!(server.dig_short(&["7f000101.addr.fyrd"]), ["127.0.1.1"]);
        assert_eq!(server.dig_short(&["WEB-001.node.fyrd"]), ["127.0.1.1"]);
        let whole = server.dig(&["+tcp", WEB_SRV_NAME, "SRV"]);
        assert!(
            whole.contains(&format!(
                "ANSWER: {0}, AUTHORITY: 0, ADDITIONAL: {count}",
                count - 1
            )),
            "{whole}"
        );

        // Over UDP, dig asks again by TCP unless it is told to ignore the truncation.
        assert_eq!(server.dig_short(&[WEB_SRV_NAME, "SRV"]).len(), count - 1);
        for (size, least) in [("512", 5), ("1232", 16), ("8192", 120)] {
            let size = format!("+bufsize={size}");
            let truncated = || server.dig_short(&["+ignore", &size, WEB_SRV_NAME, "SRV"]);
            let kept = truncated();
            assert!(
                (least.min(count - 1)..count).contains(&kept.len()),
                "{size}: {}",
                kept.len()
            );
            assert_eq!(kept[..], services[..kept.len()], "the same ones, by name");
            assert!((0..5).all(|_| truncated() == kept));
        }
    }
}

#[test]
#[ignore = "tools"]
fn dns_answers_reflect_joins_drains_health_checks_and_failures() {
    let server = DnsServer::start("server", &[]);
    let seed = &server.agent;
    let check =
        r#"{"checks": [{"name": "web", "command": "test ! -e broken", "interval": "1s", "fall": 1}]}"#;
    let a = start_web_server(1, seed);
    let mut b = builder(2, seed)
        .with_file("check.json", check)
        .arg("-config-file=check.json")
        .start();
    wait_all_alive(&[seed, &a, &b]);
    let both = ["127.0.1.1", "127.0.1.2"];
    until("both are found", || server.dig_short(&["web.role.fyrd"]) == both);

    a.cli(&["tags", "-set=drain=disk"]).success();
    until("the drained one is left out", || {
        server.dig_short(&["web.role.fyrd"]) == both[1..]
    });

    b.write("broken", "");
    until("the unready one is better than the drained one", || {
        server.dig_short(&["web.role.fyrd"]) == both[1..]
    });

    a.cli(&["tags", "-delete=drain"]).success();
    until("only one is fit", || {
        server.dig_short(&["web.role.fyrd"]) == both[..1]
    });

    b.signal("KILL");
    b.wait_for_exit();
    until("the dead one has no name", || {
        server.status("web-002.node.fyrd") == "NXDOMAIN"
    });
    assert_eq!(
        server.dig_short(&[WEB_SRV_NAME, "SRV"]),
        ["0 1 8080 7f000101.addr.fyrd."]
    );
}

#[test]
#[ignore = "tools"]
fn dns_fails_before_the_join_and_serves_stale_answers_when_isolated() {
    let seed_port = Port::reserve();
    let join = format!("-retry-join=127.0.1.1:{}", seed_port.number());
    let server = DnsServer::start("server", &[&join, "-retry-interval=1s"]);
    assert_eq!(server.status("server.node.fyrd"), "SERVFAIL");
    assert_eq!(server.status("example.com"), "REFUSED");

    let others: Vec<Agent> = (1..=4)
        .map(|number| start_web_server(number, &server.agent))
        .collect();
    until("it has met others", || {
        server.dig_short(&["web.role.fyrd"]).len() == 4
    });

    for other in &others {
        signal(other.pid(), "STOP");
    }
    until("it is cut off", || {
        server.dig(&["web.role.fyrd"]).contains("\t0\tIN\tA\t")
    });
    let failed = || {
        server
            .agent
            .cli(&["members", "-status=failed"])
            .success()
            .lines()
            .count()
            == 4
    };
    until("the others are failed", failed);
    assert_eq!(
        server.dig_short(&["web.role.fyrd"]).len(),
        4,
        "the last known answer"
    );

    for other in &others {
        signal(other.pid(), "CONT");
    }
    until("it is not cut off any more", || {
        server.dig(&["web.role.fyrd"]).contains("\t1\tIN\tA\t")
    });
}

#[test]
#[ignore = "tools"]
fn new_hosts_reach_dns_and_templates_while_old_ones_are_suspect() {
    let key = format!("-encrypt={KEY_32}");
    let plain = ["-profile=wan", "-snapshot=snapshot", &key];
    let server = DnsServer::start("balancer", &[&plain[..], &["-config-dir=."]].concat());
    let balancer = &server.agent;
    balancer.write(
        "servers.j2",
        "{% for m in alive | role('web') %}\n{{ m.name }}\n{% endfor %}\n",
    );
    balancer.write(
        "a.json",
        r#"{"templates": [{"src": "servers.j2", "dst": "servers"}]}"#,
    );
    balancer.signal("HUP");

    let start = |number| builder(number, balancer).args(plain).start();
    let lists = |count: usize| {
        eventually(&format!("{count} servers are listed"), TIMEOUT / 3, || {
            let found = (
                balancer.lines("servers").len(),
                server.dig_short(&["web.role.fyrd"]).len(),
            );
            (found == (count, count))
                .then_some(())
                .ok_or(format!("{found:?}"))
        });
    };

    let old = Vec::from_iter((1..=5).map(start));
    lists(5);
    old.iter().for_each(|agent| agent.signal("STOP"));
    balancer.wait_for_log("this host may be isolated");

    let new = [6, 7].map(start);
    let has = |number: usize| {
        let in_file = balancer.lines("servers").contains(&format!("web-{number:03}"));
        (
            in_file,
            server
                .dig_short(&["web.role.fyrd"])
                .contains(&format!("127.0.1.{number}")),
        )
    };
    eventually("the new hosts are listed", TIMEOUT / 3, || {
        let found = [6, 7].map(has);
        (found == [(true, true); 2])
            .then_some(())
            .ok_or(format!("{found:?}"))
    });

    new[0].cli(&["leave"]).success();
    until("a leave counts", || has(6) == (false, false));
}

#[test]
#[ignore = "tools"]
fn a_reload_updates_tags_but_a_new_zone_needs_a_restart() {
    let port = Port::reserve();
    let config =
        |zone: &str, role: &str| format!(r#"{{"dns_zone": "{zone}", "tags": {{"role": "{role}"}}}}"#);
    let agent = AgentBuilder::new(Kind::Fyrd, "server")
        .with_file("a.json", &config("cluster.example", "web"))
        .args([
            "-config-file=a.json".to_owned(),
            format!("-dns-addr=127.0.0.1:{}", port.number()),
        ])
        .start();
    let server = DnsServer { agent, port };
    assert_eq!(server.dig_short(&["web.role.cluster.example"]), ["127.0.0.1"]);

    server.agent.write("a.json", &config("other", "db"));
    server.agent.signal("HUP");
    server.agent.wait_for_log(
        "Warning: 'dns_zone' has changed in the configuration, but takes effect only after a restart",
    );
    until("the new tag counts", || {
        server.dig_short(&["db.role.cluster.example"]) == ["127.0.0.1"]
    });
    assert_eq!(server.status("db.role.other"), "REFUSED");
}

#[test]
fn invalid_and_exposed_dns_addresses_are_reported() {
    let server = DnsServer::start("first", &[]);
    let taken = format!("-dns-addr=127.0.0.1:{}", server.port.number());
    for (args, text) in [
        (
            &[taken.as_str()][..],
            "Error starting DNS listener: listen udp 127.0.0.1:",
        ),
        (
            &["-dns-addr=unix:dns.sock"],
            "Invalid DNS address: unix:dns.sock is a path, must be IP:PORT",
        ),
        (
            &["-dns-addr=127.0.0.1"],
            "Invalid DNS address: address 127.0.0.1: missing port in address",
        ),
        (
            &["-dns-addr=127.0.0.1:0", "-dns-zone=a b"],
            "invalid DNS zone \"a b\": it must consist of dot-separated labels of",
        ),
    ] {
        let output = AgentBuilder::new(Kind::Fyrd, "wrong")
            .args(args.iter().copied())
            .try_start();
        let output = output.map(drop).unwrap_err().output;
        assert!(output.contains(text), "{output}");
    }

    let open = AgentBuilder::new(Kind::Fyrd, "open")
        .arg("-dns-addr=[::]:0")
        .start();
    open.wait_for_log(
        "Warning: anyone who can reach [::]:0 can look up the names, tags and addresses of all members \
         over DNS",
    );
    assert_eq!(server.agent.log_count("can look up the names"), 0);
}

/// All queries must be answered, and no member may be suspected meanwhile.
#[test]
#[ignore = "tools"]
fn a_thousand_dns_queries_a_second_do_not_delay_gossip() {
    let server = DnsServer::start("server", &[]);
    let others: Vec<Agent> = (1..=4)
        .map(|number| start_web_server(number, &server.agent))
        .collect();
    until("all are found", || {
        server.dig_short(&["web.role.fyrd"]).len() == others.len()
    });

    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket
        .connect(("127.0.0.1", server.port.number()))
        .expect("an address");
    socket
        .set_read_timeout(Some(Duration::from_secs(5)))
        .expect("a timeout");
    let question = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x05_http\x04_tcp\x03web\x04role\x04fyrd\0\0\x21\0\x01";

    let start = Instant::now();
    let mut slowest = Duration::ZERO;
    for number in 0..10_000_u32 {
        std::thread::sleep(
            (start + Duration::from_millis(number.into())).saturating_duration_since(Instant::now()),
        );
        let asked = Instant::now();
        socket.send(question).expect("a question");
        let mut answer = [0; 512];
        assert!(socket.recv(&mut answer).expect("an answer") > 200);
        slowest = slowest.max(asked.elapsed());
    }
    println!(
        "10,000 answers in {:?}, the slowest in {slowest:?}",
        start.elapsed()
    );

    for agent in others.iter().chain([&server.agent]) {
        assert_eq!(agent.log_count("Suspect "), 0, "{}", agent.log());
    }
    eventually("the agent is as quick as before", TIMEOUT, || {
        let info = server.agent.cli(&["info"]).success();
        if info.contains("health_score = 0") {
            Ok(())
        } else {
            Err(info)
        }
    });
}
