//! Records a command's output and its requests to the agent, in the order in which they happen.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use fyrd_keys::Key;

use crate::cli::keys::survey::tests::{K1, K2, K3};
use crate::rpc::types::{HostsRequest, Request, RotateAction, RotateRequest};

/// The lines of one run of a command.
///
/// All but those of standard output begin with `stderr: `, `error: ` or `request: `. The test key `K1` is shown
/// as `<K1>`, and its fingerprint as `K1`. Blank lines and the padding of tables are omitted.
#[derive(Clone, Debug, Default)]
pub struct Transcript(Arc<Mutex<Vec<String>>>);

/// Standard output or standard error of the command.
pub struct Writer {
    /// Everything that was written, unchanged.
    pub text: String,
    prefix: &'static str,
    transcript: Transcript,
}

impl Transcript {
    pub fn writer(&self, prefix: &'static str) -> Writer {
        Writer {
            text: String::new(),
            prefix,
            transcript: self.clone(),
        }
    }

    /// Asserts that the transcript has exactly these lines. A `*` in an expected line matches any text.
    #[track_caller]
    pub fn assert_is(&self, expected: &str) {
        let lines = self.0.lock().unwrap();
        let patterns: Vec<&str> = expected.trim().lines().map(str::trim).collect();
        let is_equal = lines.len() == patterns.len()
            && lines
                .iter()
                .zip(&patterns)
                .all(|(line, pattern)| matches(line, pattern));
        assert!(
            is_equal,
            "got:\n{}\nexpected:\n{}",
            lines.join("\n"),
            patterns.join("\n")
        );
    }

    pub fn record(&self, prefix: &str, text: &str) {
        let mut text = text.to_owned();
        for (name, key) in [("K1", K1), ("K2", K2), ("K3", K3)] {
            let fingerprint = key.parse::<Key>().unwrap().fingerprint().to_string();
            text = text
                .replace(key, &format!("<{name}>"))
                .replace(&fingerprint, name);
        }
        for line in text.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            if !words.is_empty() {
                self.0
                    .lock()
                    .unwrap()
                    .push(format!("{prefix}{}", words.join(" ")));
            }
        }
    }

    /// Records a request, unless it only reads the agent's own state.
    pub fn record_request(&self, request: &Request) {
        use RotateAction::{Grants, Inspect, Wait};
        let text = match request {
            Request::ListKeys => "list".to_owned(),
            Request::InstallKey(body) => format!("install {}", *body.key),
            Request::UseKey(body) => format!("use {}", *body.key),
            Request::RemoveKey(body) => format!("remove {}", *body.key),
            Request::OwnKeys(body) => format!("{} -here {}", body.change, *body.key),
            Request::Query(_) => "ping".to_owned(),
            Request::Join(body) => format!("join {}", body.existing.join(" ")),
            Request::Hosts(body) if *body != HostsRequest::default() => {
                format!("hosts tokens={:?} grant={:?}", body.tokens, body.grant)
            }
            Request::Rotate(body) if !matches!(body.action, Wait | Grants | Inspect) => {
                describe_rotation(body)
            }
            Request::RotateWithout(body) => format!("{} {}", body.step, body.members.join(" ")),
            _ => return,
        };

        self.record("request: ", &text);
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = str::from_utf8(bytes).unwrap();
        self.text.push_str(text);
        self.transcript.record(self.prefix, text);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The action of a `rotate` request, with the fields that are set.
fn describe_rotation(request: &RotateRequest) -> String {
    let old: Vec<&str> = request.old.iter().map(|key| key.as_str()).collect();
    let mut text = format!("{:?}", request.action);

    for (name, value) in [
        ("key", request.key.to_string()),
        ("old", old.join(",")),
        ("fallback", request.fallback.to_string()),
        ("members", request.members.join(",")),
        ("without", request.without.join(",")),
        ("since", request.since.clone()),
        ("admit", request.admit.join(",")),
        ("cipher", request.cipher.clone()),
    ] {
        if !value.is_empty() {
            text.push_str(&format!(" {name}={value}"));
        }
    }
    if request.force {
        text.push_str(" force");
    }
    text
}

fn matches(line: &str, pattern: &str) -> bool {
    let Some((literal, rest)) = pattern.split_once('*') else {
        return line == pattern;
    };
    let Some(line) = line.strip_prefix(literal) else {
        return false;
    };
    (0..=line.len()).any(|start| line.get(start..).is_some_and(|tail| matches(tail, rest)))
}
