//! A Windows agent that has missed a key rotation.

use crate::support::lockout::{NEW, OLD, assert_no_event_is_lost, builder, change_key, wait_for_status};
use crate::support::wine::Wine;
use crate::support::{Kind, wait_all_alive};

#[test]
#[ignore = "wine"]
fn keys_recover_brings_a_windows_agent_back_and_saves_the_key() {
    let mut wine = Wine::boot();
    let linux = builder("linux").start();
    let mut windows = wine
        .agent("windows")
        .key(Some(OLD))
        .args([
            "-snapshot=state".to_owned(),
            format!("-retry-join={}", linux.address()),
        ])
        .start();
    wait_all_alive(&[&linux, &windows]);
    // An event makes the agent write its snapshot.
    windows.cli(&["event", "stored"]).success();
    linux.wait_for_log("user-event: stored");

    wine.crash(&mut windows);
    wait_for_status(&linux, &windows, "failed");
    change_key(&linux);
    windows.restart();

    assert_no_event_is_lost(&[&linux, &windows], || {
        let shell = ["sh", "-c", r#"printf '%s\r\n' "$0" | "$@""#, NEW].map(str::to_owned);
        let launcher = [&shell[..], &wine.launcher()].concat();
        let address = format!("-rpc-addr=127.0.0.1:{}", windows.rpc_port());
        Kind::Windows
            .run_with(&["keys", "recover", &address], &launcher, &[])
            .success();
    });

    wine.crash(&mut windows);
    windows.restart();
    wait_all_alive(&[&linux, &windows]);
}
