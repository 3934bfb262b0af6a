//! Checks that every queue, map and table stays within its bound, and that temporary entries do not leak.

use std::time::Duration;

use super::lasting::ConditionTimer;
use super::{Checker, HostState, WorldView};
use crate::HostId;
use fyrd_core::bounds::{MAX_ADDRESS_DISPUTES, MAX_RELAYS};
use fyrd_core::node::{HELD_OUTPUT, Node, UNROUTED_MAX};
use fyrd_core::repeats::REPEATS_MAX;
use fyrd_core::serf::{
    CACHED_ANSWER_BYTES_MAX, DEFERRED_BYTES_MAX, EVENT_RING_BYTES_MAX, MAX_OWN_QUERIES, MAX_RECENT_INTENTS,
};

/// Promises that every table and queue of a node stays within its bound. In a calm network, tables for short
/// tasks must also be empty from time to time.
#[derive(Debug, Default)]
pub struct WithinBounds {
    non_empty: ConditionTimer<(HostId, &'static str)>,
}

/// Tables that hold an entry only while a task is in progress. In a calm network, each is empty from time to time,
/// unless it leaks.
const TRANSIENT_TABLES: [&str; 14] = [
    "effects held back",
    "waits for broadcasts",
    "joins under way",
    "swim broadcasts",
    "suspicions",
    "relayed pings",
    "looks at addresses",
    "exchanges",
    "running joins",
    "own queries",
    "open queries",
    "open key queries",
    "intent broadcasts",
    "event broadcasts",
];

/// The transient tables whose entries each wait for a connection attempt.
const DIAL_TABLES: [&str; 3] = ["joins under way", "exchanges", "running joins"];

/// How long a transient table may stay non-empty. This exceeds every stream and query timeout in the profiles, and any
/// burst of broadcasts.
const NON_EMPTY_MAX: Duration = Duration::from_secs(300);

/// The streams allowed per member: one join, and nine pings to check a suspect that refuses connections (the suspect
/// and eight others).
const STREAMS_PER_MEMBER: usize = 10;

/// The number of streams that a gateway holds for one guest.
const STREAMS_PER_GUEST: usize = 128;

/// The highest number of entries in a table. It follows from the bounds of the core and the number of names
/// in this world.
fn bound(table: &str, node: &Node, view: &WorldView<'_>) -> usize {
    let names = view.world.hosts().count();
    let serf = &view.world.config.profile.serf;
    // Queues are cut to their limit only at each check, so they may exceed it for a while.
    let queue = serf.max_queue_depth * 2;

    match table {
        // The driver has taken all effects before a checker looks.
        "effects" | "wishes to swim" => 0,
        "effects held back" => HELD_OUTPUT,
        "messages that wait for an address" => UNROUTED_MAX,
        "swim members" | "suspicions" | "moved members" | "members" | "coordinates" => names,
        // A refutation, one message about each node, and one from before it was forgotten and listed again.
        "swim broadcasts" => 2 * names + 1,
        "relayed pings" => MAX_RELAYS,
        "looks at addresses" => MAX_ADDRESS_DISPUTES,
        "troubles" | "conflicts" => REPEATS_MAX,
        "recent intents" => MAX_RECENT_INTENTS.min(names),
        "bytes of remembered events" | "bytes of held events" => EVENT_RING_BYTES_MAX,
        "bytes of deferred gossip" => DEFERRED_BYTES_MAX,
        "remembered events" | "hashes of events" => serf.event_buffer * names,
        "remembered queries" => serf.query_buffer * names,
        "bytes of cached answers" => CACHED_ANSWER_BYTES_MAX,
        "own queries" => MAX_OWN_QUERIES,
        "intent broadcasts" | "query broadcasts" | "event broadcasts" => queue,
        // One regular exchange and one ping over a stream, and the exchanges of joins, reconnects and large
        // answers. A guest also fetches and answers the streams that wait at its gateway.
        "exchanges" if node.via().is_some() => 32 + STREAMS_PER_MEMBER * names + 2 * STREAMS_PER_GUEST,
        "exchanges" => 32 + STREAMS_PER_MEMBER * names,
        "streams to guests" => STREAMS_PER_GUEST * node.allocated_ports().count(),
        // The timers of some ended relays and suspicions are still set.
        "swim timers" => 64 + 16 * names + MAX_RELAYS + MAX_ADDRESS_DISPUTES,
        "serf timers" => 64 + 2 * MAX_OWN_QUERIES,
        // The number of operations that the users of this world may have under way at a time.
        _ => 256,
    }
}

impl Checker for WithinBounds {
    fn promise(&self) -> &'static str {
        "every queue, map and table stays within its bound"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        // While hosts come and go, suspicions can follow each other without a break.
        let timeouts = view.timeouts.detect;
        let is_settled = |state: &HostState| view.now.since(state.since) > timeouts;
        let settled = view.standings.iter().all(is_settled);

        for id in view.world.hosts() {
            let Some(node) = view.world.host(id).node() else {
                continue;
            };
            view.count(1);
            let stats = node.stats();
            let is_alone = stats.members - stats.failed - stats.left <= 1;
            let dials = view.world.host(id).transport.exchanges.values();
            let dials = dials.filter(|dial| view.now <= dial.deadline).count();
            for (table, len) in node.lengths() {
                let bound = bound(table, node, view);
                if len > bound {
                    report.push(format!(
                        "{} holds {len} {table}, at most {bound} may be",
                        view.name(id)
                    ));
                }

                // A node that is alone keeps its broadcasts until another node joins.
                let waits_for_first_peer = is_alone && table.ends_with("broadcasts");
                // Dials to silent hosts can overlap for as long as these hosts are seeds or failed members.
                let waits_for_peers = DIAL_TABLES.contains(&table) && len <= dials;
                let has_cause =
                    waits_for_first_peer || waits_for_peers || (table == "suspicions" && !settled);
                if len > 0 && TRANSIENT_TABLES.contains(&table) && !has_cause {
                    self.non_empty.note((id, table));
                }
            }
        }

        if view.calm_since.is_none() {
            self.non_empty.clear();
            return;
        }
        for (id, table) in self.non_empty.take_overdue(view.now, NON_EMPTY_MAX) {
            report.push(format!(
                "{}: {table} were never empty for {NON_EMPTY_MAX:?}",
                view.name(id)
            ));
        }
    }
}
