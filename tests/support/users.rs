//! Agents and commands that run as different users.

use super::tier::{Tier, tool};
use super::{Agent, AgentBuilder, CommandOutput, KEY_32, Kind};

pub const ROOT: u32 = 0;
pub const AGENT_USER: u32 = 54331;
pub const OTHER_USER: u32 = 54332;
pub const NOBODY: u32 = 65534;

/// The launcher for a user's commands. The capability lets them reach the binary and the test's files.
pub fn as_user(user: u32) -> Vec<String> {
    Tier::Root.require();
    let line = format!(
        "setpriv --reuid={user} --regid={user} --clear-groups --pdeathsig=keep --inh-caps=+dac_override \
         --ambient-caps=+dac_override"
    );
    line.split(' ').map(str::to_owned).collect()
}

/// An agent with the key [`KEY_32`].
pub fn encrypted() -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, "n1").key(Some(KEY_32))
}

/// Runs a command of `kind` under a launcher, against the RPC port of the agent at `host`.
pub fn run(kind: Kind, launcher: &[String], agent: &Agent, host: &str, args: &[&str]) -> CommandOutput {
    let address = format!("{host}:{}", agent.rpc_port());
    kind.run_with(args, launcher, &[("SERF_RPC_ADDR", &address)])
}

pub fn run_as(user: u32, agent: &Agent, args: &[&str]) -> CommandOutput {
    run(Kind::Fyrd, &as_user(user), agent, "127.0.0.1", args)
}

#[track_caller]
pub fn assert_denied(output: &CommandOutput) {
    let text = format!("{}{}", output.stdout, output.stderr);
    assert!(
        output.code == Some(1) && text.contains("Permission denied") && !text.contains(KEY_32),
        "{output:?}"
    );
}

/// Builds a library in `directory` that makes only netlink sockets fail, as gVisor and qemu-user do for `sock_diag`.
/// Returns the launcher that loads it.
pub fn without_user_lookup(directory: &std::path::Path) -> Vec<String> {
    let source = directory.join("no_netlink.c");
    let library = directory.join("no_netlink.so");
    std::fs::write(&source, NO_NETLINK).expect("a file");
    let built = tool("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .status();
    assert!(built.expect("cc").success());
    vec!["env".to_owned(), format!("LD_PRELOAD={}", library.display())]
}

const NO_NETLINK: &str = "#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
int socket(int family, int type, int protocol) {
    if (family != AF_NETLINK) return syscall(SYS_socket, family, type, protocol);
    errno = EAFNOSUPPORT;
    return -1;
}
";
