//! Tests of the driver's UDP socket: encryption, floods and receive errors.

use super::*;

#[tokio::test]
async fn only_datagrams_with_a_known_key_are_accepted() {
    let labelled = || Setup {
        label: "lab",
        ..setup(Some(KEY))
    };
    let mut receiver = start(labelled()).await;

    for (key, label) in [
        (None, ""),
        (None, "lab"),
        (Some(OTHER_KEY), "lab"),
        (Some(KEY), ""),
    ] {
        let mut stranger = Peer::new(key, label).await;
        stranger
            .send(receiver.addr, user_event_datagram("stranger", b""))
            .await;
    }

    receiver
        .wait_for_counters("strangers are refused", |counters| {
            counters.datagrams_received == 4
        })
        .await;
    let counters = receiver.handle.counters();
    assert_eq!(
        (
            counters.datagrams_undecryptable,
            counters.datagrams_mislabelled,
            counters.datagrams_refused
        ),
        (2, 2, 0)
    );

    // An agent handles gossiped events only after its first contact.
    let seed = start(labelled()).await;
    receiver.join(seed.addr).await.unwrap();
    let mut friend = Peer::new(Some(KEY), "lab").await;
    friend
        .send(receiver.addr, user_event_datagram("friend", b""))
        .await;
    assert_eq!(receiver.next_user_event().await.0, "friend");
    friend
        .send(receiver.addr, user_event_datagram("long", &[b'x'; 9000]))
        .await;
    assert_eq!(receiver.next_user_event().await.1, vec![b'x'; 9000]);

    // Datagrams from a real agent are accepted too.
    let sender = start(labelled()).await;
    assert_eq!(sender.join(receiver.addr).await, Ok(()));
    sender.send_user_event("agent", b"hello").await;
    assert_eq!(
        receiver.next_user_event().await,
        ("agent".to_owned(), b"hello".to_vec())
    );
}

/// A gateway keeps relaying for some minutes after a host behind NAT has switched to another gateway.
#[tokio::test]
async fn datagrams_from_a_former_relay_are_dropped_silently() {
    let receiver = start(setup(Some(KEY))).await;
    let gateway = Peer::new(Some(KEY), "").await;
    let mut passed = Vec::new();
    put_source("192.0.2.1:7946".parse().unwrap(), &mut passed);
    passed.extend([0; 60]);

    gateway.socket.send_to(&passed, receiver.addr).await.unwrap();

    let dropped = |counters: &DriverCounters| (counters.datagrams_refused, counters.datagrams_undecryptable);
    receiver
        .wait_for_counters("it is dropped", |counters| dropped(&counters) != (0, 0))
        .await;
    assert_eq!(dropped(&receiver.handle.counters()), (1, 0));
    assert!(receiver.handle.stats.rejected_senders().is_empty());
}

#[tokio::test]
async fn a_flood_of_garbage_stops_neither_commands_nor_timers() {
    let agent = start(setup(Some(KEY))).await;
    let target = agent.addr;
    let stop = Arc::new(AtomicBool::new(false));
    let flood = std::thread::spawn({
        let stop = stop.clone();
        move || {
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            let packet = [1; 1400];
            while !stop.load(Ordering::Relaxed) {
                let _ = socket.send_to(&packet, target);
            }
        }
    });
    agent
        .wait_for_counters("the flood is on", |counters| {
            counters.datagrams_undecryptable > 1000
        })
        .await;

    let before = agent.handle.read(Node::next_deadline).await.unwrap();
    let mut asked = Vec::new();
    for _ in 0..200 {
        let start = Instant::now();
        agent.handle.read(|_| ()).await.unwrap();
        asked.push(start.elapsed());
    }

    agent
        .wait_for_counters("the flood goes on", |counters| {
            counters.datagrams_undecryptable > 5_000
        })
        .await;
    let timers = async { while agent.handle.read(Node::next_deadline).await.unwrap() <= before {} };
    let went_on = timeout(TIMEOUT, timers).await;
    stop.store(true, Ordering::Relaxed);
    flood.join().unwrap();

    // A busy machine may delay one command, but not all of them while the flood goes on.
    asked.sort();
    let median = asked[asked.len() / 2];
    assert!(
        median < Duration::from_millis(500),
        "half of the commands took {median:?}"
    );
    assert!(went_on.is_ok(), "the timers stood still");
}

/// The error that Windows reports after a datagram to a closed port.
fn connection_reset() -> io::Error {
    if cfg!(windows) {
        io::Error::from_raw_os_error(10054)
    } else {
        io::ErrorKind::ConnectionReset.into()
    }
}

/// The error that Windows reports for a datagram that is larger than the buffer.
fn message_too_long() -> io::Error {
    io::Error::from_raw_os_error(10040)
}

#[tokio::test]
async fn repeated_receive_errors_cause_a_backoff_but_do_not_stop_the_driver() {
    let (mut driver, handle, name, addr) = new_driver(setup(None)).await;
    let other = || io::Error::from(io::ErrorKind::InvalidInput);

    for n in 1..CONSECUTIVE_ERRORS_MAX {
        driver.handle_wake(Wake::ReceiveError(other()));
        assert_eq!(driver.datagrams.backoff_until(), None, "after {n} errors");
    }
    driver.handle_wake(Wake::ReceiveError(other()));
    assert!(
        driver.datagrams.backoff_until().is_some(),
        "a socket that only fails is left alone for a moment"
    );
    assert_eq!(driver.stop_reason, None);

    let run = tokio::spawn(driver.run());
    let events = handle.subscribe(10).await.unwrap();
    let mut agent = Agent {
        name,
        handle,
        events,
        addr,
        run,
    };
    let seed = start(setup(None)).await;
    agent.join(seed.addr).await.unwrap();

    Peer::new(None, "")
        .await
        .send(addr, user_event_datagram("still here", b""))
        .await;
    assert_eq!(agent.next_user_event().await.0, "still here");
}

/// Windows reports a reset for each datagram to a stopped member. Even if half of a large cluster has
/// stopped, the datagrams of live members must be read without delay.
#[tokio::test]
async fn per_datagram_receive_errors_do_not_delay_valid_datagrams() {
    let (mut driver, handle, _, addr) = new_driver(setup(None)).await;
    let packet = user_event_datagram("alive", b"");
    let mut left = 10 * DATAGRAM_BATCH;
    let mut queue = |_: &UdpSocket, buffer: &mut [u8]| {
        if left == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        left -= 1;
        match left {
            n if n % 3 == 0 => Err(message_too_long()),
            n if n > 1 => Err(connection_reset()),
            _ => {
                buffer[..packet.len()].copy_from_slice(&packet);
                Ok((packet.len(), addr))
            }
        }
    };

    let mut turns = 1;
    while driver.receive_batch(&mut queue) == ReceiveBacklog::More {
        turns += 1;
    }

    // The queue was read in batches, and without a backoff.
    assert_eq!(
        (turns, driver.datagrams.backoff_until(), driver.stop_reason),
        (11, None, None)
    );
    let counters = handle.counters();
    assert_eq!(counters.datagrams_received, 1);
    assert_eq!(counters.receive_errors as usize, 10 * DATAGRAM_BATCH - 1);

    // A socket that returns nothing but resets eventually gets a backoff.
    let mut turns = 0;
    while driver.datagrams.backoff_until().is_none() {
        driver.receive_batch(|_, _| Err(connection_reset()));
        turns += 1;
        assert!(turns <= CONSECUTIVE_RESETS_MAX, "it spins");
    }
    assert_eq!(driver.stop_reason, None);
}

/// An agent that serves thousands of push/pulls at once must still answer pings, or it would be declared
/// failed.
#[tokio::test]
async fn pending_datagrams_are_read_before_a_stream_event_is_handled() {
    let (mut driver, handle, _, addr) = new_driver(setup(None)).await;
    Peer::new(None, "")
        .await
        .send(addr, user_event_datagram("waits", b""))
        .await;
    timeout(TIMEOUT, driver.datagrams.readable())
        .await
        .unwrap()
        .unwrap();

    driver.handle_wake(Wake::Stream(StreamEvent::ExchangeFinished {
        id: ExchangeId(0),
        to: addr,
        result: Err(Failure::new(Cause::Closed, "EOF")),
        permit: driver.stream_limiter.outbound_permit(),
    }));

    assert_eq!(handle.counters().datagrams_received, 1);
}

/// A process image that is restored twice must not reuse a nonce, so nonces must not come from a generator in
/// the process's memory.
#[tokio::test]
async fn every_datagram_needs_a_fresh_nonce_from_the_operating_system() {
    static DRAWN: std::sync::Mutex<Vec<[u8; 12]>> = std::sync::Mutex::new(Vec::new());
    let (mut driver, handle, _, _) = new_driver(setup(Some(KEY))).await;
    let draw = driver.generate_nonce;
    assert_ne!(draw().unwrap(), draw().unwrap());
    driver.generate_nonce = || {
        let nonce = system_nonce()?;
        DRAWN.lock().unwrap().push(nonce);
        Ok(nonce)
    };

    let Peer { socket, mut envelope } = Peer::new(Some(KEY), "").await;
    let mut ping = |driver: &mut Driver| {
        let mut plain = Vec::new();
        // The agent sends a non-member no ack that is longer than its ping, so pad the ping.
        let padding = "a stranger with a name that makes its ping longer than any ack: 0123456789";
        Ping {
            source_node: padding,
            ..Ping::default()
        }
        .encode(&mut plain);
        let mut packet = envelope
            .close_datagram(system_nonce, &plain, false)
            .unwrap()
            .to_vec();
        let from = socket.local_addr().unwrap();
        driver
            .endpoint
            .handle_datagram(clock::now(), Link::Gossip, from, &mut packet);
        driver.execute_pending_outputs();
    };

    let mut seen = Vec::new();
    for _ in 0..3 {
        ping(&mut driver);
        driver.datagrams.finish().await;
        let mut packet = [0; 1500];
        let received = timeout(TIMEOUT, socket.recv(&mut packet)).await;
        assert!(received.unwrap().unwrap() > 13);
        seen.push(*packet[1..].first_chunk::<12>().unwrap());
    }

    assert_eq!(seen, *DRAWN.lock().unwrap());
    let keyring = driver.endpoint.keyring().unwrap();
    driver.stats.check_key_usage(keyring, 1);
    assert_eq!(
        handle
            .stats
            .local_key_usage
            .load(std::sync::atomic::Ordering::Relaxed),
        3
    );

    driver.generate_nonce = || Err("no randomness".to_owned());
    ping(&mut driver);
    assert_eq!(handle.counters().datagrams_unsent, 1);
    let nothing = timeout(Duration::from_millis(100), socket.recv(&mut [0; 1500])).await;
    assert!(nothing.is_err());
}
