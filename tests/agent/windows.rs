//! Fyrd on Windows, run under wine, alone and in one cluster with Fyrd and Serf on Linux.
//!
//! `tests/run windows` builds the binary and makes the wine prefix; without them these tests fail.

mod backup;
mod boot;
mod locked_out;
mod plain_command;
mod powershell;
mod results;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::network::{Network, RoutedNetwork};
use crate::support::port::Port;
use crate::support::wine::{self, Wine};
use crate::support::{
    self, Agent, AgentBuilder, CommandOutput, KEY_16, KEY_32, Kind, TIMEOUT, eventually, wait_all_alive,
    wait_for_statuses,
};

/// Checks an exit code. If a program takes longer than a second to end, as an agent does on a busy machine,
/// wine kills it without a code.
fn exit_code_matches(code: i32, found: Option<i32>) -> bool {
    found.is_none_or(|found| found == code)
}

/// A file's name as Windows knows it: wine shows the whole system as drive Z.
fn windows_path(path: &Path) -> String {
    format!("Z:{}", path.to_string_lossy().replace('/', "\\"))
}

/// Writes a file as Windows editors do: with a BOM and CRLF line endings.
fn write_like_windows(path: &Path, text: &str) {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    std::fs::write(path, text).unwrap();
}

/// Lines that handlers have written so far, sorted.
fn lines(path: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let mut lines: Vec<String> = text.lines().map(|line| line.trim_end().to_owned()).collect();
    lines.sort();
    lines
}

/// A member of the mixed cluster, and the file in which its handlers record user events.
struct MixedMember {
    _directory: tempfile::TempDir,
    events: PathBuf,
    keyring: PathBuf,
    agent: Agent,
}

/// Starts an agent with a keyring file, and handlers for user events and the query `who`. All paths contain spaces.
fn start_member(wine: &Wine, kind: Kind, name: &str, seed: Option<&Agent>) -> MixedMember {
    let dir = tempfile::Builder::new().prefix("a b ").tempdir().unwrap();
    let keyring = dir.path().join("key ring.json");
    let events = dir.path().join("events of this.txt");
    let snapshot = dir.path().join("snap shot");
    let key_list = format!("[\n  \"{KEY_32}\"\n]\n");

    let builder = if kind == Kind::Windows {
        write_like_windows(&keyring, &key_list);
        let script = dir.path().join("note it.cmd");
        // `set /p` reads the payload, which is one line.
        let note = "@echo off\nset /p payload=\necho %~1 %SERF_USER_EVENT% %payload% %SERF_TAG_OS%>>\"%~dp0events of this.txt\"\n";
        std::fs::write(&script, note.replace('\n', "\r\n")).unwrap();
        wine.agent(name).args([
            format!("-keyring-file={}", windows_path(&keyring)),
            format!("-snapshot={}", windows_path(&snapshot)),
            format!("-event-handler=user=\"{}\" \"{name}\"", windows_path(&script)),
            "-event-handler=query:who=echo I am %SERF_SELF_NAME%".to_owned(),
        ])
    } else {
        std::fs::write(&keyring, &key_list).unwrap();
        let note = format!(
            "read -r payload; echo \"{name} $SERF_USER_EVENT $payload $SERF_TAG_OS\" >>\"{}\"",
            events.display()
        );
        AgentBuilder::new(kind, name).args([
            format!("-keyring-file={}", keyring.display()),
            format!("-event-handler=user={note}"),
            "-event-handler=query:who=echo \"I am $SERF_SELF_NAME\"".to_owned(),
        ])
    };

    let os = if kind == Kind::Windows { "windows" } else { "linux" };
    let builder = builder.args(["-profile=wan".to_owned(), format!("-tag=os={os}")]);
    let builder = match seed {
        // It joins by command, so after its restart only the snapshot has the addresses to join.
        _ if kind == Kind::Windows => builder,
        Some(seed) => builder
            .arg(format!("-retry-join={}", seed.address()))
            .arg("-retry-interval=1s"),
        None => builder,
    };

    let agent = builder.start();
    if let (Kind::Windows, Some(seed)) = (kind, seed) {
        agent.cli(&["join", &seed.address()]).success();
    }
    MixedMember {
        _directory: dir,
        events,
        keyring,
        agent,
    }
}

/// Checks the answers of all members to the query `who`, sent from this agent.
fn assert_all_answer(at: &Agent, cluster: usize) {
    let answers = eventually(&format!("all answer {}", at.name()), TIMEOUT, || {
        // With `wan`, the default query timeout is several seconds.
        let output = at.cli(&["query", "-format=json", "who"]);
        let json: serde_json::Value =
            serde_json::from_str(&output.stdout).map_err(|e| format!("{e}: {output:?}"))?;
        let answers = json["Responses"].as_object().cloned().unwrap_or_default();
        if answers.len() == cluster {
            Ok(answers)
        } else {
            Err(format!("{output:?}"))
        }
    });

    for (name, answer) in answers {
        assert_eq!(
            answer.as_str(),
            Some(format!("I am {name}\n").as_str()),
            "asked at {}",
            at.name()
        );
    }
}

/// Sends a user event from each member, and waits until each member has handled each once.
fn assert_events_reach_all(members: &[&MixedMember], name: &str) {
    for member in members {
        let payload = format!("from {}", member.agent.name());
        member
            .agent
            .cli(&["event", "-coalesce=false", name, &payload])
            .success();
    }

    for member in members {
        let os = if member.agent.kind() == Kind::Windows {
            "windows"
        } else {
            "linux"
        };
        let mut want: Vec<String> = members
            .iter()
            .map(|sender| format!("{} {name} from {} {os}", member.agent.name(), sender.agent.name()))
            .collect();
        want.sort();
        let of_this = |lines: Vec<String>| -> Vec<String> {
            lines
                .into_iter()
                .filter(|line| line.contains(&format!(" {name} ")))
                .collect()
        };

        eventually(&format!("events at {}", member.agent.name()), TIMEOUT, || {
            let got = of_this(lines(&member.events));
            // On a busy machine, wine sometimes fails to start a process, with this error number.
            let not_started = member.agent.log_count("(os error 1359)");
            if got == want
                || got.len() + not_started == want.len() && got.iter().all(|line| want.contains(line))
            {
                Ok(())
            } else {
                Err(format!("{got:?}, not {want:?}"))
            }
        });
    }
}

/// An encrypted `wan` cluster of two Fyrd agents on Linux, one on Windows, and a Serf agent.
#[test]
#[ignore = "wine"]
fn windows_linux_and_serf_members_interoperate() {
    let mut wine = Wine::boot();
    let mut l1 = start_member(&wine, Kind::Fyrd, "l1", None);
    let mut w1 = start_member(&wine, Kind::Windows, "w1", Some(&l1.agent));
    let s1 = start_member(&wine, Kind::Serf, "s1", Some(&w1.agent));
    let l2 = start_member(&wine, Kind::Fyrd, "l2", Some(&w1.agent));
    let all = [&l1, &w1, &s1, &l2];
    wait_all_alive(&all.map(|member| &member.agent));

    assert_events_reach_all(&all, "first");
    for member in all {
        assert_all_answer(&member.agent, all.len());
    }

    // The Windows command line rotates the cluster's key; every keyring file, the Windows one too, holds the
    // new key and not the old one.
    w1.agent.cli(&["keys", "rotate"]).success();
    let key = std::fs::read_to_string(&l1.keyring).unwrap();
    for member in all {
        let stored = std::fs::read_to_string(&member.keyring).unwrap();
        let keys: Vec<String> = serde_json::from_str(&stored).unwrap();
        assert_eq!(
            keys,
            serde_json::from_str::<Vec<String>>(&key).unwrap(),
            "{}",
            member.agent.name()
        );
        assert!(
            keys.len() == 1 && !stored.contains(KEY_32),
            "{}",
            member.agent.name()
        );
    }
    assert_events_reach_all(&all, "second");

    // The agent is killed and started again, with its keyring, and joins from its snapshot.
    crate::support::restarts::flush(&w1.agent);
    wine.crash(&mut w1.agent);
    wait_for_statuses(
        &[&l1.agent],
        &[
            ("l1", "alive"),
            ("l2", "alive"),
            ("s1", "alive"),
            ("w1", "failed"),
        ],
    );
    w1.agent.restart();
    let all = [&l1, &w1, &s1, &l2];
    wait_all_alive(&all.map(|member| &member.agent));
    w1.agent
        .wait_for_log("Attempting re-join to previously known node: ");
    assert_events_reach_all(&all, "third");

    // Ctrl-C.
    w1.agent.signal("INT");
    let code = w1.agent.wait_for_exit();
    assert!(exit_code_matches(0, code), "{code:?}: {}", w1.agent.log());
    assert!(w1.agent.log().contains("==> Caught signal: interrupt"));
    let others = [&l1.agent, &s1.agent, &l2.agent];
    wait_for_statuses(
        &others,
        &[("l1", "alive"), ("l2", "alive"), ("s1", "alive"), ("w1", "left")],
    );
    l1.agent.assert_running();
}

#[test]
#[ignore = "wine"]
fn a_windows_member_keeps_a_rotated_key_and_follows_a_new_address() {
    let network = RoutedNetwork::new(3).expect("network namespaces");
    let mut wine = Wine::boot_in(&network.launcher(2));

    let builder = |kind, name| {
        let builder = AgentBuilder::new(kind, name).key(Some(KEY_32));
        builder.args(["-profile=wan", "-snapshot=state"])
    };
    let linux = |name, host| {
        let builder = builder(Kind::Fyrd, name).host(&network.address(host));
        builder.launcher(&network.launcher(host))
    };
    let l1 = linux("l1", 0).start();
    let l2 = linux("l2", 1).join(&l1).start();
    let mut w1 = builder(Kind::Windows, "w1")
        .host("0.0.0.0")
        .launcher(&wine.launcher())
        .start();
    w1.cli(&["join", &l1.address()]).success();
    wait_all_alive(&[&l1, &l2, &w1]);

    for (step, key) in [("install", KEY_16), ("use", KEY_16), ("remove", KEY_32)] {
        w1.cli(&["keys", step, key]).success();
    }
    wine.crash(&mut w1);
    w1.restart();
    wait_all_alive(&[&l1, &l2, &w1]);
    let keys = l1.cli(&["keys", "list", "-print"]).success();
    assert!(
        keys.contains(KEY_16) && keys.contains("[3/3]") && !keys.contains(KEY_32),
        "{keys}"
    );

    network.renumber(2, Some("10.78.3.50"));
    let moved = format!("10.78.3.50:{}", w1.gossip_port());
    for agent in [&l1, &l2, &w1] {
        eventually("w1 is alive at its new address", TIMEOUT, || {
            let members = agent.members()?;
            let is_there = |member: &support::Member| member.addr == moved && member.status == "alive";
            members
                .iter()
                .any(is_there)
                .then_some(())
                .ok_or(format!("{members:?}"))
        });
    }
    l2.cli(&["ping", "w1"]).success();
}

/// Covers files with a BOM and CRLF, a handler without a shell, and a tags file.
#[test]
#[ignore = "wine"]
fn windows_accepts_bom_and_crlf_files_and_runs_handlers_without_a_shell() {
    let wine = Wine::boot();
    let dir = tempfile::Builder::new().prefix("c d ").tempdir().unwrap();
    let file = |name: &str| dir.path().join(name);
    let of_windows = |name: &str| windows_path(&file(name));
    let conf = file("conf d");
    std::fs::create_dir(&conf).unwrap();
    let script = file("show args.cmd");
    std::fs::write(&script, "@echo off\r\necho [%~1] [%~2] %SERF_QUERY_NAME%\r\n").unwrap();
    let config = serde_json::json!({
        "profile": "local",
        "handler_shell": "none",
        "handler_timeout": "20s",
        "tags_file": of_windows("tags of it.json"),
        "event_handlers": [
            format!("query:args=\"{}\" \"one two\" a=b", of_windows("show args.cmd")),
            r"C:\windows\system32\cmd.exe /C exit a=b",
        ],
    });
    write_like_windows(
        &conf.join("10.json"),
        &serde_json::to_string_pretty(&config).unwrap(),
    );
    write_like_windows(&file("tags of it.json"), "{\n  \"role\": \"web\"\n}\n");
    write_like_windows(&file("key file"), &format!("{KEY_32}\n"));

    let agent = wine
        .agent("w")
        .args([
            format!("-config-dir={}", of_windows("conf d")),
            format!("-encrypt-file={}", of_windows("key file")),
        ])
        .start();
    assert_eq!(agent.info()["agent"]["name"], "w");
    assert_eq!(agent.info()["serf"]["encrypted"], "true");
    assert_eq!(agent.members().unwrap()[0].tags["role"], "web");

    let answer = agent.cli(&["query", "args"]).success();
    assert!(
        answer.contains("Response from 'w': [one two] [a] args\n"),
        "{answer:?}"
    );

    agent.cli(&["tags", "-set=dc=x y"]).success();
    let tags = std::fs::read_to_string(file("tags of it.json")).unwrap();
    assert!(tags.contains("\"x y\"") && tags.contains("\"web\""), "{tags}");
}

#[test]
#[ignore = "wine"]
fn a_restarted_agent_waits_for_a_handler_that_is_still_running() {
    let wine = Wine::boot();
    let script = "@echo off\r\necho begun>>runs\r\n:wait\r\nif exist go goto over\r\nping -n 2 127.0.0.1 >nul\r\n\
                  if exist runs goto wait\r\n:over\r\necho done>>runs\r\n";
    let mut agent = wine
        .agent("w")
        .with_file("deploy.cmd", script)
        .args([
            "-profile=local",
            "-snapshot=snapshot",
            "-event-handler=user=deploy.cmd",
        ])
        .start();
    let runs = |agent: &Agent| agent.read("runs").replace("\r\n", " ");

    agent.cli(&["event", "-coalesce=false", "deploy"]).success();
    support::until("the script runs", || runs(&agent) == "begun ");
    agent.cli(&["event", "-coalesce=false", "deploy"]).success();

    agent.cli(&["leave"]).success();
    agent.wait_for_exit();
    agent.restart();
    agent.wait_for_log("is still running as process");
    agent.write("go", "");
    support::until("both have run", || runs(&agent) == "begun done begun done ");
}

/// Under wine, all files belong to one user, as those in a Downloads directory do.
#[test]
#[ignore = "wine"]
fn validate_warns_if_a_non_administrator_can_modify_the_binary_or_the_config() {
    let wine = Wine::boot();
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("agent.json"), r#"{"bind": "127.0.0.1:0"}"#).unwrap();
    let config = windows_path(directory.path());

    let findings = wine
        .run(&["validate", &format!("-config-dir={config}")])
        .success();
    for expected in [
        &format!("{config} can be changed by S-1-5-21-"),
        "/remove:g *S-1-5-21-",
        "fyrd.exe to a directory that only administrators can change",
    ] {
        assert!(findings.contains(expected), "{findings}");
    }
}

/// Features that Windows does not have are refused with a clear error.
#[test]
#[ignore = "wine"]
fn features_that_windows_lacks_are_refused() {
    let wine = Wine::boot();
    let unix = wine.run(&["members", "-rpc-addr=unix:/run/fyrd.sock"]);
    let text = "Unix sockets are not available on this system";
    assert!(unix.code == Some(1) && unix.stdout.contains(text), "{unix:?}");
    let agent = wine.run(&["agent", "-bind=127.0.0.1:0", "-rpc-addr=unix:/run/fyrd.sock"]);
    assert!(
        exit_code_matches(1, agent.code) && agent.stdout.contains(text),
        "{agent:?}"
    );
    let drive = wine.run(&["members", r"-rpc-addr=C:\fyrd.sock"]);
    assert!(
        drive.code == Some(1) && drive.stdout.contains(r"C:\fyrd.sock"),
        "{drive:?}"
    );
}

/// Wine has one account, so a Linux process stands for a client whose user is unknown.
#[test]
#[ignore = "wine"]
fn an_encrypted_agent_gives_full_access_only_to_clients_of_a_known_account() {
    let wine = Wine::boot();
    let agent = wine.agent("w1").key(Some(KEY_32)).start();
    assert!(agent.cli(&["keys", "export"]).success().contains(KEY_32));
    assert_eq!(agent.log_count("Cannot look up"), 0);

    let address = format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port());
    assert!(Kind::Fyrd.run(&["members", &address]).success().contains("w1"));
    let refused = Kind::Fyrd.run(&["keys", "export", &address]);
    assert!(
        refused.code == Some(1) && refused.stderr.contains("Permission denied"),
        "{refused:?}"
    );
    agent.wait_for_log("(unknown user)");
}

/// Wine stores the console's mode, but does not interpret the sequences.
#[test]
#[ignore = "wine"]
fn members_enables_escape_sequences_in_a_console_if_it_prints_colours() {
    let wine = Wine::boot();
    let agent = AgentBuilder::new(Kind::Fyrd, "a").start();
    let program = windows_path(Path::new(Kind::Windows.program()));
    let command = format!("\"{program}\" members -rpc-addr=127.0.0.1:{}", agent.rpc_port());

    for (no_color, code) in [("", 0), ("1", 1)] {
        let mut console = wine.test_program("console");
        console
            .env("COMMAND", &command)
            .env("NO_COLOR", no_color)
            .env_remove("TERM");
        assert_eq!(
            console.status().unwrap().code(),
            Some(code),
            "NO_COLOR={no_color}"
        );
    }
}

/// A service with its configuration.
struct Service<'a> {
    wine: &'a Wine,
    dir: tempfile::TempDir,
    name: String,
    gossip: String,
    rpc: String,
    _reserved: [Port; 2],
}

impl<'a> Service<'a> {
    fn new(wine: &'a Wine, name: &str) -> Service<'a> {
        let reserved = [Port::reserve(), Port::reserve()];
        let address = |port: &Port| format!("127.0.0.1:{}", port.number());
        Service {
            wine,
            dir: tempfile::Builder::new().prefix("e f ").tempdir().unwrap(),
            name: format!("{name} service"),
            gossip: address(&reserved[0]),
            rpc: address(&reserved[1]),
            _reserved: reserved,
        }
    }

    fn write(&self, file: &str, config: &serde_json::Value) {
        std::fs::write(self.dir.path().join(file), config.to_string()).unwrap();
    }

    /// Runs the command `service`.
    fn fyrd(&self, verb: &str) -> CommandOutput {
        let config = windows_path(self.dir.path());
        self.wine.run(&[
            "service",
            verb,
            &format!("-name={}", self.name),
            &format!("-config-dir={config}"),
        ])
    }

    /// Runs `sc` or `net` on this service.
    fn run_service_tool(&self, program: &str, verb: &str) -> Result<String, String> {
        let run = Command::new("timeout")
            .arg("60")
            .args(self.wine.launcher())
            .args([program, verb, &self.name])
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&run.stdout).into_owned();
        if run.status.success() { Ok(text) } else { Err(text) }
    }

    /// Waits until the service manager reports this state. On the way to `STOPPED`, the service must never be
    /// `RUNNING`.
    fn wait_for_state(&self, wanted: &str) {
        eventually(&format!("the service is {wanted}"), TIMEOUT, || {
            let state = self.run_service_tool("sc", "query")?;
            assert!(wanted != "STOPPED" || !state.contains("RUNNING"), "{state}");
            if state.contains(wanted) {
                Ok(())
            } else {
                Err(state)
            }
        });
    }

    /// The members that the agent knows.
    fn members(&self) -> Vec<String> {
        let listing = self
            .wine
            .run(&["members", &format!("-rpc-addr={}", self.rpc), "-format=json"]);
        let members = support::parse_members(&listing.stdout);
        let members = members.unwrap_or_else(|error| panic!("{error}: {listing:?}"));
        members.into_iter().map(|member| member.name).collect()
    }
}

/// The service manager starts and stops the agent twice. With `leave_on_terminate`, a stop is a leave.
#[test]
#[ignore = "wine"]
fn a_service_is_installed_started_stopped_and_removed() {
    let wine = Wine::boot();
    let service = Service::new(&wine, "fyrd");
    service.write(
        "10.json",
        &serde_json::json!({
            "node_name": "svc", "profile": "local", "bind": service.gossip, "rpc_addr": service.rpc,
            "leave_on_terminate": true,
            // Relative: the service works in the directory of its configuration.
            "keyring_file": "ring",
            "event_handlers": ["member-leave=echo %SERF_EVENT%>>left.txt"],
        }),
    );
    service.write("ring", &serde_json::json!([KEY_32]));

    let run = wine.run(&["service", "run"]);
    let text = "Only the service manager can run this command";
    assert!(run.code == Some(1) && run.stdout.contains(text), "{run:?}");

    let installed = service.fyrd("install").success();
    assert!(
        installed.contains(&format!("Start it with: net start \"{}\"\n", service.name)),
        "{installed}"
    );
    let again = service.fyrd("install");
    assert!(
        again.code == Some(1) && again.stdout.contains("was not installed"),
        "{again:?}"
    );

    for times in 1..=2 {
        service.run_service_tool("net", "start").unwrap();
        service.wait_for_state("RUNNING");
        assert_eq!(service.members(), ["svc"], "a service that runs answers");

        service.run_service_tool("net", "stop").unwrap();
        eventually("the service has stopped", TIMEOUT, || {
            let state = service.run_service_tool("sc", "query")?;
            if state.contains("STOPPED") {
                Ok(())
            } else {
                Err(state)
            }
        });
        // The agent has left, and its handler has seen that.
        eventually("the handler of the leave", TIMEOUT, || {
            let seen = lines(&service.dir.path().join("left.txt"));
            if seen == vec!["member-leave"; times] {
                Ok(())
            } else {
                Err(format!("{seen:?}"))
            }
        });
    }

    service.fyrd("uninstall").success();
    // The manager keeps a deleted service until its process, which outlasts the state STOPPED, has exited.
    eventually("the service is gone", TIMEOUT, || {
        let again = service.fyrd("uninstall");
        let is_gone = again.code == Some(1) && again.stdout.contains("There is no service");
        is_gone.then_some(()).ok_or(format!("{again:?}"))
    });
}

/// With defaults alone, the agent would listen unencrypted on all networks.
#[test]
#[ignore = "wine"]
fn a_service_without_a_valid_config_never_runs() {
    let wine = Wine::boot();
    let service = Service::new(&wine, "bare");
    service.fyrd("install").success();
    let valid = serde_json::json!({ "bind": service.gossip, "rpc_addr": service.rpc });
    // Notepad appends `.txt` like this.
    service.write("agent.json.txt", &valid);

    for config in [None, Some(serde_json::json!({ "bind": 5 }))] {
        if let Some(config) = config {
            service.write("agent.json", &config);
        }
        // On Windows this reports the failed start, but wine does not wait for the result.
        let _ = service.run_service_tool("net", "start");
        service.wait_for_state("STOPPED");
    }

    service.write("agent.json", &valid);
    service.run_service_tool("net", "start").unwrap();
    service.wait_for_state("RUNNING");
    assert_eq!(service.members().len(), 1);
    service.fyrd("uninstall").success();
}

/// The token must not count as configuration, or the service would start at the next boot without a key.
#[test]
#[ignore = "wine"]
fn only_a_new_installation_in_the_default_directory_gets_a_token() {
    // Commands send the token only to the default address.
    let network = Network::new().expect("a network namespace");
    let wine = Wine::boot_in(&network.launcher());
    let service = Service::new(&wine, "default");
    let directory = Path::new(wine::TEMPLATE).join("drive_c/ProgramData/Fyrd");
    let token = directory.join("00-rpc.json");
    let config = directory.join("agent.json");
    let fyrd = |verb| {
        wine.run(&["service", verb, &format!("-name={}", service.name)])
            .success()
    };
    let settings = serde_json::json!({ "bind": service.gossip }).to_string();

    let _ = std::fs::remove_dir_all(&directory);
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(&config, &settings).unwrap();
    fyrd("install");
    fyrd("uninstall");
    assert!(!token.exists());

    std::fs::remove_file(&config).unwrap();
    assert!(fyrd("install").contains("Only administrators can control the agent"));
    let _ = service.run_service_tool("net", "start");
    service.wait_for_state("STOPPED");

    std::fs::write(&config, &settings).unwrap();
    service.run_service_tool("net", "start").unwrap();
    service.wait_for_state("RUNNING");
    let stranger = wine.run(&["members", "-rpc-addr=127.0.0.1:7373"]);
    assert!(
        stranger.stdout.contains("Authentication required"),
        "{stranger:?}"
    );
    wine.run(&["members"]).success();

    // Windows PowerShell 5.1 writes these encodings.
    let marked = format!("\u{feff}{}", std::fs::read_to_string(&token).unwrap());
    let utf_16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [marked.into_bytes(), utf_16] {
        std::fs::write(&token, content).unwrap();
        wine.run(&["members"]).success();
    }

    fyrd("uninstall");
    std::fs::remove_dir_all(&directory).unwrap();
}
