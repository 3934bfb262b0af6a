//! A full disk does not keep a host from being drained.

use crate::support::disk::Disk;
use crate::support::{AgentBuilder, Kind};

#[test]
#[ignore = "namespaces"]
fn a_drain_that_cannot_be_saved_takes_effect_with_a_warning() {
    for setting in ["tags_file", "snapshot_path"] {
        let disk = Disk::new(4 << 20).expect("a small disk");
        let config = serde_json::json!({setting: disk.path().join("state")});
        std::fs::write(disk.external_path().join("a.json"), config.to_string()).expect("a file");
        let agent = AgentBuilder::new(Kind::Fyrd, "a")
            .launcher(&disk.launcher())
            .arg(format!("-config-file={}/a.json", disk.path().display()))
            .start();
        let is_drained = || agent.info()["tags"].contains_key("drain");
        let warns = |args: &[&str]| {
            let done = agent.cli(args);
            assert_eq!(done.code, Some(0), "{setting}: {done:?}");
            done.stderr.contains("will be lost when the agent restarts")
        };

        disk.shell("cat /dev/zero >full");
        assert!(warns(&["drain", "-wait=0s"]) && is_drained(), "{setting}");
        assert!(warns(&["tags", "-set", "drain=disk"]), "{setting}");
        assert!(!warns(&["drain", "-off"]) && !is_drained(), "{setting}");
        if setting == "tags_file" {
            assert_eq!(agent.cli(&["tags", "-set", "role=web"]).code, Some(1));
        }

        disk.shell("rm full");
        assert!(!warns(&["drain", "-wait=0s"]), "{setting}");

        disk.shell("cat /dev/zero >full");
        // The snapshot removes a file, which needs no space.
        assert_eq!(warns(&["drain", "-off"]), setting == "tags_file");
        assert!(!is_drained(), "{setting}");
    }
}
