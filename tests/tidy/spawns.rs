//! No task or thread dies unnoticed (docs/internals/design.md#panics).

use regex::Regex;

use super::files::{files, read};

/// The lines outside tests that use tokio's blocking pool, or that spawn without `supervise`, `isolate` or a reason.
fn unguarded_spawns(code: &str) -> Vec<usize> {
    let code = code.split("\nmod tests {").next().unwrap_or_default();
    let calls = Regex::new(r"(fn |Child::)?\bspawn(_\w+)?\(\s*(\)|supervise\(|isolate(_task)?\()?")
        .expect("a pattern");
    let pool = Regex::new(r"spawn_blocking|tokio::fs|net::.*lookup_host").expect("a pattern");

    let mut offsets: Vec<usize> = pool.find_iter(code).map(|found| found.start()).collect();
    for call in calls.captures_iter(code) {
        let start = call.get_match().start();
        let suffix = call.get(2).map_or("", |suffix| suffix.as_str());
        let is_task =
            call.get(1).is_none() && ["", "_local", "_on", "_local_on", "_scoped"].contains(&suffix);
        let statement = code[..start].rsplit([';', '{', '}']).next().unwrap_or_default();
        if is_task && call.get(3).is_none() && !statement.contains("// Bare spawn: ") {
            offsets.push(start);
        }
    }
    offsets
        .iter()
        .map(|offset| code[..=*offset].lines().count())
        .collect()
}

#[test]
fn each_spawn_is_supervised_or_isolated_or_gives_a_reason() {
    let is_test = Regex::new(r"[/_]tests[/.]|/test(ing|_)").expect("a pattern");
    for path in files(&["src", "agent/src", "runtime/src"]) {
        if !is_test.is_match(&path.to_string_lossy()) {
            assert_eq!(
                unguarded_spawns(&read(&path)),
                [0; 0],
                "lines of {}",
                path.display()
            );
        }
    }
}

#[test]
fn unguarded_spawns_are_found() {
    let code = "spawn_blocking(a);
        tokio::spawn(b);
        spawn_local(supervise(name, c));
        // Bare spawn: a reason.
        builder.spawn(d);
        tasks.spawn_local(e);
        command.spawn();";
    assert_eq!(unguarded_spawns(code), [1, 2, 6]);
}
