//! Tests of the dial schedule in simulated time.
//!
//! See [`crate::serf::join`] for the term *peer*.

use super::*;

const DIAL_DURATION: Duration = Duration::from_millis(100);

const INTERVAL: Duration = Duration::from_secs(30);

/// The time after the first successful join at which a node lists the missing members of its last run as
/// failed.
const ABSENT_MEMBER_TIMEOUT: Duration = Duration::from_secs(30);

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn addr(number: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 1000 + number))
}

/// The peers p0, p1, ..., of which p0 was seen most recently.
fn peers(count: usize) -> Vec<KnownNode> {
    let peer = |i: usize| KnownNode {
        name: format!("p{i}").into(),
        addr: addr(i as u16),
        last_seen: Time::from_nanos(1000 - i as u64),
    };
    // Reversed, so that the dial order cannot come from the input order.
    (0..count).rev().map(peer).collect()
}

fn targets(peers: Vec<KnownNode>, seed: u64) -> Targets {
    let mut targets = Targets::new(INTERVAL, seed);
    targets.add_peers(Time::ZERO, peers);
    targets
}

/// Drives a node's [`Targets`] in simulated time. Each dial takes [`DIAL_DURATION`], and succeeds if its peer is up.
struct World {
    targets: Targets,
    now: Time,
    reachable: BTreeSet<String>,
    /// The members that the node knows, without itself.
    known: BTreeSet<String>,
    all_peers: BTreeSet<String>,
    /// The time at which the node lists the missing peers as failed.
    listed_at: Option<Time>,
    /// The members that the first successful push/pull adds to the member list.
    learned_from_first_peer: BTreeSet<String>,
    is_in_cluster: bool,
    running_dials: BTreeMap<Time, Dial>,
    /// The time and peer of each dial so far.
    dial_log: Vec<(Time, String)>,
    max_parallel: usize,
}

impl World {
    fn new(peers: Vec<KnownNode>, seed: u64) -> World {
        World {
            all_peers: peers.iter().map(|peer| peer.name.to_string()).collect(),
            listed_at: None,
            targets: targets(peers, seed),
            now: Time::ZERO,
            reachable: BTreeSet::new(),
            known: BTreeSet::new(),
            learned_from_first_peer: BTreeSet::new(),
            is_in_cluster: false,
            running_dials: BTreeMap::new(),
            dial_log: Vec::new(),
            max_parallel: 0,
        }
    }

    /// Advances the simulated time. Returns false if it stops early because no target is left.
    fn run(&mut self, seconds: u64) -> bool {
        let end = self.now + secs(seconds);
        while self.now < end {
            self.targets.set_in_cluster(self.now, self.is_in_cluster);
            if self.is_in_cluster
                && self.now >= *self.listed_at.get_or_insert(self.now + ABSENT_MEMBER_TIMEOUT)
            {
                self.known.extend(self.all_peers.iter().cloned());
            }

            let (known, enough) = (
                &self.known,
                self.targets.reached_peer_count() >= MIN_PEERS_TO_SYNC,
            );
            let step = self.targets.poll(self.now, |who, dialled| {
                let TargetId::Peer(name) = who else { return false };
                (enough || dialled) && known.contains(&**name)
            });

            match step {
                DialStep::Dial(dial) => self.dial(dial),
                DialStep::Wait(until) => {
                    let ends = self.running_dials.keys().next().copied();
                    let Some(wake) = [until, ends].into_iter().flatten().min() else {
                        return false;
                    };
                    // A wake-up at the current time would be a busy loop.
                    assert!(wake > self.now || ends == Some(wake));
                    self.now = wake;
                    if ends == Some(wake) {
                        self.end_dial();
                    }
                }
            }
        }
        true
    }

    fn dial(&mut self, dial: Dial) {
        let Dial::Peer {
            peer,
            is_retry: again,
        } = &dial
        else {
            panic!("{dial:?}")
        };
        let before = self.dial_log.iter().any(|(_, name)| **name == *peer.name);
        assert_eq!(*again, before);
        self.dial_log.push((self.now, peer.name.to_string()));
        self.running_dials.insert(self.now + DIAL_DURATION, dial);
        self.max_parallel = self.max_parallel.max(self.running_dials.len());
    }

    fn end_dial(&mut self) {
        let (_, dial) = self.running_dials.pop_first().unwrap();
        let Dial::Peer { peer, .. } = &dial else {
            panic!("{dial:?}")
        };
        let answers = self.reachable.contains(&*peer.name);
        let failed = if answers { vec![] } else { vec![peer.addr] };
        if answers {
            self.known.insert(peer.name.to_string());
            self.known.append(&mut self.learned_from_first_peer);
            self.is_in_cluster = true;
        }
        self.targets.handle_dial_result(self.now, &dial, &failed);
    }

    fn dialled_names(&self) -> Vec<&str> {
        self.dial_log.iter().map(|(_, name)| name.as_str()).collect()
    }

    /// The times between two dials of one peer, in seconds.
    fn pauses(&self, peer: &str) -> Vec<f64> {
        let mine = self.dial_log.iter().filter(|(_, name)| name == peer);
        let dials: Vec<Time> = mine.map(|(at, _)| *at).collect();
        dials
            .windows(2)
            .map(|pair| pair[1].since(pair[0]).as_secs_f64())
            .collect()
    }
}

#[test]
fn a_lone_node_redials_all_peers_with_exponential_backoff() {
    let mut world = World::new(peers(5), 7);
    assert!(!world.targets.has_rejoin_failed());

    assert!(world.run(180));
    assert_eq!(world.dialled_names()[..5], ["p0", "p1", "p2", "p3", "p4"]);
    assert_eq!(world.max_parallel, MAX_PARALLEL_DIALS);
    assert!(world.targets.has_rejoin_failed());
    for peer in ["p0", "p1", "p2", "p3", "p4"] {
        let pauses = world.pauses(peer);
        assert!(pauses.len() >= 7, "{pauses:?}");
        for (pause, wanted) in pauses.iter().zip([1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0]) {
            // The duration of the dial and the wait in the queue add to the backoff.
            let range = 0.75 * wanted..=1.25 * wanted + 0.8;
            assert!(range.contains(pause), "{pauses:?}");
        }
    }

    // Two nodes that start together do not dial together.
    let mut other = World::new(peers(5), 8);
    other.run(180);
    assert_ne!(world.dial_log[0].0, other.dial_log[0].0);
    assert_ne!(world.pauses("p0"), other.pauses("p0"));
}

/// However many peers there are, only a few dials run at a time, and each peer gets about as many as the
/// others.
#[test]
fn a_thousand_peers_are_dialled_fairly_with_limited_parallelism() {
    let mut world = World::new(peers(1000), 7);
    assert!(world.run(600));
    assert!(world.max_parallel <= MAX_PARALLEL_DIALS);
    let dials = |peer: &str| world.pauses(peer).len();
    let (most, fewest) = (0..1000).fold((0, usize::MAX), |(most, fewest), i| {
        let count = dials(&format!("p{i}"));
        (most.max(count), fewest.min(count))
    });
    assert!(fewest >= 5 && most <= fewest + 4, "{fewest} to {most}");
}

#[test]
fn after_three_successful_dials_only_missing_peers_are_dialled() {
    let mut world = World::new(peers(40), 7);
    world.reachable = (1..4).chain([30]).map(|i| format!("p{i}")).collect();
    // The first successful push/pull lists nearly all other peers.
    world.learned_from_first_peer = (2..30).chain(33..40).map(|i| format!("p{i}")).collect();

    assert!(world.run(20));

    let dials = |name: &str| {
        world
            .dialled_names()
            .iter()
            .filter(|dialled| **dialled == name)
            .count()
    };
    for name in ["p1", "p2", "p3", "p30"] {
        assert_eq!(dials(name), 1, "{name}");
    }
    for name in ["p0", "p31", "p32"] {
        assert!(dials(name) > 1, "{name}");
    }
    let all: BTreeSet<&str> = world.dialled_names().into_iter().collect();
    // Dials may be under way when the third one answers.
    assert!(all.len() < 7 + MAX_PARALLEL_DIALS, "{all:?}");
    assert!(!world.targets.has_rejoin_failed());

    // The remaining peers are then listed as failed, and are no longer dialled as peers.
    assert!(!world.run(60));
}

#[test]
fn joining_or_losing_the_cluster_resets_the_dial_backoff() {
    let mut world = World::new(peers(4), 7);
    assert!(world.run(40));

    let before = world.dial_log.len();
    world.is_in_cluster = true;
    world.known.extend(["p1", "p2"].map(str::to_string));
    let came = world.now;
    assert!(world.run(10));

    let since = &world.dial_log[before..];
    assert!(since[0].0.since(came) < secs(2));
    assert!(
        since
            .iter()
            .all(|(_, name)| ["p0", "p3"].contains(&name.as_str())),
        "{since:?}"
    );
    // Dials are slower while the node has other members.
    assert!(since.len() <= 10, "{since:?}");

    world.is_in_cluster = false;
    world.known.clear();
    let alone = world.dial_log.len();
    assert!(world.run(15));
    let soon = &world.dialled_names()[alone..];
    assert!(soon.len() >= 6 && world.targets.has_rejoin_failed(), "{soon:?}");
}

#[test]
fn a_lone_node_keeps_dialling_its_peers_indefinitely() {
    let mut world = World::new(peers(3), 7);
    assert!(world.run(7 * 24 * 3600));
    let last = world.dial_log.last().unwrap().0;
    assert!(world.now.since(last) < 2 * PEER_BACKOFF.longest, "{last:?}");
}

#[test]
fn a_peer_address_that_has_answered_is_not_dialled_again() {
    let mut world = World::new(peers(1), 7);
    world.reachable = ["p0".to_string()].into();
    assert!(!world.run(10));
    assert_eq!(world.dialled_names(), ["p0"]);
    let mut none = World::new(peers(0), 7);
    assert!(!none.run(1));
}

/// Discovery reports all agents once a minute.
#[test]
fn a_discovered_address_is_redialled_with_backoff_unless_it_is_a_member() {
    let mut targets = targets(Vec::new(), 7);
    let none = |_: &TargetId, _| false;
    let (fails, answers, member) = (addr(1), addr(2), addr(3));
    let mut dials = BTreeMap::from([fails, answers, member].map(|addr| (addr, Vec::new())));

    for round in 0..300 {
        let now = Time::ZERO + secs(60 * round);
        targets.add_discovered(now, fails, false);
        // This agent answers, but advertises another address than the discovered one.
        targets.add_discovered(now, answers, false);
        // This agent is discovered before it is a member, and later drops out of the list for two minutes.
        let is_member = round > 0 && !(200..202).contains(&round);
        targets.add_discovered(now, member, is_member);

        let now = now + DISCOVERY_BATCH_TIMEOUT;
        while let DialStep::Dial(dial) = targets.poll(now, none) {
            let Dial::Discovered(addrs) = &dial else {
                panic!("{dial:?}")
            };
            for addr in addrs {
                dials.get_mut(addr).unwrap().push(round);
            }
            targets.handle_dial_result(now, &dial, &[fails]);
        }
    }

    assert_eq!(dials[&member], [0, 200, 201]);
    for addr in [fails, answers] {
        let rounds = &dials[&addr];
        assert_eq!(rounds[..2], [0, 1]);
        let pauses: Vec<u64> = rounds.windows(2).map(|pair| pair[1] - pair[0]).collect();
        for (pause, longest) in pauses.iter().zip([1, 2, 4, 8, 15, 30, 60, 80, 80]) {
            assert!(*pause <= longest && *pause >= longest / 2, "{rounds:?}");
        }
        assert!(rounds.len() <= 13, "{rounds:?}");
    }
}

#[test]
fn discovered_addresses_are_joined_in_batches_without_duplicates() {
    let mut targets = targets(Vec::new(), 7);
    let none = |_: &TargetId, _| false;
    let start = Time::ZERO + secs(1);
    let ms = |ms| start + Duration::from_millis(ms);

    for i in 0..3 {
        targets.add_discovered(ms(50 * i), addr(i as u16), false);
    }
    assert_eq!(targets.poll(ms(150), none), DialStep::Wait(Some(ms(200))));
    let dial = Dial::Discovered((0..3).map(addr).collect());
    assert_eq!(targets.poll(ms(200), none), DialStep::Dial(dial.clone()));

    // While the join is running, one of its addresses is discovered again, and a new one too.
    targets.add_discovered(ms(210), addr(1), false);
    targets.add_discovered(ms(210), addr(9), false);
    assert_eq!(targets.poll(ms(900), none), DialStep::Wait(None));
    targets.handle_dial_result(ms(900), &dial, &[]);
    let later = Dial::Discovered(vec![addr(9)]);
    assert_eq!(targets.poll(ms(900), none), DialStep::Dial(later.clone()));
    targets.handle_dial_result(ms(901), &later, &[]);

    // A steady stream of new addresses does not delay the batch for ever, and the batch size is limited.
    for i in 0..2000 {
        targets.add_discovered(ms(1000 + i), addr(100 + i as u16), false);
    }
    let DialStep::Dial(Dial::Discovered(addrs)) = targets.poll(ms(2000), none) else {
        panic!("they are not joined")
    };
    assert_eq!(addrs.len(), MAX_DISCOVERED_PER_JOIN);
}

/// An unreachable seed is dialled after each look-up.
#[test]
fn dial_backoff_applies_only_to_seeds_that_answer() {
    let name: Arc<str> = "seed".into();
    for (failed, pauses) in [(&[addr(1)][..], [1; 8]), (&[], [1, 1, 1, 2, 4, 8, 16, 16])] {
        let mut targets = targets(Vec::new(), 7);
        let mut look = |look: u32, member: Option<&str>| {
            let now = Time::ZERO + INTERVAL * look;
            targets.update_seed(now, &name, addr(1), member.map(Arc::from), false);
            match targets.poll(now, |_, _| false) {
                DialStep::Dial(dial) => {
                    targets.handle_dial_result(now, &dial, failed);
                    true
                }
                DialStep::Wait(_) => false,
            }
        };

        let dialled: Vec<u32> = (0..100).filter(|number| look(*number, None)).collect();
        assert_eq!(dialled[0], 0);
        let found = dialled.windows(2).map(|pair| pair[1] - pair[0]);
        for (pause, wanted) in found.zip(pauses) {
            assert!(
                (wanted * 3 / 4..=wanted * 5 / 4 + 1).contains(&pause),
                "{dialled:?}"
            );
        }

        assert!(!look(100, Some("n")));
        assert!(look(101, None), "it is no member any more");
    }
}

#[test]
fn only_a_seed_given_by_ip_address_is_pinned_to_a_node_name() {
    let name: Arc<str> = "seed".into();
    for (by_address, expected) in [(true, Some(Arc::from("n"))), (false, None)] {
        let mut targets = targets(Vec::new(), 7);
        let mut dialled = |at, member: Option<&str>| {
            targets.update_seed(at, &name, addr(1), member.map(Arc::from), by_address);
            match targets.poll(at, |_, _| false) {
                DialStep::Dial(dial) => {
                    targets.handle_dial_result(at, &dial, &[addr(1)]);
                    Some(dial)
                }
                DialStep::Wait(_) => None,
            }
        };
        let dial = |met| {
            Some(Dial::Seed {
                name: Arc::clone(&name),
                addr: addr(1),
                expected_name: met,
            })
        };

        assert_eq!(dialled(Time::ZERO, None), dial(None), "before anybody was there");
        assert_eq!(dialled(Time::ZERO + INTERVAL, Some("n")), None);
        assert_eq!(dialled(Time::ZERO + INTERVAL * 2, None), dial(expected));
    }
}

#[test]
fn seed_addresses_that_no_longer_resolve_are_dropped() {
    let mut targets = targets(Vec::new(), 7);
    let name: Arc<str> = "seed".into();
    for number in 0..100 {
        targets.update_seed(Time::ZERO, &name, addr(number), Some("n".into()), false);
        targets.retain_seeds(&[addr(number)]);
        assert_eq!(targets.len(), 1);
    }
}

#[test]
fn live_members_together_dial_each_failed_member_once_per_interval() {
    let none = |_: &TargetId, _| false;
    for (failed, here, expected) in [(2, 4, 500), (4, 2, 2000), (3, 3, 1000), (100, 2, 8000)] {
        let mut targets = targets(Vec::new(), 7);
        targets.set_in_cluster(Time::ZERO, true);
        let failed = peers(failed);

        let mut dials = 0;
        for draw in 0..1000 {
            let mut now = Time::ZERO + INTERVAL * draw;
            targets.queue_failed_sample(now, &failed, here);
            loop {
                match targets.poll(now, none) {
                    DialStep::Dial(dial) => {
                        dials += 1;
                        targets.handle_dial_result(now, &dial, &[addr(0)]);
                    }
                    DialStep::Wait(Some(next)) => now = next,
                    DialStep::Wait(None) => break,
                }
            }
            assert!(now < Time::ZERO + INTERVAL * (draw + 1), "one interval's turns");
        }

        let near = expected * 9 / 10..=expected * 11 / 10;
        assert!(near.contains(&dials), "{dials} of {expected}");
    }
}
