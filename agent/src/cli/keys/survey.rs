//! Finds out what one agent knows about the members and their keys.
//!
//! RPC reports the number of members that hold a key, but not their names, and nothing about members that did not
//! answer. So the survey also lists the members. Those that are neither alive nor left are unconfirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fyrd_keys::{Key, KeyError};
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::held::{self, HeldKey, is_fingerprint};
use crate::rpc::client::{Client, ClientError, KeyOperation, Record};
use crate::rpc::types::QueryRecordKind;
use crate::rpc::types::{KeyResponse, Member, QueryRequest};
use fyrd_core::serf::PING_QUERY;
use fyrd_runtime::problem::Advice;

/// How long a ping waits for another ack, once it has as many acks as the key operation had answers.
const LATE_ACK: Duration = Duration::from_secs(1);

/// The result of a key operation, and the members that it may not have reached.
#[derive(Default)]
pub(super) struct Survey {
    /// The agent's error text; empty if all members that were asked agreed.
    pub error: String,
    /// The number of members that were asked.
    pub asked: i64,
    /// The number of members that answered.
    pub answered: i64,
    /// The members that refused, with their reasons.
    pub refusals: BTreeMap<String, String>,
    /// Members that count as alive.
    pub alive: BTreeSet<String>,
    /// Members that are not alive but may come back, with their status.
    pub absent: BTreeMap<String, String>,
    /// The keys, if the operation lists them.
    pub keys: Vec<ListedKey>,
    /// True if a member holds more keys than fit into its answer.
    pub is_truncated: bool,
    /// The keys that members hold back. They are not among `keys`.
    pub held: Vec<HeldKey>,
}

/// A key that members hold.
pub(super) struct ListedKey {
    /// The key; `None` if this version does not know its cipher.
    pub key: Option<Key>,
    /// The number of members that hold the key.
    pub holders: i64,
    /// The number of members that encrypt with the key. It is 0 if the agent is Serf's, because such an agent does not
    /// report it.
    pub users: i64,
}

impl ListedKey {
    /// The name of the key in the output: fingerprint and cipher, but not the key itself.
    pub fn name(&self) -> String {
        self.key
            .as_ref()
            .map_or_else(|| "of an unknown type".to_owned(), name)
    }
}

/// The name of a key in the output: its fingerprint and cipher.
pub(super) fn name(key: &Key) -> String {
    format!("{} ({})", key.fingerprint(), key.cipher())
}

/// The reason why a word stands for no key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FindError {
    #[error("two keys have the fingerprint {0}; give the key itself")]
    Ambiguous(String),
    #[error("no member has a key with fingerprint {0}")]
    NotHeld(String),
    #[error("{0}; to cancel the change, run 'fyrd keys remove FINGERPRINT' there")]
    HeldBack(String),
    #[error(transparent)]
    NoKey(#[from] KeyError),
}

impl Advice for FindError {
    fn advice(&self) -> Option<&'static str> {
        match self {
            FindError::NoKey(error) => error.advice(),
            FindError::Ambiguous(_) | FindError::NotHeld(_) | FindError::HeldBack(_) => None,
        }
    }
}

impl Survey {
    /// Performs a key operation, then lists the members, so that the result includes those that joined or failed
    /// meanwhile.
    ///
    /// # Errors
    /// Also if the agent itself refuses the operation without asking a member.
    pub async fn take(client: &mut Client, operation: KeyOperation) -> Result<Survey, ClientError> {
        let (response, error) = client.keys(operation).await?;
        if response.num_nodes == 0 && !error.is_empty() {
            return Err(ClientError::Refused(error));
        }
        Ok(Survey::new(response, error, &counted(client).await?))
    }

    pub fn new(mut response: KeyResponse, error: String, members: &[Member]) -> Survey {
        let held = held::take_from(&mut response.messages);
        let Presence { alive, absent } = Presence::new(members);
        let refused = response.num_err > 0;
        let remarked = !response.messages.is_empty();
        let primary_keys = response.primary_keys.unwrap_or_default();
        let listed = |(text, holders): (Zeroizing<String>, i64)| ListedKey {
            key: Key::parse(&text).ok(),
            holders,
            users: primary_keys
                .iter()
                .find(|(key, _)| *key == text)
                .map_or(0, |(_, users)| *users),
        };
        Survey {
            error,
            asked: response.num_nodes,
            answered: response.num_resp,
            // If the operation succeeded, messages only say that a list was truncated.
            refusals: if refused {
                response.messages
            } else {
                BTreeMap::new()
            },
            is_truncated: remarked && !refused,
            held,
            alive,
            absent,
            keys: response
                .keys
                .unwrap_or_default()
                .into_iter()
                .map(listed)
                .collect(),
        }
    }

    /// A survey with only the members and the number of answers.
    pub fn of_counts(response: &KeyResponse, members: &[Member]) -> Survey {
        let Presence { alive, absent } = Presence::new(members);
        Survey {
            asked: response.num_nodes,
            answered: response.num_resp,
            alive,
            absent,
            ..Survey::default()
        }
    }

    /// True if the agent's member list has not changed since the survey. This asks only the agent.
    pub async fn still_holds(&self, client: &mut Client) -> Result<bool, ClientError> {
        let now = Presence::new(&counted(client).await?);
        Ok(now.alive == self.alive && now.absent == self.absent)
    }

    /// True if all known members were asked, answered, and agreed.
    pub fn is_unanimous(&self) -> bool {
        self.error.is_empty()
            && self.refusals.is_empty()
            && self.absent.is_empty()
            && self.answered == self.asked
            && i64::try_from(self.alive.len()) == Ok(self.asked)
    }

    /// True if members refused the operation. False if the only trouble is that members did not answer.
    pub fn is_refused(&self) -> bool {
        !self.refusals.is_empty()
    }

    /// The number of members that hold the key.
    pub fn holders(&self, key: &Key) -> i64 {
        self.listed(key).map_or(0, |listed| listed.holders)
    }

    /// The number of members that are known to encrypt with the key.
    pub fn users(&self, key: &Key) -> i64 {
        self.listed(key).map_or(0, |listed| listed.users)
    }

    fn listed(&self, key: &Key) -> Option<&ListedKey> {
        self.keys.iter().find(|listed| listed.key.as_ref() == Some(key))
    }

    /// True if all members that were asked hold the key.
    pub fn all_hold(&self, key: &Key) -> bool {
        self.holders(key) == self.asked
    }

    /// Finds the key that a word stands for. The word is the key itself, or the fingerprint of a key that a member
    /// holds.
    pub fn find(&self, word: &str) -> Result<Key, FindError> {
        let is_meant = |key: &&Key| key.fingerprint().to_string() == word.to_ascii_lowercase();
        let known = || self.keys.iter().filter_map(|listed| listed.key.as_ref());
        let mut found = known().filter(is_meant);
        match (found.next(), found.next()) {
            (Some(key), None) => Ok(key.clone()),
            (Some(_), Some(_)) => Err(FindError::Ambiguous(word.to_owned())),
            (None, _) if is_fingerprint(word) => {
                let held = self
                    .held
                    .iter()
                    .find(|key| key.fingerprint.eq_ignore_ascii_case(word));
                Err(held.map_or_else(
                    || FindError::NotHeld(word.to_owned()),
                    |key| FindError::HeldBack(key.describe()),
                ))
            }
            (None, _) => Ok(Key::parse(word)?),
        }
    }

    /// A table row for each member in doubt. `silent` are the members that did not answer a ping either.
    pub fn doubts(&self, silent: &BTreeSet<String>) -> Vec<String> {
        let row = |name: &String, why: &String| format!("in doubt: |{name}|{why}");
        let mut rows: Vec<String> = self.refusals.iter().map(|(name, why)| row(name, why)).collect();
        rows.extend(self.absent.iter().map(|(name, status)| row(name, status)));
        let no_answer = "no answer".to_owned();
        rows.extend(silent.iter().map(|name| row(name, &no_answer)));
        if rows.is_empty() {
            rows.push(format!(
                "in doubt: |{} of {} members answered, {} are alive|cannot tell which are missing",
                self.answered,
                self.asked,
                self.alive.len()
            ));
        }
        rows
    }

    /// The live members that do not answer a ping. The ping is only sent if answers are missing.
    pub async fn silent(&self, client: &mut Client) -> BTreeSet<String> {
        if self.answered >= self.asked {
            return BTreeSet::new();
        }
        let ping = QueryRequest {
            name: PING_QUERY.to_owned(),
            request_ack: true,
            ..QueryRequest::default()
        };
        let mut silent = self.alive.clone();
        let Ok(query) = client.query(ping).await else {
            return BTreeSet::new();
        };
        let answered = usize::try_from(self.answered).unwrap_or_default();
        while !silent.is_empty() {
            // A silent member makes the query run until its timeout, which the operation has already waited for once.
            let acknowledged = self.alive.len() - silent.len();
            let wait = if acknowledged < answered {
                Duration::MAX
            } else {
                LATE_ACK
            };
            let Ok(Ok((seq, Record::Query(answer)))) = timeout(wait, client.next_record()).await else {
                break;
            };
            // An earlier ping may still be running.
            if seq != query {
                continue;
            }
            if answer.r#type == QueryRecordKind::Done {
                break;
            }
            silent.remove(&answer.from);
        }
        silent
    }
}

/// All members, including those that the agent has not met in this run.
pub(super) async fn counted(client: &mut Client) -> Result<Vec<Member>, ClientError> {
    Ok(client
        .counted_members(Default::default())
        .await?
        .all()
        .cloned()
        .collect())
}

/// The members, divided into those that are alive and those that may come back.
struct Presence {
    alive: BTreeSet<String>,
    absent: BTreeMap<String, String>,
}

impl Presence {
    fn new(members: &[Member]) -> Presence {
        let named = |wanted: &'static [&'static str]| {
            members
                .iter()
                .filter(move |member| wanted.contains(&member.status.as_str()))
                .map(|member| (member.name.clone(), member.status.clone()))
        };
        Presence {
            alive: named(&["alive"]).map(|(name, _)| name).collect(),
            absent: named(&["failed", "leaving", "none"]).collect(),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub const K1: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    pub const K2: &str = "EBESExQVFhcYGRobHB0eHw==";
    pub const K3: &str = "chacha20poly1305:ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";

    /// A survey of three live members and some others, with the number of members that hold each key.
    pub fn survey(keys: &[(&str, i64)], answered: i64, others: &[(&str, &str)]) -> Survey {
        let live = ["n1", "n2", "n3"].map(|name| (name, "alive"));
        let members: Vec<Member> = live
            .iter()
            .chain(others)
            .map(|(name, status)| Member {
                name: (*name).to_owned(),
                status: (*status).to_owned(),
                ..Member::default()
            })
            .collect();
        let keys = keys
            .iter()
            .map(|(text, holders)| (Zeroizing::new((*text).to_owned()), *holders));
        let response = KeyResponse {
            keys: Some(keys.collect()),
            num_nodes: 3,
            num_resp: answered,
            ..KeyResponse::default()
        };
        let error = match answered {
            3 => String::new(),
            _ => format!("{answered}/3 nodes reported success"),
        };
        Survey::new(response, error, &members)
    }

    #[test]
    fn members_in_doubt_are_listed() {
        assert!(survey(&[(K1, 3)], 3, &[]).is_unanimous());
        assert!(survey(&[(K1, 3)], 3, &[("gone", "left")]).is_unanimous());
        let table = [
            (survey(&[], 2, &[]), "n2", "no answer"),
            (survey(&[], 3, &[("n4", "failed")]), "n4", "failed"),
            (survey(&[], 3, &[("n4", "leaving")]), "n4", "leaving"),
        ];
        for (survey, name, why) in table {
            assert!(!survey.is_unanimous(), "{name} {why}");
            let silent = match why {
                "no answer" => BTreeSet::from([name.to_owned()]),
                _ => BTreeSet::new(),
            };
            assert_eq!(survey.doubts(&silent), [format!("in doubt: |{name}|{why}")]);
        }
        let newcomer = survey(&[], 3, &[("n4", "alive")]);
        assert!(!newcomer.is_unanimous());
        let rows = newcomer.doubts(&BTreeSet::new());
        assert!(
            rows[0].contains("3 of 3 members answered, 4 are alive"),
            "{rows:?}"
        );
    }

    #[test]
    fn a_key_is_found_by_text_and_by_fingerprint() {
        let survey = survey(&[(K1, 3), (K3, 1)], 3, &[]);
        for text in [K1, K3] {
            let key: Key = text.parse().unwrap();
            assert_eq!(survey.find(text).as_ref(), Ok(&key));
            assert_eq!(survey.find(&key.fingerprint().to_string()), Ok(key));
        }
        let of_nobody: Key = K2.parse().unwrap();
        assert_eq!(survey.find(K2), Ok(of_nobody.clone()));
        let print = of_nobody.fingerprint().to_string();
        assert_eq!(survey.find(&print), Err(FindError::NotHeld(print)));
        assert_eq!(
            survey.find("abc"),
            Err(FindError::NoKey(KeyError::IllegalBase64 { at: 0 }))
        );
        assert!(survey.all_hold(&K1.parse().unwrap()) && !survey.all_hold(&K3.parse().unwrap()));
    }

    #[test]
    fn an_error_or_a_missing_answer_alone_leaves_a_step_unconfirmed() {
        for (answered, error) in [(3, "1/3 nodes reported failure"), (2, "")] {
            let survey = Survey {
                error: error.to_owned(),
                ..survey(&[(K1, 3)], answered, &[])
            };
            assert!(!survey.is_unanimous(), "{answered} {error}");
        }
    }

    #[test]
    fn a_message_is_a_refusal_if_a_member_has_failed_and_otherwise_marks_a_truncated_list() {
        for (num_err, is_refused) in [(0, false), (1, true)] {
            let response = KeyResponse {
                messages: [("n1".to_owned(), "a message".to_owned())].into(),
                num_err,
                ..KeyResponse::default()
            };
            let survey = Survey::new(response, String::new(), &[]);
            assert_eq!(
                (survey.is_refused(), survey.is_truncated),
                (is_refused, !is_refused)
            );
        }
    }
}
