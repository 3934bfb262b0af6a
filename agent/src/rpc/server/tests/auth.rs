//! The handshake, the token, and the limits for unauthenticated clients.

use super::*;

#[tokio::test(flavor = "local")]
async fn the_handshake_must_come_first_and_only_once() {
    with_server(None, async |server: Server| {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        exchange(
            &mut stream,
            &hex("82a7436f6d6d616e64a76d656d62657273a353657107"),
            &hex("82a54572726f72b248616e647368616b65207265717569726564a353657107"),
        )
        .await;
        expect_closed(&mut stream).await;

        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        let version =
            |version: u8, seq| request("handshake", seq, &[b"\x81\xa7Version", &[version][..]].concat());
        exchange(
            &mut stream,
            &version(2, 1),
            &response("Unsupported IPC version", 1, b""),
        )
        .await;
        exchange(&mut stream, &version(1, 2), &response("", 2, b"")).await;
        exchange(
            &mut stream,
            &version(1, 3),
            &response("Handshake already performed", 3, b""),
        )
        .await;

        let auth = |token: &str, seq| {
            let mut body = b"\x81\xa7AuthKey".to_vec();
            encode_into(token, &mut body).unwrap();
            request("auth", seq, &body)
        };
        // Without a token of its own, the agent compares with the empty one.
        exchange(
            &mut stream,
            &auth("tok", 4),
            &response("Invalid authentication token", 4, b""),
        )
        .await;
        exchange(&mut stream, &auth("", 5), &response("", 5, b"")).await;
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn a_token_guards_every_command() {
    with_server(Some("tok"), async |server: Server| {
        let mut stream = connect_and_handshake(server.addr).await;
        let required = |seq| response("Authentication required", seq, b"");
        exchange(&mut stream, &request("leave", 2, b""), &required(2)).await;
        exchange(&mut stream, &request("bogus", 3, b""), &required(3)).await;
        let join = b"\x81\xa8Existing\x91\xa1x";
        exchange(&mut stream, &request("join", 4, join), &required(4)).await;

        let auth = |token: &[u8]| [b"\x81\xa7AuthKey", token].concat();
        let invalid = |seq| response("Invalid authentication token", seq, b"");
        exchange(&mut stream, &request("auth", 5, &auth(b"\xa3tox")), &invalid(5)).await;
        exchange(
            &mut stream,
            &request("auth", 6, &auth(b"\xa3tok")),
            &response("", 6, b""),
        )
        .await;
        exchange(&mut stream, &request("auth", 7, &auth(b"\xc0")), &invalid(7)).await;

        let joined = response("", 8, b"\x81\xa3Num\x01");
        exchange(&mut stream, &request("join", 8, join), &joined).await;
        assert_eq!(*server.calls.borrow(), [r#"join ["x"] false"#]);

        // The reason comes even if the request is too large for a client without a token.
        let mut stream = connect_and_handshake(server.addr).await;
        let large = [&b"\x81\xa8Existing\x91\xc6\0\x04\0\0"[..], &[b'x'; 0x40000]].concat();
        exchange(&mut stream, &request("join", 9, &large), &required(9)).await;
        expect_closed(&mut stream).await;
    })
    .await;
}

/// An unauthenticated client must not be able to exhaust memory, or to brute-force the token.
#[tokio::test(flavor = "local")]
async fn unauthenticated_clients_are_size_limited_and_throttled() {
    with_server(Some("the token"), async |server: Server| {
        let auth = |seq, token: &str| {
            let mut body = b"\x81\xa7AuthKey".to_vec();
            encode_into(token, &mut body).unwrap();
            request("auth", seq, &body)
        };

        let mut stream = connect_and_handshake(server.addr).await;
        let large = [b"\x81\xa7AuthKey\xc5\x20\x00".as_slice(), &[b'x'; 0x2000]].concat();
        let _ = stream.write_all(&request("auth", 2, &large)).await;
        let mut rest = Vec::new();
        // Closing a socket with unread bytes may cause a reset.
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut rest))
            .await
            .expect("an end");
        assert_eq!(rest, b"");

        let mut stream = connect_and_handshake(server.addr).await;
        let start = std::time::Instant::now();
        for seq in 2..=6 {
            let wrong = response("Invalid authentication token", seq, b"");
            exchange(&mut stream, &auth(seq, "guess"), &wrong).await;
        }
        let quick = start.elapsed();

        // The right token is delayed too for this address. After that, the delay ends.
        exchange(&mut stream, &auth(7, "the token"), &response("", 7, b"")).await;
        let slow = start.elapsed() - quick;
        assert!(slow >= RPC_AUTH_DELAY, "{slow:?} after {quick:?}");

        let existing = [b"\x81\xa8Existing\x91\xc5\x20\x00".as_slice(), &[b'x'; 0x2000]].concat();
        exchange(
            &mut stream,
            &request("join", 8, &existing),
            &response("", 8, b"\x81\xa3Num\x01"),
        )
        .await;

        // Take the fastest of several attempts, because a busy machine can make any single one slow.
        let mut took = RPC_AUTH_DELAY;
        for _ in 0..20 {
            let mut stream = connect_and_handshake(server.addr).await;
            let start = std::time::Instant::now();
            exchange(&mut stream, &auth(2, "the token"), &response("", 2, b"")).await;
            took = took.min(start.elapsed());
        }
        assert!(took < RPC_AUTH_DELAY);
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn unauthenticated_clients_are_evicted_for_new_ones() {
    with_server(Some("the token"), async |server: Server| {
        let token = request("auth", 2, b"\x81\xa7AuthKey\xa9the token");
        let mut known = connect_and_handshake(server.addr).await;
        exchange(&mut known, &token, &response("", 2, b"")).await;

        let mut held = Vec::new();
        for _ in 0..3 * CLIENTS_MAX {
            let mut stream = TcpStream::connect(server.addr).await.unwrap();
            stream.write_all(&hex("82a7436f6d6d")).await.unwrap();
            held.push(stream);
        }

        let mut other = connect_and_handshake(server.addr).await;
        exchange(&mut other, &token, &response("", 2, b"")).await;
        let mut received = Vec::new();
        // Closing a socket with unread bytes may cause a reset.
        let _ = timeout(TIMEOUT, held[0].read_to_end(&mut received))
            .await
            .expect("an end");

        let stop = request("stop", 3, b"\x81\xa4Stop\x09");
        exchange(&mut known, &stop, &response("", 3, b"")).await;
    })
    .await;
}
