//! Asks a node for its state by a push/pull, as peers do, and sends no state.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use fyrd_core::wire::{
    PushPull, PushPullState, STREAM_MESSAGE_MAX, SerfMessage, StreamMessage, decode_stream, finish_stream,
};
use fyrd_keys::{Keyring, NONCE_LEN, STREAM_HEADER_LEN};

use super::history::Clocks;

/// No message here is secret, so one nonce is enough.
const NONCE: [u8; NONCE_LEN] = [9; NONCE_LEN];

/// The longest wait for a node's answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A push/pull client with the cluster's key.
pub struct Observer {
    ring: Keyring,
    question: Vec<u8>,
}

/// The state of a node.
#[derive(Clone, Debug)]
pub struct NodeState {
    clocks: Clocks,
    incarnations: BTreeMap<String, u32>,
}

impl NodeState {
    /// The node's clocks. `name` is its own name, to look up its incarnation.
    pub fn clocks(&self, name: &str) -> Clocks {
        Clocks {
            incarnation: self.incarnation(name),
            ..self.clocks
        }
    }

    /// The incarnation of a member; 0 if it is unknown.
    pub fn incarnation(&self, name: &str) -> u64 {
        self.incarnations.get(name).copied().unwrap_or_default().into()
    }
}

impl Observer {
    pub fn new(key: &str) -> Observer {
        let mut state = Vec::new();
        SerfMessage::PushPull(PushPullState::default()).encode(&mut state);
        let mut plain = Vec::new();
        StreamMessage::PushPull(PushPull {
            user_state: &state,
            ..PushPull::default()
        })
        .encode(&mut plain);
        let ring = Keyring::new(key.parse().expect("a key"));
        let question = ring
            .seal_stream(&NONCE, b"", &finish_stream(plain, true))
            .expect("a short message");
        Observer { ring, question }
    }

    /// Fetches the state of the node at `addr`. Returns as soon as the last byte has arrived.
    pub fn fetch_state(&self, addr: SocketAddr) -> Result<NodeState, String> {
        let (header, mut block) = self.ask(addr).map_err(|error| error.to_string())?;
        let (plain, _) = self
            .ring
            .open_stream(&header, b"", &mut block, None)
            .map_err(|error| error.to_string())?;
        let mut scratch = Vec::new();
        match decode_stream(plain, &mut scratch, STREAM_MESSAGE_MAX).map_err(|error| error.to_string())? {
            StreamMessage::PushPull(answer) => parse_state(&answer),
            other => Err(format!("an unexpected answer: {other:?}")),
        }
    }

    fn ask(&self, addr: SocketAddr) -> std::io::Result<([u8; STREAM_HEADER_LEN], Vec<u8>)> {
        let mut stream = TcpStream::connect_timeout(&addr, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.write_all(&self.question)?;
        let mut header = [0; STREAM_HEADER_LEN];
        stream.read_exact(&mut header)?;
        // The agent is trusted here, so the length is not validated.
        let [_, len @ ..] = header;
        let mut block = vec![0; u32::from_be_bytes(len) as usize];
        stream.read_exact(&mut block)?;
        Ok((header, block))
    }
}

fn parse_state(answer: &PushPull<'_>) -> Result<NodeState, String> {
    let state = match SerfMessage::decode(answer.user_state).map_err(|error| error.to_string())? {
        SerfMessage::PushPull(state) => state,
        other => return Err(format!("an unexpected user state: {other:?}")),
    };
    Ok(NodeState {
        clocks: Clocks {
            incarnation: 0,
            member: state.ltime,
            event: state.event_ltime,
            query: state.query_ltime,
        },
        incarnations: answer
            .nodes
            .iter()
            .map(|node| (node.name.to_owned(), node.incarnation))
            .collect(),
    })
}
