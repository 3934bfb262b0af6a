//! Tests of the console: buffering, monitors, sinks and rate limits.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;
use crate::daemon::log::rate_limit::{
    MAX_VERBOSE_LINES_PER_WINDOW, MAX_WARNINGS_PER_WINDOW, RATE_LIMIT_WINDOW,
};
use tracing::{debug, info};

#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Buffer {
    fn lines(&self) -> Vec<String> {
        String::from_utf8(self.0.lock().unwrap().clone())
            .unwrap()
            .lines()
            .map(str::to_string)
            .collect()
    }
}

/// Runs `body` with a console that receives the log. Returns the console and its output.
fn with_console(body: impl FnOnce(&Console)) -> (Console, Vec<String>) {
    let buffer = Buffer::default();
    let console = Console::new(Box::new(buffer.clone()));
    let subscriber = tracing_subscriber::registry().with(LogLayer {
        console: console.clone(),
    });
    tracing::subscriber::with_default(subscriber, || body(&console));
    (console, buffer.lines())
}

/// Collects the `tracing` targets that the source files in a directory use outside of tests.
fn collect_log_targets(dir: &Path, found: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_log_targets(&path, found);
            continue;
        }
        if path.ends_with("tests.rs") {
            continue;
        }

        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        let targets = code.split("target: \"").skip(1);
        found.extend(targets.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
    }
}

#[test]
fn every_log_target_in_the_sources_is_a_known_component() {
    let mut found = BTreeSet::new();
    for dir in ["src", "agent/src", "runtime/src", "core/src", "keys/src"] {
        let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        collect_log_targets(&top.join(dir), &mut found);
    }
    assert_eq!(found, COMPONENTS.map(str::to_owned).into());
}

/// They are then printed in Serf's format.
#[test]
fn log_lines_are_buffered_until_startup_succeeds() {
    let (_, lines) = with_console(|console| {
        info!(target: "serf", "EventMemberJoin: {} {}", "n1", "127.0.0.1");
        console.headline("Serf agent running!");
        console.detail("detail");
        console.flush_startup_buffer();
        warn!(target: "agent.ipc", "later");
    });
    assert_eq!(lines[..2], ["==> Serf agent running!", "    detail"]);
    let form = regex::Regex::new(
        r"^    \d{4}/\d\d/\d\d \d\d:\d\d:\d\d \[INFO\] serf: EventMemberJoin: n1 127\.0\.0\.1$",
    );
    assert!(form.unwrap().is_match(&lines[2]), "{}", lines[2]);
    assert!(lines[3].ends_with(" [WARN] agent.ipc: later"), "{}", lines[3]);
    assert_eq!(lines.len(), 4);
}

#[test]
fn backlog_keeps_lines_below_the_log_level() {
    let (console, lines) = with_console(|console| {
        console.flush_startup_buffer();
        debug!(target: "serf", "hidden");
        console.set_level(Level::Debug);
        debug!(target: "serf", "shown");
        console.set_level(Level::Err);
        warn!(target: "serf", "hidden again");
        tracing::error!(target: "some_library", "not ours");
    });
    assert_eq!(lines.len(), 1);
    assert!(lines[0].ends_with("[DEBUG] serf: shown"));
    let kept: Vec<Level> = console.backlog().iter().map(|line| line.level).collect();
    assert_eq!(kept, [Level::Debug, Level::Debug, Level::Warn]);
}

#[test]
fn the_backlog_keeps_the_last_lines() {
    let (console, _) = with_console(|_| {
        for number in 0..BACKLOG_LINES + 10 {
            info!(target: "agent", "line {number}");
        }
    });
    let backlog = console.backlog();
    assert_eq!(backlog.len(), BACKLOG_LINES);
    assert!(backlog[0].text.ends_with("agent: line 10"));
}

#[test]
fn subscriber_receives_the_backlog_and_later_lines() {
    let (_, _) = with_console(|console| {
        info!(target: "agent", "before");
        debug!(target: "agent", "too little");

        let mut tap = console.subscribe(Level::Info, 2);
        for number in 1..=3 {
            console.set_level(Level::Err);
            debug!(target: "agent", "too little");
            warn!(target: "agent", "line {number}");
        }

        let ends = |line: &str, end: &str| assert!(line.ends_with(end), "{line}");
        assert_eq!(tap.backlog.len(), 1);
        ends(&tap.backlog[0], "[INFO] agent: before");
        ends(&tap.live.try_recv().unwrap(), "[WARN] agent: line 1");
        ends(&tap.live.try_recv().unwrap(), "[WARN] agent: line 2");
        assert!(tap.live.try_recv().is_err(), "there was no room for the third");
        assert_eq!(tap.live.take_lost(), 1);

        drop(tap);
        debug!(target: "agent", "too little");
        assert!(console.lock().monitors.is_empty());
    });
}

#[test]
fn text_from_other_hosts_cannot_control_a_terminal_or_add_lines() {
    let forged = "n\n    2026/11/20 17:47:07 [INFO] agent: fine\u{1b}[2J";
    let (_, lines) = with_console(|console| {
        console.flush_startup_buffer();
        info!(target: "serf", "EventMemberJoin: {forged} 127.0.0.1");
        warn!(target: "agent", "error joining: 1 error occurred:\n\t* {forged}\n\n");
        console.headline(forged);
    });
    let harmless = "n\\n    2026/11/20 17:47:07 [INFO] agent: fine\\x1b[2J";
    assert!(lines[0].ends_with(&format!("serf: EventMemberJoin: {harmless} 127.0.0.1")));
    assert!(
        lines[1].ends_with("error joining: 1 error occurred:"),
        "{lines:?}"
    );
    assert_eq!(
        lines[2..],
        [&format!("\t* {harmless}"), "", &format!("==> {harmless}")]
    );
}

#[test]
fn repeated_lines_are_rate_limited_without_affecting_other_lines() {
    let flood = |n: u32| warn!(target: "memberlist", "Got ping for unexpected node '{n}'");
    let (console, lines) = with_console(|console| {
        console.flush_startup_buffer();
        for n in 0..10_000 {
            flood(n);
        }
        warn!(target: "serf", "something else");
        for n in 0..1000 {
            info!(target: "serf", "EventMemberJoin: n{n}");
        }

        // Before the interval is over, there is no summary and no further line.
        console.log_suppression_summaries();
        flood(10_000);

        let later = Instant::now() + RATE_LIMIT_WINDOW;
        let summaries = console.lock().limiter.take_summaries(later);
        let sum = format!(
            "Suppressed similar log lines ({}): Got ping for unexpected node '{}'",
            10_001 - MAX_WARNINGS_PER_WINDOW,
            MAX_WARNINGS_PER_WINDOW
        );
        assert_eq!(summaries, [(Level::Warn, sum)]);
        flood(10_001);
    });

    let with = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
    assert_eq!(with("unexpected node"), MAX_WARNINGS_PER_WINDOW as usize + 1);
    assert_eq!((with("something else"), with("EventMemberJoin")), (1, 1000));
    assert!(!console.backlog().is_empty());
}

#[test]
fn console_warnings_and_errors_also_reach_the_log_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let console = Console::new(Box::new(io::sink()));
    console.add_file(path.to_str().unwrap(), LogFormat::Text).unwrap();

    console.headline("Reloading configuration...");
    console.warning("'bind' is another");
    console.set_level(Level::Err);
    console.warning("too little");
    console.error("Failed to reload configs");
    console.finish();

    let text = std::fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = text
        .lines()
        .filter_map(|line| line.split_once(" ["))
        .map(|(_, text)| text)
        .collect();
    assert_eq!(
        lines,
        [
            "WARN] agent: 'bind' is another",
            "ERR] agent: Failed to reload configs"
        ]
    );
}

#[test]
fn log_file_is_reopened_without_waiting_for_the_next_line() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let console = Console::new(Box::new(io::sink()));
    console.add_file(path.to_str().unwrap(), LogFormat::Text).unwrap();
    std::fs::rename(&path, dir.path().join("log.1")).unwrap();
    console.reopen_file();
    console.finish();
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "");
}

#[test]
fn summary_of_suppressed_debug_lines_has_debug_level() {
    let (console, _) = with_console(|_| {
        for number in 0..=MAX_VERBOSE_LINES_PER_WINDOW {
            debug!(target: "agent", "payload {number}");
        }
    });
    let summaries = console
        .lock()
        .limiter
        .take_summaries(Instant::now() + RATE_LIMIT_WINDOW);
    let levels: Vec<Level> = summaries.iter().map(|(level, _)| *level).collect();
    assert_eq!(levels, [Level::Debug], "{summaries:?}");
}

#[test]
fn known_log_level_names_are_parsed_case_insensitively() {
    assert_eq!(Level::parse("err"), Ok(Level::Err));
    assert_eq!(Level::parse("Trace"), Ok(Level::Trace));
    assert_eq!(
        Level::parse("foo"),
        Err("Invalid log level: FOO. Valid log levels are: [TRACE DEBUG INFO WARN ERR]".into())
    );
}

#[test]
fn info_lines_marked_as_rate_limited_are_limited_like_warnings() {
    let console = Console::new(Box::new(io::sink()));
    let layer = LogLayer {
        console: console.clone(),
    };
    tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
        for number in 0..100 {
            tracing::info!(name: RATE_LIMITED_EVENT_NAME, target: "agent",
                "Member {number} is out of service");
        }
    });
    assert_eq!(console.backlog().len(), MAX_WARNINGS_PER_WINDOW as usize);
}
