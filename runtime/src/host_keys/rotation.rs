//! This host's part in a rotation that excludes a stolen host (docs/internals/protocol.md#a-key-for-chosen-hosts).
//! The endpoint decides which requests to accept; this module performs the operations that need host keys.

use std::sync::Arc;

use super::HostKeys;
use crate::problem::Problem;
use fyrd_core::rotation::Job;
use fyrd_core::serf::keyring::KeyBytes;

impl HostKeys {
    /// Performs the host key operations that rotation leaders request, until the driver stops.
    pub(crate) async fn serve_rotations(self: Arc<Self>) {
        let Ok(mut jobs) = self.driver.subscribe_key_jobs().await else {
            return;
        };
        while let Some((id, job)) = jobs.recv().await {
            self.driver.finish_key_job(id, self.run_key_job(job).await).await;
        }
    }

    async fn run_key_job(&self, job: Job) -> Result<KeyBytes, Problem> {
        match job {
            Job::Open {
                leader,
                context,
                sealed,
            } => {
                let text = self.open_from(&leader, &context, &sealed).await?;
                let text =
                    text.ok_or_else(|| format!("the key is not from {leader}, or not for this host"))?;
                Ok(KeyBytes(text))
            }
            Job::Store { leader, note } => self
                .store_rotation_statement(&leader, &note)
                .await
                .map(|()| KeyBytes::default()),
            _ => Err("cannot take part".into()),
        }
    }
}
