//! Upgrades of the Debian package on real hosts. `tests/upgrade/run` begins with the packages of released versions.

use crate::support::hosts::Hosts;

/// Reinstalls the package, which its maintainer scripts treat as an upgrade, and prints their messages.
const UPGRADE_COMMAND: &str =
    "dpkg --install --force-unsafe-io /tmp/package.deb 2>&1 | sed -n '/^fyrd: /,$p'";

const PRINT_MAIN_PID: &str = "systemctl show --property=MainPID --value fyrd";

#[test]
#[ignore = "root"]
fn an_upgrade_restarts_an_agent_unless_it_would_not_start_again() {
    let hosts = Hosts::start(&["alpha"]);
    let on = |script: &str| hosts.succeed(0, script);
    on("useradd --system site; groupadd extra
        install -d -o site /srv/site
        install -m 640 -g extra /dev/null /srv/site/key; fyrd keygen >/srv/site/key
        mkdir -p /etc/systemd/system/fyrd.service.d
        echo '{}' >/etc/fyrd/agent.json");

    // Each row: drop-in lines, a config file, and a command to run before the upgrade.
    let table = [
        (
            "SupplementaryGroups=extra",
            r#"{"encrypt_key_file": "/srv/site/key", "event_handlers": ["user:deploy=/opt/app/bin/deploy"]}"#,
            "",
        ),
        (
            "User=site\nStateDirectory=site\nExecStart=\nExecStart=/usr/bin/fyrd agent -config-dir=/srv/site",
            r#"{"no such key": "in a directory that the agent does not read"}"#,
            "",
        ),
        // The snapshot's last run had a key.
        (
            "ExecReload=\nExecReload=/bin/false",
            r#"{"encrypt_verify_incoming": false}"#,
            "",
        ),
        ("", "{}", "systemctl stop dbus.socket dbus"),
    ];
    for (lines, configuration, preparation) in table {
        on(&format!(
            "printf '[Service]\n%s\n' '{lines}' >/etc/systemd/system/fyrd.service.d/site.conf
            echo '{configuration}' >/etc/fyrd/site.json
            systemctl daemon-reload; systemctl restart fyrd; {preparation}"
        ));
        let before = on(PRINT_MAIN_PID);
        let output = on(UPGRADE_COMMAND);
        let mut messages = output.lines().filter_map(|line| line.strip_prefix("fyrd: "));
        assert!(
            messages.all(|message| message.starts_with("warning: ")),
            "{lines} {preparation}: {output}"
        );
        assert_ne!(on(PRINT_MAIN_PID), before, "{lines} {preparation}");
        on("systemctl is-active fyrd");
    }

    on(r#"echo '{"nodename": "x"}' >/etc/fyrd/site.json"#);
    let before = on(PRINT_MAIN_PID);
    let output = on(UPGRADE_COMMAND);
    assert!(output.contains("line 1: unknown key 'nodename'"), "{output}");
    assert!(output.contains("the old version keeps running"), "{output}");
    assert_eq!(on(PRINT_MAIN_PID), before);
}

#[test]
#[ignore = "root"]
fn an_upgrade_names_a_handler_that_the_new_agent_skips() {
    let hosts = Hosts::start(&["alpha"]);
    let on = |script: &str| hosts.succeed(0, script);
    on(r#"mkdir /srv/handlers
        printf '#!/bin/sh\n# fyrd-on: user\ntrue\n' | install -m 755 /dev/stdin /srv/handlers/deploy
        echo "{\"handler_dir\": \"/srv/handlers\", \"encrypt_key\": \"$(fyrd keygen)\"}" >/etc/fyrd/agent.json
        chown root:fyrd /etc/fyrd/agent.json; chmod 640 /etc/fyrd/agent.json
        systemctl restart fyrd"#);
    assert_eq!(on(UPGRADE_COMMAND), "");

    on("echo '# fyrd-once: yes' >>/srv/handlers/deploy");
    let output = on(UPGRADE_COMMAND);
    assert!(output.contains("line 4 has fyrd-once"), "{output}");
}

/// dpkg calls postinst with the same arguments in both cases.
#[test]
#[ignore = "root"]
fn a_reinstalled_agent_starts_if_enabled_and_an_upgrade_starts_no_stopped_one() {
    let hosts = Hosts::start(&["alpha"]);
    let on = |script: &str| hosts.succeed(0, script);
    let state = || on("systemctl is-active fyrd fyrd-leave || true");
    on("echo '{}' >/etc/fyrd/agent.json; systemctl enable --now fyrd");
    assert_eq!(state(), "active\nactive\n");

    on("dpkg --remove fyrd");
    assert_eq!(state(), "inactive\ninactive\n");
    assert_eq!(on(UPGRADE_COMMAND), "");
    assert_eq!(state(), "active\nactive\n");

    on("systemctl stop fyrd");
    assert_eq!(on(UPGRADE_COMMAND), "");
    assert_eq!(state(), "inactive\ninactive\n");

    on("systemctl disable fyrd; dpkg --remove fyrd");
    assert_eq!(on(UPGRADE_COMMAND), "");
    assert_eq!(state(), "inactive\ninactive\n");
}

#[test]
#[ignore = "root"]
fn a_handler_that_upgrades_the_package_finishes() {
    let hosts = Hosts::start(&["alpha"]);
    let script = include_str!("../../upgrade/by_handler.sh");
    hosts.succeed(0, &format!("set -- /tmp/package.deb /tmp/package.deb\n{script}"));
}
