//! A restarted host fetches the events that it has missed from one peer first, and does not depend on that peer.

use super::*;

/// A number of large events that exceeds 32 KiB.
const MANY: usize = 120;

/// A transfer time above `tcp_timeout`.
const NEVER: u64 = 1000;

/// A stopped host, and its three peers, the nearest first.
struct Rejoin {
    world: World,
    peers: Vec<HostId>,
    host: HostId,
    missed: usize,
}

impl Rejoin {
    fn after_missing(missed: usize, seed: u64) -> Rejoin {
        let (mut world, peers) = cluster(seed, 3, 0);
        let host = add_host(&mut world, 7946);
        for (&peer, one_way) in peers.iter().zip([10, 60, 120]) {
            world.net.links.set(host, peer, Link::steady(millis(one_way)));
        }
        world.start(host);
        retry_join(&mut world, host, &peers);
        world.run_for(secs(10));
        world.ask(host, Command::Leave);
        world.stop(host);

        send_large_events(&mut world, peers[0], 0..missed);
        world.run_for(secs(70));
        Rejoin {
            world,
            peers,
            host,
            missed,
        }
    }

    /// Starts the host. A download from each peer takes the given seconds.
    fn start(&mut self, transfer_secs: [u64; 3]) {
        for (&peer, time) in self.peers.iter().zip(transfer_secs) {
            self.world
                .net
                .links
                .set_transfer_time(peer, self.host, secs(time));
        }
        self.world.tap();
        self.world.start(self.host);
        retry_join(&mut self.world, self.host, &self.peers);
    }

    #[track_caller]
    fn expect_all_events_after(&mut self, wait_secs: u64) {
        self.world.run_for(secs(wait_secs));
        assert_eq!(delivered_names(&self.world, self.host), numbered(0..self.missed));
    }

    /// The peer that has sent each copy of the events, by its index.
    fn copies(&mut self) -> Vec<usize> {
        let streams = streams_to(&mut self.world, self.host);
        let copies = streams
            .iter()
            .filter(|packet| packet.bytes.len() > self.missed * 150);
        copies.map(|packet| packet.from.0).collect()
    }
}

#[test]
fn a_rejoin_downloads_one_copy_or_two_if_the_first_is_slow() {
    for seed in 0..3 {
        for (transfer_secs, copies) in [(4, &[0][..]), (20, &[0, 1])] {
            let mut rejoin = Rejoin::after_missing(MANY, seed);
            rejoin.start([transfer_secs; 3]);
            rejoin.expect_all_events_after(transfer_secs + 1);
            rejoin.expect_all_events_after(120);
            assert_eq!(rejoin.copies(), copies, "seed {seed}");
        }
    }
}

/// A peer without another live member accepts neither digests nor an offer with them, so it answers the preview in full.
#[test]
fn the_host_of_a_pair_rejoins_after_one_download() {
    const TRANSFER_SECS: u64 = 10;
    let (mut world, peers) = cluster(1, 1, 0);
    let host = add_host(&mut world, 7946);
    world.start(host);
    retry_join(&mut world, host, &peers);
    world.run_for(secs(10));
    send_large_events(&mut world, peers[0], 0..MANY);
    world.run_for(secs(10));
    world.ask(host, Command::Leave);
    world.stop(host);
    world.run_for(secs(70));

    world
        .net
        .links
        .set_transfer_time(peers[0], host, secs(TRANSFER_SECS));
    world.start(host);
    retry_join(&mut world, host, &peers);
    world.run_for(secs(TRANSFER_SECS + 2));
    assert!(world.all_alive(&[peers[0], host]));
}

#[test]
fn a_nearest_peer_that_is_slow_or_drops_large_packets_costs_five_seconds() {
    for transfer_secs in [25, NEVER] {
        let mut rejoin = Rejoin::after_missing(MANY, 1);
        rejoin.start([transfer_secs, 1, 1]);
        rejoin.expect_all_events_after(7);
    }
}

#[test]
fn after_two_failed_downloads_one_more_runs_alone_at_another_address() {
    for seed in 0..3 {
        let mut rejoin = Rejoin::after_missing(MANY, seed);
        // A peer's own push/pull would bring the events first in many seeds.
        for &peer in &rejoin.peers {
            rejoin.world.net.links.refuse(peer, rejoin.host);
        }

        rejoin.start([NEVER, NEVER, 20]);
        rejoin.expect_all_events_after(56);
        assert_eq!(rejoin.copies(), [0, 1, 2], "seed {seed}");
    }
}

#[test]
fn the_other_peers_supply_what_the_first_has_missed() {
    let mut rejoin = Rejoin::after_missing(MANY, 1);
    let Rejoin { world, peers, .. } = &mut rejoin;
    world.net.links.partition(&peers[..1], &peers[1..]);
    send_large_events(world, peers[1], MANY..MANY + 3);
    world.run_for(secs(10));
    rejoin.missed += 3;

    rejoin.start([1, 0, 0]);
    rejoin.expect_all_events_after(2);
}

#[test]
fn a_few_events_are_fetched_from_all_peers_at_once() {
    let mut rejoin = Rejoin::after_missing(20, 1);
    rejoin.start([NEVER, NEVER, 0]);
    rejoin.expect_all_events_after(3);
}
