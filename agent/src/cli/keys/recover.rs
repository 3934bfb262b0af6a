//! `keys recover`: brings back a host that has missed a key change, with the key from standard input.

use fyrd_keys::Key;
use zeroize::Zeroizing;

use super::survey::display_name;
use super::{agent_state, here};
use crate::cli::output::progress::Progress;
use crate::cli::{Failure, Terminal, rpc};
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::stats;
use crate::rpc::types::{OwnKeysRequest, RecoverKeyRequest};
use fyrd_runtime::host_keys::recovery_token;

/// Reads a key or a recovery token from standard input.
pub(super) fn read_input() -> Result<Zeroizing<String>, Failure> {
    here::read_key(std::io::stdin().lock(), EMPTY_INPUT_ADVICE).map_err(rpc::failed("Error reading the key"))
}

pub(super) async fn run(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    input: Zeroizing<String>,
    force: bool,
) -> Result<(), Failure> {
    if recovery_token::contains_token(&input) {
        let request = OwnKeysRequest {
            change: "open".to_owned(),
            key: input,
        };
        return here::run(terminal, client, request).await;
    }

    let key_name = display_name(&Key::parse(&input).map_err(rpc::failed(FAILURE))?);
    // The recovery itself has no RPC timeout, so first make sure that the agent responds.
    rpc::stats(client).await?;
    let recovering = client.recover_key(RecoverKeyRequest { force, key: input });
    let response = match Progress::start().wait(terminal, PROGRESS_TEXT, recovering).await {
        Err(ClientError::Unsupported) => {
            return Err(Failure::error(format!("{FAILURE}: {SERF_AGENT_ERROR}")));
        }
        response => response.map_err(rpc::failed(FAILURE))?,
    };

    if response.replaced {
        terminal.line(format!("==> {key_name} is now this host's only key."));
    } else {
        terminal.line(format!("==> This host already encrypts with {key_name}."));
    }
    if force {
        terminal.help(
            "The key was not tried. To check it and rejoin at once, repeat the command without -force.\n",
        );
    } else {
        let host = word(&response.joined);
        terminal.line(format!("==> Joined {host}."));
        terminal.help(&format!(
            "Check 'fyrd members'. If running hosts are missing or failed there, {host} may be locked out too.\n"
        ));
    }

    // The agent has the key already, so an error of this request does not fail the command.
    if let Ok(Some(warning)) = agent_state::read_stat(client, stats::RESTART_WARNING).await {
        terminal.help(&format!("Warning: {warning}.\n"));
    }
    Ok(())
}

const FAILURE: &str = "Error recovering";
const PROGRESS_TEXT: &str = "Trying the key on the known hosts";

const EMPTY_INPUT_ADVICE: &str =
    "pipe in the key that 'fyrd keys export' prints on a host that took part in the rotation";

const SERF_AGENT_ERROR: &str = "the agent runs Serf, which needs a restart with the key; see \
    docs/key-recovery.md#restart-with-the-key";
