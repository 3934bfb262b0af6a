//! `simulate`: runs a cluster in a simulated network.

mod churn;

use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::Command;
use serde::Serialize;

use super::output::format::Format;
use super::output::plural::counted;
use super::{Failure, Terminal, flags, tilde};
use crate::daemon::config::profile::read_profile;
use crate::go;
use fyrd_core::envelope::Envelope;
use fyrd_core::node::{SiteSettings, limits};
use fyrd_runtime::problem::Problem;
use fyrd_sim::quantiles::Quantiles;
use fyrd_sim::trial::{
    ChurnReport, Network, Progress, Report, SIMULATED_JOINS_MAX, SiteTraffic, Traffic, Trial, machine_memory,
};

/// The maximum number of nodes of `fyrd simulate`. After the first crash, each node keeps a ring that orders all other
/// nodes. At this size, the rings take 9 GB.
const SIMULATED_NODES_MAX: usize = 30_000;

/// The maximum number of sites. The simulator keeps a link for each pair of them.
const SIMULATED_SITES_MAX: i64 = 1000;

/// The maximum of nodes times sites with `-site-tag`. Each node measures its link to each site, which then takes 3 GB.
const SITE_LINKS_MAX: i64 = 10_000_000;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
const BAR_WIDTH: usize = 30;
/// The maximum number of events. More events would take too long and add no information.
const EVENTS_MAX: i64 = 10_000;
/// The maximum share of lost packets. A network that loses more is unusable.
const LOSS_MAX: f64 = 0.9;

pub(super) fn define() -> Command {
    Command::new("simulate")
        .about("Simulate a cluster")
        .long_about(
            "Run a whole cluster in one process, using the agent's protocol code on a simulated network with \
             a simulated clock. The report shows how long the cluster takes to converge, how fast user \
             events spread, how fast failures are detected, the number of false positives, and the traffic \
             per node.\n\n\
             The same options and seed always give the same results, except for CPU time and memory.",
        )
        .after_help(
            "# Measure event delivery and failure detection on a lossy WAN\n\
             fyrd simulate -nodes=300 -profile=wan -loss=0.02 -events=5 -kill=3\n\
             # A rolling restart, while a tenth of the nodes is replaced every hour\n\
             fyrd simulate -nodes=300 -churn=10% -rolling-restart\n\
             # Try a custom profile before you roll it out\n\
             fyrd simulate -profile=custom.toml -kill=1",
        )
        .override_usage("simulate [options]")
        .args([
            flags::integer(
                "nodes",
                "100",
                "Number of nodes, from 2 to 30,000. Clusters of up to 1,000 nodes form by joining; larger \
                 ones start with a complete member list.",
            ),
            flags::string(
                "profile",
                "lan",
                "Timing profile: lan, wan, local, or the path of a .toml file.",
            ),
            flags::string(
                "network",
                "lan",
                "Network latency: lan (under 1 ms), wan (20 to 60 ms), or regions (three regions, 40 to 115 \
                 ms apart). Defaults to wan with -profile=wan, otherwise to lan.",
            ),
            flags::string(
                "site-tag",
                "<tag>",
                "Tag that names each node's site, as for the agent. Each region is a site.",
            ),
            flags::integer(
                "sites",
                "3",
                "Number of regions, from 2 to 1,000, placed 10 to 115 ms apart. Implies -network=regions and \
                 reports the traffic between regions. Compare the results with and without -site-tag.",
            ),
            flags::string(
                "label",
                "<name>",
                "Cluster label, as for the agent. It adds to the size of every packet.",
            ),
            flags::integer(
                "hidden",
                "0",
                "Number of nodes behind NAT. Without -gateways, the other nodes cannot reach them and mark \
                 them as failed. Requires a cluster of at most 1,000 nodes.",
            ),
            flags::integer(
                "gateways",
                "0",
                "Number of gateways (relays). The nodes behind NAT are spread evenly across them.",
            ),
            flags::string("loss", "0", "Packet loss, as a fraction from 0 to 0.9."),
            flags::integer(
                "kill",
                "0",
                "Number of nodes that crash, all at once. At least one node must survive.",
            ),
            flags::boolean(
                "silent",
                "Make crashed nodes drop all packets, as after a power failure. By default they refuse \
                 connections, as when only the process dies.",
            ),
            flags::integer(
                "events",
                "0",
                "Number of user events to send, ten per second, up to 10,000.",
            ),
        ])
        .args(churn::arguments())
        .args([
            flags::integer("seed", "1", "Random seed, 0 or greater."),
            Format::argument(),
        ])
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = flags::parse(define(), words)?;
    tilde::check_flags(terminal, &flags, &["profile"]);
    if let Some(word) = flags.words().first() {
        let word = go::quote(&word.to_string_lossy());
        return Err(Failure::error(format!("Unexpected argument: {word}")));
    }

    // Reads the format first, so that a wrong one is reported before the simulation runs.
    let format = Format::of(&flags)?;
    let trial = trial(&flags).map_err(Failure::Error)?;
    let sites = sites(&flags, &trial).map_err(Failure::Error)?;
    let load = churn::load(&flags, &trial, machine_memory()).map_err(Failure::Error)?;

    let mut bar = terminal.shows_hints().then(ProgressBar::default);
    let mut draw = |progress| {
        if let Some(bar) = &mut bar {
            bar.draw(terminal, progress);
        }
    };
    let (report, sites, churn) = match (load, sites) {
        (Some(load), sites) => {
            let (report, traffic, churn) = trial.run_with_churn(load, sites, &mut draw);
            (report, traffic, Some(churn))
        }
        (None, Some(count)) => {
            let (report, traffic) = trial.run_with_sites(count, &mut draw);
            (report, Some(traffic), None)
        }
        (None, None) => (trial.run(&mut draw), None, None),
    };
    if let Some(bar) = bar {
        bar.erase(terminal);
    }

    let json = Json {
        report: &report,
        sites,
        churn: churn.as_ref(),
    };
    format.print(terminal, &json, || {
        text(&report) + &sites.map_or_default(site_text) + &churn.as_ref().map_or_default(churn::text)
    })?;
    Ok(())
}

#[derive(Serialize)]
struct Json<'a> {
    #[serde(flatten)]
    report: &'a Report,
    #[serde(skip_serializing_if = "Option::is_none")]
    sites: Option<SiteTraffic>,
    #[serde(skip_serializing_if = "Option::is_none")]
    churn: Option<&'a ChurnReport>,
}

/// The value of `-sites`, if it is given.
fn sites(flags: &flags::Flags, trial: &Trial) -> Result<Option<usize>, Problem> {
    let Some(count) = flags.integer("sites") else {
        return Ok(None);
    };
    let mut max = SIMULATED_SITES_MAX.min(trial.nodes as i64);
    if trial.site.is_some() {
        max = max.min(SITE_LINKS_MAX / trial.nodes as i64);
    }
    if !(2..=max).contains(&count) {
        return Err(format!("Invalid -sites={count}: must be from 2 to {max}").into());
    }
    if trial.network != Network::Regions {
        return Err("Invalid -sites: only -network=regions has sites".into());
    }
    Ok(Some(count as usize))
}

fn trial(flags: &flags::Flags) -> Result<Trial, Problem> {
    let number = |name: &str, default: i64, min: i64, max: i64| {
        let value = flags.integer(name).unwrap_or(default);
        if (min..=max).contains(&value) {
            Ok(value.unsigned_abs())
        } else {
            Err(Problem::from(format!(
                "Invalid -{name}={value}: must be from {min} to {max}"
            )))
        }
    };

    let nodes_max = i64::try_from(SIMULATED_NODES_MAX).unwrap_or(i64::MAX);
    let nodes = number("nodes", 100, 2, nodes_max)?;
    let kill = number("kill", 0, 0, i64::MAX)?;
    if kill >= nodes {
        return Err(format!("Invalid -kill={kill}: at least one of the {nodes} nodes must survive").into());
    }

    let hidden = number("hidden", 0, 0, i64::MAX)?;
    let gateways = number("gateways", 0, 0, i64::MAX)?;
    if hidden > 0 && nodes > SIMULATED_JOINS_MAX as u64 {
        return Err(format!(
            "Invalid -hidden={hidden}: NAT is simulated only in clusters of up to {SIMULATED_JOINS_MAX} nodes"
        )
        .into());
    }
    if hidden >= nodes {
        return Err(format!(
            "Invalid -hidden={hidden}: at least one of the {nodes} nodes must not be behind NAT"
        )
        .into());
    }
    if gateways > nodes - hidden {
        let others = nodes - hidden;
        return Err(format!(
            "Invalid -gateways={gateways}: must be at most {others}, the number of nodes not behind NAT"
        )
        .into());
    }

    let profile = read_profile(flags.string("profile").unwrap_or("lan"))?;
    let default = if flags.integer("sites").is_some() {
        "regions"
    } else if profile.name == "wan" {
        "wan"
    } else {
        "lan"
    };
    let network = match flags.string("network").unwrap_or(default) {
        "lan" => Network::Lan,
        "wan" => Network::Wan,
        "regions" => Network::Regions,
        other => {
            let other = go::quote(other);
            return Err(format!("Invalid -network={other}: must be lan, wan or regions").into());
        }
    };

    let label = flags.string("label").unwrap_or_default();
    let overhead = Envelope::new(None, label.as_bytes().to_vec(), false).label_overhead();
    let checked = limits::check_label(label).and_then(|()| profile.check_label(overhead));
    checked.map_err(|reason| format!("Invalid -label={}: {reason}", go::quote(label)))?;

    let site = flags.string("site-tag").filter(|tag| !tag.is_empty());
    if site.is_some() && network != Network::Regions {
        return Err("Invalid -site-tag: only -network=regions has sites".into());
    }
    let site_profile = read_profile("lan")?;

    let text = flags.string("loss").unwrap_or("0");
    let loss = text
        .parse::<f64>()
        .ok()
        .filter(|loss| (0.0..=LOSS_MAX).contains(loss));
    Ok(Trial {
        nodes: nodes as usize,
        profile,
        network,
        label: label.to_owned(),
        loss: loss.ok_or_else(|| {
            format!(
                "Invalid -loss={}: must be a fraction from 0 to {LOSS_MAX}, such as 0.02",
                go::quote(text)
            )
        })?,
        site: site.map(|tag| SiteSettings::new(tag, site_profile.pace())),
        hidden: hidden as usize,
        gateways: gateways as usize,
        kill: kill as usize,
        is_silent: flags.boolean("silent").unwrap_or_default(),
        events: number("events", 0, 0, EVENTS_MAX)? as usize,
        seed: number("seed", 1, 0, i64::MAX)?,
    })
}

/// A progress bar.
#[derive(Default)]
struct ProgressBar {
    drawn: Option<(Instant, &'static str)>,
}

impl ProgressBar {
    fn draw(&mut self, terminal: &mut Terminal<'_>, progress: Progress) {
        let same = |(at, phase): (Instant, &str)| at.elapsed() < REDRAW_INTERVAL && phase == progress.phase;
        if self.drawn.is_some_and(same) {
            return;
        }
        self.drawn = Some((Instant::now(), progress.phase));
        let full = (progress.done * BAR_WIDTH as f64) as usize;
        let rest = "-".repeat(BAR_WIDTH.saturating_sub(full));
        let full = "#".repeat(full);
        terminal.draw(&format!(
            "\r[{full}{rest}] {:3.0} % {:<20}",
            progress.done * 100.0,
            progress.phase
        ));
    }

    fn erase(self, terminal: &mut Terminal<'_>) {
        if self.drawn.is_some() {
            terminal.draw(&format!("\r{:width$}\r", "", width = BAR_WIDTH + 30));
        }
    }
}

fn text(report: &Report) -> String {
    let mut lines = vec![format!(
        "{} nodes, profile {}, network {}, {} % loss, seed {}; {:.0} s of simulated time",
        report.nodes,
        report.profile,
        match report.network {
            Network::Lan => "lan",
            Network::Wan => "wan",
            Network::Regions => "regions",
        },
        (report.loss * 1e4).round() / 1e2,
        report.seed,
        report.simulated_s,
    )];
    let hidden = report.hidden;
    if hidden.nodes > 0 {
        let gateways = match hidden.gateways {
            0 => "without a gateway, so no other node can reach them".to_owned(),
            1 => "with one gateway".to_owned(),
            more => format!("with {more} gateways"),
        };
        lines.push(format!("{} of them behind NAT, {gateways}", hidden.nodes));
    }

    lines.push(match report.formed_s {
        _ if report.acquainted && report.nodes <= SIMULATED_JOINS_MAX => {
            "\nFormed: skipped; a cluster with churn starts with a complete member list".to_owned()
        }
        _ if report.acquainted => {
            "\nFormed: skipped; a cluster of this size starts with a complete member list".to_owned()
        }
        Some(seconds) => format!(
            "\nFormed: all member lists complete after {}",
            format_seconds(seconds)
        ),
        None => "\nFormed: timed out".to_owned(),
    });

    let events = &report.events;
    if events.sent > 0 {
        lines.push(format!(
            "\nEvents: {} sent, {} did not reach every node",
            events.sent, events.incomplete
        ));
        lines.push(percentiles("to each node", &events.delay_s));
        lines.push(percentiles("to the last node", &events.everywhere_s));
    }

    let detection = &report.detection;
    if detection.killed > 0 {
        lines.push(format!(
            "\nCrashes: {}, {} not detected by every node in time",
            counted(detection.killed, "node"),
            detection.undetected
        ));
        lines.push(percentiles("first detection", &detection.first_s));
        lines.push(percentiles("known to all nodes", &detection.everywhere_s));
    }

    let false_positives = report.false_positives;
    lines.push(match false_positives.events {
        0 => "\nFalse positives: 0".to_owned(),
        events => format!(
            "\nFalse positives: {events}, affecting {}",
            counted(false_positives.nodes, "live node")
        ),
    });

    lines.push("\nTraffic sent per node per second".to_owned());
    lines.push(traffic("idle", report.rest));
    if hidden.nodes > 0 {
        lines.push(traffic("idle, behind NAT", hidden.rest));
    }
    if hidden.nodes > 0 && hidden.gateways > 0 {
        lines.push(traffic("idle, gateway", hidden.gateway_rest));
    }
    lines.push(traffic("whole run", report.whole));
    lines.join("\n")
}

fn site_text(sites: SiteTraffic) -> String {
    let mut text = format!(
        "\n\n\
         UDP traffic between the {} sites\n  {:<22} {:.0} bytes per node per second",
        sites.count, "idle", sites.rest_bytes_per_s
    );
    if let Some(bytes) = sites.event_bytes {
        text += &format!("\n  {:<22} {bytes:.0} bytes", "per event");
    }
    text
}

fn percentiles(what: &str, quantiles: &Quantiles) -> String {
    let [p50, p90, p99, max] =
        [quantiles.p50, quantiles.p90, quantiles.p99, quantiles.max].map(format_seconds);
    format!("  {what:<22} median {p50}, p90 {p90}, p99 {p99}, max {max}")
}

/// Formats a time. Events spread in milliseconds, and crashes are detected in seconds.
fn format_seconds(seconds: f64) -> String {
    if seconds < 1.0 {
        format!("{:.1} ms", seconds * 1e3)
    } else {
        format!("{seconds:.2} s")
    }
}

fn traffic(when: &str, traffic: Traffic) -> String {
    format!(
        "  {when:<22} {:.1} packets, {:.0} UDP bytes, {:.0} TCP bytes",
        traffic.datagrams_per_s, traffic.datagram_bytes_per_s, traffic.stream_bytes_per_s
    )
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn simulate(words: &[&str]) -> (Result<(), Failure>, String) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        let result = run(&mut Terminal::new("fyrd".into(), &mut out, &mut err), &words);
        (result, String::from_utf8(out).unwrap())
    }

    #[test]
    fn a_site_tag_saves_traffic_between_any_number_of_sites() {
        let event_bytes = |tag| {
            let (result, out) = simulate(&["-sites=6", "-nodes=18", "-events=20", "-format=json", tag]);
            assert!(result.is_ok(), "{result:?}");
            let json: serde_json::Value = serde_json::from_str(&out).unwrap();
            assert_eq!(
                (&json["sites"]["count"], &json["events"]["incomplete"]),
                (&6.into(), &0.into())
            );
            json["sites"]["event_bytes"].as_f64().unwrap()
        };

        let with = event_bytes("-site-tag=dc");
        let without = event_bytes("-site-tag=");
        assert!(with * 3.0 < without, "{with} {without}");
    }

    #[test]
    fn churn_adds_to_the_report_in_both_formats() {
        let words = [
            "-nodes=20",
            "-churn=360",
            "-rolling-restart",
            "-restart-rate=1",
            "-duration=20s",
            "-kill=1",
        ];

        let (_, text) = simulate(&words);
        for line in [
            "Churn: 2 members replaced and 20 restarts in 20 s, 0 did not join in time",
            "  lost events            0 at running members, 0 at restarted ones; 50 sent",
            "Crashes: 1 node, 0 not detected by every node in time",
            "False positives: 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }

        let json = |words: &[&str]| -> serde_json::Value {
            serde_json::from_str(&simulate(&[words, &["-format=json"]].concat()).1).unwrap()
        };
        assert_eq!(json(&words)["churn"]["restarts"], 20);
        assert_eq!(json(&words[..1]).get("churn"), None);
    }

    #[test]
    fn errors_say_which_values_are_valid() {
        for (words, text) in [
            (&["-nodes=1"][..], "Invalid -nodes=1: must be from 2 to 30000"),
            (&["-nodes=30001"], "Invalid -nodes=30001: must be from 2 to 30000"),
            (
                &["-kill=5", "-nodes=5"],
                "Invalid -kill=5: at least one of the 5 nodes must survive",
            ),
            (
                &["-kill=-1"],
                "Invalid -kill=-1: must be from 0 to 9223372036854775807",
            ),
            (
                &["-loss=2"],
                "Invalid -loss=\"2\": must be a fraction from 0 to 0.9, such as 0.02",
            ),
            (
                &["-loss=nan"],
                "Invalid -loss=\"nan\": must be a fraction from 0 to 0.9, such as 0.02",
            ),
            (
                &["-loss="],
                "Invalid -loss=\"\": must be a fraction from 0 to 0.9, such as 0.02",
            ),
            (
                &["-events=10001"],
                "Invalid -events=10001: must be from 0 to 10000",
            ),
            (
                &["-label=a\tb"],
                "Invalid -label=\"a\\tb\": label \"a\\tb\" must not contain control characters",
            ),
            (
                &["-seed=-1"],
                "Invalid -seed=-1: must be from 0 to 9223372036854775807",
            ),
            (
                &["-network=mars"],
                "Invalid -network=\"mars\": must be lan, wan or regions",
            ),
            (
                &["-profile=LAN"],
                "Unknown profile: LAN (use lan, wan, local, or the path of a .toml file)",
            ),
            (
                &["-hidden=5", "-nodes=5"],
                "Invalid -hidden=5: at least one of the 5 nodes must not be behind NAT",
            ),
            (
                &["-hidden=5", "-nodes=1001", "-gateways=2"],
                "Invalid -hidden=5: NAT is simulated only in clusters of up to 1000 nodes",
            ),
            (
                &["-hidden=5", "-nodes=7", "-gateways=3"],
                "Invalid -gateways=3: must be at most 2, the number of nodes not behind NAT",
            ),
            (
                &["-site-tag=dc"],
                "Invalid -site-tag: only -network=regions has sites",
            ),
            (
                &["-sites=11", "-nodes=10"],
                "Invalid -sites=11: must be from 2 to 10",
            ),
            (
                &["-sites=1000", "-nodes=20000", "-site-tag=dc"],
                "Invalid -sites=1000: must be from 2 to 500",
            ),
            (
                &["-sites=4", "-network=lan"],
                "Invalid -sites: only -network=regions has sites",
            ),
            (&["-format=xml"], "Encoding error: Invalid output format \"xml\""),
            (&["100"], "Unexpected argument: \"100\""),
        ] {
            let (result, out) = simulate(words);
            let Err(Failure::Error(error)) = result else {
                panic!("{words:?}: {result:?}");
            };
            assert_eq!(
                (error.to_string().as_str(), out.as_str()),
                (text, ""),
                "{words:?}"
            );
        }
        assert_matches!(simulate(&["-nodes=x"]).0, Err(Failure::Flags(_)));
    }
}
