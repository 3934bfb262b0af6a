//! Unix sockets with restricted access. Other users cannot connect at any moment, not even during the start. The
//! socket's file is removed at the end.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{UnixListener, UnixStream};

use crate::listen::connection::Connection;
use crate::listen::connection::Origin;
use crate::listen::user::User;
use fyrd_runtime::driver::LISTEN_BACKLOG;

/// The mode of a socket file that only its owner can use.
pub(super) const OWNER_MODE: u32 = 0o600;
/// The mode of a socket file that the owner's group can also use.
pub(super) const GROUP_MODE: u32 = 0o660;

/// A listening socket, and its file unless it is abstract.
#[derive(Debug)]
pub(super) struct Listener {
    socket: UnixListener,
    /// Declared last, so that the socket is closed before the file is removed.
    _file: Option<SocketFile>,
}

impl Listener {
    /// Creates the socket with this mode. Until `listen`, the socket refuses all connections, so the umask does not
    /// matter.
    pub(super) fn bind(path: &Path, mode: u32) -> io::Result<Listener> {
        remove_if_stale(path)?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(path)?)?;
        let file = SocketFile::track(path)?;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Listener::listen(socket, Some(file))
    }

    /// Creates an abstract socket, whose name begins with a NUL byte. It has no mode, so every user can connect.
    #[cfg(target_os = "linux")]
    pub(super) fn bind_abstract(name: &str) -> io::Result<Listener> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.bind(&SockAddr::unix(name)?)?;
        Listener::listen(socket, None)
    }

    fn listen(socket: Socket, file: Option<SocketFile>) -> io::Result<Listener> {
        socket.listen(LISTEN_BACKLOG)?;
        socket.set_nonblocking(true)?;
        let socket = std::os::unix::net::UnixListener::from(OwnedFd::from(socket));
        Ok(Listener {
            socket: UnixListener::from_std(socket)?,
            _file: file,
        })
    }

    pub(super) async fn accept(&self) -> io::Result<Connection> {
        let stream = self.accept_stream().await?;
        let peer = peer_name(&stream);
        let (reader, writer) = stream.into_split();
        Ok(Connection {
            reader: Box::new(reader),
            writer: Box::new(writer),
            peer,
            source: "local".to_owned(),
            origin: Origin::Main,
            user: Some(User::Unchecked),
        })
    }

    pub(super) async fn accept_stream(&self) -> io::Result<UnixStream> {
        let (stream, _) = self.socket.accept().await?;
        Ok(stream)
    }
}

/// The name of a client in the log.
pub(super) fn peer_name(stream: &UnixStream) -> String {
    match stream.peer_cred().ok().and_then(|credentials| credentials.pid()) {
        Some(pid) => format!("local process {pid}"),
        None => "local process".to_owned(),
    }
}

/// Removes the socket file of a dead agent. If the file belongs to a live agent, or is no socket, that is an error.
fn remove_if_stale(path: &Path) -> io::Result<()> {
    let in_use = || io::Error::from(io::ErrorKind::AddrInUse);
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
        Ok(found) if !found.file_type().is_socket() => return Err(in_use()),
        Ok(_) => {}
    }
    match probe(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        _ => Err(in_use()),
    }
}

/// Connects to a socket, and closes the connection.
pub(super) fn probe(path: &Path) -> io::Result<()> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // Without this, a live agent that is too busy to accept would delay this agent.
    socket.set_nonblocking(true)?;
    socket.connect(&SockAddr::unix(path)?)
}

/// Removes the socket's file when dropped, unless another file has replaced it.
#[derive(Debug)]
struct SocketFile {
    path: PathBuf,
    file_id: (u64, u64),
}

impl SocketFile {
    fn track(path: &Path) -> io::Result<SocketFile> {
        Ok(SocketFile {
            // An absolute path, because the working directory may change.
            path: std::path::absolute(path)?,
            file_id: file_id(path)?,
        })
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|found| found == self.file_id) {
            // If this fails, the next agent replaces the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    let found = fs::symlink_metadata(path)?;
    Ok((found.dev(), found.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[tokio::test]
    async fn the_socket_file_is_owner_only_and_removed_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rpc.sock");
        let listener = Listener::bind(&path, OWNER_MODE).unwrap();
        assert_eq!(mode(&path), 0o600);

        let (accepted, client) = tokio::join!(listener.accept(), tokio::net::UnixStream::connect(&path));
        client.unwrap();
        let expected = format!("local process {}", std::process::id());
        assert_eq!(accepted.unwrap().peer, expected);

        assert_eq!(
            Listener::bind(&path, OWNER_MODE).unwrap_err().kind(),
            io::ErrorKind::AddrInUse,
            "a live one stays"
        );
        drop(listener);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn a_dead_agents_socket_is_replaced_and_other_files_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rpc.sock");
        // Dropping the plain socket leaves the file, as a killed agent does.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let first = Listener::bind(&path, OWNER_MODE).unwrap();

        fs::remove_file(&path).unwrap();
        let second = Listener::bind(&path, OWNER_MODE).unwrap();
        drop(first);
        assert!(path.exists(), "the file is the second one's by now");
        drop(second);

        fs::write(&path, "precious").unwrap();
        assert_eq!(
            Listener::bind(&path, OWNER_MODE).unwrap_err().kind(),
            io::ErrorKind::AddrInUse
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), "precious");

        let missing = dir.path().join("no").join("rpc.sock");
        assert_eq!(
            Listener::bind(&missing, OWNER_MODE).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
        let long = dir.path().join("x".repeat(200));
        assert!(Listener::bind(&long, OWNER_MODE).is_err());
    }
}
