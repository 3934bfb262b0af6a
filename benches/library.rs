//! The library's start, join, event and query, with and without a snapshot (README.md).
//!
//! The agents run in this process, with a key and the `wan` profile, so no network is measured.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use fyrd::{Agent, Builder, Event, Key};

const RUNS: usize = 9;
const CLUSTER_SIZES: [usize; 2] = [2, 30];
const TIMEOUT: Duration = Duration::from_secs(60);
/// The gossip and the writes of the previous step have ended after this time.
const SETTLE: Duration = Duration::from_millis(700);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Start,
    Join,
    Event,
    Query,
}

type Samples = BTreeMap<Step, Vec<Duration>>;

struct Cluster {
    key: Key,
    /// The parent of the agents' snapshots, if they have any.
    snapshots: Option<PathBuf>,
    agents: Vec<Agent>,
    started: usize,
}

impl Cluster {
    async fn form(size: usize, snapshots: Option<PathBuf>) -> Cluster {
        let mut cluster = Cluster {
            key: Key::random().expect("a key"),
            snapshots,
            agents: Vec::new(),
            started: 0,
        };
        for _ in 0..size {
            let seed = cluster.agents.first().map(Agent::address);
            let agent = cluster.builder().join(seed).start().await.expect("an agent");
            tokio::spawn(answer_queries(agent.clone()));
            cluster.agents.push(agent);
        }
        while cluster.agents.iter().any(|agent| agent.members().len() < size) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster
    }

    fn builder(&mut self) -> Builder {
        self.started += 1;
        let name = format!("agent-{}", self.started);
        let builder = Agent::builder(&name)
            .bind("127.0.0.1:0")
            .profile("wan")
            .key(self.key.clone());
        match &self.snapshots {
            Some(parent) => builder.snapshot(parent.join(name)),
            None => builder,
        }
    }

    /// Sends an event, and returns when all members have it.
    async fn event(&self, name: &str) {
        let streams: Vec<_> = self.agents.iter().map(Agent::events).collect();
        self.agents[0].user_event(name, "").await.expect("an event");
        for mut events in streams {
            while !matches!(events.next().await.expect("a running agent"), Event::User(_)) {}
        }
    }

    /// Sends a query, and returns when all members have answered.
    async fn query(&self) {
        let mut answers = self.agents[0].query("ping").await.expect("a query");
        for _ in &self.agents {
            answers.next().await.expect("an answer from each member");
        }
    }
}

async fn answer_queries(agent: Agent) {
    let mut events = agent.events();
    while let Some(event) = events.next().await {
        if let Event::Query(query) = event {
            query.answer("pong").await.expect("an answer");
        }
    }
}

async fn timed<T>(samples: &mut Samples, step: Step, work: impl Future<Output = T>) -> T {
    tokio::time::sleep(SETTLE).await;
    let begun = Instant::now();
    let result = tokio::time::timeout(TIMEOUT, work).await;
    samples.entry(step).or_default().push(begun.elapsed());
    result.unwrap_or_else(|_| panic!("{step:?} took over {TIMEOUT:?}"))
}

async fn measure(size: usize, snapshots: Option<PathBuf>) -> Samples {
    let mut cluster = Cluster::form(size, snapshots).await;
    let mut samples = Samples::new();
    for run in 0..RUNS {
        timed(&mut samples, Step::Event, cluster.event(&format!("event-{run}"))).await;
        timed(&mut samples, Step::Query, cluster.query()).await;
    }

    for _ in 0..RUNS {
        let started = timed(&mut samples, Step::Start, cluster.builder().start()).await;
        let agent = started.expect("an agent");
        let joined = timed(
            &mut samples,
            Step::Join,
            agent.join([cluster.agents[0].address()]),
        )
        .await;
        joined.expect("a join");
        agent.leave().await.expect("a leave");
    }

    for agent in &cluster.agents {
        agent.stop().await;
    }
    samples
}

fn median_ms(times: &mut [Duration]) -> f64 {
    times.sort_unstable();
    times[times.len() / 2].as_secs_f64() * 1000.0
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    println!("| median of {RUNS} runs, ms | members | without a snapshot | with a snapshot |");
    println!("|---|---:|---:|---:|");
    for size in CLUSTER_SIZES {
        // Unlike /tmp, this directory is on a disk, so syncs take time as in production.
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
        let without = measure(size, None).await;
        let with = measure(size, Some(folder.path().to_owned())).await;
        for ((step, mut without), mut with) in without.into_iter().zip(with.into_values()) {
            let (without, with) = (median_ms(&mut without), median_ms(&mut with));
            println!("| {step:?} | {size} | {without:.1} | {with:.1} |");
        }
    }
}
