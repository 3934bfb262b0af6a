//! The encryption keys of the cluster.

use std::sync::PoisonError;
use std::time::Duration;

use fyrd_core::rotation::LIBRARY_REJOIN_WAIT;
use fyrd_core::serf::keyring::{KeyBytes, KeyOp, KeyText};
use fyrd_core::serf::{Answer, Command, KeyReport};
use fyrd_keys::Key;
use fyrd_runtime::clock;
use fyrd_runtime::driver::Node;

use super::{Agent, Error};

/// The interval at which a key change checks whether restarting members are back.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Changes the keys of all live members.
///
/// To replace a key, install the new key, use it, and then remove the old key. A step fails if a live member has not
/// confirmed it, and can be repeated.
///
/// A member that has left may be restarting, for two minutes after its leave or this agent's start. A step waits up to
/// 30 s for it; if it does not return, this step and later ones proceed without it. [`Agent::force_leave`] on this agent
/// ends the wait, and removes a member that has failed permanently.
///
/// Members that are down are not asked, so **a rotation locks them out**. The check below catches only the failures
/// that this agent has seen before the first step. Prefer `fyrd keys rotate`, which stops for any failed member.
///
/// ```no_run
/// # async fn run(agent: fyrd::Agent, old: fyrd::Key, new: fyrd::Key) -> Result<(), Box<dyn std::error::Error>> {
/// if agent.members().iter().any(|member| member.status() == fyrd::MemberStatus::Failed) {
///     return Err("a member has failed and would be locked out; start it or call `force_leave`".into());
/// }
/// agent.keys().install(&new).await?;
/// agent.keys().use_key(&new).await?;
/// agent.keys().remove(&old).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Keys<'a>(&'a Agent);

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
        Keys(agent)
    }

    /// Installs a key on all live members. They can then decrypt messages with it, but do not encrypt with it yet.
    ///
    /// # Errors
    /// [`Error::Unconfirmed`] if some members have not confirmed the change.
    pub async fn install(&self, key: &Key) -> Result<(), Error> {
        self.wait_for_restarting_members().await?;
        self.change(KeyOp::Install, key).await
    }

    /// Makes all live members encrypt with this key. It must be installed.
    ///
    /// # Errors
    /// Like [`install`](Keys::install).
    pub async fn use_key(&self, key: &Key) -> Result<(), Error> {
        self.wait_for_restarting_members().await?;
        self.change(KeyOp::Use, key).await
    }

    /// Removes a key from all live members. It must no longer be their primary key.
    ///
    /// # Errors
    /// Like [`install`](Keys::install). Also [`Error::Refused`] if some members, but not all, still encrypt with the
    /// key. Then no member has removed it.
    pub async fn remove(&self, key: &Key) -> Result<(), Error> {
        self.wait_for_restarting_members().await?;
        // Members that encrypt with the key would refuse to remove it, and the remaining members could not read their
        // messages any more.
        let report = self.key_query(KeyOp::List, KeyBytes::default()).await?;
        let writers = report.primary_keys.get(&KeyText(key.to_text()));
        let writers = writers.copied().unwrap_or_default();
        let members = report.nodes;
        if writers > 0 && writers < members {
            return Err(Error::Refused(format!(
                "key {} is still the primary key on {writers} of {members} members; switch all members to another \
                 key first",
                key.fingerprint()
            )));
        }

        self.change(KeyOp::Remove, key).await
    }

    /// Lists the keys of all live members.
    ///
    /// # Errors
    /// Like [`install`](Keys::install).
    pub async fn list(&self) -> Result<Vec<ListedKey>, Error> {
        let report = self.key_query(KeyOp::List, KeyBytes::default()).await?;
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

    /// Waits for recently left members to return, unless an earlier step has already timed out on them.
    async fn wait_for_restarting_members(&self) -> Result<(), Error> {
        let agent = self.0;
        let start = clock::now();
        let awaited_before = || {
            agent
                .0
                .awaited_before
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
        };
        let after = *awaited_before();
        // A member that is missing since the start has no time, so only the first step waits for it.
        let is_awaited = move |node: &Node| {
            node.recently_left(clock::now())
                .any(|name| node.since(name).unwrap_or_default() >= after)
        };

        while clock::now() < start + LIBRARY_REJOIN_WAIT
            && agent
                .with_stop_reason(agent.0.driver.read(is_awaited).await)
                .await?
        {
            // An error means that the agent has stopped, which the next read reports.
            // Bare spawn: the task only sleeps.
            let _ = agent
                .0
                .runtime
                .spawn(async { tokio::time::sleep(RESTART_POLL_INTERVAL).await })
                .await;
        }

        *awaited_before() = start;
        Ok(())
    }

    async fn change(&self, op: KeyOp, key: &Key) -> Result<(), Error> {
        self.key_query(op, KeyBytes(key.to_wire())).await.map(drop)
    }

    async fn key_query(&self, op: KeyOp, key: KeyBytes) -> Result<KeyReport, Error> {
        match self.0.command(Command::Keys { op, key }).await? {
            Answer::Keys(report) if report.errors > 0 || report.responses < report.nodes => {
                Err(Error::Unconfirmed {
                    confirmed: report.responses.saturating_sub(report.errors),
                    members: report.nodes,
                    reasons: report.messages,
                })
            }
            Answer::Keys(report) => Ok(report),
            _ => Err(Error::Stopped),
        }
    }
}
