//! Estimates how many members check a suspect themselves, by connecting to it
//! (docs/internals/membership.md#refused-connections-as-evidence). Members that run Fyrd do, and those that
//! run Serf do not.

use crate::wire::message::Ack;

/// Estimates from the last acks how many members check suspects themselves.
#[derive(Debug, Default)]
pub struct CheckerEstimate {
    /// One bit for each of the last acks, the newest in the lowest place. A set bit means that the sender
    /// does not check suspects.
    serf_acks: u64,
    /// The number of acks that `serf_acks` describes.
    acks: usize,
}

impl CheckerEstimate {
    /// Records whether the ack of a direct ping came from Fyrd, which a digest or a turn number in the ack
    /// shows.
    pub fn note(&mut self, ack: &Ack<'_>) {
        let is_serf = !ack.is_from_fyrd();
        self.serf_acks = self.serf_acks << 1 | u64::from(is_serf);
        self.acks = (self.acks + 1).min(u64::BITS as usize);
    }

    /// The estimated number of members that check suspects, among `members` members. Before the first ack, it
    /// is all of them.
    pub fn estimated_count(&self, members: usize) -> usize {
        members - members * self.serf_acks.count_ones() as usize / self.acks.max(1)
    }

    /// Returns true if all members check suspects, as far as the last acks show.
    pub fn all_seem_to_check(&self) -> bool {
        self.acks > 0 && self.serf_acks == 0
    }

    /// Returns true if it is certain that all of `members` members check suspects. After a start, that takes
    /// as many acks as there are members, or 64 in a larger cluster.
    pub fn all_certainly_check(&self, members: usize) -> bool {
        self.serf_acks == 0 && self.acks >= members.min(u64::BITS as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_members_are_assumed_to_run_fyrd_only_after_enough_acks() {
        let mut known = CheckerEstimate::default();
        assert!(known.all_certainly_check(0) && !known.all_certainly_check(1));
        let checker = Ack {
            turn: 1,
            ..Ack::default()
        };
        for _ in 0..3 {
            known.note(&checker);
        }
        assert!(known.all_certainly_check(3) && !known.all_certainly_check(4));
        known.note(&Ack::default());
        assert!(!known.all_certainly_check(3));
        for _ in 0..64 {
            known.note(&checker);
        }
        assert!(known.all_certainly_check(3000));
    }

    #[test]
    fn the_fraction_of_fyrd_members_is_estimated_from_the_last_64_acks() {
        // The acks from Serf and from Fyrd; then the estimate for 60 members, and whether all count as
        // checkers.
        for (serf_acks, checkers, estimated_count, all) in [
            (0, 0, 60, false),
            (0, 9, 60, true),
            (1, 0, 0, false),
            (10, 10, 30, false),
            (64, 16, 15, false),
            (64, 64, 60, true),
        ] {
            let mut known = CheckerEstimate::default();
            let digests =
                std::iter::repeat_n(&[][..], serf_acks).chain(std::iter::repeat_n(&[1][..], checkers));
            for digest in digests {
                known.note(&Ack {
                    digest,
                    ..Ack::default()
                });
            }

            assert_eq!(
                (known.estimated_count(60), known.all_seem_to_check()),
                (estimated_count, all),
                "{serf_acks} {checkers}"
            );
        }
    }
}
