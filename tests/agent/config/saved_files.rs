//! Files as people, editors and Windows save them.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::{Finished, KEY_16, KEY_32, Kind, Plan, until};

fn validate(folder: &Path, words: &[&str]) -> Finished {
    let shell = format!("cd '{}' && exec \"$@\"", folder.display());
    let launcher = ["sh", "-c", &shell, "sh"].map(str::to_owned);
    let flags = ["validate", "-bind=127.0.0.1:0", "-rpc-addr=127.0.0.1:0"];
    Kind::Fyrd.run_with(&[&flags, words].concat(), &launcher, &[])
}

/// The ways in which editors, shells and spreadsheets save a text.
fn saved(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf_16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect();
    vec![
        windows.as_bytes().to_vec(),
        utf_16(u16::to_le_bytes),
        utf_16(u16::to_be_bytes),
    ]
}

#[test]
fn every_file_that_an_agent_reads_can_come_from_windows() {
    let files = [
        (
            "a.json",
            "{\n\"node_name\": \"a\",\n\"tags\": {\"dc\": \"Zürich\"}\n}\n".to_owned(),
        ),
        ("profile.toml", "base = \"local\"\ngossip_nodes = 5\n".to_owned()),
        ("key", format!("# production\n\"{KEY_32}\"\n")),
        ("ring", format!("[\n\"{KEY_32}\",\n\"{KEY_16}\"\n]\n")),
        ("tags", "{\n\"dc\": \"Zürich\"\n}\n".to_owned()),
        ("token", "\"a-token\"\n".to_owned()),
        (
            "names.tmpl",
            "{% for m in alive %}\n{{ m.name }}\n{% endfor %}\n".to_owned(),
        ),
    ];
    for form in 0..3 {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in &files {
            fs::write(folder.path().join(name), &saved(text)[form]).unwrap();
        }
        for flags in [
            [
                "-config-file=a.json",
                "-profile=profile.toml",
                "-encrypt-file=key",
            ],
            [
                "-tags-file=tags",
                "-keyring-file=ring",
                "-template=names.tmpl:names",
            ],
            ["-http-addr=127.0.0.1:0", "-http-token-file=token", "-node=a"],
        ] {
            let found = validate(folder.path(), &flags);
            assert_eq!(found.code, Some(0), "{form} {flags:?}: {found:?}");
            assert!(!found.stdout.contains("UTF-8"), "{found:?}");
        }
    }
}

#[test]
fn text_after_the_configuration_causes_a_warning() {
    let text = "{\"tags\": {\"a\": \"1\"}}\n{\"tags\": {\"role\": \"web\"}}";
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("c.json"), text).unwrap();
    let found = validate(folder.path(), &["-config-file=c.json"]);
    let warning = "'c.json', line 2 column 1: ignoring text after the end of the JSON object";
    assert_eq!(found.code, Some(0), "{found:?}");
    assert!(found.stdout.contains(&format!("warning: {warning}")), "{found:?}");
    let agent = Plan::new(Kind::Fyrd, "a")
        .with_file("c.json", text)
        .arg("-config-file=c.json")
        .start();
    assert!(
        agent.log().contains(&format!("==> Warning: {warning}")),
        "{}",
        agent.log()
    );
}

/// systemd asks before each reload, and the answer stands in the journal.
#[test]
fn an_option_that_a_broken_file_may_contain_is_not_reported_missing() {
    let folder = tempfile::tempdir().unwrap();
    let agent = Plan::new(Kind::Fyrd, "a").start();
    fs::write(
        folder.path().join("a.json"),
        format!("{{\"encrypt_key\": \"{KEY_32}\"}}"),
    )
    .unwrap();
    fs::write(folder.path().join("b.json"), "{").unwrap();
    let bind = format!("-bind={}", agent.address());
    let dir = format!("-config-dir={}", folder.path().display());
    let words = ["validate", &bind, "-rpc-addr=127.0.0.1:0", &dir];
    let said = |variables: &[(&str, &str)]| Kind::Fyrd.run_with(&words, &[], variables).stdout;
    let (by_hand, at_a_reload) = (said(&[]), said(&[("MAINPID", "1")]));
    assert!(by_hand.contains("is already in use"), "{by_hand}");
    for text in [&by_hand, &at_a_reload] {
        assert!(
            text.contains("b.json': unexpected EOF") && !text.contains("not encrypted"),
            "{text}"
        );
    }
    assert!(!at_a_reload.contains("is already in use"), "{at_a_reload}");
}

#[test]
fn programs_get_the_causes_of_a_failed_start_too() {
    let folder = tempfile::tempdir().unwrap();
    for (text, cause) in [
        (
            "{\"bnid\": \"x\"}",
            "line 1: unknown key 'bnid'; did you mean 'bind'?",
        ),
        (
            "{\n\"retry_interval\": \"15\"}",
            "line 2: retry_interval is \"15\", but takes a unit: \"15s\"",
        ),
        ("{\n“bind”: \"x\"}", "line 2: “ is a curly quote"),
        (
            "bind: 127.0.0.1\n",
            " looks like YAML, but config files must be JSON",
        ),
        (
            "{\"keyring_file\": \"/nonexistent/keyring\"}",
            "Create the keyring file /nonexistent/keyring on the first host of the cluster",
        ),
    ] {
        let path = folder.path().join("c.json");
        fs::write(&path, text).unwrap();
        let flag = format!("-config-file={}", path.display());
        let refused = Kind::Fyrd.run(&["agent", &flag]);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        assert!(refused.stderr.contains(cause), "{text}: {refused:?}");
        assert!(
            !refused.stdout.contains(cause),
            "it has Serf's words alone: {refused:?}"
        );
        let found = validate(folder.path(), &[&flag]);
        assert!(found.stdout.contains(cause), "{text}: {found:?}");
    }
}

/// systemd passes the same socket to both.
#[test]
fn causes_follow_the_error_when_both_outputs_are_one_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("c.json");
    fs::write(&path, "{\"bnid\": \"x\"}").unwrap();
    let script = format!(
        "exec {} agent -config-file={} 2>&1",
        Kind::Fyrd.program(),
        path.display()
    );
    for _ in 0..30 {
        let said = Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
        let said = String::from_utf8(said).unwrap();
        let lines: Vec<&str> = said.lines().collect();
        assert!(
            lines[0].starts_with("==> Error decoding")
                && lines[lines.len() - 1].ends_with("did you mean 'bind'?"),
            "{said}"
        );
    }
}

/// The file has the only whole copy of what it says.
#[test]
fn tags_of_a_legacy_code_page_are_never_written_back() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("tags.json");
    let cp1252 = b"{\"city\": \"Z\xfcrich\"}";
    fs::write(&path, cp1252).unwrap();
    let flag = format!("-tags-file={}", path.display());
    let found = validate(folder.path(), &[&flag]);
    let warning = "line 1 is not UTF-8; save the file as UTF-8";
    assert!(found.stdout.contains(warning), "{found:?}");
    let agent = Plan::new(Kind::Fyrd, "a").arg(flag).start();
    agent.says(warning);
    let refused = agent.cli(&["tags", "-set=role=web"]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stdout.contains(warning), "{refused:?}");
    assert_eq!(fs::read(&path).unwrap(), cp1252);
    agent.cli(&["tags", "-set=city=Zürich"]).success();
    assert_eq!(fs::read_to_string(&path).unwrap(), "{\n  \"city\": \"Zürich\"\n}");
}

#[test]
fn a_start_says_which_of_two_keys_counts() {
    let launcher = ["env".to_owned(), format!("FYRD_ENCRYPT_KEY={KEY_16}")];
    for (other, differs) in [(KEY_32, true), (KEY_16, false)] {
        let agent = Plan::new(Kind::Fyrd, "a")
            .launcher(&launcher)
            .with_file("a.json", &format!("{{\"encrypt_key\": \"{other}\"}}"))
            .arg("-config-file=a.json")
            .start();
        let log = agent.log();
        let line = "==> Warning: FYRD_ENCRYPT_KEY (";
        assert_eq!(log.contains(line), differs, "{log}");
        assert!(!log.contains(KEY_16) && !log.contains(KEY_32), "{log}");
    }
}

#[test]
fn flags_for_keys_take_a_fingerprint_and_refuse_other_text() {
    let agent = Plan::new(Kind::Fyrd, "a").key(Some(KEY_32)).start();
    let fingerprint = |key: &str| key.parse::<fyrd_keys::Key>().unwrap().fingerprint().to_string();
    let keys = |flag: &str, text: &str| agent.cli(&["keys", &format!("-{flag}={text}")]);
    keys("install", KEY_16).success();
    let refused = keys("remove", "0123abcd");
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(
        refused
            .stdout
            .contains("no member has a key with fingerprint 0123abcd"),
        "{refused:?}"
    );
    let refused = keys("remove", "AAAA");
    assert_eq!(refused.code, Some(1), "{refused:?}");
    keys("use", &fingerprint(KEY_16)).success();
    keys("remove", &fingerprint(KEY_32)).success();
    until("one key is left", || {
        let listed = agent.cli(&["keys", "-list"]).stdout;
        listed.contains(KEY_16) && !listed.contains(KEY_32)
    });
}
