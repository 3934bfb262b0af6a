//! The statistics of event handlers in metrics.

use std::collections::BTreeMap;

use crate::events::handlers::HandlerFigures;
use crate::events::label::label;

/// The statistics of handlers by label. Handlers with the same label are added up.
pub(super) fn by_label(handlers: &[(String, HandlerFigures)]) -> BTreeMap<String, HandlerFigures> {
    let mut sums: BTreeMap<String, HandlerFigures> = BTreeMap::new();
    for (text, figures) in handlers {
        let sum = sums.entry(label(text)).or_default();
        sum.queued += figures.queued;
        sum.running += figures.running;
        sum.done += figures.done;
        sum.failed += figures.failed;
        sum.ended += figures.ended;
        sum.dropped += figures.dropped;
        sum.unsent += figures.unsent;
        let since = [sum.failing_since, figures.failing_since];
        sum.failing_since = since.into_iter().flatten().min();
    }
    sums
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn handlers_with_equal_labels_are_added_up() {
        let done = |done| HandlerFigures {
            done,
            ..HandlerFigures::default()
        };
        let handlers = [
            ("user=notify a".to_owned(), done(1)),
            ("user=notify b".to_owned(), done(2)),
            ("query=notify".to_owned(), done(4)),
        ];
        let sums: Vec<_> = by_label(&handlers)
            .into_iter()
            .map(|(label, sum)| (label, sum.done))
            .collect();
        assert_eq!(
            sums,
            [("query=notify".to_owned(), 4), ("user=notify".to_owned(), 3)]
        );
    }
}
