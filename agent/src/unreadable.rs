//! Advice for a file that the agent has no permission to read, typically because root created it with a strict umask.

use std::io;
use std::path::Path;

/// Says how to grant access, if `error` from reading `path` is a lack of permission.
#[cfg(unix)]
pub fn advice(path: impl AsRef<Path>, error: &io::Error) -> Option<String> {
    use nix::unistd::{getegid, geteuid};

    use crate::accounts::{group_name, user_name};

    if error.kind() != io::ErrorKind::PermissionDenied {
        return None;
    }
    let path = path.as_ref();
    let name = path.to_string_lossy();
    let user = user_name(geteuid().as_raw());

    // No command is safe for every directory: it may be /root, or the service's while another user runs `validate`.
    if !path.is_file() {
        return Some(format!(
            "The user {user} has no access to a directory in the path {name}. If the agent runs as this user, \
             grant it access: see docs/security.md#file-permissions"
        ));
    }

    let group = group_name(getegid().as_raw());
    let group = shell_words::quote(&group);
    let file = shell_words::quote(&name);
    Some(format!(
        "If the agent runs as the user {user}, run as root: chgrp {group} {file} && chmod g+r {file}"
    ))
}

/// Windows has no umask, and its service runs as SYSTEM.
#[cfg(not(unix))]
pub fn advice(_: impl AsRef<Path>, _: &io::Error) -> Option<String> {
    None
}
