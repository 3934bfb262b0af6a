//! Measures the traffic of `fyrd event -wait` at its agent, in a cluster of 3,000 with the profile `wan`.
//!
//! The members hold no answer back, so the first seconds have more requests than with real agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fyrd_core::result_poll::ResultPoll;
use fyrd_core::serf::{Answer, Command, QueryUpdateKind};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::ext::Request;
use fyrd_sim::link::Link;
use fyrd_sim::{World, WorldConfig};

const NODES: usize = 3000;
const HANDLER_SECONDS: [u64; 3] = [0, 10, 60];

/// The sizes of a real question, and of the answer of a host with one handler.
const QUESTION: [u8; 85] = [0; 85];
const ANSWER: [u8; 100] = [0; 100];

pub fn print() {
    println!("\n### Waiting for the results of {NODES} members, at the asking agent\n");
    println!("| handler, s | result after, s | requests for each member | sent, MB | received, MB |");
    println!("|---:|---:|---:|---:|---:|");
    for row in super::in_parallel(&HANDLER_SECONDS, |seconds| row(Duration::from_secs(*seconds))) {
        println!("{row}");
    }
}

fn row(handler_time: Duration) -> String {
    let profile = Profile::builtin("wan").expect("a profile that is compiled in");
    let mut config = WorldConfig::new(1);
    config.link = Link::steady(Duration::from_millis(50)).losing(0.01);
    config.compress = false;
    config.profile = profile.clone();
    let mut world = World::new(config);
    let mut members = world.preformed(NODES + 1);
    let asker = members.remove(0);

    let start = world.now();
    let mut poll = ResultPoll::new(start, &profile);
    for member in members {
        world.host_mut(member).responder = Some(ANSWER.to_vec());
        poll.add(start, world.host(member).name().into());
    }

    let mut requests = 0;
    // The member of each query, and whether its handler was still running.
    let mut unanswered: BTreeMap<u32, (Arc<str>, bool)> = BTreeMap::new();
    while !poll.is_idle() {
        while let Some(member) = poll.poll_request(world.now()) {
            let ask = Command::Ask {
                member: (*member).into(),
                payload: Request::Results(&QUESTION).encode(),
            };
            let Answer::QueryStarted { id, .. } = world.ask(asker, ask) else {
                panic!("{member} is not listed as alive");
            };
            unanswered.insert(id, (member, world.now().since(start) < handler_time));
            requests += 1;
        }

        world.run_for(Duration::from_millis(5));
        for (at, update) in std::mem::take(&mut world.host_mut(asker).updates) {
            let is_answer = matches!(update.kind, QueryUpdateKind::Response { .. });
            if !matches!(update.kind, QueryUpdateKind::Ack { .. })
                && let Some((member, was_running)) = unanswered.remove(&update.id)
            {
                poll.handle_reply(at, member, was_running || !is_answer);
            }
        }
    }

    let counters = world.host(asker).counters();
    format!(
        "| {} | {:.1} | {:.1} | {:.1} | {:.1} |",
        handler_time.as_secs(),
        world.now().since(start).as_secs_f64(),
        f64::from(requests) / NODES as f64,
        counters.bytes_sent as f64 / 1e6,
        counters.bytes_received as f64 / 1e6,
    )
}
