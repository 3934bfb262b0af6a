//! `events`: lists the recent user events, or shows what each host did with one.

mod report;
mod survey;
pub(super) mod wait;

use std::ffi::OsString;
use std::time::Duration;

use clap::Command;

use super::flags::{self, Flags};
use super::output::format::Format;
use super::output::plural::counted;
use super::output::progress::Progress;
use super::output::table;
use super::rpc::{self, Wait};
use super::{Failure, Terminal};
use crate::go::printable::word;
use crate::rpc::client::Client;
use crate::rpc::types::{EventResultsRequest, ListedEvent};
use fyrd_runtime::problem::Problem;
use report::{JsonEvent, Report};
use survey::Survey;

/// The number of events in a listing as text.
const EVENTS_SHOWN: usize = 20;

pub(super) fn define() -> Command {
    Command::new("events")
        .about("Show what each host did with a user event")
        .long_about(
            "List the recent user events on this host, each with its result here. With the ID of an event, or a \
             name for the newest event of that name, ask all members for their results, and exit with 0 only if \
             the event has succeeded everywhere.",
        )
        .after_help(
            "# Has the last deploy worked on all hosts?\n\
             fyrd events deploy",
        )
        .override_usage("events [options] [id | name]")
        .args([Format::argument(), require_argument()])
        .args(rpc::arguments())
}

pub(super) fn require_argument() -> clap::Arg {
    flags::string(
        "require",
        "all|<n>",
        "Accept success on this many hosts, if none has failed. Use a number if members run Serf or Fyrd 0.2.0, \
         which report no results. The default is all.",
    )
}

fn required(flags: &Flags) -> Result<Wait, Failure> {
    Wait::parse("require", flags.string("require").unwrap_or("all"))
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    let format = Format::of(&flags)?;
    let required = required(&flags)?;
    let wanted = match flags.words() {
        [] if flags.string("require").is_some() => {
            return Err(Failure::Usage(Some(
                "-require needs the ID or the name of an event.",
            )));
        }
        [] => None,
        [wanted] => Some(rpc::utf8_argument(wanted)?),
        _ => return Err(Failure::Usage(Some("Specify one ID or name, after the options."))),
    };

    rpc::with_agent(&flags, terminal, async |terminal, mut client| match wanted {
        None => list(terminal, &mut client, format).await,
        Some(wanted) => show(terminal, &mut client, wanted, Survey::new(required), format).await,
    })
}

async fn list(terminal: &mut Terminal<'_>, client: &mut Client, format: Format) -> Result<(), Failure> {
    let events = client
        .list_events()
        .await
        .map_err(rpc::failed("Error listing events"))?;
    let json: Vec<_> = events
        .iter()
        .map(|listed| JsonEvent::new(&listed.event, Some(&listed.result)))
        .collect();
    format.print(terminal, &json, || list_table(&events))?;
    if format == Format::Text && events.len() > EVENTS_SHOWN {
        let older = counted(events.len() - EVENTS_SHOWN, "older event");
        terminal.help(&format!("Not shown: {older}. Use -format=json to list all.\n"));
    }
    Ok(())
}

fn list_table(events: &[ListedEvent]) -> String {
    let heading = ["ID", "AGE", "FROM", "NAME", "PAYLOAD", "HERE"].map(str::to_owned);
    let mut rows = vec![heading.to_vec()];
    for ListedEvent { event, result } in events.iter().take(EVENTS_SHOWN) {
        let sender = if event.sender.is_empty() {
            "-"
        } else {
            &event.sender
        };
        rows.push(vec![
            event.id.clone(),
            report::format_age(Duration::from_millis(event.age_millis)),
            sender.to_owned(),
            report::excerpt(event.name.as_bytes()),
            report::excerpt(&event.payload),
            result.outcome.as_str().to_owned(),
        ]);
    }
    table::cells(&rows)
}

async fn show(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    wanted: String,
    mut survey: Survey,
    format: Format,
) -> Result<(), Failure> {
    let mut request = EventResultsRequest {
        event: Some(wanted.clone()),
        ..EventResultsRequest::default()
    };
    let progress = Progress::start();
    loop {
        let asking = client.event_results(std::mem::take(&mut request));
        let response = progress.wait(terminal, "asking the members", asking).await;
        let response = response.map_err(rpc::failed("Error asking for results"))?;
        let is_done = response.done;
        survey.update(response, std::time::Instant::now());
        if is_done {
            break;
        }
    }

    let Some(event) = &survey.event else {
        let error = format!(
            "Error: no member that answered has an event with the ID or name '{}'",
            word(&wanted)
        );
        return Err(Failure::Error(Problem::from(error).with_advice(
            "Members keep the last 512 events. 'fyrd events' lists this host's.",
        )));
    };
    if format == Format::Text {
        terminal.line(report::heading(event));
    }
    Report::new(format).finish(terminal, &survey, None)
}
