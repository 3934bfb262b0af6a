//! A small private file system that a test can fill up or make read-only.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::CommandOutput;
use super::process::KillOnDrop;
use super::tier::{is_root, unshare};

/// A tmpfs in its own mount namespace, which an idle process keeps alive.
#[derive(Debug)]
pub struct Disk {
    namespace_holder: KillOnDrop,
    directory: TempDir,
}

impl Disk {
    /// Creates a disk of the given size. Fails if this machine does not allow mount namespaces.
    pub fn new(bytes: u64) -> Result<Disk, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let launcher = unshare("--mount");
        let mount_point = directory.path().display();
        let script = format!("mount -t tmpfs -o size={bytes} none {mount_point} && echo ready && exec cat");
        let namespace_holder = Command::new(launcher[0])
            .args(&launcher[1..])
            .args(["sh", "-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map(KillOnDrop)
            .map_err(|error| format!("unshare: {error}"))?;
        let mut disk = Disk {
            namespace_holder,
            directory,
        };

        let mut line = String::new();
        let stdout = disk.namespace_holder.stdout.take().ok_or("no output")?;
        let read = BufReader::new(stdout).read_line(&mut line);
        if read.is_ok() && line == "ready\n" {
            return Ok(disk);
        }

        let stderr = disk.namespace_holder.stderr.take().ok_or("no output")?;
        Err(std::io::read_to_string(stderr).unwrap_or_else(|error| error.to_string()))
    }

    /// The mount point, as seen inside the namespace.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// The mount point, as seen from the test process.
    pub fn external_path(&self) -> PathBuf {
        let inside = self.path().strip_prefix("/").unwrap_or(self.path());
        Path::new("/proc")
            .join(self.namespace_holder.id().to_string())
            .join("root")
            .join(inside)
    }

    /// The command prefix that enters the disk's namespace.
    pub fn launcher(&self) -> Vec<String> {
        let pid = self.namespace_holder.id().to_string();
        let mut args = vec!["nsenter", "-t", &pid, "-m"];
        if !is_root() {
            args.extend(["-U", "--preserve-credentials"]);
        }
        args.push("--");
        args.into_iter().map(str::to_owned).collect()
    }

    /// Runs a shell command in the disk's root directory.
    pub fn shell(&self, line: &str) -> CommandOutput {
        let launcher = self.launcher();
        let output = Command::new(&launcher[0])
            .args(&launcher[1..])
            .args(["sh", "-c", &format!("cd {} && {line}", self.path().display())])
            .output()
            .expect("nsenter starts");
        CommandOutput {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}
