//! Handlers that are files in a folder.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use crate::support::{Agent, Kind, Plan, all_alive, all_see, until};

/// An agent with the folder `handlers`.
fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name)
        .args(["-profile=local", "-handler-dir=handlers"])
        .with_file("handlers/README.md", "How to use these handlers.\n")
}

/// Puts a program there as `install` does: under another name first.
fn install(path: &Path, text: &str) {
    let new = path.with_extension("disabled");
    fs::write(&new, text).expect("a writable folder");
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).expect("an own file");
    fs::rename(&new, path).expect("a writable folder");
}

/// A handler that appends a line to a file of the agent's folder.
fn appending(line: &str, file: &Path) -> String {
    format!("echo {line} >>'{}'\n", file.display())
}

#[test]
fn files_begin_change_and_end_to_run_without_a_reload_and_lose_no_event() {
    let agent = plan("a").start();
    let (handler, heard) = (agent.file("handlers/count"), agent.file("heard"));
    let script = |version: &str| {
        format!(
            "#!/bin/sh\n# fyrd-on: user:tick\nread -r number\n{}",
            appending(&format!("{version} $number"), &heard)
        )
    };
    install(&handler, &script("one"));
    agent.says("/handlers: 1");
    for number in 0..60 {
        if number == 20 {
            install(&handler, &script("two"));
        }
        if number == 40 {
            // A run that is still queued would execute the half-written file.
            until("the earlier events are handled", || {
                agent.lines("heard").len() >= 40
            });
            // Written in place and slowly, as an editor does it over a network. The agent reads the folder meanwhile.
            for _ in 0..12 {
                fs::write(&handler, "#!/bin/sh\n").expect("an own file");
                std::thread::sleep(Duration::from_millis(100));
            }
            fs::write(&handler, script("three")).expect("an own file");
        }
        agent
            .cli(&["event", "-coalesce=false", "tick", &number.to_string()])
            .success();
    }
    until("all events are handled", || agent.lines("heard").len() >= 60);
    let lines = agent.lines("heard");
    let numbers: Vec<&str> = lines
        .iter()
        .filter_map(|line| line.split_once(' '))
        .map(|(_, number)| number)
        .collect();
    let expected: Vec<String> = (0..60).map(|number| number.to_string()).collect();
    assert_eq!(
        numbers, expected,
        "each event once and in order, by whole scripts only"
    );
    assert!(lines[59].starts_with("three "), "{lines:?}");

    fs::remove_file(&handler).expect("an own file");
    agent.says("/handlers: 0");
    agent.cli(&["event", "-coalesce=false", "tick", "60"]).success();
    agent.says_times("Received event: user-event: tick", 61);
    assert_eq!(agent.info().get("handlers"), None, "none has the event");
    assert_eq!(agent.lines("heard").len(), 60);
    assert!(!agent.log().contains("Error invoking"), "{}", agent.log());
}

#[test]
fn handlers_are_listed_and_can_be_tried_out() {
    let agent = plan("a").arg("-tag=role=web").start();
    let hook = "#!/bin/sh\n# fyrd-about: Tells a hook.\n# fyrd-on: member-failed\n# fyrd-of: role=web\n# fyrd-once: yes\n\
                echo \"$SERF_EVENT\"; cat\n";
    install(&agent.file("handlers/notify"), hook);
    install(&agent.file("handlers/member-fialed"), "#!/bin/sh\n");
    agent.says("member-fialed: no event triggers it");
    let list = agent.cli(&["handlers", "list"]).success();
    let mut lines = list
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    assert_eq!(lines.next().as_deref(), Some("NAME ON ONLY ABOUT"));
    assert_eq!(
        lines.next().as_deref(),
        Some("notify member-failed of role=web, once Tells a hook.")
    );
    assert!(
        lines
            .next()
            .is_some_and(|line| line.contains("member-fialed: no event triggers it")),
        "{list}"
    );
    let shown = agent.cli(&["handlers", "run", "notify"]).success();
    assert_eq!(shown, "member-failed\na\t127.0.0.1\tweb\trole=web\n");
    assert_eq!(agent.cli(&["handlers", "run", "nosuch"]).code, Some(1));
}

#[test]
fn one_of_many_hosts_tells_of_a_failure_and_another_of_the_owners_own() {
    let mut agents: Vec<Agent> = Vec::new();
    for number in 0..8 {
        let plan = plan(&format!("n{number}"));
        let plan = match agents.first() {
            Some(seed) => plan.join(seed),
            None => plan,
        };
        agents.push(plan.start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    let told = agents[0].file("told");
    for agent in &agents {
        let script = format!(
            "#!/bin/sh\n# fyrd-on: member-failed\n# fyrd-once: majority\nwhile read -r name rest; do\n{}done\n",
            appending("\"$SERF_SELF_NAME $name\"", &told)
        );
        install(&agent.file("handlers/notify"), &script);
        agent.says("/handlers: 1");
    }
    let lines = || -> Vec<Vec<String>> {
        let text = fs::read_to_string(&told).unwrap_or_default();
        text.lines()
            .map(|line| line.split(' ').map(str::to_owned).collect())
            .collect()
    };
    let owner = agents[0].cli(&["owner", "notify"]).success().trim().to_owned();
    let mut kill = |is_wanted: &dyn Fn(&str) -> bool| {
        let place = agents
            .iter()
            .position(|agent| agent.name() != "n0" && is_wanted(agent.name()));
        let mut victim = agents.remove(place.expect("a host"));
        victim.kill();
        victim.name().to_owned()
    };
    assert_eq!(kill(&|name| name == owner), owner);
    until("another host tells of the owner", || !lines().is_empty());
    let next = lines()[0][0].clone();
    assert!(next != owner, "{:?}", lines());
    let other = kill(&|name| name != next);
    until("the next owner tells of another host", || lines().len() > 1);
    // The events reach the others at about the same time, so a second message would come soon.
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(lines(), [[next.clone(), owner], [next, other]]);
}

#[test]
fn a_host_that_was_there_before_tells_of_a_new_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let told = folder.path().join("told");
    let script = format!(
        "#!/bin/sh\n# fyrd-on: member-join\n# fyrd-once: majority\nwhile read -r name rest; do\n{}done\n",
        appending("\"${0##*/} $SERF_SELF_NAME $name\"", &told)
    );
    // Some of these belong to the new host as soon as it is there.
    let handlers: Vec<String> = (0..12).map(|number| format!("handlers/h{number:02}")).collect();
    let start = |name: &str, seed: Option<&Agent>| {
        let plan = handlers
            .iter()
            .fold(plan(name), |plan, file| plan.with_file(file, &script));
        seed.into_iter().fold(plan, Plan::join).start()
    };
    let a = start("a", None);
    let (b, c) = (start("b", Some(&a)), start("c", Some(&a)));
    all_alive(&[&a, &b, &c]);
    // They count as hosts that were there before after ten seconds.
    std::thread::sleep(Duration::from_secs(12));
    let new = start("new", Some(&a));
    all_alive(&[&a, &b, &c, &new]);
    let owns = |file: &String| {
        let key = file.trim_start_matches("handlers/");
        new.cli(&["owner", "-self", key]).code == Some(0)
    };
    assert!(handlers.iter().any(owns));
    let lines = || -> Vec<String> {
        let text = fs::read_to_string(&told).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    };
    until("all handlers tell", || lines().len() >= handlers.len());
    // The new host learns of the others at about the same time, so it would tell of them soon.
    std::thread::sleep(Duration::from_secs(5));
    let mut lines = lines();
    lines.sort();
    assert_eq!(lines.len(), handlers.len(), "{lines:?}");
    for (line, file) in lines.iter().zip(&handlers) {
        let words: Vec<&str> = line.split(' ').collect();
        let [handler, teller, joined] = words[..] else {
            panic!("{line:?}");
        };
        assert!(
            file.ends_with(handler) && teller != "new" && joined == "new",
            "{lines:?}"
        );
    }
}

#[test]
fn a_busy_owner_handles_an_event_that_came_before_it_was_drained() {
    let a = plan("a").start();
    let b = plan("b").join(&a).start();
    all_alive(&[&a, &b]);
    let owner = |agent: &Agent, name: &str| agent.cli(&["owner", name]).success().trim().to_owned();
    let names = (0..).map(|number| format!("job{number}"));
    let job = names
        .into_iter()
        .find(|name| owner(&a, name) == "a")
        .expect("a name");
    let told = a.file("told");
    let script = format!(
        "#!/bin/sh\n# fyrd-on: user:job\n# fyrd-once: yes\n{}",
        appending("\"$SERF_SELF_NAME\"", &told)
    );
    for agent in [&a, &b] {
        install(&agent.file("handlers").join(&job), &script);
        agent.says("/handlers: 1");
    }
    install(
        &a.file("handlers/user-slow"),
        "#!/bin/sh\necho >started\nwhile ! test -e go; do sleep 0.05; done\n",
    );
    a.says("/handlers: 2");
    a.cli(&["event", "-coalesce=false", "slow"]).success();
    until("the slow handler runs", || a.file("started").exists());
    a.cli(&["event", "-coalesce=false", "job"]).success();
    b.says("Received event: user-event: job");
    a.cli(&["drain", "-wait=0s"]).success();
    until("both know the next owner", || {
        [&a, &b].iter().all(|agent| owner(agent, &job) == "b")
    });
    a.write("go", "");
    until("all events are handled", || {
        let handlers = &a.info()["handlers"];
        handlers
            .values()
            .all(|figures| figures.contains("queued=0 running=0"))
    });
    assert_eq!(fs::read_to_string(&told).unwrap_or_default(), "a\n");
}

#[test]
fn an_owner_that_was_gone_leaves_the_events_that_it_missed_to_others() {
    let a = plan("a").start();
    let mut b = plan("b").arg("-snapshot=snapshot").join(&a).start();
    all_alive(&[&a, &b]);
    let owner = |name: &String| a.cli(&["owner", name]).success().trim().to_owned();
    let names = (0..).map(|number| format!("job{number}"));
    let job = names.into_iter().find(|name| owner(name) == "b").expect("a name");
    let told = a.file("told");
    let script = format!(
        "#!/bin/sh\n# fyrd-on: user\n# fyrd-once: yes\n{}",
        appending("\"$SERF_SELF_NAME $SERF_USER_EVENT\"", &told)
    );
    for agent in [&a, &b] {
        install(&agent.file("handlers").join(&job), &script);
        agent.says("/handlers: 1");
    }
    let lines = || -> Vec<String> {
        let text = fs::read_to_string(&told).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    };
    b.kill();
    all_see(&[&a], &[("a", "alive"), ("b", "failed")]);
    a.cli(&["event", "-coalesce=false", "missed"]).success();
    until("the next owner handles it", || lines() == ["a missed"]);
    b.restart();
    b.says("Received event: user-event: missed");
    all_alive(&[&a, &b]);
    a.cli(&["event", "-coalesce=false", "new"]).success();
    until("the owner handles new events again", || lines().len() > 1);
    assert_eq!(lines(), ["a missed", "b new"]);
}

#[test]
fn an_agent_that_is_ended_starts_the_handlers_of_its_last_events_first() {
    let mut agent = plan("a")
        .with_file(
            "handlers/once",
            "#!/bin/sh\n# fyrd-on: user:job\n# fyrd-once: majority\necho once >>heard\n",
        )
        .with_file("handlers/user-job", "#!/bin/sh\necho new >>heard\n")
        .start();
    agent.cli(&["event", "job"]).success();
    // This file may still be written.
    fs::set_permissions(agent.file("handlers/user-job"), fs::Permissions::from_mode(0o755))
        .expect("an own file");
    agent.signal("TERM");
    agent.ended();
    until("both run", || agent.lines("heard").len() == 2);
}

#[test]
fn a_leave_ends_the_folder_too() {
    let mut agent = plan("a").start();
    install(
        &agent.file("handlers/user-slow"),
        "#!/bin/sh\necho >started\nsleep 3\n",
    );
    agent.says("/handlers: 1");
    agent.cli(&["event", "-coalesce=false", "slow"]).success();
    until("the handler runs", || agent.file("started").exists());
    agent.signal("INT");
    assert_eq!(agent.ended(), Some(0));
    assert_eq!(agent.times_said("/handlers: 1"), 1, "{}", agent.log());
}

/// What `handlers list`, the log at the start, and the log of the failed run have to say.
#[test]
fn a_handler_that_cannot_run_says_why_before_and_at_the_event() {
    let agent = plan("a").arg("-event-handler=user:x=./missing.py").start();
    install(&agent.file("handlers/user-x.sh"), "#!/bin/sh\r\necho\r\n");
    install(&agent.file("missing.py"), "#!/opt/venv/bin/python\n");
    install(
        &agent.file("handlers/user-y"),
        "#!/bin/sh\n# fyrd-at: \"role=web\"\n",
    );
    install(
        &agent.file("handlers/user-z"),
        "#!/bin/sh\nset -eu\n# fyrd-once: yes\n",
    );
    let reasons = [
        "user-x.sh: it has Windows line endings (CRLF); save it with Unix line endings (LF)",
        "missing.py: its interpreter /opt/venv/bin/python does not exist",
        "user-y: at is '\"role=web\"', and the quotes would be matched literally; write role=web",
        "user-z: line 3 has fyrd-once; it must be a comment before the first line of code",
    ];
    agent.says("/handlers: 3");
    for reason in [reasons[0], reasons[2], reasons[3]] {
        agent.says(reason);
    }
    let list = agent.cli(&["handlers", "list"]).success();
    for reason in reasons {
        let line = list.lines().find(|line| line.ends_with(reason));
        assert!(line.is_some_and(|line| line.starts_with("mistake: ")), "{list}");
    }
    agent.cli(&["event", "-coalesce=false", "x"]).success();
    for reason in &reasons[..2] {
        until("the failed run says it", || {
            agent
                .log()
                .lines()
                .any(|line| line.contains("Error invoking script") && line.contains(reason))
        });
    }
}
