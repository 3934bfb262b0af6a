//! A cache that is spread over a cluster: each entry belongs to one member.
//!
//! ```sh
//! cargo run --example cache -- cache-1 127.0.0.1
//! cargo run --example cache -- cache-2 127.0.0.1:7947 127.0.0.1:7946
//! ```
//!
//! Any agent of the cluster can use it, also one of Serf:
//!
//! ```sh
//! fyrd agent -node=me -bind=127.0.0.1:7948 -join=127.0.0.1:7946
//! fyrd event put color=blue
//! fyrd query get color
//! fyrd query size
//! fyrd event flush
//! ```

use std::collections::HashMap;
use std::pin::pin;

use fyrd::{Agent, Error, Event, Members, Query};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let (Some(name), Some(address)) = (arguments.next(), arguments.next()) else {
        return Err("usage: cache NAME ADDRESS [MEMBER...]".into());
    };
    let agent = Agent::builder(name)
        .bind(address)
        .tag("role", "cache")
        .join(arguments)
        .start()
        .await?;
    let mut events = agent.events();
    // This future lasts for the whole loop. A new future for each event would miss a Ctrl-C between two
    // events.
    let mut end = pin!(tokio::signal::ctrl_c());
    let mut cache = Cache::default();
    loop {
        let event = tokio::select! {
            event = events.next() => event,
            _ = &mut end => None,
        };
        // If the agent has ended by itself, `leave` returns the reason.
        let Some(event) = event else { break };
        cache.handle(event, &agent).await;
    }
    let left = agent.leave().await;
    // With a snapshot, the next start does not repeat the events that are still queued.
    while let Some(event) = events.next().await {
        cache.handle(event, &agent).await;
    }
    Ok(left?)
}

#[derive(Default)]
struct Cache(HashMap<Vec<u8>, Vec<u8>>);

impl Cache {
    async fn handle(&mut self, event: Event, agent: &Agent) {
        match event {
            Event::User(event) if event.name == "put" => self.put(&event.payload, agent),
            Event::User(event) if event.name == "flush" => self.0.clear(),
            Event::Query(query) => {
                if let Some(answer) = self.answer(&query)
                    && let Err(error) = query.answer(answer).await
                    && !matches!(error, Error::Stopped)
                {
                    eprintln!("{} was not answered: {error}", query.from);
                }
            }
            Event::Members(_) | Event::Lost(_) => self.share_among(&agent.members().role("cache"), agent),
            _ => {}
        }
    }

    /// Keeps an entry `KEY=VALUE` if it belongs to this member. All members receive every entry.
    fn put(&mut self, entry: &[u8], agent: &Agent) {
        if let Some(middle) = entry.iter().position(|byte| *byte == b'=') {
            let (key, value) = (&entry[..middle], &entry[middle + 1..]);
            if is_own(key, &agent.members().role("cache"), agent) {
                self.0.insert(key.to_vec(), value.to_vec());
            }
        }
    }

    fn answer(&self, query: &Query) -> Option<Vec<u8>> {
        match query.name.as_str() {
            "size" => Some(self.0.len().to_string().into_bytes()),
            "get" => self.0.get(&query.payload).cloned(),
            _ => None,
        }
    }

    /// Drops the entries that belong to another member by now.
    fn share_among(&mut self, members: &Members, agent: &Agent) {
        println!("{}: {} caches share the entries", agent.name(), members.len());
        self.0.retain(|key, _| is_own(key, members, agent));
    }
}

fn is_own(key: &[u8], members: &Members, agent: &Agent) -> bool {
    let owner = members.owner(&String::from_utf8_lossy(key));
    owner.is_some_and(|owner| owner.name() == agent.name())
}
