//! Addresses, NAT, gateways and slow links.

mod address;
mod coordinates;
mod guest_load;
mod guests;
mod nat_detection;
mod site_addresses;
mod slow_links;
mod tunnels;
