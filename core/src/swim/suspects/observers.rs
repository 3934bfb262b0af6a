//! Estimates how many members check suspects themselves (docs/internals/membership.md#refused-connections-as-evidence). Members that run Serf do
//! not check them.

use crate::wire::message::Ack;

/// Estimates from the last acks how many members check suspects themselves.
#[derive(Debug, Default)]
pub struct Observers {
    /// One bit for each of the last acks, the newest in the lowest place. A set bit means that the sender
    /// does not check suspects.
    others: u64,
    /// The number of acks that `others` describes.
    acks: usize,
}

impl Observers {
    /// Call this for each ack of a direct ping. A member that checks suspects also has a digest or a turn in
    /// its acks.
    pub fn note(&mut self, ack: &Ack<'_>) {
        let is_other = !ack.is_from_fyrd();
        self.others = self.others << 1 | u64::from(is_other);
        self.acks = (self.acks + 1).min(u64::BITS as usize);
    }

    /// The estimated number of members that check suspects, among `members` members. Before the first ack, it
    /// is all of them.
    pub fn among(&self, members: usize) -> usize {
        members - members * self.others.count_ones() as usize / self.acks.max(1)
    }

    /// Returns true if all members check suspects, as far as the last acks show.
    pub fn are_all(&self) -> bool {
        self.acks > 0 && self.others == 0
    }

    /// Returns true if it is certain that all of `members` members check suspects. After a start, that takes
    /// as many acks as there are members, or 64 in a larger cluster.
    pub fn are_all_of(&self, members: usize) -> bool {
        self.others == 0 && self.acks >= members.min(u64::BITS as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_acks_do_not_speak_for_a_large_cluster() {
        let mut known = Observers::default();
        assert!(known.are_all_of(0) && !known.are_all_of(1));
        let observer = Ack {
            turn: 1,
            ..Ack::default()
        };
        (0..3).for_each(|_| known.note(&observer));
        assert!(known.are_all_of(3) && !known.are_all_of(4));
        known.note(&Ack::default());
        assert!(!known.are_all_of(3));
        (0..64).for_each(|_| known.note(&observer));
        assert!(known.are_all_of(3000));
    }

    #[test]
    fn the_last_acks_tell_how_many_look_for_themselves() {
        // Acks of members that do not and of members that do, and how many of 60 are taken to do so.
        for (others, observers, among, all) in [
            (0, 0, 60, false),
            (0, 9, 60, true),
            (1, 0, 0, false),
            (10, 10, 30, false),
            (64, 16, 15, false),
            (64, 64, 60, true),
        ] {
            let mut known = Observers::default();
            let digests =
                std::iter::repeat_n(&[][..], others).chain(std::iter::repeat_n(&[1][..], observers));
            for digest in digests {
                known.note(&Ack {
                    digest,
                    ..Ack::default()
                });
            }
            assert_eq!(
                (known.among(60), known.are_all()),
                (among, all),
                "{others} {observers}"
            );
        }
    }
}
