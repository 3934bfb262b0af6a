//! Config files that the agent renders from the member list.

use std::path::Path;

use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, until, wait_all_alive};

const SERVERS_TEMPLATE: &str = "{% for m in alive | role('web') %}\nserver {{ m.name }};\n{% endfor %}\n";

fn balancer(config: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, "lb")
        .with_file("servers.j2", SERVERS_TEMPLATE)
        .with_file("config.json", config)
        .arg("-config-file=config.json")
}

fn start_web_host(name: &str, seed: &Agent) -> Agent {
    AgentBuilder::new(Kind::Fyrd, name)
        .arg("-tag=role=web")
        .join(seed)
        .start()
}

#[track_caller]
fn wait_for_file(agent: &Agent, file: &str, text: &str) {
    eventually(&format!("{file} is {text:?}"), TIMEOUT, || {
        match agent.read(file) {
            found if found == text => Ok(()),
            found => Err(format!("{found:?}\n{:?}", agent.info().get("templates"))),
        }
    });
}

#[test]
fn each_membership_change_renders_the_file_and_runs_the_command_once() {
    let template = r#"{"templates": [{"src": "servers.j2", "dst": "servers", "command": "cat servers >>seen; echo - >>seen"}]}"#;
    let agent = balancer(template).start();
    assert!(
        !agent.file("servers").exists(),
        "an empty list is not written by mistake"
    );
    eventually("it says why", TIMEOUT, || {
        let report = agent.info().remove("templates").unwrap_or_default();
        match report.get("servers") {
            Some(text)
                if text.contains("held") && text.contains("too few live members (0, but min is 1)") =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    });

    let first = start_web_host("w1", &agent);
    wait_for_file(&agent, "servers", "server w1;\n");
    let mut second = start_web_host("w2", &agent);
    wait_for_file(&agent, "servers", "server w1;\nserver w2;\n");
    second.cli(&["leave"]).success();
    second.wait_for_exit();
    wait_for_file(&agent, "servers", "server w1;\n");

    // Neither a member without the role nor an event changes the file.
    let _other = AgentBuilder::new(Kind::Fyrd, "other").join(&agent).start();
    agent.cli(&["event", "deploy"]).success();
    eventually("the other is seen", TIMEOUT, || {
        match agent.statuses()?.get("other") {
            Some(status) if status == "alive" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    // When the last server dies, the file is left as it is.
    drop(first);
    eventually("the failure is seen", TIMEOUT, || {
        match agent.statuses()?.get("w1") {
            Some(status) if status == "failed" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    agent.wait_for_log("Template servers is not updated: the output would list too few live members (0");
    assert_eq!(agent.read("servers"), "server w1;\n");
    assert_eq!(
        agent.read("seen"),
        "server w1;\n-\nserver w1;\nserver w2;\n-\nserver w1;\n-\n"
    );
    assert!(
        agent.info()["templates"]["servers"].contains("written=3 failures=0"),
        "{:?}",
        agent.info()
    );
}

#[test]
fn a_command_shared_by_templates_runs_once_per_change() {
    let template = |dst: &str, command: &str| {
        format!(r#"{{"src": "servers.j2", "dst": "{dst}", "command": "{command}"}}"#)
    };
    let common = "cat a b c | wc -l >>runs";
    let own = "echo $FYRD_TEMPLATE_DST >>paths";
    let templates = [
        template("a", common),
        template("b", common),
        template("c", common),
        template("d", own),
        template("e", own),
    ];
    let agent = balancer(&format!(r#"{{"templates": [{}]}}"#, templates.join(","))).start();

    let _first = start_web_host("w1", &agent);
    until("it has run", || agent.lines("runs") == ["3"]);
    let _second = start_web_host("w2", &agent);
    until("it has run again", || agent.lines("runs") == ["3", "6"]);
    until("all files are current", || {
        let templates = &agent.info()["templates"];
        templates
            .values()
            .all(|state| state.starts_with("current written=2"))
    });

    assert_eq!(agent.lines("runs"), ["3", "6"]);
    let mut paths = agent.lines("paths");
    paths.sort();
    assert_eq!(paths, ["d", "d", "e", "e"], "these need the path of each file");
}

#[test]
fn a_file_that_fails_its_check_never_goes_live() {
    let template = r#"{"templates": [{"src": "servers.j2", "dst": "servers", "wait": "50ms",
        "check": "echo looking at it; ! grep bad {}", "command": "touch ran"}]}"#;
    let agent = balancer(template).start();

    let bad = start_web_host("bad", &agent);
    agent.wait_for_log("Template servers: check 'echo looking at it; ! grep bad ");
    agent.wait_for_log("exit status 1, output: looking at it | server bad;");
    assert!(!agent.file("servers").exists() && !agent.file("ran").exists());
    // A change of members may have begun another check.
    until("nothing is left", || {
        let files = std::fs::read_dir(agent.file("servers").parent().unwrap()).unwrap();
        let mut names = files.map(|entry| entry.unwrap().file_name());
        !names.any(|name| name.to_string_lossy().starts_with(".servers"))
    });

    bad.cli(&["tags", "-delete", "role"]).success();
    let good = start_web_host("good", &agent);
    wait_for_file(&agent, "servers", "server good;\n");
    agent.wait_for_log("Template servers: written with 1 member");
    eventually("the command has run", TIMEOUT, || {
        if agent.file("ran").exists() {
            Ok(())
        } else {
            Err("not yet".to_owned())
        }
    });
    drop(good);
}

#[test]
fn nothing_is_rendered_before_the_join_or_while_isolated() {
    let all = "{% for m in members %}{{ m.name }}={{ m.status }} {% endfor %}";
    // The seed is not running.
    let seed_port = crate::support::port::Port::reserve();
    let builder = AgentBuilder::new(Kind::Fyrd, "lb")
        .with_file("all.j2", all)
        .args(["-template=all.j2:all", "-retry-interval=1s"])
        .arg(format!("-retry-join=127.0.0.1:{}", seed_port.number()));
    let agent = builder.start();
    agent.wait_for_log("[INFO] agent: Template all is not updated: no seed has answered yet");
    let listed = agent.cli(&["members"]);
    assert!(
        listed.stdout.starts_with("lb ") && listed.stdout.lines().count() == 1,
        "{listed:?}"
    );
    assert_eq!(
        listed.stderr,
        "Warning: the member list may be incomplete: no seed has answered yet\n"
    );

    let peers: Vec<Agent> = (0..3)
        .map(|i| {
            AgentBuilder::new(Kind::Fyrd, &format!("p{i}"))
                .join(&agent)
                .start()
        })
        .collect();
    let alive = "lb=alive p0=alive p1=alive p2=alive ";
    wait_for_file(&agent, "all", alive);

    for peer in &peers {
        peer.signal("STOP");
    }
    agent.wait_for_log(
        "Template all is not updated: no other member is in contact, this host may be isolated",
    );
    assert_eq!(agent.read("all"), alive);

    for peer in &peers {
        peer.signal("CONT");
    }
    agent.wait_for_log("Template all: up to date again");
    assert_eq!(agent.read("all"), alive);
}

#[test]
fn template_errors_are_logged_and_fixed_by_a_reload() {
    let agent = balancer(r#"{"templates": [{"src": "servers.j2", "dst": "none/servers"}]}"#).start();
    let first = start_web_host("w1", &agent);
    agent.wait_for_log("Template none/servers: cannot create a file in none: no such file or directory");

    agent.write("servers.j2", "line\n{{ nobody }}\n");
    agent.write(
        "config.json",
        r#"{"templates": [{"src": "servers.j2", "dst": "servers"}]}"#,
    );
    agent.signal("HUP");
    agent.wait_for_log("Template servers: servers.j2:2: undefined value");

    agent.write("servers.j2", SERVERS_TEMPLATE);
    agent.signal("HUP");
    wait_for_file(&agent, "servers", "server w1;\n");

    agent.write(
        "config.json",
        r#"{"templates": [{"src": "servers.j2", "dst": "a", "cmd": "x"}]}"#,
    );
    agent.signal("HUP");
    agent.wait_for_log("unknown key 'cmd'");

    for (text, printed) in [
        ("-template=a", "expected SRC:DST or SRC:DST:COMMAND"),
        ("-template=a:b", ""),
    ] {
        let builder = AgentBuilder::new(Kind::Fyrd, "wrong").args([text, "-template=c:b"]);
        let output = builder.try_start().map(drop).unwrap_err().output;
        let printed = if printed.is_empty() {
            "another template already writes b"
        } else {
            printed
        };
        assert!(output.contains(printed), "{output}");
    }
    drop(first);
}

/// A render that was pending before the reload must not use the old settings.
#[test]
fn a_replaced_template_is_never_rendered_again() {
    let config = |source: &str, wait: &str| {
        format!(
            r#"{{"templates": [{{"src": "{source}", "dst": "servers", "wait": "{wait}", "command": "echo {source} >>ran"}}]}}"#
        )
    };
    let new = "{% for m in alive | role('web') %}{{ m.name }} {% endfor %}";
    let agent = balancer(&config("servers.j2", "2s"))
        .with_file("new.j2", new)
        .start();
    let first = start_web_host("w1", &agent);
    wait_for_file(&agent, "servers", "server w1;\n");

    let second = start_web_host("w2", &agent);
    agent.write("config.json", &config("new.j2", "3s"));
    agent.signal("HUP");
    wait_for_file(&agent, "servers", "w1 w2 ");
    let third = start_web_host("w3", &agent);
    wait_for_file(&agent, "servers", "w1 w2 w3 ");

    let ran = agent.lines("ran");
    let after = ran.iter().skip_while(|source| *source != "new.j2");
    assert_eq!(after.filter(|source| *source != "new.j2").count(), 0, "{ran:?}");
    drop((first, second, third));
}

/// A template's command may fail for a reason that only a restart or a changed command fixes.
#[test]
fn a_failed_command_runs_again_after_a_reload_and_after_a_restart() {
    let config = |command: &str| {
        format!(r#"{{"templates": [{{"src": "servers.j2", "dst": "servers", "command": "{command}"}}]}}"#)
    };
    let mut agent = balancer(&config("false")).start();
    let first = start_web_host("w1", &agent);
    agent.wait_for_log("Template servers: command 'false': exit status 1");
    assert_eq!(agent.read("servers"), "server w1;\n");
    agent.write("config.json", &config("echo ran >reloaded"));
    agent.signal("HUP");
    wait_for_file(&agent, "reloaded", "ran\n");

    agent.write("config.json", &config("test -e mended && echo ran >restarted"));
    agent.signal("HUP");
    let second = start_web_host("w2", &agent);
    agent.wait_for_log("Template servers: command 'test -e mended");
    agent.write("mended", "");
    agent.kill();
    agent.restart();
    first.cli(&["join", &agent.address()]).success();
    wait_for_file(&agent, "restarted", "ran\n");
    drop(second);
}

#[test]
fn dependent_templates_do_not_wait_for_the_retry_interval() {
    // The check of the first fails until the second is there.
    let config = r#"{"templates": [
        {"src": "servers.j2", "dst": "site", "check": "test -s upstream && test -s {}", "wait": "10ms"},
        {"src": "servers.j2", "dst": "upstream", "check": "sleep 1; test -s {}", "wait": "10ms"}]}"#;
    let agent = balancer(config).start();
    let first = start_web_host("w1", &agent);
    let start = std::time::Instant::now();
    wait_for_file(&agent, "site", "server w1;\n");
    assert!(
        start.elapsed() < std::time::Duration::from_secs(25),
        "it waited for its retry"
    );
    drop(first);
}

#[test]
fn a_deleted_output_file_is_rendered_again() {
    let agent = balancer(r#"{"templates": [{"src": "servers.j2", "dst": "servers"}]}"#).start();
    let first = start_web_host("w1", &agent);
    wait_for_file(&agent, "servers", "server w1;\n");
    std::fs::remove_file(agent.file("servers")).unwrap();
    wait_for_file(&agent, "servers", "server w1;\n");
    drop(first);
}

#[test]
fn a_hung_template_check_times_out_and_the_file_is_not_installed() {
    let template = r#"{"templates": [{"src": "servers.j2", "dst": "servers", "check": "sleep 600; true {}",
        "timeout": "300ms"}]}"#;
    let agent = balancer(template).start();
    let first = start_web_host("w1", &agent);
    agent.wait_for_log("timed out after 300ms");
    assert!(!agent.file("servers").exists());
    wait_all_alive(&[&agent, &first]);
}

#[test]
fn render_prints_the_output_of_a_template() {
    let agent = balancer("{}").arg("-tag=role=web").start();
    let source = agent.file("servers.j2");
    let source = source.to_str().unwrap();
    let shown = agent.cli(&["render", source]).success();
    assert_eq!(shown, "server lb;\n");

    let listing = agent.cli(&["members", "-format=json"]).success();
    agent.write("members.json", &listing);
    let members = agent.file("members.json");
    let of_file = format!("-members={}", members.display());
    let render = |args: &[&str]| Kind::Fyrd.run(&[&["render", of_file.as_str()], args].concat());
    assert_eq!(render(&[source]).stdout, "server lb;\n");

    agent.write("position.j2", "{{ self.name }} {{ position }}\n");
    let position = agent.file("position.j2");
    assert_eq!(render(&["-node=lb", position.to_str().unwrap()]).stdout, "lb 0\n");

    agent.write("old", "server gone;\n");
    let old = format!("-dry-run={}", agent.file("old").display());
    let diff = render(&[&old, source]).stdout;
    assert!(diff.contains("-server gone;\n+server lb;\n"), "{diff}");
    assert_eq!(agent.read("old"), "server gone;\n");

    agent.write("wrong.j2", "{{ alive | rolle('web') }}");
    let wrong = agent.file("wrong.j2");
    let refused = render(&[wrong.to_str().unwrap()]);
    assert_eq!(refused.code, Some(1));
    assert!(
        refused.stdout.contains("wrong.j2:1: unknown filter"),
        "{refused:?}"
    );

    agent.write("members.json", "[]");
    assert!(
        render(&[source])
            .stdout
            .contains("expected the output of 'fyrd members -format=json'")
    );
    assert!(Path::new(source).exists());
}

#[test]
fn render_takes_members_from_a_snapshot() {
    let mut agent = balancer("{}").arg("-snapshot=store").start();
    let other = start_web_host("w1", &agent);
    wait_all_alive(&[&agent, &other]);
    agent.signal("INT");
    agent.wait_for_exit();

    let source = agent.file("servers.j2");
    let store = agent.file("store");
    let store = format!("-snapshot={}", store.display());
    let source = source.to_str().unwrap();
    let shown = Kind::Fyrd.run(&["render", &store, source]);
    assert_eq!(shown.stdout, "server w1;\n", "{shown:?}");

    agent.write("serfs", "alive: s1 10.0.0.1:7946\n");
    agent.write(
        "names.j2",
        "{% for m in members %}{{ m.name }} {{ m.address }}{% endfor %}",
    );
    let text = format!("-snapshot={}", agent.file("serfs").display());
    let names = agent.file("names.j2");
    let shown = Kind::Fyrd.run(&["render", &text, names.to_str().unwrap()]);
    assert_eq!(shown.stdout, "s1 10.0.0.1\n", "{shown:?}");

    let both = Kind::Fyrd.run(&["render", "-members=-", &store, source]);
    assert!(
        both.stdout.starts_with("-members cannot be used with -snapshot"),
        "{both:?}"
    );
}

#[test]
fn unicode_line_separators_in_names_and_tags_become_spaces() {
    let source = "{% for m in alive %}{{ m.name }}{% for key, value in m.tags.items() %}|{{ key }}={{ value }}\
                  {% endfor %}{% endfor %}";
    let agent = AgentBuilder::new(Kind::Fyrd, "a\u{2028}b")
        .with_file("list.j2", source)
        .args(["-template=list.j2:list", "-tag=c\u{2029}d=\u{e4}\u{2028}f"])
        .start();
    until("the file is written", || !agent.read("list").is_empty());
    assert_eq!(agent.read("list"), "a b|c d=\u{e4} f");
}
