//! The error of a server that cannot bind its address, and the advice that fits each cause.

use std::env::consts::OS;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use crate::go;
use fyrd_runtime::driver::missing_address_advice;
use fyrd_runtime::problem::Problem;

/// The reason why a socket could not be bound. The message is the same as Serf's.
#[derive(Debug, thiserror::Error)]
#[error("listen {transport} {addr}: bind: {}", go::os_error(source))]
pub struct ListenError {
    transport: &'static str,
    addr: SocketAddr,
    source: io::Error,
}

impl ListenError {
    pub(crate) fn new(transport: &'static str, addr: SocketAddr, source: io::Error) -> ListenError {
        ListenError {
            transport,
            addr,
            source,
        }
    }

    /// Adds the advice for the cause, if that is known. `if_in_use` names the flag that selects another port.
    pub(crate) fn explain(self, if_in_use: &'static str) -> Problem {
        let problem = Problem::from(self.to_string());
        let is_privileged = cfg!(target_os = "linux") && self.addr.port() < FIRST_UNPRIVILEGED_PORT;
        let advice = match self.source.kind() {
            ErrorKind::AddrInUse => if_in_use,
            // Windows reports a port that is reserved, or bound exclusively, as a lack of permission.
            ErrorKind::PermissionDenied if cfg!(windows) => if_in_use,
            ErrorKind::PermissionDenied if is_privileged => {
                "Ports below 1024 are privileged. Give the agent the capability CAP_NET_BIND_SERVICE."
            }
            ErrorKind::AddrNotAvailable => missing_address_advice(OS),
            _ => return problem,
        };
        problem.with_advice(advice)
    }
}

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_capability_is_advised_only_if_a_privileged_port_is_denied() {
        for (port, kind, expected) in [
            (1023, ErrorKind::PermissionDenied, true),
            (1024, ErrorKind::PermissionDenied, false),
            (53, ErrorKind::AddrInUse, false),
        ] {
            let error = ListenError::new("udp", ([127, 0, 0, 1], port).into(), kind.into());
            let problem = error.explain("in use");
            let advice = problem.advice().unwrap_or_default();
            assert_eq!(advice.contains("CAP_NET_BIND_SERVICE"), expected, "{port} {kind}");
        }
    }
}
