//! Creates a node from its configuration and the state of its last run.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::hold::Hold;
use super::{Company, Node, NodeConfig, limits};
use crate::serf::memory::MemberRecord;
use crate::serf::{LastRun, MemberStatus, Serf, tags};
use crate::swim::members::pool::FactsPool;
use crate::swim::members::{Facts, State};
use crate::swim::packet::PacketBuilder;
use crate::swim::{self, Shared, Swim, SwimConfig};
use crate::time::Time;

/// The memberlist versions that this node speaks: minimum, maximum, current.
const PROTOCOL: [u8; 3] = [1, 5, 2];

impl Node {
    /// Makes a node that is alive and alone. If the configuration has a memory, the node remembers the
    /// members of its last run.
    ///
    /// # Errors
    /// Returns an error if the configuration cannot work. If Serf has the same error, the text is Serf's.
    pub fn new(config: NodeConfig, now: Time) -> Result<Node, String> {
        Node::sharing(config, now, FactsPool::default())
    }

    /// Like [`Node::new`], for one of many nodes in a process. All nodes with the same pool share one copy of
    /// the facts that members announce.
    ///
    /// # Errors
    /// The same as those of [`Node::new`].
    pub fn sharing(mut config: NodeConfig, now: Time, pool: FactsPool) -> Result<Node, String> {
        let facts = check(&config)?;
        let memory = std::mem::take(&mut config.memory);
        let overhead = config.seal_overhead + config.label_overhead;
        // A longer query would fit into no packet. The type byte does not count.
        let longest_query = PacketBuilder::new(config.profile.udp_buffer_size, overhead)
            .whole()
            .saturating_sub(1);
        config.query_size_limit = config.query_size_limit.min(longest_query);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(config.seed);
        config.seed = rng.random();
        let mut shared = Shared::new(SwimConfig {
            facts: facts.clone(),
            bind_port: config.bind_port,
            profile: config.profile.clone(),
            overhead,
            compress: config.compress,
            // Peers remember the incarnation from before the restart, and believe only a higher one.
            incarnation: memory.marks.incarnation.saturating_add(1),
            pool,
            seed: rng.random(),
        });
        let tags = std::mem::take(&mut config.tags);
        let hold = Hold::new(config.records, memory.marks, now);
        let mut serf = Serf::new(config, facts, &memory, now);
        let gone = memory.members.iter().filter_map(gone).collect();
        let swim = Swim::new(&mut shared.at(now, &mut serf), gone);
        let mut node = Node {
            tags,
            own_tags: BTreeMap::new(),
            guest_tag: None,
            shared,
            swim,
            serf,
            hold,
            unrouted: Vec::new(),
            relayed_acks: BTreeMap::new(),
            now,
            waits: Vec::new(),
            tokens: 0,
            leave: None,
        };
        node.collect(now);
        Ok(node)
    }

    /// Tells a node that has just started what its memory does not say about its last run.
    pub(crate) fn note_last_run(&mut self, now: Time, last_run: LastRun) {
        self.serf.set_last_run(last_run);
        self.collect(now);
    }

    /// Tells a node that has just started which other nodes are in its cluster, without messages and without
    /// events. A node that does not belong to `company` stays unchanged.
    pub fn acquaint(&mut self, now: Time, company: &Company) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        if self.swim.acquaint(cx, &company.swim) {
            self.serf.acquaint(&company.serf);
            self.collect(now);
        }
    }
}

/// The SWIM layer's record of a stored member that was gone, or `None` for other members.
fn gone(member: &MemberRecord) -> Option<swim::members::Record> {
    let state = match member.status {
        MemberStatus::Failed => State::Dead,
        MemberStatus::Left => State::Left,
        MemberStatus::Alive | MemberStatus::Leaving => return None,
    };
    (member.incarnation > 0).then(|| swim::members::Record {
        facts: Arc::clone(&member.facts),
        incarnation: member.incarnation,
        state,
        changed: member.since,
    })
}

/// Refuses values that would fail later, or at other members.
fn check(config: &NodeConfig) -> Result<Facts, String> {
    limits::check_name(&config.name)?;
    limits::check_protocol(config.protocol.into())?;
    limits::check_user_event_size(config.user_event_size_limit)?;
    config.profile.check_label(config.label_overhead)?;
    let serf = &config.profile.serf;
    for (interval, name) in [
        (serf.reap_interval, "reap_interval"),
        (serf.reconnect_interval, "reconnect_interval"),
        (serf.queue_check_interval, "queue_check_interval"),
    ] {
        // A timer without an interval is due again at once, so the node would never stop handling it.
        if interval.is_zero() {
            return Err(format!("{name} must be greater than 0"));
        }
    }
    let meta = tags::write(&config.tags, config.protocol)?;
    let [pmin, pmax, pcur] = PROTOCOL;
    let (low, high) = limits::SERF_PROTOCOLS.into_inner();
    Ok(Facts {
        name: config.name.as_str().into(),
        addr: config.addr,
        port: config.port,
        meta: meta.into(),
        vsn: [pmin, pmax, pcur, low, high, config.protocol],
    })
}
