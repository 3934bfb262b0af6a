//! The rejoin wait: members that have left may be rebooting, and a key change would lock them out.
//!
//! The agent waits, and the command explains the delay.

use std::time::Duration;

use crate::cli::Terminal;
use crate::rpc::types::{RotateEvent, RotateResponse};
use fyrd_core::rotation::REJOIN_WAIT;
use fyrd_core::serf::MemberStatus;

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

    /// Prints the notice if the agent has begun to wait for a member that has left.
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
