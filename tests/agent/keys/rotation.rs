//! Key rotation in a running cluster: no event is lost, no member is suspected or locked out, and no key is logged.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::{
    Agent, AgentBuilder, Kind, TIMEOUT, count_logged_events, eventually, wait_all_alive, wait_for_statuses,
};
use tempfile::TempDir;

const K1: &str = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8=";
const K2: &str = "cGlJ1sKQp0hCMbZrSLwKxvGhEO1tF7DEgmYzqPaVYi0=";
const K3: &str = "kW9qBzL3yXv0T2mN8sRdGg==";

/// Agents that keep their keys in files, all of them joined to the first.
struct Cluster {
    agents: Vec<Agent>,
    keyrings: TempDir,
}

impl Cluster {
    fn start(members: &[(Kind, &str)]) -> Cluster {
        let mut cluster = Cluster {
            agents: Vec::new(),
            keyrings: tempfile::tempdir().unwrap(),
        };
        for (kind, name) in members {
            let file = cluster.keyring(name);
            fs::write(&file, format!("[\n  \"{K1}\"\n]")).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
            let builder = AgentBuilder::new(*kind, name)
                .arg(format!("-keyring-file={}", file.display()))
                .arg("-log-level=trace");
            let builder = match cluster.agents.first() {
                Some(seed) => builder.join(seed),
                None => builder,
            };
            cluster.agents.push(builder.start());
        }
        wait_all_alive(&cluster.all());
        cluster
    }

    fn all(&self) -> Vec<&Agent> {
        self.agents.iter().collect()
    }

    fn keyring(&self, name: &str) -> PathBuf {
        self.keyrings.path().join(format!("{name}.json"))
    }

    fn agent(&self, name: &str) -> &Agent {
        self.agents.iter().find(|agent| agent.name() == name).unwrap()
    }

    fn agent_mut(&mut self, name: &str) -> &mut Agent {
        self.agents.iter_mut().find(|agent| agent.name() == name).unwrap()
    }

    /// The keys in the members' keyring files. Asserts that the files are identical and have mode 0600.
    #[track_caller]
    fn keys_in_files(&self) -> Vec<String> {
        let texts: BTreeMap<String, &str> = self
            .agents
            .iter()
            .map(|agent| {
                let file = self.keyring(agent.name());
                let mode = fs::metadata(&file).unwrap().permissions().mode() & 0o777;
                assert_eq!(mode, 0o600, "{}", agent.name());
                (fs::read_to_string(file).unwrap(), agent.name())
            })
            .collect();
        assert_eq!(
            texts.len(),
            1,
            "the files differ: {:?}",
            texts.values().collect::<Vec<_>>()
        );
        serde_json::from_str(texts.keys().next().unwrap()).unwrap()
    }

    /// Asserts that an event from each member reaches all members, so all can decrypt each other's messages.
    #[track_caller]
    fn assert_connected(&self, label: &str) {
        for from in &self.agents {
            let name = format!("{label}-{}", from.name());
            from.cli(&["event", "-coalesce=false", &name]).success();
            for to in &self.agents {
                eventually(
                    &format!("{} hears {name}", to.name()),
                    TIMEOUT,
                    || match event_count(&to.log(), &name) {
                        1 => Ok(()),
                        times => Err(format!("heard {times} times")),
                    },
                );
            }
        }
    }
}

fn event_count(log: &str, event: &str) -> usize {
    count_logged_events(log, event).get(event).copied().unwrap_or(0)
}

#[test]
fn count_logged_events_finds_events_in_interleaved_log_lines() {
    let log = "  [INFO] agent: Received event: user-event: a-1    2026/11/26 04:05:12 [DEBUG] serf: x a-2\n\n\
               [DEBUG] y    2026/11/26 [INFO] agent: Received event: user-event: a-10\n\
               [INFO] agent: Received event: user-event: b\n [INFO] agent: Received event: user-event: a-1\n";
    assert_eq!(
        count_logged_events(log, "a-"),
        [("a-1".to_owned(), 2), ("a-10".to_owned(), 1)].into()
    );
    assert_eq!((event_count(log, "a-10"), event_count(log, "a")), (1, 0));
}

/// Asserts that no log contains the start of a key in base64, hex or debug format.
#[track_caller]
fn assert_keys_not_logged(agents: &[&Agent], keys: &[String]) {
    for agent in agents {
        let log = agent.log();
        assert!(log.contains("Received "), "{} logs nothing", agent.name());
        for key in keys {
            let text = key.rsplit(':').next().unwrap();
            let bytes = base64::Engine::decode(&base64::engine::general_purpose::STANDARD, text).unwrap();
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let debug = format!("{:?}", &bytes[..8]);
            for form in [&text[..12], &hex[..16], debug.trim_end_matches(']')] {
                assert!(!log.contains(form), "{} shows a key", agent.name());
            }
        }
    }
}

/// The events that are sent while a test changes keys.
struct EventLoad {
    sent: AtomicUsize,
    stop: AtomicBool,
}

impl EventLoad {
    /// Sends events through each agent in turn, until stopped.
    fn send(&self, agents: &[&Agent]) {
        while !self.stop.load(Ordering::SeqCst) {
            let number = self.sent.load(Ordering::SeqCst);
            let agent = agents[number % agents.len()];
            agent
                .cli_as(
                    Kind::Fyrd,
                    &["event", "-coalesce=false", &format!("load-{number}")],
                )
                .success();
            self.sent.store(number + 1, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(40));
        }
    }

    /// Waits until 20 more events have been sent.
    fn wait_for_more_events(&self) {
        let goal = self.sent.load(Ordering::SeqCst) + 20;
        eventually("more events are sent", TIMEOUT, || {
            let sent = self.sent.load(Ordering::SeqCst);
            if sent >= goal {
                Ok(())
            } else {
                Err(format!("{sent} of {goal}"))
            }
        });
    }
}

/// Stops the load even if the test panics, because the scope joins its thread.
struct StopLoadOnDrop<'a>(&'a EventLoad);

impl Drop for StopLoadOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop.store(true, Ordering::SeqCst);
    }
}

#[test]
#[ignore = "tools"]
fn rotations_under_load_lose_no_event_and_no_member() {
    let cluster = Cluster::start(&[
        (Kind::Fyrd, "f1"),
        (Kind::Serf, "s1"),
        (Kind::Fyrd, "f2"),
        (Kind::Serf, "s2"),
    ]);
    let load = EventLoad {
        sent: AtomicUsize::new(0),
        stop: AtomicBool::new(false),
    };
    let all = cluster.all();
    let mut used: Vec<String> = [K1, K2, K3].map(str::to_owned).into();

    std::thread::scope(|scope| {
        let _end = StopLoadOnDrop(&load);
        scope.spawn(|| load.send(&all));
        let step = |agent: &str, kind: Kind, args: &[&str]| {
            let output = cluster.agent(agent).cli_as(kind, args).success();
            load.wait_for_more_events();
            output
        };
        let install = |key| format!("-install={key}");
        let use_key = |key| format!("-use={key}");
        let remove = |key| format!("-remove={key}");

        step("f1", Kind::Fyrd, &["keys", &install(K2)]);
        for (agent, kind) in [("f2", Kind::Serf), ("s2", Kind::Fyrd)] {
            let list = step(agent, kind, &["keys", "-list"]);
            assert_eq!(list.matches("[4/4]").count(), 2, "{list}");
        }
        step("s1", Kind::Serf, &["keys", &use_key(K2)]);
        step("f2", Kind::Serf, &["keys", &remove(K1)]);
        assert_eq!(cluster.keys_in_files(), [K2]);

        step("f1", Kind::Serf, &["keys", &install(K3)]);
        step("s2", Kind::Fyrd, &["keys", &use_key(K3)]);
        assert_eq!(cluster.keys_in_files(), [K3, K2]);
        step("s1", Kind::Fyrd, &["keys", &remove(K2)]);
        assert_eq!(cluster.keys_in_files(), [K3]);

        let refused = cluster.agent("s2").cli_as(Kind::Fyrd, &["keys", "rotate"]);
        assert!(
            refused.code == Some(1) && refused.stdout.contains("the agent runs Serf"),
            "{refused:?}"
        );
        for agent in ["f1", "f2"] {
            let output = step(agent, Kind::Fyrd, &["keys", "rotate"]);
            let keys = cluster.keys_in_files();
            assert!(!output.contains(&keys[0][..8]), "the new key is shown");
            assert!(
                keys.len() == 1 && !used.contains(&keys[0]),
                "a new key took the place of the old"
            );
            used.extend(keys);
        }
    });

    let sent: BTreeMap<String, usize> = (0..load.sent.load(Ordering::SeqCst))
        .map(|number| (format!("load-{number}"), 1))
        .collect();
    for agent in &all {
        eventually(&format!("{} hears all events", agent.name()), TIMEOUT, || {
            let heard = count_logged_events(&agent.log(), "load-");
            let missing: Vec<&String> = sent.keys().filter(|name| !heard.contains_key(*name)).collect();
            if missing.is_empty() {
                Ok(())
            } else {
                Err(format!("missing of {}: {missing:?}", sent.len()))
            }
        });
        assert!(
            count_logged_events(&agent.log(), "load-") == sent,
            "{} hears events twice",
            agent.name()
        );
        for bad in ["Suspect", "has failed", "EventMemberFailed", "No installed keys"] {
            let log = agent.log();
            let found: Vec<&str> = log.lines().filter(|line| line.contains(bad)).collect();
            assert!(found.is_empty(), "{}: {found:?}", agent.name());
        }
    }

    wait_all_alive(&all);
    assert_keys_not_logged(&all, &used);
}

#[test]
#[ignore = "tools"]
fn a_rotation_is_refused_until_a_down_member_is_back() {
    let mut cluster = Cluster::start(&[(Kind::Fyrd, "f1"), (Kind::Fyrd, "f2"), (Kind::Serf, "s1")]);
    for lost in ["s1", "f2"] {
        let before = cluster.keys_in_files();
        // The member is unresponsive, but not yet declared failed.
        cluster.agent(lost).signal("STOP");
        let stopped = cluster
            .agent("f1")
            .cli_as(Kind::Fyrd, &["keys", "rotate", "-timeout=1s"]);
        cluster.agent(lost).signal("CONT");
        assert_eq!(stopped.code, Some(1), "{stopped:?}");
        let why = stopped.stdout.contains(&format!("in doubt:  {lost}  "));
        assert!(
            why && stopped.stdout.contains("Nothing was changed."),
            "{stopped:?}"
        );
        wait_all_alive(&cluster.all());

        cluster.agent_mut(lost).kill();
        let others: Vec<&str> = ["f1", "f2", "s1"]
            .into_iter()
            .filter(|name| *name != lost)
            .collect();
        let seen: Vec<(&str, &str)> = others
            .iter()
            .map(|name| (*name, "alive"))
            .chain([(lost, "failed")])
            .collect();
        wait_for_statuses(&[cluster.agent("f1")], &seen);
        let stopped = cluster
            .agent("f1")
            .cli_as(Kind::Fyrd, &["keys", "rotate", K3, "-timeout=1s"]);
        assert_eq!(stopped.code, Some(1), "{stopped:?}");
        let why = stopped.stdout.contains(&format!("in doubt:  {lost}  failed\n"));
        assert!(
            why && stopped.stdout.contains("Nothing was changed."),
            "{stopped:?}"
        );
        assert_eq!(cluster.keys_in_files(), before);

        cluster.agent_mut(lost).restart();
        wait_all_alive(&cluster.all());
        cluster.assert_connected(&format!("after-{lost}"));
        cluster
            .agent("f1")
            .cli_as(Kind::Fyrd, &["keys", "rotate"])
            .success();
        let after = cluster.keys_in_files();
        assert!(after.len() == 1 && after != before, "the rotation is complete");
        cluster.assert_connected(&format!("rotated-without-{lost}"));
    }
}

/// A member that was offline when a key was installed would be locked out permanently.
#[test]
#[ignore = "tools"]
fn keys_are_not_used_or_removed_while_a_member_is_missing() {
    let mut cluster = Cluster::start(&[(Kind::Fyrd, "f1"), (Kind::Serf, "s1"), (Kind::Fyrd, "f2")]);
    let fyrd = |cluster: &Cluster, args: &[&str]| cluster.agent("f1").cli_as(Kind::Fyrd, args);
    cluster.agent_mut("s1").kill();
    wait_for_statuses(
        &[cluster.agent("f1")],
        &[("f1", "alive"), ("f2", "alive"), ("s1", "failed")],
    );

    let installed = fyrd(&cluster, &["keys", "install", K2]).success();
    assert!(installed.contains("not asked:  s1  failed\n"), "{installed}");
    let print = fyrd(&cluster, &["keys", "list"]).success();
    assert!(!print.contains(&K2[..8]), "fingerprints will do: {print}");

    let refused = fyrd(&cluster, &["keys", "use", K2]);
    assert_eq!(refused.code, Some(1));
    assert!(refused.stdout.contains("in doubt:  s1  failed\n"), "{refused:?}");
    for args in [
        ["keys", "remove", K2].as_slice(),
        &["keys", &format!("-remove={K2}")],
    ] {
        let refused = fyrd(&cluster, args);
        assert_eq!(refused.code, Some(1));
        assert!(refused.stdout.contains("in doubt:  s1  failed\n"), "{refused:?}");
    }
    let listed = fyrd(&cluster, &["keys", "-list"]).success();
    assert_eq!(listed.matches("[2/2]").count(), 2, "{listed}");
    fyrd(&cluster, &["keys", "remove", K2, "-force"]).success();

    // A Serf agent that returns while these queries are still gossiped applies them in any order.
    eventually("the last of it has been sent", TIMEOUT, || {
        let waiting = ["f1", "f2"].map(|name| cluster.agent(name).info()["serf"]["query_queue"].clone());
        if waiting == ["0", "0"] {
            Ok(())
        } else {
            Err(format!("{waiting:?}"))
        }
    });
    cluster.agent_mut("s1").restart();
    wait_all_alive(&cluster.all());
    assert_eq!(cluster.keys_in_files(), [K1]);
    cluster.assert_connected("whole");
}

#[test]
fn rotating_from_aes_to_chacha_and_back_survives_a_restart() {
    let mut cluster = Cluster::start(&[(Kind::Fyrd, "f1"), (Kind::Fyrd, "f2"), (Kind::Fyrd, "f3")]);
    let rotate = ["keys", "rotate", "-print", "-cipher=chacha20poly1305"];
    let output = cluster.agent("f2").cli(&rotate).success();
    let keys = cluster.keys_in_files();
    assert!(
        keys.len() == 1 && keys[0].starts_with("chacha20poly1305:"),
        "not the right kind of key"
    );
    assert!(output.contains(&keys[0]), "-print shows the key");
    cluster.assert_connected("sealed");

    cluster.agent_mut("f3").kill();
    cluster.agent_mut("f3").restart();
    wait_all_alive(&cluster.all());
    cluster.assert_connected("restarted");

    // Without `-cipher`, a rotation keeps the cipher.
    cluster.agent("f3").cli(&["keys", "rotate"]).success();
    let again = cluster.keys_in_files();
    assert!(again.len() == 1 && again != keys && again[0].starts_with("chacha20poly1305:"));
    cluster.agent("f1").cli(&["keys", "rotate", K1]).success();
    assert_eq!(cluster.keys_in_files(), [K1]);
    cluster.assert_connected("aes");
    let shown: Vec<String> = keys.into_iter().chain(again).chain([K1.to_owned()]).collect();
    assert_keys_not_logged(&cluster.all(), &shown);
}

#[test]
#[ignore = "tools"]
fn a_rotation_to_chacha_stops_names_the_serf_member_and_keeps_the_cluster_connected() {
    let cluster = Cluster::start(&[(Kind::Fyrd, "f1"), (Kind::Serf, "s1"), (Kind::Fyrd, "f2")]);
    let stopped = cluster
        .agent("f1")
        .cli(&["keys", "rotate", "-cipher=chacha20poly1305"]);
    assert_eq!(stopped.code, Some(1));
    let named = stopped
        .stdout
        .contains("in doubt:  s1  key size must be 16, 24 or 32 bytes\n");
    assert!(
        named && stopped.stdout.contains("is installed on 2 of 3 members"),
        "{stopped:?}"
    );
    cluster.assert_connected("between");

    // The command in the output removes the new key again.
    let print = stopped.stdout.split("'keys remove ").nth(1).unwrap();
    let print = print.split('\'').next().unwrap();
    cluster.agent("f1").cli(&["keys", "remove", print]).success();
    cluster.assert_connected("after");
    let lists: Vec<String> = ["f1", "s1"]
        .map(|name| cluster.agent(name).cli(&["keys", "-list"]).success())
        .into();
    assert!(
        lists.iter().all(|list| list.matches("[3/3]").count() == 1),
        "{lists:?}"
    );
}

/// The same commands, sent by the real `serf` to clusters of either kind, print the same.
#[test]
#[ignore = "tools"]
fn key_commands_give_the_same_output_against_both_agents() {
    let install = format!("-install={K2}");
    let use_key = format!("-use={K2}");
    let remove_1 = format!("-remove={K1}");
    let remove_2 = format!("-remove={K2}");
    let script: &[&str] = &[
        "-list",
        &use_key,
        &remove_2,
        &remove_1,
        &install,
        &install,
        "-list",
        &remove_1,
        &use_key,
        &use_key,
        &remove_1,
        &remove_1,
        &remove_2,
        "-install=@@@",
        "-list",
    ];

    for encrypted in [true, false] {
        let run = |kind: Kind| {
            let builder = |name: &str| {
                AgentBuilder::new(kind, name)
                    .key(encrypted.then_some(K1))
                    .arg("-profile=local")
            };
            let first = builder("n1").start();
            let second = builder("n2").join(&first).start();
            wait_all_alive(&[&first, &second]);

            let outputs = script.iter().map(|word| {
                let finished = first.cli_as(Kind::Serf, &["keys", word]);
                let mut lines: Vec<&str> = finished.stdout.lines().map(str::trim_end).collect();
                lines.sort_unstable();
                (word.to_string(), finished.code, lines.join("\n"), finished.stderr)
            });
            outputs.collect::<Vec<_>>()
        };

        for (fyrd, serf) in run(Kind::Fyrd).into_iter().zip(run(Kind::Serf)) {
            assert_eq!(fyrd, serf, "fyrd (left) and serf (right) differ");
        }
    }
}

/// A key list larger than a datagram reaches a Fyrd agent in full. For a Serf agent it is truncated as Serf does, with
/// the same notice.
#[test]
#[ignore = "tools"]
fn a_long_key_list_is_truncated_only_for_serf() {
    let key = |n: u8| base64::Engine::encode(&base64::engine::general_purpose::STANDARD, [n; 32]);
    let ring: Vec<String> = (1..=40).map(key).collect();
    let dir = tempfile::tempdir().unwrap();
    let agent = |kind: Kind, name: &str| {
        let file = dir.path().join(name);
        fs::write(&file, serde_json::to_string(&ring).unwrap()).unwrap();
        AgentBuilder::new(kind, name).arg(format!("-keyring-file={}", file.display()))
    };

    let fyrd = agent(Kind::Fyrd, "f").start();
    let listed = fyrd.cli_as(Kind::Fyrd, &["keys", "list"]).success();
    assert_eq!(listed.matches("[1/1]").count(), 40, "{listed}");
    assert!(!listed.contains("truncated"), "{listed}");

    let serf = agent(Kind::Serf, "s").join(&fyrd).start();
    wait_all_alive(&[&fyrd, &serf]);
    let listed = serf.cli_as(Kind::Fyrd, &["keys", "list"]).success();
    for name in ["f", "s"] {
        let remark = format!("{name}: truncated key list response, showing first 17 of 40 keys");
        assert!(listed.contains(&remark), "{listed}");
    }
    assert_eq!(listed.matches("[2/2]").count(), 17, "{listed}");

    // A key that a truncated list omits is not missing.
    fyrd.cli_as(Kind::Fyrd, &["keys", "-use", &key(40)]).success();
    serf.cli_as(Kind::Fyrd, &["keys", "-use", &key(39)]).success();
}

/// The stolen host has the old key and runs Serf, which answers every sender. After each step it tries to list and
/// change keys.
#[test]
#[ignore = "tools"]
fn a_stolen_host_never_learns_a_key_that_is_changed_by_hand() {
    let names = ["a", "b", "c"];
    let mut members = names.map(|name| (Kind::Fyrd, name)).to_vec();
    members.push((Kind::Serf, "stolen"));
    let cluster = Cluster::start(&members);
    let own = names.map(|name| cluster.agent(name));
    let stolen = cluster.agent("stolen");

    for step in ["install", "use", "remove"] {
        for agent in own {
            let address = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
            let input = format!("echo '{K2}' | exec \"$@\"");
            let shell = ["sh", "-c", &input, "sh"].map(str::to_owned);
            let line = ["keys", &address, step, "-here"];
            Kind::Fyrd.run_with(&line, &shell, &[]).success();
            let output = format!("{:?}", stolen.cli(&["keys", "-list"]));
            assert!(!output.contains(K2), "{step}: {output}");
            // Members accept key commands under the old key until they hold the new key back.
            if step != "install" {
                for flag in ["-install", "-use", "-remove"] {
                    stolen.cli(&["keys", &format!("{flag}={K3}")]);
                }
            }
        }

        for from in own {
            let name = format!("{step}-{}", from.name());
            from.cli(&["event", "-coalesce=false", &name]).success();
            for to in own {
                eventually(
                    &format!("{} hears {name}", to.name()),
                    TIMEOUT,
                    || match event_count(&to.log(), &name) {
                        1 => Ok(()),
                        times => Err(format!("heard {times} times")),
                    },
                );
            }
        }
    }

    let only_new = format!("[\n  \"{K2}\"\n]");
    for agent in own {
        assert_eq!(
            fs::read_to_string(cluster.keyring(agent.name())).unwrap(),
            only_new
        );
        let log = agent.log();
        for other in names {
            assert!(
                !log.contains(&format!("EventMemberFailed: {other} ")),
                "{other} was cut off"
            );
        }
    }
    assert!(stolen.log().contains("install-b") && !stolen.log().contains("use-b"));
}
