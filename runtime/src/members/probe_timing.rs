//! The probe timing at the end of a member's [report](super::report), by which agents notice a different profile.
//!
//! Agents compare the timing, not the profile's name: the name of a custom profile is a path on its own host.

use std::fmt;

use fyrd_core::swim::profile::Profile;

/// A profile's `probe_interval` and `probe_timeout`. These differ between any two built-in profiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeTiming {
    /// The interval between probes.
    pub interval_ms: u128,
    /// The timeout of a direct ping.
    pub timeout_ms: u128,
}

impl ProbeTiming {
    /// The timing of this profile.
    pub fn of(profile: &Profile) -> ProbeTiming {
        ProbeTiming {
            interval_ms: profile.probe_interval.as_millis(),
            timeout_ms: profile.probe_timeout.as_millis(),
        }
    }

    /// Finds the timing in a report.
    pub fn in_report(report: &[u8]) -> Option<ProbeTiming> {
        let mut fields = std::str::from_utf8(report).ok()?.split(' ');
        let value = fields.find_map(|field| field.strip_prefix("probe="))?;
        let (interval, timeout) = value.split_once(',')?;
        Some(ProbeTiming {
            interval_ms: interval.parse().ok()?,
            timeout_ms: timeout.parse().ok()?,
        })
    }
}

impl fmt::Display for ProbeTiming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "probe={},{}", self.interval_ms, self.timeout_ms)
    }
}
