//! Settings and filters that could be read in a way that their author does not mean.

use std::io::Read;
use std::net::{TcpListener, UdpSocket};

use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, until, wait_all_alive};

#[test]
fn alternatives_in_a_filter_select_whole_values() {
    let start = |role: &str| {
        let handler = r#"{"event_handlers": [
            {"on": "query", "at": "role=web|db", "command": "echo selected"}]}"#;
        AgentBuilder::new(Kind::Fyrd, role)
            .with_file("a.json", handler)
            .args([
                "-config-file=a.json",
                &format!("-tag=role={role}"),
                "-tag=image=<none>",
            ])
    };
    let web = start("web").start();
    let webhook = start("webhook").join(&web).start();
    let mongodb = start("mongodb").join(&web).start();
    wait_all_alive(&[&web, &webhook, &mongodb]);

    let listed = |filter: &str| web.cli(&["members", filter]).success().lines().count();
    assert_eq!(listed("-tag=role=web|db"), 1);
    assert_eq!(listed("-tag=role=*db"), 1);
    assert_eq!(listed(r"-tag=image=\<none\>"), 3);

    for job in ["a", "b", "c", "d", "e", "f"] {
        let owner = web.cli(&["owner", "-tag=role=web|db", job]).stdout;
        assert_eq!(owner.trim(), "web", "{job}");
    }

    // The filter of a query keeps Serf's meaning, so all three acknowledge.
    let output = web.cli(&["query", "-tag=role=web|db", "q"]).success();
    assert!(
        output.contains("Total Acks: 3\nTotal Responses: 1\n") && output.contains("'web': selected"),
        "{output}"
    );
}

/// An agent with the role `web`, whose handler directory has these files.
fn with_handler_files(files: &[(&str, &[u8])]) -> Agent {
    use std::os::unix::fs::PermissionsExt;

    let mut agent = AgentBuilder::new(Kind::Fyrd, "a").start();
    agent.kill();
    std::fs::create_dir(agent.file("handlers")).unwrap();
    for (name, content) in files {
        let path = agent.file("handlers").join(name);
        std::fs::write(&path, content).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    agent.set_args(
        ["-handler-dir=handlers", "-tag=role=web"]
            .map(str::to_owned)
            .to_vec(),
    );
    agent.restart();
    agent
}

#[test]
fn a_handler_never_runs_without_the_condition_in_its_file() {
    let agent = with_handler_files(&[
        ("user-a", b"\xef\xbb\xbf# fyrd-at: role=db\necho marked >>ran\n"),
        (
            "user-b",
            b"#!/bin/sh\nset -eu\n# fyrd-at: role=db\necho late >>ran\n",
        ),
        (
            "user-c",
            b"#!/bin/sh\nset -eu\n# fyrd-once: yes\necho once >>ran\n",
        ),
        ("user-d", b"#!/bin/sh\n# fyrd-at role=db\necho colon >>ran\n"),
        (
            "user-e",
            b"#!/bin/sh\n# fyrd-at: role=db\n# fyrd-at: role=web\necho twice >>ran\n",
        ),
        ("user-a.2", b"#!/bin/sh\n# fyrd-at role = db # only there\necho spaces >>ran\n"),
        ("user-a.3", b"#!/bin/sh\n# fyrd-once\necho bare >>ran\n"),
        ("user-a.4", b"#!/bin/sh\n# fyrd at: role=db\necho hyphen >>ran\n"),
        ("user-f", b"\xef\xbb\xbf# fyrd-at: role=web\necho mine >>ran\n"),
        (
            "user-g",
            b"#!/bin/sh\n# Z\xfcrich\n# fyrd-at: role=web\necho legacy >>ran\n# fyrd-once would be wrong\n# # fyrd-of: a=b\n",
        ),
    ]);
    for event in ["a", "b", "c", "d", "e", "f", "g"] {
        agent.cli(&["event", event]).success();
    }
    until("the last handlers have run", || agent.lines("ran").len() >= 2);
    let mut ran = agent.lines("ran");
    ran.sort();
    assert_eq!(ran, ["legacy", "mine"]);
    agent.wait_for_log("line 3 has fyrd-at; it must be a comment before the first line of code");
}

/// The `SERF_` variables of a handler for `member-join`, in an agent that has inherited these variables.
fn handler_variables(inherited: &[&str]) -> (Agent, Vec<String>) {
    let launcher = Vec::from_iter(["env"].iter().chain(inherited).map(|word| word.to_string()));
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .launcher(&launcher)
        .arg("-event-handler=member-join=env | grep ^SERF_ | sort >part && mv part variables")
        .start();
    until("the handler has run", || !agent.lines("variables").is_empty());
    let variables = agent.lines("variables");
    (agent, variables)
}

#[test]
fn handlers_get_the_address_of_their_own_agent_unless_the_operator_sets_one() {
    let (agent, variables) = handler_variables(&[]);
    let own = format!("SERF_RPC_ADDR=127.0.0.1:{}", agent.rpc_port());
    assert!(variables.contains(&own), "{variables:?}");

    let given = ["SERF_RPC_ADDR=127.0.0.1:1", "SERF_TAG_OWN=x"];
    let (_, variables) = handler_variables(&given);
    assert!(
        given.iter().all(|line| variables.contains(&line.to_string())),
        "{variables:?}"
    );
}

#[test]
fn the_command_of_a_template_gets_the_address_of_its_agent() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("names.j2", "{% for m in alive %}{{ m.name }}{% endfor %}")
        .arg("-template=names.j2:names:echo \"$SERF_RPC_ADDR\" >address")
        .start();
    until("the command has run", || !agent.lines("address").is_empty());
    assert_eq!(
        agent.lines("address"),
        [format!("127.0.0.1:{}", agent.rpc_port())]
    );
}

#[test]
fn an_agent_that_a_handler_has_started_passes_on_nothing_of_that_run() {
    let (agent, variables) = handler_variables(&[
        "SERF_EVENT=user",
        "SERF_USER_EVENT=upgrade",
        "SERF_QUERY_NAME=q",
        "SERF_TAG_OLD=x",
        "SERF_RPC_ADDR=127.0.0.1:1",
    ]);
    let address = format!("SERF_RPC_ADDR=127.0.0.1:{}", agent.rpc_port());
    assert_eq!(
        variables,
        [
            "SERF_EVENT=member-join",
            &address,
            "SERF_SELF_NAME=a",
            "SERF_SELF_ROLE="
        ]
    );
}

#[test]
fn only_an_advertised_address_at_which_the_agent_listens_gets_the_bound_port() {
    for (advertise, expected) in [
        ("127.0.0.1", None),
        ("127.0.0.1:7946", Some("127.0.0.1:7946")),
        ("127.0.0.99", Some("127.0.0.99:7946")),
    ] {
        let agent = AgentBuilder::new(Kind::Fyrd, "a")
            .arg(format!("-advertise={advertise}"))
            .start();
        let expected = expected.map_or(agent.address(), str::to_owned);
        let listed = agent.cli(&["members"]).success();
        assert!(listed.contains(&expected), "{advertise}: {listed}");
    }
}

#[test]
fn metrics_reach_servers_whose_address_has_no_host() {
    let statsite = TcpListener::bind("127.0.0.1:0").unwrap();
    statsite.set_nonblocking(true).unwrap();
    let statsd = UdpSocket::bind("127.0.0.1:0").unwrap();
    statsd.set_read_timeout(Some(TIMEOUT)).unwrap();
    let config = format!(
        r#"{{"statsite_addr": ":{}", "statsd_addr": ":{}"}}"#,
        statsite.local_addr().unwrap().port(),
        statsd.local_addr().unwrap().port()
    );
    let _agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("a.json", &config)
        .arg("-config-file=a.json")
        .start();

    let (mut stream, _) = eventually("a connection", TIMEOUT, || {
        statsite.accept().map_err(|e| e.to_string())
    });
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut start = [0; 1500];
    assert!(stream.read(&mut start).unwrap() > 0 && start.starts_with(b"serf-agent."));
    assert!(statsd.recv(&mut start).unwrap() > 0 && start.starts_with(b"serf-agent."));
}
