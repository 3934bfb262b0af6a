//! A cluster whose members are replaced and restarted all the time.

use std::time::Duration;

use fyrd_core::node::SiteSettings;
use fyrd_core::swim::profile::Profile;
use fyrd_sim::trial::{Churn, ChurnReport, Network, Report, Trial};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::user_event;

fn trial(nodes: usize, has_sites: bool) -> Trial {
    let profile = Profile::builtin("lan").unwrap();
    Trial {
        nodes,
        network: if has_sites { Network::Regions } else { Network::Lan },
        label: String::new(),
        loss: 0.0,
        site: has_sites.then(|| SiteSettings::new("dc", profile.pace())),
        profile: Profile::builtin(if has_sites { "wan" } else { "lan" }).unwrap(),
        hidden: 0,
        gateways: 0,
        kill: 0,
        is_silent: false,
        events: 0,
        seed: 1,
    }
}

fn run(trial: &Trial, churn: Churn) -> (Report, ChurnReport) {
    let (report, _, churn) = trial.run_with_churn(churn, None, &mut |_| {});
    (report, churn)
}

#[test]
#[ignore = "slow"]
fn churn_causes_no_false_failure_loses_no_event_and_hardly_delays_any() {
    for has_sites in [false, true] {
        let load = Churn::new(1000.0, 2.0, Duration::from_secs(36));
        let (report, churn) = run(&trial(60, has_sites), load);
        assert_eq!((churn.replaced, churn.restarts, churn.events), (10, 72, 66));
        assert_eq!(
            (report.false_positives.events, churn.not_joined),
            (0, 0),
            "{churn:?}"
        );
        assert_eq!(
            (churn.lost_at_running, churn.lost_at_restarted),
            (0, 0),
            "{churn:?}"
        );
        assert!(churn.churning.delay_s.count > 36 * 40, "{churn:?}");
        // Among so few events, a single one decides the 99th percentile.
        // Each host restarts every 30 s, so an event between sites often meets a forwarder that has just gone. That
        // raises the 90th percentile 1.4 to 2.0 times, depending on the seed.
        let factor = if has_sites { 3.0 } else { 2.0 };
        assert!(
            churn.churning.delay_s.p90 <= factor * churn.quiet.delay_s.p90,
            "{churn:?}"
        );
        assert!(churn.longest_queues.values().all(|&len| len <= 70), "{churn:?}");
    }
}

#[test]
fn an_event_does_not_wait_while_its_sender_learns_of_new_members() {
    let mut world = World::new(WorldConfig::new(1));
    let hosts = world.preformed(20);
    let sender = world.add("sender");
    world.join_without_replay(sender, hosts[0]);
    assert!(
        world.run_until(Duration::from_secs(1), |world| world.node(sender).members().len()
            == 21)
    );
    let event = user_event("deploy", "");
    world.command(sender, event);
    world.run_for(Duration::from_millis(10));
    let has_event = |host: &&HostId| world.node(**host).stats().event_time > 1;
    assert_eq!(hosts.iter().filter(has_event).count(), 20);
}
