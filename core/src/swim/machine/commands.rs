//! The requests of the layer above: join, send, change this node's metadata, and leave.

use std::net::SocketAddr;

use tracing::warn;

use super::Swim;
use crate::swim::delegate::{Contact, JoinId};
use crate::swim::gossip::queue::Token;
use crate::swim::members::Members;
use crate::swim::pending::Exchange;
use crate::swim::sites::SiteSettings;
use crate::swim::view::View;
use crate::swim::{Context, encoded};
use crate::wire::message::StreamMessage;

impl Swim {
    /// Enables site-aware failure detection: among the members of its own site, this node uses the timing in
    /// `settings`.
    pub(crate) fn enable_sites(&mut self, cx: &mut Context<'_>, settings: SiteSettings) {
        self.detector.liveness.view.sites.begin(cx, settings);
    }

    /// Replaces the member list by a prebuilt one, as if the cluster had formed long ago; queued broadcasts
    /// are dropped. Returns false, and changes nothing, if this node is not in the list.
    pub(crate) fn install_members(&mut self, cx: &mut Context<'_>, members: &Members) -> bool {
        let is_listed = self.detector.install_members(cx, members);
        self.path.note_own_tags(cx, &mut self.detector);
        is_listed
    }

    /// Begins a join: starts a push/pull with every target, several at a time. When all have ended,
    /// [`Delegate::join_ended`](crate::swim::delegate::Delegate::join_ended) is called.
    pub fn join(&mut self, cx: &mut Context<'_>, id: JoinId, targets: Vec<Contact>) {
        self.path.address_selector.note_join_targets(cx, &targets);
        let members = &self.detector.liveness.view.members;
        let mode = self.path.address_selector.join_mode();
        self.detector.joins.begin(cx, members, id, targets, mode);
    }

    /// Announces new metadata of this node. `token` is reported by `Swim::take_finished_broadcasts` when the
    /// broadcast has ended.
    pub(crate) fn set_meta(&mut self, cx: &mut Context<'_>, meta: Vec<u8>, token: Token) {
        self.detector
            .announce(cx, Some(token), |facts| facts.meta = meta.into());
        self.path.note_own_tags(cx, &mut self.detector);
    }

    /// Sends a message of the delegate over a stream of its own.
    pub fn send_stream(&mut self, cx: &mut Context<'_>, to: SocketAddr, bytes: &[u8]) {
        let plain = encoded(|out| StreamMessage::User(bytes).encode(out));
        let timeout = cx.config.profile.tcp_timeout;
        cx.dial(Exchange::UserMessage(to), to, plain, timeout);
    }

    /// Relays a copy of a message to a member that this node may not reach. Call this after the message was sent to
    /// the member itself.
    ///
    /// If another member is known to reach `to`, `relay` goes to that member, which passes the message on.
    /// `relay` is `None` if the message is too long for that.
    pub(crate) fn relay_if_unreachable(&mut self, cx: &mut Context<'_>, to: &str, relay: Option<Vec<u8>>) {
        let View { members, relays, .. } = &self.detector.liveness.view;
        let Some(helper) = members.find(to).and_then(|id| relays.relay_for(members, id)) else {
            // The message may contain keys.
            zeroize::Zeroize::zeroize(&mut { relay });
            return;
        };
        match relay {
            Some(relay) => cx.delegate.send(helper.socket(), relay, false),
            None => warn!(
                target: "memberlist",
                "A response to {to} is too large for {} to relay, and may be lost: this host may have no direct path \
                 to {to}",
                helper.name
            ),
        }
    }

    /// Cancels the retransmission to other sites of those user messages for which `keep` returns false.
    pub(crate) fn retain_cross_site_retransmits(&mut self, keep: impl Fn(&[u8]) -> bool) {
        self.detector.liveness.view.sender.crossing.retain(keep);
    }

    /// Sends the queued user events without waiting for a timer, because the node is about to stop.
    pub(crate) fn flush_events(&mut self, cx: &mut Context<'_>) {
        if self.path.may_gossip(&self.detector) {
            let view = &mut self.detector.liveness.view;
            view.sender.flush_urgent(cx, &mut view.members, &view.relays);
        }
    }

    /// Shortens the time between gossip rounds. Call this when the node begins to leave.
    pub(crate) fn begin_leave(&mut self, cx: &mut Context<'_>) {
        let view = &mut self.detector.liveness.view;
        view.sender.begin_leave(cx, &view.members);
    }

    /// Announces that this node leaves. `token` is reported by `Swim::take_finished_broadcasts` when the broadcast
    /// has ended. The node still answers probes until its process exits.
    pub fn leave(&mut self, cx: &mut Context<'_>, token: Token) {
        self.detector.liveness.view.announce_leave(cx, token);
    }

    /// Sends the delegate's leave `intent` and the dead message once more. All their transmissions fall within a
    /// moment, so a short gap in the link can swallow them.
    pub(crate) fn repeat_leave(&mut self, cx: &mut Context<'_>, intent: &[u8]) {
        if self.path.may_gossip(&self.detector) {
            self.detector.liveness.view.repeat_leave(cx, intent);
        }
    }

    /// The tokens of the broadcasts that have ended since the last call.
    pub(crate) fn take_finished_broadcasts(&mut self) -> Vec<Token> {
        self.detector.liveness.view.sender.take_finished()
    }
}
