//! RPC compatibility: Fyrd's and Serf's CLIs get the same results from both agents, down to the bytes of a reply.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::support::{
    self, Agent, AgentBuilder, CommandOutput, Kind, TIMEOUT, eventually, wait_all_alive, wait_for_statuses,
};
use regex::Regex;

const BOTH_KINDS: [Kind; 2] = [Kind::Fyrd, Kind::Serf];

/// Commands whose complete result must be the same for both command lines.
const COMMANDS: &[&[&str]] = &[
    &["members"],
    &["members", "-detailed"],
    &["members", "--detailed=true"],
    &["members", "-format=json"],
    &["members", "-format", "json", "-name", "f"],
    &["members", "-name", "nosuch"],
    &["members", "-format=json", "-name", "nosuch"],
    &["members", "-name", "f|s"],
    &["members", "-name", "zz|s"],
    &["members", "-status=alive"],
    &["members", "-status=failed"],
    &["members", "-tag", "role=.*f"],
    &["members", "-tag", "role=the s", "-tag", "absent="],
    &["members", "-tag", "role=the"],
    &["members", "-role", "the f"],
    &["members", "-tag", "foo"],
    &["members", "-format=yaml"],
    &["info"],
    &["info", "-format=json"],
    &["info", "-format=yaml"],
    &["rtt", "f", "s"],
    &["rtt", "s", "s"],
    &["rtt", "nosuch"],
    &["rtt", "f", "nosuch"],
    &["join", "127.0.0.1:1"],
    &["join", "127.0.0.1:1", "127.0.0.2:2"],
    &["join", "-replay", "a/127.0.0.1:1"],
    &["force-leave", "nosuch"],
    &["force-leave", "-prune", "nosuch"],
    &["tags", "-delete", "absent"],
    &["tags", "-set", "foo"],
];

/// Usage errors. The usage text may differ, but the first line and the exit status must match.
const INVALID_COMMANDS: &[&[&str]] = &[
    &["rtt"],
    &["rtt", "a", "b", "c"],
    &["join"],
    &["force-leave"],
    &["force-leave", "a", "b"],
    &["tags"],
    &["members", "-nosuch"],
    &["members", "-name"],
    &["members", "-detailed=maybe"],
    &["nosuch"],
];

#[test]
#[ignore = "tools"]
fn fyrd_and_serf_clis_print_the_same_output_against_either_agent() {
    let (fyrd, serf) = pair();
    for agent in [&fyrd, &serf] {
        for command in COMMANDS {
            // Gossip, such as a force-leave from further down this list, changes clocks and queues of the
            // agent.
            eventually(&format!("{command:?} at {}", agent.name()), TIMEOUT, || {
                let [by_fyrd, by_serf] = BOTH_KINDS.map(|kind| normalise(agent.cli_as(kind, command)));
                if by_fyrd == by_serf {
                    Ok(())
                } else {
                    Err(format!("fyrd {by_fyrd:#?}, serf {by_serf:#?}"))
                }
            });
        }
        for command in INVALID_COMMANDS {
            let [by_fyrd, by_serf] = BOTH_KINDS.map(|kind| first_line(agent.cli_as(kind, command)));
            assert_eq!(by_fyrd, by_serf, "{command:?} at {}", agent.name());
        }
    }

    for command in COMMANDS.iter().filter(|command| command[0] != "info") {
        let [at_fyrd, at_serf] = [&fyrd, &serf].map(|agent| normalise(agent.cli_as(Kind::Serf, command)));
        assert_eq!(at_fyrd, at_serf, "{command:?} at the agents of both kinds");
    }
}

#[test]
#[ignore = "tools"]
fn oversized_tags_are_refused_with_the_same_message() {
    let (fyrd, serf) = pair();
    let large = format!("large={}", "x".repeat(600));
    for agent in [&fyrd, &serf] {
        for client_kind in BOTH_KINDS {
            let refused = agent.cli_as(client_kind, &["tags", "-set", &large]);
            assert_eq!(refused.code, Some(1));
            assert_eq!(
                refused.stdout,
                "Error setting tags: Encoded length of tags exceeds limit of 512 bytes\n"
            );
        }
        let own = agent.members().expect("members");
        let own = own
            .iter()
            .find(|member| member.name == agent.name())
            .expect("itself");
        assert!(
            !own.tags.contains_key("large"),
            "refused tags are not set: {own:?}"
        );
    }
}

#[test]
#[ignore = "tools"]
fn info_has_the_groups_keys_and_counts_of_serf() {
    let (fyrd, serf) = pair();
    let keys = |agent: &Agent| -> BTreeSet<String> {
        let groups = agent.info();
        let flat = groups
            .iter()
            .flat_map(|(group, map)| map.keys().map(move |key| format!("{group}.{key}")));
        flat.collect()
    };

    let missing: Vec<String> = keys(&serf).difference(&keys(&fyrd)).cloned().collect();
    assert_eq!(missing, Vec::<String>::new(), "info of Fyrd lacks what Serf has");

    for key in [
        "encrypted",
        "failed",
        "left",
        "members",
        "event_time",
        "query_time",
        "member_time",
    ] {
        eventually(&format!("both count the same {key}"), TIMEOUT, || {
            let [at_fyrd, at_serf] = [&fyrd, &serf].map(|agent| agent.info()["serf"].get(key).cloned());
            if at_fyrd == at_serf {
                Ok(())
            } else {
                Err(format!("fyrd {at_fyrd:?}, serf {at_serf:?}"))
            }
        });
    }
    assert_eq!(fyrd.info()["agent"]["name"], "f");
    assert_eq!(fyrd.info()["tags"]["role"], "the f");
}

#[test]
#[ignore = "tools"]
fn fyrd_and_serf_clis_can_run_join_tags_force_leave_and_leave_on_each_others_agent() {
    for (own, other) in [(Kind::Fyrd, Kind::Serf), (Kind::Serf, Kind::Fyrd)] {
        let mut agent = AgentBuilder::new(own, "agent").start();
        let peer = AgentBuilder::new(other, "peer").start();
        let mut victim = AgentBuilder::new(own, "victim").join(&peer).start();
        let run = |agent: &Agent, line: &[&str]| agent.cli_as(other, line).success();

        let joined = run(&agent, &["join", &peer.address()]);
        assert_eq!(joined, "Successfully joined cluster by contacting 1 nodes.\n");
        wait_all_alive(&[&agent, &peer, &victim]);

        assert_eq!(
            run(&agent, &["tags", "-set", "a=b"]),
            "Successfully updated agent tags\n"
        );
        eventually("the peer sees the tag", TIMEOUT, || {
            let members = peer.members()?;
            let tagged = members
                .iter()
                .any(|m| m.name == "agent" && m.tags.get("a").is_some_and(|a| a == "b"));
            if tagged {
                Ok(())
            } else {
                Err(format!("{members:?}"))
            }
        });

        victim.kill();
        wait_for_statuses(
            &[&agent, &peer],
            &[("agent", "alive"), ("peer", "alive"), ("victim", "failed")],
        );
        assert_eq!(run(&agent, &["force-leave", "victim"]), "");
        wait_for_statuses(
            &[&agent, &peer],
            &[("agent", "alive"), ("peer", "alive"), ("victim", "left")],
        );

        assert_eq!(run(&agent, &["leave"]), "Graceful leave complete\n");
        assert_eq!(agent.wait_for_exit(), Some(0));
        wait_for_statuses(
            &[&peer],
            &[("agent", "left"), ("peer", "alive"), ("victim", "left")],
        );
    }
}

#[test]
#[ignore = "tools"]
fn the_rpc_token_is_enforced() {
    for kind in BOTH_KINDS {
        let directory = tempfile::tempdir().expect("a directory");
        let config = directory.path().join("auth.json");
        std::fs::write(&config, r#"{"rpc_auth": "the token"}"#).expect("the config file");
        let guarded = AgentBuilder::new(kind, "guarded").token("the token");
        let guarded = guarded.arg(format!("-config-file={}", config.display())).start();
        let open = AgentBuilder::new(kind, "open").start();
        let [guarded_rpc, open_rpc] =
            [&guarded, &open].map(|a| format!("-rpc-addr=127.0.0.1:{}", a.rpc_port()));

        for client_kind in BOTH_KINDS {
            let fails = |line: &[&str], env: &[(&str, &str)], text: &str| {
                let finished = client_kind.run_with(line, &[], env);
                assert_eq!(
                    (finished.code, finished.stdout.trim_end()),
                    (Some(1), text),
                    "{finished:?}"
                );
            };
            let denied = "Error connecting to Serf agent: Invalid authentication token";
            fails(
                &["members", &guarded_rpc],
                &[],
                "Error retrieving members: Authentication required",
            );
            fails(
                &["leave", &guarded_rpc],
                &[],
                "Error leaving: Authentication required",
            );
            fails(&["members", &guarded_rpc, "-rpc-auth=wrong"], &[], denied);
            fails(
                &["members", &guarded_rpc, "-rpc-auth=wrong"],
                &[("SERF_RPC_AUTH", "the token")],
                denied,
            );
            fails(&["members", &open_rpc, "-rpc-auth=the token"], &[], denied);

            assert_eq!(guarded.members_by(client_kind).expect("with the token").len(), 1);
            let address = guarded_rpc.trim_start_matches("-rpc-addr=");
            let env = [("SERF_RPC_ADDR", address), ("SERF_RPC_AUTH", "the token")];
            assert!(
                client_kind
                    .run_with(&["members"], &[], &env)
                    .success()
                    .starts_with("guarded")
            );
            let finished = client_kind.run_with(&["members", &open_rpc, "-rpc-auth="], &[], &env);
            assert!(
                finished.success().starts_with("open"),
                "flags win over the environment"
            );
        }
    }
}

#[test]
#[ignore = "tools"]
fn errors_for_an_unreachable_or_invalid_rpc_address_match_serf() {
    for command in ["members", "info", "leave", "rtt"] {
        for address in ["127.0.0.1:1", "127.0.0.1", "127.0.0.1:99999"] {
            let flag = format!("-rpc-addr={address}");
            let [by_fyrd, by_serf] = BOTH_KINDS.map(|kind| normalise(kind.run(&[command, &flag])));
            assert_eq!(by_fyrd, by_serf, "{command} {flag}");
        }
    }
}

/// Requests as a client may send them, and the replies compared byte by byte.
#[test]
#[ignore = "tools"]
fn rpc_replies_match_serf_byte_for_byte() {
    let (fyrd, serf) = pair();
    let handshake = request("handshake", 1, "81a756657273696f6e01");
    let golden = unhex("82a54572726f72a0a353657101");
    for agent in [&fyrd, &serf] {
        assert_eq!(
            exchange(agent, &handshake),
            golden,
            "handshake with {}",
            agent.name()
        );
    }

    let after_handshake = |command: &str, body: &str| [handshake.clone(), request(command, 2, body)].concat();
    let one_member = "83a44e616d65a166a6537461747573a5616c697665a45461677380";
    let nobody = "83a44e616d65a27a7aa6537461747573a0a454616773c0";
    let conversations = [
        ("no handshake", request("members", 7, "")),
        ("another version", request("handshake", 9, "81a756657273696f6e02")),
        (
            "a second handshake",
            after_handshake("handshake", "81a756657273696f6e01"),
        ),
        ("an unknown command", after_handshake("bogus", "")),
        (
            "a token nobody asked for",
            after_handshake("auth", "81a7417574684b6579a3746f6b"),
        ),
        ("one member", after_handshake("members-filtered", one_member)),
        ("no member", after_handshake("members-filtered", nobody)),
        (
            "tags without change",
            after_handshake("tags", "82aa44656c6574655461677391a163a454616773c0"),
        ),
        (
            "a failed join",
            after_handshake(
                "join",
                "82a84578697374696e6791ab3132372e302e302e313a31a65265706c6179c2",
            ),
        ),
        (
            "an empty join",
            after_handshake("join", "82a84578697374696e67c0a65265706c6179c2"),
        ),
        (
            "no coordinate",
            after_handshake("get-coordinate", "81a44e6f6465a66e6f73756368"),
        ),
        (
            "an unknown force-leave",
            after_handshake("force-leave", "81a44e6f6465a27878"),
        ),
        (
            "unknown fields",
            after_handshake("force-leave", "82a6556e6b6e6f6e9192c0c3a44e6f6465a27878"),
        ),
        ("a stop of nothing", after_handshake("stop", "81a453746f7003")),
        (
            "a body of the wrong type",
            after_handshake("join", "82a84578697374696e6705a65265706c6179c2"),
        ),
        ("no msgpack at all", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
    ];

    let mut mismatches = Vec::new();
    for (what, bytes) in conversations {
        let [at_fyrd, at_serf] = [&fyrd, &serf].map(|agent| hex(&exchange(agent, &bytes)));
        if at_fyrd != at_serf {
            mismatches.push(format!("{what}: {at_fyrd}, of Serf {at_serf}"));
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

/// One agent of each kind in one cluster. Each has only one tag, because the order of several is random.
fn pair() -> (Agent, Agent) {
    let fyrd = AgentBuilder::new(Kind::Fyrd, "f").arg("-tag=role=the f").start();
    let serf = AgentBuilder::new(Kind::Serf, "s")
        .arg("-tag=role=the s")
        .join(&fyrd)
        .start();
    wait_all_alive(&[&fyrd, &serf]);
    // Coordinates are there after the first probe in each direction.
    for agent in [&fyrd, &serf] {
        eventually("coordinates are known", TIMEOUT, || {
            let rtt = agent.cli(&["rtt", "f", "s"]);
            if rtt.code == Some(0) {
                Ok(())
            } else {
                Err(format!("{rtt:?}"))
            }
        });
    }
    (fyrd, serf)
}

/// Normalises what may differ between two calls: row order, measurements, and the program's name.
fn normalise(mut finished: CommandOutput) -> CommandOutput {
    let measured = Regex::new(r#"(\d+\.\d+ ms)|((goroutines|coordinate_resets|health_score)("?: "| = )\d+)"#);
    let measured = measured.expect("a pattern");
    for text in [&mut finished.stdout, &mut finished.stderr] {
        let same = text.replace("fyrd", "serf").replace("Fyrd", "Serf");
        *text = measured.replace_all(&same, "MEASURED").into_owned();
    }

    if !finished.stdout.trim_start().starts_with('{') {
        let mut lines: Vec<&str> = finished.stdout.lines().map(str::trim_end).collect();
        lines.sort_unstable();
        finished.stdout = lines.join("\n");
    } else if let Ok(mut members) = support::parse_members(&finished.stdout) {
        // Rows of members come in any order; the shape of the text itself is compared row by row.
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let mut lines: Vec<&str> = finished
            .stdout
            .lines()
            .map(|line| line.trim_end_matches(','))
            .collect();
        lines.sort_unstable();
        finished.stdout = format!("{members:#?}\n{}", lines.join("\n"));
    }
    finished
}

fn first_line(finished: CommandOutput) -> (Option<i32>, String, String) {
    let first = |text: &str| {
        text.lines()
            .next()
            .unwrap_or_default()
            .replace("fyrd", "serf")
            .replace("Fyrd", "Serf")
    };
    (finished.code, first(&finished.stdout), first(&finished.stderr))
}

/// A request: its header, and its body given in hex.
fn request(command: &str, seq: u8, body: &str) -> Vec<u8> {
    let mut bytes = unhex("82a7436f6d6d616e64");
    bytes.push(0xa0 | command.len() as u8);
    bytes.extend(command.as_bytes());
    bytes.extend(unhex("a3536571"));
    bytes.push(seq);
    bytes.extend(unhex(body));
    bytes
}

/// Sends everything, closes the sending side, and reads the replies up to the agent's own close.
fn exchange(agent: &Agent, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(("127.0.0.1", agent.rpc_port())).expect("a connection");
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .expect("a deadline");
    stream.write_all(bytes).expect("the request is taken");
    // This fails if the agent has already closed the connection, which is harmless.
    let _ = stream.shutdown(Shutdown::Write);
    let mut reply = Vec::new();
    match stream.read_to_end(&mut reply) {
        Err(error) if error.kind() != ErrorKind::ConnectionReset => panic!("{}: {error}", agent.name()),
        _ => reply,
    }
}

fn unhex(text: &str) -> Vec<u8> {
    let digits = text.as_bytes().chunks(2);
    digits
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).expect("hex"), 16).expect("hex"))
        .collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
