//! Health checks and drains: how a host goes out of service and comes back.

mod boot;
mod drain;
mod drain_full_disk;
mod drain_tags_file;
mod health;
