//! Passes the target triple and the git commit of this build to the compiler.
//!
//! A release build asks git for the commit, unless COMMIT_OF_BUILD is set, as for a build from a source archive.
//! Other builds have no commit, because they usually include uncommitted changes.

use std::process::Command;

fn main() {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=COMMIT_OF_BUILD");

    if let Some(target) = variable("TARGET") {
        println!("cargo::rustc-env=TARGET_OF_BUILD={target}");
    }

    let is_release = variable("PROFILE").is_some_and(|profile| profile == "release");
    let from_git = || is_release.then(commit).flatten();
    if let Some(commit) = variable("COMMIT_OF_BUILD").or_else(from_git) {
        println!("cargo::rustc-env=COMMIT_OF_BUILD={commit}");
    }
}

fn commit() -> Option<String> {
    // Each commit and each checkout appends to the reflog.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    println!("cargo::rerun-if-changed={log}");
    git(&["rev-parse", "--short=12", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    (output.status.success() && !text.is_empty()).then_some(text)
}
