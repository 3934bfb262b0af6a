//! Hashes and writes a large text file line by line, without holding a copy of it in memory.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;

use fyrd_keys::HostFileError;
use fyrd_keys::replace::{Access, replace, replace_bytes};

/// The maximum number of bytes that are hashed. No valid `known-hosts` file is that large.
const MAX_HASHED_BYTES: u64 = 64 << 20;

/// A hash of a file's lines. Unlike the modification time and size, it changes with each edit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Digest(u64);

impl Digest {
    pub fn of(lines: impl Iterator<Item = impl AsRef<[u8]>>) -> Digest {
        let mut hasher = DefaultHasher::new();
        for line in lines {
            line.as_ref().hash(&mut hasher);
        }
        Digest(hasher.finish())
    }

    /// The digest of a file, as far as it can be read. `None` if it cannot be opened.
    pub fn of_file(path: &Path) -> Option<Digest> {
        let lines = BufReader::new(File::open(path).ok()?.take(MAX_HASHED_BYTES)).split(b'\n');
        Some(Digest::of(lines.map_while(Result::ok)))
    }
}

/// Replaces a file by these lines. After a crash at any time, it holds either the old lines or the new ones.
pub(super) fn write<L: Iterator<Item = String>>(
    path: &Path,
    lines: impl Fn() -> L,
) -> Result<(), HostFileError> {
    let streamed = replace(path, Access::Kept, |file| {
        let mut file = BufWriter::new(file);
        lines().try_for_each(|line| writeln!(file, "{line}"))?;
        file.flush()
    });
    // A file that cannot be replaced, such as a mounted one, is overwritten in one step.
    let text = || lines().map(|line| line + "\n").collect::<String>();
    Ok(streamed.or_else(|_| replace_bytes(path, Access::Kept, text().as_bytes()))?)
}
