//! Finds repeated keys in JSON objects. Go's decoder silently takes the last value.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// The repeated keys in the first JSON value of a text. Each is quoted and has its path, such as `'tags.role'`.
pub fn repeated_keys(text: &str) -> Vec<String> {
    let mut found = BTreeSet::new();
    let value = RepeatedKeyFinder {
        path: "",
        found: &mut found,
    };
    // Syntax errors are ignored here, because the actual parser reports them.
    let _ = value.deserialize(&mut serde_json::Deserializer::from_str(text));
    found.into_iter().map(|path| format!("'{path}'")).collect()
}

/// Visits one JSON value and collects its repeated keys.
struct RepeatedKeyFinder<'a> {
    /// The path of the value.
    path: &'a str,
    found: &'a mut BTreeSet<String>,
}

impl<'de> DeserializeSeed<'de> for RepeatedKeyFinder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for RepeatedKeyFinder<'_> {
    type Value = ();

    fn expecting(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut seen = BTreeSet::new();
        while let Some(key) = map.next_key::<String>()? {
            let path = match self.path {
                "" => key.clone(),
                outer => format!("{outer}.{key}"),
            };
            let found = &mut *self.found;
            map.next_value_seed(RepeatedKeyFinder { path: &path, found })?;
            if !seen.insert(key) {
                self.found.insert(path);
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let path = self.path;
        let found = self.found;
        while list
            .next_element_seed(RepeatedKeyFinder {
                path,
                found: &mut *found,
            })?
            .is_some()
        {}
        Ok(())
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_keys_are_found_at_any_depth() {
        let table: [(&str, &[&str]); 6] = [
            (r#"{"a":1,"b":"x","c":[null,true,-1,1.5]}"#, &[]),
            (r#"{"a":1,"b":2,"a":{},"a":[]}"#, &["'a'"]),
            (r#"{"tags":{"role":"x","role":"x"},"role":"y"}"#, &["'tags.role'"]),
            (r#"{"l":[{"a":1},{"a":2,"a":3}]}"#, &["'l.a'"]),
            (r#"{"a":1,"\u0061":2} {"b":1,"b":1}"#, &["'a'"]),
            ("", &[]),
        ];
        for (text, expected) in table {
            assert_eq!(repeated_keys(text), expected, "{text}");
        }
    }
}
