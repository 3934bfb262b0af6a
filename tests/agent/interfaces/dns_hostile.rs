//! DNS clients that send garbage, stop in the middle, never read, or come by the thousand.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use crate::support::port::Port;
use crate::support::process::{descriptors, memory};
use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually};

/// A DNS query for the address of the member `target`.
const QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x06target\x04node\x04fyrd\0\0\x01\0\x01";

/// Far more than the agent's connection limit.
const CLIENTS: usize = 500;

/// The most memory that all clients together may cost the agent.
const MAX_MEMORY_GROWTH: u64 = 16 << 20;

struct Target {
    agent: Agent,
    port: Port,
}

impl Target {
    fn start() -> Target {
        let port = Port::reserve();
        let builder =
            AgentBuilder::new(Kind::Fyrd, "target").arg(format!("-dns-addr=127.0.0.1:{}", port.number()));
        Target {
            agent: builder.start(),
            port,
        }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(("127.0.0.1", self.port.number())).expect("a connection");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream
    }

    fn assert_answers_udp(&self) {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket
            .connect(("127.0.0.1", self.port.number()))
            .expect("an address");
        socket
            .set_read_timeout(Some(Duration::from_secs(1)))
            .expect("a timeout");
        // Under a flood datagrams are lost.
        eventually("an answer by UDP", TIMEOUT, || {
            let mut answer = [0; 512];
            socket.send(QUERY).map_err(|error| error.to_string())?;
            let length = socket.recv(&mut answer).map_err(|error| error.to_string())?;
            assert_eq!(answer[length - 4..length], [127, 0, 0, 1]);
            Ok(())
        });
    }
}

/// Sends the query over TCP, and returns the address at the end of the response.
fn query_tcp(stream: &mut TcpStream) -> std::io::Result<[u8; 4]> {
    stream.write_all(&[0, QUERY.len() as u8])?;
    stream.write_all(QUERY)?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut answer)?;
    Ok(answer[answer.len() - 4..].try_into().expect("four bytes"))
}

#[test]
fn idle_and_stalled_clients_do_not_block_others() {
    let mut target = Target::start();
    let before = memory(target.agent.pid());
    let open = descriptors(target.agent.pid());

    let clients: Vec<TcpStream> = (0..CLIENTS)
        .map(|number| {
            let mut client = target.connect();
            // Send nothing, or a truncated query. The agent may have closed the connection already.
            let _ = client.write_all(&[0, 40, 1, 2, 3][..number % 6]);
            client
        })
        .collect();

    for _ in 0..20 {
        assert_eq!(
            query_tcp(&mut target.connect()).expect("an answer"),
            [127, 0, 0, 1]
        );
    }
    target.assert_answers_udp();
    let grown = memory(target.agent.pid()).saturating_sub(before);
    assert!(grown < MAX_MEMORY_GROWTH, "{grown} bytes");

    drop(clients);
    eventually("all descriptors are given back", TIMEOUT, || {
        let now = descriptors(target.agent.pid());
        if now <= open + 8 {
            Ok(())
        } else {
            Err(now.to_string())
        }
    });
    target.agent.assert_running();
}

#[test]
fn a_connection_serves_many_queries_and_closes_on_an_oversized_one() {
    let mut target = Target::start();
    let mut client = target.connect();
    for _ in 0..100 {
        assert_eq!(query_tcp(&mut client).expect("an answer"), [127, 0, 0, 1]);
    }
    client.write_all(&[0xff, 0xff, 0]).expect("a length");
    assert_eq!(client.read(&mut [0]).ok(), Some(0), "the agent has closed");
    target.agent.assert_running();
}

#[test]
fn a_client_that_never_reads_is_disconnected() {
    let mut target = Target::start();
    let mut client = target.connect();
    client
        .set_write_timeout(Some(Duration::from_secs(1)))
        .expect("a timeout");
    let question = [&[0, QUERY.len() as u8], QUERY].concat().repeat(1000);

    // The buffers fill up, and then the agent's write times out.
    eventually("the agent closes", TIMEOUT, || {
        match client.write_all(&question) {
            Err(error) if error.kind() != std::io::ErrorKind::WouldBlock => Ok(()),
            _ => Err("it still takes questions".to_owned()),
        }
    });
    assert_eq!(
        query_tcp(&mut target.connect()).expect("an answer"),
        [127, 0, 0, 1]
    );
    target.agent.assert_running();
}

#[test]
fn the_dns_server_keeps_answering_after_malformed_udp_queries() {
    let mut target = Target::start();
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    socket
        .connect(("127.0.0.1", target.port.number()))
        .expect("an address");

    for number in 0..20_000_u32 {
        let mut packet = QUERY.to_vec();
        let index = number as usize % packet.len();
        packet[index] = (number / 7) as u8;
        packet.truncate(1 + (number as usize * 13) % 80);
        socket.send(&packet).expect("a packet");
    }

    target.assert_answers_udp();
    target.agent.assert_running();
}
