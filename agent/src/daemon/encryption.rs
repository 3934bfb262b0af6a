//! The warning of an agent that is turning encryption on (docs/keys.md#encrypt-an-existing-cluster).

use tracing::warn;

use super::config::options::Options;
use fyrd_core::envelope::EncryptionStep;
use fyrd_runtime::driver::{Handle, KeySummary};
use fyrd_runtime::problem::Problem;

/// What is still open at this step, and what to do next.
pub(super) fn warning(step: EncryptionStep) -> Option<&'static str> {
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

/// The warning for an agent with these keys.
pub(super) fn warning_for(keys: Option<KeySummary>) -> Option<&'static str> {
    warning(keys?.step)
}

/// Fails before the last step. The errors for an agent without a key would send the operator the wrong way.
pub(super) async fn require_last_step(driver: &Handle) -> Result<(), Problem> {
    warning_for(driver.installed_keys().await.unwrap_or_default())
        .map_or(Ok(()), |warning| Err(warning.into()))
}

/// The step for these reloaded options. A key that they no longer name stays in use until the restart, so the defaults
/// must not advance its step: that would isolate a host on which encryption is being turned off.
pub(super) async fn step_after_reload(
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

/// Applies the step of a reload.
pub(super) async fn apply(driver: &Handle, step: EncryptionStep) {
    // An error means that the agent is stopping.
    let _ = driver.set_encryption_step(step).await;
    if let Some(warning) = warning_for(driver.installed_keys().await.unwrap_or_default()) {
        warn!(target: "agent", "{warning}");
    }
}
