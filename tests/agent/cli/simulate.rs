//! `fyrd simulate` as a black box: plausible statistics, reproducible runs, and custom profiles.

use std::process::{Command, Output};

use serde_json::Value;

fn simulate(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_fyrd"))
        .arg("simulate")
        .args(arguments)
        .output()
        .expect("fyrd runs")
}

fn report(arguments: &[&str]) -> Value {
    let output = simulate(&[arguments, &["-format=json"]].concat());
    let text = String::from_utf8(output.stdout).expect("text");
    assert!(output.status.success(), "{text}");
    // Without a terminal there is no progress bar.
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    serde_json::from_str(&text).expect("JSON")
}

fn number(report: &Value, path: &str) -> f64 {
    let value = report.pointer(path);
    value
        .and_then(Value::as_f64)
        .unwrap_or_else(|| panic!("{path} in {report}"))
}

#[test]
fn the_report_covers_formation_events_and_failure_detection() {
    let report = report(&["-nodes=20", "-loss=0.02", "-kill=3", "-events=10", "-seed=7"]);

    assert_eq!(number(&report, "/nodes"), 20.0);
    assert_eq!(report["profile"], "lan");
    assert_eq!(report["network"], "lan");
    let formed = number(&report, "/formed_s");
    assert!((0.0..30.0).contains(&formed), "{formed}");

    assert_eq!(number(&report, "/events/sent"), 10.0);
    assert_eq!(number(&report, "/events/incomplete"), 0.0);
    assert_eq!(number(&report, "/events/delay_s/count"), 190.0);
    let median = number(&report, "/events/delay_s/p50");
    let all = number(&report, "/events/delay_s/max");
    assert!(0.0 < median && median < 0.2 && median < all, "{median} {all}");
    assert_eq!(number(&report, "/events/everywhere_s/max"), all);

    assert_eq!(number(&report, "/detection/killed"), 3.0);
    assert_eq!(number(&report, "/detection/undetected"), 0.0);
    // One probe, plus a suspicion timeout of at least 4 s x log10(20 nodes).
    let first = number(&report, "/detection/first_s/p50");
    assert!((5.2..30.0).contains(&first), "{first}");
    assert!(number(&report, "/detection/everywhere_s/p50") > first);
    assert_eq!(number(&report, "/false_positives/events"), 0.0);

    // A probe a second, its acknowledgement, and the acknowledgement for another member's probe.
    let datagrams = number(&report, "/rest/datagrams_per_s");
    assert!((1.9..3.0).contains(&datagrams), "{datagrams}");
    assert!(number(&report, "/rest/datagram_bytes_per_s") > 100.0);
}

#[test]
fn nodes_behind_nat_are_declared_failed_only_without_a_gateway() {
    for network in ["lan", "wan"] {
        let network = format!("-network={network}");
        let options = ["-nodes=20", "-hidden=5", "-loss=0.02", "-events=10", &network];
        let report = report(&[&options[..], &["-gateways=2"]].concat());

        assert_eq!(number(&report, "/events/incomplete"), 0.0, "{report}");
        assert_eq!(number(&report, "/events/delay_s/count"), 190.0);
        assert_eq!(number(&report, "/false_positives/events"), 0.0, "{report}");
        assert!(number(&report, "/formed_s") < 30.0, "{report}");
        assert_eq!(
            (
                number(&report, "/hidden/nodes"),
                number(&report, "/hidden/gateways")
            ),
            (5.0, 2.0)
        );
        let bytes = |what: &str| number(&report, &format!("{what}/datagram_bytes_per_s"));
        assert!(bytes("/hidden/gateway_rest") > bytes("/hidden/rest"), "{report}");
    }

    let output = simulate(&["-nodes=10", "-hidden=2"]);
    let text = String::from_utf8(output.stdout).expect("text");
    assert!(
        text.contains("\n2 of them behind NAT, without a gateway"),
        "{text}"
    );
    assert!(text.contains(", affecting 2 live nodes\n"), "{text}");
}

#[test]
fn large_simulated_clusters_start_with_known_members() {
    let report = report(&["-nodes=1500", "-events=1", "-kill=1"]);
    assert_eq!(
        (&report["acquainted"], &report["formed_s"]),
        (&Value::Bool(true), &Value::Null)
    );
    assert_eq!(number(&report, "/events/delay_s/count"), 1499.0);
    assert_eq!(number(&report, "/detection/undetected"), 0.0);
    assert_eq!(number(&report, "/false_positives/events"), 0.0);
}

#[test]
fn the_random_seed_determines_the_simulation_report() {
    let json = |seed: &str| {
        let output = simulate(&[
            "-nodes=8",
            "-kill=1",
            "-events=3",
            "-loss=0.1",
            seed,
            "-format=json",
        ]);
        assert!(output.status.success());
        output.stdout
    };
    assert_eq!(json("-seed=5"), json("-seed=5"));
    assert_ne!(json("-seed=5"), json("-seed=6"));
}

#[test]
fn a_profile_file_changes_the_result_and_a_bad_one_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("own.toml");
    let option = format!("-profile={}", path.display());
    // This measures the suspicion timeout, so nothing else may end a suspicion early.
    let report_with = |lines: &str| {
        let text = format!("base = \"lan\"\nevidence_pause = \"0s\"\n{lines}");
        std::fs::write(&path, text).expect("written");
        report(&["-nodes=10", "-kill=1", &option])
    };

    let quick = report_with("suspicion_mult = 1\nsuspicion_max_timeout_mult = 1\n");
    let usual = report_with("");
    let detected = |report: &Value| number(report, "/detection/everywhere_s/max");
    assert!(detected(&quick) + 2.0 < detected(&usual), "{quick} {usual}");
    assert_eq!(quick["profile"], path.display().to_string().as_str());

    std::fs::write(&path, "base = \"lan\"\nsuspicion_mult = 0\n").expect("written");
    let refused = simulate(&[&option]);
    assert_eq!(refused.status.code(), Some(1));
    let text = String::from_utf8_lossy(&refused.stdout).into_owned();
    assert!(
        text.contains("suspicion_mult = 0 must be from 1 to 1000"),
        "{text}"
    );
}

#[test]
fn the_text_output_has_all_headings() {
    let output = simulate(&["-nodes=6", "-profile=wan", "-kill=1", "-events=2"]);
    let text = String::from_utf8(output.stdout).expect("text");
    for part in [
        "6 nodes, profile wan, network wan, 0 % loss, seed 1;",
        "\nFormed: all member lists complete after ",
        "\nEvents: 2 sent, 0 did not reach every node\n  to each node ",
        "\nCrashes: 1 node, 0 not detected by every node in time\n  first detection ",
        "\nFalse positives: 0\n",
        "\nTraffic sent per node per second\n  idle ",
    ] {
        assert!(text.contains(part), "{part:?} in {text}");
    }
}

#[test]
fn churn_is_reported_only_when_it_is_asked_for() {
    assert_eq!(report(&["-nodes=10"]).get("churn"), None);

    let load = [
        "-nodes=10",
        "-churn=360",
        "-rolling-restart",
        "-restart-rate=0.5",
        "-duration=10s",
    ];
    let report = report(&load);
    for (path, expected) in [
        ("/churn/replaced", 1.0),
        ("/churn/restarts", 5.0),
        ("/churn/lost_at_running", 0.0),
        ("/false_positives/events", 0.0),
    ] {
        assert_eq!(number(&report, path), expected, "{path}");
    }
    assert!(number(&report, "/churn/churning/delay_s/p99") > 0.0);

    let text = String::from_utf8(simulate(&load).stdout).expect("text");
    assert!(
        text.contains("\nChurn: 1 member replaced and 5 restarts in 10 s"),
        "{text}"
    );
}
