//! `members -long`: adds facts that members report about themselves, and the sites of the cluster.

use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;

use super::{JsonMember, Order, address, json_member, tags};
use crate::cli::output::format::Format;
use crate::cli::output::table;
use crate::cli::{Failure, Terminal, rpc};
use crate::daemon::format_uptime;
use crate::rpc::client::Client;
use crate::rpc::types::{Member, MemberReport, MembersFilteredRequest, SiteReport};
use fyrd_runtime::members::sites::lookalike_warnings;

/// The order of the list.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LongOrder {
    /// An order that `members` also has without `-long`.
    Basic(Order),
    Since,
    Version,
    Health,
    Uptime,
    Config,
}

impl LongOrder {
    pub fn parse(text: &str) -> Result<LongOrder, Failure> {
        Ok(match text {
            "since" => LongOrder::Since,
            "version" => LongOrder::Version,
            "health" => LongOrder::Health,
            "uptime" => LongOrder::Uptime,
            "config" => LongOrder::Config,
            other => LongOrder::Basic(Order::parse(other)?),
        })
    }

    fn sort(&self, members: &mut [(Member, MemberReport)]) {
        let number = |(_, report): &(Member, MemberReport)| match self {
            LongOrder::Since => report.age,
            LongOrder::Health => report.health,
            LongOrder::Uptime => report.uptime,
            _ => 0,
        };
        let text = |(_, report): &(Member, MemberReport)| match self {
            LongOrder::Version => (sortable_version(&report.version), report.commit.clone()),
            LongOrder::Config => (report.config.clone(), String::new()),
            _ => Default::default(),
        };
        match self {
            LongOrder::Basic(order) => {
                members.sort_by_cached_key(|(member, _)| (order.key(member), member.name.clone()));
            }
            _ => members.sort_by_cached_key(|pair| (number(pair), text(pair), pair.0.name.clone())),
        }
    }
}

/// Prints the members with their own reports, which the agent collects. Returns the number of members.
pub(super) async fn run(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    filter: &MembersFilteredRequest,
    order: &LongOrder,
    format: Format,
) -> Result<usize, Failure> {
    let answer = client.members_long(filter.clone()).await;
    let (mut members, sites) = answer.map_err(rpc::failed("Error retrieving members"))?;
    order.sort(&mut members);

    match format {
        Format::Text => terminal.line(text(&members, terminal.is_screen())),
        Format::Json => format.print(terminal, &json(&members, &sites, Timestamp::now()), String::new)?,
    }
    // Only on a terminal, because scripts parse every line as a member.
    if matches!(format, Format::Text) && terminal.is_screen() && !sites.is_empty() {
        terminal.line(format!("\n{}", site_table(&sites)));
    }
    for warning in lookalike_warnings(sites.iter().map(|site| site.name.as_str())) {
        terminal.hint(&warning);
    }
    Ok(members.len())
}

fn site_table(sites: &[SiteReport]) -> String {
    let header = ["SITE", "MEMBERS", "READY", "ROUND TRIP", ""]
        .map(str::to_owned)
        .to_vec();
    let row = |site: &SiteReport| {
        let note = match site.silent {
            Some(seconds) => format!("silent for {}", format_uptime(Duration::from_secs(seconds))),
            None if site.own => "this host's".to_owned(),
            None => String::new(),
        };
        let name = Some(&site.name).filter(|name| !name.is_empty());
        let rtt = site.round_trip.map(|rtt| format!("{:.1} ms", rtt as f64 / 1e3));
        vec![
            name.cloned().unwrap_or_else(|| "(none)".to_owned()),
            site.members.to_string(),
            site.ready.to_string(),
            rtt.unwrap_or_else(|| "-".to_owned()),
            note,
        ]
    };

    let rows: Vec<Vec<String>> = std::iter::once(header).chain(sites.iter().map(row)).collect();
    let lines = table::cells(&rows);
    lines.lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// Pads each number, so that 0.1.10 follows 0.1.9.
fn sortable_version(version: &str) -> String {
    version.split('.').map(|part| format!("{part:0>10}")).collect()
}

fn text(members: &[(Member, MemberReport)], is_screen: bool) -> String {
    const COMMIT_COLUMN: usize = 5;
    let header = [
        "NAME", "ADDRESS", "STATUS", "SINCE", "VERSION", "HEALTH", "UPTIME", "CONFIG", "TAGS",
    ];
    let header = header.map(str::to_owned).to_vec();
    let mut rows: Vec<Vec<String>> = std::iter::once(header).chain(members.iter().map(row)).collect();

    // Only on a terminal, because scripts select columns by position.
    if is_screen && members.iter().any(|(_, report)| !report.commit.is_empty()) {
        let commits = members.iter().map(|(_, report)| report.commit.as_str());
        for (row, commit) in rows.iter_mut().zip(std::iter::once("COMMIT").chain(commits)) {
            row.insert(
                COMMIT_COLUMN,
                if commit.is_empty() { "-" } else { commit }.to_owned(),
            );
        }
    }

    // This column comes last, so that the others keep their positions.
    if members.iter().any(|(_, report)| !report.primary_key.is_empty()) {
        let steps = members.iter().map(|(_, report)| encryption(report));
        let cells = std::iter::once("ENCRYPTION".to_owned()).chain(steps);
        for (row, cell) in rows.iter_mut().zip(cells) {
            row.push(cell);
        }
    }

    let lines = table::cells(&rows);
    lines.lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

fn encryption(report: &MemberReport) -> String {
    match (report.step, report.primary_key.as_str()) {
        (0, _) => "-".to_owned(),
        (step, "") => format!("step {step}"),
        (step, key) => format!("step {step}, key {key}"),
    }
}

fn row((member, report): &(Member, MemberReport)) -> Vec<String> {
    let format_seconds = |seconds| format_uptime(Duration::from_secs(seconds));
    let reported = if report.version.is_empty() {
        let is_silent = member.status == "alive" && !report.answered;
        [(); 4].map(|()| if is_silent { "?" } else { "-" }.to_owned())
    } else {
        [
            report.version.clone(),
            report.health.to_string(),
            format_seconds(report.uptime),
            report.config.clone(),
        ]
    };

    let known = [
        member.name.clone(),
        address(member),
        member.status.clone(),
        format_seconds(report.age),
    ];
    let cells = known.into_iter().chain(reported).chain([tags(member).join(",")]);
    cells.collect()
}

#[derive(Serialize)]
struct JsonMembers<'a> {
    members: Vec<JsonLong<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sites: Vec<JsonSite<'a>>,
}

/// A site in JSON output, as in HTTP's `/v1/self`.
#[derive(Serialize)]
struct JsonSite<'a> {
    name: &'a str,
    own: bool,
    members: u64,
    ready: u64,
    /// The typical round-trip time in milliseconds.
    rtt: Option<f64>,
    silent_since: Option<String>,
}

/// A member in JSON output. Facts that the member does not report are null.
#[derive(Serialize)]
struct JsonLong<'a> {
    #[serde(flatten)]
    member: JsonMember<'a>,
    since: Option<String>,
    answered: bool,
    version: Option<&'a str>,
    commit: Option<&'a str>,
    health: Option<u64>,
    uptime_seconds: Option<u64>,
    config: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption_step: Option<u8>,
    #[serde(skip_serializing_if = "str::is_empty")]
    encryption_key: &'a str,
}

fn json<'a>(
    members: &'a [(Member, MemberReport)],
    sites: &'a [SiteReport],
    now: Timestamp,
) -> JsonMembers<'a> {
    let start_time = |age: u64| {
        let since = now.checked_sub(std::time::Duration::from_secs(age)).ok()?;
        Some(format!("{since:.0}"))
    };

    let sites = sites.iter().map(|site| JsonSite {
        name: &site.name,
        own: site.own,
        members: site.members,
        ready: site.ready,
        rtt: site.round_trip.map(|rtt| rtt as f64 / 1e3),
        silent_since: site.silent.and_then(start_time),
    });
    let members = members.iter().map(|(member, report)| {
        let has_report = !report.version.is_empty();
        JsonLong {
            member: json_member(member),
            since: start_time(report.age),
            answered: report.answered,
            version: has_report.then_some(&report.version),
            commit: Some(report.commit.as_str()).filter(|commit| !commit.is_empty()),
            health: has_report.then_some(report.health),
            uptime_seconds: has_report.then_some(report.uptime),
            config: has_report.then_some(&report.config),
            encryption_step: Some(report.step).filter(|step| *step > 0),
            encryption_key: &report.primary_key,
        }
    });

    JsonMembers {
        members: members.collect(),
        sites: sites.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::member;
    use super::*;
    use crate::go;

    fn members() -> Vec<(Member, MemberReport)> {
        let fyrd = MemberReport {
            keys: "kept".to_owned(),
            age: 3700,
            answered: true,
            commit: "0123456789ab".to_owned(),
            config: "0a1b2c3d".to_owned(),
            coordinate: Vec::new(),
            health: 2,
            uptime: 61,
            version: "1.2.3".to_owned(),
            ..MemberReport::default()
        };
        let serf = MemberReport {
            age: 5,
            answered: true,
            ..MemberReport::default()
        };
        vec![
            (member("web1", &[("role", "web")]), fyrd),
            (member("old", &[]), serf),
            (member("slow", &[]), MemberReport::default()),
        ]
    }

    #[test]
    fn unreported_values_show_as_dashes_and_missing_answers_as_question_marks() {
        assert_eq!(
            text(&members(), false),
            "NAME  ADDRESS         STATUS  SINCE  VERSION  HEALTH  UPTIME  CONFIG    TAGS\n\
             web1  127.0.0.1:7946  alive   1h1m   1.2.3    2       1m1s    0a1b2c3d  role=web\n\
             old   127.0.0.1:7946  alive   5s     -        -       -       -\n\
             slow  127.0.0.1:7946  alive   0s     ?        ?       ?       ?"
        );
    }

    #[test]
    fn versions_sort_by_their_numbers() {
        let mut members = members();
        for ((_, report), version) in members.iter_mut().zip(["0.1.10", "0.2.0", "0.1.9"]) {
            report.version = version.to_owned();
        }

        LongOrder::Version.sort(&mut members);

        let versions: Vec<_> = members.iter().map(|(_, report)| &report.version).collect();
        assert_eq!(versions, ["0.1.9", "0.1.10", "0.2.0"]);
    }

    #[test]
    fn the_commit_column_is_shown_on_a_terminal_if_any_member_reports_a_commit() {
        let members = members();
        let now = Timestamp::now();
        let shown = text(&members, true);
        let column = shown.lines().filter_map(|line| line.split_whitespace().nth(5));
        assert_eq!(column.collect::<Vec<_>>(), ["COMMIT", "0123456789ab", "-", "-"]);
        assert_eq!(text(&members[1..], true), text(&members[1..], false));

        let value = serde_json::to_value(json(&members, &[], now)).unwrap();
        assert_eq!(value["members"][0]["commit"], "0123456789ab");
        assert_eq!(value["members"][0]["version"], "1.2.3");
    }

    #[test]
    fn a_name_or_tag_with_a_pipe_character_stays_in_its_column() {
        let members = [(member("x|failed", &[("port", "80|443")]), MemberReport::default())];
        let text = text(&members, false);
        let (_, row) = text.split_once('\n').unwrap();
        assert!(row.starts_with("x|failed  127.0.0.1:7946  alive"), "{row}");
        assert!(row.ends_with("port=80|443"), "{row}");
    }

    #[test]
    fn long_json_extends_the_plain_member_object() {
        let members = members();
        let now = Timestamp::from_second(1_000_003_700).unwrap();
        let value = serde_json::to_value(json(&members, &[], now)).unwrap();

        let first = &value["members"][0];
        assert_eq!(first["tags"]["role"], "web");
        assert_eq!(first["since"], "2001-09-09T01:46:40Z");
        assert_eq!(
            (&first["health"], &first["uptime_seconds"]),
            (&2.into(), &61.into())
        );
        assert!(value["members"][1]["version"].is_null() && value["members"][1]["answered"] == true);
        assert!(
            go::json(&json(&members, &[], now))
                .unwrap()
                .starts_with("{\n  \"members\": [")
        );
    }

    #[test]
    fn site_statistics_are_shown_as_a_text_table_and_as_a_json_list() {
        let site = |name: &str, round_trip| SiteReport {
            members: 12,
            name: name.to_owned(),
            own: name == "east",
            ready: 3,
            round_trip,
            silent: (name == "west").then_some(61),
        };
        let sites = [site("", None), site("east", Some(400)), site("west", None)];

        assert_eq!(
            site_table(&sites),
            "SITE    MEMBERS  READY  ROUND TRIP\n\
             (none)  12       3      -\n\
             east    12       3      0.4 ms      this host's\n\
             west    12       3      -           silent for 1m1s"
        );

        let now = Timestamp::from_second(1_000_000_061).unwrap();
        let value = serde_json::to_value(json(&[], &sites, now)).unwrap();
        assert_eq!(value["sites"][1]["rtt"], 0.4);
        assert_eq!(value["sites"][2]["silent_since"], "2001-09-09T01:46:40Z");
        assert!(
            serde_json::to_value(json(&[], &[], now))
                .unwrap()
                .get("sites")
                .is_none()
        );
    }

    #[test]
    fn the_long_listing_sorts_by_name_since_health_or_tag() {
        let sorted = |by: &str| {
            let mut members = members();
            LongOrder::parse(by).unwrap().sort(&mut members);
            members
                .iter()
                .map(|(member, _)| member.name.clone())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(sorted(""), "old slow web1");
        assert_eq!(sorted("since"), "slow old web1");
        assert_eq!(sorted("health"), "old slow web1");
        assert_eq!(sorted("tag:role"), "old slow web1");
        assert!(LongOrder::parse("size").is_err());
    }
}
