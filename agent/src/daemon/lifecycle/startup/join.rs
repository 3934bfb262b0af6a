//! The first join (`-join`), and the seeds that the node keeps contacting afterwards.

use tokio::sync::watch;

use crate::daemon::config::options::Options;
use crate::daemon::lifecycle::shutdown::{EXIT_FAILURE, RunningAgent};
use crate::daemon::lifecycle::signals::Signal;
use crate::daemon::log::console::Console;
use crate::daemon::setup::Setup;
use crate::daemon::setup::own_address::AddressWaiter;
use fyrd_core::node::{Input, Node};
use fyrd_core::serf::{RetryJoin, Seeds};
use fyrd_runtime::driver::Handle;
use fyrd_runtime::panics;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::seeds::JoinError;

/// The advice that is added to the error of a failed first join, if the snapshot has members to rejoin.
const RETRY_JOIN_ADVICE: &str = "With -retry-join instead of -join (retry_join instead of start_join in a config \
    file), the agent would keep running and rejoin the members in its snapshot.";

/// The advice about a different key for an agent that exits, and so cannot take key commands.
const CONFIGURE_KEY_ADVICE: &str = "If the key was rotated, get the current key with 'fyrd keys export' on a host \
    that took part in the rotation, and configure it.";

/// What follows that advice for an agent with the default snapshot, which a new key does not find.
const RECOVER_ADVICE: &str = "If this host is returning to its cluster, it gets the events that it missed only if you keep \
    its configured key: start it with -retry-join instead of -join, and pipe the current key to 'fyrd keys recover'.";

/// Joins the members of `start_join`. Returns `None` if the start continues. Otherwise returns the join's
/// error, or the exit code after a signal.
pub(super) async fn first_join(
    setup: &Setup,
    running: &mut RunningAgent,
    has_members_to_rejoin: bool,
    console: &Console,
) -> Option<Result<u8, Problem>> {
    if setup.options.start_join.is_empty() {
        return None;
    }

    let replay = setup.node().replay;
    console.headline(&format!("Joining cluster...(replay: {replay})"));
    let agent = running.agent.clone();
    let joining = agent.0.seed_joiner.join_seeds(&setup.options.start_join, replay);
    tokio::pin!(joining);

    loop {
        tokio::select! {
            joined = &mut joining => match joined {
                Ok(joined) => {
                    let contacted = joined.contacted;
                    console.detail(&format!("Join completed. Synced with {contacted} initial agents"));
                    return None;
                }
                Err(error) => {
                    // Only causes also reach the log of a host that boots unattended.
                    let advice = join_advice(setup, &agent.0.driver, &error, has_members_to_rejoin).await;
                    return Some(Err(Problem::from(error.to_string()).with_causes(advice)));
                }
            },
            panicked = panics::failure() => return Some(Err(panicked.into())),
            signal = running.signals.next() => {
                console.headline(&format!("Caught signal: {}", signal.as_str()));
                if signal != Signal::Hangup {
                    return Some(Ok(EXIT_FAILURE));
                }
                // The reload itself runs after the start.
                running.reloader.request();
            }
        }
    }
}

/// The advice for a failed first join: about the key if that can be the cause, and otherwise about `-retry-join`.
async fn join_advice(
    setup: &Setup,
    driver: &Handle,
    error: &JoinError,
    has_members_to_rejoin: bool,
) -> Vec<String> {
    let mut lines = Vec::new();
    if matches!(driver.read(Node::key_may_explain_failed_join).await, Ok(true)) {
        // A failed start prints no log, so the error has to say which key was used.
        lines.extend(driver.key_store().join_hint());
    }

    // Even a host that has the key gets this advice, because `keys use` needs a running agent.
    if !lines.is_empty() || matches!(error, JoinError::OtherKey { .. }) {
        let has_default_snapshot = setup.snapshot.is_some() && setup.options.snapshot_path.is_empty();
        lines.push(if has_default_snapshot {
            format!("{CONFIGURE_KEY_ADVICE} {RECOVER_ADVICE}")
        } else {
            CONFIGURE_KEY_ADVICE.to_owned()
        });
    } else if has_members_to_rejoin {
        lines.push(RETRY_JOIN_ADVICE.to_owned());
    }
    lines
}

/// Gives the node its seeds once the host has an address, and again when a reload changes them.
pub(super) async fn forward_seeds(
    driver: Handle,
    mut seeds: watch::Receiver<Seeds>,
    offline: Option<AddressWaiter>,
) {
    if let Some(offline) = offline {
        offline.wait().await;
    }
    seeds.mark_changed();
    while seeds.changed().await.is_ok() {
        let latest = seeds.borrow_and_update().clone();
        // An error means that the node has stopped. The agent then exits, too.
        let _ = driver.send_input(Input::Seeds(latest)).await;
    }
}

/// The seeds that the node keeps contacting after the start, from `start_join` and `retry_join`.
pub(super) fn seeds_from_options(options: &Options) -> Seeds {
    let max = u64::try_from(options.retry_max_attempts).ok();
    Seeds {
        joined: options.start_join.clone(),
        retry: (!options.retry_join.is_empty()).then(|| RetryJoin {
            names: options.retry_join.clone(),
            every: options.retry_interval,
            max: max.filter(|max| *max > 0),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_max_attempts_limits_join_retries_only_if_it_is_positive() {
        for (retry_max_attempts, expected) in [(-1, None), (0, None), (1, Some(1))] {
            let options = Options {
                retry_join: vec!["seed".to_owned()],
                retry_max_attempts,
                ..Options::default()
            };
            assert_eq!(seeds_from_options(&options).retry.unwrap().max, expected);
        }
        assert!(seeds_from_options(&Options::default()).retry.is_none());
    }
}
