//! `reachability`: checks that every live member answers exactly once.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::Command;
use serde::Serialize;

use super::output::format::Format;
use super::output::progress::Progress;
use super::rpc::{self, Wait};
use super::{FAILED, Failure, Terminal, flags};
use crate::go::printable::word;
use crate::rpc::client::{Client, Record};
use crate::rpc::types::QueryRecordKind;
use crate::rpc::types::QueryRequest;
use fyrd_core::serf::PING_QUERY;

const TROUBLESHOOTING: &str = "Troubleshooting tips:
* Does the firewall allow both UDP and TCP on the gossip port?
* Do two members share a name or an address?
* Has a member just failed or left? If so, try again in a minute.
* Is the network or a host overloaded, so that answers arrive too late?
* Do all members have the primary encryption key?";

pub(super) fn define() -> Command {
    Command::new("reachability")
        .about("Test that all live members are reachable")
        .long_about(
            "Send a ping query to the whole cluster and list the live members that do not acknowledge it. To \
             diagnose the path to one member, use 'fyrd ping'.",
        )
        .after_help("fyrd reachability -wait=all")
        .override_usage("reachability [options]")
        .arg(Format::argument())
        .args(rpc::arguments())
        .args([
            flags::boolean("verbose", "Print each acknowledgement as it arrives."),
            Wait::argument(
                "Return before the timeout, as soon as all live members, or this many, have answered. \
                 Duplicate node names may then go unnoticed.",
            ),
        ])
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse_only_flags(define, words)?;
    let wait = Wait::of(&flags)?;
    let format = Format::of(&flags)?;
    rpc::with_agent(&flags, terminal, async |terminal, client| {
        let verbose = flags.is_set("verbose");
        tokio::select! {
            result = test_reachability(terminal, client, wait, format, verbose) => result,
            _ = tokio::signal::ctrl_c() => Err(Failure::error("Test interrupted".to_owned())),
        }
    })
}

async fn test_reachability(
    terminal: &mut Terminal<'_>,
    mut client: Client,
    wait: Wait,
    format: Format,
    verbose: bool,
) -> Result<(), Failure> {
    let members = client
        .members()
        .await
        .map_err(rpc::failed("Error getting members"))?;
    rpc::warn_if_list_incomplete(terminal, &mut client).await;
    let alive: BTreeSet<String> = members
        .iter()
        .filter(|member| member.status == "alive")
        .map(|member| member.name.clone())
        .collect();

    let is_text = format == Format::Text;
    if is_text {
        terminal.line(format!(
            "Total members: {}, live members: {}",
            members.len(),
            alive.len()
        ));
        terminal.line("Starting reachability test...");
    }

    let start = Instant::now();
    let mut last = start;
    let ping = QueryRequest {
        name: PING_QUERY.to_owned(),
        request_ack: true,
        ..QueryRequest::default()
    };
    client
        .query(ping)
        .await
        .map_err(rpc::failed("Error sending query"))?;

    let mut tally = AckTally::default();
    let progress = Progress::start();
    loop {
        let so_far = format!(
            "{} of {} live members have answered",
            tally.from.len(),
            alive.len()
        );
        let record = progress.wait(terminal, &so_far, client.next_record()).await;
        let Ok((_, Record::Query(answer))) = record else {
            break;
        };
        match answer.r#type {
            QueryRecordKind::Done => break,
            QueryRecordKind::Response | QueryRecordKind::Pending | QueryRecordKind::Finished => {}
            QueryRecordKind::Ack => {
                if is_text && verbose {
                    terminal.line(format!("\tAck from '{}'", word(&answer.from)));
                }
                last = Instant::now();
                if !tally.count(&answer.from) && is_text {
                    report_duplicate(terminal, &answer.from);
                }
            }
        }

        if wait.is_over(&tally.from, &alive) {
            break;
        }
    }

    let total = start.elapsed();
    let until_last = last.duration_since(start);
    report_relayed_acks(terminal, &mut client, &tally.from).await;

    if !is_text {
        return tally.print_json(terminal, wait, members.len(), &alive, (total, until_last));
    }
    if verbose {
        terminal.line(format!(
            "Query time: {:.2} sec, time to last response: {:.2} sec",
            total.as_secs_f64(),
            until_last.as_secs_f64()
        ));
    }
    tally.print_verdict(terminal, wait, &alive)
}

/// Names on stderr the members whose answer has come through another member.
async fn report_relayed_acks(terminal: &mut Terminal<'_>, client: &mut Client, answered: &BTreeSet<String>) {
    // Serf does not support this request.
    let relays = client.relayed_acks().await.unwrap_or_default();
    for (name, relay) in relays.iter().filter(|(name, _)| answered.contains(*name)) {
        let name = word(name);
        let relay = word(relay);
        terminal.help(&format!(
            "Note: '{name}' answered through '{relay}'. To test the direct path, run: fyrd ping {name}\n"
        ));
    }
}

fn report_duplicate(terminal: &mut Terminal<'_>, from: &str) {
    terminal.line(format!("Duplicate response from '{}'", word(from)));
    terminal.line("Two members may have this name; node names must be unique.");
}

/// The result as JSON.
#[derive(Serialize)]
struct Report<'a> {
    reachable: bool,
    members: usize,
    live: usize,
    acks: &'a BTreeSet<String>,
    missing: Vec<&'a String>,
    /// Members that answered but do not count as alive.
    unexpected: Vec<&'a String>,
    duplicates: &'a BTreeSet<String>,
    query_seconds: f64,
    last_ack_seconds: f64,
}

/// The members that have answered.
#[derive(Default)]
struct AckTally {
    from: BTreeSet<String>,
    duplicates: BTreeSet<String>,
}

impl AckTally {
    /// Counts an acknowledgement. Returns false if the member has already sent one.
    fn count(&mut self, from: &str) -> bool {
        let is_first = self.from.insert(from.to_owned());
        if !is_first {
            self.duplicates.insert(from.to_owned());
        }
        is_first
    }

    /// True if all live members have answered exactly once. With `-wait`, the requested number of answers is enough.
    fn is_success(&self, wait: Wait, alive: &BTreeSet<String>) -> bool {
        let enough = match wait {
            Wait::Count(number) => self.from.len() >= number.min(alive.len()),
            Wait::All => alive.is_subset(&self.from),
            Wait::Timeout => self.from == *alive,
        };
        enough && self.duplicates.is_empty()
    }

    fn print_json(
        &self,
        terminal: &mut Terminal<'_>,
        wait: Wait,
        members: usize,
        alive: &BTreeSet<String>,
        (query, last): (Duration, Duration),
    ) -> Result<(), Failure> {
        let reachable = self.is_success(wait, alive);
        let report = Report {
            reachable,
            members,
            live: alive.len(),
            acks: &self.from,
            missing: alive.difference(&self.from).collect(),
            unexpected: self.from.difference(alive).collect(),
            duplicates: &self.duplicates,
            query_seconds: query.as_secs_f64(),
            last_ack_seconds: last.as_secs_f64(),
        };
        Format::Json.print(terminal, &report, String::new)?;
        if reachable {
            Ok(())
        } else {
            Err(Failure::Exit(FAILED))
        }
    }

    fn print_verdict(
        self,
        terminal: &mut Terminal<'_>,
        wait: Wait,
        alive: &BTreeSet<String>,
    ) -> Result<(), Failure> {
        if self.is_success(wait, alive) {
            let answered = self.from.len();
            let alive = alive.len();
            match wait {
                Wait::Count(_) if answered < alive => {
                    terminal.line(format!("Successfully contacted {answered} of {alive} live nodes"));
                }
                _ => terminal.line("Successfully contacted all live nodes"),
            }
            return Ok(());
        }

        if !self.from.is_subset(alive) {
            let more = if self.from.len() > alive.len() {
                "Received more acks than live nodes! "
            } else {
                ""
            };
            terminal.line(format!("{more}Acks from non-live nodes:"));
            for name in self.from.difference(alive) {
                terminal.line(format!("\t{}", word(name)));
            }
            terminal.line(
                "These members are listed as failed or left but still answer, so member lists are out of \
                 sync.",
            );
        }

        if !alive.is_subset(&self.from) {
            let less = if self.from.len() < alive.len() {
                "Received less acks than live nodes! "
            } else {
                ""
            };
            terminal.line(format!("{less}Missing acks from:"));
            for name in alive.difference(&self.from) {
                terminal.line(format!("\t{}", word(name)));
            }
            terminal.line("These members are listed as alive, but are unreachable or could not answer.");
        }

        terminal.line(TROUBLESHOOTING);
        Err(Failure::Exit(FAILED))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(acks: &[&str], alive: &[&str]) -> (Result<(), Failure>, String) {
        verdict_with_wait(Wait::Timeout, acks, alive)
    }

    #[test]
    fn reachability_with_a_wait_count_succeeds_once_that_many_members_answer() {
        let (result, text) = verdict_with_wait(Wait::Count(1), &["a"], &["a", "b"]);
        assert_eq!(
            (result, text.as_str()),
            (Ok(()), "Successfully contacted 1 of 2 live nodes\n")
        );
        assert!(verdict_with_wait(Wait::Count(2), &["a"], &["a", "b"]).0.is_err());
        assert!(
            verdict_with_wait(Wait::Count(9), &["a", "b"], &["a", "b"])
                .0
                .is_ok()
        );
        // A member that has just left may answer first.
        assert!(verdict_with_wait(Wait::All, &["gone", "a"], &["a"]).0.is_ok());
    }

    fn verdict_with_wait(wait: Wait, acks: &[&str], alive: &[&str]) -> (Result<(), Failure>, String) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
        let mut tally = AckTally::default();
        for name in acks {
            if !tally.count(name) {
                report_duplicate(&mut terminal, name);
            }
        }
        let result = tally.print_verdict(
            &mut terminal,
            wait,
            &alive.iter().map(|name| (*name).to_owned()).collect(),
        );
        (result, String::from_utf8(out).unwrap())
    }

    #[test]
    fn each_live_member_must_answer_exactly_once() {
        let failed = Err(Failure::Exit(FAILED));
        let all = verdict(&["a", "b"], &["a", "b"]);
        assert_eq!(all, (Ok(()), "Successfully contacted all live nodes\n".into()));

        let (result, text) = verdict(&["a"], &["a", "b"]);
        assert_eq!(result, failed);
        assert!(
            text.starts_with("Received less acks than live nodes! Missing acks from:\n\tb\n"),
            "{text}"
        );

        let (result, text) = verdict(&["a", "b"], &["a"]);
        assert_eq!(result, failed);
        assert!(
            text.starts_with("Received more acks than live nodes! Acks from non-live nodes:\n\tb\n"),
            "{text}"
        );

        // The numbers are equal, the members are not.
        let (result, text) = verdict(&["a", "gone"], &["a", "b"]);
        assert_eq!(result, failed);
        assert!(text.starts_with("Acks from non-live nodes:\n\tgone\n"), "{text}");
        assert!(text.contains("\nMissing acks from:\n\tb\n"), "{text}");

        let (result, text) = verdict(&["a", "a"], &["a", "b"]);
        assert_eq!(result, failed);
        assert!(text.starts_with("Duplicate response from 'a'\n"), "{text}");
    }
}
