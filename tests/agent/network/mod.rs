//! Addresses, discovery, NAT, sites, network faults and hostile traffic.

mod addresses;
mod announced;
mod bad_routes;
mod faults;
mod gateways;
mod guests;
mod hostile;
mod islands;
mod labels;
mod link_local;
mod loopback;
mod mdns;
mod moves;
mod own_seed;
mod ping;
mod ping_on_bad_networks;
mod roaming;
mod sites;
