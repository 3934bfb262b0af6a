//! A standalone cluster member that uses the standard library's sockets.
//!
//! The member joins a cluster of Fyrd or Serf agents and answers the query `version`. The user event `deploy`
//! changes its tag `version`, and the user event `retire` makes it leave:
//!
//! ```text
//! fyrd keygen -out=/tmp/keyring
//! fyrd agent -bind=127.0.0.1 -keyring-file=/tmp/keyring
//! cargo run -p fyrd-core --example member -- web-7 127.0.0.1:7947 /tmp/keyring 127.0.0.1:7946
//! fyrd event deploy v2
//! fyrd query version
//! fyrd event retire
//! ```

// The rules against I/O and clocks apply only to the library.
#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::disallowed_types
)]

use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use fyrd_core::endpoint::{Config, Endpoint, Framing, Link, LinkEvent, Output};
use fyrd_core::envelope::{Assembly, Nonce, NonceResult, Received, Unreadable};
use fyrd_core::node::{Cause, CommandId, Effect, ExchangeId, Failure, Input, Node, NodeConfig, StreamId};
use fyrd_core::serf::keyring;
use fyrd_core::serf::{Answer, Command, Event, JoinTarget, QueryUpdate, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_keys::Keyring;
use rand::TryRng;
use rand::rngs::SysRng;

/// The idle timeout of an inbound stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The capacity of the member's input queue. While it is full, the sockets are not read.
const INPUT_QUEUE_LEN: usize = 256;

/// The reason why a member has stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call has failed.
    #[error("{what}: {source}")]
    System {
        /// The step that failed.
        what: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A member cannot start with this configuration.
    #[error("configuration: {0}")]
    Config(String),
    /// None of the seeds has answered.
    #[error("no seed has answered: {0:?}")]
    Alone(Vec<(SocketAddr, String)>),
    /// The node has refused a command.
    #[error("{0}")]
    Refused(String),
    /// Another member has the same name, and the majority of the members knows that member.
    #[error("another member has this name")]
    LostName,
}

fn system(what: &'static str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::System { what, source }
}

/// An input from one of the socket threads.
enum SocketInput {
    Datagram(SocketAddr, Vec<u8>),
    Request(SocketAddr, TcpStream, Result<Received, Unreadable>),
    Reply(ExchangeId, SocketAddr, Result<Option<Received>, Failure>),
}

/// An endpoint with its sockets. One thread for each socket and stream moves bytes; the caller's thread does the
/// rest.
pub struct Member {
    endpoint: Endpoint,
    udp: UdpSocket,
    started: Instant,
    incoming: Receiver<SocketInput>,
    input_sender: SyncSender<SocketInput>,
    /// Inbound streams that wait for a reply.
    streams: HashMap<StreamId, TcpStream>,
    events: VecDeque<Arc<Event>>,
    answers: VecDeque<(CommandId, Answer)>,
    last_id: u64,
}

impl Member {
    /// Binds the sockets. The member is alone until it joins.
    pub fn start(name: &str, bind: SocketAddr, keyring: Keyring, tags: Tags) -> Result<Member, Error> {
        let tcp = TcpListener::bind(bind).map_err(system("bind the TCP listener"))?;
        let bound = tcp.local_addr().map_err(system("read the address"))?;
        let udp = UdpSocket::bind(bound).map_err(system("bind the UDP socket"))?;
        let receiver = udp.try_clone().map_err(system("share the UDP socket"))?;

        let profile = Profile::builtin("lan").ok_or_else(|| Error::Config("no profile `lan`".to_owned()))?;
        let seed = SysRng
            .try_next_u64()
            .map_err(|error| Error::Config(error.to_string()))?;
        let node = NodeConfig {
            tags,
            ..NodeConfig::new(name, bound, profile, seed)
        };
        let endpoint = Endpoint::new(Config::new(node).with_keyring(keyring), Time::ZERO)
            .map_err(|error| Error::Config(error.to_string()))?;

        let (input_sender, incoming) = sync_channel(INPUT_QUEUE_LEN);
        let inputs = input_sender.clone();
        thread::spawn(move || receive(&receiver, &inputs));
        let framing = endpoint.framing();
        let inputs = input_sender.clone();
        thread::spawn(move || accept(&tcp, &framing, &inputs));

        Ok(Member {
            endpoint,
            udp,
            started: Instant::now(),
            incoming,
            input_sender,
            streams: HashMap::new(),
            events: VecDeque::new(),
            answers: VecDeque::new(),
            last_id: 0,
        })
    }

    /// Contacts the seeds. Returns the number of seeds that have answered.
    pub fn join(&mut self, seeds: &[SocketAddr]) -> Result<usize, Error> {
        let target = |addr: &SocketAddr| JoinTarget {
            name: None,
            addr: *addr,
        };
        let join = Command::Join {
            targets: seeds.iter().map(target).collect(),
            ignore_old: true,
        };
        match self.command(join)? {
            Answer::Joined { contacted: 0, errors } => Err(Error::Alone(errors)),
            Answer::Joined { contacted, .. } => Ok(contacted),
            other => Err(Error::Refused(format!("{other:?}"))),
        }
    }

    /// Gives the node a command and waits for the answer. Events that come in between are kept.
    pub fn command(&mut self, command: Command) -> Result<Answer, Error> {
        let id = CommandId(self.next_id());
        self.endpoint.handle_command(self.now(), id, command);
        loop {
            self.execute_outputs()?;
            while let Some((answered, answer)) = self.answers.pop_front() {
                match answer {
                    Answer::Failed(reason) if answered == id => return Err(Error::Refused(reason)),
                    answer if answered == id => return Ok(answer),
                    _ => {}
                }
            }
            self.wait();
        }
    }

    /// Waits for the next event.
    pub fn event(&mut self) -> Result<Arc<Event>, Error> {
        loop {
            self.execute_outputs()?;
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            self.wait();
        }
    }

    /// The node, for reading its state.
    pub fn node(&self) -> &Node {
        self.endpoint.node()
    }

    fn now(&self) -> Time {
        Time::ZERO + self.started.elapsed()
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Waits for the sockets or for the endpoint's deadline, whichever is first, and tells the endpoint.
    fn wait(&mut self) {
        let left = self.endpoint.next_deadline().map(|due| due.since(self.now()));
        let input = match left.unwrap_or(STREAM_TIMEOUT) {
            Duration::ZERO => None,
            left => self.incoming.recv_timeout(left).ok(),
        };

        let now = self.now();
        match input {
            None => self.endpoint.handle_timeout(now),
            Some(SocketInput::Datagram(from, mut bytes)) => {
                self.endpoint.handle_datagram(now, Link::Gossip, from, &mut bytes)
            }
            Some(SocketInput::Request(from, stream, request)) => {
                let id = StreamId(self.next_id());
                self.streams.insert(id, stream);
                self.endpoint.handle_stream(now, Link::Gossip, from, id, request);
            }
            Some(SocketInput::Reply(id, to, reply)) => self.endpoint.handle_dialled(now, id, to, reply),
        }
    }

    /// Carries out all outputs of the endpoint.
    fn execute_outputs(&mut self) -> Result<(), Error> {
        while let Some(output) = self.endpoint.poll(nonce) {
            match output {
                Output::Transmit { to, bytes, .. } => {
                    if let Err(error) = self.udp.send_to(&bytes, to) {
                        let reason = &error.to_string();
                        self.endpoint
                            .handle_link(self.now(), LinkEvent::SendFailed { to, reason });
                    }
                }
                Output::Dial {
                    id,
                    to,
                    bytes,
                    expect_reply,
                    timeout,
                } => {
                    let reply = expect_reply.then(|| self.endpoint.framing().reply());
                    let inputs = self.input_sender.clone();
                    thread::spawn(move || {
                        // This fails only after the member has stopped.
                        let _ = inputs.send(SocketInput::Reply(id, to, exchange(to, &bytes, reply, timeout)));
                    });
                }
                Output::Reply { id, bytes } => {
                    if let Some(mut stream) = self.streams.remove(&id) {
                        // A slow peer blocks only this thread. A peer that is gone misses the reply.
                        thread::spawn(move || stream.write_all(&bytes));
                    }
                }
                Output::Close(id) => {
                    self.streams.remove(&id);
                }
                Output::Rejected { from, reason } => eprintln!("rejected a packet from {from}: {reason}"),
                Output::Unsent { to, reason } => eprintln!("dropped a packet to {to}: {reason}"),
                Output::Node(Effect::Event(event)) => self.events.push_back(event),
                Output::Node(Effect::Answer { id, answer }) => self.answers.push_back((id, answer)),
                Output::Node(Effect::Keyring { id, op, key }) => {
                    let result = self
                        .endpoint
                        .change_keyring(|ring| keyring::apply(ring.as_mut(), op, &key));
                    self.endpoint
                        .handle_input(self.now(), Input::Keyring { id, result });
                }
                Output::Node(Effect::QueryUpdate(QueryUpdate { id, kind, .. })) => {
                    println!("query {id}: {kind:?}")
                }
                Output::Node(Effect::LostName) => return Err(Error::LostName),
                // The other outputs are for a gateway, a guest, and a member with a store or with `Input::Seeds`.
                _ => {}
            }
        }
        Ok(())
    }
}

/// A nonce must never be reused with the same key, so each one comes from the operating system's random generator.
fn nonce() -> NonceResult {
    let mut nonce = Nonce::default();
    SysRng
        .try_fill_bytes(&mut nonce)
        .map_err(|error| error.to_string())?;
    Ok(nonce)
}

/// Forwards datagrams to the member until it stops.
fn receive(udp: &UdpSocket, inputs: &SyncSender<SocketInput>) {
    let mut packet = vec![0; usize::from(u16::MAX)];
    loop {
        // An error here says that an earlier datagram was not delivered. The socket still works.
        if let Ok((len, from)) = udp.recv_from(&mut packet)
            && inputs
                .send(SocketInput::Datagram(from, packet[..len].to_vec()))
                .is_err()
        {
            return;
        }
    }
}

/// Reads one message from each stream that peers open. A program on an open network also limits the number of
/// streams.
fn accept(tcp: &TcpListener, framing: &Framing, inputs: &SyncSender<SocketInput>) {
    for mut stream in tcp.incoming().flatten() {
        let framing = framing.clone();
        let inputs = inputs.clone();
        thread::spawn(move || {
            let from = stream.peer_addr()?;
            stream.set_write_timeout(Some(STREAM_TIMEOUT))?;
            let request = read(&mut stream, framing.request(), Instant::now() + STREAM_TIMEOUT)?;
            // This fails only after the member has stopped.
            let _ = inputs.send(SocketInput::Request(from, stream, request));
            Ok::<_, io::Error>(())
        });
    }
}

/// Sends a request on a new stream, and reads the reply if one is expected.
fn exchange(
    to: SocketAddr,
    request: &[u8],
    reply: Option<Assembly<'_>>,
    timeout: Duration,
) -> Result<Option<Received>, Failure> {
    let deadline = Instant::now() + timeout;
    let mut stream = TcpStream::connect_timeout(&to, timeout).map_err(|error| {
        let cause = match error.kind() {
            ErrorKind::ConnectionRefused => Cause::Refused,
            ErrorKind::TimedOut => Cause::Unanswered,
            _ => Cause::Unreachable,
        };
        Failure::new(cause, format!("connect to {to}: {error}"))
    })?;

    let send_and_receive = || {
        stream.set_write_timeout(Some(timeout))?;
        stream.write_all(request)?;
        if let Some(reply) = reply {
            return read(&mut stream, reply, deadline).map(Some);
        }
        stream.shutdown(Shutdown::Write)?;
        Ok(None)
    };
    let reply = send_and_receive().map_err(|error: io::Error| {
        let cause = match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Cause::Stalled,
            ErrorKind::UnexpectedEof => Cause::Closed,
            _ => Cause::Reset,
        };
        Failure::new(cause, format!("exchange with {to}: {error}"))
    })?;
    Ok(reply.transpose()?)
}

/// Reads until the framing has found a message, or an error.
fn read(
    stream: &mut TcpStream,
    mut assembly: Assembly<'_>,
    deadline: Instant,
) -> io::Result<Result<Received, Unreadable>> {
    let mut chunk = [0; 16 * 1024];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(left))?;
        let len = stream.read(&mut chunk)?;
        if len == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        assembly.bytes.extend_from_slice(&chunk[..len]);
        if let Some(message) = assembly.advance().transpose() {
            return Ok(message);
        }
    }
}

/// Handles cluster events until the user event `retire` arrives, and then leaves.
pub fn run(name: &str, bind: SocketAddr, keyring: Keyring, seeds: &[SocketAddr]) -> Result<(), Error> {
    let tags = Tags::from([("version".to_owned(), "v1".to_owned())]);
    let mut member = Member::start(name, bind, keyring, tags)?;
    let contacted = member.join(seeds)?;
    println!("{contacted} seeds have answered");

    loop {
        match &*member.event()? {
            Event::Member { kind, members } => {
                for other in members {
                    println!("{} {} {}:{}", kind.as_str(), other.name, other.addr, other.port);
                }
            }
            Event::User { name, payload, .. } if name == "deploy" => {
                let version = String::from_utf8_lossy(payload).into_owned();
                let tags = Tags::from([("version".to_owned(), version)]);
                member.command(Command::SetTags(tags))?;
            }
            Event::User { name, .. } if name == "retire" => break,
            Event::User { name, .. } => println!("user event {name}"),
            Event::Query { ltime, id, name, .. } if name == "version" => {
                let version = member.node().tags().get("version");
                let respond = Command::Respond {
                    ltime: *ltime,
                    id: *id,
                    payload: version.cloned().unwrap_or_default().into_bytes(),
                };
                match member.command(respond) {
                    // Too late: the sender of the query has stopped waiting.
                    Err(Error::Refused(reason)) => println!("query {name}: {reason}"),
                    other => {
                        other?;
                    }
                }
            }
            Event::Query { name, source, .. } => println!("{source} asks {name}"),
            Event::Isolation { isolated } => println!("cut off: {isolated}"),
        }
    }

    member.command(Command::Leave)?;
    println!(
        "{} of {} members are left behind",
        member.node().known() - 1,
        member.node().known()
    );
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, bind, keyring, seeds @ ..] = &arguments[..] else {
        return Err("usage: member NAME IP:PORT KEYRING-FILE [SEED-IP:PORT...]".into());
    };
    let seeds = seeds
        .iter()
        .map(|seed| seed.parse())
        .collect::<Result<Vec<_>, _>>()?;
    let keyring = fyrd_keys::file::load(keyring.as_ref())?;
    Ok(run(name, bind.parse()?, keyring, &seeds)?)
}
