//! Validates the options and resolves them into the values that an agent needs, for startup, reload and
//! `fyrd validate`. It reads files, but opens no socket. The checks run in the same order as in Serf, so that
//! an invalid configuration causes the same first error.
//!
//! `ReloadableSettings::resolve` comes first, then `Setup::resolve`. Between them, a starting agent opens its
//! logs. Both collect their errors and warnings in [`Findings`].
//!
//! See [`crate::daemon`] for the term *site*.

pub(super) mod dry_run;
pub mod findings;
pub(super) mod keys;
pub(super) mod own_address;
pub(super) mod snapshot;
mod state_directories;
pub mod validate;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fyrd_keys::{Key, KeyError, Keyring};
use rand::TryRng;
use rand::rngs::SysRng;

use super::config::options::{self, Options, limit_to_usize, parse_key};
use super::config::{addresses, paths, profile, secret_files, tags_file};
use super::discovery::mdns;
use super::log::console::{Console, Level};
use super::log::form::LogFormat;
use super::log::syslog;
use super::servers::dns::DnsConfig;
use super::servers::http::HttpConfig;
use super::tags::layers::TagLayers;
use crate::checks;
use crate::events::handlers::Order;
use crate::events::spec::HandlerSpec;
use crate::scripts::shell::Shell;
use crate::secret::Secret;
use crate::templates::Spec;
use findings::Severity::{Invalid, PreventsStartup};
use findings::{CheckMode, Findings};
use fyrd_core::endpoint::{Config, NatMode};
use fyrd_core::node::{GatewayLimits, NodeConfig, SiteSettings, limits};
use fyrd_core::serf::Tags;
use fyrd_core::swim::profile::Profile;
use fyrd_runtime::address::{self, DEFAULT_PORT, InterfaceError};
use fyrd_runtime::driver::{DriverConfig, LinkScope};
use fyrd_runtime::members::reserved;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::Preview;

/// The settings that a reload can replace.
#[derive(Clone, Debug)]
pub(crate) struct ReloadableSettings {
    pub log_level: Level,
    pub handlers: Vec<HandlerSpec>,
    pub handler_order: Order,
    /// The timeout for a handler's script; `None` means no limit.
    pub handler_timeout: Option<Duration>,
    pub checks: Vec<checks::Spec>,
    pub templates: Vec<Spec>,
}

impl ReloadableSettings {
    /// Fills in derived options such as the node name, and runs the first checks. Invalid settings are
    /// reported in `found`, and left out of the result.
    pub fn resolve(options: &mut Options, found: &mut Findings) -> ReloadableSettings {
        if options.node_name.is_empty() {
            options.node_name = gethostname::gethostname().to_string_lossy().into_owned();
            options.is_named_after_host = true;
        }

        check_embedded_settings(options, found);
        found.warn(addresses::bare_port_warnings(options));
        found.warn(paths::tilde_warnings(options));

        let shell = found.ok_or_record(Invalid, Shell::parse(&options.handler_shell));
        let parse = |text: &String| found.ok_or_record(Invalid, HandlerSpec::parse(text, shell?));
        let handlers = options.event_handlers.iter().filter_map(parse).collect();

        let order = found.ok_or_record(Invalid, Order::parse(&options.handler_order));

        let checks = found.ok_or_record(Invalid, checks::Spec::parse_all(&options.checks));

        for name in reserved::take(&mut options.tags).keys() {
            found.warn(reserved::error_if_reserved(name).map(|reason| format!("Warning: {reason}")));
        }

        if !options.interface.is_empty() && !may_wait_for_address(options) {
            found.ok_or_record(Invalid, address::interface_addresses(&options.interface));
        }

        found.ok_or_record(Invalid, check_mdns(options));

        if !options.role.is_empty() {
            found.warn(["Deprecation warning: 'Role' has been replaced with 'Tags'"]);
            let role = std::mem::take(&mut options.role);
            options.tags.insert("role".to_string(), role);
        }

        options.raise_durations_to_minimum(|name, least| {
            let seconds = least.as_secs();
            found.warn([format!("Warning: '{name}' is too low. Setting to {seconds}s")]);
        });

        if options.rejoin_after_leave && !options.wants_snapshot() {
            found.warn_of_missing_option(Some("Warning: 'RejoinAfterLeave' enabled without snapshot file"));
        }

        let name = &options.node_name;
        if address::is_localhost_name(name) {
            found.warn([format!(
                "Warning: the node name '{name}' is not unique to this host; set a unique name with -node \
                 (node_name)"
            )]);
        }

        let level = found.ok_or_record(Invalid, Level::parse(&options.log_level));

        ReloadableSettings {
            log_level: level.unwrap_or(Level::Info),
            handlers,
            handler_order: order.unwrap_or_default(),
            handler_timeout: Some(options.handler_timeout).filter(|limit| !limit.is_zero()),
            checks: checks.unwrap_or_default(),
            templates: parse_templates(options, found),
        }
    }
}

/// The validated options, resolved into the values that the agent needs to start.
#[derive(Debug)]
pub struct Setup {
    /// The options, without the encryption key.
    pub options: Options,
    /// The address to which the agent binds.
    pub bind: SocketAddr,
    /// The network interface whose current address the sockets bind to. While it has none, `bind` is a
    /// wildcard.
    pub interface: Option<String>,
    /// The address to announce, if it differs from the bound address.
    pub advertise: Option<SocketAddr>,
    /// The configuration of the node, with its keys and label.
    pub driver: DriverConfig,
    /// The path of the snapshot, if there is one. The start fills in that of a default snapshot.
    pub snapshot: Option<PathBuf>,
    /// The path of the tags file, if there is one.
    pub tags_file: Option<String>,
    /// The sources of the node's tags.
    pub(super) tag_layers: TagLayers,
    pub(super) reloadable: ReloadableSettings,
    /// The settings of mDNS, if it is on.
    pub mdns: Option<mdns::Settings>,
    /// The settings of the HTTP port, if it is on.
    pub http: Option<HttpConfig>,
    /// The settings of the DNS server, if it is on.
    pub dns: Option<DnsConfig>,
}

impl Setup {
    /// Reads the files that the options name, and completes the checks. `None` after an error.
    pub(super) fn resolve(
        mut options: Options,
        reloadable: ReloadableSettings,
        found: &mut Findings,
    ) -> Option<Setup> {
        let lacks_key = !options.has_key() && !found.has_unreadable_file;
        if lacks_key && let Some(refusal) = &options.ignored_key_variable {
            found.add(PreventsStartup, refusal.as_str());
        }

        let path = &options.snapshot_path;
        let accepts_plaintext = options.encrypt_verify_incoming == Some(false);
        if lacks_key && !accepts_plaintext && !path.is_empty() && Preview::has_encrypted(Path::new(path)) {
            let refusal = format!(
                "The agent has no key, but its last run was encrypted, as the snapshot {path} shows. Configure the key, or \
                 set encrypt_verify_incoming to false to run without encryption"
            );
            found.add(PreventsStartup, refusal);
        }
        if let Some(refusal) = paths::path_as_key_error(&options) {
            found.add(PreventsStartup, refusal);
        }

        let invalid = |problem: Problem| problem.about("Invalid bind address");
        let bind = found.ok_or_record(
            PreventsStartup,
            address::parse_bind(&options.bind).map_err(invalid),
        );
        let advertise = found.ok_or_record(PreventsStartup, advertise_addr(&options, bind));
        let key = found.ok_or_record(PreventsStartup, encryption_key(&options));

        let scoped = |bind| address::with_scope(bind, &options.interface).map_err(invalid);
        let bind = bind.and_then(|bind| found.ok_or_record(PreventsStartup, scoped(bind)));
        let is_wildcard = bind.is_some_and(|bind| bind.ip().is_unspecified());
        let bind = bind.and_then(|bind| bind_to_interface(bind, &options, found));

        let profile = found.ok_or_record(Invalid, timing_profile(&options));
        found.add_headline("Starting Serf agent...".to_owned());

        found.error_prefix = Some("Failed to setup the Serf agent");
        let tags = found.ok_or_record(PreventsStartup, starting_tags(&options));
        let stored = load_keyring_file(&options, found);

        found.error_prefix = Some("Failed to start the Serf agent: Error creating Serf");
        for error in options.validation_errors() {
            found.add(Invalid, error);
        }
        let key = key.and_then(|key| check_key_size(key, found));

        let replay_window = Some(options.replay_window).filter(|window| !window.is_zero());
        if replay_window.is_some() && lacks_key {
            let problem = "replay_window requires encryption: configure a key, or remove replay_window";
            found.add(PreventsStartup, problem);
        }

        let seed = found.ok_or_record(PreventsStartup, SysRng.try_next_u64().map_err(|e| e.to_string()));

        found.error_prefix = None;
        let site = found.ok_or_record(Invalid, site_settings(&options));
        let port = bind.map_or(DEFAULT_PORT, |bind| bind.port());
        let site_addr = found.ok_or_record(PreventsStartup, site_advertise_addr(&options, port));
        let http = found.ok_or_record(PreventsStartup, HttpConfig::from_options(&options));
        let dns = found.ok_or_record(PreventsStartup, DnsConfig::from_options(&options));
        found.to_result().ok()?;

        let bind = bind?;
        let advertise = advertise?;
        let (tags, tag_layers) = tags?;
        let node = node_config(&options, tags, bind, profile?, seed?)?;
        let mut endpoint = Config::new(node)
            .with_keyring(stored?.or(key?.map(Keyring::new)))
            .with_label(options.label.as_str())
            .with_replay_window(replay_window)
            .with_nat_mode(nat_mode(&options)?)
            .with_site(site?);
        endpoint.encryption_step = options.encryption_step().ok()?;
        endpoint.inside_address = site_addr?;

        let link = address::link_local_address(&options.interface);
        let path = |text: &str| Some(PathBuf::from(text)).filter(|path| !path.as_os_str().is_empty());
        options.encrypt_key = Secret::default();

        Some(Setup {
            reloadable,
            mdns: mdns_settings(&options),
            http: http?,
            dns: dns?,
            driver: DriverConfig {
                link_scope: LinkScope::from_addresses(std::iter::once(bind).chain(advertise).chain(link)),
                keyring_file: path(&options.keyring_file),
                has_seeds: !options.start_join.is_empty() || !options.retry_join.is_empty(),
                seeds_hash: snapshot::seeds_hash(&options),
                uses_mdns: !options.discover.is_empty(),
                ..DriverConfig::new(endpoint)
            },
            bind,
            interface: Some(options.interface.clone()).filter(|name| !name.is_empty() && is_wildcard),
            advertise,
            snapshot: path(&options.snapshot_path),
            tags_file: Some(options.tags_file.clone()).filter(|path| !path.is_empty()),
            tag_layers,
            options,
        })
    }

    /// The configuration of the node.
    pub fn node(&self) -> &NodeConfig {
        &self.driver.endpoint.node
    }
}

/// Opens the log outputs that the options name.
pub(super) fn open_logs(options: &Options, console: &Console) -> Result<(), Problem> {
    // An agent that runs as a Windows service already has the system's log.
    let has_system_log = console.has_sinks();
    if !options.log_file.is_empty() {
        console.add_file(&options.log_file, LogFormat::parse(&options.log_format)?)?;
    }
    if options.enable_syslog && !has_system_log {
        let sink = syslog::connect(&options.syslog_facility);
        console.add_sink(sink.map_err(|problem| problem.about("Syslog setup failed"))?);
    }
    Ok(())
}

/// Cleans up after a killed agent: removes or restores files whose change was interrupted.
pub(super) fn recover_interrupted_writes(options: &Options) {
    if !options.tags_file.is_empty() {
        fyrd_keys::replace::sweep(Path::new(&options.tags_file));
    }
    let path = &options.keyring_file;
    if path.is_empty() {
        return;
    }
    match fyrd_keys::file::tidy(Path::new(path)) {
        Ok(true) => tracing::warn!(
            target: "agent",
            "The keyring {path} was unreadable after a crash, and has been restored from its temporary file"
        ),
        Ok(false) => {}
        Err(error) => tracing::warn!(target: "agent", "The keyring {path} could not be restored: {error}"),
    }
}

fn node_config(
    options: &Options,
    tags: Tags,
    bind: SocketAddr,
    profile: Profile,
    seed: u64,
) -> Option<NodeConfig> {
    Some(NodeConfig {
        tags,
        protocol: limits::check_protocol(options.protocol).ok()?,
        user_event_size_limit: limit_to_usize(options.user_event_size_limit),
        query_size_limit: limit_to_usize(options.query_size_limit),
        query_response_size_limit: limit_to_usize(options.query_response_size_limit),
        resolve_name_conflicts: !options.disable_name_resolution,
        disable_coordinates: options.disable_coordinates,
        replay: options.replay_on_join,
        compress: options.enable_compression != Some(false),
        ..NodeConfig::new(&options.node_name, bind, profile, seed)
    })
}

fn nat_mode(options: &Options) -> Option<NatMode> {
    if options.gateway {
        return Some(NatMode::Gateway(GatewayLimits {
            ports: options::parse_gateway_ports(&options.gateway_ports).ok()?,
            rate: limit_to_usize(options.gateway_rate) as u64,
        }));
    }
    Some(match options.via.as_str() {
        "" => NatMode::Auto,
        options::NO_GATEWAY => NatMode::Off,
        _ => NatMode::Guest(None),
    })
}

/// Reports key settings inside other values. This is the first check, because the later ones use those values, for
/// example as the name of the log file.
fn check_embedded_settings(options: &Options, found: &mut Findings) {
    for setting in &options.embedded_settings {
        if options.has_key() {
            found.warn(setting.warning_with_key());
        } else if !found.has_unreadable_file {
            found.warn(setting.warning_without_key());
            if let Some(reason) = setting.error_without_key() {
                // A reload would publish a new tag.
                let severity = if setting.is_tag() {
                    Invalid
                } else {
                    PreventsStartup
                };
                found.add(severity, reason);
            }
        }
    }
}

/// Parses the templates. Two templates cannot have the same output file.
fn parse_templates(options: &Options, found: &mut Findings) -> Vec<Spec> {
    let mut specs: Vec<Spec> = Vec::new();
    for text in &options.templates {
        match found.ok_or_record(Invalid, Spec::parse(text)) {
            Some(spec) if specs.iter().any(|other| other.dst == spec.dst) => {
                let name = spec.name();
                let problem = format!("Invalid template: another template already writes {name}");
                found.add(Invalid, problem);
            }
            spec => specs.extend(spec),
        }
    }
    specs
}

fn check_mdns(options: &Options) -> Result<(), Problem> {
    if options.mdns_interface.is_empty() {
        return Ok(());
    }
    if options.discover.is_empty() {
        return Err("mDNS interface specified without enabling mDNS discovery".into());
    }
    if options.mdns_disable_ipv4 && options.mdns_disable_ipv6 {
        return Err("Invalid mDNS configuration: both IPv4 and IPv6 are disabled".into());
    }
    match address::interface_addresses(&options.mdns_interface) {
        Ok(_) => Ok(()),
        Err(InterfaceError::Invalid(reason)) => {
            Err(format!("Invalid mDNS network interface: {reason}").into())
        }
        Err(error) => Err(error.into()),
    }
}

/// The settings of mDNS. If they name no interface, mDNS uses the interface of the agent.
pub(super) fn mdns_settings(options: &Options) -> Option<mdns::Settings> {
    let interface = match options.mdns_interface.as_str() {
        "" => &options.interface,
        own => own,
    };
    (!options.discover.is_empty()).then(|| mdns::Settings {
        cluster: options.discover.clone(),
        interface: Some(interface.to_owned()).filter(|name| !name.is_empty()),
        ipv4: !options.mdns_disable_ipv4,
        ipv6: !options.mdns_disable_ipv6,
    })
}

/// Parses `advertise`. Its default port is the bound one for an address of this host. Any other address is forwarded,
/// and keeps Serf's default.
fn advertise_addr(options: &Options, bind: Option<SocketAddr>) -> Result<Option<SocketAddr>, Problem> {
    let text = &options.advertise;
    if text.is_empty() {
        return Ok(None);
    }
    let invalid = |problem: Problem| problem.about("Invalid advertise address");
    let mut addr = address::parse_announced(text, DEFAULT_PORT).map_err(invalid)?;

    let has_port = address::split(text, None).is_ok();
    let ip = addr.ip().to_canonical();
    if let Some(bind) = bind
        && !has_port
        && (ip == bind.ip() || bind.ip().is_unspecified() && address::is_local(ip))
    {
        addr.set_port(bind.port());
    }
    Ok(Some(addr))
}

/// Parses `advertise_site`, and returns it with the tag that names the site. `port` is the default port.
fn site_advertise_addr(options: &Options, port: u16) -> Result<Option<(SocketAddr, String)>, Problem> {
    if options.advertise_site.is_empty() {
        return Ok(None);
    }
    let addr = address::parse_announced(&options.advertise_site, port);
    let addr = addr.map_err(|problem| problem.about("Invalid site-local address (advertise_site)"))?;
    Ok(Some((addr, options.site_tag.clone())))
}

/// Reads the key of `-encrypt` or `-encrypt-file`. A key of a wrong size is reported later, as in Serf.
fn encryption_key(options: &Options) -> Result<Option<Result<Key, Problem>>, Problem> {
    let key = match (options.encrypt_key.is_empty(), options.encrypt_key_file.as_str()) {
        (true, "") => return Ok(None),
        (true, path) => parse_key(&secret_files::read_key_file(path)?),
        (false, "") => parse_key(&options.encrypt_key),
        (false, _) => return Err("Encryption key not allowed while using an encryption key file".into()),
    };

    let explain = |error: KeyError| match key_file_advice(options) {
        Some(advice) => Problem::from(error).with_advice(advice),
        None => Problem::from(error),
    };
    match key {
        Err(e @ (KeyError::IllegalBase64 { .. } | KeyError::UnknownPrefix)) => {
            Err(explain(e).about("Invalid encryption key"))
        }
        parsed => Ok(Some(parsed.map_err(explain))),
    }
}

/// Says how to pass a key file, if the value of `-encrypt` is a path.
fn key_file_advice(options: &Options) -> Option<String> {
    let path = Path::new(options.encrypt_key.expose());
    if paths::has_unexpanded_tilde(path) {
        return Some(format!("{KEY_FILE_ADVICE} {}.", paths::TILDE_ADVICE));
    }
    path.is_file().then(|| KEY_FILE_ADVICE.to_owned())
}

const KEY_FILE_ADVICE: &str = "-encrypt (encrypt_key) takes the key itself, but its value names a file. Pass that file with \
    -encrypt-file (encrypt_key_file), or with -keyring-file (keyring_file) if it is a JSON list of keys.";

fn check_key_size(key: Option<Result<Key, Problem>>, found: &mut Findings) -> Option<Option<Key>> {
    let about = match found.mode {
        CheckMode::Start => "Failed to create memberlist",
        _ => "Invalid encryption key",
    };
    let key = key.transpose().map_err(|problem| problem.about(about));
    found.ok_or_record(PreventsStartup, key)
}

/// Applies the interface option: if no address is given, an address of the interface is chosen.
fn bind_to_interface(bind: SocketAddr, options: &Options, found: &mut Findings) -> Option<SocketAddr> {
    let name = &options.interface;
    if name.is_empty() {
        return Some(bind);
    }
    let (bind, chosen) = match bind_addr_on_interface(bind, name) {
        Err(_) if bind.ip().is_unspecified() && may_wait_for_address(options) => (bind, false),
        result => found.ok_or_record(PreventsStartup, result)?,
    };
    if chosen {
        found.add_headline(format!("Using interface '{name}' address '{}'", bind.ip()));
    }
    Some(bind)
}

/// The address of an interface to bind to, and whether it replaces a wildcard.
pub(super) fn bind_addr_on_interface(
    bind: SocketAddr,
    interface: &str,
) -> Result<(SocketAddr, bool), Problem> {
    address::bind_to_interface(bind, interface, &address::interface_addresses(interface)?)
}

/// True if the agent waits for the host to get an IP address, even if its snapshot lists no members.
pub(super) fn always_waits_for_address(options: &Options) -> bool {
    !["", options::NO_GATEWAY].contains(&&*options.via) || !options.retry_join.is_empty()
}

fn may_wait_for_address(options: &Options) -> bool {
    always_waits_for_address(options) || options.wants_snapshot()
}

/// Reads the timing profile, and applies the options that override its values.
fn timing_profile(options: &Options) -> Result<Profile, Problem> {
    let mut profile = profile::read_profile(&options.profile)?;
    let serf = &mut profile.serf;
    for (place, configured) in [
        (&mut serf.reconnect_interval, options.reconnect_interval),
        (&mut serf.reconnect_timeout, options.reconnect_timeout),
        (&mut serf.tombstone_timeout, options.tombstone_timeout),
        (&mut serf.broadcast_timeout, options.broadcast_timeout),
    ] {
        if !configured.is_zero() {
            *place = configured;
        }
    }
    Ok(profile)
}

/// The settings for failure detection within a site. `None` if `site_tag` is not set.
fn site_settings(options: &Options) -> Result<Option<SiteSettings>, Problem> {
    let profile = profile::read_profile(&options.site_profile);
    let profile = profile.map_err(|problem| problem.about("site_profile"))?;
    let tag = &options.site_tag;
    Ok((!tag.is_empty()).then(|| SiteSettings::new(tag, profile.pace())))
}

/// The tags with which the node starts, and their sources.
fn starting_tags(options: &Options) -> Result<(Tags, TagLayers), Problem> {
    let mut tags = Tags::new();
    let mut layers = TagLayers::default();
    let path = &options.tags_file;
    if !path.is_empty()
        && let Some(file) = tags_file::read_tags(path)?
    {
        layers.apply_file(path, file, &mut tags);
        tracing::info!(target: "agent", "Restored {} tag(s) from {path}", tags.len());
    }
    layers.apply_configured(&options.tags, &mut tags);
    Ok((tags, layers))
}

/// The keyring of `-keyring-file`, if that is set. `None` after an error.
fn load_keyring_file(options: &Options, found: &mut Findings) -> Option<Option<Keyring>> {
    let path = &options.keyring_file;
    if path.is_empty() {
        return Some(None);
    }
    if !options.encrypt_key.is_empty() || !options.encrypt_key_file.is_empty() {
        let problem = Problem::from("Encryption key not allowed while using a keyring");
        found.add(PreventsStartup, problem.with_causes(options.key_conflict.clone()));
    }
    let explain = |error| Problem::from(error).with_causes(secret_files::keyring_file_advice(path));
    let ring = fyrd_keys::file::load(Path::new(path)).map_err(explain);
    let ring = found.ok_or_record(PreventsStartup, ring)?;
    secret_files::warn_if_exposed(path);
    tracing::info!(target: "agent", "Restored keyring with {} keys from {path}", ring.len());
    Some(Some(ring))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::config::decode;
    use crate::daemon::config::files::read_collecting_errors;
    use crate::daemon::config::options::{DefaultValue, OptionKind, TABLE};

    fn setup_from_json(json: &str) -> Result<Setup, Problem> {
        let mut options = Options::defaults()?;
        options.merge(decode::decode(json.as_bytes()).unwrap());
        resolve(options)
    }

    fn resolve(mut options: Options) -> Result<Setup, Problem> {
        let mut found = Findings::new(CheckMode::Start);
        let reloadable = ReloadableSettings::resolve(&mut options, &mut found);
        Setup::resolve(options, reloadable, &mut found).ok_or_else(|| found.errors.remove(0))
    }

    #[test]
    fn defaults_match_serf() {
        let setup = setup_from_json("{}").unwrap();
        let node = setup.node();

        assert_eq!(setup.bind.to_string(), "0.0.0.0:7946");
        assert_eq!(
            (setup.options.rpc_addr.as_str(), node.protocol, node.compress),
            ("127.0.0.1:7373", 5, true)
        );
        assert_eq!(
            (setup.options.retry_interval, setup.options.retry_max_attempts),
            (Duration::from_secs(30), 0)
        );
        assert_eq!(
            (
                node.user_event_size_limit,
                node.query_size_limit,
                node.query_response_size_limit
            ),
            (512, 1024, 1024)
        );
        assert_eq!(node.profile, Profile::builtin("lan").unwrap());
        assert!(node.resolve_name_conflicts && !node.disable_coordinates);
        assert!(!node.name.is_empty() && setup.driver.endpoint.keyring.is_none());
    }

    #[test]
    fn defaults_in_the_help_match_the_effective_defaults() {
        let options = Options::defaults().unwrap();
        assert_eq!(options.protocol, i64::from(*limits::SERF_PROTOCOLS.end()));
        let (low, high) = limits::SERF_PROTOCOLS.into_inner();
        let protocol = TABLE.iter().find(|entry| entry.key == "protocol").unwrap();
        assert!(protocol.help.contains(&format!("{low} to {high}")));

        // An option with the profile's own value changes nothing.
        let mut given = options.clone();
        let mut of_profile = Vec::new();
        for entry in TABLE {
            if let (DefaultValue::Profile(text), OptionKind::Time(place)) = (entry.default, &entry.kind) {
                assert!(place(&mut given).is_zero(), "{entry:?}");
                entry.parse_into(&mut given, "", text).unwrap();
                of_profile.push(entry.key);
            }
        }

        assert_eq!(
            of_profile,
            [
                "reconnect_interval",
                "reconnect_timeout",
                "tombstone_timeout",
                "broadcast_timeout"
            ]
        );
        assert_eq!(
            resolve(given).unwrap().node().profile,
            Profile::builtin("lan").unwrap()
        );
    }

    #[test]
    fn conflict_between_a_key_and_a_keyring_file_names_both_sources() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, json: &str| {
            let path = directory.path().join(name).display().to_string();
            std::fs::write(&path, json).unwrap();
            path
        };
        let ring = write("ring.json", r#"{"keyring_file": "k"}"#);
        let key = write("key.json", r#"{"encrypt_key": "YWJj"}"#);
        let flag = decode::decode(br#"{"encrypt_key": "YWJj"}"#).unwrap();

        for (variable, flags, source) in [
            ("", Options::default(), format!("'{key}'")),
            (
                "FYRD_ENCRYPT_KEY",
                Options::default(),
                "an environment variable".to_owned(),
            ),
            ("FYRD_ENCRYPT_KEY", flag, "a flag".to_owned()),
        ] {
            let variable = |name: &str| (name == variable).then(|| "YWJj".to_owned());
            let (options, ..) = read_collecting_errors(&[key.clone(), ring.clone()], variable, &flags);

            let causes = resolve(options).unwrap_err().causes().concat();
            let expected = format!("The key is set by {source}, and keyring_file by '{ring}'. Remove one");
            assert!(causes.starts_with(&expected), "{causes}");
        }
    }

    #[test]
    fn options_are_applied_to_the_node_config_and_the_profile() {
        let setup = setup_from_json(
            r#"{"profile":"wan","broadcast_timeout":"9s","reconnect_interval":"1m","reconnect_timeout":"1h",
                "tombstone_timeout":"2h","retry_interval":"1ms","retry_max_attempts":3,"role":"web",
                "tags":{"role":"db","dc":"x"},"disable_coordinates":true,"disable_name_resolution":true,
                "enable_compression":false,"encrypt_key":"AAAAAAAAAAAAAAAAAAAAAA==","advertise":"10.1.2.3"}"#,
        )
        .unwrap();

        let node = setup.node();
        let serf = &node.profile.serf;
        assert_eq!(serf.broadcast_timeout, Duration::from_secs(9));
        assert_eq!(serf.reconnect_interval, Duration::from_secs(60));
        assert_eq!(serf.reconnect_timeout, Duration::from_secs(3600));
        assert_eq!(serf.tombstone_timeout, Duration::from_secs(7200));
        assert_eq!(
            (setup.options.retry_interval, setup.options.retry_max_attempts),
            (Duration::from_secs(1), 3)
        );
        assert_eq!(node.tags.get("role").map(String::as_str), Some("web"));
        assert!(node.disable_coordinates && !node.resolve_name_conflicts && !node.compress);
        assert_eq!(setup.driver.endpoint.keyring.as_ref().map(Keyring::len), Some(1));
        let advertise = setup.advertise.map(|addr| addr.to_string());
        assert_eq!(advertise.as_deref(), Some("10.1.2.3:7946"));
    }

    #[test]
    fn invalid_settings_get_the_same_error_messages_as_in_serf() {
        let create = "Failed to start the Serf agent: Error creating Serf: ";
        let setup = "Failed to setup the Serf agent: ";
        #[rustfmt::skip]
        let table = [
            (r#"{"event_handlers":["foo=bar"]}"#,
             "Invalid event script: Event 'foo' invoking 'bar'".to_string()),
            (r#"{"interface":"nosuch"}"#,
             "Invalid network interface: route ip+net: no such network interface".to_string()),
            (r#"{"log_level":"foo"}"#,
             "Invalid log level: FOO. Valid log levels are: [TRACE DEBUG INFO WARN ERR]".to_string()),
            (r#"{"bind":"127.0.0.1:bar"}"#,
             "Invalid bind address: address tcp/bar: unknown port".to_string()),
            (r#"{"advertise":"1.2.3.4:x"}"#,
             "Invalid advertise address: address tcp/x: unknown port".to_string()),
            (r#"{"advertise":"0.0.0.0"}"#,
             "Invalid advertise address: address 0.0.0.0: peers need a specific host address, such as 10.1.2.3".to_string()),
            (r#"{"advertise":"[::]:99"}"#,
             "Invalid advertise address: address [::]:99: peers need a specific host address, such as 10.1.2.3".to_string()),
            (r#"{"bind":"[fe80::1]"}"#,
             "Invalid bind address: address fe80::1: a link-local address needs an interface, as in \
              [fe80::1%eth0]".to_string()),
            (r#"{"label":"a\nb"}"#,
             format!("{create}label \"a\\nb\" must not contain control characters")),
            (r#"{"advertise":":99"}"#,
             "Invalid advertise address: address :99: peers need a specific host address, such as 10.1.2.3".to_string()),
            (r#"{"encrypt_key":"abc"}"#,
             "Invalid encryption key: illegal base64 data at input byte 0".to_string()),
            (r#"{"encrypt_key":"YWJj"}"#,
             format!("{create}Failed to create memberlist: key size must be 16, 24 or 32 bytes")),
            (r#"{"profile":"foo"}"#,
             "Unknown profile: foo (use lan, wan, local, or the path of a .toml file)".to_string()),
            (r#"{"protocol":6}"#, format!("{create}Protocol version '6' too high. Must be in range: [2, 5]")),
            (r#"{"protocol":1}"#, format!("{create}Protocol version '1' too low. Must be in range: [2, 5]")),
            (r#"{"user_event_size_limit":10000}"#,
             format!("{create}user event size limit exceeds limit of 9216 bytes")),
            (r#"{"query_size_limit":-1}"#,
             format!("{create}query_size_limit is -1, must be a number of bytes, or 0 for the default")),
            (r#"{"keyring_file":"t","encrypt_key":"YWJj"}"#,
             format!("{setup}Encryption key not allowed while using a keyring")),
            (r#"{"keyring_file":"/nonexistent/k"}"#,
             format!("{setup}stat /nonexistent/k: no such file or directory")),
            (r#"{"mdns":{"interface":"lo"}}"#,
             "mDNS interface specified without enabling mDNS discovery".to_string()),
        ];

        for (json, expected) in table {
            assert_eq!(setup_from_json(json).unwrap_err().to_string(), expected, "{json}");
        }

        let long = format!(r#"{{"node_name":"{}"}}"#, "n".repeat(129));
        assert!(
            setup_from_json(&long)
                .unwrap_err()
                .to_string()
                .starts_with(&format!(
                    "{create}node name is 129 bytes long, must be at most 128: n"
                ))
        );
    }
}
