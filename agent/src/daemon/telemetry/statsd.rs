//! Sends metrics as lines `name:value|kind` to statsd over UDP, or to statsite over TCP.
//!
//! Each server has a task with a bounded queue. The task retries for ever, and logs the beginning and the end of a
//! failure. During a failure, metrics are lost.

use std::fmt::Write;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::spawn_local;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::MetricKind;
use crate::go;
use crate::rpc::dial;
use fyrd_core::swim::measures::Tally;
use fyrd_runtime::address;
use fyrd_runtime::panics::supervise;
use fyrd_runtime::queue;

/// The maximum size of a packet in bytes. It fits into a datagram on usual networks.
const PACKET_MAX: usize = 1400;

/// The maximum number of packets that wait for a server.
const MAX_QUEUED_PACKETS: usize = 256;

/// The pause before the next attempt to reach a server.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout for opening a connection, and for sending a packet.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a statsd address may refuse the first datagram before it is taken to have a server.
const REFUSAL_WAIT: Duration = Duration::from_secs(1);

/// The interval at which the preferred address of a statsd server is tried again. Another address may drop all datagrams
/// without an error.
const FALLBACK_LIFETIME: Duration = Duration::from_secs(60);

/// The maximum number of lines that are sent for one sample metric at a time. The core keeps only aggregates,
/// not each value, so the lines are the minimum, the maximum, and repeats of the mean of the other values.
/// From these, statsd computes the same statistics.
const MAX_LINES_PER_SAMPLE: u64 = 100;

/// Batches metric lines into packets, and queues them for the task that sends to one metrics server.
#[derive(Debug)]
pub struct Exporter {
    lines: String,
    packets: queue::Sender<String>,
}

impl Exporter {
    /// Creates an exporter for a statsd server.
    pub fn statsd(addr: &str) -> Exporter {
        Exporter::start(Server::new("statsd", addr))
    }

    /// Creates an exporter for a statsite server.
    pub fn statsite(addr: &str) -> Exporter {
        Exporter::start(Server::new("statsite", addr))
    }

    fn start(server: Server) -> Exporter {
        let (packets, waiting) = queue::bounded(MAX_QUEUED_PACKETS);
        spawn_local(supervise("a metrics exporter", server.serve(waiting)));
        Exporter {
            lines: String::new(),
            packets,
        }
    }

    /// Adds the lines for a metric.
    pub fn record(&mut self, kind: MetricKind, name: &str, tally: &Tally) {
        for line in format_lines(kind, name, tally) {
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

fn format_lines(kind: MetricKind, name: &str, tally: &Tally) -> Vec<String> {
    let name = name.replace([':', '|', ' ', '@'], "_");
    let line = |value: f64, suffix: &str| {
        let mut line = String::new();
        // Writing to a string cannot fail.
        let _ = writeln!(line, "{name}:{value:.6}|{suffix}");
        line
    };

    match kind {
        MetricKind::Counter => vec![line(tally.sum, "c")],
        MetricKind::Gauge => vec![line(tally.sum, "g")],
        MetricKind::Sample if tally.count < 2 => vec![line(tally.sum, "ms")],
        MetricKind::Sample => {
            let others = tally.count - 2;
            let mean = (tally.sum - tally.min - tally.max) / others.max(1) as f64;
            let mut all = vec![line(tally.min, "ms"), line(tally.max, "ms")];
            all.extend((0..others.min(MAX_LINES_PER_SAMPLE - 2)).map(|_| line(mean, "ms")));
            all
        }
    }
}

/// A statsd or statsite server, and the connection to it.
struct Server {
    protocol_name: &'static str,
    addr: String,
    connection: Option<Connection>,
    /// False from the first error until the server can be reached again.
    is_reachable: bool,
    /// The time of the next attempt to connect.
    next_connect_at: Instant,
}

enum Connection {
    Udp {
        socket: UdpSocket,
        /// The time to choose again, if this is not the server's first address.
        expires: Option<Instant>,
    },
    Tcp(TcpStream),
}

impl Connection {
    async fn send(&mut self, packet: &str) -> io::Result<()> {
        let sent = async {
            match self {
                Connection::Udp { socket, .. } => socket.send(packet.as_bytes()).await.map(drop),
                Connection::Tcp(stream) => stream.write_all(packet.as_bytes()).await,
            }
        };
        timeout(TIMEOUT, sent).await.map_err(|_| timed_out())?
    }

    fn has_expired(&self, now: Instant) -> bool {
        matches!(self, Connection::Udp { expires: Some(at), .. } if *at <= now)
    }
}

impl Server {
    fn new(what: &'static str, addr: &str) -> Server {
        Server {
            protocol_name: what,
            addr: addr.to_string(),
            connection: None,
            is_reachable: true,
            next_connect_at: Instant::now(),
        }
    }

    async fn serve(mut self, mut packets: queue::Receiver<String>) {
        while let Some(packet) = packets.recv().await {
            if self.connection.is_some() || Instant::now() >= self.next_connect_at {
                let sent = self.send(&packet).await;
                self.record_send_result(sent, Instant::now());
            }
        }
    }

    /// Records the result of a send. Logs when the server becomes unreachable, and when it recovers.
    fn record_send_result(&mut self, sent: io::Result<()>, now: Instant) {
        let what = self.protocol_name;
        let addr = &self.addr;
        let is_udp = matches!(self.connection, Some(Connection::Udp { .. }));

        match sent {
            Ok(()) if self.is_reachable => {}
            // After a server has gone down, sending the first datagram still succeeds, and only a later
            // datagram reports the refusal. So this success may mean nothing.
            Ok(()) if is_udp && now < self.next_connect_at + RETRY_INTERVAL => {}
            Ok(()) => {
                info!(target: "agent", "telemetry: {what} at {addr} is reachable again");
                self.is_reachable = true;
            }
            Err(error) => {
                if self.is_reachable {
                    let reason = go::os_error(&error);
                    warn!(
                        target: "agent",
                        "telemetry: cannot reach {what} at {addr}: {reason}; trying again every 5s"
                    );
                }
                self.connection = None;
                self.is_reachable = false;
                self.next_connect_at = now + RETRY_INTERVAL;
            }
        }
    }

    async fn send(&mut self, packet: &str) -> io::Result<()> {
        self.connection
            .take_if(|connection| connection.has_expired(Instant::now()));
        match &mut self.connection {
            Some(connection) => connection.send(packet).await,
            None => {
                self.connection = Some(connect(self.protocol_name, &self.addr, packet).await?);
                Ok(())
            }
        }
    }
}

/// Opens a connection, and sends the first packet.
async fn connect(what: &str, addr: &str, packet: &str) -> io::Result<Connection> {
    if what == "statsite" {
        let stream = dial::dial_tcp(addr, TIMEOUT).await.map_err(io::Error::other)?;
        let mut connection = Connection::Tcp(stream);
        return connection.send(packet).await.map(|()| connection);
    }

    let connecting = async {
        let (host, port) = address::split(addr, None).map_err(io::Error::other)?;
        let found = dial::resolve(&host, port).await.unwrap_or_default();
        connect_udp(&found, packet).await
    };
    timeout(TIMEOUT, connecting).await.map_err(|_| timed_out())?
}

/// Sends the packet to the first of these addresses that has a route and does not refuse it.
async fn connect_udp(addresses: &[SocketAddr], packet: &str) -> io::Result<Connection> {
    let mut first_error = None;
    for addr in addresses {
        match open_udp(dial::wildcard_to_loopback(*addr), packet, addresses.len() > 1).await {
            Ok(socket) => {
                let expires = first_error.map(|_| Instant::now() + FALLBACK_LIFETIME);
                return Ok(Connection::Udp { socket, expires });
            }
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::Error::other("no such host")))
}

async fn open_udp(addr: SocketAddr, packet: &str, awaits_refusal: bool) -> io::Result<UdpSocket> {
    let any = if addr.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(addr).await?;
    socket.send(packet.as_bytes()).await?;
    if awaits_refusal && let Ok(Err(refusal)) = timeout(REFUSAL_WAIT, socket.recv(&mut [0])).await {
        return Err(refusal);
    }
    Ok(socket)
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_formatted_as_statsd_lines() {
        let tally = |values: &[f64]| {
            let mut tally = Tally::default();
            for value in values {
                tally.add(*value);
            }
            tally
        };
        #[rustfmt::skip]
        let table = [
            (MetricKind::Counter, tally(&[1.0, 1.0]), vec!["a_b_c:2.000000|c\n"]),
            (MetricKind::Gauge, tally(&[0.5]), vec!["a_b_c:0.500000|g\n"]),
            (MetricKind::Sample, tally(&[3.0]), vec!["a_b_c:3.000000|ms\n"]),
            (MetricKind::Sample, tally(&[3.0, 1.0]), vec!["a_b_c:1.000000|ms\n", "a_b_c:3.000000|ms\n"]),
            (MetricKind::Sample, tally(&[3.0, 1.0, 7.0, 2.0]),
                vec!["a_b_c:1.000000|ms\n", "a_b_c:7.000000|ms\n", "a_b_c:2.500000|ms\n", "a_b_c:2.500000|ms\n"]),
        ];

        for (kind, tally, expected) in table {
            assert_eq!(format_lines(kind, "a:b|c", &tally), expected);
        }

        let many = Tally::ones(1_000_000);
        assert_eq!(
            format_lines(MetricKind::Sample, "x", &many).len() as u64,
            MAX_LINES_PER_SAMPLE
        );
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_statsd_that_stays_down_is_logged_once() {
        let lines = crate::logged::LogCounter::with("telemetry: ");
        let mut server = Server::new("statsd", "127.0.0.1:1");
        let refused = || Err(io::ErrorKind::ConnectionRefused.into());
        let mut now = Instant::now();

        for _ in 0..10 {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            server.connection = Some(Connection::Udp {
                socket,
                expires: None,
            });
            server.record_send_result(Ok(()), now);
            now += Duration::from_secs(1);
            server.record_send_result(refused(), now);
            now += RETRY_INTERVAL;
        }
        assert_eq!(lines.count(), 1);

        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        server.connection = Some(Connection::Udp {
            socket,
            expires: None,
        });
        for _ in 0..10 {
            server.record_send_result(Ok(()), now);
            now += Duration::from_secs(1);
        }
        assert_eq!(lines.count(), 2);
    }

    /// Wine does not report the refusal.
    #[cfg(unix)]
    #[tokio::test(flavor = "current_thread")]
    async fn the_next_address_is_used_for_a_while_if_the_first_refuses() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let (open, closed) = (server.local_addr().unwrap(), "127.0.0.1:1".parse().unwrap());

        for (addresses, is_fallback) in [([closed, open], true), ([open, closed], false)] {
            let connection = connect_udp(&addresses, "first").await.unwrap();
            let mut received = [0; 8];
            let length = timeout(TIMEOUT, server.recv(&mut received))
                .await
                .unwrap()
                .unwrap();
            assert_eq!(&received[..length], b"first");
            assert!(!connection.has_expired(Instant::now()));
            assert_eq!(
                connection.has_expired(Instant::now() + FALLBACK_LIFETIME),
                is_fallback
            );
            assert!(
                matches!(connection, Connection::Udp { socket, .. } if socket.peer_addr().unwrap() == open)
            );
        }
        assert!(connect_udp(&[closed, closed], "first").await.is_err());
    }

    #[test]
    fn statsd_packets_do_not_exceed_the_datagram_size_limit() {
        let (packets, mut waiting) = queue::bounded(MAX_QUEUED_PACKETS);
        let mut exporter = Exporter {
            lines: String::new(),
            packets,
        };

        for number in 0..200 {
            exporter.record(
                MetricKind::Counter,
                &format!("serf-agent.serf.events.{number}"),
                &Tally::ones(1),
            );
        }
        exporter.flush();

        let mut lines = 0;
        while let Ok(packet) = waiting.try_recv() {
            assert!(packet.len() <= PACKET_MAX && packet.ends_with('\n'));
            lines += packet.lines().count();
        }
        assert_eq!(lines, 200);
    }
}
