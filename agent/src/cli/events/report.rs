//! Prints the members' results of one event, as text or JSON.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use super::survey::Survey;
use crate::cli::output::format::Format;
use crate::cli::output::names::format_names;
use crate::cli::output::plural::{counted, counted_as};
use crate::cli::{FAILED, Failure, Terminal};
use crate::go::printable::word;
use crate::rpc::types::{EventInfo, HostResult, MemberResult, Presence};
use fyrd_runtime::snapshot::{Outcome, RunResult};

/// With more members, equal results share a line.
const UNGROUPED_MEMBERS_MAX: usize = 20;

/// An event that arrives at least this late gets a note.
const LATE_MIN: Duration = Duration::from_secs(60);

/// The number of characters that text shows of a name or a payload.
const EXCERPT_CHARS: usize = 40;

/// The state of the output.
#[derive(Debug)]
pub(super) struct Report {
    format: Format,
    /// The members that have their line.
    shown: BTreeSet<String>,
}

/// An event in JSON. A payload that is not UTF-8 is encoded in base64.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct JsonEvent<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    shortened: bool,
    sender: &'a str,
    age_millis: u64,
    #[serde(rename = "LTime")]
    ltime: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<&'a HostResult>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct JsonReport<'a> {
    event: Option<JsonEvent<'a>>,
    success: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    warnings: &'a [String],
    members: Vec<&'a MemberResult>,
}

impl<'a> JsonEvent<'a> {
    pub fn new(event: &'a EventInfo, result: Option<&'a HostResult>) -> JsonEvent<'a> {
        let payload = str::from_utf8(&event.payload).ok();
        JsonEvent {
            id: &event.id,
            name: &event.name,
            payload,
            payload_base64: payload.is_none().then(|| STANDARD.encode(&event.payload)),
            shortened: event.shortened,
            sender: &event.sender,
            age_millis: event.age_millis,
            ltime: event.ltime,
            result,
        }
    }
}

impl Report {
    pub fn new(format: Format) -> Report {
        Report {
            format,
            shown: BTreeSet::new(),
        }
    }

    /// Prints the final results that are new, unless they will be grouped.
    pub fn show_finished(&mut self, terminal: &mut Terminal<'_>, survey: &Survey) {
        if self.format == Format::Text && survey.members.len() <= UNGROUPED_MEMBERS_MAX {
            for line in self.host_lines(survey, |member| !member.result.open) {
                terminal.line(line);
            }
        }
    }

    /// Prints all that is left, and returns the verdict. `advice` follows an error.
    pub fn finish(
        mut self,
        terminal: &mut Terminal<'_>,
        survey: &Survey,
        advice: Option<String>,
    ) -> Result<(), Failure> {
        let error = survey.verdict().err().map(|shortfall| shortfall.to_string());
        let json = JsonReport {
            event: survey.event.as_ref().map(|event| JsonEvent::new(event, None)),
            success: error.is_none(),
            error: error.clone(),
            warnings: &survey.doubts,
            members: survey.members.values().collect(),
        };
        let lines = self.remaining_lines(survey);
        if self.format == Format::Json || !lines.is_empty() {
            self.format.print(terminal, &json, || lines.join("\n"))?;
        }

        for doubt in &survey.doubts {
            terminal.help(&format!(
                "Warning: the member list may be incomplete: {}\n",
                word(doubt)
            ));
        }
        let Some(error) = error else { return Ok(()) };
        // Other errors go to stdout, as Serf's do. This one would break the JSON there.
        let advice = advice.map_or_default(|advice| format!(" {advice}"));
        terminal.help(&format!("Error: {error}.{advice}\n"));
        Err(Failure::Exit(FAILED))
    }

    fn remaining_lines(&mut self, survey: &Survey) -> Vec<String> {
        let mut lines = if survey.members.len() <= UNGROUPED_MEMBERS_MAX {
            self.host_lines(survey, |_| true)
        } else {
            group_lines(survey)
        };
        lines.extend(idle_lines(survey));
        lines
    }

    /// One line for each selected member that had something to run, and has no line yet.
    fn host_lines(&mut self, survey: &Survey, is_selected: impl Fn(&MemberResult) -> bool) -> Vec<String> {
        let names = survey.members.keys();
        let width = names.map(|name| word(name).chars().count()).max().unwrap_or(0);
        let mut lines = Vec::new();
        for member in survey.members.values() {
            let result = &member.result;
            if result.outcome.is_idle() || !is_selected(member) || !self.shown.insert(member.name.clone()) {
                continue;
            }
            let late = Duration::from_secs(result.late);
            let late = (late >= LATE_MIN).then(|| format!("{} late", format_age(late)));
            let notes: Vec<String> = notes(member).into_iter().chain(late).collect();
            let line = format!(
                "{:width$}  {:11}  {:>6}  {}",
                word(&member.name),
                result.outcome.as_str(),
                format_run_time(result),
                word(&notes.join("; "))
            );
            lines.push(line.trim_end().to_owned());
        }
        lines
    }
}

/// The first line about an event that was looked up.
pub(super) fn heading(event: &EventInfo) -> String {
    let content = format!("{} {}", excerpt(event.name.as_bytes()), excerpt(&event.payload));
    let sender = if event.sender.is_empty() {
        String::new()
    } else {
        format!(" from {}", event.sender)
    };
    let age = format_age(Duration::from_millis(event.age_millis));
    word(&format!(
        "Event {}{sender}, {age} ago: {}",
        event.id,
        content.trim_end()
    ))
    .into_owned()
}

/// The start of a name or a payload.
pub(super) fn excerpt(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    match text.char_indices().nth(EXCERPT_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.into_owned(),
    }
}

/// A duration in its largest whole unit.
pub(super) fn format_age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m", seconds / 60),
        seconds @ ..86_400 => format!("{}h", seconds / 3600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// One line for the members with the same result, failures first.
fn group_lines(survey: &Survey) -> Vec<String> {
    let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for member in survey
        .members
        .values()
        .filter(|member| !member.result.outcome.is_idle())
    {
        let outcome = member.result.outcome;
        let key = (Reverse((outcome.is_failure(), outcome)), notes(member).join("; "));
        groups.entry(key).or_default().push(&member.name);
    }

    let mut lines = Vec::new();
    for ((Reverse((_, outcome)), notes), names) in groups {
        let notes = if notes.is_empty() {
            notes
        } else {
            format!(" ({})", word(&notes))
        };
        let hosts = counted(names.len(), "host");
        lines.push(format!(
            "{hosts} {}{notes}: {}",
            outcome.as_str(),
            format_names(&names)
        ));
    }
    lines
}

/// One line for each reason why hosts had nothing to run.
fn idle_lines(survey: &Survey) -> Vec<String> {
    let reasons = [
        (Outcome::NoHandler, "host has", "hosts have", "no handler for it"),
        (
            Outcome::Excluded,
            "host is",
            "hosts are",
            "excluded by the handler's 'at'",
        ),
        (
            Outcome::OtherOwner,
            "host leaves",
            "hosts leave",
            "it to the owner of the job",
        ),
        (Outcome::BeforeJoin, "host", "hosts", "joined after it was sent"),
    ];
    let line = |(outcome, singular, plural, rest)| {
        let members = survey.members.values();
        let count = members.filter(|member| member.result.outcome == outcome).count();
        (count > 0).then(|| format!("{} {rest}.", counted_as(count, singular, plural)))
    };
    reasons.into_iter().filter_map(line).collect()
}

/// The time that the host's scripts have taken, if one has exited.
fn format_run_time(result: &HostResult) -> String {
    let millis = result
        .runs
        .iter()
        .fold(0, |sum, run| run.millis.saturating_add(sum));
    if millis == 0 && result.outcome != Outcome::Ok {
        return String::new();
    }
    format!("{:.1}s", Duration::from_millis(millis).as_secs_f64())
}

/// Why a member has no success.
fn notes(member: &MemberResult) -> Vec<String> {
    let result = &member.result;
    let names_handlers =
        result.runs.iter().filter(|run| !run.outcome.is_idle()).count() > 1 || result.omitted > 0;
    let describe = |run: &RunResult| {
        let handler = if names_handlers { run.handler.as_str() } else { "" };
        let parts = [handler, &run.reason, &run.output];
        parts
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join(": ")
    };
    let failures = result.runs.iter().filter(|run| run.outcome.is_failure());

    let state = match (member.status, result.outcome) {
        (Presence::Failed, _) if result.open => Some("member failed"),
        (Presence::Left, _) if result.open => Some("member left"),
        (_, Outcome::Pending) => Some("no answer"),
        (_, Outcome::Unsupported) => Some("runs Serf, Fyrd 0.2.0 or the library"),
        (_, Outcome::Coalesced) => Some("replaced by a newer event"),
        (_, Outcome::Unknown) => Some("the host has no record of it"),
        _ => None,
    };
    failures.map(describe).chain(state.map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::cli::events::survey::tests::response;
    use crate::cli::rpc::Wait;

    fn lines(successes: usize) -> Vec<String> {
        let mut members = vec![(Presence::Alive, Outcome::Ok); successes];
        members.extend([
            (Presence::Left, Outcome::Pending),
            (Presence::Alive, Outcome::NoHandler),
            (Presence::Alive, Outcome::Failed),
        ]);
        let mut response = response(&members);
        response.members[0].result.late = 9 * 3600;
        response.members[successes + 2].result.runs.push(RunResult {
            millis: 400,
            outcome: Outcome::Failed,
            output: "disk\x1b[2J\nfull".to_owned(),
            reason: "exit status 1".to_owned(),
            ..RunResult::default()
        });
        let mut survey = Survey::new(Wait::All);
        survey.update(response, Instant::now());
        Report::new(Format::Text).remaining_lines(&survey)
    }

    #[test]
    fn each_host_has_one_line_in_which_its_output_stays_text() {
        assert_eq!(
            lines(1),
            [
                "h00  ok             0.0s  9h late",
                "h01  pending              member left",
                r"h03  failed         0.4s  exit status 1: disk\x1b[2J\nfull",
                "1 host has no handler for it.",
            ]
        );
    }

    #[test]
    fn above_twenty_hosts_equal_results_share_a_line_and_failures_come_first() {
        assert_eq!(
            lines(18),
            [
                r"1 host failed (exit status 1: disk\x1b[2J\nfull): h20",
                "1 host pending (member left): h18",
                "18 hosts ok: h00, h01, h02, h03, h04, h05, h06, h07, h08, h09, and 8 more",
                "1 host has no handler for it.",
            ]
        );
    }
}
