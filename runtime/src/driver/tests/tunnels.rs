//! A gateway, and hosts that speak to it through tunnels.

use super::*;
use fyrd_core::swim::gateway::GatewayLimits;
use fyrd_core::wire::Message;
use fyrd_core::wire::guest::{CARRIER, GuestMessage, Visit, Welcome};

/// A host whose datagrams go through a tunnel.
struct Tunnelled {
    stream: TcpStream,
    envelope: Envelope,
}

impl Tunnelled {
    async fn new(gateway: SocketAddr, key: &str) -> Tunnelled {
        let mut stream = TcpStream::connect(gateway).await.unwrap();
        stream.write_u8(CARRIER).await.unwrap();
        let keyring = Some(Keyring::new(key.parse().unwrap()));
        Tunnelled {
            stream,
            envelope: Envelope::new(keyring, Vec::new(), true),
        }
    }

    /// Sends a user message to the gateway, or to another host.
    async fn say(&mut self, to: Option<SocketAddr>, message: &GuestMessage<'_>) {
        let (mut inner, mut plain, mut packet) = (Vec::new(), Vec::new(), Vec::new());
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

    /// The next user message, and the address that stands before it. `None` if the connection has ended.
    async fn hear(&mut self) -> Option<(Option<SocketAddr>, Vec<u8>)> {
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

    /// Visits the gateway; the pass and the port of the answer.
    async fn visit(&mut self, visit: Visit<'_>) -> (u64, u16) {
        self.say(None, &GuestMessage::Visit(visit)).await;
        let (from, answer) = self.hear().await.expect("an answer");
        let Some(Ok(GuestMessage::Welcome(Welcome { pass, port, .. }))) = GuestMessage::decode(&answer)
        else {
            panic!("unexpected {answer:?}");
        };
        assert_eq!(from, None);
        (pass, port)
    }
}

async fn gateway() -> Agent {
    let free = Sockets::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let port = free.local_addr().port();
    drop(free);
    let limits = GatewayLimits {
        ports: port..=port,
        rate: 1 << 20,
    };
    start(Setup {
        tcp_timeout: Duration::from_secs(2),
        nat_mode: NatMode::Gateway(limits),
        ..setup(Some(KEY))
    })
    .await
}

#[tokio::test]
async fn a_guest_without_udp_reaches_members_from_its_port_and_nobody_else() {
    let gateway = gateway().await;
    let mut guest = Tunnelled::new(gateway.addr, KEY).await;
    let mut visit = Visit {
        node: "laptop",
        ..Visit::default()
    };
    let (pass, _) = guest.visit(visit).await;
    visit.pass = pass;
    let mut port = 0;
    while port == 0 {
        (_, port) = guest.visit(visit).await;
    }
    let stranger = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let knock = GuestMessage::Visit(visit);
    let own_port = SocketAddr::new(gateway.addr.ip(), port);
    for to in [stranger.local_addr().unwrap(), own_port] {
        guest.say(Some(to), &knock).await;
    }
    let (from, message) = guest.hear().await.expect("the visit to its own port");
    assert_eq!(from, Some(own_port));
    assert_eq!(GuestMessage::decode(&message), Some(Ok(knock)));
    let unheard = stranger.try_recv(&mut [0; 2000]).expect_err("no member is there");
    assert_eq!(unheard.kind(), io::ErrorKind::WouldBlock);
    // It stays a guest for longer than strangers may hold a connection.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(guest.visit(visit).await.1, port);
    // Another connection takes its place.
    let mut second = Tunnelled::new(gateway.addr, KEY).await;
    visit.pass = second.visit(visit).await.0;
    assert_eq!(second.visit(visit).await.1, port);
    guest.say(None, &knock).await;
    while guest.hear().await.is_some() {}
    gateway.handle.stop().await;
}

#[tokio::test]
async fn a_connection_without_a_guest_does_not_last() {
    let gateway = gateway().await;
    let begun = Instant::now();
    let mut silent = Tunnelled::new(gateway.addr, KEY).await;
    let mut stranger = Tunnelled::new(gateway.addr, OTHER_KEY).await;
    let mut member = Tunnelled::new(gateway.addr, KEY).await;
    let parcel = GuestMessage::Parcel(Default::default());
    stranger.say(None, &parcel).await;
    member.say(None, &parcel).await;
    assert_eq!(stranger.hear().await, None);
    assert!(begun.elapsed() < Duration::from_secs(1), "no key opens it");
    assert_eq!(silent.hear().await, None);
    assert!(begun.elapsed() < Duration::from_secs(2), "it has said nothing");
    assert_eq!(member.hear().await, None);
    assert!(begun.elapsed() >= Duration::from_secs(2), "it is a member");
    gateway.handle.stop().await;
}
