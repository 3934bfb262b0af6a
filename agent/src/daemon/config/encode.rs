//! Encodes options as the JSON of a configuration file.

use serde_json::{Map, Value, json};

use super::decode::group_and_key;
use super::options::{OptionKind, Options, TABLE};
use crate::go;

/// Encodes the options, including their secrets, as a JSON object that [`decode`](super::decode::decode)
/// reads back.
pub fn encode(options: &Options) -> Map<String, Value> {
    let set = options.differing_keys(&Options::default(), |_| true);
    let mut options = options.clone();
    let mut object = Map::new();

    for entry in TABLE.iter().filter(|entry| set.contains(&entry.key)) {
        let options = &mut options;
        let value = match entry.kind {
            OptionKind::Text(place) => json!(place(options)),
            OptionKind::Secret(place) => json!(place(options).expose()),
            OptionKind::Number(place) | OptionKind::Count(place) | OptionKind::Bytes(place) => {
                json!(place(options))
            }
            OptionKind::Switch(place) => json!(place(options)),
            OptionKind::Choice(place) => json!(place(options)),
            OptionKind::Time(place) => {
                let nanos = i64::try_from(place(options).as_nanos()).unwrap_or(i64::MAX);
                json!(go::Duration { nanos }.to_string())
            }
            OptionKind::List(place) | OptionKind::Definitions(place) => json!(place(options)),
            OptionKind::Tags(place) => json!(place(options)),
            OptionKind::Source | OptionKind::Ignored => continue,
        };

        match group_and_key(entry) {
            ("", key) => {
                object.insert(key.to_owned(), value);
            }
            (group, key) => object.entry(group).or_insert(Value::Null)[key] = value,
        }
    }
    object
}

#[cfg(test)]
mod tests {
    use super::super::decode::decode;
    use super::*;

    #[test]
    fn every_option_survives_an_encode_decode_round_trip() {
        assert_eq!(encode(&Options::default()), Map::new());
        let mut options = Options::default();
        for entry in TABLE {
            let text = match entry.kind {
                OptionKind::Number(_) | OptionKind::Count(_) | OptionKind::Bytes(_) => "7",
                OptionKind::Switch(_) | OptionKind::Choice(_) => "true",
                OptionKind::Time(_) => "1m0.5s",
                _ => "a=\"b\\\n",
            };
            entry.parse_into(&mut options, "", text).unwrap();
            let json = Value::from(encode(&options)).to_string();
            assert_eq!(decode(json.as_bytes()).unwrap(), options, "{}", entry.key);
        }
    }
}
