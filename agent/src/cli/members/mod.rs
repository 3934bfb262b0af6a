//! `members`: lists the members of the cluster.

mod long;
mod screen;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::IpAddr;

use clap::Command;
use fyrd_core::re2;
use serde::Serialize;

use super::flags::{self, Flags};
use super::output::format::Format;
use super::output::table;
use super::{FAILED, Failure, Terminal, rpc};
use crate::go;
use crate::rpc::client::Client;
use crate::rpc::types::{Member, MembersFilteredRequest};
use crate::suggest::suggest;
use long::LongOrder;
use screen::Screen;

pub(super) fn define() -> Command {
    Command::new("members")
        .about("List the members of the cluster")
        .long_about(
            "List the name, address, status and tags of each member that the agent knows.\n\n\
             Filters are regular expressions that must match the whole value. Serf's agent needs parentheses \
             around alternatives, as in -name='(web1|web2)', or it also lists web10.\n\n\
             With -long, the agent queries the members and adds these columns:\n\n\
             SINCE\tHow long the member has had its current status.\n\
             VERSION\tThe member's Fyrd version.\n\
             HEALTH\t0 if healthy. Higher values indicate a slow host or network.\n\
             UPTIME\tHow long the member's agent has been running.\n\
             CONFIG\tA fingerprint of the configuration, ignoring names, addresses, tags and secrets.\n\n\
             A '-' means that the member does not report the value, as with Serf agents. A '?' means that a \
             live member did not answer.",
        )
        .after_help(
            "# List the live web servers\n\
             fyrd members -status=alive -tag role=web\n\
             # Find hosts whose configuration differs\n\
             fyrd members -long -sort=config",
        )
        .override_usage("members [options]")
        .args([
            flags::boolean("detailed", "Also show protocol versions (text output only)."),
            Format::argument(),
            flags::boolean(
                "long",
                "Also show the columns described above. Takes up to 15 seconds.",
            ),
            flags::string("name", "<regexp>", "Show only members whose name matches."),
            flags::string("role", "<regexp>", "Deprecated: use -tag role=<regexp>."),
            flags::string(
                "sort",
                "name",
                "Sort by name, address, status, or tag:KEY. With -long, you can also sort by since, version, \
                 health, uptime or config.",
            ),
            flags::string(
                "status",
                "<regexp>",
                "Show only members whose status matches: alive, leaving, left or failed.",
            ),
            flags::list(
                "tag",
                "<key>=<regexp>",
                "Show only members whose tag matches. Can be repeated; all tags must match.",
            ),
            flags::boolean(
                "watch",
                "Print the list again after every change, until interrupted. JSON output has one line per \
                 change.",
            ),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse_only_flags(define, words)?;
    let mut tags = flags.list("tag");
    if let Some(role) = flags.string("role").filter(|role| !role.is_empty()) {
        terminal.line("Deprecation warning: 'Role' has been replaced with 'Tags'");
        tags.push(format!("role={role}"));
    }
    let filter = MembersFilteredRequest {
        inherited: false,
        name: flags.string("name").unwrap_or_default().to_owned(),
        status: flags.string("status").unwrap_or_default().to_owned(),
        tags: rpc::key_values(&tags)?,
    };

    let order = flags.string("sort").unwrap_or_default();
    if flags.is_set("long") {
        if flags.is_set("watch") || flags.is_set("detailed") {
            return Err(Failure::Usage(Some(
                "-long cannot be used with -watch or -detailed.",
            )));
        }
        let order = LongOrder::parse(order)?;
        return rpc::with_agent(&flags, terminal, async |terminal, mut client| {
            let members = long::run(terminal, &mut client, &filter, &order, Format::of(&flags)?).await?;
            rpc::warn_if_list_incomplete(terminal, &mut client).await;
            hint_if_no_match(terminal, &filter, members == 0);
            Ok(())
        });
    }

    let order = Order::parse(order)?;
    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        if flags.is_set("watch") {
            return tokio::select! {
                result = watch(terminal, &mut client, &filter, &order, &flags) => result,
                _ = tokio::signal::ctrl_c() => Ok(()),
            };
        }

        let members = fetch(&mut client, &filter, &order).await?;
        match Format::of(&flags)? {
            Format::Text => show(terminal, &members, flags.is_set("detailed")),
            json_form => json_form.print(terminal, &json(&members), String::new)?,
        }
        rpc::warn_if_list_incomplete(terminal, &mut client).await;
        hint_if_no_match(terminal, &filter, members.is_empty());
        Ok(())
    })
}

/// If no member matches the filter, names the valid statuses.
fn hint_if_no_match(terminal: &mut Terminal<'_>, filter: &MembersFilteredRequest, is_empty: bool) {
    if is_empty && let Some(hint) = unknown_status_hint(&filter.status) {
        terminal.hint(&hint);
    }
}

async fn fetch(
    client: &mut Client,
    filter: &MembersFilteredRequest,
    order: &Order,
) -> Result<Vec<Member>, Failure> {
    let members = client.members_filtered(filter.clone()).await;
    let mut members = members.map_err(rpc::failed("Error retrieving members"))?;
    members.sort_by_cached_key(|member| (order.key(member), member.name.clone()));
    Ok(members)
}

/// Prints the members after every change, until the user interrupts the command.
async fn watch(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    filter: &MembersFilteredRequest,
    order: &Order,
    flags: &Flags,
) -> Result<(), Failure> {
    const MEMBER_EVENTS: &str = "member-join,member-leave,member-failed,member-update,member-reap";
    let format = Format::of(flags)?;
    let started = client.stream(MEMBER_EVENTS.to_owned()).await;
    started.map_err(rpc::failed("Error starting stream"))?;

    let mut shown = None;
    loop {
        let members = fetch(client, filter, order).await?;
        if shown.as_ref() != Some(&members) {
            match format {
                Format::Json => rpc::json_line(terminal, &json(&members))?,
                Format::Text => {
                    if terminal.has_escape_sequences() {
                        terminal.raw(CLEAR_SCREEN);
                    } else if shown.is_some() {
                        terminal.line("");
                    }
                    show(terminal, &members, flags.is_set("detailed"));
                }
            }
            shown = Some(members);
        }

        if terminal.is_broken() {
            return Err(Failure::Exit(FAILED));
        }
        let changed = client.next_record().await;
        changed.map_err(rpc::failed("Error watching members"))?;
    }
}

/// The terminal codes that clear the screen.
const CLEAR_SCREEN: &str = "\u{1b}[2J\u{1b}[H";

/// The order of the list.
#[derive(Debug, PartialEq, Eq)]
enum Order {
    Name,
    Address,
    Status,
    Tag(String),
}

impl Order {
    fn parse(text: &str) -> Result<Order, Failure> {
        Ok(match text {
            "" | "name" => Order::Name,
            "address" => Order::Address,
            "status" => Order::Status,
            other => match other.strip_prefix("tag:").filter(|key| !key.is_empty()) {
                Some(key) => Order::Tag(key.to_owned()),
                None => {
                    return Err(Failure::error(format!(
                        "Error: -sort={other}: must be name, address, status or tag:KEY"
                    )));
                }
            },
        })
    }

    /// The value to sort by.
    fn key(&self, member: &Member) -> (Option<IpAddr>, u16, String) {
        match self {
            Order::Name => (None, 0, member.name.clone()),
            Order::Address => (ip(member), member.port, String::new()),
            Order::Status => (None, 0, member.status.clone()),
            Order::Tag(key) => (None, 0, member.tags.get(key).cloned().unwrap_or_default()),
        }
    }
}

/// The statuses that the help names.
const STATUSES: [&str; 4] = ["alive", "leaving", "left", "failed"];

/// If no known status matches the pattern, returns an error text with the nearest status.
pub(super) fn unknown_status_hint(pattern: &str) -> Option<String> {
    let regex = re2::whole(pattern).ok()?;
    if pattern.is_empty()
        || STATUSES
            .iter()
            .chain(&["none"])
            .any(|status| regex.is_match(status))
    {
        return None;
    }
    let suggestion =
        suggest(pattern, STATUSES).map(|status| format!("; did you mean {}?", go::quote(status)));
    Some(format!(
        "no status matches {} (valid statuses: {}){}",
        go::quote(pattern),
        STATUSES.join(", "),
        suggestion.unwrap_or_default()
    ))
}

/// Prints the member table: with colours on a terminal, otherwise in Serf's format.
fn show(terminal: &mut Terminal<'_>, members: &[Member], detailed: bool) {
    if terminal.is_screen() {
        let screen = Screen {
            width: terminal.width(),
            colours: terminal.has_colours(),
            detailed,
        };
        terminal.raw(screen.table(members));
    } else {
        terminal.line(text(members, detailed));
    }
}

fn text(members: &[Member], detailed: bool) -> String {
    let rows: Vec<String> = members.iter().map(|member| row(member, detailed)).collect();
    table::columns(&rows)
}

fn row(member: &Member, detailed: bool) -> String {
    let tags = tags(member);
    let mut row = format!(
        "{}|{}|{}|{}",
        member.name,
        address(member),
        member.status,
        tags.join(",")
    );
    if detailed {
        row.push_str(&format!(
            "|Protocol Version: {}|Available Protocol Range: [{}, {}]",
            member.delegate_cur, member.delegate_min, member.delegate_max
        ));
    }
    row
}

fn tags(member: &Member) -> Vec<String> {
    let tags = member.tags.iter();
    tags.map(|(key, value)| format!("{key}={value}")).collect()
}

/// The member's address. An IPv4 address may come in 16 bytes.
pub(super) fn ip(member: &Member) -> Option<IpAddr> {
    let bytes = member.addr.as_slice();
    let ip = <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
    ip.ok().map(|ip| ip.to_canonical())
}

/// The member's address as `IP:PORT`, with brackets around IPv6.
pub(super) fn address(member: &Member) -> String {
    let bytes = &member.addr;
    match ip(member) {
        Some(ip) => std::net::SocketAddr::new(ip, member.port).to_string(),
        None if bytes.is_empty() => format!(":{}", member.port),
        None => {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("?{hex}:{}", member.port)
        }
    }
}

#[derive(Serialize)]
struct JsonMembers<'a> {
    /// The members; null if there are none.
    members: Option<Vec<JsonMember<'a>>>,
}

/// A member in JSON output.
#[derive(Serialize)]
pub(super) struct JsonMember<'a> {
    name: &'a str,
    addr: String,
    port: u16,
    tags: &'a BTreeMap<String, String>,
    status: &'a str,
    protocol: JsonProtocol,
}

#[derive(Serialize)]
struct JsonProtocol {
    max: u8,
    min: u8,
    version: u8,
}

pub(super) fn json_member(member: &Member) -> JsonMember<'_> {
    JsonMember {
        name: &member.name,
        addr: address(member),
        port: member.port,
        tags: &member.tags,
        status: &member.status,
        protocol: JsonProtocol {
            max: member.delegate_max,
            min: member.delegate_min,
            version: member.delegate_cur,
        },
    }
}

fn json(members: &[Member]) -> JsonMembers<'_> {
    let members: Vec<JsonMember<'_>> = members.iter().map(json_member).collect();
    JsonMembers {
        members: Some(members).filter(|members| !members.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn sorts_by_name_address_status_or_tag() {
        let mut members = [
            member("b", &[("role", "a")]),
            member("a", &[("role", "b")]),
            member("c", &[]),
        ];
        members[0].addr = vec![10, 0, 0, 10];
        members[1].addr = vec![10, 0, 0, 9];
        members[2].status = "failed".to_owned();

        let sorted = |text: &str| {
            let order = Order::parse(text).unwrap();
            let mut members = members.to_vec();
            members.sort_by_cached_key(|member| (order.key(member), member.name.clone()));
            members
                .iter()
                .map(|member| member.name.as_str())
                .collect::<String>()
        };

        assert_eq!(sorted(""), "abc");
        assert_eq!(sorted("address"), "abc");
        assert_eq!(sorted("status"), "abc");
        assert_eq!(sorted("tag:role"), "cba");
        for wrong in ["tag:", "role"] {
            assert_matches!(Order::parse(wrong), Err(Failure::Error(_)), "{wrong}");
        }
    }

    #[test]
    fn an_unknown_status_gets_a_hint() {
        for fits in ["", "alive", "a.*", "failed|left", "(", "none"] {
            assert_eq!(unknown_status_hint(fits), None, "{fits}");
        }
        assert_eq!(
            unknown_status_hint("alice").unwrap(),
            "no status matches \"alice\" (valid statuses: alive, leaving, left, failed); did you mean \"alive\"?"
        );
        assert!(unknown_status_hint("gone").unwrap().ends_with("left, failed)"));
    }

    pub(super) fn member(name: &str, tags: &[(&str, &str)]) -> Member {
        Member {
            name: name.to_owned(),
            addr: vec![127, 0, 0, 1],
            port: 7946,
            status: "alive".to_owned(),
            tags: tags
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            delegate_cur: 5,
            delegate_max: 5,
            delegate_min: 2,
            ..Member::default()
        }
    }

    #[test]
    fn the_text_table_aligns_its_columns() {
        let members = [
            member("n1", &[("role", "web"), ("dc", "east")]),
            member("node2", &[]),
        ];
        assert_eq!(
            text(&members, false),
            "n1     127.0.0.1:7946  alive  dc=east,role=web\nnode2  127.0.0.1:7946  alive"
        );
        assert_eq!(
            text(&members[1..], true),
            "node2  127.0.0.1:7946  alive    Protocol Version: 5  Available Protocol Range: [2, 5]"
        );
        assert_eq!(text(&[], false), "");
    }

    #[test]
    fn formats_addresses_of_any_length() {
        let with = |addr: &[u8]| {
            address(&Member {
                addr: addr.to_vec(),
                port: 1,
                ..Member::default()
            })
        };
        assert_eq!(with(&[10, 0, 0, 1]), "10.0.0.1:1");
        assert_eq!(
            with(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 255, 255, 10, 0, 0, 1]),
            "10.0.0.1:1"
        );
        assert_eq!(with(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]), "[::1]:1");
        assert_eq!(with(&[]), ":1");
        assert_eq!(with(&[1, 255]), "?01ff:1");
    }

    #[test]
    fn json_output_matches_go() {
        assert_eq!(go::json(&json(&[])).unwrap(), "{\n  \"members\": null\n}");
        let text = go::json(&json(&[member("a<b", &[])])).unwrap();
        assert!(
            text.starts_with("{\n  \"members\": [\n    {\n      \"name\": \"a\\u003cb\",\n"),
            "{text}"
        );
        assert!(text.contains("      \"tags\": {},\n"), "{text}");
    }
}
