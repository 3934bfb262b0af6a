//! Delays outgoing messages until the clocks in them are on disk, so that after a crash no clock is lower
//! than a value that peers have seen. The clocks (`Marks`) are the incarnation and the Lamport clocks.
//!
//! After a restart, a node must continue above all clock values that it has sent. It could store higher
//! values in advance, but then a crash would leave a gap. Members that join through the restarted node ignore
//! events older than its clock, so they would lose every event within the gap. Gaps would also use up the
//! window in which duplicate events are recognised. So the node stores its exact clocks, and messages that
//! contain them wait for the disk. Such waits are rare and short: datagrams wait only for clock values that
//! this node has broadcast itself, and streams (push/pulls) also for values that it has received.
//!
//! The node sends its store (the snapshot) commits, numbered from 1. A commit covers the records (state
//! changes) since the last commit, and carries the current clocks. Each held output has the number of the
//! commit that it waits for. A disk that is slow or fails delays the output only once, for
//! [`DISK_WAIT_TIMEOUT`].

use std::collections::VecDeque;
use std::time::Duration;

use tracing::warn;

use super::deferred::DeferredCommit;
use super::optional::OptionalCommits;
use super::{CommandId, Effect, StoreStatus, StreamId};
use crate::outbox::Outbox;
use crate::serf::Answer;
use crate::serf::memory::{Commit, InstallRecord, Marks, Record};
use crate::serf::{Outgoing, Packet};
use crate::time::Time;

/// The longest time for which output waits for the disk. This is well below a probe's timeout, so that a slow
/// disk does not make this node look failed.
const DISK_WAIT_TIMEOUT: Duration = Duration::from_millis(250);

/// The maximum number of datagrams and stream messages that may wait for the disk. If it is exceeded, all are
/// sent at once.
pub const HELD_OUTPUT: usize = 4096;

/// The shortest time between two warnings about a slow disk.
const SLOW_DISK_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Holds back output until its clocks are stored, and decides when to send the store a commit.
#[derive(Debug)]
pub(super) struct OutputHold {
    /// True if the node has a store. Without a store no output waits, and there are no commits.
    has_store: bool,
    now: Time,
    /// The number of the last commit.
    last_commit: u64,
    /// The current clocks.
    clocks: Marks,
    /// The number of the commit that stores `marks`: the last commit or the next.
    clocks_commit: u64,
    /// The highest clock values that this node has broadcast.
    broadcast_clocks: Marks,
    /// The number of the commit that stores `announced`. Datagrams wait for it.
    broadcast_clocks_commit: u64,
    /// True if anything was recorded since the last commit.
    has_uncommitted_records: bool,
    deferred: DeferredCommit,
    optional: OptionalCommits,
    /// The number of live members.
    live_members: usize,
    /// True if the node is recording its full state for a rebuilt store, and not only changes.
    is_recording_full_state: bool,
    /// True if this node is leaving.
    is_leaving: bool,
    /// True if a commit has told the store that this node is leaving.
    is_leave_committed: bool,
    /// The store has been asked to flush all commits up to this number without delay.
    last_urgent_commit: u64,
    /// The highest commit for which the command of a user event waits.
    last_requested_flush: u64,
    /// All commits up to this number are on the disk.
    last_stored_commit: u64,
    /// The highest commit whose clocks were sent before they were stored, because the disk was slow.
    last_commit_sent_unstored: u64,
    disk: DiskState,
    datagrams: VecDeque<Held<Packet>>,
    streams: VecDeque<Held<Packet>>,
    /// The commands that complete once the node's state has been stored.
    commands: VecDeque<Held<CommandId>>,
    /// Output that has been released, and is ready for the driver.
    released: Outbox<Outgoing>,
    last_warning: Option<Time>,
}

/// The health of the store's disk. Output is held only while the disk keeps up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskState {
    Healthy,
    /// The disk was too slow. Output is not held until the disk has stored this commit.
    Behind(u64),
    /// The store accepts no records. Once it works again, it requests the node's full state.
    Failed,
}

/// An output or command that waits for a commit to be stored.
#[derive(Debug)]
struct Held<T> {
    commit: u64,
    since: Time,
    item: T,
}

impl OutputHold {
    /// Creates a hold for a node whose store already has the clocks `stored`.
    pub fn new(has_store: bool, stored: Marks, now: Time) -> Self {
        OutputHold {
            has_store,
            now,
            last_commit: 0,
            clocks: stored,
            clocks_commit: 0,
            broadcast_clocks: Marks::default(),
            broadcast_clocks_commit: 0,
            has_uncommitted_records: false,
            deferred: DeferredCommit::default(),
            optional: OptionalCommits::new(stored),
            live_members: 0,
            is_recording_full_state: false,
            is_leaving: false,
            is_leave_committed: false,
            last_urgent_commit: 0,
            last_requested_flush: 0,
            last_stored_commit: 0,
            last_commit_sent_unstored: 0,
            disk: DiskState::Healthy,
            datagrams: VecDeque::new(),
            streams: VecDeque::new(),
            commands: VecDeque::new(),
            released: Outbox::default(),
            last_warning: None,
        }
    }

    /// Records the time, the clocks and the number of live members after an input. Call this before passing
    /// the input's effects to [`OutputHold::filter`].
    pub fn update_after_input(&mut self, now: Time, marks: Marks, announced: Marks, live: usize) {
        self.now = now;
        self.live_members = live;
        if marks != self.clocks {
            self.deferred.schedule_for_clocks(now, self.clocks, marks);
            self.clocks = marks;
            self.clocks_commit = self.last_commit + 1;
        }
        if announced != self.broadcast_clocks {
            self.broadcast_clocks = announced;
            self.broadcast_clocks_commit = self.clocks_commit;
            self.deferred.commit_now(now);
            self.optional.require();
        }
        if self.optional.deadline().is_some_and(|deadline| deadline <= now) {
            self.request_commit(now);
        }
        if self.hold_deadline().is_some_and(|deadline| deadline <= now) {
            self.give_up_on_slow_disk();
        }
    }

    /// Returns `output` if it can be executed at once, and otherwise holds it. A record that the store does
    /// not need is dropped, and one about another member is deferred until its commit.
    pub fn filter(&mut self, output: Outgoing) -> Option<Outgoing> {
        match output {
            Outgoing::Packet(packet) => self.filter_packet(packet).map(Outgoing::Packet),
            Outgoing::Effect(Effect::Record(record)) => {
                let record = self.filter_record(record)?;
                Some(Effect::Record(record).into())
            }
            other => Some(other),
        }
    }

    fn filter_packet(&mut self, packet: Packet) -> Option<Packet> {
        let (queue, required_commit) = match packet {
            Packet::Send { .. } => (&mut self.datagrams, self.broadcast_clocks_commit),
            Packet::Exchange { .. } | Packet::Reply { .. } => (&mut self.streams, self.clocks_commit),
        };
        if !self.has_store || required_commit <= self.last_stored_commit {
            return Some(packet);
        }

        if self.disk != DiskState::Healthy {
            // Peers are about to see this clock, so do not defer its commit like changes to other members.
            self.deferred.commit_now(self.now);
            self.last_commit_sent_unstored = self.last_commit_sent_unstored.max(required_commit);
            return Some(packet);
        }

        queue.push_back(Held {
            commit: required_commit,
            since: self.now,
            item: packet,
        });
        if self.held_count() > HELD_OUTPUT {
            self.give_up_on_slow_disk();
        }
        None
    }

    /// Requeues messages that were already released once, and have since waited for a route.
    pub fn requeue_released(&mut self, messages: Vec<Packet>) {
        self.released.extend(messages.into_iter().map(Outgoing::Packet));
    }

    /// The next output that has been released.
    pub fn poll_released(&mut self) -> Option<Outgoing> {
        self.released.pop_front()
    }

    /// Like [`OutputHold::poll_commit`], but precedes a commit with a new number by the record of `install`, and decides
    /// whether it is optional. `max_lag` says how far the stored query clock may fall behind.
    pub fn poll_commit_with(
        &mut self,
        install: impl FnOnce() -> InstallRecord,
        max_lag: impl FnOnce() -> u64,
    ) -> Option<Effect> {
        let last_commit = self.last_commit;
        let mut commit = match self.poll_commit()? {
            Effect::Commit(commit) if commit.number != last_commit => commit,
            other => return Some(other),
        };

        // While the disk is behind, messages leave without waiting for their commit.
        if commit.hurry || self.disk != DiskState::Healthy {
            self.optional.require();
        }
        let install = install();
        commit.is_optional = self
            .optional
            .finish_commit(self.now, commit.marks, install, max_lag);
        self.released.push_back(Effect::Commit(commit).into());
        Some(Effect::Record(Record::Install(install)))
    }

    /// The next commit for the store, preceded by its deferred records. Call this after all effects have gone
    /// through [`OutputHold::filter`].
    ///
    /// A commit covers the records since the last commit. Without new records, it repeats the last number and
    /// only requests an immediate flush, because output has begun to wait for that commit.
    fn poll_commit(&mut self) -> Option<Effect> {
        if !self.is_recording() {
            return None;
        }
        let hurry = self.last_awaited_commit() > self.last_urgent_commit
            || self.is_leaving != self.is_leave_committed;
        if !hurry && self.deferred.due().is_none_or(|due| due > self.now) {
            return None;
        }

        if let Some(record) = self.deferred.pop() {
            return Some(Effect::Record(record));
        }
        self.deferred.mark_committed(self.live_members);
        if !hurry && self.next_commit() == self.last_commit {
            return None;
        }

        self.last_commit = self.next_commit();
        if hurry {
            self.last_urgent_commit = self.last_commit;
        }
        self.has_uncommitted_records = false;
        self.is_recording_full_state = false;
        self.is_leave_committed = self.is_leaving;
        Some(Effect::Commit(Commit {
            number: self.last_commit,
            marks: self.clocks,
            left: self.is_leaving,
            hurry,
            is_optional: false,
        }))
    }

    /// Handles a status report from the store. On [`StoreStatus::WantsEverything`], the caller must record the
    /// node's full state.
    pub fn handle_store(&mut self, status: StoreStatus) {
        match status {
            StoreStatus::Stored(commit) => {
                self.last_stored_commit = self.last_stored_commit.max(commit);
                if matches!(self.disk, DiskState::Behind(until) if until <= self.last_stored_commit) {
                    self.disk = DiskState::Healthy;
                }
                let stored = self.last_stored_commit;
                if stored >= self.last_commit {
                    self.optional.stop_waiting();
                }
                for queue in [&mut self.datagrams, &mut self.streams] {
                    while let Some(held) = queue.pop_front_if(|held| held.commit <= stored) {
                        self.released.push_back(held.item.into());
                    }
                }
                while let Some(held) = self.commands.pop_front_if(|held| held.commit <= stored) {
                    self.released.push_back(done_answer(held.item));
                }
            }
            StoreStatus::Fails => {
                self.disk = DiskState::Failed;
                self.release_all();
            }
            StoreStatus::WantsEverything => {
                self.is_recording_full_state = true;
                self.deferred = DeferredCommit::default();
                self.deferred.commit_now(self.now);
                self.disk = DiskState::Behind(self.next_commit());
                self.release_all();
            }
        }
    }

    /// True if there is a store, and it lacks part of the node's current state.
    fn has_unstored_state(&self) -> bool {
        self.has_store && self.next_commit() > self.last_stored_commit
    }

    /// Completes `command` once the node's current state has been stored. If it already is, or the store is
    /// missing, slow or failing, the command completes at once.
    pub fn complete_when_stored(&mut self, command: CommandId) {
        let required_commit = self.next_commit();
        self.deferred.commit_now(self.now);
        if !self.has_unstored_state() || self.disk != DiskState::Healthy {
            self.released.push_back(done_answer(command));
            return;
        }
        self.commands.push_back(Held {
            commit: required_commit,
            since: self.now,
            item: command,
        });
    }

    /// Holds the next datagrams until the node's current state has been stored.
    pub fn hold_datagrams_until_stored(&mut self) {
        self.broadcast_clocks_commit = self.next_commit();
    }

    /// Commits at once, even if no record or clock has changed.
    pub fn request_commit(&mut self, now: Time) {
        self.has_uncommitted_records = true;
        self.deferred.commit_now(now);
        self.optional.require();
        self.optional.stop_waiting();
    }

    /// Commits at once, and asks the store to flush without delay. Returns the number of that commit, which also covers
    /// the records of the current input.
    pub fn request_flush(&mut self, now: Time) -> u64 {
        self.request_commit(now);
        self.last_requested_flush = self.next_commit();
        self.last_requested_flush
    }

    /// All commits up to this number are on the disk.
    pub fn last_stored_commit(&self) -> u64 {
        self.last_stored_commit
    }

    /// Records that the node is leaving gracefully. From then on, changes to other members are not stored,
    /// because a rejoin after a restart needs the members from before the leave.
    pub fn begin_leave(&mut self) {
        self.is_leaving = true;
    }

    /// Drops the held messages for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&Packet) -> bool) {
        for queue in [&mut self.datagrams, &mut self.streams] {
            queue.retain(|held| keep(&held.item));
        }
    }

    /// Returns true if a reply on this stream is being held.
    pub fn holds_reply(&self, stream: StreamId) -> bool {
        let is_it = |held: &Held<Packet>| matches!(held.item, Packet::Reply { id, .. } if id == stream);
        self.streams.iter().any(is_it)
    }

    /// Returns true if the node has a store that accepts records.
    pub fn is_recording(&self) -> bool {
        self.has_store && self.disk != DiskState::Failed
    }

    /// Returns true if the disk keeps up and every clock value that was sent is stored, so a restart cannot
    /// lose one.
    pub fn are_sent_clocks_stored(&self) -> bool {
        self.has_store
            && self.disk == DiskState::Healthy
            && self.last_commit_sent_unstored <= self.last_stored_commit
    }

    /// The time when [`OutputHold::update_after_input`] must be called again.
    pub fn deadline(&self) -> Option<Time> {
        let commit = if self.is_recording() {
            self.deferred.due()
        } else {
            None
        };
        [commit, self.hold_deadline(), self.optional.deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// The time when the oldest held entry will have waited for [`DISK_WAIT_TIMEOUT`].
    fn hold_deadline(&self) -> Option<Time> {
        let firsts = [
            self.datagrams.front().map(|held| held.since),
            self.streams.front().map(|held| held.since),
            self.commands.front().map(|held| held.since),
        ];
        firsts
            .into_iter()
            .flatten()
            .min()
            .map(|since| since + DISK_WAIT_TIMEOUT)
    }

    /// The number of held datagrams, stream messages and commands.
    pub fn held_count(&self) -> usize {
        self.datagrams.len() + self.streams.len() + self.commands.len()
    }

    /// The number of the commit that covers the node's current state: the last one if nothing has changed
    /// since.
    fn next_commit(&self) -> u64 {
        let has_changes = self.has_uncommitted_records
            || self.is_recording_full_state
            || self.is_leaving != self.is_leave_committed;
        self.clocks_commit.max(self.last_commit + u64::from(has_changes))
    }

    /// The highest commit that any held entry or user event waits for.
    fn last_awaited_commit(&self) -> u64 {
        let lasts = [
            self.datagrams.back().map(|held| held.commit),
            self.streams.back().map(|held| held.commit),
            self.commands.back().map(|held| held.commit),
        ];
        lasts
            .into_iter()
            .flatten()
            .fold(self.last_requested_flush, u64::max)
    }

    /// Adds a record to the next commit if the store needs it. Returns the record unless it is dropped or deferred.
    fn filter_record(&mut self, record: Record) -> Option<Record> {
        let is_about_member = matches!(
            record,
            Record::Member(_) | Record::ForgetMember(_) | Record::KeyHolder(_) | Record::ForgetKeyHolder(_)
        );
        let is_deferred = is_about_member && !self.is_recording_full_state;
        if self.disk == DiskState::Failed || (is_deferred && self.is_leaving) {
            return None;
        }
        self.has_uncommitted_records = true;
        self.optional.note_record(&record);
        if is_deferred {
            self.deferred.push(self.now, record);
            return None;
        }
        self.deferred.commit_now(self.now);
        Some(record)
    }

    /// Gives up waiting for a slow disk: releases all held output, and holds none until the disk has caught
    /// up.
    fn give_up_on_slow_disk(&mut self) {
        // The disk would never catch up with an optional commit.
        if self.optional.deadline().is_some() {
            self.request_commit(self.now);
        }
        self.disk = DiskState::Behind(self.next_commit());
        self.deferred.commit_now(self.now);
        self.release_all();
        let is_due = |last: Time| self.now.since(last) >= SLOW_DISK_WARNING_INTERVAL;
        if self.last_warning.is_none_or(is_due) {
            self.last_warning = Some(self.now);
            warn!(target: "memberlist", "the snapshot's disk is slow: sending messages before their clocks are stored");
        }
    }

    fn release_all(&mut self) {
        let packets = self.datagrams.drain(..).chain(self.streams.drain(..));
        self.released.extend(packets.map(|held| held.item.into()));
        self.released
            .extend(self.commands.drain(..).map(|held| done_answer(held.item)));
    }
}

fn done_answer(id: CommandId) -> Outgoing {
    Outgoing::Effect(Effect::Answer {
        id,
        answer: Answer::Done,
    })
}

#[cfg(test)]
mod tests;
