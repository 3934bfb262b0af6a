//! The load balancer recipes of the manual, on real hosts: no request fails, whatever happens to the web hosts.

use std::process::Stdio;
use std::time::Instant;

use crate::support::hosts::Hosts;
use crate::support::{TIMEOUT, until};

/// Runs on the load balancer: sends 50 requests a second to each port for some time, and prints the number of
/// successes and the first failures.
const CLIENT_SCRIPT: &str = r#"
import concurrent.futures, http.client, sys, time

def ask(port):
    link = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    try:
        link.request("GET", "/")
        answer = link.getresponse()
        answer.read()
        return None if answer.status == 200 else str(answer.status)
    except Exception as error:
        return repr(error)
    finally:
        link.close()

end, results = time.monotonic() + float(sys.argv[1]), []
# A busy machine needs longer for enough requests.
with concurrent.futures.ThreadPoolExecutor(64) as pool:
    while time.monotonic() < end or len(results) <= 100:
        results += [(port, time.monotonic(), pool.submit(ask, port)) for port in map(int, sys.argv[2:])]
        time.sleep(0.02)
        if len(results) == 20:
            open("/root/asking", "w").close()
failed = [f"{port} {end - at:.1f} s before the end: {job.result()}" for port, at, job in results if job.result()]
print(len(results) - len(failed), failed[:5])
"#;

/// Prints the servers that HAProxy sends requests to.
const ACTIVE_SERVERS_SCRIPT: &str = r#"
import socket

link = socket.socket(socket.AF_UNIX)
link.connect("/run/haproxy/admin.sock")
link.sendall(b"show servers state web-by-name\n")
rows = [line.split() for line in link.makefile()]
print(*sorted(row[4] for row in rows if len(row) > 5 and row[5] == "2"))
"#;

const WEB_HOSTS: [usize; 4] = [1, 2, 3, 4];

const LOAD_BALANCER_DOC: &str = include_str!("../../../docs/load-balancers.md");
const DNS_DOC: &str = include_str!("../../../docs/dns.md");

/// The shell blocks of `page` between `from` and `to` that are marked to run on the hosts `on`.
fn recipes(page: &str, from: &str, to: &str, on: &str) -> String {
    let from = page.find(from).expect("the first recipe");
    let to = page.find(to).expect("the end of the last one");
    let start = format!("<!-- on {on} -->\n```sh\n");
    let blocks = page[from..to].split(&start).skip(1);
    blocks
        .map(|block| block.split_once("\n```").expect("the end of a block").0)
        .collect::<Vec<_>>()
        .join("\n")
}

/// The rule that lets the agent reload the load balancers.
fn polkit_rule() -> &'static str {
    let (_, rule) = LOAD_BALANCER_DOC.split_once("```js\n").expect("the rule");
    rule.split_once("\n```").expect("the end of the rule").0
}

/// A fault's description, how many seconds to send requests, and a function that injects it. Faults are not undone.
type Fault = (&'static str, &'static str, fn(&Hosts));

const HOST_FAULTS: [Fault; 5] = [
    ("an agent restarts", "5", |hosts| {
        hosts.succeed(4, "systemctl restart fyrd");
    }),
    ("the balancer's agent is killed", "5", |hosts| {
        hosts.succeed(0, "systemctl kill -s KILL fyrd");
    }),
    ("a host shuts down", "5", |hosts| {
        hosts.succeed(3, "systemctl stop nginx fyrd");
    }),
    ("a host loses its power", "12", |hosts| hosts.set_power(1, false)),
    ("a host's cable is out", "12", |hosts| hosts.set_link(2, false)),
];

/// Faults of web servers whose agents keep running.
const WEB_SERVER_FAULTS: [Fault; 2] = [
    ("a web server dies and comes back", "15", |hosts| {
        hosts.succeed(1, "systemctl kill -s KILL nginx");
        wait_for_backends(hosts, &[3, 4, 5]);
        hosts.succeed(1, "systemctl restart nginx");
        wait_for_backends(hosts, &[2, 3, 4, 5]);
    }),
    ("a drained host restarts its web server", "15", |hosts| {
        hosts.succeed(2, "fyrd drain -reason=test");
        wait_for_backends(hosts, &[2, 4, 5]);
        // Requests that come now would fail, or wait for another server.
        let asked = hosts.succeed(2, "wc -l </var/log/nginx/access.log");
        hosts.succeed(2, "sleep 1; systemctl stop nginx; sleep 1; systemctl start nginx");
        assert_eq!(hosts.succeed(2, "wc -l </var/log/nginx/access.log"), asked);
        hosts.succeed(2, "fyrd drain -off");
        wait_for_backends(hosts, &[2, 3, 4, 5]);
    }),
];

/// Waits until nginx (by template) and HAProxy (by DNS) use exactly the hosts whose addresses end in `numbers`.
#[track_caller]
fn wait_for_backends(hosts: &Hosts, numbers: &[usize]) {
    let wanted: Vec<String> = numbers.iter().map(|number| hosts.address(number - 1)).collect();
    let start = Instant::now();
    let script = "grep -o '[0-9.]*:8080' /var/lib/fyrd/nginx.conf | cut -d: -f1 | sort | xargs; python3 /root/serving.py";
    loop {
        let serving = hosts.succeed(0, script);
        let all_follow = serving.lines().all(|line| line == wanted.join(" "));
        let took = start.elapsed();
        if all_follow {
            println!("requests go to {wanted:?} after {took:.1?}");
            return;
        }
        assert!(took < TIMEOUT, "{serving} after {took:.1?}, not {wanted:?}");
    }
}

/// Faults for a load balancer that finds its servers by DNS.
const DNS_BALANCER_FAULTS: [Fault; 5] = [
    (
        "the balancer's agent is away for longer than HAProxy's defaults",
        "35",
        |hosts| {
            hosts.succeed(0, "systemctl stop fyrd");
        },
    ),
    ("it comes back, and a host is drained", "5", |hosts| {
        hosts.succeed(0, "systemctl start fyrd");
        hosts.succeed(4, "fyrd tags -set=drain=disk");
    }),
    ("a host shuts down", "5", |hosts| {
        hosts.succeed(3, "systemctl stop nginx fyrd");
    }),
    ("a host loses its power", "12", |hosts| hosts.set_power(1, false)),
    ("two hosts come back", "5", |hosts| {
        hosts.succeed(4, "fyrd tags -delete=drain");
        hosts.succeed(3, "systemctl start nginx fyrd");
    }),
];

/// Starts a load balancer, and four hosts tagged as web servers.
fn web_hosts() -> Hosts {
    let hosts = Hosts::cluster(&["lb", "w1", "w2", "w3", "w4"]);
    for host in WEB_HOSTS {
        hosts.succeed(
            host,
            r#"echo 'server { listen 8080; location / { return 200 "ok\n"; } }' >/etc/nginx/conf.d/web.conf
            echo '{"tags": {"role": "web", "http": "8080"}}' >/etc/fyrd/tags.json
            systemctl enable --now nginx; systemctl reload fyrd"#,
        );
    }
    std::fs::write(hosts.root(0).join("root/client.py"), CLIENT_SCRIPT).expect("the client");
    hosts
}

/// Sends requests to these ports of the load balancer during each fault, and asserts that none fails.
fn assert_no_request_fails(hosts: &Hosts, ports: &[&str], faults: &[Fault]) {
    until("all balancers answer", || {
        let asked = format!(
            "for p in {}; do curl -fsS http://127.0.0.1:$p/; done",
            ports.join(" ")
        );
        hosts.run(0, &asked).status.success()
    });

    for (what, seconds, inject) in faults {
        let mut client = hosts.command(0, "python3");
        let client = client
            .args(["/root/client.py", seconds])
            .args(ports)
            .stdout(Stdio::piped())
            .spawn();
        let client = client.expect("the client");
        // The client's file shows that its first requests were answered.
        until("requests come in", || {
            hosts.run(0, "rm /root/asking").status.success()
        });

        inject(hosts);
        let output = client.wait_with_output().expect("its output");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let (_, failed) = printed.trim().split_once(' ').expect("a result");
        assert_eq!(failed, "[]", "{what}: {printed}");
    }
}

#[test]
#[ignore = "root"]
fn template_based_load_balancers_lose_no_request() {
    let hosts = web_hosts();
    std::fs::write(
        hosts.root(0).join("etc/polkit-1/rules.d/50-fyrd.rules"),
        polkit_rule(),
    )
    .expect("a rule");
    hosts.succeed(
        0,
        &recipes(LOAD_BALANCER_DOC, "## nginx", "When `gamma` leaves", "1"),
    );
    let follows = r#"test "$(grep -c ':8080' /var/lib/fyrd/nginx.conf)$(grep -c ':8080' /var/lib/fyrd/haproxy.cfg)" = 44"#;
    until("both balancers have all web hosts", || {
        hosts.run(0, follows).status.success()
    });
    assert_no_request_fails(&hosts, &["8000", "8001"], &HOST_FAULTS);
}

#[test]
#[ignore = "root"]
fn haproxy_with_dns_discovery_loses_no_request() {
    let hosts = web_hosts();
    hosts.succeed(
        0,
        &recipes(DNS_DOC, "## Serve other hosts", "## Resolvers", "all"),
    );
    hosts.succeed(
        0,
        &recipes(LOAD_BALANCER_DOC, "## HAProxy with DNS", "## Caddy", "1"),
    );
    std::fs::write(hosts.root(0).join("root/serving.py"), ACTIVE_SERVERS_SCRIPT).expect("a script");
    let follows = |wanted: &str| hosts.succeed(0, "python3 /root/serving.py").trim() == wanted;
    until("all web hosts serve", || {
        follows("10.0.0.2 10.0.0.3 10.0.0.4 10.0.0.5")
    });
    assert_no_request_fails(&hosts, &["8003"], &DNS_BALANCER_FAULTS);
    until("those that are there serve", || {
        follows("10.0.0.3 10.0.0.4 10.0.0.5")
    });
}

#[test]
#[ignore = "root"]
fn dead_and_drained_servers_get_no_requests_while_their_agents_live() {
    let hosts = web_hosts();
    let check = r#"{"checks": [{"name": "web", "command": "curl -fsS http://127.0.0.1:8080/check", "interval": "1s"}]}"#;
    for host in WEB_HOSTS {
        // Keep health checks out of the access log, so that it shows only the load balancers' requests.
        hosts.succeed(
            host,
            &format!(
                r#"sed -i 's|location /|location = /check {{ access_log off; return 200 "ok"; }} location /|' /etc/nginx/conf.d/web.conf
                echo '{check}' >/etc/fyrd/check.json; systemctl reload nginx; systemctl reload fyrd"#
            ),
        );
    }
    std::fs::write(
        hosts.root(0).join("etc/polkit-1/rules.d/50-fyrd.rules"),
        polkit_rule(),
    )
    .expect("a rule");
    std::fs::write(hosts.root(0).join("root/serving.py"), ACTIVE_SERVERS_SCRIPT).expect("a script");
    hosts.succeed(0, &recipes(LOAD_BALANCER_DOC, "## nginx", "## HAProxy", "1"));
    hosts.succeed(
        0,
        &recipes(DNS_DOC, "## Serve other hosts", "## Resolvers", "all"),
    );
    hosts.succeed(
        0,
        &recipes(LOAD_BALANCER_DOC, "## HAProxy with DNS", "## Caddy", "1"),
    );

    wait_for_backends(&hosts, &[2, 3, 4, 5]);
    assert_no_request_fails(&hosts, &["8000", "8003"], &WEB_SERVER_FAULTS);
}
