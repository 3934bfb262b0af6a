//! Keeps the metrics of the last minute in memory, in intervals of ten seconds, and prints them.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::MetricKind;
use crate::go;
use fyrd_core::swim::measures::Tally;

/// The length of an interval.
pub const INTERVAL_LENGTH: Duration = Duration::from_secs(10);

/// The length of an interval in seconds.
const INTERVAL_SECS: i64 = INTERVAL_LENGTH.as_secs() as i64;

/// The maximum number of intervals, including the current one.
const INTERVALS_MAX: usize = 6;

/// The maximum number of different names of one kind in an interval. Names may contain the names of user events, and
/// any member can invent those.
const NAMES_MAX: usize = 1000;

/// The metrics of the last minute, in intervals of ten seconds, oldest first.
#[derive(Debug)]
pub struct MetricHistory {
    started: Instant,
    intervals: VecDeque<Interval>,
}

#[derive(Debug, Default)]
struct Interval {
    /// The start of the interval, in seconds since 1970.
    start_unix_secs: i64,
    gauges: BTreeMap<String, f64>,
    counters: BTreeMap<String, AggregatedMetric>,
    samples: BTreeMap<String, AggregatedMetric>,
}

#[derive(Debug)]
struct AggregatedMetric {
    tally: Tally,
    last_updated: Timestamp,
    /// The process's uptime at the last update. Go prints it in timestamps, as `m=+...`.
    uptime: Duration,
}

impl MetricHistory {
    /// Creates an empty history. `started` is the time at which the process started.
    pub fn new(started: Instant) -> MetricHistory {
        MetricHistory {
            started,
            intervals: VecDeque::new(),
        }
    }

    /// Adds a value to the current interval. Returns false if the name is new and there are already too many.
    pub fn record(&mut self, now: Timestamp, kind: MetricKind, name: &str, tally: &Tally) -> bool {
        let uptime = self.started.elapsed();
        let interval = self.current_interval(now);
        if kind == MetricKind::Gauge {
            return get_or_insert_bounded(&mut interval.gauges, name, || 0.0)
                .map(|gauge| *gauge = tally.sum)
                .is_some();
        }

        let entries = match kind {
            MetricKind::Sample => &mut interval.samples,
            MetricKind::Counter | MetricKind::Gauge => &mut interval.counters,
        };
        let new = || AggregatedMetric {
            tally: Tally::default(),
            last_updated: now,
            uptime,
        };
        let Some(entry) = get_or_insert_bounded(entries, name, new) else {
            return false;
        };

        entry.tally.merge(tally);
        entry.last_updated = now;
        entry.uptime = uptime;
        true
    }

    /// Formats all intervals that have ended by `now`.
    pub fn dump(&self, now: Timestamp) -> String {
        let current = interval_start(now);
        let mut text = String::new();
        for interval in self
            .intervals
            .iter()
            .filter(|interval| interval.start_unix_secs < current)
        {
            // Writing to a string cannot fail.
            let _ = interval.dump(&mut text);
        }
        text
    }

    fn current_interval(&mut self, now: Timestamp) -> &mut Interval {
        let begin = interval_start(now);
        // If the clock was set back, the last interval simply continues.
        if self
            .intervals
            .back()
            .is_none_or(|last| last.start_unix_secs < begin)
        {
            if self.intervals.len() >= INTERVALS_MAX {
                self.intervals.pop_front();
            }
            self.intervals.push_back(Interval {
                start_unix_secs: begin,
                ..Interval::default()
            });
        }
        let last = self.intervals.len() - 1;
        &mut self.intervals[last]
    }
}

impl Interval {
    fn dump(&self, out: &mut String) -> std::fmt::Result {
        let begin = go::time(Timestamp::from_second(self.start_unix_secs).unwrap_or_default());
        for (name, value) in &self.gauges {
            writeln!(out, "[{begin}][G] '{name}': {value:.3}")?;
        }
        for (kind, entries) in [("C", &self.counters), ("S", &self.samples)] {
            for (name, entry) in entries {
                writeln!(out, "[{begin}][{kind}] '{name}': {}", entry.format_summary())?;
            }
        }
        Ok(())
    }
}

impl AggregatedMetric {
    fn format_summary(&self) -> String {
        let Tally {
            count, sum, min, max, ..
        } = self.tally;
        let mean = self.tally.mean();
        let deviation = self.tally.deviation();
        let spread = if deviation == 0.0 {
            String::new()
        } else {
            format!("Min: {min:.3} Mean: {mean:.3} Max: {max:.3} Stddev: {deviation:.3} ")
        };
        let seconds = self.uptime.as_secs();
        let nanos = self.uptime.subsec_nanos();
        let updated = go::time(self.last_updated);
        format!("Count: {count} {spread}Sum: {sum:.3} LastUpdated: {updated} m=+{seconds}.{nanos:09}")
    }
}

/// Returns the value for `name`, inserting `new()` if there is none. `None` if the name is new and the map is
/// full.
fn get_or_insert_bounded<'a, T>(
    all: &'a mut BTreeMap<String, T>,
    name: &str,
    new: impl FnOnce() -> T,
) -> Option<&'a mut T> {
    if !all.contains_key(name) {
        if all.len() >= NAMES_MAX {
            return None;
        }
        all.insert(name.to_string(), new());
    }
    all.get_mut(name)
}

fn interval_start(time: Timestamp) -> i64 {
    time.as_second().div_euclid(INTERVAL_SECS) * INTERVAL_SECS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::constant(1_800_000_000 + seconds, 500_000_000)
    }

    #[test]
    fn metrics_dump_shows_completed_intervals_in_serf_format() {
        let mut intervals = MetricHistory::new(Instant::now());
        let mut sizes = Tally::of(1.0);
        sizes.add(3.0);
        intervals.record(at(1), MetricKind::Sample, "s", &sizes);
        intervals.record(at(2), MetricKind::Gauge, "g", &Tally::of(7.0));
        intervals.record(at(3), MetricKind::Gauge, "g", &Tally::of(2.5));
        intervals.record(at(4), MetricKind::Counter, "c", &Tally::ones(1));
        intervals.record(at(5), MetricKind::Counter, "c", &Tally::ones(2));

        assert_eq!(intervals.dump(at(9)), "");

        let dump = intervals.dump(at(10));
        let lines: Vec<&str> = dump.lines().collect();
        let time = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d0 [+-]\d{4} (UTC|[+-]\d{4})";
        let updated = r"LastUpdated: \d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.5 \S+ \S+ m=\+\d+\.\d{9}";
        let forms = [
            format!(r"^\[{time}\]\[G\] 'g': 2\.500$"),
            format!(r"^\[{time}\]\[C\] 'c': Count: 3 Sum: 3\.000 {updated}$"),
            format!(
                r"^\[{time}\]\[S\] 's': Count: 2 Min: 1\.000 Mean: 2\.000 Max: 3\.000 Stddev: 1\.414 Sum: 4\.000 {updated}$"
            ),
        ];

        assert_eq!(lines.len(), forms.len(), "{dump}");
        for (line, form) in lines.iter().zip(forms) {
            assert!(regex::Regex::new(&form).unwrap().is_match(line), "{line}");
        }
    }

    #[test]
    fn the_last_minute_of_statistics_is_kept() {
        let mut intervals = MetricHistory::new(Instant::now());
        for number in 0..20 {
            intervals.record(
                at(number * 10),
                MetricKind::Counter,
                &format!("c{number}"),
                &Tally::ones(1),
            );
        }
        let dump = intervals.dump(at(200));
        let names: Vec<&str> = dump.lines().filter_map(|line| line.split('\'').nth(1)).collect();
        assert_eq!(names, ["c14", "c15", "c16", "c17", "c18", "c19"]);
    }

    #[test]
    fn the_number_of_metric_names_is_limited() {
        let mut intervals = MetricHistory::new(Instant::now());
        let one = Tally::ones(1);
        for number in 0..NAMES_MAX {
            assert!(intervals.record(at(0), MetricKind::Counter, &number.to_string(), &one));
        }
        assert!(!intervals.record(at(1), MetricKind::Counter, "one too many", &one));
        assert!(intervals.record(at(1), MetricKind::Counter, "7", &one));
        assert!(intervals.record(at(1), MetricKind::Gauge, "g", &one));
        assert!(intervals.record(at(10), MetricKind::Counter, "in the next interval", &one));
    }
}
