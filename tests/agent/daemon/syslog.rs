//! Logging to syslog, and to a stdout that nobody reads.
//!
//! The test acts as the syslog daemon. The agent runs in a mount namespace whose `/dev` is the test's directory.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::support::port::Port;
use crate::support::process::KillOnDrop;
use crate::support::tier::unshare;
use crate::support::{self, Kind, TIMEOUT, eventually, until};

/// A command that runs an agent with `directory` mounted over `/dev`.
fn command(kind: Kind, directory: &Path, flags: &[&str]) -> Command {
    let script = "mount --bind \"$0\" /dev && exec \"$@\"";
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "--"])
        .args(unshare("--mount"))
        .args(["sh", "-c", script])
        .arg(directory)
        .args([
            kind.program(),
            "agent",
            "-node=n1",
            "-bind=127.0.0.1:0",
            "-syslog",
        ])
        .args(flags)
        .stdin(Stdio::null());
    command
}

fn start(kind: Kind, directory: &Path, rpc: &Port, flags: &[&str]) -> KillOnDrop {
    let rpc = format!("-rpc-addr=127.0.0.1:{}", rpc.number());
    let mut command = command(kind, directory, flags);
    let out = std::fs::File::create(directory.join("out")).unwrap();
    command.arg(rpc).stdout(out);
    KillOnDrop(command.spawn().unwrap())
}

/// Waits until the agent handles signals. Serf installs its handlers just after printing the banner, so they are in
/// place once it has answered a command. An earlier signal would kill it silently.
fn await_start(kind: Kind, directory: &Path, rpc: &Port) {
    until("the agent says that it runs", || {
        std::fs::read_to_string(directory.join("out"))
            .is_ok_and(|out| out.contains("Log data will now stream"))
    });
    let info = kind.run(&["info", &format!("-rpc-addr=127.0.0.1:{}", rpc.number())]);
    assert_eq!(info.code, Some(0), "{info:?}");
}

fn receive(daemon: &UnixDatagram, text: &str) -> String {
    daemon.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut buffer = [0; 4096];
    loop {
        let len = daemon
            .recv(&mut buffer)
            .unwrap_or_else(|error| panic!("no record with {text:?}: {error}"));
        let record = String::from_utf8(buffer[..len].to_vec()).unwrap();
        if record.contains(text) {
            return record;
        }
    }
}

#[test]
#[ignore = "namespaces"]
fn syslog_records_match_serf() {
    let (_keep, settings) = config(r#"{"syslog_facility":"daemon"}"#);
    for kind in [Kind::Serf, Kind::Fyrd] {
        let directory = tempfile::tempdir().unwrap();
        let daemon = UnixDatagram::bind(directory.path().join("log")).unwrap();
        let rpc = Port::reserve();
        let agent = start(kind, directory.path(), &rpc, &[&settings]);
        let pid = agent.id();

        let record = receive(&daemon, "EventMemberJoin");
        let pattern = format!(
            r"^<29>[A-Z][a-z][a-z] [ 123]\d \d\d:\d\d:\d\d serf\[{pid}\]: serf: EventMemberJoin: n1 127\.0\.0\.1\n$"
        );
        assert!(
            regex::Regex::new(&pattern).unwrap().is_match(&record),
            "{kind:?}: {record:?}"
        );

        await_start(kind, directory.path(), &rpc);
        support::signal(pid, "TERM");
        // Check the priority of a warning, and that the last lines before the exit arrive.
        let record = receive(&daemon, "Shutdown without a Leave");
        assert!(record.starts_with("<28>"), "{kind:?}: {record:?}");
        receive(&daemon, "shutdown complete");
    }
}

#[test]
#[ignore = "namespaces"]
fn the_log_level_filters_syslog_records() {
    let directory = tempfile::tempdir().unwrap();
    let daemon = UnixDatagram::bind(directory.path().join("log")).unwrap();
    let rpc = Port::reserve();
    let agent = start(
        Kind::Fyrd,
        directory.path(),
        &rpc,
        &[
            "-log-level=warn",
            "-snapshot=",
            "-encrypt=AAECAwQFBgcICQoLDA0ODw==",
        ],
    );
    await_start(Kind::Fyrd, directory.path(), &rpc);

    support::signal(agent.id(), "TERM");
    let mut buffer = [0; 4096];
    daemon.set_read_timeout(Some(TIMEOUT)).unwrap();
    let len = daemon.recv(&mut buffer).unwrap();
    let first = String::from_utf8_lossy(&buffer[..len]).into_owned();
    // LOCAL0 is the default.
    assert!(
        first.starts_with("<132>") && first.contains("Shutdown without a Leave"),
        "{first}"
    );
}

#[test]
#[ignore = "namespaces"]
fn syslog_supports_stream_sockets_and_reconnects() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let daemon = UnixListener::bind(&path).unwrap();
    let rpc = Port::reserve();
    let _agent = start(Kind::Fyrd, directory.path(), &rpc, &["-log-level=debug"]);

    let (stream, _) = daemon.accept().unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut lines = BufReader::new(stream).lines();
    let first = lines.next().unwrap().unwrap();
    assert!(first.contains(": agent: Serf agent starting"), "{first}");

    drop((lines, daemon));
    std::fs::remove_file(&path).unwrap();
    let daemon = UnixDatagram::bind(&path).unwrap();
    daemon.set_nonblocking(true).unwrap();

    // Each command logs a line, and one of these triggers the reconnect.
    let mut buffer = [0; 4096];
    eventually("a record comes to the new daemon", TIMEOUT, || {
        let info = Kind::Fyrd.run(&["info", &format!("-rpc-addr=127.0.0.1:{}", rpc.number())]);
        let len = daemon
            .recv(&mut buffer)
            .map_err(|error| format!("{error} {info:?}"))?;
        let record = String::from_utf8_lossy(&buffer[..len]).into_owned();
        assert!(
            record.contains(": agent.ipc: Accepted client:") || record.contains("serf["),
            "{record}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "namespaces"]
fn syslog_setup_errors_match_serf() {
    let directory = tempfile::tempdir().unwrap();
    let (_keep, bad) = config(r#"{"syslog_facility":"LOCAL8"}"#);
    let (_keep2, bad_level) = config(r#"{"syslog_facility":"LOCAL8","log_level":"foo"}"#);
    let run = |kind: Kind, flags: &[&str]| -> (Option<i32>, String) {
        let Output { status, stdout, .. } = command(kind, directory.path(), flags).output().unwrap();
        (status.code(), String::from_utf8(stdout).unwrap())
    };

    let table: [(&[&str], &str); 3] = [
        (&[], "==> Syslog setup failed: Unix syslog delivery error\n"),
        (
            &[&bad],
            "==> Syslog setup failed: invalid syslog facility: LOCAL8\n",
        ),
        (
            &[&bad_level],
            "==> Invalid log level: FOO. Valid log levels are: [TRACE DEBUG INFO WARN ERR]\n",
        ),
    ];
    for (flags, expected) in table {
        for kind in [Kind::Serf, Kind::Fyrd] {
            assert_eq!(
                run(kind, flags),
                (Some(1), expected.to_string()),
                "{kind:?} {flags:?}"
            );
        }
    }
}

/// The agent writes to a pipe that nobody reads. It keeps working, and exits on request.
#[test]
fn a_full_stdout_pipe_blocks_neither_rpc_nor_shutdown() {
    let rpc = Port::reserve();
    let addr = format!("-rpc-addr=127.0.0.1:{}", rpc.number());
    let mut child = Command::new(Kind::Fyrd.program())
        .args(["agent", "-node=n1", "-bind=127.0.0.1:0"])
        .args(["-log-level=debug", &addr])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut out = BufReader::new(child.stdout.take().unwrap());
    let mut agent = KillOnDrop(child);
    let mut line = String::new();
    while !line.contains("Log data will now stream in") {
        line.clear();
        assert!(out.read_line(&mut line).unwrap() > 0, "the agent ended");
    }

    // Each command makes a line of some 80 bytes, and a pipe holds 64 KiB.
    let deadline = Instant::now() + TIMEOUT;
    for number in 0..1500 {
        let stream = std::net::TcpStream::connect(("127.0.0.1", rpc.number())).unwrap();
        drop(stream);
        assert!(Instant::now() < deadline, "only {number} connections were taken");
    }
    // On a busy machine, the agent may need long for the connections before this one.
    let info = Kind::Fyrd.run(&["info", &addr, "-rpc-timeout=0"]);
    assert_eq!(info.code, Some(0), "{info:?}");

    support::signal(agent.id(), "TERM");
    // The agent exits even though its output is blocked.
    let code = eventually("the agent ends", Duration::from_secs(20), || {
        agent.try_wait().unwrap().ok_or_else(|| "it runs".to_string())
    });
    assert_eq!(code.code(), Some(1));

    let mut rest = String::new();
    out.read_to_string(&mut rest).unwrap();
    // Some lines must be missing, or the pipe never filled up and the test proves nothing.
    let shown = rest.matches("Accepted client").count();
    assert!((100..1500).contains(&shown), "{shown}");
}

fn config(json: &str) -> (tempfile::TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("c.json");
    std::fs::write(&path, json).unwrap();
    let flag = format!("-config-file={}", path.display());
    (directory, flag)
}
