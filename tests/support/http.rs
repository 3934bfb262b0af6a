//! A minimal HTTP client for the agent's Unix socket.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::{Agent, TIMEOUT};

/// The flag that makes an agent serve HTTP on a socket in its directory.
pub const FLAG: &str = "-http-addr=unix:http.sock";

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and headers, in lower case.
    pub head: String,
    /// The body.
    pub body: String,
}

impl Response {
    /// The body as JSON.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }
}

/// A connection to an agent.
pub fn connect(agent: &Agent) -> UnixStream {
    let stream = UnixStream::connect(agent.file("http.sock")).expect("the agent's socket");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
    stream
}

/// Sends a GET request with `Host: localhost`.
#[track_caller]
pub fn get(agent: &Agent, path: &str) -> Response {
    request(agent, "GET", path, &["Host: localhost"])
}

/// Sends a request with the given headers, and reads the response.
#[track_caller]
pub fn request(agent: &Agent, method: &str, path: &str, headers: &[&str]) -> Response {
    let mut stream = connect(agent);
    send(&mut stream, method, path, headers);
    let mut all = String::new();
    stream.read_to_string(&mut all).expect("an answer");
    parse(&all)
}

/// Sends a request with `Connection: close`.
pub fn send(stream: &mut UnixStream, method: &str, path: &str, headers: &[&str]) {
    let mut request = format!("{method} {path} HTTP/1.1\r\nConnection: close\r\n");
    for header in headers {
        request.push_str(header);
        request.push_str("\r\n");
    }
    stream
        .write_all((request + "\r\n").as_bytes())
        .expect("a request is taken");
}

#[track_caller]
fn parse(all: &str) -> Response {
    let (head, body) = all.split_once("\r\n\r\n").unwrap_or((all, ""));
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    Response {
        status: status.unwrap_or_else(|| panic!("no answer: {all:?}")),
        head: head.to_lowercase(),
        body: body.to_owned(),
    }
}

/// A reader of server-sent events.
pub struct Events(BufReader<UnixStream>);

/// An event of the stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerEvent {
    /// The event's ID, which is its position in the stream.
    pub id: String,
    /// The kind of the event.
    pub event: String,
    /// The data of the event.
    pub data: String,
}

impl Events {
    /// Subscribes to `path`, sending `headers` in addition to `Host`.
    pub fn listen(agent: &Agent, path: &str, headers: &[&str]) -> Events {
        let mut stream = connect(agent);
        let mut all = vec!["Host: localhost"];
        all.extend(headers);
        send(&mut stream, "GET", path, &all);
        let mut events = Events(BufReader::new(stream));
        // The `retry:` line precedes all events, so no later event is missed.
        while !events.line().starts_with("retry:") {}
        events
    }

    /// The next event.
    pub fn next(&mut self) -> ServerEvent {
        let mut event = ServerEvent::default();
        loop {
            let line = self.line();
            match line.split_once(": ") {
                Some(("id", text)) => event.id = text.to_owned(),
                Some(("event", text)) => event.event = text.to_owned(),
                Some(("data", text)) => event.data = text.to_owned(),
                _ if line.is_empty() && !event.event.is_empty() => return event,
                // Chunk sizes and keep-alives.
                _ => {}
            }
        }
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        let read = self.0.read_line(&mut line).expect("the stream goes on");
        assert!(read > 0, "the stream has ended");
        line.trim_end().to_owned()
    }
}

/// True if the other side closes this connection within that time.
pub fn closes_within(stream: &mut UnixStream, time: Duration) -> bool {
    stream.set_read_timeout(Some(time)).expect("a timeout");
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) => {
                return !matches!(
                    error.kind(),
                    std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut
                );
            }
        }
    }
}
