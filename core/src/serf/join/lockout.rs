//! Chooses the hosts on which a locked-out node tries a key, and joins one of them afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use rand::seq::SliceRandom;

use super::{Dialer, JOIN_AFTER_LEAVE_ERROR, JoinPurpose, unnamed_contact};
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::serf::types::{Answer, CommandId, MemberStatus};
use crate::swim::delegate::Contact;

impl Dialer {
    /// Each known address once, in this order: `preferred`, hosts that have refused this node's key, seeds, members,
    /// and members that have left.
    pub fn known_hosts(
        &self,
        cx: &mut Context,
        members: &MemberList,
        preferred: Vec<SocketAddr>,
    ) -> Vec<Contact> {
        let listed = members.iter().map(|entry| (&entry.facts, entry.status));
        let unlisted = members.missing_since_restart().chain(members.lost_members());
        let mut known: Vec<_> = listed
            .chain(unlisted.map(|record| (&record.facts, record.status)))
            .collect();
        // With a random order, one site that is down cannot use up a probe, and a second probe tries other hosts.
        known.shuffle(&mut cx.rng);
        known.sort_by_key(|(_, status)| *status == MemberStatus::Left);

        // A member's address may belong to another cluster by now, so its name is checked. A seed can have any name.
        let mut names = BTreeMap::new();
        for (facts, _) in &known {
            names.entry(facts.socket()).or_insert(&facts.name);
        }
        for seed in &self.resolved_seeds {
            names.remove(seed);
        }

        let mut seen = BTreeSet::new();
        preferred
            .into_iter()
            .chain(self.refusals.addresses())
            .chain(self.resolved_seeds.iter().copied())
            .chain(known.iter().map(|(facts, _)| facts.socket()))
            .filter(|addr| seen.insert(*addr))
            .map(|addr| Contact {
                addr,
                name: names.get(&addr).map(|name| Arc::clone(name)),
            })
            .collect()
    }

    /// Joins a host of this node's own cluster for a user.
    pub fn join_after_lockout(&mut self, cx: &mut Context, id: CommandId, host: SocketAddr) {
        if cx.is_leaving {
            cx.answer_command(id, Answer::Failed(JOIN_AFTER_LEAVE_ERROR.to_owned()));
            return;
        }

        self.start_join(cx, JoinPurpose::AfterLockout(id), vec![unnamed_contact(host)]);
    }
}
