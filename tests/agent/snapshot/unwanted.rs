//! An agent does not write a query that no handler or subscriber wants
//! (docs/internals/storage.md#optional-commits).

use fyrd_agent::rpc::client::Client;

use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until, wait_all_alive};

/// A profile without regular push/pulls, because each stores the clocks that it shows.
const PROFILE: &str = "base = 'lan'\npush_pull_interval = '1h'\n";

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .with_file("quiet.toml", PROFILE)
        .args(["-profile=./quiet.toml", "-snapshot=snapshot"])
}

/// A sender, and the receiver from this builder.
fn pair(receiver: AgentBuilder) -> (Agent, Agent) {
    let sender = builder("sender").start();
    let receiver = receiver.join(&sender).start();
    wait_all_alive(&[&sender, &receiver]);
    (sender, receiver)
}

fn query(sender: &Agent, name: &str) {
    // The timeout leaves time for a flush.
    sender.cli(&["query", "-timeout=1s", name]).success();
}

fn is_stored(agent: &Agent) -> bool {
    let info = agent.info();
    let time = |group: &str| info[group]["query_time"].parse::<u64>().expect("a Lamport time");
    time("snapshot") >= time("serf")
}

/// Sends queries until one stays in memory. The exchanges that follow a join still cause flushes.
fn query_until_unstored(sender: &Agent, receiver: &Agent) {
    let flushes = || receiver.info()["snapshot"]["flushes"].clone();
    until("a query causes no flush", || {
        let before = flushes();
        query(sender, "load");
        flushes() == before && !is_stored(receiver)
    });
}

#[test]
fn a_query_is_stored_only_if_a_handler_wants_it() {
    let (sender, receiver) = pair(builder("receiver").arg("-event-handler=query:version=true"));
    query_until_unstored(&sender, &receiver);
    query(&sender, "version");
    until("the query is stored", || is_stored(&receiver));
}

#[test]
fn a_query_is_stored_for_an_rpc_stream() {
    let (sender, receiver) = pair(builder("receiver"));
    query_until_unstored(&sender, &receiver);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let _client = runtime.block_on(async {
        let mut client = Client::connect(&format!("127.0.0.1:{}", receiver.rpc_port()), None)
            .await
            .unwrap();
        client.stream("query".to_owned()).await.unwrap();
        client
    });
    query(&sender, "load");
    until("the query is stored", || is_stored(&receiver));
}
