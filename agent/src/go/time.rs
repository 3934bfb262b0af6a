//! Times of day in the notation of Go's package `time`.

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// A local time of day in Go's notation. The only time zone with a name is UTC.
pub fn time(at: Timestamp) -> String {
    time_in(at, TimeZone::system())
}

fn time_in(at: Timestamp, zone: TimeZone) -> String {
    let time = at.to_zoned_datetime(zone);
    let offset = time.strftime("%z").to_string();
    let name = if offset == "+0000" { "UTC" } else { &offset };
    format!("{} {offset} {name}", time.strftime("%Y-%m-%d %H:%M:%S%.f"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_no_trailing_zeros_and_only_utc_has_a_name() {
        let at = |millis| Timestamp::from_millisecond(millis).unwrap();
        let india = TimeZone::posix("IST-5:30").unwrap();
        assert_eq!(time_in(at(1000), TimeZone::UTC), "1970-01-01 00:00:01 +0000 UTC");
        assert_eq!(time_in(at(1250), india), "1970-01-01 05:30:01.25 +0530 +0530");
    }
}
