//! An agent keeps a working address while its network changes. This file has the helpers.

mod checkers;
mod fallbacks;
mod former_members;
mod gateways;
mod moves;
mod own_seed;
mod start;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use fyrd_core::node::Obstacle;
use fyrd_core::serf::{MemberEventKind, MemberStatus, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

const SEEDS: std::ops::Range<u64> = 1..4;
const KEY: &str = "T9jncgl9mbLus+baTTa7q7nPSUrXwbDi2dhbtqir37s=";
const BRIDGE: [u8; 4] = [172, 17, 0, 1];

/// Five servers, of which the first ones are gateways.
fn cluster(seed: u64, gateways: usize) -> (World, Vec<HostId>) {
    cluster_of(WorldConfig::new(seed), gateways)
}

fn cluster_of(config: WorldConfig, gateways: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(config);
    let hosts = world.cluster(5);
    for &gateway in &hosts[..gateways] {
        world.make_gateway(gateway, 16);
        world.join_without_replay(gateway, hosts[4]);
    }
    world.run_for(secs(20));
    (world, hosts)
}

/// Adds a stopped host whose agent has the default address settings.
fn add_stopped_host(world: &mut World, name: &str) -> HostId {
    let host = world.add(name);
    world.crash(host);
    let agent = world.host_mut(host);
    agent.may_need_gateway = true;
    agent.follows_addresses = true;
    host
}

fn put_behind_nat(world: &mut World, host: HostId) {
    let outer = SocketAddr::from(([192, 0, 2, 1], 40_000 + host.0 as u16));
    world.net.links.hide(host, outer);
}

/// Starts an agent with `-retry-join`.
fn start_with_seeds(world: &mut World, host: HostId, seeds: &[HostId]) {
    world.start(host);
    let retry = Some(RetryJoin {
        names: seeds
            .iter()
            .map(|&seed| world.host(seed).name().to_owned())
            .collect(),
        every: secs(30),
        max: None,
    });
    world.seeds(
        host,
        Seeds {
            joined: Vec::new(),
            retry,
        },
    );
}

/// Adds a member, behind NAT or not.
fn add_member(world: &mut World, hosts: &[HostId], name: &str, is_behind_nat: bool) -> HostId {
    let host = add_stopped_host(world, name);
    if is_behind_nat {
        put_behind_nat(world, host);
    }
    start_with_seeds(world, host, &hosts[4..]);
    world.run_for(secs(8));
    host
}

/// Returns true if all these hosts list another one as alive at the IP address of `at`.
fn all_list_at(world: &World, hosts: &[HostId], host: HostId, at: HostId) -> bool {
    let name = world.host(host).name();
    let ip = world.host(at).addr().ip();
    hosts.iter().all(|&by| {
        let mut members = world.node(by).members().into_iter();
        members.any(|member| {
            *member.name == *name && member.status == MemberStatus::Alive && member.addr.ip() == ip
        })
    })
}

#[track_caller]
fn assert_listed_within(world: &mut World, hosts: &[HostId], (host, at): (HostId, HostId), within: u64) {
    let has_arrived = world.run_until(secs(within), |world| all_list_at(world, hosts, host, at));
    assert!(has_arrived, "{:?}", world.node(host).reachability());
}

fn obstacle(world: &World, host: HostId) -> Option<Obstacle> {
    world.node(host).reachability().obstacle()
}

fn address_change_count(world: &World, by: HostId, host: HostId) -> usize {
    let count = |kind| world.host(by).member_events(kind, world.host(host).name()).len();
    count(MemberEventKind::Update) + count(MemberEventKind::Join) - 1
}

fn wan(seed: u64) -> WorldConfig {
    let mut config = WorldConfig::new(seed);
    config.profile = Profile::builtin("wan").expect("a profile that is compiled in");
    config
}
