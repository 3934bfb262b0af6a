//! `keys` does only what its command line says, and names the next step when it refuses.

use crate::support::{KEY_16, KEY_32, Kind, Plan};

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .arg("-profile=local")
}

#[test]
fn a_contradictory_command_line_changes_no_key() {
    let agent = plan("a").start();
    let has_key = || agent.cli(&["keys", "-list"]).success().contains(KEY_16);
    let refused = agent.cli(&["keys", "-without=b", &format!("-install={KEY_16}")]);
    assert!(refused.code == Some(1) && !has_key(), "{refused:?}");
    let installed = agent.cli(&["keys", "install", "-print", KEY_16]);
    assert!(installed.stderr.contains("-print has no effect"), "{installed:?}");
    let refused = agent.cli(&["keys", "list", &format!("-remove={KEY_16}")]);
    assert!(refused.code == Some(1) && has_key(), "{refused:?}");
}
