//! Known faults of Serf and memberlist, and the tests that show that Fyrd does not have them.
//!
//! The numbers are threads of hashicorp/serf, hashicorp/memberlist (mb) and hashicorp/consul. [`KNOWN_BUGS`] names
//! the tests. One test here checks that all of them exist; the others here fit into no other file.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use fyrd_core::serf::{Answer, Command, MAX_RECENT_INTENTS, MemberStatus};
use fyrd_core::wire::{Dead, JoinIntent, LeaveIntent, Message, SerfMessage};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

/// Each known bug with its regression tests, as `file: test`.
const KNOWN_BUGS: &[(&str, &[&str])] = &[
    // Security and correctness.
    (
        "mb#357: counts in a push/pull header allocate memory",
        &[
            "tests/agent/network/hostile.rs: oversized_length_headers_allocate_no_memory",
            "core/tests/wire/properties.rs: an_excessive_node_count_is_refused_at_the_header",
        ],
    ),
    (
        "mb#362: 198 KB of LZW become 256 MiB",
        &[
            "core/tests/wire/properties.rs: a_decompression_bomb_is_refused_with_bounded_memory",
            "tests/agent/network/hostile.rs: an_encrypted_agent_survives_decompression_bombs",
        ],
    ),
    (
        "mb#360: the length of a user message is believed",
        &["tests/agent/network/hostile.rs: oversized_length_headers_allocate_no_memory"],
    ),
    (
        "mb#368, #369, #336: malformed packets panic",
        &[
            "tests/fuzz_corpus.rs: every_input_of_the_corpus_keeps_the_promises",
            "core/tests/wire/properties.rs: vectors_with_any_one_bit_flipped_never_panic",
            "tests/agent/network/hostile.rs: an_unencrypted_agent_survives_mutated_packets",
        ],
    ),
    (
        "mb#358: an incarnation of u32::MAX evicts a node for good",
        &[
            "sim/tests/sim/membership/hostile.rs: no_forged_incarnation_evicts_or_silences_a_node",
            "sim/tests/sim/membership/hostile.rs: repeated_forged_deaths_do_not_exhaust_a_nodes_incarnations",
        ],
    ),
    (
        "a Lamport time near 2^64 makes all later events too old",
        &[
            "sim/tests/sim/membership/hostile.rs: a_huge_forged_lamport_time_does_not_block_later_messages",
            "core/src/serf/lamport.rs: a_lamport_time_far_above_the_limit_is_rejected",
        ],
    ),
    (
        "mb#311: after mass restarts, stale Dead messages of a high incarnation hide live nodes",
        &[
            "sim/tests/sim/known_serf_bugs.rs: stale_deaths_of_high_incarnations_hide_no_member_after_a_mass_restart",
        ],
    ),
    (
        "a stale Alive resurrects the dead",
        &["sim/tests/sim/known_serf_bugs.rs: a_stale_alive_does_not_resurrect_the_dead"],
    ),
    (
        "mb#370: a forged leave takes another node's address",
        &[
            "sim/tests/sim/known_serf_bugs.rs: a_forged_leave_and_alive_cannot_take_over_a_members_name",
            "core/src/swim/liveness/tests.rs: a_members_new_address_needs_no_verification_after_a_leave",
        ],
    ),
    (
        "mb#222, serf#605: partitions that outlast the dead-gossip window never heal",
        &[
            "sim/tests/sim/membership/member_list.rs: a_partition_of_equal_halves_heals_by_the_reconnect_rule",
            "tests/agent/network/faults.rs: a_two_minute_partition_heals_without_leaks",
            "sim/tests/sim/rejoin/snapshot.rs: two_sides_that_forgot_each_other_meet_again_through_their_seeds",
        ],
    ),
    (
        "mb#342, serf#784: data races in keyring and state",
        &["tests/agent/keys/rotation.rs: rotations_under_load_lose_no_event_and_no_member"],
    ),
    (
        "mb#350: in clusters of three the helper of a probe is missed now and then",
        &["core/src/swim/gossip/tests.rs: random_gossip_targets_are_distinct_and_evenly_distributed"],
    ),
    (
        "serf#684, #315, #72: IPv6",
        &[
            "tests/agent/network/addresses.rs: a_mixed_cluster_works_over_ipv6",
            "tests/agent/network/addresses.rs: every_form_of_a_join_address_works",
        ],
    ),
    (
        "consul#1465: the source port behind a NAT is not the advertised one",
        // In that test, no datagram's source is its sender's advertised address.
        &["tests/agent/network/faults.rs: the_cluster_converges_after_packet_loss_and_delay"],
    ),
    (
        "indirect pings are relayed to any address",
        &[
            "sim/tests/sim/membership/hostile.rs: pings_and_responses_are_relayed_to_members_alone_and_within_a_rate",
        ],
    ),
    (
        "serf#148: the RPC token comes late and in the open",
        &[
            "tests/agent/interfaces/rpc_against_serf.rs: the_rpc_token_is_enforced",
            "agent/src/rpc/server/tests/auth.rs: a_token_guards_every_command",
        ],
    ),
    // Operations and scale.
    (
        "consul#3705, #7960, #14200: storms of intents",
        &["sim/tests/sim/known_serf_bugs.rs: intent_queues_stay_bounded_under_a_flood_of_joins_and_leaves"],
    ),
    (
        "mb#299, mb#243: membership traffic starves user events",
        &["sim/tests/sim/events/delivery.rs: a_mass_join_does_not_starve_user_events"],
    ),
    (
        "serf#269, consul#916: one half-detached node makes others flap",
        &[
            "sim/tests/sim/membership/member_list.rs: a_node_with_heavy_packet_loss_gets_no_healthy_member_declared_failed",
            "sim/tests/sim/failures/isolation.rs: hosts_with_blocked_io_rarely_declare_healthy_ones_failed",
            "tests/agent/network/faults.rs: one_way_link_failures_cause_no_lasting_failure",
        ],
    ),
    (
        "serf#359, #604: members stuck in leaving; a failed broadcast aborts the leave",
        &[
            "sim/tests/sim/membership/member_list.rs: a_leave_completes_without_peers_or_when_all_peers_are_dead",
            "sim/tests/sim/membership/member_list.rs: a_pending_join_does_not_undo_a_leave",
        ],
    ),
    (
        "mb#157, consul#6897: the same name at a new address is blocked",
        &[
            "sim/tests/sim/membership/member_list.rs: a_member_that_left_can_rejoin_at_another_address",
            "sim/tests/sim/membership/address_changes.rs: a_host_that_crashes_and_comes_back_elsewhere_is_alive_within_seconds",
        ],
    ),
    (
        "consul#719, serf#579: offline during a rotation means locked out",
        &[
            "tests/agent/keys/rotation.rs: a_rotation_is_refused_until_a_down_member_is_back",
            "tests/agent/keys/rotation.rs: keys_are_not_used_or_removed_while_a_member_is_missing",
        ],
    ),
    (
        "consul#835: keys must not be persisted on some sites",
        &["tests/agent/keys/rotation.rs: rotations_under_load_lose_no_event_and_no_member"],
    ),
];

#[test]
fn every_known_bug_has_tests_that_ci_runs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for (weakness, tests) in KNOWN_BUGS {
        assert!(!tests.is_empty(), "{weakness}");
        for test in *tests {
            let (file, name) = test.split_once(": ").expect("file: test");
            let source =
                std::fs::read_to_string(root.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
            let at = source
                .find(&format!("fn {name}()"))
                .unwrap_or_else(|| panic!("{weakness}: no {name} in {file}"));
            let before: Vec<&str> = source[..at].lines().rev().take(4).collect();
            assert!(
                before
                    .iter()
                    .any(|line| line.contains("test]") || line.contains("::test(")),
                "{test} is no test"
            );
            let ignored = before.iter().find(|line| line.contains("#[ignore"));
            assert!(
                ignored.is_none_or(|line| !line.contains("manual") && !line.contains("nightly")),
                "CI does not run {test}"
            );
        }
    }
}

const SEEDS: [u64; 3] = [61, 62, 63];

fn attacker_addr() -> SocketAddr {
    "10.66.6.6:666".parse().expect("address")
}

fn encode(message: &Message<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

fn encode_serf(message: &SerfMessage<'_>) -> Vec<u8> {
    let mut out = vec![8];
    message.encode(&mut out);
    out
}

fn cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig::new(seed));
    let hosts = world.cluster(count);
    (world, hosts)
}

#[test]
fn stale_deaths_of_high_incarnations_hide_no_member_after_a_mass_restart() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 12);
        let (stay, restart) = hosts.split_at(4);
        // Forge dead messages with the high incarnation that years of updates would produce.
        let death = |world: &World, host: HostId| {
            encode(&Message::Dead(Dead {
                incarnation: 5000,
                node: world.host(host).name(),
                from: "n0",
            }))
        };
        for &host in restart {
            world.forge(attacker_addr(), stay[0], death(&world, host));
        }
        world.run_for(secs(20));
        assert!(world.all_alive(&hosts), "seed {seed}: they refute while they run");
        for &host in restart {
            assert!(
                world.node(host).incarnation() > 5000,
                "seed {seed}: they had to refute"
            );
            world.crash(host);
        }
        let gone = |world: &World| {
            restart
                .iter()
                .all(|&host| world.all_see(stay, host, MemberStatus::Failed))
        };
        assert!(world.run_until(secs(90), gone), "seed {seed}: nobody noticed");

        // All restart at once without state, while the stale dead messages still circulate.
        for &host in restart {
            world.start(host);
            world.join_without_replay(host, stay[1]);
        }
        for round in 0..20 {
            for (index, &host) in restart.iter().enumerate() {
                world.forge(
                    attacker_addr(),
                    hosts[(index + round) % hosts.len()],
                    death(&world, host),
                );
            }
            world.run_for(Duration::from_millis(500));
        }

        let back = world.run_until(secs(60), |world| world.all_alive(&hosts));
        assert!(back, "seed {seed}: somebody is hidden");
        for &host in restart {
            assert!(
                world.node(host).incarnation() > 5000,
                "seed {seed}: {host:?} did not refute"
            );
        }

        // Their updates are accepted: a tag change reaches every member.
        let tags = [("after".to_owned(), "restart".to_owned())];
        for &host in restart {
            assert_eq!(
                world.ask(host, Command::SetTags(tags.clone().into())),
                Answer::Done
            );
        }
        let heard = world.run_until(secs(30), |world| {
            hosts.iter().all(|&host| {
                let members = world.node(host).members();
                members
                    .iter()
                    .filter(|member| member.tags.contains_key("after"))
                    .count()
                    == restart.len()
            })
        });
        assert!(heard, "seed {seed}: somebody is not heard");
    }
}

#[test]
fn a_stale_alive_does_not_resurrect_the_dead() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 5);
        // An attacker records the member's alive messages.
        world.tap();
        for i in 0..3 {
            let tags = [("life".to_owned(), i.to_string())].into();
            assert_eq!(world.ask(hosts[4], Command::SetTags(tags)), Answer::Done);
        }
        world.run_for(secs(5));
        let name = world.host(hosts[4]).name().to_owned();
        let kept: Vec<Vec<u8>> = world
            .tapped()
            .into_iter()
            .filter(|packet| packet.is_datagram && packet.from == hosts[4])
            .map(|packet| packet.plain)
            .filter(|plain| plain.windows(name.len()).any(|window| window == name.as_bytes()))
            .collect();
        assert!(kept.len() > 10, "seed {seed}: {} packets", kept.len());

        let rest = &hosts[..4];
        world.crash(hosts[4]);
        let dead = |world: &World| world.all_see(rest, hosts[4], MemberStatus::Failed);
        assert!(world.run_until(secs(60), dead));

        for (index, packet) in kept.iter().enumerate() {
            world.forge(attacker_addr(), rest[index % rest.len()], packet.clone());
            world.run_for(Duration::from_millis(100));
            assert!(dead(&world), "seed {seed}: packet {index} brought it back");
        }
    }
}

#[test]
fn a_forged_leave_and_alive_cannot_take_over_a_members_name() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 5);
        let owner = world.host(hosts[2]).addr();
        let name = world.host(hosts[2]).name().to_owned();
        let leave = encode(&Message::Dead(Dead {
            incarnation: 1,
            node: &name,
            from: &name,
        }));
        let claim = encode(&Message::Alive(fyrd_core::wire::Alive {
            incarnation: 2,
            node: &name,
            addr: &[10, 66, 6, 6],
            port: 666,
            meta: &[0xff, 0x80],
            vsn: &[1, 5, 2, 2, 5, 5],
            reached: false,
        }));

        for round in 0..10 {
            // Skip the owner, so that it cannot refute the leave before the claim arrives.
            for &host in hosts.iter().filter(|&&host| host != hosts[2]) {
                world.forge(attacker_addr(), host, leave.clone());
                world.forge(attacker_addr(), host, claim.clone());
            }
            world.run_for(secs(1 + round % 3));
        }
        assert!(
            world.run_until(secs(60), |world| world.all_alive(&hosts)),
            "seed {seed}: it was taken away"
        );

        for &host in &hosts {
            let members = world.node(host).members();
            let member = members
                .iter()
                .find(|member| *member.name == *name)
                .expect("a member");
            let addr = member.addr.socket(member.port);
            assert_eq!(addr, owner, "seed {seed}: {host:?} holds another address");
        }
    }
}

#[test]
fn intent_queues_stay_bounded_under_a_flood_of_joins_and_leaves() {
    let (mut world, hosts) = cluster(71, 10);
    let invented: Vec<String> = (0..20).map(|index| format!("unknown-{index}")).collect();
    let names: Vec<String> = hosts[1..]
        .iter()
        .map(|&host| world.host(host).name().to_owned())
        .collect();
    let sent_before: u64 = hosts
        .iter()
        .map(|&host| world.host(host).counters().bytes_sent)
        .sum();
    let mut ltime = 100;
    let mut deepest = 0;
    let mut taken = 0;

    // Joins and leaves of the same nodes over and over, as when many agents restart again and again.
    for _ in 0..200 {
        for name in names.iter().chain(&invented) {
            ltime += 1;
            let join = SerfMessage::Join(JoinIntent { ltime, node: name });
            ltime += 1;
            let leave = SerfMessage::Leave(LeaveIntent {
                ltime,
                node: name,
                prune: false,
                forced: false,
            });
            world.forge(attacker_addr(), hosts[0], encode_serf(&leave));
            world.forge(attacker_addr(), hosts[0], encode_serf(&join));
            taken += 2;
        }
        world.run_for(Duration::from_millis(20));
        let depth = hosts
            .iter()
            .map(|&host| world.node(host).stats().intent_queue)
            .max();
        deepest = deepest.max(depth.unwrap_or_default());
    }

    let known = names.len() + invented.len() + 1;
    assert!(
        deepest <= known,
        "{deepest} intents of {taken} wait, about {known} nodes"
    );
    assert!(deepest > 5 && known < MAX_RECENT_INTENTS, "there was no storm");

    world.run_for(secs(30));
    assert!(world.all_alive(&hosts), "somebody is thought to leave");
    let sent: u64 = hosts
        .iter()
        .map(|&host| world.host(host).counters().bytes_sent)
        .sum::<u64>()
        - sent_before;
    println!(
        "{taken} intents, at most {deepest} waiting, {} KB sent",
        sent >> 10
    );

    for &host in &hosts {
        assert_eq!(
            world.node(host).stats().intent_queue,
            0,
            "{host:?} still has to say something"
        );
    }
}
