//! Scenario tests of the member list, driven through the whole Serf layer.

mod failures;
mod intents;
mod key_holders;
mod listed_since;
mod rejoin_wait;
mod restart;
mod status;

use std::time::Duration;

use crate::serf::MemberStatus::{self, Alive, Failed, Leaving, Left};
use crate::serf::memory::{MemberRecord, PersistedState};
use crate::serf::testing::{START, TestNode, facts_of, facts_with_tags, millis, secs};
use crate::swim::delegate::Delegate;
use crate::swim::queue::Token;
use crate::wire::{PushPullState, WireFailure};

/// The time after which [`cluster`] reaps a failed member. It reaps a left one after twice that time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1800);

/// A node that has joined these members, and whose dials are ignored.
fn cluster(names: &[&str]) -> TestNode {
    restored(&[]).joined(names)
}

/// A node whose snapshot has these members.
fn restored(members: &[MemberRecord]) -> TestNode {
    let persisted = PersistedState {
        members: members.to_vec(),
        ..PersistedState::default()
    };
    let node = TestNode::start(&persisted, |config| {
        config.profile.serf.reconnect_timeout = RECONNECT_TIMEOUT;
        config.profile.serf.tombstone_timeout = 2 * RECONNECT_TIMEOUT;
    });
    node.ignoring(&["dial"])
}

/// A snapshot record whose status has not changed for 100 s.
fn record(name: &str, status: MemberStatus, status_ltime: u64) -> MemberRecord {
    MemberRecord {
        facts: facts_of(name),
        incarnation: 3,
        status,
        status_ltime,
        since: START - secs(100),
        listed_since: None,
    }
}

/// A failure of 100 s ago, as a peer reports it.
fn failure(name: &str, ltime: u64) -> WireFailure<'_> {
    WireFailure {
        name,
        addr: &[10, 0, 0, 9],
        port: 7946,
        age: 100,
        ltime,
        ..WireFailure::default()
    }
}

/// The tombstone of a `force-leave`.
fn tombstone(name: &str, ltime: u64) -> WireFailure<'_> {
    WireFailure {
        is_cleared: true,
        ..failure(name, ltime)
    }
}

fn prune_tombstone(name: &str, ltime: u64) -> WireFailure<'_> {
    WireFailure {
        is_pruned: true,
        ..tombstone(name, ltime)
    }
}

/// A push/pull that lists one member as left.
fn state_with_left(name: &str, ltime: u64) -> PushPullState<'_> {
    PushPullState {
        left_members: vec![name],
        ..state_with_intent(name, ltime)
    }
}

fn state_with_intent(name: &str, ltime: u64) -> PushPullState<'_> {
    PushPullState {
        status_ltimes: vec![(name, ltime)],
        ..PushPullState::default()
    }
}

/// Runs an input, and returns true if readers of the member list are told to read it again.
fn changes_version(node: &mut TestNode, input: impl FnOnce(&mut TestNode)) -> bool {
    let before = node.serf.members_version();
    input(node);
    node.serf.members_version() > before
}

/// The members that get the default rejoin wait.
fn recently_left(node: &TestNode) -> Vec<String> {
    let names = node.serf.left_within(node.now, super::REJOIN_WAIT);
    names.map(ToString::to_string).collect()
}
