//! Handlers that are executable files in `-handler-dir`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::disk::Disk;
use crate::support::tier::Tier;
use crate::support::{Agent, AgentBuilder, Kind, until, wait_all_alive, wait_for_statuses};

/// An agent with the directory `handlers`.
fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .args(["-profile=local", "-handler-dir=handlers"])
        .with_file("handlers/README.md", "How to use these handlers.\n")
}

/// Installs an executable atomically, by renaming a temporary file.
fn install(path: &Path, text: &str) {
    let new = path.with_extension("disabled");
    fs::write(&new, text).expect("a writable directory");
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).expect("an own file");
    fs::rename(&new, path).expect("a writable directory");
}

/// A shell command that appends `line` to `file`.
fn append_command(line: &str, file: &Path) -> String {
    format!("echo {line} >>'{}'\n", file.display())
}

#[test]
fn handler_files_are_added_changed_and_removed_without_reload_or_event_loss() {
    let agent = builder("a").start();
    let handler = agent.file("handlers/count");
    let run_log = agent.file("heard");
    let script = |version: &str| {
        format!(
            "#!/bin/sh\n# fyrd-on: user:tick\nread -r number\n{}",
            append_command(&format!("{version} $number"), &run_log)
        )
    };
    install(&handler, &script("one"));
    agent.wait_for_log("/handlers: 1");

    for number in 0..60 {
        if number == 20 {
            install(&handler, &script("two"));
        }
        if number == 40 {
            // A run that is still queued would execute the half-written file.
            until("the earlier events are handled", || {
                agent.lines("heard").len() >= 40
            });
            // Written in place and slowly, as an editor does it over a network. The agent reads the directory
            // meanwhile.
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
    agent.wait_for_log("/handlers: 0");
    agent.cli(&["event", "-coalesce=false", "tick", "60"]).success();
    agent.wait_for_log_count("Received event: user-event: tick", 61);
    assert_eq!(agent.info().get("handlers"), None, "none has the event");
    assert_eq!(agent.lines("heard").len(), 60);
    assert!(!agent.log().contains("Error invoking"), "{}", agent.log());
}

#[test]
fn handlers_list_shows_handler_files_and_handlers_run_executes_one() {
    let agent = builder("a").arg("-tag=role=web").start();
    let hook = "#!/bin/sh\n# fyrd-about: Tells a hook.\n# fyrd-on: member-failed\n# fyrd-of: role=web\n# fyrd-once: yes\n\
                echo \"$SERF_EVENT\"; cat\n";
    install(&agent.file("handlers/notify"), hook);
    install(&agent.file("handlers/member-fialed"), "#!/bin/sh\n");
    agent.wait_for_log("member-fialed: no event triggers it");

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
fn a_once_handler_runs_once_per_failed_member_even_if_its_owner_fails() {
    let mut agents: Vec<Agent> = Vec::new();
    for number in 0..8 {
        let builder = builder(&format!("n{number}"));
        let builder = match agents.first() {
            Some(seed) => builder.join(seed),
            None => builder,
        };
        agents.push(builder.start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    let run_log = agents[0].file("told");
    for agent in &agents {
        let script = format!(
            "#!/bin/sh\n# fyrd-on: member-failed\n# fyrd-once: majority\nwhile read -r name rest; do\n{}done\n",
            append_command("\"$SERF_SELF_NAME $name\"", &run_log)
        );
        install(&agent.file("handlers/notify"), &script);
        agent.wait_for_log("/handlers: 1");
    }
    let lines = || -> Vec<Vec<String>> {
        let text = fs::read_to_string(&run_log).unwrap_or_default();
        text.lines()
            .map(|line| line.split(' ').map(str::to_owned).collect())
            .collect()
    };

    let owner = agents[0].cli(&["owner", "notify"]).success().trim().to_owned();
    let mut kill = |is_wanted: &dyn Fn(&str) -> bool| {
        let index = agents
            .iter()
            .position(|agent| agent.name() != "n0" && is_wanted(agent.name()));
        let mut victim = agents.remove(index.expect("a host"));
        victim.kill();
        victim.name().to_owned()
    };

    assert_eq!(kill(&|name| name == owner), owner);
    until("another host tells of the owner", || !lines().is_empty());
    let next = lines()[0][0].clone();
    assert!(next != owner, "{:?}", lines());

    let other = kill(&|name| name != next);
    until("the next owner tells of another host", || lines().len() > 1);
    // The event reaches all hosts at about the same time, so a duplicate run would follow soon.
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(lines(), [[next.clone(), owner], [next, other]]);
}

#[test]
fn a_once_handler_for_a_join_runs_on_an_existing_member() {
    let directory = tempfile::tempdir().expect("a directory");
    let run_log = directory.path().join("told");
    let script = format!(
        "#!/bin/sh\n# fyrd-on: member-join\n# fyrd-once: majority\nwhile read -r name rest; do\n{}done\n",
        append_command("\"${0##*/} $SERF_SELF_NAME $name\"", &run_log)
    );
    // The new host owns some of these as soon as it joins.
    let handlers: Vec<String> = (0..12).map(|number| format!("handlers/h{number:02}")).collect();
    let start = |name: &str, seed: Option<&Agent>| {
        let builder = handlers
            .iter()
            .fold(builder(name), |builder, file| builder.with_file(file, &script));
        seed.into_iter().fold(builder, AgentBuilder::join).start()
    };

    let a = start("a", None);
    let (b, c) = (start("b", Some(&a)), start("c", Some(&a)));
    wait_all_alive(&[&a, &b, &c]);
    // Hosts count as existing members after ten seconds.
    std::thread::sleep(Duration::from_secs(12));

    let new = start("new", Some(&a));
    wait_all_alive(&[&a, &b, &c, &new]);
    let owns = |file: &String| {
        let key = file.trim_start_matches("handlers/");
        new.cli(&["owner", "-self", key]).code == Some(0)
    };
    assert!(handlers.iter().any(owns));

    let lines = || -> Vec<String> {
        let text = fs::read_to_string(&run_log).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    };
    until("all handlers tell", || lines().len() >= handlers.len());
    // The new host gets join events for the others at about the same time, so a wrong run would follow soon.
    std::thread::sleep(Duration::from_secs(5));

    let mut lines = lines();
    lines.sort();
    assert_eq!(lines.len(), handlers.len(), "{lines:?}");
    for (line, file) in lines.iter().zip(&handlers) {
        let words: Vec<&str> = line.split(' ').collect();
        let [handler, runner, joined] = words[..] else {
            panic!("{line:?}");
        };
        assert!(
            file.ends_with(handler) && runner != "new" && joined == "new",
            "{lines:?}"
        );
    }
}

#[test]
fn a_busy_owner_handles_an_event_that_came_before_it_was_drained() {
    let a = builder("a").start();
    let b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);

    let owner = |agent: &Agent, name: &str| agent.cli(&["owner", name]).success().trim().to_owned();
    let names = (0..).map(|number| format!("job{number}"));
    let job = names
        .into_iter()
        .find(|name| owner(&a, name) == "a")
        .expect("a name");
    let run_log = a.file("told");
    let script = format!(
        "#!/bin/sh\n# fyrd-on: user:job\n# fyrd-once: yes\n{}",
        append_command("\"$SERF_SELF_NAME\"", &run_log)
    );
    for agent in [&a, &b] {
        install(&agent.file("handlers").join(&job), &script);
        agent.wait_for_log("/handlers: 1");
    }
    install(
        &a.file("handlers/user-slow"),
        "#!/bin/sh\necho >started\nwhile ! test -e go; do sleep 0.05; done\n",
    );
    a.wait_for_log("/handlers: 2");

    a.cli(&["event", "-coalesce=false", "slow"]).success();
    until("the slow handler runs", || a.file("started").exists());
    a.cli(&["event", "-coalesce=false", "job"]).success();
    b.wait_for_log("Received event: user-event: job");

    a.cli(&["drain", "-wait=0s"]).success();
    until("both know the next owner", || {
        [&a, &b].iter().all(|agent| owner(agent, &job) == "b")
    });

    a.write("go", "");
    until("all events are handled", || {
        let handlers = &a.info()["handlers"];
        handlers
            .values()
            .all(|stats| stats.contains("queued=0 running=0"))
    });
    assert_eq!(fs::read_to_string(&run_log).unwrap_or_default(), "a\n");
}

#[test]
fn a_returning_owner_skips_the_jobs_that_it_missed() {
    let a = builder("a").start();
    let mut b = builder("b").arg("-snapshot=snapshot").join(&a).start();
    wait_all_alive(&[&a, &b]);

    let owner = |name: &String| a.cli(&["owner", name]).success().trim().to_owned();
    let names = (0..).map(|number| format!("job{number}"));
    let job = names.into_iter().find(|name| owner(name) == "b").expect("a name");
    let run_log = a.file("told");
    let script = format!(
        "#!/bin/sh\n# fyrd-on: user\n# fyrd-once: yes\n{}",
        append_command("\"$SERF_SELF_NAME $SERF_USER_EVENT\"", &run_log)
    );
    for agent in [&a, &b] {
        install(&agent.file("handlers").join(&job), &script);
        agent.wait_for_log("/handlers: 1");
    }
    let lines = || -> Vec<String> {
        let text = fs::read_to_string(&run_log).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    };

    b.kill();
    wait_for_statuses(&[&a], &[("a", "alive"), ("b", "failed")]);
    a.cli(&["event", "-coalesce=false", "missed"]).success();
    until("the next owner handles it", || lines() == ["a missed"]);

    b.restart();
    b.wait_for_log("Received event: user-event: missed");
    wait_all_alive(&[&a, &b]);
    a.cli(&["event", "-coalesce=false", "new"]).success();
    until("the owner handles new events again", || lines().len() > 1);
    assert_eq!(lines(), ["a missed", "b new"]);
}

#[test]
fn sigterm_starts_pending_handlers_before_the_exit() {
    let mut agent = builder("a")
        .with_file(
            "handlers/once",
            "#!/bin/sh\n# fyrd-on: user:job\n# fyrd-once: majority\necho once >>heard\n",
        )
        .with_file("handlers/user-job", "#!/bin/sh\necho new >>heard\n")
        .start();

    agent.cli(&["event", "job"]).success();
    // The change makes the file look as if it were still being written.
    fs::set_permissions(agent.file("handlers/user-job"), fs::Permissions::from_mode(0o755))
        .expect("an own file");
    agent.signal("TERM");
    agent.wait_for_exit();
    until("both run", || agent.lines("heard").len() == 2);
}

#[test]
fn the_handler_directory_is_not_rescanned_during_a_leave() {
    let mut agent = builder("a").start();
    install(
        &agent.file("handlers/user-slow"),
        "#!/bin/sh\necho >started\nsleep 3\n",
    );
    agent.wait_for_log("/handlers: 1");
    agent.cli(&["event", "-coalesce=false", "slow"]).success();
    until("the handler runs", || agent.file("started").exists());
    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
    assert_eq!(agent.log_count("/handlers: 1"), 1, "{}", agent.log());
}

/// The reason appears in `handlers list`, in the log when the handler is loaded, and in the log of the failed run.
#[test]
fn a_broken_handler_is_diagnosed_when_loaded_and_when_run() {
    let agent = builder("a").arg("-event-handler=user:x=./missing.py").start();
    install(&agent.file("handlers/user-x.sh"), "#!/bin/sh\r\necho\r\n");
    install(&agent.file("missing.py"), "#!/opt/venv/bin/python\n");
    install(
        &agent.file("handlers/user-y"),
        "#!/bin/sh\n# fyrd-at: \"role=web\"\n",
    );
    install(
        &agent.file("handlers/user-z"),
        "#!/bin/sh\nset -eu\n# fyrd-timeout: 1m\n",
    );
    let reasons = [
        "user-x.sh: it has Windows line endings (CRLF); save it with Unix line endings (LF)",
        "missing.py: its interpreter /opt/venv/bin/python does not exist",
        "user-y: at is '\"role=web\"', and the quotes would be matched literally; write role=web",
        "user-z: line 3 has fyrd-timeout; it must be a comment before the first line of code",
    ];

    agent.wait_for_log("/handlers: 3");
    for reason in [reasons[0], reasons[2], reasons[3]] {
        agent.wait_for_log(reason);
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

#[test]
fn runs_dropped_for_a_missing_directory_are_counted_and_logged_without_a_snapshot() {
    let agent = builder("a").with_file("hold", "").start();
    let script = "#!/bin/sh\necho run >>runs; while [ -e hold ]; do sleep 0.05; done\n";
    install(&agent.file("handlers/user"), script);
    agent.wait_for_log("/handlers: 1");
    let shows = |counters: &str| agent.cli(&["info"]).stdout.contains(counters);
    for name in ["first", "second", "third"] {
        agent.cli(&["event", "-coalesce=false", name]).success();
    }
    until("two runs wait", || {
        shows("queued=2 ") && agent.lines("runs").len() == 1
    });

    fs::rename(agent.file("handlers"), agent.file("old")).expect("the directory");
    fs::remove_file(agent.file("hold")).expect("the marker");

    agent.wait_for_log("Dropping queued runs whose handler file is missing or cannot run: 2 (");
    assert!(shows("done=1 failed=0 ended=0 dropped=2"));
}

#[test]
fn header_lines_that_cannot_work_as_meant_are_logged_with_the_right_form() {
    let cases = [
        (
            "fyrd-at: role=web  # not the databases",
            "the comment would be matched literally; write role=web",
        ),
        (
            "fyrd-of: role=db, site=north",
            "the rest would be matched literally; write role=db",
        ),
        (
            "fyrd-on: user:deploy # from CI",
            "the comment would be matched literally; write user:deploy",
        ),
        (
            "fyrd\u{2013}timeout: 1m",
            "line 2 has fyrd-timeout; it must have the form '# fyrd-KEY: VALUE', with an ASCII hyphen",
        ),
    ];
    let mut builder = builder("a");
    for (number, (line, _)) in cases.iter().enumerate() {
        let name = format!("handlers/member-join.{number}");
        builder = builder.with_file(&name, &format!("#!/bin/sh\n# {line}\n"));
    }
    let agent = builder.start();

    agent.wait_for_log("/handlers: 4");
    let listed = agent.cli(&["handlers", "list"]).stdout;
    for (_, warning) in cases {
        assert!(listed.contains(warning), "{warning}: {listed}");
        agent.wait_for_log(warning);
    }
}

/// The two files have the same path, inode number, size and timestamps.
#[test]
#[ignore = "root"]
fn a_switch_between_images_with_fixed_timestamps_applies_the_new_header() {
    Tier::Root.require();
    let disk = Disk::new(1 << 20).expect("a mount namespace");
    for version in ["old", "new"] {
        let script = format!(
            "set -e
            mkdir {version}
            printf '#!/bin/sh\\n# fyrd-on: user:{version}\\n' >{version}/handler
            chmod 755 {version}/handler
            mksquashfs {version} {version}.image -all-time 1
            mount -o loop,ro {version}.image {version}"
        );
        disk.shell(&script).success();
    }
    disk.shell("ln -s old handlers").success();
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .launcher(&disk.launcher())
        .arg(format!("-handler-dir={}/handlers", disk.path().display()))
        .start();

    // The first switch can come before the agent has cached a header.
    for version in ["new", "old"] {
        disk.shell(&format!("ln -s {version} link && mv -T link handlers"))
            .success();
        until(&format!("the {version} header applies"), || {
            agent
                .cli(&["info"])
                .success()
                .contains(&format!("user:{version}"))
        });
    }
}

#[test]
#[ignore = "root"]
fn the_manuals_replacement_is_readable_despite_a_strict_umask() {
    assert_replacement_is_readable("chmod -R 755 new-handlers; umask 027");
}

#[test]
#[ignore = "root"]
fn the_manuals_replacement_is_readable_although_the_copy_loses_its_group() {
    assert_replacement_is_readable("chmod -R 750 new-handlers; chgrp -R nogroup new-handlers; umask 022");
}

/// Runs `preparation` and docs/handlers.md#replace-the-directory as root, and then a handler as another user.
fn assert_replacement_is_readable(preparation: &str) {
    Tier::Root.require();
    let manual = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/handlers.md")).unwrap();
    let (_, section) = manual.split_once("### Replace the directory").unwrap();
    let (_, block) = section.split_once("```sh\n").unwrap();
    let (recipe, _) = block.split_once("```").unwrap();

    let directory = tempfile::tempdir().unwrap();
    let recipe = recipe.replace("/etc/fyrd", directory.path().to_str().unwrap());
    let script = format!(
        "chmod 755 .
        mkdir -p new-handlers/hooks
        echo '#!/bin/sh' >new-handlers/hooks/user
        {preparation}
        touch new-handlers/user-disabled
        {recipe}
        setpriv --reuid=nobody --regid=nogroup --clear-groups handlers/hooks/user
        test ! -x handlers/user-disabled"
    );
    let output = Command::new("sh")
        .args(["-exc", &script])
        .current_dir(&directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}
