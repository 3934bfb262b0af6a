//! Joins the seeds: all at once for `-retry-join`, and later each one that is not a member.
//!
//! See [`crate::serf::join`] for the terms *dial*, *alone* and *alias*.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tracing::{debug, info, warn};

use super::seeds::SeedStep;
use super::{Dialer, JoinPurpose, join_errors, list_errors, unnamed_contact};
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::serf::types::{Effect, LookedUp, Seeds};
use crate::swim::failure::{Cause, Failure};
use crate::time::Time;

impl Dialer {
    /// Replaces the configured seeds.
    pub fn handle_seeds(&mut self, cx: &mut Context, members: &MemberList, seeds: Seeds) {
        self.seeds.set_seeds(cx.now, seeds);
        self.resolved_seeds.clear();
        self.has_skipped_alias = false;
        // The next look-up drops the addresses of removed seeds. Without any seed there is no look-up, so
        // drop them now.
        if self.seeds.names().is_empty() {
            self.targets.retain_seeds(&[]);
        }
        self.start_due_dials(cx, members);
    }

    /// Looks up the seeds and dials failed members at once, if this node is alone.
    pub fn retry_seeds_now(&mut self, cx: &mut Context, members: &MemberList) {
        if !members.is_in_cluster() {
            self.seeds.look_up_now(cx.now);
            self.reconnect(cx, members);
            self.start_due_dials(cx, members);
        }
    }

    /// Handles the resolved addresses of the seeds: attempts `-retry-join`, or dials the seeds that are not
    /// members.
    pub fn handle_looked_up(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        mut looked_up: Vec<LookedUp>,
        is_own_socket: impl Fn(SocketAddr) -> bool,
    ) {
        let me = cx.facts.socket();
        // A seed on this node's local network (its site), or this node itself, may be configured by its
        // site-local address instead of the advertised one.
        let near = members.names_by_site_local_address(cx);
        let found = looked_up.iter_mut().filter_map(|seed| seed.found.as_mut().ok());
        for target in found.flatten() {
            if near.get(&target.addr).is_some_and(|name| cx.is_me(name)) {
                target.addr = me;
            }
        }

        let found = looked_up.iter().filter_map(|seed| seed.found.as_ref().ok());
        self.resolved_seeds = found.flatten().map(|target| target.addr).collect();
        self.is_seed |= self.resolved_seeds.contains(&me);

        if self.seeds.pending_retry_join().is_some() {
            self.retry_join(cx, members, looked_up, is_own_socket);
        } else {
            // The user may have removed a seed while the driver was resolving it.
            looked_up.retain(|seed| self.seeds.names().contains(&seed.name));
            let found = looked_up.iter().filter_map(|seed| seed.found.as_ref().ok());
            let addrs: Vec<SocketAddr> = found.flatten().map(|target| target.addr).collect();
            // While a name cannot be resolved, its old addresses stay seeds.
            if looked_up.iter().all(|seed| seed.found.is_ok()) {
                self.targets.retain_seeds(&addrs);
            }
            let mut is_missing = false;
            for seed in looked_up {
                is_missing |= self.update_seed(cx, members, &near, seed, &is_own_socket);
            }
            self.seeds.schedule_next_lookup(cx.now, is_missing);
        }
        self.start_due_dials(cx, members);
    }

    /// Asks the driver to resolve the names of the seeds, if that is due. Returns the time of the next
    /// look-up.
    pub(super) fn look_up_seeds(&mut self, cx: &mut Context) -> Option<Time> {
        match self.seeds.poll(cx.now) {
            SeedStep::Wait(next) => return next,
            SeedStep::LookUp | SeedStep::RetryJoinQuietly => {}
            SeedStep::RetryJoin => {
                let replay = cx.config.replay;
                info!(target: "agent", "Joining cluster...(replay: {replay})");
                info!(target: "agent", "joining: [{}] replay: {replay}", self.seeds.names().join(" "));
            }
        }
        cx.emit(Effect::LookUp(self.seeds.names().to_vec()));
        None
    }

    fn retry_join(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        looked_up: Vec<LookedUp>,
        is_own_socket: impl Fn(SocketAddr) -> bool,
    ) {
        let me = cx.facts.socket();
        let found = looked_up.iter().filter_map(|seed| seed.found.as_ref().ok());
        let addrs = found.flatten().map(|target| target.addr);
        // A push/pull with itself would end this node's address check before a peer has answered. But a node
        // that knows no other host dials its aliases, because only the route to a seed lets it choose a public
        // address.
        let skips_aliases = self.is_rejoining || addrs.clone().any(|addr| addr != me && !is_own_socket(addr));
        let (itself, others): (Vec<SocketAddr>, Vec<SocketAddr>) =
            addrs.partition(|addr| *addr == me || skips_aliases && is_own_socket(*addr));
        if !self.has_skipped_alias && itself.iter().any(|addr| *addr != me) {
            self.has_skipped_alias = true;
            self.is_seed = true;
        }

        let all_found = looked_up.iter().all(|seed| seed.found.is_ok());
        if !others.is_empty() {
            let others = others.into_iter().map(unnamed_contact).collect();
            self.start_join(cx, JoinPurpose::RetryJoin(looked_up), others);
        } else if !all_found || itself.is_empty() {
            let itself = [(me, Failure::new(Cause::Local, "that address is this node itself"))];
            self.end_retry_join(cx, members, &looked_up, 0, &itself);
        } else if self.seeds.handle_resolved_to_self(cx.now) {
            info!(
                target: "agent",
                "The retry-join seeds resolve only to this node; checking for others periodically"
            );
        }
    }

    /// Handles the result of an attempt of `-retry-join`.
    pub(super) fn end_retry_join(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        looked_up: &[LookedUp],
        contacted: usize,
        errors: &[(SocketAddr, Failure)],
    ) {
        if cx.is_leaving {
            return;
        }
        if contacted > 0 {
            info!(target: "agent", "joined: {contacted} nodes");
            info!(target: "agent", "Join completed. Synced with {contacted} initial agents");
            self.seeds.schedule_next_lookup(cx.now, true);
            self.start_due_dials(cx, members);
            return;
        }

        let reason = list_errors(&join_errors(looked_up, errors));
        warn!(target: "agent", "error joining: {reason}");

        if members.is_in_cluster() {
            let others = members.live_count() - 1;
            info!(
                target: "agent",
                "No retry-join seed answers, but this node has found other members ({others}); retrying the seeds \
                 periodically"
            );
            self.seeds.schedule_next_lookup(cx.now, true);
        } else if self.has_skipped_alias {
            info!(
                target: "agent",
                "No other retry-join seed answers, but this node is a seed itself; retrying the seeds periodically"
            );
            self.seeds.schedule_next_lookup(cx.now, true);
        } else {
            let again = self.seeds.handle_failed_attempt(cx.now);
            cx.emit(Effect::JoinFailed { reason, again });
        }
        self.start_due_dials(cx, members);
    }

    /// Updates the dial targets of one resolved seed. Each of its addresses is a separate target, because
    /// some may be on the other side of a partition. Returns true if the seed is missing: its name cannot be
    /// resolved, or one of its addresses is not a member's. `near` maps site-local addresses to member names.
    fn update_seed(
        &mut self,
        cx: &Context,
        members: &MemberList,
        near: &BTreeMap<SocketAddr, Arc<str>>,
        seed: LookedUp,
        is_own_socket: impl Fn(SocketAddr) -> bool,
    ) -> bool {
        let LookedUp { name, found } = seed;
        let found = match found {
            Ok(found) => found,
            Err(reason) => {
                debug!(target: "agent", "Failed to resolve {name}: {reason}");
                return true;
            }
        };

        // A seed given as a host name accepts any node. One given as an address accepts only the member last
        // seen there.
        let is_address = name.parse::<SocketAddr>().is_ok() || name.parse::<IpAddr>().is_ok();
        let me = cx.facts.socket();
        // An alias may also be the address of a load balancer, which picks another host next time. For a node
        // that has only reached itself, that is the only way into the cluster.
        let skips_aliases = self.has_skipped_alias || members.len() > 1;

        let mut is_missing = false;
        for addr in found
            .into_iter()
            .map(|target| target.addr)
            .filter(|addr| *addr != me && !(skips_aliases && is_own_socket(*addr)))
        {
            let member = members.live_or_failed_at(addr).or(near.get(&addr)).cloned();
            is_missing |= member.is_none();
            self.targets.update_seed(cx.now, &name, addr, member, is_address);
        }
        is_missing
    }
}
