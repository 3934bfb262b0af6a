//! Tests of scripts on Windows.

use std::assert_matches;
use std::os::windows::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::scripts::script::*;

async fn run_for(shell: Shell, command: &str, time_limit: Option<Duration>) -> Outcome {
    let script = Script {
        command,
        shell,
        variables: vec![("SERF_EVENT".to_string(), "user".to_string())],
        input: b"in\n".to_vec(),
        time_limit,
        output_limit: OutputLimit::Last(8 * 1024),
        inherit_stderr: false,
    };
    run(&script, std::future::pending()).await
}

#[tokio::test(flavor = "current_thread")]
async fn outcome_has_the_output_and_exit_status_of_the_script() {
    let directory = tempfile::Builder::new().prefix("a b ").tempdir().unwrap();
    let batch = directory.path().join("x y.cmd");
    std::fs::write(&batch, "@echo off\r\necho [%~1] [%~2]\r\nexit /b 3\r\n").unwrap();
    let reader = directory.path().join("read.cmd");
    std::fs::write(&reader, "@echo off\r\nset /p line=\r\necho read %line%\r\n").unwrap();
    let reads = format!("\"{}\"", reader.display());
    let quoted = format!("\"{}\" \"one two\" a=b", batch.display());
    let slashes = format!(
        "\"{}\" \"one two\" x",
        batch.display().to_string().replace('\\', "/")
    );

    let table = [
        (Shell::System, "echo a& echo b 1>&2& echo c", "a\nb \nc\n", Ok(())),
        (Shell::System, "echo %SERF_EVENT%", "user\n", Ok(())),
        (Shell::System, &reads, "read in\n", Ok(())),
        (Shell::System, "echo \"a b\" \"c d\"", "\"a b\" \"c d\"\n", Ok(())),
        (Shell::System, "exit 5", "", Err(Failure::ExitStatus(5))),
        (
            Shell::System,
            &quoted,
            "[one two] [a]\n",
            Err(Failure::ExitStatus(3)),
        ),
        (
            Shell::None,
            "cmd /C \"echo %SERF_EVENT%&exit 4\"",
            "user\n",
            Err(Failure::ExitStatus(4)),
        ),
        (
            Shell::None,
            &slashes,
            "[one two] [x]\n",
            Err(Failure::ExitStatus(3)),
        ),
    ];

    for (shell, command, output, result) in table {
        let outcome = run_for(shell, command, Some(Duration::from_secs(60))).await;
        assert_eq!(String::from_utf8_lossy(&outcome.output), output, "{command}");
        assert_eq!(outcome.result, result, "{command}");
    }

    for command in ["nosuchprogram x", "\"", ""] {
        let outcome = run_for(Shell::None, command, None).await;
        assert_matches!(
            outcome.result,
            Err(Failure::NotStarted(_)),
            "{command}: {outcome:?}"
        );
    }
}

#[test]
fn stdin_pipe_is_prefilled_only_if_the_input_fits() {
    let fits = "x".repeat(4000);
    let pipe = filled_pipe(fits.as_bytes()).unwrap();
    assert_eq!(std::io::read_to_string(pipe).unwrap(), fits);
    assert!(filled_pipe(&[b'x'; 5000]).is_err());
}

#[test]
fn output_in_the_console_code_page_is_decoded() {
    let page = [
        b"\x81ber\r\n".to_vec(),
        "über\r\n".into(),
        b"\xe1\r\nf\x81r".to_vec(),
    ]
    .concat();
    assert_eq!(decode_output(&page), "über\r\nüber\r\nß\r\nfür");
    assert_eq!(
        decode_output(&"für".as_bytes()[..2]),
        "f\u{fffd}",
        "cut within a character"
    );
}

/// True if a process has this file open.
fn is_held(file: &Path) -> bool {
    let opened = std::fs::OpenOptions::new().write(true).share_mode(0).open(file);
    opened.is_err_and(|error| error.kind() != std::io::ErrorKind::NotFound)
}

/// Runs a command until it times out. Returns true if it had opened the file `held` by then.
async fn ran_until(limit: Duration, command: &str, held: &Path) -> bool {
    let start = Instant::now();
    let script = run_for(Shell::System, command, Some(limit));
    tokio::pin!(script);
    let mut seen = false;
    let outcome = loop {
        tokio::select! {
            outcome = &mut script => break outcome,
            () = tokio::time::sleep(Duration::from_millis(50)) => seen |= is_held(held),
        }
    };
    assert_eq!(
        outcome.result,
        Err(Failure::TimedOut(limit)),
        "{command}: {outcome:?}"
    );
    assert!(start.elapsed() < limit + Duration::from_secs(30), "{command}");
    seen
}

#[tokio::test(flavor = "current_thread")]
async fn timeout_kills_the_whole_process_tree() {
    // A child of the shell, and a child of a second shell.
    for command in ["ping -n 600 127.0.0.1", "cmd /C ping -n 600 127.0.0.1"] {
        let directory = tempfile::tempdir().unwrap();
        let held = directory.path().join("held");
        let command = format!("{command} >\"{}\"", held.display());
        let mut seen = false;
        // On a busy machine, a program can take longer to start than the first limit.
        for seconds in [2, 10, 40] {
            seen = seen || ran_until(Duration::from_secs(seconds), &command, &held).await;
        }
        assert!(seen, "{command}: it never ran");
        let deadline = Instant::now() + Duration::from_secs(20);
        while is_held(&held) {
            assert!(Instant::now() < deadline, "{command}: it still runs");
            std::thread::yield_now();
        }
    }
}

#[tokio::test(flavor = "current_thread")]
async fn a_batch_file_that_another_program_holds_fails_to_start() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["a.cmd", "b.BAT"] {
        let path = directory.path().join(name);
        let command = format!("\"{}\" argument", path.display());
        let missing = run_for(Shell::System, &format!("{command} & exit 7"), None).await;
        assert_eq!(missing.result, Err(Failure::ExitStatus(7)));

        std::fs::write(&path, "@exit 0\r\n").unwrap();
        let _backup = std::fs::File::options()
            .read(true)
            .share_mode(0)
            .open(&path)
            .unwrap();
        let held = run_for(Shell::System, &command, None).await;
        assert_matches!(held.result, Err(Failure::NotStarted(_)), "{held:?}");
    }
}
