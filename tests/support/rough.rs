//! A UDP and TCP proxy that adds delay and packet loss. An agent that advertises a proxy address is reached only
//! through the proxy.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio::time::sleep;

/// The quality of the connections.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkQuality {
    /// The fraction of datagrams to drop. A stream's data is instead delayed three times as long.
    pub loss: f64,
    /// The delay of each packet.
    pub delay: Duration,
}

#[derive(Debug)]
struct State {
    quality: LinkQuality,
    rng: StdRng,
    lost: u64,
    /// Each datagram, and each direction of a stream.
    captured: Vec<Vec<u8>>,
}

/// The proxy, which runs in its own thread until it is dropped.
#[derive(Debug)]
pub struct LossyProxy {
    state: Arc<Mutex<State>>,
    routes: UnboundedSender<(SocketAddr, SocketAddr)>,
}

impl LossyProxy {
    /// Starts a proxy with no routes, loss or delay.
    pub fn new(seed: u64) -> LossyProxy {
        let state = Arc::new(Mutex::new(State {
            quality: LinkQuality::default(),
            rng: StdRng::seed_from_u64(seed),
            lost: 0,
            captured: Vec::new(),
        }));

        let (routes, mut new_routes) = mpsc::unbounded_channel();
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                while let Some((public, agent)) = new_routes.recv().await {
                    tokio::spawn(proxy_datagrams(public, agent, Arc::clone(&shared)));
                    tokio::spawn(proxy_streams(public, agent, Arc::clone(&shared)));
                }
            });
        });
        LossyProxy { state, routes }
    }

    /// Forwards traffic for `public` to `agent`.
    pub fn add(&self, public: SocketAddr, agent: SocketAddr) {
        self.routes.send((public, agent)).expect("the thread runs");
    }

    /// Sets the loss and delay of all routes.
    pub fn set(&self, quality: LinkQuality) {
        self.state.lock().expect("the state").quality = quality;
    }

    /// A recording since the start: each datagram, and the bytes of each direction of a stream.
    pub fn recorded(&self) -> Vec<Vec<u8>> {
        self.state.lock().expect("the state").captured.clone()
    }

    /// The number of lost datagrams.
    pub fn lost(&self) -> u64 {
        self.state.lock().expect("the state").lost
    }
}

/// The delay of the next packet; `None` if it is lost.
fn next_delay(state: &Mutex<State>) -> Option<Duration> {
    let mut state = state.lock().expect("the state");
    let LinkQuality { loss, delay } = state.quality;
    if state.rng.random_bool(loss) {
        state.lost += 1;
        return None;
    }
    Some(delay)
}

/// Starts a new entry in the capture, and returns its index.
fn record(state: &Mutex<State>, bytes: &[u8]) -> usize {
    let captured = &mut state.lock().expect("the state").captured;
    captured.push(bytes.to_vec());
    captured.len() - 1
}

async fn proxy_datagrams(public: SocketAddr, agent: SocketAddr, state: Arc<Mutex<State>>) {
    let socket = Arc::new(UdpSocket::bind(public).await.expect("the public address"));
    let mut buffer = vec![0; 65_536];
    loop {
        // An error means that the agent is down. It may be up again for the next datagram.
        let Ok(length) = socket.recv(&mut buffer).await else {
            continue;
        };
        record(&state, &buffer[..length]);
        let Some(delay) = next_delay(&state) else { continue };
        let socket = Arc::clone(&socket);
        let packet = buffer[..length].to_vec();
        tokio::spawn(async move {
            sleep(delay).await;
            let _ = socket.send_to(&packet, agent).await;
        });
    }
}

async fn proxy_streams(public: SocketAddr, agent: SocketAddr, state: Arc<Mutex<State>>) {
    let listener = TcpListener::bind(public).await.expect("the public address");
    loop {
        let Ok((outer, _)) = listener.accept().await else {
            continue;
        };
        let state = Arc::clone(&state);
        tokio::spawn(async move {
            let inner = TcpStream::connect(agent).await?;
            let ((outer_read, outer_write), (inner_read, inner_write)) =
                (outer.into_split(), inner.into_split());
            let _ = tokio::join!(
                forward(outer_read, inner_write, &state),
                forward(inner_read, outer_write, &state)
            );
            io::Result::Ok(())
        });
    }
}

/// Forwards bytes until EOF, then shuts the writer down.
async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    state: &Mutex<State>,
) -> io::Result<()> {
    let mut buffer = vec![0; 65_536];
    let index = record(state, &[]);
    loop {
        let length = from.read(&mut buffer).await?;
        state.lock().expect("the state").captured[index].extend_from_slice(&buffer[..length]);
        let usual = state.lock().expect("the state").quality.delay;
        sleep(next_delay(state).unwrap_or(3 * usual)).await;
        if length == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..length]).await?;
    }
}
