//! This host's part in a rotation that excludes a stolen host (docs/internals/protocol.md#a-key-for-chosen-hosts). The endpoint
//! decides what to obey; this module has the keys of hosts.

use std::sync::Arc;

use super::Hosts;
use crate::problem::Problem;
use fyrd_core::rotation::Job;
use fyrd_core::serf::keyring::KeyBytes;

impl Hosts {
    /// Does the jobs that the requests of leaders cause, until the driver stops.
    pub async fn serve_rotations(self: Arc<Self>) {
        let Ok(mut jobs) = self.driver.subscribe_key_jobs().await else {
            return;
        };
        while let Some((id, job)) = jobs.recv().await {
            self.driver.finish_key_job(id, self.perform(job).await).await;
        }
    }

    async fn perform(&self, job: Job) -> Result<KeyBytes, Problem> {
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
                .store_note(&leader, &note)
                .await
                .map(|()| KeyBytes::default()),
            _ => Err("cannot take part".into()),
        }
    }
}
