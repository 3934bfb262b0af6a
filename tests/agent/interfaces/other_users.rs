//! Other users of a host get neither the key nor control of an encrypted agent.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

use super::raw_client::{HANDSHAKE, request};
use crate::support::hosts::Hosts;
use crate::support::network::{Network, RoutedNetwork};
use crate::support::process::KillOnDrop;
use crate::support::tier::{tool, unshare};
use crate::support::users::{AGENT_USER, OTHER_USER, ROOT, as_user, assert_denied, encrypted, run, run_as};
use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, TIMEOUT, http, until};

#[test]
#[ignore = "root"]
fn only_root_and_the_agents_user_have_full_access_over_ipv4_and_ipv6() {
    let network = Network::new().expect("a network namespace");
    let launcher = |user| [network.launcher(), as_user(user)].concat();
    let builder = encrypted().launcher(&launcher(AGENT_USER));
    let agent = builder.arg("-rpc-addr=[::]:{rpc}").start();

    for kind in [Kind::Fyrd, Kind::Serf] {
        for host in ["127.0.0.1", "[::1]"] {
            let run = |user, args: &[&str]| run(kind, &launcher(user), &agent, host, args);
            for user in [ROOT, AGENT_USER] {
                assert!(run(user, &["keys", "-list"]).success().contains(KEY_32));
            }
            assert!(run(OTHER_USER, &["members"]).success().contains("n1"));
            for args in [
                &["keys", "-list"][..],
                &["keys", "-install", KEY_16],
                &["event", "x"],
            ] {
                assert_denied(&run(OTHER_USER, args));
            }
        }
    }

    let refused = run(
        Kind::Fyrd,
        &launcher(OTHER_USER),
        &agent,
        "[::1]",
        &["keys", "export"],
    );
    assert_denied(&refused);
    assert!(
        refused
            .stderr
            .contains("set rpc_socket and add them to the agent's group")
    );
    agent.wait_for_log("[WARN] agent.ipc: Refused 'list-keys' from read-only client [::1]:");
    agent.wait_for_log(&format!("(user {OTHER_USER})"));
    assert_eq!(agent.log_count("Cannot look up"), 0);
}

#[test]
#[ignore = "root"]
fn other_users_control_an_agent_without_a_key_or_with_its_token() {
    let open = AgentBuilder::new(Kind::Fyrd, "n1").start();
    run_as(OTHER_USER, &open, &["event", "x"]).success();

    let config = r#"{"rpc_auth": "t", "rpc_socket": "rpc.sock"}"#;
    let guarded = encrypted()
        .with_file("c.json", config)
        .arg("-config-file=c.json")
        .start();
    run_as(OTHER_USER, &guarded, &["event", "-rpc-auth=t", "x"]).success();
    assert_denied(&run_as(ROOT, &guarded, &["event", "x"]));
}

#[test]
#[ignore = "root"]
fn a_handler_in_the_packaged_sandbox_needs_neither_a_socket_nor_a_token() {
    let hosts = Hosts::start(&["n1"]);
    let config = serde_json::json!({
        "rpc_addr": "[::]:7373",
        "event_handlers": ["user=serf tags -set=ipv4=yes && serf tags -rpc-addr=[::1]:7373 -set=ipv6=yes"],
    });
    let script = format!(
        "echo '[\"{KEY_32}\"]' | install -o fyrd -g fyrd -m 600 /dev/stdin /var/lib/fyrd/keyring
        echo '{config}' >/etc/fyrd/00-rpc.json
        systemctl start fyrd
        serf event tag"
    );
    hosts.succeed(0, &script);
    until("the handler has set both tags", || {
        hosts
            .succeed(0, "fyrd members -tag=ipv4=yes -tag=ipv6=yes")
            .contains("n1")
    });
    let refused = hosts.run(0, "runuser -u nobody -- fyrd keys export");
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("Permission denied"),
        "{refused:?}"
    );
}

/// The kernel reports a closed socket as root's.
#[test]
#[ignore = "root"]
fn a_client_that_closes_before_the_lookup_is_not_taken_for_root() {
    let agent = encrypted().start();
    let requests = [HANDSHAKE, &request("event", 2), b"\x81\xa4Name\xa1x"].concat();
    std::fs::write(agent.file("requests"), requests).unwrap();

    agent.signal("STOP");
    let script = format!("cat \"$0\" >/dev/tcp/127.0.0.1/{}", agent.rpc_port());
    let mut client = Command::new("env");
    client.args(as_user(OTHER_USER)).args(["bash", "-c", &script]);
    assert!(client.arg(agent.file("requests")).status().unwrap().success());
    let fin_wait_2 = format!(":{:04X} 05 ", agent.rpc_port());
    until("the kernel has forgotten the socket's user", || {
        std::fs::read_to_string("/proc/net/tcp")
            .unwrap()
            .contains(&fin_wait_2)
    });
    agent.signal("CONT");

    // The answer to the handshake makes the kernel reset the connection, so the refusal may not be delivered.
    until("the agent has handled the request", || {
        agent.log_count("Refused 'event'") + agent.log_count("user-event: x") > 0
    });
    assert_eq!(agent.log_count("user-event: x"), 0);
}

/// For an address that is not local, the kernel returns any listener on the same port.
#[test]
#[ignore = "root"]
fn a_remote_client_is_not_taken_for_a_local_listener_on_its_port() {
    let network = RoutedNetwork::new(2).expect("network namespaces");
    let builder = encrypted().launcher(&network.launcher(0));
    let agent = builder.arg("-rpc-addr=0.0.0.0:{rpc}").start();

    // The only port that the client's host can choose is that of the agent's own listener.
    let port = agent.rpc_port();
    let script = format!("echo {port} {port} >/proc/sys/net/ipv4/ip_local_port_range && exec \"$0\" \"$@\"");
    let remote = [
        network.launcher(1),
        ["sh", "-c", &script].map(str::to_owned).into(),
    ]
    .concat();
    let host = network.address(0);
    assert_denied(&run(Kind::Fyrd, &remote, &agent, &host, &["keys", "export"]));
    agent.wait_for_log(&format!("{}:{port} (unknown user)", network.address(1)));

    run(
        Kind::Fyrd,
        &network.launcher(0),
        &agent,
        &host,
        &["keys", "export"],
    )
    .success();
}

#[test]
#[ignore = "root"]
fn another_user_can_only_read_with_the_token_of_the_handlers() {
    let agent = encrypted()
        .launcher(&as_user(AGENT_USER))
        .with_file("c.json", r#"{"rpc_socket": "rpc.sock"}"#)
        .args([
            "-config-file=c.json",
            "-event-handler=member-join=echo $SERF_RPC_AUTH >token",
        ])
        .start();
    until("the handler has run", || agent.read("token").ends_with('\n'));
    let token = format!("-rpc-auth={}", agent.read("token").trim());

    assert_denied(&run_as(OTHER_USER, &agent, &["keys", &token, "export"]));
    run_as(OTHER_USER, &agent, &["members", &token]).success();
    for user in [ROOT, AGENT_USER] {
        assert!(
            run_as(user, &agent, &["keys", &token, "export"])
                .success()
                .contains(KEY_32)
        );
    }
}

/// The command line of a process, as another user sees it.
fn command_line(pid: u32) -> String {
    let mut ps = Command::new("env");
    ps.args(as_user(OTHER_USER))
        .args(["ps", "-ww", "-o", "args=", "-p", &pid.to_string()]);
    String::from_utf8(ps.output().expect("ps").stdout).expect("text")
}

#[test]
#[ignore = "root"]
fn the_process_list_shows_no_key_or_token() {
    let agent = encrypted().arg("-snapshot=snapshot").start();
    let shown = command_line(agent.pid());
    assert!(
        shown.contains(&format!("-encrypt={} -snapshot", "*".repeat(KEY_32.len()))),
        "{shown}"
    );

    // A reload, and the `validate` that precedes it in a unit, work without the key.
    let main_pid = agent.pid().to_string();
    let validated = Kind::Fyrd.run_with(&["validate"], &[], &[("MAINPID", &main_pid)]);
    assert!(validated.success().contains("The configuration is valid"));
    assert_eq!(Kind::Fyrd.run(&["validate", "-encrypt=****"]).code, Some(1));
    agent.signal("HUP");
    agent.wait_for_log("Configuration reloaded");

    // The command waits for a stopped agent.
    agent.signal("STOP");
    let mut install = Command::new(Kind::Fyrd.program());
    install.args(["keys", "install", KEY_16, "-rpc-timeout=0", "-rpc-auth", ""]);
    install.arg(format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port()));
    let mut install = KillOnDrop(install.stdout(Stdio::null()).spawn().unwrap());
    until("the key is hidden", || {
        command_line(install.id()).contains("install ****")
    });
    agent.signal("CONT");
    assert!(install.wait().unwrap().success());
    assert!(agent.cli(&["keys", "-list"]).success().contains(KEY_16));

    let guarded = encrypted()
        .with_file("c.json", r#"{"rpc_auth": "s3cret"}"#)
        .arg("-config-file=c.json")
        .start();
    let mut monitor = Command::new(Kind::Fyrd.program());
    monitor.args([
        "monitor",
        "-rpc-auth=s3cret",
        &format!("-rpc-addr=127.0.0.1:{}", guarded.rpc_port()),
    ]);
    let mut monitor = KillOnDrop(monitor.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(monitor.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("[INFO]")));
    assert!(command_line(monitor.id()).contains("-rpc-auth=****** "));
}

#[test]
#[ignore = "root"]
fn a_binary_with_a_file_capability_hides_its_key_and_stays_undumpable() {
    let directory = tempfile::tempdir().unwrap();
    let binary = directory.path().join("fyrd");
    // A copy in this process would be open for writing in the children that other tests fork.
    assert!(
        Command::new("cp")
            .arg(Kind::Fyrd.program())
            .arg(&binary)
            .status()
            .unwrap()
            .success()
    );
    let granted = tool("setcap")
        .arg("cap_net_bind_service=+ep")
        .arg(&binary)
        .status();
    assert!(granted.unwrap().success());

    let script = format!("exec {} \"$@\"", binary.display());
    let launcher = [
        as_user(AGENT_USER),
        ["sh", "-c", &script].map(str::to_owned).into(),
    ]
    .concat();
    let agent = encrypted().launcher(&launcher).arg("-snapshot=").start();

    let shown = command_line(agent.pid());
    assert!(shown.contains("-encrypt=****"), "{shown}");
    assert_eq!(agent.log_count("other users can read"), 0);
    let memory = std::fs::metadata(format!("/proc/{}/mem", agent.pid())).unwrap();
    assert_eq!(memory.uid(), ROOT);
}

#[test]
#[ignore = "namespaces"]
fn a_command_warns_if_it_has_a_secret_that_it_cannot_hide() {
    let script = "mount --bind /dev/null /proc/$$/mem && exec \"$0\" \"$@\"";
    let launcher = [unshare("--mount"), vec!["sh", "-c", script]].concat();
    let launcher: Vec<String> = launcher.into_iter().map(str::to_owned).collect();
    let warns = |flag: &str| {
        let output = Kind::Fyrd.run_with(&["validate", "-snapshot=", flag], &launcher, &[]);
        assert!(!output.stderr.contains(KEY_32), "{output:?}");
        output
            .stderr
            .contains("Warning: other users can read the key or token")
    };

    assert!(warns(&format!("-encrypt={KEY_32}")));
    assert!(!warns("-node=n1"));
}

#[test]
#[ignore = "root"]
fn info_shows_other_users_the_programs_of_handlers_and_templates_but_not_their_commands() {
    let config = r#"{
        "event_handlers": ["user:deploy=TOKEN=s3cret /bin/true s3cret"],
        "templates": [{"src": "in.j2", "dst": "out", "min": 0, "command": "false s3cret"}]
    }"#;
    let agent = encrypted()
        .with_file("in.j2", "text")
        .with_file("c.json", config)
        .arg("-config-file=c.json")
        .start();
    until("the template's command has failed", || {
        agent.cli(&["info"]).success().contains("'false s3cret'")
    });
    assert_eq!(
        agent.info()["event_handlers"]["user:deploy"],
        "TOKEN=s3cret /bin/true s3cret"
    );

    let shown = run_as(OTHER_USER, &agent, &["info"]).success();
    assert!(!shown.contains("s3cret"), "{shown}");
    for line in [
        "user:deploy = true\n",
        "user:deploy=true = queued=0",
        "exit status 1",
    ] {
        assert!(shown.contains(line), "{line} in {shown}");
    }
}

fn http_status(agent: &Agent, token: &str) -> u16 {
    let header = format!("Authorization: Bearer {token}");
    http::request(agent, "GET", "/v1/members", &[&header]).status
}

#[test]
fn a_reload_replaces_the_http_token_but_never_removes_it() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .with_file("token", "old\n")
        .args([http::FLAG, "-http-token-file=token"])
        .start();
    let mut stream = http::connect(&agent);
    http::send(&mut stream, "GET", "/v1/events", &["Authorization: Bearer old"]);
    assert_eq!(http_status(&agent, "old"), 200);

    agent.write("token", "new\n");
    agent.signal("HUP");
    agent.wait_for_log("Configuration reloaded, applied: http_token_file");
    assert_eq!(
        [http_status(&agent, "old"), http_status(&agent, "new")],
        [401, 200]
    );
    assert!(http::closes_within(&mut stream, TIMEOUT));

    agent.write("token", "\n");
    agent.signal("HUP");
    agent.wait_for_log_count("Configuration reloaded", 2);
    agent.wait_for_log("HTTP token file 'token' is empty");
    std::fs::remove_file(agent.file("token")).unwrap();
    agent.signal("HUP");
    agent.wait_for_log_count("Configuration reloaded", 3);
    agent.wait_for_log("Error reading HTTP token file 'token'");
    assert_eq!([http_status(&agent, ""), http_status(&agent, "new")], [401, 200]);
}

#[test]
fn a_reload_keeps_an_http_token_that_came_from_a_pipe() {
    let launcher = ["sh", "-c", "mkfifo token; echo piped >token & exec \"$0\" \"$@\""].map(str::to_owned);
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .launcher(&launcher)
        .args([http::FLAG, "-http-token-file=token"])
        .start();
    agent.signal("HUP");
    agent.wait_for_log("Configuration reloaded: no reloadable setting has changed");
    assert_eq!(
        [http_status(&agent, ""), http_status(&agent, "piped")],
        [401, 200]
    );
}
