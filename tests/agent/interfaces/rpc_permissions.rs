//! RPC permissions of an agent with `rpc_socket`: TCP clients without a token may only read.

use std::os::unix::fs::PermissionsExt;

use crate::support::{Agent, AgentBuilder, KEY_32, Kind, until};

/// Starts an agent with `rpc_socket` whose handler calls the CLI over TCP, as scripts written for Serf do.
fn start_agent(kind_of_command: Kind) -> Agent {
    let program = kind_of_command.program();
    AgentBuilder::new(Kind::Fyrd, "n1")
        .key(Some(KEY_32))
        .with_file("c.json", r#"{"rpc_socket": "orders.sock"}"#)
        .arg("-config-file=c.json")
        .arg(format!(
            "-event-handler=user:label=env >seen; {program} tags -rpc-addr=127.0.0.1:{{rpc}} -set=by=handler"
        ))
        .start()
}

fn assert_tcp_is_read_only(agent: &Agent, kind: Kind) {
    assert!(agent.cli_as(kind, &["members"]).success().contains("n1"));
    assert!(agent.cli_as(kind, &["info"]).success().contains("name = n1"));
    for command in [
        &["event", "deploy"][..],
        &["query", "-timeout=100ms", "load"],
        &["keys", "-list"],
        &["keys", "-install", KEY_32],
        &["tags", "-set=a=b"],
        &["join", "127.0.0.1:1"],
        &["force-leave", "n2"],
        &["monitor"],
        &["leave"],
    ] {
        let refused = agent.cli_as(kind, command);
        let output = format!("{}{}", refused.stdout, refused.stderr);
        assert!(
            refused.code == Some(1) && output.contains("Permission denied: run fyrd as root"),
            "{command:?}: {refused:?}"
        );
        assert!(!output.contains(KEY_32), "{command:?}");
    }
}

fn assert_handlers_have_full_access(agent: &Agent) {
    let address = format!("-rpc-addr=unix:{}", agent.file("orders.sock").display());
    let by_socket = |command: &str, word: &str| Kind::Fyrd.run(&[command, &address, word]).success();
    by_socket("event", "label");
    until("a handler has set a tag", || {
        let members = agent.members().unwrap_or_default();
        members.iter().any(|member| member.tags.contains_key("by"))
    });
    assert!(by_socket("keys", "-list").contains(KEY_32));
}

#[test]
fn a_refusal_names_the_flag_that_reaches_a_socket_at_an_unusual_path() {
    let agent = start_agent(Kind::Fyrd);
    let refused = agent.cli(&["event", "deploy"]);
    let mut words = refused.stdout.split([' ', ',']);
    let flag = words.find(|word| word.starts_with("-rpc-addr="));
    Kind::Fyrd
        .run(&["event", flag.expect("a flag"), "deploy"])
        .success();
}

#[test]
fn clients_without_the_socket_or_a_token_may_only_read() {
    let mut agent = start_agent(Kind::Fyrd);
    let mode = std::fs::metadata(agent.file("orders.sock"))
        .expect("a socket")
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o660);

    assert_tcp_is_read_only(&agent, Kind::Fyrd);
    assert_eq!(agent.cli(&["handlers", "list"]).code, Some(1));
    assert_handlers_have_full_access(&agent);

    let seen = agent.read("seen");
    let token = seen.lines().find_map(|line| line.strip_prefix("SERF_RPC_AUTH="));
    let token = format!("-rpc-auth={}", token.expect("a token"));
    assert!(seen.contains("SERF_RPC_ADDR=127.0.0.1:"), "{seen}");
    assert!(
        agent
            .cli(&["event", "-rpc-auth=wrong", "x"])
            .stdout
            .contains("Invalid authentication token")
    );
    agent.cli(&["event", &token, "x"]).success();

    agent.cli(&["leave", &token]).success();
    agent.wait_for_exit();
    assert!(!agent.file("orders.sock").exists());
}

/// Serf's client waits for a body after most errors.
#[test]
#[ignore = "tools"]
fn serf_clients_are_read_only_over_tcp_except_in_handlers() {
    let agent = start_agent(Kind::Serf);
    assert_tcp_is_read_only(&agent, Kind::Serf);
    assert_handlers_have_full_access(&agent);
}

#[test]
fn an_encrypted_agent_warns_only_if_other_hosts_can_read_from_it() {
    let builder = AgentBuilder::new(Kind::Fyrd, "n1").key(Some(KEY_32));
    let local = builder.clone().start();
    assert!(!local.info()["encryption"].contains_key("rpc_warning"));
    assert_eq!(local.log_count("agent.ipc"), 0, "{}", local.log());

    let exposed = builder.arg("-rpc-addr=0.0.0.0:{rpc}").start();
    let warning = "can read members, tags and statistics: set rpc_socket and rpc_auth";
    exposed.wait_for_log(warning);
    assert!(exposed.info()["encryption"]["rpc_warning"].contains(warning));
}
