//! What a node has sent and reported during one run of the scripted network.
//!
//! | event | meaning |
//! | --- | --- |
//! | `[STATUS]` | the node's status has changed; `silent` means that it may not gossip |
//! | `announces HOST` | it has moved to this local address, or to a port of this gateway |
//! | `preview` | it requests a seed's member list before a join |
//! | `read list` | it requests a peer's member list, to see how it is listed |
//! | `echo IP`, `dial-back IP` | it requests an ack, or a gateway's connection, at this address |
//! | `push/pull REASON` | it starts a push/pull |
//! | `refresh`, `port check`, `ping`, `tunnel` | its traffic to the named gateway |

use crate::time::Time;

pub struct Timeline {
    start: Time,
    events: Vec<(Time, String)>,
}

impl Timeline {
    pub fn new(start: Time, events: Vec<(Time, String)>) -> Timeline {
        Timeline { start, events }
    }

    /// Asserts that an event contains this text.
    #[track_caller]
    pub fn and(self, text: &str) -> Timeline {
        assert!(self.count(text) > 0, "expected {text:?} in {:#?}", self.lines());
        self
    }

    /// Asserts that no event contains this text.
    #[track_caller]
    pub fn and_no(self, text: &str) -> Timeline {
        assert!(
            self.count(text) == 0,
            "unexpected {text:?} in {:#?}",
            self.lines()
        );
        self
    }

    /// The number of events that contain this text.
    pub fn count(&self, text: &str) -> usize {
        self.events
            .iter()
            .filter(|(_, event)| event.contains(text))
            .count()
    }

    /// Returns true if events with these texts occur in this order, among any others.
    pub fn has_in_order(&self, texts: &[&str]) -> bool {
        let mut remaining = self.events.iter();
        texts
            .iter()
            .all(|text| remaining.any(|(_, event)| event.contains(text)))
    }

    /// Formats the events as lines such as "4 14: read list", with the times in seconds since the start.
    /// Consecutive times with the same events share a line.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<(String, String)> = Vec::new();
        for moment in self.events.chunk_by(|a, b| a.0 == b.0) {
            let seconds = (moment[0].0.since(self.start).as_secs_f64() * 100.0).round() / 100.0;
            for part in moment.chunks(4) {
                let text = Vec::from_iter(part.iter().map(|(_, event)| event.as_str())).join(", ");
                match lines.last_mut() {
                    Some((times, last)) if *last == text && times.len() < 40 => {
                        times.push_str(&format!(" {seconds}"))
                    }
                    _ => lines.push((seconds.to_string(), text)),
                }
            }
        }

        lines
            .iter()
            .map(|(times, text)| format!("{times}: {text}"))
            .collect()
    }
}
