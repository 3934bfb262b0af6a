//! Measures how fast news and failures reach all members of a large cluster, with the unchanged profile
//! `lan`.

use std::collections::BTreeSet;
use std::time::Duration;

use fyrd_core::serf::{Command, Event, MemberEventKind, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_sim::link::Link;
use fyrd_sim::quantiles::{Quantiles, Samples};
use fyrd_sim::{HostId, World, WorldConfig};

const SIZES: [usize; 3] = [1000, 10_000, 30_000];
const LOSSES: [f64; 2] = [0.0, 0.05];
/// The number of events, of changes of tags, and of crashes in each cluster. They happen one after the other.
const TIMES: usize = 5;
/// A node that has not heard of something within this time is counted as missing.
const LIMIT: Duration = Duration::from_secs(60);

pub fn print() {
    println!(
        "\n### Large clusters: milliseconds until news is known, and seconds until a crash is, profile lan\n"
    );
    println!(
        "| nodes | loss | event: half, ms | 99.9 % | all | tags: half, ms | 99.9 % | all | crash: first, s | all | missed |"
    );
    println!("|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|");
    let named: Vec<usize> = std::env::args().filter_map(|size| size.parse().ok()).collect();
    let sizes = if named.is_empty() { SIZES.to_vec() } else { named };
    for nodes in sizes {
        for loss in LOSSES {
            println!("{}", row(nodes, loss));
        }
    }
}

/// The delays until nodes have heard of one kind of news.
#[derive(Default)]
struct Heard {
    /// The delays of all nodes.
    all: Samples,
    /// For each piece of news, the delay of the first node.
    first: Samples,
    missed: usize,
}

impl Heard {
    /// Runs the cluster until each of these hosts has reported an event for which `is_it` returns true. Notes
    /// the delays.
    fn watch(&mut self, world: &mut World, hosts: &[HostId], is_it: impl Fn(&Event) -> bool) {
        let (start, mut waiting) = (world.now(), hosts.iter().copied().collect::<BTreeSet<_>>());
        let mut first: Option<Time> = None;
        while !waiting.is_empty() && world.now().since(start) < LIMIT {
            world.run_for(Duration::from_millis(50));
            for host in hosts {
                let events = world.take_events(*host);
                let told = events.into_iter().find(|(_, event)| is_it(event));
                if let Some((at, _)) = told.filter(|_| waiting.remove(host)) {
                    self.all.add(at.since(start));
                    first = Some(first.map_or(at, |first| first.min(at)));
                }
            }
        }
        self.missed += waiting.len();
        first
            .into_iter()
            .for_each(|first| self.first.add(first.since(start)));
    }
}

fn row(nodes: usize, loss: f64) -> String {
    let mut config = WorldConfig::new(nodes as u64 + (loss * 100.0) as u64);
    config.link = Link::lan().losing(loss);
    config.compress = false;
    config.profile = Profile::builtin("lan").expect("a profile that is compiled in");
    let mut world = World::new(config);
    let mut hosts = world.preformed(nodes);
    world.run_for(Duration::from_secs(5));
    let (mut events, mut tags, mut crashes) = (Heard::default(), Heard::default(), Heard::default());
    for time in 0..TIMES {
        let source = hosts.remove(time * 7919 % hosts.len());
        let name = world.host(source).name().to_owned();
        let happens = |kind: MemberEventKind, event: &Event| match event {
            Event::Member { kind: told, members } => {
                *told == kind && members.iter().any(|member| *member.name == *name)
            }
            _ => false,
        };
        world.command(
            source,
            Command::UserEvent {
                name: format!("deploy-{time}"),
                payload: Vec::new(),
                coalesce: false,
            },
        );
        events.watch(&mut world, &hosts, |event| matches!(event, Event::User { .. }));
        world.run_for(Duration::from_secs(2));
        world.command(
            source,
            Command::SetTags(Tags::from([("version".to_owned(), time.to_string())])),
        );
        tags.watch(&mut world, &hosts, |event| {
            happens(MemberEventKind::Update, event)
        });
        world.run_for(Duration::from_secs(2));
        world.crash(source);
        crashes.watch(&mut world, &hosts, |event| {
            happens(MemberEventKind::Failed, event)
        });
        world.run_for(Duration::from_secs(2));
    }
    let missed = events.missed + tags.missed + crashes.missed;
    let news = |heard: Heard| {
        let Quantiles { p50, p999, max, .. } = heard.all.quantiles();
        format!("{:.1} | {:.1} | {:.1}", p50 * 1e3, p999 * 1e3, max * 1e3)
    };
    let first = crashes.first.quantiles().p50;
    let last = crashes.all.quantiles().max;
    format!(
        "| {nodes} | {:.0} % | {} | {} | {first:.1} | {last:.1} | {missed} |",
        loss * 100.0,
        news(events),
        news(tags),
    )
}
