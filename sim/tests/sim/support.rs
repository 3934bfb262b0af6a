//! Helpers for the tests of all subjects. Each file keeps its own payloads and `cluster` function, because these decide
//! what its seeds reach.

use std::ops::Range;
use std::time::Duration;

use fyrd_core::serf::Command;
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::SerfMessage;
use fyrd_keys::{Cipher, Key};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

/// The IP and UDP headers.
const DATAGRAM_OVERHEAD: u64 = 28;

/// The IP and TCP headers of the ten segments of a short connection.
const STREAM_OVERHEAD: u64 = 520;

pub(crate) fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub(crate) fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) fn key(number: u8) -> Key {
    Key::from_bytes(Cipher::Aes256Gcm, &[number; 32]).expect("a key")
}

/// The command to send an event that is never coalesced.
pub(crate) fn user_event(name: &str, payload: impl Into<Vec<u8>>) -> Command {
    Command::UserEvent {
        name: name.to_owned(),
        payload: payload.into(),
        coalesce: false,
    }
}

/// An encrypted world whose links have a delay of 60 ms, and lose 2 % of the packets.
pub(crate) fn lossy_world(seed: u64, profile: &str) -> World {
    World::new(WorldConfig {
        key: Some(key(1)),
        profile: Profile::builtin(profile).unwrap(),
        link: Link::steady(millis(60)).losing(0.02),
        ..WorldConfig::new(seed)
    })
}

pub(crate) fn unreliable_link() -> Link {
    Link {
        loss: 0.25,
        duplicate: 0.25,
        reorder: 0.25,
        ..Link::default()
    }
}

/// The names of the user events that a host has delivered, in order.
pub(crate) fn delivered_names(world: &World, host: HostId) -> Vec<String> {
    let events = world.host(host).user_events();
    events.into_iter().map(|(name, _)| name).collect()
}

pub(crate) fn encode_serf(message: &SerfMessage<'_>) -> Vec<u8> {
    let mut plain = vec![8];
    message.encode(&mut plain);
    plain
}

pub(crate) fn bytes_sent(world: &World) -> u64 {
    let of = |host| {
        let sent = world.host(host).counters();
        let headers = sent.datagrams_sent * DATAGRAM_OVERHEAD + sent.streams_dialled * STREAM_OVERHEAD;
        sent.bytes_sent + sent.stream_bytes_sent + headers
    };
    world.hosts().map(of).sum()
}

/// The seeds in `FYRD_SEEDS`: a range such as `20..40`, or a number of seeds from `first` on.
pub(crate) fn chosen_seeds(first: u64) -> Option<Range<u64>> {
    let text = std::env::var("FYRD_SEEDS").ok()?;
    let number = |part: &str| -> u64 {
        part.parse()
            .unwrap_or_else(|_| panic!("FYRD_SEEDS={text} must be a number, or a range such as 20..40"))
    };
    Some(match text.split_once("..") {
        Some((start, end)) => number(start)..number(end),
        None => first..first + number(&text),
    })
}
