//! Compares the install IDs in a peer's member list with those of the last run, to tell former members from reinstalled
//! hosts with their names (docs/internals/user-events.md#reinstalled-hosts).
//!
//! The IDs come from the peer's list, not from this node's. A reinstalled host starts again at incarnation 1, so this
//! node keeps the old entry of a failed or left member until the new host has refuted it.

use std::collections::BTreeMap;
use std::sync::Arc;

use tracing::warn;

use crate::swim::members::State;
use crate::wire::{InstallId, PushNodeState};

/// The members of the last run by name, each with its install ID if it had one.
pub(super) type FormerMembers = BTreeMap<Arc<str>, Option<InstallId>>;

/// What the member lists of peers show about the members of the last run.
#[derive(Debug, Default)]
pub(super) struct Installs {
    /// The first former member that a peer has listed with another ID. It is kept for later push/pulls, which may have
    /// only a part of the list.
    reinstalled: Option<Arc<str>>,
    /// The number of live former members with the same ID in the latest list.
    pub unchanged_count: usize,
    /// True if the latest list has a live former member that lacks an ID now, or did in the last run.
    has_member_without_id: bool,
    has_warned: bool,
}

impl Installs {
    /// Compares a peer's member list with the members of the last run.
    pub fn compare(&mut self, former: &FormerMembers, nodes: &[PushNodeState<'_>]) {
        self.unchanged_count = 0;
        self.has_member_without_id = false;

        for node in nodes {
            let Some((name, former_id)) = former.get_key_value(node.name) else {
                continue;
            };
            let is_live = node.state < State::Dead.code();
            match former_id.zip(InstallId::of(node.meta)) {
                Some((before, now)) if before == now => self.unchanged_count += usize::from(is_live),
                Some(_) => {
                    self.reinstalled.get_or_insert_with(|| Arc::clone(name));
                }
                None => self.has_member_without_id |= is_live,
            }
        }
    }

    /// Returns true if former members were reinstalled, and the latest list has no live one that may be the original.
    pub fn are_all_reinstalled(&self) -> bool {
        self.reinstalled.is_some() && self.unchanged_count == 0 && !self.has_member_without_id
    }

    /// Logs that this number of stored events is withheld from reinstalled hosts, once in a run.
    pub fn warn_of_withheld_events(&mut self, count: usize) {
        if let Some(name) = &self.reinstalled
            && !std::mem::replace(&mut self.has_warned, true)
        {
            warn!(
                target: "serf",
                "Not passing on the user events in the snapshot ({count}): the members that this node remembers, such \
                 as {name}, were reinstalled or have lost their snapshots. If they need one of these events, send it \
                 again"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::encode_tags;

    /// A member in a peer's list: its name, its install ID and its state.
    type Listed = (&'static str, Option<u64>, State);

    /// Compares these lists in turn with a last run in which `a` and `b` had the IDs 1 and 2, and `serf` had none.
    fn are_all_reinstalled(lists: &[&[Listed]]) -> bool {
        let former = [("a", Some(1)), ("b", Some(2)), ("serf", None)];
        let former = former.map(|(name, id)| (name.into(), id.map(InstallId))).into();
        let encode = |(_, id, _): &Listed| {
            let mut meta = Vec::new();
            encode_tags([("role", "web")], &mut meta);
            if let Some(id) = id {
                InstallId(*id).append_to(&mut meta);
            }
            meta
        };

        let mut installs = Installs::default();
        for list in lists {
            let metas: Vec<_> = list.iter().map(encode).collect();
            let nodes = list
                .iter()
                .zip(&metas)
                .map(|((name, _, state), meta)| PushNodeState {
                    name,
                    addr: &[],
                    port: 0,
                    meta,
                    incarnation: 1,
                    state: state.code(),
                    vsn: &[],
                });
            installs.compare(&former, &nodes.collect::<Vec<_>>());
        }
        installs.are_all_reinstalled()
    }

    #[test]
    fn only_a_live_former_member_that_may_be_the_original_outweighs_a_reinstalled_one() {
        let reinstalled = ("a", Some(9), State::Alive);
        for (other, expected) in [
            (("b", Some(8), State::Alive), true),
            (("new", Some(2), State::Alive), true),
            (("b", Some(2), State::Dead), true),
            (("serf", None, State::Left), true),
            (("b", Some(2), State::Alive), false),
            (("b", Some(2), State::Suspect), false),
            (("b", None, State::Alive), false),
            (("serf", Some(7), State::Alive), false),
        ] {
            assert_eq!(
                are_all_reinstalled(&[&[reinstalled, other]]),
                expected,
                "{other:?}"
            );
        }
    }

    #[test]
    fn a_reinstalled_member_still_counts_in_a_later_partial_list() {
        assert!(!are_all_reinstalled(&[&[]]));
        assert!(are_all_reinstalled(&[&[("a", Some(9), State::Alive)], &[]]));
    }
}
