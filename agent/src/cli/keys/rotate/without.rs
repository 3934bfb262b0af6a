//! `keys rotate -without=NAME`: gives all other hosts a new key that a stolen host does not learn.
//!
//! ```text
//! choose hosts -> operator confirms -> install -> all have it? -> use -> all use it? -> remove other keys
//! ```
//!
//! The key is encrypted for each recipient's public *host key*. An offline host gets it as a *recovery
//! token*, which the command prints before any host removes a key.
//!
//! Each step begins only after all chosen hosts have confirmed the previous one. Until the last step they
//! keep the old keys, so no host is locked out if the command stops. Each run generates a new key, so the
//! command can be repeated after any interruption, on any host that has received the key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use zeroize::Zeroizing;

use super::recipients::{RecipientPlan, RecipientSelection};
use crate::cli::flags::Flags;
use crate::cli::keygen::cipher_from_flags;
use crate::cli::keys::hosts::print_tokens;
use crate::cli::keys::progress::{self, send_and_print_progress};
use crate::cli::keys::{agent_state, unsaved};
use crate::cli::output::plural::counted;
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::{Client, ClientError};
use crate::rpc::types::{RotateAction, RotateEvent, RotateRequest, RotateResponse, RotationStage, StopCause};

const ERROR_PREFIX: &str = "Error rotating keys";

const CONFIGURED_KEY_ADVICE: &str = "On each host with a configured key, such as -encrypt, the old key still decrypts the \
    snapshot, and 'fyrd info' shows key_warning. There, configure the key that 'fyrd keys export' prints, and restart the \
    agent. Hosts with a keyring file need nothing.\n";

/// The options from the command line.
#[derive(Debug)]
pub struct Options {
    selection: RecipientSelection,
    timeout: Duration,
    /// The value of `-cipher`; empty if the flag is not given.
    cipher: String,
    print_key: bool,
}

impl Options {
    /// Reads the flags. Returns `None` if `-without` is not given.
    pub fn from_flags(flags: &Flags) -> Result<Option<Options>, Failure> {
        let Some(selection) = RecipientSelection::from_flags(flags)? else {
            return Ok(None);
        };
        cipher_from_flags(flags)?;
        Ok(Some(Options {
            selection,
            timeout: progress::timeout_from_flags(flags),
            cipher: flags.string("cipher").unwrap_or_default().to_owned(),
            print_key: flags.is_set("print"),
        }))
    }
}

/// Runs the command.
pub async fn rotate(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    options: &Options,
) -> Result<(), Failure> {
    agent_state::require_encryption(client).await?;
    super::offline::warn_if_offline_hosts_await_key(terminal, client).await;
    let plan = RecipientPlan::build_and_confirm(terminal, client, &options.selection).await?;

    let hosts = counted(plan.live_recipients.len() + 1, "host");
    let mut steps = RotationRunner {
        terminal,
        client,
        timeout: options.timeout,
    };
    let done = steps.rotate_through_agent(&plan, options).await?;

    for name in &options.selection.without {
        let pruned = steps.client.force_leave(name.clone(), true).await;
        pruned.map_err(rpc::failed("Error removing the host from the member list"))?;
    }

    let members = client.members().await.map_err(rpc::failed(ERROR_PREFIX))?;
    let is_listed = members
        .iter()
        .any(|member| options.selection.without.contains(&member.name));
    let joined_meanwhile = members
        .into_iter()
        .map(|member| member.name)
        .filter(|name| !plan.contains(name));
    let joined_meanwhile: Vec<String> = joined_meanwhile.collect();

    terminal.line(format!(
        "==> Successfully rotated! The new key is now the only key on {hosts}."
    ));
    if options.print_key {
        terminal.line(Zeroizing::new(["    ", &done.key].concat()).as_str());
    }

    if !joined_meanwhile.is_empty() {
        terminal.line(format!(
            "    Joined during the rotation, without the new key: {}",
            joined_meanwhile.join(", ")
        ));
    }
    if is_listed {
        terminal.help(
            "A locked-out host stays in the member list until it is detected as failed. Until then, 'fyrd \
             keys list' reports a missing response.\n",
        );
    }
    if !joined_meanwhile.is_empty() || plan.excluded.len() > options.selection.without.len() {
        terminal.help(
            "To bring another host back, keep its agent running, and pipe the key that 'fyrd keys export' shows \
             here to 'fyrd keys recover' on that host. If it runs Serf, or an excluded host may have reached it, \
             restart it with the key instead. If its host key is revoked, also run 'fyrd keys trust FINGERPRINT' here.\n",
        );
    }

    terminal.help(CONFIGURED_KEY_ADVICE);
    let has_key = |name: &str| name == plan.local_name || plan.live_recipients.contains(name);
    unsaved::warn_if_not_persisted_on(terminal, client, has_key).await;
    Ok(())
}

/// Runs the steps of the rotation, once the operator has confirmed the recipients.
struct RotationRunner<'s, 't> {
    terminal: &'s mut Terminal<'t>,
    client: &'s mut Client,
    timeout: Duration,
}

impl RotationRunner<'_, '_> {
    /// Has the agent run the rotation, and prints the recovery tokens. Returns the agent's final response.
    async fn rotate_through_agent(
        &mut self,
        plan: &RecipientPlan,
        options: &Options,
    ) -> Result<RotateResponse, Failure> {
        let exclusion = options.selection.exclusion();
        let start = RotateRequest {
            action: RotateAction::Exclude,
            members: plan.live_recipients.iter().cloned().collect(),
            without: exclusion.without.into_iter().collect(),
            since: exclusion.since,
            admit: exclusion.trusted.into_iter().collect(),
            cipher: options.cipher.clone(),
            timeout: progress::saturating_nanos(self.timeout),
            ..RotateRequest::default()
        };

        self.send_and_await_event(start, RotateEvent::Switched).await?;
        self.print_recovery_tokens(&plan.token_recipients).await?;

        let finish = RotateRequest {
            action: RotateAction::Finish,
            ..RotateRequest::default()
        };
        self.send_and_await_event(finish, RotateEvent::Done).await
    }

    /// Sends a request and prints the rotation's progress. Fails unless the rotation reaches the event
    /// `until`.
    async fn send_and_await_event(
        &mut self,
        request: RotateRequest,
        until: RotateEvent,
    ) -> Result<RotateResponse, Failure> {
        let title = |began: &RotateResponse| {
            let title = match began.stage {
                RotationStage::Install => "Installing the new key on the chosen hosts",
                RotationStage::Use => "Changing primary key on the chosen hosts",
                _ => "Removing all other keys from the chosen hosts",
            };
            Some(title.to_owned())
        };

        let response = send_and_print_progress(self.terminal, self.client, request, None, title).await;
        let response = response.map_err(|error| match error {
            ClientError::Closed | ClientError::Write(_) => Failure::error(format!(
                "\n{ERROR_PREFIX}: the agent has stopped ({error}), and the stolen host is not locked out \
                 yet.\n\
                 Run the command again, after starting the agent or on another host that gets the key."
            )),
            error => rpc::failed(ERROR_PREFIX)(error),
        })?;
        if response.event == until {
            return Ok(response);
        }

        let step = match response.stage {
            RotationStage::Use => "use",
            RotationStage::Remove => "remove",
            _ => "install",
        };
        let why = match response.cause {
            StopCause::Superseded => {
                let why = response.reason;
                let advice = progress::ABANDONED_ADVICE;
                return Err(Failure::error(format!("\n{ERROR_PREFIX}: {why}.\n{advice}")));
            }
            StopCause::Timeout | StopCause::Offline | StopCause::Refused => {
                return Err(self.unconfirmed_error(step, &response.doubts, &response.silent));
            }
            StopCause::Rival => format!(
                "{}; both may have stopped",
                progress::describe_concurrent_rotation(&response)
            ),
            StopCause::Error => response.reason,
        };
        Err(Failure::error(format!(
            "\n{ERROR_PREFIX}: {why}. {}\nRun the command again, on one host only.",
            describe_cluster_state(step)
        )))
    }

    /// Prints the hosts that have not confirmed a step, and returns the command's error.
    fn unconfirmed_error(
        &mut self,
        step: &str,
        unconfirmed: &BTreeMap<String, String>,
        silent: &BTreeSet<String>,
    ) -> Failure {
        progress::print_unconfirmed(self.terminal, unconfirmed, silent);
        Failure::error(format!(
            "\n{ERROR_PREFIX}: not every host has confirmed the step '{step}'. {}\n\
             Fix the errors above, then run the command again. A host that stays down gets a recovery token once \
             it is listed as failed. Until then the new key is held back; see 'fyrd keys list'.",
            describe_cluster_state(step)
        ))
    }

    /// Prints a recovery token for each host that is offline.
    async fn print_recovery_tokens(&mut self, offline_hosts: &BTreeSet<String>) -> Result<(), Failure> {
        if offline_hosts.is_empty() {
            return Ok(());
        }
        let tokens = self
            .client
            .recovery_tokens(offline_hosts.iter().cloned().collect())
            .await;
        let tokens = tokens.map_err(rpc::failed(ERROR_PREFIX))?;
        print_tokens(self.terminal, &tokens);
        self.terminal.help(
            "Warning: if an excluded host may have reached one of these hosts, restart that one with the new key \
             instead, because its token would let the excluded host's events into the cluster.\n",
        );
        Ok(())
    }
}

/// Describes the state of the cluster after the rotation has stopped in this step.
fn describe_cluster_state(step: &str) -> &'static str {
    match step {
        "use" => "The hosts have both the old and the new key, so they can all still communicate.",
        "remove" => "Some hosts still accept messages from the stolen host.",
        _ => "No host encrypts with the new key yet, and all hosts can still communicate.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::keys::action::Action;
    use crate::cli::keys::testing::MockAgent;

    /// Runs the rotation after the operator's confirmation, and prints the key that the agent reports.
    ///
    /// The hosts "b" and "c" get the key from "a". The offline host "d" gets a token, unless `-trust` is given.
    fn run_plan(terminal: &mut Terminal<'_>, words: &[std::ffi::OsString]) -> Result<(), Failure> {
        let (Action::RotateWithout(options), flags) = Action::parse(words)? else {
            panic!("no -without")
        };
        let mut plan = RecipientPlan::default();
        plan.local_name.push('a');
        plan.live_recipients.extend(["b", "c"].map(str::to_owned));
        if flags.list("trust").is_empty() {
            plan.token_recipients.insert("d".to_owned());
        }

        rpc::with_agent(&flags, terminal, async |terminal, mut client| {
            let mut steps = RotationRunner {
                terminal,
                client: &mut client,
                timeout: options.timeout,
            };

            let done = steps.rotate_through_agent(&plan, &options).await?;
            terminal.line(&*done.key);
            Ok(())
        })
    }

    fn leader(responses: impl IntoIterator<Item = RotateResponse>) -> MockAgent {
        let mut agent = MockAgent::new();
        agent.set_stat(crate::rpc::stats::HELD_BACK, "");
        agent
            .hosts
            .tokens
            .insert("d".to_owned(), "token-for-d".to_owned());
        agent.rotation_responses.extend(responses);
        agent.stops_during_rotation = true;
        agent
    }

    fn response(event: RotateEvent, stage: RotationStage) -> RotateResponse {
        RotateResponse {
            event,
            stage,
            ..RotateResponse::default()
        }
    }

    #[test]
    fn recovery_tokens_are_printed_between_the_key_switch_and_the_key_removal() {
        let mut agent = leader([
            response(RotateEvent::Began, RotationStage::Install),
            response(RotateEvent::Began, RotationStage::Use),
            response(RotateEvent::Switched, RotationStage::Use),
            response(RotateEvent::Began, RotationStage::Remove),
            response(RotateEvent::Done, RotationStage::Remove),
        ]);

        let command = "rotate -without=thief -since=2026-03-01 -cipher=aes256gcm";
        agent.run_command(run_plan, command).transcript.assert_is(
            "request: Exclude members=b,c without=thief since=2026-03-01 cipher=aes256gcm
             ==> Installing the new key on the chosen hosts...
             ==> Changing primary key on the chosen hosts...
             request: seal d
             ==> On each host, pass its recovery token *
             d:
             token-for-d
             stderr: Warning: if an excluded host may have reached one of these hosts, restart that one *
             request: Finish
             ==> Removing all other keys from the chosen hosts...",
        );
    }

    /// It does not go on to remove the old keys.
    #[test]
    fn rotation_that_stops_at_the_key_switch_reports_the_cause() {
        let stopped = |cause| RotateResponse {
            cause,
            reason: "b".to_owned(),
            doubts: [("c".to_owned(), "failed".to_owned())].into(),
            ..response(RotateEvent::Stopped, RotationStage::Use)
        };

        for (response, ending) in [
            (
                Some(stopped(StopCause::Timeout)),
                "in doubt: c failed
                 error: Error rotating keys: not every host has confirmed the step 'use'. The hosts \
                 have both *
                 error: Fix the errors above, *",
            ),
            (
                Some(RotateResponse {
                    doubts: [("c".to_owned(), "no answer".to_owned())].into(),
                    silent: ["c".to_owned()].into(),
                    ..stopped(StopCause::Timeout)
                }),
                "in doubt: c no answer
                 stderr: * 'fyrd ping NAME' first*
                 error: Error rotating keys: not every host has confirmed the step 'use'. *
                 error: Fix the errors above, *",
            ),
            (
                Some(stopped(StopCause::Rival)),
                "error: Error rotating keys: another rotation, led by b, is in progress; both may have \
                 stopped. *
                 error: Run the command again, on one host only.",
            ),
            (
                Some(stopped(StopCause::Superseded)),
                "error: Error rotating keys: b.
                 error: This rotation is abandoned: *",
            ),
            (
                None,
                "error: Error rotating keys: the agent has stopped *, and the stolen host is not \
                 locked out yet.
                 error: Run the command again, *",
            ),
        ] {
            let outcome = leader(response).run_command(run_plan, "rotate -without=thief -trust=c");
            outcome
                .transcript
                .assert_is(&format!("request: Exclude * admit=c\n{ending}"));
        }
    }
}
