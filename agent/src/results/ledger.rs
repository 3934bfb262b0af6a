//! Records the results of this host's handlers for the recent user events, in memory and in the snapshot.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tokio::sync::watch;

use fyrd_core::serf::{Event, EventId};
use fyrd_runtime::clock;
use fyrd_runtime::snapshot::{Backlog, Edit, EventResult, HandlerIdentity, Outcome, RunResult};

/// The number of events whose results are kept: twice the Lamport times of a push/pull.
const RESULTS_MAX: usize = 1024;

/// The limit for the memory of all results.
const RESULTS_BYTES_MAX: usize = 768 << 10;

/// The memory of a result in the ledger's tables and the snapshot's, and of a run besides its strings.
const EVENT_OVERHEAD_BYTES: usize = 256;
const RUN_OVERHEAD_BYTES: usize = 160;

/// The results of the recent user events on this host.
#[derive(Debug, Default)]
pub struct Ledger {
    node_name: String,
    table: RefCell<Table>,
    backlog: OnceCell<Backlog>,
    changes: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Table {
    /// The results in the order of their events' arrival.
    by_number: BTreeMap<u64, Arc<EventResult>>,
    numbers: HashMap<EventId, u64>,
    bytes: usize,
    /// No result from this Lamport time on has been evicted.
    complete_from: u64,
}

impl Ledger {
    pub fn new(node_name: &str) -> Ledger {
        Ledger {
            node_name: node_name.to_owned(),
            ..Ledger::default()
        }
    }

    /// Loads the results in this snapshot, and stores all further ones there. Unfinished runs count as lost until they are
    /// resumed.
    pub fn attach(&self, backlog: Backlog) {
        let stored = self.backlog.get_or_init(|| backlog).edit(|edit| edit.results());
        for (number, mut result) in stored {
            if result.runs.iter().any(|run| run.outcome.is_open()) {
                Arc::make_mut(&mut result)
                    .runs
                    .iter_mut()
                    .for_each(end_with_last_agent);
            }
            self.table.borrow_mut().insert(number, result);
        }
    }

    /// Records an event with the handlers that match it, instead of any earlier ones.
    pub fn begin(&self, event: &Event, runs: Vec<RunResult>) {
        let Event::User {
            ltime, name, origin, ..
        } = event
        else {
            return;
        };
        // A run that an older release has stored lacks the ID.
        if origin.id == EventId::default() {
            return;
        }
        if let Some(number) = self.number_of(event) {
            self.change(number, |result| result.runs = runs);
            return;
        }

        let number = self
            .table
            .borrow()
            .by_number
            .last_key_value()
            .map_or(0, |(last, _)| last + 1);
        let result = EventResult {
            event: origin.id.0,
            holds: Vec::new(),
            is_own: origin.sender.as_deref() == Some(&self.node_name),
            late: clock::now().since(origin.sent_at).as_secs(),
            ltime: *ltime,
            name: name.clone(),
            runs,
            stamp: origin.stamp,
        };
        self.put(number, result);
    }

    /// Replaces a run of the handler with this label, or adds one. `from` has the outcomes that the replaced run may have,
    /// in the order of preference, because a handler can have several runs for one event.
    pub fn update(&self, event: &Event, label: &str, from: &[Outcome], run: RunResult) {
        let Some(number) = self.number_of(event) else {
            return;
        };
        self.change(number, |result| {
            let position = |outcome: &Outcome| {
                let mut runs = result.runs.iter();
                runs.position(|run| run.handler == label && run.outcome == *outcome)
            };
            match from.iter().find_map(position) {
                Some(index) => result.runs[index] = run,
                None => result.runs.push(run),
            }
        });
    }

    /// Records that a newer event has replaced this one.
    pub fn mark_coalesced(&self, event: &Event) {
        let Some(number) = self.number_of(event) else {
            return;
        };
        self.change(number, |result| {
            for run in result
                .runs
                .iter_mut()
                .filter(|run| run.outcome != Outcome::Excluded)
            {
                run.outcome = Outcome::Coalesced;
            }
        });
    }

    /// Keeps the host out of service until this handler succeeds for the event or a later one of its name, unless it has
    /// already succeeded for a newer one.
    pub fn hold(&self, event: &Event, handler: &HandlerIdentity) {
        let (Some(number), Event::User { name, origin, .. }) = (self.number_of(event), event) else {
            return;
        };
        let is_success = |run: &RunResult| run.handler == handler.label && run.outcome == Outcome::Ok;
        let supersedes = |other: &Arc<EventResult>| {
            other.name == *name && other.stamp > origin.stamp && other.runs.iter().any(is_success)
        };
        if self.table.borrow().by_number.values().any(supersedes) {
            return;
        }

        self.release(event, handler);
        if !self.is_held_by(handler, |held| held == name) {
            self.change(number, |result| result.holds.push(hold_key(handler)));
        }
    }

    /// Ends this handler's hold for the event, or for one of its name that was sent earlier.
    pub fn release(&self, event: &Event, handler: &HandlerIdentity) {
        let Event::User { name, origin, .. } = event else {
            return;
        };
        if let Some(holder) = self.holder(handler, |held| held == name) {
            self.change(holder, |result| {
                if result.stamp <= origin.stamp {
                    result.holds.retain(|key| *key != hold_key(handler));
                }
            });
        }
    }

    /// True if this handler keeps the host out of service, for an event whose name `is_wanted` selects.
    pub fn is_held_by(&self, handler: &HandlerIdentity, is_wanted: impl Fn(&str) -> bool) -> bool {
        self.holder(handler, is_wanted).is_some()
    }

    /// The results of the event with this ID.
    pub fn get(&self, id: EventId) -> Option<Arc<EventResult>> {
        let table = self.table.borrow();
        table.by_number.get(table.numbers.get(&id)?).cloned()
    }

    /// True if this host has handled an event that another host has sent before this cluster time. Its own events prove no
    /// membership, because it may have handled them before its first join.
    pub fn was_member_before(&self, stamp: u64) -> bool {
        let table = self.table.borrow();
        let mut results = table.by_number.values();
        results.any(|result| !result.is_own && result.stamp < stamp)
    }

    /// True if the results of an event with this Lamport time may have been evicted.
    pub fn may_have_evicted(&self, ltime: u64) -> bool {
        ltime < self.table.borrow().complete_from
    }

    /// A receiver that wakes at each change.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Wakes the subscribers.
    pub fn notify(&self) {
        self.changes.send_replace(());
    }

    fn number_of(&self, event: &Event) -> Option<u64> {
        let Event::User { origin, .. } = event else {
            return None;
        };
        self.table.borrow().numbers.get(&origin.id).copied()
    }

    fn holder(&self, handler: &HandlerIdentity, is_wanted: impl Fn(&str) -> bool) -> Option<u64> {
        let key = hold_key(handler);
        let table = self.table.borrow();
        let mut results = table.by_number.iter();
        let holder = results.find(|(_, result)| result.holds.contains(&key) && is_wanted(&result.name));
        holder.map(|(number, _)| *number)
    }

    fn change(&self, number: u64, change: impl FnOnce(&mut EventResult)) {
        let Some(old) = self.table.borrow().by_number.get(&number).cloned() else {
            return;
        };
        let mut new = EventResult::clone(&old);
        change(&mut new);
        if new != *old {
            self.put(number, new);
        }
    }

    fn put(&self, number: u64, result: EventResult) {
        let result = Arc::new(result);
        self.store(|edit| edit.put_result(number, Arc::clone(&result)));
        let mut table = self.table.borrow_mut();
        table.insert(number, result);
        while let Some(evicted) = table.evict() {
            self.store(|edit| edit.remove_result(evicted));
        }
        self.notify();
    }

    fn store(&self, change: impl FnOnce(&mut Edit<'_>)) {
        if let Some(backlog) = self.backlog.get() {
            backlog.edit(change);
        }
    }
}

impl Table {
    fn insert(&mut self, number: u64, result: Arc<EventResult>) {
        self.numbers.insert(EventId(result.event), number);
        self.bytes += size(&result);
        if let Some(old) = self.by_number.insert(number, result) {
            self.bytes -= size(&old);
        }
    }

    /// Removes the oldest result if there are too many, and returns its number. Those that hold the host go last.
    fn evict(&mut self) -> Option<u64> {
        if self.by_number.len() <= RESULTS_MAX && self.bytes <= RESULTS_BYTES_MAX {
            return None;
        }
        let mut older = self.by_number.iter().take(self.by_number.len() - 1);
        let unheld = older.find(|(_, result)| result.holds.is_empty());
        let (&number, _) = unheld.or(self.by_number.first_key_value())?;
        let evicted = self.by_number.remove(&number)?;
        self.numbers.remove(&EventId(evicted.event));
        self.bytes -= size(&evicted);
        self.complete_from = self.complete_from.max(evicted.ltime.saturating_add(1));
        Some(number)
    }
}

/// Depends on the command line alone, so that an edit of the filters or conditions ends no hold.
fn hold_key(handler: &HandlerIdentity) -> u64 {
    handler
        .digest
        .first_chunk()
        .copied()
        .map_or(0, u64::from_be_bytes)
}

fn size(result: &EventResult) -> usize {
    let of_run =
        |run: &RunResult| RUN_OVERHEAD_BYTES + run.handler.len() + run.reason.len() + run.output.len();
    EVENT_OVERHEAD_BYTES + result.name.len() + result.runs.iter().map(of_run).sum::<usize>()
}

fn end_with_last_agent(run: &mut RunResult) {
    let (outcome, reason) = match run.outcome {
        Outcome::Running => (Outcome::Interrupted, "the agent stopped during the run"),
        Outcome::Queued => (Outcome::Dropped, "not resumed after a restart"),
        _ => return,
    };
    run.outcome = outcome;
    run.reason = reason.to_owned();
}

#[cfg(test)]
mod tests {
    use fyrd_core::serf::Origin;

    use super::*;

    fn event(number: u32) -> Event {
        Event::User {
            ltime: number.into(),
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: false,
            origin: Origin {
                id: EventId(number),
                stamp: number.into(),
                ..Origin::default()
            },
        }
    }

    fn handler(digest: u8) -> HandlerIdentity {
        HandlerIdentity {
            digest: vec![digest; 32],
            label: "deploy".to_owned(),
        }
    }

    fn run(outcome: Outcome) -> RunResult {
        RunResult {
            handler: "deploy".to_owned(),
            outcome,
            ..RunResult::default()
        }
    }

    #[test]
    fn only_an_older_event_of_another_host_shows_that_this_host_was_a_member() {
        for (sender, stamp, expected) in [("peer", 6, true), ("peer", 5, false), ("me", 6, false)] {
            let mut handled = event(5);
            if let Event::User { origin, .. } = &mut handled {
                origin.sender = Some(sender.into());
            }
            let ledger = Ledger::new("me");
            ledger.begin(&handled, Vec::new());
            assert_eq!(ledger.was_member_before(stamp), expected, "{sender} {stamp}");
        }
    }

    #[test]
    fn each_run_of_a_handler_with_two_matching_filters_keeps_its_result() {
        let ledger = Ledger::default();
        ledger.begin(&event(1), vec![run(Outcome::Queued); 2]);
        ledger.update(&event(1), "deploy", &[Outcome::Queued], run(Outcome::Failed));
        ledger.update(&event(1), "deploy", &[Outcome::Queued], run(Outcome::Ok));
        assert_eq!(
            ledger.get(EventId(1)).unwrap().runs,
            [run(Outcome::Failed), run(Outcome::Ok)]
        );
    }

    #[test]
    fn a_hold_ends_with_a_success_for_the_newest_held_event_or_a_later_one() {
        for (success, is_held) in [(1, true), (2, false), (3, false)] {
            let ledger = Ledger::default();
            // The oldest event arrives last.
            for number in [2, 3, 1] {
                ledger.begin(&event(number), Vec::new());
            }
            ledger.hold(&event(2), &handler(1));
            ledger.hold(&event(1), &handler(1));
            ledger.release(&event(success), &handler(1));
            assert_eq!(ledger.is_held_by(&handler(1), |_| true), is_held, "{success}");
        }
    }

    #[test]
    fn the_success_of_another_command_or_for_another_name_ends_no_hold() {
        let mut purge = event(2);
        if let Event::User { name, .. } = &mut purge {
            *name = "purge".to_owned();
        }
        let ledger = Ledger::default();
        ledger.begin(&event(1), Vec::new());
        ledger.begin(&purge, vec![run(Outcome::Ok)]);
        ledger.hold(&event(1), &handler(1));
        ledger.release(&event(1), &handler(2));
        ledger.release(&purge, &handler(1));
        assert!(ledger.is_held_by(&handler(1), |name| name == "deploy"));
    }

    #[test]
    fn a_late_event_holds_the_host_unless_a_newer_one_has_succeeded() {
        for (earlier, outcome, is_held) in [
            (3, Outcome::Ok, false),
            (3, Outcome::Failed, true),
            (1, Outcome::Ok, true),
        ] {
            let ledger = Ledger::default();
            ledger.begin(&event(earlier), vec![run(outcome)]);
            ledger.begin(&event(2), Vec::new());
            ledger.hold(&event(2), &handler(1));
            assert_eq!(
                ledger.is_held_by(&handler(1), |_| true),
                is_held,
                "{earlier} {outcome:?}"
            );
        }
    }

    #[test]
    fn old_results_are_evicted_by_number_and_by_size_unless_they_hold_the_host() {
        for (runs, kept) in [(0, RESULTS_MAX), (10, 409)] {
            let ledger = Ledger::default();
            for number in 1..=2000 {
                ledger.begin(&event(number), vec![run(Outcome::Ok); runs]);
                if number == 1 {
                    ledger.hold(&event(1), &handler(1));
                }
            }
            assert_eq!(ledger.table.borrow().numbers.len(), kept);
            assert!(ledger.is_held_by(&handler(1), |_| true) && ledger.get(EventId(2)).is_none());
            assert!(ledger.may_have_evicted(2) && !ledger.may_have_evicted(2000));
        }
    }
}
