//! What rendering leaves intact: the readers of an output file, and the daemons that its command starts.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

use crate::support::tier::Tier;
use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until};

fn renderer(command: &str) -> AgentBuilder {
    let template = serde_json::json!({"src": "in.j2", "dst": "out", "min": 0, "command": command});
    AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("in.j2", "the first text\n")
        .with_file(
            "config.json",
            &serde_json::json!({"templates": [template]}).to_string(),
        )
        .arg("-config-file=config.json")
}

fn wait_for_command(agent: &Agent) {
    until("the command has ended", || {
        agent.file("out").exists() && !agent.file(".out.fyrd-due").exists()
    });
}

#[test]
fn a_daemon_that_the_command_starts_can_still_print_after_the_agent_has_stopped() {
    const DAEMON: &str = "#!/bin/sh -e
while [ -e out ] && [ ! -e go ]; do sleep 0.05; done
trap 'echo $? >status' EXIT
head -c 1000000 /dev/zero
";
    run_in_parallel(&["INT", "TERM", "KILL"], |signal| {
        let mut agent = renderer("./daemon &").with_file("daemon", DAEMON).start();
        wait_for_command(&agent);
        agent.signal(signal);
        agent.wait_for_exit();

        agent.write("go", "");
        until("the daemon has printed", || agent.read("status").ends_with('\n'));
        assert_eq!(agent.read("status"), "0\n");
    });
}

#[test]
#[ignore = "root"]
fn a_file_is_written_in_place_only_if_its_group_would_lose_access() {
    Tier::Root.require();
    const GROUP: u32 = 54321;
    // The mode, the capabilities that the agent lacks, and whether the file must be written in place.
    let cases = [
        (0o640, "-chown,-dac_override", true),
        (0o440, "-chown,-dac_override", true),
        (0o644, "-chown,-dac_override", false),
        (0o640, "-dac_override", false),
    ];
    run_in_parallel(&cases, |&(mode, lacks, is_in_place)| {
        let launcher = ["setpriv".to_owned(), format!("--bounding-set={lacks}")];
        let agent = renderer("true").launcher(&launcher).start();
        wait_for_command(&agent);
        let out = agent.file("out");
        chown(&out, None, Some(GROUP)).expect("root");
        fs::set_permissions(&out, fs::Permissions::from_mode(mode)).expect("an own file");
        let old = fs::metadata(&out).expect("the output");

        agent.write("in.j2", "short\n");
        agent.signal("HUP");
        agent.wait_for_log_count("Template out: written", 2);

        let new = fs::metadata(&out).expect("the output");
        assert_eq!(agent.read("out"), "short\n");
        assert_eq!((new.ino() == old.ino(), new.mode()), (is_in_place, old.mode()));
        assert!(new.gid() == GROUP || mode == 0o644);
        assert_eq!(agent.log_count("no longer belongs"), 0);
    });
}
