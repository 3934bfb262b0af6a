//! Warns on Windows if ordinary users can read the agent's secrets, or decide what it runs. A service runs as SYSTEM.

use std::path::{Path, PathBuf};

use fyrd_keys::access;

use super::options::Options;

/// The warnings about the binary, the configuration at `paths`, and the handlers.
pub fn warnings(paths: &[String], options: &Options) -> Vec<String> {
    let binary = std::env::current_exe().ok();
    let handlers = Some(&options.handler_dir).filter(|directory| !directory.is_empty());
    let roots = paths.iter().chain(handlers).map(PathBuf::from).chain(binary);
    roots.filter_map(|root| writable_in(&root)).collect()
}

/// A warning if users can change this file or directory, or a file in it.
pub fn writable_in(root: &Path) -> Option<String> {
    let children = std::fs::read_dir(root).into_iter().flatten().flatten();
    let mut all = std::iter::once(root.to_owned()).chain(children.map(|entry| entry.path()));
    let open = all.find(|path| access::user_access(path).is_ok_and(|users| users.can_write))?;
    Some(format!(
        "Ordinary users can change {}, and so run programs as the agent's account. {}",
        open.display(),
        cure(&open)
    ))
}

/// A warning if users can read this file, which holds a key or a token.
pub fn exposed(path: &str) -> Option<String> {
    let is_exposed = access::user_access(Path::new(path)).is_ok_and(|users| users.can_read);
    is_exposed.then(|| {
        format!(
            "{path} contains secrets, and every user of this host can read it. {}",
            cure(Path::new(path))
        )
    })
}

/// The accounts are given by their IDs, because their names depend on the system's language.
fn cure(path: &Path) -> String {
    let full = if path.is_dir() { "(OI)(CI)F" } else { "F" };
    format!(
        "Restrict it to administrators: icacls \"{}\" /inheritance:r /remove:g *S-1-1-0 *S-1-5-11 *S-1-5-32-545 \
         /grant:r \"*S-1-5-18:{full}\" \"*S-1-5-32-544:{full}\"",
        path.display()
    )
}
