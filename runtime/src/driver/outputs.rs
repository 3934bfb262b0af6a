//! Executes the endpoint's outputs: sends packets, opens connections, publishes events and records state.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tracing::{error, warn};

use super::counters::increment;
use super::{Driver, OwnAddress, QueryReply, StopReason};
use crate::{clock, go, queue};
use fyrd_core::endpoint::{Link, LinkEvent, Output, Rejection};
use fyrd_core::envelope::EncryptionStep;
use fyrd_core::envelope::{Unopened, Unreadable};
use fyrd_core::node::Effect;
use fyrd_core::node::memory::{InstallRecord, KeyHolder, MemberRecord, Record};
use fyrd_core::serf::Event;

impl Driver {
    /// Executes all pending outputs, and then reports failed sends to the endpoint. Sends that fail in
    /// reaction to that are reported after the next input, which prevents an endless loop.
    pub(super) fn execute_pending_outputs(&mut self) {
        self.drain_outputs();
        if self.datagrams.is_confined_to_loopback() {
            self.endpoint.note_confined_to_loopback();
        }
        for (to, reason) in self.datagrams.take_failures() {
            let event = LinkEvent::SendFailed { to, reason: &reason };
            self.endpoint.handle_link(clock::now(), event);
            self.drain_outputs();
        }

        let totals = self.endpoint.counters();
        let counters = &self.stats.counters;
        counters
            .datagrams_received
            .store(totals.datagrams_received, Ordering::Relaxed);
        counters
            .guest_bytes
            .store(totals.bytes_relayed, Ordering::Relaxed);

        if self.peer_search.has_reached_peer(self.endpoint.node())
            && let Some(recorder) = &self.recorder
        {
            recorder.note_peer_reached();
        }
        self.wake_subscribers();
    }

    fn drain_outputs(&mut self) {
        while let Some(output) = self.endpoint.poll(self.generate_nonce) {
            self.execute_output(output);
        }
    }

    fn execute_output(&mut self, output: Output) {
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
                if self.guest_ports.send(port, to, &bytes) {
                    self.stats.count_sent_datagram(bytes.len())
                } else {
                    increment(&self.stats.counters.datagrams_unsent)
                }
            }
            Output::Transmit {
                link: Link::Source(source),
                to,
                bytes,
            } => self.send_from(source, to, &bytes),
            Output::FindRoute(peer) => self.report_addresses(Some(peer)),
            Output::Unsent { to, reason } => self.datagrams.record_send_failure(to, &reason),
            Output::Dial {
                id,
                to,
                bytes,
                expect_reply,
                timeout,
            } => {
                self.streams.start_exchange(id, to, bytes, expect_reply, timeout);
            }
            Output::Reply { id, bytes } => {
                if let Some(reply) = self.streams.take_reply(id) {
                    // Sending fails if the stream's deadline has passed.
                    let _ = reply.send(bytes);
                }
            }
            Output::Close(id) => {
                self.streams.take_reply(id);
            }
            Output::Listen(port) => {
                let result = self.guest_ports.listen(port, &mut self.streams);
                let result = result.map_err(|problem| problem.to_string());
                self.endpoint
                    .handle_link(clock::now(), LinkEvent::Listening { port, result });
            }
            Output::Unlisten(port) => self.guest_ports.close(port),
            Output::OpenTunnel { id, to } => self.tunnels.connect(id, to),
            Output::WriteTunnel { id, bytes } => self.tunnels.write(id, bytes),
            Output::CloseTunnel(id) => self.tunnels.close(id),
            Output::Rejected { from, reason } => self.record_rejection(from, &reason),
            Output::Pinged { id, report } => self.pending_calls.end_ping(id, *report),
            Output::QueryStatus(status) => self
                .pending_calls
                .forward_query_reply(status.query, QueryReply::Status(status)),
            Output::HostKeys(event) => self.key_subscriber.send(super::KeyUpdate::Exchange(event)),
            Output::Keys(output) => self.execute_key_output(output),
            Output::KeyProbed(report) => self.finish_key_probe(report),
            Output::Node(effect) => self.execute_effect(effect),
            other => unreachable!("the driver cannot carry out {other:?}"),
        }
    }

    /// Counts and logs a packet or stream that is damaged, or does not belong to this cluster.
    fn record_rejection(&self, from: SocketAddr, reason: &Rejection) {
        let stats = &self.stats;
        let counters = &self.stats.counters;
        let counter = match reason {
            // A gateway that this host no longer uses keeps relaying for some minutes. That is not logged.
            Rejection::NotFromGateway => {
                increment(&counters.datagrams_refused);
                return;
            }
            Rejection::Datagram(Unopened::Label(_)) => {
                increment(&counters.datagrams_mislabelled);
                stats.log_other_cluster(reason, from);
                return;
            }
            Rejection::StreamFraming(Unreadable::OtherLabel(_)) => {
                increment(&counters.streams_mislabelled);
                stats.log_other_cluster(reason, from);
                return;
            }
            Rejection::StreamFraming(_) | Rejection::StreamEncryption(_) | Rejection::StreamMalformed(_) => {
                super::streams::record_refused_stream(stats, from, reason);
                return;
            }
            Rejection::Datagram(Unopened::Sealed(_)) => &counters.datagrams_undecryptable,
            Rejection::Datagram(Unopened::Stale(_)) => &counters.datagrams_stale,
            _ => &counters.datagrams_refused,
        };

        increment(counter);
        stats.record_rejection(reason, from);
    }

    /// Notifies subscribers of changes that have no event: the node's address, silent changes of the member
    /// list, and missed user events.
    fn wake_subscribers(&mut self) {
        let node = self.endpoint.node();
        let address = OwnAddress::of(node);
        self.address
            .send_if_modified(|known| std::mem::replace(known, address) != address);

        let silent = node.silent_changes();
        if std::mem::replace(&mut self.last_eventless_change_count, silent) != silent {
            for subscriber in &self.event_subscribers {
                subscriber.wake();
            }
        }

        let missed = node.missed_events() - self.reported_missed_events;
        if missed > 0 {
            self.reported_missed_events += missed;
            for subscriber in &self.event_subscribers {
                subscriber.add_lost(missed);
            }
        }
    }

    pub(super) fn execute_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Event(event) => {
                self.stream_limiter.handle_event(&event, self.endpoint.node());
                if let Some(recorder) = &mut self.recorder {
                    recorder.note_event(&event);
                }
                self.publish(event);
            }
            Effect::QueryUpdate(update) => self.pending_calls.handle_query_update(update),
            Effect::Answer { id, answer } => self.pending_calls.finish_command(id, answer),
            Effect::Keyring { .. } => unreachable!("the endpoint manages its keys"),
            Effect::LookUp(names) => {
                if let Some(resolver) = &self.name_resolver {
                    // The node sends another request only after the result of the last, so the channel has
                    // room. An error means that the agent is stopping.
                    let _ = resolver.try_send(names);
                }
            }
            Effect::JoinFailed { reason, again } => self.handle_join_failure(&reason, again),
            Effect::Record(record) => {
                if let Some(recorder) = &mut self.recorder {
                    recorder.note(with_unix_time(record));
                }
            }
            Effect::Commit(commit) => {
                if let Some(recorder) = &mut self.recorder {
                    if !self.endpoint.node().snapshot_keeps_old_key() {
                        recorder.note_keyring(self.endpoint.installed_keyring());
                    }
                    let has_key = self.endpoint.installed_keyring().is_some();
                    recorder.encrypts =
                        Some(has_key && self.endpoint.encryption_step() != EncryptionStep::Decrypts);
                    recorder.commit(commit);
                }
            }
            Effect::LostName => self.stop_reason = Some(StopReason::LostNameConflict),
        }
    }

    fn publish(&mut self, event: Arc<Event>) {
        let lost = queue::publish(&mut self.event_subscribers, &event);
        for _ in 0..lost {
            increment(&self.stats.counters.events_dropped);
            self.stats
                .log_warning(format_args!("dropped an event for a subscriber that is too slow"));
        }
    }

    fn handle_join_failure(&mut self, reason: &str, again: Option<Duration>) {
        let Some(again) = again else {
            error!(target: "agent", "maximum retry join attempts made, exiting");
            self.stop_reason = Some(StopReason::JoinAttemptsExhausted);
            return;
        };

        let nanos = i64::try_from(again.as_nanos()).unwrap_or(i64::MAX);
        // The first line suffices, because the errors of all addresses are already in the log.
        let reason = reason.lines().next().unwrap_or_default().trim_end_matches(':');
        warn!(target: "agent", "Join failed: {reason}, retrying in {}", go::Duration { nanos });
    }
}

/// Converts a record's monotonic time to Unix time, so that it stays meaningful in the snapshot after a
/// restart.
fn with_unix_time(record: Record) -> Record {
    match record {
        Record::Member(member) => Record::Member(MemberRecord {
            since: clock::to_unix(member.since),
            listed_since: member.listed_since.map(clock::to_unix),
            ..member
        }),
        Record::Install(install) => Record::Install(InstallRecord {
            recorded_at: clock::to_unix(install.recorded_at),
            ..install
        }),
        Record::KeyHolder(holder) => Record::KeyHolder(KeyHolder {
            since: clock::to_unix(holder.since),
            ..holder
        }),
        record => record,
    }
}
