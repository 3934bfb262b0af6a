//! Seeds from the configuration: addresses, names, and programs that print addresses.
//!
//! `exec=COMMAND` is for clouds and orchestrators in which a command can list the members. The command runs again at
//! each attempt to join. Only the configuration can contain it, because RPC clients must not start programs.

use std::time::Duration;

use fyrd_core::serf::JoinTarget;
use tracing::warn;

use crate::scripts::script::{self, OutputLimit, Script};
use crate::scripts::shell::Shell;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::seeds::resolve;

/// The timeout for a program that prints seeds (`exec=`). The lookup of the other seeds waits for it.
const SEED_PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of the program's output. It has room for the addresses of a few thousand hosts.
const MAX_SEED_OUTPUT_BYTES: usize = 64 * 1024;

/// The prefix of a seed that is a command.
const EXEC_PREFIX: &str = "exec=";

/// The command in a seed; `None` if the seed is an address or a name.
pub(crate) fn exec_command(seed: &str) -> Option<&str> {
    seed.strip_prefix(EXEC_PREFIX).map(str::trim)
}

/// Finds all addresses of a seed. Fails if there is none.
pub(crate) async fn resolve_seed(seed: &str, default_port: u16) -> Result<Vec<JoinTarget>, Problem> {
    let Some(command) = exec_command(seed) else {
        return resolve(seed, default_port).await;
    };

    let mut targets: Vec<JoinTarget> = Vec::new();
    let mut first_error = None;
    let printed = run_seed_command(command).await?;
    for word in printed.split_whitespace() {
        match resolve(word, default_port).await {
            Ok(found) => targets.extend(found),
            Err(error) => {
                warn!(target: "agent", "The command '{command}' printed the seed '{word}': {error}");
                first_error.get_or_insert(error);
            }
        }
    }

    match first_error {
        Some(error) if targets.is_empty() => Err(error),
        None if targets.is_empty() => Err("it printed no address".into()),
        _ => Ok(targets),
    }
}

/// Runs a program and returns its output. The program's standard error goes to the agent's own.
async fn run_seed_command(command: &str) -> Result<String, Problem> {
    let script = Script {
        command,
        shell: Shell::System,
        variables: Vec::new(),
        input: Vec::new(),
        time_limit: Some(SEED_PROGRAM_TIMEOUT),
        output_limit: OutputLimit::Whole(MAX_SEED_OUTPUT_BYTES),
        inherit_stderr: true,
    };

    let outcome = script::run(&script, std::future::pending()).await;
    outcome.result.map_err(|failure| failure.to_string())?;
    if outcome.total_bytes > outcome.output.len() as u64 {
        return Err(format!(
            "it printed {} bytes, more than {MAX_SEED_OUTPUT_BYTES}",
            outcome.total_bytes
        )
        .into());
    }
    String::from_utf8(outcome.output).map_err(|_| "its output is not valid UTF-8".into())
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exec_seed_resolves_to_the_addresses_that_the_command_prints() {
        let text = str::to_string;
        for (seed, expected) in [
            ("127.0.0.1:5", Ok(vec![text("127.0.0.1:5")])),
            (
                "exec=printf '127.0.0.1\\n\\n127.0.0.2:5 [::1]:6\\n'; echo not-an-address! >&2",
                Ok(vec![text("127.0.0.1:7000"), text("127.0.0.2:5"), text("[::1]:6")]),
            ),
            ("exec=echo :x 127.0.0.9", Ok(vec![text("127.0.0.9:7000")])),
            ("exec= true", Err(Problem::from("it printed no address"))),
            ("exec=echo 127.0.0.1; exit 3", Err(Problem::from("exit status 3"))),
            (
                "exec=head -c 70000 /dev/zero",
                Err(Problem::from("it printed 70000 bytes, more than 65536")),
            ),
            (
                "exec=printf '\\377'",
                Err(Problem::from("its output is not valid UTF-8")),
            ),
        ] {
            let found = resolve_seed(seed, 7000).await;
            let found = found.map(|targets| targets.iter().map(|target| target.addr.to_string()).collect());
            assert_eq!(found, expected, "{seed}");
        }
    }
}
