//! Common errors in a first setup get a warning or advice that names the fix, and correct setups get neither.

use std::process::Command;

use crate::support::hosts::Hosts;
use crate::support::{AgentBuilder, KEY_32, Kind, until};

const FREE_PORTS: &str = "-bind=127.0.0.1:0 -rpc-addr=127.0.0.1:0";

/// The output of a command on a terminal, in a new directory that the shell command `prepare` has filled.
fn run_after(prepare: &str, args: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let line = format!(
        "{prepare} && timeout --foreground 30 {} {args}",
        Kind::Fyrd.program()
    );
    let shown = Command::new("script")
        .args(["-qec", &line, "/dev/null"])
        .current_dir(&directory)
        .env("STATE_DIRECTORY", directory.path())
        .output()
        .expect("util-linux's script");
    String::from_utf8(shown.stdout).unwrap()
}

fn run(args: &str) -> String {
    run_after("true", args)
}

#[test]
fn a_backup_copy_of_a_handler_runs_with_one_warning() {
    let script = "#!/bin/sh\n# fyrd-on: user\necho \"$0\" >>ran\n";
    let warning = "deploy.sh-old looks like a backup copy of deploy.sh";
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .with_file("handlers/deploy.sh", script)
        .with_file("handlers/deploy.sh-old", script)
        .arg("-handler-dir=handlers")
        .start();

    agent.write("handlers/deploy", script);
    agent.wait_for_log("handlers: 3");
    agent.cli(&["event", "deploy"]).success();

    until("all handlers have run", || agent.lines("ran").len() == 3);
    assert_eq!(agent.log_count(warning), 1, "{}", agent.log());
    assert_eq!(agent.log_count("backup copy"), 1, "{}", agent.log());
    let shown = run(&format!(
        "validate {FREE_PORTS} -handler-dir={}",
        agent.file("handlers").display()
    ));
    assert!(shown.contains(warning) && shown.contains("is valid"), "{shown}");
}

#[test]
fn only_a_flag_of_the_command_is_refused_as_a_separate_value() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").start();
    for (args, count) in [
        (["members", "-name", "--rpc-auth=hunter2"].as_slice(), 1),
        (&["keys", "list", "-old", "-print"], 1),
        (&["members", "-name=-detailed"], 0),
        (&["members", "-name", "-web"], 0),
        (&["members", "-name", "detailed"], 0),
        (&["members", "-detailed", "-name", "n1"], 0),
    ] {
        let shown = agent.cli(args).stderr;
        assert_eq!(shown.matches("has no value").count(), count, "{args:?}: {shown}");
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}

#[test]
fn validate_skips_a_line_only_if_a_command_begins_in_a_leading_assignment() {
    for (shell, line, is_valid) in [
        ("system", "v=$(head -n 1); echo $v", true),
        ("system", "a=1 v=`head -n 1`; echo $v", true),
        ("system", "v=1;echo no-such", true),
        ("system", "v=1; /no/such", false),
        ("system", "v=$HOME /no/such", false),
        ("system", "/no/such v=$(date)", false),
        ("none", "v=$(date) true", false),
    ] {
        let shown = run(&format!(
            "validate {FREE_PORTS} -handler-shell={shell} '-event-handler=user={line}'"
        ));
        assert_eq!(shown.contains("is valid"), is_valid, "{line}: {shown}");
    }
}

#[test]
fn an_address_that_is_only_a_port_is_answered_with_the_right_form() {
    for flag in [
        "bind",
        "advertise",
        "advertise-site",
        "via",
        "rpc-addr",
        "http-addr",
        "dns-addr",
    ] {
        for (value, is_port) in [("7946", true), ("127.0.0.1:7946", false), ("0", false)] {
            // The log level stops the agent before it opens a socket.
            let shown = run(&format!("agent -{flag}={value} -log-level=none"));
            let warning =
                format!("-{flag}={value} is read as a host, not a port; write the address as IP:PORT");
            assert_eq!(shown.contains(&warning), is_port, "{shown}");
        }
    }
}

#[test]
fn a_listener_without_a_host_or_port_gets_advice_about_the_form_only() {
    for flag in [
        "-bind=7946",
        "-rpc-addr=7374",
        "-http-addr=127.0.0.1",
        "-dns-addr=127.0.0.1",
    ] {
        let shown = run(&format!("agent {FREE_PORTS} {flag}"));
        assert!(
            shown.contains("Write the address as IP:PORT.") && !shown.contains("NAT"),
            "{shown}"
        );
    }
}

#[test]
fn a_key_file_in_place_of_the_agents_key_points_to_encrypt_file() {
    // The second name is valid base64, so its error is the key's size.
    for name in ["fyrd.key", "mysecret"] {
        let args = format!("agent {FREE_PORTS} -encrypt={name}");
        let shown = run_after(&format!("echo {KEY_32} >{name}"), &args);
        assert!(shown.contains("Pass that file with -encrypt-file"), "{shown}");
        for unwanted in ["keygen", "~", name, KEY_32] {
            assert!(!shown.contains(unwanted), "{shown}");
        }
        assert!(run(&args).contains("keygen"));
    }
}

#[test]
fn a_path_with_a_tilde_in_place_of_the_agents_key_points_to_encrypt_file() {
    let shown = run(&format!("agent {FREE_PORTS} -encrypt=~/fyrd.key"));
    for wanted in ["Pass that file with -encrypt-file", "pass the full path"] {
        assert!(shown.contains(wanted), "{shown}");
    }
    for unwanted in ["keygen", "fyrd.key"] {
        assert!(!shown.contains(unwanted), "{shown}");
    }
}

#[test]
fn a_key_file_as_the_argument_of_keys_gets_advice_to_pass_its_content() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").key(Some(KEY_32)).start();
    let keys = format!("keys -rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let advice = "\"$(cat FILE)\"";
    for verb in [
        "install",
        "use",
        "remove",
        "rotate",
        "rotate -old",
        "use -here",
        "-install",
        "-use",
        "-remove",
    ] {
        let args = format!("{keys} {verb} fyrd.key");
        let shown = run_after(&format!("echo {KEY_32} >fyrd.key"), &args);
        assert!(shown.contains(advice), "{verb}: {shown}");
        assert!(
            !shown.contains("keygen") && !shown.contains(KEY_32),
            "{verb}: {shown}"
        );
        assert!(!run(&args).contains(advice), "{verb}");
    }

    let unknown_key = "A".repeat(32);
    let shown = run_after(
        &format!("touch {unknown_key}"),
        &format!("{keys} use {unknown_key}"),
    );
    assert!(shown.contains("Error") && !shown.contains(advice), "{shown}");
}

#[test]
fn an_unexpanded_tilde_in_a_path_flag_is_explained_once() {
    let count = |shown: &str| shown.matches("The shell has not expanded '~'").count();
    let agent_flags = [
        "-snapshot=~/x",
        "-snapshot=~ann/x",
        "-config-file=~/x",
        "-config-dir=~/x",
        "-encrypt-file=~/x",
        "-keyring-file=~/x",
        "-handler-dir=~/x",
        "-log-file=~/x",
        "-tags-file=~/x",
        "-http-token-file=~/x",
        "-profile=~/x.toml",
        "-rpc-addr=unix:~/x",
        "-template=~/x:y",
        "-template=x:~/y",
    ];
    let mut lines = Vec::from(agent_flags.map(|flag| format!("validate {FREE_PORTS} {flag}")));
    lines.extend([
        format!("agent {FREE_PORTS} -snapshot=~/x"),
        format!("agent {FREE_PORTS} -config-dir=~/x"),
    ]);
    let others = [
        "keygen -out=~/x",
        "members -rpc-addr=unix:~/x",
        "render -members=~/x t",
        "render -snapshot=~/x t",
        "render -members=m -dry-run=~/x t",
        "service install -config-dir=~/x",
        "simulate -profile=~/x.toml",
        "snapshot export s -output=~/x",
    ];
    for line in lines.iter().map(String::as_str).chain(others) {
        let shown = run(line);
        assert_eq!(count(&shown), 1, "{line}: {shown}");
    }

    let shown = run_after(
        "mkdir ./~",
        &format!("validate {FREE_PORTS} -snapshot=~/x -log-file=x~ -node=~a"),
    );
    assert!(count(&shown) == 0 && shown.contains("is valid"), "{shown}");
}

#[test]
fn a_flag_name_in_a_config_file_suggests_the_key_of_that_flag() {
    for (json, advice) in [
        (r#"{"replay": true}"#, "'replay_on_join'?"),
        (r#"{"-Join": []}"#, "'start_join'?"),
        (r#"{"encrypt_file": "k"}"#, "'encrypt_key_file'?"),
        (
            r#"{"disable-compression": true}"#,
            "'enable_compression', with the opposite value?",
        ),
        (r#"{"mdns-iface": "lo"}"#, "'interface' in the object 'mdns'?"),
        (r#"{"mdns": {"iface": "lo"}}"#, "'interface'?"),
        (r#"{"replay_windo": "1m"}"#, "'replay_window'?"),
        (r#"{"mdns": {"join": []}}"#, "for the valid keys"),
        (r#"{"config-dir": "d"}"#, "for the valid keys"),
        (r#"{"": 1}"#, "for the valid keys"),
    ] {
        let shown = run_after(&format!("echo '{json}' >c.json"), "agent -config-file=c.json");
        assert!(shown.contains(advice), "{json}: {shown}");
    }
}

#[test]
#[ignore = "root"]
fn a_command_points_to_the_service_only_if_it_is_installed_and_no_address_is_given() {
    let hosts = Hosts::start(&["alpha"]);
    let assert_advice = |line: &str, names_service: bool| {
        let shown = hosts.succeed(0, &format!("script -qc '{line}' /dev/null"));
        assert_eq!(
            shown.contains("'systemctl status fyrd'"),
            names_service,
            "{line}: {shown}"
        );
        assert_eq!(shown.contains("'fyrd agent'"), !names_service, "{line}: {shown}");
        assert!(shown.contains("-rpc-addr"), "{line}: {shown}");
    };

    assert_advice("fyrd members", true);
    assert_advice("fyrd members -rpc-addr=127.0.0.1:7373", false);
    assert_advice("SERF_RPC_ADDR=127.0.0.1:7373 fyrd members", false);
    // As in a container without systemd.
    assert_advice(
        r#"unshare -m sh -c "mount -t tmpfs none /run/systemd && fyrd members""#,
        false,
    );

    let unreachable = hosts.succeed(0, "script -qc 'unshare -n fyrd members' /dev/null");
    assert!(
        unreachable.contains("Error") && !unreachable.contains("systemctl"),
        "{unreachable}"
    );

    hosts.succeed(0, "rm /usr/lib/systemd/system/fyrd.service");
    assert_advice("fyrd members", false);
}

#[test]
#[ignore = "root"]
fn validate_warns_of_a_script_that_its_user_cannot_run_and_names_a_working_fix() {
    let hosts = Hosts::start(&["alpha"]);
    hosts.succeed(0, "mkdir -m 755 /srv/h && echo '#!/bin/sh' >/srv/h/user");
    let validate = |flag: &str| hosts.succeed(0, &format!("runuser -u fyrd -- fyrd validate {flag}"));
    let handler = "-event-handler=/srv/h/user";

    for (mode, flag) in [(700, handler), (711, handler), (744, "-handler-dir=/srv/h")] {
        hosts.succeed(0, &format!("chgrp root /srv/h/user && chmod {mode} /srv/h/user"));
        let shown = validate(flag);
        let warning = shown.lines().find(|line| line.contains("this user cannot"));
        let (_, advice) = warning.and_then(|line| line.split_once("; run: ")).expect(&shown);
        let (fix, _) = advice
            .split_once(" (if the agent runs with another group")
            .expect(&shown);

        hosts.succeed(0, &format!("{fix} && runuser -u fyrd /srv/h/user"));
        assert!(!validate(flag).contains("this user cannot"), "{mode}");
    }

    hosts.succeed(0, "install -m 4111 /bin/true /srv/h/user");
    assert!(!validate(handler).contains("this user cannot"));

    hosts.succeed(
        0,
        "mount -t tmpfs -o noexec none /srv/h && install /bin/true /srv/h/user",
    );
    assert!(validate(handler).contains("check for a noexec mount"));
}
