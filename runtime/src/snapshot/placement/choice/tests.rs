//! The situations in which an agent looks for its default snapshot. Keys are numbers. Unless a row says otherwise, the
//! agent and each snapshot are `a` at 10.0.0.1:7946 on machine `m`, the agent has the key 1, and it was replaced by 2.

use std::path::Path;
use std::time::{Duration, SystemTime};

use fyrd_keys::{Cipher, Key, Keyring};

use super::*;
use crate::snapshot::placement::AgentIdentity;
use crate::snapshot::placement::card::Card;

/// The agent, the snapshots with the oldest first, and the outcome. Snapshots are named `A`, `B` and so on.
#[rustfmt::skip]
const SITUATIONS: &[(&str, &[&str], &str)] = &[
    // The agent's own snapshot.
    ("", &[], "new"),
    ("", &[""], "A"),
    ("key=2", &[""], "A"),
    ("key=2", &["keys=123"], "A"),
    ("ip=2 machine=n", &[""], "A"),
    ("file=2", &["opens="], "A"),
    ("", &["ip=2", ""], "B"),
    ("", &["", "ip=2"], "A"),
    ("", &["ip=2", "ip=3"], "B"),
    ("", &["", "user"], "A"),
    ("", &["locked"], "A"),
    ("", &["", "port=1", "label=x"], "A"),
    ("", &["moved"], "A"),
    ("", &["keys=21 ring=1"], "A"),
    // Refusals.
    ("none", &[""], "no key A"),
    ("none", &["missing"], "no key A"),
    ("none", &["port=1"], "new"),
    ("none off", &[""], "new"),
    ("port=1", &[""], "port or label A"),
    ("label=x", &[""], "port or label A"),
    ("file=2 port=1", &[""], "port or label A"),
    ("", &["port=1", "name=b"], "port or label A"),
    ("key=9 port=1", &[""], "new"),
    ("", &["user"], "user A"),
    ("", &["read-only elsewhere"], "read-only A"),
    ("", &["read-only"], "A"),
    ("", &["elsewhere"], "A"),
    ("vacant", &["read-only elsewhere"], "A"),
    ("", &["missing"], "missing A"),
    ("key=9", &["missing"], "missing A"),
    ("", &["unreadable"], "unreadable"),
    ("", &["", "name=b ip=2 unreadable"], "A"),
    // A key that is out of date.
    ("", &["opens=2"], "replaced A"),
    ("key=2", &["keys=123 opens=3"], "replaced A"),
    ("", &["keys=123 ring=2 opens=12"], "replaced A"),
    ("", &["opens=2", "name=b ip=2"], "replaced A"),
    ("file=1", &["opens="], "A"),
    // A crash in a key change, between the card and the keyring.
    ("", &["ring=12"], "A"),
    ("", &["keys=1 ring=2"], "A"),
    // Another name.
    ("name=b", &[""], "A"),
    ("name=b", &["machine="], "A"),
    ("name=b ip=2", &["gone"], "A"),
    ("name=b ip=2", &["gone machine="], "new, keys of A"),
    ("name=b", &["missing"], "missing A"),
    ("name=b ip=2", &[""], "new, keys of A"),
    ("name=b port=1", &[""], "new, keys of A"),
    ("name=b label=x", &[""], "new, keys of A"),
    ("name=b machine=n", &[""], "new, keys of A"),
    ("name=b machine=", &[""], "new, keys of A"),
    ("name=b", &["locked"], "new, keys of A"),
    ("name=b", &["read-only"], "new, keys of A"),
    ("name=b", &["user"], "replaced A"),
    // A new member.
    ("name=c port=1", &["keys=1"], "new"),
    ("name=c port=1 key=2", &[""], "new"),
    ("name=c port=1 file=1", &[""], "new"),
    ("name=c port=1", &["keys=1", "name=b keys=123", "name=d"], "new, keys of B"),
    ("name=c port=1", &["opens=2"], "replaced A"),
    ("name=c port=1", &["", "name=b keys=123 opens=3"], "replaced A"),
    ("name=c port=1", &["", "name=b keys=13"], "replaced A"),
    ("name=c port=1", &["exposed"], "replaced A"),
    // A rotation that was rolled back while another agent was off.
    ("name=c port=1", &["", "name=b keys=21"], "new"),
    ("name=c port=1", &["name=b keys=21", ""], "replaced B"),
    ("name=c port=1", &["keys=13", "name=b keys=21"], "new, keys of A"),
    // A host that was off during its neighbour's rotation.
    ("", &["keys=1", "name=b ip=2 lists"], "A, keys of B"),
    ("", &["keys=1", "name=b ip=2"], "A"),
    ("", &["keys=1 ring=12", "name=b ip=2 lists"], "A"),
    ("", &["keys=21 ring=1", "name=b ip=2 lists"], "A"),
    ("", &["keys=1", "name=b ip=2 lists exposed"], "A"),
    // An unknown key.
    ("key=9", &[""], "new unless A"),
    ("file=9", &["", ""], "new unless B"),
    ("key=9 vacant", &[""], "new unless A"),
    ("key=9", &["name=b"], "new"),
    ("key=9", &["locked"], "new"),
    ("key=9", &["user"], "new"),
    ("key=2", &["keys=1", "name=b ip=2"], "new unless A"),
    ("key=2", &["keys=1", "name=b ip=2 keys=123"], "new, keys of B"),
    // A snapshot setting.
    ("vacant", &[""], "A"),
    ("vacant name=b", &[""], "A"),
    ("vacant ip=2", &[""], "A"),
    ("vacant", &["moved"], "A"),
    ("vacant", &["locked"], "A"),
    ("vacant", &["missing"], "missing A"),
    ("vacant name=b port=1 none", &["missing target"], "missing A"),
    ("vacant port=1", &[""], "replaced A"),
    ("vacant port=1 key=2", &[""], "new"),
    ("vacant ip=2", &["keys=1 moved"], "new"),
    ("vacant ip=2", &["keys=1 locked"], "new"),
    ("vacant", &["keys=1 user"], "new"),
    ("occupied", &["opens=2"], "A"),
    ("occupied ip=2", &["moved"], "new"),
    ("occupied port=1", &[""], "new"),
    ("off", &[""], "A, keys of A"),
    ("off", &["keys=1"], "A"),
    ("off", &["opens=2"], "replaced A"),
    ("off name=b", &[""], "new, keys of A"),
];

#[test]
fn each_situation_selects_the_expected_snapshot_and_keys() {
    for (agent, snapshots, expected) in SITUATIONS {
        let start = start(agent);
        let candidate = |(index, text): (usize, &&str)| candidate(index, text, &start);
        let found: Vec<Candidate> = snapshots.iter().enumerate().map(candidate).collect();
        assert_eq!(
            describe(choose(&start, &found)),
            *expected,
            "{agent:?} beside {snapshots:?}"
        );
    }
}

fn value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.split(' ')
        .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

fn has(text: &str, flag: &str) -> bool {
    text.split(' ').any(|word| word == flag)
}

fn keys(digits: &str) -> Vec<Key> {
    let key = |digit| Key::from_bytes(Cipher::Aes256Gcm, &[digit; 32]).unwrap();
    digits.bytes().map(key).collect()
}

fn identity(text: &str) -> AgentIdentity {
    let ip = value(text, "ip").unwrap_or("1");
    let port = value(text, "port").unwrap_or("7946");
    let machine = value(text, "machine").unwrap_or("m");
    AgentIdentity {
        node: value(text, "name").unwrap_or("a").to_owned(),
        address: format!("10.0.0.{ip}:{port}").parse().unwrap(),
        label: value(text, "label").unwrap_or("").to_owned(),
        machine: (!machine.is_empty()).then(|| machine.to_owned()),
    }
}

fn start(text: &str) -> Start {
    let keys = match value(text, "file") {
        _ if has(text, "none") => ConfiguredKeys::None,
        Some(file) => ConfiguredKeys::File(Keyring::from_keys(keys(file)).unwrap()),
        None => ConfiguredKeys::Key(keys(value(text, "key").unwrap_or("1")).remove(0)),
    };
    let setting = if has(text, "vacant") {
        Setting::Vacant("target".into())
    } else if has(text, "occupied") {
        Setting::Occupied("target".into())
    } else if has(text, "off") {
        Setting::Off
    } else {
        Setting::Default
    };
    Start {
        agent: identity(text),
        keys,
        setting,
        ignores_locks: false,
    }
}

/// `keys` are the primary keys on the card. The stored keyring has the last of them, or `ring`, and all of them open it, or
/// `opens`.
fn candidate(index: usize, text: &str, start: &Start) -> Candidate {
    let history = value(text, "keys").unwrap_or("12");
    let card = Card {
        keys: keys(history)
            .iter()
            .map(|key| key.fingerprint().to_string())
            .collect(),
        ..Card::new(&identity(text))
    };
    let name = char::from(b'A' + index as u8).to_string();
    let mut candidate = Candidate::new(Path::new(&name), card, &start.agent);

    match &start.keys {
        ConfiguredKeys::None => {}
        ConfiguredKeys::File(ring) => candidate.has_had_key = keys(history).contains(ring.primary()),
        ConfiguredKeys::Key(key) => {
            candidate.has_had_key = keys(history).contains(key);
            let last = (history.len() > 1).then(|| &history[history.len() - 1..]);
            if keys(value(text, "opens").unwrap_or(history)).contains(key) {
                let ring = value(text, "ring").or(last);
                candidate.keyring = ring.map(|ring| Keyring::from_keys(keys(ring)).unwrap());
            }
        }
    }

    candidate.is_missing = has(text, "missing");
    if has(text, "target") {
        candidate.path = "target".into();
    } else if candidate.is_missing || has(text, "moved") {
        candidate.path = Path::new("moved").join(name);
    }
    candidate.keyring_error = has(text, "unreadable").then(String::new);
    candidate.written = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(index as u64));
    candidate.is_locked = has(text, "locked");
    candidate.is_another_users = has(text, "user");
    candidate.is_writable = !has(text, "read-only");
    candidate.is_in_own_directory = !has(text, "elsewhere");
    candidate.has_local_address = !has(text, "gone");
    candidate.is_exposed = has(text, "exposed");
    candidate.lists_agent = has(text, "lists");
    candidate
}

fn describe(outcome: Result<Choice<'_>, Refusal>) -> String {
    let choice = match outcome {
        Ok(choice) => choice,
        Err(Refusal::NoKey(path)) => return format!("no key {}", path.display()),
        Err(Refusal::Missing { entry, .. }) => return format!("missing {}", entry.display()),
        Err(Refusal::AnotherUsers(path)) => return format!("user {}", path.display()),
        Err(Refusal::ReadOnly(path)) => return format!("read-only {}", path.display()),
        Err(Refusal::OtherPortOrLabel(path, _)) => return format!("port or label {}", path.display()),
        Err(Refusal::ReplacedKey(path)) => return format!("replaced {}", path.display()),
        Err(Refusal::UnreadableKeyring(_)) => return "unreadable".to_owned(),
    };

    let name = |candidate: &Candidate| candidate.entry.display().to_string();
    let mut text = choice.own.map_or("new".to_owned(), name);
    if let Some(unconfirmed) = choice.unconfirmed {
        text += &format!(" unless {}", name(unconfirmed));
    }
    if let Some(source) = choice.keys_from {
        text += &format!(", keys of {}", name(source));
    }
    text
}
