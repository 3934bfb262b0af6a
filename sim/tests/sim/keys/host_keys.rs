//! The exchange of host keys: how fast it is, and what it costs (docs/internals/protocol.md#the-exchange-of-host-keys).

use std::time::Duration;

use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::{Message, Scratch, SerfMessage, decode_datagram};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, Tapped, World, WorldConfig};

const MINUTE: Duration = Duration::from_secs(60);

/// A cluster on `wan` whose hosts know each other, and have no host keys yet.
fn fleet(count: usize, loss: f64) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig {
        link: Link::wan().losing(loss),
        profile: Profile::builtin("wan").unwrap(),
        ..WorldConfig::new(1)
    });
    let hosts = world.preformed(count);
    (world, hosts)
}

/// Like [`fleet`], but all hosts have exchanged their keys.
fn settled(count: usize, loss: f64) -> (World, Vec<HostId>) {
    let (mut world, hosts) = fleet(count, loss);
    world.share_host_keys(&hosts);
    assert!(world.run_until(MINUTE * 2, |world| is_idle(world, &hosts)));
    (world, hosts)
}

fn is_idle(world: &World, hosts: &[HostId]) -> bool {
    let is_idle = |host: &HostId| world.node(*host).host_keys().unwrap().pending() == 0;
    hosts.iter().all(is_idle)
}

fn has_exchanged_keys(world: &World, host: HostId, hosts: &[HostId]) -> bool {
    let mut others = hosts.iter().filter(|other| **other != host);
    others.all(|&other| world.knows_host_key(host, other) && world.knows_host_key(other, host))
}

/// The number of datagrams of the exchange that each host has sent since the last call.
fn requests_per_host(world: &mut World) -> Vec<usize> {
    let mut sent = vec![0; world.hosts().count()];
    for packet in world.tapped() {
        sent[packet.from.0] += usize::from(packet.plain.windows(10).any(|part| part == b"_serf_ping"));
    }
    sent
}

fn assert_new_host_exchanges_keys(count: usize) {
    let (mut world, hosts) = settled(count, 0.02);
    let new = world.add("new");
    world.install_host_key(new);
    world.join_without_replay(new, hosts[0]);

    let start = world.now();
    let is_done = world.run_until(MINUTE, |world| has_exchanged_keys(world, new, &hosts));
    println!("{count} hosts: {:?}", world.now().since(start));
    assert!(is_done);
}

#[test]
#[ignore = "slow"]
fn a_new_host_and_a_settled_cluster_know_each_others_keys_within_a_minute() {
    assert_new_host_exchanges_keys(500);
}

#[test]
#[ignore = "nightly"]
fn a_new_host_and_3000_others_know_each_others_keys_within_a_minute() {
    assert_new_host_exchanges_keys(3000);
}

#[test]
fn a_restarted_host_sends_three_to_six_host_key_requests_and_an_idle_cluster_none() {
    let (mut world, hosts) = settled(60, 0.0);
    world.tap();
    world.run_for(MINUTE * 5);
    assert_eq!(requests_per_host(&mut world).iter().sum::<usize>(), 0);

    for downtime in [Duration::ZERO, MINUTE * 3] {
        world.crash(hosts[7]);
        world.run_for(downtime);
        world.start(hosts[7]);
        world.join_without_replay(hosts[7], hosts[0]);
        world.run_for(MINUTE * 2);
        assert!(world.all_alive(&hosts) && is_idle(&world, &hosts));
        let sent = requests_per_host(&mut world);
        assert!((3..=6).contains(&sent[7]), "{sent:?}");
        assert_eq!(sent.iter().sum::<usize>(), sent[7]);
    }
}

#[test]
fn peers_learn_a_changed_host_key_after_a_restart_too_quick_to_be_detected() {
    for change in [World::install_host_key, World::swap_host_key] {
        let (mut world, hosts) = settled(60, 0.05);
        world.crash(hosts[7]);
        change(&mut world, hosts[7]);
        world.start(hosts[7]);
        world.join_without_replay(hosts[7], hosts[0]);
        assert!(world.run_until(MINUTE, |world| has_exchanged_keys(world, hosts[7], &hosts)));
        assert_eq!(world.failures(&hosts, &hosts), []);
        assert!(world.run_until(MINUTE * 5, |world| is_idle(world, &hosts)));
    }
}

/// The number of datagrams since the last call that carried nothing but a key exchange message.
fn dedicated_datagrams(world: &mut World) -> usize {
    let is_own = |packet: &Tapped| {
        let mut scratch = Scratch::default();
        decode_datagram(&packet.plain, &mut scratch).is_ok_and(|datagram| match datagram.messages[..] {
            [Message::User(message)] => matches!(
                SerfMessage::decode(message),
                Ok(SerfMessage::Query(_) | SerfMessage::QueryResponse(_))
            ),
            _ => false,
        })
    };
    world.tapped().iter().filter(|packet| is_own(packet)).count()
}

#[test]
fn a_mass_start_piggybacks_most_host_key_messages_on_probes() {
    let (mut world, hosts) = fleet(50, 0.0);
    world.tap();
    for host in &hosts {
        world.install_host_key(*host);
    }
    assert!(world.run_until(MINUTE * 10, |world| is_idle(world, &hosts)));
    assert!(hosts.iter().all(|host| has_exchanged_keys(&world, *host, &hosts)));

    let own = dedicated_datagrams(&mut world);
    let pairs = 50 * 49;
    assert!((1..pairs * 2 / 3).contains(&own), "{own}");
}

#[test]
#[ignore = "slow"]
fn a_staggered_start_piggybacks_most_requests_on_probes() {
    let mut world = World::new(WorldConfig::new(1));
    world.tap();
    let mut hosts = Vec::new();
    for number in 0..100 {
        let host = world.add(&format!("host{number}"));
        world.install_host_key(host);
        if let Some(&seed) = hosts.first() {
            world.join_without_replay(host, seed);
        }
        hosts.push(host);
        world.run_for(Duration::from_millis(100));
    }

    assert!(world.run_until(MINUTE * 10, |world| is_idle(world, &hosts)));
    assert!(hosts.iter().all(|host| has_exchanged_keys(&world, *host, &hosts)));
    let per_host = dedicated_datagrams(&mut world) / hosts.len();
    // Without the probes, there would be 198.
    assert!(per_host <= 50, "{per_host}");
}

#[test]
#[ignore = "slow"]
fn host_keys_still_missing_after_ten_minutes_are_requested_at_two_per_second() {
    let (mut world, hosts) = fleet(250, 0.0);
    for host in &hosts {
        world.install_host_key(*host);
    }
    // The first requests were spread over 25 s, and so are their timeouts.
    world.run_for(MINUTE * 10 + Duration::from_secs(25));

    world.tap();
    world.run_for(Duration::from_secs(20));
    let most = requests_per_host(&mut world).into_iter().max();
    assert!((Some(20)..=Some(46)).contains(&most), "{most:?}");
    assert!(world.run_until(MINUTE, |world| is_idle(world, &hosts)));
    assert!(hosts.iter().all(|host| has_exchanged_keys(&world, *host, &hosts)));
}

#[test]
fn a_member_without_a_host_key_is_not_asked_again() {
    let (mut world, hosts) = fleet(10, 0.0);
    world.install_host_key(hosts[0]);
    world.run_for(MINUTE * 2);
    let exchange = world.node(hosts[0]).host_keys().unwrap();
    assert_eq!(exchange.peer("n1").map(|peer| peer.key), Some(None));

    world.tap();
    world.crash(hosts[0]);
    world.start(hosts[0]);
    world.join_without_replay(hosts[0], hosts[1]);
    world.run_for(MINUTE * 2);
    assert_eq!(requests_per_host(&mut world)[0], 0);

    // The member later gets a host key.
    world.install_host_key(hosts[1]);
    assert!(world.run_until(MINUTE, |world| has_exchanged_keys(world, hosts[1], &hosts[..1])));
}
