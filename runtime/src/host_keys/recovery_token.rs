//! Recovery tokens, which bring the current key to hosts that were offline during a rotation, for example by email
//! (docs/internals/protocol.md#a-key-for-chosen-hosts).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use fyrd_keys::{Fingerprint, HostId, HostKey, Key};
use regex::Regex;
use tracing::info;
use zeroize::Zeroizing;

use super::HostKeys;
use super::delivery::{self, find_key_pair, next_batch};
use super::lead::NewKey;
use super::list::{HostList, MAX_RETIRED_KEYS, is_fingerprint};
use super::statement::{Claim, Statement};
use super::trust::{Trust, TrustPolicy};
use crate::driver::{Handle, KeySummary};
use crate::panics::isolate_task;
use crate::problem::Problem;
use fyrd_core::rotation::Change;
use fyrd_core::rotation::{Binding, Step};

/// The maximum number of revocations in a token. It has the latest ones; the host gets the rest from their senders.
const MAX_REVOCATIONS: usize = 32;

/// The line length of a token's base64. Mail clients do not wrap lines of this length.
const BASE64_LINE_LEN: usize = 64;

/// Matches a token in an email. Lines may be wrapped and quoted, and the end marker may be missing.
const TOKEN_PATTERN: &str = r"(?s)BEGIN[\s>]+FYRD[\s>]+KEY(.*?)(?:END[\s>]+FYRD[\s>]+KEY|$)";

/// True if `text` contains a recovery token, as opposed to a plain key.
pub fn contains_token(text: &str) -> bool {
    Regex::new(TOKEN_PATTERN).is_ok_and(|pattern| pattern.is_match(text))
}

/// A token for one host.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RecoveryToken {
    from: String,
    to: String,
    sealed: Vec<u8>,
}

impl RecoveryToken {
    fn to_text(&self) -> String {
        let rest = [self.from.as_bytes(), self.to.as_bytes(), &self.sealed].join(&0);
        let checksum = crc32fast::hash(&rest).to_be_bytes();
        let base64 = STANDARD_NO_PAD.encode([&checksum[..], &rest].concat());

        let mut text = "-----BEGIN FYRD KEY-----\n".to_owned();
        for (at, symbol) in base64.chars().enumerate() {
            if at > 0 && at % BASE64_LINE_LEN == 0 {
                text.push('\n');
            }
            text.push(symbol);
        }
        text + "\n-----END FYRD KEY-----"
    }

    /// Parses all tokens in an email. A damaged one is `None`.
    fn parse_all(mail: &str) -> Vec<Option<RecoveryToken>> {
        let pattern = Regex::new(TOKEN_PATTERN).expect("a valid pattern");
        let bodies = pattern.captures_iter(mail).filter_map(|found| found.get(1));
        bodies.map(|body| RecoveryToken::parse(body.as_str())).collect()
    }

    fn parse(body: &str) -> Option<RecoveryToken> {
        let is_base64 = |symbol: &char| symbol.is_ascii_alphanumeric() || "+/".contains(*symbol);
        let base64: String = body.chars().filter(is_base64).collect();
        let bytes = STANDARD_NO_PAD.decode(base64).ok()?;
        let (checksum, rest) = bytes.split_first_chunk()?;
        if u32::from_be_bytes(*checksum) != crc32fast::hash(rest) {
            return None;
        }

        let mut parts = rest.splitn(3, |byte| *byte == 0).map(<[u8]>::to_vec);
        Some(RecoveryToken {
            from: String::from_utf8(parts.next()?).ok()?,
            to: String::from_utf8(parts.next()?).ok()?,
            sealed: parts.next()?,
        })
    }

    fn hpke_context(&self, hosts: &HostKeys) -> Vec<u8> {
        let names = (self.from.as_str(), self.to.as_str());
        Binding::new(hosts.label().as_bytes(), Step::Install.as_str(), names, b"").context("away")
    }
}

/// Seals the new key of the rotation that this agent leads. Returns a token for each of the members. `address` is
/// that of this agent, through which the members join again.
pub async fn seal(
    hosts: &HostKeys,
    new_key: &NewKey,
    address: &str,
    members: Vec<String>,
) -> Result<BTreeMap<String, String>, Problem> {
    let (list, _) = hosts.refresh().await?;
    let content = token_plaintext(&list, &new_key.key, address, &new_key.replaced);
    let token = |member: String| {
        let id = new_key.hosts.get(&member);
        let id =
            id.ok_or_else(|| format!("the host key of {member} is unknown to this agent, or has changed"))?;
        Ok((
            member.clone(),
            seal_for_host(hosts, &list, (&member, id), &content)?,
        ))
    };
    members.into_iter().map(token).collect()
}

/// Creates a token with the current key for each of these hosts.
pub async fn tokens(
    hosts: &HostKeys,
    address: &str,
    names: Vec<String>,
) -> Result<BTreeMap<String, String>, Problem> {
    let (list, members) = hosts.refresh().await?;
    let ring = hosts.shareable_keyring().await?;
    let trust = Trust::of(&list, TrustPolicy::All);

    let token = |name: String| {
        let id = if name == hosts.name {
            None
        } else {
            trust.token_key(&name)
        };
        let Some(id) = id else {
            let listing = hosts.listing(&list, &members, TrustPolicy::All);
            let remark = listing
                .hosts
                .into_iter()
                .find(|host| host.name == name)
                .map(|host| host.remark);
            let remark = remark.unwrap_or_else(|| "its host key is unknown to this agent".to_owned());
            return Err(format!("no token for {name}: {remark}. See 'fyrd keys hosts'").into());
        };
        Ok((
            name.clone(),
            current_token(hosts, &list, ring.primary(), address, (&name, &id))?,
        ))
    };

    names.into_iter().map(token).collect()
}

/// Creates a token for one host with the cluster's current key.
pub(super) fn current_token(
    hosts: &HostKeys,
    list: &HostList,
    key: &Key,
    address: &str,
    to: (&str, &HostId),
) -> Result<String, Problem> {
    seal_for_host(hosts, list, to, &token_plaintext(list, key, address, ""))
}

/// The secret part of a token: the key, an address to join, the keys that it replaces, and the revocations.
fn token_plaintext(list: &HostList, key: &Key, address: &str, replaced: &str) -> Zeroizing<String> {
    let current = key.fingerprint().to_string();
    let mut fingerprints: Vec<String> = list
        .primaries
        .iter()
        .filter(|old| **old != current)
        .cloned()
        .collect();
    // An attacker can fill the keyring, so keep only its first keys. A host's primary key is among them.
    let others = replaced
        .split(' ')
        .filter(|old| is_fingerprint(old) && !list.primaries.iter().any(|known| known == old));
    fingerprints.splice(..0, others.take(MAX_RETIRED_KEYS).map(str::to_owned));

    let trust = Trust::of(list, TrustPolicy::All);
    let mut revocations: Vec<_> = trust.revoked.values().flatten().collect();
    revocations.sort_by_key(|entry| (Reverse(&entry.day), Reverse(entry.serial)));
    let revocations = revocations.iter().take(MAX_REVOCATIONS);
    let lines: String = revocations
        .map(|entry| format!("\n{} {}", entry.by, entry.statement))
        .collect();

    Zeroizing::new([key.to_text().as_str(), address, &fingerprints.join(" "), &lines].join(" "))
}

/// Seals the content for one host. If it may have missed a renewal of this host's key, adds a copy that is sealed
/// with the old key.
fn seal_for_host(
    hosts: &HostKeys,
    list: &HostList,
    (to, id): (&str, &HostId),
    content: &str,
) -> Result<String, Problem> {
    let own = hosts.key_pair();
    let delivered = list.seen.get(to).map_or(0, |seen| seen.delivered);
    let missed = next_batch(list, to, delivered)
        .into_iter()
        .find(|entry| entry.is_renewal());
    let pairs = std::iter::once(&*own).chain(missed.and_then(|entry| find_key_pair(&own, entry.by)));

    let text = |pair: &HostKey| {
        let mut token = RecoveryToken {
            from: hosts.name.clone(),
            to: to.to_owned(),
            sealed: Vec::new(),
        };
        let sealed = pair.seal(id, &token.hpke_context(hosts), content.as_bytes());
        token.sealed = sealed.map_err(|error| format!("no token for {to}: {error}"))?;
        Ok(token.to_text())
    };
    Ok(pairs
        .map(text)
        .collect::<Result<Vec<String>, Problem>>()?
        .join("\n"))
}

/// Installs the key from this host's token as its only key: the cluster has removed the old one, and an attacker may
/// know it. Returns the address of a member to join.
pub async fn open(hosts: &HostKeys, driver: &Handle, mail: &str) -> Result<String, Problem> {
    open_and_install(hosts, driver, mail, Change::Replace).await
}

/// Starts to join the member at a token's address. If that fails, periodic reconnection finds the members later.
pub fn join_issuer(driver: &Handle, address: &str) {
    if let Ok(issuer) = address.parse() {
        let driver = driver.clone();
        tokio::spawn(isolate_task("a join", async move {
            driver.join_after_lockout(issuer).await
        }));
    }
}

/// Like [`open`], for a token that was fetched automatically. It must not undo key changes made since the request.
pub(super) async fn open_fetched(
    hosts: &HostKeys,
    token: &str,
    replaces: Fingerprint,
) -> Result<String, Problem> {
    hosts.shareable_keyring().await?;
    open_and_install(hosts, &hosts.driver, token, |key| Change::Recover(key, replaces)).await
}

async fn open_and_install(
    hosts: &HostKeys,
    driver: &Handle,
    mail: &str,
    change: impl FnOnce(Key) -> Change,
) -> Result<String, Problem> {
    let tokens = RecoveryToken::parse_all(mail);
    let mut problem = None;
    for token in tokens.iter().flatten().filter(|token| token.to == hosts.name) {
        match open_and_verify(hosts, driver, token).await {
            Ok(content) => return install(hosts, driver, &token.from, content, change).await,
            Err(error) => problem = problem.or(Some(error)),
        }
    }

    Err(problem.unwrap_or_else(|| {
        if tokens.contains(&None) {
            return "the token is damaged: copy it again, from BEGIN to END".into();
        }
        let others: Vec<&str> = tokens.iter().flatten().map(|token| token.to.as_str()).collect();
        format!(
            "the token is for {}, and this host is {}",
            others.join(", "),
            hosts.name
        )
        .into()
    }))
}

/// The decrypted content of a token.
struct TokenContent {
    key: Key,
    address: String,
    retired: Vec<String>,
    revocations: Vec<(HostId, Statement)>,
}

/// Opens a token, and checks that it replaces the key of this host.
async fn open_and_verify(
    hosts: &HostKeys,
    driver: &Handle,
    token: &RecoveryToken,
) -> Result<TokenContent, Problem> {
    let from = &token.from;
    let opened = hosts
        .open_from(from, &token.hpke_context(hosts), &token.sealed)
        .await;
    let opened = opened.map_err(|problem| format!("{problem}. {NEW_TOKEN_ADVICE}"))?;
    let text = opened.ok_or_else(|| {
        format!(
            "{from} did not encrypt this token for this host, or one of the two has a new host key. \
            {NEW_TOKEN_ADVICE}"
        )
    })?;

    let mut lines = std::str::from_utf8(&text).unwrap_or_default().lines();
    let mut words = lines.next().unwrap_or_default().split(' ');
    let key = words.next().and_then(|text| Key::parse(text).ok());
    let revocation = |line: &str| {
        let (by, statement) = line.split_once(' ')?;
        let statement =
            Statement::parse(statement).filter(|statement| matches!(statement.claim, Claim::Revoke(_)));
        Some((by.parse().ok()?, statement?))
    };
    let content = TokenContent {
        key: key.ok_or("the token has no key")?,
        address: words.next().unwrap_or_default().to_owned(),
        retired: words
            .filter(|word| is_fingerprint(word))
            .map(str::to_owned)
            .collect(),
        revocations: lines.filter_map(revocation).take(MAX_REVOCATIONS).collect(),
    };

    let own = driver.keys().await.map_err(|stopped| stopped.to_string())?;
    let applies_to = |own: KeySummary| {
        own.fingerprint == content.key.fingerprint() || content.retired.contains(&own.fingerprint.to_string())
    };
    if own.is_some_and(applies_to) {
        Ok(content)
    } else {
        Err(format!(
            "the token is from a different rotation, and does not replace this host's key. {NEW_TOKEN_ADVICE}"
        )
        .into())
    }
}

async fn install(
    hosts: &HostKeys,
    driver: &Handle,
    from: &str,
    content: TokenContent,
    change: impl FnOnce(Key) -> Change,
) -> Result<String, Problem> {
    let stored = hosts.change(|list, today| {
        for (by, revocation) in &content.revocations {
            delivery::store(list, from, *by, revocation, today);
        }
        list.record_primary_keys(content.retired.iter().map(String::as_str));
        Ok(())
    });
    stored.await?;

    info!(target: "agent", "Received the new key {} from {from}", content.key.fingerprint());
    let replaced = driver.change_or_list_local_keys(Some(change(content.key))).await;
    replaced.map_err(|stopped| stopped.to_string())??;
    Ok(content.address)
}

const NEW_TOKEN_ADVICE: &str = "Get a new token with 'fyrd keys token NAME' on a long-standing member, or get the \
    key itself with 'fyrd keys export' on a host that took part in the rotation. Pipe either to 'fyrd keys recover'";

#[cfg(test)]
mod tests {
    use super::*;

    fn token_for(to: &str) -> RecoveryToken {
        RecoveryToken {
            from: "alpha".to_owned(),
            to: to.to_owned(),
            sealed: (0..=255).collect(),
        }
    }

    #[test]
    fn a_token_survives_email_quoting_and_wrapping() {
        let token = token_for("Zürich 2");
        let other = token_for("b");
        let text = token.to_text();
        assert!(text.lines().all(|line| line.len() <= BASE64_LINE_LEN) && contains_token(&text));

        for mail in [
            text.clone(),
            text.replace('\n', "\r\n"),
            format!("Hi,\n\n> {}\n>\n> Bye", text.replace('\n', "\n> ")),
            text.replace(' ', "\u{a0}").replace('-', "\u{2013}"),
            text.replace("-----END FYRD KEY-----", ""),
            format!("  {}", text.replace('\n', "  \n\n  ")),
        ] {
            assert_eq!(RecoveryToken::parse_all(&mail), [Some(token.clone())], "{mail}");
        }

        let both = format!("{text}\n\nb:\n{}\n", other.to_text());
        assert_eq!(RecoveryToken::parse_all(&both), [Some(token), Some(other)]);
    }

    #[test]
    fn a_damaged_token_is_detected() {
        let text = token_for("b").to_text();
        let body = text.find('\n').unwrap() + 1;

        for (at, old) in text
            .char_indices()
            .skip(body)
            .take(200)
            .filter(|(_, old)| *old != '\n')
        {
            let new = if old == 'A' { "B" } else { "A" };
            let mut damaged = text.clone();
            damaged.replace_range(at..=at, new);
            assert_eq!(RecoveryToken::parse_all(&damaged), [None], "{damaged}");
            assert_eq!(RecoveryToken::parse_all(&text[..at]), [None]);
        }

        assert_eq!(
            RecoveryToken::parse_all("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="),
            []
        );
        assert!(!contains_token("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="));
    }

    #[test]
    fn all_base64_lines_of_a_token_are_full_except_the_last() {
        let text = token_for("b").to_text();
        let lengths: Vec<usize> = text.lines().map(str::len).collect();
        assert_eq!(lengths, [24, 64, 64, 64, 64, 64, 38, 22]);
    }

    #[test]
    fn a_token_names_each_replaced_key_once_and_the_latest_revocations() {
        use super::super::list::tests::key;

        let new = Key::from_wire(&[1; 16]).unwrap();
        let mut list = HostList::default();
        list.record_primary_keys(["0000000a", &new.fingerprint().to_string()]);
        let revocation = |number: u32| Statement {
            id: number.into(),
            claim: Claim::Revoke(key(number)),
        };
        // The revocation of the highest key is the latest, so it must displace another one.
        for number in 1..=MAX_REVOCATIONS as u32 {
            delivery::store(&mut list, "a", key(0), &revocation(number), "2026-03-01");
        }
        delivery::store(&mut list, "a", key(0), &revocation(99), "2026-03-02");

        let content = token_plaintext(&list, &new, "10.0.0.1:7946", "0000000a junk 0000000b");
        let lines: Vec<&str> = content.lines().collect();

        assert_eq!(
            lines[0],
            format!("{} 10.0.0.1:7946 0000000b 0000000a ", *new.to_text())
        );
        assert_eq!(lines[1], format!("{} {}", key(0), revocation(99)));
        assert_eq!(lines.len(), 1 + MAX_REVOCATIONS);
    }
}
