//! Tests of a [gateway](crate::driver) whose guests connect to it through TCP tunnels.

use super::*;
use fyrd_core::node::GatewayLimits;
use fyrd_core::wire::Message;
use fyrd_core::wire::guest::{CARRIER, GuestMessage, Visit, Welcome};

/// A host whose datagrams go through a tunnel.
struct TunnelClient {
    stream: TcpStream,
    envelope: Envelope,
}

impl TunnelClient {
    async fn new(gateway: SocketAddr, key: &str) -> TunnelClient {
        let mut stream = TcpStream::connect(gateway).await.unwrap();
        stream.write_u8(CARRIER).await.unwrap();
        let keyring = Some(Keyring::new(key.parse().unwrap()));
        TunnelClient {
            stream,
            envelope: Envelope::new(keyring, Vec::new(), true),
        }
    }

    /// Sends a user message to the gateway, or to another host.
    async fn send(&mut self, to: Option<SocketAddr>, message: &GuestMessage<'_>) {
        let mut inner = Vec::new();
        let mut plain = Vec::new();
        let mut packet = Vec::new();
        message.encode(&mut inner);
        Message::User(&inner).encode(&mut plain);
        if let Some(to) = to {
            put_source(to, &mut packet);
        }
        let sealed = self.envelope.close_datagram(|| Ok([1; 12]), &plain, false);
        packet.extend_from_slice(sealed.unwrap());
        self.stream.write_u16(packet.len() as u16).await.unwrap();
        self.stream.write_all(&packet).await.unwrap();
    }

    /// Reads the next user message, and the source address in its relay header, if any. `None` if the tunnel
    /// closed.
    async fn receive(&mut self) -> Option<(Option<SocketAddr>, Vec<u8>)> {
        let len = timeout(TIMEOUT, self.stream.read_u16()).await.unwrap().ok()?;
        let mut packet = vec![0; len.into()];
        self.stream.read_exact(&mut packet).await.ok()?;
        let (from, head) = split_source(&packet).unzip();
        let sealed = &mut packet[head.unwrap_or(0)..];
        let at = self.stream.peer_addr().unwrap();
        let plain = self.envelope.open_datagram(at, sealed).unwrap();
        let mut scratch = wire::Scratch::default();
        let datagram = wire::decode_news(plain, &mut scratch, |_| false).unwrap();
        match datagram.messages[..] {
            [Message::User(bytes)] => Some((from, bytes.to_vec())),
            ref other => panic!("unexpected {other:?}"),
        }
    }

    /// Asks the gateway to allocate a port. Returns the token (`pass`) and the port in its response.
    async fn request_port(&mut self, visit: Visit<'_>) -> (u64, u16) {
        self.send(None, &GuestMessage::Visit(visit)).await;
        let (from, answer) = self.receive().await.expect("an answer");
        let Some(Ok(GuestMessage::Welcome(Welcome { pass, port, .. }))) = GuestMessage::decode(&answer)
        else {
            panic!("unexpected {answer:?}");
        };
        assert_eq!(from, None);
        (pass, port)
    }
}

async fn start_gateway(tcp_timeout: Duration) -> Agent {
    let free = Sockets::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let port = free.local_addr().port();
    drop(free);
    let limits = GatewayLimits {
        ports: port..=port,
        rate: 1 << 20,
    };
    start(Setup {
        tcp_timeout,
        nat_mode: NatMode::Gateway(limits),
        ..setup(Some(KEY))
    })
    .await
}

#[tokio::test]
async fn a_relay_forwards_tunnelled_datagrams_only_to_members() {
    let gateway = start_gateway(Duration::from_secs(2)).await;
    let mut guest = TunnelClient::new(gateway.addr, KEY).await;
    let mut visit = Visit {
        node: "laptop",
        ..Visit::default()
    };
    let (pass, _) = guest.request_port(visit).await;
    visit.pass = pass;
    let mut port = 0;
    while port == 0 {
        (_, port) = guest.request_port(visit).await;
    }

    let stranger = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let request = GuestMessage::Visit(visit);
    let own_port = SocketAddr::new(gateway.addr.ip(), port);
    for to in [stranger.local_addr().unwrap(), own_port] {
        guest.send(Some(to), &request).await;
    }

    let (from, message) = guest.receive().await.expect("the visit to its own port");
    assert_eq!(from, Some(own_port));
    assert_eq!(GuestMessage::decode(&message), Some(Ok(request)));
    let unheard = stranger.try_recv(&mut [0; 2000]).expect_err("no member is there");
    assert_eq!(unheard.kind(), io::ErrorKind::WouldBlock);

    // A guest's tunnel outlives the timeout that applies to other connections.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(guest.request_port(visit).await.1, port);

    // A second tunnel of the same guest replaces the first.
    let mut second = TunnelClient::new(gateway.addr, KEY).await;
    visit.pass = second.request_port(visit).await.0;
    assert_eq!(second.request_port(visit).await.1, port);
    guest.send(None, &request).await;
    while guest.receive().await.is_some() {}
    gateway.handle.stop().await;
}

#[tokio::test]
async fn a_relay_closes_only_the_tunnel_of_a_peer_with_another_key() {
    // The timeouts for a new tunnel are longer than the client waits, so none expires during the test.
    let gateway = start_gateway(10 * TIMEOUT).await;
    let mut member = TunnelClient::new(gateway.addr, KEY).await;
    let visit = Visit {
        node: "laptop",
        ..Visit::default()
    };
    member.request_port(visit).await;

    let mut stranger = TunnelClient::new(gateway.addr, OTHER_KEY).await;
    let relayed = GuestMessage::Parcel(Default::default());
    stranger.send(None, &relayed).await;

    assert_eq!(stranger.receive().await, None);
    let is_counted = |counters: DriverCounters| counters.datagrams_undecryptable >= 1;
    gateway
        .wait_for_counters("an undecryptable datagram", is_counted)
        .await;

    // This panics unless the member's tunnel is still open.
    member.request_port(visit).await;
    gateway.handle.stop().await;
}

/// A busy machine can delay the close, so this checks only the earliest time. The endpoint's tests check the exact
/// timeouts, also that of a peer that has the key but allocates no port.
#[tokio::test]
async fn a_relay_closes_a_silent_tunnel_after_its_timeout() {
    let gateway = start_gateway(Duration::from_secs(2)).await;
    let begun = crate::clock::now();
    let mut silent = TunnelClient::new(gateway.addr, KEY).await;

    assert_eq!(silent.receive().await, None);
    let elapsed = crate::clock::now().since(begun);
    assert!(elapsed >= Duration::from_secs(1), "closed after {elapsed:?}");
    gateway.handle.stop().await;
}
