//! The web UI, which `web_ui/page_test.py` tests in Chromium.

use std::path::Path;
use std::process::Command;

use crate::support::port::Port;
use crate::support::tier::Tier;
use crate::support::{AgentBuilder, Kind, http};

/// Three for each agent that the script starts, and one for a proxy.
const PORTS: usize = 55;

#[test]
#[ignore = "tools"]
fn the_web_ui_shows_the_cluster_in_real_browsers() {
    let directory = tempfile::tempdir().expect("a directory");
    let ports: Vec<String> = (0..PORTS)
        .map(|_| Port::reserve_until_exit().to_string())
        .collect();
    // Another Python may come first in the path, and Debian's has selenium.
    Tier::Tools.require();
    let output = Command::new("timeout")
        .args(["900", "/usr/bin/python3", "-B"])
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/agent/interfaces/web_ui/page_test.py"))
        .arg(env!("CARGO_BIN_EXE_fyrd"))
        .arg(directory.path())
        .arg(ports.join(","))
        .output()
        .expect("Python starts");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}");
    assert!(printed.contains("... ok\n"), "{printed}");
    println!("{printed}");
}

#[test]
fn the_root_path_serves_the_ui_to_browsers_and_an_index_to_others() {
    let agent = AgentBuilder::new(Kind::Fyrd, "served")
        .with_file("token", "s3cret\n")
        .args([http::FLAG, "-http-token-file=token"])
        .start();
    let request = |accept: &str| http::request(&agent, "GET", "/", &["Host: a.example.com", accept]);

    let page = request("Accept: text/html,application/xhtml+xml,*/*;q=0.8");
    assert_eq!(page.status, 200);
    assert!(page.head.contains("content-type: text/html"), "{}", page.head);
    for policy in [
        "default-src 'none'",
        "script-src 'sha256-",
        "require-trusted-types-for 'script'",
    ] {
        assert!(page.head.contains(policy), "{}", page.head);
    }
    assert!(page.body.starts_with("<!doctype html>") && !page.body.contains("served"));

    let paths = request("Accept: */*");
    assert!(paths.head.contains("content-type: text/plain"), "{paths:?}");
    assert!(
        paths
            .head
            .contains("content-security-policy: default-src 'none'\r\n"),
        "{paths:?}"
    );
    assert!(paths.body.starts_with("/metrics "), "{paths:?}");
}
