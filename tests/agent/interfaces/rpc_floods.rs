//! The connections of read-only clients cannot keep the owner out.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use super::raw_client::{HANDSHAKE, RawClient, request};
use crate::support::process::KillOnDrop;
use crate::support::users::{AGENT_USER, OTHER_USER, ROOT, as_user, encrypted, run, run_as};
use crate::support::{Agent, Kind, TIMEOUT, eventually};

const MEMBER_EVENTS: &[u8] = b"\x81\xa4Type\xabmember-join";

#[test]
#[ignore = "root"]
fn the_owner_gets_in_while_another_user_holds_as_many_connections_as_the_limit() {
    let unfinished_handshake = request("handshake", 1);
    let unfinished_request = [HANDSHAKE, &request("event", 2)].concat();
    let subscription = [HANDSHAKE, &request("stream", 2), MEMBER_EVENTS].concat();
    for requests in [unfinished_handshake, unfinished_request, subscription] {
        let agent = encrypted().launcher(&as_user(AGENT_USER)).start();
        let _flood = hold_connections(&agent, &requests);

        for kind in [Kind::Fyrd, Kind::Serf] {
            for user in [ROOT, AGENT_USER] {
                // The flood costs this build a second of CPU time, which on a busy machine outlasts a command's timeout.
                // A refusal is never retried.
                let answer = eventually("the agent answers", TIMEOUT, || {
                    let answer = run(kind, &as_user(user), &agent, "127.0.0.1", &["event", "x"]);
                    let is_late = ["no response", "timeout"]
                        .iter()
                        .any(|text| answer.stdout.contains(text));
                    if is_late { Err(answer.stdout) } else { Ok(answer) }
                });
                answer.success();
            }
        }
    }
}

/// Opens 4,096 connections as another user, and sends `requests` on each. They stay open until the process ends.
fn hold_connections(agent: &Agent, requests: &[u8]) -> KillOnDrop {
    const SCRIPT: &str = "
import socket, sys
requests = open(sys.argv[2], 'rb').read()
held = []
for _ in range(4096):
    held.append(socket.create_connection(('127.0.0.1', int(sys.argv[1]))))
    held[-1].sendall(requests)
print('holding', flush=True)
sys.stdin.read()
";
    std::fs::write(agent.file("requests"), requests).unwrap();
    let mut command = Command::new("prlimit");
    command.arg("--nofile=4200").args(as_user(OTHER_USER));
    command.args(["python3", "-c", SCRIPT, &agent.rpc_port().to_string()]);
    command.arg(agent.file("requests"));
    let mut flood = KillOnDrop(
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );

    let mut output = BufReader::new(flood.stdout.take().unwrap()).lines();
    assert_eq!(output.next().unwrap().unwrap(), "holding");
    flood
}

/// An agent whose TCP clients are read-only without the token `t`, and which serves two of them.
fn agent_with_two_reader_slots() -> Agent {
    let config = r#"{"rpc_socket": "rpc.sock", "rpc_auth": "t", "rpc_max_clients": 4}"#;
    encrypted()
        .with_file("c.json", config)
        .arg("-config-file=c.json")
        .start()
}

#[test]
#[ignore = "root"]
fn a_reader_over_the_limit_replaces_an_idle_reader_or_is_refused_but_a_token_gets_in() {
    let agent = agent_with_two_reader_slots();
    let subscribe = || {
        let mut client = RawClient::connect(&agent);
        assert_eq!(
            client.call(&request("stream", 2), MEMBER_EVENTS),
            b"\x82\xa5Error\xa0\xa3Seq\x02"
        );
        client
    };
    let _subscribed = subscribe();
    let _idle = RawClient::connect(&agent);
    run_as(OTHER_USER, &agent, &["members"]).success();
    agent.wait_for_log("Closed the longest-idle read-only client: the limit of 2 connections");

    let _second = subscribe();
    let refused = run_as(OTHER_USER, &agent, &["members"]);
    assert!(
        refused.stdout.contains("Too many read-only RPC clients"),
        "{refused:?}"
    );
    run_as(OTHER_USER, &agent, &["event", "-rpc-auth=t", "x"]).success();
}

#[test]
fn an_unfinished_request_of_a_reader_has_a_deadline_but_an_idle_reader_stays() {
    let config = r#"{"rpc_socket": "rpc.sock"}"#;
    let agent = encrypted()
        .with_file("c.json", config)
        .arg("-config-file=c.json")
        .start();
    let mut idle = RawClient::connect(&agent);

    let header = request("stream", 2);
    let unfinished = [&header[..3], &header].map(|bytes| {
        let mut stream = TcpStream::connect(("127.0.0.1", agent.rpc_port())).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(&[HANDSHAKE, bytes].concat()).unwrap();
        stream
    });
    for mut stream in unfinished {
        stream
            .read_to_end(&mut Vec::new())
            .expect("the end of the connection");
    }
    agent.wait_for_log_count("timed out waiting for the rest of the request", 2);

    assert_eq!(idle.call(&header, MEMBER_EVENTS), b"\x82\xa5Error\xa0\xa3Seq\x02");
}
