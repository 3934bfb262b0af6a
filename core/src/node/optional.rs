//! Decides which commits are *optional*: the store may keep them in memory until its next write, unless a handler or
//! subscriber gets one of their queries (docs/internals/storage.md#optional-commits).
//!
//! See [`crate::node`] for the terms *record* and *commit*.

use std::time::Duration;

use crate::serf::memory::{InstallRecord, Marks, Record};
use crate::time::Time;

/// The longest time for which an optional commit stays in memory.
pub(super) const OPTIONAL_COMMIT_DELAY: Duration = Duration::from_mins(10);

/// Tracks whether anything since the last commit must be stored promptly.
#[derive(Debug)]
pub(super) struct OptionalCommits {
    is_next_required: bool,
    /// The clocks of the last commit that was not optional.
    required_clocks: Marks,
    /// The install record of the last commit, without the times that always advance.
    install: Option<InstallRecord>,
    /// The time of the oldest optional commit that the store may still have in memory.
    waiting_since: Option<Time>,
}

impl OptionalCommits {
    /// `stored` are the clocks with which the node starts.
    pub fn new(stored: Marks) -> Self {
        OptionalCommits {
            is_next_required: false,
            required_clocks: stored,
            install: None,
            waiting_since: None,
        }
    }

    /// Makes the next commit a required one.
    pub fn require(&mut self) {
        self.is_next_required = true;
    }

    /// Requires the next commit unless this record is about queries.
    pub fn note_record(&mut self, record: &Record) {
        self.is_next_required |= !matches!(record, Record::Query(_) | Record::ForgetQueries(_));
    }

    /// Ends a commit with these clocks and this install record. Returns true if it is optional. `max_lag` says how far
    /// the stored query clock may fall behind; it is costly, and called only if that would.
    pub fn finish_commit(
        &mut self,
        now: Time,
        clocks: Marks,
        install: InstallRecord,
        max_lag: impl FnOnce() -> u64,
    ) -> bool {
        let install = Some(without_times(install));
        let stored = self.required_clocks;
        let lag = clocks.query.saturating_sub(stored.query);
        let is_optional = !self.is_next_required
            && install == self.install
            && (clocks.incarnation, clocks.member, clocks.event)
                == (stored.incarnation, stored.member, stored.event)
            && (lag == 0 || lag <= max_lag());

        self.is_next_required = false;
        self.install = install;
        if is_optional {
            self.waiting_since.get_or_insert(now);
        } else {
            self.required_clocks = clocks;
            self.waiting_since = None;
        }
        is_optional
    }

    /// Records that all commits so far are on the disk, or have been requested.
    pub fn stop_waiting(&mut self) {
        self.waiting_since = None;
    }

    /// The time at which the optional commits must be stored; `None` if none waits.
    pub fn deadline(&self) -> Option<Time> {
        self.waiting_since.map(|since| since + OPTIONAL_COMMIT_DELAY)
    }
}

fn without_times(install: InstallRecord) -> InstallRecord {
    InstallRecord {
        time: 0,
        recorded_at: Time::ZERO,
        last_contact: 0,
        ..install
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serf::memory::SeenEvent;
    use crate::wire::Founded;

    const MAX_LAG: u64 = 128;

    /// What a node has at its next commit.
    struct Next {
        commits: OptionalCommits,
        clocks: Marks,
        install: InstallRecord,
    }

    impl Next {
        /// The state after the first commit, which is never optional.
        fn new() -> Next {
            let mut next = Next {
                commits: OptionalCommits::new(Marks::default()),
                clocks: Marks::default(),
                install: InstallRecord::default(),
            };
            assert!(!next.is_optional());
            next
        }

        fn is_optional(&mut self) -> bool {
            self.commits
                .finish_commit(Time::ZERO, self.clocks, self.install, || MAX_LAG)
        }
    }

    #[test]
    fn received_queries_are_optional() {
        let mut next = Next::new();
        next.commits.note_record(&Record::Query((1, 1)));
        next.clocks.query = MAX_LAG;
        next.install.time = 5;
        next.install.last_contact = 5;
        assert!(next.is_optional());
        assert_eq!(next.commits.deadline(), Some(Time::ZERO + OPTIONAL_COMMIT_DELAY));
    }

    #[test]
    fn every_other_change_requires_one_commit() {
        let changes: [fn(&mut Next); 9] = [
            |next| next.commits.note_record(&Record::Event(SeenEvent::default())),
            |next| next.commits.note_record(&Record::ForgetMember("a".into())),
            |next| next.clocks.incarnation = 1,
            |next| next.clocks.member = 1,
            |next| next.clocks.event = 1,
            |next| next.clocks.query = MAX_LAG + 1,
            |next| next.install.since = Some(1),
            |next| next.install.floor = 1,
            |next| next.install.founded = Founded::from_iter([1]),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut next = Next::new();
            assert!(next.is_optional());
            change(&mut next);
            assert!(!next.is_optional(), "change {number}");
            assert_eq!(next.commits.deadline(), None, "change {number}");
            assert!(next.is_optional(), "after change {number}");
        }
    }
}
