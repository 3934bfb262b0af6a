//! Power, network and agent failures on real hosts. This is a short run of `benches/trouble`, whose full run compares
//! with Serf.

use std::path::Path;
use std::process::Command;

#[test]
#[ignore = "root"]
fn each_event_is_handled_once_despite_host_failures() {
    let results = tempfile::tempdir().expect("a directory");
    let run = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/trouble"))
        .args(["--programs=fyrd", "--hosts=4", "--seconds=20", "--seeds=64"])
        .arg(format!("--fyrd={}", env!("CARGO_BIN_EXE_fyrd")))
        .arg(format!("--results={}", results.path().display()))
        .output()
        .expect("python3 starts");
    let output = String::from_utf8_lossy(&run.stdout);
    let errors = String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success(), "{output}{errors}");
}
