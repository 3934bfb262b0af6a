//! Performs the I/O of a [`KeyConfirmation`], before there is a driver.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::DriverConfig;
use super::sockets::unmap_ipv4;
use super::system::{system_nonce, unix_time};
use crate::panics::supervise;
use crate::snapshot;
use fyrd_core::endpoint::KeyConfirmation;

impl DriverConfig {
    /// True if a member that this snapshot remembers uses the configured key, and is in the snapshot's cluster.
    pub async fn is_key_confirmed_by(&self, snapshot: &Path) -> bool {
        let members = snapshot::members(snapshot);
        let question = Arc::new(KeyConfirmation::new(&self.endpoint, &members, unix_time()));

        let mut answers = JoinSet::new();
        for target in question.targets() {
            let target = self.link_scope.add_scope(unmap_ipv4(*target));
            answers.spawn(supervise(
                "the key confirmation",
                ask(Arc::clone(&question), target),
            ));
        }

        let confirmed = async {
            while let Some(answer) = answers.join_next().await {
                if matches!(answer, Ok(Some(true))) {
                    return true;
                }
            }
            false
        };
        timeout(KeyConfirmation::TIMEOUT, confirmed)
            .await
            .unwrap_or(false)
    }
}

/// Returns whether the target's reply confirms the key; `None` if there is no reply.
async fn ask(question: Arc<KeyConfirmation>, target: SocketAddr) -> Option<bool> {
    let request = question.request(system_nonce).ok()?;
    let mut stream = TcpStream::connect(target).await.ok()?;
    stream.write_all(&request).await.ok()?;

    let mut reply = question.reply();
    while stream.read_buf(&mut reply.bytes).await.ok()? > 0 {
        if let Some(reply) = reply.advance().ok()? {
            return Some(question.is_confirmed_by(target, reply));
        }
    }
    None
}
