//! Resolves a conflict between two nodes with the same name: the cluster votes which node keeps it
//! (docs/internals/protocol.md#b11-name-conflict).

use std::cmp::Ordering;
use std::net::SocketAddr;

use tracing::{info, warn};

use crate::addr::RawAddr;
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::serf::types::Effect;
use crate::wire::{SerfMessage, WireMember};

/// The tally of a vote on whether this node or another one keeps a contested name.
#[derive(Debug)]
pub(crate) struct NameVote {
    /// The address of the other node with this name.
    other_node_addr: SocketAddr,
    responses: u32,
    /// The number of responses in which the name belongs to this node's address.
    votes_for_this_node: u32,
}

impl NameVote {
    pub fn new(rival: SocketAddr) -> NameVote {
        NameVote {
            other_node_addr: rival,
            responses: 0,
            votes_for_this_node: 0,
        }
    }

    pub(super) fn add_response(&mut self, cx: &Context, payload: &[u8]) {
        let Ok(SerfMessage::ConflictResponse(member)) = SerfMessage::decode(payload) else {
            return;
        };
        let me = cx.facts.socket();
        let addr = member.and_then(|member| Some(RawAddr::from_bytes(member.addr)?.socket(member.port)));
        self.responses += 1;
        self.votes_for_this_node += u32::from(addr == Some(me));
    }

    /// Returns true if this node would lose its name by the responses so far.
    pub(super) fn is_losing(&self, cx: &Context) -> bool {
        !keeps_name(
            cx.facts.socket(),
            self.other_node_addr,
            self.votes_for_this_node,
            self.responses,
        )
    }

    /// Ends the vote. If this node loses its name, it has to stop.
    pub(super) fn end(self, cx: &mut Context) {
        let NameVote {
            other_node_addr: rival,
            responses,
            votes_for_this_node: matching,
        } = self;
        let facts = &cx.facts;

        // If no member answers, this node stays. By memberlist's rule it would stop. Then a single forged
        // message could stop a node, and two nodes that share a name would both stop. A node that stays harms
        // no member.
        if keeps_name(facts.socket(), rival, matching, responses) {
            info!(target: "serf", "majority in name conflict resolution [{matching} / {responses}]");
        } else {
            warn!(
                target: "serf",
                "minority in name conflict resolution, quitting [{matching} / {responses}] ({})",
                facts.name
            );
            cx.emit(Effect::LostName);
        }
    }
}

/// Encodes the response to a conflict query: this node's entry for `name`. Returns `None` for this node's own
/// name, on which it does not vote.
pub(super) fn encode_response(cx: &Context, members: &MemberList, name: &[u8]) -> Option<Vec<u8>> {
    let name = std::str::from_utf8(name).ok().filter(|name| !cx.is_me(name))?;
    let member = members.find(name).map(|(_, entry)| entry.to_member());

    let wire = member.as_ref().map(|member| {
        let [protocol_min, protocol_max, protocol_cur] = member.protocol;
        let [delegate_min, delegate_max, delegate_cur] = member.delegate;
        let tags = member.tags.iter();
        WireMember {
            name: &member.name,
            addr: member.addr.as_bytes(),
            port: member.port,
            tags: tags.map(|(key, value)| (key.as_str(), value.as_str())).collect(),
            status: member.status.code(),
            protocol_min,
            protocol_max,
            protocol_cur,
            delegate_min,
            delegate_max,
            delegate_cur,
        }
    });

    let mut answer = Vec::new();
    SerfMessage::ConflictResponse(wire).encode(&mut answer);
    Some(answer)
}

/// Returns true if the node at `ours` keeps its name. `matching` is the number of responses in which the name
/// belongs to `ours`.
fn keeps_name(ours: SocketAddr, rival: SocketAddr, matching: u32, responses: u32) -> bool {
    match (2 * matching).cmp(&responses) {
        _ if responses == 0 => true,
        Ordering::Greater => true,
        Ordering::Less => false,
        // In a tie, two Serf nodes both stop. Two Fyrd nodes know both addresses, so the node with the lower
        // address stays.
        Ordering::Equal => ours < rival,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In a tie, the lower address wins.
    #[test]
    fn the_majority_decides_a_name_conflict() {
        let (low, high) = ("10.0.0.1:7946".parse().unwrap(), "10.0.0.2:7946".parse().unwrap());
        for (matching, responses, low_stays, high_stays) in [
            (0, 0, true, true),
            (2, 3, true, true),
            (1, 3, false, false),
            (1, 2, true, false),
            (2, 4, true, false),
            (0, 1, false, false),
        ] {
            assert_eq!(keeps_name(low, high, matching, responses), low_stays);
            assert_eq!(keeps_name(high, low, matching, responses), high_stays);
        }
    }
}
