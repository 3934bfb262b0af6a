//! The log: an append-only file with a complete second copy of the store (the sled database), in case the
//! store is damaged or missing.
//!
//! A log begins with all entries. Each flush appends the latest changes, and syncs both copies before it reports
//! them as stored. So if the log is more than one batch ahead of the store, the store has lost data. At each
//! start, and when the log has grown too large, a new log is written and renamed over the old one.
//!
//! The log consists of frames: `Fyrd`, the length of the body as u32, a CRC-32 of the body, and the body, a
//! map in msgpack:
//!
//! | key | value |
//! |---|---|
//! | `version` | 1 |
//! | `node`, `identity` | the snapshot's owner; the identity has 16 bytes |
//! | `serial` | the number of the last batch in the frame |
//! | `after` | the number of the batch before; nil in the frames at the beginning |
//! | `part`, `more` | the frame's place among those of one write, and whether another frame follows |
//! | `left` | whether the node has left |
//! | `checkpoint` | as in tree `clocks` |
//! | `changes` | for each: tree u8, key length u16, value length u32 (2^32-1 for a removal), key, value |
//! | `runs` | the same for the tree `runs`; absent if there are none. Older releases skip this key |
//!
//! A reader skips damaged frames. The checksums in the last checkpoint show whether entries are missing.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;

use super::codec::{self, Change, Checkpoint, RUNS_TREE};
use super::cursor::Cursor;
use super::image::{Entries, Image, SnapshotNode};
use super::store::is_environment_error;
use crate::snapshot::error::StorageError;
use crate::snapshot::files;
use fyrd_keys::replace::{Access, replace, retry_while_held};

/// The log's file name. It must not change, because older releases use it too.
pub(in crate::snapshot) const FILE_NAME: &str = "essence-1";

/// A second log file of older releases, which alternate between two files, so this one can be a flush ahead.
/// It is read and then removed at startup.
pub(in crate::snapshot) const LEGACY_FILE_NAME: &str = "essence-2";

const FORMAT_VERSION: u8 = 1;
const FRAME_MAGIC: &[u8; 4] = b"Fyrd";
const HEADER_BYTES: usize = 12;

/// The value length that marks a removal.
const TOMBSTONE_LEN: u32 = u32::MAX;

/// The size of the changes after which a new frame begins. A damaged byte loses at most one frame.
const TARGET_FRAME_BYTES: usize = 16 * 1024;

/// The maximum length of a frame. It has room for [`TARGET_FRAME_BYTES`], plus one more change of the maximum
/// size.
const MAX_FRAME_BYTES: usize = 2 * TARGET_FRAME_BYTES;

/// The number of damaged frames after which a reader gives up. Real disk damage causes fewer, and the limit
/// keeps a file that consists of nothing but damaged frames from taking long to reject.
const MAX_DAMAGED_FRAMES: usize = 10_000;

/// The maximum number of bytes to read. It has room for the maximum number of members at their full size, and for
/// [`MAX_GROWTH_FACTOR`] times as many changes.
const MAX_LOG_BYTES: u64 = 512 << 20;

/// The log is never compacted below this length. Above it, it is compacted once it exceeds
/// [`MAX_GROWTH_FACTOR`] times the size of its entries. With a hundred members, that happens once in some
/// thousand flushes.
const MIN_COMPACTION_BYTES: u64 = 512 * 1024;
const MAX_GROWTH_FACTOR: u64 = 3;

#[derive(Serialize, Deserialize)]
struct Frame<'a> {
    version: u8,
    node: &'a str,
    #[serde(borrow)]
    identity: &'a Bytes,
    serial: u64,
    after: Option<u64>,
    part: u32,
    more: bool,
    left: bool,
    #[serde(borrow)]
    checkpoint: &'a Bytes,
    #[serde(borrow)]
    changes: &'a Bytes,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    runs: Option<&'a Bytes>,
}

/// The log file, open for appending.
#[derive(Debug)]
pub(in crate::snapshot) struct Log {
    path: PathBuf,
    /// The open file; `None` once it is closed.
    file: Option<File>,
    owner: SnapshotNode,
    /// The length of the valid part. An incomplete frame can follow it.
    pub len: u64,
    /// The number of the last batch in the log.
    serial: u64,
}

impl Log {
    /// Replaces the log in this directory by a new log with all entries.
    pub fn create(dir: &Path, image: &Image) -> Result<Log, StorageError> {
        let path = dir.join(FILE_NAME);
        let entries = image.entries.iter();
        let entries = entries.map(|((tree, key), value)| (*tree, &**key, Some(&**value)));
        let mut len = 0;
        replace(&path, Access::Owner, |file| {
            len = write_frames(file, &image.owner, &image.checkpoint, image.left, None, entries)?;
            Ok(())
        })
        .map_err(|error| error.source)?;

        Ok(Log {
            file: Some(retry_while_held(|| files::private_file_options().open(&path))?),
            path,
            owner: image.owner.clone(),
            len,
            serial: image.checkpoint.serial,
        })
    }

    /// Appends the changes of a batch, and syncs the file.
    pub fn append(
        &mut self,
        changes: &[Change],
        checkpoint: &Checkpoint,
        left: bool,
    ) -> Result<(), StorageError> {
        let changes = changes.iter();
        let changes = changes.map(|(tree, key, value)| (*tree, &**key, value.as_deref()));
        let Some(file) = &mut self.file else {
            return Err(StorageError::FileLost(self.path.clone()));
        };

        file.seek(SeekFrom::Start(self.len))?;
        let written = write_frames(file, &self.owner, checkpoint, left, Some(self.serial), changes);
        let len = written.inspect_err(|_| {
            // Half a frame would look like a log that has lost its end.
            let _ = file.set_len(self.len);
        })?;
        file.sync_data()?;
        self.len += len;
        self.serial = checkpoint.serial;
        Ok(())
    }

    /// True if the log has grown so much that it must be rewritten.
    pub fn needs_compaction(&self, checkpoint: &Checkpoint) -> bool {
        self.len > MIN_COMPACTION_BYTES.max(checkpoint.bytes().saturating_mul(MAX_GROWTH_FACTOR))
    }

    /// True if the file is still the one that this process wrote, at its full length.
    pub fn is_unchanged_on_disk(&self) -> bool {
        files::length_if_same(self.file.as_ref(), &self.path).is_some_and(|len| len >= self.len)
    }

    /// Closes the file, because Windows cannot replace an open file.
    pub fn close(&mut self) {
        self.file = None;
    }
}

/// Writes frames with these changes, and returns their length. Without changes, this writes one frame for the clocks.
fn write_frames<'a>(
    out: &mut impl Write,
    owner: &SnapshotNode,
    checkpoint: &Checkpoint,
    left: bool,
    after: Option<u64>,
    changes: impl Iterator<Item = (u8, &'a [u8], Option<&'a [u8]>)>,
) -> io::Result<u64> {
    let identity = owner.identity.to_be_bytes();
    let checkpoint_bytes = codec::encode_checkpoint(checkpoint);
    let mut rest = changes.peekable();
    let mut len = 0;

    for part in 0.. {
        let mut changes = Vec::new();
        let mut runs = Vec::new();
        while let Some((tree, key, value)) = rest.next_if(|_| changes.len() + runs.len() < TARGET_FRAME_BYTES)
        {
            let bytes = if tree == RUNS_TREE {
                &mut runs
            } else {
                &mut changes
            };
            bytes.push(tree);
            bytes.extend((key.len() as u16).to_be_bytes());
            let value_len = value.map_or(TOMBSTONE_LEN, |value| value.len() as u32);
            bytes.extend(value_len.to_be_bytes());
            bytes.extend(key);
            bytes.extend(value.unwrap_or_default());
        }

        let frame = Frame {
            version: FORMAT_VERSION,
            node: &owner.node,
            identity: Bytes::new(&identity),
            serial: checkpoint.serial,
            after,
            part,
            more: rest.peek().is_some(),
            left,
            checkpoint: Bytes::new(&checkpoint_bytes),
            changes: Bytes::new(&changes),
            runs: (!runs.is_empty()).then(|| Bytes::new(&runs)),
        };

        let body = rmp_serde::to_vec_named(&frame).map_err(io::Error::other)?;
        let size = body.len() as u32;
        let sum = crc32fast::hash(&body);
        out.write_all(&[&FRAME_MAGIC[..], &size.to_be_bytes(), &sum.to_be_bytes(), &body].concat())?;
        len += (HEADER_BYTES + body.len()) as u64;
        if !frame.more {
            break;
        }
    }
    Ok(len)
}

/// The result of reading a log.
#[derive(Debug, Default)]
pub(in crate::snapshot) struct LogState {
    /// The entries in the log; `None` if no frame can be read.
    pub image: Option<Image>,
    /// True if the log's file exists.
    pub exists: bool,
    /// True if the file ends with an incomplete frame, for example after a power cut during a flush.
    pub is_truncated: bool,
    /// The error if the file cannot be read for a reason other than damage, such as missing permissions.
    pub refusal: Option<StorageError>,
}

impl LogState {
    /// True if no entry is missing up to the last complete flush.
    pub fn is_intact(&self) -> bool {
        self.image.as_ref().is_some_and(|image| image.is_intact)
    }

    /// True if it is intact, and nothing shows that it has lost its end.
    pub fn is_complete(&self) -> bool {
        self.is_intact() && !self.is_truncated
    }
}

/// Reads the log in this directory without changing it.
pub(in crate::snapshot) fn read(dir: &Path) -> Result<LogState, StorageError> {
    let mut found = LogState::default();
    for name in [FILE_NAME, LEGACY_FILE_NAME] {
        let mut bytes = Vec::new();
        let read = retry_while_held(|| File::open(dir.join(name)))
            .and_then(|file| file.take(MAX_LOG_BYTES).read_to_end(&mut bytes));
        match read.map_err(StorageError::Io) {
            Err(StorageError::Io(error)) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) if is_environment_error(&error) => found.refusal = Some(error),
            // After any other read error, treat the file as damaged from there on, and use the bytes before
            // it.
            Ok(_) | Err(_) => {}
        }

        found.exists = true;
        let (image, is_truncated) = replay(&bytes)?;
        let rank = |image: &Option<Image>| image.as_ref().map(|it| (it.is_intact, it.checkpoint.serial));
        if rank(&image) > rank(&found.image) {
            found.image = image;
            found.is_truncated = is_truncated;
        }
    }
    Ok(found)
}

/// Reads the bytes of a log. Returns its entries, and whether the log ends with an incomplete frame or flush.
pub(in crate::snapshot) fn replay(bytes: &[u8]) -> Result<(Option<Image>, bool), StorageError> {
    let (mut frames, end) = read_frames(bytes);
    // Discard the last flush unless all its frames are present.
    let complete = frames
        .iter()
        .rposition(|frame| !frame.more)
        .map_or(0, |last| last + 1);
    let is_truncated = end < bytes.len() || complete < frames.len();
    frames.truncate(complete);

    let Some(last) = frames.last() else {
        return Ok((None, is_truncated));
    };
    if last.version > FORMAT_VERSION {
        return Err(StorageError::Newer(last.version.into()));
    }

    let mut entries = Entries::new();
    for changes in frames
        .iter()
        .flat_map(|frame| [Some(frame.changes), frame.runs])
        .flatten()
    {
        let mut changes = Cursor(changes);
        while apply_change(&mut changes, &mut entries).is_some() {}
    }

    let owner = SnapshotNode {
        node: last.node.to_owned(),
        identity: Cursor(last.identity).u128().unwrap_or_default(),
    };
    let checkpoint = codec::decode_checkpoint(last.checkpoint).unwrap_or_default();
    Ok((
        Some(Image::new(owner, last.left, checkpoint, entries)),
        is_truncated,
    ))
}

/// Applies the next change to `entries`. `None` at the end of the changes.
fn apply_change(changes: &mut Cursor<'_>, entries: &mut Entries) -> Option<()> {
    let tree = changes.u8()?;
    let key_len = changes.u16()?;
    let value_len = changes.u32()?;
    let entry = (tree, changes.bytes(key_len.into())?.into());
    if value_len == TOMBSTONE_LEN {
        entries.remove(&entry);
    } else {
        entries.insert(entry, changes.bytes(value_len as usize)?.into());
    }
    Some(())
}

/// All undamaged frames, and the position at which the last frame ends.
fn read_frames(file: &[u8]) -> (Vec<Frame<'_>>, usize) {
    let mut frames = Vec::new();
    let mut at = 0;
    let mut end = 0;
    let mut damaged = 0;

    while let Some(rest) = file.get(at..).filter(|rest| rest.len() >= HEADER_BYTES) {
        if let Some((frame, len)) = read_frame(rest) {
            at += len;
            end = at;
            frames.push(frame);
            continue;
        }

        damaged += usize::from(rest.starts_with(FRAME_MAGIC));
        let next = rest[1..]
            .windows(FRAME_MAGIC.len())
            .position(|bytes| bytes == FRAME_MAGIC);
        match next {
            Some(next) if damaged <= MAX_DAMAGED_FRAMES => at += 1 + next,
            _ => break,
        }
    }
    (frames, end)
}

/// The frame at the start of `bytes`, and its length.
fn read_frame(bytes: &[u8]) -> Option<(Frame<'_>, usize)> {
    let mut header = Cursor(bytes);
    let is_frame = header.bytes(FRAME_MAGIC.len())? == FRAME_MAGIC;
    let len = header.u32()? as usize;
    let sum = header.u32()?;
    let body = header.bytes(len)?;
    if !is_frame || len > MAX_FRAME_BYTES || crc32fast::hash(body) != sum {
        return None;
    }
    Some((rmp_serde::from_slice(body).ok()?, HEADER_BYTES + len))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Appends a flush that sets these keys.
    fn flush(log: &mut Vec<u8>, serial: u64, keys: &[[u8; 1]], value: &[u8]) {
        let owner = SnapshotNode {
            node: "a".to_owned(),
            identity: 7,
        };
        let checkpoint = Checkpoint {
            serial,
            ..Checkpoint::default()
        };
        let changes = keys.iter().map(|key| (b'm', &key[..], Some(value)));
        let changes = changes.chain([(b's', &b"none"[..], None)]);
        write_frames(log, &owner, &checkpoint, true, Some(serial - 1), changes).unwrap();
    }

    /// Returns a log of three flushes that each set one key, and the offset at which each flush ends.
    fn three_flush_log() -> (Vec<u8>, [usize; 3]) {
        let mut bytes = Vec::new();
        let ends = [1, 2, 3].map(|serial: u8| {
            flush(&mut bytes, serial.into(), &[[serial]], b"value");
            bytes.len()
        });
        (bytes, ends)
    }

    /// The keys in a log, and whether the log is truncated.
    fn keys(bytes: &[u8]) -> (Vec<u8>, bool) {
        let (image, is_truncated) = replay(bytes).unwrap();
        let entries = image.map_or_default(|image| image.entries);
        (entries.keys().map(|(_, key)| key[0]).collect(), is_truncated)
    }

    /// A damaged byte loses one frame, and a truncation all frames from there on.
    #[test]
    fn log_damage_loses_only_the_affected_frames() {
        let (bytes, ends) = three_flush_log();
        assert_eq!(keys(&bytes), (vec![1, 2, 3], false));

        for offset in 0..bytes.len() {
            let hit = ends.iter().position(|end| offset < *end).unwrap() as u8 + 1;
            let mut damaged = bytes.clone();
            damaged[offset] ^= 1;
            let rest = (1..=3).filter(|key| *key != hit).collect();
            assert_eq!(keys(&damaged), (rest, hit == 3), "at {offset}");
            let cut = ((1..hit).collect(), offset > 0 && !ends.contains(&offset));
            assert_eq!(keys(&bytes[..offset]), cut, "cut at {offset}");
        }
    }

    #[test]
    fn a_flush_is_replayed_only_if_all_its_frames_are_present() {
        let (mut bytes, ends) = three_flush_log();
        flush(
            &mut bytes,
            4,
            &[[4], [5], [6], [7], [8], [9]],
            &[0; TARGET_FRAME_BYTES],
        );

        assert_eq!(keys(&bytes), ((1..10).collect(), false));
        for frames in 1..6 {
            let cut = &bytes[..ends[2] + frames * (bytes.len() - ends[2]) / 6];
            assert_eq!(keys(cut), (vec![1, 2, 3], true), "{frames} frames");
        }
    }

    #[test]
    fn a_file_of_repeated_frame_magic_yields_no_entries() {
        let bytes: Vec<u8> = FRAME_MAGIC.iter().copied().cycle().take(1 << 20).collect();
        assert_eq!(keys(&bytes), (Vec::new(), true));
    }

    #[test]
    fn a_log_of_a_later_version_is_refused() {
        let (bytes, _) = three_flush_log();
        let (mut frame, _) = read_frame(&bytes).unwrap();
        frame.version += 1;
        let body = rmp_serde::to_vec_named(&frame).unwrap();
        let later = [
            &bytes[..HEADER_BYTES - 4],
            &crc32fast::hash(&body).to_be_bytes(),
            &body,
        ]
        .concat();

        assert_matches!(replay(&later), Err(StorageError::Newer(2)));
    }

    #[test]
    fn a_log_is_rewritten_only_when_it_is_much_longer_than_its_entries() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = Log::create(directory.path(), &Image::default()).unwrap();
        for (len, entries, needs_compaction) in
            [(100_000, 0, false), (1 << 20, 0, true), (1 << 20, 1 << 19, false)]
        {
            let mut checkpoint = Checkpoint::default();
            checkpoint.members.add(b"key", &vec![0; entries]);
            log.len = len;
            assert_eq!(
                log.needs_compaction(&checkpoint),
                needs_compaction,
                "{len}, {entries}"
            );
        }
    }

    #[test]
    fn a_log_that_ends_in_the_middle_of_a_flush_counts_as_truncated() {
        let (mut bytes, ends) = three_flush_log();
        flush(&mut bytes, 4, &[[4], [5]], &[0; TARGET_FRAME_BYTES]);
        let (_, first_len) = read_frame(&bytes[ends[2]..]).unwrap();
        assert_eq!(keys(&bytes[..ends[2] + first_len]), (vec![1, 2, 3], true));
    }

    #[test]
    fn an_overlong_frame_is_refused_despite_its_checksum() {
        let mut bytes = Vec::new();
        flush(&mut bytes, 1, &[[1]], &[0; MAX_FRAME_BYTES]);
        assert!(read_frame(&bytes).is_none());
    }
}
