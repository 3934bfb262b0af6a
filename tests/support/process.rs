//! Child processes that end with their test, and the resource usage of a process, read from `/proc`.

use std::ops::{Deref, DerefMut};
use std::process::Child;

/// A child process that is killed and reaped on drop, so that a failed test does not leave it running.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl Deref for KillOnDrop {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for KillOnDrop {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The resources of a process. If they do not return to the old values, there is a leak.
#[derive(Clone, Copy, Debug)]
pub struct ResourceUsage {
    /// Open descriptors.
    pub descriptors: usize,
    /// Threads.
    pub threads: usize,
    /// Resident memory in bytes.
    pub memory: u64,
}

impl ResourceUsage {
    /// The current resources of a process.
    pub fn of(pid: u32) -> ResourceUsage {
        ResourceUsage {
            descriptors: descriptors(pid),
            threads: entries(pid, "task"),
            memory: memory(pid),
        }
    }
}

/// The number of open descriptors.
pub fn descriptors(pid: u32) -> usize {
    entries(pid, "fd")
}

/// Resident memory in bytes.
pub fn memory(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

/// Peak resident memory in bytes.
pub fn memory_peak(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:")
}

fn entries(pid: u32, directory: &str) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/{directory}"))
        .expect("a directory of the process")
        .count()
}

fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the state of the process");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .expect("the field");
    let kilobytes = line
        .trim()
        .trim_end_matches(" kB")
        .parse::<u64>()
        .expect("a figure");
    kilobytes << 10
}
