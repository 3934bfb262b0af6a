//! A killed process is detected within seconds, because its host refuses connections. A member that is merely silent
//! gets Serf's full suspicion timeout.

use std::time::Duration;

use fyrd_core::serf::MemberStatus;
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{millis, secs};

/// A world with this profile. With `evidence`, refused connections count as evidence of a failure.
fn world(seed: u64, profile: &str, evidence: bool) -> World {
    let mut config = WorldConfig::new(seed);
    config.profile = Profile::builtin(profile).expect("a profile");
    if profile == "wan" {
        config.link = Link::wan();
    }
    if !evidence {
        config.profile.evidence_pause = Duration::ZERO;
        config.profile.late_ack_max = Duration::ZERO;
    }
    World::new(config)
}

/// The number of times that any of these hosts reported another one failed.
fn false_positives(world: &World, hosts: &[HostId]) -> usize {
    world.failures(hosts, hosts).len()
}

/// How a host fails.
#[derive(Clone, Copy, Debug, PartialEq)]
enum FailureMode {
    Killed,
    PoweredOff,
    Frozen,
}

/// Fails the last host. Returns the times until the first and the last peer declare it failed.
fn detection_times(world: &mut World, hosts: &[HostId], mode: FailureMode) -> (Duration, Duration) {
    world.run_for(secs(10));
    let (&victim, rest) = hosts.split_last().expect("a host");
    let at = world.now();
    match mode {
        FailureMode::Killed => world.crash(victim),
        FailureMode::PoweredOff => world.vanish(victim),
        FailureMode::Frozen => world.freeze(victim),
    }

    let known = |world: &World| world.all_see(rest, victim, MemberStatus::Failed);
    assert!(world.run_until(secs(600), known), "never noticed");
    let times = world.failures(rest, &[victim]);
    assert_eq!(times.len(), rest.len(), "it fails once at each");
    assert_eq!(false_positives(world, rest), 0, "and nobody else does");
    let after = |at_host: Option<&Time>| at_host.map_or(Duration::ZERO, |time| time.since(at));
    (after(times.iter().min()), after(times.iter().max()))
}

/// The first and last detection times of the median run among nine seeds, ranked by last detection.
fn median_detection_times(
    profile: &str,
    count: usize,
    loss: f64,
    mode: FailureMode,
    evidence: bool,
) -> [Duration; 2] {
    let mut runs: Vec<[Duration; 2]> = (1..=9)
        .map(|seed| {
            let mut world = world(seed, profile, evidence);
            world.net.links.change_all(|link| *link = link.losing(loss));
            let hosts = world.preformed(count);
            let (first, last) = detection_times(&mut world, &hosts, mode);
            [last, first]
        })
        .collect();
    runs.sort();
    let [last, first] = runs[runs.len() / 2];
    [first, last]
}

#[test]
#[ignore = "slow"]
fn a_killed_process_is_detected_in_two_thirds_of_serfs_time() {
    for (profile, count, loss) in [
        ("lan", 2, 0.0),
        ("lan", 3, 0.0),
        ("lan", 10, 0.05),
        ("lan", 60, 0.0),
        ("wan", 5, 0.02),
        ("wan", 30, 0.0),
    ] {
        let [with, without] = [true, false]
            .map(|evidence| median_detection_times(profile, count, loss, FailureMode::Killed, evidence)[1]);
        assert!(
            with * 3 / 2 < without,
            "{profile} {count} {loss}: {with:?}, {without:?}"
        );
    }
}

/// Changes a profile to Serf's behaviour, which ignores refused connections.
fn as_serf(profile: &mut Profile) {
    profile.late_ack_max = Duration::ZERO;
    profile.evidence_pause = Duration::ZERO;
    profile.repair_interval = Duration::ZERO;
    profile.eager_share = 0;
    profile.probe_turns = false;
    profile.refinements.notices_pauses = false;
    profile.refinements.minds_silence = false;
}

/// A cluster whose first `fyrds` members use refusals as evidence, while the others behave as Serf.
fn mixed_cluster(world: &mut World, count: usize, fyrds: usize) -> Vec<HostId> {
    let mut hosts: Vec<HostId> = Vec::new();
    for number in 0..count {
        let host = world.add_with(&format!("n{number}"), |config| {
            if number >= fyrds {
                as_serf(&mut config.profile);
            }
        });
        if let Some(&first) = hosts.first() {
            world.join_without_replay(host, first);
        }
        hosts.push(host);
    }

    assert!(world.run_until(secs(300), |world| world.all_alive(&hosts)));
    // Long enough for some probes.
    world.run_for(secs(100));
    hosts
}

#[test]
#[ignore = "slow"]
fn a_few_fyrd_members_speed_up_detection_in_a_serf_cluster() {
    let cases = [("lan", 60, 2), ("wan", 4, 1), ("wan", 30, 1)];
    let slow = cases.map(|(profile, count, fyrds)| {
        let [with, without] = [fyrds, 0].map(|fyrds| {
            let mut times = [1, 2, 3, 4, 5].map(|seed| {
                let mut world = world(seed, profile, true);
                let hosts = mixed_cluster(&mut world, count, fyrds);
                detection_times(&mut world, &hosts, FailureMode::Killed).1
            });
            times.sort();
            times
        });
        println!("{fyrds} of {count} on {profile}: {with:.1?}; {without:.1?}");
        (with[2] * 3 / 2 >= without[2]).then_some((profile, count, fyrds))
    });

    assert_eq!(slow, [None; 3]);
}

/// The time until all detect a killed process, in a cluster of which half joined later.
fn detection_time_after_growth(seed: u64, in_turns: bool) -> Duration {
    let mut config = WorldConfig::new(seed);
    config.profile.probe_turns = in_turns;
    let mut world = World::new(config);
    let mut hosts = world.cluster(10);
    world.run_for(secs(20));
    for number in 0..10 {
        let host = world.add(&format!("late{number}"));
        world.join_without_replay(host, hosts[0]);
        hosts.push(host);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    let (_, last) = detection_times(&mut world, &hosts, FailureMode::Killed);
    last
}

#[test]
#[ignore = "slow"]
fn coordinated_probing_reaches_a_killed_member_within_two_intervals() {
    // Two probe intervals, the pause between two refusals, and the wait for acks and neighbours.
    let within = secs(2) + secs(2) + millis(500);
    let late = |in_turns| {
        let times = (1..=150).map(|seed| detection_time_after_growth(seed, in_turns));
        times.filter(|time| *time > within).count()
    };

    let [with, without] = [true, false].map(late);
    assert_eq!(with, 0);
    // Random probing leaves one member in 15 unprobed for that long, so about 10 are expected.
    assert!(without > 2, "{without} late without turns");
}

#[test]
#[ignore = "slow"]
fn detecting_a_powered_off_or_paused_host_takes_about_as_long_as_with_serf() {
    for (profile, count) in [("lan", 3), ("lan", 20), ("wan", 12)] {
        for mode in [FailureMode::PoweredOff, FailureMode::Frozen] {
            let [with, without] =
                [true, false].map(|evidence| median_detection_times(profile, count, 0.0, mode, evidence)[1]);
            let low = without.mul_f64(0.8);
            let high = without.mul_f64(1.25);
            assert!(
                (low..high).contains(&with),
                "{profile} {count} {mode:?}: {with:?}, {without:?}"
            );
        }
    }
}

/// The measurements in docs/internals/membership.md#refused-connections-as-evidence.
#[test]
#[ignore = "manual"]
fn table_of_detection_times() {
    for profile in ["lan", "wan"] {
        for count in [3, 10, 60, 1000] {
            for loss in [0.0, 0.05] {
                let [with, without] = [true, false].map(|evidence| {
                    median_detection_times(profile, count, loss, FailureMode::Killed, evidence)
                });
                println!("| {profile} | {count} | {loss} | {with:.1?} | {without:.1?} |");
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_process_restarted_in_place_within_two_seconds_never_fails() {
    for (profile, count) in [("lan", 2), ("lan", 3), ("lan", 12), ("wan", 6)] {
        for seed in 1..=4 {
            let mut world = world(seed, profile, true);
            let hosts = world.cluster(count);

            // All of them in turn, the way an upgrade does it.
            for &host in hosts.iter().chain(&hosts) {
                world.crash(host);
                world.run_for(millis(1990));
                world.start(host);
                let seed_host = hosts.iter().copied().find(|&other| other != host);
                world.join_without_replay(host, seed_host.expect("another"));
                world.run_for(secs(7) + millis(seed * 130));
            }

            world.run_for(secs(60));
            assert!(world.all_alive(&hosts), "{profile} {count}, seed {seed}");
            assert_eq!(
                false_positives(&world, &hosts),
                0,
                "{profile} {count}, seed {seed}"
            );
        }
    }
}

/// Before a round trip is measured, a check waits the whole `late_ack_max` for the suspect's ack.
#[test]
fn late_timers_do_not_delay_the_detection_of_an_agent_killed_right_after_its_join() {
    for seed in 1..=20 {
        let mut config = WorldConfig::new(seed);
        config.profile = Profile::builtin("wan").expect("a profile");
        let mut world = World::new(config);
        world.set_timer_lag(millis(16));
        let hosts = world.cluster(2);

        world.crash(hosts[1]);

        let has_failed = |world: &World| world.all_see(&hosts[..1], hosts[1], MemberStatus::Failed);
        assert!(world.run_until(secs(12), has_failed), "seed {seed}");
    }
}

/// The values of `late_ack_max` with which a check waits for seconds. Zero stands for the probe timeout.
const LONG_ACK_WAITS: [Duration; 2] = [Duration::from_millis(2900), Duration::ZERO];

/// A `wan` cluster with late timers, whose last host is behind a link with round trips of 1.5 s. Returns that host, and
/// the others.
fn slow_link(seed: u64, count: usize, late_ack_max: Duration) -> (World, HostId, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.profile = Profile::builtin("wan").expect("a profile");
    config.profile.late_ack_max = late_ack_max;
    let mut world = World::new(config);
    world.set_timer_lag(millis(16));
    let mut near = world.cluster(count);
    let far = near.pop().expect("a host");
    for &host in &near {
        world.net.links.set(host, far, Link::steady(millis(750)));
    }
    world.run_for(secs(120));
    (world, far, near)
}

/// Makes a host refuse connections after one round trip. The port of a crashed node alone takes two in the simulator.
fn refuse_all(world: &mut World, host: HostId, others: &[HostId]) {
    for &other in others {
        world.net.links.refuse(other, host);
    }
}

#[test]
fn a_long_wait_for_acks_does_not_prevent_the_early_detection_of_a_killed_agent() {
    for late_ack_max in LONG_ACK_WAITS {
        for seed in 1..=8 {
            let (mut world, far, near) = slow_link(seed, 4, late_ack_max);

            world.crash(far);
            refuse_all(&mut world, far, &near);

            // A suspicion lasts at least 30 s.
            let has_failed = |world: &World| world.all_see(&near, far, MemberStatus::Failed);
            assert!(
                world.run_until(secs(25), has_failed),
                "{late_ack_max:?}, seed {seed}"
            );
        }
    }
}

/// Just under `evidence_pause`.
const SHORT_REFUSAL: Duration = Duration::from_millis(1950);

/// Calls `interrupt` with each of many lengths of silence, which brings the refusals to each step of a probe or check.
fn assert_nobody_fails(interrupt: impl Fn(&mut World, HostId, &[HostId], Duration)) {
    for late_ack_max in LONG_ACK_WAITS.into_iter().chain([secs(1)]) {
        for count in [2, 4] {
            let (mut world, far, near) = slow_link(1, count, late_ack_max);
            for silence in (0..10_000).step_by(500).map(millis) {
                interrupt(&mut world, far, &near, silence);
                world.run_for(secs(60));
            }

            let hosts = Vec::from_iter(world.hosts());
            assert_eq!(
                false_positives(&world, &hosts),
                0,
                "{late_ack_max:?}, {count} hosts"
            );
        }
    }
}

/// The agent hangs before and after the restart, so that no sign of life hides a wrong verdict.
#[test]
fn a_restart_within_two_seconds_fails_nobody_on_a_slow_link() {
    assert_nobody_fails(|world, far, near, silence| {
        world.freeze(far);
        world.run_for(silence);

        world.crash(far);
        world.run_for(SHORT_REFUSAL);
        world.start(far);

        world.freeze(far);
        world.run_for(secs(8));
        world.thaw(far);
        world.join_without_replay(far, near[0]);
    });
}

/// Lets a host's firewall reject connections for [`SHORT_REFUSAL`]. It drops all packets before and after that, so that
/// no sign of life hides a wrong verdict.
fn reject_briefly(world: &mut World, host: HostId, others: &[HostId], silence: Duration) {
    world.net.links.partition(&[host], others);
    world.run_for(silence);

    refuse_all(world, host, others);
    world.run_for(SHORT_REFUSAL);
    world.net.links.heal();

    world.net.links.partition(&[host], others);
    world.run_for(secs(8));
    world.net.links.heal();
}

#[test]
fn a_firewall_that_rejects_for_under_two_seconds_fails_nobody_on_a_slow_link() {
    assert_nobody_fails(reject_briefly);
}

/// A `wan` cluster with one more member, which behaves as Serf and is behind a satellite link with round trips of 700 ms.
/// Returns all hosts, that member first.
fn with_satellite_member(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut world = world(seed, "wan", true);
    world
        .net
        .links
        .change_all(|link| *link = Link::steady(millis(10)));
    let mut hosts = world.cluster(count);
    let satellite = world.add_with("satellite", |config| as_serf(&mut config.profile));
    for &host in &hosts {
        world.net.links.set(host, satellite, Link::steady(millis(350)));
    }
    world.join_without_replay(satellite, hosts[0]);
    hosts.insert(0, satellite);
    world.run_for(secs(120));
    (world, hosts)
}

#[test]
fn a_satellite_member_does_not_delay_the_detection_of_another_killed_agent() {
    for count in [4, 20] {
        for seed in 1..=4 {
            let (mut world, hosts) = with_satellite_member(seed, count);
            let (_, last) = detection_times(&mut world, &hosts, FailureMode::Killed);
            // A suspicion lasts at least 30 s.
            assert!(last < secs(15), "{count} hosts, seed {seed}: {last:?}");
        }
    }
}

#[test]
fn a_firewall_that_rejects_for_under_two_seconds_fails_nobody_beside_a_satellite_member() {
    let (mut world, hosts) = with_satellite_member(1, 4);
    let (&victim, others) = hosts.split_last().expect("a host");
    for silence in (0..10_000).step_by(250).map(millis) {
        reject_briefly(&mut world, victim, others, silence);
        world.run_for(secs(60));
    }
    assert_eq!(false_positives(&world, &hosts), 0);
}

#[test]
fn a_host_that_refuses_one_sender_while_others_reach_it_never_fails() {
    for (profile, count) in [("lan", 3), ("lan", 12), ("wan", 8)] {
        for seed in 1..=4 {
            let mut world = world(seed, profile, true);
            let hosts = world.cluster(count);

            let sender = hosts[1];
            let target = hosts[0];
            world.net.links.refuse(sender, target);
            world.net.links.cut_one_way(sender, target);
            world.run_for(secs(300));
            assert_eq!(
                false_positives(&world, &hosts),
                0,
                "{profile} {count}, seed {seed}"
            );
        }
    }
}

/// Packets are lost. Now and then neither the ping nor the indirect ones reach the other host, so it is
/// suspected. At this loss, it is declared failed in about 7 % of the worlds, and in 2 % even without refusals.
#[test]
#[ignore = "slow"]
fn a_host_that_refuses_the_only_fyrd_member_is_rarely_declared_failed() {
    let mut failed = Vec::new();
    for seed in 1..=40 {
        let mut world = world(seed, "wan", true);
        world.net.links.change_all(|link| *link = link.losing(0.3));
        let hosts = mixed_cluster(&mut world, 8, 1);

        let sender = hosts[0];
        let target = hosts[1];
        world.net.links.refuse(sender, target);
        world.net.links.cut_one_way(sender, target);
        world.run_for(secs(300));
        if false_positives(&world, &hosts) > 0 {
            failed.push(seed);
        }
    }

    assert!(failed.len() <= 7, "seeds {failed:?}");
}

#[test]
#[ignore = "slow"]
fn a_host_whose_tcp_port_alone_is_closed_never_fails() {
    for (profile, count) in [("lan", 2), ("lan", 3), ("lan", 12), ("wan", 8)] {
        for seed in 1..=4 {
            let mut world = world(seed, profile, true);
            world.net.links.change_all(|link| *link = link.losing(0.1));
            let hosts = world.cluster(count);
            for &other in &hosts[1..] {
                world.net.links.refuse(other, hosts[0]);
            }
            world.run_for(secs(300));
            assert_eq!(
                false_positives(&world, &hosts),
                0,
                "{profile} {count}, seed {seed}"
            );
        }
    }
}

/// The link between two sites fails for less than the minimum suspicion timeout, and a middlebox resets the connections
/// that it cannot forward. So each side sees the whole other site refuse. Only a host that is alone on its side is
/// indistinguishable from a killed process.
#[test]
#[ignore = "slow"]
fn connection_resets_during_a_short_partition_cause_no_false_failure() {
    for (profile, count, cut_secs) in [("lan", 12, 3), ("lan", 60, 6), ("wan", 12, 25)] {
        for isolated in [1, 2, 3, count / 2] {
            for seed in 1..=4 {
                let mut world = world(seed, profile, true);
                let hosts = world.preformed(count);
                world.run_for(secs(20));

                let (one, other) = hosts.split_at(isolated);
                world.net.links.partition(one, other);
                for &a in one {
                    for &b in other {
                        world.net.links.refuse(a, b);
                        world.net.links.refuse(b, a);
                    }
                }
                world.run_for(secs(cut_secs));
                world.net.links.heal();

                // Suspicions that are not refuted in time may run out later, as with Serf.
                world.run_for(secs(1));
                let subjects = if isolated == 1 { other } else { &hosts };
                let found = world.failures(&hosts, subjects).len();
                assert_eq!(found, 0, "{profile} {count}, {isolated} cut off, seed {seed}");
            }
        }
    }
}

#[test]
fn a_killed_agent_is_detected_early_once_the_other_refusing_members_are_back() {
    let mut config = fyrd_sim::WorldConfig::new(1);
    config.profile = fyrd_core::swim::profile::Profile::builtin("wan").expect("a profile");
    let mut world = World::new(config);
    let hosts = world.cluster(10);
    world.run_for(secs(30));
    for &host in &hosts[6..] {
        world.crash(host);
    }
    world.run_for(secs(12));
    assert_eq!(world.failures(&hosts[..6], &hosts), []);

    for &host in &hosts[7..] {
        world.start(host);
        world.join_without_replay(host, hosts[0]);
    }
    // The suspicion itself lasts at least 30 s.
    world.run_for(secs(15));
    assert_eq!(world.failures(&hosts[..6], &hosts[6..7]).len(), 6);
}
