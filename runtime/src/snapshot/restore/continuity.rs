//! Decides what a start keeps of the state in its snapshot. Nothing here does I/O.

use crate::snapshot::Rejoin;
use crate::snapshot::format::image::Image;

/// How a start relates to the snapshot's last run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Continuity {
    /// The node continues that run, after a crash, a stop with the same seeds, or with `-rejoin`.
    Same,
    /// The node has left its cluster, and does not return by itself.
    Retired,
    /// The disk cannot be written. Earlier starts may have found it so too, and handled any event since that run.
    Unrecorded,
    /// The node has run without the snapshot since, and may have handled any event.
    Outdated,
    /// A node with another name wrote the snapshot.
    Foreign,
}

/// What a start keeps. The clocks, and the events that it has seen, always stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kept {
    pub members: Members,
    /// The queued handler runs, the events that wait for a join, and the claim to the missed events.
    pub work: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Members {
    Rejoined,
    /// They stay in the snapshot until the node meets another member, so that a later start can rejoin them.
    SetAside,
    Dropped,
}

impl Continuity {
    /// Judges the state from which `node` would start. Only a write can show that it is [`Continuity::Unrecorded`].
    pub fn of(image: &Image, node: &str, rejoin: Rejoin, is_bypassed: bool) -> Continuity {
        if is_bypassed {
            Continuity::Outdated
        } else if is_foreign(image, node) {
            Continuity::Foreign
        } else if image.left && !rejoin.applies(image.checkpoint.stop) {
            Continuity::Retired
        } else {
            Continuity::Same
        }
    }

    pub fn kept(self) -> Kept {
        let (members, work) = match self {
            Continuity::Same => (Members::Rejoined, true),
            Continuity::Retired => (Members::SetAside, true),
            Continuity::Unrecorded => (Members::Rejoined, false),
            Continuity::Outdated | Continuity::Foreign => (Members::Dropped, false),
        };
        Kept { members, work }
    }
}

pub(super) fn is_foreign(image: &Image, node: &str) -> bool {
    !image.owner.node.is_empty() && image.owner.node != node
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::SeedsHash;

    #[test]
    fn the_name_the_leave_and_the_note_decide_what_a_start_keeps() {
        let seeds = SeedsHash::of(["10.0.0.1"]);
        let same_seeds = Rejoin::AfterStop(seeds);
        let other_seeds = Rejoin::AfterStop(SeedsHash::of(["10.0.0.2"]));
        let crash = (false, None);
        let stop = (true, Some(seeds));
        let leave = (true, None);

        for (node, (left, stop), rejoin, is_bypassed, members, work) in [
            ("a", crash, Rejoin::Never, false, Members::Rejoined, true),
            ("a", stop, same_seeds, false, Members::Rejoined, true),
            ("a", stop, other_seeds, false, Members::SetAside, true),
            ("a", leave, same_seeds, false, Members::SetAside, true),
            ("a", leave, Rejoin::Always, false, Members::Rejoined, true),
            ("a", crash, Rejoin::Always, true, Members::Dropped, false),
            ("a", leave, Rejoin::Never, true, Members::Dropped, false),
            ("b", crash, Rejoin::Always, false, Members::Dropped, false),
        ] {
            let mut image = Image::default();
            image.owner.node = "a".to_owned();
            image.left = left;
            image.checkpoint.stop = stop;
            let kept = Continuity::of(&image, node, rejoin, is_bypassed).kept();
            assert_eq!(
                kept,
                Kept { members, work },
                "{node} {left} {stop:?} {rejoin:?} {is_bypassed}"
            );
        }
    }
}
