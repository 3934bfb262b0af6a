//! The way out of the node: a message waits for the disk, and then gets the address at which its member answers.

use super::{Effect, Node, StreamId};
use crate::serf::Outgoing;
use crate::swim::{Egress, PathTest};

/// The number of messages that may wait for an address. Further ones go to the address that their member
/// announces.
const UNROUTED_MAX: usize = 1024;

impl Node {
    /// The next effect for the driver to carry out, or `None` when there is none.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        std::iter::from_fn(|| self.poll_outgoing()).find_map(Outgoing::into_effect)
    }

    /// The next piece of work. Path tests come first, because other messages may wait for their answers.
    pub(crate) fn poll_outgoing(&mut self) -> Option<Outgoing> {
        loop {
            if let Some(test) = self.shared.path_tests.pop_front() {
                return Some(Outgoing::PathTest(test));
            }
            if self.swim.nearby_mut().take_decided() {
                self.hold.resume(std::mem::take(&mut self.unrouted));
            }
            let stored = match self.hold.poll_free() {
                None => match self.serf.poll_outgoing() {
                    Some(Outgoing::Effect(effect)) => self.hold.pass(effect),
                    Some(other) => return Some(other),
                    None => return self.hold.poll_commit().map(Outgoing::Effect),
                },
                free => free,
            };
            if let Some(effect) = stored.and_then(|effect| self.route(effect)) {
                return Some(Outgoing::Effect(effect));
            }
        }
    }

    /// A datagram that tests whether UDP reaches the gateway again. It is not among the other path tests, because a
    /// caller of [`Node::poll_effect`] would send it through its tunnel.
    pub(crate) fn poll_udp_test(&mut self) -> Option<PathTest> {
        let (to, plain) = self.swim.via_mut()?.take_udp_visit()?;
        let by = Egress::Udp;
        Some(PathTest { by, to, plain })
    }

    /// Gives a message its next hop. Returns `None` if the message has to wait until the SWIM layer has found that.
    fn route(&mut self, mut effect: Effect) -> Option<Effect> {
        match &mut effect {
            Effect::Send { to, .. } | Effect::Exchange { to, .. } => {
                match self
                    .swim
                    .route(&mut self.shared.at(self.now, &mut self.serf), *to)
                {
                    Some(at) => *to = at,
                    None if self.unrouted.len() >= UNROUTED_MAX => {}
                    None => {
                        self.unrouted.push(effect);
                        return None;
                    }
                }
            }
            // The reply on a stream that came through the gateway goes back that way.
            Effect::Reply { id, plain } => {
                if let Some((id, to, plain)) = self.swim.send_back(&mut self.shared, *id, plain) {
                    return Some(Effect::Exchange {
                        id,
                        to,
                        plain,
                        expect_reply: false,
                        timeout: self.serf.config().profile.tcp_timeout,
                    });
                }
            }
            _ => {}
        }
        Some(effect)
    }

    /// Returns true if everything that this node has sent is in the store, and so holds after a restart, too.
    /// Returns false without a store. Also returns false after the store has failed or was too slow, until it
    /// has caught up.
    pub fn vouches(&self) -> bool {
        self.hold.vouches()
    }

    /// Returns true while the reply on this stream is held back. It waits until the store has the clocks that
    /// the reply shows, or until a guest of this gateway sends it.
    pub fn holds_reply(&self, stream: StreamId) -> bool {
        self.hold.holds_reply(stream) || self.swim.gateway().holds(stream)
    }
}
