//! Tests of scripts on Unix.

use std::assert_matches;
use std::time::Instant;

use super::*;

const MAX_OUTPUT_BYTES: usize = 8 * 1024;

fn plain_script(command: &str, keep: OutputLimit) -> Script<'_> {
    Script {
        command,
        shell: Shell::System,
        variables: Vec::new(),
        input: Vec::new(),
        time_limit: None,
        output_limit: keep,
        inherit_stderr: false,
    }
}

async fn run_command(command: &str, input: &[u8], time_limit: Option<Duration>) -> Outcome {
    let script = Script {
        variables: vec![("SERF_EVENT".to_string(), "user".to_string())],
        input: input.to_vec(),
        time_limit,
        ..plain_script(command, OutputLimit::Last(MAX_OUTPUT_BYTES))
    };
    run(&script, std::future::pending()).await
}

#[tokio::test(flavor = "current_thread")]
async fn outcome_has_the_output_and_exit_status_of_the_script() {
    #[rustfmt::skip]
    let table: [(&str, &str, Result<(), Failure>); 9] = [
        ("true", "", Ok(())),
        ("echo a; echo b >&2; echo c", "a\nb\nc\n", Ok(())),
        ("cat", "in\n", Ok(())),
        ("echo $SERF_EVENT $0 $#", "user /bin/sh 0\n", Ok(())),
        ("echo x; exit 3", "x\n", Err(Failure::ExitStatus(3))),
        ("/nonexistent/command 2>/dev/null", "", Err(Failure::ExitStatus(127))),
        ("kill -9 $$", "", Err(Failure::Signal(9))),
        // A background process does not delay the end of its script.
        ("(sleep 5; echo late) & echo early", "early\n", Ok(())),
        // A script goes on after it has closed its output.
        ("exec >/dev/null 2>&1; sleep 0.2; exit 4", "", Err(Failure::ExitStatus(4))),
    ];

    for (command, output, result) in table {
        let outcome = run_command(command, b"in\n", None).await;
        assert_eq!(String::from_utf8_lossy(&outcome.output), output, "{command}");
        assert_eq!(outcome.result, result, "{command}");
    }
}

#[tokio::test(flavor = "current_thread")]
async fn without_a_shell_nothing_is_expanded() {
    let run_without = async |command| {
        let script = Script {
            command,
            shell: Shell::None,
            variables: vec![("SERF_EVENT".to_string(), "user".to_string())],
            input: b"in\n".to_vec(),
            time_limit: None,
            output_limit: OutputLimit::Last(MAX_OUTPUT_BYTES),
            inherit_stderr: false,
        };
        run(&script, std::future::pending()).await
    };

    let outcome = run_without("printf '%s,' \"a  b\" $SERF_EVENT * ';' true").await;
    assert_eq!(
        String::from_utf8_lossy(&outcome.output),
        "a  b,$SERF_EVENT,*,;,true,"
    );
    assert_eq!(run_without("printenv SERF_EVENT").await.output, b"user\n");
    assert_eq!(run_without("cat").await.output, b"in\n");

    let cases = [
        ("nosuchprogram x", "no such file or directory (not found)"),
        ("/ x", "permission denied (not executable)"),
        ("'x", "missing closing quote"),
        ("", "the command is empty"),
    ];
    for (bad, reason) in cases {
        let outcome = run_without(bad).await;
        assert_eq!(
            outcome.result,
            Err(Failure::NotStarted(reason.to_string())),
            "{bad}"
        );
    }
}

#[tokio::test(flavor = "current_thread")]
async fn failure_message_includes_the_exit_status_and_an_output_excerpt() {
    let x = "x".repeat(EXCERPT_CHARS);
    let y = "y".repeat(EXCERPT_CHARS);
    let long = format!("echo {x}; echo {y}; exit 1");
    let cut = format!("exit status 1, output: {x} … {y}");
    // The first lines are shown even if they are not kept.
    let first: Vec<String> = (1..=200).map(|number| number.to_string()).collect();
    let first = format!("the cause | {}", first.join(" | "));
    let first = first.get(..EXCERPT_CHARS).unwrap();
    let cut_early = format!("exit status 1, output: {first} …  {:0299}", 7);

    let table = [
        (
            "echo a; echo 'b c' >&2; echo; exit 3",
            "exit status 3, output: a | b c",
        ),
        ("exit 3", "exit status 3"),
        ("/nonexistent/x 2>/dev/null", "exit status 127 (not found)"),
        ("/ 2>/dev/null", "exit status 126 (not executable)"),
        (long.as_str(), cut.as_str()),
        (
            "echo the cause; seq 100000 >&2; printf %0299d 7; exit 1",
            cut_early.as_str(),
        ),
    ];

    for (command, expected) in table {
        let outcome = run_command(command, b"", None).await;
        let failure = outcome.result.as_ref().unwrap_err();
        assert_eq!(
            format!("{failure}{}", outcome.output_excerpt()),
            expected,
            "{command}"
        );
    }
}

/// Only the end of the output is kept.
#[tokio::test(flavor = "current_thread")]
async fn large_input_and_output_do_not_deadlock() {
    // Far more than a pipe holds, in both directions: neither side may wait for the other.
    let input = vec![b'x'; 4 << 20];
    let outcome = run_command("seq 200000; cat >/dev/null; echo end", &input, None).await;
    assert_eq!(
        (outcome.output.len(), outcome.total_bytes),
        (MAX_OUTPUT_BYTES, 1_288_899)
    );
    assert_eq!(outcome.result, Ok(()));
    assert!(outcome.output.ends_with(b"199999\n200000\nend\n"));
    let outcome = run_command("exec <&-; sleep 0.1; echo unread", &input, None).await;
    assert_eq!(
        (outcome.output.as_slice(), outcome.result),
        (&b"unread\n"[..], Ok(()))
    );
}

#[tokio::test(flavor = "current_thread")]
async fn handler_gets_its_whole_input_even_if_the_agent_stalls_after_the_spawn() {
    // The larger size is that of a member event about 3,000 hosts.
    let sizes = [0, 3, if cfg!(target_os = "linux") { 300_000 } else { 4000 }];
    for size in sizes {
        let directory = tempfile::tempdir().unwrap();
        let copy = directory.path().join("copy");
        let command = format!("cat >{0}.part && mv {0}.part {0}", copy.display());
        let script = Script {
            input: vec![b'x'; size],
            ..plain_script(&command, OutputLimit::Last(MAX_OUTPUT_BYTES))
        };
        let stall = |_| {
            let deadline = Instant::now() + Duration::from_secs(20);
            while !copy.exists() {
                assert!(Instant::now() < deadline, "the script waits for {size} bytes");
                std::thread::sleep(Duration::from_millis(5));
            }
        };

        run_as_handler(&script, std::future::pending(), stall).await;
        assert_eq!(std::fs::read(&copy).unwrap().len(), size);
    }
}

#[tokio::test(flavor = "current_thread")]
async fn a_script_that_cannot_start_is_a_failure() {
    let script = Script {
        command: "true",
        shell: Shell::System,
        variables: vec![("SERF_USER_EVENT".to_string(), "a\0b".to_string())],
        input: Vec::new(),
        time_limit: None,
        output_limit: OutputLimit::Last(MAX_OUTPUT_BYTES),
        inherit_stderr: false,
    };
    let outcome = run(&script, std::future::pending()).await;
    assert_matches!(outcome.result, Err(Failure::NotStarted(_)), "{outcome:?}");
}

fn is_running(pid: &str) -> bool {
    let pid = nix::unistd::Pid::from_raw(pid.trim().parse().unwrap());
    // A Linux container may have no init that reaps orphans.
    let is_zombie = std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|it| it.contains(") Z "));
    !is_zombie && nix::sys::signal::kill(pid, None).is_ok()
}

#[tokio::test(flavor = "current_thread")]
async fn timeout_kills_the_whole_process_group() {
    let limit = Duration::from_millis(300);
    // Each starts a process that survives unless the group is killed: one in the background, one that
    // ignores SIGTERM.
    let table = [
        "sleep 60 & echo $!; wait",
        "trap '' TERM; sleep 60 & echo $!; wait; wait",
    ];

    for command in table {
        let start = Instant::now();
        let outcome = run_command(command, b"", Some(limit)).await;
        assert_eq!(outcome.result, Err(Failure::TimedOut(limit)), "{command}");
        assert!(start.elapsed() < Duration::from_secs(20), "{command}");

        let pid = String::from_utf8(outcome.output).unwrap();
        assert!(!pid.is_empty());
        let deadline = Instant::now() + Duration::from_secs(10);
        while is_running(&pid) {
            assert!(Instant::now() < deadline, "{command}: {pid} still runs");
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test(flavor = "current_thread")]
async fn script_with_closed_output_still_gets_the_sigterm_grace_period() {
    let dir = tempfile::tempdir().unwrap();
    let command = format!(
        "cd {}; exec >/dev/null 2>&1; trap 'sleep 0.05; echo >cleaned; exit' TERM; echo >ready; while :; do sleep 0.01; \
         done",
        dir.path().display()
    );
    let script = plain_script(&command, OutputLimit::Last(MAX_OUTPUT_BYTES));
    let is_ready = async {
        while !dir.path().join("ready").exists() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    assert_eq!(run(&script, is_ready).await.result, Err(Failure::Stopped));
    assert!(dir.path().join("cleaned").exists());
}

/// The run does not wait for that process, although it keeps the output open.
#[tokio::test(flavor = "current_thread")]
async fn background_process_keeps_running_after_its_script_finishes() {
    // The daemon keeps the output open, and writes to it more than a pipe holds.
    let daemon = "{ while ! test -e \"$D/go\"; do sleep 0.01; done; seq 100000; echo >\"$D/lived\"; exec \
                  sleep 60; } &";
    let dir = tempfile::tempdir().unwrap();
    let command = format!("D={}; {daemon} echo $!; echo 'at once'", dir.path().display());

    let outcome = run_command(&command, b"", Some(Duration::from_secs(30))).await;
    assert_eq!(outcome.result, Ok(()), "the timeout would have ended it");
    let text = String::from_utf8(outcome.output).unwrap();
    let (pid, rest) = text.split_once('\n').unwrap();
    assert_eq!(rest, "at once\n");

    std::fs::write(dir.path().join("go"), "").unwrap();
    let deadline = Instant::now() + Duration::from_secs(20);
    while !dir.path().join("lived").exists() {
        assert!(
            is_running(pid) && Instant::now() < deadline,
            "writing has ended it"
        );
        sleep(Duration::from_millis(5)).await;
    }

    let ended = std::process::Command::new("sh")
        .args(["-c", &format!("kill -KILL {pid}")])
        .status();
    assert!(ended.unwrap().success());
}

/// Other systems reap the script as it exits, and then send its group no more signals.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "current_thread")]
async fn background_processes_of_a_periodic_script_are_killed() {
    let script = Script {
        command: "sleep 60 & echo $!; exit 3",
        shell: Shell::System,
        variables: Vec::new(),
        input: Vec::new(),
        time_limit: None,
        output_limit: OutputLimit::Last(MAX_OUTPUT_BYTES),
        inherit_stderr: false,
    };
    let outcome = run_periodic(&script, std::future::pending()).await;
    assert_eq!(outcome.result, Err(Failure::ExitStatus(3)));
    let pid = String::from_utf8(outcome.output).unwrap();
    let deadline = Instant::now() + Duration::from_secs(10);
    while is_running(&pid) {
        assert!(Instant::now() < deadline, "{pid} still runs");
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "current_thread")]
async fn unkillable_script_is_reported_repeatedly_until_it_exits() {
    let limit = Duration::from_millis(1);
    let reports = Cell::new(0);
    let run = async {
        while reports.get() < 3 {
            sleep(limit).await;
        }
        Outcome::failed(Failure::TimedOut(limit))
    };
    let outcome = await_and_report_unkillable(run, limit, limit, |failure| {
        assert_eq!(failure, Failure::Unkillable(limit));
        reports.set(reports.get() + 1);
    });
    let outcome = timeout(Duration::from_secs(60), outcome).await;
    assert_eq!(outcome.unwrap().result, Err(Failure::TimedOut(limit)));
}

#[tokio::test(flavor = "current_thread")]
async fn oversized_output_is_discarded_if_truncation_is_not_allowed() {
    for (bytes, kept) in [(1_000, 1_000), (1_001, 0)] {
        let command = format!("head -c {bytes} /dev/zero");
        let script = plain_script(&command, OutputLimit::Whole(1_000));
        let outcome = run(&script, std::future::pending()).await;
        assert_eq!((outcome.output.len(), outcome.total_bytes), (kept, bytes));
    }
}

#[tokio::test(flavor = "current_thread")]
async fn timeout_applies_even_if_a_child_has_left_the_process_group() {
    let limit = Duration::from_millis(200);
    // macOS has Perl, but no setsid.
    let command = "{ setsid sleep 5 || perl -e 'setpgrp; sleep 5'; } & wait";
    let outcome = run_command(command, b"", Some(limit)).await;
    assert_eq!(outcome.result, Err(Failure::TimedOut(limit)));
}

#[test]
fn failure_messages_match_those_of_go() {
    let table = [
        (Failure::ExitStatus(127), "exit status 127 (not found)"),
        (
            spawn_failure(&io::ErrorKind::WouldBlock.into()),
            "failed to start a process: operation would block",
        ),
        (Failure::Signal(9), "signal: killed"),
        (Failure::Signal(15), "signal: terminated"),
        (Failure::Signal(40), "signal: 40"),
        (Failure::TimedOut(Duration::from_secs(2)), "timed out after 2s"),
    ];
    for (failure, expected) in table {
        assert_eq!(failure.to_string(), expected);
    }
}
