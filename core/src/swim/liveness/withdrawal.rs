//! Withdrawal: a node that no member reaches stops taking part in failure detection. It cannot receive
//! refutations, so its suspicions would harm healthy members, and its own refutations would make it flap in
//! their lists.

use super::Liveness;
use crate::swim::Context;
use crate::swim::members::State;

impl Liveness {
    /// Stops probes, accusations and refutations, and drops all suspicions.
    pub fn withdraw(&mut self, cx: &mut Context<'_>) {
        if std::mem::replace(&mut self.view.members.is_withdrawn, true) {
            return;
        }
        for id in self.suspects.ids().collect::<Vec<_>>() {
            self.suspects.remove(id);
            if let Some(record) = self.view.members.get_mut(id) {
                record.state = State::Alive;
            }
        }
        if !self.isolation.is_isolated() {
            cx.delegate.isolation_changed(cx.now, true);
        }
    }

    /// Ends a withdrawal. The caller must then broadcast an alive message for this node.
    pub fn end_withdrawal(&mut self, cx: &mut Context<'_>) {
        if std::mem::take(&mut self.view.members.is_withdrawn) && !self.isolation.is_isolated() {
            cx.delegate.isolation_changed(cx.now, false);
        }
    }

    /// Ends a withdrawal, and refutes the failure that members have declared meanwhile.
    pub fn rejoin(&mut self, cx: &mut Context<'_>) {
        self.end_withdrawal(cx);
        let me = self.view.members.own().filter(|me| me.state == State::Alive);
        if let Some(incarnation) = me.map(|me| me.incarnation) {
            self.view.refute(cx, incarnation);
        }
    }
}
