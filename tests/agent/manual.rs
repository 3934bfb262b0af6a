//! Runs the shell blocks of the manual on real hosts, and compares what they print with what the text shows.
//!
//! Each document gets three hosts of its own (`tests/hosts.sh`): `alpha`, `beta` and `gamma`, 10.0.0.1 to 10.0.0.3,
//! with systemd and the built package. Every other package of this machine is installed there too, and its services are
//! stopped. The hosts reach each other by `ssh` as root. Commands run as root in `/root`, where the Debian package lies
//! as well. Their umask is 027.
//!
//! A directive is an HTML comment on lines of its own, which readers do not see and packages omit. HOSTS is 1, 2, 3 or
//! all.
//!
//! | comment | meaning |
//! | --- | --- |
//! | `<!-- cluster -->` | runs the steps of docs/first-cluster.md from the key to the start of all agents |
//! | `<!-- then PAGE -->` | runs the steps of another page on the same hosts, so that it needs none of its own; `PAGE#Heading` runs one section |
//! | `<!-- on HOSTS -->` | runs the block, which has to succeed |
//! | `<!-- again -->` | repeats the last step, as a reader does who is not sure that it has run |
//! | `<!-- fails HOSTS -->` | runs the block, which has to fail |
//! | `<!-- start HOSTS NAME -->` | runs the block in a terminal of its own, which stays open: `systemctl stop NAME` closes it |
//! | `<!-- until HOSTS -->` | runs the block again and again, until it succeeds and prints what the next block shows |
//! | `<!-- file HOSTS PATH -->` | writes the block to a file |
//! | `<!-- shows -->` | the block is the whole output of the one before; `...` stands for anything |
//! | `<!-- do HOSTS COMMANDS -->` | runs commands that readers do not see |
//! | `<!-- wait HOSTS COMMANDS -->` | runs such commands again and again, until they succeed |
//! | `<!-- power HOSTS off -->`, `on` | cuts the power of hosts, or boots them again |
//! | `<!-- cable HOSTS out -->`, `in` | pulls the network cable of hosts, or plugs it in again |
//! | `<!-- not run: WHY -->` | skips the block |
//!
//! In docs/wan.md, real keys replace the placeholders `KEY` and `NEW_KEY`. The README has no directives; see
//! [`readme`].
//!
//! docs/keys.md runs under a pseudo-terminal, so that it shows what people see, and so does a block that shows the header
//! of `fyrd members`. With `MANUAL_ON_TERMINAL=1` all documents do. Their output is then not compared, but no command may
//! warn about its own flags.
//!
//! A document runs with `tests/run agent manual::NAME`, as root. To try its steps by hand, start hosts with
//! `tests/hosts.sh up DIR 3 --names alpha,beta,gamma --network 10.0.0 --package "$(tests/deb)"`.
//! tests/tidy looks for blocks without a comment, and for documents that do not run.

mod http_token;
mod migrated;
mod readme;
mod scripts;

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use regex::Regex;

use crate::support;
use crate::support::hosts::{Hosts, package};

/// The names of the hosts.
const HOST_NAMES: [&str; 3] = ["alpha", "beta", "gamma"];

/// The umask of hardened hosts. A recipe that works with it also works with the usual 022.
const UMASK: u32 = 0o027;

/// Sets up ssh between the hosts, and makes `apt` non-interactive. Root has no password, but the network is isolated.
const SETUP_SCRIPT: &str = r#"
passwd -q -d root
printf '#!/bin/sh\nexec dbclient -y -y "$@" 2>/dev/null\n' >/usr/local/bin/ssh
chmod 755 /usr/local/bin/ssh
mkdir -p /etc/dropbear
printf '[Service]\nExecStart=/usr/sbin/dropbear -F -R -B\n[Install]\nWantedBy=multi-user.target\n' >/etc/systemd/system/ssh.service
systemctl enable --now ssh
echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/yes
"#;

/// Commands print these lines until the agent has joined.
const PRE_JOIN_NOTICES: [&str; 4] = [
    "Warning: the member list may be incomplete: no member of the last run has answered yet",
    "Warning: the member list may be incomplete: no seed has answered yet",
    "Note: the event waits for the agent to join its cluster and catch up. Its handlers on this host run within 60 s.",
    "Warning: the agent has no working snapshot, so the event is lost if it stops before the join",
];

/// A step parsed from a document's directives.
#[derive(Clone, Debug)]
enum Step {
    /// Runs a script. `again` retries it until it passes, `fails` expects a failure, and `shown` is the expected
    /// output.
    Run {
        hosts: Vec<usize>,
        script: String,
        again: bool,
        fails: bool,
        shown: Option<String>,
    },
    /// Writes a file on these hosts.
    Write {
        hosts: Vec<usize>,
        path: String,
        text: String,
    },
    /// Powers these hosts on or off.
    Power { hosts: Vec<usize>, on: bool },
    /// The network cable of these hosts, plugged in or pulled out.
    Cable { hosts: Vec<usize>, plugged: bool },
}

/// Starts the hosts of a document.
fn start() -> Hosts {
    let hosts = Hosts::start(&HOST_NAMES);
    let all: Vec<usize> = (0..HOST_NAMES.len()).collect();
    support::run_in_parallel(&all, |&host| {
        hosts.succeed(host, SETUP_SCRIPT);
        let package = package();
        let name = package.file_name().expect("a package");
        fs::copy(package, hosts.root(host).join("root").join(name)).expect("a copy of the package");
    });
    hosts
}

/// The exit code of `timeout` when it has ended its command.
const TIMED_OUT: i32 = 124;

/// Runs a script on a host. Returns whether it succeeded, and its output.
fn run_on(hosts: &Hosts, host: usize, script: &str) -> (bool, String) {
    let output = hosts
        .command(host, "timeout")
        .args(["240", "bash", "-euo", "pipefail", "-c"])
        .arg(format!("exec 2>&1; umask {UMASK:03o}; cd\n{script}"))
        .output()
        .expect("a shell");
    let mut printed = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.code() == Some(TIMED_OUT) {
        printed.push_str("(timed out)\n");
    }
    (output.status.success(), printed)
}

/// Where the commands of a document print to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Pipe,
    Terminal,
    /// A terminal, although the document shows the output for a pipe.
    ForcedTerminal,
}

/// Wraps a script so that its output goes to a pseudo-terminal.
fn on_terminal(script: &str) -> String {
    format!(
        "steps=$(mktemp); cat >$steps <<'END OF STEP'\n{script}\nEND OF STEP\n\
         NO_COLOR=1 PAGER=cat SYSTEMD_PAGER= script -qec \"bash -euo pipefail $steps\" /dev/null"
    )
}

/// True for the output of `fyrd members` on a terminal. A pipe gets no header.
fn has_members_header(shown: &str) -> bool {
    shown
        .split_whitespace()
        .take(4)
        .eq(["NAME", "ADDRESS", "STATUS", "TAGS"])
}

fn run_step(hosts: &Hosts, step: &Step, output: Output) {
    match step {
        Step::Write {
            hosts: on,
            path,
            text,
        } => {
            for &host in on {
                let path = hosts.root(host).join(path.trim_start_matches('/'));
                fs::OpenOptions::new()
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .mode(0o666 & !UMASK)
                    .open(&path)
                    .and_then(|mut file| writeln!(file, "{text}"))
                    .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            }
        }
        Step::Power { hosts: of, on } => of.iter().for_each(|&host| hosts.set_power(host, *on)),
        Step::Cable { hosts: of, plugged } => of.iter().for_each(|&host| hosts.set_link(host, *plugged)),
        Step::Run {
            hosts: on,
            script,
            again,
            fails,
            shown,
        } => support::run_in_parallel(on, |&host| {
            let start = Instant::now();
            let deadline = start + if *again { support::TIMEOUT } else { Duration::ZERO };
            loop {
                let (succeeded, printed) = match output {
                    _ if shown.as_deref().is_some_and(has_members_header) => {
                        run_on(hosts, host, &on_terminal(script))
                    }
                    Output::Pipe => run_on(hosts, host, script),
                    // A step that waits for some output needs the form that the document shows.
                    Output::ForcedTerminal if *again => run_on(hosts, host, script),
                    _ => run_on(hosts, host, &on_terminal(script)),
                };

                assert!(!printed.contains("not a flag"), "{script}\n{printed}");
                let compared = if output != Output::ForcedTerminal || *again {
                    shown.as_ref()
                } else {
                    None
                };
                let as_shown = compared.is_none_or(|shown| matches_documented(shown, &printed));
                if succeeded != *fails && as_shown {
                    // Shown when the test fails.
                    println!(
                        "{:.1?} on {}: {script}\n{printed}",
                        start.elapsed(),
                        HOST_NAMES[host]
                    );
                    break;
                }

                if Instant::now() >= deadline {
                    panic_with_log(hosts, host, script, &printed, shown.as_deref(), *fails);
                }
                std::thread::sleep(Duration::from_millis(100));
            }
        }),
    }
}

fn panic_with_log(
    hosts: &Hosts,
    host: usize,
    script: &str,
    printed: &str,
    shown: Option<&str>,
    fails: bool,
) -> ! {
    let (_, log) = run_on(
        hosts,
        host,
        "journalctl -u fyrd -o short-precise | grep -v 'Accepted client'",
    );
    let what = if fails { "fail" } else { "succeed" };
    // The last lines come first, because CI systems truncate long logs.
    let lines: Vec<&str> = printed.lines().collect();
    let ending = lines[lines.len().saturating_sub(5)..].join("\n");
    panic!(
        "a step on {} ended with:\n{ending}\nIts script:\n{script}\nprinted:\n{printed}\n\
         and has to {what}, and to print:\n{}\nThe log of its agent:\n{log}",
        HOST_NAMES[host],
        shown.unwrap_or("anything"),
    );
}

/// Whether `printed` matches the documented output `shown`, in which `...` is a wildcard.
fn matches_documented(shown: &str, printed: &str) -> bool {
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    // On a busy machine, an agent that has just started may be asked before a member has answered it.
    let is_early = |line: &&str| PRE_JOIN_NOTICES.contains(line) && !shown.contains(line);
    let printed: Vec<String> = printed
        .lines()
        .filter(|line| !is_early(line))
        .map(words)
        .collect();

    let lines = shown.trim_end().lines().map(|line| match line.trim() {
        "..." => r"(?s:.*?)".to_owned(),
        line => regex::escape(&words(line)).replace(r"\.\.\.", ".*") + "\n",
    });
    let pattern = format!("^{}$", lines.collect::<String>());
    let all = printed.join("\n") + "\n";
    Regex::new(&pattern).is_ok_and(|pattern| pattern.is_match(&all))
}

/// The steps of a document.
fn steps(text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut rest = text;
    while let Some((_, after)) = rest.split_once("<!-- ") {
        let (comment, after) = after.split_once("-->").expect("the end of a comment");
        rest = after;
        let (verb, comment) = comment.trim().split_once(' ').unwrap_or((comment.trim(), ""));
        let (hosts, commands) = comment.split_once(char::is_whitespace).unwrap_or((comment, ""));
        let hosts = || match hosts {
            "all" => (0..HOST_NAMES.len()).collect(),
            host => vec![host.parse::<usize>().expect("the number of a host") - 1],
        };

        let script = match verb {
            "on" | "until" | "fails" => next_code_block(after),
            "do" | "wait" => commands.to_owned(),
            "start" => format!(
                "cat >{commands}.sh <<'BLOCK'\n{}\nBLOCK\n\
                 systemd-run --quiet --collect --unit={commands} --setenv=HOME --property=UMask={UMASK:03o} \
                 --working-directory=\"$PWD\" bash {commands}.sh",
                next_code_block(after)
            ),
            "cluster" => {
                steps.extend(self::steps(cluster_setup_section(&read("first-cluster.md"))));
                continue;
            }
            "then" => {
                steps.extend(match comment.split_once('#') {
                    Some((page, heading)) => self::steps(section(&read(page), heading)),
                    None => self::steps(&read(comment)),
                });
                continue;
            }
            "again" => {
                steps.extend(steps.last().cloned());
                continue;
            }
            "power" => {
                steps.push(Step::Power {
                    hosts: hosts(),
                    on: parse_switch(commands, "on", "off"),
                });
                continue;
            }
            "cable" => {
                steps.push(Step::Cable {
                    hosts: hosts(),
                    plugged: parse_switch(commands, "in", "out"),
                });
                continue;
            }
            "file" => {
                steps.push(Step::Write {
                    hosts: hosts(),
                    path: commands.trim().to_owned(),
                    text: next_code_block(after),
                });
                continue;
            }
            "shows" => {
                let Some(Step::Run { shown, .. }) = steps.last_mut() else {
                    panic!("nothing ran before what is shown");
                };
                *shown = Some(next_code_block(after));
                continue;
            }
            _ => continue,
        };

        steps.push(Step::Run {
            hosts: hosts(),
            script,
            again: verb == "until" || verb == "wait",
            fails: verb == "fails",
            shown: None,
        });
    }
    steps
}

/// The content of the code block at the start of `text`.
fn next_code_block(text: &str) -> String {
    let text = text.trim_start();
    let text = text.strip_prefix("```").expect("a block after the comment");
    let (_, text) = text.split_once('\n').expect("a block");
    let (block, _) = text.split_once("\n```").expect("the end of a block");
    block.to_owned()
}

/// Returns true for `yes` and false for `no`, and panics otherwise.
fn parse_switch(word: &str, yes: &str, no: &str) -> bool {
    let word = word.trim();
    assert!(word == yes || word == no, "{word} is neither {yes} nor {no}");
    word == yes
}

/// The part of the first cluster's document that other documents build on.
fn cluster_setup_section(text: &str) -> &str {
    let (_, text) = text.split_once("<!-- the cluster begins -->").expect("a mark");
    let (text, _) = text
        .split_once("<!-- the cluster has started -->")
        .expect("a mark");
    text
}

fn section<'a>(text: &'a str, heading: &str) -> &'a str {
    let mut sections = text.split("\n## ");
    sections
        .find(|section| section.starts_with(heading))
        .expect("the heading")
}

fn read(document: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(document);
    fs::read_to_string(path).expect("the document")
}

fn run(document: &str) {
    run_with(document, |_| {});
}

/// Runs a document on hosts that are prepared in this way.
fn run_with(document: &str, prepare: impl FnOnce(&Hosts)) {
    let mut text = read(document);
    if document == "wan.md" {
        text = text
            .replace("NEW_KEY", support::KEY_16)
            .replace("KEY", support::KEY_32);
    }
    let steps = steps(&text);
    assert!(steps.len() > 2, "{steps:?}");
    let hosts = start();
    prepare(&hosts);
    let output = match document {
        "keys.md" => Output::Terminal,
        _ if std::env::var_os("MANUAL_ON_TERMINAL").is_some() => Output::ForcedTerminal,
        _ => Output::Pipe,
    };
    for step in &steps {
        run_step(&hosts, step, output);
    }
}

/// The host that becomes a service starts with only the binary. The steps run as root, so `env` stands in for `sudo`.
#[test]
#[ignore = "root"]
fn wan() {
    run_with("wan.md", |hosts| {
        let script = "mv /usr/bin/fyrd /usr/local/bin
            dpkg --purge fyrd
            ln -s /usr/bin/env /usr/local/bin/sudo";
        hosts.succeed(1, script);
    });
}

#[test]
#[ignore = "root"]
fn the_first_cluster() {
    run("first-cluster.md");
}

#[test]
#[ignore = "root"]
fn production() {
    run("production.md");
}

#[test]
#[ignore = "root"]
fn checks() {
    run("checks.md");
}

#[test]
#[ignore = "root"]
fn operations() {
    run("operations.md");
}

#[test]
#[ignore = "root"]
fn keys() {
    run("keys.md");
}

#[test]
#[ignore = "root"]
fn security() {
    run("security.md");
}

#[test]
#[ignore = "root"]
fn moving_from_serf() {
    run("moving-from-serf.md");
}

#[test]
#[ignore = "root"]
fn monitoring() {
    run("monitoring.md");
}

#[test]
#[ignore = "root"]
fn interfaces() {
    run("interfaces.md");
}

#[test]
#[ignore = "root"]
fn dns() {
    run("dns.md");
}

#[test]
#[ignore = "root"]
fn recipes() {
    run("load-balancers.md");
}

#[test]
#[ignore = "root"]
fn gateways() {
    run("gateways.md");
}

#[test]
#[ignore = "root"]
fn tuning() {
    run("tuning.md");
}

#[test]
fn missing_output_is_noticed() {
    assert!(matches_documented("a  b\n...\nz", "a b\n1\n2\nz \n"));
    assert!(matches_documented("a ... z\n", "a b z\n"));
    assert!(!matches_documented("a\n...\nz", "a\n1\n"));
    assert!(!matches_documented("a", "a\nb\n"));
    assert!(!matches_documented("a.b", "axb\n"));
    for notice in PRE_JOIN_NOTICES {
        assert!(matches_documented("a", &format!("a\n{notice}\n")));
        assert!(!matches_documented(&format!("a\n{notice}"), "a\n"));
    }

    let steps =
        steps("<!-- on all -->\n```sh\nx\ny\n```\n<!-- shows -->\n```text\nz\n```\n<!-- do 2 rm a\nrm b -->");
    assert_eq!(
        format!("{steps:?}"),
        "[Run { hosts: [0, 1, 2], script: \"x\\ny\", again: false, fails: false, shown: Some(\"z\") }, \
         Run { hosts: [1], script: \"rm a\\nrm b\", again: false, fails: false, shown: None }]"
    );
}
