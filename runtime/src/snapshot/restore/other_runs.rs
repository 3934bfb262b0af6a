//! Keeps a node from repeating events that it has handled without its default snapshot
//! (docs/internals/storage.md#default-snapshots).
//!
//! A run at another port has a snapshot of its own, which tells how far it got. A run that *bypasses* the snapshot, as
//! with `-snapshot=`, only leaves a marker in it.

use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use fyrd_core::node::memory::{Marks, MemberRecord, PersistedState};
use fyrd_core::time::Time;
use fyrd_keys::replace::{Access, replace_bytes, sync_directory};

use crate::snapshot::batch::max_marks;
use crate::snapshot::codec::Checkpoint;
use crate::snapshot::drain::DRAIN_FILE;
use crate::snapshot::files::is_missing;
use crate::snapshot::names::{BINDING_FILE, BYPASSED_FILE};
use crate::snapshot::{directory, log, placement};

/// Records in a snapshot that its node runs without it, and ends its drain. Does nothing if the snapshot is gone, or an
/// agent is using it.
///
/// # Errors
/// If the marker cannot be written.
pub fn mark_bypassed(path: &Path) -> io::Result<()> {
    if is_missing(path) || is_bypassed(path) || directory::is_locked(path) {
        return Ok(());
    }
    // That run is not drained by this file, and cannot remove it. The marker's write syncs the removal.
    let _ = fs::remove_file(path.join(DRAIN_FILE));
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

/// Skips the events up to the clocks of this node's later runs from other default snapshots. `checkpoint` is this
/// snapshot's last. Returns true if there was such a run.
///
/// A run counts only if it shares a member's name and address with `state`, because one host can be in two clusters
/// under the same name. The port may differ if the run has the same key and began afterwards, as when a whole cluster
/// changes its port.
pub(super) fn skip_later_runs(
    path: &Path,
    node: &str,
    checkpoint: &Checkpoint,
    now: Time,
    state: &mut PersistedState,
) -> bool {
    let event_clock = state.marks.event;
    for sibling in placement::siblings(path, node) {
        let Some(image) = log::read(&sibling).ok().and_then(|log| log.image) else {
            continue;
        };
        if image.owner.node != node || image.checkpoint.written <= checkpoint.written {
            continue;
        }

        let (later, _) = image.persisted_state(now);
        let ignores_ports =
            image.checkpoint.key == checkpoint.key && began_after(&sibling, checkpoint.written);
        if later.marks.event > state.marks.event
            && share_a_member(&later.members, &state.members, ignores_ports)
        {
            state.marks = max_marks(state.marks, skipping_history(later.marks));
            // Events that are stamped after the last write pass any floor.
            if let (Some(install), Some(later)) = (&mut state.install, later.install) {
                install.time = install.time.max(later.time);
                install.recorded_at = later.recorded_at;
            }
        }
    }
    state.marks.event > event_clock
}

/// True if a default snapshot was first used after this time, in nanoseconds since the Unix epoch.
fn began_after(snapshot: &Path, time: u64) -> bool {
    let began = fs::metadata(snapshot.join(BINDING_FILE)).and_then(|file| file.modified());
    began.is_ok_and(|began| began > SystemTime::UNIX_EPOCH + Duration::from_nanos(time))
}

/// Both lists are sorted by name, like the entries from which they are decoded.
fn share_a_member(a: &[MemberRecord], b: &[MemberRecord], ignores_ports: bool) -> bool {
    a.iter().any(|member| {
        let Ok(index) = b.binary_search_by(|other| other.facts.name.cmp(&member.facts.name)) else {
            return false;
        };
        let ours = member.facts.socket();
        let theirs = b[index].facts.socket();
        ours.ip() == theirs.ip() && (ignores_ports || ours.port() == theirs.port())
    })
}
