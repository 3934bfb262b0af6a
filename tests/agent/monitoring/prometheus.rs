//! Prometheus scrapes agents that it discovers through one of them, and promtool checks the alerts and the dashboard's
//! expressions. The manual must list all metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::path::Path;

use crate::support::port::Port;
use crate::support::prometheus::Prometheus;
use crate::support::tier::tool;
use crate::support::{Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, wait_all_alive};
use regex::Regex;
use serde_json::Value;

fn agent(name: &str, role: &str, seed: Option<&Agent>) -> (Agent, Port) {
    let port = Port::reserve();
    let number = port.number();
    let builder = AgentBuilder::new(Kind::Fyrd, name)
        .arg(format!("-http-addr=127.0.0.1:{number}"))
        .arg(format!("-tag=role={role}"))
        .arg(format!("-tag=metrics={number}"));
    let builder = match seed {
        Some(seed) => builder.join(seed),
        None => builder,
    };
    (builder.start(), port)
}

#[test]
#[ignore = "tools"]
fn prometheus_finds_the_hosts_of_a_role_and_scrapes_them() {
    let (balancer, http) = agent("lb", "lb", None);
    let (first, _first_port) = agent("w1", "web", Some(&balancer));
    let (mut second, _second_port) = agent("w2", "web", Some(&balancer));
    wait_all_alive(&[&balancer, &first, &second]);

    let prometheus = Prometheus::of_web_hosts(http.number());
    prometheus.wait_for_names("up == 1", &["w1", "w2"]);
    prometheus.wait_for_names("fyrd_members{status=\"alive\"} == 3", &["w1", "w2"]);
    prometheus.wait_for_names("fyrd_probe_rtt_seconds_count > 0", &["w1", "w2"]);

    second.cli(&["leave"]).success();
    second.wait_for_exit();
    // A member that has left is no target any more, and the others still are.
    prometheus.wait_for_names("up", &["w1"]);
    prometheus.wait_for_names("fyrd_members{status=\"left\"} == 1", &["w1"]);
}

#[test]
#[ignore = "tools"]
fn the_alert_rules_pass_their_promtool_unit_tests() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("dist/prometheus");
    let checked = tool("promtool")
        .args(["test", "rules", "alerts_test.yml"])
        .current_dir(directory)
        .output()
        .expect("promtool is needed for this test; tests/run installs it with prometheus");
    assert!(checked.status.success(), "{checked:?}");
}

/// The labels, type and unit of a metric.
#[derive(Debug, PartialEq)]
struct Metric {
    labels: BTreeSet<String>,
    kind: String,
    unit: String,
}

fn labels(text: &str) -> BTreeSet<String> {
    let name = Regex::new(r#"([a-z_]+)="[^"]*""#).expect("a pattern");
    let names = name.captures_iter(text).map(|found| found[1].to_owned());
    names.filter(|name| name != "le").collect()
}

/// The metrics of an agent with all features enabled, by the names that queries use.
fn exported_metrics() -> BTreeMap<String, Metric> {
    let port = Port::reserve();
    let agent = AgentBuilder::new(Kind::Fyrd, "all")
        .with_file("keyring", &format!("[\"{KEY_32}\"]"))
        .arg("-keyring-file=keyring")
        .with_file("names.j2", "{% for m in alive %}{{ m.name }}\n{% endfor %}")
        .with_file(
            "check.json",
            r#"{"checks": [{"name": "true", "command": "true"}]}"#,
        )
        .arg(format!("-http-addr=127.0.0.1:{}", port.number()))
        .args([
            "-config-file=check.json",
            "-snapshot=snapshot",
            "-event-handler=user=true",
            "-template=names.j2:names",
            "-gateway",
            "-site-tag=dc",
            "-tag=dc=here",
        ])
        .start();
    let distant = AgentBuilder::new(Kind::Fyrd, "distant")
        .key(Some(KEY_32))
        .arg("-tag=dc=there")
        .join(&agent)
        .start();
    let mut dead = AgentBuilder::new(Kind::Fyrd, "dead")
        .key(Some(KEY_32))
        .join(&agent)
        .start();
    wait_all_alive(&[&agent, &distant, &dead]);

    dead.kill();
    let stranger = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    stranger
        .send_to(b"no packet", agent.address())
        .expect("it is sent");
    let text = eventually(
        "the stranger, the failure and the other site are shown",
        TIMEOUT,
        || {
            let text = http_get(port.number(), "/metrics")?;
            let shows = |name: &str| text.contains(&format!("\n{name}{{"));
            if shows("fyrd_rejected_sender") && shows("fyrd_member_failed") && shows("fyrd_site_rtt_seconds")
            {
                Ok(text)
            } else {
                Err(text)
            }
        },
    );

    let guest_port = Port::reserve();
    let _guest = AgentBuilder::new(Kind::Fyrd, "guest")
        .key(Some(KEY_32))
        .arg(format!("-http-addr=127.0.0.1:{}", guest_port.number()))
        .arg(format!("-via={}", agent.address()))
        .join(&agent)
        .start();
    let of_guest = eventually("the guest has its gateway", TIMEOUT, || {
        let text = http_get(guest_port.number(), "/metrics")?;
        if text.contains("fyrd_reachability{path=\"gateway\"} 1") {
            Ok(text)
        } else {
            Err(text)
        }
    });

    // If both export a metric, the agent with all features wins.
    let text = of_guest + &text;
    let mut metrics = BTreeMap::new();
    let mut units = BTreeMap::new();
    for line in text.lines() {
        let mut words = line.split(' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some("TYPE"), Some(name), Some(kind)) => {
                let end = if kind == "counter" { "_total" } else { "" };
                let metric = Metric {
                    labels: BTreeSet::new(),
                    kind: kind.to_owned(),
                    unit: String::new(),
                };
                metrics.insert(format!("{name}{end}"), metric);
            }
            (Some("#"), Some("UNIT"), Some(name), Some(unit)) => {
                units.insert(name.to_owned(), unit.to_owned());
            }
            (Some("#"), ..) | (None, ..) => {}
            (Some(sample), ..) => {
                let name = sample.split('{').next().unwrap_or(sample);
                let base = ["_bucket", "_sum", "_count"]
                    .iter()
                    .find_map(|end| name.strip_suffix(end).filter(|base| metrics.contains_key(*base)));
                let metric = metrics.get_mut(base.unwrap_or(name));
                let metric = metric.unwrap_or_else(|| panic!("no type before {line}"));
                metric.labels.extend(labels(line));
            }
        }
    }

    for (name, unit) in units {
        metrics.get_mut(&name).expect("its type").unit = unit;
    }
    metrics
}

fn http_get(port: u16, path: &str) -> Result<String, String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string())?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    let mut answer = String::new();
    stream
        .write_all(request.as_bytes())
        .and_then(|()| stream.read_to_string(&mut answer))
        .map_err(|error| error.to_string())?;
    let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
    body.ok_or(answer)
}

/// The rows of the manual: | `NAME{LABEL, ...}` | kind | unit | meaning |
fn documented_metrics() -> BTreeMap<String, Metric> {
    let text = read("docs/metrics.md");
    let row = Regex::new(r"^\| `((?:fyrd|process)_[a-z0-9_]+)(?:\{([a-z_, ]*)\})?` \| (\w+) \| ([^|]*) \|")
        .expect("a pattern");
    let rows = text.lines().filter_map(|line| row.captures(line));
    rows.map(|row| {
        let labels = row.get(2).map_or("", |labels| labels.as_str());
        let metric = Metric {
            labels: labels
                .split(", ")
                .filter(|label| !label.is_empty())
                .map(str::to_owned)
                .collect(),
            kind: row[3].to_owned(),
            unit: row[4].to_owned(),
        };
        (row[1].to_owned(), metric)
    })
    .collect()
}

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn the_manual_the_alerts_and_the_dashboard_name_existing_metrics() {
    let exported = exported_metrics();
    let mut documented = documented_metrics();
    for (name, metric) in &mut documented {
        // The agent exports a unit only if it is part of the name, but the manual gives one for every metric.
        let exported = exported
            .get(name)
            .unwrap_or_else(|| panic!("the manual has {name}, and the agent has not"));
        assert!(!metric.unit.is_empty(), "{name} has no unit");
        if exported.unit.is_empty() {
            metric.unit.clear();
        }
    }
    assert_eq!(documented, exported);

    let mut samples: BTreeSet<String> = BTreeSet::new();
    for (name, metric) in &exported {
        match metric.kind.as_str() {
            "histogram" => samples.extend(["bucket", "sum", "count"].map(|end| format!("{name}_{end}"))),
            _ => {
                samples.insert(name.clone());
            }
        }
    }

    let manual = read("docs/monitoring.md");
    let alerts = read("dist/prometheus/alerts.yml");
    for alert in alerts
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        assert!(
            manual.contains(&format!("| `{alert}` |")),
            "the manual does not name {alert}"
        );
    }

    let names = Regex::new(r"\b(fyrd|process)_[a-z0-9_]+").expect("a pattern");
    for (place, text) in [
        ("the dashboard", dashboard_expressions().join("\n")),
        ("the alerts", alerts),
    ] {
        let used: Vec<&str> = names.find_iter(&text).map(|found| found.as_str()).collect();
        assert!(used.len() > 7, "{place}: {used:?}");
        for name in used {
            assert!(samples.contains(name), "{place}: there is no {name}");
        }
    }
}

/// The expressions of the dashboard's panels.
fn dashboard_expressions() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&read("dist/grafana/fyrd.json")).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    targets
        .map(|target| target["expr"].as_str().expect("an expression").to_owned())
        .collect()
}

#[test]
#[ignore = "tools"]
fn the_dashboard_is_valid_and_prometheus_accepts_its_queries() {
    let dashboard: Value = serde_json::from_str(&read("dist/grafana/fyrd.json")).expect("JSON");
    for key in ["uid", "title"] {
        assert!(
            dashboard[key].as_str().is_some_and(|text| !text.is_empty()),
            "{key}"
        );
    }
    assert!(
        dashboard["schemaVersion"]
            .as_u64()
            .is_some_and(|version| version >= 36)
    );

    let variables: BTreeSet<&str> = dashboard["templating"]["list"]
        .as_array()
        .expect("variables")
        .iter()
        .filter_map(|variable| variable["name"].as_str())
        .collect();
    let mut ids = BTreeSet::new();
    let mut taken = BTreeSet::new();
    for panel in dashboard["panels"].as_array().expect("panels") {
        let title = panel["title"].as_str().expect("a title");
        assert!(
            ids.insert(panel["id"].as_u64().expect("an id")),
            "{title}: its id is taken"
        );
        let side = |key: &str| {
            panel["gridPos"][key]
                .as_u64()
                .unwrap_or_else(|| panic!("{title}: no {key}"))
        };
        assert!(side("x") + side("w") <= 24, "{title} is too wide");
        for cell in (side("x")..side("x") + side("w"))
            .flat_map(|x| (side("y")..side("y") + side("h")).map(move |y| (x, y)))
        {
            assert!(taken.insert(cell), "{title} covers another panel at {cell:?}");
        }

        let mut ref_ids = BTreeSet::new();
        for target in panel["targets"].as_array().into_iter().flatten() {
            assert!(
                ref_ids.insert(target["refId"].as_str().expect("a letter")),
                "{title}"
            );
            assert_eq!(target["datasource"]["uid"], "${datasource}", "{title}");
        }
        assert!(
            panel["type"] == "row" || !ref_ids.is_empty(),
            "{title} asks nothing"
        );
    }

    // promtool reads them as rules, with a value for each variable.
    let variable = Regex::new(r"\$\{?(\w+)\}?").expect("a pattern");
    let rules: Vec<Value> = dashboard_expressions()
        .iter()
        .enumerate()
        .map(|(number, expression)| {
            for used in variable.captures_iter(expression) {
                assert!(
                    &used[1] == "__rate_interval" || variables.contains(&used[1]),
                    "{expression}"
                );
            }
            let expression = expression.replace("$__rate_interval", "5m");
            let expression = variable.replace_all(&expression, "some").into_owned();
            serde_json::json!({"record": format!("asked:{number}"), "expr": expression})
        })
        .collect();
    let rules = serde_json::json!({"groups": [{"name": "dashboard", "rules": rules}]});

    let directory = tempfile::tempdir().expect("a temporary directory");
    // JSON is YAML, too.
    std::fs::write(directory.path().join("rules.yml"), rules.to_string()).expect("the rules");
    let checked = tool("promtool")
        .args(["check", "rules", "rules.yml"])
        .current_dir(directory.path())
        .output()
        .expect("promtool is needed for this test; tests/run installs it with prometheus");
    assert!(checked.status.success(), "{checked:?}");
}
