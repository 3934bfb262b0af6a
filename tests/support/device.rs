//! An ext4 file system on a loop device, whose power a test can cut. It needs root.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use super::tier::Tier;
use super::until;

/// Without these options, ext4 hides a missing sync: it writes a file's data before a rename, and commits its journal
/// every 5 s.
const OPTIONS: &str = "loop,noauto_da_alloc,commit=600";

#[derive(Debug)]
pub struct Device {
    directory: TempDir,
    /// Each boot has its own image, because another test's mount namespace may keep the last one mounted.
    boots: usize,
}

impl Device {
    /// Mounts an empty file system.
    pub fn format() -> Device {
        Tier::Root.require();
        let directory = tempfile::tempdir_in("/dev/shm").expect("a temporary directory");
        let device = Device { directory, boots: 0 };
        let image = fs::File::create(device.image()).expect("an image");
        image.set_len(24 << 20).expect("room for the image");

        run(Command::new("mkfs.ext4")
            .args(["-q", "-F", "-O", "has_journal"])
            .arg(device.image()));
        fs::create_dir(device.path()).expect("a mount point");
        device.mount();
        device
    }

    /// The mount point.
    pub fn path(&self) -> PathBuf {
        self.directory.path().join("disk")
    }

    /// Writes the page cache to the device.
    pub fn sync(&self) {
        run(Command::new("sync").arg("--file-system").arg(self.path()));
    }

    /// Discards unsynced data, as a power cut does, and remounts. Kill the writers first.
    pub fn cut_power(&mut self) {
        let read = || fs::read(self.image()).expect("the image");
        let mut copy = read();
        // The copy must be consistent: a power cut never mixes blocks from different moments.
        until("two copies in a row are equal", || {
            std::mem::replace(&mut copy, read()) == copy
        });

        run(&mut self.unmount());
        fs::remove_file(self.image()).expect("the image");
        self.boots += 1;
        fs::write(self.image(), copy).expect("room for the image");
        self.mount();
    }

    fn image(&self) -> PathBuf {
        self.directory.path().join(format!("image-{}", self.boots))
    }

    fn mount(&self) {
        run(Command::new("mount")
            .args(["-o", OPTIONS])
            .args([self.image(), self.path()]));
    }

    fn unmount(&self) -> Command {
        let mut command = Command::new("umount");
        command.arg("--lazy").arg(self.path());
        command
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let _ = self.unmount().status();
    }
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output();
    assert!(
        output.as_ref().is_ok_and(|output| output.status.success()),
        "{command:?}: {output:?}"
    );
}
