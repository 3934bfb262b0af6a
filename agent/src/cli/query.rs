//! `query`: sends a query to the cluster and prints the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;

use clap::Command;
use serde::Serialize;

use super::flags::Flags;
use super::info::Format;
use super::progress::Progress;
use super::rpc::Wait;
use super::{FAILED, Failure, Terminal, flags, rpc};
use crate::go;
use crate::go::printable::word;
use crate::rpc::client::{Client, Record};
use crate::rpc::types::{MembersFilteredRequest, QueryRequest};
use crate::rpc::types::{QueryRecord, QueryRecordKind};

pub(super) fn define() -> Command {
    Command::new("query")
        .about("Send a query and print the responses")
        .long_about(
            "Send a query, with an optional payload, to all members or to those that match the filters. Each \
             member runs its matching query handler and responds with the output. Acknowledgements and \
             responses are printed as they arrive, until the query times out.",
        )
        .after_help(
            "# Run the handler for query:uptime on all web servers\n\
             fyrd query -tag role=web -wait=all uptime",
        )
        .override_usage("query [options] name payload")
        .args([
            flags::string("format", "text", "Output format: text or json."),
            flags::list("node", "<name>", "Query only this node. Can be repeated."),
            flags::list(
                "tag",
                "<key>=<regexp>",
                "Query only nodes whose tag matches. Can be repeated.",
            ),
            flags::duration(
                "timeout",
                "<duration>",
                "Time to wait for responses, such as 15s or 300ms. The default depends on the profile and \
                 the size of the cluster.",
            ),
            rpc::Wait::argument(
                "Return before the timeout, as soon as all matching live members, or this many, have \
                 responded.",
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
    let query = request(&flags)?;
    let wait = Wait::of(&flags)?;
    rpc::with_agent(&flags, terminal, async |terminal, client| {
        tokio::select! {
            result = ask(terminal, client, query, wait, flags.string("format").unwrap_or("text")) => result,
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
        name: rpc::text_word(name)?,
        payload: rpc::payload(payload),
        relay_factor,
        request_ack: !flags.is_set("no-ack"),
        timeout: flags.duration("timeout").unwrap_or_default().nanos,
    })
}

async fn ask(
    terminal: &mut Terminal<'_>,
    mut client: Client,
    query: QueryRequest,
    wait: Wait,
    format: &str,
) -> Result<(), Failure> {
    let mut printer = Printer::new(format, query.request_ack)?;
    let awaited = match wait {
        Wait::All => living(&mut client, &query).await?,
        Wait::Time | Wait::Some(_) => BTreeSet::new(),
    };
    let mut responded = BTreeSet::new();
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
    while !wait.is_over(&responded, &awaited) {
        let so_far = format!("responses: {}", responded.len());
        let record = progress.wait(terminal, &so_far, client.next_record()).await;
        let Ok((_, record)) = record else { break };
        match record {
            Record::Query(answer) if answer.r#type == QueryRecordKind::Done => break,
            Record::Query(answer) => {
                if answer.r#type == QueryRecordKind::Response {
                    responded.insert(answer.from.clone());
                }
                printer.show(terminal, answer);
            }
            _ => {}
        }
        if terminal.is_broken() {
            return Err(Failure::Exit(FAILED));
        }
    }
    printer.finish(terminal)
}

/// The names of the live members that a query selects.
async fn living(client: &mut Client, query: &QueryRequest) -> Result<BTreeSet<String>, Failure> {
    // A query's pattern may match a part of a tag, but a member filter must match the whole tag.
    let tags = query.filter_tags.iter();
    let tags = tags.map(|(key, pattern)| (key.clone(), format!("(?s:.*)(?:{pattern})(?s:.*)")));
    let filter = MembersFilteredRequest {
        status: "alive".to_owned(),
        tags: tags.collect(),
        ..MembersFilteredRequest::default()
    };
    let members = client.members_filtered(filter).await;
    let members = members.map_err(rpc::failed("Error getting members"))?;
    let names = members.into_iter().map(|member| member.name);
    let is_meant = |name: &String| query.filter_nodes.is_empty() || query.filter_nodes.contains(name);
    Ok(names.filter(is_meant).collect())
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
                    // Puts an empty line between the answers, for people.
                    payload = [b"\n", payload.as_slice()].concat();
                    payload = String::from_utf8_lossy(&payload)
                        .replace('\n', "\n    ")
                        .into_bytes();
                }
                terminal.payload(&format!("Response from '{}': ", word(&from)), &payload);
            }
            (QueryRecordKind::Done, _) => {}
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
    fn text_cuts_one_newline() {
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
    fn json_keeps_payloads_whole() {
        let answers = [answer(QueryRecordKind::Response, "n1", b"<up>\n\xff")];
        let expected =
            "{\n  \"Acks\": null,\n  \"Responses\": {\n    \"n1\": \"\\u003cup\\u003e\\n\\ufffd\"\n  }\n}\n";
        assert_eq!(print("json", true, &answers), expected);
    }
}
