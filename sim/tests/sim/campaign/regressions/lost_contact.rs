//! Members that all change their addresses at once find each other only through a seed's name
//! (docs/internals/networking.md#address-selection).

use std::time::Duration;

use fyrd_core::serf::{Command, Seeds, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::check::{Timeouts, ViewsAgree, Watch};
use fyrd_sim::fault::Fault;
use fyrd_sim::{HostId, World, WorldConfig};

use super::{cluster, has_current_entry};
use crate::support::secs;

const SUBJECT: HostId = HostId(0);
const OBSERVER: HostId = HostId(1);

/// The checker compares the lists every 3 s, so it notices both the start and the end of a deadline late.
const MARGIN: Duration = Duration::from_secs(7);

fn local_cluster(seed: u64, size: usize) -> (World, Watch, Timeouts) {
    let mut config = WorldConfig::new(seed);
    config.profile = Profile::builtin("local").unwrap();
    // The checker ignores failed members, so suspicions must outlast its deadline.
    config.profile.suspicion_mult = 100;
    let timeouts = Timeouts::of(&config.profile, size);
    let (world, _) = cluster(config, size);
    (
        world,
        Watch::with(vec![Box::new(ViewsAgree::default())]),
        timeouts,
    )
}

fn change_tags(world: &mut World) {
    let tags = Tags::from([("role".to_owned(), "web".to_owned())]);
    world.command(SUBJECT, Command::SetTags(tags));
}

/// Gives both hosts new addresses, and the subject new tags that the observer cannot learn.
fn move_both(world: &mut World) {
    world.renumber(SUBJECT, "wlan0");
    world.renumber(OBSERVER, "wlan0");
    change_tags(world);
}

#[track_caller]
fn assert_stale_entry_is_reported(watch: &Watch) {
    let findings = watch.findings();
    let is_reported = findings
        .iter()
        .any(|finding| finding.what.starts_with("n1 still believes"));
    assert!(is_reported, "{findings:?}");
}

/// The observer dials its seed before either has a new address to announce. The seed answers, so its backoff begins.
#[test]
fn two_hosts_that_move_together_agree_after_the_backoff_of_their_seed() {
    for seed in 1..=16 {
        let (mut world, mut watch, _) = local_cluster(seed, 2);
        let joined = vec![world.host(SUBJECT).name().to_owned()];
        world.seeds(OBSERVER, Seeds { joined, retry: None });
        world.freeze(OBSERVER);
        move_both(&mut world);
        watch.run_for(&mut world, secs(60));

        world.thaw(OBSERVER);
        // The backoff lasts up to 10 s, and the next look-up follows within 15 s.
        watch.run_for(&mut world, secs(30));

        assert!(has_current_entry(&world, OBSERVER, SUBJECT), "seed {seed}");
        assert!(has_current_entry(&world, SUBJECT, OBSERVER), "seed {seed}");
        assert_eq!(watch.findings(), [], "seed {seed}");
    }
}

#[test]
fn lost_contact_excuses_a_stale_entry_only_for_the_time_of_a_recovery() {
    let (mut world, mut watch, timeouts) = local_cluster(1, 2);
    move_both(&mut world);

    watch.run_for(&mut world, timeouts.recover);
    assert_eq!(watch.findings(), []);
    assert!(watch.is_waiting());

    watch.run_for(&mut world, MARGIN);
    assert_stale_entry_is_reported(&watch);
}

#[test]
fn one_host_that_has_lost_contact_excuses_stale_entries_on_both_sides() {
    let (mut world, mut watch, timeouts) = local_cluster(1, 3);
    world.freeze(SUBJECT);
    for host in world.hosts() {
        world.renumber(host, "eth0");
        world.run_for(secs(5));
    }
    world.thaw(SUBJECT);
    change_tags(&mut world);

    watch.run_for(&mut world, timeouts.spread + MARGIN);

    assert!(has_current_entry(&world, OBSERVER, HostId(2)));
    assert_eq!(watch.findings(), []);
    assert_eq!(watch.exemptions().values().sum::<u64>(), 4);
}

#[test]
fn a_move_is_no_excuse_for_a_stale_entry_if_one_member_keeps_its_address() {
    for movers in [&[SUBJECT][..], &[OBSERVER], &[SUBJECT, OBSERVER]] {
        let (mut world, mut watch, timeouts) = local_cluster(1, movers.len() + 1);
        world.plant(Fault::MissUpdates(OBSERVER));
        world.plant(Fault::MissUpdates(SUBJECT));
        for &mover in movers {
            world.renumber(mover, "wlan0");
        }
        change_tags(&mut world);

        watch.run_for(&mut world, timeouts.spread + MARGIN);
        assert_stale_entry_is_reported(&watch);
    }
}

#[test]
fn the_usual_deadline_for_a_stale_entry_begins_when_contact_is_restored() {
    let (mut world, mut watch, timeouts) = local_cluster(1, 2);
    world.plant(Fault::MissUpdates(OBSERVER));
    world.set_online(SUBJECT, false);
    world.set_online(OBSERVER, false);
    change_tags(&mut world);
    watch.run_for(&mut world, secs(30));

    world.set_online(SUBJECT, true);
    world.set_online(OBSERVER, true);
    watch.run_for(&mut world, timeouts.spread);
    assert_eq!(watch.findings(), []);

    watch.run_for(&mut world, MARGIN);
    assert_stale_entry_is_reported(&watch);
}
