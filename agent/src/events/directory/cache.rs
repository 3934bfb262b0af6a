//! Caches the headers of unchanged files, because searching a compiled handler takes a millisecond, and the
//! directory is scanned every second.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::header::{Header, read_header};
use super::{WRITE_SETTLE_TIME, change_time, time_since_change};

/// The headers of the files in the current scan and in the one before.
#[derive(Default)]
pub(in crate::events) struct HeaderCache {
    previous: BTreeMap<FileVersion, Header>,
    current: BTreeMap<FileVersion, Header>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileVersion {
    path: PathBuf,
    /// Files in two images with fixed timestamps, as squashfs has them, can differ in nothing else.
    device: u64,
    inode: u64,
    size: u64,
    changed: SystemTime,
}

impl HeaderCache {
    pub(super) fn begin_scan(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    pub(super) fn read(&mut self, path: &Path) -> io::Result<Header> {
        // Opening the file makes NFS refresh its attributes.
        let file = File::open(path)?;
        let Some(version) = FileVersion::of(path, &file.metadata()?) else {
            return read_header(file);
        };

        let header = match self.previous.remove(&version) {
            Some(header) => header,
            None => read_header(file)?,
        };
        self.current.insert(version, header.clone());
        Ok(header)
    }
}

impl FileVersion {
    /// `None` if the file could change unnoticed: a second write may get the same timestamp as a recent one.
    fn of(path: &Path, metadata: &Metadata) -> Option<FileVersion> {
        if time_since_change(metadata)? < WRITE_SETTLE_TIME {
            return None;
        }
        let (device, inode) = device_and_inode(metadata)?;
        Some(FileVersion {
            path: path.to_owned(),
            device,
            inode,
            size: metadata.len(),
            changed: change_time(metadata)?,
        })
    }
}

#[cfg(unix)]
fn device_and_inode(metadata: &Metadata) -> Option<(u64, u64)> {
    use std::os::unix::fs::MetadataExt;
    Some((metadata.dev(), metadata.ino()))
}

/// Nothing is cached on Windows, where a replaced file can keep its timestamp.
#[cfg(not(unix))]
fn device_and_inode(_: &Metadata) -> Option<(u64, u64)> {
    None
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::events::directory::wait_until_written;

    #[tokio::test]
    async fn header_is_cached_only_while_its_file_is_settled_and_unchanged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        let write = |event: &str| {
            std::fs::write(path, format!("# fyrd-on: {event}")).unwrap();
            file.as_file().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        };
        let mut cache = HeaderCache::default();
        let mut scan = || {
            for header in cache.current.values_mut() {
                header.definition.on = Some("cached".to_owned());
            }
            cache.begin_scan();
            cache.read(path).unwrap().definition.on.unwrap()
        };

        write("user:a");
        let fresh = [scan(), scan()];
        let is_late = time_since_change(&path.metadata().unwrap()) >= Some(WRITE_SETTLE_TIME);
        assert!(fresh == ["user:a"; 2] || is_late, "{fresh:?}");

        for event in ["user:b", "user:c"] {
            write(event);
            wait_until_written(path).await;
            assert_eq!([scan(), scan(), scan()], [event, "cached", "cached"]);
        }
        assert_eq!(cache.previous.len() + cache.current.len(), 1);
    }
}
