//! Warnings and reload rules for the three steps of enabling encryption in a running cluster
//! (docs/encryption.md#encrypt-an-existing-cluster).
//!
//! At step 1 (`Decrypts`) the agent has a key but sends plaintext. At step 2 (`Encrypts`) it encrypts but
//! still accepts plaintext. At step 3 (`Done`) it rejects plaintext.

use tracing::warn;

use super::config::options::Options;
use fyrd_core::envelope::EncryptionStep;
use fyrd_runtime::driver::{Handle, KeySummary};
use fyrd_runtime::problem::Problem;

/// A warning that says which plaintext this step still allows, and what to do next. `None` at the last step.
pub(super) fn step_warning(step: EncryptionStep) -> Option<&'static str> {
    match step {
        EncryptionStep::Decrypts => Some(
            "Encryption is at step 1 of 3: this agent sends and accepts plaintext. When 'fyrd members -long' shows \
             the same key on all members, set encrypt_verify_outgoing to true and reload",
        ),
        EncryptionStep::Encrypts => Some(
            "Encryption is at step 2 of 3: this agent still accepts plaintext. When 'fyrd members -long' shows all \
             members at step 2 or 3, set encrypt_verify_incoming to true and reload",
        ),
        EncryptionStep::Done => None,
    }
}

/// The warning for the encryption step of these keys. `None` without keys, or at the last step.
pub(super) fn encryption_step_warning_for_keys(keys: Option<KeySummary>) -> Option<&'static str> {
    step_warning(keys?.step)
}

/// Fails with the step's warning while encryption is only partly enabled. Otherwise key commands would report
/// that the agent has no key, which would mislead the operator.
pub(super) async fn require_full_encryption(driver: &Handle) -> Result<(), Problem> {
    encryption_step_warning_for_keys(driver.installed_keys().await.unwrap_or_default())
        .map_or(Ok(()), |warning| Err(warning.into()))
}

/// The encryption step to use after a reload. If the options no longer have a key, the loaded one stays in
/// use until the restart, and the step must not advance to the default. That would isolate a host on which
/// encryption is being turned off.
pub(super) async fn encryption_step_after_reload(
    driver: &Handle,
    options: &mut Options,
) -> Result<EncryptionStep, Problem> {
    let keys = driver.installed_keys().await.unwrap_or_default();
    let kept_step = if options.has_key() {
        None
    } else {
        keys.map(|keys| keys.step)
    };

    match kept_step {
        Some(EncryptionStep::Decrypts) => {
            options.encrypt_verify_outgoing = Some(false);
            options.encrypt_verify_incoming = Some(false);
        }
        Some(EncryptionStep::Encrypts) => options.encrypt_verify_incoming = Some(false),
        Some(EncryptionStep::Done) | None => {}
    }
    options.encryption_step()
}

/// Sets the encryption step after a reload, and logs its warning.
pub(super) async fn apply_step(driver: &Handle, step: EncryptionStep) {
    // An error means that the agent is stopping.
    let _ = driver.set_encryption_step(step).await;
    if let Some(warning) = encryption_step_warning_for_keys(driver.installed_keys().await.unwrap_or_default())
    {
        warn!(target: "agent", "{warning}");
    }
}
