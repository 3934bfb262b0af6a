//! The `TMPDIR` of event handlers. It is in the packaged service's cache directory, because a handler may outlive the
//! agent, and systemd removes the private `/tmp` when the agent stops.

use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{env, fs, io};

use fyrd_runtime::blocking;
use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// How long a handler waits for the directory. If it is still missing then, the handler uses `/tmp`.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);

/// `None` outside the packaged service, or if `TMPDIR` is set already.
static DIRECTORY: LazyLock<Option<String>> = LazyLock::new(|| {
    if env::var_os("TMPDIR").is_some() {
        return None;
    }
    let directories = env::var("CACHE_DIRECTORY").ok()?;
    let parent = directories.split(':').find(|path| path.ends_with("/fyrd-tmp"))?;
    Some(format!("{parent}/{:016x}", SysRng.try_next_u64().ok()?))
});

static IS_READY: AtomicBool = AtomicBool::new(false);

/// Held during disk access, so that a hanging disk blocks at most one thread.
static DISK_LOCK: Mutex<()> = Mutex::const_new(());

/// Creates the directory if it is missing. Otherwise this writes nothing, so a frozen disk does not delay it.
pub async fn prepare() {
    let Some(directory) = DIRECTORY.as_ref().map(Path::new) else {
        return;
    };
    let prepared = async {
        let disk = DISK_LOCK.lock().await;
        blocking::run(move || {
            IS_READY.store(create(directory).is_ok(), Relaxed);
            drop(disk);
        })
        .await
    };
    let _ = timeout(DISK_TIMEOUT, prepared).await;
}

/// The variable for a handler of the packaged service. It is set even if [`prepare`] has failed, because
/// `"$TMPDIR"/*` would otherwise mean `/*`.
pub fn variable() -> Option<(String, String)> {
    let directory = DIRECTORY.as_deref()?;
    let path = if IS_READY.load(Relaxed) { directory } else { "/tmp" };
    Some(("TMPDIR".to_owned(), path.to_owned()))
}

fn create(directory: &Path) -> io::Result<()> {
    if !directory.is_dir() {
        IS_READY.store(false, Relaxed);
        fs::create_dir_all(directory)?;
    }
    #[cfg(unix)]
    set_permissions(directory)?;
    Ok(())
}

#[cfg(unix)]
fn set_permissions(directory: &Path) -> io::Result<()> {
    if can_switch_users(&fs::read_to_string("/proc/self/status").unwrap_or_default()) {
        // A handler may switch to another user, who inherits the variable and needs permissions like those of /tmp.
        return set_mode(directory, 0o1777);
    }

    set_mode(directory, 0o700)?;
    // Earlier agents may have left their directories writable for all users.
    for entry in fs::read_dir(directory.join("..")).into_iter().flatten().flatten() {
        let _ = set_mode(&entry.path(), 0o700);
    }
    Ok(())
}

/// A needless `chmod` would renew the ctime, by which the unit finds old directories to delete.
#[cfg(unix)]
fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    if fs::metadata(path)?.permissions().mode() & 0o7777 == mode {
        return Ok(());
    }
    fs::set_permissions(path, PermissionsExt::from_mode(mode))
}

/// True if the children of a process with this /proc/PID/status can become another user: it is root, may run
/// setuid programs such as sudo, or passes on CAP_SETUID.
#[cfg(unix)]
fn can_switch_users(status: &str) -> bool {
    const CAP_SETUID: u64 = 1 << 7;
    let field = |name| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
    };
    let ambient = field("CapAmb:").and_then(|mask| u64::from_str_radix(mask, 16).ok());
    field("Uid:") == Some("0")
        || field("NoNewPrivs:") == Some("0")
        || ambient.is_some_and(|mask| mask & CAP_SETUID != 0)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_root_sudo_and_cap_setuid_can_switch_users() {
        for (uid, no_new_privs, ambient, expected) in [
            (999, 1, 0, false),
            (999, 1, 0x400, false),
            (0, 1, 0, true),
            (999, 0, 0, true),
            (999, 1, 0xc0, true),
        ] {
            let status =
                format!("Uid:\t{uid}\t{uid}\nCapAmb:\t{ambient:016x}\nNoNewPrivs:\t{no_new_privs}\n");
            assert_eq!(can_switch_users(&status), expected, "{status}");
        }
    }
}
