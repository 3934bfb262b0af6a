//! Stores the runs for departures while their events are being coalesced. The snapshot lists the members as gone by
//! then, so the next agent would not report them after a crash.
//!
//! See [`crate::events`] for the terms *run* and *departure*.

use std::sync::Arc;

use super::departures::encode;
use super::{Handlers, ReservedRuns};
use fyrd_core::serf::{Event, MemberEventKind};

/// The stored runs for the departures that are being coalesced.
#[derive(Debug, Default)]
pub struct ReservedDepartures(Vec<(MemberEventKind, ReservedRuns)>);

impl ReservedDepartures {
    /// Takes the runs for a coalesced event, to pass them to [`Handlers::handle`].
    pub(crate) fn take(&mut self, event: &Event) -> ReservedRuns {
        let is_for_event = |reserved| matches!(event, Event::Member { kind, .. } if *kind == reserved);
        let index = self.0.iter().position(|(kind, _)| is_for_event(*kind));
        index.map_or_default(|index| self.0.remove(index).1)
    }
}

impl Handlers {
    /// Replaces the `reserved` runs by those for these departures, in one change of the snapshot.
    pub(crate) fn reserve_departures(&self, reserved: &mut ReservedDepartures, departures: Vec<Event>) {
        let own_name = &self.shared.node_name;
        self.shared.edit_stored_runs(|edit| {
            for id in reserved.0.drain(..).flat_map(|(_, runs)| runs.into_ids()) {
                edit.remove(id);
            }

            for departure in departures {
                let Event::Member { kind, mut members } = departure else {
                    continue;
                };
                members.retain(|member| *member.name != **own_name);
                if members.is_empty() {
                    continue;
                }

                let matched = self.matching_handlers(&Arc::new(Event::Member { kind, members }));
                let plain = matched
                    .into_iter()
                    .filter(|(handler, _)| handler.spec.conditions.once.is_none());
                let runs = plain.map(|(handler, part)| {
                    let id = encode(&handler.id, &part, own_name).and_then(|run| edit.add(run));
                    (handler, id)
                });
                reserved.0.push((kind, runs.collect()));
            }
        });
    }
}
