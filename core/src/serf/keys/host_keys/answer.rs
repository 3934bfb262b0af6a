//! The answer to a request for a host key. It has the form of a member's report, which older versions send instead:
//! space-separated fields of the form `NAME=VALUE`.

use fyrd_keys::HostId;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Answer {
    /// The key of the member that answers.
    pub key: Option<HostId>,
    /// False for a report, whose sender takes no statements.
    pub is_current: bool,
    /// True if the member has many requests of its own to send.
    pub is_busy: bool,
    /// What the member has stored for the asker, if anything: a key, or that it has none.
    pub asker: Option<Option<HostId>>,
}

impl Answer {
    pub fn encode(&self) -> Vec<u8> {
        let text = |key: Option<HostId>| key.map_or_else(|| "none".to_owned(), |key| key.to_string());
        let mut words = format!("host={} busy={}", text(self.key), u8::from(self.is_busy));
        if let Some(asker) = self.asker {
            words += &format!(" asker={}", text(asker));
        }
        words.into_bytes()
    }

    pub fn decode(payload: &[u8]) -> Answer {
        let text = String::from_utf8_lossy(payload);
        let value = |name: &str| text.split(' ').find_map(|word| word.strip_prefix(name));
        Answer {
            key: value("host=").and_then(|key| key.parse().ok()),
            is_current: value("busy=").is_some(),
            is_busy: value("busy=") == Some("1"),
            asker: value("asker=").map(|key| key.parse().ok()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_round_trip_and_a_report_counts_as_one() {
        let key: HostId = format!("x25519:{}=", "A".repeat(43)).parse().unwrap();
        for (is_busy, asker) in [(false, None), (true, Some(None)), (false, Some(Some(key)))] {
            let answer = Answer {
                key: Some(key),
                is_current: true,
                is_busy,
                asker,
            };
            assert_eq!(Answer::decode(&answer.encode()), answer);
        }
        let report = Answer::decode(format!("version=0.1.0 health=0 host={key}").as_bytes());
        assert_eq!((report.key, report.is_current), (Some(key), false));
        assert_eq!(Answer::decode(b"host=\xff"), Answer::default());
    }
}
