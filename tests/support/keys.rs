//! Runs `fyrd keys` commands, and reads their output.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Stdio};

use fyrd_keys::Key;

use super::{Agent, CommandOutput, Kind, until};

pub const OTHER_KEY: &str = "EBESExQVFhcYGRobHB0eHw==";

pub fn fingerprint(key: &str) -> String {
    Key::parse(key).expect("a key").fingerprint().to_string()
}

/// Runs a `keys -here` command with [`OTHER_KEY`] on standard input.
pub fn keys_here(agent: &Agent, args: &[&str]) -> CommandOutput {
    let address = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let input = format!("echo '{OTHER_KEY}' | exec \"$@\"");
    let shell = ["sh", "-c", &input, "sh"].map(str::to_owned);
    Kind::Fyrd.run_with(&[&["keys", &address, "-here"], args].concat(), &shell, &[])
}

/// Pastes a token into `keys install -here`.
pub fn install_token(agent: &Agent, token: &str) -> CommandOutput {
    keys_with_input(agent, &["install", "-here"], token)
}

/// Pipes a key or a token to `keys recover`.
pub fn recover(agent: &Agent, input: &str) -> CommandOutput {
    keys_with_input(agent, &["recover"], input)
}

/// Runs a `keys` command that reads standard input.
pub fn keys_with_input(agent: &Agent, args: &[&str], text: &str) -> CommandOutput {
    let port = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let mut child = Command::new(Kind::Fyrd.program())
        .args(["keys", &port])
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command");
    let mut input = child.stdin.take().expect("its input");
    input.write_all(text.as_bytes()).expect("a reader");
    drop(input);
    let output = child.wait_with_output().expect("its end");
    CommandOutput {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// The lines of `keys hosts` by the name of the host.
pub fn host_entries(agent: &Agent) -> BTreeMap<String, String> {
    let listed = agent.cli(&["keys", "hosts"]).success();
    let line = |line: &str| {
        line.split_once(' ')
            .map(|(name, rest)| (name.to_owned(), rest.to_owned()))
    };
    listed.lines().filter_map(line).collect()
}

/// The fingerprint of the agent's own host.
pub fn own_fingerprint(agent: &Agent) -> String {
    let line = host_entries(agent).remove(agent.name()).expect("its own line");
    line.split_whitespace().next().expect("a fingerprint").to_owned()
}

pub fn wait_for_host_entry(agent: &Agent, host: &str, part: &str) {
    until(&format!("{} says of {host}: {part}", agent.name()), || {
        host_entries(agent)
            .get(host)
            .is_some_and(|line| line.contains(part))
    });
}
