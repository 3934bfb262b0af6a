//! Helpers for the tests of this directory.

/// The path of a file in a temporary directory, as the string that an option holds.
pub(super) fn path_of(directory: &tempfile::TempDir, name: &str) -> String {
    directory.path().join(name).to_string_lossy().into_owned()
}
