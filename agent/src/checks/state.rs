//! Computes the state of a check from its results, and the tag `unready` from the states.

use serde::Serialize;

/// The value of the tag `unready` if the names of the failing checks are too long.
pub const MANY: &str = "many";

/// The entry of the tag `unready` while the host waits for its web servers to start.
pub const BOOTING: &str = "booting";

/// The state of a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The check has no result yet.
    #[default]
    Pending,
    /// The host is healthy.
    Passing,
    /// The host is unhealthy.
    Failing,
}

/// The state of a check, which changes only after enough consecutive results contradict it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DebouncedState {
    state: State,
    /// The number of results in a row that contradict the state.
    opposing_streak: u32,
    /// True if the check has had a result since it was defined or renewed. The first result sets the state at once.
    has_result: bool,
}

impl DebouncedState {
    /// The current state.
    pub fn state(self) -> State {
        self.state
    }

    /// True if the check has had a result since it was defined or renewed.
    pub fn has_result(self) -> bool {
        self.has_result
    }

    /// Adds a result. Returns true if the state has changed. `fall` failures in a row make a check fail, and `rise`
    /// successes make it pass.
    pub fn add_result(&mut self, passed: bool, fall: u32, rise: u32) -> bool {
        let (observed, needed) = if passed {
            (State::Passing, rise)
        } else {
            (State::Failing, fall)
        };
        let needed = if std::mem::replace(&mut self.has_result, true) {
            needed
        } else {
            1
        };

        if observed == self.state {
            self.opposing_streak = 0;
            return false;
        }

        self.opposing_streak = self.opposing_streak.saturating_add(1);
        if self.opposing_streak < needed {
            return false;
        }

        self.state = observed;
        self.opposing_streak = 0;
        true
    }

    /// Makes a check without a result fail. Returns true if the state has changed.
    pub fn fail_if_no_result(&mut self) -> bool {
        let must_fail = !self.has_result && self.state != State::Failing;
        if must_fail {
            self.state = State::Failing;
        }
        must_fail
    }

    /// Restarts the check, for example with a new definition. It keeps its state until the first result.
    pub fn renewed(self) -> DebouncedState {
        DebouncedState {
            state: self.state,
            ..DebouncedState::default()
        }
    }
}

/// The value of the tag `unready` for these failing checks: their names, or [`MANY`] if the names do not fit. `None` if
/// no check fails.
pub fn tag(failing: &[&str], fits: impl FnOnce(&str) -> bool) -> Option<String> {
    if failing.is_empty() {
        return None;
    }
    let names = failing.join(",");
    Some(if fits(&names) { names } else { MANY.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The states after each of these results: `+` is a success, `-` a failure, `!` a timeout before the first result,
    /// `~` a new definition.
    fn states(results: &str, fall: u32, rise: u32) -> String {
        let mut debounced = DebouncedState::default();
        let state = |result: char| {
            let before = debounced.state();
            let changed = match result {
                '!' => debounced.fail_if_no_result(),
                '~' => {
                    debounced = debounced.renewed();
                    false
                }
                result => debounced.add_result(result == '+', fall, rise),
            };
            assert_eq!(changed, before != debounced.state(), "{results}");
            match debounced.state() {
                State::Pending => '?',
                State::Passing => 'p',
                State::Failing => 'f',
            }
        };
        results.chars().map(state).collect()
    }

    #[test]
    fn the_first_result_sets_the_state_and_later_ones_must_reach_the_rise_or_fall_count() {
        for (fall, rise, results, expected) in [
            (2, 1, "+", "p"),
            (2, 1, "-", "f"),
            (2, 1, "+--+", "ppfp"),
            (2, 1, "+-+-+--", "ppppppf"),
            (1, 1, "+-+-", "pfpf"),
            (3, 2, "+---+-++", "pppffffp"),
            (3, 2, "-+-++", "ffffp"),
            (2, 3, "+", "p"),
            // No result in time, then a late one.
            (2, 3, "!+", "fp"),
            (2, 3, "!-+++", "ffffp"),
            (2, 3, "+!", "pp"),
            // Another command under the same name.
            (2, 3, "+~-", "ppf"),
            (2, 3, "-~+", "ffp"),
            (2, 3, "+-~+-", "ppppp"),
            (2, 3, "~+", "?p"),
            (2, 3, "+~!", "ppf"),
            (2, 3, "+~+!", "pppp"),
        ] {
            assert_eq!(
                states(results, fall, rise),
                expected,
                "{results} with {fall}, {rise}"
            );
        }
    }

    #[test]
    fn the_unready_tag_lists_the_failing_checks_or_a_placeholder_if_they_do_not_fit() {
        let tag = |failing: &[&str]| tag(failing, |names| names.len() <= 8);
        assert_eq!(tag(&[]), None);
        assert_eq!(tag(&["web"]).as_deref(), Some("web"));
        assert_eq!(tag(&["web", "disk"]).as_deref(), Some("web,disk"));
        assert_eq!(tag(&["web", "disks"]).as_deref(), Some(MANY));
    }
}
