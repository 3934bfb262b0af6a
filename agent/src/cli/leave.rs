//! `leave`: makes the agent leave its cluster and exit.

use std::ffi::OsString;

use clap::Command;

use super::{Failure, Terminal, flags, rpc};

pub(super) fn define() -> Command {
    Command::new("leave")
        .about("Leave the cluster gracefully and stop the agent")
        .long_about(
            "Tell the agent to leave the cluster gracefully and exit. Other members list the node as left \
             rather than failed, and do not try to reconnect to it.",
        )
        .after_help("fyrd leave")
        .override_usage("leave")
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        client.leave().await.map_err(rpc::failed("Error leaving"))?;
        terminal.line("Graceful leave complete");
        Ok(())
    })
}
