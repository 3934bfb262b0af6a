//! Bad input gives the same message and exit code as `serf agent`, except where the tables say otherwise. These tests
//! fail if Serf is not installed.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::support::Kind;

/// The expected output, compared with Serf's.
enum Expected {
    /// Identical to Serf's.
    Same,
    /// Serf's output, with more detail appended to the last line.
    SamePrefix,
    /// Serf's exit code, and its words up to the reason why a file cannot be decoded.
    Undecodable,
    /// Fyrd's own output, and the reason why it differs.
    Different(
        &'static str,
        #[allow(dead_code, reason = "for the reader")] &'static str,
    ),
}

use Expected::{Different, Same, SamePrefix, Undecodable};

/// Invalid config files, with the expected output.
#[rustfmt::skip]
const BAD_FILES: &[(&str, Expected)] = &[
    ("", Undecodable), ("{", Undecodable), ("{\"a\":1", Undecodable), ("{/", Undecodable), ("{a", Undecodable), ("[1,]", Undecodable), ("{\"a\":1,}", Undecodable),
    ("{\"a\" 1}", Undecodable), ("{\"a\":1 \"b\"}", Undecodable), ("[1 2]", Undecodable), ("[]", Undecodable), ("\"x\"", Undecodable), ("5", Undecodable),
    ("true", Undecodable), ("nul", Undecodable), ("nulx", Undecodable), ("{\"a\":-}", Undecodable), ("{\"a\":1.}", Undecodable),
    ("{\"a\":01}", Undecodable),
    ("{\"a\":1ex}", Undecodable), ("{\"a\":\"\\q\"}", Undecodable), ("{\"a\":\"\\u12x4\"}", Undecodable), ("{\"a\":\"\u{1}\"}", Undecodable),
    ("{\"a\":\"x\ny\"}", Undecodable), ("{\"a\":\u{fc}}", Undecodable), ("{\"a\":'x'}", Undecodable),
    (r#"{"foo":1,"Bar":2,"bind":true,"node_name":5}"#, Undecodable),
    (r#"{"bind":[1,"a"]}"#, Undecodable), (r#"{"bind":{"a":1}}"#, Undecodable), (r#"{"bind":1e21}"#, Undecodable),
    (r#"{"bind":1.5}"#, Undecodable), (r#"{"bind":1234567890123}"#, Undecodable), (r#"{"bind":0.00001}"#, Undecodable),
    (r#"{"enable_syslog":"yes"}"#, Undecodable), (r#"{"enable_syslog":1}"#, Undecodable), (r#"{"enable_compression":0}"#, Undecodable),
    (r#"{"protocol":"5"}"#, Undecodable), (r#"{"protocol":true}"#, Undecodable), (r#"{"protocol":[]}"#, Undecodable),
    (r#"{"protocol":6}"#, Same), (r#"{"protocol":1}"#, Same),
    (r#"{"start_join":"a"}"#, Undecodable), (r#"{"start_join":{}}"#, Undecodable), (r#"{"start_join":5}"#, Undecodable),
    (r#"{"start_join":[1]}"#, Undecodable), (r#"{"start_join":[null],"retry_join":[[]]}"#, Undecodable),
    (r#"{"event_handlers":[true]}"#, Undecodable), (r#"{"event_handlers":["foo=bar"]}"#, Same),
    (r#"{"tags":[]}"#, Undecodable), (r#"{"tags":5}"#, Undecodable), (r#"{"tags":"x"}"#, Undecodable), (r#"{"tags":{"a":1}}"#, Undecodable),
    (r#"{"tags":{"a":true,"b":[]}}"#, Undecodable),
    (r#"{"retry_interval":"5","reconnect_interval":"x","reconnect_timeout":"1d"}"#, Undecodable),
    (r#"{"reconnect_timeout":"1d","tombstone_timeout":"z"}"#, Undecodable),
    (r#"{"tombstone_timeout":"99999999999h","retry_interval":"y"}"#, Undecodable),
    (r#"{"broadcast_timeout":".","retry_interval":"y"}"#, Undecodable), (r#"{"broadcast_timeout":"."}"#, Undecodable),
    (r#"{"retry_interval":5}"#, Undecodable), (r#"{"leave_on_interrupt":true}"#, Undecodable), (r#"{"nodename":"x"}"#, Undecodable),
    (r#"{"bind":"127.0.0.9","BIND":"127.0.0.8"}"#, Undecodable), (r#"{"log_level":"FOO"}"#, Same),
    (r#"{"profile":"LAN"}"#, SamePrefix), (r#"{"profile":"foo"}"#, SamePrefix), (r#"{"user_event_size_limit":10000}"#, Same),
    (r#"{"encrypt_key":"abc"}"#, Same), (r#"{"encrypt_key":"YWJj"}"#, Same),
    (r#"{"encrypt_key":["YWJj"]}"#, Undecodable),
    (r#"{"rpc_auth":5}"#, Undecodable),
    (r#"{"retry_interval":"-5s"}"#, Different(
        "==> Error decoding 'c.json': line 1: \"-5s\" must not be negative; retry_interval takes a duration such as \"500ms\", \"30s\" or \"1h30m\"\n",
        "Serf starts with 1s")),
    (r#"{"query_size_limit":-1}"#, Different(
        "==> Starting Serf agent...\n==> Failed to start the Serf agent: Error creating Serf: query_size_limit is -1, must be a number of bytes, or 0 for the default\n",
        "Serf starts, and then refuses every query")),
    (r#"{"mdns":{"interface":"lo"}}"#, Different(
        "==> mDNS interface specified without enabling mDNS discovery\n", "the key is newer than Serf 0.9.4")),
    (r#"{"snapshot_path":"/nonexistent/x"}"#, Same),
];

/// Invalid flags, with the expected output. A value `@NAME=CONTENT` creates the file `NAME`.
#[rustfmt::skip]
const BAD_FLAGS: &[(&[&str], Expected)] = &[
    (&["-bind=foo.invalid"], Same), (&["-bind=127.0.0.1:bar"], Same), (&["-bind=127.0.0.1:99999"], Same),
    (&["-bind=127.0.0.1:-1"], Same), (&["-bind=[::1"], Same), (&["-bind=1.2.3.4:5:6"], Same),
    (&["-bind=10.99.99.99:18950"], Same),
    (&["-bind=[::1]x"], Different(
        "==> Invalid bind address: address [::1]x: after ']' only a port may follow, as in [::1]:7946\n",
        "Serf tries again for ever")),
    (&["-advertise=foo.invalid"], Same), (&["-advertise=1.2.3.4:x"], Same), (&["-advertise=1.2.3.4:1:2"], Same),
    (&["-advertise=:99"], Different(
        "==> Invalid advertise address: address :99: peers need a specific host address, such as 10.1.2.3\n",
        "Serf fails later, without saying why")),
    (&["-iface=nosuch"], Same), (&["-bind=127.0.0.2:18950", "-iface=lo"], Same),
    (&["-tag=foo"], Same), (&["-tag==x"], Same), (&["-tag=a=b", "-tag", "x"], Same),
    (&["-retry-interval=5"], Same), (&["-broadcast-timeout=x"], Same),
    (&["-tag=foo", "-retry-interval=5"], Same),
    (&["-retry-interval=5", "-config-file=/nonexistent.json"], Same), (&["-tag=foo", "-config-file=/nonexistent.json"], Same),
    (&["-event-handler=foo=bar"], Same), (&["-event-handler=member-join,user:x,foo:y=bar"], Same),
    (&["-encrypt=abc"], Same), (&["-encrypt=YWJj"], Same), (&["-profile=foo"], SamePrefix),
    (&["-profile=/nonexistent.toml"], Different(
        "==> profile '/nonexistent.toml' could not be read: no such file or directory\n", "Serf has no such files")),
    (&["-log-level=foo"], Same), (&["-protocol=6"], Same), (&["-protocol=1"], Same),
    (&["-log-level=foo", "-bind=127.0.0.1:bar"], Same), (&["-bind=127.0.0.1:bar", "-encrypt=abc"], Same),
    (&["-encrypt=abc", "-profile=foo"], Same), (&["-iface=nosuch", "-log-level=foo"], Same),
    (&["-event-handler=foo=bar", "-iface=nosuch"], Same), (&["-profile=foo", "-tags-file=/"], SamePrefix),
    (&["-advertise=1.2.3.4:x", "-encrypt=abc"], Same), (&["-profile=foo", "-bind=127.0.0.2:1", "-iface=lo"], SamePrefix),
    (&["-role=x", "-log-level=foo"], Same), (&["-role=x", "-profile=foo"], SamePrefix),
    (&["-retry-interval=1ms", "-profile=foo"], SamePrefix), (&["-retry-interval=1ms", "-log-level=foo"], Same),
    (&["-role=x", "-rejoin", "-broadcast-timeout=1ms", "-iface=nosuch"], Same),
    (&["-retry-interval=1ms", "-broadcast-timeout=1ms", "-rejoin", "-protocol=6"], Same),
    (&["-config-file=/nonexistent.json"], Same), (&["-config-dir=/nonexistent"], Same),
    (&["-config-file=@.x.json={\"foo\":1}"], Undecodable),
    (&["-config-file=@a.json={}", "-config-dir=@b.json={", "-config-file=@d.json=["], Undecodable),
    (&["-keyring-file=nofile"], Same),
    (&["-keyring-file=@k=[]"], SamePrefix), (&["-keyring-file=@k=null"], SamePrefix), (&["-keyring-file=@k=[\"abc\"]"], SamePrefix),
    (&["-keyring-file=@k=[\"YWJj\"]"], SamePrefix),
    (&["-keyring-file=@k=x"], Different(
        "==> Starting Serf agent...\n==> Failed to setup the Serf agent: Failed to decode keyring file: invalid JSON at line 1 column 1 of k\n",
        "what stands in a keyring file is never shown")),
    (&["-keyring-file=@k=[]", "-encrypt=YWJj"], Same),
    (&["-tags-file=@t=[]"], Undecodable), (&["-tags-file=@t={\"a\":1}"], Undecodable), (&["-tags-file=@t=x"], Undecodable),
    (&["-tags-file=@t="], Undecodable), (&["-tags-file=@t={\"a\":\"b\"}x"], Undecodable), (&["-tags-file=/"], Same),
    (&["-tags-file=@t=x", "-keyring-file=nofile"], Undecodable), (&["-keyring-file=nofile", "-protocol=6"], Same),
    (&["-rpc-addr=foo"], Same), (&["-rpc-addr=127.0.0.1:99999"], Same), (&["-rpc-addr=10.9.9.9:1"], Same),
    (&["-rpc-addr=foo.invalid:1"], Same), (&["-rpc-addr=127.0.0.1:foo"], Same), (&["-rpc-addr=::1"], Same),
    (&["-join=127.0.0.1:1"], Same), (&["-join=127.0.0.1:1", "-join=nosuch.invalid", "-replay"], Same),
    (&["-join=/127.0.0.1:1"], Same), (&["-join=n1/127.0.0.1:1"], Same), (&["-join=[::1]:1"], Same),
];

#[test]
#[ignore = "tools"]
fn config_file_errors_match_serf() {
    compare_all(
        BAD_FILES
            .iter()
            .map(|(content, ours)| (vec![format!("-config-file=@c.json={content}")], ours)),
    );
}

#[test]
#[ignore = "tools"]
fn flag_errors_match_serf() {
    compare_all(
        BAD_FLAGS
            .iter()
            .map(|(flags, ours)| (flags.iter().map(|flag| flag.to_string()).collect(), ours)),
    );
}

#[test]
#[ignore = "tools"]
fn the_oversized_tags_error_matches_serf() {
    compare_all([(vec![format!("-tag=a={}", "x".repeat(600))], &Same)].into_iter());
}

#[test]
#[ignore = "tools"]
fn the_port_in_use_error_matches_serf() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let bind = format!("-bind={}", taken.local_addr().unwrap());
    let rpc = format!("-rpc-addr={}", taken.local_addr().unwrap());
    compare_all([(vec![bind], &Same), (vec![rpc], &Same)].into_iter());
}

#[test]
#[ignore = "tools"]
fn flag_parse_errors_go_to_stderr() {
    for flag in ["-nosuch", "-protocol=x", "-retry-max=x", "-syslog=maybe", "-node"] {
        let directory = tempfile::tempdir().unwrap();
        let theirs = run(Kind::Serf.program(), &[flag.to_string()], directory.path());
        let ours = run(env!("CARGO_BIN_EXE_fyrd"), &[flag.to_string()], directory.path());
        assert_eq!(text(&ours.stderr), text(&theirs.stderr), "{flag}");
        assert_eq!(ours.status.code(), theirs.status.code(), "{flag}");
        assert!(
            text(&ours.stdout).starts_with("==> Usage: fyrd agent [options]\n"),
            "{}",
            text(&ours.stdout)
        );
    }
}

/// Runs Fyrd and Serf on each input, and prints all differences before failing.
fn compare_all<'a>(cases: impl Iterator<Item = (Vec<String>, &'a Expected)>) {
    let prefix = regex::Regex::new("(?s)^.*?(Error decoding '.*?'|decode tags file): ").unwrap();
    let mut differences = 0;
    for (flags, expected) in cases {
        let directory = tempfile::tempdir().unwrap();
        let flags: Vec<String> = flags
            .iter()
            .map(|flag| make_file(flag, directory.path()))
            .collect();

        let ours = normalise(&run(
            env!("CARGO_BIN_EXE_fyrd"),
            &with_free_ports(&flags),
            directory.path(),
        ));
        let is_expected = match expected {
            Different(message, _) => ours == (message.to_string(), Some(1)),
            Same => {
                ours == normalise(&run(
                    Kind::Serf.program(),
                    &with_free_ports(&flags),
                    directory.path(),
                ))
            }
            Undecodable => {
                let theirs = normalise(&run(
                    Kind::Serf.program(),
                    &with_free_ports(&flags),
                    directory.path(),
                ));
                let start = prefix.find(&theirs.0);
                start.is_some_and(|start| ours.0.starts_with(start.as_str())) && ours.1 == theirs.1
            }
            SamePrefix => {
                let theirs = normalise(&run(
                    Kind::Serf.program(),
                    &with_free_ports(&flags),
                    directory.path(),
                ));
                ours.0.starts_with(theirs.0.trim_end()) && ours.1 == theirs.1
            }
        };

        if !is_expected {
            differences += 1;
            let theirs = normalise(&run(
                Kind::Serf.program(),
                &with_free_ports(&flags),
                directory.path(),
            ));
            println!(
                "--- {flags:?}\nours   {:?}: {}\ntheirs {:?}: {}",
                ours.1, ours.0, theirs.1, theirs.0
            );
        }
    }

    assert_eq!(differences, 0, "inputs with differences");
}

/// Creates the file of a `-flag=@NAME=CONTENT`, and returns `-flag=NAME`.
fn make_file(flag: &str, directory: &Path) -> String {
    let Some((name, file)) = flag.split_once("=@") else {
        return flag.to_string();
    };
    let (path, content) = file.split_once('=').unwrap();
    fs::write(directory.join(path), content).unwrap();
    if name == "-config-dir" {
        format!("{name}=.")
    } else {
        format!("{name}={path}")
    }
}

/// Adds free ports unless the flags name some.
fn with_free_ports(flags: &[String]) -> Vec<String> {
    let mut all = vec![
        format!(
            "-bind=127.0.0.1:{}",
            crate::support::port::Port::reserve_until_exit()
        ),
        format!(
            "-rpc-addr=127.0.0.1:{}",
            crate::support::port::Port::reserve_until_exit()
        ),
    ];
    all.push("-node=n".to_string());
    all.extend_from_slice(flags);
    all
}

fn run(program: &str, flags: &[String], directory: &Path) -> Output {
    let mut child = Command::new(program)
        .arg("agent")
        .args(flags)
        .current_dir(directory)
        .env("STATE_DIRECTORY", directory)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let deadline = Instant::now() + Duration::from_secs(10);
    while child.try_wait().unwrap().is_none() {
        if Instant::now() > deadline {
            child.kill().unwrap();
            break;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    child.wait_with_output().unwrap()
}

/// The output without the parts that depend on ports and on the host's name server, and the exit code.
fn normalise(output: &Output) -> (String, Option<i32>) {
    let address = regex::Regex::new(r"(Bind|RPC) addr: '[^']*'").unwrap();
    let server = regex::Regex::new(r" on [^ ]+:53: ").unwrap();
    let printed = text(&output.stdout);
    let printed = address.replace_all(&printed, "$1 addr");
    (
        server.replace_all(&printed, ": ").into_owned(),
        output.status.code(),
    )
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
