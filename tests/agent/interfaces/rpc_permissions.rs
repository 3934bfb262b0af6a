//! Who may command an agent that has a socket for orders.

use std::os::unix::fs::PermissionsExt;

use crate::support::{Agent, KEY_32, Kind, Plan, until};

/// An agent with a socket for orders, whose handler calls a command by TCP, as programs written for Serf do.
fn agent(kind_of_command: Kind) -> Agent {
    let program = kind_of_command.program();
    Plan::new(Kind::Fyrd, "n1")
        .key(Some(KEY_32))
        .with_file("c.json", r#"{"rpc_socket": "orders.sock"}"#)
        .arg("-config-file=c.json")
        .arg(format!(
            "-event-handler=user:label=env >seen; {program} tags -rpc-addr=127.0.0.1:{{rpc}} -set=by=handler"
        ))
        .start()
}

fn refuses_orders_by_tcp(agent: &Agent, kind: Kind) {
    assert!(agent.cli_of(kind, &["members"]).success().contains("n1"));
    assert!(agent.cli_of(kind, &["info"]).success().contains("name = n1"));
    for order in [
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
        let refused = agent.cli_of(kind, order);
        let told = format!("{}{}", refused.stdout, refused.stderr);
        assert!(
            refused.code == Some(1) && told.contains("Permission denied: run fyrd as root"),
            "{order:?}: {refused:?}"
        );
        assert!(!told.contains(KEY_32), "{order:?}");
    }
}

fn lets_handlers_command(agent: &Agent) {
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
fn clients_without_the_socket_or_a_token_may_only_read() {
    let mut agent = agent(Kind::Fyrd);
    let mode = std::fs::metadata(agent.file("orders.sock"))
        .expect("a socket")
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o660);
    refuses_orders_by_tcp(&agent, Kind::Fyrd);
    assert_eq!(agent.cli(&["handlers", "list"]).code, Some(1));
    lets_handlers_command(&agent);
    let seen = agent.read("seen");
    let token = seen.lines().find_map(|line| line.strip_prefix("SERF_RPC_AUTH="));
    let token = format!("-rpc-auth={}", token.expect("a token"));
    assert!(!seen.contains("SERF_RPC_ADDR"), "{seen}");
    assert!(
        agent
            .cli(&["event", "-rpc-auth=wrong", "x"])
            .stdout
            .contains("Invalid authentication token")
    );
    agent.cli(&["event", &token, "x"]).success();
    assert_eq!(agent.times_said("Any user on this host can"), 0);
    agent.cli(&["leave", &token]).success();
    agent.ended();
    assert!(!agent.file("orders.sock").exists());
}

/// Serf's client waits for a body after most errors.
#[test]
#[ignore = "tools"]
fn programs_written_for_serf_read_by_tcp_and_command_from_handlers() {
    let agent = agent(Kind::Serf);
    refuses_orders_by_tcp(&agent, Kind::Serf);
    lets_handlers_command(&agent);
}

#[test]
fn an_agent_whose_key_every_user_can_read_says_so() {
    let agent = Plan::new(Kind::Fyrd, "n1").key(Some(KEY_32)).start();
    agent.says("[INFO] agent.ipc: Any user on this host can read the encryption key");
    let line = if tempfile::tempfile_in("/run/fyrd").is_ok() {
        "\"rpc_socket\": \"/run/fyrd/rpc.sock\""
    } else {
        "set FYRD_RPC_AUTH"
    };
    assert!(agent.info()["encryption"]["rpc_warning"].contains(line));
    assert!(!agent.info().contains_key("doubts"));
    let checked = Kind::Fyrd.run(&[
        "validate",
        "-rpc-addr=127.0.0.1:0",
        "-bind=127.0.0.1:0",
        &format!("-encrypt={KEY_32}"),
    ]);
    assert!(
        format!("{}{}", checked.stdout, checked.stderr).contains(line),
        "{checked:?}"
    );
    let token = Plan::new(Kind::Fyrd, "n2")
        .key(Some(KEY_32))
        .token("t")
        .with_file("c.json", r#"{"rpc_auth": "t"}"#)
        .arg("-config-file=c.json")
        .start();
    assert_eq!(token.times_said("Any user on this host"), 0);
}
