//! docs/configuration.md is generated from the option table. FYRD_WRITE_DOCS=1 rewrites it.

use fyrd_agent::daemon::config::groups;
use fyrd_agent::daemon::config::options::{DefaultValue, Entry, OptionKind};

use super::generated::{assert_current, markdown};

/// The text before the tables.
const INTRODUCTION: &str = r#"# Configuration

<!-- Generated from agent/src/daemon/config. To update: FYRD_WRITE_DOCS=1 cargo test --test tidy configuration -->

This page lists all options of [`fyrd agent`](commands.md#agent). You can set them in config files, in environment
variables, or with flags. A typical config file:

```json
{
    "node_name": "web-1",
    "interface": "eth0",
    "keyring_file": "/var/lib/fyrd/keyring",
    "retry_join": ["10.0.0.1", "10.0.0.2", "10.0.0.3"],
    "tags": {"role": "web", "http": "8080"},
    "event_handlers": ["user:deploy=/etc/fyrd/deploy"],
    "handler_timeout": "1m",
    "http_addr": "127.0.0.1:7380"
}
```

The agent refuses to start if a file has an unknown key or a value of the wrong type. To check a configuration before
you roll it out, run [`fyrd validate`](commands.md#validate) with the agent's flags. It reports every error, including
missing keys, handlers, templates and directories.

For completion and validation in your editor, point the `$schema` key at the JSON Schema. Packages install it as
`/usr/share/fyrd/fyrd.schema.json`, and `fyrd validate -schema` prints it.

## Sources and precedence

- **Config files** are JSON, in UTF-8, or in UTF-16 with a byte-order mark. An empty file, text after the object, and a key
  with two values are errors. `-config-file=PATH` loads one file. `-config-dir=PATH` loads all
  `.json` files in a directory, in alphabetical order, except the `tags_file`. Both flags accept a file or a directory.
- **Environment variables** are named after the flag, or after the key if there is no flag, in uppercase and with the
  prefix `FYRD_`: `FYRD_RETRY_JOIN`, `FYRD_RPC_AUTH`. The exception is `FYRD_ENCRYPT_KEY`. Separate multiple values
  with commas or newlines. Event handlers, checks and templates can contain commas, so they need newlines.
- **Precedence:** flags override variables, variables override files, and later files override earlier ones. Lists and
  tags from all sources are combined. `encrypt_key_file` overrides `FYRD_ENCRYPT_KEY`.
- **An empty string, 0 or `false` means "not set"**, so a later source cannot turn off what an earlier one turned on.
  The exceptions are the keys that default to `true`, where the last value wins. An explicit empty `snapshot_path` or
  false `rejoin_after_leave` turns off [a default](snapshot.md), unless another source sets the option.
- **Durations** are numbers with a unit: `300ms`, `30s`, `1h30m`. The units are `ns`, `us`, `ms`, `s`, `m` and `h`.

## What a reload applies

On SIGHUP (`systemctl reload fyrd`), the agent rereads its config files and applies these keys without a restart:

RELOADED
If any other key has changed, the agent logs a warning and keeps the old value until it restarts. If a file has an
error, nothing is applied. A reload also rereads the HTTP token file. It does not apply edits to a profile file, and does
not warn about valid ones.

A reload updates only the tags that changed in the files, so tags set with `fyrd tags` are kept. It also applies edits
to the [tags file](members.md#set-tags), and reopens the log file.

The addresses in `retry_join` are called seeds. What a reload does with them depends on the change:

- **Removed seeds** are no longer contacted, even if that leaves none.
- **Added seeds** are contacted only if the agent has no other live member, and then without the limit of
  `retry_max_attempts`. Otherwise they take effect at the next restart, because joining them could merge two clusters.
- **If you replace all seeds** while the agent has other live members, it keeps the old ones until it restarts.

If you remove the encryption key from the files, the agent keeps using it until it restarts. Until then, a reload does not
move it to a later step of [turning on encryption](encryption.md#encrypt-an-existing-cluster).

## Errors and warnings

A start, a reload and `fyrd validate` run the same checks, but differ in which problems are fatal.
`systemctl reload` runs `fyrd validate` before it sends SIGHUP.

| problem | start | `fyrd validate` | `systemctl reload` | SIGHUP |
| --- | --- | --- | --- | --- |
| invalid file, handler definition, profile or limit | fails | error | error | error |
| unusable key, keyring file, address or log directory | fails | error | error | warning |
| two listeners on one port or socket | fails | warning | warning | warning |
| missing address or interface that the agent [waits for](addresses.md#starting-without-an-address) | waits | warning | warning, but an error if `interface` has changed | warning |
| missing program or template | runs | error | warning | applied |
| program that only other users can run | runs | warning | warning | applied |

Do not restart an agent after the warning `the next start will fail`. On Windows, a missing program is a warning, and
only absolute paths are checked.
"#;

#[test]
fn the_configuration_reference_matches_the_option_table() {
    let reloaded: String = groups::reloadable()
        .map(|entry| format!("- `{}`\n", entry.key))
        .collect();
    let mut text = INTRODUCTION.replace("RELOADED", &reloaded);
    for (heading, entries) in groups::by_subject() {
        text += &format!(
            "\n## {heading}\n\n| key | flag | type | default | description |\n| --- | --- | --- | --- | --- |\n"
        );
        text.extend(entries.into_iter().map(row));
    }
    let ignored: Vec<String> = groups::ignored()
        .map(|entry| format!("`{}`", entry.key))
        .collect();
    text += &format!(
        "\nThe agent accepts and ignores these keys: {}.\n",
        ignored.join(", ")
    );
    assert_current("configuration", &text);
}

fn row(entry: &Entry) -> String {
    let code = |name: &str| {
        if name.is_empty() {
            String::new()
        } else {
            format!("`{name}`")
        }
    };
    let flag = if entry.flag.is_empty() {
        String::new()
    } else {
        format!("-{}", entry.flag)
    };
    let cells = [
        code(&key(entry)),
        code(&flag),
        kind(entry),
        default(entry),
        markdown(entry.config_key_help()),
    ];
    format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
}

/// The key as written in files. A nested key is shown with a dot.
fn key(entry: &Entry) -> String {
    match entry.key.strip_prefix("mdns_") {
        Some(inner) => format!("mdns.{inner}"),
        None => entry.key.to_owned(),
    }
}

fn kind(entry: &Entry) -> String {
    let kind = match entry.kind {
        OptionKind::Text(_) => "string",
        OptionKind::Secret(_) => "string, secret",
        OptionKind::Number(_) => "number",
        OptionKind::Count(_) => "number, at least 1",
        OptionKind::Bytes(_) => "number of bytes",
        OptionKind::Switch(_) => "boolean",
        OptionKind::Choice(_) if entry.flag.is_empty() => "boolean",
        OptionKind::Choice(_) if entry.flag.is_empty() => "boolean",
        OptionKind::Choice(_) => "boolean; the flag sets it to `false`",
        OptionKind::Time(_) => "duration",
        OptionKind::List(_) => "list of strings",
        OptionKind::Definitions(_) if entry.key == "checks" => "list of objects",
        OptionKind::Definitions(_) => "list of strings or objects",
        OptionKind::Tags(_) => "object of strings",
        OptionKind::Source | OptionKind::Ignored => "path",
    };
    match entry.min_duration.as_secs() {
        0 => kind.to_owned(),
        least => format!("{kind}, at least {least}s"),
    }
}

fn default(entry: &Entry) -> String {
    match (entry.default, &entry.kind) {
        (DefaultValue::Literal(text), _) => format!("`{text}`"),
        (DefaultValue::ByteCount(bytes), _) => format!("`{bytes}`"),
        (DefaultValue::Profile(text), _) => format!("`{text}` (set by the profile)"),
        (DefaultValue::Nothing, OptionKind::Switch(_)) => "`false`".to_owned(),
        (DefaultValue::Nothing, OptionKind::Choice(_)) => "`true`".to_owned(),
        (DefaultValue::Nothing, _) => String::new(),
    }
}
