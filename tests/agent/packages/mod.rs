//! The Debian package and the container files, on hosts with systemd.

mod containers;
mod files;
mod host_failures;
mod permissions;
mod restarts;
mod upgrades;
