//! Errors are types. So code decides by a variant, and never by the words of a text.

use super::files::{files, read};

/// The functions outside tests whose error is a bare text.
fn texts_as_errors(code: &str) -> Vec<&str> {
    let without_tests = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let signatures = without_tests.lines().map(str::trim);
    signatures
        .filter(|line| line.contains("-> Result<"))
        .filter(|line| line.ends_with(", String> {") || line.ends_with(", String>;"))
        .collect()
}

#[test]
fn no_function_returns_a_text_as_its_error() {
    for path in files(&["src", "agent/src", "runtime/src"]) {
        if !path.ends_with("tests.rs") {
            assert_eq!(texts_as_errors(&read(&path)), [""; 0], "{}", path.display());
        }
    }
}

#[test]
fn texts_as_errors_are_found() {
    let code = "fn a() -> Result<(), String> {\nfn b() -> Result<String, Problem> {\n#[cfg(test)]\nmod tests {\n\
                fn c() -> Result<(), String> {";
    assert_eq!(texts_as_errors(code), ["fn a() -> Result<(), String> {"]);
}
