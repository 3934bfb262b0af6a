//! Replacing the key while a thief controls one member.

use std::net::SocketAddr;
use std::ops::Range;

use fyrd_keys::MAX_KEYS;
use fyrd_sim::check::{Checker, ManualRekeySucceeds, TrueSuccess};
use fyrd_sim::thief::{Tactic, Thief};

use super::*;

/// A cluster with a gateway and its guest. The last host is stolen.
struct TheftScenario {
    world: World,
    remaining: Vec<HostId>,
    thief: Thief,
    watch: Watch,
}

impl TheftScenario {
    fn new(
        seed: u64,
        tactic: Tactic,
        checker: fn(HostId) -> Box<dyn Checker>,
        fault: Option<fn(HostId) -> Fault>,
    ) -> TheftScenario {
        let (mut world, mut remaining) = cluster(seed, 4);
        let gateway = remaining[2];
        let stolen = remaining.pop().expect("a host");
        world.make_gateway(gateway, 4);
        world.host_mut(gateway).keys.save_time = millis(200);
        let guest = world.add_guest("guest", gateway, SocketAddr::from(([192, 0, 2, 1], 20_000)));
        remaining.push(guest);
        world.join_without_replay(gateway, remaining[0]);
        world.join_without_replay(guest, remaining[0]);
        let all = [&remaining[..], &[stolen]].concat();
        assert!(world.run_until(Duration::from_secs(60), |world| world.all_alive(&all)));
        if let Some(fault) = fault {
            world.plant(fault(remaining[1]));
        }
        TheftScenario {
            world,
            remaining,
            thief: Thief::new(stolen, tactic, seed),
            watch: Watch::with(vec![checker(stolen)]),
        }
    }

    fn run_under_attack(&mut self, time: u64) {
        for _ in 0..time / 2 {
            self.thief.strike(&mut self.world);
            self.world.run_for(millis(2));
        }
        self.watch.look(&mut self.world);
    }
}

/// Rotates against a thief. Returns the number of successes, and the findings.
fn exclude_thief(seeds: Range<u64>, tactic: Tactic, fault: Option<fn(HostId) -> Fault>) -> (usize, String) {
    let mut successes = 0;
    let mut found = String::new();
    for seed in seeds {
        let mut scenario = TheftScenario::new(
            seed,
            tactic,
            |thief| Box::new(TrueSuccess::new(Some(thief))),
            fault,
        );
        scenario.run_under_attack(20);
        let leader = scenario.remaining[0];
        rotate_exclusively(&mut scenario.world, leader, &scenario.remaining, 1);
        for _ in 0..15 {
            scenario.run_under_attack(100);
        }
        successes += usize::from(last_rotation(&scenario.world, leader).is_done());
        found += &findings(&scenario.watch);
    }
    (successes, found)
}

#[test]
#[ignore = "slow"]
fn a_thief_never_makes_a_rotation_falsely_succeed() {
    assert_eq!(exclude_thief(0..10, Tactic::Stealth, None), (10, String::new()));
    assert_eq!(exclude_thief(0..5, Tactic::Sabotage, None).1, "");
    assert_eq!(exclude_thief(0..5, Tactic::Rotations, None).1, "");
}

#[test]
fn the_checker_detects_a_rotation_that_falsely_reports_success() {
    let (_, found) = exclude_thief(0..1, Tactic::Stealth, Some(Fault::ObeyLate));
    assert!(found.contains("n1 has Key"), "{found}");
}

/// Changes the key by hand on rings that the thief has filled. Returns the findings.
fn change_by_hand(seed: u64, tactic: Tactic, fault: Option<fn(HostId) -> Fault>) -> String {
    let mut scenario = TheftScenario::new(
        seed,
        tactic,
        |thief| Box::new(ManualRekeySucceeds::new(thief)),
        fault,
    );
    let full = scenario.remaining[0];
    scenario.thief.fill_ring(&mut scenario.world, full);
    scenario.world.run_for(Duration::from_secs(2));
    assert_eq!(keys_of(&scenario.world, full).len(), MAX_KEYS);

    // The second pass repeats the rounds.
    let rounds = [
        Change::Install(key(1)),
        Change::Use(String::new()),
        Change::RemoveOthers,
    ];
    for (number, change) in rounds.iter().chain(&rounds).enumerate() {
        for host in scenario.remaining.clone() {
            scenario.world.change_by_hand(host, change.clone());
            scenario.run_under_attack(if number < 3 { 100 } else { 2 });
        }
        scenario.run_under_attack(if number == 0 { 1000 } else { 300 });
    }

    if fault.is_none() {
        assert_keyrings(&scenario.world, &scenario.remaining, &[1]);
    }
    findings(&scenario.watch)
}

#[test]
#[ignore = "slow"]
fn a_manual_key_change_succeeds_on_keyrings_that_a_thief_has_filled() {
    for (seed, tactic) in (0..6).zip(
        [Tactic::Stealth, Tactic::Sabotage, Tactic::Rotations]
            .into_iter()
            .cycle(),
    ) {
        assert_eq!(change_by_hand(seed, tactic, None), "", "seed {seed}");
    }
}

#[test]
fn the_checker_detects_a_thief_replacing_a_manually_installed_key() {
    for (fault, is_noticed) in [(false, false), (true, true)] {
        let (mut world, hosts) = cluster(7, 3);
        let mut watch = Watch::with(vec![Box::new(ManualRekeySucceeds::new(hosts[2]))]);
        if fault {
            world.plant(Fault::SkipLock(hosts[1]));
        }
        world.change_by_hand(hosts[1], Change::Install(key(1)));
        world.run_for(millis(100));
        rotate_exclusively(&mut world, hosts[2], &hosts, 2);
        watch.run_for(&mut world, Duration::from_secs(2));
        assert_eq!(findings(&watch).contains("n1 has Keyring"), is_noticed);
    }
}
