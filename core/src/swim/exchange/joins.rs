//! Joins: this node starts a push/pull with each of several addresses. The nodes there, the targets, need not
//! be known members.
//!
//! A host behind NAT may first have to wait for a port at a gateway, which relays for it.
//!
//! See [`crate::swim::exchange`] for the terms *preview* and *download*.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, warn};

use crate::bounds::MAX_PARALLEL_JOINS;
use crate::envelope::Mismatch;
use crate::swim::delegate::{Contact, JoinId, JoinRequests};
use crate::swim::exchange::downloads::{Downloads, ReadyTarget};
use crate::swim::exchange::full_list::{address_of, encode_state};
use crate::swim::exchange::{offers, ranges};
use crate::swim::failure::{Cause, Failure};
use crate::swim::members::{Members, State};
use crate::swim::pending::{Exchange, Purpose, StreamPingResult};
use crate::swim::timers::Timer;
use crate::swim::{Context, PeerError, encoded};
use crate::time::Time;
use crate::wire::message::{PushPull, StreamMessage};

/// How far joins may proceed. They are restricted while this node has no tested address to announce.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JoinMode {
    /// Joins exchange states with their targets.
    #[default]
    Open,
    /// Joins preview a target: they read its member list and then wait, unless it accepts their offer.
    ReadOnly,
    /// Joins contact no target, and wait.
    Closed,
}

/// If a target has not sent its member list after this time, the next target is asked as well.
const PREVIEW_STAGGER: Duration = Duration::from_millis(250);

/// An unanswered offer counts as a request for `tcp_timeout` divided by this number. The reply to an accepted offer is
/// short, so a peer that takes longer is probably frozen, and a new node would run the events since then.
const OFFER_LIFETIME_DIVISOR: u32 = 10;

/// The minimum time that a join waits for a port. Where UDP is blocked, opening the tunnel to a gateway alone
/// takes two seconds.
const MIN_PORT_TIMEOUT: Duration = Duration::from_secs(6);

/// The time for which a join waits for a port at a gateway.
pub fn port_timeout(cx: &Context<'_>) -> Duration {
    cx.config.profile.tcp_timeout.max(MIN_PORT_TIMEOUT)
}

/// The targets of one join, and the results so far.
#[derive(Debug)]
struct Join {
    waiting: VecDeque<Contact>,
    running: usize,
    /// True if this node had no other member when the join began.
    began_alone: bool,
    contacted: usize,
    errors: Vec<(SocketAddr, Failure)>,
}

/// A request after which its target may list this node.
#[derive(Clone, Copy, Debug)]
struct WrittenRequest {
    at: Time,
    is_offer: bool,
}

/// Runs the joins of this node, and counts the targets that were reached.
#[derive(Debug, Default)]
pub struct Joins {
    open: BTreeMap<JoinId, Join>,
    mode: JoinMode,
    /// The number of previews that may run at a time. A timer raises it; it is 0 while that timer is not set.
    max_previews: usize,
    downloads: Downloads,
    /// The requests that are under way, if they announce or offer this node.
    requests: BTreeMap<(JoinId, SocketAddr), WrittenRequest>,
    /// The last node that could not be joined because its encryption differs.
    pub mismatch: Option<(SocketAddr, Mismatch)>,
}

impl Joins {
    /// Begins a join. Several targets are contacted at a time. When all have ended,
    /// [`Delegate::join_ended`](crate::swim::delegate::Delegate::join_ended) is called. `mode` limits how far
    /// all joins proceed until [`Joins::release`] is called.
    pub fn begin(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        id: JoinId,
        targets: Vec<Contact>,
        mode: JoinMode,
    ) {
        self.mode = mode;
        let join = Join {
            waiting: targets.into(),
            running: 0,
            began_alone: !members.has_others(),
            contacted: 0,
            errors: Vec::new(),
        };
        self.open.insert(id, join);
        match mode {
            JoinMode::Open => {}
            JoinMode::ReadOnly => self.begin_previews(cx),
            JoinMode::Closed => cx.timers.set(cx.now + port_timeout(cx), Timer::Join(id.0)),
        }
        self.advance(cx, members, id);
    }

    fn begin_previews(&mut self, cx: &mut Context<'_>) {
        if self.max_previews == 0 {
            self.max_previews = 1;
            cx.timers.set(cx.now + PREVIEW_STAGGER, Timer::NextPreview);
        }
    }

    pub fn mode(&self) -> JoinMode {
        self.mode
    }

    /// Fails all targets that have not been contacted yet, with `reason` as the error.
    pub fn refuse(&mut self, cx: &mut Context<'_>, members: &Members, reason: &str) {
        for join in self.open.values_mut() {
            let fail = |contact: Contact| (contact.addr, Failure::new(Cause::Local, reason));
            join.errors.extend(join.waiting.drain(..).map(fail));
        }
        self.release(cx, members, self.mode);
    }

    /// Continues all joins, as far as `mode` allows.
    pub fn release(&mut self, cx: &mut Context<'_>, members: &Members, mode: JoinMode) {
        self.mode = mode;
        if mode == JoinMode::ReadOnly && !self.open.is_empty() {
            self.begin_previews(cx);
        }
        let waiting: Vec<JoinId> = self.open.keys().copied().collect();
        for id in waiting {
            self.advance(cx, members, id);
        }
    }

    /// Handles the preview timer: allows one more concurrent preview if a target is still waiting.
    pub fn allow_next_preview(&mut self, cx: &mut Context<'_>, members: &Members) {
        if self.mode != JoinMode::ReadOnly || self.open.values().all(|join| join.waiting.is_empty()) {
            self.max_previews = 0;
            return;
        }
        self.max_previews += 1;
        cx.timers.set(cx.now + PREVIEW_STAGGER, Timer::NextPreview);
        self.release(cx, members, JoinMode::ReadOnly);
    }

    /// Records that a request which announces or offers this node has been written to its stream.
    pub fn note_request(&mut self, id: JoinId, to: SocketAddr, at: Time, is_offer: bool) {
        self.requests.insert((id, to), WrittenRequest { at, is_offer });
    }

    /// Handles the end of a preview. Returns the target's member list if it is from the expected node. A target
    /// whose reply leaves its name in doubt gets a ping to that name.
    pub fn end_preview<'a>(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        (id, target): (JoinId, Contact),
        list: Result<&'a PushPull<'a>, Failure>,
    ) -> Option<&'a PushPull<'a>> {
        let to = target.addr;
        self.requests.remove(&(id, to));
        match (list, target.name) {
            (Ok(list), Some(name)) if !alive_at(list, to).any(|listed| *listed == *name) => {
                ping_by_name(cx, id, to, &name);
            }
            (Err(failure), Some(name)) if is_hang_up(&failure) => ping_by_name(cx, id, to, &name),
            (Err(failure), _) => self.end_target(cx, members, id, to, Err(failure)),
            (Ok(list), _) => {
                self.requeue(id, to);
                return Some(list);
            }
        }
        None
    }

    /// Queues a target again whose name needs no further check.
    fn requeue(&mut self, id: JoinId, addr: SocketAddr) {
        if let Some(join) = self.open.get_mut(&id) {
            join.running -= 1;
            join.waiting.push_front(Contact { addr, name: None });
        }
    }

    /// Fails a join that has timed out while this node was waiting for a port at a gateway.
    pub fn give_up(&mut self, cx: &mut Context<'_>, id: JoinId) {
        let Some(join) = self.open.remove(&id) else { return };
        let failure = || {
            Failure::new(
                Cause::Local,
                "the gateway has not allocated a port for this host yet (-via)",
            )
        };
        let errors = join.waiting.iter().map(|contact| (contact.addr, failure()));
        cx.delegate.join_ended(cx.now, id, 0, errors.collect());
    }

    /// Contacts the next targets, or ends the join if none is left.
    fn advance(&mut self, cx: &mut Context<'_>, members: &Members, id: JoinId) {
        let running: usize = self.open.values().map(|join| join.running).sum();
        let Some(join) = self.open.get_mut(&id) else {
            return;
        };

        let limit = match self.mode {
            JoinMode::Open => MAX_PARALLEL_JOINS,
            JoinMode::ReadOnly => (self.max_previews + join.running)
                .saturating_sub(running)
                .min(MAX_PARALLEL_JOINS),
            JoinMode::Closed => 0,
        };
        while join.running < limit
            && let Some(target) = join.waiting.pop_front()
        {
            join.running += 1;
            let to = target.addr;
            if self.mode == JoinMode::ReadOnly {
                offers::send_preview(cx, members, id, target);
            } else if let Some(name) = target.name {
                ping_by_name(cx, id, to, &name);
            } else if !ranges::are_worthwhile(cx, members) {
                send_full_list(cx, members, id, to);
            } else if ranges::is_new_and_alone(cx, members) {
                // This node skips all events that a target has when the request arrives. During a ping to a
                // distant target, a near one would already list this node, and scripts would send it events.
                ranges::request(cx, members, Exchange::Join(id, to), to);
            } else {
                let seq_no = cx.pending_requests.open(Purpose::Join(id, to, Arc::default()));
                cx.dial(
                    Exchange::Ping(seq_no),
                    to,
                    ranges::anonymous_ping(seq_no),
                    cx.config.profile.tcp_timeout,
                );
            }
        }

        if join.running == 0
            && join.waiting.is_empty()
            && let Some(join) = self.open.remove(&id)
        {
            cx.delegate.join_ended(cx.now, id, join.contacted, join.errors);
        }
    }

    /// Continues with a target after its TCP ping. The push/pull begins if the node there has acked the
    /// expected `name`, or if `name` is empty. Otherwise the target fails, unless its member list is worth
    /// reading to identify it.
    pub fn handle_ping_result(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        (id, to): (JoinId, SocketAddr),
        name: &str,
        (answer, accepts_ranges): (StreamPingResult, bool),
    ) {
        let failure = match answer {
            StreamPingResult::Failed(failure) if name.is_empty() => failure,
            StreamPingResult::Ack => {
                self.queue_push_pull(cx, members, (id, to), accepts_ranges);
                return;
            }
            StreamPingResult::NoAck if name.is_empty() => {
                self.queue_push_pull(cx, members, (id, to), false);
                return;
            }
            // Such a failure says nothing about which node is at the address.
            StreamPingResult::Failed(failure)
                if failure.reached_nobody() || matches!(failure.cause, Cause::Encryption(_)) =>
            {
                failure
            }
            _ if may_host_missing_member(cx, members, to) => {
                let exchange = Exchange::Identify(id, to, Arc::from(name));
                cx.dial(exchange, to, empty_state(), cx.config.profile.tcp_timeout);
                return;
            }
            StreamPingResult::Failed(failure) if !is_hang_up(&failure) => failure,
            _ => unidentified_failure(cx, members, to, name),
        };
        self.end_target(cx, members, id, to, Err(failure));
    }

    /// Handles the member list of a target that has not acked a ping to `name`. Hosts can restart with each
    /// other's addresses, so the push/pull begins if the node there is any known or missing member.
    ///
    /// It also begins with a seed that has this node's key and no other members, as after a rename of the
    /// seed. A seed with other members may belong to another cluster with the same key.
    pub fn handle_identity(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        (id, to): (JoinId, SocketAddr),
        name: &str,
        list: Result<&PushPull<'_>, Failure>,
    ) {
        let sought = cx.delegate.sought();
        let nodes = list.iter().flat_map(|list| &list.nodes);
        let live = nodes.filter(|node| node.state < State::Dead.code());
        let is_lone_seed = live.count() == 1 && cx.delegate.is_encrypted_seed(to);

        let mut at_target = list.iter().flat_map(|list| alive_at(list, to));
        // Another join may have added the member to the list in the meantime.
        let is_known =
            |name: &str| sought.iter().any(|facts| *facts.name == *name) || members.by_name(name).is_some();
        if at_target.any(|name| !cx.is_me(name) && (is_lone_seed || is_known(name))) {
            self.queue_push_pull(cx, members, (id, to), false);
            return;
        }

        let failure = match list {
            Ok(_) => wrong_name_failure(cx, to, name),
            Err(failure) if !is_hang_up(&failure) => failure,
            Err(_) => unidentified_failure(cx, members, to, name),
        };
        self.end_target(cx, members, id, to, Err(failure));
    }

    fn queue_push_pull(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        (join, addr): (JoinId, SocketAddr),
        accepts_ranges: bool,
    ) {
        self.downloads.push(ReadyTarget {
            join,
            addr,
            accepts_ranges,
        });
        self.start_due_push_pulls(cx, members);
    }

    /// Handles [`Timer::SecondDownload`].
    pub fn allow_second_download(&mut self, cx: &mut Context<'_>, members: &Members) {
        self.downloads.allow_second();
        self.start_due_push_pulls(cx, members);
    }

    fn start_due_push_pulls(&mut self, cx: &mut Context<'_>, members: &Members) {
        let is_preview = self.mode != JoinMode::Open;
        for target in self.downloads.take_due(cx, members, is_preview) {
            let id = target.join;
            let addr = target.addr;
            if is_preview {
                self.requeue(id, addr);
                self.advance(cx, members, id);
            } else if target.accepts_ranges && ranges::are_worthwhile(cx, members) {
                ranges::request(cx, members, Exchange::Join(id, addr), addr);
            } else {
                send_full_list(cx, members, id, addr);
            }
        }
    }

    /// Records the outcome of the exchange with a target, and contacts the next target or ends the join.
    pub fn end_target(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        id: JoinId,
        to: SocketAddr,
        outcome: Result<(), Failure>,
    ) {
        if let Err(reason) = &outcome {
            debug!(target: "memberlist", "Failed to join {}: {reason}", to.ip());
            if let Cause::Encryption(mismatch) = reason.cause {
                self.mismatch = Some((to, mismatch));
            }
        }
        if let Some(join) = self.open.get_mut(&id) {
            join.running -= 1;
            match outcome {
                Ok(()) => join.contacted += 1,
                Err(reason) => join.errors.push((to, reason)),
            }
        }
        self.requests.remove(&(id, to));
        self.downloads.end(id, to);
        self.start_due_push_pulls(cx, members);
        self.advance(cx, members, id);
    }

    /// The push/pulls that are under way. `answered` is the one whose reply has just arrived, if any.
    pub fn requests(&self, cx: &Context<'_>, answered: Option<(JoinId, SocketAddr)>) -> JoinRequests {
        let offer_lifetime = cx.config.profile.tcp_timeout / OFFER_LIFETIME_DIVISOR;
        let others = self
            .requests
            .iter()
            .filter(|(target, _)| Some(**target) != answered);
        let others =
            others.filter(|(_, request)| !request.is_offer || cx.now.since(request.at) <= offer_lifetime);
        JoinRequests {
            answered: answered.and_then(|target| Some(self.requests.get(&target)?.at)),
            oldest_unanswered: others.map(|(_, request)| request.at).min(),
        }
    }

    pub fn began_alone(&self, id: JoinId) -> bool {
        self.open.get(&id).is_some_and(|join| join.began_alone)
    }

    pub fn len(&self) -> usize {
        self.open.len()
    }
}

fn send_full_list(cx: &mut Context<'_>, members: &Members, id: JoinId, to: SocketAddr) {
    let plain = encode_state(cx, members, true, false);
    cx.dial(Exchange::Join(id, to), to, plain, cx.config.profile.tcp_timeout);
}

/// Starts a TCP ping that only the node with this name acks.
fn ping_by_name(cx: &mut Context<'_>, id: JoinId, to: SocketAddr, name: &Arc<str>) {
    let seq_no = cx.pending_requests.open(Purpose::Join(id, to, Arc::clone(name)));
    cx.ping_over_stream(to, name, seq_no, cx.config.profile.tcp_timeout);
}

/// The names that a list has as alive at this address.
fn alive_at<'a>(list: &'a PushPull<'a>, addr: SocketAddr) -> impl Iterator<Item = &'a str> {
    let nodes = list.nodes.iter();
    let here = nodes.filter(move |node| node.state == State::Alive.code() && address_of(node) == Some(addr));
    here.map(|node| node.name)
}

/// Encodes a push/pull request that names no member. The peer answers with its own list, and learns nothing.
pub fn empty_state() -> Vec<u8> {
    let nothing = PushPull {
        join: true,
        ..PushPull::default()
    };
    encoded(|out| StreamMessage::PushPull(nothing).encode(out))
}

/// Returns true if no live member has this address, and a missing member or a renamed seed may be there.
fn may_host_missing_member(cx: &Context<'_>, members: &Members, addr: SocketAddr) -> bool {
    members.live_at(addr).is_none()
        && (cx.delegate.is_encrypted_seed(addr) || !cx.delegate.sought().is_empty())
}

/// Logs that a target is not the expected member, and returns that as a failure.
fn wrong_name_failure(cx: &mut Context<'_>, to: SocketAddr, name: &str) -> Failure {
    if cx.peer_errors.repeats.again(PeerError::Stranger, name) {
        warn!(target: "memberlist", "The node at {to} is not named {name}; not joining it");
    }
    Failure::protocol(format!("the node at that address is not named {name}"))
}

/// Returns true if the peer has closed or reset the stream, or sent an invalid reply. A timeout or a refused
/// connection says nothing about the peer's identity.
fn is_hang_up(failure: &Failure) -> bool {
    matches!(failure.cause, Cause::Closed | Cause::Reset | Cause::Protocol)
}

/// Like [`wrong_name_failure`], for a target that has closed the stream without giving its name, as a node
/// with another `-label` does.
fn unidentified_failure(cx: &mut Context<'_>, members: &Members, to: SocketAddr, name: &str) -> Failure {
    if members
        .by_name(name)
        .is_some_and(|record| record.state == State::Left)
    {
        return Failure::protocol(format!("{name} has left, and closed the connection"));
    }
    let reason = format!(
        "closed the connection without answering as {name} (a shutdown, congestion, or another name or -label)"
    );
    if cx.peer_errors.repeats.again(PeerError::Stranger, name) {
        warn!(target: "memberlist", "The node at {to} {reason}; not joining it");
    }
    Failure::protocol(format!("the node at that address {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::{alive, start};

    #[test]
    fn the_join_error_suggests_a_wrong_label_unless_the_member_has_left() {
        for (from, blames_label) in [("b", false), ("c", true)] {
            let (mut swim, mut env) = start(1);
            let cx = &mut env.at(Time::ZERO);
            swim.detector.liveness.handle_alive(cx, &alive("b", 2, 1));
            swim.detector.liveness.handle_dead(cx, "b", 1, from);
            let failure = unidentified_failure(cx, swim.members(), ([10, 0, 0, 2], 7946).into(), "b");
            assert_eq!(failure.text.contains("-label"), blames_label, "{failure}");
        }
    }
}
