//! `event -wait`: sends a user event, and shows the members' results as they come.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::report::Report;
use super::survey::Survey;
use crate::cli::flags::Flags;
use crate::cli::output::format::Format;
use crate::cli::output::progress::Progress;
use crate::cli::{Failure, Terminal, rpc};
use crate::go::printable::word;
use crate::rpc::client::Client;
use crate::rpc::types::{EventRequest, EventResultsRequest, EventResultsResponse};

const DEFAULT_TIMEOUT: Duration = Duration::from_mins(10);

/// The pause between two attempts to reach an agent that is restarting.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);

pub(in crate::cli) fn run(
    terminal: &mut Terminal<'_>,
    flags: &Flags,
    event: EventRequest,
) -> Result<(), Failure> {
    let format = Format::of(flags)?;
    let mut survey = Survey::new(super::required(flags)?);
    let timeout = match flags
        .duration("timeout")
        .map(|timeout| u64::try_from(timeout.nanos))
    {
        None => DEFAULT_TIMEOUT,
        Some(Ok(nanos @ 1..)) => Duration::from_nanos(nanos),
        Some(_) => return Err(Failure::error("Error: -timeout must be positive, such as 10m")),
    };

    rpc::with_agent(flags, terminal, async |terminal, mut client| {
        let name = word(&event.name).into_owned();
        let request = EventResultsRequest {
            event: None,
            send: Some(event),
            wait: true,
        };
        let first = client.event_results(request).await;
        survey.update(first.map_err(rpc::failed("Error sending event"))?, Instant::now());
        let Some(id) = survey.event.as_ref().map(|event| event.id.clone()) else {
            return Err(Failure::error(
                "Error: the event was sent, but newer events have already displaced it, so its results are unknown",
            ));
        };
        if format == Format::Text {
            terminal.line(format!("Event '{name}' has the ID {id}."));
        }

        let mut report = Report::new(format);
        let mut agent = Connection {
            flags,
            id: &id,
            client: Some(client),
        };
        let cause = tokio::select! {
            () = follow(terminal, &mut agent, &mut survey, &mut report) => None,
            () = sleep(timeout) => Some("the timeout"),
            _ = tokio::signal::ctrl_c() => Some("the interrupt"),
        };
        let still_running = cause.map(|cause| format!("Only the waiting has ended with {cause}. "));
        let advice = format!("{}See 'fyrd events {id}'.", still_running.unwrap_or_default());
        report.finish(terminal, &survey, Some(advice))
    })
}

async fn follow(
    terminal: &mut Terminal<'_>,
    agent: &mut Connection<'_>,
    survey: &mut Survey,
    report: &mut Report,
) {
    let progress = Progress::start();
    loop {
        report.show_finished(terminal, survey);
        if !survey.is_worth_waiting() || terminal.is_broken() {
            return;
        }
        let tally = survey.tally();
        let text = if agent.client.is_none() {
            "reconnecting to the agent".to_owned()
        } else {
            let open = tally.open + tally.offline;
            format!("ok: {}, failed: {}, waiting for: {open}", tally.ok, tally.failed)
        };
        if let Some(response) = progress.wait(terminal, &text, agent.next()).await {
            survey.update(response, Instant::now());
        }
    }
}

/// The connection to the agent, which a deploy may restart.
struct Connection<'a> {
    flags: &'a Flags,
    id: &'a str,
    client: Option<Client>,
}

impl Connection<'_> {
    /// The agent's next answer; `None` if the agent is away, or has not found the event again.
    async fn next(&mut self) -> Option<EventResultsResponse> {
        let mut request = EventResultsRequest::default();
        let mut client = match self.client.take() {
            Some(client) => client,
            None => {
                sleep(RECONNECT_INTERVAL).await;
                request.event = Some(self.id.to_owned());
                request.wait = true;
                rpc::connect(self.flags).await.ok()?
            }
        };
        let response = client.event_results(request).await.ok()?;
        if response.done {
            return None;
        }
        self.client = Some(client);
        Some(response)
    }
}
