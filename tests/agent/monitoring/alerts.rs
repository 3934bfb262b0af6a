//! Each packaged alert fires in the real Prometheus, configured as in the manual, when its cause occurs in a
//! real cluster. Only the times are shorter.

use std::process::Command;
use std::time::Duration;

use regex::Regex;

use crate::support::disk::Disk;
use crate::support::network::SwitchedNetwork;
use crate::support::prometheus::Prometheus;
use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, eventually, wait_all_alive};

/// Allows for two rule evaluations, failure detection, and a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

const TOKEN: &str = "s3cret";

/// The files of a Prometheus that finds its targets through the agent at this address.
fn prometheus_files(seed: &str) -> [(&'static str, String); 3] {
    let read = |path: &str| {
        std::fs::read_to_string(std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect("a file")
    };
    let manual = read("docs/monitoring.md");
    let (_, printed) = manual
        .split_once("/etc/prometheus/prometheus.yml -->\n```yaml\n")
        .expect("the configuration");
    let (printed, _) = printed.split_once("```").expect("its end");
    let config = printed
        .replace("/etc/prometheus/", "")
        .replace("10.0.0.1", seed)
        .replace("      - url:", "      - refresh_interval: 1s\n        url:");

    let minutes = Regex::new(r"\b\d+m\b").expect("a pattern");
    // Keep this offset long enough for the test to see a new agent as new.
    let alerts = read("dist/prometheus/alerts.yml").replace("offset 15m", "offset 60s");
    [
        (
            "prometheus.yml",
            format!("global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n{config}"),
        ),
        ("alerts.yml", minutes.replace_all(&alerts, "10s").into_owned()),
        ("fyrd.token", format!("{TOKEN}\n")),
    ]
}

/// The alerts that fire now, each with the agent that it names.
fn firing(prometheus: &Prometheus) -> Result<Vec<(String, String)>, String> {
    let alerts = prometheus.query("ALERTS{alertstate=\"firing\"}")?;
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    Ok(alerts
        .iter()
        .map(|alert| (text(&alert["alertname"]), text(&alert["instance"])))
        .collect())
}

/// Drops the incoming packets of a host that match one of these `ip rule` selectors.
fn drop_incoming(network: &SwitchedNetwork, host: usize, selectors: &[String]) {
    // The `local` table normally precedes all other rules, so move it down.
    let mut script = "ip rule add pref 10 lookup local && ip rule del pref 0".to_owned();
    // Each rule needs its own priority, or it is refused as a duplicate of a broader one.
    for (number, selector) in (1..10).zip(selectors) {
        script += &format!(" && ip rule add pref {number} iif eth0 {selector} blackhole");
    }
    let launcher = network.launcher(host);
    let done = Command::new(&launcher[0])
        .args(&launcher[1..])
        .args(["sh", "-c", &script])
        .output()
        .expect("ip");
    assert!(done.status.success(), "{done:?}");
}

#[test]
#[ignore = "namespaces"]
fn each_alert_fires_for_its_cause() {
    let network = SwitchedNetwork::new(9).expect("a network");
    let disk = Disk::new(16 << 20).expect("a disk");
    let token = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(token.path(), TOKEN).expect("the token");
    let builder = |host: usize, name: &str| {
        AgentBuilder::new(Kind::Fyrd, name)
            .host(&network.address(host))
            .launcher(&network.launcher(host))
            .arg(format!("-http-addr={}:7380", network.address(host)))
            .arg(format!("-http-token-file={}", token.path().display()))
    };

    let seed = builder(1, "seed")
        .key(Some(KEY_32))
        .arg("-event-handler=member-join=false")
        .start();
    let member = |host: usize, name: &str| {
        builder(host, name)
            .key(Some(KEY_32))
            .same_port_as(&seed)
            .join(&seed)
    };
    let deaf = member(2, "deaf").start();
    let cut = member(3, "cut").start();
    let mut gone = member(4, "gone").arg("-tag=always=yes").start();
    let mut dead = member(5, "dead").start();
    let through_both: Vec<String> = [disk.launcher(), network.launcher(6)].concat();
    let full = member(6, "full")
        .launcher(&through_both)
        .arg(format!("-snapshot={}", disk.path().join("snapshot").display()))
        .start();
    let mute = member(8, "mute").start();
    wait_all_alive(&[&seed, &deaf, &cut, &gone, &dead, &full, &mute]);

    // The handler has failed for the last time by now.
    let files = prometheus_files(&network.address(1));
    let prometheus = Prometheus::start(
        &files.each_ref().map(|(name, text)| (*name, text.as_str())),
        &network.launcher(0),
    );
    let fires = |alert: &str, agent: &str| {
        eventually(&format!("{alert} fires for {agent:?}"), TIMEOUT, || {
            let firing = firing(&prometheus)?;
            let found = firing
                .iter()
                .any(|(name, instance)| name == alert && instance == agent);
            if found { Ok(()) } else { Err(format!("{firing:?}")) }
        });
    };

    fires("FyrdHandlerFailing", "seed");
    eventually("all agents are scraped", TIMEOUT, || {
        match prometheus.query("up == 1")?.len() {
            7 => Ok(()),
            count => Err(count.to_string()),
        }
    });
    let early = firing(&prometheus).expect("the alerts");
    // A busy machine makes agents unhealthy.
    let others = early
        .iter()
        .filter(|(name, _)| name != "FyrdHandlerFailing" && name != "FyrdUnhealthy");
    assert_eq!(others.count(), 0, "{early:?}");

    let port = seed.gossip_port();
    let cut_address = network.address(3);
    let mute_address = network.address(8);
    drop_incoming(&network, 3, &[format!("dport {port}"), format!("sport {port}")]);
    for host in [1, 2, 4, 5, 6, 8] {
        let mut selectors = vec![
            format!("from {cut_address} dport {port}"),
            format!("from {cut_address} sport {port}"),
            format!("from {mute_address} ipproto udp"),
        ];
        if host == 2 {
            selectors.push("ipproto udp".to_owned());
        }
        drop_incoming(&network, host, &selectors);
    }
    let _stranger: Agent = builder(7, "stranger")
        .key(Some(KEY_16))
        .args([
            format!("-retry-join={}", seed.address()),
            "-retry-interval=1s".to_owned(),
        ])
        .start();
    gone.cli(&["leave"]).success();
    gone.wait_for_exit();
    dead.kill();
    // With these links, the snapshot frees no room by deleting its reserve or its store.
    disk.shell("cp -al snapshot kept").success();
    disk.shell("dd if=/dev/zero of=filler bs=4k");

    fires("FyrdUdpClosed", "deaf");
    fires("FyrdUdpClosed", "mute");
    fires("FyrdIsolated", "cut");
    fires("FyrdUnhealthy", "cut");
    fires("FyrdMembersInconsistent", "");
    fires("FyrdPacketsRejected", "");
    fires("FyrdMemberMissing", "gone");
    fires("FyrdMemberFailed", "");

    // It takes a few events to use up the remaining space.
    eventually("the disk is full", TIMEOUT, || {
        seed.cli(&["event", "-coalesce=false", "fill", &"x".repeat(400)])
            .success();
        match full.info()["snapshot"]["state"].as_str() {
            "degraded" => Ok(()),
            state => Err(state.to_owned()),
        }
    });
    fires("FyrdSnapshotDegraded", "full");

    // Change the key only on the isolated host. Each step reports an error, because the others do not answer.
    cut.cli(&["keys", &format!("-install={KEY_16}")]);
    cut.cli(&["keys", "-force", &format!("-use={KEY_16}")]);
    fires("FyrdKeysDiffer", "");
    drop((deaf, full, mute));
}
