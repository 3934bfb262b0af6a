//! The rejoin wait: members that have left may be rebooting, and a key change would lock them out.
//!
//! `use` and `remove` wait here. In a rotation the agent waits, and the command only explains the delay.

use std::time::{Duration, Instant};

use crate::cli::Terminal;
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::stats;
use crate::rpc::types::{RotateEvent, RotateResponse};
use fyrd_core::rotation::{REJOIN_WAIT, rejoin_wait_cutoff};
use fyrd_core::serf::MemberStatus;

/// Waits until the agent reports no member as restarting, which it does for two minutes after a leave or
/// its own start. `timeout` is the value of `-timeout`, if that is given.
pub(super) async fn wait_for_restarting_members(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    timeout: Option<Duration>,
) -> Result<(), ClientError> {
    let end = Instant::now() + total_wait(timeout);
    let mut notice = WaitNotice::new(timeout.unwrap_or(REJOIN_WAIT));
    let mut last_shown = String::new();

    while Instant::now() < end
        && let Some(names) = stats::RESTARTING.get(&client.stats().await?).map(str::to_owned)
    {
        if names != last_shown {
            terminal.help(&format!(
                "Waiting for members that may be restarting: {}\n",
                word(&names)
            ));
            last_shown = names;
        }
        notice.print_once(terminal);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Tells the operator once how long the wait can last, and how to end it.
pub(super) struct WaitNotice {
    wait: Duration,
    is_printed: bool,
}

impl WaitNotice {
    /// `wait` applies unless the agent confirms another one. It is capped, because `use` and `remove`
    /// never wait longer than [`REJOIN_WAIT`].
    pub fn new(wait: Duration) -> WaitNotice {
        WaitNotice {
            wait: wait.min(REJOIN_WAIT),
            is_printed: false,
        }
    }

    /// Prints the notice if an ordinary rotation has begun to wait for a member that has left.
    pub fn handle_response(&mut self, terminal: &mut Terminal<'_>, response: &RotateResponse) {
        if response.rejoin_wait > 0 {
            self.wait = Duration::from_nanos(response.rejoin_wait);
        }
        let has_left = |status: &String| status == MemberStatus::Left.as_str();
        if response.event == RotateEvent::Waiting && response.doubts.values().any(has_left) {
            self.print_once(terminal);
        }
    }

    fn print_once(&mut self, terminal: &mut Terminal<'_>) {
        if self.is_printed {
            return;
        }
        self.is_printed = true;
        terminal.help(&format!(
            "Each member that has left gets up to {} s to return. If it is gone for good, \
             'fyrd force-leave -prune NAME' ends the wait.\n",
            self.wait.as_secs_f64()
        ));
    }
}

/// The limit of the wait for all members together. The default allows for those that leave meanwhile, as a
/// rotation does.
fn total_wait(timeout: Option<Duration>) -> Duration {
    match timeout {
        Some(timeout) => timeout.min(REJOIN_WAIT),
        None => rejoin_wait_cutoff(REJOIN_WAIT) + REJOIN_WAIT,
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_wait_allows_for_consecutive_reboots() {
        for (timeout, seconds) in [(None, 360), (Some(30), 30), (Some(600), 120)] {
            assert_eq!(total_wait(timeout.map(Duration::from_secs)).as_secs(), seconds);
        }
    }
}
