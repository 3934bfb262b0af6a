//! What the SWIM layer reports about the members and about this node. Nothing here changes its state.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Swim;
use crate::envelope::Mismatch;
use crate::swim::members::{Members, Record};
use crate::time::Time;

impl Swim {
    /// The list of members. It includes members that are gone, for a while.
    pub fn members(&self) -> &Members {
        &self.detector.liveness.view.members
    }

    /// The record of this node itself.
    pub(crate) fn own_record(&self) -> Option<&Record> {
        self.members().own()
    }

    /// The incarnation of this node.
    pub fn incarnation(&self) -> u32 {
        self.members().own_incarnation()
    }

    /// Returns true if another node is listed as alive or suspect.
    pub(crate) fn has_peers(&self) -> bool {
        self.members().has_others()
    }

    /// The number of listed members in each state, in the order of [`State`](crate::swim::members::State). Members
    /// that are gone are listed for a while.
    pub(crate) fn member_counts_by_state(&self) -> [usize; 4] {
        let mut counts = [0; 4];
        for record in self.members().iter() {
            counts[usize::from(record.state.code())] += 1;
        }
        counts
    }

    /// Returns true if all other live members run Fyrd, as far as their acks show.
    pub(crate) fn all_peers_run_fyrd(&self) -> bool {
        self.detector.all_peers_run_fyrd()
    }

    /// Whether another node with this node's name has answered; `None` while that check is still running.
    pub(crate) fn has_name_conflict(&self) -> Option<bool> {
        self.detector.liveness.disputes.has_rival(self.members().me())
    }

    /// The last node that could not be joined because its encryption differs.
    pub(crate) fn encryption_mismatch(&self) -> Option<(SocketAddr, Mismatch)> {
        self.detector.joins.mismatch
    }

    /// Returns true if this node seems to be isolated from most of the cluster, or if no member reaches its
    /// address.
    pub fn is_isolated(&self) -> bool {
        self.detector.liveness.isolation.is_isolated() || self.path.address_selector.is_unreachable()
    }

    /// Returns true if this node is isolated together with at least one other member.
    pub(crate) fn is_in_minority(&self, now: Time, interval: Duration) -> bool {
        self.detector.liveness.isolation.is_in_minority(now, interval)
            && !self.path.address_selector.is_unreachable()
    }

    /// The number of recent suspect and dead messages about this node, or 0 if they are too few to suggest a
    /// fault of this host.
    pub(crate) fn recent_accusations(&self) -> usize {
        let liveness = &self.detector.liveness;
        let heard = liveness.isolation.last_heard();
        liveness.accusations.count(heard, self.members().len() - 1)
    }

    pub(crate) fn outages_after(&self, number: u64) -> Vec<crate::swim::Outage> {
        self.detector.liveness.outages.after(number)
    }

    /// What this node knows about the sites of the cluster.
    pub(crate) fn sites(&self) -> &crate::swim::sites::Sites {
        &self.detector.liveness.view.sites
    }

    /// The names of the members whose round-trip times suggest that their site tag is wrong.
    pub(crate) fn members_with_wrong_site(&self) -> Vec<Arc<str>> {
        let view = &self.detector.liveness.view;
        view.sites.misplaced(&view.members)
    }

    /// The name and length of each internal table and queue, for statistics.
    pub fn lengths(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let nearby = ("addresses for hosts near a member", self.near_addresses().len());
        self.detector
            .lengths()
            .chain([nearby])
            .chain(self.gateway().lengths())
    }
}
