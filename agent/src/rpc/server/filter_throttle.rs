//! Shares CPU time among the member filters of all read-only clients. Each filter has a budget, but a stream of them
//! would still keep the gossip thread busy.

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Mutex;

use crate::cpu_time;

/// The CPU time after which filters pause. Shorter pauses would only slow down cheap filters.
const CPU_TIME_PER_PAUSE: Duration = Duration::from_millis(5);

/// Lets filters run one at a time, and for at most half of the time. It holds the CPU time since the last pause.
#[derive(Clone, Default)]
pub(super) struct FilterThrottle(Rc<Mutex<Duration>>);

impl FilterThrottle {
    /// Runs `filter` after those that were waiting before it.
    pub(super) async fn run<T>(&self, filter: impl FnOnce() -> T) -> T {
        let mut used = self.0.lock().await;
        if *used >= CPU_TIME_PER_PAUSE {
            tokio::time::sleep(*used).await;
            *used = Duration::ZERO;
        }

        let start = cpu_time::of_thread();
        let result = filter();
        *used += cpu_time::of_thread().saturating_sub(start);
        result
    }
}
