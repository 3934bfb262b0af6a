//! `join`: makes the agent join a cluster.

use std::ffi::OsString;

use clap::Command;

use super::output::progress::Progress;
use super::{FAILED, Failure, Terminal, flags, rpc};
use crate::daemon::config::seeds;
use crate::rpc::client::ClientError;

const FAILURE: &str = "Error joining the cluster";

pub(super) fn define() -> Command {
    Command::new("join")
        .about("Join a cluster")
        .long_about(
            "Tell the running agent to join a cluster by contacting existing members. An address is HOST or \
             HOST:PORT, where PORT is the gossip port (usually 7946). The join succeeds if at least one \
             member answers.",
        )
        .after_help("fyrd join 10.0.0.1 10.0.0.2:7946")
        .override_usage("join [options] address ...")
        .arg(flags::boolean(
            "replay",
            "Replay the cluster's recent user events on this node.",
        ))
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let (flags, words) = flags::parse_interspersed(define, words)?;
    if words.is_empty() {
        return Err(Failure::Usage(Some(
            "At least one address to join must be specified.",
        )));
    }
    let addresses: Vec<String> = words
        .iter()
        .map(|word| rpc::utf8_argument(word))
        .collect::<Result<_, _>>()?;
    for hint in addresses
        .iter()
        .filter_map(|address| seeds::syntax_hint(address, ""))
    {
        terminal.hint(&format!("Warning: {hint}"));
    }

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let join = client.try_join(addresses, flags.is_set("replay"));
        let joined = Progress::start().wait(terminal, "joining", join).await;
        let (joined, error) = joined.map_err(rpc::failed(FAILURE))?;
        if !joined.advice.is_empty() {
            terminal.line(format!("{FAILURE}: {error}"));
            terminal.help(&format!("{}.\n", joined.advice));
            return Err(Failure::Exit(FAILED));
        }
        if !error.is_empty() {
            return Err(rpc::failed(FAILURE)(ClientError::Refused(error)));
        }

        terminal.line(format!(
            "Successfully joined cluster by contacting {} nodes.",
            joined.num
        ));
        // The errors follow the line above, because scripts read only that line.
        for reason in &joined.failed {
            terminal.help(&format!("{reason}\n"));
        }
        Ok(())
    })
}
