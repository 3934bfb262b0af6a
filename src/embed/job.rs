//! Jobs that only one of many members should do.

use fyrd_core::serf::Tags;

use super::{Member, Members};
use fyrd_runtime::members::owner::{Candidate, NoOwner, Quorum, owner};

/// A job that only one member should run. A string converts to a job with that key, which any member may own.
#[derive(Clone, Debug)]
pub struct Job {
    key: String,
    tags: Tags,
    quorum: Quorum,
}

impl Job {
    /// Creates a job with this key. Jobs with different keys are spread over the members.
    pub fn new(key: impl Into<String>) -> Job {
        Job {
            key: key.into(),
            tags: Tags::new(),
            quorum: Quorum::None,
        }
    }

    /// Restricts the candidates to members with this tag. If called repeatedly, the owner must have all the tags.
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Job {
        self.tags.insert(key.into(), value.into());
        self
    }

    /// Requires that this fraction of the candidates is alive. Otherwise, the job has no owner.
    pub fn quorum(self, quorum: Quorum) -> Job {
        Job { quorum, ..self }
    }

    pub(super) fn owner(&self, members: &Members, inherited: &[Member]) -> Result<Member, NoOwner> {
        let is_candidate = |member: &&Member| {
            let mut tags = self.tags.iter();
            tags.all(|(key, value)| member.tag(key) == Some(value))
        };
        let counted = members.iter().chain(inherited);
        let candidates: Vec<Candidate<'_>> = counted.filter(is_candidate).map(Member::candidate).collect();
        let name = owner(&self.key, &candidates, self.quorum)?;
        members.get(name).cloned().ok_or(NoOwner::NoneAlive)
    }
}

impl<S: Into<String>> From<S> for Job {
    fn from(key: S) -> Job {
        Job::new(key)
    }
}
