//! Creates a node from its configuration and the state of its last run.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::hold::OutputHold;
use super::{Addresses, Config, ConfigError, Input, NatMode, Node, NodeConfig, PreformedCluster};
use crate::serf::memory::MemberRecord;
use crate::serf::{MemberStatus, Serf, Startup, tags};
use crate::swim::members::pool::FactsPool;
use crate::swim::members::{Facts, State};
use crate::swim::packet::PacketBuilder;
use crate::swim::{self, Shared, Swim, SwimConfig};
use crate::time::Time;

impl Node {
    /// Creates a node that has not joined any cluster yet. It restores the clocks and members of its last run.
    #[doc(hidden)]
    pub fn new(config: impl Into<Config>, now: Time) -> Result<Node, ConfigError> {
        let config = config.into();
        let facts = config.validated_facts()?;
        let overhead = config.overhead();
        let is_encrypted = config.is_encrypted();

        let pool = config.pool.unwrap_or_default();
        let mut node = Node::with_layers(config.node, &config.startup, facts, overhead, pool, now);

        if let Some(bound) = config.bind_address {
            node.swim.address_mut().set_bind_address(bound);
        }
        if let Some((addr, tag)) = config.inside_address {
            node.set_internal_tag(now, tags::INSIDE, format!("{addr}/{tag}"));
            node.finish_input(now);
        }
        node.set_nat_mode(now, config.nat_mode);
        if config.is_draining {
            node.handle(now, Input::GatewayEnds(true));
        }
        if let Some(site) = config.site {
            node.swim
                .enable_sites(&mut node.shared.at(now, &mut node.serf), site);
            node.finish_input(now);
        }
        match config.addresses {
            Addresses::Static => {}
            Addresses::Watched => node.watch_address(now),
            Addresses::Local(list) => node.handle_addresses(now, list, is_encrypted),
        }
        Ok(node)
    }

    /// Creates the SWIM and Serf layers. The label and encryption add `overhead` bytes to each datagram.
    fn with_layers(
        mut config: NodeConfig,
        startup: &Startup,
        facts: Facts,
        overhead: usize,
        pool: FactsPool,
        now: Time,
    ) -> Node {
        let persisted = std::mem::take(&mut config.memory);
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
        let mut serf = Serf::new(config, overhead, facts, &persisted, startup, now);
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
            event_waits: Default::default(),
            last_token: 0,
            leave: None,
        };
        node.finish_input(now);
        node
    }

    fn set_nat_mode(&mut self, now: Time, mode: NatMode) {
        match mode {
            NatMode::Off => return,
            NatMode::Auto => {
                let knows_gateway = self.serf.remembers_gateway();
                self.swim.address_mut().require_check_before_join(knows_gateway);
            }
            NatMode::Guest(gateway) => {
                let cx = &mut self.shared.at(now, &mut self.serf);
                self.swim.address_mut().use_gateway(cx, gateway);
            }
            NatMode::Gateway(limits) => {
                self.swim.gateway_mut().open(limits);
                self.swim.address_mut().note_gateway_role();
                self.set_internal_tag(now, tags::GATEWAY, "1".to_owned());
            }
        }
        self.finish_input(now);
    }

    /// Loads a prebuilt member list into a new node, without sending messages or emitting events. Does
    /// nothing if the node is not in that list.
    #[doc(hidden)]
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
