//! Encodes options as the JSON of a configuration file.

use serde_json::{Map, Value, json};

use super::decode::group_and_key;
use super::options::{Kind, Options, TABLE};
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
            Kind::Text(place) => json!(place(options)),
            Kind::Secret(place) => json!(place(options).expose()),
            Kind::Number(place) | Kind::Count(place) | Kind::Bytes(place) => json!(place(options)),
            Kind::Switch(place) => json!(place(options)),
            Kind::Choice(place) => json!(place(options)),
            Kind::Time(place) => {
                let nanos = i64::try_from(place(options).as_nanos()).unwrap_or(i64::MAX);
                json!(go::Duration { nanos }.to_string())
            }
            Kind::List(place) | Kind::Definitions(place) => json!(place(options)),
            Kind::Tags(place) => json!(place(options)),
            Kind::Source | Kind::Ignored => continue,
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
                Kind::Number(_) | Kind::Count(_) | Kind::Bytes(_) => "7",
                Kind::Switch(_) | Kind::Choice(_) => "true",
                Kind::Time(_) => "1m0.5s",
                _ => "a=\"b\\\n",
            };
            entry.parse_into(&mut options, "", text).unwrap();
            let json = Value::from(encode(&options)).to_string();
            assert_eq!(decode(json.as_bytes()).unwrap(), options, "{}", entry.key);
        }
    }
}
