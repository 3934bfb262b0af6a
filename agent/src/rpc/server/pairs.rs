//! Maps that are built for a single answer.

use std::borrow::Cow;

use serde::ser::{Serialize, Serializer};

/// A string in an answer. Most are constants.
pub type Text = Cow<'static, str>;

/// Statistics by their names.
pub type Group = Pairs<Text, Text>;

/// A map that is only encoded and never searched. So it is a list, which is faster to build.
#[derive(Debug, Default)]
pub struct Pairs<K, V>(Vec<(K, V)>);

impl<K, V> Pairs<K, V> {
    /// Adds a pair. The map must not have this name yet.
    pub fn add(&mut self, name: impl Into<K>, value: V) {
        self.0.push((name.into(), value));
    }

    /// True if there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<K, V> FromIterator<(K, V)> for Pairs<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        Pairs(pairs.into_iter().collect())
    }
}

impl<K: Serialize, V: Serialize> Serialize for Pairs<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}
