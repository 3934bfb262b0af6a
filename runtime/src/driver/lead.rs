//! The driver's interface for key rotations: those that this agent leads, and the jobs that other leaders cause.

use std::time::Duration;

use tokio::sync::mpsc;

use super::handle::{DRIVER_REQUESTS, Handle, Request, Stopped};
use super::keyring::{KeyRequest, News};
use crate::problem::Problem;
use fyrd_core::rotation::{Command, Input, Job, JobId, Plan, RotationId};
use fyrd_core::serf::keyring::KeyBytes;

/// A rotation that this agent leads. Dropping it cancels the rotation.
#[derive(Debug)]
pub struct Lead {
    id: RotationId,
    news: mpsc::UnboundedReceiver<News>,
    requests: mpsc::Sender<Request>,
}

impl Lead {
    /// Continues the rotation. If the driver has ended, [`Lead::next`] says so.
    pub async fn command(&self, command: Command) {
        let _ = self.requests.send(self.request(command)).await;
    }

    /// Waits for news. `None` after the last progress, or if the driver has ended. Cancel safe.
    pub async fn next(&mut self) -> Option<News> {
        self.news.recv().await
    }

    fn request(&self, command: Command) -> Request {
        Request::KeyManagement(KeyRequest::Input(Input::Command { id: self.id, command }))
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        // If the queue is full, the rotation stops at its next pause, which comes before any removal.
        let _ = self.requests.try_send(self.request(Command::Cancel));
    }
}

impl Handle {
    /// Starts a rotation that this agent leads.
    pub async fn lead(&self, id: RotationId, plan: Plan, timeout: Duration) -> Result<Lead, Stopped> {
        let (sender, news) = mpsc::unbounded_channel();
        let requests = self.requests.clone();
        self.send(Request::KeyManagement(KeyRequest::Start(
            id, plan, timeout, sender,
        )))
        .await?;
        Ok(Lead { id, news, requests })
    }

    /// Subscribes to the jobs that other leaders cause. Without a subscriber, this host takes no part in rotations that
    /// exclude a host.
    pub async fn subscribe_key_jobs(&self) -> Result<mpsc::Receiver<(JobId, Job)>, Stopped> {
        let (jobs, receiver) = mpsc::channel(DRIVER_REQUESTS);
        self.send(Request::KeyManagement(KeyRequest::SubscribeJobs(jobs)))
            .await?;
        Ok(receiver)
    }

    /// Reports the result of a job.
    pub async fn finish_job(&self, id: JobId, result: Result<KeyBytes, Problem>) {
        let result = result.map_err(|problem| problem.to_string());
        let done = KeyRequest::Input(Input::JobDone { id, result });
        // An error means that the agent stops.
        let _ = self.send(Request::KeyManagement(done)).await;
    }
}
