//! `leave`: makes the agent leave its cluster and exit.

use std::ffi::OsString;

use clap::Command;

use super::{Failure, Terminal, flags, rpc};
use crate::go::printable::word;
use crate::rpc::client::Client;

pub(super) fn define() -> Command {
    Command::new("leave")
        .about("Leave the cluster gracefully and stop the agent")
        .long_about(
            "Tell the agent to leave the cluster gracefully and exit. Other members list the node as left \
             rather than failed, and do not try to reconnect to it. To remove another member, use \
             'force-leave'.",
        )
        .after_help("fyrd leave")
        .override_usage("leave")
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        if let Some(name) = other_name(&mut client, flags.words()).await? {
            let name = word(&name);
            let program = terminal.program();
            return Err(Failure::error(format!(
                "Error leaving: this command would stop the local agent, not {name}. Run it on that host, or run \
                 '{program} force-leave {name}' if that host is down"
            )));
        }
        client.leave().await.map_err(rpc::failed("Error leaving"))?;
        terminal.line("Graceful leave complete");
        Ok(())
    })
}

/// The first argument that is neither empty nor the agent's own name.
async fn other_name(client: &mut Client, words: &[OsString]) -> Result<Option<String>, Failure> {
    if words.is_empty() {
        return Ok(None);
    }
    let own_name = rpc::own_name(client).await?.unwrap_or_default();
    let other = words.iter().find(|word| !word.is_empty() && **word != *own_name);
    Ok(other.map(|word| word.to_string_lossy().into_owned()))
}
