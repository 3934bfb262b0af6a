//! The gateway's side of the connectivity check. On request, the gateway connects to the address that a host
//! wants to announce (a dial-back), and reports whether it reached that host there.
//!
//! See [`crate::swim::path`] for the terms.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::addr::RawAddr;
use crate::swim::delegate::StreamId;
use crate::swim::pending::Exchange;
use crate::swim::timers::Timer;
use crate::swim::{Context, encoded};
use crate::wire::ext::{DialBack, GuestMessage};
use crate::wire::message::StreamMessage;

/// The timeout of a dial-back. It leaves time for TCP to retransmit a lost SYN, which it does after 1 s.
pub const DIAL_TIMEOUT: Duration = Duration::from_millis(2500);

/// The limit for concurrent dial-backs to the IP address from which the request came.
const DIAL_BACKS_MAX: usize = 64;

/// The limit for concurrent dial-backs to any other IP address. It is lower, because such an address may
/// belong to a third party.
const THIRD_PARTY_DIAL_BACKS_MAX: usize = 16;

/// The dial-backs that this gateway has in progress. A failure is reported only after the full timeout. So a
/// requester cannot tell a closed port from a silent host, and the limits on concurrency also limit the rate.
#[derive(Debug, Default)]
pub struct DialBacks {
    /// The requests by the stream on which the requester waits for the result.
    pending: BTreeMap<StreamId, DialBackRequest>,
}

#[derive(Debug)]
struct DialBackRequest {
    /// The random number that the dialled host must send back.
    id: u64,
    /// True if the IP address to dial is not the one from which the request came.
    is_third_party: bool,
}

impl DialBacks {
    /// Starts the dial-back that the host at `from` has requested on `stream`. To prevent port scans, another
    /// IP address than the requester's is dialled only at this gateway's own gossip port.
    pub fn begin(
        &mut self,
        cx: &mut Context<'_>,
        stream: StreamId,
        from: SocketAddr,
        request: &DialBack<'_>,
    ) {
        let Some(addr) = RawAddr::from_bytes(request.addr) else {
            return;
        };
        let to = addr.socket(request.port);
        let id = request.id;
        let is_third_party = to.ip() != from.ip();
        if is_third_party && to.port() != cx.config.facts.port {
            let port = cx.config.facts.port;
            cx.refuse(format_args!(
                "to connect to {to} for {from}: hosts other than the requester are only contacted on port \
                 {port}"
            ));
            return;
        }

        let limit = if is_third_party {
            THIRD_PARTY_DIAL_BACKS_MAX
        } else {
            DIAL_BACKS_MAX
        };
        let open = self.pending.values();
        if open
            .filter(|request| request.is_third_party == is_third_party)
            .count()
            >= limit
        {
            return;
        }

        self.pending
            .insert(stream, DialBackRequest { id, is_third_party });
        let plain = encode_dial_back(DialBack {
            id,
            ..DialBack::default()
        });
        cx.dial(Exchange::DialBack(stream), to, plain, DIAL_TIMEOUT);
        cx.timers.set(cx.now + DIAL_TIMEOUT, Timer::DialBack(stream.0));
    }

    /// Handles the reply of the dialled host, or `None` if there is none. Reports success if it has the right
    /// id.
    pub fn answered(&mut self, cx: &mut Context<'_>, stream: StreamId, answer: Option<&StreamMessage<'_>>) {
        let id = self.pending.get(&stream).map(|request| request.id);
        if id.is_some() && decode_dial_back(answer).map(|answer| answer.id) == id {
            self.end(cx, stream, true);
        }
    }

    /// Sends the result to the requester on `stream`, unless that was done already.
    pub fn end(&mut self, cx: &mut Context<'_>, stream: StreamId, reached: bool) {
        if let Some(DialBackRequest { id, .. }) = self.pending.remove(&stream) {
            let answer = DialBack {
                id,
                reached,
                ..DialBack::default()
            };
            cx.delegate.reply(stream, encode_dial_back(answer));
        }
    }

    /// Returns true if a requester waits for its result on `stream`.
    pub fn holds(&self, stream: StreamId) -> bool {
        self.pending.contains_key(&stream)
    }

    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }
}

/// Encodes a dial-back message for a stream.
pub fn encode_dial_back(message: DialBack<'_>) -> Vec<u8> {
    let inner = encoded(|out| message.encode(out));
    encoded(|out| StreamMessage::User(&inner).encode(out))
}

/// Decodes the reply on a stream as a dial-back message; `None` if it is missing or anything else.
pub fn decode_dial_back<'a>(answer: Option<&StreamMessage<'a>>) -> Option<DialBack<'a>> {
    match answer {
        Some(StreamMessage::User(bytes)) => match GuestMessage::decode(bytes) {
            Some(Ok(GuestMessage::DialBack(dial_back))) => Some(dial_back),
            _ => None,
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::start;
    use crate::time::Time;

    /// Requests, from 10.0.0.9, a dial-back to 10.0.0.`host`:`port`. Returns true if the gateway starts it.
    fn request_dial_back(
        dial_backs: &mut DialBacks,
        cx: &mut Context<'_>,
        stream: u64,
        host: u8,
        port: u16,
    ) -> bool {
        let from = SocketAddr::from(([10, 0, 0, 9], 50_000));
        let question = DialBack {
            addr: &[10, 0, 0, host],
            id: 7,
            port,
            reached: false,
        };
        dial_backs.begin(cx, StreamId(stream), from, &question);
        dial_backs.holds(StreamId(stream))
    }

    /// They also go only to the gossip port. Neither restriction applies to the requester's own address.
    #[test]
    fn concurrent_dial_backs_to_third_parties_are_limited() {
        let (_, mut env) = start(1);
        let cx = &mut env.at(Time::ZERO);
        let mut dial_backs = DialBacks::default();
        assert!(
            request_dial_back(&mut dial_backs, cx, 1, 9, 22),
            "the asker itself"
        );
        assert!(!request_dial_back(&mut dial_backs, cx, 2, 8, 22));

        let most = THIRD_PARTY_DIAL_BACKS_MAX as u64;
        assert!((0..most).all(|stream| request_dial_back(&mut dial_backs, cx, 100 + stream, 8, 7946)));
        assert!(!request_dial_back(&mut dial_backs, cx, 3, 8, 7946));
        assert!(
            request_dial_back(&mut dial_backs, cx, 4, 9, 7946),
            "the asker itself"
        );

        dial_backs.end(cx, StreamId(100), false);
        assert!(request_dial_back(&mut dial_backs, cx, 3, 8, 7946));
    }

    #[test]
    fn a_dial_back_succeeds_only_if_the_reply_has_the_right_id() {
        let (_, mut env) = start(1);
        let cx = &mut env.at(Time::ZERO);
        let mut dial_backs = DialBacks::default();
        assert!(request_dial_back(&mut dial_backs, cx, 1, 9, 7946));

        for (id, is_reached) in [(8, false), (7, true)] {
            let mut answer = Vec::new();
            DialBack {
                id,
                ..DialBack::default()
            }
            .encode(&mut answer);
            dial_backs.answered(cx, StreamId(1), Some(&StreamMessage::User(&answer)));
            assert_eq!(dial_backs.holds(StreamId(1)), !is_reached);
        }
    }
}
