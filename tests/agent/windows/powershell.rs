//! The quick start, with the arguments that the Windows binary gets from PowerShell if nothing is quoted.

use crate::support::wine::Wine;
use crate::support::{AgentBuilder, KEY_16, KEY_32, Kind, until, wait_all_alive};

#[test]
#[ignore = "wine"]
fn unquoted_flags_form_an_encrypted_cluster_that_survives_a_rotation_and_a_power_cut() {
    let mut wine = Wine::boot();
    let linux = |name| {
        let builder = AgentBuilder::new(Kind::Fyrd, name).with_file("fyrd.key", KEY_32);
        builder.args([
            "-profile=wan",
            "-encrypt-file=fyrd.key",
            "-snapshot=a.snapshot",
            "-rejoin",
        ])
    };
    let mut seed = linux("seed").start();
    let retry_join = format!("-retry-join={}", seed.address());
    let mut l2 = linux("l2").arg(&retry_join).start();

    let typed = format!(
        "-profile=wan -event-handler=user=h.cmd -bind=127.0.0.1:{{port}} -rpc-addr=127.0.0.1:{{rpc}} \
         -encrypt-file=fyrd.key -snapshot=.\\a.snapshot -rejoin {retry_join}"
    );
    let mut w1 = wine
        .agent("w1")
        .with_file("fyrd.key", KEY_32)
        .with_file("h.cmd", "@echo %SERF_USER_EVENT%>>events\r\n")
        .args(split(&typed))
        .start();
    assert!(w1.log().contains("Encrypted: true"));
    wait_all_alive(&[&seed, &l2, &w1]);

    let rpc = format!("-rpc-addr=127.0.0.1:{}", w1.rpc_port());
    for (step, key) in [("install", KEY_16), ("use", KEY_16), ("remove", KEY_32)] {
        wine.run(&split(&format!("keys {step} {rpc} {key}"))).success();
    }
    l2.flush_snapshot();
    w1.flush_snapshot();
    seed.kill();
    l2.kill();
    wine.crash(&mut w1);

    l2.restart();
    w1.restart();
    // On a busy machine, wine sometimes fails to start a handler, so one event is not enough.
    until("an event from Linux runs the handler on Windows", || {
        l2.cli(&["event", "-coalesce=false", "deploy"]).success();
        w1.read("events").contains("deploy")
    });

    // A new host proves which key is in use, without a query that waits for the seed.
    for (name, member) in [("new-1", &l2), ("new-2", &w1)] {
        let joiner = |key| {
            AgentBuilder::new(Kind::Fyrd, name)
                .key(Some(key))
                .join(member)
                .try_start()
        };
        assert!(joiner(KEY_32).is_err() && joiner(KEY_16).is_ok());
    }
}

#[test]
#[ignore = "wine"]
fn key_files_that_are_written_on_windows_work_on_both_systems() {
    let wine = Wine::boot();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("fyrd.key");
    let on_windows = format!("Z:{}", path.display()).replace('/', "\\");
    let read = || std::fs::read_to_string(&path).unwrap();

    let keygen = format!("keygen -out={on_windows} -cipher=chacha20poly1305");
    wine.run(&split(&keygen)).success();
    let first = read();
    assert!(first.starts_with("chacha20poly1305:"));
    assert!(wine.run(&split(&keygen)).success().contains("is kept"));
    assert_eq!(read(), first);

    let windows = wine
        .agent("w1")
        .arg(format!("-encrypt-file={on_windows}"))
        .start();
    let rpc = format!("-rpc-addr=127.0.0.1:{}", windows.rpc_port());
    wine.run(&split(&format!("keys rotate {rpc}"))).success();
    wine.run(&split(&format!("keys export -out={on_windows} {rpc}")))
        .success();
    assert_ne!(read(), first);

    let linux = AgentBuilder::new(Kind::Fyrd, "l1").arg(format!("-keyring-file={}", path.display()));
    wait_all_alive(&[&windows, &linux.join(&windows).start()]);
}

/// Splits a command line at spaces, and each flag before its first dot.
fn split(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for word in line.split(' ') {
        let dot = if word.starts_with('-') {
            word.find('.')
        } else {
            None
        };
        match dot {
            Some(dot) => words.extend([&word[..dot], &word[dot..]]),
            None => words.push(word),
        }
    }
    words
}
