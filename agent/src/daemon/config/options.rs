//! The table of an agent's options. It defines the flags and their help, the keys of configuration files, the defaults,
//! and which options a reload can change.
//!
//! Each source (the defaults, the environment, a file, the flags) yields [`Options`], and [`Options::merge`] combines
//! them.
//!
//! See [`crate::daemon`] for the terms *gateway*, *guest* and *site*, and [`super`] for *definition*.

mod embedded;
mod entry;
mod merge;
mod parse;
mod reload;
mod validate;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::checks;
use crate::daemon::log::form::LogFormat;
use crate::daemon::log::syslog;
use crate::definition::ObjectError;
use crate::events::spec::HandlerSpec;
use crate::scripts::shell::Shell;
use crate::secret::Secret;
use fyrd_core::node::limits;
use fyrd_core::serf::Tags;

pub(crate) use embedded::may_provide_key;
pub use embedded::{EmbeddedSetting, PLAINTEXT_ADVICE};
use entry::DefaultValue::{ByteCount, Literal, Profile};
use entry::ENTRY_DEFAULTS;
pub use entry::{DefaultValue, Entry, OptionKind};
pub(super) use parse::parse_duration;
pub use parse::{ValueError, parse_gateway_ports, parse_key};
pub use validate::limit_to_usize;

/// The Rust type for each kind of option.
macro_rules! place {
    (Text) => { String };
    (Secret) => { Secret };
    (Number) => { i64 };
    (Count) => { i64 };
    (Bytes) => { i64 };
    (Switch) => { bool };
    (Choice) => { Option<bool> };
    (Time) => { Duration };
    (List) => { Vec<String> };
    (Definitions) => { Vec<String> };
    (Tags) => { Tags };
}

/// Declares [`Options`] and [`TABLE`] from rows of the form `KIND KEY: "HELP" { COLUMN: VALUE, ... }`.
macro_rules! options {
    ($($kind:ident $($key:ident)?: $help:literal { $($column:ident: $cell:expr),* })*) => {
        /// The options of one source, or the merged options of all sources.
        #[derive(Clone, Debug, Default, PartialEq)]
        #[allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags, reason = "help is plain text")]
        pub struct Options {
            $($(#[doc = $help] pub $key: place!($kind),)?)*
            /// Set if both an encryption key and a keyring file are configured: advice that names their
            /// sources and the fix.
            pub key_conflict: Option<String>,
            /// Set if a misnamed variable holds a key: the error to report if the agent has no other key.
            pub ignored_key_variable: Option<String>,
            /// The settings that could provide a key, but stand inside the value of another option.
            pub embedded_settings: BTreeSet<EmbeddedSetting>,
            /// The keys of the options that some source sets to empty or false, among those for which that differs from
            /// leaving them out. See [`Entry::can_be_turned_off`].
            pub turned_off: BTreeSet<&'static str>,
            /// True if no source sets `node_name`, so that it holds the hostname.
            pub is_named_after_host: bool,
        }

        /// All options. Do not reorder them: the configuration fingerprint and the order of errors depend on it.
        pub const TABLE: &[Entry] = &[$(Entry {
            $(key: stringify!($key),)?
            kind: OptionKind::$kind $((|options| &mut options.$key))?,
            help: $help,
            $($column: $cell,)*
            ..ENTRY_DEFAULTS
        }),*];
    };
}

options! {
    Text bind: "Address and port to listen on for gossip (UDP and TCP). Write IPv6 addresses as ::1, [::1]
        or [::1]:7946."
        { flag: "bind", default: Literal("0.0.0.0:7946") }
    Text interface: "Network interface to listen on for gossip, such as eth0. If -bind is also set, the
        interface must have that address."
        { flag: "iface", value_placeholder: "<interface>" }
    Text advertise: "Address that other members use to reach this node, if it differs from -bind. The port
        defaults to that of -bind if the agent listens at this address, and otherwise to 7946."
        { flag: "advertise", value_placeholder: "<address>" }
    Text advertise_site: "Private address that other hosts in the same site use to reach this node. It
        appears in their DNS answers, templates and Prometheus targets. Gossip falls back to it if the
        advertised address is unreachable. Requires -site-tag. The port defaults to that of -bind."
        { flag: "advertise-site", value_placeholder: "<address>",
            validate: |o| if o.site_tag.is_empty() && !o.advertise_site.is_empty() {
                Err("advertise_site requires site_tag, the tag that names each host's site".into())
            } else {
                Ok(())
            } }
    Text via: "Address of the gateway (relay) to use if this host is behind NAT or a firewall. By default,
        the agent detects whether it needs a gateway and picks one. Use 'none' to never use a gateway."
        { flag: "via", value_placeholder: "<address>" }
    Switch gateway: "Act as a gateway: relay traffic to members behind NAT or a firewall (guests). All
        members must be able to reach this host."
        { flag: "gateway", validate: |o| if o.gateway && !["", NO_GATEWAY].contains(&&*o.via) {
            Err("-via cannot be used with -gateway: a gateway must be directly reachable".into())
        } else {
            Ok(())
        } }
    Text gateway_ports: "Port range that a gateway allocates to its guests. Each guest gets one port, for
        both UDP and TCP."
        { default: Literal("17946-18145"), value_placeholder: "<first>-<last>",
            validate: |o| parse_gateway_ports(&o.gateway_ports).map(drop) }
    Bytes gateway_rate: "Maximum number of bytes per second that a gateway relays to each guest."
        { default: ByteCount(DEFAULT_GATEWAY_RATE) }
    Source: "JSON config file to load. Can be repeated."
        { flag: "config-file", value_placeholder: "<path>" }
    Source: "Directory of config files. The agent loads all .json files in alphabetical order. Can be
        repeated."
        { flag: "config-dir", value_placeholder: "<path>" }
    Text discover: "Discover members with mDNS. Agents on the same network that use the same cluster name
        join each other."
        { flag: "discover", value_placeholder: "<cluster>" }
    Text mdns_interface: "Network interface for mDNS. Defaults to -iface."
        { flag: "mdns-iface", value_placeholder: "<interface>" }
    Switch mdns_disable_ipv4: "Do not use mDNS over IPv4."
        { flag: "mdns-disable-ipv4" }
    Switch mdns_disable_ipv6: "Do not use mDNS over IPv6."
        { flag: "mdns-disable-ipv6" }
    Time replay_window: "Protect against replay attacks by rejecting packets whose timestamp differs from
        the local clock by more than this. Requires encryption, synchronized clocks, and the same value on
        all members. Not compatible with Serf members."
        { flag: "replay-window", value_placeholder: "<duration>", min_duration: MIN_REPLAY_WINDOW }
    Secret encrypt_key: "Key that encrypts all traffic between members: 16, 24 or 32 bytes in base64
        for AES-GCM, or 'chacha20poly1305:' followed by 32 bytes in base64.
        'fyrd keygen' generates one for a new cluster, and 'fyrd keys export' prints an existing cluster's."
        { flag: "encrypt", env_var_override: "FYRD_ENCRYPT_KEY", value_placeholder: "<key>" }
    Text label: "Cluster label, sent with every message. The agent drops messages with a different or
        missing label, which keeps clusters apart even if they share a key. Not compatible with Serf members."
        { flag: "label", value_placeholder: "<name>", validate: |o| Ok(limits::check_label(&o.label)?) }
    Text encrypt_key_file: "File that contains the encryption key. Unlike -encrypt, this keeps the key out
        of the process list."
        { flag: "encrypt-file", value_placeholder: "<path>" }
    Choice encrypt_verify_incoming: "Reject messages that are not encrypted. Set it to false only while you turn on
        encryption in a running cluster."
        { is_reloadable: true }
    Choice encrypt_verify_outgoing: "Encrypt messages to other members. Set it to false only while you turn on
        encryption in a running cluster, together with encrypt_verify_incoming."
        { is_reloadable: true, validate: |o| o.encryption_step().map(drop) }
    Text keyring_file: "File that contains the encryption keys, one per line or as a JSON list. The agent
        updates it when the keys change."
        { flag: "keyring-file", value_placeholder: "<path>" }
    Definitions event_handlers: "Script to run on events: SCRIPT for all events, or EVENTS=SCRIPT, as in
        member-join,user:deploy=./run.sh. Can be repeated."
        { flag: "event-handler", value_placeholder: "<handler>", separator: '\n', is_reloadable: true,
            key_help: "Scripts to run on events. Each is a string, SCRIPT or EVENTS=SCRIPT, or an object with the keys
                command, on, of, at, once, timeout and about.",
            validate_definition: |text| HandlerSpec::parse_object(text, Shell::System).map(drop),
            example: "[\"member-join=/etc/fyrd/joined.sh\"]" }
    Text handler_dir: "Directory of event handlers. Each script's file name or header comment selects its
        events."
        { flag: "handler-dir", value_placeholder: "<path>" }
    Text handler_shell: "How to run event handlers: 'system' uses sh -c (cmd /C on Windows); 'none' runs the
        program directly, without expanding anything. With 'none', arguments follow POSIX quoting rules on
        Unix, and are passed unchanged on Windows."
        { flag: "handler-shell", default: Literal("system"), is_reloadable: true }
    Text handler_order: "How to schedule handlers for member and user events: 'sequential' runs one script
        at a time, in order; 'independent' gives each handler its own queue, so that a slow handler does
        not delay the others. Query handlers are not affected."
        { flag: "handler-order", default: Literal("sequential"), is_reloadable: true }
    Definitions templates: "Render a config file from the member list. The agent renders the template src
        to the file dst, and runs the command whenever dst changes. Can be repeated."
        { flag: "template", value_placeholder: "<src>:<dst>[:<command>]", separator: '\n',
            is_reloadable: true,
            key_help: "Config files to render from the member list. Each is a string, SRC:DST or SRC:DST:COMMAND, or an
                object with the keys src, dst, command, check, min, wait, mode and timeout.",
            validate_definition: validate_template,
            example: "[{\"src\": \"/etc/fyrd/web.cfg.j2\", \"dst\": \"/var/lib/fyrd/web.cfg\"}]" }
    Definitions checks: "Health checks, as objects with the keys name, command, interval, timeout, fall and
        rise. While a check fails, the host is not ready, and load balancers that Fyrd manages stop using
        it."
        { separator: '\n', is_reloadable: true,
            validate_definition: |text| checks::Spec::read(text).map(drop),
            example: "[{\"name\": \"web\", \"command\": \"curl -fsS http://127.0.0.1/\"}]" }
    List start_join: "Address of a member to join at startup. Can be repeated. The agent exits if none of
        them answers. Use exec=COMMAND to join the addresses that a command prints."
        { flag: "join", value_placeholder: "<address>" }
    List retry_join: "Like -join, but keep retrying until a member answers. Each attempt resolves names and
        runs exec=COMMAND again. Can be repeated. After a reload, the agent stops contacting addresses that
        were removed. If it has other live members, added addresses take effect only at the next restart, and
        so does replacing the whole list."
        { flag: "retry-join", value_placeholder: "<address>", is_reloadable: true }
    Time reconnect_interval: "Interval between attempts to reconnect to a failed member."
        { default: Profile("30s") }
    Time reconnect_timeout: "How long a failed member stays in the member list."
        { default: Profile("24h") }
    Time tombstone_timeout: "How long a member that has left stays in the member list."
        { default: Profile("24h") }
    Time retry_interval: "Interval between -retry-join attempts."
        { flag: "retry-interval", default: Literal("30s"), min_duration: MIN_INTERVAL }
    Number retry_max_attempts: "Number of -retry-join retries before the agent gives up and exits. 0 retries
        forever."
        { flag: "retry-max", default: Literal("0") }
    Switch replay_on_join: "On joining, replay the cluster's recent user events."
        { flag: "replay" }
    Text log_level: "Minimum log level: trace, debug, info, warn or err."
        { flag: "log-level", default: Literal("info"), is_reloadable: true }
    Text log_format: "Log format: text (as in Serf), or json for one object per line. In the systemd
        journal, text lines use the journal's priorities and timestamps."
        { flag: "log-format", default: Literal("text"),
            validate: |o| LogFormat::parse(&o.log_format).map(drop) }
    Text log_file: "Also write the log to this file. SIGHUP reopens it."
        { flag: "log-file", value_placeholder: "<path>" }
    Text node_name: "Name of this node. Must be unique in the cluster. Defaults to the hostname."
        { flag: "node", value_placeholder: "<hostname>", validate: |o| Ok(limits::check_name(&o.node_name)?) }
    Text profile: "Timing profile for gossip and failure detection: lan, wan, local, or the path of a TOML
        file."
        { flag: "profile", default: Literal("lan") }
    Text site_tag: "Tag that names each host's site (datacenter or region), such as 'dc' for -tag dc=east.
        Use it with -profile=wan: failure detection within a site then uses the faster lan timing."
        { flag: "site-tag", value_placeholder: "<tag>" }
    Text site_profile: "Timing profile for failure detection within a site."
        { default: Literal("lan") }
    Count protocol: "Serf protocol version to speak, from 2 to 5. Needed only to work with old
        versions of Serf."
        { flag: "protocol", default: Literal("5"),
            validate: |o| Ok(limits::check_protocol(o.protocol).map(drop)?) }
    Text snapshot_path: "Directory in which the agent saves its members, keys and pending events, so that it rejoins and
        catches up after a restart. An agent with an encryption key defaults to a directory in its user's state
        directory, such as ~/.local/state/fyrd. An empty value turns that default off."
        { flag: "snapshot", value_placeholder: "<path>", can_be_turned_off: true }
    Switch rejoin_after_leave: "Rejoin the cluster from the snapshot even after 'fyrd leave', or with changed seeds.
        If explicitly false, the agent does not even rejoin after a graceful stop, such as Ctrl-C."
        { flag: "rejoin", can_be_turned_off: true }
    Choice enable_compression: "Do not compress messages to other members."
        { flag: "disable-compression", key_help: "Compress messages to other members." }
    Text role: "Deprecated: use -tag role=<role>."
        { flag: "role", value_placeholder: "<role>", is_reloadable: true }
    Text rpc_addr: "Address to listen on for RPC, which the other fyrd commands use: IP:PORT or unix:PATH."
        { flag: "rpc-addr", default: Literal("127.0.0.1:7373") }
    Text rpc_socket: "Path of a Unix socket that gives root and the socket's group full RPC access. If set,
        TCP clients without the token have read-only access."
        { value_placeholder: "<path>" }
    Count rpc_max_clients: "Maximum number of concurrent RPC clients, subject to the open file limit."
        { default: Literal("4096") }
    Count rpc_max_subscriptions: "Maximum number of concurrent event streams and queries per RPC client."
        { default: Literal("128") }
    Secret rpc_auth: "Token that RPC clients must present." {}
    Text http_addr: "Address to listen on for HTTP: IP:PORT or unix:PATH. Serves the web UI, Prometheus
        metrics and a read-only API for health, members and events."
        { flag: "http-addr", value_placeholder: "<address>" }
    Text http_token_file: "File that contains the token that HTTP clients must present."
        { flag: "http-token-file", value_placeholder: "<path>" }
    List http_hosts: "DNS name under which clients open the HTTP server. Without a token, the server rejects
        other names, to prevent DNS rebinding. IP addresses and names without a dot always work. Can be
        repeated."
        { flag: "http-host", value_placeholder: "<name>" }
    Text dns_addr: "Address to listen on for DNS service discovery (UDP and TCP): IP:PORT."
        { flag: "dns-addr", value_placeholder: "<address>" }
    Text dns_zone: "DNS zone in which members are published."
        { flag: "dns-zone", default: Literal("fyrd") }
    Time dns_ttl: "TTL of DNS answers."
        { default: Literal("1s"), min_duration: MIN_DNS_TTL }
    Text dns_ready: "Fraction from 0 to 1, such as 0.5. DNS normally omits members whose health checks fail.
        If less than this fraction of a name's members passes, DNS ignores the checks, so that the remaining
        hosts are not overloaded. Drained members do not count."
        { default: Literal("0"), value_placeholder: "<fraction>" }
    Count dns_addresses: "Maximum number of addresses in a DNS answer, chosen at random. By default, all are
        returned." {}
    Tags tags: "Set a tag on this node, such as role=web. Tags are visible to all members. Can be repeated."
        { flag: "tag", value_placeholder: "<key>=<value>", is_reloadable: true }
    Text tags_file: "JSON file in which the agent keeps the tags that are set at run time. They override
        configured tags. A reload applies edits to the file."
        { flag: "tags-file", value_placeholder: "<path>" }
    Switch enable_syslog: "Also write the log to syslog."
        { flag: "syslog" }
    Text syslog_facility: "Syslog facility."
        { default: Literal(syslog::DEFAULT_FACILITY) }
    Time broadcast_timeout: "Maximum time to wait for a leave or force-leave to be broadcast."
        { flag: "broadcast-timeout", default: Profile("5s"), min_duration: MIN_INTERVAL }
    Time handler_timeout: "Maximum run time of an event handler. 0 means no limit."
        { is_reloadable: true }
    Switch leave_on_terminate: "Leave the cluster gracefully on SIGTERM."
        { is_reloadable: true }
    Switch skip_leave_on_interrupt: "Do not leave the cluster on SIGINT."
        { is_reloadable: true }
    Switch disable_coordinates: "Disable the network coordinates that 'fyrd rtt' uses to estimate round-trip
        times." {}
    Switch disable_name_resolution: "Keep running if another node has the same name. By default, the members
        vote on which of the two keeps the name, and the loser exits." {}
    Text statsite_addr: "Address of a statsite server to send metrics to (TCP)." {}
    Text statsd_addr: "Address of a StatsD server to send metrics to (UDP)." {}
    Bytes user_event_size_limit: "Maximum encoded size of a user event, up to 9216. An event that does not
        fit into one gossip packet spreads only by push/pull, which takes seconds."
        { default: ByteCount(limits::USER_EVENT_SIZE), validate: |o| {
            Ok(limits::check_user_event_size(limit_to_usize(o.user_event_size_limit))?)
        } }
    Bytes query_size_limit: "Maximum encoded size of a query. A query must also fit into one gossip packet, so
        values above 1361 (with encryption and the default packet size) have no further effect."
        { default: ByteCount(limits::QUERY_SIZE) }
    Bytes query_response_size_limit: "Maximum encoded size of a query response."
        { default: ByteCount(limits::QUERY_RESPONSE_SIZE) }
    Ignored: "Ignored by the agent. Editors use it to find the schema." { key: "$schema" }
    Ignored: "Ignored. Accepted for compatibility with Serf." { key: "validate_node_names" }
    Ignored: "Ignored. Accepted for compatibility with Serf." { key: "msgpackusenewtimeformat" }
}

/// The value of `via` with which the agent uses no gateway.
pub const NO_GATEWAY: &str = "none";

/// The default for `gateway_rate`: the bytes per second that a gateway (relay) forwards to each guest (host
/// behind NAT). A guest in a busy cluster of thousands of members needs less than a tenth of it.
const DEFAULT_GATEWAY_RATE: usize = 1 << 20;

fn validate_template(text: &str) -> Result<(), ObjectError> {
    crate::templates::Spec::read(text).map(drop)
}

/// The minimum replay window. It is well above both the skew of clocks that use NTP and the delay of packets.
const MIN_REPLAY_WINDOW: Duration = Duration::from_secs(5);

/// The minimum for `retry_interval` and `broadcast_timeout`. A shorter interval would keep the agent busy.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum TTL of DNS answers. TTLs are whole seconds, and with 0, resolvers would forward every query.
const MIN_DNS_TTL: Duration = Duration::from_secs(1);

/// The options that turn encryption on.
pub const ENCRYPTION_KEY_OPTIONS: [&str; 3] = ["encrypt_key", "encrypt_key_file", "keyring_file"];

#[cfg(test)]
mod tests;
