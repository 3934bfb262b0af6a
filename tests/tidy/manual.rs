//! Checks that the manual quotes real messages, that its commands are run (tests/agent/manual.rs) or say why not, and
//! that every page is listed.
//!
//! Each line in a block after `<!-- said -->` must match a string in the sources. Words in capitals are placeholders for
//! format arguments; another string from the sources may take their place.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use proc_macro2::{TokenStream, TokenTree};
use regex::Regex;

#[test]
fn what_is_quoted_is_said() {
    let texts = Texts::of_the_program();
    let mut unsaid = Vec::new();
    let mut quoted = 0;
    for name in documents() {
        for line in blocks(&read(&name), "said")
            .iter()
            .flat_map(|block| block.lines())
        {
            quoted += 1;
            if !texts.say(line.trim()) {
                unsaid.push(format!("{name}: {line}"));
            }
        }
    }
    assert!(quoted > 12, "only {quoted} lines were found");
    assert!(unsaid.is_empty(), "\n{}", unsaid.join("\n"));
}

#[test]
fn every_command_of_the_manual_is_run_or_says_why_not() {
    let runner = read("tests/agent/manual.rs");
    let pages: String = documents().iter().map(|name| read(name)).collect();
    let mut run = 0;
    for name in documents() {
        let text = read(&name);
        let lines: Vec<&str> = text.lines().collect();
        for (number, _) in lines.iter().enumerate().filter(|(_, line)| **line == "```sh") {
            let before = number.checked_sub(1).map_or("", |before| lines[before]);
            let is_marked = [
                "<!-- on ",
                "<!-- start ",
                "<!-- until ",
                "<!-- fails ",
                "<!-- file ",
                "<!-- not run: ",
            ];
            assert!(
                is_marked.iter().any(|mark| before.starts_with(mark)),
                "{name}:{}: say before the block where it runs, or why it does not",
                number + 1
            );
        }
        if lines.iter().any(|line| line.starts_with("<!-- on ")) {
            let file = name.trim_start_matches("docs/");
            let calls = [format!("run(\"{file}\")"), format!("run_with(\"{file}\"")];
            let is_continuation = pages.contains(&format!("<!-- then {file} -->"));
            assert!(
                is_continuation || calls.iter().any(|call| runner.contains(call)),
                "{name} is not run: tests/agent/manual.rs has no {}",
                calls[0]
            );
            run += 1;
        }
    }
    assert!(run > 0, "no document is run");
}

#[test]
fn the_readme_has_no_hidden_directives_and_no_block_that_scrolls_sideways() {
    let text = read("README.md");
    for line in text.split("```").skip(1).step_by(2).flat_map(str::lines) {
        assert!(line.chars().count() <= 100, "too long: {line}");
    }
    assert!(!text.contains("<!--"));
}

#[test]
fn the_windows_service_test_creates_its_key_as_the_manual_does() {
    let page = read("docs/windows.md");
    let mut blocks = page
        .split("```")
        .filter_map(|block| block.strip_prefix("powershell"));
    let recipe = blocks.find(|block| block.contains("keygen")).expect("the recipe");
    let script = read("tests/windows/service.ps1");
    for line in recipe.lines() {
        assert!(script.contains(line), "service.ps1 does not run: {line}");
    }
}

#[test]
fn the_macos_job_runs_the_installation_and_no_more_of_the_manual() {
    let workflow = read(".github/workflows/ci.yml");
    let call = Regex::new(r"\$\((\.github/manual-block .*)\)").unwrap();
    let output = std::process::Command::new("sh")
        .args(["-c", &call.captures(&workflow).expect("a call in ci.yml")[1]])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let steps = String::from_utf8(output.stdout).unwrap();
    assert!(
        read("docs/systems.md").contains(&format!("```sh\n{steps}```\n")),
        "{steps}"
    );
    assert!(
        steps.contains("fyrd.plist") && !steps.contains("launchctl"),
        "{steps}"
    );
}

#[test]
fn the_package_and_the_manual_show_the_same_polkit_rule() {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let page = read("docs/load-balancers.md");
    let (_, rule) = page.split_once("```js\n").expect("the rule");
    let (rule, _) = rule.split_once("```").expect("the end of the rule");
    assert!(
        words(&read("dist/README.package")).contains(&words(rule)),
        "{rule}"
    );
}

#[test]
fn the_index_and_the_book_list_every_page() {
    for list in ["docs/README.md", "docs/SUMMARY.md"] {
        let text = read(list);
        for name in documents() {
            let link = format!("]({})", name.trim_start_matches("docs/"));
            assert!(
                name == list || name == "docs/SUMMARY.md" || text.contains(&link),
                "{list} does not list {name}"
            );
        }
    }
}

#[test]
fn what_nobody_says_is_noticed() {
    let texts = Texts::of(
        r#"fn f() {
            warn!(target: "agent", "Script '{name}' failed: {reason}");
            error!(target: "memberlist", "{text} from={from}");
            let _ = "no key opens it"; let _ = format!("exit status {}", 1);
        }"#,
    );
    for said in [
        "[WARN] agent: Script 'NAME' failed: REASON",
        "[WARN] agent: Script '/x/Y' failed: exit status 127",
        "[ERR] memberlist: no key opens it from=ADDRESS",
        "no key opens it",
    ] {
        assert!(texts.say(said), "{said}");
    }
    for unsaid in [
        "[ERR] agent: Script 'NAME' failed: REASON",
        "[WARN] serf: Script 'NAME' failed: REASON",
        "[WARN] agent: Script 'NAME' fails: REASON",
        "[WARN] agent: Script 'NAME' failed: for no reason",
        "[WARN] agent: no key opens it",
        "no key",
    ] {
        assert!(!texts.say(unsaid), "{unsaid}");
    }
}

/// The texts of a program, as patterns.
#[derive(Default)]
struct Texts {
    all: BTreeSet<String>,
    /// Those of its log: `[LEVEL] target: text`.
    logged: BTreeSet<String>,
}

impl Texts {
    fn of_the_program() -> Texts {
        let mut texts = Texts::default();
        for folder in ["src", "agent/src", "runtime/src", "core/src", "keys/src"] {
            let mut waiting = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)];
            while let Some(path) = waiting.pop() {
                if path.is_dir() {
                    let entries = fs::read_dir(&path).expect("a folder of the sources");
                    waiting.extend(entries.map(|entry| entry.expect("its entry").path()));
                } else if path.extension().is_some_and(|ending| ending == "rs") && !path.ends_with("tests.rs")
                {
                    let source = fs::read_to_string(&path).expect("a source");
                    // Tests come last in a file, and what they say is not said by the program.
                    let source = source.split("\n#[cfg(test)]\nmod ").next().unwrap_or_default();
                    texts.add_source(source);
                }
            }
        }
        texts
    }

    fn of(source: &str) -> Texts {
        let mut texts = Texts::default();
        texts.add_source(source);
        texts
    }

    fn add_source(&mut self, source: &str) {
        self.add(source.parse().expect("a source in Rust"));
    }

    fn add(&mut self, tokens: TokenStream) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        for (number, token) in tokens.iter().enumerate() {
            match token {
                TokenTree::Group(group) => {
                    let is_macro = number > 1 && tokens[number - 1].to_string() == "!";
                    if is_macro {
                        self.add_logged(&tokens[number - 2].to_string(), group.stream());
                    }
                    self.add(group.stream());
                }
                token => {
                    if let Some(text) = text_of(token) {
                        self.all.insert(pattern(&text));
                    }
                }
            }
        }
    }

    /// A line of the log: `warn!(target: "agent", "text", ...)`.
    fn add_logged(&mut self, name: &str, tokens: TokenStream) {
        let level = match name {
            "error" => "ERR",
            "warn" => "WARN",
            "info" => "INFO",
            "debug" => "DEBUG",
            _ => return,
        };
        let mut texts = tokens.into_iter().filter_map(|token| text_of(&token));
        if let (Some(target), Some(text)) = (texts.next(), texts.next()) {
            let start = regex::escape(&format!("[{level}] {target}: "));
            self.logged.insert(format!("{start}{}", pattern(&text)));
        }
    }

    /// Whether the program says this.
    fn say(&self, line: &str) -> bool {
        let patterns = if line.starts_with('[') {
            &self.logged
        } else {
            &self.all
        };
        // Compiling a pattern takes long, so most are ruled out by a fixed part that the line does not have.
        let plain = |text: &str| text.replace('\\', "");
        let line_plain = plain(line);
        let may_match = |pattern: &&String| {
            let mut parts = pattern.split("(.+)");
            parts.all(|part| line_plain.contains(&plain(part)))
        };
        patterns.iter().filter(may_match).any(|pattern| {
            let fixed = pattern.replace("(.+)", "");
            if fixed.chars().filter(|c| c.is_alphabetic()).count() < 4 {
                return false;
            }
            let Ok(pattern) = Regex::new(&format!("^{pattern}$")) else {
                return false;
            };
            pattern.captures(line).is_some_and(|found| {
                let filled = found.iter().skip(1).flatten().map(|filled| filled.as_str());
                filled
                    .into_iter()
                    .all(|filled| stands_for_something(filled) || self.say(filled))
            })
        })
    }
}

/// Whether this is what a program fills in: a word in capitals, a number, an address, a path, a time.
fn stands_for_something(text: &str) -> bool {
    let plain = text.starts_with('/') && !text.contains(' ');
    let time = Regex::new(r"^[0-9.]+(ns|us|µs|ms|s|m)$").is_ok_and(|time| time.is_match(text));
    plain || time || !text.chars().any(char::is_lowercase)
}

fn text_of(token: &TokenTree) -> Option<String> {
    let TokenTree::Literal(literal) = token else {
        return None;
    };
    syn::parse_str::<syn::LitStr>(&literal.to_string())
        .ok()
        .map(|text| text.value())
}

/// The text as a pattern: what a format fills in may be anything.
fn pattern(text: &str) -> String {
    static HOLES: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\{[^{}]*\}").expect("a pattern"));
    let parts: Vec<String> = HOLES.split(text).map(regex::escape).collect();
    parts.join("(.+)")
}

/// The blocks after a comment.
fn blocks(text: &str, mark: &str) -> Vec<String> {
    let start = format!("<!-- {mark} -->\n```text\n");
    let after = text.split(&start).skip(1);
    let blocks = after.filter_map(|after| after.split_once("\n```"));
    blocks.map(|(block, _)| block.to_owned()).collect()
}

fn documents() -> Vec<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let entries = fs::read_dir(folder).expect("the documents");
    let names = entries.map(|entry| {
        entry
            .expect("a document")
            .file_name()
            .to_string_lossy()
            .into_owned()
    });
    names
        .filter(|name| name.ends_with(".md"))
        .map(|name| name_of(&name))
        .collect()
}

fn name_of(document: &str) -> String {
    format!("docs/{document}")
}

pub(crate) fn read(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(name))
        .unwrap_or_else(|error| panic!("{name}: {error}"))
}
