//! Push/pulls: this node and a peer exchange their states, at a join or for repair.

pub mod full_list;
pub mod gaps;
pub mod joins;
pub mod push_pull;
pub mod ranges;
pub mod scheduler;
#[cfg(test)]
mod tests;
