//! The encryption keys of the cluster.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::time::Duration;

use fyrd_core::rotation::{Doubt, LIBRARY_REJOIN_WAIT};
use fyrd_core::serf::keyring::{KeyBytes, KeyOp, KeyText};
use fyrd_core::serf::{Answer, Command, KeyReport, MemberStatus};
use fyrd_keys::Key;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{Node, Stopped};
use fyrd_runtime::survey::KeyringReports;

use super::{Agent, Error};

/// The interval at which a key change checks whether restarting members are back.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Changes the keys of all live members.
///
/// To replace a key, install the new key, use it, and then remove the old key. A step fails if a live member has not
/// confirmed it, and can be repeated.
///
/// A member that has left may be restarting, for two minutes after its leave or this agent's start. A step waits up to
/// 30 s for it. [`Agent::force_leave`] ends the wait, and removes a member that is gone for good.
///
/// Members that are down are not asked, so a step that could lock one out fails with [`Error::WouldLockOut`], and
/// changes nothing.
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

    /// Lets a step go on although it could lock out a member that is down or cannot store its keys, or although other
    /// members refuse this agent's key.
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
        self.wait_for_restarting_members().await?;
        self.change(KeyOp::Install, key).await
    }

    /// Makes all live members encrypt with this key. It must be installed.
    ///
    /// # Errors
    /// Like [`install`](Keys::install). Also [`Error::WouldLockOut`] if a member has failed, cannot store its keys, or has
    /// left and was not removed with [`Agent::force_leave`].
    pub async fn use_key(&self, key: &Key) -> Result<(), Error> {
        self.wait_for_restarting_members().await?;
        self.refuse_lockout(KeyOp::Use, key).await?;
        self.change(KeyOp::Use, key).await
    }

    /// Removes a key from all live members. It must no longer be their primary key.
    ///
    /// # Errors
    /// Like [`install`](Keys::install). Also [`Error::Refused`] if some members, but not all, still encrypt with the
    /// key. Then no member has removed it. [`Error::WouldLockOut`] if a member has failed, or cannot store its keys.
    pub async fn remove(&self, key: &Key) -> Result<(), Error> {
        self.wait_for_restarting_members().await?;
        self.refuse_lockout(KeyOp::Remove, key).await?;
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
        let agent = self.agent;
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

    /// Fails if using or removing this key could lock a member out.
    async fn refuse_lockout(&self, op: KeyOp, key: &Key) -> Result<(), Error> {
        let agent = self.agent;
        let own = agent.with_stop_reason(agent.0.driver.keys().await).await?;
        if self.is_forced || own.is_none() {
            return Ok(());
        }

        let is_primary = own.is_some_and(|own| own.fingerprint == key.fingerprint());
        let counts_left = op == KeyOp::Use && !is_primary && !self.skips_left;
        let down = agent
            .0
            .driver
            .read(move |node| members_down(node, counts_left))
            .await;
        let mut at_risk = agent.with_stop_reason(down).await?;

        if at_risk.is_empty() && !is_primary {
            let driver = agent.0.driver.clone();
            // Bare spawn: the survey needs the runtime's timers, and its failure is returned.
            let reports = agent
                .0
                .runtime
                .spawn(async move { KeyringReports::collect(&driver).await });
            let reports = agent.with_stop_reason(reports.await.map_err(|_| Stopped)).await?;
            let unsaved = reports.unsaved.into_iter().chain(reports.cannot_save);
            at_risk.extend(unsaved.map(|name| (name, Doubt::Unsaved.to_string())));
        }
        if at_risk.is_empty() {
            Ok(())
        } else {
            Err(Error::WouldLockOut(at_risk))
        }
    }

    async fn change(&self, op: KeyOp, key: &Key) -> Result<(), Error> {
        let agent = self.agent;
        let refused_by = agent
            .0
            .driver
            .read(|node| node.key_refused_by().map(str::to_owned))
            .await;
        if let Some(name) = agent.with_stop_reason(refused_by).await?
            && !self.is_forced
        {
            return Err(Error::Encryption(format!("{name} uses a different key")));
        }
        self.key_query(op, KeyBytes(key.to_wire())).await.map(drop)
    }

    async fn key_query(&self, op: KeyOp, key: KeyBytes) -> Result<KeyReport, Error> {
        match self.agent.command(Command::Keys { op, key }).await? {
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

/// The members that a key change does not reach, although they may return, with their status.
fn members_down(node: &Node, counts_left: bool) -> BTreeMap<String, String> {
    let mut down = BTreeMap::new();
    for member in node.members().into_iter().chain(node.unlisted_members()) {
        if !matches!(member.status, MemberStatus::Alive | MemberStatus::Left) {
            down.insert(member.name.to_string(), member.status.as_str().to_owned());
        }
    }
    if counts_left {
        for name in node.left_without_exemption() {
            down.insert(name.to_string(), MemberStatus::Left.as_str().to_owned());
        }
    }
    down
}
