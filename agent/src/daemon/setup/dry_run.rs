//! Predicts whether an agent would start with a configuration, for `validate` and for a reload. It writes no file, and
//! does not lock the snapshot.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use tracing::subscriber::{NoSubscriber, with_default};

use super::findings::Findings;
use super::findings::Severity::PreventsStartup;
use super::snapshot::{self, Predecessor, SnapshotPlan};
use super::{ReloadableSettings, Setup, own_address};
use crate::daemon::config::options::Options;
use crate::daemon::log::syslog;
use crate::daemon::servers::admin_socket;
use crate::daemon::tags::readiness;
use crate::go;
use crate::hidden_keys::hide_keys;
use crate::rpc::dial::UNIX_PREFIX;
use crate::secret::Secret;
use fyrd_core::endpoint::Addresses;
use fyrd_runtime::address;
use fyrd_runtime::driver::AddressError;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::Preview;

/// Runs the steps of startup that precede opening sockets, and probes the ports and directories that the
/// remaining steps need. This blocks.
pub(crate) fn dry_run(mut options: Options, reloadable: ReloadableSettings, findings: &mut Findings) {
    if findings.is_for_running_agent() {
        skip_pipes(&mut options);
    }

    // The log lines of a start would be misleading in the log of a running agent.
    with_default(NoSubscriber::new(), || {
        if let Some(setup) = Setup::resolve(options.clone(), reloadable, findings) {
            let created = create_node(setup, findings);
            findings.ok_or_record(PreventsStartup, created);
        }
    });

    if options.enable_syslog {
        findings.ok_or_record(PreventsStartup, syslog::parse_facility(&options.syslog_facility));
    }
    if let Some(settings) = super::mdns_settings(&options) {
        findings.ok_or_record(PreventsStartup, settings.check());
    }
    probe_ports(&options, findings);
    probe_directories(&options, findings);
}

/// A dummy that replaces a key that the agent read at startup and cannot read again. It never encrypts
/// anything.
pub(crate) fn placeholder_key() -> Secret {
    Secret::new("AAAAAAAAAAAAAAAAAAAAAA==".to_owned())
}

/// Clears the paths of secrets that are pipes. The running agent has already drained them, and opening one
/// again may block.
fn skip_pipes(options: &mut Options) {
    let is_pipe = |path: &str| std::fs::metadata(path).is_ok_and(|file| !file.is_file() && !file.is_dir());
    for path in [&mut options.encrypt_key_file, &mut options.keyring_file] {
        if is_pipe(path) {
            path.clear();
            options.encrypt_key = placeholder_key();
        }
    }
    if is_pipe(&options.http_token_file) {
        options.http_token_file.clear();
    }
}

/// Chooses the address and creates the node, as startup does.
fn create_node(mut setup: Setup, findings: &mut Findings) -> Result<(), Problem> {
    if !setup.reloadable.checks.is_empty() {
        readiness::check_room_for_unready(&setup.node().tags)?;
    }

    let plan = SnapshotPlan::make(&setup, Predecessor::MayRun)?;
    let snapshot = plan.current_path().map(|path| snapshot::config(&setup, path));
    let chosen = own_address::choose(&mut setup, || {
        Ok(snapshot.is_some_and(|config| Preview::read(&config).has_members_to_rejoin))
    });
    if let Err(AddressError::Missing(problem)) = chosen {
        return Err(problem);
    }

    let has_any = matches!(&setup.driver.endpoint.addresses, Addresses::Local(list) if !list.is_empty());
    let has_chosen = !setup.node().addr.ip().to_canonical().is_unspecified();
    match &setup.interface {
        Some(name) if setup.bind.ip().is_unspecified() => findings.warn([format!(
            "Warning: the interface '{name}' is missing or has no address; the agent will wait for one"
        )]),
        _ if has_chosen || has_any && setup.driver.endpoint.is_encrypted() => {}
        _ => findings.warn([NO_ADDRESS_WARNING]),
    }

    setup.driver.check()
}

const NO_ADDRESS_WARNING: &str = "Warning: this host has no private IP address; the agent will wait for one, or for a \
    public one if gossip is encrypted (or set -bind or -advertise)";

/// Checks that each configured port is usable, by binding it briefly.
fn probe_ports(options: &Options, findings: &mut Findings) {
    let interface = &options.interface;
    let bind = address::parse_bind(&options.bind).and_then(|bind| address::with_scope(bind, interface));
    let bind =
        bind.map(|bind| super::bind_addr_on_interface(bind, interface).map_or(bind, |(chosen, _)| chosen));
    let mut ports = Vec::from_iter(bind.map(|addr| ("bind", addr)));
    for (key, text) in [("rpc_addr", &options.rpc_addr), ("http_addr", &options.http_addr)] {
        if !text.is_empty() && !text.starts_with(UNIX_PREFIX) {
            let addr = findings.ok_or_record(
                PreventsStartup,
                address::parse(text, None).map_err(|e| e.about(key)),
            );
            ports.extend(addr.map(|addr| (key, addr)));
        }
    }
    ports.extend(address::parse(&options.dns_addr, None).map(|addr| ("dns_addr", addr)));

    for (index, &(key, addr)) in ports.iter().enumerate() {
        if let Some((other, _)) = ports[..index]
            .iter()
            .find(|(_, other)| addresses_conflict(addr, *other))
        {
            findings
                .warn_next_start_will_fail(format!("{key} and {other} both use port {}", addr.port()).into());
        }

        let udp = ["bind", "dns_addr"].contains(&key).then(|| UdpSocket::bind(addr));
        let Err(error) = udp.transpose().and_then(|_| TcpListener::bind(addr)) else {
            continue;
        };
        match error.kind() {
            ErrorKind::AddrInUse if findings.is_for_running_agent() => {}
            ErrorKind::AddrInUse => findings.warn([format!(
                "{key}: {addr} is already in use; ignore this if it is used by this agent, or by the one \
                 it will replace"
            )]),
            ErrorKind::AddrNotAvailable => {
                let ip = addr.ip();
                findings.add(
                    PreventsStartup,
                    format!("{key}: {ip} is not an address of this host"),
                );
            }
            _ => findings.add(
                PreventsStartup,
                format!("{key}: {addr}: {}", go::os_error(&error)),
            ),
        }
    }
}

/// True if a process cannot listen on both addresses. A wildcard conflicts with a specific address only on
/// Linux.
fn addresses_conflict(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |a: SocketAddr, b: SocketAddr| a.ip().is_unspecified() && (a.is_ipv6() || b.is_ipv4());
    let overlap = a.ip() == b.ip() || cfg!(target_os = "linux") && (covers(a, b) || covers(b, a));
    overlap && a.port() == b.port() && a.port() != 0
}

/// Checks the directories in which the agent creates files at startup.
fn probe_directories(options: &Options, findings: &mut Findings) {
    let socket = admin_socket::socket_path(options);
    let [rpc, http] = [&options.rpc_addr, &options.http_addr].map(|text| text.strip_prefix(UNIX_PREFIX));
    if let Some(path) = http
        && (http == rpc || http == socket.as_deref())
    {
        findings.warn_next_start_will_fail(format!("http_addr and RPC both use the socket {path}").into());
    }

    // Before the first start, the packaged service has no directory for its socket yet.
    let socket = if findings.is_for_running_agent() {
        socket.as_deref()
    } else {
        None
    };
    // An agent also starts from a snapshot that it cannot write.
    let snapshot = Some(&*options.snapshot_path).filter(|path| !Path::new(path).exists());

    for (key, path) in [
        ("log_file", Some(&*options.log_file)),
        ("snapshot_path", snapshot),
        ("rpc_addr", rpc),
        ("rpc_socket", socket),
        ("http_addr", http),
    ] {
        findings.ok_or_record(PreventsStartup, check_writable(key, path.unwrap_or_default()));
    }
}

/// Checks that a file can be written. Its directory must be writable, so that the file can be replaced. For an existing
/// file, it also suffices that the file itself is writable.
pub(crate) fn check_writable(key: &str, path: &str) -> Result<(), Problem> {
    if path.is_empty() {
        return Ok(());
    }

    let has_key = hide_keys(path) != path;
    let path = Path::new(path);
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };

    if !dir.is_dir() {
        // A key can contain a slash, and only the whole key is recognised and hidden.
        let shown = if has_key { path } else { dir };
        return Err(format!("{key}: the directory '{}' does not exist", shown.display()).into());
    }
    if !is_writable(dir) && !is_writable(path) {
        return Err(format!(
            "{key}: this user cannot write to '{}', the directory for {} (see {})",
            dir.display(),
            path.display(),
            crate::sandbox::MANUAL
        )
        .into());
    }
    Ok(())
}

#[cfg(unix)]
fn is_writable(path: &Path) -> bool {
    nix::unistd::access(path, nix::unistd::AccessFlags::W_OK).is_ok()
}

/// Only checks that the path exists, because access lists of other systems are not checked.
#[cfg(not(unix))]
fn is_writable(path: &Path) -> bool {
    path.exists()
}
