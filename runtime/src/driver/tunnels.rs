//! The TCP connections of tunnels. Each has a task that only moves bytes; the endpoint opens, frames and closes them.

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

use super::gate::{Dismissal, Pass, note_dismissed};
use super::ledger::{Ledger, count};
use super::sockets::HomeLink;
use fyrd_core::endpoint::TunnelId;

/// The maximum number of datagrams that wait for one tunnel. Gossip repeats itself, so later ones are dropped.
const UNSENT: usize = 64;

/// The number of bytes to read from a tunnel at a time.
const TUNNEL_READ: usize = 4096;

/// The time to send the waiting datagrams when the agent exits.
const LAST_SEND: Duration = Duration::from_millis(50);

/// Events of all tunnels that wait for the driver. If the queue is full, the tunnels wait.
const EVENTS: usize = 64;

/// A message from a connection's task to the driver.
pub(super) enum TunnelEvent {
    /// An inbound connection has turned out to be a tunnel. Nothing has been read from it.
    Accepted(Inbound),
    Opened(TunnelId),
    Received(TunnelId, Vec<u8>),
    Closed(TunnelId),
}

/// An inbound connection, with its place in the [`Gate`](super::gate::Gate).
pub(super) struct Inbound {
    pub stream: TcpStream,
    pub from: SocketAddr,
    pub pass: Pass,
    pub dismissal: Dismissal,
}

/// The open tunnels.
pub(super) struct Tunnels {
    home: HomeLink,
    ledger: Arc<Ledger>,
    open: HashMap<TunnelId, Tunnel>,
    tasks: JoinSet<()>,
    events: mpsc::Receiver<TunnelEvent>,
    sender: mpsc::Sender<TunnelEvent>,
}

struct Tunnel {
    unsent: mpsc::Sender<Vec<u8>>,
    task: AbortHandle,
    /// Held until the peer is a guest. Guests need no pass, because the number of ports limits them.
    pass: Option<Pass>,
}

/// What the task of a tunnel owns besides its connection.
struct Task {
    id: TunnelId,
    unsent: mpsc::Receiver<Vec<u8>>,
    events: mpsc::Sender<TunnelEvent>,
    ledger: Arc<Ledger>,
}

impl Tunnels {
    pub fn new(home: HomeLink, ledger: Arc<Ledger>) -> Tunnels {
        let (sender, events) = mpsc::channel(EVENTS);
        Tunnels {
            home,
            ledger,
            open: HashMap::new(),
            tasks: JoinSet::new(),
            events,
            sender,
        }
    }

    /// The sender by which the listener hands over inbound tunnels.
    pub fn sender(&self) -> mpsc::Sender<TunnelEvent> {
        self.sender.clone()
    }

    pub async fn next(&mut self) -> Option<TunnelEvent> {
        self.events.recv().await
    }

    /// Connects to a gateway.
    pub fn connect(&mut self, id: TunnelId, to: SocketAddr) {
        let target = self.home.leave(to);
        self.spawn(id, None, |mut task| async move {
            let connected = async {
                let stream = TcpStream::connect(target).await?;
                task.ledger.traffic().tcp_connected += 1;
                task.report(TunnelEvent::Opened(id)).await;
                task.pump(stream).await
            };
            if let Err(error) = connected.await {
                tracing::debug!(target: "memberlist", "The tunnel to the gateway {to} was closed: {error}");
            }
            task.report(TunnelEvent::Closed(id)).await;
        });
    }

    /// Serves an inbound tunnel until it ends, or must make room for other connections.
    pub fn serve(&mut self, id: TunnelId, inbound: Inbound) {
        let Inbound {
            stream,
            from,
            pass,
            dismissal,
        } = inbound;
        let ledger = self.ledger.clone();
        self.spawn(id, Some(pass), |mut task| async move {
            tokio::select! {
                _ = task.pump(stream) => {}
                Ok(()) = dismissal => note_dismissed(&ledger, from),
            }
            task.report(TunnelEvent::Closed(id)).await;
        });
    }

    fn spawn<F>(&mut self, id: TunnelId, pass: Option<Pass>, run: impl FnOnce(Task) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        while self.tasks.try_join_next().is_some() {}
        let (sender, unsent) = mpsc::channel(UNSENT);
        let events = self.sender();
        let ledger = self.ledger.clone();
        let task = self.tasks.spawn(run(Task {
            id,
            unsent,
            events,
            ledger,
        }));
        self.open.insert(
            id,
            Tunnel {
                unsent: sender,
                task,
                pass,
            },
        );
    }

    /// Charges received bytes to the budget of all streams, unless the peer is trusted. Returns false if the budget is
    /// used up.
    pub fn charge(&mut self, id: TunnelId, bytes: usize) -> bool {
        let pass = self.open.get_mut(&id).and_then(|tunnel| tunnel.pass.as_mut());
        pass.is_none_or(|pass| pass.take(bytes))
    }

    /// Exempts a tunnel from the limits for streams.
    pub fn trust(&mut self, id: TunnelId) {
        if let Some(tunnel) = self.open.get_mut(&id) {
            tunnel.pass = None;
        }
    }

    /// Queues bytes for a tunnel, or drops them if the peer does not keep up.
    pub fn write(&self, id: TunnelId, bytes: Vec<u8>) {
        let tunnel = self.open.get(&id);
        if tunnel.is_none_or(|tunnel| tunnel.unsent.try_send(bytes).is_err()) {
            count(&self.ledger.counters.datagrams_unsent);
        }
    }

    pub fn close(&mut self, id: TunnelId) {
        if let Some(tunnel) = self.open.remove(&id) {
            tunnel.task.abort();
        }
    }

    /// Waits a moment for the last datagrams, which may include those of a leave, and closes all tunnels.
    pub async fn finish(mut self) {
        let sent = async {
            for tunnel in self.open.values() {
                let _ = tunnel.unsent.reserve_many(UNSENT).await;
            }
        };
        let _ = timeout(LAST_SEND, sent).await;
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
                let mut bytes = Vec::with_capacity(TUNNEL_READ);
                if reader.read_buf(&mut bytes).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                let _ = self.events.send(TunnelEvent::Received(self.id, bytes)).await;
            }
        };
        let writing = async {
            while let Some(bytes) = self.unsent.recv().await {
                writer.write_all(&bytes).await?;
                self.ledger.traffic().tcp_sent.add(bytes.len() as f64);
            }
            Ok(())
        };
        tokio::select! {
            ended = reading => ended,
            ended = writing => ended,
        }
    }
}
