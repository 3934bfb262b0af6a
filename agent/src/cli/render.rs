//! `render`: prints the output of a template.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;

use clap::Command;
use serde::Deserialize;

use super::flags::{self, Flags};
use super::output::diff;
use super::{Failure, Terminal, members, rpc, snapshot, tilde};
use crate::go;
use crate::rpc::types::Member;
use crate::templates::{Entry, View, render};
use fyrd_core::node::memory::MemberRecord;
use fyrd_core::serf::tags;
use fyrd_keys::text::Text;

pub(super) fn define() -> Command {
    Command::new("render")
        .about("Render a template and print the result")
        .long_about(
            "Render a template as 'fyrd agent -template' would, but print the result instead of writing a \
             file.\n\n\
             The member list comes from the running agent, from a JSON file (-members), or from the \
             snapshot of a stopped agent (-snapshot). Values that exist only inside the agent, such as \
             round-trip times, are 'none'.",
        )
        .after_help(
            "# Show how a template would change a file\n\
             fyrd render -dry-run=/etc/haproxy/web.cfg web.cfg.j2\n\
             # Test a template against a saved member list\n\
             fyrd render -members=members.json -node=lb-1 web.cfg.j2",
        )
        .override_usage("render [options] template")
        .args([
            flags::string(
                "members",
                "<file>",
                "Read the member list from the output of 'fyrd members -format=json'. Use '-' for standard \
                 input.",
            ),
            flags::string(
                "snapshot",
                "<path>",
                "Read the member list from a Fyrd or Serf snapshot. A snapshot does not list its own node.",
            ),
            flags::string(
                "node",
                "<name>",
                "Render the template for this node. Defaults to the local node.",
            ),
            flags::string(
                "dry-run",
                "<file>",
                "Print a diff against this file instead of the full result.",
            ),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    tilde::check_flags(terminal, &flags, &["members", "snapshot", "dry-run"]);
    let [template] = flags.words() else {
        return Err(Failure::Usage(Some("One template must be specified")));
    };
    let template = template.clone();
    let node = flags.string("node").map(str::to_owned);
    if flags.string("members").is_some() && flags.string("snapshot").is_some() {
        return Err(Failure::Usage(Some("-members cannot be used with -snapshot")));
    }

    if let Some(file) = flags.string("members") {
        let view = View::new(read_members(file)?, node);
        return show(terminal, &flags, Path::new(&template), &view);
    }

    if let Some(path) = flags.string("snapshot") {
        let (own, members) = snapshot::members(Path::new(path))?;
        let view = View::new(members.iter().map(entry_from_snapshot).collect(), node.or(own));
        return show(terminal, &flags, Path::new(&template), &view);
    }

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let members = client.members().await;
        let members = members.map_err(rpc::failed("Error retrieving members"))?;
        let own = rpc::own_name(&mut client).await?;
        let members = members.into_iter().filter_map(entry_from_rpc).collect();
        let view = View::new(members, node.or(own));
        show(terminal, &flags, Path::new(&template), &view)?;
        rpc::warn_if_list_incomplete(terminal, &mut client).await;
        Ok(())
    })
}

fn show(terminal: &mut Terminal<'_>, flags: &Flags, template: &Path, view: &View) -> Result<(), Failure> {
    let name = template.display().to_string();
    let source = read(&name)?;
    let rendered = render(&name, &source, view).map_err(Failure::error)?;
    for warning in &rendered.warnings {
        terminal.help(&format!("warning: {warning}\n"));
    }

    let text = rendered.text;
    let Some(target) = flags.string("dry-run") else {
        // `payload` adds the line break at the end.
        terminal.payload("", text.trim_suffix('\n').as_bytes());
        return Ok(());
    };

    let old = match Text::read(target) {
        Ok(old) => old.as_str().to_owned(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(read_error(target, &error)),
    };
    let diff = diff::unified((target, &old), (&name, &text));
    if !diff.is_empty() {
        terminal.payload("", diff.trim_suffix('\n').as_bytes());
    }
    Ok(())
}

fn read(path: &str) -> Result<String, Failure> {
    let (name, text) = match path {
        "-" => ("standard input", Text::from_reader(std::io::stdin())),
        _ => (path, Text::read(path)),
    };
    let text = text.map_err(|error| read_error(name, &error))?;
    Ok(text.as_str().to_owned())
}

fn read_error(path: &str, error: &std::io::Error) -> Failure {
    Failure::error(format!("Error reading {path}: {}", go::os_error(error)))
}

/// Converts a member that the agent reports. `None` if the member has no address.
fn entry_from_rpc(member: Member) -> Option<Entry> {
    let ip = members::ip(&member)?;
    Some(Entry {
        name: member.name,
        ip,
        port: member.port,
        status: member.status,
        tags: member.tags,
        rtt: None,
    })
}

/// Converts a member from a snapshot.
fn entry_from_snapshot(member: &MemberRecord) -> Entry {
    let facts = &member.facts;
    let socket = facts.socket();
    Entry {
        name: facts.name.to_string(),
        ip: socket.ip().to_canonical(),
        port: socket.port(),
        status: member.status.as_str().to_owned(),
        tags: tags::read(&facts.meta).into_iter().collect(),
        rtt: None,
    }
}

#[derive(Deserialize)]
struct MemberListing {
    /// The members; null if there are none.
    members: Option<Vec<ListedMember>>,
}

#[derive(Deserialize)]
struct ListedMember {
    name: String,
    addr: SocketAddr,
    status: String,
    #[serde(default)]
    tags: BTreeMap<String, String>,
}

fn read_members(file: &str) -> Result<Vec<Entry>, Failure> {
    let text = read(file)?;
    let listing: MemberListing = serde_json::from_str(&text).map_err(|error| {
        Failure::error(format!(
            "Error reading {file}: {error}; expected the output of 'fyrd members -format=json'"
        ))
    })?;
    let entry = |listed: ListedMember| Entry {
        name: listed.name,
        ip: listed.addr.ip(),
        port: listed.addr.port(),
        status: listed.status,
        tags: listed.tags,
        rtt: None,
    };
    Ok(listing
        .members
        .unwrap_or_default()
        .into_iter()
        .map(entry)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_only_on_a_terminal() {
        let dir = tempfile::tempdir().unwrap();
        let [template, members] = ["template", "members"].map(|name| dir.path().join(name));
        std::fs::write(&template, "a\u{1b}b\u{202e}c\n").unwrap();
        std::fs::write(&members, r#"{"members": null}"#).unwrap();

        let shown = |is_screen: bool| {
            let (mut out, mut err) = (Vec::new(), Vec::new());
            let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err).with_screen(is_screen);
            let words = [
                format!("-members={}", members.display()).into(),
                template.clone().into(),
            ];
            run(&mut terminal, &words).unwrap();
            String::from_utf8(out).unwrap()
        };

        assert_eq!(shown(false), "a\u{1b}b\u{202e}c\n");
        assert_eq!(shown(true), "a\\x1bb\\u202ec\n");
    }
}
