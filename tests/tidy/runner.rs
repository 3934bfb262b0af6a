//! What `tests/run` and `.ci/run` execute, and what they say at their end.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use super::files::read;

/// A copy of `tests/run` in an empty repository, where tests put programs of their own.
struct Sandbox {
    directory: tempfile::TempDir,
    timeout: &'static str,
    is_ci: bool,
    /// A tier for which the test binary lists no test.
    empty_tier: &'static str,
}

impl Sandbox {
    /// `flaky` is the content of the script's list of that name.
    fn new(flaky: &str) -> Sandbox {
        let sandbox = Sandbox {
            directory: tempfile::tempdir().expect("a directory"),
            timeout: "600",
            is_ci: false,
            empty_tier: "",
        };
        let script = include_str!("../run").replacen("\nflaky=(", &format!("\nflaky=({flaky} "), 1);
        sandbox.write("tests/run", &script);
        sandbox.write(
            "cargo",
            "#!/bin/sh\necho '  Executable tests/agent/main.rs (./program)'\n",
        );
        // Keeps the script from installing anything.
        sandbox.write("cc", "#!/bin/sh\n");
        sandbox.write("id", "#!/bin/sh\necho 1000\n");
        sandbox.write("sudo", "#!/bin/sh\ncat >/dev/null\n");
        sandbox
    }

    fn write(&self, name: &str, script: &str) {
        let path = self.directory.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a writable directory");
        fs::write(&path, script).expect("a writable directory");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("an own file");
    }

    /// Gives the test binary the test `a::races`, which runs this script and is ignored if there is a reason. Each
    /// other tier gets a test that passes.
    fn test(&self, reason: Option<&str>, script: &str) {
        let line = |name: &str, reason: &str| format!("test {name} ... ignored{reason}\n");
        let reason = reason.unwrap_or(", plain");
        let mut tests = line("a::races", reason);
        for tier in ["plain", "tools", "namespaces", "root", "wine", "slow"] {
            let other = format!(", {tier}");
            if tier != self.empty_tier && other != reason {
                tests.push_str(&line(&format!("b::{tier}"), &other));
            }
        }
        self.write("list", &tests);

        let program = format!(
            r#"#!/bin/sh
            names() {{ awk '{{ print $2 ": test" }}'; }}
            case $* in
                --list*--ignored) grep -v plain list | names ;;
                --list*) names <list ;;
                *--include-ignored\ a::races) {script} ;;
                *--include-ignored*) ;;
                *) grep -v plain list ;;
            esac"#
        );
        self.write("program", &program);
    }

    /// Copies these scripts from the repository.
    fn copy(&self, scripts: &[&str]) {
        for script in scripts {
            self.write(script, &read(script.as_ref()));
        }
    }

    /// The output of `tests/run` with these arguments, and whether it succeeds.
    fn run(&self, arguments: &str) -> (String, bool) {
        self.run_script("tests/run", arguments)
    }

    fn run_script(&self, script: &str, arguments: &str) -> (String, bool) {
        let path = std::env::var("PATH").unwrap_or_default();
        let output = Command::new("bash")
            .arg(self.directory.path().join(script))
            .args(arguments.split(' '))
            .env("CI", self.is_ci.to_string())
            .env("TMPDIR", self.directory.path())
            .env("SECONDS", "6000")
            .env("PATH", format!("{}:{path}", self.directory.path().display()))
            .env("FYRD_TEST_TIMEOUT", self.timeout)
            .output()
            .expect("bash");
        (
            String::from_utf8_lossy(&output.stdout).into_owned(),
            output.status.success(),
        )
    }
}

#[test]
fn the_summary_repeats_the_panic_of_a_failed_test() {
    let panic = "thread a::races panicked at a.rs:1:1:\nno answer\n";
    let sandbox = Sandbox::new("");
    sandbox.test(None, &format!("printf 'running 1 test\n{panic}'; ! mkdir tried"));

    let (said, _) = sandbox.run("agent a::");

    let summary = format!("=== The first panic of each failure\n{panic}\n");
    assert!(said.contains(&summary), "{said}");
}

#[test]
fn a_test_that_passes_only_alone_fails_the_run_unless_it_is_listed() {
    for (flaky, passes_alone, succeeds) in [
        ("", true, false),
        ("'agent a::races_too'", true, false),
        ("'agent a::races'", true, true),
        ("'agent a::races'", false, false),
    ] {
        let sandbox = Sandbox::new(flaky);
        sandbox.test(None, &format!("! mkdir tried && {passes_alone}"));
        let (said, has_succeeded) = sandbox.run("agent a::");
        assert_eq!(has_succeeded, succeeds, "{said}");
        assert_eq!(
            said.contains("passed alone: look for a race\nagent a::races\n"),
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
        ("Segmentation fault\\n", 139, "0 passed, 1 failed, 0 skipped"),
    ] {
        let sandbox = Sandbox::new("");
        sandbox.test(Some(", slow"), &format!("printf '{printed}'; exit {code}"));
        let (said, succeeds) = sandbox.run("slow");
        assert_eq!(
            (said.lines().next_back(), succeeds),
            (Some(expected), code == 0),
            "{said}"
        );
    }
}

#[test]
fn a_test_without_a_tier_fails_the_run() {
    for (reason, is_tier) in [
        (", manual", true),
        (", nightly", true),
        ("", false),
        (", flaky", false),
        (", slow and flaky", false),
    ] {
        let sandbox = Sandbox::new("");
        sandbox.test(Some(reason), "false");
        let (said, succeeds) = sandbox.run("slow");
        assert_eq!(succeeds, is_tier, "{reason}: {said}");
        assert_eq!(
            said.contains("a::races belongs to no tier"),
            !is_tier,
            "{reason}: {said}"
        );
    }
}

#[test]
fn a_selected_test_without_a_result_fails_the_run() {
    for script in [
        // As on a full disk, the runner's own file stays empty.
        "ln -sf /dev/null tmp.*/*.times; false",
        "echo 'test result: ok. 0 passed; 0 failed; 0 ignored'",
    ] {
        let sandbox = Sandbox::new("");
        sandbox.test(Some(", slow"), script);
        let (said, succeeds) = sandbox.run("slow");
        assert!(
            !succeeds && said.contains("slow a::races has no result"),
            "{said}"
        );
        assert!(said.ends_with("0 passed, 1 failed, 0 skipped\n"), "{said}");
    }
}

#[test]
fn a_failure_that_cannot_be_written_down_fails_the_run() {
    let sandbox = Sandbox::new("");
    sandbox.test(Some(", slow"), "ln -sf /dev/full tmp.*/failed; false");
    let (said, succeeds) = sandbox.run("slow");
    assert!(!succeeds, "{said}");
}

#[test]
fn an_empty_tier_fails_only_the_kind_that_runs_it() {
    for (tier, arguments, must_succeed) in [
        ("slow", "slow", false),
        ("root", "agent a::", false),
        ("root", "slow", true),
    ] {
        let mut sandbox = Sandbox::new("");
        sandbox.empty_tier = tier;
        sandbox.test(None, "true");
        let (said, succeeds) = sandbox.run(arguments);
        assert_eq!(succeeds, must_succeed, "{said}");
        assert_eq!(
            said.contains(&format!("the tier {tier} lists no test")),
            !must_succeed,
            "{said}"
        );
    }
}

#[test]
fn systems_checks_all_targets_for_both_windows_toolchains() {
    let sandbox = Sandbox::new("");
    sandbox.write("rustup", "#!/bin/sh\n");
    sandbox.write("cargo", "#!/bin/sh\n! echo \"$*\" | grep -e --all-targets\n");
    let (said, _) = sandbox.run("systems");
    assert!(
        said.contains("=== FAILED\nsystems x86_64-pc-windows-gnu\nsystems x86_64-pc-windows-msvc\n"),
        "{said}"
    );
}

#[test]
fn a_test_that_hangs_fails_after_its_timeout() {
    let mut sandbox = Sandbox::new("");
    sandbox.timeout = "1";
    sandbox.test(Some(", slow"), "exec sleep 100");
    let (said, succeeds) = sandbox.run("slow");
    assert!(
        !succeeds && said.contains("=== FAILED\nslow a::races\n"),
        "{said}"
    );
}

#[test]
fn a_run_fails_if_the_build_does() {
    let sandbox = Sandbox::new("");
    sandbox.write("cargo", "#!/bin/sh\nexit 101\n");
    let (said, succeeds) = sandbox.run("agent");
    assert!(!succeeds, "{said}");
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

#[test]
fn a_skipped_test_fails_the_run_only_in_ci() {
    for arguments in ["agent", "windows", "upgrade last", "upgrade semver", "install"] {
        for is_ci in [false, true] {
            let mut sandbox = Sandbox::new("");
            sandbox.is_ci = is_ci;
            sandbox.test(Some(", root"), "true");
            for program in ["git", "rustc", "rustup"] {
                sandbox.write(program, "#!/bin/sh\nexit 1\n");
            }
            for program in ["mypy", "python3", "ruff", "unshare"] {
                sandbox.write(program, "#!/bin/sh\n");
            }

            let (said, succeeds) = sandbox.run(arguments);
            assert!(said.contains("=== Left out"), "{arguments}: {said}");
            assert_eq!(succeeds, !is_ci, "{arguments}: {said}");
        }
    }
}

#[test]
fn the_advice_for_skipped_tests_keeps_the_users_rust_toolchain() {
    let sandbox = Sandbox::new("");
    sandbox.test(Some(", root"), "true");
    sandbox.write("python3", "#!/bin/sh\nexit 1\n");

    let (said, _) = sandbox.run("agent a::");
    for advice in [
        ": tests/run --yes install",
        r#": sudo env "PATH=$PATH" "HOME=$HOME" tests/run"#,
    ] {
        assert!(said.contains(advice), "{said}");
    }
}

#[test]
fn lint_rejects_rustdoc_warnings_and_the_rest_does_not_repeat_it() {
    let sandbox = Sandbox::new("");
    sandbox.write(
        "cargo",
        "#!/bin/sh\n[ \"$1 $RUSTDOCFLAGS\" != 'doc -Dwarnings' ]\n",
    );
    for program in ["git", "mypy", "ruff", "rustc", "rustup", "shellcheck"] {
        sandbox.write(program, "#!/bin/sh\n");
    }

    let (said, _) = sandbox.run("lint");
    assert!(said.contains("=== FAILED\nlint rustdoc\n"), "{said}");
    let (said, _) = sandbox.run("--rest");
    assert!(said.contains("=== Testing: slow agent windows\n"), "{said}");
}

#[test]
fn ci_passes_without_the_tools_of_other_kinds() {
    let mut sandbox = Sandbox::new("");
    sandbox.is_ci = true;
    sandbox.test(Some(", slow"), "true");
    for program in ["git", "rustc", "rustup", "unshare"] {
        sandbox.write(program, "#!/bin/sh\nexit 1\n");
    }

    let (said, succeeds) = sandbox.run("slow");
    assert!(
        succeeds && said.ends_with("1 passed, 0 failed, 0 skipped\n"),
        "{said}"
    );
}

#[test]
fn headings_continue_the_elapsed_time_of_the_caller() {
    let sandbox = Sandbox::new("");
    sandbox.test(Some(", slow"), "true");
    let (said, _) = sandbox.run("slow");

    // The sandbox starts at 100 minutes.
    let is_timed = |line: &&str| line.starts_with("[10") && line.contains("] === ");
    assert_eq!(said.lines().filter(is_timed).count(), 3, "{said}");
}

/// A sandbox for the kind `other-unix`. Its git lists the Rust files at the top, and one that is deleted.
fn other_unix_sandbox() -> Sandbox {
    let sandbox = Sandbox::new("");
    sandbox.copy(&["tests/other_unix.sh", "tests/support/reuse_dependencies.sh"]);
    sandbox.write("git", "#!/bin/sh\nprintf '%s\\0' *.rs deleted.rs\n");
    sandbox.write("tests/other_unix_readme.sh", "#!/bin/sh\n");
    sandbox.write("linux.rs", LINUX_ONLY);
    sandbox
}

const LINUX_ONLY: &str = "#[cfg(target_os = \"linux\")]\n";

#[test]
fn other_unix_disables_linux_code_only_in_a_copy_and_fails_with_its_tests() {
    let sandbox = other_unix_sandbox();
    sandbox.write("cargo", "#!/bin/sh\ncat linux.rs; exit 101\n");

    let (said, succeeds) = sandbox.run("other-unix");

    assert!(!succeeds && said.contains("target_os = \"none\""), "{said}");
    let original = fs::read_to_string(sandbox.directory.path().join("linux.rs"));
    assert_eq!(original.expect("the original"), LINUX_ONLY);
}

#[test]
fn other_unix_recompiles_only_edited_files() {
    let sandbox = other_unix_sandbox();
    for file in ["edited.rs", "removed.rs", "same.rs"] {
        sandbox.write(file, "");
    }
    // Ages the copy, so that the test does not depend on the resolution of file times.
    sandbox.write("cargo", "#!/bin/sh\ntouch -t 200001010000 *.rs\n");
    let (said, succeeds) = sandbox.run("other-unix");
    assert!(succeeds, "{said}");

    sandbox.write("edited.rs", "edited");
    fs::remove_file(sandbox.directory.path().join("removed.rs")).expect("a file");
    sandbox.write("cargo", "#!/bin/sh\necho *.rs; find . -name '*.rs' -mtime -1\n");
    let (said, _) = sandbox.run_script("tests/other_unix.sh", "--no-run");

    assert_eq!(said, "edited.rs linux.rs same.rs\n./edited.rs\n");
}

#[test]
fn other_unix_reuses_compiled_dependencies_but_no_crate_of_the_workspace() {
    let sandbox = other_unix_sandbox();
    for file in [
        "build/fyrd-core/1/fingerprint/a",
        "build/rand/1/fingerprint/a",
        "build/rand/1/out/librand-1.rlib",
    ] {
        sandbox.write(&format!("target/debug/{file}"), "");
    }
    sandbox.write(
        "cargo",
        "#!/bin/sh\ncd \"$CARGO_TARGET_DIR\" && find debug -type f | sort\n",
    );

    let (said, _) = sandbox.run_script("tests/other_unix.sh", "--no-run");

    assert_eq!(
        said,
        "debug/build/rand/1/fingerprint/a\ndebug/build/rand/1/out/librand-1.rlib\n"
    );
}

/// A sandbox for `.ci/run`, without namespaces. Its cargo runs this script for the IPv6 tests.
fn ci_sandbox(ipv6_tests: &str) -> Sandbox {
    let sandbox = Sandbox::new("");
    sandbox.copy(&[".ci/run", ".ci/without-ipv6"]);
    sandbox.write("tests/run", "#!/bin/sh\n");
    sandbox.write("rustc", "#!/bin/sh\n");
    sandbox.write("unshare", "#!/bin/sh\nexit 1\n");
    let cargo = format!(
        r#"#!/bin/sh
        case $FYRD_TEST_REQUIRE_IPV6:$* in
            1:*) {ipv6_tests} ;;
            *--no-fail-fast) echo "all tests on the ${{NETWORK:-host}} network" ;;
        esac"#
    );
    sandbox.write("cargo", &cargo);
    sandbox
}

#[test]
fn ci_runs_cargo_test_once_in_a_namespace_or_else_on_the_host() {
    let allowed = "shift; NETWORK=isolated exec \"$@\"";
    for (unshare, ip, network) in [
        (allowed, "true", "isolated"),
        (allowed, "false", "host"),
        ("false", "true", "host"),
    ] {
        let sandbox = ci_sandbox("echo 'test result: ok. 1 passed'");
        sandbox.write("unshare", &format!("#!/bin/sh\n{unshare}\n"));
        sandbox.write("ip", &format!("#!/bin/sh\n{ip}\n"));

        let (said, succeeds) = sandbox.run_script(".ci/run", "--no-lint");

        let expected = format!("all tests on the {network} network\ntest result: ok. 1 passed\n");
        assert_eq!((said, succeeds), (expected, true));
    }
}

#[test]
fn ci_fails_if_an_ipv6_test_fails_or_none_runs() {
    for ipv6_tests in [
        "echo 'test result: ok. 0 passed'",
        "echo 'test result: ok. 1 passed'; exit 101",
    ] {
        let (said, succeeds) = ci_sandbox(ipv6_tests).run_script(".ci/run", "--no-lint");
        assert!(!succeeds && said.contains("test result"), "{said}");
    }
}

#[test]
fn no_root_deselects_only_the_root_tier() {
    let sandbox = Sandbox::new("");
    sandbox.test(Some(", root"), "false");

    let (said, succeeds) = sandbox.run("--no-root agent a:: b::plain");
    assert!(
        !succeeds && said.contains("no test has a name with: a::\n"),
        "{said}"
    );
    assert!(said.ends_with("1 passed, 1 failed, 0 skipped\n"), "{said}");
}

/// A sandbox for `tests/coverage/run`, with stubs for the tools. The tests of each part run this script.
fn coverage_sandbox(tests: &str) -> Sandbox {
    let sandbox = Sandbox::new("");
    sandbox.copy(&["tests/coverage/run", "tests/support/reuse_dependencies.sh"]);
    sandbox.write("rustc", "#!/bin/sh\necho ./lib\n");
    sandbox.write("bin/llvm-cov", "#!/bin/sh\n");
    sandbox.write("bin/llvm-profdata", "#!/bin/sh\n");
    sandbox.write("tests/coverage/report", "#!/bin/sh\necho the report\n");
    sandbox.write(
        "target/coverage/build/debug/fyrd",
        "#!/bin/sh\n: >\"$LLVM_PROFILE_FILE\"\n",
    );
    let tests = format!("#!/bin/sh\n[ \"$3\" != --no-run ] || exit 0\n{tests}\n");
    sandbox.write("cargo", &tests);
    sandbox.write("tests/run", &tests);
    sandbox
}

#[test]
fn coverage_runs_the_named_parts_with_their_own_filters() {
    for (arguments, expected) in [
        ("slow a:: b:: agent", "slow a:: b::\n--no-root agent\n"),
        ("agent a::", "--no-root agent a::\n"),
    ] {
        let sandbox = coverage_sandbox("echo \"$*\" >>calls");
        let (said, succeeds) = sandbox.run_script("tests/coverage/run", arguments);
        assert!(succeeds, "{said}");
        let calls = fs::read_to_string(sandbox.directory.path().join("calls"));
        assert_eq!(calls.expect("the calls"), expected);
    }
}

#[test]
fn coverage_reports_despite_failures_and_tolerates_only_those_of_some_agent_tests() {
    for (part, passed, must_succeed) in [
        ("cargo", 9, false),
        ("slow", 9, false),
        ("agent", 0, false),
        ("agent", 9, true),
    ] {
        let sandbox = coverage_sandbox(&format!("echo '{passed} passed, 1 failed, 0 skipped'; exit 1"));
        let (said, succeeds) = sandbox.run_script("tests/coverage/run", part);
        assert!(said.contains("the report\n"), "{part}: {said}");
        assert_eq!(succeeds, must_succeed, "{part}: {said}");
    }
}
