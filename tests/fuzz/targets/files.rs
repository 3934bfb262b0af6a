//! Files of users: configuration, profiles, keyrings, snapshots of Serf.

use std::path::Path;

use fyrd_agent::daemon::config::decode;
use fyrd_agent::daemon::config::options::Options;
use fyrd_core::bounds::MAX_MEMBERS;
use fyrd_core::node::Node;
use fyrd_core::serf::lamport::MAX_LTIME;
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_keys::{MAX_KEYS, file};
use fyrd_runtime::snapshot;
use fyrd_runtime::snapshot::serf_text::{
    self, Imported, MAX_LINE_WARNINGS, MAX_QUOTED_BYTES, ReadOptions, Warnings,
};

use super::node::config_of;

/// Timers of a profile that are followed: enough for each of them to come twice.
const TICKS: usize = 64;

/// A configuration file.
pub fn config(input: &[u8]) {
    let options = match decode::decode(input) {
        Ok(options) => options,
        Err(reason) => {
            assert!(!reason.to_string().is_empty());
            return;
        }
    };
    // Laid over nothing, it is what it was; laid over itself, its lists are there twice and no more.
    let mut merged = Options::default();
    merged.merge(options.clone());
    assert_eq!(merged, options);
    merged.merge(options.clone());
    assert_eq!(merged.start_join.len(), 2 * options.start_join.len());
    assert_eq!(merged.tags, options.tags);
    for secret in [&options.encrypt_key, &options.rpc_auth] {
        assert!(["none", "***"].contains(&format!("{secret:?}").as_str()));
    }
}

/// A profile: whatever is taken must make a node that runs.
pub fn profile(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };
    let profile = match Profile::parse("fuzzed.toml", text) {
        Ok(profile) => profile,
        Err(error) => {
            let error = error.to_string();
            assert!(error.starts_with("profile 'fuzzed.toml': "), "{error}");
            assert!(!error.contains('\n'), "one line: {error}");
            return;
        }
    };
    let mut now = Time::ZERO;
    let Ok(mut node) = Node::new(config_of(profile, 1), now) else {
        return;
    };
    for _ in 0..TICKS {
        while node.poll_outgoing().is_some() {}
        let Some(next) = node.next_deadline() else { return };
        now = now.max(next);
        node.handle_timeout(now);
        let next = node.next_deadline();
        assert!(
            next.is_none_or(|next| next > now),
            "a timer of {now:?} is due again at {next:?}"
        );
    }
}

/// A keyring file.
pub fn keyring(input: &[u8]) {
    let path = Path::new("keyring.json");
    let Ok(ring) = file::parse(input, path) else {
        return;
    };
    assert!((1..=MAX_KEYS).contains(&ring.len()));
    let json = file::to_json(&ring);
    let again = file::parse(json.as_bytes(), path).expect("what we write can be read");
    assert!(again.keys().eq(ring.keys()));
    assert!(json.len() as u64 <= file::MAX_FILE_LEN);
    let shown = format!("{ring:?}");
    for key in ring.keys() {
        assert!(!shown.contains(key.to_text().as_str()), "a key is shown");
    }
}

/// Serf's text snapshot: what is read can be written, and is the same when it is read again.
pub fn snapshot(input: &[u8]) {
    for rejoin_after_leave in [false, true] {
        let reading = ReadOptions {
            node: Some("self"),
            rejoin_after_leave,
            now: Time::from_nanos(1 << 60),
        };
        let imported = serf_text::parse(input, reading);
        check_imported(&imported, input);
        // A leave that is overlooked now must not forget the members next time either.
        let exported = serf_text::write(&imported.memory, false);
        assert!(exported.left_out.is_empty(), "{:?}", exported.left_out);
        let again = serf_text::parse(exported.text.as_bytes(), reading);
        assert_eq!(again.warnings, Warnings::default());
        assert_eq!(again.memory.marks, imported.memory.marks);
        assert_eq!(places(&again), places(&imported));
    }
}

/// The log of a snapshot. Its frames get the right checksums first, or the reader would skip them all.
pub fn log(input: &[u8]) {
    let Some(contents) = snapshot::read_log(&with_checksums(input), Time::from_nanos(1 << 60)) else {
        return;
    };
    let persisted = &contents.memory;
    assert!(persisted.members.len() <= MAX_MEMBERS.min(input.len()));
    assert!(persisted.events.len() + persisted.queries.len() <= input.len());
    let marks = persisted.marks;
    assert!(
        persisted
            .members
            .iter()
            .all(|member| member.status_ltime > MAX_LTIME || member.status_ltime < marks.member)
    );
    assert!(
        persisted
            .events
            .iter()
            .all(|event| event.ltime > MAX_LTIME || event.ltime < marks.event)
    );
    assert!(
        persisted
            .queries
            .iter()
            .all(|query| query.0 > MAX_LTIME || query.0 < marks.query)
    );
}

fn with_checksums(log: &[u8]) -> Vec<u8> {
    let mut log = log.to_vec();
    let mut at = 0;
    while let Some(frame) = log.get_mut(at..)
        && let Some((head, body)) = frame.split_at_mut_checked(12)
    {
        let len = u32::from_be_bytes([head[4], head[5], head[6], head[7]]) as usize;
        if !head.starts_with(b"Fyrd") || len > body.len() {
            break;
        }
        head[8..].copy_from_slice(&crc32fast::hash(&body[..len]).to_be_bytes());
        at += 12 + len;
    }
    log
}

fn check_imported(imported: &Imported, input: &[u8]) {
    let lines = input.split_inclusive(|byte| *byte == b'\n').count();
    assert!(imported.known_lines + imported.warnings.texts.len() <= 2 * lines);
    assert!(imported.warnings.texts.len() <= MAX_LINE_WARNINGS);
    for text in &imported.warnings.texts {
        assert!(
            !text.contains('\n') && text.len() <= 16 * MAX_QUOTED_BYTES,
            "{text}"
        );
    }
    let marks = &imported.memory.marks;
    for clock in [marks.member, marks.event, marks.query] {
        assert!((1..=MAX_LTIME + 1).contains(&clock));
    }
    let members = &imported.memory.members;
    assert!(members.len() <= lines.min(MAX_MEMBERS));
    assert!(members.is_sorted_by(|a, b| a.since > b.since), "newest first");
    assert!(members.iter().all(|member| &*member.facts.name != "self"));
}

fn places(imported: &Imported) -> Vec<(String, std::net::SocketAddr)> {
    let members = imported.memory.members.iter();
    members
        .map(|member| (member.facts.name.to_string(), member.facts.socket()))
        .collect()
}
