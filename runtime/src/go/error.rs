//! Operating system and network errors, worded as in the Go runtime.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;

/// The system's error number of EPERM. Unix distinguishes it from EACCES, but `ErrorKind` does not.
const EPERM: i32 = 1;

/// The message of an error in lower case and without its code, such as `connection refused`.
pub fn os_error(error: &io::Error) -> String {
    let has_specific_message = error.get_ref().is_some() || cfg!(unix) && error.raw_os_error() == Some(EPERM);
    if !has_specific_message && let Some(known) = os_error_kind(error.kind()) {
        return known.to_owned();
    }

    // Rust shows the system's text as "Invalid argument (os error 22)".
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut chars = text.chars();
    chars
        .next()
        .map_or_default(|first| first.to_lowercase().chain(chars).collect())
}

/// The messages for the most common errors. They are the same on every system; Windows would localise its own.
pub fn os_error_kind(kind: ErrorKind) -> Option<&'static str> {
    Some(match kind {
        ErrorKind::AddrInUse => "address already in use",
        ErrorKind::AddrNotAvailable => "cannot assign requested address",
        ErrorKind::AlreadyExists => "file exists",
        ErrorKind::BrokenPipe => "broken pipe",
        ErrorKind::ConnectionAborted => "software caused connection abort",
        ErrorKind::ConnectionRefused => "connection refused",
        ErrorKind::ConnectionReset => "connection reset by peer",
        ErrorKind::HostUnreachable => "no route to host",
        ErrorKind::NetworkUnreachable => "network is unreachable",
        ErrorKind::NotFound => "no such file or directory",
        ErrorKind::PermissionDenied => "permission denied",
        ErrorKind::QuotaExceeded => "disk quota exceeded",
        ErrorKind::ReadOnlyFilesystem => "read-only file system",
        ErrorKind::StorageFull => "no space left on device",
        ErrorKind::TimedOut => "connection timed out",
        _ => return None,
    })
}

/// The error message for a failed connection attempt.
pub fn dial_error(to: SocketAddr, error: &io::Error) -> String {
    format!("dial tcp {to}: connect: {}", os_error(error))
}

/// The error message for a connection attempt that timed out.
pub fn dial_timeout(to: SocketAddr) -> String {
    format!("dial tcp {to}: i/o timeout")
}

/// The error message for a failed read or write on a connection. `what` is `read` or `write`.
pub fn transfer_error(what: &str, ends: (SocketAddr, SocketAddr), error: &io::Error) -> String {
    format!("{what} tcp {}->{}: {what}: {}", ends.0, ends.1, os_error(error))
}

/// The error message for a read or write that timed out. `what` is `read` or `write`.
pub fn transfer_timeout(what: &str, ends: (SocketAddr, SocketAddr)) -> String {
    format!("{what} tcp {}->{}: i/o timeout", ends.0, ends.1)
}

/// The error message for a failed host name lookup, as in Serf.
pub fn lookup_error(host: &str, error: &io::Error) -> String {
    let text = os_error(error);
    let reason = text
        .split_once("information: ")
        .map_or(text.as_str(), |(_, reason)| reason);
    match reason {
        // These are the resolver's texts for a name that does not exist or has no address.
        "Name or service not known"
        | "No address associated with hostname"
        | "nodename nor servname provided, or not known"
        | "no such host is known." => format!("lookup {host}: no such host"),
        other => format!("lookup {host}: {other}"),
    }
}

/// The error message for a file that cannot be opened, as in Serf: `open PATH: no such file or directory`.
pub fn open_error(path: &str, error: &io::Error) -> String {
    // Windows has no separate error for directories.
    let is_directory =
        cfg!(windows) && error.kind() == io::ErrorKind::PermissionDenied && Path::new(path).is_dir();
    if is_directory || error.kind() == io::ErrorKind::IsADirectory {
        return format!("read {path}: is a directory");
    }
    let verb = match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge => "read",
        _ => "open",
    };
    format!("{verb} {path}: {}", os_error(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kinds_have_the_same_messages_as_in_go() {
        let kinds = [
            (ErrorKind::ConnectionRefused, "connection refused"),
            (ErrorKind::TimedOut, "connection timed out"),
            (ErrorKind::NotFound, "no such file or directory"),
            (ErrorKind::UnexpectedEof, "unexpected end of file"),
        ];
        for (kind, expected) in kinds {
            assert_eq!(os_error(&io::Error::from(kind)), expected);
        }

        // A custom message is preserved.
        assert_eq!(
            os_error(&io::Error::new(ErrorKind::TimedOut, "I/o timeout")),
            "i/o timeout"
        );
        assert_eq!(os_error(&io::Error::other("")), "");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn errno_values_have_the_same_messages_as_in_go() {
        let codes = [
            (1, "operation not permitted"),
            (2, "no such file or directory"),
            (13, "permission denied"),
            (17, "file exists"),
            (22, "invalid argument"),
            (24, "too many open files"),
            (28, "no space left on device"),
            (30, "read-only file system"),
            (32, "broken pipe"),
            (95, "operation not supported"),
            (98, "address already in use"),
            (99, "cannot assign requested address"),
            (101, "network is unreachable"),
            (103, "software caused connection abort"),
            (104, "connection reset by peer"),
            (110, "connection timed out"),
            (111, "connection refused"),
            (113, "no route to host"),
            (122, "disk quota exceeded"),
        ];

        for (code, expected) in codes {
            assert_eq!(os_error(&io::Error::from_raw_os_error(code)), expected);
        }
    }

    #[test]
    fn connection_errors_have_the_same_messages_as_in_go() {
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        let to: SocketAddr = "[::1]:1".parse().unwrap();
        assert_eq!(
            dial_error(to, &refused),
            "dial tcp [::1]:1: connect: connection refused"
        );
        assert_eq!(dial_timeout(to), "dial tcp [::1]:1: i/o timeout");

        let ends = ("127.0.0.1:5".parse().unwrap(), "127.0.0.1:6".parse().unwrap());
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        assert_eq!(
            transfer_error("read", ends, &reset),
            "read tcp 127.0.0.1:5->127.0.0.1:6: read: connection reset by peer"
        );
        assert_eq!(
            transfer_timeout("write", ends),
            "write tcp 127.0.0.1:5->127.0.0.1:6: i/o timeout"
        );
    }
}
