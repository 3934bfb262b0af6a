//! A member as templates see it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use fyrd_core::escape::escaped;
use minijinja::value::{Enumerator, Object, ObjectRepr, Value};

use super::view::Entry;

/// Collects the warnings and the error context of one rendering.
#[derive(Debug, Default)]
pub(super) struct Diagnostics {
    warnings: Mutex<Vec<String>>,
    /// The tag that the template has read last. If the rendering fails, this tag is the most likely cause.
    last_read: Mutex<Option<String>>,
}

impl Diagnostics {
    /// Adds a warning, unless it is there already.
    pub(super) fn warn(&self, warning: String) {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    pub(super) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.warnings.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The end of an error text, which names the member and tag that the template has read last.
    pub(super) fn last_read(&self) -> String {
        let last = self.last_read.lock().unwrap_or_else(PoisonError::into_inner);
        last.as_ref().map_or(String::new(), |last| format!(" ({last})"))
    }

    fn record_tag_read(&self, member: &str, key: &str, value: Option<&String>) {
        let member = escaped(member);
        let note = match value {
            Some(value) => format!("tag {key}='{}' of member {member}", escaped(value)),
            None => format!("member {member} has no tag {key}"),
        };
        *self.last_read.lock().unwrap_or_else(PoisonError::into_inner) = Some(note);
    }
}

/// A member, as the value of a variable in a template.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) entry: Arc<Entry>,
    /// True once the template has read the member's name or address. The values that only select members do not count.
    pub(super) shown: AtomicBool,
    diagnostics: Arc<Diagnostics>,
}

const FIELDS: &[&str] = &["name", "address", "host", "port", "status", "role", "tags", "rtt"];

impl Member {
    pub(super) fn new(entry: &Entry, diagnostics: &Arc<Diagnostics>) -> Arc<Member> {
        Arc::new(Member {
            entry: Arc::new(entry.clone()),
            shown: AtomicBool::new(false),
            diagnostics: Arc::clone(diagnostics),
        })
    }
}

impl Object for Member {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Map
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let entry = &self.entry;
        let key = key.as_str()?;
        if ["name", "address", "host"].contains(&key) {
            self.shown.store(true, Ordering::Relaxed);
        }
        Some(match key {
            "name" => Value::from(&entry.name),
            "address" => Value::from(entry.ip.to_string()),
            "host" if entry.ip.is_ipv6() => Value::from(format!("[{}]", entry.ip)),
            "host" => Value::from(entry.ip.to_string()),
            "port" => Value::from(entry.port),
            "status" => Value::from(&entry.status),
            "role" => Value::from(entry.role()),
            "tags" => Value::from_object(Tags {
                entry: Arc::clone(entry),
                diagnostics: Arc::clone(&self.diagnostics),
            }),
            "rtt" => entry
                .rtt
                .map_or(Value::from(()), |rtt| Value::from(rtt.as_secs_f64())),
            _ => return None,
        })
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Str(FIELDS)
    }
}

/// The tags of a member.
#[derive(Debug)]
struct Tags {
    entry: Arc<Entry>,
    diagnostics: Arc<Diagnostics>,
}

impl Object for Tags {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Map
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let key = key.as_str()?;
        let value = self.entry.tags.get(key);
        self.diagnostics.record_tag_read(&self.entry.name, key, value);
        value.map(Value::from)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.entry.tags.keys().map(Value::from).collect())
    }
}
