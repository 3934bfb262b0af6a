//! Finds installed systemd units.

use std::path::Path;

/// The directories in which administrators and packages install units.
pub(super) const UNIT_DIRECTORIES: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// True if systemd runs this host and has fyrd.service. A container may have the package, but not systemd.
pub(super) fn has_fyrd_service() -> bool {
    let has_unit = |directory: &&str| Path::new(directory).join("fyrd.service").is_file();
    Path::new("/run/systemd/system").is_dir() && UNIT_DIRECTORIES.iter().any(has_unit)
}
