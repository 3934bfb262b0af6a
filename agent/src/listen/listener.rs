//! Accepts clients at a TCP port or a Unix socket, and at a second Unix socket for privileged commands: the admin
//! socket or the private socket.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpListener;

use crate::listen::connection::{Connection, Origin};
use crate::listen::error::ListenError;
#[cfg(unix)]
use crate::listen::private_socket::{self, PrivateSocketError};
use crate::listen::user::{self, HAS_USER_LOOKUP, User};
use fyrd_runtime::driver::{LISTEN_BACKLOG, forbids_ipv4_fallback};
use fyrd_runtime::problem::Problem;

/// The idle time after which the system checks that an RPC client's host is still there.
const RPC_KEEPALIVE: Duration = Duration::from_secs(60);

/// One or two sockets that listen for clients.
#[derive(Debug)]
pub struct Listener {
    /// Declared first, so that its name is free once the port is.
    #[cfg(unix)]
    private: Option<private_socket::Listener>,
    main: Kind,
    admin: Option<AdminSocket>,
    /// The user of all TCP clients. `None` if the user of each is looked up.
    tcp_user: Option<User>,
}

/// The Unix socket for privileged commands, and its path.
#[derive(Debug)]
struct AdminSocket {
    #[cfg(unix)]
    socket: crate::listen::unix::Listener,
    #[cfg(not(unix))]
    socket: !,
    path: Rc<str>,
}

#[derive(Debug)]
enum Kind {
    Tcp(TcpListener),
    #[cfg(unix)]
    Unix(crate::listen::unix::Listener),
}

impl Listener {
    /// Listens on a TCP address. Both `0.0.0.0` and `[::]` mean all IPv4 and IPv6 addresses, as in Serf.
    pub async fn tcp(addr: SocketAddr) -> Result<Listener, ListenError> {
        bind(addr, listen)
            .map(Listener::from)
            .map_err(|error| ListenError::new("tcp", addr, error))
    }

    /// Listens on a Unix socket that only the file's owner can use. The file of a dead agent is replaced. Dropping the
    /// listener removes the file.
    #[cfg(unix)]
    pub fn unix(path: &str) -> Result<Listener, Problem> {
        let socket = bind_unix(path, crate::listen::unix::OWNER_MODE)?;
        Ok(Listener::from(Kind::Unix(socket)))
    }

    /// Also listens on a Unix socket that the file's owner and group can use. Clients of this socket may send
    /// all requests. TCP clients without a token may then only read.
    #[cfg(unix)]
    pub fn with_admin_socket(mut self, path: &str) -> Result<Listener, Problem> {
        self.admin = Some(AdminSocket {
            socket: bind_unix(path, crate::listen::unix::GROUP_MODE)?,
            path: path.into(),
        });
        Ok(self)
    }

    /// Always fails, because this system has no Unix sockets.
    #[cfg(not(unix))]
    pub fn with_admin_socket(self, path: &str) -> Result<Listener, Problem> {
        Listener::unix(path)
    }

    /// Always fails, because this system has no Unix sockets.
    #[cfg(not(unix))]
    pub fn unix(path: &str) -> Result<Listener, Problem> {
        Err(format!("listen unix {path}: Unix sockets are not available on this system").into())
    }

    /// Also listens on the private socket of the TCP port, if this is one.
    #[cfg(unix)]
    pub fn open_private_socket(&mut self) -> Result<(), PrivateSocketError> {
        if let Some(address) = self.tcp_address() {
            self.private = Some(private_socket::Listener::bind(address)?);
        }
        Ok(())
    }

    /// Checks the user of each TCP client from now on. All are unverified if this system has no lookup, and after an
    /// error, which means that its lookup does not work here.
    pub fn check_users(&mut self) -> io::Result<()> {
        let Some(address) = self.tcp_address() else {
            return Ok(());
        };
        self.tcp_user = Some(User::Unverified);
        if HAS_USER_LOOKUP {
            user::try_lookup(address)?;
            self.tcp_user = None;
        }
        Ok(())
    }

    /// True if even the TCP clients of the agent's own user are [unverified](User::Unverified).
    pub fn has_unverified_users(&self) -> bool {
        match &self.tcp_user {
            Some(user) => *user == User::Unverified,
            None => user::is_in_user_namespace(),
        }
    }

    /// Waits for the next client.
    pub async fn accept(&self) -> io::Result<Connection> {
        let admin_path = self.admin.as_ref().map(|admin| &admin.path);
        tokio::select! {
            accepted = self.accept_privileged() => accepted,
            accepted = self.main.accept(admin_path, self.tcp_user.as_ref()) => accepted,
        }
    }

    async fn accept_privileged(&self) -> io::Result<Connection> {
        if let Some(admin) = &self.admin {
            return admin.accept().await;
        }
        #[cfg(unix)]
        if let Some(private) = &self.private {
            return private.accept().await;
        }
        std::future::pending().await
    }

    fn tcp_address(&self) -> Option<SocketAddr> {
        match &self.main {
            Kind::Tcp(listener) => listener.local_addr().ok(),
            #[cfg(unix)]
            Kind::Unix(_) => None,
        }
    }
}

impl AdminSocket {
    #[cfg(unix)]
    async fn accept(&self) -> io::Result<Connection> {
        let connection = self.socket.accept().await?;
        Ok(Connection {
            origin: Origin::AdminSocket,
            ..connection
        })
    }

    #[cfg(not(unix))]
    async fn accept(&self) -> io::Result<Connection> {
        match self.socket {}
    }
}

impl Kind {
    /// Waits for the next client. `admin` is the path of the admin socket, if there is one.
    async fn accept(&self, admin: Option<&Rc<str>>, tcp_user: Option<&User>) -> io::Result<Connection> {
        match self {
            Kind::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                let keepalive = TcpKeepalive::new().with_time(RPC_KEEPALIVE);
                // If the system refuses these options, the connection still works.
                let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive);
                let _ = stream.set_nodelay(true);

                let (reader, writer) = stream.into_split();
                // A socket for both families reports IPv4 addresses in their IPv6 form.
                let ip = peer.ip().to_canonical();
                Ok(Connection {
                    reader: Box::new(reader),
                    writer: Box::new(writer),
                    peer: SocketAddr::new(ip, peer.port()).to_string(),
                    source: ip.to_string(),
                    origin: match admin {
                        None => Origin::Main,
                        Some(path) if ip.is_loopback() => Origin::Local(Rc::clone(path)),
                        Some(path) => Origin::Remote(Rc::clone(path)),
                    },
                    user: tcp_user.cloned(),
                })
            }
            #[cfg(unix)]
            Kind::Unix(listener) => listener.accept().await,
        }
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        Listener::from(Kind::Tcp(listener))
    }
}

impl From<Kind> for Listener {
    fn from(main: Kind) -> Listener {
        Listener {
            #[cfg(unix)]
            private: None,
            main,
            admin: None,
            tcp_user: Some(User::Unchecked),
        }
    }
}

#[cfg(unix)]
fn bind_unix(path: &str, mode: u32) -> Result<crate::listen::unix::Listener, Problem> {
    let bound = crate::listen::unix::Listener::bind(path.as_ref(), mode);
    bound.map_err(|error| format!("listen unix {path}: bind: {}", crate::go::os_error(&error)).into())
}

/// Binds to an address. Both `0.0.0.0` and `[::]` mean all addresses of both families, or all IPv4 addresses
/// if the system has no IPv6.
pub(crate) fn bind<T>(addr: SocketAddr, bind_one: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    if !addr.ip().is_unspecified() {
        return bind_one(addr);
    }
    let both = bind_one(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), addr.port()));
    both.or_else(|error| {
        // Another program uses the port for IPv6. An agent that wants IPv6 must not silently listen on IPv4 alone.
        if (addr.is_ipv6() && error.kind() == ErrorKind::AddrInUse) || forbids_ipv4_fallback(&error) {
            return Err(error);
        }
        bind_one(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), addr.port()))
    })
}

/// Creates a socket for this address. At `[::]`, it also serves IPv4.
pub(crate) fn socket(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, None)?;
    if addr.ip() == Ipv6Addr::UNSPECIFIED {
        // The default depends on the system (net.ipv6.bindv6only).
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// True if a process listens on this TCP address.
pub(crate) fn is_port_in_use(addr: SocketAddr) -> bool {
    bind(addr, bind_tcp)
        .is_err_and(|error| error.kind() == ErrorKind::AddrInUse || forbids_ipv4_fallback(&error))
}

/// True if a process listens on this Unix socket.
#[cfg(unix)]
pub(crate) fn is_socket_in_use(path: &str) -> bool {
    crate::listen::unix::probe(path.as_ref()).is_ok()
}

/// Always false, because this system has no Unix sockets.
#[cfg(not(unix))]
pub(crate) fn is_socket_in_use(_: &str) -> bool {
    false
}

fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind_tcp(addr)?;
    socket.listen(LISTEN_BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn bind_tcp(addr: SocketAddr) -> io::Result<Socket> {
    let socket = socket(addr, Type::STREAM)?;
    // On Windows, this option would let two agents use the same port.
    #[cfg(unix)]
    socket.set_reuse_address(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}
