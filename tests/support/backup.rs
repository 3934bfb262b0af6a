//! Holds files open under wine, as a backup program does.

use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::wine::Wine;

/// A process that holds files until it is dropped.
pub struct Backup(Child);

impl Backup {
    /// Holds these files exclusively.
    pub fn hold(wine: &Wine, directory: &Path, files: &[&str]) -> Backup {
        Backup::start(wine.test_program("holder").args(files).current_dir(directory))
    }

    /// Keeps opening all files below a directory, in turn shared and exclusively.
    pub fn scan(wine: &Wine, directory: &Path) -> Backup {
        Backup::start(wine.test_program("scanner").current_dir(directory))
    }

    fn start(program: &mut Command) -> Backup {
        let mut child = program
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let ready = child.stdout.as_mut().unwrap().read_exact(&mut [0]);
        let backup = Backup(child);
        ready.expect("the files are open");
        backup
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}
