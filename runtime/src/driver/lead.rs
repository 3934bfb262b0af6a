//! The driver's API for key rotations: leading one, and executing the jobs of rotations that other agents
//! lead.
//!
//! See the [driver](super) for the definition of a job.

use std::time::Duration;

use tokio::sync::mpsc;

use super::handle::{Handle, REQUEST_QUEUE_LEN, Request, Stopped};
use super::keyring::{KeyRequest, RotationUpdate};
use crate::problem::Problem;
use fyrd_core::rotation::{Command, Input, Job, JobId, Plan, RotationId};
use fyrd_core::serf::keyring::KeyBytes;

/// A handle to a key rotation that this agent leads. Dropping it cancels the rotation.
#[derive(Debug)]
pub struct RotationHandle {
    id: RotationId,
    updates: mpsc::UnboundedReceiver<RotationUpdate>,
    requests: mpsc::Sender<Request>,
}

impl RotationHandle {
    /// Sends a command to the rotation. If the driver has stopped, [`RotationHandle::next`] returns `None`.
    pub async fn command(&self, command: Command) {
        let _ = self.requests.send(self.request(command)).await;
    }

    /// Waits for the next update. Returns `None` after the final one, or if the driver has stopped. Cancel
    /// safe.
    pub async fn next(&mut self) -> Option<RotationUpdate> {
        self.updates.recv().await
    }

    fn request(&self, command: Command) -> Request {
        Request::KeyManagement(KeyRequest::Input(Input::Command { id: self.id, command }))
    }
}

impl Drop for RotationHandle {
    fn drop(&mut self) {
        // If the queue is full, the rotation times out at its next pause instead, before it removes any key.
        let _ = self.requests.try_send(self.request(Command::Cancel));
    }
}

impl Handle {
    /// Starts a rotation that this agent leads.
    pub async fn start_rotation(
        &self,
        id: RotationId,
        plan: Plan,
        timeout: Duration,
    ) -> Result<RotationHandle, Stopped> {
        let (sender, updates) = mpsc::unbounded_channel();
        let requests = self.requests.clone();
        self.send(Request::KeyManagement(KeyRequest::Start(
            id, plan, timeout, sender,
        )))
        .await?;
        Ok(RotationHandle {
            id,
            updates,
            requests,
        })
    }

    /// Subscribes to the host key operations that other agents' rotations need. Without a subscriber, this
    /// host cannot take part in a rotation that excludes a host.
    pub(crate) async fn subscribe_key_jobs(&self) -> Result<mpsc::Receiver<(JobId, Job)>, Stopped> {
        let (jobs, receiver) = mpsc::channel(REQUEST_QUEUE_LEN);
        self.send(Request::KeyManagement(KeyRequest::SubscribeJobs(jobs)))
            .await?;
        Ok(receiver)
    }

    /// Reports the result of a host key operation to the endpoint.
    pub(crate) async fn finish_key_job(&self, id: JobId, result: Result<KeyBytes, Problem>) {
        let result = result.map_err(|problem| problem.to_string());
        let done = KeyRequest::Input(Input::JobDone { id, result });
        // An error means that the agent is stopping.
        let _ = self.send(Request::KeyManagement(done)).await;
    }
}
