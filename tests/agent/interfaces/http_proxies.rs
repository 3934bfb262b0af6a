//! The programs that stand in front of an agent's HTTP port or ask it: HAProxy, nginx, curl.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::support::network::Network;
use crate::support::port::Port;
use crate::support::tier::Tier;
use crate::support::{Agent, Kind, Plan, TIMEOUT, eventually};

/// A running program that has a folder of its own.
struct Neighbour {
    process: Child,
    folder: TempDir,
}

impl Neighbour {
    /// Starts a program with a configuration, in which `{folder}` stands for its folder.
    fn start(command: &[&str], config: &str) -> Neighbour {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let place = folder.path().display().to_string();
        let file = format!("{place}/config");
        fs::write(&file, config.replace("{folder}", &place)).expect("its configuration");
        Tier::Tools.require();
        let process = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--"])
            .args(command)
            .arg(&file)
            .stdin(Stdio::null())
            .spawn()
            .expect("setpriv");
        Neighbour { process, folder }
    }
}

impl Drop for Neighbour {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn agent(name: &str, args: &[&str]) -> (Agent, Port) {
    let port = Port::reserve();
    let plan = Plan::new(Kind::Fyrd, name).arg(format!("-http-addr=127.0.0.1:{}", port.number()));
    (plan.args(args.iter().copied()).start(), port)
}

/// Asks through a proxy, as a client of the proxy does.
fn ask(port: u16, path: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("the proxy listens");
    stream
        .set_read_timeout(Some(Duration::from_secs(70)))
        .expect("a timeout");
    let request = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("a request is taken");
    BufReader::new(stream)
}

#[test]
#[ignore = "tools"]
fn haproxy_finds_an_agent_healthy_with_each_form_of_its_check() {
    let (_agent, port) = agent("checked", &[]);
    let port = port.number();
    let checks = [
        "option httpchk",
        "option httpchk /readyz",
        "option httpchk GET /readyz",
        "option httpchk GET /readyz/?verbose",
        "option httpchk HEAD /healthz HTTP/1.1\\r\\nHost:\\ web.example.com",
    ];
    let mut config = "global\n  stats socket {folder}/stats\ndefaults\n  mode http\n  timeout connect 1s\n  \
                      timeout client 9s\n  timeout server 9s\n"
        .to_owned();
    for (number, check) in checks.iter().enumerate() {
        config += &format!("backend b{number}\n  {check}\n  server s 127.0.0.1:{port} check inter 200ms\n");
    }
    let haproxy = Neighbour::start(&["haproxy", "-db", "-f"], &config);
    eventually("all checks have passed", TIMEOUT, || {
        let mut socket =
            UnixStream::connect(haproxy.folder.path().join("stats")).map_err(|e| e.to_string())?;
        let mut text = String::new();
        socket
            .write_all(b"show stat\n")
            .and_then(|()| socket.read_to_string(&mut text))
            .map_err(|error| error.to_string())?;
        let servers: Vec<&str> = text.lines().filter(|line| line.contains(",s,")).collect();
        let passed = servers.iter().filter(|line| line.contains(",L7OK,")).count();
        if passed == checks.len() {
            Ok(())
        } else {
            Err(servers.join("\n"))
        }
    });
}

#[test]
#[ignore = "tools"]
fn events_and_changes_pass_through_nginx_as_it_is_installed() {
    let (agent, port) = agent("proxied", &[]);
    let front = Port::reserve();
    let (agents, proxys) = (port.number(), front.number());
    let config = format!(
        "pid {{folder}}/pid; error_log {{folder}}/error.log; daemon off; master_process off; events {{}}\n\
         http {{ access_log off; client_body_temp_path {{folder}}/1; proxy_temp_path {{folder}}/2;\n\
         fastcgi_temp_path {{folder}}/3; uwsgi_temp_path {{folder}}/4; scgi_temp_path {{folder}}/5;\n\
         server {{ listen 127.0.0.1:{proxys}; location / {{ proxy_pass http://127.0.0.1:{agents}; }} }} }}\n"
    );
    let _nginx = Neighbour::start(&["nginx", "-c"], &config);
    eventually("nginx listens", TIMEOUT, || {
        TcpStream::connect(("127.0.0.1", proxys))
            .map(drop)
            .map_err(|error| error.to_string())
    });

    let mut events = ask(proxys, "/v1/events?type=user");
    let mut line = String::new();
    let mut next = |start: &str| {
        while !line.starts_with(start) {
            line.clear();
            assert_ne!(
                events.read_line(&mut line).expect("a line in time"),
                0,
                "the stream has ended"
            );
        }
        line.clone()
    };
    next("retry:");
    agent.cli(&["event", "deploy", "v2"]).success();
    assert!(next("data:").contains("\"payload\":\"v2\""));

    let mut known = String::new();
    ask(proxys, "/v1/members")
        .read_to_string(&mut known)
        .expect("an answer");
    let (_, rest) = known.split_once("\"index\":\"").expect("an index");
    let index = rest.split('"').next().expect("its end");
    let began = Instant::now();
    let mut answer = String::new();
    ask(proxys, &format!("/v1/members?index={index}"))
        .read_to_string(&mut answer)
        .expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    // HAProxy as Debian installs it waits for 50 s.
    let took = began.elapsed();
    assert!(
        (Duration::from_secs(30)..Duration::from_secs(50)).contains(&took),
        "{took:?}"
    );
}

#[test]
#[ignore = "namespaces"]
fn each_wildcard_takes_ipv4_and_ipv6_as_with_serf() {
    for wildcard in ["0.0.0.0", "[::]", ""] {
        for kind in [Kind::Serf, Kind::Fyrd] {
            let network = Network::new().expect("a network");
            let launcher = network.launcher();
            let mut plan = Plan::new(kind, "wide")
                .launcher(&launcher)
                .arg(format!("-rpc-addr={wildcard}:{{rpc}}"));
            if kind == Kind::Fyrd {
                plan = plan.arg(format!("-http-addr={wildcard}:80"));
            }
            let agent = plan.start();
            for host in ["127.0.0.1", "[::1]"] {
                let address = format!("-rpc-addr={host}:{}", agent.rpc_port());
                let listed = agent.cli(&["members", &address]).success();
                assert!(
                    listed.contains("wide"),
                    "{kind:?} at {wildcard:?}, asked at {host}: {listed}"
                );
                if kind == Kind::Fyrd {
                    let asked = Command::new(&launcher[0])
                        .args(&launcher[1..])
                        .args(["curl", "-sSg", &format!("http://{host}/healthz")])
                        .output()
                        .expect("curl");
                    assert_eq!(asked.stdout, b"ok\n", "{wildcard:?}, asked at {host}: {asked:?}");
                }
            }
        }
    }
}
