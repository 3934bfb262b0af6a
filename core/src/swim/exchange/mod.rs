//! Push/pulls: this node and a peer exchange their states over TCP, at a join or to repair what gossip has
//! lost.
//!
//! | term | meaning |
//! | --- | --- |
//! | state | a node's member list, and the user state of its delegate (Serf's clocks, intents and events) |
//! | target | one of the addresses that a join contacts |
//! | preview | a push/pull that only reads the peer's member list, and announces nothing |
//! | offer | the request of a join inside a preview, which the peer may answer instead |
//! | download | a push/pull of a node that is alone, which may bring many user events |
//! | range | a part of the state, with one digest; peers exchange only the ranges whose digests differ |
//! | gap | a missing user event, behind which later events are held back |

mod downloads;
pub mod full_list;
pub mod gaps;
pub mod joins;
pub mod offers;
pub mod push_pull;
pub mod ranges;
pub mod scheduler;
#[cfg(test)]
mod tests;
