//! A released interface to the connectivity check of one address. The node itself no longer uses it.

use std::net::SocketAddr;

use super::address::check::{Check, Evidence, Quorum};
use super::address::survey::Survey;
use crate::swim::Context;
use crate::swim::exchange::joins::JoinMode;
use crate::wire::ext::DialBack;
use crate::wire::message::{PushPull, StreamMessage};

/// Finds out whether this node needs a gateway.
#[derive(Debug, Default)]
pub struct Need(Step);

#[derive(Debug, Default)]
enum Step {
    #[default]
    Over,
    Open {
        is_silent: bool,
    },
    Asking(Box<Check>),
    Allocating,
}

impl Need {
    /// Lets the next join begin with the check. With `is_silent`, the node announces nothing until then.
    pub fn open(&mut self, is_silent: bool) {
        self.0 = Step::Open { is_silent };
    }

    /// Returns true if this node must announce nothing yet.
    pub fn is_silent(&self) -> bool {
        !matches!(self.0, Step::Over | Step::Open { is_silent: false })
    }

    /// Ends the check.
    pub fn end(&mut self) {
        self.0 = Step::Over;
    }

    /// Returns true if no check is open.
    pub fn is_over(&self) -> bool {
        matches!(self.0, Step::Over)
    }

    /// Returns how far joins may go.
    pub fn way(&self) -> JoinMode {
        match self.0 {
            Step::Over => JoinMode::Open,
            Step::Open { .. } => JoinMode::ReadOnly,
            Step::Asking(_) | Step::Allocating => JoinMode::Closed,
        }
    }

    /// Reads the first member list, and asks the gateways in it.
    pub fn read(&mut self, cx: &mut Context<'_>, list: &PushPull<'_>) {
        if let Step::Open { .. } = self.0 {
            let own = &cx.config.facts;
            let survey = Survey::from_list(cx, own.socket(), list);
            let home = (own.addr, own.port);
            self.0 = if survey.gateways.is_empty() {
                Step::Over
            } else {
                Step::Asking(Box::new(Check::begin(cx, survey, vec![(home, Quorum::One)])))
            };
        }
    }

    /// Handles a dial-back. Returns the answer to it if this node has asked a gateway to dial.
    pub fn recognise(&mut self, dial_back: &DialBack<'_>) -> Option<Vec<u8>> {
        let Step::Asking(check) = &self.0 else { return None };
        check.reply_to_dial_back(dial_back).inspect(|_| self.end())
    }

    /// Handles a gateway's answer, or `None` if the gateway is silent. Returns the gateway that this node has to use.
    pub fn answered(
        &mut self,
        cx: &mut Context<'_>,
        gateway: SocketAddr,
        answer: Option<&StreamMessage<'_>>,
    ) -> Option<SocketAddr> {
        let Step::Asking(check) = &mut self.0 else {
            return None;
        };
        let id = check.ids().next()?;
        check.note_answer(cx.now, gateway, id, answer);
        if !check.is_over() {
            return None;
        }
        let is_needed = check.has_failed_dial_back() && check.best(Evidence::Reached).is_none();
        let gateway = if is_needed {
            check.gateways_by_preference().first().copied()
        } else {
            None
        };
        self.0 = gateway.map_or(Step::Over, |_| Step::Allocating);
        gateway
    }

    /// Handles the end of the wait for a port. Returns true if this node has to join without one.
    pub fn give_up(&mut self) -> bool {
        let was_allocating = matches!(self.0, Step::Allocating);
        if was_allocating {
            self.end();
        }
        was_allocating
    }
}
