//! The answer to a request for a host key: space-separated fields of the form `NAME=VALUE`. A member whose
//! exchange is not running replies with its member report instead, which has the same format.

use fyrd_keys::HostId;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HostKeyAnswer {
    /// The key of the member that answers.
    pub key: Option<HostId>,
    /// False for a member report, whose sender cannot receive statements such as revocations.
    pub accepts_statements: bool,
    /// True if the member has many requests of its own to send.
    pub is_busy: bool,
    /// The key that the member has stored for the requester. `Some(None)` means that it has stored "no key".
    pub requester_key: Option<Option<HostId>>,
}

impl HostKeyAnswer {
    pub fn encode(&self) -> Vec<u8> {
        let text = |key: Option<HostId>| key.map_or_else(|| "none".to_owned(), |key| key.to_string());
        let mut words = format!("host={} busy={}", text(self.key), u8::from(self.is_busy));
        if let Some(asker) = self.requester_key {
            words += &format!(" asker={}", text(asker));
        }
        words.into_bytes()
    }

    pub fn decode(payload: &[u8]) -> HostKeyAnswer {
        let text = String::from_utf8_lossy(payload);
        let value = |name: &str| text.split(' ').find_map(|word| word.strip_prefix(name));
        HostKeyAnswer {
            key: value("host=").and_then(|key| key.parse().ok()),
            accepts_statements: value("busy=").is_some(),
            is_busy: value("busy=") == Some("1"),
            requester_key: value("asker=").map(|key| key.parse().ok()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member report decodes as an answer too.
    #[test]
    fn host_key_answers_round_trip() {
        let key: HostId = format!("x25519:{}=", "A".repeat(43)).parse().unwrap();
        for (is_busy, asker) in [(false, None), (true, Some(None)), (false, Some(Some(key)))] {
            let answer = HostKeyAnswer {
                key: Some(key),
                accepts_statements: true,
                is_busy,
                requester_key: asker,
            };
            assert_eq!(HostKeyAnswer::decode(&answer.encode()), answer);
        }
        let report = HostKeyAnswer::decode(format!("version=0.1.0 health=0 host={key}").as_bytes());
        assert_eq!((report.key, report.accepts_statements), (Some(key), false));
        assert_eq!(HostKeyAnswer::decode(b"host=\xff"), HostKeyAnswer::default());
    }
}
