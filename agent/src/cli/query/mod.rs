//! `query`: sends a query to the cluster and prints the answers.

mod respondents;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use clap::Command;
use serde::Serialize;
use tokio::time::timeout;

use super::flags::{self, Flags};
use super::output::format::Format;
use super::output::progress::Progress;
use super::rpc::{self, Wait};
use super::{FAILED, Failure, Terminal};
use crate::go;
use crate::go::printable::word;
use crate::rpc::client::{Client, Record};
use crate::rpc::types::{MembersFilteredRequest, QueryRequest};
use crate::rpc::types::{QueryRecord, QueryRecordKind};
use respondents::Respondents;

/// Once `-require` cannot be met, the query ends after this time without a reply. If it ended at the first failure,
/// the members that are a moment slower would be listed without their reasons.
const REASONS_GRACE_PERIOD: Duration = Duration::from_secs(1);

pub(super) fn define() -> Command {
    Command::new("query")
        .about("Send a query and print the responses")
        .long_about(
            "Send a query, with an optional payload, to all members or to those that match the filters. \
             Each member runs its matching query handler and responds with the output. Acknowledgements \
             and responses are printed as they arrive, until the query times out.",
        )
        .after_help(
            "# Run the handler for query:uptime on all web servers\n\
             fyrd query -tag 'role=^web$' -wait=all uptime\n\n\
             # Fail unless the handler for query:version succeeds on every member\n\
             fyrd query -require=all version 1.4.2",
        )
        .override_usage("query [options] name payload")
        .args([
            flags::string("format", "text", "Output format: text or json."),
            flags::list("node", "<name>", "Query only this node. Can be repeated."),
            flags::list(
                "tag",
                "<key>=<regexp>",
                "Query only nodes whose tag matches. As in Serf, the pattern is not anchored: role=web \
                 also matches role=webdb. Can be repeated.",
            ),
            flags::duration(
                "timeout",
                "<duration>",
                "Time to wait for responses, such as 15s or 300ms. The default depends on the profile and \
                 the size of the cluster.",
            ),
            rpc::Wait::argument(
                "Return before the timeout, as soon as all matching live members, or this many, have \
                 responded. Lists the members without a response on stderr.",
            ),
            flags::string(
                "require",
                "all|<n>",
                "Exit with 1 unless all matching members, including failed ones, or this many, respond. \
                 Returns as soon as the result is known, and lists the members without a response on \
                 stderr.",
            ),
            flags::boolean("no-ack", "Do not request acknowledgements."),
            flags::integer(
                "relay-factor",
                "<n>",
                "Also relay each response through this many other nodes, in case of packet loss.",
            ),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    let mut query = request(&flags)?;
    // An empty value, as from an unset variable, must not turn the check off.
    let required = flags.string("require").map(|text| Wait::parse("require", text));
    let end_conditions = (Wait::of(&flags)?, required.unwrap_or(Ok(Wait::Timeout))?);
    query.reasons = end_conditions != (Wait::Timeout, Wait::Timeout);
    rpc::with_agent(&flags, terminal, async |terminal, client| {
        tokio::select! {
            result = run_query(terminal, client, query, end_conditions, flags.string("format").unwrap_or("text")) => result,
            _ = tokio::signal::ctrl_c() => Err(Failure::Exit(FAILED)),
        }
    })
}

fn request(flags: &Flags) -> Result<QueryRequest, Failure> {
    let (name, payload) = match flags.words() {
        [] => return Err(Failure::Usage(Some("A query name must be specified."))),
        [name] => (name, None),
        [name, payload] => (name, Some(payload)),
        _ => {
            let problem = "Too many command line arguments. Only a name and payload must be specified.";
            return Err(Failure::Usage(Some(problem)));
        }
    };
    let relay_factor = u8::try_from(flags.integer("relay-factor").unwrap_or_default())
        .map_err(|_| Failure::error("Relay factor must be between 0 and 255".to_owned()))?;
    Ok(QueryRequest {
        filter_nodes: flags.list("node"),
        filter_tags: rpc::key_values(&flags.list("tag"))?,
        name: rpc::utf8_argument(name)?,
        payload: rpc::payload(payload),
        reasons: false,
        relay_factor,
        request_ack: !flags.is_set("no-ack"),
        timeout: flags.duration("timeout").unwrap_or_default().nanos,
    })
}

async fn run_query(
    terminal: &mut Terminal<'_>,
    mut client: Client,
    query: QueryRequest,
    (wait, required): (Wait, Wait),
    format: &str,
) -> Result<(), Failure> {
    let mut printer = Printer::new(format, query.request_ack)?;
    let is_required = required != Wait::Timeout;
    let mut respondents = match (wait, required) {
        (Wait::Timeout, Wait::Timeout) => Respondents::default(),
        // Here the members are only needed for stderr.
        (Wait::Count(_), Wait::Timeout) => expected_respondents(&mut client, &query)
            .await
            .unwrap_or_default(),
        _ => expected_respondents(&mut client, &query).await?,
    };
    let may_miss_members = required == Wait::All && rpc::warn_if_list_incomplete(terminal, &mut client).await;

    let dispatched = format!("Query '{}' dispatched", word(&query.name));
    client
        .query(query)
        .await
        .map_err(rpc::failed("Error sending query"))?;
    if printer.json.is_none() {
        terminal.line(dispatched);
    }

    // If the agent dies, the query ends with the answers that have arrived.
    let progress = Progress::start();
    loop {
        let has_waited =
            wait.is_over(&respondents.responded, &respondents.live) || is_required && wait == Wait::Timeout;
        if has_waited && respondents.meets(required) {
            respondents.mark_pending_as_not_awaited();
            break;
        }

        let max_wait = if !has_waited || respondents.can_meet(required) {
            Duration::MAX
        } else if respondents.is_complete() {
            break;
        } else {
            REASONS_GRACE_PERIOD
        };

        let so_far = format!("responses: {}", respondents.responded.len());
        let record = progress.wait(terminal, &so_far, timeout(max_wait, client.next_record()));
        let Ok(Ok((_, record))) = record.await else { break };
        match record {
            Record::Query(answer) if answer.r#type == QueryRecordKind::Done => break,
            Record::Query(answer) => {
                respondents.record(&answer);
                printer.show(terminal, answer);
            }
            _ => {}
        }
        if terminal.is_broken() {
            return Err(Failure::Exit(FAILED));
        }
    }

    if let Some(json) = &mut printer.json {
        json.missing = is_required.then(|| respondents.missing().clone());
    }
    printer.finish(terminal)?;
    if is_required {
        terminal.help(&respondents.left_members_line());
    }
    terminal.help(&respondents.summary());

    let incomplete = may_miss_members.then(|| "this agent may not know all members".to_owned());
    let Some(error) = respondents.shortfall(required).or(incomplete) else {
        return Ok(());
    };
    // Other errors go to stdout, as Serf's do. This one would break the JSON there.
    terminal.help(&format!("Error: {error}\n"));
    Err(Failure::Exit(FAILED))
}

async fn expected_respondents(client: &mut Client, query: &QueryRequest) -> Result<Respondents, Failure> {
    const FAILURE: &str = "Error getting members";
    let members = client.counted_members(MembersFilteredRequest::default()).await;
    Respondents::new(&members.map_err(rpc::failed(FAILURE))?, query).map_err(rpc::failed(FAILURE))
}

/// Prints each answer at once as text, or all answers together as JSON.
struct Printer {
    acks: usize,
    responses: usize,
    acks_wanted: bool,
    json: Option<JsonAnswers>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct JsonAnswers {
    /// The acknowledgements; null if there are none.
    acks: Option<Vec<String>>,
    responses: BTreeMap<String, String>,
    /// With `-require`: the members without a response, each with the reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<BTreeMap<String, String>>,
}

impl Printer {
    fn new(format: &str, acks_wanted: bool) -> Result<Printer, Failure> {
        let json = match format {
            "text" => None,
            "json" => Some(JsonAnswers::default()),
            other => return Err(Format::unknown(format!("Invalid format: {other}"))),
        };
        Ok(Printer {
            acks: 0,
            responses: 0,
            acks_wanted,
            json,
        })
    }

    fn show(&mut self, terminal: &mut Terminal<'_>, answer: QueryRecord) {
        let QueryRecord {
            from,
            mut payload,
            r#type: kind,
        } = answer;
        match (kind, &mut self.json) {
            (QueryRecordKind::Ack, Some(json)) => json.acks.get_or_insert_default().push(from),
            (QueryRecordKind::Ack, None) => {
                self.acks += 1;
                terminal.line(format!("Ack from '{}'", word(&from)));
            }
            (QueryRecordKind::Response, Some(json)) => {
                json.responses
                    .insert(from, String::from_utf8_lossy(&payload).into_owned());
            }
            (QueryRecordKind::Response, None) => {
                self.responses += 1;
                payload.pop_if(|last| *last == b'\n');
                if terminal.is_screen() && payload.contains(&b'\n') {
                    // On a terminal, a multi-line response starts on its own line, and is indented.
                    payload = [b"\n", payload.as_slice()].concat();
                    payload = String::from_utf8_lossy(&payload)
                        .replace('\n', "\n    ")
                        .into_bytes();
                }
                terminal.payload(&format!("Response from '{}': ", word(&from)), &payload);
            }
            (QueryRecordKind::Pending | QueryRecordKind::Finished | QueryRecordKind::Done, _) => {}
        }
    }

    fn finish(self, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
        if let Some(json) = self.json {
            terminal
                .json(&go::json(&json).map_err(|error| Failure::error(format!("Encoding error: {error}")))?);
            return Ok(());
        }
        if self.acks_wanted {
            terminal.line(format!("Total Acks: {}", self.acks));
        }
        terminal.line(format!("Total Responses: {}", self.responses));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn print(format: &str, acks_wanted: bool, answers: &[QueryRecord]) -> String {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
        let mut printer = Printer::new(format, acks_wanted).unwrap();
        for answer in answers {
            printer.show(&mut terminal, answer.clone());
        }
        printer.finish(&mut terminal).unwrap();
        String::from_utf8_lossy(&out).into_owned()
    }

    fn answer(kind: QueryRecordKind, from: &str, payload: &[u8]) -> QueryRecord {
        QueryRecord {
            from: from.to_owned(),
            payload: payload.to_vec(),
            r#type: kind,
        }
    }

    #[test]
    fn text_output_strips_one_trailing_newline() {
        let answers = [
            answer(QueryRecordKind::Ack, "n1", b""),
            answer(QueryRecordKind::Response, "n1", b"up\n\n"),
        ];
        let expected = "Ack from 'n1'\nResponse from 'n1': up\n\nTotal Acks: 1\nTotal Responses: 1\n";
        assert_eq!(print("text", true, &answers), expected);
        assert_eq!(print("text", false, &[]), "Total Responses: 0\n");
    }

    #[test]
    fn answers_of_several_lines_are_indented_on_a_terminal() {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err).with_screen(true);
        let mut printer = Printer::new("text", false).unwrap();

        for payload in [&b"a\nb\n"[..], b"one\n"] {
            printer.show(&mut terminal, answer(QueryRecordKind::Response, "n1", payload));
        }

        assert_eq!(
            String::from_utf8_lossy(&out),
            "Response from 'n1': \n    a\n    b\nResponse from 'n1': one\n"
        );
    }

    #[test]
    fn json_output_keeps_newlines_in_payloads_and_replaces_invalid_utf8() {
        let answers = [answer(QueryRecordKind::Response, "n1", b"<up>\n\xff")];
        let expected =
            "{\n  \"Acks\": null,\n  \"Responses\": {\n    \"n1\": \"\\u003cup\\u003e\\n\\ufffd\"\n  }\n}\n";
        assert_eq!(print("json", true, &answers), expected);
    }
}
