//! Holds the runs (jobs) of one `once` handler that this host has not executed, but may have to later. A job
//! is *watched* if another member owns it, because that member may be down without being listed as failed
//! yet. It is *deferred* if this host is out of contact with its cluster and cannot tell who owns it.
//!
//! See [`crate::events`] for the terms *job* and *owner*.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fyrd_core::swim::Outage;
use fyrd_core::time::Time;

/// The maximum number of watched jobs for one handler. The same limit applies to deferred jobs.
pub(super) const STANDBY_JOBS_MAX: usize = 4096;

/// How long a job of another owner is remembered. It exceeds the longest suspicion timeout in a large `wan`
/// cluster.
const STANDBY_RETENTION: Duration = Duration::from_secs(30 * 60);

/// A takeover covers at least this much time before the owner was declared failed, because jobs from then may
/// still have been queued or running.
const MIN_TAKEOVER_LOOKBACK: Duration = Duration::from_secs(10);

/// The jobs, of type `J`, that this host may have to run later. Both queues have the oldest job first.
#[derive(Debug)]
pub(super) struct StandbyJobs<J> {
    /// The recent jobs that other members own.
    watched: VecDeque<WatchedJob<J>>,
    /// The assignment time of the newest job that was evicted because `watched` was full.
    last_evicted_assigned_at: Option<Time>,
    /// The jobs whose owner is unknown until this host is back in contact with its cluster.
    deferred: VecDeque<J>,
}

/// A job that another member owns.
#[derive(Debug)]
pub(super) struct WatchedJob<J> {
    pub job: J,
    pub owner: Arc<str>,
    assigned_at: Time,
}

/// The jobs that their failed owners may not have run.
#[derive(Debug)]
pub(super) struct OrphanedJobs<J> {
    pub jobs: VecDeque<WatchedJob<J>>,
    /// True if further jobs from the outage are missing, because they were evicted from a full queue.
    pub has_overflowed: bool,
}

impl<J> Default for StandbyJobs<J> {
    fn default() -> Self {
        StandbyJobs {
            watched: VecDeque::new(),
            last_evicted_assigned_at: None,
            deferred: VecDeque::new(),
        }
    }
}

impl<J> StandbyJobs<J> {
    /// Remembers a job that another member owns. If the queue is full, evicts the oldest job, which has most
    /// likely run.
    pub fn remember_for_takeover(&mut self, now: Time, job: J, owner: Arc<str>) {
        let expired = self
            .watched
            .partition_point(|it| it.assigned_at + STANDBY_RETENTION < now);
        self.watched.drain(..expired);
        if self.watched.len() >= STANDBY_JOBS_MAX {
            self.last_evicted_assigned_at = self.watched.pop_front().map(|oldest| oldest.assigned_at);
        }
        self.watched.push_back(WatchedJob {
            job,
            owner,
            assigned_at: now,
        });
    }

    pub fn has_jobs_of(&self, owner: &str) -> bool {
        self.watched.iter().any(|it| *it.owner == *owner)
    }

    /// Removes and returns the jobs that were assigned to a member during one of its outages, or shortly
    /// before.
    pub fn take_orphans(&mut self, outages: &[Outage]) -> OrphanedJobs<J> {
        let was_down = |owner: &str, time: Time| {
            let mut own = outages.iter().filter(|outage| *outage.member == *owner);
            own.any(|outage| time >= outage.last_alive.min(outage.declared - MIN_TAKEOVER_LOOKBACK))
        };
        let has_overflowed = match (self.watched.front(), self.last_evicted_assigned_at) {
            (Some(oldest), Some(overflow)) => was_down(&oldest.owner, overflow),
            _ => false,
        };
        let (jobs, others) = self
            .watched
            .drain(..)
            .partition(|it| was_down(&it.owner, it.assigned_at));
        self.watched = others;
        OrphanedJobs { jobs, has_overflowed }
    }

    /// Defers a job whose owner is unknown. If the queue is full, evicts and returns the oldest deferred job.
    pub fn defer(&mut self, job: J) -> Option<J> {
        self.deferred.push_back(job);
        if self.deferred.len() > STANDBY_JOBS_MAX {
            return self.deferred.pop_front();
        }
        None
    }

    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub fn take_deferred(&mut self) -> VecDeque<J> {
        std::mem::take(&mut self.deferred)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Time {
        Time::ZERO + Duration::from_secs(second)
    }

    /// The jobs to take over from a member that was declared failed at second 100, and whether any are missing.
    fn take_orphans_of(standby: &mut StandbyJobs<u64>, member: &str, last_alive: u64) -> (Vec<u64>, bool) {
        let orphans = standby.take_orphans(&[Outage {
            number: 1,
            member: member.into(),
            last_alive: at(last_alive),
            declared: at(100),
        }]);
        (
            orphans.jobs.iter().map(|it| it.job).collect(),
            orphans.has_overflowed,
        )
    }

    /// At least those of the last `MIN_TAKEOVER_LOOKBACK` are taken over.
    #[test]
    fn runs_assigned_since_a_failed_owner_was_last_alive_are_taken_over_once() {
        for (last_alive, expected) in [(40, vec![40, 89, 90]), (99, vec![90])] {
            let mut standby = StandbyJobs::default();
            for (second, owner) in [(39, "a"), (40, "a"), (89, "a"), (90, "a"), (95, "b")] {
                standby.remember_for_takeover(at(second), second, owner.into());
            }
            assert_eq!(take_orphans_of(&mut standby, "a", last_alive), (expected, false));
            assert_eq!(take_orphans_of(&mut standby, "a", last_alive), (vec![], false));
        }
    }

    #[test]
    fn overflow_is_reported_only_if_an_evicted_run_needed_a_takeover() {
        for (last_alive, count, has_overflowed) in [(40, 1, false), (10, STANDBY_JOBS_MAX, true)] {
            let mut standby = StandbyJobs::default();
            for second in std::iter::repeat_n(10, STANDBY_JOBS_MAX).chain([50]) {
                standby.remember_for_takeover(at(second), second, "a".into());
            }
            assert_eq!(take_orphans_of(&mut standby, "b", 0), (vec![], false));
            let (jobs, overflowed) = take_orphans_of(&mut standby, "a", last_alive);
            assert_eq!(
                (jobs.len(), jobs.last(), overflowed),
                (count, Some(&50), has_overflowed)
            );
        }
    }

    #[test]
    fn runs_of_other_hosts_are_forgotten_after_the_retention_time() {
        let mut standby = StandbyJobs::default();
        standby.remember_for_takeover(at(0), 0, "a".into());
        standby.remember_for_takeover(at(1) + STANDBY_RETENTION, 1, "b".into());
        assert_eq!(
            (standby.has_jobs_of("a"), standby.has_jobs_of("b")),
            (false, true)
        );
    }

    #[test]
    fn full_queue_of_deferred_runs_evicts_the_oldest() {
        let mut standby = StandbyJobs::default();
        let evicted: Vec<_> = (0..STANDBY_JOBS_MAX + 2)
            .filter_map(|job| standby.defer(job))
            .collect();
        assert_eq!(evicted, [0, 1]);
        assert_eq!(standby.take_deferred().len(), STANDBY_JOBS_MAX);
        assert!(!standby.has_deferred());
    }
}
