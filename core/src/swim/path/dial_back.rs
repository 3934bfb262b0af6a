//! The gateway's side of the connectivity check: it dials the address that a host wants to announce, and tells the host
//! whether it was reached there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::addr::RawAddr;
use crate::swim::delegate::StreamId;
use crate::swim::questions::Exchange;
use crate::swim::timers::Timer;
use crate::swim::{Context, encoded};
use crate::wire::ext::{DialBack, GuestMessage};
use crate::wire::message::StreamMessage;

/// The time in which a gateway has to reach a host. The system repeats the first packet of a connection after 1 s.
pub const DIAL_TIMEOUT: Duration = Duration::from_millis(2500);

/// The number of hosts that a gateway dials at a time at the addresses from which they ask.
const DIAL_BACKS_MAX: usize = 64;

/// The number of hosts that a gateway dials at a time at other addresses. These may belong to anybody.
const ELSEWHERE_MAX: usize = 16;

/// The hosts that this gateway dials because they have asked. A host that cannot be reached gets its answer only when
/// the time is over. So the answer does not tell a closed port from a silent host, and the number of hosts at a
/// time also limits the rate.
#[derive(Debug, Default)]
pub struct DialBacks {
    open: BTreeMap<StreamId, Asker>,
}

#[derive(Debug)]
struct Asker {
    id: u64,
    /// True if the question came from another address than the one to dial.
    is_elsewhere: bool,
}

impl DialBacks {
    /// Dials the host that has asked on this stream, from the address `from`. At another address than `from`, the
    /// gateway dials only the port that it uses for gossip itself.
    pub fn begin(
        &mut self,
        cx: &mut Context<'_>,
        stream: StreamId,
        from: SocketAddr,
        question: &DialBack<'_>,
    ) {
        let Some(addr) = RawAddr::from_bytes(question.addr) else {
            return;
        };
        let to = addr.socket(question.port);
        let id = question.id;
        let is_elsewhere = to.ip() != from.ip();
        if is_elsewhere && to.port() != cx.config.facts.port {
            let port = cx.config.facts.port;
            cx.refuse(format_args!(
                "to connect to {to} for {from}: hosts other than the requester are only contacted on port {port}"
            ));
            return;
        }
        let most = if is_elsewhere {
            ELSEWHERE_MAX
        } else {
            DIAL_BACKS_MAX
        };
        let open = self.open.values();
        if open.filter(|asker| asker.is_elsewhere == is_elsewhere).count() >= most {
            return;
        }
        self.open.insert(stream, Asker { id, is_elsewhere });
        let plain = on_stream(DialBack {
            id,
            ..DialBack::default()
        });
        cx.dial(Exchange::DialBack(stream), to, plain, DIAL_TIMEOUT);
        cx.timers.set(cx.now + DIAL_TIMEOUT, Timer::DialBack(stream.0));
    }

    /// Handles the answer of the dialled host, or `None` if there is none.
    pub fn answered(&mut self, cx: &mut Context<'_>, stream: StreamId, answer: Option<&StreamMessage<'_>>) {
        let id = self.open.get(&stream).map(|asker| asker.id);
        if id.is_some() && read(answer).map(|answer| answer.id) == id {
            self.end(cx, stream, true);
        }
    }

    /// Answers the host that has asked on this stream, unless it has its answer already.
    pub fn end(&mut self, cx: &mut Context<'_>, stream: StreamId, reached: bool) {
        if let Some(Asker { id, .. }) = self.open.remove(&stream) {
            let answer = DialBack {
                id,
                reached,
                ..DialBack::default()
            };
            cx.delegate.reply(stream, on_stream(answer));
        }
    }

    /// Returns true if a host waits for its answer on this stream.
    pub fn holds(&self, stream: StreamId) -> bool {
        self.open.contains_key(&stream)
    }

    pub(super) fn len(&self) -> usize {
        self.open.len()
    }
}

pub fn on_stream(message: DialBack<'_>) -> Vec<u8> {
    let inner = encoded(|out| message.encode(out));
    encoded(|out| StreamMessage::User(&inner).encode(out))
}

pub fn read<'a>(answer: Option<&StreamMessage<'a>>) -> Option<DialBack<'a>> {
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

    /// Asks a gateway, from the host 10.0.0.9, to dial this host and port.
    fn ask(dial_backs: &mut DialBacks, cx: &mut Context<'_>, stream: u64, host: u8, port: u16) -> bool {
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

    #[test]
    fn a_gateway_dials_few_hosts_at_a_time_and_others_than_the_asker_only_at_its_own_port() {
        let (_, mut lab) = start(1);
        let (cx, mut dial_backs) = (&mut lab.at(Time::ZERO), DialBacks::default());
        assert!(ask(&mut dial_backs, cx, 1, 9, 22), "the asker itself");
        assert!(!ask(&mut dial_backs, cx, 2, 8, 22));
        let most = ELSEWHERE_MAX as u64;
        assert!((0..most).all(|stream| ask(&mut dial_backs, cx, 100 + stream, 8, 7946)));
        assert!(!ask(&mut dial_backs, cx, 3, 8, 7946));
        assert!(ask(&mut dial_backs, cx, 4, 9, 7946), "the asker itself");
        dial_backs.end(cx, StreamId(100), false);
        assert!(ask(&mut dial_backs, cx, 3, 8, 7946));
    }

    #[test]
    fn another_host_at_the_same_address_does_not_count_as_reached() {
        let (_, mut lab) = start(1);
        let (cx, mut dial_backs) = (&mut lab.at(Time::ZERO), DialBacks::default());
        assert!(ask(&mut dial_backs, cx, 1, 9, 7946));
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
