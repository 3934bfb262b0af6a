//! The *reserve*: a file that only takes up space, and is deleted when the disk is full. The log then has room, so the
//! snapshot still records which events were handled.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use rand::TryRng;
use rand::rngs::SysRng;

use super::files::{self, is_out_of_space};
use super::names::RESERVE_FILE;

const RESERVE_BYTES: usize = 256_000;

/// The free space from which a reserve is made. With less, it would take back the room that its deletion has made.
#[cfg(unix)]
const FREE_BYTES_MIN: u64 = 4 << 20;

/// Makes the reserve, unless it exists. Returns false if the disk has no room for it.
pub(super) fn keep(snapshot: &Path) -> bool {
    let path = snapshot.join(RESERVE_FILE);
    if fs::symlink_metadata(&path).is_ok_and(|file| file.len() == RESERVE_BYTES as u64) {
        return true;
    }
    let _ = fs::remove_file(&path);
    if !has_room(snapshot) {
        return false;
    }

    // Zeros would take no space on a file system that compresses.
    let mut bytes = vec![0; RESERVE_BYTES];
    let _ = SysRng.try_fill_bytes(&mut bytes);
    let file = files::private_file_options().create_new(true).open(&path);
    let is_written = file.and_then(|mut file| file.write_all(&bytes)).is_ok();
    if !is_written {
        let _ = fs::remove_file(&path);
    }
    is_written
}

/// Deletes the reserve if this error means that the disk is full. Returns true if that has made room.
pub(super) fn free_after(error: &io::Error, snapshot: &Path) -> bool {
    is_out_of_space(error) && fs::remove_file(snapshot.join(RESERVE_FILE)).is_ok()
}

#[cfg(unix)]
fn has_room(path: &Path) -> bool {
    nix::sys::statvfs::statvfs(path).is_ok_and(|disk| {
        let free = u128::from(disk.blocks_available()) * u128::from(disk.fragment_size());
        free >= FREE_BYTES_MIN.into()
    })
}

/// The standard library cannot tell, so the write shows it.
#[cfg(not(unix))]
fn has_room(_: &Path) -> bool {
    true
}
