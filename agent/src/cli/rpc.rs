//! The parts that all commands for an agent share: flags, environment variables, the connection, and small pieces of
//! output.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use clap::Arg;
use serde::Serialize;
use zeroize::Zeroizing;

use super::flags::{self, Flags};
use super::{Failure, Terminal, systemd, tilde};
use crate::rpc::client::{Client, ClientError, DIAL_AND_WRITE_TIMEOUT};
use crate::rpc::dial::{ADMIN_SOCKET, DEFAULT_ADDRESS, DialError, SYSTEM_ADMIN_SOCKET, UNIX_PREFIX, dial};
#[cfg(unix)]
use crate::rpc::local_agent;
use crate::rpc::stats::{self, Stats};
use fyrd_runtime::problem::Problem;

/// The default timeout for requests that the agent can answer at once.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The heading of the flags below in the help.
const HEADING: &str = "RPC options";

/// The flags `-rpc-addr`, `-rpc-auth` and `-rpc-timeout`.
pub(super) fn arguments() -> [Arg; 3] {
    [
        flags::string(
            "rpc-addr",
            DEFAULT_ADDRESS,
            "RPC address of the agent: HOST:PORT or unix:PATH. Can also be set with SERF_RPC_ADDR or \
             FYRD_RPC_ADDR. If no address is set, the socket /run/fyrd/rpc.sock is tried first.",
        ),
        flags::string(
            "rpc-auth",
            "<token>",
            "RPC auth token, if the agent requires one. Can also be set with SERF_RPC_AUTH or FYRD_RPC_AUTH.",
        ),
        flags::duration(
            "rpc-timeout",
            "10s",
            "Timeout for RPC requests; 0 disables it. Does not apply to joins, leaves, or changes to tags or \
             keys.",
        ),
    ]
    .map(|arg| arg.help_heading(HEADING))
}

/// What a command exchanges with the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Traffic {
    Ordinary,
    Keys,
}

/// Connects to the agent that the flags or the environment name, and runs `action` with the connection.
pub(super) fn with_agent(
    flags: &Flags,
    terminal: &mut Terminal<'_>,
    action: impl AsyncFnOnce(&mut Terminal<'_>, Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    with_agent_for(Traffic::Ordinary, flags, terminal, action)
}

/// Like [`with_agent`], for a command that sends or fetches keys. It refuses another user's agent at the default address.
pub(super) fn with_trusted_agent(
    flags: &Flags,
    terminal: &mut Terminal<'_>,
    action: impl AsyncFnOnce(&mut Terminal<'_>, Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    with_agent_for(Traffic::Keys, flags, terminal, action)
}

fn with_agent_for(
    traffic: Traffic,
    flags: &Flags,
    terminal: &mut Terminal<'_>,
    action: impl AsyncFnOnce(&mut Terminal<'_>, Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let socket = flags
        .string("rpc-addr")
        .and_then(|address| address.strip_prefix(UNIX_PREFIX));
    tilde::check_paths(terminal, "rpc-addr", socket);

    // The box keeps the runtime from being compiled once for each command.
    run_connected(
        traffic,
        flags,
        Box::new(|client| Box::pin(action(terminal, client))),
    )
}

type CommandFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>>;

fn run_connected<'a>(
    traffic: Traffic,
    flags: &Flags,
    action: Box<dyn FnOnce(Client) -> CommandFuture<'a> + 'a>,
) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::error(format!("Error starting the runtime: {error}")))?;
    let result = runtime.block_on(async {
        let client = connect_for(traffic, flags)
            .await
            .map_err(failed("Error connecting to Serf agent"))?;
        action(client).await
    });
    // A thread that still looks up a name must not delay the exit.
    runtime.shutdown_background();
    result
}

pub(super) async fn connect(flags: &Flags) -> Result<Client, Problem> {
    connect_for(Traffic::Ordinary, flags).await
}

async fn connect_for(traffic: Traffic, flags: &Flags) -> Result<Client, Problem> {
    let address = setting(flags, "rpc-addr", ["SERF_RPC_ADDR", "FYRD_RPC_ADDR"]);
    let token = setting(flags, "rpc-auth", ["SERF_RPC_AUTH", "FYRD_RPC_AUTH"]).map_or_default(Zeroizing::new);
    let timeout = match flags
        .duration("rpc-timeout")
        .map(|limit| u64::try_from(limit.nanos))
    {
        None => Some(DEFAULT_TIMEOUT),
        Some(Ok(0) | Err(_)) => None,
        Some(Ok(nanos)) => Some(Duration::from_nanos(nanos)),
    };
    let socket = if Path::new(SYSTEM_ADMIN_SOCKET).exists() {
        SYSTEM_ADMIN_SOCKET
    } else {
        ADMIN_SOCKET
    };
    #[cfg(windows)]
    let is_default = address.is_none() && token.is_empty();

    let mut client = match address {
        Some(address) => connect_to(&dial_address(&address), timeout).await?,
        None => match dial(&format!("{UNIX_PREFIX}{socket}"), DIAL_AND_WRITE_TIMEOUT).await {
            Ok(stream) => Client::over(stream, timeout).await?,
            // The socket does not exist, or this user has no access to it.
            Err(_) => connect_to_default(traffic, timeout).await?,
        },
    };

    if !token.is_empty() {
        client.auth(token).await?;
    }
    #[cfg(windows)]
    if let Some(token) = is_default.then(super::service_directory::token).flatten() {
        // The agent at the default address may not be the service, and need no token.
        let _ = client.auth(token.expose().to_owned().into()).await;
    }
    Ok(client)
}

async fn connect_to(address: &str, timeout: Option<Duration>) -> Result<Client, ClientError> {
    #[cfg(unix)]
    if !address.starts_with(UNIX_PREFIX) {
        return Ok(local_agent::connect(address, timeout).await?.client);
    }
    Client::connect(address, timeout).await
}

#[cfg(unix)]
async fn connect_to_default(traffic: Traffic, timeout: Option<Duration>) -> Result<Client, Problem> {
    let connected = local_agent::connect(DEFAULT_ADDRESS, timeout).await;
    let local_agent::Connected { client, owner } = connected.map_err(explain_default_address)?;
    if traffic == Traffic::Ordinary || owner.is_some_and(local_agent::is_trusted_owner) {
        return Ok(client);
    }

    let owner = match owner {
        Some(uid) => format!("the user {}", crate::accounts::user_name(uid)),
        None => "an unknown user".to_owned(),
    };
    Err(format!(
        "the agent at {DEFAULT_ADDRESS} belongs to {owner}, so no key was sent or fetched. Pass your own agent's address \
         with -rpc-addr, or -rpc-addr={DEFAULT_ADDRESS} if you trust this one"
    )
    .into())
}

/// Windows has no check of the agent's user, because a command may not be allowed to inspect the service's process.
#[cfg(not(unix))]
async fn connect_to_default(_: Traffic, timeout: Option<Duration>) -> Result<Client, Problem> {
    let connected = Client::connect(DEFAULT_ADDRESS, timeout).await;
    connected.map_err(explain_default_address)
}

/// Points to the service if it is down. An agent that is started by hand instead would have no key, and would take the
/// service's ports.
fn explain_default_address(error: ClientError) -> Problem {
    let is_refused = matches!(
        &error,
        ClientError::Dial(DialError::Connect { source, .. }) if source.kind() == ErrorKind::ConnectionRefused
    );
    if !is_refused || !systemd::has_fyrd_service() {
        return error.into();
    }
    Problem::from(error).with_advice(
        "No agent is listening there. Check the service with 'systemctl status fyrd', or set the agent's \
         address with -rpc-addr=HOST:PORT or SERF_RPC_ADDR.",
    )
}

/// The value of a setting. It comes from the flag, or else from the first variable that is set and not empty.
/// An empty flag counts as given. The agent reads the second variable for the same setting, so that commands
/// in a container need no variable of their own.
fn setting(flags: &Flags, flag: &str, variables: [&str; 2]) -> Option<String> {
    let from_environment = |variable| {
        let value = std::env::var_os(variable)?;
        let value = value.to_string_lossy();
        // A variable that was filled from a file may end with a line break.
        let value = value.trim_end_matches(['\r', '\n']);
        (!value.is_empty()).then(|| value.to_owned())
    };
    let given = flags.string(flag).map(str::to_owned);
    given.or_else(|| variables.into_iter().find_map(from_environment))
}

/// The address at which a client reaches an agent that listens at `address`. If the agent listens at all addresses,
/// that is the loopback address.
fn dial_address(address: &str) -> String {
    match address.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => {
            let ip: IpAddr = match address.ip() {
                IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            };
            SocketAddr::new(ip, address.port()).to_string()
        }
        _ => address.to_owned(),
    }
}

/// The agent's statistics, for a command that fails without them.
pub(super) async fn stats(client: &mut Client) -> Result<Stats, Failure> {
    client.stats().await.map_err(failed("Error querying agent"))
}

/// The agent's node name.
pub(super) async fn own_name(client: &mut Client) -> Result<Option<String>, Failure> {
    Ok(stats::NAME.get(&stats(client).await?).map(str::to_owned))
}

/// Warns on stderr if the agent may not know all members. Otherwise, an incomplete list could pass for a small cluster.
/// Returns true if the agent expects members that it lacks.
pub(super) async fn warn_if_list_incomplete(terminal: &mut Terminal<'_>, client: &mut Client) -> bool {
    // Without statistics, there is nothing to warn about: the agent is Serf's, or is shutting down.
    show_list_warnings(terminal, &client.stats().await.unwrap_or_default())
}

/// Like [`warn_if_list_incomplete`], for a command that has the statistics.
pub(super) fn show_list_warnings(terminal: &mut Terminal<'_>, stats: &Stats) -> bool {
    for stat in [stats::DOUBTS, stats::NOT_REJOINED] {
        if let Some(warning) = stat.get(stats) {
            terminal.help(&format!(
                "Warning: the member list may be incomplete: {warning}\n"
            ));
        }
    }
    stats::DOUBTS.get(stats).is_some()
}

/// Returns a function that puts the command's text before an error: `PREFIX: ERROR`.
pub(super) fn failed<E: Into<Problem>>(prefix: &'static str) -> impl Fn(E) -> Failure {
    move |error| Failure::Error(error.into().about(prefix))
}

/// Prints a value as one line of JSON.
pub(super) fn json_line(terminal: &mut Terminal<'_>, value: &impl Serialize) -> Result<(), Failure> {
    let line = serde_json::to_string(value);
    terminal.json(&line.map_err(|error| Failure::error(format!("Encoding error: {error}")))?);
    Ok(())
}

/// The number of answers after which a query ends (`-wait`, `-require`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// The query ends at its timeout.
    Timeout,
    /// The query ends when all live members that match it have answered.
    All,
    /// The query ends after this number of answers.
    Count(usize),
}

impl Wait {
    pub(super) fn argument(help: &'static str) -> Arg {
        flags::string("wait", "all|<n>", help)
    }

    pub(super) fn of(flags: &Flags) -> Result<Wait, Failure> {
        match flags.string("wait").unwrap_or_default() {
            "" => Ok(Wait::Timeout),
            text => Wait::parse("wait", text),
        }
    }

    pub(super) fn parse(flag: &str, text: &str) -> Result<Wait, Failure> {
        match text {
            "all" => Ok(Wait::All),
            text => match text.parse() {
                Ok(number) if number > 0 => Ok(Wait::Count(number)),
                _ => Err(Failure::error(format!(
                    "Error: -{flag}={text}: must be 'all' or a positive number"
                ))),
            },
        }
    }

    /// True if the query needs no further answers. `awaited` are the live members that match the query.
    pub(super) fn is_over(self, answered: &BTreeSet<String>, awaited: &BTreeSet<String>) -> bool {
        match self {
            Wait::Timeout => false,
            Wait::All => awaited.is_subset(answered),
            Wait::Count(number) => answered.len() >= number,
        }
    }
}

/// Converts an argument that must be UTF-8, such as a name.
pub(super) fn utf8_argument(word: &OsStr) -> Result<String, Failure> {
    word.to_str()
        .map(str::to_owned)
        .ok_or_else(|| Failure::error(format!("Error: Not valid UTF-8: {}", word.to_string_lossy())))
}

/// The bytes of a payload argument. On Unix they are exact, even if they are not UTF-8.
pub(super) fn payload(word: Option<&OsString>) -> Vec<u8> {
    let Some(word) = word else { return Vec::new() };
    #[cfg(unix)]
    return std::os::unix::ffi::OsStrExt::as_bytes(word.as_os_str()).to_vec();
    #[cfg(not(unix))]
    return word.to_string_lossy().into_owned().into_bytes();
}

/// Parses `KEY=VALUE` arguments, split at the first `=`. If a key is repeated, its last value wins.
pub(super) fn key_values(words: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    words
        .iter()
        .map(|word| match word.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
            _ => Err(Failure::error(format!("Error: Invalid tag: '{word}'"))),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_wildcard_address_is_dialled_on_loopback() {
        for (listens, reached) in [
            ("0.0.0.0:7373", "127.0.0.1:7373"),
            ("[::]:7373", "[::1]:7373"),
            ("10.0.0.1:7373", "10.0.0.1:7373"),
            ("unix:/run/a", "unix:/run/a"),
        ] {
            assert_eq!(dial_address(listens), reached);
        }
    }

    #[test]
    fn the_wait_flag_accepts_all_or_a_positive_count() {
        let wait = |word: &str| {
            let command = clap::Command::new("try").arg(Wait::argument(""));
            Wait::of(&flags::parse(command, &[word.into()]).unwrap())
        };
        assert_eq!(wait("-wait="), Ok(Wait::Timeout));
        assert_eq!(wait("-wait=all"), Ok(Wait::All));
        assert_eq!(wait("-wait=2"), Ok(Wait::Count(2)));
        for wrong in ["-wait=0", "-wait=-1", "-wait=some"] {
            assert_matches!(wait(wrong), Err(Failure::Error(_)), "{wrong}");
        }

        let set = |names: &[&str]| {
            names
                .iter()
                .map(|name| (*name).to_owned())
                .collect::<BTreeSet<_>>()
        };
        assert!(Wait::All.is_over(&set(&["a", "b", "gone"]), &set(&["a", "b"])));
        assert!(!Wait::All.is_over(&set(&["a", "gone"]), &set(&["a", "b"])));
        assert!(Wait::Count(1).is_over(&set(&["a"]), &set(&["a", "b"])));
        assert!(!Wait::Timeout.is_over(&set(&["a"]), &set(&["a"])));
    }

    #[test]
    fn tags_split_at_the_first_equals_sign() {
        let tags = key_values(&["a=b=c".into(), "x=".into(), "a=d".into()]).unwrap();
        assert_eq!(
            tags.into_iter().collect::<Vec<_>>(),
            [("a".into(), "d".into()), ("x".into(), String::new())]
        );
        let error = key_values(&["foo".into()]).unwrap_err();
        assert_eq!(error, Failure::Error("Error: Invalid tag: 'foo'".into()));
    }
}
