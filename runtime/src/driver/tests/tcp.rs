//! Tests of the driver's TCP streams: errors, timeouts and limits.

use super::*;

fn plain_error(answer: &[u8]) -> String {
    let mut decoder = StreamDecoder::default();
    decoder.push(answer);
    match decoder.message() {
        Ok(StreamMessage::Err(text)) => text.to_owned(),
        other => panic!("expected an error answer, not {other:?}"),
    }
}

fn encrypted_error(key: &str, answer: &[u8]) -> String {
    let ring = Keyring::new(key.parse().unwrap());
    let (header, block) = answer.split_first_chunk().unwrap();
    let mut block = block.to_vec();
    let (plain, _) = ring.open_stream(header, b"", &mut block, None).unwrap();
    plain_error(plain)
}

#[tokio::test]
async fn failed_joins_give_the_same_errors_as_serf() {
    let plain = start(setup(None)).await;
    let keyed = start(setup(Some(KEY))).await;
    let twin = start(setup(Some(KEY))).await;
    let stranger = start(setup(Some(OTHER_KEY))).await;

    assert_eq!(twin.join(keyed.addr).await, Ok(()));
    assert_eq!(start(setup(None)).await.join(plain.addr).await, Ok(()));

    let failed = |text: &str| Err(text.to_owned());
    assert_eq!(
        plain.join(keyed.addr).await,
        failed("Remote state is encrypted and encryption is not configured")
    );
    assert_eq!(
        keyed.join(plain.addr).await,
        failed("Encryption is configured but remote state is not encrypted")
    );
    assert_eq!(
        stranger.join(keyed.addr).await,
        failed("No installed keys could decrypt the message")
    );

    plain.handle.stop().await;
    assert_eq!(
        twin.join(plain.addr).await,
        Err(format!("dial tcp {}: connect: connection refused", plain.addr))
    );
}

#[tokio::test]
async fn a_join_to_a_misbehaving_peer_fails_with_a_specific_error() {
    let agent = start(setup(None)).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let odd = listener.local_addr().unwrap();
    let peer = tokio::spawn(async move {
        let mut request = [0; 1000];
        let mut error = Vec::new();
        StreamMessage::Err("no, thanks").encode(&mut error);
        for answer in [&b""[..], &error, b"\x63hello", b"\x02\x81"] {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut request).await.unwrap(), 0);
            stream.write_all(answer).await.unwrap();
        }
        let (mut silent, _) = listener.accept().await.unwrap();
        read_to_end(&mut silent).await;
    });

    assert_eq!(agent.join(odd).await, Err("EOF".to_owned()));
    assert_eq!(agent.join(odd).await, Err("remote error: no, thanks".to_owned()));
    let reason = agent.join(odd).await.unwrap_err();
    assert!(reason.ends_with(&format!(" from={odd}")), "{reason}");
    assert_eq!(agent.join(odd).await, Err(format!("unexpected EOF from={odd}")));

    // Only the silent peer needs a short timeout. On a busy machine, it would also end the exchanges above.
    let impatient = start(Setup {
        tcp_timeout: Duration::from_secs(2),
        ..setup(None)
    })
    .await;
    let reason = impatient.join(odd).await.unwrap_err();
    assert!(reason.starts_with("read tcp 127.0.0.1:"), "{reason}");
    assert!(reason.ends_with(&format!("->{odd}: i/o timeout")), "{reason}");
    peer.await.unwrap();
}

#[tokio::test]
async fn bad_streams_are_answered_or_closed_as_serf_does() {
    let plain = start(setup(None)).await;
    let keyed = start(setup(Some(KEY))).await;
    let sealed = |key: &str| {
        Keyring::new(key.parse().unwrap())
            .seal_stream(&[1; 12], b"", b"\x00\x80")
            .unwrap()
    };
    let send = async |to: SocketAddr, bytes: &[u8]| {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        read_to_end(&mut stream).await
    };

    // The error reply must reach the peer although the agent closes the stream with unread bytes.
    let mut long = vec![6; 200_000];
    let answer = send(keyed.addr, &long).await;
    assert_eq!(
        encrypted_error(KEY, &answer),
        "Encryption is configured but remote state is not encrypted"
    );
    assert_eq!(
        encrypted_error(KEY, &send(keyed.addr, &sealed(OTHER_KEY)).await),
        "No installed keys could decrypt the message"
    );
    assert_eq!(
        encrypted_error(KEY, &send(keyed.addr, b"\x0a\x7f\xff\xff\xff").await),
        "Remote node state is larger than limit (2147483647)"
    );
    assert_eq!(
        plain_error(&send(plain.addr, &sealed(KEY)).await),
        "Remote state is encrypted and encryption is not configured"
    );

    let broken_compression = b"\x09\x82\xa4Algo\x00\xa3Buf\xa3abc";
    assert!(!send(plain.addr, broken_compression).await.is_empty());

    long.fill(0xff);
    for garbage in [
        &b"\x63hello"[..],
        b"\x06\xc1",
        b"\x0c\0\0\0\0\x06",
        b"\xf4\x00",
        b"\xf4\x03lab\x00\x80",
        &long,
    ] {
        let mut stream = TcpStream::connect(plain.addr).await.unwrap();
        // The agent resets the connection, which fails a write that exceeds the send buffer.
        let _ = stream.write_all(garbage).await;
        assert_eq!(read_to_end(&mut stream).await, b"", "{:x?}", garbage.get(..4));
    }

    let empty_plaintext = Keyring::new(KEY.parse().unwrap())
        .seal_stream(&[1; 12], b"", b"")
        .unwrap();
    assert_eq!(send(keyed.addr, &empty_plaintext).await, b"");

    assert_eq!(plain.handle.counters().streams_refused, 7);
    assert_eq!(plain.handle.counters().streams_mislabelled, 1);
    assert_eq!(keyed.handle.counters().streams_refused, 4);
}

#[tokio::test]
async fn a_stream_that_arrives_byte_by_byte_is_read() {
    let agent = start(setup(None)).await;
    let mut message = Vec::new();
    StreamMessage::Ping(Ping {
        seq_no: 3,
        node: &agent.name,
        ..Ping::default()
    })
    .encode(&mut message);

    let mut stream = TcpStream::connect(agent.addr).await.unwrap();
    stream.set_nodelay(true).unwrap();
    for byte in message {
        stream.write_all(&[byte]).await.unwrap();
        tokio::task::yield_now().await;
    }

    let mut decoder = StreamDecoder::default();
    decoder.push(&read_to_end(&mut stream).await);
    assert_eq!(
        decoder.message(),
        Ok(StreamMessage::Ack(Ack {
            seq_no: 3,
            ..Ack::default()
        }))
    );
}

#[tokio::test]
async fn a_slow_stream_is_closed_at_its_deadline() {
    let agent = start(Setup {
        tcp_timeout: Duration::from_millis(200),
        ..setup(None)
    })
    .await;

    let begun = Instant::now();
    let (mut reader, mut writer) = TcpStream::connect(agent.addr).await.unwrap().into_split();
    let drip = tokio::spawn(async move {
        // A user message whose header begins with a name of 255 bytes, which arrive one at a time.
        let mut alive = writer.write_all(b"\x08\x81\xd9\xff").await.is_ok();
        while alive {
            tokio::time::sleep(Duration::from_millis(20)).await;
            alive = writer.write_all(b"a").await.is_ok();
        }
    });

    let mut answer = Vec::new();
    let end = timeout(TIMEOUT, reader.read_to_end(&mut answer)).await;
    assert!(end.is_ok() && answer.is_empty());
    agent
        .wait_for_counters("the stream is counted", |counters| counters.streams_refused == 1)
        .await;
    drip.abort();
    let elapsed = begun.elapsed();
    assert!(
        elapsed >= Duration::from_millis(200) && elapsed < Duration::from_secs(4),
        "{elapsed:?}"
    );

    let mut idle = TcpStream::connect(agent.addr).await.unwrap();
    assert_eq!(read_to_end(&mut idle).await, b"");
    agent
        .wait_for_counters("the idle one too", |counters| counters.streams_refused == 2)
        .await;
}

#[tokio::test]
async fn unauthenticated_streams_are_evicted_to_admit_new_ones() {
    let limits = Limits {
        streams: 8,
        streams_per_source: 4,
        bytes: 1 << 20,
    };
    let agent = start(Setup {
        limits,
        ..setup(Some(KEY))
    })
    .await;

    // Each stream sends a complete header, so that the timeout for the first bytes does not close it.
    let mut held = Vec::new();
    for count in 1..=40 {
        let mut stream = TcpStream::connect(agent.addr).await.unwrap();
        stream.write_all(b"\x0a\0\0\x01\0").await.unwrap();
        held.push(stream);
        agent
            .wait_for_counters("it is in", |counters| counters.streams_accepted == count)
            .await;
    }

    agent
        .wait_for_counters("the older ones have yielded", |counters| {
            counters.streams_yielded == 36
        })
        .await;
    assert_eq!(read_to_end(&mut held[0]).await, b"");
    assert_eq!(agent.handle.read(Node::known).await, Ok(1));

    let dialler = start(setup(Some(KEY))).await;
    assert_eq!(dialler.join(agent.addr).await, Ok(()));
}

#[tokio::test]
async fn a_silent_stream_is_closed_after_a_third_of_the_timeout() {
    let agent = start(setup(Some(KEY))).await;

    let begun = Instant::now();
    let mut silent = TcpStream::connect(agent.addr).await.unwrap();
    silent.write_all(b"\x0a").await.unwrap();
    assert_eq!(read_to_end(&mut silent).await, b"");
    // The stream's deadline is ten seconds.
    let elapsed = begun.elapsed();
    assert!(
        elapsed >= 3 * FIRST_BYTES_TIMEOUT && elapsed < Duration::from_secs(8),
        "{elapsed:?}"
    );
}

#[tokio::test]
async fn a_stream_that_exceeds_the_shared_byte_budget_is_closed() {
    let limits = Limits {
        streams: 8,
        streams_per_source: 8,
        bytes: 100_000,
    };
    let agent = start(Setup {
        limits,
        ..setup(None)
    })
    .await;

    // A user message that announces a megabyte.
    let mut stream = TcpStream::connect(agent.addr).await.unwrap();
    stream
        .write_all(b"\x08\x81\xaaUserMsgLen\xce\x00\x10\x00\x00")
        .await
        .unwrap();
    let _ = stream.write_all(&vec![0; 200_000]).await;

    assert_eq!(read_to_end(&mut stream).await, b"");
    agent
        .wait_for_counters("closed for its greed", |counters| counters.streams_refused == 1)
        .await;
}
