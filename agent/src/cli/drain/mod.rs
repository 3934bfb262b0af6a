//! `drain`: takes a host out of service, and puts it back.

mod announce;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use clap::Command;

use super::output::plural::counted;
use super::{Failure, Terminal, flags, rpc};
use crate::go::printable::word;
use crate::rpc::stats::{self, Stats};
use announce::{Propagation, announce};
use fyrd_runtime::members::ready::{DRAIN, MAINTENANCE, UNREADY, drain_tag_value};

/// The time that a server gets to pass its checks after a restart.
const DEFAULT_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// The time for load balancers to stop sending requests, and for servers to finish those in flight.
const DEFAULT_WAIT: Duration = Duration::from_secs(5);

pub(super) fn define() -> Command {
    Command::new("drain")
        .about("Take this host out of service, or put it back")
        .long_about(
            "Take this host out of service for maintenance. Load balancers and DNS names that Fyrd \
             manages stop using the host, but the agent remains a member. The command returns once the \
             change has reached the cluster and -wait has elapsed, so that requests in flight can \
             finish.\n\n\
             The agent sends the change to each live member over TCP, and the command warns if any does \
             not confirm it. With more than 16 other live members, the agent sends it to only one, and \
             gossip spreads it from there; if that member does not answer over UDP, the agent sends it to \
             16. If there are other live members and none confirms the change, the command fails, but the \
             change stays in effect on this host.\n\n\
             With -off, the agent runs the host's health checks and puts the host back in service when \
             they pass. If they do not pass within -timeout, the command lists the failing checks and \
             fails. The drain still ends, but the host stays out of service until the checks pass.\n\n\
             A drain is stored in the tag 'drain', so it also works with a Serf agent. It survives a \
             restart if the agent has a snapshot or a tags file; otherwise the command prints a warning.",
        )
        .after_help(
            "# Restart a web server without dropping requests\n\
             fyrd drain && systemctl restart nginx && fyrd drain -off",
        )
        .override_usage("drain [options]")
        .args([
            flags::boolean("off", "Put the host back in service."),
            flags::string(
                "reason",
                MAINTENANCE,
                "Reason for the drain, shown in the member list.",
            ),
            flags::duration(
                "wait",
                "5s",
                "Time to wait for load balancers to react and for requests in flight to finish.",
            ),
        ])
        .args([flags::duration(
            "timeout",
            "60s",
            "With -off: time to wait for the checks to pass. 0 skips the checks and puts the host back at \
             once.",
        )])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    if !flags.words().is_empty() {
        return Err(Failure::Usage(Some(
            "drain takes no arguments. To give a reason, use -reason=TEXT.",
        )));
    }
    let is_off = flags.boolean("off") == Some(true);
    if is_off && flags.string("reason").is_some() {
        return Err(Failure::Usage(Some("-reason cannot be used with -off.")));
    }

    let time = |name: &str, default| match flags.duration(name).map(|time| u64::try_from(time.nanos)) {
        None => Ok(default),
        Some(Ok(nanos)) => Ok(Duration::from_nanos(nanos)),
        Some(Err(_)) => Err(Failure::error(format!("Error: -{name} must not be negative"))),
    };
    let wait = time("wait", DEFAULT_WAIT)?;
    let timeout = time("timeout", DEFAULT_CHECK_TIMEOUT)?;
    let reason = drain_tag_value(flags.string("reason").unwrap_or_default());

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let (changed, failure) = if !is_off {
            let tags = BTreeMap::from([(DRAIN.to_owned(), reason)]);
            (client.tags(tags, Vec::new()).await, "Error setting tags")
        } else if timeout.is_zero() {
            (
                client.tags(BTreeMap::new(), vec![DRAIN.to_owned()]).await,
                "Error setting tags",
            )
        } else {
            (
                client.end_drain(timeout).await,
                "Error putting this host into service",
            )
        };
        changed.map_err(rpc::failed(failure))?;

        let stats = rpc::stats(&mut client).await?;
        let propagation = announce(&flags, &mut client, &stats).await?;
        if propagation == Propagation::Nobody {
            warn_if_unsaved(terminal, &stats);
            let state = if is_off { "no longer drained" } else { "drained" };
            return Err(Failure::error(format!(
                "Error: this host is {state}, but no other member could be told. Check the network with 'fyrd ping', \
                 then run the command again"
            )));
        }

        if is_off {
            terminal.line(undrained_message(&stats));
            warn_if_unconfirmed(terminal, propagation);
            warn_if_unsaved(terminal, &stats);
            if stats::STARTS_DRAINED.get(&stats).is_some() {
                terminal.help(
                    "Warning: the configuration sets the tag 'drain', so this host will be drained again \
                     when the agent restarts; remove the tag from the configuration\n",
                );
            }
            return Ok(());
        }

        terminal.line(match propagation {
            Propagation::Cluster => "The cluster knows that this host is drained",
            _ => "This host is drained",
        });
        warn_if_unconfirmed(terminal, propagation);
        if !warn_if_unsaved(terminal, &stats)
            && let Some(warning) = persistence_warning(&stats)
        {
            terminal.help(&format!("Warning: {warning}\n"));
        }

        tokio::time::sleep(wait).await;
        Ok(())
    })
}

fn warn_if_unconfirmed(terminal: &mut Terminal<'_>, propagation: Propagation) {
    if let Propagation::AllBut(unconfirmed) = propagation {
        terminal.help(&format!(
            "Warning: {} may not know of this change yet. If UDP is blocked, it can \
             take minutes to reach all load balancers. Check the network with 'fyrd ping -all'\n",
            counted(unconfirmed, "member")
        ));
    }
}

/// Warns if the agent could not save the last change of the drain. Returns true if it has warned.
pub(super) fn warn_if_unsaved(terminal: &mut Terminal<'_>, stats: &Stats) -> bool {
    let reason = stats::DRAIN_UNSAVED.get(stats);
    if let Some(reason) = reason {
        terminal.help(&format!(
            "Warning: this change could not be saved and will be lost when the agent restarts ({}). Fix the \
             cause, then run the command again\n",
            word(reason)
        ));
    }
    reason.is_some()
}

/// The message after the end of a drain.
fn undrained_message(stats: &Stats) -> String {
    match stats.get(stats::TAGS).and_then(|tags| tags.get(UNREADY)) {
        None => "This host is in service".to_owned(),
        Some(failing) => format!("This host is not drained, but checks fail: {}", word(failing)),
    }
}

/// The reason why a restart of the agent ends the drain; `None` if the drain survives it.
fn persistence_warning(stats: &Stats) -> Option<&'static str> {
    if !stats.contains_key(stats::FYRD) {
        return Some("this is a Serf agent; unless it has a tags file, the drain ends when it restarts");
    }
    if stats::TAGS_FILE.get(stats).is_some() {
        return None;
    }
    match stats::SNAPSHOT_STATE.get(stats) {
        Some(stats::RECORDING) => None,
        Some(_) => Some("the snapshot is not being written, so the drain may end when the agent restarts"),
        None => Some("this agent has neither a snapshot nor a tags file, so the drain ends when it restarts"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(entries: &[(&str, &str, &str)]) -> Stats {
        let mut stats = Stats::new();
        for (group, key, value) in entries {
            let group = stats.entry((*group).to_owned()).or_default();
            group.insert((*key).to_owned(), (*value).to_owned());
        }
        stats
    }

    #[test]
    fn warns_if_a_drain_would_not_survive_a_restart() {
        let fyrd = ("fyrd", "profile", "lan");
        for (entries, expected) in [
            (&[("agent", "name", "a")][..], Some("this is a Serf agent")),
            (&[fyrd], Some("neither a snapshot nor a tags file")),
            (&[fyrd, ("fyrd", "tags_file", "/a")], None),
            (&[fyrd, ("snapshot", "state", "recording")], None),
            (
                &[fyrd, ("snapshot", "state", "degraded")],
                Some("is not being written"),
            ),
        ] {
            let warning = persistence_warning(&stats(entries));
            let fits = match expected {
                Some(text) => warning.is_some_and(|warning| warning.contains(text)),
                None => warning.is_none(),
            };
            assert!(fits, "{entries:?}: {warning:?}");
        }
    }

    #[test]
    fn a_host_with_failing_checks_is_not_reported_as_in_service() {
        assert_eq!(undrained_message(&stats(&[])), "This host is in service");
        assert_eq!(
            undrained_message(&stats(&[("tags", "unready", "web,disk")])),
            "This host is not drained, but checks fail: web,disk"
        );
    }
}
