//! Points errors at the manual if they may come from the service's user or sandbox. The same command usually works in
//! the operator's shell.

/// The section of the manual that explains how to grant permissions.
pub const MANUAL: &str = if cfg!(windows) {
    "docs/windows.md#permissions"
} else {
    "docs/operations.md#handler-permissions"
};

/// The pointer to append to a message, if it reports denied access. The message may be any program's output.
pub fn hint(message: &str) -> String {
    let message = message.to_lowercase();
    if message.contains("read-only file system") || message.contains("permission denied") {
        format!(" (to grant the service access, see {MANUAL})")
    } else {
        String::new()
    }
}
