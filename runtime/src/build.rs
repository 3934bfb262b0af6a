//! Build information from the build script.

/// The commit of this build. Only release builds have it.
pub const COMMIT: Option<&str> = option_env!("COMMIT_OF_BUILD");

/// The target triple of this build.
pub const TARGET: Option<&str> = option_env!("TARGET_OF_BUILD");
