//! `tags`: changes the agent's tags while it runs.

use std::ffi::OsString;

use clap::Command;

use super::{Failure, Terminal, drain, flags, rpc};
use crate::rpc::stats;
use fyrd_runtime::members::ready::DRAIN;

pub(super) fn define() -> Command {
    Command::new("tags")
        .about("Change the agent's tags")
        .long_about(
            "Change the tags of the running agent and broadcast them to the cluster. Deletions are applied \
             first.\n\n\
             Changes are lost when the agent restarts, unless it runs with -tags-file. A configured tag \
             that you delete always returns at the restart.",
        )
        .after_help("fyrd tags -set role=web -set version=1.4.2 -delete canary")
        .override_usage("tags [options] ...\ntags [-set key=value]... [-delete key]...")
        .args(rpc::arguments())
        .arg(flags::list(
            "set",
            "<key>=<value>",
            "Add or update a tag. Can be repeated.",
        ))
        .arg(flags::list(
            "delete",
            "<key>",
            "Delete a tag, if it exists. Can be repeated.",
        ))
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse_only_flags(define, words)?;
    let set = flags.list("set");
    let delete = flags.list("delete");
    if set.is_empty() && delete.is_empty() {
        return Err(Failure::Usage(None));
    }

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let set = rpc::key_values(&set)?;
        let changes_drain = set.keys().chain(&delete).any(|name| name == DRAIN);
        let deleted: Vec<String> = delete
            .iter()
            .filter(|name| !set.contains_key(*name))
            .cloned()
            .collect();

        client
            .tags(set, delete)
            .await
            .map_err(rpc::failed("Error setting tags"))?;
        terminal.line("Successfully updated agent tags");

        if (changes_drain || !deleted.is_empty())
            && let Ok(stats) = client.stats().await
        {
            if changes_drain {
                drain::warn_if_unsaved(terminal, &stats);
            }
            let configured = stats::CONFIGURED_TAGS.get(&stats);
            let configured = configured.into_iter().flat_map(|names| names.split(", "));
            for name in configured.filter(|name| deleted.iter().any(|deleted| deleted == name)) {
                terminal.help(&format!(
                    "Warning: the tag '{name}' is in the configuration, and returns when the agent restarts\n"
                ));
            }
        }
        Ok(())
    })
}
