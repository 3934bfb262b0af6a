//! Finds key settings inside the value of another option, where they have no effect. systemd's `${OPTS}` and a quoted
//! `"$OPTS"` pass several flags as one argument.
//!
//! Correct values can resemble such settings, so the rules are narrow (docs/internals/keyring.md#key-flags).

use std::sync::LazyLock;

use fyrd_keys::Key;

use super::{ENCRYPTION_KEY_OPTIONS, Entry, OptionKind, TABLE};
use crate::hidden_keys::starts_with_key;
use crate::look_alike::{is_look_alike, strip_dashes};
use crate::templates;

/// Appended to each error whose correction can turn encryption on, because the other hosts may have the same error.
pub const PLAINTEXT_ADVICE: &str =
    "If the cluster runs in plaintext, leave any key setting out, or this host will be isolated";

/// A setting that has no effect where it stands. It keeps no part of the value, which may be a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EmbeddedSetting {
    place: Place,
    /// The setting's flag, variable or tag name.
    name: String,
    kind: Kind,
}

/// Where a setting stands.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    /// In the value of this flag or variable.
    Value(String),
    /// In the value of this flag or variable, which names config files.
    ConfigPath(String),
    /// It is the name of a tag that this flag, variable or file sets.
    Tag(String),
}

/// What a setting would provide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Key,
    KeyFile,
    /// A key file that may be meant for the command in which it stands.
    KeyFileInCommand,
    /// A config file or directory, which may hold the key.
    Config,
}

impl EmbeddedSetting {
    /// The settings in the values of an option. `source` is the flag or variable that gives them.
    pub(crate) fn in_values(entry: &Entry, source: &str, values: &[impl AsRef<str>]) -> Vec<EmbeddedSetting> {
        let mut found = Vec::new();
        let mut words = Vec::new();
        for value in values.iter().map(AsRef::as_ref) {
            if matches!(entry.kind, OptionKind::Tags(_))
                && let Some((name, value)) = value.split_once('=')
                && let Some(setting) = EmbeddedSetting::in_tag(source, name, value)
            {
                found.push(setting);
                words.extend(split_words(value, false));
            } else {
                words.extend(split_words(value, has_command(entry, value)));
            }
        }

        let place = match entry.kind {
            OptionKind::Source => Place::ConfigPath(source.to_owned()),
            _ => Place::Value(source.to_owned()),
        };
        found.extend(in_words(&place, &words));
        found
    }

    /// The setting, if a tag has the name of a key option. `source` is the flag, variable or file that sets the tag.
    pub(crate) fn in_tag(source: &str, name: &str, value: &str) -> Option<EmbeddedSetting> {
        let entry = WATCHED
            .iter()
            .map(|(entry, _)| *entry)
            .find(|entry| has_name(entry, name))?;
        let value = split_words(value, false).next()?;
        let kind = kind_of(entry, Some(value.text), Context::BareName)?;
        (kind != Kind::Config).then(|| EmbeddedSetting {
            place: Place::Tag(source.to_owned()),
            name: name.to_owned(),
            kind,
        })
    }

    /// True if the setting is the name of a tag.
    pub(crate) fn is_tag(&self) -> bool {
        matches!(self.place, Place::Tag(_))
    }

    /// True if the setting stands in the path of a config file or directory.
    pub(crate) fn is_in_config_path(&self) -> bool {
        matches!(self.place, Place::ConfigPath(_))
    }

    /// The reason not to start, for an agent without a key.
    pub(crate) fn error_without_key(&self) -> Option<String> {
        (self.kind != Kind::KeyFileInCommand).then(|| {
            format!(
                "Refusing to run without encryption: {}. {}. {PLAINTEXT_ADVICE}",
                self.describe(),
                self.advice()
            )
        })
    }

    /// The warning for an agent without a key, if the setting does not prevent its start.
    pub(crate) fn warning_without_key(&self) -> Option<String> {
        (self.kind == Kind::KeyFileInCommand).then(|| {
            format!(
                "Warning: {}. It is passed to the command, and does not encrypt gossip. {}",
                self.describe(),
                self.advice()
            )
        })
    }

    /// The warning for an agent that has a key, if the setting exposes one.
    pub(crate) fn warning_with_key(&self) -> Option<String> {
        (self.kind == Kind::Key).then(|| {
            format!(
                "Warning: {}. This can expose its key in tags, logs or 'fyrd info'. Remove the setting and restart \
                 the agent; if the cluster uses that key, then run 'fyrd keys rotate'",
                self.describe()
            )
        })
    }

    fn describe(&self) -> String {
        let name = &self.name;
        match &self.place {
            Place::Value(source) | Place::ConfigPath(source) => {
                format!("the value of {source} contains {name}")
            }
            Place::Tag(source) => format!("{source} sets {name} as a tag, not as an option"),
        }
    }

    fn advice(&self) -> String {
        let separate = match &self.place {
            Place::Tag(_) => return "Move the setting out of the tags, or rename the tag".to_owned(),
            Place::Value(source) | Place::ConfigPath(source) if source.starts_with('-') => SEPARATE_FLAGS,
            Place::Value(_) | Place::ConfigPath(_) => SEPARATE_VARIABLES,
        };
        if self.is_in_config_path() {
            return separate.to_owned();
        }
        format!("{separate}. If the value is correct, move it to a config file")
    }
}

/// True if the text names a flag or a variable that can provide a key, in any way.
pub(crate) fn may_provide_key(text: &str) -> bool {
    let is_named =
        |(entry, variable): &(&Entry, String)| text.contains(entry.flag) || text.contains(variable);
    WATCHED.iter().any(is_named)
}

/// A word of a value.
struct Word<'a> {
    text: &'a str,
    is_in_command: bool,
}

fn split_words(value: &str, is_in_command: bool) -> impl Iterator<Item = Word<'_>> {
    let is_separator = |letter: char| {
        letter.is_whitespace() || is_look_alike(letter) || [',', '"', '\'', '`'].contains(&letter)
    };
    let texts = value.split(is_separator).filter(|text| !text.is_empty());
    texts.map(move |text| Word { text, is_in_command })
}

/// True if the value has a command, whose program may have flags with the same names as the agent's.
fn has_command(entry: &Entry, value: &str) -> bool {
    match entry.key {
        "event_handlers" | "checks" => true,
        "templates" => {
            templates::Spec::read(value).is_ok_and(|spec| spec.command.is_some() || spec.check.is_some())
        }
        "start_join" | "retry_join" | "via" => value.starts_with("exec="),
        _ => false,
    }
}

fn in_words(place: &Place, words: &[Word<'_>]) -> Vec<EmbeddedSetting> {
    let mut found = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let next = words.get(index + 1).map(|next| next.text);
        for (entry, variable) in WATCHED.iter() {
            let setting = as_variable(entry, variable, word, next).or_else(|| as_flag(entry, word, next));
            found.extend(setting.map(|(name, kind)| EmbeddedSetting {
                place: place.clone(),
                name,
                kind,
            }));
        }
    }
    found
}

/// The name and kind of the setting, if the word assigns the option's variable. That may begin anywhere in the word,
/// because `echo >>` attaches it to a last line without a line break.
fn as_variable(entry: &Entry, variable: &str, word: &Word<'_>, next: Option<&str>) -> Option<(String, Kind)> {
    let attached = word.text.split_once(variable)?.1.strip_prefix('=')?;
    let value = attached_or_next(attached, next)?;
    // No other program has a variable of this name, so a command is no exception.
    let context = if word.is_in_command && matches!(entry.kind, OptionKind::Source) {
        Context::Command
    } else {
        Context::Setting
    };
    Some((variable.to_owned(), kind_of(entry, Some(value), context)?))
}

/// The name and kind of the setting, if the whole word is the option's flag, or assigns a key option without a dash.
fn as_flag(entry: &Entry, word: &Word<'_>, next: Option<&str>) -> Option<(String, Kind)> {
    let flag = strip_dashes(word.text);
    let text = flag.unwrap_or(word.text);
    let (name, attached) = text.split_once('=').unwrap_or((text, ""));
    if !has_name(entry, name) {
        return None;
    }

    let value = attached_or_next(attached, next);
    let context = if word.is_in_command {
        Context::Command
    } else if flag.is_some() {
        Context::Setting
    } else {
        Context::BareName
    };
    let kind = kind_of(entry, value, context)?;
    if flag.is_some() {
        return Some((format!("-{name}"), kind));
    }
    let is_assignment = text.contains('=') && value.is_some();
    (is_assignment && kind != Kind::Config).then(|| (name.to_owned(), kind))
}

fn attached_or_next<'a>(attached: &'a str, next: Option<&'a str>) -> Option<&'a str> {
    if attached.is_empty() { next } else { Some(attached) }
}

fn has_name(entry: &Entry, name: &str) -> bool {
    !name.is_empty() && (name == entry.flag || name == entry.key)
}

/// How an option's name appears, which tells how likely it is meant for the agent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Context {
    /// As a flag or a variable.
    Setting,
    /// Without a dash, or as the name of a tag.
    BareName,
    /// In a command, whose program may have such a flag itself.
    Command,
}

/// What the option would provide with this value. `None` if the text is more likely something else.
fn kind_of(entry: &Entry, value: Option<&str>, context: Context) -> Option<Kind> {
    let is_in_command = context == Context::Command;
    match entry.kind {
        OptionKind::Secret(_) => {
            let value = value?;
            // Any path or phrase of the right length is a valid key, as in `gpg --encrypt /var/backups/fyrd/dump`.
            let is_key = starts_with_key(value) || context == Context::Setting && Key::parse(value).is_ok();
            is_key.then_some(Kind::Key)
        }
        OptionKind::Source if is_in_command => None,
        OptionKind::Source => Some(Kind::Config),
        _ if is_in_command => Some(Kind::KeyFileInCommand),
        _ => Some(Kind::KeyFile),
    }
}

/// The options that can provide a key, each with its variable.
static WATCHED: LazyLock<Vec<(&Entry, String)>> = LazyLock::new(|| {
    let can_provide_key = |entry: &&Entry| {
        ENCRYPTION_KEY_OPTIONS.contains(&entry.key) || matches!(entry.kind, OptionKind::Source)
    };
    let entries = TABLE.iter().filter(can_provide_key);
    entries
        .filter_map(|entry| Some((entry, entry.env_var_name()?)))
        .collect()
});

const SEPARATE_FLAGS: &str = if cfg!(windows) {
    "Pass each flag as its own argument. A backslash before a closing quote escapes it, so remove that backslash"
} else {
    "Pass each flag as its own argument: write $OPTS, not \"$OPTS\" or systemd's ${OPTS}"
};

const SEPARATE_VARIABLES: &str = "Set each option in its own variable, on its own line";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: &str = "kW9qBzL3yXv0T2mN8sRdGg==";

    /// The kinds of the settings in the value of a flag, in which `@` stands for a key.
    fn kinds(flag: &str, value: &str) -> Vec<Kind> {
        let entry = TABLE.iter().find(|entry| entry.flag == flag).unwrap();
        let found = EmbeddedSetting::in_values(entry, flag, &[value.replace('@', KEY)]);
        found.iter().map(|setting| setting.kind).collect()
    }

    #[test]
    fn whitespace_commas_and_quotes_separate_words() {
        for separator in " \t\r\n\u{b}\u{a0}\u{2003}\u{200b},\"'`“”".chars() {
            let value = format!("a{separator}-encrypt{separator}@{separator}b");
            assert_eq!(kinds("node", &value), [Kind::Key], "{separator:?}");
        }
    }

    #[test]
    fn a_key_counts_after_each_name_of_its_option() {
        for value in [
            "a -encrypt=@",
            "a --encrypt  @",
            "a –encrypt=@",
            "a -encrypt=\"@\"",
            "a encrypt=@",
            "a encrypt_key=@",
            "a -encrypt_key @",
            "a FYRD_ENCRYPT_KEY='@'",
            "aFYRD_ENCRYPT_KEY=@",
            "aFYRD_ENCRYPT_KEY=@FYRD_NODE=b",
            "a -encrypt=@\\",
            "a -encrypt=@;",
            "a -encrypt=chacha20poly1305:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=",
        ] {
            assert_eq!(kinds("node", value), [Kind::Key], "{value}");
            assert_eq!(kinds("event-handler", value), [Kind::Key], "{value}");
        }
    }

    #[test]
    fn text_that_only_resembles_a_setting_does_not_count() {
        for value in [
            "a -encrypt",
            "a -encrypt b @",
            "a encrypt @",
            "a FYRD_ENCRYPT_KEY=$KEY",
            "a $FYRD_KEYRING_FILE b",
            "a FYRD_KEYRING_FILE=",
            "letsencrypt=@",
            "user:encrypt=@",
            "a -encrypted=@",
            "a -encrypt=b:@",
            "a -encrypt=AAAAAAAAAAAAAAAAAAAAAAAAAA==",
            "a --keyring-file-data=b",
            "a keyring_file b",
            "a keyring_file=",
            "a config-dir=b",
            "a - -=b =c",
        ] {
            assert_eq!(kinds("node", value), [], "{value}");
        }
    }

    #[test]
    fn a_path_or_phrase_that_is_a_valid_key_counts_only_after_the_agents_own_flag() {
        assert_eq!(kinds("event-handler", "gpg --encrypt /var/backups/fyrd/dump"), []);
        assert_eq!(kinds("tag", "encrypt=at-rest-and-in-transit"), []);
        assert_eq!(kinds("tag", "features=tls,encrypt=at-rest-and-in-transit"), []);
        assert_eq!(kinds("tag", "a=b -encrypt=/run/secrets/gossipkey"), [Kind::Key]);
    }

    #[test]
    fn the_value_of_a_tag_with_the_name_of_a_key_option_is_searched_too() {
        assert_eq!(
            kinds("tag", "keyring_file=a -encrypt=@"),
            [Kind::KeyFile, Kind::Key]
        );
    }

    #[test]
    fn a_key_file_counts_less_in_a_command_unless_a_variable_names_it() {
        for (flag, value, kind) in [
            ("node", "a -keyring-file", Kind::KeyFile),
            ("node", "a encrypt_key_file=b", Kind::KeyFile),
            ("node", "exec=a -encrypt-file b", Kind::KeyFile),
            ("join", "a -encrypt-file b", Kind::KeyFile),
            ("template", "a:b -keyring-file=c", Kind::KeyFile),
            ("event-handler", "aFYRD_KEYRING_FILE=b", Kind::KeyFile),
            ("event-handler", "a -keyring-file=b", Kind::KeyFileInCommand),
            ("template", "a:b:c -keyring-file=d", Kind::KeyFileInCommand),
            (
                "template",
                r#"{"src": "a", "dst": "b", "check": "c -keyring-file {}"}"#,
                Kind::KeyFileInCommand,
            ),
            ("join", "exec=a -encrypt-file b", Kind::KeyFileInCommand),
            ("retry-join", "exec=a keyring_file=b", Kind::KeyFileInCommand),
        ] {
            assert_eq!(kinds(flag, value), [kind], "-{flag}={value}");
        }
    }

    #[test]
    fn a_config_path_counts_except_in_a_command() {
        for value in ["a -config-dir=b", "a --config-file b", "aFYRD_CONFIG_DIR=b"] {
            assert_eq!(kinds("node", value), [Kind::Config], "{value}");
            assert_eq!(kinds("event-handler", value), [], "{value}");
        }
    }

    #[test]
    fn a_tag_counts_if_it_has_the_name_and_the_value_of_a_key_option() {
        for (name, value, counts) in [
            ("encrypt_key", KEY, true),
            ("encrypt", KEY, true),
            ("keyring_file", "ring", true),
            ("encrypt", "yes", false),
            ("keyring_file", "", false),
            ("config-dir", "a", false),
            ("pubkey", KEY, false),
            ("", "a", false),
        ] {
            assert_eq!(
                EmbeddedSetting::in_tag("", name, value).is_some(),
                counts,
                "{name}={value}"
            );
        }
    }

    proptest! {
        #[test]
        fn no_value_causes_a_panic(value in "(\\PC|-encrypt|FYRD_KEYRING_FILE|[= ,–])*") {
            for flag in ["tag", "template", "join"] {
                kinds(flag, &value);
            }
        }
    }
}
