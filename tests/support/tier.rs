//! Test tiers: what a test needs besides Rust. A test declares its tier as in `#[ignore = "root"]`, and `tests/run`
//! selects by it.

use std::cell::OnceCell;
use std::process::Command;

/// Each tier includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// Other programs, such as Serf, nginx or Python.
    Tools,
    /// Network, mount or user namespaces, which most systems also give to ordinary users.
    Namespaces,
    /// Whole hosts, loop devices or firewall rules.
    Root,
    /// The Windows binary.
    Wine,
}

const TIERS: [Tier; 4] = [Tier::Tools, Tier::Namespaces, Tier::Root, Tier::Wine];

impl Tier {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Fails unless the running test declares this tier or a later one, even if this machine has what the test needs.
    #[track_caller]
    pub fn require(self) {
        thread_local!(static CHECKED: OnceCell<Option<String>> = const { OnceCell::new() });
        // The harness names a test's thread after the test.
        let of_thread = || declaration(std::thread::current().name()?);
        if let Some(declared) = CHECKED.with(|checked| checked.get_or_init(of_thread).clone()) {
            let is_enough = TIERS.iter().any(|tier| *tier >= self && tier.name() == declared);
            assert!(is_enough, "this test needs #[ignore = \"{}\"]", self.name());
        }
    }
}

/// The reason in the `#[ignore]` of a test, which is empty if there is none. `None` if no test has this name.
fn declaration(test: &str) -> Option<String> {
    let harness = |flags: &[&str]| {
        let mut harness = Command::new("/proc/self/exe");
        let output = harness.args(flags).args(["--exact", test]).output();
        String::from_utf8_lossy(&output.expect("the test binary").stdout).into_owned()
    };

    let is_listed = |flags| harness(flags).starts_with(test);
    if !is_listed(&["--list", "--ignored"]) {
        return is_listed(&["--list"]).then(String::new);
    }
    // The harness prints the reason only when it skips the test.
    let printed = harness(&[]);
    let reason = printed.lines().find_map(|line| line.split_once(" ... ignored, "));
    Some(reason.unwrap_or_default().1.to_owned())
}

/// A command for a program that a minimal Debian lacks. Requires the `tools` tier.
#[track_caller]
pub fn tool(program: &str) -> Command {
    Tier::Tools.require();
    Command::new(program)
}

/// The command prefix that runs a program as root in a new namespace, such as `--mount`.
#[track_caller]
pub fn unshare(namespace: &'static str) -> Vec<&'static str> {
    Tier::Namespaces.require();
    let mut args = vec!["unshare", namespace];
    if !is_root() {
        args.push("--map-root-user");
    }
    args
}

pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}
