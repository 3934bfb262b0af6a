//! Counts and measurements of the SWIM layer for telemetry, in constant space. The agent takes them from time
//! to time. docs/internals/serf-reference.md#telemetry has their names.

/// A summary of any number of measurements.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Tally {
    /// The number of measurements.
    pub count: u64,
    /// The sum of the measurements.
    pub sum: f64,
    /// The sum of the squares of the measurements.
    pub sum_squares: f64,
    /// The least measurement, or 0 if there is none.
    pub min: f64,
    /// The greatest measurement, or 0 if there is none.
    pub max: f64,
}

impl Tally {
    /// The summary of a single measurement.
    pub fn of(value: f64) -> Tally {
        Tally {
            count: 1,
            sum: value,
            sum_squares: value * value,
            min: value,
            max: value,
        }
    }

    /// The summary of `count` measurements that are all 1.
    pub fn ones(count: u64) -> Tally {
        let sum = count as f64;
        Tally {
            count,
            sum,
            sum_squares: sum,
            min: 1.0,
            max: 1.0,
        }
    }

    /// Adds a measurement.
    pub fn add(&mut self, value: f64) {
        self.merge(&Tally::of(value));
    }

    /// Adds all measurements of `other`.
    pub fn merge(&mut self, other: &Tally) {
        if other.count == 0 {
            return;
        }
        if self.count == 0 {
            *self = *other;
            return;
        }
        self.count += other.count;
        self.sum += other.sum;
        self.sum_squares += other.sum_squares;
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
    }

    /// The mean of the measurements.
    pub fn mean(&self) -> f64 {
        if self.count == 0 {
            return 0.0;
        }
        self.sum / self.count as f64
    }

    /// The standard deviation of the measurements, taken as a sample.
    pub fn deviation(&self) -> f64 {
        let count = self.count as f64;
        let numerator = count * self.sum_squares - self.sum * self.sum;
        let denominator = count * (count - 1.0);
        // Rounding can make this difference slightly negative.
        if denominator <= 0.0 || numerator <= 0.0 {
            return 0.0;
        }
        (numerator / denominator).sqrt()
    }
}

/// The counts of the SWIM layer since the last report.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SwimMeasures {
    /// The number of alive messages that have changed a record.
    pub alive: u64,
    /// The number of suspicions that have begun.
    pub suspect: u64,
    /// The number of dead messages that have changed a record.
    pub dead: u64,
    /// The number of probes that got more time because this node's health score was not 0.
    pub degraded_probes: u64,
    /// The number of suspicions that ended in a failure with fewer confirmations than expected.
    pub degraded_timeouts: u64,
}

impl SwimMeasures {
    /// Adds the counts of a later report.
    pub fn merge(&mut self, later: &SwimMeasures) {
        self.alive += later.alive;
        self.suspect += later.suspect;
        self.dead += later.dead;
        self.degraded_probes += later.degraded_probes;
        self.degraded_timeouts += later.degraded_timeouts;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tally_reports_count_sum_extremes_mean_and_deviation() {
        let mut all = Tally::default();
        assert_eq!((all.mean(), all.deviation()), (0.0, 0.0));
        for value in [2.0, 4.0, 4.0, 4.0, 5.0, 5.0, 7.0, 9.0] {
            all.add(value);
        }
        assert_eq!(
            (all.count, all.sum, all.min, all.max, all.mean()),
            (8, 40.0, 2.0, 9.0, 5.0)
        );
        assert!((all.deviation() - 2.138).abs() < 0.001);
        let mut ones = Tally::of(1.0);
        ones.merge(&Tally::ones(2));
        ones.merge(&Tally::default());
        assert_eq!((ones, ones.deviation()), (Tally::ones(3), 0.0));
    }
}
