//! The documentation that packages and archives install: the manual without its test directives, and the files that it
//! links to.

use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use regex::{Captures, Regex};

/// What is installed, by its path in the sources and in the documentation directory.
const INSTALLED: [(&str, &str); 13] = [
    ("README.md", "README.md"),
    ("docs", "docs"),
    ("core/profiles", "profiles"),
    ("examples/processes.sh", "examples/processes.sh"),
    ("examples/migrate-serf", "examples/migrate-serf"),
    ("examples/autoscaler", "examples/autoscaler"),
    ("examples/handlers", "examples/handlers"),
    ("examples/load-balancer", "examples/load-balancer"),
    ("examples/templates", "templates"),
    ("dist/grafana", "grafana"),
    ("dist/prometheus", "prometheus"),
    ("dist/systemd", "systemd"),
    ("dist/sysusers", "sysusers"),
];

/// Copies the documentation from the sources at `top` to `folder`. A link to a file that is not installed becomes
/// plain text.
pub fn install(top: &Path, folder: &Path) -> io::Result<()> {
    for (from, to) in INSTALLED {
        copy(top, Path::new(from), &folder.join(to))?;
    }
    Ok(())
}

fn copy(top: &Path, source: &Path, target: &Path) -> io::Result<()> {
    let path = top.join(source);
    if path.is_dir() {
        for entry in fs::read_dir(&path)? {
            let name = entry?.file_name();
            copy(top, &source.join(&name), &target.join(&name))?;
        }
        return Ok(());
    }
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }
    if source.extension().is_some_and(|ending| ending == "md") {
        let text = without_directives(&fs::read_to_string(path)?);
        fs::write(target, with_links(top, source, &text))
    } else {
        fs::copy(path, target).map(drop)
    }
}

/// Removes the HTML comments that drive the tests of the manual (tests/agent/manual.rs), and the blank lines that they
/// would leave. Code blocks are unchanged.
pub fn without_directives(text: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    let (mut in_code, mut in_comment) = (false, false);
    for line in text.lines() {
        if in_comment || (!in_code && line.starts_with("<!--")) {
            in_comment = !line.contains("-->");
            continue;
        }
        in_code ^= line.starts_with("```");
        if in_code || !line.is_empty() || kept.last().is_some_and(|last| !last.is_empty()) {
            kept.push(line);
        }
    }
    kept.join("\n").trim_end().to_owned() + "\n"
}

/// The text of the document `source`, whose links lead to installed files.
fn with_links(top: &Path, source: &Path, text: &str) -> String {
    let link = Regex::new(r"\[([^\[\]]*)\]\(([^()\s]+)\)").expect("a pattern");
    let adapt = |found: &Captures<'_>| {
        let (words, target) = (&found[1], &found[2]);
        if target.contains("://") || target.starts_with('#') {
            return found[0].to_owned();
        }
        let (file, anchor) = target.split_at(target.find('#').unwrap_or(target.len()));
        let file = plain(&source.with_file_name(file));
        match (top.join(&file).exists(), installed(source), installed(&file)) {
            (true, Some(from), Some(to)) => format!("[{words}]({}{anchor})", way(&from, &to)),
            _ => words.to_owned(),
        }
    };
    // Every other part is a block of code.
    let parts = text.split("\n```").enumerate().map(|(number, part)| {
        if number % 2 == 0 {
            link.replace_all(part, adapt).into_owned()
        } else {
            part.to_owned()
        }
    });
    parts.collect::<Vec<_>>().join("\n```")
}

/// Where a file of the sources is installed.
fn installed(path: &Path) -> Option<PathBuf> {
    INSTALLED.iter().find_map(|(from, to)| {
        let rest = path.strip_prefix(from).ok()?;
        // `join("")` would add a slash to the name of a file.
        let is_whole = rest.as_os_str().is_empty();
        Some(if is_whole {
            PathBuf::from(to)
        } else {
            Path::new(to).join(rest)
        })
    })
}

/// The path without `..`.
fn plain(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(plain.pop()),
            part => plain.push(part),
        }
    }
    plain
}

/// The relative link from one file to another.
fn way(from: &Path, to: &Path) -> String {
    let folder = from.parent().unwrap_or(Path::new(""));
    let common = folder
        .components()
        .zip(to.components())
        .take_while(|(a, b)| a == b)
        .count();
    let up = folder.components().skip(common).map(|_| "..".to_owned());
    let down = to.components().skip(common);
    let down = down.map(|part| part.as_os_str().to_string_lossy().into_owned());
    up.chain(down).collect::<Vec<_>>().join("/")
}
