//! The complete output of `list`, `hosts` and `token`.
//!
//! See [`crate::cli::keys`] for the terms *held-back key*, *host key* and *recovery token*.

use serde_json::{Value, json};

use super::*;

/// A cluster in which "a" and "b" encrypt with `K1`, "a" holds `K3` back, and "c" has failed.
fn cluster() -> MockAgent {
    let mut agent = MockAgent::new();
    agent.members.extend([member("c", "failed"), member("d", "left")]);
    agent.keys.primary_keys = listing(&[K1]).keys;
    agent.keys.messages = [
        ("a".to_owned(), format!("holds back {}", fingerprint(K3))),
        ("b".to_owned(), "truncated".to_owned()),
    ]
    .into();
    agent
}

/// It also shows the keys of unfinished rotations, members' messages, and the members that were not asked.
#[test]
fn keys_list_shows_installed_keys_by_fingerprint() {
    cluster().run("list").transcript.assert_is(
        "==> Asking all members for installed keys...
         request: list
         ==> Keys gathered, listing cluster keys...
         K1 AES-256-GCM [2/2]
         K2 AES-128-GCM [2/2]
         K3 is held back on a
         stderr: A rotation with -without or -here is unfinished *
         stderr: To finish -without, *
         stderr: To finish -here, * once all hosts use this key, run: fyrd keys remove -here
         stderr: Cancelling locks these hosts out, *
         stderr: To cancel -without, *: fyrd keys remove FINGERPRINT
         stderr: To cancel -here, *: fyrd keys remove -here FINGERPRINT
         b: truncated
         not asked: c failed",
    );
}

/// `list` shows the key itself only with `-print`, and marks the primary key only on a terminal.
#[test]
fn key_list_columns_depend_on_the_print_flag_and_the_terminal() {
    for (command, is_screen, users, row) in [
        ("list -print", false, 2, "K1 AES-256-GCM [2/2] <K1>"),
        ("list -print", true, 2, "K1 AES-256-GCM [2/2] <K1> primary"),
        ("list", true, 1, "K1 AES-256-GCM [2/2] primary on 1 of 2"),
        ("list", true, 0, "K1 AES-256-GCM [2/2]"),
        ("-list", true, 2, "<K1> [2/2]"),
    ] {
        let mut agent = MockAgent::new();
        agent.is_screen = is_screen;
        agent.keys = listing(&[K1]);
        agent.keys.primary_keys = Some(vec![(K1.to_owned().into(), users)]);

        agent.run(command).transcript.assert_is(&format!(
            "==> Asking all members for installed keys...
             request: list
             ==> Keys gathered, listing cluster keys...
             {row}"
        ));
    }
}

#[test]
fn failed_key_listing_shows_partial_results_only_on_a_terminal() {
    let partial = "==> Keys of the members that answered:\nK1 AES-256-GCM [2/2]\n";
    for (is_screen, keys, shown) in [(true, &[K1][..], partial), (true, &[], ""), (false, &[K1], "")] {
        let mut agent = MockAgent::new();
        agent.is_screen = is_screen;
        agent.silent.push("b");
        agent.keys = listing(keys);
        agent.keys.num_resp = 1;
        agent.run("list").transcript.assert_is(&format!(
            "==> Asking all members for installed keys...
             request: list
             {shown}request: ping
             stderr: These members did not answer: b.
             stderr: * 'fyrd ping NAME' first*
             error: Failed to gather member keys: not all members have confirmed"
        ));
    }
}

/// If a member does not answer, the command fails but still prints JSON, with an `error` field.
#[test]
fn json_key_list_has_the_expected_fields() {
    let mut agent = cluster();
    let outcome = agent.run("list -format=json");
    assert!(outcome.is_ok && outcome.stderr.is_empty(), "{outcome:?}");
    let expected = json!({
        "keys": [
            {"fingerprint": fingerprint(K1), "cipher": "AES-256-GCM", "members": 2, "primary": true, "primary_members": 2},
            {"fingerprint": fingerprint(K2), "cipher": "AES-128-GCM", "members": 2, "primary": false, "primary_members": 0},
        ],
        "held_back": [{"fingerprint": fingerprint(K3), "holders": ["a"]}],
        "members": 2,
        "errors": {"b": "truncated"},
        "not_asked": {"c": "failed"},
    });
    assert_eq!(serde_json::from_str::<Value>(&outcome.stdout).unwrap(), expected);

    agent.silent.push("b");
    agent.keys.num_resp = 1;
    let outcome = agent.run("list -format=json -print");
    assert!(!outcome.is_ok);
    assert!(
        outcome
            .stderr
            .starts_with("These members did not answer: b, c (failed).\n"),
        "{outcome:?}"
    );
    let json: Value = serde_json::from_str(&outcome.stdout).unwrap();
    assert_eq!(json["error"], "not all members have confirmed");
    assert_eq!(json["keys"][0]["key"], K1);
}

#[test]
fn host_listing_on_a_terminal_explains_why_a_rotation_would_miss_hosts() {
    let confirmed = |host, by: &str| HostReport {
        confirmed_by: by.to_owned(),
        confirmed_on: "Monday".to_owned(),
        ..host
    };
    let mut agent = MockAgent::new();
    agent.members.push(member("c", "alive"));
    agent.hosts.hosts = vec![
        confirmed(host_report("a", "trusted", LONG_AGO), "a"),
        confirmed(host_report("b", "trusted", RECENTLY), "a"),
        host_report("c", "no-key", LONG_AGO),
    ];
    agent.hosts.hosts[2].remark = "runs Serf".to_owned();
    agent.hosts.problems.push("the disk is full".to_owned());
    let table = "a 2026-01-01 key-of-a renewed on Monday
         b 2999-01-01 key-of-b confirmed on Monday by a
         c 2026-01-01 key-of-c runs Serf";
    agent.run("hosts").transcript.assert_is(table);

    agent.is_screen = true;
    agent.run("hosts").transcript.assert_is(&format!(
        "{table}
         ==> A rotation after a theft would not reach all live hosts today:
         the disk is full
         b: first seen less than a week ago; *
         c: no host key; *"
    ));
    agent.hosts.hosts.truncate(1);
    agent.run("hosts").transcript.assert_is(
        "a 2026-01-01 key-of-a *
         ==> A rotation after a theft would not reach all live hosts today:
         the disk is full",
    );
}

#[test]
fn json_host_listing_has_the_status_and_key_of_each_host() {
    let mut agent = MockAgent::new();
    agent.hosts.hosts = [("a", "trusted"), ("b", "no-key"), ("c", "changed")]
        .map(|(name, state)| host_report(name, state, LONG_AGO))
        .into();
    agent.hosts.hosts[1].fingerprint.clear();
    agent.hosts.hosts.push(HostReport {
        has_left: true,
        ..host_report("d", "revoked", LONG_AGO)
    });

    let json: Value = serde_json::from_str(&agent.run("hosts -format=json").stdout).unwrap();

    let hosts = json["hosts"].as_array().unwrap().iter();
    let found: Value = hosts
        .map(|host| json!([host["status"], host["state"], host["fingerprint"]]))
        .collect();
    let expected = json!([
        ["alive", "trusted", "key-of-a"],
        ["alive", "no-key", null],
        ["offline", "changed", "key-of-c"],
        ["left", "revoked", "key-of-d"],
    ]);
    assert_eq!(found, expected);
    assert_eq!(json["without_key"], json!(["b"]));
}

#[test]
fn token_subcommand_prints_only_the_requested_recovery_tokens() {
    let mut agent = MockAgent::new();
    agent.hosts.hosts = vec![host_report("a", "trusted", LONG_AGO)];
    agent
        .hosts
        .tokens
        .insert("c".to_owned(), "token-for-c".to_owned());
    agent.run("token c").transcript.assert_is(
        r#"request: hosts tokens=["c"] grant=None
         ==> On each host, pass its recovery token *
         c:
         token-for-c"#,
    );
}
