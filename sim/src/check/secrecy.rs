//! Checks that every packet is encrypted with one of the cluster's keys.

use fyrd_keys::Keyring;

use super::{Checker, WorldView};
use crate::transport::open_stream;
use fyrd_core::envelope::Envelope;

/// Promises that every packet is encrypted with one of the cluster's keys. No packet may contain one of the marker
/// strings that tests put into names, tags and payloads. Packet capture must be on.
#[derive(Debug)]
pub struct Sealed {
    envelope: Envelope,
    marks: Vec<Vec<u8>>,
}

impl Sealed {
    /// `ring` must have every key that the cluster ever uses. `label` is the cluster's label.
    pub fn new(ring: Keyring, label: Vec<u8>, marks: Vec<Vec<u8>>) -> Self {
        Sealed {
            envelope: Envelope::new(Some(ring), label, false),
            marks,
        }
    }
}

impl Checker for Sealed {
    fn promise(&self) -> &'static str {
        "encrypted means encrypted"
    }

    fn look(&mut self, view: &WorldView<'_>, report: &mut Vec<String>) {
        view.count(view.packets.len());
        for packet in view.packets {
            let kind = if packet.is_datagram {
                "datagram"
            } else {
                "stream message"
            };
            let source = view.world.host(packet.from).addr();
            let opened = if packet.is_datagram {
                self.envelope
                    .open_datagram(source, &mut packet.bytes.clone())
                    .is_ok()
            } else {
                // Only the first message of a stream has a label.
                let labels = [Some(self.envelope.label()), None];
                labels
                    .into_iter()
                    .any(|label| open_stream(&self.envelope, source, label, packet.bytes.clone()).is_ok())
            };

            let from = view.name(packet.from);
            if !opened {
                report.push(format!("{from} sent a {kind} that no key opens"));
            }

            let shows = |mark: &&Vec<u8>| {
                packet
                    .bytes
                    .windows(mark.len())
                    .any(|window| window == mark.as_slice())
            };
            if let Some(mark) = self.marks.iter().find(shows) {
                let mark = String::from_utf8_lossy(mark);
                report.push(format!("{from} sent a {kind} that shows '{mark}'"));
            }
        }
    }
}
