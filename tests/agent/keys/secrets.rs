//! Secrets that an agent must not reveal, and its warnings about them.

use std::os::unix::fs::PermissionsExt;

use crate::support::{self, AgentBuilder, Kind, wait_all_alive};

/// Scripts get neither the key nor systemd's notification socket, and core dumps are off. Only event handlers inherit
/// the RPC token, because they run CLI commands.
#[test]
fn scripts_inherit_no_secrets_except_the_rpc_token_for_handlers() {
    let launcher = [
        "env".to_owned(),
        "NOTIFY_SOCKET=/nonexistent/notify".to_owned(),
        "WATCHDOG_USEC=60000000".to_owned(),
        format!("FYRD_ENCRYPT_KEY={}", support::KEY_32),
        "SERF_RPC_AUTH=the token".to_owned(),
        "ORDINARY=kept".to_owned(),
        "prlimit".to_owned(),
        "--core=4096:8192".to_owned(),
    ];
    let seed = AgentBuilder::new(Kind::Fyrd, "n0")
        .key(Some(support::KEY_32))
        .start();
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .launcher(&launcher)
        // The commands present the token that they find in their environment.
        .with_file("auth.json", "{\"rpc_auth\": \"the token\"}")
        .arg("-config-file=auth.json")
        .with_file("t", "{% for m in alive %}{{ m.name }}{% endfor %}")
        .arg("-event-handler=member-join=env >env.new; mv env.new env.txt")
        .arg(format!(
            "-event-handler=user:label={} tags -rpc-addr=127.0.0.1:{{rpc}} -set=by=handler",
            Kind::Fyrd.program()
        ))
        .arg("-template=t:out:env >env.command; mv env.command command.txt")
        .arg(format!(
            "-retry-join=exec=env >env.seeds; mv env.seeds seeds.txt; echo {}",
            seed.address()
        ))
        .start();
    assert_eq!(agent.info()["serf"]["encrypted"], "true");

    for file in ["env.txt", "command.txt", "seeds.txt"] {
        support::until(&format!("{file} is written"), || !agent.read(file).is_empty());
        let environment = agent.read(file);
        assert!(environment.contains("ORDINARY=kept\n"), "{file}: {environment}");
        let is_handler = file == "env.txt";
        for (text, inherited) in [
            ("SERF_EVENT=member-join", is_handler),
            ("SERF_RPC_AUTH=the token", is_handler),
            ("FYRD_ENCRYPT_KEY", false),
            (support::KEY_32, false),
            ("NOTIFY_SOCKET", false),
            ("WATCHDOG_USEC", false),
        ] {
            assert_eq!(
                environment.contains(text),
                inherited,
                "{text} in {file}: {environment}"
            );
        }
    }

    agent.cli(&["event", "label"]).success();
    support::until("a handler has set a tag", || {
        let members = agent.members().unwrap_or_default();
        members.iter().any(|member| member.tags.contains_key("by"))
    });

    let limits = std::fs::read_to_string(format!("/proc/{}/limits", agent.pid())).expect("its limits");
    let core = limits
        .lines()
        .find(|line| line.starts_with("Max core file size"))
        .expect("a limit");
    let values: Vec<&str> = core.split_whitespace().skip(4).take(2).collect();
    assert_eq!(values, ["0", "8192"], "scripts may raise it again");
}

/// Files that hold keys or tokens, and that every user of the host can read.
#[test]
fn world_readable_files_with_secrets_cause_a_warning() {
    let keyring = format!("[\"{}\"]", support::KEY_32);
    let config = "{\"rpc_auth\": \"the token\"}";
    let exposed = |mode| {
        let directory = tempfile::tempdir().expect("a directory");
        let mut args = Vec::new();
        for (name, text, flag) in [
            ("keys.json", keyring.as_str(), "-keyring-file"),
            ("secret.json", config, "-config-file"),
            ("plain.json", "{\"disable_coordinates\": true}", "-config-file"),
        ] {
            let path = directory.path().join(name);
            std::fs::write(&path, text).expect("a file");
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).expect("its mode");
            args.push(format!("{flag}={}", path.display()));
        }

        let agent = AgentBuilder::new(Kind::Fyrd, "n1")
            .args(args)
            .token("the token")
            .start();
        wait_all_alive(&[&agent]);
        let log = agent.log();
        assert!(
            !log.contains(support::KEY_32) && !log.contains("the token"),
            "{log}"
        );
        let warned = |name: &str| {
            let path = directory.path().join(name).display().to_string();
            log.contains(&format!(
                "[WARN] agent: {path} contains secrets and is world-readable"
            ))
        };
        ["keys.json", "secret.json", "plain.json"].map(warned)
    };

    assert_eq!(exposed(0o644), [true, true, false]);
    assert_eq!(exposed(0o640), [false; 3]);
}

/// An unset variable must not turn encryption off.
#[test]
fn an_empty_key_is_refused_instead_of_ignored() {
    let exit = AgentBuilder::new(Kind::Fyrd, "n1")
        .arg("-encrypt=")
        .try_start()
        .expect_err("it must not run");
    assert_eq!(exit.code, Some(1));
    assert!(
        exit.output.contains("-encrypt is empty, it must be <key>"),
        "{exit:?}"
    );
}
