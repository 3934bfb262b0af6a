//! The TCP [tunnels](super) between a gateway and its guests. Each has a task that only moves bytes; the endpoint
//! decides when to open and close them, and does the framing.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use super::counters::{NetworkStats, increment};
use super::sockets::LinkScope;
use super::stream_limits::{Eviction, StreamPermit, record_eviction};
use crate::panics::{isolate_task, supervise};
use fyrd_core::endpoint::TunnelId;

/// The capacity of a tunnel's send queue. Further datagrams are dropped, because gossip is redundant.
const SEND_QUEUE_LEN: usize = 64;

/// The number of bytes to read from a tunnel at a time.
const READ_CHUNK_BYTES: usize = 4096;

/// How long to wait for the send queues to drain at shutdown.
const SHUTDOWN_SEND_TIMEOUT: Duration = Duration::from_millis(50);

/// The capacity of the event queue from all tunnels to the driver. When it is full, the tunnels stop reading.
const EVENT_QUEUE_LEN: usize = 64;

/// A message from a connection's task to the driver.
pub(super) enum TunnelEvent {
    /// The first byte of an inbound connection marks it as a tunnel. That byte has not been consumed.
    Accepted(InboundTunnel),
    Opened(TunnelId),
    Received(TunnelId, Vec<u8>),
    Closed(TunnelId),
}

/// An inbound connection, with the permit that counts it towards the stream limits.
pub(super) struct InboundTunnel {
    pub stream: TcpStream,
    pub from: SocketAddr,
    pub permit: StreamPermit,
    pub eviction: Eviction,
}

/// The open tunnels.
pub(super) struct Tunnels {
    link_scope: LinkScope,
    stats: Arc<NetworkStats>,
    open: HashMap<TunnelId, Tunnel>,
    tasks: JoinSet<()>,
    events: mpsc::Receiver<TunnelEvent>,
    sender: mpsc::Sender<TunnelEvent>,
}

struct Tunnel {
    unsent: mpsc::Sender<Vec<u8>>,
    task: AbortHandle,
    /// Counts the tunnel towards the stream limits until the peer is accepted as a guest. Guests are limited
    /// by the number of ports instead.
    permit: Option<StreamPermit>,
}

/// The state of a tunnel's task, apart from its connection.
struct Task {
    id: TunnelId,
    unsent: mpsc::Receiver<Vec<u8>>,
    events: mpsc::Sender<TunnelEvent>,
    stats: Arc<NetworkStats>,
}

impl Tunnels {
    pub fn new(link_scope: LinkScope, stats: Arc<NetworkStats>) -> Tunnels {
        let (sender, events) = mpsc::channel(EVENT_QUEUE_LEN);
        Tunnels {
            link_scope,
            stats,
            open: HashMap::new(),
            tasks: JoinSet::new(),
            events,
            sender,
        }
    }

    /// The channel through which the TCP listener hands over inbound tunnels.
    pub fn sender(&self) -> mpsc::Sender<TunnelEvent> {
        self.sender.clone()
    }

    pub async fn next(&mut self) -> Option<TunnelEvent> {
        self.events.recv().await
    }

    /// Connects to a gateway.
    pub fn connect(&mut self, id: TunnelId, to: SocketAddr) {
        let target = self.link_scope.add_scope(to);
        self.start(id, None, |mut task| async move {
            let connected = async {
                let stream = TcpStream::connect(target).await?;
                task.stats.traffic().tcp_connected += 1;
                task.report(TunnelEvent::Opened(id)).await;
                task.pump(stream).await
            };
            if let Err(error) = connected.await {
                tracing::debug!(target: "memberlist", "The tunnel to the gateway {to} was closed: {error}");
            }
        });
    }

    /// Serves an inbound tunnel until it closes, or is evicted to make room for other connections.
    pub fn serve(&mut self, id: TunnelId, inbound: InboundTunnel) {
        let InboundTunnel {
            stream,
            from,
            permit,
            eviction,
        } = inbound;
        let stats = self.stats.clone();
        self.start(id, Some(permit), |mut task| async move {
            tokio::select! {
                _ = task.pump(stream) => {}
                Ok(()) = eviction => record_eviction(&stats, from),
            }
        });
    }

    fn start<F>(&mut self, id: TunnelId, permit: Option<StreamPermit>, run: impl FnOnce(Task) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        while self.tasks.try_join_next().is_some() {}

        let (sender, unsent) = mpsc::channel(SEND_QUEUE_LEN);
        let events = self.sender();
        let stats = self.stats.clone();
        let running = run(Task {
            id,
            unsent,
            events: events.clone(),
            stats,
        });
        let task = self.tasks.spawn(supervise("the tunnels", async move {
            isolate_task("a tunnel", running).await;
            // An error means that the driver has ended.
            let _ = events.send(TunnelEvent::Closed(id)).await;
        }));

        self.open.insert(
            id,
            Tunnel {
                unsent: sender,
                task,
                permit,
            },
        );
    }

    /// Counts received bytes against the memory limit for all streams, unless the tunnel is exempt. Returns
    /// false if the limit is exceeded.
    pub fn reserve_bytes(&mut self, id: TunnelId, bytes: usize) -> bool {
        let permit = self.open.get_mut(&id).and_then(|tunnel| tunnel.permit.as_mut());
        permit.is_none_or(|permit| permit.reserve_bytes(bytes))
    }

    /// Exempts a tunnel from the limits for streams.
    pub fn exempt_from_limits(&mut self, id: TunnelId) {
        if let Some(tunnel) = self.open.get_mut(&id) {
            tunnel.permit = None;
        }
    }

    /// Queues bytes for a tunnel, or drops them if the peer does not keep up.
    pub fn write(&self, id: TunnelId, bytes: Vec<u8>) {
        let tunnel = self.open.get(&id);
        if tunnel.is_none_or(|tunnel| tunnel.unsent.try_send(bytes).is_err()) {
            increment(&self.stats.counters.datagrams_unsent);
        }
    }

    pub fn close(&mut self, id: TunnelId) {
        if let Some(tunnel) = self.open.remove(&id) {
            tunnel.task.abort();
        }
    }

    /// Waits briefly for the send queues to drain, since they may hold a leave message. Then closes all
    /// tunnels.
    pub async fn finish(mut self) {
        let sent = async {
            for tunnel in self.open.values() {
                let _ = tunnel.unsent.reserve_many(SEND_QUEUE_LEN).await;
            }
        };
        let _ = timeout(SHUTDOWN_SEND_TIMEOUT, sent).await;
        self.tasks.shutdown().await;
    }
}

impl Task {
    async fn report(&self, event: TunnelEvent) {
        // An error means that the driver has ended.
        let _ = self.events.send(event).await;
    }

    /// Moves bytes in both directions until the connection ends.
    async fn pump(&mut self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let (mut reader, mut writer) = stream.split();

        let reading = async {
            loop {
                let mut bytes = Vec::with_capacity(READ_CHUNK_BYTES);
                if reader.read_buf(&mut bytes).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let _ = self.events.send(TunnelEvent::Received(self.id, bytes)).await;
            }
        };

        let writing = async {
            while let Some(bytes) = self.unsent.recv().await {
                writer.write_all(&bytes).await?;
                self.stats.traffic().tcp_sent.add(bytes.len() as f64);
            }
            Ok(())
        };

        tokio::select! {
            ended = reading => ended,
            ended = writing => ended,
        }
    }
}
