//! The connectivity check of a single address, which shows whether a host needs a gateway. It is kept because
//! it is a released interface; the node itself uses the `address` module.
//!
//! See [`crate::swim::path`] for the terms.

use std::net::SocketAddr;

use super::address::check::{ConnectivityCheck, Evidence, Quorum};
use super::address::survey::MemberListSummary;
use crate::swim::Context;
use crate::swim::exchange::joins::JoinMode;
use crate::wire::ext::DialBack;
use crate::wire::message::{PushPull, StreamMessage};

/// Finds out whether this node needs a gateway.
#[derive(Debug, Default)]
pub struct Need(CheckState);

#[derive(Debug, Default)]
enum CheckState {
    #[default]
    Finished,
    Pending {
        is_silent: bool,
    },
    Checking(Box<ConnectivityCheck>),
    Allocating,
}

impl Need {
    /// Makes the next join begin with the check. With `is_silent`, the node sends no gossip until then.
    pub fn open(&mut self, is_silent: bool) {
        self.0 = CheckState::Pending { is_silent };
    }

    /// Returns true if this node must not gossip yet.
    pub fn is_silent(&self) -> bool {
        !matches!(
            self.0,
            CheckState::Finished | CheckState::Pending { is_silent: false }
        )
    }

    /// Ends the check.
    pub fn end(&mut self) {
        self.0 = CheckState::Finished;
    }

    /// Returns true if no check is pending or running.
    pub fn is_over(&self) -> bool {
        matches!(self.0, CheckState::Finished)
    }

    /// Returns whether joins may exchange states, only read member lists, or must wait.
    pub fn way(&self) -> JoinMode {
        match self.0 {
            CheckState::Finished => JoinMode::Open,
            CheckState::Pending { .. } => JoinMode::ReadOnly,
            CheckState::Checking(_) | CheckState::Allocating => JoinMode::Closed,
        }
    }

    /// Handles the first member list of a join: asks the gateways in it to dial this node back.
    pub fn read(&mut self, cx: &mut Context<'_>, list: &PushPull<'_>) {
        if let CheckState::Pending { .. } = self.0 {
            let own = &cx.config.facts;
            let survey = MemberListSummary::from_list(cx, own.socket(), list);
            let home = (own.addr, own.port);
            self.0 = if survey.gateways.is_empty() {
                CheckState::Finished
            } else {
                CheckState::Checking(Box::new(ConnectivityCheck::begin(
                    cx,
                    survey,
                    vec![(home, Quorum::One)],
                )))
            };
        }
    }

    /// Handles an incoming dial-back. If this check has requested it, ends the check and returns the reply.
    pub fn recognise(&mut self, dial_back: &DialBack<'_>) -> Option<Vec<u8>> {
        let CheckState::Checking(check) = &self.0 else {
            return None;
        };
        check.reply_to_dial_back(dial_back).inspect(|_| self.end())
    }

    /// Handles a gateway's result; `answer` is `None` if none came. Returns the gateway to use, if the check
    /// has ended and found this node unreachable.
    pub fn answered(
        &mut self,
        cx: &mut Context<'_>,
        gateway: SocketAddr,
        answer: Option<&StreamMessage<'_>>,
    ) -> Option<SocketAddr> {
        let CheckState::Checking(check) = &mut self.0 else {
            return None;
        };
        let id = check.dial_back_ids().next()?;
        check.note_dial_back_result(cx.now, gateway, id, answer);
        if !check.is_over() {
            return None;
        }

        let is_needed = check.has_failed_dial_back() && check.best_address_with(Evidence::Reached).is_none();
        let gateway = if is_needed {
            check.gateways_by_preference().first().copied()
        } else {
            None
        };
        self.0 = gateway.map_or(CheckState::Finished, |_| CheckState::Allocating);
        gateway
    }

    /// Handles the timeout of the allocation. Returns true if this node has to join without a gateway.
    pub fn give_up(&mut self) -> bool {
        let was_allocating = matches!(self.0, CheckState::Allocating);
        if was_allocating {
            self.end();
        }
        was_allocating
    }
}
