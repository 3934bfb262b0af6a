//! `event`: sends a user event.

use std::ffi::OsString;

use clap::Command;

use super::{Failure, Terminal, events, flags, rpc};
use crate::rpc::stats;
use crate::rpc::types::EventRequest;

pub(super) fn define() -> Command {
    Command::new("event")
        .about("Send a user event to the cluster")
        .long_about(
            "Broadcast a user event, with an optional payload, to all members. Each member runs its matching \
             event handlers. With -wait, the command shows each host's result, and exits with 0 only if the \
             event has succeeded everywhere.",
        )
        .after_help(
            "# Run the handlers for user:deploy, with v1.4.2 on their standard input\n\
             fyrd event deploy v1.4.2\n\n\
             # The same in a CI job, which fails unless all handlers succeed\n\
             fyrd event -wait deploy v1.4.2",
        )
        .override_usage("event [options] name payload")
        .arg(flags::boolean(
            "coalesce",
            "Let receivers coalesce events of this name that arrive in quick succession, and handle only the \
             last one. On by default; use -coalesce=false to deliver every event.",
        ))
        .args([
            flags::boolean(
                "wait",
                "Wait for the handlers on all hosts, and show their results.",
            ),
            flags::duration(
                "timeout",
                "10m",
                "With -wait: how long to wait. The handlers keep running afterwards.",
            ),
            events::require_argument(),
            flags::string("format", "text", "With -wait: the output format, text or json."),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    let (name, payload) = match flags.words() {
        [] => return Err(Failure::Usage(Some("An event name must be specified."))),
        [name] => (rpc::utf8_argument(name)?, None),
        [name, payload] => (rpc::utf8_argument(name)?, Some(payload)),
        _ => {
            let problem = "Too many command line arguments. Only a name and payload must be specified.";
            return Err(Failure::Usage(Some(problem)));
        }
    };
    let coalesce = flags.boolean("coalesce").unwrap_or(true);
    let event = EventRequest {
        coalesce,
        name: name.clone(),
        payload: rpc::payload(payload),
    };
    if flags.is_set("wait") {
        return events::wait::run(terminal, &flags, event);
    }
    if flags.duration("timeout").is_some()
        || flags.string("require").is_some()
        || flags.string("format").is_some()
    {
        return Err(Failure::Usage(Some("-timeout, -require and -format need -wait.")));
    }

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        client
            .event(event)
            .await
            .map_err(rpc::failed("Error sending event"))?;
        let stats = client.stats().await.unwrap_or_default();
        terminal.line(format!(
            "Event '{name}' dispatched! Coalescing enabled: {coalesce}"
        ));

        rpc::show_list_warnings(terminal, &stats);
        if stats::WAITING_FOR_JOIN.get(&stats).is_some() {
            terminal.help(
                "Note: the event waits for the agent to join its cluster and catch up. Its handlers on this host run within 60 s.\n",
            );
            if stats::SNAPSHOT_STATE.get(&stats) != Some(stats::RECORDING) {
                terminal.help(
                    "Warning: the agent has no working snapshot, so the event is lost if it stops before the join\n",
                );
            }
        }
        Ok(())
    })
}
