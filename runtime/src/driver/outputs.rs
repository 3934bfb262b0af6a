//! Carries out the outputs of the endpoint.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tracing::{error, warn};

use super::ledger::count;
use super::{Driver, Ended, OwnAddress, QueryReply};
use crate::{clock, go, queue};
use fyrd_core::endpoint::{Link, LinkEvent, Output, Rejection};
use fyrd_core::envelope::{Unopened, Unreadable};
use fyrd_core::node::Effect;
use fyrd_core::node::memory::{MemberRecord, Record};
use fyrd_core::serf::Event;

impl Driver {
    /// Carries out all outputs of the last input. Then the endpoint hears of failed sends. If its reaction causes
    /// further failures, these wait for the next input, which prevents an endless loop.
    pub(super) fn flush(&mut self) {
        self.drain();
        for (to, reason) in self.datagrams.take_failures() {
            let event = LinkEvent::SendFailed { to, reason: &reason };
            self.endpoint.handle_link(clock::now(), event);
            self.drain();
        }
        let totals = self.endpoint.counters();
        let counters = &self.ledger.counters;
        counters
            .datagrams_received
            .store(totals.datagrams_received, Ordering::Relaxed);
        counters
            .guest_bytes
            .store(totals.bytes_relayed, Ordering::Relaxed);
        self.search.has_met(self.endpoint.node());
        self.wake_subscribers();
    }

    fn drain(&mut self) {
        while let Some(output) = self.endpoint.poll(self.nonces) {
            self.carry_out(output);
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Transmit {
                link: Link::Gossip,
                to,
                bytes,
            } => self.datagrams.send(to, &bytes),
            Output::Transmit {
                link: Link::GuestPort(port),
                to,
                bytes,
            } => {
                if self.ports.send(port, to, &bytes) {
                    self.ledger.sent(bytes.len())
                } else {
                    count(&self.ledger.counters.datagrams_unsent)
                }
            }
            Output::Transmit {
                link: Link::Source(source),
                to,
                bytes,
            } => self.send_from(source, to, &bytes),
            Output::FindRoute(peer) => self.report_addresses(Some(peer)),
            Output::Unsent { to, reason } => self.datagrams.note_failure(to, &reason),
            Output::Dial {
                id,
                to,
                bytes,
                expect_reply,
                timeout,
            } => {
                self.streams.exchange(id, to, bytes, expect_reply, timeout);
            }
            Output::Reply { id, bytes } => {
                if let Some(reply) = self.streams.release(id) {
                    // Sending fails if the stream's deadline has passed.
                    let _ = reply.send(bytes);
                }
            }
            Output::Close(id) => {
                self.streams.release(id);
            }
            Output::Listen(port) => {
                let result = self.ports.listen(port, &mut self.streams);
                let result = result.map_err(|problem| problem.to_string());
                self.endpoint
                    .handle_link(clock::now(), LinkEvent::Listening { port, result });
            }
            Output::Unlisten(port) => self.ports.close(port),
            Output::OpenTunnel { id, to } => self.tunnels.connect(id, to),
            Output::WriteTunnel { id, bytes } => self.tunnels.write(id, bytes),
            Output::CloseTunnel(id) => self.tunnels.close(id),
            Output::Rejected { from, reason } => self.note_rejection(from, &reason),
            Output::Pinged { id, report } => self.callers.end_ping(id, *report),
            Output::QueryStatus(status) => self.callers.reply(status.query, QueryReply::Status(status)),
            Output::HostKeys(event) => self.key_subscriber.tell(super::KeyNews::Exchange(event)),
            Output::Keys(output) => self.carry_out_for_keys(output),
            Output::Node(effect) => self.perform(effect),
            other => unreachable!("the driver cannot carry out {other:?}"),
        }
    }

    /// Counts and logs bytes that are not of this cluster, or damaged.
    fn note_rejection(&self, from: SocketAddr, reason: &Rejection) {
        let ledger = &self.ledger;
        let counters = &self.ledger.counters;
        let counter = match reason {
            // A former gateway goes on relaying for some minutes, which is no error.
            Rejection::NotFromGateway => {
                count(&counters.datagrams_refused);
                return;
            }
            Rejection::Datagram(Unopened::Label(_)) => {
                count(&counters.datagrams_mislabelled);
                ledger.other_cluster(reason, from);
                return;
            }
            Rejection::StreamFraming(Unreadable::OtherLabel(_)) => {
                count(&counters.streams_mislabelled);
                ledger.other_cluster(reason, from);
                return;
            }
            Rejection::StreamFraming(_) | Rejection::StreamEncryption(_) | Rejection::StreamMalformed(_) => {
                super::streams::note_refused(ledger, from, reason);
                return;
            }
            Rejection::Datagram(Unopened::Sealed(_)) => &counters.datagrams_undecryptable,
            Rejection::Datagram(Unopened::Stale(_)) => &counters.datagrams_stale,
            _ => &counters.datagrams_refused,
        };
        count(counter);
        ledger.rejected(reason, from);
    }

    /// Tells subscribers of what has changed without an event.
    fn wake_subscribers(&mut self) {
        let node = self.endpoint.node();
        let address = OwnAddress::of(node);
        self.address
            .send_if_modified(|known| std::mem::replace(known, address) != address);
        let silent = node.silent_changes();
        if std::mem::replace(&mut self.silent_changes, silent) != silent {
            for subscriber in &self.event_subscribers {
                subscriber.wake();
            }
        }
        let missed = node.missed_events() - self.missed_events;
        if missed > 0 {
            self.missed_events += missed;
            for subscriber in &self.event_subscribers {
                subscriber.add_lost(missed);
            }
        }
    }

    pub(super) fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Send { .. } | Effect::Exchange { .. } | Effect::Reply { .. } => {
                unreachable!("the endpoint encrypts all messages")
            }
            Effect::Event(event) => {
                self.gate.follow(&event, self.endpoint.node());
                if let Some(recorder) = &mut self.recorder {
                    recorder.note_event(&event);
                }
                self.publish(event);
            }
            Effect::QueryUpdate(update) => self.callers.update(update),
            Effect::Answer { id, answer } => self.callers.answer(id, answer),
            Effect::Keyring { .. } => unreachable!("the endpoint manages its keys"),
            Effect::LookUp(names) => {
                if let Some(look_ups) = &self.look_ups {
                    // The node asks again only after an answer, so the channel has room. An error means that the agent
                    // ends.
                    let _ = look_ups.try_send(names);
                }
            }
            Effect::JoinFailed { reason, again } => self.join_failed(&reason, again),
            Effect::Record(record) => {
                if let Some(recorder) = &mut self.recorder {
                    recorder.note(dated(record));
                }
            }
            Effect::Commit(commit) => {
                if let Some(recorder) = &mut self.recorder {
                    if !self.endpoint.node().keeps_last_key() {
                        recorder.note_keyring(self.endpoint.installed_keyring());
                    }
                    recorder.commit(commit);
                }
            }
            Effect::LostName => self.ended = Some(Ended::LostName),
        }
    }

    fn publish(&mut self, event: Arc<Event>) {
        let lost = queue::publish(&mut self.event_subscribers, &event);
        for _ in 0..lost {
            count(&self.ledger.counters.events_dropped);
            self.ledger
                .warning(format_args!("dropped an event for a subscriber that is too slow"));
        }
    }

    fn join_failed(&mut self, reason: &str, again: Option<Duration>) {
        let Some(again) = again else {
            error!(target: "agent", "maximum retry join attempts made, exiting");
            self.ended = Some(Ended::NotJoined);
            return;
        };
        let nanos = i64::try_from(again.as_nanos()).unwrap_or(i64::MAX);
        // The first line suffices, because the errors of all addresses are already in the log.
        let reason = reason.lines().next().unwrap_or_default().trim_end_matches(':');
        warn!(target: "agent", "Join failed: {reason}, retrying in {}", go::Duration { nanos });
    }
}

/// Converts a record for the snapshot. Its times then count from the Unix epoch, so that they keep their meaning after
/// a restart.
fn dated(record: Record) -> Record {
    match record {
        Record::Member(member) => Record::Member(MemberRecord {
            since: clock::to_unix(member.since),
            ..member
        }),
        record => record,
    }
}
