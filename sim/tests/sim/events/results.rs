//! What a node tells about its events, and how it asks members for their results.

use fyrd_core::serf::{Answer, Command, EventId, EventKey, EventStage, QueryUpdateKind};
use fyrd_core::wire::ext::Request;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

fn add(world: &mut World, name: &str) -> HostId {
    world.add_with(name, |config| config.records = true)
}

fn newest(world: &World, host: HostId) -> (EventKey, EventStage) {
    let event = world.node(host).kept_events().next().expect("an event");
    (event.key, event.stage)
}

/// Asks a member, and returns whether it has answered, and whether the query has ended within 2 s.
fn ask(world: &mut World, asker: HostId, member: &str) -> (bool, bool) {
    let ask = Command::Ask {
        member: member.into(),
        payload: Request::Results(b"").encode(),
    };
    let Answer::QueryStarted { id, .. } = world.ask(asker, ask) else {
        panic!("{member} is not alive");
    };
    let is_done = |world: &World| {
        let mut updates = world.host(asker).updates.iter();
        updates.any(|(_, update)| update.id == id && update.kind == QueryUpdateKind::Done)
    };
    let has_ended_early = world.run_until(secs(2), is_done);
    world.run_until(secs(10), is_done);
    (!world.host(asker).responses(id).is_empty(), has_ended_early)
}

#[test]
fn an_event_keeps_its_id_from_its_wait_for_the_join_through_restarts_and_push_pulls() {
    let mut world = World::new(WorldConfig::new(1));
    let [seed, sender, off] = ["seed", "sender", "off"].map(|name| add(&mut world, name));
    world.join_without_replay(off, seed);
    world.run_for(secs(5));
    world.crash(off);
    world.crash(sender);
    world.host_mut(sender).has_seeds = true;
    world.start(sender);

    world.command(sender, user_event("deploy", "v2"));
    world.run_for(secs(5));
    let (waiting, stage) = newest(&world, sender);
    assert_eq!(stage, EventStage::AwaitsJoin);
    assert_ne!(waiting.id, EventId::default());

    world.crash(sender);
    world.start(sender);
    world.join_without_replay(sender, seed);
    world.run_for(secs(20));
    world.crash(seed);
    world.start(seed);
    world.start(off);
    world.run_for(secs(60));

    for (host, expected) in [
        (sender, EventStage::Arrived),
        (seed, EventStage::Past),
        (off, EventStage::Arrived),
    ] {
        let (key, stage) = newest(&world, host);
        assert_eq!((key.id, stage), (waiting.id, expected));
        assert_ne!(key.stamp, waiting.stamp);
    }
}

#[test]
fn a_missing_event_is_before_the_join_only_on_a_host_that_joined_after_it() {
    let mut world = World::new(WorldConfig::new(1));
    let [sender, cut_off, late, alone] =
        ["sender", "cut-off", "late", "alone"].map(|name| add(&mut world, name));
    world.join_without_replay(cut_off, sender);
    world.run_for(secs(5));
    world.net.links.cut(sender, cut_off);
    world.net.links.cut(late, cut_off);
    world.command(sender, user_event("deploy", "v2"));
    world.run_for(secs(5));
    world.join_without_replay(late, sender);
    world.run_for(secs(1));

    let (key, _) = newest(&world, sender);
    let stages = [cut_off, late, alone].map(|host| world.node(host).stage_of_unkept_event(&key));
    assert_eq!(
        stages,
        [EventStage::Missing, EventStage::BeforeJoin, EventStage::Missing]
    );
}

#[test]
fn a_question_ends_early_for_a_member_that_only_acknowledges_but_not_because_of_loss() {
    let mut world = World::new(WorldConfig::new(1));
    let [asker, new, old] = ["asker", "new", "old"].map(|name| add(&mut world, name));
    world.join(new, asker);
    world.join(old, asker);
    world.run_for(secs(5));
    world.host_mut(new).responder = Some(b"ok".to_vec());
    assert_eq!(ask(&mut world, asker, "old"), (false, true));

    world.net.links.set_usual(Link::lan().losing(0.15));
    for _ in 0..300 {
        let (has_answered, has_ended_early) = ask(&mut world, asker, "new");
        assert!(has_answered || !has_ended_early);
    }
}
