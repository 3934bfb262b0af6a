//! Limits repeated log lines, and summarises those that it has suppressed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tracing::Metadata;
use tracing::callsite::Identifier;

use super::line::Level;

/// The window of the rate limit, which applies to each logging call site separately.
pub(super) const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(10);

/// The maximum number of warnings and errors that one call site logs in a window. Further lines are only
/// counted.
pub(super) const MAX_WARNINGS_PER_WINDOW: u32 = 20;

/// Like [`MAX_WARNINGS_PER_WINDOW`], but for lower levels. It is higher, because a user who turns these
/// levels on wants to see their lines.
pub(super) const MAX_VERBOSE_LINES_PER_WINDOW: u32 = 500;

/// The `tracing` event name that marks an INFO line as rate-limited like a warning.
pub const RATE_LIMITED_EVENT_NAME: &str = "limited";

/// The number of characters that a summary shows of a suppressed line.
const SAMPLE_CHARS: usize = 200;

/// True for the INFO lines about cluster events. They are not rate-limited, because many people read the log
/// only for them, and there is just one for each event.
pub(super) fn is_exempt_from_rate_limit(metadata: &Metadata<'_>) -> bool {
    *metadata.level() == tracing::Level::INFO
        && matches!(metadata.target(), "agent" | "serf")
        && metadata.name() != RATE_LIMITED_EVENT_NAME
}

/// Limits the rate of lines from each logging call site. Other members can trigger such lines, and must not
/// be able to fill the disk or to displace other lines from the backlog.
#[derive(Default)]
pub(super) struct RateLimiter(HashMap<Identifier, CallsiteWindow>);

/// The rate limit state of one call site in the current window.
struct CallsiteWindow {
    /// The level for the summary of the suppressed lines. A log without DEBUG must not contain summaries of DEBUG
    /// lines.
    level: Level,
    start: Instant,
    logged_count: u32,
    suppressed_count: u64,
    /// The text of the first suppressed line, for the summary.
    sample: String,
}

impl RateLimiter {
    /// Returns true if the rate limit allows a line. `append_text` formats the line, and is called only if
    /// the text is needed.
    pub fn allow(
        &mut self,
        metadata: &Metadata<'_>,
        now: Instant,
        text: &mut String,
        append_text: impl Fn(&mut String),
    ) -> bool {
        let window = self
            .0
            .entry(metadata.callsite())
            .or_insert_with(|| CallsiteWindow {
                level: Level::from(metadata.level()).min(Level::Warn),
                start: now,
                logged_count: 0,
                suppressed_count: 0,
                sample: String::new(),
            });

        // A window with suppressed lines stays open until `take_summaries` has reported them.
        if window.suppressed_count == 0 && now.saturating_duration_since(window.start) >= RATE_LIMIT_WINDOW {
            window.start = now;
            window.logged_count = 0;
        }

        let passes = window.logged_count < max_lines_per_window(metadata);
        if passes {
            window.logged_count += 1;
            append_text(text);
        } else {
            window.suppressed_count += 1;
            if window.suppressed_count == 1 {
                append_text(&mut window.sample);
            }
        }
        passes
    }

    /// True if there are suppressed lines that no summary has reported yet.
    pub fn has_suppressed_lines(&self) -> bool {
        self.0.values().any(|window| window.suppressed_count > 0)
    }

    /// Returns a summary for each call site whose window has ended with suppressed lines, and resets that
    /// window.
    pub fn take_summaries(&mut self, now: Instant) -> Vec<(Level, String)> {
        let mut summaries = Vec::new();
        for window in self.0.values_mut() {
            let is_over = now.saturating_duration_since(window.start) >= RATE_LIMIT_WINDOW;
            if is_over && window.suppressed_count > 0 {
                let count = window.suppressed_count;
                let sample = std::mem::take(&mut window.sample);
                let sample: String = sample.chars().take(SAMPLE_CHARS).collect();
                let text = format!("Suppressed similar log lines ({count}): {sample}");
                summaries.push((window.level, text));
                window.start = now;
                window.logged_count = 0;
                window.suppressed_count = 0;
            }
        }
        summaries
    }
}

/// The maximum number of lines that this call site may log in one window.
fn max_lines_per_window(metadata: &Metadata<'_>) -> u32 {
    match *metadata.level() {
        tracing::Level::ERROR | tracing::Level::WARN => MAX_WARNINGS_PER_WINDOW,
        _ if metadata.name() == RATE_LIMITED_EVENT_NAME => MAX_WARNINGS_PER_WINDOW,
        _ => MAX_VERBOSE_LINES_PER_WINDOW,
    }
}
