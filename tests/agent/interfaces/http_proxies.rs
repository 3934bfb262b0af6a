//! The HTTP interface with real proxies and clients: HAProxy, nginx and curl.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::support::network::Network;
use crate::support::port::Port;
use crate::support::process::KillOnDrop;
use crate::support::tier::Tier;
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually};

/// A proxy process with its own directory.
struct Proxy {
    _process: KillOnDrop,
    directory: TempDir,
}

impl Proxy {
    /// Starts a proxy. In `config`, `{directory}` stands for its directory.
    fn start(command: &[&str], config: &str) -> Proxy {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().display().to_string();
        let file = format!("{path}/config");
        fs::write(&file, config.replace("{directory}", &path)).expect("its configuration");

        Tier::Tools.require();
        let process = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--"])
            .args(command)
            .arg(&file)
            .stdin(Stdio::null())
            .spawn()
            .map(KillOnDrop)
            .expect("setpriv");
        Proxy {
            _process: process,
            directory,
        }
    }
}

fn start_agent(name: &str, args: &[&str]) -> (Agent, Port) {
    let port = Port::reserve();
    let builder = AgentBuilder::new(Kind::Fyrd, name).arg(format!("-http-addr=127.0.0.1:{}", port.number()));
    (builder.args(args.iter().copied()).start(), port)
}

/// Sends a GET request to the proxy.
fn get_through_proxy(port: u16, path: &str) -> BufReader<TcpStream> {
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
    let (_agent, port) = start_agent("checked", &[]);
    let port = port.number();
    let checks = [
        "option httpchk",
        "option httpchk /readyz",
        "option httpchk GET /readyz",
        "option httpchk GET /readyz/?verbose",
        "option httpchk HEAD /healthz HTTP/1.1\\r\\nHost:\\ web.example.com",
    ];
    let mut config =
        "global\n  stats socket {directory}/stats\ndefaults\n  mode http\n  timeout connect 1s\n  \
                      timeout client 9s\n  timeout server 9s\n"
            .to_owned();
    for (number, check) in checks.iter().enumerate() {
        config += &format!("backend b{number}\n  {check}\n  server s 127.0.0.1:{port} check inter 200ms\n");
    }

    let haproxy = Proxy::start(&["haproxy", "-db", "-f"], &config);
    eventually("all checks have passed", TIMEOUT, || {
        let mut socket =
            UnixStream::connect(haproxy.directory.path().join("stats")).map_err(|e| e.to_string())?;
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
fn streams_and_long_polls_work_through_nginx_defaults() {
    let (agent, port) = start_agent("proxied", &[]);
    let front = Port::reserve();
    let agent_port = port.number();
    let proxy_port = front.number();
    let config = format!(
        "pid {{directory}}/pid; error_log {{directory}}/error.log; daemon off; master_process off; events {{}}\n\
         http {{ access_log off; client_body_temp_path {{directory}}/1; proxy_temp_path {{directory}}/2;\n\
         fastcgi_temp_path {{directory}}/3; uwsgi_temp_path {{directory}}/4; scgi_temp_path {{directory}}/5;\n\
         server {{ listen 127.0.0.1:{proxy_port}; location / {{ proxy_pass http://127.0.0.1:{agent_port}; }} }} }}\n"
    );
    let _nginx = Proxy::start(&["nginx", "-c"], &config);
    eventually("nginx listens", TIMEOUT, || {
        TcpStream::connect(("127.0.0.1", proxy_port))
            .map(drop)
            .map_err(|error| error.to_string())
    });

    let mut events = get_through_proxy(proxy_port, "/v1/events?type=user");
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
    get_through_proxy(proxy_port, "/v1/members")
        .read_to_string(&mut known)
        .expect("an answer");
    let (_, rest) = known.split_once("\"index\":\"").expect("an index");
    let index = rest.split('"').next().expect("its end");
    let began = Instant::now();
    let mut answer = String::new();
    get_through_proxy(proxy_port, &format!("/v1/members?index={index}"))
        .read_to_string(&mut answer)
        .expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    // The default wait must be below the 50 s timeout of Debian's HAProxy config.
    let took = began.elapsed();
    assert!(
        (Duration::from_secs(30)..Duration::from_secs(50)).contains(&took),
        "{took:?}"
    );
}

#[test]
#[ignore = "namespaces"]
fn wildcard_addresses_accept_ipv4_and_ipv6_like_serf() {
    for wildcard in ["0.0.0.0", "[::]", ""] {
        for kind in [Kind::Serf, Kind::Fyrd] {
            let network = Network::new().expect("a network");
            let launcher = network.launcher();
            let mut builder = AgentBuilder::new(kind, "wide")
                .launcher(&launcher)
                .arg(format!("-rpc-addr={wildcard}:{{rpc}}"));
            if kind == Kind::Fyrd {
                builder = builder.arg(format!("-http-addr={wildcard}:80"));
            }
            let agent = builder.start();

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
