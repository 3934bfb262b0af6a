//! Detects handlers that are probably backup copies of others. They still run, because a name such as
//! `deploy.sh.staging` may be deliberate.

use std::path::Path;

use crate::events::spec::HandlerSpec;

/// A warning for each handler whose file name extends that of another handler.
pub fn backup_copy_warnings(handlers: &[HandlerSpec]) -> Vec<String> {
    let files = || handlers.iter().filter_map(|spec| spec.file.as_deref());
    let warning = |copy: &Path| {
        let original = files().find(|original| looks_like_copy(copy, original))?;
        Some(format!(
            "{} looks like a backup copy of {}, but is an active handler too; remove it, or add .disabled to \
             its name",
            copy.display(),
            original.file_name()?.display()
        ))
    };
    files().filter_map(warning).collect()
}

/// The original must have an extension, because `deploy` and `deploy-db` are ordinary names for two handlers.
fn looks_like_copy(copy: &Path, original: &Path) -> bool {
    let prefix = original.as_os_str().as_encoded_bytes();
    copy.as_os_str().as_encoded_bytes().starts_with(prefix)
        && copy != original
        && copy.parent() == original.parent()
        && original.extension().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_extends_a_name_with_an_extension_in_the_same_directory() {
        for (copy, original, expected) in [
            ("deploy.sh.backup", "deploy.sh", true),
            ("deploy.sh.bak2", "deploy.sh", true),
            ("deploy.sh.20260101", "deploy.sh", true),
            ("web/deploy.sh-old", "web/deploy.sh", true),
            ("deploy.sh", "deploy.sh", false),
            ("deploy-db.sh", "deploy.sh", false),
            ("hooks.d/deploy-db", "hooks.d/deploy", false),
            ("deploy.sh.d/notify", "deploy.sh", false),
        ] {
            assert_eq!(
                looks_like_copy(copy.as_ref(), original.as_ref()),
                expected,
                "{copy}"
            );
        }
    }
}
