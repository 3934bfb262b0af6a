//! Tests of the option table, and of parsing and merging options.

use std::collections::BTreeSet;

use super::*;
use crate::scripts::environment::SECRET_VARIABLES;
use fyrd_runtime::problem::Problem;

#[test]
fn an_empty_snapshot_path_turns_off_the_default_but_not_a_path_from_another_source() {
    let from = |name: &str, text: &str| {
        Options::from_environment(|asked| (asked == name).then(|| text.to_owned())).unwrap()
    };
    let mut options = from("FYRD_ENCRYPT_KEY", "key");
    assert!(options.wants_snapshot() && !Options::default().wants_snapshot());
    options.merge(from("FYRD_SNAPSHOT", ""));
    assert!(!options.wants_snapshot());

    let mut options = from("FYRD_SNAPSHOT", "path");
    options.merge(from("FYRD_SNAPSHOT", ""));
    assert_eq!(options.snapshot_path, "path");
    assert_eq!(from("FYRD_REJOIN", ""), Options::default());
}

#[test]
fn every_option_has_a_unique_name() {
    let columns: [fn(&Entry) -> String; 3] = [
        |row| row.key.to_owned(),
        |row| row.flag.to_owned(),
        |row| row.env_var_name().unwrap_or_default(),
    ];
    for name in columns {
        let names: Vec<String> = TABLE.iter().map(name).filter(|name| !name.is_empty()).collect();
        assert_eq!(
            names.iter().collect::<BTreeSet<_>>().len(),
            names.len(),
            "{names:?}"
        );
    }

    for entry in TABLE {
        assert!(!entry.key.is_empty() || !entry.flag.is_empty(), "{entry:?}");
        assert!(entry.help.ends_with('.') && entry.help.len() > 10, "{entry:?}");
        let takes_a_value = !matches!(
            entry.kind,
            OptionKind::Switch(_) | OptionKind::Choice(_) | OptionKind::Ignored
        );
        if !entry.flag.is_empty() {
            assert_eq!(!entry.placeholder().is_empty(), takes_a_value, "{entry:?}");
        }
        let has_time = matches!(entry.kind, OptionKind::Time(_));
        assert!(has_time || entry.min_duration.is_zero(), "{entry:?}");
        let has_bytes = matches!(entry.kind, OptionKind::Bytes(_));
        assert_eq!(has_bytes, matches!(entry.default, ByteCount(_)), "{entry:?}");
    }
}

#[test]
fn scripts_do_not_inherit_secret_variables() {
    let secret = TABLE
        .iter()
        .filter(|entry| matches!(entry.kind, OptionKind::Secret(_)));
    for variable in secret.filter_map(Entry::env_var_name) {
        assert!(SECRET_VARIABLES.contains(&variable.as_str()), "{variable}");
    }
}

/// The rows of the table in docs/internals/serf-reference.md: flags, keys, and the default.
fn serf_reference_rows() -> Vec<(Vec<&'static str>, Vec<&'static str>, &'static str)> {
    let (_, table) = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/internals/serf-reference.md"
    ))
    .unwrap()
    .leak()
    .split_once("### Flags and config keys\n")
    .unwrap();

    let names = |cell: &'static str| -> Vec<&str> {
        let quoted = cell.split('`').skip(1).step_by(2);
        quoted.filter_map(|text| text.split_whitespace().next()).collect()
    };

    let rows = table.lines().skip_while(|line| !line.starts_with("|---")).skip(1);
    rows.take_while(|line| line.starts_with('|'))
        .map(|line| {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            let default = cells[4]
                .trim_matches('`')
                .split_whitespace()
                .next()
                .unwrap_or_default();
            (names(cells[1]), names(cells[2]), default)
        })
        .collect()
}

/// The keys that Serf's reference table lacks: Fyrd's own options, `mdns_disable_ipv6` (which the table
/// abbreviates), and the ignored keys.
const KEYS_NOT_IN_SERF_TABLE: [&str; 35] = [
    "advertise_site",
    "via",
    "gateway",
    "gateway_ports",
    "gateway_rate",
    "mdns_disable_ipv6",
    "replay_window",
    "label",
    "encrypt_key_file",
    "encrypt_verify_incoming",
    "encrypt_verify_outgoing",
    "handler_dir",
    "handler_shell",
    "handler_order",
    "templates",
    "checks",
    "log_format",
    "log_file",
    "site_tag",
    "site_profile",
    "rpc_socket",
    "rpc_max_clients",
    "rpc_max_subscriptions",
    "http_addr",
    "http_token_file",
    "http_hosts",
    "dns_addr",
    "dns_zone",
    "dns_ttl",
    "dns_ready",
    "dns_addresses",
    "handler_timeout",
    "$schema",
    "validate_node_names",
    "msgpackusenewtimeformat",
];

#[test]
fn every_serf_option_exists_with_the_same_default() {
    let mut seen = std::collections::BTreeSet::new();
    for (flags, keys, default) in serf_reference_rows() {
        for flag in flags.iter().filter_map(|flag| flag.strip_prefix('-')) {
            let entry = TABLE.iter().find(|entry| entry.flag == flag).expect(flag);
            let key = entry.key.replacen("mdns_", "mdns.", 1);
            assert!(keys.is_empty() || keys.contains(&key.as_str()), "-{flag}: {key}");
        }

        for key in keys.iter().filter(|key| !key.starts_with("disable_ipv")) {
            let key = key.replacen("mdns.", "mdns_", 1);
            let entry = TABLE.iter().find(|entry| entry.key == key).expect(&key);
            let has = match entry.default {
                DefaultValue::Nothing => String::new(),
                Literal(text) | Profile(text) => text.to_owned(),
                ByteCount(bytes) => bytes.to_string(),
            };
            // Options that are on or off, and those whose default is determined elsewhere.
            let serfs = match default {
                "false" | "on" | "{}" | "hostname" | "-iface" => "",
                "0.0.0.0" => "0.0.0.0:7946",
                other => other,
            };
            assert!(
                has.eq_ignore_ascii_case(serfs),
                "{key}: {has}, but in Serf {default}"
            );
            seen.insert(key);
        }
    }

    let rest = TABLE
        .iter()
        .map(|entry| entry.key)
        .filter(|key| !seen.contains(*key));
    let rest: Vec<&str> = rest.filter(|key| !key.is_empty()).collect();
    assert_eq!(rest, KEYS_NOT_IN_SERF_TABLE);
}

/// A valid value for the flag that is not the default.
fn sample_value(entry: &Entry) -> &'static str {
    match entry.kind {
        OptionKind::Switch(_) | OptionKind::Choice(_) => "true",
        OptionKind::Number(_) | OptionKind::Count(_) | OptionKind::Bytes(_) => "4",
        OptionKind::Time(_) => "7s",
        OptionKind::Tags(_) => "a=b",
        _ => "x",
    }
}

/// Options in which only `entry` is set, to a value that is not the default.
fn options_with_only(entry: &Entry) -> Options {
    let text = sample_value(entry);
    let mut options = Options::default();
    entry.parse_into(&mut options, "", text).unwrap();
    options
}

/// Covers parsing, merging, reloading and the removal of secrets.
#[test]
fn every_option_behaves_as_declared_in_the_option_table() {
    let mut reloaded = Vec::new();
    for entry in TABLE {
        let source = options_with_only(entry);
        let has_value = !matches!(entry.kind, OptionKind::Source | OptionKind::Ignored);
        assert_eq!(source != Options::default(), has_value, "{entry:?}");

        let mut merged = Options::default();
        merged.merge(source.clone());
        assert_eq!(merged, source, "{entry:?}");
        merged.merge(Options::default());
        assert_eq!(merged, source, "{entry:?}");

        let mut running = Options::default();
        running.reload(source.clone());
        assert_eq!(running == source, entry.is_reloadable || !has_value, "{entry:?}");
        if entry.is_reloadable {
            reloaded.push(entry.key);
        }

        let is_secret = matches!(entry.kind, OptionKind::Secret(_));
        assert_eq!(
            source.clone().without_secrets() == source,
            !is_secret,
            "{entry:?}"
        );
    }

    let expected = [
        "encrypt_verify_incoming",
        "encrypt_verify_outgoing",
        "event_handlers",
        "handler_shell",
        "handler_order",
        "templates",
        "checks",
        "retry_join",
        "log_level",
        "role",
        "tags",
        "handler_timeout",
        "leave_on_terminate",
        "skip_leave_on_interrupt",
    ];
    assert_eq!(reloaded, expected);
}

#[test]
fn every_option_can_come_from_the_environment() {
    for entry in TABLE
        .iter()
        .filter(|entry| !matches!(entry.kind, OptionKind::Source | OptionKind::Ignored))
    {
        let name = entry.env_var_name().unwrap();
        let text = sample_value(entry);
        let found = Options::from_environment(|asked| (asked == name).then(|| text.to_owned()));
        assert_eq!(found, Ok(options_with_only(entry)), "{name}");
        if !matches!(
            entry.key,
            "encrypt_key" | "encrypt_key_file" | "keyring_file" | "snapshot_path"
        ) {
            let found = Options::from_environment(|asked| (asked == name).then(String::new));
            assert_eq!(found, Ok(Options::default()), "{name}");
        }
    }
    assert_eq!(Options::from_environment(|_| None), Ok(Options::default()));
}

/// The error for an invalid value names the variable.
#[test]
fn environment_variables_can_hold_several_values() {
    let read =
        |name: &str, text: &str| Options::from_environment(|asked| (asked == name).then(|| text.to_owned()));
    let text = str::to_string;

    let expected = Options {
        retry_join: vec![text("10.0.0.1"), text("seeds:7946")],
        ..Options::default()
    };
    assert_eq!(read("FYRD_RETRY_JOIN", "10.0.0.1, seeds:7946,"), Ok(expected));

    let expected = Options {
        event_handlers: vec![text("member-join,member-leave=a.sh"), text("b.sh; c.sh")],
        ..Options::default()
    };
    assert_eq!(
        read(
            "FYRD_EVENT_HANDLER",
            "member-join,member-leave=a.sh\nb.sh; c.sh\n"
        ),
        Ok(expected)
    );

    let expected = Options {
        tags: Tags::from([(text("role"), text("web")), (text("dc"), text("eu=1"))]),
        ..Options::default()
    };
    assert_eq!(read("FYRD_TAG", "role=web,dc=eu=1"), Ok(expected.clone()));
    assert_eq!(
        read("FYRD_TAG", "{\"role\": \"web\", \"dc\": \"eu=1\"}"),
        Ok(expected)
    );

    let check = text("{\"command\":\"a, b\",\"name\":\"a\"}");
    let expected = Options {
        checks: vec![check.clone(), check.clone()],
        ..Options::default()
    };
    assert_eq!(
        read("FYRD_CHECKS", &format!("[{check},\n {check}]")),
        Ok(expected)
    );

    for (name, bad, error) in [
        ("FYRD_TAG", "role=web,eu", "FYRD_TAG: Invalid tag: 'eu'"),
        (
            "FYRD_REPLAY",
            "perhaps",
            "FYRD_REPLAY=perhaps: parse error; it must be true or false",
        ),
        (
            "FYRD_RETRY_INTERVAL",
            "5",
            "FYRD_RETRY_INTERVAL: time: missing unit in duration \"5\"",
        ),
        (
            "FYRD_HANDLER_TIMEOUT",
            "-5s",
            "FYRD_HANDLER_TIMEOUT=-5s must not be negative",
        ),
    ] {
        assert_eq!(read(name, bad), Err(error.into()));
    }
}

#[test]
fn invalid_values_are_refused_with_the_name_of_the_option() {
    let read = |key: &str, text: &str| {
        let entry = TABLE.iter().find(|entry| entry.key == key).unwrap();
        let read = entry.parse_into(&mut Options::default(), "-it", text);
        Problem::from(read.unwrap_err()).to_string()
    };
    assert_eq!(read("retry_interval", "-5s"), "-it=-5s must not be negative");
    assert_eq!(
        read("retry_interval", "5"),
        "time: missing unit in duration \"5\""
    );
    assert_eq!(read("protocol", "x"), "-it=x: parse error; it must be a number");
    assert_eq!(
        read("enable_syslog", "maybe"),
        "-it=maybe: parse error; it must be true or false"
    );
    assert_eq!(read("tags", "=x"), "Invalid tag: '=x'");
}
