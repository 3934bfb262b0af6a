//! What packages hold besides the program: the manual, whose links lead to installed files, and completions.

#[path = "../../dist/completions.rs"]
mod completions;
#[path = "../../dist/manual.rs"]
mod installed_manual;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use regex::Regex;

use crate::manual::read;

#[test]
fn links_in_the_installed_manual_lead_to_installed_files() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    installed_manual::install(top, folder.path()).expect("the manual");
    let link = Regex::new(r"\]\(([^()\s]+)\)").expect("a pattern");
    let (mut links, mut dead) = (0, Vec::new());
    for document in files(folder.path(), "md") {
        let text = fs::read_to_string(&document).expect("a document");
        for found in link
            .captures_iter(&text)
            .filter(|found| !found[1].contains("://"))
        {
            links += 1;
            let file = found[1].split('#').next().unwrap_or_default();
            let target = document.with_file_name(file);
            if !file.is_empty() && !target.exists() {
                dead.push(format!("{}: {}", document.display(), &found[1]));
            }
        }
    }
    assert!(links > 100, "only {links} links were found");
    assert!(dead.is_empty(), "\n{}", dead.join("\n"));
    for file in [
        "examples/handlers/notify",
        "profiles/lan.toml",
        "prometheus/alerts_test.yml",
        "templates/nginx.conf.j2",
    ] {
        assert!(folder.path().join(file).exists(), "{file}");
    }
}

#[test]
fn the_installed_manual_has_all_code_blocks_and_no_test_directives() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    installed_manual::install(top, directory.path()).expect("the manual");
    for page in files(directory.path(), "md") {
        let text = fs::read_to_string(&page).expect("a page");
        assert!(!text.contains("<!--"), "{}", page.display());
        let name = page.strip_prefix(directory.path()).expect("an installed page");
        if let Ok(source) = fs::read_to_string(top.join(name)) {
            let fences = |text: &str| text.matches("\n```").count();
            assert_eq!(fences(&text), fences(&source), "{}", name.display());
        }
    }
    let code = "```html\n<!-- kept -->\n\n\n```\n";
    let page = format!("a\n\n<!-- do 1\n\nb -->\n\n<!-- on 1 -->\n{code}\n<!-- then c.md -->\n");
    assert_eq!(
        installed_manual::without_directives(&page),
        format!("a\n\n{code}")
    );
}

/// All files below a folder whose names have this ending.
fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("its entry").path();
        if path.is_dir() {
            found.extend(files(&path, ending));
        } else if path.extension().is_some_and(|own| own == ending) {
            found.push(path);
        }
    }
    found
}

/// Else `cargo package` makes crates that cannot be built.
#[test]
fn crates_hold_what_their_sources_include() {
    let include = Regex::new(r#"include_(?:str|bytes)!\("([^"]+)"\)"#).expect("a pattern");
    let mut included = 0;
    for name in ["agent", "core", "keys", "runtime", "sim"] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
        let folder = folder.canonicalize().expect("the crate");
        for source in files(&folder.join("src"), "rs") {
            let text = fs::read_to_string(&source).expect("a source");
            for found in include.captures_iter(&text) {
                included += 1;
                let target = source.with_file_name(&found[1]).canonicalize().expect("a file");
                assert!(target.starts_with(&folder), "{}: {}", source.display(), &found[1]);
            }
        }
        for file in ["LICENSE", "README.md"] {
            assert!(folder.join(file).exists(), "{name} has no {file}");
        }
    }
    assert!(included > 0, "no source includes a file");
}

#[test]
fn both_packages_have_the_whole_manual_and_all_scripts() {
    let manifest = read("Cargo.toml");
    for pattern in [
        "\"target/dist/files/doc/**/*\"",
        "\"target/dist/files/programs/**/*\"",
        "\"dist/after-upgrade\"",
        "\"dist/from-serf\"",
        "\"dist/mark-boot\"",
    ] {
        assert_eq!(
            manifest.matches(pattern).count(),
            2,
            "{pattern} in the deb and in the rpm"
        );
    }
}

/// What bash offers for the last of these words.
fn offered(script: &Path, words: &[&str]) -> String {
    let asked = r#"source "$0"; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); _fyrd; echo "${COMPREPLY[*]}""#;
    let mut bash = Command::new("bash");
    let output = bash
        .args(["-c", asked])
        .arg(script)
        .args(words)
        .output()
        .expect("bash");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[test]
fn bash_completes_flags_with_one_dash_or_two_and_their_values() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let scripts = completions::all(&fyrd_agent::cli::commands());
    let (name, script) = &scripts[0];
    let path = folder.path().join(name);
    fs::write(&path, script).expect("the script");
    for (words, expected) in [
        (&["fyrd", "reach"][..], "reachability"),
        (&["fyrd", "agent", "-pro"], "-profile -protocol"),
        (&["fyrd", "agent", "--pro"], "--profile --protocol"),
        (&["fyrd", "agent", "-profile", ""], "lan wan local"),
        (&["fyrd", "agent", "-profile", "="], "lan wan local"),
        (&["fyrd", "agent", "--profile", "=", "w"], "wan"),
        (&["fyrd", "members", "-format", "=", "j"], "json"),
        (&["fyrd", "keys", "ro"], "rotate"),
        (&["fyrd", "handlers", ""], "list run"),
        // Files are offered where nothing else fits.
        (&["fyrd", "agent", "-config-dir", "="], ""),
    ] {
        assert_eq!(offered(&path, words), expected, "{words:?}");
    }
}

#[test]
fn bash_completes_every_subcommand_of_keys_and_its_flags() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let commands = fyrd_agent::cli::commands();
    let (name, script) = &completions::all(&commands)[0];
    let path = directory.path().join(name);
    fs::write(&path, script).expect("the script");

    let keys = commands.iter().find(|command| command.get_name() == "keys");
    for subcommand in keys.expect("the command").get_subcommands() {
        let name = subcommand.get_name();
        assert_eq!(offered(&path, &["fyrd", "keys", name]), name);
        let flags = offered(&path, &["fyrd", "keys", name, "-"]);
        for flag in subcommand.get_arguments() {
            let flag = format!("-{}", flag.get_id());
            assert!(flags.split(' ').any(|offered| offered == flag), "{flag}: {flags}");
        }
    }
}

/// The completions name values of their own, which the program has to take.
#[test]
fn completed_values_are_taken() {
    use fyrd_agent::daemon::{config::options::Options, validate::validate};
    for (flag, values) in [
        ("log_level", "trace debug info warn err"),
        ("log_format", "text json"),
        ("profile", "lan wan local"),
        ("handler_order", "sequential independent"),
        ("handler_shell", "system none"),
    ] {
        let scripts = completions::all(&fyrd_agent::cli::commands());
        let offered = format!("{}) flags='' words='{values}'", flag.replace('_', "-"));
        assert!(scripts[0].1.contains(&offered), "{offered}");
        for value in values.split(' ') {
            let variable = format!("FYRD_{}", flag.to_uppercase());
            let found = validate(&[], &[(variable, value.to_owned())], &Options::default());
            let refused = found
                .errors
                .iter()
                .find(|mistake| mistake.to_string().contains(value));
            assert_eq!(refused, None, "{flag}={value}");
        }
    }
}

/// cargo-generate-rpm takes a path that does not exist for the text of the script.
#[test]
fn the_rpm_scripts_exist() {
    let manifest = read("Cargo.toml");
    let script = Regex::new(r#"(?m)^\w+_script = "(.*)"$"#).expect("a pattern");
    let paths: Vec<_> = script.captures_iter(&manifest).collect();
    assert_eq!(paths.len(), 5);
    for path in paths {
        assert!(read(&path[1]).contains("systemd"), "{}", &path[1]);
    }
}
