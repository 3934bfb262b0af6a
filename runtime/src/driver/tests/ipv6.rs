//! Tests of the driver that need IPv6. Without it they do nothing, so `.ci/run` selects them by this module's name, and
//! runs them with `FYRD_TEST_REQUIRE_IPV6`.

use super::*;

/// Probes `::1`, because binding to `[::]` also succeeds in a container that has no IPv6 address.
fn has_ipv6() -> bool {
    let probe = std::net::UdpSocket::bind("[::1]:0");
    let is_required = std::env::var_os("FYRD_TEST_REQUIRE_IPV6").is_some();
    assert!(probe.is_ok() || !is_required, "this host lacks ::1: {probe:?}");
    probe.is_ok()
}

#[tokio::test]
async fn ipv4_and_dual_stack_sockets_exchange_datagrams() {
    if !has_ipv6() {
        return;
    }

    let at = |bind| Setup { bind, ..setup(None) };
    let mut dual = start(at("[::]:0")).await;
    let mut v4 = start(at("0.0.0.0:0")).await;
    let local = |agent: &Agent| SocketAddr::from(([127, 0, 0, 1], agent.addr.port()));

    let mut peer = Peer::new(None, "").await;
    let source: &str = format!("from={}", peer.socket.local_addr().unwrap()).leak();
    let told = LogCounter::with(source);
    peer.send(local(&dual), vec![99]).await;
    dual.wait_for_counters("a bad one came", |counters| counters.datagrams_refused == 1)
        .await;
    assert_eq!(told.count(), 1, "never in v4-mapped form");

    assert_eq!(v4.join(local(&dual)).await, Ok(()));
    v4.send_user_event("up", b"").await;
    assert_eq!(dual.next_user_event().await.0, "up");
    dual.send_user_event("down", b"").await;
    while v4.next_user_event().await.0 != "down" {}

    let mapped = SocketAddr::new("::ffff:127.0.0.1".parse().unwrap(), v4.addr.port());
    assert_eq!(dual.join(mapped).await, Ok(()));
    let v6 = SocketAddr::new("::1".parse().unwrap(), dual.addr.port());
    assert_eq!(start(at("[::]:0")).await.join(v6).await, Ok(()));

    // A peer that an IPv4 socket cannot reach.
    assert_eq!(v4.handle.counters().datagrams_unsent, 0);
    let mut plain = Vec::new();
    Alive {
        incarnation: 1,
        node: "far",
        addr: &std::net::Ipv6Addr::LOCALHOST.octets(),
        port: 9,
        meta: b"",
        vsn: &[1, 5, 2, 2, 5, 5],
        reached: false,
    }
    .encode(&mut plain);
    peer.send(local(&v4), plain).await;
    v4.wait_for_counters("it is tried", |counters| counters.datagrams_unsent > 0)
        .await;
}
