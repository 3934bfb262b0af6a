//! Warns on Windows if ordinary users can read the agent's secrets, or modify the files that determine what
//! it runs. A service runs as SYSTEM.

use std::path::{Path, PathBuf};

use fyrd_keys::access;

use super::options::Options;

/// The warnings about the binary, the configuration at `paths`, and the handlers.
pub fn warnings(paths: &[String], options: &Options) -> Vec<String> {
    let binary = std::env::current_exe().ok();
    let handlers = Some(&options.handler_dir).filter(|directory| !directory.is_empty());
    let roots = paths.iter().chain(handlers).map(PathBuf::from).chain(binary);
    roots.filter_map(|root| writable_path_warning(&root)).collect()
}

/// A warning if other accounts can change this directory or a file in it, or this file or its directory.
pub(crate) fn writable_path_warning(root: &Path) -> Option<String> {
    let danger = |path: &Path| {
        let writers = access::other_writers(path).ok().filter(|all| !all.is_empty())?;
        let text = format!(
            "{} can be changed by {}, who could then run programs as the service's account.",
            path.display(),
            writers.join(", ")
        );
        Some((text, writers))
    };

    // Advise moving the file instead of restricting its directory, which may belong to a user or hold the
    // files of other programs.
    let file = std::path::absolute(root).ok().filter(|root| root.is_file());
    if let Some((text, _)) = file.as_deref().and_then(Path::parent).and_then(danger) {
        let file = root.display();
        return Some(format!(
            "{text} Move {file} to a directory that only administrators can change."
        ));
    }

    let children = std::fs::read_dir(root).into_iter().flatten().flatten();
    let mut all = std::iter::once(root.to_owned()).chain(children.map(|entry| entry.path()));
    all.find_map(|path| {
        danger(&path).map(|(text, writers)| format!("{text} {}", icacls_advice(&path, &writers)))
    })
}

/// A warning if users can read this file, which holds a key or a token.
pub fn world_readable_warning(path: &str) -> Option<String> {
    let is_exposed = access::user_access(Path::new(path)).is_ok_and(|users| users.can_read);
    is_exposed.then(|| {
        format!(
            "{path} contains secrets, and every user of this host can read it. {}",
            icacls_advice(
                Path::new(path),
                &["S-1-1-0", "S-1-5-11", "S-1-5-32-545"].map(String::from)
            )
        )
    })
}

/// Advice with the `icacls` commands that restrict a path to administrators. `accounts` are SIDs, because
/// account names depend on the system's language.
fn icacls_advice(path: &Path, accounts: &[String]) -> String {
    let full = if path.is_dir() { "(OI)(CI)F" } else { "F" };
    format!(
        "Restrict it to administrators: icacls \"{path}\" /setowner *S-1-5-32-544; icacls \"{path}\" /inheritance:r \
         /remove:g *{} /grant:r \"*S-1-5-18:{full}\" \"*S-1-5-32-544:{full}\"",
        accounts.join(" *"),
        path = path.display()
    )
}
