//! Files that follow a cluster.

use std::path::Path;

use crate::support::{Agent, Kind, Plan, TIMEOUT, all_alive, eventually, until};

const SERVERS: &str = "{% for m in alive | role('web') %}\nserver {{ m.name }};\n{% endfor %}\n";

fn balancer(config: &str) -> Plan {
    Plan::new(Kind::Fyrd, "lb")
        .with_file("servers.j2", SERVERS)
        .with_file("config.json", config)
        .arg("-config-file=config.json")
}

fn web(name: &str, seed: &Agent) -> Agent {
    Plan::new(Kind::Fyrd, name)
        .arg("-tag=role=web")
        .join(seed)
        .start()
}

#[track_caller]
fn holds(agent: &Agent, file: &str, text: &str) {
    eventually(&format!("{file} is {text:?}"), TIMEOUT, || {
        match agent.read(file) {
            found if found == text => Ok(()),
            found => Err(format!("{found:?}\n{:?}", agent.info().get("templates"))),
        }
    });
}

#[test]
fn a_file_follows_the_members_and_the_command_runs_once_a_change() {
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
    let first = web("w1", &agent);
    holds(&agent, "servers", "server w1;\n");
    let mut second = web("w2", &agent);
    holds(&agent, "servers", "server w1;\nserver w2;\n");
    second.cli(&["leave"]).success();
    second.ended();
    holds(&agent, "servers", "server w1;\n");
    // Members without the role change nothing, and so does an event.
    let _other = Plan::new(Kind::Fyrd, "other").join(&agent).start();
    agent.cli(&["event", "deploy"]).success();
    eventually("the other is seen", TIMEOUT, || {
        match agent.statuses()?.get("other") {
            Some(status) if status == "alive" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    // The last one dies: the balancer keeps what it has.
    drop(first);
    eventually("the failure is seen", TIMEOUT, || {
        match agent.statuses()?.get("w1") {
            Some(status) if status == "failed" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    agent.says("Template servers is not updated: the output would list too few live members (0");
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
fn templates_with_the_same_command_run_it_once_a_change() {
    let template = |dst: &str, command: &str| {
        format!(r#"{{"src": "servers.j2", "dst": "{dst}", "command": "{command}"}}"#)
    };
    let (common, own) = ("cat a b c | wc -l >>runs", "echo $FYRD_TEMPLATE_DST >>paths");
    let templates = [
        template("a", common),
        template("b", common),
        template("c", common),
        template("d", own),
        template("e", own),
    ];
    let agent = balancer(&format!(r#"{{"templates": [{}]}}"#, templates.join(","))).start();
    let _first = web("w1", &agent);
    until("it has run", || agent.lines("runs") == ["3"]);
    let _second = web("w2", &agent);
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
    let bad = web("bad", &agent);
    agent.says("Template servers: check 'echo looking at it; ! grep bad ");
    agent.says("exit status 1, output: looking at it | server bad;");
    assert!(!agent.file("servers").exists() && !agent.file("ran").exists());
    // A change of members may have begun another check.
    until("nothing is left", || {
        let files = std::fs::read_dir(agent.file("servers").parent().unwrap()).unwrap();
        let mut names = files.map(|entry| entry.unwrap().file_name());
        !names.any(|name| name.to_string_lossy().starts_with(".servers"))
    });
    bad.cli(&["tags", "-delete", "role"]).success();
    let good = web("good", &agent);
    holds(&agent, "servers", "server good;\n");
    agent.says("Template servers: written with 1 member");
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
fn nothing_is_written_before_the_first_exchange_or_while_isolated() {
    let all = "{% for m in members %}{{ m.name }}={{ m.status }} {% endfor %}";
    // There is a member to join, which is not running yet.
    let seed_port = crate::support::port::Port::reserve();
    let plan = Plan::new(Kind::Fyrd, "lb")
        .with_file("all.j2", all)
        .args(["-template=all.j2:all", "-retry-interval=1s"])
        .arg(format!("-retry-join=127.0.0.1:{}", seed_port.number()));
    let agent = plan.start();
    agent.says("[INFO] agent: Template all is not updated: no seed has answered yet");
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
        .map(|i| Plan::new(Kind::Fyrd, &format!("p{i}")).join(&agent).start())
        .collect();
    let alive = "lb=alive p0=alive p1=alive p2=alive ";
    holds(&agent, "all", alive);
    for peer in &peers {
        peer.signal("STOP");
    }
    agent.says("Template all is not updated: no other member is in contact, this host may be isolated");
    assert_eq!(agent.read("all"), alive);
    for peer in &peers {
        peer.signal("CONT");
    }
    agent.says("Template all: up to date again");
    assert_eq!(agent.read("all"), alive);
}

#[test]
fn mistakes_are_named_and_mended_by_a_reload() {
    let agent = balancer(r#"{"templates": [{"src": "servers.j2", "dst": "none/servers"}]}"#).start();
    let first = web("w1", &agent);
    agent.says("Template none/servers: cannot create a file in none: no such file or directory");
    agent.write("servers.j2", "line\n{{ nobody }}\n");
    agent.write(
        "config.json",
        r#"{"templates": [{"src": "servers.j2", "dst": "servers"}]}"#,
    );
    agent.signal("HUP");
    agent.says("Template servers: servers.j2:2: undefined value");
    agent.write("servers.j2", SERVERS);
    agent.signal("HUP");
    holds(&agent, "servers", "server w1;\n");
    agent.write(
        "config.json",
        r#"{"templates": [{"src": "servers.j2", "dst": "a", "cmd": "x"}]}"#,
    );
    agent.signal("HUP");
    agent.says("unknown key 'cmd'");
    for (text, said) in [
        ("-template=a", "expected SRC:DST or SRC:DST:COMMAND"),
        ("-template=a:b", ""),
    ] {
        let plan = Plan::new(Kind::Fyrd, "wrong").args([text, "-template=c:b"]);
        let output = plan.try_start().map(drop).unwrap_err().output;
        let said = if said.is_empty() {
            "another template already writes b"
        } else {
            said
        };
        assert!(output.contains(said), "{output}");
    }
    drop(first);
}

/// The old settings would write their file once more after the quiet time that began before the reload.
#[test]
fn replaced_settings_write_no_more() {
    let config = |source: &str, wait: &str| {
        format!(
            r#"{{"templates": [{{"src": "{source}", "dst": "servers", "wait": "{wait}", "command": "echo {source} >>ran"}}]}}"#
        )
    };
    let new = "{% for m in alive | role('web') %}{{ m.name }} {% endfor %}";
    let agent = balancer(&config("servers.j2", "2s"))
        .with_file("new.j2", new)
        .start();
    let first = web("w1", &agent);
    holds(&agent, "servers", "server w1;\n");
    let second = web("w2", &agent);
    agent.write("config.json", &config("new.j2", "3s"));
    agent.signal("HUP");
    holds(&agent, "servers", "w1 w2 ");
    let third = web("w3", &agent);
    holds(&agent, "servers", "w1 w2 w3 ");
    let ran = agent.lines("ran");
    let after = ran.iter().skip_while(|source| *source != "new.j2");
    assert_eq!(after.filter(|source| *source != "new.j2").count(), 0, "{ran:?}");
    drop((first, second, third));
}

/// The reload may fail for a reason that only a restart or another command mends.
#[test]
fn a_failed_command_runs_again_after_a_reload_and_after_a_restart() {
    let config = |command: &str| {
        format!(r#"{{"templates": [{{"src": "servers.j2", "dst": "servers", "command": "{command}"}}]}}"#)
    };
    let mut agent = balancer(&config("false")).start();
    let first = web("w1", &agent);
    agent.says("Template servers: command 'false': exit status 1");
    assert_eq!(agent.read("servers"), "server w1;\n");
    agent.write("config.json", &config("touch reloaded"));
    agent.signal("HUP");
    holds(&agent, "reloaded", "");

    agent.write("config.json", &config("test -e mended && touch restarted"));
    agent.signal("HUP");
    let second = web("w2", &agent);
    agent.says("Template servers: command 'test -e mended");
    agent.write("mended", "");
    agent.kill();
    agent.restart();
    first.cli(&["join", &agent.address()]).success();
    holds(&agent, "restarted", "");
    drop(second);
}

#[test]
fn files_that_need_each_other_do_not_wait_for_a_retry() {
    // The check of the first fails until the second is there.
    let config = r#"{"templates": [
        {"src": "servers.j2", "dst": "site", "check": "test -s upstream && test -s {}", "wait": "10ms"},
        {"src": "servers.j2", "dst": "upstream", "check": "sleep 1; test -s {}", "wait": "10ms"}]}"#;
    let agent = balancer(config).start();
    let first = web("w1", &agent);
    let start = std::time::Instant::now();
    holds(&agent, "site", "server w1;\n");
    assert!(
        start.elapsed() < std::time::Duration::from_secs(25),
        "it waited for its retry"
    );
    drop(first);
}

#[test]
fn a_file_that_another_program_removes_comes_back() {
    let agent = balancer(r#"{"templates": [{"src": "servers.j2", "dst": "servers"}]}"#).start();
    let first = web("w1", &agent);
    holds(&agent, "servers", "server w1;\n");
    std::fs::remove_file(agent.file("servers")).unwrap();
    holds(&agent, "servers", "server w1;\n");
    drop(first);
}

#[test]
fn a_check_that_hangs_is_ended_and_delays_no_other() {
    let template = r#"{"templates": [{"src": "servers.j2", "dst": "servers", "check": "sleep 600; true {}",
        "timeout": "300ms"}]}"#;
    let agent = balancer(template).start();
    let first = web("w1", &agent);
    agent.says("timed out after 300ms");
    assert!(!agent.file("servers").exists());
    all_alive(&[&agent, &first]);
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
    let other = web("w1", &agent);
    all_alive(&[&agent, &other]);
    agent.signal("INT");
    agent.ended();
    let (source, store) = (agent.file("servers.j2"), agent.file("store"));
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
