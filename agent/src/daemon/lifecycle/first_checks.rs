//! Runs the health checks at the start, so that their results are in the tags before other members see the node.
//!
//! The tag `unready` lists the failing checks. The tag `drain`, with which an operator takes the host out of
//! service, is restored here too.

use std::path::Path;
use std::time::Duration;

use tracing::warn;

use super::boot;
use super::signals::Signals;
use crate::checks::Checks;
use crate::daemon::required_handlers;
use crate::daemon::setup::Setup;
use crate::daemon::tags::layers::set_or_remove;
use crate::daemon::tags::readiness::{
    add_drain, check_room_for_unready, log_kept_drain, with_failing_checks,
};
use crate::go;
use fyrd_core::node::NodeConfig;
use fyrd_keys::replace::is_sharing_violation;
use fyrd_runtime::members::ready::DRAIN;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::{self, Drain};

/// The time that an agent waits for the first results of its checks before it joins.
const FIRST_RESULTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the health checks, waits for their first results, and adds these to the tags with which the node
/// starts. Returns `None` if a signal stops the agent meanwhile. Calls `reload` for each SIGHUP.
pub(super) async fn start(
    setup: &mut Setup,
    signals: &mut Signals,
    reload: impl Fn(),
) -> Result<Option<Checks>, Problem> {
    restore_drain(setup)?;

    let required = required_handlers::entries_at_start(setup);
    let NodeConfig { name, tags, .. } = &mut setup.driver.endpoint.node;
    let checks = Checks::new(name.clone(), tags.clone());
    checks.set_unfinished_handlers(required);
    let specs = std::mem::take(&mut setup.reloadable.checks);
    boot::wait_for_web_servers(&checks, check_room_for_unready(tags));
    if specs.is_empty() && checks.is_empty() {
        return Ok(Some(checks));
    }

    check_room_for_unready(tags).map_err(|problem| problem.about("Failed to start the Serf agent"))?;
    checks.replace(specs);
    tokio::select! {
        () = checks.first_results(FIRST_RESULTS_TIMEOUT) => {}
        () = signals.wait_for_stop(reload) => {
            checks.finish().await;
            return Ok(None);
        }
    }

    *tags = with_failing_checks(tags, &checks);
    checks.learn_tags(tags);
    Ok(Some(checks))
}

/// Applies the drain in the snapshot, or removes it if an edit of the tags file has replaced it.
fn restore_drain(setup: &mut Setup) -> Result<(), Problem> {
    let NodeConfig { name, tags, .. } = &mut setup.driver.endpoint.node;
    let Some(path) = setup.snapshot.as_deref() else {
        return Ok(());
    };
    let Some(drain) = read_drain(path, name)? else {
        return Ok(());
    };
    let has_checks = !setup.reloadable.checks.is_empty();
    let Some(tags_file) = &setup.tags_file else {
        add_drain(tags, drain.reason, has_checks);
        return Ok(());
    };

    let layers = &mut setup.tag_layers;
    match layers.run_time.get(DRAIN) {
        Some(value) if *value == drain.reason => layers.starts_with_command_drain = drain.overrides_tags_file,
        None if drain.overrides_tags_file => {
            log_kept_drain(tags_file);
            add_drain(tags, drain.reason, has_checks);
            set_or_remove(&mut layers.run_time, DRAIN, tags.get(DRAIN));
            layers.starts_with_command_drain = true;
        }
        _ => {
            if let Err(error) = snapshot::store_drain(path, name, None) {
                let reason = go::os_error(&error);
                warn!(target: "agent", "Failed to remove an ended drain from the snapshot {}: {reason}", path.display());
            }
        }
    }
    Ok(())
}

/// The drain in a snapshot. A file that another program holds fails the start, because a later start
/// can read it. Other errors may be permanent, so they cause only a warning.
fn read_drain(path: &Path, node: &str) -> Result<Option<Drain>, Problem> {
    snapshot::stored_drain(path, node).or_else(|error| {
        let problem = format!("Failed to read the drain state in the snapshot {}: {}", path.display(), go::os_error(&error));
        if is_sharing_violation(&error) {
            return Err(problem.into());
        }
        warn!(target: "agent", "{problem}; starting without it. Run 'fyrd drain' or 'fyrd drain -off' to replace it");
        Ok(None)
    })
}
