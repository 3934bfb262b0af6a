//! Answers push/pulls, and merges a peer's state into this node's
//! (docs/internals/protocol.md#a13-merging-a-pushpull). The state is the member list and the user state of
//! the delegate, which is the Serf layer.

use std::net::SocketAddr;
use std::time::Duration;

use tracing::{error, warn};

use super::full_list::{encode_list, encode_state};
use super::ranges::{self, LARGE_EVENT_RING_BYTES, MIN_MEMBERS_FOR_RANGES};
use crate::escape::escaped;
use crate::names::IdSet;
use crate::swim::delegate::JoinRequests;
use crate::swim::failure::{Cause, Failure};
use crate::swim::liveness::Liveness;
use crate::swim::members::version::{self, NodeVersions};
use crate::swim::members::{Members, State};
use crate::swim::timers::Timer;
use crate::swim::{Context, PeerError};
use crate::time::Time;
use crate::wire::deflate;
use crate::wire::message::{PushNodeState, PushPull, RefusedNodes, StreamMessage};
use crate::wire::ranges::Ranges;

/// The lifetime of a cached push/pull reply, per listed member. This is far longer than the microsecond or
/// two that encoding takes per member. So a seed has time for its other work even while thousands of nodes
/// join through it.
const CACHE_TTL_PER_MEMBER: Duration = Duration::from_micros(100);

/// With fewer members than this, replies are not cached. Encoding costs little then, and fresh replies let
/// sixty nodes that start together learn of each other at once.
const MIN_MEMBERS_FOR_CACHE: usize = 200;

/// The number of gossip intervals after which most members know a new member.
const JOIN_SPREAD_INTERVALS: u32 = 3;

/// An encoded push/pull reply, and the parameters that a request must match to reuse it.
#[derive(Debug)]
struct CachedReply {
    created: Time,
    join: bool,
    older_events: bool,
    /// The digest of the delegate at the time of the answer.
    digest: Vec<u8>,
    plain: Vec<u8>,
}

/// Answers the push/pulls of peers with the state of this node. Push/pulls that arrive at nearly the same
/// time get the same answer.
#[derive(Debug, Default)]
pub struct ReplyCache {
    last: Option<CachedReply>,
    /// The last reply without user events. Previews and joins alternate, and must not evict each other.
    last_preview: Option<CachedReply>,
}

impl ReplyCache {
    /// Returns the encoded state of this node, which may be a moment old.
    ///
    /// A cached reply may lack a new member, which the peer then learns by gossip. It never lacks a user
    /// event, because the gossip about the event may have ended already.
    pub fn answer(&mut self, cx: &Context<'_>, members: &Members, request: &PushPull<'_>) -> Vec<u8> {
        self.expire(cx, members);
        let omits_events = should_omit_events(cx, request);
        let cached = if omits_events {
            &mut self.last_preview
        } else {
            &mut self.last
        };

        let mut digest = Vec::new();
        cx.delegate.write_digest(&mut digest);
        let join = request.join;
        let older_events = cx.delegate.wants_older_events(request.user_state);
        let is_reusable = |last: &&CachedReply| {
            last.join == join && last.older_events == older_events && last.digest == digest
        };
        if let Some(last) = cached.as_ref().filter(is_reusable) {
            return last.plain.clone();
        }

        let state = if omits_events {
            encode_list(members, join, &[])
        } else {
            encode_state(cx, members, join, older_events)
        };
        let plain = if cx.config.compress {
            deflate(&state)
        } else {
            state
        };
        *cached = Some(CachedReply {
            created: cx.now,
            join,
            older_events,
            digest,
            plain: plain.clone(),
        });
        plain
    }

    /// Drops the cached reply once it is too old to reuse. Call this regularly, to free its memory. The
    /// lifetime is longer while this process is slow, because its gossip is slow too.
    pub fn expire(&mut self, cx: &Context<'_>, members: &Members) {
        let number = u32::try_from(members.len()).unwrap_or(u32::MAX);
        let ttl = CACHE_TTL_PER_MEMBER.saturating_mul(number) + cx.slowness.average_extra_time();
        let are_few = members.len() < MIN_MEMBERS_FOR_CACHE;
        for cached in [&mut self.last, &mut self.last_preview] {
            cached.take_if(|last| are_few || cx.now.since(last.created) >= ttl);
        }
    }
}

/// Returns true if the request is a preview, whose sender reads only the member list, and the user events are
/// large enough to slow it down.
fn should_omit_events(cx: &Context<'_>, request: &PushPull<'_>) -> bool {
    let is_plain_preview = request.nodes.is_empty() && request.user_state.is_empty();
    let is_preview = is_plain_preview || Ranges::of(request.user_state).is_read_only;
    is_preview && ranges::are_enabled(cx) && cx.delegate.event_bytes() > LARGE_EVENT_RING_BYTES
}

/// Returns true if a peer lists this node as alive or suspect. If not, it lists this node as gone, or does not know it.
pub fn lists_this_node(cx: &Context<'_>, remote: &PushPull<'_>) -> bool {
    let is_here = |node: &PushNodeState<'_>| cx.is_me(node.name) && node.state < State::Dead.code();
    remote.nodes.iter().any(is_here)
}

/// Merges the answer to a push/pull that this node has started.
pub fn merge_reply(
    cx: &mut Context<'_>,
    liveness: &mut Liveness,
    remote: &PushPull<'_>,
    requests: JoinRequests,
) -> Result<(), Failure> {
    merge(cx, liveness, remote, requests).map_err(Failure::protocol)
}

/// Extracts the peer's state from the result of a push/pull. Any other reply is an error.
pub fn peer_state_in<'a>(
    result: Result<Option<&'a StreamMessage<'a>>, Failure>,
) -> Result<&'a PushPull<'a>, Failure> {
    let text = match result? {
        Some(StreamMessage::PushPull(remote)) => return Ok(remote),
        Some(StreamMessage::Err(text)) => format!("remote error: {text}"),
        Some(_) => "the peer answered a push/pull with a different message type".to_owned(),
        None => {
            let text = "the peer closed the stream without an answer";
            return Err(Failure::new(Cause::Closed, text));
        }
    };
    Err(Failure::protocol(text))
}

/// Merges the state of a peer that has started a push/pull with this node.
pub fn merge_request(
    cx: &mut Context<'_>,
    liveness: &mut Liveness,
    from: SocketAddr,
    remote: &PushPull<'_>,
    requests: JoinRequests,
) {
    let peer = from.ip().to_string();
    match merge(cx, liveness, remote, requests) {
        Ok(()) => cx.peer_errors.repeats.over(PeerError::PushPull, &peer),
        Err(reason) if cx.peer_errors.repeats.again(PeerError::PushPull, &peer) => {
            error!(target: "memberlist", "Failed push/pull merge: {reason} from={from}");
        }
        Err(_) => {}
    }
}

/// Merges the state of a peer. If the protocol versions of any node are incompatible, nothing is merged.
fn merge(
    cx: &mut Context<'_>,
    liveness: &mut Liveness,
    remote: &PushPull<'_>,
    requests: JoinRequests,
) -> Result<(), String> {
    let theirs = remote.nodes.iter().map(|node| NodeVersions {
        name: node.name,
        vsn: node.vsn.first_chunk().copied(),
        alive: node.state == State::Alive.code(),
    });
    let ours = liveness.view.members.iter().map(|record| NodeVersions {
        name: &record.facts.name,
        vsn: Some(record.facts.vsn),
        alive: record.state == State::Alive,
    });
    version::check(theirs.chain(ours))?;
    note_refused_nodes(cx, &remote.refused);

    let is_catching_up = is_catch_up_merge(cx, &liveness.view.members, remote);
    // Updates that are spreading now may miss both this list and this node, which few members know yet. A restarted node
    // asks several members anyway.
    if is_catching_up && cx.delegate.unmet().is_empty() {
        let at = cx.now + cx.config.profile.gossip_interval * JOIN_SPREAD_INTERVALS;
        cx.timers.set(at, Timer::AfterJoin);
    }
    liveness.merge_list(cx, &remote.nodes, is_catching_up);

    if !remote.user_state.is_empty() {
        cx.delegate.merge_state(cx.now, remote.user_state, requests);
    }
    Ok(())
}

/// Returns true if the peer's list has many new members that the cluster already knows, so that they need no
/// broadcast. The peer must list all live members of this node, except a few that have also restarted and
/// rejoin by themselves. Otherwise this node may be the only link between two clusters.
fn is_catch_up_merge(cx: &Context<'_>, members: &Members, remote: &PushPull<'_>) -> bool {
    let is_new = |node: &&PushNodeState<'_>| members.find(node.name).is_none();
    let alive = || {
        remote
            .nodes
            .iter()
            .filter(|node| node.state == State::Alive.code())
    };
    if !ranges::are_enabled(cx) || alive().filter(is_new).nth(MIN_MEMBERS_FOR_RANGES - 1).is_none() {
        return false;
    }
    let members_unknown_to_peer = members_unknown_to_peer(cx, members, remote);
    members_unknown_to_peer.len() < MIN_MEMBERS_FOR_RANGES
        && members_unknown_to_peer
            .iter()
            .all(|name| cx.delegate.remembers(name))
}

/// Returns true if the peer's reply lacks many of this node's live members. This node may have merged them
/// without a broadcast, so gossip will not bring them to the peer.
pub fn peer_lacks_many_members(cx: &Context<'_>, members: &Members, remote: &PushPull<'_>) -> bool {
    ranges::are_enabled(cx) && members_unknown_to_peer(cx, members, remote).len() >= MIN_MEMBERS_FOR_RANGES
}

/// The other live members that a peer does not list as alive or suspect.
fn members_unknown_to_peer<'a>(
    cx: &Context<'_>,
    members: &'a Members,
    remote: &PushPull<'_>,
) -> Vec<&'a str> {
    let mut theirs = IdSet::default();
    let live = remote.nodes.iter().filter(|node| node.state < State::Dead.code());
    for id in live.filter_map(|node| members.find(node.name)) {
        theirs.insert(id);
    }
    let ids = (0..members.len()).filter_map(|place| members.at(place));
    let records = ids
        .filter(|id| !theirs.contains(*id))
        .filter_map(|id| members.get(id));
    let names = records.filter(|record| !record.state.is_gone());
    let names = names.map(|record| &*record.facts.name);
    names.filter(|name| !cx.is_me(name)).collect()
}

/// Counts the entries of a peer's list that the decoder has rejected, and logs the first one. Every push/pull
/// repeats the problem, so it is logged less and less often.
fn note_refused_nodes(cx: &mut Context<'_>, nodes: &RefusedNodes<'_>) {
    let Some((name, reason)) = &nodes.first else {
        return;
    };
    cx.peer_errors.refused += nodes.count;
    cx.peer_errors.lists_with_refused_nodes += 1;

    if cx.peer_errors.lists_with_refused_nodes.is_power_of_two() {
        // The name is empty if it was not valid text. Then only the reason is logged.
        let name = if name.is_empty() {
            String::new()
        } else {
            format!(" '{}'", escaped(name))
        };
        let others = match nodes.count.saturating_sub(1) {
            0 => String::new(),
            others => format!(" and {others} more"),
        };
        warn!(target: "memberlist", "Ignoring member{name}{others} in a peer's member list: {reason}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Swim;
    use crate::swim::exchange::full_list::wire_node;
    use crate::swim::testing::{after_late_timers, alive, record, start};

    fn answer(swim: &mut Swim, cx: &Context<'_>, join: bool) -> Vec<u8> {
        let request = PushPull {
            join,
            ..PushPull::default()
        };
        swim.detector
            .reply_cache
            .answer(cx, &swim.detector.liveness.view.members, &request)
    }

    #[test]
    fn a_cached_reply_is_reused_until_it_expires_or_a_user_event_arrives() {
        let (mut swim, mut env) = start(1);
        for host in 1..=210 {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{host}"), host, 1));
        }

        let ms = |ms| Time::ZERO + Duration::from_millis(ms);
        let first = answer(&mut swim, &env.at(ms(0)), true);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(ms(0)), &alive("new", 99, 1));
        assert_eq!(answer(&mut swim, &env.at(ms(5)), true), first);
        assert_ne!(answer(&mut swim, &env.at(ms(5)), false), first, "no join");
        let second = answer(&mut swim, &env.at(ms(5)), true);
        assert_ne!(second, first, "made anew");

        env.digest.push(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(ms(5)), &alive("newer", 98, 1));
        let third = answer(&mut swim, &env.at(ms(6)), true);
        assert_ne!(third, second, "an event has come");

        swim.detector.tick_probe(&mut env.at(ms(7)));
        assert!(swim.detector.reply_cache.last.is_some());
        swim.detector.tick_probe(&mut env.at(ms(40)));
        assert!(swim.detector.reply_cache.last.is_none(), "it is not kept");
    }

    #[test]
    fn a_reply_omits_events_only_for_a_read_only_push_pull_with_a_large_event_buffer() {
        let (swim, mut env) = start(1);
        env.user_state = b"events".to_vec();
        env.shared.config.compress = false;
        let peer = record(1);
        let preview = PushPull::default();
        let with_node = PushPull {
            nodes: vec![wire_node(&peer)],
            ..PushPull::default()
        };
        let with_state = PushPull {
            user_state: b"state",
            ..PushPull::default()
        };
        let has_events = |cx: &Context<'_>, request: &PushPull<'_>| {
            let reply = ReplyCache::default().answer(cx, swim.members(), request);
            reply.ends_with(b"events")
        };

        env.event_bytes = LARGE_EVENT_RING_BYTES;
        assert!(has_events(&env.at(Time::ZERO), &preview));

        env.event_bytes += 1;
        assert!(!has_events(&env.at(Time::ZERO), &preview));
        assert!(has_events(&env.at(Time::ZERO), &with_node));
        assert!(has_events(&env.at(Time::ZERO), &with_state));

        env.shared.config.profile.repair_interval = Duration::ZERO;
        assert!(has_events(&env.at(Time::ZERO), &preview), "as Serf");
    }

    /// It still merges dead entries.
    #[test]
    fn an_overloaded_node_skips_suspect_entries_of_a_push_pull() {
        for (late_timers, state, suspects) in [
            (0, State::Suspect, 1),
            (2, State::Suspect, 0),
            (2, State::Dead, 1),
        ] {
            let (mut swim, mut env) = after_late_timers(99, late_timers);
            let (liveness, mut listed) = (&mut swim.detector.liveness, record(1));
            listed.state = state;
            liveness.merge_list(&mut env.at(Time::ZERO), &[wire_node(&listed)], false);
            assert_eq!(liveness.suspects.len(), suspects, "{late_timers}, {state:?}");
        }
    }

    #[test]
    fn an_overloaded_node_refutes_a_suspicion_of_itself_in_a_push_pull() {
        let (mut swim, mut env) = after_late_timers(99, 2);
        let mut listed = swim.members().own().unwrap().clone();
        listed.state = State::Suspect;
        let liveness = &mut swim.detector.liveness;
        liveness.merge_list(&mut env.at(Time::ZERO), &[wire_node(&listed)], false);
        assert!(swim.members().own().unwrap().incarnation > listed.incarnation);
    }
}
