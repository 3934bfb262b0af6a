//! The environment variables for scripts: this node's name and tags, and the address and token with which
//! commands in scripts reach the agent. The agent's own secrets are removed.

use fyrd_core::serf::Tags;

use crate::secret::Secret;

/// Variables with secrets for the agent and for commands. Scripts do not inherit them, because scripts may log or
/// upload their environment. For the exception see [`rpc_token_variable`].
pub(crate) const SECRET_VARIABLES: [&str; 3] = ["FYRD_ENCRYPT_KEY", "FYRD_RPC_AUTH", RPC_TOKEN_VARIABLE];

const RPC_TOKEN_VARIABLE: &str = "SERF_RPC_AUTH";

/// Variables with which the agent reaches the service manager. A script that inherited them could send messages in the
/// agent's name.
const SERVICE_VARIABLES: [&str; 6] = [
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "WATCHDOG_PID",
    "LISTEN_FDS",
    "LISTEN_PID",
    "LISTEN_FDNAMES",
];

/// The value of `GLIBC_TUNABLES` that the systemd unit and the container image set for the agent. Scripts do
/// not inherit it, because it would slow down those with many threads. Any other value is the operator's, and
/// is inherited.
const PACKAGED_TUNABLES: &str = "glibc.malloc.mmap_threshold=131072:glibc.malloc.arena_max=1:\
    glibc.malloc.tcache_count=0:glibc.malloc.mxfast=0";

/// The names of the agent's variables that scripts do not inherit.
pub(crate) fn withheld_variables() -> impl Iterator<Item = &'static str> {
    const TUNABLES: &str = "GLIBC_TUNABLES";
    let is_packaged = std::env::var_os(TUNABLES).is_some_and(|value| value == PACKAGED_TUNABLES);
    let always = SECRET_VARIABLES.into_iter().chain(SERVICE_VARIABLES);
    always.chain(is_packaged.then_some(TUNABLES))
}

/// The address and token with which `fyrd` commands in event handlers, such as `fyrd tags`, reach this agent.
#[derive(Debug, Default)]
pub struct RpcAccess {
    /// The agent's Unix socket as `unix:PATH`, if it does not listen on a TCP port.
    socket: Option<String>,
    /// The token that the agent created for its handlers.
    token: Option<Secret>,
}

impl RpcAccess {
    /// Takes the agent's RPC address if that is a Unix socket, as `unix:PATH`, and the token for handlers.
    pub fn new(socket: Option<String>, token: Option<Secret>) -> RpcAccess {
        RpcAccess { socket, token }
    }

    /// The variables for commands in event handlers.
    pub fn variables(&self) -> impl Iterator<Item = (String, String)> {
        let own = self.token.as_ref();
        own.map(|token| (RPC_TOKEN_VARIABLE.to_owned(), token.expose().to_owned()))
            .or_else(rpc_token_variable)
            .into_iter()
            .chain(rpc_addr_variable(self.socket.as_deref()))
    }
}

/// The agent's own `SERF_RPC_AUTH`, the token for its RPC port, if it is set. Event handlers inherit it, as
/// with Serf.
pub(crate) fn rpc_token_variable() -> Option<(String, String)> {
    let token = std::env::var(RPC_TOKEN_VARIABLE).ok()?;
    Some((RPC_TOKEN_VARIABLE.to_string(), token))
}

/// `SERF_RPC_ADDR` with the agent's Unix socket, if it has one and the variable is not set already. Without
/// it, commands in event handlers would try the default port.
pub(crate) fn rpc_addr_variable(socket: Option<&str>) -> Option<(String, String)> {
    const ADDRESS: &str = "SERF_RPC_ADDR";
    let is_set = std::env::var_os(ADDRESS).is_some_and(|address| !address.is_empty());
    if is_set {
        return None;
    }
    Some((ADDRESS.to_owned(), socket?.to_owned()))
}

/// The variables with this node's name and current tags.
pub(crate) fn node_variables(name: &str, tags: &Tags) -> Vec<(String, String)> {
    let role = tags.get("role").map_or("", String::as_str);
    let mut variables = vec![
        ("SERF_SELF_NAME".to_string(), name.to_string()),
        ("SERF_SELF_ROLE".to_string(), role.to_string()),
    ];
    for (tag, value) in tags {
        variables.push((format!("SERF_TAG_{}", variable_name(tag)), value.clone()));
    }
    variables
}

/// The variable for a tag: the tag's name in capitals, with underscores for characters that variables cannot have.
fn variable_name(tag: &str) -> String {
    let variable_char = |c: char| {
        // A character whose upper case has several characters, such as ß, becomes an underscore.
        let mut capital = c.to_uppercase();
        match (capital.next(), capital.next()) {
            (Some(c @ ('A'..='Z' | '0'..='9' | '_')), None) => c,
            _ => '_',
        }
    };
    tag.chars().map(variable_char).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_names_become_variable_names() {
        let table = [
            ("dc", "DC"),
            ("my-tag.x", "MY_TAG_X"),
            ("ünï", "_N_"),
            ("a b=c", "A_B_C"),
            ("", ""),
            ("ßx", "_X"),
            ("x9_", "X9_"),
            ("日本", "__"),
        ];
        for (tag, expected) in table {
            assert_eq!(variable_name(tag), expected, "{tag}");
        }
    }
}
