//! The tags that take this node out of service: `unready` for failing checks, and `drain`.
//!
//! Load balancers send no traffic to such a node. An operator sets `drain`, for example before maintenance;
//! its value is the reason.

use tracing::info;

use crate::checks::{self, Checks, Host};
use crate::daemon::Agent;
use fyrd_core::node::limits::SERF_PROTOCOLS;
use fyrd_core::serf::{Tags, tags};
use fyrd_runtime::members::ready::{DRAIN, UNREADY, drain_tag_value};
use fyrd_runtime::problem::Problem;

/// Adds the `drain` tag with a reason. If the other tags leave no room for the reason, the value is `1`.
pub(crate) fn add_drain(tags: &mut Tags, reason: String, has_checks: bool) {
    // A snapshot may have a tag such as `drain=no` as a drain. If the stored value equals the configured one, no
    // operator has requested a drain.
    if tags.get(DRAIN) == Some(&reason) {
        return;
    }
    tags.insert(DRAIN.to_owned(), drain_tag_value(&reason));
    let room = if has_checks {
        check_room_for_unready(tags)
    } else {
        check_encodable(tags)
    };
    if room.is_err() {
        tags.insert(DRAIN.to_owned(), "1".to_owned());
    }
}

/// Explains why the host stays drained, for an operator who has removed the tag on purpose.
pub(crate) fn log_kept_drain(tags_file: &str) {
    info!(target: "agent", "Keeping the drain, although {tags_file} has no '{DRAIN}' tag; run 'fyrd drain -off' to end it");
}

/// Fails if the tags leave no room for the `unready` tag, with which a node advertises failing health checks.
pub(crate) fn check_room_for_unready(tags: &Tags) -> Result<(), Problem> {
    check_encodable(&with_unready(tags, checks::MANY)).map_err(|reason| {
        format!(
            "{reason}, including the space that health checks reserve for the tag '{UNREADY}': shorten or \
             remove other tags"
        )
        .into()
    })
}

/// Returns the tags with `unready` set to the failing health checks, or without it if none fails.
pub(crate) fn with_failing_checks(tags: &Tags, checks: &Checks) -> Tags {
    let failing = checks.failing();
    let names: Vec<&str> = failing.iter().map(String::as_str).collect();
    match checks::tag(&names, |names| {
        check_encodable(&with_unready(tags, names)).is_ok()
    }) {
        Some(value) => with_unready(tags, &value),
        None => without_unready(tags),
    }
}

fn with_unready(tags: &Tags, unready: &str) -> Tags {
    let mut tags = tags.clone();
    tags.insert(UNREADY.to_owned(), unready.to_owned());
    tags
}

/// These tags without `unready`.
pub(crate) fn without_unready(tags: &Tags) -> Tags {
    let mut tags = tags.clone();
    tags.remove(UNREADY);
    tags
}

fn check_encodable(all: &Tags) -> Result<(), Problem> {
    tags::write(all, *SERF_PROTOCOLS.end())?;
    Ok(())
}

impl Host for Agent {
    async fn announce(&self) -> Result<bool, Problem> {
        self.0.tags.update_unready_tag(&self.0.checks).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags_with_lengths(pairs: &[(&str, usize)]) -> Tags {
        let pair = |(name, length): &(&str, usize)| ((*name).to_owned(), "x".repeat(*length));
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn health_checks_reserve_room_for_the_unready_tag() {
        // The `unready` tag takes 13 bytes, and the rest of the encoding 7.
        for (length, has_room) in [(492, true), (493, false)] {
            let result = check_room_for_unready(&tags_with_lengths(&[("a", length)]));
            assert_eq!(result.is_ok(), has_room, "{length}: {result:?}");
        }
    }

    #[test]
    fn drain_reason_is_omitted_if_it_would_exceed_the_tag_size_limit() {
        for (length, has_checks, kept) in [(480, false, 1), (400, false, 90), (400, true, 1)] {
            let mut full = tags_with_lengths(&[("a", length)]);
            add_drain(&mut full, "x".repeat(90), has_checks);
            assert_eq!(
                full.get(DRAIN).map(String::len),
                Some(kept),
                "{length}, {has_checks}"
            );
        }
    }
}
