//! Health checks and drains: how the cluster learns that a host is not ready.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::http::{FLAG, get, request};
use crate::support::{Agent, AgentBuilder, CommandOutput, Kind, TIMEOUT, eventually, until, wait_all_alive};

const CONFIG: &str = "conf/checks.json";

/// A check that passes while the agent's directory has this file.
fn file_check(name: &str) -> String {
    format!(r#"{{"name": "{name}", "command": "cat {name}", "interval": "1s", "fall": 1}}"#)
}

fn config(checks: &[String]) -> String {
    format!(r#"{{"checks": [{}]}}"#, checks.join(","))
}

fn builder(name: &str, checks: &[String]) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file(CONFIG, &config(checks))
        .arg("-config-dir=conf")
}

/// The value of a member's tag, as `seen_by` sees it.
fn tag(seen_by: &Agent, member: &str, tag: &str) -> Result<Option<String>, String> {
    let members = seen_by.members()?;
    let member = members.into_iter().find(|found| found.name == member);
    Ok(member.ok_or("no such member")?.tags.remove(tag))
}

#[track_caller]
fn wait_for_tag(seen_by: &Agent, member: &str, name: &str, value: Option<&str>) {
    eventually(
        &format!("{name} of {member} is {value:?}"),
        TIMEOUT,
        || match tag(seen_by, member, name)? {
            found if found.as_deref() == value => Ok(()),
            found => Err(format!("{found:?}")),
        },
    );
}

#[track_caller]
fn reload(agent: &Agent, settings: &str) {
    let message = "Configuration reloaded";
    let before = agent.log_count(message);
    agent.write(CONFIG, settings);
    agent.signal("HUP");
    agent.wait_for_log_count(message, before + 1);
}

#[test]
fn check_results_propagate_to_the_cluster() {
    let other = AgentBuilder::new(Kind::Fyrd, "other").arg(FLAG).start();
    let host = builder("host", &[file_check("web"), file_check("disk")])
        .with_file("web", "first\n\nlast\n")
        .with_file("disk", "")
        .arg(FLAG)
        .join(&other)
        .start();
    wait_all_alive(&[&host, &other]);
    assert_eq!(tag(&other, "host", "unready"), Ok(None));
    assert_eq!(get(&host, "/readyz").body, "ready\n");

    std::fs::remove_file(host.file("web")).unwrap();
    wait_for_tag(&other, "host", "unready", Some("web"));
    std::fs::remove_file(host.file("disk")).unwrap();
    wait_for_tag(&other, "host", "unready", Some("web,disk"));
    let stranger = request(&host, "GET", "/readyz", &["Host: evil.example"]);
    assert_eq!(
        (stranger.status, stranger.body.as_str()),
        (503, "not ready: failing checks: web, disk\n")
    );
    let ready = get(&other, "/v1/members?ready=true").json();
    assert_eq!(ready["members"].as_array().map(Vec::len), Some(1), "{ready}");
    let metrics = get(&host, "/metrics").body;
    assert!(
        metrics.contains("fyrd_check_passing{check=\"web\"} 0.0"),
        "{metrics}"
    );

    host.write("web", "first\n\nlast\n");
    wait_for_tag(&other, "host", "unready", Some("disk"));
    let this = get(&host, "/v1/self").json();
    let (web, disk) = (&this["checks"][0], &this["checks"][1]);
    assert_eq!((&web["name"], &web["state"]), (&"web".into(), &"passing".into()));
    assert_eq!(
        (&web["first_line"], &web["last_line"]),
        (&"first".into(), &"last".into())
    );
    assert_eq!(
        (&disk["state"], &disk["failure"]),
        (&"failing".into(), &"exit status 1".into())
    );
    assert!(
        disk["since"].as_str() > Some("2020") && disk["seconds"].is_f64(),
        "{disk}"
    );
    let info = host.info().remove("checks").unwrap_or_default();
    assert!(info["disk"].starts_with("failing since "), "{info:?}");
    assert!(
        info["disk"].contains("exit status 1: cat: disk: No such file"),
        "{info:?}"
    );
}

#[test]
fn a_host_with_failing_checks_never_appears_ready() {
    let seen = "-event-handler=member-join,member-update=cat >>seen";
    let other = AgentBuilder::new(Kind::Fyrd, "other").arg(seen).start();
    let slow = r#"{"name": "slow", "command": "sleep 3600", "timeout": "1h"}"#.to_owned();

    let start = Instant::now();
    let host = builder("host", &[file_check("web"), slow]).join(&other).start();
    assert!(
        start.elapsed() >= Duration::from_secs(10),
        "it waits for the slow check"
    );
    assert!(start.elapsed() < Duration::from_secs(40), "but not for ever");
    host.wait_for_log("Check slow is marked as failing: no result after 10s");
    wait_for_tag(&other, "host", "unready", Some("web,slow"));

    // A join event that is still queued for its handler would pick up the newer tags.
    eventually("the handler has seen the join", TIMEOUT, || {
        let seen = other.read("seen");
        seen.contains("host\t").then_some(()).ok_or(seen)
    });

    host.write("web", "");
    wait_for_tag(&other, "host", "unready", Some("slow"));
    eventually("the handler has seen both", TIMEOUT, || {
        let lines = other.lines("seen");
        let of_host: Vec<&String> = lines.iter().filter(|line| line.starts_with("host\t")).collect();
        match of_host.as_slice() {
            [first, .., last] if last.ends_with("unready=slow") => {
                assert!(first.ends_with("unready=web,slow"), "{lines:?}");
                Ok(())
            }
            _ => Err(format!("{lines:?}")),
        }
    });
}

/// Serf coalesces events for up to three seconds, and passes only each member's last event to its handlers.
#[test]
#[ignore = "tools"]
fn serf_handlers_see_the_join_of_a_host_that_becomes_ready_at_once() {
    let fyrd = AgentBuilder::new(Kind::Fyrd, "fyrd").start();
    let serf = AgentBuilder::new(Kind::Serf, "serf").arg("-event-handler=member-join=cat >>joined");
    let serf = serf.join(&fyrd).start();
    let host = builder("host", &[file_check("web")]).join(&fyrd).start();

    host.write("web", "");
    wait_for_tag(&serf, "host", "unready", None);
    eventually("the handler of Serf has seen the host", TIMEOUT, || {
        let joined = serf.read("joined");
        joined.contains("host\t").then_some(()).ok_or(joined)
    });
}

#[test]
fn check_commands_that_hang_fork_or_flood_output_are_contained_and_logged() {
    let check = |name: &str, command: &str| {
        // The log has only the first failure of a check, and on a busy machine any command can take a second.
        let timeout = if name == "hangs" { "1s" } else { "1h" };
        format!(
            r#"{{"name": "{name}", "command": "{command}", "interval": "1s", "timeout": "{timeout}", "fall": 1}}"#
        )
    };
    let host = builder(
        "host",
        &[
            check(
                "hangs",
                "trap '' TERM; sleep 3600 & echo $! >>started; wait; wait",
            ),
            check(
                "forks",
                "sleep 3600 & echo $! >>started; sleep 3600 & echo $! >>started; exit 3",
            ),
            check("prints", "yes | head -c 10000000; exit 4"),
            check("missing", "no-such-program --at-all"),
        ],
    )
    .start();

    host.wait_for_log("Check hangs is failing: timed out after 1s");
    host.wait_for_log("Check forks is failing: exit status 3");
    host.wait_for_log("Check prints is failing: exit status 4, output: y | y | y");
    host.wait_for_log("Check missing is failing: exit status 127 (not found), output: ");
    wait_for_tag(&host, "host", "unready", Some("hangs,forks,prints,missing"));

    eventually("each has run some times", TIMEOUT, || {
        match host.lines("started").len() {
            12.. => Ok(()),
            count => Err(format!("{count} runs")),
        }
    });
    assert!(host.log().len() < 20_000, "{}", host.log().len());

    // The checks in progress account for at most three processes.
    let alive = || {
        let started = host.lines("started");
        let runs =
            |pid: &&String| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
        started.iter().filter(runs).count()
    };
    eventually("ended runs leave nothing", TIMEOUT, || match alive() {
        ..=3 => Ok(()),
        count => Err(format!("{count} are left")),
    });

    host.signal("INT");
    eventually("nothing is left", TIMEOUT, || match alive() {
        0 => Ok(()),
        count => Err(format!("{count} are left")),
    });
}

#[test]
fn the_unready_tag_is_read_only_and_removed_with_the_last_check() {
    let mut host = builder("host", &[file_check("web")])
        .with_file("tags", r#"{"unready": "old", "role": "web"}"#)
        .arg("-tags-file=tags")
        .start();
    wait_for_tag(&host, "host", "unready", Some("web"));
    host.wait_for_log("The tag 'unready' in tags is kept in the file, but not advertised");

    for change in ["-set=unready=", "-delete=unready"] {
        let refused = host.cli(&["tags", change]);
        assert!(
            refused.code == Some(1) && refused.stdout.contains("lists the failing checks"),
            "{refused:?}"
        );
    }

    host.cli(&["tags", "-set=dc=x"]).success();
    // The user's own tag of this name stays in the file.
    let kept = "{\n  \"dc\": \"x\",\n  \"role\": \"web\",\n  \"unready\": \"old\"\n}";
    assert_eq!(host.read("tags"), kept);

    host.kill();
    host.write("web", "");
    host.restart();
    wait_for_tag(&host, "host", "unready", None);
    assert_eq!(tag(&host, "host", "dc"), Ok(Some("x".to_owned())));

    std::fs::remove_file(host.file("web")).unwrap();
    wait_for_tag(&host, "host", "unready", Some("web"));
    reload(&host, "{}");
    wait_for_tag(&host, "host", "unready", None);
    // The tag returns with a new check, which the reload runs immediately.
    reload(&host, &config(&[file_check("other")]));
    wait_for_tag(&host, "host", "unready", Some("other"));
    assert_eq!(host.read("tags"), kept);
}

#[test]
fn a_new_check_sees_the_tags_of_the_same_reload() {
    let host = builder("host", &[]).start();
    let check = r#"{"name": "web", "command": "test \"$SERF_TAG_HTTP\" = 8080"}"#;
    let tags = r#"{"tags": {"http": "8080"}, "#;
    reload(&host, &config(&[check.to_owned()]).replacen('{', tags, 1));
    host.wait_for_log("Check web is passing");
    assert_eq!(host.log_count("Check web is failing"), 0);
}

#[test]
fn the_tag_size_limit_reserves_space_for_the_unready_tag() {
    let checks: Vec<String> = (10..30)
        .map(|number| file_check(&format!("check-number-{number}")))
        .collect();
    let host = builder("host", &checks).start();
    let all = (10..30)
        .map(|number| format!("check-number-{number}"))
        .collect::<Vec<_>>()
        .join(",");
    wait_for_tag(&host, "host", "unready", Some(&all));

    let set = |length: usize| host.cli(&["tags", &format!("-set=a={}", "x".repeat(length))]);
    set(300).success();
    wait_for_tag(&host, "host", "unready", Some("many"));
    let refused = set(500);
    assert!(
        refused.code == Some(1)
            && refused
                .stdout
                .contains("exceeds limit of 512 bytes, including the space that health checks reserve"),
        "{refused:?}"
    );
    set(1).success();
    wait_for_tag(&host, "host", "unready", Some(&all));

    // A configuration that leaves no room is refused as a whole.
    let tag = "x".repeat(495);
    let full = config(&[file_check("web")]).replacen('{', &format!(r#"{{"tags": {{"b": "{tag}"}}, "#), 1);
    host.write(CONFIG, &full);
    host.signal("HUP");
    host.wait_for_log("Failed to update tags: Encoded length of tags exceeds limit");
    wait_for_tag(&host, "host", "unready", Some(&all));
    let directory = format!("-config-dir={}", host.file("conf").display());
    let found = Kind::Fyrd.run(&[
        "validate",
        "-bind=127.0.0.1:0",
        "-rpc-addr=127.0.0.1:0",
        &directory,
    ]);
    assert!(
        found.code == Some(1)
            && found
                .stdout
                .contains("including the space that health checks reserve"),
        "{found:?}"
    );
}

#[test]
fn the_unready_tag_is_removed_once_flapping_checks_pass() {
    let other = AgentBuilder::new(Kind::Fyrd, "other").start();
    let flap = |name: &str, odd: u8| {
        format!(
            r#"{{"name": "{name}", "command": "echo >>{name}; test -e calm || test $(( $(wc -l <{name}) % 2 )) = {odd}", "interval": "1s", "fall": 1}}"#
        )
    };
    let host = builder("host", &[flap("a", 0), flap("b", 1)])
        .join(&other)
        .start();

    eventually("both have changed some times", TIMEOUT, || {
        match (
            host.log_count("Check a is passing"),
            host.log_count("Check b is passing"),
        ) {
            (2.., 2..) => Ok(()),
            times => Err(format!("{times:?}")),
        }
    });

    host.write("calm", "");
    wait_for_tag(&other, "host", "unready", None);
    host.wait_for_log_count("Check a is passing", 2);
    assert_eq!(host.log_count("Failed to publish the failing checks"), 0);
}

#[test]
fn a_drain_propagates_immediately_and_survives_a_restart() {
    let other = AgentBuilder::new(Kind::Fyrd, "other").start();
    let mut kept = AgentBuilder::new(Kind::Fyrd, "kept")
        .args(["-snapshot=snapshot", FLAG])
        .join(&other)
        .start();
    wait_all_alive(&[&other, &kept]);

    let start = Instant::now();
    let drained = kept.cli(&["drain", "-reason=new disk", "-wait=1s"]);
    assert!(start.elapsed() >= Duration::from_secs(1));
    assert_eq!(drained.stderr, "", "{drained:?}");
    assert_eq!(
        tag(&other, "kept", "drain"),
        Ok(Some("new disk".to_owned())),
        "{drained:?}"
    );
    assert_eq!(get(&kept, "/readyz").body, "not ready: this host is drained\n");

    kept.kill();
    kept.restart();
    wait_for_tag(&other, "kept", "drain", Some("new disk"));

    assert_eq!(
        kept.cli(&["drain", "-off"]).success(),
        "This host is in service\n"
    );
    wait_for_tag(&other, "kept", "drain", None);
    kept.kill();
    kept.restart();
    wait_for_tag(&kept, "kept", "drain", None);

    let warning = other.cli(&["drain", "-wait=0s"]).stderr;
    assert!(
        warning.contains("neither a snapshot nor a tags file"),
        "{warning}"
    );
    wait_for_tag(&kept, "other", "drain", Some("maintenance"));
}

#[test]
fn the_ready_filter_lists_all_hosts_when_too_few_are_ready() {
    let database = tempfile::tempdir().unwrap();
    let down = database.path().join("down");
    let check = format!(
        r#"{{"name": "database", "command": "test ! -e {}", "interval": "1s", "fall": 1}}"#,
        down.display()
    );
    let first = builder("1", std::slice::from_ref(&check)).arg(FLAG).start();
    let join = |name: u32| {
        builder(&name.to_string(), std::slice::from_ref(&check))
            .join(&first)
            .start()
    };
    let others: Vec<Agent> = (2..=8).map(join).collect();
    wait_all_alive(&[&[&first], others.iter().collect::<Vec<_>>().as_slice()].concat());

    // The number of hosts in the list, and of those that are ready.
    let count_hosts = || {
        let list = get(&first, "/v1/members?ready=0.5").json();
        let list = list["members"].as_array().expect("a list").clone();
        (
            list.len(),
            list.iter().filter(|member| member["ready"] == true).count(),
        )
    };
    let mut seen = BTreeSet::new();
    let mut wait_for_ready = |ready: usize| {
        until("all hosts have noticed", || {
            let now = count_hosts();
            seen.insert(now);
            now == (8, ready)
        });
    };

    wait_for_ready(8);
    std::fs::write(&down, "").unwrap();
    wait_for_ready(0);
    std::fs::remove_file(&down).unwrap();
    wait_for_ready(8);

    let expected = |&(listed, ready): &(usize, usize)| listed == if ready >= 4 { ready } else { 8 };
    assert!(seen.len() > 2 && seen.iter().all(expected), "{seen:?}");
}

/// Runs `drain -off` in a thread, because it blocks until the checks pass.
fn end_drain(agent: &Agent, timeout: &str) -> std::thread::JoinHandle<CommandOutput> {
    let rpc = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let timeout = format!("-timeout={timeout}");
    std::thread::spawn(move || Kind::Fyrd.run(&["drain", "-off", &rpc, &timeout]))
}

#[test]
fn ending_a_drain_waits_for_fresh_check_results() {
    let check = r#"{"name": "web", "command": "cat up", "interval": "1h"}"#.to_owned();
    let other = AgentBuilder::new(Kind::Fyrd, "other").start();
    let mut host = builder("host", &[check])
        .with_file("up", "")
        .arg("-snapshot=snapshot")
        .join(&other)
        .start();
    let drain = |host: &Agent| {
        host.cli(&["drain", "-wait=0s", "-reason=disk"]).success();
        wait_for_tag(&other, "host", "drain", Some("disk"));
    };
    let set_server_up = |host: &Agent, is_up: bool| {
        if is_up {
            host.write("up", "")
        } else {
            std::fs::remove_file(host.file("up")).unwrap()
        }
    };

    // The server starts slowly.
    drain(&host);
    set_server_up(&host, false);
    let ending = end_drain(&host, "60s");
    wait_for_tag(&other, "host", "unready", Some("web"));
    assert_eq!(tag(&other, "host", "drain"), Ok(Some("disk".to_owned())));
    set_server_up(&host, true);
    assert_eq!(ending.join().unwrap().success(), "This host is in service\n");
    wait_for_tag(&other, "host", "drain", None);
    wait_for_tag(&other, "host", "unready", None);

    // The server never starts.
    drain(&host);
    set_server_up(&host, false);
    let failed = end_drain(&host, "1s").join().unwrap();
    assert!(
        failed.code == Some(1)
            && failed
                .stdout
                .contains("it is no longer drained, but checks are failing: web"),
        "{failed:?}"
    );
    wait_for_tag(&other, "host", "drain", None);
    wait_for_tag(&other, "host", "unready", Some("web"));

    // An operator drains the host meanwhile.
    drain(&host);
    let ending = end_drain(&host, "60s");
    until("the drain is about to end", || {
        !host.file("snapshot/drain").exists()
    });
    host.cli(&["drain", "-wait=0s", "-reason=again"]).success();
    let cancelled = ending.join().unwrap();
    assert!(
        cancelled.stdout.contains("it has been drained again"),
        "{cancelled:?}"
    );
    wait_for_tag(&other, "host", "drain", Some("again"));

    // The agent restarts meanwhile.
    let ending = end_drain(&host, "1h");
    until("the drain is about to end", || {
        !host.file("snapshot/drain").exists()
    });
    host.signal("INT");
    assert_eq!(host.wait_for_exit(), Some(0));
    assert_eq!(ending.join().unwrap().code, Some(1));
    set_server_up(&host, true);
    host.restart();
    wait_for_tag(&other, "host", "drain", None);
    wait_for_tag(&other, "host", "unready", None);
}

#[test]
fn a_drain_tag_of_no_does_not_drain_the_host() {
    let tags = r#"{"unready": "1", "drain": "no"}"#;
    let host = AgentBuilder::new(Kind::Fyrd, "host")
        .with_file("tags", tags)
        .args(["-tags-file=tags", FLAG])
        .start();
    wait_for_tag(&host, "host", "drain", Some("no"));
    assert_eq!(get(&host, "/readyz").body, "ready\n");
    let ready = &get(&host, "/v1/members").json()["members"][0]["ready"];
    assert_eq!(ready, true);

    host.cli(&["drain", "-reason=no", "-wait=0s"]).success();
    wait_for_tag(&host, "host", "drain", Some("maintenance: no"));
    assert_eq!(get(&host, "/readyz").status, 503);
}

#[test]
#[ignore = "tools"]
fn drain_works_against_a_serf_agent() {
    let serf = AgentBuilder::new(Kind::Serf, "serf").start();
    let fyrd = AgentBuilder::new(Kind::Fyrd, "fyrd").join(&serf).start();
    let drained = serf.cli_as(Kind::Fyrd, &["drain", "-wait=0s"]);
    assert!(drained.stderr.contains("this is a Serf agent"), "{drained:?}");
    wait_for_tag(&fyrd, "serf", "drain", Some("maintenance"));
    let back = serf.cli_as(Kind::Fyrd, &["drain", "-off"]).success();
    assert_eq!(back, "This host is in service\n");
    wait_for_tag(&fyrd, "serf", "drain", None);
}

#[test]
fn a_check_that_cannot_run_says_why() {
    let script = r#"{"name": "web", "command": "./web.sh", "interval": "1s"}"#;
    let host = builder("host", &[script.to_owned()])
        .with_file("web.sh", "#!/bin/sh\r\nexit 0\r\n")
        .start();
    host.wait_for_log(
        "Check web is failing: exit status 127 (not found): ./web.sh: it has Windows line endings",
    );
}

#[test]
fn ending_a_drain_warns_if_the_config_sets_the_drain_tag() {
    let host = AgentBuilder::new(Kind::Fyrd, "host")
        .with_file(CONFIG, r#"{"tags": {"drain": "new host"}}"#)
        .arg("-config-dir=conf")
        .start();
    let output = host.cli(&["drain", "-off"]);
    assert_eq!(output.stdout, "This host is in service\n");
    assert!(
        output
            .stderr
            .starts_with("Warning: the configuration sets the tag 'drain'"),
        "{output:?}"
    );
    reload(&host, "{}");
    assert_eq!(host.cli(&["drain", "-off"]).stderr, "");
}

#[test]
fn a_guest_of_a_gateway_is_checked_and_drained_like_other_hosts() {
    let gateway = AgentBuilder::new(Kind::Fyrd, "gateway").arg("-gateway").start();
    let other = AgentBuilder::new(Kind::Fyrd, "other").join(&gateway).start();
    let mut guest = builder("guest", &[file_check("web")])
        .with_file("web", "")
        .args(["-snapshot=snapshot", &format!("-via={}", gateway.address())])
        .join(&gateway)
        .start();
    wait_all_alive(&[&gateway, &other, &guest]);
    let mark = tag(&other, "guest", "fyrd-guest").expect("a member");
    assert!(mark.is_some());

    std::fs::remove_file(guest.file("web")).unwrap();
    wait_for_tag(&other, "guest", "unready", Some("web"));
    guest.write("web", "");
    wait_for_tag(&other, "guest", "unready", None);

    guest.cli(&["drain", "-wait=0s", "-reason=disk"]).success();
    wait_for_tag(&other, "guest", "drain", Some("disk"));

    guest.kill();
    guest.restart();
    wait_all_alive(&[&gateway, &other, &guest]);
    wait_for_tag(&other, "guest", "drain", Some("disk"));

    guest.cli(&["drain", "-off"]).success();
    wait_for_tag(&other, "guest", "drain", None);
    assert_eq!(tag(&other, "guest", "fyrd-guest"), Ok(mark));
}

#[test]
fn users_cannot_set_the_reserved_gateway_guest_and_inside_tags() {
    let builder = AgentBuilder::new(Kind::Fyrd, "a").args(["-tag=role=web", "-tag=fyrd-gateway=1"]);
    let agent = builder.start();
    agent.wait_for_log("the tag 'fyrd-gateway' is reserved for the agent");
    for tag in ["fyrd-guest=x", "fyrd-gateway=1", "fyrd-inside=10.0.0.1:7946/dc"] {
        let run = agent.cli(&["tags", "-set", tag]);
        assert!(
            run.code == Some(1) && run.stdout.contains("reserved for the agent"),
            "{run:?}"
        );
    }
    agent.cli(&["tags", "-delete", "fyrd-guest"]).success();
    assert!(agent.cli(&["members"]).success().ends_with(" role=web\n"));
}
