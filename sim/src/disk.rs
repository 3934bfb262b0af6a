//! The disk of a host. It stores the records of the node, and decides which of them a crash leaves.
//!
//! The node's commits wait in memory until a flush writes them to the disk, as they do in an agent. If output
//! waits for the flush, it begins at once. Otherwise it begins 100 ms after the last flush. A crash loses the
//! waiting commits. A flush that is under way at a crash may succeed or not. An optional commit begins no flush,
//! unless the host's handlers have got one of its queries.

mod contents;

use std::collections::VecDeque;
use std::time::Duration;

use rand::RngExt;

use super::HostId;
use super::event::QueuedEvent;
use super::net::Net;
pub(super) use contents::CommonMembers;
use contents::Contents;
use fyrd_core::node::StoreStatus;
use fyrd_core::node::memory::{
    Commit, EarlyEvent, EventRole, Marks, MemberRecord, PersistedState, Record, SeenEvent,
};
use fyrd_core::time::Time;

/// Shortest time between two flushes while no output waits for one.
const SNAPSHOT_FLUSH: Duration = Duration::from_millis(100);

/// The behaviour of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// Every commit is stored at once.
    Swift,
    /// Each flush takes this time.
    Slow(Duration),
    /// No flush ends.
    Hangs,
    /// The disk refuses all writes. Once it works again, the store starts empty.
    Fails,
}

/// The store of a node, on a simulated disk.
#[derive(Debug)]
pub(super) struct Store {
    disk: Disk,
    /// The records on the disk.
    contents: Contents,
    /// The clocks of the last commit that was flushed.
    flushed: Marks,
    /// True if the node was leaving at the last commit that was flushed.
    left: bool,
    /// The former members of a node that left and does not rejoin. They stay on disk, with the leave, until the node
    /// meets another member.
    former_members: Vec<MemberRecord>,
    /// The records since the last commit.
    uncommitted: Vec<Record>,
    /// The commits that are not on the disk yet, oldest first.
    waiting: VecDeque<Batch>,
    /// The number of the last commit.
    last: u64,
    /// True if the next commit replaces the whole content of the disk.
    replaces_all: bool,
    last_flush: Time,
    last_write: Option<Time>,
    flush_state: FlushState,
    /// The number of events that listeners had received at the last commit that was flushed.
    delivered_events: usize,
    notifications: VecDeque<StoreStatus>,
}

/// A commit with its records.
#[derive(Debug)]
struct Batch {
    commit: Commit,
    records: Vec<Record>,
    replaces_all: bool,
    /// False if the batch only waits for the flush of a later one.
    is_required: bool,
    /// The number of events that listeners had received at the time of the commit.
    delivered_events: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlushState {
    Idle,
    Due(Time),
    Flushing { until: u64, done: Time },
}

impl Default for Store {
    fn default() -> Self {
        Store {
            disk: Disk::Swift,
            contents: Contents::default(),
            flushed: Marks::default(),
            left: false,
            former_members: Vec::new(),
            uncommitted: Vec::new(),
            waiting: VecDeque::new(),
            last: 0,
            replaces_all: false,
            last_flush: Time::ZERO,
            last_write: None,
            flush_state: FlushState::Idle,
            delivered_events: 0,
            notifications: VecDeque::new(),
        }
    }
}

impl Store {
    /// The behaviour of the disk.
    pub fn disk(&self) -> Disk {
        self.disk
    }

    /// The clocks of the last commit that was flushed.
    #[cfg(feature = "campaign")]
    pub fn flushed(&self) -> Marks {
        self.flushed
    }

    /// The number of events that listeners had received at the last commit that was flushed.
    pub fn delivered_events(&self) -> usize {
        self.delivered_events
    }

    /// Stores the members that a host knows from the start.
    pub fn share(&mut self, members: CommonMembers, own_name: &str) {
        self.contents.share(members, own_name);
    }

    pub fn persisted_state(&self) -> PersistedState {
        self.contents.persisted_state()
    }

    /// Returns true if the last run ended with a graceful leave. Resets this value, because the next run has
    /// begun.
    pub fn take_leave(&mut self) -> bool {
        std::mem::take(&mut self.left)
    }

    /// Keeps these members on disk although the node has not loaded them, as the agent's snapshot does.
    pub fn keep_former_members(&mut self, members: Vec<MemberRecord>) {
        self.left = !members.is_empty();
        self.former_members = members;
    }

    /// Removes the members, the user events and the record of a leave, as an agent does with a snapshot of another name.
    pub fn disown(&mut self) {
        for record in self.persisted_state().begin_new_install() {
            self.contents.apply(record);
        }
        self.left = false;
    }

    /// Keeps only the members and the clocks, and raises the floors to the clocks, as the import of Serf's snapshot does.
    pub fn convert_to_serf(&mut self) {
        let stored = self.persisted_state();
        self.contents = Contents::default();
        for member in stored.members {
            self.contents.apply(Record::Member(member));
        }

        self.flushed = Marks {
            event_floor: stored.marks.event,
            query_floor: stored.marks.query,
            ..stored.marks
        };
        self.contents.mark(self.flushed);
    }

    /// Drops the stamps, the senders and the install, as Fyrd 0.2.0 does.
    pub fn convert_to_fyrd_020(&mut self) {
        let stored = self.persisted_state();
        self.flushed.event_floor = stored.event_floor();
        self.contents = Contents::default();
        self.contents.mark(self.flushed);

        let events = stored.events.into_iter().map(|event| SeenEvent {
            stamp: 0,
            sender: None,
            role: EventRole::Received,
            ..event
        });
        let early_events = stored
            .early_events
            .into_iter()
            .map(|event| EarlyEvent { stamp: 0, ..event });
        let records = (stored.members.into_iter().map(Record::Member))
            .chain(events.map(Record::Event))
            .chain(early_events.map(Record::EarlyEvent))
            .chain(stored.queries.into_iter().map(Record::Query));
        for record in records {
            self.contents.apply(record);
        }
    }

    /// The time of day at which the node last wrote to this store.
    pub fn last_write(&self) -> Option<Time> {
        self.last_write
    }

    /// Takes the notifications that the node has not received yet.
    pub fn take_notifications(&mut self) -> VecDeque<StoreStatus> {
        std::mem::take(&mut self.notifications)
    }

    /// Loses the content of the disk without telling the node.
    #[cfg(feature = "campaign")]
    pub fn erase(&mut self) {
        self.contents = Contents::default();
    }

    pub fn note(&mut self, record: Record) {
        if let Record::Install(install) = &record {
            self.last_write = Some(install.recorded_at);
        }
        if matches!(record, Record::Member(_)) {
            for member in std::mem::take(&mut self.former_members) {
                self.note(Record::ForgetMember(member.facts.name.clone()));
            }
        }
        if self.disk != Disk::Fails {
            self.uncommitted.push(record);
        }
    }

    /// Changes the behaviour of the disk. Its content stays.
    pub fn set_disk(&mut self, net: &mut Net, id: HostId, disk: Disk) {
        let before = std::mem::replace(&mut self.disk, disk);
        if disk == Disk::Fails || before == Disk::Fails {
            self.uncommitted.clear();
            self.waiting.clear();
            self.flush_state = FlushState::Idle;
            self.replaces_all = disk != Disk::Fails;
            if self.replaces_all {
                self.uncommitted
                    .extend(self.former_members.iter().cloned().map(Record::Member));
            }
            self.notifications.push_back(if self.replaces_all {
                StoreStatus::WantsEverything
            } else {
                StoreStatus::Fails
            });
        } else if disk == Disk::Swift {
            self.flush_up_to(net.now, u64::MAX);
        } else {
            // The flush that hung has failed, so it is planned again.
            if before == Disk::Hangs {
                self.flush_state = FlushState::Idle;
            }
            self.plan_flush(net, id, true);
        }
    }

    /// Takes a commit. `delivered_events` is the number of events that listeners have received. Returns true if the
    /// commit was stored at once.
    pub fn take(&mut self, net: &mut Net, id: HostId, mut commit: Commit, delivered_events: usize) -> bool {
        if self.disk == Disk::Fails {
            return false;
        }

        commit.left |= !self.former_members.is_empty();
        // A repeated commit number brings no new records. It only signals that output is waiting for the flush.
        if commit.number != self.last {
            self.last = commit.number;
            self.waiting.push_back(Batch {
                commit,
                records: std::mem::take(&mut self.uncommitted),
                replaces_all: std::mem::take(&mut self.replaces_all),
                is_required: false,
                delivered_events,
            });
        }
        if commit.is_optional {
            return false;
        }
        if let Some(last) = self.waiting.back_mut() {
            last.is_required = true;
        }

        if self.disk == Disk::Swift {
            self.flush_up_to(net.now, u64::MAX);
            return true;
        }
        self.plan_flush(net, id, commit.hurry);
        false
    }

    fn plan_flush(&mut self, net: &mut Net, id: HostId, hurry: bool) {
        let at = if hurry {
            net.now
        } else {
            net.now.max(self.last_flush + SNAPSHOT_FLUSH)
        };
        let is_planned = match self.flush_state {
            FlushState::Idle => !self.waiting.iter().any(|batch| batch.is_required),
            FlushState::Due(due) => due <= at,
            FlushState::Flushing { .. } => true,
        };
        if !is_planned {
            self.flush_state = FlushState::Due(at);
            net.event_queue.set(at, QueuedEvent::Disk(id));
        }
    }

    /// Begins and ends the flushes that are due. Returns true if a flush has ended.
    pub fn advance_flush(&mut self, net: &mut Net, id: HostId) -> bool {
        match (self.flush_state, self.disk) {
            (FlushState::Due(at), Disk::Slow(takes)) if at <= net.now => {
                if let Some(last) = self.waiting.back() {
                    let until = last.commit.number;
                    let done = net.now + takes;
                    self.flush_state = FlushState::Flushing { until, done };
                    net.event_queue.set(done, QueuedEvent::Disk(id));
                }
                false
            }
            (FlushState::Flushing { until, done }, Disk::Slow(_)) if done <= net.now => {
                self.flush_up_to(net.now, until);
                let hurry = self.waiting.iter().any(|batch| batch.commit.hurry);
                self.plan_flush(net, id, hurry);
                true
            }
            _ => false,
        }
    }

    /// Stores the waiting commits up to the number `last`.
    fn flush_up_to(&mut self, now: Time, last: u64) {
        while let Some(batch) = self.waiting.pop_front_if(|batch| batch.commit.number <= last) {
            if batch.replaces_all {
                self.contents = Contents::default();
            }
            for record in batch.records {
                self.contents.apply(record);
            }
            self.contents.mark(batch.commit.marks);
            self.flushed = batch.commit.marks;
            self.left = batch.commit.left;
            self.delivered_events = batch.delivered_events;
            self.notifications
                .push_back(StoreStatus::Stored(batch.commit.number));
        }
        self.flush_state = FlushState::Idle;
        self.last_flush = now;
    }

    /// Handles a crash of the host. All state that is not on the disk is lost.
    pub fn crash(&mut self, net: &mut Net) {
        if let FlushState::Flushing { until, .. } = self.flush_state
            && net.rng.random()
        {
            self.flush_up_to(net.now, until);
        }
        self.uncommitted.clear();
        self.waiting.clear();
        self.notifications.clear();
        self.flush_state = FlushState::Idle;
        self.last = 0;
        self.replaces_all = false;
        if self.disk == Disk::Fails {
            self.notifications.push_back(StoreStatus::Fails);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{World, WorldConfig};
    use fyrd_core::serf::{Answer, Command};

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn event(name: &str) -> Command {
        Command::UserEvent {
            name: name.to_owned(),
            payload: Vec::new(),
            coalesce: false,
        }
    }

    fn stored_events(world: &World, id: HostId) -> usize {
        world.hosts[id.0].store.persisted_state().events.len()
    }

    /// Two joined nodes with snapshots.
    fn pair() -> (World, HostId, HostId) {
        let mut world = World::new(WorldConfig::new(3));
        let [one, other] = ["n0", "n1"].map(|name| world.add_with(name, |config| config.records = true));
        world.join_without_replay(other, one);
        assert!(world.run_until(ms(5000), |world| world.all_alive(&[one, other])));
        world.run_for(ms(2000));
        (world, one, other)
    }

    #[test]
    fn a_crash_loses_unflushed_records_and_no_others() {
        let (mut world, one, other) = pair();
        world.set_disk(one, Disk::Slow(ms(20)));
        world.command(one, event("first"));
        world.run_for(ms(60));
        assert_eq!(stored_events(&world, one), 1);
        assert!(world.run_until(ms(1000), |world| world.host(other).user_events().len() == 1));

        world.run_for(ms(2000));
        world.set_disk(one, Disk::Hangs);
        world.command(one, event("second"));
        // The next gossip round is due within 200 ms, and then waits 250 ms for the disk.
        world.run_for(ms(240));
        // No other host has the event, so none will mistake the next one with this Lamport time for a duplicate.
        assert_eq!(world.host(other).user_events().len(), 1);

        world.crash(one);
        assert_eq!(stored_events(&world, one), 1);
        // Two joins and the first event are stored.
        assert_eq!(world.host(one).forgotten.first(), Some(&(3..4)));

        world.set_disk(one, Disk::Swift);
        world.start(one);
        assert_eq!(world.node(one).stats().event_time, 2);
        world.command(one, event("third"));
        assert!(world.run_until(ms(30_000), |world| world.host(other).user_events().len() == 2));
        assert_eq!(world.host(other).user_events()[1].0, "third");
    }

    #[test]
    fn a_hung_disk_delays_output_once_and_a_slow_disk_delays_replies() {
        let (mut world, one, other) = pair();
        world.set_disk(one, Disk::Hangs);
        world.command(one, event("first"));
        world.run_for(ms(240));
        assert!(world.host(other).user_events().is_empty() && world.node(one).vouches());
        assert!(world.run_until(ms(300), |world| world.host(other).user_events().len() == 1));
        assert!(!world.node(one).vouches());

        // From here on nothing waits, though the disk is still behind.
        world.command(one, event("second"));
        assert!(world.run_until(ms(240), |world| world.host(other).user_events().len() == 2));
        world.set_disk(one, Disk::Slow(ms(20)));
        world.run_for(ms(30));
        assert!(world.node(one).vouches());

        // A push/pull reply with unstored clocks also waits for the flush, and is then sent.
        world.set_disk(one, Disk::Slow(ms(100)));
        world.command(one, event("third"));
        let join = world.join_without_replay(other, one);
        world.run_for(ms(80));
        assert!(!world.host(other).answers.contains_key(&join));
        assert!(world.run_until(ms(200), |world| world.host(other).answers.contains_key(&join)));
        let (_, answer) = &world.host(other).answers[&join];
        assert_matches!(answer, Answer::Joined { contacted: 1, .. });
    }

    #[test]
    fn a_recovered_disk_stores_the_records_made_while_it_was_failing() {
        let (mut world, one, _) = pair();
        world.command(one, event("first"));
        world.set_disk(one, Disk::Fails);
        world.command(one, event("second"));
        assert_eq!(stored_events(&world, one), 1);
        assert!(!world.node(one).vouches());

        world.set_disk(one, Disk::Slow(ms(20)));
        world.run_for(ms(10));
        assert_eq!(
            stored_events(&world, one),
            1,
            "the old store counts until the new one is written"
        );
        world.run_for(ms(200));
        assert_eq!(stored_events(&world, one), 2);
        assert!(world.node(one).vouches());
        assert_eq!(world.hosts[one.0].store.persisted_state().members.len(), 1);
    }

    #[test]
    fn the_settle_command_returns_once_records_are_stored_or_after_250_ms() {
        let (mut world, one, _) = pair();
        world.set_disk(one, Disk::Slow(ms(50)));
        world.command(one, event("first"));
        let settle = world.command(one, Command::Settle);
        let answered = move |world: &World| world.host(one).answers.contains_key(&settle);
        world.run_for(ms(40));
        assert!(!answered(&world));
        world.run_for(ms(20));
        assert!(answered(&world) && stored_events(&world, one) == 1);

        world.set_disk(one, Disk::Hangs);
        world.command(one, event("second"));
        let settle = world.command(one, Command::Settle);
        let answered = move |world: &World| world.host(one).answers.contains_key(&settle);
        world.run_for(ms(249));
        assert!(!answered(&world));
        world.run_for(ms(2));
        assert!(answered(&world));
    }
}
