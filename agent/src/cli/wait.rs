//! `wait`: waits until a member has a status. This is for scripts that update one host after the other.

use std::ffi::OsString;
use std::time::{Duration, Instant, SystemTime};

use clap::Command;
use fyrd_core::re2;
use regex::Regex;

use super::flags::{self, Flags};
use super::members::unknown_status_hint;
use super::output::progress::Progress;
use super::{FAILED, Failure, Terminal, rpc};
use crate::go::printable::word;
use crate::rpc::client::Client;
use crate::rpc::types::{Member, MembersFilteredRequest};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The initial and the maximum polling interval. A member event triggers a poll at once.
const POLL_INTERVAL_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];

pub(super) fn define() -> Command {
    Command::new("wait")
        .about("Wait until a member has a given status")
        .long_about(
            "Wait until the agent lists a member with the given status, then print that status. The exit \
             code is 0, or 1 on timeout.\n\n\
             Right after a restart, a member may still be listed as alive from its previous run. To avoid \
             continuing too early, record the time before the restart and pass it to -since.",
        )
        .after_help(
            "# Restart a host and wait until it is back\n\
             start=$(date +%s)\n\
             ssh web-1 reboot\n\
             fyrd wait -name=web-1 -since=$start -timeout=5m",
        )
        .override_usage("wait -name=<name> [options]")
        .args([
            flags::string("name", "<name>", "Exact name of the member. Required."),
            flags::string(
                "since",
                "<seconds>",
                "Accept the status only if it changed, or the member's agent started, after this Unix time \
                 (by this host's clock). The local agent must be Fyrd; the member can run Serf.",
            ),
            flags::string(
                "status",
                "alive",
                "Status to wait for: alive, leaving, left, failed, or a regular expression such as \
                 'left|failed'.",
            ),
            flags::duration("timeout", "60s", "Maximum time to wait; 0 waits forever."),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse_only_flags(define, words)?;
    let condition = Condition::of(&flags)?;
    let max_wait = match flags
        .duration("timeout")
        .map(|max_wait| u64::try_from(max_wait.nanos))
    {
        None => Some(DEFAULT_TIMEOUT),
        Some(Ok(0)) => None,
        Some(Ok(nanos)) => Some(Duration::from_nanos(nanos)),
        Some(Err(_)) => return Err(Failure::error("Error: -timeout must not be negative".to_owned())),
    };
    rpc::with_agent(&flags, terminal, async |terminal, client| {
        tokio::select! {
            result = wait(terminal, client, &condition, max_wait) => result,
            _ = tokio::signal::ctrl_c() => Err(Failure::error("Wait interrupted".to_owned())),
        }
    })
}

/// The condition to wait for.
#[derive(Debug)]
struct Condition {
    name: String,
    /// The pattern for the status, as the user wrote it.
    status: String,
    pattern: Regex,
    since: Option<SystemTime>,
}

impl Condition {
    fn of(flags: &Flags) -> Result<Condition, Failure> {
        let name = flags.string("name").unwrap_or_default().to_owned();
        if name.is_empty() {
            return Err(Failure::Usage(Some("-name must be specified.")));
        }

        let status = flags.string("status").filter(|status| !status.is_empty());
        let status = status.unwrap_or("alive").to_owned();
        if let Some(problem) = unknown_status_hint(&status) {
            return Err(Failure::error(format!("Error: -status={status}: {problem}")));
        }
        let pattern = re2::whole(&status).map_err(|_| {
            Failure::error(format!("Error: -status={status}: not a valid regular expression"))
        })?;

        let since = match flags.string("since") {
            None => None,
            Some(text) => {
                let seconds = text.parse().ok().map(Duration::from_secs);
                let time = seconds.and_then(|seconds| SystemTime::UNIX_EPOCH.checked_add(seconds));
                Some(time.filter(|time| *time <= SystemTime::now()).ok_or_else(|| {
                    Failure::error(format!(
                        "Error: -since={text}: must be a Unix time in the past, as printed by 'date +%s'"
                    ))
                })?)
            }
        };

        Ok(Condition {
            name,
            status,
            pattern,
            since,
        })
    }

    /// Returns the member, and whether it meets the condition.
    async fn evaluate(&self, client: &mut Client) -> Result<(Option<Member>, bool), Failure> {
        let failed = rpc::failed("Error retrieving members");
        let filter = MembersFilteredRequest {
            name: regex::escape(&self.name),
            ..MembersFilteredRequest::default()
        };

        let Some(since) = self.since else {
            let members = client.members_filtered(filter).await.map_err(failed)?;
            let member = members.into_iter().next();
            let is_met = member
                .as_ref()
                .is_some_and(|member| self.pattern.is_match(&member.status));
            return Ok((member, is_met));
        };

        let (members, _) = client.members_long(filter).await.map_err(failed)?;
        let Some((member, report)) = members.into_iter().next() else {
            return Ok((None, false));
        };
        let age =
            Duration::from_secs(report.age).saturating_add(Duration::from_millis(report.age_millis.into()));
        let is_new = age <= since.elapsed().unwrap_or_default();
        let is_met = self.pattern.is_match(&member.status) && is_new;
        Ok((Some(member), is_met))
    }
}

async fn wait(
    terminal: &mut Terminal<'_>,
    mut client: Client,
    condition: &Condition,
    max_wait: Option<Duration>,
) -> Result<(), Failure> {
    let start = Instant::now();
    let progress = Progress::start();
    let [mut interval, longest] = POLL_INTERVAL_RANGE;
    let changes = "member-join,member-leave,member-failed,member-update,member-reap".to_owned();
    let started = client.stream(changes).await;
    started.map_err(rpc::failed("Error starting stream"))?;

    loop {
        let (member, is_met) = condition.evaluate(&mut client).await?;
        let name = word(&condition.name);
        let state = match &member {
            Some(member) => format!("{name} is {}", word(&member.status)),
            None => format!("there is no member {name}"),
        };
        if is_met {
            terminal.line(state);
            return Ok(());
        }

        let left = max_wait.map(|max_wait| max_wait.saturating_sub(start.elapsed()));
        if left.is_some_and(|left| left.is_zero()) {
            let as_before = match (&member, condition.since) {
                (Some(member), Some(_)) if condition.pattern.is_match(&member.status) => {
                    ", unchanged since before -since"
                }
                _ => "",
            };
            let status = &condition.status;
            terminal.line(format!(
                "Timed out waiting for status {status}: {state}{as_before}"
            ));
            return Err(Failure::Exit(FAILED));
        }

        let wait = tokio::time::timeout(left.unwrap_or(interval).min(interval), client.next_record());
        match progress.wait(terminal, &state, wait).await {
            Ok(changed) => {
                changed.map_err(rpc::failed("Error waiting for changes"))?;
            }
            Err(_) => interval = (2 * interval).min(longest),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn condition(words: &[&str]) -> Result<Condition, Failure> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        Condition::of(&flags::parse(define(), &words).unwrap())
    }

    #[test]
    fn wait_rejects_a_missing_name_and_invalid_status_or_since_values() {
        let plain = condition(&["-name=a"]).unwrap();
        assert!(plain.pattern.is_match("alive") && !plain.pattern.is_match("left") && plain.since.is_none());
        let either = condition(&["-name=a", "-status=left|failed", "-since=1000"]).unwrap();
        assert!(either.pattern.is_match("failed") && !either.pattern.is_match("alive"));

        assert_matches!(condition(&["-status=alive"]), Err(Failure::Usage(Some(_))));
        for wrong in [
            "-status=alvie",
            "-status=(",
            "-since=now",
            "-since=-1",
            "-since=99999999999",
        ] {
            assert_matches!(condition(&["-name=a", wrong]), Err(Failure::Error(_)), "{wrong}");
        }
    }
}
