//! The measurements of the Serf layer, for telemetry. [`crate::swim::measures`] has those of the SWIM layer.

use std::time::Duration;

use crate::swim::measures::Tally;

/// The counts and measurements of the Serf layer since the last report.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SerfMeasures {
    /// The lengths of sent messages in bytes.
    pub sent: Tally,
    /// The lengths of received messages in bytes.
    pub received: Tally,
    /// The number of new queries.
    pub queries: u64,
    /// The number of acknowledgements of this node's queries.
    pub acks: u64,
    /// The number of answers to this node's queries.
    pub responses: u64,
    /// The number of duplicate acknowledgements.
    pub duplicate_acks: u64,
    /// The number of duplicate responses.
    pub duplicate_responses: u64,
    /// Samples of the length of the gossip queue for join and leave intents.
    pub intent_queue: Tally,
    /// Samples of the length of the gossip queue for user events.
    pub event_queue: Tally,
    /// Samples of the length of the gossip queue for queries.
    pub query_queue: Tally,
    /// The number of coordinate updates that were rejected for an invalid coordinate or round-trip time.
    pub rejected_coordinates: u64,
    /// The number of round trips whose measured time was zero.
    pub zero_round_trips: u64,
    /// The distances by which this node's coordinate has moved, in milliseconds.
    pub adjustment_ms: Tally,
    /// The round trips of direct pings.
    pub round_trips: RoundTrips,
}

/// A histogram of round-trip times.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RoundTrips {
    /// The number of round trips.
    pub count: u64,
    /// The sum of all round trips in seconds.
    pub seconds: f64,
    /// The number of round trips in each bucket: up to each of [`RoundTrips::BOUNDS`], then those above all
    /// bounds.
    pub buckets: [u64; RoundTrips::BOUNDS.len() + 1],
}

impl RoundTrips {
    /// The upper bounds of the buckets in seconds, from latencies within a rack to intercontinental ones.
    pub const BOUNDS: [f64; 11] = [
        0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0,
    ];

    /// Adds a round trip.
    pub fn add(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = Self::BOUNDS.iter().take_while(|bound| seconds > **bound).count();
        self.count += 1;
        self.seconds += seconds;
        self.buckets[bucket] += 1;
    }

    fn merge(&mut self, later: &RoundTrips) {
        self.count += later.count;
        self.seconds += later.seconds;
        for (sum, more) in self.buckets.iter_mut().zip(later.buckets) {
            *sum += more;
        }
    }
}

impl SerfMeasures {
    /// Adds the measurements of a later report.
    pub fn merge(&mut self, later: &SerfMeasures) {
        for (sum, more) in [
            (&mut self.sent, &later.sent),
            (&mut self.received, &later.received),
            (&mut self.intent_queue, &later.intent_queue),
            (&mut self.event_queue, &later.event_queue),
            (&mut self.query_queue, &later.query_queue),
            (&mut self.adjustment_ms, &later.adjustment_ms),
        ] {
            sum.merge(more);
        }
        self.round_trips.merge(&later.round_trips);

        self.queries += later.queries;
        self.acks += later.acks;
        self.responses += later.responses;
        self.duplicate_acks += later.duplicate_acks;
        self.duplicate_responses += later.duplicate_responses;
        self.rejected_coordinates += later.rejected_coordinates;
        self.zero_round_trips += later.zero_round_trips;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_times_are_counted_in_the_right_histogram_buckets() {
        let mut all = RoundTrips::default();
        for micros in [0, 500, 501, 70_000, 1_000_000, 5_000_000] {
            all.add(Duration::from_micros(micros));
        }
        assert_eq!(all.buckets, [2, 1, 0, 0, 0, 0, 0, 1, 0, 0, 1, 1]);
        let mut twice = all;
        twice.merge(&all);
        assert_eq!((twice.count, twice.buckets[0], twice.buckets[11]), (12, 4, 2));
        assert!((all.seconds - 6.071_001).abs() < 1e-9, "{}", all.seconds);
    }
}
