//! The Serf and memberlist protocols without I/O: every decision that a Fyrd agent makes.
//!
//! The program that embeds an [`Endpoint`](endpoint::Endpoint) provides the I/O and the clock. It passes on what its
//! sockets receive, carries out each [`Output`](endpoint::Output), and comes back at the endpoint's next deadline.
//!
//! Here two members form an encrypted cluster. One joins the other and announces a deployment. A queue stands in for the
//! network, and the clock jumps from one deadline to the next:
//!
//! ```
//! use std::collections::VecDeque;
//! use std::error::Error;
//! use std::net::SocketAddr;
//!
//! use fyrd_core::endpoint::{Config, Endpoint, Link, Output};
//! use fyrd_core::envelope::{NonceResult, Nonce};
//! use fyrd_core::node::{CommandId, Effect, ExchangeId, Failure, NodeConfig, StreamId};
//! use fyrd_core::serf::{Answer, Command, Event, JoinTarget};
//! use fyrd_core::swim::profile::Profile;
//! use fyrd_core::time::Time;
//! use fyrd_keys::Keyring;
//! use rand::{TryRng, rngs::SysRng};
//!
//! /// No nonce may be used twice with one key.
//! fn nonce() -> NonceResult {
//!     let mut nonce = Nonce::default();
//!     SysRng.try_fill_bytes(&mut nonce).map_err(|error| error.to_string())?;
//!     Ok(nonce)
//! }
//!
//! fn start(name: &str, addr: SocketAddr) -> Result<Endpoint, Box<dyn Error>> {
//!     let keyring = Keyring::new("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=".parse()?);
//!     let lan = Profile::builtin("lan").expect("`lan` is built in");
//!     let node = NodeConfig::new(name, addr, lan, SysRng.try_next_u64()?);
//!     Ok(Endpoint::new(Config::new(node).with_keyring(keyring), Time::ZERO)?)
//! }
//!
//! fn main() -> Result<(), Box<dyn Error>> {
//!     let addrs = ["10.0.0.1:7946".parse()?, "10.0.0.2:7946".parse()?];
//!     let mut members = [start("seed", addrs[0])?, start("web-7", addrs[1])?];
//!     let mut now = Time::ZERO;
//!     let targets = vec![JoinTarget { name: None, addr: addrs[0] }];
//!     members[1].handle_command(now, CommandId(1), Command::Join { targets, ignore_old: true });
//!
//!     let mut network = VecDeque::new();
//!     loop {
//!         for (me, member) in members.iter_mut().enumerate() {
//!             while let Some(output) = member.poll(nonce) {
//!                 network.push_back((me, output));
//!             }
//!         }
//!         let Some((me, output)) = network.pop_front() else {
//!             now = members.iter().filter_map(Endpoint::next_deadline).min().expect("timers always run");
//!             members.iter_mut().for_each(|member| member.handle_timeout(now));
//!             continue;
//!         };
//!         let peer = &mut members[1 - me];
//!         match output {
//!             // UDP: gossip and probes.
//!             Output::Transmit { mut bytes, .. } => peer.handle_datagram(now, Link::Gossip, addrs[me], &mut bytes),
//!             // TCP: a join is one request and one reply. The framing finds the end of each.
//!             Output::Dial { id, bytes, .. } => {
//!                 let framing = peer.framing();
//!                 let mut request = framing.request();
//!                 request.bytes.extend(bytes);
//!                 let request = request.advance().transpose().expect("all bytes have arrived");
//!                 peer.handle_stream(now, Link::Gossip, addrs[me], StreamId(id.0), request);
//!             }
//!             Output::Reply { id, bytes } => {
//!                 let mut reply = peer.framing().reply();
//!                 reply.bytes.extend(bytes);
//!                 let id = ExchangeId(id.0);
//!                 peer.handle_dialled(now, id, addrs[me], reply.advance().map_err(Failure::from));
//!             }
//!             Output::Node(Effect::Answer { answer: Answer::Joined { contacted, .. }, .. }) => {
//!                 assert_eq!((contacted, members[me].node().members().len()), (1, 2));
//!                 let deploy = Command::UserEvent { name: "deploy".into(), payload: "v2".into(), coalesce: false };
//!                 members[me].handle_command(now, CommandId(2), deploy);
//!             }
//!             Output::Node(Effect::Event(event)) if me == 0 => {
//!                 if let Event::User { name, payload, .. } = &*event {
//!                     assert_eq!((&name[..], &payload[..]), ("deploy", &b"v2"[..]));
//!                     return Ok(());
//!                 }
//!             }
//!             _ => {}
//!         }
//!     }
//! }
//! ```
//!
//! The example `member` (`core/examples/member.rs`) does the same with real sockets: it joins a cluster of Fyrd or Serf
//! agents, receives events, answers queries and changes its tags.
//!
//! Start with [`endpoint`]. The other modules have the types that an endpoint takes and returns:
//!
//! | to | use |
//! | --- | --- |
//! | configure a member | [`Config`](endpoint::Config), [`NodeConfig`](node::NodeConfig), [`Profile`](swim::profile::Profile) |
//! | pass on the time and nonces | [`Time`](time::Time), [`NonceResult`](envelope::NonceResult) |
//! | move bytes | [`Output`](endpoint::Output), [`Link`](endpoint::Link), [`Framing`](endpoint::Framing) |
//! | join, leave, and send events and queries | [`Command`](serf::Command), [`Answer`](serf::Answer) |
//! | receive events, and store state | [`Effect`](node::Effect), [`Event`](serf::Event), [`serf::memory`] |
//! | read members and statistics | the [`Node`](node::Node) of [`Endpoint::node`](endpoint::Endpoint::node) |
//! | rotate keys | [`rotation`] |
//!
//! What this documentation shows keeps working, unless the changelog names the change and its upgrade step. The layers
//! below the endpoint are hidden from it, and may change at any time.

pub mod addr;
#[doc(hidden)]
pub mod bounds;
#[doc(hidden)]
pub mod deadline;
#[doc(hidden)]
pub mod duration;
pub mod endpoint;
pub mod envelope;
#[doc(hidden)]
pub mod escape;
mod hash;
#[doc(hidden)]
pub mod msgpack;
mod names;
pub mod node;
mod outbox;
#[doc(hidden)]
pub mod re2;
#[doc(hidden)]
pub mod repeats;
#[doc(hidden)]
pub mod result_poll;
pub mod rotation;
pub mod serf;
mod slots;
pub mod swim;
pub mod time;
mod timers;
#[doc(hidden)]
pub mod wire;
