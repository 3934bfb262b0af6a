//! `handlers`: lists the agent's event handlers, and runs one of them as a test.

use std::ffi::OsString;
use std::io::Write;
use std::process::{Command as Process, Stdio};
use std::sync::Arc;

use clap::Command;

use super::output::format::Format;
use super::output::table;
use super::{BadSubcommand, FAILED, Failure, Terminal, flags, rpc};
use crate::events::environment;
use crate::events::filter::EventFilter;
use crate::go;
use crate::rpc::client::Client;
use crate::rpc::stats;
use crate::rpc::types::HandlerReport;
use crate::scripts::environment::{SECRET_VARIABLES, rpc_token_variable};
use fyrd_core::serf::{Event, Member, MemberEventKind, MemberStatus, Origin, RawAddr};
use fyrd_runtime::clock;

pub(super) fn define() -> Command {
    Command::new("handlers")
        .about("List event handlers, or test one")
        .long_about(
            "List the agent's event handlers, or run one of them as a test.\n\n\
             list\tShow each handler, its events and its last failure. Also show which files in the handler \
             directory are ignored, and why.\n\
             run\tRun one handler now, with a sample event built from the current member list. User events \
             and queries take an optional payload. The handler runs as the current user, not under the \
             agent, and the command exits with the handler's exit code.",
        )
        .after_help(
            "# Show which handler runs for which event\n\
             fyrd handlers list\n\
             # Run the handler 'notify' as if web-2 had failed\n\
             fyrd handlers run -event=member-failed -of=web-2 notify",
        )
        .override_usage("handlers list [options]\nhandlers run [options] name [payload]")
        .arg(Format::argument())
        .args([
            flags::string(
                "event",
                "<event>",
                "With 'run': the event to simulate, such as member-failed or user:deploy. Defaults to the \
                 handler's first event.",
            ),
            flags::string(
                "of",
                "<node>",
                "With 'run': the member that the event is about. Defaults to the local node.",
            ),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let (flags, words) = flags::parse_interspersed(define, words)?;
    match words.first().and_then(|word| word.to_str()) {
        Some("list") if words.len() == 1 => {
            rpc::with_agent(&flags, terminal, async |terminal, mut client| {
                let handlers = fetch_handlers(&mut client).await?;
                Format::of(&flags)?.print(
                    terminal,
                    &handlers.iter().map(HandlerJson::of).collect::<Vec<_>>(),
                    || text(&handlers),
                )
            })
        }
        Some("run") if (2..=3).contains(&words.len()) => {
            let name = rpc::utf8_argument(&words[1])?;
            let payload = rpc::payload(words.get(2));
            rpc::with_agent(&flags, terminal, async |terminal, mut client| {
                test_handler(terminal, &mut client, &name, &flags, payload.clone()).await
            })
        }
        Some("run") => Err(Failure::Usage(Some(
            "A handler name must be specified, with at most one payload.",
        ))),
        Some("list") => Err(Failure::Usage(Some("'list' takes no arguments."))),
        _ => Err(BadSubcommand::of(words.first(), &["list", "run"])),
    }
}

async fn fetch_handlers(client: &mut Client) -> Result<Vec<HandlerReport>, Failure> {
    client
        .handlers()
        .await
        .map_err(rpc::failed("Error retrieving handlers"))
}

/// A handler as JSON.
#[derive(serde::Serialize)]
struct HandlerJson<'a> {
    name: &'a str,
    on: &'a str,
    only: &'a str,
    command: &'a str,
    about: &'a str,
    ignored: &'a str,
    mistake: &'a str,
    last_failure: &'a str,
}

impl HandlerJson<'_> {
    fn of(report: &HandlerReport) -> HandlerJson<'_> {
        HandlerJson {
            name: &report.name,
            on: &report.on,
            only: &report.only,
            command: &report.command,
            about: &report.about,
            ignored: &report.ignored,
            mistake: &report.mistake,
            last_failure: &report.last_failure,
        }
    }
}

fn text(handlers: &[HandlerReport]) -> String {
    let (running, ignored): (Vec<_>, Vec<_>) =
        handlers.iter().partition(|handler| handler.ignored.is_empty());
    let cell = |text: &str| match text {
        "" => "-".to_owned(),
        text => text.replace('|', "\u{a6}"),
    };
    let mut rows = vec!["NAME|ON|ONLY|ABOUT".to_owned()];
    rows.extend(running.iter().map(|handler| {
        [&handler.name, &handler.on, &handler.only, &handler.about]
            .map(|text| cell(text))
            .join("|")
    }));

    let mut text = table::columns(&rows);
    for handler in running.iter().filter(|handler| !handler.mistake.is_empty()) {
        text += &format!("\nmistake: {}", go::printable::lines(&handler.mistake));
    }
    for handler in running.iter().filter(|handler| !handler.last_failure.is_empty()) {
        let line = format!("last failure: {}: {}", handler.name, handler.last_failure);
        text += &format!("\n{}", go::printable::word(&line));
    }
    for handler in ignored {
        text += &format!(
            "\nignored: {}: {}",
            go::printable::word(&handler.command),
            handler.ignored
        );
    }
    text
}

async fn test_handler(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    name: &str,
    flags: &flags::Flags,
    payload: Vec<u8>,
) -> Result<(), Failure> {
    let event = flags.string("event");
    let of = flags.string("of");
    let handlers = fetch_handlers(client).await?;
    let Some(handler) = handlers.iter().find(|handler| handler.name == name) else {
        return Err(Failure::error(format!(
            "Error: there is no handler '{name}'; see 'handlers list'"
        )));
    };
    if !handler.ignored.is_empty() {
        return Err(Failure::error(format!(
            "Error: {} is ignored: {}",
            handler.command, handler.ignored
        )));
    }
    if !handler.mistake.is_empty() {
        terminal.help(&format!("mistake: {}\n", handler.mistake));
    }

    let filter = EventFilter::parse(event.unwrap_or(handler.on.split(',').next().unwrap_or_default()));
    if !filter.is_valid() {
        return Err(Failure::error(format!(
            "Error: -event={}: there is no such event",
            filter.event
        )));
    }

    let stats = rpc::stats(client).await?;
    #[cfg(unix)]
    if let Some(note) = stats::UID.get(&stats).and_then(user_mismatch_note) {
        terminal.help(&note);
    }
    let own_name = stats::NAME.get(&stats).unwrap_or_default().to_owned();
    let tags = stats.get(stats::TAGS).cloned().unwrap_or_default();

    let now = clock::now();
    let event = match &*filter.event {
        "user" | "*" => Event::User {
            ltime: 0,
            name: filter.name,
            payload,
            coalesce: false,
            // A script that remembers the highest stamp must not skip real events after a test.
            origin: Origin {
                id: Default::default(),
                stamp: 0,
                sender: Some(own_name.as_str().into()),
                sent_at: now,
            },
        },
        "query" => Event::Query {
            ltime: 0,
            id: 0,
            name: filter.name,
            payload,
            source: own_name.clone(),
        },
        "isolated" | "isolation-over" => Event::Isolation {
            isolated: filter.event == "isolated",
        },
        kind => Event::Member {
            kind: MEMBER_EVENT_KINDS
                .into_iter()
                .find(|known| known.as_str() == kind)
                .unwrap_or(MemberEventKind::Join),
            members: vec![member(client, of.unwrap_or(&own_name)).await?],
        },
    };

    let mut variables = environment::variables(&event, &own_name, &tags, now);
    let address = flags.string("rpc-addr");
    variables.extend(address.map(|address| ("SERF_RPC_ADDR".to_owned(), address.to_owned())));
    execute(&handler.command, variables, &environment::standard_input(&event))
}

/// A note if this process and the agent run as different users. `uid` is the agent's.
#[cfg(unix)]
fn user_mismatch_note(uid: &str) -> Option<String> {
    use nix::unistd::{Uid, User, geteuid};
    let agent = Some(Uid::from_raw(uid.parse().ok()?)).filter(|uid| *uid != geteuid())?;
    let name = |uid| {
        User::from_uid(uid)
            .ok()
            .flatten()
            .map_or(format!("user {uid}"), |user| user.name)
    };
    Some(format!(
        "Note: this test runs as {}, but the agent runs handlers as {}, possibly in a sandbox (see {})\n",
        name(geteuid()),
        name(agent),
        crate::sandbox::MANUAL
    ))
}

const MEMBER_EVENT_KINDS: [MemberEventKind; 5] = [
    MemberEventKind::Join,
    MemberEventKind::Leave,
    MemberEventKind::Failed,
    MemberEventKind::Update,
    MemberEventKind::Reap,
];

async fn member(client: &mut Client, name: &str) -> Result<Arc<Member>, Failure> {
    let members = client
        .members()
        .await
        .map_err(rpc::failed("Error retrieving members"))?;
    let found = members.into_iter().find(|member| member.name == name);
    let found = found.ok_or_else(|| Failure::error(format!("Error: there is no member '{name}'")))?;
    Ok(Arc::new(Member {
        name: found.name.into(),
        addr: RawAddr::from_bytes(&found.addr).unwrap_or(RawAddr::V4([0; 4])),
        port: found.port,
        tags: found.tags,
        status: MemberStatus::Alive,
        protocol: [found.protocol_min, found.protocol_max, found.protocol_cur],
        delegate: [found.delegate_min, found.delegate_max, found.delegate_cur],
    }))
}

/// Runs a handler's command line. Its output goes straight to the terminal.
fn execute(command: &str, variables: Vec<(String, String)>, input: &[u8]) -> Result<(), Failure> {
    let failed = |error: std::io::Error| {
        Failure::error(format!("Error running '{command}': {}", go::os_error(&error)))
    };
    let mut child = process(command, variables).spawn().map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A handler need not read its input.
        let _ = stdin.write_all(input);
    }
    let status = child.wait().map_err(failed)?;
    match status.code().map(u8::try_from) {
        Some(Ok(0)) => Ok(()),
        Some(Ok(code)) => Err(Failure::Exit(code)),
        _ => Err(Failure::Exit(FAILED)),
    }
}

/// Creates the process of a handler. It inherits the token for commands, as it would from an agent.
fn process(command: &str, variables: Vec<(String, String)>) -> Process {
    let shell = if cfg!(windows) {
        ["cmd", "/C"]
    } else {
        ["/bin/sh", "-c"]
    };
    let mut process = Process::new(shell[0]);
    for secret in SECRET_VARIABLES {
        process.env_remove(secret);
    }
    process
        .args([shell[1], command])
        .envs(rpc_token_variable())
        .envs(variables)
        .stdin(Stdio::piped());
    process
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_handler_does_not_inherit_the_encryption_key() {
        let process = process("true", vec![("SERF_EVENT".into(), "user".into())]);
        let is_removed = |name: &str| {
            process
                .get_envs()
                .any(|(key, value)| key == name && value.is_none())
        };
        assert!(is_removed("FYRD_ENCRYPT_KEY") && !is_removed("SERF_EVENT"));
    }

    #[test]
    fn an_extra_argument_is_a_usage_error_not_an_unknown_subcommand() {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
        let result = run(&mut terminal, &["list".into(), "x".into()]);
        assert_matches!(result, Err(Failure::Usage(Some(_))));
    }
}
