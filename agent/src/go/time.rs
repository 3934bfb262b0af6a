//! Times of day in the notation of Go's package `time`.

use chrono::{DateTime, Local};

/// A time of day in Go's notation. The only time zone with a name is UTC.
pub fn time(time: &DateTime<Local>) -> String {
    let fraction = match time.timestamp_subsec_nanos() {
        0 => String::new(),
        nanos => format!(".{nanos:09}").trim_end_matches('0').to_string(),
    };
    let offset = time.format("%z").to_string();
    let zone = if offset == "+0000" { "UTC" } else { &offset };
    format!("{}{fraction} {offset} {zone}", time.format("%Y-%m-%d %H:%M:%S"))
}
