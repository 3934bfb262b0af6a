//! Access control for RPC: the admin socket (`rpc_socket`), the token for event handlers, and warnings about
//! an unprotected RPC port.

use crate::daemon::config::options::Options;
use crate::go;
use crate::listen::Listener;
use crate::rpc::dial::{ADMIN_SOCKET, DEFAULT_ADDRESS, SYSTEM_ADMIN_SOCKET, UNIX_PREFIX};
use crate::scripts::environment;
use crate::secret::Secret;
use fyrd_keys::Key;
use fyrd_runtime::address;
use fyrd_runtime::problem::Problem;

/// The path of the admin socket, which grants full RPC access. `None` if `rpc_socket` is not set, or if it is
/// the same file as `rpc_addr`, which only its owner can use.
pub(crate) fn socket_path(options: &Options) -> Option<String> {
    let path = |text: &str| text.trim_prefix(UNIX_PREFIX).to_owned();
    let socket = path(&options.rpc_socket);
    (!socket.is_empty() && socket != path(&options.rpc_addr)).then_some(socket)
}

/// Gives scripts the RPC address, unless commands find this agent by themselves: at the system's admin socket, or at the
/// default address.
pub(crate) fn export_address(options: &Options) {
    if let Some(address) = address_for_scripts(options) {
        environment::export_rpc_address(address);
    }
}

fn address_for_scripts(options: &Options) -> Option<&str> {
    let is_system_socket = |path: String| [ADMIN_SOCKET, SYSTEM_ADMIN_SOCKET].contains(&&*path);
    if options.rpc_addr == DEFAULT_ADDRESS || socket_path(options).is_some_and(is_system_socket) {
        None
    } else if covers_default_address(&options.rpc_addr) {
        // Without an address, a command on Unix tries the socket first, which may be another agent's. On Windows, only
        // such a command uses the service's token.
        cfg!(unix).then_some(DEFAULT_ADDRESS)
    } else {
        Some(&options.rpc_addr)
    }
}

/// True if a listener at this address accepts connections to the default one.
fn covers_default_address(rpc_addr: &str) -> bool {
    let (Ok(listener), Ok(default)) = (
        address::parse(rpc_addr, None),
        address::parse(DEFAULT_ADDRESS, None),
    ) else {
        return false;
    };
    listener == default || listener.ip().is_unspecified() && listener.port() == default.port()
}

/// True if event handlers need their own token, because TCP is read-only for the agent's user. They may run Serf's
/// clients, which cannot use a Unix socket.
pub(crate) fn handlers_need_token(options: &Options, listener: &Listener) -> bool {
    socket_path(options).is_some() || listener.has_unverified_users()
}

/// Creates an RPC token for event handlers.
pub(crate) fn generate_handlers_token() -> Result<Secret, Problem> {
    let token = Key::random().map_err(|error| format!("Error reading random data: {error}"))?;
    Ok(Secret::new(token.to_text().to_string()))
}

/// True if the permissions of a TCP client can depend on its user: at the port of an agent with a key and no token, and
/// with the token of the event handlers. An agent without a key is open to all, as in Serf.
pub(crate) fn depends_on_user(options: &Options, is_encrypted: bool) -> bool {
    is_encrypted && options.rpc_auth.is_empty() || socket_path(options).is_some()
}

/// The warning for an agent that cannot look up the users of its clients.
pub(crate) fn failed_lookup_warning(error: &std::io::Error) -> String {
    format!(
        "Cannot look up the users of RPC clients, so TCP clients without a token are read-only: {}. If they \
         need full access, set rpc_auth, and give its token to all clients and handlers",
        go::os_error(error)
    )
}

/// A warning if unauthenticated clients can read or control the agent through the RPC port. `is_encrypted` is
/// true if the agent has encryption keys, which RPC clients can list.
pub(crate) fn open_access_warning(options: &Options, is_encrypted: bool) -> Option<String> {
    if !options.rpc_auth.is_empty() {
        return None;
    }

    let rpc_addr = &options.rpc_addr;
    let addr = address::parse(rpc_addr, None).ok()?;
    let is_restricted = socket_path(options).is_some() || is_encrypted;
    match (addr.ip().is_loopback(), is_restricted) {
        (false, false) => Some(format!(
            "Anyone who can reach {rpc_addr} can control this agent and the cluster: set rpc_auth to require a token"
        )),
        (false, true) => {
            // Without the socket, a token also locks out handlers and local readers.
            let needs_socket = cfg!(unix) && socket_path(options).is_none();
            let settings = if needs_socket {
                "rpc_socket and rpc_auth"
            } else {
                "rpc_auth"
            };
            Some(format!(
                "Anyone who can reach {rpc_addr} can read members, tags and statistics: set {settings} to require a token"
            ))
        }
        (true, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(addr: &str, socket: Option<&str>, has_token: bool, is_encrypted: bool) -> Option<String> {
        let options = Options {
            rpc_addr: addr.to_owned(),
            rpc_socket: socket.unwrap_or_default().to_owned(),
            rpc_auth: Secret::new(if has_token { "token" } else { "" }.to_owned()),
            ..Options::default()
        };
        super::open_access_warning(&options, is_encrypted)
    }

    #[test]
    fn there_is_no_admin_socket_if_rpc_addr_has_the_same_path() {
        let socket = |rpc_addr: &str, rpc_socket: &str| {
            socket_path(&Options {
                rpc_addr: rpc_addr.to_owned(),
                rpc_socket: rpc_socket.to_owned(),
                ..Options::default()
            })
        };
        assert_eq!(socket("127.0.0.1:7373", ""), None);
        assert_eq!(socket("127.0.0.1:7373", "/a"), Some("/a".to_owned()));
        assert_eq!(socket("127.0.0.1:7373", "unix:/a"), Some("/a".to_owned()));
        assert_eq!(socket("unix:/a", "/a"), None);
        assert_eq!(socket("unix:/a", "/b"), Some("/b".to_owned()));
    }

    #[test]
    fn scripts_get_the_default_address_for_a_listener_that_covers_it_but_not_on_windows() {
        let exported = |rpc_addr: &str| {
            let options = Options {
                rpc_addr: rpc_addr.to_owned(),
                ..Options::default()
            };
            address_for_scripts(&options).map(str::to_owned)
        };

        assert_eq!(exported("127.0.0.1:7373"), None);
        for covering in ["0.0.0.0:7373", ":7373", "[::]:7373"] {
            let expected = cfg!(unix).then_some("127.0.0.1:7373");
            assert_eq!(exported(covering).as_deref(), expected, "{covering}");
        }
        for other in [
            "127.0.0.1:7374",
            "0.0.0.0:7374",
            "127.0.0.2:7373",
            "[::1]:7373",
            "unix:/a",
        ] {
            assert_eq!(exported(other).as_deref(), Some(other));
        }
    }

    #[test]
    fn warning_says_who_has_unauthenticated_rpc_access() {
        let warning = |addr: &str, socket: Option<&str>, has_token, is_encrypted| {
            let warning = warning(addr, socket, has_token, is_encrypted).unwrap_or_default();
            warning.split(':').next().unwrap_or_default().to_owned()
        };
        let local = "127.0.0.1:7373";

        assert_eq!(warning(local, None, false, true), "");
        assert_eq!(warning(local, None, false, false), "");
        assert_eq!(warning(local, None, true, true), "");
        assert_eq!(warning(local, Some("/a"), false, true), "");
        assert_eq!(warning("unix:/a", None, false, true), "");
        assert_eq!(warning("10.0.0.1:7373", Some("/a"), true, true), "");
        assert_eq!(
            warning("10.0.0.1:7373", None, false, true),
            "Anyone who can reach 10.0.0.1"
        );

        let grants_control = |socket, is_encrypted| {
            let warning = self::warning("10.0.0.1:7373", socket, false, is_encrypted);
            warning.unwrap().contains("can control")
        };
        assert!(grants_control(None, false));
        assert!(!grants_control(Some("/a"), false));
        assert!(!grants_control(None, true));
    }

    #[test]
    fn generated_tokens_are_long_and_unique() {
        let one = generate_handlers_token().unwrap();
        let other = generate_handlers_token().unwrap();
        assert!(one != other && one.expose().len() > 40);
    }
}
