//! The labels of event handlers in metrics and in the snapshot: the filters and the program's name. A label
//! omits arguments and variable assignments, because these may contain secrets.

use fyrd_core::addr::is_windows_path;

/// The label of command lines that do not begin with a plain program, such as `(a; b)`.
const FALLBACK_LABEL: &str = "sh";

/// The label of the handler with this definition.
pub(crate) fn label(text: &str) -> String {
    match text.split_once('=') {
        Some((filters, script)) if !filters.is_empty() && !is_windows_path(text) => {
            format!("{filters}={}", program_name(script))
        }
        Some(("", script)) => program_name(script),
        _ => program_name(text),
    }
}

/// The name of the program that a command line runs, without its directory.
pub(crate) fn program_name(script: &str) -> String {
    let words = words(script);
    let program = words.iter().find(|word| !is_assignment(word));
    let is_plain = |c: char| c.is_alphanumeric() || " ._-+@:/\\".contains(c);
    let plain = program.filter(|word| word.chars().all(is_plain));
    let name = plain.and_then(|word| word.rsplit(['/', '\\']).next());
    name.filter(|name| !name.is_empty())
        .unwrap_or(FALLBACK_LABEL)
        .to_owned()
}

#[cfg(unix)]
fn words(script: &str) -> Vec<String> {
    // If a closing quote is missing, the shell also refuses the line.
    shell_words::split(script).unwrap_or_default()
}

/// Returns only the first word, which is the program. It can contain spaces only if it is quoted.
#[cfg(not(unix))]
fn words(script: &str) -> Vec<String> {
    let script = script.trim_start();
    let first = match script.strip_prefix('"') {
        Some(quoted) => quoted.split('"').next(),
        None => script.split_whitespace().next(),
    };
    first.map(str::to_owned).into_iter().collect()
}

/// True for an assignment such as `NAME=VALUE`, which may precede the program.
fn is_assignment(word: &str) -> bool {
    word.split_once('=').is_some_and(|(name, value)| {
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        // In `NAME=$(echo VALUE)`, the next words belong to the value.
        let is_whole = [['(', ')'], ['{', '}']]
            .iter()
            .all(|[open, close]| value.matches(*open).count() == value.matches(*close).count())
            && value.matches('`').count().is_multiple_of(2);
        !name.is_empty() && name.chars().all(is_name) && is_whole
    })
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn handler_labels_contain_the_filter_and_the_program_but_no_arguments() {
        for (text, expected) in [
            ("user=true", "user=true"),
            ("deploy.sh", "deploy.sh"),
            ("=deploy.sh s3cret", "deploy.sh"),
            ("/usr/local/bin/deploy.sh --token s3cret", "deploy.sh"),
            (
                "user:deploy,member-join=TOKEN=s3cret /opt/x/notify -v",
                "user:deploy,member-join=notify",
            ),
            ("user=TOKEN='a s3cret b' OTHER=\"s3cret\" notify", "user=notify"),
            ("user='/opt/my tools/notify' s3cret", "user=notify"),
            (
                "user=curl -H 'Authorization: Bearer s3cret' http://x",
                "user=curl",
            ),
            ("user=(TOKEN=s3cret notify)", "user=sh"),
            ("user=TOKEN=s3cret; notify", "user=notify"),
            ("user=true;TOKEN=s3cret notify", "user=sh"),
            ("user=TOKEN=s3cret", "user=sh"),
            ("user=TOKEN=$(echo s3cret | base64) notify", "user=sh"),
            ("user=TOKEN=`echo s3cret | base64` notify", "user=sh"),
            ("user=TOKEN=${X:-a s3cret b} notify", "user=sh"),
            ("user=TOKEN=\"$(cat /token)\" notify", "user=notify"),
            ("user=echo 's3cret", "user=sh"),
            ("user=", "user=sh"),
            ("user=/opt/tools/", "user=sh"),
            ("user=API_TOKEN=s3cret notify", "user=notify"),
            ("user==notify s3cret", "user=sh"),
            ("C:/tools/notify.cmd s3cret mode=fast", "notify.cmd"),
        ] {
            assert_eq!(label(text), expected, "{text}");
        }
    }
}
