//! The `notify` handler and the manual's webhook, against a server on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use serde_json::{Value, json};

use super::{EXAMPLES, output_of};
use crate::support::tier::tool;
use crate::support::{CommandOutput, TIMEOUT};

/// Runs a handler for a failed member, with a webhook that answers with this status. Also returns the posted body.
fn post(handler: &str, status: u16) -> (CommandOutput, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let hook = format!("http://{}/", listener.local_addr().expect("an address"));
    let (sender, bodies) = mpsc::channel();
    std::thread::spawn(move || sender.send(answer(&listener, status)));

    let output = output_of(
        tool("sh")
            .args(["-c", &format!("printf 'w1\\t127.0.0.1\\n' | (\n{handler}\n)")])
            .envs([("HOOK", hook.as_str()), ("no_proxy", "*")])
            .envs([("SERF_EVENT", "member-failed"), ("SERF_SELF_NAME", "a\"b")]),
    );
    (output, bodies.recv_timeout(TIMEOUT).expect("a request"))
}

fn answer(listener: &TcpListener, status: u16) -> String {
    let (mut stream, _) = listener.accept().expect("a connection");
    let mut reader = BufReader::new(&stream);
    let mut length = 0;
    for line in reader.by_ref().lines() {
        let line = line.expect("a header");
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("Content-Length: ") {
            length = value.parse().expect("a length");
        }
    }

    let mut body = String::new();
    reader.take(length).read_to_string(&mut body).expect("a body");
    let response = format!("HTTP/1.0 {status} Status\r\nLocation: /moved\r\n\r\n");
    stream.write_all(response.as_bytes()).expect("a response");
    body
}

fn assert_succeeds_only_on_delivery(handler: &str) {
    for (status, code) in [(200, 0), (204, 0), (404, 22)] {
        let (output, _) = post(handler, status);
        assert_eq!(output.code, Some(code), "{status}: {output:?}");
    }
    for status in [301, 302, 307] {
        let (output, _) = post(handler, status);
        assert_ne!(output.code, Some(0), "{status}");
        assert!(output.stderr.contains("redirect"), "{output:?}");
    }
}

#[test]
#[ignore = "tools"]
fn notify_succeeds_only_if_the_webhook_accepts_the_post() {
    assert_succeeds_only_on_delivery(&format!("'{EXAMPLES}/notify'"));
}

#[test]
#[ignore = "tools"]
fn the_handler_in_the_manual_succeeds_only_if_the_webhook_accepts_the_post() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/handlers.md");
    let page = std::fs::read_to_string(page).expect("the page");
    let url = "https://hooks.example.org/failed";
    let command = page.lines().find(|line| line.ends_with(url)).expect("a command");
    assert_succeeds_only_on_delivery(&command.replace(url, "$HOOK"));
}

#[test]
#[ignore = "tools"]
fn notify_posts_valid_json_if_a_name_has_a_quote() {
    let (_, body) = post(&format!("'{EXAMPLES}/notify'"), 200);
    assert_eq!(
        serde_json::from_str::<Value>(&body).expect(&body),
        json!({"event": "member-failed", "by": "a\"b", "members": ["w1"]})
    );
}
