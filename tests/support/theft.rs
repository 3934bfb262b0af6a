//! Helpers for key rotations that exclude a stolen host. The stolen host is an ordinary agent that keeps running.

use fyrd_agent::rpc::client::Client;
use fyrd_agent::rpc::types::{RotateAction, RotateEvent, RotateRequest};
use fyrd_keys::{HostKey, KnownHosts};

use super::{Agent, AgentBuilder, CommandOutput, KEY_32, Kind, wait_all_alive, wait_for_statuses};

/// A first-seen date old enough that no host is suspected of having been added by the thief.
const KNOWN_SINCE: &str = "2026-03-01";

/// An agent with a keyring file, which has [`KEY_32`].
pub fn with_keyring(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file("ring", &format!("[\"{KEY_32}\"]"))
        .arg("-keyring-file=ring")
}

/// Agents with keyring files that have known each other's host keys since [`KNOWN_SINCE`].
pub fn with_known_hosts(names: &[&str]) -> Vec<AgentBuilder> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = |name: &str| directory.path().join(name);
    let mut known = KnownHosts::default();
    for name in names {
        let pair = HostKey::open(&file(name)).expect("a key pair");
        known.insert(name, pair.id(), KNOWN_SINCE);
    }
    known.save(&file("list")).expect("the list of hosts");

    let read = |name: &str| std::fs::read_to_string(file(name)).expect("a file");
    let builder = |name: &&str| {
        with_keyring(name)
            .with_file("ring.host-key", &read(&format!("{name}.host-key")))
            .with_file("ring.known-hosts", &read("list"))
    };
    names.iter().map(builder).collect()
}

/// Starts four agents. The last one is the stolen host.
pub fn cluster() -> [Agent; 4] {
    let mut agents: Vec<Agent> = Vec::new();
    for builder in with_known_hosts(&["lead", "n2", "n3", "lost"]) {
        let builder = agents.iter().take(1).fold(builder, AgentBuilder::join);
        agents.push(builder.start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    agents.try_into().expect("four agents")
}

/// Runs `keys rotate` with these arguments, and confirms the prompt.
pub fn rotate(agent: &Agent, args: &[&str]) -> CommandOutput {
    agent.cli_confirmed(&[&["keys", "rotate"], args].concat())
}

/// The RPC request that starts a rotation from `lead` of [`cluster`] to `n2` and `n3`.
pub fn exclusion_request() -> RotateRequest {
    RotateRequest {
        action: RotateAction::Exclude,
        members: vec!["n2".to_owned(), "n3".to_owned()],
        since: "2026-06-01".to_owned(),
        timeout: 30_000_000_000,
        ..RotateRequest::default()
    }
}

/// Sends a `rotate` request, and follows the rotation until `is_reached` returns true. Fails if it stops before that.
pub async fn rotate_until(
    client: &mut Client,
    mut request: RotateRequest,
    is_reached: impl Fn(RotateEvent) -> bool,
) {
    loop {
        let response = client
            .rotate(std::mem::take(&mut request))
            .await
            .expect("progress");
        assert_ne!(response.event, RotateEvent::Stopped, "{response:?}");
        if is_reached(response.event) {
            return;
        }
    }
}

/// The keys in the agent's file.
pub fn keys(agent: &Agent) -> Vec<String> {
    let text = agent.read("ring");
    let quoted = text.split('"').skip(1).step_by(2);
    quoted.map(str::to_owned).collect()
}

/// Fails unless the others have one key in common that the lost host does not know.
#[track_caller]
pub fn assert_excluded(lost: &Agent, old: &str, others: &[&Agent]) {
    let new = keys(others[0]);
    assert!(new.len() == 1 && new[0] != old, "{new:?}");
    for agent in others {
        assert_eq!(keys(agent), new, "{}", agent.name());
        assert!(!agent.log().contains(&new[0]));
    }

    assert_eq!(keys(lost), [old]);
    let here: Vec<(&str, &str)> = others.iter().map(|agent| (agent.name(), "alive")).collect();
    wait_for_statuses(others, &here);
    // Listing the cluster's keys does not reveal the new key to the stolen host either.
    let output = lost.cli(&["keys", "list", "-print"]);
    assert!(!format!("{}{}{}", output.stdout, output.stderr, lost.log()).contains(&new[0]));
}
