//! The answer to `stats`: named groups of strings.

use std::fmt::{Display, Write};
use std::ops::Range;

use serde::ser::{Serialize, Serializer};

use crate::rpc::stats::Stat;

/// Groups of statistics that are only written and encoded. All keys and values share one buffer, because an allocation
/// for each would dominate the cost of the request.
#[derive(Debug)]
pub struct Groups {
    text: String,
    /// The positions of each key and its value in `text`.
    entries: Vec<[Range<usize>; 2]>,
    /// The name of each group, and its range of `entries`.
    groups: Vec<(&'static str, Range<usize>)>,
    /// The group that the next entry begins.
    next_group: Option<&'static str>,
}

impl Default for Groups {
    fn default() -> Groups {
        Groups {
            text: String::with_capacity(2048),
            entries: Vec::with_capacity(64),
            groups: Vec::with_capacity(16),
            next_group: None,
        }
    }
}

impl Groups {
    /// Begins a group, which is omitted if it gets no entries. No earlier group may have this name.
    pub fn begin(&mut self, name: &'static str) {
        self.next_group = Some(name);
    }

    /// Begins a group that clients expect even if it is empty.
    pub fn begin_required(&mut self, name: &'static str) {
        self.next_group = None;
        self.groups.push((name, self.entries.len()..self.entries.len()));
    }

    /// Adds an entry to the current group, which must not have this key yet.
    pub fn add(&mut self, key: &str, value: impl Display) {
        if let Some(name) = self.next_group {
            self.begin_required(name);
        }
        let start = self.text.len();
        self.text.push_str(key);
        let middle = self.text.len();
        // Writing to a string cannot fail.
        let _ = write!(self.text, "{value}");
        self.entries.push([start..middle, middle..self.text.len()]);
        if let Some((_, entries)) = self.groups.last_mut() {
            entries.end += 1;
        }
    }

    /// Adds an entry if there is a value.
    pub fn add_some(&mut self, key: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.add(key, value);
        }
    }

    /// Adds a group with a single entry.
    pub fn add_group_of(&mut self, stat: Stat, value: impl Display) {
        self.begin(stat.group);
        self.add(stat.key, value);
    }
}

impl Serialize for Groups {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let groups = self.groups.iter();
        serializer
            .collect_map(groups.map(|(name, range)| (name, Group(&self.text, &self.entries[range.clone()]))))
    }
}

struct Group<'a>(&'a str, &'a [[Range<usize>; 2]]);

impl Serialize for Group<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Group(text, entries) = self;
        serializer.collect_map(
            entries
                .iter()
                .map(|[key, value]| (&text[key.clone()], &text[value.clone()])),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_required_groups_appear_when_empty() {
        let mut groups = Groups::default();
        groups.begin("omitted");
        groups.add_some("none", None::<u8>);
        groups.begin_required("empty");
        groups.begin("filled");
        groups.add("\u{e4}", 1);
        groups.add_some("b", Some(""));
        groups.begin("last");
        assert_eq!(
            serde_json::to_string(&groups).unwrap(),
            "{\"empty\":{},\"filled\":{\"\u{e4}\":\"1\",\"b\":\"\"}}"
        );
    }
}
