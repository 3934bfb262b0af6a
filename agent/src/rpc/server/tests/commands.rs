//! The results, errors and limits of individual commands.

use super::*;

#[tokio::test(flavor = "local")]
async fn the_member_list_is_encoded_again_only_after_a_change() {
    with_server(None, |server| async move {
        let answer = response("", 1, &hex(&format!("81 {MEMBERS_HEX}")));
        for mut client in [
            connect_and_handshake(server.addr).await,
            connect_and_handshake(server.addr).await,
        ] {
            exchange(&mut client, &request("members", 1, b""), &answer).await;
            exchange(&mut client, &request("members", 1, b""), &answer).await;
        }
        assert_eq!(server.state.listed.get(), 1);

        server.state.version.set(1);
        let mut three = hex(&format!("81 {}", MEMBERS_HEX.replacen("92", "93", 1)));
        three.extend(hex(
            "8b a441646472 c4047f000003 ab44656c6567617465437572 05 ab44656c65676174654d6178 05
             ab44656c65676174654d696e 02 a44e616d65 a26e33 a4506f7274 cd45ed ab50726f746f636f6c437572 02
             ab50726f746f636f6c4d6178 05 ab50726f746f636f6c4d696e 01 a6537461747573 a5616c697665
             a454616773 80",
        ));

        let mut client = connect_and_handshake(server.addr).await;
        exchange(&mut client, &request("members", 1, b""), &response("", 1, &three)).await;
        assert_eq!(server.state.listed.get(), 2);
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn the_number_of_streams_is_limited() {
    with_server(None, async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        let max = u8::try_from(RPC_SUBSCRIPTIONS_MAX).unwrap();
        let subscribe = |seq: u8| {
            let mut bytes = b"\x82\xa7Command\xa6stream\xa3Seq\xcc".to_vec();
            bytes.push(seq);
            bytes.extend(b"\x81\xa4Type\xa4user");
            bytes
        };

        for seq in 0..max {
            let seq_bytes = if seq < 128 { vec![seq] } else { vec![0xcc, seq] };
            let accepted = [&b"\x82\xa5Error\xa0\xa3Seq"[..], &seq_bytes].concat();
            exchange(&mut stream, &subscribe(seq), &accepted).await;
        }

        let refused = b"\x82\xa5Error\xd9";
        exchange(&mut stream, &subscribe(max), refused).await;
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn an_invalid_member_filter_regex_returns_an_error_and_keeps_the_connection_open() {
    with_server(None, async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        let refused = response(
            "Failed to compile regex: error parsing regexp: unclosed group: `^(?:()$`",
            2,
            b"\x81\xa7Members\x90",
        );
        let bad = request("members-filtered", 2, b"\x81\xa4Name\xa1(");
        exchange(&mut stream, &bad, &refused).await;
        let stats = response("", 3, b"\x82\xa5agent\x81\xa4name\xa2n1\xa4tags\x80");
        exchange(&mut stream, &request("stats", 3, b""), &stats).await;
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn the_server_stops_after_answering_a_leave() {
    let ended = with_server(None, async |server: Server| {
        let mut idle = connect_and_handshake(server.addr).await;
        let mut stream = connect_and_handshake(server.addr).await;

        exchange(&mut stream, &request("leave", 2, b""), &response("", 2, b"")).await;
        expect_closed(&mut stream).await;
        expect_closed(&mut idle).await;
        assert_eq!(*server.calls.borrow(), ["leave"]);
    })
    .await;
    assert!(ended);
}

/// Serf's clients know only the field `Num`, so `Failed` is sent only with `Detail`.
#[tokio::test(flavor = "local")]
async fn join_errors_are_sent_only_on_request() {
    with_server(None, async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        let plain = request("join", 2, b"\x82\xa8Existing\x91\xa1a\xa6Replay\xc2");
        exchange(&mut stream, &plain, &response("", 2, b"\x81\xa3Num\x01")).await;

        let asking = request(
            "join",
            3,
            b"\x83\xa6Detail\xc3\xa8Existing\x91\xa1a\xa6Replay\xc2",
        );
        let received = b"\x82\xa6Failed\x91\xa8a reason\xa3Num\x01";
        exchange(&mut stream, &asking, &response("", 3, received)).await;
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn a_failed_own_keys_request_returns_its_error() {
    with_server(None, async |server: Server| {
        let stream = TcpStream::connect(server.addr).await.unwrap();
        let mut client = Client::over(Box::new(stream), None).await.unwrap();
        for (change, why) in [("use", "no local keyring"), ("rotate", "must be install")] {
            let request = OwnKeysRequest {
                change: change.to_owned(),
                ..OwnKeysRequest::default()
            };
            let refusal = client.own_keys(request).await.unwrap_err().to_string();
            assert!(refusal.contains(why), "{change}: {refusal}");
        }
    })
    .await;
}
