//! Applies alive, suspect and dead messages to the member list
//! (docs/internals/protocol.md#a17-state-machine), and refutes those that are wrong about this node.
//!
//! A *claim* is the content of an alive message. A *refusal* is a TCP connection that a suspect's host has refused, which
//! suggests that its process has exited.
//!
//! See [`crate::swim`] for the term *accusation*.

mod alive;
mod failures;
mod inputs;
mod partitions;
mod probes;
mod refusals;
mod withdrawal;

use super::Context;
use super::local_health::accusations::Accusations;
use super::local_health::isolation::Isolation;
use super::members::{Members, State};
use super::view::View;
use crate::swim::reach::after_failure::ReturnChecks;
use crate::swim::reach::after_outage::AfterOutage;
use crate::swim::reach::after_partition::AfterPartition;
use crate::swim::reach::new_address::AddressDisputes;
use crate::swim::suspects::evidence::Suspects;
use crate::swim::suspects::outages::Outages;

/// Decides in which state each member is: alive, suspect, dead or left.
///
/// Every message about a member ends here, whether it comes from a datagram, a push/pull or this node's own
/// probes. [`View`] carries out the decisions. The other fields hold the evidence for them.
#[derive(Debug)]
pub struct Liveness {
    pub view: View,
    pub suspects: Suspects,
    pub outages: Outages,
    pub disputes: AddressDisputes,
    pub returns: ReturnChecks,
    pub accusations: Accusations,
    pub isolation: Isolation,
    after_partition: AfterPartition,
    after_outage: AfterOutage,
    /// True while a peer's list is merged whose entries the cluster knows already, so that new members are
    /// not broadcast.
    is_catching_up: bool,
}

impl Liveness {
    pub fn new(cx: &Context<'_>, members: Members) -> Liveness {
        Liveness {
            view: View::new(cx, members),
            suspects: Suspects::default(),
            outages: Outages::default(),
            disputes: AddressDisputes::default(),
            returns: ReturnChecks::default(),
            accusations: Accusations::default(),
            isolation: Isolation::new(cx.now),
            after_partition: AfterPartition::default(),
            after_outage: AfterOutage::new(cx.now),
            is_catching_up: false,
        }
    }

    /// The name and the length of each table and queue.
    pub fn lengths(&self) -> [(&'static str, usize); 6] {
        let (disputes, moved) = self.disputes.len();
        [
            ("swim members", self.view.members.len()),
            ("swim broadcasts", self.view.sender.queue.len()),
            ("suspicions", self.suspects.len()),
            ("looks at addresses", disputes),
            ("members asked after a cut", self.after_partition.len()),
            ("moved members", moved),
        ]
    }

    /// Returns true if this node has announced its leave. After that, it no longer refutes accusations.
    fn has_left(&self) -> bool {
        let me = self.view.members.own();
        me.is_some_and(|me| me.state == State::Left)
    }
}

#[cfg(test)]
mod tests;
