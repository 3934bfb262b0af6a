//! `force-leave`: marks a failed member as left.

use std::ffi::OsString;
use std::time::Duration;

use clap::Command;

use super::flags::{self, Flags};
use super::{Failure, Terminal, rpc};
use crate::go::printable;
use crate::rpc::client::Client;
use crate::rpc::types::MembersFilteredRequest;

const SPLIT_BRAIN_WARNING: &str = "Warning: quorums no longer count these members. If they are still running behind a network \
    partition, both sides can now have a majority until the partition ends.\n";

pub(super) fn define() -> Command {
    Command::new("force-leave")
        .about("Mark a failed member as \"left\"")
        .long_about(
            "Mark a failed member as left. The cluster stops trying to reconnect to it, and quorums and key \
             rotations no longer count it. Use this for hosts that will not come back. A member that is \
             still running stays in the cluster.",
        )
        .after_help(
            "# Remove a decommissioned host from the member list\n\
             fyrd force-leave -prune web-3\n\
             # Clear all hosts that have been down for an hour, such as spot instances\n\
             fyrd force-leave -failed-for=1h",
        )
        .override_usage("force-leave [options] name")
        .args([
            flags::boolean("prune", "Also remove the member from the member list."),
            flags::duration(
                "failed-for",
                "1h",
                "Instead of one named member, select all members that failed at least this long ago, and \
                 the hosts that are no longer listed but still block a key change. Print their names. Do not use this on the smaller side of a network partition: that side \
                 would stop counting the other members, so both sides would have a quorum.",
            ),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    if let Some(age) = flags.duration("failed-for") {
        return clear_failed(terminal, &flags, age.nanos);
    }
    let [name] = flags.words() else {
        return Err(Failure::Usage(Some(
            "A node name must be specified to force leave.",
        )));
    };
    let name = rpc::utf8_argument(name)?;

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let hint = if terminal.shows_hints() {
            no_effect_warning(&mut client, &name).await
        } else {
            None
        };
        client
            .force_leave(name, flags.is_set("prune"))
            .await
            .map_err(rpc::failed("Error force leaving"))?;
        if let Some(hint) = &hint {
            terminal.hint(hint);
        }
        Ok(())
    })
}

fn clear_failed(terminal: &mut Terminal<'_>, flags: &Flags, nanos: i64) -> Result<(), Failure> {
    if !flags.words().is_empty() {
        return Err(Failure::Usage(Some(
            "Give either a node name or -failed-for, not both.",
        )));
    }
    let age = u64::try_from(nanos).map(Duration::from_nanos);
    let age = age.map_err(|_| Failure::error("Error: -failed-for must not be negative".to_owned()))?;

    rpc::with_agent(flags, terminal, async |terminal, mut client| {
        let names = client
            .force_leave_failed_members(age, flags.is_set("prune"))
            .await;
        let names = names.map_err(rpc::failed("Error force leaving"))?;

        for name in &names {
            terminal.line(printable::word(name));
        }
        if names.is_empty() {
            terminal.hint("No member has been down for that long");
        } else {
            terminal.help(SPLIT_BRAIN_WARNING);
        }
        Ok(())
    })
}

/// The reason why the member will not be listed as left, if there is one. The agent itself accepts every name.
async fn no_effect_warning(client: &mut Client, name: &str) -> Option<String> {
    // If the agent does not answer, the command itself reports the error.
    let members = client
        .counted_members(MembersFilteredRequest::default())
        .await
        .ok()?;
    match members.all().find(|member| member.name == name) {
        None => Some(format!(
            "Warning: there is no member named '{name}'. If such a host has blocked a key change, it no longer does"
        )),
        Some(member) if member.status == "alive" => Some(format!(
            "Warning: '{name}' is alive, and remains a member as long as its agent is running"
        )),
        Some(_) => None,
    }
}
