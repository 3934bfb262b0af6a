//! Queries reach every member despite packet loss and failed links, and keep the members' query clocks in sync.

use std::collections::BTreeSet;
use std::time::Duration;

use fyrd_core::node::SiteSettings;
use fyrd_core::rotation::Plan;
use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
use fyrd_core::serf::{
    Answer, CACHED_ANSWER_BYTES_MAX, Command, NoAnswer, PING_QUERY, QueryKey, QueryParams, QueryUpdateKind,
};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::{FLAG_ACK, FLAG_NO_BROADCAST, Query, QueryResponse, SerfMessage};
use fyrd_keys::{Cipher, Key};
use fyrd_sim::link::Map;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn as_serf() -> Profile {
    Profile::parse("serf", "base = 'lan'\nas_serf = true").expect("a valid profile")
}

/// A cluster whose members answer every query. The last `serfs` of them behave as Serf.
fn cluster(config: WorldConfig, count: usize, serfs: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(config);
    let mut hosts = world.preformed(count - serfs);
    for number in 0..serfs {
        let host = world.add_with(&format!("serf{number}"), |config| config.profile = as_serf());
        world.join_without_replay(host, hosts[0]);
        hosts.push(host);
    }
    assert!(serfs == 0 || world.run_until(secs(60), |world| world.all_alive(&hosts)));
    for &host in &hosts {
        world.host_mut(host).responder = Some(b"answer".to_vec());
    }
    world.run_for(secs(5));
    (world, hosts)
}

fn with_sites(seed: u64) -> WorldConfig {
    let profile = |name| Profile::builtin(name).expect("a profile that is compiled in");
    let mut config = WorldConfig::new(seed);
    config.profile = profile("wan");
    config.site = Some(SiteSettings::new("dc", profile("lan").pace()));
    config
}

fn start_query(world: &mut World, host: HostId, command: Command) -> QueryKey {
    match world.ask(host, command) {
        Answer::QueryStarted { ltime, id } => (ltime, id),
        other => panic!("{other:?}"),
    }
}

fn query() -> QueryParams {
    QueryParams {
        name: "load".to_owned(),
        request_ack: true,
        ..QueryParams::default()
    }
}

/// Runs the world until a query is over. Returns the numbers of its acknowledgements and answers.
fn await_results(world: &mut World, host: HostId, (_, id): QueryKey) -> (usize, usize) {
    let is_done = |world: &World| {
        let mut updates = world.host(host).updates.iter().rev();
        updates.any(|(_, update)| update.id == id && update.kind == QueryUpdateKind::Done)
    };
    assert!(world.run_until(secs(120), is_done));
    (
        world.host(host).acks(id).len(),
        world.host(host).responses(id).len(),
    )
}

fn ask_all(world: &mut World, host: HostId) -> (usize, usize) {
    let key = start_query(world, host, Command::Query(query()));
    await_results(world, host, key)
}

fn ask_one(world: &mut World, host: HostId, member: HostId) -> QueryKey {
    let member = world.host(member).name().into();
    let payload = b"report".to_vec();
    start_query(world, host, Command::Ask { member, payload })
}

fn query_clocks(world: &World, hosts: &[HostId]) -> BTreeSet<u64> {
    hosts
        .iter()
        .map(|&host| world.node(host).stats().query_time)
        .collect()
}

/// The number of tapped retries.
fn retries(world: &mut World) -> usize {
    let packets = world.tapped().into_iter();
    packets
        .filter(|packet| packet.plain.windows(6).any(|part| part == b"\xa5Retry"))
        .count()
}

#[test]
fn queries_to_a_single_member_advance_no_clock() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 8, 2);
    ask_all(&mut world, hosts[0]);
    let before = query_clocks(&world, &hosts);

    for number in 0..700 {
        let key = ask_one(&mut world, hosts[0], hosts[1 + number % 7]);
        assert_eq!(await_results(&mut world, hosts[0], key), (1, 1));
    }
    assert_eq!(query_clocks(&world, &hosts), before);
}

#[test]
fn direct_queries_reach_a_member_beyond_its_limit_of_query_ids_per_lamport_time() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 3, 1);
    for _ in 0..4200 {
        ask_one(&mut world, hosts[0], hosts[2]);
        world.run_for(Duration::from_millis(5));
    }
    world.run_for(secs(4));

    assert_eq!(world.host(hosts[2]).queries().len(), 4200);
    assert!(query_clocks(&world, &hosts).last() <= Some(&3));
}

#[test]
fn query_clocks_resynchronise_after_direct_queries_from_an_older_release() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 12, 6);
    let from = world.host(hosts[11]).addr();

    for ltime in 1..=2000 {
        let mut plain = vec![8];
        SerfMessage::Query(Query {
            ltime,
            id: 7,
            addr: &[10, 0, 0, 12],
            port: from.port(),
            source_node: "serf5",
            flags: FLAG_ACK | FLAG_NO_BROADCAST,
            name: PING_QUERY,
            ..Query::default()
        })
        .encode(&mut plain);
        // The queries alternate between a Fyrd member, which resynchronises the clocks, and a Serf member, which does
        // not.
        world.forge(from, hosts[ltime as usize % 2 * 10], plain);
        world.run_for(Duration::from_millis(1));
    }
    world.run_for(secs(2));

    let clocks = query_clocks(&world, &hosts);
    assert!(clocks.first() > Some(&(2000 - 256)), "{clocks:?}");
    assert_eq!(ask_all(&mut world, hosts[3]), (12, 12));
    assert_eq!(ask_all(&mut world, hosts[7]), (12, 12));
}

#[test]
#[ignore = "slow"]
fn every_member_answers_once_at_ten_percent_loss() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 18, 0);
    world.net.links.change_all(|link| link.loss = 0.1);

    for number in 0..100 {
        assert_eq!(
            ask_all(&mut world, hosts[number % 18]),
            (18, 18),
            "query {number}"
        );
    }
    assert!(hosts.iter().all(|&host| world.host(host).queries().len() == 100));
}

fn encrypted_wan() -> WorldConfig {
    WorldConfig {
        key: KEY.parse().ok(),
        profile: Profile::builtin("wan").unwrap(),
        ..WorldConfig::new(1)
    }
}

fn list_keys() -> Command {
    Command::Keys {
        op: KeyOp::List,
        key: KeyBytes::default(),
    }
}

#[test]
fn only_key_requests_to_fyrd_members_of_small_clusters_are_retried_early() {
    // Each row: cluster size, Serf members, the request, and the milliseconds until a retry recovers the lost answer.
    for (count, serfs, command, millis) in [
        (32, 0, list_keys(), 500),
        (33, 0, list_keys(), 2000),
        (32, 1, list_keys(), 2000),
        (32, 0, Command::Query(query()), 2000),
    ] {
        let (mut world, hosts) = cluster(encrypted_wan(), count, serfs);
        let began = world.now();
        world.net.links.cut_one_way(hosts[count - 1], hosts[0]);
        let id = world.command(hosts[0], command);
        world.run_for(Duration::from_millis(400));
        world.net.links.heal();
        assert!(
            world.run_until(secs(5), |world| match world.host(hosts[0]).answers.get(&id) {
                Some((_, Answer::QueryStarted { id, .. })) =>
                    world.host(hosts[0]).responses(*id).len() == count,
                answer => answer.is_some(),
            })
        );
        let took = world.now().since(began).as_millis();
        assert!(
            (millis..millis + 200).contains(&took),
            "{count} {serfs}: {took} ms"
        );
    }
}

#[test]
fn a_key_query_sent_to_a_serf_member_advances_every_members_query_clock() {
    let (mut world, hosts) = cluster(encrypted_wan(), 4, 1);
    let query_clocks =
        |world: &World| Vec::from_iter(hosts.iter().map(|&host| world.node(host).marks().query));

    world.net.links.partition(&hosts[..3], &hosts[3..]);
    let id = world.command(hosts[0], list_keys());
    world.run_for(secs(2));
    world.net.links.heal();
    assert!(world.run_until(secs(5), |world| world.host(hosts[0]).answers.contains_key(&id)));
    world.run_for(Duration::from_millis(100));
    assert_eq!(query_clocks(&world), [3; 4], "after a retry");

    let plan = Plan::ordinary();
    let key = Key::from_bytes(Cipher::Aes256Gcm, &[7; 32]).unwrap();
    world.rotate(hosts[0], plan, key, |_| {});
    world.run_for(Duration::from_millis(100));
    assert_eq!(query_clocks(&world), [4; 4], "in a rotation");
}

#[test]
fn key_queries_to_serf_members_are_retried_but_user_queries_are_never_handled_twice() {
    let mut config = WorldConfig::new(2);
    config.key = Some(KEY.parse().expect("a key"));
    let (mut world, hosts) = cluster(config, 12, 6);
    world.net.links.change_all(|link| link.loss = 0.1);

    for _ in 0..30 {
        let op = KeyOp::List;
        let key = KeyBytes::default();
        let Answer::Keys(report) = world.ask(hosts[0], Command::Keys { op, key }) else {
            panic!("no report");
        };
        assert_eq!((report.responses, report.keys.values().sum()), (12, 12));
        ask_all(&mut world, hosts[0]);
    }
    assert!(hosts.iter().all(|&host| world.host(host).queries().len() == 30));
}

#[test]
#[ignore = "slow"]
fn answers_of_any_size_bypass_a_link_that_has_just_failed() {
    for (seed, size) in (1..).zip([10, 970, 1100, 200_000]) {
        let (mut world, hosts) = cluster(with_sites(seed), 18, 0);
        world.net.links.set_map(Map::three_regions());
        let site = |site| {
            hosts
                .iter()
                .copied()
                .filter(|host| host.0 % 3 == site)
                .collect::<Vec<_>>()
        };
        world.net.links.partition(&site(0), &site(2));
        for &host in &hosts {
            world.host_mut(host).responder = Some(vec![b'x'; size]);
        }
        for &host in &hosts[..6] {
            assert_eq!(ask_all(&mut world, host), (18, 18), "{size} bytes");
        }
    }
}

/// Tests query delivery at the largest promised scale, with ten queries a second from different hosts.
#[test]
#[ignore = "nightly"]
fn all_queries_complete_among_3000_hosts_in_30_sites_at_two_percent_loss() {
    let mut config = with_sites(1);
    config.compress = false;
    let mut world = World::new(config);
    world.set_sites(30);
    world.net.links.change_all(|link| link.loss = 0.02);
    let hosts = world.preformed(3000);
    for &host in &hosts {
        world.host_mut(host).responder = Some(b"answer".to_vec());
    }
    world.run_for(secs(4));

    let ask = |number: usize| {
        let host = hosts[number * 997 % hosts.len()];
        let began = world.now();
        let key = start_query(&mut world, host, Command::Query(query()));
        world.run_for(Duration::from_millis(100));
        (host, key, began)
    };
    let queries: Vec<_> = (0..100).map(ask).collect();

    let mut slowest = Duration::ZERO;
    for (host, key, began) in queries {
        assert_eq!(await_results(&mut world, host, key), (3000, 3000));
        let mut updates = world.host(host).updates.iter();
        let last = updates.rfind(|(_, update)| update.id == key.1 && update.kind != QueryUpdateKind::Done);
        slowest = slowest.max(last.expect("an answer").0.since(began));
    }
    assert!(hosts.iter().all(|&host| world.host(host).queries().len() == 100));
    println!("100 of 100 queries are complete, the slowest after {slowest:?}");
}

#[test]
fn the_lost_answer_of_a_slow_handler_is_fetched() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 2, 0);
    world.host_mut(hosts[1]).responder = None;
    let timeout = Some(secs(20));
    let (ltime, id) = start_query(
        &mut world,
        hosts[0],
        Command::Query(QueryParams { timeout, ..query() }),
    );
    world.run_for(secs(12));

    world.net.links.cut(hosts[0], hosts[1]);
    let payload = b"late".to_vec();
    assert_eq!(
        world.ask(hosts[1], Command::Respond { ltime, id, payload }),
        Answer::Done
    );
    world.net.links.heal();

    assert_eq!(await_results(&mut world, hosts[0], (ltime, id)), (2, 2));
    assert_eq!(world.host(hosts[1]).queries().len(), 1);
}

#[test]
fn only_members_that_match_and_may_still_answer_are_asked_again() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 6, 2);
    world.tap();
    let filtered = QueryParams {
        filter_tags: [("role".to_owned(), "web".to_owned())].into(),
        ..query()
    };
    let key = start_query(&mut world, hosts[0], Command::Query(filtered));
    assert_eq!(
        (await_results(&mut world, hosts[0], key), retries(&mut world)),
        ((0, 0), 0)
    );

    for &host in &hosts {
        world.host_mut(host).responder = None;
    }
    let request_ack = false;
    let key = start_query(
        &mut world,
        hosts[0],
        Command::Query(QueryParams {
            request_ack,
            ..query()
        }),
    );
    world.run_for(Duration::from_millis(300));
    for &host in &hosts {
        world.decline_query(host, key, NoAnswer::NoHandler, true);
    }
    assert_eq!(
        (await_results(&mut world, hosts[0], key), retries(&mut world)),
        ((0, 0), 0)
    );

    ask_all(&mut world, hosts[0]);
    assert!((3..=30).contains(&retries(&mut world)));
}

#[test]
fn each_reason_for_not_answering_arrives_once_despite_loss() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 5, 1);
    let [asker, failed, streamed, slow, serf] = hosts[..] else {
        unreachable!()
    };
    for &host in &hosts[1..] {
        world.host_mut(host).responder = None;
    }
    let timeout = Some(secs(20));
    let key = start_query(
        &mut world,
        asker,
        Command::Query(QueryParams { timeout, ..query() }),
    );
    assert!(world.run_until(secs(5), |world| world.host(asker).acks(key.1).len() == 5));

    for &host in &hosts[1..] {
        world.net.links.cut_one_way(host, asker);
    }
    world.decline_query(failed, key, NoAnswer::ExitStatus(3), true);
    world.decline_query(streamed, key, NoAnswer::NoHandler, false);
    world.decline_query(serf, key, NoAnswer::NoOutput, true);
    world.run_for(Duration::from_millis(300));
    world.net.links.heal();
    world.run_for(secs(10));

    let reasons = |host| {
        let statuses = world.host(asker).statuses.iter();
        let own = statuses.filter(|status| status.from == world.host(host).name());
        let mut reasons: Vec<_> = own.map(|status| (status.reason, status.is_final)).collect();
        reasons.retain(|(reason, _)| host == slow || *reason != NoAnswer::Running);
        reasons
    };
    assert_eq!(reasons(failed), [(NoAnswer::ExitStatus(3), true)]);
    assert_eq!(reasons(streamed), [(NoAnswer::NoHandler, false)]);
    assert_eq!(reasons(slow), [(NoAnswer::Running, false)]);
    assert_eq!((reasons(serf), reasons(asker)), (vec![], vec![]));

    // The query is still open after a reason that is not final, so a lost answer is fetched.
    world.net.links.cut_one_way(streamed, asker);
    let (ltime, id) = key;
    let payload = b"late".to_vec();
    world.ask(streamed, Command::Respond { ltime, id, payload });
    assert_eq!(await_results(&mut world, asker, key), (5, 2));
}

#[test]
fn a_member_that_has_restarted_does_not_run_the_handler_again() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 2, 0);
    world.net.links.cut_one_way(hosts[1], hosts[0]);
    let timeout = Some(secs(20));
    let key = start_query(
        &mut world,
        hosts[0],
        Command::Query(QueryParams { timeout, ..query() }),
    );
    world.run_for(Duration::from_millis(1500));

    world.crash(hosts[1]);
    world.net.links.heal();
    world.start(hosts[1]);
    world.join_without_replay(hosts[1], hosts[0]);
    world.tap();

    assert_eq!(await_results(&mut world, hosts[0], key), (1, 1));
    assert_eq!(
        (world.host(hosts[1]).queries().len(), retries(&mut world)),
        (1, 1)
    );
}

#[test]
fn an_answer_from_a_new_member_does_not_end_a_query_early() {
    let mut config = WorldConfig::new(1);
    config.key = Some(KEY.parse().expect("a key"));
    let (mut world, hosts) = cluster(config, 3, 0);
    let newcomer = world.add("newcomer");
    world.host_mut(newcomer).responder = Some(b"answer".to_vec());

    world.freeze(hosts[2]);
    let key = start_query(&mut world, hosts[0], Command::Query(query()));
    let op = KeyOp::List;
    let key_bytes = KeyBytes::default();
    let listing = world.command(hosts[0], Command::Keys { op, key: key_bytes });
    world.join_without_replay(newcomer, hosts[0]);
    world.run_for(Duration::from_millis(400));
    world.thaw(hosts[2]);

    assert_eq!(await_results(&mut world, hosts[0], key), (4, 4));
    let (_, Answer::Keys(report)) = &world.host(hosts[0]).answers[&listing] else {
        panic!("no report");
    };
    assert_eq!((report.responses, report.nodes), (4, 4));
}

#[test]
fn answers_from_unknown_hosts_do_not_end_a_query_early() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 3, 0);
    world.freeze(hosts[2]);
    let key = start_query(&mut world, hosts[0], Command::Query(query()));

    for number in 0..50 {
        let mut plain = vec![8];
        let response = QueryResponse {
            ltime: key.0,
            id: key.1,
            from: &format!("stranger{number}"),
            flags: 0,
            payload: b"answer",
        };
        SerfMessage::QueryResponse(response).encode(&mut plain);
        world.forge(world.host(hosts[1]).addr(), hosts[0], plain);
    }
    world.run_for(Duration::from_millis(400));
    world.thaw(hosts[2]);

    let (acks, answers) = await_results(&mut world, hosts[0], key);
    assert!(acks == answers && answers <= 3 * hosts.len(), "{acks}, {answers}");
    let answered = format!("{:?}", world.host(hosts[0]).responses(key.1));
    for &host in &hosts {
        assert!(
            answered.contains(&format!("{:?}", world.host(host).name())),
            "{answered}"
        );
    }
}

#[test]
fn cached_answers_are_bounded() {
    let (mut world, hosts) = cluster(WorldConfig::new(1), 1, 0);
    world.host_mut(hosts[0]).responder = Some(vec![b'x'; 1_000_000]);
    let cached = |world: &World| {
        let mut lengths = world.node(hosts[0]).lengths().into_iter();
        lengths
            .find(|(name, _)| *name == "bytes of cached answers")
            .map(|(_, bytes)| bytes)
    };

    for _ in 0..12 {
        start_query(&mut world, hosts[0], Command::Query(query()));
    }
    assert_eq!(
        cached(&world),
        Some(CACHED_ANSWER_BYTES_MAX / 1_000_000 * 1_000_000)
    );

    world.run_for(secs(4));
    assert_eq!(cached(&world), Some(0));
}

#[test]
fn a_host_that_cannot_reach_its_own_address_gets_its_own_responses() {
    for size in [10, 5000] {
        let (mut world, hosts) = cluster(WorldConfig::new(1), 1, 0);
        world.net.links.cut(hosts[0], hosts[0]);
        world.host_mut(hosts[0]).responder = Some(vec![b'x'; size]);
        assert_eq!(ask_all(&mut world, hosts[0]), (1, 1));
        let key = ask_one(&mut world, hosts[0], hosts[0]);
        assert_eq!(await_results(&mut world, hosts[0], key), (1, 1));
    }
}
