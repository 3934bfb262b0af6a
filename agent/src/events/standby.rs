//! The jobs of one `once` handler that this host has not run, and may yet have to: their owner may be down without being
//! listed as failed, or this host is isolated and cannot tell who owns them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fyrd_core::swim::Outage;
use fyrd_core::time::Time;

/// The maximum number of watched jobs for one handler, and that of kept ones.
pub(super) const STANDBY_JOBS_MAX: usize = 4096;

/// The time for which a job of another owner is remembered. It covers an unconfirmed suspicion in a large `wan` cluster.
const STANDBY_RETENTION: Duration = Duration::from_secs(30 * 60);

/// A takeover reaches at least this far back from the failure, because a job may have been queued or running by then.
const TAKEOVER_MIN: Duration = Duration::from_secs(10);

/// Both queues have the oldest job first. `J` is a job.
#[derive(Debug)]
pub(super) struct Standby<J> {
    watched: VecDeque<Watched<J>>,
    /// When the newest job that was dropped from a full `watched` had been assigned.
    overflow: Option<Time>,
    /// The jobs that wait for the end of an isolation.
    kept: VecDeque<J>,
}

/// A job that another member owns.
#[derive(Debug)]
pub(super) struct Watched<J> {
    pub job: J,
    pub owner: Arc<str>,
    assigned: Time,
}

/// The jobs that their failed owners may not have run.
#[derive(Debug)]
pub(super) struct Orphans<J> {
    pub jobs: VecDeque<Watched<J>>,
    /// True if there were more than this host could remember.
    pub has_overflowed: bool,
}

impl<J> Default for Standby<J> {
    fn default() -> Self {
        Standby {
            watched: VecDeque::new(),
            overflow: None,
            kept: VecDeque::new(),
        }
    }
}

impl<J> Standby<J> {
    /// Remembers a job of another member. The oldest one makes room, because it has most likely run.
    pub fn watch(&mut self, now: Time, job: J, owner: Arc<str>) {
        let expired = self
            .watched
            .partition_point(|it| it.assigned + STANDBY_RETENTION < now);
        self.watched.drain(..expired);
        if self.watched.len() >= STANDBY_JOBS_MAX {
            self.overflow = self.watched.pop_front().map(|oldest| oldest.assigned);
        }
        self.watched.push_back(Watched {
            job,
            owner,
            assigned: now,
        });
    }

    pub fn watches(&self, owner: &str) -> bool {
        self.watched.iter().any(|it| *it.owner == *owner)
    }

    /// Removes the jobs that fall into an outage of their owner.
    pub fn take_orphans(&mut self, outages: &[Outage]) -> Orphans<J> {
        let was_down = |owner: &str, time: Time| {
            let mut own = outages.iter().filter(|outage| *outage.member == *owner);
            own.any(|outage| time >= outage.last_alive.min(outage.declared - TAKEOVER_MIN))
        };
        let has_overflowed = match (self.watched.front(), self.overflow) {
            (Some(oldest), Some(overflow)) => was_down(&oldest.owner, overflow),
            _ => false,
        };
        let (jobs, others) = self
            .watched
            .drain(..)
            .partition(|it| was_down(&it.owner, it.assigned));
        self.watched = others;
        Orphans { jobs, has_overflowed }
    }

    /// Keeps a job whose owner is unknown. Returns the oldest one if that has to make room.
    pub fn keep(&mut self, job: J) -> Option<J> {
        self.kept.push_back(job);
        if self.kept.len() > STANDBY_JOBS_MAX {
            return self.kept.pop_front();
        }
        None
    }

    pub fn has_kept(&self) -> bool {
        !self.kept.is_empty()
    }

    pub fn take_kept(&mut self) -> VecDeque<J> {
        std::mem::take(&mut self.kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Time {
        Time::ZERO + Duration::from_secs(second)
    }

    /// The jobs to take over from a member that was declared failed at second 100, and whether any are missing.
    fn orphans(standby: &mut Standby<u64>, member: &str, last_alive: u64) -> (Vec<u64>, bool) {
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

    #[test]
    fn the_jobs_since_an_owner_was_last_alive_are_taken_over_once() {
        for (last_alive, expected) in [(40, vec![40, 89, 90]), (99, vec![90])] {
            let mut standby = Standby::default();
            for (second, owner) in [(39, "a"), (40, "a"), (89, "a"), (90, "a"), (95, "b")] {
                standby.watch(at(second), second, owner.into());
            }
            assert_eq!(orphans(&mut standby, "a", last_alive), (expected, false));
            assert_eq!(orphans(&mut standby, "a", last_alive), (vec![], false));
        }
    }

    #[test]
    fn old_jobs_make_room_and_an_overflow_counts_only_within_the_outage() {
        for (last_alive, count, has_overflowed) in [(40, 1, false), (10, STANDBY_JOBS_MAX, true)] {
            let mut standby = Standby::default();
            for second in std::iter::repeat_n(10, STANDBY_JOBS_MAX).chain([50]) {
                standby.watch(at(second), second, "a".into());
            }
            assert_eq!(orphans(&mut standby, "b", 0), (vec![], false));
            let (jobs, overflowed) = orphans(&mut standby, "a", last_alive);
            assert_eq!(
                (jobs.len(), jobs.last(), overflowed),
                (count, Some(&50), has_overflowed)
            );
        }
    }

    #[test]
    fn jobs_that_no_suspicion_can_reach_are_forgotten() {
        let mut standby = Standby::default();
        standby.watch(at(0), 0, "a".into());
        standby.watch(at(1) + STANDBY_RETENTION, 1, "b".into());
        assert_eq!((standby.watches("a"), standby.watches("b")), (false, true));
    }

    #[test]
    fn full_queue_of_deferred_jobs_evicts_the_oldest() {
        let mut standby = Standby::default();
        let evicted: Vec<_> = (0..STANDBY_JOBS_MAX + 2)
            .filter_map(|job| standby.keep(job))
            .collect();
        assert_eq!(evicted, [0, 1]);
        assert_eq!(standby.take_kept().len(), STANDBY_JOBS_MAX);
        assert!(!standby.has_kept());
    }
}
