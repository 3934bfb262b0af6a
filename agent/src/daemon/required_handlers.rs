//! Keeps a returning host out of service until its `required` handlers have succeeded for the events that it has missed
//! (docs/handlers.md#required-handlers).
//!
//! At its start, the agent cannot know whether it has missed an event. So it announces itself as unready, until it has
//! caught up.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use super::Agent;
use super::setup::Setup;
use crate::events::directory::HandlerDirectory;
use crate::events::handlers::REJOIN_TIMEOUT;
use crate::events::spec::HandlerSpec;
use fyrd_runtime::driver::Stopped;
use fyrd_runtime::members::list_trust::User;

const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The entries of the tag `unready` with which the node starts.
pub(super) fn entries_at_start(setup: &Setup) -> Vec<String> {
    let directory = &setup.options.handler_dir;
    // The start reports an unreadable directory later, when it loads the handlers.
    let files = (!directory.is_empty()).then(|| HandlerDirectory::read(Path::new(directory)).ok());
    let files = files.flatten().unwrap_or_default().handlers;
    let specs = setup.reloadable.handlers.iter().chain(&files);
    let required = specs.filter(|spec| spec.is_required_at(&setup.node().tags));
    required.map(HandlerSpec::unready_entry).collect()
}

/// Keeps the tag `unready` in step with the results of the required handlers, from the end of the catch-up on.
pub(super) async fn publish(agent: Agent) {
    let shared = &agent.0;
    while !shared.checks.unfinished_handlers().is_empty() && shared.uptime() < REJOIN_TIMEOUT {
        match has_caught_up(&agent).await {
            Ok(true) => break,
            Ok(false) => sleep(CATCH_UP_POLL_INTERVAL).await,
            Err(Stopped) => return,
        }
    }

    let mut changes = shared.handlers.ledger().subscribe();
    loop {
        if shared
            .checks
            .set_unfinished_handlers(shared.handlers.unready_entries())
        {
            shared.checks.tell(&agent);
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn has_caught_up(agent: &Agent) -> Result<bool, Stopped> {
    let (trust, ()) = agent.0.driver.read_with_list_trust(|_| ()).await?;
    Ok(trust.allows(User::Resumed) && agent.reporter().has_caught_up().await?)
}
