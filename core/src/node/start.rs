//! Creates a node from its configuration and the state of its last run.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::hold::OutputHold;
use super::{Node, NodeConfig, PreformedCluster, limits};
use crate::serf::memory::MemberRecord;
use crate::serf::{LastRun, MemberStatus, Serf, tags};
use crate::swim::members::pool::FactsPool;
use crate::swim::members::{Facts, State};
use crate::swim::packet::PacketBuilder;
use crate::swim::{self, Shared, Swim, SwimConfig};
use crate::time::Time;

/// The memberlist protocol versions that this node supports: minimum, maximum, current.
const MEMBERLIST_PROTOCOL_VERSIONS: [u8; 3] = [1, 5, 2];

impl Node {
    /// Creates a node that has not joined any cluster yet. It restores the clocks and members of its last run
    /// from `config.memory`.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid. If Serf has the same error, the message is Serf's.
    pub fn new(config: NodeConfig, now: Time) -> Result<Node, String> {
        Node::sharing(config, now, FactsPool::default())
    }

    /// Like [`Node::new`], for one of many nodes in a process. All nodes with the same pool share one copy of
    /// each member's name, address and tags.
    ///
    /// # Errors
    /// The same as those of [`Node::new`].
    pub fn sharing(mut config: NodeConfig, now: Time, pool: FactsPool) -> Result<Node, String> {
        let facts = validate_config(&config)?;
        let persisted = std::mem::take(&mut config.memory);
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
            // Peers remember the incarnation from before the restart, and accept only a higher one.
            incarnation: persisted.marks.incarnation.saturating_add(1),
            pool,
            seed: rng.random(),
        });

        let tags = std::mem::take(&mut config.tags);
        let hold = OutputHold::new(config.records, persisted.marks, now);
        let mut serf = Serf::new(config, facts, &persisted, now);
        let gone = persisted
            .members
            .iter()
            .filter_map(departed_swim_record)
            .collect();
        let swim = Swim::new(&mut shared.at(now, &mut serf), gone);

        let mut node = Node {
            tags,
            own_tags: BTreeMap::new(),
            guest_tag: None,
            shared,
            swim,
            serf,
            output_hold: hold,
            unrouted: Vec::new(),
            relayed_acks: BTreeMap::new(),
            now,
            broadcast_waits: Vec::new(),
            last_token: 0,
            leave: None,
        };
        node.finish_input(now);
        Ok(node)
    }

    /// Tells a new node the facts about its last run that are not in its restored state, such as a changed
    /// key.
    pub(crate) fn set_last_run(&mut self, now: Time, last_run: LastRun) {
        self.serf.set_last_run(last_run);
        self.finish_input(now);
    }

    /// Loads a prebuilt member list into a new node, without sending messages or emitting events. Does
    /// nothing if the node is not in that list.
    pub fn preform(&mut self, now: Time, cluster: &PreformedCluster) {
        let cx = &mut self.shared.at(now, &mut self.serf);
        if self.swim.install_members(cx, &cluster.swim) {
            self.serf.install_members(&cluster.serf);
            self.finish_input(now);
        }
    }
}

/// Converts a stored member that has failed or left into an entry for the SWIM layer; `None` for other
/// members.
fn departed_swim_record(member: &MemberRecord) -> Option<swim::members::Record> {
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

/// Rejects settings that would fail later or on other members. Returns what this node will announce about
/// itself.
pub(crate) fn validate_config(config: &NodeConfig) -> Result<Facts, String> {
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
    let [pmin, pmax, pcur] = MEMBERLIST_PROTOCOL_VERSIONS;
    let (low, high) = limits::SERF_PROTOCOLS.into_inner();
    Ok(Facts {
        name: config.name.as_str().into(),
        addr: config.addr,
        port: config.port,
        meta: meta.into(),
        vsn: [pmin, pmax, pcur, low, high, config.protocol],
    })
}
