use super::*;

const DIAL: Duration = Duration::from_millis(100);

const INTERVAL: Duration = Duration::from_secs(30);

/// A node lists unmet members as failed so long after its first company.
const UNTIL_LISTED: Duration = Duration::from_secs(30);

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn addr(number: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 1000 + number))
}

/// Peers p0, p1, ...; the first was heard of last.
fn peers(count: usize) -> Vec<KnownNode> {
    let peer = |i: usize| KnownNode {
        name: format!("p{i}").into(),
        addr: addr(i as u16),
        heard: Time::from_nanos(1000 - i as u64),
    };
    // In no order.
    (0..count).rev().map(peer).collect()
}

fn targets(peers: Vec<KnownNode>, seed: u64) -> Targets {
    let mut targets = Targets::new(INTERVAL, seed);
    targets.look_for(Time::ZERO, peers);
    targets
}

/// A node's targets in a world in which each dial takes a while, and reaches those that are up.
struct World {
    targets: Targets,
    now: Time,
    up: BTreeSet<String>,
    /// The members that the node knows, without itself.
    known: BTreeSet<String>,
    all: BTreeSet<String>,
    /// The time when the node lists the unmet members.
    listed_at: Option<Time>,
    /// The members that the first met one tells about.
    tells: BTreeSet<String>,
    company: bool,
    dials: BTreeMap<Time, Dial>,
    /// The dials, with their times.
    seen: Vec<(Time, String)>,
    most_at_once: usize,
}

impl World {
    fn new(peers: Vec<KnownNode>, seed: u64) -> World {
        World {
            all: peers.iter().map(|peer| peer.name.to_string()).collect(),
            listed_at: None,
            targets: targets(peers, seed),
            now: Time::ZERO,
            up: BTreeSet::new(),
            known: BTreeSet::new(),
            tells: BTreeSet::new(),
            company: false,
            dials: BTreeMap::new(),
            seen: Vec::new(),
            most_at_once: 0,
        }
    }

    /// Runs for some time. Returns whether a target is left.
    fn run(&mut self, seconds: u64) -> bool {
        let end = self.now + secs(seconds);
        while self.now < end {
            self.targets.company(self.now, self.company);
            if self.company && self.now >= *self.listed_at.get_or_insert(self.now + UNTIL_LISTED) {
                self.known.extend(self.all.iter().cloned());
            }
            let (known, enough) = (&self.known, self.targets.reached() >= ENOUGH);
            let step = self.targets.poll(self.now, |who, dialled| {
                let TargetId::Peer(name) = who else { return false };
                (enough || dialled) && known.contains(&**name)
            });
            match step {
                DialStep::Dial(dial) => self.dial(dial),
                DialStep::Wait(until) => {
                    let ends = self.dials.keys().next().copied();
                    let Some(wake) = [until, ends].into_iter().flatten().min() else {
                        return false;
                    };
                    // Rules that ask for the present again would never let the node go.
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
        let Dial::Peer { peer, again } = &dial else {
            panic!("{dial:?}")
        };
        let before = self.seen.iter().any(|(_, name)| **name == *peer.name);
        assert_eq!(*again, before);
        self.seen.push((self.now, peer.name.to_string()));
        self.dials.insert(self.now + DIAL, dial);
        self.most_at_once = self.most_at_once.max(self.dials.len());
    }

    fn end_dial(&mut self) {
        let (_, dial) = self.dials.pop_first().unwrap();
        let Dial::Peer { peer, .. } = &dial else {
            panic!("{dial:?}")
        };
        let answers = self.up.contains(&*peer.name);
        let failed = if answers { vec![] } else { vec![peer.addr] };
        if answers {
            self.known.insert(peer.name.to_string());
            self.known.append(&mut self.tells);
            self.company = true;
        }
        self.targets.ended(self.now, &dial, &failed);
    }

    fn names(&self) -> Vec<&str> {
        self.seen.iter().map(|(_, name)| name.as_str()).collect()
    }

    /// The times between two dials of one peer, in seconds.
    fn pauses(&self, peer: &str) -> Vec<f64> {
        let mine = self.seen.iter().filter(|(_, name)| name == peer);
        let dials: Vec<Time> = mine.map(|(at, _)| *at).collect();
        dials
            .windows(2)
            .map(|pair| pair[1].since(pair[0]).as_secs_f64())
            .collect()
    }
}

#[test]
fn an_alone_node_tries_all_again_with_growing_pauses() {
    let mut world = World::new(peers(5), 7);
    assert!(!world.targets.has_failed());
    assert!(world.run(180));
    assert_eq!(world.names()[..5], ["p0", "p1", "p2", "p3", "p4"]);
    assert_eq!(world.most_at_once, AT_ONCE);
    assert!(world.targets.has_failed());
    for peer in ["p0", "p1", "p2", "p3", "p4"] {
        let pauses = world.pauses(peer);
        assert!(pauses.len() >= 7, "{pauses:?}");
        for (pause, wanted) in pauses.iter().zip([1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0]) {
            // A dial, and the turns of the others, come on top.
            let range = 0.75 * wanted..=1.25 * wanted + 0.8;
            assert!(range.contains(pause), "{pauses:?}");
        }
    }
    // Two nodes that start together do not dial together.
    let mut other = World::new(peers(5), 8);
    other.run(180);
    assert_ne!(world.seen[0].0, other.seen[0].0);
    assert_ne!(world.pauses("p0"), other.pauses("p0"));
}

/// A node that is alone dials no more often than its turns allow, however many targets there are, and all
/// in turn.
#[test]
fn a_thousand_peers_have_turns_one_after_the_other() {
    let mut world = World::new(peers(1000), 7);
    assert!(world.run(600));
    assert!(world.most_at_once <= AT_ONCE);
    let dials = |peer: &str| world.pauses(peer).len();
    let (most, fewest) = (0..1000).fold((0, usize::MAX), |(most, fewest), i| {
        let count = dials(&format!("p{i}"));
        (most.max(count), fewest.min(count))
    });
    assert!(fewest >= 5 && most <= fewest + 4, "{fewest} to {most}");
}

#[test]
fn three_peers_are_asked_and_then_only_unknown_ones() {
    let mut world = World::new(peers(40), 7);
    world.up = (1..4).chain([30]).map(|i| format!("p{i}")).collect();
    // The first one met tells of nearly all others.
    world.tells = (2..30).chain(33..40).map(|i| format!("p{i}")).collect();
    assert!(world.run(20));
    let dials = |name: &str| world.names().iter().filter(|dialled| **dialled == name).count();
    for name in ["p1", "p2", "p3", "p30"] {
        assert_eq!(dials(name), 1, "{name}");
    }
    for name in ["p0", "p31", "p32"] {
        assert!(dials(name) > 1, "{name}");
    }
    let all: BTreeSet<&str> = world.names().into_iter().collect();
    // Dials may be under way when the third one answers.
    assert!(all.len() < 7 + AT_ONCE, "{all:?}");
    assert!(!world.targets.has_failed());
    // Then they are members that have failed.
    assert!(!world.run(60));
}

#[test]
fn company_that_comes_and_goes_is_noticed_soon() {
    let mut world = World::new(peers(4), 7);
    assert!(world.run(40));
    let before = world.seen.len();
    world.company = true;
    world.known.extend(["p1", "p2"].map(str::to_string));
    let came = world.now;
    assert!(world.run(10));
    let since = &world.seen[before..];
    assert!(since[0].0.since(came) < secs(2));
    assert!(
        since
            .iter()
            .all(|(_, name)| ["p0", "p3"].contains(&name.as_str())),
        "{since:?}"
    );
    // There is no hurry meanwhile.
    assert!(since.len() <= 10, "{since:?}");
    world.company = false;
    world.known.clear();
    let alone = world.seen.len();
    assert!(world.run(15));
    let soon = &world.names()[alone..];
    assert!(soon.len() >= 6 && world.targets.has_failed(), "{soon:?}");
}

#[test]
fn a_lonely_node_never_gives_up() {
    let mut world = World::new(peers(3), 7);
    assert!(world.run(7 * 24 * 3600));
    let last = world.seen.last().unwrap().0;
    assert!(world.now.since(last) < 2 * PEER_BACKOFF.longest, "{last:?}");
}

#[test]
fn an_address_with_another_node_is_not_dialled_again() {
    let mut world = World::new(peers(1), 7);
    world.up = ["p0".to_string()].into();
    assert!(!world.run(10));
    assert_eq!(world.names(), ["p0"]);
    let mut none = World::new(peers(0), 7);
    assert!(!none.run(1));
}

/// Discovery hears of all agents once a minute.
#[test]
fn members_are_left_alone_and_others_tried_less_and_less() {
    let mut targets = targets(Vec::new(), 7);
    let none = |_: &TargetId, _| false;
    let (fails, answers, member) = (addr(1), addr(2), addr(3));
    let mut dials = BTreeMap::from([fails, answers, member].map(|addr| (addr, Vec::new())));
    for round in 0..300 {
        let now = Time::ZERO + secs(60 * round);
        targets.discover(now, fails, false);
        // One that answers, and announces another address than discovery has found.
        targets.discover(now, answers, false);
        // One is found before it is a member, and is forgotten for two minutes.
        let is_member = round > 0 && !(200..202).contains(&round);
        targets.discover(now, member, is_member);
        let now = now + GATHER_TIME;
        while let DialStep::Dial(dial) = targets.poll(now, none) {
            let Dial::Discovered(addrs) = &dial else {
                panic!("{dial:?}")
            };
            for addr in addrs {
                dials.get_mut(addr).unwrap().push(round);
            }
            targets.ended(now, &dial, &[fails]);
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
fn discovered_nodes_are_joined_together_and_none_twice_at_a_time() {
    let mut targets = targets(Vec::new(), 7);
    let none = |_: &TargetId, _| false;
    let start = Time::ZERO + secs(1);
    let ms = |ms| start + Duration::from_millis(ms);
    for i in 0..3 {
        targets.discover(ms(50 * i), addr(i as u16), false);
    }
    assert_eq!(targets.poll(ms(150), none), DialStep::Wait(Some(ms(200))));
    let dial = Dial::Discovered((0..3).map(addr).collect());
    assert_eq!(targets.poll(ms(200), none), DialStep::Dial(dial.clone()));
    // Heard of again, together with another one, before the join is over.
    targets.discover(ms(210), addr(1), false);
    targets.discover(ms(210), addr(9), false);
    assert_eq!(targets.poll(ms(900), none), DialStep::Wait(None));
    targets.ended(ms(900), &dial, &[]);
    let later = Dial::Discovered(vec![addr(9)]);
    assert_eq!(targets.poll(ms(900), none), DialStep::Dial(later.clone()));
    targets.ended(ms(901), &later, &[]);
    // Those that keep answering do not put the others off without end, and their number is limited.
    for i in 0..2000 {
        targets.discover(ms(1000 + i), addr(100 + i as u16), false);
    }
    let DialStep::Dial(Dial::Discovered(addrs)) = targets.poll(ms(2000), none) else {
        panic!("they are not joined")
    };
    assert_eq!(addrs.len(), DISCOVERED_AT_ONCE);
}

#[test]
fn a_silent_seed_is_dialled_at_each_look_and_one_that_answers_ever_less() {
    let name: Arc<str> = "seed".into();
    for (failed, pauses) in [(&[addr(1)][..], [1; 6]), (&[], [2, 4, 8, 16, 16, 16])] {
        let mut targets = targets(Vec::new(), 7);
        let mut look = |look: u32, member: Option<&str>| {
            let now = Time::ZERO + INTERVAL * look;
            targets.look_at_seed(now, &name, addr(1), member.map(Arc::from), false);
            match targets.poll(now, |_, _| false) {
                DialStep::Dial(dial) => {
                    targets.ended(now, &dial, failed);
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
fn an_address_means_the_member_that_was_there_and_a_name_any_node_behind_it() {
    let name: Arc<str> = "seed".into();
    for (by_address, expected) in [(true, Some(Arc::from("n"))), (false, None)] {
        let mut targets = targets(Vec::new(), 7);
        let mut dialled = |at, member: Option<&str>| {
            targets.look_at_seed(at, &name, addr(1), member.map(Arc::from), by_address);
            match targets.poll(at, |_, _| false) {
                DialStep::Dial(dial) => {
                    targets.ended(at, &dial, &[addr(1)]);
                    Some(dial)
                }
                DialStep::Wait(_) => None,
            }
        };
        let dial = |met| {
            Some(Dial::Seed {
                name: Arc::clone(&name),
                addr: addr(1),
                met,
            })
        };
        assert_eq!(dialled(Time::ZERO, None), dial(None), "before anybody was there");
        assert_eq!(dialled(Time::ZERO + INTERVAL, Some("n")), None);
        assert_eq!(dialled(Time::ZERO + INTERVAL * 2, None), dial(expected));
    }
}

#[test]
fn addresses_that_a_name_has_no_more_are_forgotten() {
    let mut targets = targets(Vec::new(), 7);
    let name: Arc<str> = "seed".into();
    for number in 0..100 {
        targets.look_at_seed(Time::ZERO, &name, addr(number), Some("n".into()), false);
        targets.keep_seeds(&[addr(number)]);
        assert_eq!(targets.len(), 1);
    }
}

#[test]
fn each_failed_member_is_tried_once_an_interval_by_the_living_together() {
    let none = |_: &TargetId, _| false;
    for (failed, here, expected) in [(2, 4, 500), (4, 2, 2000), (3, 3, 1000), (100, 2, 8000)] {
        let mut targets = targets(Vec::new(), 7);
        targets.company(Time::ZERO, true);
        let failed = peers(failed);
        let mut dials = 0;
        for draw in 0..1000 {
            let mut now = Time::ZERO + INTERVAL * draw;
            targets.draw_failed(now, &failed, here);
            loop {
                match targets.poll(now, none) {
                    DialStep::Dial(dial) => {
                        dials += 1;
                        targets.ended(now, &dial, &[addr(0)]);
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
