//! The handlers of `examples/handlers`, on real hosts with the package. The submodules test one script each.

mod deploy;
mod notify;
mod rolling_restart;
mod units;

use std::process::Command;

use crate::support::hosts::Hosts;
use crate::support::{CommandOutput, run_in_parallel, until};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/handlers");

/// A webhook server for the first host, which appends each POST body to a file.
const WEBHOOK_SERVER: &str = r#"
import http.server
class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        open("/root/told", "ab").write(body + b"\n")
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("10.0.0.1", 9000), Hook).serve_forever()
"#;

/// The polkit rule from the examples' README, adapted to this test's service.
fn polkit_rule() -> String {
    let page = include_str!("../../../examples/handlers/README.md");
    let (_, rule) = page.split_once("```js\n").expect("the rule");
    let (rule, _) = rule.split_once("\n```").expect("the end of the rule");
    rule.replace("nginx.service", "web.service")
}

fn output_of(command: &mut Command) -> CommandOutput {
    let output = command.output().expect("the command starts");
    CommandOutput {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

const WEB_HOSTS: [usize; 3] = [1, 2, 3];

fn start() -> Hosts {
    let hosts = Hosts::cluster(&["hook", "w1", "w2", "w3"]);
    hosts.succeed(
        0,
        &format!("systemd-run --unit=hook python3 -c '{WEBHOOK_SERVER}'"),
    );
    run_in_parallel(&[0, 1, 2, 3], |&host| {
        let directory = hosts.root(host).join("etc/fyrd/handlers");
        let copied = Command::new("cp")
            .arg("-r")
            .arg(EXAMPLES)
            .arg(&directory)
            .status();
        assert!(copied.is_ok_and(|status| status.success()), "cp");

        let role = if host == 0 { "hook" } else { "web" };
        let rule = polkit_rule();
        hosts.succeed(
            host,
            &format!(
                r#"mkdir -p /etc/polkit-1/rules.d /etc/systemd/system/fyrd.service.d
                cat >/etc/polkit-1/rules.d/50-fyrd.rules <<'RULE'
{rule}
RULE
                printf '[Service]\nEnvironment=HOOK=http://10.0.0.1:9000/ CALM=2\n' >/etc/systemd/system/fyrd.service.d/hook.conf
                printf '[Service]\nExecStart=/usr/bin/python3 -m http.server 8080\n' >/etc/systemd/system/web.service
                chown -R root: /etc/fyrd/handlers
                echo '{{"handler_dir": "/etc/fyrd/handlers", "tags": {{"role": "{role}"}}}}' >/etc/fyrd/handlers.json
                systemctl daemon-reload
                systemctl start web
                systemctl restart fyrd"#
            ),
        );
    });

    for host in 0..4 {
        until("the cluster is whole again", || {
            hosts
                .run(
                    host,
                    "test \"$(fyrd members -status=alive -tag=role='.+' | wc -l)\" = 4",
                )
                .status
                .success()
        });
    }
    hosts
}

#[test]
#[ignore = "root"]
fn the_example_handlers_answer_queries_restart_services_and_report_failures() {
    let hosts = start();
    let list = hosts.succeed(1, "fyrd handlers list");
    assert!(!list.contains("ignored"), "{list}");
    for (query, answer) in [("load", "."), ("facts", "\"processors\""), ("units", "none")] {
        let answers = hosts.succeed(0, &format!("fyrd query -wait=4 -no-ack {query}"));
        assert_eq!(answers.matches(answer).count().min(4), 4, "{query}: {answers}");
    }

    // Each host restarts its service, one after the other, and is in service again afterwards.
    let started = "systemctl show -p ExecMainStartTimestampMonotonic --value web";
    let before = WEB_HOSTS.map(|host| hosts.succeed(host, started));
    hosts.succeed(0, "fyrd event rolling-restart web.service");
    let after = || {
        WEB_HOSTS.map(|host| {
            hosts
                .succeed(host, started)
                .trim()
                .parse::<u64>()
                .expect("a time")
        })
    };
    until("all have restarted", || {
        let times = after();
        times
            .iter()
            .zip(&before)
            .all(|(after, before)| after.to_string() != before.trim())
    });
    let times = after();
    assert!(times.is_sorted(), "one after the other: {times:?}");
    until("no host is drained", || {
        hosts.succeed(0, "fyrd members -tag=drain='.+'").trim().is_empty()
    });

    // The webhook is called once for a failure.
    hosts.set_power(3, false);
    let failure_posts = || hosts.succeed(0, "grep member-failed /root/told || :");
    until("the hook is told", || failure_posts().contains("w3"));
    assert_eq!(failure_posts().lines().count(), 1, "{}", failure_posts());

    // A service that fails to start halts the rolling restart.
    hosts.succeed(
        1,
        "printf '[Service]\\n\
         ExecStart=/usr/bin/false\\n\
         Type=oneshot\\n\
         ' >/etc/systemd/system/web.service; systemctl daemon-reload",
    );
    let second = hosts.succeed(2, started);
    hosts.succeed(0, "fyrd event rolling-restart web.service");
    until("w1 stays drained", || {
        hosts.succeed(0, "fyrd members -tag=drain='.+'").contains("w1")
    });
    until("the failure is an event", || {
        hosts
            .run(0, "grep -q 'does not start' /var/lib/fyrd/events")
            .status
            .success()
    });
    assert_eq!(hosts.succeed(2, started), second);
}
