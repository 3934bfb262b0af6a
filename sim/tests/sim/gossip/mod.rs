//! How updates spread: by gossip, between sites, and by push/pull.

mod cross_site_gossip;
mod eager;
mod range_digests;
mod repair;
mod sites;
