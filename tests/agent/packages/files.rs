//! The packaged files work with the programs that read them.

use std::path::{Path, PathBuf};
use std::process::Output;

use crate::support::hosts::Hosts;
use crate::support::tier::tool;
use crate::support::{Kind, until};

fn dist(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("dist").join(name)
}

fn run(program: &str, args: &[&str]) -> Output {
    tool(program)
        .args(args)
        .output()
        .unwrap_or_else(|error| panic!("{program} is needed for this test, tests/run installs it: {error}"))
}

/// systemd checks that the binary exists, so the copy of the unit points to the test build.
#[test]
#[ignore = "tools"]
fn the_units_are_valid_and_the_agent_is_well_confined() {
    let unit = std::fs::read_to_string(dist("systemd/fyrd.service")).expect("the unit");
    assert!(unit.contains("ExecStart=/usr/bin/fyrd agent"));
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("fyrd.service");
    std::fs::write(&path, unit.replace("/usr/bin/fyrd", Kind::Fyrd.program())).expect("a copy");
    let path = path.to_str().expect("a path");
    let leave = directory.path().join("fyrd-leave.service");
    std::fs::copy(dist("systemd/fyrd-leave.service"), &leave).expect("a copy");
    let leave = leave.to_str().expect("a path");

    let verified = run("systemd-analyze", &["verify", "--man=no", path, leave]);
    assert!(verified.status.success(), "{verified:?}");
    assert_eq!(String::from_utf8_lossy(&verified.stderr), "");

    let secure = ["security", "--offline=yes", "--threshold=25", path];
    let secure = run("systemd-analyze", &secure);
    assert!(
        secure.status.success(),
        "{}",
        String::from_utf8_lossy(&secure.stdout)
    );
}

#[test]
#[ignore = "root"]
fn checks_see_the_processes_of_the_host_and_the_status_names_those_that_fail() {
    let hosts = Hosts::cluster(&["web"]);
    let commands = [
        "pidof nginx",
        "pgrep nginx",
        "ps aux | grep '[n]ginx: master'",
        "systemctl is-active nginx",
    ];
    let check = |(index, command)| serde_json::json!({"name": format!("c{index}"), "command": command, "interval": "1s", "fall": 1});
    let checks: Vec<_> = commands.iter().enumerate().map(check).collect();
    let settings = serde_json::json!({ "checks": checks }).to_string();
    let settings = settings.replace('\'', "'\\''");
    hosts.succeed(
        0,
        &format!("echo '{settings}' >/etc/fyrd/checks.json; systemctl start nginx; systemctl reload fyrd"),
    );

    let count = |state: &str| {
        let script = format!("fyrd info | grep -c ' = {state} since ' || true");
        hosts.succeed(0, &script).trim() == commands.len().to_string()
    };
    until("all checks pass", || count("passing"));

    hosts.succeed(0, "systemctl stop nginx");
    until("all checks fail", || count("failing"));
    until("the status names them", || {
        let status = hosts.run(0, "systemctl status fyrd");
        String::from_utf8_lossy(&status.stdout)
            .contains("out of service: checks are failing (c0, c1, c2, c3)")
    });
}

#[test]
#[ignore = "tools"]
fn sysusers_creates_the_fyrd_user() {
    let path = dist("sysusers/fyrd.conf");
    let root = tempfile::tempdir().expect("a temporary directory");
    std::fs::create_dir(root.path().join("etc")).expect("a directory");
    let root = format!("--root={}", root.path().display());
    let inline = std::fs::read_to_string(path).expect("the user's definition");
    let directory = Path::new(root.trim_start_matches("--root=")).join("usr/lib/sysusers.d");
    std::fs::create_dir_all(&directory).expect("a directory");
    std::fs::write(directory.join("fyrd.conf"), inline).expect("a copy");

    let made = run("systemd-sysusers", &[&root]);
    assert!(made.status.success(), "{made:?}");
    let passwd = std::fs::read_to_string(directory.join("../../../etc/passwd")).expect("users");
    assert!(
        passwd.contains("fyrd:x:") && passwd.contains(":/var/lib/fyrd:"),
        "{passwd}"
    );
}

#[test]
#[ignore = "root"]
fn a_booting_host_is_out_of_service_until_its_web_server_has_started() {
    let hosts = Hosts::cluster(&["web"]);
    let on = |script: &str| hosts.succeed(0, script);
    let waits = || on("journalctl --sync; journalctl -u fyrd | grep -c 'until its web servers' || true");
    hosts.reboot(0);
    assert_eq!(waits(), "0\n", "a host without a web server does not wait");

    // The web server starts only once it has seen the tag. It is ordered after the agent, or starts in parallel.
    for (order, boots) in [("After=fyrd.service", "1\n"), ("", "2\n")] {
        on(&format!(
            r#"mkdir -p /etc/systemd/system/nginx.service.d
            cat >/etc/systemd/system/nginx.service.d/slow.conf <<'CONF'
[Unit]
{order}
[Service]
TimeoutStartSec=40
ExecStartPre=/bin/sh -c 'until fyrd members -tag unready=booting | grep web; do sleep 0.2; done'
CONF
            systemctl enable nginx"#
        ));
        hosts.reboot(0);
        on("systemctl is-active nginx");
        until("the host is in service", || {
            !on("fyrd members").contains("unready")
        });
        on("systemctl restart fyrd; systemctl stop fyrd; systemctl start fyrd");
        assert_eq!(waits(), boots, "only a boot waits: {order}");
    }

    assert_eq!(
        on("journalctl -u fyrd | grep -c 'have not started within' || true"),
        "0\n"
    );
}

#[test]
#[ignore = "root"]
fn from_serf_carries_everything_over_or_changes_nothing() {
    let hosts = Hosts::start(&["web"]);
    hosts.succeed(0, include_str!("../../from_serf.sh"));
}

#[test]
#[ignore = "root"]
fn other_users_cannot_enter_the_tmpdir_of_handlers() {
    let hosts = Hosts::start(&["web"]);
    hosts.succeed(
        0,
        r#"echo '{"event_handlers": ["member-join=mktemp >/run/fyrd/file"]}' >/etc/fyrd/agent.json
        install -d -o fyrd -g fyrd -m 1777 /var/cache/fyrd-tmp /var/cache/fyrd-tmp/old
        systemctl start fyrd"#,
    );
    until("the handler has run", || {
        hosts.run(0, "test -s /run/fyrd/file").status.success()
    });
    let modes = hosts.succeed(0, "cd $(dirname $(cat /run/fyrd/file)); stat -c %a . ../old");
    assert_eq!(modes, "700\n700\n");
}
