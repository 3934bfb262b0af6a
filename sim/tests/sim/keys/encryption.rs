//! A running cluster turns encryption on in three steps, and counts as unencrypted until the last one.

use std::assert_matches;
use std::time::Duration;

use fyrd_core::envelope::EncryptionStep::{self, Decrypts, Done, Encrypts};
use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
use fyrd_core::serf::{Answer, Command};
use fyrd_core::wire::{KeyRequest, Query, Relay, SerfMessage};
use fyrd_keys::Key;
use fyrd_sim::campaign::{self, HostPlan};
use fyrd_sim::{HostId, World, WorldConfig};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const MINUTE: Duration = Duration::from_secs(60);

/// `FYRD_SEEDS=0..500` runs other worlds.
#[test]
#[ignore = "slow"]
fn enabling_encryption_in_three_steps_causes_no_false_failure_and_loses_no_event() {
    let seeds = std::env::var("FYRD_SEEDS").ok().and_then(|text| {
        let (first, end) = text.split_once("..")?;
        Some(first.parse().ok()?..end.parse().ok()?)
    });

    let mut guests = 0;
    let mut sites = 0;
    let mut broken = Vec::new();
    for seed in seeds.unwrap_or(0..16) {
        let outcome = campaign::encrypt(seed, &[Decrypts, Encrypts, Done]);
        broken.extend(
            outcome
                .findings
                .first()
                .map(|finding| format!("seed {seed}: {finding}")),
        );
        guests += usize::from(
            outcome.plan.hosts[..outcome.plan.nodes]
                .iter()
                .any(HostPlan::is_guest),
        );
        sites += usize::from(outcome.plan.sites.len() > 1);
    }

    assert!(broken.is_empty(), "{broken:#?}");
    assert!(
        guests >= 2 && sites >= 2,
        "{guests} worlds with guests, {sites} with sites"
    );
}

#[test]
#[ignore = "slow"]
fn skipping_a_step_of_enabling_encryption_causes_false_failures() {
    for steps in [[Decrypts, Done], [Encrypts, Done]] {
        let findings = |seed| campaign::encrypt(seed, &steps).findings;
        let mut promises = (0..4).flat_map(findings).map(|finding| finding.promise);
        assert!(
            promises.any(|promise| promise.starts_with("no member fails")),
            "{steps:?}"
        );
    }
}

/// Three hosts with host keys. The first one is at this step, and the others one step further.
fn cluster(step: EncryptionStep) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(1);
    config.key = Some(KEY.parse().unwrap());
    let mut world = World::new(config);
    let hosts = world.cluster(3);
    for &host in &hosts {
        world.set_encryption_step(host, if step == Decrypts { Encrypts } else { Done });
    }
    world.set_encryption_step(hosts[0], step);
    for &host in &hosts {
        world.install_host_key(host);
    }
    (world, hosts)
}

fn list_keys(world: &mut World, host: HostId) -> Answer {
    let op = KeyOp::List;
    let key = KeyBytes::default();
    world.ask(host, Command::Keys { op, key })
}

#[test]
fn key_commands_and_host_key_exchange_work_only_once_encryption_is_enforced() {
    let (mut world, hosts) = cluster(Encrypts);
    assert_matches!(list_keys(&mut world, hosts[0]), Answer::Failed(_));
    let Answer::Keys(report) = list_keys(&mut world, hosts[1]) else {
        panic!("a host at the last step lists keys");
    };
    assert_eq!((report.responses, report.errors), (3, 1));

    world.run_for(MINUTE);
    let is_exchanged = |world: &World, a: usize, b: usize| world.knows_host_key(hosts[a], hosts[b]);
    assert!(is_exchanged(&world, 1, 2) && !is_exchanged(&world, 0, 1) && !is_exchanged(&world, 1, 0));

    world.set_encryption_step(hosts[0], Done);
    assert!(world.run_until(MINUTE, |world| is_exchanged(world, 0, 1)
        && is_exchanged(world, 1, 0)));
    assert_matches!(list_keys(&mut world, hosts[0]), Answer::Keys(report) if report.errors == 0);
}

#[test]
fn a_key_command_is_neither_applied_nor_forwarded_until_encryption_is_enforced() {
    for (step, keys) in [(Encrypts, 1), (Done, 2)] {
        for is_relayed in [false, true] {
            let (mut world, hosts) = cluster(step);
            let from = world.host(hosts[2]).addr();
            let target = world.host(hosts[1]).config.clone();
            let mut payload = Vec::new();
            let mut query = Vec::new();
            let mut plain = vec![8];
            SerfMessage::KeyRequest(KeyRequest { key: &[7; 32] }).encode(&mut payload);
            SerfMessage::Query(Query {
                ltime: 5,
                addr: &[10, 9, 9, 9],
                source_node: "stranger",
                name: "_serf_install-key",
                payload: &payload,
                timeout_ns: 5_000_000_000,
                ..Query::default()
            })
            .encode(&mut query);
            let relay = SerfMessage::Relay(Relay {
                dest_addr: target.addr.as_bytes(),
                dest_port: target.port,
                dest_name: &target.name,
                inner: &query,
            });
            if is_relayed {
                relay.encode(&mut plain);
            } else {
                plain.extend(&query);
            }

            world.forge(from, hosts[0], plain);
            world.run_for(Duration::from_secs(10));
            for &host in &hosts {
                let ring = world.host(host).keyring().unwrap();
                assert_eq!(ring.len(), keys, "{step:?}, relayed: {is_relayed}");
            }
        }
    }
}

#[test]
fn no_key_leaves_a_host_that_sends_plaintext() {
    let (mut world, hosts) = cluster(Decrypts);
    world.tap();
    let key: Key = KEY.parse().unwrap();
    for op in [KeyOp::Install, KeyOp::Use, KeyOp::Remove, KeyOp::List] {
        let key = KeyBytes(key.to_text().as_bytes().to_vec().into());
        assert_matches!(world.ask(hosts[0], Command::Keys { op, key }), Answer::Failed(_));
    }

    // This host takes the last step too early, but its request still arrives.
    world.set_encryption_step(hosts[1], Done);
    list_keys(&mut world, hosts[1]);
    let mut packets = world.tapped();
    packets.retain(|packet| packet.from == hosts[0]);

    let shows = |text: &str| {
        packets.iter().any(|packet| {
            packet
                .plain
                .windows(text.len())
                .any(|part| part == text.as_bytes())
        })
    };
    assert!(shows("encrypt_verify_incoming") && !shows(KEY));
}
