//! Combines the result of a key operation with the agent's member list, to tell whether all members confirmed
//! it.
//!
//! RPC reports the number of members that hold a key, but not their names, and nothing about members that did
//! not answer. So a [`Survey`] also includes the member list. Those that are neither alive nor left are
//! unconfirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fyrd_keys::{Key, KeyError};
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::held_back::{self, HeldBackKey, is_fingerprint};
use crate::rpc::client::{Client, ClientError, KeyOperation, Record};
use crate::rpc::types::QueryRecordKind;
use crate::rpc::types::{KeyResponse, Member, QueryRequest};
use fyrd_core::serf::PING_QUERY;
use fyrd_runtime::problem::Advice;

/// How long a ping waits for a further ack, once it has as many acks as the key operation had answers.
const LATE_ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a key operation, and the members that it may not have reached.
#[derive(Default)]
pub(super) struct Survey {
    /// The number of members that were asked.
    pub queried_count: i64,
    /// The number of members that answered.
    pub response_count: i64,
    /// The number of answers that are neither an error nor a truncated list.
    pub complete_count: i64,
    /// The members that refused, with their reasons.
    pub refusals: BTreeMap<String, String>,
    /// The members that the agent lists as alive.
    pub alive: BTreeSet<String>,
    /// The members that are failed or leaving and may return, with their status. They were not asked.
    pub failed_or_leaving: BTreeMap<String, String>,
    /// The installed keys; empty unless the operation was a listing.
    pub keys: Vec<ListedKey>,
    /// True if a member holds more keys than fit into its answer.
    pub is_truncated: bool,
    /// The keys of an unfinished rotation, which members report only by fingerprint. They are not in `keys`.
    pub held_back: Vec<HeldBackKey>,
}

/// A key that members hold.
pub(super) struct ListedKey {
    /// The key; `None` if this version does not know its cipher.
    pub key: Option<Key>,
    /// The number of members that hold the key.
    pub holder_count: i64,
    /// The number of members that encrypt with the key. It is 0 with a Serf agent, which does not report it.
    pub primary_count: i64,
}

/// The name of a key in the output: its fingerprint and cipher.
pub(super) fn display_name(key: &Key) -> String {
    format!("{} ({})", key.fingerprint(), key.cipher())
}

/// The reason why a command-line argument cannot be resolved to a key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum KeyLookupError {
    #[error("two keys have the fingerprint {0}; give the key itself")]
    Ambiguous(String),
    #[error("no member has a key with fingerprint {0}")]
    NotInstalled(String),
    #[error("{0}; 'fyrd keys list' shows how to finish or cancel the change")]
    HeldBack(String),
    #[error(transparent)]
    InvalidKey(#[from] KeyError),
}

impl Advice for KeyLookupError {
    fn advice(&self) -> Option<&'static str> {
        match self {
            KeyLookupError::InvalidKey(error) => error.advice(),
            KeyLookupError::Ambiguous(_) | KeyLookupError::NotInstalled(_) | KeyLookupError::HeldBack(_) => {
                None
            }
        }
    }
}

impl Survey {
    /// Performs a key operation, then lists the members, so that the result includes those that joined or failed
    /// meanwhile.
    ///
    /// # Errors
    /// Fails if an RPC request fails, or if the agent rejects the operation without asking any member.
    pub async fn perform(client: &mut Client, operation: KeyOperation) -> Result<Survey, ClientError> {
        let (response, error) = client.keys(operation).await?;
        if response.num_nodes == 0 && !error.is_empty() {
            return Err(ClientError::Refused(error));
        }
        Ok(Survey::new(response, &all_known_members(client).await?))
    }

    pub fn new(mut response: KeyResponse, members: &[Member]) -> Survey {
        let held = held_back::extract_from_messages(&mut response.messages);
        let MembersByStatus {
            alive,
            failed_or_leaving: absent,
        } = MembersByStatus::new(members);

        let refused = response.num_err > 0;
        let has_messages = !response.messages.is_empty();
        let incomplete_count = i64::try_from(response.messages.len()).unwrap_or(response.num_resp);
        let primary_keys = response.primary_keys.unwrap_or_default();
        let listed = |(text, holders): (Zeroizing<String>, i64)| ListedKey {
            key: Key::parse(&text).ok(),
            holder_count: holders,
            primary_count: primary_keys
                .iter()
                .find(|(key, _)| *key == text)
                .map_or(0, |(_, users)| *users),
        };

        Survey {
            queried_count: response.num_nodes,
            response_count: response.num_resp,
            complete_count: response.num_resp - incomplete_count,
            // If the operation succeeded, messages only say that a list was truncated.
            refusals: if refused {
                response.messages
            } else {
                BTreeMap::new()
            },
            is_truncated: has_messages && !refused,
            held_back: held,
            alive,
            failed_or_leaving: absent,
            keys: response
                .keys
                .unwrap_or_default()
                .into_iter()
                .map(listed)
                .collect(),
        }
    }

    /// Builds a survey that has only the member list and the numbers of members that were asked and answered.
    pub fn from_counts(response: &KeyResponse, members: &[Member]) -> Survey {
        let MembersByStatus {
            alive,
            failed_or_leaving: absent,
        } = MembersByStatus::new(members);
        Survey {
            queried_count: response.num_nodes,
            response_count: response.num_resp,
            alive,
            failed_or_leaving: absent,
            ..Survey::default()
        }
    }

    /// The number of members that hold the key.
    pub fn holder_count(&self, key: &Key) -> i64 {
        self.find_key(key).map_or(0, |listed| listed.holder_count)
    }

    /// The number of members that are known to lack the key. It is a lower bound, because a holder may be one
    /// of the members whose list is truncated.
    pub fn lacking_count(&self, key: &Key) -> i64 {
        (self.complete_count - self.holder_count(key)).max(0)
    }

    fn find_key(&self, key: &Key) -> Option<&ListedKey> {
        self.keys.iter().find(|listed| listed.key.as_ref() == Some(key))
    }

    /// True if all members that were asked hold the key.
    pub fn all_members_hold_key(&self, key: &Key) -> bool {
        self.holder_count(key) == self.queried_count
    }

    /// Resolves a command-line argument to a key. The argument is the key itself, or the fingerprint of a key
    /// that a member holds.
    pub fn resolve_key(&self, argument: &str) -> Result<Key, KeyLookupError> {
        let has_fingerprint = |key: &&Key| key.fingerprint().to_string() == argument.to_ascii_lowercase();
        let known = || self.keys.iter().filter_map(|listed| listed.key.as_ref());
        let mut found = known().filter(has_fingerprint);

        match (found.next(), found.next()) {
            (Some(key), None) => Ok(key.clone()),
            (Some(_), Some(_)) => Err(KeyLookupError::Ambiguous(argument.to_owned())),
            (None, _) if is_fingerprint(argument) => {
                let held = self
                    .held_back
                    .iter()
                    .find(|key| key.fingerprint.eq_ignore_ascii_case(argument));
                Err(held.map_or_else(
                    || KeyLookupError::NotInstalled(argument.to_owned()),
                    |key| KeyLookupError::HeldBack(key.describe()),
                ))
            }
            (None, _) => Ok(Key::parse(argument)?),
        }
    }

    /// Pings all members, and returns the live ones that do not ack. Sends no ping if all answered the
    /// operation.
    pub async fn find_silent_members(&self, client: &mut Client) -> BTreeSet<String> {
        if self.response_count >= self.queried_count {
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

        let answered = usize::try_from(self.response_count).unwrap_or_default();
        while !silent.is_empty() {
            // With a silent member, the query runs until its timeout. The key operation has already waited
            // that long, so stop soon after the expected number of acks.
            let acknowledged = self.alive.len() - silent.len();
            let wait = if acknowledged < answered {
                Duration::MAX
            } else {
                LATE_ACK_TIMEOUT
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

/// All members that a key change affects, including remembered ones that the agent has not seen since it
/// started.
pub(super) async fn all_known_members(client: &mut Client) -> Result<Vec<Member>, ClientError> {
    Ok(client
        .counted_members(Default::default())
        .await?
        .all()
        .cloned()
        .collect())
}

/// The members, divided into those that are alive and those that are failed or leaving, with their status.
struct MembersByStatus {
    alive: BTreeSet<String>,
    failed_or_leaving: BTreeMap<String, String>,
}

impl MembersByStatus {
    fn new(members: &[Member]) -> MembersByStatus {
        let named = |wanted: &'static [&'static str]| {
            members
                .iter()
                .filter(move |member| wanted.contains(&member.status.as_str()))
                .map(|member| (member.name.clone(), member.status.clone()))
        };
        MembersByStatus {
            alive: named(&["alive"]).map(|(name, _)| name).collect(),
            failed_or_leaving: named(&["failed", "leaving", "none"]).collect(),
        }
    }
}

/// True for a member that is neither alive nor has left, such as a failed one. It may still return.
pub(super) fn is_absent(member: &Member) -> bool {
    !["alive", "left"].contains(&member.status.as_str())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub const K1: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    pub const K2: &str = "EBESExQVFhcYGRobHB0eHw==";
    pub const K3: &str = "chacha20poly1305:ICEiIyQlJicoKSorLC0uLzAxMjM0NTY3ODk6Ozw9Pj8=";

    /// A survey of the live members n1 to n3 and of `others`. `keys` has the number of holders of each key.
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
        Survey::new(response, &members)
    }

    #[test]
    fn key_is_resolved_from_its_base64_or_its_fingerprint() {
        let survey = survey(&[(K1, 3), (K3, 1)], 3, &[]);
        for text in [K1, K3] {
            let key: Key = text.parse().unwrap();
            assert_eq!(survey.resolve_key(text).as_ref(), Ok(&key));
            assert_eq!(survey.resolve_key(&key.fingerprint().to_string()), Ok(key));
        }

        let of_nobody: Key = K2.parse().unwrap();
        assert_eq!(survey.resolve_key(K2), Ok(of_nobody.clone()));
        let print = of_nobody.fingerprint().to_string();
        assert_eq!(
            survey.resolve_key(&print),
            Err(KeyLookupError::NotInstalled(print))
        );
        assert_eq!(
            survey.resolve_key("abc"),
            Err(KeyLookupError::InvalidKey(KeyError::IllegalBase64 { at: 0 }))
        );
        assert!(
            survey.all_members_hold_key(&K1.parse().unwrap())
                && !survey.all_members_hold_key(&K3.parse().unwrap())
        );
    }

    /// Without errors, the message means that the member's key list was truncated.
    #[test]
    fn member_message_counts_as_a_refusal_only_if_the_response_reports_errors() {
        for (num_err, is_refused) in [(0, false), (1, true)] {
            let response = KeyResponse {
                messages: [("n1".to_owned(), "a message".to_owned())].into(),
                num_err,
                ..KeyResponse::default()
            };
            let survey = Survey::new(response, &[]);
            assert_eq!(
                (!survey.refusals.is_empty(), survey.is_truncated),
                (is_refused, !is_refused)
            );
        }
    }
}
