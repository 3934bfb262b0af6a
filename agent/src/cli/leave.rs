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
        if let Some(name) = other_member(&mut client, flags.words()).await? {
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

/// Another member that one of the arguments names. As in Serf, all other arguments are ignored.
async fn other_member(client: &mut Client, words: &[OsString]) -> Result<Option<String>, Failure> {
    if words.is_empty() {
        return Ok(None);
    }
    let own_name = rpc::own_name(client).await?;
    let members = client
        .counted_members(Default::default())
        .await
        .map_err(rpc::failed("Error leaving"))?;
    let mut others = members
        .all()
        .map(|member| &member.name)
        .filter(|name| Some(*name) != own_name.as_ref());
    Ok(others
        .find(|name| words.iter().any(|word| word == name.as_str()))
        .cloned())
}
