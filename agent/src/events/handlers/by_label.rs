//! The statistics of event handlers without their commands, for metrics and read-only clients.

use std::collections::BTreeMap;

use super::HandlerStatistics;
use crate::events::label::label;

/// The statistics of handlers by label. Handlers with the same label are added up.
pub(crate) fn by_label(handlers: &[(String, HandlerStatistics)]) -> BTreeMap<String, HandlerStatistics> {
    let mut sums: BTreeMap<String, HandlerStatistics> = BTreeMap::new();
    for (text, statistics) in handlers {
        let sum = sums.entry(label(text)).or_default();
        sum.queued += statistics.queued;
        sum.running += statistics.running;
        sum.succeeded += statistics.succeeded;
        sum.failed += statistics.failed;
        sum.killed += statistics.killed;
        sum.dropped += statistics.dropped;
        sum.unsent += statistics.unsent;
        let since = [sum.failing_since, statistics.failing_since];
        sum.failing_since = since.into_iter().flatten().min();
    }
    sums
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn statistics_of_handlers_with_the_same_label_are_summed() {
        let done = |done| HandlerStatistics {
            succeeded: done,
            ..HandlerStatistics::default()
        };
        let handlers = [
            ("user=notify a".to_owned(), done(1)),
            ("user=notify b".to_owned(), done(2)),
            ("query=notify".to_owned(), done(4)),
        ];

        let sums: Vec<_> = by_label(&handlers)
            .into_iter()
            .map(|(label, sum)| (label, sum.succeeded))
            .collect();
        assert_eq!(
            sums,
            [("query=notify".to_owned(), 4), ("user=notify".to_owned(), 3)]
        );
    }
}
