//! The environment variables for scripts: this node's name and tags, and the address and token with which
//! commands in scripts reach the agent. The agent's own secrets are removed.

use std::env;
use std::ffi::OsString;
use std::sync::OnceLock;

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

const RPC_ADDR_VARIABLE: &str = "SERF_RPC_ADDR";

/// The prefixes of the variables that describe one run of a handler.
const RUN_VARIABLES: [&str; 6] = [
    "SERF_EVENT",
    "SERF_SELF_",
    "SERF_TAG_",
    "SERF_USER_",
    "SERF_QUERY_",
    RPC_ADDR_VARIABLE,
];

/// The names of the agent's variables that scripts do not inherit.
pub(crate) fn withheld_variables() -> Vec<OsString> {
    const TUNABLES: &str = "GLIBC_TUNABLES";
    let is_packaged = env::var_os(TUNABLES).is_some_and(|value| value == PACKAGED_TUNABLES);
    let fixed = SECRET_VARIABLES.into_iter().chain(SERVICE_VARIABLES);
    let mut names: Vec<OsString> = fixed
        .chain(is_packaged.then_some(TUNABLES))
        .map(OsString::from)
        .collect();

    if is_started_by_handler() {
        let is_of_run = |name: &OsString| {
            let name = name.to_string_lossy();
            RUN_VARIABLES.iter().any(|prefix| name.starts_with(prefix))
        };
        names.extend(env::vars_os().map(|(name, _)| name).filter(is_of_run));
    }
    names
}

/// True if a handler has started this agent, as one that upgrades it does. Its environment then describes that run.
fn is_started_by_handler() -> bool {
    env::var_os("SERF_EVENT").is_some()
}

/// `SERF_RPC_AUTH` for event handlers: the token that the agent has created for them, or else the one that it has inherited.
pub(crate) fn handlers_token_variable(own: Option<&Secret>) -> Option<(String, String)> {
    let own = own.map(|token| (RPC_TOKEN_VARIABLE.to_owned(), token.expose().to_owned()));
    own.or_else(rpc_token_variable)
}

/// The agent's own `SERF_RPC_AUTH`, the token for its RPC port, if it is set. Event handlers inherit it, as
/// with Serf.
pub(crate) fn rpc_token_variable() -> Option<(String, String)> {
    let token = env::var(RPC_TOKEN_VARIABLE).ok()?;
    Some((RPC_TOKEN_VARIABLE.to_string(), token))
}

/// Like an inherited variable, this applies to all scripts of the process, and never changes.
static RPC_ADDRESS: OnceLock<String> = OnceLock::new();

/// Passes this address to all scripts as `SERF_RPC_ADDR`, unless the operator has set that variable. Without it, their
/// commands would act on the agent at the default address.
pub(crate) fn export_rpc_address(address: &str) {
    let is_set = env::var_os(RPC_ADDR_VARIABLE).is_some_and(|address| !address.is_empty());
    if !is_set || is_started_by_handler() {
        RPC_ADDRESS.get_or_init(|| address.to_owned());
    }
}

/// The variable from [`export_rpc_address`].
pub(super) fn rpc_addr_variable() -> Option<(&'static str, &'static String)> {
    Some((RPC_ADDR_VARIABLE, RPC_ADDRESS.get()?))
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
