//! Connection handling: pipelining, malformed requests, slow readers and eviction.

use super::*;

#[tokio::test(flavor = "local")]
async fn buffered_answers_are_flushed_before_slow_requests_and_reads() {
    let answers = |seqs: &[u8]| -> Vec<u8> { seqs.iter().flat_map(|seq| response("", *seq, b"")).collect() };
    with_server(None, |server| async move {
        let all = |seqs: &[u8]| -> Vec<u8> { seqs.iter().flat_map(|seq| event(*seq, "deploy")).collect() };
        let mut client = connect_and_handshake(server.addr).await;

        // Answers keep their order.
        let mut sent = all(&[1, 2]);
        sent.extend(request("members", 3, b""));
        sent.extend(event(4, "large"));
        let mut expected = answers(&[1, 2]);
        expected.extend(response("", 3, &hex(&format!("81 {MEMBERS_HEX}"))));
        let reason = "user event exceeds configured limit of 512 bytes before encoding";
        expected.extend(response(reason, 4, b""));
        exchange(&mut client, &sent, &expected).await;

        // The next request arrives truncated: first within its header, then within its body.
        let next = event(7, "deploy");
        for (seq, cut) in [(5, 3), (6, next.len() - 2)] {
            let sent = [&event(seq, "deploy")[..], &next[..cut]].concat();
            exchange(&mut client, &sent, &answers(&[seq])).await;
            exchange(&mut client, &next[cut..], &answers(&[7])).await;
        }

        // The next request is never answered.
        let sent = [all(&[8, 9]), event(10, "stuck")].concat();
        exchange(&mut client, &sent, &answers(&[8, 9])).await;

        // An unreadable request ends the connection, but the answers before it are sent.
        let mut client = connect_and_handshake(server.addr).await;
        let sent = [&all(&[1, 2])[..], b"\xc1"].concat();
        exchange(&mut client, &sent, &answers(&[1, 2])).await;
        expect_closed(&mut client).await;
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn later_events_are_accepted_while_one_waits_for_the_disk_and_answers_keep_their_order() {
    with_server(None, async |server: Server| {
        let mut client = connect_and_handshake(server.addr).await;
        let sent = [event(1, "deploy"), event(2, "unflushed"), event(3, "deploy")].concat();
        exchange(&mut client, &sent, &response("", 1, b"")).await;

        let sent = [event(4, "flush"), request("members", 5, b"")].concat();
        let mut expected = [2, 3, 4].map(|seq| response("", seq, b"")).concat();
        expected.extend(response("", 5, &hex(&format!("81 {MEMBERS_HEX}"))));
        exchange(&mut client, &sent, &expected).await;
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn a_client_that_has_closed_its_sending_side_gets_the_answers_to_its_events() {
    with_server(None, async |server: Server| {
        let mut client = connect_and_handshake(server.addr).await;
        client.write_all(&event(1, "unflushed")).await.unwrap();
        client.shutdown().await.unwrap();

        let mut other = connect_and_handshake(server.addr).await;
        exchange(&mut other, &event(1, "flush"), &response("", 1, b"")).await;
        exchange(&mut client, b"", &response("", 1, b"")).await;
        expect_closed(&mut client).await;
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn malformed_requests_close_the_connection() {
    with_server(None, async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        let unsupported = response("Unsupported command", 2, b"");
        exchange(&mut stream, &request("bogus", 2, b""), &unsupported).await;
        expect_closed(&mut stream).await;

        let nil_header = response("Unsupported command", 0, b"");
        exchange(
            &mut connect_and_handshake(server.addr).await,
            b"\xc0",
            &nil_header,
        )
        .await;

        for garbage in [
            &b"\x81\xc1"[..],
            b"\xdd\xff\xff\xff\xff",
            &[0x91; 100],
            &request("join", 3, b"\x81\xa8Existing\x05"),
            &request("members-filtered", 3, b"\x81\xa4Tags\x91\xa1x"),
        ] {
            let mut stream = connect_and_handshake(server.addr).await;
            stream.write_all(garbage).await.unwrap();
            expect_closed(&mut stream).await;
        }

        // A client that closes in the middle of a request.
        let mut stream = connect_and_handshake(server.addr).await;
        stream
            .write_all(&request("join", 3, b"\x81\xa8Exis"))
            .await
            .unwrap();
        stream.shutdown().await.unwrap();
        expect_closed(&mut stream).await;
        assert!(server.calls.borrow().is_empty());
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn pipelined_and_fragmented_requests_are_answered_in_order() {
    with_server(None, async |server: Server| {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        let mut batch = hex(HANDSHAKE_REQUEST);
        let mut expected = hex(HANDSHAKE_RESPONSE);
        for seq in 2..100 {
            batch.extend(request("force-leave", seq, b"\x81\xa4Node\xa5stuck"));
            expected.extend(response("timed out broadcasting node removal", seq, b""));
        }

        let (mut reader, mut writer) = stream.split();
        let write = async {
            for piece in batch.chunks(7) {
                writer.write_all(piece).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        let mut got = vec![0; expected.len()];
        let (read, ()) = tokio::join!(reader.read_exact(&mut got), write);

        read.unwrap();
        assert!(got == expected);
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn a_client_that_never_reads_is_disconnected() {
    let (mut ours, _theirs) = tokio::io::duplex(64);
    let error = write_with_stall_timeout(&mut ours, &[0; 1000], Duration::from_millis(20))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("read nothing"), "{error}");
}

#[tokio::test(flavor = "local")]
async fn a_client_that_reads_slowly_gets_its_whole_answer() {
    let (mut ours, mut theirs) = tokio::io::duplex(64);
    let limit = Duration::from_secs(2);
    let reading = async {
        let mut piece = [0; 64];
        for _ in 0..6 {
            tokio::time::sleep(limit / 4).await;
            theirs.read_exact(&mut piece).await.unwrap();
        }
    };
    let writing = async {
        write_with_stall_timeout(&mut ours, &[0; 6 * 64], limit)
            .await
            .unwrap()
    };
    tokio::join!(writing, reading);
}

#[tokio::test(flavor = "local")]
async fn a_leave_is_reported_even_if_the_client_does_not_read_its_event_stream() {
    let ended = with_server(None, async |server: Server| {
        let mut client = connect_and_handshake(server.addr).await;
        let stream = request("stream", 2, b"\x81\xa4Type\xa1*");
        exchange(&mut client, &stream, &response("", 2, b"")).await;

        // The payload exceeds the connection's buffers.
        server.hub.publish(&Arc::new(Event::User {
            ltime: 1,
            name: "large".to_owned(),
            payload: vec![0; 32 << 20],
            coalesce: false,
            origin: Default::default(),
        }));
        tokio::time::sleep(Duration::from_millis(100)).await;

        client.write_all(&request("leave", 3, b"")).await.unwrap();
        // Wait until the server has stopped, which drops the other references.
        while Rc::strong_count(&server.calls) > 1 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    assert!(ended);
}

#[tokio::test(flavor = "local")]
async fn the_longest_idle_client_is_evicted_and_told_why() {
    with_server(None, async |server: Server| {
        // A client with a subscription is not idle.
        let mut subscribed = connect_and_handshake(server.addr).await;
        exchange(
            &mut subscribed,
            &request("stream", 1, b"\x81\xa4Type\xa1*"),
            &response("", 1, b""),
        )
        .await;
        let mut idle = Vec::new();
        for _ in 1..CLIENTS_MAX {
            idle.push(connect_and_handshake(server.addr).await);
        }

        let mut last = connect_and_handshake(server.addr).await;
        let stats = response("", 3, b"\x82\xa5agent\x81\xa4name\xa2n1\xa4tags\x80");
        exchange(&mut last, &request("stats", 3, b""), &stats).await;

        let reason = "Idle connection closed: the limit of RPC clients (rpc_max_clients) is reached";
        exchange(&mut idle[0], b"", &response(reason, 0, b"")).await;
        expect_closed(&mut idle[0]).await;

        for survivor in [&mut subscribed, &mut idle[1]] {
            exchange(survivor, &request("stats", 3, b""), &stats).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn a_client_over_the_connection_limit_gets_an_error_in_reply_to_its_handshake() {
    let (theirs, ours) = tokio::io::duplex(1024);
    let (reader, writer) = tokio::io::split(ours);
    let connection = crate::listen::Connection {
        reader: Box::new(reader),
        writer: Box::new(writer),
        peer: "p".to_owned(),
        source: "p".to_owned(),
        origin: crate::listen::Origin::Main,
        user: None,
    };

    let asking = async {
        let (mut reader, mut writer) = tokio::io::split(theirs);
        writer
            .write_all(&request("handshake", 9, b"\x81\xa7Version\x01"))
            .await
            .unwrap();
        let mut answer = Vec::new();
        reader.read_to_end(&mut answer).await.unwrap();
        let reason =
            "Too many RPC clients: the limit of 7 connections (rpc_max_clients) is reached, and none is idle";
        assert_eq!(answer, response(reason, 9, b""));
    };

    tokio::join!(crate::rpc::server::client::refuse(connection, 7), asking);
}
