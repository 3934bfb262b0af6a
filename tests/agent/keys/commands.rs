//! `keys` does only what its command line says, and names the next step when it refuses.

use crate::support::{KEY_16, KEY_32, Kind, Plan, all_alive};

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

#[test]
fn the_advice_for_a_host_that_joined_after_the_install_works() {
    let mut a = plan("a").arg("-snapshot=snapshot").start();
    a.cli(&["keys", "install", KEY_16]).success();
    // A restart drops the broadcast, which would bring the key to the new host.
    a.kill();
    a.restart();
    let b = plan("b").join(&a).start();
    all_alive(&[&a, &b]);
    let refused = a.cli(&["keys", "use", KEY_16]);
    assert!(refused.stderr.contains("repeat 'keys install'"), "{refused:?}");
    a.cli(&["keys", "install", KEY_16]).success();
    a.cli(&["keys", "use", KEY_16]).success();
}
