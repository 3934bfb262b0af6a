//! The ways in which a run can break an invariant.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A handler has not run for an event that it was required to handle.
    MissedEvent,
    /// A handler ran an event again, and neither a crash nor a lost snapshot explains it.
    RepeatedEvent,
    /// A handler ran one sender's events in another order than they were sent.
    WrongOrder,
    /// A handler ran twice at the same time.
    OverlappingRuns,
    /// A handler ran an event of another cluster.
    ForeignEvent,
    /// A host that is new to its cluster, or has lost its snapshot, ran an event from before it joined.
    OldEvent,
    /// A script did not finish after its agent was stopped.
    KilledScript,
    /// A start that failed has begun a queued run.
    RunInFailedStart,
    /// A handler with `once` has run an event nowhere, or not on a host that was sure to own it.
    MissedJob,
    /// A handler with `once` has run an event twice, although all hosts agreed on its owner.
    RepeatedJob,
    /// A host has received a query that had ended, and was no longer gossiped, before the host started.
    EndedQuery,

    /// A host has a key that it had removed, or that the cluster had removed before the host joined.
    RetiredKey,
    /// A host whose snapshot was deleted has other keys than the configured one.
    KeysSurviveDeletion,
    /// A host is locked out by commands that have succeeded, although it was neither removed nor skipped, or not named.
    SilentLockout,
    /// A host is locked out by a command that should have waited for its restart.
    RestartNotAwaited,
    /// The log of a locked-out host does not name the key as the cause, or the new key if the host has it.
    CauseNotNamed,
    /// A locked-out host does not use the new key after the steps that its log or the manual names.
    CureFails,
    /// A host that `-offline` has listed does not get the new key.
    NoReturn,

    /// All hosts run and share a key, but do not list exactly each other as alive, or never stop gossiping.
    NoConvergence,
    /// All hosts are alive, but `keys rotate` does not leave them with only the new key.
    StuckRotation,
}

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub violation: Violation,
    pub host: usize,
    pub detail: String,
    /// Something has not happened yet, so waiting may help.
    pub is_pending: bool,
}

impl Finding {
    pub fn new(violation: Violation, host: usize, detail: String) -> Finding {
        Finding {
            violation,
            host,
            detail,
            is_pending: false,
        }
    }

    pub fn pending(violation: Violation, host: usize, detail: String) -> Finding {
        Finding {
            violation,
            host,
            detail,
            is_pending: true,
        }
    }
}
