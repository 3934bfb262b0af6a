//! `rtt`: estimates the round-trip time between two nodes from their Vivaldi network coordinates (Dabek et al., SIGCOMM
//! 2004).

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::Command;
use serde::Serialize;

use super::output::format::Format;
use super::output::table;
use super::{Failure, Terminal, flags, rpc};
use crate::go;
use crate::go::printable::word;
use crate::rpc::client::Client;
use crate::rpc::types::{Coordinate, MembersFilteredRequest};

pub(super) fn define() -> Command {
    Command::new("rtt")
        .about("Estimate the round-trip time between nodes")
        .long_about(
            "Estimate the round-trip time between two nodes from their network coordinates, without sending \
             them any packets. The second node defaults to the local node.\n\n\
             With -all, the agent queries any members whose coordinates it does not have, such as those it \
             reaches only through a relay.",
        )
        .after_help(
            "fyrd rtt web-1 db-1\n\
             # List all members, nearest first\n\
             fyrd rtt -all",
        )
        .override_usage("rtt [options] node1 [node2]\nrtt -all [options] [node]")
        .args([
            flags::boolean(
                "all",
                "List the times from one node (by default the local node) to all live members, shortest \
                 first.",
            ),
            Format::argument(),
        ])
        .args(rpc::arguments())
}

/// An estimate as JSON.
#[derive(Serialize)]
struct Estimate<'a> {
    from: &'a str,
    to: &'a str,
    /// The round trip time in milliseconds; `None` if the member's coordinate is unknown.
    rtt_ms: Option<f64>,
}

async fn coordinate_of(client: &mut Client, name: &str) -> Result<Option<Coordinate>, Failure> {
    let coordinate = client.get_coordinate(name.to_owned()).await;
    coordinate.map_err(rpc::failed("Error getting coordinates"))
}

/// The coordinates that members report themselves, by name. Empty if the agent is Serf's.
async fn reported_coordinates(client: &mut Client) -> BTreeMap<String, Coordinate> {
    let reports = client.members_long(MembersFilteredRequest::default()).await;
    let reports = reports.unwrap_or_default().0.into_iter();
    let known = reports.filter_map(|(member, report)| Some((member.name, coordinate(&report.coordinate)?)));
    known.collect()
}

/// Converts a coordinate from a member's report.
fn coordinate(microseconds: &[i64]) -> Option<Coordinate> {
    let seconds: Vec<f64> = microseconds.iter().map(|&part| part as f64 / 1e6).collect();
    let (&[height, adjustment], vec) = seconds.split_first_chunk()?;
    Some(Coordinate {
        adjustment,
        error: 0.0,
        height,
        vec: vec.to_vec(),
    })
}

/// Prints the round trip times from one node to all other live members.
async fn print_all_estimates(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    words: &[OsString],
    format: Format,
) -> Result<(), Failure> {
    let from = match words {
        [] => rpc::own_name(client).await?.unwrap_or_default(),
        [name] => rpc::utf8_argument(name)?,
        _ => {
            return Err(Failure::Usage(Some(
                "With -all, at most one node name can be specified",
            )));
        }
    };
    let own = coordinate_of(client, &from)
        .await?
        .ok_or_else(|| no_coordinate_error(&from))?;

    let members = client.members().await;
    let members = members.map_err(rpc::failed("Error getting members"))?;
    let others = members
        .iter()
        .filter(|member| member.status == "alive" && member.name != from);

    let mut estimates = Vec::new();
    for member in others {
        let coordinate = coordinate_of(client, &member.name).await?;
        let rtt_ms = coordinate.and_then(|to| estimate_ms(&own, &to));
        estimates.push(Estimate {
            from: &from,
            to: &member.name,
            rtt_ms,
        });
    }

    if estimates.iter().any(|estimate| estimate.rtt_ms.is_none()) {
        let reported = reported_coordinates(client).await;
        for estimate in estimates.iter_mut().filter(|estimate| estimate.rtt_ms.is_none()) {
            let coordinate = reported.get(estimate.to);
            estimate.rtt_ms = coordinate.and_then(|to| estimate_ms(&own, to));
        }
    }

    // Members with an unknown time come last.
    estimates.sort_by(|a, b| {
        let key = |estimate: &Estimate<'_>| estimate.rtt_ms.unwrap_or(f64::INFINITY);
        key(a).total_cmp(&key(b)).then_with(|| a.to.cmp(b.to))
    });
    format.print(terminal, &estimates, || {
        let rows: Vec<Vec<String>> = estimates.iter().map(row).collect();
        table::cells(&rows)
    })
}

fn row(estimate: &Estimate<'_>) -> Vec<String> {
    let rtt = estimate.rtt_ms.map(|rtt| format!("{rtt:.3} ms"));
    vec![estimate.to.to_owned(), rtt.unwrap_or("unknown".to_owned())]
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    let format = Format::of(&flags)?;
    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        if flags.is_set("all") {
            return print_all_estimates(terminal, &mut client, flags.words(), format).await;
        }
        let names = match flags.words() {
            [first] => [
                rpc::utf8_argument(first)?,
                rpc::own_name(&mut client).await?.unwrap_or_default(),
            ],
            [first, second] => [rpc::utf8_argument(first)?, rpc::utf8_argument(second)?],
            _ => return Err(Failure::Usage(Some("One or two node names must be specified"))),
        };

        let mut found = Vec::new();
        for name in &names {
            let coordinate = coordinate_of(&mut client, name).await?;
            found.push(coordinate.ok_or_else(|| no_coordinate_error(name))?);
        }

        let [first, second] = &names;
        let rtt = match found.as_slice() {
            [from, to] => estimate_ms(from, to),
            _ => None,
        };
        let rtt = rtt.ok_or_else(|| {
            Failure::error(format!(
                "Error getting coordinates: {first} and {second} differ in dimension"
            ))
        })?;

        let estimate = Estimate {
            from: first,
            to: second,
            rtt_ms: Some(rtt),
        };
        format.print(terminal, &estimate, || {
            format!("Estimated {} <-> {} rtt: {rtt:.3} ms", word(first), word(second))
        })
    })
}

fn no_coordinate_error(name: &str) -> Failure {
    Failure::error(format!(
        "Could not find a coordinate for node {}",
        go::quote(name)
    ))
}

/// The estimated round trip time in milliseconds: the Euclidean distance plus both heights, plus both adjustments if
/// the sum stays positive. It is truncated to nanoseconds. `None` if the coordinates have different dimensions.
fn estimate_ms(from: &Coordinate, to: &Coordinate) -> Option<f64> {
    if from.vec.len() != to.vec.len() {
        return None;
    }
    let squares: f64 = from.vec.iter().zip(&to.vec).map(|(a, b)| (a - b) * (a - b)).sum();
    let raw = squares.sqrt() + from.height + to.height;
    let adjusted = raw + from.adjustment + to.adjustment;
    let seconds = if adjusted > 0.0 { adjusted } else { raw };
    Some((seconds * 1e9).trunc() / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn coordinate_at(vec: &[f64], height: f64, adjustment: f64) -> Coordinate {
        Coordinate {
            vec: vec.to_vec(),
            height,
            adjustment,
            error: 1.0,
        }
    }

    #[test]
    fn an_estimate_adds_distance_heights_and_adjustments() {
        let a = coordinate_at(&[0.003, 0.0], 0.001, 0.0005);
        let cases = [
            (coordinate_at(&[0.0, 0.004], 0.001, 0.0), Some(7.5)),
            (coordinate_at(&[0.003, 0.0], 0.0, -0.0015), Some(1.0)),
            (coordinate_at(&[0.003, 0.0], 0.0, -0.0010), Some(0.5)),
            (coordinate_at(&[0.003], 0.0, 0.0), None),
        ];
        for (b, expected) in cases {
            match (estimate_ms(&a, &b), expected) {
                (Some(ms), Some(expected)) => assert!((ms - expected).abs() < 1e-5, "{ms} for {expected}"),
                (ms, expected) => assert_eq!(ms, expected),
            }
        }
    }

    #[test]
    fn a_reported_coordinate_is_converted_from_microseconds() {
        let reported = coordinate(&[1000, 500, 3000, 0]);
        assert_eq!(
            reported,
            Some(coordinate_at(&[0.003, 0.0], 0.001, 0.0005)).map(|reported| Coordinate {
                error: 0.0,
                ..reported
            })
        );
        assert_eq!(coordinate(&[]), None);
    }
}
