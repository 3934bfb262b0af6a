//! Checks the options before any socket is opened. The order is Serf's, so that the same invalid configuration causes
//! the same error.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fyrd_keys::{Key, KeyError, Keyring};
use rand::TryRng;
use rand::rngs::SysRng;

use crate::agent::config::files;
use crate::agent::config::options::{self, Options, bytes, read_key};
use crate::agent::dns_port::Naming;
use crate::agent::http_port::Exposure;
use crate::agent::log::console::{Console, Level};
use crate::agent::log::form::Form;
use crate::agent::log::syslog;
use crate::agent::tag_layers::Layers;
use crate::agent::{mdns, orders, telemetry};
use crate::checks;
use crate::events::handlers::Order;
use crate::events::spec::HandlerSpec;
use crate::rpc::server::Limits;
use crate::scripts::shell::Shell;
use crate::secret::Secret;
use crate::templates::Spec;
use fyrd_core::node::{GatewayLimits, NodeConfig, SiteSettings, limits};
use fyrd_core::serf::Tags;
use fyrd_core::swim::profile::Profile;
use fyrd_runtime::address::{self, DEFAULT_PORT, InterfaceError};
use fyrd_runtime::driver::{DriverConfig, HomeLink};
use fyrd_runtime::members::reserved;
use fyrd_runtime::problem::Problem;

pub(super) const KEY_AND_KEY_FILE: &str = "Encryption key not allowed while using an encryption key file";
pub(super) const KEY_AND_KEYRING: &str = "Encryption key not allowed while using a keyring";
pub(super) const REPLAY_WINDOW_WITHOUT_KEY: &str =
    "replay_window requires encryption: configure a key, or remove replay_window";

pub(super) const REJOIN_WITHOUT_SNAPSHOT: &str = "Warning: 'RejoinAfterLeave' enabled without snapshot file";

/// The checked options, in the form that the start needs.
#[derive(Debug)]
pub struct Setup {
    /// The address to which the agent binds.
    pub bind: SocketAddr,
    /// The interface whose address the sockets follow. While it has none, `bind` is a wildcard.
    pub interface: Option<String>,
    /// The address to announce, if it differs from the bound address.
    pub advertise: Option<SocketAddr>,
    /// The address for hosts of the same site, if it differs, and the tag that names the site.
    pub inside: Option<(SocketAddr, String)>,
    /// The gateway through which other hosts reach this host, or `none`. Without it, the node finds out whether
    /// it needs a gateway.
    pub via: Option<String>,
    /// The limits for guests, if this host is a gateway.
    pub gateway: Option<GatewayLimits>,
    /// The site of this host, if sites have a tag.
    pub site: Option<SiteSettings>,
    /// The configuration of the node, with its keys and label.
    pub driver: DriverConfig,
    /// The path of the snapshot, if there is one.
    pub snapshot: Option<PathBuf>,
    /// The path of the tags file, if there is one.
    pub tags_file: Option<String>,
    /// The sources of the node's tags.
    pub(super) tag_layers: Layers,
    /// The address for RPC clients, as configured.
    pub rpc_addr: String,
    /// The path of the socket for orders, if there is one.
    pub rpc_socket: Option<String>,
    /// The address for HTTP clients, as configured; empty if HTTP is off.
    pub http_addr: String,
    /// The address for DNS clients, as configured; empty if DNS is off.
    pub dns_addr: String,
    /// The token for RPC clients.
    pub rpc_auth: Secret,
    /// The limits for RPC clients.
    pub rpc_limits: Limits,
    /// The members to join at the start. If none answers, the agent ends.
    pub start_join: Vec<String>,
    /// The members to join. The agent repeats this until one answers.
    pub retry_join: Vec<String>,
    /// The time between two attempts to join.
    pub retry_interval: Duration,
    /// The maximum number of attempts after the first one; `None` means no limit.
    pub retry_max: Option<u64>,
    /// The event handlers.
    pub handlers: Vec<HandlerSpec>,
    /// The folder with further event handlers, if there is one.
    pub handler_dir: Option<PathBuf>,
    /// The order in which event handlers run.
    pub handler_order: Order,
    /// The time limit for a handler's script; `None` means no limit.
    pub handler_timeout: Option<Duration>,
    /// The commands that check whether this host is fit for work.
    pub checks: Vec<checks::Spec>,
    /// The templates.
    pub templates: Vec<Spec>,
    /// The settings of mDNS, if it is on.
    pub discover: Option<mdns::Settings>,
    /// The settings of the HTTP port, if it is on.
    pub exposure: Option<Exposure>,
    /// The settings of the DNS server, if it is on.
    pub naming: Option<Naming>,
    /// The servers that get metrics.
    pub telemetry: telemetry::Sinks,
}

impl Setup {
    /// Reads the files that the options name, and completes the checks. Writes no file. The headline "Starting" goes to
    /// the console.
    pub fn make(mut options: Options, console: &Console) -> Result<Setup, Problem> {
        let invalid = |problem: Problem| problem.about("Invalid bind address");
        let bind = address::parse_bind(&options.bind).map_err(invalid)?;
        let advertise = advertise(&options)?;
        if !options.encrypt_key_file.is_empty() {
            if !options.encrypt_key.is_empty() {
                return Err(KEY_AND_KEY_FILE.into());
            }
            options.encrypt_key = files::read_secret(&options.encrypt_key_file)?;
        }
        let key = encryption_key(&options)?;
        let bind = address::with_scope(bind, &options.interface).map_err(invalid)?;
        let interface =
            Some(options.interface.clone()).filter(|name| !name.is_empty() && bind.ip().is_unspecified());
        let bind = bind_to_interface(bind, &options, console)?;
        let profile = profile(&options)?;
        console.headline("Starting Serf agent...");
        let setup = Setup::assemble(options, bind, advertise, key, profile)?;
        Ok(Setup { interface, ..setup })
    }

    /// Performs the checks whose errors Serf reports after the headline "Starting".
    fn assemble(
        mut options: Options,
        bind: SocketAddr,
        advertise: Option<SocketAddr>,
        key: Option<Result<Key, KeyError>>,
        profile: Profile,
    ) -> Result<Setup, Problem> {
        let setup = |problem: Problem| problem.about("Failed to setup the Serf agent");
        let create = |problem: Problem| problem.about("Failed to start the Serf agent: Error creating Serf");
        let path = |text: String| Some(PathBuf::from(text)).filter(|path| !path.as_os_str().is_empty());
        let (tags, tag_layers) = starting_tags(&options).map_err(setup)?;
        let stored = stored_keyring(&options, key.is_some()).map_err(setup)?;
        options.check().map_err(create)?;
        let key = key
            .transpose()
            .map_err(|e| create(Problem::from(e).about("Failed to create memberlist")))?;
        let keyring = stored.or_else(|| key.map(Keyring::new));
        let replay_window = Some(options.replay_window).filter(|window| !window.is_zero());
        if replay_window.is_some() && keyring.is_none() {
            return Err(create(REPLAY_WINDOW_WITHOUT_KEY.into()));
        }
        let protocol = limits::check_protocol(options.protocol).map_err(|e| create(e.into()))?;
        let seed = SysRng.try_next_u64().map_err(|e| create(e.to_string().into()))?;
        let node = NodeConfig {
            tags,
            protocol,
            user_event_size_limit: bytes(options.user_event_size_limit),
            query_size_limit: bytes(options.query_size_limit),
            query_response_size_limit: bytes(options.query_response_size_limit),
            resolve_name_conflicts: !options.disable_name_resolution,
            disable_coordinates: options.disable_coordinates,
            rejoin_after_leave: options.rejoin_after_leave,
            replay: options.replay_on_join,
            compress: options.enable_compression != Some(false),
            ..NodeConfig::new(&options.node_name, bind, profile, seed)
        };
        let step = options.encryption_step()?;
        let link = address::link_of(&options.interface);
        Ok(Setup {
            rpc_socket: orders::socket(&options),
            gateway: options.gateway.then_some(GatewayLimits {
                ports: options::guest_ports(&options.gateway_ports)?,
                rate: bytes(options.gateway_rate) as u64,
            }),
            site: site(&options)?,
            inside: inside(&options, bind.port())?,
            retry_max: u64::try_from(options.retry_max_attempts)
                .ok()
                .filter(|max| *max > 0),
            handlers: handlers(&options)?,
            handler_order: handler_order(&options)?,
            handler_timeout: handler_timeout(&options),
            checks: checks::Spec::parse_all(&options.checks)?,
            templates: templates(&options)?,
            discover: discovery(&options),
            exposure: Exposure::of(&options)?,
            naming: Naming::of(&options)?,
            telemetry: telemetry::Sinks {
                statsd: options.statsd_addr,
                statsite: options.statsite_addr,
            },
            handler_dir: path(options.handler_dir),
            driver: DriverConfig {
                home: HomeLink::of(std::iter::once(bind).chain(advertise).chain(link)),
                keyring,
                step,
                keyring_file: path(options.keyring_file),
                label: options.label,
                replay_window,
                ..DriverConfig::new(node)
            },
            bind,
            interface: None,
            advertise,
            snapshot: path(options.snapshot_path),
            tags_file: Some(options.tags_file).filter(|path| !path.is_empty()),
            tag_layers,
            via: Some(options.via).filter(|via| !via.is_empty()),
            rpc_addr: options.rpc_addr,
            http_addr: options.http_addr,
            dns_addr: options.dns_addr,
            rpc_auth: options.rpc_auth,
            rpc_limits: Limits {
                clients: bytes(options.rpc_max_clients),
                subscriptions: bytes(options.rpc_max_subscriptions),
            },
            start_join: options.start_join,
            retry_join: options.retry_join,
            retry_interval: options.retry_interval,
        })
    }

    /// The configuration of the node.
    pub fn node(&self) -> &NodeConfig {
        &self.driver.node
    }
}

/// Opens the log outputs that the options name.
pub(super) fn open_logs(options: &Options, console: &Console) -> Result<(), Problem> {
    console.set_level(Level::parse(&options.log_level)?);
    // An agent that runs as a Windows service already has the system's log.
    let has_system_log = console.has_sinks();
    if !options.log_file.is_empty() {
        console.add_file(&options.log_file, Form::parse(&options.log_format)?)?;
    }
    if options.enable_syslog && !has_system_log {
        let sink = syslog::connect(&options.syslog_facility);
        console.add_sink(sink.map_err(|problem| problem.about("Syslog setup failed"))?);
    }
    Ok(())
}

/// Cleans up after a killed agent: removes or restores files whose change was interrupted.
pub(super) fn clean_up(options: &Options) {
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

/// Completes and checks the options in Serf's order. This part also runs at each reload. The old option for the role
/// becomes a tag.
pub(super) fn check(options: &mut Options, console: &Console) -> Result<(), Problem> {
    name_by_host(options);
    handlers(options)?;
    handler_order(options)?;
    checks::Spec::parse_all(&options.checks)?;
    for reason in reserved::take(&mut options.tags)
        .keys()
        .filter_map(|name| reserved::refusal(name))
    {
        console.warning(&format!("Warning: {reason}"));
    }
    if !options.interface.is_empty() && !may_wait(options) {
        address::interface_addresses(&options.interface)?;
    }
    check_mdns(options)?;
    if !options.role.is_empty() {
        console.warning("Deprecation warning: 'Role' has been replaced with 'Tags'");
        let role = std::mem::take(&mut options.role);
        options.tags.insert("role".to_string(), role);
    }
    options.lengthen(|name, least| {
        console.warning(&format!(
            "Warning: '{name}' is too low. Setting to {}s",
            least.as_secs()
        ));
    });
    if options.rejoin_after_leave && options.snapshot_path.is_empty() {
        console.warning(REJOIN_WITHOUT_SNAPSHOT);
    }
    Ok(())
}

/// Sets the host's name as the node's name if the options have none.
pub(super) fn name_by_host(options: &mut Options) {
    if options.node_name.is_empty() {
        options.node_name = gethostname::gethostname().to_string_lossy().into_owned();
    }
}

/// A warning if the node has a name that means the host itself on every host, such as `localhost`.
pub(super) fn name_of_each_host(options: &Options) -> Option<String> {
    address::is_of_each_host(&options.node_name).then(|| {
        format!(
            "Warning: the node name '{}' is not unique to this host; set a unique name with -node (node_name)",
            options.node_name
        )
    })
}

/// Parses the event handlers.
pub(super) fn handlers(options: &Options) -> Result<Vec<HandlerSpec>, Problem> {
    let shell = Shell::parse(&options.handler_shell)?;
    let texts = options.event_handlers.iter();
    texts.map(|text| HandlerSpec::parse(text, shell)).collect()
}

/// Parses the order of the event handlers.
pub(super) fn handler_order(options: &Options) -> Result<Order, Problem> {
    Order::parse(&options.handler_order)
}

/// Parses the templates. Two templates cannot have the same output file.
pub(super) fn templates(options: &Options) -> Result<Vec<Spec>, Problem> {
    let mut specs: Vec<Spec> = Vec::new();
    for text in &options.templates {
        let spec = Spec::parse(text)?;
        if specs.iter().any(|other| other.dst == spec.dst) {
            return Err(format!(
                "Invalid template: another template already writes {}",
                spec.name()
            )
            .into());
        }
        specs.push(spec);
    }
    Ok(specs)
}

/// The time limit for a handler's script; `None` means no limit.
pub(super) fn handler_timeout(options: &Options) -> Option<Duration> {
    Some(options.handler_timeout).filter(|limit| !limit.is_zero())
}

pub(super) fn check_mdns(options: &Options) -> Result<(), Problem> {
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
pub(super) fn discovery(options: &Options) -> Option<mdns::Settings> {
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

pub(super) fn advertise(options: &Options) -> Result<Option<SocketAddr>, Problem> {
    if options.advertise.is_empty() {
        return Ok(None);
    }
    let addr = address::parse_announced(&options.advertise, DEFAULT_PORT);
    let invalid = |problem: Problem| problem.about("Invalid advertise address");
    addr.map(Some).map_err(invalid)
}

/// The address for hosts of the same site, and the tag that names the site. `port` is the one to announce by default.
pub(super) fn inside(options: &Options, port: u16) -> Result<Option<(SocketAddr, String)>, Problem> {
    if options.advertise_site.is_empty() {
        return Ok(None);
    }
    let addr = address::parse_announced(&options.advertise_site, port);
    let addr = addr.map_err(|problem| problem.about("Invalid site-local address (advertise_site)"))?;
    Ok(Some((addr, options.site_tag.clone())))
}

/// Parses the key of `-encrypt`. If the text is not base64, that is an error at once. A key of a wrong size is reported
/// later, as in Serf.
pub(super) fn encryption_key(options: &Options) -> Result<Option<Result<Key, KeyError>>, Problem> {
    if options.encrypt_key.is_empty() {
        return Ok(None);
    }
    match read_key(&options.encrypt_key) {
        Err(e @ (KeyError::IllegalBase64 { .. } | KeyError::UnknownPrefix)) => {
            Err(Problem::from(e).about("Invalid encryption key"))
        }
        parsed => Ok(Some(parsed)),
    }
}

/// Applies the interface option: if no address is given, an address of the interface is chosen.
fn bind_to_interface(bind: SocketAddr, options: &Options, console: &Console) -> Result<SocketAddr, Problem> {
    let name = &options.interface;
    if name.is_empty() {
        return Ok(bind);
    }
    let (bind, chosen) = match address_on(bind, name) {
        Err(_) if bind.ip().is_unspecified() && may_wait(options) => (bind, false),
        found => found?,
    };
    if chosen {
        console.headline(&format!("Using interface '{name}' address '{}'", bind.ip()));
    }
    Ok(bind)
}

/// The address of an interface to bind to, and whether it replaces a wildcard.
pub(super) fn address_on(bind: SocketAddr, interface: &str) -> Result<(SocketAddr, bool), Problem> {
    address::bind_to_interface(bind, interface, &address::interface_addresses(interface)?)
}

/// Returns true if the agent may have a reason to wait for an address. A snapshot is one only if it has members.
fn may_wait(options: &Options) -> bool {
    let has_gateway = !options.via.is_empty() && options.via != options::NO_GATEWAY;
    has_gateway || !options.retry_join.is_empty() || !options.snapshot_path.is_empty()
}

/// The timing profile, with the values that single options override.
pub(super) fn profile(options: &Options) -> Result<Profile, Problem> {
    let mut profile = files::read_profile(&options.profile)?;
    let serf = &mut profile.serf;
    for (place, said) in [
        (&mut serf.reconnect_interval, options.reconnect_interval),
        (&mut serf.reconnect_timeout, options.reconnect_timeout),
        (&mut serf.tombstone_timeout, options.tombstone_timeout),
        (&mut serf.broadcast_timeout, options.broadcast_timeout),
    ] {
        if !said.is_zero() {
            *place = said;
        }
    }
    Ok(profile)
}

/// The site of this host. `None` if no tag for sites is set.
pub(super) fn site(options: &Options) -> Result<Option<SiteSettings>, Problem> {
    let profile = files::read_profile(&options.site_profile);
    let profile = profile.map_err(|problem| problem.about("site_profile"))?;
    let tag = &options.site_tag;
    Ok((!tag.is_empty()).then(|| SiteSettings::new(tag, profile.pace())))
}

/// The tags with which the node starts, and their sources.
fn starting_tags(options: &Options) -> Result<(Tags, Layers), Problem> {
    let (mut tags, mut layers, path) = (Tags::new(), Layers::default(), &options.tags_file);
    if !path.is_empty()
        && let Some(file) = files::read_tags(path)?
    {
        layers.apply_file(path, file, &mut tags);
        tracing::info!(target: "agent", "Restored {} tag(s) from {path}", tags.len());
    }
    layers.configure(&options.tags, &mut tags);
    Ok((tags, layers))
}

fn stored_keyring(options: &Options, has_key: bool) -> Result<Option<Keyring>, Problem> {
    let path = &options.keyring_file;
    if path.is_empty() {
        return Ok(None);
    }
    if has_key {
        return Err(KEY_AND_KEYRING.into());
    }
    let ring = fyrd_keys::file::load(Path::new(path))?;
    files::warn_if_exposed(path);
    tracing::info!(target: "agent", "Restored keyring with {} keys from {path}", ring.len());
    Ok(Some(ring))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::config::decode;
    use crate::agent::config::options::{Fallback, Kind, TABLE};

    fn make(json: &str) -> Result<Setup, Problem> {
        let console = Console::new(Box::new(std::io::sink()));
        let mut options = Options::defaults()?;
        options.merge(decode::decode(json.as_bytes()).unwrap());
        check(&mut options, &console)?;
        open_logs(&options, &console)?;
        Setup::make(options, &console)
    }

    #[test]
    fn defaults_are_serfs() {
        let setup = make("{}").unwrap();
        let node = setup.node();
        assert_eq!(setup.bind.to_string(), "0.0.0.0:7946");
        assert_eq!(
            (setup.rpc_addr.as_str(), node.protocol, node.compress),
            ("127.0.0.1:7373", 5, true)
        );
        assert_eq!(
            (setup.retry_interval, setup.retry_max),
            (Duration::from_secs(30), None)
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
        assert!(!node.name.is_empty() && setup.driver.keyring.is_none());
    }

    #[test]
    fn defaults_are_those_of_the_core_and_of_the_profile_lan() {
        let options = Options::defaults().unwrap();
        assert_eq!(options.protocol, i64::from(*limits::SERF_PROTOCOLS.end()));
        let (low, high) = limits::SERF_PROTOCOLS.into_inner();
        let protocol = TABLE.iter().find(|entry| entry.key == "protocol").unwrap();
        assert!(protocol.help.contains(&format!("{low} to {high}")));
        // An option with the profile's own value changes nothing.
        let mut given = options.clone();
        let mut of_profile = Vec::new();
        for entry in TABLE {
            if let (Fallback::Profile(text), Kind::Time(place)) = (entry.default, &entry.kind) {
                assert!(place(&mut given).is_zero(), "{entry:?}");
                entry.read(&mut given, "", text).unwrap();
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
        let console = Console::new(Box::new(std::io::sink()));
        check(&mut given, &console).unwrap();
        assert_eq!(
            Setup::make(given, &console).unwrap().node().profile,
            Profile::builtin("lan").unwrap()
        );
    }

    #[test]
    fn settings_take_effect() {
        let setup = make(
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
            (setup.retry_interval, setup.retry_max),
            (Duration::from_secs(1), Some(3))
        );
        assert_eq!(node.tags.get("role").map(String::as_str), Some("web"));
        assert!(node.disable_coordinates && !node.resolve_name_conflicts && !node.compress);
        assert_eq!(setup.driver.keyring.as_ref().map(Keyring::len), Some(1));
        let advertise = setup.advertise.map(|addr| addr.to_string());
        assert_eq!(advertise.as_deref(), Some("10.1.2.3:7946"));
    }

    #[test]
    fn bad_settings_are_refused_in_serfs_words() {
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
            assert_eq!(make(json).unwrap_err().to_string(), expected, "{json}");
        }
        let long = format!(r#"{{"node_name":"{}"}}"#, "n".repeat(129));
        assert!(make(&long).unwrap_err().to_string().starts_with(&format!(
            "{create}node name is 129 bytes long, must be at most 128: n"
        )));
    }
}
