//! Compatibility with Serf: the exact bytes of exchanges, and Serf's own CLI as a client.

use super::*;

#[tokio::test(flavor = "local")]
async fn membership_commands_match_the_golden_bytes() {
    with_server(None, async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        let members = hex(&format!("82a54572726f72a0a353657104 81 {MEMBERS_HEX}"));
        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64a76d656d62657273a353657104"),
            &members,
        )
        .await;
        // An empty header repeats the previous request.
        exchange(&mut stream, b"\x80", &members).await;

        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64b06d656d626572732d66696c7465726564a353657102
                  83a44e616d65a26e31a6537461747573a5616c697665a45461677381a4726f6c65a3787878"),
            &response("", 2, b"\x81\xa7Members\x90"),
        )
        .await;

        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64a474616773a353657102
                  82aa44656c6574655461677391a163a45461677381a161a162"),
            &response("", 2, b""),
        )
        .await;

        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64a46a6f696ea353657102
                  82a84578697374696e6791ab3132372e302e302e313a31a65265706c6179c2"),
            &response(
                "1 error occurred:\n\t* Failed to join 127.0.0.1: dial tcp 127.0.0.1:1: connect: connection \
                 refused\n\n",
                2,
                b"\x81\xa3Num\x00",
            ),
        )
        .await;

        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64ae6765742d636f6f7264696e617465a353657103 81a44e6f6465a66e6f73756368"),
            &hex(
                "82a54572726f72a0a353657103 82a5436f6f7264 84aa41646a7573746d656e74cb0000000000000000
                  a54572726f72cb0000000000000000 a6486569676874cb0000000000000000 a3566563c0 a24f6bc2",
            ),
        )
        .await;

        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64ab666f7263652d6c65617665a353657102 82a44e6f6465a27878a55072756e65c2"),
            &response("", 2, b""),
        )
        .await;

        assert_eq!(
            *server.calls.borrow(),
            [
                r#"tags {"a": "b"} ["c"]"#,
                r#"join ["127.0.0.1:1"] false"#,
                "force-leave xx false"
            ]
        );
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn events_and_queries_match_the_golden_bytes() {
    with_server(None, async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64a56576656e74a353657102
                  83a8436f616c65736365c3a44e616d65a66465706c6f79a75061796c6f6164c4027631"),
            &hex("82a54572726f72a0a353657102"),
        )
        .await;
        exchange(
            &mut stream,
            &request("event", 3, b"\x81\xa4Name\xa5large"),
            &response("user event exceeds configured limit of 512 bytes before encoding", 3, b""),
        )
        .await;

        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64a57175657279a353657102 87ab46696c7465724e6f646573c0aa46696c7465725461677380
                  a44e616d65a46c6f6164a75061796c6f6164c0ab52656c6179466163746f7200aa5265717565737441636bc3
                  a754696d656f7574ce29b92700"),
            &hex("82a54572726f72a0a353657102
                  82a54572726f72a0a35365710283a446726f6da26e31a75061796c6f6164c0a454797065a361636b
                  82a54572726f72a0a35365710283a446726f6da26e31a75061796c6f6164c40368690aa454797065a8726573706f6e7365
                  82a54572726f72a0a35365710283a446726f6da0a75061796c6f6164c0a454797065a4646f6e65"),
        )
        .await;

        let prefix = response("Queries cannot contain the '_serf_' prefix", 4, b"");
        for body in [
            &b"\x82\xa4Name\xaa_serf_ping\xa7Payload\xc4\x01x"[..],
            b"\x81\xa4Name\xaf_serf_list-keys",
        ] {
            exchange(&mut stream, &request("query", 4, body), &prefix).await;
        }
        let ping = request("query", 5, b"\x82\xa4Name\xaa_serf_ping\xa7Payload\xc4\x00");
        exchange(&mut stream, &ping, &response("", 5, b"")).await;

        let calls = server.calls.borrow();
        assert_eq!(calls[..2], ["event deploy v1 true", "event large  false"]);
        assert!(calls[2].contains("timeout: Some(700ms)"), "{}", calls[2]);
        assert!(calls[3].contains("_serf_ping") && calls.len() == 4, "{calls:?}");
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn event_streams_match_the_golden_bytes() {
    with_server(None, async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        let subscribe = hex("82a7436f6d6d616e64a673747265616da353657132
                             81a454797065bd6d656d6265722d6a6f696e2c757365723a6465706c6f792c7175657279");
        exchange(&mut stream, &subscribe, &hex("82a54572726f72a0a353657132")).await;
        let exists = response("Stream with given sequence exists", 0x32, b"");
        exchange(&mut stream, &subscribe, &exists).await;
        let invalid = response("Invalid event filter", 9, b"");
        exchange(
            &mut stream,
            &request("stream", 9, b"\x81\xa4Type\xa3foo"),
            &invalid,
        )
        .await;

        let user = |name: &str| {
            Arc::new(Event::User {
                ltime: 5,
                name: name.to_owned(),
                payload: b"9c45b87".to_vec(),
                coalesce: false,
                origin: Default::default(),
            })
        };
        server.hub.publish(&user("other"));
        server.hub.publish(&user("deploy"));
        server.hub.publish(&Arc::new(Event::Query {
            ltime: 8,
            id: 77,
            name: "ask".to_owned(),
            payload: b"15m".to_vec(),
            source: "n2".to_owned(),
        }));

        let deploy = "82a54572726f72a0a353657132 85a8436f616c65736365c2a54576656e74a475736572a54c54696d6505
                      a44e616d65a66465706c6f79a75061796c6f6164c40739633435623837";
        exchange(
            &mut stream,
            b"",
            &hex(&format!(
                "{deploy} 82a54572726f72a0a35365713285a54576656e74a57175657279a2494401a54c54696d6508
                 a44e616d65a361736ba75061796c6f6164c40331356d"
            )),
        )
        .await;

        let respond = |id: u8, payload: &[u8]| {
            request(
                "respond",
                3,
                &[b"\x82\xa2ID", &[id][..], b"\xa7Payload", payload].concat(),
            )
        };
        let none = response("No pending queries matching ID", 3, b"");
        exchange(&mut stream, &respond(2, b"\xc0"), &none).await;
        exchange(&mut stream, &respond(1, b"\xc4\x02my"), &response("", 3, b"")).await;
        exchange(
            &mut stream,
            &respond(1, b"\xa5twice"),
            &response("response already sent", 3, b""),
        )
        .await;
        exchange(&mut stream, &respond(1, b"\xa4late"), &none).await;
        exchange(&mut stream, &respond(1, b"\xa4gone"), &none).await;
        let calls = [
            "respond (8, 77) my",
            "respond (8, 77) twice",
            "respond (8, 77) late",
        ];
        assert_eq!(*server.calls.borrow(), calls);

        let second = request("stream", 0x33, b"\x81\xa4Type\xc0");
        exchange(&mut stream, &second, &response("", 0x33, b"")).await;
        exchange(
            &mut stream,
            &request("stop", 4, b"\x81\xa4Stop\x33"),
            &response("", 4, b""),
        )
        .await;
        server.hub.publish(&user("deploy"));
        exchange(&mut stream, b"", &hex(deploy)).await;
        // The stopped stream sends nothing more, and its number is free again.
        exchange(&mut stream, &second, &response("", 0x33, b"")).await;
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn monitor_and_key_commands_match_the_golden_bytes() {
    with_server(None, async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        let unknown = response("Unknown log level: FOO", 2, b"");
        exchange(
            &mut stream,
            &request("monitor", 2, b"\x81\xa8LogLevel\xa3FOO"),
            &unknown,
        )
        .await;

        let monitor = hex("82a7436f6d6d616e64a76d6f6e69746f72a35365710381a84c6f674c6576656ca4494e464f");
        let lines = |lines: &[&str]| {
            let record = |line: &&str| {
                [
                    &b"\x82\xa5Error\xa0\xa3Seq\x03\x81\xa3Log\xa1"[..],
                    line.as_bytes(),
                ]
                .concat()
            };
            lines.iter().flat_map(record).collect::<Vec<u8>>()
        };
        exchange(
            &mut stream,
            &monitor,
            &[response("", 3, b""), lines(&["x", "y"])].concat(),
        )
        .await;
        exchange(&mut stream, &monitor, &response("Monitor already exists", 3, b"")).await;

        let log = server.log.take().unwrap();
        log.offer("z".into());
        exchange(&mut stream, b"", &lines(&["z"])).await;

        let stop = hex("82a7436f6d6d616e64a473746f70a35365710481a453746f7003");
        exchange(&mut stream, &stop, &response("", 4, b"")).await;
        log.closed().await;

        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64a96c6973742d6b657973a353657102"),
            &[
                response(
                    "2/2 nodes reported failure",
                    2,
                    b"\x85\xa4Keys\x80\xa8Messages\x81\xa2n1\xd9\x29",
                ),
                b"Keyring is empty (encryption not enabled)\xa6NumErr\x02\xa8NumNodes\x02\xa7NumResp\x02"
                    .to_vec(),
            ]
            .concat(),
        )
        .await;

        exchange(
            &mut stream,
            &request("install-key", 2, b"\x81\xa3Key\xa3!!!"),
            &response(
                "illegal base64 data at input byte 0",
                2,
                b"\x85\xa4Keys\xc0\xa8Messages\x80\xa6NumErr\x00\xa8NumNodes\x00\xa7NumResp\x00",
            ),
        )
        .await;
        let key = request("use-key", 2, b"\x81\xa3Key\xb8AAAAAAAAAAAAAAAAAAAAAA==");
        let failed = response("2/2 nodes reported failure", 2, b"\x85\xa4Keys\xc0");
        exchange(&mut stream, &key, &failed).await;

        let calls = server.calls.borrow();
        assert_eq!(
            *calls,
            ["List ".to_owned(), format!("Use {}", "\\x00".repeat(16))]
        );
    })
    .await;
}

async fn real_serf(addr: SocketAddr, args: &[&str]) -> Option<(Option<i32>, String)> {
    let rpc = format!("-rpc-addr={addr}");
    let (command, rest) = args.split_first().unwrap();
    let output = tokio::process::Command::new("serf")
        .arg(command)
        .arg(rpc)
        .args(rest)
        .output()
        .await;
    let Output { status, stdout, .. } = output.ok()?;
    Some((status.code(), String::from_utf8(stdout).unwrap()))
}

#[tokio::test(flavor = "local")]
#[ignore = "tools"]
async fn serfs_cli_works_against_this_server() {
    with_server(None, async |server: Server| {
        let run = async |args: &[&str]| real_serf(server.addr, args).await;
        let members = run(&["members"])
            .await
            .expect("the real serf, which tests/run installs");
        assert_eq!(members, (Some(0), MEMBERS_TABLE.to_owned()));

        let ok = |text: &str| Some((Some(0), text.to_owned()));
        let failed = |text: &str| Some((Some(1), text.to_owned()));
        assert_eq!(
            run(&["members", "-status=failed"]).await,
            ok("n2  10.77.0.1:17901  failed\n")
        );
        assert_eq!(
            run(&["members", "-name=("]).await,
            failed(
                "Error retrieving members: Failed to compile regex: error parsing regexp: unclosed group: \
                 `^(?:()$`\n"
            )
        );
        assert_eq!(run(&["info"]).await, ok("agent:\n\tname = n1\ntags:\n"));

        assert_eq!(
            run(&["join", "a", "b"]).await,
            ok("Successfully joined cluster by contacting 2 nodes.\n")
        );
        assert_eq!(
            run(&["join", "127.0.0.1:1"]).await,
            failed(
                "Error joining the cluster: 1 error occurred:\n\t* Failed to join 127.0.0.1: dial tcp \
                    127.0.0.1:1: connect: connection refused\n\n\n"
            )
        );

        assert_eq!(run(&["force-leave", "-prune", "n2"]).await, ok(""));
        assert_eq!(
            run(&["force-leave", "stuck"]).await,
            failed("Error force leaving: timed out broadcasting node removal\n")
        );
        assert_eq!(
            run(&["tags", "-set", "a=b=c", "-delete", "d"]).await,
            ok("Successfully updated agent \
            tags\n")
        );

        assert_eq!(
            run(&["rtt", "n2", "n1"]).await,
            ok("Estimated n2 <-> n1 rtt: 0.020 ms\n")
        );
        assert_eq!(
            run(&["rtt", "nosuch", "n1"]).await,
            failed(
                "Could not find a coordinate for node \
            \"nosuch\"\n"
            )
        );

        assert_eq!(
            run(&["members", "-rpc-auth=x"]).await,
            failed("Error connecting to Serf agent: Invalid authentication token\n")
        );
        assert_eq!(run(&["leave"]).await, ok("Graceful leave complete\n"));
        assert!(
            server
                .calls
                .borrow()
                .contains(&r#"tags {"a": "b=c"} ["d"]"#.to_owned())
        );
    })
    .await;
}

const MEMBERS_TABLE: &str = "n1  127.0.0.1:17901  alive   role=web\nn2  10.77.0.1:17901  failed\n";
