//! Push/pulls that split the state into ranges, and transfer only the ranges whose digests differ
//! (docs/internals/membership.md#range-digests).
//!
//! 1. The ack of a stream ping shows whether the peer accepts digests. Any other peer gets the full list.
//!    Previews, their offers and a new node's first join skip this step.
//! 2. The request has this node's own entry, and the digests of the list that it expects the peer to have.
//! 3. The reply has the ranges that differ. This node fills in the others from the expected list, so the merge and the
//!    address checks see the peer's full list.
//! 4. If the peer lacks any entries, this node sends them on a second stream.

use std::net::SocketAddr;

use rand::RngExt;

use super::full_list::{self, listed, wire_node};
use crate::swim::failure::Failure;
use crate::swim::members::{Members, Record};
use crate::swim::pending::Exchange;
use crate::swim::range_request::{List, Request};
use crate::swim::{Context, encoded};
use crate::wire::EventFilter;
use crate::wire::contents::{Contents, Layout, Subject, Summary};
use crate::wire::message::{Ping, PushPull, StreamMessage};
use crate::wire::ranges::{ACCEPTS_RANGES, DEFERRED, DIGEST_LEN, Ranges, SAME, SENT};

/// A list with fewer members is sent in full, because that costs less than the additional streams.
pub(super) const MIN_MEMBERS_FOR_RANGES: usize = 12;

/// With more bytes of user events than this, range digests pay off in a cluster of any size, and so does a
/// separate reply for previews.
pub(super) const LARGE_EVENT_RING_BYTES: usize = 32 << 10;

/// A new node gets the events of the last `tcp_timeout` divided by this number.
const RECENT_EVENTS_DIVISOR: u32 = 6;

/// Once the member ranges in a message reach this size, further ones are deferred to the next request.
const RANGE_BYTES_MAX: usize = 4 << 20;

/// The maximum number of requests in a row to a peer that defers ranges. It is enough for the largest list.
const ROUNDS_MAX: u32 = 64;

impl List {
    /// The state that this node expects a peer to have: its own, plus the members and events from its last
    /// run. If the request asks for older events, the peer's digests cover them, and so must these.
    fn expected(cx: &Context<'_>, members: &Members) -> List {
        let with_older_events = cx.delegate.requests_older_events();
        let with_withheld = cx.delegate.state_with_withheld_events();
        List {
            nodes: listed(members).cloned().collect(),
            state: with_withheld.unwrap_or_else(|| cx.delegate.local_state(with_older_events)),
            unmet: cx.delegate.unmet(),
        }
    }

    fn contents(&self) -> Contents<'_> {
        let mut contents = contents_of(self.nodes.iter(), &self.state);
        for (record, status_ltime) in &self.unmet {
            contents.add_member(wire_node(record), *status_ltime);
        }
        contents
    }
}

fn contents_of<'a>(nodes: impl Iterator<Item = &'a Record>, state: &'a [u8]) -> Contents<'a> {
    Contents::read(nodes.map(wire_node).collect(), state).unwrap_or_default()
}

/// Returns true if the profile allows range digests. One that behaves as Serf always exchanges full lists.
pub fn are_enabled(cx: &Context<'_>) -> bool {
    !cx.config.profile.behaves_as_serf()
}

/// Returns true if this node answers range digests in kind. `needs_full_list` is true if its address test reads a peer's list.
pub fn can_answer(cx: &Context<'_>, needs_full_list: bool) -> bool {
    are_enabled(cx) && !needs_full_list && !cx.delegate.needs_full_state()
}

/// Returns true if there are enough members or events for digests to save anything.
pub fn are_worthwhile(cx: &Context<'_>, members: &Members) -> bool {
    are_enabled(cx)
        && (members.len() >= MIN_MEMBERS_FOR_RANGES
            || knows_of_many_events(cx, members)
            || members.len() + cx.delegate.unmet().len() >= MIN_MEMBERS_FOR_RANGES)
}

/// Returns true if this node or a previewed peer has more than [`LARGE_EVENT_RING_BYTES`] of user events.
pub(super) fn knows_of_many_events(cx: &Context<'_>, members: &Members) -> bool {
    members.has_peer_with_many_events || cx.delegate.event_bytes() > LARGE_EVENT_RING_BYTES
}

/// Returns true if this node has no other member and no events, and will skip those of its first peer.
pub(super) fn is_new_and_alone(cx: &Context<'_>, members: &Members) -> bool {
    !members.has_others() && cx.delegate.skips_all_events()
}

/// Encodes a ping without names. Any node acks it, and learns nothing about this node.
pub fn anonymous_ping(seq_no: u32) -> Vec<u8> {
    let ping = Ping {
        seq_no,
        ..Ping::default()
    };
    encoded(|out| ping.encode(out))
}

/// Returns true if this is the result of a stream ping to a node that accepts digests.
pub fn are_accepted(result: &Result<Option<&StreamMessage<'_>>, Failure>) -> bool {
    matches!(result, Ok(Some(StreamMessage::Ack(ack))) if ack.payload.starts_with(ACCEPTS_RANGES))
}

/// The reply to a [`Request`].
#[derive(Debug)]
pub struct Reply<'a> {
    message: &'a PushPull<'a>,
    ranges: Ranges<'a>,
    contents: Contents<'a>,
}

/// Starts `exchange` as a push/pull with range digests. A peer that does not accept them replies with its
/// full list.
pub fn request(cx: &mut Context<'_>, members: &Members, exchange: Exchange, to: SocketAddr) {
    request_in_round(cx, members, exchange, to, 1);
}

fn request_in_round(cx: &mut Context<'_>, members: &Members, exchange: Exchange, to: SocketAddr, round: u32) {
    let role = match exchange {
        Exchange::PushPull(_) => Role::Sync,
        _ => Role::Join,
    };
    let (request, plain) = prepare(cx, members, role, to, encode_message);
    let exchange = Exchange::Ranges(Box::new((exchange, Request { round, ..request })));
    cx.dial(exchange, to, plain, cx.config.profile.tcp_timeout);
}

/// The request of a join, and its encoded message.
pub(super) fn prepare_join(cx: &Context<'_>, members: &Members, to: SocketAddr) -> (Request, Vec<u8>) {
    prepare(cx, members, Role::Join, to, encode_message)
}

/// The request of a preview, and the user state of its message, which lists no node.
pub(super) fn prepare_preview(cx: &Context<'_>, members: &Members, to: SocketAddr) -> (Request, Vec<u8>) {
    prepare(cx, members, Role::Preview, to, |message| {
        message.user_state.to_vec()
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Preview,
    Join,
    Sync,
}

/// Builds a request, and passes its message to `encode`.
fn prepare(
    cx: &Context<'_>,
    members: &Members,
    role: Role,
    to: SocketAddr,
    encode: fn(&PushPull<'_>) -> Vec<u8>,
) -> (Request, Vec<u8>) {
    let is_read_only = role == Role::Preview;
    let me = Subject::member(&cx.config.facts.name);
    // A preview reads only the members, and a new node would download the events only to skip them.
    let event_filter = if is_read_only || is_new_and_alone(cx, members) {
        EventFilter::NONE
    } else {
        cx.delegate.event_filter()
    };

    let expected = List::expected(cx, members);
    let mut contents = expected.contents();
    contents.filter_events(event_filter);
    let layout = Layout::fitting(&contents);
    let digests: Vec<u8> = contents
        .summaries(layout)
        .into_iter()
        .flat_map(Summary::digest)
        .collect();

    if is_read_only {
        contents = Contents::default();
    }
    contents.retain(|subject| subject == me);
    let announced = contents.hashes().get(&me).copied().unwrap_or(0);

    let ranges = Ranges {
        digests: &digests,
        event_ranges: layout.event_ranges() as u32,
        event_floor: event_filter.floor,
        since: event_filter.since,
        own: layout.range(me) as u32,
        is_read_only,
        ..Ranges::default()
    };
    let plain = encode(&contents.into_message(role == Role::Join, ranges, &mut Vec::new()));

    let request = Request {
        to,
        expected,
        layout,
        event_filter,
        announced: (!is_read_only).then_some(announced),
        round: 1,
    };
    (request, plain)
}

/// An upper bound for the bytes of user events that [`answer`] would send. `None` if the request has no valid digests.
pub(super) fn event_bytes_in_answer(cx: &Context<'_>, remote: &PushPull<'_>) -> Option<usize> {
    let request = Ranges::of(remote.user_state);
    let layout = Layout::of(&request)?;
    let state = cx
        .delegate
        .local_state(cx.delegate.wants_older_events(remote.user_state));
    let mut contents = contents_of(std::iter::empty(), &state);
    contents.filter_events(events_to_send(cx, &request));

    let summaries = contents.summaries(layout);
    let pairs = summaries.iter().zip(request.digests.chunks(DIGEST_LEN));
    let differing = pairs
        .take(layout.event_ranges())
        .filter(|(own, theirs)| own.digest() != **theirs);
    Some(differing.map(|(own, _)| own.size).sum())
}

/// Encodes the reply to a request with range digests. `None` if the peer must get the full list instead,
/// because the request has no valid digests or the profile disables them.
pub fn answer(
    cx: &mut Context<'_>,
    members: &Members,
    remote: &PushPull<'_>,
    request: &Ranges<'_>,
) -> Option<Vec<u8>> {
    if !are_enabled(cx) {
        return None;
    }
    let layout = Layout::of(request)?;

    let state = cx
        .delegate
        .local_state(cx.delegate.wants_older_events(remote.user_state));
    let mut contents = contents_of(listed(members), &state);
    contents.filter_events(events_to_send(cx, request));

    let summaries = contents.summaries(layout);
    let pairs = summaries.iter().zip(request.digests.chunks(DIGEST_LEN));
    let verdict = |(own, theirs): (&Summary, &[u8])| if own.digest() == theirs { SAME } else { SENT };
    let mut verdicts: Vec<u8> = pairs.map(verdict).collect();
    defer_excess(cx, layout, &summaries, &mut verdicts);
    // Always send the range with the peer's own entry, so that it learns if it is listed as dead or left.
    if let Some(verdict) = verdicts.get_mut(request.own as usize) {
        *verdict = SENT;
    }

    contents.retain(|subject| verdicts[layout.range(subject)] == SENT);
    let event_filter = cx.delegate.event_filter();
    let ranges = Ranges {
        verdicts: &verdicts,
        event_floor: event_filter.floor,
        since: event_filter.since,
        ..Ranges::default()
    };
    Some(encode(contents, remote.join, ranges))
}

/// The events that a request asks for. A new node asks for none, but handles those that are sent during its join. It gets
/// the recent ones, because it would otherwise fetch them after newer ones.
fn events_to_send(cx: &Context<'_>, request: &Ranges<'_>) -> EventFilter {
    let filter = request.event_filter();
    if request.is_read_only || filter != EventFilter::NONE {
        return filter;
    }
    let recent = (cx.config.profile.tcp_timeout / RECENT_EVENTS_DIVISOR).as_millis() as u64;
    EventFilter {
        since: cx.delegate.cluster_time(cx.now).saturating_sub(recent),
        ..filter
    }
}

/// Defers the remaining member ranges once those to be sent reach [`RANGE_BYTES_MAX`]. It begins at a random
/// range, so that ranges which never agree cannot starve the others. Events have their own limit.
fn defer_excess(cx: &mut Context<'_>, layout: Layout, summaries: &[Summary], verdicts: &mut [u8]) {
    let first = cx.rng.random_range(layout.event_ranges()..layout.len());
    let mut bytes = 0;
    for range in (first..layout.len()).chain(layout.event_ranges()..first) {
        if verdicts[range] == SENT && bytes >= RANGE_BYTES_MAX {
            verdicts[range] = DEFERRED;
        } else if verdicts[range] == SENT {
            bytes += summaries[range].size;
        }
    }
}

fn encode(contents: Contents<'_>, join: bool, ranges: Ranges<'_>) -> Vec<u8> {
    encode_message(&contents.into_message(join, ranges, &mut Vec::new()))
}

fn encode_message(message: &PushPull<'_>) -> Vec<u8> {
    encoded(|out| message.encode(out))
}

impl Request {
    /// Parses the reply to this request. Returns `None` unless it is a valid reply with ranges.
    pub fn read<'a>(&self, message: &'a PushPull<'a>) -> Option<Reply<'a>> {
        let ranges = Ranges::of(message.user_state);
        if ranges.verdicts.len() != self.layout.len() {
            return None;
        }
        Some(Reply {
            message,
            ranges,
            contents: Contents::read(message.nodes.clone(), message.user_state)?,
        })
    }

    /// Reconstructs the peer's state from the ranges that it has sent and those that matched. Deferred ranges are
    /// missing, and so are the events that this node already has. `state` is the buffer for the delegate's part.
    pub fn restore<'a>(&'a self, reply: &Reply<'a>, state: &'a mut Vec<u8>) -> PushPull<'a> {
        let mut same = self.expected.contents();
        same.retain_hashed();
        same.retain(|subject| reply.ranges.verdicts[self.layout.range(subject)] == SAME);
        let mut contents = reply.contents.clone();
        contents.add_members_of(same);
        PushPull {
            refused: reply.message.refused,
            ..contents.into_message(reply.message.join, Ranges::default(), state)
        }
    }

    /// Sends the peer what it lacks, and asks for the deferred ranges. Call this after the peer's list was
    /// merged. `reply` is `None` if the peer has answered with its full list, because it accepts no
    /// digests. It then gets a full push/pull.
    pub fn follow_up(&self, cx: &mut Context<'_>, members: &Members, reply: Option<&Reply<'_>>) {
        let Some(announced) = self.announced else { return };
        let Some(reply) = reply else {
            self.push_full_list(cx, members);
            return;
        };
        self.push_missing(cx, members, reply, announced);
        if reply.ranges.verdicts.contains(&DEFERRED) && self.round < ROUNDS_MAX {
            let exchange = Exchange::PushPull(full_list::placeholder_facts(cx, self.to));
            request_in_round(cx, members, exchange, self.to, self.round + 1);
        }
    }

    fn push_full_list(&self, cx: &mut Context<'_>, members: &Members) {
        if self.event_filter == EventFilter::NONE {
            // A new node does not read the reply. It would download the events again.
            let plain = full_list::encode_state(cx, members, false, false);
            cx.dial(Exchange::FollowUp, self.to, plain, cx.config.profile.tcp_timeout);
        } else {
            full_list::start(cx, members, &full_list::placeholder_facts(cx, self.to));
        }
    }

    /// Sends the peer, on a second stream, the entries of the differing ranges that it lacks or has in
    /// another version. `announced` is the hash of this node's own entry, which the peer has from the
    /// request.
    fn push_missing(&self, cx: &mut Context<'_>, members: &Members, reply: &Reply<'_>, announced: u64) {
        let layout = self.layout;
        let state = cx.delegate.local_state(false);
        let mut contents = contents_of(listed(members), &state);
        contents.retain(|subject| reply.ranges.verdicts[layout.range(subject)] == SENT);
        contents.filter_events(reply.ranges.event_filter());

        let mut theirs = reply.contents.hashes();
        theirs.insert(Subject::member(&cx.config.facts.name), announced);
        let ours = contents.hashes();
        contents.retain(|subject| ours.get(&subject).unwrap_or(&0) != theirs.get(&subject).unwrap_or(&0));
        if contents.is_empty() {
            return;
        }

        let mut verdicts = vec![SENT; layout.len()];
        defer_excess(cx, layout, &contents.summaries(layout), &mut verdicts);
        contents.retain(|subject| verdicts[layout.range(subject)] == SENT);

        let ranges = Ranges {
            is_last: true,
            ..Ranges::default()
        };
        let plain = encode(contents, false, ranges);
        cx.dial(Exchange::FollowUp, self.to, plain, cx.config.profile.tcp_timeout);
    }
}
