//! Sends events by RPC, faster than the CLI can.

use std::io::Write;
use std::net::{Ipv4Addr, TcpStream};

use serde_json::{Value, json};

use super::{Agent, TIMEOUT};

/// An RPC client that, unlike the CLI, sends no further request after an event.
pub struct EventClient {
    stream: TcpStream,
    sent_count: u64,
    answered_count: u64,
}

impl EventClient {
    pub fn connect(agent: &Agent) -> EventClient {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, agent.rpc_port())).expect("the RPC port");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut client = EventClient {
            stream,
            sent_count: 0,
            answered_count: 0,
        };
        client.send("handshake", json!({"Version": 1}));
        client.expect_success();
        client
    }

    /// Sends the event `deploy`, without waiting for the answer.
    pub fn send_event(&mut self, payload: &str) {
        self.send(
            "event",
            json!({"Name": "deploy", "Payload": payload, "Coalesce": false}),
        );
    }

    fn send(&mut self, command: &str, body: Value) {
        self.sent_count += 1;
        let header = json!({"Command": command, "Seq": self.sent_count});
        let request = [header, body].map(|part| rmp_serde::to_vec(&part).expect("MessagePack"));
        self.stream.write_all(&request.concat()).expect("the agent reads");
    }

    /// Reads the next answer, which must be that of the oldest request.
    #[track_caller]
    pub fn expect_success(&mut self) {
        self.answered_count += 1;
        let answer: Value = rmp_serde::from_read(&self.stream).expect("an answer");
        assert_eq!(answer, json!({"Error": "", "Seq": self.answered_count}));
    }
}
