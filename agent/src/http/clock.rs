//! Formats times for HTTP clients: RFC 3339, in UTC.

use std::time::SystemTime;

use chrono::{DateTime, SecondsFormat, Utc};
use fyrd_core::time::Time;

use fyrd_runtime::clock::time_of_day;

/// Formats a time to the second, for the start of a state.
pub(super) fn format_seconds(at: Time) -> String {
    DateTime::<Utc>::from(time_of_day(at)).to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Formats a time to the millisecond, for an event.
pub(super) fn format_millis(at: SystemTime) -> String {
    DateTime::<Utc>::from(at).to_rfc3339_opts(SecondsFormat::Millis, true)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use fyrd_core::time::Time;

    #[test]
    fn times_are_in_utc() {
        let at = UNIX_EPOCH + Duration::from_millis(86_400_250);
        let second = fyrd_runtime::clock::from_unix(Time::ZERO + Duration::from_millis(86_400_250));
        assert_eq!(super::format_seconds(second), "1970-01-02T00:00:00Z");
        assert_eq!(super::format_millis(at), "1970-01-02T00:00:00.250Z");
    }
}
