//! Devices as output files. The tests create their own, so that a fault cannot damage `/dev/null`.

use std::path::Path;
use std::process::Command;

use crate::support::tier::Tier;
use crate::support::tree::Tree;
use crate::support::{AgentBuilder, Kind, until};

const NULL: &[&str] = &["c", "1", "3"];
const FULL: &[&str] = &["c", "1", "7"];
/// No driver has this number.
const DISK: &[&str] = &["b", "0", "0"];
const PIPE: &[&str] = &["p"];

/// Creates a device, and returns its path.
fn create_device(directory: &Path, name: &str, kind: &[&str]) -> String {
    Tier::Root.require();
    let path = directory.join(name);
    let created = Command::new("mknod")
        .args(["-m", "666"])
        .arg(&path)
        .args(kind)
        .status();
    assert!(created.unwrap().success());
    path.display().to_string()
}

/// `/tmp` may be mounted with `nodev`.
fn device_directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

#[test]
#[ignore = "root"]
fn a_device_as_a_templates_output_stays_a_device_and_the_command_runs() {
    for text in ["", "{{ alive | length }}"] {
        let directory = device_directory();
        let device = create_device(directory.path(), "null", NULL);
        let before = Tree::read(directory.path());

        let config = serde_json::json!({"templates": [
            {"src": "list.j2", "dst": device, "min": 0, "mode": "0600", "command": "echo done >ran"},
        ]});
        let agent = AgentBuilder::new(Kind::Fyrd, "a")
            .with_file("list.j2", text)
            .with_file("config.json", &config.to_string())
            .arg("-config-file=config.json")
            .start();

        until("the command runs", || agent.read("ran") == "done\n");
        before.assert_unchanged();
    }
}

/// The second template is a file, and shows that the agent has rendered the change.
#[test]
#[ignore = "root"]
fn a_device_gets_the_output_again_only_if_that_has_changed() {
    let directory = device_directory();
    let device = create_device(directory.path(), "null", NULL);
    let config = serde_json::json!({"templates": [
        {"src": "role.j2", "dst": device, "min": 0, "wait": "10ms", "check": "cat {} >>written"},
        {"src": "rack.j2", "dst": "rack", "min": 0},
    ]});
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("role.j2", "{{ alive[0].tags.role }}")
        .with_file("rack.j2", "{{ alive[0].tags.rack }}")
        .with_file("config.json", &config.to_string())
        .args(["-config-file=config.json", "-tag=role=web", "-tag=rack=1"])
        .start();
    until("the first output is written", || agent.read("written") == "web");

    agent.cli(&["tags", "-set", "rack=2"]).success();
    until("the change is rendered", || agent.read("rack") == "2");
    agent.cli(&["tags", "-set", "role=db"]).success();

    until("the new output is written", || {
        agent.read("written").ends_with("db")
    });
    assert_eq!(agent.read("written"), "webdb");
}

#[test]
#[ignore = "root"]
fn an_export_is_written_into_a_character_device_and_refused_for_a_disk_or_pipe() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a")
        .arg("-snapshot=snapshot")
        .start();
    agent.cli(&["leave"]).success();
    agent.wait_for_exit();
    let snapshot = agent.file("snapshot").display().to_string();

    for (kind, code, message) in [
        (NULL, 0, "Snapshot written to"),
        (FULL, 1, "no space left on device"),
        (DISK, 1, "it is a device; use a regular file"),
        (PIPE, 1, "it is a pipe or socket"),
    ] {
        let directory = device_directory();
        let output = format!("-output={}", create_device(directory.path(), "device", kind));
        let before = Tree::read(directory.path());

        let exported = Kind::Fyrd.run(&["snapshot", "export", "-force", &output, &snapshot]);

        assert_eq!(exported.code, Some(code), "{exported:?}");
        assert!(format!("{exported:?}").contains(message), "{exported:?}");
        before.assert_unchanged();
    }
}
