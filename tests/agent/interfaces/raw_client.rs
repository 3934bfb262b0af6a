//! An RPC client for tests that depend on the exact bytes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::Agent;
use fyrd_agent::rpc::frame::scan;

pub const HANDSHAKE: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x01\x81\xa7Version\x01";
const HANDSHAKE_REPLY: &[u8] = b"\x82\xa5Error\xa0\xa3Seq\x01";

/// A byte stream.
pub trait Socket: Read + Write + Send {}
impl<T: Read + Write + Send> Socket for T {}

/// An RPC client that sends and compares raw bytes. It parses only the boundaries of MessagePack objects.
pub struct RawClient {
    pub socket: Box<dyn Socket>,
    buffer: Vec<u8>,
}

impl RawClient {
    pub fn new(socket: impl Socket + 'static) -> RawClient {
        RawClient {
            socket: Box::new(socket),
            buffer: Vec::new(),
        }
    }

    pub fn connect(agent: &Agent) -> RawClient {
        let socket = TcpStream::connect(("127.0.0.1", agent.rpc_port())).expect("a connection");
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .expect("a deadline");
        let mut client = RawClient::new(socket);
        client.handshake();
        client
    }

    pub fn handshake(&mut self) {
        self.send(HANDSHAKE);
        assert_eq!(self.read_object(), HANDSHAKE_REPLY);
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).expect("the request is taken");
    }

    pub fn send_hex(&mut self, hex: &str) {
        self.send(&unhex(hex));
    }

    /// Sends a request, and returns the header of its response.
    pub fn call(&mut self, header: &[u8], body: &[u8]) -> Vec<u8> {
        self.send(&[header, body].concat());
        self.read_object()
    }

    /// The next object's bytes.
    pub fn read_object(&mut self) -> Vec<u8> {
        let mut scan = scan(1 << 20);
        loop {
            if let Some(length) = scan.advance(&self.buffer).expect("well-formed") {
                return self.buffer.drain(..length).collect();
            }
            let mut bytes = [0; 4096];
            let count = self.socket.read(&mut bytes).expect("an answer");
            assert!(count > 0, "the agent has closed the connection");
            self.buffer.extend(&bytes[..count]);
        }
    }

    /// The next record, header and body.
    pub fn read_record(&mut self) -> Vec<u8> {
        [self.read_object(), self.read_object()].concat()
    }

    /// Returns the next record that `wanted` accepts, skipping others.
    pub fn read_until(&mut self, wanted: impl Fn(&[u8]) -> bool) -> Vec<u8> {
        loop {
            let record = self.read_record();
            if wanted(&record) {
                return record;
            }
        }
    }

    /// Expects exactly these bytes next.
    #[track_caller]
    pub fn expect(&mut self, hex: &str) {
        let expected = unhex(hex);
        let mut got = Vec::new();
        while got.len() < expected.len() {
            got.extend(self.read_object());
        }
        assert_eq!(
            got.escape_ascii().to_string(),
            expected.escape_ascii().to_string()
        );
    }

    #[track_caller]
    pub fn expect_error(&mut self, seq: u8, error: &str) {
        let mut header = unhex("82a54572726f72");
        match u8::try_from(error.len()).expect("a short text") {
            length @ 0..32 => header.push(0xa0 | length),
            length => header.extend([0xd9, length]),
        }
        header.extend(error.as_bytes());
        header.extend(unhex("a3536571"));
        header.push(seq);

        // Log lines may come in between.
        let got = loop {
            let got = self.read_object();
            if got.starts_with(&unhex("82a54572726f72a0a353657103")) && seq != 3 {
                self.read_object();
                continue;
            }
            break got;
        };
        assert_eq!(got.escape_ascii().to_string(), header.escape_ascii().to_string());
    }

    /// The next log line.
    #[track_caller]
    pub fn read_log_line(&mut self, seq: u8) -> String {
        let record = self.read_record();
        let header = [unhex("82a54572726f72a0a3536571"), vec![seq], unhex("81a34c6f67")].concat();
        let text = record.strip_prefix(header.as_slice()).expect("a log record");
        // The text follows a length of one or two bytes.
        let start = text
            .iter()
            .position(|byte| byte.is_ascii_digit())
            .expect("a time");
        String::from_utf8(text[start..].to_vec()).expect("text")
    }
}

/// A request's header.
pub fn request(command: &str, seq: u8) -> Vec<u8> {
    let length = 0xa0 | u8::try_from(command.len()).expect("a short name");
    [
        b"\x82\xa7Command",
        &[length][..],
        command.as_bytes(),
        b"\xa3Seq",
        &[seq],
    ]
    .concat()
}

pub fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
    digits
        .chunks(2)
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).expect("hex"), 16).expect("hex"))
        .collect()
}
