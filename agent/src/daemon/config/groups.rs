//! Groups the agent's options by subject, for `fyrd agent -help` and docs/configuration.md.
//!
//! The option table cannot be sorted instead: the configuration fingerprint depends on its order.

use super::options::{Entry, OptionKind, TABLE};

/// The options that most clusters need. The help lists them first.
const COMMON_OPTIONS: &str = "node_name bind advertise start_join retry_join tags event_handlers encrypt_key \
    encrypt_key_file keyring_file snapshot_path rejoin_after_leave profile config-file config-dir rpc_addr log_level";

/// The heading of each group, and its options by key, or by flag if they have no key.
const GROUPS: [(&str, &str); 10] = [
    (
        "This node",
        "node_name bind interface advertise tags tags_file role",
    ),
    (
        "Joining",
        "start_join retry_join retry_interval retry_max_attempts replay_on_join discover mdns_interface \
         mdns_disable_ipv4 mdns_disable_ipv6",
    ),
    (
        "Encryption",
        "keyring_file encrypt_key encrypt_key_file encrypt_verify_incoming encrypt_verify_outgoing label replay_window",
    ),
    (
        "Membership",
        "profile reconnect_interval reconnect_timeout tombstone_timeout snapshot_path rejoin_after_leave \
         broadcast_timeout leave_on_terminate skip_leave_on_interrupt disable_name_resolution disable_coordinates \
         enable_compression protocol",
    ),
    (
        "Checks, event handlers and templates",
        "checks event_handlers handler_dir handler_timeout handler_order handler_shell templates",
    ),
    (
        "Size limits",
        "user_event_size_limit query_size_limit query_response_size_limit",
    ),
    (
        "RPC, HTTP and DNS",
        "rpc_addr rpc_socket rpc_auth rpc_max_clients rpc_max_subscriptions http_addr http_token_file http_hosts \
         dns_addr dns_zone dns_ttl dns_ready dns_addresses",
    ),
    (
        "Logging and metrics",
        "log_level log_format log_file enable_syslog syslog_facility statsd_addr statsite_addr",
    ),
    (
        "NAT and multiple sites",
        "gateway via gateway_ports gateway_rate site_tag site_profile advertise_site",
    ),
    ("Config files", "config-file config-dir"),
];

/// All options that have an effect, by subject.
pub fn by_subject() -> impl Iterator<Item = (&'static str, Vec<&'static Entry>)> {
    GROUPS
        .into_iter()
        .map(|(heading, names)| (heading, entries_named(names)))
}

/// The options that have a flag, each with its heading, in the order of the help.
pub fn flags() -> impl Iterator<Item = (&'static str, &'static Entry)> {
    let common = entries_named(COMMON_OPTIONS)
        .into_iter()
        .map(|entry| ("Common options", entry));
    let others =
        by_subject().flat_map(|(heading, entries)| entries.into_iter().map(move |entry| (heading, entry)));
    let others = others.filter(|(_, entry)| {
        !COMMON_OPTIONS
            .split(' ')
            .any(|common| common == key_or_flag(entry))
    });
    common.chain(others).filter(|(_, entry)| !entry.flag.is_empty())
}

/// The options that a reload applies.
pub fn reloadable() -> impl Iterator<Item = &'static Entry> {
    by_subject()
        .flat_map(|(_, entries)| entries)
        .filter(|entry| entry.is_reloadable)
}

/// The options that the agent accepts but ignores.
pub fn ignored() -> impl Iterator<Item = &'static Entry> {
    TABLE
        .iter()
        .filter(|entry| matches!(entry.kind, OptionKind::Ignored))
}

fn entries_named(names: &str) -> Vec<&'static Entry> {
    let find = |wanted| TABLE.iter().find(|entry| key_or_flag(entry) == wanted);
    names.split(' ').filter_map(find).collect()
}

fn key_or_flag(entry: &Entry) -> &'static str {
    if entry.key.is_empty() {
        entry.flag
    } else {
        entry.key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_is_in_exactly_one_group() {
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.split(' '));
        let mut grouped: Vec<&str> = grouped.chain(ignored().map(key_or_flag)).collect();
        let mut all: Vec<&str> = TABLE.iter().map(key_or_flag).collect();
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
        assert_eq!(
            entries_named(COMMON_OPTIONS).len(),
            COMMON_OPTIONS.split(' ').count()
        );
    }
}
