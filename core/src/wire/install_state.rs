//! The field `Install` of a push/pull: the sender's cluster time, and what identifies its cluster
//! (docs/internals/protocol.md#b4-state-in-a-pushpull). Serf and Fyrd 0.2.0 skip it.

use crate::msgpack::{Fault, FieldCodec, List, OmitEmpty, Plain, Reader, Writer, table};

/// The number of founding times that a host keeps. With several, two parts of a cluster still share one if only one part
/// has heard of an even earlier time.
pub const FOUNDED_MAX: usize = 4;

/// The earliest cluster times at which hosts of a cluster made their first contact. Hosts that share one are in the same
/// cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Founded([u64; FOUNDED_MAX]);

impl Founded {
    /// The times in ascending order.
    pub fn times(self) -> impl Iterator<Item = u64> {
        self.0.into_iter().filter(|time| *time != 0)
    }

    /// The earliest time; `None` before the first contact.
    pub fn earliest(self) -> Option<u64> {
        self.times().next()
    }

    pub(crate) fn shares_time_with(self, other: Founded) -> bool {
        self.times().any(|time| other.0.contains(&time))
    }
}

/// Keeps the lowest times. Zero stands for no time.
impl FromIterator<u64> for Founded {
    fn from_iter<I: IntoIterator<Item = u64>>(times: I) -> Founded {
        let mut times: Vec<u64> = times.into_iter().filter(|time| *time != 0).collect();
        times.sort_unstable();
        times.dedup();
        Founded(std::array::from_fn(|index| {
            times.get(index).copied().unwrap_or(0)
        }))
    }
}

table! {
    /// What a host tells its peer about its install. It is empty if the host runs Serf or Fyrd 0.2.0.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct InstallState, "install" {
        /// True if the sender may have been moved to another cluster. The push/pull then has no events.
        0 Doubt: OmitEmpty<Plain> => pub(crate) is_in_doubt: bool,
        /// The founding times that the sender knows.
        1 Founded: OmitEmpty<FoundingTimes> => pub(crate) founded: Founded,
        /// The highest stamp that the sender has seen.
        2 Latest: OmitEmpty<Plain> => pub(crate) latest_stamp: u64,
        /// True if the sender has compared its time with a peer's in this run.
        3 Synced: OmitEmpty<Plain> => pub(crate) is_synced: bool,
        /// The sender's cluster time, which is never 0.
        4 Time: Plain => pub(crate) time: u64,
        /// True if the sender has joined its cluster with an old version, or through one, and has met no new one since.
        5 Upgraded: OmitEmpty<Plain> => pub(crate) is_upgraded: bool,
    }
}

/// The codec of [`Founded`]: an array of times.
struct FoundingTimes;

impl<'a> FieldCodec<'a, Founded> for FoundingTimes {
    fn read(reader: &mut Reader<'a>) -> Result<Founded, Fault> {
        let times: Vec<u64> = List::<Plain, FOUNDED_MAX>::read(reader)?;
        Ok(times.into_iter().collect())
    }

    fn write(founded: &Founded, writer: &mut Writer<'_>) {
        let times: Vec<u64> = founded.times().collect();
        List::<Plain, FOUNDED_MAX>::write(&times, writer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_four_lowest_founding_times_are_kept() {
        let founded = Founded::from_iter([9, 0, 7, 3, 7, 8, 5]);
        assert!(founded.times().eq([3, 5, 7, 8]));
        assert!(founded.shares_time_with(Founded::from_iter([1, 8])));
        assert!(!founded.shares_time_with(Founded::from_iter([9])));
        assert!(!Founded::default().shares_time_with(Founded::default()));
    }
}
