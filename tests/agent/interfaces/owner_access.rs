//! The owner controls an encrypted agent through its private socket where TCP cannot identify users, and commands give
//! keys to no other user.

use std::process::Command;

use crate::support::network::{Network, RoutedNetwork};
use crate::support::process::KillOnDrop;
use crate::support::tier::Tier;
use crate::support::users::{
    AGENT_USER, NOBODY, OTHER_USER, ROOT, as_user, assert_denied, encrypted, run, run_as, without_user_lookup,
};
use crate::support::{Agent, AgentBuilder, CommandOutput, KEY_16, KEY_32, Kind, until};

#[test]
#[ignore = "root"]
fn the_port_relay_of_a_rootless_container_gives_only_read_access() {
    let container = Container::start(ROOTLESS, &["--net"]);
    let agent = encrypted()
        .launcher(&container.launcher(ROOT))
        .arg(SERF_HANDLER)
        .start();

    // As with RootlessKit, the relay accepts on the host, and connects as the container's root.
    let port = agent.rpc_port();
    let enter = container.launcher(ROOT).join(" ");
    agent.write(
        "relay",
        &format!("#!/bin/sh\nexec {enter} socat - TCP:127.0.0.1:{port}\n"),
    );
    let host = Network::new().expect("a network namespace");
    let listen = format!("TCP-LISTEN:{port},bind=127.0.0.1,fork");
    let _relay = spawn(
        &host.launcher(),
        &[
            "socat",
            &listen,
            &format!("EXEC:{}", agent.file("relay").display()),
        ],
    );

    let outsider = [host.launcher(), as_user(OTHER_USER)].concat();
    let outside = |args: &[&str]| run(Kind::Fyrd, &outsider, &agent, "127.0.0.1", args);
    until("the relay works", || outside(&["members"]).stdout.contains("n1"));
    assert_denied(&outside(&["keys", "export"]));
    assert_denied(&outside(&["event", "x"]));

    assert_owner_and_handlers_have_control(&agent);
    assert_eq!(agent.log_count("Cannot look up"), 0);
}

#[test]
#[ignore = "root"]
fn nobody_controls_its_agent_in_a_container_with_its_own_network() {
    let container = Container::start(ROOTLESS, &["--net"]);
    let agent = encrypted()
        .launcher(&container.launcher(NOBODY))
        .arg(SERF_HANDLER)
        .start();
    assert_owner_and_handlers_have_control(&agent);

    let inside = |user, args: &[&str]| run(Kind::Fyrd, &container.launcher(user), &agent, "127.0.0.1", args);
    assert!(inside(ROOT, &["keys", "export"]).success().contains(KEY_32));
    assert_denied(&inside(OTHER_USER, &["keys", "export"]));
    let token = format!("-rpc-auth={}", agent.read("token").trim());
    assert_denied(&inside(OTHER_USER, &["keys", &token, "export"]));
}

/// In a user namespace, all users outside it have the ID of `nobody`.
#[test]
#[ignore = "root"]
fn an_agent_that_runs_as_nobody_on_the_hosts_network_does_not_trust_the_users_outside() {
    for map in [ROOTLESS, PRIVATE_USERS] {
        let container = Container::start(map, &[]);
        let agent = encrypted().launcher(&container.launcher(NOBODY)).start();
        assert_denied(&run_as(OTHER_USER, &agent, &["keys", "export"]));
        agent.wait_for_log("without the private socket: all users outside this user namespace appear with");
        assert!(!has_socket(&socket_name(&agent)));
    }
}

#[test]
#[ignore = "root"]
fn without_the_user_lookup_the_owner_and_root_keep_control_and_others_read() {
    let directory = tempfile::tempdir().unwrap();
    let sandbox = without_user_lookup(directory.path());
    let launcher = |user| [as_user(user), sandbox.clone()].concat();
    let agent = encrypted()
        .launcher(&launcher(AGENT_USER))
        .arg(SERF_HANDLER)
        .start();
    agent.wait_for_log("[WARN] agent.ipc: Cannot look up the users of RPC clients");
    assert_owner_and_handlers_have_control(&agent);

    let run = |user, args: &[&str]| run(Kind::Fyrd, &launcher(user), &agent, "localhost", args);
    assert!(run(ROOT, &["keys", "export"]).success().contains(KEY_32));
    run(OTHER_USER, &["members"]).success();
    assert_denied(&run(OTHER_USER, &["keys", "export"]));

    // A handler that has outlived the previous agent has that agent's token.
    run(AGENT_USER, &["event", "-rpc-auth=stale", "x"]).success();
    assert_eq!(run(OTHER_USER, &["members", "-rpc-auth=stale"]).code, Some(1));
}

#[test]
#[ignore = "root"]
fn the_private_socket_gives_other_users_only_read_access() {
    let agent = encrypted().launcher(&as_user(AGENT_USER)).start();
    let path = agent.file("relay.sock");
    let listen = format!("UNIX-LISTEN:{},fork", path.display());
    let connect = format!("ABSTRACT-CONNECT:{}", socket_name(&agent));
    let _relay = spawn(&as_user(OTHER_USER), &["socat", &listen, &connect]);

    let address = format!("-rpc-addr=unix:{}", path.display());
    until("the relay works", || {
        Kind::Fyrd.run(&["members", &address]).stdout.contains("n1")
    });
    assert_denied(&Kind::Fyrd.run(&["keys", &address, "export"]));
    agent.wait_for_log(&format!("(user {OTHER_USER})"));
}

#[test]
fn the_owner_needs_the_token_at_the_private_socket_too() {
    let agent = encrypted()
        .with_file("c.json", r#"{"rpc_auth": "t"}"#)
        .args(["-config-file=c.json", "-log-level=debug"])
        .start();
    assert!(agent.cli(&["members"]).stdout.contains("Authentication required"));
    assert!(
        agent
            .cli(&["members", "-rpc-auth=x"])
            .stdout
            .contains("Invalid authentication token")
    );
    agent.cli(&["event", "-rpc-auth=t", "x"]).success();
    agent.wait_for_log_count("Accepted client: local process", 3);
}

#[test]
#[ignore = "root"]
fn a_stranger_who_takes_the_sockets_name_gets_no_request() {
    let directory = tempfile::tempdir().unwrap();
    let sandbox = without_user_lookup(directory.path());
    let mut agent = encrypted().launcher(&as_user(AGENT_USER)).start();
    agent.kill();

    let name = socket_name(&agent);
    let record = format!("OPEN:{},creat,append", agent.file("received").display());
    let listen = format!("ABSTRACT-LISTEN:{name},fork");
    let _stranger = spawn(&as_user(OTHER_USER), &["socat", "-u", &listen, &record]);
    until("the stranger listens", || has_socket(&name));
    agent.restart();
    agent.wait_for_log(&format!(
        "without the private socket: @{name}: address already in use"
    ));

    for launcher in [as_user(AGENT_USER), as_user(ROOT), sandbox] {
        run(
            Kind::Fyrd,
            &launcher,
            &agent,
            "127.0.0.1",
            &["keys", "install", KEY_16],
        )
        .success();
    }
    assert_eq!(agent.read("received"), "");
}

#[test]
#[ignore = "root"]
fn a_command_for_another_host_does_not_use_the_socket_of_a_local_agent_with_that_port() {
    let network = Network::new().expect("a network namespace");
    let builder = encrypted().launcher(&network.launcher());
    let agent = builder
        .args(["-rpc-addr=0.0.0.0:{rpc}", "-log-level=debug"])
        .start();
    let members = |host| run(Kind::Fyrd, &network.launcher(), &agent, host, &["members"]);

    members("10.77.0.1").success();
    agent.wait_for_log("Accepted client: local process");
    assert_eq!(members("10.77.0.2").code, Some(1));
}

#[test]
#[ignore = "root"]
fn a_command_follows_a_nat_rule_instead_of_using_the_socket_of_an_agent_at_all_addresses() {
    let network = RoutedNetwork::new(1).expect("a network namespace");
    let launcher = network.launcher(0);
    let builder = encrypted().launcher(&launcher);
    let wildcard = builder.arg("-rpc-addr=0.0.0.0:{rpc}").start();
    let other = AgentBuilder::new(Kind::Fyrd, "other").launcher(&launcher).start();

    let (from, to) = (wildcard.rpc_port(), other.rpc_port());
    let rule = format!("ip daddr 127.0.0.9 tcp dport {from} dnat to 127.0.0.1:{to}");
    let chain = format!("chain out {{\n type nat hook output priority -100\n {rule}\n }}");
    network.nft(0, &format!("table ip redirected {{\n {chain}\n }}\n"));

    let members = |host| run(Kind::Fyrd, &launcher, &wildcard, host, &["members"]).success();
    assert!(members("127.0.0.9").starts_with("other "));
    assert!(members("127.0.0.1").starts_with("n1 "));
}

#[test]
#[ignore = "root"]
fn the_private_socket_is_found_at_a_secondary_address() {
    let network = RoutedNetwork::new(1).expect("a network namespace");
    let launcher = network.launcher(0);
    network.add_bridge(0, "10.99.0.1/24");
    network.ip(0, "address add 10.99.0.2/24 dev br-10.99.0.1");
    let builder = encrypted().launcher(&launcher);
    let agent = builder
        .args(["-rpc-addr=0.0.0.0:{rpc}", "-log-level=debug"])
        .start();

    let before = agent.log_count("Accepted client: local process");
    run(Kind::Fyrd, &launcher, &agent, "10.99.0.2", &["event", "x"]).success();
    agent.wait_for_log_count("Accepted client: local process", before + 1);
}

#[test]
#[ignore = "root"]
fn the_private_socket_is_not_used_for_an_address_that_the_host_no_longer_has() {
    let network = RoutedNetwork::new(1).expect("a network namespace");
    let launcher = network.launcher(0);
    network.add_bridge(0, "10.99.0.1/24");
    network.ip(0, "address add 10.99.0.2/24 dev br-10.99.0.1");
    let builder = encrypted().launcher(&launcher);
    let agent = builder.arg("-rpc-addr=10.99.0.2:{rpc}").try_start();
    let agent = agent.expect("an agent");
    let members = || run(Kind::Fyrd, &launcher, &agent, "10.99.0.2", &["members"]);
    members().success();

    network.ip(0, "address del 10.99.0.2/24 dev br-10.99.0.1");
    network.ip(0, "route add unreachable 10.99.0.2");
    let answer = members();
    assert!(answer.stdout.contains("no route to host"), "{answer:?}");
}

#[test]
#[ignore = "root"]
fn keys_refuses_another_users_agent_at_the_default_address_unless_it_is_named() {
    for kind in [Kind::Fyrd, Kind::Serf] {
        let host = DefaultPort::taken_by(NOBODY, kind);
        for user in [ROOT, OTHER_USER] {
            for args in [
                &["keys", "install", KEY_16][..],
                &["keys", "-install", KEY_16],
                &["keys", "export"],
            ] {
                let output = host.run(user, args, &[]);
                let text = format!("{}{}", output.stdout, output.stderr);
                assert!(
                    output.code == Some(1)
                        && text.contains("belongs to the user nobody")
                        && text.contains("-rpc-addr"),
                    "{output:?}"
                );
            }
            host.run(user, &["members"], &[]).success();
        }

        let list = ["keys", "-list"];
        let sudo = [("SUDO_USER", "nobody")];
        assert!(host.run(OTHER_USER, &list, &sudo).stdout.contains("belongs to"));
        for output in [
            host.run(NOBODY, &list, &[]),
            host.run(ROOT, &list, &sudo),
            host.run(ROOT, &list, &[("SERF_RPC_ADDR", "127.0.0.1:7373")]),
        ] {
            let keys = output.success();
            assert!(keys.contains(KEY_32) && !keys.contains(KEY_16), "{keys}");
        }
    }
}

#[test]
#[ignore = "root"]
fn keys_accepts_roots_agent_at_the_default_address() {
    let host = DefaultPort::taken_by(ROOT, Kind::Serf);
    assert!(
        host.run(OTHER_USER, &["keys", "-list"], &[])
            .success()
            .contains(KEY_32)
    );
}

/// A handler that uses Serf's CLI, which only speaks TCP.
const SERF_HANDLER: &str = "-event-handler=user:tag=echo $SERF_RPC_AUTH >token; serf tags -set=by=handler";

/// Checks an agent with [`SERF_HANDLER`] that cannot verify its TCP clients.
fn assert_owner_and_handlers_have_control(agent: &Agent) {
    agent.cli(&["event", "tag"]).success();
    assert!(agent.cli(&["keys", "export"]).success().contains(KEY_32));
    until("the handler has set its tag", || {
        agent.cli(&["members", "-tag=by=handler"]).stdout.contains("n1")
    });

    let refused = agent.cli_as(Kind::Serf, &["event", "x"]);
    assert_denied(&refused);
    assert!(
        refused.stdout.contains("cannot verify the users of TCP clients"),
        "{refused:?}"
    );
}

fn socket_name(agent: &Agent) -> String {
    format!("fyrd-rpc-127.0.0.1-{}", agent.rpc_port())
}

fn has_socket(name: &str) -> bool {
    let table = std::fs::read("/proc/net/unix").expect("the table of Unix sockets");
    String::from_utf8_lossy(&table).contains(&format!("@{name}\n"))
}

fn spawn(launcher: &[String], args: &[&str]) -> KillOnDrop {
    let child = Command::new("env").args(launcher).args(args).spawn();
    KillOnDrop(child.expect("a process"))
}

/// The IDs of a rootless container. The host's root is mapped too, so that the container can reach the test's files.
const ROOTLESS: &str = "0 200000 1\n1 0 1\n2 200002 65534\n";
/// The IDs of a unit with `User=nobody` and `PrivateUsers=yes`.
const PRIVATE_USERS: &str = "0 0 1\n65534 65534 1\n";

/// A user namespace, which an idle process keeps alive.
struct Container {
    holder: KillOnDrop,
    /// The flags for its other namespaces.
    namespaces: Vec<String>,
}

impl Container {
    fn start(id_map: &str, namespaces: &[&str]) -> Container {
        Tier::Root.require();
        let holder = spawn(
            &[],
            &[&["unshare", "--user"], namespaces, &["sleep", "infinity"]].concat(),
        );
        let file = |name| format!("/proc/{}/{name}", holder.id());
        until("the namespaces exist", || {
            std::fs::read_to_string(file("comm")).is_ok_and(|name| name == "sleep\n")
        });
        for name in ["uid_map", "gid_map"] {
            std::fs::write(file(name), id_map).expect("an ID map");
        }

        let namespaces = namespaces.iter().map(|&flag| flag.to_owned()).collect();
        let container = Container { holder, namespaces };
        if !container.namespaces.is_empty() {
            let mut ip = spawn(&container.launcher(ROOT), &["ip", "link", "set", "lo", "up"]);
            assert!(ip.wait().expect("its status").success());
        }
        container
    }

    fn launcher(&self, user: u32) -> Vec<String> {
        let enter = ["nsenter", "-t", &self.holder.id().to_string(), "--user"].map(str::to_owned);
        [enter.into(), self.namespaces.clone(), as_user(user)].concat()
    }
}

/// A network namespace with an agent at the default RPC address.
struct DefaultPort {
    _agent: Agent,
    network: Network,
}

impl DefaultPort {
    fn taken_by(user: u32, kind: Kind) -> DefaultPort {
        let network = Network::new().expect("a network namespace");
        let agent = AgentBuilder::new(kind, "n1")
            .key(Some(KEY_32))
            .launcher(&[network.launcher(), as_user(user)].concat())
            .arg("-rpc-addr=127.0.0.1:7373")
            .start();
        DefaultPort {
            _agent: agent,
            network,
        }
    }

    /// Runs a command without an address. An empty /run keeps it from this machine's own service.
    fn run(&self, user: u32, args: &[&str], env: &[(&str, &str)]) -> CommandOutput {
        let hide = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            "mount -t tmpfs none /run && exec \"$0\" \"$@\"",
        ];
        let launcher = [
            self.network.launcher(),
            hide.map(str::to_owned).into(),
            as_user(user),
        ]
        .concat();
        Kind::Fyrd.run_with(args, &launcher, env)
    }
}
