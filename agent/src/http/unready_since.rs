//! Remembers since when each member has been unready or drained. The node knows only when a member came or went, so
//! this module follows the events.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use fyrd_core::serf::{Member, MemberEventKind};
use fyrd_core::time::Time;
use fyrd_runtime::members::ready::has_ready_tags;

/// The live members whose tags name a failing check or a drain, each with the time at which that began.
#[derive(Debug, Default)]
pub(super) struct UnreadySince(RefCell<BTreeMap<Arc<str>, Option<Time>>>);

impl UnreadySince {
    /// Records a member event that happened at `at`.
    pub(super) fn record(&self, kind: MemberEventKind, members: &[Arc<Member>], at: Time) {
        let mut unready = self.0.borrow_mut();
        for member in members {
            let is_alive = matches!(kind, MemberEventKind::Join | MemberEventKind::Update);
            if !is_alive || has_ready_tags(&member.tags) {
                unready.remove(&member.name);
                continue;
            }
            // For a member that joins unready, the start time is unknown.
            let since = (kind == MemberEventKind::Update).then_some(at);
            unready.entry(Arc::clone(&member.name)).or_insert(since);
        }
    }

    /// When a member became unready or drained. `None` if it is ready, or was already unready when it joined.
    pub(super) fn since(&self, name: &str) -> Option<Time> {
        self.0.borrow().get(name).copied().flatten()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use fyrd_core::serf::{MemberStatus, RawAddr};
    use fyrd_runtime::members::ready::{DRAIN, UNREADY};

    #[test]
    fn a_member_is_unready_since_the_update_that_first_tagged_it() {
        let member = |tags: &[&str]| {
            [Arc::new(Member {
                name: "n".into(),
                addr: RawAddr::V4([10, 0, 0, 1]),
                port: 7946,
                tags: tags.iter().map(|key| (key.to_string(), "x".to_owned())).collect(),
                status: MemberStatus::Alive,
                protocol: [1, 5, 2],
                delegate: [2, 5, 4],
            })]
        };
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let unready = UnreadySince::default();

        for (kind, tags, seconds, since) in [
            (MemberEventKind::Join, &[][..], 1, None),
            (MemberEventKind::Update, &[UNREADY], 2, Some(2)),
            (MemberEventKind::Update, &[UNREADY, DRAIN], 3, Some(2)),
            (MemberEventKind::Update, &["role"], 4, None),
            (MemberEventKind::Update, &[DRAIN], 5, Some(5)),
            (MemberEventKind::Failed, &[DRAIN], 6, None),
            (MemberEventKind::Join, &[DRAIN], 7, None),
            (MemberEventKind::Update, &[DRAIN, "role"], 8, None),
        ] {
            unready.record(kind, &member(tags), at(seconds));
            assert_eq!(unready.since("n"), since.map(at), "{seconds}");
        }
    }
}
