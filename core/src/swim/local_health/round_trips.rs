//! Measures how long round trips take, over the probes of all members.

use std::time::Duration;

/// A new round trip has a weight of 1/`SMOOTHING_DIVISOR` in the average.
const SMOOTHING_DIVISOR: u32 = 8;

/// With each probe, the longest round trip shrinks by 1/`PEAK_DECAY_DIVISOR`. It takes about twenty probes to halve,
/// so even a few members at a far site keep it high.
const PEAK_DECAY_DIVISOR: u32 = 32;

/// The smoothed and the longest round trip of the last probes.
#[derive(Debug, Default)]
pub struct RoundTrips {
    estimate: Option<Estimate>,
}

/// The smoothed and the peak round-trip time. It exists once a round trip was measured.
#[derive(Clone, Copy, Debug)]
struct Estimate {
    smoothed: Duration,
    longest: Duration,
}

impl RoundTrips {
    /// Notes the round trip of a direct ping.
    pub fn note(&mut self, measured: Duration) {
        let estimate = self.estimate.unwrap_or(Estimate {
            smoothed: measured,
            longest: measured,
        });
        self.estimate = Some(Estimate {
            smoothed: (estimate.smoothed * (SMOOTHING_DIVISOR - 1) + measured) / SMOOTHING_DIVISOR,
            longest: measured.max(estimate.longest * (PEAK_DECAY_DIVISOR - 1) / PEAK_DECAY_DIVISOR),
        });
    }

    /// The average of the last round trips, or zero before the first.
    pub fn smoothed(&self) -> Duration {
        self.estimate.map_or(Duration::ZERO, |estimate| estimate.smoothed)
    }

    /// The longest of the last round trips, which is the estimate for a member that was never probed. `None`
    /// before the first.
    pub fn longest(&self) -> Option<Duration> {
        self.estimate.map(|estimate| estimate.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The average is smoothed. The peak rises at once, and decays slowly.
    #[test]
    fn round_trip_estimates_follow_new_samples_gradually() {
        let ms = Duration::from_millis;
        let mut round_trips = RoundTrips::default();
        assert_eq!((round_trips.smoothed(), round_trips.longest()), (ms(0), None));

        round_trips.note(ms(40));
        assert_eq!(
            (round_trips.smoothed(), round_trips.longest()),
            (ms(40), Some(ms(40)))
        );

        round_trips.note(ms(120));
        assert_eq!(
            (round_trips.smoothed(), round_trips.longest()),
            (ms(50), Some(ms(120)))
        );

        let longest_after = |probes: usize| {
            let mut round_trips = RoundTrips::default();
            round_trips.note(ms(120));
            for _ in 0..probes {
                round_trips.note(ms(40));
            }
            round_trips.longest().unwrap_or_default()
        };
        assert!(
            (ms(50)..ms(70)).contains(&longest_after(22)),
            "{:?}",
            longest_after(22)
        );
        assert_eq!(longest_after(200), ms(40));
    }
}
