//! Runs a rotation step by step from the CLI, with the basic key commands of the RPC protocol. This is for an
//! agent that cannot run a rotation itself: Serf, or an older release.
//!
//! ```text
//! all answer -> install new -> all have it? -> use new -> all still have it? -> remove old
//! ```
//!
//! The next step begins only after all known members have confirmed the current one. Until then, the step is
//! repeated, at most for the timeout. While the old key is installed, all members can decrypt each other's
//! messages. Every step can be repeated without harm, so a second run of the command continues where the
//! first one stopped.
//!
//! See [`crate::cli::keys`] for the term *held-back key*.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use fyrd_keys::Key;

use super::outcome::{self, RotationError, describe_interrupted_switch};
use super::{Options, RotationKeys};
use crate::cli::Terminal;
use crate::cli::keys::lockout_warnings;
use crate::cli::keys::progress::ABANDONED_ADVICE;
use crate::cli::keys::survey::{Survey, display_name};
use crate::go::printable::word;
use crate::rpc::client::{Client, KeyOperation};

/// The interval at which the agent's member list is checked, and the shortest pause between two attempts. An attempt
/// takes up to the query timeout if a member does not answer.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest pause between two attempts while the member list stays the same. Each attempt asks the whole cluster.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The number of attempts to roll back to the old key, so that a single lost packet does not prevent it.
const ROLLBACK_ATTEMPTS: usize = 3;

/// Rotates the key. Sets `resume_command` to the command line that continues the rotation if it stops.
pub(super) async fn rotate(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    options: &Options,
    resume_command: &mut Option<String>,
) -> Result<(), RotationError> {
    let mut rotation = Rotation {
        deadline: Instant::now() + options.step_timeout(),
        timeout: options.step_timeout(),
        last_waiting_for: String::new(),
        retry_interval: MIN_RETRY_INTERVAL,
        removed_key_count: 0,
        expected_keys: Vec::new(),
        reported_left_members: BTreeSet::new(),
        terminal,
        client,
    };

    let choice = rotation.prepare(options).await?;
    rotation.expected_keys = [&choice.old[..], &choice.kept, std::slice::from_ref(&choice.new)].concat();
    let result = rotation.run(&choice, options.print_key).await;
    *resume_command = Some(outcome::resume_command(
        &choice,
        options,
        rotation.removed_key_count,
    ));
    result
}

struct Rotation<'r, 't> {
    terminal: &'r mut Terminal<'t>,
    client: &'r mut Client,
    deadline: Instant,
    timeout: Duration,
    /// The members named in the last "waiting for" line, so that the same line is not printed twice in a row.
    last_waiting_for: String,
    /// The pause before the next attempt. A change of the member list ends it early.
    retry_interval: Duration,
    /// The number of old keys that all members have removed.
    removed_key_count: usize,
    /// The keys that members may legitimately have. Any other key comes from a concurrent rotation. Empty
    /// until the keys are chosen.
    expected_keys: Vec<Key>,
    /// The members that have left the cluster and have already been named in a warning.
    reported_left_members: BTreeSet<String>,
}

impl Rotation<'_, '_> {
    /// Waits until all members answer, and chooses the keys. This changes no key.
    async fn prepare(&mut self, options: &Options) -> Result<RotationKeys, RotationError> {
        let survey = loop {
            let survey = self.list_keys().await?;
            if survey.is_confirmed_by_all() {
                break survey;
            }
            if survey.has_refusals() || !self.wait_before_retry(&survey).await {
                let what = if survey.has_refusals() {
                    "some members refused to list their keys".to_owned()
                } else {
                    format!("not every member answered{}", self.timeout_suffix())
                };
                let state = outcome::NOTHING_CHANGED.to_owned();
                return Err(self.unconfirmed_error(&survey, what, state).await);
            }
        };

        super::choose_and_announce_keys(
            self.terminal,
            self.client,
            &survey,
            options,
            &mut self.reported_left_members,
        )
        .await
    }

    /// Resets the deadline and the retry interval. Each step gets the full timeout, because in a large
    /// cluster the earlier steps alone may take longer than that.
    fn begin_step(&mut self) {
        self.deadline = Instant::now() + self.timeout;
        self.retry_interval = MIN_RETRY_INTERVAL;
    }

    async fn run(&mut self, choice: &RotationKeys, print_key: bool) -> Result<(), RotationError> {
        self.begin_step();
        self.install_and_use(choice).await?;
        for key in &choice.old {
            self.begin_step();
            self.terminal.line(format!(
                "==> Removing key {} from all members...",
                display_name(key)
            ));
            self.remove(key, choice).await?;
            self.removed_key_count += 1;
        }
        let survey = self.list_keys().await?;
        lockout_warnings::warn_of_left_members(self.terminal, self.client, &mut self.reported_left_members)
            .await;
        outcome::print_success(self.terminal, survey.alive.len(), &choice.new, print_key);
        Ok(())
    }

    /// Installs the new key and makes it the primary one. Repeats both until every member encrypts with the new key.
    async fn install_and_use(&mut self, choice: &RotationKeys) -> Result<(), RotationError> {
        let mut rolled_back = None;
        loop {
            let installed_on = self.install(choice, rolled_back).await?;

            self.terminal.line("==> Changing primary key on all members...");
            let mut survey = Survey::perform(self.client, KeyOperation::Use(choice.new.to_text())).await?;
            if survey.is_confirmed_by_all() && survey.alive.is_subset(&installed_on) {
                // A member that has restarted in the meantime may have come back with the old keys.
                survey = self.list_keys().await?;
                if survey.is_confirmed_by_all() && survey.all_members_hold_key(&choice.new) {
                    return Ok(());
                }
            }

            // A member that joined after the installation has only the old key, so roll all members back to
            // it.
            rolled_back = Some(self.roll_back(choice).await);
            if !self.wait_before_retry(&survey).await {
                let what = format!("not every member uses the new key{}", self.timeout_suffix());
                let state = describe_interrupted_switch(choice, rolled_back == Some(true));
                return Err(self.unconfirmed_error(&survey, what, state).await);
            }
            self.list_keys().await?;
        }
    }

    /// Installs the new key on all members. Repeats this until every member holds the key, and returns the
    /// members' names. `rolled_back` is `None` if the new key has not been primary yet. Otherwise it says
    /// whether the rollback to the old key succeeded on all members.
    async fn install(
        &mut self,
        choice: &RotationKeys,
        rolled_back: Option<bool>,
    ) -> Result<BTreeSet<String>, RotationError> {
        let key = &choice.new;
        self.terminal.line(format!(
            "==> Installing key {} on all members...",
            display_name(key)
        ));

        loop {
            let mut survey = Survey::perform(self.client, KeyOperation::Install(key.to_text())).await?;
            if survey.is_confirmed_by_all() {
                survey = self.list_keys().await?;
                if survey.is_confirmed_by_all() && survey.all_members_hold_key(key) {
                    if rolled_back.is_none() {
                        self.begin_step();
                    }
                    return Ok(survey.alive);
                }
            }

            if survey.has_refusals() || !self.wait_before_retry(&survey).await {
                let what = format!("not every member has the new key{}", self.timeout_suffix());
                let listed = self.list_keys().await?;
                let state = match rolled_back {
                    Some(went_back) => describe_interrupted_switch(choice, went_back),
                    None => outcome::describe_unused_key(key, listed.holder_count(key), listed.queried_count),
                };
                return Err(self.unconfirmed_error(&survey, what, state).await);
            }
            self.list_keys().await?;
        }
    }

    /// Makes the old key the primary one again. Returns true if all live members have done so.
    async fn roll_back(&mut self, choice: &RotationKeys) -> bool {
        let Some(old) = &choice.rollback_key else {
            return false;
        };
        for _ in 0..ROLLBACK_ATTEMPTS {
            let used = Survey::perform(self.client, KeyOperation::Use(old.to_text())).await;
            if used.is_ok_and(|survey| survey.error.is_empty()) {
                return true;
            }
        }
        false
    }

    /// Removes the old key from all members. Before each attempt, all members must have confirmed the new key.
    async fn remove(&mut self, old: &Key, choice: &RotationKeys) -> Result<(), RotationError> {
        let new = &choice.new;
        loop {
            let mut survey = self.list_keys().await?;
            if survey.is_confirmed_by_all() && survey.all_members_hold_key(new) {
                if survey.holder_count(old) == 0 {
                    return Ok(());
                }
                survey = Survey::perform(self.client, KeyOperation::Remove(old.to_text())).await?;
                if survey.is_confirmed_by_all() {
                    continue;
                }
            }

            if survey.has_refusals() || !self.wait_before_retry(&survey).await {
                let what = format!(
                    "not every member has removed the old key{}",
                    self.timeout_suffix()
                );
                let listed = self.list_keys().await?;
                // A member that returns may have only the old key. So roll back to that key, provided that
                // all live members still hold it.
                let state = if listed.all_members_hold_key(old) && self.roll_back(choice).await {
                    describe_interrupted_switch(choice, true)
                } else {
                    format!(
                        "The others encrypt with {}; {} is still installed on {} of {} members.",
                        display_name(new),
                        display_name(old),
                        listed.holder_count(old),
                        listed.queried_count
                    )
                };
                return Err(self.unconfirmed_error(&survey, what, state).await);
            }
        }
    }

    /// Lists the keys of all members. Fails if there is an unexpected or held-back key, which indicates a
    /// concurrent rotation. Call this after each wait, before the next change.
    async fn list_keys(&mut self) -> Result<Survey, RotationError> {
        let survey = Survey::perform(self.client, KeyOperation::List).await?;
        let listed = survey.keys.iter().filter_map(|listed| listed.key.as_ref());
        let foreign = listed
            .filter(|key| !self.expected_keys.contains(key))
            .map(display_name);
        let held = survey.held_back.iter().map(|key| key.fingerprint.clone());
        let foreign: Vec<String> = foreign.chain(held).collect();
        if self.expected_keys.is_empty() || foreign.is_empty() {
            return Ok(survey);
        }
        let foreign = foreign.join(" and ");
        let problem = format!("another rotation or command has installed {foreign}.\n{ABANDONED_ADVICE}");
        Err(RotationError::Other(problem.into()))
    }

    /// Waits before a step is retried for unconfirmed members. The wait ends when the agent's member list
    /// changes, or after an interval that doubles each time. Returns false if the step's timeout is reached.
    async fn wait_before_retry(&mut self, survey: &Survey) -> bool {
        if Instant::now() + MIN_RETRY_INTERVAL >= self.deadline {
            return false;
        }

        let absent: Vec<String> = survey
            .failed_or_leaving
            .iter()
            .map(|(name, status)| format!("{} ({status})", word(name)))
            .collect();
        let waiting_for = if absent.is_empty() {
            "members that do not answer".to_owned()
        } else {
            absent.join(", ")
        };
        if waiting_for != self.last_waiting_for {
            self.terminal.line(format!("    waiting for {waiting_for}"));
            self.last_waiting_for = waiting_for;
            self.retry_interval = MIN_RETRY_INTERVAL;
        }

        // End the wait early enough for one last attempt before the timeout.
        let last = self
            .deadline
            .checked_sub(MIN_RETRY_INTERVAL)
            .unwrap_or(self.deadline);
        let next = (Instant::now() + self.retry_interval).min(last);
        self.retry_interval = (2 * self.retry_interval).min(MAX_RETRY_INTERVAL);

        loop {
            tokio::time::sleep(MIN_RETRY_INTERVAL).await;
            if Instant::now() >= next {
                return true;
            }
            if !survey
                .is_member_list_unchanged(self.client)
                .await
                .unwrap_or(false)
            {
                // An error means that the agent is gone. The next attempt reports it.
                self.retry_interval = MIN_RETRY_INTERVAL;
                return true;
            }
        }
    }

    async fn unconfirmed_error(
        &mut self,
        survey: &Survey,
        problem: String,
        cluster_state: String,
    ) -> RotationError {
        let silent = survey.find_silent_members(self.client).await;
        RotationError::Unconfirmed {
            rows: survey.unconfirmed_rows(&silent),
            is_refused: survey.has_refusals(),
            has_silent_member: !silent.is_empty(),
            problem,
            cluster_state,
        }
    }

    /// The text " (waited for N s)" for an error message, or an empty string if the timeout has not been
    /// reached.
    fn timeout_suffix(&self) -> String {
        if Instant::now() + MIN_RETRY_INTERVAL < self.deadline {
            return String::new();
        }
        format!(" (waited for {} s)", self.timeout.as_secs_f64())
    }
}

#[cfg(test)]
mod tests;
