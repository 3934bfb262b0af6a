//! Orders the changes of the `drain` tag. A hanging disk delays some requests and not others, so each gets a
//! number on arrival. The newest one wins, unless it is refused.

use std::collections::BTreeMap;

/// A request's position in the order of arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestNumber(u64);

#[derive(Debug, Default)]
pub(super) struct DrainRequests {
    last_arrived: RequestNumber,
    /// The request whose value the node advertises.
    published: RequestNumber,
    /// The requested values, of which the last one is saved. `None` deletes the tag.
    values: BTreeMap<RequestNumber, Option<String>>,
}

impl DrainRequests {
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
        self.values.retain(|other, _| *other > number);
        self.values.insert(number, value.cloned());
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_request_wins_unless_it_is_refused() {
        let mut requests = DrainRequests::default();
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
