//! The flags and the report of `simulate` for members that are replaced and restarted.

use std::time::Duration;

use clap::Arg;

use super::{percentiles, traffic};
use crate::cli::flags::{self, Flags};
use crate::cli::output::plural::counted;
use crate::go;
use fyrd_runtime::problem::Problem;
use fyrd_sim::trial::{Churn, ChurnReport, Trial};

/// The default duration. By default, a rolling restart takes this time, too.
const DEFAULT_DURATION: Duration = Duration::from_secs(30 * 60);
const DURATION_MIN: Duration = Duration::from_secs(1);
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// With fewer nodes, too few would be left to send events and to serve as seeds.
const NODES_MIN: usize = 10;
/// The shortest times in which all nodes may be replaced or restarted. They limit the two rates.
const REPLACE_PERIOD_MIN_S: f64 = 60.0;
const RESTART_PERIOD_MIN_S: f64 = 10.0;

pub(super) fn arguments() -> [Arg; 4] {
    [
        flags::string(
            "churn",
            "<rate>",
            "Members replaced per hour, as a number or as a percentage of -nodes, such as 10%. Each one crashes, \
             and a node with a new name joins. All nodes have a keyring, a snapshot and host keys.",
        ),
        flags::boolean(
            "rolling-restart",
            "Restart the nodes one after the other. Each leaves gracefully, is down for a second, and rejoins from \
             its snapshot. All nodes have a keyring, a snapshot and host keys.",
        ),
        flags::string(
            "restart-rate",
            "<rate>",
            "Restarts per second for -rolling-restart. The default restarts every node once in 30 minutes.",
        ),
        flags::duration(
            "duration",
            "30m",
            "Simulated time for -churn and -rolling-restart, from 1s to 24h. One user event is sent per second.",
        ),
    ]
}

/// The load that the flags ask for, if any. `memory` is that of this machine in bytes, if it is known.
pub(super) fn load(flags: &Flags, trial: &Trial, memory: Option<u64>) -> Result<Option<Churn>, Problem> {
    let churn = flags.string("churn");
    let restarts = flags.boolean("rolling-restart") == Some(true);
    if flags.string("restart-rate").is_some() && !restarts {
        return Err("Invalid -restart-rate: requires -rolling-restart".into());
    }
    if churn.is_none() && !restarts {
        return match flags.duration("duration") {
            Some(_) => Err("Invalid -duration: requires -churn or -rolling-restart".into()),
            None => Ok(None),
        };
    }

    let nodes = trial.nodes;
    if nodes < NODES_MIN {
        return Err(format!(
            "Invalid -nodes={nodes}: -churn and -rolling-restart need at least {NODES_MIN} nodes"
        )
        .into());
    }
    if trial.hidden > 0 || trial.gateways > 0 {
        return Err(
            "Invalid -hidden or -gateways: NAT is not simulated with -churn or -rolling-restart".into(),
        );
    }

    let restarts_per_s = match flags.string("restart-rate") {
        Some(text) => restart_rate(text, nodes as f64)?,
        None if restarts => nodes as f64 / DEFAULT_DURATION.as_secs_f64(),
        None => 0.0,
    };
    let replaced = churn.map_or(Ok(0.0), |text| churn_rate(text, nodes as f64))?;
    let load = Churn::new(replaced, restarts_per_s, duration(flags)?);

    let needed = load.memory(nodes);
    match memory {
        Some(memory) if needed > memory as f64 => Err(format!(
            "This simulation needs about {:.0} GB of memory, but this machine has {:.0} GB. Lower \
             -duration or -nodes",
            (needed / 1e9).ceil(),
            (memory as f64 / 1e9).floor()
        )
        .into()),
        _ => Ok(Some(load)),
    }
}

fn churn_rate(text: &str, nodes: f64) -> Result<f64, Problem> {
    let max = nodes * 3600.0 / REPLACE_PERIOD_MIN_S;
    let rate = match text.strip_suffix('%') {
        Some(percent) => percent.parse().map(|percent: f64| percent * nodes / 100.0),
        None => text.parse(),
    };
    rate.ok()
        .filter(|rate| (0.0..=max).contains(rate))
        .ok_or_else(|| {
            let text = go::quote(text);
            format!(
                "Invalid -churn={text}: must be from 0 to {max} members per hour, or a percentage such as 10%"
            )
            .into()
        })
}

fn restart_rate(text: &str, nodes: f64) -> Result<f64, Problem> {
    let max = nodes / RESTART_PERIOD_MIN_S;
    let rate = text.parse().ok().filter(|rate| *rate > 0.0 && *rate <= max);
    rate.ok_or_else(|| {
        let text = go::quote(text);
        format!("Invalid -restart-rate={text}: must be above 0 and at most {max} restarts per second").into()
    })
}

fn duration(flags: &Flags) -> Result<Duration, Problem> {
    let Some(given) = flags.duration("duration") else {
        return Ok(DEFAULT_DURATION);
    };
    let duration = u64::try_from(given.nanos).map(Duration::from_nanos).ok();
    duration
        .filter(|duration| (DURATION_MIN..=DURATION_MAX).contains(duration))
        .ok_or_else(|| format!("Invalid -duration={given}: must be from 1s to 24h").into())
}

pub(super) fn text(report: &ChurnReport) -> String {
    let quiet = &report.quiet;
    let churning = &report.churning;
    let queues = report.longest_queues.iter();
    let queues: Vec<String> = queues
        .map(|(name, len)| format!("{} {len}", name.replace('_', " ")))
        .collect();

    let mut lines = vec![
        format!(
            "\n\nChurn: {} replaced and {} in {} s, {} did not join in time",
            counted(report.replaced, "member"),
            counted(report.restarts, "restart"),
            report.duration_s,
            report.not_joined
        ),
        format!(
            "  {:<22} {} at running members, {} at restarted ones; {} sent",
            "lost events", report.lost_at_running, report.lost_at_restarted, report.events
        ),
        format!("  {:<22} {}", "longest queues", queues.join(", ")),
        "\nEvent latency at running members".to_owned(),
        percentiles("quiet", &quiet.delay_s),
        percentiles("with churn", &churning.delay_s),
        "\nTraffic sent per node per second, with one event per second".to_owned(),
        traffic("quiet", quiet.traffic),
        traffic("with churn", churning.traffic),
    ];

    let cpu = quiet.cpu_us_per_s.zip(churning.cpu_us_per_s);
    if let (Some((quiet, churning)), Some(bytes)) = (cpu, report.memory_bytes_per_node) {
        lines.extend([
            "\nCost per node on this machine, including the simulator".to_owned(),
            format!(
                "  {:<22} {quiet:.0} µs quiet, {churning:.0} µs with churn",
                "CPU time per second"
            ),
            format!("  {:<22} {} kB", "peak memory", bytes / 1000),
        ]);
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::cli::simulate::{define, trial};

    fn parse(line: &str, memory: Option<u64>) -> Result<Option<Churn>, String> {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let flags = flags::parse(define(), &words).unwrap();
        load(&flags, &trial(&flags).unwrap(), memory).map_err(|problem| problem.to_string())
    }

    #[test]
    fn churn_rates_scale_with_the_cluster_size_unless_given_as_absolute_numbers() {
        let goal = Churn::new(900.0, 5.0, DEFAULT_DURATION);
        for (line, expected) in [
            ("-nodes=9000", None),
            ("-nodes=9000 -churn=10% -rolling-restart", Some(goal)),
            ("-churn=900 -rolling-restart -restart-rate=5", Some(goal)),
            (
                "-churn=0.5 -duration=2h",
                Some(Churn::new(0.5, 0.0, DEFAULT_DURATION * 4)),
            ),
        ] {
            assert_eq!(parse(line, None), Ok(expected), "{line}");
        }
    }

    #[test]
    fn errors_say_which_values_are_valid() {
        let churn = "must be from 0 to 6000 members per hour, or a percentage such as 10%";
        let rate = "must be above 0 and at most 10 restarts per second";
        for (line, text) in [
            ("-churn=-1", churn),
            ("-churn=nan", churn),
            ("-churn=%", churn),
            ("-churn=6001%", churn),
            ("-rolling-restart -restart-rate=0", rate),
            ("-rolling-restart -restart-rate=inf", rate),
            ("-restart-rate=1", "requires -rolling-restart"),
            ("-duration=1m", "requires -churn or -rolling-restart"),
            (
                "-churn=1 -duration=-1s",
                "Invalid -duration=-1s: must be from 1s to 24h",
            ),
            ("-churn=1 -nodes=9", "need at least 10 nodes"),
            (
                "-churn=1 -hidden=1",
                "NAT is not simulated with -churn or -rolling-restart",
            ),
            (
                "-nodes=30000 -rolling-restart",
                "but this machine has 16 GB. Lower -duration or -nodes",
            ),
        ] {
            let error = parse(line, Some(16_000_000_000)).unwrap_err();
            assert!(error.ends_with(text), "{line}: {error}");
        }
    }
}
