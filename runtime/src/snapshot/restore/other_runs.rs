//! Keeps a node from repeating events that it has handled without its default snapshot
//! (docs/internals/storage.md#default-snapshots).
//!
//! A run at another port has a snapshot of its own, which tells how far it got. A run that *bypasses* the snapshot, as
//! with `-snapshot=`, only leaves a marker in it.

use std::fs;
use std::io;
use std::path::Path;

use fyrd_core::node::memory::{Marks, MemberRecord, PersistedState};
use fyrd_core::time::Time;
use fyrd_keys::replace::{Access, replace_bytes, sync_directory};

use crate::snapshot::batch::max_marks;
use crate::snapshot::files::is_missing;
use crate::snapshot::names::BYPASSED_FILE;
use crate::snapshot::{directory, log, placement};

/// Records in a snapshot that its node runs without it. Does nothing if the snapshot is gone, or an agent is using it.
///
/// # Errors
/// If the marker cannot be written.
pub fn mark_bypassed(path: &Path) -> io::Result<()> {
    if is_missing(path) || is_bypassed(path) || directory::is_locked(path) {
        return Ok(());
    }
    replace_bytes(&path.join(BYPASSED_FILE), Access::Owner, b"").map_err(|error| error.source)
}

pub(super) fn is_bypassed(path: &Path) -> bool {
    !is_missing(&path.join(BYPASSED_FILE))
}

/// Removes the marker. If that fails, the next start forgets its members once more.
pub(super) fn clear_bypassed(path: &Path) {
    let _ = fs::remove_file(path.join(BYPASSED_FILE)).and_then(|()| sync_directory(path));
}

/// The clocks with which a node ignores all events and queries up to these clocks.
pub(super) fn skipping_history(marks: Marks) -> Marks {
    Marks {
        event_floor: marks.event_floor.max(marks.event),
        query_floor: marks.query_floor.max(marks.query),
        ..marks
    }
}

/// Skips the events up to the clocks of this node's later runs from other default snapshots. `written` is the time of
/// this snapshot's last write. Returns true if there was such a run.
///
/// A run counts only if it shares a member's name and address with `state`, because one host can be in two clusters
/// under the same name.
pub(super) fn skip_later_runs(
    path: &Path,
    node: &str,
    written: u64,
    now: Time,
    state: &mut PersistedState,
) -> bool {
    let event_clock = state.marks.event;
    for sibling in placement::siblings(path, node) {
        let Some(image) = log::read(&sibling).ok().and_then(|log| log.image) else {
            continue;
        };
        if image.owner.node != node || image.checkpoint.written <= written {
            continue;
        }

        let (later, _) = image.persisted_state(now);
        if later.marks.event > state.marks.event && share_a_member(&later.members, &state.members) {
            state.marks = max_marks(state.marks, skipping_history(later.marks));
        }
    }
    state.marks.event > event_clock
}

/// Both lists are sorted by name, like the entries from which they are decoded.
fn share_a_member(a: &[MemberRecord], b: &[MemberRecord]) -> bool {
    a.iter().any(|member| {
        let found = b.binary_search_by(|other| other.facts.name.cmp(&member.facts.name));
        found.is_ok_and(|index| b[index].facts.socket() == member.facts.socket())
    })
}
