//! Lets a node that is alone fetch the events that it has missed from one target first
//! (docs/internals/membership.md#joins). Concurrent push/pulls would each bring a copy, and on a slow link
//! all of them can time out. After the first, range digests make the others small.
//!
//! See [`crate::swim::exchange`] for the terms *download* and *target*.

use std::net::SocketAddr;

use super::ranges;
use crate::swim::Context;
use crate::swim::delegate::JoinId;
use crate::swim::members::Members;
use crate::swim::timers::Timer;

/// A second download may begin after `tcp_timeout` divided by this number.
const SECOND_DOWNLOAD_DIVISOR: u32 = 6;

/// A target that has answered, and is ready for its push/pull.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadyTarget {
    pub join: JoinId,
    pub addr: SocketAddr,
    pub accepts_ranges: bool,
}

/// The state of the one download that may run beside another, in case the first peer is slow or drops large
/// packets. It is not repeated, because this node's own link may be too slow for two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SecondDownload {
    #[default]
    NotDue,
    Due,
    Used,
}

/// Decides when the push/pull with each ready target begins, across all joins.
#[derive(Debug, Default)]
pub(super) struct Downloads {
    waiting: Vec<ReadyTarget>,
    running: Vec<ReadyTarget>,
    second: SecondDownload,
}

impl Downloads {
    pub fn push(&mut self, target: ReadyTarget) {
        self.waiting.push(target);
    }

    /// Takes the targets whose push/pull may begin now. Previews carry no events, and never wait.
    pub fn take_due(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        is_preview: bool,
    ) -> Vec<ReadyTarget> {
        if is_preview || !expects_download(cx, members) {
            return std::mem::take(&mut self.waiting);
        }
        let next = self.take_next(cx);
        self.running.extend(next);
        Vec::from_iter(next)
    }

    /// Handles [`Timer::SecondDownload`].
    pub fn allow_second(&mut self) {
        self.second = SecondDownload::Due;
    }

    /// Records that a join is done with `addr`. If this node is still alone, that address has not helped, so
    /// other joins try it last.
    pub fn end(&mut self, join: JoinId, addr: SocketAddr) {
        self.running
            .retain(|target| (target.join, target.addr) != (join, addr));
        self.waiting.sort_by_key(|target| target.addr == addr);
    }

    fn take_next(&mut self, cx: &mut Context<'_>) -> Option<ReadyTarget> {
        let is_idle = |target: &ReadyTarget| self.running.iter().all(|other| other.addr != target.addr);
        let next = self.waiting.iter().position(is_idle)?;

        if self.running.is_empty() {
            self.schedule_second(cx);
        } else if self.second == SecondDownload::Due {
            self.second = SecondDownload::Used;
        } else {
            return None;
        }
        Some(self.waiting.remove(next))
    }

    fn schedule_second(&mut self, cx: &mut Context<'_>) {
        if self.second != SecondDownload::Used {
            self.second = SecondDownload::NotDue;
            let delay = cx.config.profile.tcp_timeout / SECOND_DOWNLOAD_DIVISOR;
            cx.timers.set(cx.now + delay, Timer::SecondDownload);
        }
    }
}

fn expects_download(cx: &Context<'_>, members: &Members) -> bool {
    ranges::are_enabled(cx)
        && !members.has_others()
        && !cx.delegate.skips_all_events()
        && ranges::knows_of_many_events(cx, members)
}
