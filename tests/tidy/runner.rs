//! What `tests/run` says at its end.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

/// A copy of `tests/run` in an empty repository, where tests put programs of their own.
struct Sandbox(tempfile::TempDir);

impl Sandbox {
    /// `flaky` is the content of the script's list of that name.
    fn new(flaky: &str) -> Sandbox {
        let sandbox = Sandbox(tempfile::tempdir().expect("a directory"));
        let script = include_str!("../run").replacen("\nflaky=(", &format!("\nflaky=({flaky} "), 1);
        sandbox.write("tests/run", &script);
        fs::create_dir(sandbox.0.path().join("tests/hostile")).expect("a writable directory");
        sandbox
    }

    fn write(&self, name: &str, script: &str) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a writable directory");
        fs::write(&path, script).expect("a writable directory");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("an own file");
    }

    /// The output of `tests/run KIND`, and whether it succeeds.
    fn run(&self, kind: &str) -> (String, bool) {
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::new("bash")
            .arg(self.0.path().join("tests/run"))
            .arg(kind)
            .env("PATH", format!("{}:{path}", self.0.path().display()))
            .output()
            .expect("bash");
        (
            String::from_utf8_lossy(&output.stdout).into_owned(),
            output.status.success(),
        )
    }
}

/// The last line of `tests/run wire`, and whether it succeeds, if cargo prints this and exits with this code.
fn last_line(printed: &str, code: u8) -> (String, bool) {
    let sandbox = Sandbox::new("");
    let script =
        format!("#!/bin/sh\ncase \"$*\" in *--no-run*) exit ;; esac\nprintf '{printed}'\nexit {code}\n");
    sandbox.write("cargo", &script);
    let (said, succeeds) = sandbox.run("wire");
    (said.lines().next_back().unwrap_or_default().to_owned(), succeeds)
}

#[test]
fn a_test_that_passes_only_alone_fails_the_run_unless_it_is_listed() {
    for (flaky, passes_alone, succeeds) in [
        ("", true, false),
        ("'hostile a::races_too'", true, false),
        ("'hostile a::races'", true, true),
        ("'hostile a::races'", false, false),
    ] {
        let sandbox = Sandbox::new(flaky);
        sandbox.write(
            "cargo",
            "#!/bin/sh\necho '  Executable tests/hostile/main.rs (./program)'\n",
        );
        let program = format!(
            "#!/bin/sh\n[ $1 != --list ] || exec echo 'a::races: test'\n! mkdir tried && {passes_alone}\n"
        );
        sandbox.write("program", &program);
        let (said, has_succeeded) = sandbox.run("hostile");
        assert_eq!(has_succeeded, succeeds, "{said}");
        assert_eq!(
            said.contains("passed alone: look for a race\nhostile a::races\n"),
            passes_alone,
            "{said}"
        );
        let counts = format!(
            "{} passed, {} failed, 0 skipped\n",
            u8::from(succeeds),
            u8::from(!succeeds)
        );
        assert!(said.ends_with(&counts), "{said}");
    }
}

#[test]
fn the_last_line_counts_the_tests() {
    for (printed, code, expected) in [
        (
            "test result: ok. 3 passed; 0 failed; 1 ignored\\ntest result: ok. 4 passed; 0 failed; 0 ignored\\n",
            0,
            "7 passed, 0 failed, 0 skipped",
        ),
        (
            "test result: FAILED. 3 passed; 2 failed; 0 ignored\\n",
            101,
            "3 passed, 2 failed, 0 skipped",
        ),
        (
            "error: could not compile\\n",
            101,
            "0 passed, 1 failed, 0 skipped",
        ),
    ] {
        assert_eq!(
            last_line(printed, code),
            (expected.to_owned(), code == 0),
            "{printed}"
        );
    }
}

#[test]
fn a_run_fails_if_its_tools_cannot_be_installed() {
    for kind in ["deny", "systems"] {
        let sandbox = Sandbox::new("");
        for program in ["cargo", "git", "rustup"] {
            sandbox.write(program, "#!/bin/sh\nexit 1\n");
        }
        let (said, succeeds) = sandbox.run(kind);
        assert!(!succeeds && said.contains("=== FAILED"), "{said}");
    }
}
