//! The columns of the option table: an option's names, type, default and help.

use std::mem::swap;
use std::time::Duration;

use super::Options;
use crate::definition::ObjectError;
use crate::secret::Secret;
use DefaultValue::{ByteCount, Literal, Profile};
use fyrd_core::serf::Tags;
use fyrd_runtime::problem::Problem;

/// The description of one configuration option, as a row of [`TABLE`](super::TABLE).
#[derive(Debug)]
pub struct Entry {
    /// The key in configuration files; empty if there is none. `mdns_NAME` is the key NAME of the object `mdns`.
    pub key: &'static str,
    /// The flag; empty if there is none.
    pub flag: &'static str,
    /// The environment variable, if its name differs from the one that [`Entry::env_var_name`] derives from the flag.
    pub env_var_override: &'static str,
    /// The type of the value, with its field in [`Options`].
    pub kind: OptionKind,
    /// The default value.
    pub default: DefaultValue,
    /// The placeholder for the value in the help, such as `<path>`. Unused if the help shows the default.
    pub value_placeholder: &'static str,
    /// The separator between several values in the environment variable.
    pub separator: char,
    /// The minimum for a duration. A shorter value is raised to it, with a warning.
    pub min_duration: Duration,
    /// True if a reload can change the option.
    pub is_reloadable: bool,
    /// True if an explicit empty value or `false` turns off what the agent does by default. As with all options, it does
    /// not override a value from another source.
    pub can_be_turned_off: bool,
    /// Validates the option's value.
    pub validate: fn(&Options) -> Result<(), Problem>,
    /// Validates a JSON object that defines an event handler, a health check or a template.
    pub validate_definition: fn(&str) -> Result<(), ObjectError>,
    /// An example of a list of definitions, shown in the error about a value of the wrong type.
    pub example: &'static str,
    /// The description of the flag.
    pub help: &'static str,
    /// The help text for the key in configuration files, if it differs from that of the flag.
    pub key_help: &'static str,
}

/// The type of an option's value. Most variants hold an accessor for the option's field in [`Options`].
#[derive(Debug)]
pub enum OptionKind {
    /// A string.
    Text(fn(&mut Options) -> &mut String),
    /// A secret string, which is never shown.
    Secret(fn(&mut Options) -> &mut Secret),
    /// A number. Zero means "not set".
    Number(fn(&mut Options) -> &mut i64),
    /// A number of at least 1.
    Count(fn(&mut Options) -> &mut i64),
    /// A number of bytes.
    Bytes(fn(&mut Options) -> &mut i64),
    /// A switch that is off by default.
    Switch(fn(&mut Options) -> &mut bool),
    /// A switch that is on by default. Its flag, if it has one, turns it off. The last source that sets it
    /// wins.
    Choice(fn(&mut Options) -> &mut Option<bool>),
    /// A duration in Go's notation. Zero means "not set".
    Time(fn(&mut Options) -> &mut Duration),
    /// A list of strings. The values from all sources are concatenated.
    List(fn(&mut Options) -> &mut Vec<String>),
    /// A list of event handlers, health checks or templates. Each is a string or, in files, an object, which
    /// is kept as JSON. The values from all sources are concatenated.
    Definitions(fn(&mut Options) -> &mut Vec<String>),
    /// A map of strings. The maps from all sources are merged.
    Tags(fn(&mut Options) -> &mut Tags),
    /// The path of a configuration file or directory. Files cannot set this option.
    Source,
    /// An option that is accepted but has no effect, as in Serf.
    Ignored,
}

/// The default of an option.
#[derive(Clone, Copy, Debug)]
pub enum DefaultValue {
    /// The default is empty, zero or off.
    Nothing,
    /// The default is this value, in the notation of the flag.
    Literal(&'static str),
    /// The default is this number of bytes.
    ByteCount(usize),
    /// The default comes from the timing profile. The string is the value in the `lan` profile.
    Profile(&'static str),
}

/// The values for the fields that a row of [`TABLE`](super::TABLE) does not set.
pub(super) const ENTRY_DEFAULTS: Entry = Entry {
    key: "",
    flag: "",
    env_var_override: "",
    kind: OptionKind::Ignored,
    default: DefaultValue::Nothing,
    value_placeholder: "",
    separator: ',',
    min_duration: Duration::ZERO,
    is_reloadable: false,
    can_be_turned_off: false,
    validate: |_| Ok(()),
    validate_definition: |_| Ok(()),
    example: "",
    help: "",
    key_help: "",
};

impl Entry {
    /// The name of the option's environment variable: `FYRD_` and the flag, or the key if there is no flag.
    pub fn env_var_name(&self) -> Option<String> {
        if matches!(self.kind, OptionKind::Ignored) {
            return None;
        }
        if !self.env_var_override.is_empty() {
            return Some(self.env_var_override.to_owned());
        }
        let name = if self.flag.is_empty() { self.key } else { self.flag };
        Some(format!("FYRD_{}", name.to_uppercase().replace('-', "_")))
    }

    /// Records in `options` if the value that a source has just given to this option turns it off.
    pub fn note_if_turned_off(&self, options: &mut Options) {
        let is_off = match self.kind {
            OptionKind::Text(place) => place(options).is_empty(),
            OptionKind::Switch(place) => !*place(options),
            _ => false,
        };
        if is_off && self.can_be_turned_off {
            options.turned_off.insert(self.key);
        }
    }

    /// True if the option takes several values.
    pub fn is_repeatable(&self) -> bool {
        matches!(
            self.kind,
            OptionKind::List(_) | OptionKind::Definitions(_) | OptionKind::Tags(_) | OptionKind::Source
        )
    }

    /// The help text for the option's key in configuration files.
    pub fn config_key_help(&self) -> &'static str {
        if self.key_help.is_empty() {
            self.help
        } else {
            self.key_help
        }
    }

    /// What the help shows as the flag's value: its default, or else a placeholder such as `<path>`.
    pub fn placeholder(&self) -> &'static str {
        match self.default {
            Literal(text) | Profile(text) => text,
            DefaultValue::Nothing | ByteCount(_) => self.value_placeholder,
        }
    }

    /// The option's name in Serf's warnings, which is the name of Go's field, such as `RetryInterval`.
    pub fn name_in_warnings(&self) -> String {
        let words = self.key.split('_');
        let capital =
            |word: &str| word.get(..1).unwrap_or_default().to_uppercase() + word.get(1..).unwrap_or_default();
        words.map(capital).collect()
    }
}

impl OptionKind {
    /// Swaps the values of this option between `a` and `b`.
    pub(super) fn swap(&self, a: &mut Options, b: &mut Options) {
        match self {
            OptionKind::Text(place) => swap(place(a), place(b)),
            OptionKind::Secret(place) => swap(place(a), place(b)),
            OptionKind::Number(place) | OptionKind::Count(place) | OptionKind::Bytes(place) => {
                swap(place(a), place(b))
            }
            OptionKind::Switch(place) => swap(place(a), place(b)),
            OptionKind::Choice(place) => swap(place(a), place(b)),
            OptionKind::Time(place) => swap(place(a), place(b)),
            OptionKind::List(place) | OptionKind::Definitions(place) => swap(place(a), place(b)),
            OptionKind::Tags(place) => swap(place(a), place(b)),
            OptionKind::Source | OptionKind::Ignored => {}
        }
    }
}
