//! Sends metrics as lines `name:value|kind` to statsd over UDP, or to statsite over TCP.
//!
//! Each server has a task with a bounded queue. The task retries for ever, and logs the beginning and the end of a
//! failure. During a failure, metrics are lost.

use std::fmt::Write;
use std::io;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::Kind;
use crate::go;
use fyrd_core::swim::measures::Tally;
use fyrd_runtime::queue;

/// The maximum size of a packet in bytes. It fits into a datagram on usual networks.
const PACKET_MAX: usize = 1400;

/// The maximum number of packets that wait for a server.
const WAITING_MAX: usize = 256;

/// The pause before the next attempt to reach a server.
const RETRY: Duration = Duration::from_secs(5);

/// The time limit for opening a connection, and for sending a packet.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of lines for one name at a time. The core keeps only sums of its samples, not each value. The
/// lines have the lowest and the highest value, and repeat the mean of the remaining values. With these, statsd
/// computes the same statistics.
const LINES_MAX: u64 = 100;

/// Collects lines and passes them to the task of a server.
#[derive(Debug)]
pub struct Outlet {
    lines: String,
    packets: queue::Sender<String>,
}

impl Outlet {
    /// Creates the outlet for a statsd server.
    pub fn statsd(addr: &str) -> Outlet {
        Outlet::start(Server::new("statsd", addr))
    }

    /// Creates the outlet for a statsite server.
    pub fn statsite(addr: &str) -> Outlet {
        Outlet::start(Server::new("statsite", addr))
    }

    fn start(server: Server) -> Outlet {
        let (packets, waiting) = queue::bounded(WAITING_MAX);
        spawn_local(server.serve(waiting));
        Outlet {
            lines: String::new(),
            packets,
        }
    }

    /// Adds the lines for a metric.
    pub fn record(&mut self, kind: Kind, name: &str, tally: &Tally) {
        for line in lines(kind, name, tally) {
            if self.lines.len() + line.len() > PACKET_MAX {
                self.flush();
            }
            self.lines.push_str(&line);
        }
    }

    /// Passes the collected lines to the server's task.
    pub fn flush(&mut self) {
        if !self.lines.is_empty() {
            // If the queue is full, the server is unreachable or too slow. Its task has already logged that.
            self.packets.offer(std::mem::take(&mut self.lines));
        }
    }
}

fn lines(kind: Kind, name: &str, tally: &Tally) -> Vec<String> {
    let name = name.replace([':', '|', ' ', '@'], "_");
    let line = |value: f64, suffix: &str| {
        let mut line = String::new();
        // Writing to a string cannot fail.
        let _ = writeln!(line, "{name}:{value:.6}|{suffix}");
        line
    };
    match kind {
        Kind::Counter => vec![line(tally.sum, "c")],
        Kind::Gauge => vec![line(tally.sum, "g")],
        Kind::Sample if tally.count < 2 => vec![line(tally.sum, "ms")],
        Kind::Sample => {
            let others = tally.count - 2;
            let mean = (tally.sum - tally.min - tally.max) / others.max(1) as f64;
            let mut all = vec![line(tally.min, "ms"), line(tally.max, "ms")];
            all.extend((0..others.min(LINES_MAX - 2)).map(|_| line(mean, "ms")));
            all
        }
    }
}

/// A statsd or statsite server, and the connection to it.
struct Server {
    what: &'static str,
    addr: String,
    connection: Option<Connection>,
    /// False from the first error until the server can be reached again.
    is_reached: bool,
    /// The time of the next attempt to connect.
    try_at: Instant,
}

enum Connection {
    Udp(UdpSocket),
    Tcp(TcpStream),
}

impl Server {
    fn new(what: &'static str, addr: &str) -> Server {
        Server {
            what,
            addr: addr.to_string(),
            connection: None,
            is_reached: true,
            try_at: Instant::now(),
        }
    }

    async fn serve(mut self, mut packets: queue::Receiver<String>) {
        while let Some(packet) = packets.recv().await {
            if self.connection.is_some() || Instant::now() >= self.try_at {
                let sent = self.send(&packet).await;
                self.note(sent, Instant::now());
            }
        }
    }

    /// Notes whether a packet was sent. Logs the beginning and the end of a failure.
    fn note(&mut self, sent: io::Result<()>, now: Instant) {
        let what = self.what;
        let addr = &self.addr;
        let is_udp = matches!(self.connection, Some(Connection::Udp(_)));
        match sent {
            Ok(()) if self.is_reached => {}
            // After a server has gone down, sending the first datagram still succeeds, and only a later
            // datagram reports the refusal. So this success may mean nothing.
            Ok(()) if is_udp && now < self.try_at + RETRY => {}
            Ok(()) => {
                info!(target: "agent", "telemetry: {what} at {addr} is reachable again");
                self.is_reached = true;
            }
            Err(error) => {
                if self.is_reached {
                    let reason = go::os_error(&error);
                    warn!(
                        target: "agent",
                        "telemetry: cannot reach {what} at {addr}: {reason}; trying again every 5s"
                    );
                }
                self.connection = None;
                self.is_reached = false;
                self.try_at = now + RETRY;
            }
        }
    }

    async fn send(&mut self, packet: &str) -> io::Result<()> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(connect(self.what, &self.addr).await?),
        };
        let sent = async {
            match connection {
                Connection::Udp(socket) => socket.send(packet.as_bytes()).await.map(drop),
                Connection::Tcp(stream) => stream.write_all(packet.as_bytes()).await,
            }
        };
        timeout(TIMEOUT, sent).await.map_err(|_| timed_out())?
    }
}

async fn connect(what: &str, addr: &str) -> io::Result<Connection> {
    let connecting = async {
        let found = lookup_host(addr).await?.next();
        let addr = found.ok_or_else(|| io::Error::other("no such host"))?;
        if what == "statsite" {
            return Ok(Connection::Tcp(TcpStream::connect(addr).await?));
        }
        let any = if addr.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any).await?;
        socket.connect(addr).await?;
        Ok(Connection::Udp(socket))
    };
    timeout(TIMEOUT, connecting).await.map_err(|_| timed_out())?
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_the_form_that_statsd_reads() {
        let tally = |values: &[f64]| {
            let mut tally = Tally::default();
            values.iter().for_each(|value| tally.add(*value));
            tally
        };
        #[rustfmt::skip]
        let table = [
            (Kind::Counter, tally(&[1.0, 1.0]), vec!["a_b_c:2.000000|c\n"]),
            (Kind::Gauge, tally(&[0.5]), vec!["a_b_c:0.500000|g\n"]),
            (Kind::Sample, tally(&[3.0]), vec!["a_b_c:3.000000|ms\n"]),
            (Kind::Sample, tally(&[3.0, 1.0]), vec!["a_b_c:1.000000|ms\n", "a_b_c:3.000000|ms\n"]),
            (Kind::Sample, tally(&[3.0, 1.0, 7.0, 2.0]),
                vec!["a_b_c:1.000000|ms\n", "a_b_c:7.000000|ms\n", "a_b_c:2.500000|ms\n", "a_b_c:2.500000|ms\n"]),
        ];
        for (kind, tally, expected) in table {
            assert_eq!(lines(kind, "a:b|c", &tally), expected);
        }
        let many = Tally::ones(1_000_000);
        assert_eq!(lines(Kind::Sample, "x", &many).len() as u64, LINES_MAX);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_statsd_that_stays_down_is_logged_once() {
        let lines = crate::logged::Lines::with("telemetry: ");
        let mut server = Server::new("statsd", "127.0.0.1:1");
        let refused = || Err(io::ErrorKind::ConnectionRefused.into());
        let mut now = Instant::now();
        for _ in 0..10 {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            server.connection = Some(Connection::Udp(socket));
            server.note(Ok(()), now);
            now += Duration::from_secs(1);
            server.note(refused(), now);
            now += RETRY;
        }
        assert_eq!(lines.count(), 1);
        server.connection = Some(Connection::Udp(UdpSocket::bind("127.0.0.1:0").await.unwrap()));
        for _ in 0..10 {
            server.note(Ok(()), now);
            now += Duration::from_secs(1);
        }
        assert_eq!(lines.count(), 2);
    }

    #[test]
    fn packets_fit_a_datagram() {
        let (packets, mut waiting) = queue::bounded(WAITING_MAX);
        let mut outlet = Outlet {
            lines: String::new(),
            packets,
        };
        for number in 0..200 {
            outlet.record(
                Kind::Counter,
                &format!("serf-agent.serf.events.{number}"),
                &Tally::ones(1),
            );
        }
        outlet.flush();
        let mut lines = 0;
        while let Ok(packet) = waiting.try_recv() {
            assert!(packet.len() <= PACKET_MAX && packet.ends_with('\n'));
            lines += packet.lines().count();
        }
        assert_eq!(lines, 200);
    }
}
