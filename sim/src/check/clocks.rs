//! Checks that incarnation and Lamport times never become lower.

use std::collections::BTreeMap;

use super::{Checker, WorldView};
use crate::HostId;

/// Promises that the incarnation and the Lamport times of a node never become lower.
///
/// A node with a store must continue with the state on its disk after a restart. A node without a store
/// starts from zero.
#[derive(Debug, Default)]
pub struct MonotonicClocks {
    /// Each host's clocks at the last check.
    known: BTreeMap<HostId, HostClocks>,
}

/// A host's clocks in memory and on disk, in the order of [`CLOCKS`].
#[derive(Debug)]
struct HostClocks {
    life: u32,
    in_memory: [u64; 4],
    stored: [u64; 4],
}

const CLOCKS: [&str; 4] = ["incarnation", "member time", "event time", "query time"];

impl Checker for MonotonicClocks {
    fn promise(&self) -> &'static str {
        "incarnation and Lamport times never run back"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        for id in view.world.hosts() {
            let Some(node) = view.world.host(id).node() else {
                continue;
            };

            let stats = node.stats();
            let times = [
                u64::from(node.incarnation()),
                stats.member_time,
                stats.event_time,
                stats.query_time,
            ];
            let life = view.host_state(id).life;
            let marks = view.world.host(id).store.flushed();
            let stored = [
                u64::from(marks.incarnation),
                marks.member,
                marks.event,
                marks.query,
            ];

            let clocks = HostClocks {
                life,
                in_memory: times,
                stored,
            };
            let before = match self.known.insert(id, clocks) {
                Some(last) if last.life == life => last.in_memory,
                Some(last) if view.world.host(id).config.records => last.stored,
                _ => continue,
            };
            view.count(1);
            for ((what, before), time) in CLOCKS.iter().zip(before).zip(times) {
                if time < before {
                    report.push(format!(
                        "the {what} of {} went from {before} to {time}",
                        view.name(id)
                    ));
                }
            }
        }
    }
}
