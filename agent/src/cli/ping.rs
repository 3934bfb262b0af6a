//! `ping`: tests the network path from the agent to another host.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;

use clap::Command;
use serde::Serialize;

use super::output::format::Format;
use super::output::progress::Progress;
use super::output::table;
use super::{Failure, Terminal, flags, rpc};
use crate::go::printable::word;
use crate::rpc::client::ClientError;
use crate::rpc::types::{Member, PingRequest, PingResult};
use fyrd_runtime::address;
use fyrd_runtime::problem::Problem;

/// The exit code if a target answers, but a part of its path is broken.
const DEGRADED: u8 = 2;

/// The exit code if a target does not answer this host at all.
const UNREACHABLE: u8 = 3;

/// The number of members that must confirm a kind of problem before `-all` believes it of the others. It limits the
/// time that the second pings take if a fault affects thousands of members.
const CONFIRMATIONS: usize = 3;

pub(super) fn define() -> Command {
    Command::new("ping")
        .about("Test the network path to a member or address")
        .long_about(
            "Test the path from the agent to another host: UDP, full-size UDP (MTU), TCP, the encryption \
             key and the label. The output shows the round-trip time, the packet loss, the path taken, and \
             the likely cause of each failure. The target can be a Serf agent and does not have to be a \
             member. Each address of a host name is tested. A ping never causes a join.\n\n\
             The exit code is 0 if all tests pass, 2 if only some pass, 3 if a target does not answer at \
             all, and 1 if the tests could not run.",
        )
        .after_help(
            "# Test one member\n\
             fyrd ping web-1\n\
             # Find out why a join fails\n\
             fyrd ping 10.0.0.7:7946\n\
             # Test every live member\n\
             fyrd ping -all",
        )
        .override_usage("ping [options] name|address")
        .args([
            flags::boolean(
                "all",
                "Test every live member, and print only those with a problem. To rule out congestion from the test \
                 itself, these are tested again, one at a time.",
            ),
            Format::argument(),
        ])
        .args(rpc::arguments())
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    let format = Format::of(&flags)?;
    let target = match (flags.words(), flags.is_set("all")) {
        ([target], false) => Some(rpc::utf8_argument(target)?),
        ([], true) => None,
        _ => return Err(Failure::Usage(Some("Give one member name or address, or -all."))),
    };

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let members = client.members().await;
        let members = members.map_err(rpc::failed("Error retrieving members"))?;
        let is_skipped = |member: &&Member| target.is_none() && member.status == "failed";
        let skipped = members.iter().filter(is_skipped).count();

        let progress = Progress::start();
        let mut results = Vec::new();
        for request in requests(&members, target.as_deref())? {
            let answer = progress.wait(terminal, "Waiting for answers", client.ping(request));
            results.extend(answer.await.map_err(rpc::failed("Error pinging"))?);
        }
        if target.is_none() {
            let ping = async |text: &str, request| progress.wait(terminal, text, client.ping(request)).await;
            let retested = retest_alone(&mut results, ping).await;
            retested.map_err(rpc::failed("Error pinging"))?;
        }

        let tested = results.len();
        let mut code = results.iter().map(exit_code).max();
        if target.is_some() && results.iter().any(is_answered) {
            // One address of a name is enough to reach the target.
            code = code.min(Some(DEGRADED));
        }

        results.retain(|result| target.is_some() || !result.problems.is_empty());
        let json = Json {
            tested,
            skipped,
            results: results.iter().map(JsonResult::of).collect(),
        };
        format.print(terminal, &json, || {
            let mut parts: Vec<String> = results.iter().map(describe).collect();
            if target.is_none() {
                parts.push(format!(
                    "Members tested: {tested}, with problems: {}",
                    results.len()
                ));
            }
            let mut text = parts.join("\n\n");
            if skipped > 0 {
                text += &format!("\nFailed members skipped: {skipped} (test each with 'fyrd ping NAME')");
            }
            text
        })?;
        for result in results.iter().filter(|result| is_answered(result)) {
            warn_if_listed_as_gone(terminal, &members, &result.name);
        }

        code.filter(|code| *code != 0)
            .map_or(Ok(()), |code| Err(Failure::Exit(code)))
    })
}

/// The ping requests for a target, or for all members. A member's name takes precedence over a host name.
fn requests(members: &[Member], target: Option<&str>) -> Result<Vec<PingRequest>, Failure> {
    let mut request = PingRequest::default();
    let Some(target) = target else {
        request.all = true;
        return Ok(vec![request]);
    };
    if members.iter().any(|member| member.name == target) {
        target.clone_into(&mut request.node);
        return Ok(vec![request]);
    }

    let addresses = address::parse_all(target, address::DEFAULT_PORT).map_err(|reason| {
        let text = format!(
            "Error: '{}' is neither a member nor an address: {reason}",
            word(target)
        );
        Failure::Error(Problem::from(text).with_advice("'fyrd members' lists the names of the members."))
    })?;
    let request = |address: &SocketAddr| PingRequest {
        address: address.to_string(),
        ..PingRequest::default()
    };
    Ok(addresses.iter().map(request).collect())
}

/// Pings each member with a problem again, and replaces its result. The concurrent pings of `-all` can congest this
/// host's link, which looks like a fault of the members. `ping` takes the text of the progress line.
async fn retest_alone(
    results: &mut [PingResult],
    mut ping: impl AsyncFnMut(&str, PingRequest) -> Result<Vec<PingResult>, ClientError>,
) -> Result<(), ClientError> {
    let mut confirmations: BTreeMap<String, usize> = BTreeMap::new();
    let with_problems = Vec::from_iter(results.iter_mut().filter(|result| !result.problems.is_empty()));
    let total = with_problems.len();

    for (index, result) in with_problems.into_iter().enumerate() {
        let is_believed = |kind| {
            confirmations
                .get(kind)
                .is_some_and(|count| *count >= CONFIRMATIONS)
        };
        if result.problems.iter().all(|problem| is_believed(&problem.kind)) {
            continue;
        }

        let text = format!("Testing again, one at a time: member {} of {total}", index + 1);
        let request = PingRequest {
            node: result.name.clone(),
            ..PingRequest::default()
        };
        let answers = match ping(&text, request).await {
            // The member has been reaped meanwhile, or the agent is busy. The first result stands.
            Err(ClientError::Refused(_)) => continue,
            answers => answers?,
        };

        if let Some(retested) = answers.into_iter().next() {
            for problem in &retested.problems {
                *confirmations.entry(problem.kind.clone()).or_default() += 1;
            }
            *result = retested;
        }
    }
    Ok(())
}

/// A ping names no member, so any agent at the address answers it.
fn warn_if_listed_as_gone(terminal: &mut Terminal<'_>, members: &[Member], name: &str) {
    if let Some(member) = members.iter().find(|member| member.name == name)
        && matches!(member.status.as_str(), "failed" | "left")
    {
        terminal.help(&format!(
            "Warning: {} is listed as {}. A ping tests only the address, so another agent may have answered; \
             'fyrd info' on that host shows its name\n",
            word(name),
            member.status
        ));
    }
}

fn is_answered(result: &PingResult) -> bool {
    result.udp.is_some() || result.tcp.is_some()
}

fn exit_code(result: &PingResult) -> u8 {
    match (result.problems.is_empty(), is_answered(result)) {
        (true, _) => 0,
        (false, true) => DEGRADED,
        (false, false) => UNREACHABLE,
    }
}

/// Whether the key or the label is `ok`, a `mismatch`, `unknown` or `none`. Any answer proves both.
fn setting_status(result: &PingResult, kind: &str, is_set: bool) -> &'static str {
    match (is_answered(result), is_set) {
        _ if result.problems.iter().any(|problem| problem.kind == kind) => "mismatch",
        (_, false) => "none",
        (true, true) => "ok",
        (false, true) => "unknown",
    }
}

fn millis(micros: Option<u64>) -> Option<f64> {
    micros.map(|micros| micros as f64 / 1000.0)
}

fn describe(result: &PingResult) -> String {
    let time = |micros| millis(micros).map_or("no answer".to_owned(), |time| format!("ok, {time:.2} ms"));
    let mut path = match (result.path.as_str(), result.gateway.as_str()) {
        ("gateway", "") => "through a gateway".to_owned(),
        ("gateway", name) => format!("through gateway {name}"),
        ("inside", _) => "direct, to its inside address".to_owned(),
        (path, _) => path.to_owned(),
    };
    if result.tunnelled {
        path += "; UDP is tunnelled over TCP to this host's gateway";
    }
    if !result.through.is_empty() {
        path += &format!("; UDP works only through member {}", result.through);
    }

    let mut udp = time(result.udp);
    if result.udp.is_some() && result.answered < result.sent {
        udp += &format!(", {} of {} answered", result.answered, result.sent);
    }

    let rows = [
        ("path".to_owned(), path),
        ("UDP".to_owned(), udp),
        (format!("UDP, {} bytes", result.full_size), time(result.full_udp)),
        ("TCP".to_owned(), time(result.tcp)),
        (
            "key".to_owned(),
            setting_status(result, "key", result.encrypted).to_owned(),
        ),
        (
            "label".to_owned(),
            setting_status(result, "label", result.labelled).to_owned(),
        ),
    ];
    let rows = table::cells(&rows.map(|(name, value)| vec![name, value]));

    let mut lines = vec![match result.name.as_str() {
        "" => word(&result.address).into_owned(),
        name => format!("{} at {}", word(name), word(&result.address)),
    }];
    lines.extend(rows.lines().map(|row| format!("  {row}")));
    lines.extend(
        result
            .problems
            .iter()
            .map(|problem| word(&problem.advice).into_owned()),
    );
    lines.join("\n")
}

#[derive(Serialize)]
struct Json<'a> {
    tested: usize,
    skipped: usize,
    results: Vec<JsonResult<'a>>,
}

#[derive(Serialize)]
struct JsonResult<'a> {
    name: Option<&'a str>,
    address: &'a str,
    path: &'a str,
    gateway: Option<&'a str>,
    tunnelled: bool,
    through: Option<&'a str>,
    udp_ms: Option<f64>,
    udp_sent: u32,
    udp_answered: u32,
    full_udp_ms: Option<f64>,
    full_udp_bytes: u64,
    tcp_ms: Option<f64>,
    key: &'static str,
    label: &'static str,
    problems: Vec<JsonProblem<'a>>,
}

#[derive(Serialize)]
struct JsonProblem<'a> {
    kind: &'a str,
    advice: &'a str,
}

impl<'a> JsonResult<'a> {
    fn of(result: &'a PingResult) -> JsonResult<'a> {
        let non_empty = |name: &'a String| Some(name.as_str()).filter(|name| !name.is_empty());
        let problems = result.problems.iter().map(|problem| JsonProblem {
            kind: &problem.kind,
            advice: &problem.advice,
        });
        JsonResult {
            name: non_empty(&result.name),
            address: &result.address,
            path: &result.path,
            gateway: non_empty(&result.gateway),
            tunnelled: result.tunnelled,
            through: non_empty(&result.through),
            udp_ms: millis(result.udp),
            udp_sent: result.sent,
            udp_answered: result.answered,
            full_udp_ms: millis(result.full_udp),
            full_udp_bytes: result.full_size,
            tcp_ms: millis(result.tcp),
            key: setting_status(result, "key", result.encrypted),
            label: setting_status(result, "label", result.labelled),
            problems: problems.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::rpc::types::PingProblem;

    fn result(name: &str, kinds: &str) -> PingResult {
        let problem = |kind: &str| PingProblem {
            kind: kind.to_owned(),
            ..PingProblem::default()
        };
        PingResult {
            name: name.to_owned(),
            problems: kinds.split_whitespace().map(problem).collect(),
            ..PingResult::default()
        }
    }

    #[tokio::test]
    async fn members_are_retested_until_three_have_confirmed_each_of_their_problems() {
        // The problems among all members, and alone. `None` if the member must not be pinged again.
        let members = [
            ("healthy", "", None),
            ("congested", "loss mtu", Some("")),
            ("lossy1", "loss", Some("loss")),
            ("lossy2", "loss mtu", Some("loss")),
            ("congested-too", "loss", Some("")),
            ("lossy3", "loss", Some("loss")),
            ("lossy4", "loss", None),
            ("small-mtu", "loss mtu", Some("mtu")),
        ];
        let mut results = members.map(|(name, first, _)| result(name, first));

        let ping = async |_: &str, request: PingRequest| {
            let (name, _, alone) = members.iter().find(|(name, ..)| *name == request.node).unwrap();
            let alone = alone.unwrap_or_else(|| panic!("{name} is pinged again"));
            Ok(vec![result(name, alone)])
        };
        retest_alone(&mut results, ping).await.unwrap();

        let expected = members.map(|(name, first, alone)| result(name, alone.unwrap_or(first)));
        assert_eq!(results, expected);
    }

    #[tokio::test]
    async fn a_refused_retest_keeps_the_first_result_but_a_lost_agent_is_an_error() {
        let mut results = [result("reaped", "no-answer"), result("congested", "loss")];
        let ping = async |_: &str, request: PingRequest| match request.node.as_str() {
            "reaped" => Err(ClientError::Refused("unknown member".to_owned())),
            name => Ok(vec![result(name, "")]),
        };
        retest_alone(&mut results, ping).await.unwrap();
        assert_eq!(results, [result("reaped", "no-answer"), result("congested", "")]);

        let outcome = retest_alone(&mut results, async |_: &str, _| Err(ClientError::Closed)).await;
        assert_matches!(outcome, Err(ClientError::Closed));
    }
}
