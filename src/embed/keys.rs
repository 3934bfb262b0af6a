//! The encryption keys of the cluster.

use std::sync::PoisonError;

use fyrd_core::rotation::{
    Cause, Doubts, KeyChoice, LIBRARY_REJOIN_WAIT, Objection, Progress, SingleStep, StepOptions, Stop, Verb,
};
use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
use fyrd_core::serf::{Answer, Command, KeyReport};
use fyrd_keys::Key;
use fyrd_runtime::clock;
use fyrd_runtime::driver::Stopped;
use fyrd_runtime::host_keys::lead::Rotation;

use super::{Agent, Error};

/// Changes the keys of all live members.
///
/// To replace a key, install the new key, use it, and then remove the old key. A step fails if a live member has not
/// confirmed it, and can be repeated.
///
/// A member that has left may be restarting, for two minutes after its leave or this agent's start. A step waits up to
/// 30 s for it. [`Agent::force_leave`] ends the wait, and removes a member that is gone for good.
///
/// A step that could lock a member out fails, and changes nothing. The checks are those of `fyrd keys`.
///
/// ```no_run
/// # async fn run(agent: fyrd::Agent, old: fyrd::Key, new: fyrd::Key) -> Result<(), Box<dyn std::error::Error>> {
/// agent.keys().install(&new).await?;
/// agent.keys().use_key(&new).await?;
/// agent.keys().remove(&old).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Keys<'a> {
    agent: &'a Agent,
    skips_left: bool,
    is_forced: bool,
}

/// A key of the cluster, from [`Keys::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedKey {
    /// The key.
    pub key: Key,
    /// The number of members that have the key.
    pub members: usize,
    /// The number of members that encrypt with the key.
    pub writers: usize,
}

impl<'a> Keys<'a> {
    pub(super) fn new(agent: &'a Agent) -> Keys<'a> {
        Keys {
            agent,
            skips_left: false,
            is_forced: false,
        }
    }

    /// Lets [`use_key`](Keys::use_key) go on without the members that have left and stay off, which locks them out. This
    /// suits autoscaled clusters.
    #[must_use]
    pub fn skip_left(self) -> Keys<'a> {
        Keys {
            skips_left: true,
            ..self
        }
    }

    /// Lets a step go on although it could lock out members, or although other members refuse this agent's key.
    #[must_use]
    pub fn force(self) -> Keys<'a> {
        Keys {
            is_forced: true,
            ..self
        }
    }

    /// Installs a key on all live members. They can then decrypt messages with it, but do not encrypt with it yet.
    ///
    /// # Errors
    /// [`Error::Unconfirmed`] if some members have not confirmed the change. [`Error::Encryption`] if other members
    /// refuse this agent's key: the request would then reach only hosts with that key, which may have been excluded.
    pub async fn install(&self, key: &Key) -> Result<(), Error> {
        self.change(Verb::Install, key).await
    }

    /// Makes all live members encrypt with this key. It must be installed.
    ///
    /// # Errors
    /// Like [`install`](Keys::install). Also [`Error::WouldLockOut`] if a member has failed, does not answer, cannot store its
    /// keys, or has left and was not removed with [`Agent::force_leave`]. [`Error::Refused`] if a member lacks the key.
    pub async fn use_key(&self, key: &Key) -> Result<(), Error> {
        self.change(Verb::Use, key).await
    }

    /// Removes a key from all live members. It must no longer be their primary key.
    ///
    /// # Errors
    /// Like [`install`](Keys::install). Also [`Error::Refused`] if some members, but not all, still encrypt with the
    /// key, or if they have no other key in common. [`Error::WouldLockOut`] if a member has failed, does not answer, or cannot
    /// store its keys.
    pub async fn remove(&self, key: &Key) -> Result<(), Error> {
        self.change(Verb::Remove, key).await
    }

    /// Lists the keys of all live members.
    ///
    /// # Errors
    /// Like [`install`](Keys::install).
    pub async fn list(&self) -> Result<Vec<ListedKey>, Error> {
        let list = Command::Keys {
            op: KeyOp::List,
            key: KeyBytes::default(),
        };
        let Answer::Keys(report) = self.agent.command(list).await? else {
            return Err(Error::Stopped);
        };
        let report = confirmed(report)?;
        let keys = report.keys.iter().filter_map(|(text, members)| {
            Some(ListedKey {
                // A text that is not a valid key is left out.
                key: Key::parse(&text.0).ok()?,
                members: *members,
                writers: report.primary_keys.get(text).copied().unwrap_or_default(),
            })
        });
        Ok(keys.collect())
    }

    async fn change(&self, verb: Verb, key: &Key) -> Result<(), Error> {
        let agent = self.agent;
        let awaited_before = || {
            agent
                .0
                .awaited_before
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let step = SingleStep {
            verb,
            key: KeyChoice::Key(key.clone()),
            options: StepOptions {
                is_forced: self.is_forced,
                skip_left: self.skips_left,
                is_serf_form: false,
                waits_since: *awaited_before(),
            },
        };

        let start = clock::now();
        let result = Rotation::run_single(&agent.0.driver, step, LIBRARY_REJOIN_WAIT).await;
        *awaited_before() = start;

        match agent.with_stop_reason(result.map_err(|_| Stopped)).await? {
            Progress::Stepped(Ok(result)) => confirmed(result.report).map(drop),
            Progress::Stepped(Err(objection)) => Err(refusal(objection, key)),
            Progress::Stopped(Stop {
                cause: Cause::Invalid(reason),
                ..
            }) => Err(Error::Refused(reason)),
            _ => Err(Error::Stopped),
        }
    }
}

/// Returns the report if all members have agreed.
fn confirmed(report: KeyReport) -> Result<KeyReport, Error> {
    if report.errors == 0 && report.responses >= report.nodes {
        return Ok(report);
    }
    Err(Error::Unconfirmed {
        confirmed: report.responses.saturating_sub(report.errors),
        members: report.nodes,
        reasons: report.messages,
    })
}

fn refusal(objection: Objection, key: &Key) -> Error {
    let lockout = |doubts: Doubts| {
        let reasons = doubts.into_iter().map(|(name, doubt)| (name, doubt.to_string()));
        Error::WouldLockOut(reasons.collect())
    };
    match objection {
        Objection::Unconfirmed(doubts) | Objection::Unsaved(doubts) | Objection::Offline(doubts) => {
            lockout(doubts)
        }
        Objection::LockedOut { .. } => Error::Encryption("other members use a different key".to_owned()),
        Objection::Lacking { lacking, asked, .. } => Error::Refused(format!(
            "{lacking} of {asked} members lack the new key, and would be locked out; install it again"
        )),
        Objection::StillPrimary { users, asked } => Error::Refused(format!(
            "key {} is still the primary key on {users} of {asked} members; switch all members to another key first",
            key.fingerprint()
        )),
        Objection::UnknownKey => Error::Refused(format!("no member has the key {}", key.fingerprint())),
    }
}
