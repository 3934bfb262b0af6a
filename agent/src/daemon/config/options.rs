//! The table of an agent's options. It defines the flags and their help, the keys of configuration files, the defaults,
//! and which options a reload can change.
//!
//! Each source (the defaults, the environment, a file, the flags) yields [`Options`], and [`Options::merge`] combines
//! them by Serf's rules. Empty, zero and `false` mean "not set", so a later source cannot reset an option.
//!
//! See [`crate::daemon`] for the terms *gateway*, *guest* and *site*, and [`super`] for *definition*.

use std::hash::BuildHasher;
use std::mem::{swap, take};
use std::ops::RangeInclusive;
use std::time::Duration;

use fyrd_core::node::limits;
use fyrd_core::serf::Tags;
use fyrd_keys::text::without_quotes;
use fyrd_keys::{Key, KeyError};
use serde_json::Value;

use crate::checks;
use crate::daemon::log::form::LogFormat;
use crate::daemon::log::syslog;
use crate::definition::ObjectError;
use crate::events::spec::HandlerSpec;
use crate::go::{self, NumberError};
use crate::scripts::shell::Shell;
use crate::secret::Secret;
use fyrd_core::envelope::EncryptionStep;
use fyrd_runtime::problem::Problem;

use DefaultValue::{ByteCount, Literal, Profile};

/// The description of one configuration option, as a row of [`TABLE`].
#[derive(Debug)]
pub struct Entry {
    /// The key in configuration files; empty if there is none. `mdns_NAME` is the key NAME of the object `mdns`.
    pub key: &'static str,
    /// The flag; empty if there is none.
    pub flag: &'static str,
    /// The environment variable, if its name differs from the one that [`Entry::env_var_name`] derives from the flag.
    pub env_var_override: &'static str,
    /// The type of the value, with its field in [`Options`].
    pub kind: OptionKind,
    /// The default value.
    pub default: DefaultValue,
    /// The placeholder for the value in the help, such as `<path>`. Unused if the help shows the default.
    pub value_placeholder: &'static str,
    /// The separator between several values in the environment variable.
    pub separator: char,
    /// The minimum for a duration. A shorter value is raised to it, with a warning.
    pub min_duration: Duration,
    /// True if a reload can change the option.
    pub is_reloadable: bool,
    /// Validates the option's value.
    pub validate: fn(&Options) -> Result<(), Problem>,
    /// Validates a JSON object that defines an event handler, a health check or a template.
    pub validate_definition: fn(&str) -> Result<(), ObjectError>,
    /// An example of a list of definitions, shown in the error about a value of the wrong type.
    pub example: &'static str,
    /// The description of the flag.
    pub help: &'static str,
    /// The help text for the key in configuration files, if it differs from that of the flag.
    pub key_help: &'static str,
}

/// The type of an option's value. Most variants hold an accessor for the option's field in [`Options`].
#[derive(Debug)]
pub enum OptionKind {
    /// A string.
    Text(fn(&mut Options) -> &mut String),
    /// A secret string, which is never shown.
    Secret(fn(&mut Options) -> &mut Secret),
    /// A number. Zero means "not set".
    Number(fn(&mut Options) -> &mut i64),
    /// A number of at least 1.
    Count(fn(&mut Options) -> &mut i64),
    /// A number of bytes.
    Bytes(fn(&mut Options) -> &mut i64),
    /// A switch that is off by default.
    Switch(fn(&mut Options) -> &mut bool),
    /// A switch that is on by default. Its flag, if it has one, turns it off. The last source that sets it
    /// wins.
    Choice(fn(&mut Options) -> &mut Option<bool>),
    /// A duration in Go's notation. Zero means "not set".
    Time(fn(&mut Options) -> &mut Duration),
    /// A list of strings. The values from all sources are concatenated.
    List(fn(&mut Options) -> &mut Vec<String>),
    /// A list of event handlers, health checks or templates. Each is a string or, in files, an object, which
    /// is kept as JSON. The values from all sources are concatenated.
    Definitions(fn(&mut Options) -> &mut Vec<String>),
    /// A map of strings. The maps from all sources are merged.
    Tags(fn(&mut Options) -> &mut Tags),
    /// The path of a configuration file or directory. Files cannot set this option.
    Source,
    /// An option that is accepted but has no effect, as in Serf.
    Ignored,
}

/// The default of an option.
#[derive(Clone, Copy, Debug)]
pub enum DefaultValue {
    /// The default is empty, zero or off.
    Nothing,
    /// The default is this value, in the notation of the flag.
    Literal(&'static str),
    /// The default is this number of bytes.
    ByteCount(usize),
    /// The default comes from the timing profile. The string is the value in the `lan` profile.
    Profile(&'static str),
}

/// The values for the fields that a row of [`TABLE`] does not set.
const ENTRY_DEFAULTS: Entry = Entry {
    key: "",
    flag: "",
    env_var_override: "",
    kind: OptionKind::Ignored,
    default: DefaultValue::Nothing,
    value_placeholder: "",
    separator: ',',
    min_duration: Duration::ZERO,
    is_reloadable: false,
    validate: |_| Ok(()),
    validate_definition: |_| Ok(()),
    example: "",
    help: "",
    key_help: "",
};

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
            /// Set if a key flag on the command line was ignored: the error to report if the agent has no
            /// other key.
            pub ignored_key_flag: Option<String>,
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
        defaults to 7946."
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
    Secret encrypt_key: "Key that encrypts all traffic between members: 16, 24 or 32 bytes in base64.
        Generate one with 'fyrd keygen'."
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
    Text keyring_file: "JSON file that contains the encryption keys. The agent updates it when the keys
        change."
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
    Text snapshot_path: "Directory in which the agent saves its state. After a restart, it uses this snapshot
        to rejoin the cluster and to avoid replaying old events. After a graceful leave, as with Ctrl-C, it
        rejoins only with -rejoin."
        { flag: "snapshot", value_placeholder: "<path>" }
    Switch rejoin_after_leave: "Rejoin the cluster from the snapshot even after a graceful leave."
        { flag: "rejoin" }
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

/// Parses `gateway_ports`, the range of ports that a gateway allocates to hosts behind NAT.
///
/// # Errors
/// When the text is neither a port nor a range of ports.
pub fn parse_gateway_ports(text: &str) -> Result<RangeInclusive<u16>, Problem> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.trim().parse(), last.trim().parse()) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => Ok(first..=last),
        _ => Err(format!(
            "gateway_ports is {}, must be a port range such as 17946-18145",
            go::quote(text)
        )
        .into()),
    }
}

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

impl Options {
    /// The default options.
    pub fn defaults() -> Result<Options, Problem> {
        let mut options = Options::default();
        for entry in TABLE {
            match (entry.default, &entry.kind) {
                (Literal(text), _) => entry.parse_into(&mut options, "default", text)?,
                (ByteCount(bytes), OptionKind::Bytes(place)) => {
                    *place(&mut options) = i64::try_from(bytes).unwrap_or(i64::MAX);
                }
                _ => {}
            }
        }
        Ok(options)
    }

    /// Reads the options from environment variables. Empty variables are ignored, except that an empty key is an error.
    pub fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Result<Options, Problem> {
        let mut options = Options::default();
        for entry in TABLE {
            let Some((name, text)) = entry
                .env_var_name()
                .and_then(|name| Some((name.clone(), variable(&name)?)))
            else {
                continue;
            };

            entry.reject_empty_key(&name, &text)?;
            for text in entry.split_env_value(&text) {
                entry
                    .parse_into(&mut options, &name, &text)
                    .map_err(|error| match error {
                        ValueError::WithoutOptionName(problem) => problem.about(&name),
                        ValueError::WithOptionName(problem) => problem,
                    })?;
            }
        }
        Ok(options)
    }

    /// Merges the options `over` into these options. Values that are set in `over` replace the values here.
    pub fn merge(&mut self, mut over: Options) {
        let over = &mut over;
        for entry in TABLE {
            let is_set = match &entry.kind {
                OptionKind::Text(place) => !place(over).is_empty(),
                OptionKind::Secret(place) => !place(over).is_empty(),
                OptionKind::Number(place) | OptionKind::Count(place) | OptionKind::Bytes(place) => {
                    *place(over) != 0
                }
                OptionKind::Switch(place) => *place(over),
                OptionKind::Choice(place) => place(over).is_some(),
                OptionKind::Time(place) => !place(over).is_zero(),
                OptionKind::List(place) | OptionKind::Definitions(place) => {
                    place(self).append(place(over));
                    false
                }
                OptionKind::Tags(place) => {
                    place(self).append(place(over));
                    false
                }
                OptionKind::Source | OptionKind::Ignored => false,
            };

            if is_set {
                entry.kind.swap(self, over);
            }
        }
    }

    /// Merges the environment and the flags into the options from files. A key file takes precedence over a key in the
    /// environment, because other programs can see the environment of the agent's process.
    pub fn merge_env_and_flags(&mut self, mut environment: Options, flags: &Options) {
        let named = [&*self, &environment, flags];
        if named.iter().any(|source| !source.encrypt_key_file.is_empty()) {
            environment.encrypt_key = Secret::default();
        }
        self.merge(environment);
        self.merge(flags.clone());
        self.ignored_key_flag.clone_from(&flags.ignored_key_flag);
    }

    /// True if one of the [`ENCRYPTION_KEY_OPTIONS`] is set.
    pub fn has_key(&self) -> bool {
        !(self.encrypt_key.is_empty() && self.encrypt_key_file.is_empty() && self.keyring_file.is_empty())
    }

    /// A warning if the environment and the files set different encryption keys. The environment's key wins.
    pub fn key_mismatch_warning(&self, environment: &Options, flags: &Options) -> Option<String> {
        let own = &self.encrypt_key;
        let other = &environment.encrypt_key;
        let has_file = [self, environment, flags]
            .iter()
            .any(|source| !source.encrypt_key_file.is_empty());
        if has_file || own.is_empty() || other.is_empty() || !flags.encrypt_key.is_empty() {
            return None;
        }

        let name = |secret: &Secret| match parse_key(secret) {
            Ok(key) => key.fingerprint().to_string(),
            Err(_) => "invalid".to_owned(),
        };
        let own = name(own);
        let other = name(other);
        (own != other).then(|| {
            format!(
                "Warning: FYRD_ENCRYPT_KEY ({other}) differs from encrypt_key in the configuration ({own}); \
                 using FYRD_ENCRYPT_KEY"
            )
        })
    }

    /// Takes the values of `new` for all options that a reload can change.
    pub fn reload(&mut self, mut new: Options) {
        for entry in TABLE.iter().filter(|entry| entry.is_reloadable) {
            entry.kind.swap(self, &mut new);
        }
    }

    /// The keys of the options that differ in `new` but need a restart to change. Remove the secrets from
    /// `self` and `new` first; [`Options::secret_hashes`] detects changes in those.
    pub fn changes_needing_restart(&self, new: &Options) -> Vec<&'static str> {
        self.differing_keys(new, |entry| !entry.is_reloadable)
    }

    /// The keys of the reloadable options that differ in `new`.
    pub fn reloadable_changes(&self, new: &Options) -> Vec<&'static str> {
        self.differing_keys(new, |entry| entry.is_reloadable)
    }

    /// The keys of the options that differ in `new`, among the table rows that `filter` accepts.
    pub fn differing_keys(&self, new: &Options, filter: impl Fn(&&Entry) -> bool) -> Vec<&'static str> {
        let differs = TABLE.iter().filter(filter).filter(|entry| {
            let mut changed = self.clone();
            let mut new = new.clone();
            entry.kind.swap(&mut changed, &mut new);
            changed != *self
        });
        differs.map(|entry| entry.key).collect()
    }

    /// A hash of each secret. By comparing hashes, a reload sees whether a secret has changed.
    pub fn secret_hashes(&self, hasher: &impl BuildHasher) -> Vec<(&'static str, u64)> {
        let mut options = self.clone();
        let secrets = TABLE.iter().filter_map(|entry| match entry.kind {
            OptionKind::Secret(place) => Some((entry.key, hasher.hash_one(place(&mut options).expose()))),
            _ => None,
        });
        secrets.collect()
    }

    /// These options without secrets.
    pub fn without_secrets(mut self) -> Options {
        for entry in TABLE {
            if let OptionKind::Secret(place) = entry.kind {
                take(place(&mut self));
            }
        }
        self
    }

    /// True if a secret option, such as `encrypt_key` or `rpc_auth`, is set.
    pub fn has_secrets(&self) -> bool {
        *self != self.clone().without_secrets()
    }

    /// Checks each option, and returns all errors.
    pub fn validation_errors(&mut self) -> Vec<Problem> {
        let mut errors = Vec::new();
        for entry in TABLE {
            if let OptionKind::Bytes(place) = entry.kind {
                let key = entry.key;
                let limit = *place(self);
                if limit < 0 {
                    let text = format!("{key} is {limit}, must be a number of bytes, or 0 for the default");
                    errors.push(text.into());
                    continue;
                }
            }
            errors.extend((entry.validate)(self).err());
        }
        errors
    }

    /// The step of enabling encryption in a running cluster, as the two `encrypt_verify_*` options select it.
    pub fn encryption_step(&self) -> Result<EncryptionStep, Problem> {
        let is_on = |option: Option<bool>| option.unwrap_or(true);
        match (
            is_on(self.encrypt_verify_outgoing),
            is_on(self.encrypt_verify_incoming),
        ) {
            (false, false) => Ok(EncryptionStep::Decrypts),
            (true, false) => Ok(EncryptionStep::Encrypts),
            (true, true) => Ok(EncryptionStep::Done),
            (false, true) => Err(
                "encrypt_verify_outgoing is false, so encrypt_verify_incoming must be false too: \
                otherwise, members with these settings reject each other's messages"
                    .into(),
            ),
        }
    }

    /// Raises durations that are below their minimum. Calls `on_raised` with the name and new value of each.
    pub fn raise_durations_to_minimum(&mut self, mut on_raised: impl FnMut(&str, Duration)) {
        for entry in TABLE {
            if let OptionKind::Time(place) = entry.kind
                && (1..entry.min_duration.as_nanos()).contains(&place(self).as_nanos())
            {
                *place(self) = entry.min_duration;
                on_raised(&entry.name_in_warnings(), entry.min_duration);
            }
        }
    }
}

impl Entry {
    /// Parses a value in the syntax of the option's flag, and stores it in `options`. `name` is the name of
    /// the flag or environment variable, for errors.
    pub fn parse_into(&self, options: &mut Options, name: &str, text: &str) -> Result<(), ValueError> {
        let named = |reason: String| ValueError::WithOptionName(format!("{name}={text}: {reason}").into());
        let number = || {
            go::parse_integer(text).map_err(|e| match e {
                NumberError::Syntax => named(format!("{e}; it must be a number")),
                NumberError::Range => named(e.to_string()),
            })
        };
        let boolean = || go::parse_boolean(text).map_err(|e| named(format!("{e}; it must be true or false")));

        match &self.kind {
            OptionKind::Text(place) => *place(options) = text.to_owned(),
            OptionKind::Secret(place) => *place(options) = Secret::new(text.to_owned()),
            OptionKind::Number(place) | OptionKind::Bytes(place) => *place(options) = number()?,
            OptionKind::Count(place) => *place(options) = number()?.max(0),
            OptionKind::Switch(place) => *place(options) = boolean()?,
            OptionKind::Choice(place) if self.flag.is_empty() => *place(options) = Some(boolean()?),
            OptionKind::Choice(place) => *place(options) = boolean()?.then_some(false),
            OptionKind::Time(_) if text.is_empty() => {}
            OptionKind::Time(place) => *place(options) = parse_duration(text, || format!("{name}={text}"))?,
            OptionKind::List(place) | OptionKind::Definitions(place) => place(options).push(text.to_owned()),
            OptionKind::Tags(place) => {
                let tag = text.split_once('=').filter(|(name, _)| !name.is_empty());
                let invalid = || ValueError::WithoutOptionName(format!("Invalid tag: '{text}'").into());
                let (name, value) = tag.ok_or_else(invalid)?;
                place(options).insert(name.to_owned(), value.to_owned());
            }
            OptionKind::Source | OptionKind::Ignored => {}
        }
        Ok(())
    }

    /// The name of the option's environment variable: `FYRD_` and the flag, or the key if there is no flag.
    pub fn env_var_name(&self) -> Option<String> {
        if matches!(self.kind, OptionKind::Ignored) {
            return None;
        }
        if !self.env_var_override.is_empty() {
            return Some(self.env_var_override.to_owned());
        }
        let name = if self.flag.is_empty() { self.key } else { self.flag };
        Some(format!("FYRD_{}", name.to_uppercase().replace('-', "_")))
    }

    /// Splits the text of the environment variable into values. The text may be JSON, as in a file. If it contains a
    /// line break, each line is a value, and a value may then contain the separator. A single value may end with a line
    /// break, because variables are often filled from a file.
    pub fn split_env_value(&self, text: &str) -> Vec<String> {
        let texts: Vec<String> = if !self.is_repeatable() {
            vec![text.trim_end_matches(['\r', '\n']).to_owned()]
        } else if let Some(texts) = self.split_json_value(text) {
            texts
        } else if text.contains('\n') {
            text.lines().map(|line| line.trim().to_owned()).collect()
        } else {
            let texts = text.split(self.separator);
            texts.map(|text| text.trim().to_owned()).collect()
        };
        texts.into_iter().filter(|text| !text.is_empty()).collect()
    }

    /// Splits JSON into the option's values. It may be a list, one definition, or an object of tags.
    fn split_json_value(&self, text: &str) -> Option<Vec<String>> {
        let text_of = |value: Value| match value {
            Value::String(text) => text,
            other => other.to_string(),
        };
        match (serde_json::from_str(text).ok()?, &self.kind) {
            (Value::Array(items), _) => Some(items.into_iter().map(text_of).collect()),
            (object @ Value::Object(_), OptionKind::Definitions(_)) => Some(vec![object.to_string()]),
            (Value::Object(tags), OptionKind::Tags(_)) => {
                let tag = |(key, value)| format!("{key}={}", text_of(value));
                Some(tags.into_iter().map(tag).collect())
            }
            _ => None,
        }
    }

    /// True if the option takes several values.
    pub fn is_repeatable(&self) -> bool {
        matches!(
            self.kind,
            OptionKind::List(_) | OptionKind::Definitions(_) | OptionKind::Tags(_) | OptionKind::Source
        )
    }

    /// Fails if an encryption key option is given an empty value, which would silently turn encryption off.
    /// The usual cause is an unset variable, or a secret that could not be fetched.
    pub fn reject_empty_key(&self, name: &str, text: &str) -> Result<(), Problem> {
        if ENCRYPTION_KEY_OPTIONS.contains(&self.key) && text.trim().is_empty() {
            return Err(format!(
                "{name} is empty, it must be {}; omit it to run without encryption",
                self.value_placeholder
            )
            .into());
        }
        Ok(())
    }

    /// The help text for the option's key in configuration files.
    pub fn config_key_help(&self) -> &'static str {
        if self.key_help.is_empty() {
            self.help
        } else {
            self.key_help
        }
    }

    /// What the help shows as the flag's value: its default, or else a placeholder such as `<path>`.
    pub fn placeholder(&self) -> &'static str {
        match self.default {
            Literal(text) | Profile(text) => text,
            DefaultValue::Nothing | ByteCount(_) => self.value_placeholder,
        }
    }

    /// The option's name in Serf's warnings, which is the name of Go's field, such as `RetryInterval`.
    pub fn name_in_warnings(&self) -> String {
        let words = self.key.split('_');
        let capital =
            |word: &str| word.get(..1).unwrap_or_default().to_uppercase() + word.get(1..).unwrap_or_default();
        words.map(capital).collect()
    }
}

impl OptionKind {
    /// Swaps the values of this option between `a` and `b`.
    fn swap(&self, a: &mut Options, b: &mut Options) {
        match self {
            OptionKind::Text(place) => swap(place(a), place(b)),
            OptionKind::Secret(place) => swap(place(a), place(b)),
            OptionKind::Number(place) | OptionKind::Count(place) | OptionKind::Bytes(place) => {
                swap(place(a), place(b))
            }
            OptionKind::Switch(place) => swap(place(a), place(b)),
            OptionKind::Choice(place) => swap(place(a), place(b)),
            OptionKind::Time(place) => swap(place(a), place(b)),
            OptionKind::List(place) | OptionKind::Definitions(place) => swap(place(a), place(b)),
            OptionKind::Tags(place) => swap(place(a), place(b)),
            OptionKind::Source | OptionKind::Ignored => {}
        }
    }
}

/// Parses the encryption key. Quotes around the key are removed, because files with environment variables, such as
/// those for containers, often have them.
pub fn parse_key(text: &Secret) -> Result<Key, KeyError> {
    Key::parse(without_quotes(text.expose()))
}

/// Converts a size limit to `usize`. [`Options::validation_errors`] has already rejected negative values.
pub fn limit_to_usize(limit: i64) -> usize {
    usize::try_from(limit).unwrap_or_default()
}

/// Parses a duration. Rejects a negative one, with which Serf would wait forever or not at all.
/// `describe_input` returns the setting as the user wrote it, for the error.
pub(super) fn parse_duration(
    text: &str,
    describe_input: impl FnOnce() -> String,
) -> Result<Duration, ValueError> {
    let time: go::Duration = text.parse().map_err(ValueError::WithoutOptionName)?;
    match u64::try_from(time.nanos) {
        Ok(nanos) => Ok(Duration::from_nanos(nanos)),
        Err(_) => Err(ValueError::WithOptionName(
            format!("{} must not be negative", describe_input()).into(),
        )),
    }
}

/// An error in an option's value. The message is the same as Serf's where Serf has the same error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueError {
    /// The message already includes the option's name.
    WithOptionName(Problem),
    /// The message does not include the option's name.
    WithoutOptionName(Problem),
}

impl From<ValueError> for Problem {
    fn from(error: ValueError) -> Problem {
        let (ValueError::WithOptionName(problem) | ValueError::WithoutOptionName(problem)) = error;
        problem
    }
}

#[cfg(test)]
mod tests;
