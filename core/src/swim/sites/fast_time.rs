//! The short suspicion timeout of a neighbour, which is a member of this node's site, such as its data
//! centre. Members of other sites get the cluster's longer timeout.

use std::time::Duration;

use crate::time::Time;

/// The number of neighbours, including this node, that must suspect a member for the short timeout to apply.
const REQUIRED_ACCUSERS: usize = 2;

/// Decides when this node may declare a neighbour failed under their site's timing.
///
/// Two neighbours must suspect it. This node must also have probed it without success, including an indirect
/// ping through another site. So suspect messages alone make no node declare a failure.
#[derive(Debug)]
pub struct FastTime {
    started_at: Time,
    timeout: Duration,
    accusers: Vec<Box<str>>,
    /// The sequence number of this node's last failed probe of the neighbour.
    failed_probe: Option<u32>,
    /// True if the neighbour has shown a sign of life. Then only the cluster's timeout applies.
    is_cancelled: bool,
}

impl FastTime {
    /// Starts a timeout of `length` at the time of the first suspect message from a neighbour.
    pub fn new(started: Time, length: Duration) -> FastTime {
        FastTime {
            started_at: started,
            timeout: length,
            accusers: Vec::new(),
            failed_probe: None,
            is_cancelled: false,
        }
    }

    /// Counts a suspect message from the neighbour `from`. Returns true if it is a new confirmation that is
    /// still needed, and so should be gossiped.
    pub(crate) fn accuse(&mut self, from: &str) -> bool {
        let is_new =
            self.accusers.len() < REQUIRED_ACCUSERS && !self.accusers.iter().any(|known| **known == *from);
        if is_new {
            self.accusers.push(from.into());
        }
        is_new
    }

    /// Notes that the neighbour has not answered this node's own probe.
    pub(crate) fn note_silence(&mut self, seq_no: u32) {
        self.failed_probe = Some(seq_no);
    }

    /// Cancels the short timeout after a sign of life. The neighbour is up, so the fault may be in the site's
    /// network.
    pub(crate) fn note_life(&mut self) {
        self.is_cancelled = true;
    }

    /// Returns true if `seq_no` belongs to this node's failed probe, so that an ack for it is a late answer.
    pub fn asks(&self, seq_no: u32) -> bool {
        self.failed_probe == Some(seq_no)
    }

    /// Returns true if this node has yet to probe the neighbour itself.
    pub(crate) fn needs_probe(&self) -> bool {
        self.failed_probe.is_none() && !self.is_cancelled
    }

    /// Extends the timeout by a time in which this node could receive nothing. Its start never moves beyond
    /// `now`.
    pub(crate) fn postpone(&mut self, now: Time, by: Duration) {
        self.started_at = (self.started_at + by).min(now);
    }

    /// When this node may declare the neighbour failed; `None` if it may not.
    pub fn deadline(&self) -> Option<Time> {
        let is_sure =
            self.accusers.len() >= REQUIRED_ACCUSERS && self.failed_probe.is_some() && !self.is_cancelled;
        is_sure.then(|| self.started_at + self.timeout)
    }
}
