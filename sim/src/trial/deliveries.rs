//! Follows user events through a cluster whose members come and go: how long they take, and who misses them.

use crate::HostId;
use crate::quantiles::{Quantiles, Samples};
use fyrd_core::time::Time;

const PREFIX: &str = "churn-";

/// The events that one host has received, and those that it should.
#[derive(Debug, Default)]
struct Receiver {
    /// The number of the first event that was sent after the host had joined. `None` before that, and after its crash.
    first: Option<usize>,
    /// Like `first`, but since the node's latest start. `None` while the node restarts.
    running_from: Option<usize>,
    received: Vec<bool>,
}

#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// The time and the sender of each event.
    sent: Vec<(Time, HostId)>,
    receivers: Vec<Receiver>,
    delays: Samples,
}

impl Deliveries {
    fn receiver(&mut self, id: HostId) -> &mut Receiver {
        if self.receivers.len() <= id.0 {
            self.receivers.resize_with(id.0 + 1, Receiver::default);
        }
        &mut self.receivers[id.0]
    }

    /// Notes that a host has joined, or has met a member after its restart. It must receive all later events.
    pub fn note_running(&mut self, id: HostId) {
        let next = self.sent.len();
        let receiver = self.receiver(id);
        receiver.first.get_or_insert(next);
        receiver.running_from.get_or_insert(next);
    }

    /// Notes that a host begins to restart. It must still receive all events, but may do so late.
    pub fn note_restart(&mut self, id: HostId) {
        self.receiver(id).running_from = None;
    }

    /// Notes that a host is gone for good.
    pub fn note_crash(&mut self, id: HostId) {
        *self.receiver(id) = Receiver::default();
    }

    pub fn is_running(&self, id: HostId) -> bool {
        self.receivers
            .get(id.0)
            .is_some_and(|receiver| receiver.running_from.is_some())
    }

    /// Notes a new event, and returns its name.
    pub fn note_sent(&mut self, at: Time, sender: HostId) -> String {
        self.sent.push((at, sender));
        format!("{PREFIX}{}", self.sent.len() - 1)
    }

    pub fn note_received(&mut self, at: Time, id: HostId, name: &str) {
        let number = name
            .strip_prefix(PREFIX)
            .and_then(|number| number.parse::<usize>().ok());
        let Some((number, &(sent, sender))) =
            number.and_then(|number| Some((number, self.sent.get(number)?)))
        else {
            return;
        };

        let receiver = self.receiver(id);
        if receiver.received.len() <= number {
            receiver.received.resize(number + 1, false);
        }
        let is_new = !std::mem::replace(&mut receiver.received[number], true);
        if is_new && id != sender && receiver.running_from.is_some_and(|from| from <= number) {
            self.delays.add(at.since(sent));
        }
    }

    pub fn sent(&self) -> usize {
        self.sent.len()
    }

    pub fn last_sender(&self) -> Option<HostId> {
        self.sent.last().map(|(_, sender)| *sender)
    }

    /// Takes the delays since the last call. They count only at hosts that have run since the event was sent.
    pub fn take_delays(&mut self) -> Quantiles {
        std::mem::take(&mut self.delays).quantiles()
    }

    /// The number of deliveries that are missing: at hosts that have run since the event was sent, and at those that
    /// have restarted since.
    pub fn missing(&self) -> (usize, usize) {
        let mut running = 0;
        let mut restarted = 0;
        for receiver in &self.receivers {
            let owed = receiver.first.unwrap_or(usize::MAX)..self.sent.len();
            for number in owed.filter(|&number| receiver.received.get(number) != Some(&true)) {
                if receiver.running_from.is_some_and(|from| from <= number) {
                    running += 1;
                } else {
                    restarted += 1;
                }
            }
        }
        (running, restarted)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn all_joined_hosts_must_get_an_event_but_only_uninterrupted_ones_are_timed() {
        let mut deliveries = Deliveries::default();
        let [sender, quick, deaf, restarted, forgetful, crashed, new] = [0, 1, 2, 3, 4, 5, 6].map(HostId);
        for id in 0..6 {
            deliveries.note_running(HostId(id));
        }

        let name = deliveries.note_sent(Time::ZERO, sender);
        deliveries.note_restart(restarted);
        deliveries.note_restart(forgetful);
        deliveries.note_crash(crashed);
        for id in [restarted, forgetful, new] {
            deliveries.note_running(id);
        }
        for (seconds, id) in [(0, sender), (1, quick), (5, quick), (9, restarted)] {
            deliveries.note_received(Time::ZERO + Duration::from_secs(seconds), id, &name);
        }

        assert!(deliveries.is_running(deaf));
        assert_eq!(deliveries.missing(), (1, 1));
        let delays = deliveries.take_delays();
        assert_eq!((delays.count, delays.max), (1, 1.0));
    }
}
