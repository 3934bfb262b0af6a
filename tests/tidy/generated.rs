//! Helpers for the pages of the manual that tests generate.

use std::path::Path;
use std::sync::LazyLock;

use regex::{Captures, Regex};

/// Fails unless the page has this text. With FYRD_WRITE_DOCS set, writes the page first.
pub fn assert_current(page: &str, wanted: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("docs/{page}.md"));
    if std::env::var_os("FYRD_WRITE_DOCS").is_some() {
        std::fs::write(&path, wanted).expect("the page can be written");
    }
    let found = std::fs::read_to_string(&path).unwrap_or_default();
    let mut lines = wanted.lines().zip(found.lines().chain(std::iter::repeat("")));
    let first = lines.find(|(wanted, found)| wanted != found);
    assert!(
        wanted == found,
        "docs/{page}.md is out of date: FYRD_WRITE_DOCS=1 cargo test --test tidy {page}\n{first:#?}"
    );
}

/// Converts a help text to one line of Markdown. Quoted text, flags, paths and identifiers become code.
pub fn markdown(help: &str) -> String {
    static CODE: LazyLock<Regex> = LazyLock::new(|| {
        let word = r"(?:-[a-z]|[/%]\w|[^\s(]*[_=<|\\])(?:\S*[^\s.,;:)])?";
        Regex::new(&format!(r"(^|[\s(])(?:'([^']+)'|({word}))")).expect("a pattern")
    });
    let line = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let code = |found: &Captures<'_>| {
        let code = found.get(2).or(found.get(3)).map_or("", |code| code.as_str());
        format!("{}`{code}`", &found[1])
    };
    CODE.replace_all(&line, code).into_owned()
}

#[test]
fn code_in_help_texts_is_marked() {
    assert_eq!(
        markdown("The agent's log_level (-a), 'fyrd keys',\n  and -tag k=<v>. Round-trip."),
        "The agent's `log_level` (`-a`), `fyrd keys`, and `-tag` `k=<v>`. Round-trip."
    );
}
