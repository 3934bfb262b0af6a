//! The cases in which a host cannot keep the promise (docs/internals/guarantees.md#exemptions).

use super::ledger::{Fact, Install, Ledger};
use super::{Case, TOLERANCE};
use crate::check::events::SETTLING_TIME;

/// The reason, if any, why a host may lack an event that was sent after its join.
pub(super) fn for_missed_event(ledger: &Ledger, case: Case) -> Option<&'static str> {
    let install = &ledger.installs[case.install];
    let event = &ledger.events[case.event];
    let is_estranged = |install: &Install| install.estranged_at.is_some_and(|at| event.accepted < at);
    let has_missed_join = !event.known_to_sender.contains(&Fact::Join(case.install));
    let is_settling = install
        .join
        .as_ref()
        .is_some_and(|join| event.accepted < join.at + SETTLING_TIME);

    if ledger.holders(case.event).next().is_none() {
        Some("missed: no disk that is older than the event still has it")
    } else if is_estranged(install) || ledger.holders(case.event).all(is_estranged) {
        Some("missed: a host in doubt met a part of its cluster with another origin")
    } else if event.sender == case.install {
        None
    } else if ledger.has_had_wrong_clock && (event.is_before_contact || has_missed_join || is_settling) {
        Some("missed: a wrong clock, and a sender that was out of contact")
    } else if may_lack_stamp(ledger, case) && may_be_below_floor(ledger, case) {
        Some("missed: an old version had only the Lamport time of a sender that was behind")
    } else {
        None
    }
}

/// The reason, if any, why a host may run an event from before its join, or of another cluster.
pub(super) fn for_old_event(ledger: &Ledger, case: Case) -> Option<&'static str> {
    let install = &ledger.installs[case.install];
    let is_foreign = ledger.events[case.event].cluster != install.cluster;
    let join = install.join.as_ref()?;
    let was_peer_behind = !join.known_to_peer.contains(&Fact::Event(case.event));
    // A new peer may have sent its request before it had learned anything.
    let was_peer_new = join.at < join.peer_joined_at + TOLERANCE;
    let event = &ledger.events[case.event];
    let may_be_misdated = event.is_before_contact || event.accepted < join.peer_joined_at;
    let sender = &ledger.installs[event.sender];
    let has_carried_event = |other: &Install| other.has_undone_move && other.disk == sender.disk;

    if install.has_undone_move || (is_foreign && ledger.installs.iter().any(has_carried_event)) {
        Some("old: a host was moved back before its join had ended")
    } else if ledger.have_moved_together && (is_foreign || install.has_moved) {
        Some("old: hosts that moved together have merged their clusters")
    } else if is_foreign {
        None
    } else if ledger.has_had_wrong_clock && (was_peer_behind || may_be_misdated) {
        Some("old: a wrong clock, and a sender that was out of contact")
    } else if ledger.has_had_old_version && (was_peer_behind || was_peer_new) {
        Some("old: beside an old version, the first peer did not know the event")
    } else {
        None
    }
}

/// Returns true if the host may have to judge the event by its Lamport time.
fn may_lack_stamp(ledger: &Ledger, case: Case) -> bool {
    let sender = ledger.events[case.event].sender;
    let is_sender_gone = !ledger.current.values().any(|number| *number == sender);
    ledger.installs[case.install].has_run_old_version
        || ledger.installs[sender].has_run_old_version
        || (ledger.has_had_old_version && is_sender_gone)
}

/// Returns true if the sender's Lamport clock may have been behind the host's floor.
fn may_be_below_floor(ledger: &Ledger, case: Case) -> bool {
    let event = &ledger.events[case.event];
    let known_at_floor = &ledger.installs[case.install].known_at_floor;
    let mut unknown = known_at_floor.difference(&event.known_to_sender);
    event.is_before_contact || unknown.any(|fact| matches!(fact, Fact::Event(_)))
}
