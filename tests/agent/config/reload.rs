//! Reloading on SIGHUP: which settings take effect, and that an invalid config changes nothing.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::network::RoutedNetwork;
use crate::support::port::Port;
use crate::support::{Agent, AgentBuilder, CommandOutput, KEY_16, KEY_32, Kind, until, wait_all_alive};

const CONFIG_FILE: &str = "conf/10.json";
const RELOADED: &str = "Configuration reloaded";
const START_FAILS: &str = "the next start will fail";
const REFUSED: &str = "==> Failed to reload configs";

/// Starts an agent that reads its config from `conf`. Waits for its own join event, after which the log is quiet.
fn start(settings: &str) -> Agent {
    let agent = builder(Kind::Fyrd, settings).arg("-config-dir=conf").start();
    agent.wait_for_log("Received event: member-join");
    agent
}

fn builder(kind: Kind, settings: &str) -> AgentBuilder {
    AgentBuilder::new(kind, "n1")
        .args(["-profile=local", "-tag=flag=1"])
        .with_file(CONFIG_FILE, settings)
}

fn configure(agent: &Agent, settings: &str) {
    agent.write(CONFIG_FILE, settings);
}

/// Sends SIGHUP, and waits for one more occurrence of `until` in the log.
#[track_caller]
fn reload(agent: &Agent, until: &str) {
    let before = agent.log_count(until);
    agent.signal("HUP");
    agent.wait_for_log_count(until, before + 1);
}

fn tags(agent: &Agent) -> String {
    let tags = &agent.info()["tags"];
    let tags: Vec<String> = tags
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    tags.join(" ")
}

/// Stops the sender thread even if the test panics, because the scope joins that thread.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn handlers_change_under_load_and_no_event_is_lost() {
    let settings = |generation: usize| {
        format!(
            r#"{{"event_handlers":["user=echo $(cat) {generation} >> changing","user=cat >> constant"]}}"#
        )
    };
    let agent = start(&settings(0));

    let done = AtomicBool::new(false);
    let sent = std::thread::scope(|scope| {
        let stop_sender = StopOnDrop(&done);
        let sending = scope.spawn(|| {
            let mut sent: Vec<String> = Vec::new();
            while !done.load(Ordering::Relaxed) {
                sent.push(sent.len().to_string());
                agent
                    .cli(&["event", "-coalesce=false", "e", &sent[sent.len() - 1]])
                    .success();
            }
            sent
        });

        for generation in 1..=5 {
            let before = agent.lines("changing").len();
            until("events flow", || agent.lines("changing").len() > before);
            configure(&agent, &settings(generation));
            reload(&agent, RELOADED);
            // From here on the new handler has all events.
            let fence = format!("fence{generation}");
            agent.cli(&["event", "-coalesce=false", "e", &fence]).success();
            let expected = format!("{fence} {generation}");
            until("the new handler runs", || {
                agent.lines("changing").contains(&expected)
            });
        }
        drop(stop_sender);
        sending.join().unwrap()
    });

    let without_fences = |lines: Vec<String>| -> Vec<String> {
        lines
            .into_iter()
            .filter(|line| !line.starts_with("fence"))
            .collect()
    };
    let constant = || without_fences(agent.lines("constant"));
    until("all events are handled", || constant().len() == sent.len());
    assert_eq!(
        constant(),
        sent,
        "a handler that stays sees each event once, in order"
    );

    until("all events are handled", || {
        without_fences(agent.lines("changing")).len() == sent.len()
    });
    let mut handled: Vec<(usize, usize)> = without_fences(agent.lines("changing"))
        .iter()
        .map(|line| {
            let (number, generation) = line.split_once(' ').unwrap();
            (number.parse().unwrap(), generation.parse().unwrap())
        })
        .collect();
    handled.sort_unstable();
    let numbers: Vec<String> = handled.iter().map(|(number, _)| number.to_string()).collect();
    assert_eq!(numbers, sent, "each event has one handler");
    assert!(
        handled.is_sorted_by_key(|(_, generation)| *generation),
        "{handled:?}"
    );
}

#[test]
fn an_invalid_config_is_reported_and_changes_nothing() {
    let good = r#"{"tags":{"a":"1"},"event_handlers":["user=cat >> old"]}"#;
    let other = r#"{"tags":{"a":"2"},"log_level":"err","leave_on_terminate":true,"event_handlers":["user=cat >> new"]}"#;
    let large = format!(r#"{{"tags":{{"b":"{}"}}}}"#, "x".repeat(600));
    #[rustfmt::skip]
    let table = [
        ("{", "==> Error decoding 'conf/20.json': line 1: invalid JSON: EOF while parsing an object\n"),
        (r#"{"foo":1}"#, "==> Error decoding 'conf/20.json': line 1: unknown key 'foo'; see docs/configuration.md for the valid keys\n"),
        (r#"{"event_handlers":["foo=bar"]}"#, "==> Invalid event script: Event 'foo' invoking 'bar'\n"),
        (r#"{"interface":"nosuch"}"#, "==> Invalid network interface: route ip+net: no such network interface\n"),
        (large.as_str(), "==> Failed to update tags: Encoded length of tags exceeds limit of 512 bytes\n"),
        (r#"{"protocol":9}"#, "==> Protocol version '9' too high. Must be in range: [2, 5]\n"),
    ];
    let agent = start(good);

    for (number, (bad, line)) in table.into_iter().enumerate() {
        configure(&agent, other);
        agent.write("conf/20.json", bad);
        reload(&agent, REFUSED);

        let expected =
            format!("==> Caught signal: hangup\n==> Reloading configuration...\n{line}{REFUSED}\n");
        let log = agent.log();
        assert!(log.ends_with(&expected), "{log}");
        assert_eq!(tags(&agent), "a=1 flag=1");

        agent
            .cli(&["event", "-coalesce=false", "e", &number.to_string()])
            .success();
        agent.wait_for_log_count("finished event 'e'", number + 1);
        assert_eq!(agent.lines("old").len(), number + 1);
    }
    assert!(agent.lines("new").is_empty());

    // The settings of the other file take effect once the error is gone.
    std::fs::remove_file(agent.file("conf/20.json")).unwrap();
    agent.signal("HUP");
    until("the tags change", || tags(&agent) == "a=2 flag=1");
    agent.cli(&["event", "-coalesce=false", "e", "x"]).success();
    until("the new handler runs", || agent.lines("new").len() == 1);
}

/// Both Fyrd and Serf read hidden files, but Serf fails on the files that editors leave behind.
#[test]
#[ignore = "tools"]
fn files_that_editors_leave_behind_are_skipped() {
    for kind in [Kind::Fyrd, Kind::Serf] {
        let builder = builder(kind, r#"{"tags":{"a":"2","a":"2"}}"#)
            .with_file("conf/.20.json.json", r#"{"tags":{"hidden":"1"}}"#)
            .arg("-config-dir=conf");
        let builder = match kind {
            Kind::Fyrd => builder.with_file("conf/.#20.json", "root@host.1:2"),
            _ => builder,
        };
        let agent = builder.start();
        agent.wait_for_log("Received event: member-join");
        assert_eq!(tags(&agent), "a=2 flag=1 hidden=1");

        agent.write("conf/30.json", "");
        agent.signal("HUP");
        agent.wait_for_log("==> Error decoding 'conf/30.json': ");
        agent.wait_for_log(REFUSED);
        if kind == Kind::Fyrd {
            agent.wait_for_log("==> Skipping 'conf/.#20.json': it is an editor lock file or macOS metadata");
        }
    }
}

#[test]
fn a_reload_is_refused_if_a_config_file_or_directory_has_become_empty() {
    let agent = start(r#"{"tags":{"a":"1"}}"#);
    assert!(
        std::process::Command::new("mkfifo")
            .arg(agent.file("conf/20.json"))
            .status()
            .is_ok_and(|status| status.success())
    );
    reload(&agent, RELOADED);
    agent.wait_for_log("==> Skipping 'conf/20.json': it is not a regular file\n");

    configure(&agent, "");
    reload(&agent, REFUSED);
    agent.wait_for_log("==> Error decoding 'conf/10.json': line 1: the file is empty;");

    std::fs::remove_file(agent.file(CONFIG_FILE)).unwrap();
    reload(&agent, REFUSED);
    agent.wait_for_log("==> Error reading 'conf': the directory no longer contains any configuration;");
    assert_eq!(tags(&agent), "a=1 flag=1");

    configure(&agent, r#"{"tags":{"a":"2"}}"#);
    reload(&agent, RELOADED);
    until("the tags change", || tags(&agent) == "a=2 flag=1");
}

#[test]
#[ignore = "tools"]
fn reload_messages_match_serf() {
    for kind in [Kind::Fyrd, Kind::Serf] {
        // Flags override files, so an empty flag lets the file set the level.
        let agent = builder(kind, "{}")
            .args(["-config-dir=conf", "-log-level="])
            .start();
        // Until then, Serf has no signal handlers, and SIGHUP would kill it.
        agent.wait_for_log("Received event: member-join");

        configure(
            &agent,
            r#"{"log_level":"bad","retry_interval":"1ms","role":"db"}"#,
        );
        reload(
            &agent,
            "==> Invalid log level: BAD. Valid log levels are: [TRACE DEBUG INFO WARN ERR]\n",
        );
        match kind {
            // Unlike Serf, Fyrd applies no part of an invalid config.
            Kind::Fyrd => agent.wait_for_log(REFUSED),
            _ => until("the rest takes effect", || tags(&agent) == "flag=1 role=db"),
        };
        configure(&agent, "{");
        reload(&agent, REFUSED);
    }
}

#[test]
fn tags_set_at_run_time_survive_a_reload() {
    let agent = start(r#"{"tags":{"a":"1","b":"1","c":"1"}}"#);
    agent
        .cli(&["tags", "-set=mine=x", "-set=b=mine", "-set=c=mine"])
        .success();
    reload(&agent, RELOADED);
    assert_eq!(tags(&agent), "a=1 b=mine c=mine flag=1 mine=x");

    configure(&agent, r#"{"tags":{"a":"2","c":"2","d":"2"}}"#);
    agent.signal("HUP");
    until("what changed in the file changes", || {
        tags(&agent) == "a=2 b=mine c=2 d=2 flag=1 mine=x"
    });

    configure(&agent, "{}");
    agent.signal("HUP");
    until("what is gone from the file goes", || {
        tags(&agent) == "b=mine flag=1 mine=x"
    });
}

#[test]
fn a_reload_keeps_the_tags_file() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .with_file("c.json", "{}")
        .args(["-config-file=c.json", "-tags-file=tags.json"])
        .start();
    agent.cli(&["tags", "-set=mine=x"]).success();
    reload(&agent, RELOADED);
    assert_eq!(tags(&agent), "mine=x");
    assert_eq!(agent.read("tags.json"), "{\n  \"mine\": \"x\"\n}");
}

#[test]
fn reloaded_seeds_apply_only_to_a_lone_agent_and_never_stop_it() {
    let seeds = |seed: &str| format!(r#"{{"retry_join":["{seed}"]}}"#);
    let mut agent = builder(Kind::Fyrd, "{}")
        .args(["-config-dir=conf", "-retry-interval=1s", "-retry-max=1"])
        .start();
    let [first, second] = ["first", "second"].map(|name| AgentBuilder::new(Kind::Fyrd, name).start());

    configure(&agent, &seeds("127.0.0.1:1"));
    reload(&agent, "Configuration reloaded, applied: retry_join");
    agent.wait_for_log_count("error joining", 3);
    agent.assert_running();

    configure(&agent, &seeds(&first.address()));
    reload(&agent, "Configuration reloaded, applied: retry_join");
    wait_all_alive(&[&agent, &first]);

    configure(&agent, &seeds(&second.address()));
    reload(&agent, "no reloadable setting has changed");
    agent
        .wait_for_log("'retry_join' has changed in the configuration, but takes effect only after a restart");
    first.cli(&["leave"]).success();
    agent.wait_for_log("EventMemberLeave: first");
    assert_eq!(second.members().unwrap().len(), 1);
    reload(&agent, "Configuration reloaded, applied: retry_join");
    until("the second seed is joined", || {
        second.statuses().unwrap().contains_key("n1")
    });
}

#[test]
fn an_agent_whose_seeds_are_removed_stops_waiting_for_them() {
    let agent = start(r#"{"retry_join":["127.0.0.1:1"]}"#);
    assert!(agent.info().contains_key("doubts"));
    configure(&agent, "{}");
    reload(&agent, "Configuration reloaded, applied: retry_join");
    assert!(!agent.info().contains_key("doubts"));
}

#[test]
fn leave_on_signal_settings_are_reloaded() {
    for (before, after, signal, code) in [
        ("{}", r#"{"leave_on_terminate":true}"#, "TERM", 0),
        (r#"{"leave_on_terminate":true}"#, "{}", "TERM", 1),
        ("{}", r#"{"skip_leave_on_interrupt":true}"#, "INT", 1),
    ] {
        let mut agent = start(before);
        configure(&agent, after);
        reload(&agent, RELOADED);
        agent.signal(signal);
        assert_eq!(agent.wait_for_exit(), Some(code), "{before} -> {after}, {signal}");
    }
}

/// Runs `validate` in the agent's directory: by hand, and as systemd does before a reload.
fn validate(agent: &Agent) -> [CommandOutput; 2] {
    let chdir = ["env".to_owned(), format!("--chdir={}", agent.file("").display())];
    let rpc = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    let by_hand = ["validate", "-bind=127.0.0.1:0", &rpc, "-config-dir=conf"];
    [
        Kind::Fyrd.run_with(&by_hand, &chdir, &[]),
        validate_for_unit(agent, &[]),
    ]
}

fn validate_for_unit(agent: &Agent, launcher: &[String]) -> CommandOutput {
    let chdir = ["env".to_owned(), format!("--chdir={}", agent.file("").display())];
    let process = agent.pid().to_string();
    Kind::Fyrd.run_with(
        &["validate"],
        &[launcher, &chdir].concat(),
        &[("MAINPID", &process)],
    )
}

/// Sends SIGHUP, and returns whether the agent accepts the config, warns or refuses it.
fn reload_outcome(agent: &Agent) -> &'static str {
    let before = agent.log().len();
    let says = |text| agent.log()[before..].contains(text);
    agent.signal("HUP");
    until("the reload ends", || says(RELOADED) || says(REFUSED));
    match (says(REFUSED), says(START_FAILS)) {
        (true, _) => "refuses",
        (false, true) => "warns",
        (false, false) => "accepts",
    }
}

#[test]
fn a_start_a_reload_and_validate_agree_on_each_configuration() {
    let port = Port::reserve();
    let shared = format!(
        r#"{{"http_addr":"127.0.0.1:{0}","dns_addr":"127.0.0.1:{0}"}}"#,
        port.number()
    );
    // The configuration, the exit codes of `validate` by hand and in the unit, and the effect of SIGHUP. An agent
    // starts with exactly those that SIGHUP accepts.
    #[rustfmt::skip]
    let table = [
        ("{}", [0, 0], "accepts"),
        (r#"{"event_handlers":["user:deploy=/opt/no/such"]}"#, [1, 0], "accepts"),
        (r#"{"handler_dir":"none"}"#, [1, 0], "accepts"),
        (r#"{"checks":[{"name":"web","command":"/no/such"}]}"#, [1, 0], "accepts"),
        (r#"{"templates":["none.tmpl:none/out:/no/such"]}"#, [1, 0], "accepts"),
        (r#"{"tags_file":"none/tags"}"#, [1, 0], "accepts"),
        (r#"{"retry_join":["exec=/no/such"]}"#, [1, 0], "accepts"),
        (r#"{"retry_join":[":::","127.0.0.1:99999"]}"#, [0, 0], "accepts"),
        (r#"{"statsd_addr":"127.0.0.1:-1","statsite_addr":"x:y:z"}"#, [0, 0], "accepts"),
        (r#"{"log_level":"info"} {"log_level":"none"}"#, [1, 1], "refuses"),
        (r#"{"log_level":"info", "log_level":"warn"}"#, [1, 1], "refuses"),
        (r#"{"log_level":"info", "log_level":"info"}}"#, [0, 0], "accepts"),
        ("", [1, 1], "refuses"),
        (r#"{"encrypt_key":"abc"}"#, [1, 1], "warns"),
        (r#"{"encrypt_key":"YWJj"}"#, [1, 1], "warns"),
        (r#"{"encrypt_key_file":"none"}"#, [1, 1], "warns"),
        (r#"{"keyring_file":"none"}"#, [1, 1], "warns"),
        (r#"{"replay_window":"30s"}"#, [1, 1], "warns"),
        (r#"{"advertise":"0.0.0.0"}"#, [1, 1], "warns"),
        (r#"{"discover":"c","mdns":{"disable_ipv4":true,"disable_ipv6":true}}"#, [1, 1], "warns"),
        (r#"{"http_addr":"203.0.113.9:80"}"#, [1, 1], "warns"),
        (r#"{"http_addr":"unix:http","http_token_file":"none"}"#, [1, 1], "warns"),
        (r#"{"dns_addr":"x"}"#, [1, 1], "warns"),
        (r#"{"log_file":"none/log"}"#, [1, 1], "warns"),
        (r#"{"rpc_socket":"none/socket"}"#, [0, 1], "warns"),
        (r#"{"snapshot_path":"none/snapshot"}"#, [1, 1], "warns"),
        (r#"{"http_addr":"unix:socket","rpc_socket":"socket"}"#, [0, 0], "warns"),
        (&shared, [0, 0], "warns"),
        (r#"{"profile":"wam"}"#, [1, 1], "refuses"),
        (r#"{"site_profile":"wam"}"#, [1, 1], "refuses"),
        (r#"{"interface":"nosuch"}"#, [1, 1], "refuses"),
        (r#"{"templates":["a:out","b:out"]}"#, [1, 1], "refuses"),
    ];

    let builder = |settings: &str| {
        let builder = AgentBuilder::new(Kind::Fyrd, "n1").with_file(CONFIG_FILE, settings);
        builder.arg("-config-dir=conf")
    };
    let agent = builder("{}").start();

    for (settings, codes, effect) in table {
        let started = builder(settings).try_start();
        assert_eq!(started.is_ok(), effect == "accepts", "{settings}: {started:?}");
        configure(&agent, settings);
        for (found, code) in validate(&agent).iter().zip(codes) {
            assert_eq!(found.code, Some(code), "{settings}: {found:?}");
            let must_warn = started.is_err() && codes == [0, 0];
            assert_eq!(
                found.stdout.contains(START_FAILS),
                must_warn,
                "{settings}: {found:?}"
            );
        }
        assert_eq!(reload_outcome(&agent), effect, "{settings}");
    }

    configure(
        &agent,
        &format!(r#"{{"http_addr":"127.0.0.1:{}"}}"#, agent.rpc_port()),
    );
    for found in validate(&agent) {
        assert!(found.success().contains("http_addr and rpc_addr both use port"));
    }
    assert_eq!(reload_outcome(&agent), "warns");

    // If a unit starts the agent through a shell, the main process does not have the agent's flags.
    let checked = Kind::Fyrd.run_with(&["validate"], &[], &[("MAINPID", "1")]);
    assert!(checked.success().contains("nothing was checked"));
}

#[test]
#[ignore = "namespaces"]
fn validate_agrees_with_startup_on_a_host_without_a_private_address() {
    let network = RoutedNetwork::new(1).unwrap();
    let launcher = network.launcher(0);
    let key = format!("-encrypt={KEY_32}");
    let public = Some("203.0.113.7");
    let seed = "-retry-join=127.0.0.1:1";
    for row @ (address, flags, starts, waits) in [
        (public, &[&key, seed][..], true, false),
        (public, &[seed], true, true),
        (public, &[&key], false, false),
        (None, &[&key, seed], true, true),
        (None, &["-snapshot=snapshot"], false, false),
        (None, &["-iface=wg0", seed], true, true),
        (None, &["-iface=wg0", "-snapshot=snapshot"], false, false),
    ] {
        network.renumber(0, address);
        let builder = AgentBuilder::new(Kind::Fyrd, "n1")
            .host("0.0.0.0")
            .launcher(&launcher);
        let started = builder.args(flags.iter().copied()).try_start();
        assert_eq!(started.is_ok(), starts, "{row:?}: {started:?}");

        let found = Kind::Fyrd.run_with(&[&["validate"], flags].concat(), &launcher, &[]);
        assert_eq!(found.code, Some(i32::from(!starts)), "{row:?}: {found:?}");
        assert_eq!(found.stdout.contains("will wait"), waits, "{row:?}: {found:?}");
        if let Ok(agent) = started {
            validate_for_unit(&agent, &launcher).success();
            assert_eq!(reload_outcome(&agent), "accepts", "{row:?}");
        }
    }
}

#[test]
fn validate_under_systemd_refuses_only_a_change_to_a_missing_interface() {
    let settings = |name| format!(r#"{{"interface":"{name}","retry_join":["127.0.0.1:1"]}}"#);
    for first in ["lo", "nosuch0"] {
        let agent = builder(Kind::Fyrd, &settings(first))
            .host("0.0.0.0")
            .arg("-config-dir=conf")
            .start();
        validate_for_unit(&agent, &[]).success();
        configure(&agent, &settings("nosuch1"));
        let found = validate_for_unit(&agent, &[]);
        assert!(
            found.code == Some(1) && found.stdout.contains("no such network interface"),
            "{found:?}"
        );
    }
}

#[test]
fn validate_accepts_a_missing_interface_if_the_snapshot_has_members() {
    let agent = builder(Kind::Fyrd, "{}").arg("-snapshot=snapshot").start();
    let snapshot = format!("-snapshot={}", agent.file("snapshot").display());
    let code = || {
        Kind::Fyrd
            .run(&[
                "validate",
                "-node=n1",
                "-iface=nosuch",
                "-bind=0.0.0.0:0",
                "-rpc-addr=127.0.0.1:0",
                &snapshot,
            ])
            .code
    };

    assert_eq!(code(), Some(1));
    let _other = AgentBuilder::new(Kind::Fyrd, "n2").join(&agent).start();
    until("the configuration is valid", || code() == Some(0));
}

#[test]
fn a_key_that_cannot_be_reread_does_not_fail_a_reload() {
    let piped = format!("mkfifo key; echo {KEY_32} >key & exec \"$@\"");
    let piped = ["sh", "-c", &piped, "sh"].map(str::to_owned);
    let builder = || builder(Kind::Fyrd, "{}").arg("-replay-window=30s");
    let stdin = format!("echo {KEY_32} | \"$@\"");
    let args = [
        "validate",
        "-bind=127.0.0.1:0",
        "-rpc-addr=127.0.0.1:0",
        "-encrypt-file=/dev/stdin",
    ];
    Kind::Fyrd
        .run_with(&args, &["sh", "-c", &stdin, "sh"].map(str::to_owned), &[])
        .success();

    for builder in [
        builder().key(Some(KEY_32)),
        builder().launcher(&piped).arg("-encrypt-file=key"),
    ] {
        let agent = builder.start();
        validate_for_unit(&agent, &[]).success();
        assert_eq!(reload_outcome(&agent), "accepts");
    }
}

#[test]
fn a_tags_file_in_the_configuration_directory_is_not_configuration() {
    for (settings, flag) in [
        (r#"{"tags_file":"./conf/00.json"}"#, None),
        ("{}", Some("-tags-file=conf/tags.json")),
    ] {
        let mut agent = builder(Kind::Fyrd, settings)
            .arg("-config-dir=conf")
            .args(flag)
            .start();

        agent.cli(&["tags", "-set=canary=1"]).success();
        validate_for_unit(&agent, &[]).success();
        assert_eq!(reload_outcome(&agent), "accepts");
        agent.kill();
        agent.restart();
        assert_eq!(tags(&agent), "canary=1 flag=1");
    }
}

#[test]
fn a_reload_logs_a_changed_encrypt_key_unless_a_flag_overrides_it() {
    let settings = |key| format!(r#"{{"encrypt_key":"{key}"}}"#);
    for flag in [None, Some(KEY_32)] {
        let agent = builder(Kind::Fyrd, &settings(KEY_32))
            .arg("-config-dir=conf")
            .key(flag)
            .start();
        reload(&agent, RELOADED);
        configure(&agent, &settings(KEY_16));
        reload(&agent, RELOADED);
        assert_eq!(
            agent.log_count("'encrypt_key' has changed"),
            usize::from(flag.is_none())
        );
    }
}
