//! Percentiles of measured durations.

use std::time::Duration;

use serde::Serialize;

/// Collects durations, and computes their percentiles.
#[derive(Clone, Debug, Default)]
pub struct Samples {
    seconds: Vec<f64>,
}

/// Percentiles of a number of samples, in seconds, by nearest rank; zero when there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Quantiles {
    /// The number of samples.
    pub count: usize,
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The longest duration.
    pub max: f64,
}

impl Samples {
    /// Adds a duration.
    pub fn add(&mut self, sample: Duration) {
        self.seconds.push(sample.as_secs_f64());
    }

    /// Adds all durations of `other`.
    pub fn merge(&mut self, other: Samples) {
        self.seconds.extend(other.seconds);
    }

    /// The percentiles of all durations.
    pub fn quantiles(mut self) -> Quantiles {
        self.seconds.sort_by(f64::total_cmp);
        let count = self.seconds.len();
        let rank = |share: f64| {
            let rank = (share * count as f64).ceil() as usize;
            let sample = self.seconds.get(rank.clamp(1, count.max(1)) - 1).copied();
            // Rounds to nanoseconds, the precision of the measurement.
            sample.map_or(0.0, |seconds| (seconds * 1e9).round() / 1e9)
        };
        Quantiles {
            count,
            p50: rank(0.5),
            p90: rank(0.9),
            p99: rank(0.99),
            p999: rank(0.999),
            max: rank(1.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let mut samples = Samples::default();
        assert_eq!(samples.clone().quantiles(), Quantiles::default());

        for seconds in (1..=1000).rev() {
            samples.add(Duration::from_secs(seconds));
        }
        let expected = Quantiles {
            count: 1000,
            p50: 500.0,
            p90: 900.0,
            p99: 990.0,
            p999: 999.0,
            max: 1000.0,
        };
        assert_eq!(samples.quantiles(), expected);

        let mut one = Samples::default();
        one.add(Duration::from_millis(5));
        let one = one.quantiles();
        assert_eq!((one.p50, one.p999, one.max), (0.005, 0.005, 0.005));
    }
}
