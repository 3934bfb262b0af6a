//! Joins in a single exchange (docs/internals/membership.md#joins). The preview of a node that is alone carries the
//! join's request in its header, as an *offer*. The peer answers that request, unless the preview would show a reason
//! to wait. Serf and Fyrd 0.2.0 skip the field, and answer the preview.
//!
//! A reply repeats the `Join` flag of the request that it answers, and only the offered request has that flag.
//!
//! See [`crate::swim::exchange`] for the terms *preview* and *target*.

use std::net::SocketAddr;

use super::full_list::{address_of, encode_state};
use super::ranges::{self, LARGE_EVENT_RING_BYTES};
use crate::swim::delegate::{Contact, JoinId};
use crate::swim::failure::Failure;
use crate::swim::members::{Members, State};
use crate::swim::pending::{Exchange, OpenPreview};
use crate::swim::range_request::Request;
use crate::swim::{Context, encoded};
use crate::wire::message::{Offer, PushPull, StreamMessage};
use crate::wire::ranges::Ranges;
use crate::wire::{GATEWAY, decode_push_pull, has_tag};

/// The room for the requests in an offer. Receivers refuse a header above 8 KiB.
const REQUEST_BYTES_MAX: usize = 7 << 10;

/// Starts the preview of a target, with an offer if this node is alone.
pub fn send_preview(cx: &mut Context<'_>, members: &Members, join: JoinId, target: Contact) {
    let to = target.addr;
    let with_digests = ranges::are_worthwhile(cx, members).then(|| ranges::prepare_preview(cx, members, to));
    let (digests, user_state) = with_digests.unzip();
    let mut preview = PushPull {
        user_state: user_state.as_deref().unwrap_or_default(),
        ..PushPull::default()
    };

    let requests = OfferedRequests::new(cx, members, to);
    if let Some(requests) = &requests {
        preview.offer = Offer {
            digests: &requests.with_digests,
            full_list: &requests.with_full_list,
            to: target.name.as_deref().unwrap_or_default().as_bytes(),
        };
    }

    let plain = encoded(|out| preview.encode(out));
    let open = OpenPreview {
        join,
        target,
        digests,
        offered_digests: requests.map(|requests| requests.digests),
    };
    cx.dial(
        Exchange::PreviewOrJoin(Box::new(open)),
        to,
        plain,
        cx.config.profile.tcp_timeout,
    );
}

/// The join's request in both forms, because only the peer knows which one it can answer briefly.
struct OfferedRequests {
    digests: Request,
    with_digests: Vec<u8>,
    /// Empty if digests are smaller, or if there is no room for both.
    with_full_list: Vec<u8>,
}

impl OfferedRequests {
    fn new(cx: &Context<'_>, members: &Members, to: SocketAddr) -> Option<OfferedRequests> {
        if members.has_others() || !ranges::are_enabled(cx) {
            return None;
        }
        let (digests, with_digests) = ranges::prepare_join(cx, members, to);
        let room = REQUEST_BYTES_MAX.checked_sub(with_digests.len())?;

        let is_small = !ranges::are_worthwhile(cx, members);
        let with_full_list = is_small.then(|| encode_state(cx, members, true, false));
        let with_full_list = with_full_list.filter(|plain| plain.len() <= room);
        Some(OfferedRequests {
            digests,
            with_digests,
            with_full_list: with_full_list.unwrap_or_default(),
        })
    }
}

/// The exchange that `result` ends: the join if the peer has accepted the offer, and otherwise the preview.
pub fn answered_exchange(
    members: &mut Members,
    open: OpenPreview,
    result: &Result<Option<&StreamMessage<'_>>, Failure>,
) -> Exchange {
    let (exchange, digests) = match result {
        Ok(Some(StreamMessage::PushPull(reply))) if reply.join && open.offered_digests.is_some() => {
            let has_ranges = Ranges::of(reply.user_state) != Ranges::default();
            // A peer with few events prefers the full list, which the offer has too if there was room.
            members.has_peer_with_many_events |= has_ranges && open.digests.is_none();
            let digests = open.offered_digests.filter(|_| has_ranges);
            (Exchange::Join(open.join, open.target.addr), digests)
        }
        _ => (Exchange::Preview(open.join, open.target), open.digests),
    };
    match digests {
        Some(request) => Exchange::Ranges(Box::new((exchange, request))),
        None => exchange,
    }
}

/// The request that this node answers instead of a preview from `from`, if it accepts the offer.
pub fn accepted_request<'a>(
    cx: &Context<'_>,
    members: &Members,
    from: SocketAddr,
    offer: Offer<'a>,
    accepts_ranges: bool,
) -> Option<PushPull<'a>> {
    let is_for_me = offer.to.is_empty() || offer.to == cx.config.facts.name.as_bytes();
    if offer.digests.is_empty() || !is_for_me || !ranges::are_enabled(cx) {
        return None;
    }

    // Several peers may accept at once, and on a thin link their copies of many events would all time out.
    let request = if !offer.full_list.is_empty() && cx.delegate.event_bytes() <= LARGE_EVENT_RING_BYTES {
        decode_push_pull(offer.full_list)?
    } else {
        let has_few_events = |request: &PushPull<'_>| {
            ranges::event_bytes_in_answer(cx, request).is_some_and(|bytes| bytes <= LARGE_EVENT_RING_BYTES)
        };
        decode_push_pull(offer.digests).filter(|request| accepts_ranges && has_few_events(request))?
    };
    (request.join && needs_no_address_test(cx, members, from, &request)).then_some(request)
}

/// Returns true if the sender of `request` would announce the same address after it had read this node's list.
fn needs_no_address_test(
    cx: &Context<'_>,
    members: &Members,
    from: SocketAddr,
    request: &PushPull<'_>,
) -> bool {
    let mut live = request
        .nodes
        .iter()
        .filter(|node| node.state < State::Dead.code());
    let Some((sender, addr)) = live.next().and_then(|node| Some((node, address_of(node)?))) else {
        return false;
    };

    // Otherwise the sender is behind NAT, or has a better address.
    let is_source = addr.ip().to_canonical() == from.ip().to_canonical();
    let is_listed_elsewhere = members
        .by_name(sender.name)
        .is_some_and(|record| record.facts.socket() != addr);
    let has_gateway = members.live().any(|record| has_tag(&record.facts.meta, GATEWAY));
    is_source && !is_listed_elsewhere && !has_gateway && !cx.is_me(sender.name)
}
