//! The state that a packaged agent keeps when systemd restarts it, and when its host loses power.

use std::thread;

use crate::support::hosts::{EVENTS, Hosts};
use crate::support::{TIMEOUT, eventually, until};

/// Sends user events from the first host, a tenth of a second apart, with these numbers as payloads.
fn send(hosts: &Hosts, first: u32, last: u32) {
    let script = "fyrd event -coalesce=false tick $i >/dev/null; sleep 0.1";
    hosts.succeed(0, &format!("for i in $(seq {first} {last}); do {script}; done"));
}

/// Waits until a host has handled all events up to this number, and fails if it has handled one twice.
#[track_caller]
fn assert_each_handled_once(hosts: &Hosts, host: usize, last: u32) {
    let all: Vec<u32> = (1..=last).collect();
    let handled = eventually("all events are handled", TIMEOUT, || {
        let text = hosts.succeed(host, &format!("cat {EVENTS} || true"));
        let mut handled: Vec<u32> = text.lines().flat_map(str::parse).collect();
        handled.sort_unstable();
        let missing: Vec<&u32> = all.iter().filter(|number| !handled.contains(number)).collect();
        if missing.is_empty() {
            Ok(handled)
        } else {
            Err(format!("missing: {missing:?}"))
        }
    });
    assert_eq!(handled, all, "some events are handled twice");
}

#[test]
#[ignore = "root"]
fn a_restart_by_systemd_loses_no_user_event() {
    let hosts = Hosts::cluster(&["alpha", "beta"]);
    thread::scope(|scope| {
        let sender = scope.spawn(|| send(&hosts, 1, 80));
        while !sender.is_finished() {
            hosts.succeed(1, "systemctl restart fyrd; sleep 1");
        }
    });
    assert_each_handled_once(&hosts, 1, 80);
}

#[test]
#[ignore = "root"]
fn a_host_returns_with_its_state_after_a_power_cut() {
    let hosts = Hosts::cluster(&["alpha", "beta"]);
    send(&hosts, 1, 10);
    assert_each_handled_once(&hosts, 1, 10);

    // The agent has to find the cluster again from its snapshot.
    hosts.succeed(
        1,
        "sed -i 's/\"retry_join\":\\[[^]]*\\]/\"retry_join\":[]/' /etc/fyrd/test.json; sleep 1",
    );
    hosts.set_power(1, false);
    send(&hosts, 11, 20);
    hosts.set_power(1, true);

    assert_each_handled_once(&hosts, 1, 20);
    let seen = hosts.succeed(0, "fyrd members -status=alive");
    assert!(seen.contains("beta"), "{seen}");
}

/// The web server is ordered after the agent. When it stops, it saves the other host's member list.
#[test]
#[ignore = "root"]
fn a_host_leaves_at_shutdown_before_its_web_server_whatever_their_order() {
    let hosts = Hosts::cluster(&["alpha", "beta"]);
    hosts.succeed(
        0,
        r#"echo '{"http_addr": "10.0.0.1:7380"}' >/etc/fyrd/http.json; systemctl restart fyrd"#,
    );
    hosts.succeed(
        1,
        r#"mkdir -p /etc/systemd/system/nginx.service.d
        printf '[Unit]\nAfter=fyrd.service\n[Service]\nExecStop=\nExecStop=%s\n' \
            '/usr/bin/curl -sS -o /root/members http://10.0.0.1:7380/v1/members' >/etc/systemd/system/nginx.service.d/a.conf
        systemctl daemon-reload
        systemctl enable --now nginx"#,
    );

    hosts.reboot(1);
    let state = hosts.run(1, "systemctl is-active fyrd nginx");
    assert_eq!(String::from_utf8_lossy(&state.stdout), "active\nactive\n");
    let members: serde_json::Value =
        serde_json::from_str(&hosts.succeed(1, "cat /root/members")).expect("members");
    let beta = members["members"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|member| member["name"] == "beta");
    assert_eq!(
        beta.map(|beta| &beta["status"]),
        Some(&"left".into()),
        "{members}"
    );
    until("it is back", || {
        hosts.succeed(0, "fyrd members -status=alive").contains("beta")
    });
}

/// The order is that of docs/operations.md#boot-and-shutdown-order.
#[test]
#[ignore = "root"]
fn a_unit_that_starts_after_the_leave_unit_can_send_an_event_at_shutdown() {
    let hosts = Hosts::cluster(&["alpha", "beta"]);
    hosts.succeed(
        1,
        r#"printf '[Unit]\nAfter=%s\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStop=%s\n[Install]\nWantedBy=%s\n' \
            fyrd-leave.service '/usr/bin/fyrd event stopping 1' multi-user.target >/etc/systemd/system/app.service
        systemctl enable --now app"#,
    );

    // The second shutdown follows a boot with this order.
    for sent in ["1\n", "1\n1\n"] {
        hosts.reboot(1);
        until("the event has arrived", || {
            hosts.run(0, &format!("cat {EVENTS}")).stdout == sent.as_bytes()
        });
        until("it is back", || {
            hosts.succeed(0, "fyrd members -status=alive").contains("beta")
        });
    }
}
