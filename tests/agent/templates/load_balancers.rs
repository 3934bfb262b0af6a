//! Load balancers that follow the cluster with the recipes of the cookbook, on real hosts: no request fails,
//! whatever happens to the web hosts.

use std::process::Stdio;
use std::time::Instant;

use crate::support::hosts::Hosts;
use crate::support::{TIMEOUT, until};

/// Runs on the load balancer: sends 50 requests a second to each port for some time, and prints the number of
/// successes and the first failures.
const CLIENT: &str = r#"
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
const SERVING: &str = r#"
import socket

link = socket.socket(socket.AF_UNIX)
link.connect("/run/haproxy/admin.sock")
link.sendall(b"show servers state web-by-name\n")
rows = [line.split() for line in link.makefile()]
print(*sorted(row[4] for row in rows if len(row) > 5 and row[5] == "2"))
"#;

const WEB: [usize; 4] = [1, 2, 3, 4];

const BALANCERS: &str = include_str!("../../../docs/load-balancers.md");
const DNS: &str = include_str!("../../../docs/dns.md");

/// The blocks of a page, between two strings, that run on these hosts.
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

/// The rule that lets the agent reload the balancers.
fn rule() -> &'static str {
    let (_, rule) = BALANCERS.split_once("```js\n").expect("the rule");
    rule.split_once("\n```").expect("the end of the rule").0
}

/// An event during the requests, and their duration in seconds. Lost hosts stay lost.
type Trouble = (&'static str, &'static str, fn(&Hosts));

const TROUBLES: [Trouble; 5] = [
    ("an agent restarts", "5", |hosts| {
        hosts.succeed(4, "systemctl restart fyrd");
    }),
    ("the balancer's agent is killed", "5", |hosts| {
        hosts.succeed(0, "systemctl kill -s KILL fyrd");
    }),
    ("a host shuts down", "5", |hosts| {
        hosts.succeed(3, "systemctl stop nginx fyrd");
    }),
    ("a host loses its power", "12", |hosts| hosts.power(1, false)),
    ("a host's cable is out", "12", |hosts| hosts.cable(2, false)),
];

/// What happens to web servers whose agents live.
const UNFIT: [Trouble; 2] = [
    ("a web server dies and comes back", "15", |hosts| {
        hosts.succeed(1, "systemctl kill -s KILL nginx");
        follow(hosts, &[3, 4, 5]);
        hosts.succeed(1, "systemctl restart nginx");
        follow(hosts, &[2, 3, 4, 5]);
    }),
    ("a drained host restarts its web server", "15", |hosts| {
        hosts.succeed(2, "fyrd drain -reason=test");
        follow(hosts, &[2, 4, 5]);
        // Requests that come now would fail, or wait for another server.
        let asked = hosts.succeed(2, "wc -l </var/log/nginx/access.log");
        hosts.succeed(2, "sleep 1; systemctl stop nginx; sleep 1; systemctl start nginx");
        assert_eq!(hosts.succeed(2, "wc -l </var/log/nginx/access.log"), asked);
        hosts.succeed(2, "fyrd drain -off");
        follow(hosts, &[2, 3, 4, 5]);
    }),
];

/// Waits until nginx, by its template, and HAProxy, by DNS, send requests to the hosts with these last numbers of their addresses.
#[track_caller]
fn follow(hosts: &Hosts, numbers: &[usize]) {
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

/// The same for a balancer that asks for names.
const TROUBLES_BY_NAME: [Trouble; 5] = [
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
    ("a host loses its power", "12", |hosts| hosts.power(1, false)),
    ("two hosts come back", "5", |hosts| {
        hosts.succeed(4, "fyrd tags -delete=drain");
        hosts.succeed(3, "systemctl start nginx fyrd");
    }),
];

/// A balancer and four web hosts, which say so by their tags.
fn web_hosts() -> Hosts {
    let hosts = Hosts::cluster(&["lb", "w1", "w2", "w3", "w4"]);
    for host in WEB {
        hosts.succeed(
            host,
            r#"echo 'server { listen 8080; location / { return 200 "ok\n"; } }' >/etc/nginx/conf.d/web.conf
            echo '{"tags": {"role": "web", "http": "8080"}}' >/etc/fyrd/tags.json
            systemctl enable --now nginx; systemctl reload fyrd"#,
        );
    }
    std::fs::write(hosts.root(0).join("root/client.py"), CLIENT).expect("the client");
    hosts
}

/// Asks at these ports of the balancer while each trouble happens. No request may fail.
fn ask_through(hosts: &Hosts, ports: &[&str], troubles: &[Trouble]) {
    until("all balancers answer", || {
        let asked = format!(
            "for p in {}; do curl -fsS http://127.0.0.1:$p/; done",
            ports.join(" ")
        );
        hosts.run(0, &asked).status.success()
    });
    for (what, seconds, happens) in troubles {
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
        happens(hosts);
        let output = client.wait_with_output().expect("its output");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let (_, failed) = printed.trim().split_once(' ').expect("a result");
        assert_eq!(failed, "[]", "{what}: {printed}");
    }
}

#[test]
#[ignore = "root"]
fn balancers_that_follow_the_cluster_lose_no_request() {
    let hosts = web_hosts();
    std::fs::write(hosts.root(0).join("etc/polkit-1/rules.d/50-fyrd.rules"), rule()).expect("a rule");
    hosts.succeed(0, &recipes(BALANCERS, "## nginx", "When `gamma` leaves", "1"));
    let follows = r#"test "$(grep -c ':8080' /var/lib/fyrd/nginx.conf)$(grep -c ':8080' /var/lib/fyrd/haproxy.cfg)" = 44"#;
    until("both balancers have all web hosts", || {
        hosts.run(0, follows).status.success()
    });
    ask_through(&hosts, &["8000", "8001"], &TROUBLES);
}

#[test]
#[ignore = "root"]
fn haproxy_that_asks_for_names_loses_no_request() {
    let hosts = web_hosts();
    hosts.succeed(0, &recipes(DNS, "## Serve other hosts", "## Resolvers", "all"));
    hosts.succeed(0, &recipes(BALANCERS, "## HAProxy with DNS", "## Caddy", "1"));
    std::fs::write(hosts.root(0).join("root/serving.py"), SERVING).expect("a script");
    let follows = |wanted: &str| hosts.succeed(0, "python3 /root/serving.py").trim() == wanted;
    until("all web hosts serve", || {
        follows("10.0.0.2 10.0.0.3 10.0.0.4 10.0.0.5")
    });
    ask_through(&hosts, &["8003"], &TROUBLES_BY_NAME);
    until("those that are there serve", || {
        follows("10.0.0.3 10.0.0.4 10.0.0.5")
    });
}

#[test]
#[ignore = "root"]
fn dead_and_drained_servers_get_no_requests_while_their_agents_live() {
    let hosts = web_hosts();
    let check = r#"{"checks": [{"name": "web", "command": "curl -fsS http://127.0.0.1:8080/check", "interval": "1s"}]}"#;
    for host in WEB {
        // The log shows the requests of the balancers alone.
        hosts.succeed(
            host,
            &format!(
                r#"sed -i 's|location /|location = /check {{ access_log off; return 200 "ok"; }} location /|' /etc/nginx/conf.d/web.conf
                echo '{check}' >/etc/fyrd/check.json; systemctl reload nginx; systemctl reload fyrd"#
            ),
        );
    }
    std::fs::write(hosts.root(0).join("etc/polkit-1/rules.d/50-fyrd.rules"), rule()).expect("a rule");
    std::fs::write(hosts.root(0).join("root/serving.py"), SERVING).expect("a script");
    hosts.succeed(0, &recipes(BALANCERS, "## nginx", "## HAProxy", "1"));
    hosts.succeed(0, &recipes(DNS, "## Serve other hosts", "## Resolvers", "all"));
    hosts.succeed(0, &recipes(BALANCERS, "## HAProxy with DNS", "## Caddy", "1"));
    follow(&hosts, &[2, 3, 4, 5]);
    ask_through(&hosts, &["8000", "8003"], &UNFIT);
}
