//! Orders the changes of the `drain` tag. A hanging disk delays some requests and not others, so each gets a
//! number on arrival. The newest one wins, unless it is refused.

use std::collections::BTreeMap;

/// A request's position in the order of arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestNumber(u64);

#[derive(Debug)]
pub(super) struct DrainRequests {
    last_arrived: RequestNumber,
    /// The request whose value the node advertises.
    published: RequestNumber,
    /// The requested values, of which the last one is saved. `None` deletes the tag.
    values: BTreeMap<RequestNumber, Option<String>>,
    /// True if the advertised value comes from the tags file or the configuration, and not from a command.
    is_edit_published: bool,
}

impl DrainRequests {
    /// `restored` is the value that a command has set before the restart, if that still applies.
    pub fn new(restored: Option<&String>) -> DrainRequests {
        let start = RequestNumber::default();
        DrainRequests {
            last_arrived: start,
            published: start,
            values: [(start, restored.cloned())].into(),
            is_edit_published: restored.is_none(),
        }
    }

    pub fn next_number(&mut self) -> RequestNumber {
        self.last_arrived.0 += 1;
        self.last_arrived
    }

    /// Records a value that is about to be published.
    pub fn propose(&mut self, number: RequestNumber, value: Option<&String>) {
        self.values.insert(number, value.cloned());
    }

    pub fn mark_published(&mut self, number: RequestNumber, value: Option<&String>) {
        self.published = number;
        self.is_edit_published = false;
        self.values.retain(|other, _| *other > number);
        self.values.insert(number, value.cloned());
    }

    /// Like [`DrainRequests::mark_published`], for a value from the tags file or the configuration.
    pub fn mark_edited(&mut self, number: RequestNumber, value: Option<&String>) {
        if !self.is_overruled(number) {
            self.mark_published(number, value);
            self.is_edit_published = true;
        }
    }

    /// Forgets a refused request. `live` is the value that the node still advertises.
    pub fn mark_refused(&mut self, number: RequestNumber, live: Option<&String>) {
        self.values.remove(&number);
        self.values.insert(self.published, live.cloned());
    }

    /// True if a newer request has taken effect.
    pub fn is_overruled(&self, number: RequestNumber) -> bool {
        number < self.published
    }

    pub fn value_to_save(&self) -> Option<&String> {
        self.values.values().next_back()?.as_ref()
    }

    /// Like [`DrainRequests::value_to_save`], but only if a command has set the value.
    pub fn command_value(&self) -> Option<&String> {
        let (number, value) = self.values.last_key_value()?;
        if *number == self.published && self.is_edit_published {
            return None;
        }
        value.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_request_wins_unless_it_is_refused() {
        let mut requests = DrainRequests::new(None);
        let [live, old, new] = ["live", "old", "new"].map(str::to_owned);
        let [first, second, third, fourth] = [(); 4].map(|()| requests.next_number());

        requests.propose(second, Some(&new));
        requests.mark_refused(second, Some(&live));
        assert_eq!(requests.value_to_save(), Some(&live));

        requests.propose(third, Some(&new));
        requests.propose(first, Some(&old));
        assert_eq!(requests.value_to_save(), Some(&new));
        requests.mark_refused(third, Some(&live));
        assert_eq!(requests.value_to_save(), Some(&old));
        assert!(!requests.is_overruled(first));

        requests.propose(fourth, None);
        requests.mark_published(first, Some(&old));
        assert_eq!(requests.value_to_save(), None);
        requests.mark_published(fourth, None);
        assert!(requests.is_overruled(first) && !requests.is_overruled(fourth));
    }
}
